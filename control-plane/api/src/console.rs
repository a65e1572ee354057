//! Serves the web console's files, which the binary supplies.
//!
//! The files are the same for all users and contain no cluster data. The console fetches its data from the API with the
//! user's session. The source is in `web/`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY,
    CONTENT_TYPE, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};

/// The files of the built console, by their paths without a leading slash. `PATH.br` is `PATH` compressed with Brotli.
#[derive(Clone, Default)]
pub struct Console(Arc<BTreeMap<String, Bytes>>);

impl Console {
    /// Returns whether there is a console to serve.
    pub fn is_built(&self) -> bool {
        self.0.contains_key(INDEX)
    }

    fn file<'a>(&'a self, path: &'a str) -> Option<File<'a>> {
        if path.ends_with(BROTLI_SUFFIX) {
            return None;
        }
        Some(File {
            path,
            bytes: self.0.get(path)?,
            brotli: self.0.get(&format!("{path}{BROTLI_SUFFIX}")),
        })
    }
}

impl FromIterator<(String, Bytes)> for Console {
    fn from_iter<I: IntoIterator<Item = (String, Bytes)>>(files: I) -> Self {
        Console(Arc::new(files.into_iter().collect()))
    }
}

impl fmt::Debug for Console {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Console({} files)", self.0.len())
    }
}

struct File<'a> {
    path: &'a str,
    bytes: &'a Bytes,
    brotli: Option<&'a Bytes>,
}

const BROTLI_SUFFIX: &str = ".br";
const INDEX: &str = "index.html";
/// Files under this prefix have a content hash in their names.
const HASHED_PREFIX: &str = "assets/";
/// Top-level paths that never serve a page, so that a client with a misspelled URL gets an API error instead of HTML.
const API_PREFIXES: [&str; 5] = ["v1", "metrics", "federate", "healthz", "readyz"];

/// Content Security Policy: same-origin resources only, no inline code, no framing.
const POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; object-src 'none'";

const NOT_BUILT_PAGE: &str = "<!doctype html><html lang=en><meta charset=utf-8><title>Optimus</title><h1>Console not included</h1><p>This \
 binary was built without the console. Run <code>scripts/web build</code>, then rebuild the binary. The API and the CLI work without \
 the console.";

/// Returns the response for a console file or page, or `None` for any other request.
pub(super) fn try_serve<B>(console: &Console, request: &Request<B>) -> Option<Response> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }
    let path = request.uri().path().trim_start_matches('/');
    if let Some(file) = console.file(path) {
        return Some(file_response(file, request.headers()));
    }
    let first = path.split('/').next().unwrap_or_default();
    let accepts = request
        .headers()
        .get(ACCEPT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    if API_PREFIXES.contains(&first)
        || path.starts_with(HASHED_PREFIX)
        || !accepts.contains("text/html")
    {
        return None;
    }
    // The console routes on the client, so every page path serves the index.
    Some(match console.file(INDEX) {
        Some(index) => file_response(index, request.headers()),
        None => {
            let mut response = Response::new(Body::from(NOT_BUILT_PAGE));
            *response.status_mut() = StatusCode::NOT_FOUND;
            set_headers(
                &mut response,
                [
                    (CONTENT_TYPE, "text/html; charset=utf-8"),
                    (CACHE_CONTROL, "no-store"),
                ],
            );
            response
        }
    })
}

fn file_response(file: File<'_>, headers: &HeaderMap) -> Response {
    let mut encodings = headers
        .get_all(ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    let brotli = file.brotli.filter(|_| {
        encodings.any(|encoding| encoding.split(';').next().unwrap_or_default().trim() == "br")
    });
    let mut response = Response::new(Body::from(brotli.unwrap_or(file.bytes).clone()));
    let cache = if file.path.starts_with(HASHED_PREFIX) {
        "public, max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    set_headers(
        &mut response,
        [
            (CONTENT_TYPE, content_type(file.path)),
            (CACHE_CONTROL, cache),
        ],
    );
    if brotli.is_some() {
        response
            .headers_mut()
            .insert(CONTENT_ENCODING, HeaderValue::from_static("br"));
    }
    response
}

fn set_headers(response: &mut Response, values: [(HeaderName, &'static str); 2]) {
    let fixed = [(CONTENT_SECURITY_POLICY, POLICY), (VARY, "accept-encoding")];
    for (name, value) in values.into_iter().chain(fixed) {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit_once('.').map(|(_, extension)| extension) {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        Some("webmanifest") => "application/manifest+json",
        Some("txt") => "text/plain; charset=utf-8",
        Some("woff2") => "font/woff2",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn console() -> Console {
        let files = [(INDEX, "page"), ("index.html.br", "compressed")];
        files
            .into_iter()
            .map(|(path, text)| (path.to_owned(), Bytes::from(text)))
            .collect()
    }

    fn serve_request(method: Method, path: &str, accept: &str) -> Option<Response> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(ACCEPT, accept)
            .body(());
        try_serve(
            &console(),
            &request.unwrap_or_else(|error| panic!("{error}")),
        )
    }

    #[test]
    fn brotli_is_an_encoding_and_not_a_file() {
        let request = Request::get("/index.html").header(ACCEPT_ENCODING, "gzip, br;q=1");
        let response = try_serve(&console(), &request.body(()).unwrap()).unwrap();
        assert_eq!(response.headers()[CONTENT_ENCODING], "br");
        assert!(serve_request(Method::GET, "/index.html.br", "*/*").is_none());
    }

    #[test]
    fn missing_console_is_explained() {
        let request = Request::get("/").header(ACCEPT, "text/html");
        let response = try_serve(&Console::default(), &request.body(()).unwrap()).unwrap();
        assert_eq!(response.status(), StatusCode::NOT_FOUND);
    }

    #[test]
    fn every_built_file_has_a_content_type() {
        assert_eq!(
            content_type("manifest.webmanifest"),
            "application/manifest+json"
        );
        let mut paths = vec!["icon-192.png".to_owned()];
        for dir in ["public", "dist/site", "dist/site/assets"] {
            let dir = format!("{}/../../web/{dir}", env!("CARGO_MANIFEST_DIR"));
            // The console is not built for every test run.
            let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
            let files = entries.filter(|entry| entry.path().is_file());
            paths.extend(files.map(|entry| entry.path().display().to_string()));
        }
        for path in paths.iter().filter(|path| !path.ends_with(BROTLI_SUFFIX)) {
            assert_ne!(content_type(path), "application/octet-stream", "{path}");
        }
    }

    #[test]
    fn only_page_requests_get_the_index() {
        let html = "text/html,application/xhtml+xml";
        for path in ["/", "/services/shop/dev/web", "/nodes"] {
            let response = serve_request(Method::GET, path, html)
                .unwrap_or_else(|| panic!("{path} should be served as a page"));
            assert_eq!(response.headers()[CONTENT_SECURITY_POLICY], POLICY);
            assert_eq!(response.status(), StatusCode::OK);
        }
        for (method, path, accept) in [
            (Method::POST, "/", html),
            (Method::GET, "/v1/nothing", html),
            (Method::GET, "/v1", html),
            (Method::GET, "/assets/none.js", html),
            (Method::GET, "/nodes", "application/json"),
        ] {
            assert!(serve_request(method, path, accept).is_none(), "{path}");
        }
    }
}
