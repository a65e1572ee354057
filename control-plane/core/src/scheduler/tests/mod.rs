//! Scheduler tests on directly constructed nodes and allocations, without a control plane.
#![allow(clippy::unwrap_used)]

mod properties;

use std::collections::BTreeMap;
use std::sync::Arc;

use optimus_common::protocol::{AllocStatus, DeviceGroup, HostReserve, NodeFingerprint, Phase};
use optimus_common::reason::InfeasibleReason;
use optimus_common::spec::*;
use optimus_common::{AllocId, Bytes, Millicores, Name, NodeId, Reason, Timestamp, WorkloadKey};
use uuid::Uuid;

use super::*;
use crate::state::*;

const NOW: Timestamp = Timestamp(1_000_000);

pub(super) fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

pub(super) fn key(workload: &str) -> WorkloadKey {
    WorkloadKey {
        project: name("shop"),
        environment: name("dev"),
        workload: name(workload),
    }
}

pub(super) fn node_id(n: usize) -> NodeId {
    NodeId(Uuid::from_u128(100 + n as u128))
}

/// Parses a minimal spec with these extra lines.
pub(super) fn spec(lines: &str) -> WorkloadSpec {
    let context = ParseContext {
        default_project: Some(name("shop")),
        base_dir: "/".into(),
        environment: None,
    };
    let text = format!("name = \"web\"\nrun = \"x\"\n{lines}\n");
    parse_toml("optimus.toml", &text, &context)
        .unwrap_or_else(|e| panic!("{e}"))
        .spec
        .workloads
        .into_values()
        .next()
        .unwrap()
}

pub(super) fn facts(n: usize) -> NodeFingerprint {
    NodeFingerprint {
        name: format!("host-{n}"),
        cpu: Millicores(4000),
        memory: Bytes(8 << 30),
        disk: Bytes(100 << 30),
        arch: "x86_64".into(),
        kernel: "6.1.0-13-amd64".into(),
        drivers: vec!["process".into()],
        ports: (20_000, 20_099),
        ..NodeFingerprint::default()
    }
}

pub(super) struct Cluster {
    pub state: State,
    ids: u128,
}

impl Cluster {
    pub fn new(nodes: usize) -> Self {
        Self::with(nodes, |_, _| {})
    }

    pub fn with(nodes: usize, change: impl Fn(usize, &mut NodeFingerprint)) -> Self {
        let mut state = State::default();
        for n in 0..nodes {
            let mut facts = facts(n);
            change(n, &mut facts);
            state.insert_node(Node {
                id: node_id(n),
                facts,
                joined_at: NOW,
                up: true,
                changed_at: NOW,
                certificate_expires_at: NOW,
                key_fingerprint: vec![],
                cordoned: false,
                blocked_ports: Default::default(),
                ca_trusted: 0,
                ca_signer: 0,
                clock_skew_ms: None,
                labels: Default::default(),
                pool: None,
                drain: None,
            });
        }
        Cluster { state, ids: 1000 }
    }

    pub fn release(&mut self, workload: &str, spec: &WorkloadSpec) {
        let release = Release {
            is_from_compose: false,
            key: key(workload),
            number: 1,
            spec: Arc::new(spec.clone()),
            source: None,
            created_at: NOW,
            force_restart: false,
            secrets: Default::default(),
            held: false,
            origin: None,
            commit: None,
            overrides: None,
        };
        self.state
            .releases
            .insert((key(workload), 1), Arc::new(release));
    }

    pub fn next_id(&mut self) -> AllocId {
        self.ids += 1;
        AllocId(Uuid::from_u128(self.ids))
    }

    /// Adds an allocation to a node without checking that it fits.
    pub fn put(&mut self, workload: &str, spec: &WorkloadSpec, node: NodeId) -> AllocId {
        self.release(workload, spec);
        let id = self.next_id();
        let row = &self.state.nodes[&node];
        let ports =
            fit::choose_ports(row, &allocated_resources(&self.state, node), spec, id, NOW).unwrap();
        let devices = assign_devices(&self.state, node, spec);
        self.insert(workload, id, node, ports, devices);
        id
    }

