//! Point-in-time recovery tests with the real binary, Debian's PostgreSQL and the `examples/postgres` project. They
//! need root and cgroups.

mod copies;
mod damaged_destinations;
mod verification;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use optimus_tests::harness::*;
use serde_json::Value;

use crate::bucket::{KEY, KEY_ID};
use crate::engine;

struct Postgres {
    sandbox: Sandbox,
}

impl Postgres {
    fn new() -> Self {
        Postgres::with_policy("")
    }

    /// Deploys the example with extra lines appended to its backup policy.
    fn with_policy(policy: &str) -> Self {
        // The policy is the last table of the file.
        Postgres::with_edit("optimus.toml", |text| format!("{text}{policy}\n"))
    }

    /// Deploys the example with one of its files changed.
    fn with_edit(edited: &str, edit: impl Fn(&str) -> String) -> Self {
        let mut sandbox = Sandbox::new();
        // PostgreSQL runs as its own user, which must be able to reach the volume.
        fs::create_dir(sandbox.path("dev")).unwrap();
        for dir in [sandbox.dir.path().to_owned(), sandbox.path("dev")] {
            fs::set_permissions(dir, fs::Permissions::from_mode(0o711)).unwrap();
        }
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
        for (name, value) in [
            ("AWS_ACCESS_KEY_ID", KEY_ID),
            ("AWS_SECRET_ACCESS_KEY", KEY),
        ] {
            let file = sandbox.path(name);
            fs::write(&file, value).unwrap();
            let args = [
                "secret",
                "set",
                &format!("shop/prod/{name}"),
                "--file",
                file.to_str().unwrap(),
            ];
            wait_for("the cluster takes secrets", || {
                (sandbox.run(&args).code == 0).then_some(())
            });
        }
        let files = fs::read_dir(repo_root().join("examples/postgres"))
            .unwrap()
            .map(|entry| entry.unwrap());
        let files: Vec<(String, String)> = files
            .map(|entry| {
                let name = entry.file_name().into_string().unwrap();
                let text = fs::read_to_string(entry.path()).unwrap();
                let text = if name == edited { edit(&text) } else { text };
                (name, text)
            })
            .collect();
        let files: Vec<(&str, &str)> = files
            .iter()
            .map(|(name, text)| (name.as_str(), text.as_str()))
            .collect();
        let example = sandbox.project("example", &files).display().to_string();
        wait_for("the cluster takes backups", || {
            let output = sandbox.run(&["deploy", &example, "--project", "shop", "--env", "prod"]);
            eprintln!("{}", output.all());
            (output.code == 0).then_some(())
        });
        let postgres = Postgres { sandbox };
        postgres.ready();
        postgres
    }

    fn ready(&self) -> Value {
        self.sandbox.ready_replicas("db", 1).remove(0)
    }

