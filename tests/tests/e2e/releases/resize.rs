//! Tests in-place resizing: new limits are applied in the kernel without a restart, or rejected with a reason.

use optimus_test_support::cgroup::{self, Cgroup};
use serde_json::Value;

use super::support::*;

fn limits(replica: &Value) -> (&Value, &Value) {
    (
        &replica["limits"]["cpu"],
        &replica["limits"]["memory_limit"],
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_are_resized_in_place_but_not_below_current_usage() {
    let cluster = TestCluster::new();
    let labels = "labels = { team = \"shop\" }";
    cluster.deploy(
        "web",
        &[WebService {
            cpu: "0.2",
            memory: "32M..128M",
            mode: "ok",
            ..WebService::new("web", 2, "v1", labels)
        }],
    );
    cluster.wait_phase("web", &["done"]).await;
    let pids = cluster.pids("web");
    let limit = |pid: i32| Cgroup::of(pid).memory_limit() >> 20;
    assert_eq!(
        pids.iter().map(|pid| limit(*pid)).collect::<Vec<_>>(),
        [128, 128]
    );

    // Raise the limits in place.
    cluster
        .sandbox
        .run(&["scale", "web", "--cpu", "0.1..0.3", "--memory", "64M..256M"])
        .expect(0);
    let done = cluster.wait_phase("web", &["done"]).await;
    assert_eq!(
        (done["trigger"].as_str(), done["release"].as_u64()),
        (Some("resize"), Some(2))
    );
    assert_eq!(cluster.pids("web"), pids, "nothing was restarted");
    assert_eq!(
        pids.iter().map(|pid| limit(*pid)).collect::<Vec<_>>(),
        [256, 256]
    );
    assert_eq!(Cgroup::of(pids[0]).cpu_limit(), 300);
    let weight = if cgroup::is_v2() { 10 } else { 102 };
    assert_eq!(Cgroup::of(pids[0]).cpu_weight(), weight);
    for copy in cluster.sandbox.replicas("web") {
        assert_eq!(
            limits(&copy),
            (&Value::from(0.3), &Value::from(256 << 20)),
            "{copy:#}"
        );
        assert_eq!(
            (&copy["restarts"], &copy["release"]),
            (&Value::from(0), &Value::from(2))
        );
    }
    assert!(
        cluster
            .sandbox
            .run(&["explain", "web-0"])
            .expect(0)
            .stdout
            .contains("256 MiB"),
        "explain names the limits"
    );

    // Lower the limits through a deploy, also in place.
    cluster.deploy(
        "web",
        &[WebService {
            cpu: "0.2",
            memory: "32M..96M",
            mode: "ok",
            ..WebService::new("web", 2, "v1", labels)
        }],
    );
    cluster.wait_phase("web", &["done"]).await;
    assert_eq!((cluster.pids("web"), limit(pids[1])), (pids.clone(), 96));

    // A limit below the current usage is rejected, reported and rolled back.
    cluster.deploy(
        "big",
        &[WebService {
            cpu: "0.1",
            memory: "64M..128M",
            version: "v1\", WEB_HOLD = \"64",
            ..WebService::new("big", 1, "", "")
        }],
    );
    cluster.wait_phase("big", &["done"]).await;
    let big = cluster.pids("big");
    cluster
        .sandbox
        .run(&["scale", "big", "--memory", "32M"])
        .expect(6);
    let ended = cluster.wait_phase("big", &["rolled_back"]).await;
    let why = ended["reason"]["message"].as_str().unwrap();
    assert!(
        why.contains("cannot enforce") && why.contains("memory"),
        "{why}"
    );
    until_some("the old limits to be reported", async || {
        let copy = cluster.sandbox.replicas("big").remove(0);
        (copy["limits"]["memory_limit"] == 128 << 20
            && copy["release"] == 1
            && copy["reason"].is_null())
        .then_some(())
    })
    .await;
    assert_eq!((cluster.pids("big"), limit(big[0])), (big.clone(), 128));
    let too_small = cluster.sandbox.run(&["scale", "web", "--memory", "128K"]);
    assert!(
        too_small.code != 0 && too_small.stderr.contains("memory"),
        "{}",
        too_small.all()
    );
}
