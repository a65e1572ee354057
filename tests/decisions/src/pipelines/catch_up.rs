//! Polls that follow webhooks, and refs that lag behind them.

use optimus_core::pipelines::poll_cursor::{BRANCHES, compare};
use optimus_core::pipelines::triggers::is_lagging;

use super::*;

/// Polls a repository that has one branch, and returns the run that this starts.
fn poll(world: &mut World, branch: &str, digit: char) -> Option<u64> {
    let row = world.state.repository(&shop()).unwrap().clone();
    let current = [(format!("{BRANCHES}{branch}"), commit(digit).sha)].into();
    let mut plan = compare(&world.state, &row, &current, &[BRANCHES]);
    let run = plan
        .starts
        .first()
        .and_then(|_| world.request_run(push(branch, digit)));
    plan.cursor.extend(plan.starts);
    world.pipeline(PipelineChange::Polled {
        revision: row.revision,
        heads: plan.cursor,
    });
    run
}

#[test]
fn poll_repeats_a_run_only_if_the_host_was_unreachable_and_not_forever() {
    for (checkpoint, expected) in [("other", 1), (PipelineRun::UNREACHABLE, 3)] {
        let mut world = World::with_repository();
        for _ in 0..6 {
            let Some(run) = poll(&mut world, "main", 'a') else {
                continue;
            };
            let checkpoints = [(checkpoint.to_owned(), String::new())].into();
            world.stage_step(
                run,
                StageStep::Record(StageRecord {
                    checkpoints,
                    ..StageRecord::default()
                }),
            );
            world.stage_step(
                run,
                StageStep::Fail {
                    reason: "failed to fetch".into(),
                },
            );
        }
        assert_eq!(world.state.pipeline_runs(&shop()).count(), expected);
    }
}

#[test]
fn first_poll_does_not_catch_up_on_other_branches() {
    let mut world = World::with_repository();
    world.run_pipeline(push("release", 'a'), DEPLOY, 2);
    assert_eq!(
        ['b', 'b', 'c'].map(|digit| poll(&mut world, "release", digit)),
        [None, None, Some(2)]
    );
}

#[test]
fn skipped_head_runs_once_its_branch_is_connected() {
    let mut world = World::with_repository();
    let run = world.request_run(push("trunk", 'a')).unwrap();
    world.stage_step(
        run,
        StageStep::Skip {
            commit: Some(commit('a')),
            reason: "no trigger".into(),
        },
    );
    assert_eq!(poll(&mut world, "trunk", 'a'), None);
    world.connect_repository(RepositorySettings {
        default_branch: "trunk".into(),
        ..settings()
    });
    assert_eq!(poll(&mut world, "trunk", 'a'), Some(run + 1));
}

#[test]
fn run_waits_a_limited_time_for_a_missing_or_old_head() {
    let mut world = World::with_repository();
    world.run_pipeline(push("main", 'a'), DEPLOY, 2);
    let run = world.request_run(push("main", 'b')).unwrap();
    let waits = |seconds| {
        [None, Some('a'), Some('b'), Some('c')].map(|digit| {
            let head = digit.map(|digit| commit(digit).sha);
            is_lagging(
                &world.state,
                &world.pipeline_row(run),
                head.as_deref(),
                world.now + Span::secs(seconds),
            )
        })
    };
    assert_eq!(waits(20), [true, true, false, false]);
    assert_eq!(waits(60), [false; 4]);
}
