//! Determines the commit of a new release, before any of its replicas can start.

use optimus_common::commit::CommitInfo;

use super::*;
use crate::state::PipelineRun;

impl Applier<'_> {
    /// Returns the pipeline run that sent the current command. Only one run at a time deploys to an environment.
    pub(super) fn deploying_run(&self, key: &WorkloadKey) -> Option<&Arc<PipelineRun>> {
        let repository = self.state.repository(&key.project)?;
        if !self.state.had(Feature::ReleaseCommits) || self.actor != Some(repository.identity()) {
            return None;
        }
        let number = repository.deployed.get(&key.environment)?;
        self.state
            .pipeline_run(&key.project, *number)
            .filter(|run| run.is_live())
    }

    /// Returns the commit that a pipeline deploys with the current command.
    pub(super) fn pipeline_commit(&self, key: &WorkloadKey) -> Option<Arc<CommitInfo>> {
        self.deploying_run(key)?.commit.clone().map(Arc::new)
    }

    /// Returns the commit of the release that `item` creates. A patch that keeps the code keeps the commit.
    pub(super) fn commit_for(
        &self,
        item: &DeployItem,
        current: Option<&Arc<Release>>,
    ) -> Option<Arc<CommitInfo>> {
        let patched = current.filter(|release| {
            self.state.had(Feature::ReleaseCommits)
                && item.source.is_none()
                && item.spec.artifact.is_some()
                && item.spec.artifact == release.spec.artifact
        });
        self.pipeline_commit(&item.key)
            .or_else(|| item.provenance.commit.clone())
            .or_else(|| patched?.commit.clone())
    }
}
