//! Converts the catalog of a repository to recovery points.

use std::collections::BTreeSet;

use optimus_common::backup::WorkloadCatalog;
use optimus_common::spec::backup::directory;
use optimus_common::{Name, NodeId};

use crate::state::{BackupImport, POINTS_MAX, RecoveryPoint, Rewind};

/// Maximum number of backups in one command, which keeps it below the size limit of a Raft entry.
const POINTS_PER_COMMAND: usize = 200;

/// Converts a workload's catalog to imports, the newest backups first.
pub fn catalog_imports(
    to: Option<&str>,
    node: NodeId,
    found: &WorkloadCatalog,
) -> Vec<BackupImport> {
    let points: Vec<RecoveryPoint> = found
        .snapshots
        .iter()
        .take(POINTS_MAX)
        .map(|snapshot| {
            let entries = || snapshot.entries.iter().map(String::as_str);
            RecoveryPoint {
                snapshot: snapshot.id.clone(),
                at: snapshot.at,
                reported_at: snapshot.at,
                node,
                to: to.map(str::to_owned),
                volumes: entries().filter_map(|name| Name::new(name).ok()).collect(),
                directories: entries().filter_map(directory::from_entry_name).collect(),
                files: snapshot.files,
                bytes: snapshot.bytes,
                stored_bytes: snapshot.stored_bytes,
                frozen: None,
                skipped_files: 0,
                continuous: found.wal_until.is_some(),
                copy_of: snapshot.copy_of.clone(),
            }
        })
        .collect();
    let rewinds = found.restores.iter().map(|restore| Rewind {
        to: restore.to,
        at: restore.at,
    });
    let marked = found.snapshots.iter().filter(|snapshot| snapshot.suspect);
    let suspect: BTreeSet<&str> = marked.map(|snapshot| snapshot.id.as_str()).collect();
    let import = |points: &[RecoveryPoint]| BackupImport {
        to: to.unwrap_or_default().to_owned(),
        points: points.to_vec(),
        rewinds: rewinds.clone().collect(),
        last_number: found.last_restore_number,
        wal_until: found.wal_until,
        suspect: (points.iter())
            .filter(|point| suspect.contains(point.snapshot.as_str()))
            .map(|point| point.original().to_owned())
            .collect(),
    };
    points.chunks(POINTS_PER_COMMAND).map(import).collect()
}
