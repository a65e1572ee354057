//! Downloads an artifact over the agent's server connection, resuming after interruptions.

use std::fs;
use std::io;
use std::time::Duration;

use optimus_common::Bytes;
use optimus_common::artifact::{ArtifactHead, ArtifactRequest, Digest};
use optimus_common::protocol::{Message, PeerRejection, VERSION_ARTIFACTS};
use optimus_host::bundle::compute_digest;
use optimus_host::telemetry::ErrorChain;
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::io::AsyncWriteExt as _;

use super::Artifacts;
use crate::network::ServerLink;

/// Time limit for a download, including the time the server needs to fetch the artifact itself.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum wait for the next data from the server.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum size of the response that precedes the file.
const HEAD_MAX: usize = 4 << 10;
/// Bytes read from the stream at a time.
const CHUNK_SIZE: usize = 256 << 10;

impl Artifacts {
    /// Downloads and verifies the whole file. Returns whether a build produced it. The error describes the last
    /// failure.
    pub(super) async fn fetch(&self, digest: Digest) -> Result<bool, String> {
        let clock = &self.env.clock;
        let mut link = self.link.subscribe();
        let mut last_error = "not connected to a server".to_owned();
        let fetched = async {
            loop {
                let Ok(server) = link
                    .wait_for(Option::is_some)
                    .await
                    .map(|link| link.clone())
                else {
                    std::future::pending().await
                };
                let Some(server) = server else { continue };
                match self.fetch_from(&server, digest).await {
                    Ok(built) => {
                        self.set_fetch_error(digest, None);
                        return built;
                    }
                    Err(error) => {
                        tracing::debug!(artifact = %digest, error, "failed to fetch an artifact; retrying");
                        self.set_fetch_error(digest, Some(error.clone()));
                        last_error = error;
                    }
                }
                clock.sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            built = fetched => return Ok(built),
            () = clock.sleep(FETCH_TIMEOUT) => {}
        }
        Err(format!(
            "artifact {digest} was not downloaded within {} minutes: {last_error}",
            FETCH_TIMEOUT.as_secs() / 60
        ))
    }

    async fn fetch_from(&self, server: &ServerLink, digest: Digest) -> Result<bool, String> {
        if server.version < VERSION_ARTIFACTS {
            return Err("the server is too old to serve artifacts".into());
        }
        let describe = |error: &(dyn std::error::Error + 'static)| ErrorChain(error).to_string();
        let write_error =
            |error: io::Error| format!("failed to write the artifact on this node: {error}");
        let path = self.partial_path(digest);
        let offset = fs::metadata(&path).map_or(0, |meta| meta.len());
        let (send, receive) = server
            .connection
            .open_bi()
            .await
            .map_err(|e| describe(&e))?;
        let mut writer = FrameWriter::new(send);
        let mut reader = FrameReader::new(receive, HEAD_MAX);
        let response = async {
            writer.send(ArtifactRequest { digest, offset }).await?;
            writer.finish()?;
            reader.next().await
        };
        // The server may have to fetch the artifact first.
        let head = match tokio::time::timeout(FETCH_TIMEOUT, response)
            .await
            .map_err(|_| "timed out waiting for the server")?
        {
            Ok(Some(Message::ArtifactHead(head))) => head,
            Ok(Some(Message::PeerRejection(PeerRejection { message, .. }))) => return Err(message),
            Ok(_) => return Err("unexpected response from the server".into()),
            Err(error) => return Err(describe(&error)),
        };
        let ArtifactHead { size, built } = head;
        let mut stream = reader.into_stream();
        let mut file = tokio::fs::OpenOptions::new()
            .append(true)
            .create(true)
            .open(&path)
            .await
            .map_err(write_error)?;
        let mut received = offset;
        self.set_progress(digest, Some((Bytes(received), size)));
        loop {
            let chunk = tokio::time::timeout(IDLE_TIMEOUT, stream.read_chunk(CHUNK_SIZE, true))
                .await
                .map_err(|_| "the server stopped responding")?;
            let Some(chunk) = chunk.map_err(|e| describe(&e))? else {
                break;
            };
            file.write_all(&chunk.bytes).await.map_err(write_error)?;
            received += chunk.bytes.len() as u64;
            if received > size.0 {
                break;
            }
            self.set_progress(digest, Some((Bytes(received), size)));
        }
        file.flush().await.map_err(write_error)?;
        drop(file);
        let checked = tokio::task::spawn_blocking({
            let path = path.clone();
            move || fs::File::open(path).and_then(compute_digest)
        });
        match checked.await.map_err(|e| describe(&e))? {
            Ok(found) if found == (digest, size) => Ok(built),
            Ok((_, found)) if found < size => {
                Err(format!("incomplete download: received {found} of {size}"))
            }
            Ok(_) => {
                fs::remove_file(&path).map_err(|e| describe(&e))?;
                Err("the downloaded artifact does not match its digest".into())
            }
            Err(error) => Err(describe(&error)),
        }
    }
}
