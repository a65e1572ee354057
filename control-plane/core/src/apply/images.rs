//! Applies what replicas report about their images: the image that a tag stood for, and the progress of a pull.

use optimus_common::spec::ResolvedImage;

use super::*;

impl Applier<'_> {
    /// Records the image of a release's first replica, unless the release has one.
    pub(super) fn record_image(
        &mut self,
        key: &WorkloadKey,
        release: u64,
        node: NodeId,
        reported: Option<Box<ResolvedImage>>,
    ) {
        let Some(reported) = reported.filter(|_| self.state.had(Feature::RecordedImages)) else {
            return;
        };
        let is_missing = self.state.release(key, release).is_some_and(|row| {
            row.spec.recorded_image().is_none()
                && row.spec.image_tag() == Some(reported.reference.as_str())
        });
        if !is_missing || !reported.is_valid() {
            return;
        }
        let image = ResolvedImage {
            node: Some(node),
            has_tag_moved: false,
            ..*reported
        };
        let image = self.state.as_recorded_before(key, image);
        if let Some(row) = self.state.releases.get_mut(&(key.clone(), release)) {
            Arc::make_mut(&mut Arc::make_mut(row).spec).set_recorded_image(Some(image));
        }
    }

    /// Counts the advance of a replica's pull as progress of its deployment.
    pub(super) fn watch_pull(
        &mut self,
        key: &WorkloadKey,
        release: u64,
        old: Option<&AllocStatus>,
        new: &AllocStatus,
    ) {
        let is_fetching =
            |status: &AllocStatus| matches!(status.reason, Some(Reason::Fetching { .. }));
        let has_advanced =
            is_fetching(new) && old.is_some_and(|old| is_fetching(old) && old.reason != new.reason);
        if has_advanced
            && self
                .state
                .workload(key)
                .is_some_and(|row| row.release == release)
        {
            self.extend_deadlines_for_pull(key, release);
        }
    }

    /// Restarts the deadline of a container's deployment, and of the deployments that may be waiting for it. Returns
    /// whether there was one.
    pub(super) fn extend_deadlines_for_pull(&mut self, key: &WorkloadKey, release: u64) -> bool {
        let state = &*self.state;
        let is_container = state
            .release(key, release)
            .is_some_and(|row| row.spec.container().is_some());
        if !is_container || !state.had(Feature::RecordedImages) {
            return false;
        }
        let has_dependencies = |deployment: &Deployment| {
            let row = state.release(&deployment.key, deployment.release);
            row.is_some_and(|row| {
                !row.spec.update.after.is_empty() || !row.spec.bindings.databases.is_empty()
            })
        };
        let ids: Vec<_> = state
            .workloads_in(&key.project, &key.environment)
            .filter_map(|workload| self.running_deployment(workload))
            .filter(|row| row.key == *key || (!row.prepared && has_dependencies(row)))
            .map(|row| row.id)
            .collect();
        let at = self.at;
        for id in &ids {
            if let Some(row) = self.deployment_mut(*id) {
                row.progress_at = at;
            }
        }
        !ids.is_empty()
    }
}
