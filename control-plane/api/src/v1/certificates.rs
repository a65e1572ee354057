//! Handlers for the ingress's TLS certificates. Private keys are never returned.

use axum::response::Response;
use optimus_api_types::v1::{Certificate, Page, RemoveResponse, SetCertificateRequest};
use optimus_core::state::{Command, IngressChange, StoredCertificate};
use optimus_host::tls::ServerCertificate;
use optimus_insight::view;
use zeroize::Zeroizing;

use super::{ListQuery, settings};
use crate::json;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;

/// List supplied certificates and those from ACME, by name.
#[utoipa::path(get, path = "/v1/certificates", tag = "ingress", operation_id = "list_certificates", params(ListQuery),
    responses((status = 200, body = Page<Certificate>)))]
pub(crate) async fn list_certificates(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ListQuery = ctx.query()?;
    let request = query.page(&ctx, "certificates")?;
    let state = ctx.read(query.fresh()).await?;
    let mut rows = view::certificates(&state, ctx.received_at);
    rows.retain(|row| request.after.as_ref().is_none_or(|after| row.name > *after));
    let page = request.list(state.index, rows.into_iter(), |row| row.name.clone(), Some)?;
    ctx.page(&page)
}

/// Parses the body. Error messages never quote its contents.
fn parse_request(bytes: &[u8]) -> Result<ServerCertificate, ApiError> {
    let SetCertificateRequest { certificate, key } =
        serde_json::from_slice(bytes).map_err(|_| {
            ApiError::bad_request("the request body must be {\"certificate\": PEM, \"key\": PEM}")
        })?;
    let key = Zeroizing::new(key);
    ServerCertificate::from_pem(certificate.as_bytes(), key.as_bytes())
        .map_err(ApiError::bad_request)
}

/// Add or replace a certificate. The ingress serves it for the hosts that it names, and does not renew it.
#[utoipa::path(put, path = "/v1/certificates/{name}", tag = "ingress", operation_id = "set_certificate", params(ChangeQuery),
    request_body = SetCertificateRequest, responses((status = 200, body = Certificate)))]
pub(crate) async fn set_certificate(mut ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("name")?;
    let body = ctx.take_body();
    let bytes = Zeroizing::new(json::body_bytes(&ctx.parts.headers, body, false).await?);
    let ServerCertificate {
        chain,
        key,
        hosts,
        issuer,
        not_before,
        not_after,
    } = parse_request(&bytes)?;
    if not_after <= ctx.received_at {
        return Err(
            ApiError::bad_request(format!("certificate {name} expired at {not_after}"))
                .hint("supply a certificate that is valid"),
        );
    }
    let query: ChangeQuery = ctx.query()?;
    // The stored request fingerprint must reveal nothing about the key.
    let fingerprint =
        RequestFingerprint::from_request(&ctx, &ctx.shared.deps.secrets.keyed_digest(&bytes))?;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let (key_sealed, data_key) = ctx
            .shared
            .deps
            .ingress_keys
            .seal_key(state, name.as_str(), &key)
            .map_err(ApiError::conflict)?;
        let certificate = StoredCertificate {
            chain,
            key_sealed,
            hosts,
            issuer,
            not_before,
            not_after,
            directory: None,
        };
        Ok(Command::Ingress(IngressChange::SetCertificate {
            name: name.clone(),
            certificate,
            data_key,
        }))
    })
    .await?;
    let stored = committed.state.ingress.certificates.get(&name);
    let stored = stored.ok_or_else(|| {
        ApiError::conflict(format!(
            "certificate {name} was removed by a concurrent request"
        ))
    })?;
    committed.respond(
        &ctx,
        &view::certificate(name.as_str(), stored, ctx.received_at),
    )
}

/// Remove a supplied certificate and its key.
#[utoipa::path(delete, path = "/v1/certificates/{name}", tag = "ingress", operation_id = "remove_certificate", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_certificate(ctx: Ctx) -> Result<Response, ApiError> {
    let name = ctx.name("name")?;
    settings::commit_removal(
        ctx,
        Command::Ingress(IngressChange::RemoveCertificate { name }),
    )
    .await
}
