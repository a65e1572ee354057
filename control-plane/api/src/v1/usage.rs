//! Resource usage of nodes and replicas: current values and history.

use std::collections::BTreeMap;

use axum::response::Response;
use optimus_api_types::usage::{MetricHistory, MetricSeries, UsageList, UsageRow};
use optimus_api_types::v1::{PAGE_DEFAULT, PAGE_MAX};
use optimus_common::usage::{HistoryRequest, POINTS_MAX};
use optimus_common::{
    AllocId, Bytes, Metric, Millicores, Name, NodeId, Span, Timestamp, WorkloadKey,
};
use optimus_control_plane::telemetry::usage::{MAX_SAMPLE_AGE, NodeUsage};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::allocations;
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::context::{Consistency, Ctx, Freshness};
use crate::request::lookup::find_node;
use crate::usage::{UsageSubject, usage_rows};

/// Number of points per series if no step is given.
const POINTS_DEFAULT: u64 = 180;
/// Length of the time range if no start is given.
const RANGE_DEFAULT: Span = Span::secs(15 * 60);
/// Agents sample once a second.
const STEP_MIN: Span = Span::secs(1);

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct HistoryQuery {
    /// Comma-separated metric names. Default: `cpu,memory_working`.
    pub metrics: Option<String>,
    /// Start of the range: an RFC 3339 timestamp or a relative duration. Default: `15m`.
    pub from: Option<String>,
    /// End of the range: an RFC 3339 timestamp or a relative duration. Default: now.
    pub to: Option<String>,
    /// Interval between points, at least 1s. By default, chosen to give 180 points.
    pub step: Option<Span>,
}

pub(super) fn invalid_param(param: &str, reason: String) -> ApiError {
    ApiError::bad_request(format!("query: {param}: {reason}"))
}

/// Parses the `from` and `to` parameters. By default, the range is the last `default_length`.
pub(super) fn parse_range(
    from: Option<String>,
    to: Option<String>,
    default_length: Span,
    now: Timestamp,
) -> Result<(Timestamp, Timestamp), ApiError> {
    let time = |param: &str, text: Option<String>, default: Timestamp| match text {
        None => Ok(default),
        Some(text) => match text.parse::<Span>() {
            Ok(ago) => Ok(now - ago),
            Err(_) => serde_json::from_value(serde_json::Value::String(text))
                .map_err(|_| invalid_param(param, "must be a timestamp or a duration".into())),
        },
    };
    let from = time("from", from, now - default_length)?;
    let to = time("to", to, now)?;
    if from >= to {
        return Err(invalid_param("from", "must be before `to`".into()));
    }
    Ok((from, to))
}

impl HistoryQuery {
    fn request(
        self,
        alloc: Option<AllocId>,
        now: Timestamp,
    ) -> Result<(HistoryRequest, Vec<Metric>), ApiError> {
        let names = self.metrics.as_deref().unwrap_or("cpu,memory_working");
        let mut metrics = Vec::new();
        for name in names.split(',') {
            let metric: Metric = name.trim().parse().map_err(|error| {
                let known: Vec<_> = Metric::ALL.iter().map(|m| m.as_str()).collect();
                invalid_param("metrics", format!("{error}"))
                    .hint(format!("valid metrics: {}", known.join(", ")))
            })?;
            if metrics.contains(&metric) {
                return Err(invalid_param(
                    "metrics",
                    format!("`{metric}` is specified more than once"),
                ));
            }
            metrics.push(metric);
        }
        let (from, to) = parse_range(self.from, self.to, RANGE_DEFAULT, now)?;
        let length = to.since(from).0;
        let step = self
            .step
            .unwrap_or(Span(length.div_ceil(POINTS_DEFAULT).max(STEP_MIN.0)));
        if step < STEP_MIN {
            return Err(invalid_param(
                "step",
                format!("{step} is below the minimum of {STEP_MIN}"),
            ));
        }
        if length.div_ceil(step.0) > POINTS_MAX {
            return Err(invalid_param(
                "step",
                format!(
                    "{} points exceed the limit of {POINTS_MAX}",
                    length.div_ceil(step.0)
                ),
            ));
        }
        Ok((
            HistoryRequest {
                alloc,
                metrics: metrics.iter().map(|m| *m as u8).collect(),
                from,
                to,
                step,
            },
            metrics,
        ))
    }
}

