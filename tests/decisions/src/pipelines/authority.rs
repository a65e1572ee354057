//! The rights of refs, of authors and of the users who start runs.

use optimus_common::environment::EnvironmentRules;
use optimus_core::pipelines::authority::{
    excluded_branch_warning, is_untrusted_author, may_deploy, needs_isolation, revocation,
    widened_access,
};
use optimus_core::pipelines::triggers::skip_reason;

use super::*;

fn limited(rules: &[(&str, &str)]) -> RepositorySettings {
    let allowed_refs = rules
        .iter()
        .map(|(environment, patterns)| {
            (
                Name::new(*environment).unwrap(),
                patterns.split(',').map(str::to_owned).collect(),
            )
        })
        .collect();
    RepositorySettings {
        allowed_refs,
        ..settings()
    }
}

/// Returns a run of a branch that has fetched its commit without any limits.
fn run_of(branch: &str, file: &str) -> PipelineRun {
    let mut world = World::with_repository();
    let run = world.run_pipeline(push(branch, 'a'), file, 1);
    world.pipeline_row(run)
}

#[test]
fn branches_and_tags_do_not_share_rights_and_new_environments_give_none() {
    let settings = limited(&[("prod", "main,tag:v*")]);
    let branch = |name: &str| GitRef::Branch { name: name.into() };
    let tag = |name: &str| GitRef::Tag { name: name.into() };
    for (git_ref, expected) in [
        (branch("main"), [true, true]),
        (tag("v1"), [true, false]),
        (tag("main"), [false, false]),
        (branch("v1"), [false, false]),
    ] {
        let allowed = ["prod", "invented"]
            .map(|name| may_deploy(&settings, &git_ref, &Name::new(name).unwrap()));
        assert_eq!(allowed, expected, "{git_ref}");
    }
}

#[test]
fn ref_runs_only_the_stages_of_its_environments() {
    let settings = limited(&[("dev", "main,release/*"), ("prod", "main")]);
    for (branch, expected, is_isolated) in [
        ("main", "build test deploy approve promote", false),
        ("release/1", "build test deploy", false),
        ("scratch", "build test", true),
    ] {
        let run = run_of(branch, APPROVED);
        let stages = plan_stages(&settings, &run, &read_pipeline(APPROVED).unwrap()).unwrap();
        let kinds: Vec<_> = stages.iter().map(|stage| stage.kind.as_str()).collect();
        assert_eq!(kinds.join(" "), expected);
        assert_eq!(needs_isolation(&settings, &run), is_isolated, "{branch}");
    }
}

#[test]
fn limits_that_keep_a_ref_from_production_are_reported() {
    let settings = limited(&[("dev", "main"), ("prod", "hotfix")]);
    let planned = plan_stages(
        &settings,
        &run_of("hotfix", APPROVED),
        &read_pipeline(APPROVED).unwrap(),
    );
    assert!(planned.unwrap_err().contains("promotes from"));
    assert!(excluded_branch_warning(&settings).is_some());
    assert_eq!(excluded_branch_warning(&limited(&[("prod", "main")])), None);
}

#[test]
fn new_limits_stop_the_jobs_and_deployments_of_a_planned_run() {
    for file in [APPROVED, DEPLOY] {
        let run = run_of("scratch", file);
        assert_eq!(revocation(&settings(), &run), None);
        assert!(revocation(&limited(&[("dev", "main")]), &run).is_some());
    }
}

#[test]
fn only_wider_settings_are_reported() {
    let narrow = limited(&[("prod", "main")]);
    let wide = limited(&[("prod", "main,release/*")]);
    assert_eq!(
        widened_access(&narrow, &wide),
        ["this widens access to prod: anyone who can push branch main or branch release/*"]
    );
    assert!(widened_access(&wide, &narrow).is_empty());
    assert!(widened_access(&settings(), &narrow).is_empty());
}

#[test]
fn untrusted_authors_cannot_run_through_their_branches() {
    let listed = RepositorySettings {
        untrusted_authors: vec!["Renovate".into()],
        ..settings()
    };
    assert!(is_untrusted_author(&listed, "renovate[bot]"));
    assert_eq!(widened_access(&listed, &settings()).len(), 1);
    let triggers = read_pipeline("[pipeline]\nbranches = [\"**\"]").unwrap();
    let skipped = ["dependabot/npm/left-pad", "renovate/serde", "ana/search"]
        .map(|branch| skip_reason(&listed, &run_of(branch, DEPLOY), &triggers, None).is_some());
    assert_eq!(skipped, [true, true, false]);
}

#[test]
fn user_who_starts_or_retries_a_run_cannot_approve_its_deployment() {
    for is_retry in [false, true] {
        let mut world = World::with_repository();
        world.apply(Command::SetEnvironment {
            key: EnvironmentKey {
                project: shop(),
                environment: key("web").environment,
            },
            rules: EnvironmentRules {
                protected: true,
                ..EnvironmentRules::default()
            },
            if_revision: None,
        });
        let by = "user:olga".to_owned();
        let request = NewPipelineRun {
            by: (!is_retry).then(|| by.clone()),
            ..push("mine", 'a')
        };
        let run = world.run_pipeline(request, DEPLOY, 1);
        if is_retry {
            world.stage_step(
                run,
                StageStep::Fail {
                    reason: "no capacity".into(),
                },
            );
            world.pipeline(PipelineChange::Retry {
                run,
                stage: None,
                by,
            });
        }
        world.stage_step(run, StageStep::Begin);
        crate::users::deploy(&mut world, "pipeline:shop", spec());
        let approved = ["user olga", "user ana"].map(|user| {
            let action = DeploymentAction::Approve { by: user.into() };
            matches!(
                crate::users::deployment_action(&mut world, user, action),
                ApplyResult::Done { .. }
            )
        });
        assert_eq!(approved, [false, true]);
    }
}
