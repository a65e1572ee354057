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
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use optimus_common::backup::{Order, directory};
use optimus_common::{Name, RunId, WorkloadKey};
use optimus_host::failpoint::{self, RESTORE_STEP};
use rustix::fs::{AtFlags, CWD, Mode, RenameFlags, mkdirat, renameat_with, statat, syncfs};
use rustix::io::Errno;

use super::directories;
use crate::volumes::BEFORE;

/// The journal in a staging directory: the inodes that are to leave it or, for a restore alongside, their new names. No
/// volume can have this name.
const NOTE: &str = ".leaving";
/// Name prefix of staging directories.
const UNNAMED: &str = ".restore-";
/// Maximum wait for a finished run to release its volume locks. They are checked every `POLL_INTERVAL`.
const LET_GO_WITHIN: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long the result of a restore alongside is kept for repeated requests.
const ASKED_WITHIN: Duration = Duration::from_secs(24 * 3600);

/// The staging directory of one restore. Its name has a dot, so it cannot collide with a volume.
#[derive(Clone)]
pub(super) struct Staging {
    volumes: PathBuf,
    id: RunId,
    number: u64,
    workload: Name,
    in_place: bool,
    /// Paths of host directories, by their names in the backup.
    directories: BTreeMap<String, PathBuf>,
}

/// Methods that take long on a large volume are blocking.
impl Staging {
    pub fn new(volumes: PathBuf, order: &Order, in_place: bool) -> Self {
        let (id, number, workload) = (order.id, order.number, order.workload.workload.clone());
        Staging { volumes, id, number, workload, in_place, directories: BTreeMap::new() }
    }

    /// Adds host directories to the restore.
    pub fn with(mut self, directories: BTreeMap<String, PathBuf>) -> Self {
        self.directories = directories;
        self
    }

    /// Refers to an earlier restore instead.
    pub fn of(mut self, restore: RunId) -> Self {
        self.id = restore;
        self
    }

    pub fn dir(&self) -> PathBuf {
        self.volumes.join(format!("{UNNAMED}{}", self.id))
    }

    /// Directory for the workload's data from before the restore. Only the latest one is kept.
    fn before(&self) -> PathBuf {
        self.volumes.join(format!("{BEFORE}{}.{}", self.workload, self.id))
    }

    /// Directory for the restored data after an undo.
    fn undone(&self) -> PathBuf {
        self.volumes.join(format!("{BEFORE}{}.{}.undone", self.workload, self.id))
    }

    /// Returns the parent directory and name where an entry of the backup belongs.
    fn home(&self, name: &OsStr) -> io::Result<(fs::File, OsString)> {
        let Some(at) = name.to_str().and_then(|name| self.directories.get(name)) else {
            return Ok((fs::File::open(&self.volumes)?, name.to_owned()));
        };
        let (above, name) = at.parent().zip(at.file_name()).ok_or_else(|| io::Error::other("nothing is restored in place of /"))?;
        Ok((directories::open(above)?, name.to_owned()))
    }

