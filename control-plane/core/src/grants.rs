//! Evaluates the stored role bindings: what a principal may do, and in which scope. The same [`Grants`] authorize a
//! request, filter a list and explain a decision.

use optimus_common::{InvitationId, KeyId, Name, Timestamp, UserName};

use crate::access::{BuiltinRole, Permission, Permissions, Scope, parse_known_permissions};
use crate::state::access::Invitation;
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
        | SettingsDropped | MaintenanceChanged | DatabaseFailover | DatabaseStandby
        | DatabaseUpgrade | WorkloadStopped | WorkloadRemoved | ReplicaPlaced | ReplicaStarted
        | ReplicaReady | ReplicaNotReady | ReplicaExited | ReplicaStopped | ReplicaFailed
        | DeploymentShifted | DeploymentPromoted | DeploymentPaused | ReplicaUpdated
        | ReplicaOomKill | RunStarted | RunEnded | RunSkipped | SecretSet | ReplicaAttached
        | Backup | EnvironmentChanged | DeploymentHeld | DeploymentApproved | Council | Build => {}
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
    /// Returns whether `role` is a built-in or a stored role.
    pub fn has_role(&self, role: &Name) -> bool {
        BuiltinRole::from_name(role.as_str()).is_some() || self.roles.contains_key(role)
    }

    /// Returns an invitation if it can still be accepted.
    pub fn pending_invitation(&self, id: InvitationId, now: Timestamp) -> Option<&Invitation> {
        let invitation: &Invitation = self.invitations.get(&id)?;
        self.is_invitation_valid(invitation, now)
            .then_some(invitation)
    }

    /// Returns whether an invitation is unexpired, and its inviter could do now what accepting it does.
    pub fn is_invitation_valid(&self, invitation: &Invitation, now: Timestamp) -> bool {
        if invitation.expires_at <= now || !self.has_role(&invitation.role) {
            return false;
        }
        let Some(inviter) = &invitation.inviter else {
            return true;
        };
        let grants = Grants::for_user(self, inviter);
        let may = |permission: Permission, at: &Scope| {
            let key_allows = |id: &KeyId| {
                self.keys
                    .get(id)
                    .is_some_and(|key| key.allows(permission, at))
            };
            grants.find(permission, at).is_some()
                && invitation.inviter_key.as_ref().is_none_or(key_allows)
        };
        let mut required = self
            .permissions(&invitation.role)
            .iter()
            .chain([Permission::Access]);
        required.all(|permission| may(permission, &invitation.scope))
            && (!invitation.allows_sign_up || may(Permission::Access, &Scope::Everything))
    }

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
