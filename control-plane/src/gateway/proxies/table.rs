//! This server's routing table, which all sessions share.
//!
//! The table follows the state by diffs, and exists only while a proxy is connected. Its generation moves when an entry
//! changes or when something waits for an acknowledgement. It never moves for other writes, because each acknowledgement
//! would then cause another.
//!
//! Nodes that connect are published in batches, because a version for each would send a frame for each pair of nodes.
//! Every other change, such as the removal of a node, is published at once and includes the pending batch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use optimus_common::gate::Visitors;
use optimus_common::routing::{Certificate, Entry, EntryKey, Peer, SecretBytes};
use optimus_common::{NodeId, Timestamp, WorkloadKey};
use optimus_core::ingress::gates::login_settings;
use optimus_core::ingress::visitors::visitors;
use optimus_core::ingress::{CertificateInUse, certificates_in_use, server_url};
use optimus_core::routing_table;
use optimus_core::state::State;
use optimus_host::telemetry::ErrorChain;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::frames::{self, Entries};
use super::passwords::with_passwords;
use crate::gateway::Shared;
use crate::identity::Identity;

/// Interval between checks of the inputs outside the state: certificate validity and this server's CAs and root key.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of encoded diffs cached per table version. Further ones are encoded for each session.
const CACHED_DIFFS_MAX: usize = 8;
/// Time between two batches of connected nodes, for each node of the cluster. Small clusters therefore hardly wait.
const BATCH_INTERVAL_PER_NODE: Duration = Duration::from_micros(500);
const BATCH_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Identifies a version of the table, and whether it is the one for ingress nodes.
type TableId = (u64, bool);
type Frames = Arc<Vec<Vec<u8>>>;

/// The entries for both kinds of nodes.
#[derive(Clone, Default)]
struct Tables {
    ingress: Entries,
    /// For the other nodes: without certificates, passwords, challenges and the API route.
    internal: Entries,
}

/// An immutable version of the table.
struct Version {
    serial: u64,
    generation: u64,
    tables: Tables,
    /// Encoded diffs that lead to this version. Most sessions need the same one.
    diffs: Mutex<BTreeMap<(Option<TableId>, TableId), Frames>>,
}

/// The table as one node receives it.
pub(super) struct NodeTable {
    id: TableId,
    version: Arc<Version>,
}

impl NodeTable {
    pub fn generation(&self) -> u64 {
        self.version.generation
    }

    fn entries(&self) -> &Entries {
        if self.id.1 {
            &self.version.tables.ingress
        } else {
            &self.version.tables.internal
        }
    }

    /// Returns the frames that turn `sent` into this table, or `None` if the two are the same.
    pub fn frames_since(&self, sent: Option<&NodeTable>) -> Option<Frames> {
        let from = sent.map(|sent| sent.id);
        if from == Some(self.id) {
            return None;
        }
        let mut diffs = self.version.diffs.lock();
        if let Some(cached) = diffs.get(&(from, self.id)) {
            return Some(cached.clone());
        }
        let encoded = Arc::new(frames::encode(
            sent.map(NodeTable::entries),
            self.entries(),
            self.generation(),
        ));
        if diffs.len() < CACHED_DIFFS_MAX {
            diffs.insert((from, self.id), encoded.clone());
        }
        Some(encoded)
    }
}

/// Updates the entries from one state to the next.
#[derive(Default)]
struct Builder {
    /// The state that the entries reflect.
    state: Arc<State>,
    tables: Tables,
    services: usize,
    challenges: usize,
    /// The public key for site tokens, which is too slow to derive for every update.
    site_key: Vec<u8>,
    /// The services that require login. While there are none, a login does not change the table.
    login_sites: BTreeSet<WorkloadKey>,
    visitors: Option<Arc<Visitors>>,
    /// The names of the certificates in the table.
    certificates: BTreeSet<String>,
    /// The monotonic time of the next check of the inputs outside the state.
    recheck_at: Duration,
    newest: Option<Arc<Version>>,
    /// The monotonic time at which `newest` was published.
    published_at: Duration,
    /// Whether `tables` has connected nodes that `newest` lacks.
    has_arrivals: bool,
}

/// Whether a node's entry changes only because the node has connected. Such a change revokes nothing.
fn is_arrival(before: Option<&Entry>, now: Option<&Peer>) -> bool {
    match (before, now) {
        (None, Some(_)) => true,
        (Some(Entry::Node(before)), Some(now)) if before.down => {
            *now == Peer {
                down: false,
                ..before.clone()
            }
        }
        _ => false,
    }
}

/// Sets or removes an entry, and returns whether it changed.
fn set(entries: &mut Entries, key: EntryKey, entry: Option<Arc<Entry>>) -> bool {
    if entries.get(&key) == entry.as_ref() {
        return false;
    }
    match entry {
        Some(entry) => entries.insert(key, entry),
        None => entries.remove(&key),
    };
    true
}

