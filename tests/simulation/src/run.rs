//! A single run: bootstraps a cluster, injects faults, heals them and checks that everything converges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::join_token::Role;
use optimus_common::{ClusterId, NodeId, Timestamp, TokenId, WorkloadKey};
use optimus_core::state::{Alloc, ApplyResult, Command, Plan, State, Workload};
use optimus_core::state_compare::StateComparator;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::client::{Client, SERVER_TOKEN, follow_events, has_audit_log};
use crate::entropy::{Rng, seed_process};
use crate::faults::{Nemesis, leader, voters};
use crate::invariants::{Event, FinalState};
use crate::operator::run_router;
use crate::world::agents::{Host, call_server};
use crate::world::server::BOOTSTRAP_SERVER;
use crate::world::{World, part};

/// Timeout of each bootstrap step.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);
/// Duration of fault injection, in virtual time.
const FAULT_DURATION: Duration = Duration::from_secs(25);
/// Time within which the healed cluster must accept a write.
const WRITABLE_WITHIN: Duration = Duration::from_secs(20);
/// Time within which the cluster must converge. A disrupted rollout first has to fail at its deadline.
const SETTLED_WITHIN: Duration = Duration::from_secs(90);
/// Maximum length of a log once the cluster has converged.
const LOG_ENTRIES_MAX: u64 = 200;
const CLIENTS: u64 = 4;
const READERS: u64 = 2;

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    pub seed: u64,
    /// Hash of all trace lines; identical runs have identical hashes.
    pub hash: String,
    pub events: u64,
    pub virtual_ms: u64,
    /// Number of recorded client operations.
    pub operations: usize,
    /// Faults by kind.
    pub faults: BTreeMap<String, u64>,
    /// Counts of notable conditions that arose without being injected, by kind.
    pub reached: BTreeMap<String, u64>,
    pub violations: Vec<String>,
    /// The last lines of the trace.
    pub tail: Vec<String>,
}

impl Outcome {
    /// Returns the command that replays this run. `program` is the path of `simulate`.
    pub fn replay_command(&self, program: &str, planted: Option<&str>) -> String {
        let planted = planted
            .map(|name| format!(" --planted {name}"))
            .unwrap_or_default();
        format!("{program} seed {}{planted} --trace", self.seed)
    }
}

static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Records every panic as a violation, except those of the storage engine on a corrupt page, which the store turns into
/// an error.
fn watch_panics() {
    std::panic::set_hook(Box::new(|info| {
        let location = info
            .location()
            .map(|l| format!("{}:{}", l.file(), l.line()))
            .unwrap_or_default();
        if !location.contains("/redb-") {
            let text = info.to_string().replace('\n', " ");
            PANICS.lock().push(format!("panic: {text}"));
        }
    }));
}

/// Runs a seed in this process. Call it only once per process.
///
/// # Errors
/// Fails if the runtime cannot be created.
pub fn run(seed: u64, print: bool) -> std::io::Result<Outcome> {
    seed_process(seed);
    watch_panics();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()?;
    let outcome = runtime.block_on(simulate(seed, print));
    // The process is about to exit, so skip dropping every server, disk and state.
    std::mem::forget(runtime);
    Ok(outcome)
}

async fn simulate(seed: u64, print: bool) -> Outcome {
    let world = World::new(seed, print);
    let mut rng = Rng::new(seed, part::WORLD);
    if let Err(violation) = run_scenario(&world, &mut rng).await {
        world.log(format!("VIOLATION {violation}"));
        world.checks(|c| c.add(violation));
    }
    world.set_done();
    for panic in PANICS.lock().drain(..) {
        world.checks(|c| c.add(panic));
    }
    let named = |counts: BTreeMap<&str, u64>| -> BTreeMap<String, u64> {
        counts
            .into_iter()
            .map(|(kind, n)| (kind.to_owned(), n))
            .collect()
    };
    let faults = named(world.faults());
    let reached = named(world.reached());
    let mut violations = world.checks(|c| c.violations().to_vec());
    if faults.values().sum::<u64>() == 0 {
        violations.push("no fault was injected, so the run says nothing".to_owned());
    }
    let (hash, events) = world.trace.summary();
    let virtual_ms = world.now() / 1000;
    let operations = world.history().len();
    Outcome {
        seed,
        hash: format!("{hash:016x}"),
        events,
        virtual_ms,
        operations,
        faults,
        reached,
        violations,
        tail: world.trace.tail(),
    }
}

