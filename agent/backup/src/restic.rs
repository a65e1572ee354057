//! The [`Engine`] for repositories in restic's format (version 2), built on rustic_core.
//!
//! This crate implements storage ([`crate::storage`]), write and removal restrictions ([`crate::storage_guard`]),
//! backups ([`crate::archive`]), locks ([`crate::lock`]), key files ([`crate::keys`]) and restores
//! ([`crate::restore`]). The library does reading, copying, checking and pruning. ADR 0055 lists the library defects
//! that each of these modules works around.

mod passes;
mod replay;
mod wal_key;

use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_common::backup::{
    Answer, Backup, Copied, Copying, ENTRIES_MAX, Entry, Failure, FailureKind, Made, Part, Repository as At, Restore, Restored, Snapshot,
    Usage,
};
use optimus_common::secret::SecretValue;
use optimus_common::time::{Span, Timestamp};
use rustic_core::jiff::{self, Zoned};
use rustic_core::repofile::{KeyFile, MasterKey, SnapshotFile, SnapshotId, SnapshotSummary, StringList};
use rustic_core::{
    CheckOptions, CheckResults, ConfigOptions, Credentials, Id, KeyOptions, LimitOption, OpenStatus, PruneOptions, ReadSubsetOption,
    Repository, RepositoryBackends, RepositoryOptions, RusticError, RusticResult,
};

use self::passes::Taken;
use crate::archive::{Archive, Store};
use crate::crypt::Cipher;
use crate::engine::Engine;
use crate::gate::Gate;
use crate::lock::Lock;
use crate::source::Counters;
use crate::storage::{self, Kind, Storage};
use crate::{keys, recovery, restore, wal};

/// Maximum wait for a conflicting repository lock.
const PATIENCE: Duration = Duration::from_secs(30);
/// Program version recorded in each snapshot.
const PROGRAM: &str = concat!("optimus ", env!("CARGO_PKG_VERSION"));

/// A repository that was opened with its password.
pub struct Restic {
    storage: Arc<dyn Storage>,
    master: MasterKey,
    cipher: Arc<Cipher>,
    counters: Arc<Counters>,
    /// Previous passwords, which are to be revoked.
    former: Vec<SecretValue>,
    /// Labels of snapshots that do not count as backups and are to be removed.
    lost: Vec<String>,
}

fn failure(kind: FailureKind) -> impl Fn(Box<RusticError>) -> Failure {
    move |error| Failure::new(kind, plain(&error))
}

/// Formats a library error as one line.
fn plain(error: &RusticError) -> String {
    let text = error.display_log();
    text.strip_prefix("Error: ").unwrap_or(&text).lines().map(str::trim).collect::<Vec<_>>().join(" ")
}

pub(crate) fn storage_failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(FailureKind::Storage, format!("the storage of the repository failed: {error}"))
}

impl Restic {
    /// Like [`Restic::open`], using the storage of the repository's site.
    pub fn at(at: &At, create: bool, counters: Arc<Counters>) -> Result<Self, Failure> {
        Restic::open(at, storage::open_at(&at.site, at.share.rate).map_err(storage_failed)?, create, counters)
    }

    /// Opens the repository. Creates it if it does not exist and `create` is set.
    pub fn open(at: &At, storage: Arc<dyn Storage>, create: bool, counters: Arc<Counters>) -> Result<Self, Failure> {
        let found = storage.list(Kind::Config).map_err(storage_failed)?;
        let master = if !found.is_empty() {
            open_by_password(at, &*storage)?
        } else if create {
            make(at, &storage, &counters)?
        } else {
            let message = format!("there is no repository in {}; is its disk mounted?", storage.location());
            return Err(Failure::new(FailureKind::NoRepository, message));
        };
        let cipher = Cipher::of(&master).ok_or_else(|| Failure::new(FailureKind::Damaged, "the repository's key is damaged"))?;
        let lost = at.lost.iter().map(ToString::to_string).collect();
        let opened = Restic { storage, master, cipher: Arc::new(cipher), counters, former: at.former.clone(), lost };
        if let Some(access) = &at.recovery {
            opened.let_in(access)?;
        }
        Ok(opened)
    }

