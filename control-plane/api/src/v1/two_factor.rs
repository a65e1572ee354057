//! Handlers for two-factor login, and the check that follows a correct password.
//!
//! A user enables it by logging in with a new secret and its current code. No session ever waits for its second
//! factor, so routes and private sites need no check of their own.

use axum::response::Response;
use http::StatusCode;
use optimus_api_types::access::{
    OtpRequest, RecoveryCodes, TwoFactorPolicy, TwoFactorSetup, TwoFactorSetupRequest,
    TwoFactorStatus,
};
use optimus_api_types::v1::RemoveResponse;
use optimus_common::reason::code;
use optimus_common::secret::SecretValue;
use optimus_common::{SessionId, UserName};
use optimus_core::state::two_factor::{CodeMatch, TwoFactor, TwoFactorChange, TwoFactorError};
use optimus_core::state::{AccessChange, State};
use qrcodegen::{QrCode, QrCodeEcc};

use super::access::{NoQuery, commit_change_with, propose, read_body, require_authority_over};
use super::{actions, sessions};
use crate::auth::totp::{self, Totp};
use crate::auth::{AuthMethod, PrincipalKind};
use crate::problem::ApiError;
use crate::request::access::actor;
use crate::request::commit::ChangeQuery;
use crate::request::context::Ctx;
use crate::request::lookup::user_name;

/// The light border that a QR code needs, in modules.
const QR_MARGIN: i32 = 4;

/// Show whether two-factor login is required, and whether you have set it up.
#[utoipa::path(get, path = "/v1/two-factor", tag = "access", operation_id = "get_two_factor",
    responses((status = 200, body = TwoFactorStatus)))]
pub(crate) async fn get_two_factor(ctx: Ctx) -> Result<Response, ApiError> {
    let state = ctx.store().read().await?;
    ctx.json(state.index, &status(&ctx, &state))
}

fn status(ctx: &Ctx, state: &State) -> TwoFactorStatus {
    let user = ctx.principal().user();
    let row = user.and_then(|user| state.access.users.get(user));
    let factor = user.and_then(|user| state.access.two_factor.get(user));
    TwoFactorStatus {
        required: state.access.two_factor_required,
        has_password: row.is_some_and(|row| row.password.is_some()),
        enabled: factor.is_some(),
        recovery_codes_left: factor.map_or(0, |factor| factor.recovery_hashes.len() as u32),
    }
}

/// Create a secret for an authenticator app. Nothing is stored until the user logs in with it as `totp_secret`.
#[utoipa::path(post, path = "/v1/two-factor:begin", tag = "access", operation_id = "begin_two_factor",
    request_body = TwoFactorSetupRequest, responses((status = 200, body = TwoFactorSetup)))]
pub(crate) async fn begin_two_factor(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (_, TwoFactorSetupRequest { user, password }) = read_body(&mut ctx).await?;
    let user = sessions::check_password(&ctx, &user, &password).await?;
    let state = ctx.store().read().await?;
    if state.access.two_factor.contains_key(&user) {
        return Err(TwoFactorError::AlreadyEnabled(user).into());
    }
    let totp_secret = totp::new_secret(&*ctx.store().env.entropy);
    let uri = key_uri(&state, &user, &totp_secret);
    let setup = TwoFactorSetup {
        totp_secret,
        qr_code: qr_rows(&uri)?,
        uri: SecretValue::new(uri).map_err(ApiError::internal)?,
    };
    ctx.json(state.index, &setup)
}

/// Builds the URI for an authenticator app. The label names the cluster, because apps replace an entry with the same
/// label.
fn key_uri(state: &State, user: &UserName, secret: &SecretValue) -> String {
    let cluster_id = || Some(state.cluster.as_ref()?.id.short().to_string());
    let cluster = state
        .ingress
        .settings
        .api_domain
        .clone()
        .or_else(cluster_id);
    let account = format!("{user}@{}", cluster.unwrap_or_default());
    let account: String = form_urlencoded::byte_serialize(account.as_bytes()).collect();
    format!(
        "otpauth://totp/Optimus:{account}?secret={}&issuer=Optimus",
        secret.reveal()
    )
}

fn qr_rows(text: &str) -> Result<Vec<String>, ApiError> {
    let qr = QrCode::encode_text(text, QrCodeEcc::Low).map_err(ApiError::internal)?;
    let range = || -QR_MARGIN..qr.size() + QR_MARGIN;
    let digit = |x, y| if qr.get_module(x, y) { '1' } else { '0' };
    Ok(range()
        .map(|y| range().map(|x| digit(x, y)).collect())
        .collect())
}

