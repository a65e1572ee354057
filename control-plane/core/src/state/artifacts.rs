//! Artifact metadata: digests, sizes and the servers that hold each file. The files themselves are not part of the
//! state.
//!
//! An artifact is **stored** once a majority of the servers hold it, and can then be deployed. It is kept while a
//! stored release refers to it, and for a while afterwards. [`collectable_artifacts`] lists those that can be removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use optimus_common::artifact::Digest;
use optimus_common::spec::WorkloadSpec;
use optimus_common::{Bytes, Span, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Feature, Release, State};
use crate::future_timestamps::is_far_future;

pub const ARTIFACTS_MAX: usize = 20_000;
/// Minimum time for which an unreferenced artifact is kept, since it may be about to be deployed.
pub const UNREFERENCED_MIN_AGE: Span = Span::secs(3600);
/// Maximum time for which an unreferenced artifact is kept.
pub const UNREFERENCED_MAX_AGE: Span = Span::secs(14 * 24 * 3600);
/// Total size of the unreferenced artifacts that are kept as a cache for later builds.
pub const UNREFERENCED_BYTES_MAX: Bytes = Bytes::mib(10 * 1024);
/// Maximum number of artifacts dropped by one command.
pub const DROPPED_MAX: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Artifact {
    /// Size of the file, or of all layers together.
    pub size: Bytes,
    /// Servers that have flushed the file, or every layer, to disk.
    pub holders: BTreeSet<u64>,
    pub created_at: Timestamp,
    /// Time at which the artifact was last deployed or returned as a build result.
    pub used_at: Timestamp,
    /// The build that produced the artifact. `None` for a source archive uploaded by a client.
    #[serde(rename = "made_of", default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<ArtifactProvenance>,
}

impl Artifact {
    /// Returns the artifacts whose files make up this one. An artifact with layers has no file of its own.
    pub fn layers(&self) -> &[Digest] {
        self.provenance.as_ref().map_or(&[], |built| &built.layers)
    }

    /// Returns the disk space that a server gains by deleting this artifact alone.
    pub fn own_size(&self) -> Bytes {
        match self.layers() {
            [] => self.size,
            _ => Bytes(0),
        }
    }
}

/// The inputs from which a build produced an artifact.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArtifactProvenance {
    pub source: Digest,
    /// Digest of the plan.
    pub plan: Digest,
    /// Versions of the build tools.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tools: BTreeMap<String, String>,
    /// The layers into which the build divided the artifact, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<Digest>,
}

/// A change to the artifact table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArtifactChange {
    /// A server has flushed the complete file to disk.
    #[serde(rename = "Held")]
    Stored {
        digest: Digest,
        size: Bytes,
        server: u64,
        #[serde(rename = "made_of")]
        provenance: Option<ArtifactProvenance>,
    },
    /// A server no longer has the file.
    Lost { digest: Digest, server: u64 },
    /// Removes unused artifacts. They are checked again when the change is applied.
    Drop { digests: Vec<Digest> },
    /// A server's disk is full. Removes unused artifacts, and then old releases with theirs, until `bytes` are freed.
    /// Changes nothing if that is not possible.
    Evict { bytes: Bytes },
}

impl State {
    /// Returns how many servers must hold an artifact for it to count as stored: a majority.
    pub fn holders_needed(&self) -> usize {
        self.servers
            .values()
            .filter(|server| !server.leaving)
            .count()
            / 2
            + 1
    }

    /// Returns whether only former servers hold the artifact, as after a restore. A new cluster has not recorded its server yet.
    pub fn is_lost(&self, artifact: &Artifact) -> bool {
        !self.servers.is_empty()
            && !(artifact.holders.iter()).any(|id| self.servers.contains_key(id))
    }

    /// Returns whether a part of the code of `spec` is lost.
    pub fn lacks_code(&self, spec: &WorkloadSpec) -> bool {
        (spec.artifacts()).any(|digest| {
            self.artifacts
                .get(&digest)
                .is_some_and(|row| self.is_lost(row))
        })
    }

