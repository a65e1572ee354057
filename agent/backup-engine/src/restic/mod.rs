//! The [`Engine`] for repositories in restic's format (version 2), built on rustic_core.
//!
//! This crate implements storage ([`crate::storage`]), write and removal restrictions ([`crate::storage_guard`]),
//! backups ([`crate::archive`]), locks ([`crate::lock`]), key files ([`crate::keys`]) and restores
//! ([`crate::restore`]). The library does reading, copying, checking and pruning. ADR 20 lists the library defects
//! that each of these modules works around.

mod catalog;
mod inspect;
mod online;
mod passes;
mod reading;
mod replay;
mod wal_key;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_common::backup::{
    BackupFailure, BackupParams, BackupTaskOutput, CopiedSnapshot, CopyParams, CreatedSnapshot,
    DataSubset, FailureKind, Finding, OnlineMethod, RepositoryConfig as At, RepositoryUsage,
    RestoreParams, RestoreSummary, SnapshotInfo,
};
use optimus_common::secret::SecretValue;
use optimus_common::time::{Span, Timestamp};
use rustic_core::jiff::{self, Zoned};
use rustic_core::repofile::{
    KeyFile, MasterKey, SnapshotFile, SnapshotId, SnapshotSummary, StringList,
};
use rustic_core::{
    CheckOptions, CheckResults, ConfigOptions, Credentials, Id, KeyOptions, LimitOption,
    OpenStatus, PruneOptions, ReadSubsetOption, Repository, RepositoryBackends, RepositoryOptions,
    RusticError, RusticResult,
};

pub use self::inspect::inspect;
use self::passes::SnapshotData;
use crate::archive::lost::LostBlobs;
use crate::archive::{Archiver, BlobStore};
use crate::crypt::Cipher;
use crate::engine::Engine;
use crate::lock::Lock;
use crate::source::Counters;
use crate::storage::read_only::ReadOnlyStorage;
use crate::storage::{self, Kind, Storage, storage_failed};
use crate::storage_guard::{StorageGuard, one_line, shorten};
use crate::{keys, recovery, wal};

/// Maximum wait for a conflicting repository lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Program version recorded in each snapshot.
const PROGRAM: &str = concat!("optimus ", env!("CARGO_PKG_VERSION"));
/// The description of a snapshot that was taken during an incomplete restore. It is part of the stored format. It is not
/// a tag, because every version reads the first tag as the workload.
const SUSPECT_DESCRIPTION: &str = "taken during an incomplete restore";

/// A repository that was opened with its password.
pub struct Restic {
    storage: Arc<dyn Storage>,
    master: MasterKey,
    cipher: Arc<Cipher>,
    counters: Arc<Counters>,
    /// Previous passwords, which are to be revoked.
    former_passwords: Vec<SecretValue>,
    /// Labels of snapshots that do not count as backups and are to be removed.
    lost_labels: Vec<String>,
}

fn failure(kind: FailureKind) -> impl Fn(Box<RusticError>) -> BackupFailure {
    move |error| BackupFailure::new(kind, one_line(&error))
}

impl Restic {
    /// Like [`Restic::open`], using the storage of the configured destination.
    pub fn open_at(
        repo_config: &At,
        create: bool,
        counters: Arc<Counters>,
    ) -> Result<Self, BackupFailure> {
        Restic::open(
            repo_config,
            storage::open_throttled(&repo_config.storage, repo_config.limits.rate)
                .map_err(storage_failed)?,
            create,
            counters,
        )
    }

