//! Converts routes, certificates and ingress settings to API types.

use optimus_api_types::v1::{self as api, CertificateSource, CertificateState};
use optimus_common::Timestamp;
use optimus_core::ingress::budget::CertificateBudget;
use optimus_core::ingress::dns::{managed_names, public_addresses};
use optimus_core::ingress::orders::scheduled_renewal;
use optimus_core::ingress::{
    CertificateLookup, base_wildcard, host_routes, hosts, is_alias, is_ingress_node, is_localhost,
    is_orderable, url_of,
};
use optimus_core::state::{
    AcmeOrder, AcmeSettings, DnsRecord, IngressSettings, Node, State, StoredCertificate,
    acme_certificate_name,
};

/// Number of nodes listed with the ingress settings.
const NODES_SHOWN: usize = 1000;

/// Lists all domains, ordered by host.
pub fn domains(state: &State, now: Timestamp) -> Vec<api::Domain> {
    let lookup = CertificateLookup::new(state, now);
    let budget = CertificateBudget::new(&state.ingress, now);
    hosts(state)
        .keys()
        .filter_map(|host| domain_with(state, &lookup, budget.as_ref(), host, now))
        .collect()
}

pub fn domain(state: &State, host: &str, now: Timestamp) -> Option<api::Domain> {
    let budget = CertificateBudget::new(&state.ingress, now);
    domain_with(
        state,
        &CertificateLookup::new(state, now),
        budget.as_ref(),
        host,
        now,
    )
}

fn domain_with(
    state: &State,
    lookup: &CertificateLookup<'_>,
    budget: Option<&CertificateBudget<'_>>,
    host: &str,
    now: Timestamp,
) -> Option<api::Domain> {
    let routes: Vec<api::DomainRoute> = host_routes(state, host)
        .into_iter()
        .map(|(path, key)| api::DomainRoute {
            auth: optimus_core::ingress::gates::auth_methods(state, &key),
            redirect_to: optimus_core::ingress::redirects_of(state, &key)
                .get(host)
                .filter(|_| path.is_empty())
                .map(ToString::to_string),
            maintenance: state
                .workload(&key)
                .is_some_and(|row| row.maintenance.is_some()),
            path: if path.is_empty() { "/".into() } else { path },
            key,
        })
        .collect();
    if routes.is_empty()
        && state.ingress.settings.api_domain.as_deref() != Some(host)
        && base_wildcard(&state.ingress.settings).as_deref() != Some(host)
    {
        return None;
    }
    let mut certificate = domain_certificate(state, lookup, host, now);
    if certificate.state == CertificateState::Pending {
        if is_alias(state, host) && !certificate.ordering {
            certificate.state = CertificateState::Missing;
            certificate.reason = Some(format!(
                "flat URLs are on; use the flat URL, or run `optimus domains renew {host}`"
            ));
        } else if let Some(reason) =
            budget.and_then(|budget| budget.wait_reason(&lookup.ordered_name(host)))
        {
            certificate.reason = Some(reason);
        }
    }
    Some(api::Domain {
        host: host.to_owned(),
        project: routes.first().map(|route| route.key.project.clone()),
        routes,
        url: url_of(state, host),
        certificate,
    })
}

