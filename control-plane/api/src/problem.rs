//! Maps errors to HTTP responses. Every error is sent as `application/problem+json` (RFC 9457).

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, UPGRADE, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};
use optimus_api_types::v1::Problem;
use optimus_common::Span;
use optimus_common::reason::{Code, code};
use optimus_common::spec::FieldError;
use optimus_control_plane::agent_calls::AgentCallError;
use optimus_control_plane::store::ProposeError;
use optimus_core::admission::Refusal;
use optimus_core::state::command::CommandError;
use optimus_core::state::two_factor::TwoFactorError;
use optimus_core::state::{AccessChangeError, IngressError, PipelineError};

use crate::auth::oidc::ProviderError;
use crate::auth::{AuthError, LoginError, Permission};

pub const PROBLEM_JSON: &str = "application/problem+json";
/// Prefix of the problem type. No such site exists, but clients may compare the value, so it must not change.
const TYPE_PREFIX: &str = "https://optimus.dev/errors/";
/// Path under which the server documents each error code.
pub(crate) const DOCS_PREFIX: &str = "/errors/";
/// Problem type for an exceeded quota, from the IETF rate limit draft.
const QUOTA_EXCEEDED: &str = "https://iana.org/assignments/http-problem-types#quota-exceeded";
/// Maximum number of field errors listed. Further ones are only counted in the detail.
pub const FIELD_ERRORS_MAX: usize = 50;
/// Retry delay suggested when the server has no better estimate.
pub const RETRY_DEFAULT: Duration = Duration::from_secs(1);

/// An error that will be sent as a [`Problem`]. The request id is added when the response is built.
#[derive(Debug, Clone)]
pub struct ApiError(Box<ApiErrorInner>);

/// The contents of an [`ApiError`]. Boxed to keep results small on the success path.
#[derive(Debug, Clone)]
pub struct ApiErrorInner {
    pub status: StatusCode,
    pub code: Code,
    pub detail: String,
    /// Overrides the error code's default hint.
    pub hint: Option<String>,
    pub errors: Vec<FieldError>,
    /// The hazards that hold the change.
    pub hazards: Vec<optimus_api_types::v1::Hazard>,
    /// The grants that the change lacks.
    pub required_grants: Vec<optimus_common::privilege::PrivilegeGrant>,
    pub retry_after: Option<Duration>,
    /// The `Allow` header of a 405 response.
    pub allow: Option<String>,
    /// The `Upgrade` header of a 426 response.
    pub upgrade: Option<&'static str>,
    /// Name of the rate limit policy that was exceeded.
    pub violated_policy: Option<&'static str>,
    /// The findings of a failed read of a backup, for the handler. They are not sent.
    pub findings: optimus_common::backup::Findings,
}

impl ApiError {
    pub fn new(status: StatusCode, code: Code, detail: impl Into<String>) -> Self {
        ApiError(Box::new(ApiErrorInner {
            status,
            code,
            detail: detail.into(),
            hint: None,
            errors: Vec::new(),
            hazards: Vec::new(),
            required_grants: Vec::new(),
            retry_after: None,
            allow: None,
            upgrade: None,
            violated_policy: None,
            findings: Default::default(),
        }))
    }

