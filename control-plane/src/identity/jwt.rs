//! Access tokens: JSON Web Tokens signed with Ed25519 and valid for ten minutes.
//!
//! Only one format is accepted: three parts, a header with exactly `alg`, `typ` and `kid`, and each of the claims below
//! exactly once. The algorithm is fixed, and the key is looked up by id among the cluster's keys. This rules out `alg:
//! none`, a public key used as an HMAC secret, and keys embedded in the token.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_common::{ClusterId, SessionId, Span, Timestamp, UserName};
use optimus_core::state::access::SigningKey;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

/// Lifetime of an access token.
pub const TOKEN_TTL: Span = Span::secs(10 * 60);
/// Tolerated clock skew between servers.
pub const SKEW: Span = Span::secs(30);
/// Maximum length of a token.
const TOKEN_MAX: usize = 2048;
const ALGORITHM: &str = "EdDSA";
/// The `typ` of an access token (RFC 9068), which distinguishes it from an identity token.
const TYPE: &str = "at+jwt";
/// The only accepted audience.
const AUDIENCE: &str = "optimus";
/// The `typ` of a signed audit log head.
const HEAD_TYPE: &str = "audit-head+jwt";

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    alg: String,
    typ: String,
    kid: String,
}

/// The claims of an access token. All are required; times are seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Claims {
    iss: String,
    aud: String,
    pub sub: UserName,
    pub sid: SessionId,
    iat: u64,
    nbf: u64,
    exp: u64,
}

impl Claims {
    /// Returns whether the token is within its validity period.
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        let now = now.0 / 1000;
        let skew = SKEW.0 / 1000;
        let begun = self.nbf <= now + skew && self.iat <= now + skew;
        // Also reject a lifetime longer than that of any token we issue.
        begun && now < self.exp && self.exp <= now + skew + TOKEN_TTL.0 / 1000
    }
}

fn issuer(cluster: ClusterId) -> String {
    format!("optimus:{cluster}")
}

/// The head of the audit log. A saved head shows whether another copy of the log is identical up to that point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditHead {
    iss: String,
    /// Number and hex-encoded hash of the newest entry.
    pub number: u64,
    pub hash: String,
    iat: u64,
}

/// Signs access tokens and audit log heads.
pub struct Signer {
    pub id: String,
    pair: Ed25519KeyPair,
}

impl Signer {
    /// Derives the key deterministically from a 32-byte seed.
    pub fn new(seed: &[u8]) -> Option<Self> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).ok()?;
        let hash = blake3::hash(pair.public_key().as_ref());
        Some(Signer {
            id: hash.to_hex()[..16].to_owned(),
            pair,
        })
    }

    pub fn public(&self) -> &[u8] {
        self.pair.public_key().as_ref()
    }

    /// Issues an access token and returns it with its expiry time.
    pub fn sign(
        &self,
        cluster: ClusterId,
        user: &UserName,
        session: SessionId,
        now: Timestamp,
    ) -> (String, Timestamp) {
        let issued_at = now.0 / 1000;
        let expires_at = (now + TOKEN_TTL).0 / 1000;
        let claims = Claims {
            iss: issuer(cluster),
            aud: AUDIENCE.into(),
            sub: user.clone(),
            sid: session,
            iat: issued_at,
            nbf: issued_at,
            exp: expires_at,
        };
        (
            self.sign_claims(TYPE, &claims),
            Timestamp(expires_at * 1000),
        )
    }

    pub fn sign_head(
        &self,
        cluster: ClusterId,
        number: u64,
        hash: String,
        now: Timestamp,
    ) -> String {
        self.sign_claims(
            HEAD_TYPE,
            &AuditHead {
                iss: issuer(cluster),
                number,
                hash,
                iat: now.0 / 1000,
            },
        )
    }

    fn sign_claims(&self, kind: &str, claims: &impl Serialize) -> String {
        let header = Header {
            alg: ALGORITHM.into(),
            typ: kind.into(),
            kid: self.id.clone(),
        };
        let signed = format!("{}.{}", encode(&header), encode(claims));
        let signature = URL_SAFE_NO_PAD.encode(self.pair.sign(signed.as_bytes()));
        format!("{signed}.{signature}")
    }
}

fn encode(part: &impl Serialize) -> String {
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(part).expect("token parts always serialize to JSON"))
}

