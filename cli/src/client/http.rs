//! HTTP client for the API: TLS, timeouts, retries and the mapping of status codes to errors.
//!
//! Every request is bounded in time and size. Writes carry an `Idempotency-Key`, so a retry after a lost response or a
//! 503 takes effect only once. A request that fails at one server goes to the cluster's other servers.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use optimus_api_types::access::{AccessTokenResponse, TokenRequest};
use optimus_api_types::v1::{PAGE_MAX, Page, Problem};
use optimus_common::reason::code;
use optimus_host::tls;
use reqwest::{Method, Response, StatusCode, Url, header};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::context::Context;
use super::failover::{FailedAttempt, Failover, address, is_repeatable};
use super::server_list::ServerList;
use super::socket::{self, ReplicaReceiver, ReplicaSender};
use super::token_refresh::TokenRefresher;
use crate::ui::error::{Exit, Failure, escape_control, unreachable};
use crate::ui::wait::WaitNotice;

/// Set for the commands that `optimus mcp` runs. Their user agent tells the audit log that they came through MCP.
pub const MCP_VAR: &str = "OPTIMUS_VIA_MCP";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of an ordinary request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Wait time requested for a long poll, and the extra time the client allows for the response.
pub const LONG_POLL: Duration = Duration::from_secs(5);
const LONG_POLL_SLACK: Duration = Duration::from_secs(15);
/// A stream that sends nothing, not even a heartbeat, for this long is considered dead.
pub const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A silent connection is pinged after the interval, and closed after the timeout. This detects a host that has died
/// during a request or a stream.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a read needs to leave a server that is dead or has no quorum.
const FAILOVER_TIME: Duration = Duration::from_secs(6);
/// Time a read-only command waits for a consistent read before it falls back to a stale one.
const CONSISTENT_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Upper bound on the `Retry-After` delay.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5);
/// Maximum sizes of a response body and of one line of a stream.
const BODY_MAX: usize = 64 << 20;
const LINE_MAX: usize = 1 << 20;
/// Maximum number of objects that [`Client::list`] collects.
const LIST_MAX: usize = 100_000;

/// API client for one cluster.
#[derive(Clone)]
pub struct Client {
    http: reqwest::Client,
    servers: Arc<ServerList>,
    ca_pem: String,
    token: String,
    /// Refreshes the access token. Set only for a logged-in user.
    refresher: Option<Arc<TokenRefresher>>,
    /// SHA-256 fingerprint of the first trusted CA certificate.
    ca_sha256: Option<String>,
    /// Allows stale reads, which a server answers from its own state even without a leader.
    stale: bool,
    /// Unix socket for root on the server's host. It needs neither TLS nor a credential.
    local_socket: Option<PathBuf>,
}

/// A decoded response body with metadata from the headers.
#[derive(Debug)]
pub struct ApiResponse<T> {
    pub value: T,
    /// State index at which the response was produced (`Optimus-Index`).
    pub index: Option<u64>,
    /// Age of the data in a stale read (`Optimus-Staleness`).
    pub staleness: Option<String>,
    pub request_id: Option<String>,
}

impl ApiResponse<Vec<u8>> {
    fn decode<T: DeserializeOwned>(self, error_headline: &str) -> Result<ApiResponse<T>, Failure> {
        match serde_json::from_slice(&self.value) {
            Ok(value) => Ok(ApiResponse {
                value,
                index: self.index,
                staleness: self.staleness,
                request_id: self.request_id,
            }),
            Err(error) => Err(unexpected_response(&error, error_headline)),
        }
    }
}

fn unexpected_response(error: &serde_json::Error, error_headline: &str) -> Failure {
    Failure::new(Exit::Failed, error_headline)
        .because(format!("unexpected response from the server: {error}"))
        .hint("run `optimus version` to compare the client and server versions")
}

/// Parameters of a request, kept so that it can be retried.
struct ApiRequest<'a> {
    method: Method,
    path: &'a str,
    query: &'a [(&'a str, String)],
    body: Option<Vec<u8>>,
    timeout: Duration,
    ndjson: bool,
    /// The body is raw bytes, not JSON.
    raw_body: bool,
    /// Headline of any error from this request, such as `cannot list workloads`.
    headline: &'a str,
}

