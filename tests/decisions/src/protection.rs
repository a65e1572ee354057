//! Whether data survives the loss of its host, the retry of failed backups, and the retention of the WAL.

use optimus_api_types::v1::ImpactDataLoss;
use optimus_api_types::v1::ProtectionState::{
    self, Damaged, LocalOnly, NoBackup, NoRecoveryKey, Protected, Unreachable,
};
use optimus_api_types::v1::RestoreRequest;
use optimus_common::RunId;
use optimus_common::backup::CORRUPT_REPOSITORY;
use optimus_core::backups::{self, planner};
use optimus_insight::{impact, problems};

use super::backup_destinations::{BUCKET, host, world_with};
use super::backups::{BackupHarness, keeping};
use super::impact::with_servers;
use super::*;

const DAY: Span = Span::secs(24 * 3600);

fn daily(to: Option<&str>, servers: &[u128]) -> World {
    let world = world_with(to, &[], |policy| {
        policy.schedule = Some(Schedule::from_cron("0 3 * * *"));
    });
    let mut world = with_servers(world, servers);
    world.run(20);
    world
}

fn request(world: &mut World, task: BackupTask) {
    let id = RunId(world.next_id());
    let trigger = Trigger::Request;
    let step = BackupStep::Request { id, task, trigger };
    world.apply(Command::Backup {
        key: key("db"),
        step,
    });
}

fn codes(world: &World) -> Vec<String> {
    let row = world.state.workload(&key("db")).unwrap();
    let found = problems::of_workload(&world.state, None, row, world.now);
    found.into_iter().map(|problem| problem.code).collect()
}

/// Checks that the list of backups and the impact of losing the volume's host give the same answer.
#[track_caller]
fn assert_protection(world: &World, expected: ProtectionState) {
    let listed = view::backups(&world.state, &key("db"), &world.row(), world.now);
    assert_eq!(listed.protection.unwrap().state, expected);
    let report = impact::report(&world.state, None, Some(host(0)), world.now, &|_, _| true);
    let loses_all = report.hosts[0].data_loss == ImpactDataLoss::All;
    assert_eq!(loses_all, expected != Protected);
}

#[test]
fn host_with_every_server_needs_a_recovery_key() {
    let mut world = daily(Some(BUCKET), &[0]);
    assert_protection(&world, NoBackup);
    world.settle_backups(|_| false);
    assert_protection(&world, NoRecoveryKey);
    assert!(codes(&world).contains(&"no_recovery_key".to_owned()));
    world.state.recovery_key = Some(Arc::new(BackupKey {
        sealed: vec![1],
        created_at: world.now,
        previous_passwords: vec![],
        attached: vec![],
        corrupt: vec![],
    }));
    assert_protection(&world, Protected);
    let protection = planner::protection(&world.state, &key("db"), world.now).protection;
    assert_eq!(protection.possible_loss, Some(DAY));
}

#[test]
fn only_a_readable_backup_on_another_host_protects() {
    for (to, expected) in [
        (None, LocalOnly),
        (Some("node:host-0"), LocalOnly),
        (Some("node:host-1"), Protected),
        (Some(BUCKET), Protected),
    ] {
        let mut world = daily(to, &[2]);
        world.settle_backups(|_| false);
        assert_protection(&world, expected);
        if to == Some("node:host-1") {
            world.apply(Command::NodeDown { node: host(1) });
            assert_protection(&world, Unreachable);
        }
    }
}

#[test]
fn failed_check_ends_the_protection() {
    let mut world = daily(Some(BUCKET), &[2]);
    world.state.backup_keys.insert(
        SecretScope::for_workload(&key("db")),
        Arc::new(BackupKey {
            sealed: vec![1],
            created_at: world.now,
            previous_passwords: vec![],
            attached: vec![],
            corrupt: vec![],
        }),
    );
    world.settle_backups(|_| false);
    let check = BackupTask::Check {
        part: Some((0, 1)),
        secondary_destination: None,
    };
    request(&mut world, check);
    world.settle_backups_with(|_, _| Some(CORRUPT_REPOSITORY));
    assert_protection(&world, Damaged);
}

#[test]
fn rpo_counts_the_copy_that_would_survive_the_host() {
    let world = world_with(None, &[BUCKET], |policy| {
        policy.rpo = Some(Span::secs(3600))
    });
    let mut world = with_servers(world, &[2]);
    world.request_backup();
    world.settle_backups(|_| false);
    world.now = world.now + Span::secs(7200);
    world.request_backup();
    world.settle_backups(|task| matches!(task, BackupTask::Copy { .. }));
    assert!(world.row().overdue);
    world.now = world.now + Span::secs(1800);
    world.settle_backups(|_| false);
    assert!(!world.row().overdue);
}

