//! Keeps a build's secrets out of its log, its output and its caches.
//!
//! This guards against mistakes. A build that wants to disclose a secret can encode it, or send it over the network.
//!
//! - The environment is part of the cache key. Otherwise a user of staging could choose, through a secret such as an index URL,
//!   what production later runs. A pipeline's deployments may reuse the build of `ci`, so that they run the tested artifact.
//! - The build waits for its deployment's approval. It runs unreviewed code, which could send the secrets anywhere.
//! - Outputs and caches are searched before they are stored. Removing a secret from a file could break the program, so the
//!   build fails.
//! - The daemon's data moves into the build's directory, and returns to the caches only after that search. Crash cleanup then
//!   deletes it.

mod scan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use optimus_common::secret::SecretValue;
use optimus_runner::{Masker, SECRET_LENGTH_MIN, spellings};

pub use self::scan::Scanner;

/// The values of a build's secrets by name.
pub type Secrets = BTreeMap<String, SecretValue>;

/// Returns the secrets to mask in the log.
pub fn log_masks(secrets: &Secrets) -> Vec<String> {
    let values = secrets.values().map(SecretValue::reveal);
    values.map(str::to_owned).collect()
}

/// Masks a message, which may quote a file name that the build chose.
pub fn masked(secrets: &Secrets, message: &str) -> String {
    Masker::new(log_masks(secrets)).mask_text(message)
}

/// Returns a warning for each secret that is too short to search for.
pub fn warnings(secrets: &Secrets) -> Vec<String> {
    secrets.iter().filter(|(_, secret)| spellings(secret.reveal()).is_empty()).map(|(name, _)| {
        format!("warning: secret {name} is shorter than {SECRET_LENGTH_MIN} bytes, so the output is not checked for it")
    }).collect()
}
