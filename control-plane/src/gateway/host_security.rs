//! Asks the agents what their hosts expose, and keeps the answers in memory for the list of notices.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use optimus_common::NodeId;
use optimus_common::model::host_security::HostSecurity;
use optimus_common::protocol::{HostSecurityRequest, Message};
use optimus_core::open_ports::assign_workloads;
use optimus_host::speedup::host_check_interval;
use optimus_host::transport::{FrameReader, FrameWriter};
use parking_lot::Mutex;

use super::{Gateway, Shared, calls};
use crate::agent_calls::AgentCallError;

const INTERVAL: Duration = Duration::from_secs(300);
/// The first round waits for the agents to connect and recover their replicas.
const FIRST_DELAY: Duration = Duration::from_secs(60);
/// Longer than the agent's wait for its container engine, and shorter than the CLI's timeout.
const TIMEOUT: Duration = Duration::from_secs(20);
const CONCURRENT_MAX: usize = 16;
const REPORT_MAX: usize = 512 << 10;

/// The latest report of each node that answered the last request.
pub(super) type Reports = Mutex<BTreeMap<NodeId, Arc<HostSecurity>>>;

impl Gateway {
    /// Starts asking every node periodically. Without this, a host is inspected only when a user asks.
    pub fn watch_hosts(&self) {
        let interval = host_check_interval().unwrap_or(INTERVAL);
        if !interval.is_zero() {
            self.spawn_supervised("host checks", move |shared| run(shared, interval));
        }
    }
}

async fn run(shared: Arc<Shared>, interval: Duration) {
    let rounds = async {
        let clock = &shared.store.env.clock;
        clock.sleep(interval.min(FIRST_DELAY)).await;
        loop {
            ask_all(&shared).await;
            clock.sleep(interval).await;
        }
    };
    shared.stop.run_until_cancelled(rounds).await;
}

async fn ask_all(shared: &Shared) {
    let nodes: Vec<NodeId> = (shared.store.state().nodes.values())
        .filter(|node| node.up)
        .map(|node| node.id)
        .collect();
    let mut round = stream::iter(nodes.clone())
        .map(|node| ask(shared, node))
        .buffer_unordered(CONCURRENT_MAX);
    while let Some(answer) = round.next().await {
        if let Err(error) = answer {
            tracing::debug!(%error, "a node did not report its open ports");
        }
    }
    let mut reports = shared.host_reports.lock();
    reports.retain(|node, _| nodes.contains(node));
}

/// Asks one node, and replaces or forgets its previous report.
pub(super) async fn ask(shared: &Shared, node: NodeId) -> Result<HostSecurity, AgentCallError> {
    let answer = tokio::time::timeout(TIMEOUT, request(shared, node)).await;
    let answer = answer.unwrap_or(Err(AgentCallError::TimedOut));
    let mut reports = shared.host_reports.lock();
    match &answer {
        Ok(report) => reports.insert(node, Arc::new(report.clone())),
        Err(_) => reports.remove(&node),
    };
    answer
}

async fn request(shared: &Shared, node: NodeId) -> Result<HostSecurity, AgentCallError> {
    let (send, receive) = calls::open(shared, node).await?;
    let mut to_agent = FrameWriter::new(send);
    let sent = to_agent.send(HostSecurityRequest {}).await;
    sent.and_then(|()| to_agent.finish())
        .map_err(|_| AgentCallError::NotConnected)?;
    let mut report: HostSecurity = match FrameReader::new(receive, REPORT_MAX).next().await {
        Ok(Some(Message::HostSecurityResponse(response))) => (response.report.decode())
            .map_err(|error| AgentCallError::Refused(error.to_string()))?,
        Ok(Some(Message::PeerRejection(refused))) => {
            return Err(AgentCallError::Refused(refused.message));
        }
        _ => return Err(AgentCallError::NotConnected),
    };
    assign_workloads(&shared.store.state(), &mut report.ports);
    Ok(report)
}
