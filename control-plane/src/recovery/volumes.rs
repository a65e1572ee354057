//! Finds the volumes that moved, failed over or were created after the point to which a cluster was restored.
//!
//! With its facts, an agent reports when each of its volumes last got a new replica. During the recovery hold, the
//! times after the restored point are stored as node attributes, so that any server can resume the cluster. The node
//! with the latest time has the current data.
//!
//! A node that joined after the restored point cannot connect, so agents also report the volumes that they still use.
//! The node that the data left then reveals the move.

use std::collections::BTreeMap;
use std::time::Duration;

use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_common::protocol::{Blob, NodeFingerprint, RELEASE_SLOT};
use optimus_common::spec::Kind;
use optimus_common::{Name, NodeId, Reason, RunId, Timestamp};
use optimus_core::state::{
    Command, Node, Plan, RecoveryHold, State, Volume, VolumeKey, VolumeMove, VolumeMoveStep,
};
use optimus_core::volume_moves::DEFAULT_DEADLINE;
use serde::Deserialize;

/// The attribute of a node that has reported its volumes. Its value identifies the restore.
const REPORTED: &str = "restore.reported";
/// Prefix of the attributes that hold a volume's time.
const VOLUME_PREFIX: &str = "restore.volume.";
/// The attribute that lists the volumes that a node still uses, separated by commas.
const IN_USE: &str = "restore.volumes_in_use";
/// Time for which a recovered cluster waits for its nodes, some of which may have been lost with the servers.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of volumes stored for a node. Agents send no more, newest first.
const USES_MAX: usize = 512;
/// Maximum number of volumes or nodes named in the warnings.
const LISTED_MAX: usize = 50;

/// The fields that an agent sends beside those of its [`NodeFingerprint`].
#[derive(Deserialize)]
struct ReportedUses {
    volume_uses: Vec<(String, u64)>,
    #[serde(default)]
    volumes_in_use: Option<Vec<String>>,
}

fn hold_start(state: &State) -> Option<Timestamp> {
    Some(state.cluster.as_ref()?.recovery_hold.as_ref()?.since)
}

fn parse_key(text: &str) -> Option<VolumeKey> {
    let (project, rest) = text.split_once('/')?;
    let (environment, name) = rest.split_once('/')?;
    Some(VolumeKey {
        project: Name::new(project).ok()?,
        environment: Name::new(environment).ok()?,
        name: Name::new(name).ok()?,
    })
}

/// During a recovery hold, adds the node's recent volume uses to `facts`, which were decoded from `encoded`.
pub fn add_recent_uses(state: &State, encoded: &Blob, facts: &mut NodeFingerprint) {
    let Some(since) = hold_start(state) else {
        return;
    };
    super::sites::add_report(state, encoded, facts);
    let Ok(reported) = encoded.decode::<ReportedUses>() else {
        return; // The agent is older, and `warnings` names its node.
    };
    let event_times = state.events.values().map(|event| event.at.0);
    let restored_to = event_times.filter(|at| *at < since.0).max().unwrap_or(0);
    facts
        .attributes
        .insert(REPORTED.to_owned(), since.to_string());
    let in_use = reported.volumes_in_use.clone().unwrap_or_default();
    if let Some(mut in_use) = reported.volumes_in_use {
        in_use.retain(|volume| parse_key(volume).is_some());
        in_use.truncate(USES_MAX);
        facts.attributes.insert(IN_USE.to_owned(), in_use.join(","));
    }
    for (volume, placed_at) in reported.volume_uses.into_iter().take(USES_MAX) {
        let Some(key) = parse_key(&volume) else {
            continue;
        };
        // Events are pruned, but a move still proves that earlier uses are outdated.
        let last_move = state.volume_moves.get(&key).map(|row| row.started_at.0);
        let moved_at = last_move.filter(|at| *at < since.0).unwrap_or(0);
        // A host that had to rejoin, as after a CA rotation, is a new node with the files of its former one.
        let may_have_rejoined = state.volumes.get(&key).is_some_and(|row| {
            let former = state.nodes.get(&row.node);
            former.map_or(in_use.contains(&volume), |node| {
                node.facts.name == facts.name
            })
        });
        if placed_at > moved_at && (placed_at > restored_to || may_have_rejoined) {
            facts
                .attributes
                .insert(format!("{VOLUME_PREFIX}{key}"), placed_at.to_string());
        }
    }
}

