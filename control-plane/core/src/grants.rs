//! Evaluates the stored role bindings: what a principal may do, and in which scope. The same [`Grants`] authorize a
//! request, filter a list and explain a decision.

use optimus_common::{Name, UserName};

use crate::access::{BuiltinRole, Permission, Permissions, Scope, parse_known_permissions};
use crate::state::{Access, Binding, Event, EventKind, Subject};

/// Returns the scope of an event. Reading the event requires the `events` permission in that scope.
pub fn event_scope(event: &Event) -> Scope {
    use EventKind::*;
    match event.kind {
        ClusterCreated | ClusterUpgraded | ServerJoined | ServerLeaving | ServerLeft
        | NodeJoined | NodeUp | NodeDown | NodeRemoved | CaRotation | ClockSkew | TokenCreated
        | TokenRefused | NodeChanged | NodeDraining | NodeDrained | Rebalanced | AccessChanged => {
            return Scope::Everything;
        }
        CertificateIssued | CertificateFailed => return Scope::Everything,
        Pipeline => {
            return Name::new(event.subject.as_str()).map_or(Scope::Everything, Scope::Project);
        }
        // The subject is a workload, `node/NAME` or `cluster`.
        AlertFiring | AlertResolved if event.subject.split('/').count() < 3 => {
            return Scope::Everything;
        }
        AlertFiring | AlertResolved => {}
        DeploymentStarted | DeploymentEnded | WorkloadScaled | AutoscaleLimited
        | WorkloadStopped | WorkloadRemoved | ReplicaPlaced | ReplicaStarted | ReplicaReady
        | ReplicaNotReady | ReplicaExited | ReplicaStopped | ReplicaFailed | DeploymentShifted
        | DeploymentPromoted | DeploymentPaused | ReplicaUpdated | ReplicaOomKill | RunStarted
        | RunEnded | RunSkipped | SecretSet | ReplicaAttached | Backup | EnvironmentChanged
        | DeploymentHeld | DeploymentApproved | Council | Build => {}
    }
    // Subjects look like `shop/prod/web-0` or `shop/prod`.
    let mut names = event.subject.split('/').map(|name| Name::new(name).ok());
    match (names.next().flatten(), names.next().flatten()) {
        (Some(project), Some(environment)) => Scope::Environment(project, environment),
        _ => Scope::Everything,
    }
}

/// The permissions granted by one role binding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    pub binding: Binding,
    pub permissions: Permissions,
}

/// All grants of a principal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grants(pub Vec<Grant>);

impl Grants {
    /// Returns the grants of a user and the user's groups. A disabled user has none.
    pub fn for_user(access: &Access, user: &UserName) -> Grants {
        match access.users.get(user) {
            Some(row) if !row.disabled => Self::for_user_even_if_disabled(access, user),
            _ => Grants::default(),
        }
    }

    /// Like [`Self::for_user`], but returns the grants that a disabled user would have if enabled again.
    pub fn for_user_even_if_disabled(access: &Access, user: &UserName) -> Grants {
        let Some(row) = access.users.get(user) else {
            return Grants::default();
        };
        let applies_to_user = |subject: &Subject| match subject {
            Subject::User(name) => name == user,
            Subject::Group(name) => row.groups.contains(name),
        };
        let bindings = access
            .bindings
            .keys()
            .filter(|binding| applies_to_user(&binding.subject));
        Grants(
            bindings
                .map(|binding| Grant {
                    binding: binding.clone(),
                    permissions: access.permissions(&binding.role),
                })
                .collect(),
        )
    }

    /// Returns a grant that allows `permission` in scope `at`, if there is one.
    pub fn find(&self, permission: Permission, at: &Scope) -> Option<&Grant> {
        self.0
            .iter()
            .find(|grant| grant.permissions.contains(permission) && grant.binding.scope.covers(at))
    }

    /// Returns whether `permission` is granted in at least one scope.
    pub fn allows_anywhere(&self, permission: Permission) -> bool {
        self.0
            .iter()
            .any(|grant| grant.permissions.contains(permission))
    }

    /// Returns whether the scope is visible: the principal has some permission in it or in a part of it.
    pub fn can_see(&self, at: &Scope) -> bool {
        self.0.iter().any(|grant| {
            grant.permissions != Permissions::default()
                && (grant.binding.scope.covers(at) || at.covers(&grant.binding.scope))
        })
    }
}

impl Access {
    /// Returns the permissions of a role. An unknown role has none.
    pub fn permissions(&self, role: &Name) -> Permissions {
        match BuiltinRole::from_name(role.as_str()) {
            Some(builtin) => builtin.permissions(),
            None => self
                .roles
                .get(role)
                .map(|role| parse_known_permissions(&role.permissions))
                .unwrap_or_default(),
        }
    }
}
