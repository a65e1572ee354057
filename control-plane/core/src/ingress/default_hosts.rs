//! Maps workloads to the hosts of their default URLs, and back.
//!
//! The nested host is `WORKLOAD.ENVIRONMENT.PROJECT.BASE`. The flat host has one label under the base domain, in one of
//! three forms that cannot be mistaken for each other:
//!
//! - `web--prod--shop`;
//! - `ui-prod--shop` for a two-character workload, because `--` in that position is reserved (RFC 5890);
//! - `PREFIX---HASH` if a name contains `--`, or if the label would be too long.

use optimus_common::{Name, WorkloadKey};

use crate::state::{IngressSettings, State};

/// The longest host name and label that DNS allows.
const HOST_MAX: usize = 253;
const LABEL_MAX: usize = 63;
const HASH_SEPARATOR: &str = "---";
/// 80 bits, so that a project cannot search for names that yield another project's host.
const HASH_DIGITS: usize = 20;
const PREFIX_MAX: usize = LABEL_MAX - HASH_SEPARATOR.len() - HASH_DIGITS;

/// Returns the host of the default URL that users are shown.
pub fn default_host(settings: &IngressSettings, key: &WorkloadKey) -> Option<String> {
    if settings.flat_urls {
        under_base(settings, &flat_label(key))
    } else {
        nested_host(settings, key)
    }
}

pub(super) fn nested_host(settings: &IngressSettings, key: &WorkloadKey) -> Option<String> {
    under_base(settings, &names(key).join("."))
}

/// Returns whether a host has the form of a default host. Its workload need not exist.
pub(super) fn is_default_host(settings: &IngressSettings, host: &str) -> bool {
    nested_host_owner(settings, host).is_some()
        || label_of(settings, host).is_some_and(|label| {
            parse_flat_label(label).is_some() || hashed_prefix(label).is_some()
        })
}

/// Returns the workload whose nested or flat host `host` would be. Only a hashed host needs its workload to exist.
pub(super) fn default_host_owner(state: &State, host: &str) -> Option<WorkloadKey> {
    let settings = &state.ingress.settings;
    let Some(label) = label_of(settings, host) else {
        return nested_host_owner(settings, host);
    };
    let Some(prefix) = hashed_prefix(label) else {
        return parse_flat_label(label);
    };
    // Comparing the words first avoids hashing every key.
    let has_prefix = |key: &WorkloadKey| {
        words(key)
            .zip(prefix.split('-'))
            .all(|(word, start)| word.starts_with(start))
    };
    state
        .workloads
        .keys()
        .find(|key| has_prefix(key) && flat_label(key) == label)
        .cloned()
}

/// Returns the workload whose nested host `host` would be. The workload need not exist.
pub(super) fn nested_host_owner(settings: &IngressSettings, host: &str) -> Option<WorkloadKey> {
    let mut labels = strip_base(settings, host)?.splitn(3, '.');
    key_of(labels.next()?, labels.next()?, labels.next()?)
}

fn under_base(settings: &IngressSettings, labels: &str) -> Option<String> {
    let host = format!("{labels}.{}", settings.base_domain.as_ref()?);
    (host.len() <= HOST_MAX).then_some(host)
}

fn strip_base<'h>(settings: &IngressSettings, host: &'h str) -> Option<&'h str> {
    host.strip_suffix(settings.base_domain.as_deref()?)?
        .strip_suffix('.')
}

/// Returns the first label of a host directly under the base domain, if flat URLs are on.
pub(super) fn label_of<'h>(settings: &IngressSettings, host: &'h str) -> Option<&'h str> {
    strip_base(settings, host).filter(|label| settings.flat_urls && !label.contains('.'))
}

fn flat_label(key: &WorkloadKey) -> String {
    let [workload, environment, project] = names(key);
    let separator = if workload.len() == 2 { "-" } else { "--" };
    let plain = format!("{workload}{separator}{environment}--{project}");
    if plain.len() <= LABEL_MAX && !names(key).iter().any(|name| name.contains("--")) {
        return plain;
    }
    let mut prefix = words(key).collect::<Vec<_>>().join("-");
    prefix.truncate(PREFIX_MAX);
    let hash = blake3::hash(key.to_string().as_bytes()).to_hex();
    [
        prefix.trim_end_matches('-'),
        HASH_SEPARATOR,
        &hash[..HASH_DIGITS],
    ]
    .concat()
}

fn parse_flat_label(label: &str) -> Option<WorkloadKey> {
    let (rest, project) = label.rsplit_once("--")?;
    let (workload, environment) = rest.split_once("--").or_else(|| rest.split_once('-'))?;
    key_of(workload, environment, project).filter(|key| flat_label(key) == label)
}

fn hashed_prefix(label: &str) -> Option<&str> {
    let (prefix, hash) = label.split_once(HASH_SEPARATOR)?;
    (hash.len() == HASH_DIGITS).then_some(prefix)
}

fn names(key: &WorkloadKey) -> [&str; 3] {
    [&key.workload, &key.environment, &key.project].map(Name::as_str)
}

fn words(key: &WorkloadKey) -> impl Iterator<Item = &str> {
    names(key)
        .into_iter()
        .flat_map(|name| name.split('-'))
        .filter(|word| !word.is_empty())
}

fn key_of(workload: &str, environment: &str, project: &str) -> Option<WorkloadKey> {
    Some(WorkloadKey {
        project: Name::new(project).ok()?,
        environment: Name::new(environment).ok()?,
        workload: Name::new(workload).ok()?,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use optimus_common::spec::network::validate_host;

    use super::*;

    #[test]
    fn flat_labels_are_distinct_valid_and_recognized() {
        let long = [39, 56, 57, 58, 62, 63].map(|length| "a".repeat(length));
        let mut names = vec![
            "a", "aa", "xn", "a-a", "aa-a", "a--a", "aa--a", "a---a", "a-a-a",
        ];
        names.extend(long.iter().map(String::as_str));
        let mut labels = BTreeSet::new();
        for workload in &names {
            for environment in &names {
                for project in &names {
                    let key = key_of(workload, environment, project).unwrap();
                    let label = flat_label(&key);
                    validate_host(&format!("{label}.test")).unwrap();
                    assert_ne!(&label[2..4], "--", "{label}");
                    let expected = hashed_prefix(&label).is_none().then_some(key);
                    assert_eq!(parse_flat_label(&label), expected, "{label}");
                    assert!(labels.insert(label));
                }
            }
        }
    }
}
