//! Reads from the kernel which ports the node's firewall rules close, for `optimus doctor` when it cannot ask the agent.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use optimus_common::model::host_security::IpProtocol;
use optimus_proxy::nftables::table_name;

use crate::data_dir::PROXY;
use crate::toolchains::DEFAULT_PATH;

/// Returns no port if the table is missing or cannot be read, so that a doubtful port counts as open. Blocking.
pub fn read(data_dir: &Path) -> BTreeSet<(u16, IpProtocol)> {
    let table = table_name(&data_dir.join(PROXY));
    let output = Command::new("nft")
        .args(["list", "table", "inet", &table])
        .env("PATH", DEFAULT_PATH)
        .output();
    let listing = output.map(|output| output.stdout).unwrap_or_default();
    parse(&String::from_utf8_lossy(&listing))
}

fn parse(listing: &str) -> BTreeSet<(u16, IpProtocol)> {
    let mut closed = BTreeSet::new();
    for (name, protocol) in [
        ("tcp dport ", IpProtocol::Tcp),
        ("udp dport ", IpProtocol::Udp),
    ] {
        let lists = listing
            .lines()
            .filter_map(|rule| Some(rule.split_once(name)?.1));
        let words = lists.flat_map(|list| list.split([' ', ',']));
        closed.extend(words.filter_map(|word| Some((word.parse::<u16>().ok()?, protocol))));
    }
    closed
}

#[cfg(test)]
mod tests {
    use super::IpProtocol::{Tcp, Udp};
    use super::*;

    #[test]
    fn sets_and_single_ports_are_parsed() {
        let listing = "tcp dport { 20000, 20001 } jump closed_port\nip daddr 192.0.2.7 udp dport 53 jump closed_port";
        let expected = [(20000, Tcp), (20001, Tcp), (53, Udp)];
        assert_eq!(parse(listing), BTreeSet::from(expected));
    }
}
