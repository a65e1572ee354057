//! Replaces secrets in a stream of output, also where they span several reads.
//!
//! This guards against mistakes. A program that wants to disclose a secret can encode it in another way.

mod matcher;
mod spellings;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use self::matcher::Matcher;
pub use self::spellings::{SECRET_LENGTH_MIN, spellings};

const MASK: &[u8] = b"***";
/// Maximum total size of the secrets of one stream. The ones that were added first are dropped first.
const SECRETS_BYTES_MAX: usize = 1 << 20;

/// The masking state of one stream. Clones share their search tables.
#[derive(Clone, Default)]
pub struct Masker {
    /// Newest first.
    secrets: Arc<Vec<String>>,
    matcher: Arc<Matcher>,
    /// The end of the output, while it could be the start of a secret.
    pending: Vec<u8>,
}

impl Masker {
    pub fn new(secrets: Vec<String>) -> Self {
        let mut masker = Masker::default();
        masker.add(secrets);
        masker
    }

    /// Masks further secrets from now on. Returns whether that changes anything.
    pub fn add(&mut self, mut secrets: Vec<String>) -> bool {
        secrets.sort_by_key(String::len);
        let mut all: Vec<String> = Vec::new();
        let mut size = 0;
        for secret in secrets.iter().chain(self.secrets.iter()) {
            if size + secret.len() <= SECRETS_BYTES_MAX && !all.contains(secret) {
                size += secret.len();
                all.push(secret.clone());
            }
        }
        if all.iter().all(|secret| self.secrets.contains(secret)) {
            return false;
        }
        let patterns: BTreeSet<String> = all
            .iter()
            .flat_map(|secret| spellings::line_patterns(secret))
            .collect();
        self.matcher = Arc::new(Matcher::new(patterns));
        self.secrets = Arc::new(all);
        true
    }

    pub fn secrets(&self) -> &[String] {
        &self.secrets
    }

    /// Returns the output that can be shown after `bytes` have arrived. `is_last` marks the end of the stream.
    pub fn mask<'b>(&mut self, bytes: &'b [u8], is_last: bool) -> Cow<'b, [u8]> {
        if self.pending.is_empty() {
            let (replaced, end) = self.replace(bytes, is_last);
            self.pending.extend_from_slice(&bytes[end..]);
            return replaced.map_or(Cow::Borrowed(&bytes[..end]), Cow::Owned);
        }
        let mut text = std::mem::take(&mut self.pending);
        text.extend_from_slice(bytes);
        let (replaced, end) = self.replace(&text, is_last);
        self.pending = text.split_off(end);
        Cow::Owned(replaced.unwrap_or(text))
    }

    /// Removes and returns the output that is held back because it could be the start of a secret.
    pub fn take_pending(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.pending)
    }

    /// Masks a complete text.
    pub fn mask_text(&self, text: &str) -> String {
        match self.replace(text.as_bytes(), true) {
            (Some(replaced), _) => String::from_utf8_lossy(&replaced).into_owned(),
            (None, _) => text.to_owned(),
        }
    }

    /// Returns the masked form of the part of `text` that can be shown, if it has a secret, and the end of that part.
    fn replace(&self, text: &[u8], is_last: bool) -> (Option<Vec<u8>>, usize) {
        let end_after = |from| match is_last {
            true => text.len(),
            false => self.matcher.incomplete_match(text, from),
        };
        let mut end = end_after(0);
        let mut shown = Vec::new();
        let mut copied = 0;
        while let Some(found) = self
            .matcher
            .find(text, copied)
            .filter(|found| found.start < end)
        {
            shown.extend_from_slice(&text[copied..found.start]);
            shown.extend_from_slice(MASK);
            copied = found.end;
            if copied > end {
                end = end_after(copied);
            }
        }
        if copied == 0 {
            return (None, end);
        }
        shown.extend_from_slice(&text[copied..end]);
        (Some(shown), end)
    }
}
