//! `PATCH` support: applies a JSON merge patch (RFC 7396) to an object's settable fields.
//!
//! Every object with a `GET` and a `PUT` also has a `PATCH`. The patch is merged into the current settings, and the
//! request continues as a `PUT` with the same permission, validation and response. `apply` rejects it if the settings
//! have changed in the meantime.

use axum::response::Response;
use http::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderValue, Method};
use optimus_common::api::access::{RoleRequest, UserRequest};
use optimus_common::api::providers::{IdentityIssuerRequest, IdentityProviderRequest};
use optimus_common::api::v1::{PoolSettings, QuotaLimits, VolumeRequest};
use optimus_core::state::access::Provider;
use optimus_core::state::{Quota, Row, State};
use optimus_core::view;
use serde::Serialize;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::access;
use super::deploy::WorkloadSettings;
use super::operate::NodeSettings;
use crate::api::context::{Ctx, Freshness, to_json};
use crate::api::idempotency::Identity;
use crate::api::problem::ApiError;
use crate::api::{json as body, revision, routes};

pub const MERGE_PATCH: &str = "application/merge-patch+json";

/// Handles a `PATCH` by delegating to the `PUT` handler of the same path.
pub(crate) async fn patch(mut ctx: Ctx) -> Result<Response, ApiError> {
    let whole = routes::find(&Method::PUT, ctx.route.path).ok_or_else(|| ApiError::internal("what is patched cannot be replaced"))?;
    lay_over(&mut ctx).await?;
    (whole.handler)(ctx).await
}

/// Rewrites the request as a full replacement: the body becomes the current settings with the patch applied.
pub(crate) async fn lay_over(ctx: &mut Ctx) -> Result<(), ApiError> {
    let sent = ctx.take_body();
    let headers = &mut ctx.parts.headers;
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).and_then(|kind| kind.split(';').next());
    if kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case(MERGE_PATCH)) {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    let bytes = Zeroizing::new(body::body_bytes(headers, sent, false).await?);
    let patch: Map<String, Value> = body::parse(&bytes)?;
    // Identify retries by the patch as sent, because the underlying settings may differ by then.
    let asked = ctx.shared.deps.secrets.blind(&bytes);
    let state = ctx.read(Freshness::default()).await?;
    let row = revision::row(ctx, &state)?.ok_or_else(|| ApiError::internal("what is patched has no revision"))?;
    if !Identity::of(ctx, &asked)?.is_known(&state) {
        revision::condition(ctx, &state)?;
    }
    let mut settings = settings(ctx, &state, &row)?;
    merge(&mut settings, Value::Object(patch));
    let headers = &mut ctx.parts.headers;
    headers.remove(IF_MATCH);
    headers.remove(IF_NONE_MATCH);
    match state.stamp(&row) {
        Some(stamp) => headers.insert(IF_MATCH, HeaderValue::try_from(revision::exactly(stamp)).expect("hex digits fit a header")),
        None => headers.insert(IF_NONE_MATCH, HeaderValue::from_static("*")),
    };
    ctx.replace_body(to_json(&settings)?, asked);
    Ok(())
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
    let Value::Object(target) = target else { return };
    for (name, value) in patch {
        match value {
            Value::Null => drop(target.remove(&name)),
            value => merge(target.entry(name).or_insert(Value::Null), value),
        }
    }
}

/// Returns the `PUT` body that would leave the object unchanged. Optional secrets are omitted.
fn settings(ctx: &Ctx, state: &State, row: &Row) -> Result<Value, ApiError> {
    let found = match row {
        Row::Workload(key) => state.workload(key).and_then(|workload| {
            let mut spec = (*state.release(key, workload.release)?.spec).clone();
            // The replica count may have been scaled since the release.
            spec.copies = spec.copies.map(|_| workload.copies);
            Some(value(&WorkloadSettings { spec }))
        }),
        Row::Quota(key) => state.quotas.get(key).map(|quota| {
            let Quota { cpu, memory, disk, copies, devices } = **quota;
            value(&QuotaLimits { cpu, memory, disk, copies, devices })
        }),
        Row::Pool(name) => view::pool(state, name.as_str()).map(|pool| value(&PoolSettings { layout: pool.layout })),
        Row::Volume(key) => state.volumes.get(key).map(|volume| value(&VolumeRequest { node: volume.node.to_string() })),
        Row::Environment(key) => state.environments.get(key).map(|row| value(&row.rules)),
        Row::User(name) => state.access.users.get(name).map(|user| value(&UserRequest { password: None, disabled: Some(user.disabled) })),
        Row::Role(name) => Some(value(&RoleRequest { permissions: access::the_role(state, name)?.permissions })),
        Row::IdentityProvider(name) => state.access.providers.get(name).map(|row| value(&provider(row))),
        Row::Webhook(name) => match state.webhooks.get(name) {
            Some(hook) => Some(value(&ctx.shared.deps.webhooks.request(state, name, hook).map_err(ApiError::conflict)?)),
            None => None,
        },
        Row::Rebalancing => Some(value(&view::rebalance_settings(state))),
        Row::IdentityIssuer => Some(value(&IdentityIssuerRequest { issuer: state.access.issuer.clone() })),
        // These consist of a single value that is never disclosed.
        Row::Secret(_) | Row::RecoveryKey => state.stamp(row).map(|_| Ok(json!({}))),
        Row::Node(id) => state.nodes.get(id).map(|node| {
            let labels = node.labels.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
            value(&NodeSettings { labels, pool: node.pool.clone(), cordoned: node.cordoned })
        }),
    };
    found.ok_or_else(|| ApiError::not_found(format!("there is no {row}")))?
}

fn value(settings: &impl Serialize) -> Result<Value, ApiError> {
    serde_json::to_value(settings).map_err(ApiError::internal)
}

fn provider(row: &Provider) -> IdentityProviderRequest {
    let Provider { label, issuer, client_id, secret: _, scopes, name_claim, groups_claim, require, ca_pem, acts_as, changed_at: _ } =
        row.clone();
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
    fn patches_are_laid_over_as_the_standard_says() {
        for (target, patch, expected) in [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "b"}), json!({"b": "c"}), json!({"a": "b", "b": "c"})),
            (json!({"a": "b"}), json!({"a": null}), json!({})),
            (json!({"a": "b", "b": "c"}), json!({"a": null}), json!({"b": "c"})),
            (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "c"}), json!({"a": ["b"]}), json!({"a": ["b"]})),
            (json!({"a": {"b": "c"}}), json!({"a": {"b": "d", "c": null}}), json!({"a": {"b": "d"}})),
            (json!({"a": [{"b": "c"}]}), json!({"a": [1]}), json!({"a": [1]})),
            (json!(["a", "b"]), json!(["c", "d"]), json!(["c", "d"])),
            (json!({"a": "b"}), json!(["c"]), json!(["c"])),
            (json!({"a": "foo"}), json!(null), json!(null)),
            (json!({"a": "foo"}), json!("bar"), json!("bar")),
            (json!({"e": null}), json!({"a": 1}), json!({"e": null, "a": 1})),
            (json!([1, 2]), json!({"a": "b", "c": null}), json!({"a": "b"})),
            (json!({}), json!({"a": {"bb": {"ccc": null}}}), json!({"a": {"bb": {}}})),
        ] {
            let mut merged = target.clone();
            merge(&mut merged, patch.clone());
            assert_eq!(merged, expected, "{patch} over {target}");
        }
    }
}
