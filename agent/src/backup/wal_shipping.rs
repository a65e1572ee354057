//! Ships WAL archives from this node to the backup destinations, and checks that they hold all changes.
//!
//! A server requests this every 30 seconds and when the destinations change. From then on, one worker per destination
//! ships new files as they appear, until no server has repeated the request for a while. Shipping stores no progress:
//! the directories show what is present and what is missing.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use optimus_common::backup::{
    BackupEvent, BackupOperation, BackupRequest, BackupTaskOutput, CollectWalParams,
    ContinuousTask, FailureKind, RepositoryConfig, UnarchivedChanges, WalBacklog, WalDestination,
    WalShippingParams, WorkerJob, WorkerTask,
};
use optimus_common::env::Clock;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::wal::{CONFIRMED_FILE, RECIPIENT, SqliteSegment, complete_file_name};
use optimus_common::{Name, Timestamp, WorkloadKey};
use optimus_host::safe_tar::ConfinedDir;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::gap_check::SHIPPING_DELAY;
use super::repositories::Tunnels;
use super::wal_gaps::LOCAL_RETENTION;
use super::{
    Backups, Requester, archive_settings, failed, restore_markers, standby, timestamp, wal_gaps,
};
use crate::data_dir::wal_inbox;
use crate::runtime::Runtime;

/// Delay before a failed worker is restarted.
pub(super) const RESTART_DELAY: Duration = Duration::from_secs(5);
/// Interval at which older files are removed. The mtime of `TRIM_STAMP` records the last time.
const TRIM_INTERVAL: Duration = Duration::from_secs(3600);
const TRIM_STAMP: &str = ".cleared";
/// Shipping continues for this long after the last request from a server.
const SHIPPING_TTL: Duration = Duration::from_secs(3600);
/// Tolerance for the writes that a database makes while it archives a segment.
const MTIME_TOLERANCE: Duration = Duration::from_secs(2);
/// Maximum depth of a data directory in a volume.
const DEPTH_MAX: usize = 4;
/// This file starts with the database's system identifier.
const CONTROL: &str = "global/pg_control";

/// Handle of the task that ships one workload's WAL to one destination.
pub(super) struct ShipperHandle {
    /// The most recent request from a server. Sending one renews shipping.
    latest_request: watch::Sender<(BackupRequest, WalDestination)>,
    /// Changes that have not reached the destination, or `None` if it is up to date.
    unshipped: Arc<Mutex<Option<UnarchivedChanges>>>,
}

impl Backups {
    /// Collects pending WAL files, keeps shipping running and reports the archive's status. Ends when `out` closes.
    pub async fn maintain_wal(
        self: &Arc<Self>,
        request: &BackupRequest,
        runtime: &Runtime,
        out: mpsc::Sender<BackupEvent>,
    ) {
        tokio::select! {
            () = out.closed() => {}
            final_event = self.maintain_wal_once(request, runtime) => drop(out.send(final_event).await), // the receiver may have just closed
        }
    }

