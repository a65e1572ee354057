//! Restore drills: restores a backup into a scratch directory and runs the workload's own check on it.
//!
//! The check is a separate run with the workload's user, limits, image, sandbox and secrets, but no host ports. It sees
//! the restored volumes where a replica sees its own. To achieve that, they are put in a scratch environment that no user
//! can name.

use std::sync::Arc;

use optimus_common::backup::{
    BackupEvent, BackupRequest, BackupTaskOutput, DrillParams, DrillSummary, FailureKind, Finding,
    NO_DATABASE, Progress, ReplayParams, RepositoryConfig, RestoreParams,
};
use optimus_common::protocol::{Blob, DesiredAlloc};
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::{WorkloadSpec, database};
use optimus_common::{AllocId, Name, Timestamp};
use tokio_util::sync::CancellationToken;

use super::dump::Spool;
use super::gap_check::{GapCheck, WalRead};
use super::repositories::LocationError;
use super::scratch::{self, Scratch};
use super::{BackupContext, Backups, Requester, database_volume, failed, found, tablespaces};
use crate::data_dir::alloc_dir;
use crate::driver::{Driver, RunEnd, StartRequest};
use crate::logs;

/// The allocation that a drill's check is modelled on, and its driver.
pub struct DrillTarget {
    pub alloc: Arc<DesiredAlloc>,
    pub driver: Arc<dyn Driver>,
}

impl Backups {
    pub(super) fn replay_from_destination(
        &self,
        request: &BackupRequest,
        until: Timestamp,
    ) -> Result<(ReplayParams, Option<Spool>), LocationError> {
        let params = |wal, remote_name| ReplayParams {
            expected_end: request.expected_wal.clone(),
            ..ReplayParams::new(wal, remote_name, until)
        };
        if BackupDestination::is_local(request.to.as_deref()) {
            let wal = self.wal_dir(&request.workload, request.to.as_deref())?;
            return Ok((params(wal, None), None));
        }
        let (wal, spool) = self.scratch_wal_dir(request)?;
        let name = request.workload.workload.to_string();
        Ok((params(wal, Some(name)), Some(spool)))
    }

    pub(super) async fn drill(
        &self,
        request: &BackupRequest,
        drill: &DrillParams,
        repository: RepositoryConfig,
        drill_target: Option<DrillTarget>,
        ctx: &BackupContext,
        requester: &Requester,
    ) -> BackupEvent {
        let scratch = Scratch::new(
            &self.volumes_dir,
            &request.workload.project,
            request.id.0.as_u128(),
        );
        scratch.clear().await;
        // Use only the WAL stored with the backup, so that the drill tests it too.
        let replay = match drill
            .until
            .map(|until| self.replay_from_destination(request, until))
            .transpose()
        {
            Ok(replay) => replay,
            Err(error) => return BackupEvent::Failed(error.into()),
        };
        let (replay, _log) = replay.unzip();
        let snapshot = drill.snapshot.clone();
        let target = scratch.dir.clone();
        let restore = RestoreParams {
            snapshot,
            paths: vec![],
            target,
            dry_run: false,
            replay,
            durable: false,
        };
        let job = self.run_restore_job(repository.clone(), restore.clone(), None, requester);
        let mut restored = match job.await {
            BackupEvent::Done(BackupTaskOutput::Restored(restored)) => restored,
            other => return other,
        };
        let spec = drill_target
            .as_ref()
            .and_then(|target| target.alloc.spec().ok());
        let lacks_database = database::volume_name(&request.workload.workload)
            .map(|name| scratch.dir.join(name.as_str()))
            .is_some_and(|volume| {
                volume.exists() && database_volume::is_uninitialized(&volume, spec.as_ref())
            });
        if lacks_database {
            return found(
                Finding::NoDatabase,
                FailureKind::Refused,
                format!("{NO_DATABASE}; delete it with `optimus backup rm`"),
            );
        }
        let volumes = spec.map(|spec| spec.placement.volumes).unwrap_or_default();
        let mut gaps = GapCheck::default();
        loop {
            match self
                .judge_wal(&mut gaps, request, &volumes, &restored)
                .await
            {
                Ok(WalRead::Complete) => break,
                Ok(WalRead::Undecided) => {}
                Err(failure) => return failure,
            }
            let replay = restore.replay.clone().map(|replay| ReplayParams {
                is_data_restored: true,
                ..replay
            });
            let restore = RestoreParams {
                replay,
                ..restore.clone()
            };
            restored = match self
                .run_restore_job(repository.clone(), restore, Some(restored), requester)
                .await
            {
                BackupEvent::Done(BackupTaskOutput::Restored(restored)) => restored,
                other => return other,
            };
        }
        if !drill.check.is_empty() {
            let Some(drill_target) = drill_target else {
                return failed(
                    FailureKind::Refused,
                    "the data was restored, but the check command needs a replica on this node, and there is none",
                );
            };
            if let Err(error) = tablespaces::check(scratch.dir.clone(), None).await {
                return failed(
                    FailureKind::Refused,
                    format!("the data was restored, but the check command cannot run: {error}"),
                );
            }
            requester
                .events
                .send_replace(BackupEvent::Progress(Progress {
                    files: restored.files,
                    bytes: restored.bytes,
                    total_bytes: Some(restored.bytes),
                }));
            if let Err(reason) = run_check(
                request,
                drill,
                &scratch.environment,
                drill_target,
                ctx,
                &requester.cancel,
            )
            .await
            {
                return failed(
                    FailureKind::Refused,
                    format!("the data was restored, but the check command {reason}"),
                );
            }
        }
        scratch.clear().await;
        BackupEvent::Done(BackupTaskOutput::Drilled(DrillSummary {
            restored,
            checked: !drill.check.is_empty(),
        }))
    }
}