    pub fn insert(
        &mut self,
        workload: &str,
        id: AllocId,
        node: NodeId,
        ports: Vec<(String, u16)>,
        devices: Vec<Device>,
    ) {
        let index = self.state.allocs_of(&key(workload)).count() as u32;
        self.state.insert_alloc(Alloc {
            id,
            key: key(workload),
            index,
            release: 1,
            node,
            ports,
            devices,
            run: true,
            stop_reason: None,
            created_at: NOW,
            status: None,
            migrate: false,
            draining_since: None,
            unrouted_at: None,
            one_off: None,
        });
    }

    pub fn end(&mut self, id: AllocId) {
        let mut status = AllocStatus::unknown(id);
        status.phase = Phase::Stopped;
        self.state.change_alloc(id, |a| {
            a.run = false;
            a.status = Some(Arc::new(status));
        });
    }

    pub fn request<'a>(
        &mut self,
        key: &'a WorkloadKey,
        spec: &'a WorkloadSpec,
    ) -> PlacementRequest<'a> {
        PlacementRequest {
            key,
            spec,
            alloc: self.next_id(),
            avoid_nodes: &[],
        }
    }

    /// Places replicas one after another in one view, and returns their node numbers.
    pub fn place(&mut self, workload: &str, spec: &WorkloadSpec, replicas: usize) -> Vec<usize> {
        let key = key(workload);
        let ids: Vec<AllocId> = (0..replicas).map(|_| self.next_id()).collect();
        let mut view = SchedulerView::new(&self.state, NOW);
        let placed = ids.into_iter().map_while(|alloc| {
            view.place(PlacementRequest {
                key: &key,
                spec,
                alloc,
                avoid_nodes: &[],
            })
        });
        placed
            .map(|(node, _)| (node.0.as_u128() - 100) as usize)
            .collect()
    }

    fn infeasible_reason(&self, spec: &WorkloadSpec, node: usize) -> String {
        fits(&self.state, node_id(node), &key("web"), spec, None, NOW)
            .unwrap_err()
            .to_string()
    }
}

fn by_node(placed: &[usize]) -> BTreeMap<usize, usize> {
    let mut counts = BTreeMap::new();
    placed
        .iter()
        .for_each(|n| *counts.entry(*n).or_default() += 1);
    counts
}

fn zones(n: usize, facts: &mut NodeFingerprint) {
    facts
        .labels
        .insert("zone".into(), ["a", "b", "c"][n % 3].into());
}