    /// Adds the key file for the recovery key, unless it exists.
    fn let_in(&self, access: &optimus_common::backup::RecoveryAccess) -> Result<(), Failure> {
        let damaged = |error: recovery::BadAccess| Failure::new(FailureKind::Refused, error.to_string());
        let ours = recovery::key_file(access, &self.master).map_err(damaged)?;
        for (id, _) in self.storage.list(Kind::Key).map_err(storage_failed)? {
            let content = self.storage.read(Kind::Key, &id).map_err(storage_failed)?;
            if serde_json::from_slice::<KeyFile>(&content).is_ok_and(|known| known.salt == ours.salt) {
                return Ok(());
            }
        }
        keys::write(&*self.storage, &ours).map(drop).map_err(storage_failed)
    }

    #[cfg(test)]
    pub(crate) fn cipher(&self) -> Arc<Cipher> {
        self.cipher.clone()
    }

    fn gate(&self) -> Arc<Gate> {
        Gate::new(self.storage.clone(), self.counters.cancelled.clone())
    }

    fn opened(&self, gate: &Arc<Gate>) -> Result<Repository<OpenStatus>, Failure> {
        repository(gate)?.open(&Credentials::Masterkey(self.master.clone())).map_err(self.why(gate, FailureKind::Damaged))
    }

    /// Removes the key files of previous passwords. Anyone who used one may still have the master key, which restic
    /// cannot rotate.
    fn retire_passwords(&self) -> Result<(), Failure> {
        for password in &self.former {
            while let Ok(Some((file, _))) = keys::find(&*self.storage, password, None) {
                self.storage.remove(Kind::Key, &file).map_err(storage_failed)?;
            }
        }
        Ok(())
    }

    /// Fails if the work was cancelled. The library continues after most errors, so this is also checked after it
    /// returns.
    fn go_on(&self) -> Result<(), Failure> {
        if self.counters.is_cancelled() { Err(Failure::new(FailureKind::Cancelled, "cancelled")) } else { Ok(()) }
    }

    /// Maps a library error to its root cause: cancellation, a storage error, or else `otherwise`.
    fn why<'a>(&'a self, gate: &'a Gate, otherwise: FailureKind) -> impl Fn(Box<RusticError>) -> Failure + 'a {
        move |error| {
            if self.counters.is_cancelled() {
                return Failure::new(FailureKind::Cancelled, "cancelled");
            }
            gate.failed().map_or_else(|| failure(otherwise)(error), storage_failed)
        }
    }

    fn lock(&self, exclusive: bool) -> Result<Lock, Failure> {
        Ok(Lock::take(&self.storage, self.cipher.clone(), exclusive, PATIENCE, &self.counters)?)
    }

    fn files(&self, gate: &Arc<Gate>) -> Result<Vec<SnapshotFile>, Failure> {
        self.opened(gate)?.get_all_snapshots().map_err(self.why(gate, FailureKind::Damaged))
    }

    fn find(&self, gate: &Arc<Gate>, id: &str) -> Result<SnapshotFile, Failure> {
        let mut found = self.files(gate)?.into_iter().filter(|s| !id.is_empty() && s.id.to_hex().starts_with(id));
        match (found.next(), found.next()) {
            (Some(one), None) => Ok(one),
            (None, _) => Err(Failure::new(FailureKind::NoSuchSnapshot, format!("there is no snapshot {id} in the repository"))),
            _ => Err(Failure::new(FailureKind::NoSuchSnapshot, format!("more than one snapshot begins with {id}"))),
        }
    }

    /// Loads the index, for writing to the repository.
    fn store(&self, gate: &Arc<Gate>) -> Result<Store, Failure> {
        let repository = self.opened(gate)?;
        let (storage, cipher, cancelled) = (self.storage.clone(), self.cipher.clone(), self.counters.cancelled.clone());
        let mut store = Store::new(gate.clone(), storage, cipher, cancelled, repository.config())?;
        store.read_index(&repository).map_err(self.why(gate, FailureKind::Damaged))?;
        Ok(store)
    }

    /// Computes the repository's usage. `snapshots` yields the restored size of each snapshot.
    fn usage_of(&self, snapshots: impl Iterator<Item = u64>, unique_bytes: u64) -> Result<Usage, Failure> {
        let mut usage = Usage { unique_bytes, ..Usage::default() };
        for bytes in snapshots {
            (usage.snapshots, usage.restored_bytes) = (usage.snapshots + 1, usage.restored_bytes + bytes);
        }
        for kind in Kind::KEPT {
            usage.stored_bytes += self.storage.list(kind).map_err(storage_failed)?.iter().map(|(_, size)| size).sum::<u64>();
        }
        Ok(usage)
    }

