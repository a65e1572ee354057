//! Crash-safe swapping of restored data into place, and of the previous data back.
//!
//! One volume is swapped atomically, but a restore may cover several. Before the first swap, the staging directory
//! therefore gets its final name and a journal of the inodes that are to leave it. A leftover journal means that an
//! agent died during the swap, and the inodes show which volumes have moved, so the swap can be finished or rolled
//! back. An agent looks for such journals at startup.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use optimus_common::backup::BackupRequest;
use optimus_common::spec::backup::directory;
use optimus_common::{Name, RunId, WorkloadKey};
use optimus_host::failpoint::{self, RESTORE_STEP};
use rustix::fs::{AtFlags, CWD, Mode, RenameFlags, mkdirat, renameat_with, statat, syncfs};
use rustix::io::Errno;

use super::{database_volume, directories, new_database, previous_data};
use crate::storage::volumes::{PRE_RESTORE_PREFIX, create_environment_dir, mounts};

/// The journal in a staging directory: the inodes that are to leave it or, for a restore alongside, their new names. No
/// volume can have this name.
pub(super) const JOURNAL: &str = ".leaving";
/// Name prefix of staging directories.
const STAGING_PREFIX: &str = ".restore-";
/// Maximum wait for a finished run to release its volume locks. They are checked every `POLL_INTERVAL`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the result of a restore alongside is kept for repeated requests.
const RESULT_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Takes the lock files of volumes. A run that has just finished may still hold them.
pub(super) fn acquire_locks(locks: &[PathBuf]) -> io::Result<Vec<fs::File>> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match optimus_runner::acquire_locks(locks) {
            Err(error)
                if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline =>
            {
                std::thread::sleep(POLL_INTERVAL)
            }
            result => return result,
        }
    }
}

/// The staging directory of one restore. Its name has a dot, so it cannot collide with a volume.
#[derive(Clone)]
pub(super) struct Staging {
    volumes: PathBuf,
    id: RunId,
    number: u64,
    workload: Name,
    in_place: bool,
    /// The name of the restored volume, if it becomes that of a new database.
    new_database_volume: Option<Name>,
    /// Paths of host directories, by their names in the backup.
    directories: BTreeMap<String, PathBuf>,
}

/// Methods that take long on a large volume are blocking.
impl Staging {
    pub fn new(volumes: PathBuf, request: &BackupRequest, in_place: bool) -> Self {
        let id = request.id;
        let number = request.number;
        let replaced = request.replaced_database.as_ref();
        let workload = replaced.unwrap_or(&request.workload.workload).clone();
        let in_place = in_place || replaced.is_some();
        Staging {
            volumes,
            id,
            number,
            workload,
            in_place,
            new_database_volume: request.new_database_volume.clone(),
            directories: BTreeMap::new(),
        }
    }

    /// Adds host directories to the restore.
    pub fn with_directories(mut self, directories: BTreeMap<String, PathBuf>) -> Self {
        self.directories = directories;
        self
    }

    /// Refers to an earlier restore instead.
    pub fn for_restore(mut self, restore: RunId) -> Self {
        self.id = restore;
        self
    }

    /// Refers to the volumes of another environment instead.
    pub fn in_volumes(mut self, volumes: PathBuf) -> Self {
        self.volumes = volumes;
        self
    }

    pub fn dir(&self) -> PathBuf {
        self.volumes.join(format!("{STAGING_PREFIX}{}", self.id))
    }

    /// Directory for the workload's data from before the restore.
    fn previous_dir(&self) -> PathBuf {
        self.volumes
            .join(format!("{PRE_RESTORE_PREFIX}{}.{}", self.workload, self.id))
    }

    /// Directory for the restored data after an undo.
    fn undone_dir(&self) -> PathBuf {
        self.volumes.join(format!(
            "{PRE_RESTORE_PREFIX}{}.{}.undone",
            self.workload, self.id
        ))
    }

