//! `optimus support-bundle`: collects diagnostics into one file that the user can review before sharing it.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use optimus_common::workload_text;
use serde_json::{Map, Value, json};

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::{Terminal, now};

pub const EXAMPLES: &str = "Examples:
  optimus support-bundle                 # Write support-bundle.json
  optimus support-bundle --out - | less  # Review the contents
  optimus support-bundle --project shop  # Include only one project";

/// Maximum number of rows per section. A truncated list is marked as such.
const ROWS_MAX: usize = 1000;
const MASK: &str = "***";

/// Sections of the bundle: name, API path, and whether the list can be filtered by project.
const SECTIONS: [(&str, &str, bool); 13] = [
    ("version", "/v1/version", false),
    ("status", "/v1/status", false),
    ("cluster", "/v1/cluster", false),
    ("nodes", "/v1/nodes", false),
    ("pools", "/v1/pools", false),
    ("workloads", "/v1/workloads", true),
    ("copies", "/v1/allocations", true),
    ("deployments", "/v1/deployments", true),
    ("jobs", "/v1/jobs", true),
    ("environments", "/v1/envs", true),
    ("quotas", "/v1/quotas", true),
    ("secrets", "/v1/secrets", true),
    ("events", "/v1/events", true),
];

/// Values under these keys come from the user and may be secret, whatever their names.
const REDACTED_KEYS: [&str; 7] = [
    "env",
    "params",
    "payload",
    "secret_values",
    "source",
    "template",
    "token",
];

/// Values under these keys are log lines.
const LOG_KEYS: [&str; 2] = ["last_lines", "line"];

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Output file, or `-` for standard output
    #[arg(
        long,
        short,
        value_name = "FILE",
        default_value = "support-bundle.json"
    )]
    out: PathBuf,
    /// Include last log lines, the output of checks and hooks, and the arguments of `exec` and `run`
    #[arg(long)]
    include_logs: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let mut bundle = Map::new();
    bundle.insert(
        "made".into(),
        json!({ "at": now(), "by": format!("optimus {}", env!("CARGO_PKG_VERSION")) }),
    );
    let mut missing = Vec::new();
    for (name, path, is_scoped) in SECTIONS {
        let mut query = if is_scoped {
            session.scope.query()
        } else {
            vec![]
        };
        if is_scoped || path == "/v1/nodes" || path == "/v1/pools" {
            query.push(("page_size", ROWS_MAX.to_string()));
        }
        let mut section = match session
            .client
            .get::<Value>(path, &query, &format!("cannot read {name}"))
            .await
        {
            Ok(response) => response.value,
            // Record the error and continue: it may be the very problem under investigation.
            Err(failure) => {
                missing.push(name);
                let causes: Vec<String> = std::iter::once(failure.summary)
                    .chain(failure.causes)
                    .collect();
                json!({ "missing": causes })
            }
        };
        redact(&mut section, args.include_logs);
        bundle.insert(name.into(), section);
    }
    if missing.len() == SECTIONS.len() {
        return Err(
            Failure::new(Exit::Unreachable, "cannot create a support bundle")
                .because("every request to the server failed")
                .hint("run `optimus status` to see the cause"),
        );
    }
    let mut text = serde_json::to_string_pretty(&bundle)
        .map_err(|error| Failure::new(Exit::Failed, error.to_string()))?;
    text.push('\n');
    if args.out.as_os_str() == "-" {
        terminal.line(text.trim_end())?;
        return Ok(());
    }
    let failed = |error: std::io::Error| {
        Failure::new(Exit::Failed, format!("cannot write {}", args.out.display()))
            .because(error.to_string())
    };
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&args.out)
        .map_err(failed)?;
    file.write_all(text.as_bytes()).map_err(failed)?;
    for name in missing {
        terminal.note(&format!(
            "cannot read {name}; the error is recorded in the bundle"
        ));
    }
    let logs = match args.include_logs {
        true => "It includes text from workloads, which may contain sensitive data.",
        false => "It excludes text from workloads; add that with --include-logs.",
    };
    terminal.note(&format!(
        "wrote {}\nIt excludes secrets and environment variable values.\n{logs}\nIt includes names, addresses and command lines; review it before sharing.",
        args.out.display()
    ));
    Ok(())
}

/// Masks user-supplied values, credentials in URLs and, unless `include_logs` is set, text from workloads.
fn redact(value: &mut Value, include_logs: bool) {
    match value {
        Value::Object(fields) => {
            for (key, child) in fields.iter_mut() {
                match child {
                    Value::Object(values) if REDACTED_KEYS.contains(&key.as_str()) => {
                        values.values_mut().for_each(|value| *value = MASK.into())
                    }
                    Value::Null => {}
                    child if REDACTED_KEYS.contains(&key.as_str()) => *child = MASK.into(),
                    child if !include_logs && LOG_KEYS.contains(&key.as_str()) => {
                        *child = MASK.into()
                    }
                    child => redact(child, include_logs),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| redact(item, include_logs)),
        Value::String(text) => {
            if !include_logs {
                workload_text::hide(text);
            }
            if let Some(redacted) = redact_url_credentials(text) {
                *text = redacted;
            }
        }
        _ => {}
    }
}

/// Masks the credentials in URLs such as `postgres://ana:secret@db/shop`. Returns `None` if there are none.
fn redact_url_credentials(text: &str) -> Option<String> {
    let mut redacted = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        redacted.push_str(before);
        redacted.push_str("://");
        let end = after
            .find(|c: char| c == '/' || c == '"' || c == '\'' || c.is_whitespace())
            .unwrap_or(after.len());
        rest = match after[..end].rfind('@') {
            Some(at) => {
                redacted.push_str(MASK);
                &after[at..]
            }
            None => after,
        };
    }
    redacted.push_str(rest);
    (redacted != text).then_some(redacted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_potential_secrets_are_redacted() {
        let mut value = json!({
            "spec": { "env": { "DB": "hunter2" }, "run": ["app", "--db=postgres://ana:hunter2@db/shop"], "image": "app:1" },
            "items": [{ "last_lines": ["hunter2"], "source": "x hunter2", "restarts": 3, "reason": null }],
            "events": [{ "message": "exited; last log line: hunter2" }, { "message": "admin ran `echo hunter2`" }],
            "files": { "a.conf": { "template": "hunter2" } }
        });
        redact(&mut value, false);
        let text = value.to_string();
        assert!(!text.contains("hunter2"), "{text}");
        assert!(
            text.contains("\"DB\":\"***\"")
                && text.contains("postgres://***@db/shop")
                && text.contains("app:1"),
            "{text}"
        );
        assert_eq!(redact_url_credentials("see https://example.org/a"), None);
    }
}
