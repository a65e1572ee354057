//! Commits agents' status reports to the replicated state.
//!
//! Reports from all agents accumulate while the previous round's commands are in flight, and are then proposed
//! together, so that consensus can commit them in one write. Under load a round carries many reports; when idle, a
//! report is proposed immediately.
//!
//! The state bounds the queue: a status is dropped if its allocation does not belong to the reporting node, or if it is
//! not newer than the stored one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use optimus_common::backoff::Backoff;
use optimus_common::protocol::{AllocStatus, LAST_LINES_MAX, Report, STATUS_MAX, TEXT_MAX};
use optimus_common::{AllocId, NodeId};
use optimus_core::state::{ApplyResult, Command, Feature, State};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::Shared;

/// Maximum number of statuses per command. A failure carries up to 10 KiB of output.
const STATUSES_PER_COMMAND: usize = 128;
/// Maximum number of commands in flight.
const COMMANDS_IN_FLIGHT: usize = 256;
/// Maximum number of `unenforced` entries kept.
const UNENFORCED_MAX: usize = 32;
const RETRY_DELAY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

#[derive(Debug, Default, PartialEq)]
struct Pending {
    statuses: BTreeMap<AllocId, AllocStatus>,
    gone: BTreeSet<AllocId>,
}

impl Pending {
    /// Adds a status unless a newer one is already queued.
    fn add(&mut self, status: AllocStatus) {
        match self.statuses.get(&status.id) {
            Some(waiting) if waiting.seq >= status.seq => {}
            _ => {
                self.statuses.insert(status.id, status);
            }
        }
    }
}

/// Reports waiting to be proposed, by node.
#[derive(Default)]
pub struct ReportQueue {
    pending: Mutex<BTreeMap<NodeId, Pending>>,
    wake: Notify,
    has_started: AtomicBool,
}

impl ReportQueue {
    fn pending(&self) -> MutexGuard<'_, BTreeMap<NodeId, Pending>> {
        self.pending.lock()
    }

    /// Queues the parts of a report that belong to `node` and are newer than `state`.
    pub fn submit(&self, node: NodeId, report: Report, state: &State) {
        let Report {
            generation: _,
            statuses,
            gone,
        } = report;
        let mut updates = Vec::new();
        let mut foreign = 0u32;
        let mut malformed = 0u32;
        for blob in statuses {
            if blob.0.len() > STATUS_MAX {
                malformed += 1;
                continue;
            }
            let Ok(mut status) = blob.decode::<AllocStatus>() else {
                malformed += 1;
                continue;
            };
            if !state.supports(Feature::KillCauses) {
                status.downgrade_to_version_9();
            }
            status.image.take_if(|image| !image.is_valid());
            match state.allocs.get(&status.id) {
                Some(alloc) if alloc.node != node => foreign += 1,
                Some(alloc) if alloc.status.as_ref().is_some_and(|s| s.seq >= status.seq) => {}
                Some(_) => updates.push(truncate_status(status)),
                None if state.is_in_recovery_hold() => updates.push(truncate_status(status)),
                None => {} // the allocation was removed meanwhile
            }
        }
        let mut ended = Vec::new();
        for id in gone {
            match state.allocs.get(&id) {
                Some(alloc) if alloc.node != node => foreign += 1,
                Some(_) => ended.push(id),
                None => {}
            }
        }
        if foreign > 0 {
            tracing::warn!(%node, count = foreign, "an agent reported on allocations of other nodes; ignored");
        }
        if malformed > 0 {
            tracing::warn!(%node, count = malformed, "an agent sent malformed statuses; ignored");
        }
        if updates.is_empty() && ended.is_empty() {
            return;
        }
        let mut pending = self.pending();
        let waiting = pending.entry(node).or_default();
        updates.into_iter().for_each(|status| waiting.add(status));
        waiting.gone.extend(ended);
        drop(pending);
        self.wake.notify_one();
    }

    fn requeue(&self, node: NodeId, statuses: Vec<AllocStatus>, gone: Vec<AllocId>) {
        let mut pending = self.pending();
        let waiting = pending.entry(node).or_default();
        statuses.into_iter().for_each(|status| waiting.add(status));
        waiting.gone.extend(gone);
    }
}

