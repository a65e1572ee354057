//! End-to-end tests of quotas, constraints, devices and volumes, with the real binary and real processes. They need
//! root and cgroups.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use optimus_tests::harness::*;

/// A sandbox whose node has a label and two devices. One device file has the numbers of `/dev/full`.
fn with_devices() -> Sandbox {
    let mut sandbox = Sandbox::new();
    fs::set_permissions(sandbox.dir.path(), fs::Permissions::from_mode(0o711)).unwrap();
    let dir = sandbox.path("devices");
    fs::create_dir(&dir).unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    for (name, minor) in [("acme0", 7), ("acme1", 5)] {
        let path = std::ffi::CString::new(dir.join(name).to_str().unwrap()).unwrap();
        // SAFETY: the arguments are a valid C string and plain integers.
        let made = unsafe {
            libc::mknod(
                path.as_ptr(),
                libc::S_IFCHR | 0o666,
                libc::makedev(1, minor),
            )
        };
        assert_eq!(made, 0, "{}", std::io::Error::last_os_error());
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o666)).unwrap();
    }
    let paths = serde_json::json!({"0": [dir.join("acme0")], "1": [dir.join("acme1")]});
    let groups = serde_json::json!([{"vendor": "acme", "type": "fpga", "name": "x1", "ids": ["0", "1"], "paths": paths}]);
    fs::write(dir.join("groups.json"), groups.to_string()).unwrap();
    let agent = sandbox.path("dev/agent");
    fs::create_dir_all(&agent).unwrap();
    let groups_file = dir.join("groups.json");
    fs::write(
        agent.join("node.toml"),
        format!("labels = {{ zone = \"a\" }}\ndevices = [[\"cat\", {groups_file:?}]]\n"),
    )
    .unwrap();
    dev(&mut sandbox);
    sandbox
}

/// Starts the cluster and waits until its feature level supports quotas.
fn dev(sandbox: &mut Sandbox) {
    sandbox.dev(&[]);
    wait_for("the cluster takes quotas", || {
        (sandbox
            .run(&["quota", "set", "other", "--replicas", "1"])
            .code
            == 0)
            .then_some(())
    });
}

/// Writes a workload's project file and returns its directory.
fn project(sandbox: &Sandbox, name: &str, lines: &str) -> String {
    let file =
        format!("name = {name:?}\nproject = \"shop\"\nmemory = \"16M..32M\"\ncpu = 0.1\n{lines}\n");
    sandbox
        .project(name, &[("optimus.toml", &file)])
        .display()
        .to_string()
}

fn deploy(sandbox: &Sandbox, name: &str, lines: &str, extra_args: &[&str]) -> CliOutput {
    let dir = project(sandbox, name, lines);
    let mut args = vec!["deploy", &dir, "--env", "prod"];
    args.extend_from_slice(extra_args);
    sandbox.run(&args)
}

fn device_probe(device: &Path) -> String {
    let opens = format!(
        "if (exec 3<{}) 2>/dev/null; then echo it opens; else echo it is refused; fi",
        device.display()
    );
    format!(
        "run = {:?}",
        format!("{opens}; echo told ${{OPTIMUS_DEVICE_FPGA:-nothing}}; exec sleep 600")
    )
}

fn logs_with(sandbox: &Sandbox, workload: &str, wanted: &str) -> String {
    wait_for(&format!("{wanted:?} of {workload}"), || {
        let logs = sandbox.run(&["logs", workload]).stdout;
        logs.contains(wanted).then_some(logs)
    })
}

#[test]
fn replica_over_quota_waits_and_explains_the_shortfall() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    sandbox
        .run(&[
            "quota",
            "set",
            "shop/prod",
            "--replicas",
            "2",
            "--memory",
            "1G",
        ])
        .expect(0);
    deploy(
        &sandbox,
        "web",
        "run = \"exec sleep 600\"\nreplicas = 3",
        &["--no-wait"],
    )
    .expect(0);
    let explain = wait_for("the reason", || {
        let output = sandbox.run(&["explain", "web"]).all();
        output.contains("quota of shop/prod").then_some(output)
    });
    assert!(
        explain.contains("1 copies asked")
            || explain.contains("0 left")
            || explain.contains("copies"),
        "{explain}"
    );
    wait_for("two copies run", || {
        (sandbox.replicas("web").len() == 2).then_some(())
    });
    let quota = sandbox
        .run(&["quota", "show", "shop/prod"])
        .expect(0)
        .stdout;
    assert!(
        quota.contains("2 of 2 reserved") && quota.contains("32 MiB of 1 GiB reserved"),
        "{quota}"
    );
    sandbox
        .run(&["quota", "set", "shop/prod", "--replicas", "3"])
        .expect(0);
    sandbox.ready_replicas("web", 3);
}

