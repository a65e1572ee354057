//! Cluster status and leadership transfer. Any server accepts these requests and forwards them to the leader.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use optimus_api_types::v1::{CaPhase, CaRotation, ClusterView, ServerRole, ServerView};
use optimus_common::{NodeId, Timestamp, clock_skew, codec};
use optimus_core::ca_rotation::{explain_rotation, rotation_waits_for};
use optimus_core::state::{Rewrap, RotationPhase, State};
use optimus_host::telemetry::ErrorChain;
use optimus_raft::{Machine, PeerError, PeerRpc, RaftNode};
use serde::{Deserialize, Serialize};

use crate::cluster::peers::AddressHints;
use crate::cluster::rate_limit_sync::{RateLimitSync, RequestCounts};
use crate::identity::{Identity, pem};
use crate::store::Store;

/// Timeout for the leader's response. A leadership transfer takes much less.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a status report. It is shorter because a user is waiting and the report can be built without the leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for probing each server when there is no leader.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A server is alive if the leader has heard from it within this time.
pub const ALIVE_WINDOW: Duration = Duration::from_secs(3);

/// Error from a cluster administration request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    #[error("the cluster has no leader: {0}")]
    NoLeader(String),
    #[error("{0}")]
    Refused(String),
}

pub type AdminFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, AdminError>> + Send + 'a>>;

/// Operations on the set of servers, used by the API.
pub trait ClusterAdmin: Send + Sync + 'static {
    fn report(&self) -> AdminFuture<'_, ClusterReport>;
    /// Transfers leadership to `to`, or by default to the server with the longest log. Returns the new leader.
    fn transfer(&self, to: Option<u64>) -> AdminFuture<'_, u64>;
    /// Reports this server's heaviest API users to the leader, and returns the request counts that the other servers
    /// reported.
    fn share_rates(&self, _busy: RequestCounts) -> AdminFuture<'_, RequestCounts> {
        Box::pin(async { Ok(vec![]) })
    }
    /// Generates a new root key, distributes it to every server and returns the command that activates it.
    fn next_root_key(&self) -> AdminFuture<'_, Rewrap> {
        Box::pin(async { Err(AdminError::Refused("this server has no root key".into())) })
    }
}

/// Membership and replication status as the leader sees it or, without a leader, as one server probed it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterReport {
    /// 0 if there is no leader.
    pub leader: u64,
    pub term: u64,
    pub last_log: u64,
    pub members: Vec<MemberReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    pub id: u64,
    pub voter: bool,
    /// Milliseconds since the member last responded; 0 for the reporting server.
    pub silent_ms: Option<u64>,
    /// Replication lag in log entries.
    #[serde(rename = "behind")]
    pub lag: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Report,
    Transfer {
        to: Option<u64>,
    },
    Clock,
    /// Store this root key, which may become the active one.
    HoldRootKey(Secret),
    /// The sender's heaviest API users.
    Rates(RequestCounts),
    /// The sender's new address, which the cluster has not registered yet. The reply is empty.
    Address(String),
}

/// A root key in text form, in transit between servers. `Debug` redacts it.
#[derive(Serialize, Deserialize)]
struct Secret(Vec<u8>);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    Report(ClusterReport),
    Leader(u64),
    NotLeader,
    Refused(String),
    Clock(Timestamp),
    /// Fingerprint of the root key that was just stored.
    Held(Vec<u8>),
    /// The request counts that the other servers reported, summed by user.
    Rates(RequestCounts),
}

/// Returns the reply to `body` if it is a `Rates` request from server `from`.
pub fn handle_rates_request(from: u64, body: &[u8], rate_limits: &RateLimitSync) -> Option<Bytes> {
    let Ok(Request::Rates(counts)) = codec::from_msgpack(body) else {
        return None;
    };
    Some(codec::to_msgpack(&Reply::Rates(rate_limits.exchange(from, counts))).into())
}

/// Returns the reply to `body` if it announces the new address of server `from`.
pub fn handle_address_request(from: u64, body: &[u8], hints: &AddressHints) -> Option<Bytes> {
    let Ok(Request::Address(address)) = codec::from_msgpack(body) else {
        return None;
    };
    hints.set_announced(from, address);
    Some(Bytes::new())
}

