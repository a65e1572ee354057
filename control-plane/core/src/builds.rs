//! Build scheduling: assigns builds to nodes, retries them on other nodes and fails them.
//!
//! ```text
//! waiting ── a node has the tools and a free slot ──► working ── artifact stored ──► succeeded
//!    ▲                                                   │ └── a step failed ──► failed
//!    └── the node is gone or could not run the build ────┘      no eligible node, or too many attempts ──► failed
//! ```
//! Decisions are computed from the whole state, and the leader's loop sends the requests to the agents. An agent that
//! already knows a build only reports its progress, so a new leader can simply resend the request.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::model::builds::BuildPhase;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::{BuildFailure, BuildProduct};
use optimus_common::reason::{BuildCause, InfeasibleNode, InfeasibleReason, UnmetNeed};
use optimus_common::spec::build::toolchains::{Availability, PHP_EXTENSIONS_ATTRIBUTE};
use optimus_common::spec::placement::architecture;
use optimus_common::{BuildId, NodeId, Reason, Span, Timestamp};

use crate::build_caches;
use crate::future_timestamps::wait_ends_at;
use crate::scheduler::{self, Gap, Needs, runs_containers};
use crate::state::{Build, BuildStep, DEFAULT_POOL, Feature, Node, SecretKey, State};

/// Maximum concurrent builds per node. Builds share the CPUs with the node's workloads.
pub const PER_NODE_MAX: u32 = 2;
/// Number of failed attempts on nodes after which a build fails.
pub const TRIES_MAX: usize = 3;
/// Time a build waits for an eligible node. A node that has just joined reports its installed tools after a short
/// delay.
pub const NO_ELIGIBLE_NODE_TIMEOUT: Span = Span::secs(30);
/// Time a build waits when all eligible nodes are busy.
pub const QUEUE_TIMEOUT: Span = Span::secs(3600);
/// Time allowed in addition to the build steps, for fetching the source and for packing and storing the artifact.
pub const TIMEOUT_MARGIN: Span = Span::secs(1800);
/// Maximum length of a tool version that an agent reports.
const VERSION_LENGTH_MAX: usize = 64;
/// Maximum length of the recorded source of a tool.
const SOURCE_LENGTH_MAX: usize = 128;
/// Maximum number of nodes listed in the reason when none is eligible.
const MAX_NODES_IN_REASON: usize = 10;

/// Result of one build scheduling pass.
#[derive(Debug, Default, PartialEq)]
pub struct BuildDecision {
    pub steps: Vec<(BuildId, BuildStep)>,
    /// Builds that an agent should be working on.
    pub work: Vec<(NodeId, Arc<Build>)>,
    pub wake_at: Option<Timestamp>,
}

impl BuildDecision {
    fn wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |current| current.min(at)));
    }
}

/// Computes the next steps for all builds. The oldest build gets a node first.
pub fn decide(state: &State, now: Timestamp) -> BuildDecision {
    let mut decision = BuildDecision::default();
    let live = || {
        state
            .builds
            .values()
            .filter(|build| !build.phase.is_final())
    };
    let mut busy: BTreeMap<NodeId, u32> = BTreeMap::new();
    for node in live()
        .filter(|build| build.phase == BuildPhase::Working)
        .filter_map(|build| build.node)
    {
        *busy.entry(node).or_default() += 1;
    }
    for build in live() {
        if state.deployments_awaiting(build).next().is_none() {
            decision.steps.push((
                build.id,
                BuildStep::Cancel {
                    reason: Reason::Cancelled,
                },
            ));
            continue;
        }
        match (build.phase, build.node) {
            (BuildPhase::Working, Some(node)) => {
                check_running_build(state, build, node, now, &mut decision)
            }
            _ => schedule_waiting_build(state, build, now, &mut busy, &mut decision),
        }
    }
    decision
}

fn check_running_build(
    state: &State,
    build: &Arc<Build>,
    node: NodeId,
    now: Timestamp,
    decision: &mut BuildDecision,
) {
    let until = wait_ends_at(
        build.since,
        Span(build.plan.timeout.0.saturating_add(TIMEOUT_MARGIN.0)),
        now,
    );
    let why = match state.nodes.get(&node) {
        None => Some("the build node was removed".to_owned()),
        Some(row) if !row.up => Some(format!("build node {} is not responding", row.facts.name)),
        Some(row) if now >= until => Some(format!(
            "build node {} did not report a result in time",
            row.facts.name
        )),
        Some(_) => None,
    };
    match why {
        Some(why) => decision
            .steps
            .push((build.id, BuildStep::Requeue { node, why })),
        None => {
            decision.wake(until);
            decision.work.push((node, build.clone()));
        }
    }
}

