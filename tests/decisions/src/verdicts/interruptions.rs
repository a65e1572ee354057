//! Watch periods that a dependency, a restart or an intermittent fault interrupts.

use super::*;

fn client(n: u32) -> WorkloadSpec {
    let mut spec = version(n);
    spec.env.insert("UPSTREAM".into(), "http://api".into());
    spec
}

impl Site {
    /// Release 2 of `web` uses `api`, and has had no request yet.
    fn with_backend() -> Self {
        let mut site = Site::new();
        site.world.deploy("api", version(1));
        site.idle(5);
        site.deploy(client(2));
        site
    }

    /// Every second, the newest replica of `web` sends one response with each status.
    fn respond(&mut self, statuses: &[u16], seconds: u64) {
        for _ in 0..seconds {
            let mut counts = RequestCounts::default();
            for status in statuses {
                counts.record(*status, std::time::Duration::ZERO);
            }
            let row = routing::Traffic {
                service: key("web"),
                alloc: self.world.replicas("web").last().map(|replica| replica.id),
                counts,
            };
            self.watch.count(&[row], &self.world.state, self.world.now);
            self.idle(1);
        }
    }

    /// The replicas of every release with this number fail their readiness check until the behaviour is cleared.
    fn fail_checks(&mut self, release: u64, seconds: u64) {
        self.world.behaviour.insert(release, Behaviour::NeverReady);
        self.respond(&[], seconds);
    }

    fn restart_server(&mut self) {
        self.watch = ErrorWatch::default();
        self.watch.started_at = self.world.now;
    }
}

#[test]
fn client_is_judged_only_after_its_backend_is_repaired() {
    for (status, survivor) in [(200, 2), (500, 1)] {
        for restarts_server in [false, true] {
            let mut site = Site::with_backend();
            site.world.deploy("api", version(500));
            site.idle(5);
            site.respond(&[500], 100);
            site.world.deploy("api", version(3));
            site.fail_checks(3, 1);
            if restarts_server {
                site.restart_server();
            }
            site.respond(&[500], 40);
            assert_eq!(site.running().number, 2);
            site.world.behaviour.clear();
            site.respond(&[status], 60);
            assert_eq!(site.running().number, survivor);
        }
    }
}

#[test]
fn excused_errors_do_not_pass_a_watch() {
    let mut site = Site::with_backend();
    site.fail_checks(1, 1);
    site.respond(&[500], 400);
    assert_eq!(site.running().number, 2);
    assert!(!site.record(2).is_working());
    site.world.behaviour.clear();
    site.respond(&[500], 60);
    assert_eq!(site.running().number, 1);
}

#[test]
fn restarted_replica_that_loses_readiness_is_rolled_back() {
    let mut site = Site::new();
    site.deploy(version(2));
    let replica = site.world.replicas("web").remove(0);
    for (ready, seconds) in [(false, 80), (true, 20), (false, 40)] {
        assert_eq!(site.running().number, 2);
        let behaviour = if ready {
            Behaviour::Ready
        } else {
            Behaviour::NeverReady
        };
        site.world.behaviour.insert(2, behaviour);
        let current = site.world.state.allocs[&replica.id].clone();
        let status = site.world.next_status(&current).unwrap();
        site.world.apply(Command::Report {
            node: replica.node,
            statuses: vec![AllocStatus {
                restarts: 1,
                ..status
            }],
            gone: vec![],
        });
        site.respond(&[], seconds);
    }
    assert_eq!(site.running().number, 1);
}

#[test]
fn release_must_become_ready_after_its_dependency_returns() {
    for (recovers_after, survivor) in [(90, 2), (150, 1)] {
        let mut site = Site::with_backend();
        site.fail_checks(1, 1);
        site.fail_checks(2, 400);
        site.world.behaviour.clear();
        site.fail_checks(2, recovers_after);
        site.world.behaviour.clear();
        site.idle(60);
        assert_eq!(site.running().number, survivor);
    }
}

