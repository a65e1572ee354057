//! The agent's connection to the control plane.
//!
//! The link joins the cluster once and then keeps one session with a server. It receives desired sets, sends reports,
//! answers heartbeats and log requests, and renews the certificate. It never starts, stops or blocks a workload:
//! without a session, everything keeps running unchanged.
//!
//! ```text
//! run: dial a server -> Hello -> Welcome -> session until it breaks -> backoff (full jitter, at most 1 s) -> next server
//! session: read  Desired -> accept (durable) -> empty report with the new generation
//!          write full report, then each batch of changes, pongs
//!          renew at half life    serve log streams    watch for silence
//! ```

mod calls;
pub mod handler;
mod identity;
mod join;
mod logs;
mod renewal;
mod routing;
mod session;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use optimus_common::backoff::Backoff;
use optimus_common::env::Env;
use optimus_common::reason::code;
use optimus_host::spawn::restart_on_panic;
use optimus_host::telemetry::ErrorChain;
use optimus_host::transport;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use identity::{AgentIdentity, IdentityError};
pub use join::{JoinError, join, join_or_open, join_or_update};
use session::SessionEnd;

use self::handler::Handlers;
use crate::network::ServerLink;

/// Initial and maximum delay between connection attempts.
///
/// Must stay well below the node lease (5 s), after which a silent node is declared lost. Full jitter keeps a thousand
/// agents whose server died from reconnecting to the others all at once.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));
/// Initial and maximum connect timeout.
const CONNECT_TIMEOUT: Backoff = Backoff::new(Duration::from_millis(600), Duration::from_secs(3));
/// Minimum interval between logs of the same failure.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Connection state of the link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkStatus {
    /// Not connected yet.
    Connecting,
    Connected {
        server: String,
    },
    /// No session, for the given reason. The link reconnects automatically.
    Disconnected {
        reason: String,
    },
    /// Rejected by the server, with a code for `optimus explain`. An operator must act. The link keeps retrying, unless
    /// another host is using this node's identity.
    Refused {
        code: String,
        message: String,
    },
}

/// Maintains the session with the control plane.
pub struct Link {
    identity: Mutex<AgentIdentity>,
    handlers: Arc<Handlers>,
    env: Env,
    status: watch::Sender<LinkStatus>,
    /// Tracks whether the next connection must renew the certificate.
    renewal: renewal::Renewal,
    endpoints: EndpointFactory,
    local_server: Option<String>,
}

/// Factory for the UDP endpoint that sessions dial from.
pub type EndpointFactory =
    Box<dyn Fn() -> Result<quinn::Endpoint, transport::SetupError> + Send + Sync>;

/// Maintains the session with the control plane until `shutdown`.
pub async fn run(
    identity: AgentIdentity,
    handlers: Handlers,
    env: Env,
    shutdown: CancellationToken,
) {
    Link::new(identity, handlers, env).run(shutdown).await;
}

impl Link {
    pub fn new(identity: AgentIdentity, handlers: Handlers, env: Env) -> Self {
        Link {
            identity: Mutex::new(identity),
            handlers: Arc::new(handlers),
            env,
            status: watch::Sender::new(LinkStatus::Connecting),
            renewal: Default::default(),
            endpoints: Box::new(transport::client_endpoint),
            local_server: None,
        }
    }

    /// Notifies the listeners that a connection was established (`Some`) or lost (`None`).
    fn set_connection(&self, link: Option<ServerLink>) {
        for listener in &self.handlers.connection_listeners {
            listener.set_connection(link.clone());
        }
    }

    /// Replaces the endpoint factory, so that tests can partition simulated agents.
    pub fn with_endpoints(self, endpoints: EndpointFactory) -> Self {
        Link { endpoints, ..self }
    }

    /// Adds the address of a server on this host, which is tried last. It still works after the host's address changes.
    pub fn with_local_server(self, local_server: Option<String>) -> Self {
        Link {
            local_server,
            ..self
        }
    }

    /// Subscribes to the connection state.
    pub fn status(&self) -> watch::Receiver<LinkStatus> {
        self.status.subscribe()
    }

