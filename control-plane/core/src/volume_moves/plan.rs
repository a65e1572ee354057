//! Validates a requested move and decides where its data comes from.

use std::sync::Arc;

use optimus_common::injected_bugs::is_injected;
use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_common::spec::Kind;
use optimus_common::units::Bytes;
use optimus_common::{Name, NodeId, RunId, Span, Timestamp, WorkloadKey};

use super::errors::UnfitTarget;
use super::{adoption, users};
use crate::backups::planner::{Backup, Candidate, Outage, plan_recovery};
use crate::backups::rescan::{self, UnreadRepository};
use crate::state::{AllocatedResources, BackupRun, BackupTask, Node, State, VolumeKey, VolumeMove};
use crate::{databases, scheduler, standby};

/// The time that a move may take unless its request sets another.
pub const DEFAULT_DEADLINE: Span = Span::secs(6 * 3600);

#[derive(Debug, Clone, Copy)]
pub struct MoveRequest {
    pub id: RunId,
    pub to: NodeId,
    pub source: VolumeSource,
    pub deadline: Span,
}

/// The tasks that bring the data to the target, each with the workload whose backups it uses.
pub(super) type Restores = Vec<(WorkloadKey, BackupTask)>;

/// The reason why a move is not possible, and the next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveRefusal {
    pub detail: String,
    pub hint: &'static str,
}

pub(super) fn refuse<T>(detail: String, hint: &'static str) -> Result<T, MoveRefusal> {
    Err(MoveRefusal { detail, hint })
}

/// Returns the move that a request starts. It includes the volumes that must stay on the same node as `key`.
pub fn plan_move(
    state: &State,
    key: &VolumeKey,
    request: MoveRequest,
    now: Timestamp,
) -> Result<VolumeMove, MoveRefusal> {
    let (to, source) = (request.to, request.source);
    let (Some(volume), Some(target)) = (state.volumes.get(key), state.nodes.get(&to)) else {
        return refuse(
            format!("volume {key} or node {to} not found"),
            "`optimus volume` lists the volumes",
        );
    };
    let from = volume.node;
    let group = moving_together(state, key, volume.node);
    if let Some(member) = (group.iter()).find(|member| state.locking_move(member).is_some()) {
        return refuse(
            format!("volume {member} is already being moved"),
            "wait for that move, or cancel it with `--cancel`",
        );
    }
    if from == to {
        return refuse(
            format!("volume {key} is already on {}", target.facts.name),
            "choose another node",
        );
    }
    check_source(state, key, &group, from, source)?;
    check_target(state, &group, target, source, now)
        .or_else(|why| refuse(why.to_string(), "choose another node"))?;
    let name = &target.facts.name;
    let (restores, mut losses) = match source {
        VolumeSource::Node => (vec![], vec![]),
        VolumeSource::Backup => select_backups(state, key, &group, from, to, now)?,
        VolumeSource::Target => {
            let loss = format!("No data will be copied. Only the files on {name} will be used.");
            (adoption::plan(state, &group, to)?, vec![loss])
        }
    };
    losses.extend(local_data_left(state, &group, from).map(|left| {
        format!("This does not copy {left}, so the files that {name} has there will be used.")
    }));
    Ok(VolumeMove {
        id: request.id,
        volumes: group.into_iter().map(|member| member.name).collect(),
        from,
        to,
        source,
        phase: VolumeMovePhase::Stopping,
        restores,
        run: None,
        earlier_runs: vec![],
        data_loss: (!losses.is_empty()).then(|| losses.join(" ")),
        started_at: now,
        since: now,
        deadline: now + request.deadline,
        result: String::new(),
        failover: None,
    })
}

/// Lists the host paths and engine volumes on `node` whose writers would leave it together with the volumes.
pub(super) fn local_data_left(
    state: &State,
    volumes: &[VolumeKey],
    node: NodeId,
) -> Option<String> {
    let mut left = std::collections::BTreeSet::new();
    for user in users(state, volumes.iter().cloned()) {
        let Some(spec) = state.target_spec_of(&user.key) else {
            continue;
        };
        for member in scheduler::colocation::group(state, &user.key, spec) {
            let uses = crate::state::DataUse::all_of(member.spec).into_iter();
            let written = uses
                .filter(|data| data.is_writable && state.data_node(member.key, data) == Some(node));
            left.extend(written.map(|data| data.source.to_string()));
        }
    }
    left.into_iter()
        .reduce(|list, next| format!("{list} and {next}"))
}

