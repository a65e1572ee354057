//! WAL archiving: keeps a database's changes from one backup to the next.
//!
//! [`optimus_common::wal`] describes the directory layout. A file can be decrypted without Optimus: `age -d -i KEY FILE
//! | zstd -d`. The key is in the repository of the backups that the archive continues, in a snapshot of its own
//! ([`KEY_TAG`]). Anyone who can restore those backups can read the archive, but the host's disk alone is not enough.

#![expect(
    deprecated,
    reason = "stored keys are X25519, which every release of the age tool can read"
)]

pub mod collect;
pub(crate) mod data_dir;
pub mod extent;
pub mod follow;
pub(crate) mod fork;
pub(crate) mod handover;
mod history;
mod instance;
pub(crate) mod online;
mod payload;
pub(crate) mod plan;
pub(crate) mod preview;
pub mod push;
pub mod records;
pub mod recovery;
mod recovery_files;
mod recovery_settings;
mod segments;
mod stop_point;
pub(crate) mod timeline;
mod unstarted;
pub(crate) mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use age::secrecy::{ExposeSecret as _, SecretString};
use age::x25519::{Identity, Recipient};
use optimus_common::time::Timestamp;
use optimus_common::wal::{ENCRYPTED_SUFFIX, RECIPIENT, RESTORED_PREFIX, UNDONE_PREFIX};

use crate::storage::{Storage, WalFile, wal_files};

/// Tag of the snapshot that holds the key. `KEY_DIR` and `KEY_FILE` give its path in the snapshot.
pub const KEY_TAG: &str = "wal-key";
pub const KEY_DIR: &str = "wal-key";
pub const KEY_FILE: &str = "key.txt";
/// A fast zstd level, because a busy database waits for archiving.
const LEVEL: i32 = 3;

/// Compresses `content` and encrypts it for an age recipient.
///
/// # Errors
/// Fails on an I/O error or an invalid recipient.
pub fn seal(recipient: &str, content: &mut dyn Read, out: &mut dyn Write) -> io::Result<()> {
    let recipient: Recipient = recipient
        .trim()
        .parse()
        .map_err(|why| io::Error::other(format!("invalid age recipient: {why}")))?;
    let encryptor =
        age::Encryptor::with_recipients(std::iter::once(&recipient as &dyn age::Recipient))
            .map_err(io::Error::other)?;
    let mut encoder = zstd::Encoder::new(encryptor.wrap_output(out)?, LEVEL)?;
    encoder.include_checksum(true)?;
    io::copy(content, &mut encoder)?;
    encoder.finish()?.finish()?;
    Ok(())
}

/// The age identities that decrypt a WAL archive. There are several if two hosts created a key at the same time.
pub struct WalKey(Vec<Identity>);

impl WalKey {
    pub fn generate() -> Self {
        WalKey(vec![Identity::generate()])
    }

    /// Parses one or more concatenated outputs of [`WalKey::text`].
    pub fn parse(text: &str) -> Option<Self> {
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let all = lines
            .map(|line| line.parse().ok())
            .collect::<Option<Vec<_>>>()?;
        (!all.is_empty()).then_some(WalKey(all))
    }

    /// Formats the key as an identity file for `age -i`.
    pub fn text(&self) -> SecretString {
        let mut text = "# opens the files of wal/: age -d -i THIS FILE | zstd -d\n".to_owned();
        for identity in &self.0 {
            text.push_str(identity.to_string().expose_secret());
            text.push('\n');
        }
        text.into()
    }

    /// Returns the public key for which new files are encrypted.
    pub fn recipient(&self) -> String {
        self.0
            .first()
            .map(|identity| identity.to_public().to_string())
            .unwrap_or_default()
    }

    /// Opens an encrypted file for reading.
    ///
    /// # Errors
    /// Fails if the file is damaged or was encrypted for another key.
    pub fn open(&self, path: &Path) -> io::Result<impl Read + use<>> {
        let with_path =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let file = File::open(path).map_err(with_path)?;
        self.decrypt(BufReader::new(file)).map_err(with_path)
    }

    fn decrypt<R: Read>(&self, file: R) -> io::Result<impl Read + use<R>> {
        let sealed = age::Decryptor::new(file).map_err(|error| match error {
            age::DecryptError::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => error,
            _ => io::Error::new(io::ErrorKind::InvalidData, "the file's header is damaged"),
        })?;
        let compressed =
            sealed.decrypt(self.0.iter().map(|identity| identity as &dyn age::Identity));
        zstd::Decoder::new(compressed.map_err(|error| match error {
            age::DecryptError::NoMatchingKeys => io::Error::new(FOREIGN_KEY, "the file is damaged, or was archived for another destination; restore to a time after the next backup"),
            error => io::Error::new(io::ErrorKind::InvalidData, error),
        })?)
    }
}

