//! Backups over several days: restore drills, incremental checks, RPO and RTO targets, and point-in-time selection.

use std::collections::BTreeSet;

use optimus_common::spec::{
    BackupPolicy, Consistency, DrillPolicy, MissedRunPolicy, RetentionPolicy, Schedule,
};
use optimus_core::backups;

use super::*;

const HOUR: Span = Span::secs(3600);

pub(super) fn policy() -> BackupPolicy {
    let keep = RetentionPolicy {
        last: 1000,
        hourly: 0,
        daily: 0,
        weekly: 0,
        monthly: 0,
        yearly: 0,
        within: None,
    };
    BackupPolicy {
        keep,
        ..BackupPolicy::default()
    }
}

/// Exempts a workload from the default schedule, as a preview is, so that its backups run only when its own policy says so.
pub(super) fn without_default_schedule(spec: &mut WorkloadSpec) {
    let label = optimus_common::preview::PREVIEW_LABEL;
    spec.labels.insert(label.to_owned(), "dev".to_owned());
}

/// A workload with a volume, and a model agent that completes or fails backup tasks.
pub(super) struct BackupHarness {
    pub(super) world: World,
    pub(super) fails: bool,
    pub(super) error: &'static str,
    restore_duration: Span,
    /// How far the node's clock is ahead.
    clock_ahead: Span,
    /// The volumes in each backup. Without any, the backups are continuous.
    pub(super) volumes: Vec<Name>,
    done: Vec<(Timestamp, BackupTask)>,
}

impl BackupHarness {
    pub(super) fn new(policy: BackupPolicy) -> Self {
        Self::with(policy, |_| ())
    }

    fn unscheduled(policy: BackupPolicy) -> Self {
        Self::with(policy, without_default_schedule)
    }

    fn with(policy: BackupPolicy, edit: fn(&mut WorkloadSpec)) -> Self {
        let mut world = World::new(1);
        let volume = VolumeKey {
            project: key("db").project,
            environment: key("db").environment,
            name: Name::new("data").unwrap(),
        };
        let node = *world.state.nodes.keys().next().unwrap();
        world.apply(Command::SetVolume {
            volume: Volume { key: volume, node },
        });
        let mut spec = WorkloadSpec {
            replicas: Some(1),
            backup: Some(Box::new(policy)),
            ..spec()
        };
        spec.placement.volumes = vec![Name::new("data").unwrap()];
        edit(&mut spec);
        world.deploy("db", spec);
        world.run(3);
        BackupHarness {
            world,
            fails: false,
            error: "the disk is full",
            restore_duration: Span::secs(60),
            clock_ahead: Span(0),
            volumes: vec![],
            done: vec![],
        }
    }

    pub(super) fn row(&self) -> &BackupRow {
        &self.world.state.backups[&key("db")]
    }

    pub(super) fn request(&mut self, task: BackupTask) {
        let id = optimus_common::RunId(self.world.next_id());
        self.world.apply(Command::Backup {
            key: key("db"),
            step: BackupStep::Request {
                id,
                task,
                trigger: Trigger::Request,
            },
        });
        self.settle();
    }

    /// Runs the backup that a new schedule starts with, and leaves it out of the counts.
    fn take_first_backup(&mut self) {
        self.world.run(20);
        self.settle();
        assert_eq!(std::mem::take(&mut self.done).len(), 1);
    }

    /// Runs all backup work that is due now.
    pub(super) fn settle(&mut self) {
        for _ in 0..20 {
            let now = self.world.now;
            let decision = backups::decide(&self.world.state, now, &mut || DeploymentId(id(9)));
            let idle = decision.steps.is_empty() && decision.work.is_empty();
            for (key, step) in decision.steps {
                self.world.apply(Command::Backup { key, step });
            }
            for (key, run) in decision.work {
                self.done.push((now, run.task.clone()));
                let start = run.stopped.then(|| DeploymentId(self.world.next_id()));
                let step = BackupStep::End {
                    number: run.number,
                    outcome: self.outcome(&run),
                    start,
                };
                self.world.apply(Command::Backup { key, step });
            }
            if idle {
                return;
            }
        }
        panic!("backup scheduling never became idle");
    }

    fn outcome(&self, run: &BackupRun) -> BackupResult {
        if self.fails {
            return Err(self.error.into());
        }
        if let Some(why) = &run.undo {
            return Err(format!("it did not start: {why}").into());
        }
        let at = self.world.now + self.clock_ahead;
        let node = run.node.unwrap();
        let point = RecoveryPoint {
            snapshot: format!("{:064x}", run.number),
            at,
            reported_at: at,
            node,
            to: None,
            volumes: self.volumes.clone(),
            directories: vec![],
            files: 1,
            bytes: 1,
            stored_bytes: 1,
            frozen: None,
            skipped_files: 0,
            continuous: self.volumes.is_empty(),
            copy_of: None,
        };
        let drill_record = |snapshot: &String| DrillRecord {
            snapshot: snapshot.clone(),
            backup_at: at,
            at,
            took: self.restore_duration,
            checked: true,
        };
        Ok(match &run.task {
            BackupTask::Backup => BackupOutcome {
                point: Some(point),
                ..BackupOutcome::default()
            },
            BackupTask::Drill { snapshot } => BackupOutcome {
                drill: Some(drill_record(snapshot)),
                ..BackupOutcome::default()
            },
            _ => BackupOutcome::default(),
        })
    }

