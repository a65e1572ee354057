//! Detects a source directory's language and how to build and start it.
//!
//! Detection is a pure function of a [`Listing`]: a directory gives the same result everywhere, and nothing is
//! executed. Only the root decides, because a manifest further down belongs to something else. Each language has one
//! file here, which recognizes the directory and fills in a [`Draft`]. Every decision records the file it is based on
//! and the line that overrides it, because users cannot correct a choice that they cannot trace.
//!
//! A Procfile decides what is started, whatever the language, and next a file for another platform (see `declared`).
//! The precedence of the languages is: a Dockerfile (where containers run), Go, Rust, Java, .NET, Python, Ruby, PHP,
//! Deno, Node.js or Bun, a static site, `start.sh`. Beside another language's manifest, `package.json` only contributes
//! build steps.
//!
//! [`jar`] runs later, as a step of a Java build, and picks the jar to start.

mod app_json;
mod complete;
mod compose;
mod connections;
mod databases;
mod declared;
mod deno;
mod docker;
mod dockerfile;
mod dotnet;
mod env_example;
mod env_reads;
mod existing;
mod explain;
mod fetch;
mod final_stage;
mod first_deploy;
#[cfg(test)]
mod fixture;
mod go;
mod heroku;
mod ignored_data;
pub mod jar;
mod java;
mod kept_dirs;
mod laravel;
mod needs;
mod no_project;
mod node;
mod notes;
mod paths;
mod php;
mod php_extensions;
mod php_needs;
mod php_server;
mod ports;
mod prisma;
pub mod private_files;
mod procfile;
mod project_toml;
mod python;
mod quoting;
mod ruby;
mod runtimes;
mod rust;
mod service_names;
mod site;
mod sqlite;
#[cfg(test)]
mod tests;
mod tree;
mod unsupported;
mod variables;
mod versions;
mod volumes;
mod wordpress;
pub mod yaml;

use std::collections::BTreeMap;

use optimus_common::Span;
use optimus_common::spec::build::{AtRun, BuildPlan, Cache, CacheLocation, Step, Tool};
use optimus_common::spec::processes::SOURCE_VERSION;
use optimus_common::spec::{BuildSource, CommandLine};
use serde::Serialize;

pub use app_json::AppManifest;
pub use complete::{complete, complete_project, depends_on_deployed};
pub use databases::DatabaseProposal;
use declared::Declaration;
pub use declared::Settings;
pub use dockerfile::{ImageFiles, detect_declared, image_files};
pub use explain::explain;
pub use first_deploy::{FirstDeploy, SetVariables};
pub use heroku::Heroku;
pub use ports::Port;
pub use project_toml::project_file;
pub use service_names::DeployedWorkloads;
use tree::SourceTree;
pub use tree::{Directory, Entry, Listing};
pub use volumes::VolumeProposal;

/// Memory for frameworks that exceed the default request of 128M on their first page.
const FRAMEWORK_MEMORY: &str = "192M..512M";

/// Inputs to detection besides the directory.
#[derive(Debug, Clone)]
pub struct Options {
    /// One of [`LANGUAGES`], to override the detected language.
    pub language: Option<String>,
    /// Whether any node runs containers. If none does, a Dockerfile is ignored.
    pub containers: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            language: None,
            containers: true,
        }
    }
}

