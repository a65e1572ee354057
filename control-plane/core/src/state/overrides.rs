//! Decides which overrides a new release has. They are stored with each release, so a rollback restores them.
//!
//! No proposer sees the merge of two concurrent requests, or the merge at admission. The leader therefore validates every
//! release with overrides before it changes a replica, and fails the deployment if they conflict with the file. Admission also
//! repeats the checks of routes, host owners, maximums and the security policy if the merge has changed.
//!
//! A workload has at most one held deployment, which waits for a build, an approval or the end of a freeze.
//!
//! | Situation | Result |
//! |---|---|
//! | An edit in an environment without approvals or freezes | It starts at once, and the held deployment keeps waiting. It is refused for a job that runs once per release |
//! | An edit that must wait too | It extends the held release. If that is a pipeline's, or needs approval and is another user's, the edit is refused |
//! | A deploy while an edit is held | It includes the edit, whose author cannot approve it |
//! | A held release is admitted | It is merged again. Newer overrides win, and an edit applies to the release that runs by then. A retry keeps its own code |
//!
//! - The file's spec includes the environment's default limits, so a new default replaces an override of a limit that the file
//!   omits.
//! - A release that an edit overtook runs after that edit, although its number is lower.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::WorkloadKey;
use optimus_common::environment::EnvironmentRules;
use optimus_common::spec::overrides::{Cause, Layers, Override, Overrides, same_field};
use optimus_common::spec::{self, ProjectSpec, WorkloadSpec};

use super::{DeploymentTrigger, Release, State};

/// Maximum number of overrides that one message names.
pub(crate) const NAMED_OVERRIDES_MAX: usize = 10;

/// Returns the overridden fields of a record that may be absent.
pub(crate) fn entries_of(overrides: Option<&Overrides>) -> &BTreeMap<String, Override> {
    static NONE: BTreeMap<String, Override> = BTreeMap::new();
    overrides.map_or(&NONE, |overrides| &overrides.entries)
}

impl Release {
    /// Returns the spec that the project file gave at its last deploy.
    pub fn file_spec(&self) -> &WorkloadSpec {
        self.overrides
            .as_ref()
            .map_or(&*self.spec, |overrides| &overrides.file)
    }

    pub fn override_entries(&self) -> &BTreeMap<String, Override> {
        entries_of(self.overrides.as_deref())
    }

    /// Returns the spec to promote, because overrides belong to their environment.
    pub fn spec_without_overrides(&self) -> WorkloadSpec {
        self.layers().without_overrides()
    }

    /// Returns the overrides of this release whose values `after` does not keep.
    pub fn dropped_overrides(&self, after: &Release) -> Vec<(&String, &Override)> {
        let entries = self.override_entries().iter();
        entries
            .filter(|(field, _)| !same_field(field, self.lasting_spec(), after.lasting_spec()))
            .collect()
    }

    /// Describes why the overrides make the spec invalid. No proposer has seen the merge of two concurrent requests.
    pub(crate) fn override_conflict(&self) -> Option<String> {
        if self.override_entries().is_empty() {
            return None;
        }
        conflict(&self.key, self.layers())
    }

    /// Returns the spec without temporary changes.
    fn lasting_spec(&self) -> &WorkloadSpec {
        self.overrides
            .as_ref()
            .map_or(&*self.spec, |overrides| &overrides.values)
    }

    pub(crate) fn layers(&self) -> Layers {
        Layers::new(&self.spec, self.overrides.as_deref())
    }

    pub fn cause(&self) -> Cause {
        self.overrides
            .as_ref()
            .map_or(Cause::File, |overrides| overrides.cause)
    }

    /// Returns a copy with another spec and overrides.
    pub(crate) fn with_layers(&self, layers: Layers) -> Release {
        let Layers { spec, overrides } = layers;
        Release {
            spec: Arc::new(spec),
            overrides: overrides.if_needed().map(Arc::new),
            ..self.clone()
        }
    }
}

impl State {
    /// Returns the target release or, if no release has been admitted yet, the newest one.
    pub fn configured_release(&self, key: &WorkloadKey) -> Option<&Arc<Release>> {
        let workload = self.workload(key)?;
        let target = self.release(key, workload.release)?;
        if target.held && workload.deployment.is_none() {
            return self.release(key, workload.newest);
        }
        Some(target)
    }

