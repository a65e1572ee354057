//! Applies changes to sessions and approved logins.

use optimus_common::{KeyId, SessionId};

use super::*;
use crate::future_timestamps::zero_if_future;
use crate::state::audit::truncate_utf8;

impl Applier<'_> {
    pub(super) fn open_session(&mut self, id: SessionId, mut session: Session) -> ChangeResult {
        let at = self.at;
        let row = self.user(&session.user)?;
        if row.disabled {
            return Err(refused(AccessChangeError::NoSuchUser(session.user)));
        }
        truncate_utf8(&mut session.client, TEXT_MAX);
        truncate_utf8(&mut session.address, TEXT_MAX);
        let access = self.access();
        retain(&mut access.sessions, |_, existing| existing.expires_at > at);
        let mut user_sessions: Vec<_> = access
            .sessions_of(&session.user)
            .map(|(id, existing)| (existing.used_at, *id))
            .collect();
        user_sessions.sort_unstable();
        for (_, oldest) in user_sessions
            .iter()
            .take((user_sessions.len() + 1).saturating_sub(SESSIONS_PER_USER_MAX))
        {
            access.sessions.remove(oldest);
        }
        if row.identity.is_some() {
            let ends = at + FEDERATED_SESSION_TTL;
            session.max_expires_at = Some(
                session
                    .max_expires_at
                    .map_or(ends, |sooner| sooner.min(ends)),
            );
        }
        session.expires_at = session
            .max_expires_at
            .map_or(session.expires_at, |ends| ends.min(session.expires_at));
        access.sessions.insert(
            id,
            Arc::new(Session {
                created_at: at,
                used_at: at,
                previous_secret: None,
                ..session
            }),
        );
        Ok(self.done())
    }

    /// Rotates a refresh token. The result is always `Done`; the caller reads the session to see whether the token was
    /// accepted.
    pub(super) fn refresh(
        &mut self,
        id: SessionId,
        family: &[u8],
        presented: &[u8],
        next: Vec<u8>,
        expires_at: Timestamp,
    ) -> ApplyResult {
        let at = self.at;
        let is_refreshable = |session: &&mut Arc<Session>| {
            !session.browser && session.expires_at > at && session.family_hash == family
        };
        let Some(session) = self.access().sessions.get_mut(&id).filter(is_refreshable) else {
            return self.done();
        };
        if session.secret_hash == presented {
            let session = Arc::make_mut(session);
            session.previous_secret = Some((std::mem::replace(&mut session.secret_hash, next), at));
            session.used_at = at;
            session.expires_at = session
                .max_expires_at
                .map_or(expires_at, |ends| ends.min(expires_at));
            return self.done();
        }
        // The previous response was lost if the token it contained has not been used.
        let is_retry = |(before, replaced_at): &(Vec<u8>, Timestamp)| {
            *before == presented && at.since(*replaced_at) <= REFRESH_REUSE_WINDOW
        };
        if session.secret_hash == next && session.previous_secret.as_ref().is_some_and(is_retry) {
            return self.done();
        }
        let user = session.user.clone();
        let address = session.address.clone();
        self.access().sessions.remove(&id);
        self.event(
            EventKind::AccessChanged,
            &format!("user/{user}"),
            EventDetail::RefreshTokenReused { address },
            None,
        );
        self.done()
    }

    pub(super) fn record_use(
        &mut self,
        keys: Vec<KeyId>,
        sessions: Vec<SessionId>,
    ) -> ChangeResult {
        let at = self.at;
        let access = self.access();
        for id in keys {
            if let Some(key) = access.keys.get_mut(&id) {
                Arc::make_mut(key).used_at = Some(at);
            }
        }
        for id in sessions {
            if let Some(session) = access.sessions.get_mut(&id) {
                Arc::make_mut(session).used_at = at;
            }
        }
        Ok(self.done())
    }

    pub(super) fn approve_login(&mut self, hash: Vec<u8>, user: UserName) -> ChangeResult {
        let at = self.at;
        self.user(&user)?;
        let admissions = &mut self.access().approved_logins;
        retain(admissions, |_, admission| {
            at.since(zero_if_future(admission.at, at)) < PENDING_LOGIN_TTL
        });
        let user_logins = admissions
            .iter()
            .filter(|(_, admission)| admission.user == user);
        let mut user_logins: Vec<_> = user_logins
            .map(|(hash, admission)| (admission.at, hash.clone()))
            .collect();
        user_logins.sort_unstable();
        for (_, oldest) in user_logins
            .iter()
            .take((user_logins.len() + 1).saturating_sub(PENDING_LOGINS_PER_USER_MAX))
        {
            admissions.remove(oldest);
        }
        if admissions.len() >= PENDING_LOGINS_MAX {
            return Err(too_many(
                "programs that were let in and have not come",
                PENDING_LOGINS_MAX as u64,
            ));
        }
        admissions.insert(hash, ApprovedLogin { user, at });
        Ok(self.done())
    }

    pub(super) fn claim_approved_login(
        &mut self,
        hash: Vec<u8>,
        id: SessionId,
        session: Session,
    ) -> ChangeResult {
        let at = self.at;
        let admission = self.access().approved_logins.remove(&hash);
        let is_valid = |admission: &ApprovedLogin| {
            at.since(zero_if_future(admission.at, at)) < PENDING_LOGIN_TTL
                && admission.user == session.user
        };
        if !admission.as_ref().is_some_and(is_valid) {
            return Err(refused(AccessChangeError::LoginNotApproved));
        }
        self.open_session(id, session)
    }

    /// Ends the sessions and approved logins of the selected users, except the session `keep`.
    pub(super) fn end_logins(
        &mut self,
        is_selected: impl Fn(&UserName) -> bool,
        keep: Option<SessionId>,
    ) {
        let access = self.access();
        retain(&mut access.sessions, |id, session| {
            !is_selected(&session.user) || keep == Some(*id)
        });
        retain(&mut access.approved_logins, |_, login| {
            !is_selected(&login.user)
        });
    }

    /// At the limit, the sessions that expire first are forgotten.
    pub(super) fn end_admin_session(
        &mut self,
        id: SessionId,
        expires_at: Timestamp,
    ) -> ApplyResult {
        let now = self.at;
        let ended = &mut self.access().ended_admin_sessions;
        let mut kept: Vec<_> = ended.update(id, expires_at).into_iter().collect();
        kept.retain(|(_, until)| *until > now);
        kept.sort_by_key(|(_, until)| std::cmp::Reverse(*until));
        *ended = kept.into_iter().take(ENDED_ADMIN_SESSIONS_MAX).collect();
        self.done()
    }

    pub(super) fn end_session(&mut self, id: SessionId) -> ChangeResult {
        match self.access().sessions.remove(&id) {
            Some(_) => Ok(self.done()),
            None => Err(refused(AccessChangeError::NoSuchSession(id))),
        }
    }
}
