//! Stored builds: their inputs, progress and output.
//!
//! A release with an unbuilt spec waits for its build before its deployment starts. When the build succeeds, the spec
//! is updated to refer to the output and is then like any other. The same source and plan in one project share one
//! build, however often they are requested. A build with secrets belongs to the environment that has them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::artifact::Digest;
use optimus_common::model::builds::BuildPhase;
use optimus_common::model::pipelines::CI_ENVIRONMENT;
use optimus_common::spec::build::{BuildPlan, BuildProvenance};
use optimus_common::spec::{Driver, ImageDeclarations, WorkloadSpec};
use optimus_common::{BuildId, Name, NodeId, Reason, Timestamp, WorkloadKey, codec};
use serde::{Deserialize, Serialize};

use super::{Deployment, Feature, Release, State};

/// Maximum number of queued and running builds.
pub const BUILDS_LIVE_MAX: usize = 2000;
/// Number of builds kept, including finished ones.
pub const BUILDS_KEPT: usize = 4000;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Build {
    pub id: BuildId,
    /// The workload that first requested the build.
    pub key: WorkloadKey,
    pub source: Digest,
    /// Working directory of the steps within the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    pub plan: Arc<BuildPlan>,
    /// Digest of the plan and the project, so that projects never share build outputs.
    pub digest: Digest,
    /// `pool` and `arch` restrict the build to nodes that can run its output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Name>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub arch: Vec<String>,
    pub created_at: Timestamp,
    pub phase: BuildPhase,
    /// Start time of the current phase.
    pub since: Timestamp,
    /// The node that runs, or last ran, the build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Time at which the build was first assigned to a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    /// Number of the current step in the plan, or 0 before the first.
    #[serde(default)]
    pub step: u32,
    /// Nodes on which an attempt was lost for reasons outside the build.
    #[serde(rename = "lost", default, skip_serializing_if = "Vec::is_empty")]
    pub lost_on: Vec<NodeId>,
    /// The reason why the build is waiting or has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// The output, once the build has succeeded.
    #[serde(rename = "made", default, skip_serializing_if = "Option::is_none")]
    pub output: Option<BuildOutputRecord>,
    /// Workloads whose newest deployment waits or waited for this build.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub wanted_by: BTreeSet<WorkloadKey>,
}

/// The output of a successful build.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BuildOutputRecord {
    pub artifact: Digest,
    /// ID of the container image in the artifact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Versions of the build tools.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tools: BTreeMap<String, String>,
    /// The source of each downloaded tool.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<String, String>,
    /// Architecture of the node that ran the build.
    pub arch: String,
    /// The declarations of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<ImageDeclarations>,
}

/// A change to a build, validated again when it is applied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BuildStep {
    /// Records why the build is still waiting.
    Wait {
        reason: Reason,
    },
    /// Assigns the build to a node.
    Begin {
        node: NodeId,
    },
    /// The node has reached this step.
    #[serde(rename = "Reach")]
    Progress {
        node: NodeId,
        step: u32,
    },
    /// The attempt was lost for reasons outside the build, which now waits for another node.
    #[serde(rename = "Lose")]
    Requeue {
        node: NodeId,
        why: String,
    },
    /// The artifact is stored.
    Succeed {
        node: NodeId,
        artifact: Digest,
        image: Option<String>,
        /// The versions of the tools that the steps used. If empty, they are the node's default versions.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        tools: BTreeMap<String, String>,
        /// The source of each downloaded tool.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        sources: BTreeMap<String, String>,
        /// The declarations of the image.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        declared: Option<ImageDeclarations>,
    },
    Fail {
        reason: Reason,
    },
    /// No deployment needs the build, or a user cancelled it.
    Cancel {
        reason: Reason,
    },
}

/// Returns whether a spec still needs a build before it can run.
pub fn is_unbuilt(spec: &WorkloadSpec) -> bool {
    spec.build
        .as_ref()
        .is_some_and(|plan| plan.provenance.is_none())
        && spec.artifact.is_some()
}

/// Computes the cache key of a build from its project, source directory and plan.
pub fn plan_digest(project: &Name, dir: Option<&str>, plan: &BuildPlan) -> Digest {
    let mut hasher = blake3::Hasher::new_derive_key("optimus 2026-12-17 build plan");
    hasher.update(&codec::to_msgpack(&(project, dir, plan)));
    Digest(*hasher.finalize().as_bytes())
}

/// Computes the cache key of a workload's build. Secrets can change the output, so a build that uses them is not shared
/// with other environments. Their values are not part of the key.
pub fn build_digest(key: &WorkloadKey, dir: Option<&str>, plan: &BuildPlan) -> Digest {
    let shared = plan_digest(&key.project, dir, plan);
    if plan.secrets.is_empty() {
        return shared;
    }
    Digest(*blake3::keyed_hash(&shared.0, key.environment.as_str().as_bytes()).as_bytes())
}

impl Build {
    /// Returns `spec` updated to run this build's output, or `None` if the build has no output.
    pub fn applied_to(&self, spec: &WorkloadSpec) -> Option<WorkloadSpec> {
        let BuildOutputRecord {
            artifact,
            image,
            tools,
            sources,
            arch,
            declared,
        } = self.output.as_ref()?;
        let mut spec = spec.clone();
        let plan = spec.build.as_mut()?;
        plan.provenance = Some(Box::new(BuildProvenance {
            source: self.source,
            tools: tools.clone(),
            sources: sources.clone(),
            constraints: plan.runtime_constraints(tools, arch),
        }));
        spec.artifact = Some(*artifact);
        if let (Driver::Container(container), Some(image)) = (&mut spec.driver, image) {
            container.image = image.clone();
        }
        if let Some(declared) = declared {
            spec.set_declarations(declared.clone());
        }
        Some(spec)
    }
}

