//! `PATCH` support: applies a JSON merge patch (RFC 7396) to an object's settable fields.
//!
//! Every object with a revision, a `GET` and a `PUT` has a `PATCH`. The patch is merged into the current settings, and the
//! request continues as a `PUT` with the same permission, validation and response. `apply` rejects it if the settings
//! have changed in the meantime.

use axum::response::Response;
use http::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderValue, Method};
use optimus_api_types::access::{RoleRequest, UserRequest};
use optimus_api_types::providers::{IdentityIssuerRequest, IdentityProviderRequest};
use optimus_api_types::v1::{PoolSettings, QuotaLimits, VolumeRequest};
use optimus_core::state::access::IdentityProviderRow;
use optimus_core::state::{ObjectRef, Quota, State};
use optimus_insight::view;
use serde::Serialize;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::access;
use super::deploy::WorkloadSettings;
use super::node_maintenance::NodeSettings;
use crate::aliases::rename_to_released;
use crate::json as body;
use crate::json::{MERGE_PATCH, to_json};
use crate::problem::ApiError;
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;
use crate::request::preconditions;

/// Handles a `PATCH` by delegating to the `PUT` handler of the same path.
pub(crate) async fn patch(mut ctx: Ctx) -> Result<Response, ApiError> {
    let put_route = ctx
        .shared
        .routes
        .iter()
        .find(|route| route.method == Method::PUT && route.path == ctx.route.path);
    let put_route =
        put_route.ok_or_else(|| ApiError::internal("the PATCH route has no matching PUT route"))?;
    expand_merge_patch(&mut ctx).await?;
    (put_route.handler)(ctx).await
}

/// Rewrites the request as a full replacement: the body becomes the current settings with the patch applied.
pub(crate) async fn expand_merge_patch(ctx: &mut Ctx) -> Result<(), ApiError> {
    let sent = ctx.take_body();
    let headers = &mut ctx.parts.headers;
    let kind = headers
        .get(CONTENT_TYPE)
        .and_then(|kind| kind.to_str().ok())
        .and_then(|kind| kind.split(';').next());
    if kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case(MERGE_PATCH)) {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    let bytes = Zeroizing::new(body::body_bytes(headers, sent, false).await?);
    let patch: Map<String, Value> = body::parse(&bytes)?;
    // Identify retries by the patch as sent, because the underlying settings may differ by then.
    let original = ctx.shared.deps.secrets.keyed_digest(&bytes);
    let state = ctx.read(Freshness::default()).await?;
    let row = preconditions::target_row(ctx, &state)?
        .ok_or_else(|| ApiError::internal("the patched object has no revision"))?;
    if !RequestFingerprint::from_request(ctx, &original)?.has_stored_result(&state) {
        preconditions::check(ctx, &state)?;
    }
    let mut settings = current_settings(ctx, &state, &row)?;
    merge(
        &mut settings,
        with_released_names(&row, Value::Object(patch))?,
    );
    let headers = &mut ctx.parts.headers;
    headers.remove(IF_MATCH);
    headers.remove(IF_NONE_MATCH);
    match state.etag(&row) {
        Some(stamp) => headers.insert(
            IF_MATCH,
            HeaderValue::try_from(preconditions::etag_for_stamp(stamp))
                .expect("hex digits are a valid header value"),
        ),
        None => headers.insert(IF_NONE_MATCH, HeaderValue::from_static("*")),
    };
    ctx.replace_body(to_json(&settings)?, original);
    Ok(())
}

/// Renames a patch's standard field names to the released ones, so that they replace or remove the current values.
fn with_released_names(row: &ObjectRef, mut patch: Value) -> Result<Value, ApiError> {
    let objects: &[(&str, &str)] = match row {
        ObjectRef::Workload(_) => &[
            ("/spec", "WorkloadSpec"),
            ("/spec/build", "BuildPlan"),
            ("/spec/backup", "BackupPolicy"),
        ],
        ObjectRef::Quota(_) => &[("", "QuotaLimits")],
        ObjectRef::Environment(_) => &[("/maximum", "Maximum")],
        _ => &[],
    };
    for (pointer, schema) in objects {
        if let Some(object) = patch.pointer_mut(pointer) {
            rename_to_released(schema, object)?;
        }
    }
    Ok(patch)
}

