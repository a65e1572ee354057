//! The workload spec: a parsed project file with all defaults filled in.
//!
//! [`parse_toml`] and [`parse_json`] read `optimus.toml` and JSON of the same shape. They reject unknown keys with a
//! suggestion, and every error has a location. The result uses the [`types`] that the control plane stores and agents
//! receive, which have no reader-dependent defaults. [`check`] validates a spec from any source, and the server runs it
//! again on what clients send. [`fields`] documents every field once, for the parser, `optimus explain` and the
//! template.

mod app_volumes;
mod automatic_volumes;
pub mod autoscale;
pub mod backup;
pub mod build;
mod check;
mod command;
mod compose_source;
pub mod config_template;
mod container;
mod container_options;
mod cron;
pub mod database;
mod edited;
mod engine_options;
mod env_references;
mod error;
mod extends;
pub mod fields;
mod files;
mod generated_secrets;
mod host_paths;
mod image_declarations;
mod inherited;
pub mod job;
mod job_fields;
mod kept_files;
pub mod monitoring;
mod mounts;
pub mod network;
mod node;
pub mod overrides;
pub mod php_dev_server;
pub mod php_site;
pub mod pipeline;
pub mod placement;
pub mod processes;
mod promote;
mod read;
mod read_build;
mod read_pipeline;
mod read_placement;
mod resolved_image;
mod resource_warnings;
mod runtime;
mod storage;
mod stored_names;
mod subpaths;
mod suggest;
mod template;
#[cfg(test)]
mod tests;
pub mod types;
mod update;
mod values;
mod window;

pub use app_volumes::{APP_VOLUMES_ATTRIBUTE, NO_SEED_LABEL, volume_variable};
pub use automatic_volumes::{
    DataHint, FILE_VOLUMES_ATTRIBUTE, is_data_file, is_database_file, is_plain_path,
};
pub use autoscale::{Autoscale, ScaleSchedule};
pub use backup::{BackupPolicy, Consistency, ContinuousDatabase, DrillPolicy, RetentionPolicy};
pub use check::{check, secret_name_error};
pub(crate) use check::{is_variable_name, variable_name_error};
pub use command::parse_line;
pub use compose_source::{ComposeSource, OpenRoutes};
pub use container::{Container, ContainerNetwork, PullPolicy};
pub use container_options::{BIND_NODE, PortProtocol, Ulimit};
pub use cron::{CronError, CronOccurrence, CronSchedule};
pub use edited::parse_edited;
pub use engine_options::{
    COMPOSE_ATTRIBUTE, EngineOptions, HOST_GATEWAY, HostAccess, SHARED_NETWORK_ATTRIBUTE,
    is_engine_socket,
};
pub use env_references::{Bindings, BoundName};
pub use error::{FieldError, SpecError, SpecErrors};
pub use fields::{explain_field, field, field_names};
pub use files::{ConfigFile, OnChange, TEMPLATE_MAX};
pub use generated_secrets::{SecretFormat, SecretGenerator};
pub use host_paths::{is_system_path, normalize_host_path};
pub use image_declarations::{ImageDeclarations, ImageStorage, image_volume_name};
pub use inherited::InheritedFields;
pub use job::{
    KEEP_MAX, MissedRunPolicy, OverlapPolicy, PayloadRule, RunInput, RunOn, RunPolicy, Schedule,
};
pub use kept_files::KEPT_FILES_ATTRIBUTE;
pub use monitoring::{MetricsEndpoint, Monitoring};
pub use mounts::{Mount, MountSource, Upload};
pub use pipeline::PipelineSpec;
pub use placement::{
    Affinity, AssignedDevice, Attribute, Constraint, DeviceRequest, NodeField, Placement, Spread,
    VolumeMount,
};
pub use promote::{PromotedSpec, promote_spec};
pub use read::{DEFAULT_ENVIRONMENT, MIN_READY_UNCHECKED};
pub use read_build::BuildSource;
pub use resolved_image::{
    PULL_DURATION_MAX, RECORDED_IMAGES_ATTRIBUTE, REGISTRY_CHECKS_ATTRIBUTE, ResolvedImage,
};
pub use runtime::{RuntimeSpec, SandboxProfile, Sidecar};
pub use storage::{
    MountedVolume, StackStorage, VOLUME_SOURCE_LENGTH_MAX, VOLUME_SOURCES_MAX, VolumeSource,
};
pub use subpaths::{SUBPATHS_ATTRIBUTE, SubpathMount};
pub use template::template;
pub use types::*;
pub use update::find_after_cycle;
pub use window::DailyWindow;

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::ids::Name;

