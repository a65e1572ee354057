//! Checks rules against nodes, workloads and the control plane.

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::alert::{AlertRuleSpec, Condition};
use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::protocol::Phase;
use optimus_common::spec::Kind;
use optimus_common::{Reason, Span, Timestamp, WorkloadKey};

use super::readings::{Finding, Reading, compare};
use crate::deployments::watch::CRASH_LOOP_CRASHES;
use crate::ingress::{CertificateLookup, hosts};
use crate::observation::Observation;
use crate::scheduler;
use crate::state::{
    Alloc, BackupPhase, BackupRow, BackupRun, BackupTask, EventDetail, EventKind, Node, Release,
    State, StoredCertificate, Workload,
};

/// How long an OOM kill keeps its alert firing.
const OOM_WINDOW: Span = Span::secs(600);
/// A node that has been down for longer is not taken for the cause of a new alert.
const DEAD_NODE_BLAMED_FOR: Span = Span::secs(900);
/// A backup that has been queued for longer is overdue.
const BACKUP_WAIT_MAX: Span = Span::secs(3600);
/// A certificate is expiring within this time of its end, or within a sixth of its lifetime if that is shorter. ACME
/// renewal begins twice as early.
const CERTIFICATE_WARNING: Span = Span::secs(14 * 24 * 3600);

/// The inputs of one evaluation.
pub(super) struct Checker<'a> {
    state: &'a State,
    observation: Option<&'a Observation>,
    now: Timestamp,
    /// The time of the last recent OOM kill in the event log, by workload. A replica's status keeps only its last exit.
    oom_events: BTreeMap<&'a str, Timestamp>,
    /// The end and the host of each workload's first certificate to expire. `None` stands for the API domain.
    expiring: BTreeMap<Option<WorkloadKey>, (Timestamp, String)>,
}

/// A workload with its target release and its allocations that have not ended.
pub(super) struct WorkloadFacts<'a> {
    pub row: &'a Workload,
    pub release: &'a Release,
    pub allocs: Vec<&'a Arc<Alloc>>,
}

impl<'a> Checker<'a> {
    pub fn new(state: &'a State, observation: Option<&'a Observation>, now: Timestamp) -> Self {
        let mut oom_events = BTreeMap::new();
        for event in state
            .events
            .values()
            .rev()
            .take_while(|event| now.since(event.at) < OOM_WINDOW)
        {
            let is_oom_exit = || {
                event
                    .reason
                    .as_ref()
                    .is_some_and(|reason| matches!(reason.root_cause(), Reason::OutOfMemory { .. }))
            };
            let is_oom = event.kind == EventKind::ReplicaOomKill
                || (event.kind == EventKind::ReplicaExited && is_oom_exit());
            // The subject is a replica, such as `shop/prod/web-0`.
            if let Some((workload, _)) = event
                .subject
                .rsplit_once('-')
                .filter(|_| is_oom && event.at <= now)
            {
                // A summary of repeated kills is logged later, possibly after the release that has raised the limit.
                let at = match &event.detail {
                    Some(EventDetail::Repeated { last_at, .. }) => *last_at,
                    _ => event.at,
                };
                let latest: &mut Timestamp = oom_events.entry(workload).or_insert(at);
                *latest = at.max(*latest);
            }
        }
        Checker {
            state,
            observation,
            now,
            oom_events,
            expiring: expiring_certificates(state, now),
        }
    }

    pub fn node(&self, node: &'a Node, spec: &AlertRuleSpec) -> Reading<'a> {
        let name = &node.facts.name;
        let next_step = || format!("optimus nodes show {name}");
        let dead_node = (!node.up).then_some(node);
        match (spec.metric, spec.condition) {
            // A drained node may be turned off for maintenance.
            _ if !node.up
                && node
                    .drain
                    .as_ref()
                    .is_some_and(|drain| drain.done_at.is_some()) =>
            {
                Reading::Inapplicable
            }
            (Some(metric), _) => {
                let Some(observation) = self.observation else {
                    return Reading::Unknown;
                };
                compare(spec, metric, observation.nodes.get(&node.id), next_step)
                    .unwrap_or_else(|| missing(metric, next_step(), dead_node, !node.up))
            }
            (_, Some(Condition::NodeDown)) if node.up => Reading::Clear,
            (_, Some(Condition::NodeDown)) => {
                let summary = format!("node {name} has not responded since {}", node.changed_at);
                let next_step = format!(
                    "run `optimus doctor` on the host; if the host is gone for good, run `optimus nodes rm {name}`"
                );
                Reading::Breach(Finding {
                    summary,
                    next_step,
                    dead_node,
                })
            }
            _ => Reading::Inapplicable,
        }
    }

    pub fn cluster(&self, spec: &AlertRuleSpec) -> Reading<'a> {
        match spec.condition {
            Some(Condition::QuorumAtRisk) => self.quorum(),
            Some(Condition::CertificateExpiring) => self.certificate(None),
            _ => Reading::Inapplicable,
        }
    }

