//! A client for the batch API of Git LFS. The `git-lfs` program is not used, because it would bypass the egress policy.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, LOCATION};
use http::{HeaderMap, HeaderName, HeaderValue};
use optimus_insight::notifications::text::one_line;
use reqwest::{Response, Url};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::lfs_cache::ObjectKey;
use super::{Checkout, Git, GitError, Remote, RemoteUrl};
use crate::egress_policy::check_url;
use crate::leader::webhooks::send::root_cause;

/// The sizes that a pointer file can have.
pub(super) const POINTER_SIZES: Range<u64> = 120..1024;
/// Maximum number of objects in one request, which is GitHub's limit.
pub(super) const BATCH_MAX: usize = 100;
const MEDIA_TYPE: &str = "application/vnd.git-lfs+json";
const BATCH_RESPONSE_MAX: u64 = 4 << 20;
const REDIRECTS_MAX: usize = 3;
const MESSAGE_MAX: usize = 200;
const ERROR_RESPONSE_MAX: u64 = 16 << 10;
const SSH_TIMEOUT: Duration = Duration::from_secs(30);
/// Replaces the client's timeout, which is meant for API calls.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// A file that stands for an LFS object.
#[derive(Clone)]
pub(super) struct Pointer {
    pub path: PathBuf,
    pub size: u64,
    /// The SHA-256 of the content, in hexadecimal.
    oid: String,
}

impl Pointer {
    /// Returns `None` if the file is not a pointer. It blocks the thread.
    pub fn read(path: PathBuf) -> Option<Pointer> {
        let text = std::fs::read_to_string(&path).ok()?;
        let fields = text.strip_prefix("version https://git-lfs.github.com/spec/v1")?;
        let field = |key: &str| fields.lines().find_map(|line| line.strip_prefix(key));
        Some(Pointer {
            path,
            size: field("size ")?.parse().ok()?,
            oid: field("oid sha256:")?.to_owned(),
        })
    }
}

/// A URL that the egress policy allows, and the headers to send to it.
pub(super) struct Link {
    url: Url,
    headers: HeaderMap,
}

impl Link {
    fn new(git: &Git, url: &str) -> Result<Link, GitError> {
        let url = check_url(url, git.allow_loopback).map_err(GitError::Invalid)?;
        Ok(Link {
            url,
            headers: HeaderMap::new(),
        })
    }

    /// Reads the `href` and `header` of a server's response.
    fn from_action(git: &Git, action: &Value, default_url: &str) -> Result<Link, GitError> {
        let mut link = Link::new(git, action["href"].as_str().unwrap_or(default_url))?;
        for (name, value) in action["header"].as_object().into_iter().flatten() {
            if let (Ok(name), Some(Ok(value))) = (
                name.parse::<HeaderName>(),
                value.as_str().map(HeaderValue::from_str),
            ) {
                link.headers.insert(name, value);
            }
        }
        Ok(link)
    }

    /// Takes the headers of `other` if this link has none and has the same origin.
    fn inheriting(mut self, other: &Link) -> Link {
        if self.headers.is_empty() && self.url.origin() == other.url.origin() {
            self.headers = other.headers.clone();
        }
        self
    }
}

/// The LFS server of one repository.
pub(super) struct LfsServer(Link);

impl LfsServer {
    /// Finds the server in `.lfsconfig`, over SSH, or else below the repository's URL.
    pub async fn discover(
        git: &Git,
        checkout: &Checkout,
        connection: &Remote,
    ) -> Result<Self, GitError> {
        let settings = checkout.read_config(".lfsconfig").await;
        if let Some(url) = settings
            .get("lfs.url")
            .or(settings.get("remote.origin.lfsurl"))
        {
            let remote = connection.with_url(RemoteUrl::parse(url)?);
            return Self::with_login(git, &remote.url.to_string(), &remote);
        }
        let url = &checkout.remote.url;
        let default_url = format!(
            "{}/{}.git/info/lfs",
            checkout.remote.web_origin(),
            url.path()
        );
        if url.is_ssh() {
            let command = format!("git-lfs-authenticate {} download", url.ssh_path());
            let output = checkout.workspace.run_ssh(url, &command, SSH_TIMEOUT).await;
            if let Ok(action) = serde_json::from_slice::<Value>(&output.unwrap_or_default()) {
                return Link::from_action(git, &action, &default_url).map(LfsServer);
            }
        }
        Self::with_login(git, &default_url, &checkout.remote)
    }

