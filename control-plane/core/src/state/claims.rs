//! An index from routes and published ports to the workloads that use them.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use optimus_common::WorkloadKey;
use optimus_common::spec::network::{NetworkSpec, Route};

use super::{Release, State, Workload};

/// A route or published port, which only one workload can serve.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Claim {
    /// The host is split after its first label, so that the hosts which a wildcard matches are adjacent.
    Route {
        parent: String,
        label: String,
        path: String,
    },
    Port(u16),
}

impl Claim {
    pub fn route(route: &Route) -> Claim {
        let (label, parent) = split_host(&route.host);
        Claim::Route {
            parent: parent.to_owned(),
            label: label.to_owned(),
            path: route.path.clone(),
        }
    }

    fn is_in(&self, network: &NetworkSpec) -> bool {
        match self {
            Claim::Route {
                parent,
                label,
                path,
            } => network.claimed_routes().any(|route| {
                route.path == *path && split_host(&route.host) == (label.as_str(), parent.as_str())
            }),
            Claim::Port(port) => network.publish.values().any(|published| published == port),
        }
    }
}

/// Splits a host into its first label and its parent domain, which may be empty.
pub(crate) fn split_host(host: &str) -> (&str, &str) {
    host.split_once('.').unwrap_or((host, ""))
}

/// The role of a release whose claims count. If two workloads have one claim, the earlier role gets the traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimRole {
    Target,
    /// The release that the target is replacing, and that a rollback would restore.
    Previous,
    /// A release that has not been allowed to start. It gets no traffic, but others cannot take its claims.
    Reserved,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ClaimIndex {
    claimants: OrdMap<Claim, OrdSet<WorkloadKey>>,
    /// Workloads without claims have no entry.
    claims: OrdMap<WorkloadKey, BTreeSet<Claim>>,
}

impl ClaimIndex {
    pub fn set(&mut self, key: &WorkloadKey, claims: BTreeSet<Claim>) {
        if self
            .claims
            .get(key)
            .map_or(claims.is_empty(), |old| *old == claims)
        {
            return;
        }
        for claim in self.claims.remove(key).unwrap_or_default() {
            if let Some(claimants) = self.claimants.get_mut(&claim) {
                claimants.remove(key);
                if claimants.is_empty() {
                    self.claimants.remove(&claim);
                }
            }
        }
        for claim in &claims {
            self.claimants
                .entry(claim.clone())
                .or_default()
                .insert(key.clone());
        }
        if !claims.is_empty() {
            self.claims.insert(key.clone(), claims);
        }
    }
}

impl State {
    /// Returns whether two states have the same index of claims. Tests compare an updated index with a rebuilt one.
    pub fn has_same_claims(&self, other: &State) -> bool {
        self.indexes.claims == other.indexes.claims
    }

    /// Returns the releases whose routes and published ports belong to a workload, in the order of their roles.
    pub fn claiming_releases<'s>(
        &'s self,
        workload: &'s Workload,
    ) -> impl Iterator<Item = (ClaimRole, &'s Arc<Release>)> + 's {
        let role = if workload.deployment.is_some() {
            ClaimRole::Target
        } else {
            ClaimRole::Reserved
        };
        let previous = workload
            .stable
            .or_else(|| self.deployments.get(&workload.deployment?)?.from_release);
        let numbers = [
            Some((role, workload.release)),
            previous
                .filter(|number| *number != workload.release)
                .map(|number| (ClaimRole::Previous, number)),
            self.held_deployment(workload)
                .map(|held| (ClaimRole::Reserved, held.release)),
        ];
        let numbers = numbers
            .into_iter()
            .flatten()
            .filter(move |_| !workload.removing);
        numbers.filter_map(move |(role, number)| Some((role, self.release(&workload.key, number)?)))
    }

    pub(crate) fn claims_of(&self, workload: &Workload) -> BTreeSet<Claim> {
        let networks = self
            .claiming_releases(workload)
            .map(|(_, release)| &release.spec.network);
        networks
            .flat_map(|network| {
                network
                    .claimed_routes()
                    .map(Claim::route)
                    .chain(network.publish.values().copied().map(Claim::Port))
            })
            .collect()
    }

    /// Returns the workloads that have a claim. A workload appears once for each role in which it has the claim.
    pub(crate) fn claimants<'s>(&'s self, claim: &Claim) -> Vec<(ClaimRole, &'s WorkloadKey)> {
        let workloads = self
            .indexes
            .claims
            .claimants
            .get(claim)
            .into_iter()
            .flatten()
            .filter_map(|key| self.workload(key));
        let releases = workloads.flat_map(|workload| self.claiming_releases(workload));
        releases
            .filter(|(_, release)| claim.is_in(&release.spec.network))
            .map(|(role, release)| (role, &release.key))
            .collect()
    }

    /// Returns the claims on hosts directly under `parent`: on the one with `label`, or on all of them.
    pub(crate) fn host_claims<'s>(
        &'s self,
        parent: &'s str,
        label: Option<&'s str>,
    ) -> impl Iterator<Item = &'s Claim> + 's {
        let first = Claim::Route {
            parent: parent.to_owned(),
            label: label.unwrap_or_default().to_owned(),
            path: String::new(),
        };
        self.indexes
            .claims
            .claimants
            .range(first..)
            .map(|(claim, _)| claim)
            .take_while(move |claim| match claim {
                Claim::Route {
                    parent: its_parent,
                    label: its_label,
                    ..
                } => its_parent == parent && label.is_none_or(|l| l == its_label),
                Claim::Port(_) => false,
            })
    }

    /// Returns the claims on a host, on the wildcard that matches it and, for a wildcard, on the hosts that it matches.
    pub(crate) fn overlapping_claims<'s>(
        &'s self,
        host: &'s str,
    ) -> impl Iterator<Item = &'s Claim> + 's {
        let (label, parent) = split_host(host);
        self.host_claims(parent, (label != "*").then_some(label))
            .chain(self.host_claims(parent, Some("*")))
    }

    /// Returns the workloads that have a domain or a published port.
    pub fn claiming_workloads(&self) -> impl Iterator<Item = &Arc<Workload>> {
        self.indexes
            .claims
            .claims
            .keys()
            .filter_map(|key| self.workload(key))
    }
}