/// Returns `key` and the other volumes of its group that are on `node`.
pub(super) fn moving_together(state: &State, key: &VolumeKey, node: NodeId) -> Vec<VolumeKey> {
    let mut group = state.volume_group(key);
    group.retain(|member| (state.volumes.get(member)).is_some_and(|row| row.node == node));
    group
}

pub(super) fn check_source(
    state: &State,
    key: &VolumeKey,
    group: &[VolumeKey],
    from: NodeId,
    source: VolumeSource,
) -> Result<(), MoveRefusal> {
    let name = state.volume_node_name(from);
    for database in group.iter().filter_map(databases::owner_of) {
        if standby::has_pair(state, &database) && state.is_node_up(from) {
            return refuse(
                format!(
                    "database {database} has a standby, so its data leaves {name} by a switchover"
                ),
                "run `optimus db switchover`, or drain the node while the database runs",
            );
        }
        if standby::can_take_over(state, &database) {
            return refuse(
                format!(
                    "the standby of {database} has every commit, and can take over from {name}"
                ),
                "start the database if it is stopped, and wait for the failover; `optimus db` shows the roles",
            );
        }
    }
    if !state.is_node_up(from) {
        if source != VolumeSource::Node {
            return Ok(());
        }
        let status = state.nodes.get(&from).map_or("was removed", |_| "is down");
        return refuse(
            format!("node {name}, which has volume {key}, {status}"),
            "use `--from-backup` to restore the latest backup, or `--adopt` if the files are already on the target",
        );
    }
    if source == VolumeSource::Backup {
        return refuse(
            format!("node {name} is up and has newer data than any backup"),
            "omit `--from-backup`",
        );
    }
    for user in users(state, group.iter().cloned()) {
        if (state.live_backup_runs(&user.key)).any(|run| crate::backups::replaces_data(&run.task)) {
            return refuse(
                format!("a backup of {} is being restored", user.key),
                "wait until the restore has finished",
            );
        }
    }
    Ok(())
}

/// Checks that the target can hold the volumes and run their users, so that no workload is stopped in vain.
pub(super) fn check_target(
    state: &State,
    group: &[VolumeKey],
    target: &Node,
    source: VolumeSource,
    now: Timestamp,
) -> Result<(), UnfitTarget> {
    let name = || target.facts.name.to_string();
    if !target.up {
        return Err(UnfitTarget::Down(name()));
    }
    if target.cordoned {
        return Err(UnfitTarget::Cordoned(name()));
    }
    scheduler::check_disk(state, target).map_err(|reason| UnfitTarget::Disk(name(), reason))?;
    let empty = Arc::new(AllocatedResources::default());
    let allocated = state.allocated_on(target.id).unwrap_or(&empty);
    for user in users(state, group.iter().cloned()) {
        let Some(release) = state.release(&user.key, user.release) else {
            continue;
        };
        let fits = match user.stopped || release.spec.kind == Kind::Job {
            true => scheduler::check_constraints(target, &release.spec),
            false => scheduler::fits_with(target, allocated, &release.spec, None, now),
        };
        fits.map_err(|reason| UnfitTarget::User(user.key.clone(), name(), reason.into()))?;
    }
    let used = |member: &VolumeKey| {
        let mut reported = state
            .volume_holders(member)
            .filter_map(|alloc| alloc.status.as_ref())
            .flat_map(|status| &status.volumes);
        reported
            .find(|usage| usage.name == member.name)
            .map_or(0, |usage| usage.used.0)
    };
    let used = Bytes(group.iter().map(used).fold(0, u64::saturating_add));
    let free = target.facts.disk_free;
    // An agent that cannot measure its disk reports zero.
    if source != VolumeSource::Target && free.0 > 0 && used.0 > free.0 {
        let node = name();
        return Err(UnfitTarget::Space { node, used, free });
    }
    Ok(())
}

/// Returns the repositories that may have backups of the volumes that a restored cluster state lacks.
pub(super) fn unread_repositories(state: &State, group: &[VolumeKey]) -> Vec<UnreadRepository> {
    users(state, group.iter().cloned())
        .iter()
        .flat_map(|user| rescan::unread(state, &user.key))
        .collect()
}

