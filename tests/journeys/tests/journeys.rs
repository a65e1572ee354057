//! Runs the journeys of a range of seeds with the fast driver.

use std::collections::BTreeMap;
use std::process::Command;

use optimus_common::injected_bugs::inject_bug;
use optimus_journeys::action::{Action, Deploy, Rollback};
use optimus_journeys::checks::Violation;
use optimus_journeys::driver::{Driver, Outcome};
use optimus_journeys::fast::governance::{self, Step};
use optimus_journeys::fast::standing::{self, Field};
use optimus_journeys::fast::{Bug, FastDriver};
use optimus_journeys::model::{App, Flaw};
use optimus_journeys::pace::Pace;
use optimus_journeys::{generator, journey, shrink};

const STEPS: usize = 30;
const SEEDS: u64 = 20;
/// A fault must be found within this many seeds.
const SEARCH_SEEDS_MAX: u64 = 100;
/// The last cluster version without verdicts and units.
const FAULTY_VERSION: u32 = 7;
/// The last cluster version without stored changes.
const FROZEN_VERSION: u32 = 8;

/// Planted bugs, and the kind of violation that each must cause. J5 needs the API, so its bug is with the real driver.
const PLANTED: [(&[Bug], &str); 7] = [
    (&[Bug::VariableIgnored], "j1-wrong-variable"),
    (&[Bug::NoAlerts], "j2-failure-without-alert"),
    (&[Bug::WatchSeesNoRequests], "j2-broken-release-stays"),
    (&[Bug::DirectoryPerUpload], "j3-row-lost"),
    (&[Bug::VolumeShared], "j3-two-writers"),
    (&[Bug::RotationRestartsReaders], "j4-finished-job-repeated"),
    (
        &[Bug::WatchSeesNoRequests, Bug::RollbackIgnored],
        "j6-advice-leads-to-broken-release",
    ),
];

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| {
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name} must be a number, not `{value}`"))
    })
}

fn script(seed: u64) -> Vec<Action> {
    generator::script(seed, STEPS, Pace::DEFAULT)
}

fn script_with_host_faults(seed: u64) -> Vec<Action> {
    generator::with_host_faults(seed, script(seed))
}

/// Shrinks the script of a failing seed, and returns its course with the command that replays the seed.
fn explain(
    driver: fn() -> FastDriver,
    script: fn(u64) -> Vec<Action>,
    seed: u64,
    violation: &Violation,
) -> String {
    let is_same = |other: &Violation| other.kind == violation.kind;
    let run = |script: &[_]| journey::run(&mut driver(), script, is_same);
    let mut script = script(seed);
    script.truncate(violation.step + 1);
    let script = shrink::shrink(script, |script| run(script).violations.iter().any(is_same));
    let record = run(&script);
    let shrunk = record.violations.iter().find(|other| is_same(other));
    let lines: Vec<_> = script.iter().map(Action::to_string).collect();
    format!(
        "{}\n    {}\n{}\nreplay: JOURNEY_FIRST_SEED={seed} JOURNEY_SEEDS=1 scripts/test journeys",
        shrunk.expect("a journey is deterministic").message,
        lines.join("\n    "),
        record.trace
    )
}

#[test]
fn journeys_keep_the_promises() {
    check_seeds(FastDriver::newest, script);
}

#[test]
fn journeys_with_host_loss_and_maintenance_keep_the_promises() {
    check_seeds(FastDriver::newest, script_with_host_faults);
}

fn script_with_routine(seed: u64) -> Vec<Action> {
    generator::with_routine(seed, script(seed))
}

#[test]
fn journeys_with_long_runs_of_scales_restarts_and_backups_keep_the_promises() {
    // These scripts are many times as long as the others.
    let count = setting("JOURNEY_SEEDS", SEEDS).div_ceil(4);
    check_first_seeds(
        || FastDriver::newest().with_changes(),
        script_with_routine,
        count,
    );
}

