//! Starts and supervises backup worker processes. A worker's children never outlive it.

use std::fs;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use optimus_common::backup::{
    BackupEvent, BackupLimits, BackupParams, FailureKind, WORKER_SUBCOMMAND, WorkerJob, WorkerTask,
};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use super::{Backups, Requester, cancelled, failed};
use crate::isolation::{ControlGroup, Disk, Limits, weights};
use crate::ledger::error_chain;

/// A worker's memory limit. Its usage grows with the number of files in a repository, not with their size.
const WORKER_MEMORY: u64 = 1 << 30;
const WORKER_PIDS: u32 = 256;
/// Time that a cancelled worker gets to finish its writes and release its lock before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a worker's output line. Directory listings are the longest.
const LINE_MAX: usize = 4 << 20;

/// A backup worker process in its own cgroup.
pub(super) struct Worker {
    pub child: tokio::process::Child,
    group: Option<ControlGroup>,
}

impl Backups {
    /// Runs a job in a worker, forwards its progress and returns its final event.
    pub(super) async fn run_job(&self, job: WorkerJob, requester: &Requester) -> BackupEvent {
        match self.try_run_job(job, requester).await {
            Ok(final_event) => final_event,
            Err(error) => failed(
                FailureKind::Refused,
                format!("the backup worker failed: {error}"),
            ),
        }
    }

    async fn try_run_job(
        &self,
        mut job: WorkerJob,
        requester: &Requester,
    ) -> io::Result<BackupEvent> {
        // Run this same binary, even if its path has since been replaced.
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command
            .arg(WORKER_SUBCOMMAND)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let backup_limits = if matches!(job.task, WorkerTask::Restore(_)) {
            BackupLimits::default()
        } else {
            job.repository.limits
        };
        let mut worker = self.spawn_worker(&mut command, backup_limits)?;
        if let (
            WorkerTask::Backup(BackupParams {
                freeze: Some(freeze),
                ..
            }),
            Some(group),
        ) = (&mut job.task, &worker.group)
        {
            // Lift the worker's limits while the workload is frozen for it.
            freeze.switches.splice(
                0..0,
                group.limit_lift_switches(Disk::from_path(&self.volumes_dir).ok().as_ref()),
            );
        }
        let (mut input, output) = worker
            .child
            .stdin
            .take()
            .zip(worker.child.stdout.take())
            .ok_or_else(|| io::Error::other("the worker has no standard input"))?;
        let mut line = zeroize::Zeroizing::new(serde_json::to_vec(&job)?);
        line.push(b'\n');
        input.write_all(&line).await?;
        let listening = async {
            let mut output = BufReader::new(output);
            let mut text = String::new();
            loop {
                text.clear();
                if output.read_line(&mut text).await? == 0 || text.len() > LINE_MAX {
                    return Ok::<_, io::Error>(None);
                }
                match serde_json::from_slice::<BackupEvent>(text.as_bytes())? {
                    progress @ BackupEvent::Progress(_) => {
                        drop(requester.events.send_replace(progress))
                    }
                    final_event => return Ok(Some(final_event)),
                }
            }
        };
        let cancellation = async move {
            requester.cancel.cancelled().await;
            drop(input); // the worker exits when its stdin closes
            tokio::time::sleep(STOP_TIMEOUT).await;
        };
        let final_event = tokio::select! {
            final_event = listening => final_event?,
            () = cancellation => {
                worker.kill().await;
                return Ok(BackupEvent::Failed(cancelled()));
            }
        };
        let status = worker.child.wait().await?;
        let was_oom_killed = worker
            .group
            .as_ref()
            .and_then(|group| group.usage().ok())
            .is_some_and(|usage| usage.oom_kills > 0);
        worker.kill().await;
        final_event.ok_or_else(|| {
            let reason = if was_oom_killed {
                "the worker ran out of memory".to_owned()
            } else {
                format!("the worker exited ({status})")
            };
            io::Error::other(reason)
        })
    }

    pub(super) fn spawn_worker(
        &self,
        command: &mut tokio::process::Command,
        backup_limits: BackupLimits,
    ) -> io::Result<Worker> {
        let child = command
            .env_remove(crate::systemd::NOTIFY_SOCKET_ENV)
            // Ctrl-C must reach only the agent, which stops a worker in order by closing its stdin.
            .process_group(0)
            .spawn()?;
        let group = self.create_cgroup(child.id().unwrap_or_default(), backup_limits);
        Ok(Worker { child, group })
    }

    /// Moves the process into a new cgroup. Without cgroups it runs unlimited, like everything else on such a host.
    fn create_cgroup(&self, pid: u32, backup_limits: BackupLimits) -> Option<ControlGroup> {
        let cpu_millicores = backup_limits.cpu.map(|cpu| cpu.0);
        let limits = Limits {
            cpu_millicores,
            cpu_request: Some(weights::BACKGROUND_REQUEST),
            memory_limit: Some(WORKER_MEMORY),
            pids: Some(WORKER_PIDS),
            ..Limits::default()
        };
        let group = self
            .cgroups
            .as_ref()?
            .create(&format!("backup.{pid}"), &limits);
        let group = group.inspect_err(|error| tracing::warn!(%error, "the backup worker is running without resource limits")).ok()?;
        if !backup_limits.io.is_unlimited() {
            let limited = Disk::from_path(&self.volumes_dir).and_then(|disk| {
                group
                    .limit_io(&disk, &backup_limits.io)
                    .map_err(|error| error_chain(&error))
            });
            if let Err(why) = limited {
                tracing::warn!(why, "the backup worker is running without disk I/O limits");
            }
        }
        for file in group.procs_files() {
            if let Err(error) = fs::write(&file, pid.to_string()) {
                tracing::warn!(file = %file.display(), %error, "failed to add the backup worker to its cgroup");
            }
        }
        Some(group)
    }
}

impl Worker {
    /// Kills the worker and all its children, and removes its cgroup.
    pub(super) async fn kill(mut self) {
        let _ = self.child.start_kill(); // it may have exited already
        let _ = self.child.wait().await;
        let Some(group) = self.group else { return };
        let removed = tokio::task::spawn_blocking(move || {
            group.kill_all();
            group.delete()
        });
        if let Ok(Err(error)) = removed.await {
            tracing::warn!(%error, "failed to remove the backup worker's cgroup");
        }
    }
}
