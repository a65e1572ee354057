#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use optimus_common::protocol::{AllocStatus, NodeFingerprint, Phase, VolumeUsage};
use optimus_common::routing::RequestCounts;
use optimus_common::{Bytes, Millicores, Name, ResourceStats, WorkloadKey};
use serde_json::{Value, json};
use uuid::Uuid;

use super::*;
use crate::telemetry::requests::WORKLOADS_MAX;
use crate::telemetry::usage::UsageSample;

const NODE: NodeId = NodeId(Uuid::from_u128(1));
const MIB: u64 = 1 << 20;

fn row<T: serde::de::DeserializeOwned>(fields: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(fields).unwrap())
}

fn key(workload: &str) -> WorkloadKey {
    let name = |text: &str| Name::new(text).unwrap();
    WorkloadKey {
        project: name("shop"),
        environment: name("prod"),
        workload: name(workload),
    }
}

fn replica(index: u32) -> AllocId {
    AllocId(Uuid::from_u128(100 + u128::from(index)))
}

/// Returns a node with two replicas of `web`, of which the first is ready, and `idle`, which has none. Both have a domain.
fn state() -> State {
    let mut state = State::default();
    let at = Timestamp(0);
    let facts = NodeFingerprint {
        cpu: Millicores(4000),
        memory: Bytes(1000 * MIB),
        ..NodeFingerprint::default()
    };
    let node = json!({ "id": NODE, "facts": facts, "joined_at": at, "up": true, "changed_at": at, "certificate_expires_at": at,
        "key_fingerprint": [] });
    state.nodes.insert(NODE, row(node));
    for name in ["web", "idle"] {
        let spec = json!({
            "kind": "service", "driver": "process", "run": { "argv": ["serve"] }, "env": {}, "ports": [{ "name": "http" }],
            "network": { "domains": [{ "host": format!("{name}.example") }] },
            "resources": { "cpu": 0.5, "memory_request": 50 * MIB, "memory_limit": 100 * MIB, "pids": 100 },
            "health": {}, "restart": { "delay": "1s", "delay_max": "1m", "reset_after": "10m" },
            "stop": { "signal": "TERM", "grace": "10s" },
            "update": { "strategy": "rolling", "parallel": 1, "deadline": "5m", "min_ready": "1s" },
            "logs": { "size": 10 * MIB }, "secrets": [], "labels": {}
        });
        state.releases.insert(
            (key(name), 1),
            row(json!({ "key": key(name), "number": 1, "spec": spec, "created_at": at })),
        );
        let workload = json!({ "key": key(name), "release": 1, "newest": 1, "copies": 2, "stopped": false, "removing": false,
            "created_at": at, "updated_at": at, "revision": 1 });
        state.workloads.insert(key(name), row(workload));
    }
    for index in 0..2_u32 {
        let used = Bytes(u64::from(index + 1) * 40 * MIB);
        let volumes = vec![VolumeUsage {
            name: Name::new("data").unwrap(),
            used,
            size: Some(Bytes(100 * MIB)),
            enforced: true,
        }];
        let status = AllocStatus {
            phase: Phase::Running,
            ready: index == 0,
            volumes,
            ..AllocStatus::unknown(replica(index))
        };
        let alloc = json!({ "id": replica(index), "node": NODE, "index": index, "release": 1, "key": key("web"), "ports": [],
            "run": true, "created_at": at, "status": status });
        state.allocs.insert(replica(index), row(alloc));
    }
    state.reindex();
    state
}

/// Returns the readings after `seconds` in which the replicas used 100 and 400 millicores, and the second was throttled.
fn readings(seconds: u64) -> Readings {
    let sample = |millicores: u64, throttled_percent: u64, mib: u64| {
        let cpu_usec = Some(seconds * millicores * 1000);
        let throttled_usec = Some(seconds * throttled_percent * 10_000);
        let stats = ResourceStats {
            cpu_usec,
            throttled_usec,
            memory: Some(mib * MIB),
            pids: Some(mib),
            ..ResourceStats::default()
        };
        UsageSample { stats, cpu: None }
    };
    let stats = ResourceStats {
        throttled_usec: None,
        disk: Some(30),
        disk_free: Some(10),
        ..sample(1000, 0, 500).stats
    };
    let allocs = BTreeMap::from([
        (replica(0), sample(100, 0, 90)),
        (replica(1), sample(400, 250, 10)),
    ]);
    let at = Timestamp(seconds * 1000);
    let monotonic = Duration::from_secs(seconds);
    let usage = NodeUsage {
        at,
        received_at: monotonic,
        host: UsageSample { stats, cpu: None },
        allocs,
    };
    Readings {
        at,
        monotonic,
        usages: BTreeMap::from([(NODE, usage)]),
        ..Readings::default()
    }
}