    /// Returns the parent directory and name where an entry of the backup belongs.
    fn target_of(&self, name: &OsStr) -> io::Result<(fs::File, OsString)> {
        let Some(host_dir) = name.to_str().and_then(|name| self.directories.get(name)) else {
            return Ok((fs::File::open(&self.volumes)?, name.to_owned()));
        };
        let (parent, name) = host_dir
            .parent()
            .zip(host_dir.file_name())
            .ok_or_else(|| io::Error::other("cannot restore over /"))?;
        Ok((directories::open(parent)?, name.to_owned()))
    }

    /// Prepares for a restore and removes the leftovers of an earlier attempt. Must not be called after the restore is
    /// committed.
    pub fn clear(&self) -> io::Result<()> {
        create_environment_dir(&self.volumes)?;
        if self.previous_dir().is_dir() {
            let _locks = self.lock_volumes(&self.previous_dir())?;
            self.roll_back(&self.dir(), &self.previous_dir())?; // a previous agent died during the swap
        }
        optimus_host::tree::remove_if_exists(self.dir())?;
        let new_volume = self.new_database_volume.as_ref().filter(|_| !self.in_place);
        new_volume.map_or(Ok(()), |name| {
            new_database::check_unused(&self.volumes.join(name.as_str()))
        })
    }

    /// Gives the restored volume the name of the database's volume that it will replace. Fails unless it has a database
    /// and can be swapped in. It may be repeated.
    pub fn prepare_replacement(&self) -> io::Result<()> {
        let Some(volume) = &self.new_database_volume else {
            return Ok(());
        };
        self.check_targets([volume.as_str()])?;
        let restored = new_database::mark_as_copy(&self.dir(), &names(&self.dir())?)?;
        fs::rename(restored, self.dir().join(volume.as_str()))
    }

    /// Removes data that was fetched but not swapped in.
    pub fn discard(&self) -> io::Result<()> {
        if self.dir().join(JOURNAL).exists() {
            return Ok(());
        }
        optimus_host::tree::remove_if_exists(self.dir())
    }

    /// Returns the result if a previous agent completed the restore without reporting it. Finishes the renames of a
    /// restore alongside.
    pub fn completed_result(&self) -> Option<String> {
        if !self.in_place {
            return self
                .dir()
                .join(JOURNAL)
                .exists()
                .then(|| self.rename_alongside().ok())
                .flatten();
        }
        let previous = self.previous_dir();
        (previous.is_dir() && !previous.join(JOURNAL).exists()).then(|| {
            self.keep_other_versions(&previous); // the previous agent may have died before this
            self.in_place_message()
        })
    }

    /// Returns the data that a database's upgrade has kept from the volumes in `replaced` to the current ones.
    fn keep_other_versions(&self, replaced: &Path) {
        if self.new_database_volume.is_some() {
            return; // That data belongs to another database.
        }
        for name in names(replaced).unwrap_or_default() {
            database_volume::move_other_versions(&replaced.join(&name), &self.volumes.join(&name));
        }
    }

    /// Returns the directories that the workload's other restores have kept.
    fn earlier_dirs(&self) -> Vec<PathBuf> {
        let workload_prefix = format!("{PRE_RESTORE_PREFIX}{}.", self.workload);
        let earlier = fs::read_dir(&self.volumes)
            .into_iter()
            .flatten()
            .flatten()
            .filter(|entry| {
                // A directory with a journal belongs to an interrupted restore, and may hold the only copy of its data.
                entry
                    .file_name()
                    .to_string_lossy()
                    .starts_with(&workload_prefix)
                    && entry.path() != self.previous_dir()
                    && !entry.path().join(JOURNAL).exists()
            });
        earlier.map(|entry| entry.path()).collect()
    }

    fn in_place_message(&self) -> String {
        let earlier = match self.earlier_dirs().is_empty() {
            true => "",
            false => ", beside the data from before earlier restores",
        };
        format!(
            "in place; the previous data is kept in {} for a day, and then until the next restore{earlier}{}",
            self.previous_dir().display(),
            self.format_note()
        )
    }

