//! The change that the watch period, the problem list and the diagnosis blame for a failure.

use optimus_common::model::council::CouncilSubject;
use optimus_common::model::diagnosis::{Cause, Finding, Remedy};
use optimus_common::routing::{self, RequestCounts};
use optimus_core::deployments::ErrorWatch;
use optimus_insight::council;
use optimus_insight::diagnosis::{Case, diagnose};

use super::*;

/// A cluster in which `web` calls `api`.
struct Shop {
    world: World,
    watch: ErrorWatch,
}

type Action = fn(&mut Shop);

fn api(version: u32) -> WorkloadSpec {
    WorkloadSpec {
        replicas: Some(1),
        ..spec_version(version)
    }
}

fn web(version: u32) -> WorkloadSpec {
    with_variable(api(version), "UPSTREAM", "http://api")
}

fn with_variable(mut spec: WorkloadSpec, name: &str, value: &str) -> WorkloadSpec {
    spec.env.insert(name.into(), value.into());
    spec
}

fn manual(mut spec: WorkloadSpec) -> WorkloadSpec {
    spec.update.auto_rollback = false;
    spec
}

impl Shop {
    /// Deploys both services, and responds to requests with `status`.
    fn new(status: u16) -> Self {
        let mut shop = Shop {
            world: World::new(2),
            watch: ErrorWatch::default(),
        };
        shop.deploy("api", api(1));
        shop.deploy("web", web(1));
        shop.serve(10, status);
        shop
    }

    fn deploy(&mut self, name: &str, spec: WorkloadSpec) {
        self.world.deploy(name, spec);
        self.idle(5);
    }

    fn serve(&mut self, seconds: u64, status: u16) {
        self.serve_by_release(seconds, |_| status);
    }

    fn serve_by_release(&mut self, seconds: u64, status: impl Fn(u64) -> u16) {
        for _ in 0..seconds {
            for replica in self.world.replicas("web") {
                let mut counts = RequestCounts::default();
                counts.record(status(replica.release), std::time::Duration::ZERO);
                let row = routing::Traffic {
                    service: key("web"),
                    alloc: Some(replica.id),
                    counts,
                };
                self.watch.count(&[row], &self.world.state, self.world.now);
            }
            self.idle(1);
        }
    }

    fn idle(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.run(1);
            let deployments = self.watch.evaluate(&self.world.state, self.world.now);
            self.world.apply(Command::Plan(Plan {
                deployments,
                ..Plan::default()
            }));
        }
    }

    /// Reports that the replica of `web` has exited with status 0 three times, and is ready again.
    fn exit_repeatedly(&mut self) {
        let replica = self.world.replicas("web").remove(0);
        self.world.seq += 1;
        let exit = Exit {
            code: Some(0),
            signal: None,
            oom: None,
            at: self.world.now,
            ran_for: Span::secs(15),
        };
        let status = AllocStatus {
            seq: self.world.seq,
            restarts: 3,
            last_exit: Some(exit),
            ..AllocStatus::clone(replica.status.as_ref().unwrap())
        };
        self.world.apply(Command::Report {
            node: replica.node,
            statuses: vec![status],
            gone: vec![],
        });
    }

    fn fail_checks(&mut self) {
        self.world.behaviour.insert(2, Behaviour::NeverReady);
    }

    fn release(&self) -> u64 {
        self.world.state.workload(&key("web")).unwrap().release
    }

    fn findings(&self) -> Vec<Finding> {
        let World { state, now, .. } = &self.world;
        diagnose(&Case::new(state, None, &key("web"), &|_| true, *now).unwrap()).findings
    }

    /// Returns all that the problem list, the diagnosis and the Council say about `web`.
    fn reports(&self) -> [String; 3] {
        let World { state, now, .. } = &self.world;
        let row = state.workload(&key("web")).unwrap();
        let sources = council::Sources {
            state,
            observation: None,
            history: &|_, _, _, _, _| vec![],
            now: *now,
        };
        let subject = CouncilSubject::Workload(key("web"));
        let snapshot = council::snapshot(sources, subject, self.findings());
        [
            format!(
                "{:?}",
                optimus_insight::problems::of_workload(state, None, row, *now)
            ),
            format!("{:?}", self.findings()),
            format!("{:?}", council::deliberate(&snapshot)),
        ]
    }
}

#[test]
fn variable_that_was_set_after_the_errors_began_is_not_blamed() {
    let broken = [
        (web(2), Cause::BadRelease),
        (
            with_variable(web(1), "MODE", "fsat"),
            Cause::BadConfiguration,
        ),
    ];
    for (spec, cause) in broken {
        let mut shop = Shop::new(200);
        shop.deploy("web", manual(spec.clone()));
        shop.serve(20, 500);
        shop.deploy("web", manual(with_variable(spec, "LOG_LEVEL", "debug")));
        shop.serve(20, 500);
        for age in [0, 3600] {
            shop.world.now = shop.world.now + Span::secs(age);
            let finding = shop.findings().remove(0);
            assert_eq!(
                (finding.cause, finding.remedy),
                (cause, Some(Remedy::RollBack { release: 1 }))
            );
            for report in shop.reports() {
                assert!(
                    !report.contains("LOG_LEVEL") && !report.contains("2 worked"),
                    "{report}"
                );
            }
        }
    }
}