/// The result of detection.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Detected {
    /// A description, such as `Python with Flask`.
    pub title: String,
    /// The language that was explicitly chosen, if any.
    #[serde(skip)]
    pub asked: Option<String>,
    pub build: BuildPlan,
    /// The processes to start, the one that serves requests first. Never empty.
    pub processes: Vec<Process>,
    /// Environment variables for all processes.
    pub env: BTreeMap<String, String>,
    /// Runs once per deployment, before the first new replica.
    pub release_command: Option<String>,
    /// Memory per replica if the default is too little, such as `256M..512M`.
    pub memory: Option<&'static str>,
    /// Each decision and its evidence.
    pub decisions: Vec<Decision>,
    /// Things that the user should know and may want to change.
    pub notes: Vec<String>,
    /// The databases that the application is connected to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub databases: Vec<DatabaseProposal>,
    /// The databases and variables that the application reads.
    #[serde(skip)]
    pub(crate) needs: needs::Needs,
    /// The secrets to generate or to ask for, and the plan of a first deploy.
    #[serde(skip)]
    pub first_deploy: FirstDeploy,
    /// The volumes for what the application writes into its own directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeProposal>,
    /// The directory of uploads that is public at each URL prefix. Its path has the same form as those of the volumes.
    #[serde(skip)]
    pub public_uploads: BTreeMap<String, String>,
    /// The evidence that the application can use SQLite.
    #[serde(skip)]
    pub sqlite: Option<String>,
    /// Heroku's build hooks that the source has.
    #[serde(skip)]
    pub hooks: Vec<&'static str>,
    /// Set if the processes get Heroku's variables.
    #[serde(skip)]
    pub heroku: Option<Heroku>,
    /// The settings of Heroku's `app.json`.
    #[serde(skip)]
    pub app: AppManifest,
    /// Whether the project runs in an image from [`image_files`], whose commands expect an init process.
    #[serde(skip)]
    pub is_generated_image: bool,
}

/// A process to start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Process {
    /// The name of its service. `None` stands for the application's name.
    pub name: Option<String>,
    #[serde(skip)]
    pub procfile_name: Option<String>,
    /// The command line, as a user would write it. `None` uses the image's command.
    pub run: Option<String>,
    pub port: Port,
    /// The port inside a container that ignores `$PORT`.
    pub inner_port: Option<u16>,
    pub health: Option<Health>,
    #[serde(skip)]
    pub settings: Settings,
}

/// A process's health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Health {
    /// An HTTP request for this path must succeed.
    Path(&'static str),
    /// This command must succeed inside the replica.
    Command {
        command: CommandLine,
        interval: Span,
        timeout: Span,
    },
}

/// One choice that detection made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Decision {
    /// The subject, such as `start`, `python` or `install`.
    pub what: String,
    pub value: String,
    /// The evidence, such as `app.py`.
    pub because: String,
    /// The line of `optimus.toml` that overrides the choice.
    pub change: Option<String>,
}

/// The reason detection failed, and how to fix it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct DetectError {
    pub message: String,
    pub hint: String,
    /// Whether the directory is empty or holds no project, as opposed to a broken one.
    pub nothing: bool,
}

impl DetectError {
    fn new(message: impl Into<String>, hint: impl Into<String>) -> Self {
        DetectError {
            message: message.into(),
            hint: hint.into(),
            nothing: false,
        }
    }
}

