//! Applies changes of overrides, and records the settings that a workload loses.

use std::collections::BTreeMap;

use optimus_common::DeploymentId;
use optimus_common::spec::overrides::{
    Cause, Change, Override, Overrides, changed_fields, removals,
};
use optimus_common::spec::{Kind, RunOn, WorkloadSpec};

use super::*;
use crate::build_variables;

/// The part of a new release that a [`DeployItem`] does not carry.
#[derive(Default)]
pub(super) struct Lineage {
    pub overrides: Option<Arc<Overrides>>,
    /// For an edit, the release that it starts from.
    pub edit_of: Option<Arc<Release>>,
    /// For an edit, its secret versions. Any other release gets the newest ones.
    pub secrets: Option<BTreeMap<String, u64>>,
}

impl Applier<'_> {
    /// Deploys project files. Merging here means that no override can slip in between the merge and the commit.
    pub(super) fn deploy(&mut self, mut items: Vec<DeployItem>) -> ApplyResult {
        let mut lineages = Vec::new();
        for item in &mut items {
            let mut lineage = Lineage::default();
            if let Some(layers) = self.state.merge(&item.key, &item.spec) {
                item.spec = Arc::new(layers.spec);
                lineage.overrides = layers.overrides.if_needed().map(Arc::new);
            }
            lineages.push(lineage);
        }
        self.deploy_merged(items, lineages)
    }

    /// Deploys a spec that lasts until the next deploy of the project file, which then finds the same overrides.
    pub(super) fn patch(&mut self, mut item: DeployItem) -> ApplyResult {
        let Some(current) = self.state.configured_release(&item.key) else {
            return ApplyResult::Refused(CommandError::NoSuchWorkload(item.key));
        };
        let mut layers = current.layers().for_request(Cause::Temporary);
        layers.spec = WorkloadSpec::clone(&item.spec);
        self.state.replay_pending(&item.key, &mut layers);
        item.spec = Arc::new(layers.spec);
        let lineage = Lineage {
            overrides: Some(Arc::new(layers.overrides)),
            ..Lineage::default()
        };
        self.deploy_merged(vec![item], vec![lineage])
    }

    pub(super) fn change_overrides(
        &mut self,
        key: WorkloadKey,
        based_on: u64,
        change: &Change,
        deployment: DeploymentId,
    ) -> ApplyResult {
        let workload = match self.workload_for_update(&key) {
            Ok(workload) => workload,
            Err(refusal) => return ApplyResult::Refused(refusal),
        };
        let Some(base) = self.state.edit_base(&key).cloned() else {
            return ApplyResult::Refused(CommandError::NoSuchWorkload(key));
        };
        if base.number != based_on {
            return ApplyResult::Refused(CommandError::EditConflict {
                key,
                expected: based_on,
                now: base.number,
            });
        }
        let mut layers = match base.held {
            true => base.layers(),
            false => base.layers().for_request(Cause::Edit),
        };
        layers
            .overrides
            .replicas_before
            .get_or_insert(workload.replicas);
        let author = Override {
            by: self.actor.clone().unwrap_or_default(),
            at: self.at,
            release: workload.newest + 1,
        };
        layers.edit(change, &author);
        // Setting a variable to its current value repairs a build that lacks the value.
        let is_named = |name: &String| change.set.contains(&format!("env.{name}"));
        if self.state.had(Feature::BuildVariables)
            && build_variables::stale(self.state, &base.spec)
                .iter()
                .any(is_named)
            && let Err(refusal) =
                build_variables::discard_output(self.state, &key, &mut layers.spec)
        {
            return ApplyResult::Refused(refusal);
        }
        let edited = base.with_layers(layers);
        // The newest version of a secret that the edit does not name may have been rolled back.
        let mut secrets = self.state.secret_versions(&key, &edited.spec);
        for (name, version) in &mut secrets {
            if let Some(pinned) = base.secrets.get(name)
                && !change.set.contains(&format!("secrets.{name}"))
            {
                *version = *pinned;
            }
        }
        let rescales = change.set.contains("replicas")
            && edited
                .spec
                .replicas
                .is_some_and(|count| count != workload.replicas);
        if edited.spec == base.spec
            && edited.override_entries() == base.override_entries()
            && secrets == base.secrets
            && !rescales
        {
            return ApplyResult::Deployed {
                index: self.index,
                deployments: vec![],
                unchanged: vec![key],
            };
        }
        if let Some(release) = self.blocking_release(&workload, &base, &edited.spec) {
            return ApplyResult::Refused(CommandError::EditBlocked { key, release });
        }
        let item = DeployItem {
            key,
            spec: edited.spec,
            source: edited.source,
            deployment,
            file: None,
            provenance: Provenance::of(&base),
        };
        let lineage = Lineage {
            overrides: edited.overrides,
            edit_of: Some(base),
            secrets: Some(secrets),
        };
        self.deploy_merged(vec![item], vec![lineage])
    }

    /// Returns the held release that an edit can neither overtake nor extend.
    fn blocking_release(
        &self,
        workload: &Workload,
        base: &Release,
        spec: &WorkloadSpec,
    ) -> Option<u64> {
        let key = &workload.key;
        let held = self.state.held_deployment(workload)?;
        let owners = self.state.host_owners(key, spec);
        let needs_approval = self
            .state
            .rules_of(key)
            .is_some_and(|rules| rules.protected)
            || owners
                .iter()
                .any(|owner| self.state.is_protected_owner(owner));
        let is_blocked = if held.release == base.number {
            // Taking over a request would let its author approve it, or detach it from its pipeline run.
            let is_from_pipeline = base.cause() == Cause::File && base.is_from_pipeline();
            is_from_pipeline || (needs_approval && held.triggered_by != self.actor)
        } else {
            // Once a job has run for the edit, it would not run for the held release, which has a lower number.
            let runs_once = spec.kind == Kind::Job && spec.job_runs().on == RunOn::Deploy;
            // A rebuild of the running code would supersede the held release.
            let planned = build_variables::planned(self.state, key, Arc::new(spec.clone()));
            let rebuilds = !base.is_unbuilt() && crate::state::is_unbuilt(&planned);
            needs_approval || self.may_hold(key) || runs_once || rebuilds
        };
        is_blocked.then_some(held.release)
    }

    /// Returns why the held release may not start once it is merged again. If an override was rolled back in the
    /// meantime, the merge has values of the project file that the request's checks did not see.
    pub(super) fn rebase_refusal(&self, key: &WorkloadKey) -> Option<CommandError> {
        let checked = &self.state.pending_release(key)?.spec;
        let mut spec = WorkloadSpec::clone(&self.state.rebased_release(key)?.spec);
        if spec == **checked {
            return None;
        }
        // The held release has reserved its own routes and ports.
        let reserved = &checked.network;
        for routes in [
            &mut spec.network.domains,
            &mut spec.network.ingress.redirect_from,
        ] {
            routes.retain(|route| reserved.claimed_routes().all(|own| own != route));
        }
        spec.network
            .publish
            .retain(|name, port| reserved.publish.get(name) != Some(&*port));
        if let Err(conflict) = crate::ingress::check_deploy(self.state, &[(key, &spec)]) {
            return Some(CommandError::Ingress(conflict));
        }
        if let Some(owner) = self.state.host_owners(key, &spec).pop() {
            let refusal = IngressError::ForeignHost {
                key: key.clone(),
                host: owner.host,
            };
            return Some(CommandError::Ingress(Box::new(refusal)));
        }
        self.state
            .policy_refuses_deploy(key, &spec)
            .or_else(|| self.above_maximum(key, &spec, spec.replicas))
    }

    /// Returns whether the actor requested a held deployment, or an edit that it contains.
    pub(super) fn is_own_request(&self, held: &Deployment) -> bool {
        let overrides = self
            .state
            .pending_release(&held.key)
            .and_then(|release| release.overrides.as_ref());
        held.triggered_by == self.actor
            || overrides.is_some_and(|overrides| {
                overrides
                    .edited
                    .values()
                    .any(|by| Some(by) == self.actor.as_ref())
            })
    }

    /// Returns the overrides of release `number`, which resizes `current`. The limits are temporary without an `author`.
    pub(super) fn overrides_after_resize(
        &self,
        current: &Release,
        spec: &WorkloadSpec,
        number: u64,
        author: Option<String>,
    ) -> Option<Arc<Overrides>> {
        if !self.state.had(Feature::Overrides) {
            return None;
        }
        let mut layers = current.layers().for_request(Cause::Temporary);
        if let Some(by) = author {
            let change = Change {
                spec: spec.clone(),
                set: changed_fields(&current.spec, spec).into_iter().collect(),
                reset: Default::default(),
            };
            layers.overrides.cause = Cause::Edit;
            layers.edit(
                &change,
                &Override {
                    by,
                    at: self.at,
                    release: number,
                },
            );
        }
        Some(Arc::new(layers.overrides))
    }

    /// Records that the file has caught up with a release's temporary changes, which needs no deployment.
    pub(super) fn record_file_spec(
        &mut self,
        item: &DeployItem,
        number: u64,
        overrides: Option<Arc<Overrides>>,
    ) {
        let file = overrides.as_ref().map_or(&*item.spec, |new| &new.file);
        let is_outdated = self
            .state
            .release(&item.key, number)
            .is_some_and(|release| {
                release.overrides.is_some() && !changed_fields(release.file_spec(), file).is_empty()
            });
        if is_outdated
            && let Some(release) = self.state.releases.get_mut(&(item.key.clone(), number))
        {
            Arc::make_mut(release).overrides = overrides;
        }
        // A Compose file and the project file that was imported from it give the same spec.
        if item.file.is_some()
            && let Some(release) = self.state.releases.get_mut(&(item.key.clone(), number))
            && release.is_from_compose != item.provenance.is_from_compose
        {
            Arc::make_mut(release).is_from_compose = item.provenance.is_from_compose;
        }
    }

    /// Records the settings that a workload loses when its target release changes, whatever the cause.
    pub(super) fn report_lost_settings(&mut self, workload: &Workload) {
        let key = &workload.key;
        let old = self
            .state
            .workload(key)
            .filter(|old| old.release != workload.release && old.deployment.is_some());
        let before = old.and_then(|old| self.state.release(key, old.release));
        let Some((before, after)) = before.zip(self.state.release(key, workload.release)) else {
            return;
        };
        let mut lost: Vec<String> = removals(&before.spec, &after.spec)
            .iter()
            .map(ToString::to_string)
            .collect();
        let mut changed = Vec::new();
        for (field, entry) in before.dropped_overrides(after) {
            let text = describe("override", field, &entry.by);
            // Events are replicated state, so servers of an older cluster version must agree on the wording.
            if self.state.had(Feature::BuildVariables)
                && after.override_entries().contains_key(field)
            {
                changed.push(text);
            } else {
                lost.push(text);
            }
        }
        self.report_settings(key, &format!("release {} drops", workload.release), &lost);
        self.report_settings(
            key,
            &format!("release {} changes", workload.release),
            &changed,
        );
    }

    /// Records the pending edits that end with a held deployment. `successor` is the release that supersedes it.
    pub(super) fn report_lost_edits(&mut self, key: &WorkloadKey, successor: Option<u64>) {
        let Some(held) = self.state.pending_release(key) else {
            return;
        };
        // Until a first release starts, the next deploy merges with this one.
        let has_started = self
            .state
            .workload(key)
            .is_some_and(|row| row.deployment.is_some());
        if successor.is_none() && !has_started {
            return;
        }
        let next = successor
            .filter(|number| *number >= held.number)
            .and_then(|number| self.state.release(key, number)?.overrides.as_ref());
        let edits = held
            .overrides
            .iter()
            .flat_map(|overrides| &overrides.edited);
        let lost: Vec<String> = edits
            .filter(|(field, _)| next.is_none_or(|next| !next.edited.contains_key(*field)))
            .map(|(field, by)| describe("change", field, by))
            .collect();
        let summary = format!("release {} did not start, which drops", held.number);
        self.report_settings(key, &summary, &lost);
    }

    fn report_settings(&mut self, key: &WorkloadKey, summary: &str, lost: &[String]) {
        if !self.state.had(Feature::Overrides) {
            return;
        }
        for names in lost.chunks(NAMED_OVERRIDES_MAX) {
            let detail = EventDetail::Text(format!("{summary} {}", names.join(", ")));
            self.event(EventKind::SettingsDropped, &key.to_string(), detail, None);
        }
    }
}

fn describe(noun: &str, field: &str, author: &str) -> String {
    format!("the {noun} of {field} by {author}")
}
