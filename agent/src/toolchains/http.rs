//! Downloads the files that mise cannot: mise itself, and Composer.

use std::path::Path;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::io::AsyncWriteExt as _;

use super::config::ToolchainSection;
use super::error::{DownloadError, without_login};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time without any data.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const FILE_SIZE_MAX: u64 = 512 << 20;
const TEXT_SIZE_MAX: usize = 1 << 20;

/// An HTTP client that uses the node's mirrors and proxy.
pub struct Client<'a> {
    client: reqwest::Client,
    settings: &'a ToolchainSection,
}

impl<'a> Client<'a> {
    pub fn new(settings: &'a ToolchainSection) -> Result<Client<'a>, DownloadError> {
        optimus_host::tls::install_provider();
        let build = || {
            let mut builder = reqwest::Client::builder()
                .user_agent(concat!("optimus/", env!("CARGO_PKG_VERSION")))
                .connect_timeout(CONNECT_TIMEOUT)
                .read_timeout(READ_TIMEOUT);
            // The agent's own proxy variables apply unless `toolchains.env` sets one.
            let variable = |name: &str| {
                (settings.env.get(name)).or_else(|| settings.env.get(&name.to_lowercase()))
            };
            if let Some(url) = variable("HTTPS_PROXY") {
                let exempt =
                    variable("NO_PROXY").and_then(|hosts| reqwest::NoProxy::from_string(hosts));
                builder = builder.proxy(reqwest::Proxy::https(url)?.no_proxy(exempt));
            }
            builder.build()
        };
        let client = build().map_err(|error| DownloadError::Client(cause(&error)))?;
        Ok(Client { client, settings })
    }

    pub async fn text(&self, url: &str) -> Result<String, DownloadError> {
        let mut response = self.get(url).await?;
        let mut text = Vec::new();
        while let Some(chunk) = response.next().await? {
            text.extend_from_slice(&chunk);
            if text.len() > TEXT_SIZE_MAX {
                return Err(DownloadError::TooLarge { url: response.url });
            }
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// Saves a file as `path`. After an error, the caller must delete it.
    pub async fn save(&self, url: &str, sha256: &str, path: &Path) -> Result<(), DownloadError> {
        let failed = |error| DownloadError::write(path, error);
        let mut response = self.get(url).await?;
        let mut file = tokio::fs::File::create_new(path).await.map_err(failed)?;
        let mut hasher = Sha256::new();
        let mut size = 0;
        while let Some(chunk) = response.next().await? {
            size += chunk.len() as u64;
            if size > FILE_SIZE_MAX {
                return Err(DownloadError::TooLarge { url: response.url });
            }
            hasher.update(&chunk);
            file.write_all(&chunk).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;
        match optimus_common::text::hex(&hasher.finalize()).eq_ignore_ascii_case(sha256) {
            true => Ok(()),
            false => Err(DownloadError::Checksum { url: response.url }),
        }
    }

    async fn get(&self, url: &str) -> Result<Response, DownloadError> {
        let mirrored = mirrored(url, self.settings);
        let url = without_login(&mirrored);
        let sent = self.client.get(&mirrored).send().await;
        match sent.and_then(reqwest::Response::error_for_status) {
            Ok(body) => Ok(Response { url, body }),
            Err(error) => Err(DownloadError::Request {
                url,
                cause: cause(&error),
            }),
        }
    }
}

struct Response {
    /// The address for messages.
    url: String,
    body: reqwest::Response,
}

impl Response {
    async fn next(&mut self) -> Result<Option<bytes::Bytes>, DownloadError> {
        let chunk = self.body.chunk().await;
        chunk.map_err(|error| DownloadError::Request {
            url: self.url.clone(),
            cause: cause(&error),
        })
    }
}

/// Applies the first matching mirror, as mise applies its `url_replacements`.
pub fn mirrored(url: &str, settings: &ToolchainSection) -> String {
    let replace = |(pattern, mirror): (&String, &String)| match pattern.strip_prefix("regex:") {
        Some(pattern) => regex::Regex::new(pattern)
            .ok()
            .filter(|pattern| pattern.is_match(url))
            .map(|pattern| pattern.replace(url, mirror).into_owned()),
        None => url.contains(pattern).then(|| url.replace(pattern, mirror)),
    };
    let replaced = settings.mirrors.iter().find_map(replace);
    replaced.unwrap_or_else(|| url.to_owned())
}

fn cause(error: &reqwest::Error) -> String {
    if let Some(status) = error.status() {
        return format!("the server answered {status}");
    }
    if error.is_timeout() {
        return "the connection timed out".into();
    }
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| {
        error.source()
    });
    without_login(&causes.last().map(ToString::to_string).unwrap_or_default())
}
