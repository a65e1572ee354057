//! Verifies OpenID Connect ID tokens.
//!
//! The functions are pure: keys, time and expected values are arguments. The algorithm must match a key that the
//! provider publishes, which prevents algorithm confusion attacks.

use optimus_common::{Span, Timestamp};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::decode_base64url;

/// Tolerated clock skew of a provider.
pub const SKEW: Span = Span::secs(60);
/// Maximum age of an ID token. An older one was not issued for the current login.
pub const AGE_MAX: Span = Span::secs(10 * 60);
/// Maximum length of a token. Some providers include hundreds of groups.
const TOKEN_MAX: usize = 64 << 10;

pub type Claims = Map<String, Value>;

/// A public JSON Web Key (RFC 7517).
#[derive(Debug, Clone, Deserialize)]
pub struct Jwk {
    kty: String,
    #[serde(default)]
    kid: Option<String>,
    #[serde(default, rename = "use")]
    usage: Option<String>,
    #[serde(default)]
    alg: Option<String>,
    #[serde(default)]
    crv: Option<String>,
    #[serde(default)]
    n: Option<String>,
    #[serde(default)]
    e: Option<String>,
    #[serde(default)]
    x: Option<String>,
    #[serde(default)]
    y: Option<String>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: Option<String>,
    /// Critical extensions. None are supported, so a token that has any is rejected.
    #[serde(default)]
    crit: Option<Value>,
}

/// The values that a token's claims must match.
#[derive(Debug, Clone, Copy)]
pub struct ExpectedClaims<'a> {
    pub issuer: &'a str,
    pub client: &'a str,
    /// Binds the token to this login. A program's token has no nonce and is valid until it expires.
    pub nonce: Option<&'a str>,
    pub now: Timestamp,
}

/// The reason an ID token was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdTokenError {
    #[error("not a signed JWT")]
    Malformed,
    #[error("unsupported signature algorithm `{0}`; use RS256, PS256, ES256 or EdDSA")]
    Algorithm(String),
    /// The provider may have rotated its keys since they were fetched.
    #[error("the signing key is not among the provider's published keys")]
    UnknownKey,
    #[error("invalid signature")]
    Signature,
    #[error("claim `{0}` is missing or invalid")]
    Claim(&'static str),
}

/// Verifies a token and returns its claims.
///
/// # Errors
/// [`IdTokenError`]. No claim of a rejected token is used.
pub fn verify(
    token: &str,
    keys: &[Jwk],
    expected: ExpectedClaims<'_>,
) -> Result<Claims, IdTokenError> {
    let (signed, signature) = token
        .rsplit_once('.')
        .filter(|_| token.len() <= TOKEN_MAX)
        .ok_or(IdTokenError::Malformed)?;
    let (header, claims) = signed.split_once('.').ok_or(IdTokenError::Malformed)?;
    let read = |part: &str| decode_base64url(part).ok_or(IdTokenError::Malformed);
    let header: Header =
        serde_json::from_slice(&read(header)?).map_err(|_| IdTokenError::Malformed)?;
    if header.crit.is_some() {
        return Err(IdTokenError::Malformed);
    }
    if !["RS256", "PS256", "ES256", "EdDSA"].contains(&header.alg.as_str()) {
        return Err(IdTokenError::Algorithm(
            header.alg.chars().take(20).collect(),
        ));
    }
    let fits = |key: &&Jwk| {
        key.supports_algorithm(&header.alg)
            && (header.kid.is_none() || header.kid == key.kid)
            && key.usage.as_deref().is_none_or(|u| u == "sig")
    };
    let signature = read(signature)?;
    let mut candidates = keys.iter().filter(fits).peekable();
    if candidates.peek().is_none() {
        return Err(IdTokenError::UnknownKey);
    }
    if !candidates.any(|key| key.verifies_signature(&header.alg, signed.as_bytes(), &signature)) {
        return Err(IdTokenError::Signature);
    }
    let claims: Claims =
        serde_json::from_slice(&read(claims)?).map_err(|_| IdTokenError::Malformed)?;
    check_claims(&claims, expected)?;
    Ok(claims)
}

