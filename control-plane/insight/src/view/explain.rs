//! Explains the state of a workload or replica, for `optimus explain`.

use std::sync::Arc;

use optimus_api_types::problems::Problem;
use optimus_api_types::v1::{self as api, WorkloadPhase};
use optimus_common::model::kept_files::kept_files_note;
use optimus_common::protocol::Phase;
use optimus_common::spec::{KEPT_FILES_ATTRIBUTE, Kind, Resources};
use optimus_common::text::counted;
use optimus_common::{Reason, Timestamp};
use optimus_core::state::{Alloc, State, Workload};
use optimus_core::{reconciler, scheduler};

use super::placement::placement_failures;
use super::workloads::missing_spec;
use super::{allocation, backups, event, whole_seconds, workload};
use crate::problems::codes;
use crate::problems::readiness::allocation_reason;

/// Number of events included in an explanation.
const EVENTS_SHOWN: usize = 10;
/// Number of nodes evaluated in an explanation.
const NODES_SHOWN: usize = 10;

/// Explains a workload's current status.
pub fn explain_workload(state: &State, row: &Workload, now: Timestamp) -> api::Explanation {
    let view = workload(state, row, now);
    let key = &row.key;
    let mut evidence = vec![format!(
        "release {} should run with {} {}; {} running, {} ready",
        row.release,
        view.replicas_desired,
        if view.replicas_desired == 1 {
            "replica"
        } else {
            "replicas"
        },
        view.replicas_running,
        view.replicas_ready
    )];
    if let Some(status) = &view.autoscaling {
        // The summary may end with the latest decision, which gets its own line with its time.
        let summary = status
            .last_decision
            .and_then(|decision| status.summary.strip_suffix(&format!("; {decision}")));
        evidence.push(format!(
            "autoscaling: {}",
            summary.unwrap_or(&status.summary)
        ));
        evidence.extend(status.last_decision.map(|decision| {
            format!(
                "latest autoscaling decision, at {}: {decision}",
                decision.at
            )
        }));
    }
    if let Some(d) = &view.deployment {
        let name = d.phase.as_str();
        evidence.push(format!(
            "latest deployment ({}) of release {}: {name}",
            d.trigger, d.release
        ));
        if let Some(reason) = &d.reason {
            let label = if d.phase.is_final() {
                "reason"
            } else {
                "waiting"
            };
            evidence.push(format!("{label}: {}", reason.message));
        }
    }
    for alloc in state
        .allocs_of(key)
        .filter(|a| a.run && !a.is_ready())
        .take(EVENTS_SHOWN)
    {
        let why = allocation_reason(state, alloc)
            .map_or_else(|| "no reason reported".to_owned(), |r| r.to_string());
        evidence.push(format!("{}: {why}", alloc.name()));
    }
    let mut unschedulable = view.is_unschedulable();
    for (index, reason) in reconciler::unplaced_slots(state, row, now, EVENTS_SHOWN) {
        unschedulable |= reason.is_unschedulable();
        evidence.push(format!(
            "{}-{index} is not scheduled: {reason}",
            key.workload
        ));
    }
    evidence.extend(backups::describe_backups(state, key, now));
    evidence.extend(placement_evidence(state, row, now));
    let subject = key.to_string();
    let summary = match (&view.reason, view.phase) {
        (_, WorkloadPhase::Stopped) => format!("{} was stopped on request", key.workload),
        (_, WorkloadPhase::Ready)
            if view.autoscaling.as_ref().is_some_and(|status| status.idle) =>
        {
            format!("{} is idle; the next request starts it", key.workload)
        }
        (_, WorkloadPhase::Ready) if view.spec.kind == Kind::Job => {
            format!(
                "{} is healthy; replicas running for its active runs: {}",
                key.workload, view.replicas_ready
            )
        }
        (_, WorkloadPhase::Ready) => format!(
            "{} is ready: {} of {} replicas",
            key.workload, view.replicas_ready, view.replicas_desired
        ),
        (Some(reason), _) => {
            format!(
                "{}: {} of {} replicas ready: {}",
                key.workload, view.replicas_ready, view.replicas_desired, reason.message
            )
        }
        (None, _) => format!(
            "{}: {} of {} replicas ready",
            key.workload, view.replicas_ready, view.replicas_desired
        ),
    };
    api::Explanation {
        summary,
        allocation: None,
        placement: unschedulable
            .then(|| placement_failures(state, row, now))
            .flatten(),
        hint: view
            .reason
            .as_ref()
            .filter(|_| view.phase != WorkloadPhase::Ready)
            .map(|r| r.hint.clone()),
        workload: view,
        evidence,
        events: events_of(state, |s| {
            s == subject
                || s.strip_prefix(&subject)
                    .is_some_and(|rest| rest.starts_with('-'))
        }),
    }
}

