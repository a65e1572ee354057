//! `optimus backup`: creates, browses, verifies, restores and removes backups.

mod args;
mod cancel;
mod format;
mod get;
mod host_paths;
mod keys;
mod list;
mod preview;
mod restore;
mod rm;
pub mod setup;
mod usage;
mod wait;

pub use args::{Args, AttachArgs, BackupCommand, EXAMPLES, KeysCommand};
pub use format::format_size;
pub use keys::KEY_PATH;
pub(super) use {
    args::RestoreArgs, args::parse_point_in_time, format::format_protection,
    format::print_next_steps, preview::preview_restore, restore::check_replay, restore::restore,
    restore::start_and_wait, rm::remove, wait::wait_for_result, wait::wait_for_run,
};

use optimus_api_types::v1::{
    BackupRunResponse, CheckBackupsRequest, CreateBackupRequest, DownloadBackupRequest,
    DrillBackupRequest, RemoveBackupsRequest,
};
use optimus_common::model::backups::HostPathChoice;
use optimus_common::{Name, WorkloadKey};

use self::cancel::cancel;
use self::get::download;
use self::host_paths::HostPathArgs;
use self::keys::{rotate_key, show_recovery_key};
use self::list::{list, list_files, list_recovery_points};
use self::usage::{list_repositories, show_usage};
use super::scale::resolve_workload_for;
use crate::client::deploy_check::fetch_problems;
use crate::client::target::Purpose;
use crate::client::{Session, target};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::change_report::warn;
use crate::ui::confirm::confirm_required;
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let no_scope = ScopeArgs::default();
    let scope = match &args.what {
        Some(
            BackupCommand::Run { scope, .. }
            | BackupCommand::Ls { scope, .. }
            | BackupCommand::Show { scope, .. }
            | BackupCommand::Restore(RestoreArgs { scope, .. })
            | BackupCommand::Include(HostPathArgs { scope, .. })
            | BackupCommand::Exempt(HostPathArgs { scope, .. })
            | BackupCommand::Check { scope, .. }
            | BackupCommand::TestRestore { scope, .. }
            | BackupCommand::Get { scope, .. }
            | BackupCommand::Cancel { scope, .. }
            | BackupCommand::Rm { scope, .. }
            | BackupCommand::Usage { scope, .. },
        ) => scope,
        _ => &no_scope,
    };
    let session = Session::open(global, scope, terminal)?;
    match &args.what {
        None => list(&session, false).await,
        Some(BackupCommand::Ls {
            workload: None,
            wide,
            ..
        }) => list(&session, *wide).await,
        Some(BackupCommand::Ls {
            workload: Some(workload),
            ..
        }) => {
            list_recovery_points(
                &session,
                &resolve_backup_workload(&session, workload, "backup ls").await?,
            )
            .await
        }
        Some(command @ (BackupCommand::Include(target) | BackupCommand::Exempt(target))) => {
            let (name, choice) = match command {
                BackupCommand::Include(_) => ("backup include", HostPathChoice::Include),
                _ => ("backup exempt", HostPathChoice::Exempt),
            };
            let key = resolve_backup_workload(&session, &target.workload, name).await?;
            let response = host_paths::choose(&session, &key, &target.path, choice).await?;
            if session.terminal.json {
                session.terminal.json_document(&response)?;
            }
            Ok(())
        }
        Some(BackupCommand::Run {
            workload,
            directories,
            on,
            force,
            wait,
            ..
        }) => {
            let key = resolve_backup_workload(&session, workload, "backup run").await?;
            let path = format!("{}:backup", target::path(&key));
            let request = CreateBackupRequest {
                directories: directories.clone(),
                on: on.clone(),
                force: *force,
            };
            let response = session
                .client
                .post::<BackupRunResponse>(&path, &request, &format!("cannot back up {key}"))
                .await?
                .value;
            warn_of_incomplete_restore(&session, &key).await;
            wait_for_run(&session, &key, response, wait).await
        }
        Some(BackupCommand::Check {
            workload,
            read_data,
            copies_in,
            wait,
            ..
        }) => {
            let key = resolve_backup_workload(&session, workload, "backup check").await?;
            let request = CheckBackupsRequest {
                read_data: *read_data,
                copies_in: copies_in.clone(),
            };
            let path = format!("{}:check-backups", target::path(&key));
            let response = session
                .client
                .post::<BackupRunResponse>(
                    &path,
                    &request,
                    &format!("cannot check the backups of {key}"),
                )
                .await?
                .value;
            wait_for_run(&session, &key, response, wait).await
        }
        Some(BackupCommand::Get {
            workload,
            backup,
            path,
            to,
            ..
        }) => {
            let key = resolve_backup_workload(&session, workload, "backup get").await?;
            let path = get::utf8_path(path)?.to_owned();
            download(
                &session,
                &key,
                DownloadBackupRequest {
                    backup: backup.clone(),
                    path,
                },
                to,
            )
            .await
        }
        Some(BackupCommand::TestRestore {
            workload,
            copies_in,
            wait,
            ..
        }) => {
            let key = resolve_backup_workload(&session, workload, "backup test-restore").await?;
            let path = format!("{}:drill-backup", target::path(&key));
            let headline = format!("cannot start a restore test of {key}");
            let request = DrillBackupRequest {
                copies_in: copies_in.clone(),
            };
            let response = session
                .client
                .post::<BackupRunResponse>(&path, &request, &headline)
                .await?
                .value;
            if response
                .backup
                .as_ref()
                .is_some_and(|backup| backup.suspect)
            {
                warn(
                    &terminal,
                    "this backup was taken while a restore was incomplete, so it may have partial or mixed data even if the test passes",
                );
            }
            wait_for_run(&session, &key, response, wait).await
        }
        Some(BackupCommand::Show {
            workload,
            backup,
            path,
            ..
        }) => {
            let key = resolve_backup_workload(&session, workload, "backup show").await?;
            list_files(&session, &key, backup, path.as_deref()).await
        }
        Some(BackupCommand::Restore(restore_args)) => restore(&session, restore_args).await,
        Some(BackupCommand::Cancel {
            workload, number, ..
        }) => {
            cancel(
                &session,
                &resolve_backup_workload(&session, workload, "backup cancel").await?,
                *number,
            )
            .await
        }
        Some(BackupCommand::Rm {
            workload,
            backups,
            all,
            keep_copies,
            yes,
            ..
        }) => {
            // Without a terminal, refuse before any request. On a terminal, the prompt comes after the preview.
            if !(terminal.stdin_tty && terminal.stderr_tty) {
                confirm_required(
                    &terminal,
                    *yes,
                    &format!("This will permanently remove backups of {workload}."),
                )?;
            }
            let key = resolve_backup_workload(&session, workload, "backup rm").await?;
            remove(
                &session,
                &key,
                RemoveBackupsRequest {
                    backups: backups.clone(),
                    all: *all,
                    anyway: true,
                    keep_copies: *keep_copies,
                },
                *yes,
            )
            .await
        }
        Some(BackupCommand::Usage { workload: None, .. }) => list_repositories(&session).await,
        Some(BackupCommand::Usage {
            workload: Some(workload),
            ..
        }) => {
            let key = resolve_backup_workload(&session, workload, "backup usage").await?;
            show_usage(&session, &key).await
        }
        Some(BackupCommand::Setup(args)) => {
            if !args.yes && super::setup_questions::is_interactive(&terminal) {
                host_paths::offer(&session).await?;
            }
            setup::run(&session.client, args, &terminal).await
        }
        Some(BackupCommand::Keys { what: None }) => show_recovery_key(&session).await,
        Some(BackupCommand::Keys {
            what: Some(KeysCommand::Rotate { environment, yes }),
        }) => rotate_key(&session, environment, *yes).await,
        Some(
            BackupCommand::Keys {
                what: Some(KeysCommand::Create { .. }),
            }
            | BackupCommand::VerifyRecoveryKey
            | BackupCommand::Attach(_),
        ) => Err(Failure::client_only()),
    }
}