    fn with_login(git: &Git, url: &str, remote: &Remote) -> Result<Self, GitError> {
        let mut link = Link::new(git, url)?;
        if let Some((user, password)) = remote.login()? {
            let login = STANDARD.encode(format!("{user}:{password}"));
            let mut value =
                HeaderValue::try_from(format!("Basic {login}")).expect("base64 is printable ASCII");
            value.set_sensitive(true);
            link.headers.insert(AUTHORIZATION, value);
        }
        Ok(LfsServer(link))
    }

    /// Requests the download links of up to [`BATCH_MAX`] objects.
    pub async fn locate(self, git: &Git, pointers: &[Pointer]) -> Result<BatchResponse, GitError> {
        let LfsServer(server) = self;
        let objects: Vec<Value> = pointers
            .iter()
            .map(|pointer| json!({ "oid": pointer.oid, "size": pointer.size }))
            .collect();
        let body = json!({ "operation": "download", "transfers": ["basic"], "objects": objects });
        let request = git
            .client()?
            .post(format!(
                "{}/objects/batch",
                server.url.as_str().trim_end_matches('/')
            ))
            .headers(server.headers.clone())
            .header(ACCEPT, MEDIA_TYPE)
            .header(CONTENT_TYPE, MEDIA_TYPE)
            .body(body.to_string());
        let response = request.send().await.map_err(unavailable)?;
        let json = serde_json::from_slice(&read_body(response, BATCH_RESPONSE_MAX, &server).await?)
            .unwrap_or_default();
        Ok(BatchResponse {
            git: git.clone(),
            server,
            json,
        })
    }
}

/// A link or an error for each requested object.
pub(super) struct BatchResponse {
    git: Git,
    server: Link,
    json: Value,
}

/// An object that the server allows this request to download.
pub(super) struct Download {
    link: Link,
    key: ObjectKey,
}

impl BatchResponse {
    pub fn of(&self, pointer: &Pointer) -> Result<Download, GitError> {
        let mut objects = self.json["objects"].as_array().into_iter().flatten();
        let object = objects
            .find(|object| object["oid"] == pointer.oid)
            .unwrap_or(&Value::Null);
        let action = &object["actions"]["download"];
        if action.is_null() {
            let message = object["error"]["message"]
                .as_str()
                .unwrap_or("no download link");
            let code = object["error"]["code"].as_u64();
            if let Some(status) = code.filter(|code| ![404, 410].contains(code)) {
                return Err(refusal(status, Some(message), &self.server));
            }
            return Err(GitError::NotFound(format!(
                "the LFS server does not have it ({}); run `git lfs push --all origin`",
                quote(message, &self.server)
            )));
        }
        Ok(Download {
            link: Link::from_action(&self.git, action, "")?.inheriting(&self.server),
            key: ObjectKey {
                server: self.server.url.to_string(),
                oid: pointer.oid.clone(),
            },
        })
    }
}

/// Replaces a pointer with its verified content.
pub(super) async fn download(
    git: Git,
    source: Result<Download, GitError>,
    pointer: Pointer,
) -> Result<(), GitError> {
    let Download { link, key } = source?;
    let cache = git.lfs_cache.clone();
    let wanted = key.clone();
    let cached = tokio::task::spawn_blocking(move || cache.get(&wanted)).await;
    // The pointer's size has been counted against the source's limit, so it must be the true one.
    if let Ok(Some(content)) = cached
        && content.len() as u64 == pointer.size
    {
        return Ok(tokio::fs::write(&pointer.path, content).await?);
    }
    let content = Box::pin(fetch_object(&git, link, &pointer)).await?;
    let stored = tokio::task::spawn_blocking(move || {
        std::fs::write(&pointer.path, &content)?;
        if let Err(error) = git.lfs_cache.insert(key, &content) {
            tracing::debug!(%error, "failed to cache a Git LFS object");
        }
        Ok::<(), GitError>(())
    });
    stored.await.map_err(std::io::Error::other)?
}

