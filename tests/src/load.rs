//! Load generators for cluster tests: clients that read and write registers through all servers, and event stream
//! listeners.
//!
//! A register is a workload with zero replicas and one environment variable. A deploy writes it and a linearizable GET
//! reads it. A write is retried on any server with the same idempotency key until it is acknowledged or abandoned. An
//! abandoned write has an unknown outcome. [`linearizability`](crate::linearizability) checks the history, and
//! [`event_stream`](crate::event_stream) checks the events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::api_client::ApiClient;
use crate::event_stream::{Item, Position, Stream};
use crate::linearizability::{Op, OpKind, check};
use crate::rng::TestRng;

/// Timeout of one request. After it, the client tries another server. A write doubles it each time, because on a busy
/// host the retries would otherwise keep every attempt from finishing in time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Total time a write is retried before its outcome is recorded as unknown.
const WRITE_DEADLINE: Duration = Duration::from_secs(15);
/// Delay before retrying a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum pause between two operations of a client.
const PACE_MS: u64 = 10;
const PROJECT: &str = "chaos";

/// A set of running clients.
pub struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    clients: JoinSet<Vec<Op>>,
    api: ApiClient,
    registers: u64,
    started: Instant,
}

/// The operations that the clients recorded.
pub struct History {
    pub ops: Vec<Op>,
}

impl History {
    /// The number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.writes().filter(|op| op.end.is_some()).count()
    }

    /// The number of writes with an unknown outcome.
    pub fn unknown(&self) -> usize {
        self.writes().filter(|op| op.end.is_none()).count()
    }

    /// The number of answered reads.
    pub fn reads(&self) -> usize {
        self.ops
            .iter()
            .filter(|op| matches!(op.kind, OpKind::Read(_)) && op.end.is_some())
            .count()
    }

    fn writes(&self) -> impl Iterator<Item = &Op> {
        self.ops
            .iter()
            .filter(|op| matches!(op.kind, OpKind::Write(_)))
    }

    /// The longest interval without an acknowledged write, among intervals that end in `within` (microseconds since the
    /// load started). The first interval starts at the last acknowledgement before `within`.
    pub fn longest_gap(&self, within: std::ops::Range<u64>) -> Duration {
        let ends = || self.writes().filter_map(|op| op.end);
        let before = ends()
            .filter(|end| *end < within.start)
            .max()
            .unwrap_or(within.start);
        let mut ack_times: Vec<u64> = ends()
            .filter(|end| within.contains(end))
            .chain([before, within.end])
            .collect();
        ack_times.sort_unstable();
        Duration::from_micros(
            ack_times
                .windows(2)
                .map(|pair| pair[1] - pair[0])
                .max()
                .unwrap_or(0),
        )
    }

    /// Fails the test if the history is not linearizable.
    #[track_caller]
    pub fn expect_linearizable(&self) {
        if let Err(violation) = check(&self.ops) {
            panic!("not linearizable: {violation}");
        }
    }
}

impl Load {
    /// Starts `clients` clients on `registers` registers. Each client has its own random generator.
    pub fn start(api: &ApiClient, clients: u32, registers: u64, seed: u64) -> Self {
        Self::start_with_consistency(api, clients, registers, seed, "linearizable")
    }

    /// Like [`start`](Self::start), but with stale reads. The checker must reject such a history, which proves that it
    /// works.
    pub fn start_stale(api: &ApiClient, clients: u32, registers: u64, seed: u64) -> Self {
        Self::start_with_consistency(api, clients, registers, seed, "stale")
    }

    fn start_with_consistency(
        api: &ApiClient,
        clients: u32,
        registers: u64,
        seed: u64,
        consistency: &'static str,
    ) -> Self {
        let (stop, acknowledged): (Arc<AtomicBool>, Arc<AtomicU64>) = Default::default();
        let values = Arc::new(AtomicU64::new(1));
        let started = Instant::now();
        let mut tasks = JoinSet::new();
        for client in 0..clients {
            let rng = TestRng(
                seed.wrapping_add(u64::from(client))
                    .wrapping_mul(0x9e37_79b9_7f4a_7c15),
            );
            let stop = stop.clone();
            let acknowledged = acknowledged.clone();
            let values = values.clone();
            let run = Client {
                api: api.clone(),
                client,
                registers,
                rng,
                started,
                stop,
                acknowledged,
                values,
                consistency,
            };
            tasks.spawn(run.run());
        }
        Self {
            stop,
            acknowledged,
            clients: tasks,
            api: api.clone(),
            registers,
            started,
        }
    }