#[test]
fn checks_of_changes_find_planted_bugs_and_the_faults_of_the_frozen_selectors() {
    type NewDriver = fn() -> FastDriver;
    let drivers: [(NewDriver, &str); 4] = [
        (
            || FastDriver::with_bugs(&[Bug::RollbackSkipsMembers]),
            "c1-member-stays-unnamed",
        ),
        (
            || FastDriver::at_version(FROZEN_VERSION),
            "c2-routine-changes-target",
        ),
        (
            || FastDriver::at_version(FROZEN_VERSION),
            "c3-backup-changes-program",
        ),
        (
            || FastDriver::with_bugs(&[Bug::OldChangesDropped]),
            "c4-release-without-change",
        ),
    ];
    for (driver, kind) in drivers {
        let is_expected = |violation: &Violation| violation.kind == kind;
        let is_found = (1..=SEARCH_SEEDS_MAX).any(|seed| {
            let record = journey::run(
                &mut driver().with_changes(),
                &script_with_routine(seed),
                is_expected,
            );
            record.violations.iter().any(is_expected)
        });
        assert!(is_found, "no journey found {kind}");
    }
}

/// Runs a script, and returns the first step after which the two drivers run different programs.
fn first_difference(mut drivers: [FastDriver; 2], script: &[Action]) -> Option<usize> {
    (1..).zip(script).position(|(serial, action)| {
        let [one, other] = drivers.each_mut().map(|driver| {
            driver.perform(action, serial);
            let view = driver.view();
            App::ALL.map(|app| view.of(app).target)
        });
        one != other
    })
}

/// Compares a cluster at the frozen version with a new one, and returns the course of each seed on which they differ. With
/// `upgrades`, the first is upgraded in the middle of each script.
fn differences(upgrades: bool) -> BTreeMap<u64, String> {
    let drivers = || [FastDriver::at_version(FROZEN_VERSION), FastDriver::newest()];
    let found = (1..=setting("COMPARED_SEEDS", SEEDS)).filter_map(|seed| {
        let mut script = script(seed);
        script.retain(|action| *action != Action::Recover);
        if upgrades {
            script.insert(script.len() / 2, Action::Upgrade);
        }
        script.truncate(first_difference(drivers(), &script)? + 1);
        let script = shrink::shrink(script, |script| {
            first_difference(drivers(), script).is_some()
        });
        let traces =
            drivers().map(|mut driver| journey::run(&mut driver, &script, |_| false).trace);
        Some((
            seed,
            format!(
                "seed {seed}, frozen:\n{}\nplanner:\n{}\n",
                traces[0], traces[1]
            ),
        ))
    });
    found.collect()
}

#[test]
fn planner_differs_from_the_frozen_selectors_only_where_they_leave_two_versions() {
    let mut found = differences(false);
    // A job that skips a release whose run failed must also leave the deploy before it, which `web` never finished.
    assert!(found.remove(&10).is_some());
    // After `web` has returned alone past two deploys, `--all` must take `api` back, and not `web` forward.
    assert!(found.remove(&14).is_some());
    assert!(
        found.is_empty(),
        "{}",
        found.into_values().collect::<String>()
    );
}

#[test]
fn derived_changes_give_the_same_rollbacks_as_recorded_ones() {
    let found = differences(true);
    assert!(
        found.is_empty(),
        "{}",
        found.into_values().collect::<String>()
    );
}

#[test]
fn checks_find_wrong_alerts_about_a_host() {
    for (bugs, action, kind) in [
        (
            &[Bug::NoAlerts],
            Action::LoseHost(180),
            "j2-lost-host-without-alert",
        ),
        (
            &[Bug::MaintenanceIgnored],
            Action::RebootHost(180),
            "j2-maintenance-raises-alert",
        ),
    ] {
        let script = [Action::Deploy(Deploy::sound()), action];
        let record = journey::run(&mut FastDriver::with_bugs(bugs), &script, |_| true);
        let kinds: Vec<_> = record.violations.iter().map(|found| found.kind).collect();
        assert_eq!(kinds, [kind]);
    }
}

fn check_seeds(driver: fn() -> FastDriver, script: fn(u64) -> Vec<Action>) {
    check_first_seeds(driver, script, setting("JOURNEY_SEEDS", SEEDS));
}

fn check_first_seeds(driver: fn() -> FastDriver, script: fn(u64) -> Vec<Action>, count: u64) {
    let first = setting("JOURNEY_FIRST_SEED", 1);
    let is_new = |violation: &Violation| !violation.is_known();
    let mut found = BTreeMap::<_, (Violation, Vec<u64>)>::new();
    for seed in first..first + count {
        for violation in journey::run(&mut driver(), &script(seed), is_new).violations {
            found
                .entry(violation.kind)
                .or_insert((violation, Vec::new()))
                .1
                .push(seed);
        }
    }
    for (kind, (violation, seeds)) in &found {
        println!("\n{kind}, with the seeds {seeds:?}");
        if is_new(violation) {
            println!("{}", explain(driver, script, seeds[0], violation));
        }
    }
    found.retain(|_, (violation, _)| is_new(violation));
    assert!(found.is_empty(), "broken promises: {:?}", found.keys());
}

