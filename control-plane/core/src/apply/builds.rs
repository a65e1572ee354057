//! Applies build steps: creating builds for deployments, assigning them to nodes and recording their results.

use optimus_common::model::builds::BuildPhase;
use optimus_common::model::pipelines::CI_ENVIRONMENT;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{BuildId, Name};

use super::*;
use crate::state::{
    BUILDS_KEPT, BUILDS_LIVE_MAX, Build, BuildOutputRecord, BuildStep, build_digest, is_unbuilt,
};

/// Maximum number of workloads that get an event about one build.
const EVENT_WORKLOADS_MAX: usize = 10;

impl Applier<'_> {
    /// Returns the spec with the output of an earlier identical build, if that output is still stored.
    pub(super) fn with_cached_build(
        &self,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
    ) -> Option<Arc<WorkloadSpec>> {
        let source = spec.artifact.filter(|_| is_unbuilt(spec))?;
        let plan = spec.build.as_ref()?;
        let cached = |key: &WorkloadKey| {
            self.state
                .cached_build(key, source, build_digest(key, source_dir(spec), plan))
        };
        // A pipeline deploys the output that it built and tested, with the secrets of its own environment.
        let tested = self.deploying_run(key).and_then(|_| {
            cached(&WorkloadKey {
                environment: Name::new(CI_ENVIRONMENT).ok()?,
                ..key.clone()
            })
        });
        let build = tested.or_else(|| cached(key))?;
        let built = build.applied_to(spec)?;
        // An older build did not record its image's declarations.
        let lacks_declarations = built
            .container()
            .is_some_and(|found| found.uses_declarations() && found.declared.is_none());
        (!lacks_declarations).then(|| self.state.with_declarations(key, Arc::new(built)))
    }

    /// Returns the build that a held release must wait for, or `None` if it needs none or can reuse an earlier one.
    pub(super) fn build_for(
        &mut self,
        key: &WorkloadKey,
        release: u64,
        id: BuildId,
    ) -> Option<BuildId> {
        let spec = self.state.release(key, release)?.spec.clone();
        match self.with_cached_build(key, &spec) {
            None => self.request_build(key, &spec, id),
            Some(built) => {
                if let Some(row) = self.state.releases.get_mut(&(key.clone(), release)) {
                    Arc::make_mut(row).spec = built;
                }
                self.schedule_default_backups(key);
                None
            }
        }
    }

    /// Starts another build if the code or the variables of a held release changed while it waited. Returns whether
    /// the deployment must wait for that build.
    pub(super) fn rebuild_held(&mut self, held: &Deployment) -> bool {
        let Some(release) = self.state.release(&held.key, held.release) else {
            return false;
        };
        let passed =
            crate::build_variables::pass_to_build(self.state, &held.key, release.spec.clone());
        // Without its source, the release starts as it is, and its report names the stale variables.
        let Some(spec) = passed.ok().filter(|spec| *spec != release.spec) else {
            return false;
        };
        if let Some(row) = self
            .state
            .releases
            .get_mut(&(held.key.clone(), held.release))
        {
            Arc::make_mut(row).spec = spec;
        }
        // The first build has the deployment's own ID.
        let id = held
            .id
            .0
            .as_u128()
            .wrapping_add(u128::from(self.index) << 16);
        let Some(build) =
            self.build_for(&held.key, held.release, BuildId(uuid::Uuid::from_u128(id)))
        else {
            return false;
        };
        if let Some(row) = self.deployment_mut(held.id) {
            row.build = Some(build);
        }
        true
    }

    pub(super) fn too_many_builds<'s>(
        &self,
        specs: impl Iterator<Item = &'s Arc<WorkloadSpec>>,
    ) -> Option<ApplyResult> {
        let needed = specs.filter(|spec| is_unbuilt(spec)).count();
        let live = || {
            self.state
                .builds
                .values()
                .filter(|build| !build.phase.is_final())
                .count()
        };
        (needed > 0 && live() + needed > BUILDS_LIVE_MAX)
            .then(|| too_many("builds that wait", BUILDS_LIVE_MAX as u64))
    }

    /// Subscribes the workload to an identical unfinished build, or creates a new build with this ID.
    fn request_build(
        &mut self,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
        id: BuildId,
    ) -> Option<BuildId> {
        let source = spec.artifact.filter(|_| is_unbuilt(spec))?;
        let plan = spec.build.as_ref()?;
        let digest = build_digest(key, source_dir(spec), plan);
        let same = |build: &Build| {
            !build.phase.is_final()
                && build.source == source
                && build.digest == digest
                && self.state.may_share_build(key, build)
        };
        let existing = self
            .state
            .builds
            .values()
            .find(|build| same(build))
            .map(|build| build.id);
        if let Some(build) = existing.and_then(|id| self.state.builds.get_mut(&id)) {
            Arc::make_mut(build).wanted_by.insert(key.clone());
            return existing;
        }
        let build = Build {
            id,
            key: key.clone(),
            source,
            dir: source_dir(spec).map(str::to_owned),
            plan: Arc::new(plan.clone()),
            digest,
            pool: spec.placement.pool.clone(),
            arch: spec.placement.arch.clone(),
            created_at: self.at,
            phase: BuildPhase::Waiting,
            since: self.at,
            node: None,
            started_at: None,
            step: 0,
            lost_on: vec![],
            reason: None,
            output: None,
            wanted_by: [key.clone()].into(),
        };
        self.state.builds.insert(id, Arc::new(build));
        let finished = self
            .state
            .builds
            .values()
            .filter(|build| build.phase.is_final())
            .map(|build| build.id);
        let surplus = self.state.builds.len().saturating_sub(BUILDS_KEPT);
        for oldest in finished.take(surplus).collect::<Vec<_>>() {
            self.state.builds.remove(&oldest);
        }
        Some(id)
    }

    pub(super) fn build_step(&mut self, id: BuildId, step: BuildStep) -> ApplyResult {
        let Some(row) = self
            .state
            .builds
            .get(&id)
            .filter(|row| !row.phase.is_final())
        else {
            return self.unchanged();
        };
        let mut build = Build::clone(row);
        let is_running_on = |build: &Build, node: NodeId| {
            build.phase == BuildPhase::Working && build.node == Some(node)
        };
        let mut phase = build.phase;
        match step {
            BuildStep::Wait { reason } if phase == BuildPhase::Waiting => {
                build.reason = Some(reason)
            }
            BuildStep::Begin { node }
                if phase == BuildPhase::Waiting && self.state.nodes.contains_key(&node) =>
            {
                phase = BuildPhase::Working;
                build.node = Some(node);
                build.started_at = build.started_at.or(Some(self.at));
                build.step = 0;
                build.reason = None;
            }
            BuildStep::Progress { node, step }
                if is_running_on(&build, node) && step > build.step =>
            {
                build.step = step
            }
            BuildStep::Requeue { node, why } if is_running_on(&build, node) => {
                phase = BuildPhase::Waiting;
                build.lost_on.push(node);
                build.step = 0;
                build.reason = Some(Reason::Missing { what: why });
            }
            BuildStep::Succeed {
                node,
                artifact,
                image,
                tools: used,
                sources,
                declared,
            } if is_running_on(&build, node) => {
                let Some(row) = self.state.artifacts.get(&artifact) else {
                    return ApplyResult::Refused(CommandError::ArtifactNotStored(artifact));
                };
                if !self.state.is_stored(row) {
                    return ApplyResult::Refused(CommandError::ArtifactNotStored(artifact));
                }
                let facts = self.state.nodes.get(&node).map(|node| &node.facts);
                let version = |tool: &optimus_common::spec::build::Tool| {
                    let version = match used.is_empty() || !self.state.had(Feature::Toolchains) {
                        true => facts?.attributes.get(&format!("toolchain.{}", tool.name))?,
                        false => used.get(&tool.name)?,
                    };
                    Some((tool.name.clone(), version.clone()))
                };
                let tools = build.plan.tools.iter().filter_map(version).collect();
                let arch = facts.map(|facts| facts.arch.clone()).unwrap_or_default();
                build.output = Some(BuildOutputRecord {
                    artifact,
                    image,
                    tools,
                    sources,
                    arch,
                    declared,
                });
                phase = BuildPhase::Succeeded;
                self.touch_artifact(artifact);
                self.apply_build_output(&build);
            }
            BuildStep::Fail { reason } => {
                phase = BuildPhase::Failed;
                build.reason = Some(reason);
            }
            BuildStep::Cancel { reason } => {
                phase = BuildPhase::Cancelled;
                build.reason = Some(reason);
            }
            _ => return self.unchanged(),
        }
        if phase != build.phase {
            build.phase = phase;
            build.since = self.at;
        }
        // Clients that watch a deployment are woken by its workload's events.
        let notification = match build.phase {
            BuildPhase::Waiting => None,
            BuildPhase::Succeeded => Some((
                EventDetail::Built(self.at.since(build.started_at.unwrap_or(self.at))),
                None,
            )),
            BuildPhase::Working => self
                .state
                .build_reason(&build)
                .map(|why| (EventDetail::Building(Box::new(why)), None)),
            BuildPhase::Failed => Some((EventDetail::BuildFailed, build.reason.clone())),
            BuildPhase::Cancelled => Some((EventDetail::BuildCancelled, build.reason.clone())),
        };
        if let Some((detail, reason)) = notification {
            for key in build.wanted_by.iter().take(EVENT_WORKLOADS_MAX) {
                self.event(
                    EventKind::Build,
                    &key.to_string(),
                    detail.clone(),
                    reason.clone(),
                );
            }
        }
        self.state.builds.insert(id, Arc::new(build));
        self.done()
    }

    /// Applies the build's output to the releases that wait for it.
    fn apply_build_output(&mut self, build: &Build) {
        for key in &build.wanted_by {
            let held = self
                .state
                .workload(key)
                .and_then(|row| self.state.held_deployment(row));
            let Some(number) = held
                .filter(|held| held.build == Some(build.id))
                .map(|held| held.release)
            else {
                continue;
            };
            let release = self.state.release(key, number);
            let Some(spec) = release.and_then(|release| build.applied_to(&release.spec)) else {
                continue;
            };
            let spec = self.state.with_declarations(key, Arc::new(spec));
            if let Some(release) = self.state.releases.get_mut(&(key.clone(), number)) {
                Arc::make_mut(release).spec = spec;
            }
            // The image may have declared volumes.
            self.schedule_default_backups(key);
        }
    }
}

/// Returns the source directory within the artifact. For containers there is none, because `dir` is a path inside the
/// container.
fn source_dir(spec: &WorkloadSpec) -> Option<&str> {
    spec.dir
        .as_deref()
        .filter(|_| spec.driver == optimus_common::spec::Driver::Process)
}
