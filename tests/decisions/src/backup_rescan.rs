//! The search for the backups that a restored cluster state lacks.

use optimus_common::backup::{Catalog, CatalogSnapshot, WorkloadCatalog};
use optimus_common::model::volumes::VolumeSource;
use optimus_core::backups::{pause, rescan};
use optimus_core::volume_moves::{DEFAULT_DEADLINE, MoveRequest, plan_move};

use super::backup_failures::problem;
use super::backups::{BackupHarness, policy};
use super::*;

/// Returns a restored cluster that knows one backup on the node `spare`, and has lost the node with the volume.
fn restored() -> World {
    let mut remote = policy();
    let to = Some("node:spare".to_owned());
    remote.to.clone_from(&to);
    let mut harness = BackupHarness::new(remote);
    let lost = NodeId(id(100));
    let state = &mut harness.world.state;
    let spare = Node {
        id: NodeId(id(101)),
        facts: facts("spare"),
        ..Node::clone(&state.nodes[&lost])
    };
    state.nodes.insert(spare.id, Arc::new(spare));
    harness.request(BackupTask::Backup);
    let mut world = harness.world;
    let row = Arc::make_mut(world.state.backups.get_mut(&key("db")).unwrap());
    let point = Arc::make_mut(&mut row.points[0]);
    point.to = to;
    point.volumes = vec![Name::new("data").unwrap()];
    let lost_id = row.next_id(&key("db"));
    rescan::begin(&mut world.state);
    world.state = State::from_bytes(&world.state.to_bytes()).unwrap();
    assert_ne!(world.state.backups[&key("db")].next_id(&key("db")), lost_id);
    world.now = world.now + Span::secs(60);
    world.apply(Command::NodeDown { node: lost });
    world
}

/// Returns the description of a move from a backup, or the reason why it is refused.
fn preview_move(world: &World) -> Result<String, String> {
    let request = MoveRequest {
        id: optimus_common::RunId(id(7)),
        to: NodeId(id(101)),
        source: VolumeSource::Backup,
        deadline: DEFAULT_DEADLINE,
    };
    let volume = world.state.volumes.keys().next().unwrap();
    plan_move(&world.state, volume, request, world.now)
        .map(|planned| planned.data_loss.unwrap())
        .map_err(|refused| refused.detail)
}

#[test]
fn move_waits_for_the_rescan_and_uses_the_newer_backup() {
    let mut world = restored();
    assert!(preview_move(&world).unwrap_err().contains("is being read"));
    let at = world.now - Span::secs(10);
    let newer = WorkloadCatalog {
        snapshots: vec![CatalogSnapshot {
            id: "newer".into(),
            at,
            entries: vec!["data".into()],
            files: 1,
            bytes: 1,
            stored_bytes: 1,
            copy_of: None,
            suspect: false,
        }],
        ..WorkloadCatalog::default()
    };
    let catalog = Catalog {
        salt: String::new(),
        workloads: ["db", "later"]
            .map(|name| (key(name).workload, newer.clone()))
            .into(),
        omitted: 0,
        is_wal_unreadable: false,
    };
    let unread = rescan::unread(&world.state, &key("db")).remove(0);
    // A new leader may repeat the commands.
    let commands = unread.record(&world.state, &catalog);
    for command in commands.iter().chain(&commands) {
        world.apply(command.clone());
    }
    let preview = preview_move(&world).unwrap();
    assert!(preview.contains(&format!("backup of {at}")), "{preview}");
    assert!(rescan::unread(&world.state, &key("db")).is_empty());
    assert_eq!(pause(&world.state, &key("db")), None);
    let counts = ["db", "later"].map(|name| world.state.backups[&key(name)].points.len());
    assert_eq!(counts, [2, 1]);
}

/// Records copies that the restored state lacks, the newest first: each with its ID, age and whether it is suspect.
fn find_backups(world: &mut World, found: &[(&str, u64, bool)]) {
    let snapshot = |&(id, age, suspect): &(&str, u64, bool)| CatalogSnapshot {
        id: id.into(),
        at: world.now - Span::secs(age),
        entries: vec!["data".into()],
        files: 1,
        bytes: 1,
        stored_bytes: 1,
        copy_of: Some(format!("{id} original")),
        suspect,
    };
    let found = WorkloadCatalog {
        snapshots: found.iter().map(snapshot).collect(),
        ..WorkloadCatalog::default()
    };
    let catalog = Catalog {
        salt: String::new(),
        workloads: [(key("db").workload, found)].into(),
        omitted: 0,
        is_wal_unreadable: false,
    };
    let unread = rescan::unread(&world.state, &key("db")).remove(0);
    for command in unread.record(&world.state, &catalog) {
        world.apply(command);
    }
}

fn has_partial_data(world: &World) -> bool {
    let row = &world.state.backups[&key("db")];
    optimus_core::backups::has_partial_data(&world.state, &key("db"), row, world.now)
}

