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
use crate::auth::copies::{self, Signer, Subject};

/// Token renewal interval. A token still has three quarters of its lifetime left when it is replaced.
pub const RENEWED_EVERY: Span = Span::secs(15 * 60);

/// Timeout for obtaining a signing key. It is short because the node's heartbeats wait too.
const KEY_WITHIN: Duration = Duration::from_secs(1);

/// Signs one node's tokens for the current renewal period.
pub struct Voucher {
    signer: Signer,
    begins: Timestamp,
}

/// Whether any replica on the node uses workload identity tokens.
fn is_wanted(state: &State, node: NodeId) -> bool {
    let has = |spec: &WorkloadSpec| !spec.inside.identity.is_empty();
    desired_allocs(state, node).any(|alloc| state.release(&alloc.key, alloc.release).is_some_and(|release| has(&release.spec)))
}

impl Voucher {
    /// Returns an issuer if the node needs tokens. A leader is required only to create the first key and each month's
    /// new one.
    pub async fn of(shared: &Shared, node: NodeId) -> Option<Self> {
        let (store, tokens) = (&shared.store, &*shared.identity);
        let now = store.env.clock.now();
        let known = {
            let state = store.state();
            if !is_wanted(&state, node) {
                return None;
            }
            copies::present(tokens, &state, now)
        };
        let signer = match known {
            Some(known) => known,
            None => match tokio::time::timeout(KEY_WITHIN, copies::signer(tokens, store)).await {
                Ok(Ok(made)) => made,
                _ => {
                    tracing::warn!(%node, "there is no key to sign with: copies get no tokens to prove themselves with for now");
                    return None;
                }
            },
        };
        Some(Voucher { signer, begins: Timestamp(now.0 - now.0 % RENEWED_EVERY.0) })
    }

    /// Returns a value that changes whenever the tokens change.
    pub fn mark(&self) -> Vec<u8> {
        [self.signer.id.as_bytes(), self.signer.issuer.as_bytes(), &self.begins.0.to_le_bytes()].concat()
    }

    /// Adds a replica's tokens to its entry in the desired set.
    pub fn vouch_for(&self, alloc: &mut DesiredAlloc, node: NodeId) {
        let Ok(mut spec) = alloc.spec() else { return };
        if spec.inside.identity.is_empty() {
            return;
        }
        let key = alloc.key.clone();
        let copy = Subject {
            project: key.project.clone(),
            environment: key.environment.clone(),
            name: key.workload.clone(),
            workload: key,
            allocation: alloc.id,
            release: alloc.release,
            node,
        };
        let token = |audience: &str| SecretValue::new(self.signer.vouch(&copy, audience, self.begins)?).ok();
        let tokens = spec.inside.identity.iter().filter_map(|(name, audience)| Some((name.clone(), token(audience)?)));
        spec.inside.identity_tokens = tokens.collect();
        alloc.spec = Blob::of(&spec);
    }
}
