//! The 30-day history of workloads and nodes.

use axum::response::Response;
use optimus_api_types::history::{GaugeHistory, GaugeInfo, GaugeList, GaugeSeries, RETENTION};
use optimus_common::gauge::Gauge;
use optimus_common::usage::POINTS_MAX;
use optimus_common::{Span, Timestamp};
use optimus_control_plane::telemetry::Telemetry;
use optimus_core::observation::Measured;
use serde::Deserialize;
use utoipa::IntoParams;

use super::usage::{invalid_param, parse_range};
use super::workloads;
use crate::problem::ApiError;
use crate::request::context::{Consistency, Ctx, Freshness};
use crate::request::lookup::find_node;

const RANGE_DEFAULT: Span = Span::secs(24 * 3600);
const MINUTE: Span = Span::secs(60);
/// The stored steps, each with the age up to which it is kept. Older data has hourly steps.
const FINE_STEPS: [(Span, Span); 2] = [
    (MINUTE, Span::secs(6 * 3600)),
    (Span::secs(300), Span::secs(48 * 3600)),
];
const COARSE_STEP: Span = Span::secs(3600);

#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct GaugeQuery {
    /// Comma-separated names from `/v1/gauges`. Default: all that apply.
    pub metrics: Option<String>,
    /// Start of the range, at most 30 days ago: an RFC 3339 timestamp or a relative duration. Default: `1d`.
    pub from: Option<String>,
    /// End of the range: an RFC 3339 timestamp or a relative duration. Default: now.
    pub to: Option<String>,
    /// Interval between points, in whole minutes. Default: `1m` for the last 6 hours, `5m` for the last 2 days, else `1h`.
    pub step: Option<Span>,
}

/// A validated query.
#[derive(Debug)]
struct Selection {
    subject: Measured,
    gauges: Vec<Gauge>,
    from: Timestamp,
    to: Timestamp,
    step: Span,
}

impl GaugeQuery {
    fn select(self, subject: Measured, now: Timestamp) -> Result<Selection, ApiError> {
        let gauges = parse_gauges(self.metrics.as_deref(), &subject)?;
        let (from, to) = parse_range(self.from, self.to, RANGE_DEFAULT, now)?;
        // The margin allows for a client that computes "30 days ago" on its own clock.
        if now.since(from).0 > RETENTION.0 + COARSE_STEP.0 {
            return Err(invalid_param(
                "from",
                format!("history is kept for {RETENTION}"),
            ));
        }
        let stored = FINE_STEPS
            .iter()
            .find(|(_, kept)| now.since(from) <= *kept)
            .map_or(COARSE_STEP, |(step, _)| *step);
        let step = self.step.unwrap_or(stored);
        if step < MINUTE || !step.0.is_multiple_of(MINUTE.0) {
            return Err(invalid_param(
                "step",
                format!("{step} is not a whole number of minutes"),
            ));
        }
        let points = to.since(from).0.div_ceil(step.0);
        if points > POINTS_MAX {
            return Err(invalid_param(
                "step",
                format!("{points} points exceed the limit of {POINTS_MAX}"),
            ));
        }
        Ok(Selection {
            subject,
            gauges,
            from,
            to,
            step,
        })
    }
}

fn parse_gauges(names: Option<&str>, subject: &Measured) -> Result<Vec<Gauge>, ApiError> {
    let is_node = matches!(subject, Measured::Node(_));
    let applies = |gauge: &Gauge| {
        if is_node {
            gauge.applies_to_nodes()
        } else {
            gauge.applies_to_workloads()
        }
    };
    let valid: Vec<Gauge> = Gauge::ALL.iter().copied().filter(applies).collect();
    let Some(names) = names else { return Ok(valid) };
    let invalid = |reason: String| {
        let known: Vec<_> = valid.iter().map(|gauge| gauge.as_str()).collect();
        invalid_param("metrics", reason).hint(format!("valid metrics: {}", known.join(", ")))
    };
    let mut gauges = Vec::new();
    for name in names.split(',') {
        let gauge = name
            .trim()
            .parse::<Gauge>()
            .map_err(|error| invalid(error.to_string()))?;
        if !valid.contains(&gauge) {
            return Err(invalid(format!(
                "`{gauge}` is not recorded for {}",
                if is_node { "nodes" } else { "workloads" }
            )));
        }
        if gauges.contains(&gauge) {
            return Err(invalid_param(
                "metrics",
                format!("`{gauge}` is specified more than once"),
            ));
        }
        gauges.push(gauge);
    }
    Ok(gauges)
}

