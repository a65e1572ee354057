//! A run fails when a release is rolled back, or a job fails, after its stage has succeeded.

use optimus_common::environment::EnvironmentRules;
use optimus_common::model::pipelines::StageRelease;

use super::*;
use crate::alerts::Monitor;

const THEN_APPROVED: &str = "[pipeline]\nstages = [{ deploy = \"dev\" }, { approve = true }]";

/// Starts a run whose `deploy` stage deploys `web` and succeeds.
fn deploy_in_run(world: &mut World, digit: char, file: &str, spec: WorkloadSpec) -> u64 {
    let run = world.run_pipeline(push("main", digit), file, 1);
    world.stage_step(run, StageStep::Begin);
    world.deploy("web", spec);
    world.run(10);
    let deployment = world.deployment("web");
    let releases = vec![StageRelease {
        workload: key("web").workload,
        release: deployment.release,
        previous: deployment.from_release,
        deployment: Some(deployment.id),
        artifact: None,
    }];
    let record = StageRecord {
        releases,
        ..StageRecord::default()
    };
    world.stage_step(run, StageStep::Record(record));
    world.stage_step(run, StageStep::Succeed);
    run
}

fn reject(world: &mut World, name: &str, release: u64) {
    world.deployment_action(name, DeploymentAction::Reject { release });
    world.run(10);
}

#[test]
fn rollback_fails_the_run_of_its_release_and_alerts() {
    for file in [DEPLOY, THEN_APPROVED] {
        let mut world = World::with_repository();
        let first = deploy_in_run(&mut world, 'a', DEPLOY, spec_version(1));
        let second = deploy_in_run(&mut world, 'b', file, spec_version(2));
        let version = world.pipeline_row(second).status_version;
        reject(&mut world, "web", 2);

        assert_eq!(world.pipeline_status(first), PipelineStatus::Succeeded);
        let run = world.pipeline_row(second);
        assert_eq!(
            (run.status, run.stages[2].status),
            (PipelineStatus::Failed, StageStatus::Failed)
        );
        assert!(run.status_version > version && run.has_checkpoint(PipelineRun::ROLLED_BACK));
        let reason = run.reason.unwrap();
        assert!(reason.starts_with("release 2 of web was rolled back in dev"));
        let alerts = Monitor::new().watch(&mut world, 10);
        assert!(alerts.contains(&"firing pipeline-failed repository/shop".to_owned()));

        world.retry_pipeline(second, None);
        let run = world.pipeline_row(second);
        assert_eq!(run.current_stage().unwrap().0, 2);
        assert!(!run.has_checkpoint(PipelineRun::ROLLED_BACK));
    }
}

#[test]
fn busy_run_cannot_succeed_after_a_rollback() {
    let mut world = World::with_repository();
    deploy_in_run(&mut world, 'a', DEPLOY, spec_version(1));
    let tested = "[pipeline]\nstages = [{ deploy = \"dev\" }, { test = \"slow\" }]";
    let run = deploy_in_run(&mut world, 'b', tested, spec_version(2));
    reject(&mut world, "web", 2);
    world.pass_stages(run, 1);
    assert_eq!(world.pipeline_status(run), PipelineStatus::Failed);
}

#[test]
fn job_that_fails_after_its_stage_fails_the_run() {
    let mut world = World::with_repository();
    let job = WorkloadSpec {
        kind: Kind::Job,
        replicas: None,
        ..spec()
    };
    let run = deploy_in_run(&mut world, 'a', DEPLOY, job);
    assert_eq!(world.pipeline_status(run), PipelineStatus::Succeeded);
    let steps = vec![
        RunStep::Deploy {
            key: key("web"),
            release: 1,
            id: optimus_common::RunId(id(7)),
        },
        RunStep::End {
            key: key("web"),
            number: 1,
            phase: RunPhase::Failed,
            reason: None,
        },
    ];
    world.apply(Command::RunSteps(steps));
    let run = world.pipeline_row(run);
    assert_eq!(
        (run.status, run.reason.as_deref()),
        (
            PipelineStatus::Failed,
            Some("run 1 of job shop/dev/web failed")
        )
    );

    // A retry repeats the job, which fails late again.
    world.retry_pipeline(run.number, None);
    world.stage_step(run.number, StageStep::Begin);
    let record = StageRecord {
        releases: run.stages[2].releases.clone(),
        ..StageRecord::default()
    };
    world.stage_step(run.number, StageStep::Record(record));
    world.apply(Command::StartRun(JobRunRequest {
        key: key("web"),
        id: optimus_common::RunId(id(8)),
        params: BTreeMap::new(),
        payload: None,
    }));
    world.stage_step(run.number, StageStep::Succeed);
    assert_eq!(world.pipeline_status(run.number), PipelineStatus::Succeeded);
    world.apply(Command::RunSteps(vec![RunStep::End {
        key: key("web"),
        number: 2,
        phase: RunPhase::Failed,
        reason: None,
    }]));
    assert_eq!(world.pipeline_status(run.number), PipelineStatus::Failed);
}

#[test]
fn promotion_that_waited_for_approval_is_a_unit() {
    let mut world = World::new(1);
    let digest = Digest([1; 32]);
    let server = *world.state.servers.keys().next().unwrap();
    world.apply(Command::Artifact(ArtifactChange::Stored {
        digest,
        size: Bytes(1),
        server,
        provenance: None,
    }));
    let names = ["web", "api", "late"];
    for name in names {
        world.deploy(name, spec());
    }
    world.run(10);
    world.apply(Command::SetEnvironment {
        key: EnvironmentKey::for_workload(&key("web")),
        rules: EnvironmentRules {
            protected: true,
            ..EnvironmentRules::default()
        },
        if_revision: None,
    });
    let items = names.map(|name| DeployItem {
        provenance: Default::default(),
        key: key(name),
        spec: Arc::new(WorkloadSpec {
            artifact: Some(digest),
            ..spec()
        }),
        source: None,
        file: None,
        deployment: DeploymentId(world.next_id()),
    });
    world.apply(Command::Promote {
        items: items.into(),
        origins: BTreeMap::new(),
        revision: world.state.index,
    });
    world.run(1);
    for name in ["web", "api"] {
        world.deployment_action(name, DeploymentAction::Approve { by: "bo".into() });
    }
    world.run(10);
    assert_eq!(world.state.workload(&key("api")).unwrap().stable, Some(2));
    reject(&mut world, "web", 2);
    for name in names {
        let row = world.state.workload(&key(name)).unwrap();
        assert_eq!((row.release, row.held), (1, None), "{name}");
    }
}
