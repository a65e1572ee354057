//! Converts the contents of an environment to the API type of a stack.

use std::collections::BTreeSet;

use optimus_api_types::v1::{Stack, StackWorkload};
use optimus_common::Name;
use optimus_common::spec::database::password_owner;
use optimus_common::spec::{Kind, OpenRoutes, image_volume_name};
use optimus_core::backups;
use optimus_core::stack_updates::has_data;
use optimus_core::state::{EnvironmentKey, Release, State, VolumeKey, Workload};
use optimus_core::volume_continuity;

/// Returns `None` if the environment does not exist and has left nothing behind.
pub fn stack(state: &State, key: &EnvironmentKey) -> Option<Stack> {
    let row = state.environments.get(key);
    let volumes = state
        .volumes
        .keys()
        .filter(|volume| volume.project == key.project && volume.environment == key.environment);
    let secrets = state.secrets_in(key).map(|(name, _)| name);
    let releases = || {
        let rows = state
            .workloads_in(&key.project, &key.environment)
            .filter(|row| !row.removing);
        rows.filter_map(|row| state.release(&row.key, row.release))
    };
    let names = |is_listed: &dyn Fn(&Release) -> bool| {
        releases()
            .filter(|release| is_listed(release))
            .map(|release| release.key.workload.clone())
            .collect()
    };
    let stack = Stack {
        open_routes: releases()
            .filter_map(|release| Some((release.key.workload.clone(), open_routes(release)?)))
            .collect(),
        with_backups: names(&|release| has_backups(state, release)),
        without_backups: names(&|release| lacks_backups(state, key, release)),
        project: key.project.clone(),
        environment: key.environment.clone(),
        protected: row.is_some_and(|row| row.rules.protected),
        workloads: state
            .workloads_in(&key.project, &key.environment)
            .map(|row| workload(state, row))
            .collect(),
        volumes: volumes.map(|volume| volume.name.clone()).collect(),
        engine_volumes: engine_volumes(state, key),
        secrets: secrets
            .filter(|name| password_owner(name).is_none())
            .cloned()
            .collect(),
        volume_sources: state.volume_sources_of(key),
        mounts: state.mounted_volumes(key),
        deployed_by_push: state.repository(&key.project).is_some_and(|row| {
            row.settings.environment == key.environment
                || row.deployed.contains_key(&key.environment)
        }),
    };
    (row.is_some() || !stack.volumes.is_empty() || !stack.secrets.is_empty()).then_some(stack)
}

/// Returns the routes of a release, unless its file restricts them. A conversion must not keep those without the restriction.
fn open_routes(release: &Release) -> Option<OpenRoutes> {
    let spec = release.file_spec();
    let ingress = &spec.network.ingress;
    let is_open =
        spec.is_web_service() && !ingress.is_private() && ingress.allow.is_empty() && !release.held;
    is_open.then(|| OpenRoutes {
        domains: spec
            .network
            .domains
            .iter()
            .map(ToString::to_string)
            .collect(),
        default_url: ingress.default_url,
    })
}

fn has_backups(state: &State, release: &Release) -> bool {
    backups::policy(state, &release.key).is_some_and(|(_, policy)| {
        // A volume that no replica has created yet cannot be backed up.
        let mut volumes = VolumeKey::all_of(&release.key, &release.spec);
        let has_volumes =
            release.spec.kind != Kind::Job && volumes.any(|key| state.volumes.contains_key(&key));
        has_volumes || policy.dump.is_some() || !policy.directories.is_empty()
    })
}

/// Returns whether a workload has data that neither its own backups nor those of a volume's other users contain.
fn lacks_backups(state: &State, key: &EnvironmentKey, release: &Release) -> bool {
    let is_covered = |volume: &Name| {
        let rows = state.workloads_in(&key.project, &key.environment);
        let mut others = rows.filter_map(|row| state.release(&row.key, row.release));
        others
            .any(|other| other.spec.placement.volumes.contains(volume) && has_backups(state, other))
    };
    let volumes = &release.spec.placement.volumes;
    has_data(&release.spec)
        && backups::policy(state, &release.key).is_none()
        && (volumes.is_empty() || !volumes.iter().all(is_covered))
}

/// Returns the engine's names of the volumes that the current releases use.
fn engine_volumes(state: &State, key: &EnvironmentKey) -> Vec<String> {
    let mut names = BTreeSet::new();
    for row in state.workloads_in(&key.project, &key.environment) {
        let Some(spec) = state
            .release(&row.key, row.release)
            .map(|release| &release.spec)
        else {
            continue;
        };
        names.extend(volume_continuity::engine_volumes(spec).map(str::to_owned));
        if spec
            .container()
            .is_some_and(|found| found.options.image_volumes)
        {
            for alloc in state.allocs_of(&row.key) {
                let paths = alloc
                    .status
                    .iter()
                    .flat_map(|status| &status.uncovered_volumes);
                let volumes = paths.filter_map(|path| image_volume_name(&row.key.workload, path));
                names.extend(volumes.map(|name| format!("{name}.{}", alloc.index)));
            }
        }
    }
    let in_engine = |name| format!("optimus.{}.{}.{name}", key.project, key.environment);
    names.into_iter().map(in_engine).collect()
}

fn workload(state: &State, row: &Workload) -> StackWorkload {
    let running = || {
        state
            .all_allocs_of(&row.key)
            .filter(|alloc| alloc.holds_resources())
    };
    let down_nodes: BTreeSet<&String> = running()
        .filter_map(|alloc| state.nodes.get(&alloc.node))
        .filter(|node| !node.up)
        .map(|node| &node.facts.name)
        .collect();
    StackWorkload {
        name: row.key.workload.clone(),
        stopped: row.stopped,
        suspended: row.is_suspended(),
        removing: row.removing,
        running: running().count() as u32,
        down_nodes: down_nodes.into_iter().cloned().collect(),
        secrets: state
            .release(&row.key, row.release)
            .into_iter()
            .flat_map(|release| release.spec.all_secrets())
            .cloned()
            .collect(),
        file: row.file.as_deref().map(str::to_owned),
    }
}
