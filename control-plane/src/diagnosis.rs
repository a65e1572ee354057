//! Collects logs and metrics from the agents, and passes them to the rules in [`optimus_insight::diagnosis`].

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use optimus_api_types::diagnosis::Diagnosis;
use optimus_common::metric::Metric;
use optimus_common::model::diagnosis::Finding;
use optimus_common::protocol::{LogLine, LogRequest};
use optimus_common::usage::HistoryRequest;
use optimus_common::{AllocId, NodeId, Span, Timestamp, WorkloadKey};
use optimus_core::state::State;
use optimus_insight::diagnosis::{self, Case, RECENT, Replica, Series};

use crate::agent_calls::{AgentCallError, AgentCalls};
use crate::telemetry::Telemetry;

/// The time that an agent has to send the evidence about one replica.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(5);
const LOG_LINES_MAX: u32 = 500;
/// Longer log lines are cut, in bytes. A JSON entry with a stack trace must fit.
const LINE_MAX: usize = 8192;
/// The longest time over which memory growth is examined, and the number of steps that it is divided into.
const MEMORY_SPAN_MAX: Span = Span::secs(6 * 3600);
const MEMORY_STEPS: u64 = 140;
/// The end of a run that is read if the output of later attempts has displaced it from the last lines.
const RUN_END: Span = Span::secs(30);
const SECOND: Span = Span::secs(1);

const REPLICA_METRICS: &[Metric] = &[
    Metric::Cpu,
    Metric::CpuThrottled,
    Metric::MemoryPeak,
    Metric::OomKills,
    Metric::Pids,
    Metric::Fds,
    Metric::IoRead,
    Metric::IoWrite,
    Metric::PressureCpu,
    Metric::PressureIo,
];
const HOST_METRICS: &[Metric] = &[
    Metric::Cpu,
    Metric::PressureCpu,
    Metric::IoRead,
    Metric::IoWrite,
];

/// Returns the findings for a workload, the most likely cause first. They contain no log text and name no workload of
/// another environment, so they may be stored and shown to any viewer of the workload.
pub async fn diagnose(
    state: &State,
    agents: &dyn AgentCalls,
    telemetry: &Telemetry,
    key: &WorkloadKey,
    now: Timestamp,
) -> Vec<Finding> {
    let Some(mut case) = Case::new(
        state,
        telemetry.latest(now).as_deref(),
        key,
        &|_| false,
        now,
    ) else {
        return vec![];
    };
    // The Council reads the problem list itself.
    case.listed.clear();
    examine(agents, case).await.findings
}

/// Like [`diagnose`], with the supporting log lines. `may_name` decides which workloads of other environments the
/// findings may name, and `release` limits the evidence to one release. Returns `None` if the workload does not exist.
pub async fn diagnose_with_logs(
    state: &State,
    agents: &dyn AgentCalls,
    telemetry: &Telemetry,
    key: &WorkloadKey,
    release: Option<u64>,
    may_name: &(dyn Fn(&WorkloadKey) -> bool + Sync),
    now: Timestamp,
) -> Option<Diagnosis> {
    let observation = telemetry.latest(now);
    let case = Case::of_release(state, observation.as_deref(), key, release, may_name, now)?;
    let has_port = case
        .replicas
        .iter()
        .any(|replica| !replica.alloc.ports.is_empty());
    let mut diagnosis = examine(agents, case).await;
    if has_port && observation.is_none() {
        diagnosis
            .gaps
            .push("request metrics are not available yet".to_owned());
    }
    Some(diagnosis)
}

async fn examine(agents: &dyn AgentCalls, mut case: Case<'_>) -> Diagnosis {
    let mut pending = Vec::new();
    for replica in &mut case.replicas {
        if replica.node.up && !replica.run.is_empty() {
            pending.push(collect(agents, replica));
        }
    }
    let gaps = join_all(pending).await.into_iter().flatten().collect();
    Diagnosis {
        gaps,
        ..diagnosis::diagnose(&case)
    }
}

