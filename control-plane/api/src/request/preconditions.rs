//! `If-Match` and `If-None-Match` preconditions on writes.
//!
//! An object's ETag is `"STAMP-HASH"`. The stamp changes when a user modifies the object; the hash changes with any
//! part of its representation. A write compares only the stamp. The command carries the stamp so that `apply` makes the
//! final check, and no other write can come in between.

use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::{HeaderName, Method, StatusCode};
use optimus_common::reason::code;
use optimus_core::state::{
    EnvironmentKey, ObjectRef, QuotaKey, SecretKey, SecretScope, State, VolumeKey,
};

use super::context::Ctx;
use super::lookup::{find_node, user_name};
use super::route::split_verb;
use crate::problem::ApiError;

/// Objects that have no revision, and therefore support neither preconditions nor merge patches.
pub(crate) const UNVERSIONED_PATHS: [&str; 5] = [
    "/v1/alert-rules/{rule}",
    "/v1/backups/bucket",
    "/v1/ingress",
    "/v1/certificates/{name}",
    "/v1/projects/{project}/repository",
];

/// Returns the object that a request targets, if that kind of object has a stamp.
pub(crate) fn target_row(ctx: &Ctx, state: &State) -> Result<Option<ObjectRef>, ApiError> {
    let route = ctx.trace.route.get().copied().unwrap_or_default();
    let path = split_verb(route)
        .0
        .splitn(3, '/')
        .nth(2)
        .unwrap_or_default();
    Ok(Some(match path {
        "projects/{project}/envs/{env}/workloads/{workload}" => {
            ObjectRef::Workload(ctx.workload_key()?)
        }
        "nodes/{node}" => ObjectRef::Node(find_node(state, ctx.param("node")?)?.id),
        "projects/{project}/quota" => ObjectRef::Quota(QuotaKey {
            project: ctx.name("project")?,
            environment: None,
        }),
        "projects/{project}/envs/{env}/quota" => ObjectRef::Quota(QuotaKey {
            project: ctx.name("project")?,
            environment: Some(ctx.name("env")?),
        }),
        "projects/{project}/security-policy" => ObjectRef::SecurityPolicy(ctx.name("project")?),
        "pools/{pool}" => ObjectRef::Pool(ctx.name("pool")?),
        "projects/{project}/envs/{env}/volumes/{volume}" => ObjectRef::Volume(VolumeKey {
            project: ctx.name("project")?,
            environment: ctx.name("env")?,
            name: ctx.name("volume")?,
        }),
        "projects/{project}/envs/{env}/secrets/{secret}" => {
            let scope = SecretScope {
                project: ctx.name("project")?,
                environment: ctx.name("env")?,
            };
            ObjectRef::Secret(SecretKey {
                scope,
                name: ctx.param("secret")?.to_owned(),
            })
        }
        "projects/{project}/envs/{env}" => ObjectRef::Environment(EnvironmentKey {
            project: ctx.name("project")?,
            environment: ctx.name("env")?,
        }),
        "users/{user}" => ObjectRef::User(user_name(ctx)?),
        "roles/{role}" => ObjectRef::Role(ctx.name("role")?),
        "identity-providers/{provider}" => ObjectRef::IdentityProvider(ctx.name("provider")?),
        "notification-receivers/{receiver}" => ObjectRef::Receiver(ctx.name("receiver")?),
        "webhooks/{webhook}" => ObjectRef::Webhook(ctx.name("webhook")?),
        "otlp" => ObjectRef::Otlp,
        "rebalance" => ObjectRef::Rebalancing,
        "identity-issuer" => ObjectRef::IdentityIssuer,
        "backups/recovery-key" => ObjectRef::RecoveryKey,
        _ => return Ok(None),
    }))
}

/// Builds an object's ETag from its stamp and the hash of its representation.
pub(crate) fn object_etag(stamp: Option<u64>, hash: &str) -> String {
    match stamp {
        Some(stamp) => format!("\"{stamp:x}-{}\"", hash.trim_matches('"')),
        None => hash.to_owned(),
    }
}

