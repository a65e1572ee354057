//! Groups nodes and servers into hosts, and orders the hosts by how likely their loss is to matter.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use optimus_common::{NodeId, WorkloadKey};
use optimus_core::ingress::dns;
use optimus_core::observation::Observation;
use optimus_core::state::{Node, ServerRow, State, VolumeKey, node_pin};
use optimus_core::{backups, scheduler};

use super::infrastructure::serves_ingress;

/// The work to replace one replica apart from scoring the nodes, in units of scoring one node.
const REPLICA_WORK: usize = 200;

/// A machine with a node, servers or both.
pub(super) struct Host<'a> {
    pub name: &'a str,
    pub node: Option<&'a Node>,
    pub servers: BTreeSet<u64>,
}

/// The facts about the cluster that all simulations share.
pub(super) struct Topology<'a> {
    pub state: &'a State,
    /// The servers that vote.
    pub voters: Vec<&'a ServerRow>,
    /// The voters that are up.
    pub responding: BTreeSet<u64>,
    /// The nodes that accept visitors.
    pub ingress: BTreeSet<NodeId>,
    voters_by_node: BTreeMap<NodeId, BTreeSet<u64>>,
    volumes: BTreeMap<NodeId, Vec<&'a VolumeKey>>,
    /// The workloads that a constraint or local data ties to a node.
    tied: BTreeMap<NodeId, Vec<&'a WorkloadKey>>,
    are_all_names_followed: OnceCell<bool>,
}

impl<'a> Topology<'a> {
    pub fn new(state: &'a State, observation: Option<&Observation>) -> Self {
        let servers = state.servers.values().filter(|server| !server.leaving);
        let voters: Vec<&ServerRow> = servers.map(|server| &**server).collect();
        let responding = voters
            .iter()
            .filter(|server| is_responding(state, observation, server))
            .map(|server| server.id)
            .collect();
        let mut voters_by_node = BTreeMap::<_, BTreeSet<_>>::new();
        for server in &voters {
            for node in state.nodes_of_server(server) {
                voters_by_node.entry(node.id).or_default().insert(server.id);
            }
        }
        let mut volumes = BTreeMap::<_, Vec<_>>::new();
        for (key, volume) in &state.volumes {
            volumes.entry(volume.node).or_default().push(key);
        }
        let ingress = state.nodes.values();
        Topology {
            state,
            voters,
            responding,
            ingress: ingress
                .filter(|node| serves_ingress(state, node))
                .map(|node| node.id)
                .collect(),
            voters_by_node,
            volumes,
            tied: tied_workloads(state),
            are_all_names_followed: OnceCell::new(),
        }
    }

    pub fn host_of(&self, node: &'a Node) -> Host<'a> {
        let servers = self.voters_by_node.get(&node.id);
        Host {
            name: &node.facts.name,
            node: Some(node),
            servers: servers.cloned().unwrap_or_default(),
        }
    }

    /// Lists the hosts that are up. Those with a known single point of failure come first, then the fullest.
    pub fn hosts_by_risk(&self) -> Vec<Host<'a>> {
        let nodes = self.state.nodes.values().filter(|node| node.up);
        let mut hosts: Vec<Host<'a>> = nodes.map(|node| self.host_of(node)).collect();
        for server in self.voters.iter().copied() {
            let is_listed = hosts.iter().any(|host| host.servers.contains(&server.id));
            if is_listed || !self.responding.contains(&server.id) {
                continue;
            }
            let neighbours = self.voters.iter();
            hosts.push(Host {
                name: &server.name,
                node: None,
                servers: neighbours
                    .filter(|other| other.host() == server.host())
                    .map(|other| other.id)
                    .collect(),
            });
        }
        hosts.sort_by_cached_key(|host| {
            let node = host.node.map(|node| node.id);
            let volumes = self.volumes_on(host);
            let is_only_ingress =
                self.ingress.len() == 1 && node.is_some_and(|id| self.ingress.contains(&id));
            let allocated = node.and_then(|id| self.state.allocated_on(id));
            Reverse((
                !self.keeps_quorum(host) || is_only_ingress,
                !self.tied_to(host).is_empty(),
                !volumes.is_empty() && self.has_volume_without_failover(host),
                !volumes.is_empty(),
                allocated.map_or(0, |allocated| allocated.memory),
            ))
        });
        hosts
    }