/// Fills in a replica's logs and metrics. Returns a description of what is missing, if anything.
async fn collect(agents: &dyn AgentCalls, replica: &mut Replica<'_>) -> Option<String> {
    let node = replica.node.id;
    let alloc = replica.alloc.id;
    let run = replica.run.clone();
    // The start is derived from the exit, and the last output is stamped when it is read, so both need a margin.
    let margin = Span::millis(100);
    let next_run_at = replica.next_run_at().unwrap_or(Timestamp(u64::MAX));
    let output = run.start - margin..(run.end + margin).min(next_run_at).max(run.end + Span(1));
    // The last second may already hold a sample of the next run.
    let end = run.end - SECOND;
    let recent = run.start.max(end - RECENT);
    let memory_start = run.start.max(end - MEMORY_SPAN_MAX);
    let memory_step = Span::secs(
        end.since(memory_start)
            .0
            .div_ceil(MEMORY_STEPS * SECOND.0)
            .max(1),
    );
    let calls = async {
        tokio::join!(
            logs(agents, node, alloc, output),
            history(
                agents,
                node,
                Some(alloc),
                REPLICA_METRICS,
                recent,
                end,
                SECOND
            ),
            history(agents, node, None, HOST_METRICS, recent, end, SECOND),
            history(
                agents,
                node,
                Some(alloc),
                &[Metric::MemoryWorking],
                memory_start,
                end,
                memory_step
            ),
        )
    };
    let error = match tokio::time::timeout(COLLECT_TIMEOUT, calls).await {
        Ok((logs, usage, host, memory)) => {
            let error = logs
                .as_ref()
                .err()
                .or(usage.as_ref().err())
                .or(host.as_ref().err())
                .or(memory.as_ref().err())
                .cloned();
            replica.logs = logs.unwrap_or_default();
            replica.usage = usage.unwrap_or_default();
            replica.host = host.unwrap_or_default();
            replica.memory = (
                memory
                    .unwrap_or_default()
                    .0
                    .remove(&Metric::MemoryWorking)
                    .unwrap_or_default(),
                memory_step,
            );
            error?
        }
        Err(_) => AgentCallError::TimedOut,
    };
    Some(format!(
        "logs or metrics of {} on {} are unavailable: {error}",
        replica.alloc.name(),
        replica.node.facts.name
    ))
}

/// Returns the last lines that were logged during `period`.
async fn logs(
    agents: &dyn AgentCalls,
    node: NodeId,
    alloc: AllocId,
    period: Range<Timestamp>,
) -> Result<Vec<LogLine>, AgentCallError> {
    let request = LogRequest {
        alloc,
        since: Some(period.start),
        tail: Some(LOG_LINES_MAX),
        follow: false,
        grep: None,
    };
    let (lines, later) = read_until(agents, node, request.clone(), period.end).await?;
    if later < LOG_LINES_MAX {
        return Ok(lines);
    }
    let request = LogRequest {
        since: Some(period.start.max(period.end - RUN_END)),
        tail: None,
        ..request
    };
    Ok(read_until(agents, node, request, period.end).await?.0)
}

/// Returns the last lines before `end`, and the number of later ones, which are counted up to [`LOG_LINES_MAX`].
async fn read_until(
    agents: &dyn AgentCalls,
    node: NodeId,
    request: LogRequest,
    end: Timestamp,
) -> Result<(Vec<LogLine>, u32), AgentCallError> {
    let mut chunks = agents.logs(node, request).await?;
    let mut lines = VecDeque::new();
    let mut later = 0;
    while later < LOG_LINES_MAX
        && let Some(chunk) = chunks.recv().await
    {
        for mut line in chunk.lines {
            if line.at >= end {
                later += 1;
                continue;
            }
            if lines.len() == LOG_LINES_MAX as usize {
                lines.pop_front();
            }
            line.text.truncate(line.text.floor_char_boundary(LINE_MAX));
            lines.push_back(line);
        }
    }
    Ok((lines.into(), later))
}

async fn history(
    agents: &dyn AgentCalls,
    node: NodeId,
    alloc: Option<AllocId>,
    metrics: &[Metric],
    from: Timestamp,
    to: Timestamp,
    step: Span,
) -> Result<Series, AgentCallError> {
    if from >= to {
        return Ok(Series::default());
    }
    let request = HistoryRequest {
        alloc,
        metrics: metrics.iter().map(|metric| *metric as u8).collect(),
        from,
        to,
        step,
    };
    let response = agents.history(node, request).await?;
    let series = response.series.into_iter().map(|points| {
        points
            .into_iter()
            .flatten()
            .map(|point| point.mean)
            .collect::<Vec<u64>>()
    });
    Ok(Series(metrics.iter().copied().zip(series).collect()))
}
