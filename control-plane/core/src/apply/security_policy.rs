//! Applies changes to security policies and grants, and enforces policies on existing releases.
//!
//! A new policy stops no replica. The cluster's own actions, such as replacing a lost replica or starting a workload
//! again after a backup, are therefore not checked.

use std::collections::BTreeSet;

use optimus_common::privilege::Privilege;
use optimus_common::security_policy::SecurityPolicy;
use optimus_common::{DeploymentId, Name};

use super::*;

/// Returns the reason of a run or a held deployment that the policy ends. The text is stored, so it must not change.
pub(super) fn policy_reason() -> Reason {
    Reason::Aborted {
        why: Some(
            "the release violates the project's security policy; see `optimus policy show`"
                .to_owned(),
        ),
    }
}

impl Applier<'_> {
    pub(super) fn set_security_policy(
        &mut self,
        project: &Name,
        policy: SecurityPolicy,
    ) -> ApplyResult {
        if self.state.security_policy(project) == policy {
            return self.unchanged();
        }
        let policies = &mut self.state.security_policies;
        if policy == SecurityPolicy::default() {
            policies.remove(project);
        } else if policies.len() < SECURITY_POLICIES_MAX || policies.contains_key(project) {
            policies.insert(project.clone(), policy);
        } else {
            return too_many("security policies", SECURITY_POLICIES_MAX as u64);
        }
        let rows = self
            .state
            .workloads
            .values()
            .filter(|row| row.key.project == *project);
        let workloads: Vec<Workload> = rows.map(|row| Workload::clone(row)).collect();
        for workload in workloads {
            self.enforce_on_held(workload);
        }
        self.done()
    }

    pub(super) fn change_grant(
        &mut self,
        key: WorkloadKey,
        privileges: BTreeSet<Privilege>,
        is_granted: bool,
    ) -> ApplyResult {
        let grants = &mut self.state.privilege_grants;
        let old = grants.get(&key).cloned().unwrap_or_default();
        let new = match is_granted {
            true => &old | &privileges,
            false => &old - &privileges,
        };
        if new == old {
            return self.unchanged();
        }
        if new.len() > GRANTED_PRIVILEGES_MAX {
            return too_many("privileges of a workload", GRANTED_PRIVILEGES_MAX as u64);
        }
        if old.is_empty() && grants.len() >= PRIVILEGE_GRANTS_MAX {
            return too_many("workloads with a grant", PRIVILEGE_GRANTS_MAX as u64);
        }
        if new.is_empty() {
            grants.remove(&key);
        } else {
            grants.insert(key, new);
        }
        self.done()
    }

    /// Enforces a new policy on a deployment that waits for its build or approval.
    fn enforce_on_held(&mut self, mut workload: Workload) {
        let key = workload.key.clone();
        let Some(held) = self
            .state
            .held_deployment(&workload)
            .map(|held| held.release)
        else {
            return;
        };
        self.label_release(&key, held);
        if self.refuse_release(&key, held).is_some() {
            self.drop_held(&mut workload, DeploymentPhase::Failed, policy_reason());
            workload.updated_at = self.at;
            workload.revision = self.index;
            self.put_workload(workload);
        }
    }

    /// Returns why the policy forbids a command that would start more processes of a workload's current release.
    pub(super) fn policy_refusal(&self, command: &Command) -> Option<CommandError> {
        match command {
            Command::Restart { key, .. } | Command::StartRun(JobRunRequest { key, .. }) => {
                self.refuse_release(key, self.state.workload(key)?.release)
            }
            Command::Scale { key, replicas, .. }
            | Command::Resize {
                key,
                replicas: Some(replicas),
                ..
            } => {
                let workload = self
                    .state
                    .workload(key)
                    .filter(|row| row.stopped || *replicas > row.replicas)?;
                self.state
                    .policy_refuses_use(key, &self.state.release(key, workload.release)?.spec)
            }
            Command::Backup {
                key,
                step:
                    BackupStep::Request {
                        task: BackupTask::BackupDirectories { directories, .. },
                        ..
                    },
            } if self.state.security_policy(&key.project).forbid_host_mounts => {
                Some(CommandError::SecurityPolicy {
                    key: key.clone(),
                    violations: directories
                        .iter()
                        .cloned()
                        .map(PolicyViolation::BackupDirectory)
                        .collect(),
                })
            }
            _ => None,
        }
    }

    pub(super) fn refuse_release(&self, key: &WorkloadKey, number: u64) -> Option<CommandError> {
        self.state
            .policy_refuses_deploy(key, &self.state.release(key, number)?.spec)
    }

    /// Subjects the future replicas of a release to the current policy.
    pub(super) fn label_release(&mut self, key: &WorkloadKey, number: u64) {
        let labelled = self
            .state
            .release(key, number)
            .and_then(|release| self.state.with_policy_label(&key.project, &release.spec));
        if let Some(spec) = labelled
            && let Some(release) = self.state.releases.get_mut(&(key.clone(), number))
        {
            Arc::make_mut(release).spec = Arc::new(spec);
        }
    }

    /// Restarts a workload at a user's request. The new replicas are subject to the current policy.
    pub(super) fn restart_under_policy(
        &mut self,
        key: &WorkloadKey,
        deployment: DeploymentId,
    ) -> ApplyResult {
        let result = self.restart(key.clone(), deployment, true);
        if let Some(release) = self
            .state
            .deployments
            .get(&deployment)
            .map(|row| row.release)
        {
            self.label_release(key, release);
        }
        result
    }
}
