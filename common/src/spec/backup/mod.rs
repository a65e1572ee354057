//! A workload's backup policy: its types, parsing and validation.

pub mod destination;
pub mod directory;
pub(super) mod warnings;

use std::path::Path;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use self::destination::BackupDestination;
use self::directory::DIRECTORIES_MAX;
use super::check::Validator;
use super::error::{nearest, printable};
use super::job::{MissedRunPolicy, Schedule};
use super::node::{Node, Value};
use super::placement::Placement;
use super::read::{Fields, SpecReader};
use super::types::{CommandLine, Io};
use super::window::DailyWindow;
use crate::ids::Name;
use crate::lease::FENCED_AFTER;
use crate::time::{Span, Timestamp};
use crate::units::{Bytes, Millicores};

/// The label that records `backup = false` on a service or a job, which exempts it from the cluster's bucket.
pub const NO_BACKUP_LABEL: &str = "optimus-no-backup";
/// Maximum count in any one retention rule.
pub const KEEP_MAX: u32 = 1000;
/// Maximum number of paths in `tolerate` or `exclude`.
const PATHS_MAX: usize = 100;
/// Maximum number of additional backup destinations.
pub const SECONDARY_DESTINATIONS_MAX: usize = 4;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupPolicy {
    /// The backup schedule. If unset, backups run only on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// The time of day during which automatic operations may start. Operations that fall due outside it wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<DailyWindow>,
    /// The volumes to back up. If empty, all of the workload's volumes are backed up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Name>,
    /// Absolute paths of host directories to back up. The node's operator must allow them for the project.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<String>,
    /// Paths in the backup, such as `/data/cache`, under which unreadable files may be skipped. An unreadable file
    /// anywhere else fails the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tolerate: Vec<String>,
    /// Paths in the backup to exclude. An excluded directory is stored empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    pub keep: RetentionPolicy,
    pub consistency: Consistency,
    /// A command to run in a replica before the backup. If it fails, the backup fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre: Option<CommandLine>,
    /// A command to run in a replica after the backup, even if the backup failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub post: Option<CommandLine>,
    /// The destination: a directory on the node (for example on another disk), `node:NAME` for another node, or
    /// `s3://BUCKET/PREFIX`. Defaults to a directory next to the volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Additional destinations, in the same format as `to`. Each backup is copied to them after it completes.
    #[serde(
        rename = "copies_to",
        default,
        alias = "secondary_destinations",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub secondary_destinations: Vec<String>,
    /// Also archive the WAL of this kind of database, for point-in-time recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continuous: Option<ContinuousDatabase>,
    /// How far back point-in-time recovery reaches. If unset, the WAL is kept back to the oldest backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_retention: Option<Span>,
    /// Back up the output of this command, run in a replica, instead of volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dump: Option<CommandLine>,
    /// The command that restores the output of `dump`, which it reads from stdin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<CommandLine>,
    /// Periodic restore drills, which verify that backups can be restored.
    #[serde(
        rename = "drill",
        default,
        alias = "restore_test",
        skip_serializing_if = "Option::is_none"
    )]
    pub restore_test: Option<DrillPolicy>,
    /// The recovery point objective: the maximum age of the newest backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rpo: Option<Span>,
    /// The recovery time objective: the maximum duration of a restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rto: Option<Span>,
    /// Restore the volumes from their backups on another node when their node has been down for this long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_after: Option<Span>,
    /// The maximum upload rate, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<Bytes>,
    /// The CPU limit for backup operations on the node. Restores are not limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Millicores>,
    #[serde(default, skip_serializing_if = "Io::is_unlimited")]
    pub io: Io,
}

impl BackupPolicy {
    /// Returns the primary destination, if it is set, and the secondary ones.
    pub fn destinations(&self) -> impl Iterator<Item = &String> + Clone {
        self.to.iter().chain(&self.secondary_destinations)
    }

