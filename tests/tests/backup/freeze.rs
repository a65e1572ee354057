//! The shortest path through a frozen backup. It is light enough to also run on the slow cgroup v2 kernel.

use std::fs;

use optimus_tests::harness::*;

const PROJECT: &str = r#"
name = "counter"
project = "shop"
run = "while :; do echo row >>$OPTIMUS_VOLUME_DATA/rows; sleep 1; done"
volumes = ["data"]
"#;

#[test]
fn workload_is_frozen_for_its_backup_and_continues_afterwards() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let dir = sandbox.project("counter", &[("optimus.toml", PROJECT)]);
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    let group = Cgroup::of(pid_of(&sandbox.ready_replicas("counter", 1)[0]));
    let file = sandbox.path("dev/agent/volumes/shop/dev/data/rows");
    let size = || fs::metadata(&file).map_or(0, |metadata| metadata.len());
    wait_for("the first row", || (size() > 0).then_some(()));

    sandbox.run(&["backup", "run", "counter"]).expect(0);
    let points = sandbox
        .run(&["backup", "ls", "counter", "--json"])
        .expect(0)
        .json();
    let point = &points["items"][0];
    assert!(point["frozen"].is_string(), "{point}");
    assert!(point["bytes"].as_u64().unwrap() > 0, "{point}");

    assert!(!group.is_frozen());
    let after_backup = size();
    wait_for("a row after the backup", || {
        (size() > after_backup).then_some(())
    });
}
