//! JSON bodies. Requests are parsed with limits on size and depth, and unknown keys are rejected.

use axum::body::Body;
use http::HeaderMap;
use http::header::CONTENT_TYPE;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use optimus_api_types::aliases::released_request_field;
use optimus_common::reason::code;
pub use optimus_common::server::REQUEST_BODY_MAX as BODY_MAX;
use optimus_common::spec::FieldError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::aliases::explain_duplicate;
use crate::problem::ApiError;

/// Content type of a JSON merge patch (RFC 7396).
pub const MERGE_PATCH: &str = "application/merge-patch+json";

/// Maximum nesting depth of a request body.
pub const DEPTH_MAX: usize = 64;
const UNKNOWN_FIELD_MESSAGE: &str = "not a known field";
/// serde also deserializes a struct from an array: fields in order, and all defaults from an empty array.
const UNEXPECTED_ARRAY_MESSAGE: &str = "an array, but an object is expected";
/// Total number of bytes that may be re-parsed to distinguish fields set to their default from unknown fields. Fields
/// beyond this budget are treated as unknown.
const PROBED_BYTES_MAX: usize = 16 * BODY_MAX;

/// Reads a body with a JSON content type. With `optional`, an empty body is accepted too, whatever its content type.
pub(crate) async fn body_bytes(
    headers: &HeaderMap,
    body: Body,
    optional: bool,
) -> Result<Vec<u8>, ApiError> {
    let kind = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let is_json = kind.is_some_and(|kind| {
        let essence = kind.split(';').next().unwrap_or_default().trim();
        essence.eq_ignore_ascii_case("application/json")
    });
    if !optional && !is_json {
        return Err(ApiError::unsupported_media(kind));
    }
    let bytes = read_bounded(body).await?;
    if optional && !bytes.is_empty() && !is_json {
        return Err(ApiError::unsupported_media(kind));
    }
    Ok(bytes)
}

pub(crate) async fn read_bounded(body: Body) -> Result<Vec<u8>, ApiError> {
    match Limited::new(body, BODY_MAX).collect().await {
        Ok(collected) => Ok(collected.to_bytes().to_vec()),
        Err(error) if error.downcast_ref::<LengthLimitError>().is_some() => {
            Err(ApiError::too_large(BODY_MAX))
        }
        Err(error) => Err(ApiError::bad_request(format!(
            "failed to read the request body: {error}"
        ))),
    }
}

/// Deserializes a body, rejecting unknown fields.
pub(crate) fn parse<T: DeserializeOwned + Serialize>(bytes: &[u8]) -> Result<T, ApiError> {
    let given = parse_untyped(bytes)?;
    let value: T = serde_json::from_slice(bytes).map_err(invalid_body)?;
    let round_tripped = serde_json::to_value(&value).map_err(ApiError::internal)?;
    reject_unknown_fields(bytes, &given, &round_tripped, round_trip::<T>)?;
    Ok(value)
}

fn parse_untyped(bytes: &[u8]) -> Result<Value, ApiError> {
    if depth_exceeds(bytes, DEPTH_MAX) {
        return Err(ApiError::bad_request(format!(
            "the request body is nested more than {DEPTH_MAX} levels deep"
        )));
    }
    serde_json::from_slice(bytes).map_err(|error| {
        ApiError::bad_request(format!("the request body is not valid JSON: {error}"))
    })
}

fn invalid_body(error: serde_json::Error) -> ApiError {
    explain_duplicate(&error)
        .unwrap_or_else(|| ApiError::bad_request(format!("invalid request body: {error}")))
}

/// Deserializes a body as `T` and serializes it again. Returns `None` if deserialization fails.
fn round_trip<T: DeserializeOwned + Serialize>(bytes: &[u8]) -> Option<Value> {
    serde_json::to_value(&serde_json::from_slice::<T>(bytes).ok()?).ok()
}

