//! Advances virtual time, and runs the leader's tasks when they are due.

use std::sync::Arc;

use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::protocol::Phase;
use optimus_common::routing::RequestCounts;
use optimus_common::{AllocId, Span, Timestamp};
use optimus_core::deployments::{ErrorWatch, LeaderObservations};
use optimus_core::observation::{OBSERVATION_INTERVAL, Observation};
use optimus_core::reconciler::{self, WorkloadTracker};
use optimus_core::request_failures::{RequestWindows, Responses};
use optimus_core::state::{Command, Plan};
use optimus_insight::alerts::AlertEvaluator;

use super::{Bug, FastDriver, NODE, key, next_id};
use crate::model::App;

/// A leader and an agent that need more rounds at one instant do not converge.
const ROUNDS_MAX: usize = 100;
/// For this long after a rollout began or traffic changed, time advances by single seconds.
const BUSY_FOR: Span = Span::secs(40);

/// Everything that a server loses when it restarts.
#[derive(Default)]
pub(super) struct Leader {
    pub wake_at: Option<Timestamp>,
    pub observation: Option<Observation>,
    observations: LeaderObservations,
    workloads: WorkloadTracker,
    error_watch: ErrorWatch,
    windows: RequestWindows,
    alerts: AlertEvaluator,
    /// The responses of `web` since the last observation.
    counts: RequestCounts,
    observe_at: Timestamp,
    pub busy_since: Timestamp,
}

impl Leader {
    pub fn new(now: Timestamp) -> Self {
        let mut error_watch = ErrorWatch::default();
        error_watch.started_at = now;
        Leader {
            error_watch,
            wake_at: Some(now),
            observations: LeaderObservations {
                checks_startup_since: Some(now),
                ..LeaderObservations::default()
            },
            observe_at: now + OBSERVATION_INTERVAL,
            busy_since: now,
            ..Leader::default()
        }
    }
}

impl FastDriver {
    pub(super) fn advance(&mut self, seconds: u64) {
        let end = self.now + Span::secs(seconds);
        while self.now < end {
            let leader = &self.leader;
            let is_busy = self.traffic && self.now.since(leader.busy_since) < BUSY_FOR;
            let timers = self.agent.timers.values().copied().chain(leader.wake_at);
            let due = timers.fold(end.min(leader.observe_at), Timestamp::min);
            let tick = if is_busy {
                1
            } else {
                due.since(self.now).0.div_ceil(1000).max(1)
            };
            self.now = self.now + Span::secs(tick);
            self.watch_errors(tick);
            if self.now >= self.leader.observe_at {
                self.observe();
            }
            self.settle();
        }
    }

    /// Alternates between the reconciler and the agent until neither has anything to do at this instant.
    pub(super) fn settle(&mut self) {
        let now = self.now;
        for _ in 0..ROUNDS_MAX {
            let is_woken = self.leader.wake_at.is_some_and(|at| at <= now);
            if !is_woken && self.agent.timers.values().all(|at| *at > now) {
                return;
            }
            let index = self.state.index;
            let statuses = self.agent.report(&self.state, now);
            if !statuses.is_empty() {
                self.apply(Command::Report {
                    node: NODE,
                    statuses,
                    gone: vec![],
                });
            }
            self.reconcile();
            if self.state.index == index {
                return;
            }
        }
        panic!("the leader and the agent do not settle within {ROUNDS_MAX} rounds");
    }

    fn reconcile(&mut self) {
        let leader = &mut self.leader;
        let state = Arc::new(self.state.clone());
        let outcome = reconciler::reconcile_incremental(
            &mut leader.workloads,
            &state,
            &leader.observations,
            self.now,
            &mut || AllocId(next_id(&mut self.ids)),
        );
        leader.wake_at = outcome.wake_at;
        if !outcome.plan.deployments.is_empty() {
            leader.busy_since = self.now;
        }
        for command in outcome.commands {
            self.apply(command);
        }
        if !outcome.plan.is_empty() {
            self.apply(Command::Plan(outcome.plan));
        }
    }

    fn watch_errors(&mut self, seconds: u64) {
        let leader = &mut self.leader;
        if self.traffic {
            let traffic = self.agent.serve(&self.state, seconds, self.outage);
            traffic
                .iter()
                .for_each(|row| leader.counts.add(&row.counts));
            if !self.bugs.contains(&Bug::WatchSeesNoRequests) {
                leader.error_watch.count(&traffic, &self.state, self.now);
            }
        }
        let deployments = leader.error_watch.evaluate(&self.state, self.now);
        let suspects = leader.error_watch.suspects();
        if suspects != leader.observations.suspects {
            leader.observations.suspects = suspects;
            leader.wake_at = Some(self.now);
        }
        if !deployments.is_empty() {
            self.apply(Command::Plan(Plan {
                deployments,
                ..Plan::default()
            }));
        }
    }

    /// Builds the observation as the server's observer does, with a constant usage, and evaluates the alert rules.
    fn observe(&mut self) {
        let (state, leader, now) = (&self.state, &mut self.leader, self.now);
        let counts = std::mem::take(&mut leader.counts);
        let (requests, errors) = (counts.requests(), counts.errors());
        let web = key(App::Web);
        let responses = [(&web, Responses { requests, errors })];
        let failing_requests = leader.windows.advance(state, responses.into_iter(), now);
        let mut observation = Observation {
            at: now,
            failing_requests,
            unrecovered: leader.windows.unrecovered(state),
            servers: state.servers.keys().copied().collect(),
            ..Observation::default()
        };
        for key in [App::Api, App::Web, App::Store].map(key) {
            if state.workload(&key).is_none_or(|row| row.stopped) {
                continue;
            }
            let ready = state
                .allocs_of(&key)
                .filter(|alloc| alloc.run && alloc.is_ready());
            let mut gauges = Gauges::default().with(Gauge::ReadyReplicas, ready.count() as f64);
            // Alert rules take the memory gauge as the sign that a workload's metrics are being reported.
            if state
                .allocs_of(&key)
                .any(|alloc| alloc.run && alloc.phase() == Phase::Running)
            {
                gauges.set(Gauge::Memory, 1e6);
            }
            if key == web {
                gauges.set(
                    Gauge::RequestRate,
                    requests as f64 * 1000.0 / OBSERVATION_INTERVAL.0 as f64,
                );
                // Without requests this is NaN, which stands for a gauge that was not measured.
                gauges.set(Gauge::ErrorPercent, errors as f64 * 100.0 / requests as f64);
            }
            observation.workloads.insert(key, gauges);
        }
        let change = leader.alerts.evaluate(state, Some(&observation), now);
        leader.observation = Some(observation);
        leader.observe_at = now + OBSERVATION_INTERVAL;
        if let Some(change) = change.filter(|_| !self.bugs.contains(&Bug::NoAlerts)) {
            self.apply(Command::Alerts(change));
        }
    }
}
