//! Requests a deployed site with the host name that visitors send.

use optimus_api_types::first_visit::{BODY_MAX, TIMEOUT, judge, may_refuse};
use optimus_api_types::v1::Workload;
use optimus_common::first_answer::USER_AGENT;
use reqwest::header::HOST;
use reqwest::{Method, Url};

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
    let mut target = replica.clone().unwrap_or_else(|| url.clone());
    let base = target.path().trim_end_matches('/').to_owned();
    target.set_path(&format!("{base}/{USER_AGENT}"));
    let mut response = if replica.is_some() {
        // A replica speaks plain HTTP, so the host's trusted certificates need not be loaded.
        let client = client.tls_certs_only([]).build()?;
        let send = |method| {
            (client.request(method, target.clone()))
                .header(HOST, url.authority())
                .header("x-forwarded-proto", url.scheme())
                .send()
        };
        let head = send(Method::HEAD).await?;
        if may_refuse(head.status().as_u16()) {
            send(Method::GET).await?
        } else {
            head
        }
    } else {
        // The ingress would count a 501 for `HEAD` against the release.
        client.build()?.get(target).send().await?
    };
    let mut body = Vec::new();
    while response.status().is_client_error()
        && body.len() < BODY_MAX
        && let Some(chunk) = response.chunk().await?
    {
        body.extend_from_slice(&chunk);
    }
    Ok((response.status().as_u16(), body))
}
