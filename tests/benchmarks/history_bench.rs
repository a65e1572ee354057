//! Fills and searches a log history, for `scripts/bench logs`.
//!
//! ```text
//! history_bench fill DIR SAMPLE COPIES   stores the lines of SAMPLE that many times, one line a millisecond
//! history_bench search DIR QUERY         prints the number of matches among the last 100
//! history_bench recent DIR               prints the microseconds that the newest 100 lines of an hour take
//! history_bench summarize DIR            reads every line, for a histogram of errors and for their groups
//! ```

use std::error::Error;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use optimus_common::protocol::{LOG_BATCH_TEXT_MAX, LogOrigin, LogPiece, LogPosition, LogReplica};
use optimus_common::{AllocId, Name, NodeId, Span, Timestamp, WorkloadKey};
use optimus_log_text::Filter;
use optimus_logs::{
    ErrorScan, Incarnation, ListRequest, Order, Query, Retention, Snapshot, Store, StreamKey,
};
use uuid::Uuid;

/// The time of the newest line.
const NOW: Timestamp = Timestamp(1_800_000_000_000);
const HOUR: Span = Span::secs(3600);
const ROUNDS: usize = 101;

type Outcome = Result<(), Box<dyn Error>>;

fn main() -> Outcome {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let key = StreamKey {
        workload: WorkloadKey {
            project: Name::new("shop")?,
            environment: Name::new("prod")?,
            workload: Name::new("web")?,
        },
        created_at: Timestamp(0),
        is_access: false,
    };
    let store = Arc::new(Store::open(
        Path::new(arguments.get(1).ok_or("no directory")?),
        NOW,
    ));
    let newest = |query: &Query| {
        snapshot(&store, &key, query)
            .search(query, Order::Newest, None, 100)
            .hits
            .len()
    };
    match arguments[..] {
        ["fill", _, sample, copies] => fill(
            &store,
            &key,
            &std::fs::read_to_string(sample)?,
            copies.parse()?,
        )?,
        ["search", _, terms] => {
            let filter = Filter::parse(terms)?;
            println!(
                "{}",
                newest(&Query {
                    filter,
                    ..Query::default()
                })
            );
        }
        ["recent", _] => {
            let query = Query {
                since: NOW - HOUR,
                ..Query::default()
            };
            let time = |_| {
                let started = Instant::now();
                assert_eq!(newest(&query), 100);
                started.elapsed()
            };
            let mut times: Vec<_> = (0..ROUNDS).map(time).collect();
            times.sort_unstable();
            println!("{}", times[ROUNDS / 2].as_micros());
        }
        ["summarize", _] => {
            let query = Query::default();
            let snapshot = snapshot(&store, &key, &query);
            let mut errors = ErrorScan::new(Timestamp(0)..NOW, None);
            errors.advance(&snapshot, None, &query);
            snapshot.histogram(&query, Span(NOW.0), 1);
            snapshot.search(&query, Order::Newest, None, 5000);
            println!("{}", errors.groups().len());
        }
        _ => return Err("unknown command".into()),
    }
    Ok(())
}

fn snapshot(store: &Arc<Store>, key: &StreamKey, query: &Query) -> Snapshot {
    let files = Arc::clone(store);
    let read = Arc::new(move |_, key: &StreamKey, number| files.read(key, number));
    let mut snapshot = Snapshot::new(read, Box::new(|_| Retention::default()), NOW);
    let request = ListRequest {
        environments: [Incarnation::of(key)].into(),
        workload: None,
        output: true,
        access: false,
        since: query.since,
        until: query.until,
        only_suspects: false,
    };
    snapshot.add_listing(0, store.list(&request));
    snapshot
}

fn fill(store: &Store, key: &StreamKey, sample: &str, copies: usize) -> Outcome {
    let lines: Vec<&str> = sample.lines().collect();
    let count = lines.len() * copies;
    let mut offset = 0;
    let mut text = Vec::new();
    for (index, line) in lines.iter().cycle().take(count).enumerate() {
        writeln!(text, "{} O {line}", NOW.0 - (count - index) as u64)?;
        if text.len() < LOG_BATCH_TEXT_MAX / 4 && index + 1 < count {
            continue;
        }
        let start = LogPosition {
            attempt: 1,
            segment: 0,
            offset,
        };
        offset += text.len() as u64;
        let piece = LogPiece {
            log: AllocId(Uuid::nil()),
            origin: LogOrigin {
                key: key.workload.clone(),
                replica: Some(LogReplica {
                    slot: 0,
                    release: 1,
                }),
            },
            start,
            end: offset,
            text: std::mem::take(&mut text),
            follows_gap: false,
            is_last: false,
        };
        store.append(
            key,
            (NodeId(Uuid::nil()), "web-0"),
            piece,
            &Retention::default(),
            NOW,
        )?;
    }
    Ok(store.seal_all()?)
}