impl State {
    /// Returns the commit whose source a build compiles.
    pub fn commit_of_build(&self, build: &Build) -> Option<&str> {
        let mut waiting =
            (build.wanted_by.iter()).filter_map(|key| self.held_deployment(self.workload(key)?));
        let held = waiting.find(|held| held.build == Some(build.id))?;
        let commit = self.release(&held.key, held.release)?.commit.as_ref()?;
        Some(&commit.sha)
    }

    /// Returns an earlier build of the same source and plan whose output is still stored.
    pub(crate) fn cached_build(
        &self,
        key: &WorkloadKey,
        source: Digest,
        digest: Digest,
    ) -> Option<&Arc<Build>> {
        let stored = |build: &Build| {
            build
                .output
                .as_ref()
                .and_then(|made| self.artifacts.get(&made.artifact))
                .is_some_and(|a| self.is_stored(a))
        };
        self.builds.values().rev().find(|build| {
            build.source == source
                && build.digest == digest
                && stored(build)
                && self.may_share_build(key, build)
        })
    }

    /// Returns whether a workload may use the output of a build. Whoever deploys to the build's environment controls its
    /// build caches, so protected environments and pipelines use only each other's builds.
    pub(crate) fn may_share_build(&self, key: &WorkloadKey, build: &Build) -> bool {
        !self.had(Feature::SecurityPolicies)
            || !self.has_trusted_builds(key)
            || self.has_trusted_builds(&build.key)
    }

    /// Returns whether a workload is in a protected environment, or in that of the pipeline's jobs.
    pub(crate) fn has_trusted_builds(&self, key: &WorkloadKey) -> bool {
        self.is_protected(key) || key.environment.as_str() == CI_ENVIRONMENT
    }

    /// Returns the build that a held deployment waits for, or `None` if its release needs no build or is already built.
    pub fn awaited_build(&self, held: &Deployment) -> Option<&Arc<Build>> {
        self.release(&held.key, held.release)
            .filter(|release| is_unbuilt(&release.spec))?;
        self.builds.get(&held.build?)
    }

    /// Returns the tool versions that built the stable release of a workload that wants the build.
    pub fn kept_tools(&self, build: &Build) -> BTreeMap<String, String> {
        let built_with = |key: &WorkloadKey| {
            let release = self.release(key, self.workload(key)?.stable?)?;
            Some(
                release
                    .spec
                    .build
                    .as_ref()?
                    .provenance
                    .as_ref()?
                    .tools
                    .clone(),
            )
        };
        let mut workloads = std::iter::once(&build.key).chain(&build.wanted_by);
        workloads.find_map(built_with).unwrap_or_default()
    }

    /// Returns the deployments that still wait for the build.
    pub fn deployments_awaiting<'s>(
        &'s self,
        build: &'s Build,
    ) -> impl Iterator<Item = &'s Arc<Deployment>> {
        build
            .wanted_by
            .iter()
            .filter_map(|key| self.held_deployment(self.workload(key)?))
            .filter(|held| held.build == Some(build.id))
    }

    /// Marks a release as built, for dry runs.
    pub(crate) fn pretend_built(&mut self, key: &WorkloadKey, number: u64) {
        let Some(release) = self
            .releases
            .get_mut(&(key.clone(), number))
            .filter(|release| is_unbuilt(&release.spec))
        else {
            return;
        };
        let release = Arc::make_mut(release);
        let spec: &mut WorkloadSpec = Arc::make_mut(&mut release.spec);
        if let (Some(plan), Some(source)) = (&mut spec.build, spec.artifact) {
            let constraints = plan
                .tools
                .iter()
                .filter_map(|tool| tool.run_constraint(""))
                .collect();
            plan.provenance = Some(Box::new(BuildProvenance {
                source,
                tools: BTreeMap::new(),
                sources: BTreeMap::new(),
                constraints,
            }));
        }
    }

    /// Returns why a build is unfinished or has failed.
    pub fn build_reason(&self, build: &Build) -> Option<Reason> {
        let steps = build.plan.display_steps();
        let working = |node: Option<NodeId>| Reason::Building {
            node: node.map(|id| {
                self.nodes
                    .get(&id)
                    .map_or_else(|| id.to_string(), |node| node.facts.name.clone())
            }),
            step: build.step,
            total: steps.len() as u32,
            command: steps
                .get((build.step as usize).wrapping_sub(1))
                .cloned()
                .unwrap_or_default(),
        };
        match build.phase {
            BuildPhase::Waiting => Some(build.reason.clone().unwrap_or_else(|| working(None))),
            BuildPhase::Working => Some(working(build.node)),
            BuildPhase::Succeeded => None,
            BuildPhase::Failed | BuildPhase::Cancelled => build.reason.clone(),
        }
    }
}

impl Release {
    /// Returns whether the release still needs a build before it can run.
    pub fn is_unbuilt(&self) -> bool {
        is_unbuilt(&self.spec)
    }
}
