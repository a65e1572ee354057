//! Dispatches requests from the server. Each arrives on its own stream.

use std::sync::Arc;
use std::time::Duration;

use optimus_common::Metric;
use optimus_common::attach::{Ask, End, PIECE_MAX, channel};
use optimus_common::backup::Order;
use optimus_common::build;
use optimus_common::protocol::{
    Attach, BackupOrder, BackupWord, Blob, BuildOrder, BuildWord, Fetch, Fetched, Message, Piece, Refused, VolumeErased,
};
use optimus_common::reason::code;
use optimus_common::usage::{HistoryAnswer, HistoryRequest};
use optimus_host::telemetry::Chain;
use optimus_host::transport::{FrameError, FrameReader, FrameWriter};

use tokio::sync::mpsc;

use super::logs;
use crate::attach::{PIECES_WAITING, Pieces};
use crate::metrics::history::{Query, Subject};
use crate::workloads::Workloads;

/// Maximum request size. The largest request is an exec command.
const REQUEST_MAX: usize = 64 << 10;
/// Allowance for frame overhead beyond a chunk's payload.
const PIECE_HEAD: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves one stream opened by the server.
pub(super) async fn serve(workloads: Arc<dyn Workloads>, send: quinn::SendStream, receive: quinn::RecvStream) {
    let mut writer = FrameWriter::new(send);
    let mut reader = FrameReader::new(receive, REQUEST_MAX);
    let result = match tokio::time::timeout(REQUEST_TIMEOUT, reader.next()).await {
        Ok(Ok(Some(Message::LogRequest(request)))) => logs::answer(|out| workloads.logs(request, out), &mut writer).await,
        Ok(Ok(Some(Message::LogSearch(search)))) => logs::answer(|out| workloads.logs(search.into(), out), &mut writer).await,
        Ok(Ok(Some(Message::HistoryRequest(request)))) => history(&workloads, request, &mut writer).await,
        Ok(Ok(Some(Message::Attach(request)))) => return attach(&workloads, request, reader, writer).await,
        Ok(Ok(Some(Message::RepositoryServe(at)))) => return workloads.keep(at, reader, writer).await,
        Ok(Ok(Some(Message::BuildLogRequest(request)))) => logs::answer(|out| workloads.build_log(request, out), &mut writer).await,
        Ok(Ok(Some(Message::BuildOrder(BuildOrder { ask })))) => match ask.open() {
            Ok(ask) => build(&workloads, ask, &mut writer).await,
            Err(error) => refuse(&mut writer, code::BAD_REQUEST.code, error.to_string()).await,
        },
        Ok(Ok(Some(Message::BackupOrder(BackupOrder { order })))) => match order.open() {
            Ok(order) => backup(&workloads, order, &mut writer).await,
            Err(error) => refuse(&mut writer, code::BAD_REQUEST.code, error.to_string()).await,
        },
        Ok(Ok(Some(Message::Fetch(Fetch { spec })))) => match spec.open() {
            Ok(spec) => {
                let error = workloads.fetch(spec).await.err();
                let sent = writer.send(Fetched { error }).await;
                sent.and_then(|()| writer.finish())
            }
            Err(error) => refuse(&mut writer, code::BAD_REQUEST.code, error.to_string()).await,
        },
        Ok(Ok(Some(Message::VolumeErase(volume)))) => {
            let error = workloads.erase(volume).await.err();
            let sent = writer.send(VolumeErased { error }).await;
            sent.and_then(|()| writer.finish())
        }
        Ok(Ok(Some(_))) => refuse(&mut writer, code::BAD_REQUEST.code, "this agent does not know the request".into()).await,
        Ok(Ok(None)) | Err(_) => Ok(()),
        Ok(Err(error)) if error.is_violation() => {
            let text = Chain(&error).to_string();
            refuse(&mut writer, code::BAD_REQUEST.code, text).await
        }
        Ok(Err(error)) => Err(error),
    };
    if let Err(error) = result {
        tracing::debug!(error = %Chain(&error), "an answer ended early"); // the requester left or the connection closed
    }
}

