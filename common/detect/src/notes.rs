//! Warnings about a project that will deploy, but may not behave as its author expects.

use super::Draft;
use super::tree::SourceTree;

pub(super) const ENV_FILE: &str = ".env is uploaded with the source, but Optimus does not apply it: run `optimus secret import .env`, and add it to .gitignore";
/// Manifests, and the words in them that make their package manager call git.
const GIT_DEPENDENCIES: [(&str, &[&str]); 5] = [
    ("requirements.txt", &["git+"]),
    ("pyproject.toml", &["git+", " git = "]),
    ("Pipfile", &["git+", "git = "]),
    ("package-lock.json", &["\"resolved\": \"git+"]),
    ("Gemfile", &[" git:", " github:", ":git =>", ":github =>"]),
];

/// Maximum number of items that a note names, and of characters in one.
const LISTED_MAX: usize = 12;
const ITEM_MAX: usize = 80;

/// Joins items from a user's file into one bounded line.
pub(super) fn list(items: &[String]) -> String {
    let printable = |item: &String| {
        let text: String = item.chars().take(ITEM_MAX).collect();
        text.replace(char::is_control, " ")
    };
    let listed: Vec<String> = items.iter().take(LISTED_MAX).map(printable).collect();
    match items.len() - listed.len() {
        0 => listed.join(", "),
        rest => format!("{} and {rest} more", listed.join(", ")),
    }
}

/// Adds the warnings that apply to every language.
pub(super) fn add(tree: &SourceTree<'_>, draft: &mut Draft) {
    let is_site = draft
        .commands()
        .iter()
        .all(|command| super::site::is_static_server(command))
        && draft.build.dockerfile.is_none();
    if tree.has(".env") && !is_site && !is_env_ignored(tree) {
        draft.notes.push(ENV_FILE.into());
    }
    let uses_git = |(file, words): &&(&str, &[&str])| {
        tree.peek(file)
            .is_some_and(|text| words.iter().any(|word| text.contains(word)))
    };
    if !draft.build.steps.is_empty()
        && let Some((file, _)) = GIT_DEPENDENCIES.iter().find(uses_git)
    {
        draft.notes.push(format!(
            "{file} has a dependency from a git repository: if the nodes lack git, add \"git\" to `build.tools`"
        ));
    }
    if let Some(file) = tree.first(&["nixpacks.toml", "nixpacks.json", "railpack.json", "Aptfile"])
    {
        draft.notes.push(format!("{file} is not read: set its commands in optimus.toml, and run `optimus init --dockerfile` for system packages"));
    }
}

/// Whether the directory's own ignore files exclude `.env`. The last matching pattern decides.
fn is_env_ignored(tree: &SourceTree<'_>) -> bool {
    let text = [".gitignore", ".optimusignore"]
        .iter()
        .filter_map(|file| tree.text(file))
        .collect::<Vec<_>>()
        .join("\n");
    let matches = |pattern: &str| {
        let pattern = pattern.trim_start_matches("**/").trim_start_matches('/');
        matches!(pattern, ".env" | ".env*" | "*.env" | "*.env*" | ".*" | "*")
    };
    let last = text
        .lines()
        .map(str::trim)
        .rfind(|line| matches(line.trim_start_matches('!')));
    last.is_some_and(|line| !line.starts_with('!'))
}
