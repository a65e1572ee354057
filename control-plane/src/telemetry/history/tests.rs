#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use optimus_common::Name;
use optimus_common::gauge::Gauges;
use optimus_test_support::disk::MemDisk;

use super::*;

const HOUR: u64 = 60;
const DAY: u64 = 24 * HOUR;
/// A midnight, in minutes.
const START: u64 = 20_000 * DAY;
const NODE: NodeId = NodeId(uuid::Uuid::from_u128(1));

fn at(minute: u64) -> Timestamp {
    Timestamp((START + minute) * MINUTE_MS)
}

fn key(workload: &str) -> WorkloadKey {
    let name = |text: &str| Name::new(text).unwrap();
    WorkloadKey {
        project: name("shop"),
        environment: name("prod"),
        workload: name(workload),
    }
}

fn open(disk: &MemDisk) -> History {
    History::open(Box::new(disk.clone()), u64::MAX, Box::new(|| true))
}

fn observation(at: Timestamp, workloads: &[&str], cpu: f64) -> Observation {
    let workloads = workloads
        .iter()
        .map(|name| (key(name), Gauges::default().with(Gauge::Cpu, cpu)))
        .collect();
    Observation {
        at,
        workloads,
        ..Observation::default()
    }
}

fn record(history: &History, minutes: impl IntoIterator<Item = u64>, cpu: f64) {
    minutes
        .into_iter()
        .for_each(|minute| history.record(&observation(at(minute), &["web"], cpu)));
}

/// Returns the minute, mean and peak of each step of a workload's CPU usage.
fn cpu(history: &History, workload: &str, from: u64, to: u64, step: u64) -> Vec<(u64, f64, f64)> {
    let series = history.query(
        &Measured::Workload(key(workload)),
        &[Gauge::Cpu],
        at(from),
        at(to),
        Span(step * MINUTE_MS),
    );
    series[0]
        .iter()
        .map(|sample| (sample.at / MINUTE_MS - START, sample.mean, sample.peak))
        .collect()
}

fn minutes(history: &History, from: u64, to: u64, step: u64) -> Vec<u64> {
    cpu(history, "web", from, to, step)
        .into_iter()
        .map(|(minute, ..)| minute)
        .collect()
}

fn disk_usage(disk: &MemDisk) -> u64 {
    disk.list()
        .unwrap()
        .iter()
        .map(|name| disk.open(name).unwrap().len().unwrap())
        .sum()
}

#[test]
fn steps_have_mean_and_peak_and_include_the_open_minute() {
    let history = open(&MemDisk::new());
    for (minute, second, value) in [(0, 0, 10.0), (0, 10, 30.0), (0, 20, 20.0), (2, 0, 100.0)] {
        let mut observed = observation(at(minute) + Span::secs(second), &["web"], value);
        observed
            .nodes
            .insert(NODE, Gauges::default().with(Gauge::Memory, 4096.0));
        history.record(&observed);
    }
    assert_eq!(
        cpu(&history, "web", 0, 2, 1),
        [(0, 20.0, 30.0), (2, 100.0, 100.0)]
    );
    assert_eq!(
        cpu(&history, "web", 1, 2, 60),
        [(0, 40.0, 100.0)],
        "each observation has the same weight"
    );
    assert_eq!(minutes(&history, 0, 1, 1), [0]);
    assert_eq!(minutes(&history, 1, 2, 0), [2]);
    assert_eq!(cpu(&history, "db", 0, 2, 1), []);
    let node = history.query(
        &Measured::Node(NODE),
        &[Gauge::Cpu, Gauge::Memory],
        at(0),
        at(2),
        Span::secs(300),
    );
    assert_eq!(
        node,
        [
            vec![],
            vec![Sample {
                at: at(0).0,
                mean: 4096.0,
                peak: 4096.0
            }]
        ]
    );
}

