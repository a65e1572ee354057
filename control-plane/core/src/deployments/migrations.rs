//! Keeps new code from starting before the migration of its own deploy has succeeded.
//!
//! A migration is a job in `after` that runs on deploy, or the release command of a workload in `after`. Readiness does
//! not prove that it has run, because the dependency's previous release is ready too.

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::overrides::Cause;
use optimus_common::spec::{Kind, RunOn};
use optimus_common::{Name, Span, WorkloadKey};

use super::RELEASE_STEP_MARGIN;
use crate::state::{Deployment, DeploymentTrigger, Release, RunPhase, State};

/// A migration that holds a release back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unmigrated {
    /// The migration's deployment is held or in progress.
    Pending,
    /// The migration's deployment has ended, and no newer one replaces it.
    Abandoned,
}

/// Returns the release of a deployment that a deploy requested, unlike an edit, a restart or a rollback.
fn deployed_release<'a>(state: &'a State, row: &Deployment) -> Option<&'a Release> {
    let release: &Release = state.release(&row.key, row.release)?;
    (row.trigger == DeploymentTrigger::Deploy
        && !release.force_restart
        && release.cause() == Cause::File)
        .then_some(release)
}

/// Returns the deployed release that `release` has its code from, unless that deploy is already live.
fn unfinished_origin<'a>(state: &'a State, release: &'a Release) -> Option<&'a Release> {
    let key = &release.key;
    let workload = state.workload(key)?;
    let current = state.deployments.get(&workload.deployment?)?;
    let origin = state
        .deployments_of(key)
        .rev()
        .filter_map(|row| deployed_release(state, row))
        .find(|row| row.number <= release.number && row.has_same_code(release))?;
    let is_live = workload
        .stable
        .and_then(|stable| state.release(key, stable))
        .is_some_and(|stable| stable.number >= origin.number && stable.has_same_code(origin));
    (!is_live && current.trigger != DeploymentTrigger::Rollback).then_some(origin)
}

/// Returns the dependency's migrating release that was deployed with `release`, or was still unfinished at that time.
fn migration<'a>(
    state: &'a State,
    release: &Release,
    dependency: &'a WorkloadKey,
) -> Option<&'a Release> {
    let origin = unfinished_origin(state, release)?;
    let at = origin.created_at;
    let unit = |row: &Release| state.unit_of(&row.key, row.number);
    let theirs = state.deployments_of(dependency).rev().find_map(|row| {
        let theirs = deployed_release(state, row)?;
        let is_same_deploy =
            theirs.created_at == at || (unit(origin).is_some() && unit(origin) == unit(theirs));
        let was_unfinished = theirs.created_at < at && row.ended_at.is_none_or(|end| end > at);
        (is_same_deploy || was_unfinished).then_some(theirs)
    })?;
    migrates(theirs).then_some(theirs)
}

fn migrates(release: &Release) -> bool {
    match release.spec.kind {
        Kind::Job => release.spec.job_runs().on == RunOn::Deploy,
        Kind::Service | Kind::Daemon => release.spec.update.release.is_some(),
    }
}

/// Returns the workloads in `after` whose migration was deployed with `release`, but not yet in the environment `to`.
pub fn missing_in<'a>(state: &State, release: &'a Release, to: &Name) -> Vec<&'a Name> {
    let unit = state.unit_of(&release.key, release.number);
    let is_missing = |name: &&Name| {
        let source = WorkloadKey {
            workload: Name::clone(name),
            ..release.key.clone()
        };
        let target = WorkloadKey {
            environment: to.clone(),
            ..source.clone()
        };
        let wanted = (state.releases_of(&source))
            .filter(|row| unit.is_some() && state.unit_of(&source, row.number) == unit);
        let wanted = wanted.last().filter(|row| migrates(row));
        let Some((wanted, current)) = wanted.zip(state.workload(&target)) else {
            return false;
        };
        let succeeded = (state.runs_of(&target))
            .filter(|run| run.phase == RunPhase::Succeeded)
            .map(|run| run.release);
        !succeeded
            .chain([current.release])
            .filter_map(|number| state.release(&target, number))
            .any(|row| row.has_same_code(wanted))
    };
    release
        .spec
        .update
        .after
        .iter()
        .filter(is_missing)
        .collect()
}

/// Returns the jobs in `after` that were deployed with `release` and have not succeeded, if it has never gone live.
pub(crate) fn unfinished_jobs<'a>(state: &State, release: &'a Release) -> Vec<&'a Name> {
    let mut attempts = (state.deployments_of(&release.key))
        .filter(|row| row.release == release.number && row.trigger != DeploymentTrigger::Rollback)
        .peekable();
    if attempts.peek().is_none()
        || attempts.any(|row| row.prepared || row.phase == DeploymentPhase::Succeeded)
    {
        return vec![];
    }
    let is_unfinished = |name: &&Name| {
        let job = WorkloadKey {
            workload: Name::clone(name),
            ..release.key.clone()
        };
        let has_succeeded = |row: &Release| {
            (state.runs_of(&job))
                .any(|run| run.release >= row.number && run.phase == RunPhase::Succeeded)
        };
        (state.releases_of(&job))
            .filter(|row| row.created_at == release.created_at && row.spec.kind == Kind::Job)
            .any(|row| migrates(row) && !has_succeeded(row))
    };
    release
        .spec
        .update
        .after
        .iter()
        .filter(is_unfinished)
        .collect()
}

/// Reports a migration of `dependency` that `release` must not start without.
pub(super) fn unmigrated(
    state: &State,
    release: &Release,
    dependency: &WorkloadKey,
) -> Option<Unmigrated> {
    let wanted = migration(state, release, dependency)?;
    let current = state.workload(dependency)?.release;
    // A newer deploy replaces the migration. A restart or an edit of the previous code does not.
    let attempts = state.deployments_of(dependency).filter(|row| {
        let has_migration = state.release(dependency, row.release).is_some_and(|other| {
            other.has_same_code(wanted) && other.spec.update.release == wanted.spec.update.release
        });
        row.release >= wanted.number
            && row.trigger != DeploymentTrigger::Rollback
            && (has_migration || deployed_release(state, row).is_some())
    });
    let mut status = Unmigrated::Abandoned;
    for row in attempts {
        let is_delivered = if wanted.spec.kind == Kind::Job {
            // The readiness check covers the runs of the current release.
            row.release == current
                || state
                    .runs_of(dependency)
                    .any(|run| run.release == row.release && run.phase == RunPhase::Succeeded)
        } else {
            row.prepared || row.phase == DeploymentPhase::Succeeded
        };
        if is_delivered {
            return None;
        }
        if row.phase.is_forward() {
            status = Unmigrated::Pending;
        }
    }
    Some(status)
}

/// Returns the time that the release commands of dependencies may take. It does not count against the deadline.
pub(super) fn wait_time(state: &State, deployment: &Deployment) -> Span {
    let release = state.release(&deployment.key, deployment.release);
    let Some(release) = release.filter(|_| deployment.phase == DeploymentPhase::Preparing) else {
        return Span(0);
    };
    let timeouts = release.spec.update.after.iter().filter_map(|name| {
        let key = WorkloadKey {
            workload: name.clone(),
            ..release.key.clone()
        };
        let command = migration(state, release, &key)?
            .spec
            .update
            .release
            .as_ref()?;
        Some(command.timeout.0 + RELEASE_STEP_MARGIN.0)
    });
    Span(timeouts.sum())
}
