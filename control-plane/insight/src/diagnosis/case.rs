//! The evidence about one workload that the rules read.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::OnceLock;

use optimus_api_types::problems::Problem;
use optimus_common::gauge::Gauge;
use optimus_common::metric::Metric;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::protocol::{AllocStatus, LogLine, Phase};
use optimus_common::reason::Exit;
use optimus_common::spec::{Check, Kind, WorkloadSpec};
use optimus_common::{Name, Reason, Span, Timestamp, WorkloadKey};
use optimus_core::crash_loops::crash_loop;
use optimus_core::deployments::blame::{Blame, Failure, blame};
use optimus_core::observation::{NewError, Observation};
use optimus_core::state::{Alloc, Deployment, EventKind, Node, RunPhase, State, Workload};

use super::logs::{LastError, LogError};
use super::symptoms::{self, OOM_RECENT};
use super::traffic::Traffic;
use crate::problems;

/// Maximum number of replicas examined. Failing replicas come first.
const REPLICAS_MAX: usize = 5;
/// The number of latest samples that describe a replica's current usage.
const CURRENT_SAMPLES: usize = 30;
/// Fewer samples show only the burst of a start.
const SAMPLES_MIN: usize = 5;
/// The number of log lines shown if none of them is the cause.
const LINES_SHOWN: usize = 5;
/// The time within which an exit is expected to be reported and committed.
const REPORT_DELAY: Span = Span::secs(5);

/// The condition of a dependency that is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    Stopped,
    ScaledToZero,
    FailedRun,
    NoPrimary,
    NotReady,
}

/// The evidence about one workload.
pub struct Case<'s> {
    pub(super) state: &'s State,
    pub(super) workload: &'s Workload,
    pub(super) now: Timestamp,
    /// The only release whose evidence counts. If unset, each replica is examined as evidence about its own release.
    pub(super) subject: Option<u64>,
    /// A problem that no running replica shows, and its release.
    pub(super) problem: Option<(Reason, u64)>,
    pub(super) traffic: Traffic,
    /// The workload's entries in the problem list, without notices.
    pub listed: Vec<Problem>,
    /// The exceptions that first appeared in the current release.
    pub(super) new_errors: Vec<NewError>,
    pub replicas: Vec<Replica<'s>>,
}

/// The evidence about one replica. The caller fills in `logs`, `usage`, `host` and `memory`.
pub struct Replica<'s> {
    pub alloc: &'s Alloc,
    pub node: &'s Node,
    pub(super) spec: &'s WorkloadSpec,
    pub(super) failure: Option<Reason>,
    /// Whether a failing replica has ever passed a readiness check that needs a response.
    pub(super) has_responded: bool,
    /// The analysis of the logs, which several rules read.
    pub(super) last_error: OnceLock<Option<LastError>>,
    pub(super) recent_errors: OnceLock<Vec<Option<LogError>>>,
    /// The other workload that uses most CPU on the node. Its key is unset if the caller may not see it.
    pub(super) neighbor: Option<(Option<&'s WorkloadKey>, u64)>,
    /// The run under examination, on the node's clock: the run that failed, or else the current one.
    pub run: Range<Timestamp>,
    /// The last log lines of the run, oldest first.
    pub logs: Vec<LogLine>,
    /// The replica's metrics for each second of the run's last minutes.
    pub usage: Series,
    /// The node's metrics for the same time.
    pub host: Series,
    /// The working set in equal steps until the end of the run, and the length of a step.
    pub memory: (Vec<u64>, Span),
}

/// Samples by metric, oldest first, with gaps left out.
#[derive(Debug, Clone, Default)]
pub struct Series(pub BTreeMap<Metric, Vec<u64>>);