    pub(super) fn advance_hours(&mut self, hours: u64) {
        for _ in 0..hours {
            self.world.now = self.world.now + HOUR;
            self.settle();
        }
    }

    fn count_tasks(&self, predicate: impl Fn(&BackupTask) -> bool) -> usize {
        self.done.iter().filter(|(_, task)| predicate(task)).count()
    }

    fn problem(&self) -> Option<String> {
        backups::backup_problem(&self.world.state, &key("db")).map(|reason| reason.to_string())
    }
}

pub(super) fn keeping(last: u32, cron: Option<&str>) -> BackupPolicy {
    let mut policy = policy();
    policy.keep.last = last;
    policy.schedule = cron.map(Schedule::from_cron);
    policy
}

#[test]
fn later_policy_does_not_shorten_the_retention_of_a_backup() {
    for (last, is_recorded) in [(1, true), (7, true), (1, false)] {
        let mut harness = BackupHarness::new(keeping(7, Some("0 3 * * *")));
        harness.take_first_backup();
        harness.advance_hours(48);
        let old = harness.row().points.clone();
        if !is_recorded {
            let row = harness.world.state.backups.get_mut(&key("db")).unwrap();
            std::sync::Arc::make_mut(row).retention_terms.clear();
        }
        let (release, _) = backups::policy(&harness.world.state, &key("db")).unwrap();
        let mut hourly = WorkloadSpec::clone(&release.spec);
        hourly.backup = Some(Box::new(keeping(last, Some("0 * * * *"))));
        harness.world.deploy("db", hourly);
        harness.world.run(20);
        harness.advance_hours(4 * 24);
        assert!(harness.count_tasks(|task| matches!(task, BackupTask::Forget { .. })) > 0);
        assert!(harness.row().points.starts_with(&old));
        harness.advance_hours(6 * 24);
        assert!(
            old.iter()
                .all(|point| !harness.row().points.contains(point))
        );
        assert_eq!(harness.row().retention_terms.len(), 1);
    }
}

#[test]
fn manual_backups_do_not_displace_scheduled_ones() {
    let mut harness = BackupHarness::new(keeping(3, Some("0 3 * * *")));
    harness.take_first_backup();
    let first = harness.row().points[0].clone();
    for _ in 0..6 {
        harness.request(BackupTask::Backup);
    }
    harness.advance_hours(71);
    assert_eq!(harness.row().points[0], first);
    harness.advance_hours(20 * 24);
    assert!(harness.row().points.len() <= 5);
}

#[test]
fn backup_without_a_database_is_neither_selected_nor_counted() {
    let mut harness = BackupHarness::unscheduled(keeping(2, None));
    for _ in 0..2 {
        harness.request(BackupTask::Backup);
        harness.advance_hours(1);
    }
    let good = harness.row().points[0].clone();
    let snapshot = harness.row().points[1].snapshot.clone();
    let drill = BackupTask::Drill { snapshot };
    harness.fails = true;
    harness.request(drill.clone());
    assert_eq!(harness.row().current_points().count(), 2);
    harness.error = optimus_common::backup::NO_DATABASE;
    harness.request(drill);
    harness.fails = false;
    assert_eq!(
        harness.row().history().point_before(harness.world.now),
        Some(&good)
    );
    assert_eq!(harness.row().current_points().count(), 1);
    harness.request(BackupTask::Backup);
    harness.advance_hours(48);
    assert_eq!(harness.row().points[0], good);
}

#[test]
fn whole_repository_is_checked_in_four_weeks() {
    let mut harness = BackupHarness::unscheduled(policy());
    harness.request(BackupTask::Backup);
    harness.advance_hours(23);
    assert_eq!(
        harness.done.len(),
        1,
        "a new backup must not be checked on its first day"
    );
    harness.advance_hours(28 * 24);
    let parts: Vec<BackupTask> = harness
        .done
        .iter()
        .map(|(_, task)| task.clone())
        .skip(1)
        .collect();
    assert_eq!(
        parts,
        (0..28)
            .map(|part| BackupTask::Check {
                part: Some((part, 28)),
                secondary_destination: None
            })
            .collect::<Vec<_>>()
    );
    assert_eq!(harness.problem(), None);
    harness.fails = true;
    harness.advance_hours(25);
    assert!(
        harness
            .problem()
            .unwrap()
            .contains("the last backup verification failed: the disk is full")
    );
}