/// Truncates a status to the protocol's limits, so that no status is dropped for its length.
fn truncate_status(mut status: AllocStatus) -> AllocStatus {
    status.last_lines.truncate(LAST_LINES_MAX);
    status.unenforced.truncate(UNENFORCED_MAX);
    for line in &mut status.last_lines {
        line.truncate(TEXT_MAX);
    }
    for text in &mut status.unenforced {
        text.truncate(text.floor_char_boundary(TEXT_MAX));
    }
    status
}

pub async fn run(shared: Arc<Shared>) {
    // After a restart of this loop, uncommitted reports are lost. Closing the sessions makes agents resend them.
    if shared.reports.has_started.swap(true, Ordering::Relaxed) {
        shared.sessions.close_all();
    }
    let mut retry = RETRY_DELAY.initial;
    loop {
        tokio::select! {
            () = shared.stop.cancelled() => return,
            () = shared.reports.wake.notified() => {}
        }
        let round = std::mem::take(&mut *shared.reports.pending());
        let commands = round.into_iter().flat_map(|(node, pending)| {
            split(pending)
                .map(move |batch| (node, batch))
                .collect::<Vec<_>>()
        });
        let shared = &shared;
        let mut results = futures_util::stream::iter(commands)
            .map(|(node, (statuses, gone))| async move {
                let command = Command::Report {
                    node,
                    statuses: statuses.clone(),
                    gone: gone.clone(),
                };
                match shared.store.propose(command).await {
                    Ok(ApplyResult::Refused(refusal)) => {
                        tracing::warn!(%node, %refusal, "report refused");
                        true
                    }
                    Ok(_) => true,
                    Err(error) => {
                        // If the session has ended, the agent resends everything in its next one.
                        if shared.sessions.get(node).is_some() {
                            tracing::debug!(%node, %error, "report not committed; trying again");
                            shared.reports.requeue(node, statuses, gone);
                        }
                        false
                    }
                }
            })
            .buffer_unordered(COMMANDS_IN_FLIGHT);
        let mut all_done = true;
        loop {
            tokio::select! {
                () = shared.stop.cancelled() => return,
                result = results.next() => match result {
                    Some(done) => all_done &= done,
                    None => break,
                },
            }
        }
        drop(results);
        if all_done {
            retry = RETRY_DELAY.initial;
        } else {
            shared.store.env.clock.sleep(retry).await;
            retry = RETRY_DELAY.next_delay(retry);
            shared.reports.wake.notify_one();
        }
    }
}

