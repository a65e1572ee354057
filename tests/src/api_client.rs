//! A REST API client for tests. It exposes the status, body and state index of each response, and reports a missing
//! response as an error.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;

use crate::stream_client::StreamAccess;

/// Connection timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);

/// The CA certificate and API token from a CLI context file.
#[derive(serde::Deserialize)]
struct Credentials {
    ca_pem: String,
    token: String,
}

/// A client for all servers of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct ApiClient {
    http: reqwest::Client,
    ca_pem: String,
    token: String,
    servers: Vec<SocketAddr>,
}

/// An API response with any status code.
#[derive(Debug, Clone)]
pub struct ApiResponse {
    pub status: u16,
    pub body: Value,
    /// The state index at which the response was produced.
    pub index: Option<u64>,
}

impl ApiResponse {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Whether a retry, possibly on another server, may succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(self.status, 429 | 502 | 503 | 504)
    }
}

impl ApiClient {
    /// Creates a client from the credentials that a server wrote under `config` (its `XDG_CONFIG_HOME`).
    ///
    /// # Errors
    /// Fails if the credentials do not exist yet or cannot be parsed.
    pub fn new(config: &Path, servers: Vec<SocketAddr>) -> anyhow::Result<Self> {
        let path = config.join("optimus/contexts/server.json");
        let text =
            std::fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
        let Credentials { ca_pem, token } =
            serde_json::from_slice(&text).context("the credentials are not understood")?;
        // Fails harmlessly if this process has already installed the provider.
        optimus_host::tls::install_provider();
        let http = reqwest::Client::builder()
            .tls_certs_only(reqwest::Certificate::from_pem_bundle(ca_pem.as_bytes())?)
            .https_only(true)
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT)
            // A request fails if the server closes its idle connection at the same moment.
            .pool_idle_timeout(optimus_api::limits::HEADER_TIMEOUT / 2)
            .build()?;
        Ok(Self {
            http,
            ca_pem,
            token,
            servers,
        })
    }

    /// Returns the same credentials for WebSocket connections.
    ///
    /// # Errors
    /// Fails if the CA certificate cannot be parsed.
    pub fn stream_access(&self) -> anyhow::Result<StreamAccess> {
        StreamAccess::new(&self.ca_pem, &self.token)
    }

    pub fn address(&self, server: usize) -> SocketAddr {
        self.servers[server]
    }

    /// The number of servers this client knows.
    pub fn server_count(&self) -> usize {
        self.servers.len()
    }

    /// Returns a client that knows only the first `servers` servers.
    pub fn with_first_servers(&self, servers: usize) -> Self {
        Self {
            servers: self.servers[..servers].to_vec(),
            ..self.clone()
        }
    }

    /// Adds a server address.
    pub fn add_server(&mut self, addr: SocketAddr) {
        self.servers.push(addr);
    }

    fn url(&self, server: usize, path: &str) -> String {
        format!("https://{}{path}", self.servers[server])
    }

    /// Sends `GET path` to a server.
    ///
    /// # Errors
    /// Fails if no complete response arrives within `timeout`.
    pub async fn get(
        &self,
        server: usize,
        path: &str,
        timeout: Duration,
    ) -> anyhow::Result<ApiResponse> {
        send_request(
            self.http
                .get(self.url(server, path))
                .bearer_auth(&self.token)
                .timeout(timeout),
        )
        .await
    }

    /// Sends `POST path` to a server. Requests with the same idempotency `key` take effect only once.
    ///
    /// # Errors
    /// Fails if no complete response arrives within `timeout`. The request may still have taken effect.
    pub async fn post(
        &self,
        server: usize,
        path: &str,
        key: &str,
        body: &Value,
        timeout: Duration,
    ) -> anyhow::Result<ApiResponse> {
        let request = self
            .http
            .post(self.url(server, path))
            .bearer_auth(&self.token)
            .timeout(timeout);
        send_request(request.header("Idempotency-Key", key).json(body)).await
    }

    /// Sends a request of any method. Except for `GET`, its body is an empty object.
    ///
    /// # Errors
    /// Fails if the server is unreachable.
    pub async fn send(
        &self,
        server: usize,
        method: reqwest::Method,
        path: &str,
    ) -> anyhow::Result<reqwest::Response> {
        let has_body = method != reqwest::Method::GET;
        let mut request = self.http.request(method, self.url(server, path));
        if has_body {
            request = request.json(&serde_json::json!({}));
        }
        Ok(request.bearer_auth(&self.token).send().await?)
    }

    /// Opens a streaming response. Read the body with [`reqwest::Response::chunk`] for as long as the server sends.
    ///
    /// # Errors
    /// Fails if the server is unreachable.
    pub async fn stream(&self, server: usize, path: &str) -> anyhow::Result<reqwest::Response> {
        Ok(self
            .http
            .get(self.url(server, path))
            .bearer_auth(&self.token)
            .send()
            .await?)
    }
}

async fn send_request(request: reqwest::RequestBuilder) -> anyhow::Result<ApiResponse> {
    let response = request.send().await?;
    let status = response.status().as_u16();
    let index = response
        .headers()
        .get("optimus-index")
        .and_then(|v| v.to_str().ok()?.parse().ok());
    let bytes = response.bytes().await?;
    let body = if bytes.is_empty() {
        Value::Null
    } else {
        serde_json::from_slice(&bytes).context("the answer is not JSON")?
    };
    Ok(ApiResponse {
        status,
        body,
        index,
    })
}
