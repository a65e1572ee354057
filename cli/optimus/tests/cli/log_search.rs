//! Tests of log searches, purges, `optimus errors` and `optimus requests`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use optimus_common::Timestamp;
use serde_json::{Value, json};

use crate::fake::{FakeApi, RecordedRequest, Reply};
use crate::harness::*;
use crate::streams::KillOnDrop;

const SEARCH: &str = "/v1/projects/shop/logs";
const STREAM: &str = "/v1/projects/shop/envs/dev/workloads/web/logs";
const PURGE: &str = "/v1/projects/shop/envs/dev/logs/purge";
const BEGINS: &str = "begins at 2023-11-14 22:13:20";
const GAP: &str = "lines of web-0 before 2023-11-14T22:13:21Z were evicted";

fn at(second: u64) -> Timestamp {
    Timestamp(1_700_000_000_000 + second * 1000)
}

fn line(n: u64, text: &str) -> Value {
    json!({
        "id": format!("id-{n}"), "at": at(n), "environment": "dev", "workload": "web", "replica": "web-0",
        "release": 2, "stream": "stdout", "text": text,
    })
}

fn context(n: u64, text: &str) -> Value {
    let mut line = line(n, text);
    line["is_context"] = true.into();
    line
}

fn coverage() -> Value {
    json!({"history_from": at(0), "gaps": [{"reason": "evicted", "message": GAP, "workload": "web", "to": at(1)}]})
}

fn found(lines: &[Value], next_cursor: Option<&str>) -> Reply {
    Reply::json(json!({"lines": lines, "next_cursor": next_cursor, "coverage": coverage()}))
}

