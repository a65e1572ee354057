//! Checks the direction of crate and module dependencies, and that the docs refer only to tests that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use optimus_tests::harness::repo_root;

/// The names of all crates that a workspace crate depends on, including itself.
fn dependency_tree(package: &str) -> Vec<String> {
    dependency_tree_with(package, &[])
}

fn dependency_tree_with(package: &str, options: &[&str]) -> Vec<String> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let args = [
        "tree",
        "--offline",
        "--package",
        package,
        "--edges",
        "normal",
        "--prefix",
        "none",
        "--format",
        "{p}",
    ];
    let output = Command::new(cargo)
        .args(args)
        .args(options)
        .current_dir(repo_root())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout).unwrap();
    let names: Vec<String> = text
        .lines()
        .filter_map(|l| l.split(' ').next())
        .map(str::to_owned)
        .collect();
    assert!(names.len() > 1, "no dependencies were found for {package}");
    names
}

fn assert_no_dependency_on(package: &str, banned: &[&str]) {
    let names = dependency_tree(package);
    let found: Vec<&&str> = banned
        .iter()
        .filter(|b| names.iter().any(|n| n == **b))
        .collect();
    assert!(found.is_empty(), "{package} must not depend on {found:?}");
}

#[test]
fn core_has_no_io_dependencies() {
    // It depends on `optimus-core`.
    assert_no_dependency_on(
        "optimus-insight",
        &[
            "tokio",
            "quinn",
            "rustls",
            "redb",
            "sled",
            "openraft",
            "axum",
            "rustix",
            "optimus-host",
        ],
    );
}

#[test]
fn agent_does_not_depend_on_the_control_plane() {
    assert_no_dependency_on(
        "optimus-agent",
        &["optimus-core", "optimus-control-plane", "openraft", "axum"],
    );
}

#[test]
fn agent_does_not_link_the_backup_engine() {
    assert_no_dependency_on("optimus-agent", &["optimus-backup-engine", "rustic_core"]);
}

#[test]
fn proxy_does_not_depend_on_the_agent_or_the_control_plane() {
    assert_no_dependency_on(
        "optimus-proxy",
        &[
            "optimus-agent",
            "optimus-core",
            "optimus-control-plane",
            "openraft",
            "axum",
        ],
    );
}

#[test]
fn importers_depend_only_on_common_and_detect() {
    let own: BTreeSet<String> = dependency_tree("optimus-import")
        .into_iter()
        .filter(|name| name.starts_with("optimus"))
        .collect();
    assert_eq!(
        Vec::from_iter(own),
        ["optimus-common", "optimus-detect", "optimus-import"]
    );
}

/// The standard function descends into mounted file systems.
#[test]
fn product_code_deletes_trees_only_with_the_shared_function() {
    let found = Command::new("grep")
        .args([
            "-rl",
            "--include=*.rs",
            "--exclude-dir=tests",
            "--exclude=tests.rs",
            "--exclude=build.rs",
        ])
        .args(["remove_dir_all", "agent", "cli", "common", "control-plane"])
        .current_dir(repo_root())
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&found.stdout),
        "common/host/src/tree.rs\n",
        "use optimus_host::tree::remove"
    );
}

/// `apply` reaches these files of `core`, so they must decide an old log entry as its release did.
const REACHED_BY_REPLAY: &str = "backups/overlaps.rs backups/pairs.rs backups/rescan.rs backups/restores.rs backups/shared_volumes.rs build_variables.rs \
    deployments/dependencies.rs deployments/rehearsal.rs deployments/release_step.rs deployments/restore.rs \
    deployments/rollback/running_data.rs deployments/watch.rs ingress/gates.rs ingress/ports.rs pipelines/history.rs \
    pipelines/mod.rs recorded_images.rs scheduler/conditions.rs scheduler/ingress_ports.rs stacks.rs state/artifacts.rs \
    state/builds.rs state/host_owners.rs state/initial_overrides.rs state/local_data.rs state/security_policy.rs \
    state/verdicts.rs state/volume_placement.rs state/volume_sources.rs";

