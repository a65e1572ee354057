//! Decides what a rollback restores, by the [kind](FieldKind) of each field. It never restores a standing field.

use std::collections::BTreeSet;
use std::sync::Arc;

use optimus_common::injected_bugs::is_injected;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::overrides::{FieldKind, changed_leaves, copy_field, kind_of};
use optimus_common::spec::{CountOrPercent, Kind, WorkloadSpec};
use optimus_common::{Name, Reason};

use super::restored_ports;
use crate::scheduler::volume_seeds::has_handed_over;
use crate::state::{Feature, Release, State, VolumeKey};

/// What a rollback keeps of the current release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept {
    /// Its standing fields.
    Protection,
    /// Also the secrets that were rotated successfully. No user is there to confirm losing them.
    LiveSettings,
    /// Everything but its code.
    Settings,
}

impl Kept {
    /// Returns what a user's rollback keeps.
    pub(crate) fn on_request(is_code_only: bool) -> Self {
        match is_code_only {
            true => Kept::Settings,
            false => Kept::Protection,
        }
    }
}

/// Returns `old` with what is kept of `current`. The result still has the number of `old`.
pub(crate) fn restored(state: &State, current: &Release, old: &Release, kept: Kept) -> Release {
    if let Some(release) = state.restored_before_field_kinds(current, old, kept) {
        return release;
    }
    // The settings of a database belong to its version.
    if kept == Kept::Settings && current.spec.database.is_none() {
        let release = with_kind(old, current, FieldKind::Setting);
        return with_secrets(with_standing(&release, current, current), current);
    }
    let release = with_sharing(state, old, current);
    let release = with_standing(&release, live_release(state, current), old);
    // What a failed rollout has closed stays closed, and what it has shared may have other users by now.
    let release = with_protection(&with_sharing(state, &release, current), current);
    match kept {
        Kept::LiveSettings => with_rotated_secrets(state, release, current),
        Kept::Protection | Kept::Settings => release,
    }
}

/// Returns the release whose standing fields are in force. A rollout that has not succeeded is undone as a whole, because a
/// mount or a port that it added may be the cause of its failure. The exception is a volume that has taken the service's files.
fn live_release<'s>(state: &'s State, current: &'s Release) -> &'s Release {
    let key = &current.key;
    let has_succeeded = (state.deployments_of(key))
        .any(|row| row.release == current.number && row.phase == DeploymentPhase::Succeeded);
    let stable = state
        .workload(key)
        .and_then(|row| state.release(key, row.stable?));
    stable
        .filter(|_| !has_succeeded && !has_taken_files(state, current))
        .map_or(current, |stable| stable)
}

/// Returns whether replicas have given their files to a volume of `current`, and nothing suggests that it cannot be mounted.
fn has_taken_files(state: &State, current: &Release) -> bool {
    let replicas = || state.allocs_of(&current.key);
    let mut reasons = replicas()
        .filter(|replica| replica.release == current.number)
        .filter_map(|replica| replica.status.as_ref()?.reason.as_ref());
    state.had(Feature::Admission)
        && replicas().any(|replica| has_handed_over(state, replica, current))
        && !reasons.any(|reason| matches!(reason.root_cause(), Reason::StartFailed { .. }))
}

/// Gives `old` the standing fields of `live`. Uploaded files are mounted too, but are settings, which come from `configured`.
fn with_standing(old: &Release, live: &Release, configured: &Release) -> Release {
    if is_injected("rollback-restores-standing-fields") || old.number == live.number {
        return old.clone();
    }
    let mut release = with_kind(old, live, FieldKind::Standing);
    if restored_ports::differ_in_reach(&old.spec, &live.spec)
        || restored_ports::differ_in_reach(old.file_spec(), live.file_spec())
    {
        release = copy_fields(&release, live, &restored_ports::FIELDS.map(str::to_owned));
    }
    let mut layers = release.layers();
    // The old code has no release command, but the next deploy brings it back, and must find its overrides.
    let is_rehearsal = |field: &String| {
        field.starts_with("release_command.") && kind_of(field) == Some(FieldKind::Standing)
    };
    if old.spec.update.release.is_none() && live.override_entries().keys().any(is_rehearsal) {
        let from = live.layers().overrides;
        layers.overrides.file.update.release = from.file.update.release;
        layers.overrides.values.update.release = from.values.update.release;
    }
    for spec in [
        &mut layers.spec,
        &mut layers.overrides.values,
        &mut layers.overrides.file,
    ] {
        restored_ports::fit_to_code(spec, &old.spec);
        spec.use_uploaded_mounts_of(&configured.spec);
    }
    match layers == old.layers() {
        true => old.clone(),
        false => release.with_layers(layers),
    }
}

/// Gives `old` the values that `current` has in the fields of one kind.
fn with_kind(old: &Release, current: &Release, kind: FieldKind) -> Release {
    let mut fields = BTreeSet::from_iter(changed_leaves(&old.spec, &current.spec));
    for release in [old, current] {
        fields.extend(release.override_entries().keys().cloned());
    }
    fields.retain(|field| kind_of(field) == Some(kind));
    // `autoscale` needs the range in `replicas`.
    copy_fields(old, current, &Vec::from_iter(fields.into_iter().rev()))
}

