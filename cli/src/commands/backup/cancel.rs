//! `optimus backup cancel`: cancels a backup operation.

use optimus_api_types::v1::{
    BackupPhase, BackupRun, Operation, OperationKind, OperationState, Page,
};
use optimus_common::WorkloadKey;

use super::format::task_label;
use crate::client::{Session, target};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::wait::WaitNotice;

/// Cancels the current run, or the run with this number, and waits until it has ended. The current restore takes the
/// queued ones with it.
pub(super) async fn cancel(
    session: &Session,
    key: &WorkloadKey,
    number: Option<u64>,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let headline = format!("cannot cancel the backup operation of {key}");
    let scope = [
        ("project", key.project.to_string()),
        ("environment", key.environment.to_string()),
    ];
    let page: Page<Operation> = session
        .client
        .list("/v1/operations", &scope, &headline)
        .await?;
    let runs = format!("{}/backup-runs/", target::path(key));
    // Operations are listed newest first. Newer runs can overtake one that is waiting for its time window.
    let active = page.items.iter().filter(|operation| {
        operation.state <= OperationState::Working && operation.path.starts_with(&runs)
    });
    let found = match number {
        Some(number) => active
            .clone()
            .find(|operation| operation.path == format!("{runs}{number}")),
        None => active.clone().max_by_key(|operation| operation.state),
    };
    let Some(Operation { id, path, kind, .. }) = found else {
        return Err(Failure::new(Exit::NotFound, headline)
            .because("no matching operation is in progress")
            .hint("optimus backup"));
    };
    // A queued restore would replace the data as soon as the current one has stopped, so those go first.
    let cancels_queue = number.is_none() && *kind == OperationKind::Restore;
    let queued = active.filter(|other| cancels_queue && other.kind == *kind && other.id != *id);
    for other in queued {
        request_cancel(session, &other.id, &headline).await?;
        terminal.note(&format!("cancelled a queued restore of {key}"));
    }
    request_cancel(session, id, &headline).await?;
    let mut run = session
        .client
        .get::<BackupRun>(path, &[], &headline)
        .await?;
    let mut index = 0;
    let mut notice = WaitNotice::start();
    let awaited = format!(
        "waiting for the {} of {key} to stop",
        task_label(run.value.task)
    );
    while !run.value.phase.is_final() {
        index = run.index.unwrap_or(index);
        run = notice
            .during(
                &awaited,
                session
                    .client
                    .long_poll::<BackupRun>(path, index, &headline),
            )
            .await?;
    }
    if terminal.json {
        terminal.json_document(&run.value)?;
    }
    match run.value.phase {
        BackupPhase::Cancelled => {
            terminal.note(&format!(
                "cancelled the {} of {key}",
                task_label(run.value.task)
            ));
            Ok(())
        }
        _ => Err(Failure::new(Exit::Conflict, headline).because(format!(
            "the operation had already ended: {}",
            escape_control(&run.value.message)
        ))),
    }
}

async fn request_cancel(session: &Session, id: &str, headline: &str) -> Result<(), Failure> {
    let path = format!("/v1/operations/{id}:cancel");
    let body = serde_json::json!({});
    session
        .client
        .post::<Operation>(&path, &body, headline)
        .await
        .map(drop)
}
