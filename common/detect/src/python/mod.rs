//! Detects a Python project's package manager and dependencies. [`app`] decides what to start.

mod app;
mod media;
mod migrations;
mod needs;
mod settings;
mod settings_module;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use optimus_common::spec::CommandLine;
use optimus_common::spec::build::{BuildPlan, Step, Tool};
use regex::Regex;
use toml::{Table, Value};

pub(super) use self::media::public_uploads;
pub(super) use self::needs::{add_needs, upload_dirs};
pub(super) use self::settings::{OTHER_DATABASES, Settings};
use super::tree::SourceTree;
use super::{AtRun, DetectError, Draft, fetch, mentions, quoting, versions};

/// Common entry-point files, most likely first.
pub(super) const MAINS: [&str; 10] = [
    "main.py",
    "app.py",
    "server.py",
    "wsgi.py",
    "asgi.py",
    "start.py",
    "run.py",
    "bot.py",
    "hello.py",
    "__main__.py",
];
const MANIFESTS: [&str; 10] = [
    "requirements.txt",
    "pyproject.toml",
    "Pipfile",
    "uv.lock",
    "poetry.lock",
    "pdm.lock",
    "Pipfile.lock",
    "setup.py",
    "setup.cfg",
    "manage.py",
];
/// The directory of the virtual environment's programs.
pub(super) const VENV_BIN: &str = ".venv/bin";
/// Makes uv take the first Python 3 in `PATH`. Otherwise it insists on the patch release in `.python-version`.
const UV_PYTHON: (&str, &str) = ("UV_PYTHON", "python3");
/// An editable installation points to the build's directory, which does not exist at run time.
const UV_NO_EDITABLE: (&str, &str) = ("UV_NO_EDITABLE", "1");
const CREATE_VENV: [&str; 4] = ["python3", "-m", "venv", ".venv"];
/// Heroku's hooks, which run before and after the other steps.
const PRE_COMPILE: &str = "bin/pre_compile";
const POST_COMPILE: &str = "bin/post_compile";
/// Django's major versions, newest first, and the Python that each requires.
const DJANGO_PYTHON: [(u64, &str); 2] = [(6, ">= 3.12"), (5, ">= 3.10")];
/// Maximum number of requirements files that are followed through includes.
const INCLUDES_MAX: usize = 20;
/// Size of the largest settings or deployment file that is read.
const SOURCE_MAX: usize = 256 << 10;
/// The extras and dependency groups that hold what only production needs.
const PRODUCTION_GROUPS: [&str; 3] = ["prod", "production", "gunicorn"];

static NAME: LazyLock<Regex> = LazyLock::new(|| pattern(r"^[A-Za-z0-9][A-Za-z0-9._-]*"));

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

/// Reads a file whose place is known. Unlike a search, it does not count towards the limit on source files.
fn read_source(tree: &SourceTree<'_>, path: &str) -> Option<String> {
    tree.text_up_to(path, SOURCE_MAX)
}

/// The project's dependencies by normalized name, and the files that declare them.
#[derive(Default)]
pub(super) struct Dependencies {
    names: BTreeSet<String>,
    /// The files that determine what is installed.
    files: Vec<String>,
    /// Whether part of the source itself is installed, so that any change to it matters.
    installs_source: bool,
    /// The lowest major version of Django that the project accepts.
    django_major: Option<u64>,
    /// uv's options for the extras and groups that production needs.
    uv_options: Vec<&'static str>,
    /// The main file that declares them, for messages.
    pub from: String,
}

impl Dependencies {
    /// Reads the manifests of a project that may be built in another way, so that an invalid one is no error.
    fn of(tree: &SourceTree<'_>) -> Dependencies {
        let read = |path: &str| table(tree, path).unwrap_or_default();
        Dependencies::declared(tree, &read("pyproject.toml"), &read("Pipfile"))
    }

    fn declared(tree: &SourceTree<'_>, project: &Table, pipfile: &Table) -> Dependencies {
        let mut deps = Dependencies::default();
        deps.read(tree, "requirements.txt");
        for requirement in texts(value_at(project, &["project", "dependencies"])) {
            deps.add(&requirement);
        }
        let tables = [
            value_at(project, &["tool", "poetry", "dependencies"]),
            value_at(pipfile, &["packages"]),
        ];
        for (name, value) in tables
            .into_iter()
            .flatten()
            .filter_map(Value::as_table)
            .flatten()
        {
            deps.installs_source |= value.get("path").is_some();
            let extras = texts(value.get("extras")).join(",");
            deps.add(&format!("{name}[{extras}]"));
        }
        deps
    }