    async fn maintain_wal_once(
        self: &Arc<Self>,
        request: &BackupRequest,
        runtime: &Runtime,
    ) -> BackupEvent {
        let BackupOperation::ShipWal {
            volumes: names,
            destinations,
            handover,
        } = &request.task
        else {
            return failed(FailureKind::Refused, "not a WAL shipping request");
        };
        if destinations.is_empty() && handover.is_empty() {
            // Backups are paused, perhaps because another cluster now writes to the destinations.
            let mut shippers = self.wal_shippers.lock();
            shippers.retain(|(workload, _), _| *workload != request.workload);
        }
        let log = match self.writable_wal_dir(&request.workload, request.wal_destination.as_deref())
        {
            Ok(log) => log,
            Err(reason) => return failed(FailureKind::Storage, reason),
        };
        let volumes = self.volume_paths(&request.workload, names);
        self.record_in_wal(request, |wal| {
            restore_markers::resolve_pending(wal, &volumes)
        });
        if !handover.is_empty()
            && let Err(failure) = self.start_archive(request, &log).await
        {
            return BackupEvent::Failed(failure);
        }
        if let Err(reason) = self.collect_inbox(request, &log, &volumes).await {
            return failed(FailureKind::Storage, reason);
        }
        // An interruption is reported until a backup or a start ends it.
        let missed_write = match self.interrupted_at(&request.workload) {
            None => self.follow_stopped(request, names, &log).await,
            Some(_) => None,
        };
        let status = {
            let log = log.clone();
            let volumes = volumes.clone();
            tokio::task::spawn_blocking(move || {
                last_archived_at(&log).map(|archived_at| {
                    archived_at.map(|at| (archiving_problem(&volumes, at), created_at(&volumes)))
                })
            })
        };
        let (local_lag, created_at) = match status.await.map_err(io::Error::other).flatten() {
            Ok(Some(status)) => status,
            Ok(None) => {
                let not_started = UnarchivedChanges {
                    since: Timestamp(0),
                    why: "WAL archiving starts with the next backup".into(),
                };
                let backlog = Some(WalBacklog {
                    unarchived: Some(not_started),
                    ..WalBacklog::default()
                });
                return BackupEvent::Done(BackupTaskOutput::WalStatus {
                    unarchived: None,
                    continuous_since: None,
                    backlog,
                });
            }
            Err(error) => {
                return failed(FailureKind::Storage, format!("{}: {error}", log.display()));
            }
        };
        let continuous_since = wal_gaps::find(request, &log)
            .await
            .max(created_at)
            .max(missed_write);
        self.confirm_archive(&log);
        let shipped_until = timestamp(SystemTime::now() - SHIPPING_DELAY);
        let ship = |destination: &WalDestination| {
            Some((
                destination.to.clone(),
                self.ship(request, destination, runtime)?,
            ))
        };
        let only_handover = handover
            .iter()
            .filter(|destination| !destinations.contains(destination));
        let unshipped: BTreeMap<String, UnarchivedChanges> = destinations
            .iter()
            .chain(only_handover)
            .filter_map(ship)
            .collect();
        let handed_over = self.check_handover(request, handover, &volumes).await;
        if unshipped.is_empty()
            && !destinations.is_empty()
            && !BackupDestination::is_local(request.wal_destination.as_deref())
        {
            self.trim_shipped(request, &log).await;
        }
        let unarchived = local_lag.or_else(|| self.follower_problem(&request.workload));
        let unsaved = unarchived
            .iter()
            .chain(unshipped.values())
            .min_by_key(|unsaved| unsaved.since)
            .cloned();
        let files = tokio::task::spawn_blocking(move || wal_gaps::archived_files(&log));
        let files = files.await.unwrap_or_default();
        BackupEvent::Done(BackupTaskOutput::WalStatus {
            unarchived: unsaved,
            continuous_since: continuous_since.max(self.interrupted_at(&request.workload)),
            backlog: Some(WalBacklog {
                unarchived,
                unshipped,
                handed_over,
                chain_start: files
                    .iter()
                    .rev()
                    .find_map(|file| {
                        let segment = SqliteSegment::parse(file.path.rsplit('/').next()?)?;
                        segment.is_mark().then_some(segment.until)
                    })
                    .max(missed_write),
                newest_file: files.last().cloned(),
                shipped_file: files.into_iter().rfind(|file| file.at <= shipped_until),
            }),
        })
    }

    /// Records that a server has just treated this node as the one that has the archive's database.
    pub(super) fn confirm_archive(&self, log: &Path) {
        let path = log.join(CONFIRMED_FILE);
        let confirm = || {
            if !fs::read_to_string(&path).is_ok_and(|owner| owner == self.writer) {
                fs::write(&path, &self.writer)?;
            }
            fs::File::open(&path)?.set_modified(SystemTime::now())
        };
        if let Err(error) = confirm() {
            tracing::warn!(path = %path.display(), %error, "failed to record that this node has the database");
        }
    }

    /// Removes old local files. Call it only when all destinations have them.
    async fn trim_shipped(&self, order: &BackupRequest, log: &Path) {
        let stamp = log.join(TRIM_STAMP);
        let age = fs::metadata(&stamp)
            .and_then(|meta| meta.modified())
            .ok()
            .and_then(|at| at.elapsed().ok());
        if age.is_some_and(|age| age < TRIM_INTERVAL) {
            return;
        }
        let clear_before = Some(timestamp(SystemTime::now() - LOCAL_RETENTION));
        let done = self
            .run_collect_job(
                order,
                CollectWalParams {
                    inbox: None,
                    volumes: vec![],
                    wal_dir: log.to_owned(),
                    system: 0,
                    clear_before,
                },
            )
            .await;
        if let Err(why) =
            done.and_then(|()| fs::write(stamp, "").map_err(|error| error.to_string()))
        {
            tracing::warn!(workload = %order.workload, why, "failed to remove local WAL files that were already shipped");
        }
    }

