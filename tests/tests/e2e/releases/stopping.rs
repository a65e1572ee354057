//! A program gets its time to stop, whatever has started it, and a kill at the deadline is reported.

use optimus_tests::harness::{Sandbox, wait_for};

/// It needs a second to finish its job, or never does.
const WORKER: &str = r#"
process.on("SIGTERM", () => process.env.STUCK || setTimeout(() => { console.log("job saved"); process.exit(0); }, 1000));
setInterval(() => {}, 1000);
console.log("worker up");
"#;

#[test]
fn worker_under_npm_finishes_its_job_and_a_stuck_one_is_reported() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let file = "[service.worker]\nrun = 'npm run worker'\nbuild = false\ncpu = 'auto'\n\
                [service.stuck]\nrun = 'npm run worker'\nbuild = false\ncpu = 'auto'\nenv.STUCK = '1'\nstop.grace = '1s'";
    let package = r#"{"scripts": {"worker": "node worker.js"}}"#;
    let dir = sandbox.project(
        "shop",
        &[
            ("optimus.toml", file),
            ("package.json", package),
            ("worker.js", WORKER),
        ],
    );
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    let wait_for_line = |name: &str, line: &str| {
        wait_for(line, || {
            sandbox
                .run(&["logs", name, "--since", "10m"])
                .stdout
                .contains(line)
                .then_some(())
        });
    };
    for name in ["worker", "stuck"] {
        wait_for_line(name, "worker up");
        sandbox.run(&["stop", name]).expect(0);
    }
    wait_for_line("worker", "job saved");
    let events = sandbox.run(&["events"]).expect(0).stdout;
    let kills = Vec::from_iter(events.lines().filter(|line| line.contains("`stop.grace`")));
    assert!(
        matches!(kills[..], [line] if line.contains("stuck-0") && line.contains("within 1s")),
        "{events}"
    );
}
