//! What happens before a restore changes anything: its checks, its fetch, and the verifications that it goes ahead of.

use optimus_common::RunId;
use optimus_common::backup::EXACT_RESTORES_ATTRIBUTE;
use optimus_core::backups;
use optimus_core::backups::drift::{self, DriftError};
use optimus_core::backups::versions;

use super::backups::{BackupHarness, policy};
use super::databases::{deploy, support_databases};
use super::*;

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
        before: None,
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

/// Sets the volumes that the first backup has, and returns that backup.
fn set_backed_up_volumes(world: &mut World, names: &[&str]) -> Arc<RecoveryPoint> {
    let row = Arc::make_mut(world.state.backups.get_mut(&key("db")).unwrap());
    Arc::make_mut(&mut row.points[0]).volumes =
        names.iter().map(|name| Name::new(*name).unwrap()).collect();
    row.points[0].clone()
}

#[test]
fn restore_replaces_an_unmounted_volume_only_by_name() {
    let (mut world, _) = backed_up();
    let both = set_backed_up_volumes(&mut world, &["data", "old"]);
    let old = set_backed_up_volumes(&mut world, &["old"]);
    let mut dump = set_backed_up_volumes(&mut world, &[]);
    Arc::make_mut(&mut dump).continuous = false;
    let paths = |point: &RecoveryPoint, named: &[String]| {
        drift::in_place_paths(&world.state, &key("db"), point, named)
    };
    assert_eq!(paths(&both, &[]).unwrap(), ["/data"]);
    assert!(matches!(paths(&old, &[]), Err(DriftError::Unmounted(_))));
    assert_eq!(paths(&old, &["/old".into()]).unwrap(), ["/old"]);
    assert_eq!(paths(&old, &["/old/f".into()]), Err(DriftError::NotAVolume));
    assert_eq!(paths(&dump, &[]), Err(DriftError::Dump));

    let warnings = |name: &str, point: &RecoveryPoint| {
        drift::volume_warnings(&world.state, &key(name), point, &["/data".into()]).join("; ")
    };
    assert!(warnings("db", &both).contains("volume old will not be restored"));
    assert!(warnings("db", &old).contains("volume data is not in this backup"));
    assert!(warnings("removed", &both).contains("/db, whose data will be replaced"));
}

#[test]
fn restore_fails_if_its_volume_is_unmounted_during_the_fetch() {
    let (mut world, snapshot) = backed_up();
    set_backed_up_volumes(&mut world, &["data"]);
    request_restore(&mut world, snapshot);
    world.deploy("db", spec());
    let step = backups::step_after_fetch(&world.state, &key("db"), 2).unwrap();
    assert!(
        matches!(&step, BackupStep::End { outcome: Err(error), .. } if error.message.contains("no longer mounts")),
        "{step:?}"
    );
}

#[test]
fn restore_does_not_cancel_a_rollout_that_began_during_the_fetch() {
    let (mut world, snapshot) = backed_up();
    request_restore(&mut world, snapshot);
    let mut changed = WorkloadSpec::clone(&world.state.release(&key("db"), 1).unwrap().spec);
    changed.backup = None;
    world.deploy("db", changed);
    let step = backups::step_after_fetch(&world.state, &key("db"), 2).unwrap();
    assert!(
        matches!(&step, BackupStep::End { outcome: Err(error), .. } if error.message.contains("is in progress")),
        "{step:?}"
    );
}

const DATABASE: &str = "[database.db]\nengine = 'postgres'\nversion = 17\n";

fn backed_up_database() -> (World, Arc<RecoveryPoint>) {
    let mut world = World::new(1);
    support_databases(&mut world, 0, &["process", "container"]);
    deploy(&mut world, DATABASE).unwrap();
    world.settle_backups(|_| false);
    world.run(5);
    let point = set_backed_up_volumes(&mut world, &["db-data"]);
    (world, point)
}

