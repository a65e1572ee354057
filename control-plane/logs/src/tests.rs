//! Compares the answers of two stores with a plain scan of the lines that were written.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use optimus_common::model::log_purge::LogPurge;
use optimus_common::protocol::{LogOrigin, LogPiece, LogPosition, LogReplica};
use optimus_common::{AllocId, Name, NodeId, Span, Timestamp, WorkloadKey};
use optimus_log_text::{Filter, Level};
use proptest::prelude::*;
use uuid::Uuid;

use crate::*;

const NODE: NodeId = NodeId(Uuid::from_u128(1));
const T0: u64 = 1_700_000_000_000;
const NOW: Timestamp = Timestamp(T0 + 1_000_000);

fn stream(environment: &str, workload: &str) -> StreamKey {
    StreamKey {
        workload: WorkloadKey {
            project: Name::new("shop").unwrap(),
            environment: Name::new(environment).unwrap(),
            workload: Name::new(workload).unwrap(),
        },
        created_at: Timestamp(T0),
        is_access: false,
    }
}

/// The log of one replica on its node. Its id is also its release.
#[derive(Debug, Clone)]
struct Log {
    id: u64,
    key: StreamKey,
    lines: Vec<(u64, String)>,
}

impl Log {
    fn new(id: u64, key: StreamKey, texts: impl IntoIterator<Item = String>) -> Self {
        let lines = (T0..).zip(texts).collect();
        Log { id, key, lines }
    }

    fn numbered(id: u64, count: usize) -> Self {
        Log::new(
            id,
            stream("prod", "web"),
            (0..count).map(|n| format!("line {n}")),
        )
    }

    fn piece(&self, from: usize, to: usize) -> LogPiece {
        let encode = |lines: &[(u64, String)]| {
            lines
                .iter()
                .map(|(at, text)| format!("{at} O {text}\n"))
                .collect::<String>()
        };
        let offset = encode(&self.lines[..from]).len() as u64;
        let text = encode(&self.lines[from..to]).into_bytes();
        LogPiece {
            log: AllocId(Uuid::from_u128(self.id.into())),
            origin: LogOrigin {
                key: self.key.workload.clone(),
                replica: (!self.key.is_access).then_some(LogReplica {
                    slot: 0,
                    release: self.id,
                }),
            },
            start: LogPosition {
                attempt: 1,
                segment: 0,
                offset,
            },
            end: offset + text.len() as u64,
            text,
            follows_gap: false,
            is_last: false,
        }
    }
}

struct Servers {
    dir: tempfile::TempDir,
    stores: Vec<Arc<Store>>,
    retention: Retention,
}

