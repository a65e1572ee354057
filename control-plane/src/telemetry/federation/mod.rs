//! Prometheus federation of node and replica usage: `/federate?match[]=...`.
//!
//! Each sample carries the time at which its agent measured it. Stale samples are omitted, because Prometheus would
//! treat them as fresh. `optimus_node_measured` is 0 for a node that has no samples.

pub mod selector;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use optimus_common::{NodeId, ResourceStats};
use optimus_core::state::State;

pub use selector::{Selector, SelectorError};

use crate::metric_registry::MetricDescription;
use crate::telemetry::usage::{MAX_SAMPLE_AGE, NodeUsage};

/// Maximum number of series in one response.
pub const SERIES_MAX: usize = 50_000;

/// More than [`SERIES_MAX`] series match the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("more than {SERIES_MAX} series match; split the query, for example with match[]={{project=\"...\"}} or match[]={{node=~\"a.*\"}}")]
pub struct TooManySeries;

enum Kind {
    Counter,
    Gauge,
}

impl Kind {
    fn as_str(&self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
        }
    }
}

struct Family {
    /// The part of the name after `optimus_node_` or `optimus_allocation_`.
    name: &'static str,
    help: &'static str,
    kind: Kind,
    /// Factor that converts the raw value into the family's unit.
    scale: f64,
    value: fn(&ResourceStats) -> Option<u64>,
    /// Whether agents measure the value only for the node, not for each replica.
    node_only: bool,
}

impl Family {
    const fn node_only(self) -> Family {
        Family { node_only: true, ..self }
    }
}

const MEASURED: &str = "optimus_node_measured";
const MEASURED_HELP: &str = "Whether recent metrics are available for the node.";
const NODE_PREFIX: &str = "optimus_node_";
const NODE_LABEL: &str = "node";
const ALLOCATION_PREFIX: &str = "optimus_allocation_";
const ALLOCATION_LABELS: [&str; 5] = [NODE_LABEL, "project", "environment", "workload", "allocation"];

const MICRO: f64 = 1e-6;

const FAMILIES: &[Family] = &[
    family("cpu_seconds_total", "CPU time used.", Kind::Counter, MICRO, |f| f.cpu_usec),
    family("cpu_throttled_seconds_total", "Time throttled by the CPU limit.", Kind::Counter, MICRO, |f| f.throttled_usec),
    family("memory_bytes", "Memory usage, including the page cache.", Kind::Gauge, 1.0, |f| f.memory),
    family(
        "memory_working_set_bytes",
        "Working set: memory that cannot easily be reclaimed.",
        Kind::Gauge,
        1.0,
        ResourceStats::memory_working,
    ),
    family("memory_peak_bytes", "Peak memory usage.", Kind::Gauge, 1.0, |f| f.memory_peak),
    family("oom_kills_total", "Processes killed by the OOM killer.", Kind::Counter, 1.0, |f| f.oom_kills),
    family("pids", "Processes and threads.", Kind::Gauge, 1.0, |f| f.pids),
    family("open_files", "Open files.", Kind::Gauge, 1.0, |f| f.fds),
    family("io_read_bytes_total", "Bytes read from disks.", Kind::Counter, 1.0, |f| f.io_read),
    family("io_written_bytes_total", "Bytes written to disks.", Kind::Counter, 1.0, |f| f.io_write),
    family("network_received_bytes_total", "Bytes received from other hosts.", Kind::Counter, 1.0, |f| f.net_receive).node_only(),
    family("network_transmitted_bytes_total", "Bytes sent to other hosts.", Kind::Counter, 1.0, |f| f.net_transmit).node_only(),
    family("pressure_cpu_seconds_total", "CPU pressure: time at least one process waited for CPU.", Kind::Counter, MICRO, |f| {
        f.pressure_cpu
    }),
    family("pressure_memory_seconds_total", "Memory pressure: time at least one process waited for memory.", Kind::Counter, MICRO, |f| {
        f.pressure_memory
    }),
    family("pressure_io_seconds_total", "I/O pressure: time at least one process waited for disk I/O.", Kind::Counter, MICRO, |f| {
        f.pressure_io
    }),
    family("load1", "One-minute load average.", Kind::Gauge, 0.01, |f| f.load).node_only(),
    family("disk_used_bytes", "Used space on the file system of the agent's data directory.", Kind::Gauge, 1.0, |f| f.disk).node_only(),
    family("disk_free_bytes", "Free space on the file system of the agent's data directory.", Kind::Gauge, 1.0, |f| f.disk_free)
        .node_only(),
];

