//! What users see of a database with a standby: its view, problems, alerts and dry runs.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_api_types::v1::{DatabaseReplication, DatabaseRole, ReplicationState, WorkloadPhase};
use optimus_core::dry_run::{PlannedChangeKind, plan_command};
use optimus_core::replication::Replication;
use optimus_core::standby::next_pair_step;

use super::alerts::{Monitor, NONE};
use super::databases::{deploy, support_databases};
use super::*;

fn in_sync() -> World {
    let mut world = World::new(3);
    (0..3).for_each(|host| support_databases(&mut world, host, &["process"]));
    let file = "[database.db]\nengine = 'postgres'\nversion = 17\nstandby = true\nbackup = false\n";
    deploy(&mut world, file).unwrap();
    settle(&mut world);
    world.run(30);
    world
}

pub(super) fn settle(world: &mut World) {
    while let Some(step) = next_pair_step(&world.state, &key("db")) {
        world.apply(step);
        world.run(1);
    }
    assert_eq!(pair(world).phase, PairPhase::InSync);
}

fn pair(world: &World) -> Pair {
    world.state.pair(&key("db")).unwrap().clone()
}

fn change(world: &mut World, change: PairChange) {
    let version = pair(world).version;
    let applied = world.apply(Command::Database {
        key: key("db"),
        change: DatabaseChange::Pair { version, change },
    });
    assert!(matches!(applied, ApplyResult::Done { .. }));
}

fn promote(world: &mut World, cause: HandoverCause) {
    change(
        world,
        PairChange::Transition(Transition::Promote { cause, floor: 0 }),
    );
}

fn roles(world: &World) -> DatabaseReplication {
    view::database(&world.state, &key("db"), world.now)
        .unwrap()
        .replication
        .unwrap()
}

/// Asserts the codes of the problems that are not notices, and returns those problems.
#[track_caller]
fn assert_problems(world: &World, codes: &[&str]) -> Vec<Problem> {
    let row = world.state.workload(&key("db")).unwrap();
    let mut found = optimus_insight::problems::of_workload(&world.state, None, row, world.now);
    found.retain(|problem| !problem.is_notice());
    assert!(
        found.iter().map(|problem| &problem.code).eq(codes),
        "{found:?}"
    );
    found
}

#[test]
fn switchover_swaps_the_roles_and_warns_only_if_the_standby_stays_behind() {
    let mut world = in_sync();
    assert!(roles(&world).failover_safe);
    change(
        &mut world,
        PairChange::Request(Some(PairRequest::Switchover)),
    );
    while roles(&world).state == ReplicationState::Switching {
        world.apply(next_pair_step(&world.state, &key("db")).unwrap());
        assert_problems(&world, &[]);
    }
    let primary = roles(&world).primary;
    assert_eq!(primary.replica, "db-1");
    let replica = view::allocation(&world.state, &world.state.allocs[&primary.alloc.unwrap()]);
    assert_eq!(replica.database_role, Some(DatabaseRole::Primary));
    assert!(
        Replication::of(&world.state, &key("db"))
            .unwrap()
            .check_switchover()
            .is_err()
    );

    assert_eq!(
        Monitor::new().watch(&mut world, 400),
        ["firing database-no-redundancy shop/dev/db"]
    );
    assert_problems(&world, &["no_redundancy"]);
}

#[test]
fn standby_on_a_dead_node_is_not_safe() {
    let mut world = in_sync();
    world.apply(Command::NodeDown {
        node: pair(&world).standby.unwrap().node,
    });
    assert!(!roles(&world).failover_safe);
    assert!(
        assert_problems(&world, &["no_redundancy"])[0]
            .summary
            .ends_with("is down")
    );
}

#[test]
fn forced_promotion_is_offered_only_if_the_primary_is_down_and_the_standby_is_behind() {
    let mut world = in_sync();
    let set_down = |world: &mut World, primary_down| {
        change(
            world,
            PairChange::Health(PairHealth {
                primary_down,
                ..PairHealth::default()
            }),
        )
    };
    set_down(&mut world, true);
    assert_eq!(roles(&world).promotion_risk, None);
    assert_eq!(
        view::database(&world.state, &key("db"), world.now)
            .unwrap()
            .phase,
        WorkloadPhase::Degraded
    );
    set_down(&mut world, false);
    change(&mut world, PairChange::Transition(Transition::Detach));
    let behind_since = world.now.to_string();
    assert_eq!(roles(&world).promotion_risk, None);

    world.run(10);
    set_down(&mut world, true);
    assert_eq!(
        Monitor::new().watch(&mut world, 10),
        ["firing database-primary-down shop/dev/db"]
    );
    world.apply(Command::NodeDown {
        node: pair(&world).primary.node,
    });
    let problem = assert_problems(&world, &["primary_down"]).remove(0);
    assert_eq!(problem.severity, ProblemSeverity::Critical);
    assert!(
        problem
            .next_step
            .contains("optimus db promote shop/dev/db --force")
    );
    assert!(problem.next_step.contains(&behind_since));
}

#[test]
fn stuck_promotion_is_an_outage() {
    let mut world = in_sync();
    promote(&mut world, HandoverCause::Switchover);
    world.run(30);
    assert_problems(&world, &["primary_down"]);
}

