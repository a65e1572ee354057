//! API types for deploying a project and for parsing a project file on the server.

use std::collections::BTreeMap;

use optimus_common::commit::CommitInfo;
use optimus_common::ids::{Name, WorkloadKey};
use optimus_common::secret::SecretValue;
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
    /// Secrets to store with the deploy, which needs the `secrets` permission. Replacing another value is a hazard.
    #[serde(
        default,
        skip_serializing_if = "BTreeMap::is_empty",
        serialize_with = "optimus_common::secret::sent"
    )]
    #[schema(value_type = BTreeMap<String, String>)]
    pub secrets: BTreeMap<String, SecretValue>,
    /// The commit of the checkout that is deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<CommitInfo>,
    /// The hashes of the deployed commit and its ancestors: the newest 2,000, with at least 12 digits each. Omit this if the history
    /// is incomplete, as in a shallow clone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<String>,
}

impl DeployRequest {
    /// Returns the request for a spec that has no file.
    pub fn new(spec: ProjectSpec) -> Self {
        DeployRequest {
            spec,
            source: None,
            if_revision: None,
            if_plan: None,
            unsaid: BTreeMap::new(),
            file: None,
            volume_sources: None,
            compose: None,
            secrets: BTreeMap::new(),
            commit: None,
            history: vec![],
        }
    }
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
    /// What the first deploy of a detected application creates and runs, one step each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub first_deploy: Vec<String>,
    /// The variables that a detected application requires, and that have no value. Set them as secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_variables: Vec<String>,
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
    /// Workloads that the project file used to declare and no longer does. They are stopped once the deploy has succeeded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<WorkloadKey>,
    /// The changed settings, overrides and removals of each workload that existed before.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reports: BTreeMap<Name, ChangeReport>,
    /// The workloads whose tag now stands for another image. With `newest`, also those that have another tag.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub updated_images: Vec<Name>,
    pub index: u64,
    /// In a dry run, the hazards that would hold the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hazards: Vec<super::Hazard>,
    /// The request's secrets that did not exist, and those that had another value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stored_secrets: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced_secrets: Vec<String>,
    /// Those of `dropped` that keep running, because they are databases or another workload refers to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_running: Vec<Name>,
}

/// The body of any request that can create a release, with the hazards that it accepts.
#[derive(Serialize)]
pub struct Accepting<'a, T> {
    #[serde(flatten)]
    pub body: &'a T,
    #[serde(skip_serializing_if = "super::HazardNames::is_empty")]
    pub accept: &'a super::HazardNames,
}
