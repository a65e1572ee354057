//! Tests of `optimus deploy --prune`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use optimus_api_types::v1::*;

use crate::fake::{FakeApi, Reply};
use crate::harness::*;

const MAILER: &str = "/v1/projects/shop/envs/dev/workloads/mailer";

/// Starts an API in which `mailer` was dropped and the deployment of `web` ends in `phase`.
fn setup(phase: DeploymentPhase) -> (FakeApi, TestEnv) {
    let fake = FakeApi::start(
        move |request| match (request.method.as_str(), request.path()) {
            ("POST", "/v1/deploy") => Reply::json(DeployResponse {
                deployments: vec![deployment(1, "shop/dev/web", phase, 2)],
                dropped: vec![key("shop/dev/mailer")],
                ..DeployResponse::default()
            }),
            ("GET", path) if path.ends_with("/workloads/web") => {
                Reply::json(workload("shop/dev/web"))
            }
            ("DELETE", MAILER) => Reply::json(ActionResponse {
                report: None,
                others: vec![],
                index: 11,
                deployment: None,
                changed: true,
                hazards: vec![],
            }),
            _ => Reply::problem(404, "OPT-1104", &request.target),
        },
    );
    let cli = TestEnv::with(&fake);
    cli.write(
        "work/optimus.toml",
        "project = \"shop\"\nname = \"web\"\nrun = \"python3 app.py\"\n",
    );
    (fake, cli)
}

#[test]
fn dropped_workload_is_named_and_removed_only_with_a_confirmed_prune() {
    let (fake, cli) = setup(DeploymentPhase::Succeeded);
    let output = cli.run(&["deploy"]).expect(0);
    assert!(
        output
            .err
            .contains("stopped after a successful deploy: shop/dev/mailer"),
        "{}",
        output.err
    );
    let output = cli.run(&["deploy", "--prune"]).expect(2);
    assert!(
        output.err.contains("confirmation required"),
        "{}",
        output.err
    );
    assert!(fake.requests_to("DELETE", MAILER).is_empty());
    cli.run(&["deploy", "--prune", "--yes"]).expect(0);
    assert_eq!(fake.requests_to("DELETE", MAILER).len(), 1);
}

#[test]
fn failed_deploy_prunes_nothing() {
    let (fake, cli) = setup(DeploymentPhase::RolledBack);
    let output = cli.run(&["deploy", "--prune", "--yes"]);
    assert!(output.err.contains("rolled back"), "{}", output.err);
    let output = cli.run(&["deploy"]);
    assert!(
        output.err.contains("no longer in the project file"),
        "{}",
        output.err
    );
    assert!(fake.requests_to("DELETE", MAILER).is_empty());
}

#[test]
fn renamed_workload_stops_only_when_its_successor_starts() {
    use DeploymentPhase::{Building, Failed, Held, Placing, Succeeded};
    for (first, next, stops, message) in [
        (Held, Held, 0, "shop/dev/mailer keeps running"),
        (Building, Failed, 0, "failed"),
        (Building, Placing, 1, "removed shop/dev/mailer"),
    ] {
        let is_stopped = AtomicBool::new(false);
        let fake = FakeApi::start(move |request| {
            let reason = optimus_common::Reason::Missing {
                what: "approval".into(),
            };
            let web = |phase: DeploymentPhase| Deployment {
                reason: (phase == Held).then(|| ReasonView::from(&reason)),
                ..deployment(1, "shop/dev/web", phase, 2)
            };
            let current = web(if is_stopped.load(Ordering::SeqCst) {
                Succeeded
            } else {
                next
            });
            match (request.method.as_str(), request.path()) {
                ("POST", "/v1/deploy") => Reply::json(DeployResponse {
                    deployments: vec![web(first)],
                    dropped: vec![key("shop/dev/mailer")],
                    ..DeployResponse::default()
                }),
                ("GET", path) if path.starts_with("/v1/deployments/") => Reply::json(current),
                ("GET", path) if path.ends_with("/workloads/web") => Reply::json(Workload {
                    deployment: Some(current),
                    ..workload("shop/dev/web")
                }),
                ("GET", MAILER) => {
                    let mut mailer = workload("shop/dev/mailer");
                    Arc::make_mut(&mut mailer.spec).placement.volumes = vec![name("data")];
                    Reply::json(mailer)
                }
                ("POST" | "DELETE", path) if path.starts_with(MAILER) => {
                    is_stopped.store(true, Ordering::SeqCst);
                    Reply::json(ActionResponse {
                        report: None,
                        others: vec![],
                        index: 11,
                        deployment: None,
                        changed: true,
                        hazards: vec![],
                    })
                }
                _ => Reply::problem(404, "OPT-1104", &request.target),
            }
        });
        let cli = TestEnv::with(&fake);
        cli.write(
            "work/optimus.toml",
            "project = 'shop'\nname = 'web'\nrun = 'python3 app.py'\nvolumes = ['data']\n",
        );
        let output = cli.run(&["deploy", "--prune", "--yes"]);
        assert!(output.err.contains(message), "{output:?}");
        let requests = fake.requests_to("POST", &format!("{MAILER}:stop"));
        assert_eq!(requests.len(), stops, "{output:?}");
    }
}
