//! Keeps the identity in sync with the replicated state: the trusted CAs, the signing CA and the list of servers.
//!
//! ```text
//! state changed -> record on disk -> roots of every listener and dialer -> own certificate -> MemberCa (acknowledgement)
//! ```
//! This order ensures that a CA that the server has acknowledged is still trusted after a crash.
//!
//! Trust never moves backwards. A server that is lagging or replaying its log does not reduce what it or an agent trusts. The
//! number of an abandoned CA is never reused, because a report about it may still be in flight.
//!
//! An agent whose certificate is no longer trusted is authenticated by the public key on record for its node, and may only
//! renew its certificate. That key is stronger evidence than the signature of a retired and possibly stolen CA. A removed node
//! has no key on record.
//!
//! - Rotation phases are timed by the leaders' monotonic clocks, and the elapsed time is replicated. With wall clocks, a leader
//!   whose clock is ahead would abandon a rotation immediately.
//! - A server whose certificate is expired or not yet valid is accepted by its key on record.
//! - An agent accepts a server certificate that is not yet valid. The server decides whether an agent's certificate has
//!   expired.

use std::time::Duration;

use optimus_common::Span;
use optimus_core::state::Rewrap;

use super::*;

/// Pause before retrying a failed step.
const RETRY: Duration = Duration::from_millis(500);
/// Timeout for a proposal, which is retried if necessary.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

impl Identity {
    /// Follows the replicated state and renews this server's certificate, until `shutdown`.
    pub async fn run(&self, store: Store, shutdown: CancellationToken) {
        let clock = self.env.clock.clone();
        let mut applied = store.applied();
        let mut last_synced: Option<Arc<State>> = None;
        let mut next_check = clock.monotonic() + RENEWAL_CHECK;
        loop {
            applied.mark_unchanged();
            let state = store.state();
            let mut wait = next_check.saturating_sub(clock.monotonic());
            // Compare by pointer first, because most state changes are unrelated.
            if last_synced
                .as_ref()
                .is_none_or(|s| !s.servers.ptr_eq(&state.servers) || s.cluster != state.cluster)
            {
                let synced = tokio::select! {
                    () = shutdown.cancelled() => return,
                    synced = self.sync_with_state(&store, &state) => synced,
                };
                match synced {
                    true => last_synced = Some(state),
                    false => wait = RETRY,
                }
            }
            if clock.monotonic() >= next_check {
                next_check = clock.monotonic() + RENEWAL_CHECK;
                if let Err(error) = self.renew_if_due() {
                    tracing::error!(error = %ErrorChain(&error), "failed to renew the server certificate; trying again");
                }
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                changed = applied.changed() => if changed.is_err() { return },
                () = clock.sleep(wait) => {}
            }
        }
    }

    /// Handles a state change. Returns false if it must be retried.
    async fn sync_with_state(&self, store: &Store, state: &State) -> bool {
        if let Err(error) = self.members.update(state) {
            tracing::error!(error = %ErrorChain(&error), "failed to store the list of servers; trying again");
            return false;
        }
        let Some(cluster) = state.cluster.as_ref().filter(|_| !state.servers.is_empty()) else {
            return true;
        };
        if let Err(error) = self.adopt(cluster) {
            tracing::error!(error = %ErrorChain(&error), "failed to load the cluster's CAs; retrying");
            return false;
        }
        self.report_ca_numbers(store, state).await
    }

    /// Adopts the trusted and signing CAs of `cluster`, unless this server's are at least as new. Returns whether
    /// anything changed.
    pub fn adopt(&self, cluster: &Cluster) -> Result<bool, IdentityError> {
        let current = self.authority();
        if cluster.ca_progress() <= current.cluster.ca_progress() {
            return Ok(false); // unchanged, or the log is still being replayed
        }
        let root = self.adopt_root_key(cluster)?;
        let fresh = CaState::open(cluster, &root)?;
        // Update the trust store first: peers that see a certificate from the new CA may immediately present theirs.
        self.roots.replace(&cluster.roots())?;
        let own = issue_own_certificate(&fresh, &self.key, self.server, &self.names, &self.env)?;
        self.certificate.replace(own);
        tracing::info!(
            signing = cluster.authorities.signing,
            trusted = cluster.roots().len(),
            "the cluster's CAs have changed"
        );
        *self.authority.write() = Arc::new(fresh);
        Ok(true)
    }

