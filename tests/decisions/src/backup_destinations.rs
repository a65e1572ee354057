//! Backups with several destinations: node selection, replication, retention and repository access.

use std::collections::BTreeSet;

use optimus_common::RunId;
use optimus_common::backup::{NOT_MOUNTED, RepositoryUsage, UnarchivedChanges, WalBacklog};
use optimus_common::spec::{
    BackupPolicy, ContinuousDatabase, DrillPolicy, RetentionPolicy, Schedule,
};
use optimus_core::backups::{
    self, authorize_repository_access, backup_after_gap, has_wal_gap, node_for_repository,
    replication_status, wal_archive_config,
};

use super::*;

const DAY: Span = Span::secs(86_400);
pub(super) const BUCKET: &str = "s3://acme/optimus";

pub(super) fn host(n: u128) -> NodeId {
    NodeId(id(100 + n))
}

pub(super) fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// Builds a cluster with three nodes and a workload whose volume is on `host-0`.
fn world(to: Option<&str>, copies_to: &[&str]) -> World {
    world_with(to, copies_to, |_| ())
}

pub(super) fn world_with(
    to: Option<&str>,
    copies_to: &[&str],
    customize: impl Fn(&mut BackupPolicy),
) -> World {
    let mut world = World::new(3);
    let volume = VolumeKey {
        project: name("shop"),
        environment: name("dev"),
        name: name("data"),
    };
    world.apply(Command::SetVolume {
        volume: Volume {
            key: volume,
            node: host(0),
        },
    });
    let mut spec = WorkloadSpec {
        replicas: Some(1),
        ..spec()
    };
    spec.placement.volumes = vec![name("data")];
    let mut policy = BackupPolicy {
        keep: RetentionPolicy {
            last: 2,
            hourly: 0,
            daily: 0,
            weekly: 0,
            monthly: 0,
            yearly: 0,
            within: None,
        },
        to: to.map(str::to_owned),
        secondary_destinations: copies_to.iter().map(|to| (*to).to_owned()).collect(),
        ..crate::backups::policy()
    };
    customize(&mut policy);
    spec.backup = Some(Box::new(policy));
    let deployed = world.deploy("db", spec);
    assert!(!matches!(deployed, ApplyResult::Refused(_)), "{deployed:?}");
    world
}

impl World {
    /// Leaves `db` with only the backups that the test requests.
    pub(super) fn unscheduled(mut self) -> Self {
        let mut spec = self.state.target_spec_of(&key("db")).unwrap().clone();
        crate::backups::without_default_schedule(&mut spec);
        self.deploy("db", spec);
        self
    }

    pub(super) fn row(&self) -> Arc<BackupRow> {
        self.state
            .backups
            .get(&key("db"))
            .cloned()
            .unwrap_or_default()
    }

    pub(super) fn request_backup(&mut self) {
        let run = RunId(self.next_id());
        let step = BackupStep::Request {
            id: run,
            task: BackupTask::Backup,
            trigger: Trigger::Request,
        };
        self.apply(Command::Backup {
            key: key("db"),
            step,
        });
    }

    /// Runs backup scheduling until idle, with agents that complete every task except those matching `fails`. Returns
    /// the executed tasks and their nodes.
    pub(super) fn settle_backups(
        &mut self,
        fails: impl Fn(&BackupTask) -> bool,
    ) -> Vec<(BackupTask, NodeId)> {
        self.settle_backups_with(|task, _| fails(task).then_some("it is full"))
    }

    pub(super) fn settle_backups_with(
        &mut self,
        error: impl Fn(&BackupTask, NodeId) -> Option<&'static str>,
    ) -> Vec<(BackupTask, NodeId)> {
        let mut done = Vec::new();
        for _ in 0..100 {
            let mut ids = self.ids;
            let mut new_id = || {
                ids += 1;
                DeploymentId(id(1_000_000 + ids))
            };
            let decision = backups::decide(&self.state, self.now, &mut new_id);
            self.ids = ids;
            let idle = decision.steps.is_empty() && decision.work.is_empty();
            for (key, step) in decision.steps {
                self.apply(Command::Backup { key, step });
            }
            for (key, run) in decision.work {
                let node = run.node.unwrap();
                done.push((run.task.clone(), node));
                let outcome = match error(&run.task, node) {
                    Some(error) => Err(error.into()),
                    None => Ok(self.outcome(&run.task, node)),
                };
                self.apply(Command::Backup {
                    key,
                    step: BackupStep::End {
                        number: run.number,
                        outcome,
                        start: None,
                    },
                });
            }
            if idle {
                return done;
            }
        }
        panic!("backup scheduling never became idle");
    }

