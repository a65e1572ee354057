//! Test fixture: a data directory, a repository, and Debian's restic to verify it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use optimus_backup_engine::engine::Engine as _;
use optimus_backup_engine::restic::Restic;
use optimus_backup_engine::storage::local::LocalStorage;
use optimus_common::backup::{
    BackupFailure, BackupParams, BackupSource, RepositoryConfig, RestoreParams,
};
use optimus_common::secret::SecretValue;

pub const PASSWORD: &str = "correct horse battery staple";

/// A temporary directory with a volume to back up and a repository.
pub struct Fixture {
    pub dir: tempfile::TempDir,
    pub data: PathBuf,
    pub repo: PathBuf,
}

pub fn secret(text: &str) -> SecretValue {
    SecretValue::new(text.to_owned()).unwrap()
}

impl Fixture {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("volume");
        let repo = dir.path().join("repo");
        fs::create_dir(&data).unwrap();
        Fixture { dir, data, repo }
    }

    /// Creates various files, including 3 MiB of incompressible data.
    pub fn create_files(&self) {
        fs::write(self.data.join("random"), random_bytes(1, 3 << 20)).unwrap();
        fs::write(
            self.data.join("log"),
            "the same line again\n".repeat(10_000),
        )
        .unwrap();
        fs::create_dir_all(self.data.join("sub/deep")).unwrap();
        fs::write(self.data.join("sub/deep/leaf"), "leaf").unwrap();
        fs::create_dir(self.data.join("many")).unwrap();
        for n in 0..20 {
            fs::write(self.data.join(format!("many/{n}")), format!("file {n}")).unwrap();
        }
    }

    /// Returns the repository's location and password.
    pub fn config(&self) -> RepositoryConfig {
        RepositoryConfig::in_directory(&self.repo, secret(PASSWORD))
    }

    pub fn open(&self) -> Restic {
        Restic::open(
            &self.config(),
            Arc::new(LocalStorage::new(&self.repo)),
            true,
            Arc::default(),
        )
        .unwrap()
    }

    /// Returns a request that backs up the volume as `/data`.
    pub fn backup_params(&self) -> BackupParams {
        let sources = vec![BackupSource {
            name: "data".into(),
            path: self.data.clone(),
        }];
        BackupParams {
            id: String::new(),
            workload: "shop/prod/db".into(),
            host: "host-1".into(),
            sources,
            may_create: true,
            freeze: None,
            wal: None,
            tolerate: vec![],
            suspect: false,
            exclude: vec![],
            online: None,
        }
    }

    pub fn restore(&self, snapshot: &str) -> Result<PathBuf, BackupFailure> {
        let target = self.dir.path().join(format!("restored-{snapshot}"));
        self.open()
            .restore(&restore_params(snapshot, &target))
            .map(|_| target)
    }

    /// Runs restic and returns its output. Panics if it fails.
    pub fn restic(&self, args: &[&str]) -> String {
        self.restic_with(PASSWORD, args).unwrap()
    }

    pub fn restic_with(&self, password: &str, args: &[&str]) -> Result<String, String> {
        let mut restic = Command::new("restic");
        restic
            .env("RESTIC_PASSWORD", password)
            .env("RESTIC_REPOSITORY", &self.repo)
            .args(["--no-cache"])
            .args(args);
        let output = restic
            .output()
            .expect("restic is installed (scripts/setup test)");
        let text = format!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }
}

pub fn restore_params(snapshot: &str, target: &Path) -> RestoreParams {
    let snapshot = snapshot.to_owned();
    let target = target.to_owned();
    RestoreParams {
        snapshot,
        paths: vec![],
        target,
        dry_run: false,
        replay: None,
        durable: true,
    }
}

/// Returns deterministic bytes that neither compress nor repeat.
pub fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files_below(&path))
        } else {
            found.push(path)
        }
    }
    found.sort();
    found
}

/// Asserts that two trees have the same names, types, owners, permissions, times and content.
pub fn assert_same_tree(a: &Path, b: &Path) {
    let list = |top: &Path| {
        let mut entries = Vec::new();
        let mut dirs = vec![top.to_owned()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(&dir).unwrap() {
                let path = entry.unwrap().path();
                let meta = fs::symlink_metadata(&path).unwrap();
                let content = match () {
                    () if meta.is_file() => fs::read(&path).unwrap(),
                    () if meta.is_symlink() => fs::read_link(&path)
                        .unwrap()
                        .into_os_string()
                        .into_encoded_bytes(),
                    () => vec![],
                };
                let time = if meta.is_symlink() {
                    (0, 0)
                } else {
                    (meta.mtime(), meta.mtime_nsec())
                };
                let name = path.strip_prefix(top).unwrap().to_owned();
                entries.push((name, meta.mode(), meta.uid(), meta.gid(), time, content));
                if meta.is_dir() {
                    dirs.push(path);
                }
            }
        }
        entries.sort();
        entries
    };
    let a = list(a);
    let b = list(b);
    assert_eq!(
        a.iter().map(|e| &e.0).collect::<Vec<_>>(),
        b.iter().map(|e| &e.0).collect::<Vec<_>>()
    );
    for (a, b) in a.iter().zip(&b) {
        assert!(
            a == b,
            "{} differs: {:?} {:?}",
            a.0.display(),
            (a.1, a.2, a.3, a.4, a.5.len()),
            (b.1, b.2, b.3, b.4, b.5.len())
        );
    }
}

/// A tmpfs of a few MiB. `new` returns `None` if this user may not mount one.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    pub fn new(parent: &Path, mebibytes: u32) -> Option<Self> {
        let mount_point = parent.join("small");
        fs::create_dir(&mount_point).unwrap();
        let size = format!("size={mebibytes}m");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "small"])
            .arg(&mount_point)
            .status()
            .unwrap();
        mounted.success().then_some(SmallDisk(mount_point))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn grow(&self, mebibytes: u32) {
        let size = format!("remount,size={mebibytes}m");
        assert!(
            Command::new("mount")
                .args(["-o", &size])
                .arg(&self.0)
                .status()
                .unwrap()
                .success()
        );
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status(); // the parent directory is removed anyway
    }
}
