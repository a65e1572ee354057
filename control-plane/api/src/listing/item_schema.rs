//! Validates field paths against the OpenAPI schema of a list's items.

use std::collections::BTreeMap;

use serde_json::Value;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::Schema;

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
        let value = |schema| serde_json::to_value(schema).expect("a schema always serializes to JSON");
        let schemas: BTreeMap<String, Value> = schemas.into_iter().map(|(name, schema)| (name, value(schema))).collect();
        let item = schemas.get(page)?.pointer("/properties/items/items")?.clone();
        Some(ItemSchema { item, schemas })
    }

    /// Returns whether items have a field at `path`.
    pub fn has_field(&self, path: &[String]) -> bool {
        self.path_exists(&self.item, path, 0)
    }

    fn path_exists(&self, schema: &Value, path: &[String], depth: usize) -> bool {
        const DEPTH_MAX: usize = 32; // schemas can be recursive
        let [first, rest @ ..] = path else { return true };
        let referred = schema["$ref"].as_str().and_then(|reference| self.schemas.get(reference.strip_prefix(SCHEMA_REF_PREFIX)?));
        let schema = referred.unwrap_or(schema);
        if depth > DEPTH_MAX {
            return false;
        }
        let mut parts = ["allOf", "oneOf", "anyOf"].into_iter().filter_map(|key| schema[key].as_array()).flatten();
        schema.get("items").is_some_and(|items| self.path_exists(items, path, depth + 1))
            || schema["properties"].get(first).is_some_and(|inner| self.path_exists(inner, rest, depth + 1))
            || schema
                .get("additionalProperties")
                .is_some_and(|inner| *inner != Value::Bool(false) && self.path_exists(inner, rest, depth + 1))
            || parts.any(|part| self.path_exists(part, path, depth + 1))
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
            for name in text.split(SCHEMA_REF_PREFIX).skip(1).filter_map(|rest| rest.split('"').next()) {
                assert!(fields.schemas.contains_key(name), "{name}");
            }
        }
    }
}
