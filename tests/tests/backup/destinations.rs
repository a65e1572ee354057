//! Tests of remote backup destinations: another node and an S3 bucket. They use the real binary, two agents, an S3
//! server and Debian's restic, and need root and cgroups.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use optimus_common::backup::WORKER_SUBCOMMAND;
use optimus_tests::harness::*;
use optimus_tests::rng::{TestRng, number_from_env, seed_from_env};
use serde_json::Value;

use crate::bucket::{self, BUCKET, KEY, KEY_ID};

/// A two-node cluster with a workload and its volume on `host-a`. `host-b` has no volume.
struct TwoNodes {
    sandbox: Sandbox,
    agents: [usize; 2],
    recovery_key: String,
}

fn ports(sandbox: &Sandbox, host: &str) -> String {
    let first = sandbox.workload_ports + if host == "host-a" { 0 } else { 50 };
    format!("{first}-{}", first + 49)
}

impl TwoNodes {
    fn new(backup: &str) -> Self {
        let mut sandbox = Sandbox::new();
        sandbox.server();
        let agents = [(1, "host-a"), (2, "host-b")].map(|(n, name)| {
            let ports = ports(&sandbox, name);
            sandbox.another_agent(name, n, &ports)
        });
        wait_for("the cluster takes volumes", || {
            (sandbox
                .run(&["volume", "create", "shop/prod/data", "--node", "host-a"])
                .code
                == 0)
                .then_some(())
        });
        for (name, value) in [
            ("AWS_ACCESS_KEY_ID", KEY_ID),
            ("AWS_SECRET_ACCESS_KEY", KEY),
        ] {
            let file = sandbox.path(name);
            fs::write(&file, value).unwrap();
            let key = format!("shop/prod/{name}");
            wait_for("the cluster takes secrets", || {
                (sandbox
                    .run(&["secret", "set", &key, "--file", file.to_str().unwrap()])
                    .code
                    == 0)
                    .then_some(())
            });
        }
        let recovery_key = sandbox
            .run(&["backup", "keys", "create"])
            .expect(0)
            .stdout
            .trim()
            .to_owned();
        let cluster = TwoNodes {
            sandbox,
            agents,
            recovery_key,
        };
        wait_for("the cluster takes backups", || {
            (cluster.deploy(backup).code == 0).then_some(())
        });
        cluster.sandbox.ready_replicas("db", 1);
        cluster
    }

    fn deploy(&self, backup: &str) -> CliOutput {
        self.deploy_as("db", "data", backup)
    }

    fn deploy_as(&self, name: &str, volume: &str, backup: &str) -> CliOutput {
        let file = format!(
            "name = \"{name}\"\nproject = \"shop\"\nrun = \"exec sleep 6000\"\nmemory = \"16M..32M\"\ncpu = 0.1\nvolumes = [\"{volume}\"]\nbackup = {backup}\n"
        );
        let dir = self
            .sandbox
            .project(name, &[("optimus.toml", &file)])
            .display()
            .to_string();
        self.sandbox.run(&["deploy", &dir, "--env", "prod"])
    }

    fn volume(&self, host: &str) -> PathBuf {
        self.sandbox.path(&format!("{host}/volumes/shop/prod/data"))
    }

    /// The repository in which `host-b` stores the backups of `host-a`.
    fn remote_repository(&self) -> PathBuf {
        self.sandbox.path("host-b/kept-backups/shop/prod")
    }

    fn restic(&self, args: &[&str]) -> String {
        let Output { stdout, stderr, .. } = self.restic_in(&self.remote_repository(), args);
        format!(
            "{}{}",
            String::from_utf8_lossy(&stdout),
            String::from_utf8_lossy(&stderr)
        )
    }

