//! References to secrets, services and databases in `env` values, such as `{{ secret.KEY }}` and `{{ databases.db.url }}`.
//!
//! Any other braces are text. Only the variables listed in [`RuntimeSpec::env_references`](super::RuntimeSpec) are
//! resolved, so a release that was stored before references existed keeps its literal values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::check::{Validator, secret_name_error};
use super::database::{Engine, password_secret};
use super::error::printable;
use super::types::WorkloadSpec;
use crate::ids::Name;

/// Maximum number of references in one value.
const REFERENCES_MAX: usize = 32;
/// Maximum size of a resolved value. Linux allows 128 KiB for a variable and its name.
const RESOLVED_MAX: usize = 127 << 10;

/// The values of the references that the control plane resolves. A reference that has none here is text.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = EnvBindings)]
pub struct Bindings {
    /// The engine of each database.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub databases: BTreeMap<Name, Engine>,
    /// The public URL of each service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub public_urls: BTreeMap<Name, String>,
    /// The port that each service listens on. The agent replaces the replica's own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub own_ports: BTreeMap<Name, u16>,
}

impl Bindings {
    pub fn is_empty(&self) -> bool {
        *self == Bindings::default()
    }
}

/// A workload that `env` refers to, and for which [`Bindings`] need an entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BoundName {
    Database(Name),
    PublicUrl(Name),
    OwnPort(Name),
}

enum Reference<'t> {
    Secret { name: &'t str, urlencode: bool },
    Service { name: Name, part: AddressPart },
    Database { name: Name, part: DatabasePart },
    PublicUrl(Name),
    PublicHost(Name),
    OwnPort(Name),
}

enum DatabasePart {
    Url,
    Host,
    Port,
    User,
    Password,
    Name,
}

enum AddressPart {
    HostAndPort,
    Host,
    Port,
}

impl<'t> Reference<'t> {
    /// Parses the text between double braces.
    fn parse(expression: &'t str) -> Option<Self> {
        let expression = expression.trim();
        if let Some(rest) = expression.strip_prefix("secret.") {
            let (name, filter) = rest.split_once('|').map_or((rest, None), |(name, filter)| {
                (name.trim_end(), Some(filter.trim()))
            });
            let valid = secret_name_error(name).is_none()
                && filter.is_none_or(|filter| filter == "urlencode");
            return valid.then_some(Reference::Secret {
                name,
                urlencode: filter.is_some(),
            });
        }
        let (kind, rest) = expression.split_once('.')?;
        let (name, part) = rest
            .split_once('.')
            .map_or((rest, None), |(name, part)| (name, Some(part)));
        // Config file templates write `-` as `_`, so both forms are accepted.
        let name: Name = name.replace('_', "-").parse().ok()?;
        let service = |part| Reference::Service {
            name: name.clone(),
            part,
        };
        let database = |part| Reference::Database {
            name: name.clone(),
            part,
        };
        Some(match (kind, part) {
            ("services", None) => service(AddressPart::HostAndPort),
            ("services", Some("host")) => service(AddressPart::Host),
            ("services", Some("port")) => service(AddressPart::Port),
            ("services", Some("public_url")) => Reference::PublicUrl(name),
            ("services", Some("public_host")) => Reference::PublicHost(name),
            ("services", Some("own_port")) => Reference::OwnPort(name),
            ("databases", Some("url")) => database(DatabasePart::Url),
            ("databases", Some("host")) => database(DatabasePart::Host),
            ("databases", Some("port")) => database(DatabasePart::Port),
            ("databases", Some("user")) => database(DatabasePart::User),
            ("databases", Some("password")) => database(DatabasePart::Password),
            ("databases", Some("name")) => database(DatabasePart::Name),
            _ => return None,
        })
    }
}

/// A piece of a value: text, followed by a reference if it has one.
struct Piece<'t> {
    /// The piece as written.
    source: &'t str,
    text: &'t str,
    reference: Option<Reference<'t>>,
}

