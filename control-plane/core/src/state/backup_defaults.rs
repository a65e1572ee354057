//! Completes backup policies: data gets a schedule, and a copy off its host, unless it is exempt.

use std::sync::Arc;

use optimus_common::preview::PREVIEW_LABEL;
use optimus_common::spec::backup::NO_BACKUP_LABEL;
use optimus_common::spec::{BackupPolicy, Consistency, Schedule, WorkloadSpec};
use optimus_common::{Span, WorkloadKey};

use super::{Feature, State, VolumeKey, policy_with_bucket};

/// The schedule of a workload that has none, and that no bucket covers.
const DAILY: &str = "0 3 * * *";
const DAILY_JITTER: Span = Span::secs(3600);

/// Returns whether a workload is disposable, or has turned its backups off.
pub fn is_exempt_from_backups(spec: &WorkloadSpec) -> bool {
    let is_off = spec.database.is_some() || spec.labels.contains_key(NO_BACKUP_LABEL);
    spec.labels.contains_key(PREVIEW_LABEL) || (spec.backup.is_none() && is_off)
}

/// Returns the policy of a workload that no bucket covers, if it differs from its own.
fn daily_policy(spec: &WorkloadSpec, copy_to: Option<&String>) -> Option<BackupPolicy> {
    let own = spec.backup.as_deref();
    if is_exempt_from_backups(spec) || (own.is_none() && spec.placement.volumes.is_empty()) {
        return None;
    }
    let mut policy = own.cloned().unwrap_or_default();
    // Only the user may schedule a backup that stops the workload.
    if policy.consistency != Consistency::Stopped {
        policy.schedule.get_or_insert_with(|| Schedule {
            jitter: DAILY_JITTER,
            ..Schedule::from_cron(DAILY)
        });
    }
    if policy.destinations().next().is_none() {
        policy.secondary_destinations.extend(copy_to.cloned());
    }
    (own != Some(&policy)).then_some(policy)
}

impl State {
    /// Returns whether a volume is in use, and only by workloads without a policy that are exempt from backups.
    pub fn is_exempt_volume(&self, volume: &VolumeKey) -> bool {
        let users = self.volume_workloads(volume);
        let mut specs = users
            .filter_map(|user| self.target_spec_of(&user.key))
            .peekable();
        specs.peek().is_some()
            && specs.all(|spec| spec.backup.is_none() && is_exempt_from_backups(spec))
    }

    /// Returns whether the cluster's bucket gets the backups of a workload with this spec.
    pub fn is_covered_by_bucket(&self, spec: &WorkloadSpec) -> bool {
        self.bucket.is_some() && policy_with_bucket(spec, "").is_some()
    }

    /// Returns the policy that a workload has while `spec` is its target, if the defaults add anything to its own.
    pub fn completed_policy_for(
        &self,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
    ) -> Option<BackupPolicy> {
        let with_bucket =
            (self.bucket.as_ref()).and_then(|bucket| policy_with_bucket(spec, &bucket.settings.to));
        if with_bucket.is_some() || !self.supports(Feature::DefaultBackups) {
            return with_bucket;
        }
        daily_policy(
            spec,
            self.backups
                .get(key)
                .and_then(|row| row.default_copy.as_ref()),
        )
    }

    /// Returns [`Self::completed_policy_for`] the workload's target release.
    pub fn completed_policy(&self, key: &WorkloadKey) -> Option<&BackupPolicy> {
        self.indexes.completed_policies.get(key).map(Arc::as_ref)
    }

    /// Must be called whenever an input of [`Self::completed_policy`] changes.
    pub(crate) fn index_completed_policy(&mut self, key: &WorkloadKey) {
        let release = (self.workload(key)).and_then(|row| self.release(key, row.release));
        match release.and_then(|release| self.completed_policy_for(key, &release.spec)) {
            Some(policy) => (self.indexes.completed_policies).insert(key.clone(), Arc::new(policy)),
            None => self.indexes.completed_policies.remove(key),
        };
    }

    pub(crate) fn index_completed_policies(&mut self) {
        for key in self.workloads.clone().keys() {
            self.index_completed_policy(key);
        }
    }
}
