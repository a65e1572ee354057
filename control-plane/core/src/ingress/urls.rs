//! Builds the URLs that users see.

use optimus_common::WorkloadKey;
use optimus_common::spec::WorkloadSpec;

use super::certificates::{is_localhost, wildcard_for};
use super::default_hosts::default_host;
use super::routes::{is_alias, routes_of};
use crate::state::State;

/// Returns the URLs of a workload's routes. Wildcard hosts and aliases have none.
pub fn urls_of(state: &State, key: &WorkloadKey) -> Vec<String> {
    routes_of(state, key)
        .into_iter()
        .filter(|route| !is_alias(state, &route.host))
        .filter_map(|route| Some(url_of(state, &route.host)? + route.path.as_str()))
        .collect()
}

/// Returns the main URL that a workload has with `spec`, which need not be deployed yet.
pub fn public_url(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<String> {
    let mut domains = spec.network.domains.iter();
    let domain = domains.find_map(|route| Some(url_of(state, &route.host)? + route.path.as_str()));
    let has_default_url = spec.is_web_service() && spec.network.ingress.default_url;
    domain.or_else(|| {
        let host = default_host(&state.ingress.settings, key).filter(|_| has_default_url)?;
        url_of(state, &host)
    })
}

/// Returns the URL of a host, without a trailing slash, or `None` for a wildcard.
pub fn url_of(state: &State, host: &str) -> Option<String> {
    if host.starts_with('*') {
        return None;
    }
    let (http_port, https_port) = state.ingress_ports();
    let (scheme, port, default) = if uses_https(state, host) {
        ("https", https_port, 443)
    } else {
        ("http", http_port, 80)
    };
    Some(match port.filter(|port| *port != default) {
        Some(port) => format!("{scheme}://{host}:{port}"),
        None => format!("{scheme}://{host}"),
    })
}

/// Returns the URL of the API domain, if there is one.
///
/// Except at `localhost`, the API refuses plain HTTP. If the ingress has no certificate for the domain, a trusted proxy
/// must therefore be terminating TLS.
pub fn api_url(state: &State) -> Option<String> {
    let settings = &state.ingress.settings;
    let host = settings.api_domain.as_ref()?;
    let is_behind_proxy = !settings.trusted_proxies.is_empty() && !is_localhost(host);
    if is_behind_proxy && !uses_https(state, host) {
        return Some(format!("https://{host}"));
    }
    url_of(state, host)
}

/// Returns whether a host has a certificate or can get one.
fn uses_https(state: &State, host: &str) -> bool {
    let ingress = &state.ingress;
    let is_supplied = || {
        let wildcard = wildcard_for(host);
        ingress
            .certificates
            .values()
            .flat_map(|certificate| &certificate.hosts)
            .any(|name| name == host || *name == wildcard)
    };
    let can_order =
        ingress.settings.acme.enabled && !super::orders::is_reserved(&ingress.settings.acme, host);
    !is_localhost(host)
        && ((can_order && !is_alias(state, host))
            || ingress.acme_certificates.contains_key(host)
            || ingress.acme_certificates.contains_key(&wildcard_for(host))
            || is_supplied())
}
