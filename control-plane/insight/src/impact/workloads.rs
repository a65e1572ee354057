//! Judges each affected workload by comparing its replicas before and after the simulated loss.

use std::collections::BTreeSet;

use optimus_api_types::v1::ImpactOutcome::{Degraded, Down, Serves};
use optimus_api_types::v1::{ImpactKind, ImpactOutcome};
use optimus_common::lease::FENCED_AFTER;
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{Span, WorkloadKey};
use optimus_core::replication::Replication;
use optimus_core::state::{Alloc, State, VolumeKey, is_node_reachable, node_pin};
use optimus_core::{endpoints, scheduler};

use super::simulation::{DETECTION, Loss};
use super::{Finding, Verdict, data, databases, infrastructure, total};

pub(super) fn findings(loss: &Loss<'_>) -> Vec<Finding> {
    let judged = loss.affected.iter().filter_map(|key| {
        let spec = loss.before.target_spec_of(key)?;
        match Replication::of(loss.before, key) {
            Some(replication) => databases::finding(loss, key, spec, replication),
            None => Subject { loss, key, spec }.finding(),
        }
    });
    judged.collect()
}

pub(super) fn kind_of(spec: &WorkloadSpec) -> ImpactKind {
    match spec.database {
        Some(_) => ImpactKind::Database,
        None => ImpactKind::Workload,
    }
}

/// Returns the replicas that should run on nodes that are up.
fn running<'s>(state: &'s State, key: &'s WorkloadKey) -> impl Iterator<Item = &'s Alloc> {
    let allocs = state.allocs_of(key).map(|alloc| &**alloc);
    allocs.filter(move |alloc| {
        alloc.run
            && !alloc.is_command()
            && !alloc.phase().is_terminal()
            && alloc.draining_since.is_none()
            && is_node_reachable(state, alloc)
    })
}

fn filled_slots(state: &State, key: &WorkloadKey) -> usize {
    let slots: BTreeSet<u32> = running(state, key).map(|alloc| alloc.index).collect();
    slots.len()
}

/// Counts the ready replicas. One that has ports must also get traffic, unlike the idle side of a blue-green deployment.
fn serving(state: &State, key: &WorkloadKey) -> usize {
    let routed: BTreeSet<_> = endpoints::serving(state, key)
        .into_iter()
        .filter(|(_, weight)| *weight > 0)
        .map(|(alloc, _)| alloc.id)
        .collect();
    running(state, key)
        .filter(|alloc| alloc.is_ready())
        .filter(|alloc| !endpoints::has_ports(state, alloc) || routed.contains(&alloc.id))
        .count()
}

struct Subject<'a> {
    loss: &'a Loss<'a>,
    key: &'a WorkloadKey,
    spec: &'a WorkloadSpec,
}

