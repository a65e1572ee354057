//! Tests of each mind's proposals and votes.
#![allow(clippy::unwrap_used)]

use optimus_api_types::council::*;
use optimus_common::gauge::{Finite, Gauge};
use optimus_common::model::diagnosis::{Cause, Confidence, Remedy};
use optimus_common::{Bytes, Millicores, Name, codec};

use super::*;
use crate::council::facts::looks_secret;

const NOW: Timestamp = Timestamp(100 * DAY.0);

/// Returns the snapshot of a healthy service with 512 MiB, after `change`.
fn snapshot(change: impl FnOnce(&mut WorkloadFacts, &mut Outlook)) -> CouncilSnapshot {
    let mut facts = WorkloadFacts {
        kind: Kind::Service,
        release: 2,
        replicas: 2,
        autoscaled: false,
        limits: ReplicaLimits {
            cpu: Millicores(500),
            cpu_request: None,
            memory_request: Bytes::mib(512),
            memory_limit: Bytes::mib(512),
        },
        quota_headroom: Headroom::default(),
        node_headroom: Headroom::default(),
        maximum: Headroom::default(),
        frozen: false,
        findings: vec![],
        last_oom: None,
        raised_at: None,
        rollback: None,
        volumes: vec![],
        backups: BackupCoverage::Unconfigured,
        secret_variables: vec![],
        runs_as_root: false,
    };
    let mut outlook = Outlook::default();
    change(&mut facts, &mut outlook);
    let subject = CouncilSubject::Cluster;
    let workload = Some(facts);
    CouncilSnapshot {
        subject,
        at: NOW,
        index: 1,
        weights: Default::default(),
        open: Default::default(),
        outlook,
        workload,
    }
}

fn finding(cause: Cause, remedy: Option<Remedy>) -> Vec<Finding> {
    vec![Finding {
        subcause: None,
        cause,
        confidence: Confidence::High,
        summary: "it fails".into(),
        evidence: vec![],
        fix: "fix it".into(),
        remedy,
    }]
}

fn forecast(kind: ForecastKind, days: u64) -> Vec<Forecast> {
    let used_percent = Finite::new(80.0);
    let percent_per_day = Finite::new(5.0);
    vec![Forecast {
        kind,
        name: "a".into(),
        used_percent,
        percent_per_day,
        full_at: Some(NOW + Span(days * DAY.0)),
    }]
}

fn out_of_memory(facts: &mut WorkloadFacts, _: &mut Outlook) {
    facts.findings = finding(
        Cause::OutOfMemory,
        Some(Remedy::RaiseMemory {
            limit: Bytes::mib(1024),
        }),
    );
    facts.last_oom = Some(OomKill {
        at: NOW,
        limit: Bytes::mib(512),
    });
}

fn bad_release(facts: &mut WorkloadFacts, _: &mut Outlook) {
    facts.findings = finding(Cause::BadRelease, Some(Remedy::RollBack { release: 1 }));
    facts.rollback = Some(RollbackFacts {
        release: 1,
        restores_secrets: false,
        runs_as_root: false,
        follows_migration: false,
    });
}

fn oversized(_: &mut WorkloadFacts, outlook: &mut Outlook) {
    let size = RecommendedSize {
        limit: 32 << 20,
        peak: 4 << 20,
        saving: 960 << 20,
        risk: Finite::new(0.002),
    };
    outlook.memory = Some(ResourceSizing {
        current: 512 << 20,
        history: DAY,
        history_needed: None,
        recommended: Some(size),
    });
}

type Change = fn(&mut WorkloadFacts, &mut Outlook);

fn both(first: Change, second: Change) -> CouncilSnapshot {
    snapshot(|facts, outlook| {
        first(facts, outlook);
        second(facts, outlook);
    })
}

