//! Invariants that must hold for any sequence of user actions and faults.

use proptest::prelude::{Strategy as Generates, *};

use super::{Behaviour, World, facts, id, key, spec_version};
use optimus_common::spec::{
    CanaryStep, CommandLine, CountOrPercent, DisconnectPolicy, ReconnectKeep, ReleaseStep,
    Strategy, UpdatePolicy,
};
use optimus_common::{AllocId, DeploymentId, Millicores, NodeId, Span};
use optimus_core::state::*;
use optimus_core::state_compare::StateComparator;
use optimus_core::{reconciler, scheduler, state_diff};
use optimus_insight::view::SummaryCache;

/// A user action or an external event.
#[derive(Debug, Clone)]
pub(super) enum Act {
    Deploy {
        workload: u8,
        copies: u8,
        cpu: u16,
        version: u8,
        fixed: bool,
        /// Selects the rollout configuration, the disconnect policy and the release command.
        way: u8,
    },
    Scale {
        workload: u8,
        copies: u8,
    },
    Restart(u8),
    Stop(u8),
    Remove(u8),
    Steer {
        workload: u8,
        how: u8,
    },
    NodeDown(u8),
    /// A router acknowledges all but this many of the latest generations.
    Ack(u8),
    NodeUp(u8),
    Behave {
        release: u8,
        how: u8,
    },
    /// One reconcile pass and one round of agent reports, so that the next action finds work half done.
    Turn,
    Pass(u8),
    /// Sets how release commands end from now on: 0 succeeds, 1 fails, 2 never ends.
    CommandsEnd(u8),
    /// 0: cordon, 1: uncordon, 2: drain.
    Tend {
        node: u8,
        how: u8,
    },
    Resize {
        workload: u8,
        cpu: u16,
    },
}

pub(super) fn act() -> impl Generates<Value = Act> {
    let w = 0u8..3;
    prop_oneof![
        (
            w.clone(),
            0u8..5,
            10u16..2500,
            0u8..3,
            any::<bool>(),
            0u8..16
        )
            .prop_map(|(workload, copies, cpu, version, fixed, way)| {
                Act::Deploy {
                    workload,
                    copies,
                    cpu,
                    version,
                    fixed,
                    way,
                }
            }),
        (w.clone(), 0u8..7).prop_map(|(workload, how)| Act::Steer { workload, how }),
        (w.clone(), 0u8..6).prop_map(|(workload, copies)| Act::Scale { workload, copies }),
        w.clone().prop_map(Act::Restart),
        w.clone().prop_map(Act::Stop),
        w.prop_map(Act::Remove),
        (0u8..3).prop_map(Act::NodeDown),
        (0u8..40).prop_map(Act::Ack),
        (0u8..3).prop_map(Act::NodeUp),
        (1u8..5, 0u8..4).prop_map(|(release, how)| Act::Behave { release, how }),
        Just(Act::Turn),
        (0u8..20).prop_map(Act::Pass),
        (0u8..3).prop_map(Act::CommandsEnd),
        (0u8..3, 0u8..3).prop_map(|(node, how)| Act::Tend { node, how }),
        (0u8..3, 10u16..2500).prop_map(|(workload, cpu)| Act::Resize { workload, cpu }),
    ]
}

