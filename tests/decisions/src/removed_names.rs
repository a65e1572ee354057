//! A new project, environment or user inherits no access from a removed one of the same name.

use optimus_common::environment::EnvironmentRules;
use optimus_common::{InvitationId, KeyId, UserName};
use optimus_core::access::Scope;
use optimus_core::state::access::{ApiKey, IdentityProviderRow, Invitation};

use super::*;

fn name(text: &str) -> optimus_common::Name {
    text.parse().unwrap()
}

fn ana() -> UserName {
    "ana".parse().unwrap()
}

fn change(world: &mut World, change: AccessChange) {
    let result = world.apply(Command::Access(change));
    assert!(!matches!(result, ApplyResult::Refused(_)), "{result:?}");
}

fn world_with_user() -> World {
    let mut world = World::new(1);
    change(
        &mut world,
        AccessChange::AddUser {
            name: ana(),
            password: None,
        },
    );
    world
}

/// Creates a role binding and an invitation for each scope, and one API key for all of them.
fn grant(world: &mut World, scopes: &[&Scope]) {
    for &scope in scopes {
        let binding = Binding {
            subject: Subject::User(ana()),
            scope: scope.clone(),
            role: name("viewer"),
        };
        change(world, AccessChange::Bind(binding));
        let invitation = Invitation {
            role: name("viewer"),
            scope: scope.clone(),
            note: None,
            secret_hash: vec![1],
            inviter: None,
            inviter_key: None,
            allows_sign_up: true,
            created_at: world.now,
            expires_at: world.now + Span::secs(86_400),
        };
        let id = InvitationId(world.next_id());
        change(world, AccessChange::Invite { id, invitation });
    }
    let key = ApiKey {
        user: ana(),
        label: "ci".into(),
        secret_hash: vec![1],
        permissions: None,
        scopes: scopes.iter().copied().cloned().collect(),
        networks: vec![],
        created_at: world.now,
        expires_at: None,
        used_at: None,
    };
    let id = KeyId(world.next_id());
    change(world, AccessChange::AddKey { id, key });
}

fn counts(world: &World) -> [usize; 3] {
    let access = &world.state.access;
    [
        access.bindings.len(),
        access.invitations.len(),
        access.keys.len(),
    ]
}

#[test]
fn grants_end_with_their_environment_or_project() {
    let mut world = world_with_user();
    let main = EnvironmentKey::for_workload(&key("web"));
    let review = EnvironmentKey {
        environment: name("review"),
        ..main.clone()
    };
    let other = Scope::Project(name("other"));
    users::deploy(&mut world, "user ana", spec());
    world.apply(Command::SetEnvironment {
        key: review.clone(),
        rules: EnvironmentRules::default(),
        if_revision: None,
    });
    grant(
        &mut world,
        &[&Scope::Environment(main.project.clone(), name("review"))],
    );
    grant(&mut world, &[&Scope::Project(main.project.clone()), &other]);

    world.apply(Command::RemoveEnvironment { key: review });
    assert_eq!(counts(&world), [2, 2, 1]);

    // Neither a refused removal nor `down` revokes anything, and the project stays listed.
    world.apply(Command::RemoveEnvironment { key: main.clone() });
    world.apply(Command::RemoveWorkload { key: key("web") });
    world.run(10);
    assert!(world.state.workloads.is_empty());
    assert_eq!(view::projects(&world.state, |_| true).len(), 1);
    assert_eq!(counts(&world), [2, 2, 1]);

    world.apply(Command::RemoveEnvironment { key: main });
    assert_eq!(counts(&world), [1, 1, 1]);
    assert_eq!(
        world.state.access.keys.values().next().unwrap().scopes,
        [other]
    );
}

#[test]
fn ci_trust_ends_with_its_user() {
    let mut world = world_with_user();
    for (label, acts_as) in [("ci", Some(ana())), ("staff", None)] {
        let provider = IdentityProviderRow {
            label: label.into(),
            issuer: "https://id.example".into(),
            client_id: "optimus".into(),
            secret: None,
            scopes: Default::default(),
            name_claim: "sub".into(),
            groups_claim: "groups".into(),
            require: BTreeMap::new(),
            ca_pem: None,
            acts_as,
            changed_at: world.now,
        };
        change(
            &mut world,
            AccessChange::SetProvider {
                name: name(label),
                provider,
                data_key: None,
            },
        );
    }
    change(&mut world, AccessChange::RemoveUser { name: ana() });
    assert_eq!(
        Vec::from_iter(world.state.access.providers.keys()),
        [&name("staff")]
    );
}
