//! Summarizes a service's slots as input for the next step of its deployment.

use std::sync::Arc;

use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::{AllocStatus, Phase, RELEASE_SLOT};
use optimus_common::spec::Strategy;
use optimus_common::{Reason, Timestamp};

use super::disconnected;
use super::relocation::relocation_reason;
use super::slot::{Slot, SlotStage};
use super::target::RolloutTarget;
use crate::deployments::startup::StartupCheck;
use crate::deployments::{
    self, RESTARTS_MAX, ReleaseCommandGate, RolloutDiagnosis, RolloutObservation, StepDecision,
};
use crate::scheduler;
use crate::state::{Alloc, Deployment, State, Workload, is_node_reachable};

pub(super) struct Rollout<'a> {
    pub state: &'a State,
    pub workload: &'a Workload,
    pub deployment: &'a Deployment,
    pub goal: &'a RolloutTarget<'a>,
    /// The slots, each with its stage.
    pub slots: &'a [(Slot, SlotStage)],
    /// Allocations beyond the last slot.
    pub beyond: &'a [Arc<Alloc>],
    /// Replicas placed in this pass.
    pub placed: u32,
    pub blocked_by: Option<Reason>,
    /// A node cannot fetch the image or artifact.
    pub unfetchable: bool,
    pub gate: &'a ReleaseCommandGate,
    pub startup: StartupCheck,
    pub now: Timestamp,
}

