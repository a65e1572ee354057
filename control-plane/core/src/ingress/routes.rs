//! Derives routes and published ports from releases, and gives each to exactly one workload.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::routing::ServicePort;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::network::Route;
use optimus_common::{Timestamp, WorkloadKey};

use super::CertificateLookup;
use super::default_hosts::{default_host, default_host_owner, nested_host, nested_host_owner};
use super::gates::gate_of;
use crate::state::State;
use crate::state::claims::{Claim, ClaimRole, split_host};

/// Returns whether the ingress can send requests to a workload's target release.
pub fn has_route(state: &State, key: &WorkloadKey) -> bool {
    let release = state
        .workload(key)
        .and_then(|row| state.release(key, row.release));
    release.is_some_and(|release| {
        !release.spec.network.domains.is_empty()
            || (release.spec.is_web_service() && !routes_of(state, key).is_empty())
    })
}

/// Returns a workload's routes: those of its target release, those of the release that it is replacing, and the default
/// URL. No two workloads get the same route.
pub fn routes_of(state: &State, key: &WorkloadKey) -> Vec<Route> {
    let specs = serving_specs(state, key);
    let domains = specs
        .iter()
        .flat_map(|spec| &spec.network.domains)
        .filter(|route| serves(state, key, &Claim::route(route)))
        .cloned();
    let has_default_url = specs
        .iter()
        .any(|spec| spec.is_web_service() && spec.network.ingress.default_url);
    let settings = &state.ingress.settings;
    let alias = settings
        .flat_urls
        .then(|| nested_host(settings, key))
        .flatten()
        .filter(|host| !exposes_credentials(state, key, host));
    let default = default_host(settings, key)
        .into_iter()
        .chain(alias)
        .filter(|_| has_default_url)
        .map(|host| Route {
            host,
            path: String::new(),
        });
    let redirects = redirects_of(state, key);
    let mut routes = Vec::new();
    for route in domains.chain(default) {
        let is_redirected = route.path.is_empty() && redirects.contains_key(&route.host);
        if !is_redirected && !routes.contains(&route) {
            routes.push(route);
        }
    }
    routes
}

/// Returns the hosts among a workload's `routes` that search engines must not index: all hosts of an environment that is
/// for testing, and elsewhere the default hosts, unless they are production's only address.
pub fn noindex_hosts(state: &State, key: &WorkloadKey, routes: &[Route]) -> Vec<String> {
    let hosts = || routes.iter().map(|route| &route.host);
    if !routes.is_empty() && state.is_for_testing(key) {
        return hosts().cloned().collect();
    }
    let settings = &state.ingress.settings;
    let own = [default_host(settings, key), nested_host(settings, key)];
    let is_default = |host: &&String| own.iter().flatten().any(|own| own == *host);
    if state.is_production(key) && hosts().all(|host| is_default(&host)) {
        return vec![];
    }
    hosts().filter(is_default).cloned().collect()
}

/// Returns whether a private workload's alias would serve plain HTTP although its flat host serves HTTPS.
fn exposes_credentials(state: &State, key: &WorkloadKey, alias: &str) -> bool {
    gate_of(state, key).is_some()
        && default_host(&state.ingress.settings, key).is_some_and(|flat| {
            // An expired certificate counts too, so the time is irrelevant.
            let lookup = CertificateLookup::new(state, Timestamp(0));
            lookup.served(&flat).is_some() && lookup.served(alias).is_none()
        })
}

/// Returns the route that each of a workload's redirected hosts leads to. If its releases disagree about a host, the
/// target release decides, so that swapping a domain and its redirect causes no loop.
pub fn redirects_of(state: &State, key: &WorkloadKey) -> BTreeMap<String, Route> {
    let specs = serving_specs(state, key);
    let mut redirects = BTreeMap::new();
    for (at, spec) in specs.iter().enumerate() {
        for source in &spec.network.ingress.redirect_from {
            let is_decided = specs[..at]
                .iter()
                .flat_map(|newer| newer.network.claimed_routes())
                .any(|route| route == source);
            if !is_decided
                && serves(state, key, &Claim::route(source))
                && let Some(target) = spec.network.redirect_target()
            {
                redirects.insert(source.host.clone(), target.clone());
            }
        }
    }
    redirects
}

