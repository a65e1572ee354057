//! Checks a restore across a change of the database's version.

use optimus_common::spec::database::Engine;
use optimus_common::{Timestamp, WorkloadKey};

use super::drift;
use super::restores::agent_checks_version;
use crate::databases::data_format;
use crate::state::{FormerServer, RecoveryPoint, State};

/// Why a backup cannot be restored across a change of the version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    #[error(
        "the backup has data of PostgreSQL {0}, which the database no longer runs; restore it as a new database with `--as NAME`"
    )]
    OtherVersion(String),
    #[error(
        "the backup has data of {0} {1}, but the database runs another engine or version; restore it as a new database with `--as NAME`"
    )]
    OtherServer(Engine, String),
    #[error(
        "the backup is older than the database's last change of version, and its own version can be checked only while the database runs on a current agent; start the database, or restore the backup as a new database with `--as NAME`"
    )]
    UnknownVersion,
    #[error(
        "the database changed its version at {0}, and has no backup from between then and the requested time; choose an earlier or a later time"
    )]
    NoBackupSince(Timestamp),
}

/// Returns the server whose data a backup has, unless it is the current one.
pub fn former_server<'s>(
    state: &'s State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
) -> Option<&'s FormerServer> {
    let mut former = state.databases.upgrades.get(key)?.former.iter();
    let found = former.find(|former| point.taken_at() <= former.until)?;
    // The backup may be of a removed database of the same name.
    drift::origin(state, key, point)
        .is_none_or(|origin| {
            origin.engine == Engine::Postgres && origin.server.version == found.server.version
        })
        .then_some(found)
}

/// Refuses to restore `point` up to `at` if its WAL ends earlier, or if the database could not open the result.
pub fn check_restore(
    state: &State,
    key: &WorkloadKey,
    point: &RecoveryPoint,
    at: Option<Timestamp>,
    in_place: bool,
) -> Result<(), RestoreError> {
    let Some(FormerServer { server, until }) = former_server(state, key, point) else {
        let other = drift::other_origin(state, key, point).filter(|_| in_place);
        let server = other.map(|origin| (origin.engine, origin.server.version.clone()));
        return server.map_or(Ok(()), |(engine, version)| {
            Err(RestoreError::OtherServer(engine, version))
        });
    };
    if at > Some(*until) {
        return Err(RestoreError::NoBackupSince(*until));
    }
    let is_current = data_format(state, key).is_some_and(|own| own.version == server.version);
    if !in_place || is_current {
        return Ok(());
    }
    // Without a recorded origin, the backup may be of a removed database or of another cluster.
    match drift::origin(state, key, point) {
        Some(_) => Err(RestoreError::OtherVersion(server.version.clone())),
        None if agent_checks_version(state, key) => Ok(()),
        None => Err(RestoreError::UnknownVersion),
    }
}
