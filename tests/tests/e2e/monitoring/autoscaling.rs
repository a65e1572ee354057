//! Real load through the ingress scales a real service.

use optimus_tests::harness::wait_for;
use serde_json::Value;

use crate::ingress::load::{Load, Methods};
use crate::ingress::support::{IngressCluster, app};

const HOST: &str = "shop.example.test";
const WEB: &str = "shop/prod/web";
const NO_FAILURES: [&str; 0] = [];

fn serving(nodes: usize, fields: &str) -> IngressCluster {
    let cluster = IngressCluster::start(1, nodes);
    cluster.deploy(
        "shop",
        &app(
            "web",
            "v1",
            &format!("domain = \"{HOST}\"\ncpu = 0.25\nenv.APP_DELAY_MS = 35\n{fields}"),
        ),
    );
    cluster.wait_served(&format!("http://{HOST}/"), &[]);
    cluster
}

fn workload(cluster: &IngressCluster) -> Value {
    cluster.cli(&["status", "--json"]).expect(0).json()["workloads"][0].clone()
}

/// Returns the replica count after each of the autoscaler's decisions, oldest first.
fn decisions(cluster: &IngressCluster) -> Vec<u32> {
    let events = cluster.cli(&["events", "--since", "0"]).expect(0).all();
    let count = |line: &str| {
        line.split_once("autoscaled from ")?
            .1
            .split(' ')
            .nth(2)?
            .parse()
            .ok()
    };
    events.lines().filter_map(count).collect()
}

#[test]
fn load_scales_a_service_up_and_down_without_failures_or_flapping() {
    let cluster = serving(
        2,
        "replicas = \"1..3\"\nautoscale = { request_rate = 20, down_after = \"20s\" }",
    );
    let nodes = [cluster.address(0), cluster.address(1)];
    // The base load continues while replicas are removed.
    let base = Load::with_backpressure(&cluster.runtime, &nodes, HOST, Methods::GetAndPost, 8);
    let peak = Load::with_backpressure(&cluster.runtime, &nodes, HOST, Methods::GetAndPost, 100);
    cluster.ready_replicas(WEB, 3);
    peak.expect_served_by("v1", "scaling up");
    let refusal = cluster.cli(&["scale", WEB, "2"]);
    assert!(
        refusal.code != 0 && refusal.stderr.contains("autoscaled"),
        "{}",
        refusal.all()
    );
    assert_eq!(peak.stop(), NO_FAILURES);

    cluster.ready_replicas(WEB, 1);
    base.expect_served_by("v1", "scaling down");
    assert_eq!(base.stop(), NO_FAILURES);
    let counts = decisions(&cluster);
    assert!(
        matches!(counts[..], [3, 1] | [2, 3, 1] | [3, 2, 1] | [2, 3, 2, 1]),
        "{counts:?}"
    );
    let web = workload(&cluster);
    assert!(
        web["release"] == 1
            && web["autoscaling"]["last_decision"]["load"]["metric"] == "request_rate",
        "{web}"
    );
}

#[test]
fn idle_service_scales_to_zero_and_requests_wake_it() {
    let cluster = serving(
        1,
        "replicas = \"0..2\"\nautoscale = { request_rate = 1000, idle_after = \"10s\" }",
    );
    let is_idle = |web: Value| {
        web["autoscaling"]["idle"] == true
            && web["replicas_running"] == 0
            && web["phase"] == "ready"
    };
    wait_for("the service to become idle", || {
        is_idle(workload(&cluster)).then_some(())
    });
    for command in [&["status"][..], &["ps"], &["explain", WEB]] {
        let output = cluster.cli(command).expect(0).all();
        assert!(output.contains("idle"), "{output}");
    }

    let load = Load::start(
        &cluster.runtime,
        &[cluster.address(0)],
        HOST,
        Methods::GetAndPost,
    );
    load.expect_served_by("v1", "the wake-up");
    assert_eq!(load.stop(), NO_FAILURES);
    assert!(decisions(&cluster).starts_with(&[0, 1]));
}

#[test]
fn service_that_is_too_busy_for_its_health_check_grows() {
    let cluster = IngressCluster::start(1, 1);
    // One worker, which a request for /work occupies for good.
    let program = "import http.server as h, os\n\
        class App(h.BaseHTTPRequestHandler):\n def do_GET(self):\n  while self.path == '/work': pass\n  \
        self.send_response(200); self.end_headers()\n\
        h.HTTPServer(('', int(os.environ['PORT'])), App).serve_forever()";
    cluster.deploy(
        "shop",
        &format!(
            "[service.web]\nrun = [\"python3\", \"-c\", {program:?}]\ndomain = \"{HOST}\"\nhealth = \"/\"\n\
             cpu = 0.05\nreplicas = \"1..2\"\nautoscale.cpu = 40\n"
        ),
    );
    cluster.wait_served(&format!("http://{HOST}/"), &[]);
    cluster.curl(0, &format!("http://{HOST}/work"), &["--max-time", "3"]);
    wait_for("the health check to fail", || {
        let web = workload(&cluster);
        (web["replicas_ready"] == 0 || !decisions(&cluster).is_empty()).then_some(())
    });
    wait_for("a second replica", || {
        (decisions(&cluster) == [2]).then_some(())
    });
}
