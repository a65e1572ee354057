//! Generates the OpenAPI 3.1 document from the route table.

#[cfg(test)]
mod contract;

use std::collections::btree_map::Entry;
use std::sync::OnceLock;

use bytes::Bytes;
use optimus_api_types::v1::Problem;
use optimus_common::spec::FieldError;
use serde_json::Value;
use utoipa::openapi::extensions::ExtensionsBuilder;
use utoipa::openapi::header::HeaderBuilder;
use utoipa::openapi::path::{HttpMethod, Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::schema::{ObjectBuilder, Type};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{
    Components, ContentBuilder, InfoBuilder, OpenApi, OpenApiBuilder, PathsBuilder, Ref, RefOr,
    Required, Response, ResponseBuilder, Tag,
};
use utoipa::{PartialSchema, ToSchema};

use crate::aliases;
use crate::auth::{Permission, join_secret};
use crate::json::MERGE_PATCH;
use crate::problem::PROBLEM_JSON;
use crate::request::context::Consistency;
use crate::request::preconditions::UNVERSIONED_PATHS;
use crate::request::route::{LATEST_VERSION, Route, TimeoutClass, split_verb};
use crate::routes::{find, table};
use crate::v1::git_hooks;

/// Name of the security scheme.
const BEARER: &str = "bearer";

/// Builds the OpenAPI document for an API version.
pub fn document(version: u8) -> OpenApi {
    let mut components = Components::new();
    components.add_security_scheme(
        BEARER,
        SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)),
    );
    let mut paths = PathsBuilder::new().build();
    let mut schemas = Vec::new();
    for route in table() {
        (route.schemas)(&mut schemas);
        components.schemas.extend(schemas.drain(..));
        let Some(path) = route.path_in(version) else {
            continue;
        };
        paths.add_path_operation(
            path,
            vec![http_method(route)],
            complete_operation(route, version, &mut components),
        );
    }
    components
        .schemas
        .insert(Problem::name().into_owned(), Problem::schema());
    components
        .schemas
        .insert(FieldError::name().into_owned(), FieldError::schema());
    // utoipa does not collect the schemas that parameters refer to.
    components
        .schemas
        .insert(Consistency::name().into_owned(), Consistency::schema());
    let info = InfoBuilder::new()
        .title("Optimus")
        .version(format!("v{version}"))
        .description(Some(
            "Optimus runs a team's workloads on its own hosts. Changes within an API version are additive: clients must ignore \
             unknown fields and values. Timestamps are RFC 3339, durations are strings such as `30s`, sizes are integers in bytes, \
             and CPU is in cores. Every error is `application/problem+json` with a stable code.",
        ))
        .license(None)
        .build();
    let tags = [
        "server",
        "workloads",
        "allocations",
        "deployments",
        "nodes",
        "placement",
        "environments",
        "ingress",
        "council",
        "pipelines",
        "templates",
        "cluster",
        "events",
    ]
    .map(Tag::new);
    OpenApiBuilder::new()
        .info(info)
        .paths(paths)
        .components(Some(components))
        .tags(Some(tags))
        .build()
}

/// Serializes the document in the form that is served and checked in.
pub fn document_json(version: u8) -> Bytes {
    let mut document = serde_json::to_value(document(version))
        .expect("the OpenAPI document always serializes to JSON");
    for (name, schema) in document["components"]["schemas"]
        .as_object_mut()
        .into_iter()
        .flatten()
    {
        aliases::add_to_schema(name, schema);
    }
    crate::request::accept::document(&mut document);
    add_unsigned_bounds(&mut document);
    let mut text = serde_json::to_string_pretty(&document)
        .expect("the OpenAPI document always serializes to JSON");
    text.push('\n');
    text.into()
}

/// Returns the serialized document for a version, building it on first use.
pub fn cached_document(version: u8) -> Bytes {
    static DOCUMENTS: [OnceLock<Bytes>; LATEST_VERSION as usize] =
        [const { OnceLock::new() }; LATEST_VERSION as usize];
    DOCUMENTS[usize::from(version) - 1]
        .get_or_init(|| document_json(version))
        .clone()
}

/// Adds a `maximum` to unsigned integers, because OpenAPI has no unsigned formats.
fn add_unsigned_bounds(schema: &mut Value) {
    match schema {
        Value::Object(map) => {
            let max = match map.get("format").and_then(Value::as_str) {
                _ if map
                    .get("minimum")
                    .and_then(Value::as_f64)
                    .is_none_or(|min| min < 0.0) =>
                {
                    None
                }
                Some("int32") => Some(u64::from(u32::MAX)),
                Some("int64") => Some(u64::MAX),
                _ => None,
            };
            if let Some(max) = max {
                map.remove("format");
                map.entry("maximum").or_insert_with(|| max.into());
            }
            map.values_mut().for_each(add_unsigned_bounds);
        }
        Value::Array(items) => items.iter_mut().for_each(add_unsigned_bounds),
        _ => {}
    }
}

