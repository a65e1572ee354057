//! The leader task that sends rehearsals to agents, and commits their reports.
//!
//! [`optimus_core::deployments::rehearsal`] makes the decisions. The request has the deployment's ID, so a new leader
//! follows a rehearsal that is in progress.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backup::{
    BackupEvent, BackupOperation, BackupRequest, BackupTaskOutput, RecordedRequest,
    RehearsalParams, RehearsedRelease,
};
use optimus_common::model::rehearsal::RehearsalReport;
use optimus_common::protocol::LogRequest;
use optimus_common::routing::access_log_id;
use optimus_common::{DeploymentId, NodeId, RunId, WorkloadKey};
use optimus_core::deployments::rehearsal::{self, RehearsalPlan, RehearsalRefusal};
use optimus_core::ingress::is_ingress_node;
use optimus_core::state::{Command, Deployment, DeploymentStep, Plan, Release, State};
use optimus_log_text::access;
use tokio::task::{JoinError, JoinSet};

use super::backups::{BackupKeys, RepositoryLocation, wait_for_result};
use super::driver::{LeaderTask, NextPass, Wake};
use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::store::Store;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of failed requests to the agent, which may be restarting.
const ATTEMPTS_MAX: u32 = 60;
/// Number of recent access log lines that are read from each ingress node, and the time allowed for that.
const LOG_LINES: u32 = 5000;
const LOG_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of ingress nodes whose log is read.
const LOG_NODES_MAX: usize = 3;
/// Maximum number of requests that are repeated.
const REQUESTS_MAX: usize = 20;
/// Such files say nothing about the database, and would crowd out the pages.
const STATIC_EXTENSIONS: &str =
    "avif css gif ico jpeg jpg js map mjs png svg ttf txt webmanifest webp woff woff2";

pub struct RehearsalTask {
    rehearser: Rehearser,
    jobs: JoinSet<DeploymentId>,
    followed: BTreeSet<DeploymentId>,
}

#[derive(Clone)]
struct Rehearser {
    agents: Arc<dyn AgentCalls>,
    keys: BackupKeys,
}

impl RehearsalTask {
    pub fn new(agents: Arc<dyn AgentCalls>, keys: BackupKeys) -> Self {
        RehearsalTask {
            rehearser: Rehearser { agents, keys },
            jobs: JoinSet::new(),
            followed: BTreeSet::new(),
        }
    }
}

impl LeaderTask for RehearsalTask {
    const NAME: &'static str = "rehearsals";
    const WAKE: Wake = Wake::StateChange {
        coalesce: Duration::from_millis(200),
    };
    const PERIOD: Duration = Duration::from_secs(5);
    type Job = DeploymentId;

    async fn pass(&mut self, store: &Store) -> NextPass {
        for held in rehearsal::due(&store.state()) {
            if self.followed.insert(held.id) {
                self.jobs
                    .spawn(self.rehearser.clone().follow(store.clone(), held.clone()));
            }
        }
        NextPass::within(Self::PERIOD)
    }

    fn reset(&mut self) {
        self.jobs.abort_all(); // the agents keep working
        self.followed.clear();
    }

    fn jobs(&mut self) -> Option<&mut JoinSet<Self::Job>> {
        Some(&mut self.jobs)
    }

    async fn on_job_end(&mut self, store: &Store, ended: Result<Self::Job, JoinError>) {
        match ended {
            Ok(id) => drop(self.followed.remove(&id)),
            Err(error) if error.is_panic() => {
                tracing::error!(%error, "the task of a rehearsal panicked");
                self.reset();
                store.env.clock.sleep(RETRY_INTERVAL).await;
            }
            Err(_) => {}
        }
    }
}

