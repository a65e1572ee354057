//! `optimus access 2fa`: shows, disables, requires and resets two-factor login.

use optimus_api_types::access::{OtpRequest, RecoveryCodes, TwoFactorPolicy, TwoFactorStatus};
use optimus_api_types::v1::RemoveResponse;
use optimus_common::UserName;

use super::args::{OtpArgs, TwoFactorCommand};
use crate::client::Session;
use crate::commands::two_factor_login::{print_recovery_codes, read_otp};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::Failure;

pub(super) async fn run(
    session: &Session,
    command: Option<&TwoFactorCommand>,
) -> Result<(), Failure> {
    match command {
        None => show(session).await,
        Some(TwoFactorCommand::Disable(args)) => disable(session, args).await,
        Some(TwoFactorCommand::RecoveryCodes(args)) => replace_recovery_codes(session, args).await,
        Some(TwoFactorCommand::Require { off, yes }) => require(session, !off, *yes).await,
        Some(TwoFactorCommand::Reset { name, yes }) => reset(session, name, *yes).await,
    }
}

async fn show(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let headline = "cannot read the two-factor settings";
    let response = session.client.get("/v1/two-factor", &[], headline).await?;
    let status: TwoFactorStatus = response.value;
    if terminal.json {
        return Ok(terminal.json_document(&status)?);
    }
    let policy = if status.required {
        "required"
    } else {
        "optional"
    };
    terminal.line(&format!("cluster  {policy} for password logins"))?;
    if status.enabled {
        let left = status.recovery_codes_left;
        terminal.line(&format!("you      enabled; recovery codes left: {left}"))?;
    } else if status.has_password {
        terminal.line("you      not enabled")?;
        terminal.note("  hint: optimus login --user NAME --enable-2fa");
    }
    Ok(())
}

fn otp_request(session: &Session, args: &OtpArgs) -> Result<OtpRequest, Failure> {
    let otp = read_otp(args.otp.as_deref(), &session.terminal)?;
    Ok(OtpRequest { otp })
}

async fn disable(session: &Session, args: &OtpArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let request = otp_request(session, args)?;
    let headline = "cannot disable two-factor login";
    let response = session
        .client
        .post("/v1/two-factor:disable", &request, headline)
        .await?;
    let status: TwoFactorStatus = response.value;
    if terminal.json {
        return Ok(terminal.json_document(&status)?);
    }
    terminal.note(if status.required {
        "removed your second factor and ended your sessions; the next login will set up a new one"
    } else {
        "disabled two-factor login and ended your other sessions"
    });
    Ok(())
}

async fn replace_recovery_codes(session: &Session, args: &OtpArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let request = otp_request(session, args)?;
    let path = "/v1/two-factor:replace-recovery-codes";
    let response = session
        .client
        .post(path, &request, "cannot replace the recovery codes")
        .await?;
    let codes: RecoveryCodes = response.value;
    if terminal.json {
        return Ok(terminal.json_document(&codes)?);
    }
    print_recovery_codes(&codes.recovery_codes, &terminal)
}

async fn require(session: &Session, required: bool, yes: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    if required {
        let warning =
            "This will end the sessions of all users who have a password but no second factor.";
        confirm_if_interactive(&terminal, yes, warning)?;
    }
    let policy = TwoFactorPolicy { required };
    let headline = "cannot change the two-factor policy";
    let response = session
        .client
        .post("/v1/two-factor:require", &policy, headline)
        .await?;
    let status: TwoFactorStatus = response.value;
    if terminal.json {
        return Ok(terminal.json_document(&status)?);
    }
    terminal.note(if required {
        "two-factor login is required; users without it are logged out, perhaps including you, and set it up at their next login\n  \
         API keys, single sign-on and the admin token are not affected"
    } else {
        "two-factor login is optional; users who have set it up keep it"
    });
    Ok(())
}

async fn reset(session: &Session, name: &UserName, yes: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let warning =
        format!("This will remove the second factor of user {name} and end their sessions.");
    confirm_if_interactive(&terminal, yes, &warning)?;
    let path = format!("/v1/users/{name}:reset-two-factor");
    let headline = format!("cannot reset the two-factor login of {name}");
    let response = session
        .client
        .post(&path, &serde_json::json!({}), &headline)
        .await?;
    let removed: RemoveResponse = response.value;
    if terminal.json {
        return Ok(terminal.json_document(&removed)?);
    }
    terminal.note(&format!(
        "removed the second factor of {name}; the password alone now logs in or sets up a new one"
    ));
    Ok(())
}