impl Series {
    pub(super) fn samples(&self, metric: Metric) -> &[u64] {
        self.0.get(&metric).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the median of the latest samples, which ignores short bursts.
    pub(super) fn typical(&self, metric: Metric) -> Option<u64> {
        let mut latest: Vec<u64> = self
            .samples(metric)
            .iter()
            .rev()
            .take(CURRENT_SAMPLES)
            .copied()
            .collect();
        latest.sort_unstable();
        (latest.len() >= SAMPLES_MIN).then(|| latest[latest.len() / 2])
    }
}

impl<'s> Case<'s> {
    /// Collects the evidence that the state and the observation hold. Findings name another workload only if it is in
    /// the same environment or `may_name` allows it.
    pub fn new(
        state: &'s State,
        observation: Option<&Observation>,
        key: &WorkloadKey,
        may_name: &dyn Fn(&WorkloadKey) -> bool,
        now: Timestamp,
    ) -> Option<Self> {
        Self::of_release(state, observation, key, None, may_name, now)
    }

    /// Like [`Case::new`], but with only the evidence about `release`, if that is set: its replicas, their logs and
    /// its deployment. Requests, new errors and listed problems are evidence about the current release.
    pub fn of_release(
        state: &'s State,
        observation: Option<&Observation>,
        key: &WorkloadKey,
        release: Option<u64>,
        may_name: &dyn Fn(&WorkloadKey) -> bool,
        now: Timestamp,
    ) -> Option<Self> {
        let workload: &Workload = state.workload(key)?;
        let subject = release.or_else(|| latest_attempt(state, workload));
        let is_subject = |number: u64| subject.is_none_or(|subject| subject == number);
        let mut candidates: Vec<_> = symptoms::running(state, &workload.key)
            .map(|(alloc, spec)| {
                (
                    alloc,
                    spec,
                    symptoms::failure(state, alloc, spec, None, now),
                )
            })
            .collect();
        candidates.sort_by_cached_key(|(alloc, spec, failure)| {
            let gauges = observation.and_then(|observation| observation.replicas.get(&alloc.id));
            let is_strained = gauges.is_some_and(|gauges| symptoms::is_strained(gauges, spec));
            let last_exit = alloc
                .status
                .as_ref()
                .and_then(|status| status.last_exit.as_ref())
                .map(|exit| exit.at);
            std::cmp::Reverse((
                is_subject(alloc.release),
                failure.is_some(),
                last_exit.filter(|at| now.since(*at) < symptoms::RECENT),
                is_strained,
            ))
        });
        candidates.truncate(REPLICAS_MAX);
        for (alloc, spec, failure) in &mut candidates {
            *failure = symptoms::failure(state, alloc, spec, kill_reason(state, alloc, now), now)
                .or_else(|| Some(crash_loop(state, alloc, now)?.root_cause().clone()));
        }
        candidates.sort_by_key(|(.., failure)| failure.is_none());
        let shows_failure = candidates
            .iter()
            .any(|(alloc, _, failure)| failure.is_some() && is_subject(alloc.release));
        let problem = if shows_failure {
            None
        } else {
            symptoms::problem_of_release(state, workload, subject, now)
        };
        if let Some((reason, release)) = problem.as_ref().filter(|(reason, _)| !reason.is_benign())
        {
            let ended = state
                .allocs_of(&workload.key)
                .filter(|alloc| !alloc.run && alloc.release == *release);
            let newest = ended.max_by_key(|alloc| {
                (
                    alloc.phase() == Phase::Failed,
                    alloc.status.as_ref().map(|status| status.restarts),
                    alloc.created_at,
                )
            });
            if let Some((alloc, release)) = newest.zip(state.release(key, *release)) {
                // A failed job or release command has a more exact reason than its run or deployment.
                let own = alloc
                    .status
                    .as_ref()
                    .filter(|status| status.phase == Phase::Failed)
                    .and_then(|status| status.reason.as_ref());
                let failure = own.map_or(reason, Reason::root_cause).clone();
                candidates.insert(0, (&**alloc, &*release.spec, Some(failure)));
            }
        }
        let replicas = candidates.into_iter().filter_map(|(alloc, spec, failure)| {
            let neighbor =
                observation.and_then(|observation| busiest_neighbor(state, observation, alloc));
            let is_visible = |other: &&WorkloadKey| {
                (&other.project, &other.environment) == (&key.project, &key.environment)
                    || may_name(other)
            };
            Some(Replica {
                alloc,
                node: state.nodes.get(&alloc.node)?,
                spec,
                run: examined_run(
                    alloc,
                    failure.as_ref(),
                    symptoms::node_time(state, alloc, now),
                ),
                has_responded: failure.is_some() && has_responded(state, alloc, spec),
                last_error: OnceLock::new(),
                recent_errors: OnceLock::new(),
                failure,
                neighbor: neighbor.map(|(other, cpu)| (Some(other).filter(is_visible), cpu)),
                logs: vec![],
                usage: Series::default(),
                host: Series::default(),
                memory: (vec![], Span(0)),
            })
        });
        let mut listed = problems::of_workload(state, observation, workload, now);
        let is_current = is_subject(workload.release);
        listed.retain(|problem| is_current && !problem.is_notice());
        Some(Case {
            state,
            workload,
            now,
            subject,
            problem,
            traffic: match is_current {
                true => Traffic::of(state, observation, workload),
                false => Traffic::default(),
            },
            listed,
            new_errors: problems::new_errors::of_workload(observation, workload)
                .into_iter()
                .filter(|_| is_current)
                .cloned()
                .collect(),
            replicas: replicas.collect(),
        })
    }

