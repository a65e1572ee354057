//! Tests of overrides on every path that creates or restores a release.

use optimus_common::environment::EnvironmentRules;
use optimus_common::spec::overrides::{Change, changed_fields};
use proptest::prelude::*;
use proptest::strategy::Strategy;

use super::*;

fn file(text: &str) -> WorkloadSpec {
    let context = ParseContext {
        default_project: Some(key("web").project),
        base_dir: "/app".into(),
        environment: None,
    };
    let text = format!("name = 'web'\nrun = 'app'\nport = 'auto'\n{text}");
    let parsed = parse_toml("optimus.toml", &text, &context).unwrap();
    parsed.spec.workloads.into_values().next().unwrap()
}

fn running(text: &str) -> World {
    let mut world = World::new(3);
    deploy(&mut world, text);
    world
}

fn deploy(world: &mut World, text: &str) -> bool {
    let result = world.deploy("web", file(text));
    world.run(10);
    match result {
        ApplyResult::Deployed { unchanged, .. } => unchanged.is_empty(),
        other => panic!("{other:?}"),
    }
}

pub(super) fn current(state: &State) -> Arc<Release> {
    let number = state.workload(&key("web")).unwrap().release;
    state.release(&key("web"), number).unwrap().clone()
}

fn overridden(world: &World) -> Vec<String> {
    current(&world.state)
        .override_entries()
        .keys()
        .cloned()
        .collect()
}

pub(super) fn as_user(world: &mut World, user: &str, command: Command) -> ApplyResult {
    let actor = Actor {
        principal: format!("user {user}"),
        by: None,
        address: String::new(),
        operation: String::new(),
        object: String::new(),
        request: String::new(),
        trace: None,
    };
    world.apply(Command::Audited {
        actor: Box::new(actor),
        command: Box::new(command),
    })
}

pub(super) fn edit_command(world: &mut World, wanted: &WorkloadSpec, reset: &[String]) -> Command {
    let base = world.state.edit_base(&key("web")).unwrap().clone();
    Command::Override {
        key: key("web"),
        based_on: base.number,
        change: Box::new(
            Change::new(&base.spec, base.overrides.as_deref(), wanted, reset).unwrap(),
        ),
        deployment: DeploymentId(world.next_id()),
    }
}

pub(super) fn edit(world: &mut World, wanted: &WorkloadSpec, reset: &[String]) {
    let command = edit_command(world, wanted, reset);
    let result = as_user(world, "ana", command);
    assert!(matches!(result, ApplyResult::Deployed { .. }), "{result:?}");
    world.run(10);
}

pub(super) fn act(world: &mut World, user: &str, action: DeploymentAction) -> bool {
    let command = Command::ControlDeployment {
        key: key("web"),
        action,
        reason: None,
        deployment: DeploymentId(world.next_id()),
    };
    let result = as_user(world, user, command);
    world.run(10);
    matches!(result, ApplyResult::Done { .. })
}

fn approve(world: &mut World, user: &str) -> bool {
    act(world, user, DeploymentAction::Approve { by: user.into() })
}

pub(super) fn protect(world: &mut World, protected: bool) {
    let rules = EnvironmentRules {
        protected,
        ..Default::default()
    };
    world.apply(Command::SetEnvironment {
        key: EnvironmentKey::for_workload(&key("web")),
        rules,
        if_revision: None,
    });
}

fn resize(world: &mut World, mib: u64) {
    let limits = NewLimits {
        memory_limit: Some(Bytes::mib(mib)),
        ..Default::default()
    };
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Resize {
        key: key("web"),
        limits,
        replicas: None,
        deployment,
    });
    world.run(10);
}

fn dropped_since(world: &World, index: u64) -> String {
    let events = world
        .state
        .events
        .values()
        .filter(|event| event.kind == EventKind::SettingsDropped && event.index > index);
    events
        .map(|event| event.render_message())
        .collect::<Vec<_>>()
        .join("\n")
}

#[track_caller]
fn assert_runs(world: &World, text: &str) {
    assert_eq!(*current(&world.state).spec, file(text));
}

