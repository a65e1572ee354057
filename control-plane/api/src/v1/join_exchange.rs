//! The handler that exchanges proof of a shared secret for a join token.

use std::sync::Arc;

use axum::response::Response;
use http::StatusCode;
use optimus_common::Span;
use optimus_control_plane::store::{AuditContext, ProposeError};
use optimus_core::state::Actor;

use super::access::{auth_attempt, read_body};
use super::tokens;
use crate::auth::join_secret::{
    JoinExchangeRequest, JoinExchangeResponse, JoinSecretError, SKEW_MAX,
};
use crate::problem::{ApiError, RETRY_DEFAULT};
use crate::request::access::actor;
use crate::request::context::Ctx;

/// Lifetime of the token. The joining host checks the expiry with its own clock, which may be [`SKEW_MAX`] ahead.
const TOKEN_TTL: Span = Span(2 * SKEW_MAX.0);

/// Exchange proof of a shared secret for a single-use join token.
///
/// Servers and agents that are started with `--join-via` call this. Returns 404 if this server has no secret for the role.
#[utoipa::path(post, path = "/v1/join-tokens:exchange", tag = "nodes", operation_id = "exchange_join_secret",
    request_body = JoinExchangeRequest, responses((status = 201, body = JoinExchangeResponse)))]
pub(crate) async fn exchange_join_secret(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (_, request): (_, JoinExchangeRequest) = read_body(&mut ctx).await?;
    let auth = &ctx.shared.deps.auth;
    let store = ctx.store();
    let role = request.role;
    let Some(secret) = auth.join_secrets.for_role(role) else {
        let error = ApiError::not_found(format!("this server has no {role} secret"));
        return Err(error.hint(format!(
            "start the servers with --{role}-secret-file, or join with a token"
        )));
    };
    let anonymous = actor(&ctx.trace, None, ctx.route, ctx.parts.uri.path());
    let now = store.env.clock.now();
    let verification = async {
        secret.verify(&request, now).and_then(|nonce| auth.use_join_nonce(nonce)).map_err(|error| {
            ctx.shared.audit_buffer.record_denial(store, anonymous.clone(), error.to_string());
            let hint = match error {
                JoinSecretError::ClockSkew => {
                    format!("synchronize the clocks: the joining host's time is {}, and the server's is {now}", request.time)
                }
                JoinSecretError::Replayed => "send a request with a new nonce".to_owned(),
                _ => format!("--{role}-secret-file must have the same content on the joining host and on the servers"),
            };
            ApiError::unauthenticated(error.to_string(), hint)
        })
    };
    auth.with_throttle(auth_attempt(&ctx), verification).await?;

    // The server that creates a cluster can register itself only while there are no members, so no other may join first.
    if store.read().await?.servers.is_empty() {
        return Err(ProposeError::NoLeader {
            retry_after: RETRY_DEFAULT.into(),
        }
        .into());
    }
    let audit = Arc::new(AuditContext::new(Actor {
        principal: format!("{role} secret"),
        ..anonymous
    }));
    let created = audit
        .scope(tokens::create(&ctx, role, TOKEN_TTL, 1))
        .await?;
    let mut response = ctx.json(
        store.state().index,
        &secret.seal(&request, &created.token, &*store.env.entropy),
    )?;
    *response.status_mut() = StatusCode::CREATED;
    Ok(response)
}
