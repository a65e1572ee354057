//! Tests of `optimus deploy --prune`.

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
        output.err.contains("still deployed: shop/dev/mailer"),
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
    assert!(fake.requests_to("DELETE", MAILER).is_empty());
}
