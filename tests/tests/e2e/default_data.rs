//! A team that sets no option loses no data.

use std::fs;

use optimus_tests::harness::{Sandbox, pid_of, send_signal, wait_for};

use crate::compose::derive_image;
use crate::engine::Engine;
use crate::images::cluster;

const WORKLOADS: [&str; 2] = ["shop/dev/shop", "files/dev/store"];
const STORE: &str = "optimus-test/store:1";
/// `add ROW` adds a row and prints all rows. Without arguments, it keeps the database open, so that commits stay in the WAL.
const APP: &str = r#"import sqlite3, sys, time
db = sqlite3.connect("shop.db", isolation_level=None)
db.execute("pragma journal_mode=wal")
db.execute("create table if not exists orders (name)")
if len(sys.argv) == 1:
    time.sleep(6000)
db.executemany("insert into orders values (?)", [(name,) for name in sys.argv[2:]])
print(*[name for name, in db.execute("select name from orders")])
"#;

/// A SQLite application without a project file, and an image with a `VOLUME`.
struct Team {
    sandbox: Sandbox,
    rows: Vec<&'static str>,
}

impl Team {
    fn run(&self, line: &str) -> String {
        let args: Vec<&str> = line.split(' ').collect();
        self.sandbox.run(&args).expect(0).stdout
    }

    fn deploy(&self, version: u32) {
        let app = format!("{APP}# {version}\n");
        let files = [
            ("main.py", app.as_str()),
            ("Procfile", "app: python3 main.py\n"),
        ];
        let store = format!("name = 'store'\nimage = '{STORE}'\nenv.VERSION = '{version}'\n");
        for dir in [
            self.sandbox.project("shop", &files),
            self.sandbox.project("files", &[("optimus.toml", &store)]),
        ] {
            self.run(&format!("deploy {}", dir.display()));
        }
    }

    fn each(&self, command: &str) {
        for workload in WORKLOADS {
            self.run(&command.replace("WORKLOAD", workload));
        }
    }

    /// Checks that both have all earlier rows, and adds one.
    fn check_and_write(&mut self, row: &'static str) {
        self.rows.push(row);
        let scripts = [
            format!("python3 main.py add {row}"),
            format!("echo {row} >>/data/orders; echo $(cat /data/orders)"),
        ];
        for (workload, script) in WORKLOADS.into_iter().zip(scripts) {
            self.sandbox.ready_replicas(workload, 1);
            let output = self
                .sandbox
                .run(&["exec", workload, "--", "sh", "-c", &script]);
            assert_eq!(
                output.expect(0).stdout.trim(),
                self.rows.join(" "),
                "{workload}"
            );
        }
    }
}

#[test]
fn nothing_is_lost_without_any_option() {
    let engine = Engine::new();
    let start = r#"CMD ["sh", "-c", "trap exit TERM; sleep 6000 & wait"]"#;
    derive_image(&engine, STORE, &["VOLUME /data", start]);
    let mut team = Team {
        sandbox: cluster(&engine, 50),
        rows: vec![],
    };
    team.deploy(1);
    team.check_and_write("deployed");
    team.each("restart WORKLOAD");
    team.check_and_write("restarted");
    team.deploy(2);
    team.check_and_write("redeployed");

    for workload in WORKLOADS {
        send_signal(pid_of(&team.sandbox.replicas(workload)[0]), libc::SIGKILL);
        wait_for("the replica to restart", || {
            let replica = team.sandbox.replicas(workload).pop()?;
            (replica["restarts"] == 1 && replica["ready"] == true).then_some(())
        });
    }
    team.check_and_write("crashed");
    team.each("rollback WORKLOAD --yes");
    team.check_and_write("rolled-back");

    // The default schedule starts only after some minutes, so its first backup is requested.
    team.each("backup run WORKLOAD");
    for project in ["shop", "files"] {
        fs::remove_dir_all(team.sandbox.path(&format!("agent/volumes/{project}/dev"))).unwrap();
    }
    team.each("backup restore WORKLOAD --yes");
    team.check_and_write("restored");
}
