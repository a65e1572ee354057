//! Parses and compares the entries of `--join-via`.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use anyhow::Context as _;
use optimus_common::join_token::is_host_port;

const DEFAULT_PORT: u16 = 7600;

/// The address of a server's API, normalized so that different spellings compare equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiAddress {
    /// A lowercase name, an IPv4 address or a bracketed IPv6 address.
    host: String,
    port: u16,
}

impl ApiAddress {
    pub fn with_port(self, port: u16) -> Self {
        ApiAddress { port, ..self }
    }
}

impl FromStr for ApiAddress {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let candidates = [
            text.to_owned(),
            format!("{text}:{DEFAULT_PORT}"),
            format!("[{text}]:{DEFAULT_PORT}"),
        ];
        let parts = candidates
            .iter()
            .find(|candidate| is_host_port(candidate))
            .and_then(|full| full.rsplit_once(':'));
        let (host, port) = parts
            .with_context(|| format!("`{text}` is not an address of the form HOST or HOST:PORT"))?;
        let host = match host.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
            Ok(ip) => format!("[{ip}]"),
            Err(_) => host.to_ascii_lowercase(),
        };
        Ok(ApiAddress {
            host,
            port: port.parse()?,
        })
    }
}

impl fmt::Display for ApiAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_normalized() {
        for (text, expected) in [
            ("Server-1.example.com", "server-1.example.com:7600"),
            ("10.0.0.5:443", "10.0.0.5:443"),
            ("2001:DB8:0::1", "[2001:db8::1]:7600"),
            ("[2001:db8::1]", "[2001:db8::1]:7600"),
            ("[2001:db8::1]:8600", "[2001:db8::1]:8600"),
        ] {
            assert_eq!(text.parse::<ApiAddress>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        for bad in [
            "",
            "https://server",
            "server:0",
            "server:99999",
            "server:",
            "a,b",
            "user@server",
            "server/path",
        ] {
            assert!(bad.parse::<ApiAddress>().is_err(), "{bad}");
        }
    }
}
