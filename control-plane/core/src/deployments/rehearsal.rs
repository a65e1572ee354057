//! Decides which deploys are rehearsed, on which data, and what follows from the report.
//!
//! ```text
//! held ─► building ─► (the leader's task rehearses, and stores the report) ─► admitted, or ended
//! ```
//!
//! A rehearsal is one more [gate](super::gates) of a held deployment. It comes after the approval and the build, and every
//! workload of the deploy waits for it, so a deploy that it stops has changed nothing.

use std::sync::Arc;

use optimus_api_types::v1::RestoreRequest;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::model::rehearsal::RehearsalMode;
use optimus_common::preview::PREVIEW_LABEL;
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::database::Engine;
use optimus_common::{NodeId, Reason, Timestamp, WorkloadKey};

use crate::backups::{self, planner};
use crate::state::{Deployment, Feature, RecoveryPoint, Release, State, has_same_code};
use crate::{databases, scheduler};

/// The releases and the data of a rehearsal.
#[derive(Debug)]
pub struct RehearsalPlan<'a> {
    pub node: NodeId,
    pub database: &'a Arc<Release>,
    pub point: Arc<RecoveryPoint>,
    /// The time up to which the WAL is replayed.
    pub until: Option<Timestamp>,
    pub new: &'a Arc<Release>,
    pub current: Option<&'a Arc<Release>>,
}

/// Why a rehearsal cannot run.
#[derive(Debug, thiserror::Error)]
pub enum RehearsalRefusal {
    #[error("its release was removed")]
    NoRelease,
    #[error("no variable refers to a managed PostgreSQL, as `{{{{ databases.db.url }}}}` does")]
    NoDatabase,
    #[error("its variables refer to several PostgreSQL databases, and only one can be copied")]
    SeveralDatabases,
    #[error("it runs from a directory of the host, which a rehearsal may not use")]
    HostDirectory,
    #[error("{0} has no backup yet; run `optimus backup run {0}`")]
    NoBackup(WorkloadKey),
    #[error("{0} is being upgraded")]
    Upgrading(WorkloadKey),
    #[error(transparent)]
    Restore(#[from] planner::Refusal),
    #[error("the node of {0} is down")]
    NodeDown(WorkloadKey),
    #[error("the newest backup of {0} is on another node; run `optimus backup run {0}`")]
    BackupElsewhere(WorkloadKey),
    #[error("it runs on the database's node {node}, which the service cannot use: {cause}")]
    WrongNode {
        node: String,
        cause: InfeasibleReason,
    },
}

/// What the rehearsals of a deploy mean for one of its held deployments.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    Proceed,
    /// The rehearsal of this workload has not finished.
    Wait(WorkloadKey),
    Stop(Reason),
}

fn postgres_keys(key: &WorkloadKey, spec: &WorkloadSpec) -> Vec<WorkloadKey> {
    (spec.bindings.databases.iter())
        .filter(|(_, engine)| **engine == Engine::Postgres)
        .map(|(name, _)| WorkloadKey {
            workload: name.clone(),
            ..key.clone()
        })
        .collect()
}

/// Returns whether a deploy of `spec` must be rehearsed. A new database has no data to rehearse on.
pub fn is_needed(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    mode: RehearsalMode,
) -> bool {
    let is_requested = mode == RehearsalMode::Only;
    let Some(step) = (spec.update.release.as_ref()).filter(|step| step.rehearse || is_requested)
    else {
        return false;
    };
    let stable = |key: &WorkloadKey| state.release(key, state.workload(key)?.stable?);
    // Nothing identifies the code in a directory of the host.
    let is_deployed = has_own_code(spec)
        && stable(key).is_some_and(|stable| {
            let command = stable.spec.update.release.as_ref().map(|step| &step.run);
            let has_tag_moved =
                state.had(Feature::Admission) && stable.spec.has_other_image_than(spec);
            has_same_code(&stable.spec, spec) && !has_tag_moved && command == Some(&step.run)
        });
    let databases = postgres_keys(key, spec);
    let has_no_data = !databases.is_empty() && databases.iter().all(|key| stable(key).is_none());
    state.had(Feature::Rehearsals)
        && !spec.labels.contains_key(PREVIEW_LABEL)
        && (is_requested || !is_deployed)
        && !has_no_data
}

fn has_own_code(spec: &WorkloadSpec) -> bool {
    spec.artifact.is_some() || spec.container().is_some()
}

/// Returns whether a deployment is approved and built, and lacks only its own rehearsal.
pub fn is_due(state: &State, held: &Deployment) -> bool {
    let is_pending = (held.rehearsal.as_ref())
        .is_some_and(|gate| gate.report.is_none() && gate.awaits.contains(&held.id));
    is_pending
        && held.phase == DeploymentPhase::Building
        && (state.release(&held.key, held.release)).is_some_and(|release| !release.is_unbuilt())
}

/// Returns the deployments whose rehearsal should be running.
pub fn due(state: &State) -> impl Iterator<Item = &Arc<Deployment>> {
    (state.workloads.values())
        .filter_map(|row| state.held_deployment(row))
        .filter(|held| is_due(state, held))
}

/// Returns the releases whose code `node` needs for a rehearsal.
pub fn releases_on(state: &State, node: NodeId) -> impl Iterator<Item = &Arc<Release>> {
    due(state)
        .filter_map(|held| state.release(&held.key, held.release))
        .filter(move |new| {
            let keys = postgres_keys(&new.key, &new.spec);
            keys.iter()
                .any(|key| databases::volume_node(state, key) == Some(node))
        })
        .flat_map(|new| [Some(new), current_release(state, &new.key)])
        .flatten()
}

