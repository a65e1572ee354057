//! Prometheus metrics about this server and the cluster state.

use std::time::Duration;

use http::{Method, StatusCode};
use optimus_common::protocol::Phase;
use optimus_core::backups;
use optimus_core::replication::Replication;
use optimus_core::state::{PairPhase, State};
use optimus_host::spawn;
use optimus_insight::view;
use prometheus::{
    Encoder, GaugeVec, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, TextEncoder,
};

use crate::metric_registry::Registry;
use crate::store::{Store, Traffic};

/// One server's metrics. Other components register theirs with [`Metrics::registry`].
pub struct Metrics {
    registry: Registry,
    requests: IntCounterVec,
    latency: HistogramVec,
    raft: IntGaugeVec,
    traffic: IntCounterVec,
    nodes: IntGaugeVec,
    clocks_off: IntGauge,
    server_clocks: DurationGauge,
    workloads: IntGauge,
    replicas: IntGaugeVec,
    deployments_running: IntGauge,
    alerts_firing: IntGaugeVec,
    backups: BackupMetrics,
    databases: DatabaseMetrics,
    rows: IntGaugeVec,
    process: GaugeVec,
    panics: IntCounter,
}

/// A duration that is exported in seconds.
struct DurationGauge(GaugeVec);

impl DurationGauge {
    /// Registers the metric. `name` has no unit.
    fn new(registry: &Registry, name: &str, help: &str, label: &str) -> Self {
        let options = Opts::new(format!("{name}_seconds"), help);
        DurationGauge(register(registry, GaugeVec::new(options, &[label])))
    }

    fn set(&self, label: &str, milliseconds: i64) {
        self.0
            .with_label_values(&[label])
            .set(milliseconds as f64 / 1e3);
    }

    fn reset(&self) {
        self.0.reset();
    }
}

/// Backup metrics for each workload that has backups.
struct BackupMetrics {
    newest: IntGaugeVec,
    bytes: IntGaugeVec,
    count: IntGaugeVec,
    failed: IntGaugeVec,
    uncopied: IntGaugeVec,
    repositories: IntGaugeVec,
    late: IntGaugeVec,
    restore_tested: IntGaugeVec,
    restore_duration: DurationGauge,
    frozen: DurationGauge,
    missed: IntGaugeVec,
}

impl BackupMetrics {
    fn new(registry: &Registry) -> Self {
        let gauge = |name, help| register(registry, gauges(name, help, "workload"));
        let duration = |name, help| DurationGauge::new(registry, name, help, "workload");
        BackupMetrics {
            newest: gauge(
                "optimus_backup_newest_timestamp_seconds",
                "Recovery point of the latest backup (Unix time); 0 if there is none.",
            ),
            bytes: gauge(
                "optimus_backup_newest_bytes",
                "Restored size of the latest backup.",
            ),
            count: gauge("optimus_backups", "Backups that can be restored."),
            failed: gauge(
                "optimus_backup_failed",
                "1 if the last backup, verification or restore test failed.",
            ),
            uncopied: register(
                registry,
                IntGaugeVec::new(
                    Opts::new(
                        "optimus_backup_copies_missing",
                        "Backups not yet copied to a secondary destination in their policy.",
                    ),
                    &["workload", "to"],
                ),
            ),
            repositories: register(
                registry,
                IntGaugeVec::new(
                    Opts::new(
                        "optimus_backup_repository_bytes",
                        "Repository size: `stored`, `unique` (before compression) and `restored` (the total of all its backups).",
                    ),
                    &["environment", "place", "what"],
                ),
            ),
            late: gauge(
                "optimus_backup_late",
                "1 if the policy's RPO (`rpo`) is exceeded: the latest backup or the archived WAL is too old.",
            ),
            restore_tested: gauge(
                "optimus_backup_proved_timestamp_seconds",
                "Recovery point of the latest backup that passed a restore test (Unix time).",
            ),
            restore_duration: duration(
                "optimus_backup_restore",
                "Restore duration of the last restore test.",
            ),
            frozen: duration(
                "optimus_backup_frozen",
                "How long the workload was paused for the latest backup.",
            ),
            missed: gauge(
                "optimus_backup_missed_files",
                "Files missing from the latest backup, as tolerated by its policy.",
            ),
        }
    }