#[test]
fn drills_follow_interval_and_retry_sooner_after_failure() {
    let drill = DrillPolicy {
        every: Span::secs(48 * 3600),
        ..DrillPolicy::default()
    };
    let mut harness = BackupHarness::unscheduled(BackupPolicy {
        restore_test: Some(drill),
        rto: Some(Span::secs(600)),
        ..policy()
    });
    let is_drill = |task: &BackupTask| matches!(task, BackupTask::Drill { .. });
    harness.advance_hours(10);
    assert_eq!(harness.done.len(), 0, "no drill must run without a backup");
    harness.request(BackupTask::Backup);
    assert_eq!(
        harness.count_tasks(is_drill),
        1,
        "the first backup must be drilled immediately"
    );
    harness.advance_hours(49);
    assert_eq!(harness.count_tasks(is_drill), 2);
    assert_eq!(
        (
            harness
                .row()
                .last_successful_drill
                .as_ref()
                .unwrap()
                .checked,
            harness.problem()
        ),
        (true, None)
    );
    harness.fails = true;
    harness.advance_hours(48);
    assert!(harness.problem().unwrap().contains("failed"));
    harness.fails = false;
    harness.restore_duration = Span::secs(1200);
    harness.advance_hours(7);
    assert_eq!(harness.count_tasks(is_drill), 4);
    harness.advance_hours(25); // Wait until the next check has succeeded.
    assert!(
        harness.problem().unwrap().contains("a restore takes 20m"),
        "{:?}",
        harness.problem()
    );
}

#[test]
fn rpo_violation_and_recovery_are_each_reported_once() {
    let mut harness = BackupHarness::unscheduled(BackupPolicy {
        rpo: Some(Span::secs(25 * 3600)),
        ..policy()
    });
    let rpo_events = |harness: &BackupHarness| {
        harness
            .world
            .state
            .events
            .values()
            .filter(|event| event.render_message().contains("the latest backup"))
            .count()
    };
    harness.advance_hours(24);
    assert_eq!((rpo_events(&harness), harness.row().overdue), (0, false));
    harness.advance_hours(5);
    assert_eq!((rpo_events(&harness), harness.row().overdue), (1, true));
    assert!(harness.problem().unwrap().contains("there is no backup"));
    harness.request(BackupTask::Backup);
    assert_eq!(
        (
            rpo_events(&harness),
            harness.row().overdue,
            harness.problem()
        ),
        (2, false, None)
    );
}

#[test]
fn scheduled_tasks_start_only_in_backup_window() {
    let window = Some("22:00-06:00".parse().unwrap());
    let mut harness = BackupHarness::new(BackupPolicy {
        schedule: Some(Schedule::from_cron("0 * * * *")),
        window,
        ..policy()
    });
    let is_backup = |task: &BackupTask| *task == BackupTask::Backup;
    let hour = |at: Timestamp| at.0 / HOUR.0 % 24;
    harness.take_first_backup();
    harness.advance_hours(72);
    let hours: BTreeSet<u64> = harness.done.iter().map(|(at, _)| hour(*at)).collect();
    assert_eq!(hours, BTreeSet::from([0, 1, 2, 3, 4, 5, 22, 23]));
    assert_eq!(
        harness.count_tasks(is_backup),
        24,
        "expected one backup per hour in the window, and one catch-up for each day"
    );
    assert!(harness.done.len() > 24, "checks, too");
    // A scheduled run that missed the window waits for the evening and does not block manual requests.
    harness.advance_hours(12);
    let step = BackupStep::Request {
        id: optimus_common::RunId(id(7)),
        task: BackupTask::Backup,
        trigger: Trigger::Schedule,
    };
    harness.world.apply(Command::Backup {
        key: key("db"),
        step,
    });
    harness.settle();
    assert_eq!(
        harness.count_tasks(is_backup),
        24 + 5,
        "expected five more backups, from 01:00 to 05:00"
    );
    harness.request(BackupTask::Check {
        part: None,
        secondary_destination: None,
    });
    let (at, task) = harness.done.last().unwrap();
    assert_eq!(
        (hour(*at), task),
        (
            12,
            &BackupTask::Check {
                part: None,
                secondary_destination: None
            }
        )
    );
    harness.advance_hours(9);
    assert_eq!(harness.row().live().count(), 1);
    harness.advance_hours(1);
    assert_eq!(
        (
            harness.row().live().count(),
            hour(harness.done.last().unwrap().0)
        ),
        (0, 22)
    );
}