#[test]
fn only_code_that_apply_reaches_knows_old_cluster_versions() {
    let src = repo_root().join("control-plane/core/src");
    let users: Vec<String> = production_code(&src, &src)
        .into_iter()
        .filter(|(name, code)| {
            !name.starts_with("apply/") && (code.contains(".had(") || code.contains("replay::"))
        })
        .map(|(name, _)| name)
        .collect();
    assert_eq!(users, Vec::from_iter(REACHED_BY_REPLAY.split_whitespace()));
}

#[test]
fn live_code_asks_only_about_features_that_the_previous_release_lacks() {
    let src = repo_root().join("control-plane");
    let files = production_code(&src, &src);
    let is_new = |feature: &str| {
        let (_, rest) = files["core/src/state/feature.rs"]
            .split_once(&format!("\n{feature} = "))
            .unwrap();
        identifiers(rest).next().unwrap().parse::<u32>().unwrap() > optimus_core::state::LEVEL_MIN
    };
    for (name, code) in &files {
        for call in code.split(".supports(").skip(1) {
            let feature = identifiers(call.split(')').next().unwrap()).last().unwrap();
            assert!(is_new(feature), "{name} checks {feature}");
        }
    }
}

/// `commit` admits every change. A handler that proposed one of these commands itself would skip the hazards and the gates.
#[test]
fn handlers_create_releases_only_through_admission() {
    let src = repo_root().join("control-plane/api/src");
    let files = production_code(&src, &src);
    let commands = "Admitted ControlDeployment Deploy DeployIf Override Patch Promote RefreshSecrets Resize Restart Scale";
    let creates_release = |code: &str| {
        let mut named =
            (code.split("Command::").skip(1)).filter_map(|rest| identifiers(rest).next());
        named.any(|name| commands.split(' ').any(|command| command == name))
    };
    let proposers =
        (files.iter()).filter(|(_, code)| code.contains(".propose") && creates_release(code));
    let proposers = Vec::from_iter(proposers.map(|(name, _)| name));
    assert_eq!(proposers, ["request/commit.rs"]);
    assert!(files["request/commit.rs"].contains("admission::decide("));
}

/// A test that names a file of cgroup v1 tends to fail on v2. The isolation tests compare both on purpose.
#[test]
fn tests_read_cgroups_only_through_the_shared_helper() {
    let found = Command::new("git")
        .args([
            "grep",
            "-lE",
            r"cpu\.(shares|cfs_)|memory\.limit_in|cpuacct|freezer\.state",
        ])
        .args(["--", "tests/*.rs", "*/tests/*.rs"])
        .current_dir(repo_root())
        .output()
        .unwrap();
    let allowed = [
        "agent/tests/agent/isolation/mod.rs",
        "tests/support/src/cgroup.rs",
        file!(),
    ];
    let found = String::from_utf8(found.stdout).unwrap();
    assert_eq!(
        Vec::from_iter(found.lines()),
        allowed,
        "use optimus_test_support::cgroup"
    );
}

/// A crate that resolves other features than `make dev` would compile its dependencies a second time.
#[test]
fn each_crate_is_tested_with_the_features_of_the_whole_workspace() {
    let tree = |selection: &[&str]| -> BTreeSet<String> {
        let mut cargo = Command::new(env!("CARGO"));
        cargo
            .args([
                "tree",
                "--offline",
                "--prefix",
                "none",
                "--format",
                "{p} {f}",
            ])
            .args(selection)
            .current_dir(repo_root());
        let text = stdout_of(&mut cargo);
        let lines = text
            .lines()
            .map(|line| line.trim_end_matches(" (*)").trim());
        lines
            .filter(|line| !line.is_empty() && !line.starts_with("optimus"))
            .map(str::to_owned)
            .collect()
    };
    let whole = tree(&["--workspace", "--exclude", "optimus-features"]);
    let shared = tree(&["--package", "optimus-features"]);
    let different = Vec::from_iter(whole.symmetric_difference(&shared));
    assert!(
        different.is_empty(),
        "update tests/features/Cargo.toml: {different:#?}"
    );
    for member in workspace_members()
        .iter()
        .filter(|dir| *dir != "tests/features")
    {
        let manifest = fs::read_to_string(repo_root().join(member).join("Cargo.toml")).unwrap();
        assert!(
            manifest.contains("optimus-features"),
            "{member} needs the dev-dependency optimus-features"
        );
    }
}

