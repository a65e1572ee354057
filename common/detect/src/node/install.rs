//! Chooses a Node.js project's runtime version and package manager, and plans the installation of its dependencies.

use serde_json::Value;

use super::package::Package;
use crate::tree::SourceTree;
use crate::{AtRun, DetectError, Draft, fetch, versions};

/// A package manager: its lock files and its install commands with and without one.
pub(super) struct Manager {
    pub name: &'static str,
    locks: &'static [&'static str],
    locked: &'static [&'static str],
    unlocked: &'static [&'static str],
    /// Cache directory, relative to the build's home.
    cache: &'static str,
}

static MANAGERS: [Manager; 4] = [
    Manager {
        name: "npm",
        locks: &["package-lock.json", "npm-shrinkwrap.json"],
        locked: &["npm", "ci", "--include=dev", "--no-audit", "--no-fund"],
        unlocked: &["npm", "install", "--include=dev", "--no-audit", "--no-fund"],
        cache: ".npm",
    },
    Manager {
        name: "pnpm",
        locks: &["pnpm-lock.yaml"],
        locked: &[
            "pnpm",
            "install",
            "--frozen-lockfile",
            "--prefer-offline",
            "--prod=false",
        ],
        unlocked: &["pnpm", "install", "--prod=false"],
        cache: ".local/share/pnpm/store",
    },
    Manager {
        name: "yarn",
        locks: &["yarn.lock"],
        locked: &["yarn", "install", "--frozen-lockfile", "--production=false"],
        unlocked: &["yarn", "install", "--production=false"],
        cache: ".cache/yarn",
    },
    Manager {
        name: "bun",
        locks: &["bun.lock", "bun.lockb"],
        locked: &["bun", "install", "--frozen-lockfile"],
        unlocked: &["bun", "install"],
        cache: ".bun/install/cache",
    },
];
/// Install command of Yarn 2 and later, which has different flags.
const BERRY: [&str; 3] = ["yarn", "install", "--immutable"];
/// Builds set `CI`, which would make Yarn refuse to create the lock file.
const BERRY_UNLOCKED: [&str; 3] = ["yarn", "install", "--no-immutable"];

/// The first pnpm that writes a lock file with two YAML documents, and the Node.js versions that it runs on.
const PNPM_TWO_DOCUMENTS: u64 = 11;
const PNPM_NODE: &str = ">= 22.13";

/// Frameworks, the major version from which they need a newer Node.js, and that Node.js. The strictest comes first.
const FRAMEWORK_NODE: [(&str, u64, &str); 4] = [
    ("@sveltejs/kit", 3, ">= 22.17"),
    ("@nestjs/cli", 12, ">= 22"),
    ("vite", 7, ">= 20.19"),
    ("next", 16, ">= 20.9"),
];

/// Size of the largest lock file that is searched for Node.js versions.
const LOCK_MAX: usize = 8 << 20;

/// Heroku's hooks. The second replaces the `build` script.
const PREBUILD: &str = "heroku-prebuild";
pub(super) const POSTBUILD: &str = "heroku-postbuild";
const CLEANUP: &str = "heroku-cleanup";

/// Node.js major versions by the names that nvm accepts after `lts/`.
const LTS_NAMES: [(&str, &str); 6] = [
    ("fermium", "14"),
    ("gallium", "16"),
    ("hydrogen", "18"),
    ("iron", "20"),
    ("jod", "22"),
    ("krypton", "24"),
];

/// How the dependencies were installed.
#[derive(Clone, Copy)]
pub(super) struct Installed {
    pub manager: &'static str,
    /// Whether there is no `node_modules`, so that only Yarn can start a program.
    pub plug_and_play: bool,
}