    /// Opens the repository. Creates it if it does not exist and `create` is set.
    pub fn open(
        repo_config: &At,
        storage: Arc<dyn Storage>,
        create: bool,
        counters: Arc<Counters>,
    ) -> Result<Self, BackupFailure> {
        let storage = match repo_config.read_only {
            true => ReadOnlyStorage::wrap(storage),
            false => storage,
        };
        let found = storage.list(Kind::Config).map_err(storage_failed)?;
        let master = if !found.is_empty() {
            match inspect::open_attached(repo_config, &*storage)? {
                Some(master) => master,
                None => open_by_password(repo_config, &*storage)?,
            }
        } else if create {
            init_repository(repo_config, &storage, &counters)?
        } else {
            let message = crate::storage::no_repository(&*storage);
            let failure = BackupFailure::new(FailureKind::NoRepository, message);
            return Err(failure.with(Finding::NoRepository));
        };
        let cipher = Cipher::from_master_key(&master).ok_or_else(|| {
            BackupFailure::new(FailureKind::Damaged, "the repository key is corrupt")
        })?;
        let lost = repo_config
            .abandoned_runs
            .iter()
            .map(ToString::to_string)
            .collect();
        let opened = Restic {
            storage,
            master,
            cipher: Arc::new(cipher),
            counters,
            former_passwords: repo_config.previous_passwords.clone(),
            lost_labels: lost,
        };
        if let Some(access) = repo_config
            .recovery
            .as_ref()
            .filter(|_| !repo_config.read_only)
        {
            opened.add_recovery_key(access)?;
        }
        Ok(opened)
    }

    /// Adds the key file for the recovery key, unless it exists.
    fn add_recovery_key(
        &self,
        recovery_key: &optimus_common::backup::DerivedRecoveryKey,
    ) -> Result<(), BackupFailure> {
        let damaged = |error: recovery::RecoveryKeyError| {
            BackupFailure::new(FailureKind::Refused, error.to_string())
        };
        let ours = recovery::key_file(recovery_key, &self.master).map_err(damaged)?;
        for (id, _) in self.storage.list(Kind::Key).map_err(storage_failed)? {
            let content = self.storage.read(Kind::Key, &id).map_err(storage_failed)?;
            if serde_json::from_slice::<KeyFile>(&content)
                .is_ok_and(|existing| existing.salt == ours.salt)
            {
                return Ok(());
            }
        }
        keys::write(&*self.storage, &ours)
            .map(drop)
            .map_err(storage_failed)
    }

    #[cfg(test)]
    pub(crate) fn cipher(&self) -> Arc<Cipher> {
        self.cipher.clone()
    }

    fn new_guard(&self) -> Arc<StorageGuard> {
        StorageGuard::new(self.storage.clone(), self.counters.cancelled.clone())
    }

    fn open_repository(
        &self,
        guard: &Arc<StorageGuard>,
    ) -> Result<Repository<OpenStatus>, BackupFailure> {
        repository(guard)?
            .open(&Credentials::Masterkey(self.master.clone()))
            .map_err(self.classify_error(guard, FailureKind::Damaged))
    }

    /// Removes the key files of previous passwords. Anyone who used one may still have the master key, which restic
    /// cannot rotate.
    fn retire_passwords(&self) -> Result<(), BackupFailure> {
        for password in &self.former_passwords {
            while let Ok(Some((file, _))) = keys::find(&*self.storage, password, None) {
                self.storage
                    .remove(Kind::Key, &file)
                    .map_err(storage_failed)?;
            }
        }
        Ok(())
    }

    /// Fails if the work was cancelled. The library continues after most errors, so this is also checked after it
    /// returns.
    fn check_cancelled(&self) -> Result<(), BackupFailure> {
        if self.counters.is_cancelled() {
            Err(BackupFailure::new(FailureKind::Cancelled, "cancelled"))
        } else {
            Ok(())
        }
    }