    /// Prepares for a restore and removes the leftovers of an earlier attempt. Must not be called after the restore is
    /// committed.
    pub fn clear(&self) -> io::Result<()> {
        // Same mode as for any volume directory: users traverse it to reach their own.
        fs::DirBuilder::new().recursive(true).mode(0o711).create(&self.volumes)?;
        if self.before().is_dir() {
            let _alone = self.alone(&self.before())?;
            self.take_back(&self.dir(), &self.before())?; // a previous agent died during the swap
        }
        match fs::remove_dir_all(self.dir()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the result if a previous agent completed the restore without reporting it. Finishes the renames of a
    /// restore alongside.
    pub fn done(&self) -> Option<String> {
        if !self.in_place {
            return self.dir().join(NOTE).exists().then(|| self.name_all().ok()).flatten();
        }
        let before = self.before();
        (before.is_dir() && !before.join(NOTE).exists()).then(|| self.kept())
    }

    fn kept(&self) -> String {
        format!("in place; what was there before is in {} until the next restore", self.before().display())
    }

    /// Moves each restored volume into place. On an error, everything is rolled back.
    pub fn put(&self) -> io::Result<String> {
        if !self.in_place {
            self.forget_named();
            let besides: Vec<String> = names(&self.dir())?.iter().map(|name| self.beside(name)).collect();
            let mut note = fs::File::create(self.dir().join(NOTE))?;
            note.write_all(besides.join(", ").as_bytes())?;
            note.sync_all()?;
            return self.name_all();
        }
        let _alone = self.alone(&self.dir())?;
        self.change_places(&self.dir(), &self.before())?;
        let ours = format!("{BEFORE}{}.", self.workload);
        // The restore has succeeded, whether or not this cleanup does.
        for entry in fs::read_dir(&self.volumes).into_iter().flatten().flatten() {
            // A directory with a journal belongs to an interrupted restore, and may hold the only copy of its data.
            let is_over = entry.path() != self.before() && !entry.path().join(NOTE).exists();
            if is_over && entry.file_name().to_string_lossy().starts_with(&ours) {
                let removed = fs::remove_dir_all(entry.path());
                if let Err(error) = removed {
                    tracing::warn!(path = %entry.path().display(), %error, "what an earlier restore left cannot be removed");
                }
            }
        }
        Ok(self.kept())
    }

    /// Returns the volume name for an entry that is restored alongside the existing data.
    fn beside(&self, name: &OsStr) -> String {
        let shown = name.to_string_lossy();
        let volume = directory::path_of(&shown).map_or_else(|| shown.to_string(), |path| directory::volume_of(&path).to_string());
        format!("{volume}-restored-{}", self.number)
    }

    /// Moves the entries of a restore alongside to their final names. The journal stays, for repeated requests.
    fn name_all(&self) -> io::Result<String> {
        for name in names(&self.dir())? {
            renameat_with(CWD, self.dir().join(&name), CWD, self.volumes.join(self.beside(&name)), RenameFlags::NOREPLACE)?;
        }
        Ok(format!("as {} in {}", fs::read_to_string(self.dir().join(NOTE))?, self.volumes.display()))
    }

    /// Removes the expired journals of restores alongside.
    fn forget_named(&self) {
        for entry in fs::read_dir(&self.volumes).into_iter().flatten().flatten() {
            let noted = fs::metadata(entry.path().join(NOTE)).and_then(|note| note.modified()).ok().and_then(|at| at.elapsed().ok());
            if entry.file_name().to_string_lossy().starts_with(UNNAMED) && noted.is_some_and(|age| age > ASKED_WITHIN) {
                let _ = fs::remove_dir_all(entry.path()); // retried next time
            }
        }
    }

    /// Swaps the previous data back. Resumes an interrupted undo.
    pub fn undo(&self) -> io::Result<String> {
        let (before, undone) = (self.before(), self.undone());
        if before.is_dir() {
            let _alone = self.alone(&before)?;
            self.change_places(&before, &undone)?;
        } else if undone.join(NOTE).exists() {
            let _alone = self.alone(&undone)?;
            self.finish(&before, &undone)?;
        } else if !undone.is_dir() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "it is not there any more"));
        }
        Ok(format!("what was there before is back, and what was restored is in {} until the next restore", undone.display()))
    }

    /// Recovers after a crash: rolls back an interrupted restore, or finishes an interrupted undo.
    fn end(&self) -> io::Result<()> {
        let (before, undone) = (self.before(), self.undone());
        if undone.join(NOTE).exists() {
            let _alone = self.alone(&undone)?;
            return self.finish(&before, &undone);
        }
        let noted = noted(&before)?;
        let is_here = |name: &OsString| fs::symlink_metadata(before.join(name)).is_ok_and(|found| noted.contains(&found.ino()));
        if names(&before)?.iter().all(is_here) {
            return Ok(()); // nothing has moved; only a repeated request knows if this was a restore or an undo
        }
        let _alone = self.alone(&before)?;
        self.take_back(&self.dir(), &before)
    }

    /// Locks the volumes named in `dir`, so that no replica can run on them. The replicas were stopped, but a
    /// deployment may have started new ones.
    fn alone(&self, dir: &Path) -> io::Result<Vec<fs::File>> {
        let is_volume = |name: &&OsString| name.to_str().is_none_or(|name| !self.directories.contains_key(name));
        let lock = |name: &OsString| self.volumes.join(name).with_extension("lock");
        let locks: Vec<PathBuf> = names(dir)?.iter().filter(is_volume).map(lock).collect();
        let until = Instant::now() + LET_GO_WITHIN;
        loop {
            match optimus_runner::hold(&locks) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < until => std::thread::sleep(LOOK_EVERY),
                held => return held,
            }
        }
    }

    /// Swaps each entry of `from` with its target. The directory is renamed to `to` before the first swap. On an error,
    /// everything is rolled back.
    fn change_places(&self, from: &Path, to: &Path) -> io::Result<()> {
        let inode = |name: OsString| Ok::<_, io::Error>(format!("{}\n", fs::symlink_metadata(from.join(name))?.ino()));
        let inodes = names(from)?.into_iter().map(inode).collect::<io::Result<String>>()?;
        failpoint::hit(RESTORE_STEP);
        let mut note = fs::File::create(from.join(NOTE))?;
        note.write_all(inodes.as_bytes())?;
        note.sync_all()?;
        failpoint::hit(RESTORE_STEP);
        fs::rename(from, to)?;
        self.finish(from, to)
    }

    /// Completes a swap that has started.
    fn finish(&self, from: &Path, to: &Path) -> io::Result<()> {
        let done = self.settle(to, true).and_then(|()| fs::remove_file(to.join(NOTE)));
        if done.is_err() {
            self.take_back(from, to)?;
        }
        done
    }

    /// Rolls back a swap that has started.
    fn take_back(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.settle(to, false)?;
        fs::rename(to, from)?;
        fs::remove_file(from.join(NOTE))
    }

    /// Swaps entries until all inodes in the journal of `dir` are at their targets (`has_left`), or none are.
    fn settle(&self, dir: &Path, has_left: bool) -> io::Result<()> {
        // All of the directories are on this file system.
        let disk = fs::File::open(&self.volumes)?;
        syncfs(&disk)?; // the journal must be durable before anything moves
        let noted = noted(dir)?;
        for name in names(dir)? {
            let here = dir.join(&name);
            let is_here = noted.contains(&fs::symlink_metadata(&here)?.ino());
            if is_here && !has_left {
                continue;
            }
            let (above, there) = self.home(&name)?;
            let is_there = statat(&above, &there, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|found| noted.contains(&found.st_ino));
            if is_here == is_there {
                // Some file systems assign different inodes after a restart.
                return Err(io::Error::other(format!("{} and what is in its place cannot be told apart any more", here.display())));
            }
            if is_there && has_left {
                continue;
            }
            failpoint::hit(RESTORE_STEP);
            match mkdirat(&above, &there, Mode::RWXU) {
                Err(Errno::EXIST) => {}
                made => made?, // a missing target is replaced by an empty directory
            }
            failpoint::hit(RESTORE_STEP);
            renameat_with(CWD, here, above, there, RenameFlags::EXCHANGE)?;
        }
        failpoint::hit(RESTORE_STEP);
        Ok(syncfs(disk)?)
    }
}

