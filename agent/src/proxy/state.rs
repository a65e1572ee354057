//! The desired state of the proxy, and the parts of it that the proxy has not received yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::routing::{Entry, EntryKey, RoutingTable, Service, TableUpdate};
use optimus_common::{AllocId, WorkloadKey};
use optimus_proxy::control::Run;

use super::addresses::Addresses;
use super::hosts::{self, HostsFile};

/// Maximum number of queued table updates. More are replaced by the whole table.
const UPDATE_QUEUE_MAX: usize = 16;
/// Maximum number of services that one workload can reach by name.
const VISIBLE_SERVICES_MAX: usize = 4096;

pub struct State {
    pub table: RoutingTable,
    /// Whether a server has sent the table to this agent. A stored table may be older than the running proxy's.
    pub is_table_fresh: bool,
    pub addresses: Addresses,
    /// The text of the host's own hosts file.
    pub host_entries: String,
    /// Whether service names worked when the proxy last responded.
    pub has_names: bool,
    pub runs: BTreeMap<AllocId, KnownRun>,
    pub pending: Pending,
    /// Increases whenever a caller starts to wait for its changes.
    pub revision: u64,
}

/// The supervisor's outstanding work.
#[derive(Default)]
pub struct Pending {
    pub updates: Vec<TableUpdate>,
    pub addresses: bool,
    /// Whether the hosts files may be out of date.
    pub names: bool,
    /// Allocations to attach or, if they are not in [`State::runs`], to detach.
    pub runs: BTreeSet<AllocId>,
}

/// A run that is starting or running.
pub struct KnownRun {
    pub workload: WorkloadKey,
    pub hosts: Option<Arc<HostsFile>>,
    /// The entries that precede the service names in its hosts file. `None` stands for the host's entries.
    pub own_entries: Option<String>,
    /// `None` until the run has a process.
    pub attachment: Option<Run>,
    /// The reason that the proxy rejected the attachment.
    pub error: Option<String>,
}

impl State {
    pub fn new(table: RoutingTable, addresses: Addresses, host_entries: String) -> Self {
        let (runs, pending) = Default::default();
        State {
            table,
            is_table_fresh: false,
            addresses,
            host_entries,
            has_names: false,
            runs,
            pending,
            revision: 0,
        }
    }

    pub fn next_revision(&mut self) -> u64 {
        self.revision += 1;
        self.revision
    }

    pub fn service(&self, key: &WorkloadKey) -> Option<&Service> {
        match self.table.entries.get(&EntryKey::Service(key.clone())) {
            Some(Entry::Service(service)) => Some(service),
            _ => None,
        }
    }

    pub fn update_table(&mut self, update: TableUpdate) {
        // Most updates only change replicas, which no hosts file mentions.
        let changes_names = |entry: &Entry| match entry {
            Entry::Service(new) => self
                .service(&new.key)
                .is_none_or(|old| old.allow_from != new.allow_from || old.aliases != new.aliases),
            _ => false,
        };
        let are_names_stale =
            update.replace || !update.remove.is_empty() || update.put.iter().any(changes_names);
        self.pending.names |= are_names_stale;
        self.is_table_fresh = true;
        self.table.apply(update.clone());
        self.pending.updates.push(update);
        if self.pending.updates.len() > UPDATE_QUEUE_MAX {
            self.pending.updates = vec![self.table.to_update()];
        }
    }

    /// Queues everything for a proxy that serves table `generation`, except a stored table that is older than that.
    pub fn replay(&mut self, generation: u64) {
        let is_current = self.is_table_fresh || generation <= self.table.generation;
        self.pending.updates = is_current
            .then(|| self.table.to_update())
            .into_iter()
            .collect();
        self.pending.addresses = true;
        self.pending.names |= self.is_table_fresh;
        self.pending.runs.extend(self.runs.keys());
    }

    /// Assigns an address to each service that `caller` may connect to.
    pub fn assign_addresses(&mut self, caller: &WorkloadKey) {
        let exists = |key: &WorkloadKey| {
            self.table
                .entries
                .contains_key(&EntryKey::Service(key.clone()))
        };
        for service in visible_services(&self.table, caller) {
            self.pending.addresses |= self.addresses.assign(&service.key, exists);
        }
    }