    /// Maps a library error to its root cause: cancellation, a storage error, or else `fallback`.
    fn classify_error<'a>(
        &'a self,
        guard: &'a StorageGuard,
        fallback: FailureKind,
    ) -> impl Fn(Box<RusticError>) -> BackupFailure + 'a {
        move |error| {
            if self.counters.is_cancelled() {
                return BackupFailure::new(FailureKind::Cancelled, "cancelled");
            }
            guard
                .first_error()
                .map_or_else(|| failure(fallback)(error), storage_failed)
        }
    }

    fn lock(&self, exclusive: bool) -> Result<Lock, BackupFailure> {
        Ok(Lock::acquire(
            &self.storage,
            self.cipher.clone(),
            exclusive,
            LOCK_TIMEOUT,
            &self.counters,
        )?)
    }

    fn snapshot_files(
        &self,
        guard: &Arc<StorageGuard>,
    ) -> Result<Vec<SnapshotFile>, BackupFailure> {
        self.open_repository(guard)?
            .get_all_snapshots()
            .map_err(self.classify_error(guard, FailureKind::Damaged))
    }

    fn find_snapshot(
        &self,
        guard: &Arc<StorageGuard>,
        id: &str,
    ) -> Result<SnapshotFile, BackupFailure> {
        let mut found = self
            .snapshot_files(guard)?
            .into_iter()
            .filter(|s| !id.is_empty() && s.id.to_hex().starts_with(id));
        match (found.next(), found.next()) {
            (Some(one), None) => Ok(one),
            (None, _) => Err(BackupFailure::new(
                FailureKind::NoSuchSnapshot,
                format!("snapshot {id} not found in the repository"),
            )),
            _ => Err(BackupFailure::new(
                FailureKind::NoSuchSnapshot,
                format!("snapshot ID {id} is ambiguous: it matches more than one snapshot"),
            )),
        }
    }

    /// Loads the index, for writing to the repository.
    fn open_blob_store(&self, guard: &Arc<StorageGuard>) -> Result<BlobStore, BackupFailure> {
        let repository = self.open_repository(guard)?;
        let storage = self.storage.clone();
        let cipher = self.cipher.clone();
        let cancelled = self.counters.cancelled.clone();
        let mut store = BlobStore::new(
            guard.clone(),
            storage,
            cipher,
            cancelled,
            repository.config(),
        )?;
        let indexed = store
            .read_index(&repository)
            .map_err(self.classify_error(guard, FailureKind::Damaged))?;
        let stored = self.storage.list(Kind::Pack).map_err(storage_failed)?;
        store.lost = LostBlobs::find(&repository, indexed, &stored)
            .map_err(self.classify_error(guard, FailureKind::Damaged))?;
        Ok(store)
    }

    /// Computes the repository's usage. `snapshots` yields the restored size of each snapshot.
    fn usage_of(
        &self,
        snapshots: impl Iterator<Item = u64>,
        unique_bytes: u64,
    ) -> Result<RepositoryUsage, BackupFailure> {
        let mut usage = RepositoryUsage {
            unique_bytes,
            ..RepositoryUsage::default()
        };
        for bytes in snapshots {
            usage.snapshots += 1;
            usage.restored_bytes += bytes;
        }
        for kind in Kind::PERSISTENT {
            usage.stored_bytes += self
                .storage
                .list(kind)
                .map_err(storage_failed)?
                .iter()
                .map(|(_, size)| size)
                .sum::<u64>();
        }
        Ok(usage)
    }

    /// Checks that all data the snapshots need is present. With `read`, also verifies the contents of that subset.
    fn check_integrity(
        &self,
        repository: &Repository<OpenStatus>,
        guard: &StorageGuard,
        read: Option<DataSubset>,
    ) -> Result<(), BackupFailure> {
        let mut options = CheckOptions::default();
        if let Some(DataSubset { number, total: of }) = read {
            options.read_data = true;
            options.read_data_subset = ReadSubsetOption::IdSubSet((number, of.max(1)));
        }
        // If a tree is corrupt, the library goes on to read the data while its other threads still read trees, and
        // may panic. Without the data, it reports that tree.
        match catch_unwind(AssertUnwindSafe(|| repository.check(options))) {
            Ok(checked) => self.evaluate_check(guard, checked),
            Err(panic) => {
                self.evaluate_check(guard, repository.check(CheckOptions::default()))?;
                resume_unwind(panic)
            }
        }
    }

    fn evaluate_check(
        &self,
        guard: &StorageGuard,
        checked: RusticResult<CheckResults>,
    ) -> Result<(), BackupFailure> {
        self.check_cancelled()?;
        let found = checked.map_err(self.classify_error(guard, FailureKind::Damaged))?;
        let errors = found
            .0
            .iter()
            .filter(|(level, _)| format!("{level:?}") == "Error")
            .map(|(_, error)| shorten(&error.to_string()));
        let bad: Vec<String> = errors
            .filter(|error| !error.contains(ORPHAN_PACK_ERROR))
            .collect();
        match bad.first() {
            None => Ok(()),
            Some(first) => {
                let problems = bad.iter().take(optimus_common::backup::PROBLEMS_MAX);
                let problems = problems
                    .map(|error| optimus_common::backup::FileProblem {
                        path: String::new(),
                        error: error.clone(),
                    })
                    .collect();
                let message = format!(
                    "{} (errors: {}); first error: {first}",
                    optimus_common::backup::CORRUPT_REPOSITORY,
                    bad.len()
                );
                Err(BackupFailure {
                    kind: FailureKind::Damaged,
                    message,
                    problems,
                    findings: [Finding::CorruptRepository].into(),
                })
            }
        }
    }
}

