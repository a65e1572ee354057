//! Detects Node.js and Bun projects: the package manager from the lock file, the start command from `package.json`, and
//! a static site's output directory.

mod frameworks;
mod install;
mod migrations;
mod package;
mod start;
mod static_site;
#[cfg(test)]
pub(crate) mod tests;
mod workspace;

pub(super) use self::frameworks::{add_needs, upload_dirs};
use self::install::{Installed, install};
use self::package::Package;
use super::tree::SourceTree;
use super::{AtRun, DetectError, Draft, site};

/// Maximum number of directories that are searched for migrations or uploads.
const DIRS_MAX: usize = 400;

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    if tree.has("package.json") {
        return Some("package.json".to_owned());
    }
    tree.first(&[
        "server.js",
        "index.js",
        "app.js",
        "main.js",
        "server.mjs",
        "index.mjs",
    ])
    .filter(|_| !tree.has("index.html"))
    .or_else(|| {
        tree.first(&["index.ts", "server.ts"]).filter(|file| {
            tree.peek(file)
                .is_some_and(|source| source.contains("Bun."))
        })
    })
    .map(str::to_owned)
}

pub(super) fn misspelt(tree: &SourceTree<'_>) -> Option<DetectError> {
    let lock = install::lock_file(tree);
    let similar = tree.files("").into_iter().find(|name| {
        matches!(
            name.to_lowercase().as_str(),
            "package.json" | "packages.json" | "package.jsn" | "pacakge.json"
        )
    });
    match (similar, lock) {
        (Some(similar), _) => Some(DetectError::new(
            format!("`{similar}` is ignored; the manifest must be named package.json"),
            format!("rename it: mv {similar} package.json"),
        )),
        (None, Some(lock)) => Some(DetectError::new(
            format!("found {lock}, but package.json is missing"),
            "add package.json to the source",
        )),
        (None, None) => None,
    }
}

pub(super) fn has_lock_file(tree: &SourceTree<'_>) -> bool {
    install::lock_file(tree).is_some()
}

/// Whether `package.json` starts a server of its own, as opposed to building another language's assets.
pub(super) fn has_server(tree: &SourceTree<'_>) -> bool {
    let has_start = |package: Package| {
        start::start_script(&package).is_some() || start::framework(&package).is_some()
    };
    Package::read(tree).ok().flatten().is_some_and(has_start)
}

/// Handles `package.json` beside another language's manifest. It may build pages or styles, but is never started.
pub(super) fn plan_asset_build(
    tree: &SourceTree<'_>,
    draft: &mut Draft,
) -> Result<(), DetectError> {
    let Some(package) = Package::read(tree)? else {
        return Ok(());
    };
    // Laravel Mix names its script `production`.
    let has_build = install::has_build(&package, draft);
    let is_mix =
        package.depends("laravel-mix") && !has_build && package.script("production").is_some();
    if !has_build && !is_mix {
        draft
            .notes
            .push("package.json has no `build` script, so it is ignored".into());
        return Ok(());
    }
    let installed = install(tree, &package, draft, AtRun::No)?;
    install::build(&package, "", installed, draft);
    if is_mix {
        draft.step(
            "build",
            "the `production` script in package.json",
            &[installed.manager, "run", "production"],
        );
    }
    draft.build.exclude.push("node_modules".into());
    draft.notes.push("package.json is only used for the build; to run it as the application, set build = { language = \"node\" }".into());
    Ok(())
}

/// Installs the dependencies of `package.json` for a framework that runs the bundler itself.
pub(super) fn plan_asset_dependencies(
    tree: &SourceTree<'_>,
    draft: &mut Draft,
) -> Result<(), DetectError> {
    if let Some(package) = Package::read(tree)? {
        let installed = install(tree, &package, draft, AtRun::No)?;
        if install::runs_hook(&package, install::POSTBUILD, draft) {
            install::build(&package, "", installed, draft);
        }
        draft.build.exclude.push("node_modules".into());
    }
    Ok(())
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let Some(package) = Package::read(tree)? else {
        return plan_single_file(tree, draft);
    };
    if let Some((name, dir)) = static_site::detect(tree, &package) {
        if !install::has_build(&package, draft) {
            let command = if name == "Expo" {
                "expo export --platform web"
            } else {
                "vite build"
            };
            return Err(DetectError::new(
                format!(
                    "package.json depends on {name}, but has no `build` script to generate the site"
                ),
                format!("add one to \"scripts\", such as \"build\": \"{command}\""),
            ));
        }
        let installed = install(tree, &package, draft, AtRun::No)?;
        install::build(&package, "", installed, draft);
        draft.title = format!("a site built with {name}");
        draft.build.exclude.push("node_modules".into());
        site::serve_app(
            draft,
            &dir,
            &format!("{name} builds a static site into {dir}/, and there is no server to start"),
        );
        return Ok(());
    }
    let installed = install(tree, &package, draft, AtRun::SameMajor)?;
    install::build_server(tree, &package, installed, draft);
    draft.run_env(&[("NODE_ENV", "production")]);
    start::plan(tree, &package, installed, draft);
    migrations::plan(tree, &package, installed, draft);
    Ok(())
}

/// Returns the root and the directories of the application's code, the shallowest first.
fn source_dirs(tree: &SourceTree<'_>) -> Vec<String> {
    const SKIPPED: [&str; 6] = ["test", "tests", "__tests__", "docs", "examples", "public"];
    let mut dirs = vec![String::new()];
    let mut next = 0;
    while next < dirs.len() && dirs.len() < DIRS_MAX {
        let dir = dirs[next].clone();
        let names = tree.dirs(&dir).into_iter();
        let names = names.filter(|name| !SKIPPED.contains(&name.as_str()));
        dirs.extend(names.map(|name| format!("{dir}/{name}").trim_start_matches('/').to_owned()));
        next += 1;
    }
    dirs.truncate(DIRS_MAX);
    dirs
}

/// Plans a program that has no `package.json`.
fn plan_single_file(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let Some(file) = tree.first(&start::MAINS) else {
        return Err(DetectError::new(
            "no package.json found",
            "add one: `npm init`",
        ));
    };
    if let Some(manifest) = tree.first(&["package.json5", "package.yaml"]) {
        draft.notes.push(format!(
            "{manifest} is not read, so no dependencies are installed: convert it to package.json"
        ));
    }
    let (node, because) = install::node_version(tree, None);
    draft.tool(
        "node",
        node,
        if because == "package.json" {
            file
        } else {
            &because
        },
        AtRun::SameMajor,
    );
    draft.run_env(&[("NODE_ENV", "production")]);
    let package = Package {
        json: serde_json::Value::Null,
    };
    let run = start::file_command(tree, file, false, draft);
    let (port, port_because) = start::port(tree, &package, "", &run);
    draft.set_start(run, file, port, port_because);
    start::choose_runtime(
        tree,
        &package,
        Installed {
            manager: "npm",
            plug_and_play: false,
        },
        draft,
    );
    Ok(())
}
