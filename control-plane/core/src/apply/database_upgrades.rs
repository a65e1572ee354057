//! Applies the steps of a change of a database's version. [`crate::databases::upgrade`] describes them.

use optimus_common::DeploymentId;
use optimus_common::spec::WorkloadSpec;

use super::deployments::DeploymentParams;
use super::*;
use crate::databases::{self, upgrade};

/// Number of earlier versions that are remembered for their backups.
const FORMER_SERVERS_MAX: usize = 16;

impl Applier<'_> {
    pub(super) fn change_version(
        &mut self,
        key: WorkloadKey,
        change: UpgradeChange,
    ) -> ApplyResult {
        let running = upgrade::in_progress(self.state, &key).cloned();
        let current = self.state.workload(&key).map(|workload| workload.release);
        let result = match (change, running) {
            (
                UpgradeChange::Advance {
                    phase,
                    release,
                    error,
                    deployment,
                },
                Some(row),
            ) if row.phase == phase && current == Some(release) => {
                Ok(self.end_upgrade_phase(&key, row, error, deployment))
            }
            (UpgradeChange::Advance { .. }, _) => Ok(None),
            (UpgradeChange::Revert { .. }, Some(row)) if row.is_revert() => Ok(None),
            (UpgradeChange::Revert { deployment }, Some(row)) => {
                Ok(self.end_upgrade_phase(&key, row, Some(Reason::Cancelled), deployment))
            }
            (_, Some(_)) => return ApplyResult::Refused(DatabaseError::Upgrading(key).into()),
            (UpgradeChange::Start { version, image }, None) => {
                upgrade::plan(self.state, &key, &version, image.as_deref())
                    .map(|server| self.begin_upgrade(&key, server))
            }
            (UpgradeChange::Revert { .. }, None) => {
                upgrade::plan_revert(self.state, &key).map(|to| self.begin_upgrade(&key, to))
            }
            (UpgradeChange::OldDataRemoved, None) => {
                let row = self.state.databases.upgrades.get_mut(&key);
                Ok(row.and_then(|row| Arc::make_mut(row).old_data.take().map(drop)))
            }
            (UpgradeChange::Update { deployment }, None) => upgrade::check_idle(self.state, &key)
                .map(|()| {
                    self.restart(key.clone(), deployment, true);
                    Some(())
                }),
        };
        match result {
            Ok(Some(())) => self.done(),
            Ok(None) => self.unchanged(),
            Err(why) => ApplyResult::Refused(DatabaseError::Upgrade { key, why }.into()),
        }
    }

    fn begin_upgrade(&mut self, key: &WorkloadKey, to: DatabaseServer) -> Option<()> {
        let release = databases::release(self.state, key)?;
        let last = self.state.databases.upgrades.get(key);
        let row = Upgrade {
            phase: UpgradePhase::Waiting,
            since: self.at,
            from: DatabaseServer::of(&release.spec)?,
            to,
            release: release.number,
            error: None,
            old_data: last.and_then(|last| last.old_data.clone()),
            former: last.map(|last| last.former.clone()).unwrap_or_default(),
        };
        let message = format!(
            "changing from PostgreSQL {} to {}",
            row.from.version, row.to.version
        );
        self.put_upgrade(key, row, Some(message));
        Some(())
    }

    fn end_upgrade_phase(
        &mut self,
        key: &WorkloadKey,
        mut row: Upgrade,
        error: Option<Reason>,
        deployment: DeploymentId,
    ) -> Option<()> {
        use UpgradePhase::*;
        let base = self.state.release(key, row.release)?.clone();
        let (phase, step) = match row.phase {
            _ if error.is_some() => (Failed, None),
            Waiting if row.is_revert() => (Reverting, Some("upgrade-revert")),
            Waiting => (Dumping, Some("upgrade-dump")),
            Dumping => (Loading, Some("upgrade-load")),
            Loading | Reverting | Succeeded | Failed => (Succeeded, None),
        };
        if phase == Succeeded {
            // The last step has recorded the image that its tag stood for.
            row.to = DatabaseServer::of(&databases::release(self.state, key)?.spec)?;
            self.leave_version(key, &mut row);
        }
        let mut spec = WorkloadSpec::clone(&base.spec);
        if matches!(phase, Loading | Reverting | Succeeded) {
            upgrade::set_server(&mut spec, &row.to);
        }
        if let Some(step) = step {
            upgrade::set_step(&mut spec, step);
        }
        if (row.phase, phase) != (Waiting, Failed) {
            self.deploy_upgrade_release(&base, spec, deployment)?;
        }
        let message = match &error {
            Some(error) => Some(format!("stays on PostgreSQL {}: {error}", row.from.version)),
            None => {
                (phase == Succeeded).then(|| format!("starts on PostgreSQL {}", row.to.version))
            }
        };
        let row = Upgrade {
            phase,
            since: self.at,
            error,
            ..row
        };
        self.put_upgrade(key, row, message);
        Some(())
    }

    /// Records the data that stays in the volume, and starts a new series of backups. The earlier ones do not lead to the
    /// new data.
    fn leave_version(&mut self, key: &WorkloadKey, row: &mut Upgrade) {
        row.old_data = databases::volume_node(self.state, key).map(|node| OldData {
            server: row.from.clone(),
            node,
        });
        row.former.push(FormerServer {
            server: row.from.clone(),
            until: self.at,
        });
        let excess = row.former.len().saturating_sub(FORMER_SERVERS_MAX);
        row.former.drain(..excess);
        if let Some(volume) = VolumeKey::of_database(key) {
            self.record_removal(&volume, false);
        }
    }

    /// Deploys a release that nothing rolls back, because no other can run on the data.
    fn deploy_upgrade_release(
        &mut self,
        base: &Release,
        spec: WorkloadSpec,
        id: DeploymentId,
    ) -> Option<()> {
        let key = &base.key;
        let mut workload = Workload::clone(self.state.workload(key)?);
        let number = workload.newest + 1;
        let release = Release {
            number,
            secrets: self.state.secret_versions(key, &spec),
            spec: Arc::new(spec),
            created_at: self.at,
            force_restart: true,
            ..base.clone()
        };
        self.state
            .releases
            .insert((key.clone(), number), Arc::new(release));
        workload.stable = Some(number);
        let params = DeploymentParams {
            id,
            release: number,
            from: None,
            from_copies: workload.replicas,
            trigger: DeploymentTrigger::Restart,
            change: Some(ChangeKind::Edit),
        };
        self.start_deployment(&mut workload, params);
        self.put_workload(workload);
        self.state.databases.faults.remove(key);
        let at = self.at;
        let verdicts = self.verdicts_mut(key)?;
        verdicts.releases.clear();
        verdicts.watch = None;
        verdicts.releases.entry(number).or_default().ran_at = Some(at);
        Some(())
    }

    fn put_upgrade(&mut self, key: &WorkloadKey, row: Upgrade, message: Option<String>) {
        let upgrades = &mut self.state.databases.upgrades;
        upgrades.insert(key.clone(), Arc::new(row));
        if let Some(message) = message {
            self.event(EventKind::DatabaseUpgrade, &key.to_string(), &message, None);
        }
    }
}