/// Parses the stamp from an ETag. A tag with only a revision is accepted too.
fn parse_stamp(tag: &str) -> Option<u64> {
    let tag = tag
        .trim()
        .strip_prefix("W/")
        .unwrap_or(tag.trim())
        .strip_prefix('"')?
        .strip_suffix('"')?;
    u64::from_str_radix(tag.split('-').next()?, 16).ok()
}

/// Returns an ETag that matches only this stamp.
pub(crate) fn etag_for_stamp(stamp: u64) -> String {
    format!("\"{stamp:x}\"")
}

/// Checks the request's preconditions. Returns the object and the stamp that it must still have when the command is
/// applied.
pub(crate) fn check(
    ctx: &Ctx,
    state: &State,
) -> Result<Option<(ObjectRef, Option<u64>)>, ApiError> {
    let header_value = |name: HeaderName| {
        ctx.parts
            .headers
            .get(name)
            .map(|value| value.to_str().unwrap_or_default())
    };
    let if_match = header_value(IF_MATCH);
    let if_none_match = header_value(IF_NONE_MATCH);
    let has_precondition = if_match.is_some() || if_none_match.is_some();
    let Some(row) = target_row(ctx, state)? else {
        // API keys and sessions are immutable, so `If-Match: *` always refers to the version that the client saw.
        let is_any = if_match.is_some_and(|tags| tags.trim() == "*") && if_none_match.is_none();
        if has_precondition && !(is_any && ctx.parts.method == Method::DELETE) {
            return Err(ApiError::bad_request(
                "If-Match and If-None-Match are not supported here: the resource has no revision",
            ));
        }
        return Ok(None);
    };
    if !has_precondition {
        // From v2 on, a request that replaces or removes an object must state which version the client saw.
        if ctx.version >= 2
            && matches!(
                ctx.parts.method,
                Method::PUT | Method::PATCH | Method::DELETE
            )
        {
            let detail = "an If-Match or If-None-Match header is required";
            let error = ApiError::new(
                StatusCode::PRECONDITION_REQUIRED,
                code::PRECONDITION_REQUIRED,
                detail,
            );
            return Err(error.hint(
                "send the object's ETag in If-Match, `If-Match: *` to match any revision, or `If-None-Match: *` to create the object",
            ));
        }
        return Ok(None);
    }
    let stamp = state.etag(&row);
    let precondition_failed = |detail: String| {
        ApiError::new(
            StatusCode::PRECONDITION_FAILED,
            code::PRECONDITION_FAILED,
            detail,
        )
    };
    match if_none_match.map(str::trim) {
        Some("*") if stamp.is_some() => {
            return Err(precondition_failed(format!("{row} already exists")));
        }
        Some("*") | None => {}
        Some(_) => {
            return Err(ApiError::bad_request(
                "If-None-Match on a write must be `*` (create only)",
            ));
        }
    }
    if let Some(tags) = if_match {
        let is_any = tags.trim() == "*";
        if stamp.is_none() {
            return Err(precondition_failed(format!("{row} not found")));
        }
        if !is_any
            && !tags
                .split(',')
                .any(|tag| parse_stamp(tag).is_some() && parse_stamp(tag) == stamp)
        {
            return Err(precondition_failed(format!(
                "{row} has changed since it was read"
            )));
        }
        if is_any {
            return Ok(None);
        }
    }
    Ok(Some((row, stamp)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_round_trips_through_an_etag() {
        let tag = object_etag(Some(4711), "\"abc\"");
        assert_eq!(tag, "\"1267-abc\"");
        assert_eq!(parse_stamp(&tag), Some(4711));
        assert_eq!(parse_stamp("W/\"1267\""), Some(4711));
        for bad in ["", "1267", "\"xyz\"", "*", "\""] {
            assert_eq!(parse_stamp(bad), None, "{bad}");
        }
    }
}