impl Builder {
    /// Brings the entries up to `state`, and returns whether proxies need a new version.
    fn update(
        &mut self,
        state: Arc<State>,
        identity: &Identity,
        server_url: Option<String>,
        now: Timestamp,
        recheck: bool,
    ) -> bool {
        let affected = routing_table::affected(&self.state, &state);
        let mut changed = self.newest.as_ref().is_none_or(|newest| {
            routing_table::awaited_generation(&self.state, &state) > newest.generation
        });
        for key in affected.services {
            let service = routing_table::service(&state, &key);
            let gate = service.as_ref().and_then(|service| service.gate.as_ref());
            if gate.is_some_and(|gate| gate.login) {
                self.login_sites.insert(key.clone());
            } else {
                self.login_sites.remove(&key);
            }
            let for_ingress = service
                .as_ref()
                .and_then(|service| with_passwords(&state, identity, service));
            let [entry, for_ingress] =
                [service, for_ingress].map(|service| service.map(Entry::Service).map(Arc::new));
            let key = EntryKey::Service(key);
            self.services = self.services + usize::from(entry.is_some())
                - usize::from(self.tables.ingress.contains_key(&key));
            changed |= set(&mut self.tables.internal, key.clone(), entry.clone());
            changed |= set(&mut self.tables.ingress, key, for_ingress.or(entry));
        }
        for id in affected.nodes {
            changed |= self.set_node(id, routing_table::peer(&state, id));
        }
        for host in affected.challenges {
            let entry = routing_table::challenge(&state, &host).map(Entry::Challenge);
            let key = EntryKey::Challenge(host);
            self.challenges = self.challenges + usize::from(entry.is_some())
                - usize::from(self.tables.ingress.contains_key(&key));
            changed |= set(&mut self.tables.ingress, key, entry.map(Arc::new));
        }
        if recheck || affected.certificates {
            changed |= self.update_certificates(&state, identity, now);
        }
        let api = routing_table::api_route(&state, identity.trusted(), identity.proxy_token());
        if recheck {
            self.site_key = identity.site_public_key();
        }
        self.update_visitors(&state, now);
        let login = login_settings(
            &state,
            server_url,
            self.site_key.clone(),
            self.visitors.clone(),
        );
        for (entries, api, login) in [
            (&mut self.tables.ingress, api, Some(login)),
            (&mut self.tables.internal, None, None),
        ] {
            let mut settings = routing_table::settings(&state, api);
            settings.login = login;
            changed |= set(
                entries,
                EntryKey::Settings,
                Some(Arc::new(Entry::Settings(settings))),
            );
        }
        self.state = state;
        changed
    }

    fn update_visitors(&mut self, state: &State, now: Timestamp) {
        // Equal tables do not suffice: a session may have opened, got a token and ended since the last update.
        let is_access_unchanged = Arc::ptr_eq(&self.state.access, &state.access);
        if self.login_sites.is_empty() {
            self.visitors = None;
        } else if self.visitors.is_none() || !is_access_unchanged {
            self.visitors = Some(Arc::new(visitors(state, now)));
        }
    }

    /// Sets or removes a node's entry, and returns whether proxies need a new version at once.
    fn set_node(&mut self, id: NodeId, peer: Option<Peer>) -> bool {
        let key = EntryKey::Node(id);
        let can_wait = is_arrival(
            self.tables.internal.get(&key).map(|entry| &**entry),
            peer.as_ref(),
        );
        self.has_arrivals |= can_wait;
        let changed = self.set_for_all(key, peer.map(Entry::Node));
        changed && !can_wait
    }

    /// Returns the monotonic time at which the pending batch of connected nodes is due.
    fn batch_due_at(&self) -> Option<Duration> {
        let interval = BATCH_INTERVAL_PER_NODE * self.state.nodes.len() as u32;
        self.has_arrivals
            .then(|| self.published_at + interval.min(BATCH_INTERVAL_MAX))
    }

    fn set_for_all(&mut self, key: EntryKey, entry: Option<Entry>) -> bool {
        let entry = entry.map(Arc::new);
        set(&mut self.tables.internal, key.clone(), entry.clone())
            && set(&mut self.tables.ingress, key, entry)
    }

    fn update_certificates(&mut self, state: &State, identity: &Identity, now: Timestamp) -> bool {
        let mut changed = false;
        let mut unused = std::mem::take(&mut self.certificates);
        for CertificateInUse {
            name,
            hosts,
            certificate,
        } in certificates_in_use(state, now)
        {
            unused.remove(&name);
            self.certificates.insert(name.clone());
            let entry_key = EntryKey::Certificate(name.clone());
            if let Some(Entry::Certificate(current)) =
                self.tables.ingress.get(&entry_key).map(|entry| &**entry)
                && (&current.hosts, &current.chain) == (&hosts, &certificate.chain)
            {
                continue;
            }
            match identity.open_ingress_key(state, &name, &certificate.key_sealed) {
                Ok(key) => {
                    let entry = Certificate {
                        name,
                        hosts,
                        chain: certificate.chain.clone(),
                        key: SecretBytes(key),
                    };
                    changed |= set(
                        &mut self.tables.ingress,
                        entry_key,
                        Some(Arc::new(Entry::Certificate(entry))),
                    );
                }
                // Proxies keep the previous certificate of this name, and the next check retries.
                Err(error) => {
                    tracing::error!(certificate = name, error = %ErrorChain(&error), "failed to decrypt a certificate's key")
                }
            }
        }
        for name in unused {
            changed |= set(&mut self.tables.ingress, EntryKey::Certificate(name), None);
        }
        changed
    }
}

