//! Recognizes requests that a node's proxy forwarded from the API domain, and adapts them to the client's scheme.
//!
//! The console is served over plain HTTP only at `localhost`, which browsers treat as a secure context. Some browsers
//! still reject `Secure` and `__Host-` cookies there. Such cookies are therefore renamed on the way out and back in, so
//! that handlers see only one form.

use std::net::IpAddr;

use http::header::{COOKIE, SET_COOKIE, STRICT_TRANSPORT_SECURITY};
use http::{HeaderMap, HeaderName, HeaderValue};
use optimus_common::routing::PROXY_TOKEN_HEADER;
use subtle::ConstantTimeEq;

const REAL_IP: &str = "x-real-ip";
const FORWARDED_PROTO: &str = "x-forwarded-proto";
/// One year, for the API domain alone: its subdomains may belong to workloads that have no certificate.
const HSTS: &str = "max-age=31536000";
/// The start of the names of the API's cookies over HTTPS, and over plain HTTP.
const SECURE_COOKIE_PREFIX: &str = "__Host-optimus";
const PLAIN_COOKIE_PREFIX: &str = "localhost-optimus";

/// The scheme of the URL that the client requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

impl Scheme {
    /// Returns the start of a URL with this scheme.
    pub fn prefix(self) -> &'static str {
        match self {
            Scheme::Http => "http://",
            Scheme::Https => "https://",
        }
    }
}

/// The client of a request, as reported by an authenticated proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forwarded {
    pub client: IpAddr,
    pub scheme: Scheme,
}

impl Forwarded {
    /// Reads the forwarding headers if the request has the proxy token. Always removes the token from the request.
    pub fn extract(
        headers: &mut HeaderMap,
        expected_token: impl FnOnce() -> String,
    ) -> Option<Self> {
        let presented = headers
            .remove(PROXY_TOKEN_HEADER)
            .filter(|token| !token.is_empty())?;
        if !bool::from(presented.as_bytes().ct_eq(expected_token().as_bytes())) {
            return None;
        }
        let client = headers
            .get(REAL_IP)?
            .to_str()
            .ok()?
            .parse::<IpAddr>()
            .ok()?
            .to_canonical();
        let is_https = headers
            .get(FORWARDED_PROTO)
            .is_some_and(|scheme| scheme == "https");
        Some(Forwarded {
            client,
            scheme: if is_https {
                Scheme::Https
            } else {
                Scheme::Http
            },
        })
    }

    /// Gives cookies that were set over plain HTTP their usual names. Cookies that already have those names belong to
    /// a session on the server's own HTTPS port, which browsers also send here, and are dropped.
    pub fn adapt_request(self, headers: &mut HeaderMap) {
        if self.scheme == Scheme::Http {
            rewrite(headers, COOKIE, |cookies| {
                let own = cookies
                    .split(';')
                    .filter_map(|cookie| cookie.trim().strip_prefix(PLAIN_COOKIE_PREFIX));
                own.map(|rest| format!("{SECURE_COOKIE_PREFIX}{rest}"))
                    .collect::<Vec<_>>()
                    .join("; ")
            });
        }
    }

    /// Makes cookies acceptable over plain HTTP, or adds HSTS. HSTS applies to all ports of a host, so on `localhost`
    /// it would break every other local server.
    pub fn adapt_response(self, headers: &mut HeaderMap, is_localhost: bool) {
        match self.scheme {
            Scheme::Http => rewrite(headers, SET_COOKIE, |cookie| {
                cookie
                    .replacen(SECURE_COOKIE_PREFIX, PLAIN_COOKIE_PREFIX, 1)
                    .replacen("; Secure", "", 1)
            }),
            Scheme::Https if is_localhost => {}
            Scheme::Https => {
                drop(headers.insert(STRICT_TRANSPORT_SECURITY, HeaderValue::from_static(HSTS)))
            }
        }
    }
}

/// Replaces each value of a header. Values that are not ASCII text are dropped.
fn rewrite(headers: &mut HeaderMap, name: HeaderName, change: impl Fn(&str) -> String) {
    let changed: Vec<HeaderValue> = headers
        .get_all(&name)
        .iter()
        .filter_map(|value| HeaderValue::try_from(change(value.to_str().ok()?)).ok())
        .collect();
    headers.remove(&name);
    for value in changed {
        headers.append(name.clone(), value);
    }
}
