//! Lists the templates of a checked-out repository, in Coolify's or Dokploy's layout.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::Value;

use crate::compose::{DOKPLOY_FILE, Format, header_field, is_compose_file};
use crate::text::{decode, read_bytes};

/// Maximum number of directory entries that are examined in each layout.
const ENTRIES_MAX: usize = 5000;
/// Maximum size of the files of all templates. Later templates are left out.
const TOTAL_MAX: usize = 32 << 20;
const DESCRIPTION_MAX: usize = 300;
const TAGS_MAX: usize = 20;
const NAME_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Template {
    /// The name of the template's file or directory, such as `ghost`.
    pub name: String,
    pub description: String,
    pub tags: Vec<String>,
    pub format: Format,
    /// The text of each file by its name. [`crate::compose::read`] converts a directory with these files.
    pub files: BTreeMap<String, String>,
}

/// Returns the templates in `templates/compose/*.yaml` and `blueprints/*/`, sorted by name. Symbolic links, unreadable
/// templates and those that their authors have disabled are left out.
pub fn list(root: &Path) -> Vec<Template> {
    let coolify = entries(root, &["templates", "compose"])
        .into_iter()
        .filter_map(|path| coolify(&path));
    let dokploy = entries(root, &["blueprints"])
        .into_iter()
        .filter_map(|path| dokploy(&path));
    let mut total = 0;
    let fits = |template: &Template| {
        total += template.files.values().map(String::len).sum::<usize>();
        total <= TOTAL_MAX
    };
    let mut templates: Vec<Template> = coolify.chain(dokploy).take_while(fits).collect();
    templates.sort_by(|a, b| a.name.cmp(&b.name));
    templates
}

fn is_real_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|meta| meta.is_dir())
}

fn entries(root: &Path, components: &[&str]) -> Vec<PathBuf> {
    let descend = |dir: PathBuf, name: &&str| Some(dir.join(name)).filter(|dir| is_real_dir(dir));
    let listing = components
        .iter()
        .try_fold(root.to_owned(), descend)
        .and_then(|dir| dir.read_dir().ok());
    let mut paths: Vec<PathBuf> = listing
        .into_iter()
        .flatten()
        .flatten()
        .take(ENTRIES_MAX)
        .map(|entry| entry.path())
        .collect();
    paths.sort();
    paths
}

fn read(path: &Path) -> Option<String> {
    path.symlink_metadata()
        .ok()
        .filter(std::fs::Metadata::is_file)?;
    decode(&read_bytes(path).ok()?).ok()
}

fn coolify(path: &Path) -> Option<Template> {
    let text = read(path)
        .filter(|text| is_compose_file(path) && header_field(text, "ignore") != Some("true"))?;
    let tags = header_field(&text, "tags").unwrap_or_default().split(',');
    let description = header_field(&text, "slogan");
    // The header is what identifies the format once the file is on its own.
    let header = if description.is_some() {
        ""
    } else {
        "# slogan:\n"
    };
    let files = [("compose.yaml".to_owned(), format!("{header}{text}"))];
    template(
        path.file_stem()?.to_str()?,
        description.unwrap_or_default(),
        tags,
        Format::Coolify,
        files.into(),
    )
}

fn dokploy(dir: &Path) -> Option<Template> {
    if !is_real_dir(dir) {
        return None;
    }
    let file = |name: &str| Some((name.to_owned(), read(&dir.join(name))?));
    let files = [file("docker-compose.yml")?, file(DOKPLOY_FILE)?];
    let meta: Value = read(&dir.join("meta.json"))
        .and_then(|text| text.parse().ok())
        .unwrap_or_default();
    let tags = meta["tags"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    template(
        dir.file_name()?.to_str()?,
        meta["description"].as_str().unwrap_or_default(),
        tags,
        Format::Dokploy,
        files.into(),
    )
}

fn template<'t>(
    name: &str,
    description: &str,
    tags: impl Iterator<Item = &'t str>,
    format: Format,
    files: BTreeMap<String, String>,
) -> Option<Template> {
    let clean = |text: &str, max: usize| -> String {
        text.trim()
            .trim_matches('"')
            .chars()
            .filter(|c| !c.is_control())
            .take(max)
            .collect()
    };
    let is_plain = name.len() <= NAME_MAX
        && !name.starts_with('.')
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    is_plain.then(|| Template {
        name: name.to_owned(),
        description: clean(description, DESCRIPTION_MAX),
        tags: tags
            .map(|tag| clean(tag, NAME_MAX))
            .filter(|tag| !tag.is_empty())
            .take(TAGS_MAX)
            .collect(),
        format,
        files,
    })
}
