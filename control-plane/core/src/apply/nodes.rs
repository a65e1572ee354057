//! Applies changes to nodes and join tokens.

use optimus_common::TokenId;
use optimus_common::join_token::Role;

use optimus_common::protocol::NodeCondition;

use super::*;

impl Applier<'_> {
    pub(super) fn create_token(
        &mut self,
        id: TokenId,
        secret_hash: Vec<u8>,
        expires_at: Timestamp,
        uses: u32,
        role: Role,
    ) -> ApplyResult {
        let at = self.at;
        retain(&mut self.state.tokens, |_, t| {
            t.expires_at > at && t.uses_left > 0
        });
        if self.state.tokens.contains_key(&id) {
            return self.unchanged(); // Duplicate proposal. Some of the token's uses may have been consumed since.
        }
        if self.state.tokens.len() >= TOKENS_MAX {
            return too_many("join tokens", TOKENS_MAX as u64);
        }
        self.state.tokens.insert(
            id,
            Arc::new(JoinToken {
                id,
                secret_hash,
                created_at: at,
                expires_at,
                uses_left: uses,
                role,
            }),
        );
        let detail = EventDetail::TokenCreated {
            uses,
            role,
            until: expires_at,
        };
        self.event(
            EventKind::TokenCreated,
            &format!("token/{id}"),
            detail,
            None,
        );
        self.done()
    }

    /// Consumes one use of a token, or returns why it is not valid.
    pub(super) fn use_token(&mut self, token: TokenId, wanted: Role) -> Result<(), CommandError> {
        let at = self.at;
        let row = self
            .state
            .tokens
            .get_mut(&token)
            .ok_or(CommandError::TokenUnknown)?;
        match row {
            t if t.role != wanted => Err(CommandError::TokenRole { is: t.role, wanted }),
            t if t.expires_at <= at => Err(CommandError::TokenExpired),
            t if t.uses_left == 0 => Err(CommandError::TokenUsedUp),
            t => {
                Arc::make_mut(t).uses_left -= 1;
                Ok(())
            }
        }
    }

    pub(super) fn admit_node(
        &mut self,
        token: TokenId,
        node: NodeId,
        name: String,
        key: Vec<u8>,
        expires: Timestamp,
    ) -> ApplyResult {
        if self
            .state
            .nodes
            .get(&node)
            .is_some_and(|existing| existing.key_fingerprint == key)
        {
            return self.unchanged(); // A duplicate proposal must not consume a second use.
        }
        let full = self.state.nodes.len() >= NODES_MAX;
        let within_limit = if full {
            Err(CommandError::TooMany {
                what: "nodes".into(),
                limit: NODES_MAX as u64,
            })
        } else {
            Ok(())
        };
        if let Err(refusal) = within_limit.and_then(|()| self.use_token(token, Role::Agent)) {
            let detail = EventDetail::JoinRefused(Box::new(refusal.clone()));
            self.event(
                EventKind::TokenRefused,
                &format!("node/{name}"),
                detail,
                None,
            );
            return ApplyResult::Refused(refusal);
        }
        let facts = NodeFingerprint {
            name: name.clone(),
            ..NodeFingerprint::default()
        };
        // The join response contained at least this CA. The agent reports the actual one later.
        let ca = self.state.cluster.as_ref().map_or(0, |c| c.trusted().0);
        let row = Node {
            id: node,
            facts,
            joined_at: self.at,
            up: false,
            changed_at: self.at,
            certificate_expires_at: expires,
            key_fingerprint: key,
            cordoned: false,
            blocked_ports: OrdMap::new(),
            ca_trusted: ca,
            ca_signer: ca,
            clock_skew_ms: None,
            labels: OrdMap::new(),
            pool: None,
            drain: None,
        };
        self.state.insert_node(row);
        self.event(
            EventKind::NodeJoined,
            &format!("node/{name}"),
            EventDetail::NodeJoined,
            None,
        );
        self.done()
    }

    pub(super) fn node_up(&mut self, node: NodeId, facts: NodeFingerprint) -> ApplyResult {
        let Some(row) = self.state.nodes.get_mut(&node) else {
            return ApplyResult::Refused(CommandError::NoSuchNode(node));
        };
        if row.up && row.facts == facts {
            return self.unchanged();
        }
        let came_up = !row.up;
        let name = facts.name.clone();
        let changed = |from: &[NodeCondition], to: &[NodeCondition]| -> Vec<String> {
            to.iter()
                .filter(|condition| !from.contains(condition))
                .map(|condition| condition.message.clone())
                .collect()
        };
        let raised = changed(&row.facts.conditions, &facts.conditions);
        let cleared = changed(&facts.conditions, &row.facts.conditions);
        let row = Arc::make_mut(row);
        row.facts = facts;
        if came_up {
            row.up = true;
            row.changed_at = self.at;
        }
        self.state.update_node_class(node);
        self.state.update_node_usage(node, !came_up);
        if came_up {
            self.event(
                EventKind::NodeUp,
                &format!("node/{name}"),
                EventDetail::NodeUp,
                None,
            );
            self.bump_endpoints_on(node);
            self.update_watch_clocks(self.watched_on(node));
        }
        for message in raised {
            self.event(
                EventKind::NodeChanged,
                &format!("node/{name}"),
                &message,
                None,
            );
        }
        for message in cleared {
            self.event(
                EventKind::NodeChanged,
                &format!("node/{name}"),
                EventDetail::NodeConditionCleared(message),
                None,
            );
        }
        self.done()
    }

    pub(super) fn node_down(&mut self, node: NodeId) -> ApplyResult {
        let Some(row) = self.state.nodes.get_mut(&node) else {
            return ApplyResult::Refused(CommandError::NoSuchNode(node));
        };
        if !row.up {
            return self.unchanged();
        }
        let row = Arc::make_mut(row);
        row.up = false;
        row.changed_at = self.at;
        let name = row.facts.name.clone();
        self.state.update_node_usage(node, true);
        let reason = Reason::NodeDown {
            node: name.clone(),
            since: self.at,
        };
        self.event(
            EventKind::NodeDown,
            &format!("node/{name}"),
            EventDetail::NodeDown,
            Some(reason),
        );
        self.bump_endpoints_on(node);
        self.update_watch_clocks(self.watched_on(node));
        self.done()
    }

    pub(super) fn record_duplicate_node(
        &mut self,
        node: NodeId,
        name: &str,
        address: &str,
    ) -> ApplyResult {
        let Some(row) = self.state.nodes.get(&node) else {
            return ApplyResult::Refused(CommandError::NoSuchNode(node));
        };
        let subject = format!("node/{}", row.facts.name);
        self.event(
            EventKind::NodeChanged,
            &subject,
            EventDetail::duplicate_node(name, address),
            None,
        );
        self.done()
    }

    /// Removes a node. Nodes are authenticated against their row, so this also revokes its access.
    pub(super) fn remove_node(&mut self, node: NodeId) -> ApplyResult {
        self.bump_endpoints_on(node);
        let Some(row) = self.state.remove_node(node) else {
            return ApplyResult::Refused(CommandError::NoSuchNode(node));
        };
        crate::backups::rescan::mark_unconfirmed(self.state, &row.facts.name);
        let alloc_ids: Vec<_> = self.state.allocs_on(node).map(|a| a.id).collect();
        self.forget_recommendations(&optimus_common::model::council::CouncilSubject::Node(node));
        let detail = EventDetail::NodeRemoved {
            replicas: alloc_ids.len() as u32,
        };
        self.update_watch_clocks(self.watched_on(node));
        for id in alloc_ids {
            self.state.remove_alloc(id);
        }
        self.event(
            EventKind::NodeRemoved,
            &format!("node/{}", row.facts.name),
            detail,
            None,
        );
        self.done()
    }

    pub(super) fn node_certificate(
        &mut self,
        node: NodeId,
        key_fingerprint: Vec<u8>,
        expires_at: Timestamp,
    ) -> ApplyResult {
        let Some(row) = self.state.nodes.get_mut(&node) else {
            return ApplyResult::Refused(CommandError::NoSuchNode(node));
        };
        if row.key_fingerprint == key_fingerprint && row.certificate_expires_at == expires_at {
            return self.unchanged();
        }
        let row = Arc::make_mut(row);
        row.key_fingerprint = key_fingerprint;
        row.certificate_expires_at = expires_at;
        self.done()
    }
}
