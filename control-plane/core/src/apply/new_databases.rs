//! Applies a restore that creates a database. [`crate::backups::new_database`] describes its phases.

use optimus_common::RunId;

use super::*;
use crate::backups::new_database;
use crate::state::{Epoch, EpochCause};

impl State {
    /// Returns the state in which a restore will deploy its database, once it has removed the one named `key`.
    #[must_use]
    pub fn without_database(&self, key: &WorkloadKey, at: Timestamp) -> State {
        let mut state = self.clone();
        for alloc in self.all_allocs_of(key) {
            state.remove_alloc(alloc.id);
        }
        let mut applier = Applier::new(&mut state, self.index, at);
        applier.remove_workload(key.clone());
        applier.finish_removal(key);
        if let Some(volume) = VolumeKey::of_database(key) {
            applier.remove_volume(&volume, false);
        }
        state
    }
}

impl Applier<'_> {
    /// Queues the restore, unless the database could not be deployed now.
    pub(super) fn request_new_database(
        &mut self,
        source: WorkloadKey,
        id: RunId,
        task: BackupTask,
        mut database: NewDatabase,
    ) -> ApplyResult {
        let is_repeated = |row: &Arc<BackupRow>| row.runs.iter().any(|run| run.id == id);
        if self.state.backups.get(&source).is_some_and(is_repeated) {
            return self.unchanged();
        }
        let before = self.state.clone();
        if database.replaces {
            *self.state = before.without_database(&database.key, self.at);
        }
        let trial = match new_database::check_name(self.state, &database.key) {
            Ok(_) => self.deploy(vec![database.deploy_item()]),
            Err(refusal) => ApplyResult::Refused(refusal.into()),
        };
        *self.state = before;
        if let ApplyResult::Refused(refusal) = trial {
            return ApplyResult::Refused(refusal);
        }
        let request = BackupStep::Request {
            id,
            task,
            trigger: Trigger::Request,
        };
        let result = self.backup_step(source.clone(), request);
        database.requested_by.clone_from(&self.actor);
        if let Some(row) = self.state.backups.get_mut(&source)
            && let Some(run) = Arc::make_mut(row).runs.iter_mut().find(|run| run.id == id)
        {
            Arc::make_mut(run).new_database = Some(Arc::new(database));
        }
        result
    }

    /// Applies a successful step: the agent has restored the data, or the database has started on it.
    pub(super) fn advance_new_database(
        &mut self,
        source: &WorkloadKey,
        row: &mut BackupRow,
        number: u64,
        outcome: BackupOutcome,
    ) -> Option<()> {
        let run = row.run(number)?.clone();
        let database = run.new_database.as_ref()?;
        match run.phase {
            BackupPhase::Working => {}
            // The agent's report may be repeated, and proves nothing about the start.
            BackupPhase::Starting => {
                new_database::start_result(self.state, &run, self.at)?.ok()?;
                return self.end_backup_run(source, row, number, Ok(outcome), None);
            }
            _ => return None,
        }
        let node = run.node?;
        let registered = self.register_restored_volume(database, node);
        if registered.is_ok()
            && let Some(error) = new_database::format_mismatch(database, &outcome.message)
        {
            return self.end_backup_run(source, row, number, Err(error.to_string().into()), None);
        }
        if let Err(refusal) = registered.and_then(|()| self.deploy_new_database(database)) {
            let message = format!(
                "{} was not created: {refusal}; its data is on node {} ({})",
                database.key,
                self.state.volume_node_name(node),
                outcome.message
            );
            return self.end_backup_run(source, row, number, Err(message.into()), None);
        }
        self.change_run(row, number, |run, at| {
            run.phase = BackupPhase::Starting;
            run.since = at;
            run.message = outcome.message.chars().take(BACKUP_MESSAGE_MAX).collect();
            run.trial = Some(database.deployment);
            run.cancelled = false; // A pending cancellation came too late.
        })
    }

    fn register_restored_volume(
        &mut self,
        database: &NewDatabase,
        node: NodeId,
    ) -> Result<(), CommandError> {
        if database.replaces {
            self.remove_replaced_volume(&database.key, node);
        }
        let key = new_database::check_name(self.state, &database.key)?;
        let volumes = vec![key.name.clone()];
        if let ApplyResult::Refused(refusal) = self.set_volume(Volume { key, node }) {
            return Err(refusal);
        }
        // The data continues none of the backups that a deleted database of this name has left.
        if let Some(row) = self.state.backups.get_mut(&database.key) {
            let (backup, until) = Default::default();
            let epoch = Epoch::new(self.at, volumes, EpochCause::Restored { backup, until });
            Arc::make_mut(row).begin_epoch(epoch);
        }
        Ok(())
    }

    /// Removes the volume of a replaced database. A node other than `node`, which has the new data, keeps its files.
    fn remove_replaced_volume(&mut self, database: &WorkloadKey, node: NodeId) -> Option<()> {
        let volume = VolumeKey::of_database(database)?;
        let former = self.state.volumes.get(&volume)?.node;
        let removed = self.remove_volume(&volume, false);
        if former != node && !matches!(removed, ApplyResult::Refused(_)) {
            let nodes = self.state.volume_leftovers.entry(volume).or_default();
            Arc::make_mut(nodes).insert(former);
        }
        Some(())
    }

    /// Deploys the database on behalf of the user who requested it.
    fn deploy_new_database(&mut self, database: &NewDatabase) -> Result<(), CommandError> {
        let leader = std::mem::replace(&mut self.actor, database.requested_by.clone());
        let deployed = self.deploy(vec![database.deploy_item()]);
        self.actor = leader;
        match deployed {
            ApplyResult::Refused(refusal) => Err(refusal),
            _ => Ok(()),
        }
    }
}