/// Returns the reply to `body` if it asks this server to store a root key.
pub fn handle_root_key_request(body: &[u8], identity: &Identity) -> Option<Bytes> {
    let Ok(Request::HoldRootKey(text)) = codec::from_msgpack(body) else {
        return None;
    };
    let reply = match identity.stage_root_key(&text.0) {
        Ok(fingerprint) => Reply::Held(fingerprint),
        Err(error) => Reply::Refused(ErrorChain(&error).to_string()),
    };
    Some(codec::to_msgpack(&reply).into())
}

/// Extends [`RaftAdmin`] with the operations that need the server's identity.
pub struct ServerAdmin<M: Machine> {
    pub raft: RaftAdmin<M>,
    pub identity: Arc<Identity>,
    pub store: Store,
    /// Used only while this server is the leader.
    pub rate_limits: Arc<RateLimitSync>,
}

impl<M: Machine> ServerAdmin<M> {
    async fn distribute_root_key(&self) -> Result<Rewrap, AdminError> {
        let state = self
            .store
            .read()
            .await
            .map_err(|e| AdminError::NoLeader(e.to_string()))?;
        let (key, mut rewrap) = self
            .identity
            .next_root_key(&state)
            .map_err(|e| AdminError::Refused(ErrorChain(&e).to_string()))?;
        let body = Bytes::from(codec::to_msgpack(&Request::HoldRootKey(Secret(
            key.to_text().as_bytes().to_vec(),
        ))));
        for row in state
            .servers
            .values()
            .filter(|row| row.id != self.identity.server())
        {
            let server = format!("server {} ({})", row.id, row.name);
            let not_accepted = |why: String| {
                AdminError::Refused(format!(
                    "{server} did not accept the new root key, so the old key remains in use: {why}; bring the server back online or \
                     remove it"
                ))
            };
            let response = self
                .raft
                .0
                .call_peer(row.id, PeerRpc::Admin, body.clone(), REQUEST_TIMEOUT)
                .await
                .map_err(|e| not_accepted(e.to_string()))?;
            match codec::from_msgpack(&response) {
                Ok(Reply::Held(fingerprint)) if fingerprint == rewrap.root_key => {
                    rewrap.holders.push(row.id)
                }
                Ok(Reply::Refused(why)) => return Err(not_accepted(why)),
                _ => return Err(not_accepted("unexpected response".into())),
            }
        }
        Ok(rewrap)
    }
}

impl<M: Machine> ClusterAdmin for ServerAdmin<M> {
    fn report(&self) -> AdminFuture<'_, ClusterReport> {
        self.raft.report()
    }

    fn transfer(&self, to: Option<u64>) -> AdminFuture<'_, u64> {
        self.raft.transfer(to)
    }

    fn next_root_key(&self) -> AdminFuture<'_, Rewrap> {
        Box::pin(self.distribute_root_key())
    }

    fn share_rates(&self, counts: RequestCounts) -> AdminFuture<'_, RequestCounts> {
        Box::pin(async move {
            if *self.raft.0.is_leader().borrow() {
                return Ok(self.rate_limits.exchange(self.identity.server(), counts));
            }
            let body = Bytes::from(codec::to_msgpack(&Request::Rates(counts)));
            let response = self
                .raft
                .0
                .call_leader(PeerRpc::Admin, body, REPORT_TIMEOUT)
                .await;
            match codec::from_msgpack(&response.map_err(|e| AdminError::NoLeader(e.to_string()))?) {
                Ok(Reply::Rates(others)) => Ok(others),
                _ => Err(AdminError::Refused(
                    "the leader does not support shared rate limits".into(),
                )),
            }
        })
    }
}

/// Returns `now` as the reply to `body` if it asks for this server's wall clock.
pub fn handle_clock_request(body: &[u8], now: Timestamp) -> Option<Bytes> {
    matches!(codec::from_msgpack(body), Ok(Request::Clock))
        .then(|| codec::to_msgpack(&Reply::Clock(now)).into())
}

/// The administration operations that need only a Raft node.
pub struct RaftAdmin<M: Machine>(pub RaftNode<M>);

impl<M: Machine> RaftAdmin<M> {
    async fn call_leader(&self, request: Request, timeout: Duration) -> Result<Reply, AdminError> {
        if *self.0.is_leader().borrow() {
            return Ok(self.execute(request).await);
        }
        let body = Bytes::from(codec::to_msgpack(&request));
        match self.0.call_leader(PeerRpc::Admin, body, timeout).await {
            Ok(bytes) => codec::from_msgpack(&bytes).map_err(|e| {
                AdminError::Refused(format!("failed to decode the leader's response: {e}"))
            }),
            Err(error) => Err(AdminError::NoLeader(error.to_string())),
        }
    }

