//! Prometheus HTTP service discovery of the replicas that serve metrics on a port of their node.

use std::collections::BTreeMap;

use optimus_api_types::prometheus::TargetGroup;
use optimus_common::WorkloadKey;
use optimus_core::state::State;

use super::applications::{Target, targets};

/// Returns one group for each visible replica. A replica whose metrics port is private is left out.
pub fn target_groups(state: &State, can_see: impl Fn(&WorkloadKey) -> bool) -> Vec<TargetGroup> {
    targets(state)
        .iter()
        .filter(|target| can_see(&target.alloc.key))
        .filter_map(target_group)
        .collect()
}

fn target_group(target: &Target<'_>) -> Option<TargetGroup> {
    let Target {
        alloc,
        node,
        spec,
        endpoint,
        ..
    } = target;
    let name = endpoint
        .port
        .as_deref()
        .or_else(|| spec.port_names().next().map(|name| name.as_str()))?;
    let (_, port) = alloc.ports.iter().find(|(port, _)| port == name)?;
    let host = &node.facts.address;
    let address = if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    };
    let mut labels: BTreeMap<String, String> = target
        .labels()
        .into_iter()
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    let (path, query) = endpoint
        .path
        .split_once('?')
        .unwrap_or((&endpoint.path, ""));
    labels.insert("__metrics_path__".into(), path.into());
    // Prometheus rejects the whole response if one label name is invalid.
    let is_valid = |name: &str| {
        !name.is_empty()
            && name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let parameters = form_urlencoded::parse(query.as_bytes()).filter(|(name, _)| is_valid(name));
    labels.extend(parameters.map(|(name, value)| (format!("__param_{name}"), value.into_owned())));
    Some(TargetGroup {
        targets: vec![address],
        labels,
    })
}
