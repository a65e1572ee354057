//! `optimus backup rm`: removes backups.

use optimus_api_types::v1::{RemoveBackupsRequest, RemoveBackupsResponse};
use optimus_common::WorkloadKey;

use crate::client::{Session, target};
use crate::ui::confirm::confirm_required;
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::pluralize;

/// Removes backups, after showing what would be lost.
pub async fn remove(
    session: &Session,
    key: &WorkloadKey,
    mut request: RemoveBackupsRequest,
    yes: bool,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let headline = format!("cannot remove backups of {key}");
    let path = format!("{}:remove-backups", target::path(key));
    let dry_run = [("dry_run", "true".to_owned())];
    let planned = session
        .client
        .post_query::<RemoveBackupsResponse>(&path, &dry_run, &request, &headline)
        .await?
        .value;
    if planned.backups.is_empty() {
        if terminal.json {
            terminal.json_document(&planned)?;
        }
        terminal.note(&format!("{key} has no backups"));
        return Ok(());
    }
    let count_text = pluralize(planned.backups.len() as u64, "backup", "backups");
    for lost in &planned.loses {
        terminal.note(&format!("warning: {}", escape_control(lost)));
    }
    let extent = match request.keep_copies {
        true => "one destination",
        false => "all destinations",
    };
    confirm_required(
        &terminal,
        yes,
        &format!("This will permanently remove {count_text} of {key} from {extent}."),
    )?;
    // Remove exactly the previewed backups, even if more have appeared since.
    request.backups = planned.backups;
    request.all = false;
    let response = session
        .client
        .post::<RemoveBackupsResponse>(&path, &request, &headline)
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&response)?;
    }
    terminal.note(&format!(
        "removed {count_text} of {key} from {extent}; the storage is freed after a week, or on the node's own disk by `optimus nodes prune`"
    ));
    Ok(())
}
