//! Determines a request's client IP: the peer address, or the address forwarded by a trusted proxy.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName};
use optimus_common::Cidr;

const FORWARDED: HeaderName = HeaderName::from_static("forwarded");
const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// Maximum number of proxy hops examined.
const HOPS_MAX: usize = 16;

/// Returns the client IP of a request. Forwarding headers are read from right to left, and only as far as trusted
/// proxies wrote them.
pub(crate) fn resolve(proxies: &[Cidr], peer: IpAddr, headers: &HeaderMap) -> IpAddr {
    let trusted = |address: IpAddr| proxies.iter().any(|network| network.contains(address));
    if !trusted(peer) {
        return peer;
    }
    let all = |name: &HeaderName| {
        headers
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .collect::<Vec<_>>()
            .join(",")
    };
    let forwarded = all(&FORWARDED);
    let hops: Vec<Option<IpAddr>> = match forwarded.is_empty() {
        true => all(&X_FORWARDED_FOR)
            .rsplit(',')
            .take(HOPS_MAX)
            .map(parse_address)
            .collect(),
        false => forwarded
            .rsplit(',')
            .take(HOPS_MAX)
            .map(|element| {
                let mut pairs = element
                    .split(';')
                    .filter_map(|pair| pair.trim().split_once('='));
                pairs
                    .find(|(name, _)| name.eq_ignore_ascii_case("for"))
                    .and_then(|(_, value)| parse_address(value))
            })
            .collect(),
    };
    let mut client = peer;
    for hop in hops {
        // Stop at the first hop that cannot be parsed.
        let Some(hop) = hop else { break };
        client = hop;
        if !trusted(hop) {
            break;
        }
    }
    client
}

/// Parses `192.0.2.1`, `192.0.2.1:80` or `"[2001:db8::1]:80"`.
fn parse_address(text: &str) -> Option<IpAddr> {
    let text = text.trim().trim_matches('"');
    if let Some(rest) = text.strip_prefix('[') {
        return rest.split_once(']')?.0.parse().ok();
    }
    text.parse().ok().or_else(|| {
        text.rsplit_once(':')?
            .0
            .parse::<std::net::Ipv4Addr>()
            .ok()
            .map(IpAddr::V4)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn resolved_ip(peer: &str, name: HeaderName, value: &str) -> String {
        let proxies = [
            "10.0.0.0/8".parse().unwrap(),
            "2001:db8::/32".parse().unwrap(),
        ];
        resolve(
            &proxies,
            peer.parse().unwrap(),
            &HeaderMap::from_iter([(name, value.parse().unwrap())]),
        )
        .to_string()
    }

    #[test]
    fn only_trusted_proxies_can_set_the_client_ip() {
        assert_eq!(
            resolved_ip("192.0.2.9", X_FORWARDED_FOR, "198.51.100.1"),
            "192.0.2.9",
            "a header from an untrusted peer must be ignored"
        );
        assert_eq!(
            resolved_ip("10.1.2.3", X_FORWARDED_FOR, "198.51.100.1"),
            "198.51.100.1"
        );
        assert_eq!(
            resolved_ip(
                "10.1.2.3",
                X_FORWARDED_FOR,
                "6.6.6.6, 198.51.100.1, 10.9.9.9"
            ),
            "198.51.100.1",
            "addresses supplied by the client itself must be ignored"
        );
        assert_eq!(
            resolved_ip("10.1.2.3", X_FORWARDED_FOR, "198.51.100.1, junk"),
            "10.1.2.3"
        );
        assert_eq!(
            resolved_ip(
                "2001:db8::5",
                FORWARDED,
                "for=6.6.6.6, for=\"[2001:db9::7]:4711\";proto=https"
            ),
            "2001:db9::7"
        );
        assert_eq!(
            resolved_ip("10.1.2.3", FORWARDED, "For=198.51.100.1:80"),
            "198.51.100.1"
        );
        assert_eq!(
            resolved_ip("10.1.2.3", FORWARDED, "for=_hidden"),
            "10.1.2.3"
        );
    }
}