    pub fn bad_request(detail: impl Into<String>) -> Self {
        ApiError::new(StatusCode::BAD_REQUEST, code::BAD_REQUEST, detail)
    }
    /// 401: the caller is not authenticated. `hint` gives advice for this specific case.
    pub fn unauthenticated(detail: impl Into<String>, hint: impl Into<String>) -> Self {
        ApiError::new(StatusCode::UNAUTHORIZED, code::UNAUTHENTICATED, detail).hint(hint)
    }
    /// 403: the caller lacks permission. `hint` gives advice for this specific case.
    pub fn forbidden(detail: impl Into<String>, hint: impl Into<String>) -> Self {
        ApiError::new(StatusCode::FORBIDDEN, code::FORBIDDEN, detail).hint(hint)
    }
    pub fn not_found(detail: impl Into<String>) -> Self {
        ApiError::new(StatusCode::NOT_FOUND, code::NOT_FOUND, detail)
    }
    pub fn method_not_allowed(method: &http::Method, allow: String) -> Self {
        let mut error = ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            code::METHOD_NOT_ALLOWED,
            format!("method {method} is not allowed; use {allow}"),
        );
        error.allow = Some(allow);
        error
    }
    pub fn unsupported_media(found: Option<&str>) -> Self {
        let detail = match found {
            Some(found) => format!("unsupported Content-Type `{found}`; use application/json"),
            None => "the request has no Content-Type; use application/json".into(),
        };
        ApiError::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            code::UNSUPPORTED_MEDIA,
            detail,
        )
    }
    pub fn too_large(limit: usize) -> Self {
        ApiError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            code::TOO_LARGE,
            format!("the request body is larger than {limit} bytes"),
        )
    }
    pub fn timed_out(limit: Duration) -> Self {
        ApiError::new(
            StatusCode::GATEWAY_TIMEOUT,
            code::TIMED_OUT,
            format!("the request timed out after {}", Span::from(limit)),
        )
    }
    pub fn conflict(detail: impl Into<String>) -> Self {
        ApiError::new(StatusCode::CONFLICT, code::CONFLICT, detail)
    }
    pub fn gone(detail: impl Into<String>) -> Self {
        ApiError::new(StatusCode::GONE, code::GONE, detail)
    }
    /// 422: the body was parsed but failed validation. `errors` identifies the fields by JSON pointer.
    pub fn invalid(code: Code, detail: impl Into<String>, mut errors: Vec<FieldError>) -> Self {
        let mut error = ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, code, detail);
        if errors.len() > FIELD_ERRORS_MAX {
            let counted = format!(
                "{} ({} errors, the first {FIELD_ERRORS_MAX} are listed)",
                error.detail,
                errors.len()
            );
            error.detail = counted;
            errors.truncate(FIELD_ERRORS_MAX);
        }
        error.errors = errors;
        error
    }
    pub fn overloaded(detail: impl Into<String>) -> Self {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code::OVERLOADED, detail)
            .retry(RETRY_DEFAULT)
    }
    pub fn behind(detail: impl Into<String>) -> Self {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code::SERVER_BEHIND, detail)
            .retry(RETRY_DEFAULT)
    }
    pub fn host_not_allowed(detail: impl Into<String>) -> Self {
        ApiError::new(StatusCode::FORBIDDEN, code::HOST_NOT_ALLOWED, detail)
    }
    /// 500: an internal error. The cause is logged and not sent to the client.
    pub fn internal(cause: impl std::fmt::Display) -> Self {
        tracing::error!(error = %cause, "request failed");
        ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            code::INTERNAL,
            "internal server error",
        )
    }
    pub fn retry(mut self, after: Duration) -> Self {
        self.retry_after = Some(after);
        self
    }
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Converts the error to the form that clients see.
    pub fn problem(&self, request_id: &str) -> Problem {
        let retryable = matches!(self.status.as_u16(), 429 | 502 | 503 | 504);
        let docs = format!("{DOCS_PREFIX}{}", self.code.code);
        Problem {
            kind: self.violated_policy.map_or_else(
                || format!("{TYPE_PREFIX}{}", self.code.code),
                |_| QUOTA_EXCEEDED.into(),
            ),
            title: self.code.title.into(),
            status: self.status.as_u16(),
            detail: self.detail.clone(),
            code: self.code.code.into(),
            request_id: request_id.into(),
            instance: None,
            trace_id: None,
            hint: Some(self.hint.clone().unwrap_or_else(|| self.code.about.into())),
            docs: Some(docs.clone()),
            docs_url: docs,
            violated_policies: self
                .violated_policy
                .into_iter()
                .map(str::to_owned)
                .collect(),
            errors: self.errors.clone(),
            hazards: self.hazards.clone(),
            required_grants: self.required_grants.clone(),
            retryable,
        }
    }

    pub(crate) fn into_response(
        self,
        request_id: &str,
        path: &str,
        trace_id: Option<&str>,
    ) -> Response {
        let instance = Some(path.to_owned());
        let trace_id = trace_id.map(str::to_owned);
        let problem = Problem {
            instance,
            trace_id,
            ..self.problem(request_id)
        };
        let body = serde_json::to_vec(&problem).expect("a problem always serializes to JSON");
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        if let Some(after) = self.retry_after {
            // Round up to whole seconds: retrying too early is worse than retrying late.
            headers.insert(
                RETRY_AFTER,
                HeaderValue::from(after.as_millis().div_ceil(1000).clamp(1, 3600) as u64),
            );
        }
        if let Some(allow) = self
            .allow
            .as_deref()
            .and_then(|allow| HeaderValue::try_from(allow).ok())
        {
            headers.insert(ALLOW, allow);
        }
        if let Some(upgrade) = self.upgrade {
            headers.insert(UPGRADE, HeaderValue::from_static(upgrade));
        }
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(
                WWW_AUTHENTICATE,
                HeaderValue::from_static("Bearer realm=\"optimus\""),
            );
        }
        response
    }
}

