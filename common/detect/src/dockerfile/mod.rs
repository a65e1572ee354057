//! Translates a detection result into a Dockerfile, for projects that need more than a node can download.
//!
//! The file has a `base` stage with what the application needs at run time, a `build` stage that runs the plan's steps
//! in `/app`, and a last stage that adds `/app` to `base`. Unless the build has secrets, it uses only instructions that
//! Docker's classic builder knows.

mod images;
mod servers;
mod steps;

use std::collections::BTreeSet;
use std::path::Path;

use optimus_common::Name;
use optimus_common::spec::build::toolchains::{PHP_EXTENSIONS_VARIABLE, is_program};
use optimus_common::spec::build::{AtRun, BuildPlan, Tool};
use optimus_common::spec::processes::SOURCE_VERSION;
use optimus_common::spec::{CommandLine, Driver, ParsedProject, WorkloadSpec, parse_line};

use self::images::{Addition, PLAIN, RUNTIMES, Runtime};
use self::servers::Site;
use super::docker::HEADER;
use super::tree::{Listing, SourceTree};
use super::{
    DetectError, Detected, FRAMEWORK_MEMORY, Options, Port, Process, complete, php_server, quoting,
    runtimes,
};

/// The port of an application that reads `$PORT`.
const PORT: u16 = 8080;
/// Libraries that download a browser into the build stage's home directory, unless their variable names another.
const DOWNLOADS: [(&str, &str); 2] = [
    ("playwright", "PLAYWRIGHT_BROWSERS_PATH"),
    ("puppeteer", "PUPPETEER_CACHE_DIR"),
];
/// What no image contains. The build creates its own dependencies.
const IGNORED: &str = "\
# Secrets
**/.env
**/.env.*
**/*.env
**/.envrc
**/*.key
**/id_rsa
**/id_ed25519
.aws
.netrc
.ssh

# Local state
.git
.dockerignore
Dockerfile
optimus.toml
.build-tools
.bundle
.venv
venv
**/__pycache__
**/node_modules
";

/// The files that build a project as an image.
#[derive(Debug, Clone, PartialEq)]
pub struct ImageFiles {
    pub dockerfile: String,
    pub dockerignore: String,
    /// Whether the image has a web server in place of the first process's start command.
    pub replaces_server: bool,
    /// The project as it runs in the image, for its project file. Its notes are about the image.
    pub project: Detected,
}

/// Detects the application in `dir` as its project file describes it: with the file's build settings and start command.
/// Returns `None` if no process of the file runs in that directory.
///
/// # Errors
/// As [`detect`](super::detect).
pub fn detect_declared(
    listing: &dyn Listing,
    options: &Options,
    project: &ParsedProject,
    dir: &Path,
) -> Result<Option<Detected>, DetectError> {
    let is_local = |spec: &WorkloadSpec| {
        spec.driver == Driver::Process
            && spec.database.is_none()
            && spec.dir.as_deref().map(Path::new) == Some(dir)
    };
    let mut local: Vec<_> = project.spec.workloads.iter().collect();
    local.retain(|(_, spec)| is_local(spec));
    local.sort_by_key(|(_, spec)| spec.ports.is_empty());
    let Some((name, main)) = local.first() else {
        return Ok(None);
    };
    let own_language = main.build.as_ref().and_then(|plan| plan.language.clone());
    let options = Options {
        language: options.language.clone().or(own_language),
        ..*options
    };
    let source = project.sources.get(*name);
    let mut found = match super::detect_checked(listing, &options, false) {
        Ok(found) => found,
        Err(error) if error.nothing || source.is_none_or(|own| own.has_explicit_steps()) => {
            super::undetected()?
        }
        Err(error) => return Err(error),
    };
    let mut spec = (*main).clone();
    if let Some(source) = source {
        complete::merge(&mut spec, source, found.clone());
    }
    let mut variables = spec.framework_settings();
    variables.append(&mut spec.build_values());
    if let Some(plan) = spec.build.take() {
        found.build = BuildPlan { variables, ..plan };
    }
    runtimes::require_for_steps(&mut found.build);
    // All workloads of the directory share the image.
    let tools = &mut found.build.tools;
    for (_, spec) in &local {
        runtimes::require_for_run(tools, spec);
        for tool in spec.build.iter().flat_map(|plan| &plan.tools) {
            if tools.iter().all(|known| known.name != tool.name) {
                tools.push(tool.clone());
            }
        }
    }
    let process = |(name, spec): &(&Name, &WorkloadSpec)| Process {
        name: Some(name.to_string()),
        run: Some(quoting::command_line(&spec.run)),
        port: match spec.ports.first() {
            Some(port) => port.fixed.map_or(Port::Given, Port::Fixed),
            None => Port::None,
        },
        ..Process::default()
    };
    found.processes = local.iter().map(process).collect();
    Ok(Some(found))
}

