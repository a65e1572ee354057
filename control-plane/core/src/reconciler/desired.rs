//! Builds each node's desired set, which the leader sends to its agent.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use optimus_common::commit::COMMIT_LABEL;
use optimus_common::injected_bugs::is_injected;
use optimus_common::protocol::{Blob, DesiredAlloc};
use optimus_common::secret::SecretValue;
use optimus_common::spec::network::CLOSES_PORTS_LABEL;
use optimus_common::spec::placement::AssignedDevice;
use optimus_common::spec::{Kind, NO_SEED_LABEL, Placement, RunInput, RunPolicy, WorkloadSpec};
use optimus_common::{NodeId, WorkloadKey};

use crate::ingress::host_ports::closes_dynamic_ports;
use crate::scheduler::volume_seeds::{inherited_path, upcoming_spec};
use crate::state::{Alloc, Release, SecretKey, SecretVersion, State, VolumeKey};

/// Returns the allocations in a node's desired set: all that have not ended, including those being stopped.
pub fn desired_allocs(state: &State, node: NodeId) -> impl Iterator<Item = &Arc<Alloc>> {
    let left_out =
        |a: &Alloc| is_injected("unready-left-out") && a.status.as_ref().is_some_and(|s| !s.ready);
    state
        .allocs_on(node)
        .filter(move |a| !a.has_ended() && !left_out(a))
}

/// Encodes the spec for an allocation's agent. A job's spec includes the input of its run.
fn spec_for(state: &State, alloc: &Alloc, spec: &WorkloadSpec) -> Blob {
    let run = (spec.kind == Kind::Job)
        .then(|| state.run_of_slot(&alloc.key, alloc.index))
        .flatten();
    let Some(run) = run else {
        return Blob::encode(spec);
    };
    let input = RunInput {
        run: run.id.to_string(),
        number: run.number,
        scheduled_for: run.scheduled_for,
        params: run.params.clone(),
        payload: run.payload.as_ref().map(|p| Vec::clone(p)),
    };
    let runs = RunPolicy {
        input: Some(Box::new(input)),
        ..spec.job_runs()
    };
    Blob::encode(&WorkloadSpec {
        runs: Some(runs),
        ..spec.clone()
    })
}

/// Returns whether the allocation's spec must be extended with its assigned devices.
fn has_devices(alloc: &Alloc, spec: &WorkloadSpec) -> bool {
    !alloc.devices.is_empty() || !spec.placement.assigned_devices.is_empty()
}

/// Returns the spec with exactly this allocation's devices.
fn with_devices(alloc: &Alloc, spec: &WorkloadSpec) -> WorkloadSpec {
    let assigned_devices = alloc
        .devices
        .iter()
        .map(|(kind, id)| AssignedDevice {
            kind: kind.clone(),
            id: id.clone(),
        })
        .collect();
    WorkloadSpec {
        placement: Placement {
            assigned_devices,
            ..spec.placement.clone()
        },
        ..spec.clone()
    }
}

/// Decrypts a secret. Returns `None` if it cannot be decrypted at the moment.
pub type OpenSecret<'o> = &'o dyn Fn(&SecretKey, &SecretVersion) -> Option<SecretValue>;

/// Returns a release's spec with its secret values. Missing secrets are omitted, and agents start nothing without them.
fn with_secrets(
    state: &State,
    release: &Release,
    open: OpenSecret<'_>,
) -> Option<Arc<WorkloadSpec>> {
    let names = release.spec.all_secrets();
    if names.is_empty() {
        return Some(release.spec.clone());
    }
    let found = names
        .into_iter()
        .filter_map(|name| state.secret_of(release, name))
        .chain(injected_secret_leak(state));
    let values = found.map(|(key, version)| Some((key.name.clone(), open(&key, version)?)));
    Some(Arc::new(WorkloadSpec {
        secret_values: values.collect::<Option<_>>()?,
        ..(*release.spec).clone()
    }))
}

/// Adds the release's commit, from which the agent sets `OPTIMUS_COMMIT`.
fn with_commit(mut spec: Arc<WorkloadSpec>, release: &Release) -> Arc<WorkloadSpec> {
    if let Some(commit) = &release.commit {
        Arc::make_mut(&mut spec)
            .labels
            .insert(COMMIT_LABEL.to_owned(), commit.sha.clone());
    }
    spec
}

/// Tells the agent to close the release's dynamic ports, and those that its processes do not declare.
fn with_closed_ports(
    state: &State,
    release: &Release,
    mut spec: Arc<WorkloadSpec>,
) -> Arc<WorkloadSpec> {
    let can_listen = !spec.ports.is_empty() || spec.container().is_none();
    if can_listen && closes_dynamic_ports(state, release) {
        let labels = &mut Arc::make_mut(&mut spec).labels;
        labels.insert(CLOSES_PORTS_LABEL.to_owned(), "true".to_owned());
    }
    spec
}

