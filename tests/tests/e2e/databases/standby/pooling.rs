//! The PgBouncer example.

use optimus_tests::rng::number_from_env;

use super::*;

#[test]
fn clients_share_a_pool_across_a_failover_and_a_rotation() {
    let count = number_from_env("OPTIMUS_POOLED_CLIENTS", 1000) as usize;
    let mut site = Site::start(0);
    let example = repo_root().join("examples/pgbouncer");
    let read = |name: &str| fs::read_to_string(example.join(name)).unwrap();
    let on_third_host = "constraints = ['node.name = host-2']";
    let database = format!(
        "version = {}\nstandby = true\nbackup = false\nconstraints = ['node.name != host-2']",
        site.version
    );
    let start = format!(
        "run = 'sh $OPTIMUS_FILES/start'\nfiles.start.text = {:?}\n{on_third_host}",
        read("start")
    );
    let acks = site.hosts.path("acks-host-2");
    let clients = format!(
        "run = 'ulimit -n 4096; ACKS={} exec /usr/bin/python3 $OPTIMUS_FILES/clients.py {count}'\nuser = 'root'\ncpu = '0.1..1'\n\
         memory = '128M..512M'\nfiles.'clients.py'.text = {:?}\n{on_third_host}",
        acks.display(),
        include_str!("pooled_clients.py")
    );
    let file = read("optimus.toml")
        .replace("version = 17", &database)
        .replace("run = \"sh start\"", &start)
        .replace("run = \"sleep 86400\"", &clients);
    site.hosts.deploy("shop", &file);
    let (primary, _) = site.wait_in_sync();
    let wait_for_every_client = |site: &Site| {
        let before = site.acks(2).len();
        wait_for("a commit of every client", || {
            let acks = site.acks(2);
            let clients = acks[before..]
                .lines()
                .filter_map(|line| line.split_once(' '));
            let clients: BTreeSet<&str> = clients.map(|(_, client)| client).collect();
            (clients.len() >= count).then_some(())
        });
    };
    wait_for_every_client(&site);

    site.via = 2;
    site.hosts.inject(Fault::PowerOff(primary));
    site.wait_for_primary_on(1 - primary);
    wait_for_every_client(&site);
    site.cli(&["db", "rotate-password", DB]).expect(0);
    wait_for_every_client(&site);

    let used = site.sql("select count(*) from pg_stat_activity where usename = 'app'");
    assert!(used.parse::<u32>().unwrap() <= 45, "{used} connections");
    site.sql("create view written as select n from visits");
    site.assert_no_loss();
}