#[test]
fn infeasible_reasons_name_resource_and_amount() {
    let gpu = |ids: &[&str]| DeviceGroup {
        vendor: "nvidia".into(),
        kind: "gpu".into(),
        name: "a100".into(),
        ids: ids.iter().map(|id| (*id).to_owned()).collect(),
        attributes: BTreeMap::from([("memory".into(), "80G".into())]),
        ..DeviceGroup::default()
    };
    let mut cluster = Cluster::with(3, |n, facts| {
        zones(n, facts);
        facts.devices = vec![gpu(&["0", "1"])];
        facts.reserved = HostReserve {
            cpu: Millicores(500),
            memory: Bytes::mib(1024),
            disk: Bytes(0),
        };
        facts.pool = (n == 2).then(|| name("batch"));
    });
    cluster.put(
        "db",
        &spec("cpu = 3\nmemory = \"6G\"\ndisk = \"95G\"\ndevices = [\"gpu\"]\nport = 5432"),
        node_id(0),
    );
    cluster.state.volumes.insert(
        VolumeKey {
            project: name("shop"),
            environment: name("dev"),
            name: name("data"),
        },
        Arc::new(Volume {
            key: VolumeKey {
                project: name("shop"),
                environment: name("dev"),
                name: name("data"),
            },
            node: node_id(1),
        }),
    );
    for (lines, refusal) in [
        ("cpu = 1", "insufficient CPU: requested 1 core, 0.5 free"),
        (
            "memory = \"2G\"",
            "insufficient memory: requested 2 GiB, 1 GiB free",
        ),
        (
            "disk = \"10G\"",
            "insufficient disk: requested 10 GiB, 5 GiB free",
        ),
        (
            "devices = [\"2 nvidia/gpu\"]",
            "insufficient devices: requested 2 nvidia/gpu, 1 free",
        ),
        (
            "devices = [\"gpu where memory > 80G\"]",
            "insufficient devices: requested 1 gpu, 0 free",
        ),
        ("port = 5432", "port 5432 is reserved by another replica"),
        ("arch = \"arm64\"", "built for arm64; the node is amd64"),
        (
            "pool = \"batch\"",
            "requires pool batch; the node is in default",
        ),
        (
            "constraints = [\"label.zone in b, c\"]",
            "constraint label.zone in b, c not met: the node's value is a",
        ),
        (
            "constraints = [\"label.rack exists\"]",
            "constraint label.rack exists not met: the node has no such attribute",
        ),
        (
            "constraints = [\"kernel.version >= 6.2\"]",
            "constraint kernel.version >= 6.2 not met: the node's value is 6.1.0-13-amd64",
        ),
        ("volumes = [\"data\"]", "volume data is on host-1"),
        ("volumes = [\"lost\"]", "there is no volume lost"),
        ("image = \"x\"", "node has no container driver"),
    ] {
        assert_eq!(
            cluster.infeasible_reason(&spec(lines), 0),
            refusal,
            "{lines}"
        );
    }
    assert_eq!(
        fits(
            &cluster.state,
            node_id(1),
            &key("web"),
            &spec("cpu = 3.5\nvolumes = [\"data\"]\narch = \"x86_64\""),
            None,
            NOW
        ),
        Ok(())
    );
    let distinct = spec("distinct_hosts = true");
    let id = cluster.put("web", &distinct, node_id(1));
    assert_eq!(
        cluster.infeasible_reason(&distinct, 1),
        "the workload requires distinct hosts and already has a replica on this node"
    );
    cluster.end(id);
    assert_eq!(
        fits(
            &cluster.state,
            node_id(1),
            &key("web"),
            &distinct,
            None,
            NOW
        ),
        Ok(())
    );
}

#[test]
fn quotas_apply_to_environment_and_project() {
    let mut cluster = Cluster::new(2);
    let web = spec("cpu = 1\nmemory = \"1G\"");
    let scope = |environment: Option<&str>| QuotaKey {
        project: name("shop"),
        environment: environment.map(name),
    };
    cluster.state.quotas.insert(
        scope(None),
        Arc::new(Quota {
            cpu: Some(Millicores(3500)),
            ..Quota::default()
        }),
    );
    assert_eq!(
        cluster.place("web", &web, 8).len(),
        3,
        "the quota must also apply within one plan"
    );
    cluster.put("web", &web, node_id(0));
    cluster.put("web", &web, node_id(1));
    assert_eq!(cluster.place("web", &web, 8).len(), 1);
    cluster.state.quotas.insert(
        scope(Some("dev")),
        Arc::new(Quota {
            replicas: Some(2),
            memory: Some(Bytes(5 << 30)),
            ..Quota::default()
        }),
    );
    assert_eq!(
        cluster.infeasible_reason(&web, 0),
        "replica quota of shop/dev exceeded: requested 1, 0 left"
    );
    let why = unschedulable_reason(&cluster.state, &key("web"), &web, NOW).unwrap();
    assert_eq!(
        why.to_string(),
        "replica quota of shop/dev exceeded: requested 1, 0 left"
    );
    // Another environment is subject only to the project's quota.
    let prod = WorkloadKey {
        environment: name("prod"),
        ..key("web")
    };
    assert_eq!(
        fits(&cluster.state, node_id(0), &prod, &web, None, NOW),
        Ok(())
    );
    let three = spec("cpu = 3");
    let refusal = fits(&cluster.state, node_id(0), &prod, &three, None, NOW).unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "cpu quota of shop exceeded: requested 3 cores, 1.5 cores left"
    );
}

