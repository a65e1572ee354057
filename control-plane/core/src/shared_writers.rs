//! Keeps a renamed workload from writing to a directory under its old and its new name at once.
//!
//! The scheduler keeps the users of an exclusive volume apart, but not those of a shared volume or a host path. Sharing
//! counts as deliberate if one version of a project file declares both workloads, or if they come from unrelated files.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::path::PathBuf;

use optimus_common::spec::{
    Kind, MountSource, ParseContext, WorkloadSpec, is_engine_socket, parse_toml,
};
use optimus_common::{Name, Timestamp, WorkloadKey};

use crate::state::{ApplyResult, Command, DeployItem, State, Workload};

/// Separates the identifier of a file from the workloads that it declares, but that a Compose profile leaves out.
pub const SKIP_MARKER: &str = "#skip=";

/// A command would start a writer beside the workload that it replaces, or that replaced it.
#[derive(Debug, thiserror::Error)]
#[error("{starting} and {other} would both write to {} {}, but their project file declares only one of them", if .directory.has_root() { "host path" } else { "volume" }, .directory.display())]
pub struct SecondWriter {
    starting: WorkloadKey,
    other: WorkloadKey,
    directory: PathBuf,
    pub hint: String,
}

/// Checks the workloads that `command` would start or give another mount. Stopping the other writer is left to the
/// user, because its successor may wait for an approval or a build.
///
/// # Errors
/// Fails if a directory would gain a second writer by accident.
pub fn check(before: &State, command: &Command, at: Timestamp) -> Result<(), Box<SecondWriter>> {
    let keys = command.workloads();
    let Some(first) = keys.first() else {
        return Ok(());
    };
    let has_storage = |key: &WorkloadKey| {
        before
            .releases_of(key)
            .any(|release| !written(key, &release.spec).is_empty())
    };
    let parts = command.parts();
    let may_conflict = match parts[..] {
        // A promotion can bring both writers into an empty environment.
        [Command::Promote { .. }] => true,
        // Scaling creates no release, so the rest of the environment need not be read.
        [Command::Scale { key, .. }] => has_storage(key),
        _ => before
            .workloads_in(&first.project, &first.environment)
            .any(|row| has_storage(&row.key)),
    };
    if !may_conflict {
        return Ok(());
    }
    let mut after = before.clone();
    if let ApplyResult::Refused(_) = after.simulate(command.clone(), at) {
        return Ok(()); // The commit reports this refusal.
    }
    let deployed: &[DeployItem] = match parts[..] {
        [Command::Deploy { items } | Command::DeployIf { items, .. }] => items,
        _ => &[],
    };
    let writers: Vec<Writer<'_>> = after
        .workloads_in(&first.project, &first.environment)
        .map(|row| Writer {
            state: &after,
            row,
            declared: OnceCell::new(),
        })
        .collect();
    for new in writers.iter().filter(|new| keys.contains(&&new.row.key)) {
        let key = &new.row.key;
        let known: Vec<PathBuf> = desired(before, key)
            .into_iter()
            .flat_map(|spec| written(key, spec))
            .collect();
        let others = writers.iter().filter(|other| {
            other.row.key != *key && deployed.iter().all(|item| item.key != other.row.key)
        });
        let is_from_file = deployed.iter().any(|item| item.file.is_some());
        for other in others {
            if let Some(directory) = new.contested(other, &known)
                && new.replaces(other, is_from_file)
            {
                return Err(Box::new(SecondWriter {
                    starting: key.clone(),
                    other: other.row.key.clone(),
                    directory,
                    hint: hint(&after, &other.row.key, keys.contains(&&other.row.key)),
                }));
            }
        }
    }
    Ok(())
}

fn hint(state: &State, other: &WorkloadKey, starts_too: bool) -> String {
    let step = if starts_too {
        "remove the outdated workload with `optimus rm`, which keeps its volumes".to_owned()
    } else if desired(state, other).is_empty() {
        format!("wait until the replicas in `optimus ps {other}` have ended")
    } else {
        format!("run `optimus stop {other}`")
    };
    format!("{step}, then try again; to run both, declare both in one file")
}

struct Writer<'a> {
    state: &'a State,
    row: &'a Workload,
    /// Parsed on demand, because few workloads have a directory in common.
    declared: OnceCell<Option<BTreeSet<Name>>>,
}

