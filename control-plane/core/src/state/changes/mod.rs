//! Stored changes. Each command that alters an environment records one, with a member for each workload that it altered.
//!
//! Changes are numbered per environment. The number of the change that deployed a release's code is the release's *unit*.
//! Edits, rotations and restarts keep the unit, so units order the versions of a workload's code.

mod results;
mod text;

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdSet;
use optimus_common::commit::CommitInfo;
pub use optimus_common::model::changes::ChangeKind;
use optimus_common::model::deployments::DeploymentPhase;
use optimus_common::{DeploymentId, Name, Reason, Timestamp, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{Deployment, EnvironmentKey, Release, State};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub kind: ChangeKind,
    pub at: Timestamp,
    /// The requester, as named in the audit log.
    pub by: Option<String>,
    pub commit: Option<Arc<CommitInfo>>,
    /// The pipeline run that made the change.
    pub run: Option<u64>,
    /// The secret versions that a rotation rolls out. They identify it, because it sends a command to each workload.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, u64>,
    pub members: OrdSet<Name>,
}

/// The part of a change that concerns one workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub kind: ChangeKind,
    /// The release that the workload ran, or `None` if it is new. A release whose rollout had not finished does not count.
    pub before: Option<u64>,
    pub after: u64,
    /// The unit of `after`.
    pub unit: u64,
    pub source: CodeSource,
    /// The deployment that decides the outcome. It may no longer be retained.
    pub deployment: Option<DeploymentId>,
    pub outcome: MemberOutcome,
    pub reason: Option<Reason>,
    /// The other workloads that its failure has affected.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub followers: BTreeMap<Name, Follower>,
}

/// The origin of the code that a deploy gave a workload. Members with the same source are rolled back together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CodeSource {
    /// The deploy's upload or commit.
    Upload,
    /// A new version of the image with this name.
    Image(String),
    /// The workload shares no new code with another.
    Own,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberOutcome {
    /// It waits for a build, an approval or the end of a freeze.
    Held,
    Running,
    Done,
    /// A later change replaced the rollout before it had finished.
    Superseded,
    /// It was superseded by a change that kept its code, and that succeeded.
    Continued,
    Failed,
    Cancelled,
    RollingBack,
    RolledBack,
}

/// A workload that was told to follow a rollback, or that was left alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follower {
    /// The release that it had at the time.
    pub release: u64,
    pub left_alone: Option<LeftAlone>,
}

/// Why a workload of a deploy does not return with the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum LeftAlone {
    #[error("it is a database")]
    Database,
    #[error("it runs other code; roll it back separately")]
    OtherCode,
    #[error("it does not run this deploy")]
    NotDeployed,
    #[error("it has changed since")]
    Changed,
    #[error("it is stopped")]
    Stopped,
    #[error("it has `update.auto_rollback = false`")]
    OptedOut,
    /// The failure must stay visible, and the run must be repeatable.
    #[error("its run failed")]
    FailedRun,
    #[error("the new image may have upgraded the data in its volume")]
    HasData,
    #[error("its previous release breaks on the migrated schema")]
    NewSchema,
    #[error("this is its first release")]
    FirstRelease,
    #[error("its previous release {0}")]
    NoTarget(Obstacle),
    #[error("its previous release cannot be restored, or would change nothing")]
    Refused,
}

/// Why a rollback does not choose a release. The text follows the release's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    #[error("is no longer retained")]
    Removed,
    #[error("never started")]
    NeverStarted,
    #[error("was rejected")]
    Rejected,
    #[error("was rolled back automatically")]
    RolledBack,
    #[error("was rolled back while its requests failed")]
    WasFailing,
    #[error("has had only failed runs")]
    FailedRuns,
    #[error("differs only in its secrets, and was never seen to work")]
    SharesFault,
    #[error("has another major version of the database")]
    OtherVersion,
    #[error("has a domain that another environment now serves")]
    ForeignHost,
    #[error("has code that was rolled back")]
    CodeLeft,
}

impl MemberOutcome {
    pub(crate) fn of(phase: DeploymentPhase) -> Self {
        match phase {
            DeploymentPhase::Held | DeploymentPhase::Building => MemberOutcome::Held,
            DeploymentPhase::Succeeded => MemberOutcome::Done,
            DeploymentPhase::Superseded => MemberOutcome::Superseded,
            DeploymentPhase::Failed => MemberOutcome::Failed,
            DeploymentPhase::Cancelled => MemberOutcome::Cancelled,
            DeploymentPhase::RollingBack => MemberOutcome::RollingBack,
            DeploymentPhase::RolledBack => MemberOutcome::RolledBack,
            _ => MemberOutcome::Running,
        }
    }

