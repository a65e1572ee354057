//! Tests the files in `packaging/monitoring` with a real Prometheus and a real cluster. Needs root and cgroups.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use optimus_tests::harness::{CliOutput, Sandbox, free_tcp_port, repo_root, wait_for};
use serde_json::{Value, json};

use crate::prometheus::{instant_query, value};

/// `db` serves its metrics on a private port, and `flood` serves too many series.
const PROJECT: &str = r#"project = "shop"
[service.web]
run = "exec busybox httpd -f -p $PORT"
port = "auto"
replicas = 2
domain = "shop.localhost"
metrics = { path = "/metrics.txt", interval = "1s" }
[service.db]
run = "echo row > $OPTIMUS_VOLUME_DATA/table; exec busybox httpd -f -p 127.0.0.1:9187"
expose = [9187]
volumes = ["data"]
backup = "0 3 * * *"
metrics = { path = "/metrics.txt", interval = "1s" }
[service.flood]
run = "exec busybox httpd -f -p $PORT"
port = "auto"
metrics = { path = "/flood.txt", interval = "1s" }
"#;

const METRICS: &str = r#"# HELP orders_total Orders.
# TYPE orders_total counter
orders_total{project="other"} 3
# HELP wait_seconds Wait.
# TYPE wait_seconds histogram
wait_seconds_bucket{le="+Inf"} 1
wait_seconds_count 1
wait_seconds_sum 0.5
"#;

/// The job from the guide that scrapes replicas directly.
const DISCOVERY_JOB: &str = "
  - job_name: optimus-replicas
    http_sd_configs:
      - url: https://SERVER/v1/prometheus/targets
        authorization: { type: Bearer, credentials_file: optimus/key }
        tls_config: { ca_file: optimus/ca.pem }
    relabel_configs: [{ action: keep, source_labels: [workload], regex: web }]
";

fn shipped(name: &str) -> PathBuf {
    repo_root().join("packaging/monitoring").join(name)
}

fn promtool(args: &[&str], file: &Path) {
    CliOutput::from_output(
        Command::new("promtool")
            .args(args)
            .arg(file)
            .output()
            .unwrap(),
    )
    .expect(0);
}

/// Follows the guide to set up Prometheus, and returns its port.
fn start_prometheus(sandbox: &mut Sandbox) -> u16 {
    sandbox
        .run(&[
            "access",
            "users",
            "add",
            "prometheus",
            "--no-password",
            "--role",
            "viewer",
        ])
        .expect(0);
    let key = sandbox
        .run(&[
            "access",
            "keys",
            "add",
            "prometheus",
            "--user",
            "prometheus",
            "--only",
            "metrics:view",
        ])
        .expect(0)
        .stdout;
    let cluster = sandbox.run(&["cluster", "--json"]).expect(0).json();
    sandbox.project(
        "prometheus/optimus",
        &[
            ("key", key.trim()),
            ("ca.pem", cluster["ca_pem"].as_str().unwrap()),
        ],
    );
    let server = format!("127.0.0.1:{}", sandbox.api_port);
    let targets = json!(
        ["server", "federation"]
            .map(|role| json!({"targets": [server], "labels": {"__role": role}}))
    )
    .to_string();
    let [config, rules] = ["prometheus.yml", "optimus-rules.yml"]
        .map(|name| fs::read_to_string(shipped(name)).unwrap());
    let config = config.replace("15s", "3s") + DISCOVERY_JOB.replace("SERVER", &server).as_str();
    let files = [
        ("prometheus.yml", config.as_str()),
        ("optimus-rules.yml", rules.as_str()),
        ("optimus-targets.yml", targets.as_str()),
    ];
    let dir = sandbox.project("prometheus", &files);
    promtool(&["check", "config"], &dir.join("prometheus.yml"));
    let port = free_tcp_port();
    let mut command = Command::new("prometheus");
    command
        .arg(format!("--config.file={}/prometheus.yml", dir.display()))
        .arg(format!("--storage.tsdb.path={}/data", dir.display()));
    command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
    sandbox.start_command("prometheus", command);
    port
}

/// Returns the queries of a dashboard's panels and variables, with every variable set to "All".
fn dashboard_queries(name: &str) -> Vec<String> {
    let dashboard: Value =
        serde_json::from_slice(&fs::read(shipped(&format!("dashboards/{name}.json"))).unwrap())
            .unwrap();
    let targets = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|panel| panel["targets"].as_array().unwrap());
    let mut queries: Vec<String> = targets
        .map(|target| {
            target["expr"]
                .as_str()
                .unwrap()
                .replace("$__rate_interval", "1m")
        })
        .collect();
    assert!(!queries.is_empty(), "{name} has no query");
    let variables = dashboard["templating"]["list"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|variable| variable["type"] == "query");
    // A variable's query may refer to the variables before it.
    for variable in variables.rev() {
        let [name, query, all] =
            ["name", "query", "allValue"].map(|field| variable[field].as_str().unwrap());
        queries = queries
            .iter()
            .map(|query| query.replace(&format!("${name}"), all))
            .collect();
        let selector = query
            .strip_prefix("label_values(")
            .unwrap()
            .strip_suffix(&format!(", {name})"))
            .unwrap();
        // The second part drops the series that lack the label.
        queries.push(format!("count by ({name}) ({selector}) unless vector(0)"));
    }
    queries
}

