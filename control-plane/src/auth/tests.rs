//! Tests for authentication and permission checks.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use optimus_core::state::access::{Binding, SigningKey, Subject, User};
use uuid::Uuid;
use zeroize::Zeroizing;

use super::*;

struct Fixed(u8);
impl Entropy for Fixed {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(self.0);
    }
}

struct Open;
impl TokenBox for Open {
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
    Auth::new(token, Arc::new(Open))
}

fn headers(value: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(AUTHORIZATION, value.parse().unwrap());
    headers
}

const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

fn from(headers: &HeaderMap, address: IpAddr) -> Attempt<'_> {
    Attempt { method: &Method::GET, headers, address, now: Duration::from_secs(100), at: Timestamp(0) }
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

#[test]
fn only_the_right_token_gets_in() {
    let token = AdminToken::generate(&Fixed(7));
    let other = AdminToken::generate(&Fixed(8));
    let (auth, state) = (auth(&token), State::default());
    let ask = |value: &str| auth.identify(from(&headers(value), HERE), &state);
    assert_eq!(ask(&format!("Bearer {}", token.expose())), Ok(Principal::admin_token()));
    assert_eq!(ask(&format!("bearer {}", token.expose())), Ok(Principal::admin_token()));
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
        assert_eq!(ask(&wrong), Err(AuthError::Invalid), "{wrong}");
    }
    assert_eq!(auth.identify(from(&HeaderMap::new(), HERE), &state), Err(AuthError::Missing));
}

#[test]
fn only_this_host_is_served_from_an_old_state_and_only_with_the_admin_token() {
    let token = AdminToken::generate(&Fixed(7));
    let auth = auth(&token);
    let admin = headers(&format!("Bearer {}", token.expose()));
    let mut session = HeaderMap::new();
    session.insert(http::header::COOKIE, format!("{}=1.2.3", session::COOKIE_NAME).parse().unwrap());
    let mapped: IpAddr = "::ffff:127.0.0.1".parse().unwrap();
    let elsewhere = IpAddr::from([10, 0, 0, 1]);
    for given in [&admin, &session] {
        assert!(!auth.asks_the_state(given, HERE) && !auth.asks_the_state(given, mapped), "{given:?}");
        assert!(auth.asks_the_state(given, elsewhere), "{given:?}");
    }
    for users in ["Bearer opt_key_x", "Bearer a.b.c"] {
        assert!(auth.asks_the_state(&headers(users), HERE), "{users}");
    }
}

#[test]
fn two_credentials_are_refused() {
    let token = AdminToken::generate(&Fixed(7));
    let mut two = headers(&format!("Bearer {}", token.expose()));
    two.append(AUTHORIZATION, "Bearer x".parse().unwrap());
    assert_eq!(auth(&token).identify(from(&two, HERE), &State::default()), Err(AuthError::Invalid));
}

#[test]
fn guessing_is_slowed_down_but_locks_nobody_out() {
    let token = AdminToken::generate(&Fixed(7));
    let (auth, state) = (auth(&token), State::default());
    let wrong = headers("Bearer nope");
    for _ in 0..FAILURES_BURST as usize {
        assert_eq!(auth.identify(from(&wrong, HERE), &state), Err(AuthError::Invalid));
    }
    assert!(matches!(auth.identify(from(&wrong, HERE), &state), Err(AuthError::Throttled { .. })));
    let right = headers(&format!("Bearer {}", token.expose()));
    assert_eq!(auth.identify(from(&right, HERE), &state), Ok(Principal::admin_token()));
    let elsewhere = IpAddr::from([10, 0, 0, 1]);
    assert_eq!(auth.identify(from(&wrong, elsewhere), &state), Err(AuthError::Invalid));
}

