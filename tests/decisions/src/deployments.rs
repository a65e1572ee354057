//! Step-by-step tests of each deployment strategy.

use super::*;
use optimus_common::spec::{CanaryStep, CountOrPercent};
use optimus_core::deployments::RELAPSES_MAX;

impl World {
    pub(super) fn deployment_action(
        &mut self,
        name: &str,
        action: DeploymentAction,
    ) -> ApplyResult {
        let deployment = DeploymentId(self.next_id());
        self.apply(Command::ControlDeployment {
            key: key(name),
            action,
            reason: Some("because".into()),
            deployment,
        })
    }

    /// Returns the replicas of a release that should run.
    pub(super) fn replicas_of(&self, name: &str, release: u64) -> Vec<AllocId> {
        self.replicas(name)
            .iter()
            .filter(|a| a.release == release)
            .map(|a| a.id)
            .collect()
    }

    pub(super) fn ready_of(&self, name: &str, release: u64) -> usize {
        self.replicas(name)
            .iter()
            .filter(|a| a.release == release && a.is_ready())
            .count()
    }

    pub(super) fn phase(&self, name: &str) -> DeploymentPhase {
        self.deployment(name).phase
    }

    /// Reports that a replica has failed for good.
    pub(super) fn kill(&mut self, id: AllocId) {
        let alloc = self.state.allocs[&id].clone();
        self.seq += 1;
        let reason = Some(Reason::StartFailed {
            step: "go on".into(),
            error: "killed".into(),
        });
        let old = AllocStatus::clone(alloc.status.as_ref().unwrap());
        let status = AllocStatus {
            seq: self.seq,
            phase: Phase::Failed,
            ready: false,
            ready_since: None,
            reason,
            ..old
        };
        self.apply(Command::Report {
            node: alloc.node,
            statuses: vec![status],
            gone: vec![],
        });
    }
}

pub(super) fn versioned_spec(n: u32, replicas: u32, update: UpdatePolicy) -> WorkloadSpec {
    let mut spec = WorkloadSpec {
        replicas: Some(replicas),
        update: UpdatePolicy {
            deadline: Span::secs(30),
            ..update
        },
        ..spec_version(n)
    };
    spec.resources.cpu = Millicores(50);
    spec
}

pub(super) fn canary() -> UpdatePolicy {
    let steps = vec![
        CanaryStep {
            weight: 10,
            bake: Span::secs(5),
        },
        CanaryStep {
            weight: 50,
            bake: Span::secs(5),
        },
    ];
    UpdatePolicy {
        strategy: Strategy::Canary,
        canary: CountOrPercent::Count(2),
        steps,
        auto_promote: false,
        parallel: 2,
        ..UpdatePolicy::default()
    }
}

pub(super) fn blue_green() -> UpdatePolicy {
    UpdatePolicy {
        strategy: Strategy::BlueGreen,
        hold: Span::secs(5),
        ..UpdatePolicy::default()
    }
}

pub(super) fn rolling(parallel: u32) -> UpdatePolicy {
    UpdatePolicy {
        parallel,
        ..UpdatePolicy::default()
    }
}

/// Builds a world in which release 1 runs with the given number of replicas and release 2 has just been deployed.
pub(super) fn updated(replicas: u32, update: &UpdatePolicy) -> World {
    let mut world = World::new(2);
    world.deploy("web", versioned_spec(1, replicas, update.clone()));
    world.run(3);
    assert_eq!(world.phase("web"), DeploymentPhase::Succeeded);
    world.deploy("web", versioned_spec(2, replicas, update.clone()));
    world
}

