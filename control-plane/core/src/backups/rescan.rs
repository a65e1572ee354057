//! Finds the backups that were made after the point to which the cluster state was restored.
//!
//! The leader reads the catalog of each repository that a workload uses. Until then, its latest backup is unknown. The
//! rescan outlasts the recovery hold, because resuming may assign a volume to another node with a local repository.
//!
//! The leader also reads the repositories of a node that has the name of a removed storage node, because its disk may
//! have been erased.

use std::sync::Arc;

use optimus_common::backup::Catalog;
use optimus_common::spec::backup::destination::BackupDestination;
use optimus_common::{NodeId, Timestamp, WorkloadKey};

use super::attached::is_read_only;
use super::destinations::{is_lost_repository, node_for_destination, volume_node};
use super::{catalog_imports, policy};
use crate::state::{
    BACKUP_MESSAGE_MAX, BackupStep, Command, Feature, RescanAttempt, RescanStep, State,
};

/// The next step for a request that is refused because a repository [is being read](UnreadRepository::is_pending).
pub const RETRY_HINT: &str =
    "try again in a moment; `optimus status` shows the destinations that have not been read";

/// Keeps a command below the size limit of a Raft entry.
const SNAPSHOTS_PER_COMMAND: usize = 200;
const NO_REPOSITORY: &str = "the node was replaced, and the new node has no repository";

/// A repository that may have backups of a workload that the state lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadRepository {
    pub workload: WorkloadKey,
    pub to: Option<String>,
    /// The node that has the workload's data.
    writer: NodeId,
    /// A node that is up and can read the repository.
    pub reader: Option<NodeId>,
    /// The error of the last attempt.
    pub error: Option<String>,
    /// The time at which the repository's node joined, if it replaces a removed storage node.
    pub replaced_at: Option<Timestamp>,
}

/// Marks the backups on a removed node, so that they are verified once another node has its name.
pub(crate) fn mark_unconfirmed(state: &mut State, node_name: &str) {
    if !state.had(Feature::AttachedBackups) {
        return;
    }
    let to = BackupDestination::Node(node_name.to_owned()).to_string();
    for (key, mut row) in state.backups.clone() {
        if row.points.iter().any(|point| point.is_in(&to)) {
            Arc::make_mut(&mut row).unconfirmed.insert(to.clone(), None);
            state.backups.insert(key, row);
        }
    }
}

/// Returns the repositories of a workload that have not been read since their storage node was replaced.
pub fn unconfirmed(state: &State, key: &WorkloadKey) -> Vec<UnreadRepository> {
    let Some(row) = state.backups.get(key) else {
        return vec![];
    };
    row.unconfirmed
        .iter()
        .filter_map(|(to, error)| {
            let id = super::repository_host(state, Some(to.as_str()))?.ok()?;
            let host = state.nodes.get(&id)?;
            Some(UnreadRepository {
                workload: key.clone(),
                to: Some(to.clone()),
                writer: volume_node(state, key).unwrap_or(id),
                reader: host.up.then_some(id),
                error: error.clone(),
                replaced_at: Some(host.joined_at),
            })
        })
        .collect()
}

/// Starts a rescan for all workloads of a restored state.
pub fn begin(state: &mut State) {
    for (key, mut row) in state.backups.clone() {
        let changed = Arc::make_mut(&mut row);
        changed.restored_index = Some(state.index);
        changed.rescan = Some(vec![]);
        state.backups.insert(key, row);
    }
}

/// Returns the repositories of a workload that have not been read since the state was restored.
pub fn unread(state: &State, key: &WorkloadKey) -> Vec<UnreadRepository> {
    let row = state.backups.get(key);
    let Some((row, attempts)) = row.and_then(|row| Some((row, row.rescan.as_ref()?))) else {
        return vec![];
    };
    let newest = row.newest_in(None);
    let replica = state.allocs_of(key).find(|alloc| alloc.run);
    let writer = volume_node(state, key).or(replica.map(|alloc| alloc.node));
    let Some(writer) = writer.or(newest.map(|point| point.node)) else {
        return vec![];
    };
    let destinations: Vec<Option<String>> = match policy(state, key) {
        Some((_, policy)) => {
            let secondary = policy.secondary_destinations.iter().cloned().map(Some);
            std::iter::once(policy.to.clone())
                .chain(secondary)
                .collect()
        }
        None => vec![newest.and_then(|point| point.to.clone())],
    };

    destinations
        .into_iter()
        .filter(|to| !is_lost_repository(state, to.as_deref(), writer))
        .filter(|to| to.as_deref().is_none_or(|to| !is_read_only(state, key, to)))
        .filter_map(|to| {
            let reader = node_for_destination(state, to.as_deref(), writer).ok();
            let mut found = UnreadRepository {
                workload: key.clone(),
                reader: reader.filter(|node| state.is_node_up(*node)),
                to,
                writer,
                error: None,
                replaced_at: None,
            };
            let id = found.id();
            if let Some(attempt) = attempts.iter().find(|attempt| attempt.repository == id) {
                found.error = Some(attempt.error.clone()?);
            }
            Some(found)
        })
        .collect()
}

