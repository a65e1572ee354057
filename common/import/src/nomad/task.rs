//! A task of the job, and the state of its conversion to a workload.

use std::collections::BTreeMap;
use std::path::{Component, Path};

use optimus_common::Span;
use serde_json::{Map, Value, json};

use crate::model::{Imported, field_mut, set_field};
use crate::source::Node;
use crate::text;

/// The facts about a task that other tasks depend on.
pub(super) struct Task<'s> {
    pub job: Node<'s>,
    /// Null for a task that is directly in the job.
    pub group: Node<'s>,
    pub node: Node<'s>,
    /// The workload's name and kind.
    pub name: String,
    pub kind: &'static str,
    pub is_container: bool,
    pub ports: Vec<Port>,
    /// The `service` blocks that lead to this task.
    pub services: Vec<Node<'s>>,
    /// The tasks that become hooks or sidecars of this task's workload.
    pub helpers: Vec<Node<'s>>,
}

pub(super) struct Port {
    /// The names in the job and in the project file.
    pub label: String,
    pub name: String,
    /// The fixed port on the node, if any.
    pub host: Option<u16>,
    /// The port that the program listens on, unless the node chooses it.
    pub inner: Option<u16>,
    /// Whether only other workloads can connect.
    pub is_private: bool,
}

impl<'s> Task<'s> {
    pub fn config(&self, key: &str) -> Node<'s> {
        self.node.get("config").get(key)
    }

    /// Returns a key of the task, its group and its job, wherever it is set.
    pub fn scoped(&self, key: &str) -> Vec<Node<'s>> {
        [&self.node, &self.group, &self.job]
            .into_iter()
            .map(|scope| scope.get(key))
            .filter(Node::exists)
            .collect()
    }

    /// Returns the innermost value of a block's key. It overrides the others, which therefore count as used.
    pub fn inherited(&self, block: &str, key: &str) -> Node<'s> {
        let mut values = self
            .scoped(block)
            .into_iter()
            .map(|block| block.get(key))
            .filter(Node::exists);
        let innermost = values.next();
        values.for_each(|overridden| overridden.mark_used());
        innermost.unwrap_or_else(|| self.node.get(block).get(key))
    }

    pub fn is_in_group_of(&self, other: &Task<'_>) -> bool {
        self.group.exists() && self.group.path() == other.group.path()
    }

    /// Returns whether the task runs without a `lifecycle` hook.
    pub fn is_main(&self) -> bool {
        !self.node.get("lifecycle").exists()
    }

    /// Finds a port by its label or number.
    pub fn port(&self, label: &str) -> Option<&Port> {
        let by_number = || {
            self.ports
                .iter()
                .find(|port| port.inner.is_some() && port.inner == label.parse().ok())
        };
        self.ports
            .iter()
            .find(|port| port.label.replace('-', "_") == label.replace('-', "_"))
            .or_else(by_number)
    }
}

/// A part of a value that may depend on the replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Piece {
    Text(String),
    Secret(String),
    /// A value that is known on the node: as a template expression, as an environment variable, or both.
    Runtime {
        expression: Option<String>,
        variable: Option<String>,
    },
}

/// The workload that a task is being converted to.
pub(super) struct Workload<'a, 's> {
    pub task: &'a Task<'s>,
    pub all_tasks: &'a [Task<'s>],
    /// The directory of the job file.
    pub dir: &'a Path,
    pub imported: &'a mut Imported,
    pub fields: Map<String, Value>,
    /// The variables to set, each with the key to name in a warning.
    pub env: BTreeMap<String, (Node<'s>, Vec<Piece>)>,
    pub files: Vec<RenderedFile>,
}

/// A converted `template`.
pub(super) struct RenderedFile {
    /// The path in Nomad's task directory, such as `local/app.conf`.
    pub destination: String,
    /// The key in `files`.
    pub name: String,
    pub text: String,
}

impl Workload<'_, '_> {
    pub fn set(&mut self, path: &str, value: impl Into<Value>) {
        set_field(&mut self.fields, path, value.into());
    }

    pub fn set_some(&mut self, path: &str, value: Option<impl Into<Value>>) {
        value.into_iter().for_each(|value| self.set(path, value));
    }

    pub fn push(&mut self, path: &str, value: impl Into<Value>) {
        match field_mut(&mut self.fields, path) {
            Value::Array(items) => items.push(value.into()),
            field => *field = json!([value.into()]),
        }
    }

    pub fn warn(&mut self, node: &Node<'_>, why: impl Into<String>) {
        self.imported.warn(location(node.path()), why);
    }

    /// Warns about a value, and accounts for everything under it.
    pub fn report(&mut self, node: &Node<'_>, why: impl Into<String>) {
        node.mark_used();
        self.warn(node, why);
    }
}

/// Formats a path as `JOB.GROUP.TASK.KEY`.
pub(super) fn location(path: &[String]) -> String {
    let mut names = Vec::new();
    let mut rest = path;
    while let [kind, name, after @ ..] = rest
        && ["job", "group", "task"].contains(&kind.as_str())
    {
        names.push(name.clone());
        rest = after;
    }
    [&names, rest].concat().join(".")
}

/// Reads a duration in project file syntax.
pub(super) fn duration(node: &Node<'_>) -> Option<String> {
    node.parse::<Span>().map(|span| span.to_string())
}

/// Reads a text file in or below the directory of the job file.
pub(super) fn read_file(dir: &Path, path: &str) -> Result<String, String> {
    if !Path::new(path)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
    {
        return Err(format!("{path} is outside of the job file's directory"));
    }
    text::read_bytes(&dir.join(path))
        .and_then(|bytes| text::decode(&bytes))
        .map_err(|cause| format!("{path}: {cause}"))
}