/// rustic's check error for an unindexed pack left by a killed backup. One prune marks the pack for deletion, and the
/// next loses its size, so it appears empty. No snapshot needs the pack, and treating this as damage would keep it
/// forever.
const ORPHAN_PACK_ERROR: &str = "marked to delete: true: size computed by index: 36,";

/// Returns the master key. If only a previous password opens the repository, adds a key file for the current one.
fn open_by_password(repo_config: &At, storage: &dyn Storage) -> Result<MasterKey, BackupFailure> {
    let config = storage
        .read(Kind::Config, &Id::default())
        .map_err(storage_failed)?;
    if let Some((_, master)) = keys::find(storage, &repo_config.password, Some(&config))? {
        return Ok(master);
    }
    for password in &repo_config.previous_passwords {
        if let Some((_, master)) = keys::find(storage, password, Some(&config))? {
            if !repo_config.read_only {
                keys::add(storage, &repo_config.password, &master).map_err(storage_failed)?;
            }
            return Ok(master);
        }
    }
    Err(BackupFailure::new(
        FailureKind::WrongKey,
        format!("wrong key for repository {}", storage.location()),
    ))
}

/// Initializes a repository. The `config` file is written last and marks it as complete.
fn init_repository(
    repo_config: &At,
    storage: &Arc<dyn Storage>,
    counters: &Counters,
) -> Result<MasterKey, BackupFailure> {
    storage.create().map_err(storage_failed)?;
    // Reuse the key of an interrupted init. A second key would break restic, which uses the first one that the password
    // opens.
    let (ours, master) = match keys::find(&**storage, &repo_config.password, None)? {
        Some(existing) => existing,
        None => {
            let master = MasterKey::new();
            (
                keys::add(&**storage, &repo_config.password, &master).map_err(storage_failed)?,
                master,
            )
        }
    };
    let guard = StorageGuard::new(storage.clone(), counters.cancelled.clone());
    let initialized = repository(&guard)?.init(
        &Credentials::Masterkey(master.clone()),
        &KeyOptions::default(),
        &ConfigOptions::default(),
    );
    let Err(error) = initialized else {
        return Ok(master);
    };
    if storage
        .list(Kind::Config)
        .map_err(storage_failed)?
        .is_empty()
    {
        return Err(guard
            .first_error()
            .map_or_else(|| failure(FailureKind::Storage)(error), storage_failed));
    }
    // Another host initialized the repository concurrently, usually with a different key.
    let config = storage
        .read(Kind::Config, &Id::default())
        .map_err(storage_failed)?;
    match keys::find(&**storage, &repo_config.password, Some(&config))? {
        Some((theirs, master)) => {
            if theirs != ours {
                let _ = storage.remove(Kind::Key, &ours); // refused if the repository is on another node
            }
            Ok(master)
        }
        None => open_by_password(repo_config, &**storage),
    }
}

