//! Links a Python virtual environment to this node's interpreter.
//!
//! A virtual environment records the absolute path of the interpreter that created it. On another node, a matching
//! interpreter may be somewhere else.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

const CONFIG: &str = "pyvenv.cfg";
const CONFIG_SIZE_MAX: u64 = 16 << 10;

/// Relinks the virtual environment whose programs are in `root/bin`. Does nothing if there is none. Blocking.
///
/// The files come from a user's build and the agent is root, so no symlink below `root` is followed.
pub fn relink(root: &Path, bin: &Path, python: &Path) -> io::Result<()> {
    let Some(parent) = bin.parent() else {
        return Ok(());
    };
    let (Some(venv), Some(bin)) = (open_dir(root, parent), open_dir(root, bin)) else {
        return Ok(());
    };
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let Ok(mut config) = rustix::fs::openat(&venv, CONFIG, flags, Mode::empty()).map(File::from)
    else {
        return Ok(());
    };
    let mut text = String::new();
    if !config.metadata()?.is_file()
        || (&mut config)
            .take(CONFIG_SIZE_MAX)
            .read_to_string(&mut text)
            .is_err()
    {
        return Ok(());
    }
    let python = fs::canonicalize(python)?;
    let mut is_relinked = false;
    for entry in fs::read_dir(path_of(&bin))? {
        let link = entry?.path();
        let is_python = link
            .file_name()
            .and_then(|name| name.to_str())
            .is_some_and(|name| name.starts_with("python"));
        let is_stale = |target: PathBuf| {
            target.is_absolute() && fs::canonicalize(target).ok().as_ref() != Some(&python)
        };
        if is_python && fs::read_link(&link).is_ok_and(is_stale) {
            fs::remove_file(&link)?;
            std::os::unix::fs::symlink(&python, &link)?;
            is_relinked = true;
        }
    }
    if !is_relinked {
        return Ok(());
    }
    let home = python.parent().unwrap_or(&python).display();
    let is_path = |line: &&str| {
        line.split_once('=')
            .is_some_and(|(key, _)| matches!(key.trim(), "home" | "executable" | "base-executable"))
    };
    let text = text
        .lines()
        .filter(|line| !is_path(line))
        .fold(format!("home = {home}\n"), |text, line| text + line + "\n");
    // The file is replaced, because it may be a hard link into a cache.
    let path = path_of(&venv).join(CONFIG);
    fs::remove_file(&path)?;
    let mut replacement = File::create_new(path)?;
    replacement.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
    replacement.write_all(text.as_bytes())
}

fn open_dir(root: &Path, relative: &Path) -> Option<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let root = rustix::fs::open(root, flags, Mode::empty()).ok()?;
    relative.iter().try_fold(root, |dir, name| {
        if name == ".." {
            None
        } else {
            rustix::fs::openat(dir, name, flags, Mode::empty()).ok()
        }
    })
}

fn path_of(dir: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", dir.as_raw_fd()).into()
}
