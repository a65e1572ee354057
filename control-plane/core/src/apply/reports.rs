//! Applies agents' status reports and emits the resulting events.

use super::*;
use crate::future_timestamps::zero_if_future;

impl Applier<'_> {
    pub(super) fn report(
        &mut self,
        node: NodeId,
        statuses: Vec<AllocStatus>,
        gone: Vec<AllocId>,
    ) -> ApplyResult {
        let reported = statuses
            .iter()
            .filter_map(|status| self.state.allocs.get(&status.id));
        let watched = self.watched_among(reported.map(|alloc| &alloc.key));
        let mut changed = false;
        for status in statuses {
            changed |= self.update_status(node, status);
        }
        for id in gone {
            // The agent has no record of the allocation, so treat it as stopped regardless of its last status.
            let Some(alloc) = self
                .state
                .allocs
                .get(&id)
                .filter(|a| a.node == node && !a.run && !a.phase().is_terminal())
            else {
                continue;
            };
            let seq = alloc.status.as_ref().map_or(0, |s| s.seq);
            let mut status = alloc
                .status
                .as_ref()
                .map_or_else(|| AllocStatus::unknown(id), |s| AllocStatus::clone(s));
            status.seq = seq + 1;
            status.phase = Phase::Stopped;
            status.ready = false;
            status.pid = None;
            changed |= self.update_status(node, status);
        }
        if changed {
            self.update_watch_clocks(watched);
            self.done()
        } else {
            self.unchanged()
        }
    }

    /// Records an allocation that a restored cluster does not know, for the operator who resumes the cluster.
    fn track_unknown_alloc(&mut self, node: NodeId, status: &AllocStatus) -> bool {
        let Some(rest) = self
            .state
            .cluster
            .as_mut()
            .and_then(|cluster| cluster.recovery_hold.as_mut())
        else {
            return false;
        };
        let entry = (node, status.id);
        if status.phase.is_terminal() {
            rest.unknown_allocs.remove(&entry)
        } else {
            rest.unknown_allocs.len() < UNKNOWN_ALLOCS_MAX && rest.unknown_allocs.insert(entry)
        }
    }

    fn update_status(&mut self, node: NodeId, mut new: AllocStatus) -> bool {
        let Some(alloc) = self
            .state
            .allocs
            .get(&new.id)
            .filter(|a| a.node == node || is_injected("report-for-wrong-node"))
        else {
            return !self.state.allocs.contains_key(&new.id)
                && self.track_unknown_alloc(node, &new);
        };
        let old = alloc.status.clone();
        if old.as_ref().is_some_and(|o| o.seq >= new.seq) {
            return false;
        }
        // An older server does not know this field, and all servers must store the same status.
        new.child_oom_kills = new
            .child_oom_kills
            .filter(|_| self.state.had(Feature::EventRepeats));
        new.uncovered_volumes
            .retain(|_| self.state.had(Feature::Compose));
        if !self.state.supports(Feature::KillCauses) {
            new.downgrade_to_version_9();
        }
        new.ready_since = new
            .ready
            .then(|| ready_since(old.as_deref(), &new, self.at));
        let subject = alloc.subject();
        let slot = (alloc.key.clone(), alloc.index);
        let release = alloc.release;
        let was_ready = alloc.is_ready();
        let is_one_off = alloc.is_one_off();
        let routable = alloc.run && crate::endpoints::has_ports(self.state, alloc);
        self.record_image(&slot.0, release, node, new.image.take());
        self.watch_pull(&slot.0, release, old.as_deref(), &new);
        if new.answer.is_some()
            && new.answer != old.as_ref().and_then(|old| old.answer)
            && let Some(record) = self.record_mut(&slot.0, release)
        {
            record.answer = new.answer;
        }
        let new = Arc::new(new);
        self.state
            .change_alloc(new.id, |alloc| alloc.status = Some(new.clone()));
        self.confirm_pinned_node(new.id);
        if routable && was_ready != (new.ready && new.phase == Phase::Running) {
            self.bump_endpoints(&slot.0);
        }
        if new.ready && !was_ready && !is_one_off {
            self.record_first_format(&slot.0, release);
        }
        if new.ready
            && let Some(slot_failures) = self.state.failures.remove(&slot)
        {
            // A ready replica of the previous release does not clear the failures of the new one.
            let is_target = self
                .state
                .workloads
                .get(&slot.0)
                .is_none_or(|w| w.release == release);
            if let Some(remaining) = slot_failures.without(release).filter(|_| !is_target) {
                self.state.failures.insert(slot, remaining);
            }
        }
        if let (Phase::Failed, Some(Reason::PortTaken { port, .. })) = (new.phase, &new.reason) {
            self.block_port(node, *port);
        }
        // The client of a one-off command sees its result, which says nothing about the workload.
        if !is_one_off {
            self.status_events(&subject, old.as_deref(), &new);
            self.watch_readiness(old.as_deref(), &new);
            self.watch_release(old.as_deref(), &new);
        }
        true
    }

    /// Blocks a port on a node for a while. The next allocation uses another port, so it can start immediately.
    fn block_port(&mut self, node: NodeId, port: u16) {
        let (at, Some(node)) = (self.at, self.state.nodes.get_mut(&node)) else {
            return;
        };
        let node = Arc::make_mut(node);
        retain(&mut node.blocked_ports, |_, until| {
            zero_if_future(*until, at + PORT_BLOCKED_FOR) > at
        });
        node.blocked_ports.insert(port, at + PORT_BLOCKED_FOR);
    }

    fn status_events(&mut self, subject: &str, old: Option<&AllocStatus>, new: &AllocStatus) {
        let old_phase = old.map_or(Phase::Pending, |o| o.phase);
        let was_ready = old.is_some_and(|o| o.ready);
        // An allocation in its `after_stop` hook has ended for good. Its event is emitted when the hook finishes.
        let has_ended = new.phase == Phase::Stopped
            || matches!(new.reason, Some(Reason::AfterStopRunning { .. }));
        if new.last_exit.is_some()
            && new.last_exit != old.and_then(|o| o.last_exit.clone())
            && !has_ended
        {
            let reason = new.reason.as_ref().map(|r| match r {
                Reason::CrashLoop { last, .. } => Reason::clone(last),
                other => other.clone(),
            });
            let exit = new.last_exit.clone().map(|exit| match exit.oom {
                Some(oom) => Reason::OutOfMemory { exit, oom },
                None => Reason::Exited { exit },
            });
            let reason = reason
                .filter(|r| !matches!(r, Reason::Starting | Reason::NotReady { .. }))
                .or(exit);
            self.replica_event(
                new.id,
                EventKind::ReplicaExited,
                subject,
                EventDetail::ReplicaExited,
                reason,
            );
        }
        let is_ending = has_ended || new.phase == Phase::Stopping;
        if new.kept_data && !old.is_some_and(|old| old.kept_data) && !is_ending {
            self.event(
                EventKind::ReplicaUpdated,
                subject,
                EventDetail::DataKept,
                None,
            );
        }
        if new.started_at.is_some() && new.started_at != old.and_then(|o| o.started_at) {
            self.replica_event(
                new.id,
                EventKind::ReplicaStarted,
                subject,
                EventDetail::ReplicaStarted {
                    pid: new.pid.unwrap_or(0),
                },
                None,
            );
        }
        if new.ready && !was_ready {
            self.replica_event(
                new.id,
                EventKind::ReplicaReady,
                subject,
                EventDetail::ReplicaReady,
                None,
            );
        }
        let known_kills = old
            .filter(|old| old.started_at == new.started_at)
            .and_then(|old| old.child_oom_kills)
            .unwrap_or(0);
        if let Some(kills) = new
            .child_oom_kills
            .filter(|kills| *kills > known_kills && new.started_at.is_some())
        {
            let kills = kills - known_kills;
            let detail = match &new.full_host {
                Some(host) => EventDetail::HostOomKill {
                    kills,
                    host: host.clone(),
                },
                None => EventDetail::ChildOomKill {
                    kills,
                    limit: new.limits.map(|limits| limits.memory_limit),
                },
            };
            self.replica_event(new.id, EventKind::ReplicaOomKill, subject, detail, None);
        }
        if was_ready && !new.ready && new.phase == Phase::Running {
            self.replica_event(
                new.id,
                EventKind::ReplicaNotReady,
                subject,
                EventDetail::ReplicaNotReady,
                new.reason.clone(),
            );
        }
        if new.phase != old_phase {
            match new.phase {
                Phase::Stopped => self.replica_event(
                    new.id,
                    EventKind::ReplicaStopped,
                    subject,
                    (new.killed_after).map_or(EventDetail::ReplicaStopped, |grace| {
                        EventDetail::ReplicaKilled { grace }
                    }),
                    None,
                ),
                Phase::Failed => self.replica_event(
                    new.id,
                    EventKind::ReplicaFailed,
                    subject,
                    EventDetail::ReplicaFailed,
                    new.reason.clone(),
                ),
                // A start that failed before creating a process has no exit to report.
                Phase::Backoff if new.last_exit == old.and_then(|o| o.last_exit.clone()) => {
                    self.replica_event(
                        new.id,
                        EventKind::ReplicaExited,
                        subject,
                        EventDetail::ReplicaBackoff,
                        new.reason.clone(),
                    );
                }
                _ => {}
            }
        }
    }
}

/// Returns since when an allocation has been ready. Uses the Raft log's clock, because agents' clocks may be wrong.
fn ready_since(old: Option<&AllocStatus>, new: &AllocStatus, at: Timestamp) -> Timestamp {
    let same_run = |old: &&AllocStatus| {
        old.ready && old.restarts == new.restarts && old.started_at == new.started_at
    };
    old.filter(same_run)
        .and_then(|old| old.ready_since)
        .unwrap_or(at)
}
