//! Judges a deployed site's response to its own host name. A health check can pass while the program refuses every
//! visitor, because it does not know that name.
//!
//! The request must not change data. Its path is therefore [`optimus_common::first_answer::USER_AGENT`], and a replica gets `GET` only after it has
//! refused `HEAD`.

use std::time::Duration;

use crate::v1::Workload;

pub const TIMEOUT: Duration = Duration::from_secs(3);
/// Only the start of a response is read.
pub const BODY_MAX: usize = 8192;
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

/// A response that suggests that visitors cannot use the site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub summary: String,
    pub next_step: String,
    /// Whether the deploy fails. An older service without a domain may be used only through its name, or a user's proxy.
    pub is_fatal: bool,
}

/// Judges the response of a workload's first URL, whose host name is `host`.
pub fn judge(workload: &Workload, host: &str, status: u16, body: &[u8]) -> Option<Refusal> {
    let url = workload.urls.first()?;
    let next_step =
        format!("add {host} to the hosts that the program accepts, such as ALLOWED_HOSTS");
    if refuses_host(status, body) {
        return Some(Refusal {
            summary: format!("{url} answers {status}, because the program refuses that host name"),
            next_step,
            is_fatal: workload.release == 1 || !workload.spec.network.domains.is_empty(),
        });
    }
    // Some servers, such as those for WebSockets, answer every plain request in this way.
    (status == 400).then(|| Refusal {
        summary: format!("{url} answers 400"),
        next_step: format!("if it should serve a page, {next_step}"),
        is_fatal: false,
    })
}

/// Returns whether a refusal can have this status.
pub fn may_refuse(status: u16) -> bool {
    matches!(status, 400 | 403)
}

fn refuses_host(status: u16, body: &[u8]) -> bool {
    let body = String::from_utf8_lossy(body).to_lowercase();
    may_refuse(status) && REFUSALS.iter().any(|phrase| body.contains(phrase))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_page_about_the_host_is_a_refusal() {
        for (status, body, expected) in [
            (400, "<h1>Bad Request (400)</h1><p></p>", true),
            (400, "Invalid host header", true),
            (403, "<h1>Blocked hosts: shop.test</h1>", true),
            (400, "not a websocket handshake", false),
            (403, "log in first", false),
            (404, "invalid host", false),
        ] {
            assert_eq!(refuses_host(status, body.as_bytes()), expected, "{body}");
        }
    }
}