/// Applies a merge patch: null removes a field, objects merge recursively, and any other value replaces the old one.
fn merge(target: &mut Value, patch: Value) {
    let Value::Object(patch) = patch else {
        *target = patch;
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    let Value::Object(target) = target else {
        return;
    };
    for (name, value) in patch {
        match value {
            Value::Null => drop(target.remove(&name)),
            value => merge(target.entry(name).or_insert(Value::Null), value),
        }
    }
}

/// Returns the `PUT` body that would leave the object unchanged. Optional secrets are omitted.
fn current_settings(ctx: &Ctx, state: &State, row: &ObjectRef) -> Result<Value, ApiError> {
    let found = match row {
        ObjectRef::Workload(key) => state.workload(key).and_then(|workload| {
            let mut spec = (*state.release(key, workload.release)?.spec).clone();
            // The replica count may have been scaled since the release.
            spec.replicas = spec.replicas.map(|_| workload.replicas);
            Some(to_json_value(&WorkloadSettings { spec }))
        }),
        ObjectRef::Quota(key) => state.quotas.get(key).map(|quota| {
            let Quota {
                cpu,
                memory,
                disk,
                replicas: copies,
                devices,
            } = **quota;
            to_json_value(&QuotaLimits {
                cpu,
                memory,
                disk,
                copies,
                devices,
            })
        }),
        ObjectRef::SecurityPolicy(project) => Some(to_json_value(&state.security_policy(project))),
        ObjectRef::Pool(name) => view::pool(state, name.as_str()).map(|pool| {
            to_json_value(&PoolSettings {
                layout: pool.layout,
            })
        }),
        ObjectRef::Volume(key) => state.volumes.get(key).map(|volume| {
            to_json_value(&VolumeRequest {
                node: volume.node.to_string(),
            })
        }),
        ObjectRef::Environment(key) => state
            .environments
            .get(key)
            .map(|row| to_json_value(&row.rules)),
        ObjectRef::User(name) => state.access.users.get(name).map(|user| {
            to_json_value(&UserRequest {
                password: None,
                disabled: Some(user.disabled),
            })
        }),
        ObjectRef::Role(name) => Some(to_json_value(&RoleRequest {
            permissions: access::find_role(state, name)?.permissions,
        })),
        ObjectRef::IdentityProvider(name) => state
            .access
            .providers
            .get(name)
            .map(|row| to_json_value(&provider_request(row))),
        ObjectRef::Receiver(name) => state.receivers.get(name).map(|row| {
            let request = optimus_control_plane::leader::notifications::send::to_request(
                &ctx.shared.deps.webhooks,
                state,
                name,
                row,
            );
            to_json_value(&request.map_err(ApiError::conflict)?)
        }),
        ObjectRef::Webhook(name) => match state.webhooks.get(name) {
            Some(hook) => Some(to_json_value(
                &ctx.shared
                    .deps
                    .webhooks
                    .to_request(state, name, hook)
                    .map_err(ApiError::conflict)?,
            )),
            None => None,
        },
        ObjectRef::Otlp => state
            .otlp
            .as_ref()
            .map(|row| to_json_value(&super::otlp::to_request(row))),
        ObjectRef::Rebalancing => Some(to_json_value(&view::rebalance_settings(state))),
        ObjectRef::IdentityIssuer => Some(to_json_value(&IdentityIssuerRequest {
            issuer: state.access.issuer.clone(),
        })),
        // These consist of a single value that is never disclosed.
        ObjectRef::Secret(_) | ObjectRef::RecoveryKey => state.etag(row).map(|_| Ok(json!({}))),
        ObjectRef::Node(id) => state.nodes.get(id).map(|node| {
            let labels = node
                .labels
                .iter()
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect();
            to_json_value(&NodeSettings {
                labels,
                pool: node.pool.clone(),
                cordoned: node.cordoned,
            })
        }),
    };
    found.ok_or_else(|| ApiError::not_found(format!("{row} not found")))?
}

fn to_json_value(settings: &impl Serialize) -> Result<Value, ApiError> {
    serde_json::to_value(settings).map_err(ApiError::internal)
}

fn provider_request(row: &IdentityProviderRow) -> IdentityProviderRequest {
    let IdentityProviderRow {
        label,
        issuer,
        client_id,
        secret: _,
        scopes,
        name_claim,
        groups_claim,
        require,
        ca_pem,
        acts_as,
        changed_at: _,
    } = row.clone();
    IdentityProviderRequest {
        label: Some(label),
        issuer,
        client_id,
        client_secret: None,
        scopes: Some(scopes.into_iter().collect()),
        name_claim: Some(name_claim),
        groups_claim: Some(groups_claim),
        require,
        ca_pem,
        acts_as,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples of RFC 7396, appendix A.
    #[test]
    fn merge_follows_rfc_7396() {
        for (target, patch, expected) in [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (
                json!({"a": "b"}),
                json!({"b": "c"}),
                json!({"a": "b", "b": "c"}),
            ),
            (json!({"a": "b"}), json!({"a": null}), json!({})),
            (
                json!({"a": "b", "b": "c"}),
                json!({"a": null}),
                json!({"b": "c"}),
            ),
            (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "c"}), json!({"a": ["b"]}), json!({"a": ["b"]})),
            (
                json!({"a": {"b": "c"}}),
                json!({"a": {"b": "d", "c": null}}),
                json!({"a": {"b": "d"}}),
            ),
            (
                json!({"a": [{"b": "c"}]}),
                json!({"a": [1]}),
                json!({"a": [1]}),
            ),
            (json!(["a", "b"]), json!(["c", "d"]), json!(["c", "d"])),
            (json!({"a": "b"}), json!(["c"]), json!(["c"])),
            (json!({"a": "foo"}), json!(null), json!(null)),
            (json!({"a": "foo"}), json!("bar"), json!("bar")),
            (
                json!({"e": null}),
                json!({"a": 1}),
                json!({"e": null, "a": 1}),
            ),
            (
                json!([1, 2]),
                json!({"a": "b", "c": null}),
                json!({"a": "b"}),
            ),
            (
                json!({}),
                json!({"a": {"bb": {"ccc": null}}}),
                json!({"a": {"bb": {}}}),
            ),
        ] {
            let mut merged = target.clone();
            merge(&mut merged, patch.clone());
            assert_eq!(merged, expected, "{patch} over {target}");
        }
    }
}
