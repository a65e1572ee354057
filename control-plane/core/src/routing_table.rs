//! Builds the entries of the routing table that servers send to proxies, and finds those that a state change affects.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use imbl::ordmap::DiffItem;
use optimus_common::routing::{ApiRoute, Challenge, Peer, Replica, Service, Settings};
use optimus_common::spec::Kind;
use optimus_common::spec::network::HtmlPage;
use optimus_common::{NodeId, Span, WorkloadKey};

use crate::endpoints;
use crate::ingress::gates::{gate_of, services_with_changed_gates};
use crate::ingress::{
    is_ingress_node, is_out_of_service, noindex_hosts, published_ports_of, redirects_of,
    route_rivals, routes_of,
};
use crate::previews::{effective_grants, services_with_changed_grants};
use crate::standby;
use crate::state::{Alloc, State};
use crate::state_diff::{self, ChangedObject};

/// Minimum time for which proxies hold a request for a service that scales to zero, which must cover a cold start.
const WAKE_HOLD_MIN: Span = Span::secs(60);

/// Returns a workload's entry, or `None` if it does not exist, is a job or has no ports.
pub fn service(state: &State, key: &WorkloadKey) -> Option<Service> {
    let workload = state.workload(key)?;
    let spec = &state.release(key, workload.release)?.spec;
    // Without a listed port there is no route, so the name is never used.
    let placeholder = || "http".parse().ok().filter(|_| spec.network.all_ports);
    let http_port = spec
        .http_port()
        .or_else(placeholder)
        .filter(|_| spec.kind != Kind::Job)?;
    let to_replica = |(alloc, weight): (&Alloc, u32)| Replica {
        alloc: alloc.id,
        name: alloc.name(),
        node: alloc.node,
        release: alloc.release,
        weight,
        host_ports: alloc.ports.iter().cloned().collect(),
    };
    let scales_to_zero = spec
        .autoscale
        .as_ref()
        .is_some_and(|policy| policy.min == 0);
    let mut policy = spec.network.ingress.clone();
    policy.maintenance_page = workload.maintenance.as_ref().and_then(|maintenance| {
        let page = maintenance.page.clone().map(HtmlPage::Html);
        page.or_else(|| spec.network.ingress.maintenance_page.clone())
    });
    if scales_to_zero {
        policy.hold = policy.hold.max(WAKE_HOLD_MIN);
    }
    let mut routes = routes_of(state, key);
    let noindex_hosts = noindex_hosts(state, key, &routes);
    let mut gate = gate_of(state, key).map(Box::new);
    if let Some(gate) = &mut gate {
        gate.routes = std::mem::take(&mut routes);
    }
    let maintenance = workload
        .maintenance
        .is_some()
        .then(|| std::mem::take(&mut routes));
    let serving = endpoints::serving(state, key);
    let unready = match serving.is_empty() && spec.network.all_ports {
        true => endpoints::unready(state, key),
        false => vec![],
    };
    Some(Service {
        key: key.clone(),
        ports: spec.service_ports(),
        allow_from: effective_grants(state, &spec.network.allow_from),
        routes,
        gate,
        http_port,
        published: published_ports_of(state, key),
        policy,
        expected: !workload.stopped
            && !workload.removing
            && (workload.replicas > 0 || scales_to_zero || spec.kind == Kind::Daemon),
        scales_to_zero,
        fails_over: standby::has_pair(state, key),
        replicas: serving.into_iter().map(to_replica).collect(),
        unready: unready
            .into_iter()
            .map(|alloc| to_replica((alloc, endpoints::DEFAULT_WEIGHT)))
            .collect(),
        redirects: redirects_of(state, key),
        maintenance,
        all_ports: spec.network.all_ports,
        aliases: spec.network.aliases.clone(),
        noindex_hosts,
    })
}

