//! The parts of the planner that the simulation of data does not reach: older clusters, shared volumes, clocks and limits.

use optimus_common::RunId;
use optimus_core::backups::planner::{
    Outage, Warning, plan_recovery, plan_restore, plan_stack_restore,
};

use super::backup_destinations::{host, name, world_with};
use super::*;

/// Returns a cluster whose stopped workload has two backups on `host-2`, with their IDs.
fn backed_up_twice(version: u32) -> (World, [String; 2]) {
    let mut world = world_with(Some("node:host-2"), &[], |policy| policy.keep.last = 10);
    world.state.cluster.as_mut().unwrap().version = version;
    world.state.backups.clear();
    world.run(5);
    world.apply(Command::StopWorkload { key: key("db") });
    let ids = [(); 2].map(|()| {
        world.run(100);
        world.request_backup();
        world.settle_backups(|_| false);
        world.row().points.last().unwrap().snapshot.clone()
    });
    (world, ids)
}

fn restore(world: &mut World, snapshot: &str) {
    world.run(100);
    let step = BackupStep::Request {
        id: RunId(world.next_id()),
        task: BackupTask::Restore {
            snapshot: snapshot.to_owned(),
            paths: vec![],
            in_place: true,
            until: None,
            into: None,
            on: None,
            before: None,
        },
        trigger: Trigger::Request,
    };
    let key = key("db");
    world.apply(Command::Backup { key, step });
    world.settle_backups(|_| false);
}

fn edit_row(world: &mut World, edit: impl FnOnce(&mut BackupRow)) {
    edit(Arc::make_mut(
        world.state.backups.get_mut(&key("db")).unwrap(),
    ));
}

/// Returns the backup that a move would restore, and its warnings.
fn selected(world: &World) -> (String, Vec<Warning>) {
    let volume = world.state.volumes.keys().next().unwrap();
    let (node, at) = (host(0), world.now);
    let found = plan_recovery(&world.state, volume, Outage { node, at }, None).unwrap();
    (found.point.snapshot.clone(), found.warnings)
}

#[test]
fn restores_of_an_older_cluster_count_before_and_after_its_upgrade() {
    let (mut world, [a, b]) = backed_up_twice(8);
    restore(&mut world, &a);
    let (id, warnings) = selected(&world);
    assert_eq!(id, a);
    assert!(matches!(
        warnings[..],
        [Warning::Skipped {
            is_inferred: true,
            ..
        }]
    ));
    restore(&mut world, &b);
    assert_eq!((world.row().rewinds.len(), &world.row().epochs), (2, &None));
    assert_eq!(selected(&world), (b.clone(), vec![]));

    world.state.cluster.as_mut().unwrap().version = 9;
    world.request_backup();
    assert_eq!(
        (world.row().rewinds.len(), world.row().restores().count()),
        (0, 2)
    );
    assert_eq!(selected(&world), (b, vec![]));
}

#[test]
fn history_does_not_depend_on_the_clock_of_a_node() {
    for version in [8, 9] {
        let (mut world, [a, b]) = backed_up_twice(version);
        edit_row(&mut world, |row| {
            for point in row.points.iter_mut().map(Arc::make_mut) {
                point.at = point.at + Span::secs(3600);
            }
        });
        for id in [&a, &b, &a] {
            restore(&mut world, id);
            assert_eq!(selected(&world).0, *id, "version {version}");
        }
    }
}

#[test]
fn restore_of_a_shared_volume_abandons_the_backups_of_its_other_users() {
    let (mut world, [a, _]) = backed_up_twice(9);
    let other = world.row();
    world.state.backups.insert(key("sidecar"), other);
    restore(&mut world, &a);
    assert_eq!(selected(&world).0, a);
    let (sidecar, request) = (key("sidecar"), Default::default());
    let plan = plan_restore(&world.state, &sidecar, &request, world.now).unwrap();
    assert_eq!(plan.point.snapshot, a);
    assert!(matches!(plan.warnings[..], [Warning::Skipped { .. }]));
    let points = &world.state.backups[&sidecar].points;
    let listed =
        |point: &Arc<RecoveryPoint>| view::recovery_point(&world.state, &sidecar, point).abandoned;
    assert_eq!(Vec::from_iter(points.iter().map(listed)), [false, true]);
}

#[test]
fn move_skips_a_backup_without_a_database_and_warns_of_a_suspect_one() {
    let (mut world, [a, b]) = backed_up_twice(9);
    edit_row(&mut world, |row| row.suspect = [b.clone()].into());
    assert_eq!(selected(&world), (b.clone(), vec![Warning::Suspect]));
    edit_row(&mut world, |row| row.unusable = [b].into());
    assert_eq!(selected(&world), (a, vec![]));
}