impl Subject<'_> {
    fn finding(&self) -> Option<Finding> {
        let Subject { loss, key, spec } = *self;
        let volumes = data::lost_volumes(loss, key, spec);
        let lost_data = data::of_workload(loss, key, spec);
        let verdict = match volumes.first() {
            Some(volume) => Some(self.with_volume(volume, &volumes)),
            None if spec.placement.exclusive && !loss.has_quorum => {
                Some(self.unreplaced(Down, "exclusive replicas stop on every node".to_owned()))
            }
            None if spec.kind == Kind::Daemon => self.daemon(),
            None if spec.kind == Kind::Job || filled_slots(loss.before, key) == 0 => {
                self.on_demand()
            }
            None => self.service(),
        };
        let verdict = verdict.or_else(|| {
            let unchanged = Verdict::new(Degraded, "it can start on another node");
            lost_data.is_some().then_some(unchanged)
        })?;
        Some(verdict.of(kind_of(spec), key).with_data_loss(lost_data))
    }

    fn with_volume(&self, volume: &VolumeKey, all: &[VolumeKey]) -> Verdict {
        let loss = self.loss;
        let name = &volume.name;
        let blocked = |cause: &str, remedy: &str| {
            let detail = format!("volume {name} cannot fail over: {cause}");
            Verdict::new(Down, detail).remedy(remedy)
        };
        let policy = self.spec.backup.as_ref();
        let has_failover = policy.is_some_and(|policy| policy.failover_after.is_some());
        match (loss.failovers.get(volume), self.blocker()) {
            (Some(Err(refusal)), _) => blocked(&refusal.detail, &refusal.hint),
            (Some(Ok(planned)), None) => {
                let restore = data::restore_time(loss, all);
                let to = loss.before.volume_node_name(planned.to);
                let verdict = Verdict::pauses(
                    total([DETECTION, planned.delay, restore, self.startup_time()]),
                    format!("volume {name} is restored from a backup on {to}"),
                );
                match databases::may_have_standby(self.spec) {
                    true => verdict.remedy("replace `backup.failover_after` by `standby = true`"),
                    false => verdict,
                }
            }
            (_, Some((cause, remedy))) if has_failover => blocked(cause, remedy),
            _ => {
                let remedy = match databases::may_have_standby(self.spec) {
                    true => "set `standby = true`",
                    false => {
                        "set `exclusive` and `backup.failover_after`, with backups on another node or in a bucket"
                    }
                };
                let remedy = match loss.before.nodes.len() {
                    1 => format!("to stay available, add a node and {remedy}"),
                    _ => remedy.to_owned(),
                };
                Verdict::new(Down, format!("volume {name} is on this host")).remedy(remedy)
            }
        }
    }

    fn daemon(&self) -> Option<Verdict> {
        let Subject { loss, key, .. } = *self;
        if filled_slots(&loss.after, key) == filled_slots(loss.before, key) {
            return None;
        }
        let is_preempted = running(loss.before, key)
            .filter(|alloc| Some(alloc.node) != loss.node())
            .count()
            > running(&loss.after, key).count();
        Some(match serving(&loss.after, key) {
            0 => Verdict::new(Down, "no other node keeps a ready replica")
                .remedy("let the daemon run on a second node"),
            _ if is_preempted => Verdict::new(Degraded, "replacements preempt it on other nodes")
                .remedy("raise its `priority`, or add a node"),
            _ => Verdict::new(Serves, "it keeps running on the other nodes"),
        })
    }

    /// Judges a job, or a service that has no replica now.
    fn on_demand(&self) -> Option<Verdict> {
        let Subject { loss, key, spec } = *self;
        let fits = |state: &State| scheduler::unschedulable_reason(state, key, spec, loss.now);
        let was_running = running(loss.before, key).any(|alloc| Some(alloc.node) == loss.node());
        let is_replaced = filled_slots(&loss.after, key) >= filled_slots(loss.before, key);
        if was_running && is_replaced && self.blocker().is_none() {
            let detail = "its current run starts again on another node";
            return Some(Verdict::pauses(DETECTION, detail));
        }
        let is_scaled_down = spec.kind == Kind::Service
            && spec.autoscale.is_none()
            && loss.before.workload(key)?.replicas == 0;
        let is_stranded = was_running
            || (!is_scaled_down && fits(&loss.after).is_some() && fits(loss.before).is_none());
        is_stranded.then(|| self.unreplaced(Down, "it cannot start elsewhere".to_owned()))
    }

    fn service(&self) -> Option<Verdict> {
        let Subject { loss, key, spec } = *self;
        let wanted = filled_slots(loss.before, key);
        let is_kept = |alloc: &&Alloc| {
            let after = loss.after.allocs.get(&alloc.id);
            after.is_some_and(|after| after.run && is_node_reachable(&loss.after, after))
        };
        let kept = running(loss.before, key).filter(is_kept).count();
        if kept == running(loss.before, key).count() {
            return None;
        }
        let filled = match self.blocker() {
            Some(_) => kept.min(filled_slots(&loss.after, key)),
            None => filled_slots(&loss.after, key),
        };
        let is_replaced = filled > kept;
        Some(match serving(&loss.after, key) {
            0 if !is_replaced => self.unreplaced(Down, "no replica is replaced".to_owned()),
            // It is not available now, and its replacement starts no worse off.
            0 if serving(loss.before, key) == 0 => return None,
            0 => {
                let fence = Span::from(FENCED_AFTER * u32::from(spec.placement.exclusive));
                let mut detail = "no ready replica is left until a replacement starts".to_owned();
                if filled < wanted {
                    detail.push_str(&format!(", and only {filled} of {wanted} fit"));
                }
                let remedy = match wanted {
                    1 => "set `replicas = 2`, if the workload can run twice",
                    _ => "run `optimus rebalance`, or set `distinct_hosts = true`",
                };
                Verdict::pauses(total([DETECTION, fence, self.startup_time()]), detail)
                    .remedy(remedy)
            }
            _ if filled < wanted => {
                self.unreplaced(Degraded, format!("it runs {filled} of {wanted} replicas"))
            }
            left => Verdict::new(
                Serves,
                format!("it serves with {left} of {wanted} replicas until the rest are replaced"),
            ),
        })
    }

    /// Returns why no replacement would start on any node, and the remedy.
    fn blocker(&self) -> Option<(&'static str, &'static str)> {
        let mut artifacts = self.spec.artifacts();
        let lacks_artifact = artifacts.any(|digest| infrastructure::is_lost(self.loss, &digest));
        self.loss.why_frozen().or(lacks_artifact.then_some((
            "no other server has its build artifact",
            "keep three servers running, and wait until they have copied the artifacts; after a cluster restore, deploy again",
        )))
    }

    /// Explains why replicas are missing after the loss.
    fn unreplaced(&self, outcome: ImpactOutcome, effect: String) -> Verdict {
        let Subject { loss, key, spec } = *self;
        let tied = loss.topology.tied_to(loss.host);
        let (cause, remedy) = match self.blocker() {
            Some((cause, remedy)) => (cause.to_owned(), remedy),
            None if node_pin(spec).is_some() && tied.contains(&key) => (
                "a constraint names this host".to_owned(),
                "remove the host from its `constraints`",
            ),
            None if tied.contains(&key) => (
                "its data is on this host".to_owned(),
                "keep the data in a volume with `backup.failover_after`",
            ),
            None => (
                scheduler::unschedulable_reason(&loss.after, key, spec, loss.now).map_or_else(
                    || "the reconciler places no replacement yet".to_owned(),
                    |reason| reason.to_string(),
                ),
                "add a node that it can run on, or free capacity on one",
            ),
        };
        Verdict::new(outcome, format!("{effect}: {cause}")).remedy(remedy)
    }

    /// Estimates the time from a placement to readiness by the slowest current replica. Without a usable measurement,
    /// as after a failed health check, the deployment's deadline applies.
    fn startup_time(&self) -> Span {
        let deadline = self.spec.update.deadline;
        let measured = running(self.loss.before, self.key).filter_map(|alloc| {
            let status = alloc.status.as_ref()?;
            let ready_at = status.ready_since?;
            let starts = [Some(alloc.created_at), status.started_at].into_iter();
            starts
                .flatten()
                .map(|start| ready_at.since(start))
                .find(|took| *took <= deadline)
        });
        measured.max().unwrap_or(deadline)
    }
}