fn domain_certificate(
    state: &State,
    lookup: &CertificateLookup<'_>,
    host: &str,
    now: Timestamp,
) -> api::DomainCertificate {
    let served = lookup.served(host);
    let ordered_name = lookup.ordered_name(host);
    let is_orderable = is_orderable(&state.ingress.settings.acme, host);
    let is_supplied = lookup.valid_supplied(host).is_some();
    let is_reserved =
        optimus_core::ingress::orders::is_reserved(&state.ingress.settings.acme, host);
    let uses_acme =
        state.ingress.settings.acme.enabled && is_orderable && !is_supplied && !is_reserved;
    let AcmeOrder {
        challenge,
        failures,
        last_error,
        last_attempt,
        next_attempt,
        renew_requested,
    } = state
        .ingress
        .orders
        .get(&ordered_name)
        .filter(|_| uses_acme)
        .cloned()
        .unwrap_or_default();
    let certificate_state = match &served {
        _ if is_localhost(host) => CertificateState::NotNeeded,
        _ if is_supplied => CertificateState::Custom,
        Some((_, certificate)) if certificate.is_valid_at(now) => CertificateState::Issued,
        Some(_) => CertificateState::Expired,
        None if !uses_acme => CertificateState::Missing,
        None if failures > 0 && challenge.is_none() && !renew_requested => CertificateState::Failed,
        None => CertificateState::Pending,
    };
    let reason = match certificate_state {
        CertificateState::Missing | CertificateState::Expired if !is_orderable => {
            Some("a wildcard host needs a DNS solver (`optimus domains set --acme-dns`) or a valid supplied certificate (`optimus domains cert add`)".to_owned())
        }
        CertificateState::Missing | CertificateState::Expired if is_reserved && state.ingress.settings.acme.enabled => {
            Some("Let's Encrypt issues no certificate for this reserved name; add one with `optimus domains cert add`".to_owned())
        }
        CertificateState::Missing | CertificateState::Expired if !uses_acme => {
            Some("ACME is off; add a valid certificate with `optimus domains cert add`, or run `optimus domains set --acme on`".to_owned())
        }
        _ => last_error,
    };
    api::DomainCertificate {
        state: certificate_state,
        reason,
        issuer: served
            .as_ref()
            .map(|(_, certificate)| certificate.issuer.clone()),
        not_after: served
            .as_ref()
            .map(|(_, certificate)| certificate.not_after),
        name: served.map(|(name, _)| name),
        renew_at: scheduled_renewal(&state.ingress, &ordered_name).filter(|_| uses_acme),
        failures,
        last_attempt,
        next_attempt,
        ordering: challenge.is_some() || renew_requested,
    }
}

/// Lists the supplied and the ACME certificates, ordered by name.
pub fn certificates(state: &State, now: Timestamp) -> Vec<api::Certificate> {
    let supplied = state
        .ingress
        .certificates
        .iter()
        .map(|(name, row)| certificate(name.as_str(), row, now));
    let acme = state
        .ingress
        .acme_certificates
        .iter()
        .map(|(host, row)| certificate(&acme_certificate_name(host), row, now));
    let mut all: Vec<api::Certificate> = supplied.chain(acme).collect();
    all.sort_by(|one, other| one.name.cmp(&other.name));
    all
}

pub fn certificate(name: &str, row: &StoredCertificate, now: Timestamp) -> api::Certificate {
    let StoredCertificate {
        chain: _,
        key_sealed: _,
        hosts,
        issuer,
        not_before,
        not_after,
        directory,
    } = row;
    api::Certificate {
        name: name.to_owned(),
        source: if directory.is_some() {
            CertificateSource::Acme
        } else {
            CertificateSource::Custom
        },
        hosts: hosts.clone(),
        issuer: issuer.clone(),
        not_before: *not_before,
        not_after: *not_after,
        expired: *not_after <= now,
    }
}

