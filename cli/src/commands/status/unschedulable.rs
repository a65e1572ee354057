//! The part of `optimus status` that shows why workloads are unschedulable.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use optimus_api_types::v1::{Explanation, Workload};

use crate::client::{Client, target};
use crate::ui::output::{Terminal, pluralize};
use crate::ui::placement::print_failed_checks;

/// Maximum number of workloads explained. Each costs one request.
const WORKLOADS_SHOWN: usize = 3;
/// Maximum number of failed checks shown per workload.
const CHECKS_SHOWN: usize = 10;
/// Limits the client's retries, because the tables are optional.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Prints the failed scheduling checks of the first few unschedulable workloads. A workload whose explanation cannot be
/// fetched is skipped, because its row in the status already has the reason.
pub async fn print<'a>(
    client: &Client,
    workloads: impl IntoIterator<Item = &'a Workload>,
    terminal: Terminal,
) -> io::Result<()> {
    let pending: Vec<&Workload> = workloads
        .into_iter()
        .filter(|workload| workload.is_unschedulable())
        .collect();
    let requests = pending
        .iter()
        .take(WORKLOADS_SHOWN)
        .map(|workload| async move {
            let path = format!("{}:explain", target::path(&workload.key));
            let response = tokio::time::timeout(
                TIMEOUT,
                client.get::<Explanation>(&path, &[], "cannot explain the workload"),
            )
            .await;
            Some((&workload.key, response.ok()?.ok()?.value.placement?))
        });
    for (key, failures) in join_all(requests).await.into_iter().flatten() {
        print_failed_checks(terminal, key, &failures, CHECKS_SHOWN)?;
    }
    if pending.len() > WORKLOADS_SHOWN {
        let more = pluralize(
            (pending.len() - WORKLOADS_SHOWN) as u64,
            "more workload is",
            "more workloads are",
        );
        terminal.note(&format!(
            "{more} unschedulable; see `optimus explain WORKLOAD`"
        ));
    }
    Ok(())
}
