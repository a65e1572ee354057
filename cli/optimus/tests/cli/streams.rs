//! Tests of log and event streams: merging and resuming.

use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use optimus_api_types::v1::{Event, LogRecord};
use optimus_common::Timestamp;
use serde_json::Value;

use crate::fake::{FakeApi, RecordedRequest, Reply};
use crate::harness::*;

fn record(at: u64, replica: &str, text: &str) -> String {
    let record = LogRecord {
        at: Timestamp(1_700_000_000_000 + at),
        replica: replica.into(),
        stream: "stdout".into(),
        text: text.into(),
        ..LogRecord::default()
    };
    serde_json::to_string(&record).unwrap()
}

fn event(index: u64, n: u32) -> String {
    let at = Timestamp(1_700_000_000_000);
    let event = Event {
        index,
        n,
        at,
        kind: "copy_ready".into(),
        subject: "shop/dev/web-0".into(),
        message: format!("event {index}.{n}"),
        count: None,
        reason: None,
    };
    serde_json::to_string(&event).unwrap()
}

fn logs_of(workload: &str) -> String {
    format!("/v1/projects/shop/envs/dev/workloads/{workload}/logs")
}

fn workloads(names: &[&str]) -> Reply {
    Reply::json(page(
        names
            .iter()
            .map(|name| workload(&format!("shop/dev/{name}")))
            .collect(),
    ))
}

/// Kills the process when the test ends, whether it passes or fails.
pub struct KillOnDrop(pub std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn log_lines_are_prefixed_with_their_replica() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => workloads(&["web"]),
        path if path == logs_of("web") => Reply::lines(&[
            &record(1, "web-0", "first"),
            "",
            &record(2, "web-1", "second \x1b[2J"),
            "",
            &record(3, "web-0", "third"),
        ]),
        _ => Reply::problem(404, "OPT-1104", &request.target),
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["logs", "web"]).expect(0);
    assert_eq!(
        output.out,
        "web-0 | first\nweb-1 | second \x1b[2J\nweb-0 | third\n"
    );
    assert!(
        fake.requests_to("GET", &logs_of("web"))[0]
            .target
            .contains("tail=100")
    );
    let terminal = cli.run_on_a_terminal(&["logs", "web"], "").expect(0);
    assert!(
        terminal.out.contains("\x1b[36mweb-0 |\x1b[0m first")
            && terminal.out.contains("\x1b[33mweb-1 |\x1b[0m"),
        "{:?}",
        terminal.out
    );
    assert!(
        !terminal.out.contains("[2J"),
        "control sequences must be removed, not escaped: {:?}",
        terminal.out
    );
    let json: Vec<Value> = cli
        .run(&["logs", "web-0", "--json", "--since", "5m"])
        .expect(0)
        .out
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(json[1]["text"], "second \x1b[2J");
    let asked = fake
        .requests_to("GET", &logs_of("web"))
        .pop()
        .unwrap()
        .target;
    assert!(
        asked.contains("replica=web-0") && asked.contains("since=5m") && !asked.contains("tail"),
        "{asked}"
    );
}

#[test]
fn colours_in_logs_are_shown_on_a_terminal() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => workloads(&["web"]),
        _ => Reply::lines(&[&record(1, "web-0", "\x1b[2K\x1b[32mgreen\x1b[0m\r")]),
    });
    let out = TestEnv::with(&fake)
        .run_on_a_terminal(&["logs", "web"], "")
        .expect(0)
        .out;
    assert!(
        out.contains(" \x1b[32mgreen\x1b[0m") && !out.contains("[2K") && !out.contains('\\'),
        "{out:?}"
    );
}

#[test]
fn several_workloads_are_merged_by_time() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => workloads(&["web", "api"]),
        path if path == logs_of("web") => {
            Reply::lines(&[&record(1, "web-0", "a"), &record(4, "web-0", "d")])
        }
        path if path == logs_of("api") => Reply::lines(&[
            &record(2, "api-0", "b"),
            &record(3, "api-0", "c"),
            &record(5, "api-0", "e"),
        ]),
        _ => Reply::problem(404, "OPT-1104", &request.target),
    });
    let output = TestEnv::with(&fake).run(&["logs"]).expect(0);
    assert_eq!(
        output.out,
        "dev/web-0 | a\ndev/api-0 | b\ndev/api-0 | c\ndev/web-0 | d\ndev/api-0 | e\n"
    );
}

#[test]
fn follow_resumes_an_interrupted_stream() {
    static OPENED: AtomicUsize = AtomicUsize::new(0);
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => workloads(&["web"]),
        _ if OPENED.fetch_add(1, Ordering::SeqCst) == 0 => {
            Reply::lines(&[&record(1, "web-0", "one"), &record(2, "web-0", "two")])
        }
        _ => Reply::lines(&[&record(2, "web-0", "two"), &record(3, "web-0", "three")]).hanging(),
    });
    let cli = TestEnv::with(&fake);
    let mut child = KillOnDrop(
        cli.command(&["logs", "-f", "web"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let mut read = std::io::BufReader::new(child.0.stdout.take().unwrap());
    let mut text = String::new();
    while !text.contains("three") {
        assert!(
            std::io::BufRead::read_line(&mut read, &mut text).unwrap() > 0,
            "ended early: {text}"
        );
    }
    assert_eq!(text, "web-0 | one\nweb-0 | two\nweb-0 | three\n");
    let log_requests: Vec<RecordedRequest> = fake.requests_to("GET", &logs_of("web"));
    assert!(
        log_requests[1].target.contains("since=2023-11-14T22")
            && !log_requests[1].target.contains("tail="),
        "{}",
        log_requests[1].target
    );
    interrupt(&child.0);
    assert_eq!(wait(&mut child.0), 130);
}

#[test]
fn follow_continues_until_the_last_workload_is_removed() {
    static OPENED: AtomicUsize = AtomicUsize::new(0);
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => workloads(&["web", "worker"]),
        path if path == logs_of("web") && OPENED.fetch_add(1, Ordering::SeqCst) == 0 => {
            Reply::lines(&[&record(1, "web-0", "still here")]).after(Duration::from_millis(200))
        }
        _ => Reply::problem(404, "OPT-1104", "workload not found"),
    });
    let output = TestEnv::with(&fake).run(&["logs", "-f"]).expect(3);
    assert!(output.out.contains("still here"), "{output:?}");
    assert!(output.err.contains("stopped following"), "{output:?}");
}

