//! Finds the files that a run has written into its copy of the artifact, or into its container's writable layer. The next
//! run starts without them.
//!
//! The agent sees them without the run's mounts, so the files in volumes do not count.

use std::cmp::Reverse;
use std::fs::Metadata;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use optimus_common::Timestamp;
use optimus_common::model::unsaved_files::UnsavedPath;
use optimus_host::safe_tar::ConfinedDir;
use optimus_runner::Masker;

use crate::storage::kept_files::DATABASE_SUFFIXES;

/// Limits of a scan. When one is reached, the result has what was found until then.
const ENTRIES_MAX: u32 = 100_000;
const DEPTH_MAX: usize = 12;
const DURATION_MAX: Duration = Duration::from_secs(1);
/// Maximum number of reported paths.
const PATHS_MAX: usize = 5;

/// Directories of dependencies, generated files, logs and temporary files, matched against the end of a path. Those with
/// `cache` in their name are skipped too.
const DISPOSABLE_DIRS: &str = "node_modules site-packages vendor .venv .git .npm .next .nuxt .output .svelte-kit .astro \
    .vite build dist target staticfiles storage/framework storage/debugbar tmp temp .tmp log logs pids sockets nssdb";
/// Parts of a file name, between dots, that mark a disposable file, as in `error.log.1`.
const DISPOSABLE_FILES: &str =
    "log pid sock lock tmp cache pyc tsbuildinfo celerybeat-schedule nohup";
/// Directories that hold data even if the source has files in them.
const DATA_DIRS: [&str; 6] = [
    "attachments",
    "data",
    "media",
    "storage",
    "upload",
    "uploads",
];
const SQLITE_HEADER: &[u8; 16] = b"SQLite format 3\0";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    All,
    /// Only databases, and files below one of the [`DATA_DIRS`].
    Data,
    /// Only SQLite databases, each under its own path.
    Sqlite,
}

/// Returns the directory with a container's own changes, from the text of its `mountinfo`. Only an overlay has one.
pub(super) fn writable_layer(mounts: &str) -> Option<&Path> {
    let root = (mounts.lines()).rfind(|line| line.split(' ').nth(4) == Some("/"))?;
    let mut options = root.rsplit(' ').next()?.split(',');
    options
        .find_map(|option| option.strip_prefix("upperdir="))
        .map(Path::new)
}

/// Returns a container's copies of uploads, each with its mount point relative to the root. `copies` is their directory,
/// `ALLOC/ATTEMPT/mounts`. The mount table names it relative to its file system.
pub(super) fn mounted_uploads(mounts: &str, copies: &Path) -> Vec<(PathBuf, PathBuf)> {
    let parse = |line: &str| {
        let mut fields = line.split(' ').skip(3).map(crate::isolation::unescape);
        let source = PathBuf::from(fields.next()?);
        let point = fields.next()?;
        let copy = copies.join(source.file_name()?);
        let is_ours = source.iter().rev().take(4).eq(copy.iter().rev().take(4));
        is_ours.then(|| (copy, PathBuf::from(point.trim_start_matches('/'))))
    };
    mounts.lines().filter_map(parse).collect()
}

/// Returns the evident data in a container's directories, each given with its path in the container. Blocking.
pub(super) fn scan_container(
    dirs: &[(PathBuf, PathBuf)],
    since: Timestamp,
    skipped: &[String],
    masker: &Masker,
) -> Vec<UnsavedPath> {
    let deadline = Instant::now() + DURATION_MAX;
    let mut all = Contents::default();
    for (dir, at) in dirs {
        let name = at.file_name().unwrap_or_default().to_string_lossy();
        if skipped.iter().any(|path| at.starts_with(path)) || is_disposable_dir(at, &name) {
            continue;
        }
        let Some(mut scan) = Scan::open(dir, "", Wanted::Data, since, skipped) else {
            continue; // an upload of a single file
        };
        scan.at.clone_from(at);
        scan.deadline = deadline;
        all.add_directory(at.clone(), is_data_dir(&name), scan.directory(at, 0));
    }
    all.into_paths(Wanted::Data, masker)
}

