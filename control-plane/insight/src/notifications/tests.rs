#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use optimus_common::alert::Severity;
use optimus_common::model::alerts::{Alert, AlertState};
use optimus_common::model::notifications::ReceiverKind;
use optimus_common::model::notifications::ReceiverRoute;
use optimus_common::{Name, Span, Timestamp};
use optimus_core::state::{
    ActiveAlert, AlertChange, AlertKey, AlertStep, AlertSubject, AlertTransition, Cluster, Command,
    Feature, Proposal, ReceiverChange, SecretVersion, WrappedDataKey,
};

use super::queue::{Next, Notification, Queue, SEPARATE_GROUPS_MAX};
use super::*;

const CONSOLE: &str = "https://console.example";

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// Returns a firing alert whose ID is its subject.
fn alert(subject: &str, group: &str) -> Alert {
    let parts: Vec<&str> = subject.split('/').collect();
    let part = |n: usize| (parts.len() == 3).then(|| name(parts[n]));
    Alert {
        id: subject.into(),
        rule: name(if parts.len() == 3 {
            "unavailable"
        } else {
            "node-down"
        }),
        severity: Severity::Critical,
        state: AlertState::Firing,
        subject: subject.into(),
        project: part(0),
        environment: part(1),
        workload: part(2),
        node: None,
        group: group.into(),
        summary: "it is down".into(),
        next_step: format!("Check {subject}."),
        console_path: format!("/alerts/{subject}"),
        started_at: Timestamp(0),
        fired_at: None,
        ended_at: None,
        acknowledged: None,
        silenced_until: None,
        change: None,
        preview: false,
        announcement: None,
    }
}

fn settings(kind: ReceiverKind) -> ReceiverSettings {
    ReceiverSettings {
        kind,
        route: ReceiverRoute::default(),
        group_wait: None,
        from: None,
        to: vec![],
        interval: None,
        console_url: None,
        include_logs: false,
    }
}

/// A state with one receiver, and the leader's queue for it.
#[derive(Default)]
struct Fixture {
    state: State,
    queue: Queue,
}

fn at(seconds: u64) -> Timestamp {
    Timestamp(1_000_000 + seconds * 1000)
}

impl Fixture {
    fn with(kind: ReceiverKind) -> Self {
        let mut fixture = Fixture::default();
        fixture.set(settings(kind));
        fixture
    }

    fn apply(&mut self, change: ReceiverChange) {
        self.state.apply(
            self.state.index + 1,
            Proposal {
                at: at(0),
                request: None,
                command: Command::Receiver(change),
            },
        );
    }

    fn set(&mut self, settings: ReceiverSettings) {
        let sealed = Arc::new(SecretVersion {
            number: 1,
            sealed: vec![1],
            created_at: at(0),
        });
        let data_key = WrappedDataKey {
            id: vec![1],
            key_sealed: vec![1],
            root_key: vec![],
        };
        self.apply(ReceiverChange::Set {
            name: name("chat"),
            sealed,
            host: "chat.example".into(),
            settings: Box::new(settings),
            topics: Default::default(),
            data_key,
        });
        self.queue = Queue::default();
    }

    fn log(&mut self, seconds: u64, alert: Alert) {
        let alerts = Arc::make_mut(&mut self.state.alerts);
        let key = AlertKey {
            subject: AlertSubject::Cluster,
            rule: name(&alert.id.replace('/', "-")),
        };
        alerts.active.remove(&key);
        if alert.state != AlertState::Resolved {
            alerts.active.insert(
                key,
                Arc::new(ActiveAlert {
                    alert: alert.clone(),
                    announced: Some((alert.state, alert.severity)),
                }),
            );
        }
        let number = alerts.last_transition() + 1;
        alerts.transitions.insert(
            number,
            Arc::new(AlertTransition {
                at: at(seconds),
                alert,
            }),
        );
    }