fn decode<T: for<'de> Deserialize<'de>>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// Returns whether the text has the shape of a JWT.
pub fn looks_like_jwt(text: &str) -> bool {
    text.len() <= TOKEN_MAX && text.bytes().filter(|b| *b == b'.').count() == 2
}

/// Verifies that one of `keys` signed the token for this cluster and that it is currently valid. Returns the claims and
/// the key id.
pub fn verify(
    token: &str,
    keys: &[std::sync::Arc<SigningKey>],
    cluster: ClusterId,
    now: Timestamp,
) -> Option<(Claims, String)> {
    let (claims, key): (Claims, _) = verify_signature(token, TYPE, |id| {
        keys.iter()
            .find(|key| key.id == id)
            .map(|key| key.public.clone())
    })?;
    (claims.iss == issuer(cluster) && claims.aud == AUDIENCE && claims.is_valid_at(now))
        .then_some((claims, key))
}

/// Verifies a signed audit log head against a JSON Web Key Set, regardless of its age.
pub fn verify_head(text: &str, keys: &serde_json::Value) -> Option<AuditHead> {
    let public = |id: &str| {
        let key = keys["keys"]
            .as_array()?
            .iter()
            .find(|key| key["kid"] == id && key["crv"] == "Ed25519")?;
        URL_SAFE_NO_PAD.decode(key["x"].as_str()?).ok()
    };
    verify_signature(text, HEAD_TYPE, public).map(|(head, _)| head)
}