    fn outcome(&mut self, task: &BackupTask, node: NodeId) -> BackupOutcome {
        let mut snapshot = || self.next_id().simple().to_string();
        match task {
            BackupTask::Backup => {
                let snapshot = snapshot();
                let (_, policy) = backups::policy(&self.state, &key("db")).unwrap();
                let to = policy.to.clone();
                let policy = policy.clone();
                let usage = RepositoryUsage {
                    stored_bytes: 7,
                    ..RepositoryUsage::default()
                };
                let point = RecoveryPoint {
                    snapshot,
                    at: self.now,
                    reported_at: Timestamp(0),
                    node,
                    to: to.clone(),
                    volumes: vec![name("data")],
                    directories: vec![],
                    files: 1,
                    bytes: 1,
                    stored_bytes: 1,
                    frozen: None,
                    skipped_files: 0,
                    continuous: policy.continuous.is_some(),
                    copy_of: None,
                };
                let repository = Some(RepositoryUsageRecord {
                    node,
                    to,
                    usage,
                    at: Timestamp(0),
                });
                BackupOutcome {
                    point: Some(point),
                    repository,
                    ..BackupOutcome::default()
                }
            }
            BackupTask::Copy { to } => {
                let row = self.state.backups.get(&key("db")).cloned().unwrap();
                let copy = |of: String| {
                    let original = row
                        .points
                        .iter()
                        .find(|point| point.snapshot == of)
                        .unwrap();
                    let snapshot = format!("copy-{of}-in-{to}");
                    RecoveryPoint {
                        snapshot,
                        node,
                        to: Some(to.clone()),
                        copy_of: Some(of),
                        ..RecoveryPoint::clone(original)
                    }
                };
                BackupOutcome {
                    copies: backups::snapshots_to_copy(&row, to)
                        .into_iter()
                        .map(copy)
                        .collect(),
                    ..BackupOutcome::default()
                }
            }
            _ => BackupOutcome::default(),
        }
    }
}

#[test]
fn each_destination_gets_copies_and_applies_retention() {
    let mut world = world(None, &["node:host-1", BUCKET]);
    for _ in 0..5 {
        world.request_backup();
        world.settle_backups(|_| false);
        world.now = world.now + DAY;
    }
    let done = world.settle_backups(|_| false);
    for to in ["node:host-1", BUCKET] {
        let count_in_destination = world
            .row()
            .points
            .iter()
            .filter(|point| point.to.as_deref() == Some(to))
            .count();
        assert!(
            (2..=3).contains(&count_in_destination),
            "{count_in_destination} in {to}: {:?}",
            world.row().runs
        );
        assert_eq!(
            (
                replication_status(&world.row(), to).missing,
                replication_status(&world.row(), to).failed
            ),
            (0, None)
        );
    }
    assert!(world.row().originals().count() <= 3);
    assert!(
        world.row().points.last().unwrap().copy_of.is_none(),
        "the newest is an original"
    );
    // Retention in a repository runs on the node that hosts it.
    for (task, node) in done {
        if let BackupTask::Forget {
            secondary_destination,
            ..
        } = task
        {
            assert_eq!(
                node,
                if secondary_destination.as_deref() == Some("node:host-1") {
                    host(1)
                } else {
                    host(0)
                }
            );
        }
    }
    assert_eq!(view::repositories(&world.state).len(), 1);
}

#[test]
fn secondary_directory_is_on_the_storage_node_if_only_that_has_it() {
    // Takes a backup while the directory is on these nodes, and returns the nodes that try to copy it.
    let copy = |world: &mut World, present: &[NodeId]| {
        let is_copy = |task: &BackupTask| matches!(task, BackupTask::Copy { .. });
        world.request_backup();
        let done = world.settle_backups_with(|task, node| {
            (is_copy(task) && !present.contains(&node)).then_some(NOT_MOUNTED)
        });
        world.now = world.now + Span::secs(60);
        let copies = done.into_iter().filter(|(task, _)| is_copy(task));
        copies.map(|(_, node)| node).collect::<Vec<_>>()
    };
    let (own, storage) = (host(0), host(1));
    let new_world = || world(Some("node:host-1"), &["/mnt/copies"]);

    let mut world = new_world();
    assert_eq!(copy(&mut world, &[]), [own, storage]);
    assert_eq!(copy(&mut world, &[storage]), [own, storage]);
    assert_eq!(copy(&mut world, &[own, storage]), [storage]);
    assert_eq!(replication_status(&world.row(), "/mnt/copies").missing, 0);

    // An unmounted disk does not move the copies.
    let mut world = new_world();
    assert_eq!(copy(&mut world, &[own, storage]), [own]);
    assert_eq!(copy(&mut world, &[storage]), [own]);
}

