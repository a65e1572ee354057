//! Reads a Django project's settings as text, and resolves the paths in them.

use std::sync::LazyLock;

use regex::Regex;

use super::settings_module::{SettingsModule, module_file};
use super::{Dependencies, pattern, read_source};
use crate::tree::SourceTree;

static USES_DJANGO: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^\s*(?:from|import) django\b|DJANGO_SETTINGS_MODULE"));
static IMPORT_ALL: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^\s*from (\.?)([\w.]+) import \*"));
static SQLITE_NAME: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"backends\.sqlite3["'],\s*["']NAME["']\s*:"#));
/// Matches the parts of an expression that leave a path as it is while no variable is set: the lookup before a default,
/// as in `os.getenv("MEDIA", `, and the removal of a trailing slash.
static LOOKUP: LazyLock<Regex> = LazyLock::new(|| {
    let reader = r"(?:os\.)?(?:getenv|environ\.get)|env(?:\.str|\.path)?|config|getattr";
    pattern(&format!(
        r#"\b(?:{reader})\(\s*(?:\w+,\s*)?["']\w+["']\s*(?:,\s*(?:default\s*=)?|\)\s*or\b)|\.rstrip\([^)]*\)"#
    ))
});
/// Matches a string, an index into `parents`, or a name.
static TOKEN: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"["'](?<text>[^"']*)["']|parents\[(?<index>\d)\]|\w+"#));
/// Names that do not change the path in an expression.
const NEUTRAL: [&str; 14] = [
    "Path", "True", "abspath", "absolute", "join", "joinpath", "normpath", "os", "path", "pathlib",
    "realpath", "resolve", "str", "strict",
];
/// Words in Django's settings that show that SQLite may be only a fallback.
pub(crate) const OTHER_DATABASES: [&str; 4] = ["database_url", "env.db", "postgres", "mysql"];
/// Maximum number of variables through which a path is followed.
const DEPTH_MAX: usize = 5;
/// Maximum number of settings files that are followed through imports.
const FILES_MAX: usize = 10;

pub(crate) struct Settings {
    /// The path of `manage.py`.
    pub manage: String,
    /// The module for production, such as `shop.settings`. It is empty if the source does not show one.
    pub module: String,
    /// Whether `manage.py` uses `module` only if `DJANGO_SETTINGS_MODULE` names it.
    pub needs_variable: bool,
    /// The path and the text of each file of the module, the overriding one first.
    files: Vec<(String, String)>,
}

impl Settings {
    /// Reads the settings of a project that depends on Django, and has `manage.py` at the root or one directory down.
    pub fn read(tree: &SourceTree<'_>) -> Option<Settings> {
        let dirs = tree.dirs("").into_iter().take(50).chain(["src".to_owned()]);
        let dir = std::iter::once(String::new())
            .chain(dirs.map(|dir| dir + "/"))
            .find(|dir| tree.has(&format!("{dir}manage.py")))?;
        let manage = format!("{dir}manage.py");
        let script = read_source(tree, &manage).unwrap_or_default();
        // The import shows a dependency that another package, such as Wagtail, brings along.
        if !USES_DJANGO.is_match(&script) && !Dependencies::of(tree).has("django") {
            return None;
        }
        let chosen = SettingsModule::choose(tree, &dir, &script);
        Some(Settings {
            files: read_module(tree, &dir, &chosen.name),
            manage,
            module: chosen.name,
            needs_variable: !chosen.is_default,
        })
    }

    /// Returns the text of all files.
    pub fn text(&self) -> String {
        self.files.iter().map(|(_, text)| text.as_str()).collect()
    }

    /// Returns the lines that run whatever the environment is: those outside conditions, functions and comments.
    pub fn unconditional_lines(&self) -> Vec<&str> {
        const BLOCKS: [&str; 10] = [
            "if", "elif", "else", "try", "except", "finally", "for", "with", "def", "class",
        ];
        let mut lines = Vec::new();
        let mut is_in_block = false;
        for line in self.files.iter().flat_map(|(_, text)| text.lines()) {
            if line.starts_with(|c: char| c.is_alphabetic() || c == '_') {
                let word = line.split([' ', ':', '(']).next().unwrap_or_default();
                is_in_block = BLOCKS.contains(&word);
            }
            if !is_in_block && !line.trim_start().starts_with('#') {
                lines.push(line);
            }
        }
        lines
    }

    /// Whether a file is a settings module for another environment than the chosen one.
    pub fn is_unused_variant(&self, tree: &SourceTree<'_>, path: &str) -> bool {
        let is_beside = |(file, _): &(String, String)| {
            let dir = std::path::Path::new(file).parent();
            dir.is_some_and(|dir| dir.ends_with("settings"))
                && dir == std::path::Path::new(path).parent()
        };
        self.files.iter().any(is_beside)
            && self.files.iter().all(|(file, _)| file != path)
            && read_source(tree, path).is_some_and(|text| IMPORT_ALL.is_match(&text))
    }

    /// Whether uploads always go to object storage. A conditional backend needs variables that a new service lacks.
    pub fn has_remote_storage(&self) -> bool {
        let mut lines = self.unconditional_lines().into_iter();
        lines.any(|line| line.contains("storages.backends"))
    }

    /// Whether the settings name a SQLite file and cannot select another database, whatever drivers are installed.
    pub fn has_only_sqlite(&self) -> bool {
        let text = self.text().to_lowercase();
        let mut code = text
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        let may_select_another = |line: &str| {
            let mut words = OTHER_DATABASES.iter().chain(&["import *", "databases["]);
            words.any(|word| line.contains(word))
        };
        self.sqlite_file().is_some() && !code.any(may_select_another)
    }

    /// Returns the only path inside the source that a setting can have.
    pub fn path(&self, setting: &str) -> Option<String> {
        Some(self.variable(setting, 0)?.join("/")).filter(|path| !path.is_empty())
    }

    /// Returns the path of the SQLite database, if it is certainly inside the source.
    pub fn sqlite_file(&self) -> Option<String> {
        let (file, name) = (self.files.iter())
            .find_map(|(file, text)| Some((file, &text[SQLITE_NAME.find(text)?.end()..])))?;
        Some(self.evaluate(file, name, 0)?.join("/")).filter(|path| !path.is_empty())
    }

    fn variable(&self, name: &str, depth: usize) -> Option<Vec<String>> {
        let assignment = pattern(&format!(r"(?m)^{}\s*=", regex::escape(name)));
        let (file, value) = self.files.iter().find_map(|(file, text)| {
            Some((file, &text[assignment.find_iter(text).last()?.end()..]))
        })?;
        let branches = (first_expression(value).split_once(" if "))
            .and_then(|(first, rest)| Some((first, rest.split_once(" else ")?.1)));
        let Some((first, second)) = branches else {
            return self.evaluate(file, value, depth);
        };
        // The condition is unknown, so a path counts only if the other branch is not inside the source.
        self.evaluate(file, first, depth)
            .xor(self.evaluate(file, second, depth))
    }

    /// Resolves the expression at the start of `text`, such as `Path(__file__).parent.parent / "media"`, to the
    /// components of a path.
    fn evaluate(&self, file: &str, text: &str, depth: usize) -> Option<Vec<String>> {
        let mut path = Vec::new();
        let mut has_start = false;
        // `dirname` precedes its argument.
        let mut levels_up = 0;
        let code = LOOKUP.replace_all(first_expression(text), "");
        for token in TOKEN.captures_iter(&code) {
            match (&token[0], token.name("text"), token.name("index")) {
                (_, Some(text), _) if text.as_str().starts_with('/') => return None,
                (_, Some(text), _) => {
                    for part in text.as_str().split('/') {
                        match part {
                            "" | "." => {}
                            ".." => drop(path.pop()?),
                            part => path.push(part.to_owned()),
                        }
                    }
                }
                (_, _, Some(index)) => levels_up += index.as_str().parse::<usize>().ok()? + 1,
                ("parent" | "dirname", ..) => levels_up += 1,
                (name, ..) if NEUTRAL.contains(&name) => continue,
                _ if has_start || depth >= DEPTH_MAX => return None,
                ("__file__", ..) => path = file.split('/').map(str::to_owned).collect(),
                (name, ..) => path = self.variable(name, depth + 1)?,
            }
            has_start |= &token[0] != "dirname";
            if has_start {
                path.truncate(path.len().checked_sub(std::mem::take(&mut levels_up))?);
            }
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        (has_start && path.iter().all(|part| part.chars().all(is_plain))).then_some(path)
    }
}

/// Returns the expression at the start of `text`. It may span lines inside brackets.
pub(super) fn first_expression(text: &str) -> &str {
    let mut depth = 0_usize;
    let mut quote = None;
    for (at, c) in text.char_indices() {
        match (quote, c) {
            (Some(open), _) if c == open || c == '\n' => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(c),
            (None, '(' | '[' | '{') => depth += 1,
            (None, ')' | ']' | '}' | ',' | '\n' | '#') if depth == 0 => return &text[..at],
            (None, ')' | ']' | '}') => depth -= 1,
            (None, _) => {}
        }
    }
    text
}

/// Returns the path and the text of a module's file, and of those from which it imports everything.
pub(super) fn read_module(tree: &SourceTree<'_>, dir: &str, module: &str) -> Vec<(String, String)> {
    let mut paths = Vec::from_iter(module_file(tree, dir, module));
    let mut files: Vec<(String, String)> = Vec::new();
    while let Some(path) = paths.get(files.len()).cloned() {
        let text = read_source(tree, &path).unwrap_or_default() + "\n";
        let package = &path[..path.rfind('/').map_or(0, |slash| slash + 1)];
        let imported = IMPORT_ALL.captures_iter(&text).filter_map(|import| {
            let base = if import[1].is_empty() { dir } else { package };
            module_file(tree, base, &import[2])
        });
        // A settings package may load its common part in other ways than an import.
        for file in imported.chain(module_file(tree, package, "base")) {
            if paths.len() < FILES_MAX && !paths.contains(&file) {
                paths.push(file);
            }
        }
        files.push((path, text));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_resolved_only_if_it_is_certainly_inside_the_source() {
        let variables = "PROJECT_DIR = Path(__file__).resolve().parent.parent\nBASE_DIR = PROJECT_DIR.parent\n\
            OLD = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))\nLOOP = LOOP\n";
        for (expression, expected) in [
            ("BASE_DIR / \"media\"  # uploads", Some("media")),
            ("str(PROJECT_DIR / 'a' / 'b')", Some("shop/a/b")),
            ("os.path.join(OLD, '..', 'media/')", Some("media")),
            ("Path(__file__).parents[2] / 'media'", Some("media")),
            ("'media'", Some("media")),
            ("BASE_DIR.parent / 'media'", None),
            ("BASE_DIR", None),
            ("'/srv/media'", None),
            ("os.environ.get('MEDIA', BASE_DIR / 'media')", Some("media")),
            ("os.getenv('MEDIA') or BASE_DIR / 'media'", Some("media")),
            (
                "env.str('MEDIA', default='media').rstrip('/')",
                Some("media"),
            ),
            ("os.path.join(\n    BASE_DIR, 'media'\n)", Some("media")),
            (
                "Path(__file__).resolve(strict=True).parent / 'm'",
                Some("shop/settings/m"),
            ),
            ("os.getenv('MEDIA', '/srv/media')", None),
            ("os.getenv('MEDIA')", None),
            ("BASE_DIR / NAME", None),
            ("f'{BASE_DIR}/media'", None),
            ("LOOP / 'media'", None),
        ] {
            let text = format!("{variables}MEDIA_ROOT = {expression}\n");
            let settings = Settings {
                manage: "manage.py".into(),
                module: "shop.settings.base".into(),
                needs_variable: false,
                files: vec![("shop/settings/base.py".into(), text)],
            };
            let path = settings.path("MEDIA_ROOT");
            assert_eq!(path.as_deref(), expected, "{expression}");
        }
    }
}
