//! Restores volumes and host directories, and undoes such a restore.

use std::io;
use std::path::{Path, PathBuf};

use optimus_common::backup::{
    BackupEvent, BackupOperation, BackupRequest, BackupTaskOutput, FailureKind, Finding,
    ReplayParams, RepositoryConfig, RestoreParams, RestoreSummary, WAL_GAP, WAL_NOT_COLLECTED,
};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::{WorkloadSpec, database};
use optimus_common::wal::RECIPIENT;
use optimus_common::{Name, RunId, Timestamp};

use super::dump::Spool;
use super::repositories::LocationError;
use super::staging::Staging;
use super::{
    Backups, Requester, blocking, database_volume, directories, failed, found, prefetch, rehearsal,
    restore_markers, tablespaces,
};

impl Backups {
    /// Restores volumes and host directories, either in place or alongside the existing ones.
    pub(super) async fn restore(
        &self,
        request: &BackupRequest,
        repository: RepositoryConfig,
        running: Option<&WorkloadSpec>,
        requester: &Requester,
    ) -> BackupEvent {
        let BackupOperation::Restore {
            snapshot,
            paths,
            volumes,
            directories,
            in_place,
            dry_run,
            until,
            load: _,
            into,
        } = &request.task
        else {
            return failed(FailureKind::Refused, "not a restore request");
        };
        let mut place = Staging::new(
            self.volumes(&request.workload, into.as_ref()),
            request,
            *in_place,
        );
        // A move has no volumes to replace.
        let is_move = *in_place && volumes.is_empty() && directories.is_empty();
        if let Some(done) = place.completed_result() {
            if let Some(until) = until.as_ref().filter(|_| *in_place && !is_move) {
                self.record_restore_in_wal(request, *until); // the previous agent may have died before this
            }
            return BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
                location: done,
                ..RestoreSummary::default()
            }));
        }
        let missing_archive =
            self.missing_archive(&request.workload, request.wal_destination.as_deref());
        let replaces_database = *in_place && until.is_some() && !volumes.is_empty();
        // A secondary destination may be previewed on another node, so the primary's preview reports a missing archive.
        let previews_primary =
            *dry_run && request.to == request.wal_destination && !self.has_repository_dir(request);
        if let Some(reason) = missing_archive
            .clone()
            .filter(|_| replaces_database || previews_primary)
        {
            return failed(FailureKind::Refused, reason);
        }
        if *in_place && !*dry_run {
            let disk = if self.volumes_dir.is_dir() {
                &self.volumes_dir
            } else {
                &self.data_dir
            };
            let found = self.directories(request, directories).and_then(|found| {
                found
                    .values()
                    .try_for_each(|at| directories::check_swappable(at, disk))?;
                Ok(found)
            });
            match found {
                Ok(found) => place = place.with_directories(found),
                Err(reason) => return failed(FailureKind::Refused, reason),
            }
        }
        if *in_place && let Err(error) = place.check_targets(volumes.iter().map(Name::as_str)) {
            return failed(
                FailureKind::Refused,
                format!(
                    "the data cannot be replaced in place: {error}; restore with --to-new-volume instead"
                ),
            );
        }
        let fetched = self.fetched(request).await.filter(|_| place.dir().is_dir());
        let replaces_other = request.replaced_database.is_some();
        // A copy is complete once it is fetched, and nothing may fail after its predecessor has been removed.
        let until = &until.filter(|_| !(replaces_other && fetched.is_some()));
        let _follower_guard = if *in_place && !*dry_run && !request.fetch_only {
            self.wait_for_follower(&request.workload).await
        } else {
            None
        };
        // Do this first: a previous agent may have died in the middle of a swap.
        if fetched.is_none()
            && let Err(error) = blocking(&place, Staging::clear).await
        {
            return failed(
                FailureKind::Storage,
                format!("failed to prepare a directory for the restored data: {error}"),
            );
        }
        let rehearsal = until
            .filter(|_| repository.read_only)
            .and_then(|_| self.rehearsal_archive(request));
        let swaps = *in_place && !*dry_run && !request.fetch_only;
        if let Some(dir) = rehearsal.clone().filter(|_| swaps)
            && let Err(error) = rehearsal::reset(dir).await
        {
            return failed(
                FailureKind::Storage,
                format!("failed to clear the WAL of an earlier rehearsal: {error}"),
            );
        }
        // WAL that is not archived yet exists only on this disk, and is about to be moved aside.
        let collect_error = if until.is_some() && !*dry_run && rehearsal.is_none() {
            self.collect_unarchived(request, volumes).await.err()
        } else {
            None
        };
        let (replay, _log) =
            match self.replay(request, *until, *in_place, rehearsal.is_some() && !swaps) {
                Ok(replay) => replay,
                Err(error) => return BackupEvent::Failed(error.into()),
            };
        let replay = replay.map(|replay| ReplayParams {
            // The running database keeps its archive's key.
            continues_archiving: *in_place && !request.fetch_only,
            is_data_restored: fetched.is_some(),
            expected_end: request.expected_wal.clone(),
            before: request.before,
            timeline: request.timeline.clone(),
            unarchived_at: self.last_unarchived_at(&request.workload),
            ..replay
        });
        let paths = paths.clone();
        let target = place.dir();
        let restore = RestoreParams {
            snapshot: snapshot.clone(),
            paths,
            target,
            dry_run: *dry_run,
            replay,
            durable: true,
        };
        let pending = if until.is_some() && *dry_run && rehearsal.is_none() {
            self.unarchived_since(request, volumes).await
        } else {
            None
        };
        let mut restored = self
            .run_restore_job(repository, restore, fetched, requester)
            .await;
        let must_be_exact = request.fetch_only || request.new_database_volume.is_some();
        if let Some(until) = until.filter(|_| must_be_exact) {
            restored = prefetch::refuse_inexact(restored, snapshot, until);
        }
        if let BackupEvent::Done(BackupTaskOutput::Restored(summary)) = &restored
            && let Some((reached, time)) = summary.replay_end.as_ref().zip(request.must_reach)
            && let Some(missing) = reached.gap_before(time)
        {
            let message =
                format!("{WAL_GAP} {missing} on cannot be restored, because it is missing");
            restored = found(Finding::WalGap, FailureKind::Incomplete, message);
        }
        if *in_place
            && !*dry_run
            && matches!(restored, BackupEvent::Done(_))
            && let Some(name) = database::volume_name(&request.workload.workload)
        {
            let staged = place.dir().join(name.as_str());
            let current = self.volumes(&request.workload, None).join(name.as_str());
            if let Err(error) = database_volume::check_restored(&staged, &current, running) {
                restored = BackupEvent::Failed(error.into());
            }
        }
        let will_run = *in_place || request.new_database_volume.is_some();
        if will_run && !*dry_run && matches!(restored, BackupEvent::Done(_)) {
            let replaced = in_place.then(|| self.volumes(&request.workload, None));
            if let Err(error) = tablespaces::check(place.dir(), replaced).await {
                restored = failed(FailureKind::Refused, error.to_string());
            }
        }
        if replaces_other
            && matches!(restored, BackupEvent::Done(_))
            && let Err(error) = blocking(&place, Staging::prepare_replacement).await
        {
            restored = failed(FailureKind::Refused, error.to_string());
        }
        if let BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
            replay_end: Some(reached),
            ..
        })) = &mut restored
        {
            if pending.is_some()
                && let Some(name) = &reached.missing
                && self.awaits_archiving(request, volumes, name).await
            {
                reached.missing = None; // a restore collects it first
            }
            // Unarchived WAL matters only if the archive ends before the target time, and has no gap.
            reached.pending = pending.filter(|since| {
                reached.next.is_none()
                    && reached.missing.is_none()
                    && until.is_some_and(|until| *since < until)
            });
        }
        match restored {
            done @ BackupEvent::Done(_) if request.fetch_only => done,
            BackupEvent::Done(BackupTaskOutput::Restored(mut restored)) if !*dry_run => {
                if let Some(until) = until.filter(|_| is_move) {
                    self.record_in_wal(request, |wal| {
                        let staged = std::fs::read_dir(place.dir())?.map(|entry| Ok(entry?.path()));
                        let staged = staged.collect::<io::Result<Vec<_>>>()?;
                        restore_markers::mark_pending(wal, &staged, request.number, until)
                    });
                }
                match blocking(&place, Staging::commit).await {
                    Ok(place) => {
                        restored.location = place;
                        if let Some(reason) = collect_error {
                            restored.location += &format!("; {WAL_NOT_COLLECTED}: {reason}");
                            restored.findings.insert(Finding::WalNotCollected);
                        }
                        if let Some(until) = until.as_ref().filter(|_| *in_place && !is_move) {
                            self.record_restore_in_wal(request, *until);
                        }
                        BackupEvent::Done(BackupTaskOutput::Restored(restored))
                    }
                    Err(error) => {
                        let _ = blocking(&place, Staging::clear).await; // best effort, as below
                        failed(
                            FailureKind::Storage,
                            format!("failed to move the restored data into place: {error}"),
                        )
                    }
                }
            }
            BackupEvent::Done(BackupTaskOutput::Restored(preview)) => {
                BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
                    missing_archive,
                    ..preview
                }))
            }
            other if *dry_run => other,
            other => {
                let _ = blocking(&place, Staging::clear).await; // the data is useless; the next attempt also clears it
                other
            }
        }
    }

    /// Marks the restore in the WAL archive: the database's later writes belong to a new timeline.
    fn record_restore_in_wal(&self, request: &BackupRequest, until: Timestamp) {
        self.record_in_wal(request, |wal| {
            restore_markers::mark_restored(wal, request.number, until)
        });
    }

    pub(super) fn record_in_wal(
        &self,
        request: &BackupRequest,
        mark: impl FnOnce(&Path) -> io::Result<()>,
    ) {
        let wal = self.wal_dir(&request.workload, request.wal_destination.as_deref());
        if let Ok(Err(error)) = wal.map(|wal| mark(&wal)) {
            tracing::warn!(workload = %request.workload, %error, "failed to record a restore or its undo in the WAL archive; a later restore may choose the wrong timeline");
        }
    }

    /// Undoes an in-place restore by swapping the previous data back.
    pub(super) async fn undo(
        &self,
        order: &BackupRequest,
        restore: RunId,
        directories: &[String],
    ) -> BackupEvent {
        let _follower_guard = self.wait_for_follower(&order.workload).await;
        let directories = match self.directories(order, directories) {
            Ok(directories) => directories,
            Err(reason) => return failed(FailureKind::Refused, reason),
        };
        let place = Staging::new(self.volumes(&order.workload, None), order, true)
            .with_directories(directories)
            .for_restore(restore);
        match blocking(&place, Staging::undo).await {
            Ok(place) => {
                self.record_in_wal(order, |wal| restore_markers::mark_undone(wal, order.number));
                BackupEvent::Done(BackupTaskOutput::Restored(RestoreSummary {
                    location: place,
                    ..RestoreSummary::default()
                }))
            }
            Err(error) => failed(
                FailureKind::Storage,
                format!("failed to put the previous data back: {error}"),
            ),
        }
    }

    /// Plans the WAL replay for a point-in-time restore. Without a usable archive on this node, the WAL is downloaded
    /// from the backup's destination into the returned temporary directory.
    fn replay(
        &self,
        request: &BackupRequest,
        until: Option<Timestamp>,
        continues_archiving: bool,
        ignores_local: bool,
    ) -> Result<(Option<ReplayParams>, Option<Spool>), LocationError> {
        let Some(until) = until else {
            return Ok((None, None));
        };
        let log = self.wal_dir(&request.workload, request.wal_destination.as_deref())?;
        let is_wal_with_backups = BackupDestination::is_local(request.to.as_deref())
            && self.wal_dir(&request.workload, request.to.as_deref())? == log;
        let remote = (!is_wal_with_backups).then(|| request.workload.workload.to_string());
        let has_local = continues_archiving || is_wal_with_backups || log.join(RECIPIENT).exists();
        if has_local && !ignores_local {
            return Ok((Some(ReplayParams::new(log, remote, until)), None));
        }
        let (wal, spool) = self.scratch_wal_dir(request)?;
        Ok((Some(ReplayParams::new(wal, remote, until)), Some(spool)))
    }

    /// Creates a temporary directory for WAL downloaded from a backup's destination.
    pub(super) fn scratch_wal_dir(
        &self,
        request: &BackupRequest,
    ) -> Result<(PathBuf, Spool), String> {
        let spool = Spool::new(self.local_backups_dir.join(format!(".log-{}", request.id)))
            .map_err(|error| {
                format!("failed to create a temporary directory for the WAL: {error}")
            })?;
        Ok((spool.0.clone(), spool))
    }
}
