//! Releases that need a build: node selection, retries after node loss, and build caching.

use optimus_common::artifact::Digest;
use optimus_common::environment::EnvironmentRules;
use optimus_common::model::builds::BuildPhase;
use optimus_common::protocol::BuildProduct;
use optimus_common::spec::build::toolchains::FETCHES_ATTRIBUTE;
use optimus_common::spec::build::{AtRun, BuildPlan, Tool};
use optimus_core::builds::{NO_ELIGIBLE_NODE_TIMEOUT, TRIES_MAX, decide, success_step};
use optimus_core::state::{ArtifactChange, Build, BuildStep};

use super::overrides::{act, current, edit, edit_command};
use super::*;

pub(super) const SOURCE: Digest = Digest([1; 32]);
const BUILD_OUTPUT: Digest = Digest([2; 32]);

pub(super) fn unbuilt_spec(source: Digest) -> WorkloadSpec {
    let tool = Tool {
        name: "node".into(),
        version: Some(">= 20".into()),
        why: String::new(),
        at_run: AtRun::SameMajor,
    };
    let plan = BuildPlan {
        tools: vec![tool],
        ..BuildPlan::default()
    };
    WorkloadSpec {
        artifact: Some(source),
        build: Some(plan),
        ..spec()
    }
}

/// Builds a cluster whose nodes have Node.js and whose server holds the artifacts.
pub(super) fn world(nodes: usize) -> World {
    let mut world = World::new(nodes);
    let server = *world.state.servers.keys().next().unwrap();
    for digest in [SOURCE, BUILD_OUTPUT, Digest([3; 32])] {
        world.apply(Command::Artifact(ArtifactChange::Stored {
            digest,
            size: Bytes(5),
            server,
            provenance: None,
        }));
    }
    for n in 0..nodes {
        let attributes = BTreeMap::from([("toolchain.node".to_owned(), "20.11.1".to_owned())]);
        let facts = NodeFingerprint {
            attributes,
            arch: "x86_64".into(),
            ..facts(&format!("host-{n}"))
        };
        world.apply(Command::NodeUp {
            node: NodeId(id(100 + n as u128)),
            facts,
        });
    }
    world
}

impl World {
    /// Runs build scheduling until idle. Returns the builds that agents should be working on.
    pub(super) fn schedule_builds(&mut self) -> Vec<(NodeId, Arc<Build>)> {
        loop {
            let decision = decide(&self.state, self.now);
            if decision.steps.is_empty() {
                return decision.work;
            }
            for (id, step) in decision.steps {
                self.apply(Command::Build { id, step });
            }
        }
    }

    fn newest_build(&self) -> Build {
        Build::clone(self.state.builds.values().next_back().unwrap())
    }

    fn newest(&self, name: &str) -> Deployment {
        Deployment::clone(
            self.state
                .newest_deployment(self.state.workload(&key(name)).unwrap())
                .unwrap(),
        )
    }
}

#[test]
fn deployment_waits_for_build_and_reuses_its_output() {
    let mut world = world(2);
    world.deploy("web", spec());
    world.run(3);
    assert_eq!(world.ready("web"), 3);

    world.deploy("web", unbuilt_spec(SOURCE));
    world.run(3);
    assert_eq!(
        (world.newest("web").phase, world.ready("web")),
        (DeploymentPhase::Building, 3),
        "the previous release must keep running during the build"
    );
    assert!(
        world
            .replicas("web")
            .iter()
            .all(|replica| replica.release == 1)
    );
    // Another workload of the project with the same inputs shares the build.
    world.deploy("worker", unbuilt_spec(SOURCE));
    let worker = world.state.workload(&key("worker")).unwrap();
    let phase = view::workload(&world.state, worker, worker.created_at).phase;
    assert_eq!(phase, optimus_api_types::v1::WorkloadPhase::Deploying);
    let work = world.schedule_builds();
    let [(node, build)] = work.as_slice() else {
        panic!("{work:?}")
    };
    let shown = view::deployment(&world.state, &world.newest("web"));
    assert!(
        shown
            .reason
            .unwrap()
            .message
            .starts_with("building on host-"),
        "the deployment's reason must show the build"
    );

    let id = build.id;
    let node = *node;
    world.apply(Command::Build {
        id,
        step: BuildStep::Succeed {
            sources: Default::default(),
            declared: None,
            node,
            artifact: BUILD_OUTPUT,
            image: None,
            tools: BTreeMap::new(),
        },
    });
    world.run(5);
    for name in ["web", "worker"] {
        assert_eq!(
            (world.newest(name).phase, world.ready(name)),
            (DeploymentPhase::Succeeded, 3),
            "{name}"
        );
    }
    let running = world.state.release(&key("web"), 2).unwrap().clone();
    assert_eq!(running.spec.artifact, Some(BUILD_OUTPUT));
    let needs: Vec<String> = running
        .spec
        .build
        .as_ref()
        .unwrap()
        .provenance
        .as_ref()
        .unwrap()
        .constraints
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(
        needs,
        ["toolchain.node version >= 20, < 21", "arch = amd64"]
    );

    let unchanged = world.deploy("web", unbuilt_spec(SOURCE));
    assert!(
        matches!(unchanged, ApplyResult::Deployed { unchanged, .. } if unchanged == [key("web")])
    );
    assert_eq!(
        (world.state.builds.len(), world.schedule_builds().len()),
        (1, 0),
        "the same source must be built only once"
    );
    // So does another environment.
    let prod_key = WorkloadKey {
        environment: Name::new("prod").unwrap(),
        ..key("web")
    };
    let deployment = DeploymentId(world.next_id());
    let items = vec![DeployItem {
        key: prod_key.clone(),
        spec: Arc::new(unbuilt_spec(SOURCE)),
        source: None,
        file: None,
        deployment,
        provenance: Default::default(),
    }];
    world.apply(Command::Deploy { items });
    assert_eq!(world.state.builds.len(), 1);
    assert_eq!(
        world.state.release(&prod_key, 1).unwrap().spec.artifact,
        Some(BUILD_OUTPUT)
    );
}

