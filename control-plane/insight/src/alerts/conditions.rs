//! Checks rules against a subject's metrics and its detected [problems](crate::problems).
//!
//! A workload that is stopped, scaled to zero or waiting for its first build starts only backup, failover, certificate and
//! deployment alerts. An abort or a manual rollback raises no alert, and a failed build raises one only if it rolls other
//! workloads back.

use optimus_api_types::problems::Problem;
use optimus_common::alert::{AlertRuleSpec, Condition};
use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::protocol::Phase;
use optimus_common::spec::Kind;
use optimus_common::{Name, Timestamp};
use optimus_core::state::{AlertKey, AlertSubject, Node, Trigger};

use super::incidents;
use super::readings::{Finding, Reading, compare, compare_value};
use crate::alert_rules::rules_of;
use crate::problems::readiness::failed_runs;
use crate::problems::{
    Health, WorkloadFacts, codes, diagnose_command, failed_run, has_collapsed, last_change,
    needs_alert, next_step_for,
};

/// A run that a user or a program requested has shown its result to them, so such a job alerts only after this many
/// failed runs in a row.
const UNSCHEDULED_FAILURES: usize = 3;

/// Checks the rules of one subject.
pub(super) struct Checker<'a> {
    pub health: &'a Health<'a>,
    pub problems: Vec<Problem>,
}

impl<'a> Checker<'a> {
    pub fn node(&self, node: &'a Node, spec: &AlertRuleSpec) -> Reading<'a> {
        let next_step = || format!("optimus nodes show {}", node.facts.name);
        let dead_node = (!node.up).then_some(node);
        match spec.metric {
            // A drained node may be turned off for maintenance.
            _ if !node.up && node.may_be_down(self.health.now) => Reading::Inapplicable,
            Some(metric) => {
                let Some(observation) = self.health.observation else {
                    return Reading::Unknown;
                };
                compare(spec, metric, observation.nodes.get(&node.id), next_step)
                    .unwrap_or_else(|| missing(metric, next_step(), dead_node, !node.up))
            }
            None => self.condition(spec, |_| dead_node),
        }
    }

    pub fn cluster(&self, spec: &AlertRuleSpec) -> Reading<'a> {
        let Health {
            state, observation, ..
        } = *self.health;
        if spec.condition == Some(Condition::QuorumAtRisk)
            && observation.is_none_or(|seen| seen.servers.is_empty())
        {
            return Reading::Unknown;
        }
        self.condition(spec, |name| {
            state
                .nodes
                .values()
                .map(|node| &**node)
                .find(|node| !node.up && node.facts.name == name)
        })
    }