#[test]
fn jitter_stays_within_backup_window() {
    let schedule = Schedule {
        jitter: Span(6 * HOUR.0),
        ..Schedule::from_cron("30 23 * * *")
    };
    let window = Some("23:00-24:00".parse().unwrap());
    let mut harness = BackupHarness::new(BackupPolicy {
        schedule: Some(schedule),
        window,
        ..policy()
    });
    harness.settle();
    assert!(
        harness.done.is_empty(),
        "the first backup waits for the window"
    );
    harness.world.now = Timestamp(23 * HOUR.0);
    harness.take_first_backup();
    for _ in 0..60 {
        harness.settle();
        harness.world.now = harness.world.now + Span::secs(60);
    }
    harness.world.now = Timestamp(24 * HOUR.0 - 1);
    harness.settle();
    assert_eq!(harness.done.len(), 1);
    assert!(harness.done[0].0 >= Timestamp(23 * HOUR.0) + Span::secs(1800));
}

#[test]
fn missed_backup_is_skipped_or_caught_up() {
    for (missed, expected_runs) in [(MissedRunPolicy::Skip, 0), (MissedRunPolicy::RunOnce, 1)] {
        let schedule = Schedule {
            missed,
            ..Schedule::from_cron("0 3 * * *")
        };
        let mut harness = BackupHarness::new(BackupPolicy {
            schedule: Some(schedule),
            ..policy()
        });
        harness.take_first_backup();
        harness.world.now = Timestamp(3 * HOUR.0) + Span::secs(600); // There was no leader until now.
        harness.settle();
        assert_eq!(harness.done.len(), expected_runs);
        let events = harness.world.state.events.values();
        assert_eq!(
            events
                .filter(|event| event
                    .render_message()
                    .contains("it could not start in time"))
                .count(),
            1 - expected_runs
        );
        harness.world.now = Timestamp(27 * HOUR.0) + Span::secs(5);
        harness.settle();
        assert_eq!(
            harness.count_tasks(|task| *task == BackupTask::Backup),
            expected_runs + 1
        );
    }
}

#[test]
fn explanation_shows_last_drilled_backup() {
    let mut harness = BackupHarness::new(policy());
    let assert_explains = |harness: &BackupHarness, text: &str| {
        let state = &harness.world.state;
        let evidence = view::explain_workload(
            state,
            state.workload(&key("db")).unwrap(),
            harness.world.now,
        )
        .evidence;
        assert!(
            evidence.iter().any(|line| line.contains(text)),
            "{evidence:?}"
        );
    };
    harness.request(BackupTask::Backup);
    assert_explains(&harness, "no restore test has passed yet");
    let point = harness.row().points[0].clone();
    harness.request(BackupTask::Drill {
        snapshot: point.snapshot.clone(),
    });
    harness.world.now = harness.world.now + Span::secs(7200);
    assert_explains(
        &harness,
        &format!(
            "the backup from {} passed a restore test 2h ago, in 1m",
            point.at
        ),
    );
}

/// The previous leader may have committed a step and failed before learning of it.
#[test]
fn duplicate_decisions_create_one_backup() {
    let mut harness = BackupHarness::new(BackupPolicy {
        schedule: Some(Schedule::from_cron("0 * * * *")),
        ..policy()
    });
    harness.take_first_backup();
    harness.world.now = harness.world.now + HOUR;
    for _ in 0..10 {
        let decision = backups::decide(&harness.world.state, harness.world.now, &mut || {
            DeploymentId(id(9))
        });
        let ends = decision.work.iter().map(|(_, run)| BackupStep::End {
            number: run.number,
            outcome: harness.outcome(run),
            start: None,
        });
        let steps: Vec<BackupStep> = decision
            .steps
            .iter()
            .map(|(_, step)| step.clone())
            .chain(ends)
            .collect();
        for step in steps.iter().chain(&steps) {
            harness.world.apply(Command::Backup {
                key: key("db"),
                step: step.clone(),
            });
        }
    }
    assert_eq!(
        (
            harness.row().newest,
            harness.row().points.len(),
            harness.row().live().count()
        ),
        (2, 2, 0)
    );
}

#[test]
fn leader_clock_ten_years_ahead_blocks_nothing() {
    let drill = DrillPolicy {
        every: Span::secs(48 * 3600),
        ..DrillPolicy::default()
    };
    let rpo = Some(Span::secs(2 * 3600));
    let mut harness = BackupHarness::new(BackupPolicy {
        schedule: Some(Schedule::from_cron("0 * * * *")),
        restore_test: Some(drill),
        rpo,
        ..policy()
    });
    harness.settle();
    harness.advance_hours(5);
    let correct_time = harness.world.now;
    harness.world.now = correct_time + Span(10 * 365 * 24 * HOUR.0);
    harness.advance_hours(2);
    harness.world.now = correct_time;
    harness.done.clear();
    harness.advance_hours(48);
    let count = |predicate: fn(&BackupTask) -> bool| harness.count_tasks(predicate);
    assert_eq!(count(|task| *task == BackupTask::Backup), 48);
    assert_eq!(count(|task| matches!(task, BackupTask::Drill { .. })), 1);
    assert_eq!(count(|task| matches!(task, BackupTask::Check { .. })), 2);
    harness.fails = true;
    harness.advance_hours(3);
    assert!(
        harness.row().overdue,
        "a future-dated backup must not count toward the RPO"
    );
}