async fn run_check(
    backup_request: &BackupRequest,
    drill: &DrillParams,
    environment: &Name,
    drill_target: DrillTarget,
    ctx: &BackupContext,
    cancel_drill: &CancellationToken,
) -> Result<(), String> {
    let DrillTarget { alloc, driver } = drill_target;
    let spec = alloc
        .spec()
        .map_err(|error| format!("could not be started: {error}"))?;
    let spec = Arc::new(to_check_spec(spec, drill.check.clone()));
    // The check gets the replica's variables. From its scratch environment, it cannot connect to the services they name.
    let spec = ctx
        .networks
        .resolve_env(&alloc, &spec)
        .map_err(|reason| format!("could not be started: {reason}"))?;
    let mut alloc = DesiredAlloc::clone(&alloc);
    let id = AllocId(backup_request.id.0); // a repeated request reuses the same run
    alloc.id = id;
    // Render the same config files as for the replica. If one cannot be rendered, a check that needs it fails on its
    // own.
    let (files, _) = ctx.files.render(&alloc, &spec, 1);
    alloc.key.environment = environment.clone();
    alloc.ports = vec![];
    alloc.spec = Blob::encode(&*spec);
    driver.reap(id, 1).await; // left by a previous agent
    let dir = alloc_dir(&ctx.allocs_dir, id);
    let _ = optimus_host::tree::remove(&dir); // usually absent
    let alloc = Arc::new(alloc);
    let files = files.map(Arc::new);
    let cancel_start = CancellationToken::new();
    let request = StartRequest {
        alloc,
        spec,
        attempt: 1,
        files,
        lease: None,
        cancel: cancel_start,
        network: Default::default(),
    };
    let started = ctx.networks.start(&*driver, request).await;
    let ended = match started {
        Err(error) => Err(format!("could not be started: {}", error.reason)),
        Ok(run) => {
            let ended = tokio::select! {
                ended = tokio::time::timeout(drill.timeout.as_duration(), run.wait()) => {
                    ended.map_err(|_| format!("timed out after {}", drill.timeout))
                }
                () = cancel_drill.cancelled() => Err("was cancelled".to_owned()),
            };
            match ended {
                Ok(ended) if ended.exit().is_some_and(|exit| exit.code == Some(0)) => Ok(()),
                Ok(RunEnd { reason }) => {
                    let last = logs::last_lines(&dir, 1).unwrap_or_default();
                    Err(format!(
                        "failed: {reason}{}",
                        last.last()
                            .map(|line| format!(": {line}"))
                            .unwrap_or_default()
                    ))
                }
                Err(why) => {
                    let _ = run.kill().await; // reaped below
                    Err(why)
                }
            }
        }
    };
    // The relevant output is already in the result.
    scratch::remove_run(ctx, &*driver, id).await;
    ended
}

/// Returns the workload's spec with the check as its command, and without anything that would interfere with its
/// replicas.
fn to_check_spec(mut spec: WorkloadSpec, argv: Vec<String>) -> WorkloadSpec {
    spec.run = optimus_common::spec::CommandLine::Argv(argv);
    spec.ports = vec![];
    spec.placement.assigned_devices = vec![];
    spec.runtime.before = vec![];
    spec.runtime.before_stop = None;
    spec.backup = None;
    spec
}
