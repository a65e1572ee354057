//! The loops that send logs and metrics and store the cursors.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::backoff::Backoff;
use optimus_common::model::otlp::OtlpProgress;
use optimus_common::otlp::OtlpExport;
use optimus_common::protocol::OtlpSettings;
use optimus_common::{AllocId, Timestamp};
use optimus_host::speedup::shorten;

use super::client::{Client, Outcome};
use super::encode::{MetricRequests, Request, resource};
use super::logs::{Losses, Positions, SCAN_INTERVAL};
use super::metrics::{Baseline, Counters, add_scrape, add_usage};
use super::replica::Replica;
use super::{Exporter, run_blocking};
use crate::metrics::history::Subject;
use crate::metrics::rates::Reading;

/// Interval at which changed cursors are stored. After a crash, the lines of this period are sent again.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
const METRICS_INTERVAL: Duration = Duration::from_secs(30);
const BACKOFF: Backoff = Backoff::new(SCAN_INTERVAL, Duration::from_secs(30));

/// Exports with the current settings, and starts over when they change.
pub(super) async fn run(exporter: &Arc<Exporter>) {
    let mut changes = exporter.settings.subscribe();
    loop {
        let settings = changes.borrow_and_update().clone();
        if settings.is_none() {
            *exporter.progress.lock() = OtlpProgress::default();
        }
        exporter.blocking(Exporter::save).await;
        tokio::select! {
            never = export(exporter, settings) => match never {},
            _ = changes.changed() => {} // the exporter keeps the sender alive
        }
    }
}

async fn export(exporter: &Arc<Exporter>, settings: Option<Arc<OtlpSettings>>) -> Infallible {
    let Some(settings) = settings else {
        match pending::<Infallible>().await {}
    };
    let export = settings.export.clone();
    let client = run_blocking(move || Client::new(&settings)).await;
    tokio::select! {
        never = send_logs(exporter, &client), if export.logs => never,
        never = send_metrics(exporter, &client, &export), if export.metrics => never,
        never = save_periodically(exporter) => never,
    }
}

async fn save_periodically(exporter: &Arc<Exporter>) -> Infallible {
    loop {
        exporter.runtime.env.clock.sleep(SAVE_INTERVAL).await;
        exporter.blocking(Exporter::save).await;
    }
}

/// Sends one request at a time. Scans continue while requests back off.
async fn send_logs(exporter: &Arc<Exporter>, client: &Client) -> Infallible {
    let env = &exporter.runtime.env;
    let mut retry_at = Duration::ZERO;
    let mut backoff = BACKOFF.initial;
    loop {
        let may_send = env.clock.monotonic() >= retry_at;
        let (request, positions) = exporter
            .blocking(move |exporter| collect_logs(exporter, may_send))
            .await;
        let count = request.count;
        if count == 0 {
            env.clock.sleep(SCAN_INTERVAL).await;
            continue;
        }
        let outcome = client.send("logs", request, env.clock.now()).await;
        let is_done = matches!(outcome, Outcome::Done { .. });
        if let Outcome::Failed { retry_after, .. } = &outcome {
            retry_at = env.clock.monotonic()
                + backoff
                    .mul_f64(0.5 + env.random_fraction() / 2.0)
                    .max(*retry_after);
        }
        backoff = if is_done {
            BACKOFF.initial
        } else {
            BACKOFF.next_delay(backoff)
        };
        let record = move |exporter: &Exporter| {
            let mut backlog = exporter.backlog.lock();
            if is_done {
                backlog.advance(positions);
            }
            let status = &mut exporter.progress.lock().logs;
            outcome.record(status, count, exporter.runtime.env.clock.now());
            status.pending = backlog.pending();
        };
        exporter.blocking(record).await;
    }
}

/// Scans for new lines and, if `may_send` is set, encodes the next request. Blocking.
fn collect_logs(exporter: &Exporter, may_send: bool) -> (Request, Positions) {
    let clock = &exporter.runtime.env.clock;
    let mut losses = Losses::default();
    let (mut backlog, _) = exporter.current_backlog();
    backlog.scan(
        &exporter
            .source
            .held()
            .iter()
            .map(|alloc| alloc.id)
            .collect(),
        clock.monotonic(),
        &mut losses,
    );
    let next = if may_send {
        backlog.next_request(&exporter.node, clock.now(), &mut losses)
    } else {
        Default::default()
    };
    let status = &mut exporter.progress.lock().logs;
    status.pending = backlog.pending();
    status.dropped = status.dropped.saturating_add(losses.lines);
    // During an outage, the receiver's error is the one to fix.
    if losses.error.is_some() && status.failing_since.is_none() {
        status.last_error = losses.error;
        status.last_error_at = Some(clock.now());
    }
    next
}