#[test]
fn point_in_time_selection_respects_rewinds() {
    let mut harness = BackupHarness::unscheduled(policy());
    let began = harness.world.now;
    for _ in 0..3 {
        harness.advance_hours(10);
        harness.request(BackupTask::Backup); // At 10, 20 and 30 hours.
    }
    let first = harness.row().points[0].snapshot.clone();
    let until = Some(began + Span::secs(15 * 3600));
    harness.advance_hours(5);
    // Stop the workload first, because this model agent does not wait for the restore to stop the replicas.
    harness
        .world
        .apply(Command::StopWorkload { key: key("db") });
    harness.world.run(3);
    harness.request(BackupTask::Restore {
        snapshot: first,
        paths: vec![],
        in_place: true,
        until,
        into: None,
        on: None,
        before: None,
    });
    assert_eq!(harness.row().restores().count(), 1);
    let base_hour = |hours: u64| {
        harness
            .row()
            .history()
            .point_before(began + Span::secs(hours * 3600))
            .map(|point| (point.at.0 - began.0) / HOUR.0)
    };
    assert_eq!(base_hour(9), None);
    assert_eq!(
        base_hour(25),
        Some(20),
        "before the restore, every backup is a valid base"
    );
    assert_eq!(
        base_hour(40),
        Some(10),
        "after the restore, the rewound backups must not be a base"
    );
}

#[test]
fn restore_is_undone_if_workload_does_not_start() {
    for starts in [true, false] {
        let mut harness = BackupHarness::new(policy());
        harness.request(BackupTask::Backup);
        if !starts {
            harness.world.behaviour.insert(2, Behaviour::Crashes); // Release 2 is created by the restart.
        }
        let snapshot = harness.row().points[0].snapshot.clone();
        harness.request(BackupTask::Restore {
            snapshot,
            paths: vec![],
            in_place: true,
            until: None,
            into: None,
            on: None,
            before: None,
        });
        let mut phases = vec![];
        for _ in 0..100 {
            harness.world.run(1);
            harness.settle();
            phases.push(harness.row().run(2).unwrap().phase);
        }
        phases.dedup();
        let run = harness.row().run(2).unwrap().clone();
        let restores = harness.count_tasks(|task| matches!(task, BackupTask::Restore { .. }));
        if starts {
            assert_eq!(
                (run.phase, restores, harness.row().restores().count()),
                (BackupPhase::Succeeded, 1, 1),
                "{phases:?}"
            );
        } else {
            assert!(phases.contains(&BackupPhase::Starting), "{phases:?}");
            assert_eq!(
                (run.phase, restores, harness.row().restores().count()),
                (BackupPhase::Failed, 2, 0),
                "the restore must be reverted: {phases:?}"
            );
            assert!(
                run.message.contains("did not start: ") && run.message.contains("status 1"),
                "{}",
                run.message
            );
        }
        assert_eq!(harness.world.ready("db"), 1);
        assert_eq!(
            harness.world.replicas("db")[0].release,
            if starts { 2 } else { 3 }
        );
    }
}

#[test]
fn crash_looping_workload_fails_restore_check() {
    let mut harness = BackupHarness::new(policy());
    harness.request(BackupTask::Backup);
    harness.world.behaviour.insert(2, Behaviour::Crashes);
    let snapshot = harness.row().points[0].snapshot.clone();
    harness.request(BackupTask::Restore {
        snapshot,
        paths: vec![],
        in_place: true,
        until: None,
        into: None,
        on: None,
        before: None,
    });
    let failed = (0..10).any(|_| {
        harness.settle();
        harness.world.run(1);
        harness.world.deployment("db").phase == DeploymentPhase::Failed
    });
    assert!(failed, "{:?}", harness.world.deployment("db"));
    let replica = harness.world.replicas("db").remove(0);
    let crashed = replica.status.as_deref().unwrap().clone();
    harness.world.seq += 1;
    let restarted = AllocStatus {
        seq: harness.world.seq,
        phase: Phase::Running,
        ready: true,
        restarts: 5,
        ..crashed
    };
    harness.world.apply(Command::Report {
        node: replica.node,
        statuses: vec![restarted],
        gone: vec![],
    });
    assert_eq!(harness.world.ready("db"), 1);
    harness.settle();
    assert!(
        harness.row().run(2).unwrap().undo.is_some(),
        "{:?}",
        harness.row().run(2)
    );

    // A server of another version words the reason differently, and must still report the same digest.
    let state = &harness.world.state;
    let mut reworded = state.clone();
    let row = Arc::make_mut(
        reworded
            .backups
            .get_mut(state.backups.keys().next().unwrap())
            .unwrap(),
    );
    Arc::make_mut(row.runs.iter_mut().find(|run| run.number == 2).unwrap()).undo =
        Some("other words".into());
    assert_ne!(reworded.digest(), state.digest());
    assert_eq!(
        reworded.without_messages().digest(),
        state.without_messages().digest()
    );
}