#[test]
fn override_lasts_until_the_file_changes_its_field() {
    let mut world = running("env = { A = '1', B = '1' }\ndomain = 'm.test'");
    edit(
        &mut world,
        &file("env = { A = '2' }\ndomain = ['m.test', 'a.test']"),
        &[],
    );
    deploy(
        &mut world,
        "env = { A = '1', B = '1', C = '1' }\ndomain = ['m.test', 'z.test']",
    );
    assert_runs(
        &world,
        "env = { A = '2', C = '1' }\ndomain = ['m.test', 'z.test', 'a.test']",
    );
    assert_eq!(dropped_since(&world, 0), "");
    deploy(
        &mut world,
        "env = { A = '3', B = '1' }\ndomain = ['m.test', 'a.test']",
    );
    assert_eq!(overridden(&world), ["env.B"]);
    assert_eq!(
        dropped_since(&world, 0),
        "release 4 drops the domain z.test, the override of env.A by user ana"
    );
}

#[test]
fn copying_an_override_into_the_file_restarts_nothing() {
    let mut world = running("");
    edit(&mut world, &file("env.A = '1'"), &[]);
    let replica = world.replicas("web")[0].id;
    deploy(&mut world, "env.A = '1'");
    assert_eq!(current(&world.state).overrides, None);
    assert_eq!(world.replicas("web")[0].id, replica);
}

#[test]
fn changed_override_is_not_reported_as_dropped() {
    let mut world = running("");
    edit(&mut world, &file("env.A = '1'"), &[]);
    edit(&mut world, &file("env.A = '2'"), &[]);
    assert_eq!(
        dropped_since(&world, 0),
        "release 3 changes the override of env.A by user ana"
    );
}

#[test]
fn edit_of_an_outdated_release_is_refused() {
    let mut world = running("");
    let late = edit_command(&mut world, &file("env.A = 'late'"), &[]);
    deploy(&mut world, "env.A = 'first'");
    assert_eq!(
        world.apply(late),
        ApplyResult::Refused(CommandError::EditConflict {
            key: key("web"),
            expected: 1,
            now: 2
        })
    );
}

#[test]
fn failed_edit_rolls_back_to_the_earlier_overrides() {
    let mut world = running("");
    edit(&mut world, &file("env.A = '1'"), &[]);
    world.behaviour.insert(3, Behaviour::NeverReady);
    edit(&mut world, &file("env = { A = '1', B = 'bad' }"), &[]);
    world.run(400);
    assert_eq!(
        dropped_since(&world, 0),
        "release 2 drops the override of env.B by user ana"
    );
    assert!(!deploy(&mut world, ""));
    assert_runs(&world, "env.A = '1'");
}

#[test]
fn replica_count_follows_resets_and_rollbacks() {
    let mut world = running("");
    edit(&mut world, &file("replicas = 3"), &[]);
    assert_eq!(world.ready("web"), 3);
    edit(&mut world, &file("replicas = 3"), &["replicas".into()]);
    assert_eq!(world.ready("web"), 1);
    for (to, count) in [(2, 3), (1, 1)] {
        assert!(act(
            &mut world,
            "ana",
            DeploymentAction::RollBack { to: Some(to) }
        ));
        assert_eq!(world.ready("web"), count);
    }
}

#[test]
fn scaling_survives_an_edit_but_not_a_deploy() {
    let mut world = running("replicas = 1");
    let deployment = DeploymentId(world.next_id());
    world.apply(Command::Scale {
        key: key("web"),
        replicas: 3,
        deployment,
    });
    world.run(10);
    resize(&mut world, 200);
    edit(&mut world, &file("replicas = 1\nmemory = '256M'"), &[]);
    assert_eq!(world.ready("web"), 3);
    resize(&mut world, 300);
    assert!(deploy(&mut world, "replicas = 1"));
    assert_runs(&world, "replicas = 1\nmemory = '256M'");
    assert_eq!(world.ready("web"), 1);
}