impl Client {
    /// Creates a client for the cluster of `context`.
    ///
    /// # Errors
    /// Exit code 2 if the URL or the CA certificate is invalid.
    pub fn new(context: &Context) -> Result<Self, Failure> {
        let bad = invalid_context;
        let base = Url::parse(&context.url)
            .map_err(|error| bad(format!("`{}` is not a URL: {error}", context.url)))?;
        if base.scheme() != "https" || base.cannot_be_a_base() {
            return Err(bad(format!("`{}` is not an https:// URL", context.url)));
        }
        if !context.token.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(bad("the token contains invalid characters".into()));
        }
        let renewal = TokenRefresher::from_context(context).map(Arc::new);
        let ca_sha256 = ca_sha256(&context.ca_pem);
        // Without a usable socket (the user is not root, or the server has stopped), use the server's address.
        let local = context.local_socket().map(Path::to_path_buf);
        let servers = ServerList::load(context, base);
        let http = match &local {
            Some(socket) => build_http_client(|builder| {
                builder
                    .https_only(false)
                    .tls_certs_only([])
                    .unix_socket(socket.as_path())
            })?,
            None if servers.may_fail_over() => {
                let certificates = ca_certificates(context)?;
                build_http_client(|builder| {
                    builder
                        .tls_certs_only(certificates)
                        .http2_keep_alive_interval(PING_INTERVAL)
                        .http2_keep_alive_timeout(PING_TIMEOUT)
                })?
            }
            None => http_client(context)?,
        };
        Ok(Client {
            http,
            servers: Arc::new(servers),
            ca_pem: context.ca_pem.clone(),
            token: context.token.clone(),
            refresher: renewal,
            ca_sha256,
            stale: false,
            local_socket: local,
        })
    }

    /// Returns whether requests go over the local socket, as root of the server's host.
    pub fn is_root(&self) -> bool {
        self.local_socket.is_some()
    }

    /// Returns the CA fingerprint, which a new user needs to verify the cluster on first connection.
    pub fn ca_sha256(&self) -> Option<&str> {
        self.ca_sha256.as_deref()
    }

    /// Returns whether this client was created from `context`.
    pub fn matches_context(&self, context: &Context) -> bool {
        let same_credential =
            self.token == context.token || (self.refresher.is_some() && context.login.is_some());
        same_credential
            && Url::parse(&context.url).is_ok_and(|url| url == *self.servers.configured())
    }

    /// Returns the address of the server that responded last.
    pub fn url(&self) -> String {
        address(&self.servers.current()).to_owned()
    }

    /// Returns the address of a server that has a leader, or else of the one that responded last. Sends no request if
    /// only one server is known.
    pub async fn find_server(&self) -> String {
        if self.servers.candidates().len() > 1 {
            let headline = "cannot find a server";
            let probe = self.raw(Method::GET, "/readyz", &[], None, headline, |_| Ok(()));
            if let Err(failure) = Box::pin(probe).await {
                tracing::debug!(causes = ?failure.causes, "no server is ready");
            }
        }
        self.url()
    }

    /// Sends a `GET`. `error_headline` is the first line of any error, such as `cannot list workloads`.
    pub async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        self.send_json(ApiRequest {
            method: Method::GET,
            path,
            query,
            body: None,
            timeout: REQUEST_TIMEOUT,
            ndjson: false,
            raw_body: false,
            headline: error_headline,
        })
        .await
    }

    /// Like [`Client::get`], for a response that the server may need 90 seconds to compute.
    pub async fn get_slow<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
        headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        let timeout = REQUEST_TIMEOUT + Duration::from_secs(60);
        self.send_json(ApiRequest {
            method: Method::GET,
            path,
            query,
            body: None,
            timeout,
            ndjson: false,
            raw_body: false,
            headline,
        })
        .await
    }

    /// Like [`Client::get`], but falls back to a stale read if no leader is found within [`CONSISTENT_READ_TIMEOUT`].
    /// The returned client then keeps using stale reads. Only for paths that accept `consistency`.
    pub async fn get_or_stale<T: DeserializeOwned>(
        &self,
        path: &str,
        error_headline: &str,
    ) -> Result<(Client, ApiResponse<T>), Failure> {
        let other_servers = self.servers.candidates().len().saturating_sub(1) as u32;
        let no_leader_error = match tokio::time::timeout(
            CONSISTENT_READ_TIMEOUT + FAILOVER_TIME * other_servers,
            self.get(path, &[], error_headline),
        )
        .await
        {
            Ok(Ok(response)) => return Ok((self.clone(), response)),
            Ok(Err(failure)) if failure.code.as_deref() != Some(code::NO_LEADER.code) => {
                return Err(failure);
            }
            Ok(Err(failure)) => Some(failure),
            Err(_) => None,
        };
        let stale = Client {
            stale: true,
            ..self.clone()
        };
        let response = stale
            .get(path, &[], error_headline)
            .await
            .map_err(|failure| no_leader_error.unwrap_or(failure))?;
        Ok((stale, response))
    }

    /// Sends a long poll. The server responds on the first change after `index`, or after [`LONG_POLL`].
    pub async fn long_poll<T: DeserializeOwned>(
        &self,
        path: &str,
        index: u64,
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        let query = [
            ("index", index.to_string()),
            ("wait", format!("{}s", LONG_POLL.as_secs())),
        ];
        let timeout = LONG_POLL + LONG_POLL_SLACK;
        self.send_json(ApiRequest {
            method: Method::GET,
            path,
            query: &query,
            body: None,
            timeout,
            ndjson: false,
            raw_body: false,
            headline: error_headline,
        })
        .await
    }

    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        self.post_query(path, &[], body, error_headline).await
    }

    pub async fn post_query<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
        body: &impl Serialize,
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        let body = serde_json::to_vec(body).map_err(|error| {
            Failure::new(Exit::Failed, error_headline).because(error.to_string())
        })?;
        self.send_json(ApiRequest {
            method: Method::POST,
            path,
            query,
            body: Some(body),
            timeout: REQUEST_TIMEOUT,
            ndjson: false,
            raw_body: false,
            headline: error_headline,
        })
        .await
    }

    pub async fn put<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        self.put_query(path, &[], body, error_headline).await
    }

    pub async fn put_query<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
        body: &impl Serialize,
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        self.update(Method::PUT, path, query, body, error_headline)
            .await
    }

    pub async fn patch<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        self.update(Method::PATCH, path, &[], body, error_headline)
            .await
    }

    pub(super) async fn update<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        query: &[(&str, String)],
        body: &impl Serialize,
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        let body = serde_json::to_vec(body).map_err(|error| {
            Failure::new(Exit::Failed, error_headline).because(error.to_string())
        })?;
        self.send_json(ApiRequest {
            method,
            path,
            query,
            body: Some(body),
            timeout: REQUEST_TIMEOUT,
            ndjson: false,
            raw_body: false,
            headline: error_headline,
        })
        .await
    }

    /// Sends a `PUT` with a raw body.
    pub async fn put_bytes<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
        body: Vec<u8>,
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        self.send_json(ApiRequest {
            method: Method::PUT,
            path,
            query,
            body: Some(body),
            timeout: REQUEST_TIMEOUT,
            ndjson: false,
            raw_body: true,
            headline: error_headline,
        })
        .await
    }

    pub async fn delete<T: DeserializeOwned>(
        &self,
        path: &str,
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        self.delete_query(path, &[], error_headline).await
    }

    /// Sends a `DELETE` with query parameters.
    pub async fn delete_query<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
        error_headline: &str,
    ) -> Result<ApiResponse<T>, Failure> {
        self.send_json(ApiRequest {
            method: Method::DELETE,
            path,
            query,
            body: None,
            timeout: REQUEST_TIMEOUT,
            ndjson: false,
            raw_body: false,
            headline: error_headline,
        })
        .await
    }

    /// Sends a `DELETE` whose response has no body.
    pub async fn delete_empty(&self, path: &str, error_headline: &str) -> Result<(), Failure> {
        let spec = ApiRequest {
            method: Method::DELETE,
            path,
            query: &[],
            body: None,
            timeout: REQUEST_TIMEOUT,
            ndjson: false,
            raw_body: false,
            headline: error_headline,
        };
        self.send(&spec, &mut WaitNotice::start()).await.map(drop)
    }

    /// Fetches all pages of a collection and merges them into one.
    pub async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
        error_headline: &str,
    ) -> Result<Page<T>, Failure> {
        let mut query: Vec<(&str, String)> = query.to_vec();
        query.push(("page_size", PAGE_MAX.to_string()));
        let mut notice = WaitNotice::start();
        let mut merged: Page<T> = self.get(path, &query, error_headline).await?.value;
        while let Some(token) = merged.next_page_token.take() {
            if merged.items.len() >= LIST_MAX {
                return Err(Failure::new(Exit::Failed, error_headline)
                    .because(format!("the list has more than {LIST_MAX} items"))
                    .hint("filter with --project and --env"));
            }
            notice.report(&format!(
                "fetching {path}: {} items so far",
                merged.items.len()
            ));
            query.retain(|(name, _)| *name != "page_token");
            query.push(("page_token", token));
            let next: Page<T> = self.get(path, &query, error_headline).await?.value;
            if next.items.is_empty() {
                break;
            }
            merged.items.extend(next.items);
            merged.next_page_token = next.next_page_token;
        }
        Ok(merged)
    }

    /// Opens a stream of JSON lines.
    pub async fn stream(
        &self,
        path: &str,
        query: &[(&str, String)],
        error_headline: &str,
    ) -> Result<JsonLines, Failure> {
        let spec = ApiRequest {
            method: Method::GET,
            path,
            query,
            body: None,
            timeout: REQUEST_TIMEOUT,
            ndjson: true,
            raw_body: false,
            headline: error_headline,
        };
        let response = self.send(&spec, &mut WaitNotice::start()).await?;
        Ok(JsonLines {
            response,
            buffer: Vec::new(),
            scanned: 0,
            ended: false,
            headline: error_headline.to_owned(),
        })
    }

    /// Sends a `POST` and passes the chunks of the response to `sink`. Returns the state index of the response. After
    /// any error, including an interrupted response, the file is incomplete.
    pub async fn download(
        &self,
        path: &str,
        body: &impl Serialize,
        error_headline: &str,
        mut sink: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<Option<u64>, Failure> {
        let body = serde_json::to_vec(body).map_err(|error| {
            Failure::new(Exit::Failed, error_headline).because(error.to_string())
        })?;
        let spec = ApiRequest {
            method: Method::POST,
            path,
            query: &[],
            body: Some(body),
            timeout: REQUEST_TIMEOUT,
            ndjson: false,
            raw_body: false,
            headline: error_headline,
        };
        let mut notice = WaitNotice::start();
        let mut response = self.send(&spec, &mut notice).await?;
        let downloading = format!("downloading from {}", self.url());
        let index = response
            .headers()
            .get("optimus-index")
            .and_then(|v| v.to_str().ok())
            .and_then(|v| v.parse().ok());
        loop {
            let stream_error = |reason: String| {
                Failure::new(Exit::Unreachable, error_headline)
                    .because(reason)
                    .with_code(&code::UNREACHABLE)
            };
            match notice
                .during(
                    &downloading,
                    tokio::time::timeout(STREAM_IDLE_TIMEOUT, response.chunk()),
                )
                .await
            {
                Err(_) => {
                    return Err(stream_error(format!(
                        "no data from the server for {}s",
                        STREAM_IDLE_TIMEOUT.as_secs()
                    )));
                }
                Ok(Err(error)) => {
                    return Err(stream_error(format!(
                        "the response was interrupted: {}",
                        root_cause(&error)
                    )));
                }
                Ok(Ok(Some(chunk))) => {
                    sink(&chunk).map_err(|error| {
                        Failure::new(Exit::Failed, error_headline).because(error.to_string())
                    })?;
                }
                Ok(Ok(None)) => return Ok(index),
            }
        }
    }

    /// Sends an arbitrary request and passes the chunks of the response to `sink`. No server gets it twice, and a change
    /// goes to another server only if it was not sent.
    pub async fn raw(
        &self,
        method: Method,
        target: &str,
        headers: &[(String, String)],
        body: Option<Vec<u8>>,
        error_headline: &str,
        mut sink: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), Failure> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let mut notice = WaitNotice::start();
        let mut failover = Failover::new(&self.servers);
        let mut response = loop {
            let token = self.token().await?;
            let server = failover.server();
            let mut url = self.url_for(&server, path, &[]);
            url.set_query((!query.is_empty()).then_some(query));
            let mut request = self.http.request(method.clone(), url).bearer_auth(token);
            if let Some(body) = &body {
                request = request
                    .header(header::CONTENT_TYPE, "application/json")
                    .body(body.clone());
            }
            for (name, value) in headers {
                request = request.header(name, value);
            }
            let attempt = Attempt {
                server: &server,
                timeout: LONG_POLL + LONG_POLL_SLACK,
                is_repeatable: method.is_safe(),
                backoff: failover.backoff(),
                headline: error_headline,
            };
            let waiting = waiting_for(address(&server), &method, path);
            let sent = Box::pin(attempt.send(&self.servers, request));
            match notice.during(&waiting, sent).await {
                Ok(response) if response.status().is_success() => break response,
                Ok(response) => return Err(error_from_response(response, error_headline).await),
                Err(mut failed) => {
                    failed.retry_after = None;
                    failover.record(server, failed)?;
                }
            }
        };
        let stream_error = |error: reqwest::Error| {
            unreachable(&self.url(), root_cause(&error)).context(error_headline)
        };
        while let Some(chunk) = response.chunk().await.map_err(stream_error)? {
            sink(&chunk)?;
        }
        Ok(())
    }

    async fn send_json<T: DeserializeOwned>(
        &self,
        spec: ApiRequest<'_>,
    ) -> Result<ApiResponse<T>, Failure> {
        self.fetch(&spec).await?.decode(spec.headline)
    }

    /// Sends a request and reads the response. The future is boxed, so that its code is not repeated in every caller.
    fn fetch<'a>(
        &'a self,
        spec: &'a ApiRequest<'a>,
    ) -> BoxFuture<'a, Result<ApiResponse<Vec<u8>>, Failure>> {
        Box::pin(self.send_and_read(spec))
    }

    async fn send_and_read(&self, spec: &ApiRequest<'_>) -> Result<ApiResponse<Vec<u8>>, Failure> {
        let mut notice = WaitNotice::start();
        let response = self.send(spec, &mut notice).await?;
        let text = |name: &str| {
            response
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
                .map(str::to_owned)
        };
        let index = text("optimus-index").and_then(|value| value.parse().ok());
        let staleness = text("optimus-staleness");
        let request_id = text("x-request-id");
        let waiting = waiting_for(&self.url(), &spec.method, spec.path);
        let body = notice
            .during(
                &waiting,
                Box::pin(tokio::time::timeout(spec.timeout, read_body(response))),
            )
            .await
            .map_err(|_| timeout_error(&self.url(), spec.timeout, spec.headline))?
            .map_err(|reason| Failure::new(Exit::Failed, spec.headline).because(reason))?;
        Ok(ApiResponse {
            value: body,
            index,
            staleness,
            request_id,
        })
    }

    /// Sends a request, retrying transient failures. An error response is converted to a [`Failure`].
    async fn send(
        &self,
        spec: &ApiRequest<'_>,
        notice: &mut WaitNotice,
    ) -> Result<Response, Failure> {
        let key = uuid::Uuid::now_v7().to_string();
        let mut failover = Failover::new(&self.servers);
        let mut renewed = false;
        loop {
            let token = self.token().await?;
            let server = failover.server();
            let request = self.build_request(&server, spec, &key, &token);
            let attempt = Attempt {
                server: &server,
                timeout: spec.timeout,
                is_repeatable: is_repeatable(&spec.method, spec.path),
                backoff: failover.backoff(),
                headline: spec.headline,
            };
            let waiting = waiting_for(address(&server), &spec.method, spec.path);
            let sent = Box::pin(attempt.send(&self.servers, request));
            let failed = match notice.during(&waiting, sent).await {
                Ok(response) if response.status().is_success() => return Ok(response),
                // The key that signed the token may have been replaced early, so refresh the token once.
                Ok(response)
                    if response.status() == StatusCode::UNAUTHORIZED
                        && self.refresher.is_some()
                        && !renewed =>
                {
                    renewed = true;
                    if let Some(renewal) = &self.refresher {
                        renewal
                            .refresh_rejected(&self.http, &self.servers, &token)
                            .await?;
                    }
                    continue;
                }
                // A rate limit is waited out at the server that imposed it.
                Ok(response) if response.status() == StatusCode::TOO_MANY_REQUESTS => {
                    FailedAttempt {
                        retry_after: retry_after(&response),
                        may_move: false,
                        failure: error_from_response(response, spec.headline).await,
                    }
                }
                Ok(response) => return Err(error_from_response(response, spec.headline).await),
                Err(failed) => failed,
            };
            let cause = failed.failure.causes.last().cloned().unwrap_or_default();
            let delay = failover.record(server, failed)?;
            notice
                .during(
                    &format!("retrying {} {}: {cause}", spec.method, spec.path),
                    tokio::time::sleep(delay),
                )
                .await;
        }
    }

    /// Returns the bearer token, refreshing it if it is about to expire.
    async fn token(&self) -> Result<String, Failure> {
        match &self.refresher {
            Some(renewal) => renewal.token(&self.http, &self.servers).await,
            None => Ok(self.token.clone()),
        }
    }

    fn url_for(&self, server: &Url, path: &str, query: &[(&str, String)]) -> Url {
        let mut url = server.clone();
        if self.local_socket.is_some() {
            let changed = url.set_scheme("http");
            debug_assert!(changed.is_ok(), "an https:// URL may become an http:// one");
        }
        url.set_path(&format!("{}{path}", server.path().trim_end_matches('/')));
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        url
    }

    /// Opens a WebSocket to a replica.
    pub async fn open_websocket(
        &self,
        path: &str,
        query: &[(&str, String)],
        error_headline: &str,
    ) -> Result<(ReplicaSender, ReplicaReceiver), Failure> {
        let mut notice = WaitNotice::start();
        let mut failover = Failover::new(&self.servers);
        loop {
            let token = self.token().await?;
            let server = failover.server();
            let url = self.url_for(&server, path, query);
            let opened = Box::pin(socket::open(
                &url,
                &self.ca_pem,
                &token,
                self.local_socket.as_deref(),
                CONNECT_TIMEOUT,
            ));
            let at = address(&server);
            let waiting = format!("waiting for {at} to connect to the replica");
            let outcome = notice
                .during(&waiting, tokio::time::timeout(REQUEST_TIMEOUT, opened))
                .await;
            // The request may start a command, so it moves on only if this server cannot have started it.
            let (failure, may_move) = match outcome {
                Ok(Ok(socket)) => {
                    self.servers.prefer(&server, None);
                    return Ok(socket);
                }
                Ok(Err(socket::OpenError::Refused {
                    status,
                    request_id,
                    body,
                })) => {
                    let failure = error_from_status(status, request_id, &body, error_headline);
                    if failure.code.as_deref() != Some(code::NO_LEADER.code) {
                        return Err(failure);
                    }
                    (failure, true)
                }
                Ok(Err(socket::OpenError::NotConnected(reason))) => {
                    (connect_error(at, reason).context(error_headline), true)
                }
                Ok(Err(socket::OpenError::Broken(reason))) => {
                    (unreachable(at, reason).context(error_headline), false)
                }
                Err(_) => (timeout_error(at, REQUEST_TIMEOUT, error_headline), false),
            };
            let failed = FailedAttempt {
                failure,
                may_move,
                retry_after: None,
            };
            failover.record(server, failed)?;
        }
    }

    fn build_request(
        &self,
        server: &Url,
        spec: &ApiRequest<'_>,
        key: &str,
        token: &str,
    ) -> reqwest::RequestBuilder {
        let mut url = self.url_for(server, spec.path, spec.query);
        if self.stale && spec.method == Method::GET {
            url.query_pairs_mut().append_pair("consistency", "stale");
        }
        let accept = if spec.ndjson {
            "application/x-ndjson"
        } else {
            "application/json"
        };
        let mut request = self
            .http
            .request(spec.method.clone(), url)
            .bearer_auth(token)
            .header(header::ACCEPT, accept);
        if spec.method != Method::GET {
            request = request.header("idempotency-key", key);
        }
        if let Some(body) = &spec.body {
            let kind = if spec.raw_body {
                "application/octet-stream"
            } else {
                "application/json"
            };
            request = request
                .header(header::CONTENT_TYPE, kind)
                .body(body.clone());
        }
        request
    }
}

