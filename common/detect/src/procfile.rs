//! Parses a Procfile, which has one line per process, such as `web: gunicorn app:app`.

use std::str::FromStr;

use optimus_common::Name;
use optimus_common::spec::parse_line;
use regex::{Captures, Regex};

use super::DetectError;
use super::compose::has_compose_file;
use super::tree::SourceTree;

pub(super) const FILE: &str = "Procfile";
/// Maximum number of `#` characters in a line that are examined as the start of a comment.
const HASHES_MAX: usize = 100;
const DUPLICATE_NOTE: &str =
    "Procfile: `NAME` is defined more than once; the last definition is used";

#[derive(Debug)]
pub(super) struct Procfile {
    /// The file with the commands: the Procfile, or another platform's file.
    pub file: &'static str,
    /// Names and command lines, with `web` first and the rest in file order.
    pub processes: Vec<(String, String)>,
    /// The command that runs once before each deployment.
    pub release: Option<String>,
    pub notes: Vec<String>,
}

impl Procfile {
    pub fn commands(&self) -> impl Iterator<Item = &String> {
        self.processes
            .iter()
            .map(|(_, command)| command)
            .chain(&self.release)
    }

    /// Replaces matches of `program` where a shell expects a program: at the start of a line, or after `&&`, `||` or `;`.
    pub fn rewrite(&mut self, program: &str, replacement: &str) {
        let compile = |text: String| Regex::new(&text).expect("the built-in regex is valid");
        let located = compile(format!(
            r"(?<before>(?:^|&&|\|\||;)\s*(?:\w+=\S*\s+)*(?:exec\s+)?)(?<program>{program})(?<after>\s|$)"
        ));
        let whole = compile(format!("^(?:{program})$"));
        for command in self
            .processes
            .iter_mut()
            .map(|(_, command)| command)
            .chain(&mut self.release)
        {
            let replace = |found: &Captures<'_>| {
                format!(
                    "{}{}{}",
                    &found["before"],
                    whole.replace(&found["program"], replacement),
                    &found["after"]
                )
            };
            *command = located.replace_all(command, replace).into_owned();
        }
    }
}

/// Removes a trailing comment from a command, and quotes around the whole of it.
fn clean(command: &str) -> String {
    // A `#` inside quotes leaves an unclosed quote before it.
    let is_comment = |at: &usize| {
        command[..*at].ends_with([' ', '\t']) && shell_words::split(&command[..*at]).is_ok()
    };
    let command = command
        .match_indices('#')
        .map(|(at, _)| at)
        .take(HASHES_MAX)
        .find(is_comment)
        .map_or(command, |at| &command[..at])
        .trim();
    match shell_words::split(command).as_deref() {
        Ok([whole])
            if command.starts_with(['"', '\''])
                && whole.contains(' ')
                && !whole.starts_with(['.', '/']) =>
        {
            whole.clone()
        }
        _ => command.to_owned(),
    }
}

pub(super) fn read(tree: &SourceTree<'_>) -> Result<Option<Procfile>, DetectError> {
    let Some(text) = tree.text(FILE) else {
        return Ok(None);
    };
    let mut found = Procfile {
        file: FILE,
        processes: vec![],
        release: None,
        notes: vec![],
    };
    for (n, line) in text
        .lines()
        .enumerate()
        .map(|(n, line)| (n + 1, line.trim()))
    {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line_error = |why: String| {
            DetectError::new(
                format!("line {n} of the Procfile {why}"),
                "each line has the form `web: COMMAND`",
            )
        };
        let (written, command) = line
            .split_once(':')
            .ok_or_else(|| line_error(format!("has no colon: `{}`", line.escape_debug())))?;
        let name = written.trim().to_lowercase().replace('_', "-");
        let command = &clean(command);
        if let Err(error) = Name::from_str(&name) {
            return Err(line_error(format!(
                "does not start with a valid process name: {error}"
            )));
        }
        if command.is_empty() {
            return Err(line_error(format!("has no command for `{name}`")));
        }
        if let Err(why) = parse_line(command) {
            return Err(line_error(format!("is invalid: {why}")));
        }
        if name != written.trim() {
            found.notes.push(format!(
                "Procfile: process `{}` is renamed to `{name}`",
                written.trim()
            ));
        }
        if name == "release" {
            if found.release.replace(command.to_owned()).is_some() {
                found.notes.push(DUPLICATE_NOTE.replace("NAME", &name));
            }
            continue;
        }
        if let Some(existing) = found.processes.iter_mut().find(|(known, _)| *known == name) {
            found.notes.push(DUPLICATE_NOTE.replace("NAME", &name));
            existing.1 = command.to_owned();
            continue;
        }
        found.processes.push((name, command.to_owned()));
    }
    if found.processes.is_empty() && (found.release.is_none() || has_compose_file(tree)) {
        return Err(DetectError::new(
            "the Procfile defines no process to run",
            "add a line `web: COMMAND`",
        ));
    }
    found.processes.sort_by_key(|(name, _)| name != "web");
    Ok(Some(found))
}

pub(super) fn misspelt(tree: &SourceTree<'_>) -> Option<DetectError> {
    let is_misspelling = |name: &String| {
        matches!(
            name.to_lowercase().as_str(),
            "procfile" | "procfile.txt" | "profile" | "procfil"
        )
    };
    let name = tree.files("").into_iter().find(is_misspelling)?;
    Some(DetectError::new(
        format!("`{name}` is ignored; the file must be named `{FILE}`"),
        format!("rename it: mv {name} {FILE}"),
    ))
}
