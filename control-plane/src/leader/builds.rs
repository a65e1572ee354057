//! The leader's build task: assigns builds to nodes and follows their progress.
//!
//! [`optimus_core::builds`] makes the decisions. The current leader repeats the request for a build in progress. The
//! agent identifies the build by its id, starts it only once and reports its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::model::builds::BuildPhase;
use optimus_common::protocol::{BaseImagePull, BuildJob, BuildRequest, BuildUpdate};
use optimus_common::secret::SecretValue;
use optimus_common::spec::PullPolicy;
use optimus_common::spec::build::{WithheldVariable, database_scheme};
use optimus_common::{BuildId, NodeId};
use optimus_core::state::{ApplyResult, Build, BuildStep, Command, Release, SecretKey, State};
use optimus_core::{build_caches, builds};
use tokio::task::{JoinError, JoinSet};

use super::driver::{LeaderTask, NextPass, Wake};
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::identity::SecretBox;
use crate::store::Store;

/// Maximum and minimum time between passes. Every state change triggers a pass.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause before retrying an agent that did not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Commits the build decisions and runs one job for each build in progress.
pub struct BuildTask {
    agents: Arc<dyn AgentCalls>,
    secrets: Arc<dyn SecretBox>,
    jobs: JoinSet<(BuildId, NodeId)>,
    /// The builds that a job is following.
    requested: BTreeSet<(BuildId, NodeId)>,
}

impl BuildTask {
    pub fn new(agents: Arc<dyn AgentCalls>, secrets: Arc<dyn SecretBox>) -> Self {
        BuildTask {
            agents,
            secrets,
            jobs: JoinSet::new(),
            requested: BTreeSet::new(),
        }
    }
}

impl LeaderTask for BuildTask {
    const NAME: &'static str = "builds";
    const WAKE: Wake = Wake::StateChange {
        coalesce: MIN_POLL_INTERVAL,
    };
    const PERIOD: Duration = MAX_POLL_INTERVAL;
    type Job = (BuildId, NodeId);

    async fn pass(&mut self, store: &Store) -> NextPass {
        let decision = builds::decide(&store.state(), store.env.clock.now());
        for (id, step) in decision.steps {
            if let Err(error) = store.propose_as_leader(Command::Build { id, step }).await {
                tracing::warn!(build = %id, %error, "failed to commit a build step");
            }
        }
        for (node, build) in decision.work {
            if self.requested.insert((build.id, node)) {
                self.jobs.spawn(drive_build(
                    store.clone(),
                    self.agents.clone(),
                    self.secrets.clone(),
                    node,
                    build,
                ));
            }
        }
        NextPass::by_deadline(
            decision.wake_at,
            store.env.clock.now(),
            MIN_POLL_INTERVAL,
            MAX_POLL_INTERVAL,
        )
    }