pub fn interrupt(child: &std::process::Child) {
    // SAFETY: signals our own child process, which has not been reaped.
    let sent = unsafe { libc::kill(i32::try_from(child.id()).unwrap(), libc::SIGINT) };
    assert_eq!(sent, 0);
}

#[test]
fn a_closed_pipe_ends_quietly() {
    let long = record(1, "web-0", &"x".repeat(1000));
    let fake = FakeApi::start(move |request| match request.path() {
        "/v1/workloads" => workloads(&["web"]),
        _ => Reply::lines(&vec![long.as_str(); 2000]),
    });
    let cli = TestEnv::with(&fake);
    let mut child = KillOnDrop(
        cli.command(&["logs", "web"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    drop(child.0.stdout.take());
    assert_eq!(wait(&mut child.0), 0);
    let mut err = String::new();
    std::io::Read::read_to_string(&mut child.0.stderr.take().unwrap(), &mut err).unwrap();
    assert!(err.is_empty(), "{err}");
}

#[test]
fn missing_replica_is_exit_code_3() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => workloads(&["web"]),
        _ => Reply::problem(404, "OPT-1104", "workload shop/dev/web has no copy `web-9`"),
    });
    let output = TestEnv::with(&fake).run(&["logs", "web-9"]).expect(3);
    assert!(output.err.contains("has no copy `web-9`"), "{}", output.err);
}

#[test]
fn events_are_printed_and_followed_without_duplicates() {
    static OPENED: AtomicUsize = AtomicUsize::new(0);
    let fake = FakeApi::start(|request| match request.target.contains("follow=true") {
        false => Reply::lines(&[&event(3, 0), &event(4, 0)]),
        true if OPENED.fetch_add(1, Ordering::SeqCst) == 0 => {
            Reply::lines(&[&event(5, 0), "", &event(6, 0)])
        }
        true => Reply::lines(&[&event(6, 0), &event(6, 1), &event(7, 0)]).hanging(),
    });
    let cli = TestEnv::with(&fake);
    let output = cli.run(&["events", "--since", "2"]).expect(0);
    assert!(
        output.out.contains("shop/dev/web-0")
            && output.out.contains("event 4.0")
            && output.out.lines().count() == 3,
        "{}",
        output.out
    );
    assert!(output.out.starts_with("TIME "), "{}", output.out);
    let asked = &fake.requests_to("GET", "/v1/events")[0];
    assert!(
        asked.target.contains("since=2") && asked.header("accept") == Some("application/x-ndjson"),
        "{asked:?}"
    );
    let mut child = KillOnDrop(
        cli.command(&["events", "-f", "--json"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let mut read = std::io::BufReader::new(child.0.stdout.take().unwrap());
    let mut positions = Vec::new();
    while positions.last() != Some(&(7, 0)) {
        let mut line = String::new();
        assert!(
            std::io::BufRead::read_line(&mut read, &mut line).unwrap() > 0,
            "ended early: {positions:?}"
        );
        let event: Event = serde_json::from_str(&line).unwrap();
        positions.push((event.index, event.n));
    }
    assert_eq!(positions, [(5, 0), (6, 0), (6, 1), (7, 0)]);
    assert!(
        fake.requests_to("GET", "/v1/events")
            .pop()
            .unwrap()
            .target
            .contains("since=5")
    );
    let started = Instant::now();
    interrupt(&child.0);
    assert_eq!(wait(&mut child.0), 130);
    assert!(started.elapsed() < Duration::from_secs(5));
}

#[test]
fn expired_events_are_an_error() {
    let fake = FakeApi::start(|_| {
        Reply::problem(
            410,
            "OPT-1104",
            "events after index 1 are no longer all kept",
        )
    });
    let output = TestEnv::with(&fake)
        .run(&["events", "-f", "--since", "1"])
        .expect(3);
    assert!(output.err.contains("no longer all kept"), "{}", output.err);
}

#[test]
fn canary_logs_are_labelled_and_selected_by_release() {
    let fake = FakeApi::start(|request| match request.path() {
        "/v1/workloads" => workloads(&["web"]),
        _ => Reply::lines(&[&record(1, "web-0", "hello").replacen('{', r#"{"role":"canary","#, 1)]),
    });
    let ran = TestEnv::with(&fake)
        .run(&["logs", "web", "--release", "2"])
        .expect(0);
    assert_eq!(ran.out, "web-0 (canary) | hello\n");
    assert!(
        fake.requests_to("GET", &logs_of("web"))[0]
            .target
            .contains("release=2")
    );
}
