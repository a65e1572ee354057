//! Applies changes to server membership and to the cluster version.

use optimus_common::TokenId;
use optimus_common::join_token::Role;

use super::*;

/// ID of the first server, which is needed before there is a log to derive one from. After a recovery, the sole
/// server's ID is in `next_server` instead.
const FIRST_SERVER_ID: u64 = 1;

impl Applier<'_> {
    /// Admits a server. A retry with the same key changes nothing and consumes no second token use.
    pub(super) fn admit_server(
        &mut self,
        token: Option<TokenId>,
        server: ServerFacts,
        key_fingerprint: Vec<u8>,
    ) -> ApplyResult {
        if self
            .state
            .servers
            .values()
            .any(|s| s.key_fingerprint == key_fingerprint)
        {
            return self.unchanged();
        }
        let cluster = self.state.cluster_version();
        let checked = match token {
            _ if server.level < cluster => Err(CommandError::ServerTooOld {
                cluster,
                server: server.level,
            }),
            _ if self.state.servers.len() >= SERVERS_MAX => Err(CommandError::TooMany {
                what: "servers".into(),
                limit: SERVERS_MAX as u64,
            }),
            Some(token) => self.use_token(token, Role::Server),
            None if self.state.servers.is_empty() => Ok(()),
            None => Err(CommandError::TokenUnknown),
        };
        if let Err(refusal) = checked {
            let detail = EventDetail::JoinRefused(Box::new(refusal.clone()));
            self.event(
                EventKind::TokenRefused,
                &format!("server/{}", server.name),
                detail,
                None,
            );
            return ApplyResult::Refused(refusal);
        }
        // The ID comes from the log index, so IDs stay unique after a restore from a backup.
        let id = if token.is_none() {
            self.state.next_server.max(FIRST_SERVER_ID)
        } else {
            self.index.max(self.state.next_server)
        };
        self.state.next_server = id + 1;
        let ServerFacts {
            name,
            address,
            api,
            version,
            level,
        } = server;
        let subject = format!("server/{id}");
        let detail = EventDetail::ServerJoined {
            id,
            name: name.clone(),
            address: address.clone(),
        };
        let ca = self.state.cluster.as_ref().map_or(0, |c| c.trusted().0);
        let row = ServerRow {
            id,
            name,
            address,
            api,
            key_fingerprint,
            version,
            level,
            joined_at: self.at,
            leaving: false,
            ca_trusted: ca,
            ca_signer: ca,
            clock_skew_ms: None,
        };
        self.state.servers.insert(id, Arc::new(row));
        self.event(EventKind::ServerJoined, &subject, detail, None);
        self.done()
    }

    pub(super) fn server_up(&mut self, id: u64, server: ServerFacts) -> ApplyResult {
        let Some(row) = self.state.servers.get_mut(&id) else {
            return ApplyResult::Refused(CommandError::NoSuchServer(id));
        };
        let ServerFacts {
            name,
            address,
            api,
            version,
            level,
        } = server;
        let updated = ServerRow {
            name,
            address,
            api,
            version,
            level,
            ..ServerRow::clone(row)
        };
        if **row == updated {
            return self.unchanged();
        }
        *row = Arc::new(updated);
        self.done()
    }

    /// Ends the recovery hold.
    pub(super) fn resume_cluster(&mut self) -> ApplyResult {
        let restores = crate::backups::restores_before_hold(self.state);
        let cluster = self.state.cluster.as_mut();
        if cluster.and_then(|row| row.recovery_hold.take()).is_none() {
            return self.unchanged();
        }
        for (key, number) in restores {
            let start = self.deployment_id_for(&key);
            self.backup_step(key, BackupStep::Cancel { number, start });
        }
        self.event(
            EventKind::ClusterCreated,
            "cluster",
            EventDetail::ClusterResumed,
            None,
        );
        self.done()
    }

    pub(super) fn raise_version(&mut self, to: u32) -> ApplyResult {
        let supported = self
            .state
            .servers
            .values()
            .map(|s| s.level)
            .min()
            .unwrap_or(0);
        let from = self.state.cluster_version();
        match &mut self.state.cluster {
            Some(cluster) if cluster.version < to && to <= supported => cluster.version = to,
            _ => return self.unchanged(),
        }
        self.migrate_state(from);
        self.event(
            EventKind::ClusterUpgraded,
            "cluster",
            EventDetail::ClusterUpgraded(to),
            None,
        );
        self.done()
    }

    pub(super) fn remove_server(&mut self, id: u64) -> ApplyResult {
        if self
            .state
            .servers
            .values()
            .filter(|s| !s.leaving && s.id != id)
            .count()
            == 0
        {
            return ApplyResult::Refused(CommandError::LastServer(id));
        }
        match self.state.servers.get_mut(&id) {
            None => return ApplyResult::Refused(CommandError::NoSuchServer(id)),
            Some(row) if row.leaving => return self.unchanged(),
            Some(row) => Arc::make_mut(row).leaving = true,
        }
        self.event(
            EventKind::ServerLeaving,
            &format!("server/{id}"),
            EventDetail::ServerLeaving(id),
            None,
        );
        self.done()
    }

    pub(super) fn forget_server(&mut self, id: u64) -> ApplyResult {
        if self.state.servers.get(&id).is_none_or(|row| !row.leaving) {
            return self.unchanged();
        }
        self.state.servers.remove(&id);
        self.forget_holder(id);
        self.event(
            EventKind::ServerLeft,
            &format!("server/{id}"),
            EventDetail::ServerLeft(id),
            None,
        );
        self.done()
    }
}
