//! `optimus backup`: creates, browses, verifies, restores and removes backups.

use std::io::BufRead as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use optimus_backup_engine::recovery;
use optimus_common::api::v1::{
    BackupFiles, BackupKeyResponse, BackupPhase, BackupProgress, BackupRepository, BackupRun, BackupRunResponse, BackupTask, BackupUsage,
    CheckBackupsRequest, CreateBackupRequest, DownloadBackupRequest, DrillBackupRequest, Operation, OperationState, Page, RecoveryKey,
    RecoveryKeyRequest, RecoveryPoint, RemoveBackupsRequest, RemoveBackupsResponse, RestorePreview, RestoreRequest, WorkloadBackups,
};
use optimus_common::backup::DerivedRecoveryKey;
use optimus_common::backup::destination::BackupDestination;
use optimus_common::{Name, Span, Timestamp, WorkloadKey};
use optimus_host::safe_tar::{CallbackReader, ConfinedDir};
use sha2::{Digest as _, Sha256};

use crate::args::GlobalArgs;
use crate::commands::scale::resolve_workload;
use crate::commands::{ScopeArgs, Session, WaitArgs};
use crate::error::{Exit, Failure, escape_control};
use crate::output::{Terminal, format_age, format_elapsed, now, pluralize};
use crate::password_prompt;
use crate::target;

pub const EXAMPLES: &str = "Examples:
  optimus backup                                  workloads with backups, the newest of each, when the next is due
  optimus backup run db                           back up its volumes now
  optimus backup ls db                            what can be restored
  optimus backup restore db --at 2h               as it was two hours ago; asks first
  optimus backup get db 4f1a09 /data/reports      a directory of a backup, here
  optimus backup restore db --beside              into new volumes, nothing that runs is touched
  optimus backup drill db                         restore the newest on trial, where nothing else is
  optimus backup cancel db                        call off what is under way
  optimus backup rm db 4f1a09                     remove one; asks first
  optimus backup keys create                      a key for the day the cluster is gone";

/// Maximum number of downloaded chunks queued for unpacking.
const CHUNK_QUEUE_LEN: usize = 4;
/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<BackupCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum BackupCommand {
    /// Back up a workload's volumes now, or directories on a node that belong to no workload
    #[command(
        before_help = "Examples:\n  optimus backup run db\n  optimus backup run shop/prod/db --no-wait\n  optimus backup run shop/prod/old-site --directory /srv/site --on host-1"
    )]
    Run {
        /// `db`, `env/db` or `project/env/db`; for directories, a new name as `project/env/name`
        workload: String,
        /// Absolute path of a directory that the node's operator allows (repeatable). Requires --on
        #[arg(long = "directory", value_name = "PATH", requires = "on")]
        directories: Vec<String>,
        /// Node that holds the directories
        #[arg(long, value_name = "NODE", requires = "directories")]
        on: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List workloads that have backups, or the backups of one workload
    #[command(before_help = "Examples:\n  optimus backup ls\n  optimus backup ls db")]
    Ls {
        /// `db`, `env/db` or `project/env/db`
        workload: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// List the files in a backup
    #[command(before_help = "Examples:\n  optimus backup show db 4f1a09\n  optimus backup show db 4f1a09 /data/reports")]
    Show {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Backup ID or ID prefix
        backup: String,
        /// Directory in the backup; the top level holds the volumes
        path: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Download a file or directory from a backup
    #[command(
        before_help = "Examples:\n  optimus backup get db 4f1a09 /data/reports\n  optimus backup get db 4f1a09 /data/reports/may.csv old.csv"
    )]
    Get {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Backup ID or ID prefix
        backup: String,
        /// Path in the backup; the top level holds the volumes
        path: String,
        /// Local destination: an existing directory to copy into, or a new name
        #[arg(default_value = ".")]
        to: PathBuf,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Restore a backup in place, which stops the workload, or into new volumes
    #[command(
        before_help = "Examples:\n  optimus backup restore db                          the newest backup\n  optimus backup restore db --at \"2026-05-04 12:30\"   the newest one of before\n  optimus backup restore db --backup 4f1a09 --dry-run\n  optimus backup restore db --beside --path /data/reports"
    )]
    Restore(RestoreArgs),
    /// Check the integrity of a workload's backups
    #[command(before_help = "Examples:\n  optimus backup check db\n  optimus backup check db --read-data")]
    Check {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Also read and verify all data
        #[arg(long)]
        read_data: bool,
        /// Check the copies at this `copies_to` destination instead
        #[arg(long, value_name = "PLACE")]
        copies_in: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Run a restore drill: restore the newest backup in isolation, run the policy's check, then clean up
    #[command(before_help = "Examples:\n  optimus backup drill db\n  optimus backup drill db --copies-in s3://acme-backups/optimus")]
    Drill {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Use the newest copy at this `copies_to` destination instead
        #[arg(long, value_name = "PLACE")]
        copies_in: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Cancel a backup operation; a cancelled backup is discarded, and a cancelled restore keeps the existing data
    #[command(
        before_help = "Examples:\n  optimus backup cancel db       what is under way\n  optimus backup cancel db 12    one that waits for its turn"
    )]
    Cancel {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Number of the operation, as printed when it was requested
        number: Option<u64>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Remove backups and their copies at other destinations; the data is deleted a week later
    #[command(
        before_help = "Examples:\n  optimus backup rm db 4f1a09             asks for the name first\n  optimus backup rm db 4f1a09 77c0de --yes\n  optimus backup rm shop/prod/old --all   what a workload has left that is gone"
    )]
    Rm {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Backup IDs or ID prefixes
        #[arg(value_name = "ID", required_unless_present = "all", conflicts_with = "all")]
        backups: Vec<String>,
        /// Remove all backups of the workload
        #[arg(long)]
        all: bool,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Show the storage used by each repository, or the current usage of one workload's repository
    #[command(before_help = "Examples:\n  optimus backup usage\n  optimus backup usage db")]
    Usage {
        /// `db`, `env/db` or `project/env/db`
        workload: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Show when the recovery key was created, or create one
    #[command(before_help = "Examples:\n  optimus backup keys\n  optimus backup keys create")]
    Keys {
        #[command(subcommand)]
        what: Option<KeysCommand>,
    },
    /// Verify a saved recovery key
    #[command(
        before_help = "Examples:\n  optimus backup verify-recovery-key           asks for it\n  optimus backup verify-recovery-key < key.txt"
    )]
    VerifyRecoveryKey,
}

