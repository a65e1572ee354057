//! Decides how many passes over the sources a snapshot takes, and freezes the workload for the last one.

use std::mem;
use std::time::{Duration, Instant};

use optimus_common::backup::{BackupFailure, BackupParams, BackupSource, FailureKind};
use optimus_common::time::Span;
use rustic_core::TreeId;
use rustic_core::jiff::{Timestamp, Zoned};

use crate::archive::{AddedBlobs, Archiver, PassResult};
use crate::freeze::{self, FreezeError, FreezeGuard, ThawHelper, thaw_helper};
use crate::source::SourceRoot;

/// Maximum number of passes while the workload is running.
const PASSES_MAX: u32 = 3;
/// A pass that takes this long is followed by another, so that the changes made during it are not read while the
/// workload is frozen.
const LONG_PASS: Duration = Duration::from_secs(1);
/// Granularity of file system timestamps.
const MTIME_GRANULARITY: Duration = Duration::from_millis(20);
/// The methods that work when a freeze takes too long.
const ALTERNATIVES: &str = "set backup.consistency = \"stopped\" to stop the workload during its backups, or back up \
    a dump without a pause with `backup.dump` and `backup.load`";

/// Accumulated result of the passes for one snapshot.
pub struct SnapshotData {
    pub pass: PassResult,
    /// Start time of the last pass.
    pub at: Zoned,
    /// Size of the new data. `stored_bytes` is its size in the repository.
    pub bytes: u64,
    pub stored_bytes: u64,
    pub frozen: Option<Span>,
}

impl SnapshotData {
    /// Runs the first pass, which reads the changes since the previous snapshot's tree.
    pub fn first_pass(
        archive: &mut Archiver,
        before: Option<TreeId>,
    ) -> Result<Self, BackupFailure> {
        let mut data = SnapshotData {
            pass: PassResult::default(),
            at: Zoned::now(),
            bytes: 0,
            stored_bytes: 0,
            frozen: None,
        };
        data.read(archive, before)?;
        Ok(data)
    }

    fn add(&mut self, mut pass: PassResult, added: &AddedBlobs) -> Result<(), BackupFailure> {
        self.bytes += added.bytes;
        self.stored_bytes += added.stored_bytes;
        if let Some(failure) = mem::take(&mut pass.skipped.problems).failure("could not be read") {
            return Err(failure);
        }
        self.pass = pass;
        Ok(())
    }

    /// Runs a pass that reads the changes since the tree `before`.
    fn read(
        &mut self,
        archive: &mut Archiver,
        before: Option<TreeId>,
    ) -> Result<(), BackupFailure> {
        let mut packer = archive.store.packer(false)?;
        self.at = Zoned::now();
        let pass = archive.read(before, &mut packer, &|| true)?;
        self.add(pass, &archive.store.finish(packer)?)
    }

    /// Runs a pass while the workload is frozen. Slow work that can be moved happens before or after the freeze.
    fn read_frozen(
        &mut self,
        archive: &mut Archiver,
        start: impl FnOnce() -> Result<FreezeGuard, FreezeError>,
    ) -> Result<(), BackupFailure> {
        let mut packer = archive.store.packer(true)?;
        let frozen = start().map_err(freeze_failure)?;
        self.at = Zoned::now();
        let pass = archive.read(Some(self.pass.tree), &mut packer, &|| !frozen.is_expired());
        self.frozen = frozen.end().map(Span::from);
        if self.frozen.is_none() {
            let message = format!(
                "the freeze timed out and the workload was resumed before all files were read; {ALTERNATIVES}"
            );
            return Err(BackupFailure::new(FailureKind::Incomplete, message));
        }
        self.add(pass?, &archive.store.finish(packer)?)
    }
}

fn freeze_failure(error: FreezeError) -> BackupFailure {
    let message = match error {
        FreezeError::TooSlow => format!("{error}; {ALTERNATIVES}"),
        FreezeError::Write(_) => error.to_string(),
    };
    BackupFailure::new(FailureKind::Refused, message)
}

