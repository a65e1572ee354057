//! Reports data that nothing backs up: volumes, and the cluster's own state.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::WorkloadKey;
use optimus_common::preview::PREVIEW_LABEL;
use optimus_common::spec::backup::NO_BACKUP_LABEL;
use optimus_core::backups;
use optimus_core::databases::upgrade::REHEARSAL_LABEL;
use optimus_core::standby;
use optimus_core::state::{State, VolumeKey};

use super::{WorkloadFacts, codes};

/// Reports a workload's volumes that are in no backup policy. A preview and the copy for a rehearsal are
/// disposable, and cannot have one.
pub(super) fn volumes(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    let state = facts.state;
    let key = &facts.row.key;
    let spec = &facts.release.spec;
    if [PREVIEW_LABEL, REHEARSAL_LABEL, NO_BACKUP_LABEL]
        .iter()
        .any(|label| spec.labels.contains_key(*label))
    {
        return None;
    }
    let missing: Vec<_> = VolumeKey::all_of(key, spec)
        .filter_map(|volume| state.volumes.get(&volume))
        .filter(|volume| !is_backed_up(state, key, &volume.key))
        .collect();
    let node = state.volume_node_name(missing.first()?.node);
    let names: Vec<&str> = missing
        .iter()
        .map(|volume| volume.key.name.as_str())
        .collect();
    let subject = match names.as_slice() {
        [name] => format!("volume {name} is"),
        names => format!("volumes {} are", names.join(", ")),
    };
    let next_step = match spec.backup {
        Some(_) => "add the volume to `backup.volumes`, or remove that list".to_owned(),
        None => format!("optimus set {key} backup='0 3 * * *'"),
    };
    let risk = match standby::has_pair(state, key) {
        true => "so deleted data cannot be restored".to_owned(),
        false => format!("and would be lost with node {node}"),
    };
    Some(Problem::new(
        codes::BACKUP_MISSING,
        ProblemSeverity::Notice,
        format!("{subject} not backed up, {risk}"),
        next_step,
    ))
}

/// Returns whether the policy of `user`, or of another workload in its environment, covers the volume.
fn is_backed_up(state: &State, user: &WorkloadKey, volume: &VolumeKey) -> bool {
    let is_neighbour =
        |key: &&WorkloadKey| key.project == user.project && key.environment == user.environment;
    let later = state.backups.range(user.clone()..).map(|(key, _)| key);
    let earlier = state
        .backups
        .range(..user.clone())
        .rev()
        .map(|(key, _)| key);
    let mut owners = later
        .take_while(is_neighbour)
        .chain(earlier.take_while(is_neighbour));
    owners.any(|key| {
        backups::policy(state, key).is_some_and(|(release, policy)| {
            release.spec.placement.volumes.contains(&volume.name)
                && (policy.volumes.is_empty() || policy.volumes.contains(&volume.name))
        })
    })
}

pub(super) fn no_snapshots() -> Problem {
    Problem::new(
        codes::NO_SNAPSHOTS,
        ProblemSeverity::Notice,
        "no cluster snapshots are scheduled, so secrets, users and settings would be lost with the servers".to_owned(),
        "run `optimus backup setup`, or start each server with `--snapshot-dir` and `--snapshot-recipient`".to_owned(),
    )
}
