//! Without a health check, traffic moves to a new release only after that has answered a request.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use optimus_tests::harness::{CliOutput, Sandbox, free_tcp_port, wait_for};

const SERVERS: [&str; 3] = ["gunicorn", "uvicorn", "node"];
/// Ends the polling even if the test fails.
const POLLING_MAX: Duration = Duration::from_secs(300);

/// The import waits until the test closes its connection to `GATE`, and then fails if `VERSION` says so.
const PYTHON_APP: &str = r#"
import os, socket
try:
    socket.create_connection(("127.0.0.1", int(os.environ["GATE"]))).recv(1)
except OSError:
    pass
if os.environ["VERSION"].startswith("broken"):
    os.environ["TAX_RATE"]
BODY = os.environ["VERSION"].encode()
def wsgi(environ, start_response):
    start_response("200 OK", [("content-length", str(len(BODY)))])
    return [BODY]
async def asgi(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(BODY))]})
    await send({"type": "http.response.body", "body": BODY})
"#;

const NODE_APP: &str = r#"
const server = require("http").createServer().listen(process.env.PORT);
const loaded = new Promise((resolve) => require("net").connect(process.env.GATE, "127.0.0.1").on("error", () => {}).on("close", resolve).resume());
const app = loaded.then(() => process.env.VERSION.startsWith("broken") && process.env.TAX_RATE.trim());
server.on("request", (request, response) => app.then(() => response.end(process.env.VERSION)));
"#;

/// Returns a project in which each server is a service of its own, so that no deploy ends another.
fn project(server: &str, version: &str, gate: u16) -> String {
    let run = match server {
        "gunicorn" => "/usr/bin/python3 -m gunicorn app:wsgi",
        "uvicorn" => "/usr/bin/python3 -m uvicorn app:asgi --port $PORT --lifespan off --workers 2",
        _ => "node app.js",
    };
    format!(
        "name = 'web'\nrun = '{run}'\nport = 'auto'\ncpu = 'auto'\nrestart.delay = '100ms'\nupdate.deadline = '45s'\n\
         env = {{ VERSION = '{version}', GATE = '{gate}', PYTHONPATH = '/opt/optimus-test/web-servers' }}"
    )
}

fn visit(ingress: u16, server: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", ingress))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(
        stream,
        "GET / HTTP/1.0\r\nHost: web.dev.{server}.localhost\r\n\r\n"
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

#[track_caller]
fn assert_served_by(ingress: u16, server: &str, version: &str) {
    let response = visit(ingress, server).unwrap_or_else(|error| panic!("{server}: {error}"));
    assert!(response.ends_with(version), "{server}: {response}");
}

/// Deploys a version. With `live`, its import lasts until the replica has had time to get traffic, and has got none.
fn deploy(
    sandbox: &Sandbox,
    ingress: u16,
    server: &str,
    version: &str,
    live: Option<&str>,
) -> CliOutput {
    let gate = TcpListener::bind("127.0.0.1:0").unwrap();
    gate.set_nonblocking(true).unwrap();
    let file = project(server, version, gate.local_addr().unwrap().port());
    let gate = live.map(|live| (gate, live));
    let dir = sandbox.project(
        server,
        &[
            ("optimus.toml", &file),
            ("app.py", PYTHON_APP),
            ("app.js", NODE_APP),
        ],
    );
    let mut command = sandbox.command(&["deploy", dir.to_str().unwrap()]);
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    if let Some((gate, live)) = gate {
        let _importing = wait_for("the import", || gate.accept().ok());
        // This outlasts the time after which a silent port of an unknown protocol is ready.
        for _ in 0..50 {
            assert_served_by(ingress, server, live);
            thread::sleep(Duration::from_millis(100));
        }
    }
    CliOutput::from_output(child.wait_with_output().unwrap())
}

fn deploy_good_and_broken_releases(sandbox: &Sandbox, ingress: u16, server: &str) {
    deploy(sandbox, ingress, server, "good-1", None).expect(0);
    // A first import on a busy host can outlast the wait for a protocol that may not be HTTP.
    for _ in 0..5 {
        wait_for("the site", || {
            visit(ingress, server)
                .ok()
                .filter(|text| text.ends_with("good-1"))
        });
    }
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let began = Instant::now();
        let is_done = &is_done;
        scope.spawn(move || {
            while !is_done.load(Ordering::Relaxed) && began.elapsed() < POLLING_MAX {
                let response =
                    visit(ingress, server).unwrap_or_else(|error| panic!("{server}: {error}"));
                assert!(
                    response.contains(" 200 ") && response.contains("good-"),
                    "{server}: {response}"
                );
                thread::sleep(Duration::from_millis(100));
            }
        });
        let steps = scope.spawn(|| {
            deploy(sandbox, ingress, server, "good-2", Some("good-1")).expect(0);
            for (version, live) in [("broken-at-once", None), ("broken-later", Some("good-2"))] {
                let output = deploy(sandbox, ingress, server, version, live).expect(6);
                assert!(output.all().contains("Error"), "{server}: {}", output.all());
                assert_served_by(ingress, server, "good-2");
            }
        });
        let result = steps.join();
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

#[test]
fn no_request_fails_or_waits_while_real_servers_load_or_crash() {
    let mut sandbox = Sandbox::new();
    let ingress = free_tcp_port();
    sandbox.dev(&["--http-listen", &format!("127.0.0.1:{ingress}")]);
    let sandbox = &sandbox;
    thread::scope(|scope| {
        for server in SERVERS {
            scope.spawn(move || deploy_good_and_broken_releases(sandbox, ingress, server));
        }
    });
}

#[test]
fn ports_that_do_not_speak_http_become_ready() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let file = "[service.redis]\nrun = 'redis-server --port $PORT'\nport = 'auto'\n\
                [service.silent]\nrun = 'python3 silent.py'\nport = 'auto'";
    let silent = "import os, socket, time\nserver = socket.create_server(('', int(os.environ['PORT'])))\ntime.sleep(3600)";
    let dir = sandbox.project("shop", &[("optimus.toml", file), ("silent.py", silent)]);
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    sandbox.run(&["restart", "silent"]).expect(0);
}