    pub(super) fn volume_paths(&self, key: &WorkloadKey, volumes: &[Name]) -> Vec<PathBuf> {
        volumes
            .iter()
            .map(|name| self.volumes(key, None).join(name.as_str()))
            .collect()
    }

    /// Returns since when the database in these volumes has had unarchived writes that a restore would collect.
    pub(super) async fn unarchived_since(
        &self,
        request: &BackupRequest,
        volumes: &[Name],
    ) -> Option<Timestamp> {
        let log = self
            .wal_dir(&request.workload, request.wal_destination.as_deref())
            .ok()?;
        let volumes = self.volume_paths(&request.workload, volumes);
        let found = tokio::task::spawn_blocking(move || {
            let archived_at = last_archived_at(&log).ok()??;
            let is_pending = segments_written_since(&volumes, archived_at) > 0
                && why_archiving_is_off(&volumes).is_none();
            is_pending.then_some(timestamp(archived_at))
        });
        found.await.ok().flatten()
    }

    /// Returns whether the database in these volumes still holds a WAL file for archiving.
    pub(super) async fn awaits_archiving(
        &self,
        request: &BackupRequest,
        volumes: &[Name],
        name: &str,
    ) -> bool {
        let volumes = self.volume_paths(&request.workload, volumes);
        let marker = format!("pg_wal/archive_status/{name}.ready");
        let found = tokio::task::spawn_blocking(move || {
            volumes
                .iter()
                .find_map(|volume| find_database(volume))
                .is_some_and(|(volume, data)| volume.open_file(&data.join(marker)).is_ok())
        });
        found.await.unwrap_or(false)
    }

    /// Archives the WAL that the database in these volumes has not archived itself, whether or not it is running.
    pub(super) async fn collect_unarchived(
        &self,
        request: &BackupRequest,
        volumes: &[Name],
    ) -> Result<(), String> {
        let log = self.writable_wal_dir(&request.workload, request.wal_destination.as_deref())?;
        let volumes = self.volume_paths(&request.workload, volumes);
        self.collect_inbox(request, &log, &volumes).await?;
        if !log.join(RECIPIENT).exists() {
            return Ok(()); // there is no backup to continue
        }
        self.run_collect_job(
            request,
            CollectWalParams {
                inbox: None,
                wal_dir: log,
                system: 0,
                volumes,
                clear_before: None,
            },
        )
        .await
    }

    /// Archives the files that containerized replicas have put in the inbox.
    async fn collect_inbox(
        &self,
        request: &BackupRequest,
        log: &Path,
        volumes: &[PathBuf],
    ) -> Result<(), String> {
        let inbox = wal_inbox(&self.data_dir, &request.workload);
        let is_complete =
            |entry: fs::DirEntry| !entry.file_name().to_string_lossy().starts_with('.');
        if !fs::read_dir(&inbox).is_ok_and(|entries| entries.flatten().any(is_complete)) {
            return Ok(());
        }
        let volumes = volumes.to_vec();
        // Read in a blocking task: the workload controls this file and its size.
        let system = move || volumes.iter().find_map(|volume| system_identifier(volume));
        let system = tokio::task::spawn_blocking(system)
            .await
            .ok()
            .flatten()
            .unwrap_or(0);
        self.run_collect_job(
            request,
            CollectWalParams {
                inbox: Some(inbox),
                wal_dir: log.to_owned(),
                system,
                volumes: vec![],
                clear_before: None,
            },
        )
        .await
    }

    async fn run_collect_job(
        &self,
        request: &BackupRequest,
        params: CollectWalParams,
    ) -> Result<(), String> {
        let repository = RepositoryConfig::in_directory(&params.wal_dir, request.password.clone()); // this task never opens it
        match self
            .run_job(
                WorkerJob {
                    repository,
                    task: WorkerTask::CollectWal(params),
                },
                &Requester::new().0,
            )
            .await
        {
            BackupEvent::Done(_) => Ok(()),
            BackupEvent::Failed(failure) => Err(failure.message),
            _ => Err("the backup worker ended without a result".into()),
        }
    }

