//! Replicas that are ready between their crashes.

use optimus_common::reason::Exit;

use super::*;

/// Reports that every replica crashed after six seconds and is ready again.
fn crash_and_recover(world: &mut World) {
    world.now = world.now + Span::secs(6);
    for replica in world.replicas("web") {
        world.seq += 1;
        let old = AllocStatus::clone(replica.status.as_ref().unwrap());
        let exit = Exit {
            code: Some(1),
            signal: None,
            oom: None,
            at: world.now,
            ran_for: Span::secs(6),
        };
        let status = AllocStatus {
            seq: world.seq,
            restarts: old.restarts + 1,
            last_exit: Some(exit),
            ..old
        };
        world.apply(Command::Report {
            node: replica.node,
            statuses: vec![status],
            gone: vec![],
        });
    }
}

#[test]
fn slow_crash_loop_is_reported_until_a_run_lasts() {
    let mut world = World::new(2);
    world.deploy("web", spec());
    world.run(5);
    (0..3).for_each(|_| crash_and_recover(&mut world));
    let reason_at = |now| {
        view::workload(
            &world.state,
            world.state.workload(&key("web")).unwrap(),
            now,
        )
        .reason
    };
    assert!(
        reason_at(world.now)
            .unwrap()
            .message
            .starts_with("crash loop: 3 restarts; exited with status 1")
    );
    assert!(reason_at(world.now + spec().restart.reset_after).is_none());
}

#[test]
fn release_that_crashes_every_few_seconds_is_rolled_back() {
    for (version, expected) in [
        (5, DeploymentPhase::Succeeded),
        (6, DeploymentPhase::RolledBack),
    ] {
        let mut world = World::new(2);
        world.state.cluster.as_mut().unwrap().version = version;
        for n in [1, 2] {
            world.deploy("web", spec_version(n));
            world.run(20);
        }
        assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
        (0..3).for_each(|_| crash_and_recover(&mut world));
        world.run(20);
        assert_eq!(
            (world.deployment("web").phase, world.ready("web")),
            (expected, 3),
            "cluster version {version}"
        );
    }
}