/// The kind of error for a file that is encrypted for the key of another repository, or whose recipient is damaged.
const FOREIGN_KEY: io::ErrorKind = io::ErrorKind::Unsupported;

/// One archived file of a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedFile {
    /// The database's own name for the file.
    pub name: String,
    /// Time of archiving.
    pub at: Timestamp,
    file: WalFile,
}

/// A WAL archive as a restore sees it: the local files, plus those beside the repository, which are downloaded on
/// demand.
#[derive(Debug)]
pub struct WalArchive {
    dir: PathBuf,
    local: Vec<WalFile>,
    remote: Option<RemoteArchive>,
}

#[derive(Debug)]
struct RemoteArchive {
    storage: Arc<dyn Storage>,
    name: String,
    /// The files that the local directory lacks.
    files: BTreeMap<String, WalFile>,
    /// The others, which can replace a damaged local file.
    duplicates: BTreeMap<String, WalFile>,
}

impl WalArchive {
    /// Lists an archive. `remote` is the repository's storage and the archive's name there.
    ///
    /// # Errors
    /// Fails if the listing would be incomplete.
    pub fn read(dir: &Path, remote_source: Option<(Arc<dyn Storage>, String)>) -> io::Result<Self> {
        let mut local_files = wal_files::list(dir)?;
        let list_remote = |(storage, name): (Arc<dyn Storage>, String)| {
            let mut files: BTreeMap<String, WalFile> = storage
                .list_wal(&name)?
                .into_iter()
                .map(|file| (file.path.clone(), file))
                .collect();
            let duplicates = (local_files.iter())
                .filter_map(|file| files.remove_entry(&file.path))
                .collect();
            Ok::<_, io::Error>(RemoteArchive {
                storage,
                name,
                files,
                duplicates,
            })
        };
        let mut remote_source = remote_source.map(list_remote).transpose()?;
        let remote_files = remote_source
            .iter()
            .flat_map(|remote| remote.files.values());
        let stale =
            crate::storage::stale_writers::stale_files(local_files.iter().chain(remote_files));
        local_files.retain(|file| !stale.contains(&file.path));
        if let Some(remote) = &mut remote_source {
            remote.files.retain(|path, _| !stale.contains(path));
        }
        Ok(WalArchive {
            dir: dir.to_owned(),
            local: local_files,
            remote: remote_source,
        })
    }

    fn all(&self) -> impl Iterator<Item = &WalFile> {
        self.local
            .iter()
            .chain(self.remote.iter().flat_map(|remote| remote.files.values()))
    }

    /// Returns the files of one database, sorted by name.
    pub fn files(&self, system: u64) -> Vec<ArchivedFile> {
        let to_archived = |file: &WalFile| {
            let name = file
                .path
                .strip_prefix(&format!("{system}/"))?
                .strip_suffix(ENCRYPTED_SUFFIX)?
                .to_owned();
            Some(ArchivedFile {
                name,
                at: file.at,
                file: file.clone(),
            })
        };
        let mut found: Vec<ArchivedFile> = self.all().filter_map(to_archived).collect();
        found.sort_by(|a, b| a.name.cmp(&b.name));
        found
    }

    /// Returns the IDs of all databases in the archive.
    pub fn systems(&self) -> BTreeSet<u64> {
        self.all()
            .filter_map(|file| file.path.split_once('/')?.0.parse().ok())
            .collect()
    }

    /// Returns the times at which an earlier state was restored.
    pub fn restores(&self) -> Vec<Timestamp> {
        self.markers(RESTORED_PREFIX).map(|(_, at)| at).collect()
    }

    /// Returns the start and end time of each restore that was later undone.
    pub fn undone(&self) -> Vec<(Timestamp, Timestamp)> {
        let to_range = |(number, to)| {
            Some((
                self.markers(RESTORED_PREFIX)
                    .find(|(restore, _)| *restore == number)?
                    .1,
                to,
            ))
        };
        self.markers(UNDONE_PREFIX).filter_map(to_range).collect()
    }

    /// Returns the marker files of one kind, as restore number and time.
    fn markers(&self, kind: &'static str) -> impl Iterator<Item = (&str, Timestamp)> {
        self.all()
            .filter_map(move |file| Some((file.path.strip_prefix(kind)?, file.at)))
    }