#[test]
fn canaries_run_beside_old_replicas_until_promoted() {
    let mut world = updated(10, &canary());
    let old = world.replicas_of("web", 1);
    world.run(1);
    let canaries = world.replicas_of("web", 2);
    assert_eq!(
        (world.replicas_of("web", 1), canaries.len()),
        (old.clone(), 2)
    );
    assert_eq!(
        world
            .replicas("web")
            .iter()
            .filter(|a| a.release == 2)
            .map(|a| a.index)
            .collect::<Vec<_>>(),
        [0, 1]
    );
    assert_eq!(
        (world.phase("web"), world.deployment("web").weight),
        (DeploymentPhase::Baking, Some(10))
    );
    world.run(5);
    assert_eq!(
        (world.phase("web"), world.deployment("web").weight),
        (DeploymentPhase::Baking, Some(50))
    );
    world.run(5);
    assert_eq!(world.phase("web"), DeploymentPhase::Promoting);
    // Waiting for a manual promotion never times out.
    world.run(100);
    assert_eq!(world.phase("web"), DeploymentPhase::Promoting);
    let shown = view::deployment(&world.state, &world.deployment("web"));
    assert_eq!(
        (shown.reason.unwrap().code.as_str(), shown.deadline_at),
        ("OPT-2511", None)
    );
    assert_eq!(
        shown
            .steps
            .iter()
            .map(|s| s.status.as_str())
            .collect::<Vec<_>>(),
        ["done", "current"]
    );

    assert!(matches!(
        world.deployment_action("web", DeploymentAction::Promote),
        ApplyResult::Done { .. }
    ));
    world.reconcile();
    assert!(
        canaries
            .iter()
            .all(|id| world.replicas_of("web", 2).contains(id)),
        "the canaries must be kept after promotion"
    );
    let running = world.replicas_of("web", 1);
    assert_eq!(
        running.len(),
        8,
        "the old replicas in the canaries' slots must stop"
    );
    assert_eq!(
        world.replicas_of("web", 2).len(),
        4,
        "the next two replicas must be replaced"
    );
    world.run(10);
    assert_eq!(
        (
            world.phase("web"),
            world.replicas_of("web", 1).len(),
            world.ready_of("web", 2)
        ),
        (DeploymentPhase::Succeeded, 0, 10)
    );
    assert_eq!(world.state.workload(&key("web")).unwrap().stable, Some(2));

    // The history lists the phases and traffic weights in order.
    let history = view::deployment(&world.state, &world.deployment("web")).way;
    assert!(history.is_sorted_by_key(|entry| entry.at));
    let mut weights: Vec<_> = history.iter().filter_map(|entry| entry.weight).collect();
    weights.dedup();
    assert_eq!(
        (history[0].phase, weights),
        (DeploymentPhase::Preparing, vec![0, 10, 50])
    );
    assert_eq!(
        history.last().map(|entry| entry.phase),
        Some(DeploymentPhase::Succeeded)
    );
}

#[test]
fn broken_release_rolls_back_without_touching_old_replicas() {
    for update in [canary(), blue_green()] {
        for behaviour in [
            Behaviour::NeverReady,
            Behaviour::Crashes,
            Behaviour::PortTaken,
        ] {
            let mut world = World::new(2);
            world.deploy("web", versioned_spec(1, 4, update.clone()));
            world.run(3);
            let old = world.replicas_of("web", 1);
            world.behaviour.insert(2, behaviour);
            world.deploy("web", versioned_spec(2, 4, update.clone()));
            world.run(120);
            let deployment = world.deployment("web");
            assert_eq!(
                deployment.phase,
                DeploymentPhase::RolledBack,
                "{:?} {behaviour:?}: {deployment:?}",
                update.strategy
            );
            assert_eq!(
                world
                    .replicas("web")
                    .iter()
                    .map(|a| a.id)
                    .collect::<Vec<_>>(),
                old
            );
            assert!(deployment.reason.is_some_and(|r| !r.is_benign()));
            assert_eq!(
                world.state.workload(&key("web")).unwrap().newest,
                2,
                "a rollback must not create a release"
            );
        }
    }
}

#[test]
fn canary_crash_during_bake_rolls_back() {
    let mut world = updated(4, &canary());
    let old = world.replicas_of("web", 1);
    world.run(2);
    assert_eq!(world.phase("web"), DeploymentPhase::Baking);
    world.behaviour.insert(2, Behaviour::Crashes);
    world.run(3);
    assert_eq!(
        (world.phase("web"), world.replicas_of("web", 1)),
        (DeploymentPhase::RolledBack, old)
    );
    assert!(world.replicas_of("web", 2).is_empty());
}