/// Fails if the body has fields that its type ignores. It is not generic, so all request types share its code.
fn reject_unknown_fields(
    bytes: &[u8],
    given: &Value,
    round_tripped: &Value,
    round_trip: fn(&[u8]) -> Option<Value>,
) -> Result<(), ApiError> {
    let mut unknown = Vec::new();
    unknown_keys(given, round_tripped, &mut String::new(), &mut unknown);
    let mut budget = PROBED_BYTES_MAX;
    unknown.retain_mut(|field| {
        let remaining = budget.checked_sub(bytes.len());
        budget = remaining.unwrap_or(0);
        if field.message == UNEXPECTED_ARRAY_MESSAGE || remaining.is_none() {
            return true;
        }
        // Probe with a number that no real field can hold. If the result is unchanged, the field is ignored and
        // therefore unknown. A field that is read but not serialized again was explicitly set to its default.
        let probe_with = |other: Value| round_trip(&with_field(given, &field.pointer, other)?);
        if probe_with(Value::from(-1.5e300)).as_ref() == Some(round_tripped) {
            return true;
        }
        let is_list = given.pointer(&field.pointer).is_some_and(Value::is_array)
            && probe_with(Value::Object(Map::new())).is_some();
        if is_list {
            field.message = UNEXPECTED_ARRAY_MESSAGE.into();
        }
        is_list
    });
    if unknown.is_empty() {
        return Ok(());
    }
    let detail = match unknown.as_slice() {
        [one] if one.pointer.is_empty() => format!("the request body is {}", one.message),
        [one] => format!("`{}` is {}", one.pointer, one.message),
        several => format!("{} fields are invalid", several.len()),
    };
    Err(ApiError::invalid(code::INVALID_SPEC, detail, unknown))
}

/// Encodes the body with the field at `pointer` replaced by `other`. Decoding a `Value` directly would compile a second
/// decoder for every request type.
fn with_field(given: &Value, pointer: &str, other: Value) -> Option<Vec<u8>> {
    let mut probe = given.clone();
    *probe.pointer_mut(pointer)? = other;
    serde_json::to_vec(&probe).ok()
}