impl Servers {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let open = |n| Arc::new(Store::open(&dir.path().join(n), NOW));
        let stores = ["0", "1"].map(open).into();
        Servers {
            dir,
            stores,
            retention: Retention::default(),
        }
    }

    fn restart(&mut self, server: usize) {
        self.stores[server] = Arc::new(Store::open(&self.dir.path().join(server.to_string()), NOW));
    }

    fn append(&self, server: usize, log: &Log, piece: LogPiece) {
        self.stores[server]
            .append(&log.key, (NODE, "web-0"), piece, &self.retention, NOW)
            .unwrap();
    }

    fn store(&self, server: usize, log: &Log, from: usize, to: usize) {
        self.append(server, log, log.piece(from, to));
    }

    fn maintain(&self, now: Timestamp) {
        for store in &self.stores {
            store
                .maintain(|_| Some(self.retention.clone()), now)
                .unwrap();
        }
    }

    fn files(&self, server: usize, extension: &str) -> Vec<PathBuf> {
        let list = |dir: &Path| {
            fs::read_dir(dir)
                .unwrap()
                .map(|entry| entry.unwrap().path())
                .collect::<Vec<_>>()
        };
        let all = list(&self.dir.path().join(server.to_string()))
            .into_iter()
            .flat_map(|dir| list(&dir));
        all.filter(|path| path.extension().is_some_and(|found| found == extension))
            .collect()
    }

    fn snapshot_at(&self, now: Timestamp) -> Snapshot {
        let stores = self.stores.clone();
        let retention = self.retention.clone();
        let read = Arc::new(move |server: u64, key: &StreamKey, number| {
            stores[server as usize].read(key, number)
        });
        let mut snapshot = Snapshot::new(read, Box::new(move |_| retention.clone()), now);
        let request = ListRequest {
            environments: ["prod", "dev"]
                .map(|name| Incarnation::of(&stream(name, "web")))
                .into(),
            workload: None,
            output: true,
            access: true,
            since: Timestamp(0),
            until: Timestamp(u64::MAX),
            only_suspects: false,
        };
        for (server, store) in self.stores.iter().enumerate() {
            let sent = optimus_common::codec::to_msgpack(&store.list(&request));
            snapshot.add_listing(
                server as u64,
                optimus_common::codec::from_msgpack(&sent).unwrap(),
            );
        }
        snapshot
    }

    fn snapshot(&self) -> Snapshot {
        self.snapshot_at(NOW)
    }

    fn texts(&self) -> Vec<String> {
        let page = self
            .snapshot()
            .search(&Query::default(), Order::Oldest, None, 100_000);
        page.hits.into_iter().map(|hit| hit.text).collect()
    }

    fn gaps(&self) -> Vec<(String, Option<u64>, Option<u64>)> {
        let gaps = self.snapshot().coverage(&Query::default()).gaps.into_iter();
        let relative = |at: Option<Timestamp>| at.map(|at| at.0 - T0);
        gaps.map(|gap| (gap.reason, relative(gap.from), relative(gap.to)))
            .collect()
    }
}

fn texts(log: &Log) -> Vec<String> {
    log.lines.iter().map(|(_, text)| text.clone()).collect()
}

/// A line whose properties the plain scan knows without parsing it.
#[derive(Debug, Clone)]
struct Sample {
    level: Level,
    user: u8,
    word: &'static str,
    is_json: bool,
}

