//! Workloads that print a marker and their secret in every way that they can fail.
//!
//! A marker is `LEAKED-` and the name of its source. The project files split that word, so that only output contains it.

use std::fs;

use optimus_tests::harness::{Sandbox, wait_for};

pub const MARKER: &str = "LEAKED-";
pub const SECRET: &str = "secret-value-0123456789";

/// The sources of markers: the workloads that fail, and the arguments of commands.
pub const SOURCES: [&str; 14] = [
    "crash", "update", "migrate", "http", "ready", "live", "job", "build", "hook", "dump", "drill",
    "exec", "run", "param",
];

/// The name and the project file of each workload. `SAY` prints the workload's marker and its secret.
pub const WORKLOADS: [(&str, &str); 11] = [
    ("crash", r#"run = "SAY; exit 1""#),
    ("update", r#"run = "sleep 1000""#),
    (
        "migrate",
        "run = \"sleep 1000\"\nrelease_command = \"SAY; exit 1\"",
    ),
    (
        "http",
        "run = \"exec python3 web.py\"\nport = \"auto\"\nhealth = \"/\"\nupdate.deadline = \"10s\"",
    ),
    (
        "ready",
        "run = \"sleep 1000\"\nhealth.command = \"SAY; exit 1\"\nupdate.deadline = \"10s\"",
    ),
    (
        "live",
        "run = \"sleep 1000\"\nliveness = { command = \"SAY; exit 1\", interval = \"2s\", grace = \"1s\" }",
    ),
    (
        "job",
        "run = \"SAY; exit 1\"\nruns = { on = \"request\", retries = 0, params = [\"TOKEN\"] }",
    ),
    (
        "build",
        "run = \"sleep 1000\"\nbuild.steps = [\"SAY; exit 1\"]",
    ),
    (
        "hook",
        "run = \"sleep 1000\"\nvolumes = [\"hook\"]\nbackup.pre = \"SAY; exit 1\"",
    ),
    (
        "dump",
        "run = \"sleep 1000\"\nvolumes = [\"dump\"]\nbackup = { dump = \"SAY >&2; exit 1\", load = \"cat\" }",
    ),
    (
        "drill",
        "run = \"sleep 1000\"\nvolumes = [\"drill\"]\nbackup.restore_test = { every = \"7d\", check = \"SAY; exit 1\" }",
    ),
];

const WEB: &str = r#"import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(500)
        self.end_headers()
        self.wfile.write(("LEAK" + "ED-http " + os.environ["API_KEY"]).encode())
http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"#;

/// Deploys the workloads to `shop/prod` and makes them fail. Some failures may still be on their way afterwards.
pub fn provoke(sandbox: &Sandbox) {
    fs::write(sandbox.path("secret"), SECRET).unwrap();
    let mut set = sandbox.command(&["secret", "set", "shop/prod/API_KEY"]);
    set.stdin(fs::File::open(sandbox.path("secret")).unwrap());
    assert!(set.output().unwrap().status.success());
    for (name, settings) in WORKLOADS {
        deploy(sandbox, name, settings);
    }
    for name in ["update", "hook", "dump", "drill"] {
        wait_for(&format!("{name} to be deployed"), || {
            let list = sandbox.run(&["deployments", &format!("shop/prod/{name}"), "--json"]);
            (list.expect(0).json()["items"][0]["phase"] == "done").then_some(())
        });
    }
    deploy(
        sandbox,
        "update",
        "run = \"SAY; exit 1\"\nupdate.deadline = \"10s\"",
    );
    for (command, succeeds) in [
        ("exec shop/prod/hook -- echo LEAKED-exec", true),
        ("run shop/prod/hook --no-volumes -- echo LEAKED-run", true),
        ("run shop/prod/job -p TOKEN=LEAKED-param", false),
        ("backup run shop/prod/hook", false),
        ("backup run shop/prod/dump", false),
        ("backup run shop/prod/drill", true),
        ("backup test-restore shop/prod/drill", false),
    ] {
        let output = sandbox.run(&command.split(' ').collect::<Vec<_>>());
        assert_eq!(output.code == 0, succeeds, "{command}: {}", output.all());
    }
}

fn deploy(sandbox: &Sandbox, name: &str, settings: &str) {
    let kind = if name == "job" { "job" } else { "service" };
    let settings = settings.replace("SAY", &format!("echo LEAK''ED-{name} $API_KEY"));
    let file = format!(
        "project = \"shop\"\n[{kind}.{name}]\ncpu = \"0.02..1\"\nmemory = \"16M..128M\"\nsecrets = [\"API_KEY\"]\n{settings}\n"
    );
    let dir = sandbox.project(name, &[("optimus.toml", &file), ("web.py", WEB)]);
    sandbox
        .run(&[
            "deploy",
            dir.to_str().unwrap(),
            "--env",
            "prod",
            "--no-wait",
        ])
        .expect(0);
}