    /// Probes every member when there is no leader, so that an operator can see which servers to bring back to regain
    /// quorum.
    async fn probe_members(&self) -> ClusterReport {
        let status = self.0.status();
        let body = Bytes::from(codec::to_msgpack(&Request::Clock));
        let probe = async |id: u64| {
            let me = id == status.node_id;
            // Any response shows that the server is alive, even if it is still starting.
            let is_alive = me
                || self
                    .0
                    .call_peer(id, PeerRpc::Admin, body.clone(), PROBE_TIMEOUT)
                    .await
                    .is_ok();
            MemberReport {
                id,
                voter: status.voters.contains(&id),
                silent_ms: is_alive.then_some(0),
                lag: None,
            }
        };
        let members =
            futures_util::future::join_all(status.members.keys().map(|id| probe(*id))).await;
        ClusterReport {
            leader: 0,
            term: status.term,
            last_log: status.last_log.unwrap_or(0),
            members,
        }
    }

    /// Sends this server's address to `server`. Returns whether it was accepted.
    pub async fn announce_address(&self, server: u64, address: &str, timeout: Duration) -> bool {
        let body = Bytes::from(codec::to_msgpack(&Request::Address(address.to_owned())));
        self.0
            .call_peer(server, PeerRpc::Admin, body, timeout)
            .await
            .is_ok()
    }

    /// Queries the wall clock of the leader, which must be another server.
    pub async fn leader_clock(&self, timeout: Duration) -> Result<Timestamp, AdminError> {
        let body = Bytes::from(codec::to_msgpack(&Request::Clock));
        let bytes = self
            .0
            .call_leader(PeerRpc::Admin, body, timeout)
            .await
            .map_err(|e| AdminError::NoLeader(e.to_string()))?;
        match codec::from_msgpack(&bytes) {
            Ok(Reply::Clock(at)) => Ok(at),
            _ => Err(AdminError::Refused(
                "the leader did not report its time".into(),
            )),
        }
    }

    /// Handles a request from a peer that believes this server is the leader.
    pub async fn handle(&self, body: &[u8]) -> Result<Bytes, PeerError> {
        let request = codec::from_msgpack(body)
            .map_err(|e| PeerError::Refused(format!("admin request: {e}")))?;
        Ok(codec::to_msgpack(&self.execute(request).await).into())
    }

    async fn execute(&self, request: Request) -> Reply {
        if !*self.0.is_leader().borrow() {
            return Reply::NotLeader;
        }
        match request {
            // Once the server has started, these are handled before they reach this point.
            Request::Clock | Request::HoldRootKey(_) | Request::Rates(_) | Request::Address(_) => {
                Reply::Refused("this server is still starting".into())
            }
            Request::Report => Reply::Report(report_from_status(&self.0.status())),
            Request::Transfer { to } => match self.0.transfer_leader(to).await {
                Ok(leader) => Reply::Leader(leader),
                Err(error) => Reply::Refused(error.to_string()),
            },
        }
    }
}

impl<M: Machine> ClusterAdmin for RaftAdmin<M> {
    fn report(&self) -> AdminFuture<'_, ClusterReport> {
        Box::pin(async {
            match self.call_leader(Request::Report, REPORT_TIMEOUT).await {
                Ok(Reply::Report(report)) => Ok(report),
                Ok(Reply::NotLeader) | Err(AdminError::NoLeader(_)) => {
                    Ok(self.probe_members().await)
                }
                Ok(other) => Err(unexpected(other)),
                Err(error) => Err(error),
            }
        })
    }

    fn transfer(&self, to: Option<u64>) -> AdminFuture<'_, u64> {
        Box::pin(async move {
            match self
                .call_leader(Request::Transfer { to }, REQUEST_TIMEOUT)
                .await?
            {
                Reply::Leader(leader) => Ok(leader),
                other => Err(unexpected(other)),
            }
        })
    }
}

fn unexpected(reply: Reply) -> AdminError {
    match reply {
        Reply::NotLeader => {
            AdminError::NoLeader("the contacted server is no longer the leader".into())
        }
        Reply::Refused(why) => AdminError::Refused(why),
        Reply::Report(_)
        | Reply::Leader(_)
        | Reply::Clock(_)
        | Reply::Held(_)
        | Reply::Rates(_) => AdminError::Refused("unexpected response from the leader".into()),
    }
}