impl Sample {
    fn text(&self) -> String {
        let Sample { user, word, .. } = self;
        let level = self.level.as_str();
        match self.is_json {
            true => format!(r#"{{"level":"{level}","user":{user},"msg":"{word}"}}"#),
            false => format!("level={level} user={user} msg={word}"),
        }
    }
}

fn sample() -> impl Strategy<Value = Sample> {
    let level = prop::sample::select(vec![Level::Debug, Level::Info, Level::Warn, Level::Error]);
    let word = prop::sample::select(vec!["paid", "Timeout", "timed", "größe"]);
    (level, 0..12u8, word, any::<bool>()).prop_map(|(level, user, word, is_json)| Sample {
        level,
        user,
        word,
        is_json,
    })
}

type Predicate = fn(&Sample) -> bool;

const SEARCHES: [(&str, Predicate); 8] = [
    ("", |_| true),
    ("timeout", |line| line.word == "Timeout"),
    ("-time", |line| !line.word.to_lowercase().contains("time")),
    ("/^level=.*timed$/", |line| {
        !line.is_json && line.word == "timed"
    }),
    ("@user:1", |line| line.user == 1),
    ("@user:>=9 größe", |line| {
        line.user >= 9 && line.word == "größe"
    }),
    ("@level:warn", |line| line.level >= Level::Warn),
    ("@level:error @msg:paid", |line| {
        line.level == Level::Error && line.word == "paid"
    }),
];

proptest! {
    #[test]
    fn searches_equal_a_plain_scan(
        replicas in prop::collection::vec(prop::collection::vec((0..3u64, sample()), 1..40), 1..4),
        steps in prop::collection::vec((0..2usize, 0..3usize, 1..12usize, 0..10u8), 0..40),
        search in 0..SEARCHES.len(),
        (since, length) in (0..30u64, 1..80u64),
        release in prop::option::of(1..4u64),
        purge in prop::option::of((0..40u64, 0..10u64)),
        (limit, is_newest) in (1..20usize, any::<bool>()),
    ) {
        let logs: Vec<Log> = (1..).zip(&replicas).map(|(id, lines)| {
            let times = lines.iter().scan(T0, |at, (step, _)| { *at += step; Some(*at) });
            Log { id, key: stream("prod", "web"), lines: times.zip(lines.iter().map(|(_, line)| line.text())).collect() }
        }).collect();
        let mut servers = Servers::new();
        let mut stored = vec![[0, 0]; logs.len()];
        for (server, log, count, event) in steps {
            let log = log % logs.len();
            let from = stored[log][server];
            let to = (from + count).min(logs[log].lines.len());
            servers.store(server, &logs[log], from, to);
            stored[log][server] = to;
            match event {
                0 => servers.stores[server].seal_all().unwrap(),
                1 => servers.restart(server),
                2 => stored[log][server] = from, // the same lines are pulled again
                _ => {}
            }
        }
        let purged = purge.map(|(from, length)| T0 + from..=T0 + from + length);
        servers.retention.purges.extend(purged.clone().map(|range| {
            LogPurge { index: 1, workload: None, from: Timestamp(*range.start()), to: Timestamp(*range.end()) }
        }));
        // The other server has not erased the purged lines yet.
        servers.stores[0].maintain(|_| Some(servers.retention.clone()), NOW).unwrap();
        let mut snapshot = servers.snapshot();
        for (log, stored) in logs.iter().zip(&stored) {
            snapshot.add_piece(&log.key, (NODE, "web-0"), log.piece(stored[0].max(stored[1]), log.lines.len())).unwrap();
        }

        let (terms, matches) = SEARCHES[search];
        let range = T0 + since..T0 + since + length;
        let mut expected = Vec::new();
        for (log, samples) in logs.iter().zip(&replicas).filter(|(log, _)| release.is_none_or(|n| n == log.id)) {
            for ((at, text), (_, sample)) in log.lines.iter().zip(samples) {
                if range.contains(at) && matches(sample) && !purged.as_ref().is_some_and(|purged| purged.contains(at)) {
                    expected.push((*at, log.id, text.clone(), sample.level));
                }
            }
        }
        expected.sort_by_key(|(at, id, ..)| (*at, *id));
        let query = Query {
            filter: Filter::parse(terms).unwrap(),
            since: Timestamp(range.start),
            until: Timestamp(range.end),
            release,
            ..Query::default()
        };
        let order = if is_newest { Order::Newest } else { Order::Oldest };
        let mut pages = Vec::new();
        let mut cursor = None;
        loop {
            let page = snapshot.search(&query, order, cursor, limit);
            prop_assert!(page.gaps.is_empty() && page.hits.len() <= limit);
            pages.push(page.hits);
            let Some(next) = page.next else { break };
            cursor = Some(next.to_string().parse().unwrap());
        }
        if is_newest {
            pages.reverse();
        }
        let found: Vec<_> = pages.concat().into_iter().map(|hit| (hit.id.at.0, hit.release.unwrap(), hit.text)).collect();
        prop_assert_eq!(found, expected.iter().map(|(at, id, text, _)| (*at, *id, text.clone())).collect::<Vec<_>>());

        let (buckets, _) = snapshot.histogram(&query, Span(20), 4);
        for (index, bucket) in (0..).zip(buckets) {
            let lines = || expected.iter().filter(|(at, ..)| (at - range.start) / 20 == index);
            prop_assert_eq!(bucket.lines as usize, lines().count());
            prop_assert_eq!(bucket.errors as usize, lines().filter(|line| line.3 == Level::Error).count());
        }
        let tails = snapshot.tails(&query, limit).hits;
        for log in &logs {
            let all: Vec<_> = expected.iter().filter(|line| line.1 == log.id).map(|line| &line.2).collect();
            let tail: Vec<_> = tails.iter().filter(|hit| hit.release == Some(log.id)).map(|hit| &hit.text).collect();
            prop_assert_eq!(tail, &all[all.len().saturating_sub(limit)..]);
        }
    }
}

#[test]
fn torn_write_loses_the_cursor_with_its_lines() {
    let log = Log::numbered(1, 6);
    let whole = Servers::new();
    (0..3).for_each(|n| whole.store(0, &log, 2 * n, 2 * n + 2));
    let bytes = fs::read(&whole.files(0, "open")[0]).unwrap();
    for length in (0..=bytes.len()).step_by(7) {
        let mut servers = Servers::new();
        servers.store(0, &log, 0, 1);
        fs::write(&servers.files(0, "open")[0], &bytes[..length]).unwrap();
        servers.restart(0);
        let next = servers.stores[0]
            .cursors(NODE)
            .first()
            .map_or(0, |cursor| cursor.next.offset);
        let from = (0..=6).find(|n| log.piece(0, *n).end == next).unwrap();
        servers.store(0, &log, from, 6);
        assert_eq!(servers.texts(), texts(&log), "cut at {length}");
    }
}

#[test]
fn crash_during_sealing_keeps_each_line_once() {
    let log = Log::numbered(1, 6);
    let mut servers = Servers::new();
    servers.store(0, &log, 0, 4);
    let open = servers.files(0, "open").remove(0);
    let bytes = fs::read(&open).unwrap();
    servers.stores[0].seal_all().unwrap();
    fs::write(open, bytes).unwrap();
    servers.restart(0);
    servers.store(0, &log, 4, 6);
    servers.stores[0].seal_all().unwrap();
    assert_eq!(servers.texts(), texts(&log));
    let sealed = servers.files(0, "zst");
    assert_eq!(sealed.len(), 1);
    assert_eq!(
        zstd::decode_all(fs::File::open(&sealed[0]).unwrap()).unwrap(),
        log.piece(0, 6).text
    );
}

#[test]
fn gap_is_reported_only_where_no_server_has_the_lines() {
    let log = Log::numbered(1, 10);
    let mut servers = Servers::new();
    let after_gap = |from| LogPiece {
        follows_gap: true,
        ..log.piece(from, 10)
    };
    servers.store(0, &log, 0, 2);
    servers.append(0, &log, after_gap(8));
    assert_eq!(servers.gaps(), [("rotated".into(), Some(1), Some(8))]);
    servers.store(1, &log, 0, 5);
    servers.stores[0].seal_all().unwrap();
    servers.restart(0);
    assert_eq!(servers.gaps(), [("rotated".into(), Some(4), Some(8))]);
    servers.store(1, &log, 5, 8);
    assert_eq!(servers.gaps(), []);
    assert_eq!(servers.texts(), texts(&log));
}

#[test]
fn log_that_disappears_before_its_end_leaves_a_gap() {
    let servers = Servers::new();
    let [ended, cut] = [1, 2].map(|id| Log::numbered(id, 4));
    servers.append(
        0,
        &ended,
        LogPiece {
            is_last: true,
            ..ended.piece(0, 4)
        },
    );
    servers.store(0, &cut, 0, 2);
    servers.stores[0]
        .forget_node(NODE, Some(Timestamp(T0 + 3)), NOW)
        .unwrap();
    assert_eq!(
        servers.gaps(),
        [("node_removed".into(), Some(3), Some(NOW.0 - T0))]
    );
    assert_eq!(servers.stores[0].cursors(NODE), []);
}

#[test]
fn damaged_segment_is_reported() {
    let servers = Servers::new();
    servers.store(0, &Log::numbered(1, 100), 0, 100);
    servers.stores[0].seal_all().unwrap();
    let path = servers.files(0, "zst").remove(0);
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(path, bytes).unwrap();
    let page = servers
        .snapshot()
        .search(&Query::default(), Order::Newest, None, 10);
    assert_eq!(
        (page.hits.len(), page.gaps[0].reason.as_str()),
        (0, "unreadable")
    );
}

#[test]
fn noisy_workload_evicts_only_its_own_lines() {
    let servers = Servers::new();
    let quiet = [
        Log::new(1, stream("dev", "web"), ["dev".to_owned()]),
        Log::new(2, stream("prod", "web"), ["prod".to_owned()]),
    ];
    quiet.iter().for_each(|log| servers.store(0, log, 0, 1));
    let noise = (0..2000u32).map(|n| format!("{:08x}", n.wrapping_mul(2_654_435_761)));
    let noisy = Log::new(3, stream("prod", "worker"), noise);
    for n in 0..10 {
        servers.store(0, &noisy, 200 * n, 200 * n + 200);
        servers.stores[0].seal_all().unwrap();
    }
    let budget = servers.stores[0].size() / 2;
    servers.stores[0].shrink_to(budget).unwrap();
    assert!(servers.stores[0].size() <= budget);
    let kept = servers.texts();
    let evicted = 2002 - kept.len();
    assert_eq!(kept[..2], ["dev", "prod"]);
    assert_eq!(kept[2..], texts(&noisy)[evicted..]);
    assert_eq!(
        servers.gaps(),
        [("evicted".into(), None, Some(evicted as u64 - 1))]
    );
}

#[test]
fn expired_and_purged_lines_are_erased_and_reported() {
    let log = Log::numbered(1, 10);
    let mut servers = Servers::new();
    servers.store(0, &log, 0, 4);
    servers.stores[0].seal_all().unwrap();
    servers.store(0, &log, 4, 8);
    servers.retention = Retention {
        workload_since: Timestamp(0),
        age: Some(NOW.since(Timestamp(T0 + 5))),
        purges: vec![LogPurge {
            index: 9,
            workload: None,
            from: Timestamp(T0 + 7),
            to: Timestamp(T0 + 8),
        }],
    };
    assert_eq!(servers.texts(), ["line 5", "line 6"]);
    servers.maintain(NOW);
    servers.store(0, &log, 8, 10);
    servers.stores[0].seal_all().unwrap();
    let files = servers
        .files(0, "zst")
        .into_iter()
        .flat_map(|path| zstd::decode_all(fs::File::open(path).unwrap()).unwrap());
    let on_disk = String::from_utf8(files.collect()).unwrap();
    let numbers: BTreeSet<&str> = on_disk
        .lines()
        .filter_map(|line| line.rsplit(' ').next())
        .collect();
    assert_eq!(numbers, ["4", "5", "6", "9"].into());
    let coverage = servers.snapshot().coverage(&Query {
        since: Timestamp(T0),
        ..Query::default()
    });
    assert_eq!(coverage.history_from, Some(Timestamp(T0 + 5)));
    assert_eq!(
        coverage
            .gaps
            .iter()
            .map(|gap| gap.reason.as_str())
            .collect::<Vec<_>>(),
        ["expired", "purged"]
    );
    // The age outlives the workload.
    servers.retention.age = None;
    servers.restart(0);
    assert_eq!(servers.texts(), ["line 5", "line 6", "line 9"]);
    servers.stores[0].maintain(|_| None, NOW).unwrap();
    assert!(servers.files(0, "zst").is_empty());
}

#[test]
fn context_comes_from_the_same_replica() {
    let servers = Servers::new();
    [1, 2]
        .into_iter()
        .for_each(|id| servers.store(0, &Log::numbered(id, 10), 0, 10));
    let query = Query {
        filter: Filter::parse("/line [14]/").unwrap(),
        release: Some(2),
        ..Query::default()
    };
    let snapshot = servers.snapshot();
    let mut page = snapshot.search(&query, Order::Newest, None, 10);
    snapshot.add_context(&mut page, &query, Order::Newest, 2);
    let lines: Vec<String> = page
        .hits
        .iter()
        .map(|hit| {
            format!(
                "{}{}",
                &hit.text[5..],
                if hit.is_context { "" } else { "*" }
            )
        })
        .collect();
    assert_eq!(lines.join(" "), "0 1* 2 3 4* 5 6");
}

fn found(servers: &Servers, query: &Query) -> Vec<String> {
    let page = servers.snapshot().search(query, Order::Oldest, None, 100);
    page.hits.into_iter().map(|hit| hit.text).collect()
}

fn terms(text: &str) -> Query {
    Query {
        filter: Filter::parse(text).unwrap(),
        ..Query::default()
    }
}

#[test]
fn long_line_is_searched_as_a_whole() {
    let line = format!(
        r#"{{"msg":"{}needle{}","level":"error"}}"#,
        "a".repeat(16_373),
        "b".repeat(20_000)
    );
    let parts = line
        .as_bytes()
        .chunks(16 << 10)
        .map(|part| String::from_utf8(part.to_vec()).unwrap());
    let servers = Servers::new();
    servers.store(
        0,
        &Log::new(1, stream("prod", "web"), parts.chain(["next".to_owned()])),
        0,
        4,
    );
    for query in ["needle", "@level:error", "-next"] {
        assert!(found(&servers, &terms(query)) == [line.as_str()], "{query}");
    }
}

#[test]
fn request_id_matches_only_as_a_whole() {
    let servers = Servers::new();
    let output = [
        "id=order-1",
        "order-12",
        "order-1-b",
        "ORDER-1",
        "preorder-1",
        "order-1.5",
        "[\x1b[32morder-1\x1b[0m]",
    ];
    servers.store(
        0,
        &Log::new(1, stream("prod", "web"), output.map(String::from)),
        0,
        7,
    );
    let request = |id| format!("192.0.2.1 GET shop.test/order-1 200 1ms web-0 request_id={id}");
    let key = StreamKey {
        is_access: true,
        ..stream("prod", "web")
    };
    servers.store(
        0,
        &Log::new(2, key, ["order-1", "order-12"].map(request)),
        0,
        2,
    );
    assert_eq!(
        found(&servers, &terms("@request:order-1")),
        [output[0], &request("order-1"), output[6]]
    );
}

#[test]
fn releases_of_a_removed_workload_are_kept_apart() {
    let mut servers = Servers::new();
    servers.store(
        0,
        &Log::new(
            2,
            stream("prod", "web"),
            [
                "panic: old".to_owned(),
                String::new(),
                "goroutine 1 [running]:".to_owned(),
            ],
        ),
        0,
        3,
    );
    let of_release = Query {
        release: Some(2),
        ..Query::default()
    };
    let counts = |servers: &Servers| {
        let mut scan = ErrorScan::new(Timestamp(0)..NOW, None);
        scan.advance(&servers.snapshot(), None, &Query::default());
        scan.finish_traces(NOW);
        (
            servers.texts().len(),
            found(servers, &of_release).len(),
            scan.groups().len(),
        )
    };
    assert_eq!(counts(&servers), (3, 3, 1));
    servers.retention.workload_since = Timestamp(T0 + 10);
    assert_eq!(counts(&servers), (3, 0, 0));
}

#[test]
fn overdue_search_still_advances() {
    let log = Log::numbered(1, 50);
    let servers = Servers::new();
    for n in 0..5 {
        servers.store(0, &log, 10 * n, 10 * n + 10);
        servers.stores[0].seal_all().unwrap();
    }
    let query = Query {
        deadline: Some(std::time::Instant::now()),
        ..Query::default()
    };
    for order in [Order::Newest, Order::Oldest] {
        let mut found = Vec::new();
        let mut cursor = None;
        for _ in 0..20 {
            let page = servers.snapshot().search(&query, order, cursor, 100);
            found.extend(page.hits);
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }
        found.sort_by_key(|hit| hit.id);
        assert_eq!(
            found.into_iter().map(|hit| hit.text).collect::<Vec<_>>(),
            texts(&log)
        );
    }
}

#[test]
fn trace_that_spans_pulls_and_servers_is_one_error_with_its_first_release() {
    let trace = |function: &str, id: u32| {
        [
            "Traceback (most recent call last):".to_owned(),
            format!("  File \"/data/allocs/{id}/1/app/shop.py\", line {id}, in {function}"),
            "    return orders[id]".to_owned(),
            format!("KeyError: {id}"),
        ]
    };
    let old = Log::new(1, stream("prod", "web"), trace("show", 1));
    let new = Log::new(
        2,
        stream("prod", "web"),
        [trace("show", 2), trace("pay", 3), trace("pay", 4)].concat(),
    );
    let servers = Servers::new();
    servers.store(0, &old, 0, 4);
    let mut scan = ErrorScan::new(Timestamp(0)..NOW, None);
    for line in 0..12 {
        servers.store(0, &new, line, line + 1);
        servers.store(1, &new, line, line + 1);
        if line % 5 == 0 {
            servers.stores[0].seal_all().unwrap();
        }
        assert_eq!(
            scan.advance(&servers.snapshot(), None, &Query::default()),
            []
        );
    }
    let mut at_once = ErrorScan::new(Timestamp(0)..NOW, None);
    at_once.advance(&servers.snapshot(), None, &Query::default());
    for mut scan in [scan, at_once] {
        scan.finish_traces(NOW);
        let groups: Vec<_> = scan
            .groups()
            .into_iter()
            .map(|group| (group.first_release, group.count, group.sample.len()))
            .collect();
        assert_eq!(groups, [(2, 2, 4), (1, 2, 4)]);
        let location = scan.groups()[0].location.clone().unwrap();
        assert!(location.reveal().starts_with("shop.py:4"), "{location:?}");
    }
}

#[test]
fn requests_are_summed_by_route_and_release() {
    let lines = (1..=100).map(|n| {
        let status = if n > 95 { 500 } else { 200 };
        format!(
            "192.0.2.1 GET shop.test/users/{n} {status} {n}ms web-0 request_id=r{n} release={}",
            1 + n / 51
        )
    });
    let key = StreamKey {
        is_access: true,
        ..stream("prod", "web")
    };
    let log = Log::new(
        1,
        key,
        lines.chain(["optimus: 7 more requests were not logged".to_owned()]),
    );
    let servers = Servers::new();
    (0..2).for_each(|server| servers.store(server, &log, 0, 101));
    let (crate::RequestSummary { routes, .. }, gaps) =
        servers.snapshot().requests(&Query::default());
    let [route] = &routes[..] else {
        panic!("{routes:?}")
    };
    assert_eq!(
        (
            route.route.as_str(),
            route.total.count,
            route.total.server_errors
        ),
        ("/users/:id", 100, 5)
    );
    assert!(
        (47..=53).contains(&route.total.p50_ms) && (90..=100).contains(&route.total.p95_ms),
        "{route:?}"
    );
    let releases: Vec<_> = route
        .releases
        .iter()
        .map(|row| (row.release, row.stats.count, row.stats.server_errors))
        .collect();
    assert_eq!(releases, [(1, 50, 0), (2, 50, 5)]);
    assert!(gaps[0].message.contains("lack 7 requests"), "{gaps:?}");
}

/// The files in `tests/golden/log-history-v1` were written by format version 5, and must open in every later release.
#[test]
fn golden_files_still_open() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/log-history-v1");
    let log = Log::numbered(1, 10);
    let mut servers = Servers::new();
    let copy = |from: &Path, to: &Path| {
        fs::create_dir_all(to).unwrap();
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    };
    let dir = servers.dir.path().join("0").join(log.key.dir_name());
    if !golden.exists() && std::env::var_os("UPDATE_EXPECT").is_some() {
        servers.store(0, &log, 0, 2);
        servers.append(
            0,
            &log,
            LogPiece {
                follows_gap: true,
                ..log.piece(4, 6)
            },
        );
        servers.stores[0].seal_all().unwrap();
        servers.store(0, &log, 6, 10);
        copy(&dir, &golden);
    }
    copy(&golden, &dir);
    servers.restart(0);
    assert_eq!(
        servers.texts(),
        [&texts(&log)[..2], &texts(&log)[4..]].concat()
    );
    assert_eq!(servers.gaps(), [("rotated".into(), Some(1), Some(4))]);
    assert_eq!(
        servers.stores[0].cursors(NODE)[0].next.offset,
        log.piece(0, 10).end
    );
}

#[test]
fn host_that_joins_again_duplicates_no_output() {
    let servers = Servers::new();
    let log = Log::numbered(1, 6);
    servers.store(0, &log, 0, 4);
    let source = (NodeId(Uuid::from_u128(2)), "web-0");
    servers.stores[0]
        .append(&log.key, source, log.piece(0, 6), &servers.retention, NOW)
        .unwrap();
    assert_eq!(servers.texts(), texts(&log));
}
