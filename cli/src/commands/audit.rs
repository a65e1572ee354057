//! `optimus audit`: lists, verifies and exports the audit log.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::PathBuf;

use optimus_api::v1::audit::AuditChainVerifier;
use optimus_common::api::access::{AuditHead, AuditRecord, AuditText};
use optimus_common::api::v1::{PAGE_MAX, Page};
use optimus_control_plane::identity::jwt;
use serde_json::Value;

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::ago;
use crate::ui::output::{self, Terminal};

pub const EXAMPLES: &str = "Examples:
  optimus audit                       # Show recent changes and denials
  optimus audit ls --user ana -n 200  # Show one user's records
  optimus audit verify                # Verify the hash chain
  optimus audit export > audit.jsonl  # Export for long-term retention
  optimus audit verify audit.jsonl    # Verify an export offline";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<AuditCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum AuditCommand {
    /// List recent audit records, oldest first
    #[command(after_help = "Examples:\n  optimus audit ls --user ana -n 200")]
    Ls {
        /// Show only this user's actions and denied requests
        #[arg(long)]
        user: Option<String>,
        /// Number of records to show
        #[arg(short = 'n', long, default_value_t = 50)]
        lines: usize,
    },
    /// Verify that no record was modified, removed or inserted
    #[command(
        after_help = "Examples:\n  optimus audit verify\n  optimus audit verify audit.jsonl\n  optimus api /.well-known/jwks.json > keys.json  # Save the keys in advance\n  optimus audit verify audit.jsonl --keys keys.json"
    )]
    Verify {
        /// File written by `optimus audit export` [default: the log on the server]
        file: Option<PathBuf>,
        /// File with the cluster's public keys, to verify the signatures in the export
        #[arg(long, value_name = "FILE", requires = "file")]
        keys: Option<PathBuf>,
    },
    /// Export all records as JSON lines, oldest first
    #[command(after_help = "Examples:\n  optimus audit export > audit.jsonl\n  optimus audit export --after 1200 >> audit.jsonl")]
    Export {
        /// Export only records after this number
        #[arg(long, default_value_t = 0)]
        after: u64,
    },
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    if let Some(AuditCommand::Verify { file: Some(path), keys }) = &args.what {
        return verify_file(path, keys.as_ref())?.print(&terminal);
    }
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    match &args.what {
        None => list(&session, None, 50).await,
        Some(AuditCommand::Ls { user, lines }) => list(&session, user.as_deref(), *lines).await,
        Some(AuditCommand::Verify { .. }) => {
            let mut chain = AuditChainVerifier::default();
            let mut range = VerifiedRange::default();
            for_each_record(&session, 0, |row| range.verify_next(&mut chain, row)).await?;
            range.print(&terminal)
        }
        Some(AuditCommand::Export { after }) => {
            let mut out = io::stdout().lock();
            // Fetch the signed head before the records, so that the export must contain every record up to it.
            let head = session.client.get::<AuditHead>("/v1/audit/head", &[], "cannot read the audit log").await?.value;
            if head.number > *after {
                writeln!(out, "{}", serde_json::to_string(&head).map_err(io::Error::from)?)?;
            }
            for_each_record(&session, *after, |row| {
                serde_json::to_writer(&mut out, &AuditRecord { display: None, ..row.clone() }).map_err(io::Error::from)?;
                out.write_all(b"\n")?;
                Ok(())
            })
            .await
        }
    }
}

/// Visits all records after number `after`, oldest first, page by page.
async fn for_each_record(session: &Session, after: u64, mut visit: impl FnMut(&AuditRecord) -> Result<(), Failure>) -> Result<(), Failure> {
    let mut after = after;
    loop {
        let query = [("after", after.to_string()), ("page_size", PAGE_MAX.to_string())];
        let page = session.client.get::<Page<AuditRecord>>("/v1/audit", &query, "cannot read the audit log").await?.value;
        let Some(last) = page.items.last() else { return Ok(()) };
        after = last.number;
        page.items.iter().try_for_each(&mut visit)?;
    }
}

async fn list(session: &Session, user: Option<&str>, lines: usize) -> Result<(), Failure> {
    let terminal = session.terminal;
    let mut query = vec![("page_size", lines.clamp(1, PAGE_MAX).to_string())];
    query.extend(user.map(|user| ("user", user.to_owned())));
    let mut rows = session.client.get::<Page<AuditRecord>>("/v1/audit", &query, "cannot read the audit log").await?.value.items;
    rows.reverse();
    if terminal.json {
        for row in &rows {
            terminal.json_line(row)?;
        }
        return Ok(());
    }
    if rows.is_empty() {
        terminal.note("no audit records yet");
        return Ok(());
    }
    let now = output::now();
    let rows = rows.iter().map(|row| {
        let exported =
            || AuditText { who: row.who.clone(), result: row.result.clone(), before: row.before.clone(), after: row.after.clone() };
        let text = row.display.clone().unwrap_or_else(exported);
        // A result is a status, optionally followed by a reason: `denied: REASON`.
        let (status, reason) = text.result.split_once(": ").unwrap_or((&text.result, ""));
        let times = if row.times > 1 { format!("{} times", row.times) } else { String::new() };
        let change = text.before.as_deref().zip(text.after.as_deref()).map(|(before, after)| format!("{before} -> {after}"));
        let change = change.unwrap_or_default();
        let detail: Vec<&str> =
            [row.object.as_str(), reason, times.as_str(), change.as_str()].into_iter().filter(|part| !part.is_empty()).collect();
        let cells: [&str; 5] = [&ago(row.at, now), &text.who, &row.verb, status, &detail.join("; ")];
        cells.into_iter().map(escape_control).collect()
    });
    terminal.table(&["TIME", "USER", "ACTION", "STATUS", "DETAIL"], rows.collect())?;
    Ok(())
}

