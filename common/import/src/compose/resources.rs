//! Converts resource limits. A service without any gets a small reservation, and can use whatever its node has.

use optimus_common::Millicores;

use super::known_images::{self, Size};
use super::project::Service;
use crate::model::{format_size, parse_size};
use crate::source::Node;

/// Eighty services with this request fit on two cores.
const DEFAULT_CPU_REQUEST: Millicores = Millicores(20);
/// Threads count as processes. This only stops a runaway service from exhausting the node's process IDs.
const DEFAULT_PIDS: u32 = 32_768;

fn default_memory_request(size: Size) -> u64 {
    match size {
        Size::Small => 32 << 20,
        Size::Database => 128 << 20,
        Size::Jvm => 256 << 20,
    }
}

pub(super) fn convert(service: &mut Service<'_>) {
    let node = service.node.clone();
    let resources = node.get("deploy").get("resources");
    let limits = resources.get("limits");
    let reservations = resources.get("reservations");

    let cores = |node: Node<'_>| {
        node.parse::<f64>()
            .filter(|cores| *cores > 0.0)
            .and_then(|cores| Millicores::from_cores(cores.max(0.001)).ok())
    };
    let request = cores(reservations.get("cpus")).unwrap_or(DEFAULT_CPU_REQUEST);
    match cores(limits.get("cpus")).or_else(|| cores(node.get("cpus"))) {
        None => service.set("cpu", format!("{request}..max")),
        Some(limit) if request < limit => service.set("cpu", format!("{request}..{limit}")),
        Some(limit) => service.set("cpu", limit.cores()),
    }

    let size = |node: Node<'_>| node.read(parse_size).filter(|bytes| *bytes > 0);
    let request = size(reservations.get("memory"))
        .or_else(|| size(node.get("mem_reservation")))
        .unwrap_or_else(|| default_memory_request(known_images::lookup(service).1));
    let memory = match size(limits.get("memory")).or_else(|| size(node.get("mem_limit"))) {
        None => format!("{}..max", format_size(request)),
        Some(limit) if request < limit => {
            format!("{}..{}", format_size(request), format_size(limit))
        }
        Some(limit) => format_size(limit),
    };
    service.set("memory", memory);

    let pids = limits
        .get("pids")
        .parse::<i64>()
        .or_else(|| node.get("pids_limit").parse());
    service.set(
        "pids",
        pids.filter(|pids| *pids > 0).unwrap_or(DEFAULT_PIDS.into()),
    );
}
