//! Makes room on a server's full disk: unused artifacts go first, and then the oldest releases with theirs.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::Bytes;
use optimus_common::artifact::Digest;

use super::*;
use crate::deployments::restore::Kept;
use crate::deployments::rollback;

impl Applier<'_> {
    pub(super) fn evict(&mut self, bytes: Bytes) -> ApplyResult {
        let protected = self.protected_releases();
        let (kept, old): (Vec<_>, Vec<_>) = (self.state.releases.values())
            .partition(|release| protected.contains(&(release.key.clone(), release.number)));
        let needed = self.state.referenced_artifacts(kept.into_iter());
        let mut last_released: BTreeMap<Digest, Timestamp> = BTreeMap::new();
        for release in &old {
            for digest in self.state.artifacts_of(release) {
                let at = last_released.entry(digest).or_insert(release.created_at);
                *at = release.created_at.max(*at);
            }
        }
        let mut candidates: Vec<_> = (self.state.artifacts.iter())
            .map(|(digest, row)| (last_released.get(digest).copied(), row, *digest))
            .filter(|(released, row, digest)| {
                !needed.contains(digest) && !self.is_about_to_be_used(row, *released)
            })
            .collect();
        candidates.sort_by_key(|(released, row, digest)| (*released, row.used_at, *digest));
        let sizes = candidates
            .iter()
            .map(|(_, row, digest)| (*digest, row.own_size().0));
        let Some(dropped) = select(sizes, bytes.0) else {
            return self.unchanged();
        };
        let mut incomplete: BTreeMap<WorkloadKey, Vec<u64>> = BTreeMap::new();
        for release in old {
            if (self.state.artifacts_of(release)).any(|digest| dropped.contains(&digest)) {
                incomplete
                    .entry(release.key.clone())
                    .or_default()
                    .push(release.number);
            }
        }
        for (key, numbers) in incomplete {
            self.evict_releases(&key, &numbers);
        }
        self.drop_artifacts(&dropped);
        self.done()
    }

    /// Removes releases, and the records of their replicas, which have all ended.
    fn evict_releases(&mut self, key: &WorkloadKey, numbers: &[u64]) {
        let allocs = self
            .state
            .all_allocs_of(key)
            .filter(|alloc| numbers.contains(&alloc.release));
        for id in allocs.map(|alloc| alloc.id).collect::<Vec<_>>() {
            self.state.remove_alloc(id);
        }
        for number in numbers {
            self.drop_release(key, *number);
        }
        let numbers: Vec<String> = numbers.iter().map(u64::to_string).collect();
        let text = format!(
            "a server's disk is full, so these releases were removed: {}",
            numbers.join(", ")
        );
        self.event(
            EventKind::Build,
            &key.to_string(),
            EventDetail::Text(text),
            None,
        );
    }

    /// Returns the releases that are in use, or that any kind of rollback would return to.
    fn protected_releases(&self) -> BTreeSet<(WorkloadKey, u64)> {
        let mut protected = BTreeSet::new();
        for workload in self.state.workloads.values() {
            let key = &workload.key;
            let mut numbers = self.releases_in_use(key, workload.release, workload.stable);
            for kept in [Kept::Protection, Kept::Settings] {
                numbers.extend(rollback::previous_release(self.state, workload, kept).ok());
            }
            numbers.extend(self.state.pending_rollbacks.get(key).map(|row| row.to));
            numbers.extend(self.state.live_runs(key).map(|run| run.release));
            let deploy = rollback::plan_deploy(self.state, workload, false);
            numbers.extend(deploy.to);
            protected.extend(numbers.into_iter().map(|number| (key.clone(), number)));
            let others = deploy.others.into_iter();
            protected.extend(others.filter_map(|it| Some((it.key, it.target.ok()?))));
        }
        protected
    }

    /// Whether an artifact is the output of an unfinished build, or was uploaded recently and not released since.
    fn is_about_to_be_used(&self, artifact: &Artifact, released: Option<Timestamp>) -> bool {
        match &artifact.provenance {
            Some(built) => self.state.builds.values().any(|build| {
                !build.phase.is_final()
                    && build.source == built.source
                    && build.digest == built.plan
            }),
            None => {
                released < Some(artifact.used_at)
                    && self.at.since(artifact.used_at) < UNREFERENCED_MIN_AGE
            }
        }
    }
}

/// Selects the first artifacts that total `bytes`, without those that a large one makes unnecessary.
fn select(sizes: impl Iterator<Item = (Digest, u64)>, bytes: u64) -> Option<BTreeSet<Digest>> {
    let mut total = 0;
    let mut selected = Vec::new();
    for (digest, size) in sizes.filter(|(_, size)| *size > 0) {
        if total < bytes {
            total += size;
            selected.push((digest, size));
        }
    }
    let mut surplus = total.checked_sub(bytes).filter(|_| total > 0)?;
    let is_necessary = |(_, size): &(Digest, u64)| {
        let left = surplus.checked_sub(*size);
        surplus = left.unwrap_or(surplus);
        left.is_none()
    };
    Some(
        selected
            .into_iter()
            .rev()
            .filter(is_necessary)
            .map(|(digest, _)| digest)
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_artifacts_stay_if_a_large_one_has_to_go_anyway() {
        let selected = |bytes| {
            let sizes = [(1, 1), (2, 1), (3, 30), (4, 30)].map(|(n, size)| (Digest([n; 32]), size));
            let digests = select(sizes.into_iter(), bytes)?;
            Some(digests.iter().map(|digest| digest.0[0]).collect::<Vec<_>>())
        };
        assert_eq!(selected(2), Some(vec![1, 2]));
        assert_eq!(selected(20), Some(vec![3]));
        assert_eq!(selected(31), Some(vec![1, 3]));
        assert_eq!(selected(63), None);
    }
}