impl Rehearser {
    /// Commits the report of a deployment's rehearsal. If the deployment ends first, the agent is told to stop.
    async fn follow(self, store: Store, held: Arc<Deployment>) -> DeploymentId {
        let id = held.id;
        let is_due = || {
            let state = store.state();
            (state.deployments.get(&id)).is_some_and(|row| rehearsal::is_due(&state, row))
        };
        let ended = async {
            while is_due() {
                store.env.clock.sleep(RETRY_INTERVAL).await;
            }
        };
        let mut sent = None;
        let report = tokio::select! {
            report = self.rehearse(&store, &held, &mut sent) => Some(report),
            () = ended => None,
        };
        if let Some(report) = report.map(Arc::new) {
            let deployments = vec![DeploymentStep::Rehearsed { id, report }];
            let command = Command::Plan(Plan {
                deployments,
                ..Plan::default()
            });
            while is_due() && store.propose_as_leader(command.clone()).await.is_err() {
                store.env.clock.sleep(RETRY_INTERVAL).await;
            }
        }
        // This changes nothing if the agent has finished.
        if let Some((node, request)) = sent {
            let request = BackupRequest {
                cancelled: true,
                ..request
            };
            let _ = wait_for_result(&*self.agents, node, request).await; // an unreachable agent stops at its timeouts
        }
        id
    }

