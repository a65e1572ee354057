//! Detects projects without a language: a static site, or a `start.sh` script.

use super::tree::SourceTree;
use super::{AtRun, DetectError, Draft, port_of, runtimes};

/// Finds the site's document root and the evidence for it, trying the most likely places first.
fn root(tree: &SourceTree<'_>) -> Option<(String, String)> {
    if let Some(text) = tree.text("Staticfile") {
        let named = text
            .lines()
            .find_map(|line| line.trim().strip_prefix("root:"))
            .map(|dir| dir.trim().trim_matches(['"', '\'', '/']).to_owned());
        return Some((
            named
                .filter(|dir| !dir.is_empty())
                .unwrap_or_else(|| ".".into()),
            "Staticfile".into(),
        ));
    }
    let found = ["public", "dist", "_site", "site"]
        .into_iter()
        .find(|dir| tree.has(&format!("{dir}/index.html")));
    match found {
        Some(dir) => Some((dir.to_owned(), format!("{dir}/index.html"))),
        None => tree
            .first(&["index.html", "index.htm"])
            .map(|file| (".".to_owned(), file.to_owned())),
    }
}

pub(super) fn marker_file(tree: &SourceTree<'_>) -> Option<String> {
    root(tree).map(|(_, because)| because)
}

pub(super) fn plan(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let Some((dir, because)) = root(tree) else {
        return Err(DetectError::new(
            "no index.html found",
            "put the site in public/, or set its directory in a Staticfile: `root: DIR`",
        ));
    };
    if dir != "." && !tree.has_dir(&dir) {
        return Err(DetectError::new(
            format!(
                "the Staticfile refers to `{}`, which is not a directory",
                dir.escape_debug()
            ),
            "fix its `root:` line",
        ));
    }
    draft.title = "a static site".into();
    if let Some(script) = tree
        .files(if dir == "." { "" } else { &dir })
        .into_iter()
        .find(|name| name.ends_with(".php"))
    {
        draft.notes.push(format!("{script} will be neither executed nor served: add an index.php to deploy the site as PHP"));
    }
    let enables_fallback = |line: &str| line.split_whitespace().eq(["index_fallback:", "true"]);
    if tree
        .text("Staticfile")
        .is_some_and(|text| text.lines().any(enables_fallback))
    {
        serve_app(draft, &dir, &because);
    } else {
        draft.set_web_start(format!("optimus serve {dir}"), because);
    }
    Ok(())
}

/// Returns whether a command only serves files, and so needs no secrets, database or volume.
pub(super) fn is_static_server(command: &str) -> bool {
    command.starts_with("optimus serve ") && !command.contains(" --php")
}

/// Serves a single-page application: any path that is not a file is routed to the application.
pub(super) fn serve_app(draft: &mut Draft, dir: &str, because: &str) {
    draft.set_web_start(format!("optimus serve {dir} --app"), because);
}

pub(super) fn shell_marker_file(tree: &SourceTree<'_>) -> Option<String> {
    tree.has("start.sh").then(|| "start.sh".to_owned())
}

pub(super) fn plan_shell(tree: &SourceTree<'_>, draft: &mut Draft) -> Result<(), DetectError> {
    let text = tree.text("start.sh").unwrap_or_default();
    let first = text.lines().next().unwrap_or("");
    let shell = ["bash", "zsh"]
        .into_iter()
        .find(|shell| first.starts_with("#!") && first.contains(shell))
        .unwrap_or("sh");
    draft.title = "a script".into();
    if shell != "sh" {
        draft.tool(shell, None, "the first line of start.sh", AtRun::Any);
    }
    runtimes::require(&mut draft.build.tools, &text, "start.sh", AtRun::Any);
    let (port, because) = port_of("start.sh", &text);
    draft.set_start(format!("{shell} start.sh"), "start.sh", port, because);
    Ok(())
}
