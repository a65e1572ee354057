//! The commit that agents receive with a release.

use optimus_common::commit::COMMIT_LABEL;

use super::*;
use crate::users::deploy;

/// Completes the rollout, and returns the commit in a replica's spec.
fn sent_commit(world: &mut World) -> Option<String> {
    world.run(30);
    let node = *world.state.nodes.keys().next().unwrap();
    let allocs = reconciler::desired_allocs(&world.state, node);
    let desired = reconciler::encode_desired(&world.state, allocs, &|_, _| None).unwrap();
    desired
        .last()
        .unwrap()
        .spec()
        .unwrap()
        .labels
        .remove(COMMIT_LABEL)
}

#[test]
fn commit_is_known_at_once_and_changes_no_unchanged_workload() {
    let mut world = World::with_repository();
    for digit in ['a', 'b'] {
        let run = world.run_pipeline(push("main", digit), DEPLOY, 1);
        world.stage_step(run, StageStep::Begin);
        deploy(&mut world, "pipeline:shop", spec());
        assert_eq!(sent_commit(&mut world), Some(commit('a').sha));
        assert_eq!(world.state.workload(&key("web")).unwrap().newest, 1);
        world.stage_step(run, StageStep::Succeed);
    }
}

#[test]
fn deploy_by_a_user_during_a_run_has_no_commit() {
    let mut world = World::with_repository();
    let run = world.run_pipeline(push("main", 'a'), DEPLOY, 1);
    world.stage_step(run, StageStep::Begin);
    deploy(&mut world, "user ana", spec());
    assert_eq!(sent_commit(&mut world), None);
}