/// A supported language: its `build.language` value, a detector that returns the identifying file, and its planner.
struct Language {
    id: &'static str,
    name: &'static str,
    marker_file: fn(&SourceTree<'_>) -> Option<String>,
    plan: fn(&SourceTree<'_>, &mut Draft) -> Result<(), DetectError>,
}

/// The languages in order of precedence.
const DETECTORS: [Language; 12] = [
    Language {
        id: "docker",
        name: "a Dockerfile",
        marker_file: docker::marker_file,
        plan: docker::plan,
    },
    Language {
        id: "go",
        name: "Go",
        marker_file: go::marker_file,
        plan: go::plan,
    },
    Language {
        id: "rust",
        name: "Rust",
        marker_file: rust::marker_file,
        plan: rust::plan,
    },
    Language {
        id: "java",
        name: "Java",
        marker_file: java::marker_file,
        plan: java::plan,
    },
    Language {
        id: "dotnet",
        name: ".NET",
        marker_file: dotnet::marker_file,
        plan: dotnet::plan,
    },
    Language {
        id: "python",
        name: "Python",
        marker_file: python::marker_file,
        plan: python::plan,
    },
    Language {
        id: "ruby",
        name: "Ruby",
        marker_file: ruby::marker_file,
        plan: ruby::plan,
    },
    Language {
        id: "php",
        name: "PHP",
        marker_file: php::marker_file,
        plan: php::plan,
    },
    Language {
        id: "deno",
        name: "Deno",
        marker_file: deno::marker_file,
        plan: deno::plan,
    },
    Language {
        id: "node",
        name: "Node.js",
        marker_file: node::marker_file,
        plan: node::plan,
    },
    Language {
        id: "static",
        name: "a static site",
        marker_file: site::marker_file,
        plan: site::plan,
    },
    Language {
        id: "shell",
        name: "start.sh",
        marker_file: site::shell_marker_file,
        plan: site::plan_shell,
    },
];

/// The valid values of `build.language`.
pub const LANGUAGES: [&str; 12] = {
    let mut words = [""; 12];
    let mut n = 0;
    while n < words.len() {
        words[n] = DETECTORS[n].id;
        n += 1;
    }
    words
};

/// A language's plan for a directory, before the Procfile replaces its start command.
#[derive(Debug, Default)]
struct Draft {
    /// A description, such as `Python with Flask`.
    title: String,
    build: BuildPlan,
    start: Option<Start>,
    /// A language may adapt the Procfile's commands to its build.
    procfile: Option<procfile::Procfile>,
    /// The error to report if neither `start` nor a Procfile gives a command.
    no_start: Option<DetectError>,
    env: BTreeMap<String, String>,
    release: Option<(String, String)>,
    memory: Option<&'static str>,
    decisions: Vec<Decision>,
    notes: Vec<String>,
    hooks: Vec<&'static str>,
    needs: needs::Needs,
}

/// The process to start, and the evidence for it.
#[derive(Debug, Default)]
struct Start {
    process: Process,
    because: String,
    port_because: String,
}

impl Draft {
    /// Adds a build step.
    fn step(&mut self, name: &str, because: &str, argv: &[&str]) {
        self.cached_step(None, name, because, argv);
    }

    fn cached_step(&mut self, cache: Option<&str>, name: &str, because: &str, argv: &[&str]) {
        let run = CommandLine::Argv(argv.iter().map(|word| (*word).to_owned()).collect());
        let value = quoting::command_line(&run);
        self.build.steps.push(Step {
            name: name.into(),
            run,
            fills: cache.map(str::to_owned),
        });
        self.decisions.push(Decision {
            what: name.into(),
            value,
            because: because.into(),
            change: None,
        });
    }

    /// Records that the source has one of Heroku's hooks.
    fn found_hook(&mut self, name: &'static str) {
        if !self.hooks.contains(&name) {
            self.hooks.push(name);
        }
    }

    fn tool(&mut self, name: &str, version: Option<String>, because: &str, at_run: AtRun) {
        self.build.tools.push(Tool {
            name: name.into(),
            version,
            why: because.into(),
            at_run,
        });
    }

    /// Adds a cache below the build's home or, for a path such as `./target`, below the source.
    fn cache(&mut self, name: &str, at: &str) {
        let at = at.strip_prefix("./").map_or_else(
            || CacheLocation::Home(at.into()),
            |at| CacheLocation::Source(at.into()),
        );
        self.build.caches.push(Cache {
            name: name.into(),
            at,
            key: vec![],
        });
    }

    /// Adds a cache of installed dependencies that is valid only for the exact contents of the `key` files.
    fn keyed_cache(&mut self, name: &str, at: &str, key: Vec<String>) {
        self.build.caches.push(Cache {
            name: name.into(),
            at: CacheLocation::Source(at.into()),
            key,
        });
    }

    fn build_env(&mut self, pairs: &[(&str, &str)]) {
        self.build.env.extend(
            pairs
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
        );
    }

    fn run_env(&mut self, pairs: &[(&str, &str)]) {
        self.env.extend(
            pairs
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned())),
        );
    }