/// The default seeds miss these faults.
#[test]
fn regression_journeys_have_no_violation() {
    use Action::{Recover, Restart, SetVariable, Traffic, Wait};
    let deploy = |app, flaw| {
        Action::Deploy(Deploy {
            parts: vec![(app, flaw)],
            ..Deploy::default()
        })
    };
    let with_login = |flaw_of_api| Deploy {
        parts: vec![(App::Api, flaw_of_api), (App::Web, Flaw::None)],
        login: true,
        ..Deploy::default()
    };
    let start = [Action::Deploy(Deploy::sound()), Traffic(true), Wait(483)];
    for rest in [
        vec![
            deploy(App::Api, Flaw::Errors),
            deploy(App::Web, Flaw::None),
            Recover,
        ],
        vec![
            deploy(App::Api, Flaw::Errors),
            deploy(App::Web, Flaw::Errors),
            Recover,
        ],
        vec![
            Action::Outage(true),
            Wait(420),
            deploy(App::Api, Flaw::Errors),
            Wait(150),
            deploy(App::Api, Flaw::CrashesLater),
            Recover,
        ],
        vec![
            Action::Outage(true),
            Wait(420),
            deploy(App::Web, Flaw::Errors),
            Recover,
        ],
        vec![
            deploy(App::Web, Flaw::CrashesLater),
            Restart(App::Web),
            Wait(30),
            SetVariable(App::Web),
            Wait(480),
        ],
        vec![
            deploy(App::Web, Flaw::CrashesLater),
            Action::RebootHost(2100),
            Recover,
        ],
        vec![
            Traffic(false),
            deploy(App::Web, Flaw::Errors),
            Wait(2100),
            Recover,
        ],
        vec![
            Traffic(false),
            deploy(App::Web, Flaw::Errors),
            Traffic(true),
            Wait(7),
            Traffic(false),
            deploy(App::Api, Flaw::None),
            Action::RestartServer,
            Traffic(true),
            Wait(480),
        ],
        vec![
            Action::Deploy(Deploy::sound()),
            Action::RollBack(App::Web, Rollback::Deploy),
            Wait(150),
            Action::RollBack(App::Web, Rollback::Deploy),
        ],
        vec![
            Traffic(false),
            Action::Deploy(Deploy {
                canary: true,
                ..Deploy::sound()
            }),
            deploy(App::Web, Flaw::CrashesAtOnce),
            deploy(App::Web, Flaw::None),
            Wait(150),
        ],
        vec![
            Traffic(false),
            deploy(App::Web, Flaw::Errors),
            SetVariable(App::Api),
            Traffic(true),
            Wait(480),
            Recover,
        ],
        vec![
            Traffic(false),
            Action::Deploy(Deploy::sound()),
            Action::Stop(App::Web),
            Traffic(true),
            Wait(480),
            deploy(App::Web, Flaw::Errors),
            Wait(150),
        ],
        vec![
            Action::Deploy(Deploy {
                parts: vec![(App::Api, Flaw::Errors), (App::Web, Flaw::CrashesAtOnce)],
                ..Deploy::default()
            }),
            deploy(App::Web, Flaw::Errors),
            Wait(480),
        ],
        vec![
            Action::SetSecret {
                rejected: false,
                rotate: true,
            },
            Action::SetSecret {
                rejected: true,
                rotate: true,
            },
            Action::RollBack(App::Web, Rollback::Release(None)),
            Restart(App::Web),
        ],
        vec![
            Action::Deploy(Deploy {
                login: true,
                canary: true,
                ..Deploy::sound()
            }),
            Action::Stop(App::Web),
            Restart(App::Web),
        ],
        vec![
            Traffic(false),
            deploy(App::Api, Flaw::BreaksOff),
            Action::Deploy(with_login(Flaw::BreaksOff)),
            Action::RollBack(App::Web, Rollback::Code(None)),
            Wait(480),
            Recover,
        ],
        vec![
            Traffic(false),
            deploy(App::Web, Flaw::BreaksOff),
            Action::Deploy(with_login(Flaw::CrashesAtOnce)),
            Recover,
        ],
        vec![
            deploy(App::Web, Flaw::CrashesLater),
            Wait(30),
            Action::Deploy(Deploy {
                canary: true,
                ..with_login(Flaw::Errors)
            }),
            Recover,
        ],
        vec![
            deploy(App::Api, Flaw::CrashesLater),
            Action::Deploy(Deploy {
                parts: vec![(App::Api, Flaw::None), (App::Web, Flaw::CrashesAtOnce)],
                ..Deploy::default()
            }),
            Wait(480),
        ],
        vec![
            Action::Deploy(with_login(Flaw::None)),
            Wait(480),
            deploy(App::Web, Flaw::None),
            Wait(30),
            Action::Outage(true),
            Wait(5),
            deploy(App::Api, Flaw::Hangs),
            Action::RollBack(App::Web, Rollback::Code(None)),
            Recover,
        ],
    ] {
        assert_no_violation(&[start.as_slice(), rest.as_slice()].concat());
    }
}

