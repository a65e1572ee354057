//! Runs detection on a few files, for tests.
#![allow(clippy::unwrap_used)]

use super::{Detected, Directory, Options, detect};

/// Detects the project that has these paths and texts.
pub(crate) fn detected(files: &[(&str, &str)]) -> Detected {
    let dir = tempfile::tempdir().unwrap();
    for (path, text) in files {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    detect(&Directory(dir.path().into()), &Options::default()).unwrap()
}

/// Lists the engine and the variables of each database that a project needs.
pub(crate) fn database_env(found: &Detected) -> String {
    let mut words = Vec::new();
    for database in &found.needs.databases {
        words.push(database.engine.facts().name.to_owned());
        words.extend((database.env.iter()).map(|(name, value)| format!("{name}={value}")));
    }
    words.join(" ")
}
