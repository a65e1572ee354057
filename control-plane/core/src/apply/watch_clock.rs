//! Counts the time for which a watched release has been ready, and records when it loses its readiness.

use std::collections::BTreeSet;

use super::*;
use crate::deployments::lapses::SOON;

impl Applier<'_> {
    /// Returns the watched workloads that have an allocation on a node.
    pub(super) fn watched_on(&self, node: NodeId) -> BTreeSet<WorkloadKey> {
        self.watched_among(self.state.allocs_on(node).map(|alloc| &alloc.key))
    }

    pub(super) fn watched_among<'k>(
        &self,
        keys: impl Iterator<Item = &'k WorkloadKey>,
    ) -> BTreeSet<WorkloadKey> {
        let verdicts = &self.state.verdicts;
        keys.filter(|key| verdicts.get(*key).is_some_and(|row| row.watch.is_some()))
            .cloned()
            .collect()
    }

    pub(super) fn update_watch_clocks(&mut self, keys: BTreeSet<WorkloadKey>) {
        for key in keys {
            if let Some(workload) = self.state.workload(&key).cloned() {
                self.update_watch_clock(&workload);
            }
        }
    }

    /// Runs the clock of a watch period only while its release has a ready replica on a node that is up.
    pub(super) fn update_watch_clock(&mut self, workload: &Workload) -> Option<()> {
        let key = &workload.key;
        let mut watch = self.state.verdicts.get(key)?.watch?;
        let is_wanted = !workload.stopped && workload.replicas > 0;
        let runs = is_wanted
            && self
                .state
                .are_equivalent(key, watch.release, workload.release)
            && self.has_ready_replica(key, watch.release);
        match (watch.running_since, runs) {
            (None, true) => watch.running_since = Some(self.at),
            (Some(_), false) => {
                watch.ran = watch.running_time(self.at);
                watch.running_since = None;
            }
            _ if !is_wanted && watch.lapsed_at.is_some() => watch.lapsed_at = None,
            _ => return None,
        }
        self.verdicts_mut(key)?.watch = Some(watch);
        Some(())
    }

    pub(super) fn has_ready_replica(&self, key: &WorkloadKey, release: u64) -> bool {
        self.state.allocs_of(key).any(|alloc| {
            alloc.run
                && alloc.is_ready()
                && !alloc.is_completed()
                && is_node_reachable(self.state, alloc)
                && self.state.are_equivalent(key, release, alloc.release)
        })
    }

    /// Handles a replica's change of status from `old` to `new`. Only that change tells a lapse from a slow start.
    pub(super) fn watch_readiness(
        &mut self,
        old: Option<&AllocStatus>,
        new: &AllocStatus,
    ) -> Option<()> {
        let alloc = self
            .state
            .allocs
            .get(&new.id)
            .filter(|alloc| alloc.run && !alloc.is_command())?
            .clone();
        let key = &alloc.key;
        let known = self
            .state
            .verdicts
            .get(key)?
            .watch
            .filter(|watch| self.state.are_equivalent(key, watch.release, alloc.release))?;
        let mut watch = known;
        match old.filter(|old| old.restarts == new.restarts && !new.ready) {
            None => watch.lapsed_at = None,
            Some(old) if matches!(new.reason, Some(Reason::NotReady { .. })) => {
                watch.has_lapsed_late |= self.at.since(old.ready_since?) >= SOON;
                if !self.has_ready_replica(key, watch.release) {
                    watch.lapsed_at = Some(self.at);
                    watch.reset_clock(self.at);
                }
            }
            Some(_) => {}
        }
        if watch != known {
            self.verdicts_mut(key)?.watch = Some(watch);
        }
        Some(())
    }
}
