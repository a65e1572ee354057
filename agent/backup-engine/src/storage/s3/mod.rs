//! Repository storage in an S3 or S3-compatible bucket. restic opens it with `restic -r s3:ENDPOINT/BUCKET/PREFIX`.
//!
//! Each upload carries a checksum of its content, so the server stores it completely or not at all.

mod credentials;
pub(super) mod objects;
mod response;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::StreamExt as _;
use md5::{Digest as _, Md5};
use optimus_common::backup::S3Location;
use optimus_common::time::Timestamp;
use optimus_common::wal::is_valid_path;
use reqwest::{Client, Method, RequestBuilder, StatusCode, header};
use rustic_core::Id;
use rusty_s3::actions::{ListObjectsV2Response, S3Action};
use rusty_s3::{Bucket, Credentials, UrlStyle};
use tokio::runtime::Runtime;

use self::credentials::CredentialProvider;
use self::response::{Listing, MIN_RATE, S3Response, describe_error, element, parse_listing};
use super::throttle::{Throttle, split_into_chunks};
use super::{Kind, Storage, WalFile, retry_delays};
use crate::clock::wall_time;

/// Validity of a presigned URL. Each attempt is signed separately.
const SIGNATURE_TTL: Duration = Duration::from_secs(3600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct S3Storage {
    bucket: Bucket,
    credentials: CredentialProvider,
    /// Key prefix, including the trailing slash.
    prefix: String,
    client: Client,
    throttle: Throttle,
    runtime: Runtime,
    /// Maximum number of retries of a request, if that is lower than usual.
    retries_max: usize,
}

fn invalid_input(error: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, error)
}

/// Where the next page of a listing begins.
#[derive(PartialEq, Eq)]
enum Cursor {
    Start,
    Token(String),
    AfterKey(String),
}

/// Builds one attempt of a request, signed with the current credentials.
type BuildRequest<'a> = &'a dyn Fn(&Credentials) -> RequestBuilder;

impl S3Storage {
    pub fn new(destination: &S3Location, upload_throttle: Throttle) -> io::Result<Self> {
        let S3Location {
            endpoint,
            region,
            bucket,
            prefix,
            credentials,
        } = destination;
        // The `optimus` binary installs the provider, but this crate's tests do not.
        optimus_host::tls::install_provider();
        let endpoint: reqwest::Url = endpoint.parse().map_err(invalid_input)?;
        Ok(S3Storage {
            bucket: Bucket::new(endpoint, UrlStyle::Path, bucket.clone(), region.clone())
                .map_err(invalid_input)?,
            credentials: CredentialProvider::new(credentials)?,
            prefix: prefix.clone(),
            client: Client::builder()
                .http1_only()
                .connect_timeout(CONNECT_TIMEOUT)
                .build()
                .map_err(|error| invalid_input(describe_error(error)))?,
            throttle: upload_throttle,
            runtime: tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()?,
            retries_max: usize::MAX,
        })
    }

    fn error_message(&self, path: &str, error: impl std::fmt::Display) -> String {
        format!("{}{path}: {error}", self.location())
    }