#[test]
fn failed_scheduled_backup_is_retried_with_backoff_and_for_new_credentials() {
    let mut world = daily(Some(BUCKET), &[2]);
    let attempts_after = |world: &mut World, seconds: u64, fails: bool| {
        world.now = world.now + Span::secs(seconds);
        world.settle_backups(|_| fails).len()
    };
    assert_eq!(attempts_after(&mut world, 0, true), 1);
    for delay in [60, 120, 240] {
        assert_eq!(attempts_after(&mut world, delay - 1, true), 0);
        assert_eq!(attempts_after(&mut world, 1, true), 1);
    }
    let next_at = view::backups(&world.state, &key("db"), &world.row(), world.now).next_at;
    assert_eq!(next_at, Some(world.now + Span::secs(480)));

    let secret = SecretKey::for_workload(&key("db"), "AWS_SECRET_ACCESS_KEY");
    assert_eq!(
        world.state.backups_needing_secret(&secret),
        [key("db").workload]
    );
    let version = SecretVersion {
        number: 1,
        sealed: vec![],
        created_at: world.now + Span(1),
    };
    let versions = vec![Arc::new(version)];
    world.state.secrets.insert(
        secret,
        Arc::new(Secret {
            newest: 1,
            versions,
        }),
    );
    assert_eq!(attempts_after(&mut world, 1, false), 1);
    assert_eq!(attempts_after(&mut world, 3600, false), 0);
}

#[test]
fn credentials_stay_in_use_while_a_removed_workload_has_backups() {
    let mut world = daily(Some(BUCKET), &[2]);
    world.settle_backups(|_| false);
    world.apply(Command::RemoveWorkload { key: key("db") });
    world.run(5);
    let users = |name| {
        world
            .state
            .backups_needing_secret(&SecretKey::for_workload(&key("db"), name))
    };
    assert_eq!(users("AWS_ACCESS_KEY_ID"), [key("db").workload]);
    assert!(users("OTHER").is_empty());
}

#[test]
fn wal_expires_before_its_backups_but_covers_the_whole_period() {
    let retention = Span(10 * DAY.0);
    // Nothing expires under the first policy. Under the second, the backup at the start of the period would.
    for (last, monthly) in [(1000, 0), (12, 6)] {
        let mut policy = keeping(last, Some("0 3 * * *"));
        policy.keep.monthly = monthly;
        policy.continuous = Some(ContinuousDatabase::Postgres);
        policy.wal_retention = Some(retention);
        let mut harness = BackupHarness::new(policy);
        harness.world.run(20);
        harness.advance_hours(45 * 24);
        let (state, now, row) = (&harness.world.state, harness.world.now, harness.row());
        let newest = row.points.last().unwrap();
        let base = backups::oldest_wal_base(state, &key("db"), row, newest, now).unwrap();
        assert!((retention..=Span(retention.0 + DAY.0)).contains(&now.since(base.at)));
        let last_trim = row
            .runs
            .iter()
            .rfind(|run| matches!(run.task, BackupTask::Forget { .. }));
        assert!(last_trim.is_some_and(
            |run| run.phase == BackupPhase::Succeeded && now.since(run.created_at) <= DAY
        ));

        let db = key("db");
        let restore = |at| {
            let request = RestoreRequest {
                at: Some(at),
                ..RestoreRequest::default()
            };
            planner::plan_restore(state, &db, &request, now).map(drop)
        };
        assert!(restore(now - retention).is_ok() && restore(row.points[0].at).is_ok());
        let refusal = restore(row.points[0].at + Span(1)).unwrap_err();
        assert!(refusal.to_string().contains("has expired"), "{refusal}");
    }
}

#[test]
fn new_destination_of_the_wal_announces_its_restart() {
    for (continuous, warnings) in [(Some(ContinuousDatabase::Postgres), 1), (None, 0)] {
        let world = world_with(None, &[], |policy| policy.continuous = continuous);
        let before = world.state.release(&key("db"), 1).unwrap();
        let mut after = Release::clone(before);
        Arc::make_mut(&mut after.spec).backup.as_mut().unwrap().to = Some(BUCKET.to_owned());
        assert_eq!(
            optimus_core::settings::report(before, &after, None)
                .backup_warnings
                .len(),
            warnings
        );
    }
}

