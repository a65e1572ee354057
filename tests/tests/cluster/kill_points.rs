//! Repeatedly kills a Raft node just before or after a sync, vote, snapshot, purge or apply, reusing one data
//! directory.
//!
//! After each kill, every write acknowledged since the first start must be present. `OPTIMUS_KILLS=20` sets the number
//! of kills per failpoint.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use optimus_host::failpoint::POINTS;
use optimus_tests::ledger_process::{Writer, read};
use optimus_tests::rng::{TestRng, number_from_env, seed_from_env};

/// Default number of kills per failpoint.
const KILLS: u64 = 2;
/// Extra kills allowed until some write has been acknowledged. On a slow disk, startup alone may trigger the failpoint.
const MORE_KILLS: u64 = 10;

fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_optimus-test-ledger"))
}

#[test]
fn a_kill_at_any_point_loses_no_acknowledged_write() {
    let kills = number_from_env("OPTIMUS_KILLS", KILLS);
    let seed = seed_from_env("OPTIMUS_KILL_SEED");
    println!(
        "{kills} kills at each of {} points; again: OPTIMUS_KILL_SEED={seed} OPTIMUS_KILLS={kills}",
        POINTS.len()
    );
    let mut rng = TestRng(seed);
    for point in POINTS {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut acknowledged = Vec::new();
        let mut n = 0;
        while n < kills || (acknowledged.is_empty() && n < kills + MORE_KILLS) {
            // Votes are rare: a few at startup, then one every few hundred writes. Snapshots and purges happen every 60
            // entries.
            let pass = match point.split('.').next() {
                Some("vote") => 3 + rng.below(3),
                Some("compact") => 1,
                Some("snapshot" | "purge") => 1 + rng.below(8),
                _ => 1 + rng.below(300),
            };
            let mut writer = Writer::start(
                program(),
                dir.path(),
                rng.next_u64(),
                None,
                &format!("{point}=kill@{pass}"),
            );
            let status = writer.wait_exit();
            assert_eq!(
                status.signal(),
                Some(libc::SIGKILL),
                "{point}@{pass}: {status}"
            );
            acknowledged.extend(writer.kill());
            let verdict = read(program(), dir.path())
                .map(|ledger| (ledger.history.len(), ledger.faults_against(&acknowledged)));
            println!(
                "{point}@{pass} kill {n}: {} acknowledged, recovered {:?}",
                acknowledged.len(),
                verdict.as_ref().map(|v| v.0)
            );
            assert!(
                verdict.as_ref().is_ok_and(|(_, faults)| faults.is_empty()),
                "{point}@{pass} of OPTIMUS_KILL_SEED={seed}: {verdict:?}"
            );
            n += 1;
        }
        assert!(
            !acknowledged.is_empty(),
            "{point}: nothing was acknowledged, nothing was proven"
        );
    }
}

#[test]
fn a_failed_flush_ends_the_process_and_loses_nothing() {
    let mut rng = TestRng(seed_from_env("OPTIMUS_KILL_SEED"));
    for point in [
        "log.before_sync",
        "vote.before_sync",
        "purge.before_sync",
        "snapshot.before_sync",
    ] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let pass = 2 + rng.below(3);
        let mut writer = Writer::start(
            program(),
            dir.path(),
            rng.next_u64(),
            None,
            &format!("{point}=error@{pass}"),
        );
        let status = writer.wait_exit();
        assert_eq!(status.code(), Some(1), "{point}@{pass}: {status}");
        let acknowledged = writer.kill();
        let ledger = read(program(), dir.path()).unwrap_or_else(|e| panic!("{point}@{pass}: {e}"));
        assert_eq!(
            ledger.faults_against(&acknowledged),
            Vec::<String>::new(),
            "{point}@{pass}"
        );
    }
}
