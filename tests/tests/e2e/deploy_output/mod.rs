//! The complete output of `optimus deploy` on a terminal of 80 columns, for its most common failures. `UPDATE_EXPECT=1`
//! rewrites the files in `snapshots/`; read them as a user before you commit them.

mod cases;
pub(crate) mod screen;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use std::thread;

use optimus_tests::harness::*;

use self::cases::Case;
use crate::engine::Engine;

/// The most lines that a failure may print, besides the log of the application or its build.
const OWN_LINES_MAX: usize = 12;

#[test]
fn common_failures_are_told_once() {
    let engine = Engine::new();
    // On a busy machine, the report of an exit can take longer than the shortened check.
    let mut sandbox = Sandbox::with_full_startup_check();
    sandbox.server();
    let data = sandbox.path("agent").display().to_string();
    let ports = format!(
        "{0}-{1}",
        sandbox.workload_ports,
        sandbox.workload_ports + 99
    );
    let mut agent = sandbox.command(&["agent", "--name", "host-1", "--data-dir", &data]);
    agent.args(["--ports", &ports, "--join", &sandbox.join_token()]);
    agent.env("OPTIMUS_CONTAINER_ENGINE", engine.socket());
    sandbox.start_command("agent", agent);
    wait_for("the node to know its engine and its runtimes", || {
        let nodes = sandbox.run(&["nodes", "--json"]).json();
        let attributes = nodes["items"][0]["attributes"].as_object()?;
        let keys = ["driver.container", "toolchain.node.versions"];
        (keys.iter().all(|key| attributes.contains_key(*key))).then_some(())
    });
    let taken = TcpListener::bind("0.0.0.0:0").unwrap();
    let taken_port = taken.local_addr().unwrap().port();
    let cases = cases::all(&start_registry(), taken_port, free_tcp_port());

    let sandbox = &sandbox;
    let faults: Vec<String> = thread::scope(|scope| {
        let checks: Vec<_> = (cases.iter().enumerate())
            .map(|(number, case)| scope.spawn(move || check(sandbox, number, case)))
            .collect();
        let results = checks.into_iter().map(|check| check.join().unwrap());
        results.filter_map(Result::err).collect()
    });
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
    assert_eq!(fs::read_dir(snapshots()).unwrap().count(), cases.len());
}

#[test]
fn healthy_deploy_does_not_repeat_a_warning() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let deploy = |version: u32| {
        let settings = [
            "run = 'sleep 3600'",
            "volumes = ['data at /srv/data', 'kept']",
            "backup.volumes = ['kept']",
        ];
        let file = cases::service("web", &settings) + &format!("env.VERSION = '{version}'\n");
        let dir = sandbox.project("shop", &[("optimus.toml", &file)]);
        let output = sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
        output.all()
    };
    let first = deploy(1);
    assert!(first.contains("volume data is not backed up"), "{first}");
    let second = deploy(2);
    assert!(
        !second.contains("warning") && !second.contains("unschedulable"),
        "{second}"
    );
    let status = sandbox.run(&["status"]).expect(0).all();
    assert!(status.contains("not backed up"), "{status}");
}

fn snapshots() -> PathBuf {
    repo_root().join("tests/tests/e2e/deploy_output/snapshots")
}

