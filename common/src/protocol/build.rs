//! Frames and messages for running a build on an agent and uploading its artifact.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Blob;
use crate::artifact::Digest;
use crate::ids::{BuildId, Name, WorkloadKey};
use crate::reason::BuildCause;
use crate::secret::SecretValue;
use crate::spec::build::{BuildPlan, WithheldVariable};
use crate::units::Bytes;

/// Asks an agent to start or cancel a build, or report its progress. Requests with the same ID refer to the same build.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BuildRequestFrame {
    /// An encoded [`BuildRequest`].
    #[serde(rename = "ask")]
    pub request: Blob,
}

/// A progress update for a build. The last one is the result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BuildUpdateFrame {
    /// An encoded [`BuildUpdate`].
    #[serde(rename = "word")]
    pub update: Blob,
}

/// Like [`LogRequest`](super::LogRequest), for the output of a build.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BuildLogRequest {
    pub build: BuildId,
    pub tail: Option<u32>,
    pub follow: bool,
}

/// An agent's offer to upload a build's artifact, sent on a dedicated stream. The server replies with
/// [`ArtifactAccept`], and the agent sends the file from that offset to the end of the stream. The server sends
/// [`ArtifactAck`] once a majority of servers store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArtifactOffer {
    pub build: BuildId,
    pub digest: Digest,
    pub size: Bytes,
}

/// An offer of an artifact whose layers were offered before it. The replies are the same, but no file is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayeredOffer {
    pub offer: ArtifactOffer,
    pub layers: Vec<Digest>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArtifactAccept {
    pub offset: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArtifactAck {}

/// A server's request to an agent to run or cancel a build.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BuildRequest {
    /// Starts the build, or resumes reporting its progress. The agent eventually stops a build that no server is
    /// watching.
    #[serde(rename = "make")]
    Start(Box<BuildJob>),
    /// Cancels the build.
    Stop(BuildId),
}

/// The details that an agent needs to run a build.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BuildJob {
    pub id: BuildId,
    /// The workload that requested the build.
    pub key: WorkloadKey,
    pub source: Digest,
    /// The subdirectory of the source in which the steps run. Defaults to the root.
    #[serde(default)]
    pub dir: Option<String>,
    pub plan: BuildPlan,
    /// The addresses (`host:port`) of the control plane's servers, which the steps must not reach.
    #[serde(default)]
    pub servers: Vec<String>,
    #[serde(default)]
    pub base_images: BaseImagePull,
    /// The values of the plan's `secrets`.
    #[serde(
        default,
        skip_serializing_if = "BTreeMap::is_empty",
        serialize_with = "crate::secret::sent"
    )]
    pub secrets: BTreeMap<String, SecretValue>,
    /// The versions of the tools that built the workload's stable release. The node keeps to them where the plan allows.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kept_tools: BTreeMap<String, String>,
    /// The workload's variables that the build does not receive.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub withheld: BTreeMap<String, WithheldVariable>,
    /// Whether the servers can store the output as layers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stores_layers: bool,
    /// Read it through [`BuildJob::cache_access`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caches: Option<CacheAccess>,
}

impl BuildJob {
    /// Returns the caches that the server has chosen. If it has chosen none, the build shares none.
    pub fn cache_access(&self) -> CacheAccess {
        self.caches.clone().unwrap_or_else(|| CacheAccess {
            service: self.key.workload.clone(),
            scope: format!("build {}", self.id),
            seed: None,
        })
    }
}

/// The caches of its project that a build may use. Scopes are opaque to the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheAccess {
    /// The service that owns the caches. The layers of Dockerfiles are shared by all services in a scope.
    pub service: Name,
    /// The only scope that the build reads and writes.
    pub scope: String,
    /// The scope from which a cache is copied if `scope` lacks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<String>,
}

/// How the base images of a Dockerfile are pulled, from the workload's `container` settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BaseImagePull {
    /// Whether to pull images that the node already has.
    pub always: bool,
    /// The name of a registry login on the node.
    pub auth: Option<String>,
    /// The value of the secret in `container.auth_secret`.
    #[serde(serialize_with = "crate::secret::sent")]
    pub secret: Option<SecretValue>,
}

/// A progress update from a build. The last update is the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BuildUpdate {
    /// The current step, starting at 1. Step 0 is preparation.
    Step(u32),
    Done(Box<BuildProduct>),
    /// The build failed and would fail on any node.
    Failed(BuildFailure),
    /// The build failed because of this node, and may succeed on another.
    #[serde(rename = "broken")]
    NodeFailed(String),
}

/// The output of a successful build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildProduct {
    pub artifact: Digest,
    /// The image ID, if the artifact is a container image.
    #[serde(default)]
    pub image: Option<String>,
    /// The versions of the tools that the steps used. Older agents report none, and use the node's default versions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tools: BTreeMap<String, String>,
    /// The source of each tool that the node downloaded.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<String, String>,
    /// The declarations of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub declared: Option<crate::spec::ImageDeclarations>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildFailure {
    /// What happened, for example `exited with status 1`.
    pub why: String,
    /// The last lines of the step's output.
    #[serde(default)]
    pub last_lines: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Box<BuildCause>>,
}
