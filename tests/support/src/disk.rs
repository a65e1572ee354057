//! An in-memory disk that loses unsynced writes in a simulated crash.
//!
//! It keeps two images, the visible one and the durable one, and the list of unsynced writes between them.
//! [`MemDisk::crash`] decides how much of that list survives. The disk is deterministic: the same calls and seed give
//! the same bytes, and it makes no system calls.
//!
//! [`MemDisk::recording`] also journals every mutation. A test can run a script once and then inspect the disk as it
//! was after each write, using [`MemDisk::redo`].

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use optimus_common::disk::{Disk, DiskFile, check_name};
use parking_lot::{Mutex, MutexGuard};

/// The granularity of torn writes.
const SECTOR: usize = 512;

/// A journalled mutation. Files are identified by number, because they can be renamed.
#[derive(Clone, Debug)]
pub enum Change {
    /// An empty file was created.
    Create { name: String, file: u64 },
    /// A file was unlinked.
    Remove { name: String },
    /// A file was renamed.
    Rename { from: String, to: String },
    /// Bytes were written at an offset.
    Write {
        file: u64,
        offset: u64,
        data: Arc<[u8]>,
    },
    /// A file was resized.
    SetLen { file: u64, len: u64 },
    /// `sync_data` of one file.
    SyncData { file: u64 },
    /// `sync_dir`.
    SyncDir,
}

/// The unsynced writes that survive a simulated crash.
#[derive(Clone, Copy, Debug)]
pub enum Crash {
    /// None survive.
    LoseAll,
    /// All survive, as when a process is killed and its writes remain in the page cache.
    KeepAll,
    /// The first `keep` writes survive. With `tear`, the first half of the next one does too.
    Prefix { keep: usize, tear: bool },
    /// A subset chosen by the seed survives, with writes possibly torn at a sector boundary, as on a disk with a
    /// volatile cache. Directory changes stay in order, as in a journalling file system.
    Scattered { seed: u64 },
}

#[derive(Clone, Debug, Default)]
struct Image {
    names: BTreeMap<String, u64>,
    files: BTreeMap<u64, Arc<Vec<u8>>>,
}

impl Image {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Create { name, file } => {
                self.names.insert(name.clone(), *file);
                self.files.entry(*file).or_default();
            }
            Change::Remove { name } => {
                self.names.remove(name);
            }
            Change::Rename { from, to } => {
                if let Some(file) = self.names.remove(from) {
                    self.names.insert(to.clone(), file);
                }
            }
            Change::Write { file, offset, data } => {
                let content = Arc::make_mut(self.files.entry(*file).or_default());
                let start = *offset as usize;
                if content.len() < start {
                    content.resize(start, 0);
                }
                let (overwritten, appended) = data.split_at(data.len().min(content.len() - start));
                content[start..start + overwritten.len()].copy_from_slice(overwritten);
                content.extend_from_slice(appended);
            }
            Change::SetLen { file, len } => {
                Arc::make_mut(self.files.entry(*file).or_default()).resize(*len as usize, 0)
            }
            Change::SyncData { .. } | Change::SyncDir => {}
        }
    }
}

#[derive(Debug, Default)]
struct State {
    visible: Image,
    durable: Image,
    pending: Vec<Change>,
    journal: Option<Vec<Change>>,
    next_file: u64,
    /// Incremented at each crash, to invalidate handles that were opened before it.
    generation: u64,
    changes: u64,
    syncs: u64,
    fail_sync: Option<u64>,
    power_off_at: Option<u64>,
    powered_off: bool,
    capacity: Option<u64>,
}

impl State {
    fn used(&self) -> u64 {
        // An unlinked file frees its space immediately, as if its last handle were closed.
        self.visible
            .names
            .values()
            .filter_map(|file| self.visible.files.get(file))
            .map(|f| f.len() as u64)
            .sum()
    }

    /// Counts a mutation. Fails if the power is cut at or before this mutation.
    fn count_mutation(&mut self) -> io::Result<()> {
        if self.powered_off || self.power_off_at.is_some_and(|at| self.changes >= at) {
            self.powered_off = true;
            return Err(io::Error::other("simulated power loss"));
        }
        self.changes += 1;
        Ok(())
    }