#[test]
fn every_minute_counts_once_in_every_resolution() {
    let history = open(&MemDisk::new());
    let end = DAY + 3 * HOUR + 20;
    (0..=end).for_each(|minute| record(&history, [minute], (minute % 5) as f64));
    let full = |minutes: std::ops::Range<u64>, step: usize| {
        minutes
            .step_by(step)
            .map(|minute| (minute, 2.0, 4.0))
            .collect::<Vec<_>>()
    };
    let hourly = cpu(&history, "web", 0, end, HOUR);
    assert_eq!(hourly[..27], full(0..DAY + 3 * HOUR, 60));
    assert_eq!(hourly[27..], [(DAY + 3 * HOUR, 40.0 / 21.0, 4.0)]);
    assert_eq!(cpu(&history, "web", 0, end - 1, 5), full(0..end, 5));
    let recent: Vec<_> = (end - 6 * HOUR..=end)
        .map(|minute| (minute, (minute % 5) as f64, (minute % 5) as f64))
        .collect();
    assert_eq!(cpu(&history, "web", end - 6 * HOUR, end, 1), recent);
    assert_eq!(
        cpu(&history, "web", 0, 9, 1),
        full(0..10, 1),
        "coarser steps stand in for expired minutes"
    );
}

#[test]
fn thirty_days_are_kept_and_a_removed_workload_ages_out() {
    let disk = MemDisk::new();
    let history = open(&disk);
    history.record(&observation(at(0), &["removed"], 1.0));
    record(&history, (0..31 * DAY).step_by(60), 1.0);
    assert_eq!(cpu(&history, "removed", 0, 31 * DAY, HOUR), [(0, 1.0, 1.0)]);
    record(&history, [31 * DAY], 1.0);
    assert_eq!(cpu(&history, "removed", 0, 31 * DAY, HOUR), []);
    assert_eq!(
        minutes(&history, 0, 31 * DAY, HOUR),
        (DAY..=31 * DAY).step_by(60).collect::<Vec<_>>()
    );
    assert_eq!(disk.list().unwrap().len(), 25 + 25 + 30);
}

#[test]
fn kill_loses_only_the_open_minute_and_a_clean_stop_loses_nothing() {
    let disk = MemDisk::new();
    record(&open(&disk), 0..=140, 1.0);
    let history = open(&disk);
    assert_eq!(minutes(&history, 0, 140, 1), (0..140).collect::<Vec<_>>());
    record(&history, [141], 2.0);
    history.flush();
    let history = open(&disk);
    record(&history, [141, 300], 4.0);
    assert_eq!(
        cpu(&history, "web", 139, 300, 1),
        [(139, 1.0, 1.0), (141, 3.0, 4.0), (300, 4.0, 4.0)]
    );
}

#[test]
fn budget_drops_the_finest_and_oldest_data_first() {
    const BUDGET: u64 = 3000;
    let disk = MemDisk::new();
    let history = History::open(Box::new(disk.clone()), BUDGET, Box::new(|| true));
    let fill = |range: std::ops::Range<u64>| {
        for minute in range.step_by(30) {
            record(&history, [minute], (minute % HOUR) as f64);
            assert!(disk_usage(&disk) <= BUDGET, "minute {minute}");
        }
    };
    fill(0..5 * DAY);
    assert_eq!(
        minutes(&history, 0, 5 * DAY, HOUR).len(),
        5 * 24,
        "hourly data outlasts finer data"
    );
    assert_eq!(
        cpu(&history, "web", 3 * DAY, 3 * DAY, 5),
        [(3 * DAY, 15.0, 30.0)],
        "only the hour is left"
    );
    fill(5 * DAY..12 * DAY);
    let kept = minutes(&history, 0, 12 * DAY, HOUR);
    assert!(kept[0] > 0 && kept.len() >= 5 * 24, "{kept:?}");
    assert_eq!(kept, (kept[0]..12 * DAY).step_by(60).collect::<Vec<_>>());
}

