//! Authenticates the requests to a private service, without contacting a server.

mod cookies;
mod login;
mod revocation;

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{self, HeaderMap, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, Uri};
use optimus_common::gate::{
    CALLBACK_PATH, Gate, LoginSettings, SiteClaims, login_state, password_digest,
};
use optimus_common::spec::network::is_exempt_path;
use optimus_common::{Timestamp, WorkloadKey};

pub use self::revocation::Revocation;
use super::headers::Origin;
use super::response::{ResponseBody, error, text};
use crate::shared::Shared;
use crate::table::backend::Backend;
use crate::table::credentials::Verifier;

/// These two are forwarding headers, which the proxy removes from every request in any spelling.
const USER_HEADER: &str = "x-forwarded-user";
const METHOD_HEADER: &str = "x-forwarded-auth";
const TOKEN_HEADER: &str = "x-optimus-site-token";
/// The path that prompts for a password on a site that also has login. Browsers reuse a password for the directory in
/// which they were prompted, so it has only one segment.
const GUEST_PATH: &str = "/.optimus-guest";
/// Some frameworks route by these headers instead of the path.
const PATH_OVERRIDES: [&str; 2] = ["x-original-url", "x-rewrite-url"];

/// A response that the gate sends instead of forwarding the request.
type Reply = Box<Response<ResponseBody>>;

/// The reason why a request may be forwarded.
pub enum Admission {
    Public,
    ExemptPath,
    Visitor(Box<Visitor>),
}

pub struct Visitor {
    name: String,
    /// `login`, `token` or `basic`.
    method: &'static str,
    /// Whether the `Authorization` header was meant for the gate, and not for the application.
    used_authorization: bool,
    /// `None` for a guest.
    claims: Option<Arc<SiteClaims>>,
}

/// A request to a private service.
struct Visit<'a> {
    shared: &'a Shared,
    gate: &'a Gate,
    service: &'a WorkloadKey,
    settings: Option<&'a LoginSettings>,
    verifier: &'a Verifier,
    origin: Origin,
    authority: &'a Authority,
    method: &'a Method,
    uri: &'a Uri,
    headers: &'a HeaderMap,
}

/// Admits a request, or returns the gate's own response. `prefix_length` is that of the route's path.
pub fn admit<B>(
    shared: &Shared,
    backend: &Backend,
    origin: Origin,
    authority: &Authority,
    prefix_length: usize,
    request: &Request<B>,
) -> Result<Admission, Reply> {
    let service = backend.service.as_ref();
    let Some((service, gate)) =
        service.and_then(|service| Some((&service.key, service.gate.as_deref()?)))
    else {
        return Ok(Admission::Public);
    };
    let table = shared.table.load();
    let visit = Visit {
        shared,
        gate,
        service,
        settings: table.settings.login.as_ref(),
        verifier: &backend.activity.verifier,
        origin,
        authority,
        method: request.method(),
        uri: request.uri(),
        headers: request.headers(),
    };
    visit.decide(prefix_length)
}

impl Admission {
    /// Replaces the gate's credentials with the visitor's name. It must run after all other changes to the headers.
    pub fn rewrite_request(&self, headers: &mut HeaderMap) {
        // A public service can share its host, and therefore the cookies, with a private one.
        cookies::remove_all(headers);
        if matches!(self, Admission::Public) {
            return;
        }
        for name in [USER_HEADER, METHOD_HEADER, TOKEN_HEADER] {
            headers.remove(name);
        }
        if let Admission::Visitor(visitor) = self {
            if visitor.used_authorization {
                headers.remove(header::AUTHORIZATION);
            }
            if let Ok(name) = HeaderValue::from_bytes(visitor.name.as_bytes()) {
                headers.insert(USER_HEADER, name);
            }
            headers.insert(METHOD_HEADER, HeaderValue::from_static(visitor.method));
        }
    }
}

/// Keeps a CDN from serving a private service's response to other clients.
pub fn forbid_shared_caching(headers: &mut HeaderMap) {
    // These take precedence over `Cache-Control`.
    for name in [
        "cdn-cache-control",
        "cloudflare-cdn-cache-control",
        "surrogate-control",
    ] {
        headers.remove(name);
    }
    headers.append(header::CACHE_CONTROL, HeaderValue::from_static("private"));
}