    /// Returns the commands that will run: those of the Procfile, or else the language's start command.
    fn commands(&self) -> Vec<String> {
        match &self.procfile {
            Some(procfile) => procfile.commands().cloned().collect(),
            None => self
                .start
                .iter()
                .filter_map(|start| start.process.run.clone())
                .collect(),
        }
    }

    /// Replaces the beginning of each Procfile command that matches the regular expression `program`. `${0}` in
    /// `replacement` stands for the match.
    fn rewrite_procfile(&mut self, program: &str, replacement: &str) {
        if let Some(procfile) = &mut self.procfile {
            procfile.rewrite(program, replacement);
        }
    }

    /// Requires the runtimes that the steps and the commands call.
    fn require_runtimes(&mut self) {
        // Outside a virtual environment, most hosts have only `python3`.
        if !self.build.path.iter().any(|dir| dir == python::VENV_BIN) {
            self.rewrite_procfile("python", "python3");
        }
        runtimes::require_for_steps(&mut self.build);
        let caller = match &self.procfile {
            Some(one) if one.file == procfile::FILE => "the Procfile",
            _ => "the start command",
        };
        for command in self.commands() {
            runtimes::require(&mut self.build.tools, &command, caller, AtRun::Any);
        }
    }

    /// Sets a start command that serves requests on `$PORT`.
    fn set_web_start(&mut self, run: impl Into<String>, because: impl Into<String>) {
        self.set_start(run, because, Port::Given, "the port is passed in $PORT");
    }

    fn set_start(
        &mut self,
        run: impl Into<String>,
        because: impl Into<String>,
        port: Port,
        port_because: impl Into<String>,
    ) {
        let process = Process {
            run: Some(run.into()),
            port,
            ..Process::default()
        };
        self.start = Some(Start {
            process,
            because: because.into(),
            port_because: port_because.into(),
        });
    }
}

/// Whether a command line contains `word` as a whole word.
fn mentions(command: &str, word: &str) -> bool {
    command
        .split(|c: char| c.is_whitespace() || ";&|()=\"'".contains(c))
        .any(|part| part == word)
}

/// Infers a program's port from `source`, with an explanation that names `file`.
fn port_of(file: &str, source: &str) -> (Port, String) {
    match ports::infer(source) {
        Port::Given => (Port::Given, format!("{file} reads $PORT")),
        Port::Fixed(port) => (
            Port::Fixed(port),
            format!(
                "{file} listens on {port} and ignores $PORT, so only one replica fits on a node"
            ),
        ),
        Port::None => (Port::None, format!("no port found in {file}")),
    }
}

/// Detects the project in a directory.
///
/// # Errors
/// Fails if the directory holds no project or an incomplete one. The error says what is wrong and how to fix it.
pub fn detect(listing: &dyn Listing, options: &Options) -> Result<Detected, DetectError> {
    detect_checked(listing, options, true)
}

/// Detects the build of a workload in a project file. The file has its own `run`, so no start command is needed.
///
/// # Errors
/// As [`detect`]. A user's own steps can do without detection, so the caller may then ignore the error.
pub fn detect_build(
    listing: &dyn Listing,
    options: &Options,
    source: &BuildSource,
) -> Result<Detected, DetectError> {
    // Own steps are not bound to the tools of a project that is only partly understood.
    let found = detect_checked(listing, options, source.has_explicit_steps());
    // A script may need only the programs that the file lists.
    let lists_tools = source.explicit_fields.iter().any(|field| field == "tools");
    match found {
        Err(error) if error.nothing && lists_tools => undetected(),
        found => found,
    }
}

/// Returns the result for a directory that only its project file describes.
fn undetected() -> Result<Detected, DetectError> {
    finish(Draft {
        title: "an application".into(),
        start: Some(Start::default()),
        ..Draft::default()
    })
}

