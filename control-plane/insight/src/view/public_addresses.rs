//! Lists the URLs and ports through which a planned spec can be reached from outside the cluster.

use std::net::IpAddr;

use optimus_api_types::v1::PublicAddress;
use optimus_common::WorkloadKey;
use optimus_common::spec::{ContainerNetwork, Port, WorkloadSpec};
use optimus_core::ingress::gates::is_login_required;
use optimus_core::ingress::{default_host, host_ports, url_of};
use optimus_core::state::State;

pub fn public_addresses(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
) -> Vec<PublicAddress> {
    let current = state
        .workload(key)
        .and_then(|row| state.release(key, row.release));
    let before = current.map_or_else(Vec::new, |release| {
        let is_open = |port: &Port| !host_ports::is_closed(state, release, port);
        addresses(state, key, &release.spec, &is_open)
    });
    let is_protected = spec.is_protected(is_login_required(state, key));
    let to_api = |entry: (String, Vec<String>)| PublicAddress {
        workload: key.workload.clone(),
        is_new: !before.contains(&entry),
        address: entry.0,
        restrictions: entry.1,
    };
    addresses(state, key, spec, &|port| {
        spec.is_port_open(port, is_protected)
    })
    .into_iter()
    .map(to_api)
    .collect()
}

/// Returns each address with its restrictions.
fn addresses(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    is_open: &dyn Fn(&Port) -> bool,
) -> Vec<(String, Vec<String>)> {
    let ingress = &spec.network.ingress;
    let allowed: Vec<String> = ingress
        .allow
        .iter()
        .map(|network| format!("from {network}"))
        .collect();
    let mut gate = allowed.clone();
    gate.extend(
        (is_login_required(state, key) || !ingress.auth.is_none()).then(|| "login".to_owned()),
    );
    gate.extend(ingress.basic_auth.as_ref().map(|_| "password".to_owned()));

    let url = |host: &str| url_of(state, host).unwrap_or_else(|| host.to_owned());
    let domains = spec
        .network
        .domains
        .iter()
        .chain(&ingress.redirect_from)
        .map(|route| url(&route.host) + route.path.as_str());
    let default = default_host(&state.ingress.settings, key)
        .filter(|_| spec.is_web_service() && ingress.default_url);
    let mut found: Vec<_> = domains
        .chain(default.as_deref().map(url))
        .map(|url| (url, gate.clone()))
        .collect();
    let published = spec.network.publish.values();
    found.extend(
        published.map(|port| (format!("port {port} of the ingress nodes"), allowed.clone())),
    );

    let container = spec.container();
    if container.is_some_and(|found| found.network == ContainerNetwork::Host) {
        found.push((
            "every port that it opens on its node".to_owned(),
            Vec::new(),
        ));
    }
    let bind = container.and_then(|found| found.bind.as_ref());
    if !bind.is_some_and(|text| {
        text.parse::<IpAddr>()
            .is_ok_and(|address| address.is_loopback())
    }) {
        for port in spec.ports.iter().filter(|port| is_open(port)) {
            let address = match port.fixed {
                Some(number) => format!("port {number} of its node"),
                None => format!("a free port of its node, for `{}`", port.name),
            };
            found.push((
                address,
                Vec::from_iter(bind.map(|address| format!("on address {address}"))),
            ));
        }
    }
    found
}
