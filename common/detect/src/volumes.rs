//! Finds the places in which an application keeps its uploads and its SQLite database.
//!
//! The project file of a new application lists a volume for each that is certain. The others go to the server as
//! [hints](DataHint), because only it knows what an existing service has written, and whether a database server is connected.

use optimus_common::spec::build::Step;
use optimus_common::spec::{CommandLine, DataHint, WorkloadSpec, is_database_file};
use serde::Serialize;

use super::python::{OTHER_DATABASES, Settings};
use super::ruby::{DataFiles, STORAGE};
use super::tree::SourceTree;
use super::{Detected, docker, php, sqlite};

/// Project files may mount a volume here, into which the build then links the SQLite file.
const SQLITE_DIR: &str = "sqlite-data";
const LINK_STEP: &str = "link database";
pub(super) const DATABASE: &str = "the SQLite database";
const UPLOADS: &str = "the uploads";
pub(super) const FILES: &str = "the stored files";
const BOTH: &str = "the SQLite database and the uploads";
/// The volumes that detection lists, and what they keep.
const KNOWN: [(&str, &str); 4] = [
    ("sqlite", DATABASE),
    ("media", UPLOADS),
    ("storage", UPLOADS),
    ("uploads", UPLOADS),
];

/// A volume that the project probably needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VolumeProposal {
    pub name: &'static str,
    /// The mount point. It is relative to the application's directory, except in an image.
    pub path: String,
    /// Whether `path` is a single file.
    pub is_file: bool,
    /// What the volume keeps, such as `the uploads`.
    pub contents: &'static str,
    /// Whether the project file lists the volume. Otherwise the server decides at each deploy.
    pub is_enabled: bool,
}

impl VolumeProposal {
    pub(super) fn new(name: &'static str, path: &str, contents: &'static str) -> Self {
        VolumeProposal {
            name,
            path: path.to_owned(),
            is_file: false,
            contents,
            is_enabled: true,
        }
    }

    /// Keeps a SQLite file. A volume over a directory with other files would hide their later changes.
    fn sqlite(tree: &SourceTree<'_>, file: &str, is_certain: bool) -> Self {
        let has_source = |dir: &str| {
            let is_source = |name: &str| !name.starts_with('.') && !is_database_file(name.as_ref());
            tree.list(dir).iter().any(|entry| is_source(&entry.name))
        };
        // The build creates these directories.
        let is_output =
            |dir: &str| matches!(dir.split('/').next(), Some("dist" | "build" | "target"));
        let dir = (file.rsplit_once('/').map(|(dir, _)| dir))
            .filter(|dir| !has_source(dir) && !is_output(dir));
        VolumeProposal {
            is_file: dir.is_none(),
            is_enabled: is_certain,
            ..VolumeProposal::new("sqlite", dir.unwrap_or(file), DATABASE)
        }
    }

    pub(super) fn holds_database(&self) -> bool {
        ![UPLOADS, FILES].contains(&self.contents)
    }

    fn hint(&self) -> DataHint {
        let path = self.path.clone();
        match (self.holds_database(), self.is_file) {
            (false, _) => DataHint::Uploads(path),
            (true, false) => DataHint::SqliteDir(path),
            (true, true) => DataHint::SqliteFile(path),
        }
    }

    /// Returns the build step that a workload needs if it mounts [`SQLITE_DIR`]. An uploaded file seeds the volume.
    pub(super) fn link_step(&self, spec: &WorkloadSpec) -> Option<Step> {
        let file = (self.is_file && mounts_sqlite_dir(spec)).then_some(&self.path)?;
        let name = file.rsplit('/').next()?;
        let up = "../".repeat(file.matches('/').count());
        let script = format!(
            "mkdir -p {SQLITE_DIR} && if [ -f {file} ] && [ ! -L {file} ]; then mv {file} {SQLITE_DIR}; fi && ln -sf {up}{SQLITE_DIR}/{name} {file}"
        );
        Some(Step {
            name: LINK_STEP.into(),
            run: CommandLine::Argv(vec!["sh".into(), "-c".into(), script]),
            fills: None,
        })
    }
}

/// Returns whether a workload mounts the directory into which a SQLite file is linked.
pub(super) fn mounts_sqlite_dir(spec: &WorkloadSpec) -> bool {
    let mut mounts = spec.placement.mounts.iter();
    mounts.any(|mount| mount.path == SQLITE_DIR)
}

/// Repeats the link of a deployed service if detection no longer finds the file, which the application may still use.
pub(super) fn keep_link(spec: &mut WorkloadSpec, services: &[&WorkloadSpec]) {
    let is_link = |step: &&Step| step.name == LINK_STEP;
    let plans = services.iter().filter_map(|spec| spec.build.as_ref());
    let deployed = plans.flat_map(|plan| &plan.steps).find(is_link);
    if let Some(step) = deployed.filter(|_| mounts_sqlite_dir(spec))
        && let Some(plan) = &mut spec.build
        && !plan.steps.iter().any(|step| is_link(&step))
    {
        plan.steps.push(step.clone());
    }
}

