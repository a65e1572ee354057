//! Moves a volume between real agents: on request, with a drain, and from a backup after its node is lost.

use std::fs;

use age::secrecy::ExposeSecret as _;
use optimus_tests::harness::*;

const VOLUME: &str = "shop/prod/data";

fn deploy(sandbox: &Sandbox, extra: &str) -> CliOutput {
    let file = format!(
        "name = \"db\"\nproject = \"shop\"\nrun = \"echo started >> $OPTIMUS_VOLUME_DATA/starts; exec sleep 6000\"\n\
         memory = \"16M..32M\"\ncpu = 0.1\nvolumes = [\"data\"]\n{extra}\n"
    );
    let dir = sandbox
        .project("db", &[("optimus.toml", &file)])
        .display()
        .to_string();
    sandbox.run(&["deploy", &dir, "--env", "prod"])
}

#[test]
fn volume_moves_on_request_with_a_drain_and_from_a_backup() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let ports = |sandbox: &Sandbox, offset| {
        format!(
            "{}-{}",
            sandbox.workload_ports + offset,
            sandbox.workload_ports + offset + 49
        )
    };
    let ports_a = ports(&sandbox, 0);
    let ports_b = ports(&sandbox, 50);
    let agent_a = sandbox.another_agent("host-a", 1, &ports_a);
    wait_for("the first deploy", || {
        (deploy(&sandbox, "").code == 0).then_some(())
    });
    sandbox.another_agent("host-b", 2, &ports_b);
    let on_a = sandbox.path("host-a/volumes/shop/prod/data");
    let on_b = sandbox.path("host-b/volumes/shop/prod/data");
    let node = |sandbox: &Sandbox| {
        sandbox
            .run(&["volume", "inspect", VOLUME, "--json"])
            .expect(0)
            .json()["node_name"]
            .clone()
    };
    let wait_for_starts = |dir: &std::path::Path, count: usize| {
        wait_for("the replica to write to its volume", || {
            (fs::read_to_string(dir.join("starts")).ok()?.lines().count() == count).then_some(())
        });
    };
    assert_eq!(node(&sandbox), "host-a");
    wait_for_starts(&on_a, 1);

    // The workload has no backup policy.
    fs::write(on_a.join("orders"), "1").unwrap();
    sandbox
        .run(&["volume", "move", VOLUME, "--to", "host-b"])
        .expect(0);
    assert_eq!(node(&sandbox), "host-b");
    wait_for_starts(&on_b, 2);
    assert_eq!(fs::read_to_string(on_b.join("orders")).unwrap(), "1");
    assert_eq!(
        fs::read_to_string(on_a.join("orders")).unwrap(),
        "1",
        "the old files must be kept"
    );

    // The files that the first move left on host-a are outdated now.
    fs::write(on_b.join("orders"), "1 2").unwrap();
    sandbox
        .run(&["nodes", "drain", "host-b", "--move-volumes"])
        .expect(0);
    assert_eq!(node(&sandbox), "host-a");
    wait_for_starts(&on_a, 3);
    assert_eq!(fs::read_to_string(on_a.join("orders")).unwrap(), "1 2");
    sandbox.run(&["nodes", "uncordon", "host-b"]).expect(0);

    deploy(&sandbox, "backup = { to = \"node:host-b\" }").expect(0);
    fs::write(on_a.join("orders"), "1 2 3").unwrap();
    sandbox.run(&["backup", "run", "shop/prod/db"]).expect(0);
    fs::write(on_a.join("orders"), "1 2 3 4").unwrap();
    sandbox.process(agent_a).kill();
    let removed = sandbox
        .run(&["nodes", "rm", "host-a", "--yes"])
        .expect(0)
        .all();
    assert!(removed.contains(VOLUME), "{removed}");
    let backup = sandbox.run(&["backup", "run", "shop/prod/db"]).all();
    assert!(backup.contains("was removed"), "{backup}");
    let unconfirmed = sandbox
        .run(&["volume", "move", VOLUME, "--to", "host-b"])
        .expect(2)
        .all();
    assert!(
        unconfirmed.contains("lost") && unconfirmed.contains("--yes"),
        "{unconfirmed}"
    );
    assert!(unconfirmed.contains("--adopt"), "{unconfirmed}");
    sandbox
        .run(&["volume", "move", VOLUME, "--to", "host-b", "--yes"])
        .expect(0);
    assert_eq!(node(&sandbox), "host-b");
    assert_eq!(fs::read_to_string(on_b.join("orders")).unwrap(), "1 2 3");

    // A new volume must not find the files that a move left behind.
    sandbox.another_agent("host-c", 2, &ports_a);
    let to_c = ["volume", "move", VOLUME, "--to", "host-c"];
    sandbox.run(&to_c).expect(0);
    let down = ["down", "shop/prod", "--volumes", "--yes"];
    sandbox.run(&down).expect(0);
    assert!(!on_b.exists());
    // No outdated files remain, so a deploy creates the volume again.
    deploy(&sandbox, "").expect(0);
}