/// Returns whether brackets nest deeper than `limit`, in one pass and without allocating.
fn depth_exceeds(bytes: &[u8], limit: usize) -> bool {
    let mut depth = 0usize;
    let mut in_string = false;
    let mut escaped = false;
    for &byte in bytes {
        if in_string {
            match byte {
                _ if escaped => escaped = false,
                b'\\' => escaped = true,
                b'"' => in_string = false,
                _ => {}
            }
            continue;
        }
        match byte {
            b'"' => in_string = true,
            b'{' | b'[' => {
                depth += 1;
                if depth > limit {
                    return true;
                }
            }
            b'}' | b']' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    false
}

/// Collects the keys of `given` that were lost in a deserialize and serialize round trip, which means they were
/// ignored.
///
/// This works for any type without `deny_unknown_fields`, which cannot be combined with `flatten`. A key with a null
/// value is allowed: it means "unset".
fn unknown_keys(
    given: &Value,
    round_tripped: &Value,
    path: &mut String,
    unknown: &mut Vec<FieldError>,
) {
    match (given, round_tripped) {
        (Value::Object(given), Value::Object(round_tripped)) => {
            for (key, value) in given {
                let length = path.len();
                path.push('/');
                path.push_str(&key.replace('~', "~0").replace('/', "~1"));
                // A field that was given by its standard name is serialized under the released one.
                match round_tripped
                    .get(key)
                    .or_else(|| round_tripped.get(released_request_field(key)?))
                {
                    Some(round_tripped) => unknown_keys(value, round_tripped, path, unknown),
                    None if value.is_null() => {}
                    None => unknown.push(FieldError {
                        pointer: path.clone(),
                        message: UNKNOWN_FIELD_MESSAGE.into(),
                    }),
                }
                path.truncate(length);
            }
        }
        (Value::Array(given), Value::Array(round_tripped)) => {
            for (i, (given, round_tripped)) in given.iter().zip(round_tripped).enumerate() {
                let length = path.len();
                path.push_str(&format!("/{i}"));
                unknown_keys(given, round_tripped, path, unknown);
                path.truncate(length);
            }
        }
        (Value::Array(_), Value::Object(_)) => unknown.push(FieldError {
            pointer: path.clone(),
            message: UNEXPECTED_ARRAY_MESSAGE.into(),
        }),
        _ => {}
    }
}

/// Serializes a response body.
pub(crate) fn to_json<T: Serialize>(value: &T) -> Result<Vec<u8>, ApiError> {
    // Most responses fit in this capacity, which avoids reallocation.
    let mut body = Vec::with_capacity(2048);
    serde_json::to_writer(&mut body, value).map_err(ApiError::internal)?;
    Ok(body)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_api_types::v1::{DeployRequest, JoinTokenRequest, ScaleRequest};
    use optimus_common::join_token::Role;
    use serde::Deserialize;

    use super::*;

    #[test]
    fn depth_counts_brackets_outside_strings() {
        assert!(!depth_exceeds(br#"{"a":"[[[[[[","b":[[1]]}"#, 3));
        assert!(depth_exceeds(br#"{"a":[[1]]}"#, 2));
        assert!(!depth_exceeds(br#"["\"[[[["]"#, 1));
    }

    #[test]
    fn unknown_fields_are_named() {
        assert_eq!(
            parse::<ScaleRequest>(br#"{"copies":3}"#).unwrap().copies,
            Some(3)
        );
        let error = parse::<ScaleRequest>(br#"{"copies":3,"cop/ies":4}"#).unwrap_err();
        assert_eq!(error.status.as_u16(), 422);
        assert_eq!(error.errors[0].pointer, "/cop~1ies");
        assert_eq!(
            parse::<ScaleRequest>(br#"{"copies":-1}"#)
                .unwrap_err()
                .status
                .as_u16(),
            400
        );
    }

    #[test]
    fn field_set_to_its_default_is_accepted() {
        let request = parse::<JoinTokenRequest>(br#"{"role":"agent","uses":null}"#).unwrap();
        assert_eq!(
            request,
            JoinTokenRequest {
                ttl: None,
                role: Role::Agent,
                uses: None
            }
        );
        let error = parse::<JoinTokenRequest>(br#"{"role":"agent","rolle":"agent"}"#).unwrap_err();
        assert_eq!(
            error
                .errors
                .iter()
                .map(|field| &*field.pointer)
                .collect::<Vec<_>>(),
            ["/rolle"]
        );
    }

    #[test]
    fn array_is_rejected_where_an_object_is_expected() {
        #[derive(Serialize, Deserialize)]
        struct Outer {
            #[serde(default)]
            always: Inner,
            #[serde(default, skip_serializing_if = "Inner::is_default")]
            sometimes: Inner,
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            list: Vec<u8>,
        }
        #[derive(Default, PartialEq, Serialize, Deserialize)]
        struct Inner {
            #[serde(default)]
            size: u8,
        }
        impl Inner {
            fn is_default(&self) -> bool {
                *self == Self::default()
            }
        }
        assert!(parse::<Outer>(br#"{"always":{},"sometimes":{},"list":[]}"#).is_ok());
        for (body, pointer) in [
            ("[]", ""),
            (r#"[{"size":1}]"#, ""),
            (r#"{"always":[]}"#, "/always"),
            (r#"{"always":[1]}"#, "/always"),
            (r#"{"sometimes":[]}"#, "/sometimes"),
        ] {
            let error = parse::<Outer>(body.as_bytes()).err().unwrap();
            assert_eq!(
                (
                    error.status.as_u16(),
                    &*error.errors[0].pointer,
                    &*error.errors[0].message
                ),
                (422, pointer, UNEXPECTED_ARRAY_MESSAGE),
                "{body}"
            );
        }
        assert_eq!(
            parse::<JoinTokenRequest>(b"[]")
                .unwrap_err()
                .status
                .as_u16(),
            422
        );
    }

    #[test]
    fn unknown_fields_in_a_deploy_request_are_rejected() {
        let error = parse::<DeployRequest>(
            br#"{"project":"a","environment":"b","workloads":{},"x":{"y":1}}"#,
        )
        .unwrap_err();
        assert_eq!(error.errors[0].pointer, "/x");
    }
}