fn report_from_status(status: &optimus_raft::Status) -> ClusterReport {
    let end = status.last_log.unwrap_or(0);
    let member = |id: &u64| {
        let me = *id == status.node_id;
        MemberReport {
            id: *id,
            voter: status.voters.contains(id),
            silent_ms: if me {
                Some(0)
            } else {
                status.contact_age_ms.get(id).copied()
            },
            lag: if me {
                Some(0)
            } else {
                status
                    .replicated
                    .get(id)
                    .copied()
                    .flatten()
                    .map(|at| end.saturating_sub(at))
            },
        }
    };
    ClusterReport {
        leader: status.node_id,
        term: status.term,
        last_log: end,
        members: status.members.keys().map(member).collect(),
    }
}

/// Combines the leader's report with the state. Returns `None` before the cluster exists.
pub fn view(state: &State, report: &ClusterReport) -> Option<ClusterView> {
    let cluster = state.cluster.as_ref()?;
    let servers: Vec<ServerView> = state
        .servers
        .values()
        .map(|row| {
            let member = report.members.iter().find(|m| m.id == row.id);
            let silent_ms = member.and_then(|m| m.silent_ms);
            ServerView {
                id: row.id,
                name: row.name.clone(),
                address: row.address.clone(),
                api: row.api.clone(),
                version: row.version.clone(),
                level: row.level,
                role: match member {
                    _ if row.leaving => ServerRole::Leaving,
                    None => ServerRole::Joining,
                    Some(_) if row.id == report.leader => ServerRole::Leader,
                    Some(m) if m.voter => ServerRole::Voter,
                    Some(_) => ServerRole::Learner,
                },
                alive: silent_ms.is_some_and(|ms| ms <= ALIVE_WINDOW.as_millis() as u64),
                silent_ms,
                behind: member.and_then(|m| m.lag),
                joined_at: row.joined_at,
                clock_skew_ms: row.clock_skew_ms,
            }
        })
        .collect();
    let mut warnings = membership_warnings(cluster.version, &servers, report);
    warnings.extend(clock_skew_warnings(state));
    warnings.extend(recovery_key_warning(state));
    warnings.extend(recovery_hold_warning(state));
    warnings.extend(crate::recovery::volumes::warnings(state));
    let lost =
        optimus_insight::problems::lost_artifacts(state).filter(|_| state.is_in_recovery_hold());
    warnings.extend(lost.map(|problem| problem.summary));
    Some(ClusterView {
        cluster: cluster.id,
        leader: Some(report.leader).filter(|id| *id != 0),
        term: report.term,
        last_log: report.last_log,
        version: cluster.version,
        servers,
        ca: cluster.authorities.signing,
        ca_pem: cluster.roots().into_iter().map(pem).collect(),
        rotation: ca_rotation_view(state),
        warnings,
    })
}

/// Maximum number of nodes named in a warning.
const MAX_NODES_LISTED: usize = 5;

/// Warns that a restored cluster is on hold, and lists the unknown replicas that resuming will stop.
fn recovery_hold_warning(state: &State) -> Option<String> {
    let hold = state.cluster.as_ref()?.recovery_hold.as_ref()?;
    let mut nodes: BTreeMap<NodeId, usize> = BTreeMap::new();
    hold.unknown_allocs
        .iter()
        .for_each(|(node, _)| *nodes.entry(*node).or_default() += 1);
    let name = |id: &NodeId| {
        state
            .nodes
            .get(id)
            .map_or_else(|| id.to_string(), |node| node.facts.name.clone())
    };
    let per_node: Vec<String> = nodes
        .iter()
        .take(MAX_NODES_LISTED)
        .map(|(node, count)| format!("{count} on {}", name(node)))
        .collect();
    let unknown_replicas = match hold.unknown_allocs.len() {
        0 => "no unknown replicas are running".to_owned(),
        count => format!(
            "resuming will stop unknown replicas ({count} in total): {}",
            per_node.join(", ")
        ),
    };
    if hold.ends_automatically {
        return Some(format!(
            "the cluster was recovered at {} and is paused until the nodes confirm their volumes and sites; if one has changed, it stays \
             paused until you run `optimus cluster resume`; {unknown_replicas}",
            hold.since
        ));
    }
    Some(format!(
        "the cluster was restored at {} and is paused until you run `optimus cluster resume`; on the nodes that have reconnected, \
         {unknown_replicas}",
        hold.since
    ))
}

