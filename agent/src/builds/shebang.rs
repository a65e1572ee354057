//! Rewrites shebangs that point into the build directory, such as `#!/var/lib/…/app/.venv/bin/python3`.
//!
//! The artifact runs at another path, so such scripts are changed to find their interpreter relative to themselves. pip
//! and uv use the same form for paths that are too long: a shell reads the second line as `exec`, and Python as the
//! start of a string.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Size of the largest script that is examined. Launchers have a few hundred bytes.
const SCRIPT_MAX: u64 = 256 << 10;

/// Rewrites all scripts below `dir`, which the steps saw at `sandbox_path`, and returns their number. Blocking. Nothing
/// else may still write there.
pub fn relocate(dir: &Path, sandbox_path: &Path) -> io::Result<usize> {
    let mut changed = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        let path = entry.path();
        if meta.is_dir() {
            changed += relocate(&path, &sandbox_path.join(entry.file_name()))?;
            continue;
        }
        if !meta.is_file() || meta.mode() & 0o100 == 0 || meta.len() > SCRIPT_MAX {
            continue;
        }
        let mut begin = [0; 2];
        let is_script = fs::File::open(&path)?.read(&mut begin)? == 2 && &begin == b"#!";
        let Some(text) = is_script.then(|| fs::read_to_string(&path).ok()).flatten() else {
            continue;
        };
        if let Some(text) = relocated(&text, sandbox_path) {
            fs::write(&path, text)?; // preserves owner and mode
            changed += 1;
        }
    }
    Ok(changed)
}

/// Returns a Python script in `dir` with a relative interpreter path, or `None` if it needs no change.
fn relocated(text: &str, dir: &Path) -> Option<String> {
    let (first, rest) = text.split_once('\n')?;
    let shebang = first.strip_prefix("#!")?.trim();
    let (interpreter, rest) = match rest
        .strip_prefix("'''exec' ")
        .filter(|_| shebang == "/bin/sh")
    {
        // Already in the long form: `'''exec' "/long/path/python" "$0" "$@"`, followed by a line `' '''`.
        Some(line) => {
            let line = line.trim_start_matches(['"', '\'']);
            let end = line.find(['"', '\'', ' ', '\n'])?;
            (&line[..end], rest.splitn(3, '\n').nth(2)?)
        }
        None => (shebang.split(' ').next()?, rest),
    };
    let interpreter = Path::new(interpreter);
    if !interpreter.file_name()?.to_str()?.starts_with("python") {
        return None;
    }
    let relative_interpreter = relative(dir, interpreter)?;
    Some(format!(
        "#!/bin/sh\n'''exec' \"$(dirname -- \"$(realpath -- \"$0\")\")\"/'{relative_interpreter}' \"$0\" \"$@\"\n' '''\n{rest}"
    ))
}

/// Returns the relative path from `dir` to the file `to`. `None` if they share too little of their path to move
/// together.
fn relative(dir: &Path, to: &Path) -> Option<String> {
    let shared: PathBuf = dir
        .components()
        .zip(to.components())
        .take_while(|(a, b)| a == b)
        .map(|(a, _)| a)
        .collect();
    let up = dir.strip_prefix(&shared).ok()?.components().count();
    let down = to.strip_prefix(&shared).ok()?;
    // The interpreter must be in the same environment: beside the script or a few directories away.
    let near =
        shared.components().count() > 2 && !to.starts_with("/usr") && !to.starts_with("/opt");
    near.then(|| "../".repeat(up) + &down.display().to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::process::Command;

    use optimus_test_support::wait_until_executable;

    use super::*;

    #[test]
    fn relocated_script_finds_its_interpreter() {
        let dir = tempfile::tempdir().unwrap();
        let bin = dir.path().join("venv/bin");
        fs::create_dir_all(&bin).unwrap();
        let write = |name: &str, text: &str| {
            fs::write(bin.join(name), text).unwrap();
            fs::set_permissions(bin.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        };
        // A stand-in for Python that prints its arguments.
        write("python3", "#!/bin/sh\necho \"$1\" \"$2\"\n");
        write("short", "#!/build/here/app/venv/bin/python3\nprint(1)\n");
        write(
            "long",
            "#!/bin/sh\n'''exec' \"/build/here/app/venv/bin/python3\" \"$0\" \"$@\"\n' '''\nprint(1)\n",
        );
        write("other", "#!/usr/bin/python3\nprint(1)\n");
        assert_eq!(
            relocate(dir.path(), Path::new("/build/here/app")).unwrap(),
            2
        );
        for name in ["python3", "short", "long"] {
            wait_until_executable(&bin.join(name));
        }
        for name in ["short", "long"] {
            let moved = dir.path().join("moved");
            fs::rename(dir.path().join("venv"), &moved).unwrap();
            let output = Command::new(moved.join("bin").join(name))
                .arg("x")
                .output()
                .unwrap();
            assert_eq!(
                String::from_utf8(output.stdout).unwrap(),
                format!("{}/bin/{name} x\n", moved.display())
            );
            assert!(
                fs::read_to_string(moved.join("bin").join(name))
                    .unwrap()
                    .ends_with("' '''\nprint(1)\n")
            );
            fs::rename(&moved, dir.path().join("venv")).unwrap();
        }
        assert_eq!(
            fs::read_to_string(bin.join("other")).unwrap(),
            "#!/usr/bin/python3\nprint(1)\n"
        );
    }
}
