//! `optimus console`: prints a one-time login link for the web console.

use optimus_common::api::v1::LoginCodeResponse;

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus console                # Print a one-time login link
  xdg-open \"$(optimus console)\"  # Open it in a browser";

#[derive(Debug, clap::Args)]
pub struct Args {}

pub async fn run(_: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let (link, response) = create_login_link(&session).await?;
    if terminal.json {
        terminal.json_document(&serde_json::json!({ "url": link, "expires_at": response.expires_at }))?;
        return Ok(());
    }
    terminal.line(&link)?;
    terminal
        .note("the link works once and expires in 5 minutes\n  hint: trust the cluster's CA, or accept the browser's certificate warning");
    Ok(())
}

/// Creates a link that logs in one browser. The code is in the URL fragment, which browsers do not send in requests.
pub async fn create_login_link(session: &Session) -> Result<(String, LoginCodeResponse), Failure> {
    let response = session.client.post::<LoginCodeResponse>("/v1/login-codes", &(), "cannot create a console login link").await?.value;
    Ok((format!("{}/#code={}", session.client.url(), response.code), response))
}
