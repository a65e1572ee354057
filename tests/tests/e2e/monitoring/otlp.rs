//! Exports logs and metrics to rotel, an OpenTelemetry collector that prints what it decodes.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use optimus_tests::harness::{Sandbox, free_tcp_port, http_get, port_of, wait_for};
use serde_json::Value;

use crate::ingress::support::curl;

const PROJECT: &str = r#"project = "shop"
[service.web]
run = "exec python3 web.py 2>/dev/null"
port = "auto"
metrics = { path = "/metrics", interval = "5s" }
cpu = 0.2
[job.report]
run = "echo report done >&2"
runs = { on = "request" }
cpu = 0.1
"#;

/// Logs `line N` for each request to `/N`, fails for `/fail`, and serves one counter.
const WEB: &str = r##"
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path[1:].isdigit():
            print("line", self.path[1:], flush=True)
        if self.path == "/fail":
            print("ERROR no stock for request", self.headers["X-Request-Id"], flush=True)
        self.send_response(500 if self.path == "/fail" else 200)
        self.send_header("Content-Type", "text/plain")
        self.end_headers()
        self.wfile.write(b'# TYPE orders_total counter\norders_total{shop="berlin"} 7\n')
    def log_message(self, *args):
        pass
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"##;

/// Returns the collector's executable, which `scripts/setup test` installs with the Python tools.
fn rotel() -> PathBuf {
    let rotel = crate::support::cache_dir().join("tools/bin/rotel-agent");
    assert!(rotel.exists(), "rotel is missing; run `scripts/setup test`");
    rotel
}

pub fn start_collector(sandbox: &mut Sandbox, port: u16) -> usize {
    let mut command = Command::new(rotel());
    command.args([
        "start",
        "--exporter=blackhole",
        "--debug-log=logs",
        "--debug-log=metrics",
        "--debug-log-verbosity=detailed",
    ]);
    command.args([
        format!("--otlp-http-endpoint=127.0.0.1:{port}"),
        format!("--otlp-grpc-endpoint=127.0.0.1:{}", free_tcp_port()),
    ]);
    sandbox.start_command("rotel", command)
}

pub fn wait_for_output(sandbox: &mut Sandbox, collector: usize, texts: &[&str]) {
    for text in texts {
        wait_for(&format!("the collector to print {text:?}"), || {
            sandbox
                .process(collector)
                .output()
                .contains(text)
                .then_some(())
        });
    }
}

fn received_lines(sandbox: &mut Sandbox, collector: usize) -> Vec<u32> {
    let output = sandbox.process(collector).output();
    output
        .lines()
        .filter_map(|line| {
            line.strip_prefix("Body: Str(line ")?
                .strip_suffix(')')?
                .parse()
                .ok()
        })
        .collect()
}

fn wait_for_log_status(sandbox: &Sandbox, what: &str, condition: impl Fn(&Value) -> bool) {
    wait_for(what, || {
        let shown = sandbox.run(&["otlp", "--json"]);
        (shown.code == 0 && condition(&shown.json()["nodes"][0]["progress"]["logs"])).then_some(())
    });
}