#[test]
fn abandoned_backup_stays_abandoned_when_its_epoch_is_dropped() {
    let (mut world, [a, _]) = backed_up_twice(9);
    restore(&mut world, &a);
    let mut row = BackupRow::clone(&world.row());
    for second in 1..1000 {
        let began = world.now + Span::secs(second);
        row.begin_epoch(Epoch::new(began, vec![], EpochCause::Adopted));
    }
    assert!(row.epochs.as_ref().unwrap().len() <= 500);
    assert!(!row.history().is_current(row.points.last().unwrap()));
}

/// Returns the workload and the paths of each step of a stack restore, after `db` has been given a removed sibling.
fn stack_steps(mounted: &[&str], of_db: &[&str], of_removed: &[&str]) -> Vec<String> {
    let (mut world, _) = backed_up_twice(9);
    let names = |list: &[&str]| Vec::from_iter(list.iter().map(|volume| name(volume)));
    let mut spec = WorkloadSpec::clone(
        &optimus_core::backups::policy(&world.state, &key("db"))
            .unwrap()
            .0
            .spec,
    );
    spec.placement.volumes = names(mounted);
    let deployed = world.deploy("db", spec);
    assert!(!matches!(deployed, ApplyResult::Refused(_)), "{deployed:?}");
    let row = world.row();
    for (workload, volumes, later) in [("db", of_db, 0), ("removed", of_removed, 10)] {
        let mut row = BackupRow::clone(&row);
        for point in row.points.iter_mut().map(Arc::make_mut) {
            point.volumes = names(volumes);
            point.at = point.at + Span::secs(later);
        }
        world.state.backups.insert(key(workload), Arc::new(row));
    }
    let stack = EnvironmentKey {
        project: name("shop"),
        environment: name("dev"),
    };
    let plan = plan_stack_restore(&world.state, &stack, None, world.now).unwrap();
    let steps = plan.steps.iter();
    steps
        .map(|step| format!("{} {:?}", step.workload, step.paths))
        .collect()
}

#[test]
fn stack_restore_prefers_the_owner_to_the_newer_backup_of_a_removed_workload() {
    assert_eq!(stack_steps(&["data"], &["data"], &["data"]), ["db []"]);
    assert_eq!(
        stack_steps(&["data", "files"], &["data"], &["data", "files"]),
        [r#"removed ["/data", "/files"]"#, "db []"]
    );
}

#[test]
fn stack_restore_leaves_out_the_volumes_that_nothing_mounts() {
    assert_eq!(
        stack_steps(&["data", "files"], &["data", "old"], &["files", "old"]),
        [r#"removed ["/files"]"#, "db []"]
    );
}

#[test]
fn time_before_a_rename_names_the_workload_with_earlier_backups() {
    let (mut world, _) = backed_up_twice(LEVEL);
    let at = world.row().points[0].at;
    world.state.backups.insert(key("old"), world.row());
    edit_row(&mut world, |row| drop(row.points.remove(0)));
    let request = optimus_api_types::v1::RestoreRequest {
        at: Some(at),
        ..Default::default()
    };
    let renamed = key("db");
    let hint = plan_restore(&world.state, &renamed, &request, world.now)
        .unwrap_err()
        .hint()
        .unwrap();
    assert!(hint.starts_with("old has earlier backups"), "{hint}");
}

#[test]
fn restore_without_a_target_never_drops_archived_changes() {
    use optimus_api_types::v1::RestoreRequest;
    use optimus_core::backups::planner::{AmbiguousRestore, plan_requested_restore};

    for has_wal in [true, false] {
        let (mut world, [_, newest]) = backed_up_twice(LEVEL);
        edit_row(&mut world, |row| {
            for point in &mut row.points {
                Arc::make_mut(point).continuous = has_wal;
            }
        });
        world.run(100);
        let db = key("db");
        let plan = |beside: bool, backup: Option<&String>, paths: &[&str]| {
            let mut request = RestoreRequest {
                beside,
                backup: backup.cloned(),
                paths: paths.iter().map(ToString::to_string).collect(),
                ..RestoreRequest::default()
            };
            let plan = plan_requested_restore(&world.state, &db, &mut request, world.now).unwrap();
            assert_eq!(plan.point.snapshot, newest);
            (request.at, plan.ambiguity.map(|(error, _)| error))
        };
        assert_eq!(plan(true, None, &[]), (has_wal.then_some(world.now), None));
        let refusal = has_wal.then_some(AmbiguousRestore::ArchivedChanges);
        assert_eq!(plan(false, None, &[]), (None, refusal));
        assert_eq!(plan(true, None, &["/data/file"]), (None, None));
        for beside in [true, false] {
            assert_eq!(plan(beside, Some(&newest), &[]), (None, None));
        }
    }
}
