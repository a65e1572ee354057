//! The root key. It seals the CA's private key in the replicated state, so that a copy of the log, a snapshot or a
//! backup contains no usable key.
//!
//! It is a file with mode 0600 in the data directory, and is never written to the log, snapshots or exports. This
//! protects backups and other hosts' disks, but not against root access on a server.

use std::io;
use std::path::{Path, PathBuf};

use chacha20poly1305::aead::{Aead as _, KeyInit as _, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use optimus_common::env::Env;
use optimus_host::files;
use zeroize::Zeroizing;

use super::passphrase::{self, UnlockError};

/// Name of the file in the data directory.
pub const FILE: &str = "root.key";
/// File name prefix of staged keys, which may replace the current one. The fingerprint follows.
const NEXT_PREFIX: &str = "root.key.next-";
/// File name of the previous key, which is needed to restore exports and archives made with it.
pub const RETIRED: &str = "root.key.retired";
/// Maximum number of staged keys. Each rotation attempt leaves one.
const NEXT_MAX: usize = 8;
/// Length of a root key's fingerprint. The fingerprint comes from a derived secret, so it reveals nothing about the
/// key.
pub const FINGERPRINT_BYTES: usize = 16;

const TEXT_PREFIX: &str = "optimus-root-key-1:";
const KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;
/// Format version: the first byte of the output of [`RootKey::seal`].
const FORMAT: u8 = 1;
/// Maximum size of a key file in bytes.
pub const FILE_MAX: usize = 256;

/// Error from loading the root key or unsealing data with it.
#[derive(Debug, thiserror::Error)]
pub enum RootKeyError {
    #[error("failed to read or write the root key {}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the root key {} is encrypted; provide its passphrase with --root-key-command or --root-key-passphrase-file (or \
     OPTIMUS_ROOT_KEY_COMMAND, OPTIMUS_ROOT_KEY_PASSPHRASE_FILE)", path.display())]
    Locked { path: PathBuf },
    #[error("incorrect passphrase for the root key {}", path.display())]
    WrongPassphrase { path: PathBuf },
    #[error("the root key {} is malformed; restore it from your backup", path.display())]
    Malformed { path: PathBuf },
    #[error("the root key {} is missing, but the cluster has data encrypted with it; restore it from your backup", path.display())]
    Missing { path: PathBuf },
    #[error("the root key {} belongs to another cluster; a joining server needs an empty data directory", path.display())]
    Another { path: PathBuf },
    #[error(
        "the root key cannot decrypt the {what}: the key belongs to another cluster, or the data is corrupt"
    )]
    Wrong { what: &'static str },
}

/// A symmetric key of 32 random bytes.
#[derive(Clone)]
pub struct RootKey(Zeroizing<[u8; KEY_BYTES]>);

impl std::fmt::Debug for RootKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RootKey")
    }
}

impl RootKey {
    /// Reads the data directory's key. Returns `None` if there is none yet.
    pub fn open(data_dir: &Path) -> Result<Option<Self>, RootKeyError> {
        let path = data_dir.join(FILE);
        let io = |source| RootKeyError::Io {
            path: path.clone(),
            source,
        };
        let text = match files::read_bounded(&path, FILE_MAX) {
            Ok(bytes) => Zeroizing::new(bytes),
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(io(e)),
        };
        files::check_private(&path).map_err(io)?;
        let key = decode_file(&text, &path)?;
        if passphrase::is_set() && !passphrase::is_locked(&text) {
            key.store(data_dir)?;
            Self::lock_retired(data_dir)?;
            tracing::info!(path = %path.display(), "the root key is now encrypted with the passphrase");
        }
        Ok(Some(key))
    }

