//! Applies changes to users, roles and credentials, and writes the audit log.

use optimus_common::{Name, SessionId, UserName};

use super::*;
use crate::access::Rank;
use crate::ahead::known;
use crate::state::access::*;
use crate::state::audit::{Actor, Audit, AuditEntry, AuditResult, cut};
use crate::state::{Vault, VaultKey};

fn refused(refusal: AccessRefusal) -> Applied {
    Applied::Refused(Refusal::Access(refusal))
}

impl Step<'_> {
    fn access(&mut self) -> &mut Access {
        Arc::make_mut(&mut self.state.access)
    }

    /// Records that permissions changed, and emits an event.
    fn changed(&mut self, subject: &str, what: Happened) -> Applied {
        let index = self.index;
        self.access().changed = index;
        self.event(EventKind::AccessChanged, subject, what, None);
        self.done()
    }

    fn user(&self, name: &UserName) -> Result<User, Applied> {
        let row = self.state.access.users.get(name).map(|row| User::clone(row));
        row.ok_or_else(|| refused(AccessRefusal::NoSuchUser(name.clone())))
    }

    pub(super) fn change_access(&mut self, change: AccessChange) -> Applied {
        self.try_access(change).unwrap_or_else(|refusal| refusal)
    }

    fn try_access(&mut self, change: AccessChange) -> Result<Applied, Applied> {
        let at = self.at;
        Ok(match change {
            AccessChange::AddUser { name, password } => {
                if self.state.access.users.contains_key(&name) {
                    return Err(refused(AccessRefusal::UserExists(name)));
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
                self.changed(&format!("user/{name}"), Happened::UserRemoved)
            }
            AccessChange::SetUser { name, password, disabled, keep } => {
                let mut row = self.user(&name)?;
                let disabled = disabled.filter(|disabled| *disabled != row.disabled);
                if password.is_none() && disabled.is_none() {
                    return Ok(self.unchanged());
                }
                let what = Happened::UserSet { password: password.is_some(), disabled };
                row.password = password.or(row.password);
                row.disabled = disabled.unwrap_or(row.disabled);
                let keep = keep.filter(|_| !row.disabled);
                let access = self.access();
                access.users.insert(name.clone(), Arc::new(row));
                retain(&mut access.sessions, |id, session| session.user != name || keep == Some(*id));
                retain(&mut access.admissions, |_, admission| admission.user != name);
                self.changed(&format!("user/{name}"), what)
            }
            AccessChange::SetRole { name, permissions } => {
                if Rank::of(name.as_str()).is_some() {
                    return Err(refused(AccessRefusal::BuiltIn(name)));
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
                self.changed(&format!("role/{name}"), Happened::RoleSet)
            }
            AccessChange::RemoveRole { name } => {
                if !self.state.access.roles.contains_key(&name) {
                    let builtin = Rank::of(name.as_str()).is_some();
                    return Err(refused(if builtin { AccessRefusal::BuiltIn(name) } else { AccessRefusal::NoSuchRole(name) }));
                }
                if let Some(binding) = self.state.access.bindings.keys().find(|binding| binding.role == name) {
                    return Err(refused(AccessRefusal::RoleInUse(name, binding.clone())));
                }
                self.access().roles.remove(&name);
                self.changed(&format!("role/{name}"), Happened::RoleRemoved)
            }
            AccessChange::Bind(binding) => self.bind(binding)?,
            AccessChange::Unbind(binding) => {
                if self.access().bindings.remove(&binding).is_none() {
                    return Err(refused(AccessRefusal::NoSuchBinding(binding)));
                }
                self.changed(&subject(&binding.subject), Happened::Unbound(binding))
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
                cut(&mut key.label, TEXT_MAX);
                key.places.truncate(KEY_PLACES_MAX);
                key.networks.truncate(KEY_NETWORKS_MAX);
                let what = Happened::KeyMade { id, label: key.label.clone() };
                let user = key.user.clone();
                access.keys.insert(id, Arc::new(ApiKey { created_at: at, ..key }));
                self.event(EventKind::AccessChanged, &format!("user/{user}"), what, None);
                self.done()
            }
            AccessChange::RemoveKey { id } => {
                let Some(key) = self.access().keys.remove(&id) else { return Err(refused(AccessRefusal::NoSuchKey(id))) };
                self.changed(&format!("user/{}", key.user), Happened::KeyRevoked { id, label: key.label.clone() })
            }
            AccessChange::OpenSession { id, session } => self.open_session(id, session)?,
            AccessChange::Refresh { id, family, presented, next, expires_at } => self.refresh(id, &family, &presented, next, expires_at),
            AccessChange::EndSession { id } => match self.access().sessions.remove(&id) {
                Some(_) => self.done(),
                None => return Err(refused(AccessRefusal::NoSuchSession(id))),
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
                    Some(row) if row.identity != identity => return Err(refused(AccessRefusal::Another(name))),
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
                    return Err(refused(AccessRefusal::NoSuchProvider(name)));
                }
                self.changed(&format!("identity-provider/{name}"), Happened::ProviderRemoved)
            }
            AccessChange::Admit { hash, user } => {
                self.user(&user)?;
                let admissions = &mut self.access().admissions;
                retain(admissions, |_, admission| at.since(known(admission.at, at)) < ADMISSION_TTL);
                let theirs = admissions.iter().filter(|(_, admission)| admission.user == user);
                let mut theirs: Vec<_> = theirs.map(|(hash, admission)| (admission.at, hash.clone())).collect();
                theirs.sort_unstable();
                for (_, oldest) in theirs.iter().take((theirs.len() + 1).saturating_sub(ADMISSIONS_PER_USER_MAX)) {
                    admissions.remove(oldest);
                }
                if admissions.len() >= ADMISSIONS_MAX {
                    return Err(too_many("programs that were let in and have not come", ADMISSIONS_MAX as u64));
                }
                admissions.insert(hash, Admission { user, at });
                self.done()
            }
            AccessChange::OpenAdmitted { hash, id, session } => {
                let admission = self.access().admissions.remove(&hash);
                let good = |admission: &Admission| at.since(known(admission.at, at)) < ADMISSION_TTL && admission.user == session.user;
                if !admission.as_ref().is_some_and(good) {
                    return Err(refused(AccessRefusal::NotAdmitted));
                }
                self.open_session(id, session)?
            }
            AccessChange::ReplaceSigningKeys { key, vouching } => {
                let access = self.access();
                access.signing = vec![Arc::new(SigningKey { created_at: at, ..key })];
                access.vouching = vec![Arc::new(SigningKey { created_at: at, ..vouching })];
                self.event(EventKind::AccessChanged, "signing-keys", Happened::SigningKeysReplaced, None);
                self.done()
            }
        })
    }

    fn set_provider(&mut self, name: Name, mut row: Provider, vault: Option<Vault>) -> Result<Applied, Applied> {
        let held = self.state.access.providers.get(&name).cloned();
        if held.is_none() && self.state.access.providers.len() >= PROVIDERS_MAX {
            return Err(too_many("identity providers", PROVIDERS_MAX as u64));
        }
        if let Some(vault) = vault {
            self.take_vault(&VaultKey::of_the_cluster(), vault)?;
        }
        if row.secret.is_none() {
            row.secret = held.filter(|held| held.issuer == row.issuer).and_then(|held| held.secret.clone());
        }
        row.changed_at = self.at;
        self.access().providers.insert(name.clone(), Arc::new(row));
        Ok(self.changed(&format!("identity-provider/{name}"), Happened::ProviderSet))
    }

    fn add_user(&mut self, name: UserName, row: User) -> Result<Applied, Applied> {
        let known = self.state.access.users.contains_key(&name);
        if !known && self.state.access.users.len() >= USERS_MAX {
            return Err(too_many("users", USERS_MAX as u64));
        }
        self.access().users.insert(name.clone(), Arc::new(row));
        Ok(self.changed(&format!("user/{name}"), if known { Happened::UserRegrouped } else { Happened::UserAdded }))
    }

    fn bind(&mut self, binding: Binding) -> Result<Applied, Applied> {
        let access = &self.state.access;
        if let Subject::User(name) = &binding.subject {
            self.user(name)?;
        }
        if Rank::of(binding.role.as_str()).is_none() && !access.roles.contains_key(&binding.role) {
            return Err(refused(AccessRefusal::NoSuchRole(Name::clone(&binding.role))));
        }
        if access.bindings.contains_key(&binding) {
            return Ok(self.unchanged());
        }
        if access.bindings.len() >= BINDINGS_MAX {
            return Err(too_many("bindings", BINDINGS_MAX as u64));
        }
        let at = self.at;
        self.access().bindings.insert(binding.clone(), at);
        Ok(self.changed(&subject(&binding.subject), Happened::Bound(binding)))
    }

    fn open_session(&mut self, id: SessionId, mut session: Session) -> Result<Applied, Applied> {
        let (at, row) = (self.at, self.user(&session.user)?);
        if row.disabled {
            return Err(refused(AccessRefusal::NoSuchUser(session.user)));
        }
        cut(&mut session.client, TEXT_MAX);
        cut(&mut session.address, TEXT_MAX);
        let access = self.access();
        retain(&mut access.sessions, |_, held| held.expires_at > at);
        let mut theirs: Vec<_> = access.sessions_of(&session.user).map(|(id, held)| (held.used_at, *id)).collect();
        theirs.sort_unstable();
        for (_, oldest) in theirs.iter().take((theirs.len() + 1).saturating_sub(SESSIONS_PER_USER_MAX)) {
            access.sessions.remove(oldest);
        }
        if row.identity.is_some() {
            let ends = at + VOUCHED_FOR;
            session.ends = Some(session.ends.map_or(ends, |sooner| sooner.min(ends)));
        }
        session.expires_at = session.ends.map_or(session.expires_at, |ends| ends.min(session.expires_at));
        access.sessions.insert(id, Arc::new(Session { created_at: at, used_at: at, before: None, ..session }));
        Ok(self.done())
    }

    /// Rotates a refresh token. The result is always `Done`; the caller reads the session to see whether the token was
    /// accepted.
    fn refresh(&mut self, id: SessionId, family: &[u8], presented: &[u8], next: Vec<u8>, expires_at: Timestamp) -> Applied {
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
        let again = |(before, replaced_at): &(Vec<u8>, Timestamp)| *before == presented && at.since(*replaced_at) <= REFRESH_AGAIN;
        if session.secret_hash == next && session.before.as_ref().is_some_and(again) {
            return self.done();
        }
        let (user, address) = (session.user.clone(), session.address.clone());
        self.access().sessions.remove(&id);
        self.event(EventKind::AccessChanged, &format!("user/{user}"), Happened::TokenCopied { address }, None);
        self.done()
    }

    /// Applies a command and appends its audit entry, atomically.
    pub(super) fn acted(&mut self, actor: Actor, command: Command) -> Applied {
        self.actor = Some(actor.who.clone());
        let named = super::told::named(&command);
        let about = super::told::about(&command);
        let before = about.as_ref().map(|about| about.told(self.state));
        let answer = self.command(command);
        if planted("refusals-untold") && matches!(answer, Applied::Refused(_)) {
            return answer;
        }
        let after = about.as_ref().map(|about| about.told(self.state));
        let result = match &answer {
            Applied::Done { .. } | Applied::Deployed { .. } => AuditResult::Done,
            Applied::Unchanged { .. } => AuditResult::Unchanged,
            Applied::Refused(refusal) => AuditResult::Refused(refusal.clone()),
        };
        let change = before.zip(after).filter(|(before, after)| before != after);
        self.audit(vec![AuditEntry { at: self.at, actor, named, result, change, times: 1 }]);
        answer
    }

    /// Returns whether the actor is a user, as opposed to the holder of the admin token.
    pub(super) fn is_a_user(&self) -> bool {
        self.actor.as_ref().is_some_and(|who| who.starts_with("user "))
    }

    pub(super) fn audit(&mut self, entries: Vec<AuditEntry>) -> Applied {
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
