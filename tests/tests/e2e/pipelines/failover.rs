//! Tests that a run survives the loss of the leader or of a node in each stage, and deploys only once.

use optimus_api_types::pipelines::{PipelineRun, PipelineStatus, StageStatus};
use optimus_tests::harness::{kill_replicas, wait_for};

use super::git_host::GitHost;
use super::support::{APPROVE, CHECK, Fixture, PROMOTE, SERVICE, STAGING, TEST, stage};

const VERSION: &str = "one";
/// Each stage that starts work on a node, and the gate that blocks this work.
const GATES: [(&str, &str); 5] = [
    ("build", "build"),
    ("test", "test"),
    ("deploy", "staging"),
    ("check", "check"),
    ("promote", "prod"),
];

/// Kills the leader, waits for its successor, and then starts the killed server again.
fn kill_leader(fixture: &mut Fixture) {
    let runtime = &fixture.ingress.runtime;
    let cluster = &mut fixture.ingress.cluster;
    let old = runtime.block_on(cluster.leader());
    cluster.servers[old].kill();
    wait_for("another leader", || {
        (runtime.block_on(cluster.leader()) != old).then_some(())
    });
    cluster.start_server(old);
    runtime.block_on(cluster.wait_ready(old));
    runtime.block_on(cluster.wait_voters(3));
}

/// Returns the index of the node on which a stage's build, job or replica is running.
fn working_node(fixture: &Fixture, run: &PipelineRun, kind: &str) -> usize {
    let stage = stage(run, kind);
    let (path, phase) = match (kind, stage.jobs.first(), &stage.spec.environment) {
        ("build", ..) => ("/v1/builds".to_owned(), "working"),
        (_, Some(job), _) => (
            format!(
                "/v1/projects/shop/envs/{}/workloads/{}/allocations",
                job.key.environment, job.key.workload
            ),
            "running",
        ),
        (_, None, environment) => (
            format!(
                "/v1/projects/shop/envs/{}/workloads/web/allocations",
                environment.as_ref().unwrap()
            ),
            "running",
        ),
    };
    wait_for(&format!("a node to work on the {kind} stage"), || {
        let row = fixture
            .list(&path)
            .into_iter()
            .find(|row| row["phase"] == phase)?;
        row["node_name"]
            .as_str()?
            .strip_prefix("host-")?
            .parse()
            .ok()
    })
}

fn assert_deployed_once(fixture: &Fixture, number: u64) {
    let run = fixture.wait_for_status(number, PipelineStatus::Succeeded);
    assert_eq!((fixture.runs().len(), run.attempt), (1, 1));
    assert_eq!(fixture.list("/v1/builds").len(), 1);
    for kind in ["test", "check"] {
        let key = &stage(&run, kind).jobs[0].key;
        let job_runs = fixture.list(&format!(
            "/v1/projects/shop/envs/{}/workloads/{}/runs",
            key.environment, key.workload
        ));
        assert_eq!(job_runs.len(), 1, "{job_runs:?}");
    }
    for environment in ["staging", "prod"] {
        let deployments = fixture.deployments(environment);
        assert_eq!(deployments.len(), 1, "{deployments:?}");
        fixture.wait_for_version(environment, VERSION);
    }
    fixture
        .host
        .wait_for_status(&run.commit.unwrap().sha, "success");
}

#[test]
fn leader_is_killed_in_every_stage() {
    let mut fixture = Fixture::start(3, 1);
    fixture.commit_app(VERSION, &[SERVICE, TEST, STAGING, CHECK, APPROVE, PROMOTE]);
    fixture.host.push("main");
    fixture.connect(&[]);
    for (_, gate) in GATES {
        fixture.close_gate(gate, VERSION);
    }

    // A frozen git host keeps the run in its source stage.
    fixture.host.signal(libc::SIGSTOP);
    let number = fixture
        .cli(&["pipelines", "run", "-p", "shop", "--no-wait", "--json"])
        .json()["number"]
        .as_u64()
        .unwrap();
    fixture.wait_for_run(number, "it fetches the source", |run| {
        stage(run, "source").status == StageStatus::Running
    });
    kill_leader(&mut fixture);
    fixture.host.signal(libc::SIGCONT);

    for (kind, gate) in GATES {
        if kind == "promote" {
            fixture.wait_for_run(number, "it waits for approval", |run| {
                run.pending_approval().is_some()
            });
            kill_leader(&mut fixture);
            fixture.cli(&[
                "pipelines",
                "approve",
                &format!("shop/{number}"),
                "--no-wait",
            ]);
        }
        fixture.wait_for_work(number, kind);
        kill_leader(&mut fixture);
        fixture.open_gate(gate, VERSION);
    }
    assert_deployed_once(&fixture, number);
}

#[test]
fn working_node_is_killed_in_every_stage() {
    let mut fixture = Fixture::start(1, 2);
    fixture.connect_with_webhook(&[]);
    for (_, gate) in GATES {
        fixture.close_gate(gate, VERSION);
    }
    let number =
        fixture.push(&fixture.commit_app(VERSION, &[SERVICE, TEST, STAGING, CHECK, PROMOTE]));

    for (kind, gate) in GATES {
        let node = working_node(&fixture, &fixture.wait_for_work(number, kind), kind);
        let agent = &mut fixture.ingress.cluster.agents[node];
        agent.kill();
        kill_replicas(&agent.data(), std::iter::empty());
        fixture.open_gate(gate, VERSION);
        fixture.wait_for_run(
            number,
            &format!("the other node completes the {kind} stage"),
            |run| stage(run, kind).status == StageStatus::Succeeded,
        );
        fixture.ingress.cluster.start_agent(node, None);
        fixture
            .ingress
            .runtime
            .block_on(fixture.ingress.cluster.wait_nodes_up(2));
    }
    assert_deployed_once(&fixture, number);
}
