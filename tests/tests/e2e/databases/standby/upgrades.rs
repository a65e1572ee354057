//! A major upgrade of a database with a standby, and the logical slots that the new version can keep.

use super::*;
use crate::databases::assert_fails;

#[test]
fn upgrade_rebuilds_the_standby_which_then_keeps_failover_slots() {
    let mut site = Site::start_with_newer_version();
    let fields =
        "standby = true\nsettings.wal_level = 'logical'\nconstraints = ['node.name != host-2']";
    site.deploy(fields).expect(0);
    site.start_writers();
    let (first, second) = site.wait_in_sync();
    let wait_for_slots = |site: &Site, are_unsynced: bool| {
        wait_for("the report on the logical slots", || {
            // The standby keeps a slot only once its consumer has passed the standby's oldest data.
            site.sql("select pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) from pg_replication_slots where database is not null");
            ((site.replication()["has_unsynced_slots"] == true) == are_unsynced).then_some(())
        });
    };
    site.sql("select pg_create_logical_replication_slot('old', 'pgoutput')");
    wait_for_slots(&site, true);
    let upgrade = ["db", "upgrade", DB, "--to=17", "--no-rehearsal", "--yes"];
    assert_fails(&site.cli(&upgrade), "drop the logical replication slot");
    site.sql("select pg_drop_replication_slot('old')");

    site.cli(&upgrade).expect(0);
    assert_eq!(site.wait_in_sync(), (first, second));
    site.wait_for_writes(0..HOSTS);
    site.sql("select pg_create_logical_replication_slot('local', 'pgoutput')");
    site.sql("select pg_create_logical_replication_slot('feed', 'pgoutput', failover => true)");
    wait_for_slots(&site, true);
    site.sql("select pg_drop_replication_slot('local')");
    wait_for_slots(&site, false);

    site.inject(Fault::PowerOff, first);
    site.wait_for_writes(others(first));
    assert!(site.sql("show server_version").starts_with("17."));
    let slots = "select slot_name, invalidation_reason from pg_replication_slots where database is not null";
    assert_eq!(site.sql(slots), "feed|");
    site.assert_no_loss();
    let revert = site.cli(&["db", "upgrade", DB, "--revert", "--yes"]);
    assert_fails(&revert, &format!("the old data is on node host-{first}"));
}
