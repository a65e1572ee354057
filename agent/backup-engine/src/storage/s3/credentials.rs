//! Provides the credentials that sign S3 requests: an access key, or the temporary credentials of the host's role.
//!
//! This module knows no metadata address. The agent passes the one that the node's operator configured.

use std::io;
use std::time::Duration;

use optimus_common::backup::{RoleEndpoint, S3Credentials};
use optimus_common::secret::SecretValue;
use optimus_common::time::{Span, Timestamp};
use parking_lot::Mutex;
use reqwest::{Client, RequestBuilder, StatusCode, header, redirect};
use rusty_s3::Credentials;
use serde::Deserialize;
use tokio::runtime::Runtime;

use super::response::describe_error;

/// Credentials are renewed this long before they expire. EC2 offers new ones at least five minutes ahead.
const RENEW_BEFORE: Span = Span::secs(4 * 60);
/// Minimum interval between attempts to renew credentials that are still valid.
const RENEW_INTERVAL: Span = Span::secs(15);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response from a credentials endpoint.
const RESPONSE_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) enum CredentialProvider {
    Key(Credentials),
    Role(Box<RoleCredentials>),
}

#[derive(Debug)]
pub(super) struct RoleCredentials {
    endpoint: RoleEndpoint,
    client: Client,
    cached: Mutex<Option<CachedCredentials>>,
}

#[derive(Debug)]
struct CachedCredentials {
    credentials: Credentials,
    expires_at: Timestamp,
    renew_at: Timestamp,
}

/// The JSON document that both kinds of endpoint return.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CredentialsDocument {
    access_key_id: String,
    secret_access_key: String,
    token: String,
    expiration: Timestamp,
}

impl CredentialProvider {
    pub fn new(source: &S3Credentials) -> io::Result<Self> {
        Ok(match source {
            S3Credentials::Key {
                id,
                secret,
                token: None,
            } => Self::Key(Credentials::new(id.reveal(), secret.reveal())),
            S3Credentials::Key {
                id,
                secret,
                token: Some(token),
            } => Self::Key(Credentials::new_with_token(
                id.reveal(),
                secret.reveal(),
                token.reveal(),
            )),
            S3Credentials::Role(endpoint) => {
                // Neither a proxy nor the target of a redirect may see these requests.
                let client = Client::builder()
                    .no_proxy()
                    .redirect(redirect::Policy::none())
                    .timeout(FETCH_TIMEOUT)
                    .build();
                let client = client.map_err(|error| io::Error::other(describe_error(error)))?;
                Self::Role(Box::new(RoleCredentials {
                    endpoint: endpoint.clone(),
                    client,
                    cached: Mutex::default(),
                }))
            }
        })
    }

    /// Returns credentials that are valid at `now`. An error of kind `PermissionDenied` is not worth retrying.
    pub fn get(&self, runtime: &Runtime, now: Timestamp) -> io::Result<Credentials> {
        let role = match self {
            Self::Key(credentials) => return Ok(credentials.clone()),
            Self::Role(role) => role,
        };
        // The lock is held during a renewal, so that concurrent requests share its result.
        let mut cached = role.cached.lock();
        if let Some(current) = cached
            .as_ref()
            .filter(|current| now < current.renew_at.min(current.expires_at))
        {
            return Ok(current.credentials.clone());
        }
        match runtime.block_on(role.fetch()) {
            Ok(CredentialsDocument {
                access_key_id,
                secret_access_key,
                token,
                expiration,
            }) => {
                let credentials =
                    Credentials::new_with_token(access_key_id, secret_access_key, token);
                let renew_at = (expiration - RENEW_BEFORE).max(now + RENEW_INTERVAL);
                *cached = Some(CachedCredentials {
                    credentials: credentials.clone(),
                    expires_at: expiration,
                    renew_at,
                });
                Ok(credentials)
            }
            Err(error) => match cached.as_mut().filter(|current| now < current.expires_at) {
                Some(current) => {
                    current.renew_at = now + RENEW_INTERVAL;
                    Ok(current.credentials.clone())
                }
                None => Err(io::Error::new(
                    error.kind(),
                    format!("failed to get the credentials of the instance role: {error}"),
                )),
            },
        }
    }

    /// Discards credentials that the server rejected as expired. Returns whether new ones can be fetched.
    pub fn discard(&self) -> bool {
        let Self::Role(role) = self else { return false };
        *role.cached.lock() = None;
        true
    }
}

impl RoleCredentials {
    async fn fetch(&self) -> io::Result<CredentialsDocument> {
        let request = match &self.endpoint {
            RoleEndpoint::Ec2 { url } => {
                let session = self
                    .client
                    .put(format!("{url}/latest/api/token"))
                    .header(header::CONTENT_LENGTH, 0);
                let session =
                    fetch_text(session.header("x-aws-ec2-metadata-token-ttl-seconds", 60)).await?;
                let get = |role: &str| {
                    let url = format!("{url}/latest/meta-data/iam/security-credentials/{role}");
                    self.client
                        .get(url)
                        .header("x-aws-ec2-metadata-token", session.trim())
                };
                let roles = fetch_text(get("")).await?;
                get(roles
                    .lines()
                    .next()
                    .ok_or_else(|| permanent("the instance has no role"))?)
            }
            RoleEndpoint::Container {
                url,
                token,
                token_file,
            } => {
                // The file is read each time, because its token is rotated.
                let read = |path: &std::path::PathBuf| {
                    std::fs::read_to_string(path)
                        .map_err(|error| permanent(format!("{}: {error}", path.display())))
                };
                let from_file = token_file.as_ref().map(read).transpose()?;
                match from_file
                    .as_deref()
                    .or(token.as_ref().map(SecretValue::reveal))
                {
                    Some(token) => self
                        .client
                        .get(url)
                        .header(header::AUTHORIZATION, token.trim()),
                    None => self.client.get(url),
                }
            }
        };
        // The parser's message is dropped, because it may quote a credential.
        serde_json::from_str(&fetch_text(request).await?)
            .map_err(|_| permanent("the endpoint's response contains no credentials"))
    }
}

fn permanent(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, message.into())
}

async fn fetch_text(request: RequestBuilder) -> io::Result<String> {
    let failed = |error| io::Error::other(describe_error(error));
    let mut response = request.send().await.map_err(failed)?;
    let status = response.status();
    if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        return Err(io::Error::other(format!("the endpoint returned {status}")));
    }
    if !status.is_success() {
        return Err(permanent(format!(
            "the endpoint returned {status}; check that the host has a role"
        )));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        body.extend_from_slice(&chunk);
        if body.len() > RESPONSE_MAX {
            return Err(permanent(format!(
                "the endpoint's response exceeds {RESPONSE_MAX} bytes"
            )));
        }
    }
    Ok(String::from_utf8_lossy(&body).into_owned())
}
