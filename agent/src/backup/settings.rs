//! Detects a backup whose settings changed while it ran.
//!
//! A server builds each repetition of a request from the current release, and records the snapshot with that release's
//! destination and sources. The backup itself keeps those of the first request.

use optimus_common::Name;
use optimus_common::backup::{BackupEvent, BackupFailure, BackupOperation, BackupRequest};

use super::{Backups, RequestKey};

/// The parts of a backup request that a restore depends on.
#[derive(PartialEq, Eq)]
pub(super) struct RecordedSettings {
    to: Option<String>,
    volumes: Vec<Name>,
    directories: Vec<String>,
    continuous: bool,
}

impl RecordedSettings {
    /// Returns `None` for operations other than a backup.
    pub(super) fn of(request: &BackupRequest) -> Option<Self> {
        let BackupOperation::Backup {
            volumes,
            directories,
            continuous,
            ..
        } = &request.task
        else {
            return None;
        };
        Some(RecordedSettings {
            to: request.to.clone(),
            volumes: volumes.clone(),
            directories: directories.clone(),
            continuous: *continuous,
        })
    }
}

impl Backups {
    /// Turns a success into a failure if the backup began with other settings than `request` has.
    pub fn check_settings(&self, request: &BackupRequest, event: BackupEvent) -> BackupEvent {
        let key = RequestKey {
            id: request.id,
            fetch_only: request.fetch_only,
        };
        match (event, self.requests.lock().get(&key)) {
            (BackupEvent::Done(_), Some(first))
                if first.settings != RecordedSettings::of(request) =>
            {
                BackupEvent::Failed(BackupFailure::settings_changed())
            }
            (event, _) => event,
        }
    }
}