impl Deref for ApiError {
    type Target = ApiErrorInner;
    fn deref(&self) -> &ApiErrorInner {
        &self.0
    }
}
impl DerefMut for ApiError {
    fn deref_mut(&mut self) -> &mut ApiErrorInner {
        &mut self.0
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let (status, code) = match refusal {
            Refusal::Forbidden(error) => return (*error).into(),
            Refusal::NotGranted(_) | Refusal::PrivilegedPreview(_) => {
                (StatusCode::FORBIDDEN, code::PRIVILEGE_NOT_GRANTED)
            }
            Refusal::ForeignImage(_) => (StatusCode::FORBIDDEN, code::FORBIDDEN),
            Refusal::MissingSecrets { .. } | Refusal::MissingVolumes { .. } => {
                (StatusCode::CONFLICT, code::MISSING_DEPENDENCY)
            }
            Refusal::OverrideConflict { .. }
            | Refusal::UnusablePassword(_)
            | Refusal::DevelopmentServer { .. }
            | Refusal::SecondWriter(_) => (StatusCode::CONFLICT, code::CONFLICT),
        };
        let mut error = ApiError::new(status, code, refusal.to_string()).hint(refusal.hint());
        if let Refusal::NotGranted(grants) = refusal {
            error.required_grants = grants;
        }
        error
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        let detail = error.to_string();
        match error {
            ProposeError::NoLeader { retry_after } => {
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code::NO_LEADER, detail).retry(retry_after.as_duration())
            }
            ProposeError::Overloaded { retry_after } => ApiError::overloaded(detail).retry(retry_after.as_duration()),
            ProposeError::Unknown { retry_after } => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code::NO_LEADER, detail)
                .retry(retry_after.as_duration())
                .hint("retry with the same Idempotency-Key; without a key, check whether the change took effect before you retry"),
            ProposeError::TimedOut(_) => ApiError::new(StatusCode::GATEWAY_TIMEOUT, code::TIMED_OUT, detail),
            ProposeError::TooLarge { .. } => ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, code::TOO_LARGE, detail)
                .hint("split the workloads between two project files"),
            ProposeError::DiskFull { .. } => ApiError::new(StatusCode::INSUFFICIENT_STORAGE, code::SERVER_DISK_FULL, detail)
                .hint("free up space on the file system of that server's data directory, then retry; no restart is needed"),
            ProposeError::Stopping => ApiError::overloaded(detail).hint("try another server, or retry after this one has restarted"),
        }
    }
}