/// Get a node's usage history. Its agent retains a few hours.
#[utoipa::path(get, path = "/v1/nodes/{node}/metrics", tag = "nodes", operation_id = "node_metrics", params(HistoryQuery),
    responses((status = 200, body = MetricHistory)))]
pub(crate) async fn node_metrics(ctx: Ctx) -> Result<Response, ApiError> {
    let query: HistoryQuery = ctx.query()?;
    let state = ctx.read(Freshness::default()).await?;
    let node = find_node(&state, ctx.param("node")?)?.id;
    history_response(ctx, state.index, node, None, query).await
}

/// Get a replica's usage history. Its node's agent retains a few hours, even after the replica has ended.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/allocations/{allocation}/metrics", tag = "allocations",
    operation_id = "allocation_metrics", params(HistoryQuery), responses((status = 200, body = MetricHistory)))]
pub(crate) async fn allocation_metrics(ctx: Ctx) -> Result<Response, ApiError> {
    let query: HistoryQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(Freshness::default()).await?;
    let alloc = allocations::find(&state, &key, ctx.param("allocation")?)?;
    history_response(ctx, state.index, alloc.node, Some(alloc.id), query).await
}

async fn history_response(
    ctx: Ctx,
    index: u64,
    node: NodeId,
    alloc: Option<AllocId>,
    query: HistoryQuery,
) -> Result<Response, ApiError> {
    let (request, metrics) = query.request(alloc, ctx.store().env.clock.now())?;
    let HistoryRequest { from, to, step, .. } = request;
    let response = ctx.shared.deps.agents.history(node, request).await?;
    let series = metrics
        .into_iter()
        .zip(response.series)
        .map(|(metric, points)| MetricSeries {
            metric,
            unit: metric.unit(),
            mean: points.iter().map(|point| point.map(|p| p.mean)).collect(),
            max: points.iter().map(|point| point.map(|p| p.max)).collect(),
        });
    ctx.json(
        index,
        &MetricHistory {
            from,
            to,
            step,
            series: series.collect(),
        },
    )
}

/// The value to sort by, highest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = By)]
pub(crate) enum UsageOrder {
    #[default]
    Cpu,
    Memory,
    /// Usage as a share of the nearest limit.
    Tight,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct UsageQuery {
    #[serde(default)]
    #[param(inline)]
    pub of: UsageSubject,
    #[serde(default)]
    #[param(inline)]
    pub by: UsageOrder,
    /// Only replicas of this project.
    pub project: Option<Name>,
    /// Only replicas in environments with this name.
    pub environment: Option<Name>,
    /// Only replicas of workloads with this name.
    pub workload: Option<Name>,
    /// Only this node (id or name), or the replicas on it.
    pub node: Option<String>,
    /// Number of rows: 50 by default, at most 1000.
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<usize>,
}

/// Maximum number of nodes listed as missing.
const MISSING_MAX: usize = 100;

/// List the current usage of replicas or nodes, highest first. Nodes for which no server has metrics are listed as
/// missing.
#[utoipa::path(get, path = "/v1/usage", tag = "nodes", operation_id = "get_usage", params(UsageQuery),
    responses((status = 200, body = UsageList)))]
