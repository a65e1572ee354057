//! Plans the settings of a member whose own address, or whose servers' addresses, have changed. Does no I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use optimus_cli::commands::address::Address;
use optimus_common::join_token::Role;
use toml::Value;

use super::plan::{Host, Request, RoleState, Service};

/// Configures where a service looks for servers: at the addresses of `--server`, or else at those of a join token that
/// names a server that the member does not know.
pub fn set_server_addresses(service: &mut Service, request: &Request, state: &RoleState) {
    let key = if service.role == Role::Server {
        "peer"
    } else {
        "server"
    };
    if !request.servers.is_empty() {
        service.set(key, request.servers.clone());
    } else if let Some(token) = &request.token
        && !state.known_servers.is_empty()
        && token
            .servers
            .iter()
            .any(|address| !state.known_servers.contains(address))
    {
        service.set(key, token.servers.clone());
    }
}

/// Adapts the listen addresses in a server's drop-in file to a new advertised address and UDP `port`.
pub fn move_listeners(server: &mut Service, old: &str, new: &Address, port: u16) {
    let old = ip_of(old);
    for key in ["api_listen", "agent_listen"] {
        let Some(listen) = server
            .drop_in
            .get(key)
            .and_then(Value::as_str)
            .and_then(|text| text.parse::<SocketAddr>().ok())
        else {
            continue;
        };
        let ip = match new.ip() {
            Some(new) if Some(listen.ip()) == old => new,
            Some(IpAddr::V6(_)) if listen.ip() == Ipv4Addr::UNSPECIFIED => {
                Ipv6Addr::UNSPECIFIED.into()
            }
            _ => listen.ip(),
        };
        server.set(
            key,
            SocketAddr::new(
                ip,
                if key == "agent_listen" {
                    port
                } else {
                    listen.port()
                },
            )
            .to_string(),
        );
    }
}

/// Points the agent at the server on the same host, if that server is moving.
pub fn follow_local_server(agent: &mut Service, server: &Service, host: &Host) {
    let old = host
        .server
        .get("advertise")
        .and_then(Value::as_str)
        .filter(|_| host.agent.membership.is_some());
    let new = server.drop_in.get("advertise").and_then(Value::as_str);
    let Some((old, new)) = old.zip(new).filter(|(old, new)| old != new) else {
        return;
    };
    let mut servers = agent
        .drop_in
        .get("server")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    servers.retain(|address| address.as_str() != Some(old) && address.as_str() != Some(new));
    servers.insert(0, new.into());
    agent.set("server", servers);
    let own = agent
        .drop_in
        .get("address")
        .and_then(Value::as_str)
        .and_then(ip_of);
    if own.is_some() && own == ip_of(old) {
        agent.drop_in.remove("address");
        // The agent detects an IPv4 address itself.
        if let Some(ip) = ip_of(new).filter(IpAddr::is_ipv6) {
            agent.set("address", ip.to_string());
        }
    }
}

fn ip_of(address: &str) -> Option<IpAddr> {
    address.parse::<Address>().ok()?.ip()
}