    /// The server reads this note, so that it does not deploy a database that cannot open the data.
    fn format_note(&self) -> String {
        (self.new_database_volume.as_ref())
            .and_then(|name| database_volume::data_format(&self.volumes.join(name.as_str())))
            .map(|format| format!(" (written by {format})"))
            .unwrap_or_default()
    }

    /// Checks that swapping these volumes and the host directories would not move a mount or replace a symlink.
    pub fn check_targets(
        &self,
        volumes: impl IntoIterator<Item = impl AsRef<Path>>,
    ) -> io::Result<()> {
        volumes
            .into_iter()
            .map(|name| self.volumes.join(name))
            .chain(self.directories.values().cloned())
            .try_for_each(|dir| mounts::check_self_contained(&dir))
    }

    /// Moves each restored volume into place. On an error, everything is rolled back.
    pub fn commit(&self) -> io::Result<String> {
        for name in names(&self.dir())? {
            database_volume::remove_placeholders(&self.dir().join(name));
        }
        if !self.in_place {
            self.remove_expired_journals();
            if self.new_database_volume.is_some() {
                new_database::mark_as_copy(&self.dir(), &names(&self.dir())?)?;
            }
            let new_names: Vec<String> = names(&self.dir())?
                .iter()
                .map(|name| self.alongside_name(name))
                .collect();
            let mut journal = fs::File::create(self.dir().join(JOURNAL))?;
            journal.write_all(new_names.join(", ").as_bytes())?;
            journal.sync_all()?;
            return self.rename_alongside();
        }
        self.prepare_replacement()?;
        let _locks = self.lock_volumes(&self.dir())?;
        self.check_targets(names(&self.dir())?)?;
        self.swap(&self.dir(), &self.previous_dir())?;
        self.keep_other_versions(&self.previous_dir());
        previous_data::prune(self.earlier_dirs(), &self.previous_dir());
        Ok(self.in_place_message())
    }

    /// Returns the volume name for an entry that is restored alongside the existing data.
    fn alongside_name(&self, name: &OsStr) -> String {
        if let Some(volume) = &self.new_database_volume {
            return volume.to_string();
        }
        let entry_name = name.to_string_lossy();
        let volume = directory::from_entry_name(&entry_name).map_or_else(
            || entry_name.to_string(),
            |path| directory::to_volume_name(&path).to_string(),
        );
        format!("{volume}-restored-{}", self.number)
    }

    /// Moves the entries of a restore alongside to their final names. The journal stays, for repeated requests.
    fn rename_alongside(&self) -> io::Result<String> {
        for name in names(&self.dir())? {
            renameat_with(
                CWD,
                self.dir().join(&name),
                CWD,
                self.volumes.join(self.alongside_name(&name)),
                RenameFlags::NOREPLACE,
            )?;
        }
        fs::File::open(&self.volumes)?.sync_all()?;
        let note = self.format_note();
        Ok(format!(
            "as {} in {}{note}",
            fs::read_to_string(self.dir().join(JOURNAL))?,
            self.volumes.display()
        ))
    }

    /// Removes the expired journals of restores alongside.
    fn remove_expired_journals(&self) {
        for entry in fs::read_dir(&self.volumes).into_iter().flatten().flatten() {
            let journal_age = fs::metadata(entry.path().join(JOURNAL))
                .and_then(|journal| journal.modified())
                .ok()
                .and_then(|at| at.elapsed().ok());
            if entry
                .file_name()
                .to_string_lossy()
                .starts_with(STAGING_PREFIX)
                && journal_age.is_some_and(|age| age > RESULT_RETENTION)
            {
                let _ = optimus_host::tree::remove(entry.path()); // retried next time
            }
        }
    }