fn has_reported(facts: &NodeFingerprint, since: Timestamp) -> bool {
    facts.attributes.get(REPORTED) == Some(&since.to_string())
}

/// Returns the current location of each volume that the restored state lacks, or has on another node.
pub fn relocated(state: &State) -> Vec<Volume> {
    let Some(since) = hold_start(state) else {
        return Vec::new();
    };
    let mut newest: BTreeMap<VolumeKey, (u64, NodeId)> = BTreeMap::new();
    for node in state
        .nodes
        .values()
        .filter(|node| has_reported(&node.facts, since))
    {
        for (name, value) in &node.facts.attributes {
            if let Some(key) = name.strip_prefix(VOLUME_PREFIX).and_then(parse_key)
                && let Ok(placed_at) = value.parse::<u64>()
                && newest.get(&key).is_none_or(|(other, _)| *other < placed_at)
            {
                newest.insert(key, (placed_at, node.id));
            }
        }
    }
    newest
        .into_iter()
        .map(|(key, (_, node))| Volume { key, node })
        .filter(|found| {
            state
                .volumes
                .get(&found.key)
                .is_none_or(|row| row.node != found.node)
        })
        .collect()
}

/// Returns whether a node still uses a volume, or `None` if it has not reported that.
fn is_using(node: &Node, key: &VolumeKey, since: Timestamp) -> Option<bool> {
    let listed = node.facts.attributes.get(IN_USE)?;
    let key = key.to_string();
    has_reported(&node.facts, since).then(|| listed.split(',').any(|volume| volume == key))
}

/// Describes each volume that resuming would start on a node that has stopped using it. `found` is the result of
/// [`relocated`].
fn vacated(state: &State, found: &[Volume], since: Timestamp) -> Vec<String> {
    let mut lines = BTreeMap::new();
    for alloc in state.allocs.values() {
        let Some(spec) = state.spec_of(alloc) else {
            continue;
        };
        let runs_once = spec.kind == Kind::Job || alloc.is_one_off() || alloc.index == RELEASE_SLOT;
        // An allocation without a status may never have reached its node.
        if runs_once || !alloc.run || alloc.status.is_none() {
            continue;
        }
        for key in VolumeKey::all_of(&alloc.key, &spec) {
            let moved = found.iter().find(|volume| volume.key == key);
            let node = moved.map_or(alloc.node, |volume| volume.node);
            if state
                .nodes
                .get(&node)
                .and_then(|row| is_using(row, &key, since))
                != Some(false)
            {
                continue;
            }
            let next_step = if state.pair(&alloc.key).is_some() {
                let users: Vec<&str> = state
                    .nodes
                    .values()
                    .filter(|row| is_using(row, &key, since) == Some(true))
                    .map(|row| row.facts.name.as_str())
                    .collect();
                format!(
                    "resuming will stop the database instance that replaced it, even a primary (known nodes with an instance: [{}]); \
                     stop the clients first, and run `optimus db promote {} --force` if the database stays down",
                    users.join(", "),
                    alloc.key
                )
            } else {
                "if it moved to a node that joined later, rejoin that node before you resume (see `optimus explain OPT-1202`)".to_owned()
            };
            let line = format!(
                "resuming may use outdated data: {} stopped using volume {key} after the restored point; {next_step}",
                state.volume_node_name(node)
            );
            lines.insert((key, node), line);
        }
    }
    lines.into_values().collect()
}

/// Pauses a recovered cluster that has volumes or public sites, because the surviving server may have missed a move or
/// a new protection.
pub fn hold_for_reports(state: &mut State, now: Timestamp) {
    if (!state.volumes.is_empty() || super::sites::has_public_site(state))
        && let Some(cluster) = &mut state.cluster
        && cluster.recovery_hold.is_none()
    {
        cluster.recovery_hold = Some(RecoveryHold {
            since: now,
            ends_automatically: true,
            ..RecoveryHold::default()
        });
    }
}

/// Returns whether the leader may end the hold of [`hold_for_reports`], after it has waited for `waited`.
pub fn can_resume_automatically(state: &State, waited: Duration) -> bool {
    let hold = (state.cluster.as_ref()).and_then(|row| row.recovery_hold.as_ref());
    let Some(hold) = hold.filter(|hold| hold.ends_automatically) else {
        return false;
    };
    let is_complete = state
        .nodes
        .values()
        .all(|node| has_reported(&node.facts, hold.since));
    (is_complete || waited >= REPORT_TIMEOUT)
        && super::sites::warning(state).is_none()
        && relocated(state).is_empty()
        && vacated(state, &[], hold.since).is_empty()
}

