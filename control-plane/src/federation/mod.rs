//! Prometheus federation of node and replica usage, ingress requests and application metrics: `/federate?match[]=...`.
//!
//! Each sample carries the time at which its agent measured it. Stale samples are omitted, because Prometheus would
//! treat them as fresh. `optimus_node_measured` is 0 for a node that has no samples.

mod applications;
mod discovery;
mod ingress;
mod merge;
pub mod selector;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use optimus_common::{NodeId, ResourceStats, WorkloadKey};
use optimus_core::state::State;

pub use applications::ApplicationMetrics;
pub use discovery::target_groups;
pub use merge::ResponseTooLarge;
pub use selector::{Selector, SelectorError};

use crate::metric_registry::MetricDescription;
use crate::telemetry::requests::RequestCounters;
use crate::telemetry::usage::{MAX_SAMPLE_AGE, NodeUsage};

/// Maximum number of `optimus_*` series in one response.
pub const SERIES_MAX: usize = 50_000;

/// More than [`SERIES_MAX`] series match the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "more than {SERIES_MAX} series match; split the query, for example with match[]={{project=\"...\"}} or match[]={{node=~\"a.*\"}}"
)]
pub struct TooManySeries;

/// The series that a request selects and that its principal may read.
pub struct Query<'a> {
    pub selectors: &'a [Selector],
    pub can_see_nodes: bool,
    pub can_see: &'a (dyn Fn(&WorkloadKey) -> bool + Sync),
}

enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Kind {
    fn as_str(&self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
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
        Family {
            node_only: true,
            ..self
        }
    }
}

const MEASURED: &str = "optimus_node_measured";
const MEASURED_HELP: &str = "Whether recent metrics are available for the node.";
const NODE_PREFIX: &str = "optimus_node_";
const NODE_LABEL: &str = "node";
const ALLOCATION_PREFIX: &str = "optimus_allocation_";
const ALLOCATION_LABELS: [&str; 5] = [
    NODE_LABEL,
    "project",
    "environment",
    "workload",
    "allocation",
];

const MICRO: f64 = 1e-6;

const FAMILIES: &[Family] = &[
    family(
        "cpu_seconds_total",
        "CPU time used.",
        Kind::Counter,
        MICRO,
        |f| f.cpu_usec,
    ),
    family(
        "cpu_throttled_seconds_total",
        "Time throttled by the CPU limit.",
        Kind::Counter,
        MICRO,
        |f| f.throttled_usec,
    ),
    family(
        "memory_bytes",
        "Memory usage, including the page cache.",
        Kind::Gauge,
        1.0,
        |f| f.memory,
    ),
    family(
        "memory_working_set_bytes",
        "Working set: memory that cannot easily be reclaimed.",
        Kind::Gauge,
        1.0,
        ResourceStats::memory_working,
    ),
    family(
        "memory_peak_bytes",
        "Peak memory usage.",
        Kind::Gauge,
        1.0,
        |f| f.memory_peak,
    ),
    family(
        "oom_kills_total",
        "Processes killed by the OOM killer.",
        Kind::Counter,
        1.0,
        |f| f.oom_kills,
    ),
    family("pids", "Processes and threads.", Kind::Gauge, 1.0, |f| {
        f.pids
    }),
    family("open_files", "Open files.", Kind::Gauge, 1.0, |f| f.fds),
    family(
        "io_read_bytes_total",
        "Bytes read from disks.",
        Kind::Counter,
        1.0,
        |f| f.io_read,
    ),
    family(
        "io_written_bytes_total",
        "Bytes written to disks.",
        Kind::Counter,
        1.0,
        |f| f.io_write,
    ),
    family(
        "network_received_bytes_total",
        "Bytes received from other hosts.",
        Kind::Counter,
        1.0,
        |f| f.net_receive,
    )
    .node_only(),
    family(
        "network_transmitted_bytes_total",
        "Bytes sent to other hosts.",
        Kind::Counter,
        1.0,
        |f| f.net_transmit,
    )
    .node_only(),
    family(
        "pressure_cpu_seconds_total",
        "CPU pressure: time at least one process waited for CPU.",
        Kind::Counter,
        MICRO,
        |f| f.pressure_cpu,
    ),
    family(
        "pressure_memory_seconds_total",
        "Memory pressure: time at least one process waited for memory.",
        Kind::Counter,
        MICRO,
        |f| f.pressure_memory,
    ),
    family(
        "pressure_io_seconds_total",
        "I/O pressure: time at least one process waited for disk I/O.",
        Kind::Counter,
        MICRO,
        |f| f.pressure_io,
    ),
    family(
        "load1",
        "One-minute load average.",
        Kind::Gauge,
        0.01,
        |f| f.load,
    )
    .node_only(),
    family(
        "disk_used_bytes",
        "Used space on the file system of the agent's data directory.",
        Kind::Gauge,
        1.0,
        |f| f.disk,
    )
    .node_only(),
    family(
        "disk_free_bytes",
        "Free space on the file system of the agent's data directory.",
        Kind::Gauge,
        1.0,
        |f| f.disk_free,
    )
    .node_only(),
];

