//! Converts the contents of an environment to the API type of a stack.

use std::collections::BTreeSet;

use optimus_api_types::v1::{Stack, StackWorkload};
use optimus_common::spec::database::password_owner;
use optimus_common::spec::image_volume_name;
use optimus_core::state::{EnvironmentKey, State, Workload};
use optimus_core::volume_continuity;

/// Returns `None` if the environment does not exist and has left nothing behind.
pub fn stack(state: &State, key: &EnvironmentKey) -> Option<Stack> {
    let row = state.environments.get(key);
    let volumes = state
        .volumes
        .keys()
        .filter(|volume| volume.project == key.project && volume.environment == key.environment);
    let secrets = state.secrets_in(key).map(|(name, _)| name);
    let stack = Stack {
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