/// Deploys a case to an environment of its own, and compares its output with the snapshot.
fn check(sandbox: &Sandbox, number: usize, case: &Case) -> Result<(), String> {
    // The name is as long as `dev`, which replaces it, so the lines break at the same words.
    let environment = format!("e{number:02}");
    let deploy = |file: &str| {
        let file = format!("project = 'shop'\n{file}");
        let files = [&cases::FILES[..], &[("optimus.toml", file.as_str())]].concat();
        let dir = sandbox.project(&environment, &files);
        let mut command = sandbox.command(&["deploy", "--env", &environment]);
        command.current_dir(dir);
        screen::run(command)
    };
    let fault = |what: &str, text: &str| Err(format!("{}: {what}:\n{text}", case.name));
    if let Some((file, expected)) = &case.before {
        let (code, rows) = deploy(file);
        if code != *expected {
            return fault("the deploy before it ended unexpectedly", &rows.join("\n"));
        }
    }
    let (code, mut rows) = deploy(&case.file);
    // This progress line appears only if no other case has uploaded the same files.
    rows.retain(|row| !row.starts_with("uploaded "));
    // A busy server causes this notice, which takes two rows.
    while let Some(first) = rows.iter().position(|row| row.contains(" to respond to ")) {
        rows.drain(first..first + 2);
    }
    // Replicas that keep crashing would slow the other cases down.
    for workload in ["web", "worker", "beat"] {
        if case.file.contains(&format!("[service.{workload}]")) {
            sandbox.run(&[
                "stop",
                &format!("shop/{environment}/{workload}"),
                "--no-wait",
            ]);
        }
    }
    let text = normalize(&rows.join("\n").replace(&format!("/{environment}"), "/dev")) + "\n";
    let path = snapshots().join(format!("{}.txt", case.name));
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(&path, &text).unwrap();
    }
    let (log, own): (Vec<&String>, Vec<&String>) = rows.iter().partition(|row| is_log(row));
    let is_repeated = |line: &&String| log.iter().filter(|other| *other == line).count() > 1;
    let errors = own.iter().filter(|row| row.starts_with("error")).count();
    let expected = fs::read_to_string(&path).unwrap_or_default();
    if code != 6 {
        fault(&format!("the exit code is {code}"), &text)
    } else if own.len() > OWN_LINES_MAX || errors != 1 || log.iter().any(is_repeated) {
        fault("the failure is not told once and briefly", &text)
    } else if !text.split_whitespace().eq(expected.split_whitespace()) {
        // A number of another length can move a line break, so only the words are compared.
        fault(&format!("expected\n{expected}but found"), &text)
    } else {
        Ok(())
    }
}

fn is_log(row: &str) -> bool {
    row.starts_with("  ") && row.split_whitespace().take(2).any(|word| word == "|")
}

/// Replaces what differs between runs and hosts: ports, IDs, durations, free memory and installed versions.
fn normalize(text: &str) -> String {
    const SEPARATORS: [char; 6] = [' ', '\n', ':', ';', '/', ','];
    let mut text = text.to_owned();
    for (before, after, replacement) in [
        (" is in use by", ")\n", " PROGRAM (pid N"),
        (" has only", "and", " VERSION "),
    ] {
        if let Some((head, rest)) = text.split_once(before)
            && let Some(end) = rest.find(after)
        {
            text = format!("{head}{before}{replacement}{}", &rest[end..]);
        }
    }
    let words: Vec<&str> = text.split_inclusive(SEPARATORS).collect();
    let mut normalized = String::new();
    let mut previous = "";
    for (position, word) in words.iter().enumerate() {
        let bare = word.trim_end_matches(SEPARATORS);
        let mut later = words[position + 1..]
            .iter()
            .filter(|word| !word.trim().is_empty());
        let is_free = later.nth(1).is_some_and(|word| word.trim() == "free");
        let is_number = bare.starts_with(|c: char| c.is_ascii_digit());
        let replacement = match bare {
            _ if bare.len() >= 4 && bare.parse::<u16>().is_ok() => "NNNNN",
            _ if previous == "builds" && bare.len() == 8 => "BUILD-ID",
            _ if is_number && previous == "after" => "TIME",
            _ if is_number && is_free => "N",
            _ => bare,
        };
        normalized += &word.replacen(bare, replacement, 1);
        if !bare.is_empty() {
            previous = bare;
        }
    }
    normalized
}

/// Starts a registry without images, in which the repository `private` needs a login. Returns its address.
fn start_registry() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let length = client.read(&mut request).unwrap_or(0);
            let request = String::from_utf8_lossy(&request[..length]);
            let (status, code, message) = match request.split(' ').nth(1) {
                Some("/v2/") => (200, "", ""),
                Some(path) if path.contains("/private/") => {
                    (401, "UNAUTHORIZED", "authentication required")
                }
                _ => (404, "MANIFEST_UNKNOWN", "manifest unknown"),
            };
            let body = format!(r#"{{"errors":[{{"code":"{code}","message":"{message}"}}]}}"#);
            let head = "Content-Type: application/json\r\nConnection: close";
            let _ = write!(
                client,
                "HTTP/1.1 {status} -\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    });
    address
}
