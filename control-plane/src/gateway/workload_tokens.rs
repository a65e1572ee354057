//! Issues workload identity tokens, with which replicas authenticate to other systems.
//!
//! A token depends only on the replica, the signing key and the current quarter of an hour, so every server issues an
//! equivalent one. Tokens travel with the desired set, which is resent when one of these inputs changes. Nothing has to
//! be requested or stored, so nothing can be lost.

use std::time::Duration;

use optimus_common::protocol::{Blob, DesiredAlloc};
use optimus_common::secret::SecretValue;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{NodeId, Span, Timestamp};
use optimus_core::reconciler::desired_allocs;
use optimus_core::state::State;

use super::Shared;
use crate::identity::workload_identity::{self, WorkloadIdentityClaims, WorkloadTokenSigner};

/// Token renewal interval. A token still has three quarters of its lifetime left when it is replaced.
pub const RENEWAL_INTERVAL: Span = Span::secs(15 * 60);

/// Timeout for obtaining a signing key. It is short because the node's heartbeats wait too.
const KEY_TIMEOUT: Duration = Duration::from_secs(1);

/// Signs one node's tokens for the current renewal period.
pub struct TokenIssuer {
    signer: WorkloadTokenSigner,
    period_start: Timestamp,
}

/// Whether any replica on the node uses workload identity tokens.
fn needs_tokens(state: &State, node: NodeId) -> bool {
    let uses_tokens = |spec: &WorkloadSpec| !spec.runtime.identity.is_empty();
    desired_allocs(state, node).any(|alloc| {
        state
            .release(&alloc.key, alloc.release)
            .is_some_and(|release| uses_tokens(&release.spec))
    })
}

impl TokenIssuer {
    /// Returns an issuer if the node needs tokens. A leader is required only to create the first key and each month's
    /// new one.
    pub async fn for_node(shared: &Shared, node: NodeId) -> Option<Self> {
        let store = &shared.store;
        let tokens = &*shared.identity;
        let now = store.env.clock.now();
        let current = {
            let state = store.state();
            if !needs_tokens(&state, node) {
                return None;
            }
            workload_identity::current_signer(tokens, &state, now)
        };
        let signer = match current {
            Some(current) => current,
            None => match tokio::time::timeout(
                KEY_TIMEOUT,
                workload_identity::ensure_signer(tokens, store),
            )
            .await
            {
                Ok(Ok(created)) => created,
                _ => {
                    tracing::warn!(%node, "no signing key is available; replicas will not get workload identity tokens for now");
                    return None;
                }
            },
        };
        Some(TokenIssuer {
            signer,
            period_start: Timestamp(now.0 - now.0 % RENEWAL_INTERVAL.0),
        })
    }

    /// Returns a value that changes whenever the tokens change.
    pub fn mark(&self) -> Vec<u8> {
        [
            self.signer.id.as_bytes(),
            self.signer.issuer.as_bytes(),
            &self.period_start.0.to_le_bytes(),
        ]
        .concat()
    }

    /// Adds a replica's tokens to its entry in the desired set.
    pub fn add_tokens(&self, alloc: &mut DesiredAlloc, node: NodeId) {
        let Ok(mut spec) = alloc.spec() else { return };
        if spec.runtime.identity.is_empty() {
            return;
        }
        let key = alloc.key.clone();
        let subject = WorkloadIdentityClaims {
            project: key.project.clone(),
            environment: key.environment.clone(),
            name: key.workload.clone(),
            workload: key,
            allocation: alloc.id,
            release: alloc.release,
            node,
        };
        let token = |audience: &str| {
            SecretValue::new(self.signer.issue(&subject, audience, self.period_start)?).ok()
        };
        let tokens = spec
            .runtime
            .identity
            .iter()
            .filter_map(|(name, audience)| Some((name.clone(), token(audience)?)));
        spec.runtime.identity_tokens = tokens.collect();
        alloc.spec = Blob::encode(&spec);
    }
}
