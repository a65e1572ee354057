//! The life cycle of alerts: timing, missing data, rule precedence, silences and leader changes.

use optimus_common::alert::{AlertRuleSpec, Severity};
use optimus_common::gauge::{Finite, Gauge, Gauges};
use optimus_common::model::alerts::{Alert, AlertScope, Silence};
use optimus_core::observation::{LogFindings, OBSERVATION_INTERVAL, Observation};
use optimus_core::request_failures::{RequestWindows, Responses};
use optimus_insight::alerts::{AlertEvaluator, STEPS_MAX};

use super::*;

pub(super) const NONE: [&str; 0] = [];

/// The leader's alert task, and the metrics that it observes.
pub(super) struct Monitor {
    evaluator: AlertEvaluator,
    /// The gauges of every node that is up, and of every workload.
    pub node: Gauges,
    pub workload: Gauges,
    pub has_observation: bool,
    pub silent_servers: usize,
    /// The responses of every workload in each `request_interval`.
    pub responses: Responses,
    pub request_interval: Span,
    requested_at: Timestamp,
    windows: RequestWindows,
    /// The number of 4xx responses among `responses`.
    pub rejected: u64,
    rejections: RequestWindows,
    pub logs: LogFindings,
    pub latest: Observation,
    cursor: u64,
}

impl Monitor {
    pub fn new() -> Self {
        let gauges = Gauges::default().with(Gauge::Memory, 1e6);
        Monitor {
            evaluator: AlertEvaluator::default(),
            node: gauges,
            workload: gauges,
            has_observation: true,
            silent_servers: 0,
            responses: Responses {
                requests: 0,
                errors: 0,
            },
            request_interval: OBSERVATION_INTERVAL,
            requested_at: Timestamp(0),
            windows: RequestWindows::default(),
            rejected: 0,
            rejections: RequestWindows::default(),
            logs: LogFindings::default(),
            latest: Observation::default(),
            cursor: 0,
        }
    }

    /// Evaluates the rules for `seconds`. Returns the new transitions.
    pub fn watch(&mut self, world: &mut World, seconds: u64) -> Vec<String> {
        for _ in 0..seconds * 1000 / OBSERVATION_INTERVAL.0 {
            world.now = world.now + OBSERVATION_INTERVAL;
            let state = &world.state;
            let is_due = world.now.since(self.requested_at) >= self.request_interval;
            if is_due {
                self.requested_at = world.now;
            }
            let due = || state.workloads.keys().filter(move |_| is_due);
            let responses = due().map(|key| (key, self.responses));
            let rejections = due().map(|key| {
                let errors = self.rejected;
                (
                    key,
                    Responses {
                        errors,
                        ..self.responses
                    },
                )
            });
            self.latest = Observation {
                rejected_requests: self.rejections.advance(state, rejections, world.now),
                still_rejecting: self.rejections.unrecovered(state),
                failing_requests: self.windows.advance(state, responses, world.now),
                unrecovered: self.windows.unrecovered(state),
                at: world.now,
                nodes: state
                    .nodes
                    .values()
                    .filter(|node| node.up)
                    .map(|node| (node.id, self.node))
                    .collect(),
                workloads: state
                    .workloads
                    .keys()
                    .map(|key| (key.clone(), self.workload))
                    .collect(),
                servers: state
                    .servers
                    .keys()
                    .copied()
                    .rev()
                    .skip(self.silent_servers)
                    .collect(),
                logs: self.logs.clone(),
                hosts: Default::default(),
                ..Observation::default()
            };
            if let Some(change) = self.evaluator.evaluate(
                state,
                self.has_observation.then_some(&self.latest),
                world.now,
            ) {
                assert!(matches!(
                    world.apply(Command::Alerts(change)),
                    ApplyResult::Done { .. }
                ));
            }
        }
        let after = std::mem::replace(&mut self.cursor, world.state.alerts.last_transition());
        let alerts = world
            .state
            .alerts
            .transitions
            .range(after + 1..)
            .map(|(_, transition)| &transition.alert);
        alerts
            .map(|alert| format!("{} {} {}", alert.state.as_str(), alert.rule, alert.subject))
            .collect()
    }

    /// Asserts that evaluating the rules for `seconds` commits nothing.
    #[track_caller]
    pub fn assert_quiet(&mut self, world: &mut World, seconds: u64) {
        let index = world.state.index;
        self.watch(world, seconds);
        assert_eq!(world.state.index, index, "{:?}", world.state.alerts.active);
    }
}

/// Returns a cluster that runs one replica of `web`.
pub(super) fn running(nodes: usize) -> (World, Monitor) {
    let mut world = World::new(nodes);
    world.deploy(
        "web",
        WorkloadSpec {
            replicas: Some(1),
            ..spec()
        },
    );
    world.run(20);
    (world, Monitor::new())
}

