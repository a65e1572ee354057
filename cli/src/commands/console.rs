//! `optimus console`: prints a one-time login link for the web console.

use std::time::Duration;

use optimus_api_types::v1::{IngressView, LoginCodeResponse};
use tokio::time::Instant;

use crate::client::public::PublicApi;
use crate::client::{Client, Session};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::Failure;
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus console                # Print a one-time login link
  xdg-open \"$(optimus console)\"  # Open it in a browser";

/// Maximum time to wait for the ingress of a development cluster that has just started, and the polling interval.
const LOCAL_INGRESS_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Link to the server's own address instead of the API domain
    #[arg(long)]
    direct: bool,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let domain_url = if args.direct {
        None
    } else {
        api_domain_url(&session).await
    };
    let (link, response) = create_link(&session, domain_url.as_deref()).await?;
    if terminal.json {
        terminal.json_document(
            &serde_json::json!({ "url": link, "expires_at": response.expires_at }),
        )?;
        return Ok(());
    }
    terminal.line(&link)?;
    let hint = if domain_url.is_some() {
        ""
    } else {
        "\n  hint: trust the cluster's CA, or accept the browser's certificate warning"
    };
    terminal.note(&format!(
        "the link works once and expires in 5 minutes{hint}"
    ));
    Ok(())
}

/// Creates a link that logs in one browser. The code is in the URL fragment, which browsers do not send in requests.
pub async fn create_login_link(session: &Session) -> Result<(String, LoginCodeResponse), Failure> {
    create_link(session, api_domain_url(session).await.as_deref()).await
}

async fn create_link(
    session: &Session,
    domain_url: Option<&str>,
) -> Result<(String, LoginCodeResponse), Failure> {
    let client = &session.client;
    let url = match domain_url {
        Some(url) => url.to_owned(),
        // Root without a context has only a placeholder for the address.
        None if client.ca_sha256().is_none() => PublicApi::of(client).await.url,
        None => client.url(),
    };
    create_link_at(client, &url, domain_url.is_some() || url != client.url()).await
}

/// Creates a link to `url`. `any_server` is needed if that may lead to another server than the client's.
pub async fn create_link_at(
    client: &Client,
    url: &str,
    any_server: bool,
) -> Result<(String, LoginCodeResponse), Failure> {
    let query: Vec<_> = any_server
        .then(|| ("any_server", "true".to_owned()))
        .into_iter()
        .collect();
    let headline = "cannot create a console login link";
    let response = client
        .post_query::<LoginCodeResponse>("/v1/login-codes", &query, &(), headline)
        .await?
        .value;
    Ok((format!("{url}/#code={}", response.code), response))
}

/// Returns the URL at which other users open the console.
pub async fn public_url(session: &Session) -> String {
    match api_domain_url(session).await {
        Some(url) => url,
        None => PublicApi::of(&session.client).await.url,
    }
}

/// Returns the URL of the API domain, if an ingress node serves it and browsers accept it without a warning. Returns
/// `None` on any error: a direct link also works without a leader.
async fn api_domain_url(session: &Session) -> Option<String> {
    let deadline = Instant::now() + LOCAL_INGRESS_WAIT;
    loop {
        let request = session.client.get::<IngressView>(
            "/v1/ingress",
            &[],
            "cannot read the ingress settings",
        );
        let ingress = tokio::time::timeout_at(deadline, request)
            .await
            .ok()?
            .ok()?
            .value;
        let is_local = ingress.api_domain?.rsplit('.').next() == Some("localhost");
        let is_served = ingress.nodes.iter().any(|node| {
            node.up
                && if is_local {
                    node.http_port
                } else {
                    node.https_port
                }
                .is_some()
        });
        if is_served || !is_local {
            return ingress
                .api_url
                .filter(|url| is_served && (is_local || url.starts_with("https://")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