    fn change(&mut self, change: Change) {
        if let Some(journal) = &mut self.journal {
            journal.push(change.clone());
        }
        if let Change::Create { file, .. } = &change {
            self.next_file = self.next_file.max(file + 1); // the change may come from another disk's journal
        }
        match &change {
            Change::SyncData { file } => self.persist_file(*file),
            Change::SyncDir => self.persist(|c| {
                matches!(
                    c,
                    Change::Create { .. } | Change::Remove { .. } | Change::Rename { .. }
                )
            }),
            _ => {
                self.visible.apply(&change);
                self.pending.push(change);
            }
        }
    }

    fn persist(&mut self, covered: impl Fn(&Change) -> bool) {
        // Filter in place, because a file that is never synced can accumulate many pending writes.
        for change in self.pending.extract_if(.., |change| covered(change)) {
            self.durable.apply(&change);
        }
    }

    fn persist_file(&mut self, file: u64) {
        let of_file = |c: &mut Change| matches!(c, Change::Write { file: f, .. } | Change::SetLen { file: f, .. } if *f == file);
        let covered: Vec<Change> = self.pending.extract_if(.., of_file).collect();
        let written: usize = covered
            .iter()
            .map(|c| {
                if let Change::Write { data, .. } = c {
                    data.len()
                } else {
                    0
                }
            })
            .sum();
        match self
            .visible
            .files
            .get(&file)
            .filter(|content| written >= content.len())
        {
            // The whole file was written, as with a snapshot. Share the visible content instead of replaying the
            // writes.
            Some(content) => {
                self.durable.files.insert(file, content.clone());
            }
            None => covered.iter().for_each(|c| self.durable.apply(c)),
        }
    }
}

/// A simulated disk. Cloning returns another handle to the same disk, and [`MemDisk::fork`] returns an independent
/// copy.
#[derive(Clone, Debug, Default)]
pub struct MemDisk {
    state: Arc<Mutex<State>>,
}

impl MemDisk {
    /// An empty disk without a capacity limit or faults.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty disk that keeps a journal of every change.
    pub fn recording() -> Self {
        let disk = Self::default();
        disk.lock().journal = Some(Vec::new());
        disk
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// All changes since [`MemDisk::recording`]; empty on a disk that does not record.
    pub fn journal(&self) -> Vec<Change> {
        self.lock().journal.clone().unwrap_or_default()
    }

    /// Returns the number of mutations (writes, syncs and directory changes) since the disk was created.
    pub fn changes(&self) -> u64 {
        self.lock().changes
    }

    /// Replays one change from another disk's journal.
    pub fn redo(&self, change: &Change) {
        self.lock().change(change.clone());
    }

    /// An independent copy of this disk, with the same durable image and pending writes, without faults or journal.
    pub fn fork(&self) -> Self {
        let s = self.lock();
        let copy = State {
            visible: s.visible.clone(),
            durable: s.durable.clone(),
            pending: s.pending.clone(),
            next_file: s.next_file,
            ..State::default()
        };
        Self {
            state: Arc::new(Mutex::new(copy)),
        }
    }

    /// Returns the number of unsynced changes.
    pub fn pending(&self) -> usize {
        self.lock().pending.len()
    }

    /// Simulates a power cycle. Open handles become invalid, injected faults and the capacity limit are cleared, and
    /// `how` selects the unsynced writes that survive.
    pub fn crash(&self, how: Crash) {
        let mut s = self.lock();
        let pending = std::mem::take(&mut s.pending);
        match how {
            Crash::LoseAll => {}
            Crash::KeepAll => pending.iter().for_each(|c| s.durable.apply(c)),
            Crash::Prefix { keep, tear } => {
                pending.iter().take(keep).for_each(|c| s.durable.apply(c));
                if tear && let Some(Change::Write { file, offset, data }) = pending.get(keep) {
                    s.durable.apply(&Change::Write {
                        file: *file,
                        offset: *offset,
                        data: data[..data.len() / 2].into(),
                    });
                }
            }
            Crash::Scattered { seed } => scatter(&mut s.durable, &pending, seed),
        }
        let reachable: Vec<u64> = s.durable.names.values().copied().collect();
        s.durable.files.retain(|file, _| reachable.contains(file));
        s.visible = s.durable.clone();
        s.generation += 1;
        s.powered_off = false;
        s.fail_sync = None;
        s.power_off_at = None;
        s.capacity = None;
    }

    /// Cuts the power after `changes` more mutations. All later ones fail until [`MemDisk::crash`] is called.
    pub fn power_off_after(&self, changes: u64) {
        let mut s = self.lock();
        s.power_off_at = Some(s.changes + changes);
    }

    /// Makes the `nth` sync from now fail, where 1 is the next. Its writes stay pending.
    pub fn fail_sync(&self, nth: u64) {
        let mut s = self.lock();
        s.fail_sync = Some(s.syncs + nth);
    }

    /// Rejects writes that would take the total size above `bytes`. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// Simulates bit rot by flipping the bits of `mask` in one byte of a file, in both the visible and the durable
    /// image.
    ///
    /// # Errors
    /// Returns `NotFound` if the file does not exist, and `InvalidInput` if it is too short.
    pub fn corrupt(&self, name: &str, offset: u64, mask: u8) -> io::Result<()> {
        let mut s = self.lock();
        let file = *s.visible.names.get(name).ok_or_else(|| not_found(name))?;
        let State {
            visible: visible_image,
            durable,
            ..
        } = &mut *s;
        for image in [visible_image, durable] {
            let Some(content) = image.files.get_mut(&file) else {
                continue;
            };
            let byte = Arc::make_mut(content).get_mut(offset as usize);
            *byte.ok_or_else(|| {
                io::Error::new(
                    io::ErrorKind::InvalidInput,
                    format!("{name} is shorter than {offset}"),
                )
            })? ^= mask;
        }
        Ok(())
    }
}

fn scatter(durable: &mut Image, pending: &[Change], seed: u64) {
    let mut random = seed;
    let mut names_kept = true;
    for change in pending {
        let roll = splitmix(&mut random);
        match change {
            Change::Write { file, offset, data } => match roll % 4 {
                0 => {}
                1 if data.len() > SECTOR => {
                    let sectors = splitmix(&mut random) as usize % (data.len() / SECTOR);
                    durable.apply(&Change::Write {
                        file: *file,
                        offset: *offset,
                        data: data[..sectors * SECTOR].into(),
                    });
                }
                _ => durable.apply(change),
            },
            Change::SetLen { .. } if roll.is_multiple_of(4) => {}
            Change::SetLen { .. } => durable.apply(change),
            _ => {
                names_kept &= !roll.is_multiple_of(4);
                if names_kept {
                    durable.apply(change);
                }
            }
        }
    }
}

/// SplitMix64, a small generator that makes a crash depend only on its seed.
fn splitmix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no file {name}"))
}