/// Returns the most important paths below `dir` of a tree that has only written files, evident data first. Blocking.
pub(crate) fn summarize(root: &Path, dir: &str, masker: &Masker) -> Vec<UnsavedPath> {
    let mut paths = scan(root, dir, Wanted::Data, Timestamp(0), &[], masker);
    let listed = Vec::from_iter(paths.iter().map(|found| found.path.reveal().to_owned()));
    paths.extend(scan(root, dir, Wanted::All, Timestamp(0), &listed, masker));
    paths
}

/// Returns the paths below `dir`, a directory of `app`, with files that were written after `since`. Leaves out the paths
/// `skipped` and their journals. Blocking.
pub(super) fn scan(
    app: &Path,
    dir: &str,
    wanted: Wanted,
    since: Timestamp,
    skipped: &[String],
    masker: &Masker,
) -> Vec<UnsavedPath> {
    let Some(mut scan) = Scan::open(app, dir, wanted, since, skipped) else {
        return Vec::new(); // The run has no artifact, or has ended.
    };
    scan.directory(Path::new(""), 0).into_paths(wanted, masker)
}

struct Scan {
    root: ConfinedDir,
    /// The working directory, relative to `root`.
    base: PathBuf,
    /// The path under which `base` is reported.
    at: PathBuf,
    wanted: Wanted,
    skipped: Vec<PathBuf>,
    since: SystemTime,
    entries_left: u32,
    deadline: Instant,
}

struct Written {
    path: PathBuf,
    is_directory: bool,
    files: u32,
}

/// What a directory and its subdirectories contain.
#[derive(Default)]
struct Contents {
    /// The most important written paths.
    written: Vec<Written>,
    written_files: u32,
    /// Whether there are unchanged files other than placeholders such as `.gitkeep`. A volume would freeze them.
    has_source: bool,
}

impl Scan {
    fn open(
        root: &Path,
        dir: &str,
        wanted: Wanted,
        since: Timestamp,
        skipped: &[String],
    ) -> Option<Scan> {
        Some(Scan {
            root: ConfinedDir::open(root).ok()?,
            base: Path::new(".").join(dir),
            at: PathBuf::new(),
            wanted,
            skipped: skipped.iter().map(PathBuf::from).collect(),
            since: SystemTime::UNIX_EPOCH + Duration::from_millis(since.0),
            entries_left: ENTRIES_MAX,
            deadline: Instant::now() + DURATION_MAX,
        })
    }

    /// Returns where a reported path is, relative to `root`.
    fn locate(&self, path: &Path) -> PathBuf {
        self.base.join(path.strip_prefix(&self.at).unwrap_or(path))
    }

    fn directory(&mut self, dir: &Path, depth: usize) -> Contents {
        let mut contents = Contents::default();
        for (name, meta) in self.root.list(&self.locate(dir)).into_iter().flatten() {
            if self.entries_left == 0 || Instant::now() >= self.deadline {
                break;
            }
            self.entries_left -= 1;
            let path = dir.join(&name);
            let name = name.to_string_lossy();
            if self.is_skipped(dir, &name) {
                continue;
            }
            if meta.is_dir() && depth < DEPTH_MAX && !is_disposable_dir(&path, &name) {
                let inner = self.directory(&path, depth + 1);
                let is_whole = match self.wanted {
                    Wanted::All => is_data_dir(&name) || !inner.has_source,
                    Wanted::Data => is_data_dir(&name),
                    Wanted::Sqlite => false,
                };
                contents.add_directory(path, is_whole, inner);
            } else if meta.is_file() && !self.is_written(&meta) {
                contents.has_source |= !name.starts_with('.');
            } else if meta.is_file()
                && !is_disposable_file(&name)
                && let Some(path) = self.reported(path, &meta)
                && contents.written.iter().all(|known| known.path != path)
            {
                contents.add(Written {
                    path,
                    is_directory: false,
                    files: 1,
                });
                contents.written_files += 1;
            }
        }
        contents
    }

    fn is_skipped(&self, dir: &Path, name: &str) -> bool {
        let mut stems = (DATABASE_SUFFIXES.iter()).filter_map(|suffix| name.strip_suffix(suffix));
        stems.any(|stem| self.skipped.contains(&dir.join(stem)))
    }

