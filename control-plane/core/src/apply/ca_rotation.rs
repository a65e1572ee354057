//! Applies CA rotation steps, root key replacement, and members' reports of trust and clock skew.
//!
//! Some stored names need a translation: `authorities.steps` counts every change to the CA state, so that a proposal based
//! on an older state is refused; `vaults` are the encrypted data keys of the environments; `holders` are the servers that
//! already have the new root key.

use std::collections::BTreeMap;

use super::*;
use crate::ca_rotation;
use crate::ca_rotation::RotationDecision;
use crate::state::ca_rotation::{
    ANNOUNCE_TIMEOUT, CaRotationState, ClusterMember, Rewrap, Rotation, RotationPhase,
};
use crate::state::{SecretScope, WrappedDataKey};

impl Applier<'_> {
    pub(super) fn rotate_ca(
        &mut self,
        number: u32,
        certificate: Vec<u8>,
        key_sealed: Vec<u8>,
        cross: Vec<u8>,
        overlap: Span,
    ) -> ApplyResult {
        let at = self.at;
        let Some(cluster) = &mut self.state.cluster else {
            return ApplyResult::Refused(CommandError::NoCluster);
        };
        let CaRotationState {
            signing,
            newest,
            revision,
            rotation,
            ..
        } = &mut cluster.authorities;
        match rotation {
            Some(active) if active.number == number && active.certificate == certificate => {
                return self.unchanged();
            } // Duplicate proposal.
            Some(_) => return ApplyResult::Refused(CommandError::RotationInProgress),
            // The proposal comes from a stale view, so its cross certificate may be from a CA that no longer signs.
            None if number != newest.saturating_add(1) => {
                return ApplyResult::Refused(CommandError::RotationInProgress);
            }
            None => {}
        }
        let (shortest, longest) = OVERLAP_BOUNDS;
        let from = *signing;
        let phase = RotationPhase::Announce;
        *newest = number;
        *revision += 1;
        let fresh = Rotation {
            number,
            from,
            phase,
            certificate,
            key_sealed,
            cross,
            overlap: overlap.clamp(shortest, longest),
            started_at: at,
            phase_at: at,
            waited: Span(0),
            force: false,
        };
        *rotation = Some(fresh);
        self.event(
            EventKind::CaRotation,
            "cluster",
            EventDetail::CaAnnounced {
                number,
                signing: from,
            },
            None,
        );
        self.done()
    }

    /// Replaces the root key, storing the CA key and the data keys encrypted with the new one.
    pub(super) fn rewrap(
        &mut self,
        Rewrap {
            revision,
            root_key,
            ca_key_sealed,
            holders,
            data_keys,
        }: Rewrap,
    ) -> ApplyResult {
        let Some(cluster) = &mut self.state.cluster else {
            return ApplyResult::Refused(CommandError::NoCluster);
        };
        if cluster.authorities.root_key == root_key {
            return self.unchanged(); // Duplicate proposal.
        }
        // During a rotation, the new CA's key is also encrypted with the old root key.
        if cluster.authorities.rotation.is_some() || cluster.authorities.revision != revision {
            return ApplyResult::Refused(CommandError::RotationInProgress);
        }
        if let Some(missing_server) = self.state.servers.keys().find(|id| !holders.contains(id)) {
            return ApplyResult::Refused(CommandError::RootKeyNotHeld(*missing_server));
        }
        // An environment got its first secret in the meantime. Its data key would be lost with the old root key.
        let rewrapped: BTreeMap<&SecretScope, &Vec<u8>> =
            data_keys.iter().map(|(key, id, _)| (key, id)).collect();
        if let Some((key, _)) = self
            .state
            .data_keys
            .iter()
            .find(|(key, data_key)| rewrapped.get(key) != Some(&&data_key.id))
        {
            return ApplyResult::Refused(CommandError::DataKeyChanged(key.clone()));
        }
        for (key, id, key_sealed) in data_keys {
            self.state.data_keys.insert(
                key,
                Arc::new(WrappedDataKey {
                    id,
                    key_sealed,
                    root_key: vec![],
                }),
            );
        }
        // The keys that sign access tokens (`signing`) and workload identity tokens (`vouching`) are also encrypted with the
        // old root key. New ones are created when they are next needed.
        let access = Arc::make_mut(&mut self.state.access);
        access.signing_keys.clear();
        access.identity_keys.clear();
        cluster.ca_key_sealed = ca_key_sealed;
        cluster.authorities.root_key = root_key;
        cluster.authorities.revision += 1;
        // A CA prepared earlier has its key encrypted with the old root key and would be unusable, so its number is
        // skipped. Older servers skip none and would number the next CA differently.
        if cluster.version >= Feature::RootKeyChecks.level() {
            cluster.authorities.newest = cluster.authorities.newest.saturating_add(1);
        }
        self.event(
            EventKind::CaRotation,
            "cluster",
            EventDetail::RootKeyReplaced,
            None,
        );
        self.done()
    }

    /// Aborts the rotation to CA `number`. This is possible only while the old CA still signs.
    pub(super) fn abort_rotation(&mut self, number: u32) -> ApplyResult {
        let Some(authorities) = self.state.cluster.as_mut().map(|c| &mut c.authorities) else {
            return ApplyResult::Refused(CommandError::NoCluster);
        };
        match &authorities.rotation {
            // This also covers a duplicate proposal.
            None if number <= authorities.newest && number != authorities.signing => {
                return self.unchanged();
            }
            None => return ApplyResult::Refused(CommandError::NoRotation),
            Some(rotation) if rotation.number != number => {
                return ApplyResult::Refused(CommandError::NoRotation);
            }
            Some(rotation) if rotation.phase != RotationPhase::Announce => {
                return ApplyResult::Refused(CommandError::RotationPastAbort);
            }
            Some(_) => {}
        }
        self.drop_announced(number, "by a user");
        self.done()
    }

    fn drop_announced(&mut self, number: u32, reason: &str) {
        let Some(authorities) = self.state.cluster.as_mut().map(|c| &mut c.authorities) else {
            return;
        };
        authorities.rotation = None;
        authorities.revision += 1;
        let message = format!(
            "the rotation to CA {number} was aborted {reason}; CA {} is still signing",
            authorities.signing
        );
        self.event(EventKind::CaRotation, "cluster", &message, None);
    }

    pub(super) fn force_rotation(&mut self) -> ApplyResult {
        let rotation = self
            .state
            .cluster
            .as_mut()
            .and_then(|c| c.authorities.rotation.as_mut());
        match rotation {
            None => return ApplyResult::Refused(CommandError::NoRotation),
            Some(rotation) if rotation.force => return self.unchanged(),
            Some(rotation) => rotation.force = true,
        }
        self.event(
            EventKind::CaRotation,
            "cluster",
            EventDetail::CaForced,
            None,
        );
        self.done()
    }

    /// Records how long the phase has lasted, as measured by the leader. The value never decreases.
    pub(super) fn rotation_waited(
        &mut self,
        number: u32,
        phase: RotationPhase,
        waited: Span,
    ) -> ApplyResult {
        let rotation = self
            .state
            .cluster
            .as_mut()
            .and_then(|c| c.authorities.rotation.as_mut());
        match rotation.filter(|r| r.number == number && r.phase == phase && r.waited < waited) {
            None => return self.unchanged(),
            Some(rotation) => rotation.waited = waited,
        }
        self.done()
    }

    /// Ends phase `from` of the rotation to CA `number`, if the phase is complete.
    pub(super) fn step_rotation(&mut self, number: u32, from: RotationPhase) -> ApplyResult {
        let at = self.at;
        let is_current = |r: &Rotation| r.number == number && r.phase == from;
        if !self
            .state
            .cluster
            .as_ref()
            .and_then(|c| c.authorities.rotation.as_ref())
            .is_some_and(is_current)
        {
            return self.unchanged();
        }
        let lagging = match ca_rotation::evaluate_rotation(self.state) {
            RotationDecision::Advance(lagging) => lagging,
            RotationDecision::Abort(lagging) => {
                let reason = format!(
                    "after {}: {}",
                    ANNOUNCE_TIMEOUT,
                    ca_rotation::explain_abort(self.state, &lagging)
                );
                self.drop_announced(number, &reason);
                return self.done();
            }
            RotationDecision::Idle | RotationDecision::Wait(_) => return self.unchanged(),
        };
        let lagging_nodes = ca_rotation::node_names(self.state, &lagging.nodes);
        let Some(cluster) = &mut self.state.cluster else {
            return self.unchanged();
        };
        let CaRotationState {
            signing,
            revision,
            cross,
            rotation: active,
            ..
        } = &mut cluster.authorities;
        let Some(rotation) = active else {
            return self.unchanged();
        };
        let old_ca = rotation.from;
        *revision += 1;
        let mut message = match from {
            RotationPhase::Announce => {
                std::mem::swap(&mut cluster.ca_certificate, &mut rotation.certificate);
                // The old CA stops signing, so its key is discarded.
                cluster.ca_key_sealed = std::mem::take(&mut rotation.key_sealed);
                *cross = std::mem::take(&mut rotation.cross);
                *signing = number;
                rotation.phase = RotationPhase::Sign;
                rotation.phase_at = at;
                rotation.waited = Span(0);
                rotation.force = false;
                format!("CA {number} is now signing; CA {old_ca} is still trusted")
            }
            RotationPhase::Sign => {
                *active = None;
                format!("CA {old_ca} is no longer trusted")
            }
        };
        if !lagging_nodes.is_empty() {
            let wording = match from {
                RotationPhase::Announce => (
                    "does not trust the new one yet",
                    "do not trust the new one yet",
                ),
                RotationPhase::Sign => (
                    "was skipped and must renew its certificate when it reconnects",
                    "were skipped and must renew their certificates when they reconnect",
                ),
            };
            message = format!(
                "{message}; {}",
                ca_rotation::describe_members("node", wording, lagging_nodes)
            );
        }
        self.event(EventKind::CaRotation, "cluster", &message, None);
        self.done()
    }

    /// Records the newest CA that a member trusts, and the CA that signed its certificate.
    pub(super) fn record_member_ca(
        &mut self,
        member: ClusterMember,
        trusted: u32,
        signer: u32,
    ) -> ApplyResult {
        let newest = self.state.cluster.as_ref().map_or(0, |c| c.trusted().1);
        // A member cannot trust a CA that does not exist.
        let trusted = trusted.min(newest);
        let signer = signer.min(newest);
        match member {
            ClusterMember::Server(id) => match self.state.servers.get_mut(&id) {
                None => return ApplyResult::Refused(CommandError::NoSuchServer(id)),
                Some(row) if (row.ca_trusted, row.ca_signer) == (trusted, signer) => {
                    return self.unchanged();
                }
                Some(row) => {
                    let row = Arc::make_mut(row);
                    row.ca_trusted = trusted;
                    row.ca_signer = signer;
                }
            },
            ClusterMember::Node(id) => match self.state.nodes.get_mut(&id) {
                None => return ApplyResult::Refused(CommandError::NoSuchNode(id)),
                Some(row) if (row.ca_trusted, row.ca_signer) == (trusted, signer) => {
                    return self.unchanged();
                }
                Some(row) => {
                    let row = Arc::make_mut(row);
                    row.ca_trusted = trusted;
                    row.ca_signer = signer;
                }
            },
        }
        self.done()
    }

    pub(super) fn record_clock_skew(
        &mut self,
        member: ClusterMember,
        skew_ms: Option<i64>,
    ) -> ApplyResult {
        let (subject, recorded) = match member {
            ClusterMember::Server(id) => match self.state.servers.get_mut(&id) {
                None => return ApplyResult::Refused(CommandError::NoSuchServer(id)),
                Some(row) => (
                    format!("server/{id}"),
                    &mut Arc::make_mut(row).clock_skew_ms,
                ),
            },
            ClusterMember::Node(id) => match self.state.nodes.get_mut(&id) {
                None => return ApplyResult::Refused(CommandError::NoSuchNode(id)),
                Some(row) => (
                    format!("node/{}", row.facts.name),
                    &mut Arc::make_mut(row).clock_skew_ms,
                ),
            },
        };
        if *recorded == skew_ms {
            return self.unchanged();
        }
        *recorded = skew_ms;
        self.event(
            EventKind::ClockSkew,
            &subject,
            EventDetail::ClockSkew(skew_ms),
            None,
        );
        self.done()
    }
}