impl Disk for MemDisk {
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        check_name(name)?;
        let mut s = self.lock();
        let file = match s.visible.names.get(name) {
            Some(&file) => file,
            None => {
                s.count_mutation()?;
                let file = s.next_file;
                s.change(Change::Create {
                    name: name.to_owned(),
                    file,
                });
                file
            }
        };
        Ok(Box::new(MemFile {
            state: self.state.clone(),
            file,
            generation: s.generation,
        }))
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        Ok(self.lock().visible.names.contains_key(name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut s = self.lock();
        if !s.visible.names.contains_key(name) {
            return Err(not_found(name));
        }
        s.count_mutation()?;
        s.change(Change::Remove {
            name: name.to_owned(),
        });
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        check_name(to)?;
        let mut s = self.lock();
        if !s.visible.names.contains_key(from) {
            return Err(not_found(from));
        }
        s.count_mutation()?;
        s.change(Change::Rename {
            from: from.to_owned(),
            to: to.to_owned(),
        });
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().visible.names.keys().cloned().collect())
    }

    fn sync_dir(&self) -> io::Result<()> {
        sync(&mut self.lock(), Change::SyncDir)
    }
}

fn sync(s: &mut State, change: Change) -> io::Result<()> {
    s.count_mutation()?;
    s.syncs += 1;
    if s.fail_sync.is_some_and(|at| s.syncs == at) {
        return Err(io::Error::other("simulated sync failure"));
    }
    s.change(change);
    Ok(())
}

#[derive(Debug)]
struct MemFile {
    state: Arc<Mutex<State>>,
    file: u64,
    generation: u64,
}

impl MemFile {
    fn lock(&self) -> io::Result<MutexGuard<'_, State>> {
        let s = self.state.lock();
        if s.generation != self.generation {
            return Err(io::Error::other(
                "file was opened before the simulated crash",
            ));
        }
        Ok(s)
    }
}