impl Writer<'_> {
    /// Returns a directory of `other` that this workload would write to, apart from the `known` ones that it has now.
    fn contested(&self, other: &Self, known: &[PathBuf]) -> Option<PathBuf> {
        let state = self.state;
        let key = &other.row.key;
        let mut active = desired(state, key);
        active.retain(|spec| spec.kind != Kind::Job);
        let running = state.allocs_of(key).filter(|alloc| alloc.holds_resources());
        active.extend(running.filter_map(|alloc| Some(&*state.release(key, alloc.release)?.spec)));
        desired(state, &self.row.key).into_iter().find_map(|new| {
            // A job is meant to run beside a service.
            let in_use: Vec<PathBuf> = active
                .iter()
                .filter(|old| {
                    (old.kind == Kind::Job) == (new.kind == Kind::Job) && !are_exclusive(old, new)
                })
                .flat_map(|old| written(key, old))
                .collect();
            written(&self.row.key, new).into_iter().find(|path| {
                !known.contains(path)
                    && in_use
                        .iter()
                        .any(|used| used.starts_with(path) || path.starts_with(used))
            })
        })
    }

    /// Returns whether the two workloads come from versions of one file that do not declare them together. While this
    /// workload's file is being deployed (`is_from_file`), the other's older version does not count.
    fn replaces(&self, other: &Self, is_from_file: bool) -> bool {
        if self.declares(other) || (!is_from_file && other.declares(self)) {
            return false;
        }
        let names = self.declared().zip(other.declared());
        let has_common_names = names.is_some_and(|(ours, theirs)| !ours.is_disjoint(theirs));
        match self.file().zip(other.file()) {
            Some(((ours, _), (theirs, _))) if canonical_name(ours) == canonical_name(theirs) => {
                is_from_file || names.is_some()
            }
            // The file may have been renamed or moved. Processes with one command can still have different code.
            Some(((ours, _), (theirs, _))) => {
                has_common_names || (is_yaml(ours) && is_yaml(theirs) && self.has_program_of(other))
            }
            // The console and promotions name no file, so its content has to identify it.
            None => has_common_names || (names.is_some() && self.has_program_of(other)),
        }
    }

    fn has_program_of(&self, other: &Self) -> bool {
        let ours = self.state.release(&self.row.key, self.row.newest);
        let theirs = other.state.release(&other.row.key, other.row.newest);
        ours.zip(theirs).is_some_and(|(ours, theirs)| {
            ours.spec.run == theirs.spec.run
                && ours.spec.container().map(|found| &found.image)
                    == theirs.spec.container().map(|found| &found.image)
        })
    }

    /// Returns the identifier of the project file, and the list of services that its profiles left out.
    fn file(&self) -> Option<(&str, &str)> {
        let file = self.row.file.as_deref()?;
        Some(file.split_once(SKIP_MARKER).unwrap_or((file, "")))
    }

    fn declares(&self, other: &Self) -> bool {
        let name = &other.row.key.workload;
        let skipped = self.file().map_or("", |(_, skipped)| skipped);
        skipped.split(',').any(|listed| listed == name.as_str())
            || self.declared().is_some_and(|names| names.contains(name))
    }

    /// Returns the workloads in the newest stored text of the project file.
    fn declared(&self) -> Option<&BTreeSet<Name>> {
        let parse = || {
            let key = &self.row.key;
            let releases = self
                .state
                .releases_of(key)
                .filter(|release| release.source.is_some());
            let newest = releases.max_by_key(|release| release.number)?;
            let context = ParseContext {
                default_project: Some(key.project.clone()),
                base_dir: "/project".into(),
                environment: Some(key.environment.clone()),
            };
            let parsed = parse_toml("optimus.toml", newest.source.as_deref()?, &context).ok()?;
            Some(
                parsed
                    .spec
                    .workloads
                    .into_keys()
                    .collect::<BTreeSet<Name>>(),
            )
        };
        self.declared.get_or_init(parse).as_ref()
    }
}

/// Maps the names that Compose accepts for a directory's default file to one name.
fn canonical_name(file: &str) -> String {
    file.replace("docker-compose.", "compose.")
        .replace(".yml", ".yaml")
}

fn is_yaml(file: &str) -> bool {
    canonical_name(file).ends_with(".yaml")
}

/// Returns the specs that a workload should run now, or after an approval or a build.
fn desired<'a>(state: &'a State, key: &WorkloadKey) -> Vec<&'a WorkloadSpec> {
    let Some(row) = state.workload(key) else {
        return Vec::new();
    };
    let target = (!row.stopped && row.replicas > 0).then_some(row.release);
    let held = state.held_deployment(row).map(|held| held.release);
    target
        .into_iter()
        .chain(held)
        .filter_map(|number| Some(&*state.release(key, number)?.spec))
        .collect()
}

/// Returns whether the scheduler keeps two workloads apart, because a volume of both is not shared.
fn are_exclusive(old: &WorkloadSpec, new: &WorkloadSpec) -> bool {
    old.placement.volumes.iter().any(|name| {
        let both_share = old.placement.shared.contains(name) && new.placement.shared.contains(name);
        new.placement.volumes.contains(name) && !both_share
    })
}

/// Returns the writable directories: a host path as it is, and a volume as the relative path `VOLUME/SUBPATH`.
fn written(key: &WorkloadKey, spec: &WorkloadSpec) -> Vec<PathBuf> {
    let mounted = spec.mounted_volumes(&key.workload);
    let writable = mounted.iter().filter(|mount| !mount.read_only);
    let mut paths: Vec<PathBuf> = writable.map(|mount| PathBuf::from(mount.data())).collect();
    for name in &spec.placement.volumes {
        if mounted.iter().all(|mount| mount.volume != *name) {
            paths.push(PathBuf::from(name.as_str()));
        }
    }
    for mount in spec.container().into_iter().flat_map(|found| &found.mounts) {
        if let MountSource::Path(path) = &mount.source
            && !mount.read_only
            && !is_engine_socket(path)
        {
            paths.push(PathBuf::from(path));
        }
    }
    paths
}
