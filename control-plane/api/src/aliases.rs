//! Applies the standard field names of [`optimus_api_types::aliases`] to schemas and request bodies.

use optimus_api_types::aliases::{FieldAlias, REQUEST_ALIASES};
use serde_json::Value;

use crate::problem::ApiError;

/// Adds the standard names to the schema called `name`.
pub(crate) fn add_to_schema(name: &str, schema: &mut Value) {
    for alias in REQUEST_ALIASES
        .iter()
        .filter(|alias| (alias.schema)() == name)
    {
        add_property(schema, alias);
    }
}

fn add_property(schema: &mut Value, alias: &FieldAlias) {
    let FieldAlias {
        released, standard, ..
    } = *alias;
    for part in schema
        .get_mut("allOf")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        add_property(part, alias);
    }
    let Some(Value::Object(properties)) = schema.get_mut("properties") else {
        return;
    };
    let Some(mut property) = properties.get(released).cloned() else {
        return;
    };
    let mut about = property["description"]
        .as_str()
        .map(|text| format!("{text} "))
        .unwrap_or_default();
    about.push_str(&format!(
        "The standard name of `{released}`. Set only one of the two. Responses use `{released}`."
    ));
    property["writeOnly"] = true.into();
    property["description"] = about.into();
    properties.insert(standard.to_owned(), property);
}

/// Renames the standard names in `object`, an instance of `schema`, to the released ones.
pub(crate) fn rename_to_released(schema: &str, object: &mut Value) -> Result<(), ApiError> {
    let Value::Object(object) = object else {
        return Ok(());
    };
    for alias in REQUEST_ALIASES
        .iter()
        .filter(|alias| (alias.schema)() == schema)
    {
        if let Some(value) = object.remove(alias.standard)
            && object.insert(alias.released.to_owned(), value).is_some()
        {
            return Err(set_twice(alias));
        }
    }
    Ok(())
}

/// Returns the error for a body that sets both names of a field. serde reports that as a duplicate of the released one.
pub(crate) fn explain_duplicate(error: &serde_json::Error) -> Option<ApiError> {
    let text = error.to_string();
    let field = text.strip_prefix("duplicate field `")?.split('`').next()?;
    REQUEST_ALIASES
        .iter()
        .find(|alias| alias.released == field)
        .map(set_twice)
}

fn set_twice(alias: &FieldAlias) -> ApiError {
    let FieldAlias {
        released, standard, ..
    } = alias;
    ApiError::bad_request(format!(
        "`{standard}` is set twice: `{released}` is its older name"
    ))
    .hint(format!("set only `{standard}`"))
}
