//! Continuous requests and open WebSockets through the ingress.

use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use optimus_tests::harness::{WAIT_TIMEOUT, wait_for};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_tungstenite::tungstenite::{self, Message, WebSocket};

/// Requests per second, unless `OPTIMUS_INGRESS_RATE` is set.
const DEFAULT_RATE: u32 = 100;
/// Maximum number of requests in flight. Further requests are skipped.
const IN_FLIGHT_MAX: usize = 4096;
/// With backpressure, at most the requests of this many milliseconds are in flight.
const BACKLOG_MS: u32 = 320;
/// Maximum number of failures that are described.
const FAILURES_MAX: usize = 20;
/// The number of responses that show that the load is flowing.
const SAMPLE: u64 = 50;
const SOCKETS_PER_NODE: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Methods {
    Get,
    /// The ingress may repeat a GET on another replica, but never a POST.
    GetAndPost,
}

#[derive(Default)]
struct Tally {
    finished: u64,
    failed: u64,
    failures: Vec<String>,
    /// The version in the latest successful response, and how many responses in a row had it.
    streak: (String, u64),
}

/// Sends requests at a fixed rate to each node in turn.
pub struct Load {
    tally: Arc<Mutex<Tally>>,
    in_flight: Arc<Semaphore>,
    in_flight_max: usize,
    sending: JoinHandle<()>,
}

pub fn default_rate() -> u32 {
    std::env::var("OPTIMUS_INGRESS_RATE").map_or(DEFAULT_RATE, |rate| rate.parse().unwrap())
}

impl Load {
    /// Keeps the default rate regardless of the responses, so that requests pile up while the ingress holds them.
    pub fn start(
        runtime: &Runtime,
        nodes: &[Ipv4Addr],
        host: &'static str,
        methods: Methods,
    ) -> Load {
        Load::spawn(runtime, nodes, host, methods, default_rate(), IN_FLIGHT_MAX)
    }

    /// Sends `rate` requests per second, or fewer while the responses are slow.
    ///
    /// Each further request in flight costs a TLS handshake between the nodes. On a busy host, unoptimised proxies that
    /// have fallen behind a fixed rate would therefore never catch up.
    pub fn with_backpressure(
        runtime: &Runtime,
        nodes: &[Ipv4Addr],
        host: &'static str,
        methods: Methods,
        rate: u32,
    ) -> Load {
        let in_flight_max = (rate * BACKLOG_MS).div_ceil(1000);
        Load::spawn(runtime, nodes, host, methods, rate, in_flight_max as usize)
    }

