//! Decides when a service with `backup.failover_after` is restored from its backups on another node.
//!
//! A failover is an ordinary move from a backup, which the leader starts. It never allows two writers: every user of the
//! volumes is exclusive, and the leader itself has seen their node as down for longer than its lease lasts.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::lease::FENCED_AFTER;
use optimus_common::model::volumes::{VolumeMovePhase, VolumeSource};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::{BackupPolicy, Kind};
use optimus_common::{NodeId, RunId, Span, Timestamp, WorkloadKey};
use uuid::Uuid;

use super::errors::UnfitTarget;
use super::plan::{
    DEFAULT_DEADLINE, MoveRequest, check_target, local_data_left, moving_together, plan_move,
    unread_repositories,
};
use super::{CANCELLED, MoveContext, MoveDecision, begin, users};
use crate::backups::planner::{Outage, plan_recovery};
use crate::future_timestamps::zero_if_future;
use crate::state::{
    Alloc, AllocatedResources, BackupPhase, Failover, Node, State, VolumeKey, VolumeMove, Workload,
};
use crate::{backups, scheduler};

/// Maximum number of attempts during one outage of a node.
const ATTEMPTS_MAX: u32 = 3;
/// Delay after an attempt that failed, unless the next one has another destination to try.
const RETRY_DELAY: Span = Span::secs(300);

/// The reason why a failover is not possible, and the next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailoverRefusal {
    pub detail: String,
    pub hint: String,
    /// A backup that is already due would remove the cause.
    pub awaits_backup: bool,
}

fn refusal(detail: String, hint: impl Into<String>) -> FailoverRefusal {
    FailoverRefusal {
        detail,
        hint: hint.into(),
        awaits_backup: false,
    }
}

/// A running service with `backup.failover_after`, and the volumes that would move with it.
pub struct FailoverCandidate<'a> {
    state: &'a State,
    /// The service's first volume.
    pub volume: VolumeKey,
    /// The node that has the volumes.
    pub node: &'a Node,
    /// How long that node must be down. Of several services that share the volumes, the longest delay applies.
    pub delay: Span,
    /// The maximum data loss. Of several services, the lowest applies.
    rpo: Span,
    group: Vec<VolumeKey>,
    services: Vec<Arc<Workload>>,
}

fn policies<'a>(
    state: &'a State,
    services: &[Arc<Workload>],
) -> impl Iterator<Item = &'a BackupPolicy> {
    (services.iter()).filter_map(|row| Some(backups::policy(state, &row.key)?.1))
}

/// Starts a failover that is due. `down_for` is how long the current leader has seen each node as down, so an election or
/// an outage of the control plane never counts towards the delay. A pass starts only one, so that the next one sees the
/// capacity that it takes.
pub fn begin_failover(
    state: &State,
    down_for: &BTreeMap<NodeId, Span>,
    now: Timestamp,
    new_id: &mut dyn FnMut() -> Uuid,
) -> MoveDecision {
    let mut decision = MoveDecision::default();
    if down_for.is_empty() {
        return decision;
    }
    for key in state.backups.keys() {
        let Some(candidate) = FailoverCandidate::new(state, key) else {
            continue;
        };
        let Some(down_for) = down_for.get(&candidate.node.id) else {
            continue;
        };
        let remaining = Span(candidate.delay.0.saturating_sub(down_for.0));
        // A host in planned maintenance will return with newer data than any backup has.
        let expected_at = candidate.node.maintenance_until(now).unwrap_or(now);
        let due = (now + remaining)
            .max(candidate.retry_at(now))
            .max(expected_at);
        if now < due {
            decision.wake(due);
        } else if let Ok(mut row) = candidate.plan(now) {
            row.id = RunId(new_id());
            decision.commands.push(begin(candidate.volume, row));
            break;
        }
    }
    decision
}