    /// Runs until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        restart_on_panic("link", &*self.env.clock, &shutdown, || {
            self.reconnect_loop(&shutdown)
        })
        .await;
    }

    /// Runs sessions one after another, reconnecting when each ends.
    async fn reconnect_loop(&self, shutdown: &CancellationToken) {
        let mut log = SessionEndLogger {
            env: self.env.clone(),
            last: None,
        };
        let mut failures = 0u32;
        let mut rotation = ServerRotation::default();
        let mut endpoint = None;
        while !shutdown.is_cancelled() {
            let mut order = self.identity().server_order();
            let local_server = self
                .local_server
                .clone()
                .filter(|address| !order.contains(address));
            order.extend(local_server);
            let address = rotation.next(&order);
            let timeout_per_server = connect_timeout(failures, order.len());
            let end = match endpoint.take().map_or_else(&self.endpoints, Ok) {
                Ok(socket) => {
                    let end = tokio::select! {
                        () = shutdown.cancelled() => None,
                        end = Box::pin(session::run(self, &socket, &address, timeout_per_server)) => Some(end),
                    };
                    let Some(end) = end else {
                        socket.close(transport::close::DONE.into(), b"the agent is stopping");
                        // Let the close frame go out, so that the server need not wait for a timeout.
                        let _ =
                            tokio::time::timeout(Duration::from_millis(200), socket.wait_idle())
                                .await;
                        break;
                    };
                    endpoint = Some(socket);
                    end
                }
                Err(error) => SessionEnd::Failed {
                    reason: ErrorChain(&error).to_string(),
                },
            };
            match &end {
                SessionEnd::Renewed => {
                    rotation.repeat(address);
                    continue;
                }
                // An established session broke. Try its server last, since it may be down while the others are up.
                SessionEnd::Lost { .. } => failures = 0,
                SessionEnd::Failed { .. } | SessionEnd::Refused { .. } => {
                    failures = failures.saturating_add(1)
                }
            }
            if let SessionEnd::Refused { code, .. } = &end {
                self.renewal.on_refused(code);
            }
            log.log_end(&address, &end);
            let is_duplicate_node = matches!(&end, SessionEnd::Refused { code, .. } if code == code::DUPLICATE_NODE.code);
            self.status.send_replace(match end {
                SessionEnd::Refused { code, message } if !is_transient(&code) => {
                    LinkStatus::Refused { code, message }
                }
                SessionEnd::Refused {
                    message: reason, ..
                }
                | SessionEnd::Failed { reason }
                | SessionEnd::Lost { reason } => LinkStatus::Disconnected { reason },
                SessionEnd::Renewed => LinkStatus::Connecting,
            });
            if is_duplicate_node {
                // Another host owns this node identity. Do not take it over the next time that host is briefly silent.
                tracing::error!(
                    "another agent is using this node's identity; not reconnecting until this agent is restarted"
                );
                shutdown.cancelled().await;
                break;
            }
            let delay = backoff_delay(failures, self.env.random_fraction());
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = self.env.clock.sleep(delay) => {}
            }
        }
    }

    fn identity(&self) -> parking_lot::MutexGuard<'_, AgentIdentity> {
        self.identity.lock()
    }
}

/// Returns the connect timeout. With several servers it starts short, because a dead server never answers. It grows
/// with each round of failures, to allow for a slow network or servers busy with a thousand agents.
fn connect_timeout(failures: u32, servers: usize) -> Duration {
    let rounds = failures / u32::try_from(servers.max(1)).unwrap_or(u32::MAX);
    if servers <= 1 {
        CONNECT_TIMEOUT.max
    } else {
        CONNECT_TIMEOUT.delay(rounds)
    }
}

/// Round-robin over the servers in the node's own order. Tolerates changes to the list.
#[derive(Debug, Default)]
struct ServerRotation {
    last: Option<String>,
    repeat_last: bool,
}

impl ServerRotation {
    /// Returns the next address. `order` must not be empty.
    fn next(&mut self, order: &[String]) -> String {
        let after = self
            .last
            .as_ref()
            .and_then(|last| order.iter().position(|a| a == last));
        let next = match after {
            Some(at) if std::mem::take(&mut self.repeat_last) => at,
            Some(at) => (at + 1) % order.len(),
            None => 0,
        };
        let address = order[next].clone();
        self.last = Some(address.clone());
        address
    }