    fn next(&mut self, seconds: u64) -> Next {
        self.queue.next(
            &self.state,
            &self.state.receivers[&name("chat")],
            at(seconds),
            100,
        )
    }

    /// Delivers the next notification, commits the progress and returns the subjects of its alerts.
    fn deliver(&mut self, seconds: u64) -> Vec<String> {
        let Next::Send(notification) = self.next(seconds) else {
            panic!("no notification is due")
        };
        self.queue.finish(&notification);
        let receiver = self.state.receivers[&name("chat")].clone();
        let progress = self.queue.progress(&self.state, &receiver, at(seconds));
        self.apply(ReceiverChange::Progress {
            name: name("chat"),
            revision: receiver.revision,
            progress,
            result: None,
        });
        notification
            .alerts()
            .map(|alert| alert.subject.clone())
            .collect()
    }
}

fn notification(alerts: impl IntoIterator<Item = Alert>) -> Notification {
    Notification {
        alerts: alerts.into_iter().map(|alert| (1, alert)).collect(),
        missed: false,
    }
}

#[test]
fn routes_match_by_project_environment_and_severity() {
    let route = ReceiverRoute {
        projects: vec![name("shop")],
        environments: vec![name("prod")],
        min_severity: Severity::Critical,
    };
    let matches = |subject: &str| route.matches(&alert(subject, ""));
    assert_eq!(
        ["shop/prod/web", "shop/test/web", "blog/prod/web", "node/a"].map(matches),
        [true, false, false, false]
    );
    assert!(route.matches(&Alert {
        project: Some(name("shop")),
        ..alert("repository/shop", "")
    }));
    assert!(!route.matches(&Alert {
        severity: Severity::Warning,
        ..alert("shop/prod/web", "")
    }));
    assert!(ReceiverRoute::default().matches(&alert("node/a", "")));
}

#[test]
fn each_group_waits_and_becomes_one_notification() {
    let mut fixture = Fixture::with(ReceiverKind::Slack);
    fixture.log(0, alert("node/a", "node/a"));
    fixture.log(20, alert("blog/prod/web", "blog/prod/web"));
    fixture.log(25, alert("shop/prod/web", "node/a"));
    assert_eq!(fixture.next(25), Next::Wait(Span::secs(5)));
    assert_eq!(fixture.deliver(30), ["node/a", "shop/prod/web"]);
    assert_eq!(fixture.next(30), Next::Wait(Span::secs(20)));
    assert_eq!(fixture.deliver(50), ["blog/prod/web"]);
    assert_eq!(fixture.next(99), Next::Idle);
    fixture.queue = Queue::default();
    assert_eq!(
        fixture.next(99),
        Next::Idle,
        "a new leader must not repeat committed deliveries"
    );
}

#[test]
fn backlog_survives_a_new_leader_and_a_corrected_url() {
    let mut fixture = Fixture::with(ReceiverKind::Slack);
    fixture.log(0, alert("node/a", "node/a"));
    fixture.log(1, alert("node/b", "node/b"));
    fixture.log(
        2,
        Alert {
            state: AlertState::Resolved,
            ..alert("node/b", "node/b")
        },
    );
    assert_eq!(fixture.deliver(40), ["node/a"]);
    fixture.set(settings(ReceiverKind::Slack));
    let Next::Send(sent) = fixture.next(40) else {
        panic!("the backlog was lost")
    };
    assert_eq!(text::title(&sent), "[RESOLVED] node-down on node/b");
}

#[test]
fn new_receiver_hears_of_firing_alerts_once() {
    let mut fixture = Fixture::default();
    for subject in ["node/a", "node/b", "node/c"] {
        fixture.log(0, alert(subject, subject));
    }
    fixture.log(
        0,
        Alert {
            state: AlertState::Resolved,
            ..alert("node/c", "node/c")
        },
    );
    fixture.set(settings(ReceiverKind::Slack));
    assert_eq!(
        [fixture.deliver(1), fixture.deliver(1)],
        [["node/a"], ["node/b"]]
    );
    assert_eq!(fixture.next(99), Next::Idle);
    fixture.queue = Queue::default();
    assert_eq!(fixture.next(99), Next::Idle);
}