fn split(value: &str) -> impl Iterator<Item = Piece<'_>> {
    value.split_inclusive("}}").map(|source| {
        let braced = source
            .strip_suffix("}}")
            .and_then(|piece| piece.rsplit_once("{{"));
        let (text, reference) = braced
            .and_then(|(text, expression)| Some((text, Some(Reference::parse(expression)?))))
            .unwrap_or((source, None));
        Piece {
            source,
            text,
            reference,
        }
    })
}

fn references(value: &str) -> impl Iterator<Item = Reference<'_>> {
    split(value).filter_map(|piece| piece.reference)
}

/// Returns the sorted names of the secrets that a value refers to, or `None` if it has no reference of any kind.
fn secrets_of(value: &str) -> Option<Vec<String>> {
    references(value).next()?;
    let names = references(value).filter_map(|reference| match reference {
        Reference::Secret { name, .. } => Some(name.to_owned()),
        Reference::Database {
            name,
            part: DatabasePart::Url | DatabasePart::Password,
        } => Some(password_secret(&name)),
        _ => None,
    });
    Some(names.collect::<BTreeSet<_>>().into_iter().collect())
}

/// Returns the variables that have references, each with the secrets that it refers to.
pub(super) fn find(env: &BTreeMap<String, String>) -> BTreeMap<String, Vec<String>> {
    env.iter()
        .filter_map(|(variable, value)| Some((variable.clone(), secrets_of(value)?)))
        .collect()
}

/// Percent-encodes every byte except the unreserved characters of RFC 3986.
fn urlencode(text: &str) -> String {
    let mut out = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out
}

