//! Decides how to start a Node.js or Bun server, and on which port it listens.

use super::install::{self, Installed};
use super::package::{Package, WEB_FRAMEWORKS};
use super::workspace;
use crate::compose::has_compose_file;
use crate::tree::SourceTree;
use crate::{AtRun, DetectError, Draft, FRAMEWORK_MEMORY, Port, mentions, port_of};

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
pub(super) const MAINS: [&str; 11] = [
    "server.js",
    "index.js",
    "app.js",
    "main.js",
    "server.mjs",
    "index.mjs",
    "src/index.js",
    "src/server.js",
    "index.ts",
    "server.ts",
    "src/index.ts",
];
/// Node.js versions that run TypeScript directly.
const RUNS_TYPES: &str = ">= 22.18";
/// Libraries of bots, queue consumers and schedulers, which need no port.
const WORKER_LIBRARIES: &str = "discord.js eris telegraf grammy node-telegram-bot-api tmi.js mineflayer \
    bull bullmq bee-queue agenda pg-boss graphile-worker amqplib kafkajs sqs-consumer @temporalio/worker";
/// Words in the command of a program that needs no port.
const WORKER_WORDS: [&str; 5] = ["worker", "bot", "consumer", "cron", "scheduler"];
const PORT_ASSUMED: &str = "a `start` script usually starts a server";
const NITRO: &str = "node .output/server/index.mjs";
/// Without these, SvelteKit assumes HTTPS, and refuses forms that are posted over HTTP as cross-site.
pub(crate) const ORIGIN_VARIABLES: [(&str, &str); 2] = [
    ("PROTOCOL_HEADER", "x-forwarded-proto"),
    ("HOST_HEADER", "x-forwarded-host"),
];

/// Frameworks that build a server, as dependency, display name and start command. The command is empty if it depends on
/// an adapter that the project has not chosen.
static SERVERS: [(&str, &str, &str); 13] = [
    ("@strapi/strapi", "Strapi", "strapi start"),
    ("nuxt", "Nuxt", NITRO),
    ("next", "Next.js", "next start"),
    ("@sveltejs/adapter-node", "SvelteKit", "node build"),
    (
        "@remix-run/serve",
        "Remix",
        "remix-serve build/server/index.js",
    ),
    (
        "@react-router/serve",
        "React Router",
        "react-router-serve build/server/index.js",
    ),
    (
        "@astrojs/node",
        "Astro",
        "HOST=0.0.0.0 exec node dist/server/entry.mjs",
    ),
    ("@solidjs/start", "SolidStart", NITRO),
    ("nitro", "Nitro", NITRO),
    ("@tanstack/nitro-v2-vite-plugin", "TanStack Start", NITRO),
    ("@tanstack/react-start", "TanStack Start", ""),
    ("@tanstack/solid-start", "TanStack Start", ""),
    ("@sveltejs/kit", "SvelteKit", ""),
];

pub(super) fn is_dev_server(script: &str) -> bool {
    let has_dev_args = |rest: &str| rest.starts_with(' ') && !rest.starts_with(" preview");
    DEV_SERVERS.iter().any(|known| {
        script
            .strip_prefix(known)
            .is_some_and(|rest| rest.is_empty() || has_dev_args(rest))
    })
}

/// Returns the name and command of the script that starts the package in production.
pub(super) fn start_script(package: &Package) -> Option<(&'static str, &str)> {
    // Nest's `start` compiles first, and `start:prod` is meant for production.
    ["start:prod", "start"]
        .into_iter()
        .find_map(|name| Some((name, package.script(name)?)))
        .filter(|(_, script)| !is_dev_server(script))
}

/// Returns the name and start command of the package's server framework.
pub(super) fn framework(package: &Package) -> Option<(&'static str, &'static str)> {
    SERVERS
        .iter()
        .find(|(dependency, ..)| package.depends(dependency))
        .map(|(_, name, run)| (*name, *run))
}

