//! Detects Deno projects. Their dependencies are downloaded into the artifact, so that a start needs no network.

use std::sync::LazyLock;

use regex::Regex;

use super::tree::SourceTree;
use super::{AtRun, DetectError, Draft, Port, START_HINT, node, port_of, versions};

const CONFIGS: [&str; 2] = ["deno.json", "deno.jsonc"];
const MAINS: [&str; 9] = [
    "main.ts",
    "main.tsx",
    "main.js",
    "server.ts",
    "index.ts",
    "app.ts",
    "mod.ts",
    "src/main.ts",
    "src/index.ts",
];
/// Deno's module cache, relative to the source.
const CACHE_DIR: &str = ".deno";
/// The port of `Deno.serve` and Fresh if the program sets none.
const DEFAULT_PORT: u16 = 8000;
/// The first version that reads `DENO_SERVE_ADDRESS`.
const READS_ADDRESS: &str = ">= 2.4";

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

/// Matches a task. The file may have comments, so it is not parsed as JSON.
static TASK: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r#""(start|build)"\s*:\s*(?:\{[^}]*"command"\s*:\s*)?("(?:[^"\\]|\\.)*")"#)
});
static DENO_SOURCE: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"\bDeno\.\w|from\s+["'](?:jsr:|npm:|https://deno\.land/)"#));
static FETCH_HANDLER: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"export\s+default\s*\{[^}]*\bfetch\b"));

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    // Node.js projects have a deno.json to be published on JSR, or for functions that run elsewhere.
    if tree.has("package.json")
        && (node::has_lock_file(tree) || node::has_server(tree) || !tree.has("deno.lock"))
    {
        return None;
    }
    let main = tree.first(&MAINS);
    // A static site may use Deno only for formatting.
    let config = tree
        .first(&CONFIGS)
        .filter(|_| main.is_some() || task(tree, "start").is_some() || !tree.has("index.html"));
    let source = || {
        main.filter(|file| {
            tree.peek(file)
                .is_some_and(|source| DENO_SOURCE.is_match(&source))
        })
    };
    config.or_else(source).map(str::to_owned)
}

fn task(tree: &SourceTree<'_>, name: &str) -> Option<String> {
    let text = tree.text(tree.first(&CONFIGS)?)?;
    let text = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect::<Vec<_>>()
        .join("\n");
    let found = TASK
        .captures_iter(text.split_once("\"tasks\"")?.1)
        .find(|found| &found[1] == name)?;
    serde_json::from_str(&found[2]).ok()
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let marker = marker_file(tree).unwrap_or_default();
    let pinned = versions::from_files(tree, &[".deno-version", ".dvmrc"], &["deno"]);
    let mut version = pinned.as_ref().and_then(|(text, _)| versions::pin(text, 2));
    let is_production = |command: &String| {
        let is_known = !command.starts_with("deno ")
            || ["deno run ", "deno serve ", "deno task ", "deno -"]
                .iter()
                .any(|c| command.starts_with(c));
        is_known && !command.contains("--watch") && !command.contains("dev.ts")
    };
    let start = task(tree, "start").filter(is_production);
    let commands = draft
        .commands()
        .into_iter()
        .chain(start.clone())
        .collect::<Vec<_>>()
        .join(" ");
    let is_module = |word: &&str| {
        [".ts", ".tsx", ".js"]
            .iter()
            .any(|extension| word.ends_with(extension))
            && tree.has(word)
    };
    let mut entries: Vec<&str> = commands
        .split_whitespace()
        .map(|word| word.trim_start_matches("./"))
        .filter(is_module)
        .collect();
    if entries.is_empty() {
        entries.extend(tree.first(&MAINS));
    }

    let variables = [("DENO_DIR", CACHE_DIR), ("DENO_NO_UPDATE_CHECK", "1")];
    draft.build_env(&variables);
    draft.run_env(&variables);
    if tree.has("package.json") || entries.is_empty() {
        draft.step("install", &marker, &["deno", "install"]);
    }
    if !entries.is_empty() {
        draft.step(
            "install",
            &marker,
            &[&["deno", "cache"], entries.as_slice()].concat(),
        );
    }
    draft.cache("modules", &format!("./{CACHE_DIR}"));
    if let Some(command) = task(tree, "build") {
        draft.step(
            "build",
            &format!("the `build` task: {command}"),
            &["deno", "task", "build"],
        );
    }

    let entry = entries.first().copied().unwrap_or_default();
    let source = tree.peek(entry).unwrap_or_default();
    let (run, because) = match start {
        // Run the command directly if possible, so that it gets signals.
        Some(command) if command.starts_with("deno ") && !command.contains(['&', ';', '|']) => {
            (command, "the `start` task")
        }
        Some(_) => ("deno task start".to_owned(), "the `start` task"),
        None if entry.is_empty() => (String::new(), ""),
        None if FETCH_HANDLER.is_match(&source) => {
            (format!("deno serve --allow-all {entry}"), entry)
        }
        None => (format!("deno run --allow-all {entry}"), entry),
    };
    let (port, port_because) = port_of(entry, &source);
    let has_default_port =
        port == Port::None && (source.contains("Deno.serve(") || source.contains("$fresh/"));
    if run.is_empty() {
        draft.no_start = Some(DetectError::new(
            "detected a Deno project, but found no `start` task or main.ts",
            START_HINT,
        ));
    } else if run.contains("$PORT") {
        draft.set_web_start(run, because);
    } else if let Some(rest) = run.strip_prefix("deno serve ") {
        match rest
            .split([' ', '='])
            .skip_while(|word| *word != "--port")
            .nth(1)
            .and_then(|word| word.parse().ok())
        {
            Some(port) => draft.set_start(
                &run,
                because,
                Port::Fixed(port),
                "the command line sets it, so only one replica fits on a node",
            ),
            None => draft.set_web_start(format!("deno serve --port $PORT {rest}"), because),
        }
    } else if has_default_port && version.is_none() && source.contains("Deno.serve(") {
        version = Some(READS_ADDRESS.into());
        draft.set_web_start(
            format!("DENO_SERVE_ADDRESS=tcp:0.0.0.0:$PORT exec {run}"),
            because,
        );
    } else if has_default_port {
        draft.set_start(
            run,
            because,
            Port::Fixed(DEFAULT_PORT),
            format!("{entry} uses the default port, so only one replica fits on a node"),
        );
    } else {
        draft.set_start(run, because, port, port_because);
    }
    draft.tool(
        "deno",
        version,
        pinned.map_or(&marker, |(_, file)| file),
        AtRun::SameMinor,
    );
    Ok(())
}
