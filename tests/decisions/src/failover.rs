//! Failover from a backup: the recovery point, the problems, and the backups afterwards. `tests/scenarios/failover` has
//! the timing.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::backup::WalBacklog;
use optimus_core::{backups, volume_moves};

use super::backup_destinations::{BUCKET, host, world_with};
use super::*;

const DELAY: Span = Span::secs(60);

/// Runs a service with a failover on `host-0`, and makes its first backup.
fn world(to: Option<&str>, secondary: &[&str], continuous: bool) -> World {
    let mut world = world_with(to, secondary, |policy| {
        policy.failover_after = Some(DELAY);
        policy.rpo = Some(Span::secs(300));
        policy.continuous = continuous.then_some(ContinuousDatabase::Postgres);
    });
    let (release, _) = backups::policy(&world.state, &key("db")).unwrap();
    let mut spec = WorkloadSpec::clone(&release.spec);
    spec.placement.exclusive = true;
    world.deploy("db", spec);
    world.run(5);
    world.settle_backups(|_| false);
    world
}

fn blocked(world: &World) -> Option<Problem> {
    let row = world.state.workload(&key("db")).unwrap();
    optimus_insight::problems::of_workload(&world.state, None, row, world.now)
        .into_iter()
        .find(|problem| problem.code == "failover_blocked")
}

fn begin(world: &World, down_for: Span) -> Option<Command> {
    let down_for = BTreeMap::from([(host(0), down_for)]);
    volume_moves::begin_failover(&world.state, &down_for, world.now, &mut || id(9000))
        .commands
        .pop()
}

fn apply_step(world: &mut World, step: Option<BackupStep>) {
    let step = step.unwrap();
    world.apply(Command::Backup {
        key: key("db"),
        step,
    });
}

#[test]
fn delay_is_measured_by_the_current_leader() {
    let mut world = world(Some(BUCKET), &[], false);
    world.apply(Command::NodeDown { node: host(0) });
    world.now = world.now + Span::secs(3600);
    assert_eq!(begin(&world, Span::secs(59)), None);
    assert!(begin(&world, DELAY).is_some());
}

#[test]
fn obstacles_are_reported_before_and_after_the_node_is_lost() {
    for (to, age, reason) in [
        ("node:host-0", 0, "only on its own node, host-0"),
        (BUCKET, 600, "of changes would be lost; the RPO is 5m"),
    ] {
        let mut world = world(Some(to), &[], false);
        world.now = world.now + Span::secs(age);
        let before = blocked(&world).unwrap();
        world.apply(Command::NodeDown { node: host(0) });
        let after = blocked(&world).unwrap();
        assert_eq!(
            (before.severity, after.severity),
            (ProblemSeverity::Warning, ProblemSeverity::Critical)
        );
        assert!(before.summary.contains(reason), "{before:?}");
        assert!(after.summary.contains(reason), "{after:?}");
        assert_eq!(begin(&world, DELAY), None);
    }
}

#[test]
fn service_with_a_writable_host_path_does_not_fail_over_without_it() {
    let mut world = world(Some(BUCKET), &[], false);
    let facts = NodeFingerprint {
        drivers: vec!["process".into(), "container".into()],
        ..world.state.nodes[&host(0)].facts.clone()
    };
    world.apply(Command::NodeUp {
        node: host(0),
        facts,
    });
    let (release, _) = backups::policy(&world.state, &key("db")).unwrap();
    let mut container = Container::from_image("db:1");
    container.mounts.push(Mount {
        source: MountSource::Path("/srv/files".into()),
        target: "/files".into(),
        read_only: false,
    });
    let spec = WorkloadSpec {
        driver: Driver::Container(Box::new(container)),
        ..WorkloadSpec::clone(&release.spec)
    };
    world.deploy("db", spec);
    world.run(5);
    world.apply(Command::NodeDown { node: host(0) });
    let problem = blocked(&world).unwrap();
    assert!(problem.summary.contains("/srv/files"), "{problem:?}");
    assert_eq!(begin(&world, DELAY), None);
}

#[test]
fn wal_counts_as_a_recovery_point_even_if_the_leader_is_lost_with_the_node() {
    for was_archiving in [true, false] {
        let mut world = world(Some(BUCKET), &[], true);
        let targets = backups::wal_targets(&world.state, &key("db"), &world.row());
        let backlog = if was_archiving {
            WalBacklog::default()
        } else {
            backups::unknown_backlog(None, "no route")
        };
        let step = backups::update_wal_status(&world.row(), &targets, &backlog, None);
        apply_step(&mut world, step);
        world.now = world.now + Span::secs(3600);
        let step =
            backups::wal_status_of_silent_node(&world.state, &key("db"), &targets, None, world.now);
        apply_step(&mut world, step);
        world.apply(Command::NodeDown { node: host(0) });
        assert_eq!(begin(&world, DELAY).is_some(), was_archiving);
    }
}

#[test]
fn backups_left_on_the_lost_node_do_not_block_new_ones() {
    let mut world = world(None, &[BUCKET], false);
    world.request_backup();
    world.settle_backups(|task| matches!(task, BackupTask::Copy { .. }));
    world.apply(Command::NodeDown { node: host(0) });
    world.apply(begin(&world, DELAY).unwrap());
    for _ in 0..5 {
        world.run(1);
        let mut ids = world.ids;
        let decision = volume_moves::decide(&world.state, world.now, &mut || {
            ids += 1;
            id(1_000_000 + ids)
        });
        world.ids = ids;
        for command in decision.commands {
            world.apply(command);
        }
        world.settle_backups(|_| false);
    }
    world.request_backup();
    let done = world.settle_backups(|_| false);
    let new_node = world.state.volumes.values().next().unwrap().node;
    assert_ne!(new_node, host(0));
    let copy = BackupTask::Copy { to: BUCKET.into() };
    assert_eq!(
        done[..2],
        [(BackupTask::Backup, new_node), (copy, new_node)]
    );
}

#[test]
fn restored_cluster_fails_over_only_after_reading_the_repository() {
    let mut world = world(Some(BUCKET), &[], false);
    backups::rescan::begin(&mut world.state);
    world.apply(Command::NodeDown { node: host(0) });
    assert_eq!(begin(&world, DELAY), None);
    let unread = backups::rescan::unread(&world.state, &key("db")).remove(0);
    world.apply(unread.attempted(Some("access denied")));
    assert_eq!(begin(&world, DELAY), None);
    assert!(blocked(&world).unwrap().summary.contains("access denied"));
    world.apply(unread.attempted(None));
    assert!(begin(&world, DELAY).is_some());
}
