//! `optimus backup restore`: previews, confirms and starts a restore.

use optimus_api_types::v1::{BackupRunResponse, RestorePreview, RestoreRequest};
use optimus_common::WorkloadKey;
use optimus_common::backup::{RESTORE_WILL_FAIL, WalReplayEnd};

use super::args::RestoreArgs;
use super::format::{format_destination, format_size, short_id};
use super::resolve_backup_workload;
use super::wait::wait_for_result;
use crate::client::{Session, target};
use crate::ui::change_report;
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::{ago, local_time};
use crate::ui::output::{now, pluralize};

pub(super) async fn restore(session: &Session, args: &RestoreArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let key = resolve_backup_workload(session, &args.workload, "backup restore").await?;
    let workload_path = target::path(&key);
    let mut request = RestoreRequest {
        backup: args.backup.clone(),
        at: args.at,
        paths: args.paths.clone(),
        beside: args.beside,
        new_database: args.new_database.clone(),
        rehearsal: false,
        into: args.into.clone(),
        on: args.on.clone(),
    };
    let skip_prompt = args.yes || args.beside || args.new_database.is_some() || args.dry_run;
    let warning = format!(
        "This will stop {key} and replace its data with the backup. Services that share its volumes will stop and restart too. The current data is kept for a day, and then until the next restore."
    );
    // Without a terminal, refuse before the preview. On a terminal, the prompt comes after it.
    if !(terminal.stdin_tty && terminal.stderr_tty) {
        confirm_required(&terminal, skip_prompt, &warning)?;
    }
    let planned = super::preview_restore(session, &key, &request).await?;
    if args.dry_run && terminal.json {
        terminal.json_document(&planned)?;
        return Ok(());
    }
    let RestorePreview {
        backup,
        files,
        bytes,
        reached,
        warning: removal,
        loses,
    } = &planned;
    let summary = format!(
        "{}, {}, as of {} ({})",
        pluralize(*files, "file", "files"),
        format_size(*bytes),
        local_time(backup.at),
        ago(backup.at, now())
    );
    terminal.note(&format!(
        "backup {} in {}: {summary}",
        short_id(&backup.id),
        escape_control(&format_destination(
            Some(&backup.node_name),
            backup.to.as_deref()
        ))
    ));
    if let Some(reached) = reached {
        terminal.note(&format!("the WAL will be replayed on top of it: {reached}"));
        if reached.missing.is_some() {
            terminal
                .note("warning: the WAL has a gap, so the restore cannot reach the requested time");
        }
    } else if backup.continuous && args.paths.is_empty() {
        terminal.note("point-in-time recovery is available after this backup\n  hint: pass --at \"2026-05-04 12:30\", or --at 0s for the latest state");
    }
    for warning in removal.iter().chain(loses) {
        change_report::warn(&terminal, warning);
    }
    if args.dry_run {
        return Ok(());
    }
    confirm_required(&terminal, skip_prompt, &warning)?;
    // Naming the backup would hide from the server that the user has not chosen one.
    let will_fail = loses.iter().any(|loss| loss.starts_with(RESTORE_WILL_FAIL));
    if !will_fail && (!backup.continuous || request.at.is_none()) {
        // Restore the previewed backup, even if a newer one has appeared since.
        request.backup = Some(backup.id.clone());
        request.at = None;
    } else if !will_fail && backup.copy_of.is_some() {
        request.backup = Some(backup.id.clone());
    }
    let response = session
        .client
        .post::<BackupRunResponse>(
            &format!("{workload_path}:restore"),
            &request,
            &format!("cannot restore {key}"),
        )
        .await?
        .value;
    let result = wait_for_result(session, &key, response, &args.wait).await?;
    if let Some(name) = args.new_database.as_ref().filter(|_| result.is_some()) {
        let environment = args.into.as_ref().unwrap_or(&key.environment);
        terminal.note(&format!(
            "To open it: optimus db shell {}/{environment}/{name}",
            key.project
        ));
    }
    check_replay(&key, reached.as_ref(), result.as_ref())
}

/// Fails if the `result` of a restore lacks changes that its preview has promised.
pub fn check_replay(
    key: &WorkloadKey,
    reached: Option<&WalReplayEnd>,
    result: Option<&optimus_api_types::v1::BackupRun>,
) -> Result<(), Failure> {
    match reached.zip(result) {
        Some((previewed, result)) if result.falls_short_of(previewed) => Err(
            Failure::new(Exit::Failed, format!("the restore of {key} ended earlier than previewed"))
                .because(format!("the preview was: {previewed}"))
                .hint("check the restored data before you restore again: a restore deletes the data that was replaced over a day ago"),
        ),
        _ => Ok(()),
    }
}