pub(super) fn plan(tree: &SourceTree<'_>, root: &Package, installed: Installed, draft: &mut Draft) {
    // In a workspace, the root's dependencies do not tell which package to start.
    let members = workspace::members(tree, root);
    let is_workspace_root =
        !members.is_empty() && start_script(root).is_none() && main_file(tree, root).is_none();
    let is_nx_root = tree.has("nx.json") && tree.has_dir("apps");
    if !is_workspace_root || (!is_nx_root && framework(root).is_some()) {
        if is_nx_root
            && draft.procfile.is_none()
            && start_script(root).is_none_or(|(_, script)| script.starts_with("nx serve"))
        {
            draft
                .notes
                .push("this Nx workspace has no production start command: set `build` and `run` for one of apps/ in optimus.toml".into());
        }
        plan_package(tree, root, "", installed, draft);
    } else if draft.procfile.is_none() {
        match workspace::choose(&members) {
            Ok((dir, member)) => {
                if !install::has_build(root, draft) {
                    install::build(member, dir, installed, draft);
                    if member.script("build").is_none() && member.depends("next") {
                        draft.step(
                            "build",
                            &format!("{dir}/package.json depends on next"),
                            &["next", "build", dir],
                        );
                    }
                }
                if members.len() > 1 {
                    draft.notes.push(format!("only {dir} of the workspace is started: add a Procfile to start other packages"));
                }
                draft
                    .build
                    .path
                    .insert(0, format!("{dir}/node_modules/.bin"));
                plan_package(tree, member, dir, installed, draft);
            }
            Err(error) => draft.no_start = Some(error),
        }
    }
    // A root script such as `cd apps/web && npm start` delegates to a member.
    if let Some(start) = draft
        .start
        .as_mut()
        .filter(|start| start.process.port == Port::None || start.port_because == PORT_ASSUMED)
    {
        let run = start.process.run.clone().unwrap_or_default();
        let named = members.iter().find(|(dir, member)| {
            mentions(&run, dir)
                || member
                    .text("/name")
                    .is_some_and(|name| mentions(&run, name))
        });
        if let Some((dir, member)) = named {
            (start.process.port, start.port_because) = port(
                tree,
                member,
                dir,
                start_script(member).map_or("", |(_, script)| script),
            );
            draft.memory = framework(member).map(|_| FRAMEWORK_MEMORY);
        }
    }
    if installed.plug_and_play {
        draft.memory = Some(FRAMEWORK_MEMORY); // Yarn stays in memory as the parent process.
        draft.rewrite_procfile("node", "yarn node");
        draft.rewrite_procfile("npm(?: run)?", "yarn run");
    }
    choose_runtime(tree, root, installed, draft);
}

/// Sets the start command of the package in `dir`.
fn plan_package(
    tree: &SourceTree<'_>,
    package: &Package,
    dir: &str,
    installed: Installed,
    draft: &mut Draft,
) {
    let mut framework = framework(package);
    if framework == Some(("SvelteKit", ""))
        && package.depends("@sveltejs/adapter-auto")
        && draft.procfile.is_none()
        && start_script(package).is_none()
        && main_file(tree, package).is_none()
        && !has_compose_file(tree)
    {
        // This is the only released setting with which adapter-auto builds a Node.js server.
        draft.build_env(&[("GCP_BUILDPACKS", "1")]);
        draft.notes.push(
            "each build installs @sveltejs/adapter-node: to pin its version, use it in place of adapter-auto".into(),
        );
        framework = Some(("SvelteKit", "node build"));
    }
    if framework == Some(("SvelteKit", "node build")) {
        draft.run_env(&ORIGIN_VARIABLES);
    }
    let prefix = if dir.is_empty() {
        String::new()
    } else {
        format!("{dir}/")
    };
    if let Some((name, _)) = framework {
        draft.title = format!("Node.js with {name}");
        draft.memory = Some(FRAMEWORK_MEMORY);
    }
    if package.depends("next") {
        draft.cache("Next.js", &format!("./{prefix}.next/cache"));
        draft.build.exclude.push(format!("{prefix}.next/cache"));
    }
    if package.depends("@astrojs/node") {
        draft.run_env(&[("HOST", "0.0.0.0")]); // Astro listens on localhost by default.
    }
    let (command, run, because) = if let Some((name, script)) = start_script(package) {
        let has_hooks = package
            .script(&format!("pre{name}"))
            .or_else(|| package.script(&format!("post{name}")))
            .is_some();
        // Run the command directly if possible, because a package manager may not forward signals.
        let run = if has_hooks || installed.plug_and_play {
            format!("{} run {name}", installed.manager)
        } else {
            script.to_owned()
        };
        (
            script.to_owned(),
            run,
            format!("the `{name}` script in {prefix}package.json"),
        )
    } else {
        let (command, because) = match (framework, main_file(tree, package)) {
            (Some((name, run)), _) if !run.is_empty() => {
                (run.to_owned(), format!("the {name} build output"))
            }
            (_, Some((file, because))) => (
                file_command(tree, &file, installed.manager == "bun", draft),
                because,
            ),
            (framework, None) => {
                draft.no_start = Some(no_start_error(package, framework.map(|(name, _)| name)));
                return;
            }
        };
        let run = match command.split_once("exec ") {
            _ if !installed.plug_and_play => command.clone(),
            Some((variables, rest)) => format!("{variables}exec yarn {rest}"),
            None => format!("yarn {command}"),
        };
        (command, run, because)
    };
    if command.starts_with("fastify start")
        && !command.contains(" -a")
        && !command.contains("--address")
    {
        draft.run_env(&[("FASTIFY_ADDRESS", "0.0.0.0")]); // Fastify listens on localhost by default.
    }
    let (port, port_because) = port(tree, package, dir, &command);
    let exec = if run.contains(['=', '&', ';', '|']) {
        ""
    } else {
        "exec "
    };
    let run = if dir.is_empty() {
        run
    } else {
        format!("cd {} && {exec}{run}", shell_words::quote(dir))
    };
    draft.set_start(run, because, port, port_because);
}