    fn update(&self, state: &State) {
        let BackupMetrics {
            newest,
            bytes,
            count,
            failed,
            uncopied,
            repositories,
            late,
            restore_tested: proved,
            restore_duration: restore,
            frozen,
            missed,
        } = self;
        [
            newest,
            bytes,
            count,
            failed,
            uncopied,
            repositories,
            late,
            proved,
            missed,
        ]
        .iter()
        .for_each(|gauge| gauge.reset());
        [restore, frozen].iter().for_each(|gauge| gauge.reset());
        for (id, row) in &view::repositories(state) {
            let (environment, destination) = id.split_once(' ').unwrap_or((id, ""));
            for (what, value) in [
                ("stored", row.stored_bytes),
                ("unique", row.unique_bytes),
                ("restored", row.restored_bytes),
            ] {
                repositories
                    .with_label_values(&[environment, destination, what])
                    .set(signed(value));
            }
        }
        for (key, row) in &state.backups {
            let policy = backups::policy(state, key).map(|(_, policy)| policy);
            let any_failed = !backups::open_failures(state, key, row).is_empty();
            let key = key.to_string();
            let point = row.points.last();
            newest
                .with_label_values(&[&key])
                .set(signed(point.map_or(0, |point| point.at.0 / 1000)));
            bytes
                .with_label_values(&[&key])
                .set(signed(point.map_or(0, |point| point.bytes)));
            count
                .with_label_values(&[&key])
                .set(signed(row.backup_count() as u64));
            frozen.set(
                &key,
                signed(
                    point
                        .and_then(|point| point.frozen)
                        .map_or(0, |frozen| frozen.0),
                ),
            );
            missed
                .with_label_values(&[&key])
                .set(signed(point.map_or(0, |point| point.skipped_files)));
            for to in policy
                .iter()
                .flat_map(|policy| &policy.secondary_destinations)
            {
                uncopied
                    .with_label_values(&[&key, to])
                    .set(signed(backups::replication_status(row, to).missing as u64));
            }
            late.with_label_values(&[&key])
                .set(i64::from(row.overdue || row.unarchived.is_some()));
            if let Some(drill) = &row.last_successful_drill {
                proved
                    .with_label_values(&[&key])
                    .set(signed(drill.backup_at.0 / 1000));
                restore.set(&key, signed(drill.took.0));
            }
            failed.with_label_values(&[&key]).set(i64::from(any_failed));
        }
    }
}

/// Metrics for each database that has a standby.
struct DatabaseMetrics {
    role: IntGaugeVec,
    in_sync: IntGaugeVec,
    failover_safe: IntGaugeVec,
    lag: IntGaugeVec,
}

impl DatabaseMetrics {
    fn new(registry: &Registry) -> Self {
        let gauge = |name, help| register(registry, gauges(name, help, "workload"));
        let role = Opts::new(
            "optimus_database_role",
            "Always 1; `role` is `primary` or `standby`.",
        );
        DatabaseMetrics {
            role: register(
                registry,
                IntGaugeVec::new(role, &["workload", "replica", "node", "role"]),
            ),
            in_sync: gauge(
                "optimus_database_standby_in_sync",
                "1 if the standby has every acknowledged commit.",
            ),
            failover_safe: gauge(
                "optimus_database_failover_safe",
                "1 if the standby is in sync and runs on a node that is up.",
            ),
            lag: gauge(
                "optimus_database_standby_lag_bytes",
                "WAL that a streaming standby has not replayed. Only the leader reports it.",
            ),
        }
    }

    fn update(&self, state: &State) {
        for gauge in [&self.role, &self.in_sync, &self.failover_safe] {
            gauge.reset();
        }
        for key in state.databases.pairs.keys() {
            let Some(replication) = Replication::of(state, key) else {
                continue;
            };
            let pair = replication.pair;
            let workload = key.to_string();
            let set_role = |role: &str, slot: u32, node: String| {
                let replica = format!("{}-{slot}", key.workload);
                self.role
                    .with_label_values(&[workload.as_str(), &replica, &node, role])
                    .set(1);
            };
            set_role("primary", pair.primary.slot, replication.primary_node());
            if let Some(node) = replication.standby_node() {
                set_role("standby", pair.standby_slot(), node);
            }
            let is_in_sync = matches!(pair.phase, PairPhase::InSync | PairPhase::Draining);
            self.in_sync
                .with_label_values(&[&workload])
                .set(is_in_sync.into());
            self.failover_safe
                .with_label_values(&[&workload])
                .set(replication.why_unsafe().is_none().into());
        }
    }
}

