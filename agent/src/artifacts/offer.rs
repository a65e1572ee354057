//! Uploads an artifact that was built on this node to a server.

use std::path::Path;
use std::time::Duration;

use optimus_common::protocol::{ArtifactOffer, ArtifactWanted, Message, Refused};
use optimus_host::telemetry::Chain;
use optimus_host::transport::{FrameReader, FrameWriter};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};

use super::{Artifacts, ServerLink};

/// Time limit for the upload, including replication to other servers.
const OFFERED_WITHIN: Duration = Duration::from_secs(900);
/// Maximum wait for a server, which may itself be waiting for the other servers.
const SILENT: Duration = Duration::from_secs(150);
const PAUSE: Duration = Duration::from_millis(500);
const ANSWER_MAX: usize = 4 << 10;
const STEP: usize = 256 << 10;

impl Artifacts {
    /// Uploads an artifact, retrying until a majority of servers has it. The error describes the last failure.
    pub async fn offer(&self, offer: &ArtifactOffer, file: &Path) -> Result<(), String> {
        let clock = &self.env.clock;
        let mut link = self.link.subscribe();
        let mut why = "not connected to a server".to_owned();
        let taken = async {
            loop {
                let Ok(server) = link.wait_for(Option::is_some).await.map(|link| link.clone()) else { std::future::pending().await };
                let Some(server) = server else { continue };
                match offer_to(&server, offer, file).await {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::debug!(artifact = %offer.digest, error, "an artifact was not taken; trying again");
                        why = error;
                    }
                }
                clock.sleep(PAUSE).await;
            }
        };
        tokio::select! {
            () = taken => return Ok(()),
            () = clock.sleep(OFFERED_WITHIN) => {}
        }
        Err(format!("the servers did not take what was made within {} minutes: {why}", OFFERED_WITHIN.as_secs() / 60))
    }
}

async fn offer_to(server: &ServerLink, offer: &ArtifactOffer, file: &Path) -> Result<(), String> {
    let text = |error: &(dyn std::error::Error + 'static)| Chain(error).to_string();
    let (send, receive) = server.connection.open_bi().await.map_err(|e| text(&e))?;
    let (mut writer, mut reader) = (FrameWriter::new(send), FrameReader::new(receive, ANSWER_MAX));
    writer.send(offer.clone()).await.map_err(|e| text(&e))?;
    let offset = match answer(&mut reader).await? {
        Message::ArtifactWanted(ArtifactWanted { offset }) => offset,
        _ => return Err("the server answered with something else".into()),
    };
    let mut file = tokio::fs::File::open(file).await.map_err(|e| text(&e))?;
    file.seek(std::io::SeekFrom::Start(offset)).await.map_err(|e| text(&e))?;
    let mut stream = writer.into_stream();
    let mut buffer = vec![0; STEP];
    loop {
        let n = file.read(&mut buffer).await.map_err(|e| text(&e))?;
        if n == 0 {
            break;
        }
        let written = tokio::time::timeout(SILENT, stream.write_all(&buffer[..n])).await;
        written.map_err(|_| "the server takes nothing")?.map_err(|e| text(&e))?;
    }
    stream.finish().map_err(|e| text(&e))?;
    match answer(&mut reader).await? {
        Message::ArtifactTaken(_) => Ok(()),
        _ => Err("the server answered with something else".into()),
    }
}

async fn answer(reader: &mut FrameReader) -> Result<Message, String> {
    match tokio::time::timeout(SILENT, reader.next()).await.map_err(|_| "the server fell silent")? {
        Ok(Some(Message::Refused(Refused { message, .. }))) => Err(message),
        Ok(Some(message)) => Ok(message),
        Ok(None) => Err("the server left".into()),
        Err(error) => Err(Chain(&error).to_string()),
    }
}