#[test]
fn future_dated_drill_record_is_replaced() {
    let mut harness = BackupHarness::new(policy());
    for ahead in [Span::secs(10 * 365 * 86_400), Span(0), Span(0)] {
        harness.clock_ahead = ahead;
        harness.request(BackupTask::Backup);
        let snapshot = harness.row().points.last().unwrap().snapshot.clone();
        harness.request(BackupTask::Drill {
            snapshot: snapshot.clone(),
        });
        assert_eq!(
            harness
                .row()
                .last_successful_drill
                .as_ref()
                .unwrap()
                .snapshot,
            snapshot
        );
        harness.world.now = harness.world.now + HOUR;
    }
}

#[test]
fn slow_starting_database_keeps_restored_data() {
    let mut harness = BackupHarness::new(policy());
    harness.request(BackupTask::Backup);
    harness.world.behaviour.insert(2, Behaviour::NeverReady);
    let snapshot = harness.row().points[0].snapshot.clone();
    harness.request(BackupTask::Restore {
        snapshot,
        paths: vec![],
        in_place: true,
        until: None,
        into: None,
        on: None,
        before: None,
    });
    for _ in 0..100 {
        harness.world.run(1);
        harness.settle();
    }
    assert_eq!(
        harness.world.deployment("db").phase,
        DeploymentPhase::Failed,
        "the deployment must still fail at its own deadline"
    );
    assert_eq!(harness.row().run(2).unwrap().phase, BackupPhase::Starting);
    harness.world.behaviour.insert(2, Behaviour::Ready);
    harness.world.run(1);
    harness.settle();
    assert_eq!(
        (
            harness.row().run(2).unwrap().phase,
            harness.row().restores().count()
        ),
        (BackupPhase::Succeeded, 1)
    );
}

#[test]
fn directory_backups_run_on_the_owning_node() {
    let mut world = World::new(2);
    let policy = BackupPolicy {
        directories: vec!["/srv/site".into()],
        ..policy()
    };
    let spec_of = |copies| WorkloadSpec {
        replicas: Some(copies),
        backup: Some(Box::new(policy.clone())),
        ..spec()
    };
    world.deploy("db", spec_of(1));
    world.run(3);
    let request = |world: &mut World, task: BackupTask, name: &str| {
        let run = optimus_common::RunId(world.next_id());
        world.apply(Command::Backup {
            key: key(name),
            step: BackupStep::Request {
                id: run,
                task,
                trigger: Trigger::Request,
            },
        });
        let decision = backups::decide(&world.state, world.now, &mut || DeploymentId(id(9)));
        let is_for_workload = |(step_key, step): &(WorkloadKey, BackupStep)| {
            *step_key == key(name) && !matches!(step, BackupStep::Arm { .. })
        };
        decision.steps.into_iter().find(is_for_workload).unwrap().1
    };
    let node = world.replicas("db")[0].node;
    assert_eq!(
        request(&mut world, BackupTask::Backup, "db"),
        BackupStep::EnterPhase {
            number: 1,
            phase: BackupPhase::Working,
            node
        }
    );
    let other = *world
        .state
        .nodes
        .keys()
        .find(|other| **other != node)
        .unwrap();
    let save = BackupTask::BackupDirectories {
        node: other,
        directories: vec!["/srv/old".into()],
    };
    assert_eq!(
        backups::backup_sources(&world.state, &key("old"), &save),
        (vec![], vec!["/srv/old".to_owned()])
    );
    assert_eq!(
        request(&mut world, save, "old"),
        BackupStep::EnterPhase {
            number: 1,
            phase: BackupPhase::Working,
            node: other
        }
    );
    // Replicas on several nodes each have different directories.
    let mut world = World::new(2);
    world.deploy("db", spec_of(2));
    world.run(3);
    let BackupStep::End {
        outcome: Err(why), ..
    } = request(&mut world, BackupTask::Backup, "db")
    else {
        panic!("expected the backup to fail for lack of a single node")
    };
    assert!(why.message.contains("several nodes"), "{why}");
}

