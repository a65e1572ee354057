//! The handler with which an administrator includes a host path in a workload's backups, or exempts it.

use axum::response::Response;
use optimus_api_types::v1::{HostPathRequest, HostPathResponse};
use optimus_common::model::backups::HostPathChoice;
use optimus_common::spec::backup::directory;
use optimus_common::spec::normalize_host_path;
use optimus_core::backups::{host_paths, policy};
use optimus_core::state::{BackupStep, Command};

use super::settings::read_body;
use super::workloads::find_workload;
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// Allow a workload's backups to use one of its writable host paths, or record that the path needs no backup.
///
/// An allowed path is backed up once `backup.directories` lists it.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}:choose-host-path", tag = "backups",
    operation_id = "choose_host_path", params(ChangeQuery), request_body = HostPathRequest,
    responses((status = 200, body = HostPathResponse)))]
pub(crate) async fn choose_host_path(mut ctx: Ctx) -> Result<Response, ApiError> {
    // The agent reads and replaces an included directory as root.
    ctx.require(Permission::Admin, &Scope::Everything)?;
    let query: ChangeQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let (bytes, HostPathRequest { path, choice }) = read_body(&mut ctx).await?;
    let path = normalize_host_path(&path).display().to_string();
    if choice == HostPathChoice::Include {
        directory::check(&path).map_err(|why| {
            ApiError::bad_request(format!("`path`: {why}"))
                .hint("only a directory can be included; keep other data in a volume")
        })?;
    }
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        find_workload(state, &key)?;
        let is_written = (host_paths::written(state, &key).iter())
            .any(|source| host_paths::name_of(source) == path);
        if !is_written && !host_paths::granted(state, &key).contains(&path) {
            return Err(ApiError::conflict(format!(
                "{key} has no writable host path or engine volume {path:?}"
            ))
            .hint("`optimus backup` names the unprotected ones"));
        }
        let step = BackupStep::ChooseHostPath {
            path: path.clone(),
            choice,
        };
        Ok(Command::Backup {
            key: key.clone(),
            step,
        })
    })
    .await?;
    let listed = policy(&committed.state, &key)
        .is_some_and(|(_, policy)| policy.directories.contains(&path));
    let index = committed.index();
    committed.respond(
        &ctx,
        &HostPathResponse {
            path,
            listed,
            index,
        },
    )
}
