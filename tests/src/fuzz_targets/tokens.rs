//! The fuzz target for access tokens (JWT), OpenID Connect ID tokens and JSON Web Keys.

use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_api::auth::oidc::id_token::{self, ExpectedClaims, Jwk};
use optimus_common::{ClusterId, Timestamp};
use optimus_control_plane::identity::jwt;
use optimus_core::state::access::SigningKey;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

const NOW_SECONDS: u64 = 1_800_000_000;
const NOW: Timestamp = Timestamp(NOW_SECONDS * 1000);
const CLUSTER: &str = "00000000-0000-7000-8000-000000000001";
const ISSUER: &str = "https://id.example";

static KEY: LazyLock<Ed25519KeyPair> =
    LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("a seed has 32 bytes"));

/// Verifies a token.
///
/// An input of one line is a raw token, which no verifier may accept. Otherwise the lines are a header, claims and
/// optionally a JWK. The target signs them, because a fuzzer would never get past the signature check.
pub fn jwt(data: &[u8]) {
    let mut lines = data.splitn(3, |byte| *byte == b'\n');
    let (Some(header), Some(claims)) = (lines.next(), lines.next()) else {
        let accepted = verify_all(&String::from_utf8_lossy(data), &Value::Null, &Value::Null);
        return assert!(!accepted, "a token without our signature was accepted");
    };
    let signed = [header, claims]
        .map(|part| URL_SAFE_NO_PAD.encode(part))
        .join(".");
    let signature = URL_SAFE_NO_PAD.encode(KEY.sign(signed.as_bytes()));
    let token = format!("{signed}.{signature}");
    let parse = |bytes| serde_json::from_slice::<Value>(bytes).unwrap_or_default();
    let jwk = lines.next().map_or(Value::Null, parse);
    if verify_all(&token, &parse(claims), &jwk) {
        // Unknown fields are skipped with fewer checks than `Value` applies.
        let header = parse(header);
        assert!(
            header.is_null() || field(&header, "alg", 0) == "EdDSA",
            "{header}"
        );
    }
}

/// Returns a field of a JSON object. serde also reads a struct from an array of its fields.
fn field<'a>(value: &'a Value, name: &str, position: usize) -> &'a Value {
    value.get(position).unwrap_or(&value[name])
}

/// Runs every verifier and checks the claims of an accepted token. Returns whether any verifier accepted it.
fn verify_all(token: &str, claims: &Value, extra_jwk: &Value) -> bool {
    let public = KEY.public_key().as_ref();
    let own_jwk =
        json!({"kty": "OKP", "crv": "Ed25519", "kid": "k1", "x": URL_SAFE_NO_PAD.encode(public)});
    let keys: Vec<Jwk> = [extra_jwk, &own_jwk]
        .into_iter()
        .filter_map(|key| serde_json::from_value(key.clone()).ok())
        .collect();
    let is_login = verify_id_token(token, &keys, Some("n1"));
    let is_program = verify_id_token(token, &keys, None);
    let is_access = verify_access_token(token, claims);
    let is_head = jwt::verify_head(token, &json!({"keys": [extra_jwk, own_jwk]})).is_some();
    assert!(
        is_program || !is_login,
        "a login's checks include a program's"
    );
    assert!(!(is_access && is_head), "a token has one type");
    is_program || is_access || is_head
}

fn verify_id_token(token: &str, keys: &[Jwk], nonce: Option<&str>) -> bool {
    let expected = ExpectedClaims {
        issuer: ISSUER,
        client: "optimus",
        nonce,
        now: NOW,
    };
    let Ok(claims) = id_token::verify(token, keys, expected) else {
        return false;
    };
    assert_eq!(claims["iss"], ISSUER);
    assert!(id_token::claim_matches(&claims, "aud", "optimus"));
    assert!(nonce.is_none_or(|nonce| claims["nonce"] == nonce));
    let expires_at = claims["exp"].as_f64().expect("an expiry time");
    assert!(expires_at > (NOW_SECONDS - id_token::SKEW.0 / 1000) as f64);
    // The subject serves as a claim name that the fuzzer controls.
    let subject = claims["sub"].as_str().expect("a subject");
    let matches = id_token::claim_matches(&claims, subject, "true");
    assert!(!matches || id_token::claim(&claims, subject).is_some());
    true
}

fn verify_access_token(token: &str, claims: &Value) -> bool {
    let key = Arc::new(SigningKey {
        id: "k1".into(),
        public: KEY.public_key().as_ref().to_vec(),
        seed_sealed: vec![],
        created_at: NOW,
    });
    let cluster: ClusterId = CLUSTER.parse().expect("a valid ID");
    let Some((verified, _)) = jwt::verify(token, &[key], cluster, NOW) else {
        return false;
    };
    assert_eq!(*field(claims, "iss", 0), format!("optimus:{CLUSTER}"));
    assert_eq!(field(claims, "sub", 2), verified.sub.as_str());
    let expires_at = field(claims, "exp", 6).as_u64().expect("an expiry time");
    let latest = NOW_SECONDS + (jwt::TOKEN_TTL.0 + jwt::SKEW.0) / 1000;
    assert!((NOW_SECONDS + 1..=latest).contains(&expires_at));
    true
}
