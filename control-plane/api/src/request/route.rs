//! A route: its path, permission, time limit and handler, and the API versions that have it.

use std::future::Future;
use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

use axum::response::Response;
use http::Method;
use utoipa::openapi::RefOr;
use utoipa::openapi::path::Operation;
use utoipa::openapi::schema::Schema;

use super::context::Ctx;
use super::watch::WAIT_MAX;
use crate::auth::Permission;
use crate::listing::item_schema::{ItemSchema, SCHEMA_REF_PREFIX};
use crate::problem::ApiError;

/// The major and minor version of the oldest CLI that can read this server's responses.
pub(crate) const CLI_MIN: (u32, u32) = (0, 6);

/// A route handler. It runs after the permission check.
pub(crate) type Handler =
    fn(Ctx) -> Pin<Box<dyn Future<Output = Result<Response, ApiError>> + Send>>;

/// Selects the time limit for a handler to start its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeoutClass {
    /// [`REQUEST_TIMEOUT`](crate::limits::REQUEST_TIMEOUT).
    Normal,
    /// Supports long polling or scans much data, which adds up to [`WAIT_MAX`].
    LongPoll,
}

impl TimeoutClass {
    pub(crate) fn limit(self, request: Duration) -> Duration {
        match self {
            TimeoutClass::Normal => request,
            TimeoutClass::LongPoll => request + WAIT_MAX,
        }
    }
}

/// Determines the scope in which a route's permission is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScopeSource {
    /// The project and environment in the path, or the whole cluster if the path has neither.
    Path,
    /// Each row's own scope. The handler returns or accepts only rows that the principal may access.
    PerRow,
}

/// One operation of the API.
pub struct Route {
    pub method: Method,
    /// The documented path, such as `/v1/projects/{project}/envs/{env}/workloads/{workload}:scale`.
    pub path: &'static str,
    /// The paths in later API versions that have this route, starting with v2.
    pub later_paths: Vec<&'static str>,
    pub permission: Permission,
    pub timeout: TimeoutClass,
    pub scope_source: ScopeSource,
    pub(crate) handler: Handler,
    pub(crate) operation: Operation,
    /// Collects the schemas that the route refers to, directly or indirectly. They are not kept in memory, because
    /// those of all routes take 100 MB.
    pub(crate) schemas: fn(&mut Vec<(String, RefOr<Schema>)>),
    /// The fields of the list's items, computed when a request first needs them.
    pub(crate) fields: OnceLock<Option<ItemSchema>>,
}

/// The latest API version. All versions are served side by side.
pub const LATEST_VERSION: u8 = 2;

/// Routes that exist only in v1, each with its successor.
pub(crate) const V1_ONLY_ROUTES: [(&str, &str); 1] = [("/v1/status", "/v2/fleet/summary")];

/// Returns the API version of a path. Unversioned paths are the same in all versions and count as 1.
pub(crate) fn version_of(path: &str) -> u8 {
    path.strip_prefix("/v")
        .and_then(|rest| rest.split('/').next()?.parse().ok())
        .unwrap_or(1)
}

/// Returns a route's paths in the versions after v1.
pub(crate) fn paths_after_v1(path: &str) -> Vec<&'static str> {
    let Some(rest) = path
        .strip_prefix("/v1/")
        .filter(|_| V1_ONLY_ROUTES.iter().all(|(v1_path, _)| *v1_path != path))
    else {
        return vec![];
    };
    (2..=LATEST_VERSION)
        .map(|version| &*format!("/v{version}/{rest}").leak())
        .collect()
}

impl Route {
    /// Returns the route's path in `version`, if it exists there. Unversioned routes exist in all versions.
    pub fn path_in(&self, version: u8) -> Option<&'static str> {
        match version {
            1 => Some(self.path),
            _ if !self.path.starts_with("/v1/") => Some(self.path),
            _ => self.later_paths.get(usize::from(version) - 2).copied(),
        }
    }

    /// Returns the name of the route's page schema, if the route is a paginated list.
    pub(crate) fn page_schema_name(&self) -> Option<&str> {
        let Some(RefOr::T(response)) = self.operation.responses.responses.get("200") else {
            return None;
        };
        let Some(RefOr::T(content)) = response.content.get("application/json") else {
            return None;
        };
        let Some(RefOr::Ref(page)) = &content.schema else {
            return None;
        };
        page.ref_location
            .strip_prefix(SCHEMA_REF_PREFIX)
            .filter(|name| name.starts_with("Page_"))
    }

    /// Returns the schema of the list's items, building it on first use. `None` if the route is not a list.
    pub(crate) fn item_schema(&self) -> Option<&ItemSchema> {
        let build = || {
            ItemSchema::build(
                self.page_schema_name()
                    .filter(|_| self.method == Method::GET)?,
                self.schemas,
            )
        };
        self.fields.get_or_init(build).as_ref()
    }

    /// Returns the path that replaces this route, if it is deprecated.
    pub fn successor(&self) -> Option<&'static str> {
        V1_ONLY_ROUTES
            .iter()
            .find(|(v1_path, _)| *v1_path == self.path)
            .map(|(_, successor)| *successor)
    }
}

/// Splits `…/{workload}:scale` into the path that the router matches and the custom verb.
pub(crate) fn split_verb(path: &str) -> (&str, Option<&str>) {
    match path.rsplit_once("}:") {
        Some((head, verb)) => (&path[..head.len() + 1], Some(verb)),
        None => (path, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_verb_is_split_from_the_path() {
        assert_eq!(split_verb("/a/{b}:scale"), ("/a/{b}", Some("scale")));
        assert_eq!(split_verb("/a/{b}"), ("/a/{b}", None));
        assert_eq!(split_verb("/healthz"), ("/healthz", None));
    }
}