fn detect_checked(
    listing: &dyn Listing,
    options: &Options,
    needs_start: bool,
) -> Result<Detected, DetectError> {
    let tree = SourceTree::new(listing);
    let found = detect_in(&tree, options, needs_start);
    match tree.fault() {
        Some(fault) => Err(DetectError::new(
            fault,
            "make it readable, or write an optimus.toml with `run` and `build`",
        )),
        // A manifest that only a proposal needs may be unreadable.
        None => found.map(|mut found| {
            prisma::set_sqlite_url(&tree, &mut found);
            python::add_needs(&tree, &mut found);
            php_needs::add(&tree, &mut found);
            let variables = first_deploy::read_variables(&tree, &found);
            databases::require_mongodb_url(&tree, &mut found, &variables);
            env_example::add_needs(&tree, &mut found);
            found.databases = databases::propose(&tree, &found, &variables);
            found.app = AppManifest::read(&tree, &mut found.databases);
            ruby::add_build_variables(&tree, &mut found);
            databases::add_celery_broker(&tree, &mut found);
            found.drop_configured_databases();
            let notes = databases::python_notes(&tree, &found);
            found.notes.extend(notes);
            volumes::propose(&tree, &mut found);
            kept_dirs::propose(&tree, &mut found);
            declared::drop_covered_volumes(&mut found);
            found.propose_secrets(&variables);
            found.heroku = Heroku::detect(&tree, &mut found);
            if found.heroku.is_some() && found.build.dockerfile.is_none() {
                found.build.env.insert(SOURCE_VERSION.into(), String::new());
            }
            found
        }),
    }
}

