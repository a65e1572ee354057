//! What happens before a restore changes anything: its fetch, and the verifications that it goes ahead of.

use optimus_common::RunId;
use optimus_common::backup::EXACT_RESTORES_ATTRIBUTE;

use super::backups::{BackupHarness, policy};
use super::*;
use crate::backups;

/// Returns a running workload with a backup, on a node with a current agent, and the backup's ID.
fn backed_up() -> (World, String) {
    let mut harness = BackupHarness::new(policy());
    harness.request(BackupTask::Backup);
    let mut world = harness.world;
    let node = world.state.nodes.values().next().unwrap().clone();
    let mut facts = node.facts.clone();
    facts
        .attributes
        .insert(EXACT_RESTORES_ATTRIBUTE.to_owned(), "1".to_owned());
    world.apply(Command::NodeUp {
        node: node.id,
        facts,
    });
    let snapshot = world.state.backups[&key("db")].points[0].snapshot.clone();
    (world, snapshot)
}

/// Applies a step, and then those that the leader decides.
fn apply(world: &mut World, step: BackupStep) {
    let mut steps = vec![(key("db"), step)];
    while !steps.is_empty() {
        for (key, step) in steps {
            world.apply(Command::Backup { key, step });
        }
        steps = backups::decide(&world.state, world.now, &mut || DeploymentId(id(9))).steps;
    }
}

fn request(world: &mut World, task: BackupTask) {
    let step = BackupStep::Request {
        id: RunId(world.next_id()),
        task,
        trigger: Trigger::Request,
    };
    apply(world, step);
}

fn request_restore(world: &mut World, snapshot: String) {
    let task = BackupTask::Restore {
        snapshot,
        paths: vec![],
        in_place: true,
        until: None,
        into: None,
        on: None,
    };
    request(world, task);
}

/// Returns the phase of a run, and whether the workload is stopped.
fn progress(world: &World, number: u64) -> (BackupPhase, bool) {
    let run = world.state.backups[&key("db")].run(number).unwrap();
    (run.phase, world.state.workload(&key("db")).unwrap().stopped)
}

#[test]
fn workload_stops_only_after_a_fetch_that_was_not_cancelled() {
    let (mut world, snapshot) = backed_up();
    request_restore(&mut world, snapshot.clone());
    assert_eq!(progress(&world, 2), (BackupPhase::Fetching, false));
    let outdated = backups::step_after_fetch(&world.state, &key("db"), 2).unwrap();
    let start = DeploymentId(world.next_id());
    apply(&mut world, BackupStep::Cancel { number: 2, start });
    apply(&mut world, outdated);
    assert_eq!(progress(&world, 2), (BackupPhase::Fetching, false));
    let step = backups::step_after_fetch(&world.state, &key("db"), 2).unwrap();
    apply(&mut world, step);
    assert_eq!(progress(&world, 2), (BackupPhase::Cancelled, false));

    request_restore(&mut world, snapshot);
    let step = backups::step_after_fetch(&world.state, &key("db"), 3).unwrap();
    apply(&mut world, step);
    assert_eq!(progress(&world, 3), (BackupPhase::Stopping, true));
}

#[test]
fn restore_goes_ahead_of_restore_tests() {
    let (mut world, snapshot) = backed_up();
    for _ in 0..2 {
        let snapshot = snapshot.clone();
        request(&mut world, BackupTask::Drill { snapshot });
    }
    request_restore(&mut world, snapshot);
    assert!(world.state.backups[&key("db")].run(2).unwrap().cancelled);
    let end = BackupStep::End {
        number: 2,
        outcome: Err("cancelled".into()),
        start: None,
    };
    apply(&mut world, end);
    assert_eq!(
        [2, 3, 4].map(|number| progress(&world, number).0),
        [
            BackupPhase::Cancelled,
            BackupPhase::Waiting,
            BackupPhase::Fetching
        ]
    );
    assert!(
        world.state.backups[&key("db")].drilled.is_empty(),
        "the cancelled test must stay due"
    );
}