#[test]
fn old_replica_lost_during_canary_is_replaced_by_old_release() {
    for update in [canary(), blue_green()] {
        let mut world = updated(4, &update);
        world.run(2);
        assert_eq!(world.phase("web"), DeploymentPhase::Baking);
        for slot in [0, 3] {
            let dead = world
                .replicas("web")
                .iter()
                .find(|a| a.release == 1 && a.index == slot)
                .unwrap()
                .id;
            world.kill(dead);
            world.run(1);
            let successor = world
                .replicas("web")
                .iter()
                .find(|a| a.release == 1 && a.index == slot)
                .unwrap()
                .clone();
            assert!(successor.id != dead && successor.is_ready());
        }
        assert_eq!(world.replicas_of("web", 1).len(), 4);
    }
}

#[test]
fn blue_green_switches_at_once_and_keeps_the_old_set_for_a_while() {
    let mut world = updated(4, &blue_green());
    let old = world.replicas_of("web", 1);
    world.reconcile();
    assert_eq!(
        (
            world.replicas_of("web", 1),
            world.replicas_of("web", 2).len()
        ),
        (old.clone(), 4),
        "the whole new set must start at once"
    );
    assert_eq!(world.deployment("web").weight, Some(0));
    world.run(4);
    assert_eq!(
        (world.phase("web"), world.deployment("web").weight),
        (DeploymentPhase::Baking, Some(100))
    );
    assert_eq!(world.replicas_of("web", 1), old);
    // A rollback within the hold time is immediate, because no replica has to start.
    let mut rolled_back = World {
        state: world.state.clone(),
        log: vec![],
        behaviour: BTreeMap::new(),
        ..world
    };
    assert!(matches!(
        rolled_back.deployment_action("web", DeploymentAction::RollBack { to: None }),
        ApplyResult::Done { .. }
    ));
    assert_eq!(
        (
            rolled_back.deployment("web").weight,
            rolled_back.ready_of("web", 1)
        ),
        (Some(0), 4)
    );
    rolled_back.run(2);
    assert_eq!(
        (rolled_back.phase("web"), rolled_back.replicas_of("web", 1)),
        (DeploymentPhase::RolledBack, old.clone())
    );

    let mut world = updated(4, &blue_green());
    world.run(9);
    assert_eq!(
        (
            world.phase("web"),
            world.replicas_of("web", 1).len(),
            world.ready_of("web", 2)
        ),
        (DeploymentPhase::Succeeded, 0, 4)
    );
}

#[test]
fn manual_blue_green_waits_before_switch() {
    let mut world = updated(
        2,
        &UpdatePolicy {
            auto_promote: false,
            ..blue_green()
        },
    );
    world.run(50);
    assert_eq!(
        (world.phase("web"), world.deployment("web").weight),
        (DeploymentPhase::Promoting, Some(0))
    );
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::Promote),
        ApplyResult::Done { .. }
    ));
    world.run(2);
    assert_eq!(
        (world.phase("web"), world.deployment("web").weight),
        (DeploymentPhase::Baking, Some(100))
    );
    world.run(10);
    assert_eq!(world.phase("web"), DeploymentPhase::Succeeded);
}

#[test]
fn abort_in_any_phase_restores_old_release() {
    for update in [rolling(1), rolling(3), canary(), blue_green()] {
        for looks in 0..12 {
            let mut world = updated(4, &update);
            for _ in 0..looks {
                world.reconcile();
                world.step_agents();
                world.now = world.now + Span::secs(1);
            }
            if world.phase("web").is_final() {
                break;
            }
            assert!(
                matches!(
                    world.deployment_action("web", DeploymentAction::Abort),
                    ApplyResult::Done { .. }
                ),
                "{update:?} after {looks}"
            );
            world.run(40);
            assert_eq!(
                world.phase("web"),
                DeploymentPhase::Cancelled,
                "{update:?} after {looks} looks"
            );
            assert_eq!(
                (world.ready_of("web", 1), world.replicas("web").len()),
                (4, 4),
                "{update:?} after {looks} looks"
            );
            assert!(matches!(
                world.deployment("web").reason,
                Some(Reason::Aborted { .. })
            ));
        }
    }
}