/// Bucket bounds in seconds, ranging from a cached read to a long poll.
const LATENCY_BUCKETS: &[f64] = &[
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 90.0,
];

impl Metrics {
    pub fn new() -> Self {
        let registry = Registry::new();
        let requests = IntCounterVec::new(
            Opts::new(
                "optimus_api_requests_total",
                "API requests, by route and status.",
            ),
            &["method", "route", "status"],
        );
        let latency = HistogramVec::new(
            HistogramOpts::new(
                "optimus_api_request_seconds",
                "Time from receiving the request headers to sending the response headers.",
            )
            .buckets(LATENCY_BUCKETS.to_vec()),
            &["method", "route"],
        );
        let metrics = Metrics {
            requests: register(&registry, requests),
            latency: register(&registry, latency),
            raft: register(
                &registry,
                gauges("optimus_raft", "Raft state of this server.", "what"),
            ),
            traffic: register(
                &registry,
                IntCounterVec::new(
                    Opts::new(
                        "optimus_raft_traffic_total",
                        "Traffic between this server and the leader, by kind.",
                    ),
                    &["what"],
                ),
            ),
            nodes: register(
                &registry,
                gauges("optimus_nodes", "Nodes, by phase.", "phase"),
            ),
            server_clocks: DurationGauge::new(
                &registry,
                "optimus_server_clock_skew",
                "How far a server's clock is ahead of the leader's; 0 if the skew is less than 1 s.",
                "server",
            ),
            clocks_off: register(
                &registry,
                IntGauge::new(
                    "optimus_clocks_off",
                    "Servers and nodes whose clock is off by more than 1 s.",
                ),
            ),
            workloads: register(&registry, IntGauge::new("optimus_workloads", "Workloads.")),
            replicas: register(
                &registry,
                gauges("optimus_copies", "Replicas, by phase.", "phase"),
            ),
            deployments_running: register(
                &registry,
                IntGauge::new("optimus_deployments_running", "Deployments in progress."),
            ),
            alerts_firing: register(
                &registry,
                gauges(
                    "optimus_alerts_firing",
                    "Firing alerts, including silenced ones, by severity.",
                    "severity",
                ),
            ),
            backups: BackupMetrics::new(&registry),
            databases: DatabaseMetrics::new(&registry),
            rows: register(
                &registry,
                gauges(
                    "optimus_state_rows",
                    "Rows in the tables of the cluster state that hold history.",
                    "table",
                ),
            ),
            process: register(
                &registry,
                GaugeVec::new(
                    Opts::new(
                        "optimus_process",
                        "Server process usage: memory in bytes, and CPU time in seconds since start.",
                    ),
                    &["what"],
                ),
            ),
            panics: register(
                &registry,
                IntCounter::new(
                    "optimus_panics_total",
                    "Panics in background tasks. Each is a bug; loops are restarted.",
                ),
            ),
            registry: registry.clone(),
        };
        let build = register(
            &registry,
            gauges(
                "optimus_build_info",
                "Always 1; the version is in the label.",
                "version",
            ),
        );
        build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
        metrics
    }

    /// The registry, for other components' metrics.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// The lag of each standby by workload, which the leader sets.
    pub fn standby_lag(&self) -> IntGaugeVec {
        self.databases.lag.clone()
    }

    /// Records a request. `route` must be the route template, because paths have unbounded cardinality.
    pub fn observe_request(
        &self,
        method: &Method,
        route: &'static str,
        status: StatusCode,
        took: Duration,
    ) {
        let method = method_label(method);
        self.requests
            .with_label_values(&[method, route, status.as_str()])
            .inc();
        self.latency
            .with_label_values(&[method, route])
            .observe(took.as_secs_f64());
    }

    /// Renders all metrics, updating those derived from this server's current state.
    pub fn render(&self, store: &Store) -> Result<Vec<u8>, prometheus::Error> {
        self.update(store);
        let mut text = Vec::new();
        TextEncoder::new().encode(&self.registry.gather(), &mut text)?;
        Ok(text)
    }