    /// Adds the extras and groups for production, which uv installs only on request.
    fn add_production_groups(&mut self, project: &Table) {
        for name in PRODUCTION_GROUPS {
            let extra = value_at(project, &["project", "optional-dependencies", name]);
            let group = value_at(project, &["dependency-groups", name]);
            for (option, requirements) in [("--extra", extra), ("--group", group)] {
                if requirements.is_some() {
                    self.uv_options.extend([option, name]);
                    texts(requirements).iter().for_each(|one| self.add(one));
                }
            }
        }
    }

    pub fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Returns the first of `names` that is a dependency.
    pub fn first<'n>(&self, names: &[&'n str]) -> Option<&'n str> {
        names.iter().copied().find(|name| self.has(name))
    }

    /// Adds a requirement such as `uvicorn[standard]>=0.30 ; python_version > "3.8"`.
    fn add(&mut self, requirement: &str) {
        let requirement = requirement.trim();
        let Some(name) = NAME.find(requirement) else {
            return;
        };
        let plain = normalize_name(name.as_str());
        // FastAPI's `standard` and `all` extras include uvicorn.
        let extras = requirement[name.end()..]
            .trim_start()
            .strip_prefix('[')
            .and_then(|rest| rest.split(']').next())
            .unwrap_or("");
        if plain == "fastapi"
            && extras
                .split(',')
                .any(|extra| extra.trim() == "all" || extra.trim().starts_with("standard"))
        {
            self.names.insert("uvicorn".into());
        }
        if plain == "django" {
            let mut conditions = requirement[name.end()..].split([',', ';']);
            self.django_major = conditions.find_map(|condition| {
                let condition = condition.trim_start_matches([' ', '(']);
                let version = [">=", "==", "~="]
                    .iter()
                    .find_map(|op| condition.strip_prefix(op))?;
                versions::numbers(version.trim())?.first().copied()
            });
        }
        self.names.insert(plain);
    }

    /// Reads a requirements file and its includes.
    fn read(&mut self, tree: &SourceTree<'_>, path: &str) {
        if self.files.len() >= INCLUDES_MAX || self.files.iter().any(|known| known == path) {
            return;
        }
        let Some(text) = tree.text(path) else { return };
        self.files.push(path.to_owned());
        for line in text.replace("\\\n", " ").lines() {
            let line = line.split(" #").next().unwrap_or("").trim();
            let words: Vec<&str> = line
                .split([' ', '='])
                .filter(|word| !word.is_empty())
                .collect();
            match words.as_slice() {
                [] => {}
                [first, ..] if first.starts_with('#') => {}
                ["-r" | "--requirement" | "-c" | "--constraint", other, ..] => {
                    let dir = path
                        .rsplit_once('/')
                        .map_or(String::new(), |(dir, _)| format!("{dir}/"));
                    let other = format!("{dir}{}", other.trim_start_matches("./"));
                    self.read(tree, &other);
                }
                ["-e" | "--editable", ..] => self.installs_source = true,
                [first, ..] if first.starts_with('-') => {}
                [first, ..] if first.starts_with(['.', '/']) || line.contains("file:") => {
                    self.installs_source = true
                }
                _ => self.add(line),
            }
        }
    }
}

fn normalize_name(name: &str) -> String {
    name.to_lowercase().replace(['_', '.'], "-")
}

/// The package manager, chosen by its lock file or its configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Manager {
    Pip,
    Uv,
    Poetry,
    Pdm,
    Pipenv,
}

const LOCKS: [(&str, Manager); 4] = [
    ("uv.lock", Manager::Uv),
    ("poetry.lock", Manager::Poetry),
    ("pdm.lock", Manager::Pdm),
    ("Pipfile.lock", Manager::Pipenv),
];

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    // A single script beside package.json does not make a Python project.
    tree.first(&MANIFESTS)
        .or_else(|| tree.first(&MAINS).filter(|_| !tree.has("package.json")))
        .map(str::to_owned)
}