#[test]
fn at_most_parallel_replicas_are_unproven() {
    for healthy in 0..=4usize {
        let mut world = updated(10, &rolling(4));
        world.reconcile();
        assert_eq!(
            (
                world.replicas_of("web", 1).len(),
                world.replicas_of("web", 2).len()
            ),
            (10, 4)
        );
        // `healthy` of the four become ready, and the others do not report.
        let new: Vec<Arc<Alloc>> = world
            .replicas("web")
            .into_iter()
            .filter(|a| a.release == 2)
            .take(healthy)
            .collect();
        for alloc in new {
            let status = world.next_status(&alloc).unwrap();
            world.apply(Command::Report {
                node: alloc.node,
                statuses: vec![status],
                gone: vec![],
            });
        }
        while world.reconcile() {}
        assert_eq!(
            world.replicas_of("web", 2).len(),
            4 + healthy,
            "one more replica must start for each one that became ready"
        );
        assert_eq!(
            world.replicas_of("web", 2).len() - world.ready_of("web", 2),
            4
        );
    }
}

#[test]
fn rollout_halts_while_new_replica_crashes() {
    let mut world = updated(6, &rolling(2));
    world.reconcile();
    let new: Vec<Arc<Alloc>> = world
        .replicas("web")
        .into_iter()
        .filter(|a| a.release == 2)
        .collect();
    let healthy = world.next_status(&new[0]).unwrap();
    world.behaviour.insert(2, Behaviour::Crashes);
    let crashing = world.next_status(&new[1]).unwrap();
    for (alloc, status) in new.iter().zip([healthy, crashing]) {
        world.apply(Command::Report {
            node: alloc.node,
            statuses: vec![status],
            gone: vec![],
        });
    }
    while world.reconcile() {}
    assert_eq!(world.replicas_of("web", 2).len(), 2);
}

#[test]
fn paused_deployment_neither_advances_nor_fails() {
    let mut world = updated(4, &rolling(1));
    world.reconcile();
    world.step_agents();
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::Pause),
        ApplyResult::Done { .. }
    ));
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::Pause),
        ApplyResult::Unchanged { .. }
    ));
    let before: Vec<AllocId> = world.replicas("web").iter().map(|a| a.id).collect();
    world.run(100);
    assert_eq!(
        world
            .replicas("web")
            .iter()
            .map(|a| a.id)
            .collect::<Vec<_>>(),
        before
    );
    assert_eq!(
        view::deployment(&world.state, &world.deployment("web"))
            .reason
            .unwrap()
            .message,
        "paused since 1970-01-01T00:16:43.000Z: because"
    );
    // A replica that fails during the pause is replaced with its own release.
    let dead = world
        .replicas("web")
        .iter()
        .find(|a| a.release == 1 && a.index == 3)
        .unwrap()
        .id;
    world.kill(dead);
    world.run(2);
    assert_eq!(
        (world.replicas_of("web", 1).len(), world.ready_of("web", 1)),
        (4, 4)
    );
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::Resume),
        ApplyResult::Done { .. }
    ));
    world.run(10);
    assert_eq!(
        (world.phase("web"), world.ready_of("web", 2)),
        (DeploymentPhase::Succeeded, 4)
    );
}

#[test]
fn label_change_updates_in_place() {
    let mut world = updated(3, &canary());
    world.deployment_action("web", DeploymentAction::Abort);
    world.run(3);
    let before: Vec<AllocId> = world.replicas("web").iter().map(|a| a.id).collect();
    let mut relabelled = versioned_spec(1, 2, canary());
    relabelled.labels.insert("team".into(), "shop".into());
    world.deploy("web", relabelled);
    world.run(1);
    assert_eq!(
        world
            .replicas("web")
            .iter()
            .map(|a| (a.id, a.release))
            .collect::<Vec<_>>(),
        [(before[0], 3), (before[1], 3)]
    );
    assert_eq!(world.phase("web"), DeploymentPhase::Succeeded);
}

