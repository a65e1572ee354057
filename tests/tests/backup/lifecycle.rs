//! End-to-end backup tests with the real binary, real workloads and Debian's restic. They need root and cgroups.

use std::fs;
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use optimus_common::backup::{
    BackupEvent, BackupParams, BackupSource, BackupTaskOutput, CopyParams, RepositoryConfig,
    RestoreParams, WORKER_SUBCOMMAND, WorkerJob, WorkerTask,
};
use optimus_common::secret::SecretValue;
use optimus_common::{Span, Timestamp};
use optimus_tests::harness::*;

/// A workload that transfers money between accounts at full speed. The total is always 1,000,000 and every transfer is
/// logged, which reveals torn backups that SQLite's own checks would miss. It pauses now and then, because other
/// writers poll SQLite only ten times a second and would rarely get the lock.
const BANK: &str = r#"
import os, random, sqlite3, sys, time
if os.path.exists(os.path.join(os.environ["OPTIMUS_VOLUME_DATA"], "broken")):
    sys.exit("the data is broken")
db = sqlite3.connect(os.path.join(os.environ["OPTIMUS_VOLUME_DATA"], "bank.db"), isolation_level=None)
db.executescript("pragma journal_mode=wal; create table if not exists account (id integer primary key, money int);"
                 "create table if not exists transfer (n integer primary key, a int, b int);")
if not db.execute("select count(*) from account").fetchone()[0]:
    db.execute("begin")
    db.executemany("insert into account values (?, 1000)", [(n,) for n in range(1000)])
    db.execute("commit")
print("open", flush=True)
rest = 0
while True:
    if time.monotonic() > rest:
        time.sleep(0.01)
        rest = time.monotonic() + random.random() / 5
    a, b = random.sample(range(1000), 2)
    db.execute("begin immediate")
    db.execute("update account set money = money - 1 where id = ?", (a,))
    db.execute("update account set money = money + 1 where id = ?", (b,))
    db.execute("insert into transfer (a, b) values (?, ?)", (a, b))
    db.execute("commit")
"#;
/// Returns `1000000 0` unless a transfer is only partly present.
const INVARIANT: &str = "select (select sum(money) from account) || ' ' ||
    (select count(*) from account c where money != 1000 - (select count(*) from transfer where a = c.id)
                                                        + (select count(*) from transfer where b = c.id))";

struct Bank {
    sandbox: Sandbox,
}

impl Bank {
    fn new(backup: &str) -> Self {
        let mut sandbox = Sandbox::new();
        sandbox.dev(&[]);
        wait_for("the cluster takes volumes", || {
            let node = sandbox.run(&["nodes", "--json"]).json()["items"][0]["name"]
                .as_str()?
                .to_owned();
            (sandbox
                .run(&["volume", "create", "shop/prod/data", "--node", &node])
                .code
                == 0)
                .then_some(())
        });
        let bank = Bank { sandbox };
        wait_for("the cluster takes backups", || {
            (bank.deploy(backup).code == 0).then_some(())
        });
        wait_for("its database", || {
            bank.sandbox
                .run(&["logs", "db"])
                .stdout
                .contains("open")
                .then_some(())
        });
        bank.sandbox.ready_replicas("db", 1);
        bank
    }

    fn deploy(&self, backup: &str) -> CliOutput {
        let file = format!(
            "name = \"db\"\nproject = \"shop\"\nrun = \"python3 bank.py\"\nmemory = \"64M..256M\"\ncpu = 1\nvolumes = [\"data\"]\n{backup}\n"
        );
        let dir = self
            .sandbox
            .project("db", &[("optimus.toml", &file), ("bank.py", BANK)])
            .display()
            .to_string();
        self.sandbox.run(&["deploy", &dir, "--env", "prod"])
    }

    fn agent(&self) -> PathBuf {
        self.sandbox.path("dev/agent")
    }

    fn database(&self) -> PathBuf {
        self.agent().join("volumes/shop/prod/data/bank.db")
    }

    /// Runs a backup and returns its id.
    fn back_up(&self) -> String {
        self.sandbox.run(&["backup", "run", "db"]).expect(0);
        self.points()[0]["id"].as_str().unwrap().to_owned()
    }

    fn points(&self) -> Vec<serde_json::Value> {
        self.sandbox
            .run(&["backup", "ls", "db", "--json"])
            .expect(0)
            .json()["items"]
            .as_array()
            .unwrap()
            .clone()
    }