fn schedule_waiting_build(
    state: &State,
    build: &Arc<Build>,
    now: Timestamp,
    busy: &mut BTreeMap<NodeId, u32>,
    decision: &mut BuildDecision,
) {
    let mut steps = |step| decision.steps.push((build.id, step));
    if build.lost_on.len() >= TRIES_MAX {
        let why = build
            .reason
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default();
        let why = format!("gave up after {TRIES_MAX} attempts; last error: {why}");
        return steps(BuildStep::Fail {
            reason: Reason::BuildFailed {
                why,
                last_lines: vec![],
                cause: None,
            },
        });
    }
    if let Some(why) = missing_secret(state, build) {
        return steps(BuildStep::Fail {
            reason: Reason::BuildFailed {
                why,
                last_lines: vec![],
                cause: None,
            },
        });
    }
    let Some(since) = queued_since(state, build) else {
        let reason = Reason::Missing {
            what: "the build uses secrets, so it waits while its deployment is held".into(),
        };
        let mut awaiting = state.deployments_awaiting(build);
        let is_held = awaiting.any(|held| held.reason.is_some());
        if is_held && build.reason.as_ref() != Some(&reason) {
            steps(BuildStep::Wait { reason });
        }
        return;
    };
    let (reason, timeout) = match select_node(state, build, busy) {
        Ok(node) => {
            *busy.entry(node).or_default() += 1;
            return steps(BuildStep::Begin { node });
        }
        Err(PlacementFailure::Busy) => (None, QUEUE_TIMEOUT),
        Err(PlacementFailure::NoEligibleNode(reason)) => (Some(reason), NO_ELIGIBLE_NODE_TIMEOUT),
    };
    let until = wait_ends_at(since, timeout, now);
    if now >= until {
        let why = reason.map_or_else(
            || "timed out waiting for a node with free build capacity".to_owned(),
            |reason| reason.to_string(),
        );
        return steps(BuildStep::Fail {
            reason: Reason::BuildFailed {
                why,
                last_lines: vec![],
                cause: None,
            },
        });
    }
    if let Some(reason) = reason.filter(|reason| build.reason.as_ref() != Some(reason)) {
        steps(BuildStep::Wait { reason });
    }
    decision.wake(until);
}

/// Describes the first of the build's secrets that its environment does not have.
fn missing_secret(state: &State, build: &Build) -> Option<String> {
    let is_missing = |name: &&String| {
        !state
            .secrets
            .contains_key(&SecretKey::for_workload(&build.key, name))
    };
    let name = build.plan.secrets.iter().find(is_missing)?;
    let scope = SecretKey::for_workload(&build.key, name).scope;
    Some(format!(
        "secret {name} in `build.secrets` is not set in {scope}; run `optimus secret set {scope}/{name}`"
    ))
}

/// Returns since when a build may start. Like a replica, a build gets the secrets of a protected or frozen environment
/// only after the environment has admitted its deployment.
fn queued_since(state: &State, build: &Build) -> Option<Timestamp> {
    if build.plan.secrets.is_empty() {
        return Some(build.since);
    }
    state
        .deployments_awaiting(build)
        .filter(|held| held.phase == DeploymentPhase::Building)
        .map(|held| held.since.unwrap_or(build.since).max(build.since))
        .min()
}

/// Returns the step that records the result of a successful build.
pub fn success_step(node: NodeId, product: BuildProduct) -> BuildStep {
    let BuildProduct {
        artifact,
        image,
        mut tools,
        mut sources,
        declared,
    } = product;
    tools.retain(|_, version| version.len() <= VERSION_LENGTH_MAX);
    sources.retain(|tool, source| tools.contains_key(tool) && source.len() <= SOURCE_LENGTH_MAX);
    BuildStep::Succeed {
        node,
        artifact,
        image,
        tools,
        sources,
        declared,
    }
}

/// Returns the step that records a failed build.
pub fn failure_step(state: &State, failure: BuildFailure) -> BuildStep {
    let BuildFailure {
        why,
        last_lines,
        mut cause,
    } = failure;
    if let Some(BuildCause::OutOfMemory { shortage, .. }) = cause.as_deref_mut() {
        shortage.take_if(|_| !state.supports(Feature::KillCauses));
    }
    BuildStep::Fail {
        reason: Reason::BuildFailed {
            why,
            last_lines: last_lines.into_iter().map(Into::into).collect(),
            cause,
        },
    }
}

/// Returns the need that keeps all nodes of the build's pool and architecture from building it.
fn unmet_need(state: &State, build: &Build) -> Option<UnmetNeed> {
    let nodes = state.nodes.values().map(|node| &**node);
    let nodes =
        nodes.filter(|node| node.facts.drivers.is_empty() || check_scope(node, build).is_ok());
    Needs::of_build(&build.plan).unmet(&build.key, nodes)
}

