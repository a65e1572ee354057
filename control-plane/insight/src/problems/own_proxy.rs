//! Detects a container that holds a port which the ingress has come to need.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_core::scheduler::ingress_ports::contested;

use super::{WorkloadFacts, codes};

pub(super) fn problem(facts: &WorkloadFacts<'_>) -> Option<Problem> {
    facts.replicas().find_map(|alloc| {
        let node = facts.state.nodes.get(&alloc.node)?;
        let port = contested(facts.state, node, &facts.release.spec)?;
        Some(Problem::new(
            codes::REPLICA_WARNING,
            ProblemSeverity::Warning,
            format!(
                "the ingress on {} is waiting for port {port}, and will take it at the next restart or deploy of this service",
                node.facts.name
            ),
            "publish other host ports, or limit the ingress to other nodes with `optimus domains set --ingress-label KEY=VALUE`".to_owned(),
        ))
    })
}
