//! Requests a deployed site's home page as a visitor would. A health check can pass while the program refuses every
//! visitor, because it does not know the site's host name.

use std::time::Duration;

use optimus_api_types::v1::Workload;
use reqwest::header::HOST;
use reqwest::{StatusCode, Url};

use super::{Session, deploy_check};
use crate::ui::error::{Exit, Failure};

const TIMEOUT: Duration = Duration::from_secs(3);
/// Only the start of a response is searched for [`REFUSALS`].
const BODY_MAX: usize = 8192;
/// The pages with which Django, Rails, Vite, webpack, Starlette, Flask and ASP.NET refuse a host, in lowercase.
const REFUSALS: [&str; 8] = [
    "disallowedhost",
    "<h1>bad request (400)</h1>",
    "blocked host",
    "blocked request",
    "invalid host",
    "is not trusted",
    "untrusted host",
    "untrusted domain",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    RefusesHost(StatusCode),
    /// Some servers, such as those for WebSockets, answer every plain request in this way.
    BadRequest,
    /// The site answered otherwise, or could not be reached from here.
    NoObjection,
}

/// Fails if a new site, or one with a domain, refuses its own host name. Any other refusal is a warning, because such a
/// service may be used only through its name or a proxy of the user's.
pub(super) async fn check(session: &Session, workload: &Workload) -> Result<(), Failure> {
    let spec = &workload.spec;
    let is_packaged = spec.build.is_some() || spec.container().is_some();
    let url = workload.urls.first().filter(|_| is_packaged);
    let Some(url) = url.and_then(|url| Url::parse(url).ok()) else {
        return Ok(());
    };
    // On the server's own host, a replica answers before DNS and a certificate exist.
    let is_local = session.client.is_root() || is_loopback(&session.client.url());
    let replica = workload.endpoints.first().filter(|_| is_local);
    let replica = replica.and_then(|endpoint| Url::parse(endpoint).ok());
    let (key, host) = (&workload.key, url.host_str().unwrap_or_default());
    let next = format!("add {host} to the hosts that the program accepts, such as ALLOWED_HOSTS");
    match visit(&url, replica).await {
        Answer::RefusesHost(status)
            if workload.release == 1 || !spec.network.domains.is_empty() =>
        {
            let summary = format!("{key} was deployed, but {url} answers {status}");
            Err(Failure::new(Exit::DeploymentFailed, summary)
                .because("the program refuses that host name")
                .hint(next))
        }
        Answer::RefusesHost(status) => {
            deploy_check::warn(
                session,
                key,
                &format!("{url} answers {status}; next step: {next}"),
            );
            Ok(())
        }
        Answer::BadRequest => {
            let text = format!("{url} answers 400 Bad Request; if it should serve a page, {next}");
            if session.is_new_warning(&key.to_string(), &text) {
                deploy_check::warn(session, key, &text);
            }
            Ok(())
        }
        Answer::NoObjection => Ok(()),
    }
}

fn is_loopback(url: &str) -> bool {
    let url = Url::parse(url).ok();
    matches!(
        url.as_ref().and_then(Url::host_str),
        Some("localhost" | "127.0.0.1" | "[::1]")
    )
}

async fn visit(url: &Url, replica: Option<Url>) -> Answer {
    let answer = async {
        let client = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .timeout(TIMEOUT)
            .user_agent(concat!("optimus-deploy/", env!("CARGO_PKG_VERSION")));
        let request = match replica {
            // A replica speaks plain HTTP, so the host's trusted certificates need not be loaded.
            Some(replica) => (client.tls_certs_only([]).build()?.get(replica))
                .header(HOST, url.authority())
                .header("x-forwarded-proto", url.scheme()),
            None => client.build()?.get(url.clone()),
        };
        let mut response = request.send().await?;
        let status = response.status();
        let mut body = Vec::new();
        while status.is_client_error()
            && body.len() < BODY_MAX
            && let Some(chunk) = response.chunk().await?
        {
            body.extend_from_slice(&chunk);
        }
        Ok::<_, reqwest::Error>(classify(status, &String::from_utf8_lossy(&body)))
    };
    answer.await.unwrap_or(Answer::NoObjection)
}

fn classify(status: StatusCode, body: &str) -> Answer {
    let body = body.to_lowercase();
    let names_host = REFUSALS.iter().any(|phrase| body.contains(phrase));
    match status {
        StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN if names_host => {
            Answer::RefusesHost(status)
        }
        StatusCode::BAD_REQUEST => Answer::BadRequest,
        _ => Answer::NoObjection,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_page_about_the_host_is_a_refusal() {
        let (bad, forbidden) = (StatusCode::BAD_REQUEST, StatusCode::FORBIDDEN);
        for (status, body, expected) in [
            (
                bad,
                "<h1>Bad Request (400)</h1><p></p>",
                Answer::RefusesHost(bad),
            ),
            (bad, "Invalid host header", Answer::RefusesHost(bad)),
            (
                forbidden,
                "<h1>Blocked hosts: shop.test</h1>",
                Answer::RefusesHost(forbidden),
            ),
            (bad, "not a websocket handshake", Answer::BadRequest),
            (forbidden, "log in first", Answer::NoObjection),
            (StatusCode::NOT_FOUND, "invalid host", Answer::NoObjection),
        ] {
            assert_eq!(classify(status, body), expected, "{body}");
        }
    }
}
