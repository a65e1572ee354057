//! Measures the scheduler on one core: `scheduler_bench [NODES...]`, by default 100, 1,000 and 10,000 nodes.
//!
//! Prints one JSON object a line: `bench`, `metric`, `unit`, `ours`. See `scripts/bench scheduler`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use optimus_common::join_token::Role;
use optimus_common::protocol::{AllocStatus, NodeFingerprint, Phase};
use optimus_common::spec::{ParseContext, WorkloadSpec, parse_toml};
use optimus_common::{
    AllocId, Bytes, ClusterId, DeploymentId, Millicores, Name, NodeId, Timestamp, TokenId,
    WorkloadKey,
};
use optimus_core::reconciler;
use optimus_core::scheduler::{PlacementRequest, SchedulerView};
use optimus_core::state::{Command, DeployItem, Placement, Plan, Proposal, State};
use uuid::Uuid;

const NOW: Timestamp = Timestamp(1_000_000);

/// Each result is the best of this many rounds, because other load on the machine can only slow a round down.
const ROUNDS: usize = 5;

fn key(workload: &str) -> WorkloadKey {
    let name = |text: &str| Name::new(text).expect("a valid name");
    WorkloadKey {
        project: name("bench"),
        environment: name("dev"),
        workload: name(workload),
    }
}

fn spec(lines: &str) -> WorkloadSpec {
    let context = ParseContext {
        default_project: Name::new("bench").ok(),
        base_dir: "/".into(),
        environment: None,
    };
    let text = format!("name = \"web\"\nrun = \"x\"\ncpu = 0.01\nmemory = \"4M\"\n{lines}\n");
    let parsed =
        parse_toml("bench.toml", &text, &context).unwrap_or_else(|errors| panic!("{errors}"));
    parsed
        .spec
        .workloads
        .into_values()
        .next()
        .expect("one workload")
}

/// Facts of node `n` in a production-like cluster, with a mix of zones, racks, disks, kernels and architectures.
fn facts(n: usize) -> NodeFingerprint {
    let label = |key: &str, value: String| (key.to_owned(), value);
    NodeFingerprint {
        name: format!("host-{n}"),
        cpu: Millicores(64_000),
        memory: Bytes(256 << 30),
        disk: Bytes(1 << 40),
        arch: if n % 10 == 9 { "aarch64" } else { "x86_64" }.into(),
        kernel: format!("6.{}.0", n % 4),
        drivers: vec!["process".into()],
        ports: (20_000, 29_999),
        labels: BTreeMap::from([
            label("zone", ["a", "b", "c"][n % 3].into()),
            label("rack", format!("r{}", n % 20)),
            label(
                "disk",
                if n.is_multiple_of(2) { "ssd" } else { "hdd" }.into(),
            ),
        ]),
        ..NodeFingerprint::default()
    }
}

struct Bench {
    state: State,
    ids: u128,
}

impl Bench {
    fn new(nodes: usize) -> Self {
        let mut bench = Bench {
            state: State::default(),
            ids: 1 << 64,
        };
        bench.apply(Command::CreateCluster {
            id: ClusterId(Uuid::from_u128(1)),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
        });
        bench.apply(Command::RaiseVersion {
            to: optimus_core::state::LEVEL,
        });
        let token = TokenId(Uuid::from_u128(2));
        let expires_at = Timestamp(u64::MAX / 2);
        bench.apply(Command::CreateToken {
            id: token,
            secret_hash: vec![],
            expires_at,
            uses: nodes as u32,
            role: Role::Agent,
        });
        for n in 0..nodes {
            let node = NodeId(Uuid::from_u128(100 + n as u128));
            let name = format!("host-{n}");
            let key_fingerprint = vec![n as u8, (n >> 8) as u8];
            bench.apply(Command::AdmitNode {
                token,
                node,
                name,
                key_fingerprint,
                certificate_expires_at: expires_at,
            });
            bench.apply(Command::NodeUp {
                node,
                facts: facts(n),
            });
        }
        assert_eq!(bench.state.nodes.len(), nodes, "every node was admitted");
        bench
    }

