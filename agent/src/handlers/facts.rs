//! Holds the node's current facts, and tracks whether the control plane has them.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use optimus_common::protocol::NodeFingerprint;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::link::handler::FactsHandler;
use crate::storage::config_files::ConfigFileRenderer;
use crate::storage::volumes::last_use;

pub struct NodeFacts {
    facts: watch::Sender<NodeFingerprint>,
    /// The facts last sent to the control plane.
    reported_facts: Mutex<Option<NodeFingerprint>>,
    /// Receives every change, because templates can refer to the facts.
    files: Arc<ConfigFileRenderer>,
    volumes_dir: PathBuf,
}

impl NodeFacts {
    pub fn new(
        facts: NodeFingerprint,
        files: Arc<ConfigFileRenderer>,
        volumes_dir: PathBuf,
    ) -> Self {
        files.set_node(&facts);
        NodeFacts {
            facts: watch::Sender::new(facts),
            reported_facts: Mutex::default(),
            files,
            volumes_dir,
        }
    }

    /// Updates the node's facts.
    pub fn set(&self, facts: NodeFingerprint) {
        self.files.set_node(&facts);
        self.facts.send_if_modified(|current| {
            let changed = *current != facts;
            *current = facts;
            changed
        });
    }
}

impl FactsHandler for NodeFacts {
    fn facts(&self) -> NodeFingerprint {
        let facts = self.facts.borrow().clone();
        *self.reported_facts.lock() = Some(facts.clone());
        facts
    }
    fn volume_uses(&self) -> BoxFuture<'_, Vec<(String, u64)>> {
        let dir = self.volumes_dir.clone();
        Box::pin(async move {
            let listing = tokio::task::spawn_blocking(move || last_use::list(&dir));
            listing.await.unwrap_or_default()
        })
    }
    fn facts_changed(&self) -> BoxFuture<'_, ()> {
        let mut facts = self.facts.subscribe();
        let latest = || self.reported_facts.lock().clone();
        Box::pin(async move {
            // Cannot fail: `self` owns the sender.
            let _ = facts
                .wait_for(|current| latest().is_none_or(|latest| latest != *current))
                .await;
        })
    }
}
