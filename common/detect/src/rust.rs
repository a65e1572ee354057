//! Detects Rust projects: packages from `Cargo.toml`, and binaries from the package layout.

use toml::{Table, Value};

use super::tree::SourceTree;
use super::{AtRun, DetectError, Draft, Port, port_of, versions};

/// Each edition and the first Rust version that supports it.
const EDITIONS: [(&str, &str); 3] = [("2018", "1.31"), ("2021", "1.56"), ("2024", "1.85")];
/// Maximum number of workspace packages examined.
const PACKAGES_MAX: usize = 100;

/// A package's binary target.
struct Program {
    /// Package directory. Empty for the root package.
    dir: String,
    package: String,
    name: String,
    /// The binary's main source file.
    file: String,
}

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    tree.has("Cargo.toml").then(|| "Cargo.toml".to_owned())
}

fn manifest(tree: &SourceTree<'_>, dir: &str) -> Result<Option<Table>, DetectError> {
    let path = join_path(dir, "Cargo.toml");
    let Some(text) = tree.text(&path) else {
        return Ok(None);
    };
    text.parse::<Table>().map(Some).map_err(|error| {
        let line = error.span().map_or(1, |span| {
            text[..span.start.min(text.len())].lines().count().max(1)
        });
        DetectError::new(
            format!("cannot parse {path}, line {line}: {}", error.message()),
            "fix the file; run `cargo check` for details",
        )
    })
}

fn join_path(dir: &str, path: &str) -> String {
    if dir.is_empty() {
        path.to_owned()
    } else {
        format!("{dir}/{path}")
    }
}

fn texts(value: Option<&Value>) -> Vec<String> {
    value
        .and_then(Value::as_array)
        .map(|list| {
            list.iter()
                .filter_map(|v| v.as_str().map(str::to_owned))
                .collect()
        })
        .unwrap_or_default()
}

/// Returns the directories of a workspace's packages, expanding globs like `crates/*`.
fn members(tree: &SourceTree<'_>, workspace: &Table) -> Vec<String> {
    let chosen = Some(texts(workspace.get("default-members"))).filter(|list| !list.is_empty());
    let mut found = Vec::new();
    for member in chosen.unwrap_or_else(|| texts(workspace.get("members"))) {
        match member.strip_suffix("/*") {
            Some(dir) => found.extend(
                tree.dirs(dir)
                    .into_iter()
                    .map(|name| format!("{dir}/{name}")),
            ),
            None => found.push(
                member
                    .trim_start_matches("./")
                    .trim_end_matches('/')
                    .to_owned(),
            ),
        }
    }
    found.truncate(PACKAGES_MAX);
    found
}

