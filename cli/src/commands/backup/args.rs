//! The subcommands and flags of `optimus backup`.

use std::path::PathBuf;

use optimus_common::{Name, Span, Timestamp};

use crate::flags::{ScopeArgs, WaitArgs};
use crate::ui::output::now;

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

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    pub(super) what: Option<BackupCommand>,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum BackupCommand {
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
pub(super) enum KeysCommand {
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
pub(super) struct RestoreArgs {
    /// `db`, `env/db` or `project/env/db`
    pub(super) workload: String,
    /// Backup ID or ID prefix
    #[arg(long, value_name = "ID", conflicts_with = "at")]
    pub(super) backup: Option<String>,
    /// Point in time to restore, from the newest backup before it: `2h` (ago), `2026-05-04 12:30`, or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = parse_point_in_time)]
    pub(super) at: Option<Timestamp>,
    /// Restore only this path of the backup (repeatable). Requires --beside
    #[arg(long = "path", value_name = "PATH", requires = "beside")]
    pub(super) paths: Vec<String>,
    /// Restore into new volumes and leave the existing ones untouched
    #[arg(long)]
    pub(super) beside: bool,
    /// Restore into this environment of the project. Requires --beside
    #[arg(long, value_name = "ENV", requires = "beside")]
    pub(super) into: Option<Name>,
    /// Restore on this node, which must be able to reach the backups. Requires --beside
    #[arg(long, value_name = "NODE", requires = "beside")]
    pub(super) on: Option<String>,
    /// Show what would be restored without restoring it
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) scope: ScopeArgs,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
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
}
