//! restic key files. Each holds the repository's master key, encrypted with a key that scrypt derives from a password.

use std::io;

use bytes::Bytes;
use optimus_common::backup::{BackupFailure, FailureKind};
use optimus_common::secret::SecretValue;
use rand::TryRng as _;
use rustic_core::Id;
use rustic_core::repofile::{KeyFile, MasterKey};
use scrypt::Params;
use zeroize::Zeroizing;

use crate::crypt::{Cipher, id_of};
use crate::storage::{Kind, Storage};

/// Low scrypt cost. Our passwords are 256 random bits and cannot be guessed, so opening a repository takes a moment and
/// 1 MiB instead of half a second and 128 MiB.
const LOG_N: u8 = 10;
const R: u32 = 8;
const P: u32 = 1;
/// Highest scrypt cost (512 MiB) accepted from a key file. The storage host could write any parameters there.
const WORK_MAX: u64 = 1 << 22;

/// Derives a 64-byte key from a password with scrypt.
pub fn derive(password: &[u8], salt: &[u8], params: &Params) -> Zeroizing<[u8; 64]> {
    let mut derived = Zeroizing::new([0u8; 64]);
    scrypt::scrypt(password, salt, params, &mut *derived)
        .expect("64 bytes is a valid scrypt output length");
    derived
}

/// Builds a key file. `derived` must have been derived from a password and `salt`.
pub fn build_key_file(
    name: &str,
    master: &MasterKey,
    derived: [u8; 64],
    salt: Vec<u8>,
    params: &Params,
) -> io::Result<KeyFile> {
    let plain = Zeroizing::new(serde_json::to_vec(master)?);
    Ok(KeyFile {
        hostname: None,
        username: Some(name.to_owned()),
        created: None,
        kdf: "scrypt".into(),
        n: 1 << params.log_n(),
        r: params.r(),
        p: params.p(),
        data: Cipher::new(derived).seal(&plain),
        salt,
    })
}

pub fn write(storage: &dyn Storage, file: &KeyFile) -> io::Result<Id> {
    let content = serde_json::to_vec(file)?;
    let id = id_of(&content);
    storage.write(Kind::Key, &id, vec![content.into()])?;
    Ok(id)
}

/// Adds a key file for `password` to the repository and returns its ID.
pub fn add(storage: &dyn Storage, password: &SecretValue, master: &MasterKey) -> io::Result<Id> {
    let mut salt = vec![0u8; 64];
    rand::rngs::SysRng
        .try_fill_bytes(&mut salt)
        .expect("the OS random number generator is available");
    let params = Params::new(LOG_N, R, P).expect("the scrypt parameters are valid");
    let derived = derive(password.reveal().as_bytes(), &salt, &params);
    write(
        storage,
        &build_key_file("optimus", master, *derived, salt, &params)?,
    )
}

/// Returns the ID and master key of the key file that `password` opens, or `None` if there is none. If `config` is
/// given, the master key must also decrypt it: a process killed while creating the repository may have left a different
/// key.
pub fn find(
    storage: &dyn Storage,
    password: &SecretValue,
    config: Option<&Bytes>,
) -> Result<Option<(Id, MasterKey)>, BackupFailure> {
    let failed = |error: io::Error| {
        BackupFailure::new(
            FailureKind::Storage,
            format!("repository storage error: {error}"),
        )
    };
    let mut files = Vec::new();
    let mut damaged = None;
    for (id, _) in storage.list(Kind::Key).map_err(failed)? {
        let content = storage.read(Kind::Key, &id).map_err(failed)?;
        match serde_json::from_slice::<KeyFile>(&content) {
            Ok(file) if id_of(&content) == id => files.push((id, file)),
            _ => damaged = Some(id),
        }
    }
    files.sort_by_key(|(_, file)| file.n); // try the cheapest first
    for (
        id,
        KeyFile {
            n,
            r,
            p,
            data,
            salt,
            ..
        },
    ) in files
    {
        let work = u64::from(n)
            .saturating_mul(r.into())
            .saturating_mul(p.into());
        let log_n = n
            .checked_ilog2()
            .filter(|_| work <= WORK_MAX)
            .and_then(|log_n| u8::try_from(log_n).ok());
        let Some(params) = log_n.and_then(|log_n| Params::new(log_n, r, p).ok()) else {
            damaged = Some(id);
            continue;
        };
        let master = Cipher::new(*derive(password.reveal().as_bytes(), &salt, &params)).open(&data);
        let Some(master) = master.and_then(|json| serde_json::from_slice::<MasterKey>(&json).ok())
        else {
            continue;
        };
        let opens = |config: &Bytes| {
            Cipher::from_master_key(&master).is_some_and(|cipher| cipher.open(config).is_some())
        };
        if config.is_none_or(opens) {
            return Ok(Some((id, master)));
        }
    }
    match damaged {
        None => Ok(None),
        Some(id) => Err(BackupFailure::new(
            FailureKind::Damaged,
            format!(
                "key file {} is corrupt, and no other key file opens the repository",
                &*id.to_hex()
            ),
        )),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::storage::local::LocalStorage;
    use crate::testing::{hooked_storage, open};

    #[test]
    fn init_reuses_the_key_of_an_interrupted_init() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Arc::new(LocalStorage::new(dir.path()));
        storage.create().unwrap();
        add(
            &*storage,
            &SecretValue::new("secret".to_owned()).unwrap(),
            &MasterKey::new(),
        )
        .unwrap();
        let existing_keys = storage.list(Kind::Key).unwrap();
        for _ in 0..2 {
            open(dir.path(), storage.clone()).unwrap();
            assert_eq!(storage.list(Kind::Key).unwrap(), existing_keys);
        }
    }

    #[test]
    fn loser_of_an_init_race_opens_the_repository_and_removes_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().to_owned();
        let is_first = AtomicBool::new(true);
        let storage = hooked_storage(dir.path(), move |kind| {
            if kind == Kind::Key && is_first.swap(false, Ordering::Relaxed) {
                open(&directory, Arc::new(LocalStorage::new(&directory))).unwrap();
            }
        });
        open(dir.path(), storage.clone()).unwrap();
        assert_eq!(storage.list(Kind::Key).unwrap().len(), 1);
        open(dir.path(), storage).unwrap();
    }

    #[test]
    fn password_finds_the_repository_key_among_others() {
        let dir = tempfile::tempdir().unwrap();
        let storage = LocalStorage::new(dir.path());
        storage.create().unwrap();
        let password = |text: &str| SecretValue::new(text.to_owned()).unwrap();
        let masters = [MasterKey::new(), MasterKey::new(), MasterKey::new()];
        for master in &masters {
            add(&storage, &password("secret"), master).unwrap();
        }
        for master in &masters {
            let config = Cipher::from_master_key(master).unwrap().seal(b"{}").into();
            let (_, found) = find(&storage, &password("secret"), Some(&config))
                .unwrap()
                .unwrap();
            assert_eq!(found.encrypt, master.encrypt);
        }
        assert!(
            find(&storage, &password("another"), None)
                .unwrap()
                .is_none()
        );
        // A damaged key file must not be reported as a wrong password.
        let (id, _) = storage.list(Kind::Key).unwrap()[0];
        storage.remove(Kind::Key, &id).unwrap();
        storage
            .write(Kind::Key, &id, vec![b"{}"[..].into()])
            .unwrap();
        assert!(find(&storage, &password("secret"), None).unwrap().is_some());
        assert_eq!(
            find(&storage, &password("another"), None).unwrap_err().kind,
            FailureKind::Damaged
        );
    }
}
