//! Applies changes to secrets. This module only sees encrypted values.

use super::*;
use crate::state::{
    SEALED_MAX, SECRETS_MAX, Secret, SecretKey, SecretScope, SecretVersion, VERSIONS_KEPT,
    WrappedDataKey,
};

impl Applier<'_> {
    pub(super) fn set_secret(
        &mut self,
        key: SecretKey,
        sealed: Vec<u8>,
        data_key: WrappedDataKey,
    ) -> ApplyResult {
        if self.state.secrets.len() >= SECRETS_MAX && !self.state.secrets.contains_key(&key) {
            return too_many("secrets", SECRETS_MAX as u64);
        }
        if sealed.len() > SEALED_MAX {
            return too_many("bytes of a secret", SEALED_MAX as u64);
        }
        if let Err(refused) = self.ensure_data_key(&key.scope, data_key) {
            return refused;
        }
        let existing = self.state.secrets.get(&key).map(|row| Secret::clone(row));
        let mut row = existing.unwrap_or(Secret {
            newest: 0,
            versions: vec![],
        });
        row.newest += 1;
        row.versions.push(Arc::new(SecretVersion {
            number: row.newest,
            sealed,
            created_at: self.at,
        }));
        let newest = row.newest;
        self.prune_versions(&key, &mut row);
        self.state.secrets.insert(key.clone(), Arc::new(row));
        self.pin_in_waiting_releases(&key, newest);
        let detail = EventDetail::SecretSet {
            name: key.name,
            version: newest,
        };
        self.event(EventKind::SecretSet, &key.scope.to_string(), detail, None);
        self.done()
    }

    /// Stores the data key for scope `at` if it has none. Fails if the scope uses a different key.
    pub(super) fn ensure_data_key(
        &mut self,
        at: &SecretScope,
        vault: WrappedDataKey,
    ) -> Result<(), ApplyResult> {
        // A data key encrypted with a replaced root key could never be decrypted. Older servers do not check this.
        let current_root_key = self
            .state
            .cluster
            .as_ref()
            .map(|cluster| &cluster.authorities.root_key);
        let is_decryptable = current_root_key
            .is_none_or(|current_root_key| *current_root_key == vault.root_key)
            || !self.state.had(Feature::RootKeyChecks);
        match self.state.data_keys.get(at) {
            Some(existing) if existing.id == vault.id => {}
            None if is_decryptable => drop(self.state.data_keys.insert(
                at.clone(),
                Arc::new(WrappedDataKey {
                    root_key: vec![],
                    ..vault
                }),
            )),
            // Another proposal set the key first, or its root key is gone.
            _ => {
                return Err(ApplyResult::Refused(CommandError::DataKeyChanged(
                    at.clone(),
                )));
            }
        }
        Ok(())
    }

    /// Drops the versions that no stored release uses, except for the newest few.
    fn prune_versions(&self, key: &SecretKey, row: &mut Secret) {
        let workloads = self
            .state
            .workloads_in(&key.scope.project, &key.scope.environment);
        let releases = workloads.flat_map(|w| self.state.releases_of(&w.key));
        let pinned: std::collections::BTreeSet<u64> = releases
            .filter_map(|r| r.secrets.get(&key.name).copied())
            .collect();
        let keep_from = row.versions.len().saturating_sub(VERSIONS_KEPT);
        let mut position = 0;
        row.versions.retain(|version| {
            position += 1;
            position > keep_from || pinned.contains(&version.number)
        });
    }

    /// Pins the new version in releases that were deployed before the secret existed. None of their replicas has
    /// started.
    fn pin_in_waiting_releases(&mut self, key: &SecretKey, version: u64) {
        let workloads = self
            .state
            .workloads_in(&key.scope.project, &key.scope.environment);
        let releases = workloads.flat_map(|w| self.state.releases_of(&w.key));
        let waits = |r: &&Arc<Release>| {
            r.spec.all_secrets().contains(&key.name) && !r.secrets.contains_key(&key.name)
        };
        let waiting: Vec<(WorkloadKey, u64)> = releases
            .filter(waits)
            .map(|r| (r.key.clone(), r.number))
            .collect();
        for release_key in waiting {
            if let Some(release) = self.state.releases.get_mut(&release_key) {
                Arc::make_mut(release)
                    .secrets
                    .insert(key.name.clone(), version);
            }
        }
    }

    pub(super) fn remove_secret(&mut self, key: SecretKey) -> ApplyResult {
        if !self.state.secrets.contains_key(&key) {
            return ApplyResult::Refused(CommandError::NoSuchSecret(key));
        }
        if let Some(by) = self.state.secret_user(&key).map(|row| row.key.clone()) {
            return ApplyResult::Refused(CommandError::SecretInUse { key, by });
        }
        self.state.secrets.remove(&key);
        self.event(
            EventKind::SecretSet,
            &key.scope.to_string(),
            EventDetail::SecretRemoved(key.name),
            None,
        );
        self.done()
    }
}