/// Returns a server's counters with requests to `web` that each took 100 ms.
fn counters(server: u64, started_at: u64, successes: u32, errors: u32) -> RequestCounters {
    let mut counts = RequestCounts::default();
    (0..successes + errors).for_each(|n| {
        counts.record(
            if n < errors { 503 } else { 200 },
            Duration::from_millis(100),
        )
    });
    RequestCounters {
        server,
        started_at: Timestamp(started_at),
        workloads: BTreeMap::from([(key("web"), counts)]),
    }
}

fn describe(gauges: &Gauges) -> String {
    gauges
        .iter()
        .map(|(gauge, value)| format!("{gauge}={}", gauge.format(value)))
        .collect::<Vec<_>>()
        .join(", ")
}

#[test]
fn counters_become_gauges_of_nodes_replicas_and_workloads() {
    let state = state();
    let mut observer = Observer::default();
    let first = observer.observe(&state, readings(10));
    assert_eq!(
        first.workloads[&key("web")].get(Gauge::Cpu),
        None,
        "a rate needs two readings"
    );
    let second = observer.observe(&state, readings(20));
    assert_eq!(
        describe(&second.nodes[&NODE]),
        "cpu=1000 millicores, cpu_percent=25%, memory=500 MiB, memory_percent=50%, disk_percent=75%, pids=500, reserved_percent=25%"
    );
    assert_eq!(
        describe(&second.workloads[&key("web")]),
        "cpu=500 millicores, cpu_percent=50%, replica_cpu=400 millicores, throttled_percent=100%, memory=100 MiB, memory_percent=90%, \
         replica_memory=90 MiB, ready_replicas=1, disk_percent=80%, pids=90"
    );
    assert_eq!(
        describe(&second.replicas[&replica(0)]),
        "cpu=100 millicores, cpu_percent=20%, replica_cpu=100 millicores, throttled_percent=0%, memory=90 MiB, memory_percent=90%, \
         replica_memory=90 MiB, ready_replicas=1, disk_percent=40%, pids=90"
    );
    assert_eq!(
        describe(&second.workloads[&key("idle")]),
        "ready_replicas=0"
    );
}

#[test]
fn late_report_keeps_its_rates_and_a_silent_node_has_none() {
    let state = state();
    let mut observer = Observer::default();
    observer.observe(&state, readings(10));
    let measured = observer.observe(&state, readings(20));
    assert_eq!(observer.observe(&state, readings(20)), measured);
    let restarted = observer.observe(
        &state,
        Readings {
            usages: readings(5).usages,
            ..readings(30)
        },
    );
    assert_eq!(
        restarted.workloads[&key("web")].get(Gauge::Cpu),
        None,
        "counters that went back have no rate"
    );
    let silent = observer.observe(&state, Readings::default());
    assert!(silent.nodes.is_empty() && silent.replicas.is_empty());
    assert_eq!(describe(&silent.workloads[&key("web")]), "ready_replicas=1");
}

#[test]
fn requests_are_summed_over_servers_and_across_restarts() {
    let mut state = state();
    let mut observer = Observer::default();
    state.allocs.clear();
    state.reindex();
    let mut observe = |seconds: u64, requests: Vec<RequestCounters>| {
        let observation = observer.observe(
            &state,
            Readings {
                requests,
                ..readings(seconds)
            },
        );
        ["web", "idle"].map(|name| describe(&observation.workloads[&key(name)]))
    };
    let unknown = "ready_replicas=0";
    let none = "ready_replicas=0, request_rate=0/s, concurrency=0";
    assert_eq!(
        observe(10, vec![counters(1, 0, 500, 0), counters(2, 0, 900, 0)]),
        [unknown, unknown]
    );
    assert_eq!(
        observe(20, vec![counters(1, 0, 550, 0), counters(2, 15, 40, 10)]),
        [
            "ready_replicas=0, request_rate=10/s, error_percent=10%, latency_p95=125 ms, concurrency=1",
            none
        ]
    );
    assert_eq!(observe(30, vec![counters(1, 0, 550, 0)]), [none, none]);

    let mut full = counters(1, 0, 550, 0);
    full.workloads
        .extend((1..WORKLOADS_MAX).map(|n| (key(&format!("w{n}")), RequestCounts::default())));
    assert_eq!(
        observe(40, vec![full]),
        [none, unknown],
        "requests that were not counted must not look like no requests"
    );
}
