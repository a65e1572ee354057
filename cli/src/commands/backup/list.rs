//! `optimus backup ls` and `show`: list the workloads with backups, a workload's backups, or a backup's files.

use optimus_api_types::v1::{BackupFiles, BackupPhase, Page, RecoveryPoint, WorkloadBackups};
use optimus_common::WorkloadKey;

use super::format::{format_destination, format_size, short_id, task_label};
use crate::client::{Session, target};
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::{ago, local_time};
use crate::ui::output::{format_age, format_elapsed, now};

pub(super) async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<WorkloadBackups> = session
        .client
        .list("/v1/backups", &session.scope.query(), "cannot list backups")
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal
            .note("no workload has backups\n  hint: add backup = \"0 3 * * *\" to a project file, or run `optimus backup run WORKLOAD`");
        return Ok(());
    }
    let now = now();
    let paint = terminal.stdout_paint();
    let row = |backups: &WorkloadBackups| {
        let (status, message) = match (&backups.last_run, &backups.concern) {
            (None, None) => ("-".to_owned(), String::new()),
            (None, Some(concern)) => (paint.bad("warning"), concern.clone()),
            (Some(run), concern) => match (run.phase, concern) {
                (BackupPhase::Succeeded, Some(concern)) => (paint.bad("warning"), concern.clone()),
                (BackupPhase::Succeeded, None)
                    if backups.copies.iter().any(|secondary| secondary.missing > 0) =>
                {
                    (
                        paint.busy("behind"),
                        "a secondary destination lacks backups".to_owned(),
                    )
                }
                (BackupPhase::Succeeded, None) if backups.count == 0 => {
                    (paint.busy("no backup"), String::new())
                }
                (BackupPhase::Succeeded, None)
                    if backups
                        .newest
                        .as_ref()
                        .is_some_and(|point| point.bytes == 0) =>
                {
                    (
                        paint.busy("empty"),
                        "the latest backup contains no data".to_owned(),
                    )
                }
                (BackupPhase::Succeeded, None) if backups.local_only => (
                    paint.busy("local only"),
                    "the backups would be lost with the data's node".to_owned(),
                ),
                (BackupPhase::Succeeded, None) => (paint.good("ok"), String::new()),
                (BackupPhase::Failed, _) => (
                    paint.bad("failed"),
                    format!("{} failed: {}", task_label(run.task), run.message),
                ),
                (BackupPhase::Cancelled, _) => (
                    paint.dim("cancelled"),
                    format!("{} cancelled", task_label(run.task)),
                ),
                _ => (
                    paint.busy("running"),
                    format!("{} in progress", task_label(run.task)),
                ),
            },
        };
        vec![
            backups.key.to_string(),
            status,
            backups.count.to_string(),
            backups
                .newest
                .as_ref()
                .map_or_else(|| "-".into(), |point| ago(point.at, now)),
            backups
                .newest
                .as_ref()
                .map_or_else(|| "-".into(), |point| format_size(point.bytes)),
            // Print "never" instead of a dash: an untested backup deserves attention.
            backups.proved.as_ref().map_or_else(
                || paint.dim("never"),
                |proved| format!("{} old", format_age(now.since(proved.of))),
            ),
            backups
                .next_at
                .map_or_else(|| "-".into(), |at| ago(at, now)),
            match backups
                .copies
                .iter()
                .map(|secondary| secondary.missing)
                .max()
            {
                None => "-".into(),
                Some(_) if backups.copies.iter().any(|copies| copies.damaged.is_some()) => {
                    paint.bad("failing")
                }
                Some(0)
                    if backups
                        .wal_destinations
                        .iter()
                        .skip(1)
                        .any(|secondary| !secondary.up_to_date) =>
                {
                    paint.bad("WAL behind")
                }
                Some(0) => paint.good("in sync"),
                Some(missing)
                    if backups
                        .copies
                        .iter()
                        .any(|secondary| secondary.failed.is_some()) =>
                {
                    paint.bad(&format!("{missing} missing"))
                }
                Some(missing) => paint.busy(&format!("{missing} missing")),
            },
            escape_control(&message),
        ]
    };
    terminal.table(
        &[
            "WORKLOAD",
            "STATUS",
            "BACKUPS",
            "LATEST",
            "SIZE",
            "TESTED",
            "NEXT",
            "SECONDARY",
            "MESSAGE",
        ],
        page.items.iter().map(row).collect(),
    )?;
    list_wal_destinations(session, &page.items)
}