const fn family(name: &'static str, help: &'static str, kind: Kind, scale: f64, value: fn(&ResourceStats) -> Option<u64>) -> Family {
    Family { name, help, kind, scale, value, node_only: false }
}

/// Describes every metric that [`render`] can return.
pub fn describe() -> Vec<MetricDescription> {
    let metric = |name: String, help: &str, kind: &Kind, labels: &[&str]| MetricDescription {
        name,
        kind: kind.as_str(),
        labels: labels.iter().map(|label| (*label).to_owned()).collect(),
        help: help.to_owned(),
    };
    let mut all = vec![metric(MEASURED.to_owned(), MEASURED_HELP, &Kind::Gauge, &[NODE_LABEL])];
    for Family { name, help, kind, node_only, .. } in FAMILIES {
        all.push(metric(format!("{NODE_PREFIX}{name}"), help, kind, &[NODE_LABEL]));
        if !node_only {
            all.push(metric(format!("{ALLOCATION_PREFIX}{name}"), help, kind, &ALLOCATION_LABELS));
        }
    }
    all
}

/// Labels in output order.
type Labels<'a> = Vec<(&'a str, &'a str)>;

/// Renders every series that matches one of `selectors` in the Prometheus text format.
pub fn render(state: &State, usages: &[(NodeId, NodeUsage)], now: Duration, selectors: &[Selector]) -> Result<String, TooManySeries> {
    let usages: BTreeMap<NodeId, &NodeUsage> = usages.iter().map(|(id, usage)| (*id, usage)).collect();
    let fresh = |id: &NodeId| usages.get(id).copied().filter(|usage| now.saturating_sub(usage.received_at) <= MAX_SAMPLE_AGE);
    let mut out = SeriesWriter { selectors, text: String::new(), series: 0 };
    out.family(MEASURED, MEASURED_HELP, &Kind::Gauge, |emit| {
        for node in state.nodes.values() {
            emit(&vec![(NODE_LABEL, node.facts.name.as_str())], f64::from(u8::from(fresh(&node.id).is_some())), None)?;
        }
        Ok(())
    })?;
    let nodes: Vec<_> = state.nodes.values().filter_map(|node| Some((node, fresh(&node.id)?))).collect();
    for family in FAMILIES {
        out.family(&format!("{NODE_PREFIX}{}", family.name), family.help, &family.kind, |emit| {
            for (node, usage) in &nodes {
                if let Some(value) = (family.value)(&usage.host.stats) {
                    emit(&vec![(NODE_LABEL, node.facts.name.as_str())], value as f64 * family.scale, Some(usage.at.0))?;
                }
            }
            Ok(())
        })?;
    }
    for family in FAMILIES {
        out.family(&format!("{ALLOCATION_PREFIX}{}", family.name), family.help, &family.kind, |emit| {
            for (node, usage) in &nodes {
                for (id, measured) in &usage.allocs {
                    // Skip allocations that are not in the state; their agent is about to forget them too.
                    let (Some(value), Some(alloc)) = ((family.value)(&measured.stats), state.allocs.get(id)) else { continue };
                    let name = alloc.name();
                    let key = &alloc.key;
                    let values = [node.facts.name.as_str(), key.project.as_str(), key.environment.as_str(), key.workload.as_str(), &name];
                    let labels: Labels<'_> = ALLOCATION_LABELS.into_iter().zip(values).collect();
                    emit(&labels, value as f64 * family.scale, Some(usage.at.0))?;
                }
            }
            Ok(())
        })?;
    }
    Ok(out.text)
}

struct SeriesWriter<'a> {
    selectors: &'a [Selector],
    text: String,
    series: usize,
}