pub(super) fn lock_file(tree: &SourceTree<'_>) -> Option<&'static str> {
    MANAGERS
        .iter()
        .find_map(|manager| tree.first(manager.locks))
}

/// Returns the package manager, whether its lock file exists, and the evidence.
fn manager(
    tree: &SourceTree<'_>,
    package: &Package,
) -> Result<(&'static Manager, bool, String), DetectError> {
    let locked = |manager: &Manager| manager.locks.iter().copied().find(|lock| tree.has(lock));
    if let Some(named) = package.text("/packageManager") {
        let name = named.split('@').next().unwrap_or("");
        let Some(manager) = MANAGERS.iter().find(|m| m.name == name) else {
            return Err(DetectError::new(
                format!(
                    "package.json specifies an unsupported package manager `{}`",
                    named.escape_debug()
                ),
                "supported package managers: npm, pnpm, yarn, bun",
            ));
        };
        return Ok((
            manager,
            locked(manager).is_some(),
            format!("packageManager in package.json: {named}"),
        ));
    }
    let found: Vec<(&Manager, &str)> = MANAGERS
        .iter()
        .filter_map(|m| Some((m, locked(m)?)))
        .collect();
    // `devEngines` may allow several package managers, so a single lock file is better evidence.
    let allowed = package.dev_engines("packageManager");
    let named = |(name, _): &(&str, _)| MANAGERS.iter().find(|m| m.name == *name);
    if let Some(manager) = allowed.iter().find_map(named).filter(|_| found.len() != 1) {
        let because = "devEngines in package.json".into();
        return Ok((manager, locked(manager).is_some(), because));
    }
    match found.as_slice() {
        [(manager, lock)] => Ok((manager, true, (*lock).to_owned())),
        [] => {
            let by_engine = MANAGERS
                .iter()
                .skip(1)
                .find(|m| package.text(&format!("/engines/{}", m.name)).is_some());
            let yarn = || tree.has(".yarnrc.yml").then(|| &MANAGERS[2]);
            Ok((
                by_engine.or_else(yarn).unwrap_or(&MANAGERS[0]),
                false,
                "no lock file".into(),
            ))
        }
        [(first, _), ..] => {
            let all: Vec<&str> = found.iter().map(|(_, lock)| *lock).collect();
            Err(DetectError::new(
                format!(
                    "found lock files of multiple package managers: {}",
                    all.join(", ")
                ),
                format!(
                    "delete the unused ones, or choose one in package.json: \"packageManager\": \"{}@VERSION\"",
                    first.name
                ),
            ))
        }
    }
}

/// Returns the requested Node.js version and its source.
pub(super) fn node_version(
    tree: &SourceTree<'_>,
    package: Option<&Package>,
) -> (Option<String>, String) {
    if let Some((text, file)) =
        versions::from_files(tree, &[".nvmrc", ".node-version"], &["nodejs", "node"])
    {
        let text = text.to_lowercase();
        let named = LTS_NAMES
            .iter()
            .find(|(name, _)| text.strip_prefix("lts/") == Some(*name));
        return (
            versions::pin(named.map_or(&text, |(_, number)| number), 1),
            file.to_owned(),
        );
    }
    if let Some(text) = package.and_then(|p| p.text("/volta/node")) {
        return (versions::pin(text, 1), "volta in package.json".to_owned());
    }
    let requested = package.and_then(|p| p.text("/engines/node"));
    if let Some(text) = package.and_then(|p| p.dev_engine_version("runtime", "node")) {
        return (
            versions::range(text),
            "devEngines in package.json".to_owned(),
        );
    }
    if requested.is_none()
        && let Some((major, file)) = image_version(tree)
    {
        return (versions::pin(&major, 1), file.to_owned());
    }
    (
        requested.and_then(versions::range),
        if requested.is_some() {
            "engines in package.json"
        } else {
            "package.json"
        }
        .to_owned(),
    )
}

/// Returns the version of the last Node.js image that the project's Dockerfile starts from, and that file.
fn image_version(tree: &SourceTree<'_>) -> Option<(String, &'static str)> {
    let file = tree.first(&["Dockerfile", "docker/Dockerfile", ".docker/Dockerfile"])?;
    // A generated file only repeats an earlier detection.
    let text = (tree.peek(file)).filter(|text| !text.contains("`optimus init --dockerfile`"))?;
    let text = text.to_lowercase();
    let version = text.lines().rev().find_map(|line| {
        let mut words = line.trim().strip_prefix("from ")?.split_whitespace();
        let image = words.find(|word| !word.starts_with("--"))?;
        let tag = image.rsplit('/').next()?.strip_prefix("node:")?;
        versions::numbers(tag).map(|_| tag.to_owned())
    })?;
    Some((version, file))
}

/// Requires Bun on the node, unless the plan already does.
pub(super) fn require_bun(
    tree: &SourceTree<'_>,
    package: &Package,
    draft: &mut Draft,
    because: &str,
    at_run: AtRun,
) {
    if let Some(bun) = draft.build.tools.iter_mut().find(|tool| tool.name == "bun") {
        bun.at_run = at_run;
        return;
    }
    let (version, because) = match versions::from_files(tree, &[".bun-version"], &["bun"]) {
        Some((text, file)) => (versions::pin(&text, 2), file),
        None => {
            let pinned = pinned_version(package, "bun").and_then(|text| versions::pin(text, 1));
            (
                pinned.or_else(|| package.text("/engines/bun").and_then(versions::range)),
                because,
            )
        }
    };
    draft.tool("bun", version, because, at_run);
}

/// Returns the version in `packageManager`, without its checksum.
fn pinned_version<'p>(package: &'p Package, manager: &str) -> Option<&'p str> {
    package
        .text("/packageManager")?
        .strip_prefix(manager)?
        .strip_prefix('@')?
        .split('+')
        .next()
}