    /// Microseconds since the load started. The history uses this clock.
    pub fn now(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    /// The number of writes acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until `writes` more writes are acknowledged.
    pub async fn wait_more(&self, writes: u64) {
        let end = Instant::now() + crate::harness::WAIT_TIMEOUT;
        let wanted = self.acknowledged() + writes;
        while self.acknowledged() < wanted {
            assert!(Instant::now() < end, "the cluster acknowledges no writes");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Stops the clients, reads every register once through every server, and returns the history.
    pub async fn stop(mut self) -> History {
        self.stop.store(true, Ordering::Relaxed);
        let mut ops = Vec::new();
        while let Some(client_ops) = self.clients.join_next().await {
            ops.extend(client_ops.expect("a client task must not panic"));
        }
        for register in 0..self.registers {
            for server in 0..self.api.server_count() {
                let end = Instant::now() + crate::harness::WAIT_TIMEOUT;
                loop {
                    let call = self.now();
                    if let Some(kind) = read(&self.api, server, register, "linearizable").await {
                        ops.push(Op {
                            client: u32::MAX,
                            key: name(register),
                            call,
                            end: Some(self.now()),
                            kind,
                        });
                        break;
                    }
                    assert!(
                        Instant::now() < end,
                        "server {server} does not answer reads"
                    );
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        History { ops }
    }
}

struct Client {
    api: ApiClient,
    client: u32,
    registers: u64,
    rng: TestRng,
    started: Instant,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    values: Arc<AtomicU64>,
    consistency: &'static str,
}

impl Client {
    fn now(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    fn server(&mut self) -> usize {
        self.rng.below(self.api.server_count() as u64) as usize
    }

    async fn run(mut self) -> Vec<Op> {
        let mut ops = Vec::new();
        while !self.stop.load(Ordering::Relaxed) {
            let register = self.rng.below(self.registers);
            let op = if self.rng.below(2) == 0 {
                self.write(register).await
            } else {
                self.read(register).await
            };
            ops.extend(op);
            let pause = self.rng.below(PACE_MS);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        ops
    }

    async fn write(&mut self, register: u64) -> Option<Op> {
        let value = self.values.fetch_add(1, Ordering::Relaxed);
        let key = format!("write-{}-{value}", self.started.elapsed().as_nanos());
        let body = spec(register, value);
        let call = self.now();
        let mut end = None;
        // Some writes are not retried, so that the history contains unknown outcomes.
        let retry_for = if self.rng.below(4) == 0 {
            Duration::ZERO
        } else {
            WRITE_DEADLINE
        };
        let mut timeout = ATTEMPT_TIMEOUT;
        while end.is_none() {
            let server = self.server();
            let sent_at = Instant::now();
            match self
                .api
                .post(server, "/v1/deploy", &key, &body, timeout)
                .await
            {
                Ok(response) if response.is_success() => end = Some(self.now()),
                Ok(response) if response.is_retryable() => tokio::time::sleep(RETRY_DELAY).await,
                Ok(response) => panic!(
                    "write {value} was refused: {} {}",
                    response.status, response.body
                ),
                Err(_) if sent_at.elapsed() >= timeout => timeout *= 2,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
            if self.now() >= call + retry_for.as_micros() as u64 {
                break;
            }
        }
        self.acknowledged
            .fetch_add(u64::from(end.is_some()), Ordering::Relaxed);
        Some(Op {
            client: self.client,
            key: name(register),
            call,
            end,
            kind: OpKind::Write(value),
        })
    }

    async fn read(&mut self, register: u64) -> Option<Op> {
        let server = self.server();
        let call = self.now();
        let kind = read(&self.api, server, register, self.consistency).await?;
        Some(Op {
            client: self.client,
            key: name(register),
            call,
            end: Some(self.now()),
            kind,
        })
    }
}

fn name(register: u64) -> String {
    format!("register-{register}")
}

/// Reads a register. Returns `None` if the server did not answer.
async fn read(api: &ApiClient, server: usize, register: u64, consistency: &str) -> Option<OpKind> {
    let path = format!(
        "/v1/projects/{PROJECT}/envs/dev/workloads/{}?consistency={consistency}",
        name(register)
    );
    let response = api.get(server, &path, ATTEMPT_TIMEOUT).await.ok()?;
    match response.status {
        200 => {
            let value = response.body["spec"]["env"]["VALUE"]
                .as_str()
                .and_then(|v| v.parse().ok());
            Some(OpKind::Read(Some(
                value.unwrap_or_else(|| panic!("no value in {}", response.body)),
            )))
        }
        404 => Some(OpKind::Read(None)),
        _ if response.is_retryable() => None,
        other => panic!("a read was refused: {other} {}", response.body),
    }
}

/// Builds the deploy request that sets a register.
pub fn spec(register: u64, value: u64) -> Value {
    use optimus_common::spec::{ParseContext, parse_toml};
    let text = format!(
        "project = \"{PROJECT}\"\n[service.{}]\nrun = \"true\"\nreplicas = 0\nenv = {{ VALUE = \"{value}\" }}\n",
        name(register)
    );
    let context = ParseContext {
        default_project: None,
        base_dir: "/".into(),
        environment: None,
    };
    let parsed = parse_toml("registers", &text, &context).unwrap_or_else(|e| panic!("{e:?}"));
    json!(parsed.spec)
}

/// One event stream listener per server.
pub struct Listeners {
    stop: Arc<AtomicBool>,
    listeners: JoinSet<Stream>,
}

/// A listener reconnects after this much silence. Servers send a blank line every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

impl Listeners {
    pub fn start(api: &ApiClient) -> Self {
        let stop: Arc<AtomicBool> = Arc::default();
        let mut listeners = JoinSet::new();
        for server in 0..api.server_count() {
            listeners.spawn(listen(api.clone(), server, stop.clone()));
        }
        Self { stop, listeners }
    }

    /// Stops the listeners and returns the stream that each received.
    pub async fn stop(mut self) -> Vec<Stream> {
        self.stop.store(true, Ordering::Relaxed);
        let mut streams = Vec::new();
        while let Some(stream) = self.listeners.join_next().await {
            streams.push(stream.expect("a listener task must not panic"));
        }
        streams
    }
}

async fn listen(api: ApiClient, server: usize, stop: Arc<AtomicBool>) -> Stream {
    let mut stream = Stream {
        source: format!("server {server}"),
        items: Vec::new(),
    };
    let mut last: Option<Position> = None;
    while !stop.load(Ordering::Relaxed) {
        // The last entry may have been cut off, so request it again and skip the events already seen. Without a
        // position, start at the newest event, because the oldest may have expired.
        let since = last.map_or_else(String::new, |at| {
            format!("&since={}", at.index.saturating_sub(1))
        });
        let path = format!("/v1/events?follow=true{since}");
        // A request to a server that is killed at that moment may never complete.
        match tokio::time::timeout(IDLE_TIMEOUT, api.stream(server, &path)).await {
            Ok(Ok(response)) if response.status() == 200 => {
                follow(response, &mut stream, &mut last, &stop).await
            }
            Ok(Ok(response)) if response.status() == 410 => {
                stream.items.push(Item::Gap);
                last = None;
            }
            _ => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
    stream
}

/// Reads events until the connection ends. A partial last line is discarded.
async fn follow(
    mut response: reqwest::Response,
    stream: &mut Stream,
    last: &mut Option<Position>,
    stop: &AtomicBool,
) {
    let resumed = *last;
    let mut text = Vec::new();
    let mut last_received = Instant::now();
    while !stop.load(Ordering::Relaxed) && last_received.elapsed() < IDLE_TIMEOUT {
        let chunk = match tokio::time::timeout(Duration::from_millis(200), response.chunk()).await {
            Err(_) => continue,
            Ok(Ok(Some(chunk))) => chunk,
            Ok(Ok(None) | Err(_)) => return,
        };
        last_received = Instant::now();
        text.extend_from_slice(&chunk);
        while let Some(end) = text.iter().position(|b| *b == b'\n') {
            let line: Vec<u8> = text.drain(..=end).collect();
            if line.trim_ascii().is_empty() {
                continue;
            }
            let event: Value = serde_json::from_slice(&line)
                .unwrap_or_else(|e| panic!("an event is not JSON: {e}"));
            let (Some(index), Some(n)) = (event["index"].as_u64(), event["n"].as_u64()) else {
                continue;
            };
            let at = Position { index, n: n as u32 };
            if resumed.is_some_and(|resumed| at <= resumed) {
                continue;
            }
            stream.items.push(Item::Event {
                at,
                body: event.to_string(),
            });
            *last = Some(at);
        }
    }
}

/// Waits until all servers have applied the same entries, then asserts that their state digests match.
pub async fn expect_same_state(api: &ApiClient) {
    let end = Instant::now() + crate::harness::WAIT_TIMEOUT;
    loop {
        let mut digests: Vec<(Option<u64>, String)> = Vec::new();
        for server in 0..api.server_count() {
            let response = api
                .get(server, "/v1/cluster/digest", WRITE_DEADLINE)
                .await
                .ok()
                .filter(|response| response.is_success());
            let body = response.map(|response| response.body).unwrap_or_default();
            digests.push((
                body["index"].as_u64(),
                body["digest"].as_str().unwrap_or_default().to_owned(),
            ));
        }
        let (index, digest) = digests[0].clone();
        if index.is_some() && digests.iter().all(|(other, _)| *other == index) {
            assert!(
                digest.len() == 64 && digests.iter().all(|(_, other)| *other == digest),
                "the servers have different digests at the same index: {digests:?}"
            );
            return;
        }
        assert!(
            Instant::now() < end,
            "the servers did not reach the same index: {digests:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_starts_at_the_last_acknowledgement_before_the_range() {
        let write = |end: u64| Op {
            client: 0,
            key: name(0),
            call: 0,
            end: Some(end),
            kind: OpKind::Write(end),
        };
        let history = History {
            ops: [10, 20, 900, 910, 2000].map(write).to_vec(),
        };
        assert_eq!(history.longest_gap(25..950), Duration::from_micros(880));
        assert_eq!(
            history.longest_gap(25..800),
            Duration::from_micros(780),
            "an unfinished gap must count up to the end of the range"
        );
    }
}
