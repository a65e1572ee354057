//! `optimus console`: prints a one-time login link for the web console.

use optimus_common::api::v1::LoginCodeResponse;

use crate::args::GlobalArgs;
use crate::commands::{ScopeArgs, Session};
use crate::error::Failure;
use crate::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus console                          a link that opens the web console, logged in
  xdg-open \"$(optimus console)\"";

#[derive(Debug, clap::Args)]
pub struct Args {}

pub async fn run(_: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let (link, answer) = create_login_link(&session).await?;
    if terminal.json {
        terminal.json_document(&serde_json::json!({ "url": link, "expires_at": answer.expires_at }))?;
        return Ok(());
    }
    terminal.line(&link)?;
    terminal.note("good for five minutes and one browser; the browser must trust the cluster's CA, or be told to go on");
    Ok(())
}

/// Creates a link that logs in one browser. The code is in the URL fragment, which browsers do not send in requests.
pub async fn create_login_link(session: &Session) -> Result<(String, LoginCodeResponse), Failure> {
    let answer = session.client.post::<LoginCodeResponse>("/v1/login-codes", &(), "cannot make a link to the console").await?.value;
    Ok((format!("{}/#code={}", session.client.url(), answer.code), answer))
}