/// Returns the version or range that the project requests for a package manager, in npm's syntax.
fn requested_version(tree: &SourceTree<'_>, package: &Package, manager: &str) -> Option<String> {
    let is_version = |text: &String| versions::range(text).is_some();
    let pinned = pinned_version(package, manager)
        .or_else(|| package.text(&format!("/volta/{manager}")))
        .map(str::to_owned);
    let managed = || Some(versions::from_version_manager(tree, &[manager])?.0).filter(is_version);
    // A range without an upper bound would select a release that rejects the lock file.
    let bounded = |range: Option<&str>| {
        range
            .filter(|range| !range.contains('>') || range.contains('<'))
            .map(str::to_owned)
            .filter(is_version)
    };
    pinned
        .filter(is_version)
        .or_else(|| locked_pnpm(tree).filter(|_| manager == "pnpm"))
        .or_else(|| bounded(package.dev_engine_version("packageManager", manager)))
        .or_else(managed)
        .or_else(|| bounded(package.text(&format!("/engines/{manager}"))))
}

/// Returns the version of pnpm that its lock file records for `devEngines`.
fn locked_pnpm(tree: &SourceTree<'_>) -> Option<String> {
    let text = tree.peek("pnpm-lock.yaml")?;
    let (_, section) = text.split_once("packageManagerDependencies:")?;
    let version = section
        .lines()
        .map(str::trim)
        .skip_while(|line| *line != "pnpm:")
        .find_map(|line| line.strip_prefix("version: "))?;
    versions::numbers(version).map(|_| version.to_owned())
}

/// Returns the lowest major version in a range such as `^11.5.3` or `>= 9`.
fn lowest_major(range: &str) -> Option<u64> {
    versions::numbers(range.trim_start_matches(['^', '~', '>', '=', ' ']))?
        .first()
        .copied()
}

