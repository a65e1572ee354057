//! Requests that queue at a service are reported as traffic, with a step against their source.

use optimus_api_types::problems::Problem;
use optimus_common::gauge::Gauge;
use optimus_common::workload_text::hide;
use optimus_core::observation::{RecentTraffic, TopSource};

use super::alert_recovery::entries;
use super::alerts::running_site;
use super::*;

const BROWSER: &str = "Mozilla/5.0 (X11; Linux x86_64) Chrome/140.0";

/// Returns the overload of a site whose top client and top agent send these shares of 100 requests.
fn overload(client: u64, agent: &str, server_errors: u64) -> Option<Problem> {
    let (mut world, mut monitor) = running_site();
    let gauges = [
        (Gauge::Concurrency, 40.0),
        (Gauge::LatencyP95, 12_000.0),
        (Gauge::RequestRate, 3.0),
        (Gauge::ReadyReplicas, 1.0),
    ];
    gauges
        .into_iter()
        .for_each(|(gauge, value)| monitor.workload.set(gauge, value));
    let top = |name: &str, requests| TopSource {
        name: name.to_owned(),
        requests,
    };
    let traffic = RecentTraffic {
        requests: 100,
        server_errors,
        route: top("/search/:id", 90),
        client: top("203.0.113.7", client),
        agent: top(agent, 80),
    };
    monitor.logs.traffic.insert(key("web"), traffic);
    monitor.watch(&mut world, 10);
    (entries(&world, &monitor, "web").into_iter()).find(|problem| problem.code == "overloaded")
}

#[test]
fn next_step_blocks_a_dominant_client_or_crawler_but_never_a_browser() {
    let step = |client, agent| overload(client, agent, 0).unwrap().next_step;
    assert!(step(90, BROWSER).contains(r#"ingress.deny='["203.0.113.7"]'"#));
    let crawler = "Mozilla/5.0 AppleWebKit/537.36 (KHTML, like Gecko; compatible; GPTBot/1.2)";
    assert!(step(5, crawler).contains(r#"ingress.deny='["agent:GPTBot"]'"#));
    assert!(step(5, "evil'; rm -rf ~").contains(r#"'["agent:evil"]'"#));
    assert!(step(5, BROWSER).contains(r#"ingress.path_limits='{ "/search" = "30/m" }'"#));
    assert!(overload(5, BROWSER, 0).unwrap().is_notice());
    assert_eq!(overload(90, BROWSER, 60), None);
}

#[test]
fn sources_are_hidden_from_readers_without_the_logs_permission() {
    let problem = overload(90, BROWSER, 0).unwrap();
    assert!(
        problem.summary.contains("3.0 requests a second"),
        "{problem:?}"
    );
    assert_eq!(problem.evidence.len(), 3);
    for mut text in problem.evidence.into_iter().chain([problem.next_step]) {
        hide(&mut text);
        assert!(
            !["203.0", "/search", "Chrome"]
                .iter()
                .any(|secret| text.contains(secret)),
            "{text}"
        );
    }
}
