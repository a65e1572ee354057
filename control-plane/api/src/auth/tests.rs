//! Tests for authentication and permission checks.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use optimus_core::state::access::{Binding, SigningKey, Subject, User};
use uuid::Uuid;
use zeroize::Zeroizing;

use super::*;

struct FixedEntropy(u8);
impl Entropy for FixedEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(self.0);
    }
}

struct PlaintextTokenBox;
impl TokenBox for PlaintextTokenBox {
    fn seal_seed(&self, _: &str, seed: &[u8]) -> Vec<u8> {
        seed.to_vec()
    }
    fn open_seed(&self, key: &SigningKey) -> Option<Zeroizing<Vec<u8>>> {
        Some(Zeroizing::new(key.seed_sealed.clone()))
    }
    fn next_secret(&self, presented: &[u8]) -> [u8; 32] {
        *blake3::hash(presented).as_bytes()
    }
    fn derive(&self, _: &str, of: &[u8]) -> [u8; 32] {
        *blake3::hash(of).as_bytes()
    }
}

fn auth(token: &AdminToken) -> Auth {
    Auth::new(token, Arc::new(PlaintextTokenBox))
}

fn headers(value: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(AUTHORIZATION, value.parse().unwrap());
    headers
}

const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

fn request_from(headers: &HeaderMap, address: IpAddr) -> AuthRequest<'_> {
    AuthRequest {
        method: &Method::GET,
        headers,
        address,
        now: Duration::from_secs(100),
        at: Timestamp(0),
    }
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

#[test]
fn only_the_correct_admin_token_is_accepted() {
    let token = AdminToken::generate(&FixedEntropy(7));
    let other = AdminToken::generate(&FixedEntropy(8));
    let auth = auth(&token);
    let state = State::default();
    let authenticate =
        |value: &str| auth.authenticate(request_from(&headers(value), LOOPBACK), &state);
    assert_eq!(
        authenticate(&format!("Bearer {}", token.expose())),
        Ok(Principal::admin_token())
    );
    assert_eq!(
        authenticate(&format!("bearer {}", token.expose())),
        Ok(Principal::admin_token())
    );
    for wrong in [
        format!("Bearer {}", other.expose()),
        format!("Basic {}", token.expose()),
        token.expose().to_owned(),
        "Bearer ".into(),
        "Bearer".into(),
        "Bearer a.b.c".into(),
        "Bearer opt_key_x".into(),
        format!("Bearer {}x", token.expose()),
        format!("Bearer {}", &token.expose()[..token.expose().len() - 1]),
    ] {
        assert_eq!(authenticate(&wrong), Err(AuthError::Invalid), "{wrong}");
    }
    assert_eq!(
        auth.authenticate(request_from(&HeaderMap::new(), LOOPBACK), &state),
        Err(AuthError::Missing)
    );
}

#[test]
fn only_the_local_admin_token_works_with_stale_state() {
    let token = AdminToken::generate(&FixedEntropy(7));
    let auth = auth(&token);
    let admin = headers(&format!("Bearer {}", token.expose()));
    let mut session = HeaderMap::new();
    session.insert(
        http::header::COOKIE,
        format!("{}=1.2.3", session::COOKIE_NAME).parse().unwrap(),
    );
    let mapped: IpAddr = "::ffff:127.0.0.1".parse().unwrap();
    let remote_address = IpAddr::from([10, 0, 0, 1]);
    for given in [&admin, &session] {
        assert!(
            !auth.requires_fresh_state(given, LOOPBACK)
                && !auth.requires_fresh_state(given, mapped),
            "{given:?}"
        );
        assert!(
            auth.requires_fresh_state(given, remote_address),
            "{given:?}"
        );
    }
    for users in ["Bearer opt_key_x", "Bearer a.b.c"] {
        assert!(
            auth.requires_fresh_state(&headers(users), LOOPBACK),
            "{users}"
        );
    }
}

#[test]
fn two_credentials_are_refused() {
    let token = AdminToken::generate(&FixedEntropy(7));
    let mut two = headers(&format!("Bearer {}", token.expose()));
    two.append(AUTHORIZATION, "Bearer x".parse().unwrap());
    assert_eq!(
        auth(&token).authenticate(request_from(&two, LOOPBACK), &State::default()),
        Err(AuthError::Invalid)
    );
}