    fn reset(&mut self) {
        if !self.requested.is_empty() {
            self.jobs.abort_all(); // the agents keep building for a while, until the next leader takes over
            self.requested.clear();
        }
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<Self::Job>> {
        Some(&mut self.jobs)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<Self::Job, JoinError>) {
        match ended {
            Ok(ended) => drop(self.requested.remove(&ended)),
            Err(error) if error.is_panic() => {
                tracing::error!(%error, "build tracking task panicked");
                self.requested.clear(); // the failed job is unknown, so request all again; agents ignore duplicates
                store.env.clock.sleep(RETRY_INTERVAL).await;
            }
            Err(_) => {}
        }
    }
}

/// Follows a build until it ends or is no longer assigned to `node`, and commits everything the agent reports.
async fn drive_build(
    store: Store,
    agents: Arc<dyn AgentCalls>,
    secrets: Arc<dyn SecretBox>,
    node: NodeId,
    build: Arc<Build>,
) -> (BuildId, NodeId) {
    let id = build.id;
    let mut applied = store.applied();
    let unassigned = async {
        let is_assigned =
            |row: &Arc<Build>| row.node == Some(node) && row.phase == BuildPhase::Working;
        while store.state().builds.get(&id).is_some_and(is_assigned) {
            if applied.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    };
    tokio::select! {
        () = unassigned => {
            // An agent that misses this message stops automatically once no server requests the build.
            let _ = agents.build(node, BuildRequest::Stop(id)).await;
        }
        () = request_until_done(&store, &*agents, &*secrets, node, &build) => {}
    }
    (id, node)
}

async fn request_until_done(
    store: &Store,
    agents: &dyn AgentCalls,
    secrets: &dyn SecretBox,
    node: NodeId,
    build: &Build,
) {
    loop {
        let step = match stream_updates(store, agents, secrets, node, build).await {
            Ok(BuildUpdate::Done(product)) => builds::success_step(node, *product),
            Ok(BuildUpdate::Failed(failure)) => builds::failure_step(&store.state(), failure),
            Ok(BuildUpdate::NodeFailed(why)) | Err(AgentCallError::Refused(why)) => {
                BuildStep::Requeue { node, why }
            }
            Ok(BuildUpdate::Step(_)) | Err(_) => {
                store.env.clock.sleep(RETRY_INTERVAL).await;
                continue;
            }
        };
        match store
            .propose_as_leader(Command::Build { id: build.id, step })
            .await
        {
            Ok(ApplyResult::Refused(refusal)) => {
                tracing::info!(build = %build.id, %refusal, "the build result was rejected; retrying")
            }
            Ok(_) => return,
            Err(error) => {
                tracing::info!(build = %build.id, %error, "failed to commit the build result; retrying")
            }
        }
        store.env.clock.sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the releases that wait for a build.
fn waiting_releases<'s>(
    state: &'s State,
    build: &'s Build,
) -> impl Iterator<Item = &'s Arc<Release>> {
    build.wanted_by.iter().filter_map(move |key| {
        let held = state
            .held_deployment(state.workload(key)?)
            .filter(|held| held.build == Some(build.id))?;
        state.release(key, held.release)
    })
}

/// Returns the variables that the waiting releases have and their build lacks. Of a secret, the agent learns only the
/// name, and the scheme if it is a database URL.
fn withheld_variables(
    state: &State,
    secrets: &dyn SecretBox,
    build: &Build,
) -> BTreeMap<String, WithheldVariable> {
    let of_release = |release: &Arc<Release>| {
        release.spec.withheld_variables(&|name| {
            let (key, version) = state.secret_of(release, name)?;
            database_scheme(secrets.open(state, &key, version).ok()?.reveal())
        })
    };
    waiting_releases(state, build)
        .flat_map(of_release)
        .collect()
}

/// Returns the pull settings of the first workload that waits for a Dockerfile build. The secret is decrypted for each
/// request, so that it is never stored with the build.
fn base_image_pull(
    state: &State,
    secrets: &dyn SecretBox,
    build: &Build,
) -> Result<BaseImagePull, String> {
    let release = waiting_releases(state, build).next();
    let container = release
        .and_then(|release| release.spec.container())
        .filter(|_| build.plan.dockerfile.is_some());
    let (Some(release), Some(container)) = (release, container) else {
        return Ok(BaseImagePull::default());
    };
    let open = |name: &String| {
        let (key, version) = state
            .secret_of(release, name)
            .ok_or_else(|| format!("secret {name} in `container.auth_secret` is not set"))?;
        secrets
            .open(state, &key, version)
            .map_err(|error| format!("failed to decrypt secret {name}: {error}"))
    };
    let secret = container.auth_secret.as_ref().map(open).transpose()?;
    Ok(BaseImagePull {
        always: container.pull == PullPolicy::Always,
        auth: container.auth.clone(),
        secret,
    })
}

/// Decrypts the current values of the plan's secrets, from the environment of the build.
fn secret_values(
    state: &State,
    secrets: &dyn SecretBox,
    build: &Build,
) -> Result<BTreeMap<String, SecretValue>, String> {
    let mut values = BTreeMap::new();
    for name in &build.plan.secrets {
        let key = SecretKey::for_workload(&build.key, name);
        let version = state
            .secrets
            .get(&key)
            .and_then(|row| row.versions.last())
            .ok_or_else(|| format!("secret {name} in `build.secrets` was removed"))?;
        let value = secrets
            .open(state, &key, version)
            .map_err(|error| format!("failed to decrypt secret {name}: {error}"))?;
        values.insert(name.clone(), value);
    }
    Ok(values)
}

/// Requests the build and commits its progress. Returns the last update received before the stream ended.
async fn stream_updates(
    store: &Store,
    agents: &dyn AgentCalls,
    secrets: &dyn SecretBox,
    node: NodeId,
    build: &Build,
) -> Result<BuildUpdate, AgentCallError> {
    let Build {
        id,
        key,
        source,
        dir,
        plan,
        ..
    } = build;
    let servers = store
        .state()
        .servers
        .values()
        .flat_map(|server| [server.address.clone(), server.api.clone()])
        .collect();
    let mut plan = plan.for_node();
    // The commit is not part of the stored plan, so that a commit which changes no source reuses the build.
    if let Some(commit) = store.state().commit_of_build(build) {
        let name = optimus_common::commit::COMMIT_VARIABLE.to_owned();
        plan.env.insert(name, commit.to_owned());
    }
    let base_images =
        base_image_pull(&store.state(), secrets, build).map_err(AgentCallError::Refused)?;
    let job = BuildJob {
        id: *id,
        key: key.clone(),
        source: *source,
        dir: dir.clone(),
        plan,
        servers,
        base_images,
        kept_tools: store.state().kept_tools(build),
        stores_layers: true,
        caches: Some(build_caches::access(&store.state(), build)),
        withheld: withheld_variables(&store.state(), secrets, build),
        secrets: secret_values(&store.state(), secrets, build).map_err(AgentCallError::Refused)?,
    };
    let mut updates = agents
        .build(node, BuildRequest::Start(Box::new(job)))
        .await?;
    let mut last = BuildUpdate::Step(0);
    while let Some(update) = updates.recv().await {
        if let BuildUpdate::Step(step) = update
            && step > 0
        {
            // Nothing depends on progress updates, so a failed commit is not retried.
            if let Err(error) = store
                .propose_as_leader(Command::Build {
                    id: *id,
                    step: BuildStep::Progress { node, step },
                })
                .await
            {
                tracing::debug!(build = %id, %error, "failed to record build progress");
            }
        }
        last = update;
    }
    Ok(last)
}
