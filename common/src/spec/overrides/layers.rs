//! Edits and merges a spec together with its overrides.
//!
//! Fields are applied in descending order of their names, because `autoscale` needs the range in `replicas`.

use std::collections::BTreeMap;

use super::field::min_ready_for;
use super::{Cause, Change, Override, Overrides, copy_field, same_field, table_of};
use crate::spec::WorkloadSpec;

/// A spec and the record of how it differs from its project file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layers {
    pub spec: WorkloadSpec,
    pub overrides: Overrides,
}

impl Layers {
    /// Starts from a release. Without `overrides`, the spec is the file's.
    pub fn new(spec: &WorkloadSpec, overrides: Option<&Overrides>) -> Self {
        let overrides = overrides.cloned().unwrap_or_else(|| Overrides {
            file: spec.clone(),
            values: spec.clone(),
            entries: BTreeMap::new(),
            cause: Cause::File,
            edited: BTreeMap::new(),
            replicas_before: None,
        });
        Layers {
            spec: spec.clone(),
            overrides,
        }
    }

    /// Begins a new request, which has edited nothing yet.
    pub fn for_request(mut self, cause: Cause) -> Self {
        self.overrides.cause = cause;
        self.overrides.edited.clear();
        self
    }

    /// Applies a change. A field that is set to the file's value needs no override, and loses the one it has.
    pub fn edit(&mut self, change: &Change, author: &Override) {
        let mut set = change.set.clone();
        // A new range has no targets to build on, and targets need a range, so both are recorded.
        let scaling = ["replicas", "autoscale"];
        let is_new_range =
            change.spec.autoscale.is_some() && self.overrides.values.autoscale.is_none();
        if is_new_range && scaling.iter().any(|field| set.contains(*field)) {
            set.extend(scaling.map(str::to_owned));
        }
        for field in set.iter().rev() {
            let is_repeated = same_field(field, &change.spec, &self.overrides.values);
            let earlier = self.overrides.entries.get(field).filter(|_| is_repeated);
            let entry = earlier.unwrap_or(author).clone();
            self.set(field, &change.spec, entry);
        }
        for field in change.reset.iter().rev() {
            self.reset(field);
        }
        let fields = set.union(&change.reset);
        self.overrides
            .edited
            .extend(fields.map(|field| (field.clone(), author.by.clone())));
        self.normalize();
    }

    /// Takes over the overrides of `other` that `keep` selects.
    pub fn inherit(&mut self, other: &Overrides, keep: impl Fn(&str, &Override) -> bool) {
        for (field, entry) in other.entries.iter().rev() {
            if keep(field, entry) {
                self.set(field, &other.values, entry.clone());
            }
        }
        self.overrides.replicas_before = self.overrides.replicas_before.or(other.replicas_before);
        self.normalize();
    }

    /// Repeats the pending edits of the held release `number`, except where an override is newer or a deploy changes
    /// the field.
    pub fn replay(&mut self, held: &Overrides, number: u64) {
        for (field, author) in held.edited.iter().rev() {
            let Overrides {
                file,
                entries,
                cause,
                ..
            } = &self.overrides;
            let is_outdated = entries
                .get(field)
                .is_some_and(|entry| entry.release > number);
            if is_outdated || *cause == Cause::File && !same_field(field, &held.file, file) {
                continue;
            }
            match held.entries.get(field) {
                Some(entry) => self.set(field, &held.values, entry.clone()),
                None => self.reset(field),
            }
            self.overrides.edited.insert(field.clone(), author.clone());
        }
        self.overrides.replicas_before = self.overrides.replicas_before.or(held.replicas_before);
        self.normalize();
    }

    /// Returns the spec with the file's value in each overridden field.
    pub fn without_overrides(mut self) -> WorkloadSpec {
        let entries = std::mem::take(&mut self.overrides.entries);
        for field in entries.keys().rev() {
            self.reset(field);
        }
        self.normalize();
        self.spec
    }

    fn set(&mut self, field: &str, from: &WorkloadSpec, entry: Override) {
        copy_field(field, from, &mut self.spec);
        copy_field(field, from, &mut self.overrides.values);
        self.overrides.entries.insert(field.to_owned(), entry);
    }

    fn reset(&mut self, field: &str) {
        copy_field(field, &self.overrides.file, &mut self.spec);
        copy_field(field, &self.overrides.file, &mut self.overrides.values);
        self.overrides.entries.remove(field);
    }

    /// Drops overrides without effect, and makes the result independent of the order of the edits. Otherwise deploying
    /// an unchanged file could produce another spec.
    fn normalize(&mut self) {
        let Overrides {
            file,
            values,
            entries,
            replicas_before,
            ..
        } = &mut self.overrides;
        entries.retain(|field, _| !same_field(field, file, values));
        // The override that adds a table covers its keys.
        let tables: Vec<String> =
            (entries.keys().filter(|field| !field.contains('.')).cloned()).collect();
        entries.retain(|field, _| {
            table_of(field).is_none_or(|own| tables.iter().all(|table| table != own))
        });
        if values.autoscale.is_none() {
            entries.remove("autoscale");
        }
        if !entries.contains_key("replicas") {
            *replicas_before = None;
        }
        if !entries.contains_key("update") && !entries.contains_key("update.min_ready") {
            let min_ready = min_ready_for(file, values);
            if self.spec.update.min_ready == values.update.min_ready {
                self.spec.update.min_ready = min_ready;
            }
            values.update.min_ready = min_ready;
        }
        if entries.keys().any(|field| field.starts_with("volumes.")) {
            sort_volumes(file, values);
            sort_volumes(file, &mut self.spec);
        }
        // A list that was patched keeps its order.
        let same_secrets = self.spec.secrets == values.secrets;
        let same_domains = self.spec.network.domains == values.network.domains;
        sort_like(&file.secrets, &mut values.secrets);
        sort_like(&file.network.domains, &mut values.network.domains);
        if same_secrets {
            self.spec.secrets.clone_from(&values.secrets);
        }
        if same_domains {
            self.spec
                .network
                .domains
                .clone_from(&values.network.domains);
        }
    }
}

/// Puts the file's items first, in the file's order, and sorts the added ones.
fn sort_like<T: Ord + Clone>(file: &[T], list: &mut [T]) {
    if *list != *file {
        list.sort_by_cached_key(|item| {
            let position = file.iter().position(|other| other == item);
            (position.unwrap_or(file.len()), item.clone())
        });
    }
}

fn sort_volumes(file: &WorkloadSpec, spec: &mut WorkloadSpec) {
    let placement = &mut spec.placement;
    sort_like(&file.placement.volumes, &mut placement.volumes);
    let position = |name: &_| placement.volumes.iter().position(|other| other == name);
    placement.shared.sort_by_key(position);
    placement
        .mounts
        .sort_by_key(|mount| position(&mount.volume));
}