#[test]
fn failed_restart_has_no_rollback_target() {
    let mut world = World::new(1);
    world.deploy("web", versioned_spec(1, 3, rolling(1)));
    world.run(2);
    let before = world.replicas_of("web", 1);
    world.behaviour.insert(2, Behaviour::NeverReady);
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Restart {
        key: key("web"),
        deployment,
    });
    world.run(60);
    let deployment = world.deployment("web");
    assert_eq!(deployment.phase, DeploymentPhase::Failed);
    assert!(
        deployment.reason.unwrap().to_string().contains(
            "the previous release 1 has the same spec, so there is nothing to roll back to"
        )
    );
    assert_eq!(
        (world.replicas_of("web", 1), world.replicas("web").len()),
        (before, 3),
        "replicas that were not replaced must keep running"
    );
}

#[test]
fn without_auto_rollback_old_release_replaces_lost_replicas() {
    let update = UpdatePolicy {
        auto_rollback: false,
        ..rolling(1)
    };
    let mut world = updated(3, &update);
    world.reconcile();
    world.step_agents();
    world.reconcile();
    world.behaviour.insert(2, Behaviour::NeverReady);
    world.run(60);
    assert_eq!(world.phase("web"), DeploymentPhase::Failed);
    let old = world.replicas_of("web", 1);
    assert_eq!((old.len(), world.replicas_of("web", 2).len()), (2, 1));
    world.kill(old[0]);
    world.run(3);
    assert_eq!(
        (world.ready_of("web", 1), world.replicas_of("web", 2).len()),
        (2, 1)
    );
    // Roll back manually later.
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::RollBack { to: None }),
        ApplyResult::Done { .. }
    ));
    world.run(5);
    assert_eq!(
        (world.ready_of("web", 1), world.phase("web")),
        (3, DeploymentPhase::Succeeded)
    );
    assert_eq!(world.state.workload(&key("web")).unwrap().newest, 2);
}

#[test]
fn manual_rollback_skips_canary() {
    let mut world = updated(
        3,
        &UpdatePolicy {
            auto_promote: true,
            ..canary()
        },
    );
    world.run(20);
    assert_eq!(world.phase("web"), DeploymentPhase::Succeeded);
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::RollBack { to: Some(9) }),
        ApplyResult::Refused(CommandError::NoSuchRelease { .. })
    ));
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::RollBack { to: Some(2) }),
        ApplyResult::Refused(CommandError::InvalidDeploymentAction { .. })
    ));
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::RollBack { to: None }),
        ApplyResult::Done { .. }
    ));
    world.run(5);
    let deployment = world.deployment("web");
    assert_eq!(
        (deployment.trigger, deployment.strategy, deployment.phase),
        (
            DeploymentTrigger::Rollback,
            Strategy::Rolling,
            DeploymentPhase::Succeeded
        )
    );
    assert_eq!(
        (
            world.ready_of("web", 1),
            world.state.workload(&key("web")).unwrap().newest
        ),
        (3, 2)
    );
}

#[test]
fn a_failed_release_can_be_tried_again() {
    let mut world = World::new(1);
    world.deploy("web", versioned_spec(1, 2, rolling(1)));
    world.run(2);
    world.behaviour.insert(2, Behaviour::NeverReady);
    world.deploy("web", versioned_spec(2, 2, rolling(1)));
    world.run(60);
    assert_eq!(world.phase("web"), DeploymentPhase::RolledBack);
    world.behaviour.clear();
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::Retry),
        ApplyResult::Done { .. }
    ));
    world.run(5);
    assert_eq!(
        (world.phase("web"), world.ready_of("web", 2)),
        (DeploymentPhase::Succeeded, 2)
    );
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::Retry),
        ApplyResult::Refused(CommandError::InvalidDeploymentAction { .. })
    ));
}

