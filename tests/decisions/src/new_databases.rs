//! Restores that create a database: it never starts without its data, and success means that it runs.

use optimus_common::RunId;
use optimus_common::spec::{ParseContext, parse_toml};
use optimus_core::backups::{self, new_database};

use super::databases::{deploy, support_databases};
use super::overrides::{as_user, protect};
use super::*;

const SOURCE: &str = "[database.db]\nengine = 'postgres'\nversion = 17\n";
const COPY: &str = "[database.old]\nengine = 'postgres'\nversion = 17\n";

/// Runs `db` with a backup, and has `ana` request a restore as `old`. Returns when the agent is working on it.
fn restoring() -> (World, Arc<BackupRun>) {
    request(false)
}

/// With `replaces`, `old` already runs.
fn request(replaces: bool) -> (World, Arc<BackupRun>) {
    let mut world = World::new(1);
    support_databases(&mut world, 0, &["process"]);
    deploy(&mut world, SOURCE).unwrap();
    if replaces {
        let without_backups = format!("{COPY}backup = false");
        deploy(&mut world, &without_backups).unwrap();
        world.run(30);
    }
    world.settle_backups(|_| false);
    let context = ParseContext {
        default_project: Some(key("old").project),
        base_dir: "/".into(),
        environment: Some(key("old").environment),
    };
    let mut parsed = parse_toml("", COPY, &context).unwrap().spec.workloads;
    let step = BackupStep::RestoreAs {
        id: RunId(world.next_id()),
        task: BackupTask::Restore {
            snapshot: world.row().points[0].snapshot.clone(),
            paths: vec![],
            in_place: false,
            until: None,
            into: None,
            on: None,
            before: None,
        },
        database: NewDatabase {
            key: key("old"),
            spec: Arc::new(parsed.remove(&key("old").workload).unwrap()),
            deployment: DeploymentId(world.next_id()),
            requested_by: None,
            replaces,
        },
    };
    let command = Command::Backup {
        key: key("db"),
        step,
    };
    let generated = world.state.secrets_to_generate(&command).len();
    assert_eq!(generated, usize::from(!replaces));
    world.state.assume_generated_secrets(&command, world.now);
    let result = as_user(&mut world, "ana", command);
    assert!(matches!(result, ApplyResult::Done { .. }), "{result:?}");
    decide(&mut world);
    let run = world.row().runs.last().unwrap().clone();
    assert!(run.phase.is_on_agent());
    (world, run)
}

fn decide(world: &mut World) {
    for (key, step) in backups::decide(&world.state, world.now, &mut || DeploymentId(id(9))).steps {
        world.apply(Command::Backup { key, step });
    }
}

fn report(world: &mut World, run: &BackupRun, outcome: BackupResult) {
    let step = BackupStep::End {
        number: run.number,
        outcome,
        start: None,
    };
    world.apply(Command::Backup {
        key: key("db"),
        step,
    });
}

fn after(world: &mut World, seconds: u64, run: &BackupRun) -> Arc<BackupRun> {
    world.run(seconds);
    decide(world);
    world.row().run(run.number).unwrap().clone()
}

#[test]
fn database_exists_only_after_its_data_and_succeeds_only_when_ready() {
    let (mut world, run) = restoring();
    assert!(world.state.workload(&key("old")).is_none());
    assert!(
        deploy(&mut world, COPY)
            .unwrap_err()
            .contains("a restore is creating")
    );

    // The second report comes from a leader that missed the acknowledgement.
    for _ in 0..2 {
        report(&mut world, &run, Ok(BackupOutcome::default()));
        assert_eq!(
            world.row().run(run.number).unwrap().phase,
            BackupPhase::Starting
        );
    }
    world.request_backup();
    decide(&mut world);
    assert_eq!(
        world.row().runs.last().unwrap().phase,
        BackupPhase::Working,
        "the source must not wait"
    );

    assert_eq!(after(&mut world, 30, &run).phase, BackupPhase::Succeeded);
    let volumes: Vec<_> = world
        .state
        .volumes
        .keys()
        .map(|key| key.name.as_str())
        .collect();
    assert_eq!(volumes, ["db-data", "old-data"]);
    assert_eq!(world.row().last_restore(), None);
}

#[test]
fn failed_restore_creates_nothing() {
    let (mut world, run) = restoring();
    report(&mut world, &run, Err("the disk is full".into()));
    assert_eq!(after(&mut world, 30, &run).phase, BackupPhase::Failed);
    assert!(new_database::check_name(&world.state, &key("old")).is_ok());
}

