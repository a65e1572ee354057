//! Cron schedules: which runs start, across daylight saving changes and leader outages.

use optimus_common::spec::{CronSchedule, MissedRunPolicy, OverlapPolicy};
use proptest::prelude::*;

use super::fleet::*;
use super::*;

fn at(text: &str) -> Timestamp {
    let json = format!("\"{text}\"");
    serde_json::from_str(&json).unwrap()
}

fn scheduled(line: &str, set: impl FnOnce(&mut Schedule)) -> WorkloadSpec {
    let mut schedule = Schedule::from_cron(line);
    set(&mut schedule);
    WorkloadSpec {
        runs: Some(RunPolicy {
            keep: 200,
            ..RunPolicy::default_for(Some(&schedule))
        }),
        schedule: Some(schedule),
        ..job()
    }
}

fn due(fleet: &Fleet, name: &str) -> Vec<Timestamp> {
    fleet
        .runs(name)
        .iter()
        .filter_map(|r| r.scheduled_for)
        .collect()
}

#[test]
fn run_starts_each_minute_with_deterministic_id() {
    let mut fleet = Fleet::new(1);
    let began = fleet.now;
    fleet.deploy("tick", scheduled("* * * * *", |_| {}));
    fleet.advance(185);
    assert_eq!(
        due(&fleet, "tick"),
        [60, 120, 180].map(|s| began + Span::secs(s))
    );
    let run = &fleet.runs("tick")[0];
    assert_eq!(
        (run.id, run.phase),
        (
            scheduled_run_id(&key("tick"), began + Span::secs(60)),
            RunPhase::Succeeded
        )
    );
    assert_eq!(run.local.as_deref(), Some("2026-01-01T00:01:00+00:00[UTC]"));
    fleet.assert_replays();
}

#[test]
fn overlapping_run_follows_overlap_policy() {
    for (overlap, expected) in [
        (OverlapPolicy::Forbid, vec![RunPhase::Active]),
        (
            OverlapPolicy::Replace,
            vec![RunPhase::Cancelled, RunPhase::Cancelled, RunPhase::Active],
        ),
        (OverlapPolicy::Allow, vec![RunPhase::Active; 3]),
    ] {
        let mut fleet = Fleet::new(3);
        fleet.set_script(
            "slow",
            Script {
                takes: Span::secs(1000),
                ..Script::default()
            },
        );
        fleet.deploy("slow", scheduled("* * * * *", |s| s.overlap = overlap));
        fleet.advance(185);
        assert_eq!(fleet.phases("slow"), expected, "{overlap:?}");
        let live = fleet
            .state
            .allocs_of(&key("slow"))
            .filter(|a| a.run && !a.phase().is_terminal())
            .count();
        assert_eq!(
            live,
            if overlap == OverlapPolicy::Allow {
                3
            } else {
                1
            }
        );
        let skipped = fleet.state.job(&key("slow")).unwrap().skipped;
        assert_eq!(
            skipped,
            if overlap == OverlapPolicy::Forbid {
                2
            } else {
                0
            }
        );
    }
}

#[test]
fn missed_runs_follow_missed_policy() {
    let hours = |list: &[u64], began: Timestamp| {
        list.iter()
            .map(|h| began + Span::secs(h * 3600))
            .collect::<Vec<_>>()
    };
    for (missed, expected) in [
        (MissedRunPolicy::Skip, vec![1, 7]),
        (MissedRunPolicy::RunOnce, vec![1, 6, 7]),
        (MissedRunPolicy::RunAll, vec![1, 2, 3, 4, 5, 6, 7]),
    ] {
        let mut fleet = Fleet::new(1);
        let began = fleet.now;
        fleet.deploy("hourly", scheduled("0 * * * *", |s| s.missed = missed));
        fleet.advance_by(3600 + 600, 60);
        fleet.leader = false;
        fleet.now = began + Span::secs(6 * 3600 + 1800);
        fleet.leader = true;
        fleet.advance_by(3600, 5);
        assert_eq!(due(&fleet, "hourly"), hours(&expected, began), "{missed:?}");
        assert!(
            fleet
                .phases("hourly")
                .iter()
                .all(|p| *p == RunPhase::Succeeded)
        );
        fleet.assert_replays();
    }
}

#[test]
fn missed_run_does_not_start_while_another_is_active() {
    let mut fleet = Fleet::new(1);
    fleet.set_script(
        "hourly",
        Script {
            takes: Span::secs(20_000),
            ..Script::default()
        },
    );
    fleet.deploy("hourly", scheduled("0 * * * *", |_| {}));
    fleet.advance_by(3660, 60);
    fleet.now = fleet.now + Span::secs(3 * 3600);
    fleet.advance(5);
    assert_eq!(fleet.phases("hourly"), [RunPhase::Active]);
}

#[test]
fn stopped_job_does_not_catch_up_on_runs() {
    let mut fleet = Fleet::new(1);
    fleet.deploy(
        "hourly",
        scheduled("0 * * * *", |s| s.missed = MissedRunPolicy::RunAll),
    );
    fleet.advance(5);
    fleet.apply(Command::StopWorkload { key: key("hourly") });
    fleet.advance_by(5 * 3600, 600);
    let deployment = DeploymentId(id(99));
    fleet.apply(Command::Restart {
        key: key("hourly"),
        deployment,
    });
    fleet.advance(5);
    assert!(fleet.runs("hourly").is_empty());
}