#[test]
fn deployment_waits_for_dependencies() {
    let mut world = World::new(1);
    world.behaviour.insert(1, Behaviour::NeverReady);
    world.deploy("db", versioned_spec(1, 1, rolling(1)));
    world.deploy(
        "web",
        versioned_spec(
            1,
            1,
            UpdatePolicy {
                after: vec![Name::new("db").unwrap()],
                ..rolling(1)
            },
        ),
    );
    world.run(5);
    assert_eq!(
        (world.phase("web"), world.replicas("web").len()),
        (DeploymentPhase::Preparing, 0)
    );
    let shown = view::deployment(&world.state, &world.deployment("web"));
    assert_eq!(shown.reason.unwrap().message, "waiting for db to be ready");
    world.behaviour.clear();
    world.run(5);
    assert_eq!(
        (world.phase("web"), world.ready("web")),
        (DeploymentPhase::Succeeded, 1)
    );
}

#[test]
fn unschedulable_update_leaves_replicas_untouched() {
    let mut world = World::new(1);
    world.deploy("web", versioned_spec(1, 2, rolling(1)));
    world.run(2);
    let before = world.replicas_of("web", 1);
    let mut huge = versioned_spec(2, 2, rolling(1));
    huge.resources.memory_request = Bytes(1 << 50);
    world.deploy("web", huge);
    world.run(40);
    let deployment = world.deployment("web");
    assert_eq!(
        (deployment.phase, world.replicas_of("web", 1)),
        (DeploymentPhase::RolledBack, before)
    );
    assert!(
        deployment
            .reason
            .unwrap()
            .to_string()
            .contains("unschedulable")
    );
    assert_eq!(
        world
            .state
            .events
            .values()
            .filter(|e| e.kind == EventKind::ReplicaPlaced)
            .count(),
        2
    );
}

#[test]
fn rollout_respects_max_surge_and_max_unavailable() {
    let cases = [
        (
            Some(CountOrPercent::Count(0)),
            Some(CountOrPercent::Count(2)),
            10,
            8,
        ),
        (
            Some(CountOrPercent::Count(1)),
            Some(CountOrPercent::Count(0)),
            11,
            10,
        ),
        (
            Some(CountOrPercent::Percent(20)),
            Some(CountOrPercent::Percent(10)),
            12,
            9,
        ),
    ];
    for (max_surge, max_unavailable, max_replicas, min_ready) in cases {
        let mut world = updated(
            10,
            &UpdatePolicy {
                max_surge,
                max_unavailable,
                ..rolling(5)
            },
        );
        for _ in 0..200 {
            let decided = world.reconcile();
            let replicas = world.replicas("web");
            assert!(replicas.len() <= max_replicas, "{} copies", replicas.len());
            assert!(
                world.ready("web") >= min_ready,
                "{} ready",
                world.ready("web")
            );
            if !(world.step_agents() | decided) {
                break;
            }
        }
        assert_eq!(
            (world.phase("web"), world.ready_of("web", 2)),
            (DeploymentPhase::Succeeded, 10)
        );
    }
}

#[test]
fn an_automatic_promotion_needs_every_canary() {
    let mut world = updated(
        4,
        &UpdatePolicy {
            auto_promote: true,
            ..canary()
        },
    );
    world.run(4);
    // One canary becomes unready, so the deployment returns to the health phase and is not promoted.
    let one = world.replicas_of("web", 2)[0];
    let alloc = world.state.allocs[&one].clone();
    let old = AllocStatus::clone(alloc.status.as_ref().unwrap());
    world.seq += 1;
    let status = AllocStatus {
        seq: world.seq,
        ready: false,
        reason: Some(Reason::Starting),
        ..old
    };
    world.apply(Command::Report {
        node: alloc.node,
        statuses: vec![status],
        gone: vec![],
    });
    world.reconcile();
    assert_eq!(
        (world.phase("web"), world.deployment("web").relapses),
        (DeploymentPhase::Health, 1)
    );
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::Promote),
        ApplyResult::Refused(CommandError::InvalidDeploymentAction { .. })
    ));
    world.run(30);
    assert_eq!(world.phase("web"), DeploymentPhase::Succeeded);
}

