//! Validates field paths against the OpenAPI schema of a list's items.

use std::collections::BTreeMap;

use optimus_api_types::aliases::released_request_field;
use serde_json::Value;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::Schema;

use crate::aliases;

/// Prefix of a schema reference in the OpenAPI document.
pub(crate) const SCHEMA_REF_PREFIX: &str = "#/components/schemas/";

/// The schema of a list's items, for validating field paths in requests.
pub(crate) struct ItemSchema {
    item: Value,
    /// All referenced schemas, by name.
    schemas: BTreeMap<String, Value>,
}

impl ItemSchema {
    /// Builds the item schema of the page schema named `page`. `collect` supplies all schemas that the list refers to.
    pub fn build(page: &str, collect: fn(&mut Vec<(String, RefOr<Schema>)>)) -> Option<Self> {
        let mut schemas = Vec::new();
        collect(&mut schemas);
        // Deduplicate: a schema appears once for every reference to it.
        let schemas: BTreeMap<_, _> = schemas.into_iter().collect();
        let value =
            |schema| serde_json::to_value(schema).expect("a schema always serializes to JSON");
        let mut schemas: BTreeMap<String, Value> = schemas
            .into_iter()
            .map(|(name, schema)| (name, value(schema)))
            .collect();
        schemas
            .iter_mut()
            .for_each(|(name, schema)| aliases::add_to_schema(name, schema));
        let item = schemas
            .get(page)?
            .pointer("/properties/items/items")?
            .clone();
        Some(ItemSchema { item, schemas })
    }

    /// Returns the path at which items have the field that `path` names, or `None` if there is no such field. The two
    /// differ for a standard name that only requests use, such as `spec.replicas`.
    pub fn resolve(&self, path: &[String]) -> Option<Vec<String>> {
        self.resolve_in(&self.item, path, 0)
    }

    fn resolve_in(&self, schema: &Value, path: &[String], depth: usize) -> Option<Vec<String>> {
        const DEPTH_MAX: usize = 32; // schemas can be recursive
        let [first, rest @ ..] = path else {
            return Some(Vec::new());
        };
        let referred = schema["$ref"]
            .as_str()
            .and_then(|reference| self.schemas.get(reference.strip_prefix(SCHEMA_REF_PREFIX)?));
        let schema = referred.unwrap_or(schema);
        if depth > DEPTH_MAX {
            return None;
        }
        let descend = |inner: &Value| {
            let name = released_request_field(first)
                .filter(|_| inner["writeOnly"] == true)
                .unwrap_or(first);
            Some(
                [
                    vec![name.to_owned()],
                    self.resolve_in(inner, rest, depth + 1)?,
                ]
                .concat(),
            )
        };
        let mut parts = ["allOf", "oneOf", "anyOf"]
            .into_iter()
            .filter_map(|key| schema[key].as_array())
            .flatten();
        let in_items = schema
            .get("items")
            .and_then(|items| self.resolve_in(items, path, depth + 1));
        in_items
            .or_else(|| descend(schema["properties"].get(first)?))
            .or_else(|| {
                descend(
                    schema
                        .get("additionalProperties")
                        .filter(|inner| **inner != Value::Bool(false))?,
                )
            })
            .or_else(|| parts.find_map(|part| self.resolve_in(part, path, depth + 1)))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::request::route::Route;
    use crate::routes::table;

    #[test]
    fn item_schema_includes_all_referenced_schemas() {
        let lists: Vec<_> = table().iter().filter_map(Route::item_schema).collect();
        assert!(lists.len() > 20, "{}", lists.len());
        for fields in lists {
            let text = serde_json::to_string(&(&fields.item, &fields.schemas)).unwrap();
            for name in text
                .split(SCHEMA_REF_PREFIX)
                .skip(1)
                .filter_map(|rest| rest.split('"').next())
            {
                assert!(fields.schemas.contains_key(name), "{name}");
            }
        }
    }
}
