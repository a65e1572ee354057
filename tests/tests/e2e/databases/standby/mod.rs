//! PostgreSQL with a standby, on three hosts in network namespaces.

mod changes;
mod failover;
mod faults;
mod pooling;
mod random_restores;
mod restores;
mod surfaces;
mod upgrades;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use optimus_tests::harness::*;
use serde_json::Value;

use crate::ingress::hosts::{Fault, HOSTS, ThreeHosts};
use crate::ingress::support::NodeOptions;

const DB: &str = "shop/prod/db";

struct Site {
    hosts: ThreeHosts,
    /// The server that commands go to.
    via: usize,
    /// The major version of PostgreSQL.
    version: String,
}

impl Site {
    /// Starts the hosts, without a database.
    fn start(engines: usize) -> Self {
        let hosts = ThreeHosts::start(NodeOptions {
            engines,
            dynamic_users: true,
        });
        // The database runs as its own user, which must reach its volume.
        let root = hosts.cluster.agents[0].data().join("../..");
        fs::set_permissions(root, fs::Permissions::from_mode(0o711)).unwrap();
        Site {
            hosts,
            via: 0,
            version: super::engines::debian_postgres().1,
        }
    }

    /// Starts the hosts with PostgreSQL 17 beside Debian's.
    fn start_with_newer_version() -> Self {
        let mut site = Site::start(0);
        let config = format!("[toolchains]\ndirs = [\"{}\"]\n", super::INSTALLS);
        for host in 0..HOSTS {
            site.hosts.inject(Fault::KillAgent(host));
            let path = site.hosts.cluster.agents[host].data().join("node.toml");
            let existing = fs::read_to_string(&path).unwrap_or_default();
            fs::write(path, format!("{existing}\n{config}")).unwrap();
        }
        site.hosts.heal();
        site
    }

    /// Deploys the database with these further fields.
    fn deploy(&self, fields: &str) -> CliOutput {
        self.hosts.try_deploy(
            "shop",
            &format!(
                "[database.db]\nengine = 'postgres'\nversion = {}\n{fields}\n",
                self.version
            ),
        )
    }

    /// Starts a client on each host, which writes numbered rows by service name.
    fn start_writers(&self) {
        let script = include_str!("writer.py");
        let acks = self.hosts.path("acks-host");
        let run = format!(
            "ACKS={}-${{OPTIMUS_NODE#host-}} exec /usr/bin/python3 $OPTIMUS_FILES/writer.py",
            acks.display()
        );
        let daemon = format!(
            "[daemon.writer]\nrun = {run:?}\nuser = 'root'\ndir = '/'\ncpu = '0.1..1'\nstop.grace = '1s'\n\
             env.URL = '{{{{ databases.db.url }}}}'\nfiles.'writer.py'.text = {script:?}\n"
        );
        self.hosts.deploy("shop", &daemon);
        self.wait_for_writes(0..HOSTS);
    }

    fn cli(&self, args: &[&str]) -> CliOutput {
        self.hosts.cluster.cli(self.via, args)
    }

    /// Runs a query on the primary, as its superuser.
    fn try_sql(&self, query: &str) -> CliOutput {
        self.cli(&["db", "shell", DB, "--admin", "--", "-qAtc", query])
    }

    /// Repeats a query until it succeeds.
    fn sql(&self, query: &str) -> String {
        let output = wait_for(query, || {
            Some(self.try_sql(query)).filter(|output| output.code == 0)
        });
        output.stdout.trim().to_owned()
    }

    fn replication(&self) -> Value {
        let output = wait_for("the list of databases", || {
            Some(self.cli(&["db", "--json"])).filter(|output| output.code == 0)
        });
        output.json()["items"][0]["replication"].clone()
    }

    /// Waits until a failover is safe, and returns the hosts of the primary and the standby.
    fn wait_in_sync(&self) -> (usize, usize) {
        let roles = wait_for("the standby to be in sync", || {
            Some(self.replication()).filter(|roles| roles["failover_safe"] == true)
        });
        (host_of(&roles["primary"]), host_of(&roles["standby"]))
    }

    fn wait_for_primary_on(&self, host: usize) {
        wait_for(&format!("a primary on host-{host}"), || {
            (host_of(&self.replication()["primary"]) == host).then_some(())
        });
    }

    /// Starts a fault of `host`, and sends further commands to another one.
    fn inject(&mut self, fault: fn(usize) -> Fault, host: usize) {
        self.via = (host + 1) % HOSTS;
        self.hosts.inject(fault(host));
    }

    fn volume(&self, host: usize) -> PathBuf {
        self.hosts.cluster.agents[host]
            .data()
            .join("volumes/shop/prod/db-data")
    }

    /// Returns the processes of a host's server, which all work in its data directory.
    fn server_pids(&self, host: usize) -> Vec<i32> {
        let data = self.volume(host).join("data");
        let processes = fs::read_dir("/proc").unwrap().flatten();
        processes
            .filter(|entry| fs::read_link(entry.path().join("cwd")).is_ok_and(|dir| dir == data))
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect()
    }

    fn acks(&self, host: usize) -> String {
        fs::read_to_string(self.hosts.path(&format!("acks-host-{host}"))).unwrap_or_default()
    }

    /// Waits until the writers on these hosts have committed several further rows.
    fn wait_for_writes(&self, hosts: impl IntoIterator<Item = usize>) {
        for host in hosts {
            let before = self.acks(host).len();
            wait_for(&format!("writes from host-{host}"), || {
                (self.acks(host)[before..].lines().count() >= 5).then_some(())
            });
        }
    }

    /// Checks that every acknowledged row is present, and returns their number.
    #[track_caller]
    fn assert_no_loss(&self) -> usize {
        let acks: Vec<String> = (0..HOSTS).map(|host| self.acks(host)).collect();
        let acknowledged: BTreeSet<&str> = acks
            .iter()
            .flat_map(|text| text.lines())
            .filter_map(|line| Some(line.split_once(' ')?.0))
            .collect();
        let rows = self.sql("select n from written");
        let present: BTreeSet<&str> = rows.lines().collect();
        let lost: Vec<_> = acknowledged.difference(&present).collect();
        assert!(
            !acknowledged.is_empty() && lost.is_empty(),
            "lost {} of {} rows, such as {:?}",
            lost.len(),
            acknowledged.len(),
            lost.first()
        );
        acknowledged.len()
    }

    fn events(&self) -> String {
        self.cli(&["events", "--since", "0"]).expect(0).stdout
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for args in [
                &["db", "--json"][..],
                &["logs", DB, "--tail", "60"],
                &["events"],
            ] {
                eprintln!("---- optimus {args:?}\n{}", self.cli(args).all());
            }
        }
    }
}

fn host_of(instance: &Value) -> usize {
    let name = instance["node_name"].as_str().unwrap();
    name.strip_prefix("host-").unwrap().parse().unwrap()
}

fn others(host: usize) -> impl Iterator<Item = usize> {
    (0..HOSTS).filter(move |other| *other != host)
}
