//! `optimus backup cancel`: cancels a backup operation.

use optimus_api_types::v1::{BackupPhase, BackupRun, Operation, OperationState, Page};
use optimus_common::WorkloadKey;

use super::format::task_label;
use crate::client::{Session, target};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::wait::WaitNotice;

/// Cancels the current run, or the run with this number, and waits until it has ended.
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
    let mut active = page.items.iter().filter(|operation| {
        operation.state <= OperationState::Working && operation.path.starts_with(&runs)
    });
    let found = match number {
        Some(number) => active.find(|operation| operation.path == format!("{runs}{number}")),
        None => active.max_by_key(|operation| operation.state),
    };
    let Some(Operation { id, path, .. }) = found else {
        return Err(Failure::new(Exit::NotFound, headline)
            .because("no matching operation is in progress")
            .hint("optimus backup"));
    };
    session
        .client
        .post::<Operation>(
            &format!("/v1/operations/{id}:cancel"),
            &serde_json::json!({}),
            &headline,
        )
        .await?;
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
