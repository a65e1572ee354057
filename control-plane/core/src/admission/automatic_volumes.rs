//! Gives a volume to data that is meant to be kept: an image's `VOLUME`, an uploaded file that a container mounts writable,
//! and the uploads and SQLite files that detection has found.
//!
//! A volume ties a service to one node. So a new service gets one at once, and an existing service only when a replica has
//! written at that path. From then on, every deploy keeps it.
//!
//! ```text
//! searches ─► answers from the nodes ─► add ─► inspection of the images ─► release_unused
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use optimus_common::artifact::Digest;
use optimus_common::attach::{AttachRequest, DataSearch};
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_common::protocol::Phase;
use optimus_common::spec::database::Engine;
use optimus_common::spec::{
    BoundName, DataHint, Driver, Kind, Mount, MountSource, ProjectSpec, Strategy, VolumeMount,
    WorkloadSpec, is_data_file, is_plain_path,
};
use optimus_common::{Name, WorkloadKey};

use super::FileSearch;
use super::lost_files::{REPLICAS_MAX, SEARCHES_MAX, START_MAX};
use crate::state::{Alloc, Feature, SecretKey, State};

/// Variables with which applications select a database server.
const SERVER_VARIABLES: &str = "DATABASE_URL DATABASE_HOST DB_URL DB_HOST DB_CONNECTION PGHOST POSTGRES_HOST MYSQL_HOST \
    JDBC_DATABASE_URL SPRING_DATASOURCE_URL";

/// The answers to the [`searches`], by workload.
pub type Written = BTreeMap<Name, Vec<UnsavedPath>>;

/// The data behind a mount. Workloads with the same data get the same volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    /// A path in the application that is built from one source directory.
    Source {
        artifact: Option<Digest>,
        dir: Option<String>,
        path: String,
    },
    /// A file of the project.
    Upload(String),
}

/// A path of one workload that may need a volume.
struct Candidate {
    origin: Origin,
    path: String,
    is_file: bool,
    /// Whether replicas can write there at the same time.
    is_shareable: bool,
    /// Whether the path holds data so surely that a new service gets its volume at once.
    is_certain: bool,
    is_read_only: bool,
}

/// Whether a workload uses a database server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Server {
    Connected,
    /// A secret may name a server, or a SQLite file.
    Unknown,
    None,
}

/// Returns the questions whose answers decide which existing services get a volume.
pub fn searches(state: &State, project: &ProjectSpec) -> Vec<FileSearch> {
    let mut searches = Vec::new();
    for (name, spec) in &project.workloads {
        let key = key_of(project, name);
        let hints = spec.clone().take_data_hints();
        let detected = hints.iter().filter_map(|hint| hinted(spec, hint));
        let paths: Vec<String> = detected.map(|found| found.path).collect();
        let databases = hints.contains(&DataHint::SqliteDriver);
        let replicas = state.allocs_of(&key).filter(|alloc| alloc.run);
        let found = replicas.filter_map(|replica| {
            file_search(replica, data_search(state, replica, &paths, databases)?)
        });
        searches.extend(found.take(REPLICAS_MAX));
    }
    searches.truncate(SEARCHES_MAX);
    searches
}

/// Returns the search of a running replica at `paths`, and at the mounts of its container that end with it.
pub(super) fn data_search(
    state: &State,
    replica: &Alloc,
    paths: &[String],
    databases: bool,
) -> Option<DataSearch> {
    let spec = &*state.spec_of(replica).filter(|spec| is_eligible(spec))?;
    let is_running = replica.phase() == Phase::Running && state.is_node_up(replica.node);
    let status = replica.status.as_ref().filter(|_| is_running)?;
    let latest = status.started_at? + START_MAX;
    let has_volume = |path: &str| spec.placement.mounts.iter().any(|at| at.path == path);
    let files = uploads(spec).filter(|(_, mount)| !mount.read_only && !has_volume(&mount.target));
    let declared = (status.uncovered_volumes.iter()).filter(|_| !keeps_image_volumes(spec));
    let detected = paths.iter().filter(|path| !has_volume(path));
    Some(DataSearch {
        dir: spec.own_dir().to_owned(),
        since: status.ready_since.map_or(latest, |ready| ready.min(latest)),
        paths: detected.chain(declared).cloned().collect(),
        files: files.map(|(_, mount)| mount.target.clone()).collect(),
        databases,
    })
}

/// Returns `None` if there is nothing to search for.
pub(super) fn file_search(replica: &Arc<Alloc>, search: DataSearch) -> Option<FileSearch> {
    let is_needed = search.databases || !search.paths.is_empty() || !search.files.is_empty();
    is_needed.then(|| FileSearch {
        replica: Arc::clone(replica),
        request: AttachRequest::WrittenData(search),
    })
}

