//! Wakes idle services when a proxy holds a request for them, and records that running ones are still in use.
//!
//! Proxies repeat their report every second while the use lasts, so a change that is dropped or fails needs no retry.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use optimus_common::routing::Traffic;
use optimus_common::{Timestamp, WorkloadKey};
use optimus_core::autoscaler::on_use;
use optimus_core::state::{Command, State};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::gateway::Shared;

/// Maximum number of services that wait for their change to be proposed. Further ones are dropped.
const PENDING_MAX: usize = 500;

/// The services whose use must be committed.
#[derive(Default)]
pub(super) struct UsedServices {
    pending: Mutex<BTreeSet<WorkloadKey>>,
    added: Notify,
}

impl UsedServices {
    /// Adds the services of one report. An older proxy names none, so its failed requests count as use too.
    pub fn add(&self, in_use: &[WorkloadKey], traffic: &[Traffic], state: &State, now: Timestamp) {
        let unserved = traffic
            .iter()
            .filter(|row| row.alloc.is_none() && row.counts.errors() > 0)
            .map(|row| &row.service);
        for key in in_use
            .iter()
            .chain(unserved)
            .filter(|key| on_use(state, key, now).is_some())
        {
            let mut pending = self.lock();
            if pending.len() < PENDING_MAX {
                pending.insert(key.clone());
            }
            self.added.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<WorkloadKey>> {
        self.pending.lock()
    }
}

/// Proposes the changes until the gateway stops.
pub async fn run(shared: Arc<Shared>) {
    let used = &shared.proxies.used;
    let store = &shared.store;
    let passes = async {
        loop {
            used.added.notified().await;
            let keys = std::mem::take(&mut *used.lock());
            let state = store.state();
            let now = store.env.clock.now();
            let commands: Vec<Command> = keys
                .iter()
                .filter_map(|key| on_use(&state, key, now))
                .map(Command::Autoscale)
                .collect();
            let results =
                join_all(commands.into_iter().map(|command| store.propose(command))).await;
            if let Some(error) = results.into_iter().find_map(Result::err) {
                tracing::debug!(%error, "failed to commit that a service is in use");
            }
        }
    };
    tokio::select! {
        () = shared.stop.cancelled() => {}
        () = passes => {}
    }
}