pub(super) fn perform(world: &mut World, action: &Act) {
    let name = |n: &u8| format!("w{n}");
    match action {
        Act::Deploy {
            workload,
            copies,
            cpu,
            version,
            fixed,
            way,
        } => {
            let mut spec = spec_version(u32::from(*version));
            spec.replicas = Some(u32::from(*copies));
            spec.resources.cpu = Millicores(u32::from(*cpu));
            spec.update.deadline = Span::secs(8);
            spec.update.parallel = 1 + u32::from(*version);
            if *fixed {
                spec.ports[0].fixed = Some(80);
            }
            set_rollout_variant(&mut spec.update, *way);
            let keep = if *way % 2 == 0 {
                ReconnectKeep::Original
            } else {
                ReconnectKeep::Newest
            };
            let step = ReleaseStep::new(CommandLine::Argv(vec!["migrate".into()]), Span::secs(4));
            spec.update.release = (*way > 12).then_some(step);
            spec.disconnect = (*way > 7).then_some(DisconnectPolicy {
                lost_after: Span::secs(10),
                keep,
            });
            world.deploy(&name(workload), spec);
        }
        Act::Steer { workload, how } => {
            let deployment = DeploymentId(world.next_id());
            let action = match how {
                0 => DeploymentAction::Promote,
                1 => DeploymentAction::Pause,
                2 => DeploymentAction::Resume,
                3 => DeploymentAction::Abort,
                4 => DeploymentAction::Retry,
                5 => DeploymentAction::RollBack { to: None },
                _ => DeploymentAction::RollBack { to: Some(1) },
            };
            world.apply(Command::ControlDeployment {
                key: key(&name(workload)),
                action,
                reason: None,
                deployment,
            });
        }
        Act::Scale { workload, copies } => {
            let deployment = DeploymentId(world.next_id());
            world.apply(Command::Scale {
                key: key(&name(workload)),
                replicas: u32::from(*copies),
                deployment,
            });
        }
        Act::Restart(workload) => {
            let deployment = DeploymentId(world.next_id());
            world.apply(Command::Restart {
                key: key(&name(workload)),
                deployment,
            });
        }
        Act::Stop(workload) => drop(world.apply(Command::StopWorkload {
            key: key(&name(workload)),
        })),
        Act::Remove(workload) => drop(world.apply(Command::RemoveWorkload {
            key: key(&name(workload)),
        })),
        Act::NodeDown(n) => drop(world.apply(Command::NodeDown {
            node: NodeId(id(100 + u128::from(*n))),
        })),
        Act::Ack(behind) => {
            let generation = world.state.index.saturating_sub(u64::from(*behind));
            world.apply(Command::AckEndpoints {
                router: "edge".into(),
                generation,
            });
        }
        Act::NodeUp(n) => {
            let facts = facts(&format!("host-{n}"));
            world.apply(Command::NodeUp {
                node: NodeId(id(100 + u128::from(*n))),
                facts,
            });
        }
        Act::Behave { release, how } => {
            let how = [
                Behaviour::Ready,
                Behaviour::NeverReady,
                Behaviour::Crashes,
                Behaviour::PortTaken,
            ][usize::from(*how)];
            world.behaviour.insert(u64::from(*release), how);
        }
        Act::Turn => {
            world.reconcile();
            world.step_agents();
        }
        Act::Pass(seconds) => world.run(u64::from(*seconds)),
        Act::CommandsEnd(how) => {
            world.release_command_exit = [Some(0), Some(1), None][usize::from(*how)]
        }
        Act::Tend { node, how } => {
            let drain = NodeChange::Drain {
                deadline: None,
                keep_daemons: false,
            };
            let change =
                [NodeChange::Cordon, NodeChange::Uncordon, drain][usize::from(*how)].clone();
            world.apply(Command::ChangeNode {
                node: NodeId(id(100 + u128::from(*node))),
                change,
            });
        }
        Act::Resize { workload, cpu } => {
            let deployment = DeploymentId(world.next_id());
            let limits = NewLimits {
                cpu: Some(Millicores(u32::from(*cpu))),
                ..NewLimits::default()
            };
            world.apply(Command::Resize {
                key: key(&name(workload)),
                limits,
                replicas: None,
                deployment,
            });
        }
    }
}

/// Applies one of several rollout configurations.
fn set_rollout_variant(update: &mut UpdatePolicy, variant: u8) {
    update.strategy =
        [Strategy::Rolling, Strategy::Canary, Strategy::BlueGreen][usize::from(variant % 3)];
    update.canary = if variant < 6 {
        CountOrPercent::Count(1)
    } else {
        CountOrPercent::Percent(50)
    };
    update.steps = vec![
        CanaryStep {
            weight: 10,
            bake: Span::secs(2),
        },
        CanaryStep {
            weight: 50,
            bake: Span::secs(1),
        },
    ];
    update.hold = Span::secs(2);
    update.min_ready = Span::secs(u64::from(variant % 5 / 3));
    (update.max_surge, update.max_unavailable) = match variant % 4 {
        0 => (None, None),
        1 => (
            Some(CountOrPercent::Count(0)),
            Some(CountOrPercent::Count(1)),
        ),
        2 => (
            Some(CountOrPercent::Percent(50)),
            Some(CountOrPercent::Count(0)),
        ),
        _ => (
            Some(CountOrPercent::Count(1)),
            Some(CountOrPercent::Percent(50)),
        ),
    };
    update.auto_promote = variant != 4;
    update.auto_rollback = variant != 6;
}

/// Resumes and promotes all deployments that wait for a user.
fn resume_and_promote_all(world: &mut World) {
    for _ in 0..4 {
        let keys: Vec<_> = world.state.workloads.keys().cloned().collect();
        for key in keys {
            for action in [DeploymentAction::Resume, DeploymentAction::Promote] {
                let deployment = DeploymentId(world.next_id());
                world.apply(Command::ControlDeployment {
                    key: key.clone(),
                    action,
                    reason: None,
                    deployment,
                });
            }
        }
        world.run(20);
    }
}