fn http_method(route: &Route) -> HttpMethod {
    match route.method.as_str() {
        "POST" => HttpMethod::Post,
        "DELETE" => HttpMethod::Delete,
        "PUT" => HttpMethod::Put,
        "PATCH" => HttpMethod::Patch,
        _ => HttpMethod::Get,
    }
}

/// Adds the parameters, responses and headers common to all operations, so that no handler can omit them. The common
/// responses are defined once, in `components`.
fn complete_operation(route: &Route, version: u8, components: &mut Components) -> Operation {
    let mut operation = route.operation.clone();
    operation.extensions = Some(
        ExtensionsBuilder::new()
            .add("x-permission", route.permission.as_str())
            .build(),
    );
    operation.security = Some(match route.permission {
        Permission::Public => vec![],
        _ => vec![SecurityRequirement::new(BEARER, Vec::<String>::new())],
    });
    let parameters = operation.parameters.get_or_insert_with(Vec::new);
    for name in path_parameters(route.path) {
        if !parameters
            .iter()
            .any(|parameter| matches!(parameter, RefOr::T(parameter) if parameter.name == name))
        {
            let parameter = ParameterBuilder::new()
                .name(name)
                .parameter_in(ParameterIn::Path)
                .required(Required::True)
                .schema(Some(ObjectBuilder::new().schema_type(Type::String)))
                .build();
            parameters.push(RefOr::T(parameter));
        }
    }
    if is_list(route) {
        let waiting = LONG_POLL_PARAMETERS
            .into_iter()
            .filter(|_| route.timeout == TimeoutClass::Normal);
        for (name, about) in LIST_PARAMETERS.into_iter().chain(waiting) {
            let text = ObjectBuilder::new().schema_type(if name == "index" {
                Type::Integer
            } else {
                Type::String
            });
            let parameter = ParameterBuilder::new()
                .name(name)
                .parameter_in(ParameterIn::Query)
                .required(Required::False);
            parameters.push(RefOr::T(
                parameter
                    .description(Some(about))
                    .schema(Some(text))
                    .build(),
            ));
        }
    }
    if route.method == http::Method::PATCH && !UNVERSIONED_PATHS.contains(&route.path) {
        let about = "A JSON merge patch (RFC 7396): null removes a field, and omitted fields are unchanged.";
        let object = ObjectBuilder::new()
            .schema_type(Type::Object)
            .description(Some(about));
        let content = ContentBuilder::new().schema(Some(object)).build();
        let body = RequestBodyBuilder::new()
            .content(MERGE_PATCH, content)
            .required(Some(Required::True))
            .build();
        operation.request_body = Some(RefOr::T(body));
    }
    if modifies_existing(route)
        && (route.path.ends_with('}')
            || find(&http::Method::GET, route.path).is_some_and(|read| !is_list(read)))
    {
        let about = "The object's ETag from an earlier read, or `*`. The request fails with 412 if the object has changed.";
        let text = ObjectBuilder::new().schema_type(Type::String);
        let parameter = ParameterBuilder::new()
            .name("If-Match")
            .parameter_in(ParameterIn::Header)
            .required(Required::False);
        parameters.push(RefOr::T(
            parameter
                .description(Some(about))
                .schema(Some(text))
                .build(),
        ));
    }
    if route.method != http::Method::GET && !NON_IDEMPOTENT_PATHS.contains(&route.path) {
        let key = ParameterBuilder::new()
            .name("Idempotency-Key")
            .parameter_in(ParameterIn::Header)
            .required(Required::False)
            .description(Some("A retry with the same key and body takes effect only once and returns the same response."))
            .schema(Some(ObjectBuilder::new().schema_type(Type::String).max_length(Some(255))))
            .build();
        parameters.push(RefOr::T(key));
    }
    if route.successor().is_some() {
        operation.deprecated = Some(utoipa::openapi::Deprecated::True);
    }
    for response in operation.responses.responses.values_mut() {
        if let RefOr::T(response) = response {
            add_request_id(response);
        }
    }
    for (status, name, description) in shared_responses(route, version) {
        if let Entry::Vacant(entry) = operation.responses.responses.entry(status.to_owned()) {
            entry.insert(RefOr::Ref(Ref::from_response_name(name)));
            components
                .responses
                .entry(name.to_owned())
                .or_insert_with(|| RefOr::T(shared_response(status, description)));
        }
    }
    operation
}

