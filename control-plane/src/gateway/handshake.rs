//! The agent handshake: authenticates the certificate, validates the node's facts and sends the welcome. Also renews
//! agent certificates.
//!
//! A clone that includes the original's memory, name and address looks like a host that lost its network, so the newest session
//! wins. The probe for a clone delays a host that restarts within its lease by up to 3 s.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::protocol::{
    Blob, Hello, NodeFingerprint, PROTOCOL, PeerRejection, RenewRequest, RenewResponse, Welcome,
};
use optimus_common::reason::{Code, code};
use optimus_common::{NodeId, Span, Timestamp};
use optimus_core::state::{ApplyResult, Command, EventDetail, Node, State};
use optimus_host::telemetry::ErrorChain;
use optimus_host::tls::{PeerIdentity, Role};
use quinn::Connection;
use rustls_pki_types::CertificateDer;

use super::leases::LEADER_CONTACT_TIMEOUT;
use super::{HEARTBEAT, Shared, calls};
use crate::identity::VerifiedCsr;
use crate::recovery::volumes::add_recent_uses;
use crate::store::ProposeError;

/// How long the handshake waits for this server to catch up with the agent's generation.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between events about a duplicate node identity, so that they cannot push out all other events.
const DUPLICATE_EVENT_INTERVAL: Span = Span::secs(3600);
/// Maximum string length in a node's facts, and maximum number of entries in each list.
const FACT_TEXT_MAX: usize = 512;
const FACT_ENTRIES_MAX: usize = 128;

/// The reason for refusing an agent.
#[derive(Debug)]
pub(super) struct Rejection {
    pub code: &'static Code,
    pub message: String,
}

impl Rejection {
    pub fn new(code: &'static Code, message: impl Into<String>) -> Self {
        Rejection {
            code,
            message: message.into(),
        }
    }
    pub fn to_message(&self) -> PeerRejection {
        PeerRejection {
            code: self.code.code.into(),
            message: self.message.clone(),
        }
    }
}

/// Returns the highest protocol version that both sides support.
pub fn negotiate(ours: (u16, u16), theirs: (u16, u16)) -> Option<u16> {
    let highest = ours.1.min(theirs.1);
    (highest >= ours.0.max(theirs.0) && theirs.0 <= theirs.1).then_some(highest)
}

pub fn version_mismatch_message(theirs: (u16, u16)) -> String {
    format!(
        "the agent supports protocol versions {} to {}, but this server supports {} to {}; upgrade the {}",
        theirs.0,
        theirs.1,
        PROTOCOL.0,
        PROTOCOL.1,
        if theirs.1 < PROTOCOL.0 {
            "agent"
        } else {
            "servers"
        }
    )
}

/// An agent that has authenticated with its certificate.
pub(super) struct AgentPeer {
    pub node: NodeId,
    key_fingerprint: [u8; 32],
    pub not_after: Timestamp,
    /// Set if the TLS handshake accepted a certificate that is valid only for renewal. Holds the reason.
    pub renew_only: Option<String>,
}

/// Identifies the agent from its certificate. The TLS handshake has verified that the cluster's CA signed it, or that
/// its key is registered.
pub(super) fn identify(shared: &Shared, connection: &Connection) -> Result<AgentPeer, Rejection> {
    let chain = connection
        .peer_identity()
        .and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    let Some(certificate) = chain.as_ref().and_then(|chain| chain.first()) else {
        return Err(Rejection::new(
            &code::NODE_REFUSED,
            "a client certificate is required",
        ));
    };
    let identity = PeerIdentity::from_certificate(certificate)
        .map_err(|e| Rejection::new(&code::NODE_REFUSED, ErrorChain(&e).to_string()))?;
    if identity.cluster != shared.identity.cluster() {
        return Err(Rejection::new(
            &code::NODE_REFUSED,
            format!(
                "the certificate belongs to cluster {}, but this is cluster {}",
                identity.cluster,
                shared.identity.cluster()
            ),
        ));
    }
    let Role::Agent(node) = identity.role else {
        return Err(Rejection::new(
            &code::NODE_REFUSED,
            format!(
                "the certificate belongs to {}, not to an agent",
                identity.role
            ),
        ));
    };
    let only_renew = if shared.store.env.clock.now() > identity.not_after {
        Some(format!(
            "the node's certificate expired at {}",
            identity.not_after
        ))
    } else if !shared.identity.roots().has_issued(certificate) {
        Some("the node's certificate was signed by a CA that is no longer trusted".to_owned())
    } else {
        None
    };
    Ok(AgentPeer {
        node,
        key_fingerprint: identity.key_fingerprint,
        not_after: identity.not_after,
        renew_only: only_renew,
    })
}