/// Selects the backups that restore the group on `to`, and describes the data that they lack.
fn select_backups(
    state: &State,
    key: &VolumeKey,
    group: &[VolumeKey],
    from: NodeId,
    to: NodeId,
    now: Timestamp,
) -> Result<(Restores, Vec<String>), MoveRefusal> {
    let mut selected: Vec<(Candidate<'_>, Vec<&Name>)> = vec![];
    let mut losses = vec![];
    // The time at which a removed node went down is no longer known.
    let lost_at = state.nodes.get(&from).map(|node| node.changed_at);
    let outage = Outage {
        node: from,
        at: lost_at.unwrap_or(now),
    };
    for member in group {
        let Some(candidate) = plan_recovery(state, member, outage, Some(to)) else {
            losses.push(format!(
                "Volume {} has no reachable backup and will be empty.",
                member.name
            ));
            continue;
        };
        let Candidate { owner, point, .. } = &candidate;
        let has_gap =
            (state.backups.get(*owner)).is_some_and(|row| row.broken_wal.contains(&point.snapshot));
        let loss = match candidate.replay_until {
            Some(_) if has_gap => " and its archived WAL, which has a gap. Changes after the gap",
            Some(_) => " and its archived WAL. Changes that were not archived",
            None => ". Later changes",
        };
        let (name, at) = (&member.name, point.at);
        losses.push(format!(
            "Volume {name} will be restored from the backup of {at}{loss} will be lost."
        ));
        if let Some(lost_at) = lost_at {
            losses.push(format!(
                "That is up to {} of changes before {} went down.",
                lost_at.since(candidate.complete_until).human(),
                state.volume_node_name(from)
            ));
        }
        let warnings = candidate.warnings.iter();
        losses.extend(warnings.map(|warning| format!("Warning: {}.", warning.describe(point))));
        match (selected.iter_mut()).find(|(other, _)| other.point.snapshot == point.snapshot) {
            Some((_, volumes)) => volumes.push(&member.name),
            None => selected.push((candidate, vec![&member.name])),
        }
    }
    for unread in unread_repositories(state, group) {
        if unread.is_pending() || (selected.is_empty() && unread.reader.is_some()) {
            return refuse(unread.describe(), rescan::RETRY_HINT);
        }
        losses.push(format!("Warning: {}.", unread.describe()));
    }
    if selected.is_empty() {
        let target = state.volume_node_name(to);
        return refuse(
            format!("volume {key} has no backup that {target} can reach"),
            "use `--adopt` to continue with the files on the target, or `--adopt --allow-empty` for an empty volume",
        );
    }
    let restores = selected.into_iter().map(|(candidate, volumes)| {
        let Candidate { owner, point, .. } = &candidate;
        // Anything else in the backup must not replace data on the target.
        let is_whole = point.directories.is_empty() && point.volumes.len() == volumes.len();
        let paths = (volumes.iter().filter(|_| !is_whole)).map(|name| format!("/{name}"));
        let until = candidate.replay_until.map(|until| until.min(now));
        let task = BackupTask::restore_for_move(point, paths.collect(), until, to);
        (WorkloadKey::clone(owner), task)
    });
    Ok((restores.collect(), losses))
}

/// Returns the time that a move's restore must reach without a gap in the WAL, or it would lose more than was accepted.
/// The failure marks that WAL as broken, so the next attempt uses another destination or announces the larger loss.
pub fn must_reach(state: &State, owner: &WorkloadKey, run: &BackupRun) -> Option<Timestamp> {
    let BackupTask::Restore { until, .. } = run.task else {
        return None;
    };
    let mut moves = state.volume_moves.values();
    let moving = moves.find(|row| row.run.as_ref().is_some_and(|(_, id)| *id == run.id))?;
    let row = state.backups.get(owner)?;
    let point = crate::backups::point_of(row, &run.task)?;
    let accepted = match moving.failover {
        Some(failover) => failover.must_reach?,
        None => {
            let node = moving.from;
            let at = (state.nodes.get(&node)).map_or(moving.started_at, |node| node.changed_at);
            Backup::new(state, owner, row, point).complete_until(Outage { node, at })
        }
    };
    let is_enforced = !is_injected("gap-accepted");
    Some(accepted.min(until?)).filter(|accepted| is_enforced && *accepted > point.at)
}