#[test]
fn damage_loses_only_the_affected_record_or_file() {
    let disk = MemDisk::new();
    let history = open(&disk);
    (0..=4).for_each(|minute| history.record(&observation(at(minute), &["web", "db"], 1.0)));
    let name = |minute: u64| format!("0-{}.seg", START + minute);
    disk.corrupt(&name(0), 11, 1).unwrap();
    disk.corrupt(
        &name(1),
        disk.open(&name(1)).unwrap().len().unwrap() - 5,
        0x80,
    )
    .unwrap();
    disk.open(&name(2)).unwrap().set_len(3).unwrap();
    disk.open("9-9.seg").unwrap();
    let history = open(&disk);
    record(&history, [20], 1.0);
    let mut points = ["web", "db"].map(|workload| cpu(&history, workload, 0, 19, 1));
    points.sort_by_key(Vec::len);
    assert_eq!(
        points,
        [vec![(3, 1.0, 1.0)], vec![(0, 1.0, 1.0), (3, 1.0, 1.0)]]
    );
    assert_eq!(
        disk.list().unwrap(),
        [format!("1-{START}.seg"), "9-9.seg".to_owned()]
    );
}

#[test]
fn full_disk_leaves_a_gap() {
    let disk = MemDisk::new();
    let has_space = Arc::new(AtomicBool::new(true));
    let check = has_space.clone();
    let history = History::open(
        Box::new(disk.clone()),
        u64::MAX,
        Box::new(move || check.load(Ordering::Relaxed)),
    );
    record(&history, 0..=2, 1.0);
    disk.set_capacity(Some(disk_usage(&disk)));
    record(&history, 3..=20, 1.0);
    assert!(!disk.exists(TEMPORARY_FILE).unwrap());
    disk.set_capacity(None);
    has_space.store(false, Ordering::Relaxed);
    record(&history, 21..=40, 1.0);
    has_space.store(true, Ordering::Relaxed);
    record(&history, 41..=42, 1.0);
    assert_eq!(minutes(&open(&disk), 0, 42, 1), [0, 1, 40, 41]);
}

#[test]
fn wrong_clock_deletes_nothing() {
    let history = open(&MemDisk::new());
    record(&history, 0..3 * HOUR, 2.0);
    record(&history, [400 * DAY], 9.0);
    history.record(&observation(Timestamp(5 * MINUTE_MS), &["web"], 9.0));
    // The clock is now an hour behind, so that one minute is measured twice.
    record(&history, [2 * HOUR, 5 * HOUR], 4.0);
    assert_eq!(
        minutes(&history, 0, 5 * HOUR, HOUR),
        [0, HOUR, 2 * HOUR, 5 * HOUR]
    );
    assert_eq!(
        cpu(&history, "web", 2 * HOUR, 2 * HOUR + 1, 1),
        [(2 * HOUR, 3.0, 4.0), (2 * HOUR + 1, 2.0, 2.0)]
    );
}

#[test]
fn subjects_are_bounded_and_nodes_come_first() {
    let history = open(&MemDisk::new());
    let mut observed = observation(at(0), &["web"], 1.0);
    let gauges = Gauges::default().with(Gauge::Cpu, 1.0);
    observed.nodes = (0..=SUBJECTS_MAX as u128)
        .map(|n| (NodeId(uuid::Uuid::from_u128(n)), gauges))
        .collect();
    history.record(&observed);
    assert_eq!(history.read().open_rows.len(), SUBJECTS_MAX);
    assert_eq!(cpu(&history, "web", 0, 0, 1), []);
}

#[test]
fn empty_cluster_writes_nothing() {
    let disk = MemDisk::new();
    let history = open(&disk);
    (0..200).for_each(|minute| history.record(&observation(at(minute), &[], 0.0)));
    history.flush();
    assert!(disk.list().unwrap().is_empty());
}
