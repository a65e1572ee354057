//! The requests of a joining host: probes for an existing cluster, and the exchange of a secret for a join token.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use futures_util::future::join_all;
use optimus_api::auth::join_secret::{self, JoinSecret};
use optimus_api_types::v1::Problem;
use optimus_cli::client::root_cause;
use optimus_cli::ui::error::escape_control;
use optimus_common::backoff::Backoff;
use optimus_common::env::Env;
use optimus_common::join_token::Role;
use optimus_host::env::HostEnv;
use optimus_host::resolve::resolve;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{RequestBuilder, StatusCode};

use super::address::ApiAddress;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a whole request. The server commits the token before it responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The first server probes the other addresses for at least this long before it creates a cluster.
const PROBE_TIME: Duration = Duration::from_secs(5);
/// The delay between rounds of requests doubles from the minimum to the maximum.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));
const RESPONSE_MAX: usize = 16 << 10;

/// Resolves names with [`resolve`], so that a lookup that outlasts one request serves the next.
struct SharedResolver;

impl Resolve for SharedResolver {
    fn resolve(&self, name: Name) -> Resolving {
        // The client replaces port 0 with the URL's port.
        let address = format!("{}:0", name.as_str());
        Box::pin(async move {
            let found: Addrs = Box::new(resolve(&address).await?.into_iter());
            Ok(found)
        })
    }
}

/// A client for the servers in `--join-via`.
pub struct Exchange {
    client: reqwest::Client,
    addresses: Vec<ApiAddress>,
    env: Env,
}

impl Exchange {
    pub fn new(addresses: Vec<ApiAddress>) -> anyhow::Result<Self> {
        let client = reqwest::Client::builder()
            // The CA is not known yet. The secret authenticates the response instead, and no request contains the secret.
            .tls_danger_accept_invalid_certs(true)
            .no_proxy()
            .dns_resolver(Arc::new(SharedResolver))
            .redirect(reqwest::redirect::Policy::none())
            // A new connection for each request lets a load balancer choose another server.
            .pool_max_idle_per_host(0)
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .user_agent(concat!("optimus/", env!("CARGO_PKG_VERSION")))
            .build();
        Ok(Exchange {
            client: client.context("failed to create an HTTP client")?,
            addresses,
            env: HostEnv::new(),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Returns whether a server responds at any address. It counts even if it has no leader or would refuse this host.
    pub async fn finds_cluster(&self) -> bool {
        // A slow name server must not use up the probe time, or an existing cluster would go unnoticed.
        let names: Vec<String> = self.addresses.iter().map(ApiAddress::to_string).collect();
        join_all(names.iter().map(|name| resolve(name))).await;
        let deadline = Instant::now() + PROBE_TIME;
        while !self.is_empty() && Instant::now() < deadline {
            if join_all(self.addresses.iter().map(|address| self.is_server(address)))
                .await
                .contains(&true)
            {
                return true;
            }
            tokio::time::sleep(RETRY.initial).await;
        }
        false
    }

    /// A load balancer without backends may send its own error page, so only the API's own errors count.
    async fn is_server(&self, address: &ApiAddress) -> bool {
        let response = send(self.client.get(format!("https://{address}/healthz"))).await;
        response.is_ok_and(|(status, body)| {
            status.is_success() || serde_json::from_slice::<Problem>(&body).is_ok()
        })
    }

    /// Requests a token from each address in turn until one grants it. Refusals are retried too, because they are not
    /// authenticated and an operator may still correct the servers.
    pub async fn wait_for_token(&self, role: Role, secret: &JoinSecret) -> String {
        let mut delay = RETRY.initial;
        loop {
            for address in &self.addresses {
                match self.request_token(address, role, secret).await {
                    Ok(token) => return token,
                    Err(error) => tracing::warn!(
                        "waiting to join: {address}: {}",
                        escape_control(&error.to_string())
                    ),
                }
            }
            tokio::time::sleep(delay).await;
            delay = RETRY.next_delay(delay);
        }
    }

    async fn request_token(
        &self,
        address: &ApiAddress,
        role: Role,
        secret: &JoinSecret,
    ) -> anyhow::Result<String> {
        let request = secret.request(role, self.env.clock.now(), &*self.env.entropy);
        let (status, body) = send(
            self.client
                .post(format!("https://{address}{}", join_secret::PATH))
                .json(&request),
        )
        .await?;
        if !status.is_success() {
            match serde_json::from_slice::<Problem>(&body) {
                Ok(Problem {
                    detail,
                    hint: Some(hint),
                    ..
                }) => bail!("{detail}; {hint}"),
                Ok(Problem { detail, .. }) => bail!("{detail}"),
                Err(_) => {
                    bail!("the response has status {status} and is not from an Optimus server")
                }
            }
        }
        let token = serde_json::from_slice(&body)
            .ok()
            .and_then(|response| secret.open(&request, &response));
        token.context("the response is not from a server that knows the secret")
    }
}

/// Sends a request and reads a response of at most [`RESPONSE_MAX`] bytes.
async fn send(request: RequestBuilder) -> anyhow::Result<(StatusCode, Vec<u8>)> {
    let unreachable =
        |error: reqwest::Error| anyhow::anyhow!("no response: {}", root_cause(&error));
    let mut response = request.send().await.map_err(unreachable)?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
        if body.len() + chunk.len() > RESPONSE_MAX {
            bail!("the response is longer than {RESPONSE_MAX} bytes");
        }
        body.extend_from_slice(&chunk);
    }
    Ok((response.status(), body))
}
