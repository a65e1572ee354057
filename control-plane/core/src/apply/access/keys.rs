//! Applies changes to API keys and token signing keys.

use optimus_common::KeyId;

use super::*;
use crate::state::audit::truncate_utf8;

impl Applier<'_> {
    pub(super) fn add_key(&mut self, id: KeyId, mut key: ApiKey) -> ChangeResult {
        let at = self.at;
        self.user(&key.user)?;
        let access = self.access();
        retain(&mut access.keys, |_, existing| {
            existing.expires_at.is_none_or(|until| until > at)
        });
        if access.keys.len() >= KEYS_MAX {
            return Err(too_many("API keys", KEYS_MAX as u64));
        }
        if access
            .keys
            .values()
            .filter(|existing| existing.user == key.user)
            .count()
            >= KEYS_PER_USER_MAX
        {
            return Err(too_many("API keys of one user", KEYS_PER_USER_MAX as u64));
        }
        truncate_utf8(&mut key.label, TEXT_MAX);
        key.scopes.truncate(KEY_SCOPES_MAX);
        key.networks.truncate(KEY_NETWORKS_MAX);
        let detail = EventDetail::KeyCreated {
            id,
            label: key.label.clone(),
        };
        let user = key.user.clone();
        access.keys.insert(
            id,
            Arc::new(ApiKey {
                created_at: at,
                ..key
            }),
        );
        self.event(
            EventKind::AccessChanged,
            &format!("user/{user}"),
            detail,
            None,
        );
        Ok(self.done())
    }

    pub(super) fn remove_key(&mut self, id: KeyId) -> ChangeResult {
        let Some(key) = self.access().keys.remove(&id) else {
            return Err(refused(AccessChangeError::NoSuchKey(id)));
        };
        Ok(self.permissions_changed(
            &format!("user/{}", key.user),
            EventDetail::KeyRevoked {
                id,
                label: key.label.clone(),
            },
        ))
    }

    pub(super) fn add_signing_key(
        &mut self,
        key: SigningKey,
        after: Option<String>,
        for_workload_identity: bool,
    ) -> ChangeResult {
        let at = self.at;
        let access = self.access();
        let signing = if for_workload_identity {
            &mut access.identity_keys
        } else {
            &mut access.signing_keys
        };
        if signing.last().map(|newest| &newest.id) != after.as_ref() {
            return Ok(self.unchanged());
        }
        signing.push(Arc::new(SigningKey {
            created_at: at,
            ..key
        }));
        let excess = signing.len().saturating_sub(SIGNING_KEYS_KEPT);
        signing.drain(..excess);
        Ok(self.done())
    }

    pub(super) fn replace_signing_keys(
        &mut self,
        key: SigningKey,
        vouching: SigningKey,
    ) -> ChangeResult {
        let at = self.at;
        let access = self.access();
        access.signing_keys = vec![Arc::new(SigningKey {
            created_at: at,
            ..key
        })];
        access.identity_keys = vec![Arc::new(SigningKey {
            created_at: at,
            ..vouching
        })];
        self.event(
            EventKind::AccessChanged,
            "signing-keys",
            EventDetail::SigningKeysReplaced,
            None,
        );
        Ok(self.done())
    }
}
