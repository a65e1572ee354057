//! The 30-day history of workloads and nodes.

use optimus_api_types::history::{GaugeHistory, GaugeList};
use optimus_common::Span;
use optimus_common::gauge::{Gauge, Gauges};
use optimus_core::observation::Observation;

use crate::support::{NODE, key, start};

const WEB: &str = "/v1/projects/shop/envs/prod/workloads/web/history";
const NODE_HISTORY: &str = "/v1/nodes/host-1/history";

#[tokio::test]
async fn history_covers_thirty_days_with_gaps_as_nulls() {
    let server = start().await;
    server.deploy(&["web"]).await;
    let now = server.store.env.clock.now();
    for (days_ago, cpu) in [(29, 100.0), (29, 300.0), (0, 50.0)] {
        let gauges = Gauges::default().with(Gauge::Cpu, cpu);
        let nodes = [(NODE, gauges)].into();
        let workloads = [(key("web"), gauges)].into();
        server.telemetry.record(Observation {
            at: now - Span::secs(days_ago * 86_400),
            nodes,
            workloads,
            ..Observation::default()
        });
    }
    for path in [WEB, NODE_HISTORY] {
        let history: GaugeHistory = serde_json::from_value(
            server
                .get(&format!("{path}?from=30d&metrics=memory,cpu"))
                .await
                .json(),
        )
        .unwrap();
        let [memory, cpu] = &history.series[..] else {
            panic!("expected two series")
        };
        assert_eq!(
            (history.step, cpu.mean.len(), history.to.since(history.from)),
            (Span::secs(3600), 721, Span::secs(721 * 3600))
        );
        assert_eq!(
            (memory.metric, memory.mean.iter().flatten().count()),
            (Gauge::Memory, 0)
        );
        assert_eq!(
            cpu.mean.iter().flatten().copied().collect::<Vec<_>>(),
            [200.0, 50.0]
        );
        let index = (now - Span::secs(29 * 86_400)).since(history.from).0 / history.step.0;
        assert_eq!(cpu.max[index as usize], Some(300.0));
    }
    for (query, step) in [
        ("", "5m"),
        ("?from=6h", "1m"),
        ("?from=7d&to=6d", "1h"),
        ("?from=7d&step=1d", "1d"),
    ] {
        assert_eq!(
            server.get(&format!("{WEB}{query}")).await.json()["step"],
            step,
            "{query}"
        );
    }
}

#[tokio::test]
async fn default_series_are_the_listed_gauges() {
    let server = start().await;
    let list: GaugeList = serde_json::from_value(server.get("/v1/gauges").await.json()).unwrap();
    assert!(
        list.items
            .iter()
            .all(|item| item.description.ends_with('.'))
    );
    let history: GaugeHistory =
        serde_json::from_value(server.get(NODE_HISTORY).await.json()).unwrap();
    let listed: Vec<_> = list
        .items
        .iter()
        .filter(|item| item.nodes)
        .map(|item| (item.metric, item.unit))
        .collect();
    assert!(!listed.is_empty());
    assert_eq!(
        history
            .series
            .iter()
            .map(|series| (series.metric, series.unit))
            .collect::<Vec<_>>(),
        listed
    );
}

#[tokio::test]
async fn invalid_history_query_names_the_problem() {
    let server = start().await;
    for (query, reason) in [
        ("metrics=cpux", "unknown metric `cpux`"),
        ("metrics=request_rate", "is not recorded for nodes"),
        ("metrics=cpu,cpu", "more than once"),
        ("from=31d", "history is kept for 30d"),
        ("from=1h&to=2h", "must be before"),
        ("step=90s", "not a whole number of minutes"),
        ("step=0s", "not a whole number of minutes"),
        ("from=30d&step=5m", "8640 points exceed the limit"),
    ] {
        let problem = server
            .get(&format!("{NODE_HISTORY}?{query}"))
            .await
            .assert_problem(400, "OPT-1101");
        assert!(
            problem["detail"].as_str().unwrap().contains(reason),
            "{query}: {problem}"
        );
    }
    server.get(WEB).await.assert_problem(404, "OPT-1104");
}
