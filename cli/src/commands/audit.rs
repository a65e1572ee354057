//! `optimus audit`: lists, verifies and exports the audit log.

use std::io::{self, Write};
use std::path::PathBuf;

use optimus_api_types::access::{AuditHead, AuditRecord, AuditText};
use optimus_api_types::v1::{PAGE_MAX, Page};

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Failure, escape_control};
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
    pub what: Option<AuditCommand>,
}

#[derive(Debug, clap::Subcommand)]
pub enum AuditCommand {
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
    #[command(
        after_help = "Examples:\n  optimus audit export > audit.jsonl\n  optimus audit export --after 1200 >> audit.jsonl"
    )]
    Export {
        /// Export only records after this number
        #[arg(long, default_value_t = 0)]
        after: u64,
    },
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = || Session::open(global, &ScopeArgs::default(), terminal);
    match &args.what {
        None => list(&session()?, None, 50).await,
        Some(AuditCommand::Ls { user, lines }) => list(&session()?, user.as_deref(), *lines).await,
        Some(AuditCommand::Verify { .. }) => Err(Failure::client_only()),
        Some(AuditCommand::Export { after }) => {
            let session = session()?;
            let mut out = io::stdout().lock();
            // Fetch the signed head before the records, so that the export must contain every record up to it.
            let head = session
                .client
                .get::<AuditHead>("/v1/audit/head", &[], "cannot read the audit log")
                .await?
                .value;
            if head.number > *after {
                writeln!(
                    out,
                    "{}",
                    serde_json::to_string(&head).map_err(io::Error::from)?
                )?;
            }
            for_each_record(&session, *after, |row| {
                serde_json::to_writer(
                    &mut out,
                    &AuditRecord {
                        display: None,
                        ..row.clone()
                    },
                )
                .map_err(io::Error::from)?;
                out.write_all(b"\n")?;
                Ok(())
            })
            .await
        }
    }
}

/// Visits all records after number `after`, oldest first, page by page.
pub async fn for_each_record(
    session: &Session,
    after: u64,
    mut visit: impl FnMut(&AuditRecord) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut after = after;
    loop {
        let query = [
            ("after", after.to_string()),
            ("page_size", PAGE_MAX.to_string()),
        ];
        let page = session
            .client
            .get::<Page<AuditRecord>>("/v1/audit", &query, "cannot read the audit log")
            .await?
            .value;
        let Some(last) = page.items.last() else {
            return Ok(());
        };
        after = last.number;
        page.items.iter().try_for_each(&mut visit)?;
    }
}

async fn list(session: &Session, user: Option<&str>, lines: usize) -> Result<(), Failure> {
    let terminal = session.terminal;
    let mut query = vec![("page_size", lines.clamp(1, PAGE_MAX).to_string())];
    query.extend(user.map(|user| ("user", user.to_owned())));
    let mut rows = session
        .client
        .get::<Page<AuditRecord>>("/v1/audit", &query, "cannot read the audit log")
        .await?
        .value
        .items;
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
        let exported = || AuditText {
            who: row.who.clone(),
            result: row.result.clone(),
            before: row.before.clone(),
            after: row.after.clone(),
        };
        let text = row.display.clone().unwrap_or_else(exported);
        // A result is a status, optionally followed by a reason: `denied: REASON`.
        let (status, reason) = text.result.split_once(": ").unwrap_or((&text.result, ""));
        let times = if row.times > 1 {
            format!("{} times", row.times)
        } else {
            String::new()
        };
        let change = text
            .before
            .as_deref()
            .zip(text.after.as_deref())
            .map(|(before, after)| format!("{before} -> {after}"));
        let change = change.unwrap_or_default();
        let detail: Vec<&str> = [row.object.as_str(), reason, times.as_str(), change.as_str()]
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect();
        let cells: [&str; 5] = [
            &ago(row.at, now),
            &text.who,
            &row.verb,
            status,
            &detail.join("; "),
        ];
        cells.into_iter().map(escape_control).collect()
    });
    terminal.table(
        &["TIME", "USER", "ACTION", "STATUS", "DETAIL"],
        rows.collect(),
    )?;
    Ok(())
}
