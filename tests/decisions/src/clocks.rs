//! A server's clock is temporarily far off. Its timestamps must not block anything afterwards, and nothing may run
//! twice.

use optimus_common::UserName;
use optimus_common::spec::{MissedRunPolicy, OverlapPolicy};

use super::fleet::*;
use super::*;

const HOUR: Span = Span::secs(3600);
const YEARS: Span = Span(10 * 365 * 24 * HOUR.0);
/// 2026-01-01T00:00:00Z
const CORRECT_TIME: Timestamp = Timestamp(1_767_225_600_000);

fn hourly(missed: MissedRunPolicy) -> WorkloadSpec {
    let schedule = Schedule {
        missed,
        overlap: OverlapPolicy::Allow,
        ..Schedule::from_cron("0 * * * *")
    };
    WorkloadSpec {
        runs: Some(RunPolicy {
            keep: 200,
            ..RunPolicy::default_for(Some(&schedule))
        }),
        schedule: Some(schedule),
        ..job()
    }
}

/// Returns the scheduled times that had a run, in hours since `began`. Earlier times are 0.
fn hours(fleet: &Fleet, began: Timestamp) -> Vec<u64> {
    fleet
        .runs("hourly")
        .iter()
        .filter_map(|run| run.scheduled_for)
        .map(|at| at.since(began).0 / HOUR.0)
        .collect()
}

#[test]
fn schedule_continues_after_clock_was_ahead() {
    for (missed, ahead, expected) in [
        // The last hour before the decided time is waited out, because clocks may differ by that much.
        (
            MissedRunPolicy::RunOnce,
            Span(5 * HOUR.0),
            [vec![1, 6, 2, 3, 4], (7..=25).collect()].concat(),
        ),
        (
            MissedRunPolicy::RunAll,
            Span(5 * HOUR.0),
            (1..=25).collect(),
        ),
        (
            MissedRunPolicy::RunOnce,
            YEARS,
            [vec![1, 1 + YEARS.0 / HOUR.0], (2..=25).collect()].concat(),
        ),
    ] {
        let mut fleet = Fleet::new(1);
        let began = fleet.now;
        fleet.deploy("hourly", hourly(missed));
        fleet.advance_by(3600, 60);
        let correct_time = fleet.now;
        fleet.now = correct_time + ahead + Span::secs(600);
        fleet.advance(15);
        fleet.now = correct_time;
        fleet.advance_by(24 * 3600, 60);
        assert_eq!(hours(&fleet, began), expected, "{missed:?} {ahead}");
        fleet.assert_replays();
    }
}

#[test]
fn schedule_continues_after_clock_was_behind() {
    let mut fleet = Fleet::new(1);
    let began = fleet.now;
    fleet.deploy("hourly", hourly(MissedRunPolicy::RunAll));
    fleet.advance_by(5 * 3600, 60);
    fleet.advance(15);
    let correct_time = fleet.now;
    fleet.now = correct_time - Span(30 * 24 * HOUR.0);
    fleet.advance_by(2 * 3600, 60);
    fleet.now = correct_time + Span(2 * HOUR.0);
    fleet.advance_by(3600, 60);
    assert_eq!(hours(&fleet, began), [1, 2, 3, 4, 5, 0, 0, 6, 7, 8]);
    fleet.assert_replays();
}

#[test]
fn future_dated_retry_is_not_awaited() {
    let mut fleet = Fleet::new(1);
    fleet.set_script(
        "flaky",
        Script {
            exits: vec![3, 0],
            ..Script::default()
        },
    );
    let correct_time = fleet.now;
    fleet.now = correct_time + YEARS;
    fleet.deploy(
        "flaky",
        WorkloadSpec {
            runs: Some(RunPolicy {
                retries: 1,
                ..RunPolicy::default_for(None)
            }),
            ..job()
        },
    );
    fleet.advance(10);
    assert!(fleet.runs("flaky")[0].retry_at > Some(correct_time));
    fleet.now = correct_time;
    fleet.advance(15);
    assert_eq!(fleet.phases("flaky"), [RunPhase::Succeeded]);
}

