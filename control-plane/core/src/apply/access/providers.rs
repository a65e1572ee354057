//! Applies changes to identity providers and the issuer of workload identity tokens.

use optimus_common::Name;

use super::*;

impl Applier<'_> {
    pub(super) fn set_provider(
        &mut self,
        name: Name,
        mut row: IdentityProviderRow,
        data_key: Option<WrappedDataKey>,
    ) -> ChangeResult {
        let existing = self.state.access.providers.get(&name).cloned();
        if existing.is_none() && self.state.access.providers.len() >= PROVIDERS_MAX {
            return Err(too_many("identity providers", PROVIDERS_MAX as u64));
        }
        if let Some(data_key) = data_key {
            self.ensure_data_key(&SecretScope::cluster(), data_key)?;
        }
        if row.secret.is_none() {
            row.secret = existing
                .filter(|existing| existing.issuer == row.issuer)
                .and_then(|existing| existing.secret.clone());
        }
        row.changed_at = self.at;
        self.access().providers.insert(name.clone(), Arc::new(row));
        Ok(self.permissions_changed(
            &format!("identity-provider/{name}"),
            EventDetail::ProviderSet,
        ))
    }

    pub(super) fn set_issuer(&mut self, url: Option<String>) -> ChangeResult {
        if self.state.access.issuer == url {
            return Ok(self.unchanged());
        }
        self.access().issuer = url;
        Ok(self.done())
    }

    pub(super) fn remove_provider(&mut self, name: Name) -> ChangeResult {
        if self.access().providers.remove(&name).is_none() {
            return Err(refused(AccessChangeError::NoSuchProvider(name)));
        }
        Ok(self.permissions_changed(
            &format!("identity-provider/{name}"),
            EventDetail::ProviderRemoved,
        ))
    }
}