/// Gives `release` the secrets and references of `current`.
pub(crate) fn with_secrets(mut release: Release, current: &Release) -> Release {
    let spec = Arc::make_mut(&mut release.spec);
    // A build of the same source with earlier variables is not earlier code.
    if spec.is_rebuild_of(&current.spec) {
        spec.use_build_of(&current.spec);
    }
    spec.secrets.clone_from(&current.spec.secrets);
    spec.runtime.all_secrets = current.spec.runtime.all_secrets;
    spec.generated_secrets
        .clone_from(&current.spec.generated_secrets);
    spec.bindings.clone_from(&current.spec.bindings);
    release.secrets.clone_from(&current.secrets);
    release
}

pub(crate) fn with_rotated_secrets(state: &State, base: Release, current: &Release) -> Release {
    let mut rotated = base.clone();
    let versions = &state.verdicts_of(&base.key).rotated_secrets;
    for (name, version) in &mut rotated.secrets {
        let in_use = current.secrets.get(name).copied();
        let newer = versions.get(name).copied().min(in_use);
        *version = newer.unwrap_or(0).max(*version);
    }
    // If the secrets are the only difference, they are what failed.
    let is_pointless = rotated.is_equivalent_to(current);
    let has_all = rotated
        .secrets
        .keys()
        .all(|name| state.secret_of(&rotated, name).is_some());
    if is_pointless || !has_all {
        base
    } else {
        rotated
    }
}

/// Keeps sharing the volumes that `old` had to itself, where it would otherwise wait for their other users for ever.
pub(crate) fn with_sharing(state: &State, old: &Release, current: &Release) -> Release {
    let names: Vec<Name> = VolumeKey::all_of(&old.key, &old.spec)
        .filter(|volume| {
            has_sole_use(&old.spec, &volume.name) && must_stay_shared(state, current, volume)
        })
        .map(|volume| volume.name)
        .collect();
    if names.is_empty() {
        return old.clone();
    }
    let mut layers = old.layers();
    for spec in [
        &mut layers.spec,
        &mut layers.overrides.values,
        &mut layers.overrides.file,
    ] {
        let volumes = spec.placement.volumes.iter();
        let shared = volumes
            .filter(|name| names.contains(name) || spec.placement.shared.contains(name))
            .cloned()
            .collect();
        spec.placement.shared = shared;
        // The sole use of the volume also kept a replica apart from its replacement.
        let no_surge = Some(CountOrPercent::Count(0));
        if spec.kind == Kind::Service && spec.update.max_surge != no_surge {
            spec.update.max_surge = no_surge;
            spec.update.max_unavailable = None;
        }
    }
    old.with_layers(layers)
}

fn has_sole_use(spec: &WorkloadSpec, volume: &Name) -> bool {
    spec.kind != Kind::Job
        && spec.placement.volumes.contains(volume)
        && !spec.placement.shared.contains(volume)
}

/// Returns whether `current` shares a volume among its replicas or with another workload, which may be stopped.
fn must_stay_shared(state: &State, current: &Release, volume: &VolumeKey) -> bool {
    let shares = |spec: &WorkloadSpec| {
        spec.kind != Kind::Job && spec.placement.shared.contains(&volume.name)
    };
    if !shares(&current.spec) {
        return false;
    }
    // A rollout that has not replaced the sole user yet can be undone exactly.
    let is_still_sole = state
        .allocs_of(&current.key)
        .filter(|alloc| alloc.run && !alloc.has_ended())
        .filter_map(|alloc| state.release(&alloc.key, alloc.release))
        .any(|release| has_sole_use(&release.spec, &volume.name));
    let has_other_user = state
        .volume_workloads(volume)
        .filter(|row| row.key != current.key || row.replicas > 1)
        .filter_map(|row| state.release(&row.key, row.release))
        .any(|release| shares(&release.spec));
    has_other_user && !is_still_sole
}

/// Gives `old` the login and the limits on clients that `current` has, but removes none.
pub(crate) fn with_protection(old: &Release, current: &Release) -> Release {
    let ingress = &current.spec.network.ingress;
    let mut fields = Vec::new();
    if !ingress.auth.is_none() || ingress.basic_auth.is_some() {
        fields.extend(["ingress.auth", "ingress.basic_auth", "ingress.auth_exempt"]);
    }
    if !ingress.allow.is_empty() {
        fields.push("ingress.allow");
    }
    if !ingress.default_url {
        fields.push("ingress.default_url");
    }
    let fields: Vec<String> = fields.into_iter().map(str::to_owned).collect();
    with_fields(old, current, &fields)
}

/// Like [`copy_fields`], but keeps `old` if its spec stays the same.
pub(crate) fn with_fields(old: &Release, current: &Release, fields: &[String]) -> Release {
    let release = copy_fields(old, current, fields);
    if release.spec == old.spec {
        old.clone()
    } else {
        release
    }
}

/// Copies fields in every layer, so that an override stays an override and the next deploy merges as usual.
fn copy_fields(old: &Release, current: &Release, fields: &[String]) -> Release {
    if fields.is_empty() {
        return old.clone();
    }
    let from = current.layers();
    let mut layers = old.layers();
    for field in fields {
        copy_field(field, &from.spec, &mut layers.spec);
        copy_field(field, &from.overrides.values, &mut layers.overrides.values);
        copy_field(field, &from.overrides.file, &mut layers.overrides.file);
        match from.overrides.entries.get(field) {
            Some(entry) => layers
                .overrides
                .entries
                .insert(field.clone(), entry.clone()),
            None => layers.overrides.entries.remove(field),
        };
    }
    if layers == old.layers() {
        return old.clone();
    }
    old.with_layers(layers)
}