#[test]
fn replicas_spread_evenly_or_by_target_shares() {
    let mut cluster = Cluster::with(9, zones);
    let placed = |cluster: &mut Cluster, lines: &str, replicas| {
        let nodes = cluster.place("web", &spec(lines), replicas);
        let mut zones = [0; 3];
        nodes.iter().for_each(|n| zones[n % 3] += 1);
        zones
    };
    assert_eq!(
        placed(&mut cluster, "cpu = 0.1\nspread = [\"label.zone\"]", 9),
        [3, 3, 3]
    );
    assert_eq!(
        placed(
            &mut cluster,
            "cpu = 0.1\nspread = [\"label.zone a 70%, b 30%\"]",
            10
        ),
        [7, 3, 0]
    );
    assert_eq!(
        placed(
            &mut cluster,
            "cpu = 0.1\nspread = [\"label.zone a 50%\"]",
            8
        ),
        [4, 2, 2]
    );
    // An infeasible zone does not block placement.
    assert_eq!(
        placed(
            &mut cluster,
            "cpu = 0.1\nspread = [\"label.zone\"]\nconstraints = [\"label.zone != c\"]",
            6
        ),
        [3, 3, 0]
    );
    // Two datacentres, both with capacity.
    let mut two = Cluster::with(4, |n, facts| {
        facts
            .labels
            .insert("dc".into(), ["x", "y"][usize::from(n > 0)].into());
    });
    let nodes = two.place("web", &spec("cpu = 0.1\nspread = [\"label.dc\"]"), 10);
    assert_eq!(nodes.iter().filter(|n| **n == 0).count(), 5);
}

#[test]
fn distinct_hosts_leaves_extra_replicas_unplaced() {
    let mut cluster = Cluster::new(2);
    let mut nodes = cluster.place("web", &spec("distinct_hosts = true"), 3);
    nodes.sort_unstable();
    assert_eq!(nodes, [0, 1]);
}

#[test]
fn affinity_is_balanced_against_colocation() {
    let mut cluster = Cluster::with(3, zones);
    assert_eq!(
        cluster.place("web", &spec("affinity = [\"+100 label.zone = b\"]"), 1),
        [1]
    );
    assert_eq!(
        cluster.place("web", &spec("affinity = [\"-100 label.zone = a\"]"), 1),
        [1]
    );
    let counts = by_node(&cluster.place(
        "web",
        &spec("cpu = 0.1\naffinity = [\"+100 label.zone = b\"]"),
        8,
    ));
    assert!(counts[&1] > counts[&0] && counts.len() == 3, "{counts:?}");
    cluster.put("batch", &spec("cpu = 0.01\nmemory = \"1M\""), node_id(0));
    assert_eq!(
        cluster.place(
            "web",
            &spec("anti_affinity = [\"batch\"]\nconstraints = [\"label.zone in a, b\"]"),
            1
        ),
        [1]
    );
}

#[test]
fn a_pool_is_packed_or_spread() {
    let mut cluster = Cluster::new(3);
    let small = spec("cpu = 1");
    cluster.put("other", &small, node_id(1));
    assert_eq!(cluster.place("web", &small, 1), [0]);
    cluster.state.pools.insert(
        name("default"),
        Arc::new(Pool {
            name: name("default"),
            strategy: PlacementStrategy::BinPack,
        }),
    );
    assert_eq!(cluster.place("web", &small, 1), [1]);
}