#[test]
fn late_lapse_is_not_rolled_back_after_a_server_restart() {
    let mut site = Site::new();
    site.deploy(version(2));
    site.serve(100);
    site.restart_server();
    site.fail_checks(2, 10);
    site.world.behaviour.clear();
    site.idle(10);
    site.fail_checks(2, 200);
    assert_eq!(site.running().number, 2);
}

#[test]
fn late_failure_that_the_next_release_ends_is_no_rollback_target() {
    let failures: [(Action, u64); 5] = [
        (|site| site.fail_checks(2, 400), 1),
        (|site| site.respond(&[200, 500], 400), 1),
        (|site| site.respond(&[500], 60), 1),
        // In these cases, something else may have ended the failure.
        (
            |site| {
                site.respond(&[500], 60);
                site.serve(15);
            },
            2,
        ),
        (
            |site| {
                site.respond(&[500], 60);
                site.idle(100);
            },
            2,
        ),
    ];
    for (index, (fail, expected)) in failures.into_iter().enumerate() {
        let recoveries: [Action; 2] = [Site::roll_back, crash_loop];
        for recover in recoveries {
            let mut site = Site::new();
            site.serve(30);
            site.deploy(version(2));
            site.serve(100);
            fail(&mut site);
            site.deploy(version(3));
            site.serve(30);
            recover(&mut site);
            assert_eq!(site.running().number, expected, "failure {index}");
        }
    }
}

#[test]
fn release_that_is_replaced_during_an_outage_is_not_rejected() {
    let mut site = Site::with_backend();
    site.fail_checks(1, 1);
    site.fail_checks(2, 60);
    site.world.deploy("web", client(3));
    site.world.behaviour.remove(&1);
    site.idle(10);
    site.roll_back();
    assert_eq!(site.running().number, 2);
}

#[test]
fn partial_failure_outlasts_a_restart() {
    for restart in [Site::restart_server, Site::restart] {
        for recovers in [false, true] {
            let mut site = Site::new();
            let mut bad = version(2);
            bad.update.auto_rollback = false;
            site.deploy(bad);
            site.respond(&[200, 500], 30);
            restart(&mut site);
            site.respond(if recovers { &[200] } else { &[] }, 320);
            assert_eq!(site.record(site.running().number).is_working(), recovers);
        }
    }
}

#[test]
fn flapping_readiness_does_not_pass_a_watch() {
    let mut site = Site::new();
    site.deploy(version(2));
    for _ in 0..20 {
        site.fail_checks(2, 10);
        site.world.behaviour.clear();
        site.idle(30);
    }
    assert!(!site.record(2).is_working());
    site.idle(300);
    assert!(site.record(2).is_working());
}

#[test]
fn slow_crash_loop_is_rolled_back() {
    let mut site = Site::new();
    site.idle(300);
    site.deploy(version(2));
    crash_every(&mut site, 130);
    assert_eq!(site.running().number, 1);
}

#[test]
fn restored_baseline_is_watched_but_stays() {
    for crashes in [false, true] {
        let mut site = Site::new();
        site.deploy(version(2));
        site.serve(10);
        site.deploy(version(500));
        site.serve(40);
        if crashes {
            crash_loop(&mut site);
        }
        site.idle(300);
        assert_eq!(site.running().number, 2);
        assert!(site.record(2).is_working());
    }
}

#[test]
fn backend_that_breaks_its_client_neither_works_nor_returns() {
    let api = key("api");
    for (status, baseline) in [(200, 1), (500, 2)] {
        let mut site = Site::with_backend();
        site.serve(30);
        site.world.deploy("api", version(500));
        site.idle(5);
        site.respond(&[500], 320);
        assert!(
            !site
                .world
                .state
                .release_record(&api, 2)
                .unwrap()
                .is_working()
        );
        site.world.deploy("api", version(3));
        site.idle(5);
        site.respond(&[status], 60);
        site.serve(10);
        let state = &site.world.state;
        assert_eq!(state.baseline_for(&api, 3), Some(baseline));
        assert_eq!(state.verdicts[&api].watch.unwrap().baseline, Some(baseline));
    }
}

