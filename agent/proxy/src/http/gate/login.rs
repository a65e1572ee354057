//! A browser's login and session.
//!
//! ```text
//! page ──► console, with the hash of a nonce cookie ──► callback, with a token for that hash ──► page
//! ```
//! The session cookie holds the nonce and the token. A token that leaks from a URL therefore opens nothing, and nobody
//! can log another browser in under their own name.

use std::sync::Arc;

use http::{Method, StatusCode, header};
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
        let Some(console) = self.settings.and_then(|login| login.console_url.as_ref()) else {
            return refuse(
                StatusCode::FORBIDDEN,
                "this site requires login, but the cluster has no API domain",
            );
        };
        // Tabs that log in at the same time share one nonce.
        let nonce = self
            .nonce()
            .map_or_else(|| format!("{:032x}", rand::random::<u128>()), str::to_owned);
        let target = self
            .uri
            .path_and_query()
            .map_or("/", |target| target.as_str());
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("url", &self.url(target))
            .append_pair("state", &login_state(&nonce))
            .finish();
        let mut response = redirect(format!("{console}/site-login?{query}"));
        self.nonce_cookie().set(response.headers_mut(), &nonce);
        response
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
