//! Serves the streams that agents open: artifact downloads for replicas, uploads of build output, and access to
//! [`repositories`] on other nodes.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::NodeId;
use optimus_common::artifact::{ArtifactHead, ArtifactRequest, Digest, LayerList, LayeredRequest};
use optimus_common::protocol::{
    ArtifactAccept, ArtifactAck, ArtifactOffer, LayeredOffer, Message, PeerRejection,
};
use optimus_common::reason::code;
use optimus_core::state::ArtifactProvenance;
use optimus_host::failpoint;
use optimus_host::telemetry::ErrorChain;
use optimus_host::transport::{FrameReader, FrameWriter, HANDSHAKE_TIMEOUT};
use quinn::{Connection, RecvStream, SendStream};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::task::JoinSet;

use super::{Shared, repositories};
use crate::artifacts::{Artifacts, ObtainError, ReceiveError, is_building_on};

/// Maximum size of a stream's first frame.
const REQUEST_MAX: usize = 4 << 10;
/// Bytes read from disk at a time.
const CHUNK_SIZE: usize = 256 << 10;
/// A transfer is aborted if the agent stalls it for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for replicating build output to a majority of servers. The agent then offers it again.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Serves one agent's streams until its session ends.
pub(super) async fn serve(shared: &Arc<Shared>, connection: &Connection, node: NodeId) {
    let Some(artifacts) = shared.artifacts.get() else {
        return std::future::pending().await;
    };
    let mut stream_tasks = JoinSet::new(); // dropped with the session, which aborts the tasks; the transport bounds their number
    loop {
        tokio::select! {
            stream = connection.accept_bi() => match stream {
                Ok((send, receive)) => drop(stream_tasks.spawn(serve_stream(shared.clone(), artifacts.clone(), node, send, receive))),
                Err(_) => return std::future::pending().await, // the session's reader reports the cause
            },
            Some(ended) = stream_tasks.join_next() => if ended.is_err_and(|e| e.is_panic()) {
                tracing::error!(%node, "agent request handler panicked");
            },
        }
    }
}

async fn serve_stream(
    shared: Arc<Shared>,
    artifacts: Arc<Artifacts>,
    node: NodeId,
    send: SendStream,
    receive: RecvStream,
) {
    let mut writer = FrameWriter::new(send);
    let mut reader = FrameReader::new(receive, REQUEST_MAX);
    let download = match tokio::time::timeout(HANDSHAKE_TIMEOUT, reader.next()).await {
        Ok(Ok(Some(Message::LayeredRequest(LayeredRequest {
            request,
            was_damaged,
        })))) => {
            if was_damaged && Artifacts::is_needed_by(&shared.store.state(), node, request.digest) {
                artifacts.verify(request.digest).await;
            }
            start_download(&shared, &artifacts, node, request, &mut writer).await
        }
        Ok(Ok(Some(Message::RepositoryOpen(request)))) => {
            return repositories::open(&shared, node, request, reader, writer).await;
        }
        Ok(Ok(Some(Message::ArtifactOffer(offer)))) => {
            let received = receive_upload(
                &shared,
                &artifacts,
                node,
                offer,
                vec![],
                reader,
                &mut writer,
            )
            .await;
            return answer_offer(received, writer).await;
        }
        Ok(Ok(Some(Message::LayeredOffer(LayeredOffer { offer, layers })))) => {
            let received = receive_upload(
                &shared,
                &artifacts,
                node,
                offer,
                layers,
                reader,
                &mut writer,
            )
            .await;
            return answer_offer(received, writer).await;
        }
        Ok(Ok(Some(_))) => Err((
            &code::BAD_REQUEST,
            "this server does not support the request".to_owned(),
        )),
        _ => return, // the agent disconnected
    };
    let (file, offset) = match download {
        Ok(Some(download)) => download,
        Ok(None) => return drop(writer.finish()), // the agent may have disconnected
        Err((code, message)) => {
            let refused = PeerRejection {
                code: code.code.into(),
                message,
            };
            let _ = writer.send(refused).await.and_then(|()| writer.finish()); // the agent may have disconnected
            return;
        }
    };
    if let Err(error) = send_file(file, offset, writer.into_stream()).await {
        tracing::debug!(%node, %error, "artifact download was interrupted");
    }
}

