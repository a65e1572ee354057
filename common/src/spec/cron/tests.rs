//! Tests for cron schedules, especially across daylight saving changes.

#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;

fn cron_schedule(cron: &str, zone: &str) -> CronSchedule {
    CronSchedule::parse(&Schedule {
        timezone: zone.into(),
        ..Schedule::from_cron(cron)
    })
    .unwrap()
}

fn at(text: &str) -> Timestamp {
    Timestamp(text.parse::<Instant>().unwrap().as_millisecond() as u64)
}

fn locals(cron: &str, zone: &str, after: &str, n: usize) -> Vec<String> {
    let table = cron_schedule(cron, zone);
    let first = table.after(at(after));
    std::iter::successors(first, |last| table.after(last.at))
        .take(n)
        .map(|i| i.local)
        .collect()
}

#[test]
fn loose_expressions_of_earlier_releases_keep_their_meaning() {
    let next = |cron| locals(cron, "UTC", "2026-03-28T00:00:00Z", 5);
    for (loose, strict) in [
        ("0,30, 3 * * sat-sun", "0,30 3 * * 6,0"),
        ("0 0 * mon *", "0 0 * 1 *"),
        ("0 0 L * 1,L", "0 0 L * 1"),
    ] {
        assert_eq!(next(loose), next(strict), "{loose}");
    }
}

#[test]
fn fixed_time_in_dst_gap_runs_after_the_gap() {
    assert_eq!(
        locals("30 2 * * *", "Europe/Berlin", "2026-03-28T00:00:00Z", 3),
        [
            "2026-03-28T02:30:00+01:00[Europe/Berlin]",
            "2026-03-29T03:00:00+02:00[Europe/Berlin]",
            "2026-03-30T02:30:00+02:00[Europe/Berlin]"
        ]
    );
}

#[test]
fn a_fixed_time_in_the_repeated_hour_runs_once() {
    assert_eq!(
        locals("30 2 * * *", "Europe/Berlin", "2026-10-24T12:00:00Z", 2),
        [
            "2026-10-25T02:30:00+02:00[Europe/Berlin]",
            "2026-10-26T02:30:00+01:00[Europe/Berlin]"
        ]
    );
}

#[test]
fn interval_continues_through_repeated_dst_hour() {
    let found = locals("*/30 * * * *", "Europe/Berlin", "2026-10-24T23:59:00Z", 5);
    assert_eq!(
        found[..4].iter().map(|l| &l[11..22]).collect::<Vec<_>>(),
        ["02:00:00+02", "02:30:00+02", "02:00:00+01", "02:30:00+01"]
    );
    assert!(found[4].contains("T03:00"));
}

#[test]
fn invalid_expression_or_zone_is_rejected() {
    let refused = |cron: &str, zone: &str| {
        CronSchedule::parse(&Schedule {
            timezone: zone.into(),
            ..Schedule::from_cron(cron)
        })
        .unwrap_err()
    };
    assert!(matches!(refused("* * * *", "UTC"), CronError::Line(_)));
    assert!(matches!(refused("* * * * * *", "UTC"), CronError::Line(_)));
    assert!(matches!(refused("61 * * * *", "UTC"), CronError::Line(_)));
    assert!(matches!(refused("0 0 30 2 *", "UTC"), CronError::Line(_)));
    assert!(matches!(
        refused("0 0 * * *", "Europe/Berln"),
        CronError::Zone(_)
    ));
    assert!(matches!(
        refused("0 0 * * *", "../../etc/passwd"),
        CronError::Zone(_)
    ));
}

#[test]
fn between_returns_newest_occurrences_without_a_full_scan() {
    let table = cron_schedule("* * * * *", "UTC");
    let (newest, truncated) =
        table.between(at("2020-01-01T00:00:00Z"), at("2026-01-01T00:00:30Z"), 3);
    assert!(truncated);
    assert_eq!(
        newest.iter().map(|i| i.at).collect::<Vec<_>>(),
        ["23:58", "23:59"]
            .map(|t| at(&format!("2025-12-31T{t}:00Z")))
            .into_iter()
            .chain([at("2026-01-01T00:00:00Z")])
            .collect::<Vec<_>>()
    );
    let (none, truncated) =
        table.between(at("2026-01-01T00:00:00Z"), at("2026-01-01T00:00:59Z"), 3);
    assert!(none.is_empty() && !truncated);
}

const ZONES: [&str; 8] = [
    "UTC",
    "Europe/Berlin",
    "America/New_York",
    "America/Sao_Paulo",
    "Australia/Lord_Howe", // shifts by half an hour
    "Asia/Kathmandu",
    "Africa/Casablanca", // changes around Ramadan
    "Pacific/Apia",      // skipped a whole day
];

/// An oracle that is independent of croner. It finds the occurrences of a fixed daily time by checking the local clock
/// at every minute.
fn expected(hour: i8, minute: i8, zone: &TimeZone, from: Timestamp, days: u64) -> Vec<Timestamp> {
    let mut found = Vec::new();
    let mut seen: Option<jiff::civil::Date> = None;
    let mut before: Option<ZonedDateTime> = None;
    for n in 0..=days * 24 * 60 {
        let now = Instant::from_millisecond((from.0 + n * 60_000) as i64)
            .unwrap()
            .to_zoned_datetime(zone.clone());
        let wanted = now.date().at(hour, minute, 0, 0);
        // The local clock shows the time or has just jumped over it.
        let jumped = before.as_ref().is_some_and(|b| {
            b.date() == now.date() && b.datetime() < wanted && now.datetime() > wanted
        });
        if (now.datetime() == wanted || jumped) && seen != Some(now.date()) {
            seen = Some(now.date());
            if n > 0 {
                found.push(Timestamp(from.0 + n * 60_000));
            }
        }
        before = Some(now);
    }
    found
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    /// In every zone and across every clock change, a daily schedule fires exactly once per day.
    #[test]
    fn a_daily_run_happens_once_each_day(zone in 0..ZONES.len(), hour in 0i8..24, minute in 0i8..60, day in 0u64..300) {
        let from = Timestamp(at("2026-01-01T00:00:00Z").0 + day * 86_400_000);
        let zone_of = zone_of(ZONES[zone]);
        let table = cron_schedule(&format!("{minute} {hour} * * *"), ZONES[zone]);
        let until = Timestamp(from.0 + 120 * 86_400_000);
        let found: Vec<Timestamp> = table.occurrences(from, until).iter().map(|i| i.at).collect();
        prop_assert_eq!(found, expected(hour, minute, &zone_of, from, 120));
    }

    /// The next occurrence is later than the starting time, and there is none in between.
    #[test]
    fn next_occurrence_is_the_earliest_later_one(zone in 0..ZONES.len(), step in 1u32..60, offset in 0u64..31_536_000) {
        let table = cron_schedule(&format!("*/{step} * * * *"), ZONES[zone]);
        let from = Timestamp(at("2026-01-01T00:00:00Z").0 + offset * 1000);
        let next = table.after(from).unwrap();
        prop_assert!(next.at > from);
        prop_assert_eq!(table.after(Timestamp(next.at.0 - 1)).unwrap(), next);
    }
}

fn zone_of(name: &str) -> TimeZone {
    super::zone(name).unwrap()
}