fn repository(guard: &Arc<StorageGuard>) -> Result<Repository<()>, BackupFailure> {
    // The cache would be a second copy of snapshot data, in a place that nobody expects.
    let options = RepositoryOptions::default().no_cache(true);
    Repository::new(&options, &RepositoryBackends::new(guard.clone(), None))
        .map_err(failure(FailureKind::Storage))
}

fn to_timestamp(zoned: &Zoned) -> Timestamp {
    Timestamp(u64::try_from(zoned.timestamp().as_millisecond()).unwrap_or(0))
}

fn to_snapshot(file: &SnapshotFile) -> SnapshotInfo {
    let summary = file.summary.as_ref();
    SnapshotInfo {
        id: file.id.to_hex().to_string(),
        workload: file.tags.iter().next().cloned().unwrap_or_default(),
        host: file.hostname.clone(),
        at: to_timestamp(&file.time),
        files: summary.map_or(0, |s| s.total_files_processed),
        bytes: summary.map_or(0, |s| s.total_bytes_processed),
    }
}

impl Engine for Restic {
    fn backup(&self, request: &BackupParams) -> Result<CreatedSnapshot, BackupFailure> {
        let started_at = Instant::now();
        let lock = self.lock(false)?;
        let guard = self.new_guard();
        let existing_snapshots = self.snapshot_files(&guard)?;
        let mut paths = StringList::default();
        for source in &request.sources {
            paths.add(format!("/{}", source.name));
        }
        if let Some(existing) = existing_snapshots
            .iter()
            .find(|s| !request.id.is_empty() && s.label == request.id)
        {
            if existing.paths != paths {
                return Err(BackupFailure::settings_changed());
            }
            let SnapshotInfo {
                id,
                at,
                files,
                bytes,
                ..
            } = to_snapshot(existing);
            return Ok(CreatedSnapshot {
                snapshot: id,
                at,
                files,
                bytes,
                ..CreatedSnapshot::default()
            });
        }
        // Do this before reading, so that the WAL has every change made after this backup.
        let archive_key = request
            .wal
            .as_deref()
            .map(|dir| self.enable_archiving(&existing_snapshots, dir))
            .transpose()?;
        let parent_snapshot = existing_snapshots
            .iter()
            .filter(|s| s.tags.contains(&request.workload))
            .max_by(|a, b| a.time.cmp(&b.time));
        let store = self.open_blob_store(&guard)?;
        let mut summary = SnapshotSummary::default(); // records the start time
        // A flush would delay the commits of a database, which does not need it because it maps no files.
        let settled_before = if request.online.is_some() {
            passes::last_settled_time()
        } else {
            passes::sync_sources(&request.sources)?
        };
        let mut archive = Archiver::new(store, request, self.counters.clone(), settled_before);
        let parent_tree = parent_snapshot.map(|s| s.tree);
        let SnapshotData {
            pass,
            at,
            bytes,
            stored_bytes,
            frozen,
        } = match &request.online {
            Some(OnlineMethod::Postgres { session }) => {
                let server = online::Server {
                    session,
                    archive: request.wal.as_deref().zip(archive_key.as_ref()),
                    counters: &self.counters,
                };
                online::back_up_postgres(request, &server, &mut archive, parent_tree)?
            }
            Some(OnlineMethod::Mariadb { stream }) => {
                online::back_up_mariadb(request, stream, &mut archive, parent_tree)?
            }
            None => passes::run_passes(request, &mut archive, parent_tree)?,
        };
        summary.total_files_processed = pass.files;
        summary.total_dirs_processed = pass.dirs;
        summary.total_bytes_processed = pass.bytes;
        summary.data_added = bytes;
        summary.data_added_packed = stored_bytes;
        summary.backup_end = Zoned::now();
        let mut tags = StringList::default();
        tags.add(request.workload.clone());
        let snapshot = SnapshotFile {
            time: at,
            hostname: request.host.clone(),
            username: "root".into(),
            program_version: PROGRAM.into(),
            label: request.id.clone(),
            description: request.suspect.then(|| SUSPECT_DESCRIPTION.to_owned()),
            tags,
            paths,
            tree: pass.tree,
            parent: parent_snapshot.map(|s| s.id),
            parents: parent_snapshot.iter().map(|s| s.id).collect(),
            summary: Some(summary),
            ..SnapshotFile::default()
        };
        lock.check()?;
        self.check_cancelled()?;
        archive.store.lost.check_unused()?;
        let id = archive.store.save(Kind::Snapshot, &snapshot)?;
        // Remove lost snapshots only now: until the new one exists, one of them may be the latest snapshot.
        let (lost, existing_snapshots): (Vec<_>, Vec<_>) = existing_snapshots
            .into_iter()
            .partition(|s| self.lost_labels.contains(&s.label));
        for snapshot in lost {
            // If only the node that hosts the repository may remove files, it does so on its next prune.
            let _ = self.storage.remove(Kind::Snapshot, &snapshot.id);
        }
        let snapshots = existing_snapshots
            .iter()
            .filter(|s| !wal_key::is_key_snapshot(s))
            .chain([&snapshot])
            .map(|s| to_snapshot(s).bytes);
        let missed = pass.skipped.missed;
        let usage = self.usage_of(snapshots, archive.store.unique_bytes);
        Ok(CreatedSnapshot {
            snapshot: id.to_hex().to_string(),
            at: to_timestamp(&snapshot.time),
            files: pass.files,
            bytes: pass.bytes,
            added_bytes: bytes,
            stored_bytes,
            took: started_at.elapsed().into(),
            frozen,
            skipped_files: missed.count,
            note: missed
                .details
                .first()
                .map(|first| format!("; {} could not be read: {}", first.path, first.error))
                .unwrap_or_default(),
            usage: usage.ok(), // the backup succeeded even if usage is unknown
        })
    }

