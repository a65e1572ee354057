//! Recommendations in the state, the safeguards of self-healing, and outcomes.

use optimus_analysis::Sample as Point;
use optimus_api_types::council::CouncilRound;
use optimus_common::environment::{EnvironmentRules, FrozenUntil};
use optimus_common::gauge::Gauge;
use optimus_common::model::council::{
    CouncilSubject, CouncilVerdict, HealingAction, HealingMode, HealingPolicyRequest, Mind,
    RecommendationStatus as Status, RecommendationTopic as Topic, Stance,
};
use optimus_common::model::diagnosis::{Cause, Confidence, Finding, Remedy};
use optimus_common::reason::Oom;
use optimus_core::healing;
use optimus_core::observation::Measured;
use optimus_insight::council::{self, Changes, Sources};
use proptest::prelude::{ProptestConfig, any, prop, prop_assert, proptest};

use super::fleet::{Fleet, node, service};
use super::*;

const MIB: f64 = 1_048_576.0;

fn environment() -> EnvironmentKey {
    EnvironmentKey::for_workload(&key("web"))
}

fn web() -> CouncilSubject {
    CouncilSubject::Workload(key("web"))
}

/// Starts two replicas of `web` with 512 MiB each, and makes every action automatic.
fn cluster() -> Fleet {
    let mut fleet = Fleet::new(2);
    let resources = Resources {
        memory_request: Bytes::mib(512),
        memory_limit: Bytes::mib(512),
        ..service(2).resources
    };
    fleet.deploy(
        "web",
        WorkloadSpec {
            resources,
            ..service(2)
        },
    );
    fleet.advance(10);
    set_mode(&mut fleet, HealingMode::Auto);
    fleet
}

fn set_mode(fleet: &mut Fleet, mode: HealingMode) {
    let change = HealingPolicyRequest {
        modes: HealingAction::ALL
            .iter()
            .map(|kind| (*kind, mode))
            .collect(),
        watch: Some(Span::secs(20)),
    };
    fleet.apply(Command::Council(CouncilChange::SetPolicy {
        environment: environment(),
        change,
    }));
}

fn set_rules(fleet: &mut Fleet, rules: EnvironmentRules) {
    fleet.apply(Command::SetEnvironment {
        key: environment(),
        rules,
        if_revision: None,
    });
}

fn freeze(fleet: &mut Fleet) {
    let frozen = Some(FrozenUntil {
        until: fleet.now + Span::secs(60),
        why: None,
    });
    set_rules(
        fleet,
        EnvironmentRules {
            frozen,
            ..EnvironmentRules::default()
        },
    );
}

fn set_quota(fleet: &mut Fleet) {
    let quota = Quota {
        memory: Some(Bytes::mib(1100)),
        ..Quota::default()
    };
    fleet.apply(Command::SetQuota {
        key: QuotaKey {
            project: environment().project,
            environment: None,
        },
        quota,
    });
}

fn limit(fleet: &Fleet) -> Bytes {
    let release = fleet.state.workload(&key("web")).unwrap().release;
    fleet
        .state
        .release(&key("web"), release)
        .unwrap()
        .spec
        .resources
        .memory_limit
}