    /// Starts or renews shipping to a destination. Returns the changes that have not arrived there yet.
    fn ship(
        self: &Arc<Self>,
        request: &BackupRequest,
        destination: &WalDestination,
        runtime: &Runtime,
    ) -> Option<UnarchivedChanges> {
        let key = (request.workload.clone(), destination.to.clone());
        let wanted = (request.clone(), destination.clone());
        let mut shippers = self.wal_shippers.lock();
        if let Some(existing) = shippers.get(&key)
            && existing.latest_request.send(wanted.clone()).is_ok()
        {
            return existing.unshipped.lock().clone();
        }
        shippers.retain(|_, existing| !existing.latest_request.is_closed());
        let missing = UnarchivedChanges {
            since: runtime.env.clock.now(),
            why: format!("the WAL is still being shipped to {}", destination.to),
        };
        let (sender, wanted) = watch::channel(wanted);
        let handle = ShipperHandle {
            latest_request: sender,
            unshipped: Arc::new(Mutex::new(Some(missing.clone()))),
        };
        let this = Arc::clone(self);
        let shared = runtime.clone();
        let unsaved = Arc::clone(&handle.unshipped);
        shippers.insert(key, handle);
        runtime.spawn("log", async move {
            tokio::select! {
                () = this.keep_shipping(wanted, &unsaved, &*shared.env.clock) => {}
                () = shared.detach.cancelled() => {} // the next agent resumes
            }
        });
        Some(missing)
    }

    async fn keep_shipping(
        &self,
        mut wanted: watch::Receiver<(BackupRequest, WalDestination)>,
        missing: &Mutex<Option<UnarchivedChanges>>,
        clock: &dyn Clock,
    ) {
        let mut last_request_at = clock.monotonic();
        while !self.wal_complete.is_cancelled()
            && wanted.has_changed().is_ok()
            && clock.monotonic().saturating_sub(last_request_at) < SHIPPING_TTL
        {
            let (order, destination) = wanted.borrow_and_update().clone();
            let stop = self.wal_complete.child_token();
            let mut work = std::pin::pin!(self.ship_until(&order, &destination, &stop, missing));
            let ended = loop {
                tokio::select! {
                    ended = &mut work => break ended,
                    changed = wanted.changed(), if !stop.is_cancelled() => {
                        if changed.is_err() {
                            stop.cancel();
                            continue;
                        }
                        last_request_at = clock.monotonic();
                        let (new_request, new_destination) = &*wanted.borrow_and_update();
                        if (new_destination, new_request.limits, &new_request.wal_destination) != (&destination, order.limits, &order.wal_destination) {
                            stop.cancel();
                        }
                    }
                    () = clock.sleep(SHIPPING_TTL), if !stop.is_cancelled() => stop.cancel(),
                }
            };
            if let Err(why) = ended {
                let previous = missing.lock().clone();
                if previous.as_ref().is_none_or(|previous| previous.why != why) {
                    tracing::warn!(workload = %order.workload, to = destination.to, why, "failed to ship the WAL");
                }
                *missing.lock() = Some(UnarchivedChanges {
                    since: previous.map_or_else(|| clock.now(), |previous| previous.since),
                    why,
                });
                self.wal_complete
                    .run_until_cancelled(clock.sleep(RESTART_DELAY))
                    .await;
                if wanted.has_changed().is_ok_and(|changed| changed) {
                    last_request_at = clock.monotonic();
                }
            }
        }
    }