    fn snapshots(&self) -> Result<Vec<SnapshotInfo>, BackupFailure> {
        let mut files = self.snapshot_files(&self.new_guard())?;
        files.retain(|file| !wal_key::is_key_snapshot(file));
        files.sort_by(|a, b| a.time.cmp(&b.time));
        Ok(files.iter().map(to_snapshot).collect())
    }

    fn list(&self, snapshot: &str, path: &str) -> Result<BackupTaskOutput, BackupFailure> {
        self.without_lock(|| self.list_entries(snapshot, path))
    }

    fn restore(&self, request: &RestoreParams) -> Result<RestoreSummary, BackupFailure> {
        if request.dry_run {
            return self.without_lock(|| self.restore_snapshot(request));
        }
        let _lock = self.lock(false)?;
        self.restore_snapshot(request)
    }

    fn check(&self, subset: Option<DataSubset>) -> Result<BackupTaskOutput, BackupFailure> {
        let _lock = self.lock(false)?;
        let guard = self.new_guard();
        let repository = self.open_repository(&guard)?;
        self.check_integrity(&repository, &guard, subset)?;
        let mut files = 0;
        let mut bytes = 0;
        for kind in Kind::PERSISTENT {
            for (_, size) in self.storage.list(kind).map_err(storage_failed)? {
                files += 1;
                bytes += size;
            }
        }
        Ok(BackupTaskOutput::Checked { files, bytes })
    }

