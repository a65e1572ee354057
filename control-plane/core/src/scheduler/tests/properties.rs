//! Property tests: the cached fast path places like a full evaluation, and preemption picks minimal victim sets.

use proptest::prelude::*;
use proptest::strategy::Strategy;

use super::*;

/// Generates the placement lines of a spec.
fn placement() -> impl Strategy<Value = String> {
    let constraint = prop_oneof![
        4 => Just(""),
        1 => Just("constraints = [\"label.zone in a, b\"]"),
        1 => Just("constraints = [\"label.n < 7\", \"arch = amd64\"]"),
        1 => Just("constraints = [\"node.name !~ host-[13]\"]"),
    ];
    let affinity = prop_oneof![
        3 => Just(""),
        1 => Just("affinity = [\"+60 label.zone = b\", \"-30 label.n > 4\"]"),
        1 => Just("affinity = [\"+100 hostname = host-2\"]"),
    ];
    let spread = prop_oneof![
        3 => Just(""),
        1 => Just("spread = [\"label.zone\"]"),
        1 => Just("spread = [\"label.zone a 60%, b 20%\", \"label.n\"]"),
        1 => Just("spread = [\"node.name\"]"),
    ];
    let more = prop_oneof![
        3 => Just(""),
        1 => Just("distinct_hosts = true"),
        1 => Just("anti_affinity = [\"other\"]"),
        1 => Just("devices = [\"gpu\"]"),
        1 => Just("pool = \"p\""),
        1 => Just("disk = \"40G\""),
    ];
    let port = prop_oneof![2 => Just(""), 1 => Just("port = 8080"), 1 => Just("port = \"auto\"")];
    (constraint, affinity, spread, more, port, 1u32..15).prop_map(|(a, b, c, d, e, cpu)| {
        format!("{a}\n{b}\n{c}\n{d}\n{e}\ncpu = 0.{cpu:02}\nmemory = \"64M\"")
    })
}

#[derive(Debug, Clone)]
struct GeneratedCluster {
    /// Labels, pool, devices and load of each node.
    nodes: Vec<(u8, u8, bool, u8, u8, u16)>,
    /// Existing allocations: whether each belongs to the workload under test, its node, and whether it has ended.
    allocs: Vec<(bool, u8, bool)>,
    pack: bool,
    quota: Option<u8>,
}

fn generated_cluster() -> impl Strategy<Value = GeneratedCluster> {
    let node = (
        0u8..4,
        0u8..10,
        any::<bool>(),
        0u8..3,
        1u8..5,
        prop_oneof![3 => Just(0u16), 1 => Just(500u16)],
    );
    (
        proptest::collection::vec(node, 1..12),
        proptest::collection::vec((any::<bool>(), 0u8..12, any::<bool>()), 0..10),
        any::<bool>(),
        proptest::option::weighted(0.3, 0u8..12),
    )
        .prop_map(|(nodes, copies, pack, quota)| GeneratedCluster {
            nodes,
            allocs: copies,
            pack,
            quota,
        })
}

fn cluster(generated: &GeneratedCluster, spec: &WorkloadSpec) -> Cluster {
    let mut cluster = Cluster::with(generated.nodes.len(), |n, facts| {
        let (zone, number, pooled, gpus, cores, load) = generated.nodes[n];
        if zone < 3 {
            facts
                .labels
                .insert("zone".into(), ["a", "b", "c"][usize::from(zone)].into());
        }
        facts.labels.insert("n".into(), number.to_string());
        facts.pool = pooled.then(|| name("p")).filter(|_| n % 2 == 0);
        let ids = (0..gpus).map(|id| id.to_string()).collect();
        facts.devices = vec![DeviceGroup {
            vendor: "v".into(),
            kind: "gpu".into(),
            name: "g".into(),
            ids,
            ..DeviceGroup::default()
        }];
        facts.cpu = Millicores(u32::from(cores) * 250);
        facts.load = load;
    });
    let other = super::spec("cpu = 0.05\nmemory = \"1M\"");
    for (own, at, ended) in &generated.allocs {
        let node = node_id(usize::from(*at) % generated.nodes.len());
        let (workload, spec) = if *own {
            ("web", spec)
        } else {
            ("other", &other)
        };
        if *own && fits(&cluster.state, node, &key("web"), spec, None, NOW).is_err() {
            continue;
        }
        let id = cluster.put(workload, spec, node);
        if *ended {
            cluster.end(id);
        }
    }
    if generated.pack {
        cluster.state.pools.insert(
            name("default"),
            Arc::new(Pool {
                name: name("default"),
                strategy: PlacementStrategy::BinPack,
            }),
        );
    }
    if let Some(copies) = generated.quota {
        let quota = Quota {
            replicas: Some(u32::from(copies)),
            ..Quota::default()
        };
        cluster.state.quotas.insert(
            QuotaKey {
                project: name("shop"),
                environment: None,
            },
            Arc::new(quota),
        );
    }
    cluster
}

