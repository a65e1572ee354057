//! Records the Compose files of an environment, and the checks of its images.

use super::*;
use crate::state::{StackChange, StackRecord};

impl Applier<'_> {
    pub(super) fn record_stack(
        &mut self,
        environment: EnvironmentKey,
        change: StackChange,
    ) -> ApplyResult {
        let state = &*self.state;
        if !state.environments.contains_key(&environment) {
            return self.unchanged();
        }
        let mut record = (state.stack_records.get(&environment))
            .map_or_else(StackRecord::default, |row| StackRecord::clone(row));
        let images = || {
            let workloads = state.workloads_in(&environment.project, &environment.environment);
            workloads
                .flat_map(|row| state.releases_of(&row.key))
                .filter_map(|release| release.spec.recorded_image())
        };
        match change {
            StackChange::Deployed(origin) => record.origin = Some(origin),
            StackChange::ImageChecked { reference, digests } => {
                let outdated = images().filter(|image| {
                    image.reference == reference
                        && !image.digests.is_empty()
                        && !image.digests.iter().any(|own| digests.contains(own))
                });
                let outdated = outdated.map(|image| image.id.clone()).collect();
                let check = record.images.entry(reference).or_default();
                check.at = self.at;
                if !digests.is_empty() {
                    check.outdated = outdated;
                }
            }
        }
        record
            .images
            .retain(|reference, _| images().any(|image| image.reference == *reference));
        self.state
            .stack_records
            .insert(environment, Arc::new(record));
        self.done()
    }
}
