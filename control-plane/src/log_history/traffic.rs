//! Finds out who sends the requests that queue at a workload.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use optimus_api_types::v1::RequestSender;
use optimus_common::{Span, WorkloadKey};
use optimus_core::observation::{RecentTraffic, TopSource};
use optimus_core::state::{EnvironmentKey, State};
use optimus_logs::{Query, RequestSummary};

use super::{LogHistory, Scope};

const WINDOW: Span = Span::secs(30);
/// Maximum number of workloads whose requests are summarized.
const CONGESTED_MAX: usize = 10;

impl LogHistory {
    /// Selects the workloads whose requests the next passes summarize.
    pub fn watch_traffic<'k>(&self, congested: impl Iterator<Item = &'k WorkloadKey>) {
        *self.congested.lock() = congested.take(CONGESTED_MAX).cloned().collect();
    }
}

pub(super) async fn summarize(
    history: &Arc<LogHistory>,
    state: &Arc<State>,
    deadline: Instant,
) -> BTreeMap<WorkloadKey, RecentTraffic> {
    let congested = history.congested.lock().clone();
    let mut found = BTreeMap::new();
    for key in congested {
        let until = history.now();
        let query = Query {
            since: until - WINDOW,
            until,
            deadline: Some(deadline),
            ..Query::default()
        };
        let scope = Scope {
            environments: vec![EnvironmentKey::for_workload(&key)],
            workload: Some(key.workload.clone()),
            output: false,
            access: true,
            since: query.since,
            until,
        };
        let draft = history
            .list_everywhere(state, scope.list_request(state))
            .await;
        let (summary, _) = history.scan(move || draft.snapshot.requests(&query)).await;
        found.extend(recent_traffic(summary).map(|traffic| (key, traffic)));
    }
    found
}

fn recent_traffic(summary: RequestSummary) -> Option<RecentTraffic> {
    let top = |senders: &[RequestSender]| {
        senders.first().map(|sender| TopSource {
            name: sender.name.clone(),
            requests: sender.total.count,
        })
    };
    let route = summary.routes.first()?;
    Some(RecentTraffic {
        requests: summary.routes.iter().map(|route| route.total.count).sum(),
        server_errors: summary
            .routes
            .iter()
            .map(|route| route.total.server_errors)
            .sum(),
        route: TopSource {
            name: route.route.clone(),
            requests: route.total.count,
        },
        client: top(&summary.clients)?,
        agent: top(&summary.agents)?,
    })
}
