//! The subcommands and flags of `optimus backup`.

use std::path::PathBuf;

use optimus_common::{Name, Timestamp};

use crate::commands::log_history::TimeArg;
use crate::flags::{ScopeArgs, WaitArgs};
use crate::ui::output::now;

pub const EXAMPLES: &str = "Examples:
  optimus backup                              # Show which data is protected
  optimus backup setup s3://acme/optimus      # Back up everything to a bucket
  optimus backup run db                       # Back up a workload now
  optimus backup ls db                        # List its backups
  optimus backup restore db --at 2h           # Restore to two hours ago
  optimus backup restore db --to-new-volume   # Restore without stopping db
  optimus backup get db 4f1a09 /data/reports  # Download a directory
  optimus backup test-restore db              # Test the latest backup
  optimus backup cancel db                    # Cancel the current operation
  optimus backup rm db 4f1a09                 # Remove a backup
  optimus backup keys create                  # Create a recovery key
  optimus backup attach s3://acme/optimus     # Use a lost cluster's backups";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    pub what: Option<BackupCommand>,
}

#[derive(Debug, clap::Subcommand)]
pub enum BackupCommand {
    /// Back up the whole cluster to a bucket, from which `optimus setup --restore` brings it back
    #[command(
        after_help = "The bucket's credentials are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from a prompt. A new recovery key is printed to standard output. An existing one is read from a prompt or from standard input.\n\nExamples:\n  optimus backup setup\n  optimus backup setup 's3://acme/optimus?region=eu-central-1' --yes >> key.txt"
    )]
    Setup(super::setup::SetupArgs),
    /// Add a directory that a workload mounts from its host to the workload's backups
    #[command(after_help = "Examples:\n  optimus backup include web /srv/uploads")]
    Include(super::host_paths::HostPathArgs),
    /// Record that a host path or an engine volume of a workload needs no backup
    #[command(after_help = "Examples:\n  optimus backup exempt web /var/cache/thumbnails")]
    Exempt(super::host_paths::HostPathArgs),
    /// Back up a workload's volumes now, or directories on a node that belong to no workload
    #[command(
        after_help = "Examples:\n  optimus backup run db\n  optimus backup run shop/prod/db --no-wait\n  optimus backup run shop/prod/old-site --directory /srv/site --node host-1"
    )]
    Run {
        /// `db`, `env/db` or `project/env/db`; for directories, a new name as `project/env/name`
        workload: String,
        /// Absolute path of a directory that the node's operator allows (repeatable). Requires --node
        #[arg(long = "directory", value_name = "PATH", requires = "on")]
        directories: Vec<String>,
        /// Node that holds the directories
        #[arg(long = "node", value_name = "NODE", requires = "directories")]
        on: Option<String>,
        /// Accept the current data although attached backups were not restored, or a restore is incomplete
        #[arg(long, conflicts_with = "directories")]
        force: bool,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show which workloads can be restored after the loss of their host, or list the backups of one
    #[command(
        after_help = "Examples:\n  optimus backup ls\n  optimus backup ls --wide\n  optimus backup ls db"
    )]
    Ls {
        /// `db`, `env/db` or `project/env/db`
        workload: Option<String>,
        /// Also show sizes, schedules, secondary destinations and the state of each WAL archive
        #[arg(long, conflicts_with = "workload")]
        wide: bool,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// List the files in a backup
    #[command(
        after_help = "Examples:\n  optimus backup show db 4f1a09\n  optimus backup show db 4f1a09 /data/reports"
    )]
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
        after_help = "Examples:\n  optimus backup get db 4f1a09 /data/reports\n  optimus backup get db 4f1a09 /data/reports/may.csv old.csv"
    )]
    #[command(
        after_help = "Only regular files, directories and symlinks are copied. Hard links become separate files, sparse files are filled in, and extended attributes, FIFOs and devices are left out. For an exact copy, use `optimus backup restore --to-new-volume --path PATH`."
    )]
    Get {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Backup ID or ID prefix
        backup: String,
        /// Path in the backup; the top level holds the volumes
        path: PathBuf,
        /// Local destination: an existing directory to copy into, or a new name
        #[arg(default_value = ".")]
        to: PathBuf,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Restore a backup in place, which stops the workload, into new volumes, or as a new database
    #[command(
        after_help = "Examples:\n  optimus backup restore web  # Restore the latest backup\n  optimus backup restore db --at \"2026-05-04 12:30\"\n  optimus backup restore db --at 2h --as db-old  # Start a second database with the old data\n  optimus backup restore db --backup 4f1a09 --dry-run\n  optimus backup restore db --to-new-volume --path /data/reports"
    )]
    Restore(RestoreArgs),
    /// Check the integrity of a workload's backups
    #[command(
        after_help = "Examples:\n  optimus backup check db\n  optimus backup check db --read-data"
    )]
    Check {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Also read and verify all data
        #[arg(long)]
        read_data: bool,
        /// Check the backups at this secondary destination instead
        #[arg(long = "destination", value_name = "DESTINATION")]
        copies_in: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Test a restore: restore the latest backup in isolation, run the policy's check, then clean up
    #[command(
        after_help = "Examples:\n  optimus backup test-restore db\n  optimus backup test-restore db --destination s3://acme-backups/optimus"
    )]
    TestRestore {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Use the latest backup at this secondary destination instead
        #[arg(long = "destination", value_name = "DESTINATION")]
        copies_in: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Cancel a backup operation; a cancelled backup is discarded, and a cancelled restore keeps the existing data
    #[command(
        after_help = "Examples:\n  optimus backup cancel db     # Cancel the current operation\n  optimus backup cancel db 12  # Cancel a queued operation"
    )]
    Cancel {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Number of the operation, as printed when it was requested
        number: Option<u64>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Remove backups and their copies at other destinations; the data is deleted a week later, or by `nodes prune`
    #[command(
        after_help = "Examples:\n  optimus backup rm db 4f1a09            # Prompts for confirmation\n  optimus backup rm shop/prod/old --all  # Remove a deleted workload's backups\n  optimus backup rm db 4f1a09 77c0de --yes"
    )]
    Rm {
        /// `db`, `env/db` or `project/env/db`
        workload: String,
        /// Backup IDs or ID prefixes
        #[arg(
            value_name = "ID",
            required_unless_present = "all",
            conflicts_with = "all"
        )]
        backups: Vec<String>,
        /// Remove all backups of the workload
        #[arg(long)]
        all: bool,
        /// Remove only these IDs, and keep the same backups in the other destinations
        #[arg(long, conflicts_with = "all")]
        keep_copies: bool,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Show the storage used by each repository, or the current usage of one workload's repository
    #[command(after_help = "Examples:\n  optimus backup usage\n  optimus backup usage db")]
    Usage {
        /// `db`, `env/db` or `project/env/db`
        workload: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Show when the recovery key was created, or create one
    #[command(after_help = "Examples:\n  optimus backup keys\n  optimus backup keys create")]
    Keys {
        #[command(subcommand)]
        what: Option<KeysCommand>,
    },
    /// Verify that a saved recovery key opens every repository
    #[command(
        after_help = "Examples:\n  optimus backup verify-recovery-key  # Prompts for the key\n  optimus backup verify-recovery-key < key.txt"
    )]
    VerifyRecoveryKey,
    /// Attach a destination with another cluster's backups, so that they can be restored
    #[command(
        after_help = "The recovery key is read from a prompt or from standard input. A bucket's credentials are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.\n\nExamples:\n  optimus backup attach s3://acme/optimus < key.txt\n  optimus backup attach s3://acme/optimus --read-only\n  optimus backup attach /mnt/backup --node host-1"
    )]
    Attach(AttachArgs),
}