async fn run_scenario(world: &Arc<World>, rng: &mut Rng) -> Result<(), String> {
    bootstrap(world, rng).await?;
    let mut tasks = Vec::new();
    for number in 1..=CLIENTS {
        tasks.push(tokio::spawn(Client::new(world, number).run()));
    }
    for number in 1..=READERS {
        tokio::spawn(follow_events(
            world.clone(),
            number,
            Rng::new(world.seed, part::READERS + number),
        ));
    }
    tokio::spawn(run_router(
        world.clone(),
        Rng::new(world.seed, part::ROUTER),
    ));
    let rng = Rng::new(world.seed, part::FAULTS);
    let admin = Client::new(world, CLIENTS + 2);
    let nemesis = Nemesis {
        world: world.clone(),
        rng,
        admin,
        damaged: false,
        leaving: None,
    };
    nemesis.run(Instant::now() + FAULT_DURATION).await;
    heal(world);
    tokio::spawn(Client::new(world, CLIENTS + 1).run_cleanup());
    for task in tasks {
        let _ = task.await; // the panic hook reports a client's panic
    }
    let end = settle(world).await;
    world.observe(&Event::End(&end));
    Ok(())
}

/// Creates a cluster with its hosts and initial workloads. One server initialises it, and the others join.
async fn bootstrap(world: &Arc<World>, rng: &mut Rng) -> Result<(), String> {
    let id = |n: u128| uuid::Uuid::from_u128(n);
    world.start_server(BOOTSTRAP_SERVER);
    poll_until(BOOTSTRAP_TIMEOUT, async || leader(world))
        .await
        .ok_or("no cluster was founded")?;
    let mut client = Client::new(world, 0);
    set_up(
        &mut client,
        vec![Command::CreateCluster {
            id: ClusterId(id(1)),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        }],
    )
    .await?;
    let upgraded = poll_until(BOOTSTRAP_TIMEOUT, async || {
        world.newest(has_audit_log).filter(|enabled| *enabled)
    });
    upgraded
        .await
        .ok_or("the founder did not announce itself, or the version was not raised")?;

    let forever = Timestamp(u64::MAX / 2);
    let token = |id, role| Command::CreateToken {
        id,
        secret_hash: vec![],
        expires_at: forever,
        uses: 100,
        role,
    };
    let count = *rng.pick(&[1, 3, 3, 3, 5]).unwrap_or(&3);
    let mut commands = vec![
        token(SERVER_TOKEN, Role::Server),
        token(TokenId(id(2)), Role::Agent),
    ];
    commands.extend((1..count).map(|_| client.join()));
    set_up(&mut client, commands).await?;
    world.start_admitted();
    let joined = poll_until(BOOTSTRAP_TIMEOUT, async || {
        voters(world).filter(|voters| voters.len() == count)
    });
    joined.await.ok_or("not every server was given a vote")?;

    let mut commands = Vec::new();
    for number in 0..rng.range(2..7) {
        let host = Host::new(world, number, Rng::new(world.seed, part::HOSTS + number));
        commands.push(Command::AdmitNode {
            token: TokenId(id(2)),
            node: host.node,
            name: host.name.clone(),
            key_fingerprint: vec![],
            certificate_expires_at: forever,
        });
        world.add_host(host);
    }
    set_up(&mut client, commands).await?;
    for host in world.hosts() {
        tokio::spawn(host.run(world.clone()));
    }
    client.deploy_initial(BOOTSTRAP_TIMEOUT).await?;
    client.deploy_operated(BOOTSTRAP_TIMEOUT).await
}

async fn set_up(client: &mut Client, commands: Vec<Command>) -> Result<(), String> {
    for command in commands {
        let response = client
            .send(command, BOOTSTRAP_TIMEOUT)
            .await
            .ok_or("the cluster could not be set up")?;
        if let ApplyResult::Refused(refusal) = response {
            return Err(format!("the set-up was refused: {refusal}"));
        }
    }
    Ok(())
}