#[test]
fn release_is_not_rejected_if_its_successor_was_unready_too() {
    let mut site = Site::new();
    site.deploy(version(2));
    site.serve(80);
    site.fail_checks(2, 60);
    site.world.deploy("web", version(3));
    site.fail_checks(3, 40);
    site.world.behaviour.remove(&3);
    site.idle(10);
    assert_eq!(site.running().number, 3);
    assert!(!site.record(2).is_rejected());
}

#[test]
fn service_that_has_exited_does_not_pass_its_watch() {
    let mut site = Site::new();
    let replica = site.world.replicas("web").remove(0);
    let exit = Exit {
        code: Some(0),
        signal: None,
        oom: None,
        at: site.world.now,
        ran_for: Span::secs(15),
    };
    site.world.seq += 1;
    let status = AllocStatus {
        seq: site.world.seq,
        pid: None,
        reason: Some(Reason::Exited { exit }),
        ..replica.status.as_deref().unwrap().clone()
    };
    site.world.apply(Command::Report {
        node: replica.node,
        statuses: vec![status],
        gone: vec![],
    });
    site.idle(400);
    assert!(!site.record(1).is_working());
}

#[test]
fn old_code_with_new_settings_is_watched() {
    let mut site = Site::new();
    site.serve(30);
    site.deploy(with_debug_logs(version(2)));
    site.world
        .deployment_action("web", DeploymentAction::RollBackCode { to: None });
    site.serve(10);
    crash_loop(&mut site);
    assert_eq!(*site.running().spec, version(1));
}

#[test]
fn flapping_readiness_is_diagnosed_while_the_replica_is_ready() {
    let is_diagnosed = |site: &Site| {
        let World { state, now, .. } = &site.world;
        let case = optimus_insight::diagnosis::Case::new(state, None, &key("web"), &|_| true, *now);
        let findings = optimus_insight::diagnosis::diagnose(&case.unwrap()).findings;
        let health = problems::Health::new(state, None, *now);
        let listed = view::problems(&health, &view::SummaryCache::new(state), 10, |_| true);
        let mut codes = listed.problems.iter().map(|problem| &problem.code);
        assert_eq!(
            codes.any(|code| code == "readiness_flapping"),
            !findings.is_empty()
        );
        !findings.is_empty()
    };
    let recoveries: [Action; 3] = [
        |site| site.idle(180),
        Site::restart,
        |site| site.deploy(version(2)),
    ];
    for recover in recoveries {
        let mut site = Site::new();
        site.idle(400);
        // The later failures are only counted, and get no events of their own.
        for failures in 1..50 {
            site.fail_checks(1, 10);
            site.world.behaviour.clear();
            site.idle(30);
            assert_eq!(is_diagnosed(&site), failures >= 3, "{failures}");
        }
        recover(&mut site);
        assert!(!is_diagnosed(&site));
    }
}

#[test]
fn second_rollback_returns_to_a_failing_release_only_if_the_first_did_not_help() {
    for served in [100, 400] {
        for (status, expected) in [(200, 1), (500, 3)] {
            let mut site = Site::new();
            for n in [2, 3] {
                site.deploy(version(n));
                site.serve(served);
            }
            site.respond(&[500], 60);
            site.roll_back();
            site.respond(&[status], 60);
            assert_eq!(site.running().number, 2);
            site.roll_back();
            assert_eq!(site.running().number, expected, "{served} {status}");
        }
    }
}

#[test]
fn no_workload_returns_to_a_deploy_that_an_automatic_rollback_passed() {
    for name in ["web", "api"] {
        let mut site = site_with_secret();
        deploy_pair(&mut site.world, 1, version(1));
        site.idle(400);
        deploy_pair(&mut site.world, 2, version(1));
        deploy_pair(&mut site.world, 3, version(1));
        crash_every(&mut site, 60);
        site.idle(30);
        assert_eq!(uploads(&site.world), [1, 1]);
        let action = DeploymentAction::RollBackDeploy { code_only: false };
        let result = site.world.deployment_action(name, action);
        assert!(matches!(result, ApplyResult::Refused(_)), "{name}");
    }
}