/// Disable your two-factor login. This ends your other sessions, or all of them if two-factor login is required.
#[utoipa::path(post, path = "/v1/two-factor:disable", tag = "access", operation_id = "disable_two_factor",
    request_body = OtpRequest, responses((status = 200, body = TwoFactorStatus)))]
pub(crate) async fn disable_two_factor(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (user, session) = confirm_with_code(&mut ctx).await?;
    let keep = Some(session);
    apply(&ctx, TwoFactorChange::Remove { user, keep }).await?;
    get_two_factor(ctx).await
}

/// Replace your recovery codes. The new ones appear only in this response.
#[utoipa::path(post, path = "/v1/two-factor:replace-recovery-codes", tag = "access", operation_id = "replace_recovery_codes",
    request_body = OtpRequest, responses((status = 200, body = RecoveryCodes)))]
pub(crate) async fn replace_recovery_codes(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (user, _) = confirm_with_code(&mut ctx).await?;
    let (recovery_codes, recovery_hashes) = totp::new_recovery_codes(&*ctx.store().env.entropy);
    let change = TwoFactorChange::ReplaceRecoveryCodes {
        user,
        recovery_hashes,
    };
    apply(&ctx, change).await?;
    ctx.json(ctx.store().state().index, &RecoveryCodes { recovery_codes })
}

/// Checks the code in the request's body, so that a stolen session cannot change the second factor.
async fn confirm_with_code(ctx: &mut Ctx) -> Result<(UserName, SessionId), ApiError> {
    ctx.query::<NoQuery>()?;
    let (_, OtpRequest { otp }) = read_body(ctx).await?;
    let PrincipalKind::User(user, AuthMethod::Session(session)) = ctx.principal().kind().clone()
    else {
        return Err(ApiError::forbidden(
            "only a logged-in user can change their own two-factor login",
            "run `optimus login` first; `optimus access 2fa reset USER` resets that of another user",
        ));
    };
    let state = ctx.store().read().await?;
    use_code(ctx, &state, &user, &otp).await?;
    Ok((user, session))
}

/// Require two-factor login for every password login, or make it optional. Requiring it ends the sessions of users who
/// have a password but no second factor. They set one up at their next login.
#[utoipa::path(post, path = "/v1/two-factor:require", tag = "access", operation_id = "require_two_factor", params(ChangeQuery),
    request_body = TwoFactorPolicy, responses((status = 200, body = TwoFactorStatus)))]
pub(crate) async fn require_two_factor(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, TwoFactorPolicy { required }) = read_body(&mut ctx).await?;
    let change = |_: &State| {
        Ok(AccessChange::TwoFactor(TwoFactorChange::SetRequired(
            required,
        )))
    };
    let committed = commit_change_with(&ctx, &bytes, change).await?;
    committed.respond(&ctx, &status(&ctx, &committed.state))
}

/// Remove the second factor of another user who has lost it, and end their sessions.
#[utoipa::path(post, path = "/v1/users/{user}:reset-two-factor", tag = "access", operation_id = "reset_two_factor", params(ChangeQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn reset_two_factor(mut ctx: Ctx) -> Result<Response, ApiError> {
    let user = user_name(&ctx)?;
    let bytes = actions::read_empty_body(&mut ctx).await?;
    if ctx.principal().user() == Some(&user) {
        return Err(ApiError::forbidden(
            "you cannot reset your own two-factor login without a code",
            "use `optimus access 2fa disable`, or run this command as root on a server",
        ));
    }
    let change = |state: &State| {
        require_authority_over(&ctx, state, &user)?;
        Ok(AccessChange::TwoFactor(TwoFactorChange::Remove {
            user: user.clone(),
            keep: None,
        }))
    };
    commit_change_with(&ctx, &bytes, change)
        .await?
        .respond_removed(&ctx)
}

