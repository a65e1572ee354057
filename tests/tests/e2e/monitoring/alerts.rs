//! Real faults trigger the default alert rules, and their repair resolves the alerts.

use optimus_tests::harness::wait_for;
use serde_json::Value;

use crate::ingress::support::{IngressCluster, app, on_node};

const HOST: &str = "shop.example.test";

/// Waits until each `(rule, subject)` has an alert in `state`, and returns those alerts. Sends requests meanwhile.
fn wait_for_alerts(cluster: &IngressCluster, state: &str, expected: &[(&str, &str)]) -> Vec<Value> {
    wait_for(&format!("{expected:?} to be {state}"), || {
        cluster.curl(0, &format!("http://{HOST}/[1-20]"), &[]);
        let page = cluster.cli(&["alerts", "--all", "--json"]).expect(0).json();
        let alerts = page["items"].as_array()?;
        let find = |&(rule, subject): &(&str, &str)| {
            alerts
                .iter()
                .find(|alert| {
                    alert["rule"] == rule && alert["subject"] == subject && alert["state"] == state
                })
                .cloned()
        };
        expected.iter().map(find).collect()
    })
}

#[test]
fn real_faults_fire_and_resolve_the_default_rules() {
    let mut cluster = IngressCluster::start(1, 2);
    cluster.cli_until_success(&[
        "alerts",
        "rules",
        "set",
        "node-down",
        "--nodes",
        "--for",
        "10s",
    ]);
    for rule in [
        "workload-unavailable",
        "crash-loop",
        "cpu-throttled",
        "high-5xx-rate",
    ] {
        cluster
            .cli(&[
                "alerts",
                "rules",
                "set",
                rule,
                "--project",
                "shop",
                "--for",
                "10s",
            ])
            .expect(0);
    }
    // These workloads misbehave while the file exists.
    let fault = cluster.path("fault").display().to_string();
    let service = |name: &str, misbehave: &str, fields: &str| {
        let script =
            format!("while :; do if [ -e {fault} ]; then {misbehave}; else sleep 0.2; fi; done");
        format!(
            "[service.{name}]\nrun = [\"sh\", \"-c\", '{script}']\n{fields}\n{}\n",
            on_node(0)
        )
    };
    let project = |web_fields: &str, hog_memory: &str| {
        [
            app("web", "v1", &format!("domain = \"{HOST}\"\n{web_fields}\n{}", on_node(0))),
            app("db", "v1", &format!("port = \"auto\"\n{}", on_node(1))),
            service(
                "crasher",
                "exit 1",
                "restart = { delay = \"1s\", delay_max = \"2s\", reset_after = \"10s\" }\nupdate.auto_rollback = false",
            ),
            service("burner", ":", "cpu = 0.05"),
            service("hog", "head -c 200M /dev/zero | tail -n 1 >/dev/null; sleep 5", &format!("memory = \"{hog_memory}\"")),
        ]
        .concat()
    };
    cluster.deploy("shop", &project("env.APP_ERROR_EVERY = 3", "32M"));

    cluster.write("fault", "");
    let faults = [
        ("crash-loop", "shop/prod/crasher"),
        ("cpu-throttled", "shop/prod/burner"),
        ("out-of-memory", "shop/prod/hog"),
        ("high-5xx-rate", "shop/prod/web"),
    ];
    let firing = wait_for_alerts(&cluster, "firing", &faults);
    let id = firing[0]["id"].as_str().unwrap();
    assert!(
        cluster
            .cli(&["status"])
            .expect(0)
            .stdout
            .contains("next step: optimus diagnose shop/prod/")
    );
    assert!(
        cluster
            .cli(&["alerts", "ack", id])
            .expect(0)
            .stdout
            .contains("firing, acknowledged")
    );
    let silence = cluster
        .cli(&["alerts", "silence", id, "--json"])
        .expect(0)
        .json();
    assert!(
        cluster
            .cli(&["alerts", "silences"])
            .expect(0)
            .stdout
            .contains("crash-loop of shop/prod/crasher")
    );
    assert!(
        cluster
            .cli(&["alerts", "show", id])
            .expect(0)
            .stdout
            .contains("firing, silenced")
    );
    cluster
        .cli(&["alerts", "unsilence", silence["id"].as_str().unwrap()])
        .expect(0);

    std::fs::remove_file(&fault).unwrap();
    // The last OOM kill must come before the release that raises the limit.
    wait_for_alerts(&cluster, "resolved", &faults[..2]);
    cluster.deploy("shop", &project("", "512M"));
    wait_for_alerts(&cluster, "resolved", &faults);

    cluster.cluster.agents[1].kill();
    let outage = [
        ("node-down", "node/host-1"),
        ("workload-unavailable", "shop/prod/db"),
    ];
    let firing = wait_for_alerts(&cluster, "firing", &outage);
    assert_eq!(
        [&firing[0]["group"], &firing[1]["group"]],
        ["node/host-1"; 2]
    );
    assert_eq!(firing[0]["fired_at"], firing[1]["fired_at"]);
    cluster.cluster.start_agent(1, None);
    wait_for_alerts(&cluster, "resolved", &outage);

    cluster
        .cli(&["alerts", "rules", "rm", "node-down", "--nodes"])
        .expect(0);
    let rules = cluster.cli(&["alerts", "rules"]).expect(0).stdout;
    assert!(
        rules.contains("node_down for 1m") && !rules.contains("node_down for 10s"),
        "{rules}"
    );
}