fn add_request_id(response: &mut Response) {
    let id = HeaderBuilder::new()
        .schema(Some(ObjectBuilder::new().schema_type(Type::String)))
        .description(Some(
            "The request ID, which also appears in the server's log.",
        ));
    response
        .headers
        .insert("X-Request-Id".into(), RefOr::T(id.build()));
}

/// Parameters that every list accepts.
const LIST_PARAMETERS: [(&str, &str); 3] = [
    (
        "filter",
        "Return only items that match this expression (AIP-160): `phase = \"degraded\" AND spec.labels.team = \"web\"`.",
    ),
    (
        "order_by",
        "Comma-separated list of `field` or `field desc`. Default: the order described above.",
    ),
    (
        "fields",
        "Comma-separated list of the fields to return for each item: `workload,phase,deployment.phase`.",
    ),
];

/// Long-poll parameters for lists that do not declare their own.
const LONG_POLL_PARAMETERS: [(&str, &str); 2] = [
    (
        "index",
        "Long poll: respond once the page has changed since this state index. Alternatively, send `If-None-Match`.",
    ),
    (
        "wait",
        "How long to wait for a change: default 30 s, at most 60 s.",
    ),
];

/// Routes that produce a new result on every call, so an idempotency key has no effect.
const NON_IDEMPOTENT_PATHS: [&str; 20] = [
    "/v1/two-factor:begin",
    "/v1/two-factor:disable",
    "/v1/two-factor:replace-recovery-codes",
    "/v1/invitations",
    "/v1/invitations:inspect",
    "/v1/invitations:accept",
    git_hooks::PATH,
    "/v1/join-tokens",
    join_secret::PATH,
    "/v1/login-codes",
    "/v1/sessions",
    "/v1/tokens",
    "/v1/identity-providers/{provider}:begin",
    "/v1/site-tokens",
    "/v1/stream-tickets",
    "/v1/webhooks/{webhook}:test",
    "/v1/notification-receivers/{receiver}:test",
    "/v1/cluster/snapshot",
    "/v1/plan",
    "/v1/needs:check",
];

/// Returns whether the route modifies or removes an existing object.
fn modifies_existing(route: &Route) -> bool {
    matches!(
        route.method,
        http::Method::PUT | http::Method::PATCH | http::Method::DELETE
    ) && !UNVERSIONED_PATHS.contains(&route.path)
}

/// Returns whether the route is a paginated list.
fn is_list(route: &Route) -> bool {
    route.page_schema_name().is_some()
}

fn path_parameters(path: &str) -> Vec<&str> {
    split_verb(path)
        .0
        .split('/')
        .filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
        .collect()
}

/// Returns the status, component name and description of each shared response that a route can return.
fn shared_responses(route: &Route, version: u8) -> Vec<(&'static str, &'static str, &'static str)> {
    let mut errors = vec![
        ("400", "BadRequest", "The request is malformed."),
        (
            "403",
            "Forbidden",
            "The host or origin is not allowed, or the credential lacks permission.",
        ),
        (
            "405",
            "MethodNotAllowed",
            "The method is not allowed; `Allow` lists the supported methods.",
        ),
        ("500", "InternalServerError", "Internal server error."),
        (
            "503",
            "ServiceUnavailable",
            "There is no leader, or the server is overloaded; `Retry-After` indicates when to retry.",
        ),
        (
            "504",
            "GatewayTimeout",
            "The request timed out. A write may have taken effect.",
        ),
    ];
    errors.push(("429", "TooManyRequests", "Too many requests or failed authentication attempts; `Retry-After` indicates when to retry."));
    if route.permission != Permission::Public
        || route.path == git_hooks::PATH
        || [
            "/v1/sessions",
            "/v1/tokens",
            join_secret::PATH,
            "/v1/identity-providers/{provider}:begin",
            "/.well-known/openid-configuration",
            "/v1/invitations:inspect",
            "/v1/two-factor:begin",
        ]
        .contains(&route.path)
    {
        errors.push((
            "401",
            "Unauthorized",
            "The credential is missing or invalid.",
        ));
        errors.push(("404", "NotFound", "The object was not found."));
    }
    if route.method == http::Method::GET && route.permission != Permission::Public {
        errors.push((
            "304",
            "NotModified",
            "Not modified: the ETag matches `If-None-Match`.",
        ));
    }
    if route.path == "/v1/events" {
        errors.push((
            "410",
            "Gone",
            "Events after `since` are no longer retained.",
        ));
    }
    if route.method != http::Method::GET {
        errors.push((
            "409",
            "Conflict",
            "The request conflicts with the current state.",
        ));
        errors.push((
            "412",
            "PreconditionFailed",
            "The object does not match `If-Match`.",
        ));
        if version >= 2 && modifies_existing(route) {
            errors.push((
                "428",
                "PreconditionRequired",
                "An `If-Match` or `If-None-Match` header is required.",
            ));
        }
        errors.push(("413", "ContentTooLarge", "The body is too large."));
        errors.push(("415", "UnsupportedMediaType", "The body is not JSON."));
        errors.push((
            "422",
            "UnprocessableContent",
            "The body failed validation, or the Idempotency-Key was used for another request.",
        ));
    }
    errors
}