#[derive(Debug, clap::Subcommand)]
enum KeysCommand {
    /// Create a recovery key and print it once; with it, restic can open a repository without the cluster
    #[command(before_help = "Examples:\n  optimus backup keys create")]
    Create,
    /// Rotate the repository password of an environment; the recovery key does not change
    #[command(before_help = "Examples:\n  optimus backup keys rotate shop/prod")]
    Rotate {
        /// PROJECT/ENV
        environment: String,
    },
}

#[derive(Debug, clap::Args)]
struct RestoreArgs {
    /// `db`, `env/db` or `project/env/db`
    workload: String,
    /// Backup ID or ID prefix
    #[arg(long, value_name = "ID", conflicts_with = "at")]
    backup: Option<String>,
    /// Point in time to restore, from the newest backup before it: `2h` (ago), `2026-05-04 12:30`, or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = parse_point_in_time)]
    at: Option<Timestamp>,
    /// Restore only this path of the backup (repeatable). Requires --beside
    #[arg(long = "path", value_name = "PATH", requires = "beside")]
    paths: Vec<String>,
    /// Restore into new volumes and leave the existing ones untouched
    #[arg(long)]
    beside: bool,
    /// Restore into this environment of the project. Requires --beside
    #[arg(long, value_name = "ENV", requires = "beside")]
    into: Option<Name>,
    /// Restore on this node, which must be able to reach the backups. Requires --beside
    #[arg(long, value_name = "NODE", requires = "beside")]
    on: Option<String>,
    /// Show what would be restored without restoring it
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

fn parse_point_in_time(text: &str) -> Result<Timestamp, String> {
    if let Ok(ago) = text.parse::<Span>() {
        return Ok(now() - ago);
    }
    let zoned = || text.parse::<jiff::civil::DateTime>().ok()?.to_zoned(jiff::tz::TimeZone::system()).ok().map(|at| at.timestamp());
    let at = text.parse::<jiff::Timestamp>().ok().or_else(zoned);
    at.and_then(|at| u64::try_from(at.as_millisecond()).ok())
        .map(Timestamp)
        .ok_or_else(|| "write `2h`, `2026-05-04 12:30` or RFC 3339".into())
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let none = ScopeArgs::default();
    let scope = match &args.what {
        Some(
            BackupCommand::Run { scope, .. }
            | BackupCommand::Ls { scope, .. }
            | BackupCommand::Show { scope, .. }
            | BackupCommand::Restore(RestoreArgs { scope, .. })
            | BackupCommand::Check { scope, .. }
            | BackupCommand::Drill { scope, .. }
            | BackupCommand::Get { scope, .. }
            | BackupCommand::Cancel { scope, .. }
            | BackupCommand::Rm { scope, .. }
            | BackupCommand::Usage { scope, .. },
        ) => scope,
        _ => &none,
    };
    let session = Session::open(global, scope, terminal)?;
    match &args.what {
        None | Some(BackupCommand::Ls { workload: None, .. }) => list(&session).await,
        Some(BackupCommand::Ls { workload: Some(workload), .. }) => {
            list_recovery_points(&session, &resolve_backup_workload(&session, workload, "backup ls").await?).await
        }
        Some(BackupCommand::Run { workload, directories, on, wait, .. }) => {
            let key = resolve_backup_workload(&session, workload, "backup run").await?;
            let path = format!("{}:backup", target::path(&key));
            let request = CreateBackupRequest { directories: directories.clone(), on: on.clone() };
            let answer = session.client.post::<BackupRunResponse>(&path, &request, &format!("cannot back up {key}")).await?.value;
            wait_for_run(&session, &key, answer, wait).await
        }
        Some(BackupCommand::Check { workload, read_data, copies_in, wait, .. }) => {
            let key = resolve_backup_workload(&session, workload, "backup check").await?;
            let request = CheckBackupsRequest { read_data: *read_data, copies_in: copies_in.clone() };
            let path = format!("{}:check-backups", target::path(&key));
            let answer =
                session.client.post::<BackupRunResponse>(&path, &request, &format!("cannot check the backups of {key}")).await?.value;
            wait_for_run(&session, &key, answer, wait).await
        }
        Some(BackupCommand::Get { workload, backup, path, to, .. }) => {
            let key = resolve_backup_workload(&session, workload, "backup get").await?;
            download(&session, &key, DownloadBackupRequest { backup: backup.clone(), path: path.clone() }, to).await
        }
        Some(BackupCommand::Drill { workload, copies_in, wait, .. }) => {
            let key = resolve_backup_workload(&session, workload, "backup drill").await?;
            let (path, what) = (format!("{}:drill-backup", target::path(&key)), format!("cannot try a backup of {key}"));
            let request = DrillBackupRequest { copies_in: copies_in.clone() };
            let answer = session.client.post::<BackupRunResponse>(&path, &request, &what).await?.value;
            wait_for_run(&session, &key, answer, wait).await
        }
        Some(BackupCommand::Show { workload, backup, path, .. }) => {
            let key = resolve_backup_workload(&session, workload, "backup show").await?;
            list_files(&session, &key, backup, path.as_deref()).await
        }
        Some(BackupCommand::Restore(restored)) => restore(&session, restored).await,
        Some(BackupCommand::Cancel { workload, number, .. }) => {
            cancel(&session, &resolve_backup_workload(&session, workload, "backup cancel").await?, *number).await
        }
        Some(BackupCommand::Rm { workload, backups, all, yes, .. }) => {
            let may_go_on = *yes || terminal.stdin_tty && terminal.stderr_tty;
            if !may_go_on {
                return Err(Failure::usage(format!("cannot ask whether to remove backups of `{workload}`"))
                    .because("this is no terminal, and removing is not undone")
                    .hint("add --yes to the command"));
            }
            let key = resolve_backup_workload(&session, workload, "backup rm").await?;
            remove(&session, &key, RemoveBackupsRequest { backups: backups.clone(), all: *all, anyway: true }, *yes).await
        }
        Some(BackupCommand::Usage { workload: None, .. }) => list_repositories(&session).await,
        Some(BackupCommand::Usage { workload: Some(workload), .. }) => {
            let key = resolve_backup_workload(&session, workload, "backup usage").await?;
            show_usage(&session, &key).await
        }
        Some(BackupCommand::Keys { what: None }) => show_recovery_key(&session).await,
        Some(BackupCommand::Keys { what: Some(KeysCommand::Create) }) => create_key(&session).await,
        Some(BackupCommand::Keys { what: Some(KeysCommand::Rotate { environment }) }) => rotate_key(&session, environment).await,
        Some(BackupCommand::VerifyRecoveryKey) => verify_key(&session).await,
    }
}

/// Resolves a workload name. A fully qualified name is not looked up, because backups outlive their workload.
async fn resolve_backup_workload(session: &Session, word: &str, verb: &str) -> Result<WorkloadKey, Failure> {
    let names: Vec<Name> = word.split('/').filter_map(|part| Name::new(part).ok()).collect();
    match <[Name; 3]>::try_from(names) {
        Ok([project, environment, workload]) if word.split('/').count() == 3 => Ok(WorkloadKey { project, environment, workload }),
        _ => resolve_workload(session, word, verb).await,
    }
}

/// Formats a byte count, such as `12.3 MiB`.
fn format_size(bytes: u64) -> String {
    let (mut size, mut unit) = (bytes as f64, "B");
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if size < 1000.0 {
            break;
        }
        (size, unit) = (size / 1024.0, next);
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{size:.1} {unit}") }
}

fn short_id(id: &str) -> &str {
    id.get(..10).unwrap_or(id)
}

/// Formats the location of a repository: `host-1`, `host-1:/mnt/backup`, `node:backup-1` or `s3://acme/optimus`.
fn format_destination(node: Option<&str>, to: Option<&str>) -> String {
    let node = node.unwrap_or_default();
    match to.map(BackupDestination::parse) {
        None => node.to_owned(),
        Some(Ok(BackupDestination::Directory(path))) => format!("{node}:{path}"),
        Some(Ok(elsewhere)) => elsewhere.to_string(),
        Some(Err(_)) => to.unwrap_or_default().to_owned(), // a destination type from a newer server
    }
}

fn task_label(task: BackupTask) -> &'static str {
    match task {
        BackupTask::Backup => "backup",
        BackupTask::Restore => "restore",
        BackupTask::Check => "check",
        BackupTask::Forget => "removal of old backups",
        BackupTask::Copy => "copying",
        BackupTask::Drill => "trial of a backup",
    }
}

