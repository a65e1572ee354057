//! Formats sizes, IDs, destinations and progress for the backup commands.

use std::collections::BTreeSet;
use std::time::Duration;

use optimus_api_types::v1::{BackupProgress, BackupTask, Protection, ProtectionState};
use optimus_common::Span;
use optimus_common::spec::backup::destination::BackupDestination;

use crate::ui::output::{Paint, Terminal, pluralize};

/// Formats a byte count, such as `12.3 MiB`.
pub fn format_size(bytes: u64) -> String {
    let mut size = bytes as f64;
    let mut unit = "B";
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if size < 1000.0 {
            break;
        }
        size /= 1024.0;
        unit = next;
    }
    if unit == "B" {
        format!("{bytes} B")
    } else {
        format!("{size:.1} {unit}")
    }
}

/// Formats the cells PROTECTED and POSSIBLE LOSS.
pub fn format_protection(protection: Option<Protection>, paint: Paint) -> [String; 2] {
    let Some(protection) = protection else {
        return ["-", "-"].map(str::to_owned);
    };
    let verdict = match protection.state {
        ProtectionState::Protected => paint.good("yes"),
        cause => paint.bad(&format!("no ({})", cause.label())),
    };
    // Long periods are rounded up to minutes, and then to hours.
    let round = |loss: Span| {
        let units = [(2 * 3_600_000, 3_600_000), (120_000, 60_000)];
        let unit = units.into_iter().find(|(from, _)| loss.0 > *from);
        unit.map_or(loss, |(_, unit)| Span(loss.0.div_ceil(unit) * unit))
    };
    let loss = protection.possible_loss;
    [
        verdict,
        loss.map_or_else(|| "all data".to_owned(), |loss| round(loss).to_string()),
    ]
}

/// Prints each command that unprotected data needs, once.
pub fn print_next_steps(terminal: &Terminal, all: impl Iterator<Item = Protection>) {
    let steps: BTreeSet<&str> = all.filter_map(|found| found.state.next_step()).collect();
    if !steps.is_empty() {
        terminal.note("Data that is not protected cannot be restored after the loss of its host.");
    }
    for step in steps {
        terminal.note(&format!("  next: {step}"));
    }
}

pub(super) fn short_id(id: &str) -> &str {
    id.get(..10).unwrap_or(id)
}

/// Formats the location of a repository: `host-1`, `host-1:/mnt/backup`, `node:backup-1` or `s3://acme/optimus`.
pub(super) fn format_destination(node: Option<&str>, to: Option<&str>) -> String {
    // The API has only the ID of a node that was removed.
    let node = match node.unwrap_or_default() {
        id if id.parse::<optimus_common::NodeId>().is_ok() => "(removed node)",
        name => name,
    };
    match to.map(BackupDestination::parse) {
        None => node.to_owned(),
        Some(Ok(BackupDestination::Directory(path))) => format!("{node}:{path}"),
        Some(Ok(destination)) => destination.to_string(),
        Some(Err(_)) => to.unwrap_or_default().to_owned(), // a destination type from a newer server
    }
}

pub(super) fn task_label(task: BackupTask) -> &'static str {
    match task {
        BackupTask::Backup => "backup",
        BackupTask::Restore => "restore",
        BackupTask::Check => "check",
        BackupTask::Forget => "backup pruning",
        BackupTask::Copy => "backup replication",
        BackupTask::Drill => "restore test",
    }
}

/// Formats progress as `3.4 GiB of 10.0 GiB in 1200 files, 120.0 MiB/s, 55s left`. The rate is `done` bytes in `since`.
pub(super) fn format_progress(progress: BackupProgress, done: u64, since: Duration) -> String {
    let BackupProgress {
        files,
        bytes,
        total_bytes,
    } = progress;
    let rate = done as f64 / since.as_secs_f64().max(0.001);
    let of_total = total_bytes
        .map(|total| format!(" of {}", format_size(total)))
        .unwrap_or_default();
    let mut text = format!(
        "{}{of_total} in {}",
        format_size(bytes),
        pluralize(files, "file", "files")
    );
    if rate >= 1.0 {
        text.push_str(&format!(", {}/s", format_size(rate as u64)));
        if let Some(remaining) = total_bytes.and_then(|total| total.checked_sub(bytes)) {
            text.push_str(&format!(
                ", {} left",
                Span::secs((remaining as f64 / rate) as u64)
            ));
        }
    }
    text
}

pub(super) fn format_ratio(numerator: u64, denominator: u64) -> String {
    format!("{:.1}", numerator as f64 / denominator.max(1) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_rate_and_remaining_time() {
        let progress = BackupProgress {
            files: 3,
            bytes: 3 << 20,
            total_bytes: Some(10 << 20),
        };
        assert_eq!(
            format_progress(progress, 2 << 20, Duration::from_secs(2)),
            "3.0 MiB of 10.0 MiB in 3 files, 1.0 MiB/s, 7s left"
        );
        assert_eq!(
            format_progress(
                BackupProgress {
                    total_bytes: None,
                    ..progress
                },
                0,
                Duration::ZERO
            ),
            "3.0 MiB in 3 files"
        );
    }

    #[test]
    fn sizes_are_human_readable() {
        assert_eq!(
            [0, 999, 2048, 5 << 30].map(format_size),
            ["0 B", "999 B", "2.0 KiB", "5.0 GiB"]
        );
    }
}
