//! Uploads an artifact that was built on this node to a server.

use std::path::Path;
use std::time::Duration;

use optimus_common::protocol::{ArtifactAccept, ArtifactOffer, Message, PeerRejection};
use optimus_host::telemetry::ErrorChain;
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};

use super::Artifacts;
use crate::network::ServerLink;

/// Time limit for the upload, including replication to other servers.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum wait for a server, which may itself be waiting for the other servers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const RESPONSE_MAX: usize = 4 << 10;
const CHUNK_SIZE: usize = 256 << 10;

impl Artifacts {
    /// Uploads an artifact, retrying until a majority of servers has it. The error describes the last failure.
    pub async fn upload(&self, offer: &ArtifactOffer, file: &Path) -> Result<(), String> {
        let clock = &self.env.clock;
        let mut link = self.link.subscribe();
        let mut last_error = "not connected to a server".to_owned();
        let uploaded = async {
            loop {
                let Ok(server) = link
                    .wait_for(Option::is_some)
                    .await
                    .map(|link| link.clone())
                else {
                    std::future::pending().await
                };
                let Some(server) = server else { continue };
                match upload_to(&server, offer, file).await {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::debug!(artifact = %offer.digest, error, "failed to upload an artifact; retrying");
                        last_error = error;
                    }
                }
                clock.sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            () = uploaded => return Ok(()),
            () = clock.sleep(UPLOAD_TIMEOUT) => {}
        }
        Err(format!(
            "the build artifact was not uploaded to the servers within {} minutes: {last_error}",
            UPLOAD_TIMEOUT.as_secs() / 60
        ))
    }
}

async fn upload_to(server: &ServerLink, offer: &ArtifactOffer, file: &Path) -> Result<(), String> {
    let describe = |error: &(dyn std::error::Error + 'static)| ErrorChain(error).to_string();
    let (send, receive) = server
        .connection
        .open_bi()
        .await
        .map_err(|e| describe(&e))?;
    let mut writer = FrameWriter::new(send);
    let mut reader = FrameReader::new(receive, RESPONSE_MAX);
    writer.send(offer.clone()).await.map_err(|e| describe(&e))?;
    let offset = match read_response(&mut reader).await? {
        Message::ArtifactAccept(ArtifactAccept { offset }) => offset,
        _ => return Err("unexpected response from the server".into()),
    };
    let mut file = tokio::fs::File::open(file)
        .await
        .map_err(|e| describe(&e))?;
    file.seek(std::io::SeekFrom::Start(offset))
        .await
        .map_err(|e| describe(&e))?;
    let mut stream = writer.into_stream();
    let mut buffer = vec![0; CHUNK_SIZE];
    loop {
        let n = file.read(&mut buffer).await.map_err(|e| describe(&e))?;
        if n == 0 {
            break;
        }
        let written = tokio::time::timeout(IDLE_TIMEOUT, stream.write_all(&buffer[..n])).await;
        written
            .map_err(|_| "timed out sending data to the server")?
            .map_err(|e| describe(&e))?;
    }
    stream.finish().map_err(|e| describe(&e))?;
    match read_response(&mut reader).await? {
        Message::ArtifactAck(_) => Ok(()),
        _ => Err("unexpected response from the server".into()),
    }
}

async fn read_response(reader: &mut FrameReader) -> Result<Message, String> {
    match tokio::time::timeout(IDLE_TIMEOUT, reader.next())
        .await
        .map_err(|_| "the server stopped responding")?
    {
        Ok(Some(Message::PeerRejection(PeerRejection { message, .. }))) => Err(message),
        Ok(Some(message)) => Ok(message),
        Ok(None) => Err("the server closed the stream".into()),
        Err(error) => Err(ErrorChain(&error).to_string()),
    }
}