#[test]
fn failed_attempts_are_throttled_without_blocking_valid_credentials() {
    let token = AdminToken::generate(&FixedEntropy(7));
    let auth = auth(&token);
    let state = State::default();
    let wrong = headers("Bearer nope");
    for _ in 0..FAILURES_BURST as usize {
        assert_eq!(
            auth.authenticate(request_from(&wrong, LOOPBACK), &state),
            Err(AuthError::Invalid)
        );
    }
    assert!(matches!(
        auth.authenticate(request_from(&wrong, LOOPBACK), &state),
        Err(AuthError::Throttled { .. })
    ));
    let right = headers(&format!("Bearer {}", token.expose()));
    assert_eq!(
        auth.authenticate(request_from(&right, LOOPBACK), &state),
        Ok(Principal::admin_token())
    );
    let remote_address = IpAddr::from([10, 0, 0, 1]);
    assert_eq!(
        auth.authenticate(request_from(&wrong, remote_address), &state),
        Err(AuthError::Invalid)
    );
}

/// Builds a state in which ana is a developer in shop/prod and a viewer of all of blog. Her API key may only deploy,
/// and only in shop.
fn fixture() -> (Auth, State, Credential) {
    let token = AdminToken::generate(&FixedEntropy(7));
    let ana = UserName::new("ana").unwrap();
    let mut access = Access {
        changed: 1,
        ..Access::default()
    };
    let row = User {
        password: None,
        disabled: false,
        groups: ["readers".to_owned()].into(),
        identity: None,
        created_at: Timestamp(0),
    };
    access.users.insert(ana.clone(), Arc::new(row));
    let prod = Scope::Environment(name("shop"), name("prod"));
    for (subject, scope, role) in [
        (Subject::User(ana.clone()), prod, "developer"),
        (
            Subject::Group("readers".into()),
            Scope::Project(name("blog")),
            "viewer",
        ),
        (Subject::Group("reader".into()), Scope::Everything, "admin"),
    ] {
        access.bindings.insert(
            Binding {
                subject,
                scope,
                role: name(role),
            },
            Timestamp(0),
        );
    }
    let credential = Credential::generate(Uuid::from_u128(5), &FixedEntropy(9));
    let key = ApiKey {
        user: ana,
        label: "ci".into(),
        secret_hash: credential.hash(),
        permissions: Some(["deploy".to_owned()].into()),
        scopes: vec![Scope::Project(name("shop"))],
        networks: vec![],
        created_at: Timestamp(0),
        expires_at: Some(Timestamp(1000)),
        used_at: None,
    };
    access.keys.insert(KeyId(credential.id), Arc::new(key));
    let mut state = State::default();
    state.access = Arc::new(access);
    (auth(&token), state, credential)
}

#[test]
fn api_key_acts_as_its_user_within_its_limits_until_expiry() {
    let (auth, mut state, credential) = fixture();
    let given = headers(&format!(
        "Bearer {}",
        *credential.expose(CredentialKind::Key)
    ));
    let authenticate = |state: &State, at: u64| {
        auth.authenticate(
            AuthRequest {
                at: Timestamp(at),
                ..request_from(&given, LOOPBACK)
            },
            state,
        )
    };
    let key = authenticate(&state, 0).unwrap();
    let scope_of = |project, environment| Scope::Environment(name(project), name(environment));
    assert!(key.may(Permission::Deploy, &scope_of("shop", "prod")));
    assert!(
        !key.may(Permission::View, &scope_of("shop", "prod")),
        "the key must not have permissions beyond its own list"
    );
    assert!(
        !key.may(Permission::Deploy, &scope_of("shop", "dev")),
        "the key must not have permissions beyond its user's"
    );
    assert!(key.may_somewhere(Permission::Deploy) && !key.may_somewhere(Permission::View));
    assert!(
        key.may_know_of(&scope_of("shop", "prod")) && !key.may_know_of(&scope_of("blog", "prod"))
    );
    assert_eq!(
        auth.take_usage_update(Duration::from_secs(1)),
        Some(AccessChange::Used {
            keys: vec![KeyId(credential.id)],
            sessions: vec![]
        })
    );
    assert_eq!(
        authenticate(&state, 1000),
        Err(AuthError::Invalid),
        "expired"
    );
    let id = KeyId(credential.id);
    let limit = |state: &mut State, to: &str| {
        Arc::make_mut(Arc::make_mut(&mut state.access).keys.get_mut(&id).unwrap()).networks =
            vec![to.parse().unwrap()];
    };
    limit(&mut state, "203.0.113.0/24");
    assert_eq!(
        authenticate(&state, 0),
        Err(AuthError::AddressNotAllowed(LOOPBACK))
    );
    limit(&mut state, &LOOPBACK.to_string());
    assert!(authenticate(&state, 0).is_ok());
    let forged = Credential::generate(credential.id, &FixedEntropy(1));
    let forged = headers(&format!("Bearer {}", *forged.expose(CredentialKind::Key)));
    assert_eq!(
        auth.authenticate(request_from(&forged, LOOPBACK), &state),
        Err(AuthError::Invalid)
    );
    let access = Arc::make_mut(&mut state.access);
    Arc::make_mut(
        access
            .users
            .get_mut(&UserName::new("ana").unwrap())
            .unwrap(),
    )
    .disabled = true;
    assert_eq!(
        authenticate(&state, 0),
        Err(AuthError::Invalid),
        "the key of a disabled user must be rejected"
    );
    assert_eq!(auth.revalidate(&key, &state, Timestamp(0)), None);
}

