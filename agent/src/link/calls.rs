//! Dispatches requests from the server. Each arrives on its own stream.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::Metric;
use optimus_common::attach::{AttachExit, AttachRequest, STREAM_CHUNK_MAX, channel};
use optimus_common::backup::BackupRequest;
use optimus_common::protocol::{
    Attach, BackupEventFrame, BackupRequestFrame, Blob, BuildRequest, BuildRequestFrame,
    BuildUpdateFrame, DiskRequest, DiskResponse, HostSecurityResponse, ImageRequest, ImageResponse,
    Message, OtlpStatusResponse, PeerRejection, PrefetchRequestFrame, PrefetchResponseFrame,
    Scrape, ScrapeRequest, StreamChunk, VolumeDeleteResponse,
};
use optimus_common::reason::code;
use optimus_common::usage::{HistoryRequest, HistoryResponse};
use optimus_host::telemetry::ErrorChain;
use optimus_host::transport::{FrameError, FrameReader, FrameWriter};

use tokio::sync::mpsc;

use super::handler::Handlers;
use super::logs;
use crate::attach::{AttachChannels, CHUNK_QUEUE_MAX};
use crate::metrics::history::{Query, Subject};

/// Maximum request size. The largest request is a pull of logs, with its cursors.
const REQUEST_MAX: usize = optimus_common::protocol::LOG_PULL_FRAME_MAX;
/// Allowance for frame overhead beyond a chunk's payload.
const CHUNK_OVERHEAD: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves one stream opened by the server.
pub(super) async fn serve(
    handlers: Arc<Handlers>,
    send: quinn::SendStream,
    receive: quinn::RecvStream,
) {
    let mut writer = FrameWriter::new(send);
    let mut reader = FrameReader::new(receive, REQUEST_MAX);
    let result = match tokio::time::timeout(REQUEST_TIMEOUT, reader.next()).await {
        Ok(Ok(Some(Message::LogRequest(request)))) => {
            logs::stream_response(|out| handlers.logs.logs(request, out), &mut writer).await
        }
        Ok(Ok(Some(Message::LogSearch(search)))) => {
            logs::stream_response(|out| handlers.logs.logs(search.into(), out), &mut writer).await
        }
        Ok(Ok(Some(Message::LogPullRequest(request)))) => {
            logs::pull(&*handlers.logs, request, &mut writer).await
        }
        Ok(Ok(Some(Message::HistoryRequest(request)))) => {
            history(&handlers, request, &mut writer).await
        }
        Ok(Ok(Some(Message::ScrapeRequest(request)))) => {
            scrapes(&handlers, request, &mut writer).await
        }
        Ok(Ok(Some(Message::Attach(request)))) => {
            return attach(&handlers, request, reader, writer).await;
        }
        Ok(Ok(Some(Message::RepositoryServe(at)))) => {
            return handlers.backups.serve_repository(at, reader, writer).await;
        }
        Ok(Ok(Some(Message::BuildLogRequest(request)))) => {
            logs::stream_response(|out| handlers.builds.build_log(request, out), &mut writer).await
        }
        Ok(Ok(Some(Message::BuildRequestFrame(BuildRequestFrame {
            request: build_request,
        })))) => match build_request.decode() {
            Ok(build_request) => build(&handlers, build_request, &mut writer).await,
            Err(error) => refuse(&mut writer, code::BAD_REQUEST.code, error.to_string()).await,
        },
        Ok(Ok(Some(Message::BackupRequestFrame(BackupRequestFrame {
            request: backup_request,
        })))) => match backup_request.decode() {
            Ok(backup_request) => backup(&handlers, backup_request, &mut writer).await,
            Err(error) => refuse(&mut writer, code::BAD_REQUEST.code, error.to_string()).await,
        },
        Ok(Ok(Some(Message::PrefetchRequestFrame(PrefetchRequestFrame { spec })))) => {
            match spec.decode() {
                Ok(spec) => {
                    let error = handlers.prefetch.prefetch(spec).await.err();
                    let sent = writer.send(PrefetchResponseFrame { error }).await;
                    sent.and_then(|()| writer.finish())
                }
                Err(error) => refuse(&mut writer, code::BAD_REQUEST.code, error.to_string()).await,
            }
        }
        Ok(Ok(Some(Message::ImageRequest(ImageRequest { spec })))) => match spec.decode() {
            Ok(spec) => {
                let inspection = Blob::encode(&handlers.prefetch.inspect_image(spec).await);
                let sent = writer.send(ImageResponse { inspection }).await;
                sent.and_then(|()| writer.finish())
            }
            Err(error) => refuse(&mut writer, code::BAD_REQUEST.code, error.to_string()).await,
        },
        Ok(Ok(Some(Message::OtlpStatusRequest(_)))) => {
            let sent = writer
                .send(OtlpStatusResponse {
                    progress: Blob::encode(&handlers.otlp.otlp_progress()),
                })
                .await;
            sent.and_then(|()| writer.finish())
        }
        Ok(Ok(Some(Message::VolumeDeleteRequest(volume)))) => {
            let error = handlers.volumes.erase_volume(volume).await.err();
            let sent = writer.send(VolumeDeleteResponse { error }).await;
            sent.and_then(|()| writer.finish())
        }
        Ok(Ok(Some(Message::DiskRequest(request)))) => disk(&handlers, request, &mut writer).await,
        Ok(Ok(Some(Message::HostSecurityRequest(_)))) => {
            let report = Blob::encode(&handlers.host_security.host_security().await);
            let sent = writer.send(HostSecurityResponse { report }).await;
            sent.and_then(|()| writer.finish())
        }
        Ok(Ok(Some(_))) => {
            refuse(
                &mut writer,
                code::BAD_REQUEST.code,
                "this agent does not support the request".into(),
            )
            .await
        }
        Ok(Ok(None)) | Err(_) => Ok(()),
        Ok(Err(error)) if error.is_violation() => {
            let text = ErrorChain(&error).to_string();
            refuse(&mut writer, code::BAD_REQUEST.code, text).await
        }
        Ok(Err(error)) => Err(error),
    };
    if let Err(error) = result {
        tracing::debug!(error = %ErrorChain(&error), "a response ended early"); // the requester left or the connection closed
    }
}