fn check_claims(claims: &Claims, expected: ExpectedClaims<'_>) -> Result<(), IdTokenError> {
    let text = |name: &str| claims.get(name).and_then(Value::as_str);
    let seconds = |name: &str| claims.get(name).and_then(Value::as_f64);
    let now = expected.now.0 as f64 / 1000.0;
    let skew = SKEW.0 as f64 / 1000.0;
    let age_max = AGE_MAX.0 as f64 / 1000.0;
    // A login's token must have been requested by this client. In a program's token, `azp` names the program instead.
    let is_program = expected.nonce.is_none();
    let audience = match claims.get("aud") {
        Some(Value::String(one)) => one == expected.client,
        // With several audiences, `azp` must name this client.
        Some(Value::Array(all)) => {
            all.iter().any(|one| one.as_str() == Some(expected.client))
                && (is_program || all.len() == 1 || text("azp") == Some(expected.client))
        }
        _ => false,
    };
    for (name, valid) in [
        ("iss", text("iss") == Some(expected.issuer)),
        ("aud", audience),
        (
            "azp",
            is_program
                || claims
                    .get("azp")
                    .is_none_or(|azp| azp.as_str() == Some(expected.client)),
        ),
        ("sub", text("sub").is_some_and(|sub| !sub.is_empty())),
        ("exp", seconds("exp").is_some_and(|exp| now < exp + skew)),
        (
            "nbf",
            claims.get("nbf").is_none() || seconds("nbf").is_some_and(|nbf| nbf <= now + skew),
        ),
        (
            "iat",
            seconds("iat").is_some_and(|iat| {
                iat <= now + skew && (is_program || now <= iat + skew + age_max)
            }),
        ),
        (
            "nonce",
            expected
                .nonce
                .is_none_or(|nonce| text("nonce") == Some(nonce)),
        ),
    ] {
        if !valid {
            return Err(IdTokenError::Claim(name));
        }
    }
    Ok(())
}

impl Jwk {
    fn supports_algorithm(&self, algorithm: &str) -> bool {
        let kind = match algorithm {
            "RS256" | "PS256" => self.kty == "RSA",
            "ES256" => self.kty == "EC" && self.crv.as_deref() == Some("P-256"),
            "EdDSA" => self.kty == "OKP" && self.crv.as_deref() == Some("Ed25519"),
            _ => false,
        };
        kind && self.alg.as_deref().is_none_or(|alg| alg == algorithm)
    }

    fn verifies_signature(&self, algorithm: &str, message: &[u8], signature_bytes: &[u8]) -> bool {
        let part = |part: &Option<String>| {
            part.as_deref()
                .and_then(decode_base64url)
                .unwrap_or_default()
        };
        let verify_with = |algorithm: &'static dyn VerificationAlgorithm, key: Vec<u8>| {
            UnparsedPublicKey::new(algorithm, key)
                .verify(message, signature_bytes)
                .is_ok()
        };
        // ring requires integers without leading zeros.
        let rsa = |parameters| {
            let trimmed = |part: Vec<u8>| {
                part.into_iter()
                    .skip_while(|byte| *byte == 0)
                    .collect::<Vec<u8>>()
            };
            let key = RsaPublicKeyComponents {
                n: trimmed(part(&self.n)),
                e: trimmed(part(&self.e)),
            };
            key.verify(parameters, message, signature_bytes).is_ok()
        };
        match algorithm {
            "RS256" => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            "PS256" => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            "ES256" => verify_with(
                &signature::ECDSA_P256_SHA256_FIXED,
                [vec![4], part(&self.x), part(&self.y)].concat(),
            ),
            "EdDSA" => verify_with(&signature::ED25519, part(&self.x)),
            _ => false,
        }
    }
}

/// Looks up a claim by name, or by a dotted path (`realm_access.roles`). Names may themselves contain dots.
pub fn claim<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| {
        let mut path = name.split('.');
        let first = claims.get(path.next()?)?;
        path.try_fold(first, |value, part| value.get(part))
    })
}