fn assert_no_violation(script: &[Action]) {
    let record = journey::run(&mut FastDriver::newest(), script, |_| true);
    assert_eq!(record.violations, [], "{}", record.trace);
}

#[test]
fn new_service_returns_to_its_first_release_if_the_rollback_goes_further() {
    let deploy = |other, flaw| {
        Action::Deploy(Deploy {
            parts: vec![(App::Web, flaw), (other, Flaw::None)],
            ..Deploy::default()
        })
    };
    assert_no_violation(&[
        deploy(App::Api, Flaw::None),
        Action::Wait(480),
        deploy(App::Store, Flaw::None),
        deploy(App::Store, Flaw::CrashesLater),
        Action::Wait(480),
    ]);
}

#[test]
fn service_that_has_never_served_need_not_return_with_its_deploy() {
    // Without `api`, every request to `web` fails.
    let deploy = |flaw| {
        Action::Deploy(Deploy {
            parts: vec![(App::Web, Flaw::None), (App::Store, flaw)],
            ..Deploy::default()
        })
    };
    assert_no_violation(&[
        Action::Traffic(true),
        deploy(Flaw::None),
        deploy(Flaw::CrashesAtOnce),
        Action::Wait(150),
    ]);
}

#[test]
fn failed_deploy_undoes_the_unfinished_one_before_it() {
    let canary = |flaw| {
        Action::Deploy(Deploy {
            parts: vec![(App::Api, flaw), (App::Web, Flaw::None)],
            canary: true,
            ..Deploy::default()
        })
    };
    let script = [
        Action::Deploy(Deploy::sound()),
        canary(Flaw::None),
        canary(Flaw::CrashesAtOnce),
        Action::Wait(150),
    ];
    let mut driver = FastDriver::newest();
    let record = journey::run(&mut driver, &script, |_| true);
    let view = driver.view();
    let uploads = App::SERVICES.map(|app| view.of(app).target.map(|program| program.upload));
    assert_eq!(uploads, [Some(1); 2], "{}", record.trace);
    assert_eq!(record.violations, [], "{}", record.trace);
}

#[test]
fn advice_for_a_job_skips_a_release_that_never_ran() {
    let deploy = |flaw| {
        Action::Deploy(Deploy {
            parts: vec![(App::Billing, flaw)],
            ..Deploy::default()
        })
    };
    for first in [Flaw::None, Flaw::CrashesAtOnce] {
        // The job runs every 600 s, so release 2 has no run.
        let script = [
            deploy(first),
            Action::Wait(1000),
            Action::SetVariable(App::Billing),
            deploy(Flaw::CrashesAtOnce),
            Action::Wait(500),
        ];
        let mut driver = FastDriver::newest();
        let trace = journey::run(&mut driver, &script, |_| false).trace;
        let view = driver.view();
        let last = view.of(App::Billing).runs.last().map(|run| run.outcome);
        assert_eq!(last, Some(Outcome::Failed), "{trace}");
        let advice = driver.advice(App::Billing).join("\n");
        assert!(!advice.contains("--to 2"), "{advice}");
        assert_eq!(advice.contains("--to 1"), first == Flaw::None, "{advice}");
    }
}

