//! Converts the metadata of secrets to API types.

use std::sync::Arc;

use optimus_api_types::v1 as api;
use optimus_core::state::{Secret, SecretKey, State};

/// Converts a secret's metadata. The value is never included.
pub fn secret(state: &State, key: &SecretKey, row: &Secret) -> api::Secret {
    let version = |v: &Arc<optimus_core::state::SecretVersion>| api::SecretVersion {
        version: v.number,
        created_at: v.created_at,
    };
    let reader = |w: &Arc<optimus_core::state::Workload>| api::SecretReader {
        workload: w.key.workload.clone(),
        version: state
            .release(&w.key, w.release)
            .and_then(|r| r.secrets.get(&key.name).copied()),
    };
    api::Secret {
        project: key.scope.project.clone(),
        environment: key.scope.environment.clone(),
        name: key.name.clone(),
        version: row.newest,
        created_at: row
            .versions
            .last()
            .map_or(optimus_common::Timestamp(0), |v| v.created_at),
        versions: row.versions.iter().map(version).collect(),
        readers: state.secret_readers(key).map(reader).collect(),
        backups: state.backups_needing_secret(key),
        etag: state
            .etag(&optimus_core::state::ObjectRef::Secret(key.clone()))
            .map(|stamp| format!("\"{stamp:x}\"")),
    }
}
