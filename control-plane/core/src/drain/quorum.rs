//! Warns before a host's absence ends the quorum.

use optimus_common::{NodeId, Timestamp};

use crate::observation::Observation;
use crate::state::State;

/// Returns a warning if the control plane would stop together with the host of `node`. Servers on other hosts that are
/// in maintenance count as absent.
pub fn quorum_warning(
    state: &State,
    observation: Option<&Observation>,
    node: NodeId,
    now: Timestamp,
) -> Option<String> {
    let name = &state.nodes.get(&node)?.facts.name;
    let mut total = 0;
    let mut local = 0;
    let mut absent = vec![];
    for server in state.servers.values().filter(|server| !server.leaving) {
        total += 1;
        let nodes = state.nodes_of_server(server);
        let is_off = !nodes.is_empty() && nodes.iter().all(|row| !row.up);
        let is_silent = observation.is_some_and(|seen| seen.is_silent(server));
        if nodes.iter().any(|row| row.id == node) {
            local += 1;
        } else if is_silent || is_off {
            absent.push(format!("{} is down", server.name));
        } else if nodes.iter().any(|row| row.is_in_maintenance(now)) {
            absent.push(format!("{} is in maintenance", server.name));
        }
    }
    let remaining = total - local - absent.len();
    if local == 0 || remaining > total / 2 {
        return None;
    }
    let effect = "workloads on other hosts keep running, but nothing can be changed or rescheduled";
    Some(match (total, absent.is_empty()) {
        (1, _) => format!("{name} runs the only server; while it is off, {effect}"),
        (_, true) => format!(
            "stopping {name} will end the quorum, with {remaining} of {total} servers left; {effect}"
        ),
        (_, false) => format!(
            "stopping {name} will end the quorum, because {}; {effect}; finish with the other hosts first",
            absent.join(" and ")
        ),
    })
}