#[test]
fn loaded_and_failed_nodes_rank_last() {
    let mut cluster = Cluster::with(2, |n, facts| facts.load = if n == 0 { 750 } else { 0 });
    assert_eq!(cluster.place("web", &spec(""), 1), [1]);
    let web = spec("");
    let key = key("web");
    let failed_nodes = [node_id(1)];
    let mut view = SchedulerView::new(&cluster.state, NOW);
    let (node, _) = view
        .place(PlacementRequest {
            key: &key,
            spec: &web,
            alloc: AllocId(Uuid::from_u128(5)),
            avoid_nodes: &failed_nodes,
        })
        .unwrap();
    assert_eq!(node, node_id(0));
}

#[test]
fn devices_are_exclusive_and_released() {
    let mut cluster = Cluster::with(1, |_, facts| {
        let group = DeviceGroup {
            vendor: "acme".into(),
            kind: "fpga".into(),
            name: "x1".into(),
            ids: vec!["a".into(), "b".into()],
            ..DeviceGroup::default()
        };
        facts.devices = vec![group];
    });
    let one = spec("devices = [\"fpga\"]");
    let first = cluster.put("web", &one, node_id(0));
    let second = cluster.put("web", &one, node_id(0));
    let assigned = |id: AllocId, cluster: &Cluster| cluster.state.allocs[&id].devices.clone();
    assert_eq!(
        assigned(first, &cluster),
        [("acme/fpga/x1".to_owned(), "a".to_owned())]
    );
    assert_eq!(
        assigned(second, &cluster),
        [("acme/fpga/x1".to_owned(), "b".to_owned())]
    );
    assert_eq!(
        cluster.infeasible_reason(&one, 0),
        "insufficient devices: requested 1 fpga, 0 free"
    );
    cluster.end(first);
    assert_eq!(
        assign_devices(&cluster.state, node_id(0), &one),
        [("acme/fpga/x1".to_owned(), "a".to_owned())]
    );
}

#[test]
fn most_selective_device_request_is_served_first() {
    let cluster = Cluster::with(1, |_, facts| {
        let group = |name: &str, memory: &str| DeviceGroup {
            vendor: "nvidia".into(),
            kind: "gpu".into(),
            name: name.into(),
            ids: vec![name.into()],
            attributes: BTreeMap::from([("memory".into(), memory.into())]),
            ..DeviceGroup::default()
        };
        facts.devices = vec![group("a100", "80G"), group("t4", "16G")];
    });
    let both = spec("devices = [\"gpu\", \"gpu where memory >= 40G\"]");
    let assigned = assign_devices(&cluster.state, node_id(0), &both);
    assert_eq!(
        assigned
            .iter()
            .map(|(_, id)| id.as_str())
            .collect::<Vec<_>>(),
        ["a100", "t4"]
    );
}