/// Returns a node's entry, which exists from its first connection.
///
/// A node that is down keeps it, because its proxy may still be running.
pub fn peer(state: &State, id: NodeId) -> Option<Peer> {
    let node = state
        .nodes
        .get(&id)
        .filter(|node| node.up || !node.facts.address.is_empty())?;
    Some(Peer {
        id,
        address: node.facts.address.clone(),
        tunnel_port: node
            .facts
            .proxy
            .as_ref()
            .and_then(|proxy| proxy.tunnel_port),
        key_fingerprint: node.key_fingerprint.clone(),
        ingress: is_ingress_node(state, node),
        down: !node.up,
        drained: is_out_of_service(state, node),
    })
}

/// Returns the settings. Only ingress nodes get an `api` route.
pub fn settings(state: &State, api: Option<ApiRoute>) -> Settings {
    let stored = &state.ingress.settings;
    Settings {
        trusted_proxies: stored.trusted_proxies.clone(),
        trusted_headers: stored.trusted_headers.clone(),
        proxy_protocol: stored.proxy_protocol,
        login: None,
        fallback_certificate: Some(stored.fallback_certificate.clone()),
        api,
    }
}

/// Returns the route to the API, if it has a domain. `roots` are the cluster's CA certificates.
pub fn api_route(state: &State, roots: Vec<Vec<u8>>, token: String) -> Option<ApiRoute> {
    let host = state.ingress.settings.api_domain.clone()?;
    let servers = state
        .servers
        .values()
        .filter(|row| !row.leaving)
        .map(|row| dialable(&row.api))
        .collect();
    Some(ApiRoute {
        hosts: vec![host],
        servers,
        roots,
        token: token.into_bytes().into(),
    })
}

/// Replaces a wildcard address with loopback. A server that advertises no address is known only to its own host.
pub fn dialable(address: &str) -> String {
    match address.parse::<SocketAddr>() {
        Ok(parsed) if parsed.ip().is_unspecified() => {
            format!("{}:{}", Ipv4Addr::LOCALHOST, parsed.port())
        }
        _ => address.to_owned(),
    }
}

/// Returns the entry of a host's pending challenge.
pub fn challenge(state: &State, host: &str) -> Option<Challenge> {
    let pending = state.ingress.orders.get(host)?.challenge.as_ref()?;
    Some(Challenge {
        host: host.to_owned(),
        token: pending.token.clone(),
        key_authorization: pending.key_authorization.clone(),
    })
}

/// The entries that may differ between two states.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Affected {
    pub services: BTreeSet<WorkloadKey>,
    pub nodes: BTreeSet<NodeId>,
    /// The hosts whose challenges may differ.
    pub challenges: BTreeSet<String>,
    pub certificates: bool,
}

/// Compares two states. The cost is proportional to their difference, unless the base domain or ingress label changed,
/// or a project with previews gained or lost an environment.
pub fn affected(before: &State, now: &State) -> Affected {
    let mut affected = Affected::default();
    for object in state_diff::between(before, now) {
        match object {
            ChangedObject::Workload(key) => affected.services.extend([key]),
            ChangedObject::Node(id) => affected.nodes.extend([id]),
            ChangedObject::Replica(..) | ChangedObject::Deployment(_) => {}
        }
    }
    if !affected.nodes.is_empty() {
        // Whether a drained node is out of service depends on the other nodes.
        let drained = now.nodes.values().filter(|node| node.drain.is_some());
        affected.nodes.extend(drained.map(|node| node.id));
    }
    let rivals: Vec<WorkloadKey> = affected
        .services
        .iter()
        .flat_map(|key| [before, now].map(|state| route_rivals(state, key)))
        .flatten()
        .collect();
    affected.services.extend(rivals);
    affected
        .services
        .extend(services_with_changed_gates(before, now));
    affected
        .services
        .extend(services_with_changed_grants(before, now));
    let old = &before.ingress;
    let new = &now.ingress;
    if old.settings.base_domain != new.settings.base_domain
        || old.settings.flat_urls != new.settings.flat_urls
    {
        affected.services.extend(now.workloads.keys().cloned());
    }
    if old.settings.ingress_label != new.settings.ingress_label {
        affected.nodes.extend(now.nodes.keys().copied());
    }
    affected
        .challenges
        .extend(old.orders.diff(&new.orders).map(|change| match change {
            DiffItem::Add(host, _)
            | DiffItem::Remove(host, _)
            | DiffItem::Update { new: (host, _), .. } => host.clone(),
        }));
    affected.certificates = old.certificates.diff(&new.certificates).next().is_some()
        || old.settings.fallback_certificate != new.settings.fallback_certificate
        || old
            .acme_certificates
            .diff(&new.acme_certificates)
            .next()
            .is_some();
    if affected.certificates && new.settings.flat_urls {
        // Certificates decide whether a private service's nested host is routed.
        let private = now
            .workloads
            .keys()
            .filter(|key| gate_of(now, key).is_some());
        affected.services.extend(private.cloned());
    }
    affected
}

