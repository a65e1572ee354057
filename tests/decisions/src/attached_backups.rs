//! Backups that were attached from another cluster: the pause until a restore, the choice of a backup, and retention.

use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_core::backups::{BackupPause, pause};

use super::backups::{BackupHarness, policy};
use super::*;

const BUCKET: &str = "s3://acme/optimus";

fn row(harness: &BackupHarness) -> &BackupRow {
    &harness.world.state.backups[&key("db")]
}

fn attached_count(harness: &BackupHarness) -> usize {
    let points = row(harness).points.iter();
    points.filter(|point| point.is_in(BUCKET)).count()
}

/// Attaches three backups to a workload that already has a newer one of its empty volume.
fn attached() -> BackupHarness {
    let mut short = policy();
    short.keep.last = 1;
    let mut harness = BackupHarness::new(short);
    harness.advance_hours(1);
    harness.request(BackupTask::Backup);
    let own = RecoveryPoint::clone(row(&harness).points.last().unwrap());
    let old = |age: u64| RecoveryPoint {
        snapshot: format!("old-{age}"),
        at: own.at - Span::secs(age),
        to: Some(BUCKET.into()),
        volumes: vec![Name::new("data").unwrap()],
        ..own.clone()
    };
    let import = BackupImport {
        to: BUCKET.into(),
        points: vec![old(10), old(20), old(30)],
        rewinds: vec![],
        last_number: 40,
        wal_until: None,
        suspect: Default::default(),
    };
    let next_id = row(&harness).next_id(&key("db"));
    harness.world.now = harness.world.now + Span::secs(1);
    for _ in 0..2 {
        let step = BackupStep::Import(import.clone());
        harness.world.apply(Command::Backup {
            key: key("db"),
            step,
        });
    }
    assert_eq!((attached_count(&harness), row(&harness).newest), (3, 40));
    assert_ne!(row(&harness).next_id(&key("db")), next_id);
    harness
}

#[test]
fn nothing_runs_and_only_attached_backups_are_selected_until_a_restore() {
    let mut harness = attached();
    harness.advance_hours(72);
    let row = row(&harness);
    assert_eq!(row.newest, 40);
    assert_eq!(
        row.history()
            .point_before(harness.world.now)
            .unwrap()
            .snapshot,
        "old-10"
    );
    assert_eq!(row.current_points().next_back().unwrap().snapshot, "old-10");
    let paused = pause(&harness.world.state, &key("db"));
    assert_eq!(paused, Some(BackupPause::AwaitingRestore { has_wal: true }));
}

#[test]
fn attached_backups_outlast_the_policy_for_thirty_days() {
    let mut harness = attached();
    harness.request(BackupTask::Backup);
    assert_eq!(pause(&harness.world.state, &key("db")), None);
    harness.advance_hours(29 * 24);
    assert_eq!(attached_count(&harness), 3);
    harness.advance_hours(7 * 24);
    assert_eq!(attached_count(&harness), 0);
}

fn assert_awaits_restore(row: &BackupRow, now: Timestamp) {
    assert!(row.awaits_restore());
    assert_eq!(row.newest, 40);
    assert_eq!(row.current_points().next_back().unwrap().snapshot, "old-10");
    let point = row.history().point_before(now).unwrap();
    assert_eq!(point.snapshot, "old-10");
    assert_eq!(row.history().lineage(point, now), Lineage::Ancestor);
    let mut state = State::default();
    state
        .backups
        .insert(key("db"), std::sync::Arc::new(row.clone()));
    assert_eq!(
        optimus_core::backups::planner::describe_removal(&state, &key("db"), point),
        None
    );
}

#[test]
fn volume_move_does_not_back_up_an_unrestored_database() {
    let mut harness = attached();
    let world = &mut harness.world;
    world.run(20);
    let (release, _) = optimus_core::backups::policy(&world.state, &key("db")).unwrap();
    let mut archiving = WorkloadSpec::clone(&release.spec);
    archiving.backup.as_mut().unwrap().continuous = Some(ContinuousDatabase::Postgres);
    world.deploy("db", archiving);
    world.run(20);
    let volume = Volume::clone(world.state.volumes.values().next().unwrap());
    let id = optimus_common::RunId(world.next_id());
    let moving = VolumeMove {
        id,
        volumes: vec![volume.key.name.clone()],
        from: volume.node,
        to: volume.node,
        source: VolumeSource::Target,
        phase: VolumeMovePhase::Starting,
        restores: vec![],
        run: None,
        earlier_runs: vec![],
        data_loss: None,
        started_at: world.now,
        since: world.now,
        deadline: world.now + Span::secs(60),
        result: String::new(),
        failover: None,
    };
    world
        .state
        .volume_moves
        .insert(volume.key.clone(), Arc::new(moving));
    world.apply(Command::MoveVolume {
        key: volume.key.clone(),
        id,
        step: VolumeMoveStep::Succeed {
            result: "was moved".into(),
        },
    });
    assert_eq!(
        world.state.volume_moves[&volume.key].phase,
        VolumeMovePhase::Succeeded
    );
    harness.advance_hours(1);
    assert_awaits_restore(row(&harness), harness.world.now);
}

