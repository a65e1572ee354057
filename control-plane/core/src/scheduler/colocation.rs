//! Keeps a workload on the node of its local data, and together with the workloads that share its data or its network.

use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{NodeId, Reason, WorkloadKey};

use super::constraint::check_constraints;
use crate::state::{DataUse, Node, State, VolumeKey, VolumeLocation, node_pin, pin_command};

/// Maximum number of nodes that a message names.
const NODES_SHOWN: usize = 5;

/// The nodes that one more replica of a workload may use. The default allows all.
#[derive(Debug, Default)]
pub struct Colocation {
    ties: Vec<Tie>,
    /// The workloads whose node the next placement decides, starting with this one. Empty if it is already decided.
    pub(super) undecided: Vec<WorkloadKey>,
    /// The nodes on which all of those can run, in ID order. If empty, the others are not taken into account.
    suitable: Vec<NodeId>,
}

/// Something that a replica needs on its node.
#[derive(Debug)]
pub struct Tie {
    /// A noun phrase, such as `host path /srv/shop`.
    pub what: String,
    pub node: NodeId,
}

/// A workload of a group that must run on one node.
pub(crate) struct Member<'s> {
    pub key: &'s WorkloadKey,
    pub spec: &'s WorkloadSpec,
    uses: Vec<DataUse>,
}

impl Colocation {
    pub fn of(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> Colocation {
        if state.local_data_beside(key).next().is_none()
            || node_pin(spec).is_some()
            || state.may_span_nodes(key)
        {
            return Colocation::default();
        }
        let data = state.local_data_of(key, spec);
        // A workload from before the upgrade is tied only by its next deploy.
        if !data.is_empty() && !state.local_data.contains_key(key) {
            return Colocation::default();
        }
        let has_volume = VolumeKey::all_of(key, spec)
            .any(|volume| state.volume_location(&volume) != VolumeLocation::Anywhere);
        let (written, read): (Vec<_>, Vec<_>) = data.iter().partition(|data| data.is_writable);
        let mut ties: Vec<Tie> = written
            .into_iter()
            .filter_map(|data| data_tie(state, key, data))
            .collect();
        ties.extend(network_tie(state, key, spec));
        // A reader follows the writer only if it has no data of its own to leave behind.
        if ties.is_empty() && !has_volume {
            ties.extend(read.into_iter().find_map(|data| data_tie(state, key, data)));
        }
        let is_alone = || {
            data.is_empty()
                && spec.placement.volumes.is_empty()
                && !shares_network(state, key, spec)
        };
        if !ties.is_empty() || has_volume || is_alone() {
            return Colocation {
                ties,
                ..Colocation::default()
            };
        }
        Colocation::of_group(state, &group(state, key, spec))
    }

    /// Decides for the first member of a group, which has no tie of its own.
    fn of_group(state: &State, group: &[Member<'_>]) -> Colocation {
        // Volumes alone keep their users together.
        if group
            .iter()
            .all(|member| member.uses.is_empty() && member.spec.network_owner().is_none())
        {
            return Colocation::default();
        }
        let others = &group[1..];
        let suitable: Vec<NodeId> = state
            .nodes
            .values()
            .filter(|node| {
                group
                    .iter()
                    .all(|member| check_constraints(node, member.spec).is_ok())
            })
            .map(|node| node.id)
            .collect();
        let is_usable = |id: &NodeId| {
            suitable.contains(id)
                && state
                    .nodes
                    .get(id)
                    .is_some_and(|node| node.up && !node.cordoned)
        };
        let running = || {
            others.iter().find_map(|member| {
                let node = current_node(state, member.key).filter(is_usable)?;
                let what = format!("workload {}", member.key.workload);
                Some(Tie { what, node })
            })
        };
        match others
            .iter()
            .find_map(|member| member.stored_tie(state))
            .or_else(running)
        {
            Some(tie) => Colocation {
                ties: vec![tie],
                ..Colocation::default()
            },
            None => Colocation {
                ties: vec![],
                undecided: group.iter().map(|member| member.key.clone()).collect(),
                suitable: if others.is_empty() { vec![] } else { suitable },
            },
        }
    }

    /// Returns the only node that the replica may use, if there is one.
    pub fn node(&self) -> Option<NodeId> {
        let node = self.ties.first()?.node;
        self.ties.iter().all(|tie| tie.node == node).then_some(node)
    }

    /// Returns a tie to a node that is down or was removed.
    pub fn lost_tie(&self, state: &State) -> Option<&Tie> {
        self.ties
            .iter()
            .find(|tie| state.nodes.get(&tie.node).is_none_or(|node| !node.up))
    }

    pub(super) fn check(&self, state: &State, node: &Node) -> Result<(), InfeasibleReason> {
        let rule = if let Some(Tie { what, node }) =
            self.ties.iter().find(|tie| tie.node != node.id)
        {
            format!(
                "node.name = {} ({what} is there; to continue without it, set `constraints = [\"node.name = NODE\"]`)",
                state.volume_node_name(*node)
            )
        } else if !self.suitable.is_empty() && self.suitable.binary_search(&node.id).is_err() {
            let shown = self.suitable.iter().take(NODES_SHOWN);
            let names: Vec<String> = shown.map(|id| state.volume_node_name(*id)).collect();
            format!(
                "node.name in {} (required by the workloads that share its data or network)",
                names.join(", ")
            )
        } else {
            return Ok(());
        };
        let found = Some(node.facts.name.clone());
        Err(InfeasibleReason::Constraint { rule, found })
    }

    /// Reports a tie to a node that takes no replicas now.
    pub(super) fn wait_reason(&self, state: &State, key: &WorkloadKey) -> Option<Reason> {
        self.ties.iter().find_map(|Tie { what, node }| {
            let status = match state.nodes.get(node) {
                None => "a node that was removed;".to_owned(),
                Some(host) if !host.up => {
                    format!("{}, which is down; wait for the node, or", host.facts.name)
                }
                Some(host) if host.cordoned => format!(
                    "{}, which is cordoned; uncordon the node, or",
                    host.facts.name
                ),
                Some(_) => return None,
            };
            let what = format!(
                "{what} is on {status} continue without it on another node: {}",
                pin_command(key)
            );
            Some(Reason::Missing { what })
        })
    }
}

impl<'s> Member<'s> {
    fn new(key: &'s WorkloadKey, spec: &'s WorkloadSpec) -> Self {
        let uses = DataUse::all_of(spec);
        Member { key, spec, uses }
    }

    fn needs_node_of(&self, other: &Member<'_>) -> bool {
        let volumes = &other.spec.placement.volumes;
        self.uses
            .iter()
            .any(|own| other.uses.iter().any(|data| own.is_shared_with(data)))
            || self
                .spec
                .placement
                .volumes
                .iter()
                .any(|name| volumes.contains(name))
            || self.spec.network_owner() == Some(&other.key.workload)
            || other.spec.network_owner() == Some(&self.key.workload)
    }

    /// Returns the node of one of the member's volumes or of its recorded data.
    fn stored_tie(&self, state: &State) -> Option<Tie> {
        let volume = VolumeKey::all_of(self.key, self.spec).find_map(|key| {
            let node = state.volumes.get(&key)?.node;
            let what = format!("volume {}", key.name);
            Some(Tie { what, node })
        });
        let tie = volume.or_else(|| {
            self.uses
                .iter()
                .find_map(|data| data_tie(state, self.key, data))
        })?;
        let what = format!("{} of {}", tie.what, self.key.workload);
        Some(Tie { what, ..tie })
    }
}

/// Returns a workload, followed by those that must run on its node, directly or through others.
pub(crate) fn group<'s>(
    state: &'s State,
    key: &'s WorkloadKey,
    spec: &'s WorkloadSpec,
) -> Vec<Member<'s>> {
    let mut rest: Vec<Member<'s>> = state
        .tiable_neighbours(key)
        .map(|(key, spec)| Member::new(key, spec))
        .collect();
    let mut group = vec![Member::new(key, spec)];
    let mut next = 0;
    while let Some(member) = group.get(next) {
        let found: Vec<Member<'s>> = rest
            .extract_if(.., |other| member.needs_node_of(other))
            .collect();
        group.extend(found);
        next += 1;
    }
    group
}

