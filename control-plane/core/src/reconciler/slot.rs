//! Groups a workload's allocations by slot and determines each slot's stage.

use std::sync::Arc;

use optimus_common::{Reason, Span, Timestamp};

use super::disconnected::{Reconnected, find_reconnected};
use crate::state::{Alloc, Release, State, Workload, is_node_reachable};

/// The allocations with one replica index. A slot holds one in steady state, and two while it moves to another release
/// or away from a lost node.
#[derive(Debug, Default)]
pub(super) struct Slot {
    pub index: u32,
    /// Allocations of other releases that should run, and allocations marked for migration.
    pub current: Vec<Arc<Alloc>>,
    /// Allocations of the target release that should run, oldest first.
    pub next: Vec<Arc<Alloc>>,
    /// Allocations that should run but have failed for good on their node.
    pub broken: Vec<Arc<Alloc>>,
    /// Allocations that are being removed from routing and will be stopped next.
    pub draining: Vec<Arc<Alloc>>,
    /// Allocations that were asked to stop and have not been reported as ended.
    pub stopping: Vec<Arc<Alloc>>,
}

/// A slot's progress toward the target release.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum SlotStage {
    /// An allocation of the target release has been ready for long enough.
    Settled { keep: Arc<Alloc> },
    /// An allocation of the target release is starting. If it is ready, it settles at `settles_at`.
    Starting { settles_at: Option<Timestamp> },
    /// The slot has only allocations of other releases. `serving` is set if one is ready on a reachable node.
    Old { serving: bool },
    /// The slot has no allocation that could become the target replica. `lost` is set if it has some on unreachable
    /// nodes.
    Empty { lost: bool },
}

/// Groups a workload's allocations into its first `count` slots. Allocations beyond the last slot are returned
/// separately.
pub(super) fn group_by_slot(
    state: &State,
    workload: &Workload,
    count: u32,
) -> (Vec<Slot>, Vec<Arc<Alloc>>) {
    let mut slots: Vec<Slot> = (0..count)
        .map(|index| Slot {
            index,
            ..Slot::default()
        })
        .collect();
    let mut beyond = Vec::new();
    for alloc in state
        .allocs_of(&workload.key)
        .filter(|a| !a.has_ended() && !a.is_release_step())
    {
        let Some(slot) = slots.get_mut(alloc.index as usize) else {
            beyond.push(alloc.clone());
            continue;
        };
        let list = match alloc {
            alloc if !alloc.run => &mut slot.stopping,
            alloc if alloc.phase().is_terminal() || runs_after_stop_hook(alloc) => &mut slot.broken,
            alloc if alloc.draining_since.is_some() => &mut slot.draining,
            alloc if alloc.release == workload.release && !alloc.migrate => &mut slot.next,
            _ => &mut slot.current,
        };
        list.push(alloc.clone());
    }
    (slots, beyond)
}

impl Slot {
    pub fn stage(&self, state: &State, now: Timestamp, min_ready: Span) -> SlotStage {
        match find_reconnected(state, &self.next, now) {
            Reconnected::Stays(original) => {
                return SlotStage::Settled {
                    keep: original.clone(),
                };
            }
            Reconnected::NotYet(at) => {
                return SlotStage::Starting {
                    settles_at: Some(at),
                };
            }
            Reconnected::No => {}
        }
        let mut earliest_healthy = None;
        let mut is_starting = false;
        // Newest first, so that the replacement stays when a lost node returns.
        for alloc in self
            .next
            .iter()
            .rev()
            .filter(|a| is_node_reachable(state, a))
        {
            is_starting = true;
            if let Some(at) = healthy_at(state, alloc, now, min_ready) {
                if now >= at {
                    return SlotStage::Settled {
                        keep: alloc.clone(),
                    };
                }
                earliest_healthy =
                    Some(earliest_healthy.map_or(at, |earlier: Timestamp| earlier.min(at)));
            }
        }
        match (is_starting, self.current.is_empty()) {
            (true, _) => SlotStage::Starting {
                settles_at: earliest_healthy,
            },
            (false, false) => SlotStage::Old {
                serving: self
                    .current
                    .iter()
                    .any(|a| a.is_ready() && is_node_reachable(state, a)),
            },
            (false, true) => SlotStage::Empty {
                lost: !self.next.is_empty(),
            },
        }
    }

    /// Returns a ready replica of `release` that is marked for migration and has no replacement yet, and the time at
    /// which it has been ready for long enough.
    pub fn migrating_replica(
        &self,
        state: &State,
        release: &Release,
        now: Timestamp,
    ) -> Option<(&Arc<Alloc>, Timestamp)> {
        let candidates = self.current.iter().filter(|a| {
            self.next.is_empty() && a.release == release.number && is_node_reachable(state, a)
        });
        candidates
            .filter_map(|a| Some((a, healthy_at(state, a, now, release.spec.update.min_ready)?)))
            .min_by_key(|(_, at)| *at)
    }

    /// Counts the running allocations in excess of one.
    pub fn extra(&self, state: &State) -> u32 {
        let run = self
            .next
            .iter()
            .chain(&self.current)
            .filter(|a| is_node_reachable(state, a))
            .count() as u32;
        run.saturating_sub(1)
    }

    /// Returns all allocations that have not been asked to stop.
    pub fn should_run(&self) -> impl Iterator<Item = &Arc<Alloc>> {
        self.current
            .iter()
            .chain(&self.next)
            .chain(&self.broken)
            .chain(&self.draining)
    }

    /// Returns whether the slot has a ready replica on a reachable node.
    pub fn is_serving(&self, state: &State) -> bool {
        self.next
            .iter()
            .chain(&self.current)
            .any(|a| a.is_ready() && is_node_reachable(state, a))
    }
}

/// Returns whether the allocation has failed on its node and only its `after_stop` hook is still running.
pub(super) fn runs_after_stop_hook(alloc: &Alloc) -> bool {
    matches!(
        alloc.status.as_ref().and_then(|s| s.reason.as_ref()),
        Some(Reason::AfterStopRunning { .. })
    )
}

/// Returns when a ready allocation will have been ready for `min_ready`.
fn healthy_at(state: &State, alloc: &Alloc, now: Timestamp, min_ready: Span) -> Option<Timestamp> {
    let resized = state
        .release(&alloc.key, alloc.release)
        .is_none_or(|release| !alloc.awaits_limits(&release.spec));
    let since = alloc
        .status
        .as_ref()
        .filter(|_| resized && alloc.is_ready())?
        .ready_since?;
    Some(crate::future_timestamps::wait_ends_at(
        since, min_ready, now,
    ))
}
