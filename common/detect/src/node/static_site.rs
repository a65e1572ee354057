//! Recognises Node.js projects that build pages and have no server.

use serde_json::Value;

use super::package::{Package, WEB_FRAMEWORKS};
use super::start::is_dev_server;
use crate::tree::SourceTree;

/// Dependencies that mean that the project has a server, even if it is built with Vite.
const SERVER_DEPENDENCIES: [&str; 8] = [
    "nuxt",
    "nitro",
    "@sveltejs/kit",
    "@remix-run/serve",
    "@react-router/serve",
    "@solidjs/start",
    "@tanstack/react-start",
    "@tanstack/solid-start",
];

/// Detects a static site that needs no server of its own. Returns its framework and output directory.
pub(super) fn detect(tree: &SourceTree<'_>, package: &Package) -> Option<(&'static str, String)> {
    let config = |names: &[&str]| {
        names
            .iter()
            .find_map(|name| tree.peek(name))
            .unwrap_or_default()
    };
    // `outDir: 'www'`
    let config_dir = |text: &str, key: &str| {
        let (_, rest) = text.split_once(key)?;
        let rest = rest.trim_start_matches([' ', ':', '=', '\n', '"']);
        let rest = rest.strip_prefix(['\'', '"', '`']).unwrap_or(rest);
        let dir: String = rest
            .chars()
            .take_while(|c| c.is_ascii_alphanumeric() || "._-/".contains(*c))
            .collect();
        let dir = dir
            .trim_start_matches("./")
            .trim_end_matches('/')
            .to_owned();
        (!dir.is_empty() && !dir.contains("..")).then_some(dir)
    };
    let start = package
        .script("start")
        .filter(|script| !is_dev_server(script));
    // The templates' `start` scripts remain when a project turns its server off, but they no longer work.
    let next = config(&["next.config.js", "next.config.mjs", "next.config.ts"]);
    let is_exported = next.lines().any(|line| {
        !line.trim_start().starts_with("//") && line.replace('"', "'").contains("output: 'export'")
    });
    if package.depends("next")
        && is_exported
        && start.is_none_or(|script| script.starts_with("next start"))
    {
        return Some(("Next.js", "out".to_owned()));
    }
    if package.depends("@react-router/dev")
        && config(&["react-router.config.ts", "react-router.config.js"]).contains("ssr: false")
        && start.is_none_or(|script| script.starts_with("react-router-serve"))
    {
        return Some(("React Router", "build/client".into()));
    }
    if start.is_some() || package.depends("next") {
        return None;
    }
    if package.depends("@sveltejs/adapter-static") {
        return Some((
            "SvelteKit",
            config_dir(&config(&["svelte.config.js"]), "pages:").unwrap_or_else(|| "build".into()),
        ));
    }
    if package.depends("astro") {
        let text = config(&["astro.config.mjs", "astro.config.ts", "astro.config.js"]);
        let server = ["output: 'server'", "output: \"server\"", "adapter:"]
            .iter()
            .any(|sign| text.contains(sign));
        return (!server).then(|| {
            (
                "Astro",
                config_dir(&text, "outDir").unwrap_or_else(|| "dist".into()),
            )
        });
    }
    if SERVER_DEPENDENCIES
        .iter()
        .chain(&WEB_FRAMEWORKS)
        .any(|name| package.depends(name))
    {
        return None;
    }
    if package.depends("expo") && package.depends("react-native-web") {
        return Some(("Expo", "dist".into()));
    }
    if package.depends("react-scripts") {
        return Some(("Create React App", "build".into()));
    }
    if package.depends("@angular/core") {
        let text = tree.text("angular.json").unwrap_or_default();
        let json: Value = serde_json::from_str(&text).unwrap_or_default();
        let project = json
            .get("projects")
            .and_then(Value::as_object)
            .and_then(|all| all.iter().next());
        let (name, options) = project.map(|(name, p)| {
            (
                name.clone(),
                p.pointer("/architect/build/options")
                    .cloned()
                    .unwrap_or_default(),
            )
        })?;
        let dir = options
            .get("outputPath")
            .and_then(|path| path.as_str().or_else(|| path.get("base")?.as_str()))
            .map_or(format!("dist/{name}"), str::to_owned);
        // The `application` builder puts the browser files into a subdirectory.
        let builder = project
            .and_then(|(_, p)| p.pointer("/architect/build/builder")?.as_str())
            .unwrap_or("");
        return Some((
            "Angular",
            if builder.ends_with(":application") {
                format!("{dir}/browser")
            } else {
                dir
            },
        ));
    }
    if package.depends("@vue/cli-service") {
        return Some(("Vue CLI", "dist".into()));
    }
    if package.depends("vite") {
        let text = config(&[
            "vite.config.ts",
            "vite.config.js",
            "vite.config.mjs",
            "vite.config.mts",
        ]);
        let flag = package
            .script("build")
            .and_then(|script| config_dir(script, "--outDir"));
        return Some((
            "Vite",
            flag.or_else(|| config_dir(&text, "outDir"))
                .unwrap_or_else(|| "dist".into()),
        ));
    }
    if package.depends("gatsby") {
        return Some(("Gatsby", "public".into()));
    }
    None
}
