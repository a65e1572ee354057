//! The second action: what a restart, an edit, a further deploy or a rollback does after a release has gone wrong.

mod interruptions;

use optimus_common::artifact::Digest;
use optimus_common::routing::{self, RequestCounts};
use optimus_common::spec::network::IngressAuth;
use optimus_core::deployments::ErrorWatch;
use optimus_core::observation::Observation;
use optimus_core::request_failures::RequestFailures;
use optimus_insight::problems::{self, codes};

use super::*;

/// A cluster with visitors. A program whose version is 404 or 500 answers every request with that status.
struct Site {
    world: World,
    watch: ErrorWatch,
}

type Action = fn(&mut Site);

impl Site {
    /// Deploys version 1 of `web`, and lets it serve.
    fn new() -> Self {
        let mut site = Site {
            world: World::new(2),
            watch: ErrorWatch::default(),
        };
        site.deploy(version(1));
        site.serve(10);
        site
    }

    /// Deploys `web` while nobody visits it.
    fn deploy(&mut self, spec: WorkloadSpec) {
        self.world.deploy("web", spec);
        self.world.run(5);
    }

    fn serve(&mut self, seconds: u64) {
        for _ in 0..seconds {
            for replica in self.world.replicas("web") {
                let release = self
                    .world
                    .state
                    .release(&replica.key, replica.release)
                    .unwrap();
                let mut broken = [404u16, 500].into_iter();
                let status = broken
                    .find(|status| release.spec.run == version((*status).into()).run)
                    .unwrap_or(200);
                let mut counts = RequestCounts::default();
                counts.record(status, std::time::Duration::ZERO);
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
        self.world.run(seconds);
        let deployments = self.watch.evaluate(&self.world.state, self.world.now);
        self.world.apply(Command::Plan(Plan {
            deployments,
            ..Plan::default()
        }));
    }

    fn act(&mut self, command: impl FnOnce(WorkloadKey, DeploymentId) -> Command) {
        let id = DeploymentId(self.world.next_id());
        let result = self.world.apply(command(key("web"), id));
        assert!(matches!(result, ApplyResult::Done { .. }), "{result:?}");
        self.world.run(5);
    }

    fn restart(&mut self) {
        self.act(|key, deployment| Command::Restart { key, deployment });
    }

    fn roll_back(&mut self) {
        self.act(|key, deployment| Command::ControlDeployment {
            key,
            action: DeploymentAction::RollBack { to: None },
            reason: None,
            deployment,
        });
    }

    fn rotate(&mut self) {
        set_secret(&mut self.world);
        self.act(|key, deployment| Command::RefreshSecrets { key, deployment });
    }

    fn running(&self) -> Arc<Release> {
        target(&self.world, "web")
    }

    fn record(&self, release: u64) -> ReleaseRecord {
        self.world
            .state
            .release_record(&key("web"), release)
            .unwrap()
            .clone()
    }

    fn has_problem(&self, code: &str) -> bool {
        let row = self.world.state.workload(&key("web")).unwrap();
        problems::of_workload(&self.world.state, None, row, self.world.now)
            .iter()
            .any(|problem| problem.code == code)
    }
}

pub(super) fn version(n: u32) -> WorkloadSpec {
    WorkloadSpec {
        replicas: Some(1),
        ..spec_version(n)
    }
}

fn with_debug_logs(mut spec: WorkloadSpec) -> WorkloadSpec {
    spec.env.insert("LOG_LEVEL".into(), "debug".into());
    spec
}

fn with_secret(spec: WorkloadSpec) -> WorkloadSpec {
    WorkloadSpec {
        secrets: vec!["KEY".into()],
        ..spec
    }
}

fn set_secret(world: &mut World) {
    let data_key = WrappedDataKey {
        id: vec![1; 16],
        key_sealed: vec![1; 80],
        root_key: vec![],
    };
    world.apply(Command::SetSecret {
        key: SecretKey::for_workload(&key("web"), "KEY"),
        sealed: vec![2; 100],
        data_key,
    });
}

fn target(world: &World, name: &str) -> Arc<Release> {
    let row = world.state.workload(&key(name)).unwrap();
    world.state.release(&row.key, row.release).unwrap().clone()
}

#[test]
fn no_second_action_ends_the_watch() {
    let actions: [Action; 6] = [
        |site| site.deploy(with_debug_logs(version(500))),
        Site::restart,
        |site| {
            site.act(|key, deployment| Command::Scale {
                key,
                replicas: 2,
                deployment,
            })
        },
        |site| site.watch = ErrorWatch::default(),
        |site| {
            site.world.behaviour.insert(3, Behaviour::Crashes);
            site.deploy(version(3));
            site.idle(200);
        },
        |site| {
            site.act(|key, _| Command::StopWorkload { key });
            site.idle(400);
            site.restart();
        },
    ];
    for (index, action) in actions.into_iter().enumerate() {
        let mut site = Site::new();
        site.deploy(version(500));
        action(&mut site);
        site.serve(40);
        assert_eq!(site.running().number, 1, "action {index}");
        assert_eq!(
            site.world.deployment("web").phase,
            DeploymentPhase::RolledBack,
            "action {index}"
        );
        assert!(site.world.ready("web") >= 1, "action {index}");
    }
}

#[test]
fn crash_loop_skips_a_baseline_that_was_replaced_before_it_could_crash() {
    for (served_for, expected) in [(6, 1), (40, 2)] {
        let mut site = Site::new();
        site.serve(30);
        site.deploy(version(2));
        site.serve(served_for);
        site.deploy(with_debug_logs(version(2)));
        crash_loop(&mut site);
        assert_eq!(site.running().number, expected);
    }
}

#[test]
fn backend_stays_the_suspect_after_its_variable_changes() {
    let mut site = Site::new();
    site.world.deploy("api", version(1));
    let mut client = version(2);
    client.env.insert("UPSTREAM".into(), "http://api".into());
    site.deploy(client);
    site.serve(10);
    let last_good_at = Some(site.world.now);
    site.idle(1);
    site.world.deploy("api", version(500));
    site.idle(5);
    let since = Some(site.world.now);
    site.idle(1);
    site.world.deploy("api", with_debug_logs(version(500)));
    site.idle(5);
    let World { state, now, .. } = &site.world;
    let failures = RequestFailures {
        requests: 20,
        errors: 20,
        last_good_at,
        since,
        last_error_at: *now,
    };
    let observation = Observation {
        at: *now,
        failing_requests: [(key("web"), failures)].into(),
        ..Observation::default()
    };
    let api = state.workload(&key("api")).unwrap();
    let found = problems::of_workload(state, Some(&observation), api, *now);
    let steps: Vec<_> = found.iter().map(|problem| &problem.next_step).collect();
    assert_eq!(steps, ["optimus rollback shop/dev/api --to 1"]);
}

#[test]
fn release_works_after_its_watch_period() {
    let mut site = Site::new();
    assert_eq!(site.record(1).verdict, Verdict::Unverified);
    site.idle(300);
    assert!(site.record(1).is_working() && site.record(1).served.is_some());
}

#[test]
fn watch_does_not_count_an_outage() {
    fn on_all_nodes(site: &mut Site, command: impl Fn(NodeId, NodeFingerprint) -> Command) {
        for (node, row) in site.world.state.nodes.clone() {
            site.world.apply(command(node, row.facts.clone()));
        }
    }
    // The servers are down too, so nothing records the outage.
    fn cut_power(site: &mut Site, seconds: u64) {
        site.world.now = site.world.now + Span::secs(seconds);
        site.watch = ErrorWatch::default();
        site.watch.started_at = site.world.now;
    }
    fn stay_unready(site: &mut Site, seconds: u64) {
        site.world.behaviour.insert(2, Behaviour::NeverReady);
        site.idle(seconds);
        assert_eq!(site.world.ready("web"), 0);
        site.world.behaviour.clear();
    }
    let outages: [Action; 7] = [
        |site| {
            on_all_nodes(site, |node, _| Command::NodeDown { node });
            site.idle(400);
            on_all_nodes(site, |node, facts| Command::NodeUp { node, facts });
        },
        |site| {
            let deadline = Some(site.world.now);
            on_all_nodes(site, |node, _| Command::ChangeNode {
                node,
                change: NodeChange::Drain {
                    deadline,
                    keep_daemons: false,
                },
            });
            site.idle(400);
            assert_eq!(site.world.ready("web"), 0);
            for change in [NodeChange::CancelDrain, NodeChange::Uncordon] {
                on_all_nodes(site, |node, _| Command::ChangeNode {
                    node,
                    change: change.clone(),
                });
            }
        },
        |site| cut_power(site, 270),
        |site| cut_power(site, 400),
        // The agent reports before the restarted server evaluates the watch.
        |site| {
            cut_power(site, 400);
            stay_unready(site, 1);
        },
        // The replica moves, and starts slowly.
        |site| {
            let node = site.world.replicas("web")[0].node;
            let change = NodeChange::Drain {
                deadline: Some(site.world.now),
                keep_daemons: false,
            };
            site.world.apply(Command::ChangeNode { node, change });
            stay_unready(site, 280);
        },
        |site| {
            site.idle(70);
            stay_unready(site, 200);
        },
    ];
    for (index, outage) in outages.into_iter().enumerate() {
        for (program, survivor) in [(2, 2), (500, 1)] {
            let mut site = Site::new();
            site.deploy(version(program));
            outage(&mut site);
            site.idle(5);
            site.idle(60);
            assert!(!site.record(2).is_working(), "outage {index}");
            site.serve(40);
            site.idle(300);
            assert_eq!(site.running().number, survivor, "outage {index}");
            assert_eq!(site.record(2).is_working(), survivor == 2, "outage {index}");
        }
    }
}

#[test]
fn crash_looping_release_does_not_pass_its_watch_between_two_crashes() {
    let mut site = Site::new();
    let mut bad = version(2);
    bad.update.auto_rollback = false;
    site.deploy(bad);
    for _ in 0..8 {
        crash_loop(&mut site);
        assert!(!site.record(2).is_working());
    }
    site.idle(300);
    assert!(site.record(2).is_working());
}

#[test]
fn proposer_shortens_the_watch_period() {
    let mut site = Site::new();
    site.idle(30);
    assert!(!site.record(1).is_working());
    site.watch.period = Some(Span::secs(30));
    site.idle(1);
    assert!(site.record(1).is_working());
}

#[test]
fn rollback_skips_a_release_that_was_failing_when_it_was_replaced() {
    let mut site = Site::new();
    let mut bad = version(500);
    bad.update.auto_rollback = false;
    site.deploy(bad);
    site.serve(20);
    site.deploy(version(3));
    assert!(site.record(2).is_rejected());
    site.roll_back();
    assert_eq!(site.running().number, 1);
    assert!(
        !site.record(3).is_rejected(),
        "a sound release is only left"
    );
}

fn judge_first_release(world: &mut World, finding: ReleaseFinding) {
    let step = DeploymentStep::Judge {
        key: key("web"),
        release: 1,
        finding,
    };
    world.apply(Command::Plan(Plan {
        deployments: vec![step],
        ..Plan::default()
    }));
}

#[test]
fn rejected_release_that_is_back_and_works_is_a_baseline_again() {
    for crashes in [false, true] {
        let mut site = Site {
            world: World::new(1),
            watch: ErrorWatch::default(),
        };
        site.deploy(version(1));
        // A missing dependency makes the first release fail its watch period.
        if crashes {
            let replica = site.world.replicas("web").remove(0);
            site.world.seq += 1;
            let status = AllocStatus {
                seq: site.world.seq,
                reason: Some(Reason::CrashLoop {
                    restarts: 5,
                    next_start: site.world.now,
                    last: Box::new(Reason::Cancelled),
                }),
                ..replica.status.as_deref().unwrap().clone()
            };
            site.world.apply(Command::Report {
                node: replica.node,
                statuses: vec![status],
                gone: vec![],
            });
        } else {
            judge_first_release(&mut site.world, ReleaseFinding::Failing);
        }
        let finding = ReleaseFinding::WatchEnded {
            has_errors: true,
            period: Some(Span(0)),
        };
        judge_first_release(&mut site.world, finding);
        site.world.behaviour.insert(2, Behaviour::NeverReady);
        site.deploy(version(2));
        assert!(site.record(1).is_rejected(), "{crashes}");
        site.idle(150);
        site.restart();
        site.idle(400);
        site.serve(20);
        site.deploy(version(500));
        site.serve(40);
        assert_eq!(site.running().spec.run, version(1).run, "{crashes}");
        assert!(!site.record(1).is_rejected(), "{crashes}");
    }
}

#[test]
fn failure_outlasts_a_restart_and_ends_with_a_good_request() {
    let mut site = Site {
        world: World::new(1),
        watch: ErrorWatch::default(),
    };
    site.deploy(version(500));
    site.serve(10);
    site.restart();
    site.watch = ErrorWatch::default();
    site.idle(400);
    assert!(site.has_problem(codes::REQUESTS_FAILING));
    assert!(!site.record(2).is_working());
    assert!(problems::release_failure(&site.world.state, &site.running()).is_some());

    let mut counts = RequestCounts::default();
    counts.record(200, std::time::Duration::ZERO);
    let row = routing::Traffic {
        service: key("web"),
        alloc: Some(site.world.replicas("web")[0].id),
        counts,
    };
    site.watch.count(&[row], &site.world.state, site.world.now);
    site.idle(1);
    assert!(!site.has_problem(codes::REQUESTS_FAILING));
}

#[test]
fn no_rollback_makes_a_private_site_public() {
    let private = |n| {
        let mut spec = version(n);
        spec.network.ingress.auth = IngressAuth::Login;
        spec
    };
    let rollbacks: [(u32, Action); 3] = [
        (500, |site| site.serve(40)),
        (2, Site::roll_back),
        (3, |site| site.idle(200)),
    ];
    for (n, roll_back) in rollbacks {
        let mut site = Site::new();
        if n == 3 {
            site.world.behaviour.insert(2, Behaviour::Crashes);
        }
        site.deploy(private(n));
        roll_back(&mut site);
        assert_eq!(*site.running().spec, private(1), "version {n}");
        assert!(site.world.deployment("web").phase.is_final(), "version {n}");
        assert_eq!(site.world.ready("web"), 1, "version {n}");
    }
}

#[test]
fn automatic_rollback_keeps_a_secret_that_was_rotated() {
    let mut site = Site::new();
    set_secret(&mut site.world);
    site.deploy(with_secret(version(2)));
    site.serve(10);
    site.rotate();
    site.deploy(with_secret(version(500)));
    site.serve(40);
    assert_eq!(site.running().spec.run, version(2).run);
    assert_eq!(site.running().secrets["KEY"], 2);
}

#[test]
fn restart_does_not_use_a_secret_that_was_rolled_back() {
    let mut site = Site::new();
    set_secret(&mut site.world);
    site.deploy(with_secret(version(2)));
    site.world.behaviour.insert(3, Behaviour::Crashes);
    site.rotate();
    site.idle(200);
    site.restart();
    assert_eq!(site.running().secrets["KEY"], 1);
    assert!(site.has_problem(codes::SECRET_ROLLED_BACK));
    site.rotate();
    assert_eq!(site.running().secrets["KEY"], 3);
    assert!(!site.has_problem(codes::SECRET_ROLLED_BACK));
}

/// Deploys workloads from one upload.
pub(super) fn deploy_upload(world: &mut World, upload: u8, specs: Vec<(&str, WorkloadSpec)>) {
    let digest = Digest([upload; 32]);
    let server = *world.state.servers.keys().next().unwrap();
    world.apply(Command::Artifact(ArtifactChange::Stored {
        digest,
        size: Bytes(1),
        server,
        provenance: None,
    }));
    let items = specs.into_iter().map(|(name, spec)| DeployItem {
        provenance: Default::default(),
        key: key(name),
        spec: Arc::new(WorkloadSpec {
            artifact: Some(digest),
            ..spec
        }),
        source: None,
        file: None,
        deployment: DeploymentId(world.next_id()),
    });
    let items = items.collect();
    let result = world.apply(Command::Deploy { items });
    assert!(matches!(result, ApplyResult::Deployed { .. }), "{result:?}");
    world.run(8);
}

#[test]
fn deploy_is_rolled_back_as_a_unit() {
    let mut site = Site {
        world: World::new(2),
        watch: ErrorWatch::default(),
    };
    let project = |n| {
        let mut web = version(n);
        web.update.after = vec![key("api").workload];
        let mut manual = version(1);
        manual.update.auto_rollback = false;
        vec![
            ("api", version(1)),
            ("web", web),
            ("manual", manual),
            ("edited", version(1)),
        ]
    };
    deploy_upload(&mut site.world, 1, project(1));
    site.serve(10);
    deploy_upload(&mut site.world, 2, project(500));
    site.world.deploy("edited", version(9));
    site.serve(40);
    let releases = ["api", "web", "manual", "edited"].map(|name| target(&site.world, name).number);
    assert_eq!(releases, [1, 1, 2, 3]);
    assert!(site.world.deployment("api").ended_at >= site.world.deployment("web").ended_at);
    assert!(site.world.state.pending_rollbacks.is_empty());
}

fn job(n: u32) -> WorkloadSpec {
    with_secret(WorkloadSpec {
        kind: Kind::Job,
        replicas: None,
        ..spec_version(n)
    })
}

#[test]
fn stopped_job_stays_stopped_and_new_secrets_repeat_no_run() {
    let mut site = Site {
        world: World::new(1),
        watch: ErrorWatch::default(),
    };
    // Runs are started by commands of the reconciler, which `World` does not apply.
    let runs = |site: &mut Site| {
        let world = &mut site.world;
        let outcome = reconciler::reconcile(&world.state, world.now, &mut || AllocId(id(5)));
        for command in outcome.commands {
            world.apply(command);
        }
        world.state.runs_of(&key("web")).count()
    };
    set_secret(&mut site.world);
    site.deploy(job(1));
    assert_eq!(runs(&mut site), 1);
    site.rotate();
    assert_eq!((runs(&mut site), site.running().secrets["KEY"]), (1, 2));
    site.act(|key, _| Command::StopWorkload { key });
    site.deploy(job(2));
    assert!(site.world.state.workload(&key("web")).unwrap().stopped);
    assert_eq!(runs(&mut site), 1);
    site.restart();
    assert_eq!(
        (runs(&mut site), &site.running().spec.run),
        (2, &job(2).run)
    );
}

#[test]
fn new_secret_does_not_start_a_stopped_service() {
    let mut site = Site::new();
    set_secret(&mut site.world);
    site.deploy(with_secret(version(2)));
    site.act(|key, _| Command::StopWorkload { key });
    site.rotate();
    assert_eq!(site.world.ready("web"), 0);
    site.restart();
    assert_eq!(
        (site.world.ready("web"), site.running().secrets["KEY"]),
        (1, 2)
    );
}

#[test]
fn rollback_of_code_keeps_variables_and_secrets() {
    let mut site = Site::new();
    set_secret(&mut site.world);
    site.deploy(with_secret(version(2)));
    site.deploy(with_secret(version(3)));
    site.deploy(with_debug_logs(with_secret(version(3))));
    site.rotate();
    site.world
        .deployment_action("web", DeploymentAction::RollBackCode { to: None });
    site.idle(10);
    assert_eq!(
        *site.running().spec,
        with_debug_logs(with_secret(version(2)))
    );
    assert_eq!(site.running().secrets["KEY"], 2);
    assert_eq!(site.world.ready("web"), 1);

    let result = site
        .world
        .deployment_action("web", DeploymentAction::RollBackCode { to: Some(2) });
    let why = optimus_core::state::command::DeploymentActionError::SameCode(2);
    assert_eq!(
        result,
        ApplyResult::Refused(CommandError::InvalidDeploymentAction {
            key: key("web"),
            why
        })
    );
}

/// Deploys `api` and `web` twice, the second time with a new service.
fn deployed_twice() -> World {
    let mut world = World::new(2);
    let mut web = version(1);
    web.update.after = vec![key("api").workload];
    let both = vec![("api", version(1)), ("web", web)];
    deploy_upload(&mut world, 1, both.clone());
    deploy_upload(&mut world, 2, [both, vec![("new", version(1))]].concat());
    world
}

#[test]
fn whole_deploy_is_rolled_back_in_reverse_order() {
    let mut world = deployed_twice();
    let before = world.state.clone();
    world.deployment_action("api", DeploymentAction::RollBackDeploy { code_only: false });
    let others = optimus_insight::view::other_rollbacks(&before, &world.state, &key("api"), false);
    let others: Vec<_> = others
        .iter()
        .map(|other| {
            (
                other.key.workload.as_str(),
                other.to,
                other.left_alone.as_deref(),
            )
        })
        .collect();
    assert_eq!(
        others,
        [
            ("new", None, Some("this is its first release")),
            ("web", Some(1), None)
        ]
    );
    let awaited = |name| {
        let row = world.state.workload(&key(name)).unwrap();
        optimus_core::deployments::preflight(&world.state, row, &target(&world, name), world.now)
    };
    assert_eq!(
        awaited("api"),
        Some(Reason::WaitsFor {
            workload: "web".into()
        })
    );
    assert_eq!(awaited("web"), None);
    world.run(20);
    for name in ["api", "web"] {
        assert_eq!(target(&world, name).number, 1);
        assert_eq!(world.deployment(name).phase, DeploymentPhase::Succeeded);
    }
}

#[test]
fn failed_check_rejects_a_release_once() {
    let mut world = deployed_twice();
    for _ in 0..2 {
        world.deployment_action("web", DeploymentAction::Reject { release: 2 });
        world.run(20);
        assert_eq!(
            ["api", "web"].map(|name| target(&world, name).number),
            [1, 1]
        );
    }
    let is_rejected = |name, release| {
        world
            .state
            .release_record(&key(name), release)
            .unwrap()
            .is_rejected()
    };
    assert!(is_rejected("web", 2) && !is_rejected("web", 1) && !is_rejected("api", 2));
    let left = optimus_core::deployments::rollback::not_returned_with(
        &world.state,
        &world.deployment("web"),
    );
    assert_eq!(
        left,
        ["new, from the same deploy, was not rolled back: this is its first release"]
    );
}

#[test]
fn deploy_reports_that_it_starts_a_stopped_service() {
    let mut site = Site::new();
    let starts = |site: &Site| {
        let report = optimus_core::settings::deployment_report(
            &site.world.state,
            &site.world.deployment("web"),
        );
        report.unwrap().starts_stopped
    };
    site.act(|key, _| Command::StopWorkload { key });
    site.deploy(version(1));
    assert!(starts(&site));
    site.deploy(version(2));
    assert!(!starts(&site));
}

#[test]
fn deployment_waits_until_its_failing_requests_are_recorded() {
    let mut site = Site {
        world: World::new(1),
        watch: ErrorWatch::default(),
    };
    let mut slow = version(500);
    slow.update.min_ready = Span::secs(60);
    site.deploy(slow);
    site.serve(2);
    assert_eq!(site.watch.suspects().len(), 1);
    site.serve(70);
    let failing_since = site.record(1).failing_changed_at;

    site.restart();
    let restarted_at = site.world.deployment("web").created_at;
    assert!(site.record(2).last_failed_at <= restarted_at);
    site.serve(10);
    assert!(site.record(2).last_failed_at > restarted_at);
    assert_eq!(site.record(2).failing_changed_at, failing_since);
    assert!(site.watch.suspects().is_empty());
}

#[test]
fn release_that_finds_nothing_is_no_rollback_target() {
    let mut site = Site::new();
    site.deploy(version(404));
    site.serve(20);
    site.deploy(with_debug_logs(version(404)));
    site.serve(20);
    assert_eq!(site.world.state.baseline_for(&key("web"), 3), Some(1));
    assert!(problems::release_failure(&site.world.state, &site.running()).is_some());
    site.roll_back();
    assert_eq!(site.running().number, 1);
}

#[test]
fn rollback_of_code_does_not_return_to_code_that_was_left() {
    let mut site = Site::new();
    site.deploy(version(2));
    site.deploy(version(3));
    site.roll_back();
    site.deploy(with_debug_logs(version(2)));
    site.world
        .deployment_action("web", DeploymentAction::RollBackCode { to: None });
    assert_eq!(*site.running().spec, with_debug_logs(version(1)));
}

#[test]
fn member_that_follows_its_unit_is_not_reported_as_failing() {
    let mut world = deployed_twice();
    world.deployment_action("web", DeploymentAction::Reject { release: 2 });
    world.run(20);
    let are_notices = |name| {
        let row = world.state.workload(&key(name)).unwrap();
        let found = problems::of_workload(&world.state, None, row, world.now);
        found.iter().all(|problem| problem.is_notice())
    };
    assert!(are_notices("api") && !are_notices("web"));
    assert!(!optimus_insight::diagnosis::is_suspect(
        &world.state,
        None,
        &key("api"),
        world.now
    ));
}

#[test]
fn rollback_of_the_whole_deploy_completes_that_of_one_member() {
    let mut world = deployed_twice();
    let before = world.state.workloads[&key("web")].clone();
    world.deployment_action("web", DeploymentAction::RollBack { to: None });
    let report = optimus_core::settings::action_report(&world.state, &before).unwrap();
    assert!(report.removals[0].contains("leaves api on"), "{report:?}");
    world.run(20);
    let pair = ["web", "api"].map(|name| &*world.state.workloads[&key(name)]);
    assert!(optimus_core::deployments::rollback::partly_deployed(&world.state, &pair).is_some());
    world.deployment_action("web", DeploymentAction::RollBackDeploy { code_only: false });
    world.run(20);
    assert_eq!(uploads(&world), [1, 1]);
}

#[test]
fn held_deployment_does_not_hide_an_automatic_rollback() {
    let mut site = Site::new();
    site.deploy(version(500));
    super::overrides::protect(&mut site.world, true);
    site.deploy(version(3));
    site.serve(120);
    assert!(site.record(2).is_rejected());
    assert!(site.has_problem(codes::DEPLOYMENT_FAILED));
    site.world.deployment_action("web", DeploymentAction::Abort);
    assert!(site.has_problem(codes::DEPLOYMENT_FAILED));
}

#[test]
fn rollback_of_a_deploy_without_a_source_names_what_stays() {
    let mut world = World::new(2);
    for number in [1, 2] {
        let items = ["web", "api"].map(|name| DeployItem {
            key: key(name),
            spec: Arc::new(version(number)),
            source: None,
            file: None,
            deployment: DeploymentId(world.next_id()),
            provenance: Default::default(),
        });
        world.apply(Command::Deploy {
            items: items.into(),
        });
        world.run(20);
    }
    let before = world.state.clone();
    world.deployment_action("web", DeploymentAction::RollBackDeploy { code_only: false });
    let others = optimus_insight::view::other_rollbacks(&before, &world.state, &key("web"), false);
    assert!(
        others[0].key == key("api") && others[0].left_alone.is_some(),
        "{others:?}"
    );
}

#[test]
fn partial_rollback_is_remembered_through_a_restart_and_a_repeated_deploy() {
    for repeats_deploy in [false, true] {
        let mut world = World::new(2);
        let both = || vec![("api", version(1)), ("web", version(1))];
        deploy_upload(&mut world, 1, both());
        deploy_upload(&mut world, 2, both());
        world.deployment_action("web", DeploymentAction::RollBack { to: None });
        world.run(20);
        if repeats_deploy {
            deploy_upload(&mut world, 2, both());
        } else {
            let deployment = DeploymentId(world.next_id());
            world.apply(Command::Restart {
                key: key("web"),
                deployment,
            });
        }
        world.run(20);
        let pair = ["web", "api"].map(|name| &*world.state.workloads[&key(name)]);
        let mixed = optimus_core::deployments::rollback::partly_deployed(&world.state, &pair);
        assert_eq!(mixed.is_none(), repeats_deploy);
        world.deployment_action("web", DeploymentAction::RollBackDeploy { code_only: false });
        world.run(20);
        assert_eq!(uploads(&world), [1, 1]);
    }
}

#[test]
fn rollback_names_the_held_release_that_will_replace_it() {
    let mut world = deployed_twice();
    world.apply(Command::SetEnvironment {
        key: EnvironmentKey::for_workload(&key("web")),
        rules: optimus_common::environment::EnvironmentRules {
            protected: true,
            ..Default::default()
        },
        if_revision: None,
    });
    world.deploy("web", version(3));
    let before = world.state.workloads[&key("web")].clone();
    world.deployment_action("web", DeploymentAction::RollBack { to: None });
    let report = optimus_core::settings::action_report(&world.state, &before).unwrap();
    assert!(
        report.removals[0].contains("release 3 waiting"),
        "{report:?}"
    );
}

#[test]
fn whole_deploy_is_found_after_a_change_of_settings() {
    let mut world = deployed_twice();
    let wanted = with_debug_logs(WorkloadSpec::clone(&target(&world, "web").spec));
    super::overrides::edit(&mut world, &wanted, &[]);
    world.run(8);
    world.deployment_action("web", DeploymentAction::RollBackDeploy { code_only: false });
    assert_eq!(
        ["api", "web"].map(|name| target(&world, name).number),
        [1, 1]
    );
}

#[test]
fn release_that_passed_its_watch_without_requests_can_be_rejected() {
    let mut site = Site::new();
    site.deploy(version(500));
    site.idle(400);
    assert!(site.record(2).is_working());
    site.serve(20);
    site.deploy(version(3));
    site.roll_back();
    assert_eq!(site.running().number, 1);
}

fn freeze(site: &mut Site) {
    use optimus_common::environment::{EnvironmentRules, FrozenUntil};
    let frozen = Some(FrozenUntil {
        until: site.world.now + Span::secs(30),
        why: None,
    });
    site.world.apply(Command::SetEnvironment {
        key: optimus_core::state::EnvironmentKey::for_workload(&key("web")),
        rules: EnvironmentRules {
            frozen,
            ..EnvironmentRules::default()
        },
        if_revision: None,
    });
}

#[test]
fn held_deployment_names_the_stop_that_cancelled_it() {
    let mut site = Site::new();
    freeze(&mut site);
    site.deploy(version(2));
    let held = site
        .world
        .state
        .workload(&key("web"))
        .unwrap()
        .held
        .unwrap();
    site.act(|key, _| Command::StopWorkload { key });
    let row = site.world.state.deployments.get(&held).unwrap();
    let why = Some("the workload was stopped".to_owned());
    assert_eq!(row.reason, Some(Reason::Aborted { why }));
}

/// Deploys `spec` during a freeze, rotates the secret, and waits until the freeze has ended.
fn rotate_while_held(site: &mut Site, spec: WorkloadSpec) {
    freeze(site);
    site.deploy(spec);
    if site.running().secrets.is_empty() {
        // A rotation rolls out only to the workloads whose current release uses the secret.
        set_secret(&mut site.world);
    } else {
        site.rotate();
    }
    site.idle(40);
}

#[test]
fn held_deployment_keeps_a_secret_that_was_rotated() {
    for is_first in [false, true] {
        let mut site = Site {
            world: World::new(2),
            watch: ErrorWatch::default(),
        };
        set_secret(&mut site.world);
        if !is_first {
            site.deploy(with_secret(version(1)));
        }
        rotate_while_held(&mut site, with_secret(version(2)));
        assert_eq!(site.running().spec.run, version(2).run);
        assert_eq!(
            (site.world.ready("web"), site.running().secrets["KEY"]),
            (1, 2)
        );
    }
}

#[test]
fn held_job_still_runs_after_a_rotation() {
    let mut site = Site {
        world: World::new(1),
        watch: ErrorWatch::default(),
    };
    let last_run = |world: &mut World| {
        let outcome = reconciler::reconcile(&world.state, world.now, &mut || AllocId(id(5)));
        for command in outcome.commands {
            world.apply(command);
        }
        world
            .state
            .runs_of(&key("web"))
            .map(|run| run.release)
            .max()
    };
    set_secret(&mut site.world);
    site.deploy(job(1));
    assert_eq!(last_run(&mut site.world), Some(1));
    rotate_while_held(&mut site, job(2));
    assert_eq!(last_run(&mut site.world), Some(2));
}

#[test]
fn unit_returns_past_a_deploy_that_never_finished() {
    // The second bad deploy changes both workloads, or only `web`.
    for changed in [2, 1] {
        let mut world = World::new(2);
        let project = |min_ready| {
            let mut web = version(1);
            web.update.min_ready = Span::secs(min_ready);
            web.update.deadline = Span::secs(120);
            vec![("web", web), ("api", version(1))]
        };
        deploy_upload(&mut world, 1, project(0));
        deploy_upload(&mut world, 2, project(60));
        deploy_upload(&mut world, 3, project(60)[..changed].to_vec());
        world.deployment_action("web", DeploymentAction::Reject { release: 3 });
        world.run(20);
        assert_eq!(
            ["api", "web"].map(|name| target(&world, name).number),
            [1, 1]
        );
    }
}

/// Crashes `web` three times, each after 20 seconds.
fn crash_loop(site: &mut Site) {
    crash_every(site, 20);
}

pub(super) fn after_crash_loop(world: World) -> World {
    let watch = ErrorWatch::default();
    let mut site = Site { world, watch };
    crash_loop(&mut site);
    site.world
}

fn crash_every(site: &mut Site, seconds: u64) {
    for _ in 0..3 {
        site.idle(seconds);
        let replica = site.world.replicas("web").remove(0);
        let exit = Exit {
            code: Some(1),
            signal: None,
            oom: None,
            at: site.world.now,
            ran_for: Span::secs(seconds),
        };
        site.world.seq += 1;
        let status = AllocStatus {
            seq: site.world.seq,
            last_exit: Some(exit),
            ..replica.status.as_deref().unwrap().clone()
        };
        site.world.apply(Command::Report {
            node: replica.node,
            statuses: vec![status],
            gone: vec![],
        });
    }
}

fn site_with_secret() -> Site {
    let mut world = World::new(2);
    set_secret(&mut world);
    Site {
        world,
        watch: ErrorWatch::default(),
    }
}

/// Deploys `web` and `api` from one upload. Both use the secret.
fn deploy_pair(world: &mut World, upload: u8, web: WorkloadSpec) {
    deploy_upload(
        world,
        upload,
        vec![("web", with_secret(web)), ("api", with_secret(version(1)))],
    );
}

fn rotate_pair(world: &mut World) {
    set_secret(world);
    for name in ["web", "api"] {
        let id = DeploymentId(world.next_id());
        let command = world.state.secret_rollout(key(name), "KEY", id);
        world.apply(command);
    }
    world.run(8);
}

/// Returns the uploads that `web` and `api` run.
fn uploads(world: &World) -> [u8; 2] {
    ["web", "api"].map(|name| target(world, name).spec.artifact.unwrap().0[0])
}

pub(super) fn awaiting_promotion() -> WorkloadSpec {
    let mut spec = version(1);
    spec.update.strategy = optimus_common::spec::Strategy::BlueGreen;
    spec.update.auto_promote = false;
    spec
}

#[test]
fn rotation_after_a_bad_deploy_neither_splits_nor_restores_it() {
    let rollbacks: [Action; 2] = [crash_loop, |site| {
        site.world
            .deployment_action("web", DeploymentAction::RollBackDeploy { code_only: true });
    }];
    for roll_back in rollbacks {
        let mut site = site_with_secret();
        deploy_pair(&mut site.world, 1, version(1));
        deploy_pair(&mut site.world, 2, version(1));
        rotate_pair(&mut site.world);
        roll_back(&mut site);
        site.world.run(20);
        assert_eq!(uploads(&site.world), [1, 1]);
        for name in ["web", "api"] {
            assert_eq!(target(&site.world, name).secrets["KEY"], 2);
            let record = site.world.state.release_record(&key(name), 2).unwrap();
            assert!(record.left.is_some(), "{name}");
        }
    }
}

#[test]
fn unfinished_deploy_is_detected_and_aborted_as_a_unit() {
    let unfinished = |world: &World| {
        let rows = ["web", "api"].map(|name| &**world.state.workload(&key(name)).unwrap());
        optimus_core::deployments::rollback::partly_deployed(&world.state, &rows)
            .map(|(behind, _)| behind.key.clone())
    };
    for rotates in [false, true] {
        let mut world = site_with_secret().world;
        deploy_pair(&mut world, 1, version(1));
        deploy_pair(&mut world, 2, awaiting_promotion());
        if rotates {
            rotate_pair(&mut world);
        }
        assert_eq!(unfinished(&world), Some(key("web")));
        let before = world.state.workload(&key("web")).unwrap().clone();
        world.deployment_action("web", DeploymentAction::Abort);
        let report = optimus_core::settings::action_report(&world.state, &before).unwrap();
        assert!(report.removals.concat().contains("also rolls back api"));
        world.run(20);
        assert_eq!((uploads(&world), unfinished(&world)), ([1, 1], None));
    }
}

#[test]
fn aborted_restart_leaves_its_unit_alone() {
    let mut world = deployed_twice();
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Restart {
        key: key("web"),
        deployment,
    });
    world.deployment_action("web", DeploymentAction::Abort);
    world.run(20);
    assert_eq!(uploads(&world), [2, 2]);
}

#[test]
fn manual_rollback_of_overlapping_deploys_ends_on_one_upload() {
    for name in ["web", "api"] {
        for last in [awaiting_promotion(), version(1)] {
            let mut world = site_with_secret().world;
            deploy_pair(&mut world, 1, version(1));
            deploy_pair(&mut world, 2, awaiting_promotion());
            deploy_pair(&mut world, 3, last);
            world.deployment_action(name, DeploymentAction::RollBackDeploy { code_only: false });
            world.run(20);
            assert_eq!(uploads(&world), [1, 1], "{name}");
        }
    }
}

#[test]
fn rest_of_overlapping_deploys_follows_a_member_that_has_returned_alone() {
    let all = DeploymentAction::RollBackDeploy { code_only: false };
    let reject = DeploymentAction::Reject { release: 3 };
    for (name, action) in [("web", all.clone()), ("api", all), ("api", reject)] {
        let mut world = site_with_secret().world;
        deploy_pair(&mut world, 1, version(1));
        deploy_pair(&mut world, 2, awaiting_promotion());
        deploy_pair(&mut world, 3, awaiting_promotion());
        world.deployment_action("web", DeploymentAction::RollBack { to: None });
        world.run(20);
        world.deployment_action(name, action);
        world.run(20);
        assert_eq!(uploads(&world), [1, 1], "{name}");
    }
}

#[test]
fn secret_that_only_a_held_release_uses_is_rotated() {
    let mut site = site_with_secret();
    site.deploy(version(1));
    rotate_while_held(&mut site, with_secret(version(2)));
    assert_eq!(site.running().secrets["KEY"], 2);
}

#[test]
fn second_rollback_warns_that_it_undoes_the_first() {
    let mut site = Site::new();
    site.deploy(version(2));
    for warns in [false, true] {
        let before = site.world.state.workload(&key("web")).unwrap().clone();
        site.world
            .deployment_action("web", DeploymentAction::RollBack { to: None });
        let report = optimus_core::settings::action_report(&site.world.state, &before).unwrap();
        assert_eq!(
            report.removals.concat().contains("rolled back earlier"),
            warns
        );
        site.world.run(8);
    }
}

#[test]
fn failing_requests_skip_the_unproven_release_before_a_rotation() {
    let rollbacks: [Action; 2] = [Site::roll_back, |site| {
        let finding = ReleaseFinding::Regressed {
            what: "its requests fail".to_owned(),
        };
        site.world.apply(Command::Plan(Plan {
            deployments: vec![DeploymentStep::Judge {
                key: key("web"),
                release: 3,
                finding,
            }],
            ..Plan::default()
        }));
    }];
    for roll_back in rollbacks {
        let mut site = site_with_secret();
        site.deploy(with_secret(version(1)));
        site.deploy(with_secret(version(500)));
        site.rotate();
        assert_eq!(site.world.state.baseline_for(&key("web"), 3), Some(2));
        site.serve(20);
        assert_eq!(site.world.state.baseline_for(&key("web"), 3), Some(1));
        roll_back(&mut site);
        assert_eq!(site.running().spec.run, version(1).run);
    }
}

#[test]
fn stop_cancels_and_names_the_rest_of_a_held_deploy() {
    let mut site = site_with_secret();
    deploy_pair(&mut site.world, 1, version(1));
    assert_eq!(
        optimus_core::settings::stop_report(&site.world.state, &key("web")),
        None
    );
    freeze(&mut site);
    deploy_pair(&mut site.world, 2, version(1));
    let report = optimus_core::settings::stop_report(&site.world.state, &key("web")).unwrap();
    assert!(report.removals[0].contains("held deployment of release 2"));
    assert!(report.removals[1].contains("held deployment of api"));
    site.act(|key, _| Command::StopWorkload { key });
    site.idle(40);
    assert_eq!(uploads(&site.world), [1, 1]);
    assert_eq!(site.world.ready("api"), 1);
}

#[test]
fn deploy_warns_of_a_secret_that_was_rolled_back() {
    let mut site = site_with_secret();
    site.deploy(with_secret(version(1)));
    site.world.behaviour.insert(2, Behaviour::Crashes);
    site.rotate();
    site.idle(200);
    site.world.deploy("web", with_secret(version(2)));
    let (state, web) = (&site.world.state, key("web"));
    let deployment = state.deployments_of(&web).next_back().unwrap();
    let report = optimus_core::settings::deployment_report(state, deployment).unwrap();
    assert!(
        report
            .removals
            .concat()
            .contains("secret KEY that was rolled back")
    );
}

#[test]
fn lost_readiness_skips_the_short_lived_release_before_a_rotation() {
    for (served_for, code, secret) in [(0, 1, 2), (10, 1, 2), (120, 2, 1)] {
        let mut site = site_with_secret();
        site.deploy(with_secret(version(1)));
        site.deploy(with_secret(version(2)));
        site.serve(served_for);
        site.rotate();
        site.idle(5);
        site.world.behaviour.insert(3, Behaviour::NeverReady);
        for _ in 0..60 {
            site.idle(1);
        }
        assert_eq!(site.running().spec.run, version(code).run, "{served_for}");
        assert_eq!(site.running().secrets["KEY"], secret, "{served_for}");
    }
}