#[test]
fn patch_is_temporary_and_keeps_overrides() {
    let mut world = running("");
    edit(&mut world, &file("env.A = '1'"), &[]);
    let spec = Arc::new(file("env = { A = '1', B = '1' }"));
    let item = DeployItem {
        key: key("web"),
        spec,
        source: None,
        file: None,
        deployment: DeploymentId(world.next_id()),
        provenance: Default::default(),
    };
    world.apply(Command::Patch { item });
    assert_eq!(
        current(&world.state).spec_without_overrides(),
        file("env.B = '1'")
    );
    deploy(&mut world, "");
    assert_runs(&world, "env.A = '1'");
}

#[test]
fn pending_edits_join_a_later_deploy_that_their_author_cannot_approve() {
    let mut world = running("");
    protect(&mut world, true);
    edit(&mut world, &file("env.A = '1'"), &[]);
    edit(&mut world, &file("env = { A = '1', B = '1' }"), &[]);
    assert!(act(
        &mut world,
        "ana",
        DeploymentAction::RollBack { to: Some(3) }
    ));
    deploy(&mut world, "env.C = '1'");
    assert_runs(&world, "");
    let takeover = edit_command(&mut world, &file(""), &[]);
    assert_eq!(
        as_user(&mut world, "ben", takeover),
        ApplyResult::Refused(CommandError::EditBlocked {
            key: key("web"),
            release: 4
        })
    );
    assert!(!approve(&mut world, "ana"));
    assert!(approve(&mut world, "ben"));
    assert_runs(&world, "env = { A = '1', B = '1', C = '1' }");
    assert_eq!(dropped_since(&world, 0), "");
}

#[test]
fn approved_edit_does_not_undo_a_rollback() {
    let mut world = running("env.CODE = 'good'");
    deploy(&mut world, "env.CODE = 'bad'");
    protect(&mut world, true);
    edit(&mut world, &file("env = { CODE = 'bad', A = '1' }"), &[]);
    assert!(act(
        &mut world,
        "ben",
        DeploymentAction::RollBack { to: None }
    ));
    assert!(approve(&mut world, "ben"));
    assert_runs(&world, "env = { CODE = 'good', A = '1' }");
}

#[test]
fn invalid_merge_names_the_conflicting_override() {
    let mut world = running("");
    edit(&mut world, &file("domain = 'a.test'\nenv.A = '1'"), &[]);
    let mut portless = file("health = 'none'");
    assert_eq!(world.state.check_merged(&key("web"), &portless), Ok(()));
    portless.ports.clear();
    let error = world
        .state
        .check_merged(&key("web"), &portless)
        .unwrap_err();
    assert!(error.contains("(domain.a.test)"), "{error}");

    // The proposer's check misses an edit that is committed at the same moment.
    world.deploy("web", portless);
    world.run(10);
    let deployment = world.deployment("web");
    assert_eq!(deployment.phase, DeploymentPhase::RolledBack);
    assert!(deployment.reason.unwrap().to_string().contains(&error));
    assert_runs(&world, "domain = 'a.test'\nenv.A = '1'");
}

#[test]
fn edit_that_a_rollback_made_invalid_fails_after_its_approval() {
    let mut world = World::new(1);
    let mut portless = file("health = 'none'");
    portless.ports.clear();
    world.deploy("web", portless.clone());
    world.run(10);
    deploy(&mut world, "");
    protect(&mut world, true);
    edit(&mut world, &file("domain = 'a.test'"), &[]);
    assert!(act(
        &mut world,
        "ben",
        DeploymentAction::RollBack { to: None }
    ));
    assert!(approve(&mut world, "ben"));
    assert_eq!(world.deployment("web").phase, DeploymentPhase::RolledBack);
    assert_eq!(*current(&world.state).spec, portless);
}

