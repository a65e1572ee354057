//! Safety and liveness properties of deployments under any sequence of user actions and faults.

use std::collections::BTreeSet;

use proptest::prelude::{Strategy as Generates, *};

use super::properties::{Act, act, assert_converges, perform};
use super::{World, key, spec_version};
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::spec::{CanaryStep, CountOrPercent, Strategy as Way, UpdatePolicy};
use optimus_common::{AllocId, DeploymentId, Millicores, Span, Timestamp, WorkloadKey};
use optimus_core::deployments::{RELAPSES_MAX, RELEASE_STEP_MARGIN, ROUTERS_MAX_WAIT};
use optimus_core::scheduler;
use optimus_core::state::*;
use optimus_insight::view;

/// Returns whether the allocation is a replica that should run and whose node is up.
fn runs(state: &State, alloc: &Alloc) -> bool {
    alloc.run && !alloc.is_release_step() && state.nodes.get(&alloc.node).is_some_and(|n| n.up)
}

fn running(state: &State, key: &WorkloadKey) -> u32 {
    state.allocs_of(key).filter(|a| runs(state, a)).count() as u32
}

/// Counts the workload's slots that have a serving replica.
fn serving(state: &State, key: &WorkloadKey, replicas: u32) -> u32 {
    let serves = |a: &&std::sync::Arc<Alloc>| {
        runs(state, a) && a.index < replicas && a.is_ready() && a.draining_since.is_none()
    };
    state
        .allocs_of(key)
        .filter(serves)
        .map(|a| a.index)
        .collect::<BTreeSet<_>>()
        .len() as u32
}

fn update_of(state: &State, key: &WorkloadKey, release: u64) -> UpdatePolicy {
    state
        .release(key, release)
        .map_or_else(UpdatePolicy::default, |r| r.spec.update.clone())
}

fn active_deployments(state: &State) -> impl Iterator<Item = &std::sync::Arc<Deployment>> {
    state.deployments.values().filter(|d| !d.phase.is_final())
}

/// Returns the bounds of the current deployment: the number of slots, the allowed extra replicas, and the minimum
/// number of serving slots.
fn bounds(state: &State, workload: &Workload) -> (u32, u32, u32) {
    let newest = workload
        .deployment
        .and_then(|id| state.deployments.get(&id));
    let deployment = newest.filter(|d| {
        !d.phase.is_final() || optimus_core::state::keeps_previous_release(workload, d)
    });
    let update = update_of(state, &workload.key, workload.release);
    let replicas = workload.replicas;
    let slots = deployment
        .and_then(|d| d.from_replicas)
        .unwrap_or(replicas)
        .max(replicas);
    let surge = update
        .max_surge
        .map_or(update.parallel, |a| a.resolve_ceil(replicas));
    let is_migrating = state.allocs_of(&workload.key).any(|a| a.run && a.migrate);
    let extra = match deployment {
        Some(d) if d.phase.is_forward() && d.keeps_old() => {
            let beside = match d.strategy {
                Way::BlueGreen => replicas,
                _ => update.canary.resolve_ceil(replicas),
            };
            // During a drain, both sets migrate with the usual surge.
            beside + if is_migrating { surge } else { 0 }
        }
        _ => surge,
    };
    (
        slots,
        extra,
        replicas.saturating_sub(
            update
                .max_unavailable
                .map_or(update.parallel, |a| a.resolve_floor(replicas)),
        ),
    )
}