#[test]
fn preemption_picks_fewest_and_lowest_victims() {
    let preempt = |cluster: &mut Cluster, lines: &str| {
        let spec = spec(lines);
        let key = key("vip");
        let request = cluster.request(&key, &spec);
        SchedulerView::new(&cluster.state, NOW).plan_preemption(request)
    };
    let mut cluster = Cluster::new(2);
    let low = cluster.put("low", &spec("cpu = 2\npriority = 20"), node_id(0));
    cluster.put("mid", &spec("cpu = 2\npriority = 45"), node_id(0));
    cluster.put("close", &spec("cpu = 4\npriority = 85"), node_id(1));
    assert_eq!(
        preempt(&mut cluster, "cpu = 2\npriority = 90"),
        PreemptionDecision::Preempt(vec![low]),
        "the lowest sufficient priority must be preempted"
    );
    let PreemptionDecision::Preempt(both) = preempt(&mut cluster, "cpu = 4\npriority = 90") else {
        panic!("two victims must free enough capacity")
    };
    assert_eq!(both.len(), 2);
    assert_eq!(
        preempt(&mut cluster, "cpu = 4\npriority = 54"),
        PreemptionDecision::None,
        "45 is within ten points of 54"
    );
    assert_eq!(
        preempt(&mut cluster, "cpu = 2\npriority = 29"),
        PreemptionDecision::None,
        "no allocation is ten points lower"
    );
    // One large victim is preferred over two small ones.
    let mut cluster = Cluster::new(1);
    cluster.put("s1", &spec("cpu = 1\npriority = 10"), node_id(0));
    cluster.put("s2", &spec("cpu = 1\npriority = 10"), node_id(0));
    let large = cluster.put("large", &spec("cpu = 2\npriority = 30"), node_id(0));
    assert_eq!(
        preempt(&mut cluster, "cpu = 2\npriority = 90"),
        PreemptionDecision::Preempt(vec![large])
    );
    // An allocation that is already stopping is awaited.
    cluster.state.change_alloc(large, |a| a.run = false);
    assert_eq!(
        preempt(&mut cluster, "cpu = 2\npriority = 90"),
        PreemptionDecision::Pending
    );
    assert_eq!(
        preempt(&mut cluster, "cpu = 8\npriority = 90"),
        PreemptionDecision::None,
        "the request exceeds the node's capacity"
    );
}

#[test]
fn unprotected_environment_cannot_preempt_a_protected_one() {
    let mut cluster = Cluster::new(1);
    let low = cluster.put("low", &spec("cpu = 4\npriority = 10"), node_id(0));
    let rules = optimus_common::environment::EnvironmentRules {
        protected: true,
        ..Default::default()
    };
    let row = crate::state::Environment {
        created_at: NOW,
        revision: 1,
        rules,
        log_purges: vec![],
    };
    cluster.state.environments.insert(
        crate::state::EnvironmentKey::for_workload(&key("low")),
        row.into(),
    );
    let vip = spec("cpu = 4\npriority = 90");
    let mut outsider = key("vip");
    outsider.environment = optimus_common::Name::new("staging").unwrap();
    for (by, expected) in [
        (outsider, PreemptionDecision::None),
        (key("vip"), PreemptionDecision::Preempt(vec![low])),
    ] {
        let request = cluster.request(&by, &vip);
        assert_eq!(
            SchedulerView::new(&cluster.state, NOW).plan_preemption(request),
            expected
        );
    }
}

#[test]
fn fixed_port_of_higher_priority_blocks_preemption() {
    let mut cluster = Cluster::new(1);
    cluster.put(
        "high",
        &spec("cpu = 1\nport = 80\npriority = 90"),
        node_id(0),
    );
    cluster.put("low", &spec("cpu = 1\npriority = 10"), node_id(0));
    let vip = spec("cpu = 1\nport = 80\npriority = 90");
    let vip_key = key("vip");
    let request = cluster.request(&vip_key, &vip);
    assert_eq!(
        SchedulerView::new(&cluster.state, NOW).plan_preemption(request),
        PreemptionDecision::None
    );
    let mut cluster = Cluster::new(1);
    let holder = cluster.put(
        "low",
        &spec("cpu = 1\nport = 80\npriority = 10"),
        node_id(0),
    );
    let request = cluster.request(&vip_key, &vip);
    assert_eq!(
        SchedulerView::new(&cluster.state, NOW).plan_preemption(request),
        PreemptionDecision::Preempt(vec![holder])
    );
}

#[test]
fn preemption_searches_past_many_full_nodes() {
    let mut cluster = Cluster::new(600);
    let close = spec("cpu = 4\npriority = 85");
    for n in 0..599 {
        cluster.put("close", &close, node_id(n));
    }
    let low = cluster.put("low", &spec("cpu = 4\npriority = 10"), node_id(599));
    let vip = spec("cpu = 4\npriority = 90");
    let vip_key = key("vip");
    let request = cluster.request(&vip_key, &vip);
    assert_eq!(
        SchedulerView::new(&cluster.state, NOW).plan_preemption(request),
        PreemptionDecision::Preempt(vec![low])
    );
}