impl Rollout<'_> {
    pub fn next_step(&self) -> StepDecision {
        let mut placed = self.placed;
        let mut running = 0;
        let mut settled = 0;
        for (slot, stage) in self.target_slots() {
            let best = match stage {
                SlotStage::Settled { keep } => Some(keep),
                SlotStage::Starting { .. } => slot
                    .next
                    .iter()
                    .rev()
                    .find(|a| is_node_reachable(self.state, a)),
                _ => self.healthy_migrating(slot),
            };
            settled += u32::from(
                matches!(stage, SlotStage::Settled { .. })
                    || self.healthy_migrating(slot).is_some(),
            );
            placed += u32::from(best.is_some());
            running += u32::from(best.is_some_and(|a| a.phase() == Phase::Running));
        }
        let spec = self
            .state
            .release(&self.deployment.key, self.deployment.release)
            .map(|r| &r.spec);
        let observation = RolloutObservation {
            wanted: self.goal.target_slots,
            placed,
            running,
            settled,
            surplus_running: self.surplus_running(),
            surplus_stopping: self.surplus_stopping(),
            blocked_by: self.blocked_by.clone(),
            awaits_startup_check: self.startup.pending_until.is_some(),
            deadline_at: self
                .startup
                .extend(deployments::deadline_at(self.state, self.deployment)),
            gate: self.gate,
            failing_repeatedly: self.unfetchable
                || self.startup.has_failed
                || self.is_failing_repeatedly(),
            may_be_migrating: deployments::rollback::may_be_migrating(self.state, self.deployment),
            awaits_migration: deployments::rollback::awaits_migration(self.state, self.deployment),
            unhealthy: self.has_unhealthy_replica(),
            traffic: Some(&self.deployment.traffic),
            routed: crate::endpoints::acknowledged(self.state, &self.workload.key, self.now),
            diagnose: &|| self.diagnose(),
        };
        deployments::next_step(
            self.deployment,
            &spec.map(|spec| spec.update.clone()).unwrap_or_default(),
            &observation,
            self.now,
        )
    }

    /// Returns the slot's healthy replica that is waiting to migrate. It still counts for the release.
    fn healthy_migrating<'s>(&self, slot: &'s Slot) -> Option<&'s Arc<Alloc>> {
        let (alloc, at) = slot.migrating_replica(self.state, self.goal.target, self.now)?;
        (self.now >= at).then_some(alloc)
    }

    /// Returns when the next migrating replica will have been ready for long enough.
    pub fn next_healthy_at(&self) -> Option<Timestamp> {
        let at = |(slot, _): &(Slot, SlotStage)| {
            Some(
                slot.migrating_replica(self.state, self.goal.target, self.now)?
                    .1,
            )
        };
        self.target_slots()
            .filter_map(at)
            .filter(|at| *at > self.now)
            .min()
    }

    /// Returns the slots that should hold a replica of the release at this step.
    fn target_slots(&self) -> impl Iterator<Item = &(Slot, SlotStage)> {
        self.slots
            .iter()
            .filter(|(slot, _)| slot.index < self.goal.target_slots)
    }

    /// Returns whether a replica that should be gone has not been asked to stop yet.
    fn surplus_running(&self) -> bool {
        let is_kept = |stage: &SlotStage, alloc: &Alloc| matches!(stage, SlotStage::Settled { keep } if keep.id == alloc.id);
        let target = self.goal.target.number;
        let unknown = |stage: &SlotStage, a: &Alloc| {
            matches!(stage, SlotStage::Settled { .. })
                && a.release == target
                && disconnected::is_unknown(self.state, a)
        };
        self.beyond.iter().any(|a| a.run)
            || self.slots.iter().any(|(slot, stage)| {
                let mut allocs = slot.next.iter().chain(&slot.current).chain(&slot.draining);
                let leaving = self.healthy_migrating(slot).map(|a| a.id);
                allocs.any(|a| {
                    (!is_kept(stage, a) && !unknown(stage, a) && leaving != Some(a.id))
                        || slot.index >= self.workload.replicas
                })
            })
    }

    /// Returns whether an allocation is still stopping. Release commands count too, so that a cancelled one changes
    /// nothing after its deployment has ended. Allocations on unreachable nodes are not awaited.
    fn surplus_stopping(&self) -> bool {
        let stopping = self.slots.iter().flat_map(|(slot, _)| &slot.stopping);
        let commands = self
            .state
            .allocs_in_slot(&self.workload.key, RELEASE_SLOT)
            .filter(|a| !a.phase().is_terminal());
        stopping
            .chain(self.beyond.iter().filter(|a| !a.run))
            .chain(commands)
            .any(|a| is_node_reachable(self.state, a))
    }

    fn has_unhealthy_replica(&self) -> bool {
        let has_replica = |slot: &Slot| {
            !slot.broken.is_empty() || slot.next.iter().any(|a| is_node_reachable(self.state, a))
        };
        // A migrating replica serves until its replacement does.
        let target = self.goal.target.number;
        let is_migrating = |slot: &Slot| {
            slot.current
                .iter()
                .any(|a| a.release == target && a.is_ready() && is_node_reachable(self.state, a))
        };
        self.target_slots().any(|(slot, stage)| {
            !matches!(stage, SlotStage::Settled { .. }) && has_replica(slot) && !is_migrating(slot)
        })
    }

    fn is_failing_repeatedly(&self) -> bool {
        // A rollback keeps trying until its deadline.
        self.deployment.phase != DeploymentPhase::RollingBack
            && self
                .target_slots()
                .any(|(slot, _)| self.slot_has_failed(slot))
    }

    /// Returns whether the slot's replicas fail repeatedly or cannot be given their new limits.
    fn slot_has_failed(&self, slot: &Slot) -> bool {
        let max_restarts = match self.deployment.strategy {
            // A replica that receives traffic for analysis must not restart at all.
            Strategy::Canary | Strategy::BlueGreen
                if self.deployment.phase > DeploymentPhase::Health
                    && self.deployment.keeps_old() =>
            {
                1
            }
            _ => RESTARTS_MAX,
        };
        // During a restart, the status does not show why the previous run ended.
        let starts =
            |s: &AllocStatus| s.phase == Phase::Starting || s.reason == Some(Reason::Starting);
        let is_failing = |s: &AllocStatus| !s.ready && s.restarts >= max_restarts && !starts(s);
        let crashes = |a: &Arc<Alloc>| {
            a.created_at >= self.deployment.created_at
                && a.status.as_deref().is_some_and(is_failing)
        };
        // The agent could not apply the new limits, for example because the replica already uses more.
        let unfit = |a: &Arc<Alloc>| {
            let refused = matches!(
                a.status.as_ref().and_then(|s| s.reason.as_ref()),
                Some(Reason::LimitNotEnforceable { .. })
            );
            refused && a.awaits_limits(&self.goal.target.spec)
        };
        slot.next.iter().any(|a| crashes(a) || unfit(a))
            || deployments::failed_too_often(self.state, self.deployment, slot.index)
    }

    /// Picks the slot that best explains the failure: one with an actual error over one that only waits, and one that
    /// has failed for good over others.
    fn diagnose(&self) -> RolloutDiagnosis {
        if let Some(blocker) = self
            .blocked_by
            .clone()
            .filter(|_| !self.deployment.prepared)
        {
            return RolloutDiagnosis {
                replica: None,
                last: Some(blocker),
            };
        }
        let mut found = Vec::new();
        for (slot, stage) in self
            .target_slots()
            .filter(|(_, stage)| !matches!(stage, SlotStage::Settled { .. }))
        {
            let name = format!("{}-{}", self.workload.key.workload, slot.index);
            let reported = slot
                .next
                .iter()
                .chain(&slot.broken)
                .find_map(|a| a.status.as_ref()?.diagnosis());
            let reason = match stage {
                SlotStage::Empty { .. } | SlotStage::Old { .. } if reported.is_none() => self
                    .last_failure(slot.index)
                    .or_else(|| self.placement_failure()),
                _ => reported,
            };
            found.push((
                self.slot_has_failed(slot),
                RolloutDiagnosis {
                    replica: Some(name),
                    last: reason,
                },
            ));
        }
        // Ties go to the lowest slot.
        let worst = found.into_iter().min_by_key(|(has_failed, candidate)| {
            (
                candidate.last.as_ref().is_none_or(Reason::is_benign),
                !has_failed,
            )
        });
        worst.map(|(_, candidate)| candidate).unwrap_or_default()
    }

    fn placement_failure(&self) -> Option<Reason> {
        let release = self
            .state
            .release(&self.workload.key, self.workload.release)?;
        scheduler::unschedulable_reason(self.state, &self.workload.key, &release.spec, self.now)
    }

    /// Returns the failure reported by the slot's newest ended allocation.
    fn last_failure(&self, index: u32) -> Option<Reason> {
        let is_ended_attempt =
            |a: &&Arc<Alloc>| a.has_ended() && a.release == self.deployment.release;
        let newest = self
            .state
            .allocs_in_slot(&self.workload.key, index)
            .filter(is_ended_attempt)
            .last()?;
        relocation_reason(self.state, newest).cloned().or_else(|| {
            newest
                .status
                .as_ref()?
                .diagnosis()
                .filter(|r| !r.is_benign())
        })
    }
}
