//! `optimus backup restore`: previews, confirms and starts a restore.

use optimus_api_types::v1::{BackupRun, BackupRunResponse, RestoreRequest};
use optimus_common::WorkloadKey;
use optimus_common::backup::WalReplayEnd;

use super::args::RestoreArgs;
use super::format::{format_destination, format_size, short_id};
use super::resolve_backup_workload;
use super::wait::wait_for_result;
use crate::client::{Session, target};
use crate::flags::WaitArgs;
use crate::ui::change_report;
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::{ago, with_zoned_times, zoned_time};
use crate::ui::output::{now, pluralize};

pub async fn restore(session: &Session, args: &RestoreArgs) -> Result<(), Failure> {
    let restored = Box::pin(preview_and_restore(session, args)).await;
    restored.map_err(|mut failure| {
        for text in failure.causes.iter_mut().chain(&mut failure.hint) {
            *text = with_zoned_times(text);
        }
        failure
    })
}

async fn preview_and_restore(session: &Session, args: &RestoreArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let key = resolve_backup_workload(session, &args.workload, "backup restore").await?;

    let mut request = RestoreRequest {
        backup: args.backup.clone(),
        at: args.at.or(args.before.map(|before| before.at)),
        before: args.before,
        paths: args.paths.clone(),
        beside: args.beside,
        new_database: args.new_database.clone(),
        replace: args.replace,
        rehearsal: false,
        into: args.into.clone(),
        on: args.on.clone(),
    };
    let new_database = args.new_database.clone().map(|workload| WorkloadKey {
        project: key.project.clone(),
        environment: args.into.as_ref().unwrap_or(&key.environment).clone(),
        workload,
    });
    let replaced = new_database.as_ref().filter(|_| args.replace);
    let is_harmless = (args.beside || new_database.is_some()) && replaced.is_none();
    let skip_prompt = args.yes || is_harmless || args.dry_run;
    let warning = match replaced {
        Some(target) => format!(
            "This will replace database {target}, if it exists, with a copy of {key}. Its current data is kept for a day, and then until the next restore."
        ),
        None => format!(
            "This will stop {key} and replace its data with the backup. Services that share its volumes will stop and restart too. The current data is kept for a day, and then until the next restore."
        ),
    };
    // Without a terminal, refuse before the preview. On a terminal, the prompt comes after it.
    if !(terminal.stdin_tty && terminal.stderr_tty) {
        confirm_required(&terminal, skip_prompt, &warning)?;
    }
    let planned = super::preview_restore(session, &key, &request).await?;
    if args.dry_run && terminal.json {
        terminal.json_document(&planned)?;
        return Ok(());
    }
    let (backup, reached) = (&planned.backup, &planned.reached);
    let summary = format!(
        "{}, {}, as of {} ({})",
        pluralize(planned.files, "file", "files"),
        format_size(planned.bytes),
        zoned_time(backup.at),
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
        terminal.note(&with_zoned_times(&format!(
            "the WAL will be replayed on top of it: {reached}"
        )));
        if reached.missing.is_some() {
            terminal
                .note("warning: the WAL has a gap, so the restore cannot reach the requested time");
        }
    }
    for warning in planned.warning.iter().chain(&planned.loses) {
        change_report::warn(&terminal, &with_zoned_times(warning));
    }
    if args.dry_run {
        if replaced.is_some() {
            change_report::warn(&terminal, &warning);
        }
        return Ok(());
    }
    let will_fail = !planned.obstacles_and_warnings().0.is_empty();
    if will_fail {
        // The server's refusal has the next step, and must come before the prompt.
        let url = format!("{}:restore", target::path(&key));
        let (query, headline) = (
            [("dry_run", "true".to_owned())],
            format!("cannot restore {key}"),
        );
        let trial =
            (session.client).post_query::<BackupRunResponse>(&url, &query, &request, &headline);
        trial.await?;
    }
    confirm_required(&terminal, skip_prompt, &warning)?;
    request.at = request.at.or(planned.at);
    // Naming the backup would hide from the server that the user has not chosen one.
    if !will_fail && (!backup.continuous || request.at.is_none()) {
        // Restore the previewed backup, even if a newer one has appeared since.
        request.backup = Some(backup.id.clone());
        request.at = None;
    } else if !will_fail && backup.original_id.is_some() {
        request.backup = Some(backup.id.clone());
    }
    let result = start_and_wait(session, &key, &request, &args.wait).await?;
    if let Some(target) = new_database.as_ref().filter(|_| result.is_some()) {
        terminal.note(&format!("To open it: optimus db shell {target}"));
        terminal.note(&format!("To delete it: optimus db rm {target} --backups"));
    }
    check_replay(&key, reached.as_ref(), result.as_ref())
}

/// Starts a restore, and returns its run once that has ended. `None` if the command does not wait.
pub async fn start_and_wait(
    session: &Session,
    key: &WorkloadKey,
    request: &RestoreRequest,
    wait: &WaitArgs,
) -> Result<Option<BackupRun>, Failure> {
    let url = format!("{}:restore", target::path(key));
    let headline = format!("cannot restore {key}");
    let response = (session.client).post::<BackupRunResponse>(&url, request, &headline);
    wait_for_result(session, key, response.await?.value, wait).await
}

/// Fails if the `result` of a restore lacks changes that its preview has promised.
pub fn check_replay(
    key: &WorkloadKey,
    reached: Option<&WalReplayEnd>,
    result: Option<&BackupRun>,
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