/// Asserts that a plan applied at `now` neither exceeded the replica limit nor stopped a replica that had to keep
/// serving.
///
/// `lost` holds the replicas whose node went down while they ran. After the node returns, they run beside their
/// replacements until those have settled.
fn check_plan(
    before: &State,
    after: &State,
    workload: &Workload,
    lost: &BTreeSet<AllocId>,
    now: Timestamp,
) {
    let key = &workload.key;
    let (slots, max_extra, min_serving) = bounds(before, workload);
    let returned = after
        .allocs_of(key)
        .filter(|a| runs(after, a) && lost.contains(&a.id))
        .count() as u32;
    let count_before = running(before, key);
    let count_after = running(after, key);
    assert!(
        count_after <= (slots + max_extra + returned).max(count_before),
        "{key}: {count_after} replicas run, but the limit is {slots} slots + {max_extra} extra + {returned} returned; {count_before} ran before"
    );

    let count_before = serving(before, key, workload.replicas);
    let count_after = serving(after, key, workload.replicas);
    let update = update_of(before, key, workload.release);
    // Without `max_unavailable`, one replica may stop even if too few are serving, or the rollout would never finish.
    let min_serving = if update.max_unavailable.is_some() {
        min_serving
    } else {
        min_serving.min(count_before.saturating_sub(1))
    };
    assert!(
        count_after >= count_before.min(min_serving),
        "{key}: {count_after} of {} serve, {min_serving} must; {count_before} did",
        workload.replicas
    );
    // Also, no replica stops first if its replacement could start beside it.
    let uses_defaults = update.max_unavailable.is_none() && update.max_surge.is_none();
    let release = before
        .release(key, workload.release)
        .filter(|_| uses_defaults && count_after < count_before);
    let full =
        release.is_none_or(|r| scheduler::unschedulable_reason(after, key, &r.spec, now).is_some());
    assert!(
        full,
        "{key}: serving replicas dropped to {count_after} from {count_before}, although a replacement could have started first"
    );
}

/// Replays the log and checks every plan. Each plan must be idempotent, and the replay must end in the same state.
fn check_every_plan(world: &World) {
    let mut state = State::default();
    let mut lost = BTreeSet::new();
    for (index, proposal) in &world.log {
        let before = state.clone();
        state.apply(*index, proposal.clone());
        match &proposal.command {
            Command::NodeDown { node } => {
                lost.extend(before.allocs_on(*node).filter(|a| a.run).map(|a| a.id))
            }
            Command::Plan(_) => {
                for workload in before.workloads.values().filter(|w| !w.stopped) {
                    check_plan(&before, &state, workload, &lost, proposal.at);
                }
                let mut reapplied = state.clone();
                reapplied.apply(*index, proposal.clone());
                assert!(reapplied == state, "the plan at {index} is not idempotent");
            }
            _ => {}
        }
    }
    assert_eq!(
        state.digest(),
        world.state.digest(),
        "a replay must produce the same state"
    );
}

/// Returns an upper bound for an unhindered deployment: one deadline for each wait for a replica, plus the timeouts of
/// the other waits.
fn max_duration(state: &State, deployment: &Deployment) -> Span {
    let replicas = state
        .workload(&deployment.key)
        .map_or(0, |w| w.replicas)
        .max(deployment.from_replicas.unwrap_or(0));
    let update = update_of(state, &deployment.key, deployment.release);
    // One wait for the first replica, and one after each ready replica until the last old one has stopped.
    let rollout = 1 + replicas;
    let steps = update.canary_steps();
    let (relapses, promotion, bakes, shifts) = match deployment.strategy {
        Way::Rolling => (0, 0, 0, 0),
        Way::BlueGreen => (RELAPSES_MAX, 1, update.hold.0, 1),
        Way::Canary => (
            RELAPSES_MAX,
            1,
            steps.iter().map(|s| s.bake.0).sum::<u64>(),
            steps.len() as u64,
        ),
    };
    // Waits for the start, the rollout, each relapse, the promotion and the rollback.
    let waits = 1 + rollout + relapses + promotion + rollout;
    let traffic_steps = (bakes + shifts * ROUTERS_MAX_WAIT.0) * u64::from(1 + relapses);
    // The deployment's own release command, and that of the previous deployment, which may still be running.
    let command = update
        .release
        .map_or(0, |step| 2 * (step.timeout.0 + RELEASE_STEP_MARGIN.0));
    Span(deployment.deadline.0 * u64::from(waits) + traffic_steps + command)
}