#[test]
fn rescan_finds_an_incomplete_restore_that_lasts_until_the_data_is_accepted() {
    let mut world = restored();
    find_backups(&mut world, &[("partial", 10, true), ("sound", 20, false)]);
    let found = problem(&world, "restore_incomplete").unwrap();
    assert!(found.next_step.contains("--backup sound"), "{found:?}");
    assert!(has_partial_data(&world));
    let id = optimus_common::RunId(world.next_id());
    world.apply(Command::Backup {
        key: key("db"),
        step: BackupStep::AcceptData { id },
    });
    assert_eq!(problem(&world, "restore_incomplete"), None);
    assert!(!has_partial_data(&world));
}

#[test]
fn sound_backup_shows_that_a_failed_load_was_repeated() {
    let mut world = restored();
    let row = Arc::make_mut(world.state.backups.get_mut(&key("db")).unwrap());
    let run = Arc::make_mut(&mut row.runs[0]);
    run.task = BackupTask::Restore {
        snapshot: row.points[0].snapshot.clone(),
        paths: vec![],
        in_place: true,
        until: None,
        into: None,
        on: None,
        before: None,
    };
    run.phase = BackupPhase::Failed;
    run.message = optimus_common::backup::PARTLY_LOADED.to_owned();
    assert!(has_partial_data(&world));
    find_backups(&mut world, &[("sound", 10, false), ("partial", 20, true)]);
    assert_eq!(problem(&world, "restore_incomplete"), None);
    assert!(!has_partial_data(&world));
}

/// Replaces the node `spare` with a new node of the same name. Returns the catalog of the old node.
fn replace_storage_node(world: &mut World) -> Catalog {
    world.apply(rescan::command(
        &key("db"),
        optimus_core::state::RescanStep::Finished,
    ));
    let old = NodeId(id(101));
    let new = Node {
        id: NodeId(id(102)),
        joined_at: world.now,
        ..Node::clone(&world.state.nodes[&old])
    };
    world.apply(Command::RemoveNode { node: old });
    assert!(rescan::unconfirmed(&world.state, &key("db")).is_empty());
    world.state.insert_node(new);
    world.state = State::from_bytes(&world.state.to_bytes()).unwrap();
    let point = &world.state.backups[&key("db")].points[0];
    let found = WorkloadCatalog {
        snapshots: vec![CatalogSnapshot {
            id: point.snapshot.clone(),
            at: point.at,
            entries: vec!["data".into()],
            files: 1,
            bytes: 1,
            stored_bytes: 1,
            copy_of: None,
            suspect: false,
        }],
        ..WorkloadCatalog::default()
    };
    Catalog {
        salt: String::new(),
        workloads: [(key("db").workload, found)].into(),
        omitted: 0,
        is_wal_unreadable: false,
    }
}

/// Records the catalog of the new storage node, or that it has no repository. Returns the number of backups.
fn read_replacement(world: &mut World, catalog: Option<&Catalog>) -> usize {
    let repository = rescan::unconfirmed(&world.state, &key("db")).remove(0);
    let commands = match catalog {
        Some(catalog) => repository.record(&world.state, catalog),
        None => repository.record_absence(&world.state),
    };
    for command in commands {
        world.apply(command);
    }
    world.state.backups[&key("db")].points.len()
}

#[test]
fn storage_node_that_rejoins_with_its_repository_keeps_its_backups() {
    let mut world = restored();
    let before = world.state.backups[&key("db")].points.clone();
    let catalog = replace_storage_node(&mut world);
    read_replacement(&mut world, Some(&catalog));
    assert_eq!(world.state.backups[&key("db")].points, before);
    assert!(rescan::unconfirmed(&world.state, &key("db")).is_empty());
}

#[test]
fn backups_on_a_reinstalled_node_do_not_count_until_its_disk_returns() {
    let mut world = restored();
    let catalog = replace_storage_node(&mut world);
    assert_eq!(read_replacement(&mut world, None), 0);
    let repository = rescan::unconfirmed(&world.state, &key("db")).remove(0);
    assert!(repository.describe().contains("has no repository"));
    assert!(repository.record_absence(&world.state).is_empty());
    assert_eq!(read_replacement(&mut world, Some(&catalog)), 1);
}

#[test]
fn backups_that_the_new_repository_lacks_are_dropped() {
    let mut world = restored();
    let mut catalog = replace_storage_node(&mut world);
    catalog.workloads.clear();
    assert_eq!(read_replacement(&mut world, Some(&catalog)), 0);
}

#[test]
fn move_warns_of_a_repository_that_cannot_be_read() {
    let mut world = restored();
    let unread = rescan::unread(&world.state, &key("db")).remove(0);
    world.apply(unread.attempted(Some("permission denied")));
    let preview = preview_move(&world).unwrap();
    assert!(
        preview.contains("may have newer backups") && preview.contains("permission denied"),
        "{preview}"
    );
}

#[test]
fn paused_cluster_does_not_advise_a_move_from_a_backup() {
    let mut world = restored();
    world.hold_for_recovery();
    let row = world.state.workload(&key("db")).unwrap();
    let found = optimus_insight::problems::of_workload(&world.state, None, row, world.now);
    let advice = format!("{found:?}");
    assert!(
        advice.contains("cluster resume") && !advice.contains("--from-backup"),
        "{advice}"
    );
}