impl Detected {
    /// Tells the server where the application keeps data.
    pub(super) fn add_data_hints(&self, spec: &mut WorkloadSpec) {
        let is_linked = |volume: &&VolumeProposal| volume.link_step(spec).is_some();
        let volumes = self.volumes.iter().filter(|volume| !is_linked(volume));
        let hints: Vec<DataHint> = (volumes.map(VolumeProposal::hint))
            .chain(self.sqlite.as_ref().map(|_| DataHint::SqliteDriver))
            .collect();
        spec.set_data_hints(&hints);
    }

    /// Keeps the volumes that detection once listed for these services, even if it no longer finds their settings.
    pub(super) fn keep_volumes(&mut self, services: &[&WorkloadSpec]) {
        let is_image = self.build.dockerfile.is_some();
        for placement in services.iter().map(|spec| &spec.placement) {
            for mount in &placement.mounts {
                let mut known = KNOWN.iter();
                let Some((name, contents)) = known.find(|(name, _)| *name == mount.volume.as_str())
                else {
                    continue;
                };
                let deployed = VolumeProposal {
                    is_file: placement.is_file(mount),
                    ..VolumeProposal::new(name, &mount.path, contents)
                };
                match self.volumes.iter_mut().find(|volume| volume.name == *name) {
                    // The directory may hold more than the database, even if the source now has files there.
                    Some(volume) if std::path::Path::new(&volume.path).starts_with(&mount.path) => {
                        *volume = VolumeProposal {
                            contents: volume.contents,
                            ..deployed
                        };
                    }
                    // If a setting now names another path, the volume moves there.
                    Some(volume) => volume.is_enabled = true,
                    None if mount.is_relative() != is_image => self.volumes.push(deployed),
                    None => {}
                }
            }
        }
    }

    /// Returns a sentence about the listed volumes, and one about each that a deploy may add.
    pub fn volume_notes(&self) -> Vec<String> {
        let (listed, others): (Vec<_>, Vec<_>) =
            self.volumes.iter().partition(|volume| volume.is_enabled);
        let contents: Vec<&str> = listed.iter().map(|volume| volume.contents).collect();
        let mut notes = Vec::from_iter((!contents.is_empty()).then(|| {
            format!(
                "volumes keep {}, so the application stays on one node",
                contents.join(" and ")
            )
        }));
        let has_server = self.databases.iter().any(|database| !database.is_cache());
        let others = (others.iter()).filter(|volume| !(has_server && volume.holds_database()));
        notes.extend(others.map(|volume| {
            let condition = match volume.holds_database() {
                true => ", unless a database server is connected",
                false => "",
            };
            format!(
                "a deploy adds a volume for {} at {} when the service needs one{condition}",
                volume.contents, volume.path
            )
        }));
        let urls = Vec::from_iter(
            self.served_uploads(&self.processes[0])
                .into_iter()
                .map(|(url, _)| url),
        );
        notes.extend((!urls.is_empty()).then(|| {
            format!("visitors can download the uploads in {}, because the URLconf has static(MEDIA_URL)", urls.join(", "))
        }));
        let is_found = self.volumes.iter().any(VolumeProposal::holds_database);
        notes.extend(self.sqlite.as_ref().filter(|_| !is_found).map(|because| {
            format!("{because}, but its SQLite file was not found: the first deploy after the application has written it adds a volume")
        }));
        notes
    }

    /// Adapts the proposals to an image whose application is in `dir`.
    pub(super) fn move_volumes_to_image(&mut self, dir: &str) {
        let disks = (self.processes.iter_mut()).filter_map(|one| one.settings.disk.as_mut());
        for disk in disks.filter(|disk| !disk.starts_with('/')) {
            *disk = format!("{}/{disk}", dir.trim_end_matches('/'));
        }
        for volume in &mut self.volumes {
            volume.path = format!("{}/{}", dir.trim_end_matches('/'), volume.path);
        }
        for path in self.public_uploads.values_mut() {
            *path = format!("{}/{path}", dir.trim_end_matches('/'));
        }
    }

    /// Returns the entries of `ingress.uploads`: the public uploads that lie in a listed volume.
    pub(super) fn served_uploads(&self, process: &crate::Process) -> Vec<(&str, String)> {
        let source = |dir: &str| {
            let volumes = self.volumes.iter();
            let listed = volumes.filter(|volume| volume.is_enabled && !volume.is_file);
            let listed = listed.map(|volume| (volume.name.to_owned(), &volume.path));
            let disk = (process.settings.disk.as_ref()).map(|path| (process.disk_name(), path));
            listed.chain(disk).find_map(|(name, path)| {
                let rest = dir.strip_prefix(path.as_str())?;
                let is_inside = rest.is_empty() || (rest.starts_with('/') && !rest.contains("/."));
                is_inside.then(|| format!("{name}{rest}"))
            })
        };
        (self.public_uploads.iter())
            .filter_map(|(url, dir)| Some((url.as_str(), source(dir)?)))
            .collect()
    }
}