#[test]
fn backup_that_was_due_before_the_attachment_does_not_start() {
    let mut harness = attached();
    let step = BackupStep::Due {
        at: harness.world.now,
        id: optimus_common::RunId(harness.world.next_id()),
        start: true,
        next: None,
    };
    harness.world.apply(Command::Backup {
        key: key("db"),
        step,
    });
    assert_awaits_restore(row(&harness), harness.world.now);
}

#[test]
fn removing_the_empty_volume_keeps_attached_backups_selected() {
    let harness = attached();
    let now = harness.world.now;
    let removed = row(&harness).with_removed_volume(&Name::new("data").unwrap(), now, true);
    assert_awaits_restore(&removed.unwrap(), now + Span::secs(60));
}

#[test]
fn attaching_again_pauses_a_rehearsal_whose_data_is_outdated_or_gone() {
    for (has_newer_wal, is_removed) in [(false, false), (true, false), (false, true)] {
        let mut harness = attached();
        let now = harness.world.now;
        let restored = Arc::make_mut(harness.world.state.backups.get_mut(&key("db")).unwrap());
        restored.attached.as_mut().unwrap().resumed_at = Some(now);
        if is_removed {
            restored
                .removed_volumes
                .insert(Name::new("data").unwrap(), now);
        }
        let import = BackupImport {
            to: BUCKET.into(),
            points: vec![RecoveryPoint::clone(&restored.points[2])],
            rewinds: vec![],
            last_number: 40,
            wal_until: has_newer_wal.then_some(now),
            suspect: Default::default(),
        };
        harness.world.apply(Command::Backup {
            key: key("db"),
            step: BackupStep::Import(import),
        });
        assert_eq!(row(&harness).awaits_restore(), has_newer_wal || is_removed);
        assert_eq!(attached_count(&harness), 3);
    }
}

/// Attaches a backup that is newer than all others.
fn attach_newer(harness: &mut BackupHarness, rewinds: Vec<Rewind>) {
    let point = RecoveryPoint {
        snapshot: "newer".into(),
        at: harness.world.now,
        to: Some("s3://acme/primary".into()),
        ..RecoveryPoint::clone(&row(harness).points[0])
    };
    let import = BackupImport {
        to: "s3://acme/primary".into(),
        points: vec![point],
        rewinds,
        last_number: 40,
        wal_until: None,
        suspect: Default::default(),
    };
    harness.world.apply(Command::Backup {
        key: key("db"),
        step: BackupStep::Import(import),
    });
}

fn plan_mixed_restore(harness: &mut BackupHarness) {
    let plan = PlannedRestore {
        snapshot: "old-10".into(),
        until: None,
        planned_at: harness.world.now,
        is_mixed: true,
    };
    let row = harness.world.state.backups.get_mut(&key("db")).unwrap();
    Arc::make_mut(row).planned_restore = Some(plan);
}

#[test]
fn newer_destination_replaces_the_choice_of_an_incomplete_stack_restore() {
    let mut harness = attached();
    plan_mixed_restore(&mut harness);
    attach_newer(&mut harness, vec![]);
    assert_eq!(row(&harness).planned_restore, None);
    assert!(row(&harness).awaits_restore());
}

#[test]
fn first_backup_waits_an_hour_for_the_rest_of_a_stack_restore() {
    let mut harness = attached();
    let now = harness.world.now;
    let restored = Arc::make_mut(harness.world.state.backups.get_mut(&key("db")).unwrap());
    restored.attached.as_mut().unwrap().resumed_at = Some(now);
    plan_mixed_restore(&mut harness);
    let starts_backup = |now| {
        let steps =
            optimus_core::backups::decide(&harness.world.state, now, &mut || DeploymentId(id(9)))
                .steps;
        steps.iter().any(|(_, step)| {
            matches!(
                step,
                BackupStep::Request {
                    task: BackupTask::Backup,
                    ..
                }
            )
        })
    };
    assert!(!starts_backup(now));
    assert!(starts_backup(now + Span::secs(3600)));
}

#[test]
fn replay_warns_of_a_restore_by_the_other_cluster() {
    let mut harness = attached();
    let base = row(&harness).points[0].clone();
    let rewind = Rewind {
        to: base.at,
        at: harness.world.now + Span::secs(1),
    };
    attach_newer(&mut harness, vec![rewind]);
    let warnings = |at| {
        let (state, reached) = (&harness.world.state, Default::default());
        optimus_core::backups::planner::restore_losses(
            state,
            &key("db"),
            &base,
            Some(at),
            Some(&reached),
            true,
        )
        .join("; ")
    };
    assert!(
        warnings(rewind.at).contains("`--backup newer`"),
        "{}",
        warnings(rewind.at)
    );
    assert!(!warnings(base.at).contains("the other cluster"));
}
