//! Alerts on log searches, and the notice about new errors.

use optimus_api_types::problems::Problem;
use optimus_common::alert::AlertRuleSpec;
use optimus_common::gauge::Finite;
use optimus_common::model::alerts::AlertScope;
use optimus_common::workload_text;
use optimus_core::observation::NewError;
use optimus_insight::alerts::{PROJECT_SEARCHES_MAX, log_searches, rule_error, search_limit_error};
use optimus_insight::diagnosis::{Case, diagnose};
use optimus_insight::problems::Health;

use super::alerts::{Monitor, NONE, active, running, set_rule};
use super::*;

fn web(world: &World) -> WorkloadKey {
    world.state.workloads.keys().next().unwrap().clone()
}

fn search_rule(query: &str) -> AlertRuleSpec {
    AlertRuleSpec {
        search: Some(query.to_owned()),
        above: Some(Finite::new(5.0)),
        ..Default::default()
    }
}

/// Makes every search of the rules match `count` lines.
fn count_lines(world: &World, monitor: &mut Monitor, count: u64) {
    let searches = log_searches(&world.state).into_iter();
    monitor.logs.matches = searches.map(|search| (search, count)).collect();
}

/// Returns a cluster in which the rule `leak` fires, with 4242 matching lines.
fn firing() -> (World, Monitor) {
    let (mut world, mut monitor) = running(1);
    set_rule(
        &mut world,
        AlertScope::WORKLOADS,
        "leak",
        search_rule("ana's"),
    );
    count_lines(&world, &mut monitor, 5);
    monitor.assert_quiet(&mut world, 120);
    count_lines(&world, &mut monitor, 4242);
    assert_eq!(monitor.watch(&mut world, 10), ["firing leak shop/dev/web"]);
    (world, monitor)
}

#[test]
fn search_alert_fires_above_its_threshold_and_resolves() {
    let (mut world, mut monitor) = firing();
    monitor.assert_quiet(&mut world, 120);
    count_lines(&world, &mut monitor, 5);
    assert_eq!(
        monitor.watch(&mut world, 10),
        ["resolved leak shop/dev/web"]
    );
}

#[test]
fn missing_count_neither_fires_nor_resolves() {
    let (mut world, mut monitor) = firing();
    monitor.logs.matches.clear();
    assert_eq!(monitor.watch(&mut world, 50), NONE);
    assert_eq!(
        monitor.watch(&mut world, 600),
        ["no_data leak shop/dev/web"]
    );
    set_rule(&mut world, AlertScope::WORKLOADS, "other", search_rule("x"));
    assert_eq!(
        monitor.watch(&mut world, 600),
        ["no_data other shop/dev/web"]
    );
}

#[test]
fn query_and_count_are_shown_only_on_request() {
    let (world, monitor) = firing();
    let health = Health::new(&world.state, Some(&monitor.latest), world.now);
    let key = world.state.alerts.active.keys().next().unwrap();
    let stored = active(&world, "leak");
    let current = health.current_alert(key, &stored);
    assert_eq!(stored.summary, "more than 5 matching log lines in 5m");
    assert_eq!(current, stored);
    assert!(!stored.next_step.contains("ana"), "{stored:?}");

    let revealed = health.reveal_search(key, current);
    assert!(revealed.summary.ends_with("(now 4242)"), "{revealed:?}");
    assert_eq!(
        revealed.next_step,
        r"optimus logs shop/dev/web --since 5m --search='ana'\''s'"
    );
}

#[test]
fn searches_follow_rule_precedence_and_are_shared() {
    let (mut world, _) = running(1);
    let scope = AlertScope::of_workload(&web(&world));
    set_rule(&mut world, AlertScope::WORKLOADS, "a", search_rule("broad"));
    set_rule(&mut world, scope.clone(), "a", search_rule("narrow"));
    set_rule(&mut world, scope.clone(), "b", search_rule("narrow"));
    let disabled = AlertRuleSpec {
        disabled: true,
        ..search_rule("off")
    };
    set_rule(&mut world, scope, "c", disabled);
    let searches = log_searches(&world.state).into_iter();
    assert_eq!(
        searches.map(|search| search.query).collect::<Vec<_>>(),
        ["narrow"]
    );
    assert_eq!(
        rule_error(&AlertScope::NODES, &search_rule("x")).unwrap(),
        "`search` applies to workloads, not to nodes"
    );
}

