//! Reads Active Record's production databases. `config/database.yml` is a template, so it is read line by line.

use std::sync::LazyLock;

use optimus_common::spec::database::Engine;
use regex::Regex;

use super::gems::Gems;
use super::{is_inside, pattern};
use crate::needs::DatabaseNeed;
use crate::tree::SourceTree;

pub(super) const FILE: &str = "config/database.yml";
const SQLITE: &str = "sqlite3";
/// The drivers and their adapters, the preferred one first.
const DRIVERS: [(&str, &str); 4] = [
    ("pg", "postgresql"),
    ("mysql2", "mysql2"),
    ("trilogy", "trilogy"),
    (SQLITE, SQLITE),
];
/// The settings that hold a part of a server's address.
const PARTS: [(&str, &str); 5] = [
    ("host", "<host>"),
    ("port", "<port>"),
    ("database", "<name>"),
    ("username", "<user>"),
    ("password", "<password>"),
];
/// The SQLite file of an application that configures none.
const DEFAULT_SQLITE_FILE: &str = "storage/production.sqlite3";
/// Maximum number of databases besides the primary one.
const SECONDARIES_MAX: usize = 8;

pub(super) static VARIABLE: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"ENV(?:\[|\.fetch\()["']([A-Z][A-Z0-9_]*)["']"#));
/// Reads a variable without a default, so the file cannot be loaded unless the variable is set.
static REQUIRED_VARIABLE: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"ENV\.fetch\(["']([A-Z][A-Z0-9_]*)["']\) *-?%>"#));
static SQLITE_FILE: LazyLock<Regex> =
    LazyLock::new(|| pattern(r#"(?:^|["' ])([\w./-]+\.(?:sqlite3?|db))\b"#));

/// The production settings of Active Record.
pub(super) struct Database {
    pub adapter: &'static str,
    /// The evidence for the adapter.
    because: String,
    /// The lines of the production section, and then those of the sections that it includes.
    lines: Vec<String>,
    /// The databases besides the primary one, such as Solid Queue's `queue`.
    secondaries: Vec<Secondary>,
    has_file: bool,
}

struct Secondary {
    name: String,
    is_replica: bool,
}

impl Database {
    pub fn read(tree: &SourceTree<'_>, gems: &Gems) -> Option<Database> {
        let text = tree.peek(FILE);
        let all = Vec::from_iter(text.iter().flat_map(|text| text.lines()).filter(is_setting));
        let production = section(&all, |line| line.starts_with("production:"));
        let own = production.unwrap_or(&all);
        let aliases = values(own, "<<").filter_map(|value| value.strip_prefix('*'));
        let included = aliases.filter_map(|alias| {
            let anchor = format!("&{alias}");
            section(&all, |line| line.trim_end().ends_with(&anchor))
        });
        let lines = own.iter().chain(included.flatten());
        let lines = Vec::from_iter(lines.map(|line| (*line).to_owned()));

        let configured = values(&lines, "adapter").next().and_then(adapter_named);
        let driver = DRIVERS.into_iter().find(|(gem, _)| gems.has(gem));
        // Applications from Heroku keep the generated SQLite settings, which DATABASE_URL overrides.
        let is_overridden = configured == Some(SQLITE)
            && (!gems.has(SQLITE) || values(&lines, "url").next().is_some());
        let (adapter, because) = match (configured, driver) {
            (Some(adapter), None) => (adapter, format!("{FILE} uses {adapter}")),
            (Some(adapter), _) if !is_overridden => (adapter, format!("{FILE} uses {adapter}")),
            (_, Some((gem, adapter))) => (adapter, format!("the gems include {gem}")),
            (None, None) => return None,
        };
        Some(Database {
            adapter,
            because,
            secondaries: production.map(secondaries).unwrap_or_default(),
            lines,
            has_file: text.is_some(),
        })
    }

    pub fn is_sqlite(&self) -> bool {
        self.adapter == SQLITE
    }

    pub fn has_secondaries(&self) -> bool {
        !self.secondaries.is_empty()
    }

    /// Returns the database server, unless the application uses SQLite.
    pub fn need(&self) -> Option<DatabaseNeed> {
        let engine = match self.adapter {
            SQLITE => return None,
            "postgresql" | "postgis" => Engine::Postgres,
            _ => Engine::Mariadb,
        };
        // Active Record takes its adapter from the scheme.
        let url = format!("{}://<user>:<password>@<host>:<port>/<name>", self.adapter);
        let primary = match self.adapter {
            "postgresql" => "<url>",
            _ => &url,
        };
        let mut need = DatabaseNeed::new(engine, &[("DATABASE_URL", primary)], &self.because);
        let mut add = |name: &str, value: &str| {
            if need.env.iter().all(|(known, _)| known != name) {
                need.env.push((name.to_owned(), value.to_owned()));
            }
        };
        // `db:prepare` creates the further databases on the same server, which only PostgreSQL's user may do.
        for Secondary { name, is_replica } in &self.secondaries {
            let variable = format!("{}_DATABASE_URL", name.to_uppercase());
            match is_replica {
                true => add(&variable, primary),
                false if engine == Engine::Postgres => add(&variable, &format!("{url}_{name}")),
                false => {}
            }
        }
        let first_url = values(&self.lines, "url").next();
        if let Some(found) = first_url.and_then(|value| VARIABLE.captures(value)) {
            add(&found[1], primary);
        }
        for (key, part) in PARTS {
            let first = values(&self.lines, key).next();
            if let Some(found) = first.and_then(|value| REQUIRED_VARIABLE.captures(value)) {
                add(&found[1], part);
            }
        }
        Some(need)
    }

    /// Returns the `NAME=VALUE` pairs without which a build, which has no database, could not load the settings.
    pub fn placeholders(&self) -> Vec<String> {
        let lacks_adapter = self.has_file && values(&self.lines, "adapter").next().is_none();
        let is_required = |name: &str| {
            let mut found = (self.lines.iter()).filter_map(|line| REQUIRED_VARIABLE.captures(line));
            found.any(|found| found[1] == *name)
        };
        let variables = self.need().into_iter().flat_map(|need| need.env);
        variables
            .filter(|(name, _)| lacks_adapter || is_required(name))
            .map(|(name, value)| match value.as_str() {
                "<port>" => format!("{name}=1"),
                part if PARTS.iter().any(|(_, known)| *known == part) => format!("{name}=unused"),
                _ => format!("{name}={}://unused.invalid/unused", self.adapter),
            })
            .collect()
    }

    /// Returns a shell command that writes the file if it is missing. `DATABASE_URL` supplies a server's address.
    pub fn write_command(&self) -> String {
        let mut text = format!(r"production:\n  adapter: {}\n", self.adapter);
        if self.is_sqlite() {
            text += &format!(r"  database: {DEFAULT_SQLITE_FILE}\n");
        }
        format!("test -e {FILE} || printf \"{text}\" >{FILE}")
    }

    /// Returns the SQLite files in the application's directory, the primary one first.
    pub fn sqlite_files(&self) -> Vec<String> {
        if self.is_sqlite() && !self.has_file {
            return vec![DEFAULT_SQLITE_FILE.to_owned()];
        }
        // A path that is joined from several strings is not followed.
        let paths = values(&self.lines, "database").filter(|value| !value.contains("join("));
        paths
            .filter_map(|value| SQLITE_FILE.captures(value))
            .map(|found| found[1].trim_start_matches("./").to_owned())
            .filter(|path| is_inside(path))
            .collect()
    }
}

/// Returns the adapter that a setting names. One that a variable chooses is unknown.
fn adapter_named(value: &str) -> Option<&'static str> {
    let name = value.split([' ', '#']).next()?.trim_matches(['"', '\'']);
    let mut known = DRIVERS
        .iter()
        .map(|(_, adapter)| *adapter)
        .chain(["postgis"]);
    known.find(|adapter| *adapter == name)
}

/// Returns the databases after the first one, if the production section lists several.
fn secondaries(production: &[&str]) -> Vec<Secondary> {
    let level = production.first().map_or(0, |line| indentation(line));
    let mut found = Vec::new();
    for entry in production.chunk_by(|_, next| indentation(next) > level) {
        // A single database has settings with values at this level.
        let Some((name, value)) = entry[0].trim().split_once(':') else {
            return vec![];
        };
        let is_name = name.chars().all(|c| c.is_ascii_lowercase() || c == '_');
        if !is_name || !(value.is_empty() || value.starts_with(" &")) {
            return vec![];
        }
        found.push(Secondary {
            name: name.to_owned(),
            is_replica: values(entry, "replica").any(|value| value == "true"),
        });
    }
    let primary = found.iter().position(|one| one.name == "primary");
    if !found.is_empty() {
        found.remove(primary.unwrap_or(0));
    }
    found.truncate(SECONDARIES_MAX);
    found
}

/// Returns whether a line is neither empty, nor a comment, nor a statement of the template.
pub(super) fn is_setting(line: &&str) -> bool {
    let line = line.trim();
    !(line.is_empty() || line.starts_with('#') || line.starts_with("<%"))
}

/// Returns the lines that are indented below the first one that `is_header` accepts.
pub(super) fn section<'a, 't>(
    lines: &'a [&'t str],
    is_header: impl Fn(&str) -> bool,
) -> Option<&'a [&'t str]> {
    let header = lines.iter().position(|line| is_header(line))?;
    let (level, rest) = (indentation(lines[header]), &lines[header + 1..]);
    let inside = rest.iter().take_while(|line| indentation(line) > level);
    Some(&rest[..inside.count()])
}

/// Returns the values of a key, at any depth.
pub(super) fn values<'a>(
    lines: &'a [impl AsRef<str>],
    key: &'a str,
) -> impl Iterator<Item = &'a str> {
    lines.iter().filter_map(move |line| {
        let (name, value) = line.as_ref().split_once(':')?;
        (name.trim() == key).then(|| value.trim())
    })
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}