#[test]
fn oldest_backups_are_removed_above_high_water_mark() {
    let mut world = world_with(None, &[], |policy| policy.keep.last = 10_000);
    world.request_backup();
    world.settle_backups(|_| false);
    let mut row = BackupRow::clone(&world.row());
    let point = RecoveryPoint::clone(&row.points[0]);
    row.points = (0..4600)
        .map(|n| {
            Arc::new(RecoveryPoint {
                snapshot: format!("{n:064x}"),
                ..point.clone()
            })
        })
        .collect();
    let oldest: Vec<String> = row.points[..100]
        .iter()
        .map(|point| point.snapshot.clone())
        .collect();
    world.state.backups.insert(key("db"), Arc::new(row));
    let done = world.settle_backups(|_| false);
    assert_eq!(
        done,
        [(
            BackupTask::Forget {
                snapshots: oldest,
                secondary_destination: None
            },
            host(0)
        )]
    );
    assert_eq!(world.row().points.len(), 4500);
}

#[test]
fn full_destination_is_reported_backs_off_and_catches_up() {
    let mut world = world(None, &[BUCKET]);
    let copy_attempts = |done: &[(BackupTask, NodeId)]| {
        done.iter()
            .filter(|(task, _)| matches!(task, BackupTask::Copy { .. }))
            .count()
    };
    for _ in 0..2 {
        world.request_backup();
        let done = world.settle_backups(|task| matches!(task, BackupTask::Copy { .. }));
        assert!(copy_attempts(&done) <= 1, "{done:?}");
    }
    let lag = replication_status(&world.row(), BUCKET);
    assert_eq!(
        (lag.newest, lag.missing, lag.failed.as_deref()),
        (None, 2, Some("it is full"))
    );
    world.now = world.now + Span::secs(3600);
    assert_eq!(copy_attempts(&world.settle_backups(|_| false)), 1);
    assert_eq!(
        (
            replication_status(&world.row(), BUCKET).missing,
            replication_status(&world.row(), BUCKET).failed
        ),
        (0, None)
    );
}

#[test]
fn future_dated_backup_does_not_block_replication() {
    let mut world = world(None, &[BUCKET]);
    let correct_time = world.now;
    world.now = correct_time + Span(3650 * DAY.0);
    world.request_backup();
    world.settle_backups(|_| false);
    world.now = correct_time;
    for _ in 0..3 {
        world.now = world.now + DAY;
        world.request_backup();
        world.settle_backups(|_| false);
        let row = world.row();
        let newest = world
            .row()
            .originals()
            .next_back()
            .unwrap()
            .snapshot
            .clone();
        assert!(
            row.points
                .iter()
                .any(|point| point.copy_of.as_ref() == Some(&newest)),
            "{newest} has no copy"
        );
        assert_eq!(replication_status(&row, BUCKET).missing, 0);
    }
}

#[test]
fn repository_access_is_limited_to_active_run() {
    let mut world = world(Some("node:host-1"), &[]);
    world.request_backup();
    let mut none = || DeploymentId(id(1));
    for (key, step) in backups::decide(&world.state, world.now, &mut none).steps {
        world.apply(Command::Backup { key, step });
    }
    for (key, step) in backups::decide(&world.state, world.now, &mut none).steps {
        world.apply(Command::Backup { key, step });
    }
    let run = world.row().live().next().unwrap().clone();
    assert_eq!((run.phase, run.node), (BackupPhase::Working, Some(host(0))));
    let authorize = |world: &World, run, asker, to| {
        authorize_repository_access(&world.state, &key("db"), run, asker, to)
    };
    assert_eq!(
        authorize(&world, run.id, host(0), "node:host-1"),
        Ok(host(1))
    );
    assert!(
        authorize(&world, run.id, host(0), "node:host-2").is_err(),
        "access to another destination must be denied"
    );
    assert!(
        authorize(&world, run.id, host(2), "node:host-1").is_err(),
        "access from another node must be denied"
    );
    assert!(
        authorize(&world, RunId(id(9)), host(0), "node:host-1").is_err(),
        "access for another run must be denied"
    );
    let outcome = Ok(world.outcome(&BackupTask::Backup, host(0)));
    world.apply(Command::Backup {
        key: key("db"),
        step: BackupStep::End {
            number: run.number,
            outcome,
            start: None,
        },
    });
    assert!(
        authorize(&world, run.id, host(0), "node:host-1").is_err(),
        "access must be denied after the run ends"
    );
    let point = world.row().points[0].clone();
    assert_eq!(node_for_repository(&world.state, &point), Ok(host(1)));
}