/// Returns a workload's published ports, from the same releases as [`routes_of`]. No two workloads get the same port.
pub fn published_ports_of(state: &State, key: &WorkloadKey) -> Vec<ServicePort> {
    let mut ports: Vec<ServicePort> = Vec::new();
    for (name, number) in serving_specs(state, key)
        .into_iter()
        .flat_map(|spec| &spec.network.publish)
    {
        if ports.iter().all(|port| port.number != *number)
            && serves(state, key, &Claim::Port(*number))
        {
            ports.push(ServicePort {
                number: *number,
                name: name.clone(),
            });
        }
    }
    ports
}

/// Returns the other workloads that share a route or port with this one, which happens while it moves between them.
/// Their routes can change whenever this workload does.
pub fn route_rivals(state: &State, key: &WorkloadKey) -> BTreeSet<WorkloadKey> {
    let claims = state
        .workload(key)
        .map(|workload| state.claims_of(workload))
        .unwrap_or_default();
    claims
        .iter()
        .flat_map(|claim| state.claimants(claim))
        .map(|(_, other)| other)
        .filter(|other| *other != key)
        .cloned()
        .collect()
}

/// Returns every host that has a route, with one of its workloads. The API domain has none. An [alias](is_alias) is
/// included only if it has a certificate, or a user has requested one.
pub fn hosts(state: &State) -> BTreeMap<String, Option<WorkloadKey>> {
    let settings = &state.ingress.settings;
    let mut hosts: BTreeMap<String, Option<WorkloadKey>> = settings
        .api_domain
        .iter()
        .map(|host| (host.clone(), None))
        .collect();
    let keys: Vec<&WorkloadKey> = match settings.base_domain {
        Some(_) => state.workloads.keys().collect(),
        None => state
            .claiming_workloads()
            .map(|workload| &workload.key)
            .collect(),
    };
    for key in keys {
        for route in routes_of(state, key) {
            hosts.entry(route.host).or_insert_with(|| Some(key.clone()));
        }
        for host in redirects_of(state, key).into_keys() {
            hosts.entry(host).or_insert_with(|| Some(key.clone()));
        }
    }
    if settings.flat_urls {
        // An expired certificate counts too, so the time is irrelevant.
        let lookup = CertificateLookup::new(state, Timestamp(0));
        let is_requested = |host: &str| {
            state
                .ingress
                .orders
                .get(host)
                .is_some_and(|order| order.renew_requested)
        };
        hosts.retain(|host, _| {
            !is_alias(state, host) || is_requested(host) || lookup.served(host).is_some()
        });
    }
    hosts
}

/// Returns whether a host is a nested default host that is routed only so that links keep working with flat URLs.
pub fn is_alias(state: &State, host: &str) -> bool {
    let settings = &state.ingress.settings;
    let (label, parent) = split_host(host);
    settings.flat_urls
        && nested_host_owner(settings, host).is_some()
        && state.host_claims(parent, Some(label)).next().is_none()
}

/// Returns the workload for each path prefix of one host.
pub fn host_routes(state: &State, host: &str) -> BTreeMap<String, WorkloadKey> {
    let (label, parent) = split_host(host);
    let mut routes = BTreeMap::new();
    for claim in state.host_claims(parent, Some(label)) {
        if let (Claim::Route { path, .. }, Some(key)) = (claim, server_of(state, claim)) {
            routes.insert(path.clone(), key.clone());
        }
    }
    let has_root_route = |key: &WorkloadKey| {
        routes_of(state, key)
            .iter()
            .any(|route| route.host == host && route.path.is_empty())
    };
    routes.extend(
        default_host_owner(state, host)
            .filter(has_root_route)
            .map(|key| (String::new(), key)),
    );
    routes
}

pub(super) fn serving_specs<'s>(state: &'s State, key: &WorkloadKey) -> Vec<&'s WorkloadSpec> {
    let releases = state
        .workload(key)
        .into_iter()
        .flat_map(|workload| state.claiming_releases(workload));
    releases
        .filter(|(role, _)| *role != ClaimRole::Reserved)
        .map(|(_, release)| &*release.spec)
        .collect()
}

/// Returns the workload that gets a claim's traffic. Two targets can have one claim after one side of a move was rolled
/// back; the first by name then wins.
fn server_of<'s>(state: &'s State, claim: &Claim) -> Option<&'s WorkloadKey> {
    state
        .claimants(claim)
        .into_iter()
        .min()
        .filter(|(role, _)| *role != ClaimRole::Reserved)
        .map(|(_, key)| key)
}

fn serves(state: &State, key: &WorkloadKey, claim: &Claim) -> bool {
    server_of(state, claim) == Some(key)
}