    pub fn workload(&self, workload: &WorkloadFacts<'a>, spec: &AlertRuleSpec) -> Reading<'a> {
        let WorkloadFacts { row, release, .. } = workload;
        let is_idle = row.stopped
            || row.deployment.is_none()
            || (release.spec.kind == Kind::Service && row.replicas == 0);
        match (spec.metric, spec.condition) {
            (_, Some(Condition::BackupOverdue)) => self.backups(workload, true),
            (_, Some(Condition::RestoreTestFailed)) => self.backups(workload, false),
            (_, Some(Condition::CertificateExpiring)) => self.certificate(Some(row.key.clone())),
            _ if is_idle => Reading::Inapplicable,
            (Some(metric), _) => self.metric(workload, spec, metric),
            (_, Some(Condition::OutOfMemory)) => self.out_of_memory(workload),
            _ if release.spec.kind == Kind::Job => Reading::Inapplicable,
            (_, Some(Condition::Unavailable)) => self.unavailable(workload),
            (_, Some(Condition::CrashLoop)) => self.crash_loop(workload),
            _ => Reading::Inapplicable,
        }
    }

    fn quorum(&self) -> Reading<'a> {
        let Some(observation) = self
            .observation
            .filter(|observation| !observation.servers.is_empty())
        else {
            return Reading::Unknown;
        };
        let servers = self.state.servers.values().filter(|server| !server.leaving);
        let (up, down): (Vec<_>, Vec<_>) =
            servers.partition(|server| observation.servers.contains(&server.id));
        let total = up.len() + down.len();
        if down.is_empty() || up.len() > total / 2 + 1 {
            return Reading::Clear;
        }
        let names: Vec<&str> = down.iter().map(|server| server.name.as_str()).collect();
        let summary = format!(
            "{} of {total} servers respond ({} down); one more failure will stop the control plane",
            up.len(),
            names.join(", ")
        );
        let dead_node = self
            .state
            .nodes
            .values()
            .find(|node| !node.up && names.contains(&node.facts.name.as_str()));
        Reading::Breach(Finding {
            summary,
            next_step: "optimus cluster status".into(),
            dead_node: dead_node.map(|node| &**node),
        })
    }

