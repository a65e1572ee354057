//! The routing part of one agent's session: sends the table and reads the proxy's reports.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use optimus_common::NodeId;
use optimus_common::protocol::{NodeFingerprint, ProxyReportFrame};
use optimus_common::routing::ProxyReport;
use optimus_host::transport::{FrameError, FrameWriter};
use tokio::sync::watch;

use super::table::NodeTable;
use crate::gateway::Shared;

/// Maximum number of traffic rows read from one report. The rest are dropped.
const TRAFFIC_ROWS_MAX: usize = 10_000;
/// Rate limit for table changes to one node, in bytes per second. A service is sent whole, so the rollout of a large
/// one would otherwise send it to every node once per replica.
const PUSH_RATE: f64 = 1e6;

/// The state that a session's reader and writer share.
pub struct ProxySession<'a> {
    shared: &'a Shared,
    node: NodeId,
    /// The session's key in [`Acks`](super::acks::Acks).
    id: u64,
    /// Whether the agent's newest facts include a proxy.
    has_proxy: watch::Sender<bool>,
    /// The generation of the last table sent.
    sent_generation: AtomicU64,
}

impl<'a> ProxySession<'a> {
    pub(in crate::gateway) fn new(
        shared: &'a Shared,
        node: NodeId,
        facts: &NodeFingerprint,
    ) -> Self {
        let session = ProxySession {
            shared,
            node,
            id: shared.proxies.acks.next_id(),
            has_proxy: watch::Sender::new(false),
            sent_generation: AtomicU64::new(0),
        };
        session.on_facts(facts);
        session
    }

    /// Starts or stops serving the proxy.
    pub fn on_facts(&self, facts: &NodeFingerprint) {
        let has_proxy = facts.proxy.is_some();
        if has_proxy != *self.has_proxy.borrow() {
            self.shared.proxies.acks.set_connected(self.id, has_proxy);
            self.has_proxy.send_replace(has_proxy);
        }
    }

    pub fn on_report(&self, frame: &ProxyReportFrame) -> Result<(), FrameError> {
        let ProxyReport {
            generation,
            mut traffic,
            mut in_use,
        } = frame.report.decode()?;
        // A higher generation refers to a table of an earlier session, which this session's table replaces.
        self.shared.proxies.acks.acknowledge(
            self.id,
            generation.min(self.sent_generation.load(Ordering::Relaxed)),
        );
        if !traffic.is_empty() || !in_use.is_empty() {
            traffic.truncate(TRAFFIC_ROWS_MAX);
            in_use.truncate(TRAFFIC_ROWS_MAX);
            let state = self.shared.store.state();
            self.shared.proxies.used.add(
                &in_use,
                &traffic,
                &state,
                self.shared.store.env.clock.now(),
            );
            self.shared.requests.count(&traffic, &state);
            self.shared.proxies.error_watch.lock().count(
                &traffic,
                &state,
                self.shared.store.env.clock.now(),
            );
            self.shared
                .proxies
                .acks
                .count_canary_traffic(&traffic, &state);
        }
        Ok(())
    }

    /// Returns the writer's half. `min_index` is the generation of the agent's desired set.
    pub fn table_sender(&self, min_index: u64) -> TableSender<'_> {
        let has_proxy = self.has_proxy.subscribe();
        let changes = self.shared.proxies.table.subscribe();
        TableSender {
            session: self,
            min_index,
            has_proxy,
            changes,
            sent: None,
            next_at: Duration::ZERO,
        }
    }
}

impl Drop for ProxySession<'_> {
    fn drop(&mut self) {
        self.shared.proxies.acks.set_connected(self.id, false);
    }
}

/// Sends a node the whole routing table, and then its changes.
pub struct TableSender<'a> {
    session: &'a ProxySession<'a>,
    /// Nothing is sent from a state older than this index.
    min_index: u64,
    has_proxy: watch::Receiver<bool>,
    changes: watch::Receiver<()>,
    sent: Option<NodeTable>,
    /// Until this monotonic time, changes are coalesced.
    next_at: Duration,
}

impl TableSender<'_> {
    /// Waits until there may be something to send. Cancel-safe.
    pub async fn changed(&mut self) {
        let clock = &self.session.shared.store.env.clock;
        let pause = self.next_at.saturating_sub(clock.monotonic());
        if !pause.is_zero() {
            clock.sleep(pause).await;
        }
        let has_proxy = *self.has_proxy.borrow();
        // Both senders outlive this value, so neither wait fails.
        tokio::select! {
            _ = self.has_proxy.changed() => {}
            _ = self.changes.changed(), if has_proxy => {}
        }
    }

    /// Sends the whole table if a recovery hold or a lagging state has delayed it so far.
    pub async fn send_first(&mut self, writer: &mut FrameWriter) -> Result<(), FrameError> {
        if self.sent.is_none() {
            self.send(writer).await
        } else {
            Ok(())
        }
    }

    /// Brings the node's table up to this server's current state.
    pub async fn send(&mut self, writer: &mut FrameWriter) -> Result<(), FrameError> {
        let ProxySession {
            shared,
            node,
            sent_generation,
            ..
        } = self.session;
        if !*self.has_proxy.borrow_and_update() {
            self.sent = None;
            return Ok(());
        }
        self.changes.mark_unchanged();
        let Some(table) = shared.proxies.table.for_node(shared, *node, self.min_index) else {
            return Ok(());
        };
        let Some(frames) = table.frames_since(self.sent.as_ref()) else {
            return Ok(());
        };
        sent_generation.store(table.generation(), Ordering::Relaxed);
        self.sent = Some(table);
        let size: usize = frames.iter().map(Vec::len).sum();
        self.next_at =
            shared.store.env.clock.monotonic() + Duration::from_secs_f64(size as f64 / PUSH_RATE);
        for frame in frames.iter() {
            writer.send_encoded(frame).await?;
        }
        Ok(())
    }
}