    /// Returns a run's hosts file and the text that it should have.
    pub fn render_hosts(&self, alloc: AllocId) -> Option<(Arc<HostsFile>, String)> {
        let run = self.runs.get(&alloc)?;
        Some((
            Arc::clone(run.hosts.as_ref()?),
            self.hosts_text(&run.workload, run.own_entries.as_deref()),
        ))
    }

    fn hosts_text(&self, caller: &WorkloadKey, own_entries: Option<&str>) -> String {
        let lines = visible_services(&self.table, caller).filter_map(|service| {
            Some((self.addresses.get(&service.key)?, service.names_for(caller)))
        });
        hosts::render(own_entries.unwrap_or(&self.host_entries), lines)
    }
}

/// Returns the services that `caller` may connect to, starting with those of its own environment.
pub fn visible_services<'a>(
    table: &'a RoutingTable,
    caller: &'a WorkloadKey,
) -> impl Iterator<Item = &'a Service> {
    let own = table
        .services()
        .filter(move |service| service.shares_environment_with(caller));
    let granted = table
        .services()
        .filter(move |service| !service.shares_environment_with(caller) && service.admits(caller));
    own.chain(granted).take(VISIBLE_SERVICES_MAX)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::network::AccessGrant;

    use super::*;
    use crate::proxy::fixtures::{key, put, service};

    fn state_at(generation: u64) -> State {
        State::new(
            RoutingTable {
                generation,
                ..RoutingTable::default()
            },
            Addresses::new(70),
            "127.0.0.1 localhost\n".into(),
        )
    }

    #[test]
    fn hosts_file_names_the_environment_and_services_that_grant_access() {
        let mut state = state_at(0);
        let caller = key("shop/prod/web");
        let grant = AccessGrant {
            project: "shop".parse().unwrap(),
            environment: None,
            workload: None,
        };
        let granting = Service {
            allow_from: vec![grant],
            ..service("billing/prod/api")
        };
        state.update_table(put(
            1,
            vec![
                service("shop/prod/db"),
                service("shop/staging/db"),
                granting,
            ],
        ));
        state.assign_addresses(&caller);
        let text = state.hosts_text(&caller, None);
        let entries: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            entries,
            [
                "127.0.0.1 localhost",
                "127.70.0.2 db db.prod.shop.internal",
                "127.70.0.3 api.prod.billing.internal"
            ]
        );
        assert!(state.pending.addresses);
    }

    #[test]
    fn stored_table_does_not_replace_a_newer_one_in_the_proxy() {
        let mut state = state_at(7);
        state.replay(8);
        assert!(state.pending.updates.is_empty());
        state.replay(0);
        assert_eq!(state.pending.updates, [state.table.to_update()]);
        // A cluster that was restored from a backup has a lower generation.
        state.update_table(put(3, vec![]));
        state.replay(8);
        assert_eq!(state.pending.updates, [state.table.to_update()]);
    }

    #[test]
    fn update_queue_is_bounded_and_leads_to_the_same_table() {
        let mut state = state_at(0);
        let mut received = RoutingTable::default();
        for n in 1..=100 {
            state.update_table(put(n, vec![service(&format!("p/dev/s{n}"))]));
            assert!(state.pending.updates.len() <= UPDATE_QUEUE_MAX);
        }
        state
            .pending
            .updates
            .drain(..)
            .for_each(|update| received.apply(update));
        assert_eq!(received, state.table);
    }

    #[test]
    fn hosts_files_are_rewritten_only_if_names_can_have_changed() {
        let mut state = state_at(0);
        state.update_table(put(1, vec![service("p/dev/db")]));
        assert!(std::mem::take(&mut state.pending.names));
        state.update_table(put(
            2,
            vec![Service {
                expected: false,
                ..service("p/dev/db")
            }],
        ));
        assert!(!state.pending.names);
        state.update_table(TableUpdate {
            remove: vec![EntryKey::Service(key("p/dev/db"))],
            ..put(3, vec![])
        });
        assert!(state.pending.names);
    }
}