#[test]
fn no_preemption_beyond_quota() {
    let mut cluster = Cluster::new(2);
    for n in 0..2 {
        cluster.put(
            &format!("low{n}"),
            &spec("cpu = 4\npriority = 10"),
            node_id(n),
        );
    }
    let vip = spec("cpu = 4\npriority = 90");
    let vip_key = WorkloadKey {
        environment: name("prod"),
        ..key("vip")
    };
    let scope = QuotaKey {
        project: name("shop"),
        environment: Some(name("prod")),
    };
    cluster.state.quotas.insert(
        scope,
        Arc::new(Quota {
            replicas: Some(1),
            ..Quota::default()
        }),
    );
    let first = cluster.request(&vip_key, &vip);
    let second = cluster.request(&vip_key, &vip);
    let mut view = SchedulerView::new(&cluster.state, NOW);
    assert!(
        matches!(view.plan_preemption(first), PreemptionDecision::Preempt(victims) if victims.len() == 1)
    );
    assert_eq!(
        view.plan_preemption(second),
        PreemptionDecision::None,
        "the quota allows only one replica"
    );
}

#[test]
fn large_clusters_group_infeasible_reasons() {
    let mut cluster = Cluster::with(40, |n, facts| {
        zones(n, facts);
        facts.cpu = Millicores(1000 + n as u32);
    });
    let explain = |cluster: &Cluster, lines: &str| {
        unschedulable_reason(&cluster.state, &key("web"), &spec(lines), NOW).map(|r| r.to_string())
    };
    assert_eq!(
        explain(&cluster, "cpu = 2\nconstraints = [\"label.zone = a\"]").unwrap(),
        "unschedulable: 26 nodes: constraint label.zone = a not met: the node's value is b (closest fit: host-1); 14 nodes: insufficient CPU: requested 2 cores, 1.039 free (closest fit: host-39)"
    );
    assert_eq!(explain(&cluster, "cpu = 1"), None);
    cluster.state = State::default();
    assert_eq!(explain(&cluster, "").unwrap(), Reason::NoNodes.to_string());
}

#[test]
fn arch_constraint_accepts_aliases() {
    let cluster = Cluster::new(1);
    for rule in ["arch = x86_64", "node.arch = amd64", "arch in amd64, arm64"] {
        let spec = spec(&format!("constraints = [\"{rule}\"]"));
        assert_eq!(
            fits(&cluster.state, node_id(0), &key("web"), &spec, None, NOW),
            Ok(()),
            "{rule}"
        );
    }
    let arm = spec("constraints = [\"arch = aarch64\"]");
    let refused = InfeasibleReason::Constraint {
        rule: "arch = aarch64".into(),
        found: Some("amd64".into()),
    };
    assert_eq!(
        fits(&cluster.state, node_id(0), &key("web"), &arm, None, NOW),
        Err(refused)
    );
}

#[test]
fn exposed_ports_and_env_references_need_a_node_with_a_proxy() {
    // The nodes differ only in the proxy, which must put them in different classes.
    let mut cluster = Cluster::with(3, |n, facts| facts.proxy = (n == 1).then(Default::default));
    for lines in ["expose = 5432", "env.DB = \"{{ services.db }}\""] {
        assert_eq!(cluster.place("web", &spec(lines), 3), [1, 1, 1], "{lines}");
    }
    let on_plain_node = |lines: &str| {
        fits(
            &cluster.state,
            node_id(0),
            &key("web"),
            &spec(lines),
            None,
            NOW,
        )
        .map_err(|why| why.to_string())
    };
    assert_eq!(
        on_plain_node("expose = 5432").unwrap_err(),
        "constraint proxy = enabled (required by `expose`) not met: the node's value is disabled"
    );
    assert_eq!(on_plain_node("domain = \"shop.example.com\""), Ok(()));
}
