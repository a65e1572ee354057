//! Checks the direction of crate dependencies, and that the docs refer only to tests that exist.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use optimus_tests::harness::repo_root;

/// The names of all crates that a workspace crate depends on, including itself.
fn dependency_tree(package: &str) -> Vec<String> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let args = ["tree", "--offline", "--package", package, "--edges", "normal", "--prefix", "none", "--format", "{p}"];
    let output = Command::new(cargo).args(args).current_dir(repo_root()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    let names: Vec<String> = text.lines().filter_map(|l| l.split(' ').next()).map(str::to_owned).collect();
    assert!(names.len() > 1, "{package} stands on nothing?");
    names
}

fn assert_no_dependency_on(package: &str, banned: &[&str]) {
    let names = dependency_tree(package);
    let found: Vec<&&str> = banned.iter().filter(|b| names.iter().any(|n| n == **b)).collect();
    assert!(found.is_empty(), "{package} stands on {found:?}");
}

#[test]
fn core_has_no_io_dependencies() {
    assert_no_dependency_on("optimus-core", &["tokio", "quinn", "rustls", "redb", "sled", "openraft", "axum", "rustix", "optimus-host"]);
}

#[test]
fn agent_does_not_depend_on_the_control_plane() {
    assert_no_dependency_on("optimus-agent", &["optimus-core", "optimus-control-plane", "openraft", "axum"]);
}

#[test]
fn agent_does_not_link_the_backup_engine() {
    assert_no_dependency_on("optimus-agent", &["optimus-backup-engine", "rustic_core"]);
}

#[test]
fn runner_depends_only_on_libc() {
    assert_eq!(dependency_tree("optimus-runner"), ["optimus-runner", "libc"]);
}

/// The build script that embeds the console has no dependencies, so this test compiles it on its own.
#[test]
fn build_fails_if_the_console_is_required_but_missing() {
    let dir = tempfile::tempdir().unwrap();
    let [script, own, out, site] = ["script", "control-plane", "out", "web/dist/site"].map(|name| dir.path().join(name));
    let source = repo_root().join("control-plane/build.rs");
    let compiled = Command::new("rustc").args(["--edition", "2024", "-o"]).arg(&script).arg(source).status().unwrap();
    assert!(compiled.success());
    for made in [&own, &out] {
        fs::create_dir(made).unwrap();
    }
    let refuses = |required: &str| {
        let mut run = Command::new(&script);
        let run = run.env("CARGO_MANIFEST_DIR", &own).env("OUT_DIR", &out).env("OPTIMUS_REQUIRE_CONSOLE", required).output().unwrap();
        assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
        String::from_utf8(run.stdout).unwrap().contains("cargo::error=the console is not built")
    };
    assert!(refuses("1") && !refuses(""));
    fs::create_dir_all(&site).unwrap();
    fs::write(site.join("index.html"), "<!doctype html>").unwrap();
    assert!(!refuses("1"));
    assert!(fs::read_to_string(out.join("console_files.rs")).unwrap().contains("index.html"));
}

/// On that page, any snake_case name in backticks with four or more parts is taken to be a test name.
#[test]
fn tests_named_in_the_reliability_doc_exist() {
    let git = Command::new("git").args(["grep", "-hoE", "fn [a-z0-9_]+", "--", "*.rs"]).current_dir(repo_root()).output().unwrap();
    let functions = String::from_utf8(git.stdout).unwrap();
    let functions: BTreeSet<&str> = functions.lines().filter_map(|line| line.strip_prefix("fn ")).collect();
    let page = fs::read_to_string(repo_root().join("docs/reliability.md")).unwrap();
    let is_part = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let is_name = |word: &&str| word.split('_').count() > 3 && word.split('_').all(is_part);
    let words = || page.split('`').skip(1).step_by(2);
    let names: Vec<&str> = words().filter(is_name).collect();
    assert!(names.len() > 40);
    let missing: Vec<&&str> = names.iter().filter(|name| !functions.contains(**name)).collect();
    let gone: Vec<&str> = words().filter(|word| word.starts_with("tests/scenarios/") && !repo_root().join(word).exists()).collect();
    assert!(missing.is_empty() && gone.is_empty(), "{missing:?} {gone:?}");
}
