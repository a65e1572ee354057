//! The addresses at which agents can reach the cluster's servers.

use std::net::SocketAddr;

use optimus_common::join_token::{SERVERS_MAX, is_host_port};

use super::Shared;

/// Returns the `host:port` of every server, starting with this one; at most [`SERVERS_MAX`].
pub fn addresses(shared: &Shared) -> Vec<String> {
    let status = shared.store.status();
    let state = shared.store.state();
    let mut servers = shared.advertise.clone();
    // A wildcard address such as 0.0.0.0:7443 is valid for listening but cannot be dialed.
    let is_dialable = |address: &String| {
        is_host_port(address)
            && address
                .parse::<SocketAddr>()
                .map_or(true, |a| !a.ip().is_unspecified() && a.port() != 0)
    };
    // Servers that are still joining are included: an agent that connects too early tries the next address.
    for row in state
        .servers
        .values()
        .filter(|row| row.id != status.server && !row.leaving && is_dialable(&row.address))
    {
        if !servers.contains(&row.address) {
            servers.push(row.address.clone());
        }
    }
    servers.truncate(SERVERS_MAX);
    servers
}
