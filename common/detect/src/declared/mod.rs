//! The settings that a repository declares for another platform, in `render.yaml`, `fly.toml`, `railway.toml` or `railway.json`.
//!
//! Each reader fills one [`Declaration`], and removes from its document what it takes. What remains is reported as
//! unused, so a setting that no reader knows is never dropped silently.

mod apply;
mod build_command;
mod document;
mod fly;
mod railway;
mod render;
mod settings;
#[cfg(test)]
mod tests;

use optimus_common::Name;
use optimus_common::spec::processes::WEB_PROCESS;
use optimus_common::spec::{CronSchedule, Schedule, is_plain_path, parse_line};
use serde_json::Value;

pub use self::settings::Settings;
use self::settings::Variable;
pub(crate) use self::settings::{drop_covered_volumes, keep_disks, write_settings};
use crate::needs::{DatabaseNeed, KEY_LENGTH, Needs};
use crate::tree::SourceTree;
use crate::{DetectError, variables};

type Reader = fn(&mut Value, &mut Declaration) -> Result<(), String>;

/// The files in order of precedence. Earlier formats can describe more of an application.
const FILES: [(&str, Reader); 4] = [
    ("render.yaml", render::read),
    ("fly.toml", fly::read),
    ("railway.toml", railway::read),
    ("railway.json", railway::read),
];
/// Maximum number of workloads in a file.
const WORKLOADS_MAX: usize = 50;
/// The domains under which the platforms publish applications.
const PLATFORM_DOMAINS: [&str; 3] = [".fly.dev", ".onrender.com", ".railway.app"];

/// An application as another platform runs it. It is empty if the repository has no such file.
#[derive(Debug, Default)]
pub(crate) struct Declaration {
    file: &'static str,
    /// The application's directory on the platform, unless a Dockerfile sets another.
    root: &'static str,
    /// The language, if the platform builds it without a Dockerfile.
    pub language: Option<&'static str>,
    /// The path of the Dockerfile, if the file names one that exists.
    pub dockerfile: Option<String>,
    /// The lines of the project file that configure an image's build, as keys and values.
    image_settings: Vec<(String, String)>,
    /// The runtimes and their versions.
    versions: Vec<(&'static str, String)>,
    build_command: Option<String>,
    release: Option<String>,
    /// The workloads, the main one first.
    workloads: Vec<Workload>,
    pub needs: Needs,
    /// The settings that have no effect here.
    unused: Vec<String>,
}

#[derive(Debug, Default)]
struct Workload {
    name: String,
    /// The command line. Without one, the detected command or that of the image applies.
    run: Option<String>,
    /// Whether it listens on a port, if the file says so.
    listens: Option<bool>,
    /// The port that it listens on at the platform.
    port: Option<u16>,
    settings: Settings,
}

impl Declaration {
    /// Reads the first of [`FILES`] that exists.
    pub fn read(tree: &SourceTree<'_>) -> Result<Declaration, DetectError> {
        let mut present = FILES.iter().filter(|(file, _)| tree.has(file));
        let Some(&(file, reader)) = present.next() else {
            return Ok(Declaration::default());
        };
        let mut declared = Declaration {
            file,
            root: "/app",
            ..Declaration::default()
        };
        let text = tree.text(file).unwrap_or_default();
        document::parse(file, &text)
            .and_then(|mut document| reader(&mut document, &mut declared))
            .and_then(|()| declared.check())
            .map_err(|cause| {
                DetectError::new(
                    format!("cannot read {file}: {cause}"),
                    "correct the file, or delete it if it is no longer used",
                )
            })?;
        declared.name_workloads();
        if let Some(path) = declared.dockerfile.take() {
            let path = path.trim_start_matches("./").trim_start_matches('/');
            match is_plain_path(path) && !path.contains("..") && tree.has(path) {
                true => declared.dockerfile = Some(path.to_owned()),
                false => declared.skip(format!("{path} (not found)")),
            }
        }
        for (other, _) in present {
            declared.skip(format!("all of {other}"));
        }
        Ok(declared)
    }