#[test]
fn each_problem_gets_one_proposal_that_replays_from_stored_bytes() {
    let cases: [(Change, Mind, Topic, Option<&str>); 14] = [
        (
            out_of_memory,
            Mind::Reliability,
            Topic::RaiseMemory,
            Some("set memory = \"1G\""),
        ),
        (
            |_, o| o.forecasts = forecast(ForecastKind::Memory, 1),
            Mind::Reliability,
            Topic::RaiseMemory,
            Some("set memory = \"1G\""),
        ),
        (
            bad_release,
            Mind::Reliability,
            Topic::RollBack,
            Some("roll back from release 2 to release 1"),
        ),
        (
            |f, _| f.findings = finding(Cause::WrongPort, None),
            Mind::Reliability,
            Topic::Fault,
            None,
        ),
        (
            |f, _| {
                f.findings = finding(
                    Cause::CpuThrottling,
                    Some(Remedy::RaiseCpu {
                        cpu: Millicores(1000),
                    }),
                )
            },
            Mind::Performance,
            Topic::RaiseCpu,
            Some("set cpu = 1"),
        ),
        (
            |_, o| {
                o.unusual_load = Some(UnusualLoad {
                    metric: Gauge::RequestRate,
                    value: Finite::new(90.0),
                    expected: Finite::new(9.0),
                })
            },
            Mind::Performance,
            Topic::UnusualLoad,
            None,
        ),
        (
            |_, o| o.forecasts = forecast(ForecastKind::Disk, 3),
            Mind::Capacity,
            Topic::DiskFull,
            None,
        ),
        (
            |_, o| o.forecasts = forecast(ForecastKind::Volume, 3),
            Mind::Capacity,
            Topic::DiskFull,
            None,
        ),
        (
            |_, o| o.forecasts = forecast(ForecastKind::NodeLoss, 10),
            Mind::Capacity,
            Topic::NodeLoss,
            None,
        ),
        (
            oversized,
            Mind::Cost,
            Topic::LowerLimits,
            Some("set memory = \"32M\""),
        ),
        (
            |f, _| f.secret_variables = vec!["DB_PASSWORD".into()],
            Mind::Security,
            Topic::SecretInEnv,
            None,
        ),
        (
            |f, _| f.runs_as_root = true,
            Mind::Security,
            Topic::RunsAsRoot,
            None,
        ),
        (
            |f, _| f.volumes = vec![Name::new("data").unwrap()],
            Mind::DataProtection,
            Topic::Backups,
            None,
        ),
        (
            |f, _| f.backups = BackupCoverage::Late,
            Mind::DataProtection,
            Topic::Backups,
            None,
        ),
    ];
    for (change, mind, topic, action) in cases {
        let snapshot = snapshot(change);
        let found = deliberate(&snapshot);
        let [only] = &found[..] else {
            panic!("{topic}: {found:#?}")
        };
        assert_eq!(
            (only.mind, only.topic, only.verdict, only.votes.len()),
            (mind, topic, CouncilVerdict::Recommended, 6)
        );
        assert_eq!(
            only.action.map(|action| action.to_string()).as_deref(),
            action
        );
        assert!(
            !only.evidence.is_empty() && only.checks.is_empty() == action.is_none(),
            "{only:#?}"
        );
        assert_eq!(
            deliberate(&codec::from_msgpack(&codec::to_msgpack(&snapshot)).unwrap()),
            found
        );
    }
}

#[test]
fn nothing_is_proposed_without_a_reason() {
    let nothing: Change = |_, _| {};
    let cases: [(Change, Change); 4] = [
        (nothing, nothing),
        (nothing, |_, o| {
            o.forecasts = forecast(ForecastKind::Disk, 10)
        }),
        (oversized, |f, _| f.raised_at = Some(NOW - DAY)),
        (oversized, |f, _| f.kind = Kind::Job),
    ];
    for (first, second) in cases {
        assert_eq!(deliberate(&both(first, second)), []);
    }
    let raised = both(out_of_memory, |f, _| {
        f.limits = f.limits.with_memory(Bytes::mib(1024))
    });
    assert!(
        deliberate(&raised)
            .iter()
            .all(|found| found.action.is_none()),
        "a kill under the old limit was already acted on"
    );
}

#[test]
fn open_recommendation_survives_a_small_improvement() {
    let improved = CouncilSnapshot {
        open: [Topic::DiskFull].into(),
        ..snapshot(|_, o| o.forecasts = forecast(ForecastKind::Disk, 10))
    };
    assert_eq!(deliberate(&improved).len(), 1);
}

