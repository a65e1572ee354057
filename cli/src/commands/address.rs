//! Parses the host addresses that `server`, `agent` and `setup` accept.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

/// The default UDP port of a server.
const SERVER_PORT: u16 = 7601;

/// `HOST[:PORT]`, where the host is a name or an IP address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// An IPv6 address is in brackets.
    pub host: String,
    pub port: Option<u16>,
}

impl Address {
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.trim_matches(['[', ']']).parse().ok()
    }

    /// Returns `HOST:PORT`.
    pub fn with_default_port(&self, port: u16) -> String {
        format!("{}:{}", self.host, self.port.unwrap_or(port))
    }
}

/// Returns the IP address in `HOST[:PORT]`, if no interface of this host has it.
pub fn foreign_ip(address: &str) -> Option<IpAddr> {
    let ip = address.parse::<Address>().ok()?.ip()?;
    let error = std::net::UdpSocket::bind((ip, 0)).err()?;
    (error.kind() == std::io::ErrorKind::AddrNotAvailable).then_some(ip)
}

impl From<IpAddr> for Address {
    fn from(ip: IpAddr) -> Self {
        Address {
            host: if ip.is_ipv6() {
                format!("[{ip}]")
            } else {
                ip.to_string()
            },
            port: None,
        }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains("://") {
            return Err("expected a host name or an IP address, not a URL".into());
        }
        let address = match (
            text.trim_matches(['[', ']']).parse::<IpAddr>(),
            text.parse::<SocketAddr>(),
        ) {
            (Ok(ip), _) => Address::from(ip),
            (_, Ok(socket)) => Address {
                port: Some(socket.port()),
                ..socket.ip().into()
            },
            _ => parse_named(text)?,
        };
        if address.ip().is_some_and(|ip| ip.is_unspecified()) || address.port == Some(0) {
            return Err("other hosts cannot connect to a wildcard address or port 0".into());
        }
        Ok(address)
    }
}

fn parse_named(text: &str) -> Result<Address, String> {
    let (host, port) = text
        .rsplit_once(':')
        .map_or((text, None), |(host, port)| (host, Some(port)));
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    if host.len() > 253 || !host.split('.').all(is_label) {
        return Err(format!("`{host}` is not a host name"));
    }
    let port = port
        .map(|port| port.parse().map_err(|_| format!("`{port}` is not a port")))
        .transpose()?;
    Ok(Address {
        host: host.to_owned(),
        port,
    })
}

/// Validates `HOST:PORT` and returns it unchanged.
pub fn parse_host_port(text: &str) -> Result<String, String> {
    text.parse::<Address>()?
        .port
        .map(|_| text.to_owned())
        .ok_or_else(|| "expected HOST:PORT".into())
}

/// Validates `HOST[:PORT]` and returns it unchanged.
pub fn parse_host(text: &str) -> Result<String, String> {
    text.parse::<Address>().map(|_| text.to_owned())
}

/// Parses the `HOST[:PORT]` at which a server accepts agents and other servers, and returns `HOST:PORT`.
pub fn parse_server(text: &str) -> Result<String, String> {
    text.parse::<Address>()
        .map(|address| address.with_default_port(SERVER_PORT))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn advertised_address_must_be_connectable() {
        for good in [
            "10.0.0.5:7601",
            "[2001:db8::1]:7601",
            "server-1.example.com:7601",
        ] {
            assert!(parse_host_port(good).is_ok(), "{good}");
        }
        for bad in [
            "10.0.0.5",
            "0.0.0.0:7601",
            "[::]:1",
            "host:0",
            "host:99999",
            "a b:1",
            ":7601",
            "a..b:1",
            "https://a:1",
        ] {
            assert!(parse_host_port(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn port_is_optional() {
        for (text, full) in [
            ("a", "a:1"),
            ("a:2", "a:2"),
            ("10.0.0.5", "10.0.0.5:1"),
            ("::1", "[::1]:1"),
            ("[::1]", "[::1]:1"),
        ] {
            assert_eq!(text.parse::<Address>().unwrap().with_default_port(1), full);
        }
    }
}
