//! Describes a live run to the proxy from what actually runs, so that recovered runs need no stored record.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;

use optimus_common::protocol::DesiredAlloc;
use optimus_common::spec::{ContainerNetwork, Driver, WorkloadSpec};
use optimus_host::net::namespace::NetworkNamespace;
use optimus_proxy::control::{Run as Attachment, RunNetwork};
use procfs::process::Process;
use rustix::thread::LinkNameSpaceType;

use super::hosts::LOCALHOST_ENTRIES;
use crate::driver::{Run, dynamic_user};
use crate::isolation::cgroup_of;
use crate::network::ports::run_ports;

pub fn is_alive(pid: u32) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

/// Describes a run for the proxy. Returns `None` for a container that has no network. Blocks briefly.
pub fn attachment(
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
    run: &dyn Run,
    is_private: bool,
) -> Option<Attachment> {
    let mut pid = run.pid();
    let network = match &spec.driver {
        _ if is_private => RunNetwork::Private,
        Driver::Container(container) if container.network == ContainerNetwork::None => return None,
        Driver::Container(_) if is_in_host_network(pid) => RunNetwork::Host {
            dedicated_uid: None,
            procs_file: cgroup_of(pid).and_then(|group| group.files().procs),
        },
        Driver::Container(_) => RunNetwork::Bridged,
        Driver::Process => {
            let status = Process::new(pid as i32)
                .and_then(|process| process.status())
                .ok();
            let procs_file = run.group_files().and_then(|files| files.procs);
            if procs_file.is_none() {
                // Sidecars and executed commands descend from the runner, not from the main process.
                pid = status
                    .as_ref()
                    .and_then(|status| u32::try_from(status.ppid).ok())
                    .filter(|runner| *runner > 1)
                    .unwrap_or(pid);
            }
            // The workloads of an environment that have volumes share one dynamic user.
            let is_dedicated = |uid: &u32| {
                dynamic_user::is_dynamic(*uid)
                    && spec.user.is_none()
                    && spec.placement.volumes.is_empty()
            };
            RunNetwork::Host {
                dedicated_uid: status.map(|status| status.ruid).filter(is_dedicated),
                procs_file,
            }
        }
    };
    Some(Attachment {
        alloc: alloc.id,
        workload: alloc.key.clone(),
        pid,
        network,
        ports: run_ports(alloc, spec),
        bind: run.bind_address(),
    })
}

/// Describes a container as reachable at its published ports, and as the owner of no connection. Its processes may not
/// even be visible on this host, so the attachment lasts until it is detached.
pub fn published_ports_only(container: Attachment) -> Attachment {
    Attachment {
        pid: 1,
        network: RunNetwork::Host {
            dedicated_uid: None,
            procs_file: Some("/dev/null".into()),
        },
        ..container
    }
}

fn is_in_host_network(pid: u32) -> bool {
    let ids = [
        NetworkNamespace::of_process(pid),
        NetworkNamespace::current(),
    ]
    .map(|namespace| namespace.and_then(|open| open.id()).ok());
    ids[0].is_some() && ids[0] == ids[1]
}

/// Returns the hosts entries that the engine would have written for a container. Servers often listen on the address of
/// their own host name, so that must be the container's real address. Blocks briefly.
pub fn container_entries(pid: u32) -> String {
    let Some(name) = host_name(pid) else {
        return LOCALHOST_ENTRIES.to_owned();
    };
    let routes = fs::read_to_string(format!("/proc/{pid}/net/fib_trie")).unwrap_or_default();
    format!(
        "{LOCALHOST_ENTRIES}{} {name}\n",
        own_address(&routes).unwrap_or(Ipv4Addr::LOCALHOST)
    )
}

fn host_name(pid: u32) -> Option<String> {
    let namespace = File::open(format!("/proc/{pid}/ns/uts")).ok()?;
    // A separate thread keeps the caller in its own namespace.
    let reader = std::thread::Builder::new()
        .name("host-name".into())
        .spawn(move || {
            rustix::thread::move_into_link_name_space(
                namespace.as_fd(),
                Some(LinkNameSpaceType::HostNameAndNISDomainName),
            )
            .ok()?;
            Some(
                rustix::system::uname()
                    .nodename()
                    .to_string_lossy()
                    .into_owned(),
            )
        });
    reader.ok()?.join().ok()?
}

/// Finds an interface's address in the text of `/proc/net/fib_trie`. The address that the proxy gives a private network
/// does not count, because a server that listens only there could not be reached.
fn own_address(routes: &str) -> Option<Ipv4Addr> {
    let pairs = routes
        .lines()
        .zip(routes.lines().skip(1))
        .filter(|(_, route)| route.trim() == "/32 host LOCAL");
    let mut addresses =
        pairs.filter_map(|(leaf, _)| leaf.split_whitespace().last()?.parse::<Ipv4Addr>().ok());
    addresses.find(|address| {
        !address.is_loopback() && *address != optimus_host::net::namespace::OWN_ADDRESS
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_address_is_found_among_its_routes() {
        let loopback = "Main:\n  +-- 0.0.0.0/0 3 0 5\n  |-- 127.0.0.1\n     /32 host LOCAL\n  |-- 198.18.0.1\n     /32 host LOCAL\n";
        assert_eq!(own_address(loopback), None);
        let bridged = format!(
            "{loopback}  |-- 172.17.0.0\n     /16 link UNICAST\n  |-- 172.17.0.2\n     /32 host LOCAL\n"
        );
        assert_eq!(own_address(&bridged), Some(Ipv4Addr::new(172, 17, 0, 2)));
    }
}