/// Removes all faults and asserts convergence: every deployment ends, every slot has one replica or a reason why not,
/// and the reconciler is idle.
pub(super) fn assert_converges(world: &mut World) {
    world.behaviour.clear();
    world.release_command_exit = Some(0);
    for n in 0..3 {
        perform(world, &Act::Tend { node: n, how: 1 });
        perform(world, &Act::NodeUp(n));
    }
    world.run(60);
    resume_and_promote_all(world);
    for deployment in world.state.deployments.values() {
        assert!(deployment.phase.is_final(), "{deployment:?} never ended");
    }
    assert!(!world.reconcile(), "the reconciler must be idle");
    for workload in world.state.workloads.values().filter(|w| !w.stopped) {
        for index in 0..workload.replicas {
            let replicas = world
                .state
                .allocs_of(&workload.key)
                .filter(|a| a.run && a.index == index)
                .count();
            let unplaced = reconciler::unplaced_reason(&world.state, workload, index, world.now);
            assert!(
                replicas == 1 || unplaced.is_some(),
                "{}-{index} has {replicas} copies",
                workload.key
            );
        }
    }
}

/// Asserts that no node is overcommitted and no port is assigned twice.
fn assert_no_overcommit(state: &State) {
    for (id, node) in &state.nodes {
        let allocated = scheduler::allocated_resources(state, *id);
        assert!(
            allocated.cpu <= u64::from(node.facts.cpu.0) && allocated.memory <= node.facts.memory.0,
            "{} is overcommitted",
            node.facts.name
        );
        let ports: Vec<u16> = state
            .allocs_on(*id)
            .filter(|a| a.holds_resources())
            .flat_map(|a| a.ports.iter().map(|p| p.1))
            .collect();
        assert_eq!(
            ports.len(),
            allocated.ports.len(),
            "a port of {} is assigned twice",
            node.facts.name
        );
    }
}

