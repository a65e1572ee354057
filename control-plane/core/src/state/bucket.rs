//! The cluster's bucket, and the backup policies that follow from it.
//!
//! ```text
//! setup ──► Active ──► Superseded      the bucket names another owner
//!             ▲
//!         Restoring, Testing           written into a restored state; a test never ends
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::artifact::Digest;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::{BackupPolicy, Consistency, RetentionPolicy, Schedule, WorkloadSpec};
use optimus_common::{RunId, Span, Timestamp};
use serde::{Deserialize, Serialize};

use super::{State, WrappedDataKey, is_exempt_from_backups};

/// The schedule of a workload that has none.
const HOURLY: &str = "0 * * * *";
const HOURLY_JITTER: Span = Span::secs(5 * 60);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterBucket {
    pub settings: BucketSettings,
    /// The time of the last setup.
    pub since: Timestamp,
    /// The creation time of the recovery key that opens [`BucketSettings::key_file`].
    pub key_created_at: Timestamp,
    pub mode: BucketMode,
    /// The time of the newest copy of the state since the last setup.
    pub saved_at: Option<Timestamp>,
    /// The error of the last upload.
    pub error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketSettings {
    pub to: String,
    /// Identifies this cluster in the bucket. The cluster's ID cannot, because a restore keeps it.
    pub owner: RunId,
    pub sealed_credentials: Vec<u8>,
    /// The age identity to which the state and the artifacts are encrypted. No agent receives it.
    pub sealed_identity: Vec<u8>,
    /// The same identity, encrypted with the recovery key.
    pub key_file: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BucketMode {
    Active,
    /// The cluster may replace `previous_owner` once its data is restored.
    Restoring {
        previous_owner: Option<RunId>,
    },
    Testing,
    Superseded,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketChange {
    Set {
        settings: Box<BucketSettings>,
        data_key: WrappedDataKey,
        /// The sealed data of the cluster's first recovery key.
        recovery_key: Option<Vec<u8>>,
        /// The creation time of the existing key that opens the key file.
        key_created_at: Option<Timestamp>,
    },
    /// Records what the leader has found in the bucket that was set up at `since`.
    Report {
        since: Timestamp,
        report: BucketReport,
    },
    /// Ends a restore, after the bucket has got its new owner.
    Activate,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketReport {
    Saved(Timestamp),
    Failed(String),
    Superseded,
}

/// Returns the policy that a workload has with the bucket `to`, or `None` if the bucket does not cover it. An existing
/// policy gets a secondary destination, because a change of the primary one would restart a database.
pub fn policy_with_bucket(spec: &WorkloadSpec, to: &str) -> Option<BackupPolicy> {
    if is_exempt_from_backups(spec) {
        return None;
    }
    let mut policy = match spec.backup.as_deref() {
        None if spec.placement.volumes.is_empty() => return None,
        None => BackupPolicy {
            to: Some(to.to_owned()),
            keep: RetentionPolicy {
                hourly: 24,
                ..RetentionPolicy::default()
            },
            ..BackupPolicy::default()
        },
        Some(own) => {
            let mut destinations = own.destinations();
            if destinations.any(|to| !BackupDestination::is_local(Some(to))) {
                return None;
            }
            let mut policy = own.clone();
            policy.secondary_destinations.push(to.to_owned());
            policy
        }
    };
    // Only the user may schedule a backup that stops the workload.
    if policy.consistency != Consistency::Stopped {
        policy.schedule.get_or_insert_with(|| Schedule {
            jitter: HOURLY_JITTER,
            ..Schedule::from_cron(HOURLY)
        });
    }
    Some(policy)
}

impl State {
    /// Sets the bucket. The recovery points in the previous one follow a change of its address if `is_same_data`, and
    /// are forgotten otherwise, because the cluster no longer has the credentials for them.
    pub fn replace_bucket(&mut self, bucket: ClusterBucket, is_same_data: bool) {
        let to = bucket.settings.to.clone();
        let previous = self.bucket.replace(Arc::new(bucket));
        self.index_completed_policies();
        let old = previous.map(|previous| previous.settings.to.clone());
        let Some(old) = old.filter(|old| *old != to) else {
            return;
        };
        let is_old = |at: &Option<String>| at.as_ref() == Some(&old);
        for (key, mut stored) in self.backups.clone() {
            let own = self
                .target_spec_of(&key)
                .and_then(|spec| spec.backup.clone());
            if own.is_some_and(|own| is_old(&own.to) || own.secondary_destinations.contains(&old)) {
                continue;
            }
            let row = Arc::make_mut(&mut stored);
            row.repositories.retain(|usage| !is_old(&usage.to));
            if is_same_data {
                let deleted = row.deleted.iter_mut().map(|deleted| &mut deleted.point);
                let points = row.points.iter_mut().chain(deleted);
                for point in points.filter(|point| is_old(&point.to)) {
                    Arc::make_mut(point).to = Some(to.clone());
                }
                for status in row.wal.iter_mut().filter(|status| is_old(&status.to)) {
                    status.to = Some(to.clone());
                }
            } else {
                row.points.retain(|point| !is_old(&point.to));
                row.deleted.retain(|deleted| !is_old(&deleted.point.to));
                row.wal.retain(|status| !is_old(&status.to));
            }
            self.backups.insert(key, stored);
        }
    }

    /// Returns whether the cluster is a restore from its bucket that must not start applications.
    pub fn is_restoring_from_bucket(&self) -> bool {
        self.bucket.as_ref().is_some_and(|bucket| {
            matches!(
                bucket.mode,
                BucketMode::Restoring { .. } | BucketMode::Testing
            )
        })
    }

    /// Returns whether `to` may belong to another cluster. That applies to all buckets, because a restored cluster
    /// continues in those of the workloads too.
    pub fn is_foreign_bucket(&self, to: &str) -> bool {
        (self.bucket.as_ref()).is_some_and(|bucket| bucket.mode != BucketMode::Active)
            && matches!(BackupDestination::parse(to), Ok(BackupDestination::S3(_)))
    }

    /// Returns whether the cluster has a recovery key that does not open the state in a bucket.
    pub fn bucket_lacks_recovery_key(&self) -> bool {
        let wrapped_for = self.bucket.as_ref().map(|bucket| bucket.key_created_at);
        (self.recovery_key.as_ref()).is_some_and(|key| Some(key.created_at) != wrapped_for)
    }

    /// Returns the artifact files that the bucket must have: those of the target and stable releases, and the templates.
    pub fn bucket_artifacts(&self) -> BTreeSet<Digest> {
        let releases = self.workloads.values().flat_map(|row| {
            let numbers = [Some(row.release), row.stable].into_iter().flatten();
            numbers.filter_map(|number| self.release(&row.key, number))
        });
        let has_file = |digest: &Digest| {
            (self.artifacts.get(digest)).is_some_and(|row| row.layers().is_empty())
        };
        let referenced = self.referenced_artifacts(releases);
        referenced.into_iter().filter(has_file).collect()
    }
}