    /// Checks that all data the snapshots need is present. With `read`, also verifies the contents of that subset.
    fn sound(&self, repository: &Repository<OpenStatus>, gate: &Gate, read: Option<Part>) -> Result<(), Failure> {
        let mut options = CheckOptions::default();
        if let Some(Part { number, of }) = read {
            options.read_data = true;
            options.read_data_subset = ReadSubsetOption::IdSubSet((number, of.max(1)));
        }
        self.judge(gate, repository.check(options))
    }

    fn judge(&self, gate: &Gate, checked: RusticResult<CheckResults>) -> Result<(), Failure> {
        self.go_on()?;
        let found = checked.map_err(self.why(gate, FailureKind::Damaged))?;
        let errors = found.0.iter().filter(|(level, _)| format!("{level:?}") == "Error").map(|(_, error)| error.to_string());
        let bad: Vec<String> = errors.filter(|error| !error.contains(LEFT_BEHIND)).collect();
        match bad.first() {
            None => Ok(()),
            Some(first) => {
                let problems = bad.iter().take(optimus_common::backup::PROBLEMS_MAX);
                let problems =
                    problems.map(|error| optimus_common::backup::Problem { path: String::new(), error: error.clone() }).collect();
                let message = format!("the repository is damaged in {} places: {first}", bad.len());
                Err(Failure { kind: FailureKind::Damaged, message, problems })
            }
        }
    }
}

/// rustic's check error for an unindexed pack left by a killed backup. One prune marks the pack for deletion, and the
/// next loses its size, so it appears empty. No snapshot needs the pack, and treating this as damage would keep it
/// forever.
const LEFT_BEHIND: &str = "marked to delete: true: size computed by index: 36,";

/// Returns the master key. If only a previous password opens the repository, adds a key file for the current one.
fn open_by_password(at: &At, storage: &dyn Storage) -> Result<MasterKey, Failure> {
    let config = storage.read(Kind::Config, &Id::default()).map_err(storage_failed)?;
    if let Some((_, master)) = keys::find(storage, &at.password, Some(&config))? {
        return Ok(master);
    }
    for password in &at.former {
        if let Some((_, master)) = keys::find(storage, password, Some(&config))? {
            keys::add(storage, &at.password, &master).map_err(storage_failed)?;
            return Ok(master);
        }
    }
    Err(Failure::new(FailureKind::WrongKey, format!("the key does not open the repository {}", storage.location())))
}

/// Initializes a repository. The `config` file is written last and marks it as complete.
fn make(at: &At, storage: &Arc<dyn Storage>, counters: &Counters) -> Result<MasterKey, Failure> {
    storage.create().map_err(storage_failed)?;
    // Reuse the key of an interrupted init. A second key would break restic, which uses the first one that the password
    // opens.
    let (ours, master) = match keys::find(&**storage, &at.password, None)? {
        Some(left) => left,
        None => {
            let master = MasterKey::new();
            (keys::add(&**storage, &at.password, &master).map_err(storage_failed)?, master)
        }
    };
    let gate = Gate::new(storage.clone(), counters.cancelled.clone());
    let made = repository(&gate)?.init(&Credentials::Masterkey(master.clone()), &KeyOptions::default(), &ConfigOptions::default());
    let Err(error) = made else { return Ok(master) };
    if storage.list(Kind::Config).map_err(storage_failed)?.is_empty() {
        return Err(gate.failed().map_or_else(|| failure(FailureKind::Storage)(error), storage_failed));
    }
    // Another host initialized the repository concurrently, usually with a different key.
    let config = storage.read(Kind::Config, &Id::default()).map_err(storage_failed)?;
    match keys::find(&**storage, &at.password, Some(&config))? {
        Some((theirs, master)) => {
            if theirs != ours {
                let _ = storage.remove(Kind::Key, &ours); // refused if the repository is on another node
            }
            Ok(master)
        }
        None => open_by_password(at, &**storage),
    }
}