    /// Returns the root key that unseals `cluster`: the current key, or a staged one that this server is about to
    /// adopt.
    pub(super) fn root_for(&self, cluster: &Cluster) -> Result<RootKey, RootKeyError> {
        let fits = |key: &RootKey| check_root_key(cluster, key).is_ok();
        let current = self.root();
        if fits(&current) {
            return Ok(current);
        }
        let next = RootKey::find(&self.data_dir, fits)?.unwrap_or(current);
        check_root_key(cluster, &next)?;
        Ok(next)
    }

    /// Like [`Self::root_for`], but also makes a staged key the current one. The record is resealed first, and then the
    /// data directory's key is replaced.
    fn adopt_root_key(&self, cluster: &Cluster) -> Result<RootKey, IdentityError> {
        let next = self.root_for(cluster)?;
        if next.bytes() == self.root().bytes() {
            return Ok(next);
        }
        self.members.reseal(&self.key, &next, &self.env)?;
        next.replace(&self.data_dir)?;
        *self.root.write() = next.clone();
        tracing::info!(
            "root key rotated; the previous key is kept as {}",
            super::root_key::RETIRED
        );
        Ok(next)
    }

    /// Stages a root key that may be activated, and returns its fingerprint. Durable on return.
    pub fn stage_root_key(&self, text: &[u8]) -> Result<Vec<u8>, IdentityError> {
        let malformed = || RootKeyError::Malformed {
            path: self.data_dir.clone(),
        };
        let key = RootKey::from_text(text).ok_or_else(malformed)?;
        key.store_next(&self.data_dir)?;
        Ok(key.fingerprint())
    }

    /// Generates and stages a new root key. Returns it with the command that activates it once all `holders` have
    /// staged it.
    pub fn next_root_key(&self, state: &State) -> Result<(RootKey, Rewrap), IdentityError> {
        let next = RootKey::generate(&self.env);
        next.store_next(&self.data_dir)?;
        let current = self.authority();
        let active_cluster = state.cluster.as_ref().unwrap_or(&current.cluster);
        let secret = self.root_for(active_cluster)?.unseal(
            &active_cluster.ca_key_sealed,
            CA_KEY,
            active_cluster.id.0.as_bytes(),
        )?;
        let ca_key_sealed = next.seal(&secret, CA_KEY, active_cluster.id.0.as_bytes(), &self.env);
        let mut data_keys = Vec::new();
        for (scope, data_key) in &state.data_keys {
            let key = self.environment_key(state, scope, data_key)?;
            data_keys.push((
                scope.clone(),
                data_key.id.clone(),
                secret_keys::wrap(&next, scope, &key, &self.env),
            ));
        }
        let revision = active_cluster.authorities.revision;
        let root_key = next.fingerprint();
        let holders = vec![self.server];
        let rewrap = Rewrap {
            revision,
            root_key,
            ca_key_sealed,
            holders,
            data_keys,
        };
        Ok((next, rewrap))
    }

    /// Returns the numbers of the newest CA that this server trusts and of the CA that signed its certificate.
    pub fn ca_numbers(&self) -> (u32, u32) {
        let current = self.authority();
        (
            current.cluster.trusted().1,
            current.cluster.authorities.signing,
        )
    }

    /// Records this server's CA numbers in the state if they differ. Returns false if it must be retried.
    async fn report_ca_numbers(&self, store: &Store, state: &State) -> bool {
        let (trusted, signer) = self.ca_numbers();
        let Some(row) = state.servers.get(&self.server) else {
            return true;
        };
        let command = Command::MemberCa {
            member: ClusterMember::Server(self.server),
            trusted,
            signer,
        };
        if (row.ca_trusted, row.ca_signer) == (trusted, signer) || state.awaits_upgrade() {
            return true;
        }
        let proposed = tokio::select! {
            proposed = store.propose(command) => proposed,
            () = self.env.clock.sleep(PROPOSE_TIMEOUT) => return false,
        };
        match proposed {
            Ok(ApplyResult::Refused(refusal)) => {
                tracing::warn!(%refusal, "the report of this server's trusted CAs was rejected");
                false
            }
            Ok(_) => true,
            Err(error) => {
                tracing::debug!(%error, "failed to report this server's trusted CAs");
                false
            }
        }
    }

