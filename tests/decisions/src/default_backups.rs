//! Volumes are backed up without a setting, and copied to another node.

use optimus_common::preview::PREVIEW_LABEL;
use optimus_common::spec::backup::NO_BACKUP_LABEL;
use optimus_core::backups::{freeze_limit, policy};

use super::backup_destinations::{BUCKET, host, world_with};
use super::databases::problem_codes;
use super::*;

const HOUR: Span = Span::secs(3600);

/// Returns a cluster of three nodes with disks. The workload `db` has a volume on the first, and no backup settings.
fn world(edit: impl FnOnce(&mut WorkloadSpec)) -> World {
    let mut world = world_with(None, &[], |_| ());
    for n in 0..3 {
        let mut facts = world.state.nodes[&host(n)].facts.clone();
        facts.disk = Bytes((10 + n as u64) << 30);
        world.apply(Command::NodeUp {
            node: host(n),
            facts,
        });
    }
    let mut spec = world.state.target_spec_of(&key("db")).unwrap().clone();
    spec.backup = None;
    edit(&mut spec);
    world.deploy("db", spec);
    world.run(30);
    world
}

/// Lets time pass, and returns the backups and copies that follow.
fn wait(world: &mut World, span: Span) -> Vec<BackupTask> {
    world.now = world.now + span;
    let tasks = world
        .settle_backups(|_| false)
        .into_iter()
        .map(|(task, _)| task);
    Vec::from_iter(
        tasks.filter(|task| matches!(task, BackupTask::Backup | BackupTask::Copy { .. })),
    )
}

fn backup_and_copy(to: &str) -> [BackupTask; 2] {
    [BackupTask::Backup, BackupTask::Copy { to: to.to_owned() }]
}

#[test]
fn volume_is_backed_up_daily_and_copied_to_the_largest_other_node() {
    let mut world = world(|_| ());
    assert_eq!(wait(&mut world, Span(0)), []);
    assert!(!problem_codes(&world, "db").contains(&"backup_missing".to_owned()));
    assert_eq!(
        wait(&mut world, Span::secs(600)),
        backup_and_copy("node:host-2")
    );
    for _ in 0..3 {
        assert_eq!(
            wait(&mut world, Span(25 * HOUR.0)),
            backup_and_copy("node:host-2")
        );
    }
    let loaded = State::from_bytes(&world.state.to_bytes()).unwrap();
    assert_eq!(
        policy(&loaded, &key("db")),
        policy(&world.state, &key("db"))
    );
}

#[test]
fn copies_stay_on_their_node_until_it_is_removed() {
    let mut world = world(|_| ());
    wait(&mut world, HOUR);
    world.apply(Command::NodeDown { node: host(2) });
    wait(&mut world, HOUR);
    assert_eq!(world.row().default_copy.as_deref(), Some("node:host-2"));
    world.apply(Command::RemoveNode { node: host(2) });
    assert!(wait(&mut world, HOUR).contains(&BackupTask::Copy {
        to: "node:host-1".into()
    }));
}

#[test]
fn previews_and_workloads_that_decline_are_not_backed_up() {
    for label in [PREVIEW_LABEL, NO_BACKUP_LABEL] {
        let mut world = world(|spec| drop(spec.labels.insert(label.to_owned(), "1".to_owned())));
        wait(&mut world, HOUR);
        assert_eq!(wait(&mut world, Span(25 * HOUR.0)), [], "{label}");
    }
}

#[test]
fn own_destination_gets_the_schedule_and_no_further_copy() {
    let mut world = world(|spec| spec.backup.get_or_insert_default().to = Some(BUCKET.into()));
    assert_eq!(wait(&mut world, HOUR), [BackupTask::Backup]);
}

#[test]
fn bucket_replaces_the_daily_schedule_at_once() {
    let mut world = world(|_| ());
    wait(&mut world, HOUR);
    super::bucket::set_bucket(&mut world, BUCKET);
    assert_eq!(wait(&mut world, Span(0)), [BackupTask::Backup]);
    assert!(world.row().next.unwrap() <= world.now + HOUR);
    assert_eq!(
        world.row().points.last().unwrap().to.as_deref(),
        Some(BUCKET)
    );
}

#[test]
fn default_backup_pauses_for_long_only_after_a_failure() {
    let mut world = world(|_| ());
    let mut limit_of_next = |span, fails: bool| {
        world.now = world.now + span;
        world.settle_backups(|task| fails && *task == BackupTask::Backup);
        let row = world.row();
        let run = row.backup_runs().next_back().unwrap();
        freeze_limit(&world.state, &key("db"), &row, run)
    };
    assert_eq!(limit_of_next(HOUR, true), Span::secs(1));
    assert_eq!(limit_of_next(Span::secs(60), false), FREEZE_MAX);
    assert_eq!(limit_of_next(Span(25 * HOUR.0), false), Span::secs(1));
}