fn repository(gate: &Arc<Gate>) -> Result<Repository<()>, Failure> {
    // The cache would be a second copy of snapshot data, in a place that nobody expects.
    let options = RepositoryOptions::default().no_cache(true);
    Repository::new(&options, &RepositoryBackends::new(gate.clone(), None)).map_err(failure(FailureKind::Storage))
}

fn time(zoned: &Zoned) -> Timestamp {
    Timestamp(u64::try_from(zoned.timestamp().as_millisecond()).unwrap_or(0))
}

fn shown(file: &SnapshotFile) -> Snapshot {
    let summary = file.summary.as_ref();
    Snapshot {
        id: file.id.to_hex().to_string(),
        workload: file.tags.iter().next().cloned().unwrap_or_default(),
        host: file.hostname.clone(),
        at: time(&file.time),
        files: summary.map_or(0, |s| s.total_files_processed),
        bytes: summary.map_or(0, |s| s.total_bytes_processed),
    }
}

impl Engine for Restic {
    fn backup(&self, order: &Backup) -> Result<Made, Failure> {
        let began = Instant::now();
        let lock = self.lock(false)?;
        let gate = self.gate();
        let known = self.files(&gate)?;
        if let Some(made) = known.iter().find(|s| !order.id.is_empty() && s.label == order.id) {
            let Snapshot { id, at, files, bytes, .. } = shown(made);
            return Ok(Made { snapshot: id, at, files, bytes, ..Made::default() });
        }
        if let Some(dir) = &order.wal {
            // Do this before reading, so that the WAL has every change made after this backup.
            let key = self.wal_key(&known, true)?;
            wal::open_for(dir, &key.recipient()).map_err(|error| {
                Failure::new(FailureKind::Storage, format!("the log of the database cannot be kept in {}: {error}", dir.display()))
            })?;
        }
        let before = known.iter().filter(|s| s.tags.contains(&order.workload)).max_by(|a, b| a.time.cmp(&b.time));
        let store = self.store(&gate)?;
        let mut summary = SnapshotSummary::default(); // records the start time
        let settled_before = passes::settle(&order.sources)?;
        let mut archive = Archive::new(store, order, self.counters.clone(), settled_before);
        let Taken { pass, at, bytes, stored_bytes, frozen } = passes::take(order, &mut archive, before.map(|s| s.tree))?;
        (summary.total_files_processed, summary.total_dirs_processed, summary.total_bytes_processed) = (pass.files, pass.dirs, pass.bytes);
        (summary.data_added, summary.data_added_packed, summary.backup_end) = (bytes, stored_bytes, Zoned::now());
        let (mut tags, mut paths) = (StringList::default(), StringList::default());
        tags.add(order.workload.clone());
        order.sources.iter().for_each(|source| paths.add(format!("/{}", source.name)));
        let snapshot = SnapshotFile {
            time: at,
            hostname: order.host.clone(),
            username: "root".into(),
            program_version: PROGRAM.into(),
            label: order.id.clone(),
            tags,
            paths,
            tree: pass.tree,
            parent: before.map(|s| s.id),
            parents: before.iter().map(|s| s.id).collect(),
            summary: Some(summary),
            ..SnapshotFile::default()
        };
        lock.check()?;
        self.go_on()?;
        let id = archive.store.save(Kind::Snapshot, &snapshot)?;
        // Remove lost snapshots only now: until the new one exists, one of them may be the latest snapshot.
        let (lost, known): (Vec<_>, Vec<_>) = known.into_iter().partition(|s| self.lost.contains(&s.label));
        for snapshot in lost {
            // If only the node that hosts the repository may remove files, it does so on its next prune.
            let _ = self.storage.remove(Kind::Snapshot, &snapshot.id);
        }
        let snapshots = known.iter().filter(|s| !wal_key::is_key(s)).chain([&snapshot]).map(|s| shown(s).bytes);
        let (missed, usage) = (pass.left_out.missed, self.usage_of(snapshots, archive.store.unique_bytes));
        Ok(Made {
            snapshot: id.to_hex().to_string(),
            at: time(&snapshot.time),
            files: pass.files,
            bytes: pass.bytes,
            added_bytes: bytes,
            stored_bytes,
            took: began.elapsed().into(),
            frozen,
            missed: missed.count,
            note: missed.named.first().map(|first| format!("; {} could not be read: {}", first.path, first.error)).unwrap_or_default(),
            usage: usage.ok(), // the backup succeeded even if usage is unknown
        })
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>, Failure> {
        let mut files = self.files(&self.gate())?;
        files.retain(|file| !wal_key::is_key(file));
        files.sort_by(|a, b| a.time.cmp(&b.time));
        Ok(files.iter().map(shown).collect())
    }

    fn list(&self, snapshot: &str, path: &str) -> Result<Answer, Failure> {
        let gate = self.gate();
        let snapshot = self.find(&gate, snapshot)?;
        let repository = self.opened(&gate)?.to_indexed().map_err(self.why(&gate, FailureKind::Damaged))?;
        let node = restore::node(&repository, snapshot.tree, path)?;
        let nodes = match node.subtree {
            Some(tree) => repository.get_tree(&tree).map_err(self.why(&gate, FailureKind::Damaged))?.nodes,
            None => vec![node],
        };
        let entry = |node: &rustic_core::repofile::Node| Entry {
            name: node.name().to_string_lossy().into_owned(),
            kind: restore::kind_name(&node.node_type).to_owned(),
            size: node.meta.size,
            modified_at: node.meta.mtime.and_then(|at| u64::try_from(at.as_millisecond()).ok()).map(Timestamp),
        };
        Ok(Answer::Entries { entries: nodes.iter().take(ENTRIES_MAX).map(entry).collect(), more: nodes.len() > ENTRIES_MAX })
    }

    fn restore(&self, order: &Restore) -> Result<Restored, Failure> {
        // A dry run does not wait for a lock.
        let _lock = (!order.dry_run).then(|| self.lock(false)).transpose()?;
        let gate = self.gate();
        let snapshot = self.find(&gate, &order.snapshot)?;
        let repository = self.opened(&gate)?.to_indexed().map_err(self.why(&gate, FailureKind::Damaged))?;
        let mut restored = restore::run(&repository, (&*self.storage, &self.cipher), snapshot.tree, order, &self.counters)?;
        if let Some(replay) = &order.replay {
            restored.reached = Some(self.replay(&repository, &snapshot, order, replay)?);
        }
        Ok(restored)
    }

    fn check(&self, part: Option<Part>) -> Result<Answer, Failure> {
        let _lock = self.lock(false)?;
        let gate = self.gate();
        let repository = self.opened(&gate)?;
        self.sound(&repository, &gate, part)?;
        let (mut files, mut bytes) = (0, 0);
        for kind in Kind::KEPT {
            for (_, size) in self.storage.list(kind).map_err(storage_failed)? {
                files += 1;
                bytes += size;
            }
        }
        Ok(Answer::Checked { files, bytes })
    }

    fn let_go(&self, snapshots: &[String], hold: Span, last: bool) -> Result<Answer, Failure> {
        let lock = self.lock(true)?;
        let gate = self.gate();
        self.retire_passwords()?;
        let known = self.files(&gate)?;
        let repository = self.opened(&gate)?;
        // Before removing anything, verify that the data to keep is intact and that every listing succeeds.
        self.sound(&repository, &gate, None)?;
        let is_gone = |s: &&SnapshotFile| self.lost.contains(&s.label) || snapshots.iter().any(|id| **id == *s.id.to_hex());
        let gone: Vec<SnapshotId> = known.iter().filter(is_gone).map(|s| s.id).collect();
        gate.open_for_removals();
        repository.delete_snapshots(&gone).map_err(self.why(&gate, FailureKind::Storage))?;
        let forgotten = gone.len() as u64;
        if !last && known.iter().all(|s| gone.contains(&s.id) || wal_key::is_key(s)) {
            // Pruning with no snapshot left would remove all data, so it must be requested explicitly.
            return Ok(Answer::Forgotten { snapshots: forgotten, freed_bytes: 0, held_bytes: 0 });
        }
        self.storage.sweep().map_err(storage_failed)?;
        let (mut options, hold) = (PruneOptions::default(), hold.max(self.storage.stays()));
        options.keep_delete = jiff::Span::new().milliseconds(i64::try_from(hold.0).unwrap_or(i64::MAX));
        options.max_repack = LimitOption::Unlimited;
        let plan = repository.prune_plan(&options).map_err(self.why(&gate, FailureKind::Damaged))?;
        let size = plan.stats.size_sum();
        let (freed, held) = (plan.stats.size_to_delete.remove, plan.stats.size_to_delete.keep + size.remove + size.repackrm);
        lock.check()?;
        repository.prune(&options, plan).map_err(self.why(&gate, FailureKind::Storage))?;
        Ok(Answer::Forgotten { snapshots: forgotten, freed_bytes: freed, held_bytes: held })
    }

    fn trim_log(&self, name: &str, oldest: Timestamp) -> Result<(), Failure> {
        storage::logs::trim(&*self.storage, name, oldest).map_err(storage_failed)
    }

    fn usage(&self) -> Result<Usage, Failure> {
        let snapshots = self.snapshots()?;
        let gate = self.gate();
        let index = self.opened(&gate)?.infos_index().map_err(self.why(&gate, FailureKind::Damaged))?;
        self.usage_of(snapshots.iter().map(|s| s.bytes), index.blobs.iter().map(|blobs| blobs.data_size).sum())
    }

    fn copy(&self, order: &Copying) -> Result<Answer, Failure> {
        let there = Restic::at(&order.to, order.may_create, self.counters.clone())?;
        let (_lock, there_lock) = (self.lock(false)?, there.lock(false)?);
        let (here_gate, there_gate) = (self.gate(), there.gate());
        let known = there.files(&there_gate)?;
        let copy_of = |id: SnapshotId| known.iter().find(|copy| copy.original == Some(id)).map(|copy| copy.id.to_hex().to_string());
        let (mut copied, mut missing) = (Vec::new(), Vec::new());
        let here = self.files(&here_gate)?;
        let newest = here.iter().filter(|s| s.tags.contains(&order.workload)).map(|s| time(&s.time)).max();
        for snapshot in here {
            let of = snapshot.id.to_hex().to_string();
            match copy_of(snapshot.id) {
                // The WAL key is always copied, so that the copy can be restored on its own.
                _ if !order.snapshots.contains(&of) && !wal_key::is_key(&snapshot) => {}
                Some(snapshot) => copied.push(Copied { of, snapshot }),
                None => missing.push(snapshot),
            }
        }
        if !missing.is_empty() {
            let from = self.opened(&here_gate)?.to_indexed().map_err(self.why(&here_gate, FailureKind::Damaged))?;
            let to = there.opened(&there_gate)?.to_indexed_ids().map_err(there.why(&there_gate, FailureKind::Damaged))?;
            // The guard holds back the snapshot files.
            let done = from.copy(&to, &missing);
            self.go_on()?;
            if let Some(failed) = here_gate.failed().or_else(|| there_gate.failed()) {
                return Err(storage_failed(failed));
            }
            done.map_err(self.why(&here_gate, FailureKind::Damaged))?;
            // The library silently skips blobs that are missing from the source index.
            let repository = there.opened(&there_gate)?;
            let trees = missing.iter().map(|snapshot| snapshot.tree).collect();
            there.judge(&there_gate, repository.check_with_trees(CheckOptions::default(), trees))?;
            there_lock.check()?;
            there_gate.open_for_snapshots();
            for mut snapshot in missing {
                let of = snapshot.id;
                (snapshot.original, snapshot.parent, snapshot.parents) = (Some(of), None, vec![]);
                repository.save_snapshots(vec![snapshot]).map_err(there.why(&there_gate, FailureKind::Storage))?;
                let id = there_gate.written().ok_or_else(|| Failure::new(FailureKind::Storage, "the snapshot was not written"))?;
                copied.push(Copied { of: of.to_hex().to_string(), snapshot: id.to_hex().to_string() });
            }
        }
        if let Some(newest) = newest {
            // The database's node may have only the last day of the WAL. It ships all later files itself.
            let name = order.workload.rsplit('/').next().unwrap_or_default();
            let done = storage::logs::copy(&*self.storage, &*there.storage, name, newest, &self.counters.cancelled);
            self.go_on()?;
            let why = |error| Failure::new(FailureKind::Storage, format!("the log of its databases cannot be copied: {error}"));
            done.map_err(why)?;
        }
        Ok(Answer::Copied { snapshots: copied, usage: there.usage()? })
    }

    fn counters(&self) -> Arc<Counters> {
        self.counters.clone()
    }
}