async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<WorkloadBackups> = session.client.list("/v1/backups", &session.scope.query(), "cannot list backups").await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal.note("no workload has backups\n  hint: backup = \"0 3 * * *\" in its project file, or `optimus backup run WORKLOAD`");
        return Ok(());
    }
    let (now, paint) = (now(), terminal.stdout_paint());
    let row = |backups: &WorkloadBackups| {
        let last = backups.last_run.as_ref().map_or_else(String::new, |run| match run.phase {
            BackupPhase::Succeeded if backups.concern.is_some() => {
                paint.bad(&escape_control(backups.concern.as_deref().unwrap_or_default()))
            }
            BackupPhase::Failed => paint.bad(&format!("{} failed: {}", task_label(run.task), escape_control(&run.message))),
            BackupPhase::Succeeded => paint.good("ok"),
            BackupPhase::Cancelled => paint.dim(&format!("{} called off", task_label(run.task))),
            _ => paint.busy(&format!("{} is under way", task_label(run.task))),
        });
        vec![
            backups.key.to_string(),
            backups.count.to_string(),
            backups.newest.as_ref().map_or_else(|| "-".into(), |point| format_age(now.since(point.at))),
            backups.newest.as_ref().map_or_else(|| "-".into(), |point| format_size(point.bytes)),
            // Print "never" instead of a dash: an untested backup deserves attention.
            backups.proved.as_ref().map_or_else(|| paint.dim("never"), |proved| format!("{} old", format_age(now.since(proved.of)))),
            backups.next_at.map_or_else(|| "-".into(), |at| format!("in {}", format_age(at.since(now)))),
            match backups.copies.iter().map(|copies| copies.missing).max() {
                None => "-".into(),
                Some(0) => paint.good("all there"),
                Some(missing) if backups.copies.iter().any(|copies| copies.failed.is_some()) => paint.bad(&format!("{missing} missing")),
                Some(missing) => paint.busy(&format!("{missing} missing")),
            },
            last,
        ]
    };
    terminal.table(&["WORKLOAD", "BACKUPS", "NEWEST", "SIZE", "PROVED", "NEXT", "COPIES", "LAST"], page.items.iter().map(row).collect())?;
    Ok(())
}