#[test]
fn wal_follows_base_backups_and_lag_is_reported_once() {
    let mut world = world_with(Some("node:host-1"), &[BUCKET], |policy| {
        policy.continuous = Some(ContinuousDatabase::Postgres)
    });
    world.request_backup();
    let wal_config =
        |world: &World| wal_archive_config(&world.state, &key("db"), &world.row()).unwrap();
    assert_eq!(
        (
            wal_config(&world).node,
            wal_config(&world).destinations.len()
        ),
        (host(0), 0),
        "there must be no WAL destination without a base backup"
    );
    let began = world.now;
    world.settle_backups(|_| false);
    assert_eq!(
        wal_config(&world).destinations,
        [
            ("node:host-1".to_owned(), began),
            (BUCKET.to_owned(), began)
        ]
    );
    let authorize = |world: &World, requester| {
        authorize_repository_access(
            &world.state,
            &key("db"),
            RunId(id(9)),
            requester,
            "node:host-1",
        )
    };
    assert_eq!(
        authorize(&world, host(0)),
        Ok(host(1)),
        "WAL archiving must not need a run"
    );
    assert!(
        authorize(&world, host(2)).is_err(),
        "access from another node must be denied"
    );

    let wal_events = |world: &World| {
        let messages = world
            .state
            .events
            .values()
            .map(|event| event.render_message());
        messages
            .filter(|message| {
                message.contains("database changes since")
                    || message.contains("WAL archiving has caught up")
            })
            .count()
    };
    let mut report_lag = |unarchived| {
        world.apply(Command::Backup {
            key: key("db"),
            step: BackupStep::SetUnarchived { unarchived },
        })
    };
    let unarchived = UnarchivedChanges {
        since: began,
        why: "the disk is full".into(),
    };
    report_lag(Some(unarchived.clone()));
    report_lag(Some(UnarchivedChanges {
        why: "still".into(),
        ..unarchived
    }));
    assert_eq!(wal_events(&world), 1);
    let concern = backups::backup_problem(&world.state, &key("db"))
        .unwrap()
        .to_string();
    assert!(
        concern.contains("may be lost: the disk is full"),
        "{concern}"
    );
    world.apply(Command::Backup {
        key: key("db"),
        step: BackupStep::SetUnarchived { unarchived: None },
    });
    assert_eq!(
        (
            wal_events(&world),
            backups::backup_problem(&world.state, &key("db"))
        ),
        (2, None)
    );
}

#[test]
fn each_wal_destination_shows_its_own_recovery_point() {
    let mut world = world_with(None, &[BUCKET], |policy| {
        policy.continuous = Some(ContinuousDatabase::Postgres)
    });
    world.request_backup();
    let shown = |world: &World| {
        let view =
            optimus_insight::view::backups(&world.state, &key("db"), &world.row(), world.now);
        (
            view.wal_destinations
                .iter()
                .map(|status| (status.up_to_date, status.recovery_point))
                .collect::<Vec<_>>(),
            view.concern.is_some(),
        )
    };
    assert_eq!(shown(&world), (vec![(false, None); 2], false));
    let base = world.now;
    world.settle_backups(|_| false);
    assert_eq!(
        shown(&world),
        (vec![(false, Some(base)); 2], true),
        "a destination is behind until its agent reports otherwise"
    );

    let at = |seconds| base + Span::secs(seconds);
    let behind = |seconds| UnarchivedChanges {
        since: at(seconds),
        why: "no route".into(),
    };
    let bucket_behind = |seconds| WalBacklog {
        unshipped: [(BUCKET.to_owned(), behind(seconds))].into(),
        ..WalBacklog::default()
    };
    let report = |world: &mut World, backlog: WalBacklog, previous_report: u64| {
        let targets = backups::wal_targets(&world.state, &key("db"), &world.row());
        let step =
            backups::update_wal_status(&world.row(), &targets, &backlog, Some(at(previous_report)));
        step.map(|step| {
            world.apply(Command::Backup {
                key: key("db"),
                step,
            })
        })
        .is_some()
    };
    assert!(report(&mut world, bucket_behind(100), 90));
    assert_eq!(
        shown(&world),
        (vec![(true, None), (false, Some(base))], true),
        "a new destination has only its backup"
    );
    assert!(report(&mut world, WalBacklog::default(), 100));
    assert_eq!(shown(&world), (vec![(true, None); 2], false));
    assert!(
        !report(&mut world, WalBacklog::default(), 130),
        "a healthy database must cause no writes"
    );
    assert!(report(&mut world, bucket_behind(170), 160));
    assert!(
        !report(&mut world, bucket_behind(500), 490),
        "a restarted agent must not advance the recovery point"
    );
    assert_eq!(
        shown(&world),
        (vec![(true, None), (false, Some(at(150)))], true)
    );
    assert!(report(
        &mut world,
        WalBacklog {
            unarchived: Some(behind(510)),
            ..WalBacklog::default()
        },
        520
    ));
    assert_eq!(
        shown(&world).0,
        [(false, Some(at(500))), (false, Some(at(150)))]
    );
}

