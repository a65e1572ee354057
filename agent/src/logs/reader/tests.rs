//! Tests of reading logs, both at rest and while they are written.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::Write;

use super::*;

fn write(dir: &Path, attempt: u32, number: u64, lines: std::ops::Range<u64>) {
    let dir = dir.join(attempt.to_string());
    fs::create_dir_all(&dir).unwrap();
    let text: String = lines.map(|n| format!("{n} O line {n}\n")).collect();
    fs::write(dir.join(format!("log.{number}")), text).unwrap();
}

fn read_all(reader: &mut LogReader) -> Vec<String> {
    let mut texts = Vec::new();
    loop {
        let lines = reader.next_chunk().unwrap();
        if lines.is_empty() {
            return texts;
        }
        assert!(
            lines.len() <= CHUNK_LINES_MAX
                && lines.iter().map(|l| l.text.len()).sum::<usize>() <= CHUNK_BYTES_MAX
        );
        texts.extend(lines.into_iter().map(|l| l.text));
    }
}

#[test]
fn attempts_and_segments_are_read_in_write_order() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 2, 9, 30..32);
    write(dir.path(), 2, 10, 32..33); // 10 after 9, not after 1
    write(dir.path(), 1, 1, 10..12);
    let got = read_all(&mut LogReader::new(dir.path(), None, None).unwrap());
    assert_eq!(got, ["line 10", "line 11", "line 30", "line 31", "line 32"]);
}

#[test]
fn tail_spans_segments_and_attempts() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 1, 1, 0..5000);
    write(dir.path(), 1, 2, 5000..5003);
    write(dir.path(), 2, 1, 6000..6002);
    for (tail, first, count) in [
        (0, None, 0),
        (1, Some("line 6001"), 1),
        (3, Some("line 5002"), 3),
        (4000, Some("line 1005"), 4000),
    ] {
        let got = read_all(&mut LogReader::new(dir.path(), None, Some(tail)).unwrap());
        assert_eq!(
            (got.first().map(String::as_str), got.len()),
            (first, count),
            "tail {tail}"
        );
    }
    assert_eq!(
        read_all(&mut LogReader::new(dir.path(), None, Some(99_999)).unwrap()).len(),
        5005
    );
}

#[test]
fn fast_writer_does_not_keep_reader_going() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 1, 1, 0..3);
    let mut reader = LogReader::new(dir.path(), None, Some(1))
        .unwrap()
        .stop_at_current_segment()
        .unwrap();
    let mut follower = LogReader::new(dir.path(), None, Some(1)).unwrap();
    write(dir.path(), 1, 2, 3..6);
    assert_eq!(read_all(&mut reader), ["line 2"]);
    assert_eq!(read_all(&mut follower).len(), 4);
}

#[test]
fn since_skips_earlier_lines() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 1, 1, 0..10);
    assert_eq!(
        read_all(&mut LogReader::new(dir.path(), Some(Timestamp(8)), None).unwrap()),
        ["line 8", "line 9"]
    );
}

#[test]
fn valid_lines_of_a_damaged_file_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let run = dir.path().join("1");
    fs::create_dir_all(&run).unwrap();
    let mut bytes = b"7 O fine\n\nnonsense\n9 X what\n8 E \xff\xfe\n10 O ".to_vec();
    bytes.extend(vec![b'y'; 100_000]);
    bytes.extend(b"\n11 E torn");
    fs::write(run.join("log.1"), bytes).unwrap();
    fs::write(run.join("log.x"), "not one of ours\n").unwrap();
    let mut reader = LogReader::new(dir.path(), None, None).unwrap();
    let got = read_all(&mut reader);
    assert_eq!(
        got[..4],
        ["fine", "nonsense", "9 X what", "\u{fffd}\u{fffd}"]
    );
    assert!(got[4].len() < LINE_MAX);
    let torn = LogLine {
        at: Timestamp(11),
        stderr: true,
        text: "torn".into(),
    };
    assert_eq!(reader.take_partial_line(), Some(torn));
    let last = last_lines(dir.path(), 1).unwrap();
    assert!(last.iter().all(|l| l.len() <= TEXT_MAX));
    assert_eq!(last.last().unwrap(), "torn");
}