fn no_start_error(package: &Package, framework: Option<&str>) -> DetectError {
    match (framework, package.script("start")) {
        (Some("SvelteKit"), _) => DetectError::new(
            "this SvelteKit project has no adapter that builds a Node.js server or a static site",
            "install @sveltejs/adapter-node or @sveltejs/adapter-static, and import it in svelte.config.js",
        ),
        (Some(name), _) => DetectError::new(
            format!("this {name} project builds a request handler, but has no server to run it"),
            "install nitro and add its plugin to the Vite configuration, or add a \"start\" script to package.json",
        ),
        (None, Some(script)) => DetectError::new(
            format!("the `start` script in package.json runs a development server: {script}"),
            "add a production command as \"start:prod\" to its \"scripts\"",
        ),
        (None, None) => DetectError::new(
            "package.json defines no start command",
            "add \"start\": \"node FILE\" to its \"scripts\"",
        ),
    }
}

/// Returns the entry point of the root package, and the evidence for it.
fn main_file(tree: &SourceTree<'_>, package: &Package) -> Option<(String, String)> {
    // The file that `main` names may exist only after the build.
    let is_placeholder =
        package.json.get("workspaces").is_some() && package.text("/main") == Some("index.js");
    let is_built = package.script("build").is_some() && !is_placeholder;
    let main = package
        .text("/main")
        .map(|main| main.trim_start_matches("./"))
        .filter(|main| tree.has(main) || is_built);
    let main = main.map(|main| (main.to_owned(), "main in package.json".to_owned()));
    main.or_else(|| {
        tree.first(&MAINS)
            .map(|file| (file.to_owned(), file.to_owned()))
    })
}

/// Returns the command that runs a source file.
pub(super) fn file_command(
    tree: &SourceTree<'_>,
    file: &str,
    installed_with_bun: bool,
    draft: &mut Draft,
) -> String {
    let is_typescript = file.ends_with(".ts") || file.ends_with(".tsx");
    let uses_bun = tree.peek(file).is_some_and(|source| {
        ["Bun.", "\"bun:", "'bun:", "from \"bun\""]
            .iter()
            .any(|sign| source.contains(sign))
    });
    if uses_bun || (is_typescript && (installed_with_bun || tree.has("bunfig.toml"))) {
        return format!("bun {file}");
    }
    if is_typescript
        && let Some(node) = draft
            .build
            .tools
            .iter_mut()
            .find(|tool| tool.name == "node")
    {
        node.version.get_or_insert_with(|| RUNS_TYPES.into());
    }
    format!("node {file}")
}

/// Requires Bun at runtime if a start command uses it. Node.js is then required only if something else needs it.
pub(super) fn choose_runtime(
    tree: &SourceTree<'_>,
    package: &Package,
    installed: Installed,
    draft: &mut Draft,
) {
    let commands = draft.commands();
    let scripts = ["prestart", "start", "start:prod"]
        .into_iter()
        .filter_map(|name| package.script(name));
    let all = commands
        .iter()
        .map(String::as_str)
        .chain(scripts)
        .collect::<Vec<_>>()
        .join("\n");
    if !mentions(&all, "bun") && !mentions(&all, "bunx") {
        return;
    }
    install::require_bun(tree, package, draft, "the start command", AtRun::SameMajor);
    let runs_only_bun = commands
        .iter()
        .all(|run| run.starts_with("bun ") || run.starts_with("bunx "));
    if !runs_only_bun || mentions(&all, "node") {
        return;
    }
    draft.title = draft.title.replacen("Node.js", "Bun", 1);
    if installed.manager == "bun" || draft.build.steps.is_empty() {
        draft.build.tools.retain(|tool| tool.name != "node");
    }
}

