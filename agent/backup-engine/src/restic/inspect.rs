//! Opens repositories with a recovery key instead of their password, and answers queries about them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use optimus_common::backup::{
    BackupFailure, DerivedRecoveryKey, FailureKind, FoundRepository, Inspection, InspectionResult,
    RECOVERY_KEYS_MAX, RepositoryConfig, RepositoryStorage,
};
use rustic_core::Id;
use rustic_core::repofile::{KeyFile, MasterKey};

use super::Restic;
use crate::crypt::{Cipher, id_of};
use crate::source::Counters;
use crate::storage::{self, Kind, Storage, discovery, storage_failed};
use crate::{keys, recovery};

/// Runs a query. `scratch` is a directory for temporary files.
///
/// # Errors
/// Fails with [`FailureKind::WrongKey`] if the queried key does not open the repository.
pub fn inspect(
    config: &RepositoryConfig,
    inspection: Inspection,
    scratch: &Path,
    counters: Arc<Counters>,
) -> Result<InspectionResult, BackupFailure> {
    let read_only = RepositoryConfig {
        read_only: true,
        ..config.clone()
    };
    match inspection {
        Inspection::Repositories => {
            let found = list_repositories(&config.storage).map_err(storage_failed)?;
            return Ok(InspectionResult::Repositories(found));
        }
        Inspection::Catalog => {
            let salt = match config.attached_keys.as_slice() {
                [] => None,
                keys => Some(require_key(&config.storage, keys)?),
            };
            let catalog = Restic::open_at(&read_only, false, counters)?.catalog(salt, scratch)?;
            return Ok(InspectionResult::Catalog(catalog));
        }
        Inspection::Password => drop(Restic::open_at(&read_only, false, counters)?),
        Inspection::AddRecoveryKey => drop(Restic::open_at(config, false, counters)?),
        Inspection::RecoveryKey => drop(require_key(&config.storage, config.recovery.as_slice())?),
    }
    Ok(InspectionResult::Opened)
}

/// Returns the master key if an attached key opens the repository. The first writer also adds the environment's password.
pub(super) fn open_attached(
    config: &RepositoryConfig,
    storage: &dyn Storage,
) -> Result<Option<MasterKey>, BackupFailure> {
    let Some((_, master)) = find_key(storage, &config.attached_keys).map_err(storage_failed)?
    else {
        return Ok(None);
    };
    if !config.read_only && !matches!(keys::find(storage, &config.password, None), Ok(Some(_))) {
        keys::add(storage, &config.password, &master).map_err(storage_failed)?;
    }
    Ok(Some(master))
}

fn list_repositories(root: &RepositoryStorage) -> io::Result<Vec<FoundRepository>> {
    let mut found = Vec::new();
    discovery::for_each_repository(root, |project, environment, storage| {
        let files = key_files(&*storage)?;
        let salts = files.iter().filter_map(recovery::salt_of);
        found.push(FoundRepository {
            project,
            environment,
            recovery_salts: salts.take(RECOVERY_KEYS_MAX).collect(),
        });
        Ok(())
    })?;
    Ok(found)
}

/// Returns the salt of the first candidate that opens the repository.
fn require_key(
    location: &RepositoryStorage,
    candidates: &[DerivedRecoveryKey],
) -> Result<String, BackupFailure> {
    let storage = storage::open(location).map_err(storage_failed)?;
    let location = storage.location();
    if storage
        .list(Kind::Config)
        .map_err(storage_failed)?
        .is_empty()
    {
        let message = format!("no repository found in {location}");
        return Err(BackupFailure::new(FailureKind::NoRepository, message));
    }
    let found = find_key(&*storage, candidates).map_err(storage_failed)?;
    found.map(|(key, _)| key.salt.clone()).ok_or_else(|| {
        let message = format!("the recovery key does not open {location}");
        BackupFailure::new(FailureKind::WrongKey, message)
    })
}

fn find_key<'a>(
    storage: &dyn Storage,
    candidates: &'a [DerivedRecoveryKey],
) -> io::Result<Option<(&'a DerivedRecoveryKey, MasterKey)>> {
    if candidates.is_empty() {
        return Ok(None);
    }
    let config = storage.read(Kind::Config, &Id::default())?;
    let files = key_files(storage)?;
    let opens_config = |master: &MasterKey| {
        Cipher::from_master_key(master).is_some_and(|cipher| cipher.open(&config).is_some())
    };
    Ok(candidates.iter().find_map(|key| {
        let mut masters = files.iter().filter_map(|file| recovery::open(key, file));
        Some((key, masters.find(opens_config)?))
    }))
}