impl<'a> FailoverCandidate<'a> {
    /// Returns `None` if the workload has no failover, is stopped or is being moved, or if its node was removed.
    pub fn new(state: &'a State, key: &WorkloadKey) -> Option<Self> {
        let (release, policy) = backups::policy(state, key)?;
        policy.failover_after?;
        (state.workload(key)).filter(|row| !row.stopped && row.replicas > 0)?;
        let volume = VolumeKey::all_of(key, &release.spec).next()?;
        let node = state.nodes.get(&state.volumes.get(&volume)?.node)?;
        if state.locking_move(&volume).is_some() {
            return None;
        }
        let group = moving_together(state, &volume, node.id);
        let mut services = users(state, group.iter().cloned());
        services.retain(|row| {
            (state.target_spec_of(&row.key)).is_some_and(|spec| spec.kind != Kind::Job)
        });
        let policies = || policies(state, &services);
        let delay = policies()
            .filter_map(|policy| policy.failover_after)
            .fold(Span::from(FENCED_AFTER), Span::max);
        let rpo = policies()
            .map(|policy| policy.rpo.unwrap_or(backups::DEFAULT_RPO))
            .min()?;
        Some(FailoverCandidate {
            state,
            volume,
            node,
            delay,
            rpo,
            group,
            services,
        })
    }

    /// Checks that a failover would be possible if the node were lost now.
    pub fn check_readiness(&self, now: Timestamp) -> Result<(), FailoverRefusal> {
        self.check_services()?;
        self.check_local_data()?;
        self.find_target(self.state.nodes.values().map(Arc::as_ref), now)?;
        self.failover(now).map(drop)
    }

    /// Returns the move that restores the volumes of a node that is down. The caller gives it an ID.
    pub fn plan(&self, now: Timestamp) -> Result<VolumeMove, FailoverRefusal> {
        self.check_services()?;
        self.check_local_data()?;
        self.check_replicas()?;
        self.check_attempts()?;
        // Only a user may accept a backup that might not be the latest one within reach.
        let unread = unread_repositories(self.state, &self.group);
        if let Some(unread) = unread.iter().find(|unread| unread.reader.is_some()) {
            return Err(refusal(unread.describe(), self.manual_move()));
        }
        let failover = self
            .failover(self.node.changed_at)
            .map_err(|refused| refusal(refused.detail, self.manual_move()))?;
        let request = MoveRequest {
            id: RunId(Uuid::nil()),
            to: self.find_target(self.preferred_targets().into_iter(), now)?,
            source: VolumeSource::Backup,
            deadline: DEFAULT_DEADLINE,
        };
        let row = plan_move(self.state, &self.volume, request, now)
            .map_err(|refused| refusal(refused.detail, refused.hint))?;
        Ok(VolumeMove {
            failover: Some(failover),
            ..row
        })
    }

    /// Returns the last attempt, if it failed during the node's current outage.
    pub fn failed_attempt(&self) -> Option<(&'a VolumeMove, Failover)> {
        let row = self.state.volume_moves.get(&self.volume)?;
        let failover = row.failover?;
        let is_current = row.from == self.node.id && failover.lost_at == self.node.changed_at;
        (is_current && row.phase == VolumeMovePhase::Failed).then_some((row.as_ref(), failover))
    }

    fn retry_at(&self, now: Timestamp) -> Timestamp {
        self.failed_attempt()
            .filter(|(row, _)| !self.has_untried_destination(row))
            .map_or(now, |(row, _)| zero_if_future(row.since, now) + RETRY_DELAY)
    }

    /// Returns whether a restore failed an attempt, and the next attempt would use only backups that have not failed.
    fn has_untried_destination(&self, attempt: &VolumeMove) -> bool {
        let (state, key, row) = (self.state, &self.volume, attempt);
        let (node, at) = (self.node.id, self.node.changed_at);
        let is_untried = |volume: &VolumeKey| {
            plan_recovery(state, volume, Outage { node, at }, None)
                .is_some_and(|backup| backup.failed_run.is_none())
        };
        let run = MoveContext { state, key, row }.run();
        run.is_some_and(|run| run.phase == BackupPhase::Failed) && self.group.iter().all(is_untried)
    }

