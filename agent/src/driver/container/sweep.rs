//! Container removal: for one attempt, for leftovers of previous agents, and retries after the engine was unavailable.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bollard::query_parameters::{ListContainersOptionsBuilder, RemoveContainerOptionsBuilder};
use optimus_common::AllocId;

use super::create::OWNER_LABEL;
use super::engine::{CALL_TIMEOUT, EngineError};
use super::record::container_name;
use super::run::run_blocking;
use super::{Shared, cgroup_owner};
use crate::data_dir::alloc_dir;
use crate::driver::process::limits;
use crate::logs::segments;

/// Interval between retries of pending removals.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// How long an abandoned create request may still produce a container.
const LATE_CREATE_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of pending removals. The sweep at the next agent start finds any others.
const LEFTOVERS_MAX: usize = 10_000;
/// Maximum cgroup depth removed: owner, attempt, container, and any cgroups the container created.
const DEPTH_MAX: u32 = 8;

/// Status (Forbidden) for a container of another owner. Not 409, which engines return when busy and which is retried.
const NOT_OURS: u16 = 403;

/// Removals that are pending until the engine is available.
#[derive(Default)]
pub(super) struct Leftovers {
    /// Containers that this agent created, or found running. Sweeps skip them.
    pub known: BTreeSet<String>,
    /// Containers whose create request has not been answered.
    pending_creates: BTreeSet<String>,
    /// Pending removals by container name, with the monotonic time they were queued.
    remove: BTreeMap<String, Duration>,
    sweep: Option<PendingSweep>,
}

/// The sweep for containers of previous agents.
struct PendingSweep {
    keep: BTreeSet<AllocId>,
    /// Monotonic time until which a request of the previous agent may still produce a container.
    repeat_until: Duration,
}

impl Leftovers {
    /// Records that a create request was sent.
    pub fn create_sent(&mut self, name: &str) {
        self.remove.remove(name); // cancel the removal of an earlier container with this name
        self.pending_creates.insert(name.to_owned());
    }

    /// Records that the engine answered a create request, with success or failure.
    pub fn create_answered(&mut self, name: &str) {
        self.pending_creates.remove(name);
    }

    /// Records that no container has this name. If a create request is unanswered the container may still appear, so a
    /// removal is queued.
    fn removed(&mut self, name: &str, now: Duration) {
        self.known.remove(name);
        if self.pending_creates.remove(name) {
            self.remove_later(name, now);
        }
    }

    fn remove_later(&mut self, name: &str, now: Duration) {
        self.known.remove(name);
        self.pending_creates.remove(name);
        if self.remove.len() < LEFTOVERS_MAX {
            self.remove.insert(name.to_owned(), now);
        }
    }
}