    fn has_volume_without_failover(&self, host: &Host<'_>) -> bool {
        let state = self.state;
        let allocs = host.node.iter().flat_map(|node| state.allocs_on(node.id));
        allocs.filter(|alloc| alloc.run).any(|alloc| {
            let has_failover = backups::policy(state, &alloc.key)
                .is_some_and(|(_, policy)| policy.failover_after.is_some());
            let spec = state.target_spec_of(&alloc.key);
            !has_failover
                && spec
                    .is_some_and(|spec| !spec.placement.volumes.is_empty() && !spec.has_standby())
        })
    }

    /// Returns whether the leader keeps the DNS records of every served name current.
    pub fn are_all_names_followed(&self) -> bool {
        let state = self.state;
        *self.are_all_names_followed.get_or_init(|| {
            let settings = &state.ingress.settings;
            let mut names = dns::managed_names(settings);
            names.extend(settings.api_domain.clone());
            names.iter().all(|name| dns::is_followed(state, name))
                && dns::watched_names(state).is_empty()
        })
    }

    /// Returns how many responding servers the other hosts have.
    pub fn servers_left(&self, host: &Host<'_>) -> usize {
        self.responding.difference(&host.servers).count()
    }

    pub fn keeps_quorum(&self, host: &Host<'_>) -> bool {
        // A new cluster has not recorded its only server yet.
        self.voters.is_empty() || self.servers_left(host) > self.voters.len() / 2
    }

    pub fn volumes_on(&self, host: &Host<'_>) -> &[&'a VolumeKey] {
        let volumes = host.node.and_then(|node| self.volumes.get(&node.id));
        volumes.map_or(&[], Vec::as_slice)
    }

    pub fn tied_to(&self, host: &Host<'_>) -> &[&'a WorkloadKey] {
        let tied = host.node.and_then(|node| self.tied.get(&node.id));
        tied.map_or(&[], Vec::as_slice)
    }

    /// Estimates the cost of simulating a host's loss. The scheduler scores every node for each workload.
    pub fn work(&self, host: &Host<'_>) -> usize {
        let allocs = host
            .node
            .map_or(0, |node| self.state.allocs_on(node.id).count());
        (allocs + 1) * (self.state.nodes.len() + REPLICA_WORK)
    }
}

/// Returns whether a server is up. The failure of its node counts until a later observation has seen the server.
fn is_responding(state: &State, observation: Option<&Observation>, server: &ServerRow) -> bool {
    let nodes = state.nodes_of_server(server);
    let down_since = nodes
        .iter()
        .map(|node| node.changed_at)
        .max()
        .filter(|_| nodes.iter().all(|node| !node.up));
    match observation.filter(|seen| !seen.servers.is_empty()) {
        Some(seen) => !seen.is_silent(server) && down_since.is_none_or(|since| seen.at > since),
        None => down_since.is_none() || state.servers.len() == 1,
    }
}

fn tied_workloads(state: &State) -> BTreeMap<NodeId, Vec<&WorkloadKey>> {
    let mut tied = BTreeMap::<_, Vec<_>>::new();
    for (key, row) in &state.local_data {
        for tie in &row.ties {
            tied.entry(tie.node).or_default().push(key);
        }
    }
    for (key, row) in state.workloads.iter().filter(|(_, row)| !row.stopped) {
        let release = state.release(key, row.release);
        let Some(release) = release.filter(|release| node_pin(&release.spec).is_some()) else {
            continue;
        };
        let running = state.allocs_of(key).find(|alloc| alloc.run);
        let node = running.map(|alloc| alloc.node).or_else(|| {
            let mut nodes = state.nodes.values();
            nodes
                .find(|node| scheduler::check_constraints(node, &release.spec).is_ok())
                .map(|node| node.id)
        });
        if let Some(node) = node {
            tied.entry(node).or_default().push(key);
        }
    }
    tied
}