/// Returns the node's row if the peer's key is the registered one. A removed node has no row, which is how it is
/// revoked.
pub(super) fn registered_node<'a>(
    state: &'a State,
    peer: &AgentPeer,
) -> Result<&'a Node, Rejection> {
    let Some(node) = state.nodes.get(&peer.node) else {
        return Err(Rejection::new(
            &code::NODE_REFUSED,
            format!(
                "node {} is not in this cluster: it was removed, or never joined",
                peer.node
            ),
        ));
    };
    if node.key_fingerprint != peer.key_fingerprint {
        return Err(Rejection::new(
            &code::NODE_REFUSED,
            format!(
                "the certificate's key does not match the key registered for node {}",
                peer.node
            ),
        ));
    }
    Ok(node)
}

/// Like [`registered_node`], but checks again with a linearizable read before refusing.
async fn ensure_registered(shared: &Shared, peer: &AgentPeer) -> Result<Arc<State>, Rejection> {
    let state = shared.store.state();
    if registered_node(&state, peer).is_ok() {
        return Ok(state);
    }
    let state = shared.store.read().await.map_err(unavailable)?;
    registered_node(&state, peer)?;
    Ok(state)
}

fn unavailable(error: ProposeError) -> Rejection {
    Rejection::new(&code::NO_LEADER, error.to_string())
}

/// The facts that an agent reported in its handshake.
pub(super) struct ReportedFacts {
    pub reported: NodeFingerprint,
    /// The node is up under a different boot id: it rebooted before it was declared down, or two hosts share one
    /// identity.
    pub is_another_boot: bool,
}

/// Validates the agent's `Hello` and marks the node up. Returns the welcome, the agent's generation and its facts.
pub(super) async fn welcome(
    shared: &Shared,
    peer: &AgentPeer,
    hello: Hello,
) -> Result<(Welcome, u64, ReportedFacts), Rejection> {
    let Hello {
        versions,
        node,
        generation,
        facts,
    } = hello;
    let version = negotiate(PROTOCOL, versions).ok_or_else(|| {
        Rejection::new(&code::PROTOCOL_MISMATCH, version_mismatch_message(versions))
    })?;
    if node != peer.node {
        return Err(Rejection::new(
            &code::NODE_REFUSED,
            format!(
                "the agent claims to be node {node}, but its certificate is for node {}",
                peer.node
            ),
        ));
    }
    ensure_serving(shared)?;
    wait_for_generation(shared, generation).await?;
    let mut said = decode_facts(&facts).map_err(|what| Rejection::new(&code::BAD_REQUEST, what))?;
    let state = ensure_registered(shared, peer).await?;
    let row = registered_node(&state, peer)?;
    add_recent_uses(&state, &facts, &mut said);
    if row.up
        && !is_same_host(&row.facts, &said)
        && Box::pin(calls::is_responsive(shared, node)).await
    {
        return Err(reject_duplicate(shared, row, said).await);
    }
    let is_another_boot = row.up && row.facts.boot_id != said.boot_id;
    let facts = said.clone();
    if (!row.up || row.facts != facts)
        && let ApplyResult::Refused(refusal) = shared
            .store
            .propose(Command::NodeUp { node, facts })
            .await
            .map_err(unavailable)?
    {
        return Err(Rejection::new(&code::NODE_REFUSED, refusal.to_string()));
    }
    let facts = ReportedFacts {
        reported: said,
        is_another_boot,
    };
    Ok((
        Welcome {
            version,
            cluster: shared.identity.cluster(),
            heartbeat: HEARTBEAT.into(),
        },
        generation,
        facts,
    ))
}

/// Best-effort check that distinguishes a host from a clone of its disk. A host that rebooted or changed address also
/// counts as different.
fn is_same_host(recorded: &NodeFingerprint, reported: &NodeFingerprint) -> bool {
    (&recorded.boot_id, &recorded.name, &recorded.address)
        == (&reported.boot_id, &reported.name, &reported.address)
}

/// Refuses a host that claims another live host's node identity, and records an event.
async fn reject_duplicate(shared: &Shared, row: &Node, reported: NodeFingerprint) -> Rejection {
    let Node {
        id, facts: first, ..
    } = row;
    let subject = format!("node/{}", first.name);
    let message = EventDetail::duplicate_node(&reported.name, &reported.address).to_string();
    let now = shared.store.env.clock.now();
    let events = shared.store.state().events.clone();
    let is_recorded = events.values().any(|e| {
        e.subject == subject
            && now.since(e.at) < DUPLICATE_EVENT_INTERVAL
            && e.render_message() == message
    });
    let command = Command::RecordDuplicateNode {
        node: *id,
        name: reported.name,
        address: reported.address,
    };
    if !is_recorded && let Err(error) = shared.store.propose(command).await {
        tracing::debug!(node = %id, %error, "failed to record the duplicate node event");
    }
    Rejection::new(
        &code::DUPLICATE_NODE,
        format!(
            "{} at {} is already connected with this node's identity",
            first.name, first.address
        ),
    )
}

