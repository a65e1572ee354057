//! Stored workloads and their releases.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use optimus_common::commit::CommitInfo;
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::overrides::Overrides;
use optimus_common::{DeploymentId, Name, Timestamp, WorkloadId, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::tables::is_false;
use super::{AutoscaleRow, ReleaseOriginRecord, State};

pub const RELEASES_KEPT: usize = 20;
pub const WORKLOADS_MAX: usize = 100_000;
/// Maximum number of replicas per workload.
pub const REPLICAS_MAX: u32 = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    pub key: WorkloadKey,
    /// The target release, which should be running.
    pub release: u64,
    /// The highest release number assigned so far.
    pub newest: u64,
    /// The last release that was deployed successfully.
    #[serde(default)]
    pub stable: Option<u64>,
    /// The newest release from before cluster version 10. Its dynamic ports are open, like those of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_open_release: Option<u64>,
    /// The desired number of replicas.
    #[serde(rename = "copies")]
    pub replicas: u32,
    pub stopped: bool,
    /// Unset while the workload is not stopped, and for a stop from before cluster version 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_cause: Option<StopCause>,
    /// The workload is removed once its last replica is gone.
    pub removing: bool,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub revision: u64,
    /// The newest deployment that has started.
    #[serde(default)]
    pub deployment: Option<DeploymentId>,
    /// A deployment that may not start yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<DeploymentId>,
    /// Identifies the project file that last declared the workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<Arc<str>>,
    /// Present exactly while the target release has an autoscaling policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<Box<AutoscaleRow>>,
    /// Set in maintenance mode. It is not part of a release, so deployments and rollbacks do not change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Arc<Maintenance>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopCause {
    /// The workload stays stopped until a user starts it.
    User,
    /// A backup or a restore starts the workload again when it ends.
    Backup,
    /// The client that restores the stack starts the workload again.
    StackRestore,
}

/// The stop of a workload that has left its project file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dropped {
    /// The workload stops once these releases of its environment's workloads are live.
    Awaits(BTreeMap<Name, u64>),
    Stopped,
}

/// A period in which the ingress answers a workload's requests with status 503.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    pub since: Timestamp,
    pub by: Option<String>,
    /// HTML that takes the place of the release's maintenance page.
    pub page: Option<String>,
}

impl Workload {
    /// Returns whether the workload is stopped only for a backup or a restore.
    pub fn is_suspended(&self) -> bool {
        matches!(
            self.stop_cause,
            Some(StopCause::Backup | StopCause::StackRestore)
        )
    }

    /// Returns whether a change to the workload treats it as running. One that only a backup has stopped counts.
    pub fn is_meant_to_run(&self) -> bool {
        !self.stopped || self.stop_cause == Some(StopCause::Backup)
    }

    /// Derives the workload's ID from its immutable fields.
    pub fn id(&self) -> WorkloadId {
        let hash = blake3::hash(format!("workload {}\0{}", self.key, self.created_at.0).as_bytes());
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&hash.as_bytes()[..16]);
        WorkloadId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
    }
}

/// See [`Release::has_same_code`].
pub(crate) fn has_same_code(own: &WorkloadSpec, other: &WorkloadSpec) -> bool {
    if own.is_rebuild_of(other) {
        return own.run == other.run;
    }
    own.artifact == other.artifact
        && own.run == other.run
        && own.container().map(|c| (&c.image, &c.declared))
            == other.container().map(|c| (&c.image, &c.declared))
}

/// An immutable version of a workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub key: WorkloadKey,
    pub number: u64,
    pub spec: Arc<WorkloadSpec>,
    #[serde(default)]
    pub source: Option<Arc<str>>,
    pub created_at: Timestamp,
    /// Replicas must restart for this release, even if the spec would allow an in-place update.
    #[serde(rename = "fresh", default, skip_serializing_if = "is_false")]
    pub force_restart: bool,
    /// Pinned versions of the release's secrets, so that a rollback restores them too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, u64>,
    /// The environment has not admitted this release yet, so anything that starts it must wait for that.
    #[serde(default, skip_serializing_if = "is_false")]
    pub held: bool,
    /// The release of another environment from which this one was promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<ReleaseOriginRecord>,
    /// The commit that was deployed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<Arc<CommitInfo>>,
    /// How the spec differs from the project file. Unset if the release came from the file alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overrides: Option<Arc<Overrides>>,
    /// See [`State::is_compose_release`](super::State::is_compose_release).
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_from_compose: bool,
}

impl Release {
    pub fn is_from_pipeline(&self) -> bool {
        (self.commit.as_ref()).is_some_and(|commit| commit.is_from_pipeline())
    }

    /// Returns whether the release comes from a detected application, which has no project file of its own.
    pub fn has_generated_source(&self) -> bool {
        let header = optimus_common::spec::processes::GENERATED_HEADER;
        (self.source.as_deref()).is_some_and(|source| source.starts_with(header))
    }

    /// Returns whether both releases have the same spec and secret versions.
    pub fn is_equivalent_to(&self, other: &Release) -> bool {
        self.spec == other.spec && self.secrets == other.secrets
    }

    /// Returns whether both releases run the same upload or image with the same command.
    pub fn has_same_code(&self, other: &Release) -> bool {
        has_same_code(&self.spec, &other.spec)
    }

    /// Returns whether a replica of this release must restart to get the secret versions `secrets` of `spec`.
    pub fn secrets_require_restart(
        &self,
        spec: &WorkloadSpec,
        secrets: &BTreeMap<String, u64>,
    ) -> bool {
        let needs_restart =
            |name: &String| self.spec.restarts_for_secret(name) || spec.restarts_for_secret(name);
        self.secrets
            .keys()
            .chain(secrets.keys())
            .any(|name| self.secrets.get(name) != secrets.get(name) && needs_restart(name))
    }
}

impl State {
    /// Returns an environment's workloads in name order, without scanning other workloads.
    pub fn workloads_in<'s>(
        &'s self,
        project: &'s Name,
        environment: &'s Name,
    ) -> impl Iterator<Item = &'s Arc<Workload>> + 's {
        self.workloads_after(project, environment, None)
    }

    /// Like [`Self::workloads_in`], but starts after the key `after`, which may belong to another environment.
    pub fn workloads_after<'s>(
        &'s self,
        project: &'s Name,
        environment: &'s Name,
        after: Option<&WorkloadKey>,
    ) -> impl Iterator<Item = &'s Arc<Workload>> + use<'s> {
        // No valid name sorts before this one.
        let first = Name::new("a").ok().map(|workload| WorkloadKey {
            project: project.clone(),
            environment: environment.clone(),
            workload,
        });
        let from = first.map(|first| match after.filter(|after| **after >= first) {
            Some(after) => Bound::Excluded(after.clone()),
            None => Bound::Included(first),
        });
        let rows = from
            .map(|from| self.workloads.range((from, Bound::Unbounded)))
            .into_iter()
            .flatten();
        rows.take_while(move |(key, _)| key.project == *project && key.environment == *environment)
            .map(|(_, row)| row)
    }
}

/// Returns whether a replica of release `from` can be updated in place to `to`, without a restart.
pub fn can_update_in_place(state: &State, from: &Release, to: &Release) -> bool {
    let forces_restart = |number: u64| {
        state
            .release(&to.key, number)
            .is_none_or(|r| r.force_restart)
    };
    from.number != to.number
        && !from.secrets_require_restart(&to.spec, &to.secrets)
        && !(from.number + 1..=to.number).any(forces_restart)
        && !from.spec.must_restart_for(&to.spec)
}