/// Infers the port from the framework, the start command, the file that it runs, or the dependencies.
pub(super) fn port(
    tree: &SourceTree<'_>,
    package: &Package,
    dir: &str,
    command: &str,
) -> (Port, String) {
    let words: Vec<&str> = command
        .split([' ', '='])
        .map(|word| word.trim_start_matches("./"))
        .collect();
    if command.contains("$PORT") || command.contains("${PORT") {
        return (Port::Given, "the command line uses $PORT".into());
    }
    // Earlier commands, such as one that waits for a database, may name other ports.
    let server = words
        .rsplit(|word| *word == "&&")
        .next()
        .unwrap_or_default();
    let flag = server
        .windows(2)
        .filter(|pair| matches!(pair[0], "-p" | "--port" | "PORT"))
        .find_map(|pair| pair[1].parse::<u16>().ok());
    if let Some(port) = flag.filter(|port| *port > 0) {
        return (
            Port::Fixed(port),
            format!("the command line sets port {port}, so only one replica fits on a node"),
        );
    }
    if let Some((name, _)) = framework(package) {
        return (Port::Given, format!("{name} reads $PORT"));
    }
    let prefix = if dir.is_empty() {
        String::new()
    } else {
        format!("{dir}/")
    };
    // A compiled file does not exist yet, but its source does.
    let candidates = words.iter().flat_map(|word| {
        let stem = ["dist/", "build/"]
            .iter()
            .find_map(|output| word.strip_prefix(output))
            .map(|file| file.trim_end_matches(".js"));
        let sources = stem
            .into_iter()
            .flat_map(|stem| [format!("src/{stem}.ts"), format!("{stem}.ts")]);
        std::iter::once((*word).to_owned()).chain(sources)
    });
    let mut is_script = false;
    if let Some(file) = candidates
        .map(|file| format!("{prefix}{file}"))
        .find(|file| tree.has(file))
    {
        let source = tree.peek(&file).unwrap_or_default();
        match port_of(&file, &source) {
            (Port::None, _) if source.contains("Bun.serve(") => {
                return (Port::Given, "Bun.serve reads $PORT".into());
            }
            (Port::None, _) => is_script = is_plain_script(package, &source),
            found => return found,
        }
    }
    if let Some(name) = server_library(package) {
        return (Port::Given, format!("package.json depends on {name}"));
    }
    if is_script || start_script(package).is_none() {
        return (Port::None, "no listening port detected".into());
    }
    match worker_evidence(package, command) {
        Some(because) => (Port::None, because),
        None => (Port::Given, PORT_ASSUMED.into()),
    }
}

/// Returns whether a file is the whole program, and starts no server.
fn is_plain_script(package: &Package, source: &str) -> bool {
    let signs = ["listen", "serve", "http", "'.", "\".", "`."];
    let dependencies = package.json["dependencies"].as_object();
    dependencies.is_none_or(serde_json::Map::is_empty)
        && !signs.iter().any(|sign| source.contains(sign))
}

/// Returns the evidence that a `start` script runs in the background.
fn worker_evidence(package: &Package, command: &str) -> Option<String> {
    let mut words = command.split(|c: char| !c.is_ascii_alphabetic());
    if let Some(word) = words.find(|word| WORKER_WORDS.contains(word)) {
        return Some(format!("the command starts a {word}"));
    }
    // Web applications use queues too, but they run their framework's command instead of a file.
    let runs_file = ["node", "tsx", "ts-node", "bun"].map(|program| mentions(command, program));
    let mut libraries = WORKER_LIBRARIES.split_whitespace();
    let name = libraries.find(|name| runs_file.contains(&true) && package.depends(name))?;
    Some(format!(
        "package.json depends on {name}, and on no web framework"
    ))
}

fn server_library(package: &Package) -> Option<&'static str> {
    let other_servers = [
        "@hapi/hapi",
        "restify",
        "socket.io",
        "ws",
        "polka",
        "serve",
        "http-server",
    ];
    let mut names = WEB_FRAMEWORKS.into_iter().chain(other_servers);
    names.find(|name| package.depends(name))
}