/// Refuses sessions while this server has no contact with a leader, because its agents' reports could not be delivered.
/// Also refuses them until the state has been upgraded.
pub(super) fn ensure_serving(shared: &Shared) -> Result<(), Rejection> {
    if shared.store.state().awaits_upgrade() {
        return Err(Rejection::new(
            &code::NO_LEADER,
            "the cluster is waiting for the upgrade of all its servers",
        ));
    }
    let now = shared.store.env.clock.monotonic();
    match shared.leases.serving_since(now, &shared.store.status()) {
        Some(_) => Ok(()),
        None => Err(Rejection::new(
            &code::NO_LEADER,
            format!(
                "this server has had no contact with a leader for {} s",
                LEADER_CONTACT_TIMEOUT.as_secs()
            ),
        )),
    }
}

/// Waits until this server's state has reached the agent's generation. Desired sets never go backwards, so a lagging
/// follower would have nothing to send. The leader is never behind: if it appears to be, the cluster was restored from
/// a backup, and the agent stays connected and waits.
async fn wait_for_generation(shared: &Shared, generation: u64) -> Result<(), Rejection> {
    let mut applied = shared.store.applied();
    let reached = async {
        while shared.store.state().index < generation {
            if applied.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = reached => Ok(()),
        () = shared.store.env.clock.sleep(CATCH_UP_TIMEOUT) => match shared.store.status().is_leader {
            true => Ok(()),
            false => Err(Rejection::new(&code::NO_LEADER, "this server's state is older than the agent's desired set")),
        },
    }
}

/// Decodes and checks a node's facts. Its proxy's problems are shortened instead of rejected, because their number and
/// text depend on what users deploy.
pub(super) fn decode_facts(facts: &Blob) -> Result<NodeFingerprint, String> {
    let mut facts: NodeFingerprint = facts
        .decode()
        .map_err(|e| format!("failed to decode the node's facts: {e}"))?;
    if let Some(proxy) = &mut facts.proxy {
        proxy.problems.truncate(FACT_ENTRIES_MAX);
        proxy.unreachable_nodes.truncate(FACT_ENTRIES_MAX);
        proxy.configured_ports.truncate(FACT_ENTRIES_MAX);
        for problem in &mut proxy.problems {
            *problem = problem.replace(char::is_control, " ");
            while problem.len() > FACT_TEXT_MAX {
                problem.pop();
            }
        }
    }
    check_facts(&facts).map(|()| facts)
}

/// Limits the size and content of the facts that a node can write to the replicated state.
fn check_facts(facts: &NodeFingerprint) -> Result<(), String> {
    let NodeFingerprint {
        name,
        version,
        cpu: _,
        memory: _,
        arch,
        kernel,
        cgroup,
        unenforced,
        drivers,
        ports,
        address,
        boot_id,
        labels,
        attributes,
        pool: _,
        disk: _,
        disk_free: _,
        reserved: _,
        devices,
        load: _,
        conditions,
        proxy: _, // bounded by `decode_facts`
    } = facts;
    let texts = [name, version, arch, kernel, cgroup, address, boot_id]
        .into_iter()
        .chain(unenforced)
        .chain(drivers)
        .chain(labels.keys())
        .chain(labels.values())
        .chain(attributes.keys())
        .chain(attributes.values())
        .chain(conditions.iter().flat_map(|c| [&c.kind, &c.message]))
        .chain(
            devices
                .iter()
                .flat_map(|d| [&d.vendor, &d.kind, &d.name].into_iter().chain(&d.ids)),
        )
        .chain(
            devices
                .iter()
                .flat_map(|d| d.paths.keys().chain(d.paths.values().flatten())),
        )
        .chain(
            devices
                .iter()
                .flat_map(|d| d.attributes.keys().chain(d.attributes.values())),
        );
    for text in texts {
        if text.len() > FACT_TEXT_MAX || text.chars().any(char::is_control) {
            return Err(format!(
                "a value in the node's facts is longer than {FACT_TEXT_MAX} bytes or contains control characters"
            ));
        }
    }
    for (what, count) in [
        ("unenforced limits", unenforced.len()),
        ("drivers", drivers.len()),
        ("labels", labels.len()),
        ("attributes", attributes.len()),
        ("conditions", conditions.len()),
        ("device types", devices.len()),
    ] {
        if count > FACT_ENTRIES_MAX {
            return Err(format!(
                "the node's facts list {count} {what}; the limit is {FACT_ENTRIES_MAX}"
            ));
        }
    }
    for group in devices {
        let ids = group.ids.len();
        let entries = group
            .attributes
            .len()
            .max(group.paths.values().map(Vec::len).sum());
        if ids > FACT_ENTRIES_MAX || entries > FACT_ENTRIES_MAX {
            return Err(format!(
                "the node's facts list a device type ({ids} devices) with more than {FACT_ENTRIES_MAX} devices, attributes or paths"
            ));
        }
    }
    if ports.0 > ports.1 {
        return Err(format!(
            "the node's port range {} to {} is empty",
            ports.0, ports.1
        ));
    }
    Ok(())
}

/// Issues a new certificate for the same node and key. Changing the key would lock out an agent that lost the response,
/// so a new key requires joining again.
pub(super) async fn renew(
    shared: &Shared,
    peer: &AgentPeer,
    request: &RenewRequest,
) -> Result<(RenewResponse, Timestamp), Rejection> {
    ensure_registered(shared, peer).await?;
    let key = VerifiedCsr::parse(&request.csr)
        .map_err(|e| Rejection::new(&code::BAD_REQUEST, ErrorChain(&e).to_string()))?;
    if key.key_fingerprint != peer.key_fingerprint {
        return Err(Rejection::new(
            &code::NODE_REFUSED,
            "a certificate can only be renewed with the same key",
        ));
    }
    let issued = shared.identity.issue_agent(&key, peer.node).map_err(|e| {
        tracing::error!(node = %peer.node, error = %ErrorChain(&e), "failed to issue a certificate");
        Rejection::new(&code::INTERNAL, "the server failed to issue a certificate; see the server's log")
    })?;
    let command = Command::NodeCertificate {
        node: peer.node,
        key_fingerprint: key.key_fingerprint.to_vec(),
        expires_at: issued.expires_at,
    };
    match shared.store.propose(command).await.map_err(unavailable)? {
        ApplyResult::Refused(refusal) => {
            Err(Rejection::new(&code::NODE_REFUSED, refusal.to_string()))
        }
        _ => Ok((
            RenewResponse {
                certificate: issued.certificate,
                ca: issued.issuer,
            },
            issued.expires_at,
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiation_picks_the_highest_common_version() {
        for (ours, theirs, agreed) in [
            ((1, 1), (1, 1), Some(1)),
            ((1, 3), (2, 5), Some(3)),
            ((3, 4), (1, 3), Some(3)),
            ((2, 3), (1, 1), None),
            ((1, 1), (2, 3), None),
            ((1, 3), (3, 1), None),
        ] {
            assert_eq!(negotiate(ours, theirs), agreed, "{ours:?} {theirs:?}");
        }
    }

    #[test]
    fn proxy_problems_are_shortened() {
        let problems = vec![format!("a\n{}", "é".repeat(FACT_TEXT_MAX)); FACT_ENTRIES_MAX + 1];
        let proxy = Some(optimus_common::protocol::ProxyFacts {
            problems,
            ..Default::default()
        });
        let facts = decode_facts(&Blob::encode(&NodeFingerprint {
            proxy,
            ..NodeFingerprint::default()
        }));
        let expected = vec![format!("a {}", "é".repeat(FACT_TEXT_MAX / 2 - 1)); FACT_ENTRIES_MAX];
        assert_eq!(
            facts.map(|facts| facts.proxy.map(|proxy| proxy.problems)),
            Ok(Some(expected))
        );
    }

    #[test]
    fn facts_are_bounded() {
        let valid = NodeFingerprint {
            ports: (20000, 30000),
            ..NodeFingerprint::default()
        };
        assert!(check_facts(&valid).is_ok());
        assert!(
            check_facts(&NodeFingerprint {
                name: "x".repeat(FACT_TEXT_MAX + 1),
                ..valid.clone()
            })
            .is_err()
        );
        assert!(
            check_facts(&NodeFingerprint {
                kernel: "a\u{1b}[31m".into(),
                ..valid.clone()
            })
            .is_err()
        );
        assert!(
            check_facts(&NodeFingerprint {
                drivers: vec![String::new(); FACT_ENTRIES_MAX + 1],
                ..valid.clone()
            })
            .is_err()
        );
        assert!(
            check_facts(&NodeFingerprint {
                ports: (2, 1),
                ..valid
            })
            .is_err()
        );
    }
}
