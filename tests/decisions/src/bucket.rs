//! The cluster's bucket: which workloads it covers, and what happens when it changes or gets another owner.

use optimus_common::RunId;
use optimus_common::preview::PREVIEW_LABEL;
use optimus_common::spec::backup::NO_BACKUP_LABEL;
use optimus_core::backups::{BackupPause, is_read_only_point, pause, policy};

use super::backup_destinations::world_with;
use super::*;

const BUCKET: &str = "s3://acme/optimus";

pub(super) fn set_bucket(world: &mut World, to: &str) {
    world.now = world.now + Span::secs(1);
    let change = BucketChange::Set {
        settings: Box::new(BucketSettings {
            to: to.to_owned(),
            owner: RunId(id(7)),
            sealed_credentials: vec![1],
            sealed_identity: vec![2],
            key_file: vec![3],
        }),
        data_key: WrappedDataKey {
            id: vec![1],
            key_sealed: vec![1],
            root_key: vec![],
        },
        recovery_key: world.state.recovery_key.is_none().then(|| vec![4]),
        key_created_at: world.state.recovery_key.as_ref().map(|key| key.created_at),
    };
    let result = world.apply(Command::Bucket(change));
    assert!(matches!(result, ApplyResult::Done { .. }), "{result:?}");
    world.now = world.now + Span::secs(1);
}

/// Returns a cluster whose workload `db` has a local policy, and a backup in the bucket.
fn backed_up() -> World {
    let mut world = world_with(None, &[], |_| ());
    world.run(20);
    set_bucket(&mut world, BUCKET);
    world.settle_backups(|_| false);
    world
}

fn destinations(world: &World) -> Vec<Option<String>> {
    let row = world.row();
    let mut found = Vec::from_iter(row.points.iter().map(|point| point.to.clone()));
    found.sort();
    found
}

#[test]
fn local_policy_gets_a_schedule_and_a_copy_at_once_without_a_new_release() {
    let world = backed_up();
    assert_eq!(destinations(&world), [None, Some(BUCKET.to_owned())]);
    assert!(world.row().next.is_some());
    assert_eq!(world.state.workload(&key("db")).unwrap().newest, 1);
    assert!(!world.state.bucket_lacks_recovery_key());
    let loaded = State::from_bytes(&world.state.to_bytes()).unwrap();
    assert_eq!(
        policy(&loaded, &key("db")),
        policy(&world.state, &key("db"))
    );
}

#[test]
fn later_deploys_are_covered_unless_they_are_exempt_or_leave_the_host() {
    let mut world = world_with(Some("node:host-1"), &[], |_| ());
    set_bucket(&mut world, BUCKET);
    let (_, own) = policy(&world.state, &key("db")).unwrap();
    assert!(own.secondary_destinations.is_empty());
    let mut destination_with = |label: Option<&str>| {
        let mut spec = spec();
        spec.placement.volumes = vec![Name::new("files").unwrap()];
        spec.labels
            .extend(label.map(|name| (name.to_owned(), "1".to_owned())));
        world.deploy("web", spec);
        assert!(world.state.backups.contains_key(&key("web")));
        policy(&world.state, &key("web")).and_then(|(_, policy)| policy.to.clone())
    };
    assert_eq!(destination_with(None).as_deref(), Some(BUCKET));
    assert_eq!(destination_with(Some(NO_BACKUP_LABEL)), None);
    assert_eq!(destination_with(Some(PREVIEW_LABEL)), None);
}

#[test]
fn backups_follow_new_options_of_the_bucket_but_not_a_move_to_another() {
    let mut world = backed_up();
    let respelled = format!("{BUCKET}?region=eu-central-1");
    set_bucket(&mut world, &respelled);
    assert_eq!(destinations(&world), [None, Some(respelled)]);
    set_bucket(&mut world, "s3://other");
    assert_eq!(destinations(&world), [None]);
    world.settle_backups(|_| false);
    assert!(destinations(&world).contains(&Some("s3://other".to_owned())));
}

#[test]
fn superseded_cluster_writes_nothing_until_it_gets_another_bucket() {
    let mut world = backed_up();
    let report = BucketChange::Report {
        since: world.state.bucket.as_ref().unwrap().since,
        report: BucketReport::Superseded,
    };
    world.apply(Command::Bucket(report.clone()));
    world.now = world.now + Span::secs(30 * 24 * 3600);
    assert_eq!(world.settle_backups(|_| false), []);
    assert_eq!(
        pause(&world.state, &key("db")),
        Some(BackupPause::Superseded)
    );
    assert!(is_read_only_point(
        &world.state,
        &key("db"),
        world.row().newest_in(Some(BUCKET)).unwrap()
    ));

    set_bucket(&mut world, "s3://other");
    // A report about the previous bucket arrives late.
    world.apply(Command::Bucket(report));
    assert_eq!(pause(&world.state, &key("db")), None);
}

#[test]
fn failed_upload_and_another_owner_raise_alerts() {
    let (mut world, mut monitor) = super::alerts::running(1);
    set_bucket(&mut world, BUCKET);
    let since = world.state.bucket.as_ref().unwrap().since;
    let saved = BucketReport::Saved(world.now);
    for (report, seconds, expected) in [
        (
            BucketReport::Failed("refused".into()),
            920,
            "firing bucket-failing cluster",
        ),
        (saved, 120, "resolved bucket-failing cluster"),
        (
            BucketReport::Superseded,
            20,
            "firing bucket-not-owned cluster",
        ),
    ] {
        world.apply(Command::Bucket(BucketChange::Report { since, report }));
        assert_eq!(monitor.watch(&mut world, seconds), [expected]);
    }
}
