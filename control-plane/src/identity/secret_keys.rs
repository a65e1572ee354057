//! Envelope encryption of secrets. Each environment has a key, which is stored in the replicated state and sealed with
//! the root key.
//!
//! ```text
//! root key (a file on each server) --seals--> key of shop/prod (replicated) --seals--> DATABASE_URL, version 3 (replicated)
//! ```
//! Rotating the root key therefore reseals no secrets, and one environment's key cannot decrypt another's secrets.
//!
//! The state machine rejects a write or a rotation that was prepared with outdated keys. Otherwise an environment key that is
//! created during a rotation would be lost with the old root key. The idempotency table's digest of a secret is keyed, because
//! a plain hash of a short value can be brute-forced.

use std::collections::BTreeMap;

use optimus_common::gate::SiteClaims;
use optimus_common::secret::SecretValue;
use optimus_core::state::{SecretKey, SecretScope, SecretVersion, State, WrappedDataKey};
use parking_lot::Mutex;
use zeroize::Zeroizing;

use super::Identity;
use super::root_key::{RootKey, RootKeyError};

const VAULT: &str = "key of an environment";
const SECRET: &str = "secret";
/// Maximum number of cached environment keys.
const KEY_CACHE_MAX: usize = 1024;

/// Seals and unseals secrets. Errors never contain any part of a value.
pub trait SecretBox: Send + Sync + 'static {
    /// Seals `value` with its environment's key, generating a key if there is none. Returns the ciphertext and the
    /// sealed key.
    ///
    /// # Errors
    /// Fails if the root key does not unseal the environment's key.
    fn seal(
        &self,
        state: &State,
        key: &SecretKey,
        value: &SecretValue,
    ) -> Result<(Vec<u8>, WrappedDataKey), RootKeyError>;
    /// Unseals one version of a secret.
    ///
    /// # Errors
    /// Fails if the version was sealed with another key or has been modified.
    fn open(
        &self,
        state: &State,
        key: &SecretKey,
        version: &SecretVersion,
    ) -> Result<SecretValue, RootKeyError>;
    /// Computes a keyed hash of a request body, so that the replicated state can tell requests apart without revealing
    /// their contents.
    fn keyed_digest(&self, body: &[u8]) -> Vec<u8>;
    /// Returns a token that proxies accept for a private site.
    fn sign_site_token(&self, claims: &SiteClaims) -> String;
}

/// Cache of unsealed environment keys, by key id.
#[derive(Debug, Default)]
pub(super) struct KeyCache(Mutex<BTreeMap<Vec<u8>, RootKey>>);

#[cfg(test)]
impl KeyCache {
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

fn context(key: &SecretScope) -> Vec<u8> {
    key.to_string().into_bytes()
}

/// Seals an environment's key.
pub(super) fn wrap(
    root: &RootKey,
    scope: &SecretScope,
    key: &RootKey,
    env: &optimus_common::env::Env,
) -> Vec<u8> {
    root.seal(key.bytes(), VAULT, &context(scope), env)
}

/// Seals a secret in a state that no server has opened, with the data key that its scope already has.
pub fn seal_offline(
    root: &RootKey,
    state: &State,
    key: &SecretKey,
    value: &SecretValue,
    env: &optimus_common::env::Env,
) -> Result<Vec<u8>, RootKeyError> {
    let wrong = || RootKeyError::Wrong { what: VAULT };
    let wrapped = state.data_keys.get(&key.scope).ok_or_else(wrong)?;
    let bytes = root.unseal(&wrapped.key_sealed, VAULT, &context(&key.scope))?;
    let data_key = RootKey::from_bytes(&bytes).ok_or_else(wrong)?;
    let plain = value.reveal().as_bytes();
    Ok(data_key.seal(plain, SECRET, key.to_string().as_bytes(), env))
}

impl Identity {
    /// Returns an environment's unsealed key.
    pub(super) fn environment_key(
        &self,
        state: &State,
        scope: &SecretScope,
        data_key: &WrappedDataKey,
    ) -> Result<RootKey, RootKeyError> {
        let cache = || self.key_cache.0.lock();
        if let Some(cached) = cache().get(&data_key.id) {
            return Ok(cached.clone());
        }
        let unseal = |root: &RootKey| root.unseal(&data_key.key_sealed, VAULT, &context(scope));
        let bytes = match (unseal(&self.root()), &state.cluster) {
            // The cluster has rotated the root key, and this server has not adopted the new one yet.
            (Err(_), Some(cluster)) => unseal(&self.root_for(cluster)?)?,
            (bytes, _) => bytes?,
        };
        let key = RootKey::from_bytes(&bytes).ok_or(RootKeyError::Wrong { what: VAULT })?;
        let mut cache = cache();
        if cache.len() >= KEY_CACHE_MAX {
            cache.clear();
        }
        cache.insert(data_key.id.clone(), key.clone());
        Ok(key)
    }