    /// Refuses the values that the project file could not hold.
    fn check(&self) -> Result<(), String> {
        if self.workloads.len() > WORKLOADS_MAX {
            return Err(format!("it has more than {WORKLOADS_MAX} processes"));
        }
        let commands = self.workloads.iter().filter_map(|one| one.run.as_ref());
        for command in commands.chain(&self.release) {
            parse_line(command).map_err(|why| format!("{why}: {command:?}"))?;
        }
        for Workload { settings, .. } in &self.workloads {
            if let Some(cron) = &settings.schedule {
                CronSchedule::parse(&Schedule::from_cron(cron))
                    .map_err(|why| format!("the schedule {cron:?} is invalid: {why}"))?;
            }
            let is_valid = |path: &&String| is_plain_path(path) && path.starts_with('/');
            if let Some(path) = settings.disk.as_ref().filter(|path| !is_valid(path)) {
                return Err(format!(
                    "the mount path {path:?} must start with /, and have only letters, digits and . _ - /"
                ));
            }
        }
        Ok(())
    }

    /// Gives each workload a valid name of its own. The main one is the web process, unless it is known to be none.
    fn name_workloads(&mut self) {
        let mut taken: Vec<String> = Vec::new();
        for (position, workload) in self.workloads.iter_mut().enumerate() {
            let written = workload.name.to_ascii_lowercase();
            let name = written.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
            workload.name = if position == 0 && workload.listens != Some(false) {
                WEB_PROCESS.to_owned()
            } else if Name::new(name.as_str()).is_err() || taken.contains(&name) {
                format!("process-{}", position + 1)
            } else {
                name
            };
            taken.push(workload.name.clone());
        }
    }

    fn skip(&mut self, what: impl Into<String>) {
        let what = what.into();
        if !self.unused.contains(&what) {
            self.unused.push(what);
        }
    }

    /// Reports what a reader has left in `table`, except the `ignored` keys, which only concern the platform.
    fn skip_rest(&mut self, prefix: &str, table: &Value, ignored: &str) {
        for key in document::remaining_keys(table, ignored) {
            self.skip(format!("{prefix}{key}"));
        }
    }

    /// Takes a variable with a literal value. `own_host` is the application's host name at the platform.
    fn take_value(&mut self, workload: &mut Workload, name: &str, value: &str, own_host: &str) {
        let because = format!("{} sets {name}", self.file);
        if name == "PORT" {
            workload.port = workload.port.or(variables::port(value));
        } else if !variables::is_valid(name) || value.contains("{{") {
            self.skip(name);
        } else if let Some(engine) = variables::database_engine(value) {
            // The URL is that of the old database, which a trial deploy must not migrate.
            let url = variables::database_url(value);
            self.needs
                .database(DatabaseNeed::new(engine, &[(name, &url)], because));
        } else if variables::is_secret_key(name) {
            self.needs.secret_key(name, KEY_LENGTH, because);
        } else if let Some(variable) = Self::variable(value, own_host) {
            workload.settings.defaults.insert(name.to_owned(), variable);
        } else {
            self.skip(format!("{name} (the old address)"));
        }
    }

    /// Returns `None` for a value with an address at the platform that has no equivalent here.
    fn variable(value: &str, own_host: &str) -> Option<Variable> {
        let url = value.strip_prefix("https://");
        if value == own_host {
            Some(Variable::PublicHost)
        } else if url.is_some_and(|rest| rest.trim_end_matches('/') == own_host) {
            Some(Variable::PublicUrl)
        } else if PLATFORM_DOMAINS.iter().any(|domain| value.contains(domain)) {
            None
        } else {
            Some(Variable::Text(value.to_owned()))
        }
    }
}

/// Returns a health check's path as the project file needs it, or `None` if it is not a path.
fn health_path(path: &str) -> Option<String> {
    let is_path = path.chars().all(|c| c.is_ascii_graphic()) && !path.contains("://");
    is_path.then(|| format!("/{}", path.trim_start_matches('/')))
}