    /// Returns the part of the policy that needs a restart to change, which is the WAL archiving setup. Returns `None`
    /// without WAL archiving.
    pub(super) fn restart_fields(&self) -> Option<BackupPolicy> {
        let continuous = self.continuous;
        let to = self.to.clone();
        let volumes = self.volumes.clone();
        continuous.is_some().then(|| BackupPolicy {
            continuous,
            to,
            volumes,
            ..BackupPolicy::default()
        })
    }
}

/// The kind of database whose WAL is archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Continuous)]
pub enum ContinuousDatabase {
    /// PostgreSQL, which hands its WAL to the agent itself.
    Postgres,
    /// SQLite. The agent finds the databases in the volumes and reads their WAL.
    Sqlite,
}

/// The settings for restore drills, which verify that backups can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Drill)]
pub struct DrillPolicy {
    pub every: Span,
    /// A command that verifies the restored data. It runs like a replica of the workload, without its ports. If unset,
    /// a complete restore counts as success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<CommandLine>,
    /// The timeout for the check.
    pub within: Span,
}

impl Default for DrillPolicy {
    fn default() -> Self {
        DrillPolicy {
            every: Span::secs(7 * 24 * 3600),
            check: None,
            within: Span::secs(1800),
        }
    }
}

/// The consistency of a backup of data that is in use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = BackupConsistency)]
pub enum Consistency {
    /// A point-in-time snapshot. The workload is frozen while the final changes are read.
    #[default]
    Frozen,
    /// A point-in-time snapshot, with the workload stopped during the whole backup and then restarted. Use this for
    /// databases that write to memory-mapped files.
    Stopped,
    /// No consistency across files. Each file is read while the workload runs.
    Live,
}

/// The retention policy. A backup is kept if any rule selects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = KeepBackups)]
pub struct RetentionPolicy {
    /// Keep this many of the newest backups.
    pub last: u32,
    /// Keep the last backup of each of this many hours that have one. `daily`, `weekly`, `monthly` and `yearly` work
    /// the same way.
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
    /// Keep all backups that are no older than this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within: Option<Span>,
}

impl Default for RetentionPolicy {
    fn default() -> Self {
        RetentionPolicy {
            last: 3,
            hourly: 0,
            daily: 7,
            weekly: 4,
            monthly: 6,
            yearly: 0,
            within: None,
        }
    }
}

/// Returns the year and month of a timestamp, in UTC.
pub fn month_of(at: Timestamp) -> (i16, i8) {
    let civil = i64::try_from(at.0)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok())
        .unwrap_or_default();
    let civil = civil.to_zoned_datetime(jiff::tz::TimeZone::UTC);
    (civil.year(), civil.month())
}

const KEEP_KEYS: [&str; 7] = [
    "last", "hourly", "daily", "weekly", "monthly", "yearly", "within",
];
const DRILL_KEYS: [&str; 3] = ["every", "check", "within"];
/// Minimum drill interval or RPO, and the maximum of the policy's durations.
const EVERY_MIN: Span = Span::secs(60);
const SPAN_MAX: Span = Span::secs(366 * 24 * 3600);
/// Minimum upload rate. Below this, a backup would never finish.
const RATE_MIN: Bytes = Bytes(100 << 10);
/// Maximum value of `keep.within`.
const KEEP_WITHIN_MAX: Span = Span::secs(10 * 366 * 24 * 3600);
/// Minimum value of `wal_retention`, so that a wrong unit cannot delete the recent history.
const WAL_RETENTION_MIN: Span = Span::secs(24 * 3600);
const CONSISTENCY: [&str; 3] = ["frozen", "stopped", "live"];
/// `run_all` is not offered, because one backup makes up for any number of missed ones.
const MISSED: [&str; 2] = ["skip", "run_once"];