/// Returns whether a claim equals `wanted`, or is a list that contains it.
pub fn claim_matches(claims: &Claims, name: &str, wanted: &str) -> bool {
    match claim(claims, name) {
        Some(Value::String(text)) => text == wanted,
        Some(Value::Bool(flag)) => flag.to_string() == wanted,
        Some(Value::Number(number)) => number.to_string() == wanted,
        Some(Value::Array(all)) => all.iter().any(|one| one.as_str() == Some(wanted)),
        _ => false,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::rand::SystemRandom;
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);
    const EXPECTED: ExpectedClaims<'static> = ExpectedClaims {
        issuer: "https://id.example",
        client: "optimus",
        nonce: Some("n1"),
        now: NOW,
    };

    fn b64(bytes: impl AsRef<[u8]>) -> String {
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn key(value: Value) -> Jwk {
        serde_json::from_value(value).unwrap()
    }

    /// Returns the key pair and JWK of a provider that signs with Ed25519.
    fn provider() -> (Ed25519KeyPair, Jwk) {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
        let x = b64(pair.public_key());
        (
            pair,
            key(json!({"kty": "OKP", "crv": "Ed25519", "kid": "k1", "x": x})),
        )
    }

    fn token(pair: &Ed25519KeyPair, header: &Value, claims: &Value) -> String {
        let signed = format!("{}.{}", b64(header.to_string()), b64(claims.to_string()));
        format!("{signed}.{}", b64(pair.sign(signed.as_bytes())))
    }

    fn header() -> Value {
        json!({"alg": "EdDSA", "kid": "k1"})
    }

    fn claims() -> Value {
        let now = NOW.0 / 1000;
        json!({"iss": "https://id.example", "aud": "optimus", "sub": "42", "nonce": "n1", "iat": now, "exp": now + 300})
    }

    fn with(mut value: Value, name: &str, change: Value) -> Value {
        value[name] = change;
        value
    }

    #[test]
    fn token_is_accepted_only_for_its_provider_and_login() {
        let (pair, key) = provider();
        let valid = token(&pair, &header(), &claims());
        let keys = [key];
        assert_eq!(verify(&valid, &keys, EXPECTED).unwrap()["sub"], "42");
        let refused = |expected| verify(&valid, &keys, expected).unwrap_err();
        assert_eq!(
            refused(ExpectedClaims {
                nonce: Some("n2"),
                ..EXPECTED
            }),
            IdTokenError::Claim("nonce")
        );
        assert_eq!(
            refused(ExpectedClaims {
                issuer: "https://id.example/",
                ..EXPECTED
            }),
            IdTokenError::Claim("iss")
        );
        assert_eq!(
            refused(ExpectedClaims {
                client: "another",
                ..EXPECTED
            }),
            IdTokenError::Claim("aud")
        );
        assert_eq!(
            refused(ExpectedClaims {
                now: NOW + Span::secs(361),
                ..EXPECTED
            }),
            IdTokenError::Claim("exp")
        );
        assert_eq!(
            refused(ExpectedClaims {
                now: Timestamp(NOW.0 - 61_000),
                ..EXPECTED
            }),
            IdTokenError::Claim("iat")
        );
        // A small clock skew is tolerated.
        for now in [NOW + Span::secs(359), Timestamp(NOW.0 - 59_000)] {
            assert!(verify(&valid, &keys, ExpectedClaims { now, ..EXPECTED }).is_ok());
        }
        assert_eq!(verify(&valid, &[], EXPECTED), Err(IdTokenError::UnknownKey));
        // A program's token is accepted at any age until it expires.
        let old = token(
            &pair,
            &header(),
            &with(claims(), "iat", json!(NOW.0 / 1000 - 3600)),
        );
        assert!(
            verify(
                &old,
                &keys,
                ExpectedClaims {
                    nonce: None,
                    ..EXPECTED
                }
            )
            .is_ok()
        );
        assert_eq!(
            verify(
                &old,
                &keys,
                ExpectedClaims {
                    nonce: None,
                    now: NOW + Span::secs(361),
                    ..EXPECTED
                }
            ),
            Err(IdTokenError::Claim("exp"))
        );
    }

    #[test]
    fn invalid_claims_are_rejected() {
        let (pair, key) = provider();
        let now = NOW.0 / 1000;
        for (name, value) in [
            ("aud", json!(["optimus", "another"])),
            ("aud", json!([])),
            ("azp", json!("another")),
            ("sub", json!("")),
            ("sub", json!(42)),
            ("exp", json!("9999999999")),
            ("exp", json!(null)),
            ("nbf", json!(now + 120)),
            ("iat", json!(now - 3600)),
            ("nonce", json!(null)),
        ] {
            let other = token(&pair, &header(), &with(claims(), name, value));
            assert!(
                matches!(
                    verify(&other, std::slice::from_ref(&key), EXPECTED),
                    Err(IdTokenError::Claim(_))
                ),
                "{name}"
            );
        }
        let several = with(
            with(claims(), "aud", json!(["optimus", "another"])),
            "azp",
            json!("optimus"),
        );
        assert!(verify(&token(&pair, &header(), &several), &[key], EXPECTED).is_ok());
    }

    #[test]
    fn program_token_only_needs_this_client_among_its_audiences() {
        let (pair, key) = provider();
        let keys = [key];
        let check = |audience: Value| {
            let claims = with(with(claims(), "aud", audience), "azp", json!("pipeline"));
            verify(
                &token(&pair, &header(), &claims),
                &keys,
                ExpectedClaims {
                    nonce: None,
                    ..EXPECTED
                },
            )
            .map(drop)
        };
        assert_eq!(
            (
                check(json!("optimus")),
                check(json!(["another", "optimus"]))
            ),
            (Ok(()), Ok(()))
        );
        assert_eq!(
            check(json!(["another", "pipeline"])),
            Err(IdTokenError::Claim("aud"))
        );
    }

    #[test]
    fn algorithm_confusion_and_forgery_are_rejected() {
        let (pair, key1) = provider();
        let public = pair.public_key().as_ref().to_vec();
        let secret = b64(&public);
        // Use the public key as an HMAC secret, as would happen if the token could choose the algorithm.
        let shared = key(json!({"kty": "oct", "kid": "k1", "k": secret}));
        let keys = [key1.clone(), shared];
        for change in [
            json!("none"),
            json!("HS256"),
            json!("eddsa"),
            json!("RS512"),
        ] {
            let header = with(header(), "alg", change);
            let signed = format!("{}.{}", b64(header.to_string()), b64(claims().to_string()));
            let mac = ring::hmac::sign(
                &ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &public),
                signed.as_bytes(),
            );
            for signature in [String::new(), b64(mac), b64(pair.sign(signed.as_bytes()))] {
                assert!(
                    matches!(
                        verify(&format!("{signed}.{signature}"), &keys, EXPECTED),
                        Err(IdTokenError::Algorithm(_))
                    ),
                    "{header}"
                );
            }
        }
        for (name, value, why) in [
            ("alg", json!("ES256"), IdTokenError::UnknownKey),
            ("kid", json!("k2"), IdTokenError::UnknownKey),
            ("crit", json!(["exp"]), IdTokenError::Malformed),
        ] {
            assert_eq!(
                verify(
                    &token(&pair, &with(header(), name, value), &claims()),
                    &keys,
                    EXPECTED
                ),
                Err(why),
                "{name}"
            );
        }
        let valid = token(&pair, &header(), &claims());
        let other = Ed25519KeyPair::from_seed_unchecked(&[8; 32]).unwrap();
        let wrong_signer = token(&other, &header(), &claims());
        let (head, signature) = valid.rsplit_once('.').unwrap();
        let changed = format!(
            "{}.{}.{signature}",
            head.split_once('.').unwrap().0,
            b64(with(claims(), "sub", json!("1")).to_string())
        );
        for forged in [wrong_signer, changed] {
            assert_eq!(
                verify(&forged, &keys, EXPECTED),
                Err(IdTokenError::Signature)
            );
        }
        for garbage in ["", ".", "..", "a.b.c", &"x".repeat(TOKEN_MAX + 1)] {
            assert_eq!(
                verify(garbage, &keys, EXPECTED),
                Err(IdTokenError::Malformed)
            );
        }
        // An encryption key must not verify signatures.
        let encrypts = Jwk {
            usage: Some("enc".into()),
            ..key1
        };
        assert_eq!(
            verify(&valid, &[encrypts], EXPECTED),
            Err(IdTokenError::UnknownKey)
        );
    }

    #[test]
    fn es256_tokens_are_verified() {
        let random = SystemRandom::new();
        let pkcs8 =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8.as_ref(), &random)
                .unwrap();
        let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
        let keys = [key(
            json!({"kty": "EC", "crv": "P-256", "x": b64(x), "y": b64(y)}),
        )];
        let signed = format!(
            "{}.{}",
            b64(json!({"alg": "ES256"}).to_string()),
            b64(claims().to_string())
        );
        let signature = pair.sign(&random, signed.as_bytes()).unwrap();
        assert!(verify(&format!("{signed}.{}", b64(signature)), &keys, EXPECTED).is_ok());
    }

    /// The fixtures were made with openssl and a discarded key, because ring cannot generate RSA keys.
    #[test]
    fn rsa_tokens_are_verified() {
        let n = "tvVTs8bFQKWqrk5xkmJlA8Q4O-zU0VPHdLvPwVKuKv2iOfEcCCPqujZQ6rQ1qsZYY7lxrG6M0TBH8h_QMeJ7COT-Sz7peINSO8FpUmmbMdCqh7KSVQzK6JCUgxxMIG1WHvx3v-eYkOlXMtoVw2rV9lwhzS9HYT_6Mpo1snsfhN6c7x7qFfmpa7ntkL1uTEcMETvvENuT_oRzj9mZXpleYQyBU6O5IYlt5-JFJ4cRTsu4jmDb66CdAfCrDkjYdnqI8I-lBPC19z2_Bhmn8iE78o0aDvLBAlbkdjSVyHflzRP_3P9isaxsoWhF01S6TzByBH3qaHOkOWMqM4Mar531jw";
        let claims = "eyJpc3MiOiJodHRwczovL2lkLmV4YW1wbGUiLCJhdWQiOiJvcHRpbXVzIiwic3ViIjoiNDIiLCJub25jZSI6Im4xIiwiaWF0IjoxODAwMDAwMDAwLCJleHAiOjE4MDAwMDAzMDB9";
        let signed = [
            (
                "RS256",
                "hBxsfcNMtNACktqdtS9DPhjTxaNzORDxzgkEJiV3rLa-xuDseJCyWJpJF8ZA0p0mAzBmcvt39EPVK1ZKOOifN3kp3tEiw0p2tvSLX9nzetMgoOPW5SzPebtq64PK8PaQD3QVIj-djKy20dayznZBd-ns4SDAv8rbBNpW_ikXLNhhaHBAZNyJn9TYQ5OcWTrPhfTP4SC85dIUHXGQeABTCiYdvFYE_M-PPPCXvsaOWkV4dw814VkkuUZPvkNybI28KuZQ0HIJr6TBq57Kt1DPTBdrxKUt4X04QtMAENNQgf9Fd5s0JGqBn-I6nFdqctAf--n_h0H3hk8tcrcU_hwyxw",
            ),
            (
                "PS256",
                "qd1gn2XLYeblW6wB670R5fcktt34RGtM83jr4wfE4k7RUc1jV49baIoxP2s0ANR5HLCyTaIjgQJ_cr7mf9qCufhBC9fzncxgmLFzozP3x2XzsWJn85P5a1EdQ51LW7TxdD4rt_CMoEXpnBzkZZlV__ofiWN_y01Cd76ISl58Kw8M0wj0KwNGl8WeyO5T3N8C1KarHvJ3K9wyn-OFmAw2pEzaKlmj6GElfPhQqdmJ4XAQ41-3ufZRhl_iLhyzBqFPPs6WULzkFxzNyAOaoVv61OXERdh2doYTvjOM6PYI0fBBf0GfhnGFyUweAK-L_GT7NS5VzR3dvVRHMoRohb0yWQ",
            ),
        ];
        let rsa = key(json!({"kty": "RSA", "n": n, "e": "AQAB"}));
        for (algorithm, signature) in signed {
            let token = |algorithm: &str| {
                format!(
                    "{}.{claims}.{signature}",
                    b64(json!({"alg": algorithm}).to_string())
                )
            };
            let only = Jwk {
                alg: Some(algorithm.into()),
                ..rsa.clone()
            };
            assert_eq!(
                verify(&token(algorithm), &[only], EXPECTED).unwrap()["sub"],
                "42",
                "{algorithm}"
            );
            let other = if algorithm == "RS256" {
                "PS256"
            } else {
                "RS256"
            };
            assert_eq!(
                verify(&token(other), std::slice::from_ref(&rsa), EXPECTED),
                Err(IdTokenError::Signature)
            );
            assert_eq!(
                verify(
                    &token(algorithm),
                    &[Jwk {
                        alg: Some(other.into()),
                        ..rsa.clone()
                    }],
                    EXPECTED
                ),
                Err(IdTokenError::UnknownKey)
            );
        }
    }

    #[test]
    fn claims_are_found_by_name_and_by_path() {
        let claims = json!({"realm_access": {"roles": ["ops"]}, "https://x.example/groups": "dev", "verified": true});
        let Value::Object(claims) = claims else {
            unreachable!()
        };
        assert!(
            claim_matches(&claims, "realm_access.roles", "ops")
                && claim_matches(&claims, "https://x.example/groups", "dev")
        );
        assert!(
            claim_matches(&claims, "verified", "true")
                && !claim_matches(&claims, "realm_access", "ops")
                && !claim_matches(&claims, "nothing.at.all", "")
        );
    }
}