#[test]
fn unsatisfiable_constraint_is_explained_per_node() {
    let sandbox = with_devices();
    deploy(
        &sandbox,
        "web",
        "run = \"exec sleep 600\"\nconstraints = [\"label.zone = b\"]",
        &["--no-wait"],
    )
    .expect(0);
    let node = sandbox.run(&["nodes", "--json"]).expect(0).json()["items"][0]["name"]
        .as_str()
        .unwrap()
        .to_owned();
    let explain = wait_for("the reason", || {
        let output = sandbox.run(&["explain", "web"]).all();
        output.contains("label.zone = b").then_some(output)
    });
    assert!(
        explain.contains(&format!("could not run on {node}")),
        "{explain}"
    );
    sandbox.run(&["nodes", "label", &node, "zone=b"]).expect(0);
    sandbox.ready_replicas("web", 1);
}

#[test]
fn device_is_accessible_only_to_the_replica_that_requests_it() {
    let sandbox = with_devices();
    let device = sandbox.path("devices/acme0");
    deploy(
        &sandbox,
        "with",
        &format!("{}\ndevices = [\"acme/fpga\"]", device_probe(&device)),
        &[],
    )
    .expect(0);
    deploy(&sandbox, "without", &device_probe(&device), &[]).expect(0);
    let with = logs_with(&sandbox, "with", "told");
    assert!(
        with.contains("it opens") && with.contains(&format!("told {}", device.display())),
        "{with}"
    );
    let without = logs_with(&sandbox, "without", "told");
    assert!(
        without.contains("it is refused") && without.contains("told nothing"),
        "{without}"
    );
    let node = sandbox.run(&["nodes", "--json"]).expect(0).json()["items"][0]["name"]
        .as_str()
        .unwrap()
        .to_owned();
    let shown = sandbox.run(&["node", "show", &node]).expect(0).stdout;
    assert!(
        shown.contains("acme/fpga/x1 0 used by shop/prod/with-0")
            && shown.contains("acme/fpga/x1 1 free"),
        "{shown}"
    );
    let third = deploy(
        &sandbox,
        "greedy",
        "run = \"exec sleep 600\"\ndevices = [\"2 acme/fpga\"]",
        &["--no-wait"],
    )
    .expect(0);
    drop(third);
    wait_for("why it waits", || {
        let output = sandbox.run(&["explain", "greedy"]).all();
        output.contains("acme/fpga").then_some(output)
    });
}

#[test]
fn volume_outlives_its_replicas_and_is_removed_only_explicitly() {
    let sandbox = with_devices();
    let node = sandbox.run(&["nodes", "--json"]).expect(0).json()["items"][0]["name"]
        .as_str()
        .unwrap()
        .to_owned();
    sandbox
        .run(&["volume", "create", "shop/prod/data", "--node", &node])
        .expect(0);
    let target = sandbox.path("seen");
    let lines = format!(
        "run = {:?}\nvolumes = [\"data at {}\"]",
        format!(
            "echo x >> {t}/runs; echo runs $(wc -l < {t}/runs); exec sleep 600",
            t = target.display()
        ),
        target.display()
    );
    deploy(&sandbox, "db", &lines, &[]).expect(0);
    logs_with(&sandbox, "db", "runs 1");
    let refused = sandbox.run(&["volume", "rm", "shop/prod/data", "--yes"]);
    assert!(
        refused.code != 0 && refused.stderr.contains("in use by shop/prod/db-0"),
        "{}",
        refused.stderr
    );
    sandbox.run(&["rm", "db", "--yes"]).expect(0);
    wait_for("the copy to end", || {
        sandbox.replicas("db").is_empty().then_some(())
    });
    assert!(
        sandbox
            .run(&["volume", "ls", "--orphans"])
            .expect(0)
            .stdout
            .contains("shop/prod/data")
    );
    // The workload is deleted shortly after its last replica. Until then, its name cannot be reused.
    wait_for("the workload to be gone", || {
        (sandbox.run(&["ps", "db"]).code == 3).then_some(())
    });
    deploy(&sandbox, "db", &lines, &[]).expect(0);
    logs_with(&sandbox, "db", "runs 2");
    sandbox.run(&["rm", "db", "--yes"]).expect(0);
    wait_for("the volume to be removed", || {
        (sandbox
            .run(&["volume", "rm", "shop/prod/data", "--yes"])
            .code
            == 0)
            .then_some(())
    });
    let files = sandbox.path("dev/agent/volumes/shop/prod/data");
    assert!(
        files.join("runs").exists(),
        "removing a volume must keep its files"
    );
    sandbox
        .run(&["volume", "create", "shop/prod/data", "--node", &node])
        .expect(0);
    // A symlinked volume is refused, and stays listed for a retry.
    let disk = sandbox.path("disk");
    std::fs::rename(&files, &disk).unwrap();
    std::os::unix::fs::symlink(&disk, &files).unwrap();
    let refusal = sandbox
        .run(&["volume", "rm", "shop/prod/data", "--files", "--yes"])
        .all();
    assert!(refusal.contains("is a symlink to"), "{refusal}");
    std::fs::remove_file(&files).unwrap();
    std::fs::rename(&disk, &files).unwrap();
    sandbox
        .run(&["volume", "rm", "shop/prod/data", "--files", "--yes"])
        .expect(0);
    assert!(!files.exists(), "--files must delete the files");
}