    fn restic(&self, password: &str, args: &[&str]) -> String {
        let repository = self.agent().join("backups/shop/prod");
        let output = Command::new("restic")
            .env("RESTIC_PASSWORD", password)
            .arg("-r")
            .arg(repository)
            .arg("--no-cache")
            .args(args)
            .output()
            .expect("restic is installed (scripts/setup test)");
        let text = format!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        assert!(output.status.success(), "{text}");
        text
    }
}

pub(crate) fn sqlite_query(database: &std::path::Path, query: &str) -> String {
    let mut sqlite = Command::new("sqlite3");
    // The workload may hold the database lock.
    let output = sqlite
        .args(["-cmd", ".timeout 60000"])
        .arg(database)
        .arg(query)
        .output()
        .expect("sqlite3 is installed (scripts/setup test)");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[test]
fn database_under_load_is_backed_up_consistently_and_restored_with_only_the_recovery_key() {
    let bank = Bank::new("");
    let key_output = bank.sandbox.run(&["backup", "keys", "create"]).expect(0);
    let key = key_output.stdout.trim().to_owned();
    assert_eq!(key.len(), 39, "{key}");
    let backup_count: usize = std::env::var("OPTIMUS_FROZEN_COPIES")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(5);
    let snapshots: Vec<String> = (0..backup_count).map(|_| bank.back_up()).collect();
    let points = bank.points();
    assert!(
        points.iter().all(|point| point["frozen"].is_string()),
        "the workload must be frozen for each backup: {points:?}"
    );
    // Restore without the control plane, using only the repository, the key and restic.
    let mut transfers = 0;
    for snapshot in &snapshots {
        let out = bank.sandbox.path(&format!("out-{snapshot}"));
        bank.restic(
            &key,
            &["restore", snapshot, "--target", out.to_str().unwrap()],
        );
        let database = out.join("data/bank.db");
        assert_eq!(sqlite_query(&database, INVARIANT), "1000000 0", "torn");
        assert_eq!(sqlite_query(&database, "pragma integrity_check"), "ok");
        let transfer_count: u64 = sqlite_query(&database, "select count(*) from transfer")
            .parse()
            .unwrap();
        assert!(
            transfer_count > transfers,
            "the workload must keep writing between backups: {transfer_count} after {transfers}"
        );
        transfers = transfer_count;
    }
    assert!(
        bank.restic(&key, &["check", "--read-data"])
            .contains("no errors were found")
    );
    // The key verifies regardless of case and separators, and a wrong key does not.
    for (typed, code) in [
        (key.replace('-', " ").to_uppercase(), 0),
        ("abcd-efgh".to_owned(), 1),
    ] {
        let file = bank.sandbox.path("typed");
        fs::write(&file, typed).unwrap();
        let verify = bank
            .sandbox
            .command(&["backup", "verify-recovery-key"])
            .stdin(fs::File::open(file).unwrap())
            .output()
            .unwrap();
        assert_eq!(
            verify.status.code(),
            Some(code),
            "{}",
            String::from_utf8_lossy(&verify.stderr)
        );
    }
    let everything =
        bank.sandbox.run(&["backup", "--json"]).all() + &bank.sandbox.run(&["events"]).all();
    assert!(!everything.contains(&key));
}

#[test]
fn in_place_restore_recovers_a_dropped_table_and_keeps_the_previous_data() {
    let bank = Bank::new("");
    let sandbox = &bank.sandbox;
    let backup_id = bank.back_up();
    let pid = pid_of(&sandbox.ready_replicas("db", 1)[0]);
    wait_for("more transfers", || {
        (sqlite_query(&bank.database(), "select count(*) > 100 from transfer") == "1").then_some(())
    });
    // The preview refuses a symlinked volume, so the workload is not stopped for nothing.
    let volume = bank.agent().join("volumes/shop/prod/data");
    let disk = sandbox.path("disk");
    fs::rename(&volume, &disk).unwrap();
    std::os::unix::fs::symlink(&disk, &volume).unwrap();
    let refusal = sandbox.run(&["backup", "restore", "db", "--dry-run"]).all();
    assert!(refusal.contains("is a symlink to"), "{refusal}");
    fs::remove_file(&volume).unwrap();
    fs::rename(&disk, &volume).unwrap();
    // Simulate a user error. The workload fails from now on.
    sqlite_query(&bank.database(), "drop table transfer");
    let refused = sandbox.run(&["backup", "restore", "db"]);
    assert!(
        refused.code != 0 && refused.all().contains("--yes"),
        "{}",
        refused.all()
    );
    let dry = sandbox
        .run(&[
            "backup",
            "restore",
            "db",
            "--backup",
            &backup_id[..8],
            "--dry-run",
            "--json",
        ])
        .expect(0)
        .json();
    assert!(
        dry["files"].as_u64() >= Some(1) && dry["backup"]["id"] == backup_id.as_str(),
        "{dry}"
    );
    let said = sandbox
        .run(&[
            "backup",
            "restore",
            "db",
            "--backup",
            &backup_id[..8],
            "--yes",
        ])
        .expect(0)
        .all();
    assert!(said.contains("the previous data is kept in"), "{said}");
    let replicas = sandbox.ready_replicas("db", 1);
    assert_ne!(pid_of(&replicas[0]), pid);
    // If the table had been recreated empty, the balances would not match it.
    assert_eq!(sqlite_query(&bank.database(), INVARIANT), "1000000 0");
    let kept: Vec<_> = fs::read_dir(bank.agent().join("volumes/shop/prod"))
        .unwrap()
        .flatten()
        .map(|e| e.file_name())
        .collect();
    assert!(
        kept.iter()
            .any(|name| name.to_string_lossy().starts_with(".before-db.")),
        "{kept:?}"
    );

    // `--to-new-volume` restores only the requested path, into a new volume.
    let said = sandbox
        .run(&[
            "backup",
            "restore",
            "db",
            "--to-new-volume",
            "--path",
            "/data/bank.db",
        ])
        .expect(0)
        .all();
    let beside = bank.agent().join("volumes/shop/prod");
    let beside = fs::read_dir(beside).unwrap().flatten().find(|e| {
        e.file_name()
            .to_string_lossy()
            .starts_with("data-restored-")
    });
    let beside = beside.unwrap_or_else(|| panic!("{said}")).path();
    assert!(beside.join("bank.db").exists());
    let files = sandbox
        .run(&["backup", "show", "db", &backup_id[..8], "/data"])
        .expect(0)
        .stdout;
    assert!(files.contains("bank.db"), "{files}");

    // Download a file, then restore into another environment as a new volume that any workload can use.
    let download_path = sandbox.path("old.db");
    sandbox
        .run(&[
            "backup",
            "get",
            "db",
            &backup_id[..8],
            "/data/bank.db",
            download_path.to_str().unwrap(),
        ])
        .expect(0);
    assert!(fs::metadata(&download_path).unwrap().len() > 0);
    let none = sandbox.run(&[
        "backup",
        "get",
        "db",
        &backup_id[..8],
        "/data/none",
        download_path.to_str().unwrap(),
    ]);
    assert!(
        none.code != 0 && none.all().contains("/data/none not found"),
        "{}",
        none.all()
    );
    sandbox
        .run(&[
            "backup",
            "restore",
            "db",
            "--to-new-volume",
            "--into",
            "staging",
        ])
        .expect(0);
    let volumes = sandbox.run(&["volume", "ls"]).expect(0).stdout;
    assert!(
        volumes.contains("shop/staging/data-restored-")
            && volumes.contains("shop/prod/data-restored-"),
        "{volumes}"
    );
    sandbox
        .run(&["backup", "check", "db", "--read-data"])
        .expect(0);
    assert!(
        sandbox
            .run(&["backup", "usage", "db"])
            .expect(0)
            .stdout
            .contains("x the stored size")
    );
    let none = sandbox.run(&["backup", "restore", "db", "--at", "30d", "--dry-run"]);
    assert!(
        none.code != 0 && none.all().contains("the oldest is from"),
        "{}",
        none.all()
    );
}

#[test]
fn restore_is_rolled_back_if_the_workload_fails_to_start() {
    // Without a health check, a replica is ready after `min_ready`, so leave a margin for a busy machine.
    let bank = Bank::new("update = { min_ready = \"5s\" }\nrestart = { delay = \"500ms\" }");
    let broken = bank.database().with_file_name("broken");
    let volumes = bank.agent().join("volumes/shop/prod");
    fs::write(&broken, "").unwrap(); // checked only at startup
    let bad = bank.back_up();
    fs::remove_file(&broken).unwrap();
    let transfers = || {
        sqlite_query(&bank.database(), "select count(*) from transfer")
            .parse::<u64>()
            .unwrap()
    };
    let min_transfers = wait_for("transfers", || Some(transfers()).filter(|now| *now > 100));
    let failed = bank
        .sandbox
        .run(&["backup", "restore", "db", "--backup", &bad[..8], "--yes"]);
    assert!(
        failed.code != 0
            && failed
                .all()
                .contains("failed to start with the restored data"),
        "{}",
        failed.all()
    );
    assert!(
        failed.all().contains("the previous data was put back"),
        "{}",
        failed.all()
    );
    bank.sandbox.ready_replicas("db", 1);
    assert!(transfers() >= min_transfers && !broken.exists());
    let kept = fs::read_dir(&volumes)
        .unwrap()
        .flatten()
        .find(|entry| entry.file_name().to_string_lossy().ends_with(".undone"));
    assert!(
        kept.unwrap().path().join("data/broken").exists(),
        "the restored data must be kept for inspection"
    );
}

#[test]
fn host_directories_are_backed_up_only_where_the_node_config_allows() {
    let mut sandbox = Sandbox::new();
    let site = sandbox.path("site");
    let agent = sandbox.path("dev/agent");
    fs::create_dir(&site).unwrap();
    fs::create_dir_all(&agent).unwrap();
    let page = site.join("index.html");
    let path = site.display().to_string();
    fs::write(&page, "first").unwrap();
    fs::write(
        agent.join("node.toml"),
        format!("[backup.directories]\nshop = [{path:?}]\n"),
    )
    .unwrap();
    sandbox.dev(&[]);
    let node = wait_for("the node", || {
        sandbox.run(&["nodes", "--json"]).json()["items"][0]["name"]
            .as_str()
            .map(str::to_owned)
    });
    // A manual backup under a name that belongs to no workload.
    let save = |directory: &str| {
        sandbox.run(&[
            "backup",
            "run",
            "shop/prod/old-site",
            "--directory",
            directory,
            "--node",
            &node,
        ])
    };
    wait_for("the cluster takes backups", || {
        (save(&path).code == 0).then_some(())
    });
    let refused = save("/etc");
    assert!(
        refused.code != 0
            && refused
                .all()
                .contains("project shop is not allowed to use /etc"),
        "{}",
        refused.all()
    );
    fs::write(&page, "second").unwrap();
    sandbox
        .run(&["backup", "restore", "shop/prod/old-site", "--yes"])
        .expect(0);
    assert_eq!(fs::read_to_string(&page).unwrap(), "first");
    // A backup through a workload's policy, restored into a volume.
    let file = format!(
        "name = \"web\"\nproject = \"shop\"\nrun = \"exec sleep 6000\"\nbackup = {{ directories = [{path:?}] }}\n"
    );
    let dir = sandbox
        .project("web", &[("optimus.toml", &file)])
        .display()
        .to_string();
    sandbox.run(&["deploy", &dir, "--env", "prod"]).expect(0);
    sandbox.ready_replicas("web", 1);
    sandbox.run(&["backup", "run", "web"]).expect(0);
    sandbox
        .run(&["backup", "restore", "web", "--to-new-volume"])
        .expect(0);
    let volumes = fs::read_dir(agent.join("volumes/shop/prod"))
        .unwrap()
        .flatten()
        .map(|entry| entry.path());
    let restored: Vec<_> = volumes
        .filter(|volume| volume.join("index.html").exists())
        .collect();
    assert_eq!(restored.len(), 1, "{restored:?}");
    let name = restored[0]
        .file_name()
        .unwrap()
        .to_string_lossy()
        .into_owned();
    assert!(
        sandbox
            .run(&["volume", "ls"])
            .expect(0)
            .stdout
            .contains(&format!("shop/prod/{name}")),
        "{name}"
    );
    // Delete the manual backups.
    let listed = || {
        sandbox
            .run(&["backup", "ls"])
            .expect(0)
            .stdout
            .contains("shop/prod/old-site")
    };
    assert!(listed());
    sandbox
        .run(&["backup", "rm", "shop/prod/old-site", "--all", "--yes"])
        .expect(0);
    assert!(!listed());
    let snapshots = agent.join("backups/shop/prod/snapshots");
    wait_for("its backups to be gone", || {
        (fs::read_dir(&snapshots).unwrap().count() == 1).then_some(())
    });
}

#[test]
fn point_in_time_recovery_restores_changes_made_after_the_backup() {
    let bank = Bank::new("backup = { continuous = \"sqlite\" }");
    bank.back_up();
    let transfers = || {
        sqlite_query(&bank.database(), "select count(*) from transfer")
            .parse::<u64>()
            .unwrap()
    };
    let backed_up = transfers();
    let min_transfers = wait_for("more transfers", || {
        Some(transfers()).filter(|now| *now > backed_up + 100)
    });
    let since = Timestamp(
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap()
            .as_millis() as u64,
    )
    .to_string();
    // Changes are shipped every 7 s, and a new backup may be needed first.
    let last = wait_for_within(Duration::from_secs(240), "its changes to be kept", || {
        let preview = bank
            .sandbox
            .run(&[
                "backup",
                "restore",
                "db",
                "--at",
                "0s",
                "--dry-run",
                "--json",
            ])
            .expect(0)
            .json();
        if preview["reached"]["missing"].is_string() {
            bank.back_up(); // on a slow machine, WAL changes were missed
        }
        preview["reached"]["last"]
            .as_str()
            .filter(|last| *last >= since.as_str())
            .map(str::to_owned)
    });
    sqlite_query(&bank.database(), "drop table transfer");
    let said = bank
        .sandbox
        .run(&["backup", "restore", "db", "--at", &last, "--yes", "--json"])
        .expect(0)
        .all();
    assert!(
        said.contains(&format!("the last included change is from {last}")),
        "{said}"
    );
    bank.sandbox.ready_replicas("db", 1);
    assert_eq!(sqlite_query(&bank.database(), INVARIANT), "1000000 0");
    assert!(
        transfers() >= min_transfers,
        "{} of {min_transfers}",
        transfers()
    );
}

#[test]
fn scheduled_backup_runs_and_a_frozen_workload_thaws_when_its_agent_is_killed() {
    let mut bank = Bank::new("backup = \"* * * * *\"");
    wait_for_within(
        Duration::from_secs(240),
        "a backup that nobody asked for",
        || (!bank.points().is_empty()).then_some(()),
    );
    // Kill the agent while the workload is frozen, or as close to that moment as polling allows.
    let pid = pid_of(&bank.sandbox.ready_replicas("db", 1)[0]);
    let group = Cgroup::of(pid);
    let frozen = || group.is_frozen();
    // This file keeps changing, so the workload stays frozen for as long as it takes to read it.
    let large = fs::File::create(bank.database().with_file_name("large")).unwrap();
    large.set_len(1 << 29).unwrap();
    let (stop_tx, stop_rx) = std::sync::mpsc::channel::<()>();
    let changing = std::thread::spawn(move || {
        while stop_rx.recv_timeout(Duration::from_millis(5))
            == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
        {
            large.set_modified(SystemTime::now()).unwrap();
        }
    });
    let mut run = bank.sandbox.command(&["backup", "run", "db", "--no-wait"]);
    let mut backup_command = run.spawn().unwrap();
    wait_for("the workload to stand still", || {
        if backup_command.try_wait().unwrap().is_some() {
            backup_command = run.spawn().unwrap(); // the freeze may have been missed, so try again
        }
        frozen().then_some(())
    });
    bank.sandbox.process(0).kill();
    let killed_at = Instant::now();
    drop(stop_tx);
    changing.join().unwrap();
    wait_for("it to go on", || (!frozen()).then_some(()));
    assert!(
        killed_at.elapsed() < Duration::from_secs(2),
        "thawed after {:?}",
        killed_at.elapsed()
    );
    let _ = backup_command.wait();
    assert_eq!(
        sqlite_query(&bank.database(), "select count(*) > 0 from account"),
        "1"
    );
}

#[test]
fn cancelled_backup_leaves_nothing_behind_and_the_next_one_succeeds() {
    let bank = Bank::new("");
    let large = bank.database().with_file_name("large");
    fs::File::create(&large).unwrap().set_len(64 << 30).unwrap(); // sparse, but takes minutes to read
    bank.sandbox
        .run(&["backup", "run", "db", "--no-wait"])
        .expect(0);
    let phase = || {
        bank.sandbox.run(&["backup", "--json"]).expect(0).json()["items"][0]["last_run"]["phase"]
            .clone()
    };
    wait_for("its agent to work on it", || {
        (phase() == "working").then_some(())
    });
    let said = bank
        .sandbox
        .run(&["backup", "cancel", "db"])
        .expect(0)
        .all();
    assert!(said.contains("cancelled the backup of"), "{said}");
    assert_eq!((phase(), bank.points().len()), ("cancelled".into(), 0));
    let repository = bank.agent().join("backups/shop/prod");
    for left in ["locks", "snapshots"] {
        assert_eq!(
            fs::read_dir(repository.join(left))
                .into_iter()
                .flatten()
                .count(),
            0,
            "{left}"
        );
    }
    fs::remove_file(large).unwrap();
    bank.back_up();
    let none = bank.sandbox.run(&["backup", "cancel", "db"]);
    assert!(
        none.code == 3 && none.all().contains("no matching operation is in progress"),
        "{}",
        none.all()
    );
}

#[test]
fn hooks_run_in_a_replica_and_a_failing_pre_hook_aborts_the_backup() {
    let bank = Bank::new(
        "backup = { pre = \"date > $OPTIMUS_VOLUME_DATA/dumped\", post = \"rm $OPTIMUS_VOLUME_DATA/dumped\" }",
    );
    let id = bank.back_up();
    let files = bank
        .sandbox
        .run(&["backup", "show", "db", &id[..8], "/data"])
        .expect(0)
        .stdout;
    assert!(files.contains("dumped"), "{files}");
    assert!(!bank.database().with_file_name("dumped").exists());
    bank.deploy("backup = { pre = \"echo no room; exit 3\" }")
        .expect(0);
    let failed = bank.sandbox.run(&["backup", "run", "db"]);
    assert!(
        failed.code != 0 && failed.all().contains("exited with code 3: no room"),
        "{}",
        failed.all()
    );
    assert_eq!(bank.points().len(), 1);
}

#[test]
fn sqlite_preview_says_that_unarchived_changes_are_lost() {
    let bank = Bank::new("backup = { continuous = \"sqlite\" }");
    bank.back_up();
    let args = ["backup", "restore", "db", "--at", "0s", "--dry-run"];
    // The follower may archive a later change just before the preview reads the archive.
    wait_for("the warning", || {
        let preview = bank.sandbox.run(&args).expect(0).all();
        preview.contains("so any changes after").then_some(())
    });
}

#[test]
fn backup_fails_after_a_check_found_corruption_until_the_destination_changes() {
    let bank = Bank::new("");
    bank.back_up();
    let packs = bank.agent().join("backups/shop/prod/data");
    // A check skips packs that no snapshot uses, so damage every data pack. Tree packs are small.
    let data_packs = fs::read_dir(packs)
        .unwrap()
        .flat_map(|dir| fs::read_dir(dir.unwrap().path()).unwrap())
        .map(|pack| pack.unwrap().path())
        .filter(|pack| pack.metadata().unwrap().len() > 2048);
    for pack in data_packs {
        let mut bytes = fs::read(&pack).unwrap();
        bytes[20] ^= 1;
        fs::write(pack, bytes).unwrap();
    }
    let check = ["backup", "check", "db", "--read-data"];
    bank.sandbox.run(&check).expect(1);
    let refused = bank.sandbox.run(&["backup", "run", "db"]).expect(1).stderr;
    assert!(refused.contains("may not restore"), "{refused}");
    // A check that reads no data does not find the damage, and must not clear it.
    bank.sandbox.run(&["backup", "check", "db"]).expect(0);
    bank.sandbox.run(&["backup", "run", "db"]).expect(1);
    let status = bank.sandbox.run(&["status"]).all();
    assert!(status.contains("the backups may not restore"), "{status}");

    let fresh = bank.sandbox.path("fresh");
    fs::create_dir(&fresh).unwrap();
    bank.deploy(&format!("backup = {{ to = \"{}\" }}", fresh.display()))
        .expect(0);
    bank.back_up();
    bank.sandbox.run(&check).expect(0);
    let status = bank.sandbox.run(&["status"]).all();
    assert!(!status.contains("corrupt"), "{status}");

    let mut snapshots = fs::read_dir(fresh.join("shop/prod/snapshots")).unwrap();
    let lost = snapshots.next().unwrap().unwrap();
    fs::remove_file(lost.path()).unwrap();
    let id = &lost.file_name().into_string().unwrap()[..10];
    let failed = bank.sandbox.run(&check).expect(1).stderr;
    assert!(failed.contains(id), "{failed}");
    bank.back_up();
    bank.sandbox
        .run(&["backup", "rm", "db", id, "--yes"])
        .expect(0);
    bank.sandbox.run(&check).expect(0);
}

/// Runs a job in a new worker process, killing it after `kill_after` if set. Returns the worker's last event, if any.
fn run_worker(
    sandbox: &Sandbox,
    job: &WorkerJob,
    kill_after: Option<Duration>,
) -> Option<BackupEvent> {
    let mut worker = sandbox
        .command(&[WORKER_SUBCOMMAND])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = worker.stdin.take().unwrap();
    writeln!(input, "{}", serde_json::to_string(job).unwrap()).unwrap();
    if let Some(kill_after) = kill_after {
        std::thread::sleep(kill_after);
        worker.kill().unwrap();
    }
    let worker_output = worker.wait_with_output().unwrap(); // stdin stays open until the worker has exited
    drop(input);
    String::from_utf8_lossy(&worker_output.stdout)
        .lines()
        .last()
        .and_then(|line| serde_json::from_str(line).ok())
}

/// Runs a job in a new worker process. Returns its last event and its peak memory use in bytes.
fn run_worker_measuring_memory(sandbox: &Sandbox, job: &WorkerJob) -> (Option<BackupEvent>, u64) {
    let mut worker = sandbox
        .command(&[WORKER_SUBCOMMAND])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = worker.stdin.take().unwrap();
    let mut output = worker.stdout.take().unwrap();
    writeln!(input, "{}", serde_json::to_string(job).unwrap()).unwrap();
    let status = format!("/proc/{}/status", worker.id());
    let kibibytes = || {
        let text = fs::read_to_string(&status).ok()?;
        text.lines().find_map(|line| {
            line.strip_prefix("RssAnon:")?
                .trim()
                .strip_suffix(" kB")?
                .parse::<u64>()
                .ok()
        })
    };
    let mut peak = 0;
    let ended = wait_for("the worker", || {
        peak = peak.max(kibibytes().unwrap_or(0));
        worker.try_wait().unwrap()
    });
    let mut worker_output = String::new();
    output.read_to_string(&mut worker_output).unwrap();
    assert!(ended.success() && peak > 0, "{ended}: {worker_output}");
    (
        worker_output
            .lines()
            .last()
            .and_then(|line| serde_json::from_str(line).ok()),
        peak * 1024,
    )
}

/// Covers defect 5 of ADR 20: on its own, the engine uses as much memory as the data it restores.
#[test]
fn backup_and_restore_memory_is_bounded() {
    const MIB: u64 = 1 << 20;
    let sandbox = Sandbox::new();
    let data = sandbox.path("data");
    let directory = sandbox.path("repository");
    let target = sandbox.path("restored");
    fs::create_dir(&data).unwrap();
    for n in 0..10 {
        let mut noise = fs::File::open("/dev/urandom").unwrap().take(30 * MIB);
        std::io::copy(
            &mut noise,
            &mut fs::File::create(data.join(n.to_string())).unwrap(),
        )
        .unwrap();
    }
    let repository =
        RepositoryConfig::in_directory(&directory, SecretValue::new("secret".to_owned()).unwrap());
    let sources = vec![BackupSource {
        name: "data".into(),
        path: data,
    }];
    let id = String::new();
    let workload = "a/b/c".into();
    let host = "h".into();
    let backup = BackupParams {
        id,
        workload,
        host,
        sources,
        may_create: true,
        freeze: None,
        wal: None,
        tolerate: vec![],
        suspect: false,
        exclude: vec![],
        online: None,
    };
    let (created, peak) = run_worker_measuring_memory(
        &sandbox,
        &WorkerJob {
            repository: repository.clone(),
            task: WorkerTask::Backup(backup),
        },
    );
    let Some(BackupEvent::Done(BackupTaskOutput::Backup(created))) = created else {
        panic!("{created:?}")
    };
    assert!(
        peak < 110 * MIB,
        "the backup used {peak} bytes of memory for 300 MiB"
    );
    let restore_params = RestoreParams {
        snapshot: created.snapshot,
        paths: vec![],
        target,
        dry_run: false,
        replay: None,
        durable: false,
    };
    let (_, peak) = run_worker_measuring_memory(
        &sandbox,
        &WorkerJob {
            repository,
            task: WorkerTask::Restore(restore_params),
        },
    );
    assert!(
        peak < 200 * MIB,
        "the restore used {peak} bytes of memory for 300 MiB"
    );
}

/// Covers defect 8 of ADR 20, among other cases.
#[test]
fn killing_a_worker_at_any_moment_leaves_the_repository_intact_and_unlocked() {
    let sandbox = Sandbox::new();
    let data = sandbox.path("data");
    let directory = sandbox.path("repository");
    fs::create_dir(&data).unwrap();
    let password = SecretValue::new("secret".to_owned()).unwrap();
    let repository = RepositoryConfig::in_directory(&directory, password);
    let job = |task: WorkerTask| WorkerJob {
        repository: repository.clone(),
        task,
    };
    let backup = || {
        let sources = vec![BackupSource {
            name: "data".into(),
            path: data.clone(),
        }];
        let id = String::new();
        let workload = "a/b/c".into();
        let host = "h".into();
        job(WorkerTask::Backup(BackupParams {
            id,
            workload,
            host,
            sources,
            may_create: true,
            freeze: None,
            wal: None,
            tolerate: vec![],
            suspect: false,
            exclude: vec![],
            online: None,
        }))
    };
    let restic_in = |directory: &std::path::Path, args: &[&str]| {
        let mut restic = Command::new("restic");
        let output = restic
            .env("RESTIC_PASSWORD", "secret")
            .arg("-r")
            .arg(directory)
            .args(["--no-cache", "--no-lock"])
            .args(args)
            .output();
        let output = output.expect("restic is installed (scripts/setup test)");
        assert!(
            output.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let restic = |args: &[&str]| restic_in(&directory, args);
    let ids = || {
        let listed: serde_json::Value =
            serde_json::from_str(&restic(&["snapshots", "--json"])).unwrap();
        listed
            .as_array()
            .unwrap()
            .iter()
            .map(|s| s["id"].as_str().unwrap().to_owned())
            .collect::<Vec<String>>()
    };
    let copies = sandbox.path("copies");
    let copy = || {
        let to =
            RepositoryConfig::in_directory(&copies, SecretValue::new("secret".to_owned()).unwrap());
        job(WorkerTask::Copy(CopyParams {
            snapshots: ids(),
            to,
            may_create: true,
            workload: "a/b/c".into(),
        }))
    };
    let change = |round: u64| {
        for n in 0..6 {
            let mut state = round * 100 + n + 1;
            let next = |_| {
                state = state
                    .wrapping_mul(6364136223846793005)
                    .wrapping_add(1442695040888963407);
                (state >> 56) as u8
            };
            fs::write(
                data.join(format!("{}", (round + n) % 10)),
                (0..400_000).map(next).collect::<Vec<u8>>(),
            )
            .unwrap();
        }
    };
    change(0);
    let began = Instant::now();
    assert!(matches!(
        run_worker(&sandbox, &backup(), None),
        Some(BackupEvent::Done(_))
    ));
    let usual = began.elapsed();
    let rounds: u64 = std::env::var("OPTIMUS_BACKUP_KILLS")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(12);
    for round in 1..=rounds {
        change(round);
        // Spread the kill times over the whole duration of a run, and slightly beyond.
        let kill_after = usual.mul_f64((round * 7 % 10) as f64 / 8.0);
        match round % 5 {
            4 => {
                let snapshot = ids().pop().unwrap();
                let target = sandbox.path(&format!("restored-{round}"));
                let restore_params = RestoreParams {
                    snapshot,
                    paths: vec![],
                    target: target.clone(),
                    dry_run: false,
                    replay: None,
                    durable: true,
                };
                run_worker(
                    &sandbox,
                    &job(WorkerTask::Restore(restore_params)),
                    Some(kill_after),
                );
                // Every file that exists under its final name is complete.
                for entry in fs::read_dir(target.join("data"))
                    .into_iter()
                    .flatten()
                    .flatten()
                {
                    assert_eq!(entry.metadata().unwrap().len(), 400_000, "{entry:?}");
                }
            }
            0 => {
                let ids = ids();
                let (_, old) = ids.split_last().unwrap();
                run_worker(
                    &sandbox,
                    &job(WorkerTask::Forget {
                        snapshots: old.to_vec(),
                        retain_for: Span(0),
                        wal: None,
                        last: false,
                    }),
                    Some(kill_after),
                );
            }
            1 => drop(run_worker(&sandbox, &copy(), Some(kill_after))),
            _ => drop(run_worker(&sandbox, &backup(), Some(kill_after))),
        }
        restic(&["check", "--read-data"]);
    }
    let last = run_worker(&sandbox, &backup(), None);
    assert!(matches!(last, Some(BackupEvent::Done(_))), "{last:?}");
    let last = run_worker(
        &sandbox,
        &job(WorkerTask::Forget {
            snapshots: vec![],
            retain_for: Span(0),
            wal: None,
            last: false,
        }),
        None,
    );
    assert!(matches!(last, Some(BackupEvent::Done(_))), "{last:?}");
    restic(&["check", "--read-data"]);
    let last = run_worker(&sandbox, &copy(), None);
    assert!(matches!(last, Some(BackupEvent::Done(_))), "{last:?}");
    restic_in(&copies, &["check", "--read-data"]);
    let out = sandbox.path("out");
    restic(&["restore", "latest", "--target", out.to_str().unwrap()]);
    for entry in fs::read_dir(&data).unwrap().flatten() {
        assert_eq!(
            fs::read(entry.path()).unwrap(),
            fs::read(out.join("data").join(entry.file_name())).unwrap()
        );
    }
}