    /// Swaps the previous data back. Resumes an interrupted undo.
    pub fn undo(&self) -> io::Result<String> {
        let previous = self.previous_dir();
        let undone = self.undone_dir();
        if previous.is_dir() {
            let _locks = self.lock_volumes(&previous)?;
            self.swap(&previous, &undone)?;
        } else if undone.join(JOURNAL).exists() {
            let _locks = self.lock_volumes(&undone)?;
            self.finish(&previous, &undone)?;
        } else if !undone.is_dir() {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the previous data no longer exists",
            ));
        }
        self.keep_other_versions(&undone);
        Ok(format!(
            "the previous data was put back, and the restored data is kept in {} until the next restore",
            undone.display()
        ))
    }

    /// Recovers after a crash: rolls back an interrupted restore, or finishes an interrupted undo.
    fn recover(&self) -> io::Result<()> {
        let previous = self.previous_dir();
        let undone = self.undone_dir();
        if undone.join(JOURNAL).exists() {
            let _locks = self.lock_volumes(&undone)?;
            return self.finish(&previous, &undone);
        }
        let journal_inodes = read_journal(&previous)?;
        let is_unmoved = |name: &OsString| {
            fs::symlink_metadata(previous.join(name))
                .is_ok_and(|found| journal_inodes.contains(&found.ino()))
        };
        if names(&previous)?.iter().all(is_unmoved) {
            return Ok(()); // nothing has moved; only a repeated request knows if this was a restore or an undo
        }
        let _locks = self.lock_volumes(&previous)?;
        self.roll_back(&self.dir(), &previous)
    }

    /// Locks the volumes named in `dir`, so that no replica can run on them. The replicas were stopped, but a
    /// deployment may have started new ones.
    fn lock_volumes(&self, dir: &Path) -> io::Result<Vec<fs::File>> {
        let is_volume = |name: &&OsString| {
            name.to_str()
                .is_none_or(|name| !self.directories.contains_key(name))
        };
        let lock = |name: &OsString| self.volumes.join(name).with_extension("lock");
        let locks: Vec<PathBuf> = names(dir)?.iter().filter(is_volume).map(lock).collect();
        acquire_locks(&locks)
    }

    /// Swaps each entry of `from` with its target. The directory is renamed to `to` before the first swap. On an error,
    /// everything is rolled back.
    fn swap(&self, from: &Path, to: &Path) -> io::Result<()> {
        let inode = |name: OsString| {
            Ok::<_, io::Error>(format!(
                "{}\n",
                fs::symlink_metadata(from.join(name))?.ino()
            ))
        };
        let inodes = names(from)?
            .into_iter()
            .map(inode)
            .collect::<io::Result<String>>()?;
        failpoint::hit(RESTORE_STEP);
        let mut journal = fs::File::create(from.join(JOURNAL))?;
        journal.write_all(inodes.as_bytes())?;
        journal.sync_all()?;
        failpoint::hit(RESTORE_STEP);
        fs::rename(from, to)?;
        self.finish(from, to)
    }

    /// Completes a swap that has started.
    fn finish(&self, from: &Path, to: &Path) -> io::Result<()> {
        let done = self
            .swap_entries(to, true)
            .and_then(|()| fs::remove_file(to.join(JOURNAL)));
        if done.is_err() {
            self.roll_back(from, to)?;
        }
        done
    }

    /// Rolls back a swap that has started.
    fn roll_back(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.swap_entries(to, false)?;
        fs::rename(to, from)?;
        fs::remove_file(from.join(JOURNAL))
    }

    /// Swaps entries until all inodes in the journal of `dir` are at their targets (`move_to_targets`), or none are.
    fn swap_entries(&self, dir: &Path, move_to_targets: bool) -> io::Result<()> {
        // All of the directories are on this file system.
        let disk = fs::File::open(&self.volumes)?;
        syncfs(&disk)?; // the journal must be durable before anything moves
        let journal_inodes = read_journal(dir)?;
        for name in names(dir)? {
            let staged_path = dir.join(&name);
            let is_staged = journal_inodes.contains(&fs::symlink_metadata(&staged_path)?.ino());
            if is_staged && !move_to_targets {
                continue;
            }
            let (parent, target_name) = self.target_of(&name)?;
            let is_at_target = statat(&parent, &target_name, AtFlags::SYMLINK_NOFOLLOW)
                .is_ok_and(|found| journal_inodes.contains(&found.st_ino));
            if is_staged == is_at_target {
                // Some file systems assign different inodes after a restart.
                return Err(io::Error::other(format!(
                    "cannot determine whether {} or its counterpart holds the restored data",
                    staged_path.display()
                )));
            }
            if is_at_target && move_to_targets {
                continue;
            }
            failpoint::hit(RESTORE_STEP);
            match mkdirat(&parent, &target_name, Mode::RWXU) {
                Err(Errno::EXIST) => {}
                made => made?, // a missing target is replaced by an empty directory
            }
            failpoint::hit(RESTORE_STEP);
            renameat_with(CWD, staged_path, parent, target_name, RenameFlags::EXCHANGE)?;
        }
        failpoint::hit(RESTORE_STEP);
        Ok(syncfs(disk)?)
    }
}