#[test]
fn backup_keeps_its_version_when_the_database_is_recreated_and_upgraded() {
    let (mut world, point) = backed_up_database();
    let db = key("db");
    world.apply(Command::RemoveWorkload { key: db.clone() });
    world.run(30);
    world.apply(Command::RemoveVolume {
        key: VolumeKey::of_database(&db).unwrap(),
        keeps_files: false,
    });
    deploy(&mut world, &DATABASE.replace("17", "15")).unwrap();
    let origin = drift::other_origin(&world.state, &db, &point)
        .unwrap()
        .clone();
    assert_eq!(origin.server.version, "17");
    let check = |in_place| versions::check_restore(&world.state, &db, &point, None, in_place);
    assert!(check(true).unwrap_err().to_string().contains("postgres 17"));
    assert_eq!(check(false), Ok(()));

    let server = DatabaseServer {
        version: "15".into(),
        image: None,
    };
    let upgraded = Upgrade {
        phase: UpgradePhase::Succeeded,
        since: world.now,
        from: server.clone(),
        to: origin.server,
        release: 1,
        error: None,
        old_data: None,
        former: vec![FormerServer {
            server,
            until: world.now,
        }],
    };
    world
        .state
        .databases
        .upgrades
        .insert(db.clone(), Arc::new(upgraded));
    assert_eq!(versions::former_server(&world.state, &db, &point), None);

    // Without the origin, the history suggests a version that the database does not run. Only the agent can check it.
    Arc::make_mut(world.state.backups.get_mut(&db).unwrap())
        .origins
        .clear();
    world.run(30);
    let upgraded = Arc::make_mut(world.state.databases.upgrades.get_mut(&db).unwrap());
    upgraded.former[0].server.version = "14".into();
    let check = |world: &World| versions::check_restore(&world.state, &db, &point, None, true);
    assert_eq!(check(&world), Err(versions::RestoreError::UnknownVersion));
    let node = Arc::make_mut(world.state.nodes.get_mut(&NodeId(id(100))).unwrap());
    node.facts
        .attributes
        .insert(EXACT_RESTORES_ATTRIBUTE.into(), "1".into());
    assert_eq!(check(&world), Ok(()));
}

#[test]
fn restore_does_not_pass_the_end_of_archiving() {
    for setting in ["backup.continuous = false", "backup = false"] {
        let (mut world, point) = backed_up_database();
        let check =
            |world: &World, at| drift::check_archiving(&world.state, &key("db"), &point, at);
        assert_eq!(check(&world, world.now), Ok(()));
        deploy(&mut world, &format!("{DATABASE}{setting}")).unwrap();
        let Err(DriftError::ArchivingOff(suggested)) = check(&world, world.now) else {
            panic!("the restore was accepted with {setting}");
        };
        assert_eq!(check(&world, suggested), Ok(()));

        deploy(&mut world, DATABASE).unwrap();
        assert_eq!(check(&world, world.now), Ok(()));
        world.settle_backups(|_| false);
        assert!(world.row().points.last().unwrap().at > suggested);
    }
}

fn has_base_backup(world: &World) -> bool {
    backups::wal_targets(&world.state, &key("db"), &world.row())[0]
        .base_backup
        .is_some()
}

#[test]
fn return_to_an_earlier_destination_takes_a_base_backup() {
    let (mut world, first) = backed_up_database();
    let at = world.now;
    let elsewhere = RecoveryPoint {
        snapshot: "elsewhere".into(),
        to: Some("/mnt/other".into()),
        at,
        reported_at: at,
        ..RecoveryPoint::clone(&first)
    };
    let row = Arc::make_mut(world.state.backups.get_mut(&key("db")).unwrap());
    row.points.push(Arc::new(elsewhere));
    assert!(!has_base_backup(&world));
    world.run(5);
    world.settle_backups(|_| false);
    assert!(has_base_backup(&world));
}