    /// Returns whether a replica is evidence. The replicas of other releases only show whether those fail too.
    pub(super) fn examines(&self, replica: &Replica<'_>) -> bool {
        (self.subject).is_none_or(|subject| subject == replica.alloc.release)
    }

    /// Returns whether the case is about the release of a failed deployment, so that a search for the change that
    /// introduced the failure would add nothing.
    pub(super) fn is_about_failed_deployment(&self) -> bool {
        let last = self.state.last_deployment(&self.workload.key);
        last.is_some_and(|last| self.subject == Some(last.release) && has_failed(last))
    }

    /// Returns whether the replica has a failure, or the workload responds with errors.
    pub(super) fn is_failing(&self, replica: &Replica<'_>) -> bool {
        replica.failure.is_some() || self.traffic.is_failing()
    }

    /// Returns the change that a replica's failure began with.
    pub(super) fn blame(&self, replica: &Replica<'_>) -> Blame {
        let failure = match replica.failure {
            Some(_) => Failure::Replicas {
                since: first_failure_at(self.state, replica.alloc),
            },
            None => Failure::Requests(self.traffic.failures),
        };
        let key = &self.workload.key;
        blame(self.state, key, replica.alloc.release, failure, self.now)
    }

    /// Returns a dependency of `spec` that is down, with its condition. Dependencies are the workloads in `after`, and
    /// the services that a variable refers to or names as a host.
    pub(super) fn down_dependency(&self, spec: &WorkloadSpec) -> Option<(Name, Outage)> {
        let hosts = spec.env.iter().flat_map(|(variable, value)| {
            let is_address = variable.ends_with("HOST") || value.contains(':');
            let words = value.split(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '.');
            // The scheme of `redis://cache` is not a host.
            words
                .skip(usize::from(value.contains("://")))
                .filter(move |_| is_address)
                .filter_map(|word| Name::new(word).ok())
        });
        let names = spec
            .update
            .after
            .iter()
            .cloned()
            .chain(spec.bindings.databases.keys().cloned())
            .chain(spec.env_services())
            .chain(hosts);
        names
            .filter(|name| *name != self.workload.key.workload)
            .find_map(|name| Some((name.clone(), self.outage(name)?)))
    }

    /// Describes the outage of a workload in the same environment. A workload that is starting normally has none.
    pub(super) fn outage(&self, name: Name) -> Option<Outage> {
        let state = self.state;
        let key = WorkloadKey {
            workload: name,
            ..self.workload.key.clone()
        };
        let other = state.workload(&key)?;
        let theirs = &state.release(&key, other.release)?.spec;
        if theirs.kind == Kind::Job {
            return state
                .runs_of(&key)
                .next_back()
                .filter(|run| run.phase == RunPhase::Failed)
                .map(|_| Outage::FailedRun);
        }
        if other.stopped {
            return Some(Outage::Stopped);
        }
        if theirs.kind == Kind::Service && other.replicas == 0 && theirs.autoscale.is_none() {
            return Some(Outage::ScaledToZero);
        }
        if state
            .pair(&key)
            .is_some_and(|pair| pair.health.primary_down)
        {
            return Some(Outage::NoPrimary);
        }
        let mut is_failing = false;
        for (alloc, spec) in symptoms::running(state, &key) {
            match symptoms::failure(state, alloc, spec, None, self.now) {
                None if alloc.is_ready() => return None,
                Some(Reason::NodeDown { .. }) => is_failing = true,
                Some(_) if alloc.is_ready() => return None,
                failure => is_failing |= failure.is_some(),
            }
        }
        (is_failing || symptoms::workload_problem(state, other, self.now).is_some())
            .then_some(Outage::NotReady)
    }
}

impl Replica<'_> {
    pub(super) fn status(&self) -> Option<&AllocStatus> {
        self.alloc.status.as_deref()
    }