/// Runs passes until no file changes while it is read. The last pass runs with the workload frozen, if the request
/// allows that.
pub fn run_passes(
    request: &BackupParams,
    archive: &mut Archiver,
    before: Option<TreeId>,
) -> Result<SnapshotData, BackupFailure> {
    let mut pass_start = Instant::now();
    let mut data = SnapshotData::first_pass(archive, before)?;
    let mut running = None;
    if let Some(freeze) = &request.freeze {
        let mut skips_freeze = false;
        let barely_fits = (freeze.timeout.as_duration() / 2).max(LONG_PASS / 2);
        for _ in 1..PASSES_MAX {
            if pass_start.elapsed() < LONG_PASS.min(barely_fits) {
                break;
            }
            archive.settled_before = sync_sources(&request.sources)?;
            pass_start = Instant::now();
            let before = data.pass.tree;
            data.read(archive, Some(before))?;
            // Two passes that agree show a single moment, so many files at rest need no long pause.
            skips_freeze = data.pass.tree == before
                && data.pass.skipped.changed.count == 0
                && pass_start.elapsed() >= barely_fits;
            if skips_freeze {
                break;
            }
        }
        // The set of running replicas may have changed since the backup began, or be empty.
        let current_targets =
            freeze::refresh_targets(freeze).map_err(|error| freeze_failure(error.into()))?;
        if skips_freeze {
            return Ok(data);
        }
        running = Some(current_targets).filter(|current_targets| {
            current_targets
                .switches
                .iter()
                .any(|switch| !switch.reached.is_empty())
        });
    }
    if let Some(freeze) = running {
        let helper = ThawHelper::start(&freeze, thaw_helper())
            .map_err(|error| freeze_failure(error.into()))?;
        data.read_frozen(archive, || FreezeGuard::start(&freeze, helper))?;
    } else {
        // The replicas to freeze may have just exited, and written until then, so run at least one more pass.
        let mut needs_extra_pass = request.freeze.is_some();
        for _ in 1..PASSES_MAX {
            if data.pass.skipped.changed.count == 0 && !mem::take(&mut needs_extra_pass) {
                break;
            }
            let before = Some(data.pass.tree);
            data.read(archive, before)?;
        }
    }
    mem::take(&mut data.pass.skipped.changed)
        .failure("changed during every read attempt")
        .map_or(Ok(data), Err)
}

/// Returns the newest file timestamp that a later write cannot also have.
pub fn last_settled_time() -> Timestamp {
    Timestamp::now() - MTIME_GRANULARITY
}