async fn list_recovery_points(session: &Session, key: &WorkloadKey) -> Result<(), Failure> {
    let terminal = session.terminal;
    let at = format!("{}/backups", target::path(key));
    let page: Page<RecoveryPoint> =
        session.client.list(&at, &[("copies", "true".to_owned())], &format!("cannot list the backups of {key}")).await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal.note(&format!("{key} has no backups yet\n  hint: optimus backup run {key}"));
        return Ok(());
    }
    let now = now();
    let row = |point: &RecoveryPoint| {
        vec![
            short_id(&point.id).to_owned(),
            point.at.to_string(),
            format_age(now.since(point.at)),
            if point.missed > 0 { format!("{}, {} missing", point.files, point.missed) } else { point.files.to_string() },
            format_size(point.bytes),
            format_size(point.stored_bytes),
            point.frozen.map_or_else(|| "-".into(), format_elapsed),
            escape_control(&format_destination(Some(&point.node_name), point.to.as_deref())),
            point.copy_of.as_ref().map_or_else(|| "-".into(), |of| short_id(of).to_owned()),
        ]
    };
    terminal
        .table(&["BACKUP", "OF", "AGE", "FILES", "SIZE", "NEW", "STOOD STILL", "IN", "COPY OF"], page.items.iter().map(row).collect())?;
    Ok(())
}