#[test]
fn firing_alert_is_delivered_although_its_transition_expired() {
    let mut fixture = Fixture::with(ReceiverKind::Slack);
    fixture.log(0, alert("node/a", "node/a"));
    fixture.deliver(30);
    assert_eq!(fixture.next(30), Next::Idle);
    fixture.log(31, alert("node/b", "nodes"));
    fixture.log(32, alert("node/c", "nodes"));
    for expired in [1, 2] {
        Arc::make_mut(&mut fixture.state.alerts)
            .transitions
            .remove(&expired);
    }
    assert!(matches!(
        fixture.next(99),
        Next::Send(Notification { missed: true, .. })
    ));
    assert_eq!(
        [fixture.deliver(99), fixture.deliver(99)].concat(),
        ["node/a", "node/b", "node/c"]
    );
    assert_eq!(fixture.next(99), Next::Idle);
}

#[test]
fn many_groups_become_one_notification_and_alertmanager_does_not_wait() {
    for (kind, groups, seconds) in [
        (ReceiverKind::Slack, SEPARATE_GROUPS_MAX + 1, 30),
        (ReceiverKind::Alertmanager, 2, 0),
    ] {
        let mut fixture = Fixture::with(kind);
        for n in 0..groups {
            fixture.log(0, alert(&format!("node/n{n}"), &format!("node/n{n}")));
        }
        assert_eq!(fixture.deliver(seconds).len(), groups, "{kind}");
    }
}

#[test]
fn chat_message_leads_with_the_cause() {
    let sent = notification([alert("shop/prod/web", "node/a"), alert("node/a", "node/a")]);
    let expected = "[CRITICAL] node-down on node/a and 1 more alert
- [critical] node-down on node/a: it is down
- [critical] unavailable on shop/prod/web: it is down
Next step: Check node/a.
https://console.example/alerts/node/a";
    assert_eq!(text::slack(&sent, CONSOLE), expected);
    assert!(text::mail(&sent, CONSOLE).ends_with(
        "Next step: Check shop/prod/web.\nhttps://console.example/alerts/shop/prod/web\n"
    ));
}

#[test]
fn chat_messages_stay_within_their_limits_and_keep_the_link() {
    for filler in [String::new(), "é".repeat(5000), "<@&".repeat(5000)] {
        let long = Alert {
            summary: filler.clone(),
            next_step: filler,
            ..alert("node/a", "node/a")
        };
        let sent = Notification {
            missed: true,
            ..notification(vec![long; 1000])
        };
        for (message, max) in [
            (text::slack(&sent, CONSOLE), text::SLACK_MAX),
            (text::discord(&sent, CONSOLE), text::DISCORD_MAX),
        ] {
            assert!(message.len() <= max, "{} bytes", message.len());
            let omitted = format!(
                "\n- and {} more\n",
                1000 - message.matches("\n- [critical]").count()
            );
            assert!(
                message.contains(&omitted)
                    && message.ends_with("\nhttps://console.example/alerts/node/a"),
                "{message}"
            );
        }
    }
}

#[test]
fn user_text_cannot_add_mentions_or_headers() {
    let hostile = "<!channel> <@U1> <users/all> @all x@everyone\r\nBcc: other@example.com";
    let sent = notification([Alert {
        subject: hostile.into(),
        summary: hostile.into(),
        next_step: hostile.into(),
        ..alert("node/a", "")
    }]);
    for message in [text::slack(&sent, CONSOLE), text::discord(&sent, CONSOLE)] {
        for forbidden in ["<!", "<@", "<users", "@all", "@everyone", "\nBcc"] {
            assert!(!message.contains(forbidden), "{forbidden:?} in {message}");
        }
        assert!(message.contains("other@example.com"));
    }
    assert!(!text::title(&sent).contains(['\r', '\n']));
}

