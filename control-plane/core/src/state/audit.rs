//! The audit log, stored as a hash chain. Each row's hash covers the previous hash, so changing, removing or inserting
//! a row breaks the chain.

use std::sync::Arc;

use imbl::OrdMap;
use optimus_common::{Timestamp, codec};
use serde::{Deserialize, Serialize};

use super::CommandError;
use super::Wording;
use super::audit_snapshot::{AuditSnapshot, AuditSubject};

/// Number of rows kept in the state. Export them for longer retention; the chain continues across evicted rows.
pub const AUDIT_KEPT: usize = 10_000;
/// Maximum length of each text in a row.
const TEXT_MAX: usize = 500;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Audit {
    /// Rows by number, counting from 1 without gaps.
    pub rows: OrdMap<u64, Arc<AuditRow>>,
    /// Number of the newest row. `head` is its hash.
    pub newest: u64,
    pub head: Vec<u8>,
}

/// The principal and request behind an audited action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actor {
    /// The principal, such as `user ana`, `root@host-1` or `admin token`.
    #[serde(rename = "who")]
    pub principal: String,
    /// The API key or session that was used.
    #[serde(default)]
    pub by: Option<String>,
    pub address: String,
    /// The API operation, such as `scale_workload`.
    #[serde(rename = "verb")]
    pub operation: String,
    /// The request path.
    pub object: String,
    /// The request ID.
    pub request: String,
    /// The request's W3C trace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    pub at: Timestamp,
    pub actor: Actor,
    /// The subject of the action, if the path does not identify it.
    #[serde(rename = "named", default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<AuditSubject>,
    pub result: AuditResult,
    /// The object before and after the action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<(AuditSnapshot, AuditSnapshot)>,
    /// Number of consecutive occurrences. Denied attempts are counted together.
    #[serde(rename = "times")]
    pub count: u32,
}

/// The outcome of an audited action. It stores values rather than messages, so that all servers compute the same hash
/// even if they word an error differently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditResult {
    Done,
    Unchanged,
    /// The state machine rejected the command.
    Refused(CommandError),
    /// The actor is not authenticated or lacks the permission.
    Denied(String),
    /// The request changed no replicated state, or was not committed. Holds the HTTP status.
    #[serde(rename = "Answered")]
    Responded(u16),
}

impl AuditResult {
    pub fn describe(&self, wording: Wording) -> String {
        match (self, wording) {
            (AuditResult::Done, _) => "done".into(),
            (AuditResult::Unchanged, _) => "unchanged".into(),
            (AuditResult::Refused(reason), Wording::Export) => {
                format!("refused: {}", super::audit_export::refusal(reason))
            }
            (AuditResult::Refused(reason), Wording::Display) => format!("refused: {reason}"),
            (AuditResult::Denied(reason), _) => format!("denied: {reason}"),
            (AuditResult::Responded(status), _) => format!("answered {status}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRow {
    pub entry: AuditEntry,
    /// Hash of this row and the previous hash.
    pub hash: Vec<u8>,
}

/// Computes a row's hash from the previous hash, the row's number and its entry.
pub fn chain_hash(previous_hash: &[u8], number: u64, entry: &AuditEntry) -> Vec<u8> {
    let mut hasher = blake3::Hasher::new_derive_key("optimus 2026-12-17 audit row");
    // The length prefix keeps the boundaries between the parts unambiguous.
    hasher
        .update(&(previous_hash.len() as u64).to_be_bytes())
        .update(previous_hash)
        .update(&number.to_be_bytes())
        .update(&codec::to_msgpack(entry));
    hasher.finalize().as_bytes().to_vec()
}

impl Audit {
    pub(crate) fn is_default(audit: &Arc<Audit>) -> bool {
        audit.newest == 0
    }

    pub(crate) fn push(&mut self, mut entry: AuditEntry) {
        let Actor {
            principal,
            by,
            address,
            operation,
            object,
            request,
            trace,
        } = &mut entry.actor;
        for text in [principal, address, operation, object, request]
            .into_iter()
            .chain(by)
            .chain(trace)
        {
            truncate_utf8(text, TEXT_MAX);
        }
        if let AuditResult::Denied(reason) = &mut entry.result {
            truncate_utf8(reason, TEXT_MAX);
        }
        self.newest += 1;
        self.head = chain_hash(&self.head, self.newest, &entry);
        self.rows.insert(
            self.newest,
            Arc::new(AuditRow {
                entry,
                hash: self.head.clone(),
            }),
        );
        while self.rows.len() > AUDIT_KEPT {
            let Some(oldest) = self.rows.get_min().map(|(number, _)| *number) else {
                break;
            };
            self.rows.remove(&oldest);
        }
    }

    /// Returns the first row that breaks the chain. The oldest stored row cannot be verified and is trusted.
    pub fn broken_at(&self) -> Option<u64> {
        let mut previous: Option<(u64, &[u8])> = None;
        for (number, row) in &self.rows {
            if let Some((last, hash)) = previous
                && (*number != last + 1 || chain_hash(hash, *number, &row.entry) != row.hash)
            {
                return Some(*number);
            }
            previous = Some((*number, row.hash.as_slice()));
        }
        (previous.unwrap_or((0, &[])) != (self.newest, self.head.as_slice())).then_some(self.newest)
    }
}

/// Truncates a text to at most `max_bytes`, at a character boundary.
pub fn truncate_utf8(text: &mut String, max_bytes: usize) {
    if text.len() > max_bytes {
        let end = (0..=max_bytes)
            .rev()
            .find(|at| text.is_char_boundary(*at))
            .unwrap_or(0);
        text.truncate(end);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn entry(n: u64) -> AuditEntry {
        let text = |text: &str| text.to_owned();
        let actor = Actor {
            principal: text("user ana"),
            by: None,
            address: text("::1"),
            operation: text("scale"),
            object: n.to_string(),
            request: text("r"),
            trace: None,
        };
        AuditEntry {
            at: Timestamp(n),
            actor,
            subject: None,
            result: AuditResult::Done,
            change: None,
            count: 1,
        }
    }

    #[test]
    fn tampered_row_breaks_the_chain() {
        let mut audit = Audit::default();
        for n in 0..AUDIT_KEPT as u64 + 20 {
            audit.push(entry(n));
        }
        assert_eq!((audit.rows.len(), audit.broken_at()), (AUDIT_KEPT, None));
        let edit = |edit: &dyn Fn(&mut Audit)| {
            let mut tampered = audit.clone();
            edit(&mut tampered);
            tampered.broken_at()
        };
        assert_eq!(edit(&|a| drop(a.rows.remove(&100))), Some(101));
        assert_eq!(
            edit(&|a| Arc::make_mut(a.rows.get_mut(&100).unwrap())
                .entry
                .actor
                .principal = "user eve".into()),
            Some(100)
        );
        assert_eq!(
            edit(&|a| drop(a.rows.remove(&a.newest.clone()))),
            Some(audit.newest)
        );
        let swapped = |a: &mut Audit| {
            let one = a.rows[&100].clone();
            let two = a.rows[&101].clone();
            a.rows.insert(100, two);
            a.rows.insert(101, one);
        };
        assert_eq!(edit(&swapped), Some(100));
    }

    #[test]
    fn truncation_respects_char_boundaries() {
        let mut text = "é".repeat(10);
        truncate_utf8(&mut text, 5);
        assert_eq!(text, "éé");
    }
}
