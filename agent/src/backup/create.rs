//! Creates a backup: runs the hooks, chooses how the data becomes consistent, and starts the worker.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::Span;
use optimus_common::backup::{
    BackupEvent, BackupFailure, BackupOperation, BackupParams, BackupRequest, BackupSource,
    BackupTaskOutput, FailureKind, RepositoryConfig, WorkerJob, WorkerTask,
};
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::spec::database::{self, Engine};

use super::dump::{self, Spool};
use super::freeze::{self, FreezeCoordinator};
use super::online::{OnlineDatabase, RelayError};
use super::{
    BackupContext, Backups, LocalContext, Requester, cancelled, database_volume, external_data,
    failed, run_hook, standby,
};
use crate::database::persist_command;
use crate::driver::{Run, exec_captured};
use crate::storage::volumes::{presence, variable_name};

/// Maximum wait of a backup for a new database, which is checked every `POLL_INTERVAL`.
const INITIALIZATION_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One attempt to create a snapshot.
struct Attempt<'a> {
    backups: &'a Backups,
    request: &'a BackupRequest,
    repository: &'a RepositoryConfig,
    params: &'a BackupParams,
    requester: &'a Requester,
    ctx: &'a BackupContext,
}

fn refused(why: impl ToString) -> BackupEvent {
    failed(FailureKind::Refused, why.to_string())
}

impl Backups {
    /// `spec` is that of the workload's allocations on this node, if it has any.
    pub(super) async fn back_up(
        &self,
        request: &BackupRequest,
        repository: RepositoryConfig,
        spec: Option<&WorkloadSpec>,
        LocalContext { runs, requester }: LocalContext<'_>,
        ctx: &BackupContext,
    ) -> BackupEvent {
        let BackupOperation::Backup {
            volumes,
            pre,
            post,
            freeze,
            continuous,
            dump,
            ..
        } = &request.task
        else {
            return refused("not a backup request");
        };
        let key = &request.workload;
        if let Err(missing) = presence::check_mounted(&self.volumes_dir, key, volumes) {
            return refused(missing);
        }
        let is_initialized = tokio::select! {
            is_initialized = self.wait_for_database(request, spec, runs) => is_initialized,
            () = requester.cancel.cancelled() => return BackupEvent::Failed(cancelled()),
        };
        if !is_initialized {
            return refused(
                "the database is not initialized yet; retry when `optimus db` shows it as ready",
            );
        }
        let mut params = match self.backup_params(request) {
            Ok(params) => params,
            Err(failure) => return BackupEvent::Failed(failure),
        };
        if let Err(error) = external_data::check(spec, &params.sources).await {
            return refused(error);
        }
        // A loss of WAL counts from when it is noticed, so this backup closes only the gaps that are known by now.
        if let Some(archive) = &params.wal {
            if runs.is_empty() {
                self.follow_stopped(request, volumes, archive).await; // the next status reports a failure
            }
            super::wal_gaps::find(request, archive).await;
        }
        let prepare = async {
            self.record_post_hook(key, post).await;
            let spool = self.prepare_sources(request, runs, pre, dump).await?;
            if !runs.is_empty()
                && let Some(argv) = spec.and_then(|spec| persist_command(spec, variable_name))
            {
                run_hook(runs, &argv)
                    .await
                    .map_err(|why| refusal(format!("the database's persistence check {why}")))?;
            }
            // A new primary may be creating the key of the same repository for its WAL.
            if let Some(wal_dir) = &params.wal
                && spec.is_some_and(WorkloadSpec::has_standby)
                && BackupDestination::is_local(request.to.as_deref())
            {
                self.start_archive(request, wal_dir).await?;
            }
            // Other sources are consistent with the database only during a freeze.
            let is_alone = volumes.len() == 1 && params.sources.len() == 1 && spool.is_none();
            let database = match spec.filter(|_| is_alone) {
                Some(spec) => OnlineDatabase::find(spec, runs, *continuous).await,
                None => None,
            };
            Ok::<_, BackupFailure>((spool, database))
        };
        let prepared = tokio::select! {
            prepared = prepare => prepared,
            () = requester.cancel.cancelled() => Err(cancelled()),
        };
        let mut outcome = match prepared {
            Ok((spool, database)) => {
                params
                    .sources
                    .extend(spool.iter().map(|spool| BackupSource {
                        name: dump::FILE.to_owned(),
                        path: spool.0.clone(),
                    }));
                let attempt = Attempt {
                    backups: self,
                    request,
                    repository: &repository,
                    params: &params,
                    requester,
                    ctx,
                };
                match database {
                    Some(database) => Box::pin(attempt.online(&database, *freeze)).await,
                    None => attempt.with_freeze(*freeze).await,
                }
            }
            Err(failure) => BackupEvent::Failed(failure),
        };
        if let BackupEvent::Failed(failure) = &mut outcome
            && failure.message.contains("No space left on device")
        {
            failure.message += "; add space or change `backup.to`, because failed and deleted backups keep their space for at least a week";
        }
        // A tablespace may have been created meanwhile. The next backup removes the snapshot, as for any failed run.
        if matches!(outcome, BackupEvent::Done(_))
            && let Err(error) = external_data::check(spec, &params.sources).await
        {
            outcome = refused(error);
        }
        if matches!(outcome, BackupEvent::Done(_))
            && let Err(error) = self.end_rehearsal(request)
        {
            tracing::warn!(workload = %key, %error, "failed to record the end of a rehearsal in the WAL archive");
        }
        if *continuous
            && matches!(outcome, BackupEvent::Done(_))
            && let Err(error) = self.mark_wal_started(key, request.wal_destination.as_deref())
        {
            tracing::warn!(workload = %key, %error, "failed to record the start of the WAL archive; an unmounted archive disk will not be detected");
        }
        // Look up the runs again, because the earlier ones may have ended.
        if let Err(why) = run_hook(&ctx.run_registry.replicas_of(key), post).await {
            tracing::warn!(workload = %key, why, "the `backup.post` command failed");
            if let BackupEvent::Done(BackupTaskOutput::Backup(snapshot)) = &mut outcome {
                snapshot.note += &format!("; but the `backup.post` command {why}");
            }
        }
        if !post.is_empty() {
            self.clear_post_hook(key);
        }
        outcome
    }