fn request_base_backup(
    key: &WorkloadKey,
    row: &BackupRow,
    wal_start: Timestamp,
    now: Timestamp,
) -> Option<BackupStep> {
    backup_after_gap(key, row, Some(wal_start), &WalBacklog::default(), now)
}

#[test]
fn wal_gap_triggers_base_backup() {
    let mut world = world_with(None, &[], |policy| {
        policy.continuous = Some(ContinuousDatabase::Sqlite)
    });
    let step =
        |world: &World, begins| request_base_backup(&key("db"), &world.row(), begins, world.now);
    assert_eq!(
        step(&world, world.now),
        None,
        "no base backup must be requested before the first backup"
    );
    world.request_backup();
    world.settle_backups(|_| false);
    let backup_at = world.row().points[0].at;
    let gap = world.now + Span::secs(60);
    assert_eq!(step(&world, backup_at), None);
    assert_eq!(
        step(&world, gap),
        None,
        "no base backup must be requested right after a backup"
    );
    world.now = world.now + Span::secs(600);
    let request = step(&world, gap).unwrap();
    for _ in 0..2 {
        world.apply(Command::Backup {
            key: key("db"),
            step: request.clone(),
        }); // For example, by two leaders.
    }
    assert_eq!(
        step(&world, gap),
        None,
        "no base backup must be requested while one is in progress"
    );
    world.settle_backups(|_| false);
    assert_eq!(
        (world.row().points.len(), has_wal_gap(&world.row(), gap)),
        (2, false)
    );
}

#[test]
fn next_backup_ignores_a_future_dated_decision() {
    let world = world_with(None, &[], |policy| {
        policy.schedule = Some(Schedule::from_cron("0 3 * * *"));
    });
    let mut row = BackupRow::clone(&world.row());
    row.decided = world.now + Span(730 * DAY.0);
    row.next = Some(row.decided + DAY);
    let view = optimus_insight::view::backups(&world.state, &key("db"), &row, world.now);
    assert!(view.next_at.unwrap() <= world.now + DAY + DAY);
}

#[test]
fn wal_gap_ignores_future_dated_backup() {
    let mut world = world_with(None, &[], |policy| {
        policy.continuous = Some(ContinuousDatabase::Sqlite)
    });
    let correct_time = world.now;
    world.now = correct_time + Span(3650 * DAY.0);
    world.request_backup();
    world.now = correct_time;
    world.settle_backups(|_| false);
    world.now = correct_time + Span::secs(600);
    assert!(
        request_base_backup(
            &key("db"),
            &world.row(),
            correct_time + Span::secs(60),
            world.now
        )
        .is_some()
    );
}

#[test]
fn future_dated_run_on_lost_node_times_out() {
    let mut world = world(None, &[]);
    world.apply(Command::NodeDown { node: host(0) });
    let correct_time = world.now + DAY;
    world.now = correct_time + Span(3650 * DAY.0);
    world.request_backup();
    world.now = correct_time;
    world.settle_backups(|_| false);
    assert_eq!(world.row().run(1).unwrap().phase, BackupPhase::Failed);
}

fn delete_backups(world: &mut World, snapshots: Vec<String>) -> ApplyResult {
    world.apply(Command::Backup {
        key: key("db"),
        step: BackupStep::Delete { snapshots },
    })
}

fn removals(done: &[(BackupTask, NodeId)]) -> usize {
    done.iter()
        .filter(|(task, _)| matches!(task, BackupTask::Forget { .. }))
        .count()
}