/// Resolves the path of a host directory in a workload's backup. The error is human-readable.
type ResolveDirectory<'a> = &'a dyn Fn(&WorkloadKey, &str) -> Result<PathBuf, String>;

/// Recovers from swaps that a previous agent left unfinished. Must run before any replica starts: the requester may
/// have abandoned the restore, and the replica would run on a mix of old and restored data.
pub(super) fn recover_interrupted_swap(volumes_dir: &Path, find: ResolveDirectory<'_>) {
    let children = |dir: PathBuf| {
        fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let is_interrupted = |dir: &PathBuf| {
        let name = dir.file_name().unwrap_or_default();
        name.as_encoded_bytes()
            .starts_with(PRE_RESTORE_PREFIX.as_bytes())
            && dir.join(JOURNAL).exists()
    };
    let interrupted: Vec<PathBuf> = children(volumes_dir.to_owned())
        .flat_map(children)
        .flat_map(children)
        .filter(is_interrupted)
        .collect();
    for dir in interrupted {
        match staging_from_dir(&dir, find)
            .and_then(|staging| staging.recover().map_err(|error| error.to_string()))
        {
            Ok(()) => {
                tracing::info!(path = %dir.display(), "recovered from a restore that an agent crash interrupted; the volumes are consistent")
            }
            Err(why) => {
                tracing::error!(path = %dir.display(), why, "failed to recover from a restore that an agent crash interrupted; the volumes may mix old and restored data")
            }
        }
    }
}

/// Reconstructs the restore that left `dir` behind. The error is human-readable.
fn staging_from_dir(dir: &Path, find: ResolveDirectory<'_>) -> Result<Staging, String> {
    let read = || {
        let (workload, id) = dir
            .file_name()?
            .to_str()?
            .strip_prefix(PRE_RESTORE_PREFIX)?
            .split_once('.')?;
        let volumes = dir.parent()?;
        let parent = dir.parent()?.parent()?;
        let name = |of: &Path| of.file_name()?.to_str()?.parse::<Name>().ok();
        let key = WorkloadKey {
            project: name(parent)?,
            environment: name(volumes)?,
            workload: workload.parse().ok()?,
        };
        Some((
            volumes.to_owned(),
            key,
            id.split('.').next()?.parse::<RunId>().ok()?,
        ))
    };
    let (volumes, key, id) = read().ok_or("unrecognized restore directory name")?;
    let mut host_dirs = BTreeMap::new();
    for name in names(dir).map_err(|error| error.to_string())? {
        if let Some(path) = name.to_str().and_then(directory::from_entry_name) {
            host_dirs.insert(directory::to_entry_name(&path), find(&key, &path)?);
        }
    }
    Ok(Staging {
        volumes,
        id,
        number: 0,
        workload: key.workload,
        in_place: true,
        new_database_volume: None,
        directories: host_dirs,
    })
}

/// Reads the inodes from the journal in `dir`.
fn read_journal(dir: &Path) -> io::Result<BTreeSet<u64>> {
    let journal = fs::read_to_string(dir.join(JOURNAL))?;
    Ok(journal
        .lines()
        .filter_map(|inode| inode.parse().ok())
        .collect())
}

fn names(dir: &Path) -> io::Result<Vec<OsString>> {
    let names = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.file_name()));
    names
        .filter(|name| !name.as_ref().is_ok_and(|name| name == JOURNAL))
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use std::env;
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::{Command, Stdio};

    use optimus_common::backup::BackupOperation;
    use optimus_common::secret::SecretValue;

    use super::*;

    pub fn test_request(id: u128) -> BackupRequest {
        let name = |text: &str| text.parse().unwrap();
        BackupRequest {
            id: RunId(uuid::Uuid::from_u128(id)),
            number: 7,
            workload: WorkloadKey {
                project: name("shop"),
                environment: name("prod"),
                workload: name("db"),
            },
            to: None,
            access: None,
            wal_destination: None,
            first: false,
            password: SecretValue::new("x".to_owned()).unwrap(),
            previous_passwords: vec![],
            recovery: None,
            attached: Default::default(),
            limits: Default::default(),
            abandoned_runs: vec![],
            cancelled: false,
            fetch_only: false,
            new_database_volume: None,
            replaced_database: None,
            must_reach: None,
            granted_directories: vec![],
            before: None,
            timeline: None,
            spares_disk: None,
            has_moved_away: false,
            expected_wal: None,
            task: BackupOperation::Usage,
        }
    }

    #[test]
    fn restore_swaps_volumes_and_keeps_the_latest_previous_data() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = dir.path().to_owned();
        fs::create_dir(volumes.join("data")).unwrap();
        for (id, content) in [(1, "first"), (2, "second")] {
            let staging = Staging::new(volumes.clone(), &test_request(id), true);
            staging.clear().unwrap();
            assert_eq!(staging.completed_result(), None);
            for name in ["data", "more"] {
                fs::create_dir_all(staging.dir().join(name)).unwrap();
                fs::write(staging.dir().join(name).join("file"), content).unwrap();
            }
            staging.commit().unwrap();
            assert!(
                staging.completed_result().is_some(),
                "a repeated request must return the earlier result"
            );
            assert_eq!(
                fs::read_to_string(volumes.join("data/file")).unwrap(),
                content
            );
            let later = std::time::SystemTime::now() + Duration::from_secs(60);
            let file = fs::File::open(volumes.join("data/file")).unwrap();
            file.set_modified(later).unwrap();
            let expired = std::time::SystemTime::now() - Duration::from_secs(25 * 3600);
            let previous = fs::File::open(staging.previous_dir()).unwrap();
            previous.set_modified(expired).unwrap();
        }
        let staging = Staging::new(volumes.clone(), &test_request(2), false);
        assert_eq!(
            fs::read_to_string(staging.previous_dir().join("data/file")).unwrap(),
            "first"
        );
        let kept = fs::read_dir(&volumes)
            .unwrap()
            .filter(|entry| entry.as_ref().unwrap().path().is_dir());
        assert_eq!(
            kept.count(),
            3,
            "expected both volumes and the latest pre-restore directory"
        );
        fs::create_dir_all(staging.dir().join("data")).unwrap();
        assert!(staging.commit().unwrap().contains("data-restored-7"));
        assert!(volumes.join("data-restored-7").is_dir());
    }

    #[test]
    fn repeated_restore_keeps_the_data_from_before_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = dir.path().to_owned();
        write(&volumes.join("data"), "live");
        let attempts = [1, 2, 3].map(|id| Staging::new(volumes.clone(), &test_request(id), true));
        for (staging, age) in attempts.iter().zip([90_030, 90_020, 90_010]) {
            staging.clear().unwrap();
            write(&staging.dir().join("data"), "restored");
            let set_age = |path: PathBuf, seconds| {
                let at = std::time::SystemTime::now() - Duration::from_secs(seconds);
                fs::File::open(path).unwrap().set_modified(at).unwrap();
            };
            set_age(staging.dir().join("data/file"), 100_000);
            set_age(staging.dir().join("data"), 100_000);
            staging.commit().unwrap();
            set_age(staging.previous_dir(), age);
        }
        let original = attempts[0].previous_dir().join("data/file");
        assert_eq!(fs::read_to_string(original).unwrap(), "live");
        assert!(!attempts[1].previous_dir().exists());
    }

    #[test]
    fn restore_and_undo_keep_the_data_of_another_major_version() {
        let dir = tempfile::tempdir().unwrap();
        let staging = Staging::new(dir.path().to_owned(), &test_request(1), true);
        let volume = dir.path().join("db-data");
        let restored = staging.dir().join("db-data");
        for (root, content) in [(&volume, "live"), (&restored, "restored")] {
            write(&root.join("data"), content);
            fs::write(root.join("data/optimus-format"), "postgres 17").unwrap();
        }
        write(&volume.join("data-15"), "old");
        fs::create_dir(restored.join("data-14")).unwrap();
        let contents = || {
            ["data/file", "data-15/file"].map(|path| fs::read_to_string(volume.join(path)).unwrap())
        };
        staging.commit().unwrap();
        assert_eq!(contents(), ["restored", "old"]);
        assert!(!volume.join("data-14").exists());
        staging.undo().unwrap();
        assert_eq!(contents(), ["live", "old"]);
    }

    #[test]
    fn swap_is_refused_while_a_replica_holds_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = dir.path().to_owned();
        let staging = Staging::new(dir.path().to_owned(), &test_request(1), true);
        staging.clear().unwrap();
        write(&volumes.join("data"), "old");
        write(&staging.dir().join("data"), "new");
        let replica_lock = optimus_runner::acquire_locks(&[volumes.join("data.lock")]).unwrap();
        let refused = staging.commit().unwrap_err();
        assert!(
            refused.to_string().contains("is locked by another run"),
            "{refused}"
        );
        assert_eq!(
            fs::read_to_string(volumes.join("data/file")).unwrap(),
            "old"
        );
        drop(replica_lock);
        staging.commit().unwrap();
        assert_eq!(
            fs::read_to_string(volumes.join("data/file")).unwrap(),
            "new"
        );
    }

    #[test]
    fn repeated_restore_alongside_returns_the_same_result() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = dir.path().to_owned();
        let staging = Staging::new(volumes.clone(), &test_request(1), false);
        staging.clear().unwrap();
        fs::create_dir_all(staging.dir().join("data")).unwrap();
        assert_eq!(staging.completed_result(), None);
        let message = staging.commit().unwrap();
        assert_eq!(staging.completed_result(), Some(message));
        // An agent died after renaming the first of two volumes.
        let staging = Staging::new(volumes.clone(), &test_request(2), false);
        fs::create_dir_all(staging.dir().join("more")).unwrap();
        fs::create_dir(volumes.join("other-restored-7")).unwrap();
        fs::write(
            staging.dir().join(JOURNAL),
            "other-restored-7, more-restored-7",
        )
        .unwrap();
        assert!(
            staging
                .completed_result()
                .unwrap()
                .contains("other-restored-7, more-restored-7")
        );
        assert!(volumes.join("more-restored-7").is_dir());
    }

    /// An existing volume, a new volume and a host directory.
    const NAMES: [&str; 3] = ["data", "more", "@srv@site"];
    /// Environment variable with the root directory. It is set only in the child process.
    const ROOT: &str = "OPTIMUS_TEST_RESTORE";

    fn staging_in(root: &Path) -> Staging {
        let directories = BTreeMap::from([("@srv@site".to_owned(), root.join("srv/site"))]);
        Staging::new(root.join("volumes"), &test_request(1), true).with_directories(directories)
    }

    fn write(dir: &Path, content: &str) {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("file"), content).unwrap();
    }

    fn restore(staging: &Staging) {
        staging.clear().unwrap();
        NAMES
            .iter()
            .for_each(|name| write(&staging.dir().join(name), "new"));
    }

    /// Reads the content of each target. An empty directory counts as missing.
    fn read(root: &Path) -> [String; 3] {
        ["volumes/data", "volumes/more", "srv/site"]
            .map(|at| fs::read_to_string(root.join(at).join("file")).unwrap_or_default())
    }

    /// The work of the child process: commits the restore if it is staged, and otherwise undoes it.
    fn commit_or_undo(root: &Path) {
        let staging = staging_in(root);
        if staging.dir().exists() {
            staging.commit()
        } else {
            staging.undo()
        }
        .unwrap();
    }

    /// Runs the recovery that the next agent does at startup.
    fn start(root: &Path) {
        let volumes = root.join("agent/volumes");
        fs::create_dir_all(volumes.join("shop")).unwrap();
        std::os::unix::fs::symlink(root.join("volumes"), volumes.join("shop/prod")).unwrap();
        recover_interrupted_swap(&volumes, &|_, path| {
            Ok(root.join(path.trim_start_matches('/')))
        });
    }

    /// Re-executes the current test as a child process with a failpoint at `step`. Returns whether it was killed there.
    fn is_killed_at(step: u32, root: &Path) -> bool {
        let mut agent = Command::new(env::current_exe().unwrap());
        agent
            .args(["--exact", std::thread::current().name().unwrap()])
            .env(ROOT, root)
            .stdout(Stdio::null());
        let status = agent
            .env(
                failpoint::FAILPOINTS_ENV,
                format!("{RESTORE_STEP}=kill@{step}"),
            )
            .status()
            .unwrap();
        assert!(
            status.success() || status.signal() == Some(libc::SIGKILL),
            "{status}"
        );
        !status.success()
    }

    #[test]
    fn kill_at_any_step_of_a_restore_or_undo_loses_nothing() {
        if let Ok(root) = env::var(ROOT) {
            return commit_or_undo(Path::new(&root));
        }
        let old = ["old", "", "old"];
        let new = ["new"; 3];
        for (is_undone, is_abandoned) in
            [(false, false), (true, false), (false, true), (true, true)]
        {
            for step in 1.. {
                let dir = tempfile::tempdir_in("/dev/shm").unwrap(); // the many syncs are free on tmpfs
                let root = fs::canonicalize(dir.path()).unwrap();
                let staging = staging_in(&root);
                write(&root.join("volumes/data"), "old");
                write(&root.join("srv/site"), "old");
                restore(&staging);
                if is_undone {
                    staging.commit().unwrap();
                }
                let is_killed = is_killed_at(step, &root);
                if is_abandoned {
                    start(&root);
                    let now = read(&root);
                    assert!(
                        now == old || now == new,
                        "step {step}, undone: {is_undone}: replicas would start on mixed data: {now:?}"
                    );
                }
                if !is_undone && staging.completed_result().is_none() {
                    staging.clear().unwrap();
                    assert_eq!(
                        (read(&root), staging.dir().exists()),
                        (old.map(str::to_owned), false),
                        "step {step}"
                    );
                    restore(&staging);
                    staging.commit().unwrap();
                }
                if !is_undone {
                    assert_eq!(read(&root), new, "step {step}");
                }
                let message = staging.undo().unwrap();
                assert_eq!(read(&root), old, "step {step}, undone: {is_undone}");
                assert_eq!(
                    staging.undo().unwrap(),
                    message,
                    "a repeated undo must return the same result"
                );
                assert!(NAMES.iter().all(|name| {
                    fs::read_to_string(staging.undone_dir().join(name).join("file")).unwrap()
                        == "new"
                }));
                if !is_killed {
                    assert!(step > 8, "this build has no failpoints");
                    break;
                }
            }
        }
    }

    #[test]
    fn failed_commit_leaves_everything_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(dir.path()).unwrap();
        let staging = staging_in(&root);
        write(&root.join("volumes/data"), "old"); // there is no /srv
        restore(&staging);
        assert!(staging.commit().is_err() && staging.completed_result().is_none());
        assert_eq!(read(&root), ["old", "", ""]);
        staging.clear().unwrap();
        assert_eq!(read(&root), ["old", "", ""]);
        assert!(
            staging.undo().is_err(),
            "undoing a failed restore must fail"
        );
    }
}