    /// Returns the path under which a written file is wanted. The journal of a database stands for the database.
    fn reported(&self, path: PathBuf, meta: &Metadata) -> Option<PathBuf> {
        if self.wanted == Wanted::All {
            return Some(path);
        }
        let name = path.file_name()?.to_string_lossy();
        // Opening a database writes its index, and creates an empty journal.
        if meta.len() == 0 || name.ends_with("-shm") {
            return None;
        }
        let file = path.with_file_name(name.strip_suffix("-wal").unwrap_or(&name));
        let is_in_data_dir = (path.parent()?.iter()).any(|dir| is_data_dir(&dir.to_string_lossy()));
        let is_data = is_in_data_dir && self.wanted == Wanted::Data;
        (is_data || self.is_database(&file)).then_some(file)
    }

    fn is_database(&self, path: &Path) -> bool {
        let has_header = || {
            let mut header = [0; SQLITE_HEADER.len()];
            let file = self.root.open_file(&self.locate(path));
            file.and_then(|mut file| file.read_exact(&mut header))
                .is_ok()
                && header == *SQLITE_HEADER
        };
        (self.wanted == Wanted::Data && optimus_common::spec::is_database_file(path))
            || has_header()
    }

    /// The time of the last change reveals a file that was unpacked or copied with its old time of modification.
    fn is_written(&self, meta: &Metadata) -> bool {
        let seconds = u64::try_from(meta.ctime()).unwrap_or(0);
        let changed = SystemTime::UNIX_EPOCH + Duration::new(seconds, meta.ctime_nsec() as u32);
        changed > self.since || meta.modified().is_ok_and(|time| time > self.since)
    }
}

impl Contents {
    fn into_paths(self, wanted: Wanted, masker: &Masker) -> Vec<UnsavedPath> {
        let to_unsaved = |written: Written| UnsavedPath {
            path: masker.mask_text(&written.path.to_string_lossy()).into(),
            is_directory: written.is_directory,
            files: written.files,
            is_data: wanted == Wanted::Data,
        };
        self.written.into_iter().map(to_unsaved).collect()
    }

    /// Adds a subdirectory. `is_whole` says that a volume can take its place.
    fn add_directory(&mut self, path: PathBuf, is_whole: bool, inner: Contents) {
        self.written_files += inner.written_files;
        self.has_source |= inner.has_source;
        if inner.written_files > 0 && is_whole {
            self.add(Written {
                path,
                is_directory: true,
                files: inner.written_files,
            });
            return;
        }
        for written in inner.written {
            self.add(written);
        }
    }

    fn add(&mut self, written: Written) {
        self.written.push(written);
        let rank = |written: &Written| Reverse((written.is_directory, written.files));
        self.written
            .sort_by(|a, b| (rank(a), &a.path).cmp(&(rank(b), &b.path)));
        self.written.truncate(PATHS_MAX);
    }
}

fn is_data_dir(name: &str) -> bool {
    DATA_DIRS.iter().any(|dir| name.eq_ignore_ascii_case(dir))
}

fn is_disposable_dir(path: &Path, name: &str) -> bool {
    name.to_ascii_lowercase().contains("cache")
        || DISPOSABLE_DIRS
            .split_whitespace()
            .any(|dir| path.ends_with(dir))
}

