//! Moves the volumes of a draining node, one group at a time, if the drain requests it.

use std::cmp::Reverse;

use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_common::{NodeId, RunId, Timestamp};
use uuid::Uuid;

use super::errors::DrainRefusal;
use super::plan::{
    DEFAULT_DEADLINE, MoveRequest, check_source, check_target, local_data_left, moving_together,
    plan_move,
};
use super::{begin, status};
use crate::backups;
use crate::state::{Command, Drain, Node, State, VolumeKey};

/// Returns the node's drain if it must move volumes. The volumes of a node that is down cannot be copied, and are left.
fn moving_drain(node: &Node) -> Option<&Drain> {
    node.drain
        .as_ref()
        .filter(|drain| drain.move_volumes && drain.done_at.is_none() && node.up)
}

fn volumes_on(state: &State, node: NodeId) -> impl Iterator<Item = &VolumeKey> {
    (state.volumes.values()).filter_map(move |row| (row.node == node).then_some(&row.key))
}

/// Starts the next move of each drain that has none in progress.
pub(super) fn begin_moves(
    state: &State,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> Uuid,
) -> Vec<Command> {
    let mut commands = vec![];
    let nodes = state.nodes.values();
    for (node, drain) in nodes.filter_map(|node| Some((node, moving_drain(node)?))) {
        if (state.volume_moves.values()).any(|row| row.from == node.id && !row.phase.is_final()) {
            continue;
        }
        let next = volumes_on(state, node.id)
            .find_map(|key| Some((key, select_target(state, key, node.id, drain, now).ok()?)));
        let Some((key, to)) = next else { continue };
        let request = MoveRequest {
            id: RunId(new_id()),
            to,
            source: VolumeSource::Node,
            deadline: DEFAULT_DEADLINE,
        };
        commands.extend(plan_move(state, key, request, now).map(|row| begin(key.clone(), row)));
    }
    commands
}

/// Selects the suitable node with the most free disk space, avoiding those that hold the backups. An error is the reason why the volume stays.
fn select_target(
    state: &State,
    key: &VolumeKey,
    from: NodeId,
    drain: &Drain,
    now: Timestamp,
) -> Result<NodeId, DrainRefusal> {
    // A retry would stop the workloads again, and probably fail for the same reason.
    if let Some(row) = (state.volume_moves.get(key))
        .filter(|row| row.phase == VolumeMovePhase::Failed && row.started_at >= drain.started_at)
    {
        return Err(DrainRefusal::Failed(key.clone(), row.result.clone()));
    }
    let group = moving_together(state, key, from);
    check_source(state, key, &group, from, VolumeSource::Node).map_err(DrainRefusal::Source)?;
    if let Some(left) = local_data_left(state, &group, from) {
        return Err(DrainRefusal::LocalData(key.clone(), left.to_string()));
    }
    let mut targets = Vec::from_iter(state.nodes.values().filter(|node| node.id != from));
    let policies = group
        .iter()
        .flat_map(|volume| state.volume_workloads(volume))
        .filter_map(|row| backups::policy(state, &row.key));
    let backup_hosts: Vec<_> = policies
        .filter_map(|(_, policy)| backups::repository_host(state, policy.to.as_deref())?.ok())
        .collect();
    let has_backups = |node: &Node| backup_hosts.contains(&node.id);
    targets.sort_by_key(|node| (has_backups(node), Reverse(node.facts.disk_free.0)));
    let mut first_refusal = None;
    for target in targets {
        match check_target(state, &group, target, VolumeSource::Node, now) {
            Ok(()) => return Ok(target.id),
            Err(why) => first_refusal = first_refusal.or(Some(why)),
        }
    }
    Err(DrainRefusal::NoTarget(first_refusal.map(Box::new)))
}

/// Returns whether the node's drain still has volumes to move.
pub fn blocks_drain(state: &State, node: &Node) -> bool {
    moving_drain(node).is_some() && volumes_on(state, node.id).next().is_some()
}

/// Lists the volumes that keep a node's drain from completing, each with the reason why it is still there.
pub fn remaining_volumes<'a>(
    state: &'a State,
    node: &'a Node,
) -> impl Iterator<Item = (String, String)> + 'a {
    moving_drain(node).into_iter().flat_map(move |drain| {
        volumes_on(state, node.id).map(move |key| {
            let why = match state.locking_move(key) {
                Some(row) => status(state, key, row),
                None => select_target(state, key, node.id, drain, node.changed_at)
                    .map_or_else(|why| why.to_string(), |_| "is queued to move".into()),
            };
            (format!("volume {key}"), why)
        })
    })
}
