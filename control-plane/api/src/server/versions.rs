//! Refuses the requests that cannot work because the CLI or the cluster is too old.

use http::HeaderMap;
use http::header::USER_AGENT;
use optimus_control_plane::store::Store;
use optimus_core::state::LEVEL_MIN;

use crate::problem::ApiError;
use crate::request::route::{CLI_MIN, Route};

/// The routes that work while the cluster awaits an upgrade: those that show why, and that remove a dead server.
const UPGRADE_PATHS: [&str; 8] = [
    "/healthz",
    "/readyz",
    "/metrics",
    "/v1/version",
    "/v1/cluster",
    "/v1/cluster:transfer-leader",
    "/v1/cluster/servers/{server}",
    "/v1/me",
];

/// Refuses an older CLI, which would fail to decode a response, or take a missing count for zero.
pub(super) fn check_client(route: &Route, headers: &HeaderMap) -> Result<(), ApiError> {
    let agent = headers
        .get(USER_AGENT)
        .and_then(|value| value.to_str().ok());
    let Some(("optimus" | "optimus-mcp", version)) = agent.and_then(|text| text.split_once('/'))
    else {
        return Ok(());
    };
    let mut numbers = version.split('.').map_while(|part| part.parse().ok());
    let is_old = numbers
        .next()
        .zip(numbers.next())
        .is_some_and(|found| found < CLI_MIN);
    if !is_old || route.path == "/v1/version" {
        return Ok(());
    }
    let server = env!("CARGO_PKG_VERSION");
    let detail = format!(
        "this CLI is version {version}, which is too old for the server's version {server}"
    );
    Err(ApiError::conflict(detail).hint(format!(
        "upgrade the CLI to {server}, and run the command again"
    )))
}

/// Refuses all other routes until every server has been upgraded.
pub(super) async fn check_cluster(route: &Route, store: &Store) -> Result<(), ApiError> {
    if !store.state().awaits_upgrade() || UPGRADE_PATHS.contains(&route.path) {
        return Ok(());
    }
    // A server that is catching up passes through the old versions of its log.
    let state = store.read().await?;
    if !state.awaits_upgrade() {
        return Ok(());
    }
    let detail = format!(
        "the cluster is at version {}, and this server works only from version {LEVEL_MIN}",
        state.cluster_version()
    );
    Err(ApiError::conflict(detail)
        .hint("upgrade or remove the servers that `optimus cluster` shows with an older version"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::routes::table;

    fn route(path: &str) -> &'static Route {
        let found = table().iter().find(|route| route.path == path);
        found.unwrap_or_else(|| panic!("{path} has no route"))
    }

    #[test]
    fn upgrade_paths_have_routes() {
        UPGRADE_PATHS.into_iter().for_each(|path| _ = route(path));
    }

    #[test]
    fn only_an_older_cli_is_told_to_upgrade() {
        let hint = |path: &str, agent: &str| {
            let headers = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
            check_client(route(path), &headers).err()?.hint.clone()
        };
        for agent in ["optimus/0.5.0", "optimus-mcp/0.5.0", "optimus/0.1.0-rc.1"] {
            assert!(
                hint("/v1/nodes", agent)
                    .unwrap()
                    .starts_with("upgrade the CLI")
            );
            assert_eq!(hint("/v1/version", agent), None);
        }
        let own = concat!("optimus/", env!("CARGO_PKG_VERSION"));
        for agent in [
            own,
            "optimus/0.10.0",
            "optimus/1.0.0",
            "curl/0.1.0",
            "optimus/x",
        ] {
            assert_eq!(hint("/v1/nodes", agent), None, "{agent}");
        }
    }
}