/// Detects a typo such as `requirments.txt` when there is no other dependency manifest.
pub(super) fn misspelt(tree: &SourceTree<'_>) -> Option<DetectError> {
    if tree.first(&MANIFESTS[..7]).is_some() {
        return None;
    }
    let is_misspelling = |name: &String| {
        let plain = name.to_lowercase().replace(['_', '-', ' '], "");
        let is_other = matches!(name.as_str(), "requirements.in");
        !is_other
            && (strsim::damerau_levenshtein(&plain, "requirements.txt") <= 2
                || plain == "requirements"
                || plain == "requirements.txt.txt")
    };
    let name = tree.files("").into_iter().find(is_misspelling)?;
    let quoted = if name.contains(' ') {
        format!("\"{name}\"")
    } else {
        name.clone()
    };
    Some(DetectError::new(
        format!("`{name}` is ignored; the file must be named requirements.txt"),
        format!("rename it: mv {quoted} requirements.txt"),
    ))
}

fn table(tree: &SourceTree<'_>, path: &str) -> Result<Table, DetectError> {
    let text = tree.text(path).unwrap_or_default();
    text.parse::<Table>().map_err(|error| {
        let line = error.span().map_or(1, |span| {
            text[..span.start.min(text.len())].lines().count().max(1)
        });
        let why = error.message().lines().next().unwrap_or("").to_owned();
        DetectError::new(
            format!("cannot parse {path}, line {line}: {why}"),
            "fix the file; it must be valid TOML",
        )
    })
}

fn value_at<'t>(table: &'t Table, path: &[&str]) -> Option<&'t Value> {
    let (first, rest) = path.split_first()?;
    rest.iter()
        .try_fold(table.get(*first)?, |value, key| value.get(*key))
}

fn texts(value: Option<&Value>) -> Vec<String> {
    value
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(|v| v.as_str().map(str::to_owned))
        .collect()
}

