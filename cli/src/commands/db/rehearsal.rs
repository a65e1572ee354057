//! Rehearses an upgrade on a restored backup, which shows whether it works and how long its pause will be.

use std::time::{Duration, Instant};

use optimus_api_types::v1::{
    BackupRunResponse, Database, DatabaseUpgradePhase, RestoreRequest, UpgradeDatabaseRequest,
    WorkloadPhase,
};
use optimus_common::backup::Finding;
use optimus_common::{Name, WorkloadKey};

use super::upgrade::Upgrader;
use super::{delete_with_data, fetch};
use crate::client::target;
use crate::commands::backup::wait_for_result;
use crate::flags::WaitArgs;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::now;

const SKIP: &str = "to upgrade without a rehearsal, pass --no-rehearsal";

/// Upgrades a copy of `source`, removes it, and returns the time for which it served no client.
pub(super) async fn run(
    upgrader: &Upgrader<'_>,
    source: &Database,
    request: &UpgradeDatabaseRequest,
) -> Result<Duration, Failure> {
    let session = upgrader.session;
    let upgrader = &Upgrader {
        headline: format!(
            "cannot rehearse the upgrade of {}, which is unchanged",
            source.key
        ),
        ..*upgrader
    };
    let refused = |cause: String| {
        Failure::new(Exit::Conflict, &upgrader.headline)
            .because(cause)
            .hint(SKIP)
    };
    let name = Name::new(format!("{}-rehearsal", source.key.workload))
        .map_err(|_| refused("its name is too long for that of a copy".to_owned()))?;
    let copy = WorkloadKey {
        workload: name,
        ..source.key.clone()
    };
    // The recovery point ignores the backups on the host, although a rehearsal can use them.
    if source.recovery_point.is_none() && !source.backups_local_only {
        return Err(refused("it has no backup to rehearse on".to_owned()));
    }
    match fetch(session, &copy).await {
        Ok(found) if !found.is_rehearsal => return Err(refused(format!("{copy} already exists"))),
        // It was waiting for an approval, or an earlier command was interrupted.
        Ok(found) if found.upgrade.is_none() && found.phase == WorkloadPhase::Ready => {}
        Ok(_) => {
            delete_with_data(session, &copy).await?;
            restore(upgrader, source, &copy).await?;
        }
        Err(failure) if failure.exit == Exit::NotFound => restore(upgrader, source, &copy).await?,
        Err(failure) => return Err(failure),
    }
    upgrader.follow_deployment(&copy).await?;
    let result = upgrade(upgrader, &copy, request).await;
    let removal = delete_with_data(session, &copy).await;
    result.and_then(|pause| removal.map(|()| pause))
}

async fn restore(
    upgrader: &Upgrader<'_>,
    source: &Database,
    copy: &WorkloadKey,
) -> Result<(), Failure> {
    let session = upgrader.session;
    let key = &source.key;
    session.terminal.note(&format!(
        "{key}: restoring a backup as {copy}, to rehearse on"
    ));
    let request = RestoreRequest {
        at: source.archive_up_to_date.then(now),
        new_database: Some(copy.workload.clone()),
        rehearsal: true,
        ..RestoreRequest::default()
    };
    let path = format!("{}:restore", target::path(key));
    let response = session
        .client
        .post::<BackupRunResponse>(&path, &request, &upgrader.headline)
        .await
        .map_err(|failure| failure.hint(SKIP))?;
    let wait = WaitArgs {
        no_wait: false,
        timeout: Some(upgrader.limit().into()),
    };
    let result = wait_for_result(session, key, response.value, &wait).await?;
    match result.filter(|run| run.has_found(Finding::NotRunning)) {
        Some(held) => Err(Failure::new(Exit::Conflict, &upgrader.headline)
            .because(escape_control(&held.message))
            .hint(format!(
                "run this command again once {copy} is running; {SKIP}"
            ))),
        None => Ok(()),
    }
}

async fn upgrade(
    upgrader: &Upgrader<'_>,
    copy: &WorkloadKey,
    request: &UpgradeDatabaseRequest,
) -> Result<Duration, Failure> {
    upgrader.post(copy, request, false).await?;
    let started = Instant::now();
    let upgrade = upgrader.follow(copy).await?;
    if upgrade.phase == DatabaseUpgradePhase::Failed {
        return Err(upgrader.failure(&upgrade));
    }
    upgrader.follow_deployment(copy).await?;
    Ok(started.elapsed())
}
