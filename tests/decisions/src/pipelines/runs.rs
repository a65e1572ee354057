//! The life cycle of a single run, and of the connection.

use optimus_common::model::pipelines::StageRelease;
use optimus_core::pipelines::{runs_with_expired_jobs, triggers::skip_reason};

use super::*;

#[test]
fn run_waits_for_approval_and_survives_a_snapshot() {
    let mut world = World::with_repository();
    let run = world.run_pipeline(push("main", 'a'), APPROVED, 2);
    assert_eq!(
        world.approve_pipeline(run),
        rejected(PipelineError::NoApprovalPending(run))
    );
    world.pass_stages(run, 1);
    // The runner cannot complete an approval.
    world.pass_stages(run, 1);
    assert_eq!(world.pipeline_status(run), PipelineStatus::Waiting);
    assert_eq!(
        State::from_bytes(&world.state.to_bytes())
            .unwrap()
            .pipelines,
        world.state.pipelines
    );

    world.approve_pipeline(run);
    world.pass_stages(run, 1);
    let row = world.pipeline_row(run);
    assert_eq!(
        (row.status, row.stages[4].approved_by.as_deref()),
        (PipelineStatus::Succeeded, Some("user ana"))
    );
    let event = world.state.events.values().next_back().unwrap();
    assert_eq!(
        event.render_message(),
        "pipeline run 1 of branch main succeeded"
    );
    assert_eq!(
        optimus_core::grants::event_scope(event),
        optimus_core::access::Scope::Project(shop())
    );
}

#[test]
fn failed_test_stops_the_run_and_a_retry_ignores_the_old_attempt() {
    let mut world = World::with_repository();
    let run = world.run_pipeline(push("main", 'a'), APPROVED, 1);
    world.stage_step(run, StageStep::Begin);
    world.stage_step(
        run,
        StageStep::Fail {
            reason: "exit status 1".into(),
        },
    );
    let statuses: Vec<_> = world.pipeline_row(run).stages[2..4]
        .iter()
        .map(|stage| stage.status)
        .collect();
    assert_eq!(statuses, [StageStatus::Failed, StageStatus::Skipped]);
    assert_eq!(
        world.retry_pipeline(run, Some("deploy")),
        rejected(PipelineError::EarlierStageIncomplete {
            run,
            stage: "test".into()
        })
    );

    world.retry_pipeline(run, None);
    world.stage_step(run, StageStep::Begin);
    let stale = world.pipeline(PipelineChange::Stage {
        run,
        attempt: 1,
        stage: 2,
        step: StageStep::Succeed,
    });
    assert!(matches!(stale, ApplyResult::Unchanged { .. }), "{stale:?}");
    assert_eq!(
        world
            .pipeline_row(run)
            .current_stage()
            .map(|(at, stage)| (at, stage.status)),
        Some((2, StageStatus::Running))
    );
}

#[test]
fn failed_check_is_retried_from_its_deployment() {
    let mut world = World::with_repository();
    let run = world.run_pipeline(push("main", 'a'), CHECKED, 2);
    world.stage_step(
        run,
        StageStep::Fail {
            reason: "exit status 22".into(),
        },
    );
    world.retry_pipeline(run, Some("check"));
    assert_eq!(
        world.pipeline_row(run).current_stage().unwrap().1.spec.name,
        "deploy"
    );
}

#[test]
fn timeout_is_suspended_while_held_and_requires_an_abort() {
    let mut world = World::with_repository();
    let run = world.run_pipeline(push("main", 'a'), DEPLOY, 1);
    world.stage_step(run, StageStep::Begin);
    for (reason, status) in [
        (Some("protected".to_owned()), PipelineStatus::Waiting),
        (None, PipelineStatus::Failed),
    ] {
        world.stage_step(run, StageStep::Hold { reason });
        world.now = world.now + Span::secs(2 * 3600);
        world.stage_step(run, StageStep::TimeOut);
        assert_eq!(world.pipeline_status(run), status);
    }
    assert_eq!(
        world.retry_pipeline(run, None),
        rejected(PipelineError::Aborting(run))
    );
    world.stage_step(run, StageStep::Aborted);
    world.retry_pipeline(run, None);
    assert_eq!(world.pipeline_status(run), PipelineStatus::Running);
}

