//! The key operations that the API needs for the ingress.

use optimus_control_plane::identity::Identity;
use optimus_core::state::{State, WrappedDataKey};

/// Seals certificate keys and authenticates proxies.
pub trait IngressKeys: Send + Sync + 'static {
    /// Seals the private key of the certificate called `name`. Returns the ciphertext and the sealed data key.
    ///
    /// # Errors
    /// Returns the reason, which never contains any part of the key.
    fn seal_key(
        &self,
        state: &State,
        name: &str,
        key: &[u8],
    ) -> Result<(Vec<u8>, WrappedDataKey), String>;
    /// Returns the token that proxies send with the requests that they forward to the API.
    fn proxy_token(&self) -> String;
}

impl IngressKeys for Identity {
    fn seal_key(
        &self,
        state: &State,
        name: &str,
        key: &[u8],
    ) -> Result<(Vec<u8>, WrappedDataKey), String> {
        self.seal_ingress_key(state, name, key)
            .map_err(|error| error.to_string())
    }

    fn proxy_token(&self) -> String {
        Identity::proxy_token(self)
    }
}