/// Verifies a token's type and signature, and returns its claims and key id.
fn verify_signature<T: for<'de> Deserialize<'de>>(
    token: &str,
    kind: &str,
    key: impl FnOnce(&str) -> Option<Vec<u8>>,
) -> Option<(T, String)> {
    if !looks_like_jwt(token) {
        return None;
    }
    let (signed, signature) = token.rsplit_once('.')?;
    let (header, claims) = signed.split_once('.')?;
    let header: Header = decode(header)?;
    if header.alg != ALGORITHM || header.typ != kind {
        return None;
    }
    let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
    UnparsedPublicKey::new(&ED25519, key(&header.kid)?)
        .verify(signed.as_bytes(), &signature)
        .ok()?;
    Some((decode(claims)?, header.kid))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use uuid::Uuid;

    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(1));

    fn key(signer: &Signer) -> Arc<SigningKey> {
        let id = signer.id.clone();
        let public = signer.public().to_vec();
        Arc::new(SigningKey {
            id,
            public,
            seed_sealed: vec![],
            created_at: NOW,
        })
    }

    fn claims() -> Value {
        let now = NOW.0 / 1000;
        let expires_at = NOW.0 / 1000 + 600;
        json!({"iss": issuer(CLUSTER), "aud": AUDIENCE, "sub": "ana", "sid": Uuid::from_u128(2), "iat": now, "nbf": now, "exp": expires_at})
    }

    fn sign_raw(signer: &Signer, header: &str, claims: &str) -> String {
        let signed = format!(
            "{}.{}",
            URL_SAFE_NO_PAD.encode(header),
            URL_SAFE_NO_PAD.encode(claims)
        );
        let signature = URL_SAFE_NO_PAD.encode(signer.pair.sign(signed.as_bytes()));
        format!("{signed}.{signature}")
    }

    #[test]
    fn token_is_valid_only_for_its_lifetime_cluster_and_key() {
        let signer = Signer::new(&[1; 32]).unwrap();
        let other = Signer::new(&[2; 32]).unwrap();
        let user = UserName::new("ana").unwrap();
        let (token, expires_at) = signer.sign(CLUSTER, &user, SessionId(Uuid::from_u128(2)), NOW);
        let keys = [key(&other), key(&signer)];
        let check = |now| verify(&token, &keys, CLUSTER, now);
        assert_eq!(check(NOW).unwrap().0.sub, user);
        assert_eq!(expires_at, NOW + TOKEN_TTL);
        assert!(check(expires_at).is_none(), "expired");
        assert!(
            check(Timestamp(NOW.0 - SKEW.0 - 1000)).is_none(),
            "a token must be rejected before its start time"
        );
        assert!(
            verify(&token, &keys, ClusterId(Uuid::from_u128(9)), NOW).is_none(),
            "another cluster's token must be rejected"
        );
        assert!(
            verify(&token, &keys[..1], CLUSTER, NOW).is_none(),
            "a token whose key was removed must be rejected"
        );
        let renamed = SigningKey {
            id: signer.id.clone(),
            ..SigningKey::clone(&key(&other))
        };
        assert!(
            verify(&token, &[Arc::new(renamed)], CLUSTER, NOW).is_none(),
            "a different key with the same id must not verify the token"
        );
    }

    #[test]
    fn malicious_headers_are_rejected() {
        let signer = Signer::new(&[1; 32]).unwrap();
        let keys = [key(&signer)];
        let kid = &signer.id;
        let check = |header: &str, claims: &str| {
            verify(&sign_raw(&signer, header, claims), &keys, CLUSTER, NOW).is_some()
        };
        let valid_header = json!({"alg": "EdDSA", "typ": "at+jwt", "kid": kid}).to_string();
        assert!(check(&valid_header, &claims().to_string()));
        let with = |name: &str, value: Value| {
            let mut header: Value = serde_json::from_str(&valid_header).unwrap();
            header[name] = value;
            header.to_string()
        };
        for header in [
            with("alg", json!("none")),
            with("alg", json!("HS256")),
            with("alg", json!("eddsa")),
            with("alg", json!(null)),
            with("typ", json!("JWT")),
            with("kid", json!("0000000000000000")),
            with("kid", json!("../../etc/passwd")),
            with("jku", json!("https://evil.example/jwks")),
            with("x5u", json!("https://evil.example/x")),
            with("jwk", json!({"kty": "OKP", "crv": "Ed25519", "x": "AA"})),
            with("crit", json!(["exp"])),
            with("b64", json!(false)),
            valid_header.replace("\"kid\"", "\"kid\":\"x\",\"kid\""),
            "{}".into(),
            "[]".into(),
            String::new(),
        ] {
            assert!(!check(&header, &claims().to_string()), "{header}");
        }
        // Try no signature, and an HMAC that uses the public key as its secret.
        let signed = |header: &str| {
            format!(
                "{}.{}",
                URL_SAFE_NO_PAD.encode(header),
                URL_SAFE_NO_PAD.encode(claims().to_string())
            )
        };
        let mac = ring::hmac::sign(
            &ring::hmac::Key::new(ring::hmac::HMAC_SHA256, signer.public()),
            signed(&valid_header).as_bytes(),
        );
        for signature in [String::new(), "AAAA".into(), URL_SAFE_NO_PAD.encode(mac)] {
            for header in [
                &valid_header,
                &with("alg", json!("none")),
                &with("alg", json!("HS256")),
            ] {
                assert!(
                    verify(
                        &format!("{}.{signature}", signed(header)),
                        &keys,
                        CLUSTER,
                        NOW
                    )
                    .is_none(),
                    "{header}"
                );
            }
        }
    }

    #[test]
    fn missing_or_invalid_claims_are_rejected() {
        let signer = Signer::new(&[1; 32]).unwrap();
        let keys = [key(&signer)];
        let header = json!({"alg": "EdDSA", "typ": "at+jwt", "kid": signer.id}).to_string();
        let check = |claims: &str| {
            verify(&sign_raw(&signer, &header, claims), &keys, CLUSTER, NOW).is_some()
        };
        for name in ["iss", "aud", "sub", "sid", "iat", "nbf", "exp"] {
            let mut without = claims();
            without.as_object_mut().unwrap().remove(name);
            assert!(!check(&without.to_string()), "without {name}");
        }
        let now = NOW.0 / 1000;
        for (name, value) in [
            ("aud", json!("another")),
            ("aud", json!(["optimus", "another"])),
            ("iss", json!("optimus")),
            ("exp", json!(now)),
            ("exp", json!(now + 86_400)),
            ("exp", json!(1u64 << 63)),
            ("exp", json!(u64::MAX)),
            ("exp", json!(-1)),
            ("exp", json!(now as f64 + 0.5)),
            ("exp", json!((now + 60).to_string())),
            ("nbf", json!(now + 300)),
            ("sub", json!("Ana")),
            ("admin", json!(true)),
        ] {
            let mut other = claims();
            other[name] = value;
            assert!(!check(&other.to_string()), "{other}");
        }
        let twice = claims()
            .to_string()
            .replace("\"sub\":\"ana\"", "\"sub\":\"ana\",\"sub\":\"eve\"");
        assert!(
            twice.contains("eve") && !check(&twice),
            "a duplicate claim must be rejected"
        );
        assert!(!check(&format!("{} {{}}", claims())));
    }
}
