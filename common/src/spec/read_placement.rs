//! Parses the placement fields of a workload.

use std::fmt::Display;
use std::str::FromStr;

use super::error::{SpecError, nearest, parse, printable};
use super::fields;
use super::node::{Node, Value};
use super::placement::{
    DEFAULT_PRIORITY, Placement, RuleError, VolumeEntry, VolumeMount, architecture,
};
use super::read::{Fields, SpecReader};
use super::values::example;
use crate::ids::Name;

/// The known architecture names.
const ARCHITECTURES: [&str; 8] = [
    "amd64",
    "arm64",
    "arm",
    "386",
    "riscv64",
    "ppc64le",
    "s390x",
    "loongarch64",
];

impl SpecReader<'_> {
    pub fn placement(&mut self, f: &Fields<'_>) -> Placement {
        let volume_entries = self.volumes(f);
        let mount = |entry: &VolumeEntry| {
            Some(VolumeMount {
                volume: entry.name.clone(),
                path: super::app_volumes::normalize(entry.path.as_deref()?),
            })
        };
        Placement {
            constraints: self.rules("constraints", f),
            affinity: self.rules("affinity", f),
            anti_affinity: self.names("anti_affinity", f),
            spread: self.rules("spread", f),
            distinct_hosts: f
                .get("distinct_hosts")
                .is_some_and(|n| self.boolean("distinct_hosts", n)),
            exclusive: f
                .get("exclusive")
                .is_some_and(|n| self.boolean("exclusive", n)),
            pool: f.get("pool").and_then(|n| self.name("pool", n)),
            priority: f
                .get("priority")
                .and_then(|n| self.integer("priority", n, 0, 100))
                .map_or(DEFAULT_PRIORITY, |n| n as u8),
            disk: f
                .get("disk")
                .and_then(|n| self.size("disk", n))
                .unwrap_or_default(),
            devices: self.rules("devices", f),
            assigned_devices: vec![],
            shared: volume_entries
                .iter()
                .filter(|entry| entry.shared)
                .map(|entry| entry.name.clone())
                .collect(),
            sizes: volume_entries
                .iter()
                .filter_map(|entry| Some((entry.name.clone(), entry.size?)))
                .collect(),
            file_mounts: volume_entries
                .iter()
                .filter(|entry| entry.is_file)
                .map(|entry| entry.name.clone())
                .collect(),
            mounts: volume_entries.iter().filter_map(mount).collect(),
            volumes: volume_entries.into_iter().map(|entry| entry.name).collect(),
            arch: self.architectures(f),
        }
    }

    /// Parses `volume` (one entry) or `volumes` (several).
    fn volumes(&mut self, f: &Fields<'_>) -> Vec<VolumeEntry> {
        match (f.get("volume"), f.get("volumes")) {
            (Some(_), Some(node)) => {
                self.error(
                    &node.span,
                    Some("volumes"),
                    "`volume` and `volumes` cannot be used together; use one of them",
                );
                vec![]
            }
            (Some(node), None) => self.volume("volume", node).into_iter().collect(),
            (
                None,
                Some(Node {
                    value: Value::List(items),
                    ..
                }),
            ) => self.within("volumes", |r| {
                items
                    .iter()
                    .enumerate()
                    .filter_map(|(n, item)| r.volume(&n.to_string(), item))
                    .collect()
            }),
            (None, Some(node)) => self.volume("volumes", node).into_iter().collect(),
            (None, None) => vec![],
        }
    }

    /// Parses a volume entry in its text or table form.
    fn volume(&mut self, key: &str, node: &Node) -> Option<VolumeEntry> {
        let Value::Table(entries) = &node.value else {
            let text = self.text(key, node)?;
            return match text.parse::<VolumeEntry>() {
                Ok(entry) => Some(entry),
                Err(RuleError { message, hint }) => {
                    self.error(&node.span, Some(key), format!("invalid volume: {message}"))
                        .hint = hint;
                    None
                }
            };
        };
        self.within(key, |r| {
            r.reject_unknown_keys(entries, &fields::child_keys("volume"), "volume");
            let f = Fields { entries };
            let Some(name) = f.get("name") else {
                r.error(&node.span, None, "the volume has no name").hint = example("volume");
                return None;
            };
            let name = r.name("name", name);
            let path = f.get("path").and_then(|n| r.text("path", n));
            let size = f.get("size").and_then(|n| r.size("size", n));
            let shared = f
                .get("shared")
                .and_then(|n| r.flag("shared", n))
                .unwrap_or_default();
            Some(VolumeEntry {
                name: name?,
                shared,
                size,
                path,
                is_file: false,
            })
        })
    }

    fn boolean(&mut self, key: &str, node: &Node) -> bool {
        if let Value::Bool(value) = node.value {
            return value;
        }
        let message = format!("`{key}` must be true or false, not {}", node.value.kind());
        let error = self.error(&node.span, Some(key), message);
        error.hint = matches!(&node.value, Value::Text(t) if t == "true" || t == "false")
            .then(|| "write it without quotes".into());
        false
    }

    /// Returns the strings in a list. A single string is treated as a list of one.
    fn lines<'n>(&mut self, key: &str, f: &Fields<'n>) -> Vec<(&'n Node, String, String)> {
        let Some(node) = f.get(key) else {
            return vec![];
        };
        let items: Vec<(String, &Node)> = match &node.value {
            Value::List(items) => items
                .iter()
                .enumerate()
                .map(|(n, item)| (n.to_string(), item))
                .collect(),
            Value::Text(_) => vec![("0".into(), node)],
            other => {
                let message = format!("`{key}` must be a list of strings, not {}", other.kind());
                self.error(&node.span, Some(key), message).hint = example(key);
                return vec![];
            }
        };
        let mut found = Vec::new();
        for (at, item) in items {
            match &item.value {
                Value::Text(text) => found.push((item, at, text.clone())),
                other => {
                    let message = format!(
                        "each item of `{key}` must be a string, not {}",
                        other.kind()
                    );
                    let hint = example(key);
                    self.within(key, |r| r.error(&item.span, Some(&at), message).hint = hint);
                }
            }
        }
        found
    }

    fn item_error(&mut self, key: &str, at: &str, node: &Node, message: String) -> &mut SpecError {
        self.within(key, |r| {
            r.error(&node.span, Some(at), format!("`{key}`: {message}"));
        });
        let last = self.errors.len() - 1;
        &mut self.errors[last]
    }

    fn rules<T: FromStr<Err = RuleError>>(&mut self, key: &str, f: &Fields<'_>) -> Vec<T> {
        let mut rules = Vec::new();
        for (node, at, text) in self.lines(key, f) {
            match text.parse() {
                Ok(rule) => rules.push(rule),
                Err(RuleError { message, hint }) => {
                    self.item_error(key, &at, node, message).hint = hint
                }
            }
        }
        rules
    }

    fn names(&mut self, key: &str, f: &Fields<'_>) -> Vec<Name> {
        let mut names = Vec::new();
        for (node, at, text) in self.lines(key, f) {
            match parse::<Name>(&text) {
                Ok(name) => names.push(name),
                Err(error) => {
                    self.item_error(key, &at, node, error).hint = super::values::name_hint(&text)
                }
            }
        }
        names
    }

    fn architectures(&mut self, f: &Fields<'_>) -> Vec<String> {
        let mut found = Vec::new();
        for (node, at, text) in self.lines("arch", f) {
            let name = architecture(&text);
            if ARCHITECTURES.contains(&name) {
                found.push(name.to_owned());
                continue;
            }
            let hint = nearest(name, &ARCHITECTURES).map_or_else(
                || known_values_hint(ARCHITECTURES.join(", ")),
                |near| format!("did you mean \"{near}\"?"),
            );
            self.item_error(
                "arch",
                &at,
                node,
                format!("unknown architecture \"{}\"", printable(&text)),
            )
            .hint = Some(hint);
        }
        found
    }
}

fn known_values_hint(known: impl Display) -> String {
    format!("valid values: {known}")
}
