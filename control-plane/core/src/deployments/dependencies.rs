//! Evaluates `after`: the workloads that must be ready, and the jobs that must have succeeded, before a release starts.

use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::overrides::Cause;
use optimus_common::spec::{Kind, RunOn};
use optimus_common::{Reason, Timestamp, WorkloadKey};

use super::migrations::{Unmigrated, unmigrated};
use super::{RESTARTS_MAX, serving_replicas};
use crate::scheduler::{self, daemon_nodes};
use crate::state::{Deployment, DeploymentTrigger, Feature, JobRun, Release, RunPhase, State};

/// Returns the workloads in `after`, and the databases that `env` refers to.
fn dependencies<'a>(
    state: &'a State,
    release: &'a Release,
) -> impl Iterator<Item = WorkloadKey> + 'a {
    let spec = &release.spec;
    let others = (spec.update.after.iter())
        .chain(spec.bindings.databases.keys())
        .filter(|name| **name != release.key.workload);
    let keys = others.map(|name| WorkloadKey {
        workload: name.clone(),
        ..release.key.clone()
    });
    keys.filter(move |key| !is_irrelevant(state, release, key))
}

/// Returns whether a dependency cannot hold a deployment back. Code that has run before needs no newer migration, and
/// workloads that are rolled back together return in the reverse order.
fn is_irrelevant(state: &State, release: &Release, dependency: &WorkloadKey) -> bool {
    let newest = |key| state.deployments_of(key).next_back();
    let Some(ours) = newest(&release.key) else {
        return false;
    };
    let stable = state
        .workload(&release.key)
        .and_then(|row| state.release(&row.key, row.stable?));
    let Some(stable) = stable.filter(|_| state.had(Feature::Verdicts)) else {
        return false;
    };
    let is_rollback = ours.trigger == DeploymentTrigger::Rollback;
    let is_edit = release.force_restart
        || ours.trigger == DeploymentTrigger::Secrets
        || release.cause() != Cause::File;
    let Some(theirs) = newest(dependency).filter(|_| state.workload(dependency).is_some()) else {
        // Nothing would end the wait for a workload that was removed.
        let needs_database = (release.spec.bindings.databases).contains_key(&dependency.workload);
        return !needs_database && (is_rollback || is_edit);
    };
    let runs_once =
        one_off_job(state, dependency).is_some() || is_stopped_one_shot(state, dependency);
    if is_rollback {
        return runs_once || roll_back_together(ours, theirs);
    }
    runs_once && is_edit && theirs.created_at < ours.created_at && stable.has_same_code(release)
}

/// Returns whether a service is stopped, and is of the kind that may exit for good.
fn is_stopped_one_shot(state: &State, key: &WorkloadKey) -> bool {
    let stopped = state.workload(key).filter(|row| row.stopped);
    stopped
        .and_then(|row| state.release(key, row.release))
        .is_some_and(|release| !release.spec.restart.when.is_always())
}

fn roll_back_together(a: &Deployment, b: &Deployment) -> bool {
    a.trigger == DeploymentTrigger::Rollback
        && b.trigger == DeploymentTrigger::Rollback
        && a.created_at == b.created_at
}

/// Reports a workload that lists the release's in `after` and must return first. The wait ends after half the deadline,
/// because that workload may not become ready until its dependency has returned too.
pub(super) fn returning_dependent(
    state: &State,
    release: &Release,
    now: Timestamp,
) -> Option<Reason> {
    let key = &release.key;
    let ours = state.deployments_of(key).next_back().filter(|row| {
        row.trigger == DeploymentTrigger::Rollback
            && now.since(row.created_at).0 < row.deadline.0 / 2
    })?;
    let dependent = state
        .workloads_in(&key.project, &key.environment)
        .find(|other| {
            state
                .deployments_of(&other.key)
                .next_back()
                .is_some_and(|theirs| {
                    let left = theirs
                        .from_release
                        .and_then(|from| state.release(&other.key, from));
                    roll_back_together(ours, theirs)
                        && theirs.phase.is_forward()
                        && left.is_some_and(|left| left.spec.update.after.contains(&key.workload))
                })
        })?;
    Some(Reason::WaitsFor {
        workload: dependent.key.workload.to_string(),
    })
}

/// Reports the release's first dependency that is not ready.
pub(super) fn unready_dependency(
    state: &State,
    release: &Release,
    now: Timestamp,
) -> Option<Reason> {
    dependencies(state, release)
        .find(|key| {
            !is_ready(state, key, now)
                || is_restarting_with(state, key, release)
                || is_rehearsed_with(state, key, release)
                || unmigrated(state, release, key).is_some()
        })
        .map(|key| Reason::WaitsFor {
            workload: key.workload.to_string(),
        })
}

