//! Response types that many resources share: pages, errors, reasons and acknowledgements.

use optimus_common::reason::Reason;
use optimus_common::spec::FieldError;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Deployment;

/// One page of a collection.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// Pass this as `page_token` to get the next page. Unset on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
    /// The state index at which the page was read.
    pub index: u64,
    /// The approximate number of items across all pages. It does not affect the page's ETag.
    #[serde(default)]
    pub total_size_estimate: u64,
}

/// Default and maximum page size.
pub const PAGE_DEFAULT: usize = 50;
pub const PAGE_MAX: usize = 1000;

/// An error, as `application/problem+json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// A URI that identifies the problem type, such as `https://optimus.dev/errors/OPT-1104` or a standard one. It is only
    /// an identifier for programs to compare, not a link. `docs` links to the documentation.
    #[serde(rename = "type")]
    pub kind: String,
    pub title: String,
    pub status: u16,
    pub detail: String,
    /// A stable error code. Run `optimus explain CODE` for details.
    pub code: String,
    pub request_id: String,
    /// The request path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The trace ID from the request's `traceparent` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// A link to the documentation of the error code, relative to the server, such as `/errors/OPT-1104`. The page
    /// requires no credential.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docs: Option<String>,
    /// The older name of `docs`.
    #[serde(default)]
    pub docs_url: String,
    /// The rate limits that were exceeded, by their names in `RateLimit-Policy`.
    #[serde(
        default,
        rename = "violated-policies",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub violated_policies: Vec<String>,
    /// The individual validation errors in the request body.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<FieldError>,
    pub retryable: bool,
    /// The hazards that hold a change. To accept them, repeat the request with their names in `accept`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hazards: Vec<super::Hazard>,
    /// The grants that the change lacks. A cluster administrator makes each with `security-policy:grant`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub required_grants: Vec<optimus_common::privilege::PrivilegeGrant>,
}

/// A reason, in both human-readable and structured form.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReasonView {
    /// A stable code, for example `OPT-2302`.
    pub code: String,
    /// A short title, for example `out of memory`.
    pub title: String,
    pub message: String,
    pub hint: String,
    pub detail: Reason,
}

impl From<&Reason> for ReasonView {
    fn from(reason: &Reason) -> Self {
        // Use the root cause of a crash loop or missed deadline, because that is what the user can fix.
        let code = reason.root_cause().code();
        ReasonView {
            code: code.code.into(),
            title: code.title.into(),
            message: (reason.unmet_need())
                .map_or_else(|| reason.to_string(), |need| need.message()),
            hint: (reason.root_cause().unmet_need())
                .map_or_else(|| code.about.into(), |need| need.fix.to_string()),
            detail: reason.clone(),
        }
    }
}

/// The response to a scale, restart, stop or remove request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = ActionAnswer)]
pub struct ActionResponse {
    pub index: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Deployment>,
    /// False if the workload was already in the requested state.
    pub changed: bool,
    /// The changed settings, if the action selects another release, as a rollback does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<super::ChangeReport>,
    /// For the rollback of a whole deploy, its other workloads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<super::OtherRollback>,
    /// In a dry run, the hazards that would hold the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hazards: Vec<super::Hazard>,
}

/// The response to removing a quota, a pool's settings or a volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = RemoveAnswer)]
pub struct RemoveResponse {
    pub index: u64,
    /// False for a dry run.
    pub changed: bool,
}