/// Warns that, without a recovery key, losing the servers would make the backups unreadable.
fn recovery_key_warning(state: &State) -> Option<String> {
    let is_at_risk =
        state.recovery_key.is_none() && state.backups.values().any(|row| !row.points.is_empty());
    is_at_risk.then(|| {
        "there is no recovery key, so backups cannot be decrypted if these servers are lost; create one with `optimus backup keys \
         create`"
            .into()
    })
}

fn ca_rotation_view(state: &State) -> Option<CaRotation> {
    let rotation = state.cluster.as_ref()?.authorities.rotation.as_ref()?;
    Some(CaRotation {
        from: rotation.from,
        to: rotation.number,
        phase: match rotation.phase {
            RotationPhase::Announce => CaPhase::Announce,
            RotationPhase::Sign => CaPhase::Sign,
        },
        started_at: rotation.started_at,
        phase_since: rotation.phase_at,
        waited: rotation.waited,
        left: rotation.remaining(),
        overlap: rotation.overlap,
        waits_for: rotation_waits_for(state),
        text: explain_rotation(state)?,
    })
}

/// Maximum number of clock skew warnings that name a host.
const MAX_CLOCKS_LISTED: usize = 5;

/// Warns about servers and nodes with clock skew, largest first.
fn clock_skew_warnings(state: &State) -> Vec<String> {
    let servers = state
        .servers
        .values()
        .filter_map(|s| Some((format!("server {} ({})", s.id, s.name), s.clock_skew_ms?)));
    let nodes = state
        .nodes
        .values()
        .filter(|n| n.up)
        .filter_map(|n| Some((n.facts.name.clone(), n.clock_skew_ms?)));
    let mut skewed: Vec<(String, i64)> = servers.chain(nodes).collect();
    skewed.sort_by_key(|(_, skew)| std::cmp::Reverse(skew.unsigned_abs()));
    let more = skewed.len().saturating_sub(MAX_CLOCKS_LISTED);
    let mut out: Vec<String> = skewed
        .iter()
        .take(MAX_CLOCKS_LISTED)
        .map(|(who, skew)| format!("the clock of {who} is {}", clock_skew::format_skew(*skew)))
        .collect();
    if more > 0 {
        out.push(format!(
            "{more} more clocks are skewed; run `optimus nodes` for details"
        ));
    }
    out
}