#[test]
fn lost_build_is_retried_a_limited_number_of_times() {
    let mut world = world(2);
    world.deploy("web", unbuilt_spec(SOURCE));
    let first = world.schedule_builds()[0].0;
    world.apply(Command::NodeDown { node: first });
    let second = world.schedule_builds()[0].0;
    assert_ne!(first, second);
    // The first node's result arrives too late.
    let id = world.newest_build().id;
    world.apply(Command::Build {
        id,
        step: BuildStep::Succeed {
            sources: Default::default(),
            declared: None,
            node: first,
            artifact: BUILD_OUTPUT,
            image: None,
            tools: BTreeMap::new(),
        },
    });
    assert_eq!(world.newest_build().phase, BuildPhase::Working);
    for _ in 1..TRIES_MAX {
        world.apply(Command::Build {
            id,
            step: BuildStep::Requeue {
                node: second,
                why: "the disk is full".into(),
            },
        });
        world.schedule_builds();
    }
    world.run(2);
    let reason = world.newest("web").reason.unwrap().to_string();
    assert_eq!(world.newest("web").phase, DeploymentPhase::Failed);
    assert!(
        reason.contains("after 3 attempts") && reason.contains("the disk is full"),
        "{reason}"
    );
}

#[test]
fn a_failed_build_fails_its_deployment_and_touches_nothing() {
    let mut world = world(1);
    world.deploy("web", spec());
    world.run(3);
    world.deploy("web", unbuilt_spec(SOURCE));
    world.schedule_builds();
    let id = world.newest_build().id;
    let last_lines = vec!["no such module".into()];
    world.apply(Command::Build {
        id,
        step: BuildStep::Fail {
            reason: Reason::BuildFailed {
                why: "step 1 failed".into(),
                last_lines,
                cause: None,
            },
        },
    });
    world.run(3);
    assert_eq!(
        world.newest("web").phase,
        DeploymentPhase::Succeeded,
        "the newest deployment must still be that of the running release"
    );
    assert_eq!(
        world.state.deployments.values().next_back().unwrap().phase,
        DeploymentPhase::Failed
    );
    assert!(
        world
            .replicas("web")
            .iter()
            .all(|replica| replica.release == 1 && replica.is_ready())
    );
    // Deploying the same source again retries the build.
    world.deploy("web", unbuilt_spec(SOURCE));
    assert_eq!(world.schedule_builds().len(), 1);
    // A build that no deployment waits for is cancelled.
    world.deploy("web", unbuilt_spec(Digest([3; 32])));
    assert_eq!(world.schedule_builds().len(), 1);
    let phases: Vec<BuildPhase> = world
        .state
        .builds
        .values()
        .map(|build| build.phase)
        .collect();
    assert_eq!(
        phases,
        [
            BuildPhase::Failed,
            BuildPhase::Cancelled,
            BuildPhase::Working
        ]
    );
}

