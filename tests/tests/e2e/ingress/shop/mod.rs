//! An application on three hosts: web, a worker, PostgreSQL with a standby, Valkey and a volume.
//!
//! Clients keep writing to each store, and record what was acknowledged. Knot and Unbound run on a fourth host.

pub mod visitors;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use optimus_tests::cluster::Cluster;
use optimus_tests::harness::wait_for;

use super::acme::Daemon;
use super::dns_records::partners::{self, RESOLVER_PORT, TSIG_SECRET};
use super::hosts::HOSTS;
use super::support::{CLI_TIMEOUT, IngressCluster, NodeOptions, app};
use crate::databases::INSTALLS;
use crate::databases::engines::debian_postgres;

pub const DOMAIN: &str = "shop.example.test";
/// The TTL of the managed records, in seconds.
pub const TTL: u32 = 3;
/// The workloads whose acknowledged writes are recorded.
pub const PARTS: [&str; 4] = ["db", "worker", "cache", "files"];

pub struct Shop {
    /// The host that has Valkey and the volume, and at first also the primary and the worker.
    pub data_host: usize,
    dir: PathBuf,
    _name_servers: [Daemon; 2],
}

/// An acknowledged write.
pub struct Ack {
    number: String,
    pub at: f64,
}

/// Returns the time in the unit of [`Ack::at`].
pub fn unix_seconds() -> f64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

impl Shop {
    /// Starts the hosts with the programs in `bin`, and deploys the shop. Its name has static records for all hosts.
    pub fn start(bin: &Path) -> (IngressCluster, Shop) {
        let servers = async {
            let mut cluster = Cluster::with_spare_host(HOSTS, bin).await;
            cluster.node_config = Some(format!("[toolchains]\ndirs = ['{INSTALLS}']\n"));
            cluster
        };
        let options = NodeOptions {
            engines: 0,
            dynamic_users: true,
        };
        let fixture = IngressCluster::start_on(servers, HOSTS, options);
        // The databases run as users of their own, which must reach their volumes.
        let root = fixture.cluster.servers[0].data().join("../..");
        fs::set_permissions(root, fs::Permissions::from_mode(0o711)).unwrap();

        let fields = format!("domain = '{DOMAIN}'\nreplicas = 3\nupdate.min_ready = '100ms'");
        let web = app("web", "v1", &fields);
        let version = debian_postgres().1;
        let db = format!(
            "[database.db]\nengine = 'postgres'\nversion = {version}\nstandby = true\nbackup = false\n"
        );
        fixture.deploy("shop", &format!("{web}{db}"));
        let shop = Shop {
            data_host: wait_in_sync(&fixture),
            dir: fixture.path(""),
            _name_servers: partners::start_name_servers(&fixture),
        };
        let url = |name| format!("env.URL = '{{{{ databases.{name}.url }}}}'");
        let volume = "volumes = ['uploads']\nbackup = { schedule = '0 3 * * *', rpo = '48h' }";
        let tables = [
            "[database.cache]\nengine = 'valkey'\nversion = 9\nbackup = false\n".to_owned(),
            shop.client("service.worker", "rows", "worker", &url("db")),
            shop.client("service.files", "files", "files", volume),
            shop.client("daemon.db-client", "rows", "db", &url("db")),
            shop.client("daemon.cache-client", "keys", "cache", &url("cache")),
        ];
        let on_other_nodes = |command| {
            for host in (0..HOSTS).filter(|host| *host != shop.data_host) {
                fixture
                    .cli(&["nodes", command, &format!("host-{host}")])
                    .expect(0);
            }
        };
        on_other_nodes("cordon");
        // In the first file, these tables would stop `web` as a dropped workload.
        let text = format!("project = 'shop'\n{}", tables.concat());
        let file = fixture.write("clients/optimus.toml", &text);
        (fixture.cli(&["deploy", &file, "--env", "prod", CLI_TIMEOUT])).expect(0);
        on_other_nodes("uncordon");
        fixture.wait_served(&format!("http://{DOMAIN}/"), &[]);
        shop.wait_until_whole(&fixture);
        (fixture, shop)
    }

    /// Returns the section of a workload that writes to `store`, and so shows whether `part` works.
    fn client(&self, table: &str, store: &str, part: &str, fields: &str) -> String {
        let script = include_str!("client.py");
        let acks = self.acks_file(part).display().to_string();
        format!(
            "[{table}]\nrun = 'exec /usr/bin/python3 $OPTIMUS_FILES/client.py {store} {acks}'\nuser = 'root'\ndir = '/'\n\
             cpu = '0.01..1'\nupdate.min_ready = '100ms'\nfiles.'client.py'.text = {script:?}\n{fields}\n"
        )
    }

    fn acks_file(&self, part: &str) -> PathBuf {
        self.dir.join(format!("{part}.acks"))
    }