fn membership_warnings(
    version: u32,
    servers: &[ServerView],
    report: &ClusterReport,
) -> Vec<String> {
    let voters: Vec<u64> = report
        .members
        .iter()
        .filter(|m| m.voter)
        .map(|m| m.id)
        .collect();
    let dead: Vec<&ServerView> = servers
        .iter()
        .filter(|s| voters.contains(&s.id) && !s.alive)
        .collect();
    let mut out = Vec::new();
    let spare = voters.len().saturating_sub(1) / 2;
    let needed = voters.len() / 2 + 1;
    let voter_count = voters.len();
    let reachable = voters.len() - dead.len().min(voters.len());
    if reachable < needed {
        out.push(format!(
            "no quorum: {reachable} of {voter_count} voting servers are reachable and {needed} are required, so no changes can be made; \
             bring a server back online, or run `optimus cluster recover` if they are permanently lost; if their addresses have changed, \
             restart each server with --peer instead"
        ));
    } else if report.leader == 0 {
        out.push("the cluster has no leader; an election takes a few seconds".to_owned());
    }
    match voters.len() {
        2 => out.push(
            "the cluster has 2 voting servers: losing either blocks all changes; add a third"
                .to_owned(),
        ),
        4 => out.push(
            "4 voting servers tolerate only one failure, the same as 3; add a fifth or remove one"
                .to_owned(),
        ),
        _ => {}
    }
    for server in &dead {
        out.push(format!(
            "server {} ({}) is not responding",
            server.id, server.name
        ));
    }
    if !dead.is_empty() && reachable >= needed && dead.len() >= spare {
        let more = spare.saturating_sub(dead.len());
        out.push(match more {
            0 => "losing one more server will block all changes".to_owned(),
            n => format!("the cluster can tolerate {n} more server failures"),
        });
    }
    let (leaving, staying): (Vec<&ServerView>, Vec<&ServerView>) = servers
        .iter()
        .filter(|s| voters.contains(&s.id))
        .partition(|s| s.role == ServerRole::Leaving);
    if reachable >= needed && staying.iter().filter(|s| s.alive).count() * 2 <= staying.len() {
        out.extend(leaving.iter().map(|server| {
            format!(
                "server {} cannot leave yet, because the others would have no quorum; keep it running until you start or remove \
                 the unreachable servers, or join a new one",
                server.id
            )
        }));
    }
    for server in servers.iter().filter(|s| s.level > version) {
        out.push(format!(
            "server {} ({}) supports version {}, but older servers keep the cluster at version {version}",
            server.id, server.name, server.level
        ));
    }
    out
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use optimus_common::ClusterId;
    use optimus_core::state::{Cluster, ServerRow};

    use super::*;

    fn row(id: u64, leaving: bool) -> (u64, Arc<ServerRow>) {
        let text = || format!("s{id}");
        let row = ServerRow {
            id,
            name: text(),
            address: text(),
            api: text(),
            key_fingerprint: vec![],
            version: text(),
            level: 2,
            joined_at: Timestamp(id),
            leaving,
            ca_trusted: 0,
            ca_signer: 0,
            clock_skew_ms: None,
        };
        (id, Arc::new(row))
    }

    #[test]
    fn view_combines_state_and_leader_report() {
        let cluster = Cluster {
            id: ClusterId(uuid::Uuid::nil()),
            created_at: Timestamp(0),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
            version: 2,
            authorities: Default::default(),
            recovery_hold: None,
        };
        let mut state = State::default();
        state.cluster = Some(cluster);
        state.servers = [row(1, false), row(2, false), row(3, true), row(9, false)]
            .into_iter()
            .collect();
        let member = |id, voter, silent_ms| MemberReport {
            id,
            voter,
            silent_ms,
            lag: Some(0),
        };
        let members = vec![
            member(1, true, Some(0)),
            member(2, true, Some(60_000)),
            member(3, true, Some(10)),
        ];
        let cluster_view = view(
            &state,
            &ClusterReport {
                leader: 1,
                term: 4,
                last_log: 10,
                members,
            },
        )
        .unwrap_or_else(|| panic!("a cluster"));
        let roles: Vec<_> = cluster_view
            .servers
            .iter()
            .map(|s| (s.id, s.role, s.alive))
            .collect();
        use ServerRole::*;
        assert_eq!(
            roles,
            [
                (1, Leader, true),
                (2, Voter, false),
                (3, Leaving, true),
                (9, Joining, false)
            ]
        );
        assert_eq!(
            cluster_view.warnings,
            [
                "server 2 (s2) is not responding",
                "losing one more server will block all changes",
                "server 3 cannot leave yet, because the others would have no quorum; keep it running until you start or remove \
                 the unreachable servers, or join a new one"
            ]
        );
        let alone = vec![
            member(1, true, Some(0)),
            member(2, true, None),
            member(3, true, None),
        ];
        let cluster_view = view(
            &state,
            &ClusterReport {
                leader: 0,
                term: 4,
                last_log: 10,
                members: alone,
            },
        )
        .unwrap_or_else(|| panic!("a cluster"));
        assert_eq!(
            (cluster_view.leader, cluster_view.servers[0].role),
            (None, Voter)
        );
        assert!(
            cluster_view.warnings[0]
                .starts_with("no quorum: 1 of 3 voting servers are reachable and 2 are required"),
            "{:?}",
            cluster_view.warnings
        );
        assert_eq!(
            cluster_view.warnings.len(),
            3,
            "there must be no warning about one more failure without a quorum"
        );
        let electing = vec![
            member(1, true, Some(0)),
            member(2, true, Some(0)),
            member(3, true, None),
        ];
        let cluster_view = view(
            &state,
            &ClusterReport {
                leader: 0,
                term: 4,
                last_log: 10,
                members: electing,
            },
        )
        .unwrap_or_else(|| panic!("a cluster"));
        assert!(
            cluster_view
                .warnings
                .iter()
                .any(|w| w.starts_with("the cluster has no leader")),
            "{:?}",
            cluster_view.warnings
        );
        let two = vec![member(1, true, Some(0)), member(2, true, Some(0))];
        let cluster_view = view(
            &state,
            &ClusterReport {
                leader: 1,
                term: 4,
                last_log: 10,
                members: two,
            },
        )
        .unwrap_or_else(|| panic!("a cluster"));
        assert!(
            cluster_view.warnings[0].contains("add a third"),
            "{:?}",
            cluster_view.warnings
        );
    }
}