impl SpecReader<'_> {
    pub fn backup(&mut self, node: &Node) -> Option<Box<BackupPolicy>> {
        let mut policy = BackupPolicy::default();
        if matches!(node.value, Value::Text(_)) {
            policy.schedule = self.text("backup", node).map(Schedule::from_cron);
            return Some(Box::new(policy));
        }
        let f = self.nested("backup", Some(node))?;
        self.within("backup", |r| {
            policy.schedule = f
                .get("schedule")
                .and_then(|n| r.text("schedule", n))
                .map(Schedule::from_cron);
            if let Some((schedule, zone)) = policy.schedule.as_mut().zip(f.get("timezone")) {
                schedule.timezone = r.text("timezone", zone).unwrap_or_default();
            }
            if let Some((schedule, jitter)) = policy.schedule.as_mut().zip(f.get("jitter")) {
                schedule.jitter = r.span("jitter", jitter).unwrap_or_default();
            }
            if let Some((schedule, missed)) = policy.schedule.as_mut().zip(f.get("missed")) {
                schedule.missed = r.keyword("missed", missed, &MISSED).unwrap_or_default();
            }
            policy.window = f.get("window").and_then(|n| {
                let text = r.text("window", n)?;
                r.parsed("window", n, &text)
            });
            let names = f
                .get("volumes")
                .map(|n| r.list("volumes", n))
                .unwrap_or_default();
            policy.volumes = names
                .iter()
                .filter_map(|name| Name::new(name.as_str()).ok())
                .collect();
            if let Some(node) = f
                .get("volumes")
                .filter(|_| policy.volumes.len() < names.len())
            {
                r.error(
                    &node.span,
                    Some("volumes"),
                    "`backup.volumes` contains an invalid volume name",
                );
            }
            policy.directories = f
                .get("directories")
                .map(|n| r.list("directories", n))
                .unwrap_or_default();
            policy.tolerate = f
                .get("tolerate")
                .map(|n| r.list("tolerate", n))
                .unwrap_or_default();
            policy.exclude = f
                .get("exclude")
                .map(|n| r.list("exclude", n))
                .unwrap_or_default();
            policy.keep = f
                .get("keep")
                .map(|n| r.retention_policy(n))
                .unwrap_or_default();
            policy.pre = f.get("pre").and_then(|n| r.command_line("pre", n));
            policy.post = f.get("post").and_then(|n| r.command_line("post", n));
            policy.to = f.get("to").and_then(|n| r.text("to", n));
            policy.secondary_destinations = f
                .get("secondary_destinations")
                .map(|n| r.list("secondary_destinations", n))
                .unwrap_or_default();
            policy.dump = f.get("dump").and_then(|n| r.command_line("dump", n));
            policy.load = f.get("load").and_then(|n| r.command_line("load", n));
            policy.restore_test = f.get("restore_test").map(|n| r.drill("restore_test", n));
            policy.wal_retention = f
                .get("wal_retention")
                .and_then(|n| r.span("wal_retention", n));
            policy.rpo = f.get("rpo").and_then(|n| r.span("rpo", n));
            policy.rto = f.get("rto").and_then(|n| r.span("rto", n));
            policy.failover_after = f
                .get("failover_after")
                .and_then(|n| r.span("failover_after", n));
            policy.rate = f.get("rate").and_then(|n| r.size("rate", n));
            policy.cpu = f.get("cpu").and_then(|n| r.cpu(n));
            policy.io = r.io(f.get("io"));
            if let Some(node) = f.get("continuous")
                && let Some(word) = r.text("continuous", node)
            {
                match word.as_str() {
                    "postgres" => policy.continuous = Some(ContinuousDatabase::Postgres),
                    "sqlite" => policy.continuous = Some(ContinuousDatabase::Sqlite),
                    other => {
                        r.error(
                            &node.span,
                            Some("continuous"),
                            format!("`backup.continuous` cannot be \"{}\"", printable(other)),
                        )
                        .hint = Some("valid values: postgres, sqlite".into());
                    }
                }
            }
            if let Some(node) = f.get("consistency")
                && let Some(word) = r.text("consistency", node)
            {
                match word.as_str() {
                    "frozen" => policy.consistency = Consistency::Frozen,
                    "stopped" => policy.consistency = Consistency::Stopped,
                    "live" => policy.consistency = Consistency::Live,
                    other => {
                        let suggestion =
                            nearest(other, &CONSISTENCY).map(|k| format!("did you mean \"{k}\"?"));
                        r.error(
                            &node.span,
                            Some("consistency"),
                            format!("`backup.consistency` cannot be \"{}\"", printable(other)),
                        )
                        .hint = suggestion
                            .or_else(|| Some("valid values: frozen, stopped, live".into()));
                    }
                }
            }
        });
        Some(Box::new(policy))
    }

    fn drill(&mut self, key: &str, node: &Node) -> DrillPolicy {
        let mut drill = DrillPolicy::default();
        if matches!(node.value, Value::Text(_)) {
            drill.every = self.span(key, node).unwrap_or(drill.every);
            return drill;
        }
        let Some(entries) = self.table(key, node) else {
            return drill;
        };
        self.within(key, |r| {
            r.reject_unknown_keys(entries, &DRILL_KEYS, "backup.restore_test");
            let f = Fields { entries };
            drill.every = f
                .get("every")
                .and_then(|n| r.span("every", n))
                .unwrap_or(drill.every);
            drill.check = f.get("check").and_then(|n| r.command_line("check", n));
            drill.within = f
                .get("within")
                .and_then(|n| r.span("within", n))
                .unwrap_or(drill.within);
        });
        drill
    }

    fn retention_policy(&mut self, node: &Node) -> RetentionPolicy {
        let mut keep = RetentionPolicy {
            last: 1,
            hourly: 0,
            daily: 0,
            weekly: 0,
            monthly: 0,
            yearly: 0,
            within: None,
        };
        let Some(entries) = self.table("keep", node) else {
            return keep;
        };
        self.within("keep", |r| {
            r.reject_unknown_keys(entries, &KEEP_KEYS, "backup.keep");
            let f = Fields { entries };
            let rules = [
                &mut keep.last,
                &mut keep.hourly,
                &mut keep.daily,
                &mut keep.weekly,
                &mut keep.monthly,
                &mut keep.yearly,
            ];
            for (name, rule) in KEEP_KEYS.iter().zip(rules) {
                if let Some(n) = f
                    .get(name)
                    .and_then(|n| r.integer(name, n, 0, i64::from(KEEP_MAX)))
                {
                    *rule = n as u32;
                }
            }
            keep.within = f.get("within").and_then(|n| r.span("within", n));
        });
        keep
    }
}