/// Returns the pnpm major version that reads the lock file.
fn pnpm_major(tree: &SourceTree<'_>, package: &Package) -> String {
    let text = tree.peek("pnpm-lock.yaml").unwrap_or_default();
    let format = text
        .lines()
        .find_map(|line| line.strip_prefix("lockfileVersion:"))
        .unwrap_or("")
        .trim()
        .trim_matches(['\'', '"']);
    // Versions 9 and 10 share a format. Version 10 runs only the install scripts that the project's settings allow.
    let has_settings = tree.has("pnpm-workspace.yaml")
        || package
            .json
            .pointer("/pnpm/onlyBuiltDependencies")
            .is_some();
    let oldest = package
        .dev_engine_version("packageManager", "pnpm")
        .or_else(|| package.text("/engines/pnpm"))
        .and_then(lowest_major);
    let major = match format {
        _ if text.contains("\n---\n") => PNPM_TWO_DOCUMENTS,
        "5.3" => 6,
        "5.4" => 7,
        format if format.starts_with("6.") => 8,
        _ if has_settings => 10,
        _ => 9,
    };
    oldest.unwrap_or(0).max(major).to_string()
}

/// Returns the version to install if the project uses Yarn 2 or later.
fn berry_version(tree: &SourceTree<'_>, requested: Option<&str>) -> Option<String> {
    let major_minor = requested
        .and_then(|text| versions::numbers(text.trim_start_matches(['^', '~', '>', '=', ' '])));
    match major_minor.as_deref() {
        Some([0 | 1, ..]) => return None,
        // Some patch releases, and most of version 2, are not in the npm registry.
        Some([major, minor, ..]) if *major >= 3 => return Some(format!("{major}.{minor}")),
        Some([major, ..]) => return Some(major.to_string()),
        _ => {}
    }
    let Some(lock) = tree.peek("yarn.lock") else {
        return tree.has(".yarnrc.yml").then(|| "4".into());
    };
    let format = lock
        .split_once("__metadata:")
        .and_then(|(_, rest)| versions::numbers(rest.split_once("version:")?.1));
    match format.as_deref() {
        Some([..=4]) => Some("2".into()),
        Some([5 | 6]) => Some("3".into()),
        Some(_) => Some("4".into()),
        None => (tree.has(".yarnrc.yml") && !lock.contains("yarn lockfile v1")).then(|| "4".into()),
    }
}

fn uses_plug_and_play(tree: &SourceTree<'_>) -> bool {
    let settings = tree.text(".yarnrc.yml").unwrap_or_default();
    let linker = settings
        .lines()
        .find_map(|line| line.strip_prefix("nodeLinker:"));
    !linker.is_some_and(|name| name.contains("node-modules") || name.contains("pnpm"))
}

/// Returns the Node.js versions that the locked packages accept, and the reason, if npm refuses to install on others.
fn locked_node(tree: &SourceTree<'_>) -> Option<(Option<String>, String)> {
    let settings = tree.text(".npmrc")?.replace(' ', "");
    settings
        .lines()
        .find(|line| *line == "engine-strict=true")?;
    let lock: Value =
        serde_json::from_str(&tree.text_up_to("package-lock.json", LOCK_MAX)?).ok()?;
    let lowest = |package: &Value| {
        let range = versions::range(package["engines"]["node"].as_str()?)?;
        versions::numbers(range.strip_prefix(">= ")?.split(',').next()?)
    };
    let packages = lock["packages"].as_object()?.values();
    let required = packages.filter(|package| package["optional"] != true);
    let parts: Vec<String> = required
        .filter_map(lowest)
        .max()?
        .iter()
        .map(u64::to_string)
        .collect();
    Some((
        versions::at_least(&parts.join(".")),
        "engines in package-lock.json".into(),
    ))
}

/// Returns the Node.js versions that the project's framework runs on, and the reason.
fn framework_node(package: &Package) -> Option<(Option<String>, String)> {
    FRAMEWORK_NODE.iter().find_map(|(name, major, node)| {
        let kinds = ["dependencies", "devDependencies"];
        let range = kinds
            .iter()
            .find_map(|kind| package.json[kind][name].as_str())?;
        (lowest_major(range)? >= *major)
            .then(|| (Some((*node).to_owned()), format!("{name} {major} needs it")))
    })
}