#[test]
fn console_url_prefers_the_override_to_the_api_domain() {
    let mut state = State::default();
    let mut settings = settings(ReceiverKind::Slack);
    Arc::make_mut(&mut state.ingress).settings.api_domain = Some("optimus.localhost".into());
    assert_eq!(
        console_url(&state, &settings, 1),
        "http://optimus.localhost"
    );
    settings.console_url = Some(format!("{CONSOLE}/"));
    assert_eq!(console_url(&state, &settings, 1), CONSOLE);
}

#[test]
fn alert_that_resolves_within_the_group_wait_says_that_it_fired() {
    for was_notified in [false, true] {
        let mut fixture = Fixture::with(ReceiverKind::Slack);
        let firing = alert("shop/prod/web", "web");
        fixture.log(0, firing.clone());
        if was_notified {
            fixture.deliver(60);
        }
        fixture.log(
            61,
            Alert {
                state: AlertState::Resolved,
                ..firing
            },
        );
        let Next::Send(sent) = fixture.next(200) else {
            panic!("no notification is due")
        };
        assert_eq!(
            sent.alerts[0].1.summary.starts_with("fired at"),
            !was_notified
        );
    }
}

fn evaluate(fixture: &mut Fixture, step: impl FnOnce(AlertKey) -> AlertStep) {
    let key = AlertKey {
        subject: AlertSubject::Cluster,
        rule: name("node-down"),
    };
    let command = Command::Alerts(AlertChange::Evaluated {
        after: fixture.state.alerts.evaluations,
        steps: vec![step(key)],
    });
    fixture.state.apply(
        fixture.state.index + 1,
        Proposal {
            at: at(0),
            request: None,
            command,
        },
    );
}

#[test]
fn notified_alert_resolves_after_it_leaves_the_route() {
    type Change = fn(&mut Fixture);
    let lower: Change = |fixture| {
        let lowered = Alert {
            severity: Severity::Info,
            ..alert("node/a", "")
        };
        evaluate(fixture, |key| AlertStep::Set(key, Box::new(lowered)));
    };
    let reroute: Change = |fixture| {
        let mut narrowed = settings(ReceiverKind::Webhook);
        narrowed.route.projects = vec![name("shop")];
        fixture.set(narrowed);
    };
    let resolve: Change = |fixture| evaluate(fixture, AlertStep::End);
    for changes in [
        vec![lower, resolve],
        vec![reroute, reroute, resolve],
        vec![resolve, reroute],
        vec![lower, resolve, reroute],
    ] {
        let mut fixture = Fixture::with(ReceiverKind::Webhook);
        let cluster = Cluster {
            id: optimus_common::ClusterId(uuid::Uuid::nil()),
            created_at: at(0),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
            version: Feature::DeploymentAlerts.level(),
            authorities: Default::default(),
            recovery_hold: None,
        };
        fixture.state.cluster = Some(cluster);
        evaluate(&mut fixture, |key| {
            AlertStep::Set(key, Box::new(alert("node/a", "")))
        });
        assert_eq!(fixture.deliver(30), ["node/a"]);
        for change in changes {
            change(&mut fixture);
        }
        // A new leader has only the replicated state.
        fixture.queue = Queue::default();
        let Next::Send(sent) = fixture.next(60) else {
            panic!("the resolution was lost")
        };
        assert_eq!(sent.alerts[0].1.state, AlertState::Resolved);
        assert_eq!(fixture.deliver(60), ["node/a"]);

        // An alert that was never on the route stays filtered.
        lower(&mut fixture);
        resolve(&mut fixture);
        assert_eq!(fixture.next(99), Next::Idle);
    }
}
