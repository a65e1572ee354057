//! Encryption of exports and archives: age version 1, with recipients or a passphrase.
//!
//! age lets the operator decrypt the files without Optimus (`age -d`), and it detects any modification, truncation or
//! extension.

#![expect(
    deprecated,
    reason = "stored keys are X25519, which every release of the age tool can read"
)]

use std::io::{self, BufRead, Write};

use age::secrecy::{ExposeSecret as _, SecretString};
use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient};

/// Minimum passphrase length in bytes.
pub const PASSPHRASE_MIN: usize = 12;
/// Maximum passphrase length in bytes.
pub const PASSPHRASE_MAX: usize = 1024;
/// Maximum number of recipients of one file.
pub const RECIPIENTS_MAX: usize = 32;
/// Base-2 logarithm of scrypt's cost: 128 MiB and a fraction of a second.
const WORK_FACTOR: u8 = 17;
/// Maximum scrypt cost accepted from a file: 1 GiB.
const WORK_FACTOR_MAX: u8 = 20;
/// The first bytes of an age file.
const AGE_MAGIC: &[u8] = b"age-encryption.org/";

/// Error from parsing a key, encrypting or decrypting.
#[derive(Debug, thiserror::Error)]
pub enum CryptError {
    #[error(
        "a recipient or a passphrase is required: an export contains the cluster's encrypted keys and all configuration"
    )]
    NoLock,
    #[error("specify recipients or a passphrase, not both")]
    TwoLocks,
    #[error("`{recipient}` is not a valid age recipient (age1...): {reason}")]
    Recipient {
        recipient: String,
        reason: &'static str,
    },
    #[error("{0} recipients exceed the limit of {RECIPIENTS_MAX}")]
    TooManyRecipients(usize),
    #[error("the passphrase must be {PASSPHRASE_MIN} to {PASSPHRASE_MAX} bytes, found {0}")]
    Passphrase(usize),
    #[error("failed to read the age identities")]
    Identities(#[source] io::Error),
    #[error("there is no age identity (AGE-SECRET-KEY-1...) in the file")]
    NoIdentity,
    #[error("the file is not an age file, or its header is corrupt")]
    NotAge,
    #[error("the passphrase is incorrect, or the file header is corrupt")]
    WrongPassphrase,
    #[error("none of the given age identities can decrypt the file, or its header is corrupt")]
    WrongIdentity,
    #[error("the file is encrypted with a passphrase, but an age identity was given")]
    NeedsPassphrase,
    #[error("the file is encrypted to age recipients, but a passphrase was given")]
    NeedsIdentity,
    #[error("the file's scrypt work factor of 2^{0} exceeds the supported maximum")]
    TooMuchWork(u8),
    #[error("failed to read the file header")]
    Read(#[source] io::Error),
    #[error("failed to encrypt")]
    Encrypt(#[source] Box<age::EncryptError>),
}

impl CryptError {
    /// Wraps an error from the output stream.
    pub(crate) fn write(error: io::Error) -> Self {
        Self::Encrypt(Box::new(age::EncryptError::Io(error)))
    }
}

/// The age recipients or passphrase that files are encrypted to.
#[derive(Clone)]
pub struct EncryptionKey(EncryptionMethod);

#[derive(Clone)]
enum EncryptionMethod {
    Recipients(Vec<age::x25519::Recipient>),
    Passphrase(SecretString),
}

impl std::fmt::Debug for EncryptionKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.0 {
            EncryptionMethod::Recipients(all) => write!(f, "Lock({} recipients)", all.len()),
            EncryptionMethod::Passphrase(_) => f.write_str("Lock(passphrase)"),
        }
    }
}

impl EncryptionKey {
    /// Creates the key from either recipients or a passphrase.
    ///
    /// # Errors
    /// Fails if neither or both are given, a recipient is invalid, or the passphrase is too short or too long.
    pub fn new(recipients: &[String], passphrase: Option<String>) -> Result<Self, CryptError> {
        match (recipients, passphrase) {
            ([], None) => Err(CryptError::NoLock),
            ([], Some(passphrase)) => {
                check_passphrase(passphrase).map(|p| EncryptionKey(EncryptionMethod::Passphrase(p)))
            }
            (_, Some(_)) => Err(CryptError::TwoLocks),
            (all, None) if all.len() > RECIPIENTS_MAX => {
                Err(CryptError::TooManyRecipients(all.len()))
            }
            (all, None) => {
                let parse = |text: &String| {
                    let recipient = text.trim().to_owned();
                    recipient
                        .parse()
                        .map_err(|reason| CryptError::Recipient { recipient, reason })
                };
                all.iter()
                    .map(parse)
                    .collect::<Result<_, _>>()
                    .map(|all| EncryptionKey(EncryptionMethod::Recipients(all)))
            }
        }
    }

