//! Tests for the OIDC login flow and claim mapping.

#![allow(clippy::unwrap_used)]

use futures_util::FutureExt as _;
use optimus_common::ClusterId;
use optimus_control_plane::breakers::breaker::{FAILURE_THRESHOLD, PAUSE};
use optimus_control_plane::identity::{Ca, pem};
use optimus_core::state::access::SigningKey;
use optimus_host::env::HostEnv;
use serde_json::json;
use zeroize::Zeroizing;

use super::*;

struct KeyedTokenBox(u8);
impl TokenBox for KeyedTokenBox {
    fn seal_seed(&self, _: &str, seed: &[u8]) -> Vec<u8> {
        seed.to_vec()
    }
    fn open_seed(&self, _: &SigningKey) -> Option<Zeroizing<Vec<u8>>> {
        None
    }
    fn next_secret(&self, _: &[u8]) -> [u8; 32] {
        [0; 32]
    }
    fn derive(&self, what: &str, of: &[u8]) -> [u8; 32] {
        *blake3::keyed_hash(&[self.0; 32], &[what.as_bytes(), b"\0", of].concat()).as_bytes()
    }
}

const NOW: Timestamp = Timestamp(1_800_000_000_000);

fn headers(cookie: &str, state: &str) -> HeaderMap {
    HeaderMap::from_iter([(
        http::header::COOKIE,
        format!("{}={cookie}", cookie_name(state)).parse().unwrap(),
    )])
}

#[test]
fn login_finishes_on_any_server_but_only_in_its_browser_and_in_time() {
    let name = Name::new("okta").unwrap();
    let other = Name::new("keycloak").unwrap();
    let issuing_server = KeyedTokenBox(1);
    let peer_server = KeyedTokenBox(1);
    let other_cluster = KeyedTokenBox(2);
    let cookie = encode_cookie(&issuing_server, &name, NOW + PENDING_LOGIN_TTL, &[7; 32]);
    let flow = LoginSecrets::derive(&issuing_server, &name, &[7; 32]);
    let check = |tokens: &KeyedTokenBox, cookie: &str, state: &str, now| {
        OidcClient::callback_provider(tokens, &headers(cookie, state), state, now)
    };
    assert_eq!(
        check(&peer_server, &cookie, &flow.state, NOW),
        Ok(name.clone())
    );
    for (tokens, cookie, state, now) in [
        (&other_cluster, cookie.as_str(), flow.state.as_str(), NOW),
        (&issuing_server, &cookie, &flow.nonce, NOW),
        (&issuing_server, &cookie, "", NOW),
        (
            &issuing_server,
            &cookie,
            &flow.state,
            NOW + PENDING_LOGIN_TTL,
        ),
        (
            &issuing_server,
            &cookie.replace("okta", "keycloak"),
            &flow.state,
            NOW,
        ),
        (&issuing_server, "", &flow.state, NOW),
        (&issuing_server, "a.b.c.d", &flow.state, NOW),
    ] {
        assert_eq!(
            check(tokens, cookie, state, now),
            Err(ProviderError::NotStarted),
            "{cookie} {state}"
        );
    }
    assert_ne!(
        flow.state,
        LoginSecrets::derive(&issuing_server, &other, &[7; 32]).state,
        "the login state must differ between providers"
    );
    assert!(!cookie.contains(&flow.verifier) && !cookie.contains(&flow.state));
}

fn provider() -> IdentityProviderRow {
    IdentityProviderRow {
        label: "Staff".into(),
        issuer: "https://id.example".into(),
        client_id: "optimus".into(),
        secret: None,
        scopes: BTreeSet::new(),
        name_claim: "preferred_username".into(),
        groups_claim: "groups".into(),
        require: BTreeMap::new(),
        ca_pem: None,
        acts_as: None,
        changed_at: NOW,
    }
}

/// A clock frozen at the given monotonic time.
struct FrozenClock(Duration);
impl Clock for FrozenClock {
    fn now(&self) -> Timestamp {
        NOW
    }
    fn monotonic(&self) -> Duration {
        self.0
    }
    fn sleep(&self, _: Duration) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(std::future::pending())
    }
}