    fn check_attempts(&self) -> Result<(), FailoverRefusal> {
        let detail = match self.failed_attempt() {
            Some((row, _)) if row.result == CANCELLED => CANCELLED.to_owned(),
            Some((row, failover)) if failover.attempt >= ATTEMPTS_MAX => {
                format!("{ATTEMPTS_MAX} attempts failed; the last: {}", row.result)
            }
            _ => return Ok(()),
        };
        Err(refusal(detail, self.manual_move()))
    }

    /// Returns the advice for a node that is down and will not be failed over.
    fn manual_move(&self) -> String {
        format!(
            "start {} again, or see what a manual move would lose: `optimus volume move {} --to NODE --from-backup --dry-run`",
            self.node.facts.name, self.volume
        )
    }

    /// Checks that every service on the volumes has opted in, which also makes it exclusive.
    fn check_services(&self) -> Result<(), FailoverRefusal> {
        let other = self.services.iter().find(|row| {
            backups::policy(self.state, &row.key)
                .is_none_or(|(_, policy)| policy.failover_after.is_none())
        });
        other.map(|row| &row.key).map_or(Ok(()), |key| {
            Err(refusal(
                format!("{key} uses the same volumes and has no `backup.failover_after`"),
                format!("set `exclusive` and `backup.failover_after` for {key}"),
            ))
        })
    }

    /// Checks that the services keep no data on the node apart from the volumes, because no backup would restore it.
    fn check_local_data(&self) -> Result<(), FailoverRefusal> {
        local_data_left(self.state, &self.group, self.node.id).map_or(Ok(()), |left| {
            Err(refusal(
                format!("no backup contains {left}"),
                "keep that data in a volume, or list a path that any node can provide in `container.shared_paths`",
            ))
        })
    }

    /// Checks that nothing can still write to the volumes. Only exclusive replicas stop when their node is partitioned.
    fn check_replicas(&self) -> Result<(), FailoverRefusal> {
        let state = self.state;
        let spec_of = |alloc: &Alloc| Some(&state.release(&alloc.key, alloc.release)?.spec);
        let writer = (self
            .group
            .iter()
            .flat_map(|volume| state.volume_holders(volume)))
        .filter(|alloc| alloc.node == self.node.id && alloc.holds_resources())
        .find(|alloc| spec_of(alloc).is_none_or(|spec| !spec.placement.exclusive));
        writer.map(|alloc| alloc.subject()).map_or(Ok(()), |name| {
            let detail =
                format!("{name} is not exclusive, so it may still be writing to the volume");
            Err(refusal(detail, self.manual_move()))
        })
    }

    /// Describes a failover after an outage that begins at `lost_at`. Fails unless every volume has a recovery point
    /// off the node and within the RPO.
    fn failover(&self, lost_at: Timestamp) -> Result<Failover, FailoverRefusal> {
        let (node, at) = (self.node.id, lost_at);
        let mut failover = Failover {
            lost_at,
            loss: Span(0),
            must_reach: None,
            attempt: (self.failed_attempt()).map_or(1, |(_, last)| last.attempt + 1),
        };
        for volume in &self.group {
            let backup = plan_recovery(self.state, volume, Outage { node, at }, None)
                .ok_or_else(|| self.no_backup(volume))?;
            let loss = lost_at.since(backup.complete_until);
            if loss > self.rpo {
                let (name, until, owner) = (&volume.name, backup.complete_until, backup.owner);
                let (loss, rpo) = (loss.human(), self.rpo);
                return Err(refusal(
                    format!(
                        "the latest recovery point of volume {name} off the node is from {until}, so {loss} of changes would be lost; the RPO is {rpo}"
                    ),
                    format!(
                        "run `optimus backup run {owner}`, then back up more often or raise `backup.rpo`"
                    ),
                ));
            }
            failover.loss = failover.loss.max(loss);
            if lost_at.since(backup.point.at) > self.rpo {
                failover.must_reach = Some(lost_at - self.rpo);
            }
        }
        Ok(failover)
    }