/// Resolves the path of a host directory in a workload's backup. The error is human-readable.
type Find<'a> = &'a dyn Fn(&WorkloadKey, &str) -> Result<PathBuf, String>;

/// Recovers from swaps that a previous agent left unfinished. Must run before any replica starts: the requester may
/// have abandoned the restore, and the replica would run on a mix of old and restored data.
pub(super) fn mend(volumes_dir: &Path, find: Find<'_>) {
    let inner = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_left = |dir: &PathBuf| {
        let name = dir.file_name().unwrap_or_default();
        name.as_encoded_bytes().starts_with(BEFORE.as_bytes()) && dir.join(NOTE).exists()
    };
    let left: Vec<PathBuf> = inner(volumes_dir.to_owned()).flat_map(inner).flat_map(inner).filter(is_left).collect();
    for dir in left {
        match left_by(&dir, find).and_then(|place| place.end().map_err(|error| error.to_string())) {
            Ok(()) => tracing::info!(path = %dir.display(), "an agent died in the middle of a restore: its volumes are of one moment"),
            Err(why) => tracing::error!(path = %dir.display(), why, "an agent died in the middle of a restore: its volumes may be of two"),
        }
    }
}

/// Reconstructs the restore that left `dir` behind. The error is human-readable.
fn left_by(dir: &Path, find: Find<'_>) -> Result<Staging, String> {
    let read = || {
        let (workload, id) = dir.file_name()?.to_str()?.strip_prefix(BEFORE)?.split_once('.')?;
        let (volumes, above) = (dir.parent()?, dir.parent()?.parent()?);
        let name = |of: &Path| of.file_name()?.to_str()?.parse::<Name>().ok();
        let key = WorkloadKey { project: name(above)?, environment: name(volumes)?, workload: workload.parse().ok()? };
        Some((volumes.to_owned(), key, id.split('.').next()?.parse::<RunId>().ok()?))
    };
    let (volumes, key, id) = read().ok_or("its name is none of ours")?;
    let mut places = BTreeMap::new();
    for name in names(dir).map_err(|error| error.to_string())? {
        if let Some(path) = name.to_str().and_then(directory::path_of) {
            places.insert(directory::name_of(&path), find(&key, &path)?);
        }
    }
    Ok(Staging { volumes, id, number: 0, workload: key.workload, in_place: true, directories: places })
}

