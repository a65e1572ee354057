//! Helpers shared by the end-to-end tests.

use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

/// Returns this host's address on its default route. Connecting a UDP socket only looks up the route and sends nothing.
pub fn host_address() -> IpAddr {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.connect("203.0.113.1:9").unwrap();
    socket.local_addr().unwrap().ip()
}

/// Returns the directory in which `scripts/setup` installs tools.
pub fn cache_dir() -> PathBuf {
    let dir = |variable, below| std::env::var_os(variable).map(|dir| Path::new(&dir).join(below));
    dir("OPTIMUS_CACHE", "")
        .or_else(|| dir("XDG_CACHE_HOME", "optimus"))
        .or_else(|| dir("HOME", ".cache/optimus"))
        .unwrap()
}
