//! Pull requests, forks and preview environments.

use super::*;

/// Runs the pipeline of a pull request to its end.
fn deploy_preview(world: &mut World, request: NewPipelineRun) {
    let run = world.run_pipeline(request, APPROVED, 0);
    assert!(matches!(
        world.pipeline(PipelineChange::OpenPreview { run }),
        ApplyResult::Done { .. }
    ));
    world.pass_stages(run, 3);
    let row = world.pipeline_row(run);
    let names: Vec<_> = row
        .stages
        .iter()
        .map(|stage| stage.spec.name.as_str())
        .collect();
    assert_eq!(
        (row.status, names),
        (
            PipelineStatus::Succeeded,
            vec!["source", "build", "test", "preview"]
        )
    );
}

fn set_preview_secret(world: &mut World, number: u64) {
    let key = SecretKey {
        scope: SecretScope {
            project: shop(),
            environment: preview_environment(number),
        },
        name: "TOKEN".into(),
    };
    let data_key = WrappedDataKey {
        id: vec![1; 16],
        key_sealed: vec![1; 80],
        root_key: vec![],
    };
    assert!(matches!(
        world.apply(Command::SetSecret {
            key,
            sealed: vec![2; 100],
            data_key
        }),
        ApplyResult::Done { .. }
    ));
}

#[test]
fn closing_removes_everything_and_only_reopening_restores_it() {
    let mut world = World::with_repository();
    deploy_preview(&mut world, pull(5, 'a', false));
    set_preview_secret(&mut world, 5);
    let rows = |state: &State| {
        [
            state.environments.len(),
            state.quotas.len(),
            state.secrets.len(),
            state.pipelines.previews.len(),
        ]
    };
    world.pipeline(PipelineChange::ForgetPreview { number: 5 });
    assert_eq!(rows(&world.state), [1; 4]);
    world.pipeline(PipelineChange::ClosePullRequest { number: 5 });
    world.pipeline(PipelineChange::ForgetPreview { number: 5 });
    assert_eq!(rows(&world.state), [0; 4]);

    assert_eq!(world.request_run(pull(5, 'b', false)), None);
    deploy_preview(
        &mut world,
        NewPipelineRun {
            reopened: true,
            ..pull(5, 'a', false)
        },
    );
}

#[test]
fn preview_expires_only_after_its_time() {
    let mut world = World::with_repository();
    deploy_preview(&mut world, pull(5, 'a', false));
    for is_removed in [false, true] {
        world.pipeline(PipelineChange::ExpirePreview { number: 5 });
        assert_eq!(
            world.state.preview(&shop(), 5).unwrap().removing.is_some(),
            is_removed
        );
        world.now = world.now + settings().previews.expiry;
    }
}

#[test]
fn previews_are_limited_and_never_adopt_an_environment() {
    let mut world = World::with_repository();
    set_preview_secret(&mut world, 1);
    deploy_preview(&mut world, pull(2, 'a', false));
    deploy_preview(&mut world, pull(3, 'a', false));
    for (number, error) in [
        (1, PipelineError::EnvironmentTaken(preview_environment(1))),
        (4, PipelineError::TooManyPreviews(2)),
    ] {
        let run = world.request_run(pull(number, 'a', false)).unwrap();
        assert_eq!(
            world.pipeline(PipelineChange::OpenPreview { run }),
            rejected(error)
        );
    }
}

#[test]
fn each_commit_of_a_fork_needs_approval() {
    let mut world = World::with_repository();
    let first = world.request_run(pull(5, 'a', true)).unwrap();
    world.pipeline(PipelineChange::OpenPreview { run: first });
    assert_eq!(
        (
            world.pipeline_status(first),
            world.state.pipelines.previews.len()
        ),
        (PipelineStatus::Waiting, 0)
    );
    // The author pushes again between the approval and the fetch.
    world.approve_pipeline(first);
    world.fetch_source(first, 'b', DEPLOY);
    let second = world.pipeline_row(first + 1);
    assert_eq!(
        (world.pipeline_status(first), second.status),
        (PipelineStatus::Superseded, PipelineStatus::Waiting)
    );
    assert_eq!(second.announced, Some(commit('b').sha));
    assert_eq!(
        ['a', 'b'].map(|digit| world.request_run(pull(5, digit, true))),
        [None, None]
    );
}

#[test]
fn preview_gets_only_the_initial_variables_of_the_template_and_a_fork_gets_none() {
    for (fork, expected) in [(false, vec!["preview"]), (true, vec![])] {
        let mut world = World::with_repository();
        for name in ["prod", "preview"] {
            let rules = optimus_common::environment::EnvironmentRules {
                initial_variables: [(name.to_uppercase(), name.to_owned())].into(),
                ..Default::default()
            };
            let key = EnvironmentKey {
                project: shop(),
                environment: Name::new(name).unwrap(),
            };
            world.apply(Command::SetEnvironment {
                key,
                rules,
                if_revision: None,
            });
        }
        let run = world.request_run(pull(5, 'a', fork)).unwrap();
        if fork {
            world.approve_pipeline(run);
        }
        world.fetch_source(run, 'a', APPROVED);
        let opened = world.pipeline(PipelineChange::OpenPreview { run });
        assert!(matches!(opened, ApplyResult::Done { .. }), "{opened:?}");
        let web = WorkloadKey {
            project: shop(),
            environment: preview_environment(5),
            ..key("web")
        };
        let file = WorkloadSpec {
            artifact: Some(Digest([7; 32])),
            env: BTreeMap::new(),
            ..spec()
        };
        let merged = world.state.merged_spec(&web, &file);
        assert_eq!(Vec::from_iter(merged.env.into_values()), expected);
    }
}

#[test]
fn previews_require_login_unless_the_connection_makes_them_public() {
    let mut world = World::with_repository();
    deploy_preview(&mut world, pull(5, 'a', false));
    let site = |environment| WorkloadKey {
        project: shop(),
        environment,
        ..key("web")
    };
    let needs_login = |world: &World, environment| {
        optimus_core::ingress::gates::is_login_required(&world.state, &site(environment))
    };
    for (require_login, expected) in [(None, true), (Some(false), false), (Some(true), true)] {
        let mut settings = settings();
        settings.previews.require_login = require_login;
        world.connect_repository(settings);
        assert_eq!(needs_login(&world, preview_environment(5)), expected);
        assert!(!needs_login(&world, Name::new("prod").unwrap()));
    }
}

#[test]
fn upgrade_closes_existing_previews() {
    let mut world = World::at_version(1, 9);
    world.connect_repository(settings());
    deploy_preview(&mut world, pull(5, 'a', false));
    let site = WorkloadKey {
        project: shop(),
        environment: preview_environment(5),
        ..key("web")
    };
    crate::domains::deploy_all(&mut world, vec![(site.clone(), crate::domains::web(&[]))]).unwrap();
    let before = world.state.clone();
    world.apply(Command::RaiseVersion {
        to: optimus_core::state::LEVEL,
    });

    let has_gate = |state: &State| optimus_core::ingress::gates::gate_of(state, &site).is_some();
    assert!(
        !has_gate(&before),
        "old log entries must replay as they ran"
    );
    assert!(has_gate(&world.state));
    let affected = optimus_core::routing_table::affected(&before, &world.state);
    assert!(affected.services.contains(&site));
}
