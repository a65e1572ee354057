//! Artifact storage and replication on this server.
//!
//! ```text
//! a client or an agent -> Upload (verified, synced) -> ArtifactChange::Stored -> the other servers pull it
//!                                                                           -> stored: a majority holds it
//! an agent that needs one <- any server, which first pulls it if necessary
//! ```
//! Only digests, sizes and holders go through Raft. Each server reconciles its own files with the state
//! ([`reconciler`]) and fetches missing artifacts from a holder. The same replication therefore repairs a server that
//! joins or lost its disk. The leader drops unused artifacts.

pub mod catalog;
pub mod files;
mod layers;
mod pull;
pub mod reconciler;
pub mod sources;

use std::fs::File;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes as Body;
use futures_util::future::BoxFuture;
use optimus_common::artifact::Digest;
use optimus_common::model::builds::BuildPhase;
use optimus_common::{Bytes, WorkloadKey};
use optimus_core::state::{
    ApplyResult, Artifact, ArtifactChange, ArtifactProvenance, Build, Command, CommandError, State,
};
use optimus_host::failpoint;
use optimus_raft::{PeerError, PeerRpc, RaftNode};
use tokio::sync::Notify;

use crate::store::consensus::CoreMachine;
use crate::store::{ProposeError, Store};

pub use files::{ArtifactFiles, ReceiveError, Upload};
pub use layers::LayerError;
pub use pull::serve_chunk;

/// The artifact directory within a server's data directory.
pub const DIR: &str = "artifacts";
/// A file that is not in the state is kept this long, because it may be about to be registered.
const UNREGISTERED_TTL: Duration = Duration::from_secs(3600);
const UNREGISTERED_TTL_WHEN_FULL: Duration = Duration::from_secs(60);
/// Space that an eviction frees beyond what is missing, because the state grows meanwhile.
const EVICTION_MARGIN: u64 = 1 << 20;

/// Requests chunks of an artifact from another server.
pub trait ArtifactPeers: Send + Sync + 'static {
    fn request(
        &self,
        server: u64,
        body: Body,
        within: Duration,
    ) -> BoxFuture<'_, Result<Body, PeerError>>;
}

impl ArtifactPeers for RaftNode<CoreMachine> {
    fn request(
        &self,
        server: u64,
        body: Body,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Body, PeerError>> {
        Box::pin(RaftNode::call_peer(
            self,
            server,
            PeerRpc::Artifact,
            body,
            timeout,
        ))
    }
}

/// Error from recording an artifact in the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Refused(#[from] CommandError),
}

/// Error from [`Artifacts::obtain`].
#[derive(Debug, thiserror::Error)]
pub enum ObtainError {
    #[error("artifact {0} not found")]
    Unknown(Digest),
    #[error("no reachable server has a complete copy of artifact {digest}: {why}")]
    Nowhere { digest: Digest, why: String },
    #[error("failed to read artifact {digest}")]
    Read {
        digest: Digest,
        #[source]
        source: std::io::Error,
    },
}

/// One server's artifact store.
pub struct Artifacts {
    pub files: Arc<ArtifactFiles>,
    store: Store,
    /// Unset if there are no other servers.
    peers: OnceLock<Arc<dyn ArtifactPeers>>,
    /// Wakes the reconciler when an artifact is needed or has arrived.
    wake: Notify,
}

impl Artifacts {
    pub fn new(files: ArtifactFiles, store: Store) -> Arc<Self> {
        Arc::new(Artifacts {
            files: Arc::new(files),
            store,
            peers: OnceLock::new(),
            wake: Notify::new(),
        })
    }

    /// Sets the transport to the other servers. Only the first call has an effect.
    pub fn set_peers(&self, peers: Arc<dyn ArtifactPeers>) {
        let _ = self.peers.set(peers); // called once, at server startup
    }

    fn server_id(&self) -> u64 {
        self.store.status().server
    }

    /// Starts or resumes an upload. If the disk is full, unused artifacts and old releases make room for it.
    pub async fn receive(
        &self,
        digest: Digest,
        size: Bytes,
        offset: u64,
    ) -> Result<Upload, ReceiveError> {
        let mut started = self.files.receive(digest, size, offset).await;
        if let Err(ReceiveError::NoSpace { .. }) = started {
            self.remove_unregistered(UNREGISTERED_TTL_WHEN_FULL).await;
            started = self.files.receive(digest, size, offset).await;
        }
        let Err(ReceiveError::NoSpace { free, wanted }) = started else {
            return started;
        };
        let before = self.store.state();
        let bytes =
            Bytes((wanted.0 + files::RESERVED_SPACE + EVICTION_MARGIN).saturating_sub(free.0));
        let eviction = Command::Artifact(ArtifactChange::Evict { bytes });
        if let Err(error) = self.store.propose(eviction).await {
            tracing::warn!(%error, "failed to make room for an artifact");
        }
        let after = self.store.state();
        let releases = before.releases.len().saturating_sub(after.releases.len());
        if releases > 0 {
            tracing::warn!(
                releases,
                "removed old releases, because this server's disk is full"
            );
        }
        self.remove_dropped(before, after).await;
        self.files.receive(digest, size, offset).await
    }

