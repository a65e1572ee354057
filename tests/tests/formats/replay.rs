//! Replays the logs that each release wrote, and compares the results with the states that the release reached.
//! `tests/compat/record-logs` records them from the release's own scenarios.

use std::fs::File;
use std::io::Read;

use optimus_common::codec;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_core::state::{ApplyResult, BackupTask, Proposal, State};
use optimus_tests::harness::repo_root;

/// The entries of a log, each with its index and whether it was refused, and the state after the last one.
type Recording = (Vec<(u64, Proposal, bool)>, State);

fn replay(release: &str) {
    let path = repo_root().join(format!("tests/compat/logs/{release}.tar.zst"));
    let mut archive = tar::Archive::new(zstd::Decoder::new(File::open(path).unwrap()).unwrap());
    let mut diverged = vec![];
    let mut refusals = 0;
    let mut has_rollback = false;
    let mut has_restore = false;
    for file in archive.entries().unwrap() {
        let mut file = file.unwrap();
        if file.header().entry_type().is_dir() {
            continue;
        }
        let name = file.path().unwrap().display().to_string();
        let mut bytes = vec![];
        file.read_to_end(&mut bytes).unwrap();
        let (entries, recorded): Recording = codec::from_msgpack(&bytes).unwrap();
        let mut state = State::default();
        for (index, proposal, was_refused) in entries {
            let result = state.apply(index, proposal);
            if matches!(result, ApplyResult::Refused(_)) != was_refused {
                diverged.push(format!("{name}, entry {index}: {result:?}"));
            }
            refusals += usize::from(was_refused);
        }
        if state.without_messages().digest() != recorded.without_messages().digest() {
            diverged.push(format!("{name}: {}", first_difference(&recorded, &state)));
        }
        has_rollback |=
            (state.deployments.values()).any(|row| row.phase == DeploymentPhase::RolledBack);
        let mut runs = state.backups.values().flat_map(|row| &row.runs);
        has_restore |= runs.any(|run| matches!(run.task, BackupTask::Restore { .. }));
    }
    assert!(diverged.is_empty(), "{}", diverged.join("\n"));
    assert!(refusals > 0 && has_rollback);
    assert_eq!(
        has_restore,
        release != "0.1.0",
        "only the first release has no scenario with a restore"
    );
}

fn first_difference(recorded: &State, replayed: &State) -> String {
    let [recorded, replayed] = [recorded, replayed].map(|state| {
        let decoded: State =
            codec::from_msgpack(&codec::to_msgpack(&state.without_messages())).unwrap();
        format!("{decoded:#?}")
    });
    let mut pairs = recorded.lines().zip(replayed.lines());
    let (before, now) = pairs
        .find(|(before, now)| before != now)
        .unwrap_or_default();
    format!("`{}` became `{}`", before.trim(), now.trim())
}

#[test]
fn logs_of_0_1_replay_to_the_recorded_states() {
    replay("0.1.0");
}

#[test]
fn logs_of_0_2_replay_to_the_recorded_states() {
    replay("0.2.0");
}

#[test]
fn logs_of_0_3_replay_to_the_recorded_states() {
    replay("0.3.0");
}

#[test]
fn logs_of_0_4_replay_to_the_recorded_states() {
    replay("0.4.0");
}

#[test]
fn logs_of_0_5_replay_to_the_recorded_states() {
    replay("0.5.0");
}