fn current_release<'a>(state: &'a State, key: &WorkloadKey) -> Option<&'a Arc<Release>> {
    let stable = state.release(key, state.workload(key)?.stable?);
    stable.filter(|release| has_own_code(&release.spec))
}

/// Selects the data and the node. Only the database's own node has its newest WAL.
pub fn plan<'a>(
    state: &'a State,
    held: &Deployment,
    now: Timestamp,
) -> Result<RehearsalPlan<'a>, RehearsalRefusal> {
    let new = (state.release(&held.key, held.release)).ok_or(RehearsalRefusal::NoRelease)?;
    let key = match &postgres_keys(&held.key, &new.spec)[..] {
        [] => return Err(RehearsalRefusal::NoDatabase),
        [key] => key.clone(),
        _ => return Err(RehearsalRefusal::SeveralDatabases),
    };
    if !has_own_code(&new.spec) {
        return Err(RehearsalRefusal::HostDirectory);
    }
    if databases::upgrade::in_progress(state, &key).is_some() {
        return Err(RehearsalRefusal::Upgrading(key));
    }
    // The same deploy may add an extension that the migration needs.
    let changed = (state
        .workload(&key)
        .and_then(|row| state.held_deployment(row)))
    .filter(|row| {
        row.rehearsal
            .as_ref()
            .is_some_and(|gate| gate.awaits.contains(&held.id))
    })
    .and_then(|row| state.release(&key, row.release));
    let database =
        (changed.or(databases::release(state, &key))).ok_or(RehearsalRefusal::NoDatabase)?;
    let Some(row) = state.backups.get(&key).filter(|row| !row.points.is_empty()) else {
        return Err(RehearsalRefusal::NoBackup(key));
    };
    let archives =
        backups::policy(state, &key).is_some_and(|(_, policy)| policy.continuous.is_some());
    let request = RestoreRequest {
        at: archives.then_some(now),
        beside: true,
        rehearsal: true,
        ..RestoreRequest::default()
    };
    let point = Arc::clone(planner::plan_restore(state, &key, &request, now)?.point);
    let node = databases::volume_node(state, &key).and_then(|id| state.nodes.get(&id));
    let Some(node) = node.filter(|node| node.up) else {
        return Err(RehearsalRefusal::NodeDown(key));
    };
    if backups::node_for_replay_preview(state, &key, &point).ok() != Some(node.id) {
        return Err(RehearsalRefusal::BackupElsewhere(key));
    }
    let name = || node.facts.name.clone();
    // The node gets the service's code and secrets, so the service's placement rules must allow it.
    scheduler::check_constraints(node, &new.spec).map_err(|cause| RehearsalRefusal::WrongNode {
        node: name(),
        cause,
    })?;
    Ok(RehearsalPlan {
        node: node.id,
        database,
        until: point.continuous.then(|| {
            planner::Backup::new(state, &key, row, &point)
                .replay_until(request.at.unwrap_or(point.at))
        }),
        point,
        new,
        current: current_release(state, &held.key),
    })
}

/// Judges a held deployment by the reports that it waits for.
pub fn verdict(state: &State, held: &Deployment) -> Verdict {
    let Some(gate) = &held.rehearsal else {
        return Verdict::Proceed;
    };
    let cancel = |why: String| Verdict::Stop(Reason::Aborted { why: Some(why) });
    if let Some(report) = &gate.report {
        if gate.mode == RehearsalMode::Only {
            return cancel("only its rehearsal was requested".to_owned());
        }
        if let Some(fault) = report.fault(&gate.accepted()) {
            return Verdict::Stop(Reason::RehearsalStopped { fault });
        }
    }
    let mut verdict = Verdict::Proceed;
    for id in gate
        .awaits
        .iter()
        .filter(|id| gate.mode != RehearsalMode::Only || **id == held.id)
    {
        let Some(other) = state.deployments.get(id) else {
            return cancel("the rehearsal of its deploy is gone".to_owned());
        };
        let has_started =
            (state.release(&other.key, other.release)).is_some_and(|release| !release.held);
        let has_passed = other
            .rehearsal_report()
            .is_some_and(|report| report.fault(&gate.accepted()).is_none());
        if other.phase.is_final() && !(has_started && has_passed) {
            return cancel(format!(
                "{}, from the same deploy, was not deployed",
                other.key.workload
            ));
        }
        if !has_passed {
            verdict = Verdict::Wait(other.key.clone());
        }
    }
    verdict
}

/// Returns whether a rehearsal has shown that release `to` belongs to code that breaks on the present schema.
pub fn breaks_on_schema(state: &State, key: &WorkloadKey, to: u64) -> bool {
    let has_broken = |row: &Arc<Deployment>| {
        let has_migrated = row.prepared || row.phase == DeploymentPhase::Succeeded;
        has_migrated
            && row
                .rehearsal_report()
                .is_some_and(|report| report.breaks_current_release())
    };
    state.deployments_of(key).any(|row| {
        let mut awaited = row.rehearsal.iter().flat_map(|gate| &gate.awaits);
        // A workload whose part of the deploy never started has nothing to return from.
        let is_left = row.prepared || row.phase == DeploymentPhase::Succeeded;
        awaited.any(|id| state.deployments.get(id).is_some_and(has_broken))
            && is_left
            && state.unit_of(key, to) < state.unit_of(key, row.release)
    })
}