impl Validator {
    /// Rejects a failover that could run two writers, or lose more data than the policy accepts.
    fn failover(&mut self, delay: Span, policy: &BackupPolicy, placement: &Placement) {
        let at = "backup.failover_after";
        let delay_min = Span::from(FENCED_AFTER);
        self.require((delay_min..=SPAN_MAX).contains(&delay), at, || {
            format!("`{at}` must be a duration from {delay_min} to {SPAN_MAX}")
        });
        self.require(placement.exclusive, at, || {
            format!("`{at}` requires `exclusive = true`, which stops the replica on a node that is only cut off")
        });
        let leaves_node = policy
            .to
            .iter()
            .chain(&policy.secondary_destinations)
            .any(|to| !BackupDestination::is_local(Some(to)));
        self.require(leaves_node, at, || {
            format!("`{at}` requires backups off the node; set `backup.to` or `backup.secondary_destinations` to node:NAME or s3://BUCKET")
        });
        self.require(policy.rpo.is_some() || policy.continuous.is_some(), at, || {
            format!("`{at}` requires `backup.rpo`, the most data that a failover may lose, such as rpo = \"25h\"")
        });
        let has_all_volumes = policy.volumes.is_empty()
            || placement
                .volumes
                .iter()
                .all(|name| policy.volumes.contains(name));
        self.require(has_all_volumes && policy.dump.is_none() && policy.directories.is_empty(), at, || {
            format!("`{at}` restores all of the workload's volumes and nothing else; remove `volumes`, `directories` and `dump` from `backup`")
        });
    }