/// Returns whether a workload joins the network of another, or is joined by one.
pub(crate) fn shares_network(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> bool {
    let mut specs = state
        .local_data_beside(key)
        .filter_map(|(other, _)| state.target_spec_of(other));
    spec.network_owner().is_some()
        || specs.any(|other| other.network_owner() == Some(&key.workload))
}

/// Returns the node of a workload's newest replica that is meant to stay.
pub fn current_node(state: &State, key: &WorkloadKey) -> Option<NodeId> {
    state
        .allocs_of(key)
        .filter(|alloc| alloc.run && !alloc.is_leaving() && !alloc.is_command())
        .filter(|alloc| state.nodes.get(&alloc.node).is_some_and(|node| node.up))
        .max_by_key(|alloc| (alloc.created_at, alloc.id))
        .map(|alloc| alloc.node)
}

fn data_tie(state: &State, key: &WorkloadKey, data: &DataUse) -> Option<Tie> {
    let node = state.data_node(key, data)?;
    let what = data.source.to_string();
    Some(Tie { what, node })
}

fn network_tie(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<Tie> {
    let owner = WorkloadKey {
        workload: spec.network_owner()?.clone(),
        ..key.clone()
    };
    let node = current_node(state, &owner)?;
    let what = format!("the network of {}", owner.workload);
    Some(Tie { what, node })
}
