//! Detects Go projects. One main package is built, and an ambiguous choice is left to the user.

use std::collections::VecDeque;
use std::sync::LazyLock;

use regex::Regex;

use super::tree::SourceTree;
use super::{AtRun, DetectError, Draft, Port, port_of, versions};

static MAIN: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)^package\s+main\b"));
static VERSION: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)^go\s+(\d+(?:\.\d+)*)"));
static MODULE: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)^module\s+(\S+)"));
static USE: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)^\s*(?:use\s+)?(\./\S+)"));

/// Maximum number of directories searched for a main package, first in the usual places and then elsewhere.
const DIRS_MAX: usize = 100;

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    if let Some(file) = tree.first(&["go.mod", "go.work"]) {
        return Some(file.to_owned());
    }
    tree.peek("main.go")
        .filter(|source| MAIN.is_match(source))
        .map(|_| "main.go".to_owned())
}

/// Returns the sources in `dir` if it is a main package, skipping tests and files that are never built.
fn main_package(tree: &SourceTree<'_>, dir: &str) -> Option<String> {
    let mut sources = String::new();
    let mut files = tree.files(dir);
    files.retain(|name| name.ends_with(".go") && !name.ends_with("_test.go"));
    files.sort_by_key(|name| name != "main.go");
    for name in files.iter().take(20) {
        let path = if dir.is_empty() {
            name.clone()
        } else {
            format!("{dir}/{name}")
        };
        let source = tree.peek(&path)?;
        let ignored = source
            .lines()
            .take_while(|line| !line.starts_with("package"))
            .any(|line| line.starts_with("//go:build ignore"));
        if ignored {
            continue;
        }
        if !MAIN.is_match(&source) {
            return None;
        }
        sources.push_str(&source);
    }
    (!sources.is_empty()).then_some(sources)
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let manifest = tree.first(&["go.work", "go.mod"]).unwrap_or("main.go");
    let text = tree.text(manifest).unwrap_or_default();
    let module = tree
        .text("go.mod")
        .and_then(|text| Some(MODULE.captures(&text)?[1].to_owned()))
        .unwrap_or_default();
    // The module `example.com/shop/v2` is named shop.
    let is_not_major_suffix =
        |part: &&str| !(part.starts_with('v') && part[1..].parse::<u32>().is_ok());
    let module_name = module
        .split('/')
        .rev()
        .find(is_not_major_suffix)
        .filter(|name| !name.is_empty())
        .unwrap_or("app")
        .to_owned();

    let mut dirs: Vec<String> = vec![String::new()];
    dirs.extend(tree.dirs("cmd").into_iter().map(|dir| format!("cmd/{dir}")));
    if manifest == "go.work" {
        for used in USE.captures_iter(&text).map(|found| {
            found[1]
                .trim_start_matches("./")
                .trim_end_matches('/')
                .to_owned()
        }) {
            dirs.extend(
                tree.dirs(&format!("{used}/cmd"))
                    .into_iter()
                    .map(|dir| format!("{used}/cmd/{dir}")),
            );
            dirs.push(used);
        }
    }
    let mut found: Vec<(String, String)> = Vec::new();
    for dir in dirs
        .into_iter()
        .filter(|dir| !dir.is_empty() || tree.has("go.mod") || manifest == "main.go")
        .take(DIRS_MAX)
    {
        if let Some(source) = main_package(tree, &dir) {
            found.push((dir, source));
        }
    }
    if found.is_empty() {
        // Not in a usual place: search the other directories that Go considers, breadth first.
        let subdirs = |dir: &str| {
            tree.dirs(dir)
                .into_iter()
                .filter(|name| name != "testdata" && !name.starts_with('_'))
        };
        let mut queue: VecDeque<String> = subdirs("").collect();
        for _ in 0..DIRS_MAX {
            let Some(dir) = queue.pop_front() else { break };
            queue.extend(subdirs(&dir).map(|name| format!("{dir}/{name}")));
            found.extend(main_package(tree, &dir).map(|source| (dir, source)));
        }
    }
    let name_of = |dir: &str| {
        dir.rsplit('/')
            .next()
            .filter(|name| !name.is_empty())
            .unwrap_or(&module_name)
            .to_owned()
    };
    // A Procfile names a program as Heroku installs it: `NAME` on PATH, or `bin/NAME`.
    let commands = draft.commands().join(" ");
    let procfile_path = |dir: &str| {
        let name = name_of(dir);
        let paths = [format!("bin/{name}"), format!("out/{name}"), name];
        let is_named = |path: &String| {
            crate::mentions(&commands, path) || crate::mentions(&commands, &format!("./{path}"))
        };
        let path = paths
            .into_iter()
            .find(|path| is_named(path) && !(path.contains('/') && tree.has(path)))?;
        Some(
            if path.contains('/') || commands.contains(&format!("./{path}")) {
                path
            } else {
                format!("out/{path}")
            },
        )
    };
    let chosen = match found.as_slice() {
        [] => {
            return Err(DetectError::new(
                format!("found {manifest} but no main package: this is a library"),
                "add a main.go with `package main`, or set `build` in an optimus.toml",
            ));
        }
        [one] => one,
        // A program at the root is the module's main one. Those below it are tools.
        [first, ..] if first.0.is_empty() => first,
        several => {
            match several
                .iter()
                .find(|(dir, _)| name_of(dir) == "web")
                .or_else(|| several.iter().find(|(dir, _)| name_of(dir) == module_name))
                .or_else(|| several.iter().find(|(dir, _)| procfile_path(dir).is_some()))
                .or_else(|| {
                    several
                        .iter()
                        .find(|(dir, _)| matches!(name_of(dir).as_str(), "server" | "api"))
                }) {
                Some(one) => one,
                None => {
                    let all: Vec<&str> = several.iter().map(|(dir, _)| dir.as_str()).collect();
                    let first = all[0];
                    return Err(DetectError::new(
                        format!(
                            "found multiple main packages, and none is named web, server, api or {module_name}: {}",
                            all.join(", ")
                        ),
                        format!(
                            "choose one in an optimus.toml: `build = \"go build -o out/app ./{first}\"` and `run = \"out/app\"`"
                        ),
                    ));
                }
            }
        }
    };
    let (dir, source) = chosen;
    let name = name_of(dir);

    draft.title = "Go".into();
    let (version, because) = match versions::from_files(tree, &[".go-version"], &["golang", "go"]) {
        Some((pinned, file)) => (versions::pin(&pinned, 2), file),
        None => (
            VERSION
                .captures(&text)
                .and_then(|found| versions::at_least(&found[1])),
            manifest,
        ),
    };
    draft.tool("go", version, because, AtRun::No);
    let c = [
        "github.com/mattn/go-sqlite3",
        "github.com/confluentinc/confluent-kafka-go",
    ]
    .iter()
    .find(|c| tree.text("go.mod").is_some_and(|t| t.contains(**c)));
    draft.build_env(&[("CGO_ENABLED", if c.is_some() { "1" } else { "0" })]);
    if let Some(c) = c {
        draft.notes.push(format!(
            "{c} needs a C compiler at build time and the same C library at runtime"
        ));
    }
    let out = format!("out/{name}");
    let mut programs: Vec<(&String, String)> = found
        .iter()
        .filter_map(|(dir, _)| Some((dir, procfile_path(dir)?)))
        .collect();
    if !programs.is_empty() {
        draft.build.path.push("out".into());
    }
    if programs.iter().all(|(built, _)| *built != dir) {
        programs.insert(0, (dir, out.clone()));
    }
    for (dir, output) in programs {
        let (package, place) = if dir.is_empty() {
            (".".to_owned(), "the root".to_owned())
        } else {
            (format!("./{dir}"), format!("{dir}/"))
        };
        let argv = [
            "go",
            "build",
            "-trimpath",
            "-ldflags=-s -w",
            "-o",
            &output,
            &package,
        ];
        draft.step("build", &format!("{place} contains package main"), &argv);
    }
    draft.cache("compiled packages", ".cache/go-build");
    draft.cache("modules", "go/pkg/mod");
    let main = if dir.is_empty() {
        "main.go".to_owned()
    } else {
        format!("{dir}/main.go")
    };
    let (mut port, mut because) = port_of(&main, source);
    let frameworks = [
        "gin-gonic/gin",
        "labstack/echo",
        "gofiber/fiber",
        "go-chi/chi",
        "gorilla/mux",
    ];
    if port == Port::None
        && let Some(framework) = frameworks
            .iter()
            .find(|f| source.contains(**f) || tree.text("go.mod").is_some_and(|t| t.contains(**f)))
    {
        port = Port::Given;
        because = format!("go.mod requires {framework}");
    }
    draft.set_start(out, "the build output", port, because);
    Ok(())
}