fn shared_response(status: &str, description: &str) -> Response {
    let mut response = match status {
        "304" => ResponseBuilder::new().description(description).build(),
        _ => problem_response(description),
    };
    add_request_id(&mut response);
    response
}

fn problem_response(text: &str) -> Response {
    let content = ContentBuilder::new()
        .schema(Some(Ref::from_schema_name(Problem::name())))
        .build();
    ResponseBuilder::new()
        .description(text)
        .content(PROBLEM_JSON, content)
        .build()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn checked_in_document_is_up_to_date() {
        let name = "docs/reference/openapi-v1.json";
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../..")
            .join(name);
        let document = document_json(1);
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            std::fs::write(&path, &document).unwrap();
        }
        let checked_in = std::fs::read(&path).unwrap_or_default();
        assert!(
            checked_in == document,
            "{name} differs from the routes; rewrite it with UPDATE_EXPECT=1"
        );
    }

    #[test]
    fn every_route_is_documented_with_its_permission() {
        let document: serde_json::Value = serde_json::from_slice(&document_json(1)).unwrap();
        assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));
        let mut operations = 0;
        let mut ids = std::collections::BTreeSet::new();
        for route in table() {
            let operation =
                &document["paths"][route.path][route.method.as_str().to_ascii_lowercase()];
            assert_eq!(
                operation["x-permission"],
                route.permission.as_str(),
                "{} {}",
                route.method,
                route.path
            );
            assert_eq!(
                operation["security"].as_array().unwrap().is_empty(),
                route.permission == Permission::Public
            );
            assert!(
                ids.insert(operation["operationId"].as_str().unwrap().to_owned()),
                "{operation}"
            );
        }
        for (_, item) in document["paths"].as_object().unwrap() {
            operations += item.as_object().unwrap().len();
        }
        assert_eq!(
            operations,
            table().len(),
            "the document has operations that are not in the table"
        );
    }

    /// With duplicate names, the last schema would replace the other. Use `#[schema(as = Other)]` to rename one.
    #[test]
    fn schema_names_are_unique() {
        let described = serde_json::to_value(document(1)).unwrap()["components"]["schemas"].take();
        let mut schemas = Vec::new();
        for route in table() {
            (route.schemas)(&mut schemas);
            for (name, schema) in schemas.drain(..) {
                assert_eq!(
                    described[&name],
                    serde_json::to_value(schema).unwrap(),
                    "two types are called {name}"
                );
            }
        }
    }

    #[test]
    fn every_schema_reference_resolves() {
        fn walk(value: &serde_json::Value, root: &serde_json::Value) {
            match value {
                serde_json::Value::Object(map) => {
                    if let Some(reference) = map.get("$ref").and_then(|r| r.as_str()) {
                        assert!(
                            root.pointer(reference.strip_prefix('#').unwrap()).is_some(),
                            "{reference} does not resolve"
                        );
                    }
                    map.values().for_each(|value| walk(value, root));
                }
                serde_json::Value::Array(items) => items.iter().for_each(|value| walk(value, root)),
                _ => {}
            }
        }
        for version in 1..=LATEST_VERSION {
            let document: serde_json::Value =
                serde_json::from_slice(&document_json(version)).unwrap();
            walk(&document, &document);
        }
    }

    #[test]
    fn error_responses_are_shared() {
        let document: Value = serde_json::from_slice(&document_json(1)).unwrap();
        assert_eq!(
            document["paths"]["/v1/deploy"]["post"]["responses"]["500"]["$ref"],
            "#/components/responses/InternalServerError"
        );
        let shared = &document["components"]["responses"];
        assert_eq!(
            shared["InternalServerError"]["content"][PROBLEM_JSON]["schema"]["$ref"],
            "#/components/schemas/Problem"
        );
        assert!(shared["NotModified"]["content"].is_null());
        assert!(
            shared
                .as_object()
                .unwrap()
                .values()
                .all(|response| response["headers"]["X-Request-Id"].is_object())
        );
    }
}