    /// Locks the retired key with the passphrase too, if there is one.
    fn lock_retired(data_dir: &Path) -> Result<(), RootKeyError> {
        let path = data_dir.join(RETIRED);
        let io = |source| RootKeyError::Io {
            path: path.clone(),
            source,
        };
        match files::read_bounded(&path, FILE_MAX).map(Zeroizing::new) {
            Ok(text) => match parse(&text) {
                Some(old) => {
                    files::write_private(&path, passphrase::file_text(&old).as_bytes()).map_err(io)
                }
                None => Ok(()), // locked already
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(io(error)),
        }
    }

    /// Generates a new key without storing it.
    pub fn generate(env: &Env) -> Self {
        let mut key = Zeroizing::new([0u8; KEY_BYTES]);
        env.entropy.fill(key.as_mut_slice());
        RootKey(key)
    }

    /// Generates the data directory's key and stores it durably.
    pub fn create(data_dir: &Path, env: &Env) -> Result<Self, RootKeyError> {
        let key = Self::generate(env);
        key.store(data_dir)?;
        Ok(key)
    }

    /// Stores the key received from the cluster that this server is joining. Durable on return.
    pub fn adopt(data_dir: &Path, text: &[u8]) -> Result<Self, RootKeyError> {
        let path = data_dir.join(FILE);
        let key = parse(text).ok_or_else(|| RootKeyError::Malformed { path: path.clone() })?;
        match Self::open(data_dir)? {
            None => key.store(data_dir)?,
            Some(existing) if existing.0 == key.0 => {}
            Some(_) => return Err(RootKeyError::Another { path }),
        }
        Ok(key)
    }

    /// Writes this key as the data directory's key. Durable on return.
    pub fn store(&self, data_dir: &Path) -> Result<(), RootKeyError> {
        let path = data_dir.join(FILE);
        files::write_private(&path, passphrase::file_text(self).as_bytes())
            .map_err(|source| RootKeyError::Io { path, source })
    }

    /// Stages this key as a possible replacement of the data directory's key. Durable on return.
    pub fn store_next(&self, data_dir: &Path) -> Result<(), RootKeyError> {
        let path = data_dir.join(self.next_name());
        let io = |source| RootKeyError::Io {
            path: path.clone(),
            source,
        };
        let mut staged: Vec<(std::time::SystemTime, PathBuf)> = Vec::new();
        for staged_path in staged_key_paths(data_dir).map_err(io)? {
            staged.push((
                staged_path
                    .metadata()
                    .and_then(|m| m.modified())
                    .map_err(io)?,
                staged_path,
            ));
        }
        staged.sort();
        for (_, old) in staged
            .iter()
            .take((staged.len() + 1).saturating_sub(NEXT_MAX))
        {
            std::fs::remove_file(old).map_err(io)?;
        }
        files::write_private(&path, passphrase::file_text(self).as_bytes()).map_err(io)
    }

    /// Returns the first key that `fits`, trying the current key and then the staged ones. Falls back to the current
    /// key.
    pub fn find(
        data_dir: &Path,
        fits: impl Fn(&RootKey) -> bool,
    ) -> Result<Option<Self>, RootKeyError> {
        let Some(key) = Self::open(data_dir)? else {
            return Ok(None);
        };
        if fits(&key) {
            return Ok(Some(key));
        }
        let io = |source| RootKeyError::Io {
            path: data_dir.to_owned(),
            source,
        };
        for path in staged_key_paths(data_dir).map_err(io)? {
            files::check_private(&path).map_err(io)?;
            let text = Zeroizing::new(files::read_bounded(&path, FILE_MAX).map_err(io)?);
            match decode_file(&text, &path) {
                Ok(next) if fits(&next) => return Ok(Some(next)),
                _ => {}
            }
        }
        Ok(Some(key))
    }

    /// Makes this the data directory's key, and keeps the previous one as [`RETIRED`]. Durable on return.
    ///
    /// Keys staged later are kept: this server has confirmed that it holds them, so the log may activate one at any
    /// time.
    pub fn replace(&self, data_dir: &Path) -> Result<(), RootKeyError> {
        let io = |source| RootKeyError::Io {
            path: data_dir.join(FILE),
            source,
        };
        if let Some(old) = Self::open(data_dir)?.filter(|old| old.0 != self.0) {
            files::write_private(
                &data_dir.join(RETIRED),
                passphrase::file_text(&old).as_bytes(),
            )
            .map_err(io)?;
        }
        self.store(data_dir)?;
        let modified_at = |path: &Path| path.metadata().and_then(|m| m.modified());
        let own = data_dir.join(self.next_name());
        let staged = staged_key_paths(data_dir).map_err(io)?;
        if !staged.contains(&own) {
            return Ok(()); // adopted earlier, so all staged keys are newer
        }
        let staged_at = modified_at(&own).map_err(io)?;
        // Remove this key's own staged file last, so that an interrupted cleanup resumes at the next start.
        for path in staged.iter().filter(|path| **path != own).chain([&own]) {
            if modified_at(path).map_err(io)? <= staged_at {
                std::fs::remove_file(path).map_err(io)?;
            }
        }
        Ok(())
    }

    /// The raw key, for sealing with another key.
    pub(super) fn bytes(&self) -> &[u8] {
        &*self.0
    }

    /// The inverse of [`bytes`](Self::bytes).
    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self(Zeroizing::new(bytes.try_into().ok()?)))
    }

    /// Identifies this key without revealing it.
    pub fn fingerprint(&self) -> Vec<u8> {
        self.derive("fingerprint")[..FINGERPRINT_BYTES].to_vec()
    }

    fn next_name(&self) -> String {
        self.fingerprint()
            .iter()
            .fold(NEXT_PREFIX.to_owned(), |name, byte| {
                format!("{name}{byte:02x}")
            })
    }

    /// Encodes the key in the unlocked file format.
    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(FILE_MAX)); // never reallocates, so no copy is left in memory
        text.push_str(TEXT_PREFIX);
        for byte in self.0.iter() {
            text.push_str(&format!("{byte:02x}"));
        }
        text.push('\n');
        text
    }

    /// Parses the contents of a key file, locked or not. Returns `None` if that fails.
    pub fn from_text(text: &[u8]) -> Option<Self> {
        if passphrase::is_locked(text) {
            passphrase::unlock(text).ok()
        } else {
            parse(text)
        }
    }

    /// Encrypts `plain`. Unsealing requires the same `purpose` and `context`.
    pub fn seal(&self, plain: &[u8], purpose: &'static str, context: &[u8], env: &Env) -> Vec<u8> {
        let mut nonce = [0u8; NONCE_BYTES];
        env.entropy.fill(&mut nonce);
        let aad = aad(purpose, context);
        let sealed = self
            .cipher()
            .encrypt(
                &XNonce::from(nonce),
                Payload {
                    msg: plain,
                    aad: &aad,
                },
            )
            .expect("a few hundred bytes are below the cipher's limit of 256 GiB");
        [&[FORMAT], nonce.as_slice(), &sealed].concat()
    }

    pub fn unseal(
        &self,
        sealed: &[u8],
        what: &'static str,
        context: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, RootKeyError> {
        let wrong = || RootKeyError::Wrong { what };
        let (&FORMAT, rest) = sealed.split_first().ok_or_else(wrong)? else {
            return Err(wrong());
        };
        let (nonce, body) = rest.split_first_chunk::<NONCE_BYTES>().ok_or_else(wrong)?;
        let aad = aad(what, context);
        self.cipher()
            .decrypt(
                &XNonce::from(*nonce),
                Payload {
                    msg: body,
                    aad: &aad,
                },
            )
            .map(Zeroizing::new)
            .map_err(|_| wrong())
    }

    /// Derives an independent secret for `purpose` that reveals nothing about this key.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("optimus root key 1");
        hasher.update(&*self.0).update(purpose.as_bytes());
        hasher.finalize().into()
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new((&*self.0).into())
    }
}

