//! Detects Node.js projects: the package manager from the lock file, the start command from `package.json`, and a
//! static site's output directory.

use serde_json::Value;

use super::tree::SourceTree;
use super::{AtRun, DetectError, Draft, FRAMEWORK_MEMORY, Port, port_of, site, versions};

/// A package manager: its lock files and its install commands with and without one.
struct Manager {
    name: &'static str,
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
        locked: &["pnpm", "install", "--frozen-lockfile", "--prefer-offline", "--prod=false"],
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

/// Commands that start a development server, which is unfit for production.
const DEV_SERVERS: [&str; 13] = [
    "react-scripts start",
    "ng serve",
    "vue-cli-service serve",
    "vite",
    "astro dev",
    "expo start",
    "next dev",
    "nuxt dev",
    "webpack serve",
    "webpack-dev-server",
    "parcel",
    "gatsby develop",
    "nodemon",
];
const MAINS: [&str; 9] =
    ["server.js", "index.js", "app.js", "main.js", "server.mjs", "index.mjs", "src/index.js", "src/server.js", "index.ts"];
/// Node.js versions that run TypeScript directly.
const RUNS_TYPES: &str = ">= 22.18";

struct Package {
    json: Value,
}

impl Package {
    fn read(tree: &SourceTree<'_>) -> Result<Option<Self>, DetectError> {
        let Some(text) = tree.text("package.json") else { return Ok(None) };
        let json: Value = serde_json::from_str(&text).map_err(|error| {
            let why = error.to_string();
            let why = why.split(" at line").next().unwrap_or("").to_owned();
            DetectError::new(
                format!("package.json is not valid JSON, line {}: {why}", error.line()),
                "fix the file; a missing or trailing comma is a common cause",
            )
        })?;
        Ok(Some(Package { json }))
    }

    fn text(&self, pointer: &str) -> Option<&str> {
        self.json.pointer(pointer).and_then(Value::as_str).map(str::trim).filter(|text| !text.is_empty())
    }

    fn script(&self, name: &str) -> Option<&str> {
        self.json.get("scripts").and_then(|scripts| scripts.get(name)).and_then(Value::as_str).map(str::trim).filter(|s| !s.is_empty())
    }

    fn depends(&self, name: &str) -> bool {
        ["dependencies", "devDependencies"].iter().any(|kind| self.json.get(*kind).is_some_and(|all| all.get(name).is_some()))
    }

    /// Whether the installed files depend on more than the manifest and the lock file.
    fn installs_own_files(&self) -> bool {
        let scripts = ["preinstall", "install", "postinstall", "prepare", "prepublish"].iter().any(|name| self.script(name).is_some());
        let kinds = ["dependencies", "devDependencies", "optionalDependencies"];
        let versions = kinds.iter().filter_map(|kind| self.json.get(*kind)?.as_object()).flat_map(|all| all.values());
        let local = versions
            .filter_map(Value::as_str)
            .any(|version| ["file:", "link:", "portal:", "workspace:", "patch:", "./", "../"].iter().any(|own| version.starts_with(own)));
        scripts || local || self.json.get("workspaces").is_some()
    }
}

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    if tree.has("package.json") {
        return Some("package.json".to_owned());
    }
    tree.first(&["server.js", "index.js", "app.js", "main.js", "server.mjs", "index.mjs"])
        .filter(|_| !tree.has("index.html"))
        .map(str::to_owned)
}

pub(super) fn misspelt(tree: &SourceTree<'_>) -> Option<DetectError> {
    let lock = MANAGERS.iter().flat_map(|m| m.locks).find(|lock| tree.has(lock));
    let similar = tree
        .files("")
        .into_iter()
        .find(|name| matches!(name.to_lowercase().as_str(), "package.json" | "packages.json" | "package.jsn" | "pacakge.json"));
    match (similar, lock) {
        (Some(similar), _) => Some(DetectError::new(
            format!("`{similar}` is ignored; the manifest must be named package.json"),
            format!("rename it: mv {similar} package.json"),
        )),
        (None, Some(lock)) => {
            Some(DetectError::new(format!("found {lock}, but package.json is missing"), "add package.json to the source"))
        }
        (None, None) => None,
    }
}