#[test]
fn admission_does_not_take_a_route_that_an_override_gave_up() {
    let mut world = running("");
    deploy(&mut world, "domain = 'a.test'");
    edit(&mut world, &file(""), &[]);
    world.deploy("other", file("domain = 'a.test'"));
    deploy(&mut world, "domain = 'a.test'\nenv.A = '1'");
    protect(&mut world, true);
    deploy(&mut world, "domain = 'a.test'\nenv.A = '2'");
    assert!(act(
        &mut world,
        "ben",
        DeploymentAction::RollBack { to: Some(1) }
    ));
    assert!(approve(&mut world, "ben"));
    assert_eq!(current(&world.state).spec.network.domains, []);
}

#[test]
fn approved_retry_deploys_the_release_that_failed() {
    let mut world = running("");
    world.behaviour.insert(3, Behaviour::NeverReady);
    world.deploy("web", file("env.CODE = 'new'"));
    edit(&mut world, &file("env = { CODE = 'new', A = '1' }"), &[]);
    world.run(400);
    assert_runs(&world, "");
    world.behaviour.clear();
    protect(&mut world, true);
    assert!(act(&mut world, "ana", DeploymentAction::Retry));
    assert!(approve(&mut world, "ben"));
    assert_runs(&world, "env = { CODE = 'new', A = '1' }");
}

#[test]
fn nothing_new_is_stored_before_every_server_is_upgraded() {
    let mut world = World::new(1);
    world.state.cluster.as_mut().unwrap().version = 6;
    deploy(&mut world, "domain = 'a.test'");
    deploy(&mut world, "");
    resize(&mut world, 200);
    assert_eq!(current(&world.state).overrides, None);
    assert_eq!(world.deployment("web").replaces, None);
    assert_eq!(dropped_since(&world, 0), "");
    let command = edit_command(&mut world, &file("env.A = '1'"), &[]);
    assert_eq!(
        world.apply(command),
        ApplyResult::Refused(CommandError::ClusterVersionTooLow {
            cluster: 6,
            needed: 7
        })
    );
}

fn any_file() -> impl Strategy<Value = String> {
    let choices: [&'static [&'static str]; 7] = [
        &["", "env.A = '1'", "env.A = '2'"],
        &["", "env.B = '1'"],
        &["", "memory = '64M'", "memory = '64M..256M'"],
        &[
            "",
            "domain = 'b.test'",
            "domain = ['c.test', 'a.test', 'b.test']",
        ],
        &["", "health = 'none'", "health = '/up'"],
        &["", "update.min_ready = '1s'"],
        &[
            "",
            "replicas = 2",
            "replicas = '1..3'",
            "replicas = '1..2'\nautoscale.cpu = 50",
        ],
    ];
    choices
        .map(prop::sample::select)
        .prop_map(|lines| lines.join("\n"))
}