    fn certificate(&self, owner: Option<WorkloadKey>) -> Reading<'a> {
        let Some((not_after, host)) = self.expiring.get(&owner) else {
            return Reading::Clear;
        };
        let verb = if *not_after <= self.now {
            "expired"
        } else {
            "expires"
        };
        Reading::breach(
            format!("the certificate of {host} {verb} at {not_after}"),
            format!("optimus domains show {host}"),
        )
    }

    fn metric(
        &self,
        workload: &WorkloadFacts<'a>,
        spec: &AlertRuleSpec,
        metric: Gauge,
    ) -> Reading<'a> {
        let key = &workload.row.key;
        // The state knows the ready replicas even when there are none to report metrics.
        let from_state;
        let gauges = match self.observation {
            _ if metric == Gauge::ReadyReplicas => {
                from_state = Gauges::default().with(
                    metric,
                    self.replicas(workload)
                        .filter(|alloc| alloc.is_ready())
                        .count() as f64,
                );
                Some(&from_state)
            }
            Some(observation) => observation.workloads.get(key),
            None => return Reading::Unknown,
        };
        match compare(spec, metric, gauges, || diagnose(key)) {
            Some(Reading::Breach(finding)) => Reading::Breach(Finding {
                dead_node: self.dead_node(workload),
                ..finding
            }),
            Some(reading) => reading,
            None => match self
                .replicas(workload)
                .any(|alloc| alloc.phase() == Phase::Running)
            {
                false if workload.release.spec.kind == Kind::Job => Reading::Clear,
                is_running => missing(metric, diagnose(key), self.dead_node(workload), !is_running),
            },
        }
    }

    fn unavailable(&self, workload: &WorkloadFacts<'a>) -> Reading<'a> {
        let WorkloadFacts {
            row,
            release,
            allocs,
        } = workload;
        // A replica that is being replaced serves requests until it stops.
        if allocs
            .iter()
            .any(|alloc| alloc.is_ready() && self.is_reachable(alloc))
        {
            return Reading::Clear;
        }
        let wanted = match release.spec.kind {
            Kind::Daemon => scheduler::daemon_nodes(self.state, row, release).count(),
            _ => row.replicas as usize,
        };
        if wanted == 0 {
            return Reading::Inapplicable;
        }
        let dead_node = self.dead_node(workload);
        let deployment = row
            .deployment
            .and_then(|id| self.state.deployments.get(&id));
        let is_deploying = deployment
            .is_some_and(|d| !d.phase.is_final() && self.now < d.progress_at + d.deadline);
        let is_failing = dead_node.is_some()
            || self
                .replicas(workload)
                .any(|alloc| alloc.phase() == Phase::Backoff);
        if is_deploying && (row.stable.is_none() || !is_failing) {
            return Reading::Borderline;
        }
        let reason = || {
            self.replicas(workload).find_map(|alloc| {
                alloc
                    .status
                    .as_ref()?
                    .reason
                    .as_ref()
                    .map(Reason::root_cause)
            })
        };
        let cause = match dead_node {
            Some(node) => format!(": node {} is down", node.facts.name),
            None => reason()
                .map(|reason| format!(": {reason}"))
                .unwrap_or_default(),
        };
        Reading::Breach(Finding {
            summary: format!("0 of {wanted} replicas are ready{cause}"),
            next_step: diagnose(&row.key),
            dead_node,
        })
    }

    fn crash_loop(&self, workload: &WorkloadFacts<'a>) -> Reading<'a> {
        let stable_after = workload.release.spec.restart.reset_after;
        for alloc in self.replicas(workload) {
            let Some(status) = alloc
                .status
                .as_ref()
                .filter(|status| status.restarts >= CRASH_LOOP_CRASHES)
            else {
                continue;
            };
            let was_short = status
                .last_exit
                .as_ref()
                .map_or(status.phase == Phase::Backoff, |exit| {
                    exit.ran_for < stable_after
                });
            let started_at = status
                .ready_since
                .or(status.started_at.map(|at| self.server_time(alloc, at)));
            let has_recovered = status.phase == Phase::Running
                && started_at.is_some_and(|at| self.now.since(at) >= stable_after);
            if was_short && !has_recovered {
                let last_exit = status.last_exit.clone().map(|exit| match exit.oom {
                    Some(oom) => Reason::OutOfMemory { exit, oom },
                    None => Reason::Exited { exit },
                });
                let cause = status
                    .reason
                    .as_ref()
                    .filter(|_| status.phase == Phase::Backoff)
                    .or(last_exit.as_ref());
                let cause = cause
                    .map(|reason| format!(": {}", reason.root_cause()))
                    .unwrap_or_default();
                let summary = format!(
                    "{} has restarted {} times{cause}",
                    alloc.name(),
                    status.restarts
                );
                return Reading::breach(summary, diagnose(&workload.row.key));
            }
        }
        Reading::Clear
    }

    fn out_of_memory(&self, workload: &WorkloadFacts<'a>) -> Reading<'a> {
        let WorkloadFacts {
            row,
            release,
            allocs,
        } = workload;
        let exits = allocs.iter().filter_map(|alloc| {
            let exit = alloc
                .status
                .as_ref()?
                .last_exit
                .as_ref()
                .filter(|exit| exit.oom.is_some())?;
            Some(self.server_time(alloc, exit.at)).filter(|at| *at <= self.now)
        });
        let logged = if self.oom_events.is_empty() {
            None
        } else {
            self.oom_events.get(row.key.to_string().as_str()).copied()
        };
        // A newer release may have raised the limit.
        let Some(at) = exits
            .chain(logged)
            .max()
            .filter(|at| *at >= release.created_at && self.now.since(*at) < OOM_WINDOW)
        else {
            return Reading::Clear;
        };
        let limit = release.spec.resources.memory_limit.human();
        Reading::breach(
            format!("a process was killed for lack of memory at {at}; the limit is {limit}"),
            diagnose(&row.key),
        )
    }

    /// Checks that backups are in time or, without `timeliness`, that the last restore test passed.
    fn backups(&self, workload: &WorkloadFacts<'a>, timeliness: bool) -> Reading<'a> {
        let key = &workload.row.key;
        let Some((policy, row)) = workload
            .release
            .spec
            .backup
            .as_ref()
            .zip(self.state.backups.get(key))
        else {
            return Reading::Inapplicable;
        };
        let newest = || {
            row.newest_in(None)
                .map_or("there is no backup".into(), |point| {
                    format!("the latest backup is from {}", point.at)
                })
        };
        let is_stuck = |run: &Arc<BackupRun>| {
            run.task == BackupTask::Backup
                && run.phase == BackupPhase::Waiting
                && self.now.since(run.created_at) > BACKUP_WAIT_MAX
        };
        let summary = match (&row.unarchived, policy.rpo) {
            _ if !timeliness => last_failure(row, |task| matches!(task, BackupTask::Drill { .. }))
                .map(|error| format!("the last restore test failed: {error}")),
            (Some(unsaved), _) => Some(format!(
                "database changes since {} are not archived: {}",
                unsaved.since, unsaved.why
            )),
            (None, Some(rpo)) => row
                .overdue
                .then(|| format!("{}; the RPO is {rpo}", newest())),
            // Without an RPO, every scheduled backup is expected to succeed.
            (None, None) if policy.schedule.is_none() => None,
            (None, None) if row.runs.iter().any(is_stuck) => {
                Some(format!("{}; the next one cannot start", newest()))
            }
            (None, None) => last_failure(row, |task| *task == BackupTask::Backup)
                .map(|error| format!("{}; the last attempt failed: {error}", newest())),
        };
        summary.map_or(Reading::Clear, |summary| {
            Reading::breach(summary, format!("optimus backup ls {key}"))
        })
    }

    /// Returns the replicas that should run and whose node is up.
    fn replicas<'s>(&'s self, workload: &'s WorkloadFacts<'a>) -> impl Iterator<Item = &'s Alloc> {
        workload
            .allocs
            .iter()
            .map(|alloc| Arc::as_ref(alloc))
            .filter(|alloc| alloc.run && self.is_reachable(alloc))
    }

    fn is_reachable(&self, alloc: &Alloc) -> bool {
        self.state
            .nodes
            .get(&alloc.node)
            .is_some_and(|node| node.up)
    }

    /// Returns a node that has recently gone down with one of the workload's replicas.
    fn dead_node(&self, workload: &WorkloadFacts<'a>) -> Option<&'a Node> {
        let state = self.state;
        let mut nodes = workload
            .allocs
            .iter()
            .filter_map(|alloc| state.nodes.get(&alloc.node));
        nodes
            .find(|node| !node.up && self.now.since(node.changed_at) < DEAD_NODE_BLAMED_FOR)
            .map(|node| &**node)
    }

    /// Converts a time from the clock of an allocation's node.
    fn server_time(&self, alloc: &Alloc, at: Timestamp) -> Timestamp {
        let skew = self
            .state
            .nodes
            .get(&alloc.node)
            .and_then(|node| node.clock_skew_ms)
            .unwrap_or(0);
        Timestamp(at.0.saturating_add_signed(skew.saturating_neg()))
    }
}

fn diagnose(key: &WorkloadKey) -> String {
    format!("optimus diagnose {key}")
}

fn missing(
    metric: Gauge,
    next_step: String,
    dead_node: Option<&Node>,
    is_explained: bool,
) -> Reading<'_> {
    Reading::Missing {
        finding: Finding {
            summary: format!("{metric} is not being reported"),
            next_step,
            dead_node,
        },
        is_explained,
    }
}

/// Returns the error of the last run of a task that succeeded or failed, if it failed.
fn last_failure(row: &BackupRow, is_task: impl Fn(&BackupTask) -> bool) -> Option<&str> {
    let last = row.runs.iter().rev().find(|run| {
        is_task(&run.task) && matches!(run.phase, BackupPhase::Succeeded | BackupPhase::Failed)
    })?;
    (last.phase == BackupPhase::Failed).then_some(last.message.as_str())
}

/// Finds the expiring certificates that serve a host.
fn expiring_certificates(
    state: &State,
    now: Timestamp,
) -> BTreeMap<Option<WorkloadKey>, (Timestamp, String)> {
    let is_expiring = |certificate: &StoredCertificate| {
        let lifetime = certificate.not_after.since(certificate.not_before);
        certificate.not_after.since(now) <= CERTIFICATE_WARNING.min(Span(lifetime.0 / 6))
    };
    let mut expiring = BTreeMap::new();
    // Listing the hosts is slow, and rarely needed.
    if !state
        .ingress
        .certificates
        .values()
        .chain(state.ingress.acme_certificates.values())
        .any(|row| is_expiring(row))
    {
        return expiring;
    }
    let lookup = CertificateLookup::new(state, now);
    for (host, owner) in hosts(state) {
        if let Some((_, certificate)) = lookup
            .served(&host)
            .filter(|(_, certificate)| is_expiring(certificate))
        {
            let found = (certificate.not_after, host);
            if expiring.get(&owner).is_none_or(|first| found < *first) {
                expiring.insert(owner, found);
            }
        }
    }
    expiring
}
