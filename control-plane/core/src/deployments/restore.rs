//! Decides what a rollback restores. An earlier release comes back with the settings that must not go back in time.

use std::sync::Arc;

use optimus_common::Name;
use optimus_common::spec::overrides::{changed_fields, copy_field};
use optimus_common::spec::{CountOrPercent, Kind, WorkloadSpec};

use crate::state::{Feature, Release, State, VolumeKey};

/// What a rollback keeps of the current release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept {
    /// The login, password and address limits of its site, and the sharing of volumes that have other users.
    Protection,
    /// Also its domains, and the secrets that were rotated successfully. No user is there to confirm losing them.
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

/// The fields that say how to start and reach one version of a program, and so return with its code.
const CODE_FIELDS: [&str; 11] = [
    "before",
    "expose",
    "health",
    "image",
    "ingress.port",
    "ingress.ports",
    "liveness",
    "ports",
    "publish",
    "release_command",
    "run",
];

/// Returns `old` with what is kept of `current`. The result still has the number of `old`.
pub(crate) fn restored(state: &State, current: &Release, old: &Release, kept: Kept) -> Release {
    if !state.had(Feature::Verdicts) {
        return old.clone();
    }
    // The settings of a database belong to its version.
    if kept == Kept::Settings
        && current.spec.database.is_none()
        && current.spec.kind == old.spec.kind
    {
        return with_settings(old, current);
    }
    let sharing = with_sharing(state, old, current);
    let protected = with_fields(&sharing, current, &protection_fields(&current.spec));
    if kept != Kept::LiveSettings {
        return protected;
    }
    let routed = with_fields(
        &protected,
        current,
        &domain_fields(&current.spec, &old.spec),
    );
    let is_valid = crate::ingress::check_deploy(state, &[(&old.key, &*routed.spec)]).is_ok();
    let base = if is_valid { routed } else { protected };
    let mut rotated = base.clone();
    let versions = &state.verdicts_of(&old.key).rotated_secrets;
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

/// Returns the code of `old` with the settings and secrets of `current`.
fn with_settings(old: &Release, current: &Release) -> Release {
    let mut fields = changed_fields(&old.spec, &current.spec);
    for release in [old, current] {
        fields.extend(
            release
                .overrides
                .iter()
                .flat_map(|row| row.entries.keys().cloned()),
        );
    }
    fields.retain(|field| !CODE_FIELDS.contains(&field.as_str()));
    // `autoscale` needs the range in `replicas`.
    fields.sort_by(|a, b| b.cmp(a));
    let mut release = with_fields(old, current, &fields);
    let spec = Arc::make_mut(&mut release.spec);
    // A build of the same source with earlier variables is not earlier code.
    if spec.is_rebuild_of(&current.spec) {
        spec.use_build_of(&current.spec);
    }
    spec.secrets.clone_from(&current.spec.secrets);
    spec.generated_secrets
        .clone_from(&current.spec.generated_secrets);
    spec.bindings.clone_from(&current.spec.bindings);
    spec.network
        .domains
        .clone_from(&current.spec.network.domains);
    if spec.ports.is_empty() {
        spec.network.domains.clear();
    }
    release.secrets.clone_from(&current.secrets);
    release
}

/// Keeps sharing the volumes that `old` had to itself, where it would otherwise wait for their other users for ever.
fn with_sharing(state: &State, old: &Release, current: &Release) -> Release {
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

fn protection_fields(current: &WorkloadSpec) -> Vec<String> {
    let ingress = &current.network.ingress;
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
    fields.into_iter().map(str::to_owned).collect()
}

/// A release without ports has nothing that a domain could lead to.
fn domain_fields(current: &WorkloadSpec, old: &WorkloadSpec) -> Vec<String> {
    let routes = current
        .network
        .domains
        .iter()
        .filter(|_| !old.ports.is_empty());
    routes.map(|route| format!("domain.{route}")).collect()
}

/// Copies fields in every layer, so that an override stays an override and the next deploy merges as usual.
fn with_fields(old: &Release, current: &Release, fields: &[String]) -> Release {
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
    if layers.spec == *old.spec {
        return old.clone();
    }
    old.with_layers(layers)
}
