//! API types for deploying a project and for parsing a project file on the server.

use std::collections::BTreeMap;

use optimus_common::ids::{Name, WorkloadKey};
use optimus_common::spec::{ComposeSource, InheritedFields, ProjectSpec, VolumeSource};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ChangeReport, Deployment, SpecChange};

/// The body of `POST /v1/deploy`, which applies a project file and starts a deployment for each changed workload.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DeployRequest {
    #[serde(flatten)]
    pub spec: ProjectSpec,
    /// The text of the project file, stored with the release for reference. At most 256 KiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Deploy only if none of the file's workloads changed after this state index (`revision`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_revision: Option<u64>,
    /// Deploy only if the plan still matches this plan `digest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_plan: Option<String>,
    /// The fields that the file omits, by workload. For these, the environment's defaults override the values in
    /// `spec`.
    #[serde(
        default,
        alias = "inherited",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub unsaid: BTreeMap<Name, InheritedFields>,
    /// Identifies the project file, for example by its repository and path. At most 1024 bytes. Workloads that were
    /// last deployed with the same value and are missing from this request are reported as `dropped`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// For a converted Compose project, the volume that each mount source gets. The deploy records them, and is refused
    /// if one differs from the environment's record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_sources: Option<Vec<VolumeSource>>,
    /// The files of a converted Compose project, which the environment remembers for the next deploy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compose: Option<ComposeSource>,
}

/// The body of `POST /v1/project-files:read`: a project file to parse, optionally with its directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReadFileRequest {
    /// The text of the project file, at most 256 KiB. If it is empty and `files` is set, it is generated as by `optimus
    /// init`.
    #[serde(default)]
    pub source: String,
    /// The project to use if the file does not name one.
    pub project: Name,
    pub environment: Name,
    /// The project directory, as a bundle of at most 64 MiB uploaded with `PUT /v1/artifacts/{digest}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<optimus_common::artifact::Digest>,
    /// The environment whose volumes a Compose file keeps, if the result will be deployed to another than `environment`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes_of: Option<Name>,
}

/// A parsed project file, ready to plan or deploy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = ReadFileAnswer)]
pub struct ReadFileResponse {
    pub request: DeployRequest,
    /// Warnings that do not prevent deploying the file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The project file text that was used, if a directory was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The detected project type if the directory has no project file, for example `Python with Flask`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found: Option<String>,
    /// The passwords in a converted Compose project, which `request` refers to as secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<super::FoundSecret>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = DeployAnswer)]
pub struct DeployResponse {
    pub deployments: Vec<Deployment>,
    /// Workloads that already matched the file.
    pub unchanged: Vec<WorkloadKey>,
    /// The changes from the previous release, for each changed workload.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub changes: BTreeMap<Name, Vec<SpecChange>>,
    /// Workloads that the project file used to declare and no longer does. They keep running until they are removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<WorkloadKey>,
    /// The changed settings, overrides and removals of each workload that existed before.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reports: BTreeMap<Name, ChangeReport>,
    /// The workloads whose tag now stands for another image. With `newest`, also those that have another tag.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub updated_images: Vec<Name>,
    pub index: u64,
}
