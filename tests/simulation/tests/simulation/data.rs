//! The simulation of data: random scripts, planted bugs, and the sequences that once lost data.

use std::collections::BTreeSet;
use std::process::Command;

use optimus_common::spec::ContinuousDatabase;
use optimus_simulation::data::Action::{
    Backup, BrokenCheck, Check, CutOff, Drill, LoseNode, LoseWal, Move, NextDay, Reconnect,
    Restore, Write,
};
use optimus_simulation::data::Destination::{Bucket, Primary};
use optimus_simulation::data::{self, Action, Goal, Outcome, Script, Setup};

use super::{SIMULATE, seed_count};

/// A script is cheap, so this many times as many seeds run as in the simulation of the control plane.
const SEED_FACTOR: u64 = 50;
const POSTGRES: Setup = Setup {
    wal: Some(ContinuousDatabase::Postgres),
    is_remote: true,
    has_failover: false,
};

fn assert_passes(script: Script) -> Outcome {
    let mut outcome = data::run(&script);
    match outcome.violation.take() {
        Some(violation) => panic!("{}", data::explain(script, violation)),
        None => outcome,
    }
}

/// Checks the invariants during a script, and the node and the surviving writes after it.
#[track_caller]
fn assert_ends(setup: Setup, actions: &[Action], node: &str, writes: &[u32]) -> Outcome {
    let actions = actions.to_vec();
    let outcome = assert_passes(Script { setup, actions });
    assert_eq!(
        (outcome.node.as_str(), outcome.writes.as_slice()),
        (node, writes)
    );
    outcome
}

#[test]
fn seeds_keep_the_planners_invariants() {
    let scripts = (1..=seed_count() * SEED_FACTOR).map(|seed| Script::generate(seed, data::STEPS));
    let reached: BTreeSet<&str> = scripts
        .flat_map(|script| assert_passes(script).reached)
        .collect();
    assert_eq!(
        Vec::from_iter(reached),
        [
            "adoption",
            "failover",
            "known gap",
            "move from a backup",
            "move from a node",
            "move refused for a gap",
            "removal",
            "retention",
            "undone restore"
        ]
    );
}

#[test]
fn simulation_finds_each_planted_bug() {
    for (bug, invariant, first_seed) in data::BUGS {
        let seeds = format!("{first_seed}..{}", first_seed + 500);
        let args = ["data", "--seeds", &seeds, "--until-found", "--planted", bug];
        let output = Command::new(SIMULATE).args(args).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            text.contains(&format!(": {invariant:?}: ")),
            "{bug}: {text}"
        );
    }
}

#[test]
fn move_returns_the_backup_that_was_restored_last() {
    let setup = Setup {
        wal: None,
        ..POSTGRES
    };
    let actions = [
        Write,
        Backup,
        Write,
        Backup,
        Restore(Goal::Backup(1)),
        Restore(Goal::Backup(0)),
        LoseNode(1),
    ];
    assert_ends(setup, &actions, "host-2", &[1, 2]);
}

#[test]
fn move_from_a_running_node_does_not_abandon_a_backup_taken_meanwhile() {
    let setup = Setup {
        wal: None,
        is_remote: false,
        has_failover: true,
    };
    // The drill waits for the lost node, and holds up the backup until it yields to the move's restore.
    let actions = [LoseNode(1), Drill(Primary), Backup, Move(1)];
    assert_ends(setup, &actions, "host-3", &[]);
}

#[test]
fn check_that_cannot_finish_leaves_a_known_gap_open() {
    let setup = Setup {
        is_remote: false,
        ..POSTGRES
    };
    let actions = [Write, LoseWal(Bucket), Check(Bucket), BrokenCheck(Bucket)];
    assert!(
        assert_ends(setup, &actions, "host-1", &[1])
            .reached
            .contains("known gap")
    );
}

#[test]
fn move_announces_a_gap_in_every_destination_before_it_loses_data() {
    let actions = [
        Write,
        Write,
        LoseWal(Primary),
        LoseWal(Bucket),
        Write,
        LoseNode(1),
        Move(1),
        Move(1),
    ];
    assert_ends(POSTGRES, &actions[..7], "host-1", &[1, 2, 3]);
    assert_ends(POSTGRES, &actions, "host-2", &[1]);
}

#[test]
fn failover_at_a_gap_continues_with_the_intact_copy() {
    let setup = Setup {
        has_failover: true,
        ..POSTGRES
    };
    let mut actions = vec![Write, LoseWal(Primary)];
    // The gap must be older than the RPO. Each action takes two minutes.
    actions.extend([Write; 8]);
    actions.extend([CutOff(0), NextDay, NextDay]);
    let outcome = assert_ends(setup, &actions, "host-2", &Vec::from_iter(1..=9));
    assert!(outcome.reached.contains("move refused for a gap"));
}

#[test]
fn gap_after_a_move_does_not_lead_to_a_backup_from_before_it() {
    let actions = [
        Write,
        LoseNode(1),
        Backup,
        Reconnect,
        Write,
        LoseWal(Primary),
        Write,
        LoseNode(2),
        Move(2),
    ];
    assert_ends(POSTGRES, &actions[..8], "host-2", &[1, 2, 3]);
    assert_ends(POSTGRES, &actions, "host-1", &[1, 2, 3]);
}

#[test]
fn gap_that_a_move_found_is_followed_by_a_backup_when_the_node_returns() {
    let actions = [
        Write,
        LoseWal(Primary),
        LoseWal(Bucket),
        Write,
        LoseNode(1),
        Reconnect,
        Write,
        LoseNode(1),
    ];
    assert_ends(POSTGRES, &actions, "host-2", &[1, 2, 3]);
}
