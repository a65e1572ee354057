//! Coalescing of repeated events, and OOM kills of child processes.

use optimus_api_types::v1;
use optimus_common::reason::Exit;
use optimus_core::state::EVENT_BURST;

use super::*;

fn deployed(version: u32) -> World {
    let mut world = World::new(2);
    world.state.cluster.as_mut().unwrap().version = version;
    world.deploy("web", spec());
    world.run(20);
    world
}

/// Reports a changed status of the first replica.
fn report(world: &mut World, change: impl FnOnce(&mut AllocStatus)) {
    let replica = world.replicas("web").remove(0);
    world.seq += 1;
    let mut status = AllocStatus {
        seq: world.seq,
        ..AllocStatus::clone(replica.status.as_ref().unwrap())
    };
    change(&mut status);
    world.apply(Command::Report {
        node: replica.node,
        statuses: vec![status],
        gone: vec![],
    });
}

/// Advances the time and applies the flushes that the reconciler requests.
fn wait(world: &mut World, span: Span) {
    world.now = world.now + span;
    let outcome = optimus_core::reconciler::reconcile(&world.state, world.now, &mut || {
        AllocId(uuid::Uuid::nil())
    });
    for command in outcome
        .commands
        .into_iter()
        .filter(|command| matches!(command, Command::FlushEvents { .. }))
    {
        world.apply(command);
    }
}

fn crash(world: &mut World, times: u32) {
    for _ in 0..times {
        wait(world, Span::secs(10));
        let exit = Exit {
            code: Some(1),
            signal: None,
            oom: None,
            at: world.now,
            ran_for: Span::secs(10),
        };
        report(world, |status| {
            status.started_at = Some(exit.at);
            status.last_exit = Some(exit);
        });
    }
}

fn events(world: &World, kind: &str) -> Vec<v1::Event> {
    world
        .state
        .events
        .values()
        .map(|event| view::event(event))
        .filter(|event| event.kind == kind)
        .collect()
}

fn occurrences(events: &[v1::Event]) -> u32 {
    events.iter().map(|event| event.count.unwrap_or(1)).sum()
}

#[test]
fn crash_loop_adds_few_events_whose_counts_add_up() {
    let mut world = deployed(6);
    crash(&mut world, 100);
    let earlier = world.state.events.clone();
    crash(&mut world, 900);
    wait(&mut world, Span::secs(600));
    let exits = events(&world, "copy_exited");
    assert_eq!(occurrences(&exits), 1000);
    assert!(exits.len() <= 20, "{} events", exits.len());
    assert!(
        exits
            .iter()
            .any(|event| event.message.starts_with("exited with status 1")
                && event.message.contains(" times, last at "))
    );
    assert!(
        earlier
            .iter()
            .all(|(position, event)| world.state.events.get(position) == Some(event)),
        "recorded events must not change"
    );
    crash(&mut world, 1);
    assert_eq!(
        events(&world, "copy_exited").last().unwrap().count,
        None,
        "a crash after a quiet time is recorded at once"
    );
}

#[test]
fn pending_repeats_are_recorded_before_the_replica_stops() {
    let mut world = deployed(6);
    crash(&mut world, EVENT_BURST);
    report(&mut world, |status| {
        status.phase = Phase::Stopped;
        status.ready = false;
    });
    assert_eq!(occurrences(&events(&world, "copy_exited")), EVENT_BURST);
    assert_eq!(
        world.state.events.get_max().unwrap().1.kind,
        EventKind::ReplicaStopped
    );
    assert!(world.state.event_series.is_empty());
}

#[test]
fn older_cluster_records_every_event_and_no_oom_kill() {
    let mut world = deployed(5);
    crash(&mut world, 50);
    report(&mut world, |status| status.child_oom_kills = Some(1));
    assert_eq!(
        (
            events(&world, "copy_exited").len(),
            events(&world, "copy_oom_kill").len()
        ),
        (50, 0)
    );
    assert!(world.state.event_series.is_empty());
    assert_eq!(
        world.replicas("web")[0]
            .status
            .as_ref()
            .unwrap()
            .child_oom_kills,
        None
    );
}

#[test]
fn each_oom_kill_of_a_child_process_is_recorded_once() {
    let mut world = deployed(6);
    for kills in [1, 1, 3] {
        report(&mut world, |status| status.child_oom_kills = Some(kills));
    }
    // The count of a restarted replica starts again.
    report(&mut world, |status| {
        status.started_at = Some(Timestamp(7));
        status.child_oom_kills = Some(1);
    });
    let messages: Vec<String> = events(&world, "copy_oom_kill")
        .into_iter()
        .map(|event| event.message)
        .collect();
    let one = "out of memory: a child process was killed; the replica is still running";
    assert_eq!(
        messages,
        [
            one,
            "out of memory: 2 child processes were killed; the replica is still running",
            one
        ]
    );
}
