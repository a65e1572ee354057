//! Reads the role of a managed database's instance from its volume. Only the WAL of a confirmed primary is archived.

use std::path::Path;

use super::data_dir::{FORMAT_FILE, read_file};
use crate::source::SourceRoot;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The database has no standby.
    Single,
    Primary,
    /// A former primary that has not archived its last WAL yet.
    Demoted,
    /// A standby, or a promoted one that is not confirmed.
    Standby,
}

pub(super) fn role(volume: &SourceRoot, data: &Path) -> Role {
    let read = |path: &Path| read_file(volume, path).ok();
    let Some(role) = read(&data.join(FORMAT_FILE)).and_then(|_| read(Path::new("role"))) else {
        return Role::Single;
    };
    let confirmed_copy = read(&data.join("optimus-primary"));
    if read(Path::new("rewinding")).is_some() || read(&data.join("standby.signal")).is_some() {
        Role::Standby
    } else if String::from_utf8_lossy(&role)
        .lines()
        .any(|line| line == "# primary")
    {
        Role::Primary
    } else if confirmed_copy.is_some() && confirmed_copy == read(&data.join("optimus-copy")) {
        Role::Demoted
    } else {
        Role::Standby
    }
}