    /// Returns the release that waits for its build, an approval or the end of a freeze. A held rollback does not
    /// count, because it restores its release exactly.
    pub fn pending_release(&self, key: &WorkloadKey) -> Option<&Arc<Release>> {
        let held = self.held_deployment(self.workload(key)?)?;
        self.release(key, held.release)
            .filter(|_| held.trigger != DeploymentTrigger::Rollback)
    }

    /// Returns the release that an edit starts from. Only one deployment can be held, so where the edit must wait too,
    /// it extends the held release. So does an edit that follows one which is still being built.
    pub fn edit_base(&self, key: &WorkloadKey) -> Option<&Arc<Release>> {
        let must_wait = self.rules_of(key).is_some_and(EnvironmentRules::may_hold);
        self.pending_release(key)
            .filter(|held| must_wait || self.is_rebuild(held))
            .or_else(|| self.configured_release(key))
    }

    /// Returns whether a held release is an edit that changes the variables of the current build.
    fn is_rebuild(&self, held: &Release) -> bool {
        let current = self.configured_release(&held.key);
        held.cause() == Cause::Edit
            && current.is_some_and(|current| held.spec.is_rebuild_of(&current.spec))
    }

    /// Merges a project file's spec three ways: an override stays unless the file changes its field. Returns `None` if
    /// the workload has nothing to merge.
    pub(crate) fn merge(&self, key: &WorkloadKey, file: &WorkloadSpec) -> Option<Layers> {
        let Some(current) = self.configured_release(key) else {
            return self.initial_layers(key, file);
        };
        let current = current.overrides.as_deref();
        let pending = self.pending_release(key);
        if current.is_none() && pending.is_none_or(|held| held.overrides.is_none()) {
            return None;
        }
        let mut layers = Layers::new(file, None);
        if let Some(current) = current {
            layers.inherit(current, |field, entry| {
                // A change of the file that was requested before the override does not replace it.
                let earlier = pending.filter(|held| held.number < entry.release);
                same_field(field, &current.file, file)
                    || earlier.is_some_and(|held| same_field(field, held.file_spec(), file))
            });
        }
        self.replay_pending(key, &mut layers);
        Some(layers)
    }

    /// Adds the held deployment's edits to a release that replaces it.
    pub(crate) fn replay_pending(&self, key: &WorkloadKey, layers: &mut Layers) {
        if let Some(held) = self.pending_release(key)
            && let Some(overrides) = &held.overrides
        {
            layers.replay(overrides, held.number);
        }
        // An override of `user` can change whether the policy's label is needed.
        if let Some(labelled) = self.with_policy_label(&key.project, &layers.spec) {
            layers.spec = labelled;
        }
    }

    /// Returns the current release with the spec and overrides that deploying `file` would give. `None` for a new
    /// workload.
    pub fn merged_release(&self, key: &WorkloadKey, file: &WorkloadSpec) -> Option<Release> {
        let current = self.configured_release(key)?;
        Some(
            current.with_layers(
                self.merge(key, file)
                    .unwrap_or_else(|| Layers::new(file, None)),
            ),
        )
    }

    /// Returns the spec that deploying `file` would run.
    pub fn merged_spec(&self, key: &WorkloadKey, file: &WorkloadSpec) -> WorkloadSpec {
        self.merge(key, file)
            .map_or_else(|| file.clone(), |layers| layers.spec)
    }

    /// Validates the merge of a valid `file`. Proposers call this, because validation rules differ between versions.
    ///
    /// # Errors
    /// Names the overrides that the file conflicts with.
    pub fn check_merged(&self, key: &WorkloadKey, file: &WorkloadSpec) -> Result<(), String> {
        let merged = self.merge(key, file);
        merged
            .and_then(|layers| conflict(key, layers))
            .map_or(Ok(()), Err)
    }