async fn list_files(session: &Session, key: &WorkloadKey, backup: &str, path: Option<&str>) -> Result<(), Failure> {
    let terminal = session.terminal;
    if backup.is_empty() || !backup.chars().all(|c| c.is_ascii_hexdigit()) {
        return Err(Failure::usage(format!("`{}` is no id of a backup", escape_control(backup))).hint(format!("optimus backup ls {key}")));
    }
    let at = format!("{}/backups/{backup}/files", target::path(key));
    let query: Vec<(&str, String)> = path.map(|path| ("path", path.to_owned())).into_iter().collect();
    let files = session.client.get::<BackupFiles>(&at, &query, "cannot look into the backup").await?.value;
    if terminal.json {
        terminal.json_document(&files)?;
        return Ok(());
    }
    let row = |entry: &optimus_common::backup::SnapshotEntry| {
        let size = if entry.kind == "file" { format_size(entry.size) } else { "-".into() };
        let changed = entry.modified_at.map_or_else(|| "-".into(), |at| at.to_string());
        vec![entry.kind.clone(), size, changed, escape_control(&entry.name)]
    };
    terminal.table(&["TYPE", "SIZE", "CHANGED", "NAME"], files.entries.iter().map(row).collect())?;
    if files.more {
        terminal.note("there are more than are listed");
    }
    Ok(())
}

async fn download(session: &Session, key: &WorkloadKey, request: DownloadBackupRequest, to: &Path) -> Result<(), Failure> {
    let what = format!("cannot get {} of backup {}", escape_control(&request.path), escape_control(&request.backup));
    let failed = |why: String| Failure::new(Exit::Failed, what.clone()).because(why);
    let root = ConfinedDir::open(Path::new("/")).map_err(|error| failed(error.to_string()))?;
    let to = std::path::absolute(to).map_err(|error| failed(error.to_string()))?;
    let (sender, receiver) = std::sync::mpsc::sync_channel::<Vec<u8>>(CHUNK_QUEUE_LEN);
    let unpack = tokio::task::spawn_blocking(move || root.unpack(&to, CallbackReader::new(|| receiver.recv().ok())));
    let at = format!("{}:download-backup", target::path(key));
    // Ignore send errors: if unpacking fails, its own error gives the reason.
    let downloaded = session.client.download(&at, &request, &what, |chunk| {
        if !chunk.is_empty() {
            let _ = sender.send(chunk.to_vec());
        }
        Ok(())
    });
    downloaded.await?;
    let _ = sender.send(vec![]); // end of the archive
    drop(sender);
    let entries = unpack.await.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error.to_string()))?;
    session.terminal.note(&format!("copied {}", pluralize(entries, "file", "files and directories")));
    Ok(())
}

