//! Options for encryption keys and passphrases. Secrets come from files or prompts, never from flag values, which other
//! users can see.

use std::path::{Path, PathBuf};

use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::output::Terminal;
use optimus_cli::ui::password_prompt;
use optimus_control_plane::identity::passphrase;
use optimus_control_plane::identity::root_key::{self, RootKey};
use optimus_control_plane::recovery::crypt::{self, PASSPHRASE_MAX};
use optimus_control_plane::recovery::{DecryptionKey, EncryptionKey};
use optimus_host::files;
use zeroize::Zeroizing;

use super::failure_from_error;

/// Maximum size of an age identity file.
const IDENTITIES_MAX: usize = 64 << 10;
/// Maximum size of an encrypted root key backup.
const SEALED_MAX: usize = 64 << 10;

/// `--recipient` and `--passphrase-file`
#[derive(Debug, Default, clap::Args)]
pub struct EncryptArgs {
    /// age recipient (age1...) to encrypt to (repeatable)
    #[arg(long = "recipient", short = 'r', value_name = "AGE1")]
    pub recipients: Vec<String>,
    /// Encrypt with the passphrase in the first line of this file
    #[arg(long, value_name = "FILE", conflicts_with = "recipients")]
    pub passphrase_file: Option<PathBuf>,
    /// Prompt for a passphrase to encrypt with
    #[arg(long, conflicts_with_all = ["recipients", "passphrase_file"])]
    pub passphrase: bool,
}

impl EncryptArgs {
    /// Returns the validated recipients or passphrase.
    pub fn recipients_or_passphrase(
        &self,
        terminal: &Terminal,
    ) -> Result<(Vec<String>, Option<String>), Failure> {
        let passphrase = match &self.passphrase_file {
            Some(path) => Some(read_passphrase_file(path)?),
            None if self.passphrase => {
                let passphrase = prompt_passphrase("Passphrase: ", terminal)?;
                if prompt_passphrase("Confirm passphrase: ", terminal)? != passphrase {
                    return Err(Failure::usage("the passphrases do not match"));
                }
                Some(passphrase)
            }
            None => None,
        };
        self.check(passphrase.clone())?;
        Ok((self.recipients.clone(), passphrase))
    }

    pub fn encryption_key(&self, terminal: &Terminal) -> Result<EncryptionKey, Failure> {
        let (_, passphrase) = self.recipients_or_passphrase(terminal)?;
        self.check(passphrase)
    }

    fn check(&self, passphrase: Option<String>) -> Result<EncryptionKey, Failure> {
        EncryptionKey::new(&self.recipients, passphrase).map_err(|error| {
            Failure::usage("cannot encrypt")
                .because(error.to_string())
                .hint(
                    "pass --recipient AGE1 (`age-keygen` creates a key) or --passphrase-file FILE",
                )
        })
    }
}

/// `--identity` and `--passphrase-file`
#[derive(Debug, Default, clap::Args)]
pub struct DecryptArgs {
    /// Decrypt with the age identity (AGE-SECRET-KEY-1...) in this file
    #[arg(long, short = 'i', value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Decrypt with the passphrase in this file [default: prompt for it]
    #[arg(long, value_name = "FILE", conflicts_with = "identity")]
    passphrase_file: Option<PathBuf>,
}

impl DecryptArgs {
    /// Returns whether a key file was specified. Without one, the user is prompted.
    pub fn is_given(&self) -> bool {
        self.identity.is_some() || self.passphrase_file.is_some()
    }

    pub fn key(&self, terminal: &Terminal) -> Result<DecryptionKey, Failure> {
        let key = match (&self.identity, &self.passphrase_file) {
            (Some(path), _) => {
                let text = read(path, IDENTITIES_MAX)?;
                let text = std::str::from_utf8(&text).map_err(|e| {
                    failure_from_error(&format!("cannot read {}", path.display()), &e)
                })?;
                DecryptionKey::identities(text)
            }
            (None, Some(path)) => DecryptionKey::passphrase(read_passphrase_file(path)?),
            (None, None) => DecryptionKey::passphrase(prompt_passphrase("Passphrase: ", terminal)?),
        };
        key.map_err(|error| failure_from_error("cannot use the key", &error))
    }
}