#[test]
fn checks_find_each_planted_bug() {
    let is_found = |bugs: &'static [Bug], kind: &str| {
        let is_expected = |violation: &Violation| violation.kind == kind;
        (1..=SEARCH_SEEDS_MAX).any(|seed| {
            let record = journey::run(&mut FastDriver::with_bugs(bugs), &script(seed), is_expected);
            record.violations.iter().any(is_expected)
        })
    };
    let missed: Vec<_> = PLANTED
        .into_iter()
        .filter(|&(bugs, kind)| !is_found(bugs, kind))
        .collect();
    assert!(missed.is_empty(), "no journey found {missed:?}");
}

#[test]
fn journeys_with_freezes_approvals_and_removals_keep_the_promises() {
    let first = setting("JOURNEY_FIRST_SEED", 1);
    for seed in first..first + setting("JOURNEY_SEEDS", SEEDS) {
        if let Err(violation) =
            governance::run(FastDriver::newest(), &governance::script(seed, STEPS))
        {
            panic!(
                "{violation}\nreplay: JOURNEY_FIRST_SEED={seed} JOURNEY_SEEDS=1 scripts/test journeys"
            );
        }
    }
}

#[test]
fn governance_checks_find_the_faults_of_an_older_cluster_version() {
    for (script, kind) in [
        (vec![Step::Grant, Step::RecreateProject], "wrong-access"),
        (
            vec![Step::Freeze, Step::Deploy, Step::RotateSecret],
            "rotated-secret-runs",
        ),
    ] {
        assert_eq!(governance::run(FastDriver::newest(), &script), Ok(()));
        let old = governance::run(FastDriver::at_version(FAULTY_VERSION), &script);
        assert!(
            old.as_ref().is_err_and(|text| text.starts_with(kind)),
            "{old:?}"
        );
    }
}

#[test]
fn journeys_change_only_the_standing_fields_that_they_name() {
    let first = setting("JOURNEY_FIRST_SEED", 1);
    for seed in first..first + setting("JOURNEY_SEEDS", SEEDS) {
        let script = standing::script(seed, STEPS);
        if standing::run(&script).is_err() {
            let script = shrink::remove_steps(script, |script| standing::run(script).is_err());
            panic!(
                "{}\nreplay: JOURNEY_FIRST_SEED={seed} JOURNEY_SEEDS=1 scripts/test journeys",
                standing::run(&script).expect_err("a journey is deterministic")
            );
        }
    }
}

#[test]
fn standing_check_finds_a_rollback_that_restores_standing_fields() {
    use standing::Step::{Deploy, Other, Promote, Set};
    // A bug in the product is planted for the whole process, so this test runs again in a process of its own.
    const IS_CHILD: &str = "JOURNEY_PLANTS_BUG";
    let is_planted = std::env::var_os(IS_CHILD).is_some();
    assert!(!is_planted || inject_bug("rollback-restores-standing-fields"));
    let finds_bug = |script: &[standing::Step]| match standing::run(script) {
        Err(text) if text.starts_with("wrong-standing-field") => true,
        Err(text) => panic!("{text}"),
        Ok(()) => false,
    };
    let roll_back = |extent| Other(Action::RollBack(App::Web, extent));
    for field in Field::ALL {
        // The field is turned off, because even the bug keeps protection that was added.
        let turn_on = Deploy(Some(field), Flaw::None);
        for rest in [
            vec![Deploy(Some(field), Flaw::CrashesLater)],
            vec![Promote(Some(field)), roll_back(Rollback::Deploy)],
            vec![turn_on.clone(), roll_back(Rollback::Code(None))],
            vec![Set(field), roll_back(Rollback::Release(Some(2)))],
        ] {
            let script = [vec![turn_on.clone()], rest].concat();
            assert_eq!(finds_bug(&script), is_planted, "{script:?}");
        }
    }
    if is_planted {
        assert!((1..=SEEDS).any(|seed| finds_bug(&standing::script(seed, STEPS))));
        return;
    }
    let child = Command::new(std::env::current_exe().expect("the test has a path"))
        .args([
            "--exact",
            std::thread::current()
                .name()
                .expect("a test thread has a name"),
        ])
        .env(IS_CHILD, "1")
        .output()
        .expect("the test can start itself");
    let output = String::from_utf8_lossy(&child.stdout);
    assert!(output.contains("ok. 1 passed"), "{output}");
}