fn detect_in(
    tree: &SourceTree<'_>,
    options: &Options,
    needs_start: bool,
) -> Result<Detected, DetectError> {
    let mut procfile = procfile::read(tree)?;
    // Heroku's buildpacks supply a web process for a Procfile that has only `release:`.
    let release = procfile
        .take_if(|procfile| procfile.processes.is_empty())
        .and_then(|procfile| procfile.release);
    let mut declared = match Declaration::read(tree) {
        // A project file has replaced the commands and the settings.
        Err(_) if !needs_start => Declaration::default(),
        read => read?,
    };
    let asked = match &options.language {
        None => None,
        Some(id_text) => Some(
            DETECTORS
                .iter()
                .find(|kind| kind.id == id_text)
                .ok_or_else(|| {
                    DetectError::new(
                        format!("unknown language `{}`", id_text.escape_debug()),
                        format!("valid values: {}", LANGUAGES.join(", ")),
                    )
                })?,
        ),
    };
    let candidates: Vec<(&Language, String)> = DETECTORS
        .iter()
        .filter_map(|kind| {
            let named = declared.dockerfile.clone().filter(|_| kind.id == "docker");
            Some((kind, named.or_else(|| (kind.marker_file)(tree))?))
        })
        .collect();
    let declared_language = (declared.language)
        .filter(|id| candidates.iter().any(|(kind, _)| kind.id == *id))
        .filter(|_| !docker::is_generated(tree));
    // With a Procfile, the Dockerfile is used only if no language can build the project. For Ruby, PHP and Deno it is
    // preferred, because such projects often need system packages.
    let no_buildable_language = candidates.iter().all(|(kind, _)| {
        matches!(
            kind.id,
            "docker" | "ruby" | "php" | "deno" | "static" | "shell"
        )
    });
    let is_eligible = |kind: &Language| {
        if let Some(id) = declared_language {
            return kind.id == id;
        }
        kind.id != "docker"
            || (options.containers
                && (procfile.is_none() || no_buildable_language || docker::is_generated(tree)))
    };
    let chosen = match asked {
        Some(kind) => Some((
            kind,
            candidates
                .iter()
                .find(|(k, _)| k.id == kind.id)
                .map_or("build.language".into(), |(_, f)| f.clone()),
        )),
        None => candidates
            .iter()
            .find(|(kind, _)| is_eligible(kind))
            .map(|(kind, file)| (*kind, file.clone())),
    };
    // Python may be just a few scripts. Every other language needs its marker file.
    if let Some(kind) = asked.filter(|kind| {
        kind.id != "python" && !candidates.iter().any(|(known, _)| known.id == kind.id)
    }) {
        let found = candidates
            .first()
            .map_or("no known project type".to_owned(), |(known, file)| {
                format!("{} ({file})", known.name)
            });
        return Err(DetectError::new(
            format!(
                "the root directory has no files that indicate {}",
                kind.name
            ),
            format!("found {found}"),
        ));
    }
    // The project's own image may have the programs of a buildpack.
    let is_image = chosen.as_ref().is_some_and(|(kind, _)| kind.id == "docker");
    if let Some(procfile) = &mut procfile
        && (!is_image || docker::is_generated(tree))
    {
        procfile.drop_buildpack_wrappers(tree);
    }
    let mut draft = Draft {
        procfile,
        ..Draft::default()
    };
    match &chosen {
        Some((kind, because)) => {
            let others: Vec<&str> = candidates
                .iter()
                .filter(|(k, _)| k.id != kind.id)
                .map(|(k, _)| k.id)
                .collect();
            draft.title = kind.name.to_owned();
            draft.build.language = Some(kind.id.to_owned());
            draft.decisions.push(Decision {
                what: "language".into(),
                value: kind.id.into(),
                because: because.clone(),
                change: others
                    .first()
                    .map(|other| format!("build = {{ language = \"{other}\" }}")),
            });
            if let Some((_, file)) = candidates
                .iter()
                .find(|(k, _)| k.id == "docker" && kind.id != "docker")
            {
                let why = if !options.containers {
                    "no node can run containers"
                } else if asked.is_some() {
                    "another language was chosen"
                } else if declared_language.is_some() {
                    "render.yaml builds without it"
                } else {
                    "the Procfile defines the start commands"
                };
                draft.notes.push(format!("{file} is not used: {why}"));
            }
            declared.prepare(tree, &mut draft);
            // Ruby and PHP build their assets after their own dependencies, which the assets may import.
            if matches!(kind.id, "go" | "rust" | "java" | "dotnet" | "python") {
                node::plan_asset_build(tree, &mut draft)?;
            }
            (kind.plan)(tree, &mut draft)?;
        }
        None if draft.procfile.is_some() => {
            draft.title = "a Procfile application".into();
            declared.prepare(tree, &mut draft);
        }
        None => return Err(no_project::error(tree)),
    }
    declared.plan(&mut draft);
    prisma::plan(tree, &mut draft);
    if let Some(line) = release {
        draft.release = Some((line, "Procfile".into()));
    }
    ruby::add_needs(tree, &mut draft);
    if !needs_start {
        draft.start.get_or_insert_default();
    } else if asked.is_none() {
        unsupported::check(tree, &mut draft)?;
    }
    if draft.build.dockerfile.is_none() {
        draft.require_runtimes();
    }
    notes::add(tree, &mut draft);
    if matches!(draft.build.language.as_deref(), Some("node" | "docker"))
        && !draft
            .commands()
            .iter()
            .any(|run| site::is_static_server(run))
    {
        node::add_needs(tree, &mut draft.needs);
    }
    declared.set_start(&mut draft);
    let mut found = finish(draft)?;
    declared.finish(&mut found);
    // An ignored Dockerfile would be chosen next time, unless the project file pins the language.
    let dockerfile_ignored =
        !options.containers && candidates.iter().any(|(kind, _)| kind.id == "docker");
    let asked = options
        .language
        .clone()
        .or_else(|| found.build.language.clone().filter(|_| dockerfile_ignored));
    Ok(Detected { asked, ..found })
}