/// Splits the pending reports into batches of at most [`STATUSES_PER_COMMAND`].
fn split(pending: Pending) -> impl Iterator<Item = (Vec<AllocStatus>, Vec<AllocId>)> {
    let mut statuses = pending.statuses.into_values().peekable();
    let mut gone = pending.gone.into_iter().peekable();
    std::iter::from_fn(move || {
        if statuses.peek().is_none() && gone.peek().is_none() {
            return None;
        }
        let batch: Vec<_> = statuses.by_ref().take(STATUSES_PER_COMMAND).collect();
        // An allocation's removal must be sent with or after its last status.
        let ended: Vec<_> = if statuses.peek().is_none() {
            gone.by_ref().take(STATUSES_PER_COMMAND).collect()
        } else {
            Vec::new()
        };
        Some((batch, ended))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use optimus_common::protocol::{Blob, Phase};
    use optimus_common::{Name, Timestamp, WorkloadKey};
    use optimus_core::state::Alloc;

    #[test]
    fn only_newer_statuses_of_own_allocations_are_queued() {
        let name = |n: &str| Name::new(n).unwrap();
        let key = WorkloadKey {
            project: name("p"),
            environment: name("e"),
            workload: name("w"),
        };
        let mine = NodeId(uuid::Uuid::from_u128(1));
        let other = NodeId(uuid::Uuid::from_u128(2));
        let stored = status(10, 5);
        let alloc = Alloc {
            id: stored.id,
            key,
            index: 0,
            release: 1,
            node: mine,
            ports: vec![],
            devices: vec![],
            run: true,
            stop_reason: None,
            created_at: Timestamp(1),
            status: Some(Arc::new(stored.clone())),
            migrate: false,
            draining_since: None,
            unrouted_at: None,
            one_off: None,
        };
        let mut state = State::default();
        state.allocs.insert(alloc.id, Arc::new(alloc));
        let queued = |node, statuses: Vec<Blob>, gone: Vec<AllocId>| {
            let reports = ReportQueue::default();
            reports.submit(
                node,
                Report {
                    generation: 1,
                    statuses,
                    gone,
                },
                &state,
            );
            reports
                .pending
                .into_inner()
                .remove(&node)
                .map_or((0, 0), |p| (p.statuses.len(), p.gone.len()))
        };
        let newer = Blob::encode(&status(10, 6));
        assert_eq!(queued(mine, vec![newer.clone()], vec![stored.id]), (1, 1));
        assert_eq!(
            queued(other, vec![newer], vec![stored.id]),
            (0, 0),
            "a status from another node must be ignored"
        );
        assert_eq!(
            queued(mine, vec![Blob::encode(&stored)], vec![]),
            (0, 0),
            "an already stored status must be ignored"
        );
        assert_eq!(
            queued(
                mine,
                vec![Blob::encode(&status(11, 1))],
                vec![AllocId(uuid::Uuid::from_u128(11))]
            ),
            (0, 0),
            "unknown"
        );
        assert_eq!(
            queued(
                mine,
                vec![Blob(vec![0xc1]), Blob(vec![0; STATUS_MAX + 1])],
                vec![]
            ),
            (0, 0),
            "malformed"
        );
    }

    fn status(n: u128, seq: u64) -> AllocStatus {
        AllocStatus {
            id: AllocId(uuid::Uuid::from_u128(n)),
            seq,
            phase: Phase::Running,
            ready: true,
            ready_since: None,
            reason: None,
            restarts: 0,
            pid: None,
            started_at: None,
            last_exit: None,
            unenforced: vec![],
            last_lines: vec![],
            limits: None,
            volumes: vec![],
            child_oom_kills: None,
            uncovered_volumes: vec![],
            answer: None,
            killed_after: None,
            kept_data: false,
            full_host: None,
            image: None,
        }
    }

    #[test]
    fn the_newest_status_of_an_allocation_is_kept() {
        let mut pending = Pending::default();
        for (seq, kept) in [(2, 2), (1, 2), (3, 3)] {
            pending.add(status(1, seq));
            assert_eq!(pending.statuses.values().next().map(|s| s.seq), Some(kept));
        }
    }

    #[test]
    fn a_round_is_split_and_nothing_is_lost() {
        let mut pending = Pending::default();
        for n in 0..300 {
            pending.add(status(n, 1));
            pending.gone.insert(AllocId(uuid::Uuid::from_u128(n)));
        }
        let batches: Vec<_> = split(pending).collect();
        assert!(
            batches
                .iter()
                .all(|(s, g)| s.len() <= STATUSES_PER_COMMAND && g.len() <= STATUSES_PER_COMMAND)
        );
        assert_eq!(batches.iter().map(|(s, _)| s.len()).sum::<usize>(), 300);
        assert_eq!(batches.iter().map(|(_, g)| g.len()).sum::<usize>(), 300);
        assert!(split(Pending::default()).next().is_none());
    }

    #[test]
    fn long_texts_are_truncated_at_char_boundaries() {
        let mut long = status(1, 1);
        long.last_lines = vec!["é".repeat(TEXT_MAX).into(); LAST_LINES_MAX + 5];
        let cut = truncate_status(long);
        assert_eq!(cut.last_lines.len(), LAST_LINES_MAX);
        assert!(
            cut.last_lines
                .iter()
                .all(|line| (1..=TEXT_MAX).contains(&line.reveal().len()))
        );
    }
}