/// Immediately resumes or promotes every deployment that waits for a user.
fn unblock_deployments(world: &mut World) {
    let waits = |d: &&std::sync::Arc<Deployment>| {
        d.paused.is_some() || d.phase == DeploymentPhase::Promoting && d.keeps_old()
    };
    let waiting: Vec<_> = active_deployments(&world.state)
        .filter(waits)
        .map(|d| (d.key.clone(), d.paused.is_some()))
        .collect();
    for (key, paused) in waiting {
        let action = if paused {
            DeploymentAction::Resume
        } else {
            DeploymentAction::Promote
        };
        let deployment = DeploymentId(world.next_id());
        world.apply(Command::ControlDeployment {
            key,
            action,
            reason: None,
            deployment,
        });
    }
}

/// Generates actions on `w0` during a rollout, weighted toward single steps of progress.
fn action_during_rollout() -> impl Generates<Value = Act> {
    prop_oneof![
        6 => Just(Act::Turn),
        3 => (1u8..4).prop_map(Act::Pass),
        3 => (0u8..7).prop_map(|how| Act::Steer { workload: 0, how }),
        2 => (0u8..6).prop_map(|copies| Act::Scale { workload: 0, copies }),
        3 => (0u8..3, 0u8..3).prop_map(|(node, how)| Act::Tend { node, how }),
        1 => (0u8..3).prop_map(Act::NodeDown),
        1 => (0u8..3).prop_map(Act::NodeUp),
        2 => (1u8..4, 0u8..4).prop_map(|(release, how)| Act::Behave { release, how }),
        1 => (0u8..40).prop_map(Act::Ack),
    ]
}

/// Like [`action_during_rollout`], but the old release stays healthy and two of the three nodes are always available.
fn benign_action() -> impl Generates<Value = Act> {
    prop_oneof![
        4 => Just(Act::Turn),
        2 => (1u8..4).prop_map(Act::Pass),
        1 => (0u8..3).prop_map(|how| Act::Tend { node: 0, how }),
        1 => (0u8..4).prop_map(|how| Act::Behave { release: 2, how }),
        1 => Just(Act::Steer { workload: 0, how: 1 }),
    ]
}

/// Builds a world in which release 1 of `w0` runs and release 2 has just been deployed with `parallel = version + 1`.
fn updated(copies: u8, cpu: u16, version: u8, fixed: bool, way: u8) -> World {
    let mut world = World::new(3);
    let deploy = |version| Act::Deploy {
        workload: 0,
        copies,
        cpu,
        version,
        fixed,
        way,
    };
    perform(&mut world, &deploy(0));
    perform(&mut world, &Act::Pass(12));
    perform(&mut world, &deploy(version));
    world
}

