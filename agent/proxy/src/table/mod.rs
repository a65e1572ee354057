//! The routing table in the form that requests use. A change builds a new table that shares all unchanged parts.

pub mod backend;
mod balance;
pub mod body;
pub mod breaker;
mod certificates;
pub mod credentials;
mod hosts;
mod limits;
pub mod peer;
pub(crate) mod pool;
pub mod site;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use optimus_common::routing::{Challenge, Entry, FallbackCertificate, RoutingTable, Settings};
use optimus_common::spec::network::Route;
use optimus_common::{Name, NodeId, WorkloadKey};
use rustls::sign::CertifiedKey;

use self::backend::Backend;
use self::hosts::{HostMap, Router};
use self::peer::Node;

#[derive(Default)]
pub struct Table {
    pub generation: u64,
    pub settings: Settings,
    pub nodes: HashMap<NodeId, Arc<Node>>,
    pub services: HashMap<WorkloadKey, Arc<Backend>>,
    pub api: Option<Arc<Backend>>,
    pub api_tls: Option<Arc<rustls::ClientConfig>>,
    pub routes: Router<Arc<Backend>>,
    /// The service and port name behind each published TCP port.
    pub published: BTreeMap<u16, (WorkloadKey, Name)>,
    pub certificates: HostMap<Arc<CertifiedKey>>,
    /// Pending challenges by host, each with its TLS-ALPN-01 certificate.
    pub challenges: HashMap<String, (Challenge, Arc<CertifiedKey>)>,
    /// Loaded certificates by name, because parsing a key is slow.
    loaded: HashMap<String, Arc<CertifiedKey>>,
}

impl Table {
    /// Builds the table for `source`. An entry that cannot be used is logged and skipped.
    pub fn build(source: &RoutingTable, previous: &Table) -> Table {
        let mut table = Table {
            generation: source.generation,
            ..Table::default()
        };
        for entry in source.entries.values() {
            if let Err(error) = table.add(entry, previous) {
                tracing::error!(entry = ?entry.key(), %error, "skipping an invalid entry of the routing table");
            }
        }
        for (_, removed) in previous
            .services
            .iter()
            .filter(|(key, _)| !table.services.contains_key(key))
        {
            removed
                .endpoints
                .iter()
                .for_each(|endpoint| endpoint.health.pool.lock().retire());
        }
        table
    }

    fn add(
        &mut self,
        entry: &Entry,
        previous: &Table,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        match entry {
            Entry::Settings(settings) => {
                self.settings = settings.clone();
                let Some(api) = &settings.api else {
                    return Ok(());
                };
                (self.api, self.api_tls) = match previous.settings.api == settings.api {
                    true => (previous.api.clone(), previous.api_tls.clone()),
                    false => (
                        Some(Arc::new(Backend::for_api(api))),
                        Some(certificates::api_client(api)?),
                    ),
                };
                for (host, backend) in api
                    .hosts
                    .iter()
                    .filter_map(|host| Some((host.clone(), self.api.clone()?)))
                {
                    self.routes.insert(
                        &Route {
                            host,
                            path: String::new(),
                        },
                        backend,
                    );
                }
            }
            Entry::Node(peer) => {
                let unchanged = previous
                    .nodes
                    .get(&peer.id)
                    .filter(|old| old.peer == *peer)
                    .cloned();
                self.nodes.insert(
                    peer.id,
                    unchanged.unwrap_or_else(|| Arc::new(Node::new(peer.clone()))),
                );
            }
            Entry::Service(service) => {
                let backend = match previous.services.get(&service.key) {
                    Some(old) if old.service.as_ref() == Some(service) => Arc::clone(old),
                    old => Arc::new(Backend::for_service(service.clone(), old.map(|old| &**old))),
                };
                service
                    .all_routes()
                    .iter()
                    .for_each(|route| self.routes.insert(route, Arc::clone(&backend)));
                for host in service.redirects.keys() {
                    let route = Route {
                        host: host.clone(),
                        path: String::new(),
                    };
                    self.routes.insert(&route, Arc::clone(&backend));
                }
                self.published.extend(
                    service
                        .published
                        .iter()
                        .map(|port| (port.number, (service.key.clone(), port.name.clone()))),
                );
                self.services.insert(service.key.clone(), backend);
            }
            Entry::Certificate(certificate) => {
                let is_unchanged = |old: &&Arc<CertifiedKey>| {
                    old.cert
                        .iter()
                        .map(|der| &der[..])
                        .eq(certificate.chain.iter().map(|der| &der[..]))
                };
                let unchanged = previous
                    .loaded
                    .get(&certificate.name)
                    .filter(is_unchanged)
                    .cloned();
                let loaded = unchanged.map_or_else(|| certificates::load(certificate), Ok)?;
                for host in &certificate.hosts {
                    self.certificates
                        .entry(host)
                        .or_insert_with(|| Arc::clone(&loaded));
                }
                self.loaded.insert(certificate.name.clone(), loaded);
            }
            Entry::Challenge(challenge) => {
                let unchanged = previous
                    .challenges
                    .get(&challenge.host)
                    .filter(|(old, _)| old == challenge);
                let certificate = unchanged.map_or_else(
                    || certificates::for_challenge(challenge),
                    |(_, old)| Ok(Arc::clone(old)),
                )?;
                self.challenges
                    .insert(challenge.host.clone(), (challenge.clone(), certificate));
            }
        }
        Ok(())
    }

    /// Returns this table's version of a backend from an older table.
    pub fn current(&self, backend: &Backend) -> Option<Arc<Backend>> {
        backend
            .service
            .as_ref()
            .map_or(self.api.as_ref(), |service| self.services.get(&service.key))
            // A request that was admitted to a public service must not reach its private release.
            .filter(|current| backend.is_private() || !current.is_private())
            .cloned()
    }

    /// Returns the certificate for a TLS server name, or the fallback certificate.
    pub fn certificate_for(&self, host: Option<&str>) -> Option<Arc<CertifiedKey>> {
        if let Some(certificate) = host.and_then(|host| self.certificates.get(host)) {
            return Some(Arc::clone(certificate));
        }
        match self.settings.fallback_certificate.as_ref()? {
            FallbackCertificate::SelfSigned => certificates::self_signed(),
            FallbackCertificate::Off => None,
            FallbackCertificate::Supplied(name) => self.loaded.get(name.as_str()).cloned(),
        }
    }

    pub fn is_trusted_proxy(&self, address: std::net::IpAddr) -> bool {
        self.settings
            .trusted_proxies
            .iter()
            .any(|network| network.contains(address))
    }
}