/// Ends all faults and starts the servers that are down.
fn heal(world: &Arc<World>) {
    world.set_healed();
    world.net.heal();
    world.log("healed");
    for server in world.servers() {
        server.disk.set_capacity(None);
        server.clock.set_offset(0);
        if let Some(hooks) = server.hooks() {
            hooks.pause(false);
        }
        if !server.has_refused_to_start() {
            server.start(world);
        }
    }
    for host in world.hosts() {
        host.cut_off(false);
    }
}

/// Waits for the cluster to converge, and returns its final state with anything that did not.
async fn settle(world: &Arc<World>) -> FinalState {
    let mut end = FinalState::default();
    let written = poll_until(WRITABLE_WITHIN, async || {
        sync_servers(world);
        // Commit an empty plan to test that the log accepts writes.
        let empty_plan = Command::Plan(Plan::default());
        let leader = leader(world)?;
        let proposal = call_server(world, &leader, Duration::from_secs(3), |p| async move {
            p.store.propose_as_leader(empty_plan).await.is_ok()
        });
        proposal.await.filter(|ok| *ok)
    });
    end.writable = written.await.is_some();
    let mut comparers = BTreeMap::new();
    let mut why = None;
    let log_entries = |server: u64| world.checks(|c| c.model.server(server).log.len() as u64);
    let settled = poll_until(SETTLED_WITHIN, async || {
        sync_servers(world);
        why = unsettled(world, &mut comparers);
        // A server whose disk was full retries its snapshot only every few seconds.
        let is_compacted = world
            .servers()
            .iter()
            .all(|server| log_entries(server.id) <= LOG_ENTRIES_MAX);
        (why.is_none() && is_compacted).then_some(())
    });
    settled.await;
    end.unsettled = why.map(|why| why());
    for server in world.servers() {
        if let Some(process) = server.process() {
            end.states
                .insert(server.id, State::clone(&process.store.state()));
        }
        let files =
            optimus_common::disk::Disk::list(&server.disk).map_or(0, |names| names.len() as u64);
        world.observe(&Event::Size {
            what: "files",
            server: server.id,
            size: files,
            bound: 6,
        });
        world.observe(&Event::Size {
            what: "log entries",
            server: server.id,
            size: log_entries(server.id),
            bound: LOG_ENTRIES_MAX,
        });
    }
    end.processes = world
        .hosts()
        .iter()
        .flat_map(|h| {
            h.running()
                .into_iter()
                .map(|id| (h.node, id))
                .collect::<Vec<_>>()
        })
        .collect();
    end.history = world.history();
    end
}

/// Restarts servers that are down, since delayed faults may still strike, and shuts down those that are not members.
fn sync_servers(world: &Arc<World>) {
    let servers = world.start_admitted();
    for server in world.servers() {
        if !servers.contains(&server.id) {
            server.retire(world, "is switched off");
        } else if !server.has_refused_to_start() {
            server.start(world);
        }
    }
}

/// A lazily built explanation. Most are never needed, because the condition resolves a moment later.
type LazyReason = Box<dyn FnOnce() -> String>;

