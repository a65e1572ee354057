//! Finds the directories in which a Rails application stores uploads.

use std::sync::LazyLock;

use regex::Regex;

use super::database::{is_setting, section, values};
use super::gems::Gems;
use super::{is_inside, pattern};
use crate::tree::SourceTree;

const SETTINGS: [&str; 2] = ["config/environments/production.rb", "config/application.rb"];
/// The usual directory of Active Storage and of SQLite files.
pub(crate) const STORAGE: &str = "storage";
/// Other libraries, each with its default directory.
const LIBRARIES: [(&str, &str); 3] = [
    ("carrierwave", "public/uploads"),
    ("paperclip", "public/system"),
    ("kt-paperclip", "public/system"),
];
/// The gems with which those libraries use object storage.
const REMOTE_STORAGE: [&str; 3] = ["aws-sdk-s3", "fog-core", "cloudinary"];

static SERVICE: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^[^#\n]*\bactive_storage\.service\s*=\s*([^#\n]+)"));
static LITERAL: LazyLock<Regex> = LazyLock::new(|| pattern(r#"[:"']([a-z]\w*)"#));
static STRING: LazyLock<Regex> = LazyLock::new(|| pattern(r#"["']([\w./-]+)["']"#));

/// Returns the directory of Active Storage, unless production uses object storage by default.
pub(super) fn active_storage(tree: &SourceTree<'_>) -> Option<String> {
    let expression = SETTINGS.iter().find_map(|file| {
        let text = tree.peek(file)?;
        Some(SERVICE.captures(&text)?[1].to_owned())
    })?;
    let text = tree.peek("config/storage.yml").unwrap_or_default();
    let lines = Vec::from_iter(text.lines().filter(is_setting));
    let service = |name: &str| section(&lines, |line| line.split(':').next() == Some(name));
    let literals = LITERAL.captures_iter(&expression);
    let mut names = Vec::from_iter(literals.map(|found| found[1].to_owned()));
    // The application's own settings choose the service, and then usually fall back to the generated one.
    if names.is_empty() {
        names.push("local".to_owned());
    }
    names.iter().find_map(|name| {
        let Some(settings) = service(name) else {
            return (name == "local").then(|| STORAGE.to_owned());
        };
        let is_disk = values(settings, "service").any(|value| value.contains("Disk"));
        let root = values(settings, "root").next().unwrap_or_default();
        is_disk.then(|| directory(root))?
    })
}

/// Returns the directory of another library that stores uploads on disk.
pub(super) fn library(gems: &Gems) -> Option<&'static str> {
    let (_, dir) = LIBRARIES.into_iter().find(|(gem, _)| gems.has(gem))?;
    gems.first(&REMOTE_STORAGE).is_none().then_some(dir)
}

/// Returns the path in the application that an expression such as `Rails.root.join("storage", "files")` names.
fn directory(root: &str) -> Option<String> {
    let (_, arguments) = root.split_once("root.join")?;
    let parts = STRING.captures_iter(arguments);
    let path = Vec::from_iter(parts.map(|found| found[1].to_owned())).join("/");
    match path.split('/').next() {
        Some(STORAGE) => Some(STORAGE.to_owned()),
        _ => is_inside(&path).then_some(path),
    }
}
