//! Handlers for the domains that the ingress serves, and for its settings.

use std::sync::Arc;

use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use optimus_api_types::v1::{Domain, IngressView, Page, UpdateIngressRequest};
use optimus_core::ingress;
use optimus_core::state::{
    Command, CommandError, IngressChange, IngressError, SecretScope, State, WrappedDataKey,
};
use optimus_insight::view;
use zeroize::Zeroizing;

use super::{ReadQuery, ScopedQuery, actions, settings};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

/// Removes the routes that the principal may not see, and returns the domain if any is left. The API domain has no
/// routes, and is visible to those who may view the cluster.
fn visible_part(ctx: &Ctx, mut domain: Domain) -> Option<Domain> {
    if domain.project.is_none() {
        return ctx
            .principal()
            .may(Permission::Cluster, &Scope::Everything)
            .then_some(domain);
    }
    domain.routes.retain(|route| ctx.can_see(&route.key));
    (!domain.routes.is_empty()).then_some(domain)
}

/// Finds the domain that the path names. A hidden domain looks the same as a missing one.
fn find(ctx: &Ctx, state: &State) -> Result<Domain, ApiError> {
    let host = ctx.param("host")?.to_ascii_lowercase();
    let found =
        view::domain(state, &host, ctx.received_at).and_then(|domain| visible_part(ctx, domain));
    found.ok_or_else(|| CommandError::Ingress(Box::new(IngressError::NoSuchDomain(host))).into())
}

/// List domains by host, with their routes and the status of their certificates.
#[utoipa::path(get, path = "/v1/domains", tag = "ingress", operation_id = "list_domains", params(ScopedQuery),
    responses((status = 200, body = Page<Domain>)))]
pub(crate) async fn list_domains(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "domains")?;
    let state = ctx.read(query.fresh()).await?;
    let is_selected = |domain: &Domain| {
        (query.project.is_none() && query.environment.is_none())
            || domain
                .routes
                .iter()
                .any(|route| query.matches_environment(&route.key.project, &route.key.environment))
    };
    let rows = view::domains(&state, ctx.received_at)
        .into_iter()
        .filter(|domain| {
            request
                .after
                .as_ref()
                .is_none_or(|after| domain.host > *after)
        })
        .filter_map(|domain| visible_part(&ctx, domain))
        .filter(is_selected);
    let page = request.list(state.index, rows, |domain| domain.host.clone(), Some)?;
    ctx.page(&page)
}

/// Get a domain, with its routes and the status of its certificate.
#[utoipa::path(get, path = "/v1/domains/{host}", tag = "ingress", operation_id = "get_domain", params(ReadQuery),
    responses((status = 200, body = Domain)))]
pub(crate) async fn get_domain(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &find(&ctx, &state)?)
}

/// Order a domain's certificate now, even if it has a valid one or its last order failed. For the API domain and the
/// base domain's wildcard certificate, this requires the `cluster:admin` permission.
#[utoipa::path(post, path = "/v1/domains/{host}:renew", tag = "ingress", operation_id = "renew_domain", params(ChangeQuery),
    responses((status = 200, body = Domain)))]
pub(crate) async fn renew_domain(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    let state = ctx.read(Freshness::default()).await?;
    let Domain { host, routes, .. } = find(&ctx, &state)?;
    // All projects share this certificate, and CAs limit how often it can be issued.
    let name = ingress::CertificateLookup::new(&state, ctx.received_at).ordered_name(&host);
    if ingress::base_wildcard(&state.ingress.settings) == Some(name) {
        ctx.require(Permission::ClusterAdmin, &Scope::Everything)?;
    }
    let scopes: Vec<Scope> = routes
        .into_iter()
        .map(|route| Scope::Environment(route.key.project, route.key.environment))
        .collect();
    match scopes
        .iter()
        .find(|scope| ctx.principal().may(Permission::Deploy, scope))
        .or(scopes.first())
    {
        Some(scope) => ctx.require(Permission::Deploy, scope)?,
        None => ctx.require(Permission::ClusterAdmin, &Scope::Everything)?,
    }
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let committed = commit(&ctx, fingerprint, &query, |_| {
        Ok(Command::Ingress(IngressChange::Renew { host }))
    })
    .await?;
    committed.respond(&ctx, &find(&ctx, &committed.state)?)
}

/// Get the ingress settings and the status of the ingress nodes.
#[utoipa::path(get, path = "/v1/ingress", tag = "ingress", operation_id = "get_ingress", params(ReadQuery),
    responses((status = 200, body = IngressView)))]
pub(crate) async fn get_ingress(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ReadQuery = ctx.query()?;
    let state = ctx.read(query.fresh()).await?;
    ctx.object(&state, &view::ingress(&state, ctx.received_at))
}

/// Change ingress settings. Omitted fields are unchanged, and an empty string or list restores the default.
#[utoipa::path(patch, path = "/v1/ingress", tag = "ingress", operation_id = "update_ingress", params(ChangeQuery),
    request_body = UpdateIngressRequest, responses((status = 200, body = IngressView)))]
pub(crate) async fn update_ingress(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, update) = settings::read_body::<UpdateIngressRequest>(&mut ctx).await?;
    let query: ChangeQuery = ctx.query()?;
    let bytes = Zeroizing::new(bytes);
    // The stored request fingerprint must reveal nothing about a credential.
    let fingerprint = if update.acme_dns_secret.is_some() || update.acme_eab_key.is_some() {
        RequestFingerprint::from_request(&ctx, &ctx.shared.deps.secrets.keyed_digest(&bytes))?
    } else {
        RequestFingerprint::from_request(&ctx, &bytes)?
    };
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let mut settings = ingress::updated_settings(&state.ingress.settings, &update)
            .map_err(ApiError::bad_request)?;
        let mut sealer = Sealer {
            ctx: &ctx,
            state: State::clone(state),
            data_key: None,
        };
        ingress::update_acme_credentials(&mut settings.acme, &update, &mut sealer)
            .map_err(ApiError::bad_request)?;
        ingress::update_dns_records(&mut settings, &update).map_err(ApiError::bad_request)?;
        Ok(Command::Ingress(match sealer.data_key {
            Some(data_key) => IngressChange::SetSealedSettings {
                settings: Box::new(settings),
                data_key,
            },
            None => IngressChange::SetSettings(settings),
        }))
    })
    .await?;
    committed.respond(&ctx, &view::ingress(&committed.state, ctx.received_at))
}

/// Seals the credentials of one request with the cluster's data key.
struct Sealer<'a> {
    ctx: &'a Ctx,
    state: State,
    data_key: Option<WrappedDataKey>,
}

impl ingress::AcmeSecrets for Sealer<'_> {
    fn seal(&mut self, label: &str, plain: &[u8]) -> Result<Vec<u8>, String> {
        let (sealed, data_key) =
            self.ctx
                .shared
                .deps
                .ingress_keys
                .seal_key(&self.state, label, plain)?;
        // The first credential may have created the data key, and the second must use the same one.
        self.state
            .data_keys
            .insert(SecretScope::cluster(), Arc::new(data_key.clone()));
        self.data_key = Some(data_key);
        Ok(sealed)
    }

    fn seal_base64(&mut self, label: &str, text: &str) -> Result<Vec<u8>, String> {
        let text = Zeroizing::new(
            text.trim_end_matches('=')
                .replace('+', "-")
                .replace('/', "_"),
        );
        let key = URL_SAFE_NO_PAD
            .decode(text.as_bytes())
            .ok()
            .filter(|key| !key.is_empty());
        let key = Zeroizing::new(key.ok_or("it is not valid base64")?);
        self.seal(label, &key)
    }
}
