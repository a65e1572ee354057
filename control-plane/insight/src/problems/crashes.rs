//! Reports crash loops and out-of-memory kills.

use std::collections::BTreeMap;

use optimus_api_types::problems::Problem;
use optimus_common::reason::HostMemory;
use optimus_common::{Reason, Span, Timestamp, WorkloadKey};
use optimus_core::crash_loops::{crash_loop, server_time};
use optimus_core::healing::headroom::raised_memory_limit;
use optimus_core::state::{Alloc, EventDetail, EventKind, State};

use super::{Health, WorkloadFacts, codes, symptom};

/// How long an OOM kill is a problem.
const OOM_WINDOW: Span = Span::secs(600);

pub(super) fn problem(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    facts.replicas().find_map(|alloc| {
        let reason = crash_loop(health.state, alloc, health.now)?;
        let mut summary = format!(
            "{} has restarted {} times",
            alloc.name(),
            alloc.status.as_ref()?.restarts
        );
        let is_newest = (health.state).are_equivalent(&alloc.key, alloc.release, facts.row.newest);
        if !is_newest {
            summary += &format!(" in release {}", alloc.release);
        }
        let mut problem = symptom(codes::CRASH_LOOP, &alloc.key, summary, Some(&reason));
        if matches!(reason.root_cause(), Reason::OutOfMemory { .. })
            && alloc.release == facts.release.number
        {
            add_memory_advice(&mut problem, health.state, facts, full_host(alloc));
        }
        Some(problem)
    })
}

pub(super) fn out_of_memory(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let key = &facts.row.key;
    let own = || {
        (facts.allocs.iter())
            .filter(|alloc| (health.state).are_equivalent(key, alloc.release, facts.release.number))
    };
    let exits = own().filter_map(|alloc| {
        let exit = alloc
            .status
            .as_ref()?
            .last_exit
            .as_ref()
            .filter(|exit| exit.oom.is_some())?;
        Some(server_time(health.state, alloc, exit.at)).filter(|at| *at <= health.now)
    });
    // An event names no release, so one from the time of a rollout needs a replica that confirms it.
    let logged = health.logged_oom_kill(key).filter(|at| {
        let mut statuses = own().filter_map(|alloc| alloc.status.as_ref());
        !may_be_of_another_release(health.state, key, *at)
            || statuses.any(|status| status.child_oom_kills.is_some_and(|kills| kills > 0))
    });
    // A newer release may have raised the limit.
    let at = exits
        .chain(logged)
        .max()
        .filter(|at| *at >= facts.release.created_at && health.now.since(*at) < OOM_WINDOW)?;
    let limit = facts.release.spec.resources.memory_limit.human();
    let host = own().find_map(|alloc| full_host(alloc));
    let summary = match host {
        Some(host) => format!(
            "a process was killed at {at}, because node {} ran out of memory",
            host.node
        ),
        None => format!("a process was killed for lack of memory at {at}; the limit is {limit}"),
    };
    let mut problem = symptom(codes::OUT_OF_MEMORY, key, summary, None);
    add_memory_advice(&mut problem, health.state, facts, host);
    Some(problem)
}

/// Returns whether the replicas of another release may have run at or after `at`.
fn may_be_of_another_release(state: &State, key: &WorkloadKey, at: Timestamp) -> bool {
    state.deployments_of(key).any(|row| {
        let is_change =
            (row.from_release).is_some_and(|from| !state.are_equivalent(key, from, row.release));
        let has_started = row.prepared || row.release_step.is_some();
        is_change && has_started && row.ended_at.is_none_or(|ended_at| at <= ended_at)
    })
}

/// Returns the node's memory, if the replica's last OOM kill was not at its own limit.
fn full_host(alloc: &Alloc) -> Option<&HostMemory> {
    alloc.status.as_ref()?.full_host.as_deref()
}

fn add_memory_advice(
    problem: &mut Problem,
    state: &State,
    facts: &WorkloadFacts<'_>,
    host: Option<&HostMemory>,
) {
    let key = &facts.row.key;
    let limit = facts.release.spec.resources.memory_limit;
    // A larger reservation might fit on no node.
    let request = facts.release.spec.resources.memory_request;
    let advice = match (host, raised_memory_limit(state, key, limit)) {
        (Some(host), _) => host.to_string(),
        (None, Some(raised)) => {
            format!("`optimus scale {key} --memory {request}..{raised}` raises the limit")
        }
        (None, None) => "the node has no more memory than this limit".to_owned(),
    };
    problem.evidence.push(advice);
}

/// Returns the time of the last recent OOM kill in the event log, by workload.
pub(super) fn oom_events(state: &State, now: Timestamp) -> BTreeMap<&str, Timestamp> {
    let mut oom_events = BTreeMap::new();
    for event in state
        .events
        .values()
        .rev()
        .take_while(|event| now.since(event.at) < OOM_WINDOW)
    {
        let is_oom_exit = || {
            event
                .reason
                .as_ref()
                .is_some_and(|reason| matches!(reason.root_cause(), Reason::OutOfMemory { .. }))
        };
        let is_oom = event.kind == EventKind::ReplicaOomKill
            || (event.kind == EventKind::ReplicaExited && is_oom_exit());
        // The subject is a replica, such as `shop/prod/web-0`.
        if let Some((workload, _)) = event
            .subject
            .rsplit_once('-')
            .filter(|_| is_oom && event.at <= now)
        {
            // A summary of repeated kills is logged later, possibly after the release that has raised the limit.
            let at = match &event.detail {
                Some(EventDetail::Repeated { last_at, .. }) => *last_at,
                _ => event.at,
            };
            let latest: &mut Timestamp = oom_events.entry(workload).or_insert(at);
            *latest = at.max(*latest);
        }
    }
    oom_events
}
