//! Resolves the short IDs that tables show to the full IDs that the API requires.

use serde::Deserialize;
use uuid::Uuid;

use super::Client;
use crate::ui::error::{Exit, Failure};

/// Minimum number of hex digits in a short ID, so that a typo is unlikely to match another object.
const DIGITS_MIN: usize = 8;

#[derive(Deserialize)]
struct Identified {
    id: Uuid,
}

impl Client {
    /// Returns the ID of the one `noun` in the list at `path` whose ID ends with `text`. A full ID needs no request.
    pub async fn resolve_id(&self, path: &str, noun: &str, text: &str) -> Result<Uuid, Failure> {
        if let Ok(id) = Uuid::parse_str(text) {
            return Ok(id);
        }
        let suffix = text.replace('-', "").to_ascii_lowercase();
        if suffix.len() < DIGITS_MIN || !suffix.chars().all(|c| c.is_ascii_hexdigit()) {
            return Err(Failure::usage(format!("`{text}` is not a valid {noun} ID"))
                .hint(format!("use the full ID, or at least its last {DIGITS_MIN} hex digits")));
        }
        let listed = self.list::<Identified>(path, &[], &format!("cannot look up {noun} {text}")).await?.items;
        let matches: Vec<Uuid> = listed.into_iter().map(|item| item.id).filter(|id| id.simple().to_string().ends_with(&suffix)).collect();
        match matches.as_slice() {
            [id] => Ok(*id),
            [] => Err(Failure::new(Exit::NotFound, format!("{noun} {text} not found"))),
            several => {
                let ids: Vec<String> = several.iter().map(Uuid::to_string).collect();
                Err(Failure::usage(format!("{noun} ID {text} is ambiguous")).hint(format!("use a full ID: {}", ids.join(", "))))
            }
        }
    }
}
