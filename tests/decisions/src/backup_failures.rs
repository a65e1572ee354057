//! Failed backup operations stay visible, and can be repeated, while other operations succeed.

use optimus_api_types::problems::Problem;
use optimus_common::RunId;
use optimus_common::backup::PARTLY_LOADED;
use optimus_common::spec::DrillPolicy;
use optimus_core::backups;

use super::backup_destinations::{BUCKET, world_with};
use super::backups::{BackupHarness, keeping};
use super::*;

const HOURS_PER_DAY: u64 = 24;

pub(super) fn problem(world: &World, code: &str) -> Option<Problem> {
    let row = world.state.workload(&key("db")).unwrap();
    let problems = optimus_insight::problems::of_workload(&world.state, None, row, world.now);
    problems.into_iter().find(|problem| problem.code == code)
}

fn request(world: &mut World, task: BackupTask, fails: bool) {
    let step = BackupStep::Request {
        id: RunId(world.next_id()),
        task: task.clone(),
        trigger: Trigger::Request,
    };
    world.apply(Command::Backup {
        key: key("db"),
        step,
    });
    world.settle_backups(|other| fails && *other == task);
}

fn check(destination: Option<&str>) -> BackupTask {
    BackupTask::Check {
        part: None,
        secondary_destination: destination.map(str::to_owned),
    }
}

/// Returns a stopped workload that keeps only its newest backup, and the ID of its first.
fn stopped_with_backup() -> (BackupHarness, String) {
    let mut harness = BackupHarness::new(keeping(1, None));
    harness.request(BackupTask::Backup);
    harness
        .world
        .apply(Command::StopWorkload { key: key("db") });
    harness.world.run(3);
    let snapshot = harness.row().points[0].snapshot.clone();
    (harness, snapshot)
}

fn back_up_hourly(harness: &mut BackupHarness, days: u64) {
    for _ in 0..days * HOURS_PER_DAY {
        harness.request(BackupTask::Backup);
        harness.advance_hours(1);
    }
}

fn is_listed(harness: &BackupHarness, snapshot: &str) -> bool {
    let mut points = harness.row().points.iter();
    points.any(|point| point.snapshot == snapshot)
}

#[test]
fn failure_outlasts_the_history_until_it_is_repeated() {
    for is_drill in [true, false] {
        let mut world = world_with(None, &[], |policy| policy.keep.last = 1000);
        world.run(3);
        request(&mut world, BackupTask::Backup, false);
        let snapshot = world.row().points[0].snapshot.clone();
        let (task, code) = match is_drill {
            true => (BackupTask::Drill { snapshot }, "restore_test_failed"),
            false => (check(None), "backup_degraded"),
        };
        request(&mut world, task.clone(), true);
        for _ in 0..2 * BACKUP_RUNS_KEPT {
            request(&mut world, BackupTask::Backup, false);
        }
        assert!(problem(&world, code).is_some(), "{task:?}");
        assert_eq!(world.row().runs.len(), BACKUP_RUNS_KEPT + 1);
        request(&mut world, task, false);
        assert_eq!(problem(&world, code), None);
        assert_eq!(world.row().runs.len(), BACKUP_RUNS_KEPT);
    }
}

#[test]
fn failed_drill_is_retried_early_despite_frequent_backups() {
    let mut policy = keeping(1000, None);
    policy.restore_test = Some(DrillPolicy {
        every: Span::secs(7 * HOURS_PER_DAY * 3600),
        ..DrillPolicy::default()
    });
    let mut harness = BackupHarness::new(policy);
    harness.request(BackupTask::Backup);
    let snapshot = harness.row().points[0].snapshot.clone();
    harness.fails = true;
    harness.request(BackupTask::Drill { snapshot });
    harness.fails = false;
    for _ in 0..BACKUP_RUNS_KEPT {
        harness.request(BackupTask::Backup);
    }
    harness.advance_hours(6);
    let last = harness.row().runs.last().unwrap();
    assert!(matches!(last.task, BackupTask::Drill { .. }), "{last:?}");
}

#[test]
fn check_of_one_destination_does_not_hide_the_failure_of_another() {
    for (failing, sound) in [(None, Some(BUCKET)), (Some(BUCKET), None)] {
        let mut world = world_with(None, &[BUCKET], |_| ());
        world.run(3);
        request(&mut world, BackupTask::Backup, false);
        request(&mut world, check(failing), true);
        request(&mut world, check(sound), false);
        let next_step = problem(&world, "backup_degraded").unwrap().next_step;
        assert_eq!(next_step.contains(BUCKET), failing.is_some(), "{next_step}");
        request(&mut world, check(failing), false);
        assert_eq!(problem(&world, "backup_degraded"), None);
    }
}

