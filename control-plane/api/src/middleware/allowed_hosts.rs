//! Validates the Host and Origin headers.
//!
//! A malicious site can point its own DNS name at this server and make a victim's browser send requests here (DNS
//! rebinding). The Host header reveals such requests. Browser requests also carry an Origin, which must be allowed too.

use std::net::{IpAddr, SocketAddr};

use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderMap, Uri};

use super::ingress::Scheme;
use crate::problem::ApiError;

/// The host names and addresses that a server accepts.
#[derive(Debug, Clone)]
pub struct AllowedHosts {
    /// The server listens on all addresses. Any IP literal may then be its own, and a literal cannot be a rebound name.
    any_address: bool,
    addresses: Vec<IpAddr>,
    /// Lowercase, without a trailing dot, with or without a port.
    names: Vec<String>,
}

impl AllowedHosts {
    /// Allows `localhost`, the loopback and listen addresses, and the given names (or `name:port`).
    pub fn new(listening: &[SocketAddr], names: &[String]) -> Self {
        let mut allowed: Vec<String> = names.iter().map(|name| normalize(name)).collect();
        allowed.push("localhost".into());
        let addresses = listening.iter().map(SocketAddr::ip).collect::<Vec<_>>();
        AllowedHosts {
            any_address: addresses.iter().any(IpAddr::is_unspecified),
            addresses,
            names: allowed,
        }
    }

    /// Rejects a request whose Host or Origin is not allowed, and plain HTTP for any host but `localhost`.
    /// `is_api_domain` is called only for hosts that this server's own configuration does not allow.
    pub fn check(
        &self,
        uri: &Uri,
        headers: &HeaderMap,
        scheme: Scheme,
        is_api_domain: impl FnOnce(&str) -> bool,
    ) -> Result<(), ApiError> {
        let authority = authority(uri, headers)?;
        if !self.is_allowed_host(&authority) && !is_api_domain(&normalize(authority.host())) {
            return Err(ApiError::host_not_allowed(format!(
                "host `{authority}` is not allowed by this server"
            )));
        }
        if scheme == Scheme::Http && !is_for_localhost(uri, headers) {
            let host = authority.host();
            let error =
                ApiError::host_not_allowed(format!("host `{host}` is served only over HTTPS"));
            return Err(error.hint(format!(
                "`optimus domains show {host}` shows whether the domain has a certificate yet"
            )));
        }
        let mut origins = headers.get_all(ORIGIN).iter();
        match (origins.next(), origins.next()) {
            (None, _) => Ok(()),
            (Some(origin), None)
                if self.is_allowed_origin(
                    origin.to_str().unwrap_or_default(),
                    scheme,
                    &authority,
                ) =>
            {
                Ok(())
            }
            (Some(origin), _) => Err(ApiError::host_not_allowed(format!(
                "origin {origin:?} is not allowed by this server"
            ))),
        }
    }

    fn is_allowed_host(&self, authority: &Authority) -> bool {
        let host = normalize(authority.host());
        if let Ok(address) = host
            .trim_start_matches('[')
            .trim_end_matches(']')
            .parse::<IpAddr>()
        {
            let address = address.to_canonical();
            return self.any_address
                || address.is_loopback()
                || self.addresses.contains(&address)
                || self.names.iter().any(|name| name.parse() == Ok(address));
        }
        self.names
            .iter()
            .any(|name| *name == host || *name == normalize(authority.as_str()))
    }

    /// An origin is allowed if it has the request's scheme, and equals its host or was configured together with its port.
    fn is_allowed_origin(&self, origin: &str, scheme: Scheme, authority: &Authority) -> bool {
        let Some(origin) = origin.strip_prefix(scheme.prefix()) else {
            return false;
        };
        let origin = normalize(origin);
        origin == normalize(authority.as_str())
            || (origin.contains(':') && self.names.contains(&origin))
    }
}

/// Returns whether the requested host is `localhost` or one of its subdomains, which always resolve to loopback.
pub fn is_for_localhost(uri: &Uri, headers: &HeaderMap) -> bool {
    authority(uri, headers)
        .is_ok_and(|authority| normalize(authority.host()).rsplit('.').next() == Some("localhost"))
}

fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Returns the requested host: `:authority` in HTTP/2, otherwise the Host header. The header must not be repeated or
/// contradict the authority.
fn authority(uri: &Uri, headers: &HeaderMap) -> Result<Authority, ApiError> {
    let mut hosts = headers.get_all(HOST).iter();
    let from_header = match (hosts.next(), hosts.next()) {
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request("the request has two Host headers"));
        }
        (Some(host), None) => Some(
            Authority::try_from(host.as_bytes())
                .ok()
                .filter(|authority| !authority.as_str().contains('@'))
                .ok_or_else(|| ApiError::bad_request("invalid Host header"))?,
        ),
        (None, _) => None,
    };
    match (uri.authority(), from_header) {
        (Some(target), Some(host)) if normalize(target.as_str()) != normalize(host.as_str()) => {
            Err(ApiError::bad_request(
                "the Host header does not match the host in the request target",
            ))
        }
        (Some(target), _) if target.as_str().contains('@') => {
            Err(ApiError::bad_request("invalid host in the request target"))
        }
        (Some(target), _) => Ok(target.clone()),
        (None, Some(host)) => Ok(host),
        (None, None) => Err(ApiError::bad_request("the request has no Host header")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn check_status(hosts: &AllowedHosts, host: &str, origin: Option<&str>) -> u16 {
        let mut headers = HeaderMap::new();
        headers.insert(HOST, host.parse().unwrap());
        if let Some(origin) = origin {
            headers.insert(ORIGIN, origin.parse().unwrap());
        }
        let checked = hosts.check(
            &Uri::from_static("/v1/version"),
            &headers,
            Scheme::Https,
            |_| false,
        );
        checked.map_or_else(|error| error.status.as_u16(), |()| 200)
    }

    #[test]
    fn only_allowed_hosts_are_accepted() {
        let hosts = AllowedHosts::new(
            &["10.1.2.3:7443".parse().unwrap()],
            &["Optimus.Example.com".into(), "ui.example:5173".into()],
        );
        for good in [
            "localhost:1",
            "LOCALHOST",
            "127.0.0.1:9",
            "[::1]:9",
            "10.1.2.3:7443",
            "optimus.example.com",
            "optimus.example.com.:443",
        ] {
            assert_eq!(check_status(&hosts, good, None), 200, "{good}");
        }
        for bad in [
            "evil.example",
            "10.1.2.4",
            "localhost.evil.example",
            "xlocalhost",
            "ui.example",
            "127.0.0.1.evil.example",
            "2130706433",
        ] {
            assert_eq!(check_status(&hosts, bad, None), 403, "{bad}");
        }
        for malformed in ["", "a b", "user@localhost", "http://localhost"] {
            assert_eq!(check_status(&hosts, malformed, None), 400, "{malformed}");
        }
    }

    #[test]
    fn any_ip_is_allowed_when_listening_on_all_addresses() {
        let hosts = AllowedHosts::new(&["0.0.0.0:7443".parse().unwrap()], &[]);
        assert_eq!(check_status(&hosts, "192.0.2.9:7443", None), 200);
        assert_eq!(check_status(&hosts, "evil.example", None), 403);
    }

    #[test]
    fn foreign_origins_are_rejected() {
        let hosts = AllowedHosts::new(
            &["127.0.0.1:7443".parse().unwrap()],
            &["ui.example:5173".into()],
        );
        assert_eq!(
            check_status(&hosts, "localhost:7443", Some("https://localhost:7443")),
            200
        );
        assert_eq!(
            check_status(&hosts, "localhost:7443", Some("https://ui.example:5173")),
            200
        );
        for bad in [
            "https://evil.example",
            "http://localhost:7443",
            "https://localhost:3000",
            "null",
            "https://localhost:7443.evil.example",
        ] {
            assert_eq!(
                check_status(&hosts, "localhost:7443", Some(bad)),
                403,
                "{bad}"
            );
        }
    }
}