pub(crate) async fn get_usage(ctx: Ctx) -> Result<Response, ApiError> {
    let query: UsageQuery = ctx.query()?;
    let limit = query.limit.unwrap_or(PAGE_DEFAULT);
    if !(1..=PAGE_MAX).contains(&limit) {
        return Err(ApiError::bad_request(format!(
            "query: limit must be between 1 and {PAGE_MAX}"
        )));
    }
    if query.of == UsageSubject::Nodes {
        ctx.require(Permission::Nodes, &Scope::Everything)?;
    }
    let state = ctx
        .read(Freshness {
            consistency: Some(Consistency::Stale),
            ..Freshness::default()
        })
        .await?;
    let node_filter = query
        .node
        .as_deref()
        .map(|node| find_node(&state, node))
        .transpose()?
        .map(|node| node.id);
    let now = ctx.store().env.clock.monotonic();
    // Closeness to a limit changes slowly. Polling for it, as an open overview page does, should not make agents report
    // more often.
    let watch = query.by != UsageOrder::Tight;
    let usages: BTreeMap<NodeId, NodeUsage> = ctx
        .shared
        .deps
        .agents
        .usages(watch)
        .await
        .into_iter()
        .collect();
    let mut items = Vec::new();
    let mut missing = Vec::new();
    // A principal without the nodes permission only learns of nodes that run its replicas.
    let all_hosts = ctx.principal().may(Permission::Nodes, &Scope::Everything);
    for node in state
        .nodes
        .values()
        .filter(|node| node_filter.is_none_or(|node_filter| node_filter == node.id))
    {
        let fresh = usages
            .get(&node.id)
            .filter(|usage| now.saturating_sub(usage.received_at) <= MAX_SAMPLE_AGE);
        let Some(usage) = fresh else {
            if all_hosts
                || state
                    .allocs_on(node.id)
                    .any(|alloc| ctx.can_see(&alloc.key))
            {
                missing.push(node.facts.name.clone());
            }
            continue;
        };
        items.extend(usage_rows(&state, node.id, usage, now, query.of, &|key| {
            query.matches(key) && ctx.can_see(key)
        }));
    }
    items.sort_by_key(|row: &UsageRow| {
        std::cmp::Reverse(match query.by {
            UsageOrder::Cpu => (row.cpu.map_or(0, |cpu| u64::from(cpu.0)), row.memory),
            UsageOrder::Memory => (row.memory.map_or(0, |memory| memory.0), None),
            UsageOrder::Tight => (limit_utilization(row), None),
        })
    });
    let total = items.len() as u64;
    let cpu = items
        .iter()
        .filter_map(|row| row.cpu)
        .fold(0, |sum: u32, cpu| sum.saturating_add(cpu.0));
    let memory = items
        .iter()
        .filter_map(|row| row.memory)
        .fold(0, |sum: u64, memory| sum.saturating_add(memory.0));
    items.truncate(limit);
    missing.truncate(MISSING_MAX);
    ctx.json(
        state.index,
        &UsageList {
            items,
            total,
            cpu: Millicores(cpu),
            memory: Bytes(memory),
            missing,
            index: state.index,
        },
    )
}

/// Returns the usage of the nearest limit, in thousandths.
fn limit_utilization(row: &UsageRow) -> u64 {
    let per_mille = |used: u64, limit: u64| used.saturating_mul(1000) / limit.max(1);
    let cpu = row
        .cpu
        .map_or(0, |cpu| per_mille(cpu.0.into(), row.cpu_limit.0.into()));
    cpu.max(
        row.memory
            .map_or(0, |memory| per_mille(memory.0, row.memory_limit.0)),
    )
}

impl UsageQuery {
    fn matches(&self, key: &WorkloadKey) -> bool {
        self.project
            .as_ref()
            .is_none_or(|name| *name == key.project)
            && self
                .environment
                .as_ref()
                .is_none_or(|name| *name == key.environment)
            && self
                .workload
                .as_ref()
                .is_none_or(|name| *name == key.workload)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);

    fn query(metrics: Option<&str>, from: Option<&str>, step: Option<u64>) -> HistoryQuery {
        HistoryQuery {
            metrics: metrics.map(str::to_owned),
            from: from.map(str::to_owned),
            to: None,
            step: step.map(Span),
        }
    }

    #[test]
    fn omitted_parameters_use_defaults() {
        let (request, metrics) = query(None, None, None).request(None, NOW).unwrap();
        assert_eq!(metrics, [Metric::Cpu, Metric::MemoryWorking]);
        assert_eq!(
            (request.from, request.to, request.step),
            (NOW - RANGE_DEFAULT, NOW, Span::secs(5))
        );
        let (request, _) = query(Some("fds"), Some("10s"), None)
            .request(None, NOW)
            .unwrap();
        assert_eq!(
            request.step,
            Span::secs(1),
            "the step is never shorter than the sampling interval"
        );
    }

    #[test]
    fn invalid_query_names_the_problem() {
        for (query, why) in [
            (query(Some("cpu,cpux"), None, None), "unknown metric `cpux`"),
            (
                query(Some("cpu,cpu"), None, None),
                "specified more than once",
            ),
            (
                query(None, Some("yesterday"), None),
                "must be a timestamp or a duration",
            ),
            (
                query(None, Some("2100-01-01T00:00:00Z"), None),
                "must be before",
            ),
            (
                query(None, Some("6h"), Some(1000)),
                "21600 points exceed the limit of 2000",
            ),
            (query(None, None, Some(10)), "below the minimum of 1s"),
        ] {
            let error = query.request(None, NOW).unwrap_err();
            assert!(
                error.problem("r").detail.contains(why),
                "{why}: {}",
                error.problem("r").detail
            );
        }
    }
}