/// Adds the volumes that the workloads need, and removes their hints. Returns the containers that now keep their image's
/// volumes only in case it declares any, for [`release_unused`].
pub fn add(state: &State, project: &mut ProjectSpec, written: &Written) -> BTreeSet<Name> {
    let mut tentative = BTreeSet::new();
    let mut groups: BTreeMap<Origin, Vec<(Name, Candidate)>> = BTreeMap::new();
    let names: Vec<Name> = project.workloads.keys().cloned().collect();
    let mut hints: BTreeMap<Name, Vec<DataHint>> = (project.workloads.iter_mut())
        .map(|(name, spec)| (name.clone(), spec.take_data_hints()))
        .collect();
    for name in names {
        let key = key_of(project, &name);
        let hints = hints.remove(&name).unwrap_or_default();
        let spec = &project.workloads[&name];
        if spec.database.is_some() || hints.contains(&DataHint::NoVolumes) {
            continue;
        }
        for candidate in candidates(state, project, &key, &hints, written) {
            let group = groups.entry(candidate.origin.clone()).or_default();
            group.push((name.clone(), candidate));
        }
        let Some(spec) = project.workloads.get_mut(&name) else {
            continue;
        };
        keep_current(state, &key, spec);
        let is_declared = |path: &UnsavedPath| {
            let mut statuses = state.allocs_of(&key).flat_map(|alloc| &alloc.status);
            statuses
                .any(|status| (status.uncovered_volumes.iter()).any(|at| at == path.path.reveal()))
        };
        let has_written = written.get(&name).into_iter().flatten().any(is_declared);
        if is_eligible(spec) && !keeps_image_volumes(spec) && (has_written || is_new(state, &key)) {
            set_image_volumes(spec, true);
            tentative.insert(name);
        }
    }
    for members in groups.values() {
        add_to_group(state, project, members, written);
    }
    tentative
}

/// Leaves a container as its file describes it if its image turned out to have no `VOLUME` that needs keeping.
pub fn release_unused(project: &mut ProjectSpec, tentative: &BTreeSet<Name>) {
    for (name, spec) in &mut project.workloads {
        let declared = spec.container().and_then(|found| found.declared.as_ref());
        let is_covered =
            declared.is_some_and(|all| all.volumes.iter().all(|at| spec.mounts_at(at)));
        if is_covered && tentative.contains(name) {
            set_image_volumes(spec, false);
        }
    }
}

/// Repeats in `spec` the volumes that earlier deploys have added to the workload, because no project file lists them.
pub fn keep_current(state: &State, key: &WorkloadKey, spec: &mut WorkloadSpec) {
    let Some(current) = state
        .configured_release(key)
        .map(|release| release.file_spec())
    else {
        return;
    };
    if keeps_image_volumes(current) && is_eligible(spec) {
        set_image_volumes(spec, true);
    }
    for mount in &current.placement.mounts {
        let is_file = current.placement.is_file(mount);
        let upload = |spec: &WorkloadSpec| {
            let (path, at) = uploads(spec).find(|(_, at)| at.target == mount.path)?;
            Some((path.to_owned(), at.read_only))
        };
        // The file is the project's again once its mount is removed or made read-only.
        let is_wanted = match (upload(current), upload(spec)) {
            (Some(old), Some(new)) => is_file && old == new,
            (None, None) => {
                mount.is_automatic() && spec.artifact.is_some() == current.artifact.is_some()
            }
            _ => false,
        };
        if is_wanted {
            let is_shared = current.placement.shared.contains(&mount.volume) || has_several(spec);
            let is_read_only = upload(spec).is_some_and(|(_, is_read_only)| is_read_only);
            mount_volume(spec, mount.clone(), is_file, is_read_only);
            share(spec, &mount.volume, is_shared);
        }
    }
}