#[test]
fn binary_links_no_test_code() {
    assert_no_dependency_on("optimus", &["optimus-test-support", "optimus-features"]);
}

/// Editing a REST type must not recompile these crates or their tests.
#[test]
fn raft_and_the_node_crates_do_not_depend_on_rest_types() {
    for package in [
        "optimus-raft",
        "optimus-agent",
        "optimus-proxy",
        "optimus-backup-engine",
    ] {
        let names = dependency_tree_with(package, &["--edges", "dev,build"]);
        assert!(
            !names.contains(&"optimus-api-types".into()),
            "{package} depends on the REST types"
        );
    }
}

/// A REST type in the state would turn an API addition into a change of the stored format.
#[test]
fn replicated_state_imports_no_rest_type() {
    let src = repo_root().join("control-plane/core/src");
    let imported = module_dependencies(&src)
        .into_iter()
        .filter(|(from, _)| from == "state")
        .map(|(_, to)| to);
    let guarded: Vec<String> = imported
        .chain(["lib", "state", "apply"].map(String::from))
        .collect();
    assert!(
        guarded.contains(&"access".into()),
        "the state's imports were not found"
    );

    let mut importers = production_code(&src, &src);
    importers.retain(|_, code| code.contains("optimus_api_types"));
    assert!(
        importers.contains_key("endpoints.rs"),
        "the imports of REST types were not found"
    );
    importers.retain(|path, _| {
        guarded
            .iter()
            .any(|module| identifiers(path).next() == Some(module))
    });
    assert!(
        importers.is_empty(),
        "these files import REST types: {:?}",
        importers.keys()
    );
}

#[test]
fn pipelines_do_not_depend_on_the_http_server() {
    assert_no_dependency_on("optimus-pipelines", &["optimus-api", "axum"]);
}

#[test]
fn client_build_has_no_server_agent_or_proxy() {
    let names = dependency_tree_with("optimus", &["--no-default-features"]);
    let own: BTreeSet<&str> = names
        .iter()
        .filter_map(|name| name.strip_prefix("optimus-"))
        .collect();
    assert_eq!(
        Vec::from_iter(own),
        [
            "api-types",
            "cli",
            "common",
            "detect",
            "host",
            "import",
            "log-text"
        ]
    );
}

#[test]
fn runner_depends_only_on_libc() {
    assert_eq!(
        dependency_tree("optimus-runner"),
        ["optimus-runner", "libc"]
    );
}

/// Returns the non-test files under `dir` by their path relative to `src`, without comments and inline test modules.
fn production_code(src: &Path, dir: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        let name = path.strip_prefix(src).unwrap().to_str().unwrap();
        if path.is_dir() && !name.ends_with("tests") && name != "bin" {
            files.extend(production_code(src, &path));
        } else if name.ends_with(".rs") && !name.ends_with("tests.rs") {
            let text = fs::read_to_string(&path).unwrap();
            let lines: Vec<&str> = text
                .lines()
                .map(|line| line.split("//").next().unwrap().trim())
                .collect();
            let opens_module = |line: &&str| line.contains("mod ") && line.ends_with('{');
            let opens_tests = |&n: &usize| {
                lines[n] == "#[cfg(test)]"
                    && lines[n..]
                        .iter()
                        .find(|l| !l.starts_with('#'))
                        .is_some_and(opens_module)
            };
            files.insert(
                name.to_owned(),
                lines[..(0..lines.len()).find(opens_tests).unwrap_or(lines.len())].join("\n"),
            );
        }
    }
    files
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

/// Returns the first segment of the path that `text` starts with, or of each path in a group such as `{a::b, c}`.
fn first_segments(text: &str) -> Vec<&str> {
    let mut depth = 0;
    let mut starts = vec![text];
    for (at, c) in text.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (depth, c) {
            (..=0, _) => break,
            (1, ',') if !text[at + 1..].trim_start().starts_with('}') => starts.push(&text[at..]),
            _ => {}
        }
    }
    starts
        .into_iter()
        .filter_map(|start| identifiers(start).next())
        .collect()
}

