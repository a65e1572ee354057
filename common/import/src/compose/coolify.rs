//! Coolify's dialect of Compose: `SERVICE_*` variables for generated values and URLs, and variables that all services share.

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::spec::SecretFormat;
use serde_json::{Value, json};

use super::Format;
use super::secrets::{Deferred, placeholder};
use super::template::{Template, report_shared_host};
use super::variables::{Interpolator, Scope, Variable, leading_default, name_length};
use crate::model::Imported;

const ORIGIN: &str = "the template";
/// The word after `SERVICE_`, and the value's format. Coolify's `BASE64` is not encoded, unlike `REALBASE64`.
const GENERATORS: [(&str, SecretFormat, u32); 7] = [
    ("PASSWORD", SecretFormat::Alphanumeric, 32),
    ("PASSWORDWITHSYMBOLS", SecretFormat::Alphanumeric, 32),
    ("BASE64", SecretFormat::Alphanumeric, 32),
    ("REALBASE64", SecretFormat::Base64, 32),
    ("HEX", SecretFormat::Hex, 32),
    ("USER", SecretFormat::Alphanumeric, 16),
    ("LOWERCASEUSER", SecretFormat::Hex, 16),
];

/// Returns a field of the comments at the top of a template, such as `# port: 80`.
pub(crate) fn header_field<'t>(text: &'t str, name: &str) -> Option<&'t str> {
    let mut comments = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && *line != "---")
        .map_while(|line| line.strip_prefix('#'));
    comments.find_map(|line| Some(line.trim().strip_prefix(name)?.strip_prefix(':')?.trim()))
}

/// The parts of `SERVICE_URL_NAME_PORT` or `SERVICE_FQDN_NAME_PORT`.
struct UrlVariable<'t> {
    has_scheme: bool,
    name: &'t str,
    port: Option<u16>,
}

fn url_variable(variable: &str) -> Option<UrlVariable<'_>> {
    let url = variable.strip_prefix("SERVICE_URL_");
    let rest = url.or_else(|| variable.strip_prefix("SERVICE_FQDN_"))?;
    let numbered = rest
        .rsplit_once('_')
        .and_then(|(name, port)| Some((name, Some(port.parse().ok().filter(|port| *port != 0)?))));
    let (name, port) = numbered.unwrap_or((rest, None));
    Some(UrlVariable {
        has_scheme: url.is_some(),
        name,
        port,
    })
}

fn generator(variable: &str) -> Option<(SecretFormat, u32)> {
    let (kind, rest) = variable.strip_prefix("SERVICE_")?.split_once('_')?;
    let (_, format, default) = GENERATORS.into_iter().find(|(known, ..)| *known == kind)?;
    let length = rest
        .split_once('_')
        .and_then(|(length, _)| length.parse().ok())
        .filter(|length| [32, 64, 128].contains(length));
    Some((format, length.unwrap_or(default)))
}

fn variable_word(service: &str) -> String {
    service.to_uppercase().replace(['-', '.'], "_")
}

fn services(document: &Value) -> impl Iterator<Item = (&String, &Value)> {
    document["services"].as_object().into_iter().flatten()
}

/// Returns each variable of a normalized document with its service and its value before interpolation.
fn assignments(document: &Value) -> impl Iterator<Item = (&str, &str, Option<&str>)> {
    services(document).flat_map(|(service, definition)| {
        let variables = definition["environment"].as_object().into_iter().flatten();
        variables.map(move |(name, value)| (service.as_str(), name.as_str(), value.as_str()))
    })
}

/// Returns the `SERVICE_*` variables that a part of the document interpolates or passes through.
fn magic_names(service: &Value) -> BTreeSet<String> {
    let text = service.to_string();
    let interpolated = text
        .split('$')
        .skip(1)
        .map(|rest| rest.trim_start_matches('{'))
        .map(|rest| &rest[..name_length(rest)]);
    let listed = service["environment"].as_object().into_iter().flatten();
    let listed = listed
        .filter(|(name, value)| value.is_null() || url_variable(name).is_some())
        .map(|(name, _)| name.as_str());
    interpolated
        .chain(listed)
        .filter(|name| name.starts_with("SERVICE_"))
        .map(str::to_owned)
        .collect()
}