    fn update(&self, store: &Store) {
        let status = store.status();
        for (what, value) in [
            ("is_leader", u64::from(status.is_leader)),
            ("has_leader", u64::from(status.leader.is_some())),
            ("term", status.term),
            ("last_log", status.last_log),
            ("applied", status.applied),
            ("voters", u64::from(status.voters)),
        ] {
            self.raft.with_label_values(&[what]).set(signed(value));
        }
        if let Some(age) = status.leader_age {
            self.raft
                .with_label_values(&["leader_age_ms"])
                .set(signed(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)));
        }
        let Traffic {
            forwarded,
            forwards,
            received,
            read_rounds,
            reads,
            retries,
        } = status.traffic;
        for (what, total) in [
            ("forwarded", forwarded),
            ("forward_requests", forwards),
            ("taken", received),
            ("read_rounds", read_rounds),
            ("reads", reads),
            ("retries", retries),
        ] {
            let counter = self.traffic.with_label_values(&[what]);
            counter.inc_by(total.saturating_sub(counter.get()));
        }
        let state = store.state();
        for (table, rows) in [
            ("allocs", state.allocs.len()),
            ("artifacts", state.artifacts.len()),
            ("audit", state.audit.rows.len()),
            ("builds", state.builds.len()),
            ("deployments", state.deployments.len()),
            ("event_series", state.event_series.len()),
            ("events", state.events.len()),
            ("releases", state.releases.len()),
            ("requests", state.requests.len()),
            ("runs", state.runs.len()),
        ] {
            self.rows
                .with_label_values(&[table])
                .set(signed(rows as u64));
        }
        let up = state.nodes.values().filter(|node| node.up).count();
        self.nodes.with_label_values(&["up"]).set(signed(up as u64));
        self.nodes
            .with_label_values(&["down"])
            .set(signed((state.nodes.len() - up) as u64));
        self.server_clocks.reset(); // drop the series of servers that have left
        for (id, server) in &state.servers {
            self.server_clocks
                .set(&id.to_string(), server.clock_skew_ms.unwrap_or(0));
        }
        let servers_off = state
            .servers
            .values()
            .filter(|server| server.clock_skew_ms.is_some())
            .count();
        let nodes_off = state
            .nodes
            .values()
            .filter(|node| node.up && node.clock_skew_ms.is_some())
            .count();
        self.clocks_off
            .set(signed((servers_off + nodes_off) as u64));
        self.workloads.set(signed(state.workloads.len() as u64));
        self.deployments_running.set(signed(
            state
                .deployments
                .values()
                .filter(|deployment| !deployment.phase.is_final())
                .count() as u64,
        ));
        for severity in optimus_common::alert::Severity::ALL {
            let alerts = state
                .alerts
                .active
                .values()
                .filter(|row| row.alert.severity == severity);
            let firing = alerts
                .filter(|row| row.alert.state == optimus_common::model::alerts::AlertState::Firing)
                .count();
            self.alerts_firing
                .with_label_values(&[severity.as_str()])
                .set(signed(firing as u64));
        }
        self.backups.update(&state);
        self.databases.update(&state);
        let mut counts = [0u64; Phase::ALL.len()];
        let mut ready = 0;
        for alloc in state.allocs.values().filter(|alloc| !alloc.is_one_off()) {
            counts[alloc.phase() as usize] += 1;
            ready += u64::from(alloc.status.as_ref().is_some_and(|status| status.ready));
        }
        for (phase, count) in Phase::ALL.into_iter().zip(counts) {
            self.replicas
                .with_label_values(&[phase_name(phase)])
                .set(signed(count));
        }
        self.replicas
            .with_label_values(&["ready"])
            .set(signed(ready));
        self.panics
            .inc_by(spawn::panic_count().saturating_sub(self.panics.get()));
        if let Some((cpu, memory)) = process_usage() {
            self.process.with_label_values(&["cpu_seconds"]).set(cpu);
            self.process
                .with_label_values(&["resident_bytes"])
                .set(memory);
        }
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics::new()
    }
}

/// Returns the metric label for an HTTP method. Methods that no route uses share one label, to bound cardinality.
pub fn method_label(method: &Method) -> &'static str {
    const KNOWN: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS"];
    KNOWN
        .into_iter()
        .find(|known| method == *known)
        .unwrap_or("other")
}

fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Pending => "pending",
        Phase::Starting => "starting",
        Phase::Running => "running",
        Phase::Backoff => "backoff",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Failed => "failed",
    }
}

fn gauges(name: &str, help: &str, label: &str) -> prometheus::Result<IntGaugeVec> {
    IntGaugeVec::new(Opts::new(name, help), &[label])
}

fn register<C: prometheus::core::Collector + Clone + 'static>(
    registry: &Registry,
    collector: prometheus::Result<C>,
) -> C {
    let collector = collector.expect("metric names and labels are valid constants");
    registry
        .register(Box::new(collector.clone()))
        .expect("each metric name is registered only once");
    collector
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Returns this process's CPU seconds and resident bytes.
fn process_usage() -> Option<(f64, f64)> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The command name in parentheses may contain spaces and parentheses, so count fields from the last one.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks: f64 = fields.get(11)?.parse::<f64>().ok()? + fields.get(12)?.parse::<f64>().ok()?;
    let pages: f64 = fields.get(21)?.parse().ok()?;
    let per_second = rustix::param::clock_ticks_per_second() as f64;
    Some((
        ticks / per_second,
        pages * rustix::param::page_size() as f64,
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use optimus_common::{Name, Timestamp, WorkloadKey};
    use optimus_core::state::{BackupPhase, BackupRow, BackupRun, BackupTask, Trigger};

    use super::*;

    #[test]
    fn failed_backup_check_sets_the_gauge_until_one_succeeds() {
        let metrics = BackupMetrics::new(&Registry::new());
        let mut state = State::default();
        let name = |text: &str| text.parse::<Name>().unwrap();
        let key = WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name("db"),
        };
        let run = |number, task, phase| {
            Arc::new(BackupRun {
                id: format!("00000000-0000-7000-8000-00000000000{number}")
                    .parse()
                    .unwrap(),
                number,
                task,
                trigger: Trigger::Schedule,
                phase,
                node: None,
                stopped: false,
                trial: None,
                undo: None,
                cancelled: false,
                new_database: None,
                created_at: Timestamp(0),
                since: Timestamp(0),
                ended_at: None,
                message: String::new(),
                findings: Default::default(),
                replay_end: None,
            })
        };
        for (phase, value) in [(BackupPhase::Failed, 1), (BackupPhase::Succeeded, 0)] {
            let check = BackupTask::Check {
                part: None,
                secondary_destination: None,
            };
            let runs = vec![
                run(1, check, phase),
                run(2, BackupTask::Backup, BackupPhase::Succeeded),
            ];
            state.backups.insert(
                key.clone(),
                Arc::new(BackupRow {
                    runs,
                    ..BackupRow::default()
                }),
            );
            metrics.update(&state);
            assert_eq!(
                metrics.failed.with_label_values(&["shop/prod/db"]).get(),
                value
            );
        }
    }

    #[test]
    fn durations_are_exported_in_seconds() {
        let registry = Registry::new();
        DurationGauge::new(&registry, "skew", "Skew.", "server").set("1", -1500);
        let text = TextEncoder::new()
            .encode_to_string(&registry.gather())
            .unwrap();
        assert!(text.contains("skew_seconds{server=\"1\"} -1.5\n"), "{text}");
    }

    #[test]
    fn requests_are_counted_by_route() {
        let metrics = Metrics::new();
        metrics.observe_request(
            &Method::GET,
            "/v1/status",
            StatusCode::OK,
            Duration::from_millis(3),
        );
        metrics.observe_request(
            &Method::from_bytes(b"BREW").unwrap(),
            "unmatched",
            StatusCode::NOT_FOUND,
            Duration::ZERO,
        );
        let mut text = Vec::new();
        TextEncoder::new()
            .encode(&metrics.registry().gather(), &mut text)
            .unwrap();
        let text = String::from_utf8(text).unwrap();
        assert!(
            text.contains(
                r#"optimus_api_requests_total{method="GET",route="/v1/status",status="200"} 1"#
            ),
            "{text}"
        );
        assert!(text.contains(r#"method="other""#), "{text}");
        assert!(text.contains("optimus_build_info"), "{text}");
    }

    #[test]
    fn process_usage_reports_resident_memory() {
        let (cpu, memory) = process_usage().unwrap();
        assert!(cpu >= 0.0 && memory > 100_000.0);
    }
}