/// Returns each pair of top-level modules of which the first depends on the second, directly or indirectly.
fn module_dependencies(src: &Path) -> Vec<(String, String)> {
    let mut files = production_code(src, src);
    let root: String = ["main.rs", "lib.rs"]
        .into_iter()
        .filter_map(|name| files.remove(name))
        .collect();
    // Maps each name in the crate root to its module: the modules themselves, and the items imported from them.
    let mut owners: BTreeMap<&str, &str> = files
        .keys()
        .filter_map(|path| identifiers(path).next())
        .map(|name| (name, name))
        .collect();
    for import in root
        .split("use ")
        .skip(1)
        .filter_map(|rest| rest.split(';').next())
    {
        let mut names = identifiers(import).skip_while(|name| ["crate", "self"].contains(name));
        if let Some(module) = names.next().and_then(|name| owners.get(name).copied()) {
            names.for_each(|name| _ = owners.entry(name).or_insert(module));
        }
    }
    let mut edges = BTreeSet::new();
    for (path, code) in &files {
        let from = identifiers(path).next().unwrap();
        let to_root =
            "super::".repeat(path.matches('/').count() + usize::from(!path.ends_with("/mod.rs")));
        let paths = code
            .match_indices("crate::")
            .chain(code.match_indices(to_root.as_str()));
        let names = paths.flat_map(|(at, prefix)| first_segments(&code[at + prefix.len()..]));
        edges.extend(
            names
                .filter_map(|name| owners.get(name))
                .filter(|to| **to != from)
                .map(|to| (from, *to)),
        );
    }
    // Warshall's algorithm adds an edge for every indirect dependency.
    for via in owners.values() {
        let targets: Vec<&str> = edges
            .iter()
            .filter(|(from, _)| from == via)
            .map(|(_, to)| *to)
            .collect();
        let sources: Vec<&str> = edges
            .iter()
            .filter(|(_, to)| to == via)
            .map(|(from, _)| *from)
            .collect();
        edges.extend(
            sources
                .iter()
                .flat_map(|from| targets.iter().map(move |to| (*from, *to))),
        );
    }
    edges
        .into_iter()
        .map(|(from, to)| (from.to_owned(), to.to_owned()))
        .collect()
}

/// Returns the top-level modules that depend on themselves through other modules.
fn modules_in_cycles(src: &Path) -> Vec<String> {
    module_dependencies(src)
        .into_iter()
        .filter(|(from, to)| from == to)
        .map(|(module, _)| module)
        .collect()
}

/// Returns the directories of the workspace's crates.
fn workspace_members() -> Vec<String> {
    let manifest = fs::read_to_string(repo_root().join("Cargo.toml")).unwrap();
    let manifest: toml::Table = manifest.parse().unwrap();
    manifest["workspace"]["members"].clone().try_into().unwrap()
}

#[test]
fn no_crate_has_a_cycle_between_its_top_level_modules() {
    let mut cycles: BTreeMap<_, _> = workspace_members()
        .into_iter()
        .map(|dir| repo_root().join(dir).join("src"))
        .filter(|src| src.exists())
        .map(|src| (src.clone(), modules_in_cycles(&src)))
        .collect();
    assert!(cycles.contains_key(&repo_root().join("agent/src")));
    cycles.retain(|_, modules| !modules.is_empty());
    assert!(
        cycles.is_empty(),
        "these modules depend on each other: {cycles:?}"
    );
}

#[test]
fn cycle_check_follows_imports_and_ignores_comments_and_tests() {
    let src = tempfile::tempdir().unwrap();
    let write = |path: &str, text: &str| fs::write(src.path().join(path), text).unwrap();
    fs::create_dir(src.path().join("b")).unwrap();
    write("lib.rs", "pub use a::Item;");
    write("a.rs", "use crate::{d::{X, Y}, b::Z};");
    write("b/inner.rs", "use super::super::c::X;");
    write(
        "c.rs",
        "// crate::a\n#[cfg(test)]\nmod tests {\nuse crate::a;\n}",
    );
    write("d.rs", "");
    assert!(modules_in_cycles(src.path()).is_empty());
    write("c.rs", "use crate::Item;");
    assert_eq!(modules_in_cycles(src.path()), ["a", "b", "c"]);
}

