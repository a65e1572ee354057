//! Detects a workload that cannot run because the node of its volume is lost, and data that is in no volume.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::RunId;
use optimus_common::model::volumes::VolumeSource;
use optimus_core::backups::planner::{Outage, plan_recovery};
use optimus_core::standby::{self, Role};
use optimus_core::state::VolumeKey;
use optimus_core::volume_continuity::engine_volumes;
use optimus_core::volume_moves::{DEFAULT_DEADLINE, MoveRequest, plan_move};

use super::{Health, WorkloadFacts, codes, failover};

/// Maximum number of suitable nodes that are tried as the target of a move.
const TARGETS_MAX: usize = 5;

/// Reports the paths that the image declares as a `VOLUME` and that are in no Optimus volume.
pub(super) fn not_kept(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let current = facts
        .replicas()
        .filter(|alloc| alloc.release == facts.release.number);
    let mut statuses = current.filter_map(|alloc| alloc.status.as_ref());
    let paths = &statuses
        .find(|status| !status.uncovered_volumes.is_empty())?
        .uncovered_volumes;
    let first = paths.first()?;
    let (effect, next_step) = match facts.release.spec.container()?.options.image_volumes {
        true => (
            "replicas keep that data in engine volumes, which are not backed up and stay behind if a replica moves",
            format!("if the data matters, mount a named volume at {first}"),
        ),
        false => (
            "no volume covers it, so that data is lost at every restart",
            "deploy again, which gives the path a volume once it has data; or list the path in `container.tmpfs` if the data is temporary".to_owned(),
        ),
    };
    let summary = format!(
        "the image declares VOLUME {}, but {effect}",
        paths.join(" and ")
    );
    Some(Problem::new(
        codes::VOLUME_NOT_KEPT,
        ProblemSeverity::Notice,
        summary,
        next_step,
    ))
}

/// Reports the engine volumes of a Compose service, which look like its other volumes in the file.
pub(super) fn not_backed_up(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let spec = &facts.release.spec;
    let name = engine_volumes(spec).next().filter(|_| {
        spec.container()
            .is_some_and(|found| found.options.image_volumes)
    })?;
    Some(Problem::new(
        codes::VOLUME_NOT_KEPT,
        ProblemSeverity::Notice,
        format!("{name} is an engine volume, which stays on its node and is not backed up"),
        "if the data matters, copy it with `optimus cp` to a volume of another name".to_owned(),
    ))
}

pub(super) fn node_down(health: &Health<'_>, facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let Health { state, now, .. } = *health;
    // A standby has newer data than a backup.
    if standby::node_of(state, &facts.row.key, Role::Standby).is_some() {
        return None;
    }
    let volume = VolumeKey::all_of(&facts.row.key, &facts.release.spec)
        .filter_map(|key| state.volumes.get(&key))
        .find(|volume| {
            state.nodes.get(&volume.node).is_none_or(|node| !node.up)
                && state.locking_move(&volume.key).is_none()
        })?;
    let key = &volume.key;
    let lost = state.volume_node_name(volume.node);
    let since = state.nodes.get(&volume.node).map(|node| node.changed_at);
    // The move is planned like a real one, so that the suggested command will be accepted.
    let plan = |to, source| {
        let request = MoveRequest {
            id: RunId(uuid::Uuid::nil()),
            to,
            source,
            deadline: DEFAULT_DEADLINE,
        };
        plan_move(state, key, request, now).ok()
    };
    let planned = health.search_nodes(|| {
        let adoptions: Vec<_> = state
            .nodes
            .keys()
            .filter_map(|to| plan(*to, VolumeSource::Target))
            .take(TARGETS_MAX)
            .collect();
        let restore = adoptions
            .iter()
            .find_map(|adoption| plan(adoption.to, VolumeSource::Backup));
        restore.or_else(|| adoptions.into_iter().next())
    });
    let target = planned.as_ref().map_or_else(
        || "NODE".to_owned(),
        |planned| state.volume_node_name(planned.to),
    );
    let command = format!("optimus volume move {key} --to {target}");
    let namesake = state
        .nodes
        .values()
        .find(|node| node.up && node.facts.name == lost);
    let outage = Outage {
        node: volume.node,
        at: since.unwrap_or(now),
    };
    let restore_loss = |to| {
        let backup = plan_recovery(state, key, outage, Some(to))?;
        let loss = match since {
            Some(since) => format!(
                "up to {} of changes",
                since.since(backup.complete_until).human()
            ),
            None => format!("the changes since {}", backup.complete_until),
        };
        let warnings = backup.warnings.iter();
        let warnings = warnings.map(|warning| format!("; {}", warning.describe(backup.point)));
        Some(format!(
            "a restore would lose {loss}{}",
            String::from_iter(warnings)
        ))
    };
    let (next_step, evidence) = match planned {
        // The restored state may have the volume on a node that it has since left.
        _ if state.is_in_recovery_hold() => (
            "check in `optimus cluster` whether another node has newer data, then run `optimus cluster resume`".to_owned(),
            None,
        ),
        Some(planned) if since.is_none() && planned.source == VolumeSource::Backup => (
            format!("if the host has rejoined with its files, run `optimus volume move {key} --to NODE --adopt`; otherwise run `{command} --from-backup`"),
            restore_loss(planned.to),
        ),
        Some(_) if optimus_core::backups::rescan::unread(state, &facts.row.key).iter().any(|unread| unread.reader.is_some()) => (
            format!("if {lost} will not return, run `{command} --from-backup` once the backup destinations have been read"),
            None,
        ),
        Some(planned) if planned.source == VolumeSource::Backup => (format!("if {lost} will not return, run `{command} --from-backup`"), restore_loss(planned.to)),
        Some(_) if since.is_none() => (
            format!("rejoin the host and run `optimus volume move {key} --to NODE --adopt` with its name, or continue without its data: `{command} --adopt --allow-empty`"),
            Some("no backup of the volume can be restored on another node, so `--from-backup` is not possible".to_owned()),
        ),
        Some(_) => (
            format!("start {lost} again, or continue without its data: `{command} --adopt --allow-empty`"),
            Some("no backup of the volume can be restored on another node, so `--from-backup` is not possible".to_owned()),
        ),
        None => (format!("start {lost} again, or restore a backup on a node that can run the workload: `{command} --from-backup`"), None),
    };
    let next_step = match namesake.filter(|_| !state.is_in_recovery_hold()) {
        Some(node) => format!(
            "if the new node {lost} is the same host with its files, run `optimus volume move {key} --to {} --adopt`; otherwise: {next_step}",
            node.id
        ),
        None => next_step,
    };
    let status = if since.is_some() {
        "is down"
    } else {
        "was removed"
    };
    let summary = format!("volume {} is on node {lost}, which {status}", key.name);
    Some(Problem {
        node: Some(lost),
        evidence: evidence
            .into_iter()
            .chain(failover::upcoming(state, &facts.row.key, now))
            .collect(),
        since,
        ..Problem::new(
            codes::VOLUME_NODE_DOWN,
            ProblemSeverity::Critical,
            summary,
            next_step,
        )
    })
}