#[test]
fn backup_that_a_restore_abandoned_is_no_base_for_the_wal() {
    let (mut world, first) = backed_up_database();
    let at = world.now;
    let row = Arc::make_mut(world.state.backups.get_mut(&key("db")).unwrap());
    row.points.push(Arc::new(RecoveryPoint {
        snapshot: "abandoned".into(),
        at,
        reported_at: at,
        ..RecoveryPoint::clone(&first)
    }));
    let (backup, until) = (first.reported_at, first.at);
    row.begin_epoch(Epoch::new(
        at,
        vec![],
        EpochCause::Restored { backup, until },
    ));
    let named = backups::Deletion {
        ids: [first.snapshot.clone()].into(),
        keeps_copies: false,
    };
    let warnings = backups::deletion_warnings(&world.state, &key("db"), &world.row(), &named);
    assert!(warnings[0].contains("no remaining backup"), "{warnings:?}");

    let row = Arc::make_mut(world.state.backups.get_mut(&key("db")).unwrap());
    row.points.remove(0);
    assert!(!has_base_backup(&world));
    world.now = world.now + Span::secs(3600);
    world.settle_backups(|_| false);
    assert!(has_base_backup(&world));
}

impl World {
    /// Pauses the cluster, as a restore of its current state does.
    pub(super) fn hold_for_recovery(&mut self) {
        self.state.cluster = Some(Cluster {
            id: optimus_common::ClusterId(id(1)),
            created_at: self.now,
            ca_certificate: vec![],
            ca_key_sealed: vec![],
            version: Feature::FetchFirst.level(),
            authorities: Default::default(),
            recovery_hold: Some(RecoveryHold {
                since: self.now + Span::secs(1),
                ..RecoveryHold::default()
            }),
        });
    }
}

#[test]
fn resuming_a_restored_cluster_cancels_its_unfinished_restores() {
    let (mut world, snapshot) = backed_up();
    request_restore(&mut world, snapshot);
    world.hold_for_recovery();
    world.apply(Command::ResumeCluster);
    assert!(world.row().run(2).unwrap().cancelled);
}

#[test]
fn volume_cannot_be_removed_while_a_restore_replaces_it() {
    let (mut world, snapshot) = backed_up();
    set_backed_up_volumes(&mut world, &["data"]);
    request_restore(&mut world, snapshot);
    let step = backups::step_after_fetch(&world.state, &key("db"), 2).unwrap();
    apply(&mut world, step);
    world.apply(Command::RemoveWorkload { key: key("db") });
    world.run(10);
    let remove = Command::RemoveVolume {
        key: world.state.volumes.keys().next().unwrap().clone(),
        keeps_files: false,
    };
    let ApplyResult::Refused(refusal) = world.apply(remove.clone()) else {
        panic!("the volume was removed");
    };
    assert!(refusal.to_string().contains("a restore of"), "{refusal}");

    let start = DeploymentId(world.next_id());
    apply(&mut world, BackupStep::Cancel { number: 2, start });
    assert!(matches!(world.apply(remove), ApplyResult::Done { .. }));
}

#[test]
fn restore_goes_ahead_of_a_long_replication() {
    let (mut world, snapshot) = backed_up();
    let to = "/mnt/second".to_owned();
    request(&mut world, BackupTask::Copy { to });
    request_restore(&mut world, snapshot);
    let decide =
        |world: &World| backups::decide(&world.state, world.now, &mut || DeploymentId(id(9)));
    let early = decide(&world);
    assert_eq!((early.steps.len(), early.work.len()), (0, 1));
    let minute_later = world.now + Span::secs(60);
    assert!(early.wake_at.is_some_and(|at| at <= minute_later));
    world.now = minute_later;
    let steps = decide(&world).steps;
    assert!(
        matches!(steps[..], [(_, BackupStep::Cancel { number: 2, .. })]),
        "{steps:?}"
    );
}