#[test]
fn shipped_alerting_rules_pass_their_tests() {
    promtool(
        &["check", "rules", "--lint-fatal"],
        &shipped("optimus-rules.yml"),
    );
    promtool(&["test", "rules"], &shipped("optimus-rules.test.yml"));
}

#[test]
fn shipped_configuration_collects_application_metrics_and_fills_every_dashboard() {
    let mut sandbox = Sandbox::new();
    let ingress = format!("127.0.0.1:{}", free_tcp_port());
    sandbox.dev(&["--http-listen", &ingress]);
    let flood: String = (0..100_000)
        .map(|n| format!("sessions{{id=\"{n}\"}} 1\n"))
        .collect();
    let dir = sandbox.project(
        "shop",
        &[
            ("optimus.toml", PROJECT),
            ("metrics.txt", METRICS),
            ("flood.txt", flood.as_str()),
        ],
    );
    let deploy = ["deploy", dir.to_str().unwrap(), "--env", "prod"];
    sandbox.run(&deploy).expect(0);
    let port = start_prometheus(&mut sandbox);
    sandbox.run(&["backup", "run", "db"]).expect(0);
    sandbox.run(&["backup", "test-restore", "db"]).expect(0);
    let await_series = |query: &str, count: usize| {
        wait_for(query, || {
            instant_query(port, query).filter(|series| series.len() == count)
        })
    };

    await_series(r#"up{job=~"optimus-(servers|usage|applications)"} == 1"#, 3);
    await_series(
        r#"orders_total{job="optimus-applications",project="shop",environment="prod",exported_project="other"} == 3"#,
        3,
    );
    await_series(
        r#"wait_seconds_bucket{job="optimus-applications",workload="db",replica="db-0"}"#,
        1,
    );
    await_series(
        r#"orders_total{job="optimus-replicas",project="shop",replica=~"web-[01]"}"#,
        2,
    );

    let queries = ["cluster", "node", "workload", "ingress", "backups"]
        .map(dashboard_queries)
        .concat();
    for query in &queries {
        wait_for(query, || {
            let request = [
                "--silent",
                "--noproxy",
                "*",
                "--header",
                "Host: shop.localhost",
                &format!("http://{ingress}/metrics.txt"),
            ];
            CliOutput::from_output(Command::new("curl").args(request).output().unwrap()).expect(0);
            instant_query(port, query)?
                .iter()
                .any(|series| value(series).is_finite())
                .then_some(())
        });
    }

    // Prometheus's strict parser and its linter accept the merged document.
    let body = sandbox
        .run(&["api", "/federate?match[]=%7B__name__%3D~%22.%2B%22%7D"])
        .expect(0)
        .stdout;
    assert_eq!(
        body.matches("# TYPE wait_seconds histogram").count(),
        1,
        "{body}"
    );
    fs::write(sandbox.path("federate.txt"), body).unwrap();
    let text = fs::File::open(sandbox.path("federate.txt")).unwrap();
    CliOutput::from_output(
        Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(text)
            .output()
            .unwrap(),
    )
    .expect(0);

    await_series(
        r#"ALERTS{alertname="OptimusApplicationScrapeFailing",workload="flood",reason="too_many_series"}"#,
        1,
    );
    await_series("sessions", 0);
    let reports_flood = || {
        sandbox
            .run(&["status", "--wide"])
            .all()
            .contains("cannot scrape metrics: more than 5000 series")
    };
    wait_for("the status to report the series limit", || {
        reports_flood().then_some(())
    });

    // Changing `metrics` takes effect without a restart.
    let pid = sandbox.ready_replicas("flood", 1)[0]["pid"].clone();
    fs::write(
        dir.join("optimus.toml"),
        PROJECT.replace("/flood.txt", "/metrics.txt"),
    )
    .unwrap();
    sandbox.run(&deploy).expect(0);
    await_series(r#"orders_total{workload="flood",release="2"}"#, 1);
    wait_for("the status to be clear", || {
        (!reports_flood()).then_some(())
    });
    assert_eq!(sandbox.ready_replicas("flood", 1)[0]["pid"], pid);
}