#[test]
fn otlp_export_resumes_after_an_outage_without_the_control_plane() {
    let mut sandbox = Sandbox::with_short_intervals();
    let server = sandbox.server();
    let agent = sandbox.agent();
    let port = free_tcp_port();
    let first = start_collector(&mut sandbox, port);
    sandbox
        .run(&[
            "otlp",
            "set",
            &format!("http://127.0.0.1:{port}"),
            "--header",
            "api-key=hunter22",
            "--only",
            "shop",
        ])
        .expect(0);
    let dir = sandbox.project("shop", &[("optimus.toml", PROJECT), ("web.py", WEB)]);
    sandbox
        .run(&["deploy", dir.to_str().unwrap(), "--env", "prod"])
        .expect(0);
    let web = port_of(&sandbox.ready_replicas("web", 1)[0]);
    let log = |n: u32| {
        wait_for("the service to respond", || {
            http_get(web, &format!("/{n}")).ok()
        })
        .0
    };

    assert!((0..5).all(|n| log(n) == 200));
    let attributes = [
        "service.name: Str(web)",
        "service.namespace: Str(shop)",
        "deployment.environment.name: Str(prod)",
    ];
    wait_for_output(&mut sandbox, first, &attributes);
    wait_for_output(
        &mut sandbox,
        first,
        &[
            "Str(line 4)",
            "Name: optimus.node.memory",
            "Name: optimus.replica.memory",
        ],
    );
    wait_for_output(
        &mut sandbox,
        first,
        &[
            "Name: orders_total",
            "shop: Str(berlin)",
            "AGGREGATION_TEMPORALITY_CUMULATIVE",
        ],
    );
    wait_for_log_status(&sandbox, "the first lines to be counted", |logs| {
        logs["sent"] == 5
    });
    assert_eq!(received_lines(&mut sandbox, first), [0, 1, 2, 3, 4]);

    sandbox.process(first).kill();
    assert!((5..10).all(|n| log(n) == 200));
    sandbox.run(&["run", "shop/prod/report"]).expect(0);
    wait_for_log_status(&sandbox, "the outage to be reported", |logs| {
        logs["pending"] == 6 && logs["failing_since"].is_string()
    });
    let shown = sandbox.run(&["otlp", "--wide"]).expect(0).all();
    assert!(
        shown.contains("cannot reach the receiver")
            && shown.contains("api-key")
            && !shown.contains("hunter22"),
        "{shown}"
    );

    sandbox.process(server).kill();
    sandbox.process(agent).signal(libc::SIGTERM);
    sandbox.process(agent).wait();
    assert!((10..15).all(|n| log(n) == 200));
    sandbox.restart_agent();
    let second = start_collector(&mut sandbox, port);
    wait_for_output(
        &mut sandbox,
        second,
        &[
            "Str(line 14)",
            "Str(report done)",
            "service.name: Str(report)",
            "log.iostream: Str(stderr)",
        ],
    );
    assert_eq!(
        received_lines(&mut sandbox, second),
        (5..15).collect::<Vec<_>>()
    );

    sandbox.server();
    wait_for_log_status(&sandbox, "all lines to be counted", |logs| {
        logs["sent"] == 16 && logs["pending"] == 0 && logs["dropped"] == 0
    });
    sandbox.run(&["otlp", "rm"]).expect(0);
    wait_for("the agent to delete the settings", || {
        (!sandbox.path("agent/otlp").exists()).then_some(())
    });
}

#[test]
fn otlp_export_has_severity_and_access_logs_with_the_request_id() {
    const HOST: &str = "web.prod.shop.localhost";
    let mut sandbox = Sandbox::with_short_intervals();
    let ingress = free_tcp_port();
    sandbox.dev(&["--http-listen", &format!("127.0.0.1:{ingress}")]);
    let port = free_tcp_port();
    let collector = start_collector(&mut sandbox, port);
    let receiver = format!("http://127.0.0.1:{port}");
    // A new cluster refuses the setting until its leader has raised the cluster version.
    wait_for("the export to be set", || {
        (sandbox.run(&["otlp", "set", &receiver, "--logs"]).code == 0).then_some(())
    });
    let dir = sandbox.project("shop", &[("optimus.toml", PROJECT), ("web.py", WEB)]);
    sandbox
        .run(&["deploy", dir.to_str().unwrap(), "--env", "prod"])
        .expect(0);

    let url = format!("http://{HOST}:{ingress}/fail");
    let id = wait_for("the service to respond through the ingress", || {
        let response = curl(Ipv4Addr::LOCALHOST, &url, &["--include"]).stdout;
        let id = response
            .lines()
            .find_map(|line| line.strip_prefix("x-request-id: "))?;
        response.starts_with("HTTP/1.1 500").then(|| id.to_owned())
    });
    let output = format!("Str(ERROR no stock for request {id})");
    let access = format!("ms web-0 request_id={id} release=1 agent=curl/");
    wait_for_output(
        &mut sandbox,
        collector,
        &[
            &output,
            &access,
            "SeverityText: ERROR",
            "optimus.log.source: Str(access)",
            "client.address: Str(127.0.0.1)",
            "http.request.method: Str(GET)",
            &format!("server.address: Str({HOST})"),
            "url.path: Str(/fail)",
            "http.response.status_code: Int(500)",
            &format!("http.request.header.x-request-id: Slice(Str({id}))"),
            "optimus.release: Int(1)",
        ],
    );
    wait_for_log_status(&sandbox, "both lines to be counted", |logs| {
        logs["sent"].as_u64() >= Some(2) && logs["dropped"] == 0
    });
}