#[test]
fn deleting_backup_removes_copies_and_frees_data_after_a_week() {
    let mut world = world(None, &[BUCKET]).unscheduled();
    for _ in 0..2 {
        world.request_backup();
        world.settle_backups(|_| false);
        world.now = world.now + Span::secs(60);
    }
    let first = world.row().originals().next().unwrap().snapshot.clone();
    assert!(matches!(
        delete_backups(&mut world, vec![first.clone()]),
        ApplyResult::Done { .. }
    ));
    assert!(matches!(
        delete_backups(&mut world, vec![first]),
        ApplyResult::Unchanged { .. }
    ));
    assert_eq!(
        (
            world.row().points.len(),
            replication_status(&world.row(), BUCKET).missing
        ),
        (2, 0)
    );
    assert_eq!(
        world
            .state
            .events
            .values()
            .filter(|event| event.render_message().starts_with("the backup from "))
            .count(),
        1
    );
    let done = world.settle_backups(|task| {
        matches!(
            task,
            BackupTask::Forget {
                secondary_destination: Some(_),
                ..
            }
        )
    });
    assert_eq!(
        removals(&done),
        2,
        "expected one removal per destination, without an immediate retry: {done:?}"
    );
    world.now = world.now + DAY;
    assert_eq!(removals(&world.settle_backups(|_| false)), 1);
    world.now = world.now + Span(6 * DAY.0);
    assert_eq!(
        removals(&world.settle_backups(|_| false)),
        0,
        "the data of deleted backups must be kept for a week"
    );
    world.now = world.now + Span(2 * DAY.0);
    assert_eq!(removals(&world.settle_backups(|_| false)), 2);
    assert_eq!(
        (world.row().deleted.len(), world.row().points.len()),
        (0, 2)
    );
}

#[test]
fn deletion_is_immediate_but_pruning_waits_for_window() {
    let mut world = world_with(None, &[], |policy| {
        policy.schedule = Some(Schedule::from_cron("0 3 * * *"));
        policy.window = "22:00-06:00".parse().ok();
    });
    let noon = |day: u64| Timestamp(day * DAY.0 + DAY.0 / 2);
    world.now = noon(0);
    world.request_backup();
    world.settle_backups(|_| false);
    let backup_id = world.row().points[0].snapshot.clone();
    delete_backups(&mut world, vec![backup_id]);
    assert_eq!(removals(&world.settle_backups(|_| false)), 1);
    world.now = noon(9);
    assert_eq!(
        removals(&world.settle_backups(|_| false)),
        0,
        "pruning must wait for the backup window"
    );
    world.now = world.now + Span::secs(11 * 3600);
    assert_eq!(removals(&world.settle_backups(|_| false)), 1);
}

#[test]
fn manual_deletion_does_not_postpone_retention() {
    let mut world = world(None, &[]).unscheduled();
    let back_up = |world: &mut World| {
        world.request_backup();
        removals(&world.settle_backups(|_| false))
    };
    assert_eq!((back_up(&mut world), back_up(&mut world)), (0, 0));
    let first = world.row().points[0].snapshot.clone();
    delete_backups(&mut world, vec![first]);
    assert_eq!(
        (back_up(&mut world), back_up(&mut world)),
        (1, 1),
        "expected the deleted backup to be removed, then the oldest of three"
    );
}

#[test]
fn retention_on_down_node_does_not_block_new_backups() {
    let mut world = world(Some("node:host-1"), &[]).unscheduled();
    world.apply(Command::NodeDown { node: host(1) });
    for _ in 0..3 {
        world.request_backup();
        assert_eq!(removals(&world.settle_backups(|_| false)), 0);
    }
    assert_eq!(
        (world.row().points.len(), world.row().live().count()),
        (3, 0)
    );
    world.apply(Command::NodeUp {
        node: host(1),
        facts: facts("host-1"),
    });
    assert_eq!(removals(&world.settle_backups(|_| false)), 1);
}

#[test]
fn removed_workload_leaves_no_state_and_run_ids_are_not_reused() {
    let mut world = world(None, &[]);
    let spec = WorkloadSpec::clone(&world.state.release(&key("db"), 1).unwrap().spec);
    let mut runs = BTreeSet::new();
    for is_node_lost in [false, true] {
        world.deploy("db", spec.clone());
        world.run(3);
        world.request_backup();
        world.settle_backups(|_| false);
        world.apply(Command::RemoveWorkload { key: key("db") });
        world.run(5);
        assert!(world.state.workload(&key("db")).is_none() && world.row().points.len() == 1);
        if is_node_lost {
            world.apply(Command::RemoveNode { node: host(0) });
        }
        let all = world
            .row()
            .points
            .iter()
            .map(|point| point.snapshot.clone())
            .collect();
        delete_backups(&mut world, all);
        let removed = usize::from(!is_node_lost); // No node is left to run the removal.
        assert_eq!(removals(&world.settle_backups(|_| false)), removed);
        runs.insert(world.row().run(2).unwrap().id);
        world.now = world.now + Span(8 * DAY.0);
        assert_eq!(removals(&world.settle_backups(|_| false)), removed);
        assert!(!world.state.backups.contains_key(&key("db")));
    }
    assert_eq!(runs.len(), 2);
}

