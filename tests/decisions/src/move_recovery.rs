//! Moves of a database with a WAL archive, while the cluster is being upgraded or a destination is down.

use optimus_common::RunId;
use optimus_common::backup::WalReplayEnd;
use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_core::volume_moves::{self, DEFAULT_DEADLINE, MoveRequest, plan_move};

use super::backup_destinations::{host, world_with};
use super::*;

/// Runs a database on `host-0`, with a backup on `host-2`.
fn world() -> World {
    let mut world = world_with(Some("node:host-2"), &[], |policy| {
        policy.continuous = Some(ContinuousDatabase::Postgres);
    });
    world.run(5);
    world.settle_backups(|_| false);
    world
}

fn volume(world: &World) -> VolumeKey {
    world.state.volumes.keys().next().unwrap().clone()
}

fn plan(world: &mut World, to: u128, source: VolumeSource) -> Result<VolumeMove, String> {
    let request = MoveRequest {
        id: RunId(world.next_id()),
        to: host(to),
        source,
        deadline: DEFAULT_DEADLINE,
    };
    plan_move(&world.state, &volume(world), request, world.now).map_err(|refused| refused.detail)
}

/// Runs a move to `host-1` whose agent reports `message`, and returns the move's result.
fn move_away(world: &mut World, source: VolumeSource, message: &str) -> String {
    let planned = plan(world, 1, source).unwrap();
    world.apply(Command::MoveVolume {
        key: volume(world),
        id: planned.id,
        step: VolumeMoveStep::Begin(Box::new(planned)),
    });
    for _ in 0..20 {
        world.run(1);
        let state = world.state.clone();
        for command in volume_moves::decide(&state, world.now, &mut || world.next_id()).commands {
            world.apply(command);
        }
        let row = world.row();
        let Some(run) = row.live().find(|run| run.task.is_restore_for_move()) else {
            continue;
        };
        let number = run.number;
        let outcome = BackupOutcome {
            message: message.to_owned(),
            ..BackupOutcome::default()
        };
        let steps = [
            BackupStep::EnterPhase {
                number,
                phase: BackupPhase::Working,
                node: host(1),
            },
            BackupStep::End {
                number,
                outcome: Ok(outcome),
                start: None,
            },
        ];
        for step in steps {
            world.apply(Command::Backup {
                key: key("db"),
                step,
            });
        }
    }
    let moved = &world.state.volume_moves[&volume(world)];
    assert_eq!(moved.phase, VolumeMovePhase::Succeeded, "{moved:?}");
    moved.result.clone()
}

#[test]
fn result_names_a_gap_that_did_not_fail_the_move() {
    let mut world = world();
    world.state.cluster.as_mut().unwrap().version = 7;
    let last = world.now + Span::secs(60);
    world.now = world.now + Span::secs(600);
    world.apply(Command::NodeDown { node: host(0) });
    let reached = WalReplayEnd {
        last: Some(last),
        missing: Some("000000010000000000000007".into()),
        ..WalReplayEnd::default()
    };
    let result = move_away(&mut world, VolumeSource::Backup, &reached.to_string());
    assert!(
        result.contains(&format!("is from {last} because a gap")),
        "{result}"
    );
}

#[test]
fn earlier_backups_leave_the_history_only_if_there_were_files_to_adopt() {
    for (message, remains) in [
        ("adopted", false),
        (optimus_common::backup::NOTHING_TO_ADOPT, true),
    ] {
        let mut world = world();
        let before = world.now;
        move_away(&mut world, VolumeSource::Target, message);
        assert_eq!(
            world.row().history().point_before(world.now).is_some(),
            remains
        );
        assert!(world.row().history().point_before(before).is_some());
    }
}

#[test]
fn outdated_files_are_not_adopted_while_they_cannot_get_a_new_history() {
    let mut world = world();
    move_away(&mut world, VolumeSource::Target, "adopted");
    assert_eq!(
        plan(&mut world, 0, VolumeSource::Target)
            .unwrap()
            .restores
            .len(),
        1
    );

    world.apply(Command::NodeDown { node: host(2) });
    let refused = plan(&mut world, 0, VolumeSource::Target).unwrap_err();
    assert!(refused.contains("whose node is down"), "{refused}");
}
