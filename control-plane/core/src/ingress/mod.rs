//! Ingress decisions: which workload serves a route, which certificate serves a host, and which URLs result.

mod acme_settings;
pub mod budget;
mod certificates;
mod conflicts;
mod default_hosts;
pub mod dns;
mod dns_settings;
pub mod gates;
pub mod host_ports;
pub mod orders;
mod ports;
mod rotation;
mod routes;
mod settings;
mod tunnels;
mod urls;
pub mod visitors;

pub use acme_settings::{AcmeSecrets, update_acme_credentials};
pub use certificates::{
    CertificateInUse, CertificateLookup, base_wildcard, certificates_in_use, is_localhost,
    is_orderable,
};
pub(crate) use conflicts::{check_deploy, check_settings};
pub use default_hosts::default_host;
pub use dns_settings::update_dns_records;
pub(crate) use ports::check_ports;
pub use rotation::is_out_of_service;
pub use routes::is_alias;
pub use routes::{
    has_route, host_routes, hosts, noindex_hosts, published_ports_of, redirects_of, route_rivals,
    routes_of,
};
pub use settings::{is_ingress_node, updated_settings};
pub use tunnels::{BlockedTunnel, blocked_tunnels};
pub use urls::{api_url, public_url, server_url, url_of, urls_of};