/// Flushes dirty pages, so that later changes update file timestamps. Returns the [`last_settled_time`] before the flush.
pub fn sync_sources(sources: &[BackupSource]) -> Result<Timestamp, BackupFailure> {
    let settled = last_settled_time();
    for source in sources {
        let written =
            SourceRoot::for_source(source).and_then(|root| Ok(rustix::fs::syncfs(&root.dir)?));
        written.map_err(|error| {
            BackupFailure::new(
                FailureKind::Incomplete,
                format!("{}: {error}", source.path.display()),
            )
        })?;
    }
    Ok(settled)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, Ordering};

    use optimus_common::backup::{FreezeParams, FreezeSwitch};

    use super::*;
    use crate::engine::Engine as _;
    use crate::storage::Kind;
    use crate::testing::{back_up, hooked_storage, open, params};

    #[test]
    fn source_that_is_deleted_or_replaced_fails_this_pass_and_the_next() {
        for is_replaced in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let [data, repository] = ["data", "repository"].map(|name| dir.path().join(name));
            fs::create_dir(&data).unwrap();
            fs::write(data.join("file"), "content").unwrap();
            let restic = open(&repository, hooked_storage(&repository, |_| ())).unwrap();
            let store = restic.open_blob_store(&restic.new_guard()).unwrap();
            let request = params(data.clone(), None);
            let mut archive = Archiver::new(
                store,
                &request,
                restic.counters.clone(),
                last_settled_time(),
            );
            let delete = || {
                if data.join("file").exists() {
                    optimus_host::tree::remove(&data).unwrap();
                    if is_replaced {
                        fs::create_dir(&data).unwrap();
                    }
                }
                true
            };
            for _ in 0..2 {
                let mut packer = archive.store.packer(false).unwrap();
                let pass = archive.read(None, &mut packer, &delete).unwrap();
                assert_eq!(pass.skipped.problems.count, 1, "replaced: {is_replaced}");
            }
        }
    }

    #[test]
    fn repeated_request_does_not_get_a_snapshot_of_other_sources() {
        let dir = tempfile::tempdir().unwrap();
        let [data, repository] = ["data", "repository"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        let restic = open(&repository, hooked_storage(&repository, |_| ())).unwrap();
        let mut request = params(data, None);
        request.id = "run".into();
        let first = restic.backup(&request).unwrap();
        assert_eq!(restic.backup(&request).unwrap().snapshot, first.snapshot);
        request.sources[0].name = "uploads".into();
        assert_eq!(
            restic.backup(&request).unwrap_err().kind,
            FailureKind::Incomplete
        );
    }

    #[test]
    fn backup_fails_if_its_lock_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let [data, repository] = ["data", "repository"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        fs::write(data.join("file"), "content").unwrap();
        let locks = repository.join("locks");
        // Another host considers the lock stale, and may go on to remove data.
        let storage = hooked_storage(&repository, move |kind| {
            for lock in fs::read_dir(&locks).unwrap().filter(|_| kind == Kind::Pack) {
                let _ = fs::remove_file(lock.unwrap().path()); // another writer may have removed it
            }
        });
        let failed = back_up(data, &repository, storage, None).unwrap_err();
        assert_eq!(failed.kind, FailureKind::Locked, "{failed}");
        assert_eq!(
            fs::read_dir(repository.join("snapshots")).unwrap().count(),
            0
        );
    }

    #[test]
    fn changes_during_a_long_pass_are_read_before_the_freeze() {
        let dir = tempfile::tempdir().unwrap();
        let [data, repository, file, state] =
            ["data", "repository", "switch", "state"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        fs::write(data.join("file"), "before").unwrap();
        fs::write(&state, "stands").unwrap();
        let is_first = AtomicBool::new(true);
        let changing = data.join("file");
        let stopped = file.clone();
        let storage = hooked_storage(&repository, move |kind| {
            if kind != Kind::Pack {
                return;
            }
            assert!(
                !stopped.exists(),
                "no pack may be written after the freeze begins"
            );
            if is_first.swap(false, Ordering::Relaxed) {
                fs::write(&changing, "after").unwrap();
                std::thread::sleep(LONG_PASS); // simulate slow storage
            }
        });
        let switch = FreezeSwitch {
            file,
            frozen: "stop".into(),
            thawed: "go".into(),
            state,
            reached: "stands".into(),
        };
        let freeze = FreezeParams {
            switches: vec![switch],
            timeout: Span::secs(60),
            refresh_path: None,
        };
        let snapshot = back_up(data, &repository, storage, Some(freeze)).unwrap();
        assert!(
            snapshot.frozen.is_some() && snapshot.bytes == 5,
            "{snapshot:?}"
        );
    }

    #[test]
    fn freeze_timeout_names_a_method_that_works() {
        let dir = tempfile::tempdir().unwrap();
        let [data, repository, file, state] =
            ["data", "repository", "switch", "state"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        fs::write(&state, "freezing").unwrap();
        let switch = FreezeSwitch {
            file,
            frozen: "stop".into(),
            thawed: "go".into(),
            state,
            reached: "frozen".into(),
        };
        let freeze = FreezeParams {
            switches: vec![switch],
            timeout: Span(0),
            refresh_path: None,
        };
        let storage = hooked_storage(&repository, |_| ());
        let failed = back_up(data, &repository, storage, Some(freeze)).unwrap_err();
        assert!(
            failed.message.contains("consistency = \"stopped\""),
            "{failed}"
        );
    }

    #[test]
    fn replica_started_during_the_backup_is_frozen_too() {
        let dir = tempfile::tempdir().unwrap();
        let [data, repository, before, started, limit, state, query_file] = [
            "data",
            "repository",
            "before",
            "started",
            "limit",
            "state",
            "question",
        ]
        .map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        fs::write(data.join("file"), "content").unwrap();
        fs::write(&state, "stands").unwrap();
        let switch = |file: &Path, reached: &str| {
            let file = file.to_owned();
            let state = state.clone();
            FreezeSwitch {
                file,
                frozen: "stop".into(),
                thawed: "go".into(),
                state,
                reached: reached.into(),
            }
        };
        let switches = vec![switch(&limit, ""), switch(&before, "stands")];
        let now = Some(query_file.clone());
        let reply = serde_json::to_vec(&Ok::<_, String>(vec![switch(&started, "stands")])).unwrap();
        let agent = std::thread::spawn(move || {
            while !query_file.exists() {
                std::thread::sleep(Duration::from_millis(1));
            }
            fs::write(query_file.with_extension("new"), reply).unwrap();
            fs::rename(query_file.with_extension("new"), query_file).unwrap();
        });
        let freeze = FreezeParams {
            switches,
            timeout: Span::secs(60),
            refresh_path: now,
        };
        let snapshot = back_up(
            data,
            &repository,
            hooked_storage(&repository, |_| ()),
            Some(freeze),
        )
        .unwrap();
        agent.join().unwrap();
        assert!(
            snapshot.frozen.is_some() && !before.exists(),
            "{snapshot:?}"
        );
        assert_eq!(
            [started, limit].map(|file| fs::read_to_string(file).unwrap()),
            ["go", "go"]
        );
    }
}
