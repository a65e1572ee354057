//! Records which volume each mount source of a Compose file got.

use optimus_common::spec::{VOLUME_SOURCES_MAX, VolumeSource};

use super::*;

impl Applier<'_> {
    pub(super) fn record_volume_sources(
        &mut self,
        environment: EnvironmentKey,
        sources: &[VolumeSource],
    ) -> ApplyResult {
        let Some(records) = self.state.with_volume_sources(&environment, sources) else {
            return self.unchanged();
        };
        if records.len() > VOLUME_SOURCES_MAX {
            return too_many("recorded mount sources", VOLUME_SOURCES_MAX as u64);
        }
        // Records outlive their environment for as long as its volumes do.
        let state = &*self.state;
        let is_gone = |key: &&EnvironmentKey| {
            !state.environments.contains_key(*key) && state.volume_sources_of(key).is_empty()
        };
        let gone: Vec<EnvironmentKey> = state
            .volume_sources
            .keys()
            .filter(is_gone)
            .cloned()
            .collect();
        for key in &gone {
            self.state.volume_sources.remove(key);
        }
        self.state
            .volume_sources
            .insert(environment, Arc::new(records));
        self.done()
    }
}