impl WorkloadSpec {
    /// Sets a variable, and records the references in its value.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.env.insert(name.to_owned(), value.to_owned());
        match secrets_of(value) {
            Some(secrets) => self.runtime.env_references.insert(name.to_owned(), secrets),
            None => self.runtime.env_references.remove(name),
        };
    }

    /// Returns whether any `env` value refers to a secret or a service.
    pub fn has_env_references(&self) -> bool {
        !self.runtime.env_references.is_empty()
    }

    fn env_references(&self) -> impl Iterator<Item = Reference<'_>> {
        let variables = self.runtime.env_references.keys();
        variables
            .filter_map(|variable| self.env.get(variable))
            .flat_map(|value| references(value))
    }

    /// Returns the sorted names of the services and databases whose addresses `env` values refer to.
    pub fn env_services(&self) -> Vec<Name> {
        let names = self
            .env_references()
            .filter_map(|reference| match reference {
                Reference::Service { name, .. } | Reference::Database { name, .. } => Some(name),
                _ => None,
            });
        names.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the references in `env` that the control plane resolves.
    pub fn bound_names(&self) -> BTreeSet<BoundName> {
        let names = self
            .env_references()
            .filter_map(|reference| match reference {
                Reference::Database { name, .. } => Some(BoundName::Database(name)),
                Reference::PublicUrl(name) | Reference::PublicHost(name) => {
                    Some(BoundName::PublicUrl(name))
                }
                Reference::OwnPort(name) => Some(BoundName::OwnPort(name)),
                Reference::Secret { .. } | Reference::Service { .. } => None,
            });
        names.collect()
    }

    /// Returns whether a variable's value refers to services or databases, and to no secret.
    pub fn is_workload_reference(&self, variable: &str) -> bool {
        let value = self.env.get(variable).map_or("", String::as_str);
        self.variable_refers_to(variable, &|_| true)
            && !references(value).any(|reference| matches!(reference, Reference::Secret { .. }))
    }

    /// Returns whether a variable's value has any text beside its references.
    pub fn has_literal_text(&self, variable: &str) -> bool {
        let value = self.env.get(variable).map_or("", String::as_str);
        split(value).any(|piece| !piece.text.is_empty())
    }

    /// Returns whether the value of a variable refers to a workload for which `is_missing` holds.
    pub fn variable_refers_to(&self, variable: &str, is_missing: &dyn Fn(&Name) -> bool) -> bool {
        let mut all = self
            .env
            .get(variable)
            .into_iter()
            .flat_map(|value| references(value));
        all.any(|reference| match reference {
            Reference::Secret { .. } => false,
            Reference::Service { name, .. }
            | Reference::Database { name, .. }
            | Reference::PublicUrl(name)
            | Reference::PublicHost(name)
            | Reference::OwnPort(name) => is_missing(&name),
        })
    }

    /// Returns all of `env` with the references replaced. `service` returns the host and default port of a service.
    ///
    /// The result contains secrets from `secret_values`, so it must never be logged or shown.
    ///
    /// # Errors
    /// Returns a message without any secret if a secret or a service is unavailable, or if a value gets too long.
    pub fn resolve_env(
        &self,
        service: &dyn Fn(&Name) -> Option<(String, u16)>,
    ) -> Result<BTreeMap<String, String>, String> {
        let mut env = self.env.clone();
        for (variable, value) in env
            .iter_mut()
            .filter(|(variable, _)| self.runtime.env_references.contains_key(*variable))
        {
            *value = self
                .resolve_value(value, service)
                .map_err(|why| format!("variable `{variable}` {why}"))?;
        }
        Ok(env)
    }

    /// Returns `env` for config file templates, in which only the references to public URLs are replaced.
    pub fn env_with_public_urls(&self) -> BTreeMap<String, String> {
        let resolve = |piece: Piece<'_>| match piece
            .reference
            .and_then(|reference| self.public_address(&reference))
        {
            Some(address) => format!("{}{address}", piece.text),
            None => piece.source.to_owned(),
        };
        let variable =
            |(name, value): (&String, &String)| (name.clone(), split(value).map(resolve).collect());
        self.env.iter().map(variable).collect()
    }

    /// Returns the value of a variable, unless it refers to a secret or to an address that only replicas can use.
    pub fn public_value(&self, variable: &str) -> Option<String> {
        let value = self.env.get(variable)?;
        if !self.runtime.env_references.contains_key(variable) {
            return Some(value.clone());
        }
        let resolve = |piece: Piece<'_>| match &piece.reference {
            Some(reference) => Some(format!("{}{}", piece.text, self.public_address(reference)?)),
            None => Some(piece.source.to_owned()),
        };
        split(value).map(resolve).collect()
    }

    /// Returns the scheme of a variable whose value is a database URL. `secret_scheme` does the same for a secret.
    pub(super) fn variable_scheme(
        &self,
        variable: &str,
        secret_scheme: &dyn Fn(&str) -> Option<String>,
    ) -> Option<String> {
        let first = split(self.env.get(variable)?).next()?;
        match first.reference.filter(|_| first.text.is_empty()) {
            Some(Reference::Database {
                name,
                part: DatabasePart::Url,
            }) => Some(self.bindings.databases.get(&name)?.facts().scheme.into()),
            Some(Reference::Secret { name, .. }) => secret_scheme(name),
            _ => super::build::database_scheme(first.text),
        }
    }

    /// Resolves `public_url`, or `public_host`, which has a port only if the URL has one.
    fn public_address(&self, reference: &Reference<'_>) -> Option<String> {
        match reference {
            Reference::PublicUrl(name) => self.bindings.public_urls.get(name).cloned(),
            Reference::PublicHost(name) => Some(
                self.bindings
                    .public_urls
                    .get(name)?
                    .split('/')
                    .nth(2)?
                    .to_owned(),
            ),
            _ => None,
        }
    }

    fn resolve_value(
        &self,
        value: &str,
        service: &dyn Fn(&Name) -> Option<(String, u16)>,
    ) -> Result<String, String> {
        let secret = |name: &str| {
            let value = self.secret_values.get(name).map(|secret| secret.reveal());
            value.ok_or_else(|| format!("refers to secret `{name}`, which is not set"))
        };
        let address = |name: &Name| {
            service(name).ok_or_else(|| {
                format!("refers to service `{name}`, which does not exist in this environment or has no port")
            })
        };
        let mut out = String::new();
        for Piece {
            source,
            text,
            reference,
        } in split(value)
        {
            let replacement = match reference {
                None => None,
                Some(Reference::Secret {
                    name,
                    urlencode: true,
                }) => Some(urlencode(secret(name)?)),
                Some(Reference::Secret { name, .. }) => Some(secret(name)?.to_owned()),
                Some(Reference::Service { name, part }) => {
                    let (host, port) = address(&name)?;
                    Some(match part {
                        AddressPart::HostAndPort => format!("{host}:{port}"),
                        AddressPart::Host => host,
                        AddressPart::Port => port.to_string(),
                    })
                }
                Some(Reference::Database { name, part }) => {
                    match self.bindings.databases.get(&name) {
                        None => None,
                        Some(engine) => Some(match part {
                            DatabasePart::Url => {
                                let (host, port) = address(&name)?;
                                engine.url(secret(&password_secret(&name))?, &host, port)
                            }
                            DatabasePart::Host => address(&name)?.0,
                            DatabasePart::Port => address(&name)?.1.to_string(),
                            DatabasePart::User => engine.facts().user.to_owned(),
                            DatabasePart::Password => secret(&password_secret(&name))?.to_owned(),
                            DatabasePart::Name => engine.facts().database.to_owned(),
                        }),
                    }
                }
                Some(public @ (Reference::PublicUrl(_) | Reference::PublicHost(_))) => {
                    self.public_address(&public)
                }
                Some(Reference::OwnPort(name)) => {
                    self.bindings.own_ports.get(&name).map(u16::to_string)
                }
            };
            match replacement {
                Some(replacement) => out.extend([text, &replacement]),
                None => out.push_str(source),
            }
            if out.len() > RESOLVED_MAX {
                return Err(format!(
                    "is longer than {RESOLVED_MAX} bytes after its references are replaced"
                ));
            }
        }
        Ok(out)
    }
}