/// Returns whether a database is still being changed by the rehearsed deploy of `release`. The end of the rehearsal starts both
/// at once, so the database looks ready just before it restarts.
fn is_rehearsed_with(state: &State, database: &WorkloadKey, release: &Release) -> bool {
    let awaits = |row: &Deployment| row.rehearsal.as_ref().map(|gate| gate.awaits.clone());
    let ours = (state.deployments_of(&release.key)).rfind(|row| row.release == release.number);
    let Some(ours) = ours.and_then(|row| awaits(row)) else {
        return false;
    };
    (release.spec.bindings.databases).contains_key(&database.workload)
        && (state.deployments_of(database))
            .any(|row| !row.phase.is_final() && awaits(row).as_ref() == Some(&ours))
}

/// Returns whether the restart of a stack created `release`, and has yet to replace the replicas of a dependency.
fn is_restarting_with(state: &State, dependency: &WorkloadKey, release: &Release) -> bool {
    state
        .deployments_of(dependency)
        .next_back()
        .is_some_and(|row| {
            row.trigger == DeploymentTrigger::Restart
                && row.created_at == release.created_at
                && !row.phase.is_final()
        })
}

/// Returns whether a workload that the deployed release uses is not ready. Besides those in `after`, these are the
/// services of its environment that have worked before, and that expose a private port or are named in its variables.
pub(crate) fn has_dependency_outage(
    state: &State,
    deployment: &Deployment,
    now: Timestamp,
) -> bool {
    let key = &deployment.key;
    let Some(release) = state
        .workload(key)
        .and_then(|row| state.release(key, row.release))
    else {
        return false;
    };
    let mut undeclared = state
        .workloads_in(&key.project, &key.environment)
        .filter(|other| {
            let Some(theirs) = state.release(&other.key, other.release) else {
                return false;
            };
            // Releases that were deployed together and use each other must not excuse each other's failures.
            let is_mutual = theirs.created_at == release.created_at && may_use(theirs, release);
            let has_worked = if other.stopped {
                other.updated_at >= deployment.created_at
            } else {
                other.stable.is_some() && !is_mutual
            };
            other.key != *key && has_worked && may_use(release, theirs)
        });
    unready_dependency(state, release, now).is_some()
        || (state.had(Feature::ErrorWatch)
            && undeclared.any(|other| !is_ready(state, &other.key, now)))
}

pub(crate) fn may_use(client: &Release, server: &Release) -> bool {
    server.spec.kind == Kind::Service
        && (!server.spec.network.expose.is_empty()
            || client.spec.mentions_host(server.key.workload.as_str()))
}

/// Returns the current release of a job that runs once per release.
fn one_off_job<'a>(state: &'a State, key: &WorkloadKey) -> Option<&'a Arc<Release>> {
    let release = state.release(key, state.workload(key)?.release)?;
    (release.spec.kind == Kind::Job && release.spec.job_runs().on == RunOn::Deploy)
        .then_some(release)
}

/// Returns whether a run belongs to a job's release, or to an earlier one with the same code.
fn counts_for(state: &State, run: &JobRun, release: &Release) -> bool {
    (state.runs_count_from(release)..=release.number).contains(&run.release)
}

/// Reports a workload in `after` that has failed, so that waiting for it is pointless.
pub(crate) fn failed_dependency(state: &State, release: &Release) -> Option<Reason> {
    dependencies(state, release)
        .find_map(|key| {
            let is_removed = release.spec.bindings.databases.contains_key(&key.workload)
                && crate::databases::release(state, &key).is_none();
            let removed = || {
                format!(
                    "the release refers to database {}, which was removed",
                    key.workload
                )
            };
            is_removed
                .then(removed)
                .or_else(|| job_failure(state, &key, release.created_at))
                .or_else(|| service_failure(state, &key))
                .or_else(|| abandoned_migration(state, release, &key))
        })
        .map(|what| Reason::Missing { what })
}

fn abandoned_migration(state: &State, release: &Release, key: &WorkloadKey) -> Option<String> {
    (unmigrated(state, release, key)? == Unmigrated::Abandoned).then(|| {
        format!(
            "the deployment of {}, listed in `after`, ended before its run or release command succeeded; deploy both again",
            key.workload
        )
    })
}