    /// Deletes the files that are older than `ttl` and not in the state.
    async fn remove_unregistered(&self, ttl: Duration) {
        let files = self.files.clone();
        let state = self.store.state();
        let swept = tokio::task::spawn_blocking(move || {
            files.sweep(ttl, |digest| state.artifacts.contains_key(&digest))
        });
        if let Ok(Err(error)) = swept.await {
            tracing::warn!(%error, "failed to delete unused artifact files");
        }
    }

    /// Deletes the files of the artifacts that the state has lost between `before` and `after`.
    async fn remove_dropped(&self, before: Arc<State>, after: Arc<State>) {
        let files = self.files.clone();
        let removed = tokio::task::spawn_blocking(move || {
            let digests = before.artifacts.keys();
            let mut dropped = digests.filter(|digest| !after.artifacts.contains_key(*digest));
            dropped.try_for_each(|digest| {
                failpoint::hit(failpoint::ARTIFACT_REMOVED);
                files.remove(*digest)
            })
        });
        if let Ok(Err(error)) = removed.await {
            tracing::warn!(%error, "failed to delete unused artifact files");
        }
    }

    /// Records this server as a holder of an artifact, which makes the other servers fetch it.
    pub async fn register_held(
        &self,
        digest: Digest,
        size: Bytes,
        provenance: Option<ArtifactProvenance>,
    ) -> Result<(), RegisterError> {
        let change = ArtifactChange::Stored {
            digest,
            size,
            server: self.server_id(),
            provenance,
        };
        match self.store.propose(Command::Artifact(change)).await? {
            ApplyResult::Refused(refusal) => Err(refusal.into()),
            _ => Ok(()),
        }
    }

    /// Waits until a majority of the servers hold the artifact.
    pub async fn wait_until_stored(&self, digest: Digest) -> Result<(), ObtainError> {
        let mut applied = self.store.applied();
        loop {
            applied.mark_unchanged();
            let state = self.store.state();
            match state.artifacts.get(&digest) {
                Some(row) if state.is_stored(row) => return Ok(()),
                Some(_) => {}
                None => return Err(ObtainError::Unknown(digest)),
            }
            if applied.changed().await.is_err() {
                return Err(ObtainError::Nowhere {
                    digest,
                    why: "this server is stopping".into(),
                });
            }
        }
    }

    /// Opens the file of an artifact without layers, first fetching it from another server if necessary.
    pub async fn obtain(&self, digest: Digest) -> Result<(File, Artifact), ObtainError> {
        let state = self.store.state();
        let row = state
            .artifacts
            .get(&digest)
            .ok_or(ObtainError::Unknown(digest))?;
        if self.files.complete_size(digest) != Some(row.size) {
            self.pull(&state, digest, row)
                .await
                .map_err(|why| ObtainError::Nowhere { digest, why })?;
            self.wake.notify_one(); // so that the reconciler registers the new file
        }
        let file = self
            .files
            .read(digest)
            .map_err(|source| ObtainError::Read { digest, source })?;
        Ok((file, Artifact::clone(row)))
    }

    /// Whether a node needs an artifact for a replica, its replacement, a build or a rehearsal. Agents are served no
    /// other artifacts.
    pub fn is_needed_by(state: &State, node: optimus_common::NodeId, digest: Digest) -> bool {
        let uses_artifact = |key: &WorkloadKey, release| {
            state.release(key, release).is_some_and(|r| {
                let mut used = r.spec.artifacts().flat_map(|d| state.with_layers(d));
                used.any(|d| d == digest)
            })
        };
        // A node prefetches the next release's artifact while the previous release still runs there.
        let target_uses_artifact = |key: &WorkloadKey| {
            state
                .workload(key)
                .is_some_and(|workload| uses_artifact(key, workload.release))
        };
        let is_build_source = || {
            state
                .builds
                .values()
                .any(|build| is_building_on(build, node) && build.source == digest)
        };
        state.allocs_on(node).any(|alloc| {
            !alloc.has_ended()
                && (uses_artifact(&alloc.key, alloc.release) || target_uses_artifact(&alloc.key))
        }) || is_build_source()
            || optimus_core::deployments::rehearsal::releases_on(state, node)
                .any(|release| uses_artifact(&release.key, release.number))
    }
}

/// Whether `node` is currently running `build`.
pub fn is_building_on(build: &Build, node: optimus_common::NodeId) -> bool {
    build.phase == BuildPhase::Working && build.node == Some(node)
}