#[test]
fn database_that_does_not_start_fails_the_restore() {
    let (mut world, run) = restoring();
    world.behaviour.insert(1, Behaviour::Crashes);
    report(&mut world, &run, Ok(BackupOutcome::default()));
    let ended = after(&mut world, 700, &run);
    assert_eq!(ended.phase, BackupPhase::Failed);
    assert!(ended.message.contains("did not start"), "{ended:?}");
}

#[test]
fn protected_environment_holds_the_database_for_another_approver() {
    let (mut world, run) = restoring();
    protect(&mut world, true);
    report(&mut world, &run, Ok(BackupOutcome::default()));
    let ended = after(&mut world, 30, &run);
    assert!(ended.message.contains("is not running yet"), "{ended:?}");
    for (user, replicas) in [("ana", 0), ("bo", 1)] {
        let command = Command::ControlDeployment {
            key: key("old"),
            action: DeploymentAction::Approve { by: user.into() },
            reason: None,
            deployment: DeploymentId(world.next_id()),
        };
        as_user(&mut world, user, command);
        world.run(30);
        assert_eq!(world.ready("old"), replicas, "{user}");
    }
}

#[test]
fn data_of_anwithout_backups_is_kept_for_a_matching_database() {
    let restore = |version: u32| {
        let (mut world, run) = restoring();
        let outcome = BackupOutcome {
            message: format!("as old-data in /volumes (written by postgres {version})"),
            ..BackupOutcome::default()
        };
        report(&mut world, &run, Ok(outcome));
        let run = world.row().run(run.number).unwrap().clone();
        (world, run)
    };
    assert_eq!(restore(17).1.phase, BackupPhase::Starting);

    let (mut world, run) = restore(15);
    assert_eq!(run.phase, BackupPhase::Failed);
    let command = "optimus db create old --engine postgres --version 15";
    assert!(run.message.contains(command), "{}", run.message);
    assert!(world.state.workload(&key("old")).is_none());
    let volume = VolumeKey::of_database(&key("old")).unwrap();
    assert!(world.state.volumes.contains_key(&volume));
    deploy(&mut world, &COPY.replace("17", "15")).unwrap();
}

fn finish_fetch(world: &mut World, run: &BackupRun) {
    let step = backups::step_after_fetch(&world.state, &key("db"), run.number).unwrap();
    let key = key("db");
    world.apply(Command::Backup { key, step });
}

#[test]
fn database_is_replaced_only_after_its_successor_is_fetched() {
    let (mut world, run) = request(true);
    assert_eq!(after(&mut world, 30, &run).phase, BackupPhase::Fetching);
    assert_eq!(world.ready("old"), 1);

    finish_fetch(&mut world, &run);
    decide(&mut world);
    assert_eq!(
        world.row().run(run.number).unwrap().phase,
        BackupPhase::Stopping
    );
    let swapping = after(&mut world, 60, &run);
    assert_eq!(swapping.phase, BackupPhase::Working);
    assert!(!swapping.is_cancellable() && world.state.workload(&key("old")).is_none());
    assert_eq!(world.ready("db"), 1, "the source must keep running");

    report(&mut world, &run, Ok(BackupOutcome::default()));
    assert_eq!(after(&mut world, 30, &run).phase, BackupPhase::Succeeded);
    let spec = world.state.target_spec_of(&key("old")).unwrap();
    assert!(spec.backup.is_some(), "the successor has its own settings");
}

#[test]
fn replacement_that_fails_keeps_the_data() {
    let (mut world, run) = request(true);
    report(&mut world, &run, Err("the backup is damaged".into()));
    assert_eq!(after(&mut world, 30, &run).phase, BackupPhase::Failed);
    assert_eq!(world.ready("old"), 1);

    let (mut world, run) = request(true);
    protect(&mut world, true);
    finish_fetch(&mut world, &run);
    assert_eq!(after(&mut world, 30, &run).phase, BackupPhase::Failed);
    assert_eq!(world.ready("old"), 1);

    let (mut world, run) = request(true);
    finish_fetch(&mut world, &run);
    after(&mut world, 60, &run);
    report(&mut world, &run, Err("the swap failed".into()));
    let ended = after(&mut world, 1, &run);
    assert!(ended.message.contains("its volume was kept"), "{ended:?}");
    let volume = VolumeKey::of_database(&key("old")).unwrap();
    assert!(world.state.volumes.contains_key(&volume));
}