    /// Returns the last result of the health check that fails. It may quote a response, so findings must not include it.
    pub(super) fn check_result(&self) -> Option<&str> {
        match &self.failure {
            Some(Reason::NotReady { last, .. } | Reason::LivenessFailed { last, .. }) => {
                Some(last.as_str())
            }
            _ => None,
        }
    }

    pub(super) fn times_out(&self) -> bool {
        self.check_result()
            .is_some_and(|result| result.starts_with("timed out"))
    }

    /// Returns the exit of a program that ended without being stopped.
    pub(super) fn exit(&self) -> Option<&Exit> {
        match &self.failure {
            Some(Reason::Exited { exit }) => Some(exit),
            _ => None,
        }
    }

    /// Compares the usage with a share of the limit. The limit of a range can be far above what the program is able to
    /// use, so it counts only up to `burst_max` millicores.
    fn uses_cpu(&self, percent: u64, burst_max: u32) -> bool {
        let resources = &self.spec.resources;
        let whole = resources
            .cpu
            .0
            .min(burst_max)
            .max(resources.reserved_cpu().0);
        self.usage
            .typical(Metric::Cpu)
            .is_some_and(|used| used * 100 >= u64::from(whole) * percent)
    }

    pub(super) fn is_computing(&self) -> bool {
        self.uses_cpu(10, 250)
    }

    pub(super) fn is_at_cpu_limit(&self) -> bool {
        self.uses_cpu(60, u32::MAX)
    }

    /// Returns whether the replica uses as much CPU as one thread in an endless loop would.
    pub(super) fn is_spinning(&self) -> bool {
        self.uses_cpu(60, 1000)
    }

    /// Returns the end of the logs, oldest first.
    pub(super) fn last_lines(&self) -> Vec<&str> {
        let mut lines: Vec<&str> = self
            .lines()
            .filter(|line| !line.trim().is_empty())
            .take(LINES_SHOWN)
            .collect();
        lines.reverse();
        lines
    }

    pub(super) fn has_condition(&self, kind: &str) -> bool {
        self.node
            .facts
            .conditions
            .iter()
            .any(|condition| condition.kind == kind)
    }

    /// Returns when the attempt after the examined run began, if there is one.
    pub fn next_run_at(&self) -> Option<Timestamp> {
        self.status()?.started_at.filter(|at| *at >= self.run.end)
    }

    /// Returns the run's log lines, newest first. Without logs from the agent, these are the lines in the status.
    pub(super) fn lines(&self) -> impl Iterator<Item = &str> {
        let reported = self
            .status()
            .filter(|_| self.logs.is_empty())
            .into_iter()
            .flat_map(|status| &status.last_lines)
            .map(|line| line.reveal());
        self.logs
            .iter()
            .map(|line| line.text.as_str())
            .chain(reported)
            .rev()
    }
}

fn has_failed(deployment: &Deployment) -> bool {
    use DeploymentPhase::{Failed, RolledBack, RollingBack};
    matches!(deployment.phase, Failed | RollingBack | RolledBack)
}

/// Returns the release of the last deployment, if that has failed while the replicas of an earlier failed attempt
/// still run. A first deploy is a series of corrections, so their errors are probably the ones that were just corrected.
fn latest_attempt(state: &State, workload: &Workload) -> Option<u64> {
    let last = state.last_deployment(&workload.key)?;
    let is_earlier_attempt = |number: u64| {
        let mut attempts = state.deployments_of(&workload.key);
        number < last.release
            && workload.stable.is_none()
            && attempts.any(|attempt| attempt.release == number && has_failed(attempt))
    };
    let mut running = symptoms::running(state, &workload.key);
    (has_failed(last)
        && !last.aborted
        && last.release_of_reason() == last.release
        && running.any(|(alloc, _)| is_earlier_attempt(alloc.release) && !alloc.is_ready()))
    .then_some(last.release)
}