    /// Builds the command that announces a new CA. Its private key leaves this function only in sealed form. It is
    /// sealed with the root key of `state`, which this server may not have adopted yet.
    pub fn next_ca(&self, state: &State, overlap: Span) -> Result<Command, IdentityError> {
        let current = self.authority();
        let cluster = state.cluster.as_ref().unwrap_or(&current.cluster);
        let root = self.root_for(cluster)?;
        let number = cluster.authorities.newest.saturating_add(1);
        let ca::SuccessorCa {
            certificate,
            cross,
            private_key: secret,
        } = CaState::open(cluster, &root)?
            .ca
            .successor(number, &self.env)?;
        let key_sealed = root.seal(&secret, CA_KEY, self.cluster.0.as_bytes(), &self.env);
        Ok(Command::RotateCa {
            number,
            certificate,
            key_sealed,
            cross,
            overlap,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use optimus_core::state::ServerRow;
    use optimus_host::env::HostEnv;

    use super::*;
    use crate::memory_store::memory_store;

    fn open(dir: &Path, env: &Env) -> Arc<Identity> {
        let record = IdentityRecord::load(dir).unwrap().unwrap();
        Identity::open(
            dir,
            record,
            &ServerNames {
                server: 1,
                names: vec![],
            },
            env,
        )
        .unwrap()
    }

    #[tokio::test]
    async fn interrupted_root_key_rotation_completes_on_restart() {
        let dir = tempfile::tempdir().unwrap();
        let env = HostEnv::new();
        let store = memory_store(env.clone());
        let before = Identity::bootstrap(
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
        let (next, rewrap) = before.next_root_key(&State::default()).unwrap();
        let cluster = state.cluster.as_mut().unwrap();
        cluster.ca_key_sealed = rewrap.ca_key_sealed;
        cluster.authorities.revision += 1;
        let cluster = cluster.clone();
        assert!(
            before.root_key_text(&cluster).is_none(),
            "the old root key must not be given to joining servers"
        );

        // Simulate a power failure right after the record is updated.
        let row = ServerRow {
            id: 1,
            name: "s".into(),
            address: "h:1".into(),
            api: "h:2".into(),
            key_fingerprint: vec![],
            version: "1".into(),
            level: 3,
            joined_at: Default::default(),
            leaving: false,
            ca_trusted: 0,
            ca_signer: 0,
            clock_skew_ms: None,
        };
        state.servers.insert(1, Arc::new(row));
        assert!(before.members.update(&state).unwrap());
        let after = open(dir.path(), &env);
        assert_eq!(after.root_key_text(&cluster).unwrap(), next.to_text());
        assert_eq!(
            after.key_fingerprint(),
            before.key_fingerprint(),
            "the server key must survive the rotation"
        );
        assert_eq!(
            RootKey::open(dir.path()).unwrap().unwrap().to_text(),
            next.to_text()
        );

        // Rotate again to completion, then apply an older state and restart.
        let (third, rewrap) = after.next_root_key(&State::default()).unwrap();
        let mut newer = cluster.clone();
        newer.ca_key_sealed = rewrap.ca_key_sealed;
        newer.authorities.revision += 1;
        state.cluster = Some(newer.clone());
        after.members.update(&state).unwrap();
        assert!(after.adopt(&newer).unwrap());
        assert!(
            !after.adopt(&cluster).unwrap(),
            "an older state must not undo the rotation"
        );
        assert_eq!(after.root_key_text(&newer).unwrap(), third.to_text());
        assert_eq!(
            open(dir.path(), &env).key_fingerprint(),
            before.key_fingerprint()
        );
    }

    #[tokio::test]
    async fn staged_root_key_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let env = HostEnv::new();
        let store = memory_store(env.clone());
        let before = Identity::bootstrap(
            dir.path(),
            &store,
            &ServerNames {
                server: 1,
                names: vec![],
            },
        )
        .await
        .unwrap();
        let (next, rewrap) = before.next_root_key(&State::default()).unwrap();
        let started = open(dir.path(), &env);
        let mut cluster = store.state().cluster.clone().unwrap();
        cluster.ca_key_sealed = rewrap.ca_key_sealed;
        cluster.authorities.revision += 1;
        assert!(started.adopt(&cluster).unwrap());
        assert_eq!(started.root_key_text(&cluster).unwrap(), next.to_text());
    }
}
