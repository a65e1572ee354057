//! Encrypts the ingress's private keys, and derives the token with which proxies authenticate to the API.
//!
//! The keys are sealed with the cluster's data key, which a root key rotation reseals like every environment's key.

use optimus_core::state::{SecretScope, State, WrappedDataKey};
use zeroize::Zeroizing;

use super::Identity;
use super::root_key::RootKeyError;

const INGRESS_KEY: &str = "ingress key";

impl Identity {
    /// Seals a private key under `label`. Returns the ciphertext and the sealed data key, which must be stored with it.
    ///
    /// # Errors
    /// Fails if the root key does not unseal the cluster's data key.
    pub fn seal_ingress_key(
        &self,
        state: &State,
        label: &str,
        plain: &[u8],
    ) -> Result<(Vec<u8>, WrappedDataKey), RootKeyError> {
        let (data_key, vault) = self.data_key_for_sealing(state, &SecretScope::cluster())?;
        Ok((
            data_key.seal(plain, INGRESS_KEY, label.as_bytes(), &self.env),
            vault,
        ))
    }

    /// Unseals the output of [`Self::seal_ingress_key`].
    ///
    /// # Errors
    /// Fails if the key was sealed under another label or in another cluster, or has been modified.
    pub fn open_ingress_key(
        &self,
        state: &State,
        label: &str,
        sealed: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, RootKeyError> {
        let scope = SecretScope::cluster();
        let data_key = state
            .data_keys
            .get(&scope)
            .ok_or(RootKeyError::Wrong { what: INGRESS_KEY })?;
        self.environment_key(state, &scope, data_key)?
            .unseal(sealed, INGRESS_KEY, label.as_bytes())
    }

    /// Returns the token that proxies send with requests to the API. It is derived from the root key, so it is the same
    /// on all servers, and a root key rotation changes it.
    pub fn proxy_token(&self) -> String {
        blake3::Hash::from(self.root().derive("proxy token"))
            .to_hex()
            .to_string()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use optimus_host::env::HostEnv;

    use super::*;
    use crate::identity::ServerNames;
    use crate::memory_store::memory_store;

    #[tokio::test]
    async fn ingress_key_is_bound_to_its_label_and_survives_root_key_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let store = memory_store(HostEnv::new());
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
        let (sealed, data_key) = identity
            .seal_ingress_key(&state, "shop", b"private key")
            .unwrap();
        assert!(!sealed.windows(7).any(|bytes| bytes == b"private"));
        state
            .data_keys
            .insert(SecretScope::cluster(), Arc::new(data_key));

        let (next, rewrap) = identity.next_root_key(&state).unwrap();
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
        *identity.root.write() = next;
        assert_eq!(
            identity
                .open_ingress_key(&state, "shop", &sealed)
                .unwrap()
                .as_slice(),
            b"private key"
        );
        assert!(identity.open_ingress_key(&state, "blog", &sealed).is_err());
    }
}