/// Returns the requested Python version and its source. A pin takes precedence over a range.
fn version(tree: &SourceTree<'_>, project: &Table, pipfile: &Table) -> (Option<String>, String) {
    let first = |text: String| {
        text.lines()
            .map(str::trim)
            .find(|line| !line.is_empty() && !line.starts_with('#'))
            .unwrap_or("")
            .to_owned()
    };
    if let Some(text) = tree.text(".python-version") {
        return (versions::pin(&first(text), 2), ".python-version".into());
    }
    if let Some((text, file)) = versions::from_version_manager(tree, &["python"]) {
        return (versions::pin(&text, 2), file.into());
    }
    if let Some(text) = tree.text("runtime.txt") {
        return (
            versions::pin(first(text).trim_start_matches("python-"), 2),
            "runtime.txt".into(),
        );
    }
    let of_pipfile = ["python_full_version", "python_version"]
        .iter()
        .find_map(|key| value_at(pipfile, &["requires", key])?.as_str());
    if let Some(text) = of_pipfile {
        return (versions::pin(text, 2), "Pipfile".into());
    }
    let requested = value_at(project, &["project", "requires-python"])
        .or_else(|| value_at(project, &["tool", "poetry", "dependencies", "python"]));
    match requested.and_then(Value::as_str) {
        Some(text) => (versions::range(text), "pyproject.toml".into()),
        None => (None, "no version is specified".into()),
    }
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let project = if tree.has("pyproject.toml") {
        table(tree, "pyproject.toml")?
    } else {
        Table::new()
    };
    let pipfile = if tree.has("Pipfile") {
        table(tree, "Pipfile")?
    } else {
        Table::new()
    };
    let locks: Vec<&(&str, Manager)> = LOCKS.iter().filter(|(lock, _)| tree.has(lock)).collect();
    if let [(one, _), (other, _), ..] = locks.as_slice() {
        return Err(DetectError::new(
            format!("{one} and {other} are lock files of different package managers"),
            format!("delete the one you do not use: rm {other}"),
        ));
    }
    let poetry = value_at(&project, &["tool", "poetry"]).is_some();
    let requirements = tree.has("requirements.txt");
    let (manager, because) = match locks.first() {
        Some((lock, manager)) => (*manager, (*lock).to_owned()),
        None if requirements => (Manager::Pip, "requirements.txt".into()),
        None if value_at(&project, &["tool", "uv"]).is_some() => {
            (Manager::Uv, "[tool.uv] in pyproject.toml".into())
        }
        None if poetry => (Manager::Poetry, "[tool.poetry] in pyproject.toml".into()),
        None if value_at(&project, &["tool", "pdm"]).is_some() => {
            (Manager::Pdm, "[tool.pdm] in pyproject.toml".into())
        }
        None if tree.has("Pipfile") => (Manager::Pipenv, "Pipfile".into()),
        None => (Manager::Pip, marker_file(tree).unwrap_or_default()),
    };
    if manager == Manager::Pip && !requirements {
        // A misspelt file matters only in this case.
        if let Some(error) = misspelt(tree) {
            return Err(error);
        }
    }
    let mut deps = Dependencies::declared(tree, &project, &pipfile);
    if requirements {
        deps.from = "requirements.txt".into();
    }
    if manager == Manager::Uv {
        deps.add_production_groups(&project);
    }
    let listed = texts(value_at(&project, &["project", "dependencies"]));
    if deps.from.is_empty() || !locks.is_empty() {
        deps.from = if tree.has("Pipfile") && manager == Manager::Pipenv {
            "Pipfile"
        } else if tree.has("pyproject.toml") {
            "pyproject.toml"
        } else {
            "requirements.txt"
        }
        .into();
    }
    if requirements && manager != Manager::Pip {
        draft.notes.push(format!(
            "requirements.txt is not used: {because} takes precedence"
        ));
    }

    draft.title = "Python".into();
    let for_django = (DJANGO_PYTHON.iter()).find(|(major, _)| deps.django_major >= Some(*major));
    let (version, version_because) = match (version(tree, &project, &pipfile), for_django) {
        ((None, _), Some((major, range))) => {
            (Some((*range).into()), format!("Django {major} needs it"))
        }
        (requested, _) => requested,
    };
    if version
        .as_ref()
        .is_some_and(|range| range.contains(", < 2.") || range.ends_with("< 3"))
    {
        return Err(DetectError::new(
            format!("{version_because} requests Python 2, which Optimus cannot build"),
            "port the project to Python 3, or add a Dockerfile that starts with `FROM python:2.7`",
        ));
    }
    // Installed packages are tied to one minor version.
    draft.tool("python", version, &version_because, AtRun::SameMinor);
    draft.run_env(&[
        ("PYTHONDONTWRITEBYTECODE", "1"),
        ("PYTHONFAULTHANDLER", "1"),
        ("PYTHONHASHSEED", "random"),
        ("PYTHONUNBUFFERED", "1"),
    ]);
    draft.build.path.push(VENV_BIN.into());
    let packaged = project.contains_key("build-system");
    if manager == Manager::Uv && value_at(&project, &["tool", "uv", "workspace"]).is_some() {
        deps.installs_source = true;
        draft.build_env(&[UV_NO_EDITABLE]);
    }
    // The hook may change what is installed.
    deps.installs_source |= hook(tree, draft, PRE_COMPILE);
    install(tree, draft, manager, &because, &deps, &listed, packaged);
    if locks.is_empty() && manager != Manager::Pip {
        draft
            .notes
            .push("no lock file found, so dependency versions may change between builds".into());
    }
    app::start(tree, &project, &deps, draft);
    hook(tree, draft, POST_COMPILE);
    remove_run_wrappers(&project, &pipfile, draft);
    Ok(())
}

/// Adds the step for one of Heroku's hooks, and returns whether the build runs it. The file need not be executable.
fn hook(tree: &SourceTree<'_>, draft: &mut Draft, script: &'static str) -> bool {
    if !tree.has(script) {
        return false;
    }
    draft.found_hook(script);
    let line = format!("chmod +x {script} && {script}");
    let name = script.trim_start_matches("bin/");
    draft.step(name, "Heroku runs this hook", &["sh", "-c", &line]);
    true
}