/// Prints the recovery point of each destination of the continuous backups.
fn list_wal_destinations(session: &Session, workloads: &[WorkloadBackups]) -> Result<(), Failure> {
    let terminal = session.terminal;
    let now = now();
    let paint = terminal.stdout_paint();
    let mut rows = Vec::new();
    for backups in workloads {
        let node = backups
            .newest
            .as_ref()
            .map_or("local", |point| point.node_name.as_str());
        for destination in &backups.wal_destinations {
            let (status, recovery_point) = match destination.recovery_point {
                _ if destination.up_to_date => (paint.good("ok"), "now".to_owned()),
                Some(at) => (
                    paint.bad("behind"),
                    format!("{} ({})", local_time(at), ago(at, now)),
                ),
                None => (paint.bad("no backup"), "-".to_owned()),
            };
            let name = escape_control(&format_destination(Some(node), destination.to.as_deref()));
            rows.push(vec![
                backups.key.to_string(),
                name,
                status,
                recovery_point,
                escape_control(destination.message.as_deref().unwrap_or("")),
            ]);
        }
    }
    if !rows.is_empty() {
        terminal.note("");
        terminal.table(
            &[
                "WORKLOAD",
                "WAL DESTINATION",
                "STATUS",
                "RECOVERY POINT",
                "MESSAGE",
            ],
            rows,
        )?;
    }
    Ok(())
}

pub(super) async fn list_recovery_points(
    session: &Session,
    key: &WorkloadKey,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let at = format!("{}/backups", target::path(key));
    let page: Page<RecoveryPoint> = session
        .client
        .list(
            &at,
            &[("copies", "true".to_owned())],
            &format!("cannot list the backups of {key}"),
        )
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal.note(&format!(
            "{key} has no backups yet\n  hint: optimus backup run {key}"
        ));
        return Ok(());
    }
    let now = now();
    let row = |point: &RecoveryPoint| {
        vec![
            match point.suspect {
                true => format!("{} (suspect)", short_id(&point.id)),
                false => short_id(&point.id).to_owned(),
            },
            local_time(point.at),
            format_age(now.since(point.at)),
            if point.missed > 0 {
                format!("{}, {} missing", point.files, point.missed)
            } else {
                point.files.to_string()
            },
            format_size(point.bytes),
            format_size(point.stored_bytes),
            point.frozen.map_or_else(|| "-".into(), format_elapsed),
            escape_control(&format_destination(
                Some(&point.node_name),
                point.to.as_deref(),
            )),
            point
                .copy_of
                .as_ref()
                .map_or_else(|| "-".into(), |original| short_id(original).to_owned()),
        ]
    };
    terminal.table(
        &[
            "ID",
            "CREATED",
            "AGE",
            "FILES",
            "SIZE",
            "ADDED",
            "PAUSED FOR",
            "LOCATION",
            "ORIGINAL",
        ],
        page.items.iter().map(row).collect(),
    )?;
    if page.items.iter().any(|point| point.suspect) {
        terminal.note("a suspect backup was taken while a restore was incomplete, and may have partial or mixed data");
    }
    Ok(())
}

pub(super) async fn list_files(
    session: &Session,
    key: &WorkloadKey,
    backup: &str,
    path: Option<&str>,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    if backup.is_empty() || !backup.chars().all(|c| c.is_ascii_hexdigit()) {
        return Err(
            Failure::usage(format!("`{}` is not a backup ID", escape_control(backup)))
                .hint(format!("optimus backup ls {key}")),
        );
    }
    let url_path = format!("{}/backups/{backup}/files", target::path(key));
    let query: Vec<(&str, String)> = path
        .map(|path| ("path", path.to_owned()))
        .into_iter()
        .collect();
    let files = session
        .client
        .get::<BackupFiles>(&url_path, &query, "cannot list the files in the backup")
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&files)?;
        return Ok(());
    }
    let row = |entry: &optimus_common::backup::SnapshotEntry| {
        let size = if entry.kind == "file" {
            format_size(entry.size)
        } else {
            "-".into()
        };
        let changed = entry.modified_at.map_or_else(|| "-".into(), local_time);
        vec![
            entry.kind.clone(),
            size,
            changed,
            escape_control(&entry.name),
        ]
    };
    terminal.table(
        &["TYPE", "SIZE", "MODIFIED", "NAME"],
        files.entries.iter().map(row).collect(),
    )?;
    if files.more {
        terminal.note("the directory has more entries than are shown");
    }
    Ok(())
}