/// Writes the image's files for a project that was detected without containers.
pub fn image_files(listing: &dyn Listing, found: &Detected) -> ImageFiles {
    let tree = SourceTree::new(listing);
    let image = Image::new(&tree, found);
    ImageFiles {
        dockerfile: image.dockerfile(),
        dockerignore: IGNORED.into(),
        replaces_server: image.site.is_some() || image.document_root.is_some(),
        project: image.project(),
    }
}

struct Image<'a> {
    tree: &'a SourceTree<'a>,
    found: &'a Detected,
    /// The plan's tools, with the language's own runtime first.
    tools: Vec<&'a Tool>,
    /// The start command of the first process, as it runs in the image.
    command: String,
    site: Option<Site>,
    /// The document root, if Apache serves a PHP application.
    document_root: Option<String>,
}

/// One stage of the Dockerfile.
struct Stage<'a> {
    image: String,
    /// The runtime that the image provides.
    runtime: Option<&'static Runtime>,
    /// The other tools that the stage needs.
    tools: Vec<&'a Tool>,
}

impl<'a> Image<'a> {
    fn new(tree: &'a SourceTree<'a>, found: &'a Detected) -> Self {
        let mut tools: Vec<&Tool> = found.build.tools.iter().collect();
        let language = found.build.language.as_deref();
        tools.sort_by_key(|tool| {
            let position = RUNTIMES.iter().position(|known| known.tool == tool.name);
            let is_own = Runtime::of(tool).is_some_and(|known| Some(known.language) == language);
            (!is_own, position.unwrap_or(RUNTIMES.len()))
        });
        let run = found.processes[0].run.as_deref().unwrap_or_default();
        let is_php = tools
            .iter()
            .find(|tool| tool.at_run != AtRun::No)
            .is_some_and(|tool| tool.name == "php");
        let php = php_server::split_server(run).filter(|_| is_php);
        let site = Site::of(run);
        let command = match (&site, &php) {
            (Some(_), _) => servers::NGINX_COMMAND.to_owned(),
            (_, Some(("", _))) => servers::APACHE_COMMAND.to_owned(),
            (_, Some((before, _))) => format!("{before}exec {}", servers::APACHE_COMMAND),
            _ => run.to_owned(),
        };
        Image {
            tree,
            found,
            tools,
            command,
            site,
            document_root: php.map(|(_, root)| root),
        }
    }

    fn port(&self) -> Option<u16> {
        match self.found.processes[0].port {
            Port::Given => Some(PORT),
            Port::Fixed(port) => Some(port),
            Port::None => None,
        }
    }

