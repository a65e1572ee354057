//! Applies the rotation of a database's password, and keeps track of the data that a removed database leaves.
//!
//! A rotation has two commands. The first stores the password and gives it to the database's replica. The leader then
//! has the replica apply it, and retries until that succeeds. The second command gives it to the clients.

use optimus_common::spec::Kind;
use optimus_common::spec::database::{password_owner, password_secret};
use optimus_common::{DeploymentId, Name};

use super::*;
use crate::databases;

impl Applier<'_> {
    pub(super) fn change_database(
        &mut self,
        key: WorkloadKey,
        change: DatabaseChange,
    ) -> ApplyResult {
        if databases::release(self.state, &key).is_none() {
            return ApplyResult::Refused(DatabaseError::NotADatabase(key).into());
        }
        match change {
            DatabaseChange::RotatePassword {
                sealed,
                data_key,
                deployment,
            } => self.rotate_password(key, sealed, data_key, deployment),
            DatabaseChange::PasswordChanged {
                version,
                deployments,
            } => self.finish_rotation(&key, version, &deployments),
            DatabaseChange::RevealUrl => self.done(),
            DatabaseChange::Pair { version, change } => self.change_pair(&key, version, change),
            DatabaseChange::Checkup { faults } => {
                match faults.is_empty() {
                    true => self.state.databases.faults.remove(&key),
                    false => self.state.databases.faults.insert(key, faults),
                };
                self.done()
            }
            DatabaseChange::Upgrade(change) => self.change_version(key, change),
        }
    }

    fn rotate_password(
        &mut self,
        key: WorkloadKey,
        sealed: Vec<u8>,
        data_key: WrappedDataKey,
        deployment: DeploymentId,
    ) -> ApplyResult {
        if self.state.databases.rotations.contains_key(&key) {
            return self.unchanged();
        }
        if databases::upgrade::in_progress(self.state, &key).is_some() {
            return ApplyResult::Refused(DatabaseError::Upgrading(key).into());
        }
        let is_settled = self
            .state
            .workload(&key)
            .is_some_and(|row| !row.stopped && self.running_deployment(row).is_none());
        if !is_settled || databases::ready_replica(self.state, &key).is_none() {
            return ApplyResult::Refused(DatabaseError::NotReady(key).into());
        }
        let secret = SecretKey::for_workload(&key, &password_secret(&key.workload));
        if let Some(client) = self.client_in_unfinished_rollout(&secret) {
            return ApplyResult::Refused(DatabaseError::ClientRollingOut { key, client }.into());
        }
        if let refused @ ApplyResult::Refused(_) = self.set_secret(secret.clone(), sealed, data_key)
        {
            return refused;
        }
        let version = self.state.secrets.get(&secret).map_or(0, |row| row.newest);
        self.restart(key.clone(), deployment, false);
        self.repin(&key, &secret.name, version);
        let rotation = PasswordRotation {
            version,
            since: self.at,
        };
        self.state.databases.rotations.insert(key, rotation);
        self.done()
    }

    /// Finds a client whose old replicas would keep the old password, because its rollout may wait or be rolled back.
    fn client_in_unfinished_rollout(&self, secret: &SecretKey) -> Option<Name> {
        let uses_secret = |row: &Deployment| {
            let old = row
                .from_release
                .and_then(|from| self.state.release(&row.key, from));
            old.is_some_and(|old| old.secrets.contains_key(&secret.name))
        };
        self.state
            .workloads_in(&secret.scope.project, &secret.scope.environment)
            .filter(|_| self.state.had(Feature::Verdicts))
            .filter(|row| self.switched_deployment(row).is_none())
            .filter_map(|row| self.running_deployment(row))
            .filter(|row| row.phase.is_forward())
            .filter(|row| {
                matches!(
                    row.trigger,
                    DeploymentTrigger::Deploy | DeploymentTrigger::Retry
                ) || row.paused.is_some()
            })
            .find(|row| uses_secret(row))
            .map(|row| row.key.workload.clone())
    }

    fn finish_rotation(
        &mut self,
        key: &WorkloadKey,
        version: u64,
        deployments: &[(Name, DeploymentId)],
    ) -> ApplyResult {
        let rotation = self.state.databases.rotations.get(key);
        if rotation.is_none_or(|rotation| rotation.version != version) {
            return self.unchanged();
        }
        self.state.databases.rotations.remove(key);
        self.state.databases.faults.remove(key);
        let message = "the database accepts its new password".to_owned();
        self.event(EventKind::SecretSet, &key.to_string(), &message, None);
        let secret = password_secret(&key.workload);
        let workloads = self.state.workloads_in(&key.project, &key.environment);
        for row in workloads.cloned().collect::<Vec<_>>() {
            // A job's next run gets the new password, and a stopped workload must stay stopped.
            let is_running = !row.stopped
                && self
                    .state
                    .release(&row.key, row.release)
                    .is_some_and(|release| {
                        release.spec.kind != Kind::Job
                            && release
                                .secrets
                                .get(&secret)
                                .is_some_and(|pinned| *pinned != version)
                    });
            let deployment = deployments
                .iter()
                .find(|(name, _)| *name == row.key.workload);
            if let Some((_, id)) = deployment.filter(|_| is_running) {
                self.restart(row.key.clone(), *id, false);
            }
            self.repin(&row.key, &secret, version);
        }
        self.done()
    }

    /// Pins a password in all releases of a workload, because a rollback to the old one would lock it out.
    fn repin(&mut self, key: &WorkloadKey, secret: &str, version: u64) {
        let outdated = self.state.releases_of(key).filter(|release| {
            release
                .secrets
                .get(secret)
                .is_some_and(|pinned| *pinned != version)
        });
        for number in outdated.map(|release| release.number).collect::<Vec<_>>() {
            if let Some(release) = self.state.releases.get_mut(&(key.clone(), number)) {
                Arc::make_mut(release)
                    .secrets
                    .insert(secret.to_owned(), version);
            }
        }
    }

    /// Returns whether replicas of `release` still await the restart for a rotation. A rollback must not keep them.
    pub(super) fn has_replicas_with_old_password(&self, release: &Release) -> bool {
        let key = &release.key;
        let restarted_at = |(name, pinned): (&String, &u64)| {
            password_owner(name).filter(|_| release.spec.restarts_for_secret(name))?;
            let secret = self
                .state
                .secrets
                .get(&SecretKey::for_workload(key, name))?;
            let version = secret.versions.iter().find(|row| row.number == *pinned)?;
            let restart = self
                .state
                .releases_of(key)
                .find(|later| later.force_restart && later.created_at >= version.created_at)?;
            let was_repinned = release.created_at < version.created_at && *pinned > 1;
            was_repinned.then_some(restart.created_at)
        };
        self.state.had(Feature::Verdicts)
            && release.secrets.iter().filter_map(restarted_at).any(|at| {
                self.state.allocs_of(key).any(|alloc| {
                    alloc.run && alloc.release == release.number && alloc.created_at <= at
                })
            })
    }

    /// Remembers the format of a database that is ready, and so accepts writes, before any deployment has succeeded.
    pub(super) fn record_first_format(&mut self, key: &WorkloadKey, release: u64) -> Option<()> {
        let format = DataFormat::of(&self.state.release(key, release)?.spec)?;
        if self.state.had(Feature::DatabaseCare) && self.state.workload(key)?.stable.is_none() {
            self.state.databases.retained.insert(key.clone(), format);
        }
        Some(())
    }

    /// Remembers the format of the data that a database leaves behind. Call it before the workload's rows are deleted.
    pub(super) fn retain_database(&mut self, key: &WorkloadKey) {
        if let Some(format) = databases::data_format(self.state, key) {
            self.state.databases.retained.insert(key.clone(), format);
        }
        self.state.databases.faults.remove(key);
        let upgrade = self.state.databases.upgrades.get_mut(key);
        if let Some(upgrade) = upgrade.filter(|upgrade| !upgrade.phase.is_final()) {
            let upgrade = Arc::make_mut(upgrade);
            upgrade.phase = UpgradePhase::Failed;
            upgrade.error = Some(Reason::Cancelled);
        }
        // The next start applies the newest password, so only the clients still need it.
        if let Some(rotation) = self.state.databases.rotations.get(key).copied() {
            self.finish_rotation(key, rotation.version, &[]);
        }
    }

    /// Forgets the format and the copies of the data in a deleted volume.
    pub(super) fn forget_database(&mut self, volume: &VolumeKey) {
        if let Some(key) = databases::owner_of(volume) {
            self.state.databases.retained.remove(&key);
            self.forget_pair(&key);
            self.state.databases.upgrades.remove(&key);
        }
    }

    /// Deletes the passwords of an environment that has no workloads. A new database sets its own on retained data.
    pub(super) fn remove_database_passwords(&mut self, scope: &SecretScope) {
        retain(&mut self.state.secrets, |secret, _| {
            secret.scope != *scope || password_owner(&secret.name).is_none()
        });
    }
}
