//! Simulates power loss while a server writes. No acknowledged write may be lost, and the store must reopen.
//!
//! A Raft node writes to its own file system on a loop image. It freezes at a seeded moment: after a number of
//! acknowledgements, or at a failpoint in a sync, vote, snapshot or purge. The disk is then copied, mounted (which
//! replays the journal) and opened. `OPTIMUS_POWER_CUTS=100` sets the number of cuts, and `OPTIMUS_POWER_SEED`
//! reproduces a run. The tests need root and loop devices.

use std::path::Path;
use std::time::Duration;

use optimus_agent::metrics::Metric;
use optimus_agent::metrics::chunk::Row;
use optimus_agent::metrics::history::{History, HistoryConfig, Query, Subject};
use optimus_common::{Bytes, Span, Timestamp};
use optimus_tests::ledger_process::{Writer, read};
use optimus_tests::loop_image::{LoopImage, remove_stale};
use optimus_tests::rng::{TestRng, number_from_env, seed_from_env};

/// Default number of power cuts.
const CUTS: u64 = 10;

/// The moment of a power cut.
#[derive(Debug)]
enum CutTrigger {
    /// After this many acknowledgements, plus a delay.
    Acknowledged(usize, Duration),
    /// At the nth hit of a failpoint.
    Point(&'static str, u64),
}

/// Every sixth cut hits a random moment. Each of the others targets one kind of operation.
fn plan(n: u64, rng: &mut TestRng) -> CutTrigger {
    match n % 6 {
        0 => CutTrigger::Acknowledged(
            1 + rng.below(2500) as usize,
            Duration::from_micros(rng.below(5000)),
        ),
        1 => CutTrigger::Point(
            rng.pick(&["log.before_sync", "log.after_sync"]),
            20 + rng.below(500),
        ),
        2 => CutTrigger::Point(
            rng.pick(&["vote.before_sync", "vote.after_sync"]),
            2 + rng.below(4),
        ),
        3 => {
            let points = [
                "snapshot.before_sync",
                "snapshot.before_rename",
                "snapshot.after_rename",
                "snapshot.durable",
            ];
            CutTrigger::Point(rng.pick(&points), 1 + rng.below(10))
        }
        4 => CutTrigger::Point(
            rng.pick(&[
                "compact.before_rename",
                "compact.after_rename",
                "compact.durable",
            ]),
            1,
        ),
        _ => CutTrigger::Point(
            rng.pick(&["purge.before_sync", "purge.after_sync"]),
            1 + rng.below(15),
        ),
    }
}

/// Runs one power cut. Returns the number of acknowledged writes, and either the number of recovered writes or the
/// faults.
fn cut(seed: u64, when: &CutTrigger, syncs: Option<u64>) -> (usize, Result<usize, Vec<String>>) {
    let program = Path::new(env!("CARGO_BIN_EXE_optimus-test-ledger"));
    let image = LoopImage::new().expect("a loop image");
    let failpoints = match when {
        CutTrigger::Acknowledged(..) => String::new(),
        CutTrigger::Point(point, pass) => format!("{point}=stop@{pass}"),
    };
    let mut writer = Writer::start(
        program,
        &image.path().join("raft"),
        seed,
        syncs,
        &failpoints,
    );
    match when {
        CutTrigger::Acknowledged(n, moment) => {
            writer.wait_acknowledged(*n);
            std::thread::sleep(*moment);
            writer.stop();
        }
        CutTrigger::Point(..) => writer.wait_stopped(),
    }
    let after = image.power_cut().expect("a copy of the disk");
    let acknowledged = writer.kill();
    let verdict = match read(program, &after.path().join("raft")) {
        Err(reason) => Err(vec![reason]),
        Ok(ledger) => match ledger.faults_against(&acknowledged) {
            faults if faults.is_empty() => Ok(ledger.history.len()),
            faults => Err(faults),
        },
    };
    (acknowledged.len(), verdict)
}

#[test]
fn power_loss_loses_no_acknowledged_write() {
    remove_stale();
    let cuts = number_from_env("OPTIMUS_POWER_CUTS", CUTS);
    let seed = seed_from_env("OPTIMUS_POWER_SEED");
    println!("{cuts} power cuts; again: OPTIMUS_POWER_SEED={seed} OPTIMUS_POWER_CUTS={cuts}");
    let mut rng = TestRng(seed);
    let mut total = 0;
    for n in 0..cuts {
        let when = plan(n, &mut rng);
        let (acknowledged, verdict) = cut(rng.next_u64(), &when, None);
        println!("cut {n}: {when:?}, {acknowledged} acknowledged, recovered {verdict:?}");
        assert!(
            verdict.is_ok(),
            "cut {n} of OPTIMUS_POWER_SEED={seed}, {when:?}: {verdict:?}"
        );
        total += acknowledged;
    }
    assert!(
        total > 50 * cuts as usize,
        "only {total} writes were acknowledged in {cuts} cuts: nothing was proven"
    );
}

/// Proves that the test above can fail.
#[test]
fn disk_that_ignores_syncs_loses_writes() {
    remove_stale();
    let lost = (0..3u64)
        .filter(|n| {
            let when = CutTrigger::Acknowledged(600 + 100 * *n as usize, Duration::ZERO);
            let (acknowledged, verdict) = cut(*n, &when, Some(60));
            println!("lying disk {n}: {acknowledged} acknowledged, {verdict:?}");
            verdict.is_err()
        })
        .count();
    assert!(
        lost > 0,
        "three power cuts on a disk that does not sync lost nothing, so the harness cannot detect loss"
    );
}

/// An agent's metrics history may lose data, but must never block the agent. After any power cut it opens, accepts new
/// samples and returns no wrong values.
#[test]
fn metrics_history_reopens_after_power_loss_without_wrong_values() {
    remove_stale();
    let seed = seed_from_env("OPTIMUS_POWER_SEED");
    println!("again: OPTIMUS_POWER_SEED={seed}");
    let mut rng = TestRng(seed);
    let image = LoopImage::new().expect("a loop image");
    let open_history = |image: &LoopImage, now| {
        let config = HistoryConfig {
            dir: image.path().join("metrics"),
            keep: Span::secs(4 * 3600),
            bytes_max: Bytes::mib(64),
        };
        History::open(config, now).expect("the history must open")
    };
    let at = |second: u64| Timestamp(1_800_000_000_000) + Span::secs(second);
    // The values are small enough to be stored exactly.
    let row = |second: u64| {
        let mut row = Row::empty(at(second));
        row.set(Metric::Cpu, second % 200);
        row
    };
    let mut history = open_history(&image, at(0));
    let mut now = 0;
    let mut found = 0;
    for cut in 0..6 {
        for _ in 0..200 + rng.below(800) {
            history.append(Subject::Host, row(now));
            now += 1;
            if now % 60 == 0 {
                history.save(at(now));
            }
        }
        let after = image.power_cut().expect("a copy of the disk");
        let mut history = open_history(&after, at(now));
        history.append(Subject::Host, row(now));
        let from = now.saturating_sub(1800);
        let query = Query {
            subject: Subject::Host,
            metrics: vec![Metric::Cpu],
            from: at(from),
            to: at(now + 1),
            step: Span::secs(1),
        };
        let points = history
            .query(&query)
            .expect("few enough points")
            .swap_remove(0);
        let wrong = points
            .iter()
            .zip(from..)
            .find(|(point, second)| point.is_some_and(|point| point.mean != second % 200));
        assert!(
            wrong.is_none() && points.last().is_some_and(Option::is_some),
            "cut {cut}, seed {seed}: {wrong:?}"
        );
        let recovered = points.iter().flatten().count() - 1;
        println!(
            "cut {cut}: {recovered} of the last {} seconds are known",
            points.len() - 1
        );
        found += recovered;
    }
    assert!(
        found > 0,
        "no saved sample was recovered, so the test proves nothing"
    );
}