/// Lists the files of staged keys.
fn staged_key_paths(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(data_dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(NEXT_PREFIX) {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

fn aad(purpose: &str, context: &[u8]) -> Vec<u8> {
    [purpose.as_bytes(), &[0], context].concat()
}

/// Decodes one of this host's key files, locked or not.
fn decode_file(text: &[u8], path: &Path) -> Result<RootKey, RootKeyError> {
    let path = path.to_owned();
    if !passphrase::is_locked(text) {
        return parse(text).ok_or(RootKeyError::Malformed { path });
    }
    passphrase::unlock(text).map_err(|error| match error {
        UnlockError::NoPassphrase => RootKeyError::Locked { path },
        UnlockError::Wrong => RootKeyError::WrongPassphrase { path },
    })
}

fn parse(text: &[u8]) -> Option<RootKey> {
    let hex = std::str::from_utf8(text)
        .ok()?
        .trim_end()
        .strip_prefix(TEXT_PREFIX)?;
    if hex.len() != 2 * KEY_BYTES || !hex.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    let mut key = Zeroizing::new([0u8; KEY_BYTES]);
    for (byte, digits) in key.iter_mut().zip(hex.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    }
    // An all-zero key comes from a file that was allocated but never written.
    key.iter().any(|b| *b != 0).then_some(RootKey(key))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use optimus_host::env::HostEnv;

    #[test]
    fn unseal_requires_the_same_key_purpose_and_context() {
        let dir = tempfile::tempdir().unwrap();
        let env = HostEnv::new();
        assert!(RootKey::open(dir.path()).unwrap().is_none());
        let key = RootKey::create(dir.path(), &env).unwrap();
        let sealed = key.seal(b"secret", "CA key", b"cluster", &env);
        let reopened = RootKey::open(dir.path()).unwrap().unwrap();
        assert_eq!(
            *reopened.unseal(&sealed, "CA key", b"cluster").unwrap(),
            b"secret"
        );
        assert!(reopened.unseal(&sealed, "CA key", b"another").is_err());
        assert!(reopened.unseal(&sealed, "other", b"cluster").is_err());
        for i in 0..sealed.len() {
            let mut bad = sealed.clone();
            bad[i] ^= 1;
            assert!(
                reopened.unseal(&bad, "CA key", b"cluster").is_err(),
                "byte {i}"
            );
            assert!(
                reopened.unseal(&sealed[..i], "CA key", b"cluster").is_err(),
                "cut at {i}"
            );
        }
        let other = RootKey::create(tempfile::tempdir().unwrap().path(), &env).unwrap();
        assert!(other.unseal(&sealed, "CA key", b"cluster").is_err());
    }

    #[test]
    fn replace_retires_the_old_key_and_removes_unused_staged_keys() {
        let dir = tempfile::tempdir().unwrap();
        let env = HostEnv::new();
        let old = RootKey::create(dir.path(), &env).unwrap();
        let nexts: Vec<RootKey> = (0..NEXT_MAX + 3).map(|_| RootKey::generate(&env)).collect();
        for next in &nexts {
            next.store_next(dir.path()).unwrap();
        }
        assert_eq!(
            super::staged_key_paths(dir.path()).unwrap().len(),
            NEXT_MAX,
            "bounded"
        );
        let newest = nexts.last().unwrap();
        let is_newest = |key: &RootKey| key.fingerprint() == newest.fingerprint();
        assert_eq!(
            RootKey::find(dir.path(), |key| key.0 == old.0)
                .unwrap()
                .unwrap()
                .0,
            old.0
        );
        let found = RootKey::find(dir.path(), is_newest).unwrap().unwrap();
        found.replace(dir.path()).unwrap();
        found.replace(dir.path()).unwrap(); // repeated after a crash
        assert_eq!(RootKey::open(dir.path()).unwrap().unwrap().0, newest.0);
        assert_eq!(
            parse(&std::fs::read(dir.path().join(RETIRED)).unwrap())
                .unwrap()
                .0,
            old.0
        );
        assert!(super::staged_key_paths(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn replace_keeps_keys_staged_later() {
        let dir = tempfile::tempdir().unwrap();
        let env = HostEnv::new();
        RootKey::create(dir.path(), &env).unwrap();
        let first = RootKey::generate(&env);
        let second = RootKey::generate(&env);
        first.store_next(dir.path()).unwrap();
        let file = std::fs::File::options()
            .write(true)
            .open(dir.path().join(first.next_name()))
            .unwrap();
        file.set_modified(std::time::SystemTime::UNIX_EPOCH)
            .unwrap();
        second.store_next(dir.path()).unwrap();
        for _ in 0..2 {
            first.replace(dir.path()).unwrap(); // the second call simulates a restart
            assert_eq!(RootKey::open(dir.path()).unwrap().unwrap().0, first.0);
            assert_eq!(
                RootKey::find(dir.path(), |key| key.0 == second.0)
                    .unwrap()
                    .unwrap()
                    .0,
                second.0
            );
        }
        assert_eq!(super::staged_key_paths(dir.path()).unwrap().len(), 1);
    }

    #[test]
    fn a_bad_root_key_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        for bad in [
            String::new(),
            TEXT_PREFIX.into(),
            format!("{TEXT_PREFIX}{}", "0".repeat(64)),
            format!("{TEXT_PREFIX}{}", "é".repeat(32)),
            "x".repeat(300),
        ] {
            files::write_private(&path, bad.as_bytes()).unwrap();
            assert!(RootKey::open(dir.path()).is_err(), "{bad:?}");
        }
        files::write_atomic(
            &path,
            format!("{TEXT_PREFIX}{}", "ab".repeat(32)).as_bytes(),
            0o644,
        )
        .unwrap();
        assert!(RootKey::open(dir.path()).is_err(), "readable by others");
    }
}