async fn restore(session: &Session, args: &RestoreArgs) -> Result<(), Failure> {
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
        "{}, {}, as of {} ({} ago)",
        pluralize(*files, "file", "files"),
        format_size(*bytes),
        backup.at,
        format_age(now().since(backup.at))
    );
    terminal.note(&format!(
        "backup {} in {}: {what}",
        short_id(&backup.id),
        escape_control(&format_destination(Some(&backup.node_name), backup.to.as_deref()))
    ));
    if let Some(reached) = reached {
        terminal.note(&format!("from there it goes on by its log: {reached}"));
    } else if backup.continuous && args.paths.is_empty() {
        terminal.note("its log goes on from there; for a later moment, say which: --at \"2026-05-04 12:30\", or --at 0s for the newest");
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

/// Waits for a backup run to finish. Ctrl-C stops the wait, not the run.
async fn wait_for_run(session: &Session, key: &WorkloadKey, answer: BackupRunResponse, wait: &WaitArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let BackupRunResponse { mut run, mut index, backup: _ } = answer;
    let name = format!("{} of {key}", task_label(run.task));
    let Some(limit) = wait.limit() else {
        if terminal.json {
            terminal.json_document(&run)?;
        }
        terminal.note(&format!("{name}: asked for, as number {}\n  hint: optimus backup", run.number));
        return Ok(());
    };
    terminal.note(&format!("{name}; ctrl-c stops waiting, not the work"));
    let until = tokio::time::Instant::now() + limit;
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    let at = format!("{}/backup-runs/{}", target::path(key), run.number);
    let progress = format!("{at}/progress");
    let line = terminal
        .stderr_tty
        .then(|| ProgressBar::new_spinner().with_style(ProgressStyle::with_template("  {wide_msg}").expect("a constant")));
    let mut first = None;
    let mut change = Box::pin(session.client.long_poll::<BackupRun>(&at, index, "cannot follow it"));
    while !run.phase.is_final() {
        tokio::select! {
            changed = &mut change => {
                let changed = changed?;
                index = changed.index.unwrap_or(index);
                run = changed.value;
                change = Box::pin(session.client.long_poll::<BackupRun>(&at, index, "cannot follow it"));
            }
            () = tokio::time::sleep(PROGRESS_INTERVAL), if line.is_some() => {
                // Progress is for display only, so errors are ignored. The long poll above tracks the run's state.
                let Ok(now) = session.client.get::<BackupProgress>(&progress, &[], "cannot tell how far it is").await else { continue };
                let (since, before) = *first.get_or_insert((tokio::time::Instant::now(), now.value.bytes));
                if let Some(line) = line.as_ref().filter(|_| now.value != BackupProgress::default()) {
                    line.set_message(format_progress(now.value, now.value.bytes.saturating_sub(before), since.elapsed()));
                    line.tick();
                }
            }
            () = tokio::time::sleep_until(until) => {
                let failure = Failure::new(Exit::TimedOut, format!("the {name} has not ended after {} s; it goes on", limit.as_secs()));
                return Err(failure.hint("optimus backup"));
            }
            _ = &mut interrupt => {
                terminal.note(&format!("detached; it goes on\n  hint: optimus backup cancel {key}"));
                return Err(Failure::quiet(Exit::Interrupted));
            }
        }
    }
    if terminal.json {
        terminal.json_document(&run)?;
    }
    let lasted = format_elapsed(run.ended_at.unwrap_or_else(now).since(run.created_at));
    match run.phase {
        BackupPhase::Succeeded => {
            terminal.note(&format!("done in {lasted}: {}", escape_control(&run.message)));
            Ok(())
        }
        BackupPhase::Cancelled => Err(Failure::new(Exit::Conflict, format!("the {name} was called off after {lasted}"))),
        _ => Err(Failure::new(Exit::Failed, format!("the {name} failed after {lasted}")).because(escape_control(&run.message))),
    }
}

/// Cancels the current run, or the run with this number, and waits until it has ended.
async fn cancel(session: &Session, key: &WorkloadKey, number: Option<u64>) -> Result<(), Failure> {
    let terminal = session.terminal;
    let what = format!("cannot call off what is done with the backups of {key}");
    let scope = [("project", key.project.to_string()), ("environment", key.environment.to_string())];
    let page: Page<Operation> = session.client.list("/v1/operations", &scope, &what).await?;
    let runs = format!("{}/backup-runs/", target::path(key));
    // Operations are listed newest first. Newer runs can overtake one that is waiting for its time window.
    let mut live = page.items.iter().filter(|work| work.state <= OperationState::Working && work.path.starts_with(&runs));
    let found = match number {
        Some(number) => live.find(|work| work.path == format!("{runs}{number}")),
        None => live.max_by_key(|work| work.state),
    };
    let Some(Operation { id, path, .. }) = found else {
        return Err(Failure::new(Exit::NotFound, what).because("nothing of that is under way").hint("optimus backup"));
    };
    session.client.post::<Operation>(&format!("/v1/operations/{id}:cancel"), &serde_json::json!({}), &what).await?;
    let mut run = session.client.get::<BackupRun>(path, &[], &what).await?;
    let mut index = 0;
    while !run.value.phase.is_final() {
        index = run.index.unwrap_or(index);
        run = session.client.long_poll::<BackupRun>(path, index, &what).await?;
    }
    if terminal.json {
        terminal.json_document(&run.value)?;
    }
    match run.value.phase {
        BackupPhase::Cancelled => {
            terminal.note(&format!("the {} of {key} was called off", task_label(run.value.task)));
            Ok(())
        }
        _ => Err(Failure::new(Exit::Conflict, what).because(format!("it was over before: {}", escape_control(&run.value.message)))),
    }
}

/// Removes backups, after showing what would be lost.
async fn remove(session: &Session, key: &WorkloadKey, mut request: RemoveBackupsRequest, yes: bool) -> Result<(), Failure> {
    let (terminal, what) = (session.terminal, format!("cannot remove backups of {key}"));
    let path = format!("{}:remove-backups", target::path(key));
    let dry_run = [("dry_run", "true".to_owned())];
    let planned = session.client.post_query::<RemoveBackupsResponse>(&path, &dry_run, &request, &what).await?.value;
    if planned.backups.is_empty() {
        if terminal.json {
            terminal.json_document(&planned)?;
        }
        terminal.note(&format!("{key} has no backups"));
        return Ok(());
    }
    let named = pluralize(planned.backups.len() as u64, "backup", "backups");
    for lost in &planned.loses {
        terminal.note(&format!("mind: {}", escape_control(lost)));
    }
    if !yes {
        terminal.note(&format!("{named} of {key} and all copies of them are removed. This is not undone."));
        terminal.note_raw(&format!("Type {} to go on: ", terminal.stderr_paint().bold(key.workload.as_str())));
        let mut typed = String::new();
        std::io::stdin().lock().read_line(&mut typed)?;
        if typed.trim() != key.workload.as_str() {
            return Err(Failure::new(Exit::Failed, "nothing was removed").because("what was typed is not its name"));
        }
    }
    // Remove exactly the previewed backups, even if more have appeared since.
    (request.backups, request.all) = (planned.backups, false);
    let answer = session.client.post::<RemoveBackupsResponse>(&path, &request, &what).await?.value;
    if terminal.json {
        terminal.json_document(&answer)?;
    }
    terminal.note(&format!("{named} of {key} removed; what only they needed is freed after a week"));
    Ok(())
}

/// Formats progress as `3.4 GiB of 10.0 GiB in 1200 files, 120.0 MiB/s, 55s left`. The rate is `done` bytes in `since`.
fn format_progress(progress: BackupProgress, done: u64, since: Duration) -> String {
    let BackupProgress { files, bytes, total_bytes } = progress;
    let rate = done as f64 / since.as_secs_f64().max(0.001);
    let of = total_bytes.map(|total| format!(" of {}", format_size(total))).unwrap_or_default();
    let mut text = format!("{}{of} in {}", format_size(bytes), pluralize(files, "file", "files"));
    if rate >= 1.0 {
        text.push_str(&format!(", {}/s", format_size(rate as u64)));
        if let Some(left) = total_bytes.and_then(|total| total.checked_sub(bytes)) {
            text.push_str(&format!(", {} left", Span::secs((left as f64 / rate) as u64)));
        }
    }
    text
}

async fn show_usage(session: &Session, key: &WorkloadKey) -> Result<(), Failure> {
    let terminal = session.terminal;
    let at = format!("{}/backup-usage", target::path(key));
    let usage = session.client.get::<BackupUsage>(&at, &[], "cannot tell what the backups take").await?.value;
    if terminal.json {
        terminal.json_document(&usage)?;
        return Ok(());
    }
    let BackupUsage { stored_bytes, backups, restored_bytes, unique_bytes } = usage;
    let ratio = format_ratio(restored_bytes, stored_bytes);
    terminal.line(&format!("{} take {}", pluralize(backups, "backup", "backups"), format_size(stored_bytes)))?;
    terminal.line(&format!("restored, all of them together would take {}: {ratio} times as much", format_size(restored_bytes)))?;
    terminal.line(&format!(
        "{} of that are different, and are compressed {} times",
        format_size(unique_bytes),
        format_ratio(unique_bytes, stored_bytes)
    ))?;
    Ok(())
}

fn format_ratio(of: u64, by: u64) -> String {
    format!("{:.1}", of as f64 / by.max(1) as f64)
}

async fn list_repositories(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<BackupRepository> =
        session.client.list("/v1/backups/repositories", &session.scope.query(), "cannot list the repositories of backups").await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal.note("nothing has been backed up yet\n  hint: optimus backup run WORKLOAD");
        return Ok(());
    }
    let row = |row: &BackupRepository| {
        vec![
            format!("{}/{}", row.project, row.environment),
            escape_control(&format_destination(row.node_name.as_deref(), row.to.as_deref())),
            row.backups.to_string(),
            format_size(row.stored_bytes),
            format_size(row.restored_bytes),
            format_ratio(row.restored_bytes, row.unique_bytes),
            format_ratio(row.unique_bytes, row.stored_bytes),
        ]
    };
    let heads = ["ENVIRONMENT", "IN", "BACKUPS", "TAKES", "RESTORED", "DEDUPLICATED", "COMPRESSED"];
    terminal.table(&heads, page.items.iter().map(row).collect())?;
    Ok(())
}

