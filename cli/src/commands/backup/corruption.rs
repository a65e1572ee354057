//! Keeps a backup from reporting success in a repository that a check has found corrupt.

use std::collections::BTreeSet;

use optimus_api_types::v1::{BackupRun, Operation, OperationKind, OperationState, Page};
use optimus_common::WorkloadKey;

use crate::client::Session;
use crate::ui::error::{Exit, Failure};

/// The start of the error of such a check.
const CORRUPT: &str = "the repository is corrupt";
const HEADLINE: &str = "cannot read the last checks";

/// Fails if a workload's last check found corruption in this environment. Its workloads share their repositories, and a
/// backup does not store again what a repository lists.
pub(super) async fn refuse_known(session: &Session, key: &WorkloadKey) -> Result<(), Failure> {
    // A key may be allowed to back up and nothing else.
    let Ok(Some(checked)) = find_corruption(session, key).await else {
        return Ok(());
    };
    Err(Failure::new(Exit::Failed, format!("the backup of {key} was stored, but may not restore"))
        .because(format!("the last check of {checked} found corrupt data, which new backups reuse"))
        .hint(format!(
            "set `backup.to` to a new destination, deploy and back up again, then run `optimus backup check {checked} --read-data`"
        )))
}

/// Returns the workload whose last check found corruption.
async fn find_corruption(
    session: &Session,
    key: &WorkloadKey,
) -> Result<Option<WorkloadKey>, Failure> {
    let scope = [
        ("project", key.project.to_string()),
        ("environment", key.environment.to_string()),
    ];
    let page: Page<Operation> = session
        .client
        .list("/v1/operations", &scope, HEADLINE)
        .await?;
    // Operations are listed newest first.
    let mut seen = BTreeSet::new();
    let last_checks = page.items.iter().filter(|operation| {
        operation.kind == OperationKind::Check
            && matches!(
                operation.state,
                OperationState::Succeeded | OperationState::Failed
            )
            && seen.insert(&operation.key)
    });
    let failed: Vec<_> = last_checks
        .filter(|check| check.state == OperationState::Failed)
        .collect();
    for check in failed {
        let run = session
            .client
            .get::<BackupRun>(&check.path, &[], HEADLINE)
            .await?;
        if run.value.message.contains(CORRUPT) {
            return Ok(Some(check.key.clone()));
        }
    }
    Ok(None)
}
