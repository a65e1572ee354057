//! Applies changes to invitations.
//!
//! Only a hash of an invitation's token is stored. A link that was created with an API key ends with that key. Each user can
//! have 100 pending invitations, and the cluster 500.

use optimus_common::InvitationId;

use super::*;

impl Applier<'_> {
    pub(super) fn invite(&mut self, id: InvitationId, invitation: Invitation) -> ChangeResult {
        // A short lifetime may have ended while the command was queued, which is no reason to refuse it.
        let access = &self.state.access;
        if !access.is_invitation_valid(&invitation, invitation.created_at) {
            return Err(refused(AccessChangeError::InvalidInvitation));
        }
        self.remove_void_invitations();
        let pending = &mut self.access().invitations;
        if pending.len() >= INVITATIONS_MAX {
            return Err(too_many("pending invitations", INVITATIONS_MAX as u64));
        }
        let of_inviter = pending
            .values()
            .filter(|other| other.inviter == invitation.inviter)
            .count();
        if of_inviter >= INVITATIONS_PER_USER_MAX {
            return Err(too_many(
                "pending invitations of one user",
                INVITATIONS_PER_USER_MAX as u64,
            ));
        }
        pending.insert(id, Arc::new(invitation));
        Ok(self.done())
    }

    pub(super) fn revoke_invitation(&mut self, id: InvitationId) -> ChangeResult {
        match self.access().invitations.remove(&id) {
            Some(_) => Ok(self.done()),
            None => Err(refused(AccessChangeError::InvalidInvitation)),
        }
    }

    /// Every refusal comes before the first change, so a failed attempt leaves the invitation usable.
    pub(super) fn accept_invitation(
        &mut self,
        id: InvitationId,
        user: UserName,
        password: Option<PasswordHash>,
    ) -> ChangeResult {
        let access = &self.state.access;
        let Some(invitation) = access.pending_invitation(id, self.at).cloned() else {
            return Err(refused(AccessChangeError::InvalidInvitation));
        };
        if access.bindings.len() >= BINDINGS_MAX {
            return Err(too_many("bindings", BINDINGS_MAX as u64));
        }
        if password.is_some() {
            if !invitation.allows_sign_up {
                return Err(refused(AccessChangeError::SignUpNotAllowed));
            }
            // A provider may name a user who does not exist yet. Roles granted to that name are meant for its programs.
            let is_reserved = access
                .providers
                .values()
                .any(|provider| provider.acts_as.as_ref() == Some(&user));
            if is_reserved {
                return Err(refused(AccessChangeError::UserExists(user)));
            }
            self.add_user(user.clone(), password)?;
        }
        self.bind(Binding {
            subject: Subject::User(user),
            scope: invitation.scope,
            role: invitation.role,
        })?;
        self.access().invitations.remove(&id);
        Ok(self.done())
    }

    /// Removes invitations as soon as they are void, so that restoring a user, role or binding does not revive them.
    pub(super) fn remove_void_invitations(&mut self) {
        let access = &self.state.access;
        let mut pending = access.invitations.clone();
        retain(&mut pending, |_, invitation| {
            access.is_invitation_valid(invitation, self.at)
        });
        self.access().invitations = pending;
    }
}
