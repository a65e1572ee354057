//! Workload identity tokens, which replicas use to authenticate to other systems.
//!
//! The tokens are signed with ES256, which Vault, Kubernetes, AWS and Google Cloud accept. They have dedicated keys, so
//! they grant no access to this API. A new key is published for a day before it signs, because verifiers cache keys.
//!
//! - Tokens use ES256, because cloud providers do not accept Ed25519.
//! - Each audience has its own token file. With a shared token, one audience could impersonate the workload to the other.
//! - Agents do not request tokens. A desired set contains only the node's own replicas, so a node cannot obtain another node's
//!   tokens.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_common::env::Env;
use optimus_common::{AllocId, ClusterId, Name, NodeId, Span, Timestamp, WorkloadKey};
use optimus_core::state::access::{Access, SigningKey};
use optimus_core::state::{AccessChange, ApplyResult, Command, CommandError, State};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde::Serialize;

use super::{KEY_CREATION_ATTEMPTS, KEY_ROTATION_INTERVAL};
use crate::identity::TokenBox;
use crate::store::{ProposeError, Store};

/// Lifetime of a workload identity token. Other replicas must be able to start while no server is reachable for some
/// time.
pub const TTL: Span = Span::secs(3600);
/// A key starts signing after it has been published for this long, unless there is no other key.
const PUBLISHED_FOR: Span = Span::secs(24 * 3600);

/// The replica that a token identifies.
#[derive(Debug, Clone, Serialize)]
pub struct WorkloadIdentityClaims {
    #[serde(skip)]
    pub workload: WorkloadKey,
    pub project: Name,
    pub environment: Name,
    #[serde(rename = "workload")]
    pub name: Name,
    pub allocation: AllocId,
    pub release: u64,
    pub node: NodeId,
}

#[derive(Serialize)]
struct Claims<'a> {
    iss: &'a str,
    sub: String,
    aud: &'a str,
    iat: u64,
    nbf: u64,
    exp: u64,
    #[serde(flatten)]
    of: &'a WorkloadIdentityClaims,
}

/// Returns the token issuer: the configured URL, or a name derived from the cluster id.
pub fn issuer(access: &Access, cluster: ClusterId) -> String {
    access
        .issuer
        .clone()
        .unwrap_or_else(|| format!("optimus:{cluster}"))
}

/// The reason that no signer is available.
#[derive(Debug, thiserror::Error)]
pub enum SignerError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Refused(#[from] CommandError),
    #[error("no signing key could be created")]
    NoKey,
}

/// Signs workload identity tokens.
pub struct WorkloadTokenSigner {
    pub id: String,
    pub issuer: String,
    pair: EcdsaKeyPair,
    random: SystemRandom,
}

fn encode(part: &impl Serialize) -> String {
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(part).expect("token parts always serialize to JSON"))
}