/// Returns a hint on how to obtain `permission`.
fn permission_hint(permission: Permission) -> String {
    match permission.rank() {
        Some(rank) => format!(
            "this requires a role with `{permission}` in this scope, such as {}; ask an administrator to grant it. A role in a \
             project does not cover nodes or other cluster-wide resources. An API key may \
             also have fewer permissions than its user",
            rank.as_str()
        ),
        None => "a restricted API key cannot do this; log in as the key's user".to_owned(),
    }
}

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> Self {
        let detail = error.to_string();
        match error {
            AuthError::Missing => ApiError::unauthenticated(
                detail,
                "send `Authorization: Bearer` with an API key or an access token; for the CLI, run `optimus login`",
            ),
            AuthError::Invalid => ApiError::unauthenticated(
                detail,
                "log in again or use another API key; this credential is mistyped, expired or revoked",
            ),
            AuthError::AddressNotAllowed(_) => ApiError::forbidden(
                detail,
                "`optimus access keys` shows the key's allowed networks; behind a proxy, start the servers with --trust-proxy",
            ),
            AuthError::Forbidden(permission) | AuthError::ForbiddenIn(permission, _) => {
                ApiError::forbidden(detail, permission_hint(permission))
            }
            AuthError::MissingOrigin => ApiError::forbidden(
                detail,
                "browsers send the Origin header automatically; other clients should send an API key instead of a cookie",
            ),
            AuthError::Hidden(_) => ApiError::not_found(detail)
                .hint("`optimus whoami` shows your permissions and their scopes"),
            AuthError::Throttled { retry_after } => {
                let hint = "valid sessions, tokens and API keys are still accepted; to log in, wait for the time in `Retry-After`";
                ApiError::new(StatusCode::TOO_MANY_REQUESTS, code::UNAUTHENTICATED, detail)
                    .retry(retry_after)
                    .hint(hint)
            }
            AuthError::StaleState { retry_after } => {
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code::NO_LEADER, detail)
                    .retry(retry_after)
                    .hint(
                        "try another server; root can still use `optimus` on the server's own host",
                    )
            }
        }
    }
}

impl From<LoginError> for ApiError {
    fn from(error: LoginError) -> Self {
        let detail = error.to_string();
        match error {
            LoginError::WrongCredentials => ApiError::unauthenticated(
                detail,
                "an administrator can check that the user exists with `optimus access users` and reset the password",
            ),
            LoginError::InvalidRefreshToken => {
                ApiError::unauthenticated(detail, "run `optimus login`")
            }
            LoginError::Busy => ApiError::overloaded(detail),
            LoginError::NotAdmitted => ApiError::not_found(detail),
            LoginError::Provider(error) => error.into(),
            LoginError::Auth(error) => error.into(),
            LoginError::Password(_) => {
                ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, code::BAD_REQUEST, detail)
            }
            LoginError::Propose(error) => error.into(),
            LoginError::Refused(refusal) => refusal.into(),
            LoginError::NoSigner => ApiError::internal(detail),
        }
    }
}

impl From<TwoFactorError> for ApiError {
    fn from(error: TwoFactorError) -> Self {
        let detail = error.to_string();
        match error {
            TwoFactorError::AlreadyEnabled(_) => ApiError::conflict(detail)
                .hint("log in with a code; to use another app, run `optimus access 2fa disable` first"),
            TwoFactorError::NotEnabled(_) => ApiError::conflict(detail)
                .hint("`optimus login --user NAME --enable-2fa` sets it up"),
            TwoFactorError::CodeUsed => {
                ApiError::new(StatusCode::FORBIDDEN, code::OTP_REJECTED, detail)
                    .hint("each code works once; wait for the next one")
            }
            TwoFactorError::Throttled(wait) => {
                ApiError::new(StatusCode::TOO_MANY_REQUESTS, code::OTP_REJECTED, detail)
                    .retry(wait.as_duration())
                    .hint("if you did not enter them, ask an administrator to reset your password, which also ends the wait")
            }
        }
    }
}