/// Returns whether the package has one of Heroku's hooks, and the build runs it.
pub(super) fn runs_hook(package: &Package, name: &'static str, draft: &mut Draft) -> bool {
    let exists = package.script(name).is_some();
    if exists {
        draft.found_hook(name);
    }
    exists
}

/// Adds the step for one of Heroku's hooks, and returns whether the build runs it.
fn hook(package: &Package, name: &'static str, manager: &str, draft: &mut Draft) -> bool {
    let runs = runs_hook(package, name, draft);
    if runs {
        let script = package.script(name).unwrap_or_default();
        let because = format!("the `{name}` script in package.json: {script}");
        draft.step(name, &because, &[manager, "run", name]);
    }
    runs
}

/// Returns whether the root package has a script that builds it.
pub(super) fn has_build(package: &Package, draft: &mut Draft) -> bool {
    runs_hook(package, POSTBUILD, draft) || package.script("build").is_some()
}

/// Adds the steps that fetch the package manager and install the dependencies.
pub(super) fn install(
    tree: &SourceTree<'_>,
    package: &Package,
    draft: &mut Draft,
    at_run: AtRun,
) -> Result<Installed, DetectError> {
    let (manager, is_locked, because) = manager(tree, package)?;
    let requested = requested_version(tree, package, manager.name);
    let berry = if manager.name == "yarn" {
        berry_version(tree, requested.as_deref())
    } else {
        None
    };
    let spec = match (manager.name, &berry) {
        ("pnpm", _) => Some(format!(
            "pnpm@{}",
            requested.unwrap_or_else(|| pnpm_major(tree, package))
        )),
        ("yarn", Some(version)) => Some(format!("@yarnpkg/cli-dist@{version}")),
        ("yarn", None) => Some(format!("yarn@{}", requested.as_deref().unwrap_or("1"))),
        _ => None,
    };
    let pnpm = spec.as_deref().and_then(|spec| spec.strip_prefix("pnpm@"));
    let (node, node_because) = match (
        node_version(tree, Some(package)),
        pnpm.and_then(lowest_major),
    ) {
        ((None, _), Some(major @ PNPM_TWO_DOCUMENTS..)) => {
            (Some(PNPM_NODE.into()), format!("pnpm {major} needs it"))
        }
        ((None, because), _) => locked_node(tree)
            .or_else(|| framework_node(package))
            .unwrap_or((None, because)),
        (requested, _) => requested,
    };
    draft.tool("node", node, &node_because, at_run);
    if let Some(spec) = spec {
        fetch::with_npm(
            tree,
            draft,
            manager.name,
            &spec,
            &because,
            at_run != AtRun::No,
        );
    } else if manager.name == "bun" {
        require_bun(tree, package, draft, &because, AtRun::No);
    }
    let berry = berry.is_some();
    // Yarn 2 and later run no script before an installation.
    let has_prebuild = !berry && hook(package, PREBUILD, manager.name, draft);
    let has = |kind: &str| {
        package
            .json
            .get(kind)
            .and_then(Value::as_object)
            .is_some_and(|all| !all.is_empty())
    };
    let has_dependencies = [
        "dependencies",
        "devDependencies",
        "optionalDependencies",
        "workspaces",
    ]
    .iter()
    .any(|k| has(k))
        || package.json.get("workspaces").is_some()
        || (berry && has_build(package, draft));
    let plug_and_play = berry && has_dependencies && uses_plug_and_play(tree);
    if plug_and_play {
        // By default, the packages would stay in the build's home directory and be missing at runtime.
        draft.build_env(&[("YARN_ENABLE_GLOBAL_CACHE", "false")]);
    }
    // The artifact would otherwise contain a browser that only the tests use.
    let is_listed = |kind: &str| package.json[kind].get("puppeteer").is_some();
    if is_listed("devDependencies") && !is_listed("dependencies") {
        draft.build_env(&[("PUPPETEER_CACHE_DIR", "/tmp/puppeteer")]);
    }
    if has_dependencies {
        draft.build_env(&[("CI", "true")]);
        let command: &[&str] = match (berry, is_locked) {
            (true, true) => &BERRY,
            (true, false) => &BERRY_UNLOCKED,
            (false, true) => manager.locked,
            (false, false) => manager.unlocked,
        };
        // Plug'n'Play has no node_modules, and workspace packages have their own.
        let cacheable = is_locked
            && !berry
            && !has_prebuild
            && !package.installs_own_files()
            && !tree.has("pnpm-workspace.yaml");
        let fills = if cacheable {
            let config = [".npmrc", ".yarnrc"].iter().filter(|file| tree.has(file));
            let key = ["package.json"]
                .iter()
                .chain(manager.locks.iter().filter(|lock| tree.has(lock)))
                .chain(config);
            draft.keyed_cache(
                "node_modules",
                "node_modules",
                key.map(|file| (*file).to_owned()).collect(),
            );
            Some("node_modules")
        } else {
            None
        };
        draft.cached_step(fills, "install", &because, command);
        draft.cache(
            &format!("packages of {}", manager.name),
            if berry {
                ".yarn/berry/cache"
            } else {
                manager.cache
            },
        );
        if !is_locked {
            let name = manager.name;
            draft.notes.push(format!(
                "no lock file found, so dependency versions may change between builds: run `{name} install` and commit the lock file"
            ));
        }
    }
    if berry {
        hook(package, PREBUILD, manager.name, draft);
    }
    draft.build.path.push("node_modules/.bin".into());
    Ok(Installed {
        manager: manager.name,
        plug_and_play,
    })
}