    pub fn acks(&self, part: &str) -> Vec<Ack> {
        let text = fs::read_to_string(self.acks_file(part)).unwrap_or_default();
        let parse = |line: &str| {
            let (number, at) = line.strip_suffix('\n')?.split_once(' ')?;
            Some(Ack {
                number: number.to_owned(),
                at: at.parse().ok()?,
            })
        };
        text.split_inclusive('\n').filter_map(parse).collect()
    }

    /// Returns the longest time between two writes, of which the second came after `since`.
    pub fn longest_pause(&self, part: &str, since: f64) -> f64 {
        let acks = self.acks(part);
        let pairs = acks.windows(2).filter(|pair| pair[1].at > since);
        pairs
            .map(|pair| pair[1].at - pair[0].at)
            .fold(0.0, f64::max)
    }

    pub fn has_written(&self, part: &str, since: f64) -> bool {
        self.acks(part).iter().any(|ack| ack.at > since)
    }

    pub fn wait_for_write(&self, part: &str) {
        let since = unix_seconds();
        wait_for(&format!("a write of {part}"), || {
            self.has_written(part, since).then_some(())
        });
    }

    fn wait_until_whole(&self, fixture: &IngressCluster) {
        for name in ["web", "db-client", "cache-client"] {
            fixture.ready_replicas(&format!("shop/prod/{name}"), HOSTS);
        }
        wait_in_sync(fixture);
        for part in PARTS {
            self.wait_for_write(part);
        }
    }

    /// Waits until every part works, and checks that the stores have what they acknowledged.
    #[track_caller]
    pub fn expect_no_loss(&self, fixture: &IngressCluster) {
        self.wait_until_whole(fixture);
        let rows = [
            "db",
            "shell",
            "shop/prod/db",
            "--",
            "-qAtc",
            "select n from written",
        ];
        let keys = ["db", "shell", "shop/prod/cache", "--", "keys", "*"];
        for part in PARTS {
            let mut acks = self.acks(part);
            let stored = match part {
                "files" => fixture.exec("shop/prod/files", "cd $OPTIMUS_VOLUME_UPLOADS && cat *"),
                "cache" => {
                    // A killed Valkey may lose its last second, so this checks only that it did not start empty.
                    acks.truncate(1);
                    fixture.cli(&keys)
                }
                _ => fixture.cli(&rows),
            };
            let stored = stored.expect(0).stdout;
            let stored: BTreeSet<&str> = stored.lines().collect();
            let lost = acks
                .iter()
                .filter(|ack| !stored.contains(ack.number.as_str()))
                .count();
            println!("{part} lost {lost} of {} checked writes", acks.len());
            assert_eq!(lost, 0, "{part}");
        }
    }
}

/// Lets the cluster manage the shop's name.
pub fn manage_records(fixture: &IngressCluster) {
    for host in 0..HOSTS {
        let label = format!("public-address={}", fixture.address(host));
        fixture
            .cli(&["nodes", "label", &format!("host-{host}"), &label])
            .expect(0);
    }
    let server = fixture.address(partners::host(fixture));
    let secret = fixture.write("secret", TSIG_SECRET);
    let line = format!(
        "domains set --acme-dns rfc2136 --acme-dns-endpoint {server} --acme-dns-user optimus --acme-dns-secret-file {secret} \
         --acme-dns-resolver {server}:{RESOLVER_PORT} --dns-records on --dns-name {DOMAIN} --dns-adopt {DOMAIN} --dns-ttl {TTL}"
    );
    fixture.cli_until_success(&line.split(' ').collect::<Vec<_>>());
    wait_for_records(fixture, RESOLVER_PORT, 0..HOSTS);
    wait_for("the records to be confirmed", || {
        let settings = fixture.cli(&["domains", "settings"]).stdout;
        settings.contains("published").then_some(())
    });
}

/// Waits until the name server at `port` has exactly these hosts for the shop's name.
pub fn wait_for_records(
    fixture: &IngressCluster,
    port: u16,
    hosts: impl IntoIterator<Item = usize>,
) {
    let expected: BTreeSet<String> = hosts
        .into_iter()
        .map(|n| fixture.address(n).to_string())
        .collect();
    wait_for(&format!("{DOMAIN} to resolve to {expected:?}"), || {
        (partners::dig(fixture, port, &format!("{DOMAIN} A")) == expected).then_some(())
    });
}

/// Waits until a failover is safe, and returns the primary's host.
fn wait_in_sync(fixture: &IngressCluster) -> usize {
    wait_for("the standby to be in sync", || {
        let list = fixture.cli_until_success(&["db", "--json"]).json();
        let mut pairs = list["items"]
            .as_array()?
            .iter()
            .map(|db| &db["replication"]);
        let pair = pairs.find(|pair| pair["failover_safe"] == true)?;
        pair["primary"]["node_name"]
            .as_str()?
            .strip_prefix("host-")?
            .parse()
            .ok()
    })
}