const fn family(
    name: &'static str,
    help: &'static str,
    kind: Kind,
    scale: f64,
    value: fn(&ResourceStats) -> Option<u64>,
) -> Family {
    Family {
        name,
        help,
        kind,
        scale,
        value,
        node_only: false,
    }
}

/// Describes every metric that [`render`] can return.
pub fn describe() -> Vec<MetricDescription> {
    let metric = |name: String, help: &str, kind: &Kind, labels: &[&str]| MetricDescription {
        name,
        kind: kind.as_str(),
        labels: labels.iter().map(|label| (*label).to_owned()).collect(),
        help: help.to_owned(),
    };
    let mut all = vec![metric(
        MEASURED.to_owned(),
        MEASURED_HELP,
        &Kind::Gauge,
        &[NODE_LABEL],
    )];
    for Family {
        name,
        help,
        kind,
        node_only,
        ..
    } in FAMILIES
    {
        all.push(metric(
            format!("{NODE_PREFIX}{name}"),
            help,
            kind,
            &[NODE_LABEL],
        ));
        if !node_only {
            all.push(metric(
                format!("{ALLOCATION_PREFIX}{name}"),
                help,
                kind,
                &ALLOCATION_LABELS,
            ));
        }
    }
    all.extend(ingress::describe());
    all.extend(applications::describe());
    all
}

/// Labels in output order.
type Labels<'a> = Vec<(&'a str, &'a str)>;

/// Renders every series that matches `query` in the Prometheus text format.
pub fn render(
    state: &State,
    usages: &[(NodeId, NodeUsage)],
    requests: &[RequestCounters],
    applications: ApplicationMetrics<'_>,
    now: Duration,
    query: &Query<'_>,
) -> Result<String, TooManySeries> {
    let usages: BTreeMap<NodeId, &NodeUsage> =
        usages.iter().map(|(id, usage)| (*id, usage)).collect();
    let fresh = |id: &NodeId| {
        usages
            .get(id)
            .copied()
            .filter(|usage| now.saturating_sub(usage.received_at) <= MAX_SAMPLE_AGE)
    };
    let mut out = SeriesWriter {
        query,
        text: String::new(),
        header: String::new(),
        series: 0,
    };
    out.family(MEASURED, MEASURED_HELP, &Kind::Gauge, |emit| {
        for node in state.nodes.values().filter(|_| query.can_see_nodes) {
            emit(
                &vec![(NODE_LABEL, node.facts.name.as_str())],
                f64::from(u8::from(fresh(&node.id).is_some())),
                None,
            )?;
        }
        Ok(())
    })?;
    let nodes: Vec<_> = state
        .nodes
        .values()
        .filter_map(|node| Some((node, fresh(&node.id)?)))
        .collect();
    for family in FAMILIES {
        out.family(
            &format!("{NODE_PREFIX}{}", family.name),
            family.help,
            &family.kind,
            |emit| {
                for (node, usage) in nodes.iter().filter(|_| query.can_see_nodes) {
                    if let Some(value) = (family.value)(&usage.host.stats) {
                        emit(
                            &vec![(NODE_LABEL, node.facts.name.as_str())],
                            value as f64 * family.scale,
                            Some(usage.at.0),
                        )?;
                    }
                }
                Ok(())
            },
        )?;
    }
    for family in FAMILIES {
        out.family(
            &format!("{ALLOCATION_PREFIX}{}", family.name),
            family.help,
            &family.kind,
            |emit| {
                for (node, usage) in &nodes {
                    for (id, measured) in &usage.allocs {
                        // Skip allocations that are not in the state; their agent is about to forget them too.
                        let (Some(value), Some(alloc)) =
                            ((family.value)(&measured.stats), state.allocs.get(id))
                        else {
                            continue;
                        };
                        if !(query.can_see)(&alloc.key) {
                            continue;
                        }
                        let name = alloc.name();
                        let key = &alloc.key;
                        let values = [
                            node.facts.name.as_str(),
                            key.project.as_str(),
                            key.environment.as_str(),
                            key.workload.as_str(),
                            &name,
                        ];
                        let labels: Labels<'_> =
                            ALLOCATION_LABELS.into_iter().zip(values).collect();
                        emit(&labels, value as f64 * family.scale, Some(usage.at.0))?;
                    }
                }
                Ok(())
            },
        )?;
    }
    ingress::render(&mut out, requests)?;
    applications.render_status(&mut out)?;
    applications.series.write(&mut out.text);
    Ok(out.text)
}

