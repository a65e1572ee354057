//! The table of failed scheduling checks for an unschedulable workload.

use std::io;

use optimus_api_types::v1::{PlacementFailure, PlacementFailures};
use optimus_common::WorkloadKey;

use super::error::escape_control;
use super::output::{Paint, Terminal, pluralize};

const HEADER: [&str; 6] = ["NODE", "CHECK", "NEEDED", "FREE", "SHORTFALL", "PERMANENT"];

/// Prints a heading and at most `limit` failed checks. The server sorts them, permanent failures first.
pub fn print_failed_checks(
    terminal: Terminal,
    key: &WorkloadKey,
    failures: &PlacementFailures,
    limit: usize,
) -> io::Result<()> {
    let paint = terminal.stdout_paint();
    terminal.line("")?;
    terminal.line(&paint.bold(&format!("Failed scheduling checks for {key}")))?;
    terminal.table(
        &HEADER,
        failures
            .checks
            .iter()
            .take(limit)
            .map(|check| row(check, paint))
            .collect(),
    )?;
    let hidden = failures.checks.len().saturating_sub(limit) as u64;
    let more = hidden + u64::from(failures.omitted);
    if more > 0 {
        let hint = if hidden > 0 {
            format!("; see `optimus explain {key}`")
        } else {
            String::new()
        };
        terminal.line(&paint.dim(&format!(
            "and {}{hint}",
            pluralize(more, "more failed check", "more failed checks")
        )))?;
    }
    Ok(())
}

fn row(failure: &PlacementFailure, paint: Paint) -> Vec<String> {
    let PlacementFailure {
        node,
        check,
        needed,
        free,
        shortfall,
        permanent,
        detail: _,
    } = failure;
    let cells = [
        node.as_deref().unwrap_or("(all)"),
        check,
        needed,
        free,
        shortfall.as_deref().unwrap_or("-"),
    ];
    let permanent = if *permanent {
        paint.bad("yes")
    } else {
        "no".to_owned()
    };
    cells
        .into_iter()
        .map(escape_control)
        .chain([permanent])
        .collect()
}