/// Returns the commands that assign a volume to the node where it was found. They change no files. If only some are
/// committed, the volume is still [`relocated`], and the next attempt starts again.
pub fn adoption(state: &State, found: &Volume, id: RunId, now: Timestamp) -> Vec<Command> {
    let key = &found.key;
    let Some(stored) = state.volumes.get(key) else {
        return vec![Command::SetVolume {
            volume: found.clone(),
        }];
    };
    let move_step = |id: RunId, step: VolumeMoveStep| Command::MoveVolume {
        key: key.clone(),
        id,
        step,
    };
    let mut commands = Vec::new();
    // A move that was in progress at the restored point would overwrite the newer data.
    if let Some(outdated) = state.locking_move(key) {
        let fail = VolumeMoveStep::Fail {
            why: "the cluster was restored, and newer data was found".into(),
            resume: vec![],
        };
        commands.push(move_step(outdated.id, fail));
    }
    let row = VolumeMove {
        id,
        volumes: vec![key.name.clone()],
        from: stored.node,
        to: found.node,
        source: VolumeSource::Target,
        phase: VolumeMovePhase::Stopping,
        restores: vec![],
        run: None,
        earlier_runs: vec![],
        data_loss: None,
        started_at: now,
        since: now,
        deadline: now + DEFAULT_DEADLINE,
        result: String::new(),
        failover: None,
    };
    // The first desired set after the hold would otherwise start these replicas on the old files.
    let stop = state
        .volume_holders(key)
        .map(|alloc| (alloc.id, Reason::StopRequested))
        .collect();
    commands.extend([
        move_step(id, VolumeMoveStep::Begin(Box::new(row))),
        Command::Plan(Plan {
            stop,
            ..Plan::default()
        }),
        move_step(id, VolumeMoveStep::Rebind),
    ]);
    commands
}

/// Names the relocated and vacated volumes, and the nodes that may have more. `optimus cluster resume` selects these
/// warnings by their first words.
pub fn warnings(state: &State) -> Vec<String> {
    let Some(since) = hold_start(state) else {
        return Vec::new();
    };
    let found = relocated(state);
    let mut lines = Vec::from_iter(super::sites::warning(state));
    let restores = optimus_core::backups::restores_before_hold(state).into_iter();
    lines.extend(restores.take(LISTED_MAX).map(|(key, _)| {
        format!("resuming will cancel the unfinished restore of {key}; request it again if you still need it")
    }));
    for volume in found.iter().take(LISTED_MAX) {
        let node = state.volume_node_name(volume.node);
        let reason = match state.volumes.get(&volume.key) {
            Some(row) if state.volume_node_name(row.node) == node => {
                "which has rejoined with its files".to_owned()
            }
            Some(row) => format!(
                "which has newer data than {}",
                state.volume_node_name(row.node)
            ),
            None => "where it was created after the restored point".to_owned(),
        };
        lines.push(format!(
            "resuming will keep volume {} on {node}, {reason}",
            volume.key
        ));
    }
    if found.len() > LISTED_MAX {
        let more = found.len() - LISTED_MAX;
        lines.push(format!(
            "resuming will keep {more} more volumes on their newer nodes"
        ));
    }
    let outdated = vacated(state, &found, since);
    let unlisted = outdated.len().saturating_sub(LISTED_MAX);
    lines.extend(outdated.into_iter().take(LISTED_MAX));
    if unlisted > 0 {
        lines.push(format!(
            "resuming may use outdated data of {unlisted} more volumes"
        ));
    }
    let missing: Vec<&str> = state
        .nodes
        .values()
        .filter(|node| !has_reported(&node.facts, since))
        .map(|node| node.facts.name.as_str())
        .collect();
    if !missing.is_empty() && !state.volumes.is_empty() {
        lines.push(format!(
            "some nodes have not reported their volumes ({} in total): {}; a volume that moved to or from them after the restored point \
             would restart from its old data, so wait for them to reconnect; if the CA was rotated after that point, see `optimus explain OPT-1203`",
            missing.len(),
            missing[..missing.len().min(LISTED_MAX)].join(", ")
        ));
    }
    lines
}
