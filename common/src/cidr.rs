//! IP networks in CIDR notation.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An IP network in CIDR notation, such as `10.0.0.0/8`, or a single address.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema,
)]
#[serde(try_from = "String", into = "String")]
#[schema(value_type = String, example = "10.0.0.0/8")]
#[schema(as = Network)]
pub struct Cidr((IpAddr, u8));

/// An error from parsing a [`Cidr`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is neither an address nor a network such as 10.0.0.0/8")]
pub struct ParseCidrError(String);

impl FromStr for Cidr {
    type Err = ParseCidrError;

    fn from_str(text: &str) -> Result<Self, ParseCidrError> {
        let bad = || ParseCidrError(text.chars().take(60).collect());
        let (address, bits) = text
            .split_once('/')
            .map_or((text, None), |(address, bits)| (address, Some(bits)));
        let address: IpAddr = address.parse().map_err(|_| bad())?;
        let max_bits = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.map_or(Ok(max_bits), str::parse).map_err(|_| bad())?;
        if bits > max_bits {
            return Err(bad());
        }
        Ok(Cidr((address, bits)))
    }
}

impl TryFrom<String> for Cidr {
    type Error = ParseCidrError;
    fn try_from(text: String) -> Result<Self, ParseCidrError> {
        text.parse()
    }
}
impl From<Cidr> for String {
    fn from(network: Cidr) -> Self {
        network.to_string()
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (address, bits) = self.0;
        let max_bits = if address.is_ipv4() { 32 } else { 128 };
        if bits == max_bits {
            address.fmt(f)
        } else {
            write!(f, "{address}/{bits}")
        }
    }
}

impl Cidr {
    /// Returns whether the network contains `address`. IPv4-mapped IPv6 addresses are treated as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        let (network, bits) = self.0;
        let prefix_matches = |network: &[u8], candidate: &[u8]| {
            let full_bytes = usize::from(bits / 8);
            let extra_bits = bits % 8;
            network[..full_bytes] == candidate[..full_bytes]
                && (extra_bits == 0
                    || (network[full_bytes] ^ candidate[full_bytes]) >> (8 - extra_bits) == 0)
        };
        match (network, address.to_canonical()) {
            (IpAddr::V4(network), IpAddr::V4(candidate)) => {
                prefix_matches(&network.octets(), &candidate.octets())
            }
            (IpAddr::V6(network), IpAddr::V6(candidate)) => {
                prefix_matches(&network.octets(), &candidate.octets())
            }
            _ => false,
        }
    }
}

/// Returns one address that represents all addresses of the same client: the /64 prefix for IPv6, and the address
/// itself for IPv4.
pub fn client_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 => v4,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    #[test]
    fn networks_are_parsed_and_matched() {
        let in_network = |network: &str, address: &str| {
            network
                .parse::<Cidr>()
                .unwrap()
                .contains(address.parse().unwrap())
        };
        assert!(in_network("10.0.0.0/9", "10.127.0.1") && !in_network("10.0.0.0/9", "10.128.0.1"));
        assert!(in_network("192.0.2.1", "192.0.2.1") && !in_network("192.0.2.1", "192.0.2.2"));
        assert!(in_network("0.0.0.0/0", "1.2.3.4") && !in_network("0.0.0.0/0", "::1"));
        assert!(in_network("10.0.0.0/8", "::ffff:10.1.1.1"));
        for (text, shown) in [
            ("10.0.0.0/8", "10.0.0.0/8"),
            ("192.0.2.1/32", "192.0.2.1"),
            ("::1", "::1"),
        ] {
            assert_eq!(text.parse::<Cidr>().unwrap().to_string(), shown);
        }
        for bad in ["", "10.0.0.0/33", "10.0.0/8", "x", "::/129", "10.0.0.0/-1"] {
            assert!(bad.parse::<Cidr>().is_err(), "{bad}");
        }
    }
}