impl Visit<'_> {
    fn decide(&self, prefix_length: usize) -> Result<Admission, Reply> {
        let path = self.uri.path();
        let (prefix, rest) = path.split_at_checked(prefix_length).unwrap_or(("", path));
        if self.gate.login && rest == CALLBACK_PATH {
            return Err(self.finish_login());
        }
        let is_guest_entry = self.gate.basic_auth.is_some() && rest == GUEST_PATH;
        let visitor = match self.token_holder() {
            None if self.is_exempt() => return Ok(Admission::ExemptPath),
            None => self.guest()?,
            visitor => visitor,
        };
        match visitor {
            Some(_) if is_guest_entry => Err(redirect(self.url(&format!("{prefix}/")))),
            Some(visitor) => Ok(Admission::Visitor(Box::new(visitor))),
            None if self.gate.login && !is_guest_entry && self.is_navigation() => {
                Err(self.start_login())
            }
            None => Err(self.challenge(is_guest_entry)),
        }
    }

    fn is_exempt(&self) -> bool {
        is_exempt_path(&self.gate.exempt, self.uri.path())
            && !self
                .headers
                .keys()
                .any(|name| PATH_OVERRIDES.contains(&name.as_str().replace('_', "-").as_str()))
    }

    /// Identifies a visitor by a token that is sent as a password, in the token header or in the session cookie.
    fn token_holder(&self) -> Option<Visitor> {
        let as_password = self
            .basic_credentials()
            .and_then(|credentials| self.token_user(credentials.split_once(':')?.1, None));
        let used_authorization = as_password.is_some();
        let (claims, method) =
            match as_password.or_else(|| self.token_user(self.header(TOKEN_HEADER)?, None)) {
                Some(claims) => (claims, "token"),
                None => (self.session_user()?, "login"),
            };
        Some(Visitor {
            name: claims.user.clone(),
            method,
            used_authorization,
            claims: Some(claims),
        })
    }

    /// Returns the claims of a token that is valid for this request. A browser's token needs its `nonce`.
    fn token_user(&self, token: &str, nonce: Option<&str>) -> Option<Arc<SiteClaims>> {
        let claims = self.verifier.claims(&self.settings?.public_key, token)?;
        let host = self
            .authority
            .host()
            .trim_end_matches('.')
            .to_ascii_lowercase();
        let is_valid = claims.admit(&host, self.service, now())
            && claims.state == nonce.map(login_state)
            && !revocation::is_revoked(self.shared, &claims);
        is_valid.then_some(claims)
    }

    /// Identifies a visitor by a password from the service's secret.
    fn guest(&self) -> Result<Option<Visitor>, Reply> {
        let Some(credentials) = self
            .basic_credentials()
            .filter(|_| !self.gate.passwords.is_empty())
        else {
            return Ok(None);
        };
        let digest = password_digest(self.service, &credentials);
        match self
            .verifier
            .check_password(self.gate, digest, self.origin.client, Instant::now())
        {
            Ok(false) => Ok(None),
            Ok(true) => Ok(credentials.split_once(':').map(|(user, _)| Visitor {
                name: format!("guest:{user}"),
                method: "basic",
                used_authorization: true,
                claims: None,
            })),
            Err(wait) => {
                let mut response = refuse(
                    StatusCode::TOO_MANY_REQUESTS,
                    "too many wrong passwords came from your address",
                );
                response
                    .headers_mut()
                    .insert(header::RETRY_AFTER, (wait.as_secs() + 1).into());
                Err(response)
            }
        }
    }

    fn challenge(&self, is_guest_entry: bool) -> Reply {
        let reason = match (&self.gate.basic_auth, self.gate.passwords.is_empty()) {
            (None, _) => {
                "this site requires login; open it in a browser, or use a token from `optimus domains token` as the password"
            }
            (Some(_), true) => {
                "the secret in this site's `ingress.basic_auth` is missing or has no plain USER:PASSWORD line"
            }
            (Some(_), false) => "this site requires a user name and password",
        };
        // A page whose session has expired must not make the browser prompt for a password.
        let is_from_page = ["sec-fetch-mode", "origin", "referer"]
            .iter()
            .any(|name| self.headers.contains_key(*name));
        let scheme = if self.gate.login && is_from_page && !is_guest_entry {
            "Optimus realm=\"Private site\""
        } else {
            "Basic realm=\"Private site\", charset=\"UTF-8\""
        };
        let mut response = refuse(StatusCode::UNAUTHORIZED, reason);
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(scheme));
        response
    }

    /// Returns `USER:PASSWORD` (RFC 7617).
    fn basic_credentials(&self) -> Option<String> {
        let (_, encoded) = self
            .header("authorization")?
            .split_once(' ')
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
        String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the absolute URL of a target that starts with a slash. Even `//other.example` then stays on this site.
    fn url(&self, target: &str) -> String {
        let scheme = if self.origin.is_https {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{}{target}", self.authority)
    }
}

/// Returns the response to a request whose visitor lost access before the replica answered.
pub fn revoked() -> Response<ResponseBody> {
    *refuse(
        StatusCode::FORBIDDEN,
        "your access to this site was revoked",
    )
}

/// Returns the current time. If the clock is before 1970, every token counts as expired.
fn now() -> Timestamp {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    Timestamp(elapsed.map_or(u64::MAX, |elapsed| elapsed.as_millis() as u64))
}

fn redirect(location: String) -> Reply {
    let Ok(location) = HeaderValue::try_from(location) else {
        return refuse(StatusCode::BAD_REQUEST, "the request target is invalid");
    };
    let mut response = uncached(text(StatusCode::SEE_OTHER, ""));
    response.headers_mut().insert(header::LOCATION, location);
    response
}

fn refuse(status: StatusCode, reason: &str) -> Reply {
    uncached(error(status, reason))
}

fn uncached(mut response: Response<ResponseBody>) -> Reply {
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Box::new(response)
}
