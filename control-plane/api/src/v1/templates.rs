//! Handlers for template sources and their templates.

use std::collections::BTreeMap;

use axum::response::Response;
use optimus_api_types::v1::{
    Page, RemoveResponse, Template, TemplateSource, TemplateSourceRequest,
};
use optimus_common::Name;
use optimus_common::spec::HostAccess;
use optimus_control_plane::artifacts::catalog::{self, CatalogEntry};
use optimus_control_plane::egress_policy;
use optimus_control_plane::git::{RemoteUrl, is_ref_name};
use optimus_core::state::{self, Command, State, TemplateSourceChange};

use super::settings::{commit_removal, commit_update, read_body};
use super::{ListQuery, ReadQuery, reads};
use crate::problem::ApiError;
use crate::request::commit::ChangeQuery;
use crate::request::context::{Ctx, Freshness};

fn to_api(name: &Name, row: &state::TemplateSource) -> TemplateSource {
    let state::TemplateSource {
        url,
        branch,
        requested,
        error,
        catalog,
    } = row.clone();
    TemplateSource {
        name: name.clone(),
        url,
        branch,
        fetching: requested.is_some(),
        error,
        templates: catalog.as_ref().map_or(0, |catalog| catalog.templates),
        fetched_at: catalog.as_ref().map(|catalog| catalog.fetched_at),
        commit: catalog.map(|catalog| catalog.commit),
    }
}

fn find<'s>(state: &'s State, name: &Name) -> Result<&'s state::TemplateSource, ApiError> {
    let row = state.template_sources.get(name).map(|row| &**row);
    row.ok_or_else(|| {
        ApiError::not_found(format!("template source {name} not found"))
            .hint("`optimus template source ls` lists the sources")
    })
}

/// List the template sources by name.
#[utoipa::path(get, path = "/v1/template-sources", tag = "templates", operation_id = "list_template_sources", params(ListQuery),
    responses((status = 200, body = Page<TemplateSource>)))]
pub(crate) async fn list_template_sources(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "template sources")?;
    let after = request.after.clone().unwrap_or_default();
    let state = ctx.read(query.fresh()).await?;
    let rows = state
        .template_sources
        .iter()
        .filter(|(name, _)| name.as_str() > after.as_str());
    ctx.page(&request.list(
        state.index,
        rows,
        |(name, _)| name.to_string(),
        |(name, row)| Some(to_api(name, row)),
    )?)
}

/// Get a template source and the result of its last fetch.
#[utoipa::path(get, path = "/v1/template-sources/{source}", tag = "templates", operation_id = "get_template_source", params(ReadQuery),
    responses((status = 200, body = TemplateSource)))]
pub(crate) async fn get_template_source(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let name = ctx.name("source")?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &to_api(&name, find(&state, &name)?))
}

/// Add a template source, or fetch it again. The fetch runs in the background: poll the source until `fetching` is false.
#[utoipa::path(post, path = "/v1/template-sources/{source}", tag = "templates", operation_id = "fetch_template_source", params(ChangeQuery),
    request_body = TemplateSourceRequest, responses((status = 200, body = TemplateSource)))]
pub(crate) async fn fetch_template_source(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("source")?;
    let (bytes, TemplateSourceRequest { url, branch }) = read_body(&mut ctx).await?;
    let url = RemoteUrl::parse(&url).map_err(|error| ApiError::bad_request(error.to_string()))?;
    if url.is_ssh() {
        return Err(ApiError::bad_request("a template source cannot use SSH")
            .hint("use the repository's HTTPS clone URL"));
    }
    egress_policy::check_host(url.host(), ctx.shared.deps.webhooks.allows_loopback())
        .map_err(ApiError::bad_request)?;
    if branch
        .as_ref()
        .is_some_and(|branch| !is_ref_name(&format!("refs/heads/{branch}")))
    {
        return Err(ApiError::bad_request("`branch` is not a valid branch name"));
    }
    let command = Command::TemplateSource {
        name: name.clone(),
        change: TemplateSourceChange::Set {
            url: url.to_string(),
            branch,
        },
    };
    commit_update(ctx, &bytes, command, |state| {
        Some(to_api(&name, state.template_sources.get(&name)?))
    })
    .await
}

