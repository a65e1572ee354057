//! Converts deployment rows to API types.

use optimus_api_types::v1 as api;
use optimus_api_types::v1::{DeploymentPhase, DeploymentStepView, ReasonView};
use optimus_common::Reason;
use optimus_common::reason::{InfeasibleNode, InfeasibleReason};
use optimus_common::spec::{Kind, Strategy};
use optimus_core::deployments::{
    self, ReleaseCommandGate, analysis, preflight, release_command_gate,
};
use optimus_core::state::{Deployment, PhaseHistoryEntry, Sample, State, VolumeKey};
use optimus_core::{reconciler, scheduler};

pub fn deployment(state: &State, row: &Deployment) -> api::Deployment {
    let Deployment {
        id,
        key,
        release,
        from_release,
        trigger,
        phase,
        created_at,
        ended_at,
        deadline: _,
        progress: _,
        progress_at: _,
        reason: _,
        since,
        strategy,
        step,
        weight,
        paused,
        promoted,
        aborted: _,
        from_replicas: _,
        relapses: _,
        prepared: _,
        prefetch_reason: _,
        host_owners: _,
        release_step,
        approval,
        triggered_by,
        build,
        traffic,
        phase_history,
        crashes: _,
        replaces: _,
        rehearsal: _,
        backup: _,
        visit: _,
    } = row;
    let workload = state.workload(key);
    // During a rollback, count the replicas of the previous release.
    let counted = workload.map_or(*release, |w| w.release);
    let is_held = matches!(phase, DeploymentPhase::Held | DeploymentPhase::Building);
    let counted = if is_held { *release } else { counted };
    let deployed_release = state.release(key, *release);
    let counted_release = if counted == *release {
        deployed_release
    } else {
        state.release(key, counted)
    };
    let wanted = workload.map_or(0, |w| match counted_release {
        // A job is deployed once it may run. It has replicas only while runs are active.
        Some(release) if release.spec.kind == Kind::Job => 0,
        Some(release) if release.spec.kind == Kind::Daemon => {
            scheduler::daemon_nodes(state, w, release).count() as u32
        }
        _ if phase.is_forward() => reconciler::replicas_for_step(state, w, row),
        _ => w.replicas,
    });
    api::Deployment {
        id: *id,
        key: key.clone(),
        release: *release,
        from_release: *from_release,
        phase: *phase,
        since: *since,
        ready: state
            .allocs_of(key)
            .filter(|a| a.run && a.release == counted && a.is_ready())
            .count() as u32,
        desired: wanted,
        created_at: *created_at,
        ended_at: *ended_at,
        deadline_at: deadline_at(state, row),
        reason: deployment_reason(state, row).as_ref().map(ReasonView::from),
        trigger: trigger.to_string(),
        strategy: strategy.as_str().into(),
        weight: *weight,
        steps: if *strategy == Strategy::Canary {
            steps(state, row, *step)
        } else {
            vec![]
        },
        paused: paused.is_some(),
        promoted: *promoted || !row.keeps_old(),
        release_step: *release_step,
        rehearsal: rehearsal(row),
        hazards: deployments::gates::hazards(row),
        first_visit: deployments::first_visit::describe(state, row).map(Box::new),
        way: phase_history.iter().map(history_entry).collect(),
        also_rolled_back: also_rolled_back(state, row),
        not_rolled_back: not_rolled_back(state, row),
        change: None,
        build: *build,
        triggered_by: triggered_by.clone(),
        approved_by: approval.as_ref().map(|approval| approval.by.clone()),
        commit: super::history::unstarted_edit(state, row)
            .map(|(base, _)| base)
            .or(deployed_release)
            .and_then(|r| r.commit.as_deref())
            .cloned(),
        promoted_from: deployed_release
            .and_then(|r| r.origin.as_ref())
            .map(super::origin),
        traffic: (*traffic != Default::default()).then(|| api::TrafficView {
            new: traffic_side(&traffic.new),
            old: traffic_side(&traffic.old),
            verdict: analysis::summarize(traffic),
        }),
    }
}

/// Like [`deployment`], and also says whether the first visit is still to come.
pub(super) fn deployment_at(
    state: &State,
    row: &Deployment,
    now: optimus_common::Timestamp,
) -> api::Deployment {
    let mut view = deployment(state, row);
    if deployments::first_visit::is_pending(state, row, now) {
        view.first_visit = Some(Box::new(api::FirstVisit::Pending));
    }
    view
}

pub(super) fn rehearsal(row: &Deployment) -> Option<Box<api::Rehearsal>> {
    let gate = row.rehearsal.as_ref()?;
    Some(Box::new(api::Rehearsal::new(
        gate.report.as_ref()?,
        &gate.accepted(),
    )))
}

/// Only the deployment that failed names the others, and not those that followed it.
fn also_rolled_back(state: &State, row: &Deployment) -> Vec<String> {
    use DeploymentPhase::{Failed, RolledBack, RollingBack};
    let is_cause = matches!(row.phase, Failed | RollingBack | RolledBack)
        && crate::problems::needs_alert(state, row);
    match is_cause {
        true => deployments::rollback::returned_with(state, row),
        false => vec![],
    }
    .into_iter()
    .map(str::to_owned)
    .collect()
}