    /// Returns whether the member's code went live, and no rollback has left it.
    pub fn has_succeeded(self) -> bool {
        matches!(self, MemberOutcome::Done | MemberOutcome::Continued)
    }
}

impl CodeSource {
    fn of(release: &Release, before: Option<&Release>) -> Self {
        let spec = &release.spec;
        let image = |release: &Release| {
            let name = release.spec.container()?.image.clone();
            Some((name, release.spec.recorded_image().cloned()))
        };
        match spec.container() {
            _ if spec.database.is_some() => CodeSource::Own,
            _ if spec.artifact.is_some() => CodeSource::Upload,
            Some(container) if image(release) != before.and_then(image) => {
                CodeSource::Image(image_name(&container.image).to_owned())
            }
            _ => CodeSource::Own,
        }
    }
}

/// Returns an image reference without its tag and digest. A colon before the last slash belongs to a registry's port.
fn image_name(reference: &str) -> &str {
    let name = reference.split('@').next().unwrap_or(reference);
    name.rsplit_once(':')
        .filter(|(_, tag)| !tag.contains('/'))
        .map_or(name, |(name, _)| name)
}

impl Member {
    /// Returns whether two members of one change run code that was written for each other.
    pub fn belongs_with(&self, other: &Member) -> bool {
        self.source != CodeSource::Own && self.source == other.source
    }
}

/// The facts from which [`State::add_member`] creates a member.
pub(crate) struct NewMember<'a> {
    pub release: &'a Release,
    pub before: Option<u64>,
    /// The target release when the change was made, which may not have finished its rollout.
    pub replaces: Option<u64>,
    pub deployment: Option<DeploymentId>,
    pub outcome: MemberOutcome,
}

impl State {
    /// Returns a change of the workload's environment.
    pub fn change(&self, key: &WorkloadKey, number: u64) -> Option<&Arc<Change>> {
        self.changes
            .get(&(EnvironmentKey::for_workload(key), number))
    }

