//! Summarizes a service's slots as input for the next step of its deployment.

use std::sync::Arc;

use optimus_common::api::v1::DeploymentPhase;
use optimus_common::protocol::{AllocStatus, Phase, RELEASE_SLOT};
use optimus_common::spec::Strategy;
use optimus_common::{Reason, Timestamp};

use super::aim::Aim;
use super::silent;
use super::slot::{Slot, Stage, answers};
use crate::deployments::{self, Gate, RESTARTS_MAX, Survey, Trouble, Verdict};
use crate::scheduler;
use crate::state::{Alloc, Deployment, State, Workload};

pub(super) struct Rollout<'a> {
    pub state: &'a State,
    pub workload: &'a Workload,
    pub deployment: &'a Deployment,
    pub aim: &'a Aim<'a>,
    /// The slots, each with its stage.
    pub slots: &'a [(Slot, Stage)],
    /// Allocations beyond the last slot.
    pub beyond: &'a [Arc<Alloc>],
    /// Replicas placed in this pass.
    pub placed: u32,
    pub lacks: Option<Reason>,
    /// A node cannot fetch the image or artifact.
    pub unfetchable: bool,
    pub gate: &'a Gate,
    pub now: Timestamp,
}

impl Rollout<'_> {
    pub fn judge(&self) -> Verdict {
        let (mut placed, mut running, mut settled) = (self.placed, 0, 0);
        for (slot, stage) in self.wanted() {
            let best = match stage {
                Stage::Settled { keep } => Some(keep),
                Stage::Starting { .. } => slot.next.iter().rev().find(|a| answers(self.state, a)),
                _ => self.leaving(slot),
            };
            settled += u32::from(matches!(stage, Stage::Settled { .. }) || self.leaving(slot).is_some());
            placed += u32::from(best.is_some());
            running += u32::from(best.is_some_and(|a| a.phase() == Phase::Running));
        }
        let spec = self.state.release(&self.deployment.key, self.deployment.release).map(|r| &r.spec);
        let survey = Survey {
            wanted: self.aim.target_slots,
            placed,
            running,
            settled,
            others_run: self.others_run(),
            others_stop: self.others_stop(),
            lacks: self.lacks.clone(),
            deadline_at: deployments::deadline_at(self.state, self.deployment),
            gate: self.gate,
            hopeless: self.unfetchable || self.hopeless(),
            unwell: self.unwell(),
            traffic: Some(&self.deployment.traffic),
            routed: crate::endpoints::acknowledged(self.state, &self.workload.key, self.now),
            trouble: &|| self.worst(),
        };
        deployments::judge(self.deployment, &spec.map(|spec| spec.update.clone()).unwrap_or_default(), &survey, self.now)
    }

    /// Returns the slot's healthy replica that is waiting to migrate. It still counts for the release.
    fn leaving<'s>(&self, slot: &'s Slot) -> Option<&'s Arc<Alloc>> {
        let (alloc, at) = slot.leaving(self.state, self.aim.target, self.now)?;
        (self.now >= at).then_some(alloc)
    }

    /// Returns when the next migrating replica will have been ready for long enough.
    pub fn counts_at(&self) -> Option<Timestamp> {
        let at = |(slot, _): &(Slot, Stage)| Some(slot.leaving(self.state, self.aim.target, self.now)?.1);
        self.wanted().filter_map(at).filter(|at| *at > self.now).min()
    }

    /// Returns the slots that should hold a replica of the release at this step.
    fn wanted(&self) -> impl Iterator<Item = &(Slot, Stage)> {
        self.slots.iter().filter(|(slot, _)| slot.index < self.aim.target_slots)
    }

    /// Returns whether a replica that should be gone has not been asked to stop yet.
    fn others_run(&self) -> bool {
        let kept = |stage: &Stage, alloc: &Alloc| matches!(stage, Stage::Settled { keep } if keep.id == alloc.id);
        let target = self.aim.target.number;
        let unknown =
            |stage: &Stage, a: &Alloc| matches!(stage, Stage::Settled { .. }) && a.release == target && silent::is_unknown(self.state, a);
        self.beyond.iter().any(|a| a.run)
            || self.slots.iter().any(|(slot, stage)| {
                let mut here = slot.next.iter().chain(&slot.current).chain(&slot.draining);
                let leaving = self.leaving(slot).map(|a| a.id);
                here.any(|a| (!kept(stage, a) && !unknown(stage, a) && leaving != Some(a.id)) || slot.index >= self.workload.copies)
            })
    }

    /// Returns whether an allocation is still stopping. Release commands count too, so that a cancelled one changes
    /// nothing after its deployment has ended. Allocations on unreachable nodes are not awaited.
    fn others_stop(&self) -> bool {
        let stopping = self.slots.iter().flat_map(|(slot, _)| &slot.stopping);
        let commands = self.state.allocs_in(&self.workload.key, RELEASE_SLOT).filter(|a| !a.phase().is_terminal());
        stopping.chain(self.beyond.iter().filter(|a| !a.run)).chain(commands).any(|a| answers(self.state, a))
    }

    fn unwell(&self) -> bool {
        let here = |slot: &Slot| !slot.broken.is_empty() || slot.next.iter().any(|a| answers(self.state, a));
        // A migrating replica serves until its replacement does.
        let target = self.aim.target.number;
        let moves = |slot: &Slot| slot.current.iter().any(|a| a.release == target && a.is_ready() && answers(self.state, a));
        self.wanted().any(|(slot, stage)| !matches!(stage, Stage::Settled { .. }) && here(slot) && !moves(slot))
    }

    fn hopeless(&self) -> bool {
        // A rollback keeps trying until its deadline.
        self.deployment.phase != DeploymentPhase::RollingBack && self.wanted().any(|(slot, _)| self.gave_up(slot))
    }

    /// Returns whether the slot's replicas fail repeatedly or cannot be given their new limits.
    fn gave_up(&self, slot: &Slot) -> bool {
        let most = match self.deployment.strategy {
            // A replica that receives traffic for analysis must not restart at all.
            Strategy::Canary | Strategy::BlueGreen if self.deployment.phase > DeploymentPhase::Health && self.deployment.keeps_old() => 1,
            _ => RESTARTS_MAX,
        };
        // During a restart, the status does not show why the previous run ended.
        let starts = |s: &AllocStatus| s.phase == Phase::Starting || s.reason == Some(Reason::Starting);
        let in_trouble = |s: &AllocStatus| !s.ready && s.restarts >= most && !starts(s);
        let crashes = |a: &Arc<Alloc>| a.created_at >= self.deployment.created_at && a.status.as_deref().is_some_and(in_trouble);
        // The agent could not apply the new limits, for example because the replica already uses more.
        let unfit = |a: &Arc<Alloc>| {
            let refused = matches!(a.status.as_ref().and_then(|s| s.reason.as_ref()), Some(Reason::LimitNotEnforceable { .. }));
            refused && a.awaits_limits(&self.aim.target.spec)
        };
        slot.next.iter().any(|a| crashes(a) || unfit(a)) || deployments::failed_too_often(self.state, self.deployment, slot.index)
    }

    /// Picks the slot that best explains the failure: one with an actual error over one that only waits, and one that
    /// has failed for good over others.
    fn worst(&self) -> Trouble {
        if let Some(lacks) = self.lacks.clone().filter(|_| !self.deployment.prepared) {
            return Trouble { copy: None, last: Some(lacks) };
        }
        let mut found = Vec::new();
        for (slot, stage) in self.wanted().filter(|(_, stage)| !matches!(stage, Stage::Settled { .. })) {
            let name = format!("{}-{}", self.workload.key.workload, slot.index);
            let reported = slot.next.iter().chain(&slot.broken).find_map(|a| a.status.as_ref()?.trouble());
            let reason = match stage {
                Stage::Empty { .. } | Stage::Old { .. } if reported.is_none() => self.last_failure(slot.index).or_else(|| self.no_room()),
                _ => reported,
            };
            found.push((self.gave_up(slot), Trouble { copy: Some(name), last: reason }));
        }
        // Ties go to the lowest slot.
        let worst = found.into_iter().min_by_key(|(gave_up, trouble)| (trouble.last.as_ref().is_none_or(Reason::is_calm), !gave_up));
        worst.map(|(_, trouble)| trouble).unwrap_or_default()
    }

    fn no_room(&self) -> Option<Reason> {
        let release = self.state.release(&self.workload.key, self.workload.release)?;
        scheduler::why_nowhere(self.state, &self.workload.key, &release.spec, self.now)
    }

    /// Returns the failure reported by the slot's newest ended allocation.
    fn last_failure(&self, index: u32) -> Option<Reason> {
        let of_this = |a: &&Arc<Alloc>| a.has_ended() && a.release == self.deployment.release;
        let newest = self.state.allocs_in(&self.workload.key, index).filter(of_this).last()?;
        newest.status.as_ref()?.trouble().filter(|r| !r.is_calm())
    }
}