/// Numbers of the first and last verified records. Both are 0 if there are none.
#[derive(Default)]
struct VerifiedRange {
    first: u64,
    last: u64,
}

impl VerifiedRange {
    fn verify_next(&mut self, chain: &mut AuditChainVerifier, row: &AuditRecord) -> Result<(), Failure> {
        let to_failure = |error| Failure::new(Exit::Failed, "audit log verification failed").because(format!("{error}"));
        chain.verify_next(row).map_err(to_failure)?;
        if self.first == 0 {
            self.first = row.number;
        }
        self.last = row.number;
        Ok(())
    }

    fn print(&self, terminal: &Terminal) -> Result<(), Failure> {
        let VerifiedRange { first, last } = *self;
        if terminal.json {
            terminal.json_document(&serde_json::json!({ "whole": true, "first": first, "last": last }))?;
            return Ok(());
        }
        terminal.line(&match first {
            0 => "the audit log is empty".to_owned(),
            _ => format!(
                "verified {} ({first} to {last}): none modified, removed or inserted",
                output::pluralize(last - first + 1, "record", "records")
            ),
        })?;
        Ok(())
    }
}

/// Verifies the hash chain of an exported file and, if `keys` is given, its signed heads.
fn verify_file(path: &PathBuf, keys: Option<&PathBuf>) -> Result<VerifiedRange, Failure> {
    let headline = format!("cannot verify {}", path.display());
    let open = |path: &PathBuf| File::open(path).map_err(|error| Failure::new(Exit::NotFound, &headline).because(error.to_string()));
    let failed = |cause: String| Failure::new(Exit::Failed, &headline).because(cause);
    let file = open(path)?;
    let keys =
        keys.map(|path| serde_json::from_reader::<_, Value>(open(path)?).map_err(|error| failed(format!("invalid keys file: {error}"))));
    let keys = keys.transpose()?;
    let (mut chain, mut range) = (AuditChainVerifier::default(), VerifiedRange::default());
    // A signed head whose record has not been reached yet.
    let mut signed: Option<jwt::AuditHead> = None;
    for line in BufReader::new(file).lines() {
        let line = line.map_err(|error| failed(error.to_string()))?;
        match (serde_json::from_str::<AuditHead>(&line), &keys) {
            (Ok(_), None) => {}
            (Ok(head), Some(keys)) => {
                let forged = || failed(format!("the signature of record {} matches none of the keys", head.number));
                signed = Some(jwt::verify_head(&head.signed, keys).ok_or_else(forged)?);
            }
            (Err(_), _) => {
                let row: AuditRecord =
                    serde_json::from_str(&line).map_err(|error| failed(format!("after record {}: {error}", range.last)))?;
                range.verify_next(&mut chain, &row)?;
            }
        }
        if let (Some(head), Some((number, hash))) = (&signed, chain.last())
            && number >= head.number
        {
            if (number, &hash) != (head.number, &head.hash) {
                return Err(Failure::new(Exit::Failed, "audit log verification failed")
                    .because(format!("record {} does not match its signature", head.number)));
            }
            signed = None;
        }
    }
    match signed {
        Some(head) => {
            Err(Failure::new(Exit::Failed, "audit log verification failed").because(format!("records up to {} are missing", head.number)))
        }
        None => Ok(range),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::{ClusterId, Timestamp};

    use super::*;

    #[test]
    fn export_of_the_first_release_still_verifies() {
        let export = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/audit-55e745ef.jsonl"));
        let verified = verify_file(&export, None).unwrap();
        assert_eq!((verified.first, verified.last), (1, 22));
    }

    #[test]
    fn signed_head_detects_truncated_export() {
        let signer = jwt::Signer::new(&[7; 32]).unwrap();
        let signed = signer.sign_head(ClusterId(uuid::Uuid::nil()), 2, "ab".into(), Timestamp(5_000));
        let x = base64::Engine::encode(&base64::engine::general_purpose::URL_SAFE_NO_PAD, signer.public());
        let keys = serde_json::json!({"keys": [{"kid": signer.id, "crv": "Ed25519", "x": x}]});
        let head = jwt::verify_head(&signed, &keys).unwrap();
        assert_eq!((head.number, &*head.hash), (2, "ab"));
        assert_eq!(jwt::verify_head(&signed, &serde_json::json!({"keys": []})), None);

        let dir = tempfile::tempdir().unwrap();
        let (export, keys_file) = (dir.path().join("audit.jsonl"), dir.path().join("keys.json"));
        std::fs::write(&keys_file, keys.to_string()).unwrap();
        std::fs::write(&export, format!("{}\n", serde_json::to_string(&AuditHead { number: 2, signed }).unwrap())).unwrap();
        assert!(verify_file(&export, None).is_ok());
        let failure = verify_file(&export, Some(&keys_file)).err().unwrap();
        assert!(failure.causes.iter().any(|cause| cause.contains("records up to 2 are missing")), "{failure:?}");
    }
}