#[test]
fn roles_apply_in_their_scope_and_group_names_match_exactly() {
    let (auth, state, _) = fixture();
    let ana = UserName::new("ana").unwrap();
    let grants = auth.grants_of(&state.access, &ana).unwrap();
    let principal = Principal::for_user(
        ana,
        AuthMethod::Session(SessionId(Uuid::nil())),
        grants,
        None,
    );
    let scope_of = |project, environment| Scope::Environment(name(project), name(environment));
    assert!(
        principal.may(Permission::Scale, &scope_of("shop", "prod"))
            && !principal.may(Permission::Scale, &scope_of("shop", "dev"))
    );
    assert!(
        principal.may(Permission::View, &scope_of("blog", "any"))
            && !principal.may(Permission::Scale, &scope_of("blog", "any"))
    );
    assert!(
        !principal.may(Permission::View, &Scope::Everything)
            && !principal.may(Permission::View, &Scope::Project(name("shop")))
    );
    assert!(
        principal.may_know_of(&Scope::Project(name("shop")))
            && !principal.may_know_of(&Scope::Project(name("sho")))
    );
    assert!(
        principal.can_see(&name("blog"), &name("x"))
            && !principal.can_see(&name("shop"), &name("dev"))
    );
}

#[test]
fn repeated_use_of_one_key_does_not_crowd_out_others() {
    let mut used = BTreeSet::new();
    (0..2 * USAGE_BATCH_MAX).for_each(|_| record_use(&mut used, 0));
    record_use(&mut used, 1);
    assert_eq!(used.len(), 2);
    (0..2 * USAGE_BATCH_MAX).for_each(|id| record_use(&mut used, id));
    assert_eq!(used.len(), USAGE_BATCH_MAX);
}

#[test]
fn pipeline_cannot_approve_or_leave_its_scopes() {
    let name = |text: &str| Name::new(text).unwrap();
    let environment =
        |project: &str, environment: &str| Scope::Environment(name(project), name(environment));
    let everything: Permissions = Permission::ALL.iter().copied().collect();
    let scopes = vec![
        environment("shop", "pr-1"),
        environment("bank", "prod"),
        Scope::Everything,
    ];
    let pipeline = Principal::pipeline(&name("shop"), everything, scopes);
    assert_eq!(&**pipeline.name(), "pipeline:shop");
    assert!(
        pipeline.may(Permission::Deploy, &environment("shop", "pr-1"))
            && pipeline.may_somewhere(Permission::Deploy)
    );
    assert!(!pipeline.may_somewhere(Permission::Approve) && !pipeline.is_host_admin());
    for other in [
        environment("shop", "prod"),
        environment("bank", "prod"),
        Scope::Project(name("shop")),
        Scope::Everything,
    ] {
        assert!(!pipeline.may(Permission::Deploy, &other), "{other}");
    }
    assert!(!pipeline.may_know_of(&environment("bank", "prod")));

    let viewer = Principal::pipeline(
        &name("shop"),
        [Permission::View].into_iter().collect(),
        vec![Scope::Project(name("shop"))],
    );
    assert!(
        viewer.can_see(&name("shop"), &name("prod")) && !viewer.may_somewhere(Permission::Deploy)
    );
}