    fn forget_and_prune(
        &self,
        snapshots: &[String],
        hold: Span,
        last: bool,
    ) -> Result<BackupTaskOutput, BackupFailure> {
        let lock = self.lock(true)?;
        let guard = self.new_guard();
        self.retire_passwords()?;
        let existing_snapshots = self.snapshot_files(&guard)?;
        let repository = self.open_repository(&guard)?;
        // Before removing anything, verify that the data to keep is intact and that every listing succeeds.
        self.check_integrity(&repository, &guard, None)?;
        let should_remove = |s: &&SnapshotFile| {
            self.lost_labels.contains(&s.label) || snapshots.iter().any(|id| **id == *s.id.to_hex())
        };
        let removed_ids: Vec<SnapshotId> = existing_snapshots
            .iter()
            .filter(should_remove)
            .map(|s| s.id)
            .collect();
        guard.allow_removals();
        repository
            .delete_snapshots(&removed_ids)
            .map_err(self.classify_error(&guard, FailureKind::Storage))?;
        let forgotten = removed_ids.len() as u64;
        if !last
            && existing_snapshots
                .iter()
                .all(|s| removed_ids.contains(&s.id) || wal_key::is_key_snapshot(s))
        {
            // Pruning with no snapshot left would remove all data, so it must be requested explicitly.
            return Ok(BackupTaskOutput::Forgotten {
                snapshots: forgotten,
                freed_bytes: 0,
                retained_bytes: 0,
            });
        }
        self.storage.sweep().map_err(storage_failed)?;
        let mut options = PruneOptions::default();
        let hold = hold.max(self.storage.min_retention());
        options.keep_delete =
            jiff::Span::new().milliseconds(i64::try_from(hold.0).unwrap_or(i64::MAX));
        options.max_repack = LimitOption::Unlimited;
        let plan = repository
            .prune_plan(&options)
            .map_err(self.classify_error(&guard, FailureKind::Damaged))?;
        let size = plan.stats.size_sum();
        let freed = plan.stats.size_to_delete.remove;
        let retained = plan.stats.size_to_delete.keep + size.remove + size.repackrm;
        lock.check()?;
        repository
            .prune(&options, plan)
            .map_err(self.classify_error(&guard, FailureKind::Storage))?;
        Ok(BackupTaskOutput::Forgotten {
            snapshots: forgotten,
            freed_bytes: freed,
            retained_bytes: retained,
        })
    }

    fn trim_log(&self, name: &str, oldest: Timestamp) -> Result<(), BackupFailure> {
        storage::wal_files::trim(&*self.storage, name, oldest).map_err(storage_failed)
    }

    fn usage(&self) -> Result<RepositoryUsage, BackupFailure> {
        let snapshots = self.snapshots()?;
        let guard = self.new_guard();
        let index = self
            .open_repository(&guard)?
            .infos_index()
            .map_err(self.classify_error(&guard, FailureKind::Damaged))?;
        self.usage_of(
            snapshots.iter().map(|s| s.bytes),
            index.blobs.iter().map(|blobs| blobs.data_size).sum(),
        )
    }

    fn wal_bytes(&self, name: &str) -> Result<u64, BackupFailure> {
        let files = self.storage.list_wal(name).map_err(storage_failed)?;
        Ok(files.iter().map(|file| file.size).sum())
    }

