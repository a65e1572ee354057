//! Runs PHP scripts in a pool of FastCGI workers.

mod fastcgi;
mod pool;
mod variables;

use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::StreamExt as _;
use optimus_common::spec::php_site::MEMORY_LIMIT_VARIABLE;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncSeekExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;

pub(super) use self::pool::Pool;
use super::site::Script;

/// Maximum size of a request's body.
const BODY_MAX: u64 = 256 << 20;
/// Maximum size of a body that is kept in memory. A larger one goes to a temporary file.
const BODY_IN_MEMORY_MAX: usize = 64 << 10;
/// Maximum pause within a request's body.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// PHP's default `memory_limit`, in MiB.
const WORKER_MEMORY: u64 = 128;

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("the request is refused with status {0}")]
    Refused(StatusCode),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The way to the workers of a [`Pool`].
pub(super) struct Workers {
    socket: PathBuf,
    /// Requests wait here and not at the socket, so that those of clients who have left never run.
    idle: Arc<Semaphore>,
}

/// Returns the number of workers that fit into the replica's memory limit. Applications such as WordPress send
/// requests to themselves, so there are at least two.
pub(super) fn default_worker_count() -> u16 {
    let limit = std::env::var(MEMORY_LIMIT_VARIABLE).ok();
    let limit = limit.and_then(|mib| mib.parse::<u64>().ok());
    limit.map_or(4, |mib| (mib / WORKER_MEMORY).clamp(2, 64) as u16)
}

impl Workers {
    pub fn new(pool: &Pool, count: u16) -> Workers {
        Workers {
            socket: pool.socket(),
            idle: Arc::new(Semaphore::new(count.into())),
        }
    }

    pub async fn run(&self, root: &Path, script: &Script, request: Request) -> Response {
        match self.try_run(root, script, request).await {
            Ok(response) => response,
            Err(RequestError::Refused(status)) => super::error_page(status),
            Err(RequestError::Io(error)) => {
                super::log(&format!("cannot run {}: {error}", script.name));
                super::error_page(StatusCode::BAD_GATEWAY)
            }
        }
    }

    async fn try_run(
        &self,
        root: &Path,
        script: &Script,
        request: Request,
    ) -> Result<Response, RequestError> {
        let (head, body) = request.into_parts();
        let (length, body) = receive(body).await?;
        let variables = variables::of_request(&head, root, script, length);
        if !variables.iter().all(fastcgi::fits) {
            return Err(RequestError::Refused(
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            ));
        }
        let worker = self
            .idle
            .clone()
            .acquire_owned()
            .await
            .map_err(io::Error::other)?;
        let socket = UnixStream::connect(&self.socket).await?;
        Ok(fastcgi::exchange(socket, variables, body, worker).await?)
    }
}

/// Reads a whole body, because PHP needs its length, and so that a slow upload occupies no worker.
async fn receive(body: Body) -> Result<(u64, Box<dyn AsyncRead + Send + Unpin>), RequestError> {
    let announced = body.size_hint().lower();
    let mut chunks = body.into_data_stream();
    let mut length = 0;
    let mut buffer = Vec::new();
    let mut file: Option<File> = None;
    loop {
        if announced.max(length) > BODY_MAX {
            return Err(RequestError::Refused(StatusCode::PAYLOAD_TOO_LARGE));
        }
        let chunk = match tokio::time::timeout(RECEIVE_TIMEOUT, chunks.next()).await {
            Ok(Some(Ok(chunk))) => chunk,
            Ok(Some(Err(_))) => return Err(RequestError::Refused(StatusCode::BAD_REQUEST)),
            Ok(None) => break,
            Err(_) => return Err(RequestError::Refused(StatusCode::REQUEST_TIMEOUT)),
        };
        length += chunk.len() as u64;
        buffer.extend_from_slice(&chunk);
        if buffer.len() > BODY_IN_MEMORY_MAX {
            let file = match &mut file {
                Some(file) => file,
                empty => empty.insert(File::from_std(tempfile::tempfile()?)),
            };
            file.write_all(&buffer).await?;
            buffer.clear();
        }
    }
    let Some(mut file) = file else {
        return Ok((length, Box::new(Cursor::new(buffer))));
    };
    file.write_all(&buffer).await?;
    file.flush().await?;
    file.rewind().await?;
    Ok((length, Box::new(file)))
}
