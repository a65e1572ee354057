//! The backup before an update. Another image may migrate a volume's data so that the old one cannot read it.

use optimus_common::backup::Finding;
use optimus_common::preview::PREVIEW_LABEL;
use optimus_common::spec::backup::NO_BACKUP_LABEL;
use optimus_common::{Reason, RunId, WorkloadKey};

use crate::backups;
use crate::stack_updates::has_data;
use crate::state::{BackupPhase, BackupTask, Deployment, Release, State, Workload};

/// What the backups of a change mean for one of its held deployments.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    Proceed,
    /// A backup has not been requested yet.
    Request,
    /// The backup of this workload has not ended.
    Wait(WorkloadKey),
    Stop(Reason),
}

/// Returns the workloads to back up before `new` starts. An image of a stack may also migrate the data of the stack's
/// database, so that is backed up too.
pub(crate) fn needed_for(state: &State, new: &Release) -> Vec<WorkloadKey> {
    let key = &new.key;
    let Some(old) = (state.workload(key)).and_then(|row| state.release(key, row.stable?)) else {
        return vec![];
    };
    let Some((before, after)) = old.spec.container().zip(new.spec.container()) else {
        return vec![];
    };
    let has_moved =
        old.spec.image_tag() == new.spec.image_tag() && old.spec.has_other_image_than(&new.spec);
    let is_other_image = match new.spec.build {
        Some(_) => old.spec.artifact != new.spec.artifact,
        None => has_moved || before.image != after.image,
    };
    if !is_other_image
        || new.spec.labels.contains_key(PREVIEW_LABEL)
        || new.spec.labels.contains_key(NO_BACKUP_LABEL)
    {
        return vec![];
    }
    let is_in_stack = new.spec.build.is_none() && (has_moved || new.is_from_compose);
    // A node that is down must not hold up the update of a workload elsewhere.
    let is_reachable = |row: &Workload| {
        state
            .allocs_of(&row.key)
            .all(|alloc| state.is_node_up(alloc.node))
    };
    let is_concerned = |row: &Workload| row.key == *key || (is_in_stack && is_reachable(row));
    (state.workloads_in(&key.project, &key.environment))
        .filter(|row| is_concerned(row) && can_be_backed_up(state, row))
        .map(|row| row.key.clone())
        .collect()
}

fn can_be_backed_up(state: &State, row: &Workload) -> bool {
    let key = &row.key;
    let Some(spec) = state
        .target_spec_of(key)
        .filter(|_| row.stable.is_some() && !row.removing)
    else {
        return false;
    };
    let has_policy = backups::policy(state, key).is_some();
    // A managed database has a policy unless its file turns that off.
    let is_exempt =
        spec.labels.contains_key(NO_BACKUP_LABEL) || (spec.database.is_some() && !has_policy);
    let (volumes, directories) = backups::backup_sources(state, key, &BackupTask::Backup);
    let has_sources =
        !volumes.is_empty() || !directories.is_empty() || backups::uses_dump_command(state, key);
    !is_exempt && has_sources && (has_policy || has_data(spec))
}

/// Returns the workloads that a deployment waits for, each with the ID of its backup run.
pub(crate) fn runs(held: &Deployment) -> impl Iterator<Item = (&WorkloadKey, RunId)> {
    held.backup.iter().flat_map(|gate| {
        gate.workloads.iter().map(|key| {
            let hash = blake3::hash(format!("backup of {key} before {}", gate.id.0).as_bytes());
            let mut bytes = [0; 16];
            bytes.copy_from_slice(&hash.as_bytes()[..16]);
            (
                key,
                RunId(uuid::Builder::from_custom_bytes(bytes).into_uuid()),
            )
        })
    })
}

pub fn verdict(state: &State, held: &Deployment) -> Verdict {
    let mut verdict = Verdict::Proceed;
    for (key, id) in runs(held) {
        let stop = || {
            Verdict::Stop(Reason::NotBackedUp {
                workload: key.workload.to_string(),
            })
        };
        let row = state.backups.get(key);
        match row.and_then(|row| row.runs.iter().find(|run| run.id == id)) {
            // A repository that belongs to another cluster gets no backup without a user's decision.
            None if backups::pause(state, key).is_some() => return stop(),
            None => return Verdict::Request,
            Some(run) if !run.phase.is_final() => verdict = Verdict::Wait(key.clone()),
            Some(run)
                if run.phase != BackupPhase::Succeeded || run.has_found(Finding::MayNotRestore) =>
            {
                return stop();
            }
            Some(_) => {}
        }
    }
    verdict
}