/// Adds the steps that build the package in `dir`. Heroku runs only the hooks of the root package.
pub(super) fn build(package: &Package, dir: &str, installed: Installed, draft: &mut Draft) {
    if !(dir.is_empty() && hook(package, POSTBUILD, installed.manager, draft)) {
        build_script(package, dir, installed, draft);
    }
    if dir.is_empty() {
        hook(package, CLEANUP, installed.manager, draft);
    }
}

/// Adds the steps that build the root package of a server. Its script's migrations become the release command.
pub(super) fn build_server(
    tree: &SourceTree<'_>,
    package: &Package,
    installed: Installed,
    draft: &mut Draft,
) {
    let name = match runs_hook(package, POSTBUILD, draft) {
        true => POSTBUILD,
        false => "build",
    };
    // With Plug'n'Play, only Yarn finds the script's programs.
    let split = super::migrations::split_build(tree, package, name);
    let Some((rest, migrations)) = split.filter(|_| !installed.plug_and_play) else {
        return build(package, "", installed, draft);
    };
    let because = format!("the `{name}` script in package.json");
    if !rest.is_empty() {
        let because = format!("{because}, without its migrations");
        draft.step(name, &because, &["sh", "-c", &rest]);
    }
    draft.release = Some((migrations, because));
    hook(package, CLEANUP, installed.manager, draft);
}

fn build_script(package: &Package, dir: &str, installed: Installed, draft: &mut Draft) {
    let Some(script) = package.script("build") else {
        return;
    };
    let argv = match (installed.manager, dir) {
        (manager, "") => vec![manager, "run", "build"],
        ("npm", _) => vec!["npm", "--prefix", dir, "run", "build"],
        ("pnpm", _) => vec!["pnpm", "--dir", dir, "run", "build"],
        ("bun", _) => vec!["bun", "run", "--cwd", dir, "build"],
        (manager, _) => vec![manager, "--cwd", dir, "run", "build"],
    };
    let separator = if dir.is_empty() { "" } else { "/" };
    draft.step(
        "build",
        &format!("the `build` script in {dir}{separator}package.json: {script}"),
        &argv,
    );
}