/// Returns the package manager, whether its lock file exists, and the evidence.
fn manager(tree: &SourceTree<'_>, package: &Package) -> Result<(&'static Manager, bool, String), DetectError> {
    let locked = |manager: &Manager| manager.locks.iter().copied().find(|lock| tree.has(lock));
    if let Some(named) = package.text("/packageManager") {
        let name = named.split('@').next().unwrap_or("");
        let Some(manager) = MANAGERS.iter().find(|m| m.name == name) else {
            return Err(DetectError::new(
                format!("package.json specifies an unsupported package manager `{}`", named.escape_debug()),
                "supported package managers: npm, pnpm, yarn, bun",
            ));
        };
        return Ok((manager, locked(manager).is_some(), format!("packageManager in package.json: {named}")));
    }
    let found: Vec<(&Manager, &str)> = MANAGERS.iter().filter_map(|m| Some((m, locked(m)?))).collect();
    match found.as_slice() {
        [(manager, lock)] => Ok((manager, true, (*lock).to_owned())),
        [] => {
            let by_engine = MANAGERS.iter().skip(1).find(|m| package.text(&format!("/engines/{}", m.name)).is_some());
            let yarn = || tree.has(".yarnrc.yml").then(|| &MANAGERS[2]);
            Ok((by_engine.or_else(yarn).unwrap_or(&MANAGERS[0]), false, "no lock file".into()))
        }
        [(first, _), ..] => {
            let all: Vec<&str> = found.iter().map(|(_, lock)| *lock).collect();
            Err(DetectError::new(
                format!("found lock files of multiple package managers: {}", all.join(", ")),
                format!("delete the unused ones, or choose one in package.json: \"packageManager\": \"{}@VERSION\"", first.name),
            ))
        }
    }
}

fn version(tree: &SourceTree<'_>, package: Option<&Package>) -> (Option<String>, String) {
    for file in [".nvmrc", ".node-version"] {
        if let Some(text) = tree.text(file) {
            let word = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#')).unwrap_or("").to_lowercase();
            let named = [("lts/hydrogen", "18"), ("lts/iron", "20"), ("lts/jod", "22"), ("lts/krypton", "24")];
            let word = named.iter().find(|(name, _)| *name == word).map_or(word.as_str(), |(_, number)| number);
            return (versions::pin(word, 1), file.to_owned());
        }
    }
    if let Some(text) = versions::from_version_manager(tree, &["nodejs", "node"]) {
        return (versions::pin(&text.0, 1), text.1.to_owned());
    }
    let requested = package.and_then(|p| p.text("/engines/node"));
    (requested.and_then(versions::range), if requested.is_some() { "engines in package.json" } else { "package.json" }.to_owned())
}