pub(super) fn check(rules: &mut Validator, spec: &WorkloadSpec) {
    for (variable, secrets) in &spec.runtime.env_references {
        let value = spec.env.get(variable).map_or("", String::as_str);
        rules.require_entry(secrets_of(value).as_ref() == Some(secrets), "env_references", variable, || {
            format!(
                "the value of `{}` does not match its entry in `env_references`; list exactly the secrets that it refers to, in sorted \
                 order, or remove the entry if it has no references",
                printable(variable)
            )
        });
        rules.require_entry(
            references(value).count() <= REFERENCES_MAX,
            "env",
            variable,
            || {
                format!(
                    "`{}` has more than {REFERENCES_MAX} references",
                    printable(variable)
                )
            },
        );
    }
}

/// Returns a warning for each variable with text that looks like a mistyped reference.
pub(super) fn warnings(workload: &Name, spec: &WorkloadSpec) -> Vec<String> {
    let own = |part: &str| format!("; did you mean `{{{{ services.{workload}.{part} }}}}`?");
    let hint_for_braces = |after: &str| {
        let after = after.trim_start();
        let prefixes = [
            "secret.",
            "secrets.",
            "service.",
            "services.",
            "database.",
            "databases.",
        ];
        match after.split_once("}}").map(|(word, _)| word.trim()) {
            Some("port" | "PORT") => Some(own("own_port")),
            Some("url" | "public_url") => Some(own("public_url")),
            _ if prefixes.iter().any(|prefix| after.starts_with(prefix)) => {
                Some("; see `optimus explain env`".to_owned())
            }
            _ => None,
        }
    };
    let names_port = |value: &str| {
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        value.contains("${PORT}")
            || value
                .split("$PORT")
                .skip(1)
                .any(|after| !after.starts_with(is_name))
    };
    let warning = |(variable, value): (&String, &String)| {
        let variable = printable(variable);
        let mut braces = split(value).flat_map(|piece| piece.text.split("{{").skip(1));
        match braces.find_map(hint_for_braces) {
            Some(hint) => Some(format!(
                "{workload}: `env.{variable}` has braces that are not a valid reference, so they stay text{hint}"
            )),
            None if split(value).any(|piece| piece.text.contains("${{")) => Some(format!(
                "{workload}: Railway's `${{{{...}}}}` in `env.{variable}` is not expanded; use a reference such as `{{{{ databases.NAME.url }}}}` (see `optimus explain env`)"
            )),
            None => names_port(value).then(|| {
                format!(
                    "{workload}: `$PORT` in `env.{variable}` is not expanded{}",
                    own("own_port")
                )
            }),
        }
    };
    spec.env.iter().filter_map(warning).collect()
}