    async fn ship_until(
        &self,
        request: &BackupRequest,
        destination: &WalDestination,
        stop: &CancellationToken,
        missing: &Mutex<Option<UnarchivedChanges>>,
    ) -> Result<(), String> {
        let mut tunnels = Tunnels::new();
        let storage = self
            .resolve_storage(
                request,
                Some(&destination.to),
                destination.access.as_ref(),
                false,
                &mut tunnels,
            )
            .map_err(|error| error.to_string())?;
        let log = self
            .wal_dir(&request.workload, request.wal_destination.as_deref())
            .map_err(|error| error.to_string())?;
        let name = request.workload.workload.to_string();
        let shipping = ContinuousTask::ShipWal(WalShippingParams {
            wal_dir: log,
            name,
            storage,
            from: destination.from,
            rate: request.limits.rate,
        });
        let shipped = self
            .run_follow_worker(&shipping, request.limits, stop, missing)
            .await;
        shipped.map_err(|error| format!("the backup worker failed: {error}"))
    }
}

/// Returns when a database last archived a file. `None` if archiving has not started.
fn last_archived_at(log: &Path) -> io::Result<Option<SystemTime>> {
    if !log.join(RECIPIENT).try_exists()? {
        return Ok(None);
    }
    let mut newest = UNIX_EPOCH;
    for entry in fs::read_dir(log)? {
        let entry = entry?;
        let inner = if entry.file_type()?.is_dir() {
            fs::read_dir(entry.path())?.collect()
        } else {
            vec![Ok(entry)]
        };
        for entry in inner {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            // Skip hidden temporary files, files removed during the listing, and parts that the follower captured
            // itself.
            if let Ok(meta) = entry.metadata()
                && !name.starts_with('.')
                && complete_file_name(&name).is_none()
            {
                newest = newest.max(meta.modified()?);
            }
        }
    }
    Ok(Some(newest))
}

/// Returns the changes that PostgreSQL has not archived, or never will. It last archived a file at `archived_at`.
fn archiving_problem(volumes: &[PathBuf], archived_at: SystemTime) -> Option<UnarchivedChanges> {
    if let Some(setting) = why_archiving_is_off(volumes) {
        return Some(UnarchivedChanges {
            since: timestamp(archived_at),
            why: format!("{}: {setting}", UnarchivedChanges::ARCHIVING_OFF),
        });
    }
    archive_lag_since(volumes, archived_at).map(|since| UnarchivedChanges {
        since: timestamp(since),
        why: "the database has not archived its WAL; check archive_mode, archive_command and archive_timeout".into(),
    })
}

fn why_archiving_is_off(volumes: &[PathBuf]) -> Option<&'static str> {
    let (volume, data) = volumes.iter().find_map(|volume| find_database(volume))?;
    archive_settings::why_disabled(&volume, &data)
}

/// Returns when `initdb` created the database, whose WAL continues no earlier backup. The upper half of the system
/// identifier is that time in seconds.
fn created_at(volumes: &[PathBuf]) -> Option<Timestamp> {
    let system = volumes
        .iter()
        .find_map(|volume| system_identifier(volume))?;
    Some(Timestamp((system >> 32) * 1000)).filter(|at| *at <= timestamp(SystemTime::now()))
}

/// Returns since when a database has had unarchived writes. `archived_at` is the time it last archived a file.
///
/// The current segment does not count: even an idle server writes a little now and then without archiving.
fn archive_lag_since(volumes: &[PathBuf], archived_at: SystemTime) -> Option<SystemTime> {
    (segments_written_since(volumes, archived_at) > 1).then_some(archived_at)
}

/// Counts the WAL segments that a database has written to since it last archived one.
fn segments_written_since(volumes: &[PathBuf], archived_at: SystemTime) -> usize {
    let Some((volume, data)) = volumes.iter().find_map(|volume| find_database(volume)) else {
        return 0;
    };
    if standby::is_standby(&volume) {
        return 0;
    }
    let files = volume
        .list(&data.join("pg_wal"))
        .into_iter()
        .flatten()
        .filter(|(name, _)| name.len() == 24);
    files
        .filter(|(_, meta)| {
            meta.modified()
                .is_ok_and(|written| written > archived_at + MTIME_TOLERANCE)
        })
        .count()
}

/// Returns when PostgreSQL last wrote to its WAL. `None` if the volumes have no such database.
pub(super) fn last_wal_write(volumes: &[PathBuf]) -> Option<Timestamp> {
    let (volume, data) = volumes.iter().find_map(|volume| find_database(volume))?;
    let files = volume.list(&data.join("pg_wal")).into_iter().flatten();
    let segments = files.filter(|(name, _)| name.len() == 24);
    let newest = segments.filter_map(|(_, meta)| meta.modified().ok()).max();
    Some(newest.map(timestamp).unwrap_or_default())
}

