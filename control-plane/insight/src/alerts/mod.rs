//! Evaluates alert rules, and decides when alerts start, fire and resolve.
//!
//! ```text
//!   (none) ──► pending ──► firing ──► resolved
//!      │                    ▲  │         ▲
//!      │                    │  ▼         │
//!      └──────────────────► no data ─────┘
//! ```
//! Only these transitions are committed. The timers that delay them are in the leader's memory, so a new leader may
//! make a transition later, but never repeats or loses one.
//!
//! A metric other than a count resolves only when it is 5% of the threshold away from it. Alerts that a dead node causes wait
//! up to a minute, so that they arrive in one notification with `node-down`.

mod announcements;
mod conditions;
mod incidents;
mod readings;
mod searches;

use std::collections::{BTreeMap, BTreeSet};

use optimus_common::alert::AlertRuleSpec;
use optimus_common::model::alerts::{Alert, AlertScope, AlertState};
use optimus_common::{Name, NodeId, Span, Timestamp};
use optimus_core::future_timestamps::wait_ends_at;
use optimus_core::observation::Observation;
use optimus_core::state::audit::truncate_utf8;
use optimus_core::state::{
    ACTIVE_ALERTS_MAX, AlertChange, AlertKey, AlertStep, AlertSubject, State,
};

use self::conditions::Checker;
use self::readings::{Finding, NO_DATA_AFTER, Reading, Trend};
use self::searches::SearchChecker;
pub use self::searches::{PROJECT_SEARCHES_MAX, SEARCHES_MAX, log_searches, search_limit_error};
use crate::alert_rules as rules;
pub use crate::alert_rules::{all_rules, rule_error};
use crate::problems::{Health, WorkloadFacts};

/// Maximum number of steps in one command. The next evaluation finds the rest again.
pub const STEPS_MAX: usize = 500;
/// A condition must hold for this long before its alert is stored as pending, so that a spike writes nothing.
const PENDING_AFTER: Span = Span::secs(20);
/// A pending alert survives a gap in its condition that is shorter than this fraction of the rule's duration.
const GAP_DIVISOR: u64 = 30;
/// A firing alert resolves once its condition has been clear for the rule's duration, or for this long at most.
const RESOLVE_AFTER_MAX: Span = Span::secs(60);
/// The longest time for which an alert waits to fire together with the alert of the dead node that caused it.
const GROUP_WAIT_MAX: Span = Span::secs(60);
const SUMMARY_MAX: usize = 400;

/// The leader's memory between evaluations.
#[derive(Debug, Default)]
pub struct AlertEvaluator {
    /// For each alert that is active or may start: the trend of its readings, and the time of the first such reading.
    streaks: BTreeMap<AlertKey, (Trend, Timestamp)>,
    /// The out-of-memory alerts whose kills another alert has reported. A kill stays a problem after its outage has ended.
    reported_kills: BTreeSet<AlertKey>,
}

impl AlertEvaluator {
    /// Checks every rule. Returns the change to commit, if there is any.
    pub fn evaluate(
        &mut self,
        state: &State,
        observation: Option<&Observation>,
        now: Timestamp,
    ) -> Option<AlertChange> {
        let health = &Health::new(state, observation, now);
        let checker_of = |subject: &AlertSubject| Checker {
            health,
            problems: health.detect(subject),
        };
        let mut pass = Pass {
            state,
            now,
            before: self,
            after: AlertEvaluator::default(),
            steps: vec![],
            started: 0,
            due: BTreeSet::new(),
        };
        // Nodes come first, because other alerts wait for theirs.
        let node_rules = rules::cluster_rules(state, &AlertScope::NODES);
        for node in state.nodes.values() {
            let subject = AlertSubject::Node(node.id);
            let checker = checker_of(&subject);
            pass.check(&subject, &node_rules, |spec| checker.node(node, spec));
        }
        let checker = checker_of(&AlertSubject::Cluster);
        pass.check(&AlertSubject::Cluster, &node_rules, |spec| {
            checker.cluster(spec)
        });
        for project in state.pipelines.repositories.keys() {
            let subject = AlertSubject::Repository(project.clone());
            let checker = checker_of(&subject);
            pass.check(&subject, &rules::rules_of(state, &subject), |spec| {
                checker.repository(project, spec)
            });
        }
        let searches = SearchChecker::new(health);
        let common_rules = rules::cluster_rules(state, &AlertScope::WORKLOADS);
        for row in state.workloads.values() {
            let Some(facts) = WorkloadFacts::new(state, row) else {
                continue;
            };
            let checker = Checker {
                health,
                problems: health.detect_workload(&facts),
            };
            let rules = rules::workload_rules(
                state,
                &common_rules,
                &row.key,
                &facts.release.spec.monitoring.alerts,
            );
            pass.check(&AlertSubject::Workload(row.key.clone()), &rules, |spec| {
                searches
                    .workload(&facts, spec)
                    .unwrap_or_else(|| checker.workload(&facts, spec))
            });
        }
        let Pass {
            after, mut steps, ..
        } = pass;
        // An active alert without a streak has lost its subject or its rule.
        steps.extend(
            state
                .alerts
                .active
                .keys()
                .filter(|key| !after.streaks.contains_key(key))
                .cloned()
                .map(AlertStep::End),
        );
        steps.extend(announcements::due(state, observation, now).map(AlertStep::Announce));
        steps.truncate(STEPS_MAX);
        *self = after;
        (!steps.is_empty()).then_some(AlertChange::Evaluated {
            after: state.alerts.evaluations,
            steps,
        })
    }
}