#[test]
fn cancelled_backup_ends_and_restarts_workload() {
    let mut harness = BackupHarness::new(BackupPolicy {
        consistency: Consistency::Stopped,
        ..policy()
    });
    let cancel = |harness: &mut BackupHarness, number| {
        let start = DeploymentId(harness.world.next_id());
        harness.world.apply(Command::Backup {
            key: key("db"),
            step: BackupStep::Cancel { number, start },
        });
    };
    let phase = |harness: &BackupHarness, number| harness.row().run(number).unwrap().phase;
    harness.request(BackupTask::Backup);
    assert_eq!(phase(&harness, 1), BackupPhase::Stopping);
    cancel(&mut harness, 1);
    harness.world.run(5);
    assert_eq!(
        (phase(&harness, 1), harness.world.ready("db")),
        (BackupPhase::Cancelled, 1)
    );
    // An agent that is working on the run gets the cancellation and reports when it has ended.
    harness.request(BackupTask::Backup);
    harness.world.run(2);
    let decide = |harness: &BackupHarness| {
        backups::decide(&harness.world.state, harness.world.now, &mut || {
            DeploymentId(id(9))
        })
    };
    for (key, step) in decide(&harness).steps {
        harness.world.apply(Command::Backup { key, step });
    }
    assert!(!decide(&harness).work[0].1.cancelled);
    cancel(&mut harness, 2);
    assert!(decide(&harness).work[0].1.cancelled && phase(&harness, 2) == BackupPhase::Working);
    harness.fails = true;
    harness.settle();
    harness.world.run(5);
    assert_eq!(
        (
            phase(&harness, 2),
            harness.world.ready("db"),
            harness.problem()
        ),
        (BackupPhase::Cancelled, 1, None)
    );
    assert_eq!(
        harness.row().lost(),
        [1, 2].map(|number| harness.row().run(number).unwrap().id),
        "snapshots left by cancelled runs must be removed"
    );
    // The run may already have finished when it is cancelled.
    harness.fails = false;
    harness.request(BackupTask::Backup);
    harness.world.run(2);
    harness.settle();
    cancel(&mut harness, 3);
    assert_eq!(
        (phase(&harness, 3), harness.row().points.len()),
        (BackupPhase::Succeeded, 1)
    );
}

#[test]
fn offline_backup_is_invalid_if_workload_was_started() {
    let mut harness = BackupHarness::new(BackupPolicy {
        consistency: Consistency::Stopped,
        ..policy()
    });
    harness.request(BackupTask::Backup);
    harness.world.run(2);
    let decide = |harness: &BackupHarness| {
        backups::decide(&harness.world.state, harness.world.now, &mut || {
            DeploymentId(id(9))
        })
    };
    for (key, step) in decide(&harness).steps {
        harness.world.apply(Command::Backup { key, step });
    }
    let run = decide(&harness).work[0].1.clone();
    let before = harness.world.state.clone();
    let was_disturbed = |now: &State, run: &BackupRun| {
        backups::was_started_during_backup(&before, now, &key("db"), run)
    };
    assert!(!was_disturbed(&before, &run));
    // This holds whatever the new policy is, and also if the workload was already stopped.
    let already_stopped = BackupRun {
        stopped: false,
        ..BackupRun::clone(&run)
    };
    for policy in [
        BackupPolicy {
            consistency: Consistency::Stopped,
            ..policy()
        },
        policy(),
    ] {
        let mut spec =
            WorkloadSpec::clone(&harness.world.state.release(&key("db"), 1).unwrap().spec);
        spec.backup = Some(Box::new(policy));
        harness.world.deploy("db", spec);
        assert!(
            was_disturbed(&harness.world.state, &run)
                && was_disturbed(&harness.world.state, &already_stopped)
        );
    }
    // A backup of a running workload is not invalidated by a later policy.
    let frozen = harness.world.state.clone();
    let spec = WorkloadSpec::clone(&frozen.release(&key("db"), 1).unwrap().spec);
    harness.world.deploy("db", spec);
    assert!(!backups::was_started_during_backup(
        &frozen,
        &harness.world.state,
        &key("db"),
        &already_stopped
    ));
}

#[test]
fn offline_backup_stops_and_restarts_workload() {
    let mut harness = BackupHarness::new(BackupPolicy {
        consistency: Consistency::Stopped,
        ..policy()
    });
    for fails in [false, true] {
        harness.fails = fails;
        harness.request(BackupTask::Backup);
        assert_eq!(
            harness.row().live().next().unwrap().phase,
            BackupPhase::Stopping
        );
        harness.world.run(2);
        assert_eq!(harness.world.ready("db"), 0);
        harness.settle();
        harness.world.run(3);
        assert_eq!(
            (harness.row().live().count(), harness.world.ready("db")),
            (0, 1)
        );
    }
    assert_eq!(harness.row().points.len(), 1);
}

fn deploy_db_and_web_twice(harness: &mut BackupHarness) {
    let first = harness.world.state.release(&key("db"), 1).unwrap();
    let mut db = WorkloadSpec::clone(&first.spec);
    db.backup.as_mut().unwrap().consistency = Consistency::Stopped;
    for upload in [1, 2] {
        let specs = vec![("db", db.clone()), ("web", spec())];
        super::verdicts::deploy_upload(&mut harness.world, upload, specs);
    }
}

