//! `optimus backup usage`: shows the storage that repositories use.

use optimus_api_types::v1::{BackupRepository, BackupUsage, Page};
use optimus_common::WorkloadKey;

use super::format::{format_destination, format_ratio, format_size};
use crate::client::{Session, target};
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::pluralize;

pub(super) async fn show_usage(session: &Session, key: &WorkloadKey) -> Result<(), Failure> {
    let terminal = session.terminal;
    let at = format!("{}/backup-usage", target::path(key));
    let usage = session
        .client
        .get::<BackupUsage>(&at, &[], "cannot read the backup storage usage")
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&usage)?;
        return Ok(());
    }
    let BackupUsage {
        stored_bytes,
        backups,
        restored_bytes,
        unique_bytes,
        wal_bytes,
    } = usage;
    let ratio = format_ratio(restored_bytes, stored_bytes);
    terminal.paragraph(&format!(
        "stored size    {} in {}",
        format_size(stored_bytes),
        pluralize(backups, "backup", "backups")
    ))?;
    if wal_bytes > 0 {
        terminal.paragraph(&format!(
            "WAL archive    {} in addition",
            format_size(wal_bytes)
        ))?;
    }
    terminal.paragraph(&format!(
        "original size  {} ({ratio}x the stored size)",
        format_size(restored_bytes)
    ))?;
    terminal.paragraph(&format!(
        "deduplicated   {} (then compressed {}x)",
        format_size(unique_bytes),
        format_ratio(unique_bytes, stored_bytes)
    ))?;
    Ok(())
}

pub(super) async fn list_repositories(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<BackupRepository> = session
        .client
        .list(
            "/v1/backups/repositories",
            &session.scope.query(),
            "cannot list the backup repositories",
        )
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal.note("no backups yet\n  hint: optimus backup run WORKLOAD");
        return Ok(());
    }
    let row = |row: &BackupRepository| {
        vec![
            format!("{}/{}", row.project, row.environment),
            escape_control(&format_destination(
                row.node_name.as_deref(),
                row.to.as_deref(),
            )),
            row.backups.to_string(),
            format_size(row.stored_bytes),
            format_size(row.wal_bytes),
            format_size(row.restored_bytes),
            format_ratio(row.restored_bytes, row.unique_bytes),
            format_ratio(row.unique_bytes, row.stored_bytes),
        ]
    };
    let headers = [
        "ENVIRONMENT",
        "LOCATION",
        "BACKUPS",
        "STORED",
        "WAL",
        "ORIGINAL",
        "DEDUP RATIO",
        "COMPRESSION",
    ];
    terminal.table(&headers, page.items.iter().map(row).collect())?;
    terminal.note("The sizes are those at the last backup. `optimus backup usage WORKLOAD` measures them now.");
    Ok(())
}