fn is_disposable_file(name: &str) -> bool {
    let mut markers = DISPOSABLE_FILES.split(' ');
    markers.any(|marker| name.split('.').any(|part| part == marker))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    /// Scans `dir` of an application with the files `source`, to which the files `written` were added after its start.
    fn found(dir: &str, source: &str, written: &str) -> Vec<String> {
        search(Wanted::All, dir, source, written)
    }

    /// Each file contains its path, except `state`, which is a database, and `idle.db-wal`, which is empty.
    fn search(wanted: Wanted, dir: &str, source: &str, written: &str) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        let app = root.path().join("app");
        let started = SystemTime::now() + Duration::from_secs(3600);
        let create = |path: &str| {
            fs::create_dir_all(app.join(path).parent().unwrap()).unwrap();
            let contents = match path {
                "state" => SQLITE_HEADER.as_slice(),
                "idle.db-wal" => b"",
                path => path.as_bytes(),
            };
            fs::write(app.join(path), contents).unwrap();
            File::open(app.join(path)).unwrap()
        };
        for path in source.split_whitespace() {
            create(path);
        }
        for path in written.split_whitespace().chain(["../volume/photo"]) {
            let later = started + Duration::from_secs(1);
            create(path).set_modified(later).unwrap();
        }
        std::os::unix::fs::symlink(root.path().join("volume"), app.join("linked")).unwrap();
        let describe = |found: &UnsavedPath| match found.is_directory {
            true => format!("{}/ {}", found.path.reveal(), found.files),
            false => found.path.reveal().to_owned(),
        };
        let since = started.duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let paths = scan(
            &app,
            dir,
            wanted,
            Timestamp(since.as_millis() as u64),
            &["storage/mounted".into(), "mounted.db".into()],
            &Masker::default(),
        );
        paths.iter().map(describe).collect()
    }

    #[test]
    fn highest_directory_that_a_volume_can_replace_is_reported() {
        assert_eq!(
            found(
                "",
                "app.py media/logo.png wp-content/index.php wp-content/files/.gitkeep db/schema.rb",
                "media/images/a media/originals/a wp-content/files/2027/01/a db/app.sqlite3"
            ),
            ["media/ 2", "wp-content/files/ 1", "db/app.sqlite3"]
        );
        assert_eq!(found("api", "api/app.py", "api/new/a other/a"), ["new/ 1"]);
    }

    #[test]
    fn caches_logs_and_volumes_are_not_reported() {
        let written = "shop/__pycache__/a.pyc .next/cache/a node_modules/.cache/a tmp/pids/a var/log/a \
            storage/mounted/a mounted.db mounted.db-wal storage/framework/views/a error.log.1 gunicorn.pid celerybeat-schedule.db";
        assert_eq!(found("", "app.py", written), [""; 0]);
    }

    #[test]
    fn evident_data_is_a_database_or_in_a_data_directory() {
        let written = "app/public/Uploads/2027/a.jpg busy.sqlite3-wal busy.sqlite3-shm idle.db-wal idle.db-shm state \
            translations/es/messages.mo report.csv storage/logs/app.txt data/cache/a";
        assert_eq!(
            search(Wanted::Data, "", "app.py busy.sqlite3 idle.db", written),
            ["app/public/Uploads/ 1", "busy.sqlite3", "state"]
        );
    }

    #[test]
    fn writable_layer_is_the_upper_directory_of_the_root() {
        let mounts = "1 0 0:5 / / rw - overlay overlay rw,lowerdir=/l,upperdir=/d/diff,workdir=/w\n2 1 0:6 / /proc rw - proc proc rw";
        assert_eq!(writable_layer(mounts), Some(Path::new("/d/diff")));
        assert_eq!(
            writable_layer("1 0 8:1 /sub / rw - btrfs /dev/sda rw"),
            None
        );
    }

    #[test]
    fn data_in_a_mounted_directory_of_the_project_is_found() {
        let root = tempfile::tempdir().unwrap();
        let copies = root.path().join("id/1/mounts");
        for path in [
            "0/uploads/a",
            "0/db.sqlite3",
            "0/seeded.db",
            "0/app.py",
            "1/a",
        ] {
            fs::create_dir_all(copies.join(path).parent().unwrap()).unwrap();
            fs::write(copies.join(path), "x").unwrap();
        }
        let mounts = "2 1 8:1 /allocs/id/1/mounts/0 /code rw - ext4 /dev/a rw\n\
            3 1 8:1 /allocs/id/1/mounts/1 /srv/media rw - ext4 /dev/a rw\n\
            4 1 8:1 /volumes/p/dev/0 /data rw - ext4 /dev/a rw";
        let dirs = mounted_uploads(mounts, &copies);
        let skipped = ["code/seeded.db".to_owned()];
        let found = scan_container(&dirs, Timestamp(0), &skipped, &Masker::default());
        assert_eq!(
            Vec::from_iter(found.iter().map(|found| found.path.reveal())),
            ["code/uploads", "srv/media", "code/db.sqlite3"]
        );
    }

    #[test]
    fn number_of_paths_is_limited() {
        assert_eq!(
            found("", "app.py", "a b c d e f g z/a"),
            ["z/ 1", "a", "b", "c", "d"]
        );
    }
}