/// One attempt of a request at one server.
struct Attempt<'a> {
    server: &'a Url,
    /// Covers only the response's headers. Bodies and streams have their own timeouts.
    timeout: Duration,
    /// Whether another server may get the request after this one may have received it.
    is_repeatable: bool,
    /// The delay before a retry if the connection breaks.
    backoff: Duration,
    headline: &'a str,
}

impl Attempt<'_> {
    /// Returns the response, unless the server is unreachable or unavailable. The response updates `servers`.
    async fn send(
        self,
        servers: &ServerList,
        request: reqwest::RequestBuilder,
    ) -> Result<Response, FailedAttempt> {
        let at = address(self.server);
        let (delay, failure) = match tokio::time::timeout(self.timeout, request.send()).await {
            Err(_) => (None, timeout_error(at, self.timeout, self.headline)),
            Ok(Err(error)) if error.is_connect() || error.is_builder() => {
                let failure = connect_error(at, root_cause(&error));
                return Err(FailedAttempt::not_sent(failure));
            }
            Ok(Err(error)) => (
                Some(self.backoff),
                unreachable(at, root_cause(&error)).context(self.headline),
            ),
            // A load balancer returns 502 for a server that it cannot reach.
            Ok(Ok(response)) if matches!(response.status().as_u16(), 502 | 503) => {
                let delay = retry_after(&response);
                (delay, error_from_response(response, self.headline).await)
            }
            Ok(Ok(response)) => {
                // A server that fails or refuses this client is not worth remembering.
                if !matches!(response.status().as_u16(), 401 | 403 | 500..) {
                    let addresses = response.headers().get("optimus-servers");
                    servers.prefer(self.server, addresses.and_then(|value| value.to_str().ok()));
                }
                return Ok(response);
            }
        };
        Err(FailedAttempt {
            failure,
            may_move: self.is_repeatable,
            retry_after: delay,
        })
    }
}

