//! Decides when a failed backup is repeated.

use optimus_common::backoff::Backoff;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::{Consistency, MissedRunPolicy};
use optimus_common::{Span, Timestamp, WorkloadKey};

use super::{policy, zero_if_future};
use crate::state::{BackupPhase, BackupRow, BackupRun, BackupTask, SecretKey, State, Trigger};

/// Delay after a scheduled backup has failed. It doubles with each further failure.
const RETRY_DELAY: Backoff = Backoff::new(
    Span::secs(60).as_duration(),
    Span::secs(4 * 3600).as_duration(),
);

/// Returns when to repeat a scheduled backup that has failed. Only the schedule or a user may stop a workload, and a
/// schedule that skips missed backups allows no other times.
pub fn retry_due(
    state: &State,
    key: &WorkloadKey,
    row: &BackupRow,
    now: Timestamp,
) -> Option<Timestamp> {
    let (_, policy) = policy(state, key)?;
    let schedule = policy.schedule.as_ref()?;
    if policy.consistency == Consistency::Stopped || schedule.missed == MissedRunPolicy::Skip {
        return None;
    }
    let backups = row
        .runs
        .iter()
        .rev()
        .filter(|run| run.task == BackupTask::Backup);
    let failures: Vec<_> = backups
        .take_while(|run| run.phase == BackupPhase::Failed)
        .collect();
    let last = failures.first()?;
    let scheduled = failures
        .iter()
        .filter(|run| run.trigger == Trigger::Schedule);
    let retries = u32::try_from(scheduled.count()).ok()?.checked_sub(1)?;
    if has_new_credentials(state, key, policy.to.as_deref(), last, now) {
        return Some(now);
    }
    Some(zero_if_future(last.since, now) + Span::from(RETRY_DELAY.delay(retries)))
}

/// Returns whether a credential of the bucket `to` was set after `run` was requested.
pub(super) fn has_new_credentials(
    state: &State,
    key: &WorkloadKey,
    to: Option<&str>,
    run: &BackupRun,
    now: Timestamp,
) -> bool {
    let Some(Ok(BackupDestination::S3(bucket))) = to.map(BackupDestination::parse) else {
        return false;
    };
    bucket.secret_names().iter().any(|name| {
        let secret = state.secrets.get(&SecretKey::for_workload(key, name));
        let newest = secret.and_then(|secret| secret.versions.last());
        newest
            .is_some_and(|version| version.created_at > run.created_at && version.created_at <= now)
    })
}
