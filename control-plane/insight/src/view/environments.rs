//! Converts projects and environments to API types.

use std::collections::BTreeMap;

use optimus_api_types::environments as api;
use optimus_api_types::v1::{ReasonView, ReleaseOrigin};
use optimus_common::{Name, Reason, Timestamp};
use optimus_core::state::{Environment, EnvironmentKey, ReleaseOriginRecord, State, Workload};

use crate::problems::readiness::{live_allocs, wanted_and_ready};

/// Number of workloads listed with an environment.
const WORKLOADS_SHOWN: usize = 100;

/// Returns the visible environments, grouped by project.
pub fn projects(
    state: &State,
    is_visible: impl Fn(&EnvironmentKey) -> bool,
) -> BTreeMap<&Name, Vec<&EnvironmentKey>> {
    let mut projects: BTreeMap<&Name, Vec<&EnvironmentKey>> = BTreeMap::new();
    for key in state.environments.keys().filter(|key| is_visible(key)) {
        projects.entry(&key.project).or_default().push(key);
    }
    projects
}

/// Summarizes a project over the given visible environments.
pub fn project(state: &State, name: &Name, environments: &[&EnvironmentKey]) -> api::Project {
    let rows = environments
        .iter()
        .filter_map(|key| state.environments.get(*key));
    let mut project = api::Project {
        name: name.clone(),
        environments: environments
            .iter()
            .map(|key| key.environment.clone())
            .collect(),
        created_at: rows.map(|row| row.created_at).min().unwrap_or_default(),
        workloads: 0,
        replicas_desired: 0,
        replicas_ready: 0,
    };
    for row in environments
        .iter()
        .flat_map(|key| state.workloads_in(&key.project, &key.environment))
    {
        let (wanted, ready) = wanted_and_ready(
            state,
            row,
            state.release(&row.key, row.release),
            &live_allocs(state, row),
        );
        project.workloads += 1;
        project.replicas_desired += wanted;
        project.replicas_ready += ready.min(wanted);
    }
    project
}

pub fn origin(row: &ReleaseOriginRecord) -> ReleaseOrigin {
    ReleaseOrigin {
        environment: row.environment.clone(),
        release: row.release,
    }
}

pub fn environment(
    state: &State,
    key: &EnvironmentKey,
    row: &Environment,
    now: Timestamp,
) -> api::Environment {
    let Environment {
        created_at,
        revision,
        rules,
        log_purges: _,
    } = row;
    let workloads = || state.workloads_in(&key.project, &key.environment);
    let frozen = rules.frozen_at(now).map(|frozen| Reason::Frozen {
        until: frozen.until,
        why: frozen.why,
    });
    api::Environment {
        project: key.project.clone(),
        name: key.environment.clone(),
        rules: rules.clone(),
        created_at: *created_at,
        revision: *revision,
        workloads: workloads()
            .take(WORKLOADS_SHOWN)
            .map(|row| workload(state, row))
            .collect(),
        workload_count: workloads().count() as u32,
        secret_count: state.secrets_in(key).count() as u32,
        frozen: frozen.as_ref().map(ReasonView::from),
    }
}

fn workload(state: &State, row: &Workload) -> api::EnvironmentWorkload {
    let (copies_wanted, copies_ready) = wanted_and_ready(
        state,
        row,
        state.release(&row.key, row.release),
        &live_allocs(state, row),
    );
    api::EnvironmentWorkload {
        name: row.key.workload.clone(),
        release: row.release,
        replicas_desired: copies_wanted,
        replicas_ready: copies_ready,
        stopped: row.stopped,
        promoted_from: state
            .release(&row.key, row.release)
            .and_then(|r| r.origin.as_ref())
            .map(origin),
        held: state
            .held_deployment(row)
            .and_then(|d| d.reason.as_ref())
            .map(ReasonView::from),
    }
}
