//! Previews a restore, and finds an alternative if the selected backup cannot be used.

use optimus_api_types::v1::{BackupRun, Page, RecoveryPoint, RestorePreview, RestoreRequest};
use optimus_common::WorkloadKey;
use optimus_common::backup::Finding::{CorruptData, CorruptWal, Unreadable};

use crate::client::{Session, target};
use crate::ui::error::{Exit, Failure};

async fn list_backups(session: &Session, key: &WorkloadKey) -> Result<Vec<RecoveryPoint>, Failure> {
    let url = format!("{}/backups", target::path(key));
    let headline = format!("cannot list the backups of {key}");
    let copies = [("copies", "true".to_owned())];
    let page: Page<RecoveryPoint> = session.client.list(&url, &copies, &headline).await?;
    Ok(page.items)
}

/// Previews a restore. The server waits for the backup's destination, so a timeout need not be the server's fault.
pub async fn preview_restore(
    session: &Session,
    key: &WorkloadKey,
    request: &RestoreRequest,
) -> Result<RestorePreview, Failure> {
    let url = format!("{}:preview-restore", target::path(key));
    let headline = format!("cannot restore {key}");
    let failure = match session.client.post(&url, request, &headline).await {
        Ok(response) => return Ok(response.value),
        Err(failure) if failure.exit == Exit::Unreachable => failure,
        Err(failure) => return Err(failure),
    };
    let Ok(backups) = list_backups(session, key).await else {
        return Err(failure);
    };
    let hint = match backups.iter().any(|point| point.original_id.is_some()) {
        true => format!(
            "check the destination, or restore a copy in another one: `optimus backup ls {key}` lists them, and `optimus backup restore {key} --backup ID` restores one"
        ),
        false => "check the destination, and try again".to_owned(),
    };
    Err(Failure::new(failure.exit, headline)
        .because(
            "the server responds, but the backup could not be read from its destination in time",
        )
        .hint(hint))
}

/// Returns what to restore instead, if a restore failed because it could not read `backup`.
pub(super) async fn advise_other_backup(
    session: &Session,
    key: &WorkloadKey,
    backup: &RecoveryPoint,
    run: &BackupRun,
) -> Option<String> {
    if ![CorruptData, CorruptWal, Unreadable]
        .iter()
        .any(|cause| run.has_found(*cause))
    {
        return None;
    }
    let backups = list_backups(session, key).await.ok()?;
    let is_copy = |other: &&RecoveryPoint| other.at == backup.at && other.id != backup.id;
    Some(match backups.iter().find(is_copy) {
        Some(copy) => format!(
            "another destination has this backup too, as {:.10}; repeat the command to use it, with that ID if you passed `--backup`; if it fails too, `optimus backup ls {key}` lists earlier backups",
            copy.id
        ),
        None => format!("`optimus backup ls {key}` lists the other backups"),
    })
}
