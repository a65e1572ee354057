//! Reports which servers and nodes are left to upgrade, below the tables of `optimus nodes` and `optimus cluster`.

use std::time::Duration;

use optimus_api_types::v1::{ClusterView, Node};
use serde::Deserialize;

use crate::client::Session;
use crate::ui::error::Failure;
use crate::ui::upgrade;

/// Timeout for the second request that the report needs.
const TIMEOUT: Duration = Duration::from_secs(5);
const HEADLINE: &str = "cannot read the versions";

#[derive(Deserialize)]
struct NodeVersion {
    name: String,
    #[serde(default)]
    version: String,
}

/// Prints the report for `optimus nodes`, which has the nodes already.
pub(super) async fn report_with_nodes(session: &Session, nodes: &[Node]) {
    let view = optional(
        session
            .client
            .get::<ClusterView>("/v1/cluster", &[], HEADLINE),
    )
    .await;
    let nodes: Vec<_> = nodes
        .iter()
        .map(|node| (node.name.clone(), node.version.clone()))
        .collect();
    report(
        session,
        view.as_ref().map(|response| &response.value),
        &nodes,
    );
}

/// Prints the report for `optimus cluster`, which has the servers already.
pub async fn report_with_servers(session: &Session, view: &ClusterView) {
    let fields = [("fields", "name,version".to_owned())];
    let page = match view.leader {
        Some(_) => {
            optional(
                session
                    .client
                    .list::<NodeVersion>("/v1/nodes", &fields, HEADLINE),
            )
            .await
        }
        None => None,
    };
    let nodes: Vec<_> = page
        .into_iter()
        .flat_map(|page| page.items)
        .map(|node| (node.name, node.version))
        .collect();
    report(session, Some(view), &nodes);
}

/// The command has printed its table, so it must not fail because the user may see only servers or only nodes.
async fn optional<T>(request: impl Future<Output = Result<T, Failure>>) -> Option<T> {
    tokio::time::timeout(TIMEOUT, Box::pin(request))
        .await
        .ok()?
        .ok()
}

fn report(session: &Session, view: Option<&ClusterView>, nodes: &[(String, String)]) {
    let servers: Vec<_> = view
        .iter()
        .flat_map(|view| &view.servers)
        .map(|server| (server.name.clone(), server.version.clone()))
        .collect();
    if let Some(remaining) = upgrade::remaining(&servers, nodes) {
        session.terminal.note(&remaining);
    }
}
