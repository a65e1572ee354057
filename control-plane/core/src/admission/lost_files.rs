//! The hazard of replacing or stopping a replica that has written data outside its volumes.

use std::path::Path;
use std::sync::Arc;

use optimus_common::attach::AttachRequest;
use optimus_common::model::hazard::{Hazard, HazardName};
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_common::protocol::Phase;
use optimus_common::spec::{
    KEPT_FILES_ATTRIBUTE, Placement, Strategy, VolumeMount, WorkloadSpec, is_plain_path,
};
use optimus_common::{Name, Span, WorkloadKey};

use super::{Facts, Trial, automatic_volumes};
use crate::scheduler::volume_seeds::{VolumeSeed, inherited_path, upcoming_spec};
use crate::state::{Alloc, State, is_unbuilt};

/// Maximum number of replicas that are searched: of one workload, and in all.
pub(super) const REPLICAS_MAX: usize = 4;
pub(super) const SEARCHES_MAX: usize = 64;
/// What a replica writes until it is ready, it writes at each start. After this time, its files count in any case, because
/// it may have been ready before.
pub(super) const START_MAX: Span = Span::secs(60);

/// A question for the agent of a replica.
pub struct FileSearch {
    pub replica: Arc<Alloc>,
    pub request: AttachRequest,
}

/// Returns the searches in the replicas that the change would end.
pub fn file_searches(trial: &Trial<'_>) -> Vec<FileSearch> {
    let search = |replica: &Arc<Alloc>| {
        let spec = trial.before.spec_of(replica)?;
        let status = replica
            .status
            .as_ref()
            .filter(|_| spec.has_own_files() && replica.phase() == Phase::Running)?;
        let latest = status.started_at? + START_MAX;
        let request = AttachRequest::UnsavedFiles {
            dir: spec.dir.clone().unwrap_or_default(),
            data_since: Some(status.ready_since.map_or(latest, |ready| ready.min(latest))),
            skipped: seeded_paths(&trial.after, replica, spec.own_dir()).unwrap_or_default(),
        };
        Some(FileSearch {
            replica: Arc::clone(replica),
            request,
        })
    };
    let replaced = (trial.started()).flat_map(|(_, new)| trial.replaced_by(new).take(REPLICAS_MAX));
    let stopped = (trial.stopped.iter()).flat_map(|key| trial.replicas_of(key).take(REPLICAS_MAX));
    (replaced.chain(stopped))
        .flat_map(|replica| {
            search(replica)
                .into_iter()
                .chain(search_mounts(trial, replica))
        })
        .take(SEARCHES_MAX)
        .collect()
}

/// Returns the search in those mounts of a container that end with it, and that no new volume takes over.
fn search_mounts(trial: &Trial<'_>, replica: &Arc<Alloc>) -> Option<FileSearch> {
    let state = &trial.after;
    let mut search = automatic_volumes::data_search(trial.before, replica, &[], false)?;
    let seeded = seeded_paths(state, replica, "").unwrap_or_default();
    let is_lost = |path: &String| {
        !seeded
            .iter()
            .any(|at| Path::new(path).starts_with(Path::new("/").join(at)))
    };
    // The volumes of an image are known only once it is built.
    let next = (state.workload(&replica.key)).and_then(|row| upcoming_spec(state, row));
    let awaits_volumes =
        next.is_some_and(|spec| is_unbuilt(spec) && automatic_volumes::keeps_image_volumes(spec));
    search.paths.retain(|path| is_lost(path) && !awaits_volumes);
    search.files.retain(is_lost);
    automatic_volumes::file_search(replica, search)
}

/// Returns the paths below `dir` at which new volumes will start with the replica's files.
fn seeded_paths(state: &State, replica: &Alloc, dir: &str) -> Option<Vec<String>> {
    let next = upcoming_spec(state, state.workload(&replica.key)?)?;
    VolumeSeed::of(state, &replica.key, next).filter(|seed| seed.node == replica.node)?;
    let new = state.volumes_to_create(&replica.key, next);
    let paths = new.filter_map(|volume| inherited_path(state, replica, next, &volume.name));
    let below = paths.filter_map(|path| Some(path.strip_prefix(dir).ok()?.to_str()?.to_owned()));
    Some(below.collect())
}

/// Returns one hazard for each workload, with the paths of its fullest replica.
pub(super) fn hazards(trial: &Trial<'_>, facts: &Facts) -> Vec<Hazard> {
    let count = |paths: &[UnsavedPath]| paths.iter().map(|path| path.files).sum::<u32>();
    let mut found: Vec<(&Arc<Alloc>, &[UnsavedPath])> = (facts.written.iter())
        .filter(|(_, paths)| paths.iter().any(|path| path.is_data))
        .filter_map(|(id, paths)| Some((trial.before.allocs.get(id)?, paths.as_slice())))
        .collect();
    found.sort_by_key(|(replica, paths)| (&replica.key, std::cmp::Reverse(count(paths))));
    found.dedup_by_key(|(replica, _)| &replica.key);
    found
        .into_iter()
        .map(|(replica, paths)| describe(trial, replica, paths))
        .collect()
}