/// Checks the second factor of a user whose password is correct. Returns `false` if the user needs none.
pub(super) async fn verify(
    ctx: &Ctx,
    user: &UserName,
    otp: Option<&SecretValue>,
) -> Result<bool, ApiError> {
    let state = ctx.store().read().await?;
    let forbidden = |code, detail: &str| ApiError::new(StatusCode::FORBIDDEN, code, detail);
    match (state.access.two_factor.contains_key(user), otp) {
        (true, Some(otp)) => use_code(ctx, &state, user, otp).await.map(|()| true),
        (true, None) => Err(
            forbidden(code::OTP_REQUIRED, "a two-factor code is required")
                .hint("enter the code from your authenticator app or a recovery code"),
        ),
        (false, _) if state.access.two_factor_required => Err(forbidden(
            code::TWO_FACTOR_SETUP_REQUIRED,
            "this cluster requires two-factor login, and you have not set it up",
        )
        .hint("log in to the console, or run `optimus login --user NAME --enable-2fa`")),
        (false, _) => Ok(false),
    }
}

/// Enables two-factor login for a user whose password is correct, and returns the recovery codes.
pub(super) async fn enable(
    ctx: &Ctx,
    user: &UserName,
    secret: &SecretValue,
    otp: Option<&SecretValue>,
) -> Result<Vec<SecretValue>, ApiError> {
    let state = ctx.store().read().await?;
    let (totp, otp) = Totp::parse(secret.reveal()).zip(otp).ok_or_else(|| {
        ApiError::bad_request(
            "`totp_secret` must come from `POST /v1/two-factor:begin`, and requires `otp`",
        )
    })?;
    let env = &ctx.store().env;
    let step = totp
        .matching_step(otp.reveal(), env.clock.now())
        .ok_or_else(|| {
            wrong_code().hint("enter the app's current code, and check the device's clock")
        })?;
    let secrets = &ctx.shared.deps.secrets;
    let (sealed_secret, data_key) = secrets
        .seal(&state, &TwoFactor::secret_key(user), secret)
        .map_err(ApiError::internal)?;
    let (codes, recovery_hashes) = totp::new_recovery_codes(&*env.entropy);
    let change = TwoFactorChange::Enable {
        user: user.clone(),
        sealed_secret,
        data_key,
        step,
        recovery_hashes,
    };
    apply(ctx, change).await?;
    Ok(codes)
}

/// Consumes a code, and records a rejected one in the audit log.
async fn use_code(
    ctx: &Ctx,
    state: &State,
    user: &UserName,
    otp: &SecretValue,
) -> Result<(), ApiError> {
    let result = submit_code(ctx, state, user, otp).await;
    if let Err(error) = &result
        && error.code.code == code::OTP_REJECTED.code
    {
        let path = ctx.parts.uri.path();
        let mut actor = actor(&ctx.trace, Some(ctx.principal()), ctx.route, path);
        if ctx.principal().is_anonymous() {
            actor.principal = format!("somebody as {user}");
        }
        let denials = &ctx.shared.audit_buffer;
        denials.record_denial(ctx.store(), actor, error.detail.clone());
    }
    result
}

async fn submit_code(
    ctx: &Ctx,
    state: &State,
    user: &UserName,
    otp: &SecretValue,
) -> Result<(), ApiError> {
    let factor = state.access.two_factor.get(user);
    let factor = factor.ok_or_else(|| TwoFactorError::NotEnabled(user.clone()))?;
    let now = ctx.store().env.clock.now();
    // The state machine checks this too. Checking here keeps a flood of guesses out of the Raft log.
    if let Some(wait) = factor.remaining_wait(now) {
        return Err(TwoFactorError::Throttled(wait).into());
    }
    let secrets = &ctx.shared.deps.secrets;
    let secret = secrets
        .open(state, &TwoFactor::secret_key(user), &factor.secret)
        .map_err(ApiError::internal)?;
    let totp = Totp::parse(secret.reveal())
        .ok_or_else(|| ApiError::internal("the stored TOTP secret is invalid"))?;
    let code = totp::compare(&totp, &factor.recovery_hashes, otp.reveal(), now);
    let is_wrong = code == CodeMatch::Wrong;
    let user = user.clone();
    apply(ctx, TwoFactorChange::UseCode { user, code }).await?;
    if is_wrong {
        return Err(wrong_code().hint(
            "check the device's clock, or use a recovery code; an administrator can run `optimus access 2fa reset USER`",
        ));
    }
    Ok(())
}

fn wrong_code() -> ApiError {
    ApiError::new(
        StatusCode::FORBIDDEN,
        code::OTP_REJECTED,
        "incorrect two-factor code",
    )
}

async fn apply(ctx: &Ctx, change: TwoFactorChange) -> Result<(), ApiError> {
    propose(ctx, AccessChange::TwoFactor(change)).await
}
