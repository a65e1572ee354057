//! Detects Dockerfile projects. The image defines the command, so only the port and the health check are inferred.

use std::sync::LazyLock;

use optimus_common::Span;
use optimus_common::spec::{CommandLine, parse_line};
use regex::Regex;

use super::tree::SourceTree;
use super::{DetectError, Draft, Health, Port, Process, Start};

/// The beginning of a generated Dockerfile. Detection prefers such a file even if there is a Procfile.
pub(super) const HEADER: &str = "# Written by `optimus init --dockerfile`";

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

static EXPOSE: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?im)^\s*EXPOSE\s+(\d{1,5})(?:/tcp)?(?:\s|$)"));
static STAGE: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?im)^\s*FROM\s"));
static WORKDIR: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?im)^\s*WORKDIR\s+(\S+)"));
/// Matches the options and what follows them: `NONE`, or `CMD` and a command.
static HEALTHCHECK: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?im)^\s*HEALTHCHECK\s+((?:--\S+\s+)*)(NONE\b|CMD\s+(\S.*))"));
/// Docker's default interval and timeout for a `HEALTHCHECK`.
const HEALTHCHECK_DEFAULT: Span = Span::secs(30);

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    tree.first(&["Dockerfile", "Containerfile"])
        .map(str::to_owned)
}

/// Whether `optimus init --dockerfile` wrote the Dockerfile, so that the Procfile's commands work in its image.
pub(super) fn is_generated(tree: &SourceTree<'_>) -> bool {
    tree.text("Dockerfile")
        .is_some_and(|text| text.contains(HEADER))
}

/// Returns the last working directory that a Dockerfile sets, if it is a plain absolute path.
pub(super) fn working_dir(tree: &SourceTree<'_>, file: &str) -> Option<String> {
    let text = tree.text(file)?;
    let dir = WORKDIR.captures_iter(&text).last()?[1].to_owned();
    (dir.starts_with('/') && !dir.contains('$')).then_some(dir)
}

/// Converts the image's `HEALTHCHECK` to a health check, so that deployments wait for it.
fn health(text: &str) -> Option<Health> {
    let text = text.replace("\\\n", " ");
    let last_stage = STAGE.find_iter(&text).last().map_or(0, |from| from.start());
    let found = HEALTHCHECK.captures_iter(&text[last_stage..]).last()?;
    let line = found.get(3)?.as_str().trim();
    let command = match serde_json::from_str::<Vec<String>>(line) {
        Ok(argv) if argv.is_empty() => return None,
        Ok(argv) => CommandLine::Argv(argv),
        Err(_) => parse_line(line).ok()?,
    };
    let option = |name: &str| {
        let word = found[1]
            .split_whitespace()
            .find_map(|word| word.strip_prefix(name));
        word.and_then(|span| span.parse::<Span>().ok())
            .filter(|span| (Span::secs(1)..=Span::secs(3600)).contains(span))
            .unwrap_or(HEALTHCHECK_DEFAULT)
    };
    Some(Health::Command {
        command,
        interval: option("--interval="),
        timeout: option("--timeout="),
    })
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let declared = draft.build.dockerfile.clone();
    let Some(file) = declared.or_else(|| marker_file(tree)) else {
        return Err(DetectError::new(
            "no Dockerfile found",
            "add one, or remove `build.language`",
        ));
    };
    let text = tree.text(&file).unwrap_or_default();
    if !STAGE.is_match(&text) {
        return Err(DetectError::new(
            format!("{file} has no FROM instruction, so no image can be built from it"),
            "add one, such as `FROM debian:12`",
        ));
    }
    draft.title = format!("an image built from {file}");
    draft.build.dockerfile = Some(file.clone());
    draft.tool("docker", None, &file, super::AtRun::No);
    // The last stage is the one that runs.
    let exposed = EXPOSE
        .captures_iter(&text)
        .last()
        .and_then(|found| found[1].parse::<u16>().ok())
        .filter(|port| *port > 0);
    let (port, because) = match exposed {
        Some(port) => (
            Port::Given,
            format!("{file} exposes {port}; the node port is mapped to it"),
        ),
        None => (
            Port::Given,
            format!("{file} exposes no port, so the port is passed in $PORT"),
        ),
    };
    let process = Process {
        port,
        inner_port: exposed,
        health: health(&text),
        ..Process::default()
    };
    draft.start = Some(Start {
        process,
        because: file,
        port_because: because,
    });
    Ok(())
}