/// Returns the `SERVICE_URL_*` and `SERVICE_FQDN_*` variables that have no value.
pub(super) fn unset_urls(document: &Value, scope: &Scope) -> BTreeSet<String> {
    let names = services(document).flat_map(|(_, service)| magic_names(service));
    let is_assigned = |name: &str| {
        assignments(document).any(|(_, other, value)| {
            other == name && value.is_some_and(|value| !value.starts_with(['/', '$']))
        })
    };
    names
        .filter(|name| {
            url_variable(name).is_some() && !scope.contains_key(name) && !is_assigned(name)
        })
        .collect()
}

/// Returns whether a file is written for Coolify. Variable names alone are weak evidence, and a mistake would make a
/// service public, so a URL variable counts only if a service declares its own, together with a port or a password.
pub(super) fn is_detected(text: &str, document: &Value, scope: &Scope) -> bool {
    let has_own_key = |service: &Value| {
        let mut volumes = service["volumes"].as_array().into_iter().flatten();
        service.get("exclude_from_hc").is_some()
            || volumes.any(|volume| {
                ["content", "is_directory", "isDirectory"]
                    .iter()
                    .any(|key| volume.get(key).is_some())
            })
    };
    let mut names = services(document).flat_map(|(_, service)| magic_names(service));
    let generates = names.any(|name| {
        generator(&name).is_some() && !name.contains("USER_") && !scope.contains_key(&name)
    });
    let urls = unset_urls(document, scope);
    let declares_url = assignments(document)
        .filter(|(_, name, _)| urls.contains(*name))
        .any(|(service, name, _)| {
            url_variable(name).is_some_and(|url| {
                let is_own = variable_word(service) == url.name;
                usize::from(is_own) + usize::from(url.port.is_some()) + usize::from(generates) >= 2
            })
        });
    header_field(text, "slogan").is_some()
        || services(document).any(|(_, service)| has_own_key(service))
        || declares_url
        || (generates && urls.is_empty())
}

/// Defines the `SERVICE_*` variables in `scope`, and finds the services that get a URL.
pub(super) fn prepare(
    text: &str,
    document: &Value,
    scope: &mut Scope,
    interpolator: &mut Interpolator,
    imported: &mut Imported,
) -> Template {
    let mut template = Template::new(Format::Coolify);
    let owners = find_routes(text, document, &mut template, imported);
    let mut names: BTreeSet<String> = services(document)
        .flat_map(|(_, service)| magic_names(service))
        .collect();
    names.extend(owners.keys().flat_map(|name| {
        [
            format!("SERVICE_URL_{name}"),
            format!("SERVICE_FQDN_{name}"),
        ]
    }));
    for name in names {
        let value = if let Some(url) = url_variable(&name) {
            let Some((service, path)) = owners.get(url.name) else {
                continue;
            };
            if let (Some(given), Some(route)) =
                (scope.remove(&name), template.routes.get_mut(service))
            {
                let host = given
                    .value
                    .rsplit("://")
                    .next()
                    .and_then(|rest| rest.split([':', '/']).next());
                route.domain = host
                    .filter(|host| !host.is_empty())
                    .map(str::to_owned)
                    .or(route.domain.take());
            }
            let deferred = if url.has_scheme {
                Deferred::Url(service)
            } else {
                Deferred::Host(service)
            };
            deferred.placeholder() + path
        } else if scope
            .get(&name)
            .is_some_and(|given| !given.value.is_empty())
        {
            template.dotenv.insert(name);
            continue;
        } else if let Some((format, length)) = generator(&name) {
            placeholder(&interpolator.secrets.generate(&name, format, length))
        } else if name.starts_with("SERVICE_SUPABASEANON_")
            || name.starts_with("SERVICE_SUPABASESERVICE_")
        {
            let why = format!(
                "Optimus does not generate signed tokens; set {name} and its key, SERVICE_PASSWORD_JWT, in .env"
            );
            Deferred::Refused(&why).placeholder()
        } else {
            continue;
        };
        template.dotenv.insert(name.clone());
        scope.insert(
            name,
            Variable {
                value,
                origin: ORIGIN.into(),
            },
        );
    }
    for (service, _) in services(document) {
        let name = format!("SERVICE_NAME_{}", variable_word(service));
        scope.entry(name).or_insert_with(|| Variable {
            value: service.clone(),
            origin: ORIGIN.into(),
        });
    }
    // Coolify stores these as variables of the stack, so they also apply where the file gives no default.
    for (_, name, value) in assignments(document) {
        let value = value.unwrap_or_default();
        let shared = match leading_default(value) {
            _ if value
                .strip_prefix('$')
                .is_some_and(|rest| rest.trim_start_matches('{').starts_with("SERVICE_")) =>
            {
                (name, value)
            }
            Some(default) => default,
            None => continue,
        };
        if !shared.0.starts_with("SERVICE_") || !scope.contains_key(shared.0) {
            interpolator
                .shared_defaults
                .entry(shared.0.to_owned())
                .or_insert_with(|| shared.1.to_owned());
        }
    }
    template
}