    /// Returns a writer that encrypts to `out`. [`StreamWriter::finish`] completes the file.
    pub(crate) fn wrap<W: Write>(&self, out: W) -> Result<StreamWriter<W>, CryptError> {
        let encryptor = match &self.0 {
            EncryptionMethod::Recipients(all) => {
                Encryptor::with_recipients(all.iter().map(|r| r as &dyn Recipient))
            }
            EncryptionMethod::Passphrase(passphrase) => {
                let mut recipient = age::scrypt::Recipient::new(passphrase.clone());
                recipient.set_work_factor(WORK_FACTOR);
                Encryptor::with_recipients(std::iter::once(&recipient as &dyn Recipient))
            }
        };
        let encryptor = encryptor.map_err(|e| CryptError::Encrypt(Box::new(e)))?;
        encryptor.wrap_output(out).map_err(CryptError::write)
    }
}

/// The age identities or passphrase that decrypt a file.
pub struct DecryptionKey(DecryptionMethod);

enum DecryptionMethod {
    Identities(Vec<Box<dyn Identity + Send + Sync>>),
    Passphrase(SecretString),
}

impl std::fmt::Debug for DecryptionKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

impl DecryptionKey {
    /// Parses the identities in an age key file (`age-keygen`).
    ///
    /// # Errors
    /// Fails if the file has no identity or has an invalid line.
    pub fn identities(text: &str) -> Result<Self, CryptError> {
        let file = IdentityFile::from_buffer(text.as_bytes()).map_err(CryptError::Identities)?;
        let all = file.into_identities().map_err(|_| CryptError::NoIdentity)?;
        if all.is_empty() {
            return Err(CryptError::NoIdentity);
        }
        Ok(DecryptionKey(DecryptionMethod::Identities(all)))
    }

    /// Creates a key from a passphrase.
    ///
    /// # Errors
    /// Fails if the passphrase has a length that encryption would not accept.
    pub fn passphrase(passphrase: String) -> Result<Self, CryptError> {
        check_passphrase(passphrase).map(|p| DecryptionKey(DecryptionMethod::Passphrase(p)))
    }

    /// Returns a reader that decrypts `input`. Data is authenticated as it is read, but the end of the file is
    /// authenticated only once a read returns it.
    pub(crate) fn open<R: BufRead>(&self, input: R) -> Result<StreamReader<R>, CryptError> {
        let decryptor = Decryptor::new_buffered(input).map_err(|e| self.map_error(e))?;
        match (&self.0, decryptor.is_scrypt()) {
            (DecryptionMethod::Identities(_), true) => Err(CryptError::NeedsPassphrase),
            (DecryptionMethod::Passphrase(_), false) => Err(CryptError::NeedsIdentity),
            (DecryptionMethod::Identities(all), false) => decryptor
                .decrypt(all.iter().map(|i| &**i as &dyn age::Identity))
                .map_err(|e| self.map_error(e)),
            (DecryptionMethod::Passphrase(passphrase), true) => {
                let mut identity = age::scrypt::Identity::new(passphrase.clone());
                identity.set_max_work_factor(WORK_FACTOR_MAX);
                decryptor
                    .decrypt(std::iter::once(&identity as &dyn Identity))
                    .map_err(|e| self.map_error(e))
            }
        }
    }

    fn map_error(&self, error: DecryptError) -> CryptError {
        match (error, &self.0) {
            (DecryptError::Io(e), _) if e.kind() != io::ErrorKind::UnexpectedEof => {
                CryptError::Read(e)
            }
            (DecryptError::ExcessiveWork { required, .. }, _) => CryptError::TooMuchWork(required),
            (
                DecryptError::InvalidHeader | DecryptError::UnknownFormat | DecryptError::Io(_),
                _,
            ) => CryptError::NotAge,
            (_, DecryptionMethod::Passphrase(_)) => CryptError::WrongPassphrase,
            (_, DecryptionMethod::Identities(_)) => CryptError::WrongIdentity,
        }
    }
}

fn check_passphrase(passphrase: String) -> Result<SecretString, CryptError> {
    let passphrase = SecretString::from(passphrase);
    match passphrase.expose_secret().len() {
        PASSPHRASE_MIN..=PASSPHRASE_MAX => Ok(passphrase),
        length => Err(CryptError::Passphrase(length)),
    }
}

