//! Audit log handlers, and verification of the log's hash chain.

use std::ops::Bound;
use std::sync::Arc;

use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use optimus_api_types::access::{AuditHead, AuditRecord, AuditText};
use optimus_api_types::v1::Page;
use optimus_common::codec;
use optimus_common::text::hex;
use optimus_core::state::{AuditEntry, AuditRow, Wording};

use super::reads;
use crate::auth::signing;
use crate::problem::ApiError;
use crate::request::access::VIA_MCP;
use crate::request::context::Ctx;

reads! {
    AuditQuery pages {
        /// Return only entries after this number, oldest first. By default, entries are returned newest first.
        pub after: Option<u64>,
        /// Return only this user's actions and denied attempts.
        pub user: Option<String>,
    }
}

fn describe(entry: &AuditEntry, wording: Wording) -> AuditText {
    let (before, after) = entry
        .change
        .as_ref()
        .map(|(before, after)| (before.describe(wording), after.describe(wording)))
        .unzip();
    let who = match (wording, entry.actor.principal.as_str()) {
        (Wording::Export, who) => who.to_owned(),
        (Wording::Display, "nobody known") => "anonymous".to_owned(),
        (Wording::Display, who) => who.replacen("somebody as ", "anonymous as ", 1),
    };
    let who = match (wording, &entry.actor.by) {
        (Wording::Display, Some(by)) if by.ends_with(VIA_MCP) => format!("{who} {VIA_MCP}"),
        _ => who,
    };
    AuditText {
        who,
        result: entry.result.describe(wording),
        before,
        after,
    }
}

/// Converts an audit row to its export form, including the bytes that were hashed.
pub(crate) fn to_api(number: u64, row: &AuditRow) -> AuditRecord {
    let AuditRow { entry, hash } = row;
    let AuditEntry {
        at,
        actor,
        subject,
        result: _,
        change: _,
        count,
    } = entry;
    let AuditText {
        who,
        result,
        before,
        after,
    } = describe(entry, Wording::Export);
    AuditRecord {
        number,
        at: *at,
        who,
        by: actor.by.clone(),
        address: actor.address.clone(),
        verb: actor.operation.clone(),
        object: subject.as_ref().map_or_else(
            || actor.object.clone(),
            |subject| format!("{}: {subject}", actor.object),
        ),
        request_id: actor.request.clone(),
        trace_id: actor.trace.clone(),
        result,
        before,
        after,
        times: *count,
        sealed: STANDARD.encode(codec::to_msgpack(entry)),
        hash: hex(hash),
        display: None,
    }
}

/// List the audit log: every change made through the API and every denied request, with the user, address, action and
/// result.
///
/// The entries form a hash chain: each one's hash covers the previous hash. The newest 10,000 are retained. Export them
/// to keep them longer.
#[utoipa::path(get, path = "/v1/audit", tag = "access", operation_id = "list_audit", params(AuditQuery),
    responses((status = 200, body = Page<AuditRecord>)))]
pub(crate) async fn list_audit(ctx: Ctx) -> Result<Response, ApiError> {
    let query: AuditQuery = ctx.query()?;
    let AuditQuery { after, user, .. } = &query;
    let request = query.page_of(&ctx, format!("audit {after:?} {user:?}"))?;
    let cursor: Option<u64> = request.after()?;
    let state = ctx.read(query.fresh()).await?;
    let matches_user = |(_, row): &(&u64, &Arc<AuditRow>)| {
        let who = &row.entry.actor.principal;
        user.as_ref().is_none_or(|user| {
            [format!("user {user}"), format!("somebody as {user}")].contains(who)
        })
    };
    let rows = &state.audit.rows;
    let key = |(number, _): &(&u64, &Arc<AuditRow>)| number.to_string();
    let to_record = |(number, row): (&u64, &Arc<AuditRow>)| {
        Some(AuditRecord {
            display: Some(describe(&row.entry, Wording::Display)),
            ..to_api(*number, row)
        })
    };
    let page = match after {
        Some(after) => {
            let found = rows
                .range((Bound::Excluded(cursor.unwrap_or(*after)), Bound::Unbounded))
                .filter(matches_user);
            request.list(state.index, found, key, to_record)
        }
        None => {
            let found = rows
                .range((
                    Bound::Unbounded,
                    cursor.map_or(Bound::Unbounded, Bound::Excluded),
                ))
                .rev()
                .filter(matches_user);
            request.list(state.index, found, key, to_record)
        }
    };
    ctx.page(&page?)
}

/// Get the signed head of the audit log. Store it elsewhere to verify later that the log has not been altered.
///
/// The leader also writes the head to its own log, once a minute if there are new entries.
#[utoipa::path(get, path = "/v1/audit/head", tag = "access", operation_id = "get_audit_head",
    responses((status = 200, body = AuditHead)))]
pub(crate) async fn get_audit_head(ctx: Ctx) -> Result<Response, ApiError> {
    let (number, signed) = signing::audit_head(ctx.shared.deps.auth.tokens(), ctx.store()).await?;
    ctx.json(ctx.store().state().index, &AuditHead { number, signed })
}

/// Verifies the hash chain of exported audit records.
#[derive(Debug, Default)]
pub struct AuditChainVerifier {
    previous: Option<(u64, Vec<u8>)>,
}

/// A break in the audit hash chain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuditChainError {
    #[error("rows {from} to {to} are missing")]
    Missing { from: u64, to: u64 },
    #[error("row {0} was modified after it was written")]
    Changed(u64),
}

impl AuditChainVerifier {
    /// Returns the number and hex-encoded hash of the last verified record.
    pub fn last(&self) -> Option<(u64, String)> {
        self.previous
            .as_ref()
            .map(|(number, hash)| (*number, hex(hash)))
    }

    /// Verifies the next record. The first record's hash is trusted if its predecessor is not in the export.
    ///
    /// # Errors
    /// [`AuditChainError`] if records are missing or were altered.
    pub fn verify_next(&mut self, row: &AuditRecord) -> Result<(), AuditChainError> {
        let changed = || AuditChainError::Changed(row.number);
        let sealed = STANDARD.decode(&row.sealed).map_err(|_| changed())?;
        let entry: AuditEntry = codec::from_msgpack(&sealed).map_err(|_| changed())?;
        let previous_hash = match &self.previous {
            Some((last, _)) if last + 1 < row.number => {
                return Err(AuditChainError::Missing {
                    from: last + 1,
                    to: row.number - 1,
                });
            }
            Some((last, _)) if last + 1 > row.number => return Err(changed()),
            Some((_, hash)) => Some(hash.as_slice()),
            None if row.number == 1 => Some(&[][..]),
            None => None,
        };
        let hash = (0..row.hash.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(row.hash.get(at..at + 2)?, 16).ok());
        let hash = hash.collect::<Option<Vec<u8>>>().ok_or_else(changed)?;
        let hash_matches = previous_hash.is_none_or(|previous_hash| {
            optimus_core::state::audit::chain_hash(previous_hash, row.number, &entry) == hash
        });
        // The human-readable fields must match the hashed bytes.
        if !hash_matches
            || to_api(
                row.number,
                &AuditRow {
                    entry,
                    hash: hash.clone(),
                },
            ) != (AuditRecord {
                display: None,
                ..row.clone()
            })
        {
            return Err(changed());
        }
        self.previous = Some((row.number, hash));
        Ok(())
    }
}
