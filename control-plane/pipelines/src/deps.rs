//! The dependencies of the pipeline tasks.

use std::sync::Arc;

use optimus_control_plane::artifacts::Artifacts;
use optimus_control_plane::artifacts::sources::Sources;
use optimus_control_plane::identity::SecretBox;
use optimus_control_plane::store::Store;
use optimus_control_plane::telemetry::Telemetry;

use crate::api::PipelineApi;

/// The services that pipeline tasks use.
#[derive(Clone)]
pub struct PipelineDeps {
    pub api: Arc<dyn PipelineApi>,
    pub store: Store,
    pub telemetry: Telemetry,
    pub secrets: Arc<dyn SecretBox>,
    pub artifacts: Arc<Artifacts>,
    /// Whether a git host may have a loopback address.
    pub allow_loopback: bool,
    /// Reads the templates of a template source.
    pub sources: Option<Sources>,
}