    /// Waits for a managed database that is being created. Returns false if its volume still has no database.
    async fn wait_for_database(
        &self,
        request: &BackupRequest,
        spec: Option<&WorkloadSpec>,
        runs: &[Arc<dyn Run>],
    ) -> bool {
        let key = &request.workload;
        let Some(name) = database::volume_name(&key.workload) else {
            return true;
        };
        let volume = self.volumes(key, None).join(name.as_str());
        if !database_volume::is_uninitialized(&volume, spec) {
            return true;
        }
        let Some(run) = runs.first() else {
            return false;
        };
        let ready = async {
            // The command cannot run once the replica has ended.
            while exec_captured(
                &**run,
                database::command(&["ready"]),
                INITIALIZATION_TIMEOUT,
            )
            .await
            .is_ok_and(|ready| ready.code != 0)
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(INITIALIZATION_TIMEOUT, ready).await; // the files decide
        database_volume::data_format(&volume).is_some()
    }

    /// Resolves the sources of a request. The result has no method of consistency yet.
    fn backup_params(&self, request: &BackupRequest) -> Result<BackupParams, BackupFailure> {
        let BackupOperation::Backup {
            volumes,
            directories,
            continuous,
            tolerate,
            exclude,
            suspect,
            ..
        } = &request.task
        else {
            return Err(refusal("not a backup request".into()));
        };
        let wal = continuous
            .then(|| self.wal_dir(&request.workload, request.wal_destination.as_deref()))
            .transpose()?;
        let volumes_dir = self.volumes(&request.workload, None);
        let mut sources: Vec<_> = volumes
            .iter()
            .map(|name| BackupSource {
                name: name.to_string(),
                path: volumes_dir.join(name.as_str()),
            })
            .collect();
        if sources.iter().any(standby::is_standby_source) {
            return Err(refusal(
                "the volume has the files of a standby, and only a primary can be backed up".into(),
            ));
        }
        let mut exclude = exclude.clone();
        exclude.extend(sources.iter().flat_map(standby::instance_files));
        let directories = self.directories(request, directories).map_err(refusal)?;
        sources.extend(
            directories
                .into_iter()
                .map(|(name, path)| BackupSource { name, path }),
        );
        Ok(BackupParams {
            id: request.id.to_string(),
            workload: request.workload.to_string(),
            host: rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned(),
            sources,
            may_create: request.first,
            freeze: None,
            wal,
            tolerate: tolerate.clone(),
            exclude,
            online: None,
            suspect: *suspect,
        })
    }

    /// Runs the commands of the policy. Returns the directory with the dump, if the policy has one.
    async fn prepare_sources(
        &self,
        request: &BackupRequest,
        runs: &[Arc<dyn Run>],
        pre: &[String],
        dump: &[String],
    ) -> Result<Option<Spool>, BackupFailure> {
        run_hook(runs, pre)
            .await
            .map_err(|why| refusal(format!("the `backup.pre` command {why}")))?;
        if dump.is_empty() {
            return Ok(None);
        }
        let spool = Spool::new(self.local_backups_dir.join(format!(".dump-{}", request.id)))
            .map_err(|error| refusal(error.to_string()))?;
        dump::checked_dump(runs, dump, &spool.0.join(dump::FILE))
            .await
            .map_err(|why| refusal(format!("the `backup.dump` command {why}")))?;
        Ok(Some(spool))
    }
}

fn refusal(why: String) -> BackupFailure {
    BackupFailure::new(FailureKind::Refused, why)
}

impl Attempt<'_> {
    async fn run(&self, params: BackupParams) -> BackupEvent {
        let job = WorkerJob {
            repository: self.repository.clone(),
            task: WorkerTask::Backup(params),
        };
        self.backups.run_job(job, self.requester).await
    }