fn timeout_error(server: &str, timeout: Duration, headline: &str) -> Failure {
    unreachable(server, format!("no response within {}s", timeout.as_secs())).context(headline)
}

fn connect_error(server: &str, reason: String) -> Failure {
    let is_foreign =
        reason.to_lowercase().contains("certificate") && !reason.contains(tls::PIN_MISMATCH);
    let failure = unreachable(server, reason);
    if is_foreign {
        failure.hint("the server does not belong to this context's cluster; select another context with `--context NAME`")
    } else {
        failure
    }
}

/// Describes a pending request, for a [`WaitNotice`].
fn waiting_for(server: &str, method: &Method, path: &str) -> String {
    format!("waiting for {server} to respond to {method} {path}")
}

fn invalid_context(reason: String) -> Failure {
    Failure::usage("cannot use the server's address")
        .because(reason)
        .hint("see `optimus help credentials`")
}

/// Builds an HTTP client that trusts only the context's CA.
///
/// # Errors
/// Exit code 2 if the CA certificate is invalid.
pub fn http_client(context: &Context) -> Result<reqwest::Client, Failure> {
    let certificates = ca_certificates(context)?;
    build_http_client(|builder| builder.tls_certs_only(certificates))
}

fn ca_certificates(context: &Context) -> Result<Vec<reqwest::Certificate>, Failure> {
    let certificates =
        reqwest::Certificate::from_pem_bundle(context.ca_pem.as_bytes()).map_err(|error| {
            invalid_context(format!(
                "the CA certificate cannot be read: {}",
                root_cause(&error)
            ))
        })?;
    if certificates.is_empty() {
        return Err(invalid_context(
            "the CA file contains no certificate".into(),
        ));
    }
    Ok(certificates)
}