    /// Opens a file for reading, downloading it first if it is missing or damaged here.
    ///
    /// # Errors
    /// Fails if the file is unavailable, damaged or encrypted for another key.
    pub fn open(&self, key: &WalKey, file: &ArchivedFile) -> io::Result<impl Read + use<>> {
        let local = self.dir.join(&file.file.path);
        if let Some(remote) = &self.remote {
            let is_damaged = || {
                key.verify_file(&local)
                    .is_err_and(|error| verify::is_damage(&error))
            };
            if let Some(copy) = remote
                .duplicates
                .get(&file.file.path)
                .filter(|_| is_damaged())
            {
                let content = remote.storage.read_wal(&remote.name, copy)?;
                // The local file may be intact for another key, so only a readable copy replaces it.
                if key.verify(&content[..]).is_ok() {
                    let _ = fs::remove_file(&local); // if it stays, reading it fails below
                    wal_files::put(&self.dir, copy, &content)?;
                }
            }
            // Download the checksum too, so that the file is recognized if archiving continues in this directory.
            let checksum_path = file.file.path.replace(ENCRYPTED_SUFFIX, ".sha256");
            for file in [checksum_path, file.file.path.clone()]
                .iter()
                .filter_map(|path| remote.files.get(path))
            {
                if !self.dir.join(&file.path).exists() {
                    wal_files::put(
                        &self.dir,
                        file,
                        &remote.storage.read_wal(&remote.name, file)?,
                    )?;
                }
            }
        }
        key.open(&local)
    }
}

/// Returns the archive's age recipient. `None` if there is no backup for the archive to continue.
pub(crate) fn recipient(archive_dir: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(archive_dir.join(RECIPIENT)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        recipient => Ok(Some(recipient?.trim().to_owned())),
    }
}

/// Writes the archive's recipient, which enables archiving.
pub(crate) fn set_recipient(dir: &Path, recipient: &str) -> io::Result<()> {
    let path = dir.join(RECIPIENT);
    if fs::read_to_string(&path).is_ok_and(|current| current.trim() == recipient) {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    let temp_path = dir.join(".recipient");
    let mut file = File::create(&temp_path)?;
    writeln!(file, "{recipient}")?;
    file.sync_all()?;
    fs::rename(&temp_path, &path)?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::storage::local::LocalStorage;

    #[test]
    fn sealed_file_opens_only_with_its_key_and_detects_tampering() {
        let dir = tempfile::tempdir().unwrap();
        let key = WalKey::generate();
        let content = b"a change of data".repeat(10_000);
        let path = dir
            .path()
            .join(format!("000000010000000000000001{ENCRYPTED_SUFFIX}"));
        seal(
            &key.recipient(),
            &mut &content[..],
            &mut File::create(&path).unwrap(),
        )
        .unwrap();
        let read = |key: &WalKey| {
            let mut read = Vec::new();
            key.open(&path)?.read_to_end(&mut read).map(|_| read)
        };
        let reparsed = WalKey::parse(key.text().expose_secret()).unwrap();
        assert_eq!(read(&reparsed).unwrap(), content);
        assert!(read(&WalKey::generate()).is_err());
        let mut sealed = fs::read(&path).unwrap();
        assert!(!sealed.windows(8).any(|part| part == b"a change"));
        *sealed.last_mut().unwrap() ^= 1;
        fs::write(&path, &sealed).unwrap();
        assert!(read(&key).is_err());
    }

    #[test]
    fn remote_file_is_downloaded_with_its_checksum_on_read() {
        let local = tempfile::tempdir().unwrap();
        let remote = tempfile::tempdir().unwrap();
        let key = WalKey::generate();
        let storage = LocalStorage::new(remote.path());
        let mut sealed = Vec::new();
        seal(&key.recipient(), &mut &b"a change"[..], &mut sealed).unwrap();
        for (path, content) in [
            ("7/1.zst.age", &sealed[..]),
            ("7/1.sha256", &b"sum"[..]),
            ("8/1.zst.age", &b""[..]),
            ("restored-2", &b""[..]),
        ] {
            let file = WalFile {
                at: Timestamp(5),
                path: path.into(),
                size: content.len() as u64,
            };
            storage
                .write_wal("db", &file, content.to_vec().into())
                .unwrap();
        }
        let log = WalArchive::read(local.path(), Some((Arc::new(storage), "db".into()))).unwrap();
        assert_eq!(
            (log.files(7).len(), log.restores()),
            (1, vec![Timestamp(5)])
        );
        let mut read = String::new();
        log.open(&key, &log.files(7)[0])
            .unwrap()
            .read_to_string(&mut read)
            .unwrap();
        assert_eq!(read, "a change");
        assert_eq!(wal_files::list(local.path()).unwrap().len(), 2);
        assert!(
            WalArchive::read(&local.path().join("none"), None)
                .unwrap()
                .files(7)
                .is_empty()
        );
    }
}