#[tokio::test]
async fn abandoned_login_does_not_block_later_ones() {
    optimus_host::tls::install_provider();
    // Accepts connections but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (ca, _) = Ca::create(ClusterId(uuid::Uuid::from_u128(1)), &HostEnv::new()).unwrap();
    let issuer = format!("https://{}", silent.local_addr().unwrap());
    let config = Arc::new(IdentityProviderRow {
        issuer,
        ca_pem: Some(pem(ca.certificate())),
        ..provider()
    });
    let name = Name::new("okta").unwrap();
    let providers = OidcClient::default();
    let mut failed = Breaker::default();
    (0..FAILURE_THRESHOLD).for_each(|_| failed.record(false, Duration::ZERO));
    providers.breakers.lock().insert(name.clone(), failed);
    let early = providers
        .discover(&name, &config, &FrozenClock(Duration::ZERO))
        .await
        .err()
        .unwrap();
    assert!(early.to_string().contains("allows a retry in"), "{early}");
    for _ in 0..3 {
        assert!(
            providers
                .discover(&name, &config, &FrozenClock(PAUSE))
                .now_or_never()
                .is_none(),
            "an abandoned probe must not leave the circuit breaker open"
        );
    }
}

#[test]
fn claims_map_to_a_user_and_groups_or_an_error() {
    let check = |config: &IdentityProviderRow, claims: Value| {
        let Value::Object(claims) = claims else {
            unreachable!()
        };
        identity_from_claims(config, &claims)
    };
    let asserted = json!({"sub": "7", "preferred_username": "Ana", "groups": ["dev", 3, "ops"], "hd": "example.com"});
    let ana = check(&provider(), asserted.clone()).unwrap();
    assert_eq!((ana.name.as_str(), ana.subject.as_str()), ("ana", "7"));
    assert_eq!(
        ana.groups,
        BTreeSet::from(["dev".to_owned(), "ops".to_owned()])
    );
    let require = |name: &str, value: &str| IdentityProviderRow {
        require: [(name.to_owned(), value.to_owned())].into(),
        ..provider()
    };
    assert!(check(&require("hd", "example.com"), asserted.clone()).is_ok());
    assert!(check(&require("groups", "ops"), asserted.clone()).is_ok());
    for (config, claims, why) in [
        (
            require("hd", "other.example"),
            asserted.clone(),
            "`hd` is not `other.example`",
        ),
        (
            require("email_verified", "true"),
            asserted,
            "`email_verified` is not `true`",
        ),
        (
            provider(),
            json!({"sub": "7"}),
            "the username claim `preferred_username` is missing",
        ),
        (
            provider(),
            json!({"sub": "7", "preferred_username": "ana b"}),
            "`ana b`, which is not a valid username: a username must be",
        ),
        (
            IdentityProviderRow {
                name_claim: "email".into(),
                ..provider()
            },
            json!({"sub": "7", "email": "boss@example.com", "email_verified": false}),
            "is not verified",
        ),
    ] {
        let error = check(&config, claims).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn group_overage_is_detected_only_for_the_configured_claim() {
    let has_overage = |groups_claim: &str, extra: Value| {
        let Value::Object(mut claims) = extra else {
            unreachable!()
        };
        claims.extend([
            ("sub".to_owned(), json!("7")),
            ("preferred_username".to_owned(), json!("ana")),
        ]);
        identity_from_claims(
            &IdentityProviderRow {
                groups_claim: groups_claim.into(),
                ..provider()
            },
            &claims,
        )
        .unwrap()
        .has_group_overage
    };
    for overage in [
        json!({"_claim_names": {"groups": "src1"}}),
        json!({"hasgroups": true}),
    ] {
        assert!(has_overage("groups", overage.clone()) && !has_overage("roles", overage));
    }
    assert!(!has_overage("groups", json!({})));
}
