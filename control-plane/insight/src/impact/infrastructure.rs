//! Judges the parts that all workloads share: the control plane, the ingress and the store of build artifacts.

use optimus_api_types::v1::ImpactKind;
use optimus_api_types::v1::ImpactOutcome::{AtRisk, Degraded, Down, Serves};
use optimus_common::Span;
use optimus_common::artifact::Digest;
use optimus_core::ingress::{dns, is_ingress_node};
use optimus_core::state::{Node, State};

use super::simulation::Loss;
use super::{Finding, Verdict, total};

/// Time for the remaining servers to elect a leader, and for clients to reach it.
const ELECTION: Span = Span::secs(5);
/// Time until a lost node has left the managed DNS records, even if it ran the leader.
const DNS_UPDATE: Span = Span::secs(20);

pub(super) fn control_plane(loss: &Loss<'_>) -> Option<Finding> {
    if loss.host.servers.is_empty() && loss.has_quorum {
        return None;
    }
    let total = loss.topology.voters.len();
    let left = loss.topology.servers_left(loss.host);
    let verdict = if loss.has_quorum {
        Verdict::pauses(
            ELECTION,
            format!("{left} of {total} servers keep the quorum; changes wait for an election"),
        )
    } else {
        let remedy = if loss.topology.responding.len() < total {
            "start the servers that are down; see `optimus cluster status`"
        } else {
            "run three servers on separate hosts; see `optimus cluster join-token`"
        };
        let detail = format!(
            "{left} of {total} servers are no quorum, so nothing is deployed, replaced, failed over or backed up, and no job or sleeping service starts"
        );
        Verdict::new(Down, detail).remedy(remedy)
    };
    Some(verdict.of_cluster(ImpactKind::ControlPlane, "control plane"))
}

/// Returns whether a node is up and has an ingress port open.
pub(super) fn serves_ingress(state: &State, node: &Node) -> bool {
    let proxy = node.facts.proxy.as_ref();
    node.up
        && proxy.is_some_and(|proxy| proxy.http_port.or(proxy.https_port).is_some())
        && is_ingress_node(state, node)
}

/// Returns the host's node if visitors may be using it.
fn ingress_node<'a>(loss: &Loss<'a>) -> Option<&'a Node> {
    let state = loss.before;
    let settings = &state.ingress.settings;
    let is_used = state.claiming_workloads().next().is_some()
        || settings.base_domain.is_some()
        || settings.api_domain.is_some();
    let node = loss.host.node?;
    (is_used && loss.topology.ingress.contains(&node.id)).then_some(node)
}

/// Reports an ingress that no visitor can reach after the loss.
pub(super) fn ingress_outage(loss: &Loss<'_>) -> Option<Finding> {
    let state = loss.before;
    let node = ingress_node(loss)?;
    let verdict = if loss.topology.ingress.len() == 1 {
        Verdict::new(Down, "this is the only node that accepts visitors")
            .remedy("make a second node an ingress node")
    } else {
        let own = dns::public_addresses(node);
        let can_replace = |other: &Node| {
            other.id != node.id
                && loss.topology.ingress.contains(&other.id)
                && dns::is_healthy(state, other)
                && !dns::public_addresses(other).is_subset(&own)
        };
        let is_replaced =
            || loss.why_frozen().is_none() && state.nodes.values().any(|other| can_replace(other));
        state.ingress.dns_records.iter().find(|(name, record)| {
            !record.addresses.is_empty()
                && record.addresses.is_subset(&own)
                && !(dns::is_followed(state, name) && is_replaced())
        })?;
        Verdict::new(Down, "DNS names only this host, and would not change").remedy(format!(
            "fix the DNS problems in `optimus status`, and give a second ingress node the label `{}`",
            dns::PUBLIC_ADDRESS_LABEL
        ))
    };
    Some(verdict.of_cluster(ImpactKind::Ingress, "ingress"))
}

/// Reports how visitors find the other ingress nodes, unless there is an [outage](ingress_outage).
pub(super) fn ingress_failover(loss: &Loss<'_>) -> Option<Finding> {
    let state = loss.before;
    let node = ingress_node(loss).filter(|_| ingress_outage(loss).is_none())?;
    let settings = &state.ingress.settings;
    let managed = dns::managed_names(settings);
    let own = dns::public_addresses(node);
    let mut records = state.ingress.dns_records.values();
    let is_published = records.any(|record| !record.addresses.is_disjoint(&own));
    let ttl = Span::secs(settings.dns_records.ttl().into());
    let drained_at = node.drain.as_ref().map(|drain| drain.started_at);
    let may_be_cached =
        !own.is_empty() && drained_at.is_some_and(|at| loss.now < at + DNS_UPDATE + ttl);
    let verdict = match loss.why_frozen() {
        _ if managed.is_empty() || !loss.topology.are_all_names_followed() => Verdict::new(
            AtRisk,
            "visitors that DNS sends to this host fail, unless a load balancer or a floating IP takes it out",
        )
        .remedy(match managed.is_empty() {
            true => "run `optimus domains set --dns-records on`",
            false => "manage every domain with `optimus domains set --dns-name NAME`; a CNAME to a managed name is safe too, but is not checked",
        }),
        _ if !is_published && may_be_cached => Verdict::pauses(
            ttl,
            "this host has left DNS, but some new connections fail until cached records expire",
        ),
        _ if !is_published => Verdict::new(Serves, "no DNS record names this host"),
        Some((cause, remedy)) => {
            Verdict::new(AtRisk, format!("DNS keeps naming this host: {cause}")).remedy(remedy)
        }
        None => Verdict::pauses(
            total([DNS_UPDATE, ttl]),
            "some new connections fail until DNS drops this host and cached records expire",
        ),
    };
    Some(verdict.of_cluster(ImpactKind::Ingress, "ingress"))
}

/// Returns whether no server that remains has an artifact.
pub(super) fn is_lost(loss: &Loss<'_>, digest: &Digest) -> bool {
    let mut left = loss.topology.responding.difference(&loss.host.servers);
    let artifact = loss.before.artifacts.get(digest);
    !loss.topology.voters.is_empty()
        && artifact.is_some_and(|artifact| !left.any(|server| artifact.holders.contains(server)))
}

pub(super) fn artifacts(loss: &Loss<'_>) -> Option<Finding> {
    let stored = &loss.before.artifacts;
    if loss.host.servers.is_empty() || stored.is_empty() {
        return None;
    }
    let verdict = match stored.keys().filter(|digest| is_lost(loss, digest)).count() {
        0 => Verdict::new(Serves, "other servers have every built image and artifact"),
        lost => Verdict::new(
            Degraded,
            format!(
                "no other server has {lost} of {} built images and artifacts, so they must be built again",
                stored.len()
            ),
        )
        .remedy("run three servers on separate hosts, which copy them automatically"),
    };
    Some(verdict.of_cluster(ImpactKind::Artifacts, "build artifacts"))
}