    fn apply(&mut self, command: Command) {
        let index = self.state.index + 1;
        self.state.apply(
            index,
            Proposal {
                at: NOW,
                request: None,
                command,
            },
        );
    }

    fn id(&mut self) -> Uuid {
        self.ids += 1;
        // Real IDs have random low bits, and port selection starts from them.
        Uuid::from_u128((self.ids << 32) | (self.ids.wrapping_mul(0x9E37_79B9) & 0xFFFF_FFFF))
    }

    /// Returns placements per second for `evaluations` workloads of `replicas` identical replicas, all placed in one
    /// view.
    fn measure_placement_rate(
        &mut self,
        spec: &WorkloadSpec,
        evaluations: usize,
        replicas: usize,
    ) -> f64 {
        let mut best = 0f64;
        for _ in 0..ROUNDS {
            let keys: Vec<WorkloadKey> = (0..evaluations).map(|n| key(&format!("e{n}"))).collect();
            let ids: Vec<AllocId> = (0..evaluations * replicas)
                .map(|_| AllocId(self.id()))
                .collect();
            let started = Instant::now();
            let mut view = SchedulerView::new(&self.state, NOW);
            let mut ids = ids.into_iter();
            let mut placed = 0;
            for key in &keys {
                for alloc in ids.by_ref().take(replicas) {
                    placed += usize::from(
                        view.place(PlacementRequest {
                            key,
                            spec,
                            alloc,
                            avoid_nodes: &[],
                        })
                        .is_some(),
                    );
                }
            }
            let seconds = started.elapsed().as_secs_f64();
            assert_eq!(
                placed,
                evaluations * replicas,
                "every replica must be placed"
            );
            best = best.max(placed as f64 / seconds);
        }
        best
    }

    /// Deploys workloads, schedules their replicas and commits the placements. Returns the seconds spent scheduling and
    /// committing.
    fn fill(&mut self, workloads: usize, copies: u32, ready: bool) -> (f64, f64) {
        let spec = Arc::new(WorkloadSpec {
            replicas: Some(copies),
            ..spec("port = \"auto\"")
        });
        let mut scheduling = 0.0;
        let mut committing = 0.0;
        for n in 0..workloads {
            let key = key(&format!("w{n}"));
            let deployment = DeploymentId(self.id());
            self.apply(Command::Deploy {
                items: vec![DeployItem {
                    key: key.clone(),
                    spec: spec.clone(),
                    source: None,
                    file: None,
                    deployment,
                    provenance: Default::default(),
                }],
            });
            let ids: Vec<AllocId> = (0..copies).map(|_| AllocId(self.id())).collect();
            let started = Instant::now();
            let mut view = SchedulerView::new(&self.state, NOW);
            let place: Vec<Placement> = ids
                .iter()
                .enumerate()
                .filter_map(|(index, alloc)| {
                    let (node, ports) = view.place(PlacementRequest {
                        key: &key,
                        spec: &spec,
                        alloc: *alloc,
                        avoid_nodes: &[],
                    })?;
                    Some(Placement {
                        alloc: *alloc,
                        key: key.clone(),
                        index: index as u32,
                        release: 1,
                        node,
                        ports,
                    })
                })
                .collect();
            drop(view);
            scheduling += started.elapsed().as_secs_f64();
            assert_eq!(place.len(), copies as usize, "every replica must be placed");
            let started = Instant::now();
            self.apply(Command::Plan(Plan {
                place,
                ..Plan::default()
            }));
            committing += started.elapsed().as_secs_f64();
            if ready {
                for id in ids {
                    let node = self.state.allocs[&id].node;
                    let status = AllocStatus {
                        phase: Phase::Running,
                        ready: true,
                        seq: 1,
                        ..AllocStatus::unknown(id)
                    };
                    self.apply(Command::Report {
                        node,
                        statuses: vec![status],
                        gone: vec![],
                    });
                }
                self.apply(Command::Plan(Plan {
                    deployments: vec![optimus_core::state::DeploymentStep::Succeed {
                        id: deployment,
                    }],
                    ..Plan::default()
                }));
            }
        }
        (scheduling, committing)
    }
}