type Rejection = (&'static optimus_common::reason::Code, String);

async fn answer_offer(received: Result<(), Rejection>, mut writer: FrameWriter) {
    let sent = match received {
        Ok(()) => writer.send(ArtifactAck {}).await,
        Err((code, message)) => {
            let code = code.code.into();
            writer.send(PeerRejection { code, message }).await
        }
    };
    let _ = sent.and_then(|()| writer.finish()); // if the agent has disconnected, it repeats the offer
}

/// Sends the header of a requested artifact, and returns its file and the offset. For an artifact of several layers, sends their
/// list instead. An agent may download only the artifacts that its node needs.
async fn start_download(
    shared: &Shared,
    artifacts: &Artifacts,
    node: NodeId,
    request: ArtifactRequest,
    writer: &mut FrameWriter,
) -> Result<Option<(File, u64)>, Rejection> {
    let ArtifactRequest { digest, offset } = request;
    let state = shared.store.state();
    if !Artifacts::is_needed_by(&state, node, digest) {
        return Err((
            &code::NOT_FOUND,
            format!("no replica on this node uses artifact {digest}"),
        ));
    }
    let unavailable = |error: ObtainError| (&code::SERVER_BEHIND, ErrorChain(&error).to_string());
    let row =
        (state.artifacts.get(&digest)).ok_or_else(|| unavailable(ObtainError::Unknown(digest)))?;
    let unsent = |error| (&code::INTERNAL, ErrorChain(&error).to_string());
    if let layers @ [_, ..] = row.layers() {
        let layers = layers.to_vec();
        writer.send(LayerList { layers }).await.map_err(unsent)?;
        return Ok(None);
    }
    let file = artifacts.obtain(digest).await.map_err(unavailable)?.0;
    if offset > row.size.0 {
        return Err((
            &code::BAD_REQUEST,
            format!(
                "the offset is beyond the end of artifact {digest} ({} bytes)",
                row.size.0
            ),
        ));
    }
    let head = ArtifactHead {
        size: row.size,
        built: row.provenance.is_some(),
    };
    writer.send(head).await.map_err(unsent)?;
    Ok(Some((file, offset)))
}

/// Sends a file from `offset` on.
async fn send_file(file: File, offset: u64, mut stream: SendStream) -> std::io::Result<()> {
    let mut buffer = vec![0; CHUNK_SIZE];
    let mut file = tokio::fs::File::from_std(file);
    file.seek(std::io::SeekFrom::Start(offset)).await?;
    while let n @ 1.. = file.read(&mut buffer).await? {
        tokio::time::timeout(STALL_TIMEOUT, stream.write_all(&buffer[..n])).await??;
    }
    Ok(stream.finish()?)
}

/// Rejects an offer that the agent may repeat.
fn conflict(error: impl std::error::Error + 'static) -> Rejection {
    (&code::CONFLICT, ErrorChain(&error).to_string())
}

fn receive_error(error: ReceiveError) -> Rejection {
    match error.is_disk_full() {
        true => (&code::SERVER_DISK_FULL, ErrorChain(&error).to_string()),
        false => conflict(error),
    }
}

/// Receives the output of an agent's build, or one of its layers, and waits until a majority of servers hold it.
async fn receive_upload(
    shared: &Shared,
    artifacts: &Artifacts,
    node: NodeId,
    offer: ArtifactOffer,
    layers: Vec<Digest>,
    reader: FrameReader,
    writer: &mut FrameWriter,
) -> Result<(), Rejection> {
    let ArtifactOffer {
        build,
        digest,
        size,
    } = offer;
    let reject = |why: &str| (&code::CONFLICT, why.to_owned());
    let state = shared.store.state();
    let build = state
        .builds
        .get(&build)
        .filter(|row| is_building_on(row, node))
        .ok_or_else(|| reject("the build is not running on this node"))?;
    if !layers.is_empty() {
        let project = build.key.project.clone();
        let checked = artifacts.check_layers((digest, size), layers.clone(), project);
        checked.await.map_err(conflict)?;
    }
    if layers.is_empty() && artifacts.files.complete_size(digest) != Some(size) {
        let offset = artifacts.files.received(digest).0.min(size.0);
        let mut upload = artifacts
            .receive(digest, size, offset)
            .await
            .map_err(receive_error)?;
        writer
            .send(ArtifactAccept { offset })
            .await
            .map_err(conflict)?;
        let mut stream = reader.into_stream();
        loop {
            let chunk = tokio::time::timeout(STALL_TIMEOUT, stream.read_chunk(CHUNK_SIZE, true))
                .await
                .map_err(|_| reject("the upload from the agent stalled"))?;
            let Some(chunk) = chunk.map_err(conflict)? else {
                break;
            };
            upload.write(&chunk.bytes).await.map_err(receive_error)?;
            failpoint::hit(failpoint::ARTIFACT_STEP);
        }
        if !upload.finish().await.map_err(receive_error)? {
            return Err(reject("the upload is incomplete"));
        }
    } else {
        let accept = ArtifactAccept { offset: size.0 };
        writer.send(accept).await.map_err(conflict)?;
    }
    failpoint::hit(failpoint::ARTIFACT_STEP);
    let provenance = ArtifactProvenance {
        source: build.source,
        plan: build.digest,
        tools: Default::default(),
        layers,
    };
    artifacts
        .register_held(digest, size, Some(provenance))
        .await
        .map_err(conflict)?;
    let stored =
        tokio::time::timeout(REPLICATION_TIMEOUT, artifacts.wait_until_stored(digest)).await;
    stored
        .map_err(|_| reject("the artifact is not yet replicated to a majority of servers"))?
        .map_err(conflict)
}