#[test]
fn failed_drill_of_a_copy_is_repeated_there_after_a_drill_of_the_original() {
    let mut world = world_with(None, &[BUCKET], |policy| {
        policy.restore_test = Some(DrillPolicy::default());
    })
    .unscheduled();
    world.run(3);
    request(&mut world, BackupTask::Backup, false);
    let [original, copy] = [None, Some(BUCKET)].map(|destination| BackupTask::Drill {
        snapshot: world.row().newest_in(destination).unwrap().snapshot.clone(),
    });
    request(&mut world, copy.clone(), true);
    world.run(1);
    request(&mut world, original, false);
    let next_step = problem(&world, "restore_test_failed").unwrap().next_step;
    assert!(next_step.contains(BUCKET), "{next_step}");
    world.now = world.now + Span::secs(6 * 3600);
    assert_eq!(world.settle_backups(|_| false)[0].0, copy);
    assert_eq!(problem(&world, "restore_test_failed"), None);
}

#[test]
fn failed_check_ends_with_the_removal_of_its_destination() {
    let mut world = world_with(None, &[BUCKET], |_| ());
    world.run(3);
    request(&mut world, BackupTask::Backup, false);
    request(&mut world, check(Some(BUCKET)), true);
    let (release, _) = backups::policy(&world.state, &key("db")).unwrap();
    let mut spec = WorkloadSpec::clone(&release.spec);
    spec.backup.as_mut().unwrap().secondary_destinations.clear();
    world.deploy("db", spec);
    world.run(20);
    assert_eq!(problem(&world, "backup_degraded"), None);
}

#[test]
fn partly_loaded_backup_can_be_restored_again_for_a_week() {
    let (mut harness, snapshot) = stopped_with_backup();
    (harness.fails, harness.error) = (true, PARTLY_LOADED);
    harness.request(BackupTask::Restore {
        snapshot: snapshot.clone(),
        paths: vec![],
        in_place: true,
        until: None,
        into: None,
        on: None,
        before: None,
    });
    harness.fails = false;
    back_up_hourly(&mut harness, 6);
    assert!(is_listed(&harness, &snapshot));
    assert!(problem(&harness.world, "restore_incomplete").is_some());
    let newest = harness.row().points.last().unwrap();
    assert!(backups::incomplete_load_before(harness.row(), newest).is_some());
    back_up_hourly(&mut harness, 3);
    assert!(!is_listed(&harness, &snapshot));
    assert_eq!(problem(&harness.world, "restore_incomplete"), None);
    assert!(harness.row().suspect.is_empty());
}

#[test]
fn retention_keeps_the_backup_of_an_unfinished_stack_restore() {
    let (mut harness, snapshot) = stopped_with_backup();
    harness.world.apply(Command::PlanRestore {
        key: key("db"),
        snapshot: snapshot.clone(),
        until: None,
    });
    back_up_hourly(&mut harness, 6);
    assert!(is_listed(&harness, &snapshot));
    back_up_hourly(&mut harness, 3);
    assert!(!is_listed(&harness, &snapshot));
}

#[test]
fn finding_counts_whatever_its_message_says() {
    use optimus_common::backup::{Finding, NO_DATABASE};
    let after_fetch = format!("the workload's data is unchanged: {NO_DATABASE}");
    let typed = RunFailure {
        message: "reworded".into(),
        findings: [Finding::NoDatabase].into(),
    };
    for (version, failure, is_recorded) in [
        (9, typed, true),
        (9, after_fetch.clone().into(), true),
        (8, NO_DATABASE.into(), true),
        (8, after_fetch.into(), false),
    ] {
        let mut harness = BackupHarness::new(keeping(2, None));
        harness.world.state.cluster.as_mut().unwrap().version = version;
        harness.request(BackupTask::Backup);
        let snapshot = harness.row().points[0].snapshot.clone();
        let steps = [
            BackupStep::Request {
                id: RunId(harness.world.next_id()),
                task: BackupTask::Drill { snapshot },
                trigger: Trigger::Request,
            },
            BackupStep::End {
                number: harness.row().newest + 1,
                outcome: Err(failure),
                start: None,
            },
        ];
        for step in steps {
            let key = key("db");
            harness.world.apply(Command::Backup { key, step });
        }
        let row = harness.row();
        assert_eq!(row.unusable.len(), usize::from(is_recorded), "{version}");
        assert_eq!(row.runs.last().unwrap().findings.is_empty(), version < 9);
    }
}