enum PlacementFailure {
    /// Eligible nodes exist, but all are busy.
    Busy,
    NoEligibleNode(Reason),
}

/// Selects the node of the service's last successful build, which has its caches. Otherwise it selects the node with
/// the fewest tools to download, then the fewest builds, then the most unreserved memory. A node where this build has
/// already failed is the last choice.
fn select_node(
    state: &State,
    build: &Build,
    busy: &BTreeMap<NodeId, u32>,
) -> Result<NodeId, PlacementFailure> {
    if state.nodes.is_empty() {
        return Err(PlacementFailure::NoEligibleNode(Reason::NoNodes));
    }
    let mut infeasible = Vec::new();
    let mut eligible = Vec::new();
    for node in state.nodes.values() {
        match check_eligible(node, build).and_then(|()| crate::scheduler::check_disk(state, node)) {
            Ok(()) => eligible.push(node),
            Err(reason) => infeasible.push(InfeasibleNode {
                node: node.facts.name.clone(),
                reason,
            }),
        }
    }
    if eligible.is_empty() {
        infeasible.truncate(MAX_NODES_IN_REASON);
        return Err(PlacementFailure::NoEligibleNode(Reason::NoNodeFits {
            nodes: infeasible,
            counts: vec![],
            need: unmet_need(state, build).map(Box::new),
        }));
    }
    let running_builds = |node: &Node| busy.get(&node.id).copied().unwrap_or(0);
    let free = |node: &Node| {
        node.facts
            .memory
            .0
            .saturating_sub(scheduler::allocated_resources(state, node.id).memory)
    };
    let required = Needs::of_build(&build.plan).tools;
    let downloads = |node: &Node| {
        required
            .iter()
            .filter(|tool| tool.availability(&node.facts.attributes) != Availability::Installed)
            .count()
    };
    let has_caches = build_caches::predecessor(state, build).and_then(|earlier| earlier.node);
    let rank = |node: &&&Arc<Node>| {
        (
            build.lost_on.contains(&node.id),
            has_caches != Some(node.id),
            downloads(node),
            running_builds(node),
            std::cmp::Reverse(free(node)),
            node.id,
        )
    };
    eligible
        .iter()
        .filter(|node| running_builds(node) < PER_NODE_MAX)
        .min_by_key(rank)
        .map(|node| node.id)
        .ok_or(PlacementFailure::Busy)
}

/// Returns whether any node can run containers. An empty cluster is assumed to be able to.
pub fn cluster_supports_containers(state: &State) -> bool {
    state.nodes.is_empty() || state.nodes.values().any(|node| runs_containers(node))
}

/// Checks a node's pool and architecture.
fn check_scope(node: &Node, build: &Build) -> Result<(), InfeasibleReason> {
    let wanted = build
        .pool
        .as_ref()
        .map_or(DEFAULT_POOL, |pool| pool.as_str());
    let found = node.pool();
    if wanted != found {
        return Err(InfeasibleReason::Pool {
            wanted: wanted.into(),
            found: found.into(),
        });
    }
    let arch = architecture(&node.facts.arch);
    if !build.arch.is_empty() && !build.arch.iter().any(|a| a == arch) {
        return Err(InfeasibleReason::Architecture {
            wanted: build.arch.join(" or "),
            found: arch.into(),
        });
    }
    Ok(())
}

/// Checks whether a node is eligible for a build, regardless of its load.
fn check_eligible(node: &Node, build: &Build) -> Result<(), InfeasibleReason> {
    if !node.up {
        return Err(InfeasibleReason::NodeDown);
    }
    if node.cordoned || node.drain.is_some() {
        return Err(InfeasibleReason::Cordoned);
    }
    check_scope(node, build)?;
    match Needs::of_build(&build.plan).gaps(node).first() {
        None => Ok(()),
        Some(Gap::Engine) => Err(InfeasibleReason::DriverMissing {
            driver: "container".into(),
        }),
        Some(Gap::Tool(tool)) => {
            let rules: Vec<String> = tool.rules.iter().map(ToString::to_string).collect();
            Err(InfeasibleReason::Constraint {
                rule: rules.join(" and "),
                found: scheduler::installed_versions(node, &tool.tool),
            })
        }
        Some(Gap::PhpExtensions(_, names)) => Err(InfeasibleReason::Constraint {
            rule: format!("{PHP_EXTENSIONS_ATTRIBUTE} contains {}", names.join(", ")),
            found: node.facts.attributes.get(PHP_EXTENSIONS_ATTRIBUTE).cloned(),
        }),
    }
}
