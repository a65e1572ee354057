//! Lists the sessions and API keys that may open private sites.
//!
//! The list is derived from the access tables, so every way of losing access also ends site tokens.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use optimus_common::gate::Visitors;
use optimus_common::{Timestamp, UserName};

use crate::access::{Permission, Scope};
use crate::state::access::ApiKey;
use crate::state::{Access, State, Subject};

/// Maximum total number of scopes in the list, which must fit in one frame. Beyond it, the credentials that were used
/// longest ago are left out, and their tokens are refused.
const SCOPES_MAX: usize = 40_000;

pub fn visitors(state: &State, now: Timestamp) -> Visitors {
    let access = &*state.access;
    let viewable = viewable_scopes(access);
    let sessions = access
        .sessions
        .iter()
        .filter(|(_, session)| session.expires_at > now)
        .map(|(id, session)| (session.used_at, id.0, &session.user, None));
    let keys = access
        .keys
        .iter()
        .filter(|(_, key)| key.expires_at.is_none_or(|until| until > now))
        .map(|(id, key)| {
            let used_at = key.used_at.unwrap_or(key.created_at);
            (used_at, id.0, &key.user, Some(&**key))
        });
    let mut credentials: Vec<_> = sessions.chain(keys).collect();
    credentials.sort_by_key(|(used_at, ..)| Reverse(*used_at));

    let mut visitors = Visitors {
        index: state.index,
        scopes: BTreeMap::new(),
        ended_admin_sessions: access.ended_admin_sessions.keys().map(|id| id.0).collect(),
    };
    let mut size = 0;
    for (_, id, user, key) in credentials {
        let scopes = scopes_of(viewable.get(user).map_or(&[][..], Vec::as_slice), key);
        if scopes.is_empty() || size + scopes.len() > SCOPES_MAX {
            continue;
        }
        size += scopes.len();
        let names = scopes.into_iter().map(|scope| {
            let names = [scope.project(), scope.environment()];
            names.into_iter().flatten().cloned().collect()
        });
        visitors.scopes.insert(id, names.collect());
    }
    visitors
}

/// Returns the scopes that each enabled user may view.
fn viewable_scopes(access: &Access) -> BTreeMap<&UserName, Vec<&Scope>> {
    let mut by_subject: BTreeMap<&Subject, Vec<&Scope>> = BTreeMap::new();
    for binding in access.bindings.keys() {
        if access.permissions(&binding.role).contains(Permission::View) {
            let scopes = by_subject.entry(&binding.subject).or_default();
            scopes.push(&binding.scope);
        }
    }
    let enabled = access.users.iter().filter(|(_, user)| !user.disabled);
    enabled
        .map(|(name, user)| {
            let groups = user.groups.iter().cloned().map(Subject::Group);
            let mut scopes: Vec<&Scope> = Vec::new();
            for subject in groups.chain([Subject::User(name.clone())]) {
                if let Some(bound) = by_subject.get(&subject) {
                    scopes.extend_from_slice(bound);
                }
            }
            (name, scopes)
        })
        .collect()
}

/// Returns the parts of a user's scopes that a session, or the given key, may view.
fn scopes_of<'a>(granted: &[&'a Scope], key: Option<&'a ApiKey>) -> BTreeSet<&'a Scope> {
    let Some(key) = key else {
        return granted.iter().copied().collect();
    };
    // If two scopes overlap, one contains the other, so the overlap is one of them.
    let candidates = granted.iter().copied().chain(&key.scopes);
    candidates
        .filter(|scope| key.allows(Permission::View, scope))
        .filter(|scope| granted.iter().any(|wider| wider.covers(scope)))
        .collect()
}
