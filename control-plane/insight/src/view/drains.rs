//! Converts drains and rebalancing to API types.

use optimus_api_types::v1::{self as api, ReasonView};
use optimus_common::{NodeId, Timestamp};
use optimus_core::ingress::dns;
use optimus_core::observation::Observation;
use optimus_core::replication::Replication;
use optimus_core::state::{Node, RebalanceRow, State};
use optimus_core::{drain, reconciler, volume_moves};

use super::REPLICAS_SHOWN;

pub(super) fn drain(state: &State, row: &Node) -> Option<api::DrainView> {
    let drain = row.drain.as_ref()?;
    let remaining = if drain.done_at.is_some() {
        vec![]
    } else {
        drain::remaining_allocs(state, row.id)
    };
    let remaining = volume_moves::remaining_volumes(state, row).chain(remaining);
    let remaining = remaining
        .take(REPLICAS_SHOWN)
        .map(|(copy, why)| api::DrainRemainingReplica {
            replica: copy,
            reason: why,
        })
        .collect();
    Some(api::DrainView {
        started_at: drain.started_at,
        deadline: drain.deadline,
        keep_daemons: drain.keep_daemons,
        move_volumes: drain.move_volumes,
        done_at: drain.done_at,
        left: remaining,
        reboot: drain.reboot,
        away_until: drain.absence.map(|absence| absence.until()),
        pinned: drain::pinned_replicas(state, row)
            .take(REPLICAS_SHOWN)
            .collect(),
    })
}

pub fn drain_preview(
    state: &State,
    observation: Option<&Observation>,
    node: NodeId,
    keep_daemons: bool,
    reboot: bool,
    now: Timestamp,
) -> api::DrainPreview {
    let drain::DrainSimulation {
        replicas: previewed,
        waves,
    } = match reboot {
        true => drain::preview_reboot(state, node, now),
        false => drain::preview(state, node, keep_daemons, now),
    };
    let mut warnings = Vec::from_iter(drain::quorum_warning(state, observation, node, now));
    let primaries = previewed
        .iter()
        .filter(|entry| entry.fate == drain::DrainEffect::SwitchesOver);
    warnings.extend(primaries.filter_map(|entry| {
        let cause = Replication::of(state, &entry.key)?.why_unsafe()?;
        Some(format!(
            "{} cannot switch over yet, so the drain will wait: {cause}",
            entry.key
        ))
    }));
    for entry in previewed.iter().filter(|_| !reboot) {
        if state.pair(&entry.key).is_some() {
            warnings.push(format!(
                "{} will have no failover until its new standby is in sync, which can be after the drain ends; check `optimus db` \
                 before you stop another host",
                entry.key
            ));
        }
    }
    let addresses = state
        .nodes
        .get(&node)
        .map(|row| dns::public_addresses(row))
        .unwrap_or_default();
    let mut records = state.ingress.dns_records.values();
    if records.any(|record| {
        !record.addresses.is_disjoint(&addresses) && !record.addresses.is_subset(&addresses)
    }) {
        let ttl = state.ingress.settings.dns_records.ttl();
        warnings.push(format!("resolvers will cache this node's address for {ttl}s after it leaves DNS; wait that long before you stop the host"));
    }
    let fate = |drain::PreviewedReplica {
                    replica: copy,
                    key,
                    fate,
                }| {
        let workload = state.workload(&key);
        let pauses =
            reboot && workload.is_some_and(|row| reconciler::stops_before_moving(state, row));
        let (fate, to, reason) = match fate {
            drain::DrainEffect::Moves { to: _, to_name } if pauses => {
                ("pauses", Some(to_name), None)
            }
            drain::DrainEffect::Moves { to: _, to_name } => ("moves", Some(to_name), None),
            drain::DrainEffect::Waits { why } => ("waits", None, Some(ReasonView::from(&why))),
            drain::DrainEffect::Finishes => ("finishes", None, None),
            drain::DrainEffect::StopsLast => ("stops_last", None, None),
            drain::DrainEffect::Stays => ("stays", None, None),
            drain::DrainEffect::Pauses => ("pauses", None, None),
            drain::DrainEffect::SwitchesOver => ("switches_over", None, None),
        };
        api::DrainPreviewEntry {
            replica: copy,
            outcome: fate.into(),
            to,
            reason,
        }
    };
    api::DrainPreview {
        node,
        replicas: previewed.into_iter().map(fate).collect(),
        waves,
        warnings,
    }
}

pub fn rebalance_settings(state: &State) -> api::RebalanceSettings {
    let RebalanceRow {
        automatic,
        moves,
        every,
        ..
    } = state.rebalance.unwrap_or_default();
    api::RebalanceSettings {
        automatic,
        moves,
        every,
    }
}

pub fn rebalance_moves(state: &State, moves: &[drain::ProposedMove]) -> Vec<api::RebalanceMove> {
    let name = |node: &NodeId| {
        state
            .nodes
            .get(node)
            .map_or_else(|| node.to_string(), |n| n.facts.name.clone())
    };
    let to_api = |m: &drain::ProposedMove| api::RebalanceMove {
        allocation: m.alloc,
        replica: m.replica.clone(),
        from: name(&m.from),
        to: name(&m.to),
        reason: m.why.clone(),
    };
    moves.iter().map(to_api).collect()
}
