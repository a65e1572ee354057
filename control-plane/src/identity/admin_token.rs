//! The admin token. It is generated at first start and stored in a file that only its owner can read.
//!
//! The format is `optimus_admin_` and 48 base64url characters: 32 random bytes and their CRC-32. The prefix lets secret
//! scanners find a leaked token, and the checksum distinguishes a typo from a wrong token.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_common::env::Entropy;
pub use optimus_common::server::TOKEN_FILE;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

const PREFIX: &str = "optimus_admin_";
const SECRET_BYTES: usize = 32;
/// Read limit, larger than any valid token file.
const FILE_MAX: u64 = 1024;

/// An admin token. Zeroized on drop and redacted in `Debug` output.
#[derive(Clone)]
pub struct AdminToken(Zeroizing<String>);

/// The hash of the admin token, which is all that a server keeps for verifying it.
pub struct TokenHash([u8; 32]);

impl TokenHash {
    /// Compares in constant time. A high-entropy token needs no slow hash.
    pub fn matches(&self, text: &str) -> bool {
        let given: [u8; 32] = Sha256::digest(text.as_bytes()).into();
        self.0.ct_eq(&given).into()
    }
}

impl AdminToken {
    pub fn generate(entropy: &dyn Entropy) -> Self {
        let mut bytes = Zeroizing::new([0u8; SECRET_BYTES + 4]);
        entropy.fill(&mut bytes[..SECRET_BYTES]);
        let checksum = crc32fast::hash(&bytes[..SECRET_BYTES]).to_be_bytes();
        bytes[SECRET_BYTES..].copy_from_slice(&checksum);
        AdminToken(Zeroizing::new(format!(
            "{PREFIX}{}",
            URL_SAFE_NO_PAD.encode(&bytes[..])
        )))
    }

    /// Parses a token, verifying its format and checksum.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let bytes = Zeroizing::new(URL_SAFE_NO_PAD.decode(text.strip_prefix(PREFIX)?).ok()?);
        let (secret, checksum) = bytes.split_at_checked(SECRET_BYTES)?;
        (checksum == crc32fast::hash(secret).to_be_bytes())
            .then(|| AdminToken(Zeroizing::new(text.to_owned())))
    }

    /// Returns the token's text, for the token file and for clients.
    pub fn expose(&self) -> &str {
        &self.0
    }

    pub fn hash(&self) -> TokenHash {
        TokenHash(Sha256::digest(self.0.as_bytes()).into())
    }
}

impl std::fmt::Debug for AdminToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AdminToken(..)")
    }
}

/// The reason the token file could not be used.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    #[error("failed to read the token file {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to write the token file {}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the token file {} is accessible to other users (mode {mode:o}); set its mode to 600 and replace the token", path.display())]
    Exposed { path: PathBuf, mode: u32 },
    #[error("the token file {} does not contain a valid admin token; remove the file to generate a new token", path.display())]
    Damaged { path: PathBuf },
}

/// Reads the token at `path`, or creates one there (mode 600, synced to disk before returning).
///
/// A file that other users can read, or that holds anything else, is an error. Neither is repaired silently.
pub fn load_or_create(path: &Path, entropy: &dyn Entropy) -> Result<AdminToken, TokenFileError> {
    if let Some(token) = load(path)? {
        return Ok(token);
    }
    let token = AdminToken::generate(entropy);
    match create(path, &token) {
        Ok(()) => Ok(token),
        // Another process created the file first, so use its token.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            load(path)?.ok_or_else(|| TokenFileError::Write {
                path: path.into(),
                source: error,
            })
        }
        Err(source) => Err(TokenFileError::Write {
            path: path.into(),
            source,
        }),
    }
}

fn load(path: &Path) -> Result<Option<AdminToken>, TokenFileError> {
    let failed = |source| TokenFileError::Read {
        path: path.into(),
        source,
    };
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    let mode = file.metadata().map_err(failed)?.mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(TokenFileError::Exposed {
            path: path.into(),
            mode,
        });
    }
    let mut bytes = Zeroizing::new(Vec::new());
    file.take(FILE_MAX)
        .read_to_end(&mut bytes)
        .map_err(failed)?;
    let token = std::str::from_utf8(&bytes).ok().and_then(AdminToken::parse);
    token
        .map(Some)
        .ok_or_else(|| TokenFileError::Damaged { path: path.into() })
}

/// Writes a temporary file and links it into place, so that creation is atomic and never replaces an existing file.
fn create(path: &Path, token: &AdminToken) -> io::Result<()> {
    let temporary = path.with_extension("new");
    match std::fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(token.expose().as_bytes())?;
    file.write_all(b"\n")?;
    file.sync_all()?;
    let linked = std::fs::hard_link(&temporary, path);
    std::fs::remove_file(&temporary)?;
    linked?;
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
        _ => File::open(".")?.sync_all(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    struct FixedEntropy(u8);
    impl Entropy for FixedEntropy {
        fn fill(&self, bytes: &mut [u8]) {
            bytes.fill(self.0);
        }
    }

    #[test]
    fn token_round_trips_and_typos_are_rejected() {
        let token = AdminToken::generate(&FixedEntropy(3));
        assert!(token.expose().starts_with(PREFIX));
        assert_eq!(token.expose().len(), PREFIX.len() + 48);
        assert!(AdminToken::parse(token.expose()).is_some());
        for index in PREFIX.len()..token.expose().len() {
            let mut typo = token.expose().to_owned();
            let other = if &typo[index..=index] == "A" {
                "B"
            } else {
                "A"
            };
            typo.replace_range(index..=index, other);
            assert!(AdminToken::parse(&typo).is_none(), "{typo}");
        }
        for bad in ["", PREFIX, "optimus_admin_AAAA", "é"] {
            assert!(AdminToken::parse(bad).is_none());
        }
        assert!(!format!("{token:?}").contains(&token.expose()[PREFIX.len()..]));
    }

    #[test]
    fn token_file_is_created_once_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.token");
        let first = load_or_create(&path, &FixedEntropy(1)).unwrap();
        let second = load_or_create(&path, &FixedEntropy(2)).unwrap();
        assert_eq!(first.expose(), second.expose());
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);

        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(
            load_or_create(&path, &FixedEntropy(2)),
            Err(TokenFileError::Exposed { mode: 0o644, .. })
        ));
    }

    #[test]
    fn a_damaged_file_is_an_error_not_a_new_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.token");
        std::fs::write(&path, b"\xff\xfe garbage").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert!(matches!(
            load_or_create(&path, &FixedEntropy(2)),
            Err(TokenFileError::Damaged { .. })
        ));
    }
}
