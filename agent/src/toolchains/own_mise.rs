//! Downloads mise itself, on a host that has none.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use super::error::DownloadError;
use super::http::Client;

/// The name of mise in the cache. No project can request a tool with a dot in its name.
pub const CACHE_NAME: &str = "own.mise";
/// `scripts/setup` reads this line, so that the tests use the same version.
pub const VERSION: &str = "2027.1.6";

/// An archive that its makers publish for [`VERSION`].
#[derive(Debug, Clone, Copy)]
pub struct Archive<'a> {
    pub url: &'a str,
    pub sha256: &'a str,
}

/// Returns the archive for this host.
pub fn archive() -> Option<Archive<'static>> {
    match std::env::consts::ARCH {
        "x86_64" => Some(Archive {
            url: "https://registry.npmjs.org/@jdxcode/mise-linux-x64/-/mise-linux-x64-2027.1.6.tgz",
            sha256: "d371e04c4f215b7badb8b4545057a959377eea178dc9c8d8ca120fe8babbe099",
        }),
        "aarch64" => Some(Archive {
            url: "https://registry.npmjs.org/@jdxcode/mise-linux-arm64/-/mise-linux-arm64-2027.1.6.tgz",
            sha256: "de265dd109784a3d91866fc8f150f1aaca5de10948d0c59f5809c3dc4f785a61",
        }),
        _ => None,
    }
}

/// Installs mise into the empty directory `dir`, and returns the program. After an error, the caller must delete `dir`.
pub async fn install(
    client: &Client<'_>,
    archive: Archive<'_>,
    dir: &Path,
) -> Result<PathBuf, DownloadError> {
    let file = dir.join("mise.tar.gz");
    let program = dir.join("mise");
    client.save(archive.url, archive.sha256, &file).await?;
    let target = program.clone();
    let unpacked = tokio::task::spawn_blocking(move || unpack(&file, &target)).await;
    let unpacked = unpacked.unwrap_or_else(|error| Err(io::Error::other(error)));
    unpacked.map_err(|error| DownloadError::write(&program, error))?;
    Ok(program)
}

/// Replaces a verified archive with the program in it. Blocking.
fn unpack(file: &Path, program: &Path) -> io::Result<()> {
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(File::open(file)?));
    for entry in archive.entries()? {
        let mut entry = entry?;
        if entry.path()?.ends_with("bin/mise") {
            let mut options = File::options();
            let mut out = options
                .write(true)
                .create_new(true)
                .mode(0o700)
                .open(program)?;
            io::copy(&mut entry, &mut out)?;
            return fs::remove_file(file);
        }
    }
    Err(io::Error::other("the archive has no bin/mise"))
}