fn examined_run(alloc: &Alloc, failure: Option<&Reason>, now: Timestamp) -> Range<Timestamp> {
    let Some(status) = &alloc.status else {
        return now..now;
    };
    // A rollback stops a later run than the one that failed.
    if let Some(Reason::Exited { exit } | Reason::OutOfMemory { exit, .. }) = failure
        && (!alloc.run || optimus_core::deployments::watch::new_crash(None, status).is_none())
    {
        return exit.at - exit.ran_for..exit.at;
    }
    let has_crashed = matches!(
        failure,
        Some(Reason::Exited { .. } | Reason::OutOfMemory { .. } | Reason::LivenessFailed { .. })
    );
    match status
        .last_exit
        .as_ref()
        .filter(|_| has_crashed || status.phase != Phase::Running)
    {
        Some(exit) => exit.at - exit.ran_for..exit.at,
        None => status.started_at.unwrap_or(now).min(now)..now,
    }
}

fn has_responded(state: &State, alloc: &Alloc, spec: &WorkloadSpec) -> bool {
    let needs_response = spec
        .health
        .readiness
        .as_ref()
        .is_some_and(|probe| !matches!(probe.check, Check::Tcp));
    let subject = alloc.subject();
    let mut events = state
        .events
        .values()
        .rev()
        .take_while(|event| event.at >= alloc.created_at);
    // Only a replica that was ready can become not ready.
    needs_response
        && events.any(|event| {
            matches!(
                event.kind,
                EventKind::ReplicaReady | EventKind::ReplicaNotReady
            ) && event.subject == subject
        })
}

/// Finds the first exit or failed readiness check of a running allocation in the event log.
fn first_failure_at(state: &State, alloc: &Alloc) -> Option<Timestamp> {
    let subject = alloc.subject();
    let events = state.events.values().rev();
    events
        .take_while(|event| alloc.run && event.at >= alloc.created_at)
        .filter(|event| {
            matches!(
                event.kind,
                EventKind::ReplicaExited | EventKind::ReplicaNotReady
            ) && event.subject == subject
        })
        .map(|event| event.at)
        .min()
}

/// Finds the reason why the agent ended an allocation's previous run in the event log.
fn kill_reason<'s>(state: &'s State, alloc: &Alloc, now: Timestamp) -> Option<&'s Reason> {
    let exit = alloc
        .status
        .as_ref()?
        .last_exit
        .as_ref()
        .filter(|exit| exit.oom.is_none())?;
    let subject = alloc.subject();
    let mut events = state
        .events
        .values()
        .rev()
        .take_while(|event| event.at >= alloc.created_at && now.since(event.at) < OOM_RECENT);
    let event =
        events.find(|event| event.kind == EventKind::ReplicaExited && event.subject == subject)?;
    // Repeated events are summarized, so an older event may stand for this exit, unless the process crashed.
    let describes_exit = symptoms::node_time(state, alloc, event.at) + REPORT_DELAY >= exit.at
        || matches!(
            (exit.signal, exit.code),
            (Some(9 | 15), _) | (_, Some(0 | 137 | 143))
        );
    let reason = event.reason.as_ref()?.root_cause();
    (describes_exit
        && matches!(
            reason,
            Reason::LivenessFailed { .. } | Reason::DiskNearlyFull { .. }
        ))
    .then_some(reason)
}

fn busiest_neighbor<'s>(
    state: &'s State,
    observation: &Observation,
    alloc: &Alloc,
) -> Option<(&'s WorkloadKey, u64)> {
    let others = state
        .allocs_on(alloc.node)
        .filter(|other| other.key != alloc.key);
    others
        .filter_map(|other| {
            Some((
                &other.key,
                observation.replicas.get(&other.id)?.get(Gauge::Cpu)? as u64,
            ))
        })
        .max_by_key(|(_, cpu)| *cpu)
}