#[test]
fn canary_steps_and_node_flaps_are_not_relapses() {
    let steps = (1..=6)
        .map(|n| CanaryStep {
            weight: n * 10,
            bake: Span::secs(1),
        })
        .collect();
    let mut world = updated(4, &UpdatePolicy { steps, ..canary() });
    world.run(10);
    let deployment = world.deployment("web");
    assert_eq!(
        (deployment.phase, deployment.step, deployment.relapses),
        (DeploymentPhase::Promoting, 5, 0)
    );
    for _ in 0..=RELAPSES_MAX {
        let node = world.state.allocs[&world.replicas_of("web", 2)[0]].node;
        let facts = world.state.nodes[&node].facts.clone();
        world.apply(Command::NodeDown { node });
        world.run(10);
        world.apply(Command::NodeUp { node, facts });
        world.run(10);
    }
    assert_eq!(
        (world.phase("web"), world.deployment("web").relapses),
        (DeploymentPhase::Promoting, 0)
    );
}

#[test]
fn a_canary_on_a_lost_node_is_not_promoted() {
    let mut world = updated(4, &canary());
    world.run(12);
    assert_eq!(world.phase("web"), DeploymentPhase::Promoting);
    let node = world.state.allocs[&world.replicas_of("web", 2)[0]].node;
    world.apply(Command::NodeDown { node });
    let answer = world.deployment_action("web", DeploymentAction::Promote); // The leader has not reconciled yet.
    assert!(
        matches!(
            answer,
            ApplyResult::Refused(CommandError::InvalidDeploymentAction { .. })
        ),
        "{answer:?}"
    );
}

#[test]
fn scaling_during_canary_uses_old_release() {
    let mut world = World::new(2);
    world.deploy("web", versioned_spec(1, 4, canary()));
    world.run(3);
    world.deploy("web", versioned_spec(2, 6, canary()));
    world.run(2);
    assert_eq!(
        (
            world.replicas_of("web", 1).len(),
            world.replicas_of("web", 2).len()
        ),
        (4, 2)
    );
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Scale {
        key: key("web"),
        replicas: 5,
        deployment,
    });
    world.run(2);
    assert_eq!(
        (
            world.replicas_of("web", 1).len(),
            world.replicas_of("web", 2).len()
        ),
        (5, 2)
    );
    world.run(20);
    world.deployment_action("web", DeploymentAction::Promote);
    world.run(20);
    assert_eq!(
        (world.phase("web"), world.ready_of("web", 2)),
        (DeploymentPhase::Succeeded, 5)
    );
}

#[test]
fn rollback_restores_replica_count() {
    let mut world = World::new(1);
    world.deploy("web", versioned_spec(1, 3, rolling(1)));
    world.run(2);
    world.behaviour.insert(2, Behaviour::Crashes);
    world.deploy("web", versioned_spec(2, 5, rolling(1)));
    world.run(40);
    assert_eq!(
        (
            world.phase("web"),
            world.replicas("web").len(),
            world.ready_of("web", 1)
        ),
        (DeploymentPhase::RolledBack, 3, 3)
    );
}

/// Reports each replica's effective limits.
fn report_limits(world: &mut World, limits_of: impl Fn(&Alloc) -> (Resources, Option<Reason>)) {
    for alloc in world.replicas("web") {
        let (limits, reason) = limits_of(&alloc);
        world.seq += 1;
        let status = AllocStatus {
            seq: world.seq,
            limits: Some(limits),
            reason,
            ..AllocStatus::clone(alloc.status.as_ref().unwrap())
        };
        world.apply(Command::Report {
            node: alloc.node,
            statuses: vec![status],
            gone: vec![],
        });
    }
}