struct SeriesWriter<'a> {
    query: &'a Query<'a>,
    text: String,
    /// The HELP and TYPE lines of the current family, until its first series is written.
    header: String,
    series: usize,
}

impl SeriesWriter<'_> {
    /// Writes a family's matching series, with the HELP and TYPE lines before the first.
    fn family(
        &mut self,
        name: &str,
        help: &str,
        kind: &Kind,
        fill: impl FnOnce(
            &mut dyn FnMut(&Labels<'_>, f64, Option<u64>) -> Result<(), TooManySeries>,
        ) -> Result<(), TooManySeries>,
    ) -> Result<(), TooManySeries> {
        self.begin_family(name, help, kind);
        fill(&mut |labels, value, at| self.write(name, labels, value, at))
    }

    fn begin_family(&mut self, name: &str, help: &str, kind: &Kind) {
        self.header = format!("# HELP {name} {help}\n# TYPE {name} {}\n", kind.as_str());
    }

    /// Writes one series of the current family, if a selector matches it.
    fn write(
        &mut self,
        name: &str,
        labels: &Labels<'_>,
        value: f64,
        at: Option<u64>,
    ) -> Result<(), TooManySeries> {
        let SeriesWriter {
            query,
            text,
            header,
            series,
        } = self;
        if !query
            .selectors
            .iter()
            .any(|selector| selector.matches(name, labels))
        {
            return Ok(());
        }
        *series += 1;
        if *series > SERIES_MAX {
            return Err(TooManySeries);
        }
        text.push_str(&std::mem::take(header));
        write_sample(text, name, labels, value, at);
        Ok(())
    }
}

/// Appends the line of a sample that has at least one label.
fn write_sample(text: &mut String, name: &str, labels: &Labels<'_>, value: f64, at: Option<u64>) {
    text.push_str(name);
    for (n, (label, value)) in labels.iter().enumerate() {
        let escaped = value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n");
        let _ = write!(
            text,
            "{}{label}=\"{escaped}\"",
            if n == 0 { '{' } else { ',' }
        ); // writing to a String cannot fail
    }
    let _ = match value.abs() {
        f64::INFINITY => write!(text, "}} {}Inf", if value > 0.0 { '+' } else { '-' }),
        size if size >= 1e21 || (size > 0.0 && size < 1e-9) => write!(text, "}} {value:e}"),
        _ => write!(text, "}} {value}"),
    };
    let _ = match at {
        Some(at) => writeln!(text, " {at}"),
        None => writeln!(text),
    };
}

#[cfg(test)]
mod tests;
