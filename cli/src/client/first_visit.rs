//! Requests a deployed site's home page as a visitor would.

use optimus_api_types::first_visit::{BODY_MAX, TIMEOUT, USER_AGENT, judge};
use optimus_api_types::v1::Workload;
use reqwest::Url;
use reqwest::header::HOST;

use super::{Session, deploy_check};
use crate::ui::error::{Exit, Failure};

/// Fails or warns if the site refuses its own host name. A site that cannot be reached from here proves nothing.
pub(super) async fn check(session: &Session, workload: &Workload) -> Result<(), Failure> {
    let Some(url) = workload.urls.first().and_then(|url| Url::parse(url).ok()) else {
        return Ok(());
    };
    // On the server's own host, a replica answers before DNS and a certificate exist.
    let is_local = session.client.is_root() || is_loopback(&session.client.url());
    let replica = workload
        .endpoints
        .first()
        .and_then(|endpoint| Url::parse(endpoint).ok());
    // A request through the ingress would wake a service that has no replica.
    let Some(replica) = replica else {
        return Ok(());
    };
    let response = visit(&url, is_local.then_some(replica)).await.ok();
    let host = url.host_str().unwrap_or_default();
    let Some(refusal) = response.and_then(|(status, body)| judge(workload, host, status, &body))
    else {
        return Ok(());
    };
    let key = &workload.key;
    if refusal.is_fatal {
        let summary = format!("{key} was deployed, but visitors cannot use it");
        let failure = Failure::new(Exit::DeploymentFailed, summary);
        return Err(failure.because(refusal.summary).hint(refusal.next_step));
    }
    let text = format!("{}; next step: {}", refusal.summary, refusal.next_step);
    if session.is_new_warning(&key.to_string(), &text) {
        deploy_check::warn(session, key, &text);
    }
    Ok(())
}

fn is_loopback(url: &str) -> bool {
    let url = Url::parse(url).ok();
    matches!(
        url.as_ref().and_then(Url::host_str),
        Some("localhost" | "127.0.0.1" | "[::1]")
    )
}

async fn visit(url: &Url, replica: Option<Url>) -> reqwest::Result<(u16, Vec<u8>)> {
    let client = reqwest::Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(TIMEOUT)
        .user_agent(USER_AGENT);
    let request = match replica {
        // A replica speaks plain HTTP, so the host's trusted certificates need not be loaded.
        Some(replica) => (client.tls_certs_only([]).build()?.get(replica))
            .header(HOST, url.authority())
            .header("x-forwarded-proto", url.scheme()),
        None => client.build()?.get(url.clone()),
    };
    let mut response = request.send().await?;
    let mut body = Vec::new();
    while response.status().is_client_error()
        && body.len() < BODY_MAX
        && let Some(chunk) = response.chunk().await?
    {
        body.extend_from_slice(&chunk);
    }
    Ok((response.status().as_u16(), body))
}
