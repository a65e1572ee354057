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
/// Programs from Heroku buildpacks that run the rest of the command, which also works without them.
const BUILDPACK_WRAPPERS: [&str; 5] = [
    "jemalloc.sh",
    "bin/start-pgbouncer",
    "bin/start-pgbouncer-stunnel",
    "bin/start-stunnel",
    "bin/qgtunnel",
];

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

    /// Removes the wrappers that only a buildpack supplies from the commands, with a note for each.
    pub fn drop_buildpack_wrappers(&mut self, tree: &SourceTree<'_>) {
        let is_missing = |name: &&str| !tree.has(name) && !tree.has(&format!("bin/{name}"));
        let missing = Vec::from_iter(BUILDPACK_WRAPPERS.into_iter().filter(is_missing));
        // One wrapper may run another, in any order.
        for wrapper in missing.repeat(missing.len()) {
            if !self.commands().any(|command| command.contains(wrapper)) {
                continue;
            }
            let before = Vec::from_iter(self.commands().cloned());
            let program = format!(
                r"(?:\./)?{}\s+(?<wrapped>[\w./]\S*)",
                regex::escape(wrapper)
            );
            self.rewrite(&program, "${wrapped}");
            let note = format!(
                "Procfile: {wrapper} comes from a buildpack and does not exist here, so the commands run without it"
            );
            if !self.commands().eq(&before) && !self.notes.contains(&note) {
                self.notes.push(note);
            }
        }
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

#[cfg(test)]
mod tests {
    use crate::fixture::detected;

    #[test]
    fn buildpack_wrappers_are_dropped_unless_the_source_has_them() {
        let procfile = (
            "Procfile",
            "web: A=1 bin/start-pgbouncer jemalloc.sh ./serve -v",
        );
        for (file, run, notes) in [
            ("serve", "A=1 ./serve -v", 2),
            (
                "bin/start-pgbouncer",
                "A=1 bin/start-pgbouncer jemalloc.sh ./serve -v",
                0,
            ),
        ] {
            let found = detected(&[procfile, (file, "")]);
            assert_eq!(found.processes[0].run.as_deref(), Some(run));
            let about = found.notes.iter().filter(|note| note.contains("buildpack"));
            assert_eq!(about.count(), notes, "{file}");
        }
    }
}
