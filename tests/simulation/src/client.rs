//! Simulated clients that deploy, scale, restart and read through any server, and retry with the same request ID.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::ids::RequestId;
use optimus_common::spec::*;
use optimus_common::{Bytes, DeploymentId, Millicores, Name, Span, TokenId, WorkloadKey};
use optimus_control_plane::store::AuditContext;
use optimus_core::state::{
    Actor, ApplyResult, Command, DeployItem, Feature, SecretKey, State, WrappedDataKey,
};
use tokio::time::{Instant, sleep, timeout};

use crate::entropy::Rng;
use crate::history::Op;
use crate::invariants::Event;
use crate::world::agents::call_server;
use crate::world::server::facts;
use crate::world::{World, part};

/// Workloads that run replicas.
pub const WORKLOADS: [&str; 3] = ["api", "db", "web"];
/// Workloads without replicas, used as registers. The value is an environment variable of the newest release.
pub const REGISTERS: [&str; 3] = ["reg-a", "reg-b", "reg-c"];
/// Initial number of replicas per workload.
pub const INITIAL_REPLICAS: u32 = 2;
/// Join token for servers.
pub const SERVER_TOKEN: TokenId = TokenId(uuid::Uuid::from_u128(3));
/// Environment variable in which a release stores its register value.
const VALUE: &str = "VALUE";
/// Total time a client retries one request.
pub const RETRY_BUDGET: Duration = Duration::from_secs(8);
/// Timeout of a single attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2500);

/// Returns the key of a simulated workload.
pub fn key(workload: &str) -> WorkloadKey {
    let name = |text: &str| Name::new(text).expect("the simulator's names are DNS labels");
    WorkloadKey {
        project: name("sim"),
        environment: name("dev"),
        workload: name(workload),
    }
}

/// Returns the name of a workload's secret.
fn secret_name(workload: &str) -> String {
    format!("KEY_OF_{workload}")
}

/// Returns whether the cluster version in `state` supports the audit log.
pub fn has_audit_log(state: &State) -> bool {
    state.cluster_version() >= Feature::Audit.level()
}

/// Builds a spec that carries `value`. Registers have no replicas. `db` has a fixed port, so its old replica must stop
/// first. `web` allows no unavailable replicas.
pub fn spec(workload: &str, value: u64, replicas: Option<u32>) -> WorkloadSpec {
    let register = REGISTERS.contains(&workload);
    let name = || Name::new("http").expect("a DNS label");
    let ports = match workload {
        "db" => vec![Port {
            name: name(),
            fixed: Some(5432),
        }],
        _ if register => vec![],
        _ => vec![Port {
            name: name(),
            fixed: None,
        }],
    };
    WorkloadSpec {
        kind: Kind::Service,
        driver: Driver::Process,
        run: CommandLine::Argv(vec!["app".into()]),
        artifact: None,
        dir: None,
        env: BTreeMap::from([(VALUE.to_owned(), value.to_string())]),
        user: None,
        replicas: if register { Some(0) } else { replicas },
        ports,
        resources: Resources {
            cpu: Millicores(300),
            cpu_request: None,
            memory_request: Bytes::mib(150),
            memory_limit: Bytes::mib(200),
            pids: 100,
            io: Default::default(),
        },
        health: Health {
            readiness: None,
            liveness: None,
        },
        restart: Restart {
            delay: Span::millis(200),
            delay_max: Span::secs(2),
            reset_after: Span::secs(5),
            when: Default::default(),
        },
        stop: Stop {
            signal: "TERM".into(),
            grace: Span::secs(2),
        },
        update: UpdatePolicy {
            deadline: Span::secs(10),
            max_unavailable: (workload == "web").then_some(CountOrPercent::Count(0)),
            ..UpdatePolicy::default()
        },
        logs: Logs {
            size: Bytes::mib(1),
            age: None,
            mask: true,
        },
        secrets: if WORKLOADS.contains(&workload) {
            vec![secret_name(workload)]
        } else {
            vec![]
        },
        secret_values: Default::default(),
        database: None,
        generated_secrets: Default::default(),
        bindings: Default::default(),
        runtime: Default::default(),
        labels: BTreeMap::new(),
        placement: Default::default(),
        schedule: None,
        timeout: None,
        disconnect: None,
        runs: None,
        build: None,
        backup: None,
        monitoring: Default::default(),
        autoscale: None,
        network: Default::default(),
    }
}

/// Returns the value of a register, or 0 before its first write.
fn register_value(state: &State, key: &WorkloadKey) -> u64 {
    let release = state
        .workload(key)
        .and_then(|w| state.release(key, w.newest));
    let value = release.and_then(|r| r.spec.env.get(VALUE).map(|v| v.to_string()));
    value.and_then(|v| v.parse().ok()).unwrap_or(0)
}