pub(super) async fn refuse(
    writer: &mut FrameWriter,
    code: &str,
    message: String,
) -> Result<(), FrameError> {
    writer
        .send(PeerRejection {
            code: code.into(),
            message,
        })
        .await?;
    writer.finish()
}

async fn disk(
    handlers: &Handlers,
    request: DiskRequest,
    writer: &mut FrameWriter,
) -> Result<(), FrameError> {
    let result = match request.task.decode() {
        Ok(task) => handlers.disk.disk(task).await,
        Err(error) => Err(std::io::Error::other(error)),
    };
    match result {
        Ok(usage) => {
            let usage = Blob::encode(&usage);
            writer.send(DiskResponse { usage }).await?;
            writer.finish()
        }
        Err(error) => refuse(writer, code::BAD_REQUEST.code, error.to_string()).await,
    }
}

/// Serves an attach session: relays input and output, and finally sends the exit status.
async fn attach(
    handlers: &Handlers,
    request: Attach,
    mut reader: FrameReader,
    mut writer: FrameWriter,
) {
    let Attach {
        alloc,
        request: attach_request,
    } = request;
    let (input_tx, from_client) = mpsc::channel(CHUNK_QUEUE_MAX);
    let (to_client, mut output_rx) = mpsc::channel(CHUNK_QUEUE_MAX);
    reader.set_limit(STREAM_CHUNK_MAX + CHUNK_OVERHEAD);
    // Dropping `input_tx` signals to the session that the client has disconnected.
    let read = async move {
        while let Ok(Some(Message::StreamChunk(chunk))) = reader.next().await {
            if input_tx.send(chunk).await.is_err() {
                break; // the session is over; only its result remains to be sent
            }
        }
    };
    let write = async move {
        while let Some(chunk) = output_rx.recv().await {
            writer.send(chunk).await?;
        }
        Ok::<_, FrameError>(writer)
    };
    let work = async move {
        match attach_request.decode::<AttachRequest>() {
            Ok(attach_request) => {
                handlers
                    .attach
                    .attach(
                        alloc,
                        attach_request,
                        AttachChannels {
                            from_client,
                            to_client,
                        },
                    )
                    .await
            }
            Err(_) => AttachExit::Error(
                "this agent does not support the request; it is older than the server".to_owned(),
            ),
        }
    };
    let both = async {
        let (end, writer) = tokio::join!(work, write);
        let mut writer = writer?;
        writer
            .send(StreamChunk {
                channel: channel::END,
                bytes: serde_json::to_vec(&end).unwrap_or_default(),
            })
            .await?;
        writer.finish()?;
        writer.stopped().await;
        Ok::<_, FrameError>(())
    };
    let ended = tokio::select! {
        ended = both => ended,
        () = async { read.await; std::future::pending().await } => Ok(()),
    };
    if let Err(error) = ended {
        tracing::debug!(%alloc, error = %ErrorChain(&error), "an attached client disconnected");
    }
}

