//! Handlers for updating a stack's images, and for finding the Compose files that a directory was deployed with.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{ComposeStack, DeployResponse, Page};
use optimus_common::DeploymentId;
use optimus_common::spec::ProjectSpec;
use optimus_core::stack_updates::{compose_source, follows_tag};
use optimus_core::state::Command;
use optimus_core::state::command::DeployItem;
use optimus_core::state::command::Provenance;

use super::environments::{environment_key, not_found_error};
use super::image_declarations::{self, Pulls};
use super::{actions, deploy, reads};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

/// Pull the tags of an environment's images, and deploy those that have moved. All other settings stay.
///
/// The stack's data is backed up before a newer image starts, unless `accept` has `no-backup`. A dry run pulls too.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/stack:update", tag = "environments", operation_id = "update_stack",
    params(ChangeQuery), responses((status = 200, body = DeployResponse)))]
pub(crate) async fn update_stack(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let key = environment_key(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let state = ctx.read(Freshness::default()).await?;
    if !state.environments.contains_key(&key) {
        return Err(not_found_error(&key));
    }
    let rows = state
        .workloads_in(&key.project, &key.environment)
        .filter(|row| !row.removing && !row.stopped);
    let releases = rows
        .filter_map(|row| state.configured_release(&row.key))
        .filter(|release| follows_tag(&release.spec));
    let releases: Vec<_> = releases.collect();
    let specs = releases
        .iter()
        .map(|release| (release.key.workload.clone(), release.file_spec().clone()));
    let mut pulled = ProjectSpec {
        project: key.project.clone(),
        environment: key.environment.clone(),
        workloads: BTreeMap::from_iter(specs),
    };
    image_declarations::record(&ctx, &state, &mut pulled, Pulls::Newest).await?;
    let items = releases.iter().filter_map(|release| {
        let spec = pulled.workloads.remove(&release.key.workload)?;
        let newest = spec.container()?.resolved.as_deref()?;
        let has_moved = !release.spec.recorded_image()?.is_same_as(newest);
        has_moved.then(|| DeployItem {
            key: release.key.clone(),
            spec: Arc::new(spec),
            source: release.source.clone(),
            file: None,
            provenance: Provenance::of(release),
            deployment: DeploymentId(ctx.store().env.new_id()),
        })
    });
    let items: Vec<DeployItem> = items.collect();
    let committed = commit(&ctx, fingerprint, &query, |now| {
        if let Some(item) = items
            .iter()
            .find(|item| now.pending_release(&item.key).is_some())
        {
            let detail = format!(
                "{} has a deployment that has not started, which the update would replace",
                item.key
            );
            return Err(ApiError::conflict(detail).hint("approve or abort that deployment first"));
        }
        // The specs were read before the pulls, and must not undo a deploy that came meanwhile.
        Ok((!items.is_empty()).then_some(Command::DeployIf {
            items,
            revision: state.index,
            rehearsal: Default::default(),
        }))
    })
    .await?;
    deploy::respond(&ctx, &committed, DeployResponse::default(), true).await
}

reads! {
    ComposeStacksQuery pages {
        /// Only the stacks whose `source.directory` starts with this text.
        pub directory: Option<String>,
    }
}

/// List the environments that were last deployed from Compose files, with those files.
#[utoipa::path(get, path = "/v1/compose-stacks", tag = "environments", operation_id = "list_compose_stacks",
    params(ComposeStacksQuery), responses((status = 200, body = Page<ComposeStack>)))]
pub(crate) async fn list_compose_stacks(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ComposeStacksQuery = ctx.query()?;
    let directory = query.directory.as_deref().unwrap_or_default();
    let request = query.page_of(&ctx, format!("compose stacks {directory}"))?;
    let after = request
        .after
        .as_deref()
        .and_then(|text| text.split_once('/'));
    let state = ctx.read(query.fresh()).await?;
    let keys = state.environments.keys().filter(|key| {
        after.is_none_or(|after| (key.project.as_str(), key.environment.as_str()) > after)
            && ctx.principal().can_see(&key.project, &key.environment)
    });
    let stacks = keys.filter_map(|key| {
        let source =
            compose_source(&state, key).filter(|source| source.directory.starts_with(directory))?;
        Some(ComposeStack {
            project: key.project.clone(),
            environment: key.environment.clone(),
            source,
        })
    });
    ctx.page(&request.list(
        state.index,
        stacks,
        |stack| format!("{}/{}", stack.project, stack.environment),
        Some,
    )?)
}
