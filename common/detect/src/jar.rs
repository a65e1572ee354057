//! Picks a build's runnable jar: the one whose manifest names a main class.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Maximum number of jars examined.
const JARS_MAX: usize = 100;
/// Maximum number of manifest bytes read.
const MANIFEST_MAX: u64 = 64 << 10;

/// The reason no single runnable jar was found.
#[derive(Debug, thiserror::Error)]
pub enum JarError {
    #[error("failed to read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("no runnable jar in {}: none has a main class", .0.display())]
    None(PathBuf),
    #[error("several jars have a main class: {0}")]
    Several(String),
}

/// Finds the runnable jar in `dir`. Source, Javadoc and test jars, and the thin jars left beside a fat jar, are
/// ignored.
pub fn runnable(dir: &Path) -> Result<PathBuf, JarError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source| JarError::Read { path, source }
    };
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)
        .map_err(failed(dir))?
        .take(10 * JARS_MAX)
    {
        let path = entry.map_err(failed(dir))?.path();
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or("");
        let Some(stem) = name.strip_suffix(".jar") else {
            continue;
        };
        let is_auxiliary = ["-plain", "-sources", "-javadoc", "-tests"]
            .iter()
            .any(|end| stem.ends_with(end))
            || stem.starts_with("original-");
        if !is_auxiliary
            && found.len() < JARS_MAX
            && has_main_class(&path).map_err(failed(&path))?
        {
            found.push(path);
        }
    }
    found.sort();
    match found.as_slice() {
        [] => Err(JarError::None(dir.to_owned())),
        [one] => Ok(one.clone()),
        several => Err(JarError::Several(
            several
                .iter()
                .map(|jar| jar.display().to_string())
                .collect::<Vec<_>>()
                .join(", "),
        )),
    }
}

fn has_main_class(path: &Path) -> io::Result<bool> {
    let mut jar = zip::ZipArchive::new(File::open(path)?)?;
    let Ok(manifest) = jar.by_name("META-INF/MANIFEST.MF") else {
        return Ok(false);
    };
    let mut text = String::new();
    // A manifest that is not text names no main class.
    let read = manifest.take(MANIFEST_MAX).read_to_string(&mut text);
    Ok(read.is_ok() && text.lines().any(|line| line.starts_with("Main-Class:")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn jar(path: PathBuf, manifest: &str) {
        let mut jar = zip::ZipWriter::new(File::create(path).unwrap());
        jar.start_file(
            "META-INF/MANIFEST.MF",
            zip::write::SimpleFileOptions::default(),
        )
        .unwrap();
        jar.write_all(manifest.as_bytes()).unwrap();
        jar.finish().unwrap();
    }

    #[test]
    fn picks_the_only_jar_with_a_main_class() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let main = "Manifest-Version: 1.0\r\nMain-Class: a.B\r\n";
        jar(at("lib.jar"), "Manifest-Version: 1.0\r\n");
        assert!(matches!(runnable(dir.path()), Err(JarError::None(_))));
        jar(at("shop-1.0.jar"), main);
        jar(at("original-shop-1.0.jar"), main);
        jar(at("shop-1.0-plain.jar"), main);
        assert_eq!(runnable(dir.path()).unwrap(), at("shop-1.0.jar"));
        jar(at("tool.jar"), main);
        assert!(
            runnable(dir.path())
                .unwrap_err()
                .to_string()
                .contains("tool.jar")
        );
        std::fs::write(at("broken.jar"), "no zip").unwrap();
        assert!(matches!(runnable(dir.path()), Err(JarError::Read { .. })));
    }
}