#[test]
fn deletion_warns_about_lost_recovery_options() {
    let mut world = world_with(None, &[], |policy| {
        policy.continuous = Some(ContinuousDatabase::Sqlite);
        policy.keep.last = 9;
    });
    let mut snapshots = Vec::new();
    for _ in 0..3 {
        world.request_backup();
        world.settle_backups(|_| false);
        snapshots.push(world.row().points.last().unwrap().snapshot.clone());
        world.now = world.now + Span::secs(60);
    }
    let warnings = |world: &World, indexes: &[usize]| {
        let named = backups::Deletion {
            ids: indexes.iter().map(|n| snapshots[*n].clone()).collect(),
            keeps_copies: false,
        };
        backups::deletion_warnings(&world.state, &key("db"), &world.row(), &named).join("; ")
    };
    let first = world.row().points[0].at;
    let second = world.row().points[1].at;
    assert_eq!(
        (warnings(&world, &[1]), warnings(&world, &[2])),
        (String::new(), String::new()),
        "there must be no warning while the WAL continues from an earlier backup"
    );
    assert!(
        warnings(&world, &[0]).contains(&format!("between {first} and {second}")),
        "{}",
        warnings(&world, &[0])
    );
    assert!(
        warnings(&world, &[0, 1, 2]).contains("cannot be restored until its next backup"),
        "{}",
        warnings(&world, &[0, 1, 2])
    );
    let mut row = BackupRow::clone(&world.row());
    Arc::make_mut(&mut row.points[2]).continuous = false;
    world.state.backups.insert(key("db"), Arc::new(row));
    assert!(
        warnings(&world, &[0, 1]).contains("no remaining backup is a base for the WAL"),
        "{}",
        warnings(&world, &[0, 1])
    );
    // A queued restore protects its backup from deletion.
    let task = BackupTask::Restore {
        snapshot: snapshots[1].clone(),
        paths: vec![],
        in_place: false,
        until: None,
        into: None,
        on: None,
        before: None,
    };
    let run = RunId(world.next_id());
    world.apply(Command::Backup {
        key: key("db"),
        step: BackupStep::Request {
            id: run,
            task,
            trigger: Trigger::Request,
        },
    });
    let refused = delete_backups(&mut world, vec![snapshots[1].clone()]);
    assert!(
        matches!(
            refused,
            ApplyResult::Refused(CommandError::BackupInProgress { run: 4, .. })
        ),
        "{refused:?}"
    );
    assert!(matches!(
        delete_backups(&mut world, vec![snapshots[0].clone()]),
        ApplyResult::Done { .. }
    ));
}

#[test]
fn drills_rotate_through_destinations() {
    let mut world = world_with(None, &[BUCKET], |policy| {
        policy.restore_test = Some(DrillPolicy {
            every: DAY,
            ..DrillPolicy::default()
        })
    });
    world.request_backup();
    let mut used_copy = Vec::new();
    for _ in 0..4 {
        for (task, _) in world.settle_backups(|_| false) {
            if let BackupTask::Drill { snapshot } = task {
                used_copy.push(snapshot.starts_with("copy-"));
            }
        }
        world.now = world.now + DAY;
    }
    assert_eq!(used_copy, [false, true, false, true]);
}

#[test]
fn drain_moves_a_volume_away_from_its_backups() {
    for (backup_host, target) in [(1, 2), (2, 1)] {
        let mut world = world(Some(&format!("node:host-{backup_host}")), &[]);
        world.apply(Command::ChangeNode {
            node: host(0),
            change: NodeChange::DrainWithVolumes {
                deadline: None,
                keep_daemons: false,
            },
        });
        let decision =
            optimus_core::volume_moves::decide(&world.state, world.now, &mut || id(9000));
        let [
            Command::MoveVolume {
                step: VolumeMoveStep::Begin(row),
                ..
            },
        ] = &decision.commands[..]
        else {
            panic!("{:?}", decision.commands)
        };
        assert_eq!(row.to, host(target));
    }
}

fn backup_codes(world: &World) -> Vec<String> {
    let row = world.state.workload(&key("db")).unwrap();
    let problems = optimus_insight::problems::of_workload(&world.state, None, row, world.now);
    problems
        .into_iter()
        .map(|problem| problem.code)
        .filter(|code| code.starts_with("backup_"))
        .collect()
}

