//! `optimus backup ls` and `show`: list the workloads with backups, a workload's backups, or a backup's files.

use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::v1::{
    BackupFiles, BackupPhase, Page, Protection, ProtectionState, RecoveryPoint, Volume,
    WorkloadBackups,
};
use optimus_common::WorkloadKey;

use super::format::{
    format_destination, format_protection, format_size, print_next_steps, short_id, task_label,
};
use crate::client::{Session, target};
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::{ago, local_time, with_zoned_times};
use crate::ui::output::{Paint, format_age, format_elapsed, now};

pub(super) async fn list(session: &Session, wide: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<WorkloadBackups> = session
        .client
        .list("/v1/backups", &session.scope.query(), "cannot list backups")
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    let mut workloads = page.items;
    workloads.extend(without_backups(session, &workloads).await);
    workloads.sort_by(|one, other| one.key.cmp(&other.key));
    if workloads.is_empty() {
        terminal
            .note("no workload has backups\n  hint: add backup = \"0 3 * * *\" to a project file, or run `optimus backup run WORKLOAD`");
        return Ok(());
    }
    let mut header = vec![
        "WORKLOAD",
        "PROTECTED",
        "POSSIBLE LOSS",
        "LAST BACKUP",
        "RESTORE TESTED",
    ];
    if wide {
        header.extend(["BACKUPS", "SIZE", "NEXT", "SECONDARY"]);
    }
    let paint = terminal.stdout_paint();
    let rows = workloads.iter().map(|backups| {
        let cells = row(backups, paint).into_iter();
        cells.take(header.len()).collect()
    });
    terminal.table(&header, rows.collect())?;
    if wide {
        list_wal_destinations(session, &workloads)?;
    }
    for backups in &workloads {
        for message in describe_activity(backups) {
            let message = with_zoned_times(&escape_control(&message));
            terminal.line(&format!("{}: {message}", backups.key))?;
        }
    }
    super::host_paths::report(&terminal, &workloads);
    // A first backup that is under way needs no step.
    let settled = workloads.iter().filter(|backups| {
        backups.count > 0 || backups.last_run.iter().all(|run| run.phase.is_final())
    });
    print_next_steps(&terminal, settled.filter_map(|backups| backups.protection));
    Ok(())
}

/// Returns the users of the volumes that none of the `listed` workloads mounts. The list is useful without them, so an
/// error is ignored.
async fn without_backups(session: &Session, listed: &[WorkloadBackups]) -> Vec<WorkloadBackups> {
    let query = session.scope.query();
    let volumes = session
        .client
        .list::<Volume>("/v1/volumes", &query, "cannot list the volumes")
        .await;
    let listed: BTreeSet<&WorkloadKey> = listed.iter().map(|backups| &backups.key).collect();
    let keys: BTreeMap<WorkloadKey, bool> = (volumes.into_iter().flat_map(|page| page.items))
        .filter(|volume| !volume.workloads.iter().any(|key| listed.contains(key)))
        .flat_map(|volume| {
            (volume.workloads.into_iter()).map(move |key| (key, volume.backups_turned_off))
        })
        .collect();
    let empty = |(key, is_turned_off)| WorkloadBackups {
        key,
        policy: None,
        next_at: None,
        count: 0,
        newest: None,
        last_run: None,
        secondary_destinations: vec![],
        wal_destinations: vec![],
        verified: None,
        concern: None,
        local_only: false,
        unprotected_paths: vec![],
        protection: Some(Protection {
            state: match is_turned_off {
                true => ProtectionState::TurnedOff,
                false => ProtectionState::NoBackup,
            },
            possible_loss: None,
        }),
    };
    keys.into_iter().map(empty).collect()
}

/// Returns all cells of a row, including those of the wide table.
fn row(backups: &WorkloadBackups, paint: Paint) -> [String; 9] {
    let now = now();
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let newest = backups.newest.as_ref();
    let [protected, loss] = format_protection(backups.protection, paint);
    [
        backups.key.to_string(),
        protected,
        loss,
        or_dash(newest.map(|point| ago(point.at, now))),
        // Print "never" instead of a dash: an untested backup deserves attention.
        (backups.verified.as_ref())
            .map_or_else(|| paint.dim("never"), |proved| ago(proved.at, now)),
        backups.count.to_string(),
        or_dash(newest.map(|point| format_size(point.bytes))),
        or_dash(backups.next_at.map(|at| ago(at, now))),
        or_dash(format_secondary(backups, paint)),
    ]
}

fn format_secondary(backups: &WorkloadBackups, paint: Paint) -> Option<String> {
    let copies = || backups.secondary_destinations.iter();
    let is_wal_behind = (backups.wal_destinations.iter().skip(1)).any(|wal| !wal.up_to_date);
    Some(match copies().map(|copies| copies.missing).max()? {
        _ if copies().any(|copies| copies.damaged.is_some()) => paint.bad("damaged"),
        0 if is_wal_behind => paint.bad("WAL behind"),
        0 => paint.good("in sync"),
        missing if copies().any(|copies| copies.failed.is_some()) => {
            paint.bad(&format!("{missing} missing"))
        }
        missing => paint.busy(&format!("{missing} missing")),
    })
}

/// Describes an operation that is running or did not succeed, and the workload's problem.
fn describe_activity(backups: &WorkloadBackups) -> Vec<String> {
    let of_run = backups.last_run.as_ref().and_then(|run| {
        let task = task_label(run.task);
        match run.phase {
            BackupPhase::Succeeded => None,
            BackupPhase::Failed => Some(format!("{task} failed: {}", run.message)),
            BackupPhase::Cancelled => Some(format!("{task} cancelled")),
            _ => Some(format!("{task} in progress")),
        }
    });
    let failed_copy = backups
        .secondary_destinations
        .iter()
        .find_map(|copies| copies.failed.as_ref());
    let is_empty = (backups.newest.as_ref()).is_some_and(|point| point.bytes == 0);
    let problem = (backups.concern.clone())
        .or_else(|| {
            failed_copy.map(|error| format!("a secondary destination lacks backups: {error}"))
        })
        .or_else(|| is_empty.then(|| "the latest backup contains no data".to_owned()));
    let is_repeated =
        (backups.last_run.as_ref().zip(problem.as_ref())).is_some_and(|(run, problem)| {
            run.phase == BackupPhase::Failed && problem.contains(&run.message)
        });
    let of_run = of_run.filter(|_| !is_repeated);
    of_run.into_iter().chain(problem).collect()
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
                _ if destination.up_to_date => (paint.good("in sync"), "now".to_owned()),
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
            match (point.suspect, point.abandoned) {
                (true, _) => format!("{} (suspect)", short_id(&point.id)),
                (_, true) => format!("{} (abandoned)", short_id(&point.id)),
                _ => short_id(&point.id).to_owned(),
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
                .original_id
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
    if page.items.iter().any(|point| point.abandoned) {
        terminal.note(
            "an abandoned backup has data that a restore has replaced; `--backup` still selects it",
        );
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