    fn repeat(&mut self, address: String) {
        self.last = Some(address);
        self.repeat_last = true;
    }
}

/// Returns a delay with full jitter: between zero and a limit that follows [`BACKOFF`].
fn backoff_delay(failures: u32, fraction: f64) -> Duration {
    BACKOFF.delay(failures).mul_f64(fraction.clamp(0.0, 1.0))
}

/// Whether a refusal is temporary and needs no operator action.
fn is_transient(refusal: &str) -> bool {
    [
        code::NO_LEADER,
        code::OVERLOADED,
        code::TIMED_OUT,
        code::INTERNAL,
    ]
    .iter()
    .any(|c| c.code == refusal)
}

/// Logs the ends of sessions. A repeated failure is logged only every [`LOG_REPEAT_INTERVAL`].
struct SessionEndLogger {
    env: Env,
    last: Option<(String, Duration)>,
}

impl SessionEndLogger {
    fn log_end(&mut self, server: &str, end: &SessionEnd) {
        let (kind, text) = match end {
            SessionEnd::Renewed => return,
            SessionEnd::Refused { code, message } => (code.as_str(), message),
            SessionEnd::Failed { reason } => ("failed", reason),
            SessionEnd::Lost { reason } => ("lost", reason),
        };
        let key = format!("{server} {kind} {text}");
        let now = self.env.clock.monotonic();
        if self
            .last
            .as_ref()
            .is_some_and(|(last, at)| *last == key && now.saturating_sub(*at) < LOG_REPEAT_INTERVAL)
        {
            return;
        }
        self.last = Some((key, now));
        match end {
            SessionEnd::Refused { code, .. } if !is_transient(code) => {
                tracing::error!(
                    server,
                    code,
                    reason = text,
                    "the control plane rejected this node; running workloads are not affected"
                );
            }
            SessionEnd::Refused { .. } | SessionEnd::Failed { .. } => {
                tracing::warn!(
                    server,
                    reason = text,
                    "failed to connect to the control plane; retrying (if the servers have moved, pass --server)"
                )
            }
            SessionEnd::Lost { .. } => tracing::warn!(
                server,
                reason = text,
                "lost the connection to the control plane; reconnecting"
            ),
            SessionEnd::Renewed => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_tried_in_turn_also_when_the_list_changes() {
        let list = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        let three = list(&["a", "b", "c"]);
        let two = list(&["b", "d"]);
        let mut rotation = ServerRotation::default();
        assert_eq!(
            [
                rotation.next(&three),
                rotation.next(&three),
                rotation.next(&two)
            ],
            ["a", "b", "d"]
        );
        assert_eq!(
            [
                rotation.next(&two),
                rotation.next(&three),
                rotation.next(&three)
            ],
            ["b", "c", "a"]
        );
        rotation.repeat("a".into());
        assert_eq!(
            [rotation.next(&three), rotation.next(&three)],
            ["a", "b"],
            "the last server must be repeated once before the rotation continues"
        );
        assert_eq!(
            [rotation.next(&list(&["d"])), rotation.next(&list(&["d"]))],
            ["d", "d"]
        );
    }

    #[test]
    fn connect_timeout_starts_short_with_several_servers() {
        assert_eq!(connect_timeout(0, 1), CONNECT_TIMEOUT.max);
        assert_eq!(
            [
                connect_timeout(0, 3),
                connect_timeout(2, 3),
                connect_timeout(3, 3)
            ],
            [
                CONNECT_TIMEOUT.initial,
                CONNECT_TIMEOUT.initial,
                2 * CONNECT_TIMEOUT.initial
            ]
        );
        assert_eq!(connect_timeout(u32::MAX, 2), CONNECT_TIMEOUT.max);
    }

    #[test]
    fn backoff_grows_up_to_one_second() {
        assert_eq!(backoff_delay(0, 1.0), BACKOFF.initial);
        assert_eq!(backoff_delay(1, 0.5), BACKOFF.initial);
        assert_eq!(backoff_delay(5, 1.0), BACKOFF.max);
        assert_eq!(backoff_delay(u32::MAX, 1.0), BACKOFF.max);
        assert_eq!(backoff_delay(7, 0.0), Duration::ZERO);
    }
}