impl Selection {
    /// Blocks on the disk.
    fn read(self, telemetry: &Telemetry) -> GaugeHistory {
        let Selection {
            subject,
            gauges,
            from,
            to,
            step,
        } = self;
        let first = from.0 / step.0;
        let last = to.0 / step.0;
        let points = (last - first + 1) as usize;
        let round = |value: f64| Some((value * 1e5).round() / 1e5);
        let series = gauges
            .iter()
            .zip(telemetry.history(&subject, &gauges, from, to, step))
            .map(|(gauge, samples)| {
                let mut series = GaugeSeries {
                    metric: *gauge,
                    unit: gauge.unit(),
                    mean: vec![None; points],
                    max: vec![None; points],
                };
                for sample in samples {
                    let index = (sample.at / step.0 - first) as usize;
                    series.mean[index] = round(sample.mean);
                    series.max[index] = round(sample.peak);
                }
                series
            });
        GaugeHistory {
            from: Timestamp(first * step.0),
            to: Timestamp(last * step.0) + step,
            step,
            series: series.collect(),
        }
    }
}

/// The history is this server's own, so it is also served while there is no leader.
fn local() -> Freshness {
    Freshness {
        consistency: Some(Consistency::Stale),
        ..Freshness::default()
    }
}

async fn respond(
    ctx: Ctx,
    index: u64,
    subject: Measured,
    query: GaugeQuery,
) -> Result<Response, ApiError> {
    let selection = query.select(subject, ctx.store().env.clock.now())?;
    let telemetry = ctx.shared.deps.telemetry.clone();
    let history = tokio::task::spawn_blocking(move || selection.read(&telemetry)).await;
    ctx.json(
        index,
        &history.map_err(|error| ApiError::internal(error.to_string()))?,
    )
}

/// Get the mean and peak of a workload's metrics for up to 30 days. The history continues across deployments and moves.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/history", tag = "workloads",
    operation_id = "workload_history", params(GaugeQuery), responses((status = 200, body = GaugeHistory)))]
pub(crate) async fn workload_history(ctx: Ctx) -> Result<Response, ApiError> {
    let query: GaugeQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(local()).await?;
    workloads::find_workload(&state, &key)?;
    respond(ctx, state.index, Measured::Workload(key), query).await
}

/// Get the mean and peak of a node's metrics for up to 30 days, even while the node is down.
#[utoipa::path(get, path = "/v1/nodes/{node}/history", tag = "nodes", operation_id = "node_history", params(GaugeQuery),
    responses((status = 200, body = GaugeHistory)))]
pub(crate) async fn node_history(ctx: Ctx) -> Result<Response, ApiError> {
    let query: GaugeQuery = ctx.query()?;
    let state = ctx.read(local()).await?;
    let node = find_node(&state, ctx.param("node")?)?.id;
    respond(ctx, state.index, Measured::Node(node), query).await
}

/// List the metrics that have a history and that alert rules can use.
#[utoipa::path(get, path = "/v1/gauges", tag = "workloads", operation_id = "list_gauges", responses((status = 200, body = GaugeList)))]
pub(crate) async fn list_gauges(ctx: Ctx) -> Result<Response, ApiError> {
    let items = Gauge::ALL.iter().map(|gauge| GaugeInfo {
        metric: *gauge,
        unit: gauge.unit(),
        description: gauge.about().to_owned(),
        workloads: gauge.applies_to_workloads(),
        nodes: gauge.applies_to_nodes(),
    });
    ctx.json(
        ctx.store().state().index,
        &GaugeList {
            items: items.collect(),
        },
    )
}
