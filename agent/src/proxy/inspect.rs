//! Describes a live run to the proxy from what actually runs, so that recovered runs need no stored record.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;

use optimus_common::WorkloadKey;
use optimus_common::protocol::DesiredAlloc;
use optimus_common::spec::{ContainerNetwork, Driver, HOST_GATEWAY, WorkloadSpec};
use optimus_host::net::namespace::NetworkNamespace;
use optimus_proxy::control::{DNS_PORT, Run as Attachment, RunNetwork, RunPort};
use procfs::process::Process;
use rustix::thread::LinkNameSpaceType;

use super::hosts::{LOCALHOST_ENTRIES, read_host_entries};
use crate::driver::{Run, dynamic_user};
use crate::isolation::cgroup_of;
use crate::network::ports::run_ports;
use crate::storage::volumes;

pub fn is_alive(pid: u32) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

/// Describes a run for the proxy. Returns `None` for a container that has no network of its own. Blocks briefly.
pub fn attachment(
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
    run: &dyn Run,
    is_private: bool,
    volumes_dir: &Path,
) -> Option<Attachment> {
    let mut pid = run.pid();
    let network = match &spec.driver {
        _ if is_private => RunNetwork::Private,
        Driver::Container(container) if container.network == ContainerNetwork::None => return None,
        Driver::Container(_) if spec.network_owner().is_some() => return None,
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
    let address = || match network {
        RunNetwork::Private => Some(Ipv4Addr::LOCALHOST),
        RunNetwork::Bridged => address_of(pid),
        RunNetwork::Host { .. } => None,
    };
    Some(Attachment {
        all_ports: spec.network.all_ports.then(address).flatten(),
        volumes_dir: Some(volumes::environment_dir(
            volumes_dir,
            &alloc.key.project,
            &alloc.key.environment,
        )),
        alloc: alloc.id,
        workload: alloc.key.clone(),
        pid,
        network,
        ports: ports(alloc, spec),
        bind: run.bind_address(),
    })
}

/// Returns the ports of a run. The DNS port counts for one that wants no resolver, so that the proxy leaves it free.
pub fn ports(alloc: &DesiredAlloc, spec: &WorkloadSpec) -> Vec<RunPort> {
    let mut ports = run_ports(alloc, spec);
    if spec
        .container()
        .is_some_and(|found| found.options.engine_dns)
        && let Ok(name) = "engine-dns".parse()
    {
        ports.push(RunPort {
            name,
            inner: DNS_PORT,
            host: None,
        });
    }
    ports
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

/// Returns the hosts entries that the engine would have written for a container, or `None` if the host's entries apply.
/// Servers often listen on the address of their own name, so that must be the container's real address. Blocks briefly.
pub fn container_entries(pid: u32, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<String> {
    let container = spec.container()?;
    let is_in_host_network = container.network == ContainerNetwork::Host;
    let extra = container.options.extra_hosts.iter();
    let extra: String = extra
        .filter_map(|entry| match entry.split_once(':')? {
            (name, HOST_GATEWAY) => Some(format!(
                "{} {name}
",
                host_gateway(pid, is_in_host_network)?
            )),
            (name, address) => Some(format!(
                "{address} {name}
"
            )),
        })
        .collect();
    if is_in_host_network {
        return (!extra.is_empty()).then(|| {
            format!(
                "{}
{extra}",
                read_host_entries()
            )
        });
    }
    let mut names = Vec::from_iter(host_name(pid));
    // A health check that uses the service's name must work before the replica is ready.
    if spec.network.all_ports {
        names.push(key.workload.to_string());
        names.extend(spec.network.aliases.iter().cloned());
    }
    let is_extra = |name: &String| super::hosts::defined_names(&extra).any(|other| other == name);
    names.retain(|name| !is_extra(name));
    let address = address_of(pid).unwrap_or(Ipv4Addr::LOCALHOST);
    let own = match names.is_empty() {
        true => String::new(),
        false => format!(
            "{address} {}
",
            names.join(" ")
        ),
    };
    Some(format!("{LOCALHOST_ENTRIES}{extra}{own}"))
}

fn address_of(pid: u32) -> Option<Ipv4Addr> {
    let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/net/{name}"));
    own_address(&read("fib_trie").ok()?, &read("route").unwrap_or_default())
}

/// Returns whether the text of `/proc/net/route` puts an address in the subnet of the engine's interface.
fn is_on_bridge(address: Ipv4Addr, routes: &str) -> bool {
    routes.lines().any(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let number = |at: usize| u32::from_str_radix(columns.get(at)?, 16).ok();
        let is_direct = columns.first() == Some(&"eth0") && number(2) == Some(0);
        is_direct && number(7).map(|mask| u32::from_ne_bytes(address.octets()) & mask) == number(1)
    })
}

/// Returns an address of the host that a container can reach: its default gateway, or else the host's first address.
fn host_gateway(pid: u32, is_in_host_network: bool) -> Option<Ipv4Addr> {
    let routes = fs::read_to_string(format!("/proc/{pid}/net/route")).unwrap_or_default();
    let gateway = routes.lines().find_map(|line| {
        let mut columns = line.split_whitespace().skip(1);
        columns
            .next()
            .filter(|destination| *destination == "00000000")?;
        let address = u32::from_str_radix(columns.next()?, 16).ok()?;
        Some(Ipv4Addr::from(address.to_ne_bytes()))
    });
    let gateway = gateway.filter(|address| !is_in_host_network && !address.is_unspecified());
    gateway.or_else(|| address_of(std::process::id()))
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
/// does not count, because a server that listens only there could not be reached. The host cannot reach
/// the address of a tunnel either, so that of the engine's interface comes first.
fn own_address(trie: &str, routes: &str) -> Option<Ipv4Addr> {
    let pairs = trie
        .lines()
        .zip(trie.lines().skip(1))
        .filter(|(_, route)| route.trim() == "/32 host LOCAL");
    let addresses =
        pairs.filter_map(|(leaf, _)| leaf.split_whitespace().last()?.parse::<Ipv4Addr>().ok());
    addresses
        .filter(|address| {
            !address.is_loopback() && *address != optimus_host::net::namespace::OWN_ADDRESS
        })
        .min_by_key(|address| !is_on_bridge(*address, routes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_address_is_found_among_its_routes() {
        let loopback = "Main:\n  +-- 0.0.0.0/0 3 0 5\n  |-- 127.0.0.1\n     /32 host LOCAL\n  |-- 198.18.0.1\n     /32 host LOCAL\n";
        assert_eq!(own_address(loopback, ""), None);
        let bridged = format!(
            "{loopback}  |-- 172.17.0.0\n     /16 link UNICAST\n  |-- 172.17.0.2\n     /32 host LOCAL\n"
        );
        assert_eq!(
            own_address(&bridged, ""),
            Some(Ipv4Addr::new(172, 17, 0, 2))
        );
        let tunnelled = format!("  |-- 10.8.0.2\n     /32 host LOCAL\n{bridged}");
        let [subnet, mask] = [[172, 17, 0, 0], [255, 255, 0, 0]].map(u32::from_ne_bytes);
        let routes = format!("eth0 {subnet:08X} 00000000 0001 0 0 0 {mask:08X} 0 0 0\n");
        assert_eq!(
            own_address(&tunnelled, &routes),
            Some(Ipv4Addr::new(172, 17, 0, 2))
        );
    }
}