#[test]
fn aborting_deployment_cancels_its_build() {
    let mut world = world(1);
    world.deploy("web", spec());
    world.run(3);
    let before = world.replicas("web");
    world.deploy("web", unbuilt_spec(SOURCE));
    world.run(1);
    assert_eq!(
        (world.newest("web").phase, world.schedule_builds().len()),
        (DeploymentPhase::Building, 1)
    );
    assert!(matches!(
        world.deployment_action("web", DeploymentAction::Abort),
        ApplyResult::Done { .. }
    ));
    assert!(
        world.schedule_builds().is_empty(),
        "a build that no deployment waits for must not be scheduled"
    );
    world.run(3);
    assert_eq!(world.newest_build().phase, BuildPhase::Cancelled);
    assert_eq!(
        world.state.deployments.values().next_back().unwrap().phase,
        DeploymentPhase::Cancelled
    );
    assert_eq!(world.replicas("web"), before);
}

#[test]
fn build_waits_for_a_node_that_has_reported_no_tools() {
    let mut world = world(1);
    world.apply(Command::NodeUp {
        node: NodeId(id(100)),
        facts: facts("host-0"),
    });
    world.deploy("web", unbuilt_spec(SOURCE));
    assert!(world.schedule_builds().is_empty());
    assert_eq!(
        world.newest_build().phase,
        BuildPhase::Waiting,
        "the build must wait, because the agent may still be detecting its tools"
    );
    world.now = world.now + NO_ELIGIBLE_NODE_TIMEOUT;
    world.schedule_builds();
    let why = world.newest_build().reason.unwrap().to_string();
    assert!(
        why.contains(
            "host-0: constraint toolchain.node version >= 20 not met: the node has no such attribute"
        ),
        "{why}"
    );
}

#[test]
fn image_build_requires_dockerd() {
    let mut world = world(2);
    let containers = |host: &str, attributes| NodeFingerprint {
        attributes,
        drivers: vec!["container".into()],
        ..facts(host)
    };
    world.apply(Command::NodeUp {
        node: NodeId(id(100)),
        facts: containers("host-0", BTreeMap::new()),
    });
    let plan = BuildPlan {
        dockerfile: Some("Dockerfile".into()),
        ..BuildPlan::default()
    };
    world.deploy(
        "web",
        WorkloadSpec {
            artifact: Some(SOURCE),
            build: Some(plan),
            ..spec()
        },
    );
    assert!(world.schedule_builds().is_empty());
    let why = world.newest_build().reason.unwrap().to_string();
    assert!(
        why.contains(
            "host-0: constraint toolchain.dockerd exists not met: the node has no such attribute"
        ),
        "{why}"
    );
    assert!(
        why.contains("host-1: node has no container driver"),
        "{why}"
    );

    let attributes = BTreeMap::from([("toolchain.dockerd".to_owned(), "20.10.24".to_owned())]);
    world.apply(Command::NodeUp {
        node: NodeId(id(101)),
        facts: containers("host-1", attributes),
    });
    assert_eq!(world.schedule_builds()[0].0, NodeId(id(101)));
}

#[test]
fn failed_first_build_is_reported_in_the_status() {
    let mut world = world(1);
    world.deploy("web", unbuilt_spec(SOURCE));
    world.schedule_builds();
    let reason = Reason::BuildFailed {
        why: "step 1 failed".into(),
        last_lines: vec![],
        cause: None,
    };
    world.apply(Command::Build {
        id: world.newest_build().id,
        step: BuildStep::Fail { reason },
    });
    world.run(3);
    let shown = view::workload(
        &world.state,
        world.state.workload(&key("web")).unwrap(),
        world.now,
    );
    assert!(shown.reason.unwrap().message.contains("step 1 failed"));
    let status = view::status(
        &optimus_insight::problems::Health::new(&world.state, None, world.now),
        Some(1),
        1,
        1,
        &view::SummaryCache::default(),
        |_| true,
    )
    .unwrap();
    assert!(
        status
            .summary
            .ends_with("web has not started because its build failed"),
        "{}",
        status.summary
    );
}

fn facts_with(n: u128, attributes: &[(&str, &str)]) -> NodeFingerprint {
    let attributes = attributes
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()))
        .collect();
    let drivers = vec!["process".into(), "container".into()];
    NodeFingerprint {
        attributes,
        drivers,
        arch: "x86_64".into(),
        ..facts(&format!("host-{n}"))
    }
}

fn set_attributes(world: &mut World, n: u128, attributes: &[(&str, &str)]) {
    world.apply(Command::NodeUp {
        node: NodeId(id(100 + n)),
        facts: facts_with(n, attributes),
    });
}