/// Makes a user's own steps install into the virtual environment that the `detected` ones would have created.
pub(super) fn adapt_to_own_steps(detected: &mut BuildPlan, own: &mut Vec<Step>) {
    if detected.env.contains_key(UV_PYTHON.0) {
        let (name, value) = UV_NO_EDITABLE;
        detected.env.insert(name.into(), value.into());
    }
    let lines: Vec<String> = own
        .iter()
        .map(|step| quoting::command_line(&step.run))
        .collect();
    let uses = |word: &&str| lines.iter().any(|line| mentions(line, word));
    let has_own_target = ["venv", "virtualenv", "--target", "-t", "--user", "--prefix"]
        .iter()
        .any(uses);
    let venv = (detected.steps.iter()).find(|step| step.run.argv() == CREATE_VENV);
    if let Some(step) = venv.filter(|_| ["pip", "pip3"].iter().any(uses) && !has_own_target) {
        let step = Step {
            fills: None,
            ..step.clone()
        };
        own.insert(0, step);
    }
}

/// Provides uv to a start command such as `uv run app`. The copy that the build fetches is absent at run time.
pub(super) fn keep_manager_for_run(
    detected: &mut BuildPlan,
    run: &CommandLine,
    env: &mut BTreeMap<String, String>,
) {
    if !detected.env.contains_key(UV_PYTHON.0) || !mentions(&quoting::command_line(run), "uv") {
        return;
    }
    // Otherwise each start would install the development dependencies.
    for (name, value) in [UV_PYTHON, ("UV_NO_SYNC", "1")] {
        env.entry(name.into()).or_insert_with(|| value.into());
    }
    if detected.tools.iter().all(|tool| tool.name != "uv") {
        detected.tools.push(Tool {
            name: "uv".into(),
            version: None,
            why: "the start command runs it".into(),
            at_run: AtRun::Any,
        });
    }
}

/// Removes `uv run` and its equivalents from the Procfile. The virtual environment is already on `PATH`, and the package
/// manager is absent at runtime.
fn remove_run_wrappers(project: &Table, pipfile: &Table, draft: &mut Draft) {
    // Only the package manager knows these scripts.
    let tables = [
        value_at(pipfile, &["scripts"]),
        value_at(project, &["tool", "pdm", "scripts"]),
        value_at(project, &["tool", "poetry", "scripts"]),
        value_at(project, &["project", "scripts"])
            .filter(|_| value_at(project, &["tool", "poetry"]).is_some()),
    ];
    let mut scripts = tables
        .into_iter()
        .flatten()
        .filter_map(Value::as_table)
        .flat_map(Table::keys);
    let commands = draft.commands().join("\n");
    if !scripts.any(|name| commands.contains(&format!(" run {name}"))) {
        let wrapper =
            r"(?:uv|poetry|pdm|pipenv) run(?: --(?:no-sync|frozen|locked|no-dev))*(?: --)?";
        draft.rewrite_procfile(&format!(r"{wrapper} (\S+\.py)"), "python ${1}");
        draft.rewrite_procfile(&format!(r"{wrapper} (\w\S*)"), "${1}");
    }
    let commands = draft.commands().join("\n");
    for manager in ["uv", "poetry", "pdm", "pipenv"]
        .into_iter()
        .filter(|manager| mentions(&commands, manager))
    {
        draft.tool(manager, None, "the Procfile runs it", AtRun::Any);
        if manager == "uv" {
            draft.run_env(&[UV_PYTHON]);
        }
    }
}

