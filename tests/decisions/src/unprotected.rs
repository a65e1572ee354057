//! Data without a backup is reported, and gets its first backup at once.

use optimus_common::spec::{BackupPolicy, Consistency, Schedule};

use super::backup_destinations::{BUCKET, world_with};
use super::databases::problem_codes;
use super::*;

fn nightly(policy: &mut BackupPolicy) {
    policy.schedule = Some(Schedule::from_cron("0 3 1 6 *"));
}

/// Deploys a change of `db`, and returns the number of backups that follow at once.
fn change(world: &mut World, edit: impl FnOnce(&mut WorkloadSpec)) -> usize {
    let mut spec = world.state.target_spec_of(&key("db")).unwrap().clone();
    edit(&mut spec);
    // A backup with the same time as the release would count as that release's.
    world.run(1);
    world.deploy("db", spec);
    world.run(30);
    let done = world.settle_backups(|_| false);
    done.iter()
        .filter(|(task, _)| *task == BackupTask::Backup)
        .count()
}

#[test]
fn volume_outside_every_policy_is_a_notice() {
    let is_reported = |world: &World| {
        problem_codes(world, "db")
            .iter()
            .any(|code| code == "backup_missing")
    };
    let mut world = world_with(None, &[], nightly);
    change(&mut world, |spec| {
        spec.placement.volumes.push(Name::new("uploads").unwrap())
    });
    assert!(!is_reported(&world));
    change(&mut world, |spec| {
        spec.backup.as_mut().unwrap().volumes = vec![Name::new("data").unwrap()]
    });
    assert!(is_reported(&world));
    change(&mut world, |spec| spec.backup = None);
    assert!(!is_reported(&world));
}

#[test]
fn new_destination_or_volume_is_backed_up_at_once() {
    let mut world = world_with(None, &[], nightly);
    assert_eq!(change(&mut world, |_| ()), 1);
    assert_eq!(
        change(&mut world, |spec| spec.backup.as_mut().unwrap().keep.last =
            9),
        0
    );
    assert_eq!(
        change(&mut world, |spec| spec.backup.as_mut().unwrap().to =
            Some(BUCKET.into())),
        1
    );
    assert_eq!(
        change(&mut world, |spec| spec
            .placement
            .volumes
            .push(Name::new("uploads").unwrap())),
        1
    );
}

#[test]
fn first_backup_never_stops_the_workload() {
    let mut world = world_with(Some(BUCKET), &[], |policy| {
        nightly(policy);
        policy.consistency = Consistency::Stopped;
        policy.failover_after = Some(Span::secs(60));
    });
    change(&mut world, |_| ());
    assert_eq!(world.row().runs, []);
}

#[test]
fn long_jitter_skips_no_scheduled_backup() {
    let mut world = world_with(None, &[], |policy| {
        policy.schedule = Some(Schedule {
            jitter: Span::secs(1800),
            ..Schedule::from_cron("* * * * *")
        });
        policy.keep.last = 100;
    });
    change(&mut world, |_| ());
    let before = world.row().points.len();
    for _ in 0..60 {
        world.run(10);
        world.settle_backups(|_| false);
    }
    assert!(world.row().points.len() - before >= 9);
}
