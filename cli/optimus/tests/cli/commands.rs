//! Tests of commands that send a request and print the response.

use std::sync::atomic::{AtomicUsize, Ordering};

use optimus_api_types::v1::*;
use optimus_common::protocol::Phase;
use optimus_common::reason::Reason;
use optimus_common::{Bytes, ClusterId, Millicores, NodeId, Timestamp};
use serde_json::{Value, json};

use crate::fake::{FakeApi, RecordedRequest, Reply, TOKEN};
use crate::harness::*;

fn status() -> ClusterStatus {
    ClusterStatus {
        cluster: ClusterId(id(5)),
        index: 7,
        leader: Some(1),
        term: 1,
        servers: 1,
        nodes_up: 2,
        nodes_down: 1,
        workloads: 1,
        replicas_desired: 2,
        replicas_ready: 2,
        summary: "all 2 copies of 1 workload are ready".into(),
    }
}

fn not_found(request: &RecordedRequest) -> Reply {
    Reply::problem(
        404,
        "OPT-1104",
        &format!("no route {} {}", request.method, request.target),
    )
}

/// An API with three workloads, including a `web` in two environments.
pub fn shop(request: &RecordedRequest) -> Reply {
    let all = [
        workload("shop/dev/web"),
        workload("shop/prod/web"),
        workload("shop/prod/api"),
    ];
    match request.path() {
        "/v1/status" => Reply::json(status()),
        "/v1/problems" => Reply::json(optimus_api_types::problems::ProblemList::default()),
        "/v1/workloads" => {
            let matches_query = |name: &str, value: &str| {
                !request.target.contains(&format!("{name}="))
                    || request.target.contains(&format!("{name}={value}"))
            };
            let items = all.into_iter().filter(|w| {
                matches_query("project", w.key.project.as_str())
                    && matches_query("environment", w.key.environment.as_str())
            });
            Reply::json(page(items.collect()))
        }
        _ => not_found(request),
    }
}

fn action(changed: bool) -> ActionResponse {
    ActionResponse {
        report: None,
        others: vec![],
        index: 9,
        deployment: None,
        changed,
        hazards: vec![],
    }
}

#[test]
fn status_prints_a_summary_and_a_table() {
    let fake = FakeApi::start(shop);
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["status"]).expect(0);
    assert!(
        output.out.starts_with(
            "all 2 copies of 1 workload are ready\nservers 1 (leader 1)   nodes 2 up, 1 down"
        ),
        "{}",
        output.out
    );
    assert!(output.out.contains("shop/dev/web"), "{}", output.out);
    assert!(
        output.out.contains("http://127.0.0.1:20000 +1"),
        "{}",
        output.out
    );
    assert!(
        !output.out.contains('\x1b') && output.err.is_empty(),
        "{output:?}"
    );
    let json = cli
        .run(&["status", "--json", "--env", "prod"])
        .expect(0)
        .json();
    assert_eq!(json["status"]["nodes_up"], 2);
    assert_eq!(json["workloads"].as_array().unwrap().len(), 2);
    assert_eq!(
        json["workloads"][0],
        serde_json::to_value(workload("shop/prod/web")).unwrap()
    );
}

#[test]
fn status_does_not_fetch_thousands_of_workloads() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" if !request.target.contains("page_token") => {
            let items = [workload("shop/prod/web"), workload("shop/dev/web")];
            Reply::json(
                json!({"items": items, "next_page_token": "next", "index": 7, "total_size_estimate": 10_000}),
            )
        }
        "/v1/projects/shop/envs/prod/workloads/api:restart" => Reply::json(action(true)),
        _ => shop(request),
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["status"]).expect(0);
    assert!(
        output.err.contains("about 9998 more") && output.err.contains("--all"),
        "{}",
        output.err
    );
    let asked = fake.requests_to("GET", "/v1/workloads");
    assert!(
        asked.len() == 1 && asked[0].target.contains("page_size=100&order_by=phase"),
        "{asked:?}"
    );
    assert!(cli.run(&["status", "--all"]).expect(0).err.is_empty());
    // A name is resolved with a server-side filter, not by listing everything.
    cli.run(&["restart", "api"]).expect(0);
    let asked = fake
        .requests_to("GET", "/v1/workloads")
        .pop()
        .unwrap()
        .target;
    assert!(
        asked.contains("filter=workload+%3D+%22api%22") && asked.contains("fields="),
        "{asked}"
    );
}