#[test]
fn hard_invariants_are_vetoes() {
    let cases: [(Change, Change, Mind); 7] = [
        (out_of_memory, |f, _| f.frozen = true, Mind::Reliability),
        (
            oversized,
            |f, _| {
                f.last_oom = Some(OomKill {
                    at: NOW - DAY,
                    limit: Bytes::mib(64),
                })
            },
            Mind::Reliability,
        ),
        (
            out_of_memory,
            |f, _| f.quota_headroom.memory = Some(Bytes::mib(100)),
            Mind::Capacity,
        ),
        (
            out_of_memory,
            |f, _| f.maximum.memory = Some(Bytes::mib(512)),
            Mind::Capacity,
        ),
        (
            bad_release,
            |f, _| f.rollback.as_mut().unwrap().restores_secrets = true,
            Mind::Security,
        ),
        (
            bad_release,
            |f, _| f.rollback.as_mut().unwrap().runs_as_root = true,
            Mind::Security,
        ),
        (
            bad_release,
            |f, _| f.volumes = vec![Name::new("data").unwrap()],
            Mind::DataProtection,
        ),
    ];
    for (problem, invariant, mind) in cases {
        let found = deliberate(&both(problem, invariant)).remove(0);
        let vetoes: Vec<Mind> = found
            .votes
            .iter()
            .filter(|vote| vote.stance == Stance::Veto)
            .map(|vote| vote.mind)
            .collect();
        assert_eq!(
            (found.verdict, vetoes),
            (CouncilVerdict::Vetoed, vec![mind])
        );
    }
}

#[test]
fn weights_decide_whether_dissent_prevails() {
    let mut snapshot = both(oversized, |f, _| f.replicas = 1);
    let found = deliberate(&snapshot).remove(0);
    assert_eq!(
        (found.verdict, found.votes[0].stance),
        (CouncilVerdict::Recommended, Stance::Against)
    );
    snapshot.weights.insert(Mind::Reliability, 2000);
    assert_eq!(deliberate(&snapshot)[0].verdict, CouncilVerdict::Contested);
}

#[test]
fn secrets_are_recognized_by_name_or_value() {
    for (name, value, expected) in [
        ("DB_PASSWORD", "correct horse", true),
        ("DATABASE_URL", "postgres://app:hunter2@db/shop", true),
        (
            "DATABASE_URL",
            "postgres://app:{{ secret.DB }}@db/shop",
            false,
        ),
        ("HOME_URL", "https://example.com:8443/@ana", false),
        ("DB_PASSWORD", "{{ secret.DB }}", false),
        ("DB_PASSWORD_FILE", "run/password", false),
        ("REQUIRE_TOKEN", "false", false),
    ] {
        assert_eq!(looks_secret(name, value), expected, "{name}={value}");
    }
}

#[test]
fn a_cpu_range_gets_a_higher_limit_or_a_lower_request() {
    let range: Change = |facts, _| {
        facts.limits.cpu = Millicores(2000);
        facts.limits.cpu_request = Some(Millicores(1000));
        facts.quota_headroom.cpu = Some(Millicores(0));
    };
    let throttled: Change = |facts, _| {
        facts.findings = finding(
            Cause::CpuThrottling,
            Some(Remedy::RaiseCpu {
                cpu: Millicores(4000),
            }),
        );
    };
    let idle: Change = |_, outlook| {
        let size = RecommendedSize {
            limit: 100,
            peak: 20,
            saving: 1800,
            risk: Finite::new(0.002),
        };
        outlook.cpu = Some(ResourceSizing {
            current: 1000,
            history: DAY,
            history_needed: None,
            recommended: Some(size),
        });
    };
    for (change, action) in [
        (throttled, "set cpu = \"1..4\""),
        (idle, "set cpu = \"0.1..2\""),
    ] {
        let found = deliberate(&both(range, change));
        assert_eq!(found[0].action.unwrap().to_string(), action);
        assert_eq!(found[0].verdict, CouncilVerdict::Recommended);
    }
}
