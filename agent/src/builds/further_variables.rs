//! Finds the variables that a failed build would miss next, so that one fix supplies them all.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsFd as _;
use std::path::Path;

use optimus_common::reason::VariableSupply;
use optimus_common::spec::build::WithheldVariable;
use optimus_host::lookup;
use rustix::fs::{Mode, OFlags};

use super::hints::mentions;

/// Maximum number of files that are read, and of bytes in each.
const FILES_MAX: usize = 32;
const BYTES_MAX: u64 = 256 << 10;
/// The directories of dependencies, whose code names variables that the application never reads.
const DEPENDENCIES: [&str; 3] = ["node_modules", "site-packages", "vendor"];

/// Returns the withheld variables, other than `missing`, in the application's files that the `output` names, as in a
/// stack trace. `source` is the directory of those files, on the node and as the build sees it.
pub fn find(
    missing: &str,
    withheld: &BTreeMap<String, WithheldVariable>,
    output: &[String],
    (dir, dir_in_build): (&Path, &Path),
) -> BTreeMap<String, VariableSupply> {
    let words = output
        .iter()
        .flat_map(|line| line.split(|c: char| c.is_whitespace() || "\"'():,".contains(c)));
    let paths: BTreeSet<&Path> = (words.filter(|word| word.contains('.')).map(Path::new))
        .filter_map(|path| {
            path.strip_prefix(dir_in_build)
                .ok()
                .or(path.is_relative().then_some(path))
        })
        .filter(|path| {
            !path
                .iter()
                .any(|part| DEPENDENCIES.iter().any(|name| part == *name))
        })
        .collect();
    let texts = Vec::from_iter(
        paths
            .iter()
            .filter_map(|path| read(dir, path))
            .take(FILES_MAX),
    );
    withheld
        .iter()
        // A database's URL gets a placeholder instead.
        .filter(|(name, variable)| *name != missing && variable.database_scheme.is_none())
        .filter(|(name, _)| texts.iter().any(|text| mentions(text, name)))
        .map(|(name, variable)| (name.clone(), variable.supply))
        .collect()
}

/// Reads a regular file. The build controls both the path and the directory, so no symlink is followed.
fn read(dir: &Path, path: &Path) -> Option<String> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let dir = File::open(dir).ok()?;
    let file = File::from(lookup::beneath(dir.as_fd(), path, flags, Mode::empty()).ok()?);
    file.metadata().ok().filter(|found| found.is_file())?;
    let mut bytes = vec![];
    file.take(BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_the_applications_files_in_the_trace_count() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("source");
        for (file, text) in [
            (
                "source/shop/settings.py",
                "env('KEY'), env('HOSTS'), env('DATABASE_URL')",
            ),
            ("source/manage.py", "environ['MODE']"),
            ("source/shop/views.py", "UNTRACED"),
            ("source/.venv/lib/site-packages/lib.py", "LIBRARY"),
            ("outside.py", "OUTSIDE"),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        std::os::unix::fs::symlink("../outside.py", dir.join("link.py")).unwrap();
        let withheld = [
            "KEY",
            "HOSTS",
            "MODE",
            "DATABASE_URL",
            "UNTRACED",
            "LIBRARY",
            "OUTSIDE",
        ]
        .map(|name| {
            let variable = WithheldVariable {
                supply: VariableSupply::BuildSecrets,
                database_scheme: (name == "DATABASE_URL").then(|| "postgres".into()),
            };
            (name.to_owned(), variable)
        });
        let output = [
            r#"  File "manage.py", line 2"#,
            r#"  File "/app/shop/settings.py", line 1, in <module>"#,
            "    at read (/app/.venv/lib/site-packages/lib.py:3:1)",
            "/app/link.py /app/../outside.py ../outside.py",
        ]
        .map(String::from);
        let found = find("KEY", &withheld.into(), &output, (&dir, Path::new("/app")));
        assert_eq!(Vec::from_iter(found.keys()), ["HOSTS", "MODE"]);
    }
}