#[derive(Default)]
struct Inner {
    builder: Builder,
    /// The serial of the last version. It outlives the builder, so that no two versions share one.
    serial: u64,
}

/// The current table, and the signal that wakes sessions when it changes.
#[derive(Default)]
pub(super) struct SharedTable {
    inner: Mutex<Inner>,
    changes: watch::Sender<()>,
}

impl SharedTable {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Whether the table has a service or a challenge.
    pub fn is_needed(&self) -> bool {
        let builder = &self.lock().builder;
        builder.services + builder.challenges > 0
    }

    /// Returns a node's table as of this server's current state, unless that state is older than `min_index` or is in a
    /// recovery hold.
    pub fn for_node(&self, shared: &Shared, node: NodeId, min_index: u64) -> Option<NodeTable> {
        let (index, version) = self.refresh(shared)?;
        let is_ingress = matches!(version.tables.internal.get(&EntryKey::Node(node)).map(|entry| &**entry), Some(Entry::Node(peer)) if peer.ingress);
        (index >= min_index).then(|| NodeTable {
            id: (version.serial, is_ingress),
            version,
        })
    }

    /// Updates the table if it is behind, and returns it with the state index that it reflects.
    fn refresh(&self, shared: &Shared) -> Option<(u64, Arc<Version>)> {
        let mut inner = self.lock();
        // The state is read under the lock, so that the table never goes backwards.
        let state = shared.store.state();
        let clock = &shared.store.env.clock;
        if state.is_in_recovery_hold() {
            return None;
        }
        let index = state.index;
        let now = clock.monotonic();
        let recheck = now >= inner.builder.recheck_at;
        let is_batch_due = |builder: &Builder| builder.batch_due_at().is_some_and(|at| now >= at);
        if recheck || is_batch_due(&inner.builder) || index != inner.builder.state.index {
            // If the update panics, the next one starts from an empty builder instead of a partly updated one.
            let mut builder = std::mem::take(&mut inner.builder);
            if recheck {
                builder.recheck_at = now + RECHECK_INTERVAL;
            }
            // Visitors log in at this server, which is known to be running.
            let own = state.servers.get(&shared.store.status().server);
            let url =
                own.map(|row| server_url(&routing_table::dialable(&row.api), &shared.allow_hosts));
            let changed = builder.update(state, &shared.identity, url, clock.now(), recheck);
            if changed || is_batch_due(&builder) {
                builder.has_arrivals = false;
                builder.published_at = now;
                inner.serial += 1;
                let version = Version {
                    serial: inner.serial,
                    generation: index,
                    tables: builder.tables.clone(),
                    diffs: Mutex::default(),
                };
                builder.newest = Some(Arc::new(version));
                self.changes.send_replace(());
            }
            inner.builder = builder;
        }
        Some((index, inner.builder.newest.clone()?))
    }
}

/// Keeps the table up to date while any proxy is connected, until the gateway stops.
pub async fn run(shared: Arc<Shared>) {
    let table = &shared.proxies.table;
    let mut applied = shared.store.applied();
    let clock = &shared.store.env.clock;
    loop {
        let mut batch_due_at = None;
        if shared.proxies.acks.has_proxies() {
            batch_due_at = table
                .refresh(&shared)
                .and_then(|_| table.lock().builder.batch_due_at());
        } else if table.lock().builder.newest.is_some() {
            table.lock().builder = Builder::default();
        }
        let pause =
            batch_due_at.map_or(RECHECK_INTERVAL, |at| at.saturating_sub(clock.monotonic()));
        tokio::select! {
            () = shared.stop.cancelled() => return,
            changed = applied.changed() => if changed.is_err() { return },
            () = clock.sleep(pause) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connecting_nodes_wait_for_a_batch() {
        let id = NodeId(Default::default());
        let peer = |key: u8, down| {
            Some(Peer {
                id,
                address: "10.0.0.1".into(),
                tunnel_port: Some(7602),
                key_fingerprint: vec![key],
                ingress: true,
                down,
                drained: false,
            })
        };
        let mut builder = Builder::default();
        for (step, entry, is_urgent) in [
            ("connects", peer(1, false), false),
            ("goes down", peer(1, true), true),
            ("returns", peer(1, false), false),
            ("goes down again", peer(1, true), true),
            ("returns with another key", peer(2, false), true),
            ("is removed", None, true),
        ] {
            builder.has_arrivals = false;
            assert_eq!(builder.set_node(id, entry), is_urgent, "{step}");
            assert_eq!(builder.batch_due_at().is_none(), is_urgent, "{step}");
        }
    }
}