async fn backup(
    handlers: &Handlers,
    backup_request: BackupRequest,
    writer: &mut FrameWriter,
) -> Result<(), FrameError> {
    let (updates_tx, mut updates_rx) = mpsc::channel(1);
    let producing = handlers.backups.backup(backup_request, updates_tx);
    let sending = async {
        while let Some(event) = updates_rx.recv().await {
            writer
                .send(BackupEventFrame {
                    event: Blob::encode(&event),
                })
                .await?;
        }
        writer.finish()
    };
    let ((), sent) = tokio::join!(producing, sending);
    sent
}

/// Streams build updates. Returns as soon as the requester disconnects, so that an abandoned build can be detected.
async fn build(
    handlers: &Handlers,
    request: BuildRequest,
    writer: &mut FrameWriter,
) -> Result<(), FrameError> {
    let (updates_tx, mut updates_rx) = mpsc::channel(1);
    let producing = handlers.builds.build(request, updates_tx);
    let sending = async {
        loop {
            let update = tokio::select! {
                update = updates_rx.recv() => update,
                () = writer.stopped() => return Ok(()),
            };
            match update {
                Some(update) => {
                    writer
                        .send(BuildUpdateFrame {
                            update: Blob::encode(&update),
                        })
                        .await?
                }
                None => return writer.finish(),
            }
        }
    };
    tokio::select! {
        sent = sending => sent,
        () = async { producing.await; std::future::pending().await } => Ok(()),
    }
}

async fn history(
    handlers: &Handlers,
    request: HistoryRequest,
    writer: &mut FrameWriter,
) -> Result<(), FrameError> {
    let HistoryRequest {
        alloc,
        metrics,
        from,
        to,
        step,
    } = request;
    let supported: Vec<Metric> = metrics
        .iter()
        .filter_map(|id| Metric::from_id(*id))
        .collect();
    if supported.len() != metrics.len() {
        return refuse(
            writer,
            code::BAD_REQUEST.code,
            "this agent does not support all of the requested metrics".into(),
        )
        .await;
    }
    let query = Query {
        subject: alloc.map_or(Subject::Host, Subject::Alloc),
        metrics: supported,
        from,
        to,
        step,
    };
    match handlers.metrics.history(query).await {
        Ok(Ok(series)) => {
            writer.send(HistoryResponse { series }).await?;
            writer.finish()
        }
        Ok(Err(error)) => refuse(writer, code::BAD_REQUEST.code, error.to_string()).await,
        Err(error) => refuse(writer, code::INTERNAL.code, error.to_string()).await,
    }
}

/// Sends one frame for each replica, so that only one copy of a scrape is in memory at a time.
async fn scrapes(
    handlers: &Handlers,
    request: ScrapeRequest,
    writer: &mut FrameWriter,
) -> Result<(), FrameError> {
    for alloc in request.allocs {
        let Some(scrape) = handlers.metrics.scrape(alloc) else {
            continue;
        };
        let families = if request.with_samples {
            scrape.families.clone()
        } else {
            vec![]
        };
        writer
            .send(Scrape {
                families,
                error: scrape.error.clone(),
                ..*scrape
            })
            .await?;
    }
    writer.finish()
}
