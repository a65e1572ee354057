//! Status updates waiting to be sent to the control plane.
//!
//! Workers publish the status of their allocation. Only the latest of each is kept, so the backlog is bounded by the
//! number of allocations however long the servers are unreachable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use optimus_common::AllocId;
use optimus_common::protocol::{ALLOCS_PER_NODE_MAX, AllocStatus, Blob, Report};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of removed allocations repeated in a full report. The oldest are dropped.
const GONE_MAX: usize = ALLOCS_PER_NODE_MAX;

#[derive(Default)]
struct Inner {
    generation: u64,
    statuses: BTreeMap<AllocId, AllocStatus>,
    changed: BTreeSet<AllocId>,
    gone: VecDeque<AllocId>,
    gone_unreported: Vec<AllocId>,
    /// Higher than every sequence number of a forgotten allocation. A cluster that is restored from an export can
    /// request such an allocation again, and ignores its statuses unless they are newer than the exported one.
    seq_floor: u64,
}

/// The latest status of every allocation, and which changes are still unreported.
#[derive(Default)]
pub struct Reports {
    inner: Mutex<Inner>,
    wake: Notify,
    /// High part of status sequence numbers.
    epoch: u64,
}

impl Reports {
    /// `epoch` must be higher than that of every previous agent on this node.
    pub fn new(epoch: u64) -> Self {
        Reports {
            epoch,
            ..Reports::default()
        }
    }

    /// Publishes a status if it differs from the last one, and assigns its sequence number. Returns whether it changed.
    pub fn publish(&self, status: &mut AllocStatus) -> bool {
        let mut inner = self.inner.lock();
        let before = inner.statuses.get(&status.id);
        if before.is_some_and(|b| {
            AllocStatus {
                seq: status.seq,
                ..b.clone()
            } == *status
        }) {
            return false;
        }
        // Sequence numbers start above all those of the previous agent: epochs are milliseconds, and no status changes
        // 4096 times per millisecond. They stay below 2^53, the limit for JSON readers, until 2039.
        let floor = (self.epoch << 12).max(inner.seq_floor);
        status.seq = before.map_or(floor, |b| b.seq + 1);
        inner.changed.insert(status.id);
        inner.statuses.insert(status.id, status.clone());
        drop(inner);
        self.wake.notify_one();
        true
    }

    pub fn status(&self, alloc: AllocId) -> Option<AllocStatus> {
        self.inner.lock().statuses.get(&alloc).cloned()
    }

    /// Marks an allocation as gone: stopped, cleaned up and no longer desired.
    pub fn forget(&self, alloc: AllocId) {
        let mut inner = self.inner.lock();
        if let Some(last) = inner.statuses.remove(&alloc) {
            inner.seq_floor = inner.seq_floor.max(last.seq + 1);
        }
        inner.changed.remove(&alloc);
        inner.gone_unreported.push(alloc);
        inner.gone.push_back(alloc);
        if inner.gone.len() > GONE_MAX {
            inner.gone.pop_front();
        }
        let surplus = inner.gone_unreported.len().saturating_sub(GONE_MAX);
        inner.gone_unreported.drain(..surplus);
        drop(inner);
        self.wake.notify_one();
    }

    /// Sets the generation of the desired set that reports refer to.
    pub fn set_generation(&self, generation: u64) {
        self.inner.lock().generation = generation;
    }

    /// Returns a report of all statuses and clears the pending changes.
    pub fn full(&self) -> Report {
        let mut inner = self.inner.lock();
        inner.changed.clear();
        inner.gone_unreported.clear();
        Report {
            generation: inner.generation,
            statuses: inner.statuses.values().map(Blob::encode).collect(),
            gone: inner.gone.iter().copied().collect(),
        }
    }

    /// Waits for changes and returns them. Cancel-safe.
    pub async fn next(&self) -> Report {
        loop {
            let woken = self.wake.notified();
            if let Some(report) = self.take() {
                return report;
            }
            woken.await;
        }
    }

    fn take(&self) -> Option<Report> {
        let mut inner = self.inner.lock();
        let Inner {
            generation,
            statuses,
            changed,
            gone_unreported: unreported_gone,
            gone: _,
            seq_floor: _,
        } = &mut *inner;
        if changed.is_empty() && unreported_gone.is_empty() {
            return None;
        }
        let statuses = std::mem::take(changed)
            .iter()
            .filter_map(|id| statuses.get(id))
            .map(Blob::encode)
            .collect();
        Some(Report {
            generation: *generation,
            statuses,
            gone: std::mem::take(unreported_gone),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::protocol::Phase;

    use super::*;

    fn status(n: u128, phase: Phase) -> AllocStatus {
        AllocStatus {
            phase,
            ..AllocStatus::unknown(AllocId(uuid::Uuid::from_u128(n)))
        }
    }

    #[tokio::test]
    async fn only_latest_status_is_queued_and_sequence_numbers_grow() {
        let reports = Reports::new(3);
        assert!(reports.publish(&mut status(1, Phase::Starting)));
        assert!(reports.publish(&mut status(2, Phase::Starting)));
        assert!(reports.publish(&mut status(1, Phase::Running)));
        assert!(
            !reports.publish(&mut status(1, Phase::Running)),
            "an unchanged status must not be published"
        );
        let report = reports.next().await;
        let got: Vec<AllocStatus> = report
            .statuses
            .iter()
            .map(|b| b.decode().unwrap())
            .collect();
        assert_eq!(
            got.iter().map(|s| s.phase).collect::<Vec<_>>(),
            [Phase::Running, Phase::Starting]
        );
        assert_eq!(got[0].seq, (3 << 12) + 1);
        assert!(reports.take().is_none());
        reports.forget(got[1].id);
        assert_eq!(reports.next().await.gone, [got[1].id]);
        let full = reports.full();
        assert_eq!((full.statuses.len(), full.gone.len()), (1, 1));
    }

    #[test]
    fn sequence_numbers_keep_growing_when_a_forgotten_allocation_returns() {
        let reports = Reports::new(3);
        let mut stopped = status(1, Phase::Stopped);
        let mut returned = status(1, Phase::Starting);
        reports.publish(&mut status(1, Phase::Running));
        reports.publish(&mut stopped);
        reports.forget(stopped.id);
        reports.publish(&mut returned);
        assert!(
            returned.seq > stopped.seq,
            "{} after {}",
            returned.seq,
            stopped.seq
        );
    }

    #[tokio::test]
    async fn a_cancelled_wait_loses_nothing() {
        let reports = Reports::new(1);
        let waited =
            tokio::time::timeout(std::time::Duration::from_millis(5), reports.next()).await;
        assert!(waited.is_err());
        reports.publish(&mut status(1, Phase::Running));
        assert_eq!(reports.next().await.statuses.len(), 1);
    }
}