/// The build script that embeds the console has no dependencies, so the tests compile it on its own.
/// Returns a command that runs it with `root` as the repository and `root/out` as its output directory.
fn console_build_script(root: &Path) -> Command {
    let [script, manifest_dir, out] = ["script", "cli/optimus", "out"].map(|name| root.join(name));
    let source = repo_root().join("cli/optimus/build.rs");
    let compiled = Command::new("rustc")
        .args(["--edition", "2024", "-o"])
        .arg(&script)
        .arg(source)
        .status()
        .unwrap();
    assert!(compiled.success());
    for made in [&manifest_dir, &out] {
        fs::create_dir_all(made).unwrap();
    }
    let mut run = Command::new(script);
    run.env_clear()
        .env("CARGO_MANIFEST_DIR", manifest_dir)
        .env("CARGO_FEATURE_HOST", "1")
        .env("OUT_DIR", out);
    run
}

fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn cargo_install_without_npm_fails_unless_the_console_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let mut script = console_build_script(dir.path());
    for name in [
        ".cargo-ok",
        "web/package.json",
        "docs/reference/openapi-v1.json",
    ] {
        let file = dir.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    let refusal = stdout_of(script.env("PATH", dir.path()));
    assert!(
        refusal.contains("cargo::error=cannot build the console: cannot run npm"),
        "{refusal}"
    );
    assert!(refusal.contains("OPTIMUS_SKIP_CONSOLE=1"), "{refusal}");
    assert!(!stdout_of(script.env("OPTIMUS_SKIP_CONSOLE", "1")).contains("cargo::error"));
    assert!(dir.path().join("out/console_files.rs").exists());
}

#[test]
fn debug_build_does_not_depend_on_the_console() {
    let dir = tempfile::tempdir().unwrap();
    let mut script = console_build_script(dir.path());
    let mut watches =
        |profile: &str| stdout_of(script.env("PROFILE", profile)).contains("rerun-if-changed");
    assert!(watches("release"));
    assert!(!watches("debug"));
    let source = fs::read_to_string(dir.path().join("out/console_files.rs")).unwrap();
    assert!(source.contains("web/dist/site"), "{source}");
}

#[test]
fn build_fails_if_the_console_is_required_but_missing() {
    let dir = tempfile::tempdir().unwrap();
    let [out, site] = ["out", "web/dist/site"].map(|name| dir.path().join(name));
    let mut script = console_build_script(dir.path());
    let mut refuses = |required: &str| {
        stdout_of(script.env("OPTIMUS_REQUIRE_CONSOLE", required))
            .contains("cargo::error=the console is not built")
    };
    assert!(refuses("1") && !refuses(""));
    fs::create_dir_all(&site).unwrap();
    fs::write(site.join("index.html"), "<!doctype html>").unwrap();
    assert!(!refuses("1"));
    assert!(
        fs::read_to_string(out.join("console_files.rs"))
            .unwrap()
            .contains("index.html")
    );
}

/// On that page, any snake_case name in backticks with four or more parts is taken to be a test name.
#[test]
fn tests_named_in_the_reliability_doc_exist() {
    let git = Command::new("git")
        .args(["grep", "-hoE", "fn [a-z0-9_]+", "--", "*.rs"])
        .current_dir(repo_root())
        .output()
        .unwrap();
    let functions = String::from_utf8(git.stdout).unwrap();
    let functions: BTreeSet<&str> = functions
        .lines()
        .filter_map(|line| line.strip_prefix("fn "))
        .collect();
    let page = fs::read_to_string(repo_root().join("docs/reliability.md")).unwrap();
    let is_part = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
    };
    let is_name = |word: &&str| word.split('_').count() > 3 && word.split('_').all(is_part);
    let words = || page.split('`').skip(1).step_by(2);
    let names: Vec<&str> = words().filter(is_name).collect();
    assert!(names.len() > 40);
    let missing: Vec<&&str> = names
        .iter()
        .filter(|name| !functions.contains(**name))
        .collect();
    let gone: Vec<&str> = words()
        .filter(|word| word.starts_with("tests/scenarios/") && !repo_root().join(word).exists())
        .collect();
    assert!(
        missing.is_empty() && gone.is_empty(),
        "{missing:?} {gone:?}"
    );
}
