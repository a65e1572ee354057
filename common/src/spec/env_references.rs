//! References to secrets and services in `env` values, such as `{{ secret.KEY }}` and `{{ services.db.port }}`.
//!
//! Any other braces are text. Only the variables listed in [`RuntimeSpec::env_references`](super::RuntimeSpec) are
//! resolved, so a release that was stored before references existed keeps its literal values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::check::{Validator, secret_name_error};
use super::error::printable;
use super::types::WorkloadSpec;
use crate::ids::Name;

/// Maximum number of references in one value.
const REFERENCES_MAX: usize = 32;
/// Maximum size of a resolved value. Linux allows 128 KiB for a variable and its name.
const RESOLVED_MAX: usize = 127 << 10;

enum Reference<'t> {
    Secret { name: &'t str, urlencode: bool },
    Service { name: Name, part: AddressPart },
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
        let rest = expression.strip_prefix("services.")?;
        let (name, part) = match rest.split_once('.') {
            None => (rest, AddressPart::HostAndPort),
            Some((name, "host")) => (name, AddressPart::Host),
            Some((name, "port")) => (name, AddressPart::Port),
            Some(_) => return None,
        };
        // Config file templates write `-` as `_`, so both forms are accepted.
        Some(Reference::Service {
            name: name.replace('_', "-").parse().ok()?,
            part,
        })
    }
}

/// Splits a value into pieces of text, each with the reference that follows it, if any.
fn split(value: &str) -> impl Iterator<Item = (&str, Option<Reference<'_>>)> {
    let mut rest = value;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let (piece, after) = rest.split_at(rest.find("}}").map_or(rest.len(), |at| at + 2));
        rest = after;
        let braced = piece
            .strip_suffix("}}")
            .and_then(|piece| piece.rsplit_once("{{"));
        Some(
            braced
                .and_then(|(text, expression)| Some((text, Some(Reference::parse(expression)?))))
                .unwrap_or((piece, None)),
        )
    })
}

fn references(value: &str) -> impl Iterator<Item = Reference<'_>> {
    split(value).filter_map(|(_, reference)| reference)
}

/// Returns the sorted names of the secrets that a value refers to, or `None` if it has no reference of any kind.
fn secrets_of(value: &str) -> Option<Vec<String>> {
    references(value).next()?;
    let names = references(value).filter_map(|reference| match reference {
        Reference::Secret { name, .. } => Some(name),
        Reference::Service { .. } => None,
    });
    Some(
        names
            .collect::<BTreeSet<_>>()
            .into_iter()
            .map(str::to_owned)
            .collect(),
    )
}

/// Returns the variables that have references, each with the secrets that it refers to.
pub(super) fn find(env: &BTreeMap<String, String>) -> BTreeMap<String, Vec<String>> {
    env.iter()
        .filter_map(|(variable, value)| Some((variable.clone(), secrets_of(value)?)))
        .collect()
}

/// Percent-encodes every byte except the unreserved characters of RFC 3986.
fn push_urlencoded(out: &mut String, text: &str) {
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
    }
}

impl WorkloadSpec {
    /// Returns whether any `env` value refers to a secret or a service.
    pub fn has_env_references(&self) -> bool {
        !self.runtime.env_references.is_empty()
    }

    /// Returns the sorted names of the services that `env` values refer to.
    pub fn env_services(&self) -> Vec<Name> {
        let values = self
            .runtime
            .env_references
            .keys()
            .filter_map(|variable| self.env.get(variable));
        let names = values
            .flat_map(|value| references(value))
            .filter_map(|reference| match reference {
                Reference::Service { name, .. } => Some(name),
                Reference::Secret { .. } => None,
            });
        names.collect::<BTreeSet<_>>().into_iter().collect()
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

    fn resolve_value(
        &self,
        value: &str,
        service: &dyn Fn(&Name) -> Option<(String, u16)>,
    ) -> Result<String, String> {
        let mut out = String::new();
        for (text, reference) in split(value) {
            out.push_str(text);
            match reference {
                None => {}
                Some(Reference::Secret { name, urlencode }) => {
                    let secret = self
                        .secret_values
                        .get(name)
                        .ok_or_else(|| format!("refers to secret `{name}`, which is not set"))?;
                    if urlencode {
                        push_urlencoded(&mut out, secret.reveal());
                    } else {
                        out.push_str(secret.reveal());
                    }
                }
                Some(Reference::Service { name, part }) => {
                    let missing = || {
                        format!(
                            "refers to service `{name}`, which does not exist in this environment or has no port"
                        )
                    };
                    let (host, port) = service(&name).ok_or_else(missing)?;
                    out.push_str(&match part {
                        AddressPart::HostAndPort => format!("{host}:{port}"),
                        AddressPart::Host => host,
                        AddressPart::Port => port.to_string(),
                    });
                }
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
    let looks_like_reference = |text: &str| {
        let prefixes = ["secret.", "secrets.", "service.", "services."];
        text.split("{{").skip(1).any(|after| {
            prefixes
                .iter()
                .any(|prefix| after.trim_start().starts_with(prefix))
        })
    };
    let mistyped = spec
        .env
        .iter()
        .filter(|(_, value)| split(value).any(|(text, _)| looks_like_reference(text)));
    let warning = |(variable, _): (&String, &String)| {
        format!(
            "{workload}: `env.{}` has braces that are not a valid reference, so they stay text; see `optimus explain env`",
            printable(variable)
        )
    };
    mistyped.map(warning).collect()
}