/// Builds a state in which ana is a developer in shop/prod and a viewer of all of blog. Her API key may only deploy,
/// and only in shop.
fn world() -> (Auth, State, Credential) {
    let token = AdminToken::generate(&Fixed(7));
    let ana = UserName::new("ana").unwrap();
    let mut access = Access { changed: 1, ..Access::default() };
    let row = User { password: None, disabled: false, groups: ["readers".to_owned()].into(), identity: None, created_at: Timestamp(0) };
    access.users.insert(ana.clone(), Arc::new(row));
    let prod = Scope::Environment(name("shop"), name("prod"));
    for (subject, scope, role) in [
        (Subject::User(ana.clone()), prod, "developer"),
        (Subject::Group("readers".into()), Scope::Project(name("blog")), "viewer"),
        (Subject::Group("reader".into()), Scope::Everything, "admin"),
    ] {
        access.bindings.insert(Binding { subject, scope, role: name(role) }, Timestamp(0));
    }
    let credential = Credential::generate(Uuid::from_u128(5), &Fixed(9));
    let key = ApiKey {
        user: ana,
        label: "ci".into(),
        secret_hash: credential.hash(),
        permissions: Some(["deploy".to_owned()].into()),
        places: vec![Scope::Project(name("shop"))],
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
fn a_key_acts_for_its_user_within_its_limits_until_it_ends() {
    let (auth, mut state, credential) = world();
    let given = headers(&format!("Bearer {}", &*credential.expose(Kind::Key)));
    let ask = |state: &State, at: u64| auth.identify(Attempt { at: Timestamp(at), ..from(&given, HERE) }, state);
    let key = ask(&state, 0).unwrap();
    let place = |project, environment| Scope::Environment(name(project), name(environment));
    assert!(key.may(Permission::Deploy, &place("shop", "prod")));
    assert!(!key.may(Permission::View, &place("shop", "prod")), "its user may, the key may not");
    assert!(!key.may(Permission::Deploy, &place("shop", "dev")), "the key may, its user may not");
    assert!(key.may_somewhere(Permission::Deploy) && !key.may_somewhere(Permission::View));
    assert!(key.knows(&place("shop", "prod")) && !key.knows(&place("blog", "prod")));
    assert_eq!(auth.take_used(Duration::from_secs(1)), Some(AccessChange::Used { keys: vec![KeyId(credential.id)], sessions: vec![] }));
    assert_eq!(ask(&state, 1000), Err(AuthError::Invalid), "expired");
    let id = KeyId(credential.id);
    let limit = |state: &mut State, to: &str| {
        Arc::make_mut(Arc::make_mut(&mut state.access).keys.get_mut(&id).unwrap()).networks = vec![to.parse().unwrap()];
    };
    limit(&mut state, "203.0.113.0/24");
    assert_eq!(ask(&state, 0), Err(AuthError::Elsewhere(HERE)));
    limit(&mut state, &HERE.to_string());
    assert!(ask(&state, 0).is_ok());
    let forged = Credential::generate(credential.id, &Fixed(1));
    let forged = headers(&format!("Bearer {}", &*forged.expose(Kind::Key)));
    assert_eq!(auth.identify(from(&forged, HERE), &state), Err(AuthError::Invalid));
    let access = Arc::make_mut(&mut state.access);
    Arc::make_mut(access.users.get_mut(&UserName::new("ana").unwrap()).unwrap()).disabled = true;
    assert_eq!(ask(&state, 0), Err(AuthError::Invalid), "its user is disabled");
    assert_eq!(auth.again(&key, &state, Timestamp(0)), None);
}

#[test]
fn roles_hold_where_they_were_given_and_groups_are_compared_whole() {
    let (auth, state, _) = world();
    let ana = UserName::new("ana").unwrap();
    let grants = auth.grants_of(&state.access, &ana).unwrap();
    let who = Principal::user_by(ana, By::Session(SessionId(Uuid::nil())), grants, None);
    let place = |project, environment| Scope::Environment(name(project), name(environment));
    assert!(who.may(Permission::Scale, &place("shop", "prod")) && !who.may(Permission::Scale, &place("shop", "dev")));
    assert!(who.may(Permission::View, &place("blog", "any")) && !who.may(Permission::Scale, &place("blog", "any")));
    assert!(!who.may(Permission::View, &Scope::Everything) && !who.may(Permission::View, &Scope::Project(name("shop"))));
    assert!(who.knows(&Scope::Project(name("shop"))) && !who.knows(&Scope::Project(name("sho"))));
    assert!(who.sees(&name("blog"), &name("x")) && !who.sees(&name("shop"), &name("dev")));
}

#[test]
fn a_busy_key_hides_no_other() {
    let mut used = BTreeSet::new();
    (0..2 * TOLD_MAX).for_each(|_| note(&mut used, 0));
    note(&mut used, 1);
    assert_eq!(used.len(), 2);
    (0..2 * TOLD_MAX).for_each(|id| note(&mut used, id));
    assert_eq!(used.len(), TOLD_MAX);
}
