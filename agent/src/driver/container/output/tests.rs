//! Tests that container output is stored exactly once, wherever the agent dies.
#![allow(clippy::unwrap_used)]

use std::io::Write;

use super::*;

const SIZE: Bytes = Bytes(64 << 10);

fn log_message(stderr: bool, ns: u64, text: &str) -> LogOutput {
    let at = jiff::Timestamp::from_nanosecond(i128::from(ns)).unwrap();
    let message = format!("{at:.9} {text}").into_bytes().into();
    if stderr {
        LogOutput::StdErr { message }
    } else {
        LogOutput::StdOut { message }
    }
}

fn lines(dir: &Path) -> Vec<String> {
    let mut found = vec![];
    for (_, path) in segments::list_run_dir(dir).unwrap() {
        found.extend(fs::read_to_string(path).unwrap().lines().map(str::to_owned));
    }
    found
}

fn push_all(store: &mut OutputStore, messages: &[LogOutput]) {
    store.resume();
    for message in messages {
        store.push(message);
    }
    store.flush().unwrap();
}

#[test]
fn lines_keep_the_engines_time_and_stream() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = OutputStore::open(dir.path(), SIZE).unwrap();
    assert_eq!(store.resume(), 0);
    store.push(&log_message(
        false,
        1_700_000_000_123_456_789,
        "hello world\n",
    ));
    store.push(&log_message(true, 1_700_000_000_124_000_000, "\n"));
    store.flush().unwrap();
    assert_eq!(
        lines(dir.path()),
        ["1700000000123 O hello world", "1700000000124 E "]
    );
    assert_eq!(
        store.resume(),
        1_699_999_990,
        "the request must start earlier, to cover skew between the streams"
    );
}

#[test]
fn resent_lines_are_stored_once() {
    // Both streams have several lines per timestamp, and are out of order relative to each other.
    let base = 1_700_000_000_000_000_000;
    let mut messages = vec![];
    for n in 0..40u64 {
        messages.push(log_message(
            n % 3 == 0,
            base + n / 4 * 10 + u64::from(n % 3 == 0),
            &format!("line {n}\n"),
        ));
    }
    let wanted: Vec<String> = (0..40u64)
        .map(|n| {
            format!(
                "{} {} line {n}",
                base / 1_000_000,
                if n % 3 == 0 { 'E' } else { 'O' }
            )
        })
        .collect();
    for first in 0..40 {
        for second in [first, (first + 40) / 2, 40] {
            let dir = tempfile::tempdir().unwrap();
            push_all(
                &mut OutputStore::open(dir.path(), SIZE).unwrap(),
                &messages[..first],
            );
            // Simulate a crash after lines were written but before the checkpoint. They are truncated and read again.
            let path = dir.path().join("log.0");
            let mut torn = OpenOptions::new().append(true).open(&path).unwrap();
            torn.write_all(b"1700000000000 O li").unwrap();
            fs::write(dir.path().join("log.1"), "1700000000000 O line 99\n").unwrap();
            push_all(
                &mut OutputStore::open(dir.path(), SIZE).unwrap(),
                &messages[..second],
            );
            let mut store = OutputStore::open(dir.path(), SIZE).unwrap();
            push_all(&mut store, &messages);
            push_all(&mut store, &messages);
            assert_eq!(lines(dir.path()), wanted, "{first} {second}");
        }
    }
}

#[test]
fn long_line_is_split_without_an_extra_empty_line() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = OutputStore::open(dir.path(), Bytes::mib(8)).unwrap();
    let long = "x".repeat(16 << 10);
    let at = 1_700_000_000_000_000_000;
    push_all(
        &mut store,
        &[
            log_message(false, at, &long),
            log_message(false, at, "\n"),
            log_message(false, at + 1, "next\n"),
            log_message(false, at + 2, "\n"),
        ],
    );
    let lengths: Vec<usize> = lines(dir.path())
        .iter()
        .map(|l| l.len() - "1700000000000 O ".len())
        .collect();
    assert_eq!(lengths, [FRAGMENT_MAX, 64, 4, 0]);
}

#[test]
fn segments_stay_within_the_budget_and_go_oldest_first() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = OutputStore::open(dir.path(), SIZE).unwrap();
    store.resume();
    for n in 0..5000u64 {
        store.push(&log_message(
            false,
            1_700_000_000_000_000_000 + n,
            &format!("line {n}\n"),
        ));
        if n % 50 == 0 {
            store.flush().unwrap();
        }
    }
    store.flush().unwrap();
    let stored_segments = segments::list_run_dir(dir.path()).unwrap();
    assert_eq!(stored_segments.len() as u64, SEGMENTS);
    let bytes: u64 = stored_segments
        .iter()
        .map(|(_, path)| fs::metadata(path).unwrap().len())
        .sum();
    assert!(bytes <= SIZE.0 / 2, "{bytes}");
    assert!(lines(dir.path()).last().unwrap().ends_with("line 4999"));
}

#[test]
fn unreadable_checkpoint_restarts_from_the_beginning() {
    let dir = tempfile::tempdir().unwrap();
    let messages = [
        log_message(false, 1_700_000_000_000_000_000, "one\n"),
        log_message(false, 1_700_000_000_000_000_001, "two\n"),
    ];
    push_all(&mut OutputStore::open(dir.path(), SIZE).unwrap(), &messages);
    fs::write(dir.path().join(POSITION_FILE), "{").unwrap();
    push_all(&mut OutputStore::open(dir.path(), SIZE).unwrap(), &messages);
    assert_eq!(lines(dir.path()).len(), 2);
}

#[test]
fn fragments_are_joined_once_wherever_the_agent_dies() {
    let at = 1_700_000_000_000_000_000;
    let messages = [
        log_message(false, at, "{\"a\""),
        log_message(true, at, "error\n"),
        log_message(false, at, ":"),
        log_message(false, at + 1, "1}\n"),
        log_message(false, at + 1, "prompt> "),
    ];
    for crash_after in 0..=messages.len() {
        let dir = tempfile::tempdir().unwrap();
        let open = || OutputStore::open(dir.path(), SIZE).unwrap();
        push_all(&mut open(), &messages[..crash_after]);
        let mut store = open();
        push_all(&mut store, &messages);
        store.end_partial_lines(LineEnd::Cut);
        store.flush().unwrap();
        push_all(&mut open(), &messages);
        assert_eq!(
            lines(dir.path()),
            ["E error", "O {\"a\":1}", "O prompt> "].map(|line| format!("1700000000000 {line}"))
        );
    }
}

#[test]
fn secret_is_masked_across_a_cut_and_a_crash() {
    let messages = [
        log_message(false, 1_000_000, "key=zebra-"),
        log_message(false, 2_000_000, "4711 and zeb"),
    ];
    for crashes in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let mut store = OutputStore::open(dir.path(), SIZE).unwrap();
            store.set_masker(Masker::new(vec!["zebra-4711".into()]));
            store
        };
        let mut store = open();
        push_all(&mut store, &messages[..1]);
        store.end_partial_lines(LineEnd::Cut);
        store.flush().unwrap();
        assert_eq!(lines(dir.path()), ["1 O key="]);
        if crashes {
            store = open();
            push_all(&mut store, &messages);
        } else {
            store.push(&messages[1]);
        }
        store.end_partial_lines(LineEnd::EndOfOutput);
        store.flush().unwrap();
        let repeated = if crashes { "key=" } else { "" };
        let rest = format!("1 O {repeated}*** and zeb");
        assert_eq!(lines(dir.path()), ["1 O key=", rest.as_str()]);
    }
}