/// Returns the first thing that has not converged. `comparers` keeps each server's comparison with the first server
/// between calls.
fn unsettled(
    world: &Arc<World>,
    comparers: &mut BTreeMap<u64, StateComparator>,
) -> Option<LazyReason> {
    let reason =
        |description: String| -> Option<LazyReason> { Some(Box::new(move || description)) };
    let mut states: Vec<(u64, Arc<State>)> = Vec::new();
    for server in world.servers() {
        match server.process() {
            Some(process) => states.push((server.id, process.store.state())),
            None => return reason(format!("server {} is down", server.id)),
        }
    }
    let (first, state) = states.first()?.clone();
    let differs = |(id, other_state): &&(u64, Arc<State>)| {
        !comparers
            .entry(*id)
            .or_default()
            .are_equal(other_state, &state)
    };
    if let Some((other, other_state)) = states[1..].iter().find(differs) {
        return reason(format!(
            "server {first} is at {}, server {other} at {}",
            state.index, other_state.index
        ));
    }
    if let Some(description) = states
        .iter()
        .find_map(|(id, state)| world.checks(|c| c.model.pending_membership_change(*id, state)))
    {
        return reason(description);
    }
    let now = world.wall_time();
    let deployment = state
        .deployments
        .values()
        .find(|d| !d.phase.is_final())
        .cloned();
    if let Some(deployment) = deployment {
        return Some(Box::new(move || {
            let why = state
                .workload(&deployment.key)
                .map(|w| optimus_insight::view::explain_workload(&state, w, now));
            let why = why
                .map(|w| {
                    format!(
                        "{}; {:?}; failures {:?}",
                        w.summary, w.evidence, state.failures
                    )
                })
                .unwrap_or_default();
            format!(
                "deployment of {} release {} is {:?}: {why}",
                deployment.key, deployment.release, deployment.phase
            )
        }));
    }
    if let Some(run) = state.runs.values().find(|run| !run.phase.is_final()) {
        return reason(format!(
            "run {} of {} is {:?}: {:?}",
            run.number,
            run.job,
            run.phase,
            describe_allocs(&state, &run.job)
        ));
    }
    for workload in state
        .workloads
        .values()
        .filter(|w| !is_blocked_by_release_command(&state, w))
    {
        let workload_view = optimus_insight::view::workload(&state, workload, now);
        // There must be no replicas beyond the desired number either.
        let wanted = workload_view.replicas_desired;
        let ready = state
            .allocs_of(&workload.key)
            .filter(|a| a.run && a.is_ready())
            .count() as u32;
        if (workload_view.replicas_ready, ready) != (wanted, wanted) {
            let state = state.clone();
            let workload = workload.clone();
            return Some(Box::new(move || {
                let replicas = describe_allocs(&state, &workload.key);
                let explained =
                    optimus_insight::view::explain_workload(&state, &workload, now).summary;
                format!(
                    "{} has {ready} of {wanted} copies ready: {explained}; {replicas:?}",
                    workload.key
                )
            }));
        }
    }
    let wanted: BTreeSet<(NodeId, _)> = state
        .allocs
        .values()
        .filter(|a| a.run)
        .map(|a| (a.node, a.id))
        .collect();
    let running: BTreeSet<(NodeId, _)> = world
        .hosts()
        .iter()
        .flat_map(|h| {
            h.running()
                .into_iter()
                .map(|id| (h.node, id))
                .collect::<Vec<_>>()
        })
        .collect();
    let (node, id) = wanted.symmetric_difference(&running).next()?;
    let row = state.allocs.get(id);
    let description = row.map_or_else(
        || "no copy of the state".to_owned(),
        |a| format!("{} of release {}", a.name(), a.release),
    );
    let status = row
        .and_then(|a| a.status.as_ref())
        .map(|s| (s.phase, &s.reason));
    let runs = running.contains(&(*node, *id));
    reason(format!(
        "{description} ({id}) on {node}: {status:?}, {}",
        if runs {
            "runs and should not"
        } else {
            "does not run and should"
        }
    ))
}

/// Returns whether the workload has nothing to run: its release command failed or was cancelled, and no release has
/// ever run.
fn is_blocked_by_release_command(state: &State, workload: &Workload) -> bool {
    let newest = workload
        .deployment
        .and_then(|id| state.deployments.get(&id));
    let has_step = state
        .release(&workload.key, workload.release)
        .is_some_and(|r| r.spec.update.release.is_some());
    workload.stable.is_none()
        && has_step
        && newest.is_some_and(|d| d.phase.is_final() && !d.prepared)
}

fn describe_allocs(state: &State, key: &WorkloadKey) -> Vec<String> {
    let describe = |a: &Alloc| {
        let up = state.nodes.get(&a.node).is_some_and(|n| n.up);
        let Alloc {
            release, node, run, ..
        } = a;
        format!(
            "{} of release {release} on {node} (up {up}) run {run} {:?} ready {}",
            a.name(),
            a.phase(),
            a.is_ready()
        )
    };
    state.allocs_of(key).map(|a| describe(a)).collect()
}

/// Retries `work` until it returns a value or `limit` of virtual time has passed.
async fn poll_until<T>(limit: Duration, mut work: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + limit;
    loop {
        if let Some(found) = work().await {
            return Some(found);
        }
        if Instant::now() >= deadline {
            return None;
        }
        sleep(Duration::from_millis(50)).await;
    }
}
