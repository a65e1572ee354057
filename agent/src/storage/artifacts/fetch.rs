//! Downloads an artifact over the agent's server connection, resuming after interruptions.

use std::fs;
use std::io;
use std::time::Duration;

use optimus_common::Bytes;
use optimus_common::artifact::{ArtifactHead, ArtifactRequest, Digest, LayeredRequest};
use optimus_common::protocol::{Message, PeerRejection};
use optimus_host::bundle::compute_digest;
use optimus_host::telemetry::ErrorChain;
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::io::AsyncWriteExt as _;

use super::{ArtifactError, Artifacts};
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

/// The result of a download.
pub(super) enum Fetched {
    /// The whole file is in the directory of partial files, and verified.
    File { built: bool },
    /// The artifact consists of these layers, which must be fetched instead.
    Layers(Vec<Digest>),
}

impl Artifacts {
    /// Downloads `digest`, which is `artifact` or one of its layers. Progress is reported for `artifact`. The error
    /// describes the last failure.
    pub(super) async fn fetch(
        &self,
        artifact: Digest,
        digest: Digest,
    ) -> Result<Fetched, ArtifactError> {
        self.set_progress(artifact, Some((Bytes(0), Bytes(0))));
        let fetched = self.fetch_with_retries(artifact, digest).await;
        self.set_progress(artifact, None);
        fetched.map_err(ArtifactError)
    }

    async fn fetch_with_retries(
        &self,
        artifact: Digest,
        digest: Digest,
    ) -> Result<Fetched, String> {
        let mut was_damaged = false;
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
                match self
                    .fetch_from(&server, artifact, digest, &mut was_damaged)
                    .await
                {
                    Ok(fetched) => {
                        self.set_fetch_error(artifact, None);
                        return fetched;
                    }
                    Err(error) => {
                        tracing::debug!(artifact = %digest, error, "failed to fetch an artifact; retrying");
                        self.set_fetch_error(artifact, Some(error.clone()));
                        last_error = error;
                    }
                }
                clock.sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            fetched = fetched => return Ok(fetched),
            () = clock.sleep(FETCH_TIMEOUT) => {}
        }
        Err(format!(
            "artifact {digest} was not downloaded within {} minutes: {last_error}",
            FETCH_TIMEOUT.as_secs() / 60
        ))
    }

    async fn fetch_from(
        &self,
        server: &ServerLink,
        artifact: Digest,
        digest: Digest,
        was_damaged: &mut bool,
    ) -> Result<Fetched, String> {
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
        let request = LayeredRequest {
            request: ArtifactRequest { digest, offset },
            was_damaged: std::mem::take(was_damaged),
        };
        let response = async {
            writer.send(request).await?;
            writer.finish()?;
            reader.next().await
        };
        // The server may have to fetch the artifact first.
        let head = match tokio::time::timeout(FETCH_TIMEOUT, response)
            .await
            .map_err(|_| "timed out waiting for the server")?
        {
            Ok(Some(Message::ArtifactHead(head))) => head,
            Ok(Some(Message::LayerList(list))) if digest == artifact && !list.layers.is_empty() => {
                return Ok(Fetched::Layers(list.layers));
            }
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
        self.set_progress(artifact, Some((Bytes(received), size)));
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
            self.set_progress(artifact, Some((Bytes(received), size)));
        }
        file.flush().await.map_err(write_error)?;
        drop(file);
        let checked = tokio::task::spawn_blocking({
            let path = path.clone();
            move || fs::File::open(path).and_then(compute_digest)
        });
        match checked.await.map_err(|e| describe(&e))? {
            Ok(found) if found == (digest, size) => Ok(Fetched::File { built }),
            Ok((_, found)) if found < size => {
                Err(format!("incomplete download: received {found} of {size}"))
            }
            Ok(_) => {
                *was_damaged = true;
                fs::remove_file(&path).map_err(|e| describe(&e))?;
                Err("the downloaded artifact does not match its digest".into())
            }
            Err(error) => Err(describe(&error)),
        }
    }
}
