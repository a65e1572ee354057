//! Parses a Procfile, which has one line per process, such as `web: gunicorn app:app`.

use std::str::FromStr;

use optimus_common::Name;

use super::DetectError;
use super::tree::SourceTree;

const FILE: &str = "Procfile";
const DUPLICATE_NOTE: &str = "Procfile: `NAME` is defined more than once; the last definition is used";

pub(super) struct Procfile {
    /// Names and command lines, with `web` first and the rest in file order.
    pub processes: Vec<(String, String)>,
    /// The command that runs once before each deployment.
    pub release: Option<String>,
    pub notes: Vec<String>,
}

pub(super) fn read(tree: &SourceTree<'_>) -> Result<Option<Procfile>, DetectError> {
    let Some(text) = tree.text(FILE) else { return Ok(None) };
    let mut found = Procfile { processes: vec![], release: None, notes: vec![] };
    for (n, line) in text.lines().enumerate().map(|(n, line)| (n + 1, line.trim())) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line_error = |why: String| DetectError::new(format!("line {n} of the Procfile {why}"), "each line has the form `web: COMMAND`");
        let (written, command) = line.split_once(':').ok_or_else(|| line_error(format!("has no colon: `{}`", line.escape_debug())))?;
        let name = written.trim().to_lowercase().replace('_', "-");
        let command = command.trim();
        if let Err(error) = Name::from_str(&name) {
            return Err(line_error(format!("does not start with a valid process name: {error}")));
        }
        if command.is_empty() {
            return Err(line_error(format!("has no command for `{name}`")));
        }
        if name != written.trim() {
            found.notes.push(format!("Procfile: process `{}` is renamed to `{name}`", written.trim()));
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
    if found.processes.is_empty() {
        return Err(DetectError::new("the Procfile defines no process to run", "add a line `web: COMMAND`"));
    }
    found.processes.sort_by_key(|(name, _)| name != "web");
    Ok(Some(found))
}

pub(super) fn misspelt(tree: &SourceTree<'_>) -> Option<DetectError> {
    let is_misspelling = |name: &String| matches!(name.to_lowercase().as_str(), "procfile" | "procfile.txt" | "profile" | "procfil");
    let name = tree.files("").into_iter().find(is_misspelling)?;
    Some(DetectError::new(format!("`{name}` is ignored; the file must be named `{FILE}`"), format!("rename it: mv {name} {FILE}")))
}