    fn spawn(
        runtime: &Runtime,
        nodes: &[Ipv4Addr],
        host: &'static str,
        methods: Methods,
        rate: u32,
        in_flight_max: usize,
    ) -> Load {
        optimus_host::open_files::raise_limit();
        let client = reqwest::Client::builder()
            .no_proxy()
            .timeout(WAIT_TIMEOUT)
            .build()
            .unwrap();
        let tally = Arc::<Mutex<Tally>>::default();
        let in_flight = Arc::new(Semaphore::new(in_flight_max));
        let nodes = nodes.to_vec();
        let shared_tally = Arc::clone(&tally);
        let permits = Arc::clone(&in_flight);
        let sending = runtime.spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
            for (number, node) in nodes.iter().cycle().enumerate() {
                ticks.tick().await;
                let is_full = permits.available_permits() == 0;
                let permit = Arc::clone(&permits).acquire_owned().await.unwrap();
                if is_full {
                    // Catching up later would exceed the rate.
                    ticks.reset();
                }
                let is_post =
                    methods == Methods::GetAndPost && (number / nodes.len()).is_multiple_of(2);
                let url = format!("http://{node}/");
                let body = if is_post {
                    format!("order {number}")
                } else {
                    String::new()
                };
                let request = if is_post {
                    client.post(&url).body(body.clone())
                } else {
                    client.get(&url)
                };
                let tally = Arc::clone(&shared_tally);
                tokio::spawn(async move {
                    let result = send(request.header("host", host), &body).await;
                    let method = if is_post { "POST" } else { "GET" };
                    tally.lock().record(result.map_err(|error| {
                        format!("{} {method} {url}: {error}", jiff::Timestamp::now())
                    }));
                    drop(permit);
                });
            }
        });
        Load {
            tally,
            in_flight,
            in_flight_max,
            sending,
        }
    }

    /// Waits until only `version` responds, and asserts that no request has failed so far.
    #[track_caller]
    pub fn expect_served_by(&self, version: &str, step: &str) {
        self.tally.lock().streak = Default::default();
        wait_for(&format!("responses of {version} after {step}"), || {
            let tally = self.tally.lock();
            (tally.failed > 0 || (tally.streak.0 == version && tally.streak.1 >= SAMPLE))
                .then_some(())
        });
        self.expect_no_failure(step);
    }

    #[track_caller]
    fn expect_no_failure(&self, step: &str) {
        let (finished, failed, failures) = self.totals();
        assert!(
            failed == 0,
            "{failed} of {finished} requests failed during {step}: {failures:#?}"
        );
    }

    fn totals(&self) -> (u64, u64, Vec<String>) {
        let tally = self.tally.lock();
        (tally.finished, tally.failed, tally.failures.clone())
    }

    /// Stops sending, waits for the requests in flight, and returns the first failures.
    pub fn stop(self) -> Vec<String> {
        self.sending.abort();
        let is_idle = || {
            self.sending.is_finished() && self.in_flight.available_permits() == self.in_flight_max
        };
        wait_for("the last responses", || is_idle().then_some(()));
        let (finished, failed, failures) = self.totals();
        eprintln!("{failed} of {finished} requests failed");
        failures
    }
}

impl Tally {
    fn record(&mut self, result: Result<String, String>) {
        self.finished += 1;
        match result {
            Ok(version) if version == self.streak.0 => self.streak.1 += 1,
            Ok(version) => self.streak = (version, 1),
            Err(failure) => {
                self.failed += 1;
                self.failures
                    .extend((self.failures.len() < FAILURES_MAX).then_some(failure));
            }
        }
    }
}

/// Returns the version that responded, if it echoed `body`.
async fn send(request: reqwest::RequestBuilder, body: &str) -> Result<String, String> {
    let response = request.send().await.map_err(|error| format!("{error:?}"))?;
    let status = response.status();
    let text = response
        .text()
        .await
        .map_err(|error| format!("{error:?}"))?;
    match text.split_once(' ') {
        Some((version, echo)) if status == 200 && echo == body => Ok(version.to_owned()),
        _ => Err(format!("{status} {text}")),
    }
}

/// Open WebSockets. None is ever reconnected.
pub struct WebSockets(Vec<WebSocket<TcpStream>>);

impl WebSockets {
    pub fn open(nodes: &[Ipv4Addr], host: &str) -> Self {
        let open = |node: &Ipv4Addr| {
            let stream = TcpStream::connect((*node, 80)).unwrap();
            stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            tungstenite::client(format!("ws://{host}/socket"), stream)
                .unwrap()
                .0
        };
        let mut sockets = WebSockets(
            nodes
                .iter()
                .cycle()
                .take(nodes.len() * SOCKETS_PER_NODE)
                .map(open)
                .collect(),
        );
        sockets.expect_echo("the handshake");
        sockets
    }

    /// Asserts that every socket still leads to a replica.
    pub fn expect_echo(&mut self, step: &str) {
        for (number, socket) in self.0.iter_mut().enumerate() {
            let broken = |error: tungstenite::Error| -> ! {
                panic!("WebSocket {number} is broken after {step}: {error}")
            };
            socket
                .send(Message::text(step))
                .unwrap_or_else(|error| broken(error));
            assert_eq!(
                socket.read().unwrap_or_else(|error| broken(error)),
                Message::text(step)
            );
        }
    }
}
