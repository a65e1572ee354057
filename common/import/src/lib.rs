//! Converts the files of other tools to a project file, and reports what could not be converted and why.

pub mod compose;
pub mod envfile;
mod model;
mod nomad;
mod notes;
mod procfile;
mod routing;
mod source;
pub mod templates;
#[cfg(test)]
mod tests;
pub mod text;

use std::path::Path;

pub use model::{
    ImportWarning, Imported, ImportedSecret, ImportedVariable, ImportedWorkload, Origins, Severity,
    sanitize_name,
};
pub use notes::Notes;

pub const APP_JSON: &str = "app.json";
pub const PROCFILE: &str = "Procfile";

/// Converts the text of a file, given the directory that contains it.
type Reader = fn(&str, &Path) -> Result<Imported, String>;

/// Selects the converter for a file by its name.
fn reader(path: &Path) -> Option<Reader> {
    match path.file_name()?.to_str()? {
        PROCFILE | APP_JSON => Some(procfile::read),
        name if name.ends_with(".nomad") || name.ends_with(".hcl") => Some(nomad::read),
        _ => None,
    }
}

/// Converts a Procfile, an `app.json` or a Nomad job, given its absolute path. For Compose files, see [`compose::read`].
///
/// # Errors
/// Returns the cause if the file cannot be read or parsed.
pub fn read(path: &Path) -> Result<Imported, String> {
    let convert =
        reader(path).ok_or("the file name is not that of a Compose file, Procfile or Nomad job")?;
    convert(
        &text::decode(&text::read_bytes(path)?)?,
        path.parent().unwrap_or(path),
    )
}