proptest! {
    #[test]
    fn property_no_overcommit_and_replay_agrees(acts in proptest::collection::vec(act(), 1..25)) {
        let mut world = World::new(3);
        let mut previous = world.state.clone();
        let mut summaries = SummaryCache::new(&world.state);
        for act in &acts {
            perform(&mut world, act);
            for _ in 0..6 {
                let decided = world.reconcile();
                assert_no_overcommit(&world.state);
                summaries.update(&world.state, &state_diff::between(&previous, &world.state));
                previous = world.state.clone();
                prop_assert!(summaries.all(&previous).eq(SummaryCache::default().all(&previous)), "the cached summaries must match freshly computed ones");
                if !(world.step_agents() | decided) {
                    break;
                }
            }
        }
        // Replaying the log gives the same state, also from a snapshot in the middle.
        let mut replayed = State::default();
        let cut = world.log.len() / 2;
        for (n, (index, proposal)) in world.log.iter().enumerate() {
            if n == cut {
                replayed = State::from_bytes(&replayed.to_bytes()).unwrap();
            }
            replayed.apply(*index, proposal.clone());
        }
        prop_assert_eq!(replayed.digest(), world.state.digest());
        prop_assert_eq!(&replayed, &world.state);
    }

    /// The second server misses one entry, and periodically restarts from a snapshot.
    #[test]
    fn property_incremental_comparison_matches_full_comparison(acts in proptest::collection::vec(act(), 1..8), lost: prop::sample::Index) {
        let mut world = World::new(3);
        for act in &acts {
            perform(&mut world, act);
        }
        let lost = lost.index(world.log.len());
        let mut one = State::default();
        let mut other = State::default();
        let mut comparator = StateComparator::default();
        for (n, (index, proposal)) in world.log.iter().enumerate() {
            one.apply(*index, proposal.clone());
            if n == lost {
                other.index = *index;
            } else {
                other.apply(*index, proposal.clone());
            }
            if n % 16 == 7 {
                other = State::from_bytes(&other.to_bytes()).unwrap();
            }
            prop_assert_eq!(comparator.are_equal(&one, &other), one == other, "entry {}, {} was lost", n, lost);
        }
    }

    #[test]
    fn property_cluster_converges(acts in proptest::collection::vec(act(), 1..15)) {
        let mut world = World::new(3);
        for act in &acts {
            perform(&mut world, act);
        }
        assert_converges(&mut world);
    }

    #[test]
    fn property_plans_are_idempotent(acts in proptest::collection::vec(act(), 1..12)) {
        let mut world = World::new(2);
        for act in &acts {
            perform(&mut world, act);
            let mut ids = world.ids;
            let outcome = reconciler::reconcile(&world.state, world.now, &mut || { ids += 1; AllocId(id(1_000_000 + ids)) });
            world.ids = ids;
            if !outcome.plan.is_empty() {
                world.apply(Command::Plan(outcome.plan.clone()));
                let before = world.state.clone();
                let repeated = world.apply(Command::Plan(outcome.plan));
                let unchanged = matches!(repeated, ApplyResult::Unchanged { .. });
                prop_assert!(unchanged);
                let mut after = world.state.clone();
                after.index = before.index;
                prop_assert_eq!(after, before);
            }
        }
    }

    #[test]
    fn property_reconciler_soon_idles_without_reports(acts in proptest::collection::vec(act(), 1..15)) {
        let mut world = World::new(3);
        for act in &acts {
            perform(&mut world, act);
            // A few passes are needed: a failed replica is stopped before it is replaced, a failed deployment first
            // starts its rollback, and one set back by a lost node goes through its phases one by one.
            let passes = (0..6).take_while(|_| world.reconcile()).count();
            prop_assert!(passes < 6, "the reconciler did not become idle after {act:?}");
        }
    }

    #[test]
    fn property_update_takes_at_most_two_passes_per_replica(copies in 1u32..12, parallel in 1u32..5, nodes in 1usize..4, fixed: bool) {
        let mut world = World::new(nodes);
        let copies = if fixed { copies.min(nodes as u32) } else { copies };
        let spec = |version| {
            let mut spec = spec_version(version);
            spec.replicas = Some(copies);
            spec.update.parallel = parallel;
            spec.resources.cpu = Millicores(300);
            spec.ports[0].fixed = fixed.then_some(80);
            spec
        };
        world.deploy("web", spec(1));
        world.run(1);
        world.deploy("web", spec(2));
        let mut passes = 0;
        loop {
            let decided = world.reconcile();
            passes += u32::from(decided);
            prop_assert!(world.replicas("web").iter().filter(|a| a.is_ready()).count() as u32 + parallel >= copies, "too few replicas stayed ready");
            if !(world.step_agents() | decided) {
                break;
            }
        }
        prop_assert!(world.replicas("web").len() as u32 == copies && world.replicas("web").iter().all(|a| a.release == 2));
        // One or two more passes finish the deployment.
        prop_assert!(passes <= 2 * copies + 2, "{passes} passes for {copies} replicas");
    }

    #[test]
    fn property_planner_agrees_with_feasibility_check(acts in proptest::collection::vec(act(), 0..12), cpu in 10u32..4000, fixed: bool, ports in 0u16..4) {
        let mut world = World::new(3);
        for (_, node) in world.state.nodes.clone() {
            let mut narrow_ports = node.facts.clone();
            narrow_ports.ports = (20_000, 20_000 + ports);
            world.apply(Command::NodeUp { node: node.id, facts: narrow_ports });
        }
        for act in acts.iter().filter(|act| !matches!(act, Act::NodeUp(_))) {
            perform(&mut world, act);
        }
        let mut spec = spec_version(7);
        spec.resources.cpu = Millicores(cpu);
        spec.ports[0].fixed = fixed.then_some(80);
        let state = &world.state;
        let now = world.now;
        let alloc = AllocId(id(77));
        let request = scheduler::PlacementRequest { key: &key("new"), spec: &spec, alloc, avoid_nodes: &[] };
        let anywhere = state.nodes.keys().any(|node| scheduler::fits(state, *node, &key("new"), &spec, None, now).is_ok());
        let planned = scheduler::SchedulerView::new(state, now).place(request);
        prop_assert_eq!(planned.is_some(), anywhere);
        prop_assert_eq!(scheduler::unschedulable_reason(state, &key("new"), &spec, now).is_none(), anywhere);
        if let Some((node, ports)) = planned {
            prop_assert_eq!(scheduler::fits(state, node, &key("new"), &spec, Some(&ports), now), Ok(()));
            prop_assert_eq!(scheduler::explain_placement(state, &key("new"), &spec, now)[0].node, node);
        }
    }
}

/// While its release command runs, `w2` has room for one replica, until the replacements of `w1` take it.
#[test]
fn release_that_never_fits_is_rechecked_when_others_take_the_room() {
    let deploy = |workload, copies, cpu, way| Act::Deploy {
        workload,
        copies,
        cpu,
        version: 0,
        fixed: false,
        way,
    };
    let mut world = World::new(3);
    for act in [
        deploy(1, 0, 1822, 0),
        Act::Behave { release: 1, how: 3 },
        Act::Scale {
            workload: 1,
            copies: 3,
        },
        deploy(2, 4, 2179, 13),
        Act::Turn,
    ] {
        perform(&mut world, &act);
        // Each pass asserts that it skipped no workload with pending work.
        assert!((0..6).any(|_| !world.reconcile()), "not idle after {act:?}");
    }
}