fn install(
    tree: &SourceTree<'_>,
    draft: &mut Draft,
    manager: Manager,
    because: &str,
    deps: &Dependencies,
    listed: &[String],
    packaged: bool,
) {
    const DEPENDENCIES: &str = "dependencies";
    let versions = [".python-version", "runtime.txt", ".tool-versions"]
        .into_iter()
        .filter(|file| tree.has(file))
        .map(str::to_owned);
    // The virtual environment is cached for as long as these files are unchanged.
    let keyed = |draft: &mut Draft, files: &[&str]| {
        let files = files
            .iter()
            .filter(|file| tree.has(file))
            .map(|file| (*file).to_owned());
        draft.keyed_cache(
            DEPENDENCIES,
            ".venv",
            files.chain(versions.clone()).collect(),
        );
        Some(DEPENDENCIES)
    };
    match manager {
        Manager::Pip => {
            draft.build_env(&[
                ("PIP_DISABLE_PIP_VERSION_CHECK", "1"),
                ("PIP_NO_INPUT", "1"),
            ]);
            let venv = CREATE_VENV;
            let files: Vec<&str> = deps.files.iter().map(String::as_str).collect();
            if !files.is_empty() {
                let fills = if deps.installs_source {
                    None
                } else {
                    keyed(draft, &files)
                };
                draft.cached_step(fills, "install", because, &venv);
                draft.cached_step(
                    fills,
                    "install",
                    because,
                    &["pip", "install", "-r", "requirements.txt"],
                );
            } else if packaged || tree.has("setup.py") {
                draft.step("install", because, &venv);
                draft.step("install", because, &["pip", "install", "."]);
            } else if !listed.is_empty() {
                // An application rather than a package: install its dependencies and run it in place.
                let fills = if deps.installs_source {
                    None
                } else {
                    keyed(draft, &["pyproject.toml"])
                };
                draft.cached_step(fills, "install", because, &venv);
                let argv: Vec<&str> = ["pip", "install"]
                    .into_iter()
                    .chain(listed.iter().map(String::as_str))
                    .collect();
                draft.cached_step(fills, "install", because, &argv);
            } else {
                draft.build.path.clear();
                return;
            }
            draft.cache("packages", ".cache/pip");
        }
        Manager::Uv => {
            fetch::with_pip(tree, draft, "uv", because);
            // Use the node's Python, because one that uv downloads would be missing at run time.
            draft.build_env(&[
                UV_PYTHON,
                ("UV_PYTHON_DOWNLOADS", "never"),
                ("UV_LINK_MODE", "copy"),
                ("UV_COMPILE_BYTECODE", "1"),
            ]);
            let locked = tree.has("uv.lock");
            let sync = if locked {
                vec!["uv", "sync", "--locked", "--no-dev"]
            } else {
                vec!["uv", "sync", "--no-dev"]
            };
            let with = |more: &[&'static str]| {
                sync.iter()
                    .chain(&deps.uv_options)
                    .copied()
                    .chain(more.iter().copied())
                    .collect::<Vec<_>>()
            };
            let fills = if locked && !deps.installs_source {
                keyed(draft, &["uv.lock", "pyproject.toml"])
            } else {
                None
            };
            draft.cached_step(fills, "install", because, &with(&["--no-install-project"]));
            if packaged {
                draft.step(
                    "package",
                    "[build-system] in pyproject.toml",
                    &with(&["--no-editable"]),
                );
            }
            draft.cache("packages", ".cache/uv");
        }
        Manager::Poetry => {
            fetch::with_pip(tree, draft, "poetry", because);
            draft.build_env(&[("POETRY_VIRTUALENVS_IN_PROJECT", "true")]);
            let fills = if tree.has("poetry.lock") && !deps.installs_source {
                keyed(draft, &["poetry.lock", "pyproject.toml"])
            } else {
                None
            };
            let argv = [
                "poetry",
                "install",
                "--no-interaction",
                "--no-ansi",
                "--only",
                "main",
                "--no-root",
            ];
            draft.cached_step(fills, "install", because, &argv);
            draft.cache("packages", ".cache/pypoetry");
        }
        Manager::Pdm => {
            fetch::with_pip(tree, draft, "pdm", because);
            draft.build_env(&[("PDM_CHECK_UPDATE", "false")]);
            let locked = tree.has("pdm.lock");
            let argv: &[&str] = if locked {
                &["pdm", "install", "--check", "--prod", "--no-editable"]
            } else {
                &["pdm", "install", "--prod", "--no-editable"]
            };
            draft.step("install", because, argv);
            draft.cache("packages", ".cache/pdm");
        }
        Manager::Pipenv => {
            fetch::with_pip(tree, draft, "pipenv", because);
            draft.build_env(&[("PIPENV_VENV_IN_PROJECT", "1")]);
            let locked = tree.has("Pipfile.lock");
            let fills = if locked && !deps.installs_source {
                keyed(draft, &["Pipfile.lock", "Pipfile"])
            } else {
                None
            };
            let argv: &[&str] = if locked {
                &["pipenv", "install", "--deploy", "--ignore-pipfile"]
            } else {
                &["pipenv", "install", "--skip-lock"]
            };
            draft.cached_step(fills, "install", because, argv);
            draft.cache("packages", ".cache/pipenv");
        }
    }
}