    /// Runs restic and asserts that it succeeds, which requires it to get a lock.
    fn restic_in(&self, repository: &Path, args: &[&str]) -> Output {
        let mut restic = Command::new("restic");
        restic
            .env("RESTIC_PASSWORD", &self.recovery_key)
            .arg("-r")
            .arg(repository)
            .arg("--no-cache")
            .args(args);
        let output = restic
            .output()
            .expect("restic is installed (scripts/setup test)");
        assert!(
            output.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        output
    }

    fn backups(&self) -> Value {
        self.sandbox
            .run(&["backup", "ls", "--json"])
            .expect(0)
            .json()["items"][0]
            .clone()
    }

    /// A workload's recovery points, newest first, each followed by its copies.
    fn points(&self, name: &str) -> Vec<Value> {
        self.sandbox
            .run(&["backup", "ls", name, "--json"])
            .expect(0)
            .json()["items"]
            .as_array()
            .unwrap()
            .clone()
    }

    /// Returns a backup run, or `None` if it has not started or no server responds.
    fn started_run(&self, name: &str, number: u64) -> Option<Value> {
        let out = self.sandbox.run(&[
            "api",
            &format!("/v1/projects/shop/envs/prod/workloads/{name}/backup-runs/{number}"),
        ]);
        (out.code == 0)
            .then(|| out.json())
            .filter(|run| run["phase"] != "waiting")
    }

    /// Kills an agent, optionally with its backup workers, and restarts it.
    fn kill_agent(&mut self, host: &str, with_workers: bool) {
        let n = usize::from(host == "host-b");
        let agent = self.sandbox.process(self.agents[n]);
        let of_agent = format!("\nPPid:\t{}\n", agent.pid());
        let is_child = |pid: &i32| {
            fs::read_to_string(format!("/proc/{pid}/status"))
                .is_ok_and(|status| status.contains(&of_agent))
        };
        let workers: Vec<i32> = if with_workers {
            pids_with(WORKER_SUBCOMMAND)
                .into_iter()
                .filter(is_child)
                .collect()
        } else {
            vec![]
        };
        agent.kill();
        workers
            .into_iter()
            .for_each(|pid| send_signal(pid, libc::SIGKILL));
        let ports = ports(&self.sandbox, host);
        self.agents[n] = self.sandbox.another_agent(host, 2, &ports);
    }
}

fn noise(length: usize) -> Vec<u8> {
    let mut state = 7u64;
    let next = |_| {
        state = state
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (state >> 56) as u8
    };
    (0..length).map(next).collect()
}

#[test]
fn backups_are_stored_on_and_restored_from_another_node() {
    let mut cluster = TwoNodes::new("{ to = \"node:host-b\" }");
    let file = cluster.volume("host-a").join("file");
    fs::write(&file, noise(20_000_000)).unwrap();
    cluster.sandbox.run(&["backup", "run", "db"]).expect(0);
    assert!(
        !cluster.sandbox.path("host-a/backups/shop").exists(),
        "no backup must be stored on the source node"
    );
    assert!(
        cluster
            .restic(&["check", "--read-data"])
            .contains("no errors were found")
    );
    let listed = cluster
        .sandbox
        .run(&["backup", "ls", "db"])
        .expect(0)
        .stdout;
    assert!(listed.contains("node:host-b"), "{listed}");
    let id = cluster
        .sandbox
        .run(&["backup", "ls", "db", "--json"])
        .expect(0)
        .json()["items"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(
        cluster
            .sandbox
            .run(&["backup", "show", "db", &id[..8], "/data"])
            .expect(0)
            .stdout
            .contains("file")
    );

    fs::write(&file, "a mistake").unwrap();
    cluster
        .sandbox
        .run(&["backup", "restore", "db", "--yes"])
        .expect(0);
    assert!(fs::read(&file).unwrap() == noise(20_000_000));

    // Kill and restart the destination's agent in the middle of a backup.
    fs::write(
        cluster.volume("host-a").join("more"),
        noise(40_000_000).split_off(1),
    )
    .unwrap();
    let mut run = cluster
        .sandbox
        .command(&["backup", "run", "db"])
        .spawn()
        .unwrap();
    wait_for("the backup to be under way", || {
        fs::read_dir(cluster.remote_repository().join("locks"))
            .ok()?
            .next()
            .map(drop)
    });
    let destination_agent = cluster.agents[1];
    cluster.sandbox.process(destination_agent).kill();
    std::thread::sleep(Duration::from_millis(500)); // the length of the outage, not a wait for a condition
    let ports = ports(&cluster.sandbox, "host-b");
    cluster.sandbox.another_agent("host-b", 2, &ports);
    assert!(
        run.wait().unwrap().success(),
        "{}",
        cluster.sandbox.run(&["backup"]).all()
    );
    assert!(
        cluster
            .restic(&["check", "--read-data"])
            .contains("no errors were found")
    );

    // After a password rotation, the recovery key still opens the repository.
    cluster
        .sandbox
        .run(&["backup", "keys", "rotate", "shop/prod"])
        .expect(0);
    cluster.sandbox.run(&["backup", "run", "db"]).expect(0);
    cluster.sandbox.run(&["backup", "check", "db"]).expect(0);
    assert_eq!(
        cluster
            .restic(&["snapshots", "--json"])
            .matches("\"short_id\"")
            .count(),
        3
    );
    let usage = cluster.sandbox.run(&["backup", "usage"]).expect(0).stdout;
    assert!(
        usage.contains("shop/prod") && usage.contains("node:host-b"),
        "{usage}"
    );
}

#[test]
fn storage_node_workers_exit_when_their_clients_disconnect() {
    let cluster = TwoNodes::new("{ to = \"node:host-b\" }");
    let file = cluster.volume("host-a").join("file");
    fs::write(&file, "original").unwrap();
    cluster.sandbox.run(&["backup", "run", "db"]).expect(0);
    fs::write(&file, "a mistake").unwrap();
    cluster
        .sandbox
        .run(&["backup", "restore", "db", "--yes"])
        .expect(0);
    assert_eq!(fs::read_to_string(&file).unwrap(), "original");

    // Each worker holds one of the streams that the storage node needs for all its requests.
    let arguments = format!("--keep\0{}", cluster.remote_repository().display());
    wait_for("the repository workers on host-b to exit", || {
        pids_with(&arguments).is_empty().then_some(())
    });
}

#[test]
fn two_nodes_back_up_to_one_directory_concurrently() {
    let shared = tempfile::tempdir().unwrap();
    let policy = format!(
        "{{ to = \"{}\", keep = {{ last = 1 }} }}",
        shared.path().display()
    );
    let repository = shared.path().join("shop/prod");
    let cluster = TwoNodes::new(&policy);
    cluster
        .sandbox
        .run(&["volume", "create", "shop/prod/other", "--node", "host-b"])
        .expect(0);
    cluster.deploy_as("other", "other", &policy).expect(0);
    cluster.sandbox.ready_replicas("other", 1);
    let files = [
        ("db", cluster.volume("host-a")),
        (
            "other",
            cluster.sandbox.path("host-b/volumes/shop/prod/other"),
        ),
    ];
    // In round 1 both nodes create the repository. In round 2 both remove their older backup.
    for round in 1..=2 {
        let backups = files.each_ref().map(|(name, volume)| {
            fs::write(
                volume.join("file"),
                noise(8_000_000).split_off(round + name.len()),
            )
            .unwrap();
            cluster
                .sandbox
                .command(&["backup", "run", name])
                .spawn()
                .unwrap()
        });
        for mut backup in backups {
            assert!(
                backup.wait().unwrap().success(),
                "{}",
                cluster.sandbox.run(&["backup"]).all()
            );
        }
    }
    wait_for("the old ones to be removed", || {
        (fs::read_dir(repository.join("snapshots")).unwrap().count() == 2).then_some(())
    });
    wait_for("who removed them to be done", || {
        fs::read_dir(repository.join("locks"))
            .unwrap()
            .next()
            .is_none()
            .then_some(())
    });
    cluster.restic_in(&repository, &["check", "--read-data"]);
    for (name, volume) in files {
        let path = format!("/{}/file", volume.file_name().unwrap().display());
        let restored = cluster
            .restic_in(
                &repository,
                &[
                    "dump",
                    "--tag",
                    &format!("shop/prod/{name}"),
                    "latest",
                    &path,
                ],
            )
            .stdout;
        assert!(restored == fs::read(volume.join("file")).unwrap(), "{name}");
    }
}

#[test]
fn backup_completes_exactly_once_while_the_server_is_down() {
    let mut cluster = TwoNodes::new("{ keep = { last = 5 } }");
    let repository = cluster.sandbox.path("host-a/backups/shop/prod");
    let count = |kind: &str| {
        fs::read_dir(repository.join(kind))
            .into_iter()
            .flatten()
            .count()
    };
    fs::write(cluster.volume("host-a").join("file"), noise(60_000_000)).unwrap();
    cluster
        .sandbox
        .run(&["backup", "run", "db", "--no-wait"])
        .expect(0);
    wait_for("the backup to be under way", || {
        (count("locks") > 0).then_some(())
    });
    cluster.sandbox.process(0).kill();
    wait_for("its agent to be done with it", || {
        (count("snapshots") == 1 && count("locks") == 0).then_some(())
    });
    cluster.sandbox.server();
    wait_for("the server to hear of it", || {
        let items = cluster
            .sandbox
            .run(&["backup", "ls", "db", "--json"])
            .expect(0)
            .json()["items"]
            .as_array()?
            .len();
        (items == 1).then_some(())
    });
    cluster.sandbox.run(&["backup", "run", "db"]).expect(0);
    assert_eq!(count("snapshots"), 2, "the backup must not run twice");
}

/// Default number of kills: one agent and the server during each kind of run.
const KILLS: u64 = 8;
/// Approximate duration of a run.
const RUN_MS: u64 = 800;

#[test]
fn backup_runs_succeed_despite_random_agent_and_server_kills() {
    let kills = number_from_env("OPTIMUS_BACKUP_KILLS", KILLS);
    let seed = seed_from_env("OPTIMUS_BACKUP_SEED");
    println!("{kills} kills; again: OPTIMUS_BACKUP_SEED={seed} OPTIMUS_BACKUP_KILLS={kills}");
    let policy = "{ keep = { last = 2 }, secondary_destinations = [\"node:host-b\"] }";
    let mut cluster = TwoNodes::new(policy);
    let mut rng = TestRng(seed);
    let mut server = 0;
    let mut interrupted = 0;
    let repositories = [
        cluster.sandbox.path("host-a/backups/shop/prod"),
        cluster.remote_repository(),
    ];
    let mut saved = BTreeMap::<String, Vec<u8>>::new(); // the expected content of each backup
    for kill in 0..kills {
        let name = format!("db-{}", kill / 4);
        let step = (kill % 4) as usize;
        if step == 0 {
            if kill > 0 {
                cluster
                    .sandbox
                    .run(&["rm", &format!("db-{}", kill / 4 - 1), "--yes"])
                    .expect(0);
            }
            cluster
                .sandbox
                .run(&[
                    "volume",
                    "create",
                    &format!("shop/prod/{name}"),
                    "--node",
                    "host-a",
                ])
                .expect(0);
            cluster.deploy_as(&name, &name, policy).expect(0);
            cluster.sandbox.ready_replicas(&name, 1);
        }
        // Each backup is copied, and after the third, the first is removed from both repositories. Each of these is a
        // separately numbered run, and the kill hits one of them.
        let (first, last, target_run) =
            [(1, 2, 1), (3, 4, 4), (5, 8, 7 + rng.below(2)), (9, 9, 9)][step];
        let file = cluster
            .sandbox
            .path(&format!("host-a/volumes/shop/prod/{name}/file"));
        let content = if step < 3 {
            let mut content = vec![0u8; 8 << 20];
            content
                .as_chunks_mut()
                .0
                .fill_with(|| rng.next_u64().to_le_bytes());
            fs::write(&file, &content).unwrap();
            cluster
                .sandbox
                .run(&["backup", "run", &name, "--no-wait"])
                .expect(0);
            content
        } else {
            let points = cluster.points(&name);
            let oldest = points
                .iter()
                .rfind(|point| point["original_id"].is_null())
                .unwrap()["id"]
                .as_str()
                .unwrap();
            fs::write(&file, "a mistake").unwrap();
            cluster
                .sandbox
                .run(&[
                    "backup",
                    "restore",
                    &name,
                    "--backup",
                    oldest,
                    "--yes",
                    "--no-wait",
                ])
                .expect(0);
            saved[oldest].clone()
        };
        let begun = wait_for("the run to begin", || {
            cluster.started_run(&name, target_run)
        });
        std::thread::sleep(Duration::from_millis(rng.below(RUN_MS))); // picks the moment of the kill; not a wait for a condition
        if (kill + kill / 4).is_multiple_of(2) {
            cluster.kill_agent(begun["node_name"].as_str().unwrap(), rng.below(2) == 0);
        } else {
            cluster.sandbox.process(server).kill();
            server = cluster.sandbox.server();
        }
        interrupted += u64::from(
            cluster
                .started_run(&name, target_run)
                .is_some_and(|run| run["ended_at"].is_null()),
        );

        for number in first..=last {
            let ended = wait_for("the run to be over", || {
                cluster
                    .started_run(&name, number)
                    .filter(|run| !run["ended_at"].is_null())
            });
            assert_eq!(ended["phase"], "succeeded", "kill {kill}: {ended}");
        }
        assert!(fs::read(&file).unwrap() == content, "kill {kill}");
        let points = cluster.points(&name);
        assert_eq!(points.len(), [2, 4, 4, 4][step], "kill {kill}: {points:?}");
        for point in points {
            let text = |field: &str| point[field].as_str().map(str::to_owned);
            let id = text("id").unwrap();
            let copy_of = text("original_id");
            let restored = cluster
                .restic_in(
                    &repositories[usize::from(copy_of.is_some())],
                    &["dump", &id, &format!("/{name}/file")],
                )
                .stdout;
            let wanted = saved
                .entry(copy_of.unwrap_or(id))
                .or_insert_with(|| content.clone());
            assert!(restored == *wanted, "kill {kill}: {point}");
        }
        for repository in &repositories {
            cluster.restic_in(repository, &["check", "--read-data"]);
        }
    }
    println!("{interrupted} runs were not over when somebody was killed");
}

#[test]
fn data_of_a_lost_host_is_restored_from_a_backup_copy() {
    let server = bucket::Server::new();
    let destination = format!("s3://{BUCKET}/optimus?endpoint={}", server.endpoint());
    let mut cluster = TwoNodes::new(&format!(
        "{{ secondary_destinations = [\"node:host-b\", \"{destination}\"] }}"
    ));
    fs::write(cluster.volume("host-a").join("file"), noise(3_000_000)).unwrap();
    cluster.sandbox.run(&["backup", "run", "db"]).expect(0);
    let backups = wait_for("both copies", || {
        let backups = cluster.backups();
        let copies = backups["secondary_destinations"].as_array()?.clone();
        (copies.len() == 2 && copies.iter().all(|copy| copy["missing"] == 0)).then_some(backups)
    });
    assert_eq!(backups["count"], 1, "copies are not counted: {backups}");
    assert!(
        cluster
            .restic(&["check", "--read-data"])
            .contains("no errors were found")
    );
    let events =
        cluster.sandbox.run(&["events"]).all() + &cluster.sandbox.run(&["backup", "--json"]).all();
    assert!(!events.contains(KEY), "{events}");

    // Lose the host and its disk, then recreate the volume on the other host.
    let lost = cluster.agents[0];
    cluster.sandbox.process(lost).kill();
    fs::remove_dir_all(cluster.sandbox.path("host-a/backups")).unwrap();
    wait_for("the node to be down", || {
        let nodes = cluster.sandbox.run(&["nodes", "--json"]).expect(0).json();
        nodes["items"]
            .as_array()?
            .iter()
            .any(|node| node["name"] == "host-a" && node["phase"] != "up")
            .then_some(())
    });
    cluster.sandbox.run(&["rm", "db", "--yes"]).expect(0);
    cluster.sandbox.run(&["nodes", "rm", "host-a"]).expect(0);
    wait_for("the volume to be free", || {
        (cluster
            .sandbox
            .run(&["volume", "rm", "shop/prod/data", "--yes"])
            .code
            == 0)
            .then_some(())
    });
    cluster
        .sandbox
        .run(&["volume", "create", "shop/prod/data", "--node", "host-b"])
        .expect(0);
    cluster.deploy("\"0 3 * * *\"").expect(0);
    cluster.sandbox.ready_replicas("db", 1);
    wait_for("the first backup of the empty volume", || {
        (cluster.backups()["count"] == 2).then_some(())
    });
    let file = cluster.volume("host-b").join("file");
    let restore = || {
        let args = ["backup", "restore", "db", "--yes"];
        let said = cluster.sandbox.run(&args).expect(0).all();
        assert!(said.contains("in place"), "{said}");
        fs::read(&file).expect(&said)
    };
    assert!(restore() == noise(3_000_000));
    assert!(restore() == noise(3_000_000));

    fs::write(&file, "newer").unwrap();
    cluster.sandbox.run(&["backup", "run", "db"]).expect(0);
    assert_eq!(restore(), b"newer");
}

#[test]
fn secondary_directory_is_on_the_workloads_node_although_the_primary_is_remote() {
    let disk = tempfile::tempdir().unwrap();
    let policy = format!(
        "{{ to = 'node:host-b', secondary_destinations = [{:?}] }}",
        disk.path()
    );
    let mut cluster = TwoNodes::new(&policy);
    let file = cluster.volume("host-a").join("file");
    fs::write(&file, "backed up").unwrap();
    cluster.sandbox.run(&["backup", "run", "db"]).expect(0);
    let copy = wait_for("the copy", || cluster.points("db").into_iter().nth(1));
    assert_eq!(copy["node_name"], "host-a");

    fs::write(&file, "changed").unwrap();
    cluster.sandbox.process(cluster.agents[1]).kill();
    wait_for("the storage node to be down", || {
        let nodes = cluster.sandbox.run(&["nodes", "--json"]).expect(0).json();
        let mut nodes = nodes["items"].as_array()?.iter();
        nodes.any(|node| node["phase"] != "up").then_some(())
    });
    cluster
        .sandbox
        .run(&["backup", "restore", "db", "--yes"])
        .expect(0);
    assert_eq!(fs::read_to_string(file).unwrap(), "backed up");
}
