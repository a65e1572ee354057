//! A browser's login and session.
//!
//! ```text
//! page ──► console, with the hash of a nonce cookie ──► callback, with a token for that hash ──► page
//! ```
//! The session cookie holds the nonce and the token. A token that leaks from a URL therefore opens nothing, and nobody
//! can log another browser in under their own name.

use std::net::IpAddr;
use std::sync::Arc;

use http::{Method, StatusCode, Uri, header};
use optimus_common::gate::{SiteClaims, login_state};

use super::cookies::Cookie;
use super::{Reply, Visit, redirect, refuse};

const NONCE_LENGTH: usize = 32;

impl Visit<'_> {
    /// Returns the claims of a valid session cookie.
    pub(super) fn session_user(&self) -> Option<Arc<SiteClaims>> {
        if !self.gate.login || self.is_cross_origin() {
            return None;
        }
        let (nonce, token) = self.session_cookie().get(self.headers)?.split_once('.')?;
        self.token_user(token, Some(nonce))
    }

    /// Returns whether a browser is opening a page, and can follow a redirect to the console.
    pub(super) fn is_navigation(&self) -> bool {
        *self.method == Method::GET
            && self
                .header("sec-fetch-mode")
                .is_none_or(|mode| mode == "navigate")
            && self
                .header("accept")
                .is_some_and(|types| types.contains("text/html"))
    }

    pub(super) fn start_login(&self) -> Reply {
        let target = self.uri.path_and_query();
        self.start_login_for(target.map_or("/", |target| target.as_str()))
    }

    fn start_login_for(&self, target: &str) -> Reply {
        let Some(console) = self.console_url().filter(|url| self.can_reach(url)) else {
            return refuse(
                StatusCode::FORBIDDEN,
                "this site requires login, but its login page has no address that you can reach; an administrator can set one with `optimus domains set --api-domain HOST`",
            );
        };
        // Tabs that log in at the same time share one nonce.
        let nonce = self
            .nonce()
            .map_or_else(|| format!("{:032x}", rand::random::<u128>()), str::to_owned);
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("url", &self.url(target))
            .append_pair("state", &login_state(&nonce))
            .finish();
        let mut response = redirect(format!("{console}/site-login?{query}"));
        self.nonce_cookie().set(response.headers_mut(), &nonce);
        response
    }

    fn console_url(&self) -> Option<String> {
        let settings = self.settings?;
        match &settings.console_url {
            Some(configured) => Some(self.api_domain_url(configured)),
            None => settings.server_url.clone(),
        }
    }

    /// A console on loopback is only for visitors on its host, or those who reach this site through `localhost` too.
    fn can_reach(&self, console: &str) -> bool {
        let uri = console.parse::<Uri>().unwrap_or_default();
        !uri.host().is_some_and(is_loopback)
            || self.origin.client.to_canonical().is_loopback()
            || is_loopback(self.authority.host())
    }

    /// The API domain shares this site's ingress, so an HTTPS visitor reaches it on the same port. Behind a load balancer,
    /// neither that port nor the scheme is the ingress's own. A console at `localhost` is never behind one.
    fn api_domain_url(&self, configured: &str) -> String {
        let uri = configured.parse::<Uri>().unwrap_or_default();
        let is_remote = |host: &&str| host.rsplit('.').next() != Some("localhost");
        match uri.host().filter(is_remote) {
            Some(host) if self.origin.is_https => match self.authority.port_u16() {
                Some(port) => format!("https://{host}:{port}"),
                None => format!("https://{host}"),
            },
            _ => configured.to_owned(),
        }
    }

    pub(super) fn finish_login(&self) -> Reply {
        let parameter = |name: &str| {
            form_urlencoded::parse(self.uri.query()?.as_bytes())
                .find(|(key, _)| key == name)
                .map(|(_, value)| value.into_owned())
        };
        let Some(next) = parameter("next").filter(|next| next.starts_with('/')) else {
            return refuse(
                StatusCode::BAD_REQUEST,
                "a login can only lead to a page of this site",
            );
        };
        let session = self.nonce().zip(parameter("token"));
        // Tabs that start without a cookie each get a nonce, and only the last one survives. The new login uses that
        // nonce, so this cannot loop.
        let is_superseded = session
            .as_ref()
            .is_some_and(|(nonce, token)| is_for_another_nonce(token, nonce));
        if is_superseded && self.is_navigation() {
            return self.start_login_for(&next);
        }
        let Some((nonce, token)) =
            session.filter(|(nonce, token)| self.token_user(token, Some(*nonce)).is_some())
        else {
            return refuse(
                StatusCode::FORBIDDEN,
                "the login has expired, or belongs to another site or browser; allow cookies and open the site again",
            );
        };
        let mut response = redirect(self.url(&next));
        self.session_cookie()
            .set(response.headers_mut(), &format!("{nonce}.{token}"));
        response
    }

    /// `SameSite` does not separate hosts under one domain, so a preview could otherwise use its visitor's sessions.
    fn is_cross_origin(&self) -> bool {
        self.header("sec-fetch-site") != Some("same-origin")
            && self.headers.get(header::ORIGIN).is_some_and(|origin| {
                let parts = origin.to_str().ok().and_then(|text| text.split_once("://"));
                parts.is_none_or(|(_, authority)| authority != self.authority.as_str())
            })
    }

    fn nonce(&self) -> Option<&str> {
        self.nonce_cookie().get(self.headers).filter(|nonce| {
            nonce.len() == NONCE_LENGTH && nonce.bytes().all(|byte| byte.is_ascii_hexdigit())
        })
    }

    fn nonce_cookie(&self) -> Cookie {
        Cookie::new("nonce", self.origin.is_https)
    }

    /// The paths of one host can belong to several environments, each with its own session.
    fn session_cookie(&self) -> Cookie {
        Cookie::new(
            format_args!("session_{}", self.service.environment),
            self.origin.is_https,
        )
    }
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.rsplit('.').next() == Some("localhost") || address.is_ok_and(|ip| ip.is_loopback())
}

/// The signature is not checked, because the result only decides whether to start a login.
fn is_for_another_nonce(token: &str, nonce: &str) -> bool {
    let state = SiteClaims::decode(token, |_, _| true).and_then(|claims| claims.state);
    state.is_some_and(|state| state != login_state(nonce))
}