#[test]
fn restored_cluster_keeps_a_volume_that_moved_after_the_snapshot() {
    let mut sandbox = Sandbox::new();
    let server = sandbox.server();
    let first = sandbox.workload_ports;
    sandbox.another_agent("host-a", 1, &format!("{first}-{}", first + 49));
    wait_for("the first deploy", || {
        (deploy(&sandbox, "backup = { to = \"node:host-a\" }").code == 0).then_some(())
    });
    sandbox.another_agent("host-b", 2, &format!("{}-{}", first + 50, first + 99));
    let [data, root, key, export] = ["server", "lost/root.key", "key.txt", "state.age"]
        .map(|name| sandbox.path(name).display().to_string());
    let starts = |sandbox: &Sandbox, host: &str| {
        let file = sandbox.path(&format!("{host}/volumes/{VOLUME}/starts"));
        fs::read_to_string(file).unwrap_or_default().lines().count()
    };
    wait_for("the first start", || {
        (starts(&sandbox, "host-a") == 1).then_some(())
    });
    // The first backup creates the repository's password, which the export must have.
    let back_up = ["backup", "run", "shop/prod/db"];
    sandbox.run(&back_up).expect(0);
    #[expect(deprecated, reason = "stored keys are X25519")]
    let identity = age::x25519::Identity::generate();
    fs::write(&key, identity.to_string().expose_secret()).unwrap();
    let recipient = identity.to_public().to_string();
    sandbox
        .run(&["cluster", "snapshot", "--to", &export, "-r", &recipient])
        .expect(0);
    sandbox
        .run(&["volume", "move", VOLUME, "--to", "host-b"])
        .expect(0);
    wait_for("the start after the move", || {
        (starts(&sandbox, "host-b") == 2).then_some(())
    });
    let backup_ids = |sandbox: &Sandbox| -> Vec<String> {
        let listed = sandbox
            .run(&["backup", "ls", "shop/prod/db", "--json"])
            .expect(0)
            .json();
        let items = listed["items"].as_array().unwrap();
        items
            .iter()
            .map(|item| item["id"].as_str().unwrap().to_owned())
            .collect()
    };
    sandbox.run(&back_up).expect(0); // Any automatic backup ends before this one.
    let earlier = backup_ids(&sandbox);
    let orders = sandbox.path(&format!("host-b/volumes/{VOLUME}/orders"));
    fs::write(&orders, "after the export").unwrap();
    sandbox.run(&back_up).expect(0);
    let later = backup_ids(&sandbox)
        .into_iter()
        .find(|id| !earlier.contains(id))
        .unwrap();

    sandbox.process(server).kill();
    fs::rename(&data, sandbox.path("lost")).unwrap();
    sandbox
        .run(&[
            "cluster",
            "restore",
            &export,
            "--data-dir",
            &data,
            "-i",
            &key,
            "--root-key",
            &root,
        ])
        .expect(0);
    sandbox.server();
    // The command refuses until both nodes have reported their volumes.
    let resumed = wait_for("the cluster to resume", || {
        let out = sandbox.run(&["cluster", "resume"]);
        (out.code == 0).then(|| out.all())
    });
    assert!(
        resumed.contains("keep volume shop/prod/data on host-b"),
        "{resumed}"
    );
    wait_for("a start on the newer data", || {
        (starts(&sandbox, "host-b") == 3).then_some(())
    });
    assert_eq!(
        starts(&sandbox, "host-a"),
        1,
        "the old data must not be used"
    );

    wait_for("the rescan to list the later backup", || {
        backup_ids(&sandbox).contains(&later).then_some(())
    });
    fs::write(&orders, "damaged").unwrap();
    sandbox
        .run(&[
            "backup",
            "restore",
            "shop/prod/db",
            "--backup",
            &later,
            "--yes",
        ])
        .expect(0);
    assert_eq!(fs::read_to_string(&orders).unwrap(), "after the export");

    // A new volume must not silently get the files on host-a.
    sandbox.run(&["down", "shop/prod", "--yes"]).expect(0);
    wait_for("the volume's removal", || {
        (sandbox.run(&["volume", "rm", VOLUME, "--yes"]).code == 0).then_some(())
    });
    let created = sandbox
        .run(&["volume", "create", VOLUME, "--node", "host-a"])
        .expect(0)
        .all();
    assert!(created.contains("outdated"), "{created}");
}