#[test]
fn node_with_a_side_by_side_version_is_preferred_and_the_version_is_recorded() {
    let mut world = world(3);
    set_attributes(&mut world, 0, &[("toolchain.node", "18.0.0")]);
    set_attributes(&mut world, 1, &[(FETCHES_ATTRIBUTE, "go,node")]);
    set_attributes(
        &mut world,
        2,
        &[
            ("toolchain.node", "18.0.0"),
            ("toolchain.node.versions", "22.3.0,18.0.0"),
        ],
    );
    world.deploy("web", unbuilt_spec(SOURCE));
    let (node, build) = world.schedule_builds().remove(0);
    assert_eq!(node, NodeId(id(102)));

    let tools = BTreeMap::from([("node".to_owned(), "22.3.0".to_owned())]);
    let step = success_step(
        node,
        BuildProduct {
            sources: Default::default(),
            declared: None,
            artifact: BUILD_OUTPUT,
            image: None,
            tools: tools.clone(),
        },
    );
    world.apply(Command::Build { id: build.id, step });
    assert_eq!(world.newest_build().output.unwrap().tools, tools);
    let spec = &world.state.release(&key("web"), 1).unwrap().spec;
    let fits = [100, 101, 102].map(|n| {
        optimus_core::scheduler::check_constraints(&world.state.nodes[&NodeId(id(n))], spec).is_ok()
    });
    assert_eq!(fits, [false, true, true]);
}

#[test]
fn only_uploaded_sources_are_placed_on_nodes_that_must_download_their_runtime() {
    let mut world = world(1);
    set_attributes(&mut world, 0, &[(FETCHES_ATTRIBUTE, "node")]);
    let mut spec = spec();
    spec.placement.constraints = vec!["toolchain.node version >= 22".parse().unwrap()];
    let fits = |spec: &WorkloadSpec| {
        optimus_core::scheduler::check_constraints(&world.state.nodes[&NodeId(id(100))], spec)
            .is_ok()
    };
    assert!(!fits(&spec));
    assert!(fits(&WorkloadSpec {
        artifact: Some(SOURCE),
        ..spec
    }));
}

#[test]
fn build_with_secrets_needs_its_own_environment_and_an_approval() {
    let mut world = world(1);
    let mut private = unbuilt_spec(SOURCE);
    private.build = Some(BuildPlan {
        secrets: vec!["TOKEN".into()],
        ..BuildPlan::default()
    });
    world.apply(Command::SetSecret {
        key: SecretKey::for_workload(&key("web"), "TOKEN"),
        sealed: vec![2; 100],
        data_key: WrappedDataKey {
            id: vec![1; 16],
            key_sealed: vec![1; 80],
            root_key: vec![],
        },
    });
    world.apply(Command::SetEnvironment {
        key: EnvironmentKey::for_workload(&key("web")),
        rules: EnvironmentRules {
            protected: true,
            ..EnvironmentRules::default()
        },
        if_revision: None,
    });
    let assert_blocked = |world: &mut World, cause: &str| {
        world.schedule_builds();
        let reason = world.newest_build().reason.unwrap().to_string();
        assert!(reason.contains(cause), "{reason}");
    };
    world.deploy("web", private.clone());
    let is_held = |world: &World| {
        let row = world.state.workload(&key("web")).unwrap();
        view::deployment(&world.state, world.state.held_deployment(row).unwrap()).is_held()
    };
    assert!(!is_held(&world), "a client must wait for the gate's reason");
    world.run(1);
    assert!(is_held(&world));
    assert_blocked(&mut world, "deployment is held");

    // The wait for the approval does not count towards the build's timeouts.
    world.now = world.now + NO_ELIGIBLE_NODE_TIMEOUT;
    world.deployment_action("web", DeploymentAction::Approve { by: "bo".into() });
    assert_eq!(world.schedule_builds().len(), 1);

    let elsewhere = Command::Deploy {
        items: vec![DeployItem {
            provenance: Default::default(),
            key: WorkloadKey {
                environment: Name::new("staging").unwrap(),
                ..key("web")
            },
            spec: Arc::new(private),
            source: None,
            file: None,
            deployment: DeploymentId(world.next_id()),
        }],
    };
    assert_eq!(elsewhere.level(), 7);
    world.apply(elsewhere);
    assert_blocked(&mut world, "optimus secret set shop/staging/TOKEN");
    assert_eq!(world.newest_build().phase, BuildPhase::Failed);
}

