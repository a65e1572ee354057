//! Plans the steps that fetch a package manager, so that a node needs only Node.js or Python.
//!
//! The packages come from the same registries as the project's dependencies, so mirror settings apply to both.

use optimus_common::spec::build::Step;

use super::tree::SourceTree;
use super::{Draft, versions};

/// The prefix of a fetch step's name, which ends with the tool's name.
const STEP_PREFIX: &str = "fetch ";
const NODE_DIR: &str = ".build-tools/node";
const PYTHON_DIR: &str = ".build-tools/python";

/// Returns the tool that a step fetches, if any.
pub(super) fn fetched_tool(step: &Step) -> Option<&str> {
    step.name.strip_prefix(STEP_PREFIX)
}

/// Installs `tool` from the npm package `spec`. With `keep`, it stays in the artifact for start commands that call it.
pub(super) fn with_npm(
    tree: &SourceTree<'_>,
    draft: &mut Draft,
    tool: &str,
    spec: &str,
    because: &str,
    keep: bool,
) {
    // A cache's name is part of its key, so a different version gets a new cache.
    draft.keyed_cache(spec, NODE_DIR, vec!["package.json".into()]);
    let install = [
        "npm",
        "install",
        "--prefix",
        NODE_DIR,
        "--no-save",
        "--no-audit",
        "--no-fund",
        spec,
    ];
    // npm reads a project's settings, which may name the only reachable registry, from its prefix.
    let names_registry = tree
        .text(".npmrc")
        .is_some_and(|text| text.lines().any(|line| line.starts_with("registry")));
    let script = format!(
        "mkdir -p {NODE_DIR} && cp .npmrc {NODE_DIR} && {} && rm {NODE_DIR}/.npmrc",
        shell_words::join(install)
    );
    let argv = match names_registry {
        true => vec!["sh", "-c", &script],
        false => install.to_vec(),
    };
    draft.cached_step(Some(spec), &format!("{STEP_PREFIX}{tool}"), because, &argv);
    draft
        .build
        .path
        .push(format!("{NODE_DIR}/node_modules/.bin"));
    if !keep {
        draft.build.exclude.push(NODE_DIR.into());
    }
}

/// Installs `tool` from PyPI into a virtual environment of its own, unless the node's copy will do.
pub(super) fn with_pip(tree: &SourceTree<'_>, draft: &mut Draft, tool: &str, because: &str) {
    let pinned = versions::from_version_manager(tree, &[tool])
        .and_then(|(text, _)| versions::numbers(&text));
    let pinned = pinned.map(|parts| {
        parts
            .iter()
            .map(u64::to_string)
            .collect::<Vec<_>>()
            .join(".")
    });
    let spec = pinned
        .as_ref()
        .map_or_else(|| tool.to_owned(), |version| format!("{tool}=={version}.*"));
    // Only the tool goes on PATH. Its environment's `python` would be mistaken for the project's.
    let install = format!(
        "(mkdir -p {PYTHON_DIR}/bin && cd {PYTHON_DIR} && python3 -m venv env && env/bin/pip install -q \"{spec}\" && ln -s ../env/bin/{tool} bin)"
    );
    // A node that has the tool may lack pip, so its copy is also the fallback for a pinned version.
    let script = if pinned.is_some() {
        format!("{install} || command -v {tool}")
    } else {
        format!("command -v {tool} || {install}")
    };
    draft.keyed_cache(
        &spec,
        PYTHON_DIR,
        vec![
            if tool == "pipenv" {
                "Pipfile"
            } else {
                "pyproject.toml"
            }
            .into(),
        ],
    );
    draft.cached_step(
        Some(&spec),
        &format!("{STEP_PREFIX}{tool}"),
        because,
        &["sh", "-c", &script],
    );
    draft.build.path.push(format!("{PYTHON_DIR}/bin"));
    draft.build.exclude.push(PYTHON_DIR.into());
}