proptest! {
    // Long runs reject many cases in which the node has capacity and nothing is preempted.
    #![proptest_config(ProptestConfig { max_global_rejects: 1 << 20, ..ProptestConfig::default() })]

    /// Each placement of a plan matches a fresh evaluation of all nodes after the earlier placements are committed, and
    /// passes `fits`.
    #[test]
    fn property_fast_path_matches_full_evaluation(generated in generated_cluster(), lines in placement(), replicas in 1usize..25, failed in proptest::collection::vec(0usize..12, 0..3)) {
        let spec = super::spec(&lines);
        let mut cluster = cluster(&generated, &spec);
        cluster.release("web", &spec);
        let key = key("web");
        let start = cluster.state.clone();
        let mut view = SchedulerView::new(&start, NOW);
        for n in 0..replicas {
            let alloc = cluster.next_id();
            let failed_nodes: Vec<NodeId> = if n == 3 { failed.iter().map(|n| node_id(*n)).collect() } else { vec![] };
            let request = PlacementRequest { key: &key, spec: &spec, alloc, avoid_nodes: &failed_nodes };
            let uncached = best_node_uncached(&cluster.state, request);
            let cached = view.place(request);
            prop_assert_eq!(cached.as_ref().map(|(node, _)| *node), uncached, "copy {}", n);
            let Some((node, ports)) = cached else { break };
            prop_assert_eq!(fits(&cluster.state, node, &key, &spec, Some(&ports), NOW), Ok(()));
            let devices = assign_devices(&cluster.state, node, &spec);
            cluster.insert("web", alloc, node, ports, devices);
        }
        // The incremental indexes equal a full rebuild.
        let mut recounted = cluster.state.clone();
        recounted.reindex();
        prop_assert_eq!(recounted, cluster.state.clone());
        if let Some(quota) = generated.quota {
            let own = cluster.state.allocs.values().filter(|a| !a.has_ended()).count();
            prop_assert!(own <= usize::from(quota).max(start.allocs.values().filter(|a| !a.has_ended()).count()), "the quota was exceeded");
        }
    }

    /// The request fits without the victims, and does not fit if any one of them stays. Several victims are chosen only
    /// if no single one would do.
    #[test]
    fn property_victim_set_is_minimal(
        copies in proptest::collection::vec((1u32..20, 1u32..20, 0u8..100, any::<bool>()), 1..14),
        cpu in 1u32..40, memory in 1u32..40, priority in 20u8..=100, fixed: bool,
    ) {
        let mut cluster = Cluster::new(1);
        let text = |cpu: u32, memory: u32, priority: u8, port: bool| {
            super::spec(&format!("cpu = {}\nmemory = \"{}M\"\npriority = {priority}\n{}", f64::from(cpu) / 10.0, memory * 200, if port { "port = 80" } else { "" }))
        };
        for (n, (cpu, memory, priority, port)) in copies.iter().enumerate() {
            let spec = text(*cpu, *memory, *priority, *port);
            let workload = format!("w{n}");
            if fits(&cluster.state, node_id(0), &key(&workload), &spec, None, NOW).is_ok() {
                cluster.put(&workload, &spec, node_id(0));
            }
        }
        let vip = text(cpu, memory, priority, fixed);
        let vip_key = key("vip");
        let request = cluster.request(&vip_key, &vip);
        let fits_without = |ended: &[AllocId]| {
            let mut rest = Cluster { state: cluster.state.clone(), ids: 0 };
            ended.iter().for_each(|id| rest.end(*id));
            fits(&rest.state, node_id(0), &vip_key, &vip, None, NOW).is_ok()
        };
        let priority_of = |id: &AllocId| cluster.state.release(&cluster.state.allocs[id].key, 1).unwrap().spec.placement.priority;
        let allowed: Vec<AllocId> = cluster.state.allocs.keys().copied().filter(|id| priority_of(id) + PREEMPTION_DISTANCE <= priority).collect();
        let mut view = SchedulerView::new(&cluster.state, NOW);
        prop_assume!(view.place(request).is_none());
        match view.plan_preemption(request) {
            PreemptionDecision::Preempt(victims) => {
                prop_assert!(victims.iter().all(|v| allowed.contains(v)), "a victim's priority is too high");
                prop_assert!(fits_without(&victims));
                for one in &victims {
                    let others: Vec<AllocId> = victims.iter().copied().filter(|v| v != one).collect();
                    prop_assert!(!fits_without(&others), "the victim set is not minimal");
                }
                let singles: Vec<&AllocId> = allowed.iter().filter(|id| fits_without(&[**id])).collect();
                if let Some(lowest) = singles.iter().map(|id| priority_of(id)).min() {
                    prop_assert_eq!(victims.len(), 1);
                    prop_assert_eq!(priority_of(&victims[0]), lowest);
                } else if victims.len() > 2 {
                    let pair = allowed.iter().any(|a| allowed.iter().any(|b| a < b && fits_without(&[*a, *b])));
                    prop_assert!(!pair, "two victims would have been enough");
                }
            }
            PreemptionDecision::None => prop_assert!(!fits_without(&allowed), "a preemption was possible but not found"),
            PreemptionDecision::Pending => prop_assert!(false, "no allocation is stopping, so none can be pending"),
        }
    }
}

/// Evaluates every node without cached results. Returns the best one that `fits`, with ties going to the lowest ID.
fn best_node_uncached(state: &State, request: PlacementRequest<'_>) -> Option<NodeId> {
    let mut best: Option<(u64, NodeId)> = None;
    let mut evaluations = SchedulerView::new(state, NOW).evaluate_nodes(request);
    evaluations.sort_by_key(|j| j.node);
    for evaluation in evaluations {
        let fits = fits(state, evaluation.node, request.key, request.spec, None, NOW);
        assert_eq!(
            evaluation.result.as_ref().err(),
            fits.as_ref().err(),
            "the explanation disagrees with `fits`"
        );
        if let Ok(score) = evaluation.result
            && best.is_none_or(|(best_total, _)| score.total() > best_total)
        {
            best = Some((score.total(), evaluation.node));
        }
    }
    best.map(|(_, node)| node)
}