/// Lists the volumes that have a history elsewhere: moved ones, and those that await a restore from attached backups. The
/// agent would take them for new if the node has no files of them.
fn with_unseeded_volumes(
    state: &State,
    key: &WorkloadKey,
    mut spec: Arc<WorkloadSpec>,
) -> Arc<WorkloadSpec> {
    if spec.placement.mounts.is_empty() {
        return spec;
    }
    let has_history = |volume: &VolumeKey| {
        let users = state.volume_workloads(volume);
        let mut backups = users.filter_map(|user| state.backups.get(&user.key));
        state.volume_moves.contains_key(volume) || backups.any(|row| row.awaits_restore())
    };
    let unseeded = VolumeKey::all_of(key, &spec).filter(has_history);
    let names: Vec<String> = unseeded.map(|volume| volume.name.to_string()).collect();
    if !names.is_empty() {
        let labels = &mut Arc::make_mut(&mut spec).labels;
        labels.insert(NO_SEED_LABEL.to_owned(), names.join(","));
    }
    spec
}

/// Names the other workloads that are getting one of the spec's volumes, because their files seed it too.
fn with_seed_sources(
    state: &State,
    key: &WorkloadKey,
    mut spec: Arc<WorkloadSpec>,
) -> Arc<WorkloadSpec> {
    if spec.placement.volumes.is_empty() {
        return spec;
    }
    let volumes = spec.placement.volumes.clone();
    let mut sources = Vec::new();
    let others = (state.workloads_in(&key.project, &key.environment)).filter(|row| row.key != *key);
    for (row, next) in others.filter_map(|row| Some((row, upcoming_spec(state, row)?))) {
        for volume in &volumes {
            let mut replicas = state.allocs_of(&row.key);
            let path = replicas.find_map(|replica| inherited_path(state, replica, next, volume));
            sources.extend(path.map(|path| (volume, &row.key.workload, path)));
        }
    }
    Arc::make_mut(&mut spec).set_seed_sources(&sources);
    spec
}

/// Yields nothing, unless the injected bug `secrets-of-others` is enabled, which leaks all secrets.
fn injected_secret_leak(state: &State) -> impl Iterator<Item = (SecretKey, &Arc<SecretVersion>)> {
    let all = is_injected("secrets-of-others")
        .then(|| state.secrets.iter())
        .into_iter()
        .flatten();
    all.filter_map(|(key, secret)| Some((key.clone(), secret.versions.last()?)))
}

/// Returns a release's spec as an agent needs it, or `None` if a secret cannot be decrypted.
pub fn agent_spec(
    state: &State,
    release: &Release,
    open: OpenSecret<'_>,
) -> Option<Arc<WorkloadSpec>> {
    let spec = with_secrets(state, release, open)?;
    let spec = crate::recorded_images::for_agent(state, release, spec);
    let spec = crate::deployments::first_request::for_agent(state, release, spec);
    let spec = with_closed_ports(state, release, spec);
    let spec = with_unseeded_volumes(state, &release.key, spec);
    let spec = with_seed_sources(state, &release.key, spec);
    Some(with_commit(spec, release))
}

/// A release's spec with its secrets, and its lazily computed encoding.
type CachedSpec = (Arc<WorkloadSpec>, Option<Blob>);

/// Converts some of the [`desired_allocs`] to their wire form. Returns `None` if a secret cannot be decrypted, because
/// a partial set would stop the omitted allocations.
pub fn encode_desired<'s>(
    state: &'s State,
    allocs: impl Iterator<Item = &'s Arc<Alloc>>,
    open: OpenSecret<'_>,
) -> Option<Vec<DesiredAlloc>> {
    // A node has many allocations of few releases, and encoding the spec is the most expensive part.
    let mut specs: BTreeMap<(&WorkloadKey, u64), CachedSpec> = BTreeMap::new();
    let mut desired = Vec::new();
    for a in allocs {
        let Some(release) = state.release(&a.key, a.release) else {
            continue;
        };
        let (spec, blob) = match specs.entry((&a.key, a.release)) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(fresh) => fresh.insert((agent_spec(state, release, open)?, None)),
        };
        let spec = match a.is_release_step().then(|| spec.release_step()) {
            Some(Some(step)) => Blob::encode(&with_devices(a, &step)),
            Some(None) => continue,
            None if a.is_one_off() => Blob::encode(&a.one_off.as_ref()?.spec(spec)),
            // Each run has its own input, and each allocation its own devices.
            None if has_devices(a, spec) => spec_for(state, a, &with_devices(a, spec)),
            None if spec.kind == Kind::Job => spec_for(state, a, spec),
            None => blob.get_or_insert_with(|| Blob::encode(&**spec)).clone(),
        };
        let id = a.id;
        let key = a.key.clone();
        let ports = a.ports.clone();
        desired.push(DesiredAlloc {
            id,
            key,
            index: a.index,
            release: a.release,
            run: a.run,
            ports,
            spec,
        });
    }
    Some(desired)
}