impl WorkloadTokenSigner {
    fn new(key: &SigningKey, pkcs8: &[u8], issuer: String) -> Option<Self> {
        let random = SystemRandom::new();
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &random).ok()?;
        Some(WorkloadTokenSigner {
            id: key.id.clone(),
            issuer,
            pair,
            random,
        })
    }

    /// Issues a token for a single audience. With two audiences, one could replay the token to the other.
    pub fn issue(
        &self,
        subject: &WorkloadIdentityClaims,
        audience: &str,
        issued_at: Timestamp,
    ) -> Option<String> {
        let issued_at = issued_at.0 / 1000;
        let header = serde_json::json!({ "alg": "ES256", "typ": "JWT", "kid": self.id });
        let iss = self.issuer.as_str();
        let sub = subject.workload.to_string();
        let exp = issued_at + TTL.0 / 1000;
        let claims = Claims {
            iss,
            sub,
            aud: audience,
            iat: issued_at,
            nbf: issued_at,
            exp,
            of: subject,
        };
        let signed = format!("{}.{}", encode(&header), encode(&claims));
        let signature = self.pair.sign(&self.random, signed.as_bytes()).ok()?;
        Some(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}

/// Returns the current signer, or `None` if a new key is due.
pub fn current_signer(
    tokens: &dyn TokenBox,
    state: &State,
    now: Timestamp,
) -> Option<WorkloadTokenSigner> {
    let keys = &state.access.identity_keys;
    keys.last()
        .filter(|newest| now.since(newest.created_at) < KEY_ROTATION_INTERVAL)?;
    let key = keys
        .iter()
        .rev()
        .find(|key| now.since(key.created_at) >= PUBLISHED_FOR)
        .or(keys.first())?;
    WorkloadTokenSigner::new(
        key,
        &tokens.open_seed(key)?,
        issuer(&state.access, state.cluster.as_ref()?.id),
    )
}

/// Like [`current_signer`], but creates a new key if one is due. That requires a leader.
pub async fn ensure_signer(
    tokens: &dyn TokenBox,
    store: &Store,
) -> Result<WorkloadTokenSigner, SignerError> {
    for _ in 0..KEY_CREATION_ATTEMPTS {
        let state = store.read().await?;
        if let Some(signer) = current_signer(tokens, &state, store.env.clock.now()) {
            return Ok(signer);
        }
        let key = new_key(tokens, &store.env).ok_or(SignerError::NoKey)?;
        let after = state
            .access
            .identity_keys
            .last()
            .map(|newest| newest.id.clone());
        let add = Command::Access(AccessChange::AddSigningKey {
            key,
            after,
            for_workload_identity: true,
        });
        if let ApplyResult::Refused(refusal) = store.propose(add).await? {
            return Err(refusal.into());
        }
    }
    Err(SignerError::NoKey)
}

pub fn new_key(tokens: &dyn TokenBox, env: &Env) -> Option<SigningKey> {
    let random = SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).ok()?;
    let pair =
        EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8.as_ref(), &random).ok()?;
    let public = pair.public_key().as_ref().to_vec();
    let id = blake3::hash(&public).to_hex()[..16].to_owned();
    let seed_sealed = tokens.seal_seed(&id, pkcs8.as_ref());
    Some(SigningKey {
        id,
        public,
        seed_sealed,
        created_at: env.clock.now(),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use optimus_core::state::Cluster;
    use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
    use serde_json::{Value, json};
    use uuid::Uuid;
    use zeroize::Zeroizing;

    use super::*;
    use crate::identity::jwt;

    struct PlaintextTokenBox;
    impl TokenBox for PlaintextTokenBox {
        fn seal_seed(&self, _: &str, seed: &[u8]) -> Vec<u8> {
            seed.to_vec()
        }
        fn open_seed(&self, key: &SigningKey) -> Option<Zeroizing<Vec<u8>>> {
            Some(Zeroizing::new(key.seed_sealed.clone()))
        }
        fn next_secret(&self, _: &[u8]) -> [u8; 32] {
            [0; 32]
        }
        fn derive(&self, _: &str, _: &[u8]) -> [u8; 32] {
            [0; 32]
        }
    }

    const DAY: Span = Span::secs(24 * 3600);

    fn state(keys: &[SigningKey]) -> State {
        let mut state = State::default();
        let id = ClusterId(Uuid::from_u128(1));
        state.cluster = Some(Cluster {
            id,
            created_at: Timestamp(0),
            ca_certificate: vec![],
            ca_key_sealed: vec![],
            version: 4,
            authorities: Default::default(),
            recovery_hold: None,
        });
        Arc::make_mut(&mut state.access).identity_keys =
            keys.iter().cloned().map(Arc::new).collect();
        state
    }

    fn key(created_at: Timestamp) -> SigningKey {
        let env = optimus_host::env::HostEnv::new();
        SigningKey {
            created_at,
            ..new_key(&PlaintextTokenBox, &env).unwrap()
        }
    }

    #[test]
    fn token_describes_its_replica_and_is_not_an_access_token() {
        let name = |text: &str| Name::new(text).unwrap();
        let now = Timestamp(1_800_000_000_000);
        let key = key(now);
        let workload = WorkloadKey {
            project: name("shop"),
            environment: name("prod"),
            workload: name("web"),
        };
        let allocation = AllocId(Uuid::from_u128(3));
        let node = NodeId(Uuid::from_u128(4));
        let subject = WorkloadIdentityClaims {
            workload,
            project: name("shop"),
            environment: name("prod"),
            name: name("web"),
            allocation,
            release: 7,
            node,
        };
        let state = state(std::slice::from_ref(&key));
        let token = current_signer(&PlaintextTokenBox, &state, now)
            .unwrap()
            .issue(&subject, "optimus", now)
            .unwrap();
        let parts: Vec<&str> = token.split('.').collect();
        let claims: Value =
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[1]).unwrap()).unwrap();
        let expires_at = now.0 / 1000 + 3600;
        assert_eq!(
            (&claims["sub"], &claims["workload"], &claims["exp"]),
            (&json!("shop/prod/web"), &json!("web"), &json!(expires_at))
        );
        assert_eq!(
            claims["iss"],
            "optimus:00000000-0000-0000-0000-000000000001"
        );
        let signature = URL_SAFE_NO_PAD.decode(parts[2]).unwrap();
        let signed = format!("{}.{}", parts[0], parts[1]);
        assert!(
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &key.public)
                .verify(signed.as_bytes(), &signature)
                .is_ok()
        );
        let cluster = state.cluster.as_ref().unwrap().id;
        assert!(jwt::verify(&token, &state.access.identity_keys, cluster, now).is_none());
    }

    #[test]
    fn a_new_key_is_published_for_a_day_before_it_signs() {
        let first = key(Timestamp(0));
        let signs = |keys: &[SigningKey], now: Timestamp| {
            current_signer(&PlaintextTokenBox, &state(keys), now).map(|signer| signer.id)
        };
        assert_eq!(signs(&[], Timestamp(0)), None);
        assert_eq!(
            signs(std::slice::from_ref(&first), Timestamp(0)),
            Some(first.id.clone()),
            "the only key must sign immediately"
        );
        let due = Timestamp(0) + KEY_ROTATION_INTERVAL;
        assert_eq!(signs(std::slice::from_ref(&first), due), None);
        let second = key(due);
        let both = [first.clone(), second.clone()];
        assert_eq!(signs(&both, due), Some(first.id));
        assert_eq!(signs(&both, due + DAY), Some(second.id));
    }
}