    /// Sends a request with a body of `size` bytes, retrying transient failures.
    fn send(&self, path: &str, size: u64, request: BuildRequest<'_>) -> io::Result<S3Response> {
        let mut delays = retry_delays().take(self.retries_max);
        let upload_time = Duration::from_secs(size / self.throttle.min_rate(MIN_RATE));
        loop {
            let result = match self.credentials.get(&self.runtime, wall_time()) {
                Ok(credentials) => self
                    .runtime
                    .block_on(S3Response::receive(request(&credentials), upload_time)),
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(io::Error::new(
                        error.kind(),
                        self.error_message(path, &error),
                    ));
                }
                Err(error) => Err(error.to_string()),
            };
            let (reason, retry_after) = match result {
                Ok(response)
                    if response.is_transient()
                        || (response.has_expired_token() && self.credentials.discard()) =>
                {
                    (
                        format!("{} {}", response.status, response.code),
                        response.retry_after,
                    )
                }
                Ok(response) => return Ok(response),
                Err(reason) => (reason, None),
            };
            match delays.next() {
                Some(delay) => std::thread::sleep(retry_after.unwrap_or_default().max(delay)),
                None => return Err(io::Error::other(self.error_message(path, reason))),
            }
        }
    }

    /// Like `send` without a body, but treats any status other than success as an error.
    fn send_ok(&self, path: &str, request: BuildRequest<'_>) -> io::Result<S3Response> {
        let response = self.send(path, 0, request)?;
        if response.status.is_success() {
            Ok(response)
        } else {
            Err(self.status_error(path, &response))
        }
    }

    fn status_error(&self, path: &str, response: &S3Response) -> io::Error {
        let S3Response {
            status,
            code,
            body,
            retry_after: _,
        } = response;
        let kind = match *status {
            StatusCode::NOT_FOUND => io::ErrorKind::NotFound,
            StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => io::ErrorKind::PermissionDenied,
            _ => io::ErrorKind::Other,
        };
        let text = String::from_utf8_lossy(body);
        let message = element(&text, "Message")
            .chars()
            .take(200)
            .collect::<String>();
        let hint = if response.has_expired_token() {
            "; the session token has expired, so update the secrets that hold the credentials"
        } else if matches!(
            code.as_str(),
            "PermanentRedirect" | "AuthorizationQueryParametersError"
        ) {
            "; set the bucket's region in the destination, as in s3://BUCKET/PREFIX?region=eu-central-1"
        } else if kind == io::ErrorKind::PermissionDenied {
            "; check that the access keys are correct and have access to this bucket"
        } else {
            ""
        };
        io::Error::new(
            kind,
            self.error_message(
                path,
                format!("the server returned {status} {code} {message}{hint}"),
            ),
        )
    }

    fn request<'a>(&self, method: Method, action: &impl S3Action<'a>) -> RequestBuilder {
        self.client.request(method, action.sign(SIGNATURE_TTL))
    }

    /// Downloads a file, or a byte range of it, by its path in the repository.
    fn get(&self, path: &str, range: Option<(u64, u64)>) -> io::Result<Bytes> {
        let object = format!("{}{path}", self.prefix);
        let request = |credentials: &Credentials| {
            let request = self.request(
                Method::GET,
                &self.bucket.get_object(Some(credentials), &object),
            );
            match range {
                Some((from, to)) => {
                    request.header(header::RANGE, format!("bytes={from}-{}", to - 1))
                }
                None => request,
            }
        };
        let response = self.send_ok(path, &request)?;
        match range {
            // A server may ignore the range and return the whole file.
            Some((from, to))
                if response.status == StatusCode::OK && response.body.len() as u64 >= to =>
            {
                Ok(response.body.slice(from as usize..to as usize))
            }
            Some((from, to)) if response.body.len() as u64 != to - from => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                self.error_message(path, "the file is truncated"),
            )),
            _ => Ok(response.body),
        }
    }

    /// Uploads a file, and replaces an existing one.
    fn put(&self, path: &str, content: &[Bytes]) -> io::Result<()> {
        let response = self.send_put(path, content, false)?;
        match response.status.is_success() {
            true => Ok(()),
            false => Err(self.status_error(path, &response)),
        }
    }

    /// Uploads a file unless it exists. Fails with `AlreadyExists` if it has other content.
    ///
    /// Some servers reject a conditional write, and others ignore the condition. The file is therefore also read before
    /// and after the upload, which detects most concurrent writers.
    fn put_new(&self, path: &str, content: &[Bytes]) -> io::Result<()> {
        match self.check_content(path, content) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            checked => return checked,
        }
        let status = self.send_put(path, content, true)?.status;
        if !status.is_success() && status != StatusCode::PRECONDITION_FAILED {
            self.put(path, content)?;
        }
        self.check_content(path, content)
    }

    /// Sends an upload. With `create_only`, it asks the server not to replace an existing file.
    fn send_put(&self, path: &str, content: &[Bytes], create_only: bool) -> io::Result<S3Response> {
        let object = format!("{}{path}", self.prefix);
        let mut digest = Md5::new();
        content.iter().for_each(|part| digest.update(part));
        let digest = STANDARD.encode(digest.finalize());
        let length: u64 = content.iter().map(|part| part.len() as u64).sum();
        let request = |credentials: &Credentials| {
            let mut put = self.bucket.put_object(Some(credentials), &object);
            put.headers_mut().insert("content-md5", digest.as_str());
            let throttle = self.throttle.clone();
            let body = futures_util::stream::iter(split_into_chunks(content)).then(move |chunk| {
                let delay = throttle.reserve(chunk.len());
                async move {
                    if !delay.is_zero() {
                        tokio::time::sleep(delay).await;
                    }
                    Ok::<_, io::Error>(chunk)
                }
            });
            let request = self
                .request(Method::PUT, &put)
                .header("content-md5", &digest)
                .header(header::CONTENT_LENGTH, length);
            let request = if create_only {
                request.header(header::IF_NONE_MATCH, "*")
            } else {
                request
            };
            request.body(reqwest::Body::wrap_stream(body))
        };
        self.send(path, length, &request)
    }

    /// Fails unless the file exists with exactly this content.
    fn check_content(&self, path: &str, content: &[Bytes]) -> io::Result<()> {
        if self.get(path, None)? == content.concat() {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            self.error_message(path, "the object already exists with different content"),
        ))
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        let object = format!("{}{path}", self.prefix);
        let request = |credentials: &Credentials| {
            self.request(
                Method::DELETE,
                &self.bucket.delete_object(Some(credentials), &object),
            )
        };
        let response = self.send(path, 0, &request)?;
        let gone = response.status.is_success() || response.status == StatusCode::NOT_FOUND;
        if gone {
            Ok(())
        } else {
            Err(self.status_error(path, &response))
        }
    }

    /// Lists the objects that start with `path`, as the rest of the key and the size.
    fn list_prefix(&self, path: &str) -> io::Result<Vec<(String, u64)>> {
        let full_prefix = format!("{}{path}", self.prefix);
        let mut found = Vec::new();
        self.list_pages(path, None, |page| {
            for object in &page.contents {
                let Some(rest) = object.key.strip_prefix(&full_prefix) else {
                    continue;
                };
                let size = object.size.ok_or_else(|| {
                    io::Error::other(
                        self.error_message(path, "the server's listing has no object sizes"),
                    )
                })?;
                found.push((rest.to_owned(), size));
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Lists the names of the directories directly below the prefix.
    pub fn list_directories(&self) -> io::Result<Vec<String>> {
        let mut found = Vec::new();
        self.list_pages("", Some("/"), |page| {
            let prefixes = page.common_prefixes.iter();
            let names = prefixes.filter_map(|common| common.prefix.strip_prefix(&self.prefix));
            found.extend(names.map(|name| name.trim_end_matches('/').to_owned()));
            Ok(())
        })?;
        Ok(found)
    }

    /// Passes each page of the listing of `path` to `visit`. Fails unless the server has returned all of them.
    fn list_pages(
        &self,
        path: &str,
        delimiter: Option<&str>,
        mut visit: impl FnMut(&ListObjectsV2Response) -> io::Result<()>,
    ) -> io::Result<()> {
        let full_prefix = format!("{}{path}", self.prefix);
        let mut cursor = Cursor::Start;
        loop {
            let request = |credentials: &Credentials| {
                let mut list = self.bucket.list_objects_v2(Some(credentials));
                list.with_prefix(full_prefix.as_str());
                if let Some(delimiter) = delimiter {
                    list.with_delimiter(delimiter);
                }
                match &cursor {
                    Cursor::Start => {}
                    Cursor::Token(token) => list.with_continuation_token(token.as_str()),
                    Cursor::AfterKey(key) => list.with_start_after(key.as_str()),
                }
                self.request(Method::GET, &list)
            };
            let body = self.send_ok(path, &request)?.body;
            let invalid = |error: &str| {
                io::Error::new(io::ErrorKind::InvalidData, self.error_message(path, error))
            };
            let Listing { page, is_truncated } =
                parse_listing(&body).map_err(|error| invalid(&error))?;
            visit(&page)?;
            // Some servers send no token. A key cannot continue a listing of directories.
            let last = page.contents.last().filter(|_| delimiter.is_none());
            let next = match page.next_continuation_token {
                Some(token) => Some(Cursor::Token(token)),
                None if is_truncated => last.map(|last| Cursor::AfterKey(last.key.clone())),
                None => return Ok(()),
            };
            cursor = next.filter(|next| *next != cursor).ok_or_else(|| {
                invalid("the server's listing is truncated, and cannot be continued")
            })?;
        }
    }
}

/// Returns the key of a WAL file. The timestamp is part of it, because buckets do not preserve file times.
fn wal_path(name: &str, file: &WalFile) -> String {
    format!("wal/{name}/{}.{}", file.path, file.at.0)
}

impl Storage for S3Storage {
    fn location(&self) -> String {
        format!("s3://{}/{}", self.bucket.name(), self.prefix)
    }

    /// A bucket has no directories.
    fn create(&self) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, kind: Kind) -> io::Result<Vec<(Id, u64)>> {
        if kind == Kind::Config {
            let found = self.list_prefix(kind.dir())?;
            return Ok(found
                .into_iter()
                .filter(|(rest, _)| rest.is_empty())
                .map(|(_, size)| (Id::default(), size))
                .collect());
        }
        let id = |rest: &str| {
            rest.rsplit('/')
                .next()
                .filter(|name| name.len() == 64)
                .and_then(|name| name.parse().ok())
        };
        let found = self.list_prefix(&format!("{}/", kind.dir()))?;
        Ok(found
            .into_iter()
            .filter_map(|(rest, size)| Some((id(&rest)?, size)))
            .collect())
    }

    fn read(&self, kind: Kind, id: &Id) -> io::Result<Bytes> {
        self.get(&kind.path(id), None)
    }

    fn read_part(&self, kind: Kind, id: &Id, offset: u64, length: usize) -> io::Result<Bytes> {
        if length == 0 {
            return Ok(Bytes::new());
        }
        self.get(&kind.path(id), Some((offset, offset + length as u64)))
    }

    /// All files but `config` are content-addressed, so overwriting them is harmless.
    fn write(&self, kind: Kind, id: &Id, content: Vec<Bytes>) -> io::Result<()> {
        match kind {
            Kind::Config => self.put_new(&kind.path(id), &content),
            _ => self.put(&kind.path(id), &content),
        }
    }

    fn remove(&self, kind: Kind, id: &Id) -> io::Result<()> {
        self.delete(&kind.path(id))
    }

    /// An interrupted upload leaves nothing behind.
    fn sweep(&self) -> io::Result<()> {
        Ok(())
    }

    fn list_wal(&self, name: &str) -> io::Result<Vec<WalFile>> {
        let file = |(rest, size): (String, u64)| {
            let (path, at) = rest.rsplit_once('.')?;
            Some(WalFile {
                at: Timestamp(at.parse().ok()?),
                path: path.to_owned(),
                size,
            })
            .filter(|file| is_valid_path(&file.path))
        };
        let mut found: Vec<WalFile> = self
            .list_prefix(&format!("wal/{name}/"))?
            .into_iter()
            .filter_map(file)
            .collect();
        found.sort();
        Ok(found)
    }

    fn read_wal(&self, name: &str, file: &WalFile) -> io::Result<Bytes> {
        // Request a range, so that a truncated file is detected.
        self.get(
            &wal_path(name, file),
            (file.size > 0).then_some((0, file.size)),
        )
    }

    fn write_wal(&self, name: &str, file: &WalFile, content: Bytes) -> io::Result<()> {
        self.put(&wal_path(name, file), &[content]) // the timestamp in the key implies the same content
    }

    fn remove_wal(&self, name: &str, file: &WalFile) -> io::Result<()> {
        self.delete(&wal_path(name, file))
    }
}