impl DiskFile for MemFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self
            .lock()?
            .visible
            .files
            .get(&self.file)
            .map_or(0, |f| f.len() as u64))
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let s = self.lock()?;
        let content: &[u8] = s
            .visible
            .files
            .get(&self.file)
            .map_or(&[], |f| f.as_slice());
        let from = usize::try_from(offset)
            .ok()
            .and_then(|start| content.get(start..start.checked_add(into.len())?));
        into.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut s = self.lock()?;
        let len = s
            .visible
            .files
            .get(&self.file)
            .map_or(0, |f| f.len() as u64);
        let growth = (offset + data.len() as u64).saturating_sub(len);
        if s.capacity
            .is_some_and(|limit| growth > 0 && s.used() + growth > limit)
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        s.count_mutation()?;
        s.change(Change::Write {
            file: self.file,
            offset,
            data: data.into(),
        });
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut s = self.lock()?;
        let growth = len.saturating_sub(
            s.visible
                .files
                .get(&self.file)
                .map_or(0, |f| f.len() as u64),
        );
        if s.capacity
            .is_some_and(|limit| growth > 0 && s.used() + growth > limit)
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        s.count_mutation()?;
        s.change(Change::SetLen {
            file: self.file,
            len,
        });
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut s = self.lock()?;
        sync(&mut s, Change::SyncData { file: self.file })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn content(disk: &MemDisk, name: &str) -> Vec<u8> {
        let file = disk.open(name).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn only_synced_content_under_a_synced_name_survives() {
        let disk = MemDisk::new();
        let a = disk.open("a").unwrap();
        a.write_at(0, b"one").unwrap();
        a.sync_data().unwrap();
        disk.crash(Crash::LoseAll);
        assert_eq!(
            disk.list().unwrap(),
            Vec::<String>::new(),
            "the name was never synced"
        );
        assert!(
            a.write_at(0, b"x").is_err(),
            "a handle opened before the crash must be invalid"
        );

        let a = disk.open("a").unwrap();
        a.write_at(0, b"one").unwrap();
        a.sync_data().unwrap();
        disk.sync_dir().unwrap();
        a.write_at(0, b"two").unwrap();
        disk.rename("a", "b").unwrap();
        disk.crash(Crash::LoseAll);
        assert_eq!(disk.list().unwrap(), ["a"]);
        assert_eq!(content(&disk, "a"), b"one");
    }

    #[test]
    fn a_prefix_crash_keeps_writes_in_order_and_may_tear_the_next() {
        let disk = MemDisk::new();
        let a = disk.open("a").unwrap();
        disk.sync_dir().unwrap();
        a.write_at(0, b"aaaa").unwrap();
        a.write_at(0, b"bbbb").unwrap();
        let torn = disk.fork();
        torn.crash(Crash::Prefix {
            keep: 1,
            tear: true,
        });
        assert_eq!(content(&torn, "a"), b"bbaa");
        disk.crash(Crash::Prefix {
            keep: 1,
            tear: false,
        });
        assert_eq!(content(&disk, "a"), b"aaaa");
    }

    #[test]
    fn injected_faults_trigger_at_the_configured_point() {
        let disk = MemDisk::new();
        let a = disk.open("a").unwrap();
        disk.fail_sync(2);
        a.sync_data().unwrap();
        assert!(a.sync_data().is_err());
        disk.set_capacity(Some(4));
        a.write_at(0, b"1234").unwrap();
        assert_eq!(
            a.write_at(4, b"5").unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        disk.set_capacity(None);
        disk.power_off_after(1);
        a.write_at(4, b"5").unwrap();
        assert!(a.write_at(5, b"6").is_err());
        assert!(a.sync_data().is_err());
    }

    #[test]
    fn a_journal_rebuilds_the_same_disk() {
        let disk = MemDisk::recording();
        let a = disk.open("a").unwrap();
        a.write_at(3, b"xyz").unwrap();
        a.sync_data().unwrap();
        disk.sync_dir().unwrap();
        a.set_len(4).unwrap();
        let replayed = MemDisk::new();
        disk.journal().iter().for_each(|c| replayed.redo(c));
        assert_eq!(replayed.pending(), disk.pending());
        assert_eq!(content(&replayed, "a"), content(&disk, "a"));
        replayed.open("b").unwrap().write_at(0, b"b").unwrap();
        assert_eq!(
            content(&replayed, "a"),
            content(&disk, "a"),
            "writing a new file must not change an existing one"
        );
        replayed.remove("b").unwrap();
        let replayed = MemDisk::new();
        disk.journal().iter().for_each(|c| replayed.redo(c));
        for seed in 0..20 {
            let one = disk.fork();
            let two = replayed.fork();
            one.crash(Crash::Scattered { seed });
            two.crash(Crash::Scattered { seed });
            assert_eq!(content(&one, "a"), content(&two, "a"));
        }
    }
}