    pub fn changes_in(
        &self,
        environment: &EnvironmentKey,
    ) -> impl DoubleEndedIterator<Item = (u64, &Arc<Change>)> + use<'_> {
        let all = (environment.clone(), 0)..=(environment.clone(), u64::MAX);
        (self.changes.range(all)).map(|((_, number), change)| (*number, change))
    }

    pub fn member(&self, key: &WorkloadKey, number: u64) -> Option<&Arc<Member>> {
        self.change_members.get(&(key.clone(), number))
    }

    /// Returns the members of a change, in the order of their names.
    pub fn members(
        &self,
        environment: &EnvironmentKey,
        number: u64,
    ) -> impl Iterator<Item = (WorkloadKey, &Arc<Member>)> + use<'_> {
        let environment = environment.clone();
        let change = self.changes.get(&(environment.clone(), number));
        let names = change.into_iter().flat_map(|change| &change.members);
        names.filter_map(move |name| {
            let key = WorkloadKey {
                project: environment.project.clone(),
                environment: environment.environment.clone(),
                workload: name.clone(),
            };
            let member = self.member(&key, number)?;
            Some((key, member))
        })
    }

    /// Returns a workload's part in each of its changes, oldest first.
    pub fn changes_of(
        &self,
        key: &WorkloadKey,
    ) -> impl DoubleEndedIterator<Item = (u64, &Arc<Member>)> + use<'_> {
        let all = (key.clone(), 0)..=(key.clone(), u64::MAX);
        (self.change_members.range(all)).map(|((_, number), member)| (*number, member))
    }

    /// Like [`Self::changes_of`], but without scales and restarts.
    pub fn revisions_of(
        &self,
        key: &WorkloadKey,
    ) -> impl DoubleEndedIterator<Item = (u64, &Arc<Member>)> + use<'_> {
        (self.changes_of(key)).filter(|(_, member)| !member.kind.is_routine())
    }

    /// Returns the change whose outcome a deployment decides. A restart can decide that of the deploy before it.
    pub fn change_of(&self, deployment: &Deployment) -> Option<(u64, &Arc<Member>)> {
        (self.changes_of(&deployment.key))
            .filter(|(_, member)| member.deployment == Some(deployment.id))
            .min_by_key(|(_, member)| member.kind.is_routine())
    }

    pub fn unit_of(&self, key: &WorkloadKey, release: u64) -> Option<u64> {
        self.release_record(key, release)?.unit
    }

    /// Returns whether the current code of two workloads was deployed for each other.
    pub fn are_deployed_together(&self, one: &WorkloadKey, other: &WorkloadKey) -> bool {
        let member = |key: &WorkloadKey| {
            let unit = self.unit_of(key, self.workload(key)?.release)?;
            Some((unit, self.member(key, unit)))
        };
        member(one).zip(member(other)).is_some_and(|(one, other)| {
            // Before cluster version 9, only workloads of one upload have a unit, and none has a member.
            one.0 == other.0 && (one.1.zip(other.1)).is_none_or(|(a, b)| a.belongs_with(b))
        })
    }

    /// Stores a change that has no members yet, and returns its number.
    pub(crate) fn add_change(&mut self, environment: EnvironmentKey, change: Change) -> u64 {
        let last = self.changes_in(&environment).next_back();
        let number = last.map_or(1, |(number, _)| number + 1);
        self.changes.insert((environment, number), Arc::new(change));
        number
    }

    /// Adds a workload to a change, and gives a new release its unit.
    pub(crate) fn add_member(&mut self, number: u64, new: NewMember<'_>) {
        let key = &new.release.key;
        let environment = EnvironmentKey::for_workload(key);
        let Some(change) = self.changes.get_mut(&(environment, number)) else {
            return;
        };
        Arc::make_mut(change).members.insert(key.workload.clone());
        let kind = change.kind;
        let unit = self.assign_unit(number, kind, &new);
        let replaced = new.replaces.and_then(|number| self.release(key, number));
        let member = Member {
            kind,
            before: new.before,
            after: new.release.number,
            unit,
            source: match kind {
                ChangeKind::Deploy => CodeSource::of(new.release, replaced.map(Arc::as_ref)),
                _ => CodeSource::Own,
            },
            deployment: new.deployment,
            outcome: new.outcome,
            reason: None,
            followers: BTreeMap::new(),
        };
        self.change_members
            .insert((key.clone(), number), Arc::new(member));
    }

    /// A deploy begins a unit. Any other change keeps that of its code, unless it brings code of its own.
    fn assign_unit(&mut self, number: u64, kind: ChangeKind, new: &NewMember<'_>) -> u64 {
        let release = new.release;
        let key = &release.key;
        if let Some(unit) = self.unit_of(key, release.number) {
            return unit;
        }
        let replaced = new.replaces.and_then(|number| self.release(key, number));
        let earlier: Vec<_> = self.releases_of(key).collect();
        let base = (replaced.into_iter().chain(earlier.into_iter().rev()))
            .filter(|row| kind != ChangeKind::Deploy && row.has_same_code(release))
            .filter_map(|row| self.release_record(key, row.number))
            .find_map(|record| Some((record.unit?, record.is_edited || kind == ChangeKind::Edit)));
        let (unit, is_edited) = base.unwrap_or((number, false));
        self.set_unit(key, release.number, unit, is_edited);
        unit
    }

    pub(crate) fn set_unit(&mut self, key: &WorkloadKey, release: u64, unit: u64, is_edited: bool) {
        if !self.verdicts.contains_key(key) {
            self.verdicts.insert(key.clone(), self.verdicts_of(key));
        }
        if let Some(row) = self.verdicts.get_mut(key).map(Arc::make_mut) {
            let record = row.releases.entry(release).or_default();
            record.unit = Some(unit);
            record.is_edited = is_edited;
        }
    }

    pub(crate) fn member_mut(&mut self, key: &WorkloadKey, number: u64) -> Option<&mut Member> {
        let member = self.change_members.get_mut(&(key.clone(), number));
        member.map(Arc::make_mut)
    }

    /// Removes a workload from the changes whose number `is_removed` accepts.
    pub(crate) fn remove_members(&mut self, key: &WorkloadKey, is_removed: impl Fn(u64) -> bool) {
        let numbers = self.changes_of(key).map(|(number, _)| number);
        for number in numbers
            .filter(|number| is_removed(*number))
            .collect::<Vec<_>>()
        {
            self.change_members.remove(&(key.clone(), number));
            let id = (EnvironmentKey::for_workload(key), number);
            let Some(change) = self.changes.get_mut(&id).map(Arc::make_mut) else {
                continue;
            };
            change.members.remove(&key.workload);
            if change.members.is_empty() {
                self.changes.remove(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::image_name;

    #[test]
    fn image_name_has_neither_tag_nor_digest() {
        for (reference, name) in [
            ("app", "app"),
            ("app:2", "app"),
            ("host:5000/team/app", "host:5000/team/app"),
            ("host:5000/app:2@sha256:ab", "host:5000/app"),
        ] {
            assert_eq!(image_name(reference), name);
        }
    }
}