fn upload_of_db(world: &World) -> u8 {
    let running = world.replicas("db")[0].release;
    let release = world.state.release(&key("db"), running).unwrap();
    release.spec.artifact.unwrap().0[0]
}

#[test]
fn workload_that_a_backup_or_restore_has_stopped_follows_its_deploy_afterwards() {
    for (restores, user_stops) in [(false, false), (true, false), (false, true)] {
        let mut harness = BackupHarness::new(policy());
        harness.request(BackupTask::Backup);
        let snapshot = harness.row().points[0].snapshot.clone();
        deploy_db_and_web_twice(&mut harness);
        harness.request(match restores {
            true => BackupTask::Restore {
                snapshot,
                paths: vec![],
                in_place: true,
                until: None,
                into: None,
                on: None,
                before: None,
            },
            false => BackupTask::Backup,
        });
        let world = &mut harness.world;
        world.deployment_action("web", DeploymentAction::Reject { release: 2 });
        world.run(10);
        assert_eq!(world.ready("db"), 0);
        let web = optimus_insight::view::deployment(&world.state, &world.deployment("web"));
        let waits = "db will be rolled back when its backup or restore ends";
        assert_eq!(web.not_rolled_back, [waits]);
        assert_eq!(web.also_rolled_back, [""; 0]);
        if user_stops {
            world.apply(Command::StopWorkload { key: key("db") });
        }
        for _ in 0..100 {
            harness.settle();
            harness.world.run(1);
        }
        assert_eq!(harness.row().run(2).unwrap().phase, BackupPhase::Succeeded);
        let world = &mut harness.world;
        if user_stops {
            let deployment = DeploymentId(world.next_id());
            let key = key("db");
            world.apply(Command::Restart { key, deployment });
            world.run(20);
        }
        assert_eq!(upload_of_db(world), 1 + u8::from(user_stops));
        let web = world.state.workload(&key("web")).unwrap();
        let problem =
            &optimus_insight::problems::of_workload(&world.state, None, web, world.now)[0];
        let end = match user_stops {
            true => "db still runs the same deploy",
            false => "also rolled back: db",
        };
        assert!(problem.summary.ends_with(end), "{}", problem.summary);
    }
}

#[test]
fn rollback_of_a_deploy_includes_the_workload_that_a_backup_has_stopped() {
    let mut harness = BackupHarness::new(policy());
    deploy_db_and_web_twice(&mut harness);
    harness.request(BackupTask::Backup);
    let action = DeploymentAction::RollBackDeploy { code_only: false };
    harness.world.deployment_action("web", action);
    for _ in 0..30 {
        harness.settle();
        harness.world.run(1);
    }
    assert_eq!(upload_of_db(&harness.world), 1);
    assert_eq!(harness.row().run(1).unwrap().phase, BackupPhase::Failed);
}

#[test]
fn first_backup_that_would_stop_the_workload_waits_for_the_schedule() {
    let mut harness = BackupHarness::new(BackupPolicy {
        schedule: Some(Schedule::from_cron("0 3 * * *")),
        consistency: Consistency::Stopped,
        ..policy()
    });
    harness.world.run(20);
    harness.advance_hours(2);
    assert_eq!(harness.row().newest, 0);
}

#[test]
fn restore_stops_and_restarts_the_running_users_of_a_shared_volume() {
    let mut harness = BackupHarness::new(policy());
    let data = Name::new("data").unwrap();
    let mut sharing = spec();
    sharing.replicas = Some(1);
    sharing.placement.volumes = vec![data.clone()];
    sharing.placement.shared = vec![data.clone()];
    for name in ["db", "web", "idle", "halted"] {
        harness.world.deploy(name, sharing.clone());
    }
    harness.world.run(30);
    harness.request(BackupTask::Backup);
    let row = Arc::make_mut(harness.world.state.backups.get_mut(&key("db")).unwrap());
    Arc::make_mut(&mut row.points[0]).volumes = vec![data];
    for name in ["db", "idle"] {
        harness
            .world
            .apply(Command::StopWorkload { key: key(name) });
    }
    harness.request(BackupTask::Restore {
        snapshot: harness.row().points[0].snapshot.clone(),
        paths: vec![],
        in_place: true,
        until: None,
        into: None,
        on: None,
        before: None,
    });
    let stopped = |harness: &BackupHarness| {
        ["db", "web", "idle", "halted"]
            .map(|name| harness.world.state.workloads[&key(name)].stopped)
    };
    assert_eq!((stopped(&harness), harness.done.len()), ([true; 4], 1));
    harness
        .world
        .apply(Command::StopWorkload { key: key("halted") });
    harness.world.run(10);
    harness.settle();
    assert_eq!(
        (stopped(&harness), harness.done.len()),
        ([true, false, true, true], 2)
    );
}