/// One evaluation.
struct Pass<'a> {
    state: &'a State,
    now: Timestamp,
    before: &'a AlertEvaluator,
    after: AlertEvaluator,
    steps: Vec<AlertStep>,
    /// The number of alerts that `steps` adds.
    started: usize,
    /// The dead nodes whose own alert will fire within [`GROUP_WAIT_MAX`].
    due: BTreeSet<NodeId>,
}

impl Pass<'_> {
    fn check<'r>(
        &mut self,
        subject: &AlertSubject,
        rules: &rules::RuleSet<'_>,
        read: impl Fn(&AlertRuleSpec) -> Reading<'r>,
    ) {
        // Conditions come first, because a node's metric alerts wait for the alert about its failure.
        let enabled = |on_metric| {
            rules
                .iter()
                .filter(move |(_, spec)| !spec.disabled && spec.metric.is_some() == on_metric)
        };
        for (rule, spec) in enabled(false).chain(enabled(true)) {
            let reading = read(spec);
            if !matches!(reading, Reading::Inapplicable)
                && (reading.may_start(rule) || !self.state.alerts.active.is_empty())
            {
                self.advance(
                    AlertKey {
                        subject: subject.clone(),
                        rule: Name::clone(rule),
                    },
                    spec,
                    reading,
                );
            }
        }
    }

    /// Adds the step, if any, that a reading causes for one alert.
    fn advance(&mut self, key: AlertKey, spec: &AlertRuleSpec, reading: Reading<'_>) {
        use AlertState::{Firing, NoData, Pending};
        let alerts = &self.state.alerts;
        let now = self.now;
        let row = alerts.active.get(&key);
        if row.is_none() && !reading.may_start(&key.rule) {
            return;
        }
        let stored = row.map(|row| &row.alert);
        let state = stored.map(|alert| alert.state);
        let reading = match reading {
            Reading::Borderline if state != Some(Firing) => Reading::Clear,
            Reading::Breach(_) if state != Some(Firing) && self.is_reported(&key, spec) => {
                Reading::Clear
            }
            other => other,
        };
        let trend = reading.trend();
        let streak = self
            .before
            .streaks
            .get(&key)
            .filter(|(before, since)| *before == trend && *since <= now);
        let since = streak.map_or(now, |(_, since)| *since);
        self.after.streaks.insert(key.clone(), (trend, since));
        let lasted = now.since(since);
        let has_fired = stored.is_some_and(|alert| alert.fired_at.is_some());

        let (next, finding) = match (reading, state) {
            (Reading::Unknown, _) => return,
            // The data is back. If the condition holds, a new alert starts and waits for the rule's duration.
            (Reading::Breach(_) | Reading::Clear, Some(NoData)) if !has_fired => {
                return self.steps.push(AlertStep::End(key));
            }
            (Reading::Breach(finding), _) => {
                let fires_at = wait_ends_at(
                    stored.map_or(since, |alert| alert.started_at),
                    spec.duration,
                    now,
                );
                let is_due = has_fired || fires_at <= now;
                let is_node_down =
                    spec.condition.is_some() && matches!(key.subject, AlertSubject::Node(_));
                if is_node_down && !is_due && fires_at <= now + GROUP_WAIT_MAX {
                    self.due.extend(finding.dead_node.map(|node| node.id));
                }
                match has_fired || (is_due && !self.waits_for_node(&finding)) {
                    true => (Firing, Some(finding)),
                    false if state.is_some() || lasted >= PENDING_AFTER => (Pending, Some(finding)),
                    false => return,
                }
            }
            (_, Some(Pending)) if lasted.0 >= spec.duration.0 / GAP_DIVISOR => {
                return self.steps.push(AlertStep::End(key));
            }
            (Reading::Clear, Some(Firing | NoData))
                if lasted >= spec.duration.min(RESOLVE_AFTER_MAX) =>
            {
                return self.steps.push(AlertStep::End(key));
            }
            (Reading::Missing { finding, .. }, None | Some(Firing | NoData))
                if lasted >= NO_DATA_AFTER && !self.waits_for_node(&finding) =>
            {
                (NoData, Some(finding))
            }
            (Reading::Borderline, Some(state)) => (state, None),
            _ => return,
        };

        let is_current = |alert: &Alert| alert.state == next && alert.severity == spec.severity;
        if row.is_some_and(|row| is_current(&row.alert) && !alerts.needs_announcement(row, now)) {
            return;
        }
        let Some(mut alert) = stored.cloned().or_else(|| self.start(&key, since)) else {
            return;
        };
        if let Some(condition) = spec.condition.filter(|_| alert.change.is_none()) {
            alert.change = crate::problems::alerted_change(self.state, &key.subject, condition);
        }
        alert.state = next;
        alert.severity = spec.severity;
        alert.fired_at = alert.fired_at.or((next == Firing).then_some(now));
        if let Some(Finding {
            mut summary,
            next_step,
            dead_node,
        }) = finding
        {
            truncate_utf8(&mut summary, SUMMARY_MAX);
            alert.summary = summary;
            alert.next_step = spec.next_step.clone().unwrap_or(next_step);
            if let Some(node) = dead_node {
                alert.node = Some(node.facts.name.clone());
                alert.group = format!("node/{}", node.facts.name);
            }
        }
        self.steps.push(AlertStep::Set(key, Box::new(alert)));
    }

    /// Returns whether another alert has reported the incident that a rule sees.
    fn is_reported(&mut self, key: &AlertKey, spec: &AlertRuleSpec) -> bool {
        let is_reported = self.before.reported_kills.contains(key)
            || incidents::is_covered(self.state, key, spec.severity);
        if is_reported && key.rule.as_str() == incidents::OUT_OF_MEMORY {
            self.after.reported_kills.insert(key.clone());
        }
        is_reported
    }

    fn waits_for_node(&self, finding: &Finding<'_>) -> bool {
        finding
            .dead_node
            .is_some_and(|node| self.due.contains(&node.id))
    }

    /// Creates an alert without a description. Returns `None` if there are too many.
    fn start(&mut self, key: &AlertKey, started_at: Timestamp) -> Option<Alert> {
        let (subject, scope, node, identity) = match &key.subject {
            AlertSubject::Workload(workload) => (
                workload.to_string(),
                AlertScope::of_workload(workload),
                None,
                String::new(),
            ),
            AlertSubject::Cluster => ("cluster".to_owned(), AlertScope::NODES, None, String::new()),
            AlertSubject::Repository(project) => (
                format!("repository/{project}"),
                AlertScope::of_project(project),
                None,
                String::new(),
            ),
            AlertSubject::Node(id) => {
                let name = &self.state.nodes.get(id)?.facts.name;
                // Two nodes can have the same name.
                (
                    format!("node/{name}"),
                    AlertScope::NODES,
                    Some(name.clone()),
                    id.to_string(),
                )
            }
        };
        let limit = if scope.nodes {
            2 * ACTIVE_ALERTS_MAX
        } else {
            ACTIVE_ALERTS_MAX
        };
        if self.state.alerts.active.len() + self.started >= limit || self.steps.len() >= STEPS_MAX {
            return None;
        }
        self.started += 1;
        let id =
            blake3::hash(format!("{subject}\0{identity}\0{}\0{}", key.rule, self.now.0).as_bytes())
                .to_hex()[..12]
                .to_owned();
        let is_preview = (scope.project.as_ref().zip(scope.environment.as_ref()))
            .is_some_and(|(project, environment)| self.state.is_preview(project, environment));
        Some(Alert {
            change: None,
            preview: is_preview,
            announcement: None,
            console_path: format!("/alerts?id={id}"),
            id,
            rule: key.rule.clone(),
            severity: Default::default(),
            state: AlertState::Pending,
            group: subject.clone(),
            subject,
            project: scope.project,
            environment: scope.environment,
            workload: scope.workload,
            node,
            summary: String::new(),
            next_step: String::new(),
            started_at,
            fired_at: None,
            ended_at: None,
            acknowledged: None,
            silenced_until: None,
        })
    }
}