/// Adds the routes, and returns the service and the path for each name in a URL variable.
fn find_routes(
    text: &str,
    document: &Value,
    template: &mut Template,
    imported: &mut Imported,
) -> BTreeMap<String, (String, String)> {
    let mut declared: Vec<(&str, UrlVariable<'_>, &str)> = assignments(document)
        .filter_map(|(service, name, value)| {
            let path = value
                .filter(|value| value.starts_with('/'))
                .unwrap_or_default();
            Some((service, url_variable(name)?, path.trim_end_matches('/')))
        })
        .collect();
    let default_port = header_field(text, "port")
        .and_then(|port| port.parse::<u16>().ok())
        .filter(|port| *port != 0);
    declared.sort_by_key(|(service, url, path)| {
        (
            !path.is_empty(),
            url.port.is_none(),
            url.port != default_port,
            variable_word(service) != url.name,
        )
    });
    let mut owners: BTreeMap<String, (String, String)> = BTreeMap::new();
    for (service, url, path) in &declared {
        let (owner, _) = owners
            .entry(url.name.to_owned())
            .or_insert_with(|| ((*service).to_owned(), (*path).to_owned()));
        if owner != service && !path.is_empty() {
            report_shared_host(imported, service, owner, path);
        } else if owner != service && url.port.is_none() {
            // The service only reads the URL of another one.
            continue;
        }
        template.add_route(service, url.port, imported);
    }
    for (user, definition) in services(document) {
        for variable in magic_names(definition) {
            let Some(url) = url_variable(&variable) else {
                continue;
            };
            if let Some((owner, _)) = owners.get(url.name) {
                let is_declared = declared
                    .iter()
                    .any(|(_, other, _)| other.name == url.name && other.port == url.port);
                if !is_declared
                    && template
                        .routes
                        .get(owner)
                        .is_some_and(|route| route.port.is_some())
                {
                    template.add_route(owner, url.port, imported);
                }
                continue;
            }
            let named = services(document)
                .map(|(name, _)| name)
                .find(|name| variable_word(name) == url.name);
            let routed = template
                .routes
                .keys()
                .find(|name| *name == user)
                .or(template.routes.keys().next());
            let service = named.or(routed).unwrap_or(user).clone();
            if !template.routes.contains_key(&service) {
                template.add_route(&service, url.port, imported);
            }
            owners.insert(url.name.to_owned(), (service, String::new()));
        }
    }
    if !template
        .routes
        .values()
        .any(|route| route.port == default_port)
    {
        template
            .routes
            .values_mut()
            .for_each(|route| route.port = route.port.or(default_port));
    }
    owners
}

/// Prepares a document for interpolation. Coolify writes the `content` of a mount to its file unchanged.
pub(super) fn protect_contents(document: &mut Value) {
    let services = document.get_mut("services").and_then(Value::as_object_mut);
    let volumes = services
        .into_iter()
        .flatten()
        .filter_map(|(_, service)| service.get_mut("volumes")?.as_array_mut());
    for content in volumes
        .flatten()
        .filter_map(|volume| volume.get_mut("content"))
    {
        if let Some(text) = content.as_str().or(content.is_null().then_some("")) {
            *content = json!(text.replace('$', "$$"));
        }
    }
}

/// Returns whether an assignment only gives the path of a URL, as in `SERVICE_URL_API=/v1`.
pub(super) fn is_path_of_url(name: &str, value: &str) -> bool {
    url_variable(name).is_some() && (value.is_empty() || value.starts_with('/'))
}