    /// Returns whether no node can have the lost code of `spec` either, because none is older than the servers.
    pub(crate) fn is_code_gone(&self, spec: &WorkloadSpec) -> bool {
        let since = self.servers.values().map(|server| server.joined_at).min();
        self.lacks_code(spec)
            && !(self.nodes.values()).any(|node| node.up && Some(node.joined_at) < since)
    }

    /// Returns whether a majority of the servers hold the artifact, so that it survives the loss of any minority.
    pub fn is_stored(&self, artifact: &Artifact) -> bool {
        // A new cluster has not recorded its only server yet.
        let is_active_server = |id: &&u64| {
            self.servers.is_empty() || self.servers.get(*id).is_some_and(|server| !server.leaving)
        };
        artifact.holders.iter().filter(is_active_server).count() >= self.holders_needed()
    }

    /// Returns an artifact's digest and those of its layers.
    pub fn with_layers(&self, digest: Digest) -> impl Iterator<Item = Digest> + '_ {
        let layers = self.artifacts.get(&digest).map(|row| row.layers());
        std::iter::once(digest).chain(layers.into_iter().flatten().copied())
    }

    /// Returns the artifacts and layers that a release keeps.
    pub(crate) fn artifacts_of<'a>(
        &'a self,
        release: &'a Release,
    ) -> impl Iterator<Item = Digest> + 'a {
        // A change of a variable rebuilds a release from its source.
        let source = (release.spec.source_artifact()).filter(|_| self.had(Feature::BuildVariables));
        let digests = release.spec.artifacts().chain(source);
        digests.flat_map(|digest| self.with_layers(digest))
    }

    /// Returns the digests that `releases`, template sources and unfinished pipeline runs refer to.
    pub(crate) fn referenced_artifacts<'a>(
        &'a self,
        releases: impl Iterator<Item = &'a Arc<Release>>,
    ) -> BTreeSet<Digest> {
        let mut digests: BTreeSet<Digest> = releases
            .flat_map(|release| self.artifacts_of(release))
            .collect();
        let sources = self.template_sources.values();
        digests.extend(sources.filter_map(|source| Some(source.catalog.as_ref()?.digest)));
        for run in self.pipelines.runs.values().filter(|run| run.is_live()) {
            // A checkpoint holds the digest of the run's project file.
            let checkpoints = run.checkpoints.values().flat_map(BTreeMap::values);
            digests.extend(
                checkpoints
                    .filter_map(|value| value.parse::<Digest>().ok())
                    .chain(run.source)
                    .flat_map(|digest| self.with_layers(digest)),
            );
        }
        digests
    }
}

/// Returns the unreferenced artifacts that are too old or exceed the size budget, least recently used first.
pub fn collectable_artifacts(state: &State, now: Timestamp) -> Vec<Digest> {
    let referenced = state.referenced_artifacts(state.releases.values());
    let mut unreferenced: Vec<_> = state
        .artifacts
        .iter()
        .filter(|(digest, _)| !referenced.contains(digest))
        .collect();
    // The age of an artifact with a far-future timestamp is unknown, so only the size budget can evict it.
    let unused = |artifact: &Artifact| match is_far_future(artifact.used_at, now) {
        true => UNREFERENCED_MIN_AGE,
        false => now.since(artifact.used_at),
    };
    unreferenced.sort_by_key(|(digest, artifact)| (unused(artifact), **digest));
    let mut total_bytes = 0u64;
    let collectable = |(digest, artifact): (&Digest, &Arc<Artifact>)| {
        let unused = unused(artifact);
        total_bytes = total_bytes.saturating_add(artifact.own_size().0);
        let over_budget = total_bytes > UNREFERENCED_BYTES_MAX.0 && unused >= UNREFERENCED_MIN_AGE;
        (over_budget || unused >= UNREFERENCED_MAX_AGE).then_some(*digest)
    };
    let mut collectable: Vec<Digest> = unreferenced.into_iter().filter_map(collectable).collect();
    collectable.reverse();
    collectable.truncate(DROPPED_MAX);
    collectable
}