#[test]
fn colour_follows_the_flag_and_the_environment() {
    let fake = FakeApi::start(shop);
    let cli = TestEnv::with(&fake);
    assert!(
        cli.run(&["status", "--color", "always"])
            .expect(0)
            .out
            .contains('\x1b')
    );
    let with = |name: &str| {
        let mut command = cli.command(&["status"]);
        command.env("CLICOLOR_FORCE", "1").env(name, "1");
        finish(command).expect(0).out.contains('\x1b')
    };
    assert!(with("CLICOLOR_FORCE"));
    assert!(!with("NO_COLOR"));
    let terminal = cli.run_on_a_terminal(&["status"], "").expect(0);
    assert!(terminal.out.contains('\x1b'), "{}", terminal.out);
}

#[test]
fn lists_are_read_page_by_page() {
    let fake = FakeApi::start(|request| match request.target.contains("page_token=next") {
        false if request.path() == "/v1/allocations" => Reply::json(
            json!({"items": [allocation("shop/dev/web", 1, Phase::Running, true)], "next_page_token": "next", "index": 7}),
        ),
        true => Reply::json(page(vec![allocation(
            "shop/dev/web",
            0,
            Phase::Running,
            true,
        )])),
        false => shop(request),
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["ps"]).expect(0);
    let lines: Vec<&str> = output.out.lines().collect();
    assert!(
        lines.len() == 3
            && lines[0].starts_with("REPLICA")
            && lines[1].starts_with("web-0")
            && lines[2].starts_with("web-1"),
        "{}",
        output.out
    );
    let json = cli.run(&["ps", "--json"]).expect(0).json();
    assert_eq!(json["items"][0]["name"], "web-0");
    assert_eq!(json["items"].as_array().unwrap().len(), 2);
}

#[test]
fn ps_shows_why_a_replica_is_not_ready() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" | "/v1/status" => shop(request),
        "/v1/allocations" => {
            let mut broken = allocation("shop/prod/api", 0, Phase::Backoff, false);
            broken.reason = reason(&Reason::CommandNotFound {
                command: "pyhton3".into(),
            });
            Reply::json(page(vec![
                broken,
                allocation("shop/prod/api", 1, Phase::Running, true),
            ]))
        }
        _ => not_found(request),
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["ps", "api", "--all"]).expect(0);
    assert!(
        output.out.contains("restarting")
            && output
                .out
                .contains("command `pyhton3` not found on the node"),
        "{}",
        output.out
    );
    let sent = fake
        .requests_to("GET", "/v1/allocations")
        .pop()
        .unwrap()
        .target;
    for part in [
        "project=shop",
        "environment=prod",
        "workload=api",
        "all=true",
    ] {
        assert!(sent.contains(part), "{sent}");
    }
    let one = cli.run(&["ps", "api-1", "--json"]).expect(0).json();
    assert_eq!(one["items"].as_array().unwrap().len(), 1);
}