async fn fetch_object(git: &Git, mut link: Link, pointer: &Pointer) -> Result<Vec<u8>, GitError> {
    for _ in 0..=REDIRECTS_MAX {
        let request = git
            .client()?
            .get(link.url.clone())
            .headers(link.headers.clone())
            .timeout(DOWNLOAD_TIMEOUT);
        let response = request.send().await.map_err(unavailable)?;
        let target = response
            .headers()
            .get(LOCATION)
            .and_then(|location| link.url.join(location.to_str().ok()?).ok());
        if let Some(target) = target
            && response.status().is_redirection()
        {
            link = Link::new(git, target.as_str())?.inheriting(&link);
            continue;
        }
        let content = read_body(response, pointer.size, &link).await?;
        if object_id(&content) != pointer.oid {
            return Err(GitError::Invalid(
                "the downloaded content does not match its checksum".into(),
            ));
        }
        return Ok(content);
    }
    Err(GitError::Invalid(
        "the LFS server redirects too often".into(),
    ))
}

pub(super) fn object_id(content: &[u8]) -> String {
    let digits: Vec<String> = Sha256::digest(content)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    digits.concat()
}

/// Returns the body of a successful response from `link`, or else the error that the response describes.
async fn read_body(response: Response, limit: u64, link: &Link) -> Result<Vec<u8>, GitError> {
    let status = response.status();
    if status.is_success() {
        return read_limited(response, limit).await;
    }
    let body = read_limited(response, ERROR_RESPONSE_MAX).await;
    let error: Value = serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
    let message = error["message"].as_str();
    Err(refusal(status.as_u16().into(), message, link))
}

/// Converts an HTTP status, or the code of an object's error, together with the server's message.
fn refusal(status: u64, message: Option<&str>, link: &Link) -> GitError {
    let cause = match message {
        Some(message) => format!(
            "the LFS server returned {status} ({})",
            quote(message, link)
        ),
        None => format!("the LFS server returned {status}"),
    };
    match status {
        // A 403 may also mean that the account's bandwidth is used up, which only the message tells.
        403 if message.is_some() => GitError::Denied(cause),
        401 | 403 => GitError::Denied(format!("{cause}; check the access token")),
        408 | 429 | 500 | 502..=504 => GitError::Unavailable(cause),
        _ => GitError::Invalid(cause),
    }
}

/// Shortens a server's message, and masks the credential that was sent to `link`.
fn quote(message: &str, link: &Link) -> String {
    let header = link.headers.get(AUTHORIZATION);
    let encoded = header
        .and_then(|value| value.to_str().ok()?.rsplit(' ').next())
        .unwrap_or_default();
    let login = String::from_utf8(STANDARD.decode(encoded).unwrap_or_default()).unwrap_or_default();
    let password = login.split_once(':').map_or("", |(_, password)| password);
    let masked = [encoded, password]
        .into_iter()
        .filter(|secret| !secret.is_empty())
        .fold(message.to_owned(), |text, secret| {
            text.replace(secret, "***")
        });
    one_line(&masked, MESSAGE_MAX)
}

async fn read_limited(mut response: Response, limit: u64) -> Result<Vec<u8>, GitError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(unavailable)? {
        if (body.len() + chunk.len()) as u64 > limit {
            return Err(GitError::Invalid(format!(
                "the LFS server sent more than {limit} bytes"
            )));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

fn unavailable(error: reqwest::Error) -> GitError {
    GitError::Unavailable(format!(
        "failed to reach the LFS server: {}",
        root_cause(&error.without_url())
    ))
}