proptest! {
    #[test]
    fn without_overrides_a_deploy_gives_exactly_the_spec_of_the_file(steps in prop::collection::vec((any_file(), 0..3u8), 1..6)) {
        let mut world = running("");
        for (text, before) in steps {
            match before {
                0 => resize(&mut world, 300),
                1 => _ = act(&mut world, "ana", DeploymentAction::RollBack { to: None }),
                _ => {}
            }
            deploy(&mut world, &text);
            assert_runs(&world, &text);
            prop_assert!(current(&world.state).overrides.is_none());
        }
    }

    #[test]
    fn deploying_an_unchanged_file_changes_nothing(text in any_file(), edits in prop::collection::vec((any_file(), 0..3usize), 1..5)) {
        let mut world = running(&text);
        for (wanted, resets) in edits {
            let reset: Vec<String> = overridden(&world).into_iter().rev().take(resets).collect();
            edit(&mut world, &file(&wanted), &reset);
            let before = current(&world.state);
            prop_assert!(!deploy(&mut world, &text));
            prop_assert_eq!(&current(&world.state), &before);
            prop_assert_eq!(before.spec_without_overrides(), file(&text));
        }
    }

    /// Each edit adds a variable that no file has. It must run, be pending or have been reported as dropped.
    #[test]
    fn no_order_of_changes_drops_a_setting_unreported(steps in prop::collection::vec((0..11u8, any_file(), 1..8u64), 1..14)) {
        let mut world = running("");
        let mut variables = Vec::new();
        for (n, (step, text, number)) in steps.into_iter().enumerate() {
            let before = current(&world.state);
            let index = world.state.index;
            let deployment = DeploymentId(world.next_id());
            match step {
                0..=2 => {
                    let mut wanted = file(&text);
                    let base = &world.state.edit_base(&key("web")).unwrap().spec;
                    wanted.env.extend(base.env.clone().into_iter().filter(|(name, _)| name.starts_with('V')));
                    wanted.env.insert(format!("V{n}"), "set".into());
                    let command = edit_command(&mut world, &wanted, &[]);
                    if matches!(as_user(&mut world, "ana", command), ApplyResult::Deployed { .. }) {
                        variables.push(format!("V{n}"));
                    }
                }
                3 | 4 => _ = world.deploy("web", file(&text)),
                5 => _ = world.apply(Command::Restart { key: key("web"), deployment }),
                6 => protect(&mut world, number > 2),
                7 => _ = approve(&mut world, "ben"),
                8 => world.run(10),
                9 => _ = act(&mut world, "ben", DeploymentAction::RollBack { to: Some(number) }),
                _ => _ = act(&mut world, "ben", DeploymentAction::Abort),
            }
            let after = current(&world.state);
            let report = dropped_since(&world, index);
            let is_reported = |field: &str| report.contains(&format!(" of {field} by user ana"));
            for field in changed_fields(&before.spec, &after.spec) {
                prop_assert!(!before.override_entries().contains_key(&field) || is_reported(&field), "{}", field);
            }
            // Only an abort or a rollback, which may have been held, can drop a variable that no file has.
            variables.retain(|name| step < 7 || !is_reported(&format!("env.{name}")));
            let pending = world.state.pending_release(&key("web"));
            for name in &variables {
                let is_pending = pending.is_some_and(|held| held.spec.env.contains_key(name));
                prop_assert!(after.spec.env.contains_key(name) || is_pending, "{}", name);
            }
        }
    }
}

#[test]
fn a_recreated_site_keeps_the_protection_of_the_removed_one() {
    let mut world = running("");
    let private = file("ingress.auth = 'login'");
    edit(&mut world, &private, &[]);
    world.apply(Command::RemoveWorkload { key: key("web") });
    world.run(60);
    assert!(world.state.workload(&key("web")).is_none());
    deploy(&mut world, "");
    assert_eq!(
        current(&world.state).spec.network.ingress,
        private.network.ingress
    );
}

/// Returns a running site whose overrides require a login and close its host port, and the resulting spec.
fn closed_site() -> (World, WorkloadSpec) {
    let mut world = running("");
    for row in world.state.nodes.clone().values() {
        let (node, mut facts) = (row.id, row.facts.clone());
        facts.proxy = Some(Default::default());
        world.apply(Command::NodeUp { node, facts });
    }
    let mut closed = file("expose = 8080\ningress = { auth = 'login', port = 'http' }");
    closed.network.expose[0].name = closed.ports.remove(0).name;
    edit(&mut world, &closed, &[]);
    (world, closed)
}

#[test]
fn a_recreated_site_keeps_its_host_port_closed() {
    let (mut world, closed) = closed_site();
    world.apply(Command::RemoveWorkload { key: key("web") });
    world.run(60);
    assert!(world.state.workload(&key("web")).is_none());
    deploy(&mut world, "");
    let spec = &current(&world.state).spec;
    assert_eq!(spec.ports, []);
    assert_eq!(spec.network, closed.network);
}

#[test]
fn the_preview_of_a_site_without_a_host_port_has_none() {
    let (world, closed) = closed_site();
    let from = optimus_core::state::SecretScope::for_workload(&key("web"));
    let request = serde_json::json!({
        "project": from.project,
        "environment": "pr-1",
        "workloads": { "web": file("") },
    });
    let mut request = serde_json::from_value(request).unwrap();
    optimus_core::previews::inherit(&world.state, &from, None, false, &mut request);
    let spec = &request.spec.workloads[&key("web").workload];
    assert_eq!(spec.ports, []);
    assert_eq!(spec.network, closed.network);
}
