//! The metrics of applications, which are requested from their agents for each response, and the state of each scrape.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use optimus_common::env::Clock;
use optimus_common::protocol::{Phase, SCRAPE_REQUEST_MAX, Scrape, ScrapeRequest};
use optimus_common::spec::{MetricsEndpoint, WorkloadSpec};
use optimus_common::{AllocId, NodeId};
use optimus_core::state::{Alloc, Node, State};

use super::merge::{Merger, ResponseTooLarge};
use super::{Kind, Labels, Query, SeriesWriter, TooManySeries};
use crate::agent_calls::AgentCalls;
use crate::metric_registry::MetricDescription;

/// Maximum number of agents that are queried at once.
const REQUESTS_MAX: usize = 16;
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for all agents, which is below Prometheus's default scrape timeout.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(6);

/// Two releases of one replica run side by side during a deployment, so the release is part of a series' identity.
const LABELS: [&str; 6] = [
    "node",
    "project",
    "environment",
    "workload",
    "replica",
    "release",
];
const REASON_LABEL: &str = "reason";
/// The reason for a replica that has not been scraped yet, or whose agent did not respond.
const UNAVAILABLE: &str = "unavailable";

const UP: (&str, &str) = (
    "optimus_scrape_up",
    "1 if the last scrape of the replica's `metrics` endpoint succeeded, otherwise 0.",
);
const ERROR: (&str, &str) = (
    "optimus_scrape_error",
    "1 while scrapes of the replica fail, with the cause in `reason`.",
);
const SERIES: (&str, &str) = (
    "optimus_scrape_series",
    "Series in the last scrape of the replica.",
);
const DURATION: (&str, &str) = (
    "optimus_scrape_duration_seconds",
    "Duration of the last scrape of the replica.",
);

pub(super) fn describe() -> [MetricDescription; 4] {
    [
        (UP, None),
        (ERROR, Some(REASON_LABEL)),
        (SERIES, None),
        (DURATION, None),
    ]
    .map(|((name, help), extra)| MetricDescription {
        name: name.to_owned(),
        kind: Kind::Gauge.as_str(),
        labels: LABELS.into_iter().chain(extra).map(str::to_owned).collect(),
        help: help.to_owned(),
    })
}

/// A running replica that has a metrics endpoint.
pub(super) struct Target<'a> {
    pub alloc: &'a Alloc,
    pub node: &'a Node,
    pub spec: &'a WorkloadSpec,
    pub endpoint: &'a MetricsEndpoint,
    values: [String; LABELS.len()],
}

impl Target<'_> {
    pub fn labels(&self) -> Labels<'_> {
        LABELS
            .into_iter()
            .zip(self.values.iter().map(String::as_str))
            .collect()
    }
}

/// Returns the targets, sorted by their labels. Of two with the same labels, only the newer is returned.
pub(super) fn targets(state: &State) -> Vec<Target<'_>> {
    let running = state
        .allocs
        .values()
        .filter(|alloc| alloc.run && alloc.phase() == Phase::Running && !alloc.is_command());
    let targets = running.filter_map(|alloc| {
        let key = &alloc.key;
        let spec = &*state.release(&alloc.key, alloc.release)?.spec;
        let endpoint = spec.monitoring.metrics.as_ref()?;
        let node = state.nodes.get(&alloc.node)?;
        let [project, environment, workload] =
            [&key.project, &key.environment, &key.workload].map(ToString::to_string);
        let values = [
            node.facts.name.clone(),
            project,
            environment,
            workload,
            alloc.name(),
            alloc.release.to_string(),
        ];
        Some(Target {
            alloc,
            node,
            spec,
            endpoint,
            values,
        })
    });
    let mut targets: Vec<Target<'_>> = targets.collect();
    targets.sort_by(|a, b| {
        a.values
            .cmp(&b.values)
            .then(b.alloc.created_at.cmp(&a.alloc.created_at))
    });
    targets.dedup_by(|a, b| a.values == b.values);
    targets
}

/// The application metrics that match a query.
#[derive(Default)]
pub struct ApplicationMetrics<'a> {
    targets: Vec<Target<'a>>,
    /// The latest scrape of each target, without its samples.
    scrapes: BTreeMap<AllocId, Scrape>,
    pub(super) series: Merger,
}