/// Adds a workload's problems to its explanation, or to that of one of its replicas.
pub fn with_problems(mut explanation: api::Explanation, problems: &[Problem]) -> api::Explanation {
    let failures = || problems.iter().filter(|problem| !problem.is_notice());
    let Some(worst) = failures().next() else {
        return explanation;
    };
    // The hint of a reason is more specific than a problem's next step, but it does not know about volumes.
    if explanation.hint.is_none() || worst.code == codes::VOLUME_NODE_DOWN {
        explanation.hint = Some(worst.next_step.clone());
    }
    if explanation.allocation.is_none() && explanation.workload.phase == WorkloadPhase::Ready {
        explanation.summary = format!(
            "{} has a problem: {}",
            explanation.workload.key.workload, worst.summary
        );
    }
    for problem in failures() {
        explanation
            .evidence
            .push(format!("problem: {}", problem.summary));
        explanation.evidence.extend_from_slice(&problem.evidence);
    }
    explanation
}

/// Describes how each node rates one more replica, best first: its score terms, or the check it fails and by how much.
fn placement_evidence(state: &State, row: &Workload, now: Timestamp) -> Vec<String> {
    let Some(release) = state
        .release(&row.key, row.release)
        .filter(|_| !row.stopped)
    else {
        return vec![];
    };
    let evaluations = scheduler::explain_placement(state, &row.key, &release.spec, now);
    let more = evaluations.len().saturating_sub(NODES_SHOWN);
    let mut lines: Vec<String> = evaluations
        .into_iter()
        .take(NODES_SHOWN)
        .map(|evaluation| match evaluation.result {
            Ok(score) => {
                let terms: Vec<String> = score
                    .terms()
                    .iter()
                    .map(|(name, value)| format!("{name} {value}"))
                    .collect();
                format!(
                    "another replica could run on {} (scores out of 1000: {})",
                    evaluation.name,
                    terms.join(", ")
                )
            }
            Err(refusal) => format!(
                "another replica could not run on {}: {refusal}",
                evaluation.name
            ),
        })
        .collect();
    if more > 0 {
        lines.push(format!("and {}", counted(more, "more node")));
    }
    lines
}

