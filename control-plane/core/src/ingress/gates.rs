//! Decides which services are private.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use optimus_common::gate::{Gate, LoginSettings, Visitors};
use optimus_common::{Name, WorkloadKey};

use super::certificates::wildcard_for;
use super::routes::serving_specs;
use super::urls::login_url;
use super::{host_routes, is_localhost, routes_of};
use crate::endpoints;
use crate::state::{Feature, State};

/// Returns a private workload's gate, without routes and passwords.
///
/// Where login is required, the project file has no influence: its exempt paths or passwords could open the site.
/// If the target release is public, the gate of a release that it is replacing applies.
pub fn gate_of(state: &State, key: &WorkloadKey) -> Option<Gate> {
    if is_login_required(state, key) {
        return Some(Gate {
            login: true,
            exempt: state
                .rules_of(key)
                .map(|rules| rules.login_exempt.clone())
                .unwrap_or_default(),
            ..Gate::default()
        });
    }
    let target = state.release(key, state.workload(key)?.release)?;
    let replica_specs = endpoints::serving(state, key)
        .into_iter()
        .filter_map(|(alloc, _)| state.release(key, alloc.release))
        .map(|release| &*release.spec);
    let policy = std::iter::once(&*target.spec)
        .chain(serving_specs(state, key))
        .chain(replica_specs)
        .map(|spec| &spec.network.ingress)
        .find(|policy| policy.is_private())?;
    Some(Gate {
        login: !policy.auth.is_none(),
        basic_auth: policy.basic_auth.clone(),
        exempt: policy.auth_exempt.clone(),
        ..Gate::default()
    })
}

/// Returns the names of the ways in which a workload's visitors authenticate.
pub fn auth_methods(state: &State, key: &WorkloadKey) -> Vec<String> {
    let gate = gate_of(state, key).unwrap_or_default();
    let methods = [
        gate.login.then_some("login"),
        gate.basic_auth.map(|_| "basic"),
    ];
    methods.into_iter().flatten().map(str::to_owned).collect()
}

/// Returns whether the workload's environment or repository connection requires login.
pub fn is_login_required(state: &State, key: &WorkloadKey) -> bool {
    state.rules_of(key).is_some_and(|rules| rules.require_login)
        || (has_private_previews(state, &key.project)
            && state
                .previews(&key.project)
                .any(|preview| preview.environment == key.environment))
}

fn has_private_previews(state: &State, project: &Name) -> bool {
    match state.repository(project) {
        Some(repository) => (repository.settings.previews.require_login)
            .unwrap_or_else(|| state.had(Feature::PrivatePreviews)),
        // Previews outlive their connection for a moment, and must not become public.
        None => state.had(Feature::PrivateSites),
    }
}

/// Returns whether a site has visitors on other hosts, but its login page is at a server that only its own host reaches.
pub fn is_login_unreachable(state: &State, key: &WorkloadKey) -> bool {
    let is_local = |api: &str| {
        api.parse::<SocketAddr>()
            .is_ok_and(|address| address.ip().is_loopback() || address.ip().is_unspecified())
    };
    login_url(state).is_none()
        && state.servers.values().any(|row| is_local(&row.api))
        && routes_of(state, key)
            .iter()
            .any(|route| !is_localhost(&route.host))
}

/// Returns the login settings for ingress nodes.
pub fn login_settings(
    state: &State,
    server_url: Option<String>,
    public_key: Vec<u8>,
    visitors: Option<Arc<Visitors>>,
) -> LoginSettings {
    LoginSettings {
        console_url: login_url(state),
        server_url,
        public_key,
        visitors,
    }
}

/// Returns the path prefix and the workload that a proxy chooses for a request.
pub fn find_route(state: &State, host: &str, path: &str) -> Option<(String, WorkloadKey)> {
    let mut routes = host_routes(state, host);
    if routes.is_empty() {
        routes = host_routes(state, &wildcard_for(host));
    }
    routes.into_iter().rfind(|(prefix, _)| {
        path.strip_prefix(prefix.as_str())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// Returns the workloads whose gates may have changed with an environment, a secret or a repository connection.
pub(crate) fn services_with_changed_gates(before: &State, now: &State) -> Vec<WorkloadKey> {
    let rules = before.environments.diff(&now.environments).map(changed_key);
    let secrets = before
        .secrets
        .diff(&now.secrets)
        .map(|change| &changed_key(change).scope);
    let previews = before
        .pipelines
        .repositories
        .diff(&now.pipelines.repositories)
        .map(changed_key)
        .filter(|project| {
            has_private_previews(before, project) != has_private_previews(now, project)
        })
        .flat_map(|project| now.previews(project))
        .map(|preview| (&preview.project, &preview.environment));
    let environments: BTreeSet<(&Name, &Name)> = rules
        .chain(secrets)
        .map(|scope| (&scope.project, &scope.environment))
        .chain(previews)
        .collect();
    environments
        .into_iter()
        .flat_map(|(project, environment)| now.workloads_in(project, environment))
        .map(|workload| workload.key.clone())
        .collect()
}

fn changed_key<'a, K, V>(change: DiffItem<'a, 'a, K, V>) -> &'a K {
    match change {
        DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. } => key,
    }
}