/// One client.
pub struct Client {
    pub world: Arc<World>,
    pub rng: Rng,
    pub number: u64,
    /// Number of values written so far, used to make each value unique.
    pub written: u64,
}

impl Client {
    pub fn new(world: &Arc<World>, number: u64) -> Self {
        Self {
            world: world.clone(),
            rng: Rng::new(world.seed, part::CLIENTS + number),
            number,
            written: 0,
        }
    }

    pub fn uuid(&mut self) -> uuid::Uuid {
        uuid::Uuid::from_u64_pair(self.rng.u64(), self.rng.u64())
    }

    fn deploy(&mut self, workload: &str, value: u64, replicas: Option<u32>) -> Command {
        let deployment = DeploymentId(self.uuid());
        Self::deploy_spec(workload, spec(workload, value, replicas), deployment)
    }

    pub fn deploy_spec(workload: &str, spec: WorkloadSpec, deployment: DeploymentId) -> Command {
        Command::Deploy {
            items: vec![DeployItem {
                key: key(workload),
                spec: Arc::new(spec),
                source: None,
                file: None,
                deployment,
                provenance: Default::default(),
            }],
        }
    }

    /// Builds a command that sets a new version of the secret of `workload`.
    fn set_secret(&mut self, workload: &str) -> Command {
        let name = secret_name(workload);
        let value = format!("{workload} {:x}", self.rng.u64());
        let data_key = WrappedDataKey {
            id: vec![1],
            key_sealed: vec![],
            root_key: vec![],
        };
        Command::SetSecret {
            key: SecretKey::for_workload(&key(workload), &name),
            sealed: value.into_bytes(),
            data_key,
        }
    }

    /// Builds the command that admits a new server.
    pub fn join(&mut self) -> Command {
        Command::AdmitServer {
            token: Some(SERVER_TOKEN),
            server: facts(),
            key_fingerprint: self.uuid().as_bytes().to_vec(),
        }
    }

    /// Retries a command until it gets a response or runs out of time. `None` means that the outcome is unknown.
    pub async fn send(&mut self, command: Command, time_limit: Duration) -> Option<ApplyResult> {
        let request = RequestId(self.uuid());
        let digest = request.0.as_bytes().to_vec();
        let deadline = Instant::now() + time_limit;
        let mut response = None;
        let mut server_index = self.rng.u64() as usize;
        while response.is_none() && Instant::now() < deadline {
            response = self
                .try_once(server_index, request, digest.clone(), command.clone())
                .await;
            server_index += 1;
            if response.is_none() {
                sleep(Duration::from_millis(self.rng.range(5..120))).await;
            }
        }
        let response = response?;
        self.world.observe(&Event::Acked {
            request,
            answer: &response,
        });
        // A client that missed the response retries, possibly much later.
        if self.rng.chance(15.0) {
            let server_index = self.rng.u64() as usize;
            if let Some(repeated) = self.try_once(server_index, request, digest, command).await {
                self.world.mark_reached("request repeated");
                self.world.observe(&Event::Acked {
                    request,
                    answer: &repeated,
                });
            }
        }
        Some(response)
    }

    async fn try_once(
        &mut self,
        server_index: usize,
        request: RequestId,
        digest: Vec<u8>,
        command: Command,
    ) -> Option<ApplyResult> {
        let servers = self.world.servers();
        let server = servers.get(server_index % servers.len().max(1))?.clone();
        let text = str::to_owned;
        let audit_context = Arc::new(AuditContext::new(Actor {
            principal: format!("user client-{}", self.number),
            by: None,
            address: text("192.0.2.1"),
            operation: text("simulate"),
            object: text("/v1"),
            request: request.0.to_string(),
            trace: None,
        }));
        // The real API proposes nothing until a quorum has confirmed its state. Here it is enough to reject servers
        // whose state predates the cluster's setup.
        let initialized = self.world.newest(has_audit_log) == Some(true);
        let call = call_server(
            &self.world,
            &server,
            ATTEMPT_TIMEOUT,
            move |process| async move {
                if initialized && !has_audit_log(&process.store.state()) {
                    return None;
                }
                let proposal = process.store.propose_idempotent(request, digest, command);
                // A server creates its cluster on behalf of no user.
                match initialized {
                    true => audit_context.scope(proposal).await,
                    false => proposal.await,
                }
                .ok()
            },
        );
        call.await.flatten()
    }

    /// Writes a register and records the operation in the history.
    async fn write(&mut self, register: String, value: u64, command: Command) {
        let called = self.world.now();
        let response = self.send(command, RETRY_BUDGET).await;
        if matches!(response, Some(ApplyResult::Refused(_))) {
            return; // no effect
        }
        let returned = response.map(|_| self.world.now());
        self.world.record(Op {
            key: register,
            write: true,
            value,
            called,
            returned,
        });
    }

