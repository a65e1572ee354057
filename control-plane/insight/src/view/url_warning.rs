//! Explains why the ingress does not serve a workload's URLs.

use optimus_core::ingress::gates::gate_of;
use optimus_core::ingress::is_ingress_node;
use optimus_core::state::{State, Workload};

/// Maximum number of nodes inspected, so that listing many workloads stays cheap.
const NODES_CHECKED: usize = 32;

pub(super) fn url_warning(state: &State, workload: &Workload, urls: &[String]) -> Option<String> {
    if workload.maintenance.is_some() {
        return Some(format!(
            "maintenance mode is on; to serve requests, run `optimus maintenance off {}`",
            workload.key
        ));
    }
    closed_port(state, urls)
        .or_else(|| outdated_proxy(state, workload))
        .or_else(|| delayed_revocation(state, workload))
}

/// Returns a warning if an ingress node ignores the workload's site settings, which may include security headers.
fn outdated_proxy(state: &State, workload: &Workload) -> Option<String> {
    let spec = &state.release(&workload.key, workload.release)?.spec;
    let is_private = spec.is_web_service() && gate_of(state, &workload.key).is_some();
    if !is_private && !spec.network.ingress.has_site_settings() {
        return None;
    }
    let node = state.nodes.values().find(|node| {
        let is_outdated = node.facts.proxy.as_ref().is_some_and(|proxy| {
            !proxy.site_settings && proxy.http_port.or(proxy.https_port).is_some()
        });
        is_outdated && node.up
    })?;
    let effect = if is_private {
        "cannot authenticate visitors, and does not serve this private site"
    } else {
        "ignores redirects, response headers, compression and custom pages"
    };
    Some(format!(
        "the ingress on {} {effect}; upgrade its agent",
        node.facts.name
    ))
}

/// Returns a warning if an ingress node keeps admitting the visitors of a private site after their access is revoked.
fn delayed_revocation(state: &State, workload: &Workload) -> Option<String> {
    let spec = &state.release(&workload.key, workload.release)?.spec;
    if !spec.is_web_service() || !gate_of(state, &workload.key)?.login {
        return None;
    }
    let node = state.nodes.values().find(|node| {
        let proxy = node.facts.proxy.as_ref();
        node.up
            && proxy.is_some_and(|proxy| {
                !proxy.site_revocation && proxy.http_port.or(proxy.https_port).is_some()
            })
    })?;
    Some(format!(
        "the ingress on {} may admit revoked users for up to an hour; finish upgrading the servers and agents",
        node.facts.name
    ))
}

/// Returns a warning for the first URL whose port the ingress has not opened.
fn closed_port(state: &State, urls: &[String]) -> Option<String> {
    urls.iter().find_map(|url| {
        let is_closed = |(http, https): (Option<u16>, Option<u16>)| {
            let port = if url.starts_with("https:") { https } else { http };
            port.is_none()
        };
        let on_node = state.nodes.values().take(NODES_CHECKED).find_map(|node| {
            let proxy = node.facts.proxy.as_ref()?;
            let problem = proxy.problems.iter().find(|problem| problem.starts_with("failed to listen"))?;
            (node.up && is_closed((proxy.http_port, proxy.https_port)) && is_ingress_node(state, node))
                .then(|| format!("{url} is not served by the ingress on {}: {problem}", node.facts.name))
        });
        on_node.or_else(|| {
            is_closed(state.ingress_ports()).then(|| {
                format!("{url} is not served by the ingress, because no node has opened its port; run `optimus doctor` on an ingress node")
            })
        })
    })
}