    /// Returns the held release with the changes that were made while it waited, or `None` if it is up to date.
    pub(crate) fn rebased_release(&self, key: &WorkloadKey) -> Option<Release> {
        let held = self.pending_release(key)?;
        let current = self
            .configured_release(key)
            .filter(|current| !current.held)?;
        // A retry keeps its release's code and overrides, even those that the failure rolled back.
        let is_retry =
            self.held_deployment(self.workload(key)?)?.trigger == DeploymentTrigger::Retry;
        let mut rebased = match held.cause() {
            Cause::File if !is_retry => {
                held.with_layers(self.merge(key, &held.spec_without_overrides())?)
            }
            // An edit must not bring back code that was rolled back in the meantime.
            Cause::Edit if !is_retry => {
                let mut layers = current.layers().for_request(Cause::Edit);
                self.replay_pending(key, &mut layers);
                if self.is_rebuild(held) {
                    layers.spec.use_build_of(&held.spec);
                }
                Release {
                    source: current.source.clone(),
                    origin: current.origin.clone(),
                    commit: current.commit.clone(),
                    ..held.with_layers(layers)
                }
            }
            _ => {
                let mut layers = held.layers();
                layers.inherit(current.overrides.as_deref()?, |_, entry| {
                    entry.release > held.number
                });
                held.with_layers(layers)
            }
        };
        rebased.secrets = self.secret_versions(key, &rebased.spec);
        for (name, version) in &mut rebased.secrets {
            // An edit must not bring back a rolled-back version of a secret that it does not name.
            let is_unrelated = held.overrides.as_ref().is_some_and(|overrides| {
                overrides.cause == Cause::Edit
                    && !overrides.edited.contains_key(&format!("secrets.{name}"))
            });
            let running = current.secrets.get(name);
            let kept = running.filter(|_| is_unrelated && !is_retry);
            if let Some(pinned) = kept.or(held.secrets.get(name).max(running)) {
                *version = *pinned;
            }
        }
        Some(rebased)
    }

    /// Returns the replica count that a deployment of `spec` sets, or `None` if it keeps the current count.
    pub(crate) fn replicas_for(
        &self,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
        overrides: Option<&Overrides>,
    ) -> Option<u32> {
        // Editing another field does not undo `optimus scale`.
        if overrides
            .is_some_and(|new| new.cause == Cause::Edit && !new.edited.contains_key("replicas"))
        {
            return None;
        }
        self.configured_replicas(key, spec)
    }

    /// Returns the count in `spec` or, if it ends an override without a count of its own, the count before that.
    pub(crate) fn configured_replicas(
        &self,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
    ) -> Option<u32> {
        spec.replicas.or_else(|| {
            let current = self.configured_release(key)?.overrides.as_ref()?;
            let is_ended = !same_field("replicas", &current.values, spec);
            current
                .replicas_before
                .filter(|_| is_ended && spec.autoscale.is_none())
        })
    }
}

/// Describes why a spec is invalid, if it would be valid without its overrides.
fn conflict(key: &WorkloadKey, layers: Layers) -> Option<String> {
    let errors_of = |workload: WorkloadSpec| {
        spec::check(&ProjectSpec {
            project: key.project.clone(),
            environment: key.environment.clone(),
            workloads: [(key.workload.clone(), workload)].into(),
        })
    };
    let errors = errors_of(layers.spec.clone());
    let first = errors.first()?;
    let Overrides { file, entries, .. } = &layers.overrides;
    // Entries such as domains are tried together, which also bounds the number of trials.
    let mut groups: BTreeMap<Option<&str>, Vec<&str>> = BTreeMap::new();
    for field in entries.keys() {
        groups
            .entry(field.split('.').next())
            .or_default()
            .push(field);
    }
    let is_cause = |fields: &Vec<&str>| {
        let mut trial = layers.spec.clone();
        for field in fields {
            spec::overrides::copy_field(field, file, &mut trial);
        }
        errors_of(trial).len() < errors.len()
    };
    let mut causes: Vec<&str> = groups.into_values().filter(is_cause).flatten().collect();
    if causes.is_empty() {
        causes.extend(entries.keys().map(String::as_str));
    }
    causes.truncate(NAMED_OVERRIDES_MAX);
    let message = format!(
        "the project file conflicts with overrides of {key} ({}): {}",
        causes.join(", "),
        first.message
    );
    errors_of(layers.without_overrides())
        .is_empty()
        .then_some(message)
}