/// These notes describe the present, so only a workload's current deployment has them.
fn not_rolled_back(state: &State, row: &Deployment) -> Vec<String> {
    let is_current = state
        .workload(&row.key)
        .is_some_and(|workload| workload.deployment == Some(row.id));
    if !is_current || !(row.aborted || crate::problems::needs_alert(state, row)) {
        return vec![];
    }
    let mut notes = deployments::rollback::not_returned_with(state, row);
    let breaks = |from: u64| deployments::rehearsal::breaks_on_schema(state, &row.key, from);
    if row.phase == DeploymentPhase::Failed && row.from_release.is_some_and(breaks) {
        let reason = optimus_core::state::LeftAlone::NewSchema;
        notes.push(format!(
            "{} was not rolled back: {reason}",
            row.key.workload
        ));
    }
    notes
}

fn history_entry(row: &PhaseHistoryEntry) -> api::DeploymentTransition {
    let PhaseHistoryEntry {
        at,
        phase,
        weight,
        observed_permille,
    } = *row;
    api::DeploymentTransition {
        at,
        phase,
        weight,
        counted_permille: observed_permille,
    }
}

fn traffic_side(sample: &Sample) -> api::TrafficSide {
    api::TrafficSide {
        requests: sample.requests,
        errors: sample.errors,
        p50_ms: analysis::percentile_ms(sample, 50),
        p95_ms: analysis::percentile_ms(sample, 95),
    }
}

fn steps(state: &State, row: &Deployment, current: u32) -> Vec<DeploymentStepView> {
    let Some(release) = state.release(&row.key, row.release) else {
        return vec![];
    };
    let forward = row.phase.is_forward() && !row.promoted;
    let status = |n: u32| match n.cmp(&current) {
        _ if row.promoted || row.phase == DeploymentPhase::Succeeded => "done",
        std::cmp::Ordering::Less => "done",
        std::cmp::Ordering::Equal if forward => "current",
        _ => "waiting",
    };
    let to_api = |(n, step): (usize, &optimus_common::spec::CanaryStep)| DeploymentStepView {
        weight: step.weight,
        bake: step.bake,
        status: status(n as u32).into(),
    };
    release
        .spec
        .update
        .canary_steps()
        .iter()
        .enumerate()
        .map(to_api)
        .collect()
}

/// Returns when the deployment times out without progress, or when its bake time ends. Returns `None` if it is not
/// waiting for a time.
fn deadline_at(state: &State, row: &Deployment) -> Option<optimus_common::Timestamp> {
    if row.phase.is_final() || row.paused.is_some() || row.is_overdue() {
        return None;
    }
    match row.phase {
        DeploymentPhase::Held => match row.reason {
            Some(Reason::AwaitingApproval { until, .. }) => Some(until),
            _ => None,
        },
        DeploymentPhase::Building => None,
        DeploymentPhase::Baking => bake_ends_at(state, row),
        DeploymentPhase::Promoting if row.keeps_old() => None,
        DeploymentPhase::Preparing if row.release_step.is_some() => {
            match release_command_gate(state, state.workload(&row.key)?, row, row.progress_at) {
                ReleaseCommandGate::Wait { until, .. } => Some(until),
                _ => None,
            }
        }
        _ => Some(deployments::deadline_at(state, row)),
    }
}

fn bake_ends_at(state: &State, row: &Deployment) -> Option<optimus_common::Timestamp> {
    let update = &state.release(&row.key, row.release)?.spec.update;
    let bake = match row.strategy {
        Strategy::Canary => update.canary_steps().get(row.step as usize)?.bake,
        _ => update.hold,
    };
    Some(row.since? + bake)
}

/// Returns why the deployment ended as it did, or what it is waiting for.
pub(super) fn deployment_reason(state: &State, row: &Deployment) -> Option<Reason> {
    let is_held = matches!(row.phase, DeploymentPhase::Held | DeploymentPhase::Building);
    let own = row
        .reason
        .clone()
        .filter(|_| is_held || row.is_overdue() || !row.phase.is_forward());
    // A `Held` deployment has no reason until its gates are evaluated, because clients stop waiting when it gets one.
    own.or_else(|| {
        state
            .awaited_build(row)
            .filter(|_| row.phase == DeploymentPhase::Building)
            .and_then(|build| state.build_reason(build))
    })
    .or_else(|| match deployments::rehearsal::verdict(state, row) {
        deployments::rehearsal::Verdict::Wait(key) if row.phase == DeploymentPhase::Building => {
            let workload = key.workload.to_string();
            Some(Reason::Rehearsing { workload })
        }
        _ => match deployments::update_backup::verdict(state, row) {
            deployments::update_backup::Verdict::Wait(key)
                if row.phase == DeploymentPhase::Building =>
            {
                let workload = key.workload.to_string();
                Some(Reason::BackingUp { workload })
            }
            deployments::update_backup::Verdict::Request
                if row.phase == DeploymentPhase::Building =>
            {
                let first = row.backup.as_ref()?.workloads.first()?;
                let workload = first.workload.to_string();
                Some(Reason::BackingUp { workload })
            }
            _ => waiting_for(state, row),
        },
    })
}

