//! Decides what a stack's next deploy repeats, which images to check for newer versions, and what an update must back up.

use std::collections::BTreeMap;

use optimus_common::spec::{ComposeSource, Kind, PullPolicy, ResolvedImage, WorkloadSpec};
use optimus_common::{Span, Timestamp, WorkloadKey};

use crate::state::{DataUse, EnvironmentKey, StackOrigin, State, Workload};

/// The time between two checks of one tag.
pub const CHECK_INTERVAL: Span = Span::secs(24 * 3600);
/// Maximum number of requests to one registry in that time. Docker Hub counts each as a pull.
pub const CHECKS_PER_REGISTRY_MAX: u32 = 96;

const DEFAULT_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];

/// Splits the identifier of a deployed file into its directory and its name.
fn split_file(file: &str) -> (&str, &str) {
    let path = file.split('#').next().unwrap_or(file);
    path.split_at(path.rfind(['/', ':']).map_or(0, |end| end + 1))
}

/// Returns the Compose files that an environment was last deployed from. Without a record, as after an upgrade, the
/// file of its workloads counts if they all agree.
pub fn compose_source(state: &State, key: &EnvironmentKey) -> Option<ComposeSource> {
    match state
        .stack_records
        .get(key)
        .and_then(|row| row.origin.as_ref())
    {
        Some(StackOrigin::Compose(source)) => return Some(source.clone()),
        Some(StackOrigin::ProjectFile) => return None,
        None => {}
    }
    let files = state
        .workloads_in(&key.project, &key.environment)
        .filter_map(|row| row.file.as_deref());
    let mut files = files
        .filter(|file| !file.starts_with("--image"))
        .map(split_file);
    let (directory, name) = files.next()?;
    let is_compose = name.ends_with(".yaml") || name.ends_with(".yml");
    (is_compose && files.all(|other| other == (directory, name))).then(|| ComposeSource {
        directory: directory.to_owned(),
        files: vec![name.to_owned()],
        has_default_files: DEFAULT_FILES.contains(&name),
        ..ComposeSource::default()
    })
}

/// Returns the origin to record after a deploy of `file`, or `None` if the record is right.
pub fn origin_after(
    state: &State,
    key: &EnvironmentKey,
    file: Option<&str>,
    compose: Option<ComposeSource>,
) -> Option<StackOrigin> {
    let recorded = state
        .stack_records
        .get(key)
        .and_then(|row| row.origin.as_ref());
    let origin = match (compose, recorded) {
        (Some(source), _) => StackOrigin::Compose(source),
        (None, Some(StackOrigin::Compose(source))) => {
            let (directory, name) = split_file(file?);
            (name.ends_with(".toml") && source.directory.starts_with(directory))
                .then_some(StackOrigin::ProjectFile)?
        }
        (None, _) => return None,
    };
    (recorded != Some(&origin)).then_some(origin)
}

/// Returns whether a long-running workload writes to a volume or to a host path.
pub fn has_data(spec: &WorkloadSpec) -> bool {
    let is_read_only = |name: &str| {
        spec.container().is_some_and(|found| {
            found
                .options
                .read_only_volumes
                .iter()
                .any(|own| own == name)
        })
    };
    let has_volume = spec
        .placement
        .volumes
        .iter()
        .any(|name| !is_read_only(name.as_str()));
    spec.kind != Kind::Job
        && (has_volume || DataUse::all_of(spec).iter().any(|data| data.is_writable))
}

/// Returns whether an update pulls the tag of `spec`.
pub fn follows_tag(spec: &WorkloadSpec) -> bool {
    spec.image_tag().is_some()
        && spec
            .container()
            .is_some_and(|found| found.pull != PullPolicy::Never)
}

/// Returns the image of a workload that the daily check covers. It came from a registry.
fn checked_image<'s>(state: &'s State, row: &Workload) -> Option<&'s ResolvedImage> {
    let spec = &state.release(&row.key, row.release)?.spec;
    let is_checked = !row.stopped
        && !row.removing
        && follows_tag(spec)
        && !spec.container()?.options.skip_update_check;
    spec.recorded_image()
        .filter(|image| is_checked && !image.digests.is_empty())
}

/// Returns the image that a workload runs, if its tag stood for another one at the last check.
pub fn outdated_image<'s>(state: &'s State, key: &WorkloadKey) -> Option<&'s ResolvedImage> {
    if state.stack_records.is_empty() {
        return None;
    }
    let record = state
        .stack_records
        .get(&EnvironmentKey::for_workload(key))?;
    let image = checked_image(state, state.workload(key)?)?;
    record
        .images
        .get(&image.reference)?
        .outdated
        .contains(&image.id)
        .then_some(image)
}

/// Returns the workloads whose tags to check now: for each registry, the one that has waited longest.
pub fn due_checks(state: &State, now: Timestamp, interval: Span) -> Vec<WorkloadKey> {
    let mut oldest: BTreeMap<&str, (Timestamp, &WorkloadKey)> = BTreeMap::new();
    for row in state.workloads.values() {
        let Some(image) = checked_image(state, row) else {
            continue;
        };
        let record = state
            .stack_records
            .get(&EnvironmentKey::for_workload(&row.key));
        let check = record.and_then(|record| record.images.get(&image.reference));
        let since = check.map_or(row.created_at, |check| check.at);
        if now.since(since) >= interval {
            let first = oldest
                .entry(registry_of(&image.reference))
                .or_insert((since, &row.key));
            *first = (*first).min((since, &row.key));
        }
    }
    oldest.into_values().map(|(_, key)| key.clone()).collect()
}

fn registry_of(reference: &str) -> &str {
    match reference.split_once('/') {
        Some((host, _))
            if (host.contains(['.', ':']) || host == "localhost")
                && !host.ends_with("docker.io") =>
        {
            host
        }
        _ => "docker.io",
    }
}
