//! Converts the state when the cluster version rises. Every server does so at the same log entry.

use std::sync::Arc;

use optimus_common::WorkloadKey;

use super::compose;
use crate::apply::Applier;
use crate::state::Feature;

impl Applier<'_> {
    /// Converts a state that was at version `from` to its present version.
    pub(in crate::apply) fn migrate_state(&mut self, from: u32) {
        let to = self.state.cluster_version();
        let gains = |feature: Feature| (from + 1..=to).contains(&feature.level());
        let keys: Vec<WorkloadKey> = self.state.workloads.keys().cloned().collect();
        keys.iter().for_each(|key| self.ensure_environment(key));
        if gains(Feature::Changes) {
            for environment in self.state.environments.clone().keys() {
                self.state.derive_changes(environment);
            }
        }
        if gains(Feature::ComposeOrigins) {
            compose::record_origins(self.state);
        }
        if gains(Feature::ClosedPorts) {
            self.record_open_releases();
        }
        if gains(Feature::UniformDefaults) {
            self.complete_preview_settings();
        }
        if gains(Feature::FieldKinds) {
            self.split_overridden_tables();
        }
        if gains(Feature::DefaultBackups) {
            self.follow_backup_defaults(&self.state.clone());
        }
    }

    fn split_overridden_tables(&mut self) {
        for (key, mut release) in self.state.releases.clone() {
            if release.overrides.is_some() {
                let overrides = Arc::make_mut(&mut release).overrides.iter_mut();
                overrides.for_each(|overrides| Arc::make_mut(overrides).split_tables());
                self.state.releases.insert(key, release);
            }
        }
    }

    /// Leaves the dynamic ports of the existing releases open, because clients may be using them.
    fn record_open_releases(&mut self) {
        for (key, mut row) in self.state.workloads.clone() {
            Arc::make_mut(&mut row).last_open_release = Some(row.newest);
            self.state.workloads.insert(key, row);
        }
    }

    /// Turns on the preview options that a connection of an earlier release has never set.
    fn complete_preview_settings(&mut self) {
        let repositories = &mut self.state.pipelines.repositories;
        for (project, mut row) in repositories.clone() {
            let previews = &mut Arc::make_mut(&mut row).settings.previews;
            previews.require_login.get_or_insert(true);
            previews.inherit.get_or_insert(true);
            previews.comment.get_or_insert(true);
            previews.scale_to_zero.get_or_insert(true);
            repositories.insert(project, row);
        }
    }
}