    fn base_stage(&self) -> Stage<'a> {
        let mut tools = self.tools.clone();
        tools.retain(|tool| tool.at_run != AtRun::No);
        if self.site.is_some() {
            return Stage {
                image: servers::NGINX_IMAGE.into(),
                runtime: None,
                tools,
            };
        }
        // `go run` and the like need the compiler at run time.
        Stage::new(tools, |runtime| match runtime.build {
            Some(build) if runtime.run == PLAIN => build,
            _ => runtime.run,
        })
    }

    fn build_stage(&self, base: &Stage<'a>) -> Stage<'a> {
        let mut stage = Stage::new(self.tools.clone(), |runtime| {
            runtime.build.unwrap_or(runtime.run)
        });
        if stage.image == base.image {
            stage.image = "base".into();
            stage.tools.retain(|tool| tool.at_run == AtRun::No);
        }
        stage
    }

    /// Returns the libraries that the slim images lack, and that programs built in the full ones often link to.
    fn libraries(&self, base: &Stage<'_>) -> Vec<&'static str> {
        // Their database drivers are compiled against these, and may be indirect dependencies.
        let drivers = match self.found.build.language.as_deref() {
            Some("python" | "ruby" | "rust") if self.site.is_none() => {
                vec!["libmariadb3", "libpq5"]
            }
            _ => vec![],
        };
        let lacks_certificates = base.image == PLAIN
            || (base.runtime)
                .is_some_and(|runtime| matches!(runtime.tool, "bun" | "deno" | "node"));
        drivers
            .into_iter()
            .chain(lacks_certificates.then_some("ca-certificates"))
            .collect()
    }

    fn dockerfile(&self) -> String {
        let plan = &self.found.build;
        let base = self.base_stage();
        let build = self.build_stage(&base);
        let mut sources = BTreeSet::new();

        let mut base_lines = vec![format!("FROM {} AS base", base.image)];
        base_lines.extend(base.setup("the application", &self.libraries(&base), &mut sources));
        if base.runtime.is_some_and(|runtime| runtime.tool == "php") {
            sources.insert(servers::PHP_INSTALLER_STAGE.to_owned());
            base_lines.extend(servers::php(self.tree));
        }
        base_lines.extend(
            self.document_root
                .iter()
                .flat_map(|root| servers::apache(self.tree, root)),
        );
        base_lines.extend(self.site.as_ref().map(Site::nginx));
        base_lines.extend(self.working_dir(&base));

        let mut build_lines = vec![format!("FROM {} AS build", build.image)];
        let has_composer = self.tools.iter().any(|tool| tool.name == "composer");
        let unpackers: &[&str] = if has_composer { &["git", "unzip"] } else { &[] };
        build_lines.extend(build.setup("the build", unpackers, &mut sources));
        if build.image != "base" {
            build_lines.extend(self.working_dir(&build));
        }
        build_lines.push(
            "# Declare the variables that the build reads here, such as: ARG VITE_API_URL".into(),
        );
        let for_nodes = [PHP_EXTENSIONS_VARIABLE, SOURCE_VERSION];
        let arguments = (plan.env.iter()).filter(|(name, _)| !for_nodes.contains(&name.as_str()));
        build_lines.extend(arguments.map(|(name, value)| format!("ARG {}", pair(name, value))));
        let variables = plan.variables.keys();
        build_lines.extend(variables.map(|name| format!("ARG {name}")));
        build_lines.extend(steps::instructions(self.tree, plan));

        let header = format!(
            "{HEADER} for {}.\n# Edit it as you like. The line above makes detection prefer this file to a Procfile.",
            self.found.title
        );
        let sections = [
            vec![header],
            sources.into_iter().collect(),
            base_lines,
            build_lines,
            self.last_stage(),
        ];
        let sections: Vec<String> = sections
            .iter()
            .filter(|lines| !lines.is_empty())
            .map(|lines| lines.join("\n") + "\n")
            .collect();
        sections.join("\n")
    }

    /// Returns the instructions that give a stage the directory and the `PATH` of the plan.
    fn working_dir(&self, stage: &Stage<'_>) -> Vec<String> {
        let mut lines = vec!["WORKDIR /app".to_owned()];
        let env = stage.runtime.into_iter().flat_map(|runtime| runtime.env);
        lines.extend(env.map(|(name, value)| format!("ENV {}", pair(name, value))));
        let manifests = ["package.json", "requirements.txt", "pyproject.toml"];
        let manifests = String::from_iter(manifests.iter().filter_map(|file| self.tree.text(file)));
        for (library, variable) in DOWNLOADS {
            if manifests.contains(library) && !self.found.build.env.contains_key(variable) {
                let dir = format!("/app/.build-tools/{library}");
                lines.push(format!("ENV {}", pair(variable, &dir)));
            }
        }
        let dirs: String = (self.found.build.path.iter())
            .map(|dir| escape(&servers::in_app(dir)) + ":")
            .collect();
        if !dirs.is_empty() {
            lines.push(format!("ENV PATH=\"{dirs}$PATH\""));
        }
        lines
    }

    fn last_stage(&self) -> Vec<String> {
        let dir = self.site.as_ref().map_or("/app", |site| &site.dir);
        let mut lines = vec![
            "FROM base".to_owned(),
            "RUN useradd --uid 10001 --create-home appuser && chown appuser /app".into(),
            format!(
                "COPY --from=build --chown=appuser:appuser {}",
                json_list(&[dir, dir])
            ),
        ];
        lines.extend((self.document_root.iter()).flat_map(|root| servers::mark_scripts(root)));
        lines.push("USER appuser".into());
        let env = self.found.env.iter();
        lines.extend(env.map(|(name, value)| format!("ENV {}", pair(name, value))));
        if let Some(port) = self.port() {
            lines.push(format!("ENV PORT={port}\nEXPOSE {port}"));
        }
        // PHP's image stops with a signal that only Apache handles.
        if self.tools.iter().any(|tool| tool.name == "php")
            && (self.found.processes.len() > 1 || self.document_root.is_none())
        {
            lines.push("STOPSIGNAL SIGTERM".into());
        }
        let argv = match parse_line(&self.command) {
            Ok(CommandLine::Argv(argv)) => argv,
            _ => vec!["sh".into(), "-c".into(), with_exec(&self.command)],
        };
        lines.push(format!("CMD {}", json_list(&argv)));
        lines
    }

    /// Returns the project with the image in place of its build.
    fn project(&self) -> Detected {
        let mut project = self.found.clone();
        project.build = BuildPlan {
            dockerfile: Some("Dockerfile".into()),
            ..BuildPlan::default()
        };
        project.is_generated_image = true;
        project.env.clear();
        project.notes.retain(|note| note != crate::notes::ENV_FILE);
        project.notes.extend(self.notes());
        project.move_volumes_to_image("/app");
        let first = &mut project.processes[0];
        first.run = None;
        first.inner_port = self.port();
        if first.inner_port.is_some() {
            first.port = Port::Given;
        }
        if self.document_root.is_some() {
            project.memory = project.memory.or(Some(FRAMEWORK_MEMORY));
        }
        project
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        let mut env_files = self.tree.files("");
        env_files.retain(|name| {
            (name == ".env" || name.starts_with(".env.")) && !name.contains("example")
        });
        if let Some(first) = env_files.first() {
            notes.push(format!(
                "the image does not contain {}: load its values with `optimus secret import {first}`",
                env_files.join(" or ")
            ));
        }
        for tool in self.tools.iter().filter(|tool| is_program(&tool.name)) {
            notes.push(format!(
                "the image gets {} from its distribution, whose package can have another name or version",
                tool.name
            ));
        }
        notes
    }
}

impl<'a> Stage<'a> {
    /// Starts a stage from the image of the first runtime among `tools`.
    fn new(mut tools: Vec<&'a Tool>, template: fn(&Runtime) -> &'static str) -> Self {
        let Some(runtime) = tools.first().and_then(|tool| Runtime::of(tool)) else {
            return Stage {
                image: PLAIN.into(),
                runtime: None,
                tools,
            };
        };
        Stage {
            image: runtime.image(template(runtime), tools.remove(0)),
            runtime: Some(runtime),
            tools,
        }
    }

    /// Returns the instructions that install the stage's tools and `packages`, and adds the stages that they copy from to
    /// `sources`.
    fn setup(&self, user: &str, packages: &[&str], sources: &mut BTreeSet<String>) -> Vec<String> {
        let mut packages: BTreeSet<String> = packages.iter().map(|name| (*name).into()).collect();
        let mut additions = Vec::new();
        for tool in &self.tools {
            match Addition::of(tool) {
                Addition::None => {}
                Addition::Packages(names) => packages.extend(names),
                Addition::Command(command) => additions.push(format!("RUN {command}")),
                Addition::Copy {
                    image,
                    instructions,
                } => {
                    sources.insert(format!("FROM {image} AS {}", tool.name));
                    additions.push(instructions.to_owned());
                }
            }
            // Node.js links to this library from version 25.
            packages.extend((tool.name == "node").then(|| "libatomic1".to_owned()));
        }
        let (prefix, names) = match packages.is_empty() {
            true => ("# ", "PACKAGE".to_owned()),
            false => ("", Vec::from_iter(packages).join(" ")),
        };
        let install = format!(
            "# Add the system packages that {user} needs here.\n\
             {prefix}RUN apt-get update && apt-get install -y --no-install-recommends {names} && rm -rf /var/lib/apt/lists/*"
        );
        [install].into_iter().chain(additions).collect()
    }
}

/// Makes the shell replace itself with a simple command, which then receives the stop signal.
fn with_exec(line: &str) -> String {
    let program = line.split_whitespace().next().unwrap_or_default();
    if program == "exec" || program.contains('=') || line.contains([';', '&', '|', '(', '\n']) {
        line.to_owned()
    } else {
        format!("exec {line}")
    }
}

/// Escapes text for double quotes in a Dockerfile, which cannot hold a line break.
fn escape(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    text.replace('$', "\\$").replace('\n', " ")
}

/// Formats a variable for `ARG` or `ENV`.
fn pair(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", escape(value))
}

/// Formats the arguments of an instruction in its JSON form.
fn json_list(words: &[impl AsRef<str>]) -> String {
    let quoted = |word: &str| serde_json::Value::from(word).to_string();
    let words: Vec<String> = words.iter().map(|word| quoted(word.as_ref())).collect();
    format!("[{}]", words.join(", "))
}