impl From<ProviderError> for ApiError {
    fn from(error: ProviderError) -> Self {
        let detail = error.to_string();
        match error {
            ProviderError::Unknown(_) => ApiError::not_found(detail)
                .hint("`optimus access providers` lists the identity providers"),
            ProviderError::NotStarted => ApiError::unauthenticated(detail, "log in again"),
            ProviderError::Refused(_) | ProviderError::InvalidToken(_) => {
                ApiError::unauthenticated(
                    detail,
                    "log in again; if the problem persists, check the provider's configuration with `optimus access providers`",
                )
            }
            ProviderError::ClaimsRejected(_) => ApiError::forbidden(
                detail,
                "an administrator can change the required claims with `optimus access providers`",
            ),
            ProviderError::Unavailable(_) => ApiError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                code::PROVIDER_UNREACHABLE,
                detail,
            )
            .retry(RETRY_DEFAULT),
            ProviderError::Busy => ApiError::overloaded(detail),
        }
    }
}

impl From<AgentCallError> for ApiError {
    fn from(error: AgentCallError) -> Self {
        let detail = error.to_string();
        match error {
            AgentCallError::NotConnected => {
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code::NODE_DOWN, detail)
                    .retry(RETRY_DEFAULT)
            }
            AgentCallError::CircuitOpen(pause) => {
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code::NODE_DOWN, detail)
                    .retry(pause.as_duration())
            }
            AgentCallError::TimedOut => {
                ApiError::new(StatusCode::GATEWAY_TIMEOUT, code::TIMED_OUT, detail)
            }
            AgentCallError::Refused(_) => ApiError::conflict(detail),
        }
    }
}