/// Remove a template source. Applications that were installed from it are not affected.
#[utoipa::path(delete, path = "/v1/template-sources/{source}", tag = "templates", operation_id = "remove_template_source", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_template_source(ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("source")?;
    commit_removal(
        ctx,
        Command::TemplateSource {
            name,
            change: TemplateSourceChange::Remove,
        },
    )
    .await
}

reads! {
    TemplatesQuery pages {
        /// Words that must all occur in the ID, the description or the tags, in any case.
        pub search: Option<String>,
    }
}

async fn entries(
    ctx: &Ctx,
    name: &Name,
    source: &state::TemplateSource,
) -> Result<Vec<CatalogEntry>, ApiError> {
    let Some(stored) = &source.catalog else {
        return Ok(vec![]);
    };
    catalog::load(&ctx.shared.deps.artifacts, stored.digest)
        .await
        .map_err(|cause| {
            ApiError::conflict(format!(
                "cannot read the templates of source {name}: {cause}"
            ))
            .hint(format!(
                "fetch them again with `optimus template source update {name}`"
            ))
        })
}

/// Returns what must change before a template runs on this cluster.
fn needs(state: &State, host_access: &[HostAccess], mut faults: Vec<String>) -> Vec<String> {
    let is_allowed = |access: &HostAccess| {
        let attribute = access.attribute();
        state
            .nodes
            .values()
            .any(|node| node.facts.attributes.contains_key(&attribute))
    };
    let missing = host_access.iter().filter(|access| !is_allowed(access));
    faults.extend(
        missing.map(|access| format!("no node allows {}; {}", access.as_str(), access.remedy())),
    );
    faults
}

/// List the templates of all sources by ID.
#[utoipa::path(get, path = "/v1/templates", tag = "templates", operation_id = "list_templates", params(TemplatesQuery),
    responses((status = 200, body = Page<Template>)))]
pub(crate) async fn list_templates(ctx: Ctx) -> Result<Response, ApiError> {
    let query: TemplatesQuery = ctx.query()?;
    let search = query.search.as_deref().unwrap_or_default().to_lowercase();
    let request = query.page_of(&ctx, format!("templates {search}"))?;
    let after = request.after.clone().unwrap_or_default();
    let state = ctx.read(query.fresh()).await?;
    let mut found = BTreeMap::new();
    for (source, row) in &state.template_sources {
        for CatalogEntry {
            name,
            description,
            tags,
            files: _,
            host_access,
            faults,
        } in entries(&ctx, source, row).await?
        {
            let id = format!("{source}/{name}");
            let text = format!("{id} {description} {}", tags.join(" ")).to_lowercase();
            if id > after && search.split_whitespace().all(|word| text.contains(word)) {
                found.entry(id.clone()).or_insert(Template {
                    id,
                    source: source.clone(),
                    name,
                    description,
                    tags,
                    needs: needs(&state, &host_access, faults),
                });
            }
        }
    }
    ctx.page(&request.list(
        state.index,
        found.into_values(),
        |template| template.id.clone(),
        Some,
    )?)
}

/// Returns the files of the template `SOURCE/NAME`.
pub(super) async fn files_of(ctx: &Ctx, id: &str) -> Result<BTreeMap<String, String>, ApiError> {
    let not_found = || {
        ApiError::not_found(format!("template {id:?} not found"))
            .hint("`optimus template search` lists the templates")
    };
    let (source, name) = id.split_once('/').ok_or_else(not_found)?;
    let source = Name::new(source).map_err(|_| not_found())?;
    let state = ctx.read(Freshness::default()).await?;
    let entries = entries(ctx, &source, find(&state, &source)?).await?;
    entries
        .into_iter()
        .find(|entry| entry.name == name)
        .map(|entry| entry.files)
        .ok_or_else(not_found)
}
