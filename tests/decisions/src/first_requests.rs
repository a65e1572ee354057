//! What a web service without a health check must answer, and the rollback of a quiet site.

use optimus_common::first_answer::{Answer, FirstRequest};
use optimus_common::routing::{RequestCounts, Traffic};
use optimus_common::spec::{ParseContext, parse_toml};
use optimus_core::deployments::ErrorWatch;

use super::*;

fn site(lines: &str) -> WorkloadSpec {
    let text = format!("project = 'shop'\n[service.web]\nrun = 'serve'\nport = 'auto'\n{lines}");
    let context = ParseContext {
        default_project: None,
        base_dir: "/".into(),
        environment: None,
    };
    let mut project = parse_toml("optimus.toml", &text, &context).unwrap().spec;
    project.workloads.pop_first().unwrap().1
}

/// Deploys a release, and returns the request that its agent is told to send.
fn deploy(world: &mut World, lines: &str) -> Option<FirstRequest> {
    world.deploy("web", site(lines));
    let workload = world.state.workload(&key("web")).unwrap();
    let release = world
        .state
        .release(&workload.key, workload.release)
        .unwrap();
    let spec = reconciler::agent_spec(&world.state, release, &|_, _| None).unwrap();
    assert!(!release.spec.must_restart_for(&spec));
    let request = spec
        .health
        .readiness
        .as_ref()
        .and_then(|probe| probe.first_request.clone());
    world.run(20);
    request.map(|request| *request)
}

fn report_answer(world: &mut World, answer: Answer) {
    let alloc = world
        .replicas("web")
        .into_iter()
        .find(|alloc| alloc.is_ready())
        .unwrap();
    let mut status = AllocStatus::clone(alloc.status.as_ref().unwrap());
    status.seq += 1;
    status.answer = Some(answer);
    world.apply(Command::Report {
        node: alloc.node,
        statuses: vec![status],
        gone: vec![],
    });
}

fn respond(world: &mut World, watch: &mut ErrorWatch, status: u16) {
    let mut counts = RequestCounts::default();
    counts.record(status, std::time::Duration::ZERO);
    let alloc = world
        .replicas("web")
        .into_iter()
        .find(|alloc| alloc.is_ready());
    let row = Traffic {
        service: key("web"),
        alloc: alloc.map(|alloc| alloc.id),
        counts,
    };
    watch.count(&[row], &world.state, world.now);
    let deployments = watch.evaluate(&world.state, world.now);
    world.apply(Command::Plan(Plan {
        deployments,
        ..Plan::default()
    }));
    world.run(10);
}

#[test]
fn silence_and_errors_count_only_against_a_service_that_is_known_to_do_better() {
    let rules = |request: Option<FirstRequest>| {
        request.map(|request| (request.needs_answer, request.refuses_errors))
    };
    let mut world = World::new(1);
    assert_eq!(
        rules(deploy(&mut world, "env.V = '1'")),
        Some((false, false))
    );
    report_answer(&mut world, Answer::ServerError);
    assert_eq!(
        rules(deploy(&mut world, "env.V = '2'")),
        Some((true, false))
    );
    report_answer(&mut world, Answer::Normal);
    assert_eq!(rules(deploy(&mut world, "env.V = '3'")), Some((true, true)));
    for check in ["tcp", "none", "/up"] {
        assert_eq!(deploy(&mut world, &format!("health = '{check}'")), None);
    }

    let first = deploy(&mut World::new(1), "domain = 'shop.example'").unwrap();
    assert!(first.needs_answer && !first.refuses_errors);
    assert!(first.url.unwrap().ends_with("://shop.example"));
}

#[test]
fn quiet_site_that_fails_every_request_is_rolled_back_if_its_predecessor_failed_none() {
    for (before, expected) in [(&[200][..], 1), (&[], 1), (&[200, 500], 2)] {
        let mut world = World::new(1);
        let mut watch = ErrorWatch::default();
        deploy(&mut world, "env.V = '1'");
        report_answer(&mut world, Answer::Normal);
        before
            .iter()
            .for_each(|status| respond(&mut world, &mut watch, *status));
        deploy(&mut world, "env.V = '2'");
        for status in [500, 404, 500, 500] {
            respond(&mut world, &mut watch, status);
        }
        world.run(20);
        let live = world
            .replicas("web")
            .into_iter()
            .find(|alloc| alloc.is_ready());
        assert_eq!(live.unwrap().release, expected, "{before:?}");
    }
}