#[test]
fn wal_without_a_retention_expires_oldest_first_once_it_takes_a_tenth_of_the_disk() {
    for (wal_retention, wal_bytes, kept_days) in [
        (None, 99, None),
        (None, 150, Some(19..=20)),
        (None, 900, Some(14..=15)),
        (Some(Span(100 * DAY.0)), 900, None),
    ] {
        let mut policy = keeping(1000, Some("0 3 * * *"));
        policy.continuous = Some(ContinuousDatabase::Postgres);
        policy.wal_retention = wal_retention;
        let mut harness = BackupHarness::new(policy);
        harness.world.run(20);
        harness.advance_hours(31 * 24);
        let (db, world) = (key("db"), &mut harness.world);
        let row = Arc::make_mut(world.state.backups.get_mut(&db).unwrap());
        let (oldest, node) = (row.points[0].at, row.points[0].node);
        row.repositories = vec![Arc::new(RepositoryUsageRecord {
            node,
            to: None,
            usage: optimus_common::backup::RepositoryUsage {
                wal_bytes,
                ..Default::default()
            },
            at: world.now,
        })];
        Arc::make_mut(world.state.nodes.get_mut(&node).unwrap())
            .facts
            .disk = Bytes(1000);
        harness.advance_hours(1);

        let (state, now, row) = (&harness.world.state, harness.world.now, harness.row());
        let base = backups::oldest_wal_base(state, &db, row, row.points.last().unwrap(), now);
        let days = base.map(|base| now.since(base.at).0 / DAY.0);
        assert_eq!(days.is_some(), kept_days.is_some());
        assert!(
            days.zip(kept_days)
                .is_none_or(|(days, range)| range.contains(&days)),
            "{days:?}"
        );
        let request = RestoreRequest {
            at: Some(oldest + Span(1)),
            ..RestoreRequest::default()
        };
        assert_eq!(
            planner::plan_restore(state, &db, &request, now).is_err(),
            base.is_some()
        );
    }
}

#[test]
fn writable_host_path_is_unprotected_until_it_is_in_a_backup_or_exempt() {
    let mut world = daily(Some(BUCKET), &[1]);
    world.settle_backups(|_| false);
    assert_protection(&world, Protected);
    let db = key("db");
    let edit = |world: &mut World, change: &dyn Fn(&mut WorkloadSpec)| {
        let release = world.state.releases.get_mut(&(db.clone(), 1)).unwrap();
        change(Arc::make_mut(&mut Arc::make_mut(release).spec));
    };
    let mounts =
        "'/srv/uploads:/uploads', '/srv/site:/site:ro', '/var/run/docker.sock:/docker.sock'";
    edit(&mut world, &|spec| {
        spec.driver = super::local_data::container(mounts, "").driver
    });
    assert_protection(&world, ProtectionState::HostPath);
    let listed = view::backups(&world.state, &db, &world.row(), world.now);
    assert_eq!(listed.unprotected_paths, ["/srv/uploads"]);
    assert!(codes(&world).contains(&"host_path_unprotected".to_owned()));

    let mut exempt = world.state.clone();
    let step = BackupStep::ChooseHostPath {
        path: "/srv/uploads".into(),
        choice: optimus_common::model::backups::HostPathChoice::Exempt,
    };
    exempt.simulate(
        Command::Backup {
            key: db.clone(),
            step,
        },
        world.now,
    );
    assert_eq!(
        planner::protection(&exempt, &db, world.now)
            .protection
            .state,
        Protected
    );

    edit(&mut world, &|spec| {
        spec.backup.as_mut().unwrap().directories = vec!["/srv".into()]
    });
    assert_protection(&world, NoBackup);
    let row = Arc::make_mut(world.state.backups.get_mut(&db).unwrap());
    Arc::make_mut(row.points.last_mut().unwrap()).directories = vec!["/srv".into()];
    assert_protection(&world, Protected);
}

#[test]
fn recovery_point_is_that_of_the_destination_off_the_host() {
    let mut world = World::new(1);
    super::databases::support_databases(&mut world, 0, &["process"]);
    let file = "[database.db]\nengine = 'postgres'\nversion = 17\nbackup.secondary_destinations = ['s3://acme/optimus']";
    super::databases::deploy(&mut world, file).unwrap();
    world.run(20);
    world.request_backup();
    world.settle_backups(|_| false);
    world.run(600);
    let outage = world.now - Span::secs(300);
    let status = |to: Option<&str>, lag| WalStatus {
        to: to.map(str::to_owned),
        lag,
        shipped: None,
    };
    let lag = WalLag {
        complete_until: outage,
        why: "the bucket is down".into(),
        silent_since: None,
    };
    let statuses = vec![
        status(None, None),
        status(Some("s3://acme/optimus"), Some(lag)),
    ];
    world.apply(Command::Backup {
        key: key("db"),
        step: BackupStep::WalStatus { statuses },
    });

    let database = view::database(&world.state, &key("db"), world.now).unwrap();
    assert_eq!(
        (database.recovery_point, database.archive_up_to_date),
        (Some(outage), false)
    );
}
