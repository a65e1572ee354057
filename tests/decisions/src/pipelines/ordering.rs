//! Duplicate and late deliveries, and runs that compete for an environment.

use super::*;

#[test]
fn duplicate_and_late_deliveries_do_not_disturb_a_waiting_run() {
    let mut world = World::with_repository();
    let waiting = world.run_pipeline(push("main", 'b'), APPROVED, 3);
    assert_eq!(world.request_run(push("main", 'b')), None);
    let late = world.request_run(push("main", 'a')).unwrap();
    world.fetch_source(late, 'b', APPROVED);
    assert_eq!(
        [waiting, late].map(|run| world.pipeline_status(run)),
        [PipelineStatus::Waiting, PipelineStatus::Skipped]
    );
}

#[test]
fn force_push_to_an_earlier_commit_runs_again() {
    let mut world = World::with_repository();
    for digit in ['a', 'b', 'a'] {
        let run = world.run_pipeline(push("main", digit), DEPLOY, 2);
        assert_eq!(world.pipeline_status(run), PipelineStatus::Succeeded);
    }
}

#[test]
fn delivery_is_accepted_again_after_a_failed_fetch() {
    let mut world = World::with_repository();
    let run = world.request_run(push("main", 'a')).unwrap();
    world.stage_step(
        run,
        StageStep::Fail {
            reason: "connection refused".into(),
        },
    );
    assert_eq!(world.request_run(push("main", 'a')), Some(run + 1));
}

#[test]
fn newer_run_supersedes_those_that_are_queued_or_wait() {
    let mut world = World::with_repository();
    let waiting = world.run_pipeline(push("main", 'a'), APPROVED, 3);
    let queued = world.request_run(push("main", 'b')).unwrap();
    let testing = world.run_pipeline(push("main", 'c'), APPROVED, 1);
    assert_eq!(
        [waiting, queued].map(|run| world.pipeline_status(run)),
        [PipelineStatus::Superseded; 2]
    );
    // A running run continues, but does not ask for approval once it has a successor.
    world.run_pipeline(push("main", 'd'), APPROVED, 0);
    assert_eq!(world.pipeline_status(testing), PipelineStatus::Running);
    world.pass_stages(testing, 2);
    assert_eq!(world.pipeline_status(testing), PipelineStatus::Superseded);
}

#[test]
fn older_run_never_deploys_after_a_newer_one() {
    let mut world = World::with_repository();
    let failed = world.run_pipeline(push("main", 'a'), DEPLOY, 1);
    world.stage_step(
        failed,
        StageStep::Fail {
            reason: "no capacity".into(),
        },
    );
    let slow = world.run_pipeline(push("main", 'b'), DEPLOY, 1);
    let fast = world.run_pipeline(push("main", 'c'), DEPLOY, 2);
    world.stage_step(slow, StageStep::Begin);
    assert_eq!(world.pipeline_status(slow), PipelineStatus::Superseded);
    assert_eq!(
        world.retry_pipeline(failed, None),
        rejected(PipelineError::Superseded {
            run: failed,
            by: fast
        })
    );
}

#[test]
fn environment_is_exclusive_until_its_check_has_ended_and_been_aborted() {
    let mut world = World::with_repository();
    let first = world.run_pipeline(push("main", 'a'), CHECKED, 2);
    let second = world.run_pipeline(push("main", 'b'), CHECKED, 1);
    let begin_deploy = |world: &mut World| {
        world.stage_step(second, StageStep::Begin);
        world.pipeline_row(second).stages[2].status
    };
    assert_eq!(begin_deploy(&mut world), StageStatus::Pending);
    world.stage_step(first, StageStep::Begin);
    world.pipeline(PipelineChange::Cancel {
        run: first,
        by: "user ana".into(),
        reason: None,
    });
    assert_eq!(begin_deploy(&mut world), StageStatus::Pending);
    world.stage_step(first, StageStep::Aborted);
    assert_eq!(begin_deploy(&mut world), StageStatus::Running);
}

#[test]
fn pull_requests_cannot_use_up_the_allowance_of_pushes() {
    let mut world = World::with_repository();
    for number in 1..=PIPELINE_RUNS_LIVE_MAX as u64 {
        world.request_run(pull(number, 'a', true)).unwrap();
    }
    assert!(matches!(
        world.pipeline(PipelineChange::Start(pull(999, 'a', true))),
        ApplyResult::Refused(CommandError::TooMany { .. })
    ));
    assert!(world.request_run(push("main", 'a')).is_some());
}

#[test]
fn run_of_another_ref_supersedes_only_if_it_goes_as_far() {
    const FULL: &str = "[pipeline]\nstages = [{ deploy = \"dev\" }, { check = \"smoke\" }, { promote = \"prod\" }]";
    let mut world = World::with_repository();
    let short = world.run_pipeline(push("topic", 'a'), DEPLOY, 1);
    let older = world.run_pipeline(push("main", 'b'), FULL, 1);
    let hotfix = world.run_pipeline(push("main", 'c'), FULL, 1);
    world.run_pipeline(push("release", 'd'), DEPLOY, 2);
    world.pass_stages(hotfix, 3);
    assert_eq!(world.pipeline_status(hotfix), PipelineStatus::Succeeded);
    for run in [short, older] {
        world.stage_step(run, StageStep::Begin);
        assert_eq!(world.pipeline_status(run), PipelineStatus::Superseded);
    }
}
