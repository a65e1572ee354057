//! Rehearses a release command on a restored copy of a PostgreSQL database.
//!
//! ```text
//! restore ─► start the copy ─► current release: which paths work? ─► release command ─► current release: do they still?
//! ```
//!
//! The copy is restored as for `restore --as`, but into a [scratch](super::scratch) environment. [`sandbox`] isolates the
//! programs, [`postgres`] observes the copy, and [`requests`] visits the current release.

mod postgres;
mod requests;
mod sandbox;
mod specs;

use std::io;
use std::time::Duration;

use optimus_common::backup::{
    BackupEvent, BackupOperation, BackupRequest, BackupTaskOutput, Finding, RecordedRequest,
    RehearsalParams, RehearsedRelease, RepositoryConfig,
};
use optimus_common::model::rehearsal::{Compatibility, RehearsalReport};
use optimus_common::spec::database::volume_name;
use optimus_common::workload_text::WorkloadText;
use optimus_common::{Bytes, Reason, Span, WorkloadKey};

use self::postgres::{Catalog, Locks};
use self::sandbox::{Program, Sandbox};
use super::scratch::Scratch;
use super::{BackupContext, Backups, Requester};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time for the copy to replay its WAL.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Why a rehearsal did not finish.
#[derive(Debug, thiserror::Error)]
enum RehearsalError {
    #[error("the copy needs about {}, and would fill the disk of the database's node", .0.human())]
    NoSpace(Bytes),
    #[error("the rehearsal was stopped before it filled the disk of the database's node")]
    DiskFull,
    #[error("the rehearsal was cancelled")]
    Cancelled,
    #[error("the copy could not be restored: {0}")]
    Restore(String),
    #[error("the copy lacks the newest changes; run `optimus backup run {0}`")]
    Outdated(WorkloadKey),
    #[error(
        "the node cannot create a network with no way out, which needs an agent that runs as root: {0}"
    )]
    Network(io::Error),
    #[error("the node has no {0} driver")]
    NoDriver(&'static str),
    #[error("the release has no release command")]
    NoCommand,
    #[error("{program} could not be started: {reason}")]
    Start {
        program: &'static str,
        reason: Box<Reason>,
    },
    #[error("the copy of the database stopped; {0}")]
    CopyStopped(WorkloadText),
    #[error("the copy of the database could not be examined; {0}")]
    Query(WorkloadText),
}

impl Backups {
    pub(super) async fn rehearse(
        &self,
        request: &BackupRequest,
        params: &RehearsalParams,
        repository: RepositoryConfig,
        ctx: &BackupContext,
        requester: &Requester,
    ) -> BackupEvent {
        // The runs of an interrupted attempt may still be stopping, so each attempt has names of its own.
        let scratch = || {
            Scratch::new(
                &self.volumes_dir,
                &request.workload.project,
                ctx.runtime.env.new_id().as_u128(),
            )
        };
        let (data, volumes) = (scratch(), scratch());
        let mut sandbox = Sandbox::new(ctx, &request.workload, &data, &volumes);
        let work = async {
            let began = ctx.runtime.env.clock.monotonic();
            // A migration that rewrites every table needs as much space again.
            let needed = params.bytes.saturating_mul(2);
            if self.is_short_of_space(needed) {
                return Err(RehearsalError::NoSpace(Bytes(needed)));
            }
            sandbox.create_network(params).await?;
            self.restore_copy(request, params, repository, &data, requester)
                .await?;
            tokio::select! {
                report = rehearse_on_copy(&mut sandbox, params, began) => report,
                () = requester.cancel.cancelled() => Err(RehearsalError::Cancelled),
            }
        };
        let result = match self.watch_free_space(Box::pin(work), requester).await {
            Ok(result) | Err(result @ Err(RehearsalError::NoSpace(_))) => result,
            Err(_) => Err(RehearsalError::DiskFull),
        };
        sandbox.remove().await;
        data.clear().await;
        volumes.clear().await;
        let report = result.unwrap_or_else(RehearsalReport::not_run);
        BackupEvent::Done(BackupTaskOutput::Rehearsed(Box::new(report)))
    }