/// Returns a version of a service with one replica and a domain.
pub(super) fn site(version: u32) -> WorkloadSpec {
    let mut spec = spec_version(version);
    spec.replicas = Some(1);
    spec.network.domains = vec!["shop.test".parse().unwrap()];
    spec
}

/// Returns a cluster in which `web` is version 1 of [`site`].
pub(super) fn running_site() -> (World, Monitor) {
    let mut world = World::new(1);
    world.deploy("web", site(1));
    world.run(20);
    (world, Monitor::new())
}

pub(super) fn active(world: &World, rule: &str) -> Alert {
    world
        .state
        .alerts
        .active
        .values()
        .find(|row| row.alert.rule.as_str() == rule)
        .unwrap()
        .alert
        .clone()
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn cpu_above(threshold: f64) -> AlertRuleSpec {
    AlertRuleSpec {
        metric: Some(Gauge::CpuPercent),
        above: Some(Finite::new(threshold)),
        duration: Span::secs(60),
        ..Default::default()
    }
}

pub(super) fn set_rule(
    world: &mut World,
    scope: AlertScope,
    rule: &str,
    spec: AlertRuleSpec,
) -> ApplyResult {
    world.apply(Command::Alerts(AlertChange::SetRule {
        scope,
        name: name(rule),
        spec,
    }))
}

/// Returns a cluster in which `web` is over the threshold of the rule `busy`, which has not been evaluated yet.
pub(super) fn busy() -> (World, Monitor) {
    let (mut world, mut monitor) = running(1);
    set_rule(&mut world, AlertScope::WORKLOADS, "busy", cpu_above(80.0));
    monitor.workload.set(Gauge::CpuPercent, 95.0);
    (world, monitor)
}

#[test]
fn alert_is_pending_fires_once_and_does_not_flap() {
    let (mut world, mut monitor) = busy();
    monitor.assert_quiet(&mut world, 20);
    assert_eq!(monitor.watch(&mut world, 40), NONE);
    assert_eq!(active(&world, "busy").state.as_str(), "pending");
    assert_eq!(monitor.watch(&mut world, 10), ["firing busy shop/dev/web"]);
    let alert = active(&world, "busy");
    assert_eq!(
        (&*alert.summary, &*alert.next_step),
        (
            "cpu_percent is 95%, above 80%",
            "optimus diagnose shop/dev/web"
        )
    );
    assert_eq!(alert.console_path, format!("/alerts?id={}", alert.id));

    for (value, seconds) in [(79.0, 600), (81.0, 10), (10.0, 50), (90.0, 10)] {
        monitor.workload.set(Gauge::CpuPercent, value);
        monitor.assert_quiet(&mut world, seconds);
    }
    monitor.workload.set(Gauge::CpuPercent, 10.0);
    assert_eq!(
        monitor.watch(&mut world, 70),
        ["resolved busy shop/dev/web"]
    );
    assert_eq!(
        world
            .state
            .alerts
            .all()
            .map(|alert| &alert.id)
            .collect::<Vec<_>>(),
        [&alert.id]
    );
    let kinds = world
        .state
        .events
        .values()
        .map(|event| view::event(event).kind)
        .filter(|kind| kind.starts_with("alert"));
    assert_eq!(
        kinds.collect::<Vec<_>>(),
        ["alert_firing", "alert_resolved"]
    );
}

#[test]
fn pending_alert_that_clears_leaves_no_record() {
    let (mut world, mut monitor) = busy();
    monitor.watch(&mut world, 40);
    monitor.workload.set(Gauge::CpuPercent, 79.0);
    assert_eq!(monitor.watch(&mut world, 600), NONE);
    assert_eq!(world.state.alerts.all().count(), 0);
}

#[test]
fn missing_data_is_a_state_of_its_own() {
    let (mut world, mut monitor) = busy();
    let over = std::mem::take(&mut monitor.workload);
    assert_eq!(
        monitor.watch(&mut world, 600),
        ["no_data busy shop/dev/web"],
        "default rules must not report missing data"
    );
    monitor.workload = over;
    assert_eq!(
        monitor.watch(&mut world, 90),
        ["resolved busy shop/dev/web", "firing busy shop/dev/web"]
    );
    monitor.workload = Gauges::default();
    assert_eq!(
        monitor.watch(&mut world, 600),
        ["no_data busy shop/dev/web"]
    );
    monitor.workload = over;
    assert_eq!(monitor.watch(&mut world, 10), ["firing busy shop/dev/web"]);
}

#[test]
fn new_leader_neither_repeats_nor_loses_a_transition() {
    let (mut world, mut monitor) = busy();
    let fail_over = |world: &mut World, monitor: &mut Monitor| {
        world.state = State::from_bytes(&world.state.to_bytes()).unwrap();
        monitor.evaluator = AlertEvaluator::default();
        monitor.has_observation = false;
        monitor.assert_quiet(world, 300);
        monitor.has_observation = true;
    };
    monitor.watch(&mut world, 40);
    fail_over(&mut world, &mut monitor);
    assert_eq!(monitor.watch(&mut world, 10), ["firing busy shop/dev/web"]);
    let firing = world.log.last().unwrap().1.command.clone();
    fail_over(&mut world, &mut monitor);
    monitor.assert_quiet(&mut world, 300);
    monitor.workload.set(Gauge::CpuPercent, 10.0);
    fail_over(&mut world, &mut monitor);
    assert_eq!(
        monitor.watch(&mut world, 70),
        ["resolved busy shop/dev/web"]
    );
    assert!(
        matches!(world.apply(firing), ApplyResult::Unchanged { .. }),
        "an outdated evaluation must be ignored"
    );
}

#[test]
fn narrowest_rule_of_a_name_wins() {
    let (mut world, mut monitor) = busy();
    let mut from_file = WorkloadSpec {
        replicas: Some(1),
        ..spec()
    };
    from_file.monitoring.alerts.insert(
        name("busy"),
        AlertRuleSpec {
            severity: Severity::Critical,
            ..cpu_above(90.0)
        },
    );
    world.deploy("api", from_file);
    world.run(20);
    let project = AlertScope {
        project: Some(name("shop")),
        ..AlertScope::WORKLOADS
    };
    let disabled = AlertRuleSpec {
        disabled: true,
        ..AlertRuleSpec::default()
    };
    set_rule(&mut world, project.clone(), "busy", disabled.clone());
    assert_eq!(monitor.watch(&mut world, 70), ["firing busy shop/dev/api"]);
    assert_eq!(active(&world, "busy").severity, Severity::Critical);

    set_rule(
        &mut world,
        AlertScope {
            environment: Some(name("dev")),
            ..project
        },
        "busy",
        cpu_above(50.0),
    );
    set_rule(
        &mut world,
        AlertScope::of_workload(&key("api")),
        "busy",
        disabled,
    );
    assert_eq!(
        monitor.watch(&mut world, 70),
        ["resolved busy shop/dev/api", "firing busy shop/dev/web"]
    );

    for workload in ["api", "web"] {
        world.apply(Command::RemoveWorkload { key: key(workload) });
    }
    world.run(20);
    assert_eq!(
        monitor.watch(&mut world, 10),
        ["resolved busy shop/dev/web"]
    );
    assert!(
        !world
            .state
            .alerts
            .rules
            .contains_key(&AlertScope::of_workload(&key("api")))
    );
}

#[test]
fn silence_defers_notification_and_acknowledgement_is_kept() {
    let (mut world, mut monitor) = busy();
    let silence = Silence {
        id: "1".into(),
        rule: Some(name("busy")),
        scope: Some(AlertScope::of_workload(&key("web"))),
        node: None,
        comment: String::new(),
        created_by: String::new(),
        created_at: world.now,
        ends_at: world.now + Span::secs(300),
    };
    world.apply(Command::Alerts(AlertChange::Silence(Box::new(silence))));
    assert_eq!(monitor.watch(&mut world, 100), NONE);
    assert_eq!(active(&world, "busy").state.as_str(), "firing");
    world.apply(Command::Alerts(AlertChange::Acknowledge {
        id: active(&world, "busy").id,
    }));
    monitor.assert_quiet(&mut world, 190);
    assert_eq!(monitor.watch(&mut world, 100), ["firing busy shop/dev/web"]);
    assert!(
        active(&world, "busy").acknowledged.is_some() && world.state.alerts.silences.is_empty()
    );
}

#[test]
fn rules_and_commands_are_bounded() {
    let mut world = World::new(11);
    let mut monitor = Monitor::new();
    let immediate = AlertRuleSpec {
        duration: Span(0),
        ..cpu_above(80.0)
    };
    for n in 0..ALERT_RULES_PER_SCOPE_MAX {
        set_rule(
            &mut world,
            AlertScope::NODES,
            &format!("busy-{n}"),
            immediate.clone(),
        );
    }
    let refused = set_rule(&mut world, AlertScope::NODES, "more", immediate);
    assert!(matches!(
        refused,
        ApplyResult::Refused(CommandError::TooMany { .. })
    ));
    monitor.node.set(Gauge::CpuPercent, 95.0);
    assert_eq!(monitor.watch(&mut world, 10).len(), STEPS_MAX);
    assert_eq!(
        monitor.watch(&mut world, 10).len(),
        11 * ALERT_RULES_PER_SCOPE_MAX - STEPS_MAX
    );
}

#[test]
fn alerts_need_cluster_version_6() {
    let (mut world, _) = running(1);
    world.state.cluster.as_mut().unwrap().version = 5;
    let refused = set_rule(&mut world, AlertScope::NODES, "busy", cpu_above(80.0));
    assert_eq!(
        refused,
        ApplyResult::Refused(CommandError::ClusterVersionTooLow {
            cluster: 5,
            needed: 6
        })
    );
    assert!(world.state.alerts.is_default());
}
