//! A server's clock is temporarily far off. Its timestamps must not block anything afterwards, and nothing may run
//! twice.

use optimus_common::UserName;
use optimus_common::spec::{Missed, Overlap};

use super::fleet::*;
use super::*;

const HOUR: Span = Span::secs(3600);
const YEARS: Span = Span(10 * 365 * 24 * HOUR.0);
/// 2026-01-01T00:00:00Z
const RIGHT: Timestamp = Timestamp(1_767_225_600_000);

fn hourly(missed: Missed) -> WorkloadSpec {
    let schedule = Schedule { missed, overlap: Overlap::Allow, ..Schedule::of("0 * * * *") };
    WorkloadSpec { runs: Some(Runs { keep: 200, ..Runs::of(Some(&schedule)) }), schedule: Some(schedule), ..job() }
}

/// Returns the scheduled times that had a run, in hours since `began`. Earlier times are 0.
fn hours(fleet: &Fleet, began: Timestamp) -> Vec<u64> {
    fleet.runs("hourly").iter().filter_map(|run| run.scheduled_for).map(|at| at.since(began).0 / HOUR.0).collect()
}

#[test]
fn a_schedule_goes_on_after_a_clock_that_was_ahead() {
    for (missed, ahead, expected) in [
        // The last hour before the decided time is waited out, because clocks may differ by that much.
        (Missed::RunOnce, Span(5 * HOUR.0), [vec![1, 6, 2, 3, 4], (7..=25).collect()].concat()),
        (Missed::RunAll, Span(5 * HOUR.0), (1..=25).collect()),
        (Missed::RunOnce, YEARS, [vec![1, 1 + YEARS.0 / HOUR.0], (2..=25).collect()].concat()),
    ] {
        let mut fleet = Fleet::new(1);
        let began = fleet.now;
        fleet.deploy("hourly", hourly(missed));
        fleet.pass_by(3600, 60);
        let right = fleet.now;
        fleet.now = right + ahead + Span::secs(600);
        fleet.pass(15);
        fleet.now = right;
        fleet.pass_by(24 * 3600, 60);
        assert_eq!(hours(&fleet, began), expected, "{missed:?} {ahead}");
        fleet.replays();
    }
}

#[test]
fn a_schedule_goes_on_after_a_clock_that_was_behind() {
    let mut fleet = Fleet::new(1);
    let began = fleet.now;
    fleet.deploy("hourly", hourly(Missed::RunAll));
    fleet.pass_by(5 * 3600, 60);
    fleet.pass(15);
    let right = fleet.now;
    fleet.now = right - Span(30 * 24 * HOUR.0);
    fleet.pass_by(2 * 3600, 60);
    fleet.now = right + Span(2 * HOUR.0);
    fleet.pass_by(3600, 60);
    assert_eq!(hours(&fleet, began), [1, 2, 3, 4, 5, 0, 0, 6, 7, 8]);
    fleet.replays();
}

#[test]
fn a_run_that_failed_is_tried_again() {
    let mut fleet = Fleet::new(1);
    fleet.work("flaky", Work { exits: vec![3, 0], ..Work::default() });
    let right = fleet.now;
    fleet.now = right + YEARS;
    fleet.deploy("flaky", WorkloadSpec { runs: Some(Runs { retries: 1, ..Runs::of(None) }), ..job() });
    fleet.pass(10);
    assert!(fleet.runs("flaky")[0].retry_at > Some(right));
    fleet.now = right;
    fleet.pass(15);
    assert_eq!(fleet.phases("flaky"), [RunPhase::Succeeded]);
}

#[test]
fn a_deployment_has_its_deadline_from_then_on() {
    let mut world = World::new(1);
    world.behaviour.insert(1, Behaviour::NeverReady);
    let right = world.now;
    world.now = right + YEARS;
    world.deploy("web", spec());
    world.reconcile();
    world.agents();
    world.now = right;
    world.run(55);
    assert!(!world.deployment("web").phase.is_final());
    world.run(10);
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Failed);
}

#[test]
fn a_port_that_a_stranger_had_is_used_again() {
    let mut world = World::new(1);
    let until = world.now + YEARS;
    let node = *world.state.nodes.keys().next().unwrap();
    let row = Arc::make_mut(world.state.nodes.get_mut(&node).unwrap());
    row.blocked_ports = (row.facts.ports.0..=row.facts.ports.1).map(|port| (port, until)).collect();
    world.deploy("web", spec());
    world.run(2);
    assert_eq!(world.ready("web"), 3);
}

#[test]
fn a_router_that_is_gone_is_not_waited_for() {
    let mut world = World::new(1);
    let right = world.now;
    world.now = right + YEARS;
    world.apply(Command::AckEndpoints { router: "gone".into(), generation: 0 });
    world.now = right;
    world.deploy("web", spec());
    world.run(3);
    assert!(crate::endpoints::acknowledged(&world.state, &key("web"), world.now));
    world.apply(Command::AckEndpoints { router: "edge".into(), generation: 0 });
    assert_eq!(world.state.routers.keys().collect::<Vec<_>>(), ["edge"]);
}

/// The oldest result appears to be in the future indefinitely, and all others are queued behind it.
#[test]
fn a_sender_of_keys_gets_room_again() {
    let mut world = World::new(0);
    let send = |world: &mut World, key: u64| {
        let request = Some((keyed_id("busy", &key.to_string()), vec![]));
        world.propose(Proposal { at: world.now, request, command: Command::RevokeToken { id: TokenId(id(1)) } })
    };
    world.now = RIGHT + YEARS;
    send(&mut world, 0);
    world.now = RIGHT;
    for key in 1..KEYED_OF_SENDER_MAX {
        send(&mut world, key);
    }
    world.now = RIGHT + REQUEST_KEPT_FOR;
    assert_ne!(send(&mut world, KEYED_OF_SENDER_MAX), Applied::Refused(Refusal::KeysUsedUp));
}

#[test]
fn subscribers_and_admissions_of_then_are_forgotten() {
    let mut world = World::new(0);
    let ana = UserName::new("ana").unwrap();
    world.apply(Command::Access(AccessChange::AddUser { name: ana.clone(), password: None }));
    let subscribe = |world: &mut World, n: usize| world.apply(Command::AckEvents { subscriber: format!("root/{n}"), seq: 0 });
    let admit = |world: &mut World, n: u8| world.apply(Command::Access(AccessChange::Admit { hash: vec![n], user: ana.clone() }));
    world.now = RIGHT + YEARS;
    (0..SUBSCRIBERS_MAX).for_each(|n| drop(subscribe(&mut world, n)));
    admit(&mut world, 1);
    world.now = RIGHT;
    assert!(matches!(subscribe(&mut world, SUBSCRIBERS_MAX), Applied::Done { .. }));
    admit(&mut world, 2);
    assert_eq!((world.state.subscribers.len(), world.state.access.admissions.len()), (1, 1));
}