    /// Each failed run gets its own alert, because its author must hear of it.
    pub fn repository(&self, project: &Name, spec: &AlertRuleSpec) -> Reading<'a> {
        let state = self.health.state;
        let run = state
            .repository(project)
            .and_then(|row| failed_run(state, row));
        let failed_at = run
            .and_then(|run| run.stopped_at())
            .filter(|at| *at <= self.health.now);
        let subject = AlertSubject::Repository(project.clone());
        match spec.condition {
            Some(condition @ Condition::PipelineFailed)
                if self.has_alert_before(subject, condition, failed_at) =>
            {
                Reading::Inapplicable
            }
            _ => self.condition(spec, |_| None),
        }
    }

    pub fn workload(&self, workload: &WorkloadFacts<'a>, spec: &AlertRuleSpec) -> Reading<'a> {
        use Condition::*;
        let reading = self.condition(spec, |_| workload.dead_node(self.health.now));
        let workload_spec = &workload.release.spec;
        match (spec.metric, spec.condition, reading) {
            (_, Some(BackupOverdue | RestoreTestFailed), _)
                if workload_spec.backup.is_none()
                    && self
                        .health
                        .state
                        .completed_policy(&workload.row.key)
                        .is_none() =>
            {
                Reading::Inapplicable
            }
            (_, Some(BackupOverdue | RestoreTestFailed | CertificateExpiring), reading) => reading,
            (_, Some(condition @ (DatabaseFailover | VolumeFailover)), _) => {
                self.failover(workload, condition)
            }
            (_, Some(DeploymentFailed), reading) => self.deployment_failed(workload, reading),
            // Scaling to zero is no evidence that a service works again.
            _ if workload.is_asleep() && self.awaits_good_response(workload, spec) => {
                Reading::Borderline
            }
            _ if workload.is_idle() => Reading::Inapplicable,
            (Some(metric), ..) if self.is_distorted_by_maintenance(workload, metric) => {
                Reading::Borderline
            }
            (Some(metric), ..) => self.metric(workload, spec, metric),
            (_, Some(Unavailable), _)
                if workload.wanted == 0 || workload_spec.kind == Kind::Job =>
            {
                Reading::Inapplicable
            }
            // A workload that has never been live has had no outage besides its failed deployment.
            (_, Some(Unavailable), Reading::Breach(_))
                if workload.row.stable.is_none()
                    && self.is_firing(workload, incidents::DEPLOYMENT_FAILED) =>
            {
                Reading::Borderline
            }
            // A new deployment does not end an outage until a replica is ready.
            (_, Some(Unavailable), Reading::Clear) if !workload.is_serving() => Reading::Borderline,
            // Nor does a replica that is ready between its crashes, unless they have an alert of their own.
            (_, Some(Unavailable), Reading::Clear)
                if self.problem(codes::CRASH_LOOP).is_some()
                    && !self.is_firing(workload, incidents::CRASH_LOOP) =>
            {
                Reading::Borderline
            }
            // If the outage lasts, its alert reports the kill too.
            (_, Some(OutOfMemory), Reading::Breach(_))
                if self.problem(codes::UNAVAILABLE).is_some()
                    && !self.is_firing(workload, incidents::UNAVAILABLE)
                    && self.alerts_on_outage(workload) =>
            {
                Reading::Borderline
            }
            // Redundancy is not back while an outage or a planned change hides its loss.
            (_, Some(NoRedundancy), Reading::Clear)
                if self.problems.iter().any(|problem| {
                    [codes::NO_REDUNDANCY, codes::PRIMARY_DOWN].contains(&problem.code.as_str())
                }) =>
            {
                Reading::Borderline
            }
            (_, Some(PrimaryDown | DatabaseRefusing), Reading::Clear) if !workload.is_serving() => {
                Reading::Borderline
            }
            // Reaching the limit does not end the warning.
            (_, Some(DatabaseNearLimit), Reading::Clear)
                if self.problem(codes::DATABASE_REFUSING).is_some() =>
            {
                Reading::Borderline
            }
            (_, Some(ReplicasNotReady), _)
                if self
                    .problem(codes::CRASH_LOOP)
                    .or(self.problem(codes::UNAVAILABLE))
                    .is_some() =>
            {
                Reading::Borderline
            }
            // Clients alone can cause 4xx responses.
            (_, Some(RequestsRejected), Reading::Breach(_))
                if !has_collapsed(self.health, workload.row) =>
            {
                Reading::Borderline
            }
            (_, Some(RequestsRejected), _) if self.health.observation.is_none() => Reading::Unknown,
            (_, Some(RequestsRejected), Reading::Clear)
                if self.awaits_good_response(workload, spec) =>
            {
                Reading::Borderline
            }
            (_, Some(JobFailed), Reading::Breach(_))
                if workload_spec.schedule.is_none()
                    && failed_runs(self.health.state, workload.row)
                        .all(|run| run.trigger == Trigger::Request)
                    && failed_runs(self.health.state, workload.row).count()
                        < UNSCHEDULED_FAILURES =>
            {
                Reading::Borderline
            }
            (.., reading) => reading,
        }
    }

    fn is_firing(&self, workload: &WorkloadFacts<'a>, rule: &str) -> bool {
        let subject = AlertSubject::Workload(workload.row.key.clone());
        incidents::firing_severity(self.health.state, &subject, rule).is_some()
    }

    fn alerts_on_outage(&self, workload: &WorkloadFacts<'a>) -> bool {
        let subject = AlertSubject::Workload(workload.row.key.clone());
        let rules = crate::alert_rules::rules_of(self.health.state, &subject);
        (rules.iter()).any(|(rule, spec)| rule.as_str() == incidents::UNAVAILABLE && !spec.disabled)
    }

    fn is_distorted_by_maintenance(&self, workload: &WorkloadFacts<'a>, metric: Gauge) -> bool {
        workload.ready < workload.wanted
            && self
                .health
                .awaited_node(workload)
                .is_some_and(|awaited| awaited.is_paused || metric == Gauge::ReadyReplicas)
    }

    /// A further failover ends the alert of the previous one, so that it gets its own notification.
    fn failover(&self, workload: &WorkloadFacts<'a>, condition: Condition) -> Reading<'a> {
        let Some(notice) = self
            .problems
            .iter()
            .find(|problem| problem.code == condition.as_str())
        else {
            return Reading::Clear;
        };
        match self.has_alert_before(
            AlertSubject::Workload(workload.row.key.clone()),
            condition,
            notice.since,
        ) {
            true => Reading::Inapplicable,
            false => Reading::breach(notice.summary.clone(), notice.next_step.clone()),
        }
    }

    /// Each failed deployment gets its own alert, even if it follows another within one evaluation.
    fn deployment_failed(&self, workload: &WorkloadFacts<'a>, reading: Reading<'a>) -> Reading<'a> {
        let Health { state, now, .. } = *self.health;
        if let Some(overdue) = self.problem(codes::DEPLOYMENT_OVERDUE) {
            return Reading::breach(overdue.summary.clone(), overdue.next_step.clone());
        }
        if !matches!(reading, Reading::Breach(_)) {
            return reading;
        }
        let is_reported = last_change(state, workload.row).is_some_and(|deployment| {
            let created_at = Some(deployment.created_at).filter(|at| *at <= now);
            needs_alert(state, deployment)
                && !self.has_alert_before(
                    AlertSubject::Workload(workload.row.key.clone()),
                    Condition::DeploymentFailed,
                    created_at,
                )
        });
        match is_reported {
            true => reading,
            false => Reading::Inapplicable,
        }
    }

    /// Returns whether a subject has an alert on `condition` that started before `at`, and so reports an earlier event.
    fn has_alert_before(
        &self,
        subject: AlertSubject,
        condition: Condition,
        at: Option<Timestamp>,
    ) -> bool {
        let state = self.health.state;
        rules_of(state, &subject)
            .into_iter()
            .filter(|(_, spec)| spec.condition == Some(condition))
            .filter_map(|(rule, _)| {
                state.alerts.active.get(&AlertKey {
                    subject: subject.clone(),
                    rule: rule.clone(),
                })
            })
            .any(|row| Some(row.alert.started_at) < at)
    }

    /// Returns whether a rule is about failed requests, and none has succeeded since the last failure.
    fn awaits_good_response(&self, workload: &WorkloadFacts<'a>, spec: &AlertRuleSpec) -> bool {
        let key = &workload.row.key;
        let seen = self.health.observation;
        match (spec.metric, spec.condition) {
            (Some(Gauge::ErrorPercent), _) => {
                seen.is_none_or(|seen| seen.unrecovered.contains(key))
            }
            (_, Some(Condition::RequestsRejected)) => {
                seen.is_none_or(|seen| seen.still_rejecting.contains(key))
            }
            _ => false,
        }
    }

    fn problem(&self, code: &str) -> Option<&Problem> {
        self.problems
            .iter()
            .find(|problem| problem.code == code && !problem.is_notice())
    }

    /// Looks for the problem that a rule's condition names. `dead_node` finds the node that the problem blames.
    fn condition(
        &self,
        spec: &AlertRuleSpec,
        dead_node: impl FnOnce(&str) -> Option<&'a Node>,
    ) -> Reading<'a> {
        let Some(condition) = spec.condition else {
            return Reading::Inapplicable;
        };
        let Some(problem) = self.problem(condition.as_str()) else {
            return Reading::Clear;
        };
        Reading::Breach(Finding {
            summary: problem.summary.clone(),
            next_step: next_step_for(problem, &self.problems),
            dead_node: problem.node.as_deref().and_then(dead_node),
        })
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
        let gauges = match self.health.observation {
            _ if metric == Gauge::ReadyReplicas => {
                from_state = Gauges::default().with(
                    metric,
                    workload.replicas().filter(|alloc| alloc.is_ready()).count() as f64,
                );
                Some(&from_state)
            }
            Some(observation) => observation.workloads.get(key),
            None => return Reading::Unknown,
        };
        let failures = self
            .health
            .observation
            .filter(|_| metric == Gauge::ErrorPercent)
            .and_then(|seen| seen.failing_requests.get(key));
        let next_step = || match self.problem(codes::REQUESTS_FAILING) {
            Some(problem) if metric == Gauge::ErrorPercent => {
                next_step_for(problem, &self.problems)
            }
            _ => diagnose_command(key),
        };
        let reading = match failures {
            Some(failures) => Some(compare_value(spec, metric, failures.percent(), next_step)),
            None => compare(spec, metric, gauges, next_step),
        };
        // An idle service has no errors, which is no evidence that it works again.
        let is_unproven = || {
            let percent = gauges.and_then(|gauges| gauges.get(Gauge::ErrorPercent));
            percent.is_none_or(|percent| percent >= 100.0)
                && self.awaits_good_response(workload, spec)
        };
        match reading {
            Some(Reading::Clear) if is_unproven() => Reading::Borderline,
            Some(Reading::Breach(finding)) => Reading::Breach(Finding {
                dead_node: workload.dead_node(self.health.now),
                ..finding
            }),
            Some(reading) => reading,
            None => match workload
                .replicas()
                .any(|alloc| alloc.phase() == Phase::Running)
            {
                false if workload.release.spec.kind == Kind::Job => Reading::Clear,
                is_running => missing(
                    metric,
                    diagnose_command(key),
                    workload.dead_node(self.health.now),
                    !is_running,
                ),
            },
        }
    }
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
