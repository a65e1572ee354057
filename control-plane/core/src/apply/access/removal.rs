//! Revokes access that was granted by name, so that a new project, environment or user does not inherit it.

use super::*;
use crate::access::Scope;
use crate::state::EnvironmentKey;

impl Applier<'_> {
    /// Returns the scope that ends with an environment: the whole project, if it has no other environment.
    fn scope_ending_with(&self, key: &EnvironmentKey) -> Scope {
        // Previews expire automatically, so they cannot keep a project's grants alive.
        let is_preview = |name: &optimus_common::Name| self.state.is_preview(&key.project, name);
        let has_others = self.state.environments.keys().any(|other| {
            other.project == key.project && other != key && !is_preview(&other.environment)
        });
        if has_others || is_preview(&key.environment) {
            Scope::Environment(key.project.clone(), key.environment.clone())
        } else {
            Scope::Project(key.project.clone())
        }
    }

    /// Returns whether removing an environment would revoke any access.
    pub(in crate::apply) fn holds_grants(&self, key: &EnvironmentKey) -> bool {
        let ending = self.scope_ending_with(key);
        let access = &self.state.access;
        let mut scopes = access
            .bindings
            .keys()
            .map(|binding| &binding.scope)
            .chain(access.keys.values().flat_map(|row| &row.scopes))
            .chain(access.invitations.values().map(|row| &row.scope));
        let mut hosts = self.state.git_hosts.values();
        let has_git_grant = matches!(ending, Scope::Project(_))
            && hosts.any(|host| host.grants.contains_key(&key.project));
        self.state.had(Feature::RevokeOnRemoval)
            && (has_git_grant || scopes.any(|scope| ending.covers(scope)))
    }

    /// Removes an environment at a user's request, with the role bindings, key scopes and invitations that end with it.
    pub(in crate::apply) fn remove_environment_and_grants(
        &mut self,
        key: EnvironmentKey,
    ) -> ApplyResult {
        let ending = self
            .holds_grants(&key)
            .then(|| self.scope_ending_with(&key));
        let result = self.remove_environment(key.clone());
        if matches!(result, ApplyResult::Refused(_)) {
            return result;
        }
        if let Some(ending) = ending {
            self.revoke_scope(&ending);
        }
        let granted = self.state.privilege_grants.clone();
        for workload in granted.keys() {
            if EnvironmentKey::for_workload(workload) == key {
                self.state.privilege_grants.remove(workload);
            }
        }
        result
    }

    fn revoke_scope(&mut self, ending: &Scope) {
        if let Scope::Project(project) = ending {
            self.revoke_git_grants(project);
        }
        let before = Arc::clone(&self.state.access);
        retain(&mut self.access().invitations, |_, row| {
            !ending.covers(&row.scope)
        });
        // The rows come from the tables, so their removal cannot be refused.
        for binding in before
            .bindings
            .keys()
            .filter(|row| ending.covers(&row.scope))
        {
            self.change_access(AccessChange::Unbind(binding.clone()));
        }
        for (id, key) in &before.keys {
            if !key.scopes.iter().any(|scope| ending.covers(scope)) {
                continue;
            }
            let mut key = ApiKey::clone(key);
            key.scopes.retain(|scope| !ending.covers(scope));
            // A key without scopes would be unrestricted.
            if key.scopes.is_empty() {
                self.change_access(AccessChange::RemoveKey { id: *id });
            } else {
                self.access().keys.insert(*id, Arc::new(key));
            }
        }
        let index = self.index;
        self.access().changed = index;
    }

    /// Removes the identity providers whose tokens act as a user.
    pub(super) fn remove_providers_of(&mut self, user: &UserName) {
        if !self.state.had(Feature::RevokeOnRemoval) {
            return;
        }
        let before = Arc::clone(&self.state.access);
        for (name, provider) in &before.providers {
            if provider.acts_as.as_ref() == Some(user) {
                self.change_access(AccessChange::RemoveProvider { name: name.clone() });
            }
        }
    }
}
