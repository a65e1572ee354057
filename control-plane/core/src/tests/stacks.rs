//! Actions on all workloads of an environment.

use super::fleet::*;
use super::*;
use crate::stacks::{self, StackAction};
use crate::state::EnvironmentKey;

fn after(name: &str, mut spec: WorkloadSpec) -> WorkloadSpec {
    spec.update.after = vec![Name::new(name).unwrap()];
    spec
}

fn act(fleet: &mut Fleet, action: StackAction) -> ApplyResult {
    let mut next = u128::from(fleet.state.index) << 32;
    let new_id = || {
        next += 1;
        DeploymentId(id(next))
    };
    let stack = EnvironmentKey::for_workload(&key("web"));
    let commands = stacks::commands(&fleet.state, &stack, action, new_id);
    fleet.apply(Command::Batch(commands))
}

/// Deploys `web`, which waits for the job `migrate`, which waits for `db`, and a daemon and a job that stand alone.
fn deployed() -> Fleet {
    let mut fleet = Fleet::new(3);
    fleet.deploy("db", spec());
    fleet.deploy("migrate", after("db", job()));
    fleet.deploy("web", after("migrate", spec()));
    fleet.deploy("logger", daemon());
    fleet.deploy("newsletter", job());
    fleet.deploy("report", cron("* * * * *"));
    fleet.advance(50);
    fleet.apply(Command::Scale {
        key: key("web"),
        replicas: 2,
        deployment: DeploymentId(id(77)),
    });
    fleet.advance(20);
    fleet
}

fn ready(fleet: &Fleet) -> [usize; 3] {
    ["db", "web", "logger"].map(|name| fleet.ready(name))
}

fn runs(fleet: &Fleet) -> [usize; 2] {
    ["migrate", "newsletter"].map(|name| fleet.runs(name).len())
}

/// Asserts that `db`, `migrate` and `web` were last started in this order, each after the one before had finished.
fn assert_ordered(fleet: &Fleet) {
    let ended = |name: &str| {
        fleet
            .state
            .deployments_of(&key(name))
            .next_back()
            .unwrap()
            .ended_at
            .unwrap()
    };
    let migrated = fleet
        .state
        .runs_of(&key("migrate"))
        .next_back()
        .unwrap()
        .created_at;
    assert!(ended("db") <= migrated);
    let web = key("web");
    assert!(
        fleet
            .state
            .allocs_of(&web)
            .filter(|alloc| alloc.run)
            .all(|alloc| alloc.created_at > migrated)
    );
}

#[test]
fn start_restores_replica_counts_and_repeats_only_prerequisite_jobs() {
    let mut fleet = deployed();
    assert_eq!((ready(&fleet), runs(&fleet)), ([3, 2, 3], [1, 1]));
    act(&mut fleet, StackAction::Stop);
    let reports = fleet.runs("report").len();
    fleet.advance(130);
    assert_eq!(
        (ready(&fleet), fleet.runs("report").len()),
        ([0, 0, 0], reports)
    );
    assert!(matches!(
        act(&mut fleet, StackAction::Stop),
        ApplyResult::Unchanged { .. }
    ));

    act(&mut fleet, StackAction::Start);
    fleet.advance(60);
    assert_eq!((ready(&fleet), runs(&fleet)), ([3, 2, 3], [2, 1]));
    assert_eq!(fleet.runs("report").len(), reports + 1);
    assert!(fleet.state.workloads.values().all(|row| !row.stopped));
    assert!(
        fleet
            .state
            .deployments
            .values()
            .all(|row| row.phase == DeploymentPhase::Succeeded)
    );
    assert_ordered(&fleet);
    assert!(matches!(
        act(&mut fleet, StackAction::Start),
        ApplyResult::Unchanged { .. }
    ));
}

#[test]
fn restart_waits_for_the_new_replicas_of_dependencies() {
    let mut fleet = deployed();
    act(&mut fleet, StackAction::Restart);
    fleet.advance(60);
    assert_eq!((ready(&fleet), runs(&fleet)), ([3, 2, 3], [2, 1]));
    assert_ordered(&fleet);
}

#[test]
fn refused_batch_changes_nothing() {
    let mut fleet = deployed();
    let before = fleet.state.clone();
    let stop = |name| Command::StopWorkload { key: key(name) };
    let result = fleet.apply(Command::Batch(vec![stop("web"), stop("missing")]));
    assert!(matches!(result, ApplyResult::Refused(_)));
    assert!(fleet.state.workloads == before.workloads && fleet.state.events == before.events);
}

#[test]
fn stack_keeps_the_engine_volume_that_has_its_data() {
    use optimus_common::spec::{ParseContext, parse_toml};
    let parse = |storage: &str| {
        let context = ParseContext {
            default_project: Some(key("web").project),
            base_dir: "/srv".into(),
            environment: Some(key("web").environment),
        };
        let file =
            format!("name = \"web\"\nimage = \"web:1\"\ncontainer.image_volumes = true\n{storage}");
        parse_toml("f", &file, &context).unwrap().spec
    };
    let released = parse("container.mounts = [\"up:/site/up\"]");
    let mut fleet = Fleet::new(1);
    fleet.deploy("web", released.workloads[&key("web").workload].clone());
    let mut converted = parse("volumes = [\"up at /site/up\"]");
    crate::volume_continuity::keep_storage(&fleet.state, &mut converted).unwrap();
    assert_eq!(converted, released);
}
