//! Recognises the releases that came from a Compose file below cluster version 10, which did not record that.

use std::sync::Arc;

use crate::state::{Release, State, Workload, has_extension, is_project_file};

impl State {
    /// An imported project file has the same text, so the workload's file decides for the text that was deployed last.
    pub(crate) fn has_compose_header(&self, workload: &Workload, release: &Release) -> bool {
        let is_imported = || {
            workload.file.as_deref().is_some_and(is_project_file)
                && (self.release(&workload.key, workload.newest))
                    .is_some_and(|newest| newest.source == release.source)
        };
        release.source.as_deref().is_some_and(names_compose_file) && !is_imported()
    }
}

/// Sets [`Release::is_from_compose`] in all releases.
pub(super) fn record_origins(state: &mut State) {
    for (id, mut release) in state.releases.clone() {
        if (state.workload(&release.key)).is_some_and(|row| state.has_compose_header(row, &release))
        {
            Arc::make_mut(&mut release).is_from_compose = true;
            state.releases.insert(id, release);
        }
    }
}

fn names_compose_file(source: &str) -> bool {
    let first = source.lines().next().unwrap_or_default();
    let file = first
        .strip_prefix("# Generated from ")
        .and_then(|rest| rest.strip_suffix(" by `optimus import`."));
    file.is_some_and(|file| has_extension(file, "yaml") || has_extension(file, "yml"))
}