#[test]
fn commit_labels_a_release_and_follows_its_promotion() {
    let mut world = World::with_repository();
    let run = world.run_pipeline(push("main", 'a'), DEPLOY, 1);
    world.stage_step(run, StageStep::Begin);
    world.deploy("web", spec());
    let deployment = world.deployment("web");
    let release = StageRelease {
        workload: key("web").workload,
        release: 1,
        previous: None,
        deployment: Some(deployment.id),
        artifact: None,
    };
    world.stage_step(
        run,
        StageStep::Record(StageRecord {
            releases: vec![release],
            ..StageRecord::default()
        }),
    );
    assert_eq!(
        view::deployment(&world.state, &deployment).commit,
        Some(commit('a'))
    );
    assert!(
        matches!(world.deploy("web", spec()), ApplyResult::Deployed { deployments, .. } if deployments.is_empty())
    );

    let prod = WorkloadKey {
        environment: Name::new("prod").unwrap(),
        ..key("web")
    };
    let item = DeployItem {
        key: prod.clone(),
        spec: Arc::new(spec()),
        source: None,
        file: None,
        deployment: DeploymentId(world.next_id()),
        provenance: Default::default(),
    };
    let origins = BTreeMap::from([(
        prod.workload.clone(),
        ReleaseOriginRecord {
            environment: key("web").environment,
            release: 1,
        },
    )]);
    world.apply(Command::Promote {
        items: vec![item],
        origins,
        revision: world.state.index,
    });
    assert_eq!(
        view::release(&world.state, world.state.release(&prod, 1).unwrap(), false).commit,
        Some(commit('a'))
    );
}

#[test]
fn triggers_and_allowed_environments_are_enforced() {
    let mut world = World::with_repository();
    let [main, other] = ["main", "wip"].map(|branch| {
        let run = world.request_run(push(branch, 'a')).unwrap();
        world.pipeline_row(run)
    });
    let file = read_pipeline("[pipeline]\npaths = [\"api/**\"]").unwrap();
    let docs = ["docs/index.md".to_owned()];
    assert_eq!(skip_reason(&settings(), &main, &file, None), None);
    assert!(skip_reason(&settings(), &main, &file, Some(&docs)).is_some());
    assert!(skip_reason(&settings(), &other, &file, None).is_some());
    assert_eq!(
        skip_reason(
            &settings(),
            &PipelineRun {
                trigger: PipelineTrigger::Manual,
                ..other
            },
            &file,
            Some(&docs)
        ),
        None
    );

    let limited = RepositorySettings {
        environments: vec![Name::new("dev").unwrap()],
        ..settings()
    };
    assert!(plan_stages(&limited, &main, &read_pipeline(CHECKED).unwrap()).is_ok());
    assert!(
        plan_stages(&limited, &main, &read_pipeline(APPROVED).unwrap())
            .unwrap_err()
            .contains("environment prod")
    );
}

#[test]
fn skipped_runs_report_nothing_and_do_not_displace_history() {
    let mut world = World::with_repository();
    let real = world.run_pipeline(push("main", 'a'), DEPLOY, 2);
    for n in 0..2 * PIPELINE_RUNS_KEPT + 1 {
        let run = world.request_run(push(&format!("wip-{n}"), 'b')).unwrap();
        world.stage_step(
            run,
            StageStep::Skip {
                commit: Some(commit('b')),
                reason: "no trigger".into(),
            },
        );
    }
    assert_eq!(
        world.state.pipeline_runs(&shop()).count(),
        SKIPPED_RUNS_KEPT + 1
    );
    let due = |world: &World| {
        world
            .state
            .pipeline_runs(&shop())
            .filter(|run| run.needs_report())
            .map(|run| run.number)
            .collect::<Vec<_>>()
    };
    assert_eq!(due(&world), [real]);
    world.pipeline(PipelineChange::Reported {
        run: real,
        version: world.pipeline_row(real).status_version,
        error: None,
    });
    assert!(due(&world).is_empty());
}

#[test]
fn repeated_poll_result_changes_nothing() {
    let mut world = World::with_repository();
    let revision = world.state.repository(&shop()).unwrap().revision;
    let heads = BTreeMap::from([("refs/heads/main".to_owned(), commit('a').sha)]);
    for change in [
        PipelineChange::PollFailed {
            revision,
            error: "connection refused".into(),
        },
        PipelineChange::Polled { revision, heads },
    ] {
        assert!(matches!(
            world.pipeline(change.clone()),
            ApplyResult::Done { .. }
        ));
        assert!(matches!(
            world.pipeline(change),
            ApplyResult::Unchanged { .. }
        ));
    }
    assert_eq!(world.state.repository(&shop()).unwrap().poll_failure, None);
}

#[test]
fn disconnected_repository_is_deleted_after_its_cleanup() {
    let mut world = World::with_repository();
    let run = world.run_pipeline(push("main", 'a'), DEPLOY, 0);
    world.stage_step(run, StageStep::Begin);
    world.pipeline(PipelineChange::Disconnect);
    assert_eq!(
        world.pipeline(PipelineChange::Start(push("main", 'b'))),
        rejected(PipelineError::NoRepository(shop()))
    );
    world.stage_step(run, StageStep::Aborted);
    assert_eq!(runs_with_expired_jobs(&world.state, &shop()).len(), 1);
    world.pipeline(PipelineChange::JobsRemoved { run });
    assert_eq!(world.state.pipelines, Pipelines::default());
}
