#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use optimus_common::protocol::NodeFingerprint;
use optimus_common::{AllocId, Timestamp};
use optimus_core::state::{Alloc, Node};
use uuid::Uuid;

use super::*;
use crate::telemetry::usage::UsageSample;

/// Builds a row from the fields that matter to the test. The others take their serde defaults.
fn row<T: serde::de::DeserializeOwned>(fields: serde_json::Value) -> Arc<T> {
    Arc::new(serde_json::from_value(fields).unwrap())
}

fn node(n: u128, name: &str) -> (NodeId, Arc<Node>) {
    let id = NodeId(Uuid::from_u128(n));
    let facts = NodeFingerprint {
        name: name.into(),
        ..NodeFingerprint::default()
    };
    let at = Timestamp(0);
    let fields = serde_json::json!({ "id": id, "facts": facts, "joined_at": at, "up": true, "changed_at": at,
        "certificate_expires_at": at, "key_fingerprint": [] });
    (id, row(fields))
}

fn usage(received_secs: u64, replicas: u128) -> NodeUsage {
    let measured = |resource_stats| UsageSample {
        stats: resource_stats,
        cpu: None,
    };
    let host = measured(ResourceStats {
        cpu_usec: Some(1_500_000),
        memory: Some(4096),
        ..ResourceStats::default()
    });
    let allocs = (0..replicas)
        .map(|n| {
            (
                AllocId(Uuid::from_u128(100 + n)),
                measured(ResourceStats {
                    pids: Some(2),
                    ..ResourceStats::default()
                }),
            )
        })
        .collect();
    NodeUsage {
        at: Timestamp(7000),
        received_at: Duration::from_secs(received_secs),
        host,
        allocs,
    }
}

fn state() -> State {
    let mut state = State::default();
    state.nodes = [node(1, "db-1"), node(2, "web \"2\""), node(3, "new")]
        .into_iter()
        .collect();
    let alloc: Arc<Alloc> = row(
        serde_json::json!({ "id": Uuid::from_u128(100), "node": Uuid::from_u128(1), "index": 4, "release": 1,
        "key": { "project": "shop", "environment": "prod", "workload": "web" },
        "ports": [], "run": true, "created_at": Timestamp(0) }),
    );
    state.allocs.insert(alloc.id, alloc);
    state
}

/// Renders for a principal that may read everything, in a cluster without application metrics.
pub(super) fn render_all(
    state: &State,
    usages: &[(NodeId, NodeUsage)],
    requests: &[RequestCounters],
    now: Duration,
    selectors: &[Selector],
) -> Result<String, TooManySeries> {
    render(
        state,
        usages,
        requests,
        ApplicationMetrics::default(),
        now,
        &Query {
            selectors,
            can_see_nodes: true,
            can_see: &|_| true,
        },
    )
}

fn selectors(texts: &[&str]) -> Vec<Selector> {
    texts.iter().map(|t| Selector::parse(t).unwrap()).collect()
}

#[test]
fn series_have_labels_and_timestamps_and_stale_ones_are_omitted() {
    let usages = [
        (NodeId(Uuid::from_u128(1)), usage(95, 2)),
        (NodeId(Uuid::from_u128(2)), usage(10, 0)),
    ];
    let requested = selectors(&[
        r#"{__name__=~"optimus_node_(measured|cpu.*)"}"#,
        "optimus_allocation_pids",
    ]);
    let text = render_all(&state(), &usages, &[], Duration::from_secs(100), &requested).unwrap();
    insta::assert_snapshot!(text, @r##"
    # HELP optimus_node_measured Whether recent metrics are available for the node.
    # TYPE optimus_node_measured gauge
    optimus_node_measured{node="db-1"} 1
    optimus_node_measured{node="web \"2\""} 0
    optimus_node_measured{node="new"} 0
    # HELP optimus_node_cpu_seconds_total CPU time used.
    # TYPE optimus_node_cpu_seconds_total counter
    optimus_node_cpu_seconds_total{node="db-1"} 1.5 7000
    # HELP optimus_allocation_pids Processes and threads.
    # TYPE optimus_allocation_pids gauge
    optimus_allocation_pids{node="db-1",project="shop",environment="prod",workload="web",allocation="web-4"} 2 7000
    "##);
    let of_shop = render_all(
        &state(),
        &usages,
        &[],
        Duration::from_secs(100),
        &selectors(&[r#"{project="shop"}"#]),
    )
    .unwrap();
    assert_eq!(of_shop.lines().filter(|l| !l.starts_with('#')).count(), 1);
}

#[test]
fn too_many_series_are_refused() {
    let mut state = state();
    let alloc = state.allocs.values().next().unwrap().clone();
    let many = SERIES_MAX as u128 + 1;
    state.allocs = (0..many)
        .map(|n| (AllocId(Uuid::from_u128(100 + n)), alloc.clone()))
        .collect();
    let usages = [(NodeId(Uuid::from_u128(1)), usage(100, many))];
    assert_eq!(
        render_all(
            &state,
            &usages,
            &[],
            Duration::from_secs(100),
            &selectors(&[r#"{project="shop"}"#])
        ),
        Err(TooManySeries)
    );
}

#[test]
fn series_of_hidden_workloads_and_nodes_are_omitted() {
    let state = state();
    let usages = [(NodeId(Uuid::from_u128(1)), usage(100, 1))];
    let workloads = state
        .allocs
        .values()
        .map(|alloc| (alloc.key.clone(), Default::default()))
        .collect();
    let requests = [RequestCounters {
        server: 1,
        started_at: Timestamp(0),
        workloads,
    }];
    let selectors = selectors(&[r#"{__name__=~".+"}"#]);
    let render_for = |project: &str| {
        let query = Query {
            selectors: &selectors,
            can_see_nodes: false,
            can_see: &|key| key.project.as_str() == project,
        };
        render(
            &state,
            &usages,
            &requests,
            ApplicationMetrics::default(),
            Duration::from_secs(100),
            &query,
        )
        .unwrap()
    };
    assert_eq!(render_for("blog"), "");
    let text = render_for("shop");
    assert!(
        text.contains("optimus_allocation_pids{")
            && text.contains("optimus_ingress_")
            && !text.contains("optimus_node_"),
        "{text}"
    );
}
