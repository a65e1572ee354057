//! Planned changes of a database with a standby.

use super::*;
use crate::databases::assert_fails;
use crate::ingress::support::CLI_TIMEOUT;

#[test]
fn standby_is_added_updated_drained_and_removed() {
    let site = Site::start(0);
    site.deploy("backup = false").expect(0);
    site.start_writers();
    site.deploy("backup = false\nstandby = true").expect(0);
    site.wait_in_sync();

    // A hot standby would refuse to run with fewer connections than its primary.
    site.deploy("backup = false\nstandby = true\nsettings.max_connections = 30")
        .expect(0);
    assert_eq!(site.sql("show max_connections"), "30");
    let events = site.events();
    assert!(events.contains("switched over"), "{events}");

    let (drained, successor) = site.wait_in_sync();
    site.cli(&["nodes", "drain", &format!("host-{drained}"), CLI_TIMEOUT])
        .expect(0);
    assert_eq!(
        site.wait_in_sync(),
        (successor, HOSTS - drained - successor)
    );

    site.cli(&["db", "switchover", DB]).expect(0);
    assert_ne!(host_of(&site.replication()["primary"]), successor);
    site.deploy("backup = false").expect(0);
    site.wait_for_writes(others(drained));
    assert_eq!(site.sql("select count(*) from pg_replication_slots"), "0");
    site.hosts.ready_replicas(DB, 1);
    site.assert_no_loss();
}

#[test]
fn bad_updates_are_rolled_back() {
    let site = Site::start(0);
    site.deploy("standby = true").expect(0);
    site.start_writers();
    let started = site.sql("select pg_postmaster_start_time()");
    assert_fails(
        &site.deploy("standby = true\nsettings.work_mem = 'plenty'"),
        "work_mem",
    );
    assert_eq!(site.sql("select pg_postmaster_start_time()"), started);
    site.wait_in_sync();
    assert_fails(
        &site.deploy("standby = true\nextensions = ['no_such']"),
        "extension no_such is not installed",
    );
    site.wait_in_sync();
    site.wait_for_writes(0..HOSTS);
    site.assert_no_loss();
}

#[test]
fn containers_switch_over_and_fail_over() {
    let mut site = Site::start(2);
    crate::databases::engines::import_postgres_image(
        &[site.hosts.engine(0), site.hosts.engine(1)],
        &site.hosts.path("image.tar"),
    );
    site.deploy("standby = true\ndriver = 'container'")
        .expect(0);
    site.start_writers();
    let (first, second) = site.wait_in_sync();
    site.cli(&["db", "switchover", DB]).expect(0);
    assert_eq!(site.wait_in_sync(), (second, first));
    site.inject(Fault::Isolate, second);
    site.wait_for_writes(others(second));
    site.hosts.heal();
    assert_eq!(site.wait_in_sync(), (first, second));
    site.wait_for_writes(0..HOSTS);
    site.assert_no_loss();
}