/// The delivery of one interval's metrics.
#[derive(Default)]
struct Round {
    any_delivered: bool,
    /// Set by a failed request. The remaining requests of the round are dropped.
    retry_after: Option<Duration>,
}

impl Round {
    async fn send(&mut self, exporter: &Exporter, client: &Client, requests: Vec<Request>) {
        for request in requests {
            let count = request.count;
            let now = exporter.runtime.env.clock.now();
            if self.retry_after.is_none() {
                let outcome = client.send("metrics", request, now).await;
                outcome.record(&mut exporter.progress.lock().metrics, count, now);
                match outcome {
                    Outcome::Done { .. } => self.any_delivered = true,
                    Outcome::Failed { retry_after, .. } => self.retry_after = Some(retry_after),
                }
            }
            if self.retry_after.is_some() {
                exporter.progress.lock().metrics.dropped += count;
            }
        }
    }
}

async fn send_metrics(exporter: &Exporter, client: &Client, export: &OtlpExport) -> Infallible {
    let clock = &exporter.runtime.env.clock;
    let node = exporter.node.as_str();
    let began_at = clock.now();
    let mut readings: BTreeMap<Subject, Reading> = BTreeMap::new();
    // By allocation and the start of its run.
    let mut baselines: BTreeMap<(AllocId, Timestamp), Arc<Baseline>> = BTreeMap::new();
    loop {
        let mut round = Round::default();
        let mut requests = MetricRequests::default();
        let mut next_baselines = BTreeMap::new();
        let held = exporter
            .source
            .held()
            .into_iter()
            .filter(|alloc| export.includes(&alloc.key));
        let replicas: BTreeMap<AllocId, Replica> =
            held.map(|alloc| (alloc.id, Replica::of(&alloc))).collect();
        let before = mem::replace(
            &mut readings,
            exporter.source.readings().into_iter().collect(),
        );
        for (subject, reading) in &readings {
            let (prefix, resource) = match subject {
                Subject::Host => (
                    "optimus.node",
                    resource(&[
                        ("service.name", "optimus-agent"),
                        ("service.instance.id", node),
                        ("host.name", node),
                    ]),
                ),
                Subject::Alloc(id) => {
                    let Some(replica) = replicas.get(id) else {
                        continue;
                    };
                    ("optimus.replica", replica.resource(*id, node))
                }
            };
            requests.set_resource(resource);
            add_usage(&mut requests, prefix, before.get(subject), reading);
        }
        for (target, scrape) in exporter.source.scrapes() {
            let Some(replica) = replicas.get(&target.alloc) else {
                continue;
            };
            let run = (target.alloc, target.started_at);
            let started_at = target.started_at;
            let delta = export.delta;
            // The counters of a run that started earlier may have been sent already, by the previous agent.
            let baseline = baselines
                .get(&run)
                .cloned()
                .or_else(|| (started_at >= began_at).then(|| Arc::new(Baseline::zero(started_at))));
            if scrape.error.is_some()
                || baseline
                    .as_ref()
                    .is_some_and(|baseline| baseline.at == scrape.at)
            {
                next_baselines.extend(baseline.map(|baseline| (run, baseline)));
                continue;
            }
            requests.set_resource(replica.resource(target.alloc, node));
            let convert = move || {
                let counters = if delta {
                    Counters::Delta(baseline.as_deref())
                } else {
                    Counters::Cumulative(started_at)
                };
                let next = add_scrape(&mut requests, &scrape.families, scrape.at, counters);
                (requests, next)
            };
            let next;
            (requests, next) = run_blocking(convert).await;
            next_baselines.insert(run, Arc::new(next));
            // Sending after each replica bounds the memory.
            round
                .send(exporter, client, mem::take(&mut requests.complete))
                .await;
        }
        requests.close_request();
        round.send(exporter, client, requests.complete).await;
        // After an outage, the first deltas cover all of it.
        if round.any_delivered || round.retry_after.is_none() {
            baselines = next_baselines;
        }
        clock
            .sleep(
                round
                    .retry_after
                    .unwrap_or_default()
                    .max(shorten(METRICS_INTERVAL)),
            )
            .await;
    }
}