    /// Explains why a volume has no backup that another node can read.
    fn no_backup(&self, volume: &VolumeKey) -> FailoverRefusal {
        let state = self.state;
        let name = &self.node.facts.name;
        let volume = &volume.name;
        let mut detail = format!("the backups of volume {volume} are only on its own node, {name}");
        let destinations = policies(state, &self.services).flat_map(BackupPolicy::destinations);
        for to in destinations.filter(|to| !BackupDestination::is_local(Some(to))) {
            match backups::repository_host(state, Some(to)) {
                Some(Ok(host)) if host == self.node.id => {}
                Some(Ok(host)) if !state.is_node_up(host) => {
                    detail = format!("the backup destination {to} is down");
                }
                Some(Err(why)) => detail = why.to_string(),
                _ => {
                    return FailoverRefusal {
                        detail: format!("no backup of volume {volume} has left {name}"),
                        hint: "`optimus backup` shows the status of each destination".into(),
                        awaits_backup: true,
                    };
                }
            }
        }
        refusal(
            detail,
            "add another node or a bucket to `backup.secondary_destinations`",
        )
    }

    /// Orders the nodes. Data files may depend on the architecture, and the backups should stay off the data's node.
    fn preferred_targets(&self) -> Vec<&'a Node> {
        let state = self.state;
        let backup_hosts: Vec<NodeId> = policies(state, &self.services)
            .flat_map(BackupPolicy::destinations)
            .filter_map(|to| backups::repository_host(state, Some(to))?.ok())
            .collect();
        let mut targets: Vec<&Node> = state.nodes.values().map(Arc::as_ref).collect();
        targets.sort_by_key(|node| {
            (
                node.facts.arch != self.node.facts.arch,
                backup_hosts.contains(&node.id),
                Reverse(node.facts.disk_free.0),
            )
        });
        targets
    }

    /// Returns the first of `nodes` that can take the volumes and run their services.
    fn find_target(
        &self,
        nodes: impl Iterator<Item = &'a Node>,
        now: Timestamp,
    ) -> Result<NodeId, FailoverRefusal> {
        let mut first_refusal = None;
        for target in nodes.filter(|node| node.id != self.node.id) {
            let fits = check_target(self.state, &self.group, target, VolumeSource::Backup, now)
                .and_then(|()| self.check_capacity(target, now));
            match fits {
                Ok(()) => return Ok(target.id),
                Err(why) => first_refusal = first_refusal.or(Some(why.to_string())),
            }
        }
        Err(refusal(
            format!(
                "no other node can take it: {}",
                first_refusal.as_deref().unwrap_or("there is only one node")
            ),
            "add a node that the workload can run on, or free capacity on one",
        ))
    }

    /// Checks that the services fit together, and beside those that other moves are bringing to the node.
    fn check_capacity(&self, target: &Node, now: Timestamp) -> Result<(), UnfitTarget> {
        let state = self.state;
        let mut allocated =
            (state.allocated_on(target.id)).map_or_default(|used| AllocatedResources::clone(used));
        let arriving = (state.volume_moves.iter())
            .filter(|(_, row)| row.to == target.id && !row.phase.is_final())
            .map(|(key, _)| key.clone());
        let new_release = |row: &Arc<Workload>| {
            let is_there =
                (state.allocs_of(&row.key)).any(|alloc| alloc.run && alloc.node == target.id);
            (state.release(&row.key, row.release)).filter(|_| !row.stopped && !is_there)
        };
        for release in users(state, arriving).iter().filter_map(new_release) {
            allocated.add(&[], &[], &release.spec);
        }
        for release in self.services.iter().filter_map(new_release) {
            let (key, node) = (release.key.clone(), target.facts.name.to_string());
            scheduler::fits_with(target, &allocated, &release.spec, None, now)
                .map_err(|reason| UnfitTarget::User(key, node, reason.into()))?;
            allocated.add(&[], &[], &release.spec);
        }
        Ok(())
    }
}
