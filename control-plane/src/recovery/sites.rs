//! Finds the sites that were made private after the point to which the cluster was restored.
//!
//! Proxies keep their routing tables during the recovery hold, so their agents can report which sites are private.

use std::collections::BTreeSet;

use optimus_common::WorkloadKey;
use optimus_common::protocol::{Blob, NodeFingerprint};
use optimus_core::routing_table;
use optimus_core::state::State;
use serde::Deserialize;

/// The attribute that lists the sites that a node protects and the state does not, separated by commas.
const PRIVATE: &str = "restore.private_sites";
/// Maximum number of sites stored for a node, or named in a warning.
const LISTED_MAX: usize = 50;

#[derive(Deserialize)]
struct Reported {
    private_sites: Vec<WorkloadKey>,
}

fn is_public(state: &State, key: &WorkloadKey) -> bool {
    routing_table::service(state, key)
        .is_some_and(|service| service.gate.is_none() && !service.routes.is_empty())
}

pub(super) fn has_public_site(state: &State) -> bool {
    state.workloads.keys().any(|key| is_public(state, key))
}

/// Adds the node's report to `facts`, which were decoded from `encoded`.
pub(super) fn add_report(state: &State, encoded: &Blob, facts: &mut NodeFingerprint) {
    let reported = encoded.decode::<Reported>().into_iter();
    let sites: Vec<String> = reported
        .flat_map(|reported| reported.private_sites)
        .filter(|key| is_public(state, key))
        .take(LISTED_MAX)
        .map(|key| key.to_string())
        .collect();
    if !sites.is_empty() {
        facts.attributes.insert(PRIVATE.to_owned(), sites.join(","));
    }
}

/// Names the private sites that resuming would open. `optimus cluster resume` selects the warning by its first words.
pub(super) fn warning(state: &State) -> Option<String> {
    let reported: BTreeSet<&str> = (state.nodes.values())
        .filter_map(|node| node.facts.attributes.get(PRIVATE))
        .flat_map(|listed| listed.split(','))
        .collect();
    if reported.is_empty() {
        return None;
    }
    let opened: Vec<String> = (state.workloads.keys())
        .filter(|key| reported.contains(key.to_string().as_str()) && is_public(state, key))
        .take(LISTED_MAX)
        .map(ToString::to_string)
        .collect();
    (!opened.is_empty()).then(|| {
        format!(
            "resuming will make private sites public, because they were protected after the restored point: {}; \
             first run `optimus env set PROJECT/ENV --require-login`, or deploy their protection again",
            opened.join(", ")
        )
    })
}
