//! Searches, error groups, request statistics and purges, with a Python application behind the ingress.

use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::process::Stdio;

use optimus_tests::harness::{CliOutput, Sandbox, free_tcp_port, wait_for};
use serde_json::{Value, json};

use crate::ingress::support::curl;

const PROJECT_FILE: &str = r#"project = "shop"
name = "web"
run = "python3 -u app.py"
port = "auto"
health = "/healthz"
update = { min_ready = "100ms", auto_rollback = false }
"#;

/// `/users/NAME` fails in every release, and `/orders/ID` from release 2 on.
const APP: &str = r#"import json, os, traceback
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

def show_user(id):
    return int(id)

def show_order(id):
    prices = {id: 5} if os.environ["OPTIMUS_RELEASE"] == "1" else {}
    return prices[id]

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        status = 200
        if self.path.startswith(("/users/", "/orders/")):
            _, kind, id = self.path.split("/")
            level = "warn" if id == "13" else "info"
            print(json.dumps({"level": level, "msg": "loading", kind: id, "request_id": self.headers["X-Request-Id"]}))
            try:
                (show_user if kind == "users" else show_order)(id)
            except Exception:
                traceback.print_exc()
                status = 500
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *args):
        pass

ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"#;

struct Shop {
    sandbox: Sandbox,
    url: String,
}

impl Shop {
    fn start() -> Self {
        let mut sandbox = Sandbox::new();
        let port = free_tcp_port();
        sandbox.dev(&["--http-listen", &format!("127.0.0.1:{port}")]);
        let dir = sandbox.project("shop", &[("optimus.toml", PROJECT_FILE), ("app.py", APP)]);
        sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
        let url = format!("http://web.dev.shop.localhost:{port}");
        let shop = Shop { sandbox, url };
        wait_for("the ingress to serve web", || {
            (shop.get("/healthz", &[]) == "200").then_some(())
        });
        shop
    }

    /// Returns the status of the response.
    fn get(&self, path: &str, args: &[&str]) -> String {
        let args = [
            args,
            &["--output", "/dev/null", "--write-out", "%{http_code}"],
        ]
        .concat();
        curl(Ipv4Addr::LOCALHOST, &format!("{}{path}", self.url), &args).stdout
    }

    /// Runs a command whose arguments contain no spaces.
    fn run(&self, command: &str) -> CliOutput {
        self.sandbox.run(&command.split(' ').collect::<Vec<_>>())
    }

    fn run_as(&self, key: &str, command: &str) -> CliOutput {
        let mut command = self
            .sandbox
            .command(&command.split(' ').collect::<Vec<_>>());
        CliOutput::from_output(command.env("OPTIMUS_TOKEN", key).output().unwrap())
    }

    fn create_key(&self, user: &str, role: &str) -> String {
        self.run(&format!(
            "access users add {user} --no-password --role {role}"
        ))
        .expect(0);
        let created = self
            .run(&format!("access keys add test --user {user}"))
            .expect(0);
        created.stdout.trim().to_owned()
    }

    /// Waits until a command prints exactly `count` lines.
    fn lines(&self, command: &str, count: usize) -> Vec<String> {
        wait_for(&format!("{count} lines from `{command}`"), || {
            let output = self.run(command).expect(0).stdout;
            Some(output.lines().map(str::to_owned).collect::<Vec<_>>())
                .filter(|lines| lines.len() == count)
        })
    }

