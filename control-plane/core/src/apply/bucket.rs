//! Applies changes to the cluster's bucket.

use optimus_common::model::volumes::VolumeMovePhase;
use optimus_common::spec::backup::destination::BackupDestination;

use super::*;

impl Applier<'_> {
    pub(super) fn change_bucket(&mut self, change: BucketChange) -> ApplyResult {
        let current = self.state.bucket.as_deref().cloned();
        match (change, current) {
            (
                BucketChange::Set {
                    settings,
                    data_key,
                    recovery_key,
                    key_created_at,
                },
                current,
            ) => {
                let scope = SecretScope::cluster();
                if recovery_key.is_some() && self.state.recovery_key.is_some() {
                    // Another request has created a key meanwhile.
                    return ApplyResult::Refused(CommandError::DataKeyChanged(scope));
                }
                if let Err(refused) = self.ensure_data_key(&scope, data_key.clone()) {
                    return refused;
                }
                if let Some(sealed) = recovery_key
                    && let refused @ ApplyResult::Refused(_) =
                        self.set_backup_key(None, sealed, data_key, false)
                {
                    return refused;
                }
                self.set_bucket(*settings, key_created_at.unwrap_or(self.at), current)
            }
            (BucketChange::Report { since, report }, Some(bucket))
                if bucket.since == since && bucket.mode == BucketMode::Active =>
            {
                self.record_bucket_report(bucket, report)
            }
            (BucketChange::Activate, Some(bucket))
                if matches!(bucket.mode, BucketMode::Restoring { .. }) =>
            {
                self.activate_bucket(bucket)
            }
            _ => self.unchanged(),
        }
    }

    fn set_bucket(
        &mut self,
        settings: BucketSettings,
        key_created_at: Timestamp,
        current: Option<ClusterBucket>,
    ) -> ApplyResult {
        let is_same_data = current.as_ref().is_some_and(|current| {
            BackupDestination::is_same_repository(&current.settings.to, &settings.to)
        });
        let mode = match current.map(|current| current.mode) {
            None | Some(BucketMode::Superseded) => BucketMode::Active,
            Some(mode) => mode,
        };
        let name = BackupDestination::short(&settings.to);
        self.bucket_event(format!("the cluster is backed up to {name}"));
        let bucket = ClusterBucket {
            settings,
            since: self.at,
            key_created_at,
            mode,
            saved_at: None,
            error: None,
        };
        let before = self.state.clone();
        self.state.replace_bucket(bucket, is_same_data);
        self.follow_backup_defaults(&before);
        self.done()
    }

    /// Updates all policies after the defaults have changed, and makes the leader evaluate the schedules that are new.
    pub(super) fn follow_backup_defaults(&mut self, before: &State) {
        let schedule = |state: &State, key| {
            state
                .completed_policy(key)
                .map(|policy| policy.schedule.clone())
        };
        for key in before.workloads.keys() {
            self.schedule_default_backups(key);
            let (old, new) = (schedule(before, key), schedule(self.state, key));
            if let Some(row) = self.state.backups.get_mut(key)
                && new.is_some()
                && (row.next.is_none() || (old.is_some() && old != new))
            {
                Arc::make_mut(row).armed_release = 0;
            }
        }
    }

    fn record_bucket_report(
        &mut self,
        mut bucket: ClusterBucket,
        report: BucketReport,
    ) -> ApplyResult {
        match report {
            BucketReport::Saved(at) => {
                bucket.saved_at = Some(at);
                bucket.error = None;
            }
            BucketReport::Failed(error) => {
                bucket.error = Some(error.chars().take(BACKUP_MESSAGE_MAX).collect());
            }
            BucketReport::Superseded => {
                bucket.mode = BucketMode::Superseded;
                bucket.error = None;
                let name = BackupDestination::short(&bucket.settings.to);
                self.bucket_event(format!("another cluster has taken over {name}"));
            }
        }
        self.state.bucket = Some(Arc::new(bucket));
        self.done()
    }

    fn activate_bucket(&mut self, bucket: ClusterBucket) -> ApplyResult {
        let name = BackupDestination::short(&bucket.settings.to);
        self.bucket_event(format!(
            "the cluster was restored from {name}, and now owns it"
        ));
        self.state.bucket = Some(Arc::new(ClusterBucket {
            mode: BucketMode::Active,
            ..bucket
        }));
        // The workloads on the restored volumes could not start until now.
        for (key, mut row) in self.state.volume_moves.clone() {
            if row.phase == VolumeMovePhase::Starting {
                Arc::make_mut(&mut row).since = self.at;
                self.state.volume_moves.insert(key, row);
            }
        }
        self.done()
    }

    /// Updates a workload's policy, and creates its backup row if a default applies to it, so that its schedule is evaluated.
    pub(super) fn schedule_default_backups(&mut self, key: &WorkloadKey) {
        self.state.index_completed_policy(key);
        let is_removed = self.state.workload(key).is_none_or(|row| row.removing);
        if is_removed
            || self.state.completed_policy(key).is_none()
            || self.state.backups.contains_key(key)
        {
            return;
        }
        let row = BackupRow {
            created_index: self.index,
            ..BackupRow::default()
        };
        self.state.backups.insert(key.clone(), Arc::new(row));
    }

    fn bucket_event(&mut self, text: String) {
        self.event(EventKind::Backup, "cluster", EventDetail::Text(text), None);
    }
}