#[test]
fn names_are_resolved_or_refused_with_candidates() {
    let fake = FakeApi::start(|request| match request.method.as_str() {
        "POST" => Reply::json(action(true)),
        _ => shop(request),
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["restart", "web"]).expect(2);
    assert!(
        output.err.contains("is ambiguous: it matches 2 workloads")
            && output.err.contains("shop/dev/web")
            && output.err.contains("shop/prod/web"),
        "{}",
        output.err
    );
    cli.run(&["restart", "api"]).expect(0);
    cli.run(&["restart", "dev/web"]).expect(0);
    cli.run(&["restart", "web", "--env", "prod"]).expect(0);
    let posted: Vec<String> = fake
        .requests()
        .iter()
        .filter(|request| request.method == "POST")
        .map(|request| request.target.clone())
        .collect();
    let path = |env: &str, workload: &str| {
        format!("/v1/projects/shop/envs/{env}/workloads/{workload}:restart")
    };
    assert_eq!(
        posted,
        [path("prod", "api"), path("dev", "web"), path("prod", "web")]
    );
    let output = cli.run(&["restart", "wbe"]).expect(3);
    assert!(output.err.contains("did you mean `web`?"), "{}", output.err);
    let output = cli.run(&["restart", "api-0"]).expect(2);
    assert!(
        output.err.contains("optimus restart shop/prod/api"),
        "{}",
        output.err
    );
}

#[test]
fn scale_sends_the_count_and_waits_for_the_replicas() {
    static POLLS: AtomicUsize = AtomicUsize::new(0);
    let fake = FakeApi::start(|request| match (request.method.as_str(), request.path()) {
        ("POST", "/v1/projects/shop/envs/prod/workloads/api:scale") => Reply::json(action(true)),
        ("GET", "/v1/projects/shop/envs/prod/workloads/api/allocations") => {
            // The second replica becomes ready at the third poll.
            let ready = POLLS.fetch_add(1, Ordering::SeqCst) >= 2;
            Reply::json(page(vec![
                allocation("shop/prod/api", 0, Phase::Running, true),
                allocation("shop/prod/api", 1, Phase::Running, ready),
            ]))
        }
        _ => shop(request),
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["scale", "api", "2"]).expect(0);
    assert!(
        output.err.contains("scaled shop/prod/api to 2 replicas"),
        "{}",
        output.err
    );
    assert!(POLLS.load(Ordering::SeqCst) >= 3);
    let post = fake
        .requests()
        .into_iter()
        .find(|request| request.method == "POST")
        .unwrap();
    assert_eq!(post.body, json!({"copies": 2}));
    assert!(
        post.header("idempotency-key")
            .is_some_and(|key| key.len() == 36)
    );
    let output = cli.run(&["scale", "api", "5", "--timeout", "1s"]).expect(7);
    assert!(
        output.err.contains("2 of 5 ready") && output.err.contains("optimus ps shop/prod/api"),
        "{}",
        output.err
    );
    let response = cli
        .run(&["scale", "api", "2", "--no-wait", "--json"])
        .expect(0)
        .json();
    assert_eq!(response["changed"], true);
}

#[test]
fn stop_waits_until_nothing_runs() {
    static POLLS: AtomicUsize = AtomicUsize::new(0);
    let fake = FakeApi::start(|request| match (request.method.as_str(), request.path()) {
        ("POST", "/v1/projects/shop/envs/prod/workloads/api:stop") => Reply::json(action(true)),
        ("GET", "/v1/projects/shop/envs/prod/workloads/api/allocations") => {
            let phase = if POLLS.fetch_add(1, Ordering::SeqCst) == 0 {
                Phase::Stopping
            } else {
                Phase::Stopped
            };
            Reply::json(page(vec![allocation("shop/prod/api", 0, phase, false)]))
        }
        _ => shop(request),
    });
    let output = TestEnv::with(&fake).run(&["stop", "api"]).expect(0);
    assert!(
        output.err.contains("stopped shop/prod/api"),
        "{}",
        output.err
    );
    assert_eq!(POLLS.load(Ordering::SeqCst), 2);
}

#[test]
fn rm_prompts_on_a_terminal_and_fails_without_one() {
    let fake = FakeApi::start(|request| match request.method.as_str() {
        "DELETE" => Reply::json(action(true)),
        _ => shop(request),
    });
    let cli = TestEnv::with(&fake);
    let path = "/v1/projects/shop/envs/prod/workloads/api";
    let output = cli.run(&["rm", "api"]).expect(2);
    assert!(
        output.err.contains("optimus rm api --yes") && fake.requests().is_empty(),
        "{}",
        output.err
    );
    let output = cli.run_on_a_terminal(&["rm", "api"], "no\n").expect(1);
    assert!(output.out.contains("was not removed"), "{}", output.out);
    assert!(fake.requests_to("DELETE", path).is_empty());
    cli.run_on_a_terminal(&["rm", "api"], "y\n").expect(0);
    assert_eq!(fake.requests_to("DELETE", path).len(), 1);
    let output = cli.run(&["rm", "api", "--yes", "--json"]).expect(0);
    assert_eq!(output.json()["changed"], true);
    assert_eq!(fake.requests_to("DELETE", path).len(), 2);
}

#[test]
fn explain_shows_cause_evidence_and_what_to_do() {
    let explanation = || {
        let mut broken = allocation("shop/prod/api", 0, Phase::Backoff, false);
        broken.last_lines = vec!["Traceback".into(), "KeyError: \x1b[2J".into()];
        broken.reason = reason(&Reason::CommandNotFound {
            command: "pyhton3".into(),
        });
        Explanation {
            summary: "api-0 cannot start: command `pyhton3` not found".into(),
            allocation: Some(broken),
            workload: workload("shop/prod/api"),
            evidence: vec!["placed on host-1".into(), "looked in /usr/bin".into()],
            events: vec![Event {
                index: 3,
                n: 0,
                at: Timestamp(1_700_000_000_000),
                kind: "copy_exited".into(),
                subject: "shop/prod/api-0".into(),
                message: "it ended".into(),
                count: None,
                reason: None,
            }],
            hint: Some("correct `run`".into()),
            placement: None,
        }
    };
    let fake = FakeApi::start(move |request| match request.path() {
        "/v1/projects/shop/envs/prod/workloads/api/allocations/api-0:explain" => {
            Reply::json(explanation())
        }
        "/v1/projects/shop/envs/prod/workloads/api:explain" => Reply::json(Explanation {
            allocation: None,
            ..explanation()
        }),
        _ => shop(request),
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["explain", "api-0"]).expect(0);
    let parts = [
        "api-0 cannot start",
        "Evidence\n  placed on host-1\n  looked in /usr/bin",
        "Events\n",
        "Recent logs\n  Traceback\n  KeyError: \n",
        "Next step\n  correct `run`",
        "optimus explain OPT-2101",
    ];
    let mut rest = output.out.as_str();
    for part in parts {
        let at = rest
            .find(part)
            .unwrap_or_else(|| panic!("no `{part}` in order: {}", output.out));
        rest = &rest[at..];
    }
    assert_eq!(
        cli.run(&["explain", "api", "--json"]).expect(0).json()["hint"],
        "correct `run`"
    );
}

#[test]
fn nodes_are_listed_and_join_tokens_created() {
    let node = Node {
        id: NodeId(id(1)),
        name: "host-1".into(),
        phase: NodePhase::Down,
        address: "10.0.0.1".into(),
        version: "0.1.0".into(),
        arch: "x86_64".into(),
        kernel: "6.1".into(),
        cgroup: "v2".into(),
        unenforced: vec!["memory".into()],
        conditions: vec![],
        drivers: vec!["process".into()],
        cpu: Millicores(4000),
        cpu_reserved: Millicores(500),
        memory: Bytes::mib(1024),
        memory_reserved: Bytes::mib(64),
        cpu_used: Some(Millicores(120)),
        memory_used: Some(Bytes::mib(900)),
        replicas: 3,
        joined_at: Timestamp(0),
        last_seen: Timestamp(0),
        certificate_expires_at: Timestamp(0),
        clock_skew_ms: Some(14_200),
        labels: Default::default(),
        pool: "default".into(),
        cordoned: false,
        drain: None,
        disk: Bytes::mib(4096),
        disk_reserved: Bytes(0),
        disk_free: Bytes::mib(2048),
        host_reserve: Default::default(),
        attributes: Default::default(),
        devices: vec![],
        volumes: vec![],
        proxy: None,
    };
    let fake = FakeApi::start(
        move |request| match (request.method.as_str(), request.path()) {
            ("GET", "/v1/nodes") => Reply::json(page(vec![node.clone()])),
            ("GET", "/v1/status") => shop(request),
            ("POST", "/v1/join-tokens") => Reply::json(JoinTokenResponse {
                token: "opt_join_x".into(),
                id: "t1".into(),
                expires_at: Timestamp(1_700_000_000_000),
                uses: 10,
            }),
            _ => not_found(request),
        },
    );
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["nodes"]).expect(0);
    assert!(
        output.out.contains("host-1")
            && output.out.contains("down")
            && output.out.contains("0.5/4")
            && output.out.contains("64 MiB/1 GiB"),
        "{}",
        output.out
    );
    assert!(
        output.err.contains("host-1 cannot enforce: memory"),
        "{}",
        output.err
    );
    assert!(
        output.err.contains("the clock of host-1 is 14 s ahead"),
        "{}",
        output.err
    );
    assert_eq!(
        cli.run(&["nodes", "ls", "--json"]).expect(0).json()["items"][0]["name"],
        "host-1"
    );
    let output = cli
        .run(&["nodes", "join-token", "--uses", "10", "--ttl", "1d"])
        .expect(0);
    assert_eq!(output.out, "opt_join_x\n");
    assert!(output.err.contains("10 agents"), "{}", output.err);
    assert_eq!(
        fake.requests_to("POST", "/v1/join-tokens")[0].body,
        json!({"ttl": "1d", "uses": 10})
    );
}

#[test]
fn version_shows_client_and_server_and_never_fails() {
    let fake = FakeApi::start(|_| {
        Reply::json(Version {
            version: "9.9.9".into(),
            api: vec!["v1".into()],
            min_client: "9.0.0".into(),
            cluster: None,
        })
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["version"]).expect(0);
    assert_eq!(
        output.out,
        format!(
            "optimus {}\nserver  9.9.9 (api v1)\n",
            env!("CARGO_PKG_VERSION")
        )
    );
    assert!(
        output.err.contains("requires version 9.0.0 or later"),
        "{}",
        output.err
    );
    assert_eq!(
        cli.run(&["version", "--json"]).expect(0).json()["server"]["version"],
        "9.9.9"
    );
    let no_server = TestEnv::new();
    assert_eq!(
        no_server.run(&["version"]).expect(0).out,
        format!("optimus {}\n", env!("CARGO_PKG_VERSION"))
    );
    assert_eq!(
        no_server.run(&["version", "--json"]).expect(0).json()["server"],
        Value::Null
    );
    assert_eq!(
        no_server.run(&["--version"]).expect(0).out,
        format!("optimus {}\n", env!("CARGO_PKG_VERSION"))
    );
}

#[test]
fn each_api_error_has_its_exit_code_and_four_parts() {
    for (status, code, exit) in [
        (404, "OPT-1104", 3),
        (403, "OPT-1103", 4),
        (409, "OPT-1109", 5),
        (500, "OPT-1111", 1),
        (503, "OPT-1110", 8),
        (422, "OPT-1001", 2),
    ] {
        let fake = FakeApi::start(move |_| Reply::problem(status, code, "the detail"));
        let output = TestEnv::with(&fake).run(&["status"]).expect(exit);
        assert!(output.out.is_empty());
        let lines: Vec<&str> = output.err.lines().collect();
        assert_eq!(
            lines[0],
            format!("error[{code}]: cannot read the status"),
            "{}",
            output.err
        );
        assert_eq!(lines[1], "  why: the detail");
        assert!(lines[2].starts_with("  hint: "), "{}", output.err);
        assert_eq!(
            lines[3],
            format!("  more: optimus explain {code}  (request req-42)")
        );
        assert_eq!(lines.len(), 4, "{}", output.err);
    }
}

#[test]
fn empty_token_warns_that_the_stored_context_is_used() {
    let fake = FakeApi::start(shop);
    let cli = TestEnv::new();
    cli.context("fake", &fake.url(), &fake.ca_pem, TOKEN);
    let mut command = cli.command(&["status"]);
    command.env("OPTIMUS_TOKEN", "");
    let warning = finish(command).expect(0).err;
    assert!(
        warning.contains("OPTIMUS_TOKEN is set but empty") && warning.contains("`fake`"),
        "{warning}"
    );
}

#[test]
fn a_wrong_token_is_exit_code_4() {
    let fake = FakeApi::start(shop);
    let cli = TestEnv::new();
    cli.context("fake", &fake.url(), &fake.ca_pem, "wrong");
    let output = cli.run(&["status"]).expect(4);
    assert!(output.err.contains("error[OPT-1102]"), "{}", output.err);
    let mut command = cli.command(&["status"]);
    command.env("OPTIMUS_TOKEN", TOKEN);
    finish(command).expect(0);
}

#[test]
fn unreachable_server_is_exit_code_8() {
    // A port that was free a moment ago may be taken by now, but nothing listens on port 1.
    let address = "127.0.0.1:1";
    let fake = FakeApi::start(shop);
    let cli = TestEnv::new();
    cli.context("gone", &format!("https://{address}"), &fake.ca_pem, TOKEN);
    let output = cli.run(&["status"]).expect(8);
    assert!(
        output.err.contains("error[OPT-1301]")
            && output.err.contains(address)
            && output.err.contains("optimus dev"),
        "{}",
        output.err
    );
}

#[test]
fn only_the_clusters_ca_is_trusted() {
    let fake = FakeApi::start(shop);
    let other = FakeApi::start(shop);
    let cli = TestEnv::new();
    cli.context("mixed", &fake.url(), &other.ca_pem, TOKEN);
    let output = cli.run(&["status"]).expect(8);
    assert!(
        output.err.contains("certificate") && output.err.contains("--context"),
        "{}",
        output.err
    );
    assert!(fake.requests().is_empty());
    cli.context("mixed", "http://127.0.0.1:1", &other.ca_pem, TOKEN);
    cli.run(&["status"]).expect(2);
}

#[test]
fn environment_variables_work_without_a_context() {
    let fake = FakeApi::start(shop);
    let cli = TestEnv::new();
    let ca = cli.write("ca.pem", &fake.ca_pem);
    let mut command = cli.command(&["status"]);
    command
        .env("OPTIMUS_URL", fake.url())
        .env("OPTIMUS_TOKEN", TOKEN)
        .env("OPTIMUS_CA_FILE", &ca);
    // A proxy from the environment is ignored.
    command.env("HTTPS_PROXY", "http://127.0.0.1:1");
    finish(command).expect(0);
    let output = cli
        .command(&["status", "--context", "none"])
        .env("OPTIMUS_URL", fake.url())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(3));
}

#[test]
fn world_readable_context_is_rejected() {
    use std::os::unix::fs::PermissionsExt;
    let fake = FakeApi::start(shop);
    let cli = TestEnv::with(&fake);
    let file = cli.dir.path().join("config/optimus/contexts/fake.json");
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
    let output = cli.run(&["status"]).expect(4);
    assert!(output.err.contains("chmod 600"), "{}", output.err);
    assert!(fake.requests().is_empty());
}

#[test]
fn status_503_is_retried_with_the_same_idempotency_key() {
    static POSTS: AtomicUsize = AtomicUsize::new(0);
    let fake = FakeApi::start(|request| match request.method.as_str() {
        "POST" if POSTS.fetch_add(1, Ordering::SeqCst) < 2 => {
            Reply::problem(503, "OPT-1110", "no leader").header("retry-after", 0)
        }
        "POST" => Reply::json(action(true)),
        _ => shop(request),
    });
    TestEnv::with(&fake).run(&["restart", "api"]).expect(0);
    let posts: Vec<RecordedRequest> = fake
        .requests()
        .into_iter()
        .filter(|request| request.method == "POST")
        .collect();
    assert_eq!(posts.len(), 3);
    let keys: Vec<Option<&str>> = posts
        .iter()
        .map(|post| post.header("idempotency-key"))
        .collect();
    assert!(
        keys[0].is_some() && keys.iter().all(|key| *key == keys[0]),
        "{keys:?}"
    );
}

#[test]
fn retries_are_bounded() {
    let fake =
        FakeApi::start(|_| Reply::problem(503, "OPT-1110", "no leader").header("retry-after", 0));
    TestEnv::with(&fake).run(&["jobs"]).expect(8);
    assert_eq!(fake.requests().len(), 6);
    // Without Retry-After, an error is final.
    let fake = FakeApi::start(|_| Reply::problem(503, "OPT-1110", "no leader"));
    TestEnv::with(&fake).run(&["jobs"]).expect(8);
    assert_eq!(fake.requests().len(), 1);
}

#[test]
fn read_commands_fall_back_to_stale_reads_without_a_leader() {
    let fake = FakeApi::start(
        |request| match request.target.contains("consistency=stale") {
            true => shop(request).header("optimus-staleness", "12s"),
            false => Reply::problem(503, "OPT-1110", "no leader"),
        },
    );
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["status"]).expect(0);
    assert!(output.out.contains("shop/dev/web"), "{}", output.out);
    assert!(
        output.err.contains("the cluster has no leader")
            && output.err.contains("12s old")
            && output.err.contains("optimus cluster"),
        "{}",
        output.err
    );
    // Commands that change something do not use stale state.
    cli.run(&["restart", "api"]).expect(8);
    // Other errors are reported, not masked by a stale read.
    let fake = FakeApi::start(|_| Reply::problem(403, "OPT-1102", "forbidden"));
    TestEnv::with(&fake).run(&["status"]).expect(4);
    assert_eq!(fake.requests().len(), 1);
}

#[test]
fn incompatible_response_is_an_error_not_a_panic() {
    let fake = FakeApi::start(|_| Reply::json(json!({"something": "else"})));
    let output = TestEnv::with(&fake).run(&["status"]).expect(1);
    assert!(output.err.contains("optimus version"), "{}", output.err);
    let fake = FakeApi::start(|_| Reply::json(()).with_body(json!("<html>")));
    TestEnv::with(&fake).run(&["nodes"]).expect(1);
}
