//! Failed runs and failing polls are problems, and raise default alerts.

use super::*;
use crate::alerts::{Monitor, NONE};
use crate::problems::list;

fn fail_in_source(world: &mut World, request: NewPipelineRun) {
    let run = world.request_run(request).unwrap();
    world.stage_step(run, StageStep::Begin);
    world.stage_step(
        run,
        StageStep::Fail {
            reason: "unknown key".into(),
        },
    );
}

#[test]
fn one_failed_run_of_the_deployed_branch_alerts_until_a_run_succeeds() {
    let mut world = World::with_repository();
    let mut monitor = Monitor::new();
    fail_in_source(&mut world, pull(1, 'a', false));
    monitor.assert_quiet(&mut world, 60);
    fail_in_source(&mut world, push("main", 'b'));
    assert_eq!(list(&world, &monitor).problems[0].code, "pipeline_failed");

    assert_eq!(
        monitor.watch(&mut world, 10),
        ["firing pipeline-failed repository/shop"]
    );
    assert_eq!(list(&world, &monitor).problems.len(), 1);

    let run = world.run_pipeline(push("main", 'c'), DEPLOY, 0);
    assert_eq!(monitor.watch(&mut world, 60), NONE);
    while world.pipeline_row(run).current_stage().is_some() {
        world.pass_stages(run, 1);
    }
    assert_eq!(
        monitor.watch(&mut world, 10),
        ["resolved pipeline-failed repository/shop"]
    );
}

#[test]
fn polling_that_keeps_failing_alerts() {
    let mut world = World::with_repository();
    let mut monitor = Monitor::new();
    let revision = world.state.repository(&shop()).unwrap().revision;
    world.pipeline(PipelineChange::PollFailed {
        revision,
        error: "access denied".into(),
    });
    assert_eq!(monitor.watch(&mut world, 300), NONE);
    assert_eq!(
        monitor.watch(&mut world, 10),
        ["firing repository-failing repository/shop"]
    );
}

#[test]
fn failed_build_is_listed_before_cancelled_ones() {
    use optimus_api_types::pipelines::StageBuild;
    use optimus_common::model::builds::BuildPhase;

    use crate::builds;

    let mut world = builds::world(1);
    world.connect_repository(settings());
    let run = world.run_pipeline(push("main", 'a'), DEPLOY, 0);
    let mut row = world.pipeline_row(run);
    for (name, source, phase) in [
        ("web", 1, BuildPhase::Cancelled),
        ("worker", 3, BuildPhase::Failed),
    ] {
        let source = Digest([source; 32]);
        world.deploy(name, builds::unbuilt_spec(source));
        let id = world
            .state
            .builds
            .values()
            .find(|build| build.source == source)
            .unwrap()
            .id;
        Arc::make_mut(world.state.builds.get_mut(&id).unwrap()).phase = phase;
        row.stages[1].builds.push(StageBuild {
            workload: key(name).workload,
            id,
            artifact: None,
        });
    }
    let shown = view::pipeline_run(&world.state, &row);
    assert_eq!(shown.stages[1].builds[0].workload.as_str(), "worker");
}