#[derive(Debug, clap::Subcommand)]
pub enum KeysCommand {
    /// Create a recovery key and print it once; with it, restic can open a repository without the cluster
    #[command(after_help = "Examples:\n  optimus backup keys create")]
    Create {
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Rotate the repository password of an environment; the recovery key does not change
    #[command(after_help = "Examples:\n  optimus backup keys rotate shop/prod")]
    Rotate {
        /// PROJECT/ENV
        environment: String,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
pub struct AttachArgs {
    /// The destination, as in `backup.to`
    pub destination: String,
    /// Never write to the destination, not even after a restore. Use it while the other cluster still runs
    #[arg(long)]
    pub read_only: bool,
    /// Node that reads the destination, and that host directories are restored on
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Attach only this project's backups
    #[arg(long, short = 'p', value_name = "PROJECT")]
    pub project: Option<Name>,
    /// Attach only this environment's backups
    #[arg(long = "env", short = 'e', value_name = "ENV")]
    pub environment: Option<Name>,
}

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("elsewhere").args(["beside", "new_database"])))]
pub struct RestoreArgs {
    /// `db`, `env/db` or `project/env/db`
    pub(super) workload: String,
    /// Backup ID or ID prefix; with --at, the copy whose destination provides the WAL
    #[arg(long, value_name = "ID")]
    pub(super) backup: Option<String>,
    /// Point in time to restore, from the newest backup before it: `10 minutes ago`, `14:02`, `2026-05-04 12:30:05 UTC`
    #[arg(long, value_name = "TIME", value_parser = parse_point_in_time)]
    pub(super) at: Option<Timestamp>,
    /// Restore exactly the commits before this transaction from `optimus db history`
    #[arg(long, value_name = "ID", conflicts_with_all = ["at", "paths"])]
    pub(super) before: Option<optimus_common::backup::TransactionId>,
    /// Restore only this path of the backup (repeatable). Requires --to-new-volume
    #[arg(
        long = "path",
        value_name = "PATH",
        requires = "beside",
        conflicts_with = "new_database"
    )]
    pub(super) paths: Vec<String>,
    /// Restore into new volumes and leave the existing ones untouched
    #[arg(long = "to-new-volume")]
    pub(super) beside: bool,
    /// Restore a managed database as a new, running database with this name, and leave the existing one untouched
    #[arg(long = "as", value_name = "NAME")]
    pub(super) new_database: Option<Name>,
    /// With --as, replace the database of that name once the backup has been restored
    #[arg(long, requires = "new_database")]
    pub(super) replace: bool,
    /// Restore into this environment of the project. Requires --as or --to-new-volume
    #[arg(long, value_name = "ENV", requires = "elsewhere")]
    pub(super) into: Option<Name>,
    /// Restore on this node, which must be able to reach the backups. Requires --as or --to-new-volume
    #[arg(long = "node", value_name = "NODE", requires = "elsewhere")]
    pub(super) on: Option<String>,
    /// Show what would be restored without restoring it
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(in crate::commands) scope: ScopeArgs,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
}

pub fn parse_point_in_time(text: &str) -> Result<Timestamp, String> {
    // A day without a time would restore to its midnight.
    let is_day = ["today", "yesterday"].contains(&text.trim().to_ascii_lowercase().as_str());
    let time = text.parse::<TimeArg>().ok().filter(|_| !is_day);
    time.map(|time| time.resolve(now())).ok_or_else(|| {
        "expected a time such as `2h`, `10 minutes ago`, `14:02`, `yesterday 14:02` or `2026-05-04 12:30:05 UTC`; of other zones than yours and UTC, give the offset".into()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn point_in_time_is_absolute_or_relative() {
        let ago = parse_point_in_time("2h").unwrap();
        assert!(now().since(ago) >= optimus_common::Span::secs(7200));
        assert_eq!(
            parse_point_in_time("1970-01-01T00:00:05Z"),
            Ok(Timestamp(5000))
        );
        assert!(
            parse_point_in_time("2026-05-04 12:30").is_ok()
                && parse_point_in_time("2026-05-04").is_ok()
        );
        assert!(parse_point_in_time("yesterday").is_err());
    }
}