pub(super) async fn refuse(writer: &mut FrameWriter, code: &str, message: String) -> Result<(), FrameError> {
    writer.send(Refused { code: code.into(), message }).await?;
    writer.finish()
}

/// Serves an attach session: relays input and output, and finally sends the exit status.
async fn attach(workloads: &Arc<dyn Workloads>, request: Attach, mut reader: FrameReader, mut writer: FrameWriter) {
    let Attach { alloc, ask } = request;
    let (give, from_client) = mpsc::channel(PIECES_WAITING);
    let (to_client, mut take) = mpsc::channel(PIECES_WAITING);
    reader.set_limit(PIECE_MAX + PIECE_HEAD);
    // Dropping `input_tx` signals to the session that the client has disconnected.
    let read = async move {
        while let Ok(Some(Message::Piece(piece))) = reader.next().await {
            if give.send(piece).await.is_err() {
                break; // the session is over; only its result remains to be sent
            }
        }
    };
    let write = async move {
        while let Some(piece) = take.recv().await {
            writer.send(piece).await?;
        }
        Ok::<_, FrameError>(writer)
    };
    let work = async move {
        match ask.open::<Ask>() {
            Ok(ask) => workloads.attach(alloc, ask, Pieces { from_client, to_client }).await,
            Err(_) => End::Error("this agent does not know what is asked; it is older than the server".to_owned()),
        }
    };
    let both = async {
        let (end, writer) = tokio::join!(work, write);
        let mut writer = writer?;
        writer.send(Piece { channel: channel::END, bytes: serde_json::to_vec(&end).unwrap_or_default() }).await?;
        writer.finish()?;
        writer.stopped().await;
        Ok::<_, FrameError>(())
    };
    let ended = tokio::select! {
        ended = both => ended,
        () = async { read.await; std::future::pending().await } => Ok(()),
    };
    if let Err(error) = ended {
        tracing::debug!(%alloc, error = %Chain(&error), "one who was inside a copy has left");
    }
}

async fn backup(workloads: &Arc<dyn Workloads>, order: Order, writer: &mut FrameWriter) -> Result<(), FrameError> {
    let (say, mut said) = mpsc::channel(1);
    let telling = workloads.backup(order, say);
    let sending = async {
        while let Some(line) = said.recv().await {
            writer.send(BackupWord { line: Blob::of(&line) }).await?;
        }
        writer.finish()
    };
    let ((), sent) = tokio::join!(telling, sending);
    sent
}

/// Streams build updates. Returns as soon as the requester disconnects, so that an abandoned build can be detected.
async fn build(workloads: &Arc<dyn Workloads>, ask: build::Ask, writer: &mut FrameWriter) -> Result<(), FrameError> {
    let (say, mut said) = mpsc::channel(1);
    let telling = workloads.build(ask, say);
    let sending = async {
        loop {
            let word = tokio::select! {
                word = said.recv() => word,
                () = writer.stopped() => return Ok(()),
            };
            match word {
                Some(word) => writer.send(BuildWord { word: Blob::of(&word) }).await?,
                None => return writer.finish(),
            }
        }
    };
    tokio::select! {
        sent = sending => sent,
        () = async { telling.await; std::future::pending().await } => Ok(()),
    }
}

async fn history(workloads: &Arc<dyn Workloads>, request: HistoryRequest, writer: &mut FrameWriter) -> Result<(), FrameError> {
    let HistoryRequest { alloc, metrics, from, to, step } = request;
    let known: Vec<Metric> = metrics.iter().filter_map(|id| Metric::from_id(*id)).collect();
    if known.len() != metrics.len() {
        return refuse(writer, code::BAD_REQUEST.code, "this agent does not know all of these metrics".into()).await;
    }
    let query = Query { subject: alloc.map_or(Subject::Host, Subject::Alloc), metrics: known, from, to, step };
    match workloads.history(query).await {
        Ok(Ok(series)) => {
            writer.send(HistoryAnswer { series }).await?;
            writer.finish()
        }
        Ok(Err(error)) => refuse(writer, code::BAD_REQUEST.code, error.to_string()).await,
        Err(error) => refuse(writer, code::INTERNAL.code, error.to_string()).await,
    }
}