/// Explains an allocation's current status.
pub fn explain_allocation(state: &State, row: &Alloc, now: Timestamp) -> api::Explanation {
    let view = allocation(state, row);
    let name = row.name();
    let mut evidence = Vec::new();
    let node = view
        .node_name
        .clone()
        .unwrap_or_else(|| row.node.to_string());
    evidence.push(format!(
        "release {} placed on {node} at {}",
        row.release, row.created_at
    ));
    if !view.current {
        evidence.push(format!(
            "{node} is not responding; showing the last known state"
        ));
    }
    if let (Some(pid), Some(at)) = (view.pid, view.started_at) {
        evidence.push(format!(
            "process {pid} started at {at}, {} ago",
            whole_seconds(now.since(at))
        ));
    }
    if let Some(Resources {
        cpu, memory_limit, ..
    }) = row.status.as_ref().and_then(|s| s.limits)
    {
        let wanted = state
            .release(&row.key, row.release)
            .filter(|release| row.awaits_limits(&release.spec));
        let pending_limits = wanted.map_or_else(String::new, |release| {
            let Resources {
                cpu, memory_limit, ..
            } = release.spec.resources;
            format!(
                "; release {} specifies {} and {}",
                release.number,
                counted(cpu, "core"),
                memory_limit.human()
            )
        });
        evidence.push(format!(
            "limits: {} and {} of memory{pending_limits}",
            counted(cpu, "core"),
            memory_limit.human()
        ));
    }
    let request = state
        .release(&row.key, row.release)
        .and_then(|release| release.spec.resources.cpu_request);
    if let Some((request, limits)) = request.zip(row.status.as_ref().and_then(|s| s.limits)) {
        evidence.push(match limits.cpu_request {
            Some(applied) => format!("CPU request: {}", counted(applied, "core")),
            None => format!("CPU request: {request}, which needs agent 0.3.0 to take effect"),
        });
    }
    if view.restarts > 0 {
        evidence.push(format!(
            "restarted {} {}",
            view.restarts,
            if view.restarts == 1 { "time" } else { "times" }
        ));
        let keeps_files = (state.nodes.get(&row.node))
            .is_some_and(|node| node.facts.attributes.contains_key(KEPT_FILES_ATTRIBUTE));
        if keeps_files && state.spec_of(row).is_some_and(|spec| spec.has_own_files()) {
            evidence.push(kept_files_note(&row.key));
        }
    }
    if let Some(exit) = &view.last_exit {
        let mut line = format!("last exit: {exit} at {}", exit.at);
        if let Some(oom) = exit.oom {
            line.push_str(&format!(
                "; out of memory: limit {}, peak {}",
                oom.limit.human(),
                oom.peak.human()
            ));
        }
        evidence.push(line);
    }
    for device in &view.devices {
        evidence.push(format!(
            "has exclusive use of device {} {}",
            device.kind, device.id
        ));
    }
    for volume in &view.volumes {
        evidence.push(format!("uses volume {volume} on {node}"));
    }
    for limit in &view.unenforced {
        evidence.push(format!("not enforced on this node: {limit}"));
    }
    let phase = match view.phase {
        Phase::Running if view.ready => "running and ready".to_owned(),
        Phase::Running => "running, not ready".to_owned(),
        Phase::Backoff => "waiting to restart".to_owned(),
        Phase::Starting if view.restarts > 0 => "restarting".to_owned(),
        other => format!("{other:?}").to_lowercase(),
    };
    let summary = match &view.reason {
        Some(reason) if !matches!(reason.detail, Reason::Starting) => {
            format!("{name} is {phase}: {}", reason.message)
        }
        _ => format!("{name} is {phase}"),
    };
    let subject = row.subject();
    let workload_row = state.workload(&row.key);
    let workload_view =
        workload_row.map_or_else(|| workload_of_orphan(row), |w| workload(state, w, now));
    api::Explanation {
        summary,
        hint: view
            .reason
            .as_ref()
            .filter(|r| !r.detail.is_benign())
            .map(|r| r.hint.clone()),
        allocation: Some(view),
        placement: None,
        workload: workload_view,
        evidence,
        events: events_of(state, |s| s == subject),
    }
}

/// Returns a placeholder workload for an allocation that has briefly outlived its workload's row.
fn workload_of_orphan(row: &Alloc) -> api::Workload {
    api::Workload {
        id: None,
        key: row.key.clone(),
        release: row.release,
        phase: WorkloadPhase::Stopped,
        replicas_desired: 0,
        replicas_ready: 0,
        replicas_running: 0,
        completed: false,
        restarts: 0,
        created_at: row.created_at,
        updated_at: row.created_at,
        revision: 0,
        spec: Arc::new(missing_spec()),
        deployment: None,
        reason: None,
        endpoints: vec![],
        endpoints_closed: false,
        urls: vec![],
        url_warning: None,
        autoscaling: None,
        usage: None,
    }
}

fn events_of(state: &State, matches_subject: impl Fn(&str) -> bool) -> Vec<api::Event> {
    let mut found: Vec<api::Event> = state
        .events
        .values()
        .rev()
        .filter(|e| matches_subject(&e.subject))
        .take(EVENTS_SHOWN)
        .map(|e| event(e))
        .collect();
    found.reverse();
    found
}