#[test]
fn failed_build_rolls_back_the_rest_of_its_deploy() {
    let mut world = world(1);
    world.deploy("web", spec());
    world.deploy("api", spec());
    world.run(5);
    let uploaded = WorkloadSpec {
        artifact: Some(SOURCE),
        ..spec()
    };
    let items = [("web", unbuilt_spec(SOURCE)), ("api", uploaded)].map(|(name, spec)| DeployItem {
        key: key(name),
        spec: Arc::new(spec),
        source: None,
        file: None,
        deployment: DeploymentId(world.next_id()),
        provenance: Default::default(),
    });
    world.apply(Command::Deploy {
        items: items.into(),
    });
    world.run(10);
    assert_eq!(world.deployment("api").phase, DeploymentPhase::Succeeded);
    let reason = Reason::BuildFailed {
        why: "exit 1".into(),
        last_lines: vec![],
        cause: None,
    };
    world.apply(Command::Build {
        id: world.newest_build().id,
        step: BuildStep::Fail { reason },
    });
    world.run(10);
    assert_eq!(world.state.workload(&key("api")).unwrap().release, 1);
}

#[test]
fn edit_during_a_build_applies_at_once_and_outlasts_the_built_release() {
    let with_mode = |spec: WorkloadSpec, mode: &str| WorkloadSpec {
        env: [("MODE".to_owned(), mode.to_owned())].into(),
        ..spec
    };
    let mut world = world(2);
    world.deploy("web", spec());
    world.run(3);
    world.deploy("web", with_mode(unbuilt_spec(SOURCE), "pushed"));
    edit(&mut world, &with_mode(spec(), "edited"), &[]);
    assert_eq!(*current(&world.state).spec, with_mode(spec(), "edited"));

    let (node, build) = world.schedule_builds().remove(0);
    let step = BuildStep::Succeed {
        sources: Default::default(),
        declared: None,
        node,
        artifact: BUILD_OUTPUT,
        image: None,
        tools: BTreeMap::new(),
    };
    world.apply(Command::Build { id: build.id, step });
    world.run(10);
    let built = current(&world.state);
    assert_eq!(built.spec.artifact, Some(BUILD_OUTPUT));
    assert_eq!(built.spec.env["MODE"], "edited");
    assert_eq!(world.deployment("web").phase, DeploymentPhase::Succeeded);
    world.deploy("web", with_mode(unbuilt_spec(SOURCE), "pushed"));
    assert_eq!(current(&world.state), built);

    // The built release ran last, although the edit has the higher number.
    assert_eq!(world.state.last_deployment(&key("web")).unwrap().release, 2);
    world.deploy("web", with_mode(spec(), "next"));
    world.run(10);
    assert!(act(
        &mut world,
        "ana",
        DeploymentAction::RollBack { to: None }
    ));
    assert_eq!(current(&world.state), built);
}

#[test]
fn edit_does_not_overtake_the_build_of_a_job_that_runs_once() {
    let job = |spec: WorkloadSpec| WorkloadSpec {
        kind: Kind::Job,
        ..spec
    };
    let mut world = world(1);
    world.deploy("web", job(spec()));
    world.deploy("web", job(unbuilt_spec(SOURCE)));
    let mut wanted = job(spec());
    wanted.env.insert("MODE".into(), "edited".into());
    let command = edit_command(&mut world, &wanted, &[]);
    assert_eq!(
        world.apply(command),
        ApplyResult::Refused(CommandError::EditBlocked {
            key: key("web"),
            release: 2
        })
    );
}

#[test]
fn build_prefers_the_node_that_has_its_caches() {
    let mut world = world(2);
    world.deploy("other", unbuilt_spec(BUILD_OUTPUT));
    let busy = world.schedule_builds()[0].0;
    let mut build_web = |source| {
        world.deploy("web", unbuilt_spec(source));
        let work = world.schedule_builds();
        let (node, build) = work
            .iter()
            .find(|(_, build)| build.key == key("web"))
            .unwrap();
        for (node, build) in &work {
            let product = BuildProduct {
                artifact: BUILD_OUTPUT,
                image: None,
                tools: BTreeMap::new(),
                sources: BTreeMap::new(),
                declared: None,
            };
            let step = success_step(*node, product);
            world.apply(Command::Build { id: build.id, step });
        }
        assert_eq!(build.source, source);
        *node
    };
    let first = build_web(SOURCE);
    assert_ne!(first, busy, "the idle node gets the first build");
    assert_eq!(build_web(Digest([3; 32])), first);
}