fn candidates(
    state: &State,
    project: &ProjectSpec,
    key: &WorkloadKey,
    hints: &[DataHint],
    written: &Written,
) -> Vec<Candidate> {
    let spec = &project.workloads[&key.workload];
    let server = database_server(state, project, key);
    let mut hints = hints.to_vec();
    if hints.contains(&DataHint::SqliteDriver) {
        // A database that one process has written, the others of its application need too.
        let siblings = (project.workloads.iter())
            .filter(|(_, other)| other.artifact == spec.artifact && other.dir == spec.dir);
        for (name, other) in siblings {
            let is_upload = |path: &&str| uploads(other).any(|(_, at)| at.target == **path);
            let files = written.get(name).into_iter().flatten();
            let files = files.filter(|found| !found.is_directory);
            let paths = files.map(|found| found.path.reveal());
            let paths = paths.filter(|path| is_plain_path(path) && !is_upload(path));
            hints.extend(paths.map(|path| DataHint::SqliteFile(path.to_owned())));
        }
    }
    // A file that lists volumes of its own may have put the data into one of them.
    let detected = Vec::from_iter(hints.iter().filter_map(|hint| hinted(spec, hint)));
    let is_detected = |mount: &&VolumeMount| detected.iter().any(|found| found.path == mount.path);
    let has_own_volumes =
        spec.placement.volumes.len() > spec.placement.mounts.iter().filter(is_detected).count();
    let mut found: Vec<Candidate> = Vec::new();
    for hint in &hints {
        let is_sqlite = !matches!(hint, DataHint::Uploads(_));
        let Some(candidate) = hinted(spec, hint) else {
            continue;
        };
        // A directory that detection has found takes the files in it along.
        let is_covered =
            (found.iter()).any(|other| Path::new(&candidate.path).starts_with(&other.path));
        if !(is_covered || is_sqlite && server == Server::Connected) {
            found.push(Candidate {
                is_certain: !has_own_volumes && !(is_sqlite && server == Server::Unknown),
                ..candidate
            });
        }
    }
    found.extend(uploads(spec).map(|(path, mount)| Candidate {
        origin: Origin::Upload(path.to_owned()),
        path: mount.target.clone(),
        is_file: true,
        is_shareable: false,
        is_certain: !mount.read_only && is_data_file(Path::new(path)),
        is_read_only: mount.read_only,
    }));
    found
}

fn hinted(spec: &WorkloadSpec, hint: &DataHint) -> Option<Candidate> {
    let (DataHint::Uploads(path) | DataHint::SqliteDir(path) | DataHint::SqliteFile(path)) = hint
    else {
        return None;
    };
    Some(Candidate {
        origin: Origin::Source {
            artifact: spec.artifact,
            dir: spec.dir.clone(),
            path: path.clone(),
        },
        path: path.clone(),
        is_file: matches!(hint, DataHint::SqliteFile(_)),
        is_shareable: matches!(hint, DataHint::Uploads(_)),
        is_certain: true,
        is_read_only: false,
    })
}

/// Mounts one volume in all workloads that have the same data, if they need it.
fn add_to_group(
    state: &State,
    project: &mut ProjectSpec,
    members: &[(Name, Candidate)],
    written: &Written,
) {
    let services: Vec<&(Name, Candidate)> = (members.iter())
        .filter(|(name, _)| is_eligible(&project.workloads[name]))
        .collect();
    let mounted = members.iter().find_map(|(name, candidate)| {
        let mut mounts = project.workloads[name].placement.mounts.iter();
        mounts.find(|mount| mount.path == candidate.path)
    });
    let writer = services
        .iter()
        .find(|(_, candidate)| !candidate.is_read_only);
    let Some((first, candidate)) = writer else {
        return;
    };
    let has_written = services.iter().any(|(name, candidate)| {
        let mut paths = written.get(name).into_iter().flatten();
        paths.any(|found| found.path.reveal() == candidate.path)
    });
    let are_new = (services.iter()).all(|(name, _)| is_new(state, &key_of(project, name)));
    let is_certain = services.iter().any(|(_, candidate)| candidate.is_certain);
    let is_supported = !candidate.is_file || state.supports(Feature::FileVolumes);
    let is_needed = is_supported && (has_written || (are_new && is_certain));
    let automatic = |path| VolumeMount::automatic(first, path).map(|mount| mount.volume);
    let volume = match mounted {
        // The project file decides who mounts a volume of its own.
        Some(mount)
            if !mount.is_automatic() && matches!(candidate.origin, Origin::Source { .. }) =>
        {
            None
        }
        Some(mount) => Some(mount.volume.clone()),
        None => automatic(&candidate.path).filter(|_| is_needed),
    };
    let Some(volume) = volume else { return };
    let is_shared = candidate.is_shareable
        || services.len() > 1
        || (services.iter()).any(|(name, _)| has_several(&project.workloads[name]));
    for (name, candidate) in members {
        if let Some(spec) = project.workloads.get_mut(name) {
            let mount = VolumeMount {
                volume: volume.clone(),
                path: candidate.path.clone(),
            };
            mount_volume(spec, mount, candidate.is_file, candidate.is_read_only);
            share(spec, &volume, is_shared);
        }
    }
}