/// Describes a service or daemon that is not ready, because its deployment has failed or its replicas crash-loop.
fn service_failure(state: &State, key: &WorkloadKey) -> Option<String> {
    let deployment = state.deployments_of(key).next_back()?;
    let kind = state.release(key, deployment.release)?.spec.kind;
    if kind == Kind::Job
        || !deployment.phase.is_final()
        || is_ready(state, key, deployment.progress_at)
    {
        return None;
    }
    let cause = match deployment.phase {
        DeploymentPhase::Failed => deployment.reason.clone()?,
        _ => state.allocs_of(key).filter(|alloc| alloc.run).find_map(|alloc| {
            let status = alloc.status.as_ref()?;
            let is_looping = matches!(status.reason, Some(Reason::CrashLoop { restarts, .. }) if restarts >= RESTARTS_MAX);
            status.diagnosis().filter(|_| is_looping)
        })?,
    };
    let role = match crate::databases::release(state, key) {
        Some(_) => "a database that it needs",
        None => "listed in `after`",
    };
    Some(format!(
        "{}, {role}, has failed: {cause}; run `optimus diagnose {key}`",
        key.workload
    ))
}

/// Describes the failure of a job's current release, or of a deployment of the job that began at `since` or later.
fn job_failure(state: &State, key: &WorkloadKey, since: Timestamp) -> Option<String> {
    let job = one_off_job(state, key)?;
    let name = &key.workload;
    let cause = |reason: &Option<Reason>| {
        reason
            .as_ref()
            .map(|reason| format!(": {reason}"))
            .unwrap_or_default()
    };
    let deployment = state.deployments_of(key).next_back()?;
    let runs = || state.runs_of(key).filter(|run| counts_for(state, run, job));
    let has_failed = matches!(
        deployment.phase,
        DeploymentPhase::Failed | DeploymentPhase::RollingBack | DeploymentPhase::RolledBack
    );
    // A first release stays in place after its deployment fails, and runs once its own dependencies are ready.
    let has_recovered = deployment.release == job.number && runs().next().is_some();
    if has_failed && !has_recovered && deployment.created_at >= since {
        return Some(format!(
            "job {name}, listed in `after`, failed to deploy{}",
            cause(&deployment.reason)
        ));
    }
    let may_succeed = !deployment.phase.is_final()
        || runs().any(|run| run.phase == RunPhase::Succeeded || !run.phase.is_final());
    let last = runs()
        .next_back()
        .filter(|run| !may_succeed && run.phase == RunPhase::Failed)?;
    Some(format!(
        "job {name}, listed in `after`, failed{}; check `optimus logs {key}`, then deploy a fix or `optimus run {key}`",
        cause(&last.reason)
    ))
}

/// Reports the job or failed service that still holds back a release whose deployment failed before it started. A first
/// release has nothing to roll back to, and must not start without its migration or database.
pub(crate) fn awaited_dependency(
    state: &State,
    deployment: &Deployment,
    release: &Release,
) -> Option<Reason> {
    if deployment.phase != DeploymentPhase::Failed
        || deployment.prepared
        || deployment.release != release.number
    {
        return None;
    }
    let awaited = dependencies(state, release).find(|key| {
        (one_off_job(state, key).is_some() && !is_ready(state, key, deployment.progress_at))
            || service_failure(state, key).is_some()
            || unmigrated(state, release, key).is_some()
    })?;
    failed_dependency(state, release).or_else(|| {
        Some(Reason::WaitsFor {
            workload: awaited.workload.to_string(),
        })
    })
}

/// Returns whether all replicas of a dependency are ready. A job that runs once per release must have succeeded for
/// this release.
fn is_ready(state: &State, key: &WorkloadKey, now: Timestamp) -> bool {
    let Some(workload) = state.workload(key).filter(|w| !w.stopped) else {
        return false;
    };
    let Some(release) = state.release(key, workload.release) else {
        return false;
    };
    match release.spec.kind {
        // Clients need only the primary.
        Kind::Service if release.spec.has_standby() => {
            crate::databases::ready_replica(state, key).is_some()
        }
        Kind::Service => {
            let up = |node| state.nodes.get(node).is_some_and(|n| n.up);
            let mut ready: Vec<u32> = state
                .allocs_of(key)
                .filter(|a| a.run && a.is_ready() && up(&a.node))
                .map(|a| a.index)
                .collect();
            ready.dedup(); // Allocations are ordered by slot.
            ready.len() >= serving_replicas(state, workload) as usize
        }
        // A node without capacity for the daemon does not block dependents.
        Kind::Daemon => daemon_nodes(state, workload, release).all(|node| {
            let mut on_node = state
                .replicas_on(node.id)
                .filter(|a| a.key == *key && !a.has_ended())
                .peekable();
            match on_node.peek().is_some() {
                true => on_node.any(|a| a.run && a.is_ready()),
                false => scheduler::fits(state, node.id, key, &release.spec, None, now).is_err(),
            }
        }),
        Kind::Job => {
            let done = |run: &Arc<JobRun>| {
                counts_for(state, run, release) && run.phase == RunPhase::Succeeded
            };
            // While a newer release is being built or is held, the runs of the current one prove nothing.
            release.spec.job_runs().on == RunOn::Request
                || (workload.held.is_none() && state.runs_of(key).any(done))
        }
    }
}