    /// Returns an environment's key in unsealed and sealed form, generating a key if there is none.
    pub(super) fn data_key_for_sealing(
        &self,
        state: &State,
        scope: &SecretScope,
    ) -> Result<(RootKey, WrappedDataKey), RootKeyError> {
        if let Some(data_key) = state.data_keys.get(scope) {
            return Ok((
                self.environment_key(state, scope, data_key)?,
                WrappedDataKey::clone(data_key),
            ));
        }
        let fresh = RootKey::generate(&self.env);
        let (root, root_key) = match &state.cluster {
            Some(cluster) => (
                self.root_for(cluster)?,
                cluster.authorities.root_key.clone(),
            ),
            None => (self.root(), vec![]),
        };
        let data_key = WrappedDataKey {
            id: fresh.fingerprint(),
            key_sealed: wrap(&root, scope, &fresh, &self.env),
            root_key,
        };
        Ok((fresh, data_key))
    }
}

impl dyn SecretBox {
    /// Adds the value of the secret with which the image of `spec` is pulled.
    pub fn add_registry_login(
        &self,
        state: &State,
        key: &optimus_common::WorkloadKey,
        spec: &mut optimus_common::spec::WorkloadSpec,
    ) {
        let login = spec
            .container()
            .and_then(|container| container.auth_secret.clone());
        spec.secret_values.extend(login.and_then(|name| {
            let secret = SecretKey::for_workload(key, &name);
            let version = state.secrets.get(&secret)?.versions.last()?;
            Some((name, self.open(state, &secret, version).ok()?))
        }));
    }
}

impl SecretBox for Identity {
    fn sign_site_token(&self, claims: &SiteClaims) -> String {
        claims.encode(|message| self.site_key().sign(message).as_ref().to_vec())
    }

    fn seal(
        &self,
        state: &State,
        key: &SecretKey,
        value: &SecretValue,
    ) -> Result<(Vec<u8>, WrappedDataKey), RootKeyError> {
        let (data_key, vault) = self.data_key_for_sealing(state, &key.scope)?;
        Ok((
            data_key.seal(
                value.reveal().as_bytes(),
                SECRET,
                key.to_string().as_bytes(),
                &self.env,
            ),
            vault,
        ))
    }

    fn open(
        &self,
        state: &State,
        key: &SecretKey,
        version: &SecretVersion,
    ) -> Result<SecretValue, RootKeyError> {
        let wrong = || RootKeyError::Wrong { what: SECRET };
        let vault = state.data_keys.get(&key.scope).ok_or_else(wrong)?;
        let data_key = self.environment_key(state, &key.scope, vault)?;
        let plain = data_key.unseal(&version.sealed, SECRET, key.to_string().as_bytes())?;
        let text = std::str::from_utf8(&plain).map_err(|_| wrong())?;
        SecretValue::new(Zeroizing::new(text.to_owned())).map_err(|_| wrong())
    }

