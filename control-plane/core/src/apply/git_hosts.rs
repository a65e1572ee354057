//! Applies changes to the stored tokens of git hosts.

use optimus_common::Name;

use super::*;
use crate::state::{GIT_GRANTS_MAX, GIT_HOSTS_MAX, GitHost, GitHostChange};

impl Applier<'_> {
    pub(super) fn change_git_host(&mut self, name: Name, change: GitHostChange) -> ApplyResult {
        let existing = self
            .state
            .git_hosts
            .get(&name)
            .map(|row| GitHost::clone(row));
        let row = match (change, existing) {
            (GitHostChange::Set { .. }, None) if self.state.git_hosts.len() >= GIT_HOSTS_MAX => {
                return too_many("git hosts", GIT_HOSTS_MAX as u64);
            }
            (
                GitHostChange::Set {
                    url,
                    kind,
                    api_url,
                    sealed,
                    data_key,
                },
                existing,
            ) => {
                if let Err(refused) = self.ensure_data_key(&SecretScope::cluster(), data_key) {
                    return refused;
                }
                let same_host = existing.filter(|row| row.url == url);
                GitHost {
                    grants: same_host.map(|row| row.grants).unwrap_or_default(),
                    url,
                    kind,
                    api_url,
                    token: Arc::new(SecretVersion {
                        number: 1,
                        sealed,
                        created_at: self.at,
                    }),
                    changed_at: self.at,
                }
            }
            (
                GitHostChange::Grant {
                    project,
                    repositories,
                },
                Some(mut row),
            ) => {
                row.grants.remove(&project);
                if !repositories.is_empty() {
                    row.grants.insert(project, repositories);
                }
                if row.grants.len() > GIT_GRANTS_MAX {
                    return too_many("projects with a grant", GIT_GRANTS_MAX as u64);
                }
                row
            }
            (GitHostChange::Remove, Some(_)) => {
                self.state.git_hosts.remove(&name);
                return self.done();
            }
            (_, None) => return self.unchanged(),
        };
        self.state.git_hosts.insert(name, Arc::new(row));
        self.done()
    }

    /// Revokes the grants of a project that has ended, so that a new one of its name does not inherit them.
    pub(super) fn revoke_git_grants(&mut self, project: &Name) {
        for (name, host) in self.state.git_hosts.clone() {
            if host.grants.contains_key(project) {
                let change = GitHostChange::Grant {
                    project: project.clone(),
                    repositories: vec![],
                };
                self.change_git_host(name, change);
            }
        }
    }
}
