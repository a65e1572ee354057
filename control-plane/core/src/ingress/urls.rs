//! Builds the URLs that users see.

use std::net::{IpAddr, SocketAddr};

use optimus_common::WorkloadKey;
use optimus_common::routing::FallbackCertificate;
use optimus_common::spec::WorkloadSpec;

use super::certificates::{is_localhost, wildcard_for};
use super::default_hosts::default_host;
use super::dns::is_public;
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

/// Returns the URL at which the API domain serves the login page. The API refuses plain HTTP, so a domain without a
/// certificate needs the fallback certificate.
pub(super) fn login_url(state: &State) -> Option<String> {
    let settings = &state.ingress.settings;
    let host = settings.api_domain.as_ref()?;
    let url = api_url(state)?;
    if is_localhost(host) || url.starts_with("https://") {
        return Some(url);
    }
    if matches!(settings.fallback_certificate, FallbackCertificate::Off) {
        return None;
    }
    let (_, https_port) = state.ingress_ports();
    Some(match https_port.filter(|port| *port != 443) {
        Some(port) => format!("https://{host}:{port}"),
        None => format!("https://{host}"),
    })
}

/// Returns the URL at which browsers reach a server whose API has the address `api`. Behind NAT, that is the public
/// address among the server's `allow_hosts`.
pub fn server_url(api: &str, allow_hosts: &[String]) -> String {
    let Ok(mut address) = api.parse::<SocketAddr>() else {
        return format!("https://{api}");
    };
    let own = address.ip();
    if !own.is_loopback() && !is_public(&own) {
        let mut allowed = allow_hosts
            .iter()
            .filter_map(|host| host.parse::<IpAddr>().ok());
        let public = allowed.find(|ip| !ip.is_loopback() && is_public(ip));
        address.set_ip(public.unwrap_or(own));
    }
    format!("https://{address}")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_behind_nat_is_reached_at_its_public_address() {
        let allowed = ["cp.test", "127.0.0.1", "10.0.0.9", "203.0.113.7"].map(str::to_owned);
        for (api, expected) in [
            ("10.0.0.5:7600", "https://203.0.113.7:7600"),
            ("198.51.100.1:7600", "https://198.51.100.1:7600"),
            ("[::1]:7600", "https://[::1]:7600"),
            ("cp.test:7600", "https://cp.test:7600"),
        ] {
            assert_eq!(server_url(api, &allowed), expected);
        }
        assert_eq!(server_url("10.0.0.5:7600", &[]), "https://10.0.0.5:7600");
    }
}