    async fn restore_copy(
        &self,
        request: &BackupRequest,
        params: &RehearsalParams,
        repository: RepositoryConfig,
        data: &Scratch,
        requester: &Requester,
    ) -> Result<(), RehearsalError> {
        let volume = volume_name(&request.workload.workload);
        let restore = BackupRequest {
            task: BackupOperation::Restore {
                snapshot: params.snapshot.clone(),
                paths: vec![],
                volumes: Vec::from_iter(volume.clone()),
                directories: vec![],
                in_place: false,
                dry_run: false,
                until: params.until,
                load: None,
                into: Some(data.environment.clone()),
            },
            new_database_volume: volume,
            must_reach: params.until,
            ..request.clone()
        };
        match self.restore(&restore, repository, None, requester).await {
            BackupEvent::Done(BackupTaskOutput::Restored(done))
                if done.findings.contains(&Finding::WalNotCollected) =>
            {
                Err(RehearsalError::Outdated(request.workload.clone()))
            }
            BackupEvent::Failed(failure) => Err(RehearsalError::Restore(failure.message)),
            _ => Ok(()),
        }
    }
}

async fn rehearse_on_copy(
    sandbox: &mut Sandbox<'_>,
    params: &RehearsalParams,
    began: Duration,
) -> Result<RehearsalReport, RehearsalError> {
    let clock = sandbox.clock();
    let step = (params.new.spec.update.release.as_ref()).ok_or(RehearsalError::NoCommand)?;
    let copy = sandbox.start_copy(&params.database).await?;
    let stopped =
        || RehearsalError::CopyStopped(copy.last_lines().pop().unwrap_or_else(|| "none".into()));
    if !copy
        .wait_until(RECOVERY_TIMEOUT, || postgres::is_ready(&*copy.run))
        .await
    {
        return Err(stopped());
    }
    let mut report = RehearsalReport {
        restore_took: clock.monotonic().saturating_sub(began).into(),
        lock_limit: step.lock_limit(),
        ..RehearsalReport::default()
    };
    let current = params
        .current
        .as_ref()
        .filter(|_| !params.requests.is_empty());
    let mut working = Vec::new();
    if let Some(current) = current {
        let visit = visit(sandbox, params, current, &params.requests).await;
        // A release that cannot start in the sandbox says nothing about the migration.
        working = visit.map(|visit| visit.succeeded).unwrap_or_default();
        report.compatibility = Compatibility::NoBaseline;
    }

    let before = Catalog::read(&*copy.run).await?;
    let command = async {
        let command = sandbox.start_command(params).await?;
        let started = clock.monotonic();
        let ended = tokio::time::timeout(step.timeout.as_duration(), command.run.wait()).await;
        let took = Span::from(clock.monotonic().saturating_sub(started));
        let error = match ended {
            Ok(end) if end.exit().is_some_and(|exit| exit.code == Some(0)) => None,
            Ok(end) => Some(format!("failed: {}", end.reason)),
            Err(_) => Some(format!("timed out after {}", step.timeout)),
        };
        Ok::<_, RehearsalError>((command, took, error))
    };
    let (ended, longest_lock) = Box::pin(Locks::watch(&*copy.run, &before, command)).await?;
    let (command, took, error) = ended?;
    report.command_took = took;
    report.longest_lock = longest_lock;
    if error.is_some() {
        report.command_error = error;
        report.last_lines = command.last_lines();
        return Ok(report);
    }
    let after = Catalog::read(&*copy.run).await?;
    report.rewritten = before.rewritten(&after);
    report.dropped = before.dropped(&after);
    report.required = before.required(&after);
    report.deleted = before.deleted(&after);

    if let Some(current) = current.filter(|_| !working.is_empty()) {
        let Visit {
            succeeded,
            last_lines,
        } = visit(sandbox, params, current, &working).await?;
        if !postgres::is_ready(&*copy.run).await {
            return Err(stopped());
        }
        let paths = working.len() as u32;
        working.retain(|request| !succeeded.contains(request));
        report.compatibility = if working.is_empty() {
            Compatibility::Works { paths }
        } else {
            report.last_lines = last_lines;
            let failed = working
                .into_iter()
                .map(|request| request.path.into())
                .collect();
            Compatibility::Breaks { paths, failed }
        };
    }
    Ok(report)
}

/// The result of running the current release once.
struct Visit {
    succeeded: Vec<RecordedRequest>,
    last_lines: Vec<WorkloadText>,
}

async fn visit(
    sandbox: &mut Sandbox<'_>,
    params: &RehearsalParams,
    current: &RehearsedRelease,
    requests: &[RecordedRequest],
) -> Result<Visit, RehearsalError> {
    let service: Program = sandbox.start_service(params, current).await?;
    let succeeded = requests::successful(
        &service,
        requests,
        current.spec.update.deadline.as_duration(),
    )
    .await;
    // A server may log an error only after its response.
    if succeeded.len() < requests.len() {
        tokio::time::sleep(5 * POLL_INTERVAL).await;
    }
    let last_lines = service.last_lines();
    sandbox.stop(service).await;
    Ok(Visit {
        succeeded,
        last_lines,
    })
}
