//! The identity of a replica in exported data.

use optimus_common::protocol::{DesiredAlloc, ONE_OFF_SLOT, RELEASE_SLOT};
use optimus_common::{AllocId, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::encode::resource;
use super::protobuf::Writer;

/// Stored with a replica's cursor, because its logs may outlive its allocation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub key: WorkloadKey,
    index: u32,
    release: u64,
}

impl Replica {
    pub fn of(alloc: &DesiredAlloc) -> Self {
        Replica {
            key: alloc.key.clone(),
            index: alloc.index,
            release: alloc.release,
        }
    }

    /// Encodes the resource attributes, which follow OpenTelemetry's semantic conventions.
    pub fn resource(&self, id: AllocId, node: &str) -> Writer {
        let Replica {
            key,
            index,
            release,
        } = self;
        let slot = if *index == RELEASE_SLOT {
            "release".to_owned()
        } else if *index == ONE_OFF_SLOT {
            "run".to_owned()
        } else {
            index.to_string()
        };
        resource(&[
            ("service.name", key.workload.as_str()),
            ("service.namespace", key.project.as_str()),
            ("service.instance.id", &id.to_string()),
            ("service.version", &release.to_string()),
            ("deployment.environment.name", key.environment.as_str()),
            ("host.name", node),
            ("optimus.replica", &format!("{}-{slot}", key.workload)),
        ])
    }
}
