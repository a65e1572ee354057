//! The key that signs access tokens. It is stored in the replicated state, sealed with the root key, and rotated
//! monthly.

use optimus_common::env::Env;
use optimus_common::{ClusterId, Timestamp};
use optimus_control_plane::identity::jwt::Signer;
use optimus_control_plane::identity::{KEY_CREATION_ATTEMPTS, KEY_ROTATION_INTERVAL, TokenBox};
use optimus_control_plane::store::Store;
use optimus_core::state::access::SigningKey;
use optimus_core::state::{AccessChange, Command, State};
use zeroize::Zeroizing;

use super::login::{LoginError, check_applied};

/// Returns the current signer. Creates a key if there is no current one that this server can unseal.
pub async fn ensure_signer(
    tokens: &dyn TokenBox,
    store: &Store,
) -> Result<(Signer, ClusterId), LoginError> {
    for _ in 0..KEY_CREATION_ATTEMPTS {
        let state = store.read().await?;
        let cluster = state.cluster.as_ref().ok_or(LoginError::NoSigner)?.id;
        if let Some(signer) = current_signer(tokens, &state, store.env.clock.now()) {
            return Ok((signer, cluster));
        }
        let key = new_key(tokens, &store.env).ok_or(LoginError::NoSigner)?;
        let after = state
            .access
            .signing_keys
            .last()
            .map(|newest| newest.id.clone());
        check_applied(
            store
                .propose(Command::Access(AccessChange::AddSigningKey {
                    key,
                    after,
                    for_workload_identity: false,
                }))
                .await?,
        )?;
    }
    Err(LoginError::NoSigner)
}

/// Signs this server's current audit log head.
///
/// # Errors
/// Fails if no signing key is available.
pub async fn audit_head(tokens: &dyn TokenBox, store: &Store) -> Result<(u64, String), LoginError> {
    let (signer, cluster) = ensure_signer(tokens, store).await?;
    let state = store.state();
    let hash = state
        .audit
        .head
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    Ok((
        state.audit.newest,
        signer.sign_head(cluster, state.audit.newest, hash, store.env.clock.now()),
    ))
}

/// Returns a signer for the newest key, if this server can unseal it and it is not due for rotation.
pub fn current_signer(tokens: &dyn TokenBox, state: &State, now: Timestamp) -> Option<Signer> {
    let newest = state
        .access
        .signing_keys
        .last()
        .filter(|key| now.since(key.created_at) < KEY_ROTATION_INTERVAL)?;
    Signer::new(&tokens.open_seed(newest)?)
}

pub fn new_key(tokens: &dyn TokenBox, env: &Env) -> Option<SigningKey> {
    let mut seed = Zeroizing::new([0u8; 32]);
    env.entropy.fill(seed.as_mut_slice());
    let signer = Signer::new(&*seed)?;
    let seed_sealed = tokens.seal_seed(&signer.id, &*seed);
    Some(SigningKey {
        id: signer.id.clone(),
        public: signer.public().to_vec(),
        seed_sealed,
        created_at: env.clock.now(),
    })
}