/// Whether `bytes` start like an age file.
pub fn is_age(bytes: &[u8]) -> bool {
    bytes.starts_with(AGE_MAGIC)
}

/// Encrypts a few bytes, such as a key.
///
/// # Errors
/// Returns the age library's error.
pub fn encrypt(encryption_key: &EncryptionKey, plain: &[u8]) -> Result<Vec<u8>, CryptError> {
    let failed = CryptError::write;
    let mut writer = encryption_key.wrap(Vec::new())?;
    writer.write_all(plain).map_err(failed)?;
    writer.finish().map_err(failed)
}

/// Decrypts at most `max` bytes.
///
/// # Errors
/// Fails if the key is wrong, or the file is damaged or too long.
pub fn decrypt(
    key: &DecryptionKey,
    sealed: &[u8],
    max: usize,
) -> Result<zeroize::Zeroizing<Vec<u8>>, CryptError> {
    use std::io::Read as _;
    let mut plain = zeroize::Zeroizing::new(Vec::with_capacity(max + 1));
    key.open(sealed)?
        .take(max as u64 + 1)
        .read_to_end(&mut plain)
        .map_err(CryptError::Read)?;
    if plain.len() > max {
        return Err(CryptError::Read(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the content is larger than {max} bytes"),
        )));
    }
    Ok(plain)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// Generates an age identity. Returns its encryption key, its decryption key and its text.
    pub(crate) fn key_pair() -> (EncryptionKey, DecryptionKey, String) {
        let identity = age::x25519::Identity::generate();
        let recipient = identity.to_public().to_string();
        let text = identity.to_string().expose_secret().to_owned();
        (
            EncryptionKey::new(&[recipient], None).unwrap(),
            DecryptionKey::identities(&text).unwrap(),
            text,
        )
    }

    #[test]
    fn only_the_matching_identity_decrypts() {
        let (encryption_key, key, _) = key_pair();
        let (_, other, _) = key_pair();
        let sealed = encrypt(&encryption_key, b"secret").unwrap();
        assert!(is_age(&sealed));
        assert_eq!(&*decrypt(&key, &sealed, 6).unwrap(), b"secret");
        assert!(decrypt(&key, &sealed, 5).is_err(), "longer than allowed");
        assert!(matches!(
            decrypt(&other, &sealed, 6),
            Err(CryptError::WrongIdentity)
        ));
        let passphrase = DecryptionKey::passphrase("a long passphrase".into()).unwrap();
        assert!(matches!(
            decrypt(&passphrase, &sealed, 6),
            Err(CryptError::NeedsIdentity)
        ));
        for at in 0..sealed.len() {
            let mut bad = sealed.clone();
            bad[at] ^= 1;
            assert!(decrypt(&key, &bad, 6).is_err(), "byte {at}");
            assert!(decrypt(&key, &sealed[..at], 6).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn passphrase_round_trips() {
        let encryption_key = EncryptionKey::new(&[], Some("correct horse battery".into())).unwrap();
        let sealed = encrypt(&encryption_key, b"x").unwrap();
        let open =
            |text: &str| decrypt(&DecryptionKey::passphrase(text.into()).unwrap(), &sealed, 1);
        assert_eq!(&*open("correct horse battery").unwrap(), b"x");
        assert!(matches!(
            open("correct horse batterz"),
            Err(CryptError::WrongPassphrase)
        ));
        assert!(matches!(
            decrypt(&key_pair().1, &sealed, 1),
            Err(CryptError::NeedsPassphrase)
        ));
    }

    #[test]
    fn missing_conflicting_and_invalid_keys_are_refused() {
        assert!(matches!(
            EncryptionKey::new(&[], None),
            Err(CryptError::NoLock)
        ));
        assert!(matches!(
            EncryptionKey::new(&[], Some("short".into())),
            Err(CryptError::Passphrase(5))
        ));
        assert!(matches!(
            EncryptionKey::new(&[], Some(String::new())),
            Err(CryptError::Passphrase(0))
        ));
        assert!(matches!(
            EncryptionKey::new(&["age1nonsense".into()], None),
            Err(CryptError::Recipient { .. })
        ));
        assert!(matches!(
            EncryptionKey::new(&["age1x".into()], Some("a long passphrase".into())),
            Err(CryptError::TwoLocks)
        ));
        let many = vec![String::new(); RECIPIENTS_MAX + 1];
        assert!(matches!(
            EncryptionKey::new(&many, None),
            Err(CryptError::TooManyRecipients(_))
        ));
        assert!(
            DecryptionKey::identities("").is_err()
                && DecryptionKey::identities("nonsense").is_err()
        );
    }
}
