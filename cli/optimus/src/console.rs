//! The files of the web console. A release embeds them. A debug build reads them from its source tree when it starts, so
//! that a console edit needs no Rust build.

use std::path::Path;
use std::sync::LazyLock;
use std::{fs, io};

use bytes::Bytes;
use optimus_api::Console;

// `build.rs` defines `EMBEDDED`, and `DIRECTORY` for a debug build.
include!(concat!(env!("OUT_DIR"), "/console_files.rs"));

/// Returns the console, which is empty if it was not built.
pub fn load() -> Console {
    static LOADED: LazyLock<Console> = LazyLock::new(|| {
        let Some(directory) = DIRECTORY else {
            let file =
                |&(path, bytes): &(&str, &'static [u8])| (path.to_owned(), Bytes::from(bytes));
            return EMBEDDED.iter().map(file).collect();
        };
        read_files(Path::new(directory), "")
            .inspect_err(|error| tracing::warn!(directory, %error, "cannot read the console"))
            .map_or_else(|_| Console::default(), Console::from_iter)
    });
    LOADED.clone()
}

/// Reads all files below `dir`, and names each by `prefix` and its path in `dir`.
fn read_files(dir: &Path, prefix: &str) -> io::Result<Vec<(String, Bytes)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            files.extend(read_files(&entry.path(), &format!("{name}/"))?);
        } else {
            files.push((name, fs::read(entry.path())?.into()));
        }
    }
    Ok(files)
}
