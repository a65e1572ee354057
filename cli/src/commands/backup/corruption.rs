//! Keeps a backup from reporting success in a repository that a check has found corrupt.

use optimus_api_types::problems::ProblemList;
use optimus_common::WorkloadKey;

use crate::client::Session;
use crate::ui::error::{Exit, Failure};

/// The start of the error of such a check.
const CORRUPT: &str = "the repository is corrupt";

/// Fails if the last check in the workload's environment found corruption. Its workloads share their repositories, and a
/// backup does not store again what a repository lists.
pub(super) async fn refuse_known(session: &Session, key: &WorkloadKey) -> Result<(), Failure> {
    let query = [
        ("project", key.project.to_string()),
        ("environment", key.environment.to_string()),
    ];
    let sent =
        session
            .client
            .get::<ProblemList>("/v1/problems", &query, "cannot list the problems");
    // A key may be allowed to back up and nothing else.
    let problems = sent
        .await
        .map(|list| list.value.problems)
        .unwrap_or_default();
    let corrupt = problems.iter().find(|problem| {
        let mut texts = problem.evidence.iter().chain([&problem.summary]);
        texts.any(|text| text.contains(CORRUPT))
    });
    corrupt.map_or(Ok(()), |problem| {
        Err(Failure::new(Exit::Failed, format!("the backup of {key} was stored, but may not restore"))
            .because(format!("the last check of {} found corrupt data, which new backups reuse", problem.subject))
            .hint(format!(
                "set `backup.to` to a new destination, deploy and back up again, then run `optimus backup check {} --read-data`",
                problem.subject
            )))
    })
}