fn continuous_world() -> World {
    world_with(Some(BUCKET), &[], |policy| {
        policy.continuous = Some(ContinuousDatabase::Postgres)
    })
}

#[test]
fn first_continuous_backup_starts_when_the_database_is_ready_and_is_retried() {
    let mut world = continuous_world();
    assert!(world.settle_backups(|_| false).is_empty());
    assert_eq!(backup_codes(&world), ["backup_pending"]);
    world.run(3);
    assert_eq!(
        world.settle_backups(|_| true),
        [(BackupTask::Backup, host(0))]
    );
    assert_eq!(backup_codes(&world), ["backup_overdue"]);
    for _ in 0..2 {
        world.now = world.now + Span::secs(300);
        world.settle_backups(|_| false);
        assert_eq!(world.row().points.len(), 1);
    }
    assert!(backup_codes(&world).is_empty());
}

#[test]
fn disabled_archiving_is_a_problem_at_once_and_lag_after_a_minute() {
    for (why, seconds, expected) in [
        (UnarchivedChanges::ARCHIVING_OFF, 0, Some("backup_overdue")),
        ("no route", 30, None),
        ("no route", 90, Some("backup_degraded")),
    ] {
        let mut world = continuous_world();
        world.run(3);
        world.settle_backups(|_| false);
        let backlog = WalBacklog {
            unarchived: Some(UnarchivedChanges {
                since: world.now,
                why: why.into(),
            }),
            ..WalBacklog::default()
        };
        let targets = backups::wal_targets(&world.state, &key("db"), &world.row());
        let step = backups::update_wal_status(&world.row(), &targets, &backlog, None).unwrap();
        world.apply(Command::Backup {
            key: key("db"),
            step,
        });
        world.now = world.now + Span::secs(seconds);
        assert_eq!(backup_codes(&world), expected.as_slice(), "{why}");
    }
}

#[test]
fn backups_are_local_only_until_one_has_left_the_node() {
    let codes = |to: Option<&str>, secondary: &[&str], copy_fails: bool| {
        let mut world = world(to, secondary);
        world.request_backup();
        world.settle_backups(|task| copy_fails && matches!(task, BackupTask::Copy { .. }));
        backup_codes(&world)
    };
    for to in [None, Some("/mnt/backups"), Some("node:host-0")] {
        assert_eq!(codes(to, &[], false), ["backup_local_only"], "{to:?}");
    }
    assert!(codes(Some("node:host-1"), &[], false).is_empty());
    assert!(codes(None, &[BUCKET], false).is_empty());
    assert_eq!(
        codes(None, &[BUCKET], true),
        ["backup_degraded", "backup_local_only"]
    );
}

#[test]
fn gap_after_the_first_backup_is_closed_at_once() {
    let mut world = continuous_world();
    world.run(3);
    for is_repeated in [true, false] {
        world.settle_backups(|_| false);
        world.now = world.now + Span::secs(8);
        let step = request_base_backup(&key("db"), &world.row(), world.now, world.now);
        assert_eq!(step.is_some(), is_repeated);
        if let Some(step) = step {
            world.apply(Command::Backup {
                key: key("db"),
                step,
            });
        }
    }
}

#[test]
fn repeated_new_chains_get_a_backup_after_longer_and_longer_delays() {
    let mut world = continuous_world();
    world.run(3);
    for delay in [10, 20, 40, 80, 160, 300, 300] {
        world.settle_backups(|_| false);
        let row = world.row();
        let last = row.runs.iter().rfind(|run| run.task == BackupTask::Backup);
        let due = last.unwrap().created_at + Span::secs(delay);
        let gap = world.now + Span::secs(1);
        let backlog = WalBacklog {
            chain_start: Some(gap),
            ..WalBacklog::default()
        };
        let step = |now| backup_after_gap(&key("db"), &row, None, &backlog, now);
        assert!(step(due - Span(1)).is_none(), "{delay}");
        let step = step(due).unwrap();
        world.now = world.now.max(due);
        world.apply(Command::Backup {
            key: key("db"),
            step,
        });
    }
}

#[test]
fn empty_backup_is_a_notice() {
    let mut world = world(Some(BUCKET), &[]);
    world.request_backup();
    world.settle_backups(|_| false);
    let mut row = BackupRow::clone(&world.row());
    Arc::make_mut(&mut row.points[0]).bytes = 0;
    world.state.backups.insert(key("db"), Arc::new(row));
    assert_eq!(backup_codes(&world), ["backup_empty"]);
}
