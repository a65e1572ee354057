//! API types for the list of problems and notices, from which every status display is derived.

use optimus_common::ids::{Name, WorkloadKey};
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How urgent an entry of the problem list is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProblemSeverity {
    /// A risk that is not a failure. It raises no alert and changes no exit code.
    Notice,
    Warning,
    Critical,
}

impl ProblemSeverity {
    pub fn as_str(self) -> &'static str {
        match self {
            ProblemSeverity::Notice => "notice",
            ProblemSeverity::Warning => "warning",
            ProblemSeverity::Critical => "critical",
        }
    }
}

/// A current failure or risk of a workload, a node, a repository or the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = HealthProblem)]
pub struct Problem {
    /// A stable identifier, such as `crash_loop`. Later versions may add codes.
    pub code: String,
    pub severity: ProblemSeverity,
    /// `PROJECT/ENVIRONMENT/WORKLOAD`, `node/NAME`, `repository/PROJECT` or `cluster`.
    pub subject: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Name>,
    /// The name of the node that has the problem, or of the dead node that caused it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// What is wrong, with current values.
    pub summary: String,
    /// Further facts, one sentence each.
    #[serde(default)]
    pub evidence: Vec<String>,
    /// A command to run, or a sentence with commands in backticks.
    pub next_step: String,
    /// When the problem began, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// The IDs of the firing alerts that report this problem.
    #[serde(default)]
    pub alerts: Vec<String>,
    /// Whether the problem is in the preview of a pull request, and so says nothing about the project's health.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preview: bool,
}

impl Problem {
    /// Creates a problem of the cluster. The `of_` methods change the subject.
    pub fn new(code: &str, severity: ProblemSeverity, summary: String, next_step: String) -> Self {
        Problem {
            code: code.to_owned(),
            severity,
            subject: "cluster".to_owned(),
            project: None,
            environment: None,
            workload: None,
            node: None,
            summary,
            evidence: vec![],
            next_step,
            since: None,
            alerts: vec![],
            preview: false,
        }
    }

    pub fn of_workload(self, key: &WorkloadKey) -> Self {
        Problem {
            subject: key.to_string(),
            project: Some(key.project.clone()),
            environment: Some(key.environment.clone()),
            workload: Some(key.workload.clone()),
            ..self
        }
    }

    pub fn of_node(self, name: &str) -> Self {
        Problem {
            subject: format!("node/{name}"),
            node: Some(name.to_owned()),
            ..self
        }
    }

    pub fn of_repository(self, project: &Name) -> Self {
        Problem {
            subject: format!("repository/{project}"),
            project: Some(project.clone()),
            ..self
        }
    }

    /// Returns whether a deploy of the workload must not report success. If its deployment has just succeeded and all
    /// replicas are still ready, crashes and failed requests may date from before that.
    pub fn fails_deploy(&self, is_freshly_proven: bool) -> bool {
        match self.code.as_str() {
            "unavailable" | "volume_node_down" | "primary_down" => true,
            "crash_loop" | "requests_failing" => !is_freshly_proven,
            _ => false,
        }
    }

    pub fn is_notice(&self) -> bool {
        self.severity == ProblemSeverity::Notice
    }
}

/// The response of `GET /v1/problems`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProblemList {
    /// The failures, the most severe first.
    pub problems: Vec<Problem>,
    /// The number of problems that exceed the limit and are not listed.
    pub problems_more: u32,
    /// The risks that are not failures.
    pub notices: Vec<Problem>,
    /// The number of notices that exceed the limit and are not listed.
    pub notices_more: u32,
    pub index: u64,
}