#[test]
fn resize_applies_in_place_once_agents_confirm() {
    let mut world = World::new(2);
    world.deploy("web", spec());
    world.run(2);
    let before = world.replicas("web");
    let old = spec().resources;
    report_limits(&mut world, |_| (old, None));
    let resize = |world: &mut World, limits: NewLimits| {
        let deployment = DeploymentId(world.next_id());
        world.apply(Command::Resize {
            key: key("web"),
            limits,
            replicas: None,
            deployment,
        })
    };
    let more = NewLimits {
        cpu: Some(Millicores(700)),
        memory_limit: Some(Bytes::mib(256)),
        ..NewLimits::default()
    };
    assert!(matches!(resize(&mut world, more), ApplyResult::Done { .. }));
    assert!(matches!(
        resize(
            &mut world,
            NewLimits {
                cpu: Some(Millicores(1)),
                ..more
            }
        ),
        ApplyResult::Refused(CommandError::InvalidDeploymentAction { .. })
    ));
    world.run(2);
    assert_eq!(
        world.phase("web"),
        DeploymentPhase::Health,
        "the deployment must wait until agents confirm the new limits"
    );
    let ids = |world: &World| {
        world
            .replicas("web")
            .iter()
            .map(|a| (a.id, a.release))
            .collect::<Vec<_>>()
    };
    let new = more.applied_to(old);
    for _ in 0..3 {
        report_limits(&mut world, |a| {
            (if a.release == 2 { new } else { old }, None)
        });
        world.run(1);
    }
    assert_eq!(world.phase("web"), DeploymentPhase::Succeeded);
    assert_eq!(
        ids(&world),
        before.iter().map(|a| (a.id, 2)).collect::<Vec<_>>()
    );
    assert!(matches!(
        resize(&mut world, more),
        ApplyResult::Unchanged { .. }
    ));

    // The agent rejects a limit below current usage, so the old limits are restored.
    resize(
        &mut world,
        NewLimits {
            memory_limit: Some(Bytes::mib(8)),
            ..NewLimits::default()
        },
    );
    world.run(1);
    let refused = Reason::LimitNotEnforceable {
        what: "memory".into(),
        why: "64 MiB are in use".into(),
    };
    report_limits(&mut world, |a| {
        (new, (a.release == 3).then(|| refused.clone()))
    });
    world.run(3);
    let deployment = world.deployment("web");
    assert_eq!(deployment.phase, DeploymentPhase::RolledBack);
    assert!(
        deployment
            .reason
            .unwrap()
            .to_string()
            .contains("64 MiB are in use")
    );
    assert_eq!(
        ids(&world),
        before.iter().map(|a| (a.id, 2)).collect::<Vec<_>>()
    );
}

#[test]
fn cpu_ranges_are_placed_by_their_request_and_run_on_older_agents() {
    let mut world = World::new(1);
    let mut range = WorkloadSpec {
        replicas: Some(12),
        ports: vec![],
        ..spec()
    };
    range.resources.set_cpu("0.3..64".parse().unwrap());
    world.deploy("web", range.clone());
    world.run(5);
    assert_eq!(world.ready("web"), 12);
    let node = world.replicas("web")[0].node;
    assert_eq!(world.state.allocated_on(node).unwrap().cpu, 3600);

    for (cpu, is_pending) in [("64", false), ("0.2..64", true), ("2", true)] {
        let mut reported = range.resources;
        reported.set_cpu(cpu.parse().unwrap());
        report_limits(&mut world, |_| (reported, None));
        assert_eq!(
            world.replicas("web")[0].awaits_limits(&range),
            is_pending,
            "{cpu}"
        );
    }
}

#[test]
fn unpromoted_blue_green_release_gets_no_traffic_without_old_replicas() {
    let update = UpdatePolicy {
        auto_promote: false,
        ..blue_green()
    };
    let mut world = updated(1, &update);
    world.run(10);
    world.kill(world.replicas_of("web", 1)[0]);
    let serving = optimus_core::endpoints::serving(&world.state, &key("web"));
    let weights: Vec<_> = serving
        .iter()
        .map(|(alloc, weight)| (alloc.release, *weight))
        .collect();
    assert_eq!(weights, [(2, 0)]);
}