fn describe(trial: &Trial<'_>, replica: &Alloc, paths: &[UnsavedPath]) -> Hazard {
    let WorkloadKey {
        project,
        environment,
        workload,
    } = &replica.key;
    let state = &trial.after;
    let spec = (state.workload(&replica.key)).and_then(|row| state.release(&row.key, row.newest));
    let is_container = trial
        .before
        .spec_of(replica)
        .is_some_and(|old| old.container().is_some());
    let root = if is_container { "/" } else { "" };
    let shown = |found: &UnsavedPath| {
        format!(
            "{root}{}{}",
            found.path.reveal().trim_start_matches('/'),
            if found.is_directory { "/" } else { "" }
        )
    };
    let mut evidence = vec![format!(
        "written: {}",
        Vec::from_iter(paths.iter().map(shown)).join(", ")
    )];
    let taken: Vec<&Name> = (state.workloads_in(project, environment))
        .filter_map(|row| state.release(&row.key, row.newest))
        .flat_map(|release| &release.spec.placement.volumes)
        .collect();
    let line = spec.and_then(|new| volumes_line(workload, &new.spec, &taken, paths));
    let can_seed = spec.is_some_and(|new| new.spec.update.strategy == Strategy::Rolling);
    let remedy = match &line {
        Some(_) if can_seed => {
            "add a volume at that path, which starts with these files".to_owned()
        }
        _ => format!(
            "save it with `optimus cp {project}/{environment}/{}:PATH .`, and copy it into a volume afterwards",
            replica.name()
        ),
    };
    evidence.extend(line.map(|line| format!("add this line: {line}")));
    let summary = format!(
        "{workload} has written data outside its volumes, and a new replica starts without it"
    );
    let node = state.nodes.get(&replica.node);
    let is_kept = node.is_some_and(|node| node.facts.attributes.contains_key(KEPT_FILES_ATTRIBUTE));
    let summary = match is_kept {
        true => format!("{summary} (`optimus cp --kept` has it for a week)"),
        false => summary,
    };
    Hazard {
        evidence: evidence.into_iter().map(Into::into).collect(),
        ..Hazard::new(HazardName::LostFiles, summary, remedy)
    }
}

/// Returns the `volumes` line that mounts the written paths, unless the spec has it.
fn volumes_line(
    workload: &Name,
    spec: &WorkloadSpec,
    taken: &[&Name],
    paths: &[UnsavedPath],
) -> Option<String> {
    // The application's users may choose file names, so only plain ones go into a line that a user will paste.
    let mut placement = spec.placement.clone();
    for found in paths
        .iter()
        .filter(|found| is_plain_path(found.path.reveal()))
    {
        let root = spec.container().map_or("", |_| "/");
        let dir = format!("{root}{}", found.path.reveal().trim_start_matches('/'));
        add_volume(
            &mut placement,
            taken,
            workload,
            spec,
            &dir,
            found.is_directory,
        );
    }
    (placement != spec.placement).then(|| placement.volumes_line())
}

/// Mounts a volume at `dir`, which may also be a file, unless one is mounted there already.
fn add_volume(
    placement: &mut Placement,
    taken: &[&Name],
    workload: &Name,
    spec: &WorkloadSpec,
    dir: &str,
    is_directory: bool,
) {
    let overlaps = |mount: &VolumeMount| {
        let [mounted, dir] = [mount.path.as_str(), dir].map(Path::new);
        mounted.starts_with(dir) || dir.starts_with(mounted)
    };
    if placement.mounts.iter().any(overlaps) {
        return;
    }
    let base = dir.rsplit('/').next().unwrap_or(dir).to_ascii_lowercase();
    let base = base.replace(['.', '_'], "-");
    let base = base.trim_matches('-');
    let is_unused = |name: &Name| !placement.volumes.contains(name) && !taken.contains(&name);
    let names = [
        base.to_owned(),
        format!("{workload}-{base}"),
        format!("{workload}-files"),
    ];
    let mut names = names.iter().filter_map(|name| name.parse::<Name>().ok());
    let Some(volume) = names.find(is_unused) else {
        return;
    };
    let most = spec.autoscale.as_ref().map(|policy| policy.max);
    let has_several = most.or(spec.replicas).is_some_and(|count| count > 1);
    if has_several || spec.update.strategy != Strategy::Rolling {
        placement.shared.push(volume.clone());
    }
    if !is_directory {
        placement.file_mounts.push(volume.clone());
    }
    placement.volumes.push(volume.clone());
    placement.mounts.push(VolumeMount {
        volume,
        path: dir.to_owned(),
    });
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::{ParseContext, parse_toml};

    use super::*;

    /// Returns the line for a service with these fields, whose replica has written to a directory.
    fn line(fields: &str, dir: &str) -> Option<String> {
        let context = ParseContext {
            default_project: "shop".parse().ok(),
            base_dir: "/shop".into(),
            environment: None,
        };
        let text = format!("name = 'web'\nrun = './serve'\n{fields}");
        let project = parse_toml("f", &text, &context).unwrap().spec;
        let (name, spec) = project.workloads.first_key_value().unwrap();
        let path = UnsavedPath {
            path: dir.into(),
            is_directory: !dir.ends_with(".db"),
            files: 1,
            is_data: true,
        };
        volumes_line(name, spec, &[], &[path])
    }

    #[test]
    fn line_keeps_the_other_volumes_and_mounts_the_directory() {
        for (fields, dir, expected) in [
            ("", "media", r#"["media at media"]"#),
            ("", "shop.db", r#"["shop-db at file shop.db"]"#),
            (
                "replicas = 2",
                "a/Up_loads",
                r#"["shared up-loads at a/Up_loads"]"#,
            ),
            (
                "volumes = ['data']",
                "data",
                r#"["data", "web-data at data"]"#,
            ),
            (
                "volumes = ['up at /app/media']",
                "media",
                r#"["up at /app/media", "media at media"]"#,
            ),
            ("image = 'shop:1'", "app/data", r#"["data at /app/data"]"#),
        ] {
            assert_eq!(line(fields, dir), Some(format!("volumes = {expected}")));
        }
    }

    #[test]
    fn no_line_repeats_a_mount_or_quotes_an_unusual_name() {
        assert_eq!(line("volumes = ['media at media']", "media"), None);
        assert_eq!(line("", "$(reboot)"), None);
    }
}