#[test]
fn future_dated_deployment_deadline_restarts() {
    let mut world = World::new(1);
    world.behaviour.insert(1, Behaviour::NeverReady);
    let correct_time = world.now;
    world.now = correct_time + YEARS;
    world.deploy("web", spec());
    world.reconcile();
    world.step_agents();
    world.now = correct_time;
    world.run(55);
    assert!(!world.deployment("web").phase.is_final());
    world.run(10);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Failed);
}

#[test]
fn future_dated_port_block_is_ignored() {
    let mut world = World::new(1);
    let until = world.now + YEARS;
    let node = *world.state.nodes.keys().next().unwrap();
    let row = Arc::make_mut(world.state.nodes.get_mut(&node).unwrap());
    row.blocked_ports = (row.facts.ports.0..=row.facts.ports.1)
        .map(|port| (port, until))
        .collect();
    world.deploy("web", spec());
    world.run(2);
    assert_eq!(world.ready("web"), 3);
}

#[test]
fn future_dated_router_is_not_awaited() {
    let mut world = World::new(1);
    let correct_time = world.now;
    world.now = correct_time + YEARS;
    world.apply(Command::AckEndpoints {
        router: "gone".into(),
        generation: 0,
    });
    world.now = correct_time;
    world.deploy("web", spec());
    world.run(3);
    assert!(optimus_core::endpoints::acknowledged(
        &world.state,
        &key("web"),
        world.now
    ));
    world.apply(Command::AckEndpoints {
        router: "edge".into(),
        generation: 0,
    });
    assert_eq!(world.state.routers.keys().collect::<Vec<_>>(), ["edge"]);
}

/// The oldest result appears to be in the future indefinitely, and all others are queued behind it.
#[test]
fn future_dated_idempotency_record_is_evicted() {
    let mut world = World::new(0);
    let send = |world: &mut World, key: u64| {
        let request = Some((idempotent_request_id("busy", &key.to_string()), vec![]));
        world.propose(Proposal {
            at: world.now,
            request,
            command: Command::RevokeToken { id: TokenId(id(1)) },
        })
    };
    world.now = CORRECT_TIME + YEARS;
    send(&mut world, 0);
    world.now = CORRECT_TIME;
    for key in 1..IDEMPOTENCY_KEYS_PER_SENDER_MAX {
        send(&mut world, key);
    }
    world.now = CORRECT_TIME + REQUEST_KEPT_FOR;
    assert_ne!(
        send(&mut world, IDEMPOTENCY_KEYS_PER_SENDER_MAX),
        ApplyResult::Refused(CommandError::TooManyIdempotencyKeys)
    );
}

#[test]
fn future_dated_subscribers_and_logins_are_evicted() {
    let mut world = World::new(0);
    let ana = UserName::new("ana").unwrap();
    world.apply(Command::Access(AccessChange::AddUser {
        name: ana.clone(),
        password: None,
    }));
    let subscribe = |world: &mut World, n: usize| {
        world.apply(Command::AckEvents {
            subscriber: format!("root/{n}"),
            seq: 0,
        })
    };
    let admit = |world: &mut World, n: u8| {
        world.apply(Command::Access(AccessChange::ApproveLogin {
            hash: vec![n],
            user: ana.clone(),
        }))
    };
    world.now = CORRECT_TIME + YEARS;
    (0..SUBSCRIBERS_MAX).for_each(|n| drop(subscribe(&mut world, n)));
    admit(&mut world, 1);
    world.now = CORRECT_TIME;
    assert!(matches!(
        subscribe(&mut world, SUBSCRIBERS_MAX),
        ApplyResult::Done { .. }
    ));
    admit(&mut world, 2);
    assert_eq!(
        (
            world.state.subscribers.len(),
            world.state.access.approved_logins.len()
        ),
        (1, 1)
    );
}