/// Builds an HTTP client pinned to the CA with this SHA-256 fingerprint, for first contact with a cluster.
///
/// # Errors
/// Exit code 2 if the fingerprint is not a SHA-256 hash.
pub fn pinned_http_client(ca_sha256: &str) -> Result<reqwest::Client, Failure> {
    let text: String = ca_sha256.chars().filter(|c| *c != ':').collect();
    let bytes = (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok())
        .collect::<Option<Vec<u8>>>();
    let hash: [u8; 32] = bytes
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(|| {
            invalid_context(format!(
                "`{}` is not a SHA-256 fingerprint (64 hex digits)",
                escape_control(&text)
            ))
        })?;
    let clock = optimus_host::env::HostEnv::new().clock;
    let config = tls::pinned_client(hash, b"http/1.1", &clock)
        .map_err(|error| invalid_context(root_cause(&error)))?;
    build_http_client(|builder| builder.tls_backend_preconfigured(config))
}

fn build_http_client(
    trust: impl FnOnce(reqwest::ClientBuilder) -> reqwest::ClientBuilder,
) -> Result<reqwest::Client, Failure> {
    let builder = reqwest::Client::builder()
        .https_only(true)
        // A web proxy is not a route to the cluster, and must not see the token.
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_keepalive(Duration::from_secs(15))
        .user_agent(match std::env::var_os(MCP_VAR) {
            Some(_) => concat!("optimus-mcp/", env!("CARGO_PKG_VERSION")),
            None => concat!("optimus/", env!("CARGO_PKG_VERSION")),
        });
    trust(builder)
        .build()
        .map_err(|error| invalid_context(root_cause(&error)))
}

