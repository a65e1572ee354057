//! Decides which workloads have left their project file, and which of those a deploy stops.

use optimus_common::model::pipelines::is_pipeline_job;
use optimus_common::spec::{Kind, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};

use crate::shared_writers::SKIP_MARKER;
use crate::state::{DeployItem, Repository, State, Workload};

/// What declares the workloads of a change.
#[derive(Debug, Clone, Copy)]
pub enum Declaration<'a> {
    /// The project file with this identifier.
    File(&'a str),
    /// The project's repository, for a change by its pipeline.
    Repository,
    /// This environment, all of whose workloads are promoted.
    Environment(&'a Name),
}

/// The workloads that a change no longer declares.
#[derive(Debug, Default)]
pub struct Undeclared {
    pub all: Vec<WorkloadKey>,
    /// Those that stop after the change.
    pub stopping: Vec<WorkloadKey>,
    /// Those that keep running, because they are databases or services that another workload refers to.
    pub kept: Vec<Name>,
}

/// Finds the workloads that came from the same declaration as `items`, but are not among them.
pub fn find(state: &State, declaration: Declaration<'_>, items: &[DeployItem]) -> Undeclared {
    let Some(first) = items.first().filter(|item| !is_pipeline_job(&item.spec)) else {
        return Undeclared::default();
    };
    let (dropped, others): (Vec<_>, Vec<_>) = (state
        .workloads_in(&first.key.project, &first.key.environment))
    .filter(|row| !row.removing && items.iter().all(|item| item.key != row.key))
    .partition(|row| was_declared(state, row, declaration));
    let mut found = Undeclared {
        all: dropped.iter().map(|row| row.key.clone()).collect(),
        ..Undeclared::default()
    };
    if dropped.is_empty() {
        return found;
    }
    let running = (others.iter().filter(|row| row.is_meant_to_run()))
        .filter_map(|row| state.target_spec_of(&row.key));
    let mut users: Vec<WorkloadSpec> = running.cloned().collect();
    users.extend(
        items
            .iter()
            .map(|item| state.merged_spec(&item.key, &item.spec)),
    );
    for row in dropped
        .iter()
        .filter(|row| row.is_meant_to_run() || row.held.is_some())
    {
        let name = &row.key.workload;
        let is_needed = state.target_spec_of(&row.key).is_some_and(|own| {
            own.database.is_some()
                || (own.kind != Kind::Job && users.iter().any(|spec| spec.refers_to(name)))
        });
        match is_needed {
            true => found.kept.push(name.clone()),
            false => found.stopping.push(row.key.clone()),
        }
    }
    found
}

fn was_declared(state: &State, row: &Workload, declaration: Declaration<'_>) -> bool {
    let Some(release) = state.configured_release(&row.key) else {
        return false;
    };
    let directory = state
        .repository(&row.key.project)
        .map(|repository| directory_of(repository));
    let is_project_file = |file: &str| {
        directory
            .as_deref()
            .is_some_and(|own| file.strip_prefix(own) == Some("optimus.toml"))
    };
    // A pipeline names no file, and a follower has no text of its own.
    let is_pushed = release.is_from_pipeline()
        && release.source.is_some()
        && !is_pipeline_job(&release.spec)
        && (row.file.as_deref()).is_none_or(|file| {
            directory
                .as_deref()
                .is_some_and(|own| file.starts_with(own))
        });
    match declaration {
        Declaration::File(file) => {
            let (path, skipped) = file.split_once(SKIP_MARKER).unwrap_or((file, ""));
            let is_same = match row.file.as_deref() {
                Some(own) => own == file || without_selection(own) == path,
                None => is_pushed && is_project_file(file),
            };
            is_same
                && skipped
                    .split(',')
                    .all(|name| name != row.key.workload.as_str())
        }
        Declaration::Repository => is_pushed || row.file.as_deref().is_some_and(is_project_file),
        Declaration::Environment(from) => {
            let original = WorkloadKey {
                environment: from.clone(),
                ..row.key.clone()
            };
            (release.origin.as_ref()).is_some_and(|origin| origin.environment == *from)
                && state.dropped.contains_key(&original)
        }
    }
}

/// Returns the start of the identifier that a clone gives the files in the project's directory.
fn directory_of(repository: &Repository) -> String {
    let url = repository.settings.url.trim_end_matches('/');
    let name = url.rsplit(['/', ':']).next().unwrap_or(url);
    let directory =
        (repository.settings.directory.as_ref()).map_or_default(|path| format!("{path}/"));
    format!("{}:{directory}", name.trim_end_matches(".git"))
}

/// Removes the skipped workloads from the identifier of a file. Identifiers stored by early releases have a hash of their names.
fn without_selection(file: &str) -> &str {
    let hashed = file
        .rsplit_once('#')
        .filter(|(_, hash)| hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()));
    file.split_once(SKIP_MARKER)
        .or(hashed)
        .map_or(file, |(path, _)| path)
}