/// Adds the next step to a wait for a job that is stopped or whose run was cancelled, because no deploy starts it.
fn explain_stopped(state: &State, row: &Deployment, reason: Reason) -> Reason {
    let Reason::WaitsFor { workload: name } = &reason else {
        return reason;
    };
    let job = state
        .workloads_in(&row.key.project, &row.key.environment)
        .find(|other| {
            other.key.workload.as_str() == name.as_str()
                && state
                    .release(&other.key, other.release)
                    .is_some_and(|release| release.spec.kind == optimus_common::spec::Kind::Job)
        });
    let Some(job) = job else {
        return reason;
    };
    let is_cancelled = (state.runs_of(&job.key).next_back()).is_some_and(|run| {
        run.release == job.release && run.phase == optimus_core::state::RunPhase::Cancelled
    });
    let (status, command) = match (job.stopped, is_cancelled) {
        (true, _) => ("is stopped", "restart"),
        (false, true) => ("was cancelled", "run"),
        (false, false) => return reason,
    };
    Reason::Missing {
        what: format!(
            "job {name}, listed in `after`, {status}; run `optimus {command} {}`",
            job.key
        ),
    }
}

/// Returns what an active deployment is waiting for, other than its own replicas.
fn waiting_for(state: &State, row: &Deployment) -> Option<Reason> {
    if row.phase.is_final() {
        return None;
    }
    let workload = state
        .workload(&row.key)
        .filter(|w| w.deployment == Some(row.id))?;
    if let Some(pause) = &row.paused {
        return Some(Reason::Paused {
            since: pause.since,
            why: pause.why.clone(),
        });
    }
    match row.phase {
        DeploymentPhase::Preparing if row.release_step.is_some() => {
            match release_command_gate(state, workload, row, row.progress_at) {
                ReleaseCommandGate::Wait { why, .. } => Some(why),
                _ => None,
            }
        }
        DeploymentPhase::Preparing => {
            let unmet = preflight(
                state,
                workload,
                &**state.release(&row.key, row.release)?,
                row.progress_at,
            );
            unmet
                .map(|reason| explain_stopped(state, row, reason))
                .or_else(|| row.prefetch_reason.clone())
        }
        DeploymentPhase::Baking => bake_ends_at(state, row).map(|until| Reason::Baking { until }),
        DeploymentPhase::Promoting if row.keeps_old() => Some(Reason::AwaitingPromotion),
        _ => reconciler::unplaced_slots(state, workload, row.progress_at, 1)
            .pop()
            .map(|(_, reason)| reason)
            .filter(|reason| !awaits_own_volume(state, row, reason))
            .or_else(|| startup_wait(state, row))
            .or_else(|| {
                // An old replica keeps its slot while its replacement does not fit, so no slot reports this.
                let release = state
                    .release(&row.key, workload.release)
                    .filter(|_| row.phase == DeploymentPhase::Placing)?;
                let conflict = state.volume_conflict_reason(&row.key, &release.spec);
                conflict.or_else(|| full_disk(state, row))
            }),
    }
}

/// Returns whether a replica only waits for its predecessor to stop and release a volume, as in every such update.
fn awaits_own_volume(state: &State, row: &Deployment, reason: &Reason) -> bool {
    let Reason::NoNodeFits { nodes, .. } = reason else {
        return false;
    };
    let is_stopping = |subject: &str| {
        state
            .all_allocs_of(&row.key)
            .any(|alloc| !alloc.run && alloc.subject() == subject)
    };
    nodes.iter().any(
        |node| matches!(&node.reason, InfeasibleReason::VolumeInUse { by, .. } if is_stopping(by)),
    )
}

/// Reports a full disk on the node that a volume ties the replacement to.
fn full_disk(state: &State, row: &Deployment) -> Option<Reason> {
    if state
        .allocs_of(&row.key)
        .any(|alloc| alloc.run && alloc.release == row.release)
    {
        return None;
    }
    let spec = &state.release(&row.key, row.release)?.spec;
    let volume = VolumeKey::all_of(&row.key, spec).find_map(|key| state.volumes.get(&key))?;
    let node = state.nodes.get(&volume.node)?;
    let refusal = InfeasibleNode {
        node: node.facts.name.clone(),
        reason: scheduler::check_disk(state, node).err()?,
    };
    Some(Reason::NoNodeFits {
        nodes: vec![refusal],
        counts: vec![],
        need: None,
    })
}

/// Reports the startup check once it is all that the deployment waits for.
fn startup_wait(state: &State, row: &Deployment) -> Option<Reason> {
    let mut newest = row.progress_at;
    for alloc in state
        .allocs_of(&row.key)
        .filter(|a| a.run && !a.is_release_step())
    {
        let status = alloc
            .status
            .as_ref()
            .filter(|_| alloc.release == row.release)?;
        newest = newest.max(status.ready_since?);
    }
    let until = deployments::startup::ends_at(state, row, newest)?;
    (until > newest).then_some(Reason::Baking { until })
}