/// Returns the SHA-256 of the first certificate in `pem`, in hex.
pub fn ca_sha256(pem: &str) -> Option<String> {
    use base64::Engine as _;
    let (_, rest) = pem.split_once("-----BEGIN CERTIFICATE-----")?;
    let (body, _) = rest.split_once("-----END CERTIFICATE-----")?;
    let text: String = body.split_whitespace().collect();
    let der = base64::engine::general_purpose::STANDARD
        .decode(text)
        .ok()?;
    Some(
        tls::sha256(&der)
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect(),
    )
}

/// Exchanges a password or a refresh token for new tokens. Safe to retry.
///
/// # Errors
/// Exit code 4 if the credentials are rejected.
pub async fn log_in(
    http: &reqwest::Client,
    base: &Url,
    request: &TokenRequest,
    error_headline: &str,
) -> Result<AccessTokenResponse, Failure> {
    post_login_step(http, base, "/v1/tokens", request, error_headline).await
}

/// Posts a request whose credential is in its body.
///
/// # Errors
/// Exit code 4 if the credential is rejected.
pub async fn post_login_step<T: DeserializeOwned>(
    http: &reqwest::Client,
    base: &Url,
    path: &str,
    request: &impl Serialize,
    error_headline: &str,
) -> Result<T, Failure> {
    let server = ServerList::single(base.clone());
    post_credential(http, &server, path, request, error_headline).await
}