/// Calls `read` with a history in which `value` gives each gauge's value by its age in hours.
fn with_history<T>(
    fleet: &Fleet,
    value: impl Fn(Gauge, f64) -> Option<f64>,
    read: impl FnOnce(Sources<'_>) -> T,
) -> T {
    let history = |_: &Measured,
                   gauges: &[Gauge],
                   from: Timestamp,
                   to: Timestamp,
                   step: Span|
     -> Vec<Vec<Point>> {
        let point = |gauge, at: u64| {
            value(gauge, (to.0 - at) as f64 / 3_600_000.0).map(|mean| Point {
                at,
                mean,
                peak: mean,
            })
        };
        gauges
            .iter()
            .map(|gauge| {
                (from.0..=to.0)
                    .step_by(step.0 as usize)
                    .filter_map(|at| point(*gauge, at))
                    .collect()
            })
            .collect()
    };
    read(Sources {
        state: &fleet.state,
        observation: None,
        history: &history,
        now: fleet.now,
    })
}

fn round_on(
    fleet: &mut Fleet,
    subject: CouncilSubject,
    findings: Vec<Finding>,
    value: impl Fn(Gauge, f64) -> Option<f64>,
) -> CouncilRound {
    let mut changes = Changes::default();
    changes.add(
        &fleet.state,
        with_history(fleet, value, |sources| {
            council::snapshot(sources, subject, findings)
        }),
    );
    let (commands, round) = changes.into_commands(&fleet.state);
    for change in commands {
        fleet.apply(Command::Council(change));
    }
    round
}

/// Deliberates on `web`, which has always used this much memory. Returns the numbers of writes and withdrawals.
fn round(fleet: &mut Fleet, used_mib: f64) -> (u32, u32) {
    let round = round_on(fleet, web(), vec![], |gauge, _| {
        (gauge == Gauge::ReplicaMemory).then_some(used_mib * MIB)
    });
    (round.recorded, round.withdrawn)
}

/// Records that a replica was killed at the current limit.
fn kill(fleet: &mut Fleet) {
    let oom = Some(Oom {
        limit: limit(fleet),
        peak: limit(fleet),
        kills: 1,
        by_host: false,
    });
    let last_exit = Some(Exit {
        code: None,
        signal: Some(9),
        oom,
        at: fleet.now,
        ran_for: Span::secs(5),
    });
    let Some(id) = fleet
        .state
        .allocs_of(&key("web"))
        .find(|alloc| alloc.run)
        .map(|alloc| alloc.id)
    else {
        return;
    };
    fleet.state.change_alloc(id, |alloc| {
        alloc.status = alloc
            .status
            .as_deref()
            .cloned()
            .map(|old| Arc::new(AllocStatus { last_exit, ..old }))
    });
}

fn run_out_of_memory(fleet: &mut Fleet) {
    kill(fleet);
    let remedy = Some(Remedy::RaiseMemory {
        limit: Bytes(limit(fleet).0 * 2),
    });
    let summary = "killed".to_owned();
    let fix = "raise it".to_owned();
    round_on(
        fleet,
        web(),
        vec![Finding {
            subcause: None,
            cause: Cause::OutOfMemory,
            confidence: Confidence::High,
            summary,
            evidence: vec![],
            fix,
            remedy,
        }],
        |_, _| None,
    );
}

fn newest(fleet: &Fleet) -> (RecommendationKey, Arc<RecommendationRow>) {
    fleet
        .state
        .council
        .recommendations
        .iter()
        .max_by_key(|(key, _)| key.1)
        .map(|(key, row)| (key.clone(), row.clone()))
        .unwrap()
}

fn new_deployment(fleet: &Fleet) -> DeploymentId {
    DeploymentId(id(5_000_000 + u128::from(fleet.state.index)))
}

/// Applies the newest recommendation.
fn apply(fleet: &mut Fleet, by: Applicant) -> Result<(), CouncilError> {
    let (key, row) = newest(fleet);
    let deployment = new_deployment(fleet);
    match fleet.apply(Command::Council(CouncilChange::Apply {
        key,
        revision: row.revision,
        by,
        deployment,
    })) {
        ApplyResult::Done { .. } => Ok(()),
        ApplyResult::Refused(CommandError::Council(error)) => Err(error),
        other => panic!("{other:?}"),
    }
}

/// Records the outcome of the newest recommendation if it is known, and returns its status.
fn conclude(fleet: &mut Fleet) -> Status {
    let (key, row) = newest(fleet);
    let deployment = new_deployment(fleet);
    if let Some((outcome, detail)) = with_history(
        fleet,
        |_, _| None,
        |sources| council::measure(sources, &row),
    ) {
        fleet.apply(Command::Council(CouncilChange::Conclude {
            key,
            outcome,
            detail,
            deployment,
        }));
    }
    newest(fleet).1.status
}

#[test]
fn only_changes_that_matter_are_written() {
    let mut fleet = cluster();
    assert_eq!(round(&mut fleet, 450.0), (0, 0));
    assert_eq!(
        [100.0, 101.0, 113.0, 450.0].map(|used| round(&mut fleet, used)),
        [(1, 0), (0, 0), (1, 0), (0, 1)]
    );
    assert_eq!(
        (newest(&fleet).0.1, newest(&fleet).1.status),
        (1, Status::Withdrawn)
    );

    round(&mut fleet, 100.0);
    assert!(council::replay(&newest(&fleet).1).identical);
    assert_eq!(
        State::from_bytes(&fleet.state.to_bytes()).unwrap(),
        fleet.state
    );
    fleet.apply(Command::Council(CouncilChange::Dismiss {
        key: newest(&fleet).0,
        reason: None,
    }));
    assert_eq!(
        [450.0, 4.0].map(|used| round(&mut fleet, used)),
        [(0, 0); 2],
        "a dismissal must outlast a short improvement"
    );

    fleet.apply(Command::RemoveWorkload { key: key("web") });
    fleet.advance(60);
    assert!(fleet.state.council.recommendations.is_empty());
}

#[test]
fn mode_off_withdraws_the_recommendation() {
    let mut fleet = cluster();
    round(&mut fleet, 4.0);
    set_mode(&mut fleet, HealingMode::Off);
    assert_eq!(
        [4.0, 4.0].map(|used| round(&mut fleet, used)),
        [(0, 1), (0, 0)]
    );
}

#[test]
fn steady_growth_is_forecast_once() {
    // Each resource is at 80% and gains 10 percentage points a day. In the pool, both nodes reserve half of that.
    for (subject, gauge, scale, topic) in [
        (
            CouncilSubject::Node(node(0)),
            Gauge::DiskPercent,
            1.0,
            Topic::DiskFull,
        ),
        (
            CouncilSubject::Cluster,
            Gauge::ReservedPercent,
            0.5,
            Topic::NodeLoss,
        ),
    ] {
        let mut fleet = cluster();
        let growth = |wanted, age: f64| {
            (wanted == gauge && age < 96.0).then_some(scale * (80.0 - age * 10.0 / 24.0))
        };
        assert_eq!(
            [(); 2].map(|()| round_on(&mut fleet, subject.clone(), vec![], growth).recorded),
            [1, 0],
            "{topic}"
        );
        let found = newest(&fleet).1.deliberation.clone();
        // The pool's current reservations are taken from the state: 1 of 8 GiB.
        let expected_hours = if topic == Topic::DiskFull { 48 } else { 210 };
        assert_eq!(
            (
                found.topic,
                (found.due.unwrap().since(fleet.now).0 + 1_800_000) / 3_600_000
            ),
            (topic, expected_hours)
        );
    }
}

#[test]
fn automatic_growth_stops_at_the_ceiling() {
    let mut fleet = cluster();
    for expected in [1024, 2048] {
        run_out_of_memory(&mut fleet);
        assert_eq!(
            (apply(&mut fleet, Applicant::Council), limit(&fleet)),
            (Ok(()), Bytes::mib(expected))
        );
        fleet.advance(10);
        assert_eq!(conclude(&mut fleet), Status::Watching);
        fleet.advance(30);
        assert_eq!(conclude(&mut fleet), Status::Succeeded);
    }
    assert_eq!(fleet.state.council.weights[&Mind::Reliability], 1210);
    run_out_of_memory(&mut fleet);
    assert_eq!(
        apply(&mut fleet, Applicant::Council),
        Err(CouncilError::Ceiling)
    );
    assert_eq!(
        apply(
            &mut fleet,
            Applicant::User {
                override_reason: None
            }
        ),
        Ok(())
    );
}

#[test]
fn resize_is_an_override_that_survives_a_deploy() {
    let mut fleet = cluster();
    let mut file = (*super::overrides::current(&fleet.state).spec).clone();
    run_out_of_memory(&mut fleet);
    assert_eq!(apply(&mut fleet, Applicant::Council), Ok(()));
    fleet.advance(10);
    file.env.insert("VERSION".into(), "2".into());
    fleet.deploy("web", file);
    let release = super::overrides::current(&fleet.state);
    assert_eq!((release.number, limit(&fleet)), (3, Bytes::mib(1024)));
    assert_eq!(
        release.override_entries()["memory"].by,
        optimus_core::state::COUNCIL_NAME
    );
}

#[test]
fn harmful_automatic_change_is_undone_and_not_retried() {
    let mut fleet = cluster();
    round(&mut fleet, 4.0);
    assert_eq!(
        (apply(&mut fleet, Applicant::Council), limit(&fleet)),
        (Ok(()), Bytes::mib(32))
    );
    fleet.advance(5);
    kill(&mut fleet);
    assert_eq!(
        (conclude(&mut fleet), limit(&fleet)),
        (Status::Undone, Bytes::mib(512))
    );
    assert_eq!(fleet.state.council.weights[&Mind::Cost], 800);
    assert_eq!(super::overrides::current(&fleet.state).overrides, None);

    fleet.advance(30);
    round(&mut fleet, 100.0);
    assert_eq!(
        (fleet.ready("web"), apply(&mut fleet, Applicant::Council)),
        (2, Err(CouncilError::FailedBefore))
    );
}

#[test]
fn failed_change_stays_if_a_user_made_it_or_actions_are_paused() {
    for by in [
        Applicant::Council,
        Applicant::User {
            override_reason: None,
        },
    ] {
        let mut fleet = cluster();
        round(&mut fleet, 4.0);
        apply(&mut fleet, by.clone()).unwrap();
        fleet.apply(Command::Council(CouncilChange::SetPaused(
            by == Applicant::Council,
        )));
        kill(&mut fleet);
        assert_eq!(
            (conclude(&mut fleet), limit(&fleet)),
            (Status::Failed, Bytes::mib(32))
        );
    }
}

#[test]
fn apply_enforces_safeguards_that_arise_after_the_deliberation() {
    type Obstacle = fn(&mut Fleet);
    let cases: [(Obstacle, CouncilError); 8] = [
        (
            |fleet| set_mode(fleet, HealingMode::Suggest),
            CouncilError::NotAutomatic,
        ),
        (
            |fleet| drop(fleet.apply(Command::Council(CouncilChange::SetPaused(true)))),
            CouncilError::Paused,
        ),
        (freeze, CouncilError::Frozen),
        (
            |fleet| {
                set_rules(
                    fleet,
                    EnvironmentRules {
                        protected: true,
                        ..EnvironmentRules::default()
                    },
                )
            },
            CouncilError::Protected,
        ),
        (set_quota, CouncilError::OverQuota),
        (
            |fleet| drop(fleet.deploy("web", service(2))),
            CouncilError::WorkloadChanged,
        ),
        (
            |fleet| {
                let change = CouncilChange::Snooze {
                    key: newest(fleet).0,
                    until: fleet.now + Span::secs(9),
                };
                fleet.apply(Command::Council(change));
            },
            CouncilError::Snoozed,
        ),
        (
            |fleet| {
                Arc::make_mut(&mut fleet.state.council).recent =
                    vec![(fleet.now, key("web")); healing::WORKLOAD_ACTIONS_MAX]
            },
            CouncilError::RateLimited,
        ),
    ];
    for (obstacle, expected) in cases {
        let mut fleet = cluster();
        run_out_of_memory(&mut fleet);
        obstacle(&mut fleet);
        assert_eq!(apply(&mut fleet, Applicant::Council), Err(expected));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// The leader here ignores every check, and proposes the newest action after each step.
    #[test]
    fn vetoed_action_is_never_applied_automatically(steps in prop::collection::vec((0..7u8, any::<u8>()), 1..12)) {
        let mut fleet = cluster();
        for (step, value) in steps {
            match step {
                0 => freeze(&mut fleet),
                1 => set_quota(&mut fleet),
                2 => fleet.advance_by(u64::from(value), 10),
                3 => _ = round(&mut fleet, f64::from(value)),
                _ => run_out_of_memory(&mut fleet),
            }
            if fleet.state.council.recommendations.is_empty() {
                continue;
            }
            if step == 4 {
                // A veto must count even if the stored verdict contradicts it.
                let snapshot = newest(&fleet).1.snapshot.clone();
                let mut deliberation = newest(&fleet).1.deliberation.clone();
                (deliberation.votes[usize::from(value) % 6].stance, deliberation.verdict) = (Stance::Veto, CouncilVerdict::Recommended);
                fleet.apply(Command::Council(CouncilChange::Record { found: vec![(snapshot, deliberation)], withdrawn: vec![] }));
            }
            let is_vetoed = newest(&fleet).1.is_vetoed();
            let before = fleet.state.workloads.clone();
            let result = apply(&mut fleet, Applicant::Council);
            prop_assert!(!is_vetoed || (result.is_err() && fleet.state.workloads == before));
            prop_assert!(fleet.state.council.recommendations.values().all(|row| row.applied.is_none() || !row.is_vetoed()));
            conclude(&mut fleet);
        }
    }
}