/// Merges the language's draft with the Procfile.
fn finish(mut draft: Draft) -> Result<Detected, DetectError> {
    let mut processes = Vec::new();
    let language_start = draft.start.take();
    if let Some(procfile) = draft.procfile.take() {
        draft.notes.extend(procfile.notes);
        if let Some(line) = procfile.release {
            draft.release = Some((line, "Procfile".into()));
        }
        for (name, run) in procfile.processes {
            // The `web` process is the one that serves requests.
            let port = if name == "web" {
                Port::Given
            } else {
                ports::infer(&run)
            };
            let port = if matches!(port, Port::Fixed(_)) {
                Port::None
            } else {
                port
            };
            let because = if name == "web" {
                "it is the web process"
            } else {
                "only the web process gets a port"
            };
            let change = Some(format!("run = {}", quoting::quoted(&run)));
            draft.decisions.push(Decision {
                what: name.clone(),
                value: run.clone(),
                because: "Procfile".into(),
                change,
            });
            if name == "web" {
                draft.decisions.push(explain::port(port, because));
            }
            // A container that ignores $PORT listens on the port that its image exposes.
            let inside = language_start
                .as_ref()
                .and_then(|start| start.process.inner_port)
                .filter(|_| name == "web" && !run.contains("$PORT"));
            processes.push(Process {
                procfile_name: Some(name.clone()),
                name: Some(name),
                run: Some(run),
                port,
                inner_port: inside,
                ..Process::default()
            });
        }
        if let [one] = processes.as_mut_slice() {
            one.name = None;
        }
    } else if let Some(start) = language_start {
        let Start {
            process,
            because,
            port_because,
        } = start;
        let (value, change) = match &process.run {
            Some(run) => (run.clone(), format!("run = {}", quoting::quoted(run))),
            None => (
                "the image's default command".into(),
                "run = \"COMMAND\"".into(),
            ),
        };
        draft.decisions.push(Decision {
            what: "start".into(),
            value,
            because,
            change: Some(change),
        });
        draft
            .decisions
            .push(explain::port(process.port, &port_because));
        processes.push(process);
    } else {
        let missing = || {
            DetectError::new(
                format!("detected {}, but found no start command", draft.title),
                START_HINT,
            )
        };
        return Err(draft.no_start.unwrap_or_else(missing));
    }
    if let Some(health) = &processes[0].health {
        let (value, because) = match health {
            Health::Path(path) => ((*path).to_owned(), "the framework's health endpoint"),
            Health::Command { command, .. } => {
                (quoting::command_line(command), "the image's HEALTHCHECK")
            }
        };
        draft.decisions.push(Decision {
            what: "health".into(),
            value,
            because: because.into(),
            change: Some("health = \"tcp\"".into()),
        });
    }
    let Draft {
        title,
        build,
        start: _,
        procfile: _,
        no_start: _,
        env,
        release,
        memory,
        mut decisions,
        notes,
        hooks,
        needs,
    } = draft;
    if let Some((line, because)) = &release {
        let change = Some(format!("release_command = {}", quoting::quoted(line)));
        decisions.push(Decision {
            what: "release".into(),
            value: line.clone(),
            because: because.clone(),
            change,
        });
    }
    if let Some(memory) = memory {
        let change = Some(format!("memory = \"{memory}\""));
        decisions.push(Decision {
            what: "memory".into(),
            value: memory.into(),
            because: "the runtime needs more than the default".into(),
            change,
        });
    }
    let release_command = release.map(|(line, _)| line);
    let mut found = Detected {
        title,
        asked: None,
        build,
        processes,
        env,
        release_command,
        memory,
        decisions,
        notes,
        databases: vec![],
        needs,
        first_deploy: FirstDeploy::default(),
        volumes: vec![],
        public_uploads: BTreeMap::new(),
        sqlite: None,
        hooks,
        heroku: None,
        app: AppManifest::default(),
        is_generated_image: false,
    };
    found.decisions = explain::in_order(&found);
    Ok(found)
}

const START_HINT: &str =
    "add a Procfile with a line `web: COMMAND`, or an optimus.toml with `run = \"COMMAND\"`";
