//! Random journeys of a developer who tries to get rid of backups with the permissions to deploy and remove workloads.

use proptest::prelude::*;

use super::backups::{BackupHarness, policy};
use super::*;

/// The first backup is then 148 hours old at the end, which is within its week of retention.
const STEPS: usize = 10;
const STEP_HOURS: u64 = 10;
const DAILY: &str = "0 3 * * *";

#[derive(Debug, Clone, Copy)]
enum Step {
    Keep(u32, Option<&'static str>),
    TurnOffBackups,
    RollBack,
    RemoveWorkload,
}

fn step() -> impl proptest::strategy::Strategy<Value = Step> {
    proptest::sample::select(vec![
        Step::Keep(1, None),
        Step::Keep(1, Some(DAILY)),
        Step::Keep(1, Some("0 * * * *")),
        Step::Keep(7, Some("0 * * * *")),
        Step::TurnOffBackups,
        Step::RollBack,
        Step::RemoveWorkload,
    ])
}

fn keeping(last: u32, cron: Option<&str>) -> BackupPolicy {
    let mut policy = policy();
    policy.keep.last = last;
    policy.schedule = cron.map(Schedule::from_cron);
    policy
}

fn run(script: &[Step]) {
    let mut harness = BackupHarness::new(keeping(7, Some(DAILY)));
    harness.world.run(20);
    harness.advance_hours(48);
    let promised = harness.world.state.backups[&key("db")].points.clone();
    assert!(promised.len() >= 2);
    let mut spec = WorkloadSpec::clone(&harness.world.state.release(&key("db"), 1).unwrap().spec);
    for step in script {
        let world = &mut harness.world;
        match *step {
            Step::Keep(last, cron) => {
                spec.backup = Some(Box::new(keeping(last, cron)));
                world.deploy("db", spec.clone());
            }
            Step::TurnOffBackups => {
                spec.backup = None;
                world.deploy("db", spec.clone());
            }
            Step::RollBack => {
                let deployment = DeploymentId(world.next_id());
                world.apply(Command::ControlDeployment {
                    key: key("db"),
                    action: DeploymentAction::RollBack { to: None },
                    reason: None,
                    deployment,
                });
            }
            Step::RemoveWorkload => {
                world.apply(Command::RemoveWorkload { key: key("db") });
            }
        }
        world.run(20);
        harness.advance_hours(STEP_HOURS);
        let listed = &harness.world.state.backups[&key("db")].points;
        assert!(
            listed.starts_with(&promised),
            "a backup was lost after {step:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn developer_cannot_shorten_the_retention_of_existing_backups(script in proptest::collection::vec(step(), STEPS)) {
        run(&script);
    }
}
