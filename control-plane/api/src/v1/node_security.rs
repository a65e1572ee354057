//! The handler that shows what a node's host exposes.

use axum::response::Response;
use optimus_api_types::v1::HostSecurity;

use super::ReadQuery;
use super::workloads::parse_key;
use crate::problem::ApiError;
use crate::request::context::Ctx;
use crate::request::lookup::find_node;

/// List a node's open ports with their owners, and check its security updates and SSH password login.
#[utoipa::path(get, path = "/v1/nodes/{node}/security", tag = "nodes", operation_id = "get_node_security", params(ReadQuery),
    responses((status = 200, body = HostSecurity)))]
pub(crate) async fn get_node_security(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    let node = find_node(&state, ctx.param("node")?)?.id;
    let mut report = ctx.shared.deps.agents.host_security(node).await?;
    let is_visible = |name: &str| {
        parse_key(name).is_ok_and(|key| ctx.principal().can_see(&key.project, &key.environment))
    };
    for port in &mut report.ports {
        if port
            .workload
            .as_deref()
            .is_some_and(|name| !is_visible(name))
        {
            port.workload = None;
            port.replica = None;
            port.name = "a workload".to_owned();
        }
    }
    ctx.json(state.index, &report.with_database_notices())
}