/// Returns the system identifier of the database in a volume.
fn system_identifier(volume: &Path) -> Option<u64> {
    let (volume, data) = find_database(volume)?;
    let mut first = [0; 8];
    volume
        .open_file(&data.join(CONTROL))
        .ok()?
        .read_exact(&mut first)
        .ok()?;
    Some(u64::from_le_bytes(first))
}

/// Finds the data directory in a volume. The workload controls its contents, so no symlink may lead outside the volume,
/// and nothing that could block is opened.
pub(super) fn find_database(volume: &Path) -> Option<(ConfinedDir, PathBuf)> {
    let volume = ConfinedDir::open(volume).ok()?;
    let top = if standby::is_managed(&volume) {
        "data"
    } else {
        "."
    };
    let data = data_dir(&volume, Path::new(top), 0)?;
    Some((volume, data))
}

fn data_dir(volume: &ConfinedDir, dir: &Path, depth: usize) -> Option<PathBuf> {
    if ["PG_VERSION", CONTROL]
        .iter()
        .all(|file| volume.open_file(&dir.join(file)).is_ok())
    {
        return Some(dir.to_owned());
    }
    let mut inner = volume
        .list(dir)
        .ok()
        .filter(|_| depth < DEPTH_MAX)?
        .filter(|(_, meta)| meta.is_dir());
    inner.find_map(|(name, _)| data_dir(volume, &dir.join(name), depth + 1))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn unarchived_changes_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let volume = dir.path().join("data");
        assert_eq!(last_archived_at(&log).unwrap(), None);
        let wal = volume.join("16/main/pg_wal");
        for dir in [&log.join("7"), &wal, &volume.join("16/main/global")] {
            fs::create_dir_all(dir).unwrap();
        }
        for file in ["16/main/PG_VERSION", "16/main/global/pg_control"] {
            fs::write(volume.join(file), "16").unwrap();
        }
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let touch = |path: PathBuf, seconds| {
            fs::File::create(path)
                .unwrap()
                .set_modified(at(seconds))
                .unwrap()
        };
        touch(log.join(RECIPIENT), 100);
        touch(log.join("7/000000010000000000000001.zst.age"), 200);
        touch(log.join("7/.unfinished"), 300);
        touch(
            log.join("7/000000010000000000000002.more-1777897800250-3.zst.age"),
            300,
        );
        let archived_at = last_archived_at(&log).unwrap().unwrap();
        assert_eq!(archived_at, at(200));
        touch(wal.join("000000010000000000000002"), 201);
        touch(wal.join("other"), 900);
        assert_eq!(
            archive_lag_since(std::slice::from_ref(&volume), archived_at),
            None
        );
        touch(wal.join("000000010000000000000002"), 210);
        assert_eq!(
            archive_lag_since(std::slice::from_ref(&volume), archived_at),
            None,
            "one written segment is not lag, because the server may be idle"
        );
        touch(wal.join("000000010000000000000003"), 220);
        assert_eq!(archive_lag_since(&[volume], archived_at), Some(at(200)));
    }

    #[test]
    fn symlink_or_fifo_in_place_of_pg_control_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("data");
        let outside = dir.path().join("secret");
        fs::create_dir_all(volume.join("global")).unwrap();
        fs::write(volume.join("PG_VERSION"), "16").unwrap();
        fs::write(&outside, "12345678").unwrap();
        let control = volume.join(CONTROL);
        fs::write(&control, 7u64.to_le_bytes()).unwrap();
        assert_eq!(system_identifier(&volume), Some(7));
        fs::remove_file(&control).unwrap();
        std::os::unix::fs::symlink(&outside, &control).unwrap();
        assert_eq!(
            system_identifier(&volume),
            None,
            "a symlink that leaves the volume must not be followed"
        );
        fs::remove_file(&control).unwrap();
        rustix::fs::mknodat(
            rustix::fs::CWD,
            &control,
            rustix::fs::FileType::Fifo,
            rustix::fs::Mode::RWXU,
            0,
        )
        .unwrap();
        assert_eq!(
            system_identifier(&volume),
            None,
            "a FIFO must be ignored without blocking"
        );
    }
}
