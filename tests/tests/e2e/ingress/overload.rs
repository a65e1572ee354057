//! A crawler that overloads a site is named as the cause, and the suggested command blocks it.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use optimus_tests::harness::{Sandbox, free_tcp_port, wait_for, wait_for_within};

use super::support::curl;

/// One worker, for which a search takes 0.3 s.
const APP: &str = r#"
import http.server, os, socketserver, time
class Site(http.server.BaseHTTPRequestHandler):
    def log_message(self, *args): pass
    def do_GET(self):
        time.sleep(0.3 if self.path.startswith("/search") else 0)
        self.send_response(200); self.send_header("Content-Length", 0); self.end_headers()
socketserver.TCPServer.request_queue_size = 2048
socketserver.TCPServer(("", int(os.environ["PORT"])), Site).serve_forever()
"#;
const CRAWLER: &str = "Mozilla/5.0 (compatible; ExampleBot/1.0)";
const CRAWL_MAX: Duration = Duration::from_secs(120);

#[test]
fn crawler_is_named_and_blocked_while_the_replica_keeps_serving() {
    let mut sandbox = Sandbox::with_short_intervals();
    let port = free_tcp_port();
    sandbox.dev(&["--http-listen", &format!("127.0.0.1:{port}")]);
    let file =
        "service.web = { run = 'python3 app.py', port = 'auto', cpu = 'auto', health = '/' }";
    let dir = sandbox.project("shop", &[("optimus.toml", file), ("app.py", APP)]);
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    let get = |path: &str, agent: &str| {
        let url = format!("http://web.dev.shop.localhost:{port}{path}");
        let args = [
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}",
            "--max-time",
            "60",
            "--user-agent",
            agent,
        ];
        curl(Ipv4Addr::LOCALHOST, &url, &args).stdout
    };
    wait_for("the site", || (get("/", "browser") == "200").then_some(()));

    let is_done = AtomicBool::new(false);
    let began = Instant::now();
    let (status, diagnosis) = thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) && began.elapsed() < CRAWL_MAX {
                    assert_eq!(get("/search?page=2", CRAWLER), "200");
                }
            });
        }
        let status = wait_for_within(CRAWL_MAX, "the overload", || {
            thread::sleep(Duration::from_secs(1));
            Some(sandbox.run(&["status"]).all())
                .filter(|text| text.contains("top client: 127.0.0.1"))
        });
        let diagnosis = sandbox.run(&["diagnose", "web"]).all();
        is_done.store(true, Ordering::Relaxed);
        (status, diagnosis)
    });
    for expected in [
        "requests a second",
        "top route: /search",
        "ExampleBot",
        r#"ingress.deny='["127.0.0.1"]'"#,
    ] {
        assert!(
            status.contains(expected) && diagnosis.contains(expected),
            "{expected}: {status}{diagnosis}"
        );
    }
    let events = sandbox.run(&["events"]).expect(0).stdout;
    assert!(!events.contains("not passing"), "{events}");
    let agents = sandbox
        .run(&["requests", "web", "--by", "agent"])
        .expect(0)
        .stdout;
    assert!(agents.lines().nth(1).unwrap().contains(CRAWLER), "{agents}");

    let limit = r#"ingress.path_limits={ "/search" = "2/h" }"#;
    sandbox
        .run(&["set", "web", r#"ingress.deny=["agent:examplebot"]"#, limit])
        .expect(0);
    wait_for("the block", || (get("/", CRAWLER) == "403").then_some(()));
    let statuses = ["/search", "/search", "/search", "/"].map(|path| get(path, "browser"));
    assert_eq!(statuses, ["200", "200", "429", "200"]);
    sandbox
        .run(&["set", "web", r#"ingress.deny=["127.0.0.1"]"#])
        .expect(0);
    wait_for("the block", || (get("/", "browser") == "403").then_some(()));
}
