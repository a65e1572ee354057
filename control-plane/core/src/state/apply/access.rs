//! Applies changes to users, roles and credentials, and writes the audit log.

use optimus_common::{Name, SessionId, UserName};

use super::*;
use crate::access::BuiltinRole;
use crate::future_timestamps::zero_if_future;
use crate::state::access::*;
use crate::state::audit::{Actor, Audit, AuditEntry, AuditResult, truncate_utf8};
use crate::state::{SecretScope, WrappedDataKey};

fn refused(refusal: AccessChangeError) -> ApplyResult {
    ApplyResult::Refused(CommandError::Access(refusal))
}

impl Applier<'_> {
    fn access(&mut self) -> &mut Access {
        Arc::make_mut(&mut self.state.access)
    }

    /// Records that permissions changed, and emits an event.
    fn permissions_changed(&mut self, subject: &str, what: EventDetail) -> ApplyResult {
        let index = self.index;
        self.access().changed = index;
        self.event(EventKind::AccessChanged, subject, what, None);
        self.done()
    }

    fn user(&self, name: &UserName) -> Result<User, ApplyResult> {
        let row = self.state.access.users.get(name).map(|row| User::clone(row));
        row.ok_or_else(|| refused(AccessChangeError::NoSuchUser(name.clone())))
    }

    pub(super) fn change_access(&mut self, change: AccessChange) -> ApplyResult {
        self.try_access(change).unwrap_or_else(|refusal| refusal)
    }

    fn try_access(&mut self, change: AccessChange) -> Result<ApplyResult, ApplyResult> {
        let at = self.at;
        Ok(match change {
            AccessChange::AddUser { name, password } => {
                if self.state.access.users.contains_key(&name) {
                    return Err(refused(AccessChangeError::UserExists(name)));
                }
                self.add_user(name, User { password, disabled: false, groups: Default::default(), identity: None, created_at: at })?
            }
            AccessChange::RemoveUser { name } => {
                self.user(&name)?;
                let access = self.access();
                access.users.remove(&name);
                retain(&mut access.bindings, |binding, _| binding.subject != Subject::User(name.clone()));
                retain(&mut access.keys, |_, key| key.user != name);
                retain(&mut access.sessions, |_, session| session.user != name);
                retain(&mut access.admissions, |_, admission| admission.user != name);
                self.permissions_changed(&format!("user/{name}"), EventDetail::UserRemoved)
            }
            AccessChange::SetUser { name, password, disabled, keep } => {
                let mut row = self.user(&name)?;
                let disabled = disabled.filter(|disabled| *disabled != row.disabled);
                if password.is_none() && disabled.is_none() {
                    return Ok(self.unchanged());
                }
                let what = EventDetail::UserSet { password: password.is_some(), disabled };
                row.password = password.or(row.password);
                row.disabled = disabled.unwrap_or(row.disabled);
                let keep = keep.filter(|_| !row.disabled);
                let access = self.access();
                access.users.insert(name.clone(), Arc::new(row));
                retain(&mut access.sessions, |id, session| session.user != name || keep == Some(*id));
                retain(&mut access.admissions, |_, admission| admission.user != name);
                self.permissions_changed(&format!("user/{name}"), what)
            }
            AccessChange::SetRole { name, permissions } => {
                if BuiltinRole::from_name(name.as_str()).is_some() {
                    return Err(refused(AccessChangeError::BuiltIn(name)));
                }
                let roles = &self.state.access.roles;
                if roles.len() >= ROLES_MAX && !roles.contains_key(&name) {
                    return Err(too_many("roles", ROLES_MAX as u64));
                }
                let row = Role { permissions };
                if roles.get(&name).is_some_and(|held| **held == row) {
                    return Ok(self.unchanged());
                }
                self.access().roles.insert(name.clone(), Arc::new(row));
                self.permissions_changed(&format!("role/{name}"), EventDetail::RoleSet)
            }
            AccessChange::RemoveRole { name } => {
                if !self.state.access.roles.contains_key(&name) {
                    let builtin = BuiltinRole::from_name(name.as_str()).is_some();
                    return Err(refused(if builtin { AccessChangeError::BuiltIn(name) } else { AccessChangeError::NoSuchRole(name) }));
                }
                if let Some(binding) = self.state.access.bindings.keys().find(|binding| binding.role == name) {
                    return Err(refused(AccessChangeError::RoleInUse(name, binding.clone())));
                }
                self.access().roles.remove(&name);
                self.permissions_changed(&format!("role/{name}"), EventDetail::RoleRemoved)
            }
            AccessChange::Bind(binding) => self.bind(binding)?,
            AccessChange::Unbind(binding) => {
                if self.access().bindings.remove(&binding).is_none() {
                    return Err(refused(AccessChangeError::NoSuchBinding(binding)));
                }
                self.permissions_changed(&subject(&binding.subject), EventDetail::Unbound(binding))
            }
            AccessChange::AddKey { id, mut key } => {
                self.user(&key.user)?;
                let access = self.access();
                retain(&mut access.keys, |_, held| held.expires_at.is_none_or(|until| until > at));
                if access.keys.len() >= KEYS_MAX {
                    return Err(too_many("API keys", KEYS_MAX as u64));
                }
                if access.keys.values().filter(|held| held.user == key.user).count() >= KEYS_PER_USER_MAX {
                    return Err(too_many("API keys of one user", KEYS_PER_USER_MAX as u64));
                }
                truncate_utf8(&mut key.label, TEXT_MAX);
                key.places.truncate(KEY_SCOPES_MAX);
                key.networks.truncate(KEY_NETWORKS_MAX);
                let what = EventDetail::KeyMade { id, label: key.label.clone() };
                let user = key.user.clone();
                access.keys.insert(id, Arc::new(ApiKey { created_at: at, ..key }));
                self.event(EventKind::AccessChanged, &format!("user/{user}"), what, None);
                self.done()
            }
            AccessChange::RemoveKey { id } => {
                let Some(key) = self.access().keys.remove(&id) else { return Err(refused(AccessChangeError::NoSuchKey(id))) };
                self.permissions_changed(&format!("user/{}", key.user), EventDetail::KeyRevoked { id, label: key.label.clone() })
            }
            AccessChange::OpenSession { id, session } => self.open_session(id, session)?,
            AccessChange::Refresh { id, family, presented, next, expires_at } => self.refresh(id, &family, &presented, next, expires_at),
            AccessChange::EndSession { id } => match self.access().sessions.remove(&id) {
                Some(_) => self.done(),
                None => return Err(refused(AccessChangeError::NoSuchSession(id))),
            },
            AccessChange::Used { keys, sessions } => {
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
                self.done()
            }
            AccessChange::AddSigningKey { key, after, vouches } => {
                let access = self.access();
                let signing = if vouches { &mut access.vouching } else { &mut access.signing };
                if signing.last().map(|newest| &newest.id) != after.as_ref() {
                    return Ok(self.unchanged());
                }
                signing.push(Arc::new(SigningKey { created_at: at, ..key }));
                let over = signing.len().saturating_sub(SIGNING_KEYS_KEPT);
                signing.drain(..over);
                self.done()
            }
            AccessChange::Vouched { name, issuer, subject, groups } => {
                let identity = Some((issuer, subject));
                let mut row = match self.state.access.users.get(&name) {
                    Some(row) if row.identity != identity => return Err(refused(AccessChangeError::Another(name))),
                    Some(row) if row.groups == groups => return Ok(self.unchanged()),
                    Some(row) => User::clone(row),
                    None => User { password: None, disabled: false, groups: Default::default(), identity, created_at: at },
                };
                row.groups = groups.into_iter().filter(|group| group.len() <= TEXT_MAX).take(GROUPS_MAX).collect();
                self.add_user(name, row)?
            }
            AccessChange::SetIssuer { url } => {
                if self.state.access.issuer == url {
                    return Ok(self.unchanged());
                }
                self.access().issuer = url;
                self.done()
            }
            AccessChange::SetProvider { name, provider, vault } => self.set_provider(name, provider, vault)?,
            AccessChange::RemoveProvider { name } => {
                if self.access().providers.remove(&name).is_none() {
                    return Err(refused(AccessChangeError::NoSuchProvider(name)));
                }
                self.permissions_changed(&format!("identity-provider/{name}"), EventDetail::ProviderRemoved)
            }
            AccessChange::Admit { hash, user } => {
                self.user(&user)?;
                let admissions = &mut self.access().admissions;
                retain(admissions, |_, admission| at.since(zero_if_future(admission.at, at)) < PENDING_LOGIN_TTL);
                let theirs = admissions.iter().filter(|(_, admission)| admission.user == user);
                let mut theirs: Vec<_> = theirs.map(|(hash, admission)| (admission.at, hash.clone())).collect();
                theirs.sort_unstable();
                for (_, oldest) in theirs.iter().take((theirs.len() + 1).saturating_sub(PENDING_LOGINS_PER_USER_MAX)) {
                    admissions.remove(oldest);
                }
                if admissions.len() >= PENDING_LOGINS_MAX {
                    return Err(too_many("programs that were let in and have not come", PENDING_LOGINS_MAX as u64));
                }
                admissions.insert(hash, ApprovedLogin { user, at });
                self.done()
            }
            AccessChange::OpenAdmitted { hash, id, session } => {
                let admission = self.access().admissions.remove(&hash);
                let good = |admission: &ApprovedLogin| {
                    at.since(zero_if_future(admission.at, at)) < PENDING_LOGIN_TTL && admission.user == session.user
                };
                if !admission.as_ref().is_some_and(good) {
                    return Err(refused(AccessChangeError::NotAdmitted));
                }
                self.open_session(id, session)?
            }
            AccessChange::ReplaceSigningKeys { key, vouching } => {
                let access = self.access();
                access.signing = vec![Arc::new(SigningKey { created_at: at, ..key })];
                access.vouching = vec![Arc::new(SigningKey { created_at: at, ..vouching })];
                self.event(EventKind::AccessChanged, "signing-keys", EventDetail::SigningKeysReplaced, None);
                self.done()
            }
        })
    }

    fn set_provider(
        &mut self,
        name: Name,
        mut row: IdentityProviderRow,
        vault: Option<WrappedDataKey>,
    ) -> Result<ApplyResult, ApplyResult> {
        let held = self.state.access.providers.get(&name).cloned();
        if held.is_none() && self.state.access.providers.len() >= PROVIDERS_MAX {
            return Err(too_many("identity providers", PROVIDERS_MAX as u64));
        }
        if let Some(vault) = vault {
            self.ensure_data_key(&SecretScope::cluster(), vault)?;
        }
        if row.secret.is_none() {
            row.secret = held.filter(|held| held.issuer == row.issuer).and_then(|held| held.secret.clone());
        }
        row.changed_at = self.at;
        self.access().providers.insert(name.clone(), Arc::new(row));
        Ok(self.permissions_changed(&format!("identity-provider/{name}"), EventDetail::ProviderSet))
    }

    fn add_user(&mut self, name: UserName, row: User) -> Result<ApplyResult, ApplyResult> {
        let known = self.state.access.users.contains_key(&name);
        if !known && self.state.access.users.len() >= USERS_MAX {
            return Err(too_many("users", USERS_MAX as u64));
        }
        self.access().users.insert(name.clone(), Arc::new(row));
        Ok(self.permissions_changed(&format!("user/{name}"), if known { EventDetail::UserRegrouped } else { EventDetail::UserAdded }))
    }

    fn bind(&mut self, binding: Binding) -> Result<ApplyResult, ApplyResult> {
        let access = &self.state.access;
        if let Subject::User(name) = &binding.subject {
            self.user(name)?;
        }
        if BuiltinRole::from_name(binding.role.as_str()).is_none() && !access.roles.contains_key(&binding.role) {
            return Err(refused(AccessChangeError::NoSuchRole(Name::clone(&binding.role))));
        }
        if access.bindings.contains_key(&binding) {
            return Ok(self.unchanged());
        }
        if access.bindings.len() >= BINDINGS_MAX {
            return Err(too_many("bindings", BINDINGS_MAX as u64));
        }
        let at = self.at;
        self.access().bindings.insert(binding.clone(), at);
        Ok(self.permissions_changed(&subject(&binding.subject), EventDetail::Bound(binding)))
    }

    fn open_session(&mut self, id: SessionId, mut session: Session) -> Result<ApplyResult, ApplyResult> {
        let (at, row) = (self.at, self.user(&session.user)?);
        if row.disabled {
            return Err(refused(AccessChangeError::NoSuchUser(session.user)));
        }
        truncate_utf8(&mut session.client, TEXT_MAX);
        truncate_utf8(&mut session.address, TEXT_MAX);
        let access = self.access();
        retain(&mut access.sessions, |_, held| held.expires_at > at);
        let mut theirs: Vec<_> = access.sessions_of(&session.user).map(|(id, held)| (held.used_at, *id)).collect();
        theirs.sort_unstable();
        for (_, oldest) in theirs.iter().take((theirs.len() + 1).saturating_sub(SESSIONS_PER_USER_MAX)) {
            access.sessions.remove(oldest);
        }
        if row.identity.is_some() {
            let ends = at + FEDERATED_SESSION_TTL;
            session.ends = Some(session.ends.map_or(ends, |sooner| sooner.min(ends)));
        }
        session.expires_at = session.ends.map_or(session.expires_at, |ends| ends.min(session.expires_at));
        access.sessions.insert(id, Arc::new(Session { created_at: at, used_at: at, before: None, ..session }));
        Ok(self.done())
    }

    /// Rotates a refresh token. The result is always `Done`; the caller reads the session to see whether the token was
    /// accepted.
    fn refresh(&mut self, id: SessionId, family: &[u8], presented: &[u8], next: Vec<u8>, expires_at: Timestamp) -> ApplyResult {
        let at = self.at;
        let goes_on = |session: &&mut Arc<Session>| !session.browser && session.expires_at > at && session.family_hash == family;
        let Some(session) = self.access().sessions.get_mut(&id).filter(goes_on) else { return self.done() };
        if session.secret_hash == presented {
            let session = Arc::make_mut(session);
            session.before = Some((std::mem::replace(&mut session.secret_hash, next), at));
            session.used_at = at;
            session.expires_at = session.ends.map_or(expires_at, |ends| ends.min(expires_at));
            return self.done();
        }
        // The previous response was lost if the token it contained has not been used.
        let again = |(before, replaced_at): &(Vec<u8>, Timestamp)| *before == presented && at.since(*replaced_at) <= REFRESH_REUSE_WINDOW;
        if session.secret_hash == next && session.before.as_ref().is_some_and(again) {
            return self.done();
        }
        let (user, address) = (session.user.clone(), session.address.clone());
        self.access().sessions.remove(&id);
        self.event(EventKind::AccessChanged, &format!("user/{user}"), EventDetail::TokenCopied { address }, None);
        self.done()
    }

    /// Applies a command and appends its audit entry, atomically.
    pub(super) fn apply_audited(&mut self, actor: Actor, command: Command) -> ApplyResult {
        self.actor = Some(actor.who.clone());
        let named = super::audit::audit_subject(&command);
        let target = super::audit::audit_target(&command);
        let before = target.as_ref().map(|target| target.snapshot(self.state));
        let answer = self.dispatch(command);
        if is_injected("refusals-untold") && matches!(answer, ApplyResult::Refused(_)) {
            return answer;
        }
        let after = target.as_ref().map(|target| target.snapshot(self.state));
        let result = match &answer {
            ApplyResult::Done { .. } | ApplyResult::Deployed { .. } => AuditResult::Done,
            ApplyResult::Unchanged { .. } => AuditResult::Unchanged,
            ApplyResult::Refused(refusal) => AuditResult::Refused(refusal.clone()),
        };
        let change = before.zip(after).filter(|(before, after)| before != after);
        self.audit(vec![AuditEntry { at: self.at, actor, named, result, change, times: 1 }]);
        answer
    }

    /// Returns whether the actor is a user, as opposed to the holder of the admin token.
    pub(super) fn actor_is_user(&self) -> bool {
        self.actor.as_ref().is_some_and(|who| who.starts_with("user "))
    }

    pub(super) fn audit(&mut self, entries: Vec<AuditEntry>) -> ApplyResult {
        let audit: &mut Audit = Arc::make_mut(&mut self.state.audit);
        entries.into_iter().for_each(|entry| audit.push(entry));
        self.done()
    }
}

fn subject(subject: &Subject) -> String {
    match subject {
        Subject::User(name) => format!("user/{name}"),
        Subject::Group(name) => format!("group/{name}"),
    }
}