fn mount_volume(spec: &mut WorkloadSpec, mount: VolumeMount, is_file: bool, is_read_only: bool) {
    // A host path, an engine volume or a tmpfs already says what becomes of the files in it.
    let is_decided = spec.container().is_some_and(|container| {
        let mounts = container.mounts.iter();
        let mounts = mounts.filter(|other| !matches!(other.source, MountSource::Upload(_)));
        let mut targets = (mounts.map(|other| &other.target)).chain(container.options.tmpfs.keys());
        targets.any(|target| Path::new(&mount.path).starts_with(target))
    });
    let is_upload = uploads(spec).any(|(_, other)| other.target == mount.path);
    let is_free = match is_upload {
        // The upload hides whatever another mount has at its path.
        true => {
            !spec.placement.volumes.contains(&mount.volume)
                && spec
                    .placement
                    .mounts
                    .iter()
                    .all(|other| other.path != mount.path)
        }
        false => !is_decided && spec.can_mount(&mount),
    };
    if !is_free {
        return;
    }
    if let (Driver::Container(container), true) = (&mut spec.driver, is_read_only) {
        let name = mount.volume.to_string();
        container.options.read_only_volumes.push(name);
    }
    let placement = &mut spec.placement;
    (placement.file_mounts).extend(is_file.then(|| mount.volume.clone()));
    placement.volumes.push(mount.volume.clone());
    placement.mounts.push(mount);
}

fn share(spec: &mut WorkloadSpec, volume: &Name, is_shared: bool) {
    let placement = &mut spec.placement;
    if is_shared && placement.volumes.contains(volume) && !placement.shared.contains(volume) {
        placement.shared.push(volume.clone());
    }
}

fn database_server(state: &State, project: &ProjectSpec, key: &WorkloadKey) -> Server {
    let spec = state.merged_spec(key, &project.workloads[&key.workload]);
    let is_sql = |name: &Name| {
        let deployed = state.configured_release(&key_of(project, name));
        let database = (project.workloads.get(name)).or(deployed.map(|release| &*release.spec));
        let engine = database.and_then(|spec| Some(spec.database.as_ref()?.engine));
        matches!(engine, Some(Engine::Postgres | Engine::Mariadb))
    };
    let is_bound = (spec.bound_names().iter())
        .any(|bound| matches!(bound, BoundName::Database(name) if is_sql(name)));
    let values = || {
        SERVER_VARIABLES
            .split_whitespace()
            .filter_map(|name| spec.env.get(name))
    };
    let is_reference = |value: &String| value.contains("{{");
    let names_server = |value: &String| {
        let is_file = value.starts_with("file:")
            || value.contains("sqlite")
            || is_data_file(Path::new(value));
        !value.is_empty() && !is_file && !is_reference(value)
    };
    let is_secret = |name: &str| {
        state
            .secrets
            .contains_key(&SecretKey::for_workload(key, name))
    };
    if is_bound || values().any(names_server) {
        Server::Connected
    } else if values().any(is_reference) || SERVER_VARIABLES.split_whitespace().any(is_secret) {
        Server::Unknown
    } else {
        Server::None
    }
}

/// Returns the project's files that a container mounts, each with its path in the project.
fn uploads(spec: &WorkloadSpec) -> impl Iterator<Item = (&str, &Mount)> {
    let mounts = spec.container().into_iter().flat_map(|found| &found.mounts);
    mounts.filter_map(|mount| match &mount.source {
        MountSource::Upload(upload) => Some((upload.path.as_str(), mount)),
        MountSource::Path(_) | MountSource::Volume(_) => None,
    })
}

/// A job has nothing to keep, a managed database has its volume, and a volume cannot follow a daemon to every node.
fn is_eligible(spec: &WorkloadSpec) -> bool {
    spec.kind == Kind::Service && spec.database.is_none()
}

fn is_new(state: &State, key: &WorkloadKey) -> bool {
    state.workload(key).is_none_or(|row| row.stable.is_none())
}

fn has_several(spec: &WorkloadSpec) -> bool {
    let most = spec.autoscale.as_ref().map(|policy| policy.max);
    most.or(spec.replicas).is_some_and(|count| count > 1)
        || spec.update.strategy != Strategy::Rolling
}

pub(super) fn keeps_image_volumes(spec: &WorkloadSpec) -> bool {
    (spec.container()).is_some_and(|container| container.options.image_volumes)
}

fn set_image_volumes(spec: &mut WorkloadSpec, is_on: bool) {
    if let Driver::Container(container) = &mut spec.driver {
        container.options.image_volumes = is_on;
        if !container.uses_declarations() {
            container.declared = None;
        }
    }
}

fn key_of(project: &ProjectSpec, workload: &Name) -> WorkloadKey {
    WorkloadKey {
        project: project.project.clone(),
        environment: project.environment.clone(),
        workload: workload.clone(),
    }
}