#[test]
fn stale_plan_is_rejected_and_forced_drain_does_not_wait() {
    let mut sandbox = Sandbox::new();
    dev(&mut sandbox);
    let one = "run = \"exec sleep 601\" # ten minutes\nreplicas = 2";
    let two = "run = \"exec sleep 602\"\nreplicas = 2";
    let out = sandbox.path("plan.json").display().to_string();
    // Returns the plan's output and the revision it was made at.
    let plan = |lines: &str| {
        let said = sandbox
            .run(&[
                "plan",
                &project(&sandbox, "web", lines),
                "--env",
                "prod",
                "--out",
                &out,
            ])
            .expect(0)
            .stdout;
        let saved_plan: serde_json::Value =
            serde_json::from_slice(&fs::read(&out).unwrap()).unwrap();
        (said, saved_plan["index"].to_string())
    };
    let (said, _) = plan(one);
    assert!(
        said.contains("create shop/prod/web: release 1") && said.contains("places 2 replicas"),
        "{said}"
    );
    assert!(sandbox.replicas("web").is_empty(), "a plan changes nothing");
    sandbox.run(&["deploy", "--plan", &out]).expect(0);
    sandbox.ready_replicas("web", 2);
    assert!(
        sandbox
            .run(&["releases", "web", "1"])
            .expect(0)
            .stdout
            .contains("# ten minutes"),
        "a release must keep its project file verbatim"
    );

    // After a concurrent change, both the plan and the revision are stale, and nothing is deployed.
    let (said, revision) = plan(two);
    assert!(
        said.contains("update shop/prod/web: release 2") && said.contains("stops 2 replicas"),
        "{said}"
    );
    sandbox.run(&["scale", "web", "3"]).expect(0);
    let drift = sandbox.run(&["releases", "web", "1"]).expect(0).stderr;
    assert!(
        drift.contains("copies differs from the project file: now 3, was 2"),
        "{drift}"
    );
    let copies = sandbox.ready_replicas("web", 3);
    let refused = sandbox.run(&["deploy", "--plan", &out]).expect(5).stderr;
    assert!(
        refused.contains("the plan is out of date") && refused.contains("create a new plan"),
        "{refused}"
    );
    let refused = deploy(&sandbox, "web", two, &["--if-revision", &revision])
        .expect(5)
        .stderr;
    assert!(
        refused.contains(&format!("after revision {revision}")),
        "{refused}"
    );
    let pids = |copies: &[serde_json::Value]| copies.iter().map(pid_of).collect::<Vec<_>>();
    assert_eq!(pids(&sandbox.replicas("web")), pids(&copies));
    let (_, revision) = plan(two);
    deploy(&sandbox, "web", two, &["--if-revision", &revision]).expect(0);
    let copies = sandbox.ready_replicas("web", 2);
    assert!(copies.iter().all(|c| c["release"] == 2), "{copies:?}");

    // With no other node, a drain waits until it is forced.
    let node = copies[0]["node_name"].as_str().unwrap();
    let waits = sandbox
        .run(&["nodes", "drain", node, "--timeout", "1s"])
        .expect(7)
        .stderr;
    assert!(
        waits.contains("2 replicas left") && copies.iter().all(|c| alive(pid_of(c))),
        "{waits}"
    );
    sandbox.run(&["nodes", "drain", node, "--force"]).expect(0);
    assert!(
        !copies.iter().any(|c| alive(pid_of(c))),
        "a forced drain must stop all replicas"
    );
    sandbox.run(&["nodes", "uncordon", node]).expect(0);
    sandbox.ready_replicas("web", 2);
}