    /// Calls one tool in a new MCP session, and returns its result.
    fn call_tool(&self, name: &str, arguments: Value) -> Value {
        let mut command = self.sandbox.command(&["mcp"]);
        let mut server = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = server.stdin.take().unwrap();
        let client = json!({"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}});
        for message in [
            json!({"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": client}),
            json!({"jsonrpc": "2.0", "method": "notifications/initialized"}),
            json!({"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": {"name": name, "arguments": arguments}}),
        ] {
            writeln!(input, "{message}").unwrap();
        }
        let reply = BufReader::new(server.stdout.take().unwrap()).lines().nth(1);
        drop(input);
        server.wait().unwrap();
        let mut reply: Value = serde_json::from_str(&reply.unwrap().unwrap()).unwrap();
        assert_eq!(
            reply["result"]["structuredContent"]["outcome"], "ok",
            "{reply}"
        );
        reply["result"]["structuredContent"].take()
    }
}

#[test]
fn bug_of_a_new_release_is_found_by_request_error_and_route() {
    let shop = Shop::start();
    for path in ["/orders/11", "/orders/12", "/orders/13", "/orders/14"] {
        assert_eq!(shop.get(path, &[]), "200");
    }
    assert_eq!(shop.get("/users/ana", &[]), "500");

    assert!(
        shop.lines("logs web --level warn --field orders=*", 1)[0].contains(r#""orders": "13""#)
    );
    assert!(shop.lines("logs --field orders=12", 1)[0].starts_with("dev/web-0 | "));
    let around = shop.lines("logs web --field orders=12 -C 1", 3);
    assert!(
        around[0].starts_with("web-0 - ") && around[2].contains(r#""orders": "13""#),
        "{around:?}"
    );
    shop.lines("logs web -s LOADING --since 10m", 5);
    shop.lines("logs web -s loading --until 10m", 0);
    let newest = shop.run("logs web -s orders --limit 1").expect(0);
    assert!(
        newest.stdout.contains(r#""orders": "14""#) && newest.stderr.contains("newest 1 match"),
        "{}",
        newest.all()
    );
    let released = shop.run("logs web --since 10m").expect(0);
    assert!(
        released
            .stderr
            .contains("history of shop/dev/web begins at"),
        "{}",
        released.all()
    );
    shop.run("logs web -s /(/").expect(2);

    shop.run("set web STEP=2").expect(0);
    wait_for("release 2 to serve", || {
        (shop.get("/orders/20", &[]) == "500").then_some(())
    });
    assert_eq!(shop.get("/users/bob", &[]), "500");
    assert_eq!(
        shop.get("/orders/21", &["--header", "X-Request-Id: checkout-4711"]),
        "500"
    );

    let request = shop.lines("logs --request checkout-4711", 2).join("\n");
    assert!(
        request.contains("(access) | ") && request.contains("/orders/21 500"),
        "{request}"
    );
    assert!(request.contains("dev/web-0 | {"), "{request}");
    shop.lines("logs web --access --release 1 --field status=5xx", 1);

    let groups = wait_for("two errors of each group", || {
        let groups = shop.run("errors web --json").expect(0).json()["groups"].take();
        (groups[0]["count"] == 2 && groups[1]["count"] == 2).then_some(groups)
    });
    let summary: Vec<Value> = groups
        .as_array()
        .unwrap()
        .iter()
        .map(|group| json!([group["kind"], group["first_release"], group["is_new"]]))
        .collect();
    assert_eq!(
        summary,
        [
            json!(["KeyError", 2, true]),
            json!(["ValueError", 1, false])
        ]
    );
    let new = shop.lines("errors --new", 2).remove(1);
    assert!(
        new.contains("KeyError: '21'") && new.contains("2 (new)"),
        "{new}"
    );
    let id = new.split(' ').next().unwrap();
    let trace = shop.run(&format!("errors web --id {id}")).expect(0).stdout;
    assert!(trace.contains("return prices[id]"), "{trace}");

    let compared = shop
        .run("requests web --compare 1,2 --sort errors --json")
        .expect(0)
        .json();
    let orders = &compared["routes"][0];
    assert_eq!(orders["route"], "/orders/:id", "{compared}");
    assert_eq!(
        [
            &orders["baseline"]["server_errors"],
            &orders["candidate"]["server_errors"]
        ],
        [0, 2]
    );

    let logs = shop.call_tool(
        "logs",
        json!({"project": "shop", "request_id": "checkout-4711"}),
    );
    assert_eq!(logs["data"].as_array().unwrap().len(), 2, "{logs}");
    assert!(
        logs["messages"].as_str().unwrap().contains("begins at"),
        "{logs}"
    );
    let failed = shop.call_tool(
        "logs",
        json!({"access": true, "query": "@status:5xx", "limit": 3}),
    );
    assert_eq!(failed["data"].as_array().unwrap().len(), 3, "{failed}");
    let errors = shop.call_tool("errors", json!({"workload": "web", "new": true}));
    assert_eq!(errors["data"]["groups"][0]["kind"], "KeyError", "{errors}");
    let requests = shop.call_tool("requests", json!({"sort": "errors", "limit": 1}));
    assert_eq!(
        requests["data"]["routes"][0]["route"], "/orders/:id",
        "{requests}"
    );
}

#[test]
fn history_is_followed_protected_purged_and_outlives_its_workload() {
    let mut shop = Shop::start();
    shop.get("/orders/11", &[]);
    shop.lines("logs web --field orders=11", 1);
    let follower = shop
        .sandbox
        .start("follower", &["logs", "--follow", "--field", "orders=*"]);
    wait_for("the follower to read the history", || {
        shop.sandbox
            .process(follower)
            .output()
            .contains("begins at")
            .then_some(())
    });
    shop.get("/users/7", &[]);
    shop.get("/orders/12", &[]);
    let followed = wait_for("the follower to print the new match", || {
        Some(shop.sandbox.process(follower).output())
            .filter(|output| output.contains(r#""orders": "12""#))
    });
    assert_eq!(followed.matches("loading").count(), 2, "{followed}");
    shop.sandbox.process(follower).kill();

    let viewer = shop.create_key("vera", "viewer");
    for command in [
        "logs web -s loading",
        "logs --request x",
        "errors",
        "requests web",
    ] {
        assert_eq!(shop.run_as(&viewer, command).expect(4).stdout, "");
    }
    let developer = shop.create_key("dora", "developer");
    shop.run_as(&developer, "logs web -s loading").expect(0);
    shop.run_as(&developer, "logs web --purge --since 1h --yes")
        .expect(4);

    let leaked: Value =
        serde_json::from_str(&shop.lines("logs web --field orders=12 --json", 1)[0]).unwrap();
    let since = leaked["at"].as_str().unwrap();
    shop.run(&format!("logs web --purge --since {since} --yes"))
        .expect(0);
    for command in ["logs web", "logs web --since 1h", "logs web -s loading"] {
        let output = shop.run(command).expect(0);
        let has = |order: &str| output.stdout.contains(&format!(r#""orders": "{order}""#));
        assert!(has("11") && !has("12"), "{command}: {}", output.all());
    }
    let output = shop.run("logs web -s loading").expect(0);
    assert!(
        output.stderr.contains("warning:") && output.stderr.contains("purged"),
        "{}",
        output.all()
    );

    // A search shows whole seconds, so a purge includes the one that it names.
    let found = shop.run("logs web --field orders=11 --json").expect(0);
    let leaked: Value = serde_json::from_str(found.stdout.lines().next().unwrap()).unwrap();
    let second = &leaked["at"].as_str().unwrap()[..19];
    let purge = format!("logs web --purge --since {second}Z --until {second}Z --yes --json");
    assert_ne!(shop.run(&purge).expect(0).json()["lines"], 0);
    assert_eq!(shop.run("logs web --field orders=11").expect(0).stdout, "");

    // The history belongs to the environment, which is removed with its last workload.
    let worker = "project = \"shop\"\nname = \"worker\"\nrun = \"exec sleep 600\"\n";
    let dir = shop.sandbox.project("worker", &[("optimus.toml", worker)]);
    shop.sandbox
        .run(&["deploy", dir.to_str().unwrap()])
        .expect(0);
    shop.get("/orders/15", &[]);
    shop.run("rm web --yes").expect(0);
    for command in ["logs web", "logs shop/dev/web-0", "logs -p shop -s loading"] {
        wait_for(&format!("the last line from `{command}`"), || {
            shop.run(command)
                .stdout
                .contains(r#""orders": "15""#)
                .then_some(())
        });
    }
    shop.run("logs wbe").expect(3);
}
