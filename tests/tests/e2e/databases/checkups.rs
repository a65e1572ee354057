//! A database that refuses its application is a problem, but stays ready.

use std::process::Stdio;

use optimus_tests::loop_image::{LoopImage, run};

use super::*;

fn wait_for_fault(sandbox: &Sandbox, name: &str, text: &str) {
    wait_for(&format!("{name} to report `{text}`"), || {
        let status = sandbox.run(&["status"]).all();
        let mut lines = status.lines();
        lines
            .any(|line| line.contains(&format!("dev/{name}:")) && line.contains(text))
            .then_some(())
    });
}

fn wait_until_healthy(sandbox: &Sandbox) {
    wait_for("the faults to end", || {
        let listed = sandbox.run(&["db", "--json"]).expect(0).stdout;
        (!listed.contains("faults")).then_some(())
    });
}

#[test]
fn refused_application_and_near_limits_are_reported_without_a_restart() {
    let disk = LoopImage::with_size(1 << 30).unwrap();
    let mut sandbox = Sandbox::with_short_intervals();
    let volumes = sandbox.path("dev/agent/volumes").display().to_string();
    fs::create_dir_all(&volumes).unwrap();
    run(
        "mount",
        &["--bind", disk.path().to_str().unwrap(), &volumes],
    )
    .unwrap();
    let _mount = Mounted(volumes);
    dev(&mut sandbox);
    let mariadb = installed_version("/usr/sbin/mariadbd", "Ver ", 2);
    // Autovacuum would use transaction IDs, and repair the staged wraparound.
    let file = format!(
        "database.db = {{ engine = 'postgres', version = 17, driver = 'process', backup = false, settings = {{ max_connections = 13, autovacuum = 'off' }} }}\n\
         database.queue = {{ engine = 'valkey', version = 9, driver = 'process', backup = false, settings.maxmemory = '20mb' }}\n\
         database.maria = {{ engine = 'mariadb', version = '{mariadb}', driver = 'process', backup = false }}\n{CLIENT}"
    );
    deploy(&sandbox, &file).expect(0);
    let admin = |name: &str, arguments: &[&str]| {
        let output = sandbox.run(&[&["db", "shell", name, "--admin", "--"], arguments].concat());
        output.expect(0).stdout
    };
    let sql = |query: &str| admin("db", &["-Atc", query]);
    let pids = || ["db", "queue", "maria"].map(|name| pid_of(&sandbox.ready_replicas(name, 1)[0]));
    let before = pids();

    for setting in ["fsync", "full_page_writes"] {
        sql(&format!("alter system set {setting} = off"));
        sql("select pg_reload_conf()");
        let query = format!("select setting, source from pg_settings where name = '{setting}'");
        assert_eq!(sql(&query).trim(), "on|command line");
    }

    sql("alter role app password 'changed'");
    admin("maria", &["-e", "alter user app identified by 'changed'"]);
    admin("queue", &["setrange", "a", "15500000", "x"]);
    wait_for_fault(&sandbox, "db", "rejects the application's password");
    wait_for_fault(&sandbox, "maria", "rejects the application's password");
    wait_for_fault(&sandbox, "queue", "close to `maxmemory`");
    assert!(sandbox.run(&["db"]).expect(0).stdout.contains("failing"));
    admin("queue", &["setrange", "b", "9000000", "x"]);
    wait_for_fault(&sandbox, "queue", "refuses writes");
    wait_for("the alert", || {
        sandbox
            .run(&["alerts"])
            .stdout
            .contains("database-refusing")
            .then_some(())
    });
    admin("queue", &["flushall"]);
    for name in ["db", "maria"] {
        sandbox.run(&["db", "rotate-password", name]).expect(0);
    }
    admin(
        "maria",
        &[
            "-e",
            "revoke all privileges, grant option from app; grant select on app.* to app",
        ],
    );
    wait_for_fault(&sandbox, "maria", "refuses the application's writes");
    admin("maria", &["-e", "grant all on app.* to app"]);
    wait_until_healthy(&sandbox);

    let next_transaction = "select pg_snapshot_xmax(pg_current_snapshot())";
    let idle = sql(next_transaction);
    let hold = |count: u32| {
        // A probe may have the last free connection for a moment.
        let connect = r#"until psql "$URL" -c '\! sleep 600'; do sleep 1; done"#;
        let line = format!("for n in $(seq {count}); do {connect} & done; wait");
        let mut command = sandbox.command(&["exec", "web", "--", "sh", "-c", &line]);
        command
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    };
    let mut holders = vec![hold(8)];
    wait_for_fault(&sandbox, "db", "most of the database's connections");
    holders.push(hold(2));
    wait_for_fault(&sandbox, "db", "all of the database's connections");
    assert!(sandbox.run(&["status"]).all().contains("PgBouncer"));
    assert_eq!(
        sql(next_transaction),
        idle,
        "a checkup wrote to the database"
    );
    for mut holder in holders {
        holder.kill().unwrap();
        holder.wait().unwrap();
    }
    wait_until_healthy(&sandbox);

    sql("create database old");
    sql("update pg_database set datfrozenxid = '3000000000' where datname = 'old'");
    admin("maria", &["-e", "set global read_only = 1"]);
    let mut command = sandbox.command(&["db", "shell", "queue", "--admin", "--", "subscribe", "x"]);
    let mut subscriber = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    wait_for("the subscriber", || {
        admin("queue", &["pubsub", "channels"])
            .contains('x')
            .then_some(())
    });
    admin("queue", &["config", "set", "maxclients", "1"]);
    wait_for_fault(&sandbox, "db", "wraparound");
    wait_for_fault(&sandbox, "maria", "refuses the application's writes");
    wait_for_fault(&sandbox, "queue", "all of the database's connections");
    // The server may close the connection before or after the client has written to it.
    let probes = "for n in $(seq 50); do sh $OPTIMUS_FILES/database ready || exit; done";
    sandbox
        .run(&["exec", "queue", "--", "sh", "-c", probes])
        .expect(0);

    let filler = disk.path().join("filler").display().to_string();
    let free = Command::new("df")
        .args(["--output=avail", "-B1"])
        .arg(disk.path())
        .output()
        .unwrap();
    let free: u64 = String::from_utf8(free.stdout)
        .unwrap()
        .split_whitespace()
        .last()
        .unwrap()
        .parse()
        .unwrap();
    for (left, text) in [
        (60 << 20, "disk is nearly full"),
        (20 << 20, "disk is full"),
    ] {
        run(
            "fallocate",
            &["--length", &(free - left).to_string(), &filler],
        )
        .unwrap();
        wait_for_fault(&sandbox, "db", text);
    }
    assert_eq!(pids(), before);
    subscriber.kill().unwrap();
    subscriber.wait().unwrap();
}

struct Mounted(String);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = run("umount", &["--lazy", &self.0]);
    }
}