/// Returns the highest endpoint generation or challenge index that is new in `now`, or 0. Deployments and ACME orders
/// wait until the proxies acknowledge a table of that generation.
pub fn awaited_generation(before: &State, now: &State) -> u64 {
    let endpoints = before
        .routes
        .diff(&now.routes)
        .filter_map(|change| new_value(change).copied());
    let orders = before
        .ingress
        .orders
        .diff(&now.ingress.orders)
        .filter_map(new_value);
    endpoints
        .chain(orders.filter_map(|order| Some(order.challenge.as_ref()?.index)))
        .max()
        .unwrap_or(0)
}

fn new_value<'n, K, V>(change: DiffItem<'_, 'n, K, V>) -> Option<&'n V> {
    match change {
        DiffItem::Add(_, value)
        | DiffItem::Update {
            new: (_, value), ..
        } => Some(value),
        DiffItem::Remove(..) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use optimus_common::Timestamp;

    use super::*;
    use crate::state::{AcmeOrder, PendingChallenge, RouterRow};

    #[test]
    fn challenge_is_awaited_and_an_acknowledgement_affects_nothing() {
        let empty = State::default();
        let mut ordered = State::default();
        let pending = PendingChallenge {
            token: "t".into(),
            key_authorization: "t.k".into(),
            index: 7,
        };
        Arc::make_mut(&mut ordered.ingress).orders.insert(
            "shop.test".into(),
            AcmeOrder {
                challenge: Some(pending),
                ..AcmeOrder::default()
            },
        );
        let only_challenge = Affected {
            challenges: ["shop.test".to_owned()].into(),
            ..Affected::default()
        };
        assert_eq!(
            (
                &affected(&empty, &ordered),
                awaited_generation(&empty, &ordered)
            ),
            (&only_challenge, 7)
        );
        assert_eq!(
            (
                &affected(&ordered, &empty),
                awaited_generation(&ordered, &empty)
            ),
            (&only_challenge, 0)
        );
        assert_eq!(
            challenge(&ordered, "shop.test").map(|entry| entry.key_authorization),
            Some("t.k".to_owned())
        );

        let mut acknowledged = ordered.clone();
        acknowledged.routers.insert(
            "edge".into(),
            RouterRow {
                generation: 7,
                acked_at: Timestamp(1),
            },
        );
        assert_eq!(
            (
                affected(&ordered, &acknowledged),
                awaited_generation(&ordered, &acknowledged)
            ),
            (Affected::default(), 0)
        );
    }

    #[test]
    fn wildcard_api_address_becomes_loopback() {
        assert_eq!(
            ["[::]:7600", "0.0.0.0:1", "cp.test:7600"].map(dialable),
            ["127.0.0.1:7600", "127.0.0.1:1", "cp.test:7600"]
        );
    }
}