async fn rotate_key(session: &Session, environment: &str) -> Result<(), Failure> {
    let names = environment.split_once('/').and_then(|(project, env)| Name::new(project).ok().zip(Name::new(env).ok()));
    let Some((project, env)) = names else {
        return Err(
            Failure::usage(format!("`{}` is no environment", escape_control(environment))).hint("optimus backup keys rotate shop/prod")
        );
    };
    let at = format!("/v1/projects/{project}/envs/{env}:rotate-backup-key");
    let answer = session.client.post::<BackupKeyResponse>(&at, &serde_json::json!({}), "cannot change the password").await?.value;
    if session.terminal.json {
        session.terminal.json_document(&answer)?;
        return Ok(());
    }
    session.terminal.note(&format!("the repositories of {project}/{env} take their new password with the next backup"));
    session.terminal.note("after a leak begin a new repository as well: who once opened one may have kept what opens it for ever");
    Ok(())
}

const KEY_PATH: &str = "/v1/backups/recovery-key";

async fn show_recovery_key(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let key = session.client.get::<RecoveryKey>(KEY_PATH, &[], "cannot tell of the recovery key").await?.value;
    if terminal.json {
        terminal.json_document(&key)?;
        return Ok(());
    }
    terminal.line(&format!("recovery key of {}", key.created_at))?;
    terminal.note("test the one you wrote down: optimus backup verify-recovery-key");
    Ok(())
}

