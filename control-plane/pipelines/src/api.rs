//! The API operations that pipelines use.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::StatusCode;
use optimus_api_types::environments::PromoteRequest;
use optimus_api_types::v1::{
    Artifact, DeployRequest, DeployResponse, DeploymentActionRequest, Hazard, HazardNames,
    NeedsResponse, Problem, ReadFileRequest, ReadFileResponse, SecretRequest,
};
use optimus_common::artifact::Digest;
use optimus_common::privilege::PrivilegeGrant;
use optimus_common::{Name, WorkloadKey};
use optimus_core::access::{Permissions, Scope};
use optimus_core::state::VolumeKey;

/// An API call, which is sent when it is awaited.
pub type Call<T> = BoxFuture<'static, Result<T, CallError>>;

/// The API of this server. An implementation must authorize, validate and audit each call like a user's request.
pub trait PipelineApi: Send + Sync + 'static {
    /// Parses a project file, or detects the project in its uploaded files.
    fn read_project_file(
        &self,
        caller: Caller,
        request: &ReadFileRequest,
    ) -> Call<ReadFileResponse>;

    /// Stores the part at `offset` of an artifact that has `size` bytes in total.
    fn upload_artifact_part(
        &self,
        caller: Caller,
        digest: Digest,
        offset: usize,
        size: usize,
        part: Bytes,
    ) -> Call<Artifact>;

    /// Returns what a project needs and no node can provide.
    fn check_needs(&self, caller: Caller, request: &DeployRequest) -> Call<NeedsResponse>;

    /// Starts the deployments of a project.
    fn deploy(&self, caller: Caller, request: &DeployRequest) -> Call<DeployResponse>;

    /// Promotes releases to an environment of the caller's project, and returns the warnings.
    fn promote(&self, caller: Caller, to: &Name, request: &PromoteRequest) -> Call<Vec<String>>;

    /// Aborts a workload's newest deployment.
    fn abort_deployment(
        &self,
        caller: Caller,
        workload: &WorkloadKey,
        request: &DeploymentActionRequest,
    ) -> Call<()>;

    /// Rolls a workload back to an earlier release.
    fn roll_back(
        &self,
        caller: Caller,
        workload: &WorkloadKey,
        request: &DeploymentActionRequest,
    ) -> Call<()>;

    /// Starts a run of a job, and returns its number.
    fn run_job(&self, caller: Caller, workload: &WorkloadKey) -> Call<u64>;

    /// Stops a workload without removing it.
    fn stop_workload(&self, caller: Caller, workload: &WorkloadKey) -> Call<()>;

    /// Removes a workload. A workload that does not exist counts as removed.
    fn remove_workload(&self, caller: Caller, workload: &WorkloadKey) -> Call<()>;

    /// Removes a volume. A volume that does not exist counts as removed.
    fn remove_volume(&self, caller: Caller, volume: &VolumeKey, delete_files: bool) -> Call<()>;

    /// Sets a secret in an environment of the caller's project.
    fn set_secret(
        &self,
        caller: Caller,
        environment: &Name,
        name: &str,
        request: &SecretRequest,
    ) -> Call<()>;
}

/// The identity `pipeline:<project>` in one call, with `permissions` in `scopes`. It never has `approve`, and scopes
/// outside the project are ignored.
#[derive(Clone)]
pub struct Caller {
    pub project: Name,
    pub permissions: Permissions,
    pub scopes: Vec<Scope>,
    /// Calls with the same key take effect once, and must have the same operation and arguments.
    pub idempotency_key: Option<String>,
    /// The hazards that a user has accepted for this call.
    pub accepted: HazardNames,
}

impl Caller {
    pub(crate) fn new(project: &Name, permissions: Permissions, scopes: Vec<Scope>) -> Self {
        Caller {
            project: project.clone(),
            permissions,
            scopes,
            idempotency_key: None,
            accepted: HazardNames::new(),
        }
    }
}

/// A failed API call.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct CallError {
    pub status: StatusCode,
    /// The problem's detail and its first field errors, for display.
    pub message: String,
    /// Whether the same call may succeed later, for example after an election.
    pub retryable: bool,
    /// The hazards that hold the change.
    pub hazards: Vec<Hazard>,
}

impl CallError {
    /// Creates the error of a call that could not be sent, or whose response could not be read.
    pub fn internal(cause: impl std::fmt::Display) -> Self {
        CallError {
            status: StatusCode::INTERNAL_SERVER_ERROR,
            message: format!("internal API call failed: {cause}"),
            retryable: false,
            hazards: vec![],
        }
    }

    /// Converts an error response.
    pub fn from_problem(status: StatusCode, problem: Problem) -> Self {
        /// Maximum number of field errors that a message lists.
        const FIELD_ERRORS_MAX: usize = 3;
        let Problem {
            title,
            detail,
            errors,
            retryable,
            hazards,
            required_grants,
            ..
        } = problem;
        // A detail of several lines quotes the project file, and is unreadable as a run's one-line reason.
        let mut message = if detail.contains('\n') && !errors.is_empty() {
            title
        } else {
            detail
        };
        for error in errors.iter().take(FIELD_ERRORS_MAX) {
            if !message.contains(&error.message) {
                message = format!("{message}; `{}`: {}", error.pointer, error.message);
            }
        }
        if !required_grants.is_empty() {
            message = format!("{message}; {}", PrivilegeGrant::hint(&required_grants));
        }
        CallError {
            status,
            message,
            retryable,
            hazards,
        }
    }

    pub fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }
}

#[cfg(test)]
mod tests {
    use optimus_common::spec::FieldError;

    use super::*;

    #[test]
    fn quoted_project_file_is_replaced_by_its_field_errors() {
        let problem = Problem {
            title: "the project file is not valid".into(),
            detail: "unknown key `replcas`\n8 | replcas = 2".into(),
            errors: vec![FieldError {
                pointer: "/replcas".into(),
                message: "unknown key `replcas`".into(),
            }],
            ..Problem::default()
        };
        let error = CallError::from_problem(StatusCode::UNPROCESSABLE_ENTITY, problem);
        assert_eq!(
            error.message,
            "the project file is not valid; `/replcas`: unknown key `replcas`"
        );
    }
}