/// Reads the inodes from the journal in `dir`.
fn noted(dir: &Path) -> io::Result<BTreeSet<u64>> {
    let note = fs::read_to_string(dir.join(NOTE))?;
    Ok(note.lines().filter_map(|inode| inode.parse().ok()).collect())
}

fn names(dir: &Path) -> io::Result<Vec<OsString>> {
    let names = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.file_name()));
    names.filter(|name| !name.as_ref().is_ok_and(|name| name == NOTE)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use std::env;
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::{Command, Stdio};

    use optimus_common::backup::Errand;
    use optimus_common::secret::SecretValue;

    use super::*;

    pub fn order(id: u128) -> Order {
        let name = |text: &str| text.parse().unwrap();
        Order {
            id: RunId(uuid::Uuid::from_u128(id)),
            number: 7,
            workload: WorkloadKey { project: name("shop"), environment: name("prod"), workload: name("db") },
            to: None,
            way: None,
            log_to: None,
            first: false,
            password: SecretValue::new("x".to_owned()).unwrap(),
            former: vec![],
            recovery: None,
            share: Default::default(),
            lost: vec![],
            called_off: false,
            task: Errand::Usage,
        }
    }

    #[test]
    fn restored_volumes_change_places_with_those_of_before_and_one_of_them_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = dir.path().to_owned();
        fs::create_dir(volumes.join("data")).unwrap();
        for (id, content) in [(1, "first"), (2, "second")] {
            let place = Staging::new(volumes.clone(), &order(id), true);
            place.clear().unwrap();
            assert_eq!(place.done(), None);
            for name in ["data", "more"] {
                fs::create_dir_all(place.dir().join(name)).unwrap();
                fs::write(place.dir().join(name).join("file"), content).unwrap();
            }
            place.put().unwrap();
            assert!(place.done().is_some(), "asked again, it is not done again");
            assert_eq!(fs::read_to_string(volumes.join("data/file")).unwrap(), content);
        }
        let place = Staging::new(volumes.clone(), &order(2), false);
        assert_eq!(fs::read_to_string(place.before().join("data/file")).unwrap(), "first");
        let kept = fs::read_dir(&volumes).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir());
        assert_eq!(kept.count(), 3, "data, more, and what was before");
        fs::create_dir_all(place.dir().join("data")).unwrap();
        assert!(place.put().unwrap().contains("data-restored-7"));
        assert!(volumes.join("data-restored-7").is_dir());
    }

    #[test]
    fn nothing_changes_places_under_a_copy_that_was_started_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let (volumes, place) = (dir.path().to_owned(), Staging::new(dir.path().to_owned(), &order(1), true));
        place.clear().unwrap();
        write(&volumes.join("data"), "old");
        write(&place.dir().join("data"), "new");
        let copy = optimus_runner::hold(&[volumes.join("data.lock")]).unwrap();
        let refused = place.put().unwrap_err();
        assert!(refused.to_string().contains("another run has"), "{refused}");
        assert_eq!(fs::read_to_string(volumes.join("data/file")).unwrap(), "old");
        drop(copy);
        place.put().unwrap();
        assert_eq!(fs::read_to_string(volumes.join("data/file")).unwrap(), "new");
    }

    #[test]
    fn who_asks_again_for_a_restore_beside_is_told_where_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = dir.path().to_owned();
        let place = Staging::new(volumes.clone(), &order(1), false);
        place.clear().unwrap();
        fs::create_dir_all(place.dir().join("data")).unwrap();
        assert_eq!(place.done(), None);
        let said = place.put().unwrap();
        assert_eq!(place.done(), Some(said));
        // An agent died after renaming the first of two volumes.
        let place = Staging::new(volumes.clone(), &order(2), false);
        fs::create_dir_all(place.dir().join("more")).unwrap();
        fs::create_dir(volumes.join("other-restored-7")).unwrap();
        fs::write(place.dir().join(NOTE), "other-restored-7, more-restored-7").unwrap();
        assert!(place.done().unwrap().contains("other-restored-7, more-restored-7"));
        assert!(volumes.join("more-restored-7").is_dir());
    }

    /// An existing volume, a new volume and a host directory.
    const NAMES: [&str; 3] = ["data", "more", "@srv@site"];
    /// Environment variable with the root directory for [`agent_that_dies`].
    const ROOT: &str = "OPTIMUS_TEST_RESTORE";

    fn place_in(root: &Path) -> Staging {
        let directories = BTreeMap::from([("@srv@site".to_owned(), root.join("srv/site"))]);
        Staging::new(root.join("volumes"), &order(1), true).with(directories)
    }

    fn write(dir: &Path, content: &str) {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("file"), content).unwrap();
    }

    fn restore(place: &Staging) {
        place.clear().unwrap();
        NAMES.iter().for_each(|name| write(&place.dir().join(name), "new"));
    }

    /// Reads the content of each target. An empty directory counts as missing.
    fn read(root: &Path) -> [String; 3] {
        ["volumes/data", "volumes/more", "srv/site"].map(|at| fs::read_to_string(root.join(at).join("file")).unwrap_or_default())
    }

    /// Not a test: the child process that commits or undoes a restore.
    #[test]
    fn agent_that_dies() {
        let Ok(root) = env::var(ROOT) else { return };
        let place = place_in(Path::new(&root));
        if place.dir().exists() { place.put() } else { place.undo() }.unwrap();
    }

    /// Runs the recovery that the next agent does at startup.
    fn start(root: &Path) {
        let volumes = root.join("agent/volumes");
        fs::create_dir_all(volumes.join("shop")).unwrap();
        std::os::unix::fs::symlink(root.join("volumes"), volumes.join("shop/prod")).unwrap();
        mend(&volumes, &|_, path| Ok(root.join(path.trim_start_matches('/'))));
    }

    fn is_killed_at(step: u32, root: &Path) -> bool {
        let mut agent = Command::new(env::current_exe().unwrap());
        agent.args(["--exact", "backup::staging::tests::agent_that_dies"]).env(ROOT, root).stdout(Stdio::null());
        let status = agent.env(failpoint::VARIABLE, format!("{RESTORE_STEP}=kill@{step}")).status().unwrap();
        assert!(status.success() || status.signal() == Some(libc::SIGKILL), "{status}");
        !status.success()
    }

    #[test]
    fn killed_between_any_two_steps_of_a_restore_or_its_undoing_an_agent_loses_nothing() {
        let (old, new) = (["old", "", "old"], ["new"; 3]);
        for (is_undone, is_given_up) in [(false, false), (true, false), (false, true), (true, true)] {
            for step in 1.. {
                let dir = tempfile::tempdir_in("/dev/shm").unwrap(); // the many syncs are free on tmpfs
                let root = fs::canonicalize(dir.path()).unwrap();
                let place = place_in(&root);
                write(&root.join("volumes/data"), "old");
                write(&root.join("srv/site"), "old");
                restore(&place);
                if is_undone {
                    place.put().unwrap();
                }
                let is_killed = is_killed_at(step, &root);
                if is_given_up {
                    start(&root);
                    let now = read(&root);
                    assert!(now == old || now == new, "step {step}, undone: {is_undone}: copies would start on {now:?}");
                }
                if !is_undone && place.done().is_none() {
                    place.clear().unwrap();
                    assert_eq!((read(&root), place.dir().exists()), (old.map(str::to_owned), false), "step {step}");
                    restore(&place);
                    place.put().unwrap();
                }
                if !is_undone {
                    assert_eq!(read(&root), new, "step {step}");
                }
                let said = place.undo().unwrap();
                assert_eq!(read(&root), old, "step {step}, undone: {is_undone}");
                assert_eq!(place.undo().unwrap(), said, "asked again, it is not done again");
                assert!(NAMES.iter().all(|name| fs::read_to_string(place.undone().join(name).join("file")).unwrap() == "new"));
                if !is_killed {
                    assert!(step > 8, "this build has no failpoints");
                    break;
                }
            }
        }
    }

    #[test]
    fn a_restore_that_cannot_take_its_place_leaves_all_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(dir.path()).unwrap();
        let place = place_in(&root);
        write(&root.join("volumes/data"), "old"); // there is no /srv
        restore(&place);
        assert!(place.put().is_err() && place.done().is_none());
        assert_eq!(read(&root), ["old", "", ""]);
        place.clear().unwrap();
        assert_eq!(read(&root), ["old", "", ""]);
        assert!(place.undo().is_err(), "there was no such restore");
    }
}
