//! The exchange of a shared secret for a join token, for both the server and the joining host.
//!
//! A joining host does not know the cluster CA yet, so it cannot trust the TLS connection and never sends the secret. It
//! sends an HMAC of a nonce and the time, and receives the token encrypted under a key derived from the secret and that
//! nonce. Only a holder of the secret can read or produce the response, and the token in it pins the CA.
//!
//! All keys are derived with HKDF-SHA256. A server accepts five minutes of clock skew, and rejects the last 4,096 nonces.
//! Refusals are not authenticated, so a joining host keeps retrying.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_common::env::Entropy;
use optimus_common::join_token::Role;
use optimus_common::{Span, Timestamp};
use ring::aead::{self, Aad, LessSafeKey, Nonce};
use ring::{hkdf, hmac};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path of the exchange route.
pub const PATH: &str = "/v1/join-tokens:exchange";
/// Minimum length of a secret, in characters.
pub const SECRET_MIN: usize = 32;
/// Maximum difference between the clocks of the joining host and the server.
pub const SKEW_MAX: Span = Span::secs(300);
const NONCE_BYTES: usize = 32;
const SALT: &[u8] = b"optimus join secret v1";

/// The body of `POST /v1/join-tokens:exchange`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JoinExchangeRequest {
    /// The role to join as. Each role has its own secret.
    pub role: Role,
    /// 32 random bytes in base64url. A server accepts each nonce once.
    pub nonce: String,
    /// The current time on the joining host. It must be within 5 minutes of the server's.
    pub time: Timestamp,
    /// HMAC-SHA256 of the other fields under a key derived from the secret, in base64url.
    pub proof: String,
}

/// The response to `POST /v1/join-tokens:exchange`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JoinExchangeResponse {
    /// A single-use join token, encrypted with ChaCha20-Poly1305 for the sender of the request, in base64url.
    pub sealed_token: String,
}

/// The reason a secret or a request was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinSecretError {
    #[error(
        "the secret must have at least {SECRET_MIN} characters; create one with `openssl rand -hex 32`"
    )]
    TooShort,
    #[error(
        "the server secret and the agent secret are identical, so any agent could join as a server; use two different secrets"
    )]
    Identical,
    #[error("the secret does not match the server's secret for this role")]
    Mismatch,
    #[error("the clocks of the joining host and the server differ by more than {SKEW_MAX}")]
    ClockSkew,
    #[error("the request repeats an earlier one")]
    Replayed,
}

/// The key derived from one role's shared secret.
#[derive(Clone)]
pub struct JoinSecret(hkdf::Prk);

impl fmt::Debug for JoinSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinSecret(withheld)")
    }
}

impl JoinSecret {
    /// Derives the key from the text of a secret, ignoring surrounding whitespace.
    pub fn new(text: &str) -> Result<Self, JoinSecretError> {
        let text = text.trim();
        if text.chars().count() < SECRET_MIN {
            return Err(JoinSecretError::TooShort);
        }
        Ok(JoinSecret(
            hkdf::Salt::new(hkdf::HKDF_SHA256, SALT).extract(text.as_bytes()),
        ))
    }

    /// Builds a request with a new nonce.
    pub fn request(
        &self,
        role: Role,
        time: Timestamp,
        entropy: &dyn Entropy,
    ) -> JoinExchangeRequest {
        let mut nonce = [0; NONCE_BYTES];
        entropy.fill(&mut nonce);
        let mut request = JoinExchangeRequest {
            role,
            nonce: URL_SAFE_NO_PAD.encode(nonce),
            time,
            proof: String::new(),
        };
        request.proof =
            URL_SAFE_NO_PAD.encode(hmac::sign(&self.proof_key(), &transcript(&request)));
        request
    }

    /// Checks the proof in constant time, and then the clock. Returns the request's nonce.
    pub fn verify(
        &self,
        request: &JoinExchangeRequest,
        now: Timestamp,
    ) -> Result<[u8; NONCE_BYTES], JoinSecretError> {
        let decode = |text: &str| {
            URL_SAFE_NO_PAD
                .decode(text)
                .map_err(|_| JoinSecretError::Mismatch)
        };
        hmac::verify(
            &self.proof_key(),
            &transcript(request),
            &decode(&request.proof)?,
        )
        .map_err(|_| JoinSecretError::Mismatch)?;
        if now.0.abs_diff(request.time.0) > SKEW_MAX.0 {
            return Err(JoinSecretError::ClockSkew);
        }
        decode(&request.nonce)?
            .try_into()
            .map_err(|_| JoinSecretError::Mismatch)
    }

    /// Encrypts a token for the sender of `request`.
    pub fn seal(
        &self,
        request: &JoinExchangeRequest,
        token: &str,
        entropy: &dyn Entropy,
    ) -> JoinExchangeResponse {
        // Two servers may answer the same request, and so use the same key. The cipher's nonce must therefore be random.
        let mut nonce = [0; aead::NONCE_LEN];
        entropy.fill(&mut nonce);
        let mut sealed = token.as_bytes().to_vec();
        self.response_key(request)
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::empty(),
                &mut sealed,
            )
            .expect("a token is far below the cipher's size limit");
        JoinExchangeResponse {
            sealed_token: URL_SAFE_NO_PAD.encode([nonce.as_slice(), &sealed].concat()),
        }
    }

    /// Decrypts the token. Returns `None` unless a holder of the secret sealed it for `request`.
    pub fn open(
        &self,
        request: &JoinExchangeRequest,
        response: &JoinExchangeResponse,
    ) -> Option<String> {
        let mut bytes =
            zeroize::Zeroizing::new(URL_SAFE_NO_PAD.decode(&response.sealed_token).ok()?);
        let (nonce, sealed) = bytes.split_at_mut_checked(aead::NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let token = self
            .response_key(request)
            .open_in_place(nonce, Aad::empty(), sealed)
            .ok()?;
        String::from_utf8(token.to_vec()).ok()
    }

    fn proof_key(&self) -> hmac::Key {
        self.0
            .expand(&[b"proof"], hmac::HMAC_SHA256)
            .expect("one key is within HKDF's output limit")
            .into()
    }

    fn response_key(&self, request: &JoinExchangeRequest) -> LessSafeKey {
        let transcript = transcript(request);
        let info = [b"response ".as_slice(), &transcript];
        LessSafeKey::new(
            self.0
                .expand(&info, &aead::CHACHA20_POLY1305)
                .expect("one key is within HKDF's output limit")
                .into(),
        )
    }
}