proptest! {
    #[test]
    fn property_replica_count_stays_within_bounds(acts in proptest::collection::vec(act(), 1..20)) {
        let mut world = World::new(3);
        for act in &acts {
            perform(&mut world, act);
        }
        check_every_plan(&world);
    }

    #[test]
    fn property_rollout_is_safe_under_any_actions(
        copies in 1u8..6, cpu in 10u16..1500, version in 1u8..3, fixed: bool, way in 0u8..16,
        acts in proptest::collection::vec(action_during_rollout(), 1..25),
    ) {
        let mut world = updated(copies, cpu, version, fixed, way);
        for act in &acts {
            perform(&mut world, act);
        }
        assert_converges(&mut world);
        check_every_plan(&world);
    }

    #[test]
    fn property_abort_at_any_time_restores_old_release(
        copies in 1u8..5, version in 1u8..3, way in 0u8..16, acts in proptest::collection::vec(benign_action(), 0..20),
    ) {
        let mut world = updated(copies, 100, version, false, way);
        let old = world.replicas_of("w0", 1);
        prop_assert_eq!(old.len(), usize::from(copies));
        for act in &acts {
            perform(&mut world, act);
        }
        let deployment = world.deployment("w0");
        if deployment.phase.is_final() {
            return Ok(()); // Too late to abort.
        }
        let kept = deployment.keeps_old() && !acts.iter().any(|act| matches!(act, Act::Tend { .. }));
        let is_rolling_back = deployment.phase == DeploymentPhase::RollingBack;
        let answer = world.deployment_action("w0", DeploymentAction::Abort);
        prop_assert!(is_rolling_back || matches!(answer, ApplyResult::Done { .. }), "{answer:?}");
        world.run(max_duration(&world.state, &deployment).0 / 1000);

        let ended = if is_rolling_back { DeploymentPhase::RolledBack } else { DeploymentPhase::Cancelled };
        prop_assert_eq!(world.phase("w0"), ended);
        let replicas = world.replicas("w0");
        prop_assert!(replicas.iter().all(|a| a.release == 1 && a.is_ready()), "{replicas:?}");
        prop_assert!(replicas.iter().map(|a| a.index).eq(0..u32::from(copies)), "{replicas:?}");
        prop_assert!(!kept || replicas.iter().map(|a| a.id).eq(old), "the old replicas must not be replaced");
        check_every_plan(&world);
    }

    /// Faults are never repaired. Only the pending user decisions are made.
    #[test]
    fn property_every_deployment_ends_within_its_deadlines(acts in proptest::collection::vec(act(), 1..15)) {
        let mut world = World::new(3);
        for act in &acts {
            perform(&mut world, act);
        }
        unblock_deployments(&mut world);
        let ends: Vec<(DeploymentId, Timestamp)> = active_deployments(&world.state).map(|d| (d.id, world.now + max_duration(&world.state, d))).collect();
        while active_deployments(&world.state).any(|d| ends.iter().any(|(id, by)| d.id == *id && world.now <= *by)) {
            unblock_deployments(&mut world);
            world.run(1);
            for deployment in active_deployments(&world.state) {
                // A running release command has its own timeout.
                let begun = deployment.prepared || update_of(&world.state, &deployment.key, deployment.release).release.is_none();
                let until = view::deployment(&world.state, deployment).deadline_at;
                prop_assert!(!begun || until.is_none_or(|at| at >= world.now), "{deployment:?} should have advanced at {until:?}");
            }
        }
        for deployment in world.state.deployments.values() {
            prop_assert!(deployment.phase.is_final(), "{deployment:?} never ended");
        }
        world.run(60);
        prop_assert!(!world.reconcile() || !world.behaviour.is_empty(), "the reconciler must be idle");
    }

    /// A rollout takes one pass per `parallel` replicas, plus a fixed number for the traffic steps.
    #[test]
    fn property_each_strategy_converges_in_minimal_passes(copies in 1u32..12, parallel in 1u32..5, way in 0u8..3, nodes in 1usize..4) {
        let canary = CountOrPercent::Percent(30);
        let spec = |version| {
            let mut spec = spec_version(version);
            spec.replicas = Some(copies);
            spec.resources.cpu = Millicores(100);
            spec.update = UpdatePolicy {
                strategy: [Way::Rolling, Way::Canary, Way::BlueGreen][usize::from(way)],
                parallel,
                canary,
                steps: vec![CanaryStep { weight: 10, bake: Span(0) }, CanaryStep { weight: 50, bake: Span(0) }],
                hold: Span(0),
                deadline: Span::secs(30),
                ..UpdatePolicy::default()
            };
            spec
        };
        let mut world = World::new(nodes);
        world.deploy("web", spec(1));
        world.run(1);
        world.deploy("web", spec(2));
        let mut passes = 0;
        loop {
            let decided = world.reconcile();
            prop_assert_eq!(serving(&world.state, &key("web"), copies), copies, "with enough capacity, every slot must keep serving");
            passes += u32::from(decided);
            if !(world.step_agents() | decided) {
                break;
            }
        }
        prop_assert!(world.replicas("web").len() as u32 == copies && world.replicas("web").iter().all(|a| a.release == 2));
        let (one_by_one, steps) = [(copies, 2), (copies - canary.resolve_ceil(copies), 8), (0, 6)][usize::from(way)];
        prop_assert!(passes <= one_by_one.div_ceil(parallel) + steps, "{passes} passes for {copies} replicas");
        check_every_plan(&world);
    }
}
