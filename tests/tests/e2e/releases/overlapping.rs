//! Tests deploys of several services that follow one whose rollout still waits.

use super::support::*;

/// Deploys `api` and a `web` that waits for its promotion, and returns the exit code and the output.
fn deploy(cluster: &TestCluster, version: &str, api_settings: &str) -> (i32, String) {
    let file = format!(
        "project = 'shop'
        [service.api]
        run = 'exec sleep 6000'
        cpu = 0.03
        {api_settings}
        [service.web]
        run = 'exec sleep 6000'
        cpu = 0.03
        port = 'auto'
        health = {{ command = 'true' }}
        update = {{ strategy = 'blue-green', hold = '1s', auto_promote = false }}"
    );
    let files = [("optimus.toml", file.as_str()), ("version", version)];
    let dir = cluster.sandbox.project("shop", &files);
    let output = cluster.sandbox.run(&["deploy", dir.to_str().unwrap()]);
    (output.code, output.all())
}

fn releases(cluster: &TestCluster) -> [u64; 2] {
    ["api", "web"].map(|name| {
        let path = format!("/v1/projects/shop/envs/dev/workloads/{name}");
        let workload = cluster.sandbox.run(&["api", &path]).expect(0).json();
        workload["release"].as_u64().unwrap()
    })
}

#[test]
fn commands_report_every_service_that_returns() {
    let cluster = TestCluster::new();
    let run = |line: &str| {
        let args: Vec<_> = line.split_whitespace().collect();
        cluster.sandbox.run(&args).expect(0).all()
    };
    let sound = "";
    let broken = "health.command = 'false'\nupdate.deadline = '5s'";
    for version in ["1", "2"] {
        let (code, output) = deploy(&cluster, version, sound);
        assert_eq!(code, 0, "{output}");
    }
    assert_eq!(releases(&cluster), [2, 2]);

    let (code, output) = deploy(&cluster, "3", broken);
    assert_eq!(code, 6, "{output}");
    assert!(output.contains("also rolled back: web"), "{output}");
    assert!(!output.contains("optimus promote"), "{output}");
    assert_eq!(releases(&cluster), [1, 1]);

    assert_eq!(deploy(&cluster, "4", sound).0, 0);
    run("rollback web --yes");
    let preview = run("rollback web --all --dry-run");
    assert!(preview.contains("web to release 1"), "{preview}");
    run("rollback web --all --yes");
    assert_eq!(releases(&cluster), [1, 1]);

    assert_eq!(deploy(&cluster, "5", sound).0, 0);
    run("set api memory=96M");
    assert_eq!(deploy(&cluster, "6", sound).0, 0);
    let output = run("abort web");
    assert!(output.contains("also rolls back api"), "{output}");
    // `web` never finished deploy 5, so `api` leaves that one too.
    let code = |release: u64| {
        let path = format!("api /v1/projects/shop/envs/dev/workloads/api/releases/{release}");
        let release: serde_json::Value = serde_json::from_str(&run(&path)).unwrap();
        assert!(release["spec"]["artifact"].is_string(), "{release}");
        release["spec"]["artifact"].clone()
    };
    let [api, web] = releases(&cluster);
    assert_eq!((code(api), web), (code(1), 1));

    for stop in ["stop web", "stack stop shop/dev"] {
        assert_eq!(deploy(&cluster, stop, sound).0, 0);
        let output = run(stop);
        assert!(output.contains("the new code of api stays"), "{output}");
        run("stack start shop/dev");
    }
}