/// Source of the passphrase that encrypts a server's root key file. Offline commands read it from the environment.
#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Root key")]
pub struct RootKeyArgs {
    /// Command that prints the passphrase of the root key file; an unencrypted file is encrypted with it
    #[arg(
        long,
        value_name = "COMMAND",
        env = "OPTIMUS_ROOT_KEY_COMMAND",
        hide_env_values = true,
        conflicts_with = "root_key_passphrase_file"
    )]
    root_key_command: Option<String>,
    /// File with that passphrase in its first line; use another disk than the data, or a systemd credential
    #[arg(
        long,
        value_name = "FILE",
        env = "OPTIMUS_ROOT_KEY_PASSPHRASE_FILE",
        hide_env_values = true
    )]
    root_key_passphrase_file: Option<PathBuf>,
}

impl RootKeyArgs {
    /// Reads the options from environment variables.
    pub fn from_env() -> Self {
        let non_empty_var = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        RootKeyArgs {
            root_key_command: non_empty_var("OPTIMUS_ROOT_KEY_COMMAND"),
            root_key_passphrase_file: non_empty_var("OPTIMUS_ROOT_KEY_PASSPHRASE_FILE")
                .map(PathBuf::from),
        }
    }

    /// Sets the passphrase, if one is configured, that this process uses to decrypt and encrypt root keys.
    pub fn unlock(&self) -> Result<(), Failure> {
        let passphrase = match (&self.root_key_command, &self.root_key_passphrase_file) {
            (Some(line), _) => run_passphrase_command(line)?,
            (None, Some(path)) => Zeroizing::new(read_passphrase_file(path)?),
            (None, None) => return Ok(()),
        };
        passphrase::set(passphrase)
            .map_err(|cause| Failure::usage("cannot use the root key passphrase").because(cause))
    }
}

/// Runs a command line and returns the first line of its output.
fn run_passphrase_command(line: &str) -> Result<Zeroizing<String>, Failure> {
    let failed = |cause: String| {
        Failure::new(Exit::Failed, "cannot get the passphrase of the root key").because(cause)
    };
    let argv = optimus_common::spec::parse_line(line)
        .map_err(|cause| failed(format!("--root-key-command: {cause}")))?
        .argv();
    let (program, args) = argv
        .split_first()
        .ok_or_else(|| failed("--root-key-command is empty".into()))?;
    let mut command = std::process::Command::new(program);
    let output = command
        .args(args)
        .stderr(std::process::Stdio::inherit())
        .output()
        .map_err(|error| failed(format!("{program}: {error}")))?;
    let text = Zeroizing::new(output.stdout);
    if !output.status.success() {
        return Err(failed(format!("{program} failed ({})", output.status)));
    }
    let text = std::str::from_utf8(&text)
        .map_err(|_| failed(format!("the output of {program} is not UTF-8")))?;
    Ok(Zeroizing::new(
        text.lines().next().unwrap_or_default().to_owned(),
    ))
}

/// Reads a root key from its own file, or from an encrypted backup that `key` decrypts.
pub fn read_root_key(path: &Path, key: Option<&DecryptionKey>) -> Result<RootKey, Failure> {
    let headline = format!("cannot read the root key {}", path.display());
    RootKeyArgs::from_env().unlock()?;
    let bytes = zeroize::Zeroizing::new(read(path, SEALED_MAX)?);
    let text = match key {
        _ if !crypt::is_age(&bytes) => bytes,
        Some(key) => crypt::decrypt(key, &bytes, root_key::FILE_MAX)
            .map_err(|error| failure_from_error(&headline, &error))?,
        None => {
            return Err(Failure::usage(headline)
                .because("the file is encrypted")
                .hint("pass --identity or --passphrase-file to decrypt it"));
        }
    };
    RootKey::from_text(&text)
        .ok_or_else(|| Failure::usage(headline).because("the file does not contain a root key"))
}

fn read(path: &Path, max: usize) -> Result<Vec<u8>, Failure> {
    files::read_bounded(path, max)
        .map_err(|error| failure_from_error(&format!("cannot read {}", path.display()), &error))
}

fn read_passphrase_file(path: &Path) -> Result<String, Failure> {
    let headline = format!("cannot read the passphrase in {}", path.display());
    let bytes = read(path, PASSPHRASE_MAX + 2)?;
    let text = String::from_utf8(bytes)
        .map_err(|_| Failure::usage(headline).because("the file is not UTF-8 text"))?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Prompts for a passphrase.
fn prompt_passphrase(prompt: &str, terminal: &Terminal) -> Result<String, Failure> {
    password_prompt::prompt_hidden(prompt, terminal).map_err(|failure| {
        failure.hint("pass --passphrase-file FILE, or --identity FILE for an age identity")
    })
}