/// Reads the intact key files.
fn key_files(storage: &dyn Storage) -> io::Result<Vec<KeyFile>> {
    let mut files = Vec::new();
    for (id, _) in storage.list(Kind::Key)? {
        let content = storage.read(Kind::Key, &id)?;
        if id_of(&content) == id {
            files.extend(serde_json::from_slice::<KeyFile>(&content).ok());
        }
    }
    Ok(files)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use optimus_common::secret::SecretValue;

    use super::*;
    use crate::engine::Engine as _;
    use crate::storage::local::LocalStorage;
    use crate::testing::back_up;

    #[test]
    fn recovery_key_reads_without_writing_until_a_writer_adds_its_password() {
        let dir = tempfile::tempdir().unwrap();
        let (data, path) = (dir.path().join("data"), dir.path().join("shop/prod"));
        fs::create_dir(&data).unwrap();
        let storage = Arc::new(LocalStorage::new(&path));
        back_up(data, &path, storage.clone(), None).unwrap();
        let config = |password: &str| {
            RepositoryConfig::in_directory(&path, SecretValue::new(password.to_owned()).unwrap())
        };
        let run = |config: &RepositoryConfig, inspection| {
            inspect(config, inspection, dir.path(), Arc::default()).map_err(|failure| failure.kind)
        };
        let key = recovery::derive_with_new_salt("key");
        let old = RepositoryConfig {
            recovery: Some(key.clone()),
            ..config("secret")
        };
        let (opened, wrong_key) = (Ok(InspectionResult::Opened), Err(FailureKind::WrongKey));
        assert_eq!(run(&old, Inspection::RecoveryKey), wrong_key);
        assert_eq!(run(&old, Inspection::AddRecoveryKey), opened);
        assert_eq!(run(&old, Inspection::RecoveryKey), opened);
        let found = list_repositories(&RepositoryStorage::Directory(dir.path().into())).unwrap();
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].recovery_salts, std::slice::from_ref(&key.salt));

        let new = RepositoryConfig {
            attached_keys: vec![recovery::derive_with_new_salt("other"), key],
            read_only: true,
            ..config("new")
        };
        let Ok(InspectionResult::Catalog(catalog)) = run(&new, Inspection::Catalog) else {
            panic!("the attached key must open the repository");
        };
        let snapshot = &catalog.workloads.values().next().unwrap().snapshots[0];
        assert_eq!(snapshot.entries, ["data"]);
        let Ok(InspectionResult::Catalog(own)) = run(&config("secret"), Inspection::Catalog) else {
            panic!("the password must open the repository");
        };
        assert_eq!(own.workloads, catalog.workloads);
        assert_eq!(run(&config("new"), Inspection::Catalog), wrong_key);
        let reader = Restic::open_at(&new, false, Arc::default()).unwrap();
        reader.check(None).unwrap();
        let removed = reader.forget(std::slice::from_ref(&snapshot.id), Default::default());
        assert!(removed.unwrap_err().message.contains("read-only"));
        assert_eq!(run(&config("new"), Inspection::Password), wrong_key);

        let writer = RepositoryConfig {
            read_only: false,
            ..new
        };
        Restic::open_at(&writer, false, Arc::default()).unwrap();
        for password in ["new", "secret"] {
            assert_eq!(run(&config(password), Inspection::Password), opened);
        }
    }

    #[test]
    fn backups_are_attached_despite_a_corrupt_wal_key() {
        let dir = tempfile::tempdir().unwrap();
        let [data, path, wal] = ["data", "repository", "wal"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        let storage = Arc::new(LocalStorage::new(&path));
        let engine = crate::testing::open(&path, storage.clone()).unwrap();
        engine.start_wal(&wal).unwrap();
        let key_packs = storage.list(Kind::Pack).unwrap();
        back_up(data, &path, storage.clone(), None).unwrap();
        let password = SecretValue::new("secret".to_owned()).unwrap();
        let key = recovery::derive_with_new_salt("key");
        let config = RepositoryConfig {
            recovery: Some(key.clone()),
            attached_keys: vec![key],
            ..RepositoryConfig::in_directory(&path, password)
        };
        let run = |inspection| inspect(&config, inspection, dir.path(), Arc::default()).unwrap();
        run(Inspection::AddRecoveryKey);
        let catalog = || match run(Inspection::Catalog) {
            InspectionResult::Catalog(found) => (found.workloads.len(), found.is_wal_unreadable),
            other => panic!("{other:?}"),
        };
        assert_eq!(catalog(), (1, false));
        for (id, size) in key_packs {
            storage.remove(Kind::Pack, &id).unwrap();
            let zeros = vec![0; size as usize].into();
            storage.write(Kind::Pack, &id, vec![zeros]).unwrap();
            assert_eq!(catalog(), (1, true));
        }
    }
}