/// Rails keeps uploads and SQLite files together in one directory, unless its settings name others.
fn ruby_volumes(tree: &SourceTree<'_>, data: &DataFiles, has_server: bool) -> Vec<VolumeProposal> {
    let is_in_storage = |path: &&String| std::path::Path::new(path).starts_with(STORAGE);
    let has_database = data.sqlite_files.iter().any(|file| is_in_storage(&file));
    let has_uploads = data.upload_dirs.iter().any(|dir| is_in_storage(&dir));
    let storage = |contents| VolumeProposal::new("storage", STORAGE, contents);
    let storage = match (has_database, has_uploads) {
        (true, true) => Some(storage(BOTH)),
        (true, false) => Some(VolumeProposal {
            is_enabled: !has_server,
            ..storage(DATABASE)
        }),
        (false, true) => Some(storage(UPLOADS)),
        (false, false) => None,
    };
    let file = data.sqlite_files.iter().find(|file| !is_in_storage(file));
    let file = file.map(|file| VolumeProposal::sqlite(tree, file, !has_server));
    let dirs = data.upload_dirs.iter().filter(|dir| !is_in_storage(dir));
    let dirs = (["uploads", "media"].into_iter().zip(dirs))
        .map(|(name, dir)| VolumeProposal::new(name, dir, UPLOADS));
    storage.into_iter().chain(file).chain(dirs).collect()
}

/// Adds the proposals to a result that has its databases.
pub(super) fn propose(tree: &SourceTree<'_>, found: &mut Detected) {
    let is_image = found.build.dockerfile.is_some();
    let language = found.build.language.clone();
    let is = |name: &str| is_image || language.as_deref() == Some(name);
    let has_text = |file: &str, text: &str| tree.peek(file).is_some_and(|all| all.contains(text));
    let settings = is("python").then(|| Settings::read(tree)).flatten();
    let is_laravel = is("php") && php::is_laravel(tree);
    let is_rails = is("ruby")
        && tree
            .first(&["config/database.yml", "config/application.rb"])
            .is_some();
    let is_site = found.processes.iter().all(|process| {
        process
            .run
            .as_ref()
            .is_some_and(|run| super::site::is_static_server(run))
    });
    let other = (settings.is_none() && !is_site && !is_laravel && !is_rails)
        .then(|| sqlite::find(tree, language.as_deref()))
        .flatten();
    let has_only_sqlite = settings.as_ref().is_some_and(Settings::has_only_sqlite)
        || other.as_ref().is_some_and(|other| other.is_only_database);
    let is_sql = |engine: &str| matches!(engine, "postgres" | "mariadb");
    // The application could not reach a server.
    found
        .databases
        .retain(|database| !(has_only_sqlite && is_sql(database.engine)));
    let has_server = (found.databases.iter().map(|database| database.engine))
        .chain(
            found
                .app
                .addons
                .iter()
                .map(|addon| addon.engine.facts().name),
        )
        .any(is_sql);
    let mut volumes = Vec::new();
    if let Some(settings) = settings {
        found.public_uploads = super::python::public_uploads(tree, &settings);
        let text = settings.text().to_lowercase();
        found.sqlite = (text.contains("django.db.backends.sqlite3"))
            .then(|| "the Django settings use SQLite".into());
        let is_certain = !has_server
            && (has_only_sqlite || !OTHER_DATABASES.iter().any(|word| text.contains(word)));
        volumes.extend(
            settings
                .sqlite_file()
                .map(|file| VolumeProposal::sqlite(tree, &file, is_certain)),
        );
        let is_covered = |dir: &String| {
            let mut volumes = volumes.iter();
            volumes.any(|volume| std::path::Path::new(dir).starts_with(&volume.path))
        };
        let media = settings
            .path("MEDIA_ROOT")
            .filter(|dir| !settings.has_remote_storage() && !is_covered(dir));
        volumes.extend(media.map(|dir| VolumeProposal::new("media", &dir, UPLOADS)));
    } else if is_laravel {
        if has_text("config/database.php", "'DB_CONNECTION', 'sqlite'") {
            found.sqlite = Some("config/database.php uses SQLite".into());
            volumes.push(VolumeProposal {
                is_file: true,
                is_enabled: false,
                ..VolumeProposal::new("sqlite", "database/database.sqlite", DATABASE)
            });
        }
        volumes.push(VolumeProposal::new("storage", "storage/app", UPLOADS));
    } else if is("php") && super::wordpress::is_wordpress(tree) {
        volumes.push(VolumeProposal::new(
            "uploads",
            "wp-content/uploads",
            UPLOADS,
        ));
    } else if is_rails {
        let data = super::ruby::data_files(tree);
        found.sqlite = (data.uses_sqlite).then(|| "Active Record uses SQLite".into());
        volumes = ruby_volumes(tree, &data, has_server);
    } else if let Some(other) = other {
        let is_certain = other.is_only_database || !has_server;
        volumes.extend(
            other
                .file
                .map(|file| VolumeProposal::sqlite(tree, &file, is_certain)),
        );
        found.sqlite = Some(other.because);
    }
    found.volumes = volumes;
    if let Some(file) = &found.build.dockerfile {
        match docker::working_dir(tree, file) {
            Some(dir) => found.move_volumes_to_image(&dir),
            None => found.volumes.clear(),
        }
    }
}
