//! Scores feasible nodes.
//!
//! Every term is an integer in `0..=1000`, so all machines compute the same result. Every term is always present, so
//! one that the spec does not use has no effect on the ranking.

use optimus_common::spec::WorkloadSpec;

use super::fit::{Taken, capacity};
use crate::state::{Layout, Node};

/// The maximum value of a term.
pub const FULL: u32 = 1000;

/// The terms of a node's score.
///
/// Scores are compared in four tiers, each of which outweighs all lower ones: recent failures on the node; the
/// requested spread; affinity, colocation and anti-affinity, weighted against each other; and free capacity and load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Score {
    /// 1000, or 0 if an allocation of this slot recently failed on the node.
    pub untroubled: u32,
    /// How far the node's values of the spread attributes are below their share. The one furthest below gets 1000.
    pub even: u32,
    /// 500 if no `affinity` matches, rising to 1000 at a total weight of 100.
    pub liked: u32,
    /// 1000 if the node has no replica of the same workload, and less for each one.
    pub alone: u32,
    /// 1000 if the node has no replica of the `anti_affinity` workloads, and less for each one.
    pub apart: u32,
    /// Free share of the scarcer of CPU and memory after the placement. In a bin-packed pool, the used share.
    pub room: u32,
    /// Idle share of the CPUs in the agent's last report.
    pub idle: u32,
}

const LIKED: u32 = 6;
const ALONE: u32 = 4;
const APART: u32 = 2;
const ROOM: u32 = 3;
const IDLE: u32 = 1;
const COMPANY: u64 = ((LIKED + ALONE + APART) * FULL + 1) as u64;
const COMFORT: u64 = ((ROOM + IDLE) * FULL + 1) as u64;
const EVEN: u64 = COMPANY * COMFORT;
const UNTROUBLED: u64 = (FULL as u64 + 1) * EVEN;

impl Score {
    /// Combines the terms into one comparable number.
    pub fn total(self) -> u64 {
        self.without_even() + u64::from(self.even) * EVEN
    }

    /// Returns [`Score::total`] without the spread term. Placements on other nodes do not change this part.
    pub(crate) fn without_even(self) -> u64 {
        let Score { untroubled, even: _, liked, alone, apart, room, idle } = self;
        let company = u64::from(liked * LIKED + alone * ALONE + apart * APART);
        let comfort = u64::from(room * ROOM + idle * IDLE);
        u64::from(untroubled / FULL) * UNTROUBLED + company * COMFORT + comfort
    }

    /// Returns the terms with their display names.
    pub fn terms(self) -> [(&'static str, u32); 7] {
        let Score { untroubled, even, liked, alone, apart, room, idle } = self;
        [("untroubled", untroubled), ("even", even), ("liked", liked), ("alone", alone), ("apart", apart), ("room", room), ("idle", idle)]
    }
}

/// Returns a spread term's contribution to the total.
pub(crate) fn weight_of_even(even: u32) -> u64 {
    u64::from(even) * EVEN
}

/// Penalty for a node on which an allocation of the slot has failed.
pub(crate) const TROUBLE: u64 = UNTROUBLED;

/// The inputs of a score that do not depend on other nodes.
pub(crate) struct Standing {
    /// See [`super::constraint::affinity_weight`].
    pub liking: i32,
    /// Replicas of the workload on the node that should run.
    pub same: u32,
    /// Replicas of the `anti_affinity` workloads on the node.
    pub unwanted: u32,
    pub layout: Layout,
}

impl Score {
    pub(crate) fn of(node: &Node, taken: &Taken, spec: &WorkloadSpec, standing: &Standing, even: u32, troubled: bool) -> Score {
        let share = |capacity: u64, used: u64| (capacity.saturating_sub(used) * u64::from(FULL)).checked_div(capacity).unwrap_or(0) as u32;
        let (cpu, memory, _) = capacity(node);
        let cpu = share(cpu, taken.cpu + u64::from(spec.resources.cpu.0));
        let memory = share(memory, taken.memory + spec.resources.memory_request.0);
        let free = cpu.min(memory);
        Score {
            untroubled: if troubled { 0 } else { FULL },
            even,
            liked: (500 + 5 * standing.liking.clamp(-100, 100)) as u32,
            alone: FULL / (1 + standing.same),
            apart: FULL / (1 + standing.unwanted),
            room: match standing.layout {
                Layout::Spread => free,
                Layout::BinPack => FULL - free,
            },
            idle: FULL - u32::from(node.facts.load).min(FULL),
        }
    }
}