#[test]
fn release_at_the_scheduled_time_loses_no_run() {
    let mut fleet = Fleet::new(1);
    let spec = scheduled("* * * * *", |_| {});
    let began = fleet.now;
    fleet.deploy("tick", spec.clone());
    fleet.advance(59);
    fleet.leader = false;
    fleet.now = fleet.now + Span::secs(2);
    fleet.deploy("tick", with_version(spec, 2));
    fleet.leader = true;
    fleet.advance(3);
    assert_eq!(due(&fleet, "tick"), [began + Span::secs(60)]);
}

#[test]
fn repeated_proposal_creates_one_run() {
    let mut fleet = Fleet::new(1);
    fleet.deploy(
        "tick",
        scheduled("* * * * *", |s| s.overlap = OverlapPolicy::Allow),
    );
    fleet.advance(5);
    fleet.now = fleet.now + Span::secs(58);
    let outcome = reconciler::reconcile(&fleet.state, fleet.now, &mut || AllocId(id(5)));
    for _ in 0..3 {
        // A later leader repeats an earlier leader's proposal.
        outcome
            .commands
            .iter()
            .for_each(|command| drop(fleet.apply(command.clone())));
    }
    fleet.advance(5);
    assert_eq!(fleet.runs("tick").len(), 1);
}

#[test]
fn jitter_is_deterministic_and_bounded() {
    let mut schedule = Schedule::from_cron("0 * * * *");
    schedule.jitter = Span::secs(300);
    let dues: Vec<ScheduledTime> = std::iter::successors(
        optimus_core::jobs::next_due(&key("j"), &schedule, at("2026-01-01T00:00:00Z")),
        |d| optimus_core::jobs::next_due(&key("j"), &schedule, d.at),
    )
    .take(50)
    .collect();
    assert!(
        dues.iter()
            .all(|d| d.start_at >= d.at && d.start_at <= d.at + schedule.jitter)
    );
    let different: std::collections::BTreeSet<u64> =
        dues.iter().map(|d| d.start_at.since(d.at).0).collect();
    assert!(different.len() > 40);
}

const ZONES: [&str; 5] = [
    "UTC",
    "Europe/Berlin",
    "America/New_York",
    "Australia/Lord_Howe",
    "Africa/Casablanca",
];
const LINES: [&str; 5] = [
    "30 2 * * *",
    "0 */2 * * *",
    "15,45 1-3 * * *",
    "0 3 * * 0",
    "*/20 * * * *",
];
/// Days around these zones' daylight saving changes.
const BEGINS: [&str; 4] = [
    "2026-03-07T12:00:00Z",
    "2026-03-28T12:00:00Z",
    "2026-10-24T12:00:00Z",
    "2026-10-31T12:00:00Z",
];

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases / 8, ..ProptestConfig::default() })]

    /// Across any leader outages, no scheduled time gets two runs, and each time that had a leader gets one. With
    /// `run_all`, every time gets one.
    #[test]
    fn property_no_run_is_doubled_or_lost(
        zone in 0..ZONES.len(), line in 0..LINES.len(), begin in 0..BEGINS.len(),
        outages in prop::collection::vec((1u64..8, 1u64..10), 1..8), all in any::<bool>(),
    ) {
        let mut fleet = Fleet::at(2, at(BEGINS[begin]));
        fleet.set_script("j", Script { takes: Span::secs(1), ..Script::default() });
        let spec = scheduled(LINES[line], |s| {
            s.timezone = ZONES[zone].into();
            s.overlap = OverlapPolicy::Allow;
            s.missed = if all { MissedRunPolicy::RunAll } else { MissedRunPolicy::Skip };
        });
        let table = CronSchedule::parse(spec.schedule.as_ref().unwrap()).unwrap();
        let began = fleet.now;
        fleet.deploy("j", spec);
        fleet.advance_by(30, 10);
        let mut leader_periods: Vec<(Timestamp, Timestamp)> = vec![];
        for (with, without) in outages {
            let from = fleet.now;
            fleet.advance_by(with * 3600, 30);
            leader_periods.push((from, fleet.now));
            fleet.now = fleet.now + Span::secs(without * 3600 + 17);
        }
        fleet.advance_by(120, 10);
        let (due, _) = table.between(began, fleet.now, 10_000);
        let runs = due_all(&fleet);
        let unique: std::collections::BTreeSet<Timestamp> = runs.iter().copied().collect();
        prop_assert_eq!(unique.len(), runs.len(), "a scheduled time has two runs");
        for instance in due {
            let in_time = leader_periods.iter().any(|(from, to)| (*from + Span::secs(1)..=*to).contains(&instance.at));
            // At most 50 runs per outage are caught up. The longest outage here misses 30.
            if in_time || all {
                prop_assert!(unique.contains(&instance.at), "{} has no run", instance.local);
            }
        }
        fleet.assert_replays();
    }
}

fn due_all(fleet: &Fleet) -> Vec<Timestamp> {
    // The run history is bounded, so replay the log to count every run that was started.
    let mut found: Vec<Timestamp> = Vec::new();
    let mut seen = 0;
    fleet.replay(|_, state| {
        for run in state.runs_of(&key("j")).filter(|r| r.number > seen) {
            found.extend(run.scheduled_for);
        }
        seen = state.job(&key("j")).map_or(0, |row| row.newest);
    });
    found
}