/// Encodes the authenticated fields. The nonce comes last, because only it can contain the separator.
fn transcript(request: &JoinExchangeRequest) -> Vec<u8> {
    format!("{} {} {}", request.role, request.time.0, request.nonce).into_bytes()
}

/// The secrets that a server accepts. A role without a secret can join only with a token.
#[derive(Debug, Clone, Default)]
pub struct JoinSecrets {
    server: Option<JoinSecret>,
    agent: Option<JoinSecret>,
}

impl JoinSecrets {
    /// Fails if both roles have the same secret.
    pub fn new(
        server: Option<JoinSecret>,
        agent: Option<JoinSecret>,
    ) -> Result<Self, JoinSecretError> {
        if let (Some(server), Some(agent)) = (&server, &agent)
            && hmac::verify(
                &server.proof_key(),
                &[],
                hmac::sign(&agent.proof_key(), &[]).as_ref(),
            )
            .is_ok()
        {
            return Err(JoinSecretError::Identical);
        }
        Ok(JoinSecrets { server, agent })
    }

    pub fn for_role(&self, role: Role) -> Option<&JoinSecret> {
        match role {
            Role::Server => self.server.as_ref(),
            Role::Agent => self.agent.as_ref(),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_host::env::HostEnv;

    use super::*;

    const NOW: Timestamp = Timestamp(1_800_000_000_000);

    fn secret(letter: &str) -> JoinSecret {
        JoinSecret::new(&letter.repeat(SECRET_MIN)).unwrap()
    }

    #[test]
    fn short_and_identical_secrets_are_rejected() {
        assert_eq!(
            JoinSecret::new(&format!("{}\n", "a".repeat(SECRET_MIN - 1))).unwrap_err(),
            JoinSecretError::TooShort
        );
        let padded = JoinSecret::new(&format!(" {}\r\n", "a".repeat(SECRET_MIN))).unwrap();
        assert_eq!(
            JoinSecrets::new(Some(secret("a")), Some(padded)).unwrap_err(),
            JoinSecretError::Identical
        );
        assert!(JoinSecrets::new(Some(secret("a")), Some(secret("b"))).is_ok());
    }

    #[test]
    fn proof_covers_every_field() {
        let request = secret("a").request(Role::Agent, NOW, &*HostEnv::new().entropy);
        assert!(secret("a").verify(&request, NOW).is_ok());
        assert_eq!(
            secret("b").verify(&request, NOW),
            Err(JoinSecretError::Mismatch)
        );
        for changed in [
            JoinExchangeRequest {
                role: Role::Server,
                ..request.clone()
            },
            JoinExchangeRequest {
                time: NOW + Span(1),
                ..request.clone()
            },
            JoinExchangeRequest {
                nonce: URL_SAFE_NO_PAD.encode([0; NONCE_BYTES]),
                ..request.clone()
            },
            JoinExchangeRequest {
                proof: "not base64!".into(),
                ..request.clone()
            },
            JoinExchangeRequest {
                proof: String::new(),
                ..request.clone()
            },
        ] {
            assert_eq!(
                secret("a").verify(&changed, NOW),
                Err(JoinSecretError::Mismatch),
                "{changed:?}"
            );
        }
    }

    #[test]
    fn clock_skew_is_limited_in_both_directions() {
        let request = secret("a").request(Role::Agent, NOW, &*HostEnv::new().entropy);
        for (inside, outside) in [
            (NOW + SKEW_MAX, NOW + SKEW_MAX + Span(1)),
            (NOW - SKEW_MAX, NOW - SKEW_MAX - Span(1)),
        ] {
            assert!(secret("a").verify(&request, inside).is_ok());
            assert_eq!(
                secret("a").verify(&request, outside),
                Err(JoinSecretError::ClockSkew)
            );
        }
    }

    #[test]
    fn response_opens_only_for_its_secret_and_request() {
        let entropy = HostEnv::new().entropy;
        let [request, other] = [(); 2].map(|()| secret("a").request(Role::Agent, NOW, &*entropy));
        let response = secret("a").seal(&request, "token", &*entropy);
        assert_eq!(
            secret("a").open(&request, &response).as_deref(),
            Some("token")
        );
        assert_ne!(secret("a").seal(&request, "token", &*entropy), response);
        assert_eq!(secret("b").open(&request, &response), None);
        assert_eq!(secret("a").open(&other, &response), None);
        for length in 0..response.sealed_token.len() {
            assert_eq!(
                secret("a").open(
                    &request,
                    &JoinExchangeResponse {
                        sealed_token: response.sealed_token[..length].into()
                    }
                ),
                None
            );
        }
    }
}