fn programs(tree: &SourceTree<'_>, dir: &str, manifest: &Table) -> Vec<Program> {
    let Some(package) = manifest
        .get("package")
        .and_then(|p| p.get("name"))
        .and_then(Value::as_str)
    else {
        return vec![];
    };
    let program = |name: &str, path: String| Program {
        dir: dir.into(),
        package: package.into(),
        name: name.into(),
        file: join_path(dir, &path),
    };
    let mut found: Vec<Program> = Vec::new();
    for bin in manifest
        .get("bin")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
    {
        if let Some(name) = bin.get("name").and_then(Value::as_str) {
            let usual = if name == package {
                "src/main.rs".to_owned()
            } else {
                format!("src/bin/{name}.rs")
            };
            found.push(program(
                name,
                bin.get("path")
                    .and_then(Value::as_str)
                    .map_or(usual, str::to_owned),
            ));
        }
    }
    let mut add = |name: &str, path: String| {
        if tree.has(&join_path(dir, &path))
            && !found
                .iter()
                .any(|known| known.file == join_path(dir, &path))
        {
            found.push(program(name, path));
        }
    };
    add(package, "src/main.rs".into());
    let bins = join_path(dir, "src/bin");
    for file in tree.files(&bins) {
        if let Some(name) = file.strip_suffix(".rs") {
            add(name, format!("src/bin/{file}"));
        }
    }
    for name in tree.dirs(&bins) {
        add(&name, format!("src/bin/{name}/main.rs"));
    }
    found
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let Some(root) = manifest(tree, "")? else {
        return Err(DetectError::new(
            "no Cargo.toml found",
            "add one, or remove `build.language`",
        ));
    };
    let mut found = programs(tree, "", &root);
    let mut manifests = vec![root.clone()];
    if found.is_empty()
        && let Some(workspace) = root.get("workspace").and_then(Value::as_table)
    {
        for dir in members(tree, workspace) {
            if let Some(one) = manifest(tree, &dir)? {
                found.extend(programs(tree, &dir, &one));
                manifests.push(one);
            }
        }
    }
    let default_run = root
        .get("package")
        .and_then(|p| p.get("default-run"))
        .and_then(Value::as_str);
    let chosen = match found.as_slice() {
        [] => {
            return Err(DetectError::new(
                "Cargo.toml defines only a library: no src/main.rs, src/bin or [[bin]] found",
                "add a src/main.rs, or deploy the package that has one",
            ));
        }
        [one] => one,
        several => {
            let wanted = |is: &dyn Fn(&Program) -> bool| several.iter().find(|program| is(program));
            let own = |program: &Program| program.dir.is_empty() && program.name == program.package;
            let one = wanted(&|p| Some(p.name.as_str()) == default_run)
                .or_else(|| wanted(&|p| p.name == "web"))
                .or_else(|| wanted(&own));
            match one {
                Some(one) => one,
                None => {
                    let all: Vec<&str> = several.iter().map(|p| p.name.as_str()).collect();
                    let first = all[0];
                    return Err(DetectError::new(
                        format!(
                            "found multiple binaries, and none is named web: {}",
                            all.join(", ")
                        ),
                        format!(
                            "add `default-run = \"{first}\"` to [package], or choose in an optimus.toml: \
                             `build = \"cargo install --path . --root out --bin {first}\"` and `run = \"out/bin/{first}\"`"
                        ),
                    ));
                }
            }
        }
    };
    draft.title = "Rust".into();
    let (version, because) = version(tree, &manifests, draft);
    draft.tool("cargo", version, &because, AtRun::No);
    let name = chosen.name.as_str();
    let mut build = vec!["cargo", "build", "--release"];
    if tree.has("Cargo.lock") {
        build.push("--locked");
    } else {
        draft
            .notes
            .push("no Cargo.lock found, so dependency versions may change between builds: run `cargo build` and commit Cargo.lock".into());
    }
    if !chosen.dir.is_empty() {
        build.extend(["--package", &chosen.package]);
    }
    build.extend(["--bin", name]);
    draft.step("build", &chosen.file, &build);
    // `target/` is large, so keep only the binary.
    let out = format!("out/{name}");
    draft.step(
        "keep",
        "only the binary is deployed, not target/",
        &["install", "-D", &format!("target/release/{name}"), &out],
    );
    draft.build.exclude.push("target".into());
    draft.cache("crates", ".cargo/registry");
    draft.cache("crates from git", ".cargo/git");
    draft.cache("compiled crates", "./target");

    let source = tree.peek(&chosen.file).unwrap_or_default();
    let depends = |name: &str| {
        manifests
            .iter()
            .any(|m| m.get("dependencies").is_some_and(|d| d.get(name).is_some()))
    };
    if depends("rocket") {
        draft.title = "Rust with Rocket".into();
        draft.run_env(&[("ROCKET_ADDRESS", "0.0.0.0")]);
        draft.set_web_start(format!("ROCKET_PORT=$PORT exec {out}"), "the build output");
        return Ok(());
    }
    let (mut port, mut because) = port_of(&chosen.file, &source);
    if port == Port::None
        && let Some(framework) = ["axum", "actix-web", "warp", "poem", "salvo", "tide"]
            .into_iter()
            .find(|name| depends(name))
    {
        port = Port::Given;
        because = format!("Cargo.toml depends on {framework}");
    }
    draft.set_start(out, "the build output", port, because);
    Ok(())
}

/// Returns the required Rust version and its source. A toolchain file pins a version, while `rust-version` is a
/// minimum.
fn version(
    tree: &SourceTree<'_>,
    manifests: &[Table],
    draft: &mut Draft,
) -> (Option<String>, String) {
    if let Some(file) = tree.first(&["rust-toolchain.toml", "rust-toolchain"]) {
        let text = tree.text(file).unwrap_or_default();
        let table = text.parse::<Table>().ok();
        let channel = table
            .as_ref()
            .and_then(|t| t.get("toolchain")?.get("channel")?.as_str())
            .unwrap_or(text.trim())
            .to_owned();
        let pinned = versions::pin(&channel, 2);
        if pinned.is_none() && channel != "stable" {
            draft.notes.push(format!(
                "{file} requires `{}`: nodes report only version numbers, so use a label to select a node with that channel",
                channel.escape_debug()
            ));
        }
        return (pinned, file.to_owned());
    }
    if let Some((text, file)) = versions::from_version_manager(tree, &["rust"]) {
        return (versions::pin(&text, 2), file.to_owned());
    }
    // Read a key from the package, or else from the workspace's shared settings.
    let setting = |m: &Table, key: &str| {
        let own = m
            .get("package")
            .and_then(|p| p.get(key))
            .and_then(Value::as_str);
        let shared = || m.get("workspace")?.get("package")?.get(key)?.as_str();
        own.or_else(shared).map(str::to_owned)
    };
    let of_edition = |m: &Table| {
        let edition = setting(m, "edition")?;
        EDITIONS
            .iter()
            .find(|(known, _)| *known == edition)
            .map(|(_, first)| (*first).to_owned())
    };
    let minimums = manifests
        .iter()
        .flat_map(|m| setting(m, "rust-version").into_iter().chain(of_edition(m)));
    (
        minimums
            .max_by_key(|text| versions::numbers(text))
            .and_then(|text| versions::at_least(&text)),
        "Cargo.toml".into(),
    )
}