impl Shared {
    /// Force-removes a container by name. A missing container is not an error, and one without this agent's label is
    /// not touched.
    pub(super) async fn remove(&self, name: &str) -> Result<(), EngineError> {
        match self.inspect(name).await {
            Ok(found) if self.is_ours(&found) => {}
            Ok(_) => {
                return Err(EngineError::Refused {
                    status: NOT_OURS,
                    message: format!("container {name} is not managed by this agent"),
                });
            }
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) => return Err(error),
        }
        let name = name.to_owned();
        // Also remove its anonymous volumes, which nothing could refer to afterwards.
        let options = RemoveContainerOptionsBuilder::default()
            .force(true)
            .v(true)
            .build();
        let removed = self.engine.call(4 * CALL_TIMEOUT, |docker| async move {
            docker.remove_container(&name, Some(options)).await
        });
        match removed.await {
            Err(error) if error.is_not_found() => Ok(()),
            other => other,
        }
    }

    /// Removes everything of an attempt except its logs. Deferred if the engine is unavailable.
    pub(super) async fn remove_attempt(self: &Arc<Self>, alloc: AllocId, attempt: u32) {
        if let Some(watchdog) = self.recover_watchdog(alloc, attempt).await {
            watchdog.stop().await; // also kills the container, even if the engine is down
        }
        let name = container_name(alloc, attempt);
        let removed = self.remove(&name).await;
        let this = Arc::clone(self);
        let ended = run_blocking(move || {
            if let Some(group) = this.enforcer.group(alloc, attempt) {
                limits::destroy(&group);
            }
            remove_cgroup_dirs(&format!("{}/{alloc}.{attempt}", cgroup_owner(&this.config)));
            let uploads = this
                .run_dir(alloc, attempt)
                .join(super::mounts::UPLOADS_DIR);
            if let Some(error) = optimus_host::tree::remove(&uploads)
                .err()
                .filter(|_| uploads.exists())
            {
                tracing::warn!(%alloc, %error, "failed to delete a container's copy of the project files");
            }
            Ok(())
        });
        if let Err(error) = ended.await {
            tracing::error!(%alloc, %error, "failed to destroy a container's cgroup");
        }
        let now = self.env.clock.monotonic();
        match removed {
            Ok(()) => self.leftovers().removed(&name, now),
            Err(EngineError::Refused {
                status: NOT_OURS,
                message,
            }) => tracing::warn!(%alloc, message, "a container was not removed"),
            Err(error) => {
                tracing::warn!(%alloc, %error, "failed to remove a container; will retry later");
                self.leftovers().remove_later(&name, now);
            }
        }
    }

    /// Periodically retries pending removals.
    pub(super) async fn retry_removals(self: &Arc<Self>) {
        loop {
            tokio::select! {
                () = self.env.clock.sleep(RETRY_INTERVAL) => {}
                () = self.close.cancelled() => return,
            }
            if self.engine.connection().is_err() {
                continue;
            }
            let (names, sweep) = {
                let mut leftovers = self.leftovers();
                (leftovers.remove.clone(), leftovers.sweep.take())
            };
            for (name, since) in names {
                let removed = self.remove(&name).await.is_ok();
                let old = self.env.clock.monotonic().saturating_sub(since) > LATE_CREATE_WINDOW;
                if removed && old {
                    self.leftovers().remove.remove(&name);
                }
            }
            if let Some(sweep) = sweep {
                self.sweep(sweep).await;
            }
        }
    }

    /// Removes the containers that previous agents left, and keeps looking for them for [`LATE_CREATE_WINDOW`].
    pub(super) async fn begin_sweeps(&self, keep: BTreeSet<AllocId>) {
        let repeat_until = self.env.clock.monotonic() + LATE_CREATE_WINDOW;
        self.sweep(PendingSweep { keep, repeat_until }).await;
    }

    async fn sweep(&self, sweep: PendingSweep) {
        let is_last = self.env.clock.monotonic() >= sweep.repeat_until;
        match self.remove_leaked(&sweep.keep).await {
            Ok(()) if is_last => return,
            Err(error) if !error.is_unavailable() => {
                tracing::warn!(%error, "failed to look for leaked containers");
            }
            _ => {}
        }
        self.leftovers().sweep = Some(sweep);
    }

    /// Removes this agent's unknown containers, except for the newest attempt of each allocation in `keep`.
    async fn remove_leaked(&self, keep: &BTreeSet<AllocId>) -> Result<(), EngineError> {
        let names = self.list_owned().await?;
        let allocs_dir = self.config.allocs_dir.clone();
        let newest = |id: &AllocId| {
            let attempt = *segments::attempts(&alloc_dir(&allocs_dir, *id))
                .ok()?
                .last()?;
            Some(container_name(*id, attempt))
        };
        let names_to_keep: BTreeSet<String> = keep.iter().filter_map(newest).collect();
        for name in names {
            if names_to_keep.contains(&name) || self.leftovers().known.contains(&name) {
                continue;
            }
            match self.remove(&name).await {
                Ok(()) => tracing::warn!(container = name, "removed a leaked container"),
                Err(error) => {
                    tracing::warn!(container = name, %error, "failed to remove a leaked container; will retry later");
                    let now = self.env.clock.monotonic();
                    self.leftovers().remove_later(&name, now);
                }
            }
        }
        Ok(())
    }

    /// Kills and removes this agent's cgroups that have no allocation in `keep`. Runs before anything is started.
    pub(super) async fn sweep_groups(self: &Arc<Self>, keep: BTreeSet<AllocId>) {
        let this = Arc::clone(self);
        let swept = run_blocking(move || {
            this.enforcer.sweep(&this.config.allocs_dir, &keep);
            Ok(())
        });
        if let Err(error) = swept.await {
            tracing::error!(%error, "failed to look for leaked container cgroups");
        }
    }

    /// Lists the names of all containers with this agent's label.
    pub(super) async fn list_owned(&self) -> Result<Vec<String>, EngineError> {
        let filters = HashMap::from([(
            "label".to_owned(),
            vec![format!("{OWNER_LABEL}={}", self.owner)],
        )]);
        let options = ListContainersOptionsBuilder::default()
            .all(true)
            .filters(&filters)
            .build();
        let found = self
            .engine
            .call(CALL_TIMEOUT, |docker| async move {
                docker.list_containers(Some(options)).await
            })
            .await?;
        let names = found
            .into_iter()
            .filter_map(|c| Some(c.names?.first()?.trim_start_matches('/').to_owned()));
        Ok(names.collect())
    }

    pub(super) async fn remove_everything(&self) {
        match self.list_owned().await {
            Ok(names) => {
                for name in names {
                    if let Err(error) = self.remove(&name).await {
                        tracing::warn!(container = name, %error, "failed to remove a container");
                    }
                }
            }
            Err(error) if self.engine.expected() => {
                tracing::warn!(%error, "failed to look for containers to remove")
            }
            Err(_) => {} // this host has no engine
        }
    }
}

/// Removes a cgroup's directories and their children, which the engine's runtime created under controllers the agent
/// does not use (v1). The kernel only allows this for empty cgroups. Blocking.
pub(crate) fn remove_cgroup_dirs(group: &str) {
    let Ok(mounts) = fs::read_dir("/sys/fs/cgroup") else {
        return;
    };
    let group = Path::new(group.trim_start_matches('/'));
    if group.as_os_str().is_empty()
        || group
            .components()
            .any(|c| !matches!(c, std::path::Component::Normal(_)))
    {
        return;
    }
    for mount in mounts.filter_map(Result::ok) {
        remove_tree(&mount.path().join(group), DEPTH_MAX);
    }
}

/// Removes directories bottom-up. Their files are kernel control files and disappear with them.
fn remove_tree(dir: &Path, depth: u32) {
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    if depth > 0 {
        let children = entries
            .filter_map(Result::ok)
            .filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
        children.for_each(|e| remove_tree(&e.path(), depth - 1));
    }
    if let Err(error) = fs::remove_dir(dir) {
        tracing::debug!(dir = %dir.display(), %error, "failed to remove a container's cgroup directory");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_create_is_queued_for_removal() {
        let mut leftovers = Leftovers::default();
        let now = Duration::from_secs(7);
        leftovers.create_sent("late");
        leftovers.create_sent("made");
        leftovers.create_answered("made");
        leftovers.removed("late", now);
        leftovers.removed("made", now);
        assert_eq!(leftovers.remove, BTreeMap::from([("late".to_owned(), now)]));
        // A new container with the same name is requested.
        leftovers.create_sent("late");
        assert!(leftovers.remove.is_empty());
    }
}