    pub(super) fn backup(
        &mut self,
        policy: Option<&BackupPolicy>,
        placement: &Placement,
        keeps_image_volumes: bool,
    ) {
        let Some(policy) = policy else { return };
        let BackupPolicy {
            schedule,
            window,
            volumes,
            directories,
            tolerate,
            exclude,
            keep,
            consistency,
            pre,
            post,
            to,
            secondary_destinations,
            continuous,
            wal_retention,
            dump,
            load,
            restore_test,
            rpo,
            rto,
            failover_after,
            rate,
            cpu,
            io,
        } = policy;
        if let Some(delay) = failover_after {
            self.failover(*delay, policy, placement);
        }
        let check = restore_test
            .as_ref()
            .map_or(&None, |restore_test| &restore_test.check);
        let commands = [
            ("backup.pre", pre),
            ("backup.post", post),
            ("backup.dump", dump),
            ("backup.load", load),
            ("backup.restore_test", check),
        ];
        for (field, run) in commands {
            let Some(run) = run else { continue };
            let argv = run.argv();
            let valid = argv.first().is_some_and(|program| !program.is_empty())
                && argv.iter().all(|word| !word.contains('\0'));
            self.require(
                valid && argv.iter().map(String::len).sum::<usize>() <= 16 << 10,
                field,
                || format!("`{field}` must be a command of at most 16 KiB"),
            );
        }
        self.require(keeps_image_volumes || !placement.volumes.is_empty() || !directories.is_empty() || dump.is_some(), "backup", || {
            "`backup` has nothing to back up: the workload has no volumes; add volumes = [\"data\"]".into()
        });
        self.require(dump.is_none() || (volumes.is_empty() && directories.is_empty() && continuous.is_none()), "backup.dump", || {
            "`backup.dump` cannot be combined with `volumes`, `directories` or `continuous`; remove them from `backup`".into()
        });
        self.require(continuous.is_none() || !placement.volumes.is_empty(), "backup.continuous", || {
            "`backup.continuous` requires a database in a volume, but the workload has no volumes".into()
        });
        if let Some(retention) = wal_retention {
            let at = "backup.wal_retention";
            self.require(continuous.is_some(), at, || {
                format!("`{at}` requires `backup.continuous`; without it, no WAL is archived")
            });
            self.require(
                (WAL_RETENTION_MIN..=KEEP_WITHIN_MAX).contains(retention),
                at,
                || {
                    format!(
                        "`{at}` must be a duration from {WAL_RETENTION_MIN} to {KEEP_WITHIN_MAX}"
                    )
                },
            );
        }
        for path in directories {
            if let Err(why) = directory::check(path) {
                self.require(false, "backup.directories", || {
                    format!("`backup.directories`: {why}")
                });
            }
            let inside = |to: &&String| Path::new(to).starts_with(path);
            if let Some(to) = to.iter().chain(secondary_destinations).find(inside) {
                self.require(false, "backup.directories", || {
                    format!("`backup.directories`: {path} contains the backup destination {to}")
                });
            }
        }
        for (field, paths) in [("backup.tolerate", tolerate), ("backup.exclude", exclude)] {
            for path in paths {
                let inside = path
                    .strip_prefix('/')
                    .and_then(|path| path.split_once('/'))
                    .is_some_and(|(_, rest)| !rest.is_empty());
                self.require(inside && !path.split('/').any(|part| part == ".."), field, || {
                    format!(
                        "`{field}`: invalid path {}; use an absolute path inside a volume, starting with the volume name, such \
                     as /data/cache",
                        printable(path)
                    )
                });
            }
            self.require(paths.len() <= PATHS_MAX, field, || {
                format!("`{field}` can list at most {PATHS_MAX} paths")
            });
        }
        self.require(
            directories.len() <= DIRECTORIES_MAX,
            "backup.directories",
            || format!("`backup.directories` can list at most {DIRECTORIES_MAX} directories"),
        );
        self.require(load.is_none() || dump.is_some(), "backup.load", || {
            "`backup.load` requires `backup.dump`, whose output it restores".into()
        });
        self.require(continuous.is_none() || *consistency == Consistency::Frozen, "backup.continuous", || {
            "`backup.continuous` requires frozen (crash-consistent) backups; remove `consistency`".into()
        });
        let commands = pre.is_some() || post.is_some() || dump.is_some();
        self.require(*consistency != Consistency::Stopped || !commands, "backup.consistency", || {
            "`backup.consistency` is \"stopped\", but commands need a running replica; remove `pre`, `post` and `dump`".into()
        });
        let intervals = [
            (
                "backup.restore_test",
                restore_test.as_ref().map(|d| d.every),
            ),
            ("backup.rpo", *rpo),
        ];
        for (field, span) in intervals {
            self.require(
                span.is_none_or(|span| (EVERY_MIN..=SPAN_MAX).contains(&span)),
                field,
                || format!("`{field}` must be a duration from {EVERY_MIN} to {SPAN_MAX}"),
            );
        }
        let jitter = schedule
            .as_ref()
            .map(|schedule| schedule.jitter)
            .filter(|jitter| *jitter > Span(0));
        let max_durations = [
            (
                "backup.restore_test",
                restore_test.as_ref().map(|d| d.within),
            ),
            ("backup.rto", *rto),
            ("backup.jitter", jitter),
        ];
        for (field, span) in max_durations {
            self.require(
                span.is_none_or(|span| span > Span(0) && span <= SPAN_MAX),
                field,
                || format!("`{field}` must be greater than 0 and at most {SPAN_MAX}"),
            );
        }
        self.require(
            rate.is_none_or(|rate| rate >= RATE_MIN),
            "backup.rate",
            || {
                format!(
                    "`backup.rate` must be at least {} per second",
                    RATE_MIN.human()
                )
            },
        );
        self.require(window.is_none() || schedule.is_some(), "backup.window", || {
            "`backup.window` requires `schedule`: it restricts automatic tasks and uses the schedule's time zone".into()
        });
        self.require(
            schedule
                .as_ref()
                .is_none_or(|schedule| schedule.missed != MissedRunPolicy::RunAll),
            "backup.missed",
            || {
                "`backup.missed` must be skip or run_once: one backup makes up for all missed ones"
                    .into()
            },
        );
        self.require(
            cpu.is_none_or(|cpu| (Millicores(10)..=Millicores(4_096_000)).contains(&cpu)),
            "backup.cpu",
            || "`backup.cpu` must be from 0.01 to 4096 cores".into(),
        );
        self.io("backup.io", io);
        for name in volumes
            .iter()
            .filter(|name| !placement.volumes.contains(name))
        {
            self.require(false, "backup.volumes", || {
                format!("`backup.volumes`: the workload has no volume {name}")
            });
        }
        if let Some(Err(error)) = schedule.as_ref().map(super::cron::CronSchedule::parse) {
            self.require(false, "backup.schedule", || {
                format!("`backup.schedule`: {error}")
            });
        }
        let RetentionPolicy {
            last,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
            within,
        } = *keep;
        self.require(last >= 1, "backup.keep", || {
            "`backup.keep.last` must be at least 1: the latest backup is always kept".into()
        });
        self.require(
            [last, hourly, daily, weekly, monthly, yearly]
                .iter()
                .all(|n| *n <= KEEP_MAX),
            "backup.keep",
            || format!("each count in `backup.keep` must be at most {KEEP_MAX}"),
        );
        self.require(
            within.is_none_or(|within| within <= KEEP_WITHIN_MAX),
            "backup.keep",
            || format!("`backup.keep.within` must be at most {KEEP_WITHIN_MAX}"),
        );
        for (field, to) in to.iter().map(|to| ("backup.to", to)).chain(
            secondary_destinations
                .iter()
                .map(|to| ("backup.secondary_destinations", to)),
        ) {
            if let Err(why) = BackupDestination::parse(to) {
                self.require(false, field, || format!("`{field}`: {why}"));
            }
        }
        let has_duplicate = secondary_destinations
            .iter()
            .enumerate()
            .any(|(n, secondary)| {
                secondary_destinations[..n].contains(secondary) || to.as_ref() == Some(secondary)
            });
        self.require(!has_duplicate, "backup.secondary_destinations", || {
            "`backup.secondary_destinations`: destinations must be unique and differ from `backup.to`".into()
        });
        self.require(secondary_destinations.len() <= SECONDARY_DESTINATIONS_MAX, "backup.secondary_destinations", || {
            format!("`backup.secondary_destinations` can list at most {SECONDARY_DESTINATIONS_MAX} destinations")
        });
    }
}