/// Resolves a workload name. A fully qualified name is not looked up, because backups outlive their workload.
async fn resolve_backup_workload(
    session: &Session,
    text: &str,
    command: &str,
) -> Result<WorkloadKey, Failure> {
    let purpose = match command {
        "backup ls" | "backup show" | "backup get" | "backup usage" => Purpose::Read,
        "backup restore" | "backup rm" => Purpose::Destroy,
        _ => Purpose::Change,
    };
    let names: Vec<Name> = text
        .split('/')
        .filter_map(|part| Name::new(part).ok())
        .collect();
    match <[Name; 3]>::try_from(names) {
        Ok([project, environment, workload]) if text.split('/').count() == 3 => Ok(WorkloadKey {
            project,
            environment,
            workload,
        }),
        _ => resolve_workload_for(purpose, session, text, command).await,
    }
}

/// Warns if a backup would have the result of a restore that broke off, and returns whether it did.
pub(super) async fn warn_of_incomplete_restore(session: &Session, key: &WorkloadKey) -> bool {
    // The backup has been requested, so a failed lookup must not hide its result.
    let list = fetch_problems(session, key).await.unwrap_or_default();
    let mut problems = list.problems.iter().chain(&list.notices);
    let incomplete = problems.find(|problem| problem.code == "restore_incomplete");
    if let Some(problem) = incomplete {
        let message = format!("{key}: {}; {}", problem.summary, problem.next_step);
        warn(&session.terminal, &message);
    }
    incomplete.is_some()
}