#[test]
fn last_lines_are_bounded_and_limited_to_one_attempt() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 1, 1, 0..100);
    write(dir.path(), 2, 1, 100..110);
    write(dir.path(), 2, 2, 110..115);
    assert_eq!(last_lines(dir.path(), 2).unwrap().len(), 15);
    assert_eq!(last_lines(dir.path(), 2).unwrap()[0], "line 100");
    assert_eq!(last_lines(dir.path(), 1).unwrap().len(), LAST_LINES_MAX);
    assert!(last_lines(dir.path(), 9).unwrap().is_empty());
}

#[test]
fn reader_continues_across_rotation_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 1, 1, 0..2);
    let mut reader = LogReader::new(dir.path(), None, None).unwrap();
    assert_eq!(read_all(&mut reader), ["line 0", "line 1"]);
    let mut file = fs::OpenOptions::new()
        .append(true)
        .open(dir.path().join("1/log.1"))
        .unwrap();
    write!(file, "2 O li").unwrap();
    assert!(
        read_all(&mut reader).is_empty(),
        "an incomplete line must not be returned"
    );
    writeln!(file, "ne 2").unwrap();
    write(dir.path(), 1, 2, 3..4);
    fs::remove_file(dir.path().join("1/log.1")).unwrap(); // rotated away while it is read
    write(dir.path(), 2, 1, 4..5);
    assert_eq!(read_all(&mut reader), ["line 2", "line 3", "line 4"]);
}

#[test]
fn compressed_segments_are_readable_and_expire_by_size_and_age() {
    let dir = tempfile::tempdir().unwrap();
    let run = dir.path().join("1");
    for n in 0..4 {
        write(dir.path(), 1, n, n * 1000..(n + 1) * 1000);
    }
    let mut reader = LogReader::new(dir.path(), None, None).unwrap();
    assert_eq!(
        reader.next_chunk().unwrap().len(),
        CHUNK_LINES_MAX,
        "the reader must be partway through a segment before compaction"
    );
    super::super::compress::compact(&run, optimus_common::Bytes::mib(1), None).unwrap();
    let compressed_flags = |run: &Path| {
        segments::list_run_dir(run)
            .unwrap()
            .iter()
            .map(|(_, p)| segments::is_compressed(p))
            .collect::<Vec<_>>()
    };
    assert_eq!(compressed_flags(&run), [true, true, true, false]);
    assert_eq!(read_all(&mut reader).len(), 4000 - CHUNK_LINES_MAX);
    assert_eq!(
        read_all(&mut LogReader::new(dir.path(), None, None).unwrap()).len(),
        4000
    );
    let got = read_all(&mut LogReader::new(dir.path(), None, Some(1500)).unwrap());
    assert_eq!((got[0].as_str(), got.len()), ("line 2500", 1500));
    fs::remove_file(run.join("log.3")).unwrap();
    assert_eq!(
        last_lines(dir.path(), 1).unwrap().last().unwrap(),
        "line 2999"
    );

    // The size budget deletes the oldest segments. The age limit deletes all but the newest.
    super::super::compress::compact(&run, optimus_common::Bytes(10), None).unwrap();
    assert_eq!(compressed_flags(&run), [true, true]);
    super::super::compress::compact(
        &run,
        optimus_common::Bytes::mib(1),
        Some(std::time::Duration::ZERO),
    )
    .unwrap();
    assert_eq!(compressed_flags(&run), [true]);
}

#[test]
fn search_tail_counts_matching_lines() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), 1, 1, 0..2000);
    write(dir.path(), 2, 1, 2000..2500);
    let search = |tail| {
        read_all(
            &mut LogReader::search(dir.path(), None, tail, Regex::new("99$").unwrap()).unwrap(),
        )
    };
    assert_eq!(search(None).len(), 25);
    assert_eq!(search(Some(7))[..2], ["line 1899", "line 1999"]);
    assert_eq!(search(Some(0)), Vec::<String>::new());
}

#[test]
fn longest_line_of_a_runner_is_read_whole() {
    let dir = tempfile::tempdir().unwrap();
    let run = dir.path().join("1");
    fs::create_dir(&run).unwrap();
    let text = "y".repeat(optimus_runner::LINE_MAX);
    fs::write(run.join("log.0"), format!("1798655474000 O {text}\n")).unwrap();
    let mut reader = LogReader::new(dir.path(), None, None).unwrap();
    assert_eq!(read_all(&mut reader), [text]);
}