fn stream(records: &[Value]) -> Reply {
    let lines: Vec<String> = records.iter().map(Value::to_string).collect();
    Reply::lines(&lines.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Starts a server whose project `shop` has this many workloads. The first is `web`.
fn cluster(
    workloads: usize,
    script: impl Fn(&RecordedRequest) -> Reply + Send + Sync + 'static,
) -> FakeApi {
    FakeApi::start(move |request| match request.path() {
        "/v1/workloads" => {
            let keys = (0..workloads).map(|n| key(&format!("shop/dev/web{}", "x".repeat(n))));
            Reply::json(page(keys.collect()))
        }
        "/v1/projects" => Reply::json(page(vec![json!({
            "name": "shop", "environments": ["dev", "prod"], "created_at": at(0), "workloads": workloads,
            "replicas_desired": 0, "replicas_ready": 0,
        })])),
        _ => script(request),
    })
}

/// Runs a command whose arguments contain no spaces.
fn run(fake: &FakeApi, command: &str) -> CliOutput {
    TestEnv::with(fake).run(&command.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "`{part}` is not in:\n{text}");
    }
}

fn last_target(fake: &FakeApi, path: &str) -> String {
    fake.requests_to("GET", path).pop().unwrap().target
}

#[test]
fn search_sends_its_filters_and_reports_coverage() {
    let fake = cluster(1, |_| {
        found(
            &[line(1, "one"), line(2, "two\x1b]0;title\x07")],
            Some("id-1"),
        )
    });
    let ran = run(
        &fake,
        "logs web -s -noise --field user=ana --level warn --until 2023-11-15 --limit 2",
    )
    .expect(0);
    assert!(ran.out.starts_with("web-0 | one\nweb-0 | two"), "{ran:?}");
    assert_contains(
        &ran.err,
        &[
            BEGINS,
            "showing the newest 2 matches",
            "warning: lines of web-0 before 2023-11-14 22:13:21",
        ],
    );
    assert_contains(
        &last_target(&fake, SEARCH),
        &[
            "q=%40user%3Aana+-noise",
            "level=warn",
            "until=2023-11-15T00",
            "limit=2",
            "environment=dev",
            "workload=web",
        ],
    );

    let ran = run(&fake, "logs --request abc --limit 2 --json").expect(0);
    let records: Vec<Value> = ran
        .out
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(records[0], line(1, "one"));
    assert_eq!(
        [&records[2]["stream"], &records[2]["text"]],
        ["optimus", GAP]
    );
    let target = last_target(&fake, SEARCH);
    assert!(
        target.contains("source=all")
            && !target.contains("since")
            && !target.contains("environment"),
        "{target}"
    );

    let out = TestEnv::with(&fake)
        .run_on_a_terminal(&["logs", "web", "--limit", "2"], "")
        .expect(0)
        .out;
    assert!(
        out.contains("2023-11-14 22:13:22 two") && !out.contains("title"),
        "{out:?}"
    );

    run(&fake, "logs web --access --release 2 -n 2").expect(0);
    assert_contains(&last_target(&fake, SEARCH), &["source=access", "release=2"]);
    run(&fake, "logs web -f --until 5m").expect(2);
    run(&fake, "logs web --since 5m --until 1h").expect(2);
}

#[test]
fn pages_are_joined_without_repeating_lines_or_gaps() {
    let older = || [context(1, "a"), line(2, "b"), context(3, "c")];
    let newer = || [context(2, "b"), line(3, "c"), context(4, "d")];
    let fake = cluster(1, move |request| {
        let has = |text| request.target.contains(text);
        match (has("order=oldest"), has("cursor=empty"), has("cursor=last")) {
            (true, false, false) => found(&older(), Some("empty")),
            (false, false, false) => found(&newer(), Some("empty")),
            (_, true, _) => found(&[], Some("last")),
            (true, _, true) => found(&newer(), None),
            (false, _, true) => found(&older(), None),
        }
    });
    for command in ["logs web -s x -C 1", "logs web -s x -C 1 --since 1h"] {
        let ran = run(&fake, command).expect(0);
        assert_eq!(
            ran.out, "web-0 - a\nweb-0 | b\nweb-0 | c\nweb-0 - d\n",
            "{command}"
        );
        assert!(
            ran.err.matches("evicted").count() == 1 && !ran.err.contains("newest"),
            "{ran:?}"
        );
    }
}

#[test]
fn released_flags_read_the_stream_and_report_each_gap_once() {
    let fake = cluster(1, |request| match request.path() {
        STREAM => stream(&[
            json!({"at": at(1), "replica": "web", "stream": "optimus", "text": GAP}),
            line(2, "two"),
        ]),
        _ => found(&[], None),
    });
    run(&fake, "logs web").expect(0);
    assert!(fake.requests_to("GET", SEARCH).is_empty());
    let ran = run(&fake, "logs web --since 1h").expect(0);
    assert_eq!(ran.out, "web-0 | two\n");
    assert_contains(&ran.err, &[BEGINS, "warning: lines of web-0"]);
    assert_eq!(ran.err.matches("evicted").count(), 1, "{ran:?}");
    assert_contains(&last_target(&fake, SEARCH), &["limit=0", "since=1h"]);
}

#[test]
fn logs_without_a_stream_come_from_the_history() {
    for (workloads, command, expected) in [
        (0, "logs shop/dev/web", "web-0 | old\n"),
        (0, "logs web-0", "dev/web-0 | old\n"),
        (0, "logs", "dev/web-0 | old\n"),
        (1, "logs web-0", "web-0 | old\n"),
        (33, "logs", "dev/web-0 | old\n"),
    ] {
        let fake = cluster(workloads, |request| match request.path() {
            SEARCH if !request.target.contains("workload=web-0") => found(&[line(1, "old")], None),
            _ => Reply::problem(404, "OPT-1104", "not found"),
        });
        assert_eq!(run(&fake, command).expect(0).out, expected, "{command}");
    }
}

#[test]
fn followed_search_filters_the_stream_and_repeats_nothing() {
    let fake = cluster(1, |request| match request.path() {
        SEARCH => found(&[line(2, "hit two")], None),
        _ => stream(&[
            line(1, "hit one"),
            line(2, "hit two"),
            line(3, "miss"),
            line(4, "hit four"),
        ])
        .hanging(),
    });
    let cli = TestEnv::with(&fake);
    let mut command = cli.command(&["logs", "web", "-f", "-s", "hit"]);
    let mut child = KillOnDrop(
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let lines = BufReader::new(child.0.stdout.take().unwrap()).lines();
    let lines: Vec<String> = lines.take(2).map(Result::unwrap).collect();
    assert_eq!(lines, ["web-0 | hit two", "web-0 | hit four"]);
}

#[test]
fn purge_needs_a_confirmation_an_environment_and_no_filter() {
    let fake = cluster(1, |_| Reply::json(json!({"from": at(0), "to": at(5)})));
    for (command, expected) in [
        ("logs web --purge -y", "--since"),
        (
            "logs web --purge --since 1h",
            "permanently delete all logs of shop/dev/web",
        ),
        (
            "logs web --purge --since 1h -y --grep password",
            "every line in its time range",
        ),
        ("logs web-0 --purge --since 1h -y", "is a replica"),
        (
            "logs --purge --since 1h -y -p shop",
            "needs one environment",
        ),
        ("logs --purge --since 1h -y -e dev", "needs one environment"),
    ] {
        assert_contains(&run(&fake, command).expect(2).err, &[expected]);
    }
    assert!(
        fake.requests()
            .iter()
            .all(|request| request.method == "GET")
    );
    let ran = run(&fake, "logs web --purge --since 2023-11-14T22:13:20Z -y").expect(0);
    assert_contains(
        &ran.err,
        &[
            "purged the logs of shop/dev/web",
            "until rotation",
            "exported",
        ],
    );
    assert_eq!(
        fake.requests_to("POST", PURGE)[0].body,
        json!({"workload": "web", "since": at(0)})
    );
}

#[test]
fn errors_are_listed_and_shown_without_control_sequences() {
    let group = |id: &str, kind: &str, release: u64| {
        json!({
            "id": id, "environment": "dev", "workload": "web", "language": "python", "kind": kind, "message": "'sku'\x1b[2J",
            "location": "/srv/app.py:7 in price", "count": 12, "first_at": at(0), "first_release": release, "last_at": at(9), "last_release": 2,
            "is_new": release == 2, "sample": ["Traceback\x1b]0;title\x07", "  File \"app.py\""], "sample_id": "id-9",
        })
    };
    let fake = cluster(1, move |_| {
        let groups = [
            group("aaaaaaaa11", "KeyError", 2),
            group("bbbbbbbb22", "ValueError", 1),
        ];
        Reply::json(json!({"groups": groups, "coverage": coverage()}))
    });
    let ran = run(&fake, "errors").expect(0);
    assert_contains(
        &ran.out,
        &[
            "aaaaaaaa  dev/web",
            "KeyError: 'sku'",
            "  app.py:7  ",
            "2 (new)",
            "ValueError",
        ],
    );
    assert_contains(&ran.err, &[BEGINS, "evicted"]);
    let shown = run(&fake, "errors web --id aaaa").expect(0);
    assert_contains(&shown.out, &["Traceback\n  File"]);
    assert_contains(
        &shown.err,
        &["optimus logs shop/dev/web --since '2023-11-14 22:13:24'"],
    );
    assert!(!ran.out.contains('\x1b') && !shown.out.contains('\x1b'));
    let new = run(&fake, "errors web --new --json").expect(0).json();
    assert_eq!(new["groups"].as_array().unwrap().len(), 1);
    run(&fake, "errors web --id cccc").expect(3);
    let only_old = cluster(1, move |_| {
        Reply::json(json!({"groups": [group("bb", "ValueError", 1)], "coverage": coverage()}))
    });
    let hidden = run(&only_old, "errors web --new").expect(0);
    assert_contains(&hidden.err, &["no new errors", "omit --new"]);
}

#[test]
fn requests_are_sorted_and_compared() {
    let stats = |count: u64, errors: u64, ms: u64| json!({"count": count, "client_errors": count / 2, "server_errors": errors, "p50_ms": ms, "p95_ms": ms, "p99_ms": ms, "max_ms": ms});
    let route = |route: &str, total: Value, releases: Value| json!({"environment": "dev", "workload": "web", "method": "GET", "route": route, "total": total, "releases": releases});
    let both = json!([{"release": 1, "stats": stats(4, 0, 20)}, {"release": 2, "stats": stats(4, 1, 1500)}]);
    let routes = [
        route(
            "/",
            stats(5000, 1, 3),
            json!([{"release": 2, "stats": stats(5000, 1, 3)}]),
        ),
        route("/users/:id", stats(8, 1, 1500), both),
    ];
    let fake = cluster(1, move |_| {
        Reply::json(json!({"routes": routes, "coverage": coverage()}))
    });
    let ran = run(&fake, "requests web --sort p95 --limit 1").expect(0);
    assert_eq!(
        ran.out,
        "ROUTE           COUNT  4XX    5XX    P50   P95   P99\nGET /users/:id  8      50.0%  12.5%  1.5s  1.5s  1.5s\n"
    );
    assert_contains(&ran.err, &["showing 1 of 2 routes", "numbers are partial"]);
    assert_contains(
        &run(&fake, "requests web --compare 1,2").expect(0).out,
        &["- -> <0.1%", "0% -> 25.0%", "20ms -> 1.5s"],
    );
    let compared = run(&fake, "requests web --compare 1,2 --json")
        .expect(0)
        .json();
    assert_eq!(compared["routes"][0]["baseline"], Value::Null);
    assert_eq!(compared["routes"][1]["candidate"]["server_errors"], 1);
    assert_contains(
        &run(&fake, "requests web --compare 2,9").expect(0).err,
        &["release 9 served no requests"],
    );
    run(&fake, "requests web --compare 2").expect(2);
}
