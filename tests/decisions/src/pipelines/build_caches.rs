//! The caches that each kind of build writes and starts from.

use optimus_common::environment::EnvironmentRules;
use optimus_common::model::pipelines::{JOB_LABEL, StageJob};
use optimus_common::preview::{FORK_VARIABLE, PREVIEW_VARIABLE};
use optimus_core::build_caches::access;

use super::*;
use crate::builds::{SOURCE, unbuilt_spec};

fn key_in(environment: &str, workload: &str) -> WorkloadKey {
    WorkloadKey {
        environment: Name::new(environment).unwrap(),
        ..key(workload)
    }
}

/// Starts the build stage of a push, and returns the job that builds `web`.
fn build_job(world: &mut World, branch: &str, digit: char, environment: &str) -> WorkloadKey {
    let run = world.run_pipeline(push(branch, digit), DEPLOY, 0);
    let key = key_in(environment, &format!("run-{run}-build-web"));
    let record = StageRecord {
        jobs: vec![StageJob {
            key: key.clone(),
            run: None,
        }],
        ..StageRecord::default()
    };
    world.stage_step(run, StageStep::Begin);
    world.stage_step(run, StageStep::Record(record));
    let mut job = spec();
    job.labels.insert(JOB_LABEL.into(), "web".into());
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Deploy {
        items: vec![DeployItem {
            key: key.clone(),
            spec: Arc::new(job),
            source: None,
            file: None,
            deployment,
            provenance: Default::default(),
        }],
    });
    key
}

#[test]
fn build_writes_the_caches_of_its_equals_and_starts_only_from_trusted_ones() {
    let mut world = crate::builds::world(1);
    world.deploy("web", unbuilt_spec(SOURCE));
    let template = Build::clone(world.state.builds.values().next().unwrap());
    let allowed_refs = [("prod", "main"), ("dev", "*")]
        .map(|(environment, refs)| (Name::new(environment).unwrap(), vec![refs.to_owned()]));
    world.connect_repository(RepositorySettings {
        allowed_refs: allowed_refs.into(),
        ..settings()
    });
    // A word of `extras` is a secret, unless it is the variable of a preview.
    let caches = |world: &World, key: &WorkloadKey, extras: &[&str]| {
        let mut build = template.clone();
        build.key = key.clone();
        let plan = Arc::make_mut(&mut build.plan);
        for &extra in extras {
            match [PREVIEW_VARIABLE, FORK_VARIABLE].contains(&extra) {
                true => drop(plan.env.insert(extra.into(), "pr-1".into())),
                false => plan.secrets.push(extra.into()),
            }
        }
        let access = access(&world.state, &build);
        assert_eq!(access.service.as_str(), "web", "{key}");
        match access.seed {
            Some(seed) => format!("{} from {seed}", access.scope),
            None => access.scope,
        }
    };
    let web = |environment: &str| key_in(environment, "web");
    let first_push = build_job(&mut world, "main", 'a', "ci");
    let second_push = build_job(&mut world, "main", 'b', "ci");
    let limited_ref = build_job(&mut world, "topic", 'c', "ci");
    let isolated_ref = build_job(&mut world, "scratch", 'd', "ci-isolated");
    let run = world.run_pipeline(pull(7, 'e', false), APPROVED, 0);
    world.pipeline(PipelineChange::OpenPreview { run });

    let single_use = format!("build {} from trusted", template.id);
    let table: [(WorkloadKey, &[&str], &str); 12] = [
        (first_push, &[], "trusted"),
        (second_push.clone(), &[], "trusted"),
        (web("dev"), &[], "unprotected from trusted"),
        (web("prod"), &[], "unprotected from trusted"),
        (limited_ref, &[], single_use.as_str()),
        (isolated_ref, &[], "isolated branch scratch from trusted"),
        (web("pr-7"), &[], "preview pr-7 from trusted"),
        (
            web("pr-8"),
            &[PREVIEW_VARIABLE],
            "preview pr-8 from trusted",
        ),
        (web("pr-7"), &[PREVIEW_VARIABLE, FORK_VARIABLE], "fork pr-7"),
        (
            second_push,
            &["B", "A"],
            r#"trusted with secrets {"A", "B"} of ci"#,
        ),
        (
            web("dev"),
            &["A"],
            r#"unprotected with secrets {"A"} of dev"#,
        ),
        (
            web("pr-7"),
            &["A"],
            r#"preview pr-7 with secrets {"A"} of pr-7"#,
        ),
    ];
    for (key, extras, expected) in table {
        assert_eq!(caches(&world, &key, extras), expected, "{key} {extras:?}");
    }

    world.apply(Command::SetEnvironment {
        key: EnvironmentKey::for_workload(&web("prod")),
        rules: EnvironmentRules {
            protected: true,
            ..EnvironmentRules::default()
        },
        if_revision: None,
    });
    assert_eq!(caches(&world, &web("prod"), &[]), "trusted");
    assert_eq!(caches(&world, &web("dev"), &[]), "unprotected from trusted");

    // A ref that may not deploy to production gains nothing by building again in its deploy stage.
    world.run_pipeline(push("other", 'f'), DEPLOY, 1);
    assert_eq!(caches(&world, &web("dev"), &[]), single_use);
}