    /// Reads all registers and replica counts through one server, linearizably.
    async fn read(&mut self) {
        let servers = self.world.servers();
        let Some(server) = self.rng.pick(&servers).cloned() else {
            return;
        };
        let called = self.world.now();
        let call = call_server(
            &self.world,
            &server,
            ATTEMPT_TIMEOUT,
            |process| async move {
                let read_state = process.store.read().await.ok();
                read_state.map(|state| {
                    let mut found: Vec<(String, u64)> = REGISTERS
                        .iter()
                        .map(|r| ((*r).to_owned(), register_value(&state, &key(r))))
                        .collect();
                    let replicas =
                        |w: &str| state.workload(&key(w)).map_or(0, |w| u64::from(w.replicas));
                    found.extend(
                        WORKLOADS
                            .iter()
                            .map(|w| (format!("{w} copies"), replicas(w))),
                    );
                    found
                })
            },
        );
        let Some(Some(found)) = call.await else {
            return;
        };
        let returned = self.world.now();
        for (key, value) in found {
            self.world.record(Op {
                key,
                write: false,
                value,
                called,
                returned: Some(returned),
            });
        }
    }

    /// Issues random operations until fault injection ends.
    pub async fn run(mut self) {
        while !self.world.is_healed() {
            sleep(Duration::from_millis(self.rng.range(1..200))).await;
            let workload = *self.rng.pick(&WORKLOADS).unwrap_or(&"web");
            match self.rng.range(0..100) {
                0..30 => {
                    self.written += 1;
                    let value = self.number * 100_000 + self.written;
                    let register = *self.rng.pick(&REGISTERS).unwrap_or(&"reg-a");
                    let command = self.deploy(register, value, None);
                    self.write(register.to_owned(), value, command).await;
                }
                30..38 => {
                    let value = self.rng.u64() % 1_000_000;
                    let command = self.deploy(workload, value, None);
                    self.send(command, RETRY_BUDGET).await;
                }
                38..46 => {
                    // A fixed port needs one host per replica, and there are at least two hosts.
                    let replicas = self.rng.range(1..if workload == "db" { 3 } else { 4 });
                    let deployment = DeploymentId(self.uuid());
                    let command = Command::Scale {
                        key: key(workload),
                        replicas: replicas as u32,
                        deployment,
                    };
                    self.write(format!("{workload} copies"), replicas, command)
                        .await;
                }
                46..49 => {
                    let command = Command::Restart {
                        key: key(workload),
                        deployment: DeploymentId(self.uuid()),
                    };
                    self.send(command, RETRY_BUDGET).await;
                }
                49..51 => {
                    self.send(Command::StopWorkload { key: key(workload) }, RETRY_BUDGET)
                        .await;
                }
                51..53 => {
                    let command = self.set_secret(workload);
                    self.send(command, RETRY_BUDGET).await;
                }
                53..66 => self.operate().await,
                _ => self.read().await,
            }
        }
    }

    /// Deploys every workload once and records the initial values.
    pub async fn deploy_initial(&mut self, time_limit: Duration) -> Result<(), String> {
        // Also set a secret that no node may receive.
        for owner in WORKLOADS.into_iter().chain(["nobody"]) {
            let command = self.set_secret(owner);
            self.send(command, time_limit)
                .await
                .ok_or_else(|| format!("the secret of {owner} could not be set"))?;
        }
        for workload in WORKLOADS {
            let called = self.world.now();
            let command = self.deploy(workload, 1, Some(INITIAL_REPLICAS));
            self.send(command, time_limit)
                .await
                .ok_or_else(|| format!("{workload} could not be deployed"))?;
            let returned = Some(self.world.now());
            self.world.record(Op {
                key: format!("{workload} copies"),
                write: true,
                value: u64::from(INITIAL_REPLICAS),
                called,
                returned,
            });
        }
        Ok(())
    }
}

/// Follows the event stream across servers, like a client that resumes on another server after a disconnect.
pub async fn follow_events(world: Arc<World>, reader: u64, mut rng: Rng) {
    let mut after = (0, 0);
    while !world.is_done() {
        sleep(Duration::from_millis(rng.range(50..600))).await;
        let servers = world.servers();
        let Some(server) = rng.pick(&servers).cloned() else {
            continue;
        };
        let from = after;
        let call = call_server(
            &world,
            &server,
            ATTEMPT_TIMEOUT,
            move |process| async move {
                let state = process.store.state();
                let window = (std::ops::Bound::Excluded(from), std::ops::Bound::Unbounded);
                let positions: Vec<(u64, u32)> = state
                    .events
                    .range(window)
                    .map(|(position, _)| *position)
                    .collect();
                (positions, state.index)
            },
        );
        if let Ok(Some((positions, upto))) = timeout(ATTEMPT_TIMEOUT, call).await {
            world.observe(&Event::Streamed {
                reader,
                after,
                places: &positions,
                upto,
            });
            after = positions.last().copied().unwrap_or(after);
        }
    }
}
