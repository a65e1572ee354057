//! Tests of how `optimus status` shows the server's list of problems.

use optimus_api_types::problems::{Problem, ProblemList, ProblemSeverity};

use crate::commands::shop;
use crate::fake::{FakeApi, Reply};
use crate::harness::*;

fn status_of<'a>(out: &'a str, workload: &str) -> &'a str {
    let row = out
        .lines()
        .find_map(|line| line.strip_prefix(workload))
        .unwrap();
    row.trim_start().split("  ").next().unwrap()
}

#[test]
fn each_problem_is_shown_once_and_notices_follow_the_table() {
    let fake = FakeApi::start(|request| {
        if request.path() != "/v1/problems" {
            return shop(request);
        }
        let entry = |code: &str, severity| {
            Problem::new(
                code,
                severity,
                format!("about {code}"),
                format!("fix {code}"),
            )
        };
        let mut list = ProblemList {
            problems: vec![
                entry("requests_failing", ProblemSeverity::Critical)
                    .of_workload(&key("shop/prod/web")),
            ],
            notices: vec![
                entry("backup_local_only", ProblemSeverity::Notice)
                    .of_workload(&key("shop/prod/api")),
            ],
            ..ProblemList::default()
        };
        if !request.target.contains("project=") {
            list.problems
                .push(entry("node_down", ProblemSeverity::Critical).of_node("host-1"));
            list.problems.push(
                entry("crash_loop", ProblemSeverity::Warning).of_workload(&key("blog/prod/web")),
            );
        }
        Reply::json(list)
    });
    let cli = TestEnv::with(&fake);
    let out = cli.run(&["status", "-p", "shop"]).expect(0).out;
    for code in ["requests_failing", "node_down", "backup_local_only"] {
        assert_eq!(out.matches(&format!("about {code}")).count(), 1, "{out}");
        assert!(out.contains(&format!("next step: fix {code}")), "{out}");
    }
    assert!(
        out.starts_with("critical shop/prod/web") && !out.contains("blog/"),
        "{out}"
    );
    assert!(
        out.find("WORKLOAD") < out.find("notice shop/prod/api"),
        "{out}"
    );
    assert_eq!(status_of(&out, "shop/prod/web"), "requests failing");
    assert_eq!(status_of(&out, "shop/prod/api"), "ready");
    let json = cli.run(&["status", "--json"]).expect(0).json();
    assert_eq!(json["problems"][2]["code"], "crash_loop");
    assert_eq!(json["notices"][0]["code"], "backup_local_only");
}

#[test]
fn nothing_is_healthy_without_the_list() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/problems" => Reply::problem(500, "OPT-1100", "broken"),
        _ => shop(request),
    });
    let cli = TestEnv::with(&fake);
    let out = cli.run(&["status"]).expect(0).out;
    assert!(out.starts_with("health unknown"), "{out}");
    assert_eq!(status_of(&out, "shop/prod/web"), "unknown");
    assert!(cli.run(&["status", "--json"]).expect(0).json()["problems"].is_null());
}

#[test]
fn unverified_service_is_not_shown_as_ready() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/problems" => {
            let notice = Problem::new(
                "unverified",
                ProblemSeverity::Notice,
                "no request".into(),
                "send one".into(),
            );
            Reply::json(ProblemList {
                notices: vec![notice.of_workload(&key("shop/prod/api"))],
                ..ProblemList::default()
            })
        }
        _ => shop(request),
    });
    let cli = TestEnv::with(&fake);
    let out = cli.run(&["status"]).expect(0).out;
    assert_eq!(status_of(&out, "shop/prod/api"), "unverified");
    let json = cli.run(&["status", "--json"]).expect(0).json();
    assert_eq!(json["unverified"], serde_json::json!(["shop/prod/api"]));
}
