//! Tests of Compose stacks on a real container engine.

mod applications;
mod changes;
mod differential;
mod exposure;
mod moved_tags;
mod runtime;
mod second_node;
mod updates;

use std::path::{Path, PathBuf};

use optimus_tests::harness::{CliOutput, Sandbox, repo_root};

use crate::engine::{Engine, IMAGE};

/// Returns the path of a file beside this module.
fn fixture(name: &str) -> PathBuf {
    repo_root().join("tests/tests/e2e/compose").join(name)
}

/// Derives an image from the busybox image, with the given Dockerfile instructions.
pub(crate) fn derive_image(engine: &Engine, name: &str, instructions: &[&str]) {
    let container = engine.docker(&["create", IMAGE, "true"]);
    let changes = instructions.iter().flat_map(|line| ["--change", line]);
    let args: Vec<&str> = ["commit"]
        .into_iter()
        .chain(changes)
        .chain([container.as_str(), name])
        .collect();
    engine.docker(&args);
    engine.docker(&["rm", &container]);
}

fn deploy(sandbox: &Sandbox, dir: &Path) -> CliOutput {
    sandbox.run(&["deploy", dir.to_str().unwrap()])
}

/// Runs a shell script in a replica and returns its output.
fn exec(sandbox: &Sandbox, workload: &str, script: &str) -> String {
    sandbox
        .run(&["exec", workload, "--", "sh", "-c", script])
        .expect(0)
        .stdout
}