    fn copy(&self, request: &CopyParams) -> Result<BackupTaskOutput, BackupFailure> {
        let target = Restic::open_at(&request.to, request.may_create, self.counters.clone())?;
        let _lock = self.lock(false)?;
        let target_lock = target.lock(false)?;
        let source_guard = self.new_guard();
        let target_guard = target.new_guard();
        let target_snapshots = target.snapshot_files(&target_guard)?;
        let copy_of = |id: SnapshotId| {
            target_snapshots
                .iter()
                .find(|copy| copy.original == Some(id))
                .map(|copy| copy.id.to_hex().to_string())
        };
        let mut copied = Vec::new();
        let mut missing = Vec::new();
        let source_snapshots = self.snapshot_files(&source_guard)?;
        let newest = source_snapshots
            .iter()
            .filter(|s| s.tags.contains(&request.workload))
            .map(|s| to_timestamp(&s.time))
            .max();
        for snapshot in source_snapshots {
            let source_id = snapshot.id.to_hex().to_string();
            match copy_of(snapshot.id) {
                // The WAL key is always copied, so that the copy can be restored on its own.
                _ if !request.snapshots.contains(&source_id)
                    && !wal_key::is_key_snapshot(&snapshot) => {}
                Some(snapshot) => copied.push(CopiedSnapshot {
                    source_snapshot: source_id,
                    snapshot,
                }),
                None => missing.push(snapshot),
            }
        }
        if !missing.is_empty() {
            let from = self
                .open_repository(&source_guard)?
                .to_indexed()
                .map_err(self.classify_error(&source_guard, FailureKind::Damaged))?;
            let to = target
                .open_repository(&target_guard)?
                .to_indexed_ids()
                .map_err(target.classify_error(&target_guard, FailureKind::Damaged))?;
            // The guard keeps the snapshot files in memory until their data is verified.
            let done = from.copy(&to, &missing);
            self.check_cancelled()?;
            if let Some(failed) = source_guard
                .first_error()
                .or_else(|| target_guard.first_error())
            {
                return Err(storage_failed(failed));
            }
            done.map_err(self.classify_error(&source_guard, FailureKind::Damaged))
                .map_err(|failure| reading::name_bad_data(failure, &source_guard))?;
            // The library silently skips blobs that are missing from the source index.
            let repository = target.open_repository(&target_guard)?;
            let trees = missing.iter().map(|snapshot| snapshot.tree).collect();
            target.evaluate_check(
                &target_guard,
                repository.check_with_trees(CheckOptions::default(), trees),
            )?;
            target_lock.check()?;
            target_guard.allow_snapshots();
            for mut snapshot in missing {
                let source_id = snapshot.id;
                snapshot.original = Some(source_id);
                snapshot.parent = None;
                snapshot.parents = vec![];
                repository
                    .save_snapshots(vec![snapshot])
                    .map_err(target.classify_error(&target_guard, FailureKind::Storage))?;
                let id = target_guard.last_snapshot().ok_or_else(|| {
                    BackupFailure::new(FailureKind::Storage, "the snapshot was not written")
                })?;
                copied.push(CopiedSnapshot {
                    source_snapshot: source_id.to_hex().to_string(),
                    snapshot: id.to_hex().to_string(),
                });
            }
        }
        let name = request.workload.rsplit('/').next().unwrap_or_default();
        if let Some(newest) = newest {
            // The database's node may have only the last day of the WAL. It ships all later files itself.
            let done = storage::wal_files::copy(
                &*self.storage,
                &*target.storage,
                name,
                newest,
                &self.counters.cancelled,
            );
            self.check_cancelled()?;
            let copy_error = |error| {
                BackupFailure::new(
                    FailureKind::Storage,
                    format!("failed to copy the WAL archive: {error}"),
                )
            };
            done.map_err(copy_error)?;
        }
        Ok(BackupTaskOutput::Copied {
            snapshots: copied,
            usage: RepositoryUsage {
                wal_bytes: target.wal_bytes(name).unwrap_or(0), // the copy itself has succeeded
                ..target.usage()?
            },
        })
    }

    fn start_wal(&self, wal_dir: &Path) -> Result<(), BackupFailure> {
        let _lock = self.lock(false)?;
        let snapshots = self.snapshot_files(&self.new_guard())?;
        self.enable_archiving(&snapshots, wal_dir).map(drop)
    }

    fn check_handover(&self, workload: &str, volume: &Path) -> Result<(), BackupFailure> {
        let snapshots = self.snapshot_files(&self.new_guard())?;
        let newest = snapshots
            .iter()
            .filter(|s| s.tags.contains(workload))
            .map(|s| to_timestamp(&s.time))
            .max();
        let newest = newest.ok_or_else(|| {
            let message = format!("the repository has no backup of {workload}");
            BackupFailure::new(FailureKind::NoSuchSnapshot, message)
        })?;
        let name = workload.rsplit('/').next().unwrap_or_default();
        let files = self.storage.list_wal(name).map_err(storage_failed)?;
        wal::handover::check(volume, &files, newest)
            .map_err(|error| BackupFailure::new(FailureKind::Incomplete, error.to_string()))
    }

    fn counters(&self) -> Arc<Counters> {
        self.counters.clone()
    }
}