impl SeriesWriter<'_> {
    /// Writes a family's matching series, with the HELP and TYPE lines before the first.
    fn family(
        &mut self,
        name: &str,
        help: &str,
        kind: &Kind,
        fill: impl FnOnce(&mut dyn FnMut(&Labels<'_>, f64, Option<u64>) -> Result<(), TooManySeries>) -> Result<(), TooManySeries>,
    ) -> Result<(), TooManySeries> {
        let mut header_written = false;
        let SeriesWriter { selectors, text, series } = self;
        fill(&mut |labels, value, at| {
            if !selectors.iter().any(|selector| selector.matches(name, labels)) {
                return Ok(());
            }
            *series += 1;
            if *series > SERIES_MAX {
                return Err(TooManySeries);
            }
            if !std::mem::replace(&mut header_written, true) {
                let kind = kind.as_str();
                let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}"); // writing to a String cannot fail
            }
            text.push_str(name);
            for (n, (label, value)) in labels.iter().enumerate() {
                let escaped = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
                let _ = write!(text, "{}{label}=\"{escaped}\"", if n == 0 { '{' } else { ',' });
            }
            let _ = match at {
                Some(at) => writeln!(text, "}} {value} {at}"),
                None => writeln!(text, "}} {value}"),
            };
            Ok(())
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use optimus_common::protocol::NodeFingerprint;
    use optimus_common::{AllocId, Timestamp};
    use optimus_core::state::{Alloc, Node};
    use uuid::Uuid;

    use super::*;
    use crate::telemetry::usage::UsageSample;

    /// Builds a row from the fields that matter to the test. The others take their serde defaults.
    fn row<T: serde::de::DeserializeOwned>(fields: serde_json::Value) -> Arc<T> {
        Arc::new(serde_json::from_value(fields).unwrap())
    }

    fn node(n: u128, name: &str) -> (NodeId, Arc<Node>) {
        let id = NodeId(Uuid::from_u128(n));
        let facts = NodeFingerprint { name: name.into(), ..NodeFingerprint::default() };
        let at = Timestamp(0);
        let fields = serde_json::json!({ "id": id, "facts": facts, "joined_at": at, "up": true, "changed_at": at,
            "certificate_expires_at": at, "key_fingerprint": [] });
        (id, row(fields))
    }

    fn usage(received_secs: u64, replicas: u128) -> NodeUsage {
        let measured = |resource_stats| UsageSample { stats: resource_stats, cpu: None };
        let host = measured(ResourceStats { cpu_usec: Some(1_500_000), memory: Some(4096), ..ResourceStats::default() });
        let allocs = (0..replicas)
            .map(|n| (AllocId(Uuid::from_u128(100 + n)), measured(ResourceStats { pids: Some(2), ..ResourceStats::default() })))
            .collect();
        NodeUsage { at: Timestamp(7000), received_at: Duration::from_secs(received_secs), host, allocs }
    }

    fn state() -> State {
        let mut state = State::default();
        state.nodes = [node(1, "db-1"), node(2, "web \"2\""), node(3, "new")].into_iter().collect();
        let alloc: Arc<Alloc> = row(serde_json::json!({ "id": Uuid::from_u128(100), "node": Uuid::from_u128(1), "index": 4, "release": 1,
            "key": { "project": "shop", "environment": "prod", "workload": "web" },
            "ports": [], "run": true, "created_at": Timestamp(0) }));
        state.allocs.insert(alloc.id, alloc);
        state
    }

    fn selectors(texts: &[&str]) -> Vec<Selector> {
        texts.iter().map(|t| Selector::parse(t).unwrap()).collect()
    }

    #[test]
    fn series_have_labels_and_timestamps_and_stale_ones_are_omitted() {
        let usages = [(NodeId(Uuid::from_u128(1)), usage(95, 2)), (NodeId(Uuid::from_u128(2)), usage(10, 0))];
        let requested = selectors(&[r#"{__name__=~"optimus_node_(measured|cpu.*)"}"#, "optimus_allocation_pids"]);
        let text = render(&state(), &usages, Duration::from_secs(100), &requested).unwrap();
        insta::assert_snapshot!(text, @r##"
        # HELP optimus_node_measured Whether recent metrics are available for the node.
        # TYPE optimus_node_measured gauge
        optimus_node_measured{node="db-1"} 1
        optimus_node_measured{node="web \"2\""} 0
        optimus_node_measured{node="new"} 0
        # HELP optimus_node_cpu_seconds_total CPU time used.
        # TYPE optimus_node_cpu_seconds_total counter
        optimus_node_cpu_seconds_total{node="db-1"} 1.5 7000
        # HELP optimus_allocation_pids Processes and threads.
        # TYPE optimus_allocation_pids gauge
        optimus_allocation_pids{node="db-1",project="shop",environment="prod",workload="web",allocation="web-4"} 2 7000
        "##);
        let of_shop = render(&state(), &usages, Duration::from_secs(100), &selectors(&[r#"{project="shop"}"#])).unwrap();
        assert_eq!(of_shop.lines().filter(|l| !l.starts_with('#')).count(), 1);
    }

    #[test]
    fn too_many_series_are_refused() {
        let mut state = state();
        let alloc = state.allocs.values().next().unwrap().clone();
        let many = SERIES_MAX as u128 + 1;
        state.allocs = (0..many).map(|n| (AllocId(Uuid::from_u128(100 + n)), alloc.clone())).collect();
        let usages = [(NodeId(Uuid::from_u128(1)), usage(100, many))];
        assert_eq!(render(&state, &usages, Duration::from_secs(100), &selectors(&[r#"{project="shop"}"#])), Err(TooManySeries));
    }
}
