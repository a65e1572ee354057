//! A seeded journey in which the database's node is lost again and again.

use optimus_common::Timestamp;
use optimus_tests::rng::{TestRng, number_from_env};

use super::cluster::{Cluster, archived_until, now};

#[derive(Debug, Clone, Copy)]
enum Action {
    BackUp,
    RestartServer,
    RestartAgent,
    /// A one-off command adds a row while the database is stopped.
    WriteWhileStopped,
    Move,
    /// Adopts the files that the last move left behind, or else moves.
    MoveBack,
    LoseHostAndMove,
    /// The move restores the database and then fails, and the node returns.
    LoseHostAndFailToMove,
    /// Restores to the time of the previous row.
    UndoRow,
}

const ACTIONS: [Action; 9] = [
    Action::WriteWhileStopped,
    Action::BackUp,
    Action::RestartAgent,
    Action::RestartServer,
    Action::Move,
    Action::MoveBack,
    Action::LoseHostAndMove,
    Action::LoseHostAndFailToMove,
    Action::UndoRow,
];

/// The times at which the rows were archived.
#[derive(Default)]
struct Rows {
    current: Vec<Timestamp>,
    /// The rows in the files that the last move left on the other node, if they are still there.
    left_behind: Option<Vec<Timestamp>>,
}

fn perform(cluster: &mut Cluster, action: Action, rows: &mut Rows) {
    let other = if cluster.host == "old" { "new" } else { "old" };
    match action {
        Action::BackUp => cluster.back_up(),
        Action::RestartServer => cluster.restart_server(3),
        Action::WriteWhileStopped => {
            cluster.run("stop db").expect(0);
            cluster.insert_row_by_command();
            rows.current.push(now());
            cluster.run("restart db").expect(0);
        }
        Action::RestartAgent => cluster.restart_agent(),
        Action::Move | Action::MoveBack => {
            let adopted = rows.left_behind.replace(rows.current.clone());
            match adopted.filter(|_| matches!(action, Action::MoveBack)) {
                Some(adopted) => {
                    cluster.move_to(other, "--adopt");
                    rows.current = adopted;
                }
                None => cluster.move_to(other, ""),
            }
        }
        Action::LoseHostAndMove => {
            let started_at = now();
            let lost = cluster.lose_host();
            let command = format!("volume move shop/prod/data --to {other} --from-backup --yes");
            cluster.run(&command).expect(0);
            cluster.host = other;
            rows.left_behind = Some(rows.current.clone());
            cluster.bring_back(lost);
            cluster.back_up_after_start(started_at);
        }
        Action::LoseHostAndFailToMove => {
            let lost = cluster.lose_host();
            cluster.fail_move_after_first_restore(other);
            rows.left_behind = None;
            cluster.bring_back(lost);
        }
        Action::UndoRow => {
            let started_at = now();
            rows.current.pop();
            let at = rows.current.last().unwrap();
            cluster.run("stop files").expect(0);
            cluster
                .run(&format!("backup restore db --at {at} --yes"))
                .expect(0);
            cluster.run("restart files").expect(0);
            cluster.back_up_after_start(started_at);
        }
    }
}

#[test]
fn journey_across_lost_nodes_keeps_every_archived_row() {
    let seed = number_from_env("JOURNEY_FIRST_SEED", 1);
    let mut rng = TestRng(seed);
    let mut cluster = Cluster::with_files();
    let mut rows = Rows::default();
    rows.current.push(archived_until(&cluster.archive_row()[0]));
    let mut remaining = vec![];
    for step in 0..number_from_env("JOURNEY_REAL_STEPS", ACTIONS.len() as u64) {
        if remaining.is_empty() {
            remaining = ACTIONS.to_vec();
        }
        let action = remaining.swap_remove(rng.below(remaining.len() as u64) as usize);
        println!("seed {seed}, step {step}: {action:?}");
        rows.current.push(archived_until(&cluster.archive_row()[0]));
        perform(&mut cluster, action, &mut rows);
        cluster.wait_until_open();
        let stored = cluster.sql(cluster.host, "select count(*) from notes");
        assert_eq!(stored, rows.current.len().to_string());
    }
}