impl From<CommandError> for ApiError {
    fn from(refusal: CommandError) -> Self {
        let detail = refusal.to_string();
        match refusal {
            CommandError::VolumeInUse { moving: true, .. } => ApiError::conflict(detail).hint("use `optimus volume move`"),
            CommandError::NoSuchWorkload(_)
            | CommandError::NoSuchNode(_)
            | CommandError::NoSuchRelease { .. }
            | CommandError::NoSuchQuota(_)
            | CommandError::NoSuchEnvironment(_)
            | CommandError::NoSuchPool(_)
            | CommandError::NoSuchVolume(_)
            | CommandError::NoSuchSecret(_)
            | CommandError::NoSuchWebhook(_)
            | CommandError::NoSuchReceiver(_)
            | CommandError::NoBackups(_) => ApiError::not_found(detail),
            CommandError::Ingress(refusal) => match *refusal {
                IngressError::NoSuchDomain(_) => ApiError::not_found(detail).hint("`optimus domains` lists the domains"),
                IngressError::NoSuchCertificate(_) => ApiError::not_found(detail).hint("`optimus domains cert ls` lists the certificates"),
                _ => ApiError::conflict(detail),
            },
            CommandError::Pipeline(refusal) => match refusal {
                PipelineError::NoRepository(_) | PipelineError::NoSuchRun { .. } | PipelineError::NoSuchStage { .. } => {
                    ApiError::not_found(detail)
                }
                PipelineError::InvalidRef => ApiError::bad_request(detail),
                _ => ApiError::conflict(detail),
            },
            CommandError::PreconditionFailed(_) => ApiError::new(StatusCode::PRECONDITION_FAILED, code::PRECONDITION_FAILED, detail),
            CommandError::Access(AccessChangeError::TwoFactor(error)) => error.clone().into(),
            CommandError::Access(refusal) if refusal.is_not_found() => ApiError::not_found(detail),
            CommandError::Access(_) => ApiError::conflict(detail),
            CommandError::RequestReused => ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, code::CONFLICT, detail)
                .hint("use a new Idempotency-Key for each distinct request"),
            CommandError::TooManyIdempotencyKeys => ApiError::new(StatusCode::TOO_MANY_REQUESTS, code::RATE_LIMITED, detail)
                .retry(Duration::from_secs(600))
                .hint("the response for each key is stored for 24 hours; omit the key for changes that are safe to repeat"),
            CommandError::TokenUnknown | CommandError::TokenExpired | CommandError::TokenUsedUp => {
                ApiError::new(StatusCode::FORBIDDEN, code::TOKEN_REFUSED, detail)
            }
            CommandError::SecurityPolicy { key, .. } => ApiError::forbidden(
                detail,
                format!("`optimus policy show {}` shows the policy; only a cluster administrator can change it", key.project),
            ),
            CommandError::TokenRole { .. } => ApiError::new(StatusCode::FORBIDDEN, code::TOKEN_REFUSED, detail),
            CommandError::NoSuchServer(_) | CommandError::NoSuchRun(..) => ApiError::not_found(detail),
            CommandError::RunQueueFull { .. } => {
                ApiError::new(StatusCode::TOO_MANY_REQUESTS, code::OVERLOADED, detail).retry(RETRY_DEFAULT)
            }
            CommandError::RunInput(_) => ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, code::BAD_REQUEST, detail),
            CommandError::BeingRemoved(_)
            | CommandError::InvalidDeploymentAction { .. }
            | CommandError::ChangedSince { .. }
            | CommandError::EditConflict { .. }
            | CommandError::EditBlocked { .. }
            | CommandError::SourceNotStored(_)
            | CommandError::TooMany { .. }
            | CommandError::ClusterExists
            | CommandError::ServerTooOld { .. }
            | CommandError::LastServer(_)
            | CommandError::NoCluster
            | CommandError::RotationInProgress
            | CommandError::NoRotation
            | CommandError::RootKeyNotHeld(_)
            | CommandError::RotationPastAbort
            | CommandError::ClusterVersionTooLow { .. }
            | CommandError::Database(_)
            | CommandError::SecretInUse { .. }
            | CommandError::BackupInProgress { .. }
            | CommandError::EnvironmentChanged { .. }
            | CommandError::AboveMaximum { .. }
            | CommandError::DataKeyChanged(_)
            | CommandError::Stopped(_)
            | CommandError::RunFinished(..)
            | CommandError::NotScalable(_)
            | CommandError::Autoscaled { .. }
            | CommandError::DependencyCycle { .. }
            | CommandError::ArtifactNotStored(_)
            | CommandError::VolumeInUse { .. }
            | CommandError::VolumeMoving(_)
            | CommandError::Council(_)
            | CommandError::KindChanged { .. } => ApiError::conflict(detail),
            CommandError::EnvironmentInUse { key, .. } => ApiError::conflict(detail)
                .hint(format!("`optimus stack rm {key} --volumes --secrets` deletes its workloads, data and secrets")),
            CommandError::NotAJob(_) => ApiError::conflict(detail).hint(
                "`optimus jobs` lists the jobs; `optimus run WORKLOAD -- COMMAND` runs a command in any workload",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn each_auth_error_has_its_own_hint() {
        let retry_after = RETRY_DEFAULT;
        let by_credential = [
            AuthError::Missing,
            AuthError::Invalid,
            AuthError::Throttled { retry_after },
            AuthError::MissingOrigin,
            AuthError::AddressNotAllowed(IpAddr::from([192, 0, 2, 1])),
            AuthError::Forbidden(Permission::NodesAdmin),
            AuthError::Forbidden(Permission::Own),
        ];
        let by_login = [
            LoginError::WrongCredentials,
            LoginError::InvalidRefreshToken,
            LoginError::Provider(ProviderError::NotStarted),
        ];
        let errors: Vec<ApiError> = by_credential
            .into_iter()
            .map(Into::into)
            .chain(by_login.into_iter().map(Into::into))
            .collect();
        let hints: std::collections::BTreeSet<&str> = errors
            .iter()
            .filter_map(|error| error.hint.as_deref())
            .collect();
        assert_eq!(
            hints.len(),
            errors.len(),
            "each error must have its own distinct hint: {hints:?}"
        );
        let operator = errors[5].hint.as_deref().unwrap_or_default();
        assert!(
            operator.contains("`nodes:admin`") && operator.contains("operator"),
            "{operator}"
        );
    }
}
