//! A seeded journey in which the database's node is lost again and again.

use optimus_common::Timestamp;
use optimus_tests::rng::{TestRng, number_from_env};

use super::cluster::{Cluster, archived_until, now};

#[derive(Debug, Clone, Copy)]
enum Action {
    BackUp,
    RestartServer,
    Move,
    LoseHostAndMove,
    /// The move restores the database and then fails, and the node returns.
    LoseHostAndFailToMove,
    /// Restores to the time of the previous row.
    UndoRow,
}

const ACTIONS: [Action; 6] = [
    Action::BackUp,
    Action::RestartServer,
    Action::Move,
    Action::LoseHostAndMove,
    Action::LoseHostAndFailToMove,
    Action::UndoRow,
];

/// Performs an action. `rows` has the time at which each of the current rows was archived.
fn perform(cluster: &mut Cluster, action: Action, rows: &mut Vec<Timestamp>) {
    let started_at = now();
    let other = if cluster.host == "old" { "new" } else { "old" };
    let move_volume = format!("volume move shop/prod/data --to {other} --yes");
    match action {
        Action::BackUp => return cluster.back_up(),
        Action::RestartServer => return cluster.restart_server(3),
        Action::LoseHostAndFailToMove => {
            let lost = cluster.lose_host();
            cluster.fail_move_after_first_restore(other);
            return cluster.bring_back(lost);
        }
        Action::Move => {
            cluster.run(&move_volume).expect(0);
            cluster.host = other;
        }
        Action::LoseHostAndMove => {
            let lost = cluster.lose_host();
            cluster
                .run(&format!("{move_volume} --from-backup"))
                .expect(0);
            cluster.host = other;
            cluster.bring_back(lost);
        }
        Action::UndoRow => {
            rows.pop();
            let at = rows.last().unwrap();
            cluster.run("stop files").expect(0);
            cluster
                .run(&format!("backup restore db --at {at} --yes"))
                .expect(0);
            cluster.run("restart files").expect(0);
        }
    }
    cluster.wait_for_archiving(started_at);
    cluster.back_up();
}

#[test]
fn journey_across_lost_nodes_keeps_every_archived_row() {
    let seed = number_from_env("JOURNEY_FIRST_SEED", 1);
    let mut rng = TestRng(seed);
    let mut cluster = Cluster::with_files();
    let mut rows = vec![archived_until(&cluster.archive_row()[0])];
    let mut remaining = vec![];
    for step in 0..number_from_env("JOURNEY_REAL_STEPS", ACTIONS.len() as u64) {
        if remaining.is_empty() {
            remaining = ACTIONS.to_vec();
        }
        let action = remaining.swap_remove(rng.below(remaining.len() as u64) as usize);
        println!("seed {seed}, step {step}: {action:?}");
        rows.push(archived_until(&cluster.archive_row()[0]));
        perform(&mut cluster, action, &mut rows);
        let stored = cluster.sql(cluster.host, "select count(*) from notes");
        assert_eq!(stored, rows.len().to_string());
    }
}