#[test]
fn each_failover_is_announced_and_leaves_the_database_healthy() {
    const FIRING: &str = "firing database-failover shop/dev/db";
    const RESOLVED: &str = "resolved database-failover shop/dev/db";
    let mut world = in_sync();
    let mut monitor = Monitor::new();
    for (cause, expected) in [
        (HandoverCause::Switchover, &NONE[..]),
        (HandoverCause::NodeLost, &[FIRING]),
        (HandoverCause::ServerDown, &[RESOLVED, FIRING]),
    ] {
        promote(&mut world, cause);
        settle(&mut world);
        assert_eq!(monitor.watch(&mut world, 60), expected);
        assert_problems(&world, &[]);
    }
    assert_eq!(monitor.watch(&mut world, 600), [RESOLVED]);
}

#[test]
fn only_server_on_the_host_of_the_primary_is_a_warning() {
    let mut world = in_sync();
    assert!(roles(&world).concern.unwrap().contains("needs 3 servers"));
    assert_problems(&world, &[]);
    let node = pair(&world).primary.node;
    Arc::make_mut(&mut world.state.nodes[&node]).facts.name = "s".into();
    assert_problems(&world, &["too_few_servers"]);
}

#[test]
fn dry_run_replaces_the_standby_and_then_the_primary() {
    let mut world = in_sync();
    let restart = Command::Restart {
        key: key("db"),
        deployment: DeploymentId(world.next_id()),
    };
    let plan = plan_command(&world.state, vec![key("db")], restart, world.now).unwrap();
    let placed = plan.workloads[0]
        .moves
        .iter()
        .filter(|change| change.kind == PlannedChangeKind::Place);
    assert_eq!(Vec::from_iter(placed.map(|change| change.slot)), [1, 0]);
    assert!(!plan.truncated && plan.workloads[0].unplaced.is_empty());
}

#[test]
fn user_ends_a_recovery_whose_standby_is_gone() {
    let mut world = in_sync();
    let before = pair(&world);
    optimus_core::standby::begin_recovery(&mut world.state);
    let node = before.standby.unwrap().node;
    world.apply(Command::NodeDown { node });
    let risk = roles(&world).promotion_risk.unwrap();
    assert!(risk.contains("will be confirmed"), "{risk}");
    let problem = assert_problems(&world, &["primary_down"]).remove(0);
    assert_eq!(problem.severity, ProblemSeverity::Critical);
    assert!(problem.summary.starts_with("writes are blocked"));
    assert!(problem.next_step.contains("db promote shop/dev/db --force"));
    let forced = Replication::of(&world.state, &key("db"))
        .unwrap()
        .forced_transition();
    change(&mut world, PairChange::Transition(forced));
    let after = pair(&world);
    assert_eq!(
        (after.phase, after.primary),
        (PairPhase::Alone, before.primary)
    );
    assert!(after.epoch > before.epoch);
    // `optimus db promote` recognizes its success by these two.
    assert!(after.epoch >= world.state.index);
    assert_eq!(roles(&world).last_handover.unwrap().succeeded, Some(true));
}

#[test]
fn slow_primary_is_not_reported_as_down_while_it_is_ready() {
    let mut world = in_sync();
    change(&mut world, PairChange::Transition(Transition::Detach));
    let pair = pair(&world);
    let monitor = optimus_core::standby::Monitor::new(&pair, Default::default());
    let is_down = |world: &World| {
        let conditions = optimus_core::standby::conditions(&world.state, &key("db"));
        monitor
            .health(&pair, conditions, std::time::Duration::from_secs(30))
            .primary_down
    };
    assert!(!is_down(&world));
    world.apply(Command::NodeDown {
        node: pair.primary.node,
    });
    assert!(is_down(&world));
}

#[test]
fn reboot_preview_warns_if_the_standby_cannot_take_over() {
    let mut world = in_sync();
    let primary = pair(&world).primary.node;
    let warnings = |world: &World| {
        view::drain_preview(&world.state, None, primary, true, true, world.now).warnings
    };
    assert!(warnings(&world).is_empty());
    let node = pair(&world).standby.unwrap().node;
    world.apply(Command::NodeDown { node });
    assert!(warnings(&world)[0].contains("cannot switch over yet"));
}

#[test]
fn drain_preview_warns_of_the_time_without_a_standby() {
    let world = in_sync();
    let node = pair(&world).primary.node;
    let warnings = view::drain_preview(&world.state, None, node, true, false, world.now).warnings;
    assert!(
        warnings
            .iter()
            .any(|line| line.contains("will have no failover")),
        "{warnings:?}"
    );
}

#[test]
fn primary_that_the_standby_cannot_reach_can_be_replaced_by_force() {
    use std::time::Duration;

    use optimus_core::standby::{self, Conditions, Report, Role};

    let mut world = in_sync();
    change(&mut world, PairChange::Transition(Transition::Detach));
    let behind_since = world.now.to_string();
    let mut monitor = standby::Monitor::new(&pair(&world), Duration::ZERO);
    for (second, reaches) in (0..).zip([true, false, true]) {
        let (pair, now) = (pair(&world), Duration::from_secs(second));
        let report = |role| Report {
            version: pair.version,
            copy: pair.instance(role).unwrap().copy,
            position: Some(u64::MAX),
            reaches_primary: Some(reaches),
            ..Report::default()
        };
        for role in [Role::Primary, Role::Standby] {
            monitor.observe(&pair, role, report(role), now, now);
        }
        let health = monitor.health(&pair, Conditions::default(), now);
        if health != pair.health {
            change(&mut world, PairChange::Health(health));
        }
        let roles = roles(&world);
        let names_the_loss = roles
            .promotion_risk
            .map(|risk| risk.contains(&behind_since));
        assert_eq!(names_the_loss, (!reaches).then_some(true));
        assert_eq!(roles.concern.unwrap().contains("--force"), !reaches);
    }
}
