//! The security policies of projects, and the settings of a workload that violate them.

use optimus_common::security_policy::{NON_ROOT_LABEL, SecurityPolicy, is_unprivileged_id};
use optimus_common::spec::{ContainerNetwork, MountSource, SandboxProfile, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};
use serde::{Deserialize, Serialize};

use super::{CommandError, Feature, State};

/// Maximum number of projects with a security policy.
pub const SECURITY_POLICIES_MAX: usize = 10_000;
/// Maximum number of workloads with a stored grant.
pub const PRIVILEGE_GRANTS_MAX: usize = 10_000;
/// Maximum number of privileges in a stored grant.
pub const GRANTED_PRIVILEGES_MAX: usize = 256;

/// The capabilities whose effects stay inside a container. `apply` depends on this list, so a change needs a [`Feature`].
const CONFINED_CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID IPC_LOCK KILL NET_BIND_SERVICE SETFCAP \
                                     SETGID SETPCAP SETUID SYS_CHROOT";

pub(crate) fn is_confined_capability(name: &str) -> bool {
    CONFINED_CAPABILITIES
        .split_whitespace()
        .any(|confined| confined == name)
}

/// A setting that a security policy forbids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PolicyViolation {
    #[error(
        "`user = \"{0}\"` selects root or its group; remove `user`, or set an unprivileged user"
    )]
    RootUser(String),
    #[error("`sandbox = \"none\"` is forbidden; remove it")]
    SandboxNone,
    #[error("capability {0} reaches beyond the container; remove it from `container.capabilities`")]
    Capability(String),
    #[error("only \"bridge\" and \"none\" are allowed as `container.network`; remove it")]
    SharedNetwork,
    #[error("it mounts the host path {0}; use a volume or a project file instead")]
    HostMount(String),
    #[error(
        "its backups use the host directory {0}; back up volumes to a node or a bucket instead"
    )]
    BackupDirectory(String),
    #[error(
        "it may run as root, because it was deployed before root was forbidden; deploy or restart it"
    )]
    UnverifiedUser,
    #[error("{0} access reaches beyond the container; remove the setting that requests it")]
    HostAccess(String),
    #[error("`container.groups` lists {0}, which is root's group; remove it")]
    RootGroup(String),
}

/// Returns the settings of `spec` that `policy` forbids.
fn forbidden_settings(policy: SecurityPolicy, spec: &WorkloadSpec) -> Vec<PolicyViolation> {
    let SecurityPolicy {
        forbid_root,
        forbid_sandbox_none,
        forbid_host_mounts,
    } = policy;
    let mut found = Vec::new();
    if forbid_root
        && let Some(user) = &spec.user
        && user.split(':').any(names_root)
    {
        found.push(PolicyViolation::RootUser(user.clone()));
    }
    // A container without a sandbox can become root through a setuid program of its image.
    let needs_sandbox = forbid_sandbox_none || (forbid_root && spec.container().is_some());
    if needs_sandbox && spec.runtime.sandbox == Some(SandboxProfile::None) {
        found.push(PolicyViolation::SandboxNone);
    }
    if let Some(container) = spec.container() {
        let root_group = container
            .options
            .groups
            .iter()
            .find(|name| names_root(name));
        if let Some(group) = root_group.filter(|_| forbid_root) {
            found.push(PolicyViolation::RootGroup(group.clone()));
        }
        // A capability such as SYS_ADMIN would circumvent each of the rules.
        if policy != SecurityPolicy::default() {
            let privileged = container
                .capabilities
                .iter()
                .filter(|name| !is_confined_capability(name));
            found.extend(privileged.cloned().map(PolicyViolation::Capability));
            let access = container
                .host_access()
                .into_iter()
                .map(|access| access.as_str().to_owned());
            found.extend(access.map(PolicyViolation::HostAccess));
        }
        if forbid_sandbox_none
            && matches!(
                container.network,
                ContainerNetwork::Host | ContainerNetwork::Named(_)
            )
        {
            found.push(PolicyViolation::SharedNetwork);
        }
        for mount in &container.mounts {
            if forbid_host_mounts && let MountSource::Path(path) = &mount.source {
                found.push(PolicyViolation::HostMount(path.clone()));
            }
        }
    }
    if forbid_host_mounts && let Some(backup) = &spec.backup {
        let places = backup
            .directories
            .iter()
            .chain(&backup.to)
            .chain(&backup.secondary_destinations);
        let directories = places.filter(|place| place.starts_with('/'));
        found.extend(directories.cloned().map(PolicyViolation::BackupDirectory));
    }
    found
}

/// Returns whether a user or group is `root`, or a number that a runtime could read as 0.
fn names_root(name: &str) -> bool {
    let digits = name.trim_start_matches(['-', '+']);
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    name == "root" || (is_number && !name.parse().is_ok_and(is_unprivileged_id))
}

/// Returns whether the spec alone determines the user ID, whatever the node and the image.
fn has_numeric_user(spec: &WorkloadSpec) -> bool {
    let user = spec.user.as_deref().and_then(|user| user.split(':').next());
    spec.container().is_some() && user.is_some_and(|user| user.parse::<u32>().is_ok())
}

fn refusal(key: &WorkloadKey, violations: Vec<PolicyViolation>) -> Option<CommandError> {
    (!violations.is_empty()).then(|| CommandError::SecurityPolicy {
        key: key.clone(),
        violations,
    })
}

impl State {
    pub fn security_policy(&self, project: &Name) -> SecurityPolicy {
        self.security_policies
            .get(project)
            .copied()
            .unwrap_or_default()
    }

    /// Returns the spec with [`NON_ROOT_LABEL`] set or removed as the project's policy requires, or `None` if the spec
    /// needs no change.
    pub fn with_policy_label(&self, project: &Name, spec: &WorkloadSpec) -> Option<WorkloadSpec> {
        let needs_label = self.security_policy(project).forbid_root && !has_numeric_user(spec);
        if !self.had(Feature::SecurityPolicies)
            || needs_label == spec.labels.contains_key(NON_ROOT_LABEL)
        {
            return None;
        }
        let mut spec = spec.clone();
        if needs_label {
            spec.labels
                .insert(NON_ROOT_LABEL.to_owned(), "true".to_owned());
        } else {
            spec.labels.remove(NON_ROOT_LABEL);
        }
        Some(spec)
    }

    /// Returns the violations of a spec that is already deployed.
    pub fn policy_violations(&self, project: &Name, spec: &WorkloadSpec) -> Vec<PolicyViolation> {
        let policy = self.security_policy(project);
        let mut found = forbidden_settings(policy, spec);
        let is_verified = has_numeric_user(spec) || spec.labels.contains_key(NON_ROOT_LABEL);
        if found.is_empty() && policy.forbid_root && !is_verified {
            found.push(PolicyViolation::UnverifiedUser);
        }
        found
    }

    /// Returns why `spec` may not be deployed, if the policy forbids it.
    pub fn policy_refuses_deploy(
        &self,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
    ) -> Option<CommandError> {
        refusal(
            key,
            forbidden_settings(self.security_policy(&key.project), spec),
        )
    }

    /// Returns why users may not start further replicas or commands with a spec that is already deployed.
    pub fn policy_refuses_use(
        &self,
        key: &WorkloadKey,
        spec: &WorkloadSpec,
    ) -> Option<CommandError> {
        refusal(key, self.policy_violations(&key.project, spec))
    }
}
