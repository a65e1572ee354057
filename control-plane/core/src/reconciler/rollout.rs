//! What the slots of a workload say about its deployment.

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
    /// Each with its stage.
    pub slots: &'a [(Slot, Stage)],
    /// Copies beyond the last slot.
    pub beyond: &'a [Arc<Alloc>],
    /// Placed in this look.
    pub placed: u32,
    pub lacks: Option<Reason>,
    /// A node cannot get what it runs from.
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

    /// What waits to leave its node is no less of the release, once it has proved itself.
    fn leaving<'s>(&self, slot: &'s Slot) -> Option<&'s Arc<Alloc>> {
        let (alloc, at) = slot.leaving(self.state, self.aim.target, self.now)?;
        (self.now >= at).then_some(alloc)
    }

    /// When the next of these has.
    pub fn counts_at(&self) -> Option<Timestamp> {
        let at = |(slot, _): &(Slot, Stage)| Some(slot.leaving(self.state, self.aim.target, self.now)?.1);
        self.wanted().filter_map(at).filter(|at| *at > self.now).min()
    }

    /// The slots that should hold a copy of the release at this step.
    fn wanted(&self) -> impl Iterator<Item = &(Slot, Stage)> {
        self.slots.iter().filter(|(slot, _)| slot.index < self.aim.target_slots)
    }

    /// A copy that should not be there is not even told to stop.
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

    /// A release command counts as well: what was called off changes nothing any more once its deployment is over. What is on nodes
    /// that do not answer is not waited for.
    fn others_stop(&self) -> bool {
        let stopping = self.slots.iter().flat_map(|(slot, _)| &slot.stopping);
        let commands = self.state.allocs_in(&self.workload.key, RELEASE_SLOT).filter(|a| !a.phase().is_terminal());
        stopping.chain(self.beyond.iter().filter(|a| !a.run)).chain(commands).any(|a| answers(self.state, a))
    }

    fn unwell(&self) -> bool {
        let here = |slot: &Slot| !slot.broken.is_empty() || slot.next.iter().any(|a| answers(self.state, a));
        // One that leaves its node serves until what follows it does.
        let target = self.aim.target.number;
        let moves = |slot: &Slot| slot.current.iter().any(|a| a.release == target && a.is_ready() && answers(self.state, a));
        self.wanted().any(|(slot, stage)| !matches!(stage, Stage::Settled { .. }) && here(slot) && !moves(slot))
    }

    fn hopeless(&self) -> bool {
        // Going back is tried for as long as it may take.
        self.deployment.phase != DeploymentPhase::RollingBack && self.wanted().any(|(slot, _)| self.gave_up(slot))
    }

    /// Its copies fail again and again, or can't be given their new limits.
    fn gave_up(&self, slot: &Slot) -> bool {
        let most = match self.deployment.strategy {
            // What gets a share of the traffic to be judged by has to stay up.
            Strategy::Canary | Strategy::BlueGreen if self.deployment.phase > DeploymentPhase::Health && self.deployment.keeps_old() => 1,
            _ => RESTARTS_MAX,
        };
        // While it starts once more, nothing tells why it ended before.
        let starts = |s: &AllocStatus| s.phase == Phase::Starting || s.reason == Some(Reason::Starting);
        let in_trouble = |s: &AllocStatus| !s.ready && s.restarts >= most && !starts(s);
        let crashes = |a: &Arc<Alloc>| a.created_at >= self.deployment.created_at && a.status.as_deref().is_some_and(in_trouble);
        // Its agent tried: it uses more than the new limits leave it, say.
        let unfit = |a: &Arc<Alloc>| {
            let refused = matches!(a.status.as_ref().and_then(|s| s.reason.as_ref()), Some(Reason::LimitNotEnforceable { .. }));
            refused && a.awaits_limits(&self.aim.target.spec)
        };
        slot.next.iter().any(|a| crashes(a) || unfit(a)) || deployments::failed_too_often(self.state, self.deployment, slot.index)
    }

    /// The slot that says most about the failure: one that gave up, else one in trouble rather than one that merely waits.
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
        // Of equals the first, which is the lowest slot.
        let worst = found.into_iter().min_by_key(|(gave_up, trouble)| (trouble.last.as_ref().is_none_or(Reason::is_calm), !gave_up));
        worst.map(|(_, trouble)| trouble).unwrap_or_default()
    }

    fn no_room(&self) -> Option<Reason> {
        let release = self.state.release(&self.workload.key, self.workload.release)?;
        scheduler::why_nowhere(self.state, &self.workload.key, &release.spec, self.now)
    }

    /// What the newest copy of the slot that gave up said.
    fn last_failure(&self, index: u32) -> Option<Reason> {
        let of_this = |a: &&Arc<Alloc>| a.has_ended() && a.release == self.deployment.release;
        let newest = self.state.allocs_in(&self.workload.key, index).filter(of_this).last()?;
        newest.status.as_ref()?.trouble().filter(|r| !r.is_calm())
    }
}