    fn sql(&self, query: &str) -> String {
        let port = port_of(&self.ready()).to_string();
        let output = Command::new("psql")
            .args([
                "-h",
                "127.0.0.1",
                "-p",
                &port,
                "-U",
                "postgres",
                "-qAtc",
                query,
            ])
            .output();
        let output = output.expect("psql is installed (scripts/setup test)");
        assert!(
            output.status.success(),
            "{query}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Returns a timestamp strictly after all earlier changes and strictly before all later ones.
    fn recovery_target(&self) -> String {
        let now = "select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"')";
        let before = self.sql(now);
        let moment = wait_for("the clock to go on", || {
            Some(self.sql(now)).filter(|now| *now != before)
        });
        wait_for("the clock to go on", || {
            (self.sql(now) != moment).then_some(())
        });
        moment
    }

    fn restore(&self, extra_args: &[&str]) -> String {
        let output = self
            .sandbox
            .run(&[&["backup", "restore", "db"], extra_args].concat())
            .expect(0)
            .all();
        self.ready();
        output
    }

    fn wal_status(&self, destination: usize) -> Value {
        let shown = self.sandbox.run(&["backup", "--json"]).expect(0).json();
        shown["items"][0]["wal_destinations"][destination].clone()
    }

    fn wal(&self) -> std::path::PathBuf {
        database_in(&self.sandbox.path("dev/agent/backups/shop/prod"))
    }
}

/// Returns the directory of the only database in a repository's WAL archive.
fn database_in(repository: &std::path::Path) -> std::path::PathBuf {
    let systems = fs::read_dir(repository.join("wal/db"))
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    let systems: Vec<_> = systems.filter(|path| path.is_dir()).collect();
    assert!(systems.len() <= 1, "{systems:?}");
    systems.first().cloned().unwrap_or_default()
}

fn shell(line: &str) -> String {
    let output = Command::new("sh")
        .args(["-ec", line])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// These statements remove files before their commit records.
#[test]
fn restore_keeps_what_was_dropped_or_moved_after_its_target() {
    let db = Postgres::new();
    db.sql("alter system set allow_in_place_tablespaces = on");
    db.sql("select pg_reload_conf()");
    db.sql("create table orders (id int)");
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    // A write shows that the files exist.
    let assert_usable = |database: &str, tablespace: &str| {
        let port = port_of(&db.ready());
        shell(&format!(
            "psql -h 127.0.0.1 -p {port} -U postgres -d {database} -c 'create table t tablespace {tablespace} as select 1'"
        ));
    };
    db.sql("create database reports");
    db.sql("create tablespace spare location ''");
    let before_drop = db.recovery_target();
    // The server reads the next segment during the recovery, but it is not part of the new timeline.
    db.sql("select pg_switch_wal()");
    db.sql("drop tablespace spare");
    db.restore(&["--at", &before_drop, "--yes"]);
    assert_usable("postgres", "spare");
    let before_move = db.recovery_target();
    db.sql("alter database reports set tablespace spare");
    db.restore(&["--at", &before_move, "--yes"]);
    db.sql("alter database reports set tablespace spare");

    // The drop waits for a checkpoint, while another client commits.
    db.sql("insert into orders values (1)");
    let checkpointer =
        db.sql("select pid from pg_stat_activity where backend_type = 'checkpointer'");
    send_signal(checkpointer.parse().unwrap(), libc::SIGSTOP);
    let during_drop = std::thread::scope(|threads| {
        let port = port_of(&db.ready());
        threads.spawn(move || {
            shell(&format!(
                "dropdb -h 127.0.0.1 -p {port} -U postgres reports"
            ))
        });
        wait_for("the drop to begin", || {
            let query =
                "select count(*) from pg_stat_activity where wait_event = 'CheckpointStart'";
            (db.sql(query) == "1").then_some(())
        });
        db.sql("insert into orders values (2)");
        let time = db.recovery_target();
        send_signal(checkpointer.parse().unwrap(), libc::SIGCONT);
        time
    });
    wait_for("a preview that reports the omitted commit", || {
        let preview = db.restore(&["--at", &during_drop, "--dry-run"]);
        preview
            .contains("before the requested time will be lost")
            .then_some(())
    });
    let output = db.restore(&["--at", &during_drop, "--yes"]);
    assert!(output.contains("omitted to keep a dropped"), "{output}");
    assert_eq!(db.sql("select string_agg(id::text, ' ') from orders"), "1");
    assert_usable("reports", "spare");
}

#[test]
fn restore_that_cannot_succeed_does_not_stop_the_database() {
    let db = Postgres::new();
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    let started = db.sql("select pg_postmaster_start_time()");
    let refusal = |time: &str| {
        let output = db
            .sandbox
            .run(&["backup", "restore", "db", "--at", time, "--yes"]);
        assert_ne!(output.code, 0, "{}", output.all());
        assert_eq!(db.sql("select pg_postmaster_start_time()"), started);
        output.all()
    };
    assert!(refusal("2200-01-01T00:00:00Z").contains("is in the future"));

    db.sql("create table orders (id int)");
    let segments = [1, 2, 3].map(|id| {
        db.sql(&format!("insert into orders values ({id})"));
        db.sql("select pg_walfile_name(pg_switch_wal() - 1)")
    });
    wait_for("the segments to be archived", || {
        (db.sql("select last_archived_wal from pg_stat_archiver") >= segments[2]).then_some(())
    });
    let second = db.wal().join(&segments[1]).display().to_string();
    shell(&format!("truncate -s -1 {second}.zst.age"));
    assert!(refusal("0s").contains("the archived WAL is corrupt"));
    shell(&format!("rm {second}.*"));
    let gap = refusal("0s");
    assert!(gap.contains("data is unchanged"), "{gap}");
    let tested = db.sandbox.run(&["backup", "test-restore", "db"]).expect(1);
    assert!(
        tested.stderr.contains("take a new backup"),
        "{}",
        tested.stderr
    );
    let volumes = db.sandbox.path("dev/agent/volumes/shop/prod");
    assert!(!shell(&format!("ls -A {}", volumes.display())).contains(".restore-"));

    let (_, hint) = gap.split_once("pass --at ").unwrap();
    db.restore(&["--at", hint.split_whitespace().next().unwrap(), "--yes"]);
    assert_eq!(db.sql("select string_agg(id::text, ' ') from orders"), "1");
}

/// A hot standby cannot replay the WAL of a server with higher limits.
#[test]
fn restore_passes_a_raised_connection_limit() {
    let db = Postgres::new();
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    db.sql("alter system set max_connections = 150");
    db.sandbox.run(&["restart", "db"]).expect(0);
    db.sql("create table orders as select 1 as id");
    db.restore(&["--at", &db.recovery_target(), "--yes"]);
    assert_eq!(db.sql("select id from orders"), "1");
}

/// A node can be lost after a restore has archived the new timeline's history file, but none of its segments.
#[test]
fn timeline_without_segments_keeps_the_changes_before_it() {
    let db = Postgres::new();
    db.sql("create table orders (id int)");
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    db.sql("insert into orders select generate_series(1, 100)");
    let target_time = db.recovery_target();
    db.sql("delete from orders");
    db.restore(&["--at", &target_time, "--yes"]);
    db.sandbox.run(&["stop", "db"]).expect(0);
    let removed = std::process::Command::new("find")
        .arg(db.sandbox.path(""))
        .args([
            "-type",
            "f",
            "-name",
            "0000000200000000*",
            "-print",
            "-delete",
        ])
        .output();
    assert!(!removed.unwrap().stdout.is_empty());

    db.sandbox
        .run(&["backup", "restore", "db", "--at", "0s", "--yes"])
        .expect(0);
    db.sandbox.run(&["restart", "db"]).expect(0);
    assert_eq!(db.sql("select count(*) from orders"), "100");
    db.sql("insert into orders values (101)");
    db.restore(&["--at", &db.recovery_target(), "--yes"]);
    assert_eq!(db.sql("select count(*) from orders"), "101");
}

/// Segments are discarded until the first backup. If the server is idle, that backup ends with such a segment.
#[test]
fn backup_that_ends_with_a_discarded_segment_is_continued_by_the_next_one() {
    let db = Postgres::new();
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    // It would begin the next segment within 15 seconds.
    let writer =
        db.sql("select pid from pg_stat_activity where backend_type = 'background writer'");
    send_signal(writer.parse().unwrap(), libc::SIGSTOP);
    db.sql("create table orders as select 1 as id");
    let segment = db.sql("select pg_walfile_name(pg_switch_wal() - 1)");
    wait_for("the segment to be archived", || {
        (db.sql("select last_archived_wal from pg_stat_archiver") == segment).then_some(())
    });
    shell(&format!("rm {}/{segment}.*", db.wal().display()));
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    send_signal(writer.parse().unwrap(), libc::SIGCONT);

    db.sql("insert into orders values (2)");
    let target_time = db.recovery_target();
    db.sql("delete from orders");
    let next = db.sql("select pg_walfile_name(pg_switch_wal() - 1)");
    wait_for("the next segment to be archived", || {
        (db.sql("select last_archived_wal from pg_stat_archiver") == next).then_some(())
    });
    let output = db.restore(&["--at", &target_time, "--yes"]);
    assert_eq!(db.sql("select count(*) from orders"), "2", "{output}");
    assert!(!output.contains("is missing"), "{output}");
}

#[test]
fn point_in_time_recovery_undoes_a_dropped_table() {
    let db = Postgres::new();
    let key = db
        .sandbox
        .run(&["backup", "keys", "create"])
        .expect(0)
        .stdout
        .trim()
        .to_owned();
    db.sql("create table orders (what text); insert into orders values ('before the backup')");
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    db.sql("insert into orders values ('after the backup')");
    let target_time = db.recovery_target();
    db.sql("drop table orders");
    wait_for("a preview that knows what the server still holds", || {
        db.sql("select pg_logical_emit_message(true, 'test', 'a change')");
        let would = db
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
        would["reached"]["pending"].as_str().map(drop)
    });
    db.sql("select pg_switch_wal()");
    let is_archived = || {
        db.sql("select last_archived_wal is not null and failed_count = 0 from pg_stat_archiver")
            == "t"
    };
    wait_for("the log to be handed over", || is_archived().then_some(()));

    let would = wait_for("a preview that knows of the drop", || {
        let would = db
            .sandbox
            .run(&[
                "backup",
                "restore",
                "db",
                "--at",
                &target_time,
                "--dry-run",
                "--json",
            ])
            .expect(0)
            .json();
        would["reached"]["next"].is_string().then_some(would)
    });
    assert!(
        would["reached"]["last"].as_str() <= Some(&target_time)
            && would["reached"]["next"].as_str() >= Some(&target_time),
        "{would}"
    );
    let said = db.restore(&["--at", &target_time, "--yes"]);
    assert!(
        said.contains("the last included change is from")
            && said.contains("the first excluded change is from"),
        "{said}"
    );
    assert_eq!(
        db.sql("select string_agg(what, ', ' order by what) from orders"),
        "after the backup, before the backup"
    );
    assert_eq!(db.sql("select pg_is_in_recovery()"), "f");

    // The restored database is on a new timeline, which can also be recovered from the original backup.
    db.sql("insert into orders values ('a second life')");
    let second = db.recovery_target();
    db.sql("delete from orders");
    db.restore(&["--at", &second, "--yes"]);
    assert_eq!(db.sql("select count(*) from orders"), "3");
    // The first timeline is still available too.
    db.restore(&["--at", &target_time, "--yes"]);
    assert_eq!(db.sql("select count(*) from orders"), "2");
    assert_eq!(
        db.sql("select failed_count from pg_stat_archiver"),
        "0",
        "each timeline must have its own WAL file names"
    );

    // Read the WAL archive without Optimus, using only the recovery key, restic, age and zstd.
    let repository = db.sandbox.path("dev/agent/backups/shop/prod");
    let wal = db.wal();
    let repository = repository.display();
    let wal = wal.display();
    let out = db.sandbox.path("plain");
    fs::create_dir(&out).unwrap();
    shell(&format!(
        "export RESTIC_PASSWORD={key}
         restic -r {repository} --no-cache dump --tag wal-key latest /wal-key/key.txt >{0}/key.txt
         for file in {wal}/*.zst.age; do
           age -d -i {0}/key.txt $file | zstd -dq >{0}/$(basename $file .zst.age)
         done
         cd {0} && cat {wal}/*.sha256 | sha256sum --check --strict
         restic -r {repository} --no-cache check --read-data",
        out.display()
    ));
    let plain = shell(&format!(
        "grep -l 'after the backup' {}/0* | wc -l",
        out.display()
    ));
    assert_ne!(
        plain, "0",
        "the decrypted WAL must contain this database's changes"
    );
    let sealed = Command::new("grep")
        .args(["-rl", "after the backup"])
        .arg(db.sandbox.path("dev/agent/backups"))
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&sealed.stdout),
        "",
        "the WAL must be unreadable without the key"
    );
}

#[test]
fn disabled_archiving_is_reported_and_the_preview_stops_at_the_gap() {
    let db = Postgres::with_edit("start", |text| text.replace("-c archive_mode=on", ""));
    wait_for("the first backup, and the problem that follows it", || {
        let status = db.sandbox.run(&["status", "--json"]).expect(0).json();
        status["problems"]
            .to_string()
            .contains("archive_mode is off")
            .then_some(())
    });
    let backups = db.sandbox.run(&["backup"]).expect(0).stdout;
    assert!(backups.contains("archive_mode is off"), "{backups}");
    let preview = || {
        let args = [
            "backup",
            "restore",
            "db",
            "--at",
            "0s",
            "--dry-run",
            "--json",
        ];
        db.sandbox.run(&args).expect(0).json()["reached"].clone()
    };
    let started = db.recovery_target();
    db.sql("create table orders as select 0 as id");
    wait_for("the first row to be captured", || {
        (preview()["last"].as_str()? >= started.as_str()).then_some(())
    });
    db.sql("select pg_switch_wal()");
    let gap = db.recovery_target();
    db.sql("insert into orders select generate_series(1, 5)");
    let previewed = wait_for("the preview to show the gap", || {
        Some(preview()).filter(|reached| reached["missing"].is_string())
    });
    let last = previewed["last"].as_str().unwrap();
    assert!(
        last < gap.as_str() && previewed["pending"].is_null(),
        "{previewed}"
    );

    let past_gap = ["backup", "restore", "db", "--at", "0s", "--yes"];
    let refusal = db.sandbox.run(&past_gap).expect(1).stderr;
    assert_eq!(db.sql("select count(*) from orders"), "6");
    let (_, advice) = refusal.split_once("pass --at ").unwrap();
    let output = db.restore(&["--at", advice.trim(), "--yes", "--json"]);
    let result = output
        .lines()
        .find(|line| line.contains("\"message\""))
        .unwrap();
    assert!(result.contains(last), "{output}");
    assert_eq!(db.sql("select count(*) from orders"), "1");
}

#[test]
fn unarchived_wal_is_restored_too() {
    let db = Postgres::new();
    db.sql("create table orders (what text)");
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    let before = db.recovery_target();
    db.sql("insert into orders values ('just now')"); // the WAL segment is far from full
    let first = db.recovery_target();
    let output = db
        .sandbox
        .run(&[
            "backup",
            "restore",
            "db",
            "--to-new-volume",
            "--at",
            "0s",
            "--json",
        ])
        .expect(0)
        .stdout;
    let last = output
        .split("the last included change is from ")
        .nth(1)
        .and_then(|rest| rest.split([',', ';']).next());
    assert!(
        last.is_some_and(|last| last >= before.as_str()),
        "{before}: {output}"
    );
    db.restore(&["--at", "0s", "--yes"]);
    assert_eq!(db.sql("select what from orders"), "just now");
    // Recovery also works on the first timeline, whose WAL was only partly archived.
    db.sql("insert into orders values ('a second life')");
    db.restore(&["--at", "0s", "--yes"]);
    assert_eq!(db.sql("select count(*) from orders"), "2");
    db.restore(&["--at", &first, "--yes"]);
    assert_eq!(db.sql("select what from orders"), "just now");
}

#[test]
fn restored_database_accepts_a_standby() {
    let db = Postgres::new();
    db.sql("create table orders (what text)");
    db.sandbox.run(&["backup", "run", "db"]).expect(0);
    db.sql("insert into orders values ('restored')");
    db.restore(&["--at", "0s", "--yes"]);
    wait_for("the recovery to end", || {
        (db.sql("select pg_is_in_recovery()") == "f").then_some(())
    });
    db.sql("insert into orders values ('on the new timeline')");

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().display();
    let port = port_of(&db.ready());
    let bin = shell("ls -d /usr/lib/postgresql/*/bin | tail -n 1");
    let rows = shell(&format!(
        "chown postgres {path}; cd {path}
         run() {{ runuser -u postgres -- \"$@\"; }}
         run {bin}/pg_basebackup -h 127.0.0.1 -p {port} -U postgres -D standby --write-recovery-conf --checkpoint=fast --no-sync
         trap 'run {bin}/pg_ctl -s -D standby -m immediate stop' EXIT
         run {bin}/pg_ctl -s -D standby -l log -o '-c listen_addresses= -c unix_socket_directories={path} -p 5432' start
         run psql -h {path} -p 5432 -U postgres -qAtc 'select pg_is_in_recovery(), count(*) from orders'"
    ));
    assert_eq!(rows, "t|2");
}

/// A script that builds a PostgreSQL image from the locally installed Debian packages.
const IMAGE: &str = r#"
root=$1; mkdir -p $root/usr/bin $root/usr/lib $root/usr/lib64 $root/usr/share/postgresql $root/tmp $root/etc
for dir in bin lib lib64; do ln -s usr/$dir $root/$dir; done
chmod 1777 $root/tmp
version=$(ls /usr/lib/postgresql | tail -n 1); pg=/usr/lib/postgresql/$version
mkdir -p $root$pg/lib; cp -r $pg/bin $root$pg/; cp -r /usr/share/postgresql/$version $root/usr/share/postgresql/
for library in $pg/lib/*.so; do case $library in *llvmjit*) ;; *) cp $library $root$pg/lib/ ;; esac; done
for program in postgres initdb psql; do ln -s $pg/bin/$program $root/usr/bin/; done
for program in sh cp mv sync rm; do cp -L /usr/bin/$program $root/usr/bin/; done
ldd $root/usr/bin/* $root$pg/lib/*.so 2>/dev/null | grep -o '/[^ ]*lib[^ ]*\.so[^ ]*' | grep -v ':$' | sort -u | while read library; do
  [ -e $root$library ] || cp -L --parents $library $root
done
cp -r --parents /usr/share/zoneinfo/Etc /usr/share/zoneinfo/UTC $root
grep '^postgres:' /etc/passwd > $root/etc/passwd; grep '^postgres:' /etc/group > $root/etc/group
tar -C $root -c . | docker --host unix://$2 import - optimus-test/postgres:1 >/dev/null
"#;

const CONTAINER: &str = r#"
name = "db"
project = "shop"
image = "optimus-test/postgres:1"
run = '''
[ -s /data/db/PG_VERSION ] || initdb -D /data/db --username=postgres --auth=trust --no-locale || exit 1
exec postgres -D /data/db -c listen_addresses= -c unix_socket_directories=/tmp -c archive_mode=on -c archive_timeout=60 \
  -c archive_command='cp %p $OPTIMUS_WAL/.%f && sync $OPTIMUS_WAL/.%f && mv $OPTIMUS_WAL/.%f $OPTIMUS_WAL/%f'
'''
user = "USER"
memory = "256M"
volumes = ["data at /data"]
container = { pull = "never", network = "none" }
health = { command = ["psql", "-h", "/tmp", "-U", "postgres", "-c", "select 1"], timeout = "5s", grace = "2m" }
stop = { signal = "INT", grace = "30s" }
backup = { continuous = "postgres" }
"#;

#[test]
fn point_in_time_recovery_works_in_a_container() {
    let engine = engine::Engine::new();
    let root = tempfile::tempdir().unwrap();
    shell(&format!(
        "set -- {} {}; {IMAGE}",
        root.path().display(),
        engine.socket().display()
    ));
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let token = sandbox.join_token();
    let ports = format!("{0}-{0}", sandbox.workload_ports);
    let data = sandbox.path("agent").display().to_string();
    let mut agent = sandbox.command(&[
        "agent",
        "--data-dir",
        &data,
        "--ports",
        &ports,
        "--join",
        &token,
    ]);
    agent.env("OPTIMUS_CONTAINER_ENGINE", engine.socket());
    sandbox.start_command("agent", agent);
    let node = wait_for("the node to know its engine", || {
        let node = sandbox.run(&["nodes", "--json"]).json()["items"][0].clone();
        node["attributes"]
            .as_object()?
            .keys()
            .any(|key| key.contains("docker"))
            .then(|| node["name"].as_str().map(str::to_owned))?
    });
    sandbox
        .run(&["volume", "create", "shop/prod/data", "--node", &node])
        .expect(0);
    let file = CONTAINER.replace("USER", &shell("echo $(id -u postgres):$(id -g postgres)"));
    let dir = sandbox
        .project("db", &[("optimus.toml", &file)])
        .display()
        .to_string();
    sandbox.run(&["deploy", &dir, "--env", "prod"]).expect(0);
    let run_sql = |query: &str| {
        sandbox.ready_replicas("db", 1);
        let running = engine.docker(&["ps", "--format", "{{.Names}}"]);
        engine.docker(&[
            "exec",
            running.lines().next().unwrap(),
            "psql",
            "-h",
            "/tmp",
            "-U",
            "postgres",
            "-qAtc",
            query,
        ])
    };
    run_sql("create table orders (what text)");
    sandbox.run(&["backup", "run", "db"]).expect(0);
    run_sql("insert into orders values ('after the backup')");
    let now =
        "select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"')";
    let before = run_sql(now);
    let target_time = run_sql(now);
    assert!(before < target_time);
    run_sql("drop table orders");
    let file = run_sql("select pg_walfile_name(pg_current_wal_lsn())");
    run_sql("select pg_switch_wal()");
    wait_for("the agent to take the file", || {
        let repository = sandbox.path("agent/backups/shop/prod");
        database_in(&repository)
            .join(format!("{file}.zst.age"))
            .exists()
            .then_some(())
    });
    let said = sandbox
        .run(&["backup", "restore", "db", "--at", &target_time, "--yes"])
        .expect(0)
        .all();
    assert!(said.contains("the first excluded change is from"), "{said}");
    assert_eq!(run_sql("select what from orders"), "after the backup");
}

const NOTES: &str = r#"
name = "notes"
project = "shop"
run = "sleep 1000000"
dir = "/"
[backup]
dump = "(cat STATE; test ! -e STATE.broken) | cat"
load = "cat > STATE"
"#;

/// Covers defect 6 of ADR 20.
#[test]
fn dump_is_kept_only_if_its_command_succeeds_and_is_restored_by_load() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let state = sandbox.path("state");
    fs::write(&state, "first").unwrap();
    let dir = sandbox
        .project(
            "notes",
            &[(
                "optimus.toml",
                &NOTES.replace("STATE", &state.display().to_string()),
            )],
        )
        .display()
        .to_string();
    wait_for("the cluster takes backups", || {
        (sandbox.run(&["deploy", &dir, "--env", "prod"]).code == 0).then_some(())
    });
    sandbox.ready_replicas("notes", 1);
    sandbox.run(&["backup", "run", "notes"]).expect(0);
    fs::write(state.with_extension("broken"), "").unwrap();
    let failed = sandbox.run(&["backup", "run", "notes"]);
    assert!(
        failed.code != 0
            && failed
                .all()
                .contains("the `backup.dump` command exited with code 1"),
        "{}",
        failed.all()
    );
    let points = || {
        sandbox
            .run(&["backup", "ls", "notes", "--json"])
            .expect(0)
            .json()["items"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(
        points(),
        1,
        "the output of a failed dump must not be kept as a backup"
    );
    let status = sandbox.run(&["status"]).expect(0).stdout;
    assert!(status.contains("the last backup failed"), "{status}");
    fs::remove_file(state.with_extension("broken")).unwrap();
    fs::write(&state, "").unwrap();
    let empty = sandbox.run(&["backup", "run", "notes"]).expect(1).all();
    assert!(empty.contains("wrote nothing"), "{empty}");
    fs::write(&state, "second").unwrap();
    let output = sandbox
        .run(&["backup", "restore", "notes", "--yes"])
        .expect(0)
        .all();
    assert_eq!(fs::read_to_string(&state).unwrap(), "first");
    let previous_dump = sandbox.path("dev/agent/backups/shop/prod/before/notes/dump");
    assert!(
        output.contains(&previous_dump.display().to_string()),
        "{output}"
    );
    assert_eq!(fs::read_to_string(previous_dump).unwrap(), "second");
}