    /// Creates the directory through which the worker reaches the agent.
    fn query_dir(&self) -> std::io::Result<Spool> {
        let own_dir = &self.backups.local_backups_dir;
        freeze::query_dir(self.ctx.files.root(), own_dir, self.request.id)
    }

    /// Reads the files, and freezes the workload for at most `limit` at the end.
    async fn with_freeze(&self, limit: Option<Span>) -> BackupEvent {
        let Some(limit) = limit else {
            return self.run(self.params.clone()).await;
        };
        let key = &self.request.workload;
        let coordinator = self
            .query_dir()
            .map_err(|error| error.to_string())
            .and_then(|dir| FreezeCoordinator::new(dir, key, &self.ctx.run_registry, limit));
        let coordinator = match coordinator {
            Ok(coordinator) => coordinator,
            Err(why) => return refused(why),
        };
        let params = BackupParams {
            freeze: Some(coordinator.initial_freeze()),
            ..self.params.clone()
        };
        let outcome = tokio::select! {
            outcome = self.run(params) => outcome,
            never = coordinator.serve_queries(&*self.ctx.runtime.env.clock) => never,
        };
        match &outcome {
            // The next backup removes the snapshot, as for any failed run.
            BackupEvent::Done(BackupTaskOutput::Backup(snapshot))
                if coordinator.missed_a_replica(snapshot) =>
            {
                failed(
                    FailureKind::Incomplete,
                    "a replica started while the workload was being frozen and wrote data during the backup",
                )
            }
            _ => outcome,
        }
    }

    /// Backs up a running database. If MariaDB cannot write its own backup, it is frozen for at most `limit` instead.
    async fn online(&self, database: &OnlineDatabase, limit: Option<Span>) -> BackupEvent {
        let (outcome, command_error) = self.run_with_relay(database).await;
        let why = match (&outcome, command_error) {
            (BackupEvent::Failed(_), Some(why)) if database.engine == Engine::Mariadb => why,
            _ => return outcome,
        };
        let key = &self.request.workload;
        tracing::warn!(workload = %key, why, "the online backup failed; copying the database's files instead");
        let mut outcome = self.with_freeze(limit).await;
        match &mut outcome {
            BackupEvent::Done(BackupTaskOutput::Backup(snapshot)) => {
                snapshot.note += &format!("; not an online backup: {why}");
            }
            BackupEvent::Failed(failure) => {
                failure.message = format!("the online backup failed: {why}; then {failure}");
            }
            _ => {}
        }
        outcome
    }

    /// Returns the worker's result, and the error of the command in the replica if that failed first.
    async fn run_with_relay(&self, database: &OnlineDatabase) -> (BackupEvent, Option<String>) {
        let relay = match self.query_dir().and_then(|dir| database.listen(dir)) {
            Ok(relay) => relay,
            Err(error) => return (refused(error), None),
        };
        let mut worker = std::pin::pin!(self.run(BackupParams {
            online: Some(relay.method()),
            ..self.params.clone()
        }));
        let served = tokio::select! {
            outcome = &mut worker => return (outcome, None),
            served = relay.serve() => served,
            () = self.requester.cancel.cancelled() => Ok(()),
        };
        // A worker that has not connected yet must not wait for an answer.
        drop(relay);
        let command_error = match served {
            Err(RelayError::Command(why)) => Some(why),
            _ => None,
        };
        (worker.await, command_error)
    }
}
