//! The `accept` field, with which a request names the hazards that it accepts.
//!
//! It is the same in every operation that can create a release, so it is taken out of the body before the handler runs.

use std::collections::BTreeMap;

use axum::body::Body;
use optimus_api_types::v1::{HazardName, HazardNames};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::context::Ctx;
use super::route::Route;
use crate::json;
use crate::problem::ApiError;

const FIELD: &str = "accept";
/// The operations that have the field: those that can be held, and those that share a body with one of them.
const OPERATIONS: [&str; 25] = [
    "abort",
    "accept_pipeline_run",
    "approve",
    "check_needs",
    "deploy",
    "extend_workload",
    "patch_secret",
    "patch_workload",
    "pause",
    "plan",
    "promote",
    "promote_releases",
    "restart_stack",
    "restart_workload",
    "resume",
    "retry",
    "rollback",
    "scale_workload",
    "set_secret",
    "start_stack",
    "stop_stack",
    "stop_workload",
    "update_shared_variables",
    "update_stack",
    "update_workload_settings",
];

pub(crate) fn is_field_of(route: &Route) -> bool {
    (route.operation.operation_id.as_deref()).is_some_and(|id| OPERATIONS.contains(&id))
}

/// Moves the field from the request's body to its context. The handler reports a body that is not valid.
pub(crate) async fn take(ctx: &mut Ctx) -> Result<(), ApiError> {
    let bytes = json::read_bounded(ctx.take_body()).await?;
    let quoted = format!("\"{FIELD}\"");
    let may_have_field = str::from_utf8(&bytes).is_ok_and(|text| text.contains(&quoted));
    if !may_have_field {
        ctx.set_body(Body::from(bytes));
        return Ok(());
    }
    // The body may hold a secret.
    let bytes = Zeroizing::new(bytes);
    let mut fields: BTreeMap<String, &RawValue> =
        serde_json::from_slice(&bytes).unwrap_or_default();
    let Some(value) = fields.remove(FIELD) else {
        ctx.set_body(Body::from(bytes.to_vec()));
        return Ok(());
    };
    ctx.accepted = serde_json::from_str::<HazardNames>(value.get()).map_err(|_| {
        let names = HazardName::ALL.map(HazardName::as_str).join(", ");
        ApiError::bad_request(format!(
            "`{FIELD}` must be a list of names of hazards: {names}"
        ))
    })?;
    ctx.set_body(Body::from(json::to_json(&fields)?));
    Ok(())
}

/// Adds the field to the request bodies in an OpenAPI document.
pub(crate) fn document(document: &mut Value) {
    let field = json!({
        "type": "array",
        "items": { "$ref": "#/components/schemas/HazardName" },
        "description": "The hazards to accept, for this change only. Except for a stop, this needs the `deploy` permission.",
    });
    let mut shared = Vec::new();
    let paths = document["paths"].as_object_mut().into_iter().flatten();
    for (_, operation) in paths.flat_map(|(_, path)| path.as_object_mut().into_iter().flatten()) {
        if !operation["operationId"]
            .as_str()
            .is_some_and(|id| OPERATIONS.contains(&id))
        {
            continue;
        }
        if operation["requestBody"].is_null() {
            operation["requestBody"] = json!({ "content": { "application/json": { "schema": { "type": "object", "additionalProperties": false } } } });
        }
        for (_, content) in operation["requestBody"]["content"]
            .as_object_mut()
            .into_iter()
            .flatten()
        {
            shared.extend(add_to_schema(&mut content["schema"], &field));
        }
    }
    for pointer in shared {
        if let Some(schema) = document.pointer_mut(&pointer) {
            add_to_schema(schema, &field);
        }
    }
}

/// Adds the field to the object that a schema describes, or returns the pointer to the schema that it refers to.
fn add_to_schema(schema: &mut Value, field: &Value) -> Option<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        return reference.strip_prefix('#').map(str::to_owned);
    }
    let combined = ["allOf", "oneOf"]
        .into_iter()
        .find(|name| schema[name].is_array());
    let Some(name) = combined else {
        schema["properties"][FIELD] = field.clone();
        return None;
    };
    let mut parts = schema[name].as_array_mut()?.iter_mut();
    add_to_schema(parts.rfind(|part| part["type"] != "null")?, field)
}
