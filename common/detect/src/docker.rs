//! Detects Dockerfile projects. The image defines the command, so only the port and the health check are inferred.

use std::sync::LazyLock;

use optimus_common::Span;
use optimus_common::spec::{CommandLine, parse_line};
use regex::Regex;

use super::final_stage::FinalStage;
use super::tree::SourceTree;
use super::{Decision, DetectError, Draft, Health, Port, Process, Start, compose};

/// The beginning of a generated Dockerfile. Detection prefers such a file even if there is a Procfile.
pub(super) const HEADER: &str = "# Written by `optimus init --dockerfile`";

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the built-in regex is valid")
}

static STAGE: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?im)^\s*FROM\s"));
/// Matches the options and what follows them: `NONE`, or `CMD` and a command.
static HEALTHCHECK: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?im)^\s*HEALTHCHECK\s+((?:--\S+\s+)*)(NONE\b|CMD\s+(\S.*))"));
/// Docker's default interval and timeout for a `HEALTHCHECK`.
const HEALTHCHECK_DEFAULT: Span = Span::secs(30);
/// The ports of SSH, mail, debuggers and metrics, which images expose beside their web server.
const OTHER_PORTS: [u16; 7] = [22, 25, 2222, 5005, 5678, 9090, 9229];

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    tree.first(&["Dockerfile", "Containerfile"])
        .map(str::to_owned)
}

/// Whether `optimus init --dockerfile` wrote the Dockerfile, so that the Procfile's commands work in its image.
pub(super) fn is_generated(tree: &SourceTree<'_>) -> bool {
    tree.text("Dockerfile")
        .is_some_and(|text| text.contains(HEADER))
}

/// Returns the working directory of a Dockerfile's image, if it is a known absolute path.
pub(super) fn working_dir(tree: &SourceTree<'_>, file: &str) -> Option<String> {
    FinalStage::parse(&tree.text(file)?).dir
}

/// Returns the port on which the image serves plain HTTP, and the evidence.
fn inner_port(tree: &SourceTree<'_>, file: &str, image: &FinalStage) -> Option<(u16, String)> {
    let configured = image
        .env
        .get("PORT")
        .and_then(|port| port.parse::<u16>().ok());
    let published = compose::own_service(tree, image).and_then(|service| service.port);
    let rank = |port: &&u16| {
        let is_other = **port % 1000 == 443 || OTHER_PORTS.contains(*port);
        (
            is_other,
            Some(**port) != published,
            Some(**port) != configured,
        )
    };
    match image.ports.iter().min_by_key(rank) {
        Some(port) => Some((*port, format!("{file} exposes {port}"))),
        None => published.map(|port| (port, format!("the Compose file publishes {port}"))),
    }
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
    let image = FinalStage::parse(&text);
    if !image.volumes.is_empty() {
        draft.decisions.push(Decision {
            what: "volumes".into(),
            value: image.volumes.join(", "),
            because: format!("VOLUME in {file}"),
            change: None,
        });
    }
    let inner = inner_port(tree, &file, &image);
    let exposed = inner.as_ref().map(|(port, _)| *port);
    let (port, because) = match inner {
        Some((_, because)) => (
            Port::Given,
            format!("{because}; the node port is mapped to it"),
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
