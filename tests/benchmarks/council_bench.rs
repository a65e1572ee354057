//! Measures the Council's round over a large cluster: `council_bench [WORKLOADS]`.
//!
//! Each workload (10,000 by default) has 14 days of hourly history on disk, and every tenth is oversized. The first round
//! records their recommendations, and the second must write nothing. A timer on the only async thread shows how long a
//! round keeps other tasks, such as scheduling, waiting.
#![allow(clippy::unwrap_used)]

#[path = "../support/doubles/memory_store.rs"]
mod memory_store;

use std::sync::Arc;
use std::time::{Duration, Instant};

use optimus_common::gauge::{Gauge, Gauges};
use optimus_common::join_token::Role;
use optimus_common::protocol::{AllocStatus, NodeFingerprint, Phase};
use optimus_common::spec::{ParseContext, parse_toml};
use optimus_common::{
    AllocId, Bytes, ClusterId, DeploymentId, Millicores, Name, NodeId, Span, TokenId, WorkloadKey,
};
use optimus_control_plane::agent_calls::NoAgents;
use optimus_control_plane::council::{all_subjects, run_round};
use optimus_control_plane::store::Store;
use optimus_control_plane::telemetry::Telemetry;
use optimus_core::observation::Observation;
use optimus_core::reconciler::{desired_allocs, reconcile};
use optimus_core::state::{Command, DeployItem, LEVEL, ServerFacts};
use optimus_host::env::HostEnv;

use crate::memory_store::memory_store;

const NODES: u32 = 200;
const HOURS: u64 = 14 * 24;
const TICK: Duration = Duration::from_millis(1);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let workloads = std::env::args()
        .nth(1)
        .map_or(10_000, |count| count.parse().unwrap());
    let store = memory_store(HostEnv::new());
    let dir = tempfile::tempdir().unwrap();
    create_cluster(&store).await;
    deploy(&store, workloads).await;
    let telemetry = Telemetry::open(dir.path());
    record_history(&store, &telemetry);
    for name in ["first round", "second round"] {
        let started = Instant::now();
        let mut delay = Duration::ZERO;
        let mut round = Box::pin(run_round(
            &store,
            &NoAgents,
            &telemetry,
            all_subjects(&store.state()),
        ));
        let (round, _) = loop {
            let before = Instant::now();
            let result = tokio::time::timeout(TICK, &mut round).await;
            delay = delay.max(before.elapsed().saturating_sub(TICK));
            if let Ok(result) = result {
                break result.unwrap();
            }
        };
        let subjects = round.subjects;
        let recorded = round.recorded;
        let elapsed = started.elapsed();
        println!(
            "{name}: {subjects} subjects in {elapsed:.2?}, {recorded} recommendations written, other tasks delayed by at most {delay:.1?}"
        );
    }
}

async fn create_cluster(store: &Store) {
    let token = TokenId(store.env.new_id());
    let expires_at = store.env.clock.now() + Span::secs(600);
    let server = ServerFacts {
        name: "s".into(),
        address: "h:1".into(),
        api: "h:2".into(),
        version: "1".into(),
        level: LEVEL,
    };
    let mut commands = vec![
        Command::CreateCluster {
            id: ClusterId(store.env.new_id()),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        },
        Command::AdmitServer {
            token: None,
            server,
            key_fingerprint: vec![1],
        },
        Command::RaiseVersion { to: LEVEL },
        Command::CreateToken {
            id: token,
            secret_hash: vec![],
            expires_at,
            uses: NODES,
            role: Role::Agent,
        },
    ];
    for n in 0..NODES {
        let node = NodeId(store.env.new_id());
        let name = format!("host-{n}");
        commands.push(Command::AdmitNode {
            token,
            node,
            name: name.clone(),
            key_fingerprint: vec![],
            certificate_expires_at: expires_at,
        });
        let cpu = Millicores(256_000);
        let memory = Bytes(1 << 40);
        let drivers = vec!["process".into()];
        commands.push(Command::NodeUp {
            node,
            facts: NodeFingerprint {
                name,
                cpu,
                memory,
                drivers,
                ..NodeFingerprint::default()
            },
        });
    }
    for command in commands {
        store.propose(command).await.unwrap();
    }
}

/// Deploys the workloads, and acts as the leader and the agents until every deployment has ended.
async fn deploy(store: &Store, workloads: u32) {
    let name = |text: &str| Name::new(text).unwrap();
    let context = ParseContext {
        default_project: Some(name("shop")),
        base_dir: "/srv".into(),
        environment: None,
    };
    let text = "name = \"web\"\nrun = \"x\"\ncpu = 0.25\nmemory = \"512M\"\n";
    let spec = Arc::new(
        parse_toml("optimus.toml", text, &context)
            .unwrap()
            .spec
            .workloads
            .into_values()
            .next()
            .unwrap(),
    );
    for n in 0..workloads {
        let key = WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name(&format!("w{n}")),
        };
        let item = DeployItem {
            key,
            spec: spec.clone(),
            source: None,
            file: None,
            deployment: DeploymentId(store.env.new_id()),
            provenance: Default::default(),
        };
        store
            .propose(Command::Deploy { items: vec![item] })
            .await
            .unwrap();
    }
    while store
        .state()
        .deployments
        .values()
        .any(|deployment| !deployment.phase.is_final())
    {
        let plan = reconcile(&store.state(), store.env.clock.now(), &mut || {
            AllocId(store.env.new_id())
        })
        .plan;
        store.propose(Command::Plan(plan)).await.unwrap();
        let state = store.state();
        for node in state.nodes.keys().copied() {
            let started = desired_allocs(&state, node).filter(|alloc| alloc.status.is_none());
            let statuses = started.map(|alloc| AllocStatus {
                seq: 1,
                phase: Phase::Running,
                ready: true,
                ..AllocStatus::unknown(alloc.id)
            });
            store
                .propose(Command::Report {
                    node,
                    statuses: statuses.collect(),
                    gone: vec![],
                })
                .await
                .unwrap();
        }
    }
}

fn record_history(store: &Store, telemetry: &Telemetry) {
    let state = store.state();
    let now = store.env.clock.now();
    for age in (0..HOURS).rev() {
        let workloads = state.workloads.keys().zip(0u64..).map(|(key, n)| {
            // A daily cycle with noise.
            let load =
                1.0 + ((age + n) % 24) as f64 / 100.0 + ((age * 31 + n * 17) % 13) as f64 / 200.0;
            let cpu = 120.0 * load;
            let memory = if n.is_multiple_of(10) { 4.0 } else { 250.0 } * load * f64::from(1 << 20);
            let gauges = Gauges::default()
                .with(Gauge::Cpu, cpu)
                .with(Gauge::ReplicaCpu, cpu);
            (
                key.clone(),
                gauges
                    .with(Gauge::Memory, memory)
                    .with(Gauge::ReplicaMemory, memory),
            )
        });
        let node = Gauges::default()
            .with(Gauge::DiskPercent, 60.0)
            .with(Gauge::ReservedPercent, 5.0);
        let workloads = workloads.collect();
        let nodes = state.nodes.keys().map(|id| (*id, node)).collect();
        telemetry.record(Observation {
            at: now - Span::secs(age * 3600),
            workloads,
            nodes,
            ..Observation::default()
        });
    }
}
