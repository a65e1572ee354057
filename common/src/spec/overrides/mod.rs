//! Overrides: settings that were made outside the project file, and their three-way merge with the file.
//!
//! The state machine runs the merge, so it only compares and copies typed values. It neither parses nor validates.

mod field;
mod kind;
mod layers;
mod leaves;
mod removals;
#[cfg(test)]
mod tests;

pub use field::{changed_fields, copy_field, same_field};
pub use kind::{FieldKind, kind_of};
pub use layers::Layers;
pub use leaves::{changed_leaves, table_of};
pub use removals::{Removal, removals};

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::WorkloadSpec;
use super::error::printable;
use crate::time::Timestamp;

/// The author and time of one field's override.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Override {
    /// The author, as named in the audit log.
    pub by: String,
    pub at: Timestamp,
    /// The release that introduced the value. Unlike a time, it orders changes exactly.
    pub release: u64,
}

/// The record of how a release differs from its project file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overrides {
    /// The spec that the project file gave at its last deploy.
    pub file: WorkloadSpec,
    /// `file` with the overrides applied. The release's own spec can also have temporary changes.
    pub values: WorkloadSpec,
    /// The overridden fields. Each differs between `file` and `values`, so the limits of a spec bound their number.
    pub entries: BTreeMap<String, Override>,
    pub cause: Cause,
    /// The fields that the release's request sets or resets, with their authors. They are pending while it is held.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub edited: BTreeMap<String, String>,
    /// The replica count before `replicas` was overridden. A reset returns to it if the file has no count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas_before: Option<u32>,
}

impl Overrides {
    /// Replaces each override of a whole table by overrides of the keys that differ from the file.
    pub fn split_tables(&mut self) {
        for (field, entry) in std::mem::take(&mut self.entries) {
            let author = self.edited.remove(&field);
            for key in leaves::split(field, &self.file, &self.values) {
                self.edited
                    .extend(author.clone().map(|by| (key.clone(), by)));
                self.entries.insert(key, entry.clone());
            }
        }
    }

    /// Returns `None` for a release that equals its file, which stores no overrides.
    pub fn if_needed(self) -> Option<Self> {
        (self.cause != Cause::File || !self.entries.is_empty() || !self.edited.is_empty())
            .then_some(self)
    }
}

/// The kind of request that created a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// A deploy or a promotion of the project file.
    File,
    /// A change of overrides only.
    Edit,
    /// A resize or a patch, which lasts until the next deploy.
    Temporary,
}

/// A request to set and reset overrides of one workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The resulting spec, which holds the values of the fields in `set`.
    pub spec: WorkloadSpec,
    pub set: BTreeSet<String>,
    /// The fields that return to the file's value.
    pub reset: BTreeSet<String>,
}

impl Change {
    /// Overrides each field in which `wanted` differs from `current`, and then resets the fields in `reset`, where a
    /// table stands for all its keys. The caller must validate the resulting spec.
    ///
    /// # Errors
    /// Fails if a change needs the project's source files, or if a field in `reset` is not overridden.
    pub fn new(
        current: &WorkloadSpec,
        overrides: Option<&Overrides>,
        wanted: &WorkloadSpec,
        reset: &[String],
    ) -> Result<Change, String> {
        if let Some(what) = fixed_difference(current, wanted) {
            return Err(format!(
                "{what} cannot be overridden; change the project file and deploy it"
            ));
        }
        let mut layers = Layers::new(current, overrides);
        let mut change = Change {
            spec: wanted.clone(),
            set: changed_leaves(current, wanted).into_iter().collect(),
            reset: BTreeSet::new(),
        };
        for named in reset {
            let is_named = |field: &&String| *field == named || table_of(field) == Some(named);
            let mut fields = layers.overrides.entries.keys().filter(is_named).peekable();
            if fields.peek().is_none() {
                return Err(format!("`{}` is not overridden", printable(named)));
            }
            change.reset.extend(fields.cloned());
        }
        // Only the spec of this trial is used, so it needs no real author.
        layers.edit(
            &change,
            &Override {
                by: String::new(),
                at: Timestamp(0),
                release: 0,
            },
        );
        change.spec = layers.spec;
        Ok(change)
    }
}

/// Names a difference that no override can express.
fn fixed_difference(current: &WorkloadSpec, wanted: &WorkloadSpec) -> Option<&'static str> {
    if current.kind != wanted.kind {
        Some("the kind of a workload")
    } else if current.container().is_some() != wanted.container().is_some() {
        Some("the choice between a process and an `image`")
    } else if current.build.is_some() && !same_field("image", current, wanted) {
        Some("the `image` of a workload that is built from source")
    } else if current.build != wanted.build {
        Some("`build`")
    } else if current.dir != wanted.dir || current.artifact != wanted.artifact {
        Some("`dir`")
    } else {
        None
    }
}
