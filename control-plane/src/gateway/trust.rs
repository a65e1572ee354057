//! Sends the trust bundle to an agent, and records which CAs the agent trusts and its clock skew.
//!
//! Both are proposed again on heartbeats until the state matches, so a lost proposal costs one second.

use std::time::Duration;

use optimus_common::clock_skew::{ClockSkew, format_skew};
use optimus_common::env::Clock;
use optimus_common::protocol::{ClockPong, ROOTS_MAX, TrustBundle, TrustBundleAck};
use optimus_core::state::{Cluster, ClusterMember, Command, Node, State};
use optimus_host::tls;
use parking_lot::Mutex;

use super::Shared;

/// Timeout for a proposal made at a heartbeat. The next heartbeat retries it.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of heartbeats between clock skew updates for one node.
const CLOCK_UPDATE_HEARTBEATS: u64 = 10;

/// One session's view of the agent's trusted CAs and clock skew.
#[derive(Default)]
pub struct TrustTracker(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    ack: Option<TrustBundleAck>,
    clock: ClockSkew,
    /// The ping in flight: its number and its send time on the monotonic clock.
    ping: Option<(u64, Duration)>,
    heartbeats: u64,
}

impl TrustTracker {
    pub fn on_trust_ack(&self, bundle_ack: TrustBundleAck) {
        // An acknowledgement with more roots than the limit is invalid, because that many are never sent.
        self.0.lock().ack = (bundle_ack.roots.len() <= ROOTS_MAX).then_some(bundle_ack);
    }

    pub fn on_ping(&self, n: u64, clock: &dyn Clock) {
        self.0.lock().ping = Some((n, clock.monotonic()));
    }

    pub fn on_pong(&self, pong: &ClockPong, clock: &dyn Clock) {
        let mut inner = self.0.lock();
        if let Some((_, sent)) = inner.ping.take_if(|(n, _)| *n == pong.n) {
            let rtt = clock.monotonic().saturating_sub(sent);
            inner.clock.sample(
                u64::try_from(rtt.as_millis()).unwrap_or(u64::MAX),
                clock.now().0,
                pong.at.0,
            );
        }
    }

    /// Proposes the changes to the node's `row`. Called at each heartbeat.
    pub async fn propose_changes(&self, shared: &Shared, state: &State, row: &Node) {
        let Some(cluster) = state.cluster.as_ref() else {
            return;
        };
        for command in self.commands(cluster, row) {
            if let Command::MemberClock { skew_ms, .. } = &command {
                match skew_ms {
                    Some(ms) => tracing::warn!(
                        node = row.facts.name,
                        "the node's clock is {}",
                        format_skew(*ms)
                    ),
                    None => tracing::info!(
                        node = row.facts.name,
                        "the node's clock is in sync with this server's again"
                    ),
                }
            }
            match tokio::time::timeout(PROPOSE_TIMEOUT, shared.store.propose(command)).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::debug!(node = %row.id, %error, "failed to record the node's trusted CAs or clock skew")
                }
                Err(_) => {
                    tracing::debug!(node = %row.id, "timed out recording the node's trusted CAs or clock skew")
                }
            }
        }
    }

    fn commands(&self, cluster: &Cluster, row: &Node) -> Vec<Command> {
        let mut inner = self.0.lock();
        let member = ClusterMember::Node(row.id);
        let mut commands = Vec::new();
        if let Some((trusted, signer)) = inner.ack.as_ref().and_then(|t| ca_numbers(cluster, t))
            && (trusted, signer) != (row.ca_trusted, row.ca_signer)
        {
            commands.push(Command::MemberCa {
                member,
                trusted,
                signer,
            });
        }
        inner.heartbeats += 1;
        if inner.heartbeats.is_multiple_of(CLOCK_UPDATE_HEARTBEATS)
            && let Some(skew_ms) = inner.clock.significant_change(row.clock_skew_ms)
        {
            commands.push(Command::MemberClock { member, skew_ms });
        }
        commands
    }
}

/// Returns the numbers of the newest trusted CA and of the signing CA, or `None` if the state does not know them (yet,
/// or any more).
fn ca_numbers(cluster: &Cluster, ack: &TrustBundleAck) -> Option<(u32, u32)> {
    let number =
        |hash: &[u8; 32]| cluster.number_of(|certificate| tls::sha256(certificate) == *hash);
    Some((
        ack.roots.iter().filter_map(number).max()?,
        number(&ack.signer)?,
    ))
}

/// Returns the trust bundle if it differs from the one last `sent`.
pub fn pending_bundle(shared: &Shared, sent: &[Vec<u8>]) -> Option<TrustBundle> {
    let (progress, roots) = shared.identity.trust_bundle();
    (roots != sent).then_some(TrustBundle { progress, roots })
}