    fn keyed_digest(&self, body: &[u8]) -> Vec<u8> {
        blake3::keyed_hash(&self.root().derive("request with a secret"), body)
            .as_bytes()
            .to_vec()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use optimus_common::{Name, Span};
    use optimus_core::state::Command;
    use optimus_host::env::HostEnv;

    use super::*;
    use crate::identity::{CA_KEY, ServerNames};
    use crate::memory_store::memory_store;

    fn key(environment: &str, name: &str) -> SecretKey {
        let name_of = |text: &str| Name::new(text).unwrap();
        SecretKey {
            scope: SecretScope {
                project: name_of("shop"),
                environment: name_of(environment),
            },
            name: name.to_owned(),
        }
    }

    fn put(state: &mut State, identity: &Identity, key: &SecretKey, value: &str) -> SecretVersion {
        let (sealed, data_key) = identity
            .seal(state, key, &SecretValue::new(value.to_owned()).unwrap())
            .unwrap();
        state
            .data_keys
            .insert(key.scope.clone(), Arc::new(data_key));
        SecretVersion {
            number: 1,
            sealed,
            created_at: optimus_common::Timestamp(0),
        }
    }

    #[tokio::test]
    async fn secret_is_bound_to_its_name_and_survives_root_key_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let env = HostEnv::new();
        let store = memory_store(env.clone());
        let identity = Identity::bootstrap(
            dir.path(),
            &store,
            &ServerNames {
                server: 1,
                names: vec![],
            },
        )
        .await
        .unwrap();
        let mut state = State::clone(&store.state());
        let url = key("prod", "URL");
        let other = key("prod", "OTHER");
        let staging = key("staging", "URL");
        let sealed = put(&mut state, &identity, &url, "postgres://x");
        assert!(!sealed.sealed.windows(8).any(|w| w == b"postgres"));
        assert_eq!(
            identity.open(&state, &url, &sealed).unwrap().reveal(),
            "postgres://x"
        );
        put(&mut state, &identity, &staging, "y");
        assert_ne!(
            state.data_keys.get(&url.scope).unwrap().id,
            state.data_keys.get(&staging.scope).unwrap().id
        );
        for wrong_key in [&other, &staging] {
            let error = identity
                .open(&state, wrong_key, &sealed)
                .unwrap_err()
                .to_string();
            assert!(!error.contains("postgres"), "{error}");
        }
        // After a root key rotation, the new key opens the same value.
        let (next, rewrap) = identity.next_root_key(&state).unwrap();
        assert_eq!(rewrap.data_keys.len(), 2);
        for (scope, id, key_sealed) in rewrap.data_keys {
            state.data_keys.insert(
                scope,
                Arc::new(WrappedDataKey {
                    id,
                    key_sealed,
                    root_key: vec![],
                }),
            );
        }
        identity.key_cache.clear();
        assert!(
            identity.open(&state, &url, &sealed).is_err(),
            "the secret must not open before the cluster records the new root key"
        );
        *identity.root.write() = next;
        assert_eq!(
            identity.open(&state, &url, &sealed).unwrap().reveal(),
            "postgres://x"
        );
    }

    #[tokio::test]
    async fn new_data_is_sealed_with_the_new_root_key_before_it_is_adopted() {
        let dir = tempfile::tempdir().unwrap();
        let env = HostEnv::new();
        let store = memory_store(env.clone());
        let identity = Identity::bootstrap(
            dir.path(),
            &store,
            &ServerNames {
                server: 1,
                names: vec![],
            },
        )
        .await
        .unwrap();
        let mut state = State::clone(&store.state());
        let (next, rewrap) = identity.next_root_key(&state).unwrap();
        // The state has the new root key, but this server has not adopted it yet.
        let cluster = state.cluster.as_mut().unwrap();
        cluster.ca_key_sealed = rewrap.ca_key_sealed;
        cluster.authorities.root_key = rewrap.root_key;
        cluster.authorities.revision += 1;
        let id = cluster.id;
        let steps = cluster.authorities.revision;

        let url = key("prod", "URL");
        put(&mut state, &identity, &url, "postgres://x");
        let data_key = state.data_keys.get(&url.scope).unwrap();
        assert!(
            next.unseal(&data_key.key_sealed, VAULT, &context(&url.scope))
                .is_ok(),
            "a new environment key must be sealed with the new root key"
        );
        assert_eq!(data_key.root_key, next.fingerprint());

        let announced = identity.next_ca(&state, Span::secs(3600)).unwrap();
        let Command::RotateCa { key_sealed, .. } = &announced else {
            panic!("{announced:?}")
        };
        assert!(
            next.unseal(key_sealed, CA_KEY, id.0.as_bytes()).is_ok(),
            "a new CA key must be sealed with the new root key"
        );

        let (_, second_rewrap) = identity.next_root_key(&state).unwrap();
        assert_eq!(
            second_rewrap.revision, steps,
            "the next rotation must be based on the replicated state"
        );
    }
}