#[test]
fn release_is_not_blamed_for_an_outage_that_began_before_it() {
    let mut shop = Shop::new(200);
    shop.serve(20, 500);
    shop.deploy("web", with_variable(web(1), "LOG_LEVEL", "debug"));
    shop.serve(40, 500);
    assert_eq!(shop.release(), 2);
    for report in shop.reports() {
        let blames = ["LOG_LEVEL", "worked", "began with"];
        assert!(!blames.iter().any(|text| report.contains(text)), "{report}");
        let is_conditional = report.contains("if the first cause has ended, run");
        assert_eq!(report.contains("--to"), is_conditional, "{report}");
    }
    assert!(shop.reports()[1].contains("release 1 was failing too"));
}

#[test]
fn dependency_is_the_suspect_if_it_was_the_last_change() {
    // The client is proven, or has a release that no request has reached yet.
    for release in [1, 2] {
        let mut shop = Shop::new(200);
        shop.deploy("web", web(release));
        shop.deploy("api", api(2));
        shop.serve(40, 500);
        assert_eq!(shop.release(), u64::from(release));
        for report in shop.reports() {
            assert!(report.contains("optimus rollback shop/dev/api"), "{report}");
            assert!(!report.contains("rollback shop/dev/web"), "{report}");
        }
    }
    let mut shop = Shop::new(200);
    shop.deploy("api", api(2));
    shop.deploy("web", web(2));
    shop.serve_by_release(40, |release| if release == 2 { 500 } else { 200 });
    assert_eq!(shop.release(), 1, "the client changed last");
}

#[test]
fn without_a_baseline_there_is_nothing_to_return_to() {
    let mut shop = Shop::new(500);
    for version in [1, 2] {
        shop.deploy("web", web(version));
        shop.serve(20, 500);
        for report in &shop.reports()[1..] {
            assert!(
                report.contains("no working release to roll back to"),
                "{report}"
            );
        }
    }
}

#[test]
fn canary_fails_for_a_collapse_to_404_but_not_for_other_client_errors() {
    for (old, new, fails) in [
        (200, 404, true),
        (404, 404, false),
        (200, 401, false),
        (200, 403, false),
        (200, 302, false),
    ] {
        let mut shop = Shop::new(old);
        let mut canary = web(2);
        canary.update.strategy = Strategy::Canary;
        canary.update.steps = vec![CanaryStep {
            weight: 50,
            bake: Span::secs(30),
        }];
        shop.deploy("web", canary);
        shop.serve_by_release(40, |release| if release == 2 { new } else { old });
        assert_eq!(shop.release(), if fails { 1 } else { 2 }, "{old} to {new}");
        let reason = format!("{:?}", shop.world.deployment("web").reason);
        assert_eq!(reason.contains("status 404"), fails, "{reason}");
    }
}

#[test]
fn release_that_stops_working_without_a_crash_is_rolled_back_unless_it_has_an_excuse() {
    let cases: [(&str, Action, u64); 7] = [
        ("not ready soon", Shop::fail_checks, 1),
        ("exits with 0", Shop::exit_repeatedly, 1),
        (
            "not ready later",
            |shop| {
                shop.idle(60);
                shop.fail_checks();
            },
            2,
        ),
        (
            "not ready briefly",
            |shop| {
                shop.fail_checks();
                shop.idle(20);
                shop.world.behaviour.clear();
            },
            2,
        ),
        (
            "dependency is back",
            |shop| {
                shop.world.behaviour.insert(1, Behaviour::NeverReady);
                shop.fail_checks();
                shop.idle(10);
                shop.world.behaviour.remove(&1);
            },
            2,
        ),
        (
            "slow start after a lost node",
            |shop| {
                let node = shop.world.replicas("web")[0].node;
                shop.world.apply(Command::NodeDown { node });
                shop.fail_checks();
            },
            2,
        ),
        (
            "baseline exits too",
            |shop| {
                shop.idle(300);
                shop.exit_repeatedly();
                shop.world.deploy("web", web(3));
                shop.world.run(5);
                let old = shop
                    .world
                    .state
                    .allocs_of(&key("web"))
                    .find(|alloc| alloc.release == 2)
                    .unwrap()
                    .id;
                // The model agents forget the restarts of a stopped replica.
                let old = Arc::make_mut(shop.world.state.allocs.get_mut(&old).unwrap());
                Arc::make_mut(old.status.as_mut().unwrap()).restarts = 3;
                shop.exit_repeatedly();
            },
            3,
        ),
    ];
    for (case, action, expected) in cases {
        let mut shop = Shop::new(200);
        shop.deploy("web", web(2));
        shop.serve(20, 200);
        action(&mut shop);
        shop.idle(60);
        assert_eq!(shop.release(), expected, "{case}");
    }
}

#[test]
fn release_that_was_deployed_without_replicas_is_rolled_back_if_it_never_gets_ready() {
    let mut shop = Shop::new(200);
    shop.fail_checks();
    shop.deploy(
        "web",
        WorkloadSpec {
            replicas: Some(0),
            ..web(2)
        },
    );
    shop.idle(400);
    let deployment = DeploymentId(shop.world.next_id());
    shop.world.apply(Command::Scale {
        key: key("web"),
        replicas: 2,
        deployment,
    });
    shop.idle(70);
    assert_eq!((shop.release(), shop.world.ready("web")), (1, 2));
}