/// Like [`post_login_step`], but tries each of `servers`.
pub(super) async fn post_credential<T: DeserializeOwned>(
    http: &reqwest::Client,
    servers: &ServerList,
    path: &str,
    request: &impl Serialize,
    error_headline: &str,
) -> Result<T, Failure> {
    let mut notice = WaitNotice::start();
    let mut failover = Failover::new(servers);
    let response = loop {
        let server = failover.server();
        let mut url = server.clone();
        url.set_path(&format!("{}{path}", server.path().trim_end_matches('/')));
        let attempt = Attempt {
            server: &server,
            timeout: REQUEST_TIMEOUT,
            is_repeatable: true,
            backoff: failover.backoff(),
            headline: error_headline,
        };
        let waiting = format!("waiting for {} to issue an access token", address(&server));
        // Unlike the attempt's timeout, this one includes the response's body.
        let post = http.post(url).json(request).timeout(REQUEST_TIMEOUT * 2);
        let sent = Box::pin(attempt.send(servers, post));
        let delay = match notice.during(&waiting, sent).await {
            Ok(response) => break response,
            Err(failed) => match failover.record(server, failed) {
                Ok(delay) => delay,
                Err(failure) if failure.summary == error_headline => return Err(failure),
                Err(failure) => return Err(failure.context(error_headline)),
            },
        };
        notice.during(&waiting, tokio::time::sleep(delay)).await;
    };
    if !response.status().is_success() {
        return Err(error_from_response(response, error_headline).await);
    }
    let body = read_body(response)
        .await
        .map_err(|reason| Failure::new(Exit::Failed, error_headline).because(reason))?;
    serde_json::from_slice(&body).map_err(|error| {
        Failure::new(Exit::Failed, error_headline)
            .because(format!("unexpected response from the server: {error}"))
    })
}