fn report(metric: &str, unit: &str, ours: f64) {
    println!(
        "{{\"bench\":\"scheduler\",\"metric\":\"{metric}\",\"unit\":\"{unit}\",\"ours\":{ours:.3}}}"
    );
}

fn resident_mb() -> f64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    statm
        .split_whitespace()
        .nth(1)
        .and_then(|pages| pages.parse::<f64>().ok())
        .unwrap_or(0.0)
        * 4096.0
        / 1_048_576.0
}

fn main() {
    let requested: Vec<usize> = std::env::args()
        .skip(1)
        .filter_map(|a| a.parse().ok())
        .collect();
    let sizes = if requested.is_empty() {
        vec![100, 1000, 10_000]
    } else {
        requested
    };
    let rules = "constraints = [\"arch = amd64\", \"label.zone in a, b, c\", \"kernel.version >= 6.1\"]\nport = \"auto\"";
    let plain = spec("port = \"auto\"");
    let constrained = spec(&format!(
        "{rules}\nspread = [\"label.zone\"]\naffinity = [\"+50 label.disk = ssd\"]"
    ));
    let racks = spec(&format!(
        "{rules}\nspread = [\"label.zone\", \"label.rack\"]"
    ));
    for &nodes in &sizes {
        let mut bench = Bench::new(nodes);
        let metric = |scenario: &str| format!("{scenario}, {nodes} nodes");
        let rate = bench.measure_placement_rate(&constrained, 50, 100);
        report(
            &metric("100 equal copies with constraints, affinity and spread"),
            "placements/s",
            rate,
        );
        report(
            &metric("100 equal copies with constraints and spread over 3 zones and 20 racks"),
            "placements/s",
            bench.measure_placement_rate(&racks, 20, 100),
        );
        report(
            &metric("100 equal copies"),
            "placements/s",
            bench.measure_placement_rate(&plain, 50, 100),
        );
        report(
            &metric("1 copy with constraints, affinity and spread"),
            "placements/s",
            bench.measure_placement_rate(&constrained, 200, 1),
        );
        report(
            &metric("1 copy"),
            "placements/s",
            bench.measure_placement_rate(&plain, 200, 1),
        );
        let started = Instant::now();
        let view = SchedulerView::new(&bench.state, NOW);
        report(
            &metric("view of all nodes"),
            "ms",
            started.elapsed().as_secs_f64() * 1000.0,
        );
        drop(view);
    }
    let max_nodes = sizes.iter().copied().max().unwrap_or(100);
    if max_nodes >= 10_000 {
        let mut bench = Bench::new(max_nodes);
        let before = resident_mb();
        let (scheduling, committing) = bench.fill(10_000, 100, false);
        let replica_count = bench.state.allocs.len();
        assert_eq!(
            replica_count, 1_000_000,
            "the state must hold a million replicas"
        );
        report(
            &format!("{replica_count} copies placed, a view for each 100, {max_nodes} nodes"),
            "placements/s",
            replica_count as f64 / scheduling,
        );
        report(
            &format!("{replica_count} copies committed, {max_nodes} nodes"),
            "placements/s",
            replica_count as f64 / committing,
        );
        report(
            &format!("memory of {replica_count} copies, {max_nodes} nodes"),
            "MB",
            resident_mb() - before,
        );
        drop(bench);
    }
    let nodes = max_nodes.min(1000);
    let mut bench = Bench::new(nodes);
    bench.fill(10_000, 2, true);
    let mut ids = 0;
    let mut pass = || {
        reconciler::reconcile(&bench.state, NOW, &mut || {
            ids += 1;
            AllocId(Uuid::from_u128(ids))
        })
    };
    let outcome = pass();
    assert!(
        outcome.plan.is_empty(),
        "the plan must be empty in steady state"
    );
    let mut fastest = f64::MAX;
    for _ in 0..ROUNDS {
        let started = Instant::now();
        pass();
        fastest = fastest.min(started.elapsed().as_secs_f64() * 1000.0);
    }
    report(
        &format!("reconcile 10000 unchanged workloads of 2 copies, {nodes} nodes"),
        "ms",
        fastest,
    );
}