pub fn ingress(state: &State, now: Timestamp) -> api::IngressView {
    let IngressSettings {
        base_domain,
        api_domain,
        flat_urls,
        certificate_budget,
        fallback_certificate,
        trusted_proxies,
        trusted_headers,
        proxy_protocol,
        ingress_label,
        acme,
        reserved_ports: _,
        dns_records,
    } = state.ingress.settings.clone();
    let AcmeSettings {
        enabled,
        directory,
        email,
        ca_pem,
        challenge,
        dns,
        external_account,
        dns_timeout,
    } = acme;
    api::IngressView {
        base_domain,
        flat_urls,
        certificate_budget,
        certificate_usage: CertificateBudget::new(&state.ingress, now).map(|budget| budget.usage),
        fallback_certificate: Some(fallback_certificate.as_str().to_owned()),
        api_url: optimus_core::ingress::api_url(state),
        api_domain,
        trusted_proxies,
        trusted_headers,
        proxy_protocol,
        ingress_label: ingress_label.map(|(key, value)| format!("{key}={value}")),
        reserved_ports: state
            .ingress
            .settings
            .effective_reserved_ports()
            .into_iter()
            .collect(),
        acme: enabled,
        acme_directory: directory,
        acme_email: email,
        acme_ca: ca_pem,
        acme_challenge: challenge,
        acme_dns: dns.as_ref().map(|dns| dns.provider.as_str().to_owned()),
        acme_dns_endpoint: dns.as_ref().and_then(|dns| dns.endpoint.clone()),
        acme_dns_user: dns.as_ref().and_then(|dns| dns.user.clone()),
        acme_dns_algorithm: dns.as_ref().and_then(|dns| dns.algorithm.clone()),
        acme_dns_resolver: dns.as_ref().and_then(|dns| dns.resolver.clone()),
        acme_dns_timeout: dns_timeout.map(|timeout| timeout.to_string()),
        acme_eab_kid: external_account.map(|account| account.key_id),
        wildcard_certificate: base_wildcard(&state.ingress.settings)
            .and_then(|host| domain(state, &host, now))
            .map(|domain| domain.certificate),
        dns_records: dns_records.enabled,
        dns_names: dns_records.names.iter().cloned().collect(),
        dns_exclude: dns_records.excluded.iter().cloned().collect(),
        dns_ttl: Some(dns_records.ttl()),
        managed_records: managed_names(&state.ingress.settings)
            .into_iter()
            .map(|name| managed_record(state, name))
            .collect(),
        nodes: ingress_nodes(state),
    }
}

fn managed_record(state: &State, name: String) -> api::ManagedRecord {
    let stored = state.ingress.dns_records.get(&name);
    let DnsRecord {
        is_owned: _,
        addresses,
        written_with: _,
        error,
        foreign,
        drift: _,
    } = stored.cloned().unwrap_or_default();
    let record_state = if error.is_some() {
        api::ManagedRecordState::Failed
    } else if foreign.is_some() {
        api::ManagedRecordState::Foreign
    } else if addresses.is_empty() {
        api::ManagedRecordState::Pending
    } else {
        api::ManagedRecordState::Published
    };
    api::ManagedRecord {
        name,
        state: record_state,
        addresses: addresses.iter().map(ToString::to_string).collect(),
        reason: error.or(foreign.map(|found| format!("the name already has {found}"))),
    }
}

/// Lists the ingress nodes, those with problems first.
pub fn ingress_nodes(state: &State) -> Vec<api::IngressNode> {
    let mut nodes: Vec<api::IngressNode> = state
        .nodes
        .values()
        .filter(|node| is_ingress_node(state, node))
        .map(|node| ingress_node(node))
        .collect();
    nodes.sort_by(|one, other| {
        (one.problems.is_empty(), &one.name).cmp(&(other.problems.is_empty(), &other.name))
    });
    nodes.truncate(NODES_SHOWN);
    nodes
}

fn ingress_node(node: &Node) -> api::IngressNode {
    let proxy = node.facts.proxy.as_ref();
    api::IngressNode {
        id: node.id,
        name: node.facts.name.clone(),
        address: node.facts.address.clone(),
        public_addresses: public_addresses(node)
            .iter()
            .map(ToString::to_string)
            .collect(),
        up: node.up,
        http_port: proxy.and_then(|proxy| proxy.http_port),
        https_port: proxy.and_then(|proxy| proxy.https_port),
        problems: proxy
            .map(|proxy| proxy.problems.clone())
            .unwrap_or_default(),
    }
}