/// Returns the message of the innermost error, which is more specific than its wrappers.
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Returns the `Retry-After` delay of a 503 or 429, or `None` if the server does not ask for a retry.
fn retry_after(response: &Response) -> Option<Duration> {
    let text = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?;
    let seconds: u64 = text.trim().parse().ok()?;
    Some(Duration::from_secs(seconds).clamp(Duration::from_millis(100), RETRY_AFTER_MAX))
}

async fn read_body(mut response: Response) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(|error| format!("the response was interrupted: {}", root_cause(&error)))?
    {
        if body.len() + chunk.len() > BODY_MAX {
            return Err(format!(
                "the response is larger than {} MiB",
                BODY_MAX >> 20
            ));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

async fn error_from_response(response: Response, error_headline: &str) -> Failure {
    let status = response.status();
    let request_id = response
        .headers()
        .get("x-request-id")
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
        .to_owned();
    let body = tokio::time::timeout(REQUEST_TIMEOUT, read_body(response))
        .await
        .unwrap_or_else(|_| Ok(Vec::new()))
        .unwrap_or_default();
    error_from_status(status, request_id, &body, error_headline)
}

fn error_from_status(
    status: StatusCode,
    request_id: String,
    body: &[u8],
    error_headline: &str,
) -> Failure {
    if let Ok(problem) = serde_json::from_slice::<Problem>(body) {
        return Failure::from_problem(problem, error_headline);
    }
    // The body is not a problem document: the response is from a proxy or some other service.
    let error_code = match status.as_u16() {
        401 => Some(&code::UNAUTHENTICATED),
        403 => Some(&code::FORBIDDEN),
        404 => Some(&code::NOT_FOUND),
        503 => Some(&code::NO_LEADER),
        _ => None,
    };
    let problem = Problem {
        title: format!("the server returned {status} with no details"),
        status: status.as_u16(),
        code: error_code
            .map(|code| code.code.to_owned())
            .unwrap_or_default(),
        request_id,
        ..Problem::default()
    };
    Failure::from_problem(problem, error_headline)
}

/// A streaming response of JSON lines. Blank lines are heartbeats and are skipped.
pub struct JsonLines {
    response: Response,
    buffer: Vec<u8>,
    /// Length of the prefix of `buffer` that is known to contain no newline.
    scanned: usize,
    ended: bool,
    /// Headline of any error from this stream.
    headline: String,
}

impl JsonLines {
    /// Returns the next object, or `None` at the end. An interrupted or idle stream fails with exit code 8.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Failure> {
        loop {
            while let Some(line) = self.take_line()? {
                if line.iter().all(u8::is_ascii_whitespace) {
                    continue;
                }
                return match serde_json::from_slice(&line) {
                    Ok(value) => Ok(Some(value)),
                    // The server may end a stream with a problem document.
                    Err(error) => Err(match serde_json::from_slice::<Problem>(&line) {
                        Ok(problem) => Failure::from_problem(problem, self.headline.clone()),
                        Err(_) => Failure::new(Exit::Failed, self.headline.clone())
                            .because(format!("unexpected line in the stream: {error}")),
                    }),
                };
            }
            if self.ended {
                return Ok(None);
            }
            let stream_error = |reason: String| {
                Failure::new(Exit::Unreachable, self.headline.clone())
                    .because(reason)
                    .with_code(&code::UNREACHABLE)
            };
            match tokio::time::timeout(STREAM_IDLE_TIMEOUT, self.response.chunk()).await {
                Err(_) => {
                    return Err(stream_error(format!(
                        "no data on the stream for {}s",
                        STREAM_IDLE_TIMEOUT.as_secs()
                    )));
                }
                Ok(Err(error)) => {
                    return Err(stream_error(format!(
                        "the stream was interrupted: {}",
                        root_cause(&error)
                    )));
                }
                Ok(Ok(Some(chunk))) => self.buffer.extend_from_slice(&chunk),
                Ok(Ok(None)) => {
                    self.ended = true;
                    self.buffer.push(b'\n');
                }
            }
        }
    }

    fn take_line(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        match self.buffer[self.scanned..].iter().position(|&b| b == b'\n') {
            Some(at) => {
                let rest = self.buffer.split_off(self.scanned + at + 1);
                self.scanned = 0;
                Ok(Some(std::mem::replace(&mut self.buffer, rest)))
            }
            None if self.buffer.len() > LINE_MAX => {
                Err(
                    Failure::new(Exit::Failed, self.headline.clone()).because(format!(
                        "a line of the stream is longer than {LINE_MAX} bytes"
                    )),
                )
            }
            None => {
                self.scanned = self.buffer.len();
                Ok(None)
            }
        }
    }
}
