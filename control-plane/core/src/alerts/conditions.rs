//! Checks rules against a subject's metrics and its detected [problems](crate::problems).

use optimus_api_types::problems::Problem;
use optimus_common::alert::{AlertRuleSpec, Condition};
use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::protocol::Phase;
use optimus_common::spec::Kind;

use super::readings::{Finding, Reading, compare, compare_value};
use crate::alert_rules::rules_of;
use crate::problems::readiness::failed_runs;
use crate::problems::{Health, WorkloadFacts, codes, diagnose_command};
use crate::state::{AlertKey, AlertSubject, Node, Trigger};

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
            _ if !node.up && node.is_drained() => Reading::Inapplicable,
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

    pub fn repository(&self, spec: &AlertRuleSpec) -> Reading<'a> {
        self.condition(spec, |_| None)
    }

    pub fn workload(&self, workload: &WorkloadFacts<'a>, spec: &AlertRuleSpec) -> Reading<'a> {
        use Condition::*;
        let reading = self.condition(spec, |_| workload.dead_node(self.health.now));
        let workload_spec = &workload.release.spec;
        match (spec.metric, spec.condition, reading) {
            (_, Some(BackupOverdue | RestoreTestFailed), _) if workload_spec.backup.is_none() => {
                Reading::Inapplicable
            }
            (_, Some(BackupOverdue | RestoreTestFailed | CertificateExpiring), reading) => reading,
            (_, Some(DatabaseFailover), _) => self.failover(workload),
            _ if workload.is_idle() => Reading::Inapplicable,
            (Some(metric), ..) => self.metric(workload, spec, metric),
            (_, Some(Unavailable), _)
                if workload.wanted == 0 || workload_spec.kind == Kind::Job =>
            {
                Reading::Inapplicable
            }
            // A new deployment does not end an outage until a replica is ready.
            (_, Some(Unavailable), Reading::Clear) if !workload.is_serving() => Reading::Borderline,
            // Redundancy is not back while an outage or a planned change hides its loss.
            (_, Some(NoRedundancy), Reading::Clear)
                if self.problems.iter().any(|problem| {
                    [codes::NO_REDUNDANCY, codes::PRIMARY_DOWN].contains(&problem.code.as_str())
                }) =>
            {
                Reading::Borderline
            }
            (_, Some(PrimaryDown), Reading::Clear) if !workload.is_serving() => Reading::Borderline,
            (_, Some(ReplicasNotReady), _)
                if self
                    .problem(codes::CRASH_LOOP)
                    .or(self.problem(codes::UNAVAILABLE))
                    .is_some() =>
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

    /// A further failover ends the alert of the previous one, so that it gets its own notification.
    fn failover(&self, workload: &WorkloadFacts<'a>) -> Reading<'a> {
        let Some(notice) = self
            .problems
            .iter()
            .find(|problem| problem.code == codes::DATABASE_FAILOVER)
        else {
            return Reading::Clear;
        };
        let state = self.health.state;
        let subject = AlertSubject::Workload(workload.row.key.clone());
        let is_outdated = rules_of(state, &subject)
            .into_iter()
            .filter(|(_, spec)| spec.condition == Some(Condition::DatabaseFailover))
            .filter_map(|(rule, _)| {
                state.alerts.active.get(&AlertKey {
                    subject: subject.clone(),
                    rule: rule.clone(),
                })
            })
            .any(|row| Some(row.alert.started_at) < notice.since);
        match is_outdated {
            true => Reading::Inapplicable,
            false => Reading::breach(notice.summary.clone(), notice.next_step.clone()),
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
        // Nothing else helps a workload until its volume or its primary is available again.
        let cause = self
            .problem(codes::VOLUME_NODE_DOWN)
            .or(self.problem(codes::PRIMARY_DOWN))
            .filter(|_| condition != Condition::CertificateExpiring)
            .unwrap_or(problem);
        Reading::Breach(Finding {
            summary: problem.summary.clone(),
            next_step: cause.next_step.clone(),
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
        let reading = match failures {
            Some(failures) => Some(compare_value(spec, metric, failures.percent(), || {
                diagnose_command(key)
            })),
            None => compare(spec, metric, gauges, || diagnose_command(key)),
        };
        // An idle service has no errors, which is no evidence that it works again.
        let is_unproven = || {
            let rate = gauges.and_then(|gauges| gauges.get(Gauge::RequestRate));
            metric == Gauge::ErrorPercent
                && rate.is_none_or(|rate| rate <= 0.0)
                && self
                    .health
                    .observation
                    .is_some_and(|seen| seen.unrecovered.contains(key))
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