impl<'a> ApplicationMetrics<'a> {
    /// Queries the agents of the replicas that can match. Samples are filtered as they arrive.
    pub async fn collect(
        state: &'a State,
        agents: &dyn AgentCalls,
        clock: &dyn Clock,
        query: &Query<'_>,
    ) -> Result<Self, ResponseTooLarge> {
        let mut targets = targets(state);
        targets.retain(|target| (query.can_see)(&target.alloc.key));
        let mut wanted: BTreeMap<(NodeId, bool), Vec<AllocId>> = BTreeMap::new();
        for target in targets.iter().filter(|target| target.node.up) {
            let labels = target.labels();
            let selectors: Vec<_> = query
                .selectors
                .iter()
                .filter(|selector| selector.allows_labels(&labels))
                .collect();
            let with_samples = selectors
                .iter()
                .any(|selector| !selector.requires_name_prefix("optimus_"));
            let is_selected = |(name, _): &(&str, &str)| {
                selectors.iter().any(|selector| selector.allows_name(name))
            };
            if with_samples || [UP, ERROR, SERIES, DURATION].iter().any(is_selected) {
                wanted
                    .entry((target.node.id, with_samples))
                    .or_default()
                    .push(target.alloc.id);
            }
        }
        let mut responses = Vec::new();
        for ((node, with_samples), allocs) in wanted {
            for allocs in allocs.chunks(SCRAPE_REQUEST_MAX) {
                let request = ScrapeRequest {
                    allocs: allocs.to_vec(),
                    with_samples,
                };
                // The node's timeout starts when its turn comes.
                let response = async move {
                    agents
                        .scrapes(node, request)
                        .take_until(clock.sleep(NODE_TIMEOUT))
                };
                responses.push(
                    stream::once(response)
                        .flatten()
                        .zip(stream::repeat(node))
                        .boxed(),
                );
            }
        }
        let mut responses = stream::iter(responses)
            .flatten_unordered(REQUESTS_MAX)
            .take_until(clock.sleep(TOTAL_TIMEOUT))
            .boxed();
        let mut pending: BTreeMap<_, _> = targets
            .iter()
            .map(|target| ((target.node.id, target.alloc.id), target))
            .collect();
        let mut scrapes = BTreeMap::new();
        let mut series = Merger::default();
        while let Some((mut scrape, node)) = responses.next().await {
            // A node speaks only for its own replicas, and only once for each.
            let Some(target) = pending.remove(&(node, scrape.alloc)) else {
                continue;
            };
            series.add(
                &target.labels(),
                scrape.at.0,
                &std::mem::take(&mut scrape.families),
                query.selectors,
            )?;
            scrapes.insert(scrape.alloc, scrape);
        }
        Ok(ApplicationMetrics {
            targets,
            scrapes,
            series,
        })
    }

    /// Writes the state of each target's scrapes. These series have no timestamp, so Prometheus ends them with the replica.
    pub(super) fn render_status(&self, out: &mut SeriesWriter<'_>) -> Result<(), TooManySeries> {
        let rows: Vec<_> = self
            .targets
            .iter()
            .map(|target| (target.labels(), self.scrapes.get(&target.alloc.id)))
            .collect();
        let mut write_gauge =
            |(name, help): (&str, &str), value: fn(Option<&Scrape>) -> Option<f64>| {
                out.begin_family(name, help, &Kind::Gauge);
                rows.iter().try_for_each(|(labels, scrape)| {
                    value(*scrape).map_or(Ok(()), |value| out.write(name, labels, value, None))
                })
            };
        write_gauge(UP, |scrape| {
            Some(f64::from(u8::from(
                scrape.is_some_and(|scrape| scrape.error.is_none()),
            )))
        })?;
        write_gauge(SERIES, |scrape| Some(f64::from(scrape?.series)))?;
        write_gauge(DURATION, |scrape| {
            Some(scrape?.took.as_duration().as_secs_f64())
        })?;
        out.begin_family(ERROR.0, ERROR.1, &Kind::Gauge);
        for (mut labels, scrape) in rows {
            if let Some(reason) = scrape.map_or(Some(UNAVAILABLE), |scrape| {
                scrape.error.as_ref().map(|error| error.code.as_str())
            }) {
                labels.push((REASON_LABEL, reason));
                out.write(ERROR.0, &labels, 1.0, None)?;
            }
        }
        Ok(())
    }
}