#[test]
fn search_over_the_limit_is_refused_or_reported() {
    let (mut world, mut monitor) = running(1);
    for number in 0..PROJECT_SEARCHES_MAX {
        let rule = format!("r{number}");
        set_rule(&mut world, AlertScope::WORKLOADS, &rule, search_rule(&rule));
    }
    let scope = AlertScope::of_workload(&web(&world));
    let error = |rule: &str| {
        search_limit_error(
            &world.state,
            &scope,
            &rule.parse().unwrap(),
            &search_rule("z"),
        )
    };
    assert!(error("extra").is_some());
    assert_eq!(error("r0"), None);

    set_rule(&mut world, scope, "extra", search_rule("z"));
    count_lines(&world, &mut monitor, 0);
    assert_eq!(monitor.logs.matches.len(), PROJECT_SEARCHES_MAX);
    assert_eq!(
        monitor.watch(&mut world, 120),
        ["no_data extra shop/dev/web"]
    );
    assert!(
        active(&world, "extra")
            .summary
            .contains("at most 50 log searches")
    );
}

fn log_new_error(world: &World, monitor: &mut Monitor, release: u64) {
    let error = NewError {
        id: "0123abcd".to_owned(),
        release,
        summary: "KeyError: hunter2".into(),
        count: 3,
        first_at: world.now,
        last_at: world.now,
    };
    monitor.logs.new_errors.insert(web(world), vec![error]);
}

fn new_error_notice(world: &World, monitor: &Monitor) -> Option<Problem> {
    let health = Health::new(&world.state, Some(&monitor.latest), world.now);
    let list = optimus_insight::view::problems(&health, &Default::default(), 100, |_| true);
    assert_eq!(list.problems, []);
    list.notices
        .into_iter()
        .find(|notice| notice.code == "new_error")
}

#[test]
fn new_error_is_a_notice_that_stores_nothing() {
    let (mut world, mut monitor) = running(1);
    log_new_error(&world, &mut monitor, 1);
    monitor.assert_quiet(&mut world, 600);
    let mut notice = new_error_notice(&world, &monitor).unwrap();
    assert_eq!(
        notice.summary,
        "release 1 logs an error that earlier releases did not"
    );
    assert_eq!(notice.next_step, "optimus errors shop/dev/web");
    assert!(notice.evidence[0].ends_with("KeyError: hunter2"));
    workload_text::hide(&mut notice.evidence[0]);
    assert!(!format!("{notice:?}").contains("hunter2"));

    log_new_error(&world, &mut monitor, 2);
    monitor.watch(&mut world, 10);
    assert_eq!(new_error_notice(&world, &monitor), None);
}

#[test]
fn new_error_is_evidence_but_no_finding() {
    let (mut world, mut monitor) = running(1);
    log_new_error(&world, &mut monitor, 1);
    let diagnosis_of = |world: &World, monitor: &Monitor| {
        let case = Case::new(
            &world.state,
            Some(&monitor.latest),
            &web(world),
            &|_| false,
            world.now,
        );
        diagnose(&case.unwrap())
    };
    monitor.watch(&mut world, 10);
    let healthy = diagnosis_of(&world, &monitor);
    assert_eq!(healthy.findings, []);
    assert!(healthy.notices[0].contains("optimus errors shop/dev/web"));

    set_rule(&mut world, AlertScope::WORKLOADS, "leak", search_rule("x"));
    count_lines(&world, &mut monitor, 6);
    monitor.watch(&mut world, 10);
    let failing = diagnosis_of(&world, &monitor);
    let findings = format!("{:?}", failing.findings);
    assert!(
        findings.contains("logs an error that earlier releases did not"),
        "{findings}"
    );
    assert!(!findings.contains("hunter2"));
    assert_eq!(failing.log_lines, ["KeyError: hunter2"]);
}