/// Returns the command that records a step of a workload's rescan.
pub fn command(key: &WorkloadKey, step: RescanStep) -> Command {
    Command::Backup {
        key: key.clone(),
        step: BackupStep::Rescan(step),
    }
}

impl UnreadRepository {
    /// Returns the same as [`crate::state::RecoveryPoint::repository`].
    pub fn id(&self) -> (Option<NodeId>, Option<String>) {
        let is_local = BackupDestination::is_local(self.to.as_deref());
        (is_local.then_some(self.writer), self.to.clone())
    }

    /// Returns whether the first attempt is under way, so that a short wait will reveal the latest backup.
    pub fn is_pending(&self) -> bool {
        self.reader.is_some() && self.error.is_none()
    }

    pub fn describe(&self) -> String {
        let name = match &self.to {
            Some(to) => format!("destination {}", BackupDestination::short(to)),
            None => "the local repository".to_owned(),
        };
        let cause = match (self.reader, &self.error) {
            (None, _) => "its node is down",
            (_, Some(error)) => error.as_str(),
            _ => "it is being read",
        };
        if self.replaced_at.is_some() {
            return format!(
                "the backups of {} have not been found in {name}: {cause}",
                self.workload
            );
        }
        format!(
            "{name} may have newer backups of {} than the restored cluster state lists: {cause}",
            self.workload
        )
    }

    /// Returns the command that records an attempt to read the repository.
    pub fn attempted(&self, error: Option<&str>) -> Command {
        let attempt = RescanAttempt {
            repository: self.id(),
            error: error.map(|error| error.chars().take(BACKUP_MESSAGE_MAX).collect()),
        };
        let step = match self.replaced_at.and(self.to.clone()) {
            Some(to) => RescanStep::ReplacementRead {
                to,
                error: attempt.error,
            },
            None => RescanStep::Attempted(attempt),
        };
        command(&self.workload, step)
    }

    /// Returns the commands that record that the replacement of a storage node has no repository. A destination that is
    /// still in use is read again, because its disk may be mounted later.
    pub fn record_absence(&self, state: &State) -> Vec<Command> {
        let is_used = policy(state, &self.workload).is_some_and(|(_, policy)| {
            policy.destinations().any(|to| Some(to) == self.to.as_ref())
        });
        let mut commands = self.drop_missing(state, None);
        if !is_used || self.error.as_deref() != Some(NO_REPOSITORY) {
            commands.push(self.attempted(is_used.then_some(NO_REPOSITORY)));
        }
        commands
    }

    /// Returns the commands that drop the records of the backups that are not in the catalog.
    fn drop_missing(&self, state: &State, catalog: Option<&Catalog>) -> Vec<Command> {
        let Some((row, to)) = state.backups.get(&self.workload).zip(self.to.as_ref()) else {
            return vec![];
        };
        let found = catalog.and_then(|catalog| catalog.workloads.get(&self.workload.workload));
        // An existing repository still has to free the data of deleted backups.
        let deleted = row.deleted.iter().filter(|_| catalog.is_none());
        let missing: Vec<String> = row
            .points
            .iter()
            .chain(deleted.map(|deleted| &deleted.point))
            .filter(|point| point.is_in(to))
            .map(|point| point.snapshot.clone())
            .filter(|id| {
                found.is_none_or(|found| found.snapshots.iter().all(|snapshot| snapshot.id != *id))
            })
            .collect();
        missing
            .chunks(SNAPSHOTS_PER_COMMAND)
            .map(|ids| RescanStep::Missing {
                to: to.clone(),
                snapshots: ids.to_vec(),
            })
            .map(|step| command(&self.workload, step))
            .collect()
    }

    /// Returns the commands that record the repository's catalog. `state` must be older than the catalog, so that a
    /// backup which expired meanwhile is not added again.
    pub fn record(&self, state: &State, catalog: &Catalog) -> Vec<Command> {
        let mut commands = vec![];
        let is_replaced = self.replaced_at.is_some();
        if is_replaced && catalog.omitted == 0 {
            commands.extend(self.drop_missing(state, Some(catalog)));
        }
        for (name, found) in &catalog.workloads {
            let key = WorkloadKey {
                workload: name.clone(),
                ..self.workload.clone()
            };
            let row = state.backups.get(&key);
            // A workload that was created after the restored point has no rescan of its own.
            if key != self.workload
                && (is_replaced || row.is_some_and(|row| row.restored_index.is_some()))
            {
                continue;
            }
            for mut import in catalog_imports(self.to.as_deref(), self.writer, found) {
                import.points.retain(|point| {
                    // A backup to the new node is recorded by its own run.
                    self.replaced_at.is_none_or(|at| point.at < at)
                        && row.is_none_or(|row| row.known_point(&point.snapshot).is_none())
                });
                if !import.points.is_empty() || import.last_number > 0 {
                    commands.push(command(&key, RescanStep::Found(import)));
                }
            }
        }
        commands.push(self.attempted(None));
        commands
    }
}