/// Adds the steps that install dependencies and run the `build` script.
fn install_and_build(tree: &SourceTree<'_>, package: &Package, draft: &mut Draft, at_run: AtRun) -> Result<&'static Manager, DetectError> {
    let (manager, is_locked, because) = manager(tree, package)?;
    let (node, node_because) = version(tree, Some(package));
    draft.tool("node", node, &node_because, at_run);
    if manager.name != "npm" {
        let pinned = package.text("/packageManager").and_then(|text| versions::pin(text.split_once('@')?.1, 1));
        let requested = || package.text(&format!("/engines/{}", manager.name)).and_then(versions::range);
        draft.tool(manager.name, pinned.or_else(requested).or_else(|| version_from_lockfile(tree, manager)), &because, AtRun::No);
    }
    let has = |kind: &str| package.json.get(kind).and_then(Value::as_object).is_some_and(|all| !all.is_empty());
    let has_dependencies = ["dependencies", "devDependencies", "optionalDependencies", "workspaces"].iter().any(|k| has(k))
        || package.json.get("workspaces").is_some();
    let berry = manager.name == "yarn"
        && (tree.has(".yarnrc.yml")
            || package.text("/packageManager").and_then(|t| versions::pin(t.split_once('@')?.1, 1)).is_some_and(|v| v != ">= 1, < 2"));
    if has_dependencies {
        draft.build_env(&[("CI", "true")]);
        let command: &[&str] = match (berry, is_locked) {
            (true, true) => &BERRY,
            (true, false) => &BERRY[..2],
            (false, true) => manager.locked,
            (false, false) => manager.unlocked,
        };
        // Plug'n'Play has no node_modules, and workspace packages have their own.
        let cacheable = is_locked && !berry && !package.installs_own_files() && !tree.has("pnpm-workspace.yaml");
        let fills = if cacheable {
            let config = [".npmrc", ".yarnrc"].iter().filter(|file| tree.has(file));
            let key = ["package.json"].iter().chain(manager.locks.iter().filter(|lock| tree.has(lock))).chain(config);
            draft.keyed_cache("node_modules", "node_modules", key.map(|file| (*file).to_owned()).collect());
            Some("node_modules")
        } else {
            None
        };
        draft.cached_step(fills, "install", &because, command);
        draft.cache(&format!("packages of {}", manager.name), if berry { ".yarn/berry/cache" } else { manager.cache });
        if !is_locked {
            let name = manager.name;
            draft.notes.push(format!(
                "no lock file found, so dependency versions may change between builds: run `{name} install` and commit the lock file"
            ));
        }
    }
    if let Some(script) = package.script("build") {
        draft.step("build", &format!("the `build` script in package.json: {script}"), &[manager.name, "run", "build"]);
    }
    draft.build.path.push("node_modules/.bin".into());
    Ok(manager)
}

/// Infers pnpm's major version from its lock file format.
fn version_from_lockfile(tree: &SourceTree<'_>, manager: &Manager) -> Option<String> {
    let text = if manager.name == "pnpm" { tree.peek("pnpm-lock.yaml")? } else { return None };
    let version = text.lines().find_map(|line| line.strip_prefix("lockfileVersion:"))?.trim().trim_matches(['\'', '"']).to_owned();
    match version.as_str() {
        "5.3" => Some(">= 6, < 7".into()),
        "5.4" => Some(">= 7, < 8".into()),
        v if v.starts_with("6.") => Some(">= 8, < 9".into()),
        v if v.starts_with("9.") => Some(">= 9".into()),
        _ => None,
    }
}

/// Handles `package.json` beside another language's manifest. It may build pages or styles, but is never started.
pub(super) fn plan_asset_build(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let Some(package) = Package::read(tree)? else { return Ok(()) };
    if package.script("build").is_none() {
        draft.notes.push("package.json has no `build` script, so it is ignored".into());
        return Ok(());
    }
    install_and_build(tree, &package, draft, AtRun::No)?;
    draft.build.leave_out.push("node_modules".into());
    draft.notes.push("package.json is only used for the build; to run it as the application, set build = { language = \"node\" }".into());
    Ok(())
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let Some(package) = Package::read(tree)? else {
        let Some(file) = tree.first(&MAINS) else {
            return Err(DetectError::new("no package.json found", "add one: `npm init`"));
        };
        let (node, because) = version(tree, None);
        draft.tool("node", node, if because == "package.json" { file } else { &because }, AtRun::SameMajor);
        draft.run_env(&[("NODE_ENV", "production")]);
        return program(tree, draft, file, file);
    };
    if let Some((name, dir)) = static_site(tree, &package) {
        if package.script("build").is_none() {
            let command = if name == "Expo" { "expo export --platform web" } else { "vite build" };
            return Err(DetectError::new(
                format!("package.json depends on {name}, but has no `build` script to generate the site"),
                format!("add one to \"scripts\", such as \"build\": \"{command}\""),
            ));
        }
        install_and_build(tree, &package, draft, AtRun::No)?;
        draft.title = format!("a site built with {name}");
        draft.build.leave_out.push("node_modules".into());
        site::serve_app(draft, &dir, &format!("{name} builds a static site into {dir}/, and there is no server to start"));
        return Ok(());
    }
    let manager = install_and_build(tree, &package, draft, AtRun::SameMajor)?;
    draft.run_env(&[("NODE_ENV", "production")]);
    start(tree, &package, manager, draft)
}

/// Detects a static site that needs no server of its own. Returns its framework and output directory.
fn static_site(tree: &SourceTree<'_>, package: &Package) -> Option<(&'static str, String)> {
    let start = package.script("start");
    if start.is_some_and(|script| !is_dev_server(script)) {
        return None;
    }
    let config = |names: &[&str]| names.iter().find_map(|name| tree.peek(name)).unwrap_or_default();
    // `outDir: 'www'`
    let config_dir = |text: &str, key: &str| {
        let (_, rest) = text.split_once(key)?;
        let rest = rest.trim_start_matches([' ', ':', '=', '\n', '"']);
        let rest = rest.strip_prefix(['\'', '"', '`']).unwrap_or(rest);
        let dir: String = rest.chars().take_while(|c| c.is_ascii_alphanumeric() || "._-/".contains(*c)).collect();
        let dir = dir.trim_start_matches("./").trim_end_matches('/').to_owned();
        (!dir.is_empty() && !dir.contains("..")).then_some(dir)
    };
    if package.depends("next") {
        let text = config(&["next.config.js", "next.config.mjs", "next.config.ts"]);
        return (text.contains("output: 'export'") || text.contains("output: \"export\"")).then(|| ("Next.js", "out".to_owned()));
    }
    if package.depends("astro") {
        let text = config(&["astro.config.mjs", "astro.config.ts", "astro.config.js"]);
        let server = ["output: 'server'", "output: \"server\"", "adapter:"].iter().any(|sign| text.contains(sign));
        return (!server).then(|| ("Astro", config_dir(&text, "outDir").unwrap_or_else(|| "dist".into())));
    }
    let server_frameworks =
        ["nuxt", "@sveltejs/kit", "@remix-run/serve", "@react-router/serve", "express", "fastify", "koa", "@nestjs/core", "hono"];
    if package.depends("@react-router/dev") && config(&["react-router.config.ts", "react-router.config.js"]).contains("ssr: false") {
        return Some(("React Router", "build/client".into()));
    }
    if server_frameworks.iter().any(|name| package.depends(name)) {
        return None;
    }
    if package.depends("expo") && package.depends("react-native-web") {
        return Some(("Expo", "dist".into()));
    }
    if package.depends("react-scripts") {
        return Some(("Create React App", "build".into()));
    }
    if package.depends("@angular/core") {
        let text = tree.text("angular.json").unwrap_or_default();
        let json: Value = serde_json::from_str(&text).unwrap_or_default();
        let project = json.get("projects").and_then(Value::as_object).and_then(|all| all.iter().next());
        let (name, options) =
            project.map(|(name, p)| (name.clone(), p.pointer("/architect/build/options").cloned().unwrap_or_default()))?;
        let dir = options
            .get("outputPath")
            .and_then(|path| path.as_str().or_else(|| path.get("base")?.as_str()))
            .map_or(format!("dist/{name}"), str::to_owned);
        // The `application` builder puts the browser files into a subdirectory.
        let builder = project.and_then(|(_, p)| p.pointer("/architect/build/builder")?.as_str()).unwrap_or("");
        return Some(("Angular", if builder.ends_with(":application") { format!("{dir}/browser") } else { dir }));
    }
    if package.depends("@vue/cli-service") {
        return Some(("Vue CLI", "dist".into()));
    }
    if package.depends("vite") {
        let text = config(&["vite.config.ts", "vite.config.js", "vite.config.mjs", "vite.config.mts"]);
        return Some(("Vite", config_dir(&text, "outDir").unwrap_or_else(|| "dist".into())));
    }
    if package.depends("gatsby") {
        return Some(("Gatsby", "public".into()));
    }
    None
}

fn is_dev_server(script: &str) -> bool {
    let has_dev_args = |rest: &str| rest.starts_with(' ') && !rest.starts_with(" preview");
    DEV_SERVERS.iter().any(|known| script.strip_prefix(known).is_some_and(|rest| rest.is_empty() || has_dev_args(rest)))
}

/// Frameworks that build a server, as dependency, display name and start command.
static SERVERS: [(&str, &str, &str); 6] = [
    ("nuxt", "Nuxt", "node .output/server/index.mjs"),
    ("next", "Next.js", "next start"),
    ("@sveltejs/adapter-node", "SvelteKit", "node build"),
    ("@remix-run/serve", "Remix", "remix-serve build/server/index.js"),
    ("@react-router/serve", "React Router", "react-router-serve build/server/index.js"),
    ("@astrojs/node", "Astro", "HOST=0.0.0.0 exec node dist/server/entry.mjs"),
];

fn start(tree: &SourceTree<'_>, package: &Package, manager: &Manager, draft: &mut Draft) -> Result<(), DetectError> {
    let framework = SERVERS.iter().find(|(dependency, ..)| package.depends(dependency));
    if let Some((_, name, _)) = framework {
        draft.title = format!("Node.js with {name}");
        draft.memory = Some(FRAMEWORK_MEMORY);
    }
    if package.depends("next") {
        draft.cache("Next.js", "./.next/cache");
        draft.build.leave_out.push(".next/cache".into());
    }
    // Nest's `start` compiles first, and `start:prod` is meant for production.
    let script = ["start:prod", "start"].into_iter().find_map(|name| Some((name, package.script(name)?)));
    if let Some((name, script)) = script.filter(|(_, script)| !is_dev_server(script)) {
        let because = format!("the `{name}` script in package.json");
        let has_hooks = package.script(&format!("pre{name}")).or_else(|| package.script(&format!("post{name}"))).is_some();
        // Run the command directly if possible, because a package manager may not forward signals.
        let run = if has_hooks { format!("{} run {name}", manager.name) } else { script.to_owned() };
        let (port, port_because) = match (framework, ports_of_script(tree, script)) {
            (Some((_, name, _)), _) => (Port::Given, format!("{name} reads $PORT")),
            (None, Some(found)) => found,
            (None, None) => port_from_dependencies(package),
        };
        if let Some(tool) = draft.build.tools.iter_mut().find(|tool| run.split_whitespace().next() == Some(tool.name.as_str())) {
            tool.at_run = AtRun::SameMajor;
        }
        if run.starts_with("bun ") {
            draft.build.tools.retain(|tool| tool.name != "node"); // bun is the runtime
        }
        let (port, port_because) = if port == Port::None { port_from_dependencies(package) } else { (port, port_because) };
        draft.set_start(run, because, port, port_because);
        return Ok(());
    }
    if let Some((_, name, run)) = framework {
        draft.set_web_start(*run, format!("the {name} build output"));
        return Ok(());
    }
    let main = package.text("/main").map(|main| main.trim_start_matches("./").to_owned());
    // The file that `main` names may exist only after the build.
    let built = package.script("build").is_some();
    if let Some(main) = main.filter(|main| tree.has(main) || built) {
        return program(tree, draft, &main, "main in package.json").map(|()| fall_back_to_dependency_port(package, draft));
    }
    if let Some(file) = tree.first(&MAINS) {
        return program(tree, draft, file, file).map(|()| fall_back_to_dependency_port(package, draft));
    }
    let workspaces: Vec<&str> = package
        .json
        .get("workspaces")
        .map(|w| w.get("packages").unwrap_or(w))
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    draft.no_start = Some(if workspaces.is_empty() && !tree.has("pnpm-workspace.yaml") {
        DetectError::new("package.json defines no start command", "add \"start\": \"node FILE\" to its \"scripts\"")
    } else {
        let of = if workspaces.is_empty() { "pnpm-workspace.yaml".to_owned() } else { workspaces.join(", ") };
        DetectError::new(
            format!("this is a workspace ({of}), and its package.json does not specify which package to start"),
            format!(
                "add \"start\" to the \"scripts\" at the root, such as \"{} --workspace=NAME start\"",
                if manager.name == "npm" { "npm run" } else { manager.name }
            ),
        )
    });
    Ok(())
}

/// Sets `node FILE` as the start command.
fn program(tree: &SourceTree<'_>, draft: &mut Draft, file: &str, because: &str) -> Result<(), DetectError> {
    if file.ends_with(".ts")
        && let Some(node) = draft.build.tools.iter_mut().find(|tool| tool.name == "node")
    {
        node.version.get_or_insert_with(|| RUNS_TYPES.into());
    }
    let (port, port_because) = port_of(file, &tree.peek(file).unwrap_or_default());
    draft.set_start(format!("node {file}"), because, port, port_because);
    Ok(())
}

fn fall_back_to_dependency_port(package: &Package, draft: &mut Draft) {
    if let Some(start) = &mut draft.start
        && start.process.port == Port::None
    {
        (start.process.port, start.port_because) = port_from_dependencies(package);
    }
}

/// Infers the port from a script's command line or the file that it runs.
fn ports_of_script(tree: &SourceTree<'_>, script: &str) -> Option<(Port, String)> {
    if script.contains("$PORT") {
        return Some((Port::Given, "the command line uses $PORT".into()));
    }
    let file = script.split_whitespace().map(|word| word.trim_start_matches("./")).find(|word| tree.has(word))?;
    Some(port_of(file, &tree.peek(file)?))
}

fn port_from_dependencies(package: &Package) -> (Port, String) {
    let web_frameworks =
        ["express", "fastify", "koa", "@nestjs/core", "hono", "@hapi/hapi", "restify", "socket.io", "ws", "polka", "serve", "http-server"];
    match web_frameworks.into_iter().find(|name| package.depends(name)) {
        Some(name) => (Port::Given, format!("package.json depends on {name}")),
        None => (Port::None, "no listening port detected".into()),
    }
}