async fn create_key(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let key = recovery::generate();
    let DerivedRecoveryKey { salt, derived } = recovery::access(&key);
    let request = RecoveryKeyRequest { salt, derived };
    session.client.put::<RecoveryKey>(KEY_PATH, &request, "cannot set the recovery key").await?;
    // The key itself is only printed to standard output. It is never sent to the server.
    terminal.line(&key)?;
    terminal.note("Write this recovery key down and keep it away from the cluster; it is not shown again.");
    terminal.note("It opens each repository from the next backup on: RESTIC_PASSWORD=KEY restic -r REPOSITORY snapshots");
    terminal.note("  hint: optimus backup verify-recovery-key");
    Ok(())
}

async fn verify_key(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let known = session.client.get::<RecoveryKey>(KEY_PATH, &[], "cannot tell of the recovery key").await?.value;
    let typed = if terminal.stdin_tty {
        password_prompt::prompt_hidden("Recovery key: ", &terminal)?
    } else {
        let mut line = String::new();
        std::io::stdin().lock().read_line(&mut line)?;
        line
    };
    let derived = recovery::derive(&recovery::normalize(&typed), &known.salt)
        .map_err(|error| Failure::new(Exit::Failed, "cannot test the recovery key").because(error.to_string()))?;
    let check: String = Sha256::digest(derived.reveal()).iter().map(|byte| format!("{byte:02x}")).collect();
    if check != known.check {
        return Err(Failure::new(Exit::Failed, "this is not the recovery key")
            .because(format!("the present one is of {}", known.created_at))
            .hint("optimus backup keys create"));
    }
    terminal.note(&format!("this is the recovery key of {}", known.created_at));
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn point_in_time_is_absolute_or_relative() {
        let ago = parse_point_in_time("2h").unwrap();
        assert!(now().since(ago) >= Span::secs(7200));
        assert_eq!(parse_point_in_time("1970-01-01T00:00:05Z"), Ok(Timestamp(5000)));
        assert!(parse_point_in_time("2026-05-04 12:30").is_ok() && parse_point_in_time("2026-05-04").is_ok());
        assert!(parse_point_in_time("yesterday").is_err());
    }

    #[test]
    fn progress_shows_rate_and_remaining_time() {
        let progress = BackupProgress { files: 3, bytes: 3 << 20, total_bytes: Some(10 << 20) };
        assert_eq!(format_progress(progress, 2 << 20, Duration::from_secs(2)), "3.0 MiB of 10.0 MiB in 3 files, 1.0 MiB/s, 7s left");
        assert_eq!(format_progress(BackupProgress { total_bytes: None, ..progress }, 0, Duration::ZERO), "3.0 MiB in 3 files");
    }

    #[test]
    fn sizes_are_human_readable() {
        assert_eq!([0, 999, 2048, 5 << 30].map(format_size), ["0 B", "999 B", "2.0 KiB", "5.0 GiB"]);
    }
}
