//! The settings that a repository declares for one process.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use optimus_common::spec::processes::WEB_PROCESS;
use optimus_common::spec::{WorkloadSpec, is_database_file};

use crate::quoting::quoted;
use crate::{Decision, Detected, Process};

/// The settings of a process that come from a platform's file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    pub(crate) health_path: Option<String>,
    /// The mount path of its own volume. It is relative if it is inside the application, except in an image.
    pub(crate) disk: Option<String>,
    /// The cron schedule, which makes the process a job.
    pub(crate) schedule: Option<String>,
    /// Whether visitors must not reach its port.
    pub(crate) is_private: bool,
    /// The variables that apply unless the user sets others.
    pub(super) defaults: BTreeMap<String, Variable>,
    /// The keys and values that configure the build of its image.
    pub(super) image_build: Vec<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Variable {
    Text(String),
    /// The URL of the main service.
    PublicUrl,
    PublicHost,
}

impl Settings {
    /// Sets a variable, unless the repository declares another value.
    pub(crate) fn set_default(&mut self, name: &str, value: &str) {
        let entry = self.defaults.entry(name.to_owned());
        entry.or_insert_with(|| Variable::Text(value.to_owned()));
    }

    /// Returns the decisions, with `prefix` before each subject.
    pub(super) fn decisions(&self, prefix: &str, file: &str) -> Vec<Decision> {
        let names: Vec<String> = self.defaults.keys().cloned().collect();
        let names = (!names.is_empty()).then(|| crate::notes::list(&names));
        let all = [
            ("health", &self.health_path, Some("health = \"tcp\"")),
            ("schedule", &self.schedule, None),
            ("volume", &self.disk, None),
            ("variables", &names, None),
        ];
        let decision = |(what, value, change): (&str, &Option<String>, Option<&str>)| {
            Some(Decision {
                what: format!("{prefix}{what}"),
                value: value.clone()?,
                because: file.into(),
                change: change.map(str::to_owned),
            })
        };
        all.into_iter().filter_map(decision).collect()
    }

    /// Returns the values that name a path on the disk.
    fn paths_on_disk(&self) -> impl Iterator<Item = (&String, &String)> {
        let texts = self
            .defaults
            .iter()
            .filter_map(|(name, value)| match value {
                Variable::Text(text) => Some((name, text)),
                Variable::PublicUrl | Variable::PublicHost => None,
            });
        texts.filter(|(_, text)| self.disk.as_ref().is_some_and(|disk| is_on(disk, text)))
    }
}

impl Process {
    /// Returns the name of the volume for its disk, which does not depend on the other processes.
    pub(crate) fn disk_name(&self) -> String {
        match self.role() {
            WEB_PROCESS => "disk".to_owned(),
            role => format!("disk-{role}"),
        }
    }

    /// Returns its disk as an entry of `volumes`.
    pub(crate) fn disk_entry(&self) -> Option<String> {
        let path = self.settings.disk.as_ref()?;
        Some(format!("{} at {path}", self.disk_name()))
    }
}

impl Detected {
    /// Returns whether the repository declares a value for a variable.
    pub(crate) fn has_default(&self, name: &str) -> bool {
        let mut processes = self.processes.iter();
        processes.any(|process| process.settings.defaults.contains_key(name))
    }
}

/// Returns whether a value is a path, or the URL of a file, inside the directory `disk`.
fn is_on(disk: &str, value: &str) -> bool {
    let path = value.split_once(":///").or_else(|| value.split_once(':'));
    let path = path.map_or(value, |(_, path)| path);
    let relative = |path: &str| path.trim_start_matches(['.', '/']).to_owned();
    value.contains('/') && Path::new(&relative(path)).starts_with(relative(disk))
}

fn overlap(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}

/// Removes the detected volumes that a declared disk replaces. A disk belongs to one process, so it does not replace an
/// identical volume that other processes need too.
pub(crate) fn drop_covered_volumes(found: &mut Detected) {
    let is_shared = (found.processes.iter()).any(|process| process.settings.disk.is_none());
    for Process { settings, .. } in &mut found.processes {
        let mut listed = found.volumes.iter().filter(|volume| volume.is_enabled);
        if is_shared && listed.any(|volume| settings.disk.as_ref() == Some(&volume.path)) {
            settings.disk = None;
        }
    }
    for Process { settings, .. } in &found.processes {
        let Some(disk) = &settings.disk else { continue };
        let is_database = |value: &String| {
            is_database_file(Path::new(value.split('?').next().unwrap_or_default()))
        };
        let has_database = settings.paths_on_disk().any(|(_, path)| is_database(path));
        found.volumes.retain(|volume| {
            !(overlap(&volume.path, disk) || (has_database && volume.name == "sqlite"))
        });
        // The application is known to keep its data on the disk.
        if found.volumes.iter().all(|volume| !volume.holds_database()) {
            found.sqlite = None;
        }
    }
}

/// Keeps the data of a deployed workload where it is. The workload neither loses its disk when the platform's file is
/// deleted, nor gets an empty one in place of its files. `deployed` returns the workload that runs a process.
pub(crate) fn keep_disks<'d>(
    found: &mut Detected,
    deployed: impl Fn(&Process) -> Option<&'d WorkloadSpec>,
) {
    for process in &mut found.processes {
        let Some(spec) = deployed(process) else {
            continue;
        };
        let name = process.disk_name();
        let mut mounts = spec.placement.mounts.iter();
        let mount = mounts.find(|mount| mount.volume.as_str() == name);
        let settings = &mut process.settings;
        match (mount, settings.disk.clone()) {
            (Some(mount), None) => {
                settings.disk = Some(mount.path.clone());
                for (name, value) in &spec.env {
                    if spec.runtime.env_defaults.contains(name) && is_on(&mount.path, value) {
                        settings.set_default(name, value);
                    }
                }
            }
            (None, Some(path)) => {
                let on_disk =
                    |value: &Variable| matches!(value, Variable::Text(text) if is_on(&path, text));
                settings.defaults.retain(|_, value| !on_disk(value));
                settings.disk = None;
                found.notes.push(format!(
                    "the volume at {path} is not added, because the service was first deployed without it: add it to `volumes` in optimus.toml"
                ));
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }
}

/// Adds a process's settings to its section of the project file. `main` is the name of the first workload.
pub(crate) fn write_settings(text: &mut String, found: &Detected, process: &Process, main: &str) {
    let settings = &process.settings;
    let mut add = |key: &str, value: &str| _ = writeln!(text, "{key} = {}", quoted(value));
    for (key, value) in &settings.image_build {
        add(key, value);
    }
    if let Some(path) = &settings.health_path {
        add("health", path);
    }
    if let Some(cron) = &settings.schedule {
        add("schedule", cron);
    }
    let first = &found.processes[0];
    let has_address = first.port != crate::Port::None && !first.settings.is_private;
    let from_app_json = found.app.defaults();
    for (name, variable) in &settings.defaults {
        let value = match variable {
            _ if from_app_json.contains_key(name) => continue,
            Variable::Text(value) => value.clone(),
            _ if !has_address => continue,
            Variable::PublicUrl => format!("{{{{ services.{main}.public_url }}}}"),
            Variable::PublicHost => format!("{{{{ services.{main}.public_host }}}}"),
        };
        add(&format!("env_defaults.{name}"), &value);
    }
    if settings.is_private && process.port != crate::Port::None {
        text.push_str("ingress.default_url = false  # it was not public before\n");
    }
}
