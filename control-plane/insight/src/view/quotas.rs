//! Converts quotas to API types.

use optimus_api_types::v1 as api;
use optimus_common::Bytes;
use optimus_core::scheduler;
use optimus_core::state::{Quota, QuotaKey, ReservedResources, State};

use super::cores;

pub fn quota(state: &State, key: &QuotaKey, row: &Quota) -> api::Quota {
    let Quota {
        cpu,
        memory,
        disk,
        replicas: copies,
        devices,
    } = *row;
    let ReservedResources {
        cpu: used_cpu,
        memory: used_memory,
        disk: used_disk,
        replicas: used_replicas,
        devices: used_devices,
    } = scheduler::usage(state, key);
    api::Quota {
        project: key.project.clone(),
        environment: key.environment.clone(),
        limits: api::QuotaLimits {
            cpu,
            memory,
            disk,
            copies,
            devices,
        },
        used: api::QuotaUsed {
            cpu: cores(used_cpu),
            memory: Bytes(used_memory),
            disk: Bytes(used_disk),
            replicas: used_replicas,
            devices: used_devices,
        },
    }
}