    async fn rehearse(
        &self,
        store: &Store,
        held: &Deployment,
        sent: &mut Option<(NodeId, BackupRequest)>,
    ) -> RehearsalReport {
        while awaits_first_backup(store, held) {
            store.env.clock.sleep(RETRY_INTERVAL).await;
        }
        let requests = self.frequent_requests(store, &held.key).await;
        let state = store.state();
        let plan = match rehearsal::plan(&state, held, store.env.clock.now()) {
            Ok(plan) => plan,
            Err(refusal) => return RehearsalReport::not_run(refusal),
        };
        let (node, request) = match self.request(&state, held, &plan, requests) {
            Ok(request) => sent.insert((plan.node, request)),
            Err(why) => return RehearsalReport::not_run(why),
        };
        let data_at = Some(plan.until.unwrap_or(plan.point.at));
        let mut attempts = 0;
        loop {
            attempts += 1;
            return match wait_for_result(&*self.agents, *node, request.clone()).await {
                Ok(BackupEvent::Done(BackupTaskOutput::Rehearsed(report))) => {
                    RehearsalReport { data_at, ..*report }
                }
                Ok(BackupEvent::Failed(failure)) => RehearsalReport::not_run(failure.message),
                Ok(_) => RehearsalReport::not_run("the agent returned no report"),
                Err(error)
                    if attempts >= ATTEMPTS_MAX || matches!(error, AgentCallError::Refused(_)) =>
                {
                    RehearsalReport::not_run(error)
                }
                Err(_) => {
                    store.env.clock.sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
        }
    }

    fn request(
        &self,
        state: &State,
        held: &Deployment,
        plan: &RehearsalPlan<'_>,
        requests: Vec<RecordedRequest>,
    ) -> Result<BackupRequest, String> {
        let with_secrets = |release: &Release| {
            let spec = optimus_core::reconciler::agent_spec(state, release, &|key, version| {
                self.keys.0.open(state, key, version).ok()
            });
            let spec =
                spec.ok_or_else(|| format!("the secrets of {} cannot be decrypted", release.key))?;
            Ok::<_, String>(RehearsedRelease {
                number: release.number,
                spec: Arc::unwrap_or_clone(spec),
            })
        };
        let params = RehearsalParams {
            snapshot: plan.point.snapshot.clone(),
            bytes: plan.point.bytes,
            until: plan.until,
            database: with_secrets(plan.database)?,
            service: held.key.workload.clone(),
            new: with_secrets(plan.new)?,
            current: plan
                .current
                .map(|release| with_secrets(release))
                .transpose()?,
            requests,
        };
        let location = RepositoryLocation {
            node: plan.node,
            to: plan.point.to.as_ref(),
        };
        let operation = BackupOperation::Rehearse(Box::new(params));
        self.keys.build_request(
            state,
            &plan.database.key,
            RunId(held.id.0),
            0,
            location,
            operation,
        )
    }

    /// Reads the access log. A node that does not respond only leaves fewer paths, and the report says how many.
    async fn frequent_requests(&self, store: &Store, key: &WorkloadKey) -> Vec<RecordedRequest> {
        let state = store.state();
        let nodes = state
            .nodes
            .values()
            .filter(|node| node.up && node.facts.proxy.is_some() && is_ingress_node(&state, node));
        let mut lines = Vec::new();
        let mut logs = 0;
        for node in nodes.map(|node| node.id).collect::<Vec<_>>() {
            let request = LogRequest {
                alloc: access_log_id(key),
                // The log of a deleted service of this name outlives it.
                since: state.workload(key).map(|row| row.created_at),
                tail: Some(LOG_LINES),
                follow: false,
                grep: None,
            };
            let before = lines.len();
            let read = async {
                let mut chunks = self.agents.logs(node, request).await.ok()?;
                loop {
                    lines.extend(chunks.recv().await?.lines.into_iter().map(|line| line.text));
                }
            };
            let _: Result<Option<()>, _> = tokio::time::timeout(LOG_TIMEOUT, read).await;
            logs += usize::from(lines.len() > before);
            if logs == LOG_NODES_MAX {
                break;
            }
        }
        select_requests(&lines)
    }
}

/// A database gets its first backup soon after it starts.
fn awaits_first_backup(store: &Store, held: &Deployment) -> bool {
    let state = store.state();
    match rehearsal::plan(&state, held, store.env.clock.now()) {
        Err(RehearsalRefusal::NoBackup(key)) => {
            (state.backups.get(&key)).is_some_and(|row| row.live().next().is_some())
        }
        _ => false,
    }
}

/// Returns the most frequent successful GET requests. Of paths that differ only in their IDs, it takes the newest.
fn select_requests(lines: &[String]) -> Vec<RecordedRequest> {
    let mut routes: BTreeMap<String, (usize, access::Request<'_>)> = BTreeMap::new();
    for request in lines.iter().filter_map(|line| access::parse(line)) {
        let extension = request
            .path
            .rsplit_once('.')
            .map(|(_, extension)| extension);
        let is_static = STATIC_EXTENSIONS
            .split(' ')
            .any(|known| Some(known) == extension);
        let has_succeeded = request.replica.is_some() && matches!(request.status, 200..300 | 304);
        if request.method != "GET"
            || !has_succeeded
            || is_static
            || request.path.starts_with("/optimus-deploy/")
        {
            continue;
        }
        let is_id = |part: &str| part.contains(|c: char| c.is_ascii_digit());
        let parts: Vec<&str> = request
            .path
            .split('/')
            .map(|part| if is_id(part) { "*" } else { part })
            .collect();
        let route = routes.entry(parts.join("/")).or_insert((0, request));
        *route = (route.0 + 1, request);
    }
    let mut routes: Vec<_> = routes.into_values().collect();
    routes.sort_by_key(|(count, _)| Reverse(*count));
    (routes.into_iter().take(REQUESTS_MAX))
        .map(|(_, request)| RecordedRequest {
            host: request.host.to_owned(),
            path: request.path.to_owned(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_the_frequent_pages_that_succeeded() {
        let lines = [
            "GET shop.test/ 200 1ms web-0",
            "GET shop.test/orders/1 200 1ms web-0",
            "GET shop.test/orders/2 200 1ms web-0",
            "GET shop.test/orders/3 404 1ms web-0",
            "GET shop.test/app.css 200 1ms web-0",
            "GET shop.test/admin 302 1ms web-0",
            "GET shop.test/maintenance 200 1ms -",
            "POST shop.test/cart 200 1ms web-0",
        ];
        let selected = select_requests(&lines.map(|line| format!("203.0.113.7 {line}")));
        let paths: Vec<&str> = selected
            .iter()
            .map(|request| request.path.as_str())
            .collect();
        assert_eq!(paths, ["/orders/2", "/"]);
    }
}
