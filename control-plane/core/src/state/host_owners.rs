//! A host name belongs to the environments that serve it. A route from another environment needs their consent.

use std::collections::{BTreeMap, BTreeSet};

use imbl::ordmap::DiffItem;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::network::Route;
use optimus_common::{Name, WorkloadKey};

use super::claims::{Claim, ClaimRole, split_host};
use super::{Deployment, EnvironmentKey, Feature, State};

/// Another environment that owns a host on which a release adds a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostOwner {
    pub environment: EnvironmentKey,
    pub host: String,
    /// `false` if the environment only has a deployment for the host that has not started.
    is_serving: bool,
}

impl State {
    /// Returns the other environments that own the hosts of a release's new routes, each once. The requester needs the
    /// right to deploy to all of them.
    pub fn host_owners(&self, key: &WorkloadKey, spec: &WorkloadSpec) -> Vec<HostOwner> {
        let own = EnvironmentKey::for_workload(key);
        let mut owners = BTreeMap::new();
        for route in spec.network.claimed_routes() {
            for (environment, is_serving) in self.route_owners(&own, route) {
                if environment != own && (is_serving || !owners.contains_key(&environment)) {
                    let host = route.host.clone();
                    owners.insert(
                        environment.clone(),
                        HostOwner {
                            environment,
                            host,
                            is_serving,
                        },
                    );
                }
            }
        }
        owners.into_values().collect()
    }

    /// Like [`State::host_owners`], for a stored release.
    pub fn release_host_owners(&self, key: &WorkloadKey, release: u64) -> Vec<HostOwner> {
        self.release(key, release)
            .map(|row| self.host_owners(key, &row.spec))
            .unwrap_or_default()
    }

    /// Returns the host owners for all deployments that `after` has in addition to this state.
    pub fn host_owners_of_new_deployments(&self, after: &State) -> Vec<HostOwner> {
        let releases =
            self.deployments
                .diff(&after.deployments)
                .filter_map(|change| match change {
                    DiffItem::Add(_, row) => after.release(&row.key, row.release),
                    _ => None,
                });
        releases
            .flat_map(|release| self.host_owners(&release.key, &release.spec))
            .collect()
    }

    /// Returns whether an owner must approve every new route on its host.
    pub fn is_protected_owner(&self, owner: &HostOwner) -> bool {
        owner.is_serving
            && self
                .environments
                .get(&owner.environment)
                .is_some_and(|row| row.rules.protected)
    }

    /// Returns the owners whose approval a held deployment lacks: protected ones, and those that began to serve the
    /// host after the deployment was requested or approved.
    pub fn missing_host_approvals(&self, held: &Deployment) -> Vec<HostOwner> {
        let mut owners = self.release_host_owners(&held.key, held.release);
        owners.retain(|owner| {
            let is_new = owner.is_serving && !held.host_owners.contains(&owner.environment);
            is_new || (held.approval.is_none() && self.is_protected_owner(owner))
        });
        owners
    }

    /// Returns the owners that `apply` takes into account. Below the feature's cluster version there are none.
    pub(crate) fn enforced_host_owners(&self, key: &WorkloadKey, release: u64) -> Vec<HostOwner> {
        if !self.had(Feature::IngressAuthority) {
            return vec![];
        }
        self.release_host_owners(key, release)
    }

    /// Returns the environments that a route concerns, and whether each serves the host.
    fn route_owners(
        &self,
        own: &EnvironmentKey,
        route: &Route,
    ) -> BTreeSet<(EnvironmentKey, bool)> {
        let (label, parent) = split_host(&route.host);
        let owners_of = |claim: &Claim| {
            let claimants = self.claimants(claim).into_iter();
            claimants
                .map(|(role, key)| {
                    (
                        EnvironmentKey::for_workload(key),
                        role != ClaimRole::Reserved,
                    )
                })
                .collect::<Vec<_>>()
        };
        let same_host = || self.host_claims(parent, Some(label));
        let serving_own = (own.clone(), true);
        if same_host().any(|claim| owners_of(claim).contains(&serving_own)) {
            // On a shared host, only the environment that would lose requests must consent. Claims are sorted by path,
            // so the last match has the longest prefix.
            let current = same_host()
                .filter(|claim| covers(claim, &route.path))
                .map(owners_of)
                .filter(|owners| owners.iter().any(|(_, is_serving)| *is_serving))
                .last();
            return match current {
                Some(owners) if owners.contains(&serving_own) => BTreeSet::new(),
                Some(owners) => owners.into_iter().collect(),
                None => same_host().flat_map(owners_of).collect(),
            };
        }
        let default_urls = self
            .default_url_environment(parent)
            .filter(|_| label == "*");
        self.overlapping_claims(&route.host)
            .flat_map(owners_of)
            .chain(default_urls.map(|environment| (environment, true)))
            .collect()
    }

    /// Returns the environment whose default URLs are directly under `parent`.
    fn default_url_environment(&self, parent: &str) -> Option<EnvironmentKey> {
        let base = self.ingress.settings.base_domain.as_deref()?;
        let (environment, project) = parent
            .strip_suffix(base)?
            .strip_suffix('.')?
            .split_once('.')?;
        Some(EnvironmentKey {
            project: Name::new(project).ok()?,
            environment: Name::new(environment).ok()?,
        })
    }
}

/// Returns whether a claim's path prefix matches the requests for `path`.
fn covers(claim: &Claim, path: &str) -> bool {
    let Claim::Route { path: prefix, .. } = claim else {
        return false;
    };
    path.strip_prefix(prefix.as_str())
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
