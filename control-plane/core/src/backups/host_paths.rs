//! Finds the data that a workload keeps outside its volumes, in host paths and engine volumes.

use std::path::Path;

use optimus_common::WorkloadKey;
use optimus_common::model::backups::HostPathChoice;
use optimus_common::spec::Kind;

use super::policy;
use crate::state::{DataSource, DataUse, State, is_exempt_from_backups};

/// How the backups of a workload treat one host path or engine volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// It is in `backup.directories`, or the workload dumps its data.
    Included,
    Exempt,
    Missing,
}

/// Returns the host paths and engine volumes that a workload writes. A daemon's data describes only its own host.
pub fn written(state: &State, key: &WorkloadKey) -> Vec<DataSource> {
    let spec = (state.target_spec_of(key)).filter(|spec| spec.kind != Kind::Daemon);
    let mut sources = Vec::new();
    for data in spec.into_iter().flat_map(DataUse::all_of) {
        if data.is_writable && !sources.contains(&data.source) {
            sources.push(data.source);
        }
    }
    sources
}

/// Returns the name by which users refer to the data: an absolute path, or the name of an engine volume.
pub fn name_of(source: &DataSource) -> String {
    match source {
        DataSource::HostPath(path) => path.display().to_string(),
        DataSource::EngineVolume(name) => name.clone(),
    }
}

pub fn coverage(state: &State, key: &WorkloadKey, source: &DataSource) -> Coverage {
    let is_included = policy(state, key)
        .is_some_and(|(_, policy)| policy.dump.is_some() || is_in(&policy.directories, source));
    let choice = (state.backups.get(key)).and_then(|row| row.host_paths.get(&name_of(source)));
    let is_exempt = choice == Some(&HostPathChoice::Exempt)
        || state
            .target_spec_of(key)
            .is_some_and(is_exempt_from_backups);
    match (is_included, is_exempt) {
        (true, _) => Coverage::Included,
        (false, true) => Coverage::Exempt,
        (false, false) => Coverage::Missing,
    }
}

/// Returns the written data that is neither included in the workload's backups nor exempt.
pub fn unprotected(state: &State, key: &WorkloadKey) -> Vec<DataSource> {
    let mut sources = written(state, key);
    sources.retain(|source| coverage(state, key, source) == Coverage::Missing);
    sources
}

/// Returns the directories that an administrator has allowed the workload's backups to use.
pub fn granted(state: &State, key: &WorkloadKey) -> Vec<String> {
    let choices = state
        .backups
        .get(key)
        .into_iter()
        .flat_map(|row| &row.host_paths);
    let included = choices.filter(|(_, choice)| **choice == HostPathChoice::Include);
    included.map(|(path, _)| path.clone()).collect()
}

pub(super) fn is_in(directories: &[String], source: &DataSource) -> bool {
    let DataSource::HostPath(path) = source else {
        return false;
    };
    (directories.iter()).any(|directory| path.starts_with(Path::new(directory)))
}
