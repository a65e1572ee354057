//! `optimus backup restore`: previews, confirms and starts a restore.

use std::io::BufRead as _;

use optimus_common::api::v1::{BackupRunResponse, RestorePreview, RestoreRequest};

use super::args::RestoreArgs;
use super::format::{format_destination, format_size, short_id};
use super::resolve_backup_workload;
use super::wait::wait_for_run;
use crate::client::{Session, target};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::{now, pluralize};

pub(super) async fn restore(session: &Session, args: &RestoreArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let key = resolve_backup_workload(session, &args.workload, "backup restore").await?;
    let at = target::path(&key);
    let mut request = RestoreRequest {
        backup: args.backup.clone(),
        at: args.at,
        paths: args.paths.clone(),
        beside: args.beside,
        into: args.into.clone(),
        on: args.on.clone(),
    };
    let needs_confirmation = !args.yes && !args.beside && !args.dry_run;
    if needs_confirmation && !(terminal.stdin_tty && terminal.stderr_tty) {
        return Err(Failure::usage(format!("cannot ask whether to restore {key}"))
            .because("this is no terminal, and the workload would be stopped")
            .hint("add --yes to the command"));
    }
    let preview = format!("{at}:preview-restore");
    let planned = session.client.post::<RestorePreview>(&preview, &request, &format!("cannot restore {key}")).await?.value;
    if args.dry_run && terminal.json {
        terminal.json_document(&planned)?;
        return Ok(());
    }
    let RestorePreview { backup, files, bytes, reached } = &planned;
    let what = format!(
        "{}, {}, as of {} ({})",
        pluralize(*files, "file", "files"),
        format_size(*bytes),
        local_time(backup.at),
        ago(backup.at, now())
    );
    terminal.note(&format!(
        "backup {} in {}: {what}",
        short_id(&backup.id),
        escape_control(&format_destination(Some(&backup.node_name), backup.to.as_deref()))
    ));
    if let Some(reached) = reached {
        terminal.note(&format!("the WAL will be replayed on top of it: {reached}"));
    } else if backup.continuous && args.paths.is_empty() {
        terminal.note("point-in-time recovery is available after this backup\n  hint: pass --at \"2026-05-04 12:30\", or --at 0s for the latest state");
    }
    if args.dry_run {
        return Ok(());
    }
    if needs_confirmation {
        terminal
            .note(&format!("{key} is stopped, and what came after that is no longer there; it is kept beside it until the next restore."));
        terminal.note_raw(&format!("Type {} to go on: ", terminal.stderr_paint().bold(key.workload.as_str())));
        let mut typed = String::new();
        std::io::stdin().lock().read_line(&mut typed)?;
        if typed.trim() != key.workload.as_str() {
            return Err(Failure::new(Exit::Failed, format!("{key} was not restored")).because("what was typed is not its name"));
        }
    }
    if !backup.continuous || request.at.is_none() {
        // Restore the previewed backup, even if a newer one has appeared since.
        (request.backup, request.at) = (Some(backup.id.clone()), None);
    }
    let answer =
        session.client.post::<BackupRunResponse>(&format!("{at}:restore"), &request, &format!("cannot restore {key}")).await?.value;
    wait_for_run(session, &key, answer, &args.wait).await
}