/// Maximum size of a project file.
pub const FILE_MAX: usize = 256 << 10;
/// Maximum number of errors reported for one file.
pub const ERRORS_MAX: usize = 20;

/// The inputs to parsing other than the file's text.
#[derive(Debug, Clone)]
pub struct ParseContext {
    /// The project to use if the file does not name one. Usually the name of its directory.
    pub default_project: Option<Name>,
    /// The absolute directory against which relative paths are resolved.
    pub base_dir: PathBuf,
    /// The environment to resolve the file for. Defaults to `dev`.
    pub environment: Option<Name>,
}

/// A parsed project file.
#[derive(Debug, Clone, PartialEq)]
pub struct ParsedProject {
    pub spec: ProjectSpec,
    /// Warnings that do not make the file invalid.
    pub warnings: Vec<String>,
    /// The environments that have an overlay in the file.
    pub environments: Vec<Name>,
    /// The source of each workload that has a build. Their plans contain only what the file specifies, without
    /// detection.
    pub sources: BTreeMap<Name, BuildSource>,
    /// The fields that each workload inherits from the environment.
    pub inherited: BTreeMap<Name, InheritedFields>,
}

/// Parses an `optimus.toml`. Never panics on any input.
pub fn parse_toml(
    file_name: &str,
    text: &str,
    context: &ParseContext,
) -> Result<ParsedProject, SpecErrors> {
    let failed = |errors| SpecErrors::new(file_name, text, errors);
    read::project(&toml_tree(text).map_err(failed)?, context).map_err(failed)
}

/// Parses the project file that a release has stored. It can have the keys of earlier releases.
pub fn parse_stored_toml(text: &str, context: &ParseContext) -> Result<ParsedProject, SpecErrors> {
    let failed = |errors| SpecErrors::new("optimus.toml", text, errors);
    let mut root = toml_tree(text).map_err(failed)?;
    loop {
        match read::project(&root, context) {
            Err(errors) if stored_names::rename_rejected(&mut root, &errors) => {}
            result => return result.map_err(failed),
        }
    }
}

/// Parses only the `[pipeline]` table of an `optimus.toml`. A file without one has the default pipeline.
pub fn read_pipeline(text: &str) -> Result<PipelineSpec, SpecErrors> {
    toml_tree(text)
        .and_then(|root| read::pipeline(&root))
        .map_err(|errors| SpecErrors::new("optimus.toml", text, errors))
}

fn toml_tree(text: &str) -> Result<node::Node, Vec<SpecError>> {
    if text.len() > FILE_MAX {
        return Err(vec![SpecError::new(
            None,
            format!(
                "the file is {} bytes long; the limit is {FILE_MAX}",
                text.len()
            ),
        )]);
    }
    node::from_toml(text)
}

/// Parses JSON of the same shape as `optimus.toml`. Errors have JSON pointers instead of line numbers.
pub fn parse_json(
    value: &serde_json::Value,
    context: &ParseContext,
) -> Result<ParsedProject, SpecErrors> {
    let failed = |errors| SpecErrors::new("", "", errors);
    read::project(&node::from_json(value).map_err(failed)?, context).map_err(failed)
}
