//! Egress policy for user-configured URLs, such as webhooks and identity providers (SSRF protection).
//!
//! A user who can set such a URL must not gain access to addresses that only the server can reach. A name is resolved
//! once, and the connection uses the address that was checked.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use reqwest::Url;
use reqwest::dns::{Addrs, Resolve, Resolving};

/// The IPv6 address of the AWS instance metadata service, which serves credentials. Its IPv4 address is link-local.
const METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Whether user-configured requests may go to `address`. `local` also allows loopback. Link-local addresses and
/// [`METADATA`], where clouds serve credentials, are never allowed.
fn is_allowed(address: IpAddr, local: bool) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            !(v4.is_link_local() || v4.is_unspecified() || v4.is_broadcast() || v4.is_multicast())
                && (local || !v4.is_loopback())
        }
        IpAddr::V6(v6) => {
            !(v6.is_unicast_link_local()
                || v6.is_unspecified()
                || v6.is_multicast()
                || v6 == METADATA)
                && (local || !v6.is_loopback())
        }
    }
}

/// DNS resolver that filters out disallowed addresses, so that the connection uses an address that was checked.
pub struct FilteringResolver {
    /// Whether loopback addresses are allowed.
    pub local: bool,
}

impl Resolve for FilteringResolver {
    fn resolve(&self, name: reqwest::dns::Name) -> Resolving {
        let local = self.local;
        Box::pin(async move {
            let allowed = resolve(name.as_str(), 0, local).await?;
            Ok(Box::new(allowed.into_iter()) as Addrs)
        })
    }
}

/// Returns the allowed addresses of a host name or IP address.
///
/// # Errors
/// Fails if the name cannot be resolved, or none of its addresses is allowed.
pub async fn resolve(host: &str, port: u16, local: bool) -> std::io::Result<Vec<SocketAddr>> {
    let found = tokio::net::lookup_host((host, port)).await?;
    let allowed: Vec<SocketAddr> = found
        .filter(|address| is_allowed(address.ip(), local))
        .collect();
    if allowed.is_empty() {
        return Err(std::io::Error::other(format!(
            "{host} does not resolve to an address that the egress policy allows"
        )));
    }
    Ok(allowed)
}

/// Parses a user-supplied URL and checks it against the policy.
///
/// # Errors
/// Describes the problem without quoting the URL.
pub fn check_url(url: &str, local: bool) -> Result<Url, String> {
    let url = Url::parse(url).map_err(|error| format!("invalid URL: {error}"))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err("the URL must start with https:// or http://".into());
    }
    check_host(url.host_str().unwrap_or_default(), local)?;
    Ok(url)
}

/// Checks a host that is written as an IP address. A name is checked when it is resolved.
///
/// # Errors
/// Fails if the address is not allowed.
pub fn check_host(host: &str, local: bool) -> Result<(), String> {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if !is_allowed(address, local) => {
            Err(format!("address {address} is blocked by the egress policy"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn host_local_addresses_are_refused() {
        for bad in [
            "http://127.0.0.1:2375/",
            "http://[::1]/",
            "http://169.254.169.254/latest",
            "http://[::ffff:127.0.0.1]/",
            "http://0.0.0.0/",
        ] {
            assert!(
                check_url(bad, false)
                    .unwrap_err()
                    .contains("is blocked by the egress policy"),
                "{bad}"
            );
        }
        for bad in ["ftp://example.com", "example.com", "file:///etc/passwd", ""] {
            assert!(check_url(bad, false).is_err(), "{bad}");
        }
        assert!(
            check_url("http://127.0.0.1:80/", true).is_ok()
                && check_url("http://169.254.169.254/", true).is_err()
        );
        assert!(check_url("https://10.0.0.5:9093/x?token=y", false).is_ok());
    }
}
