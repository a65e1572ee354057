//! A FastCGI client that sends one request on each connection.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

const BEGIN_REQUEST: u8 = 1;
const END_REQUEST: u8 = 3;
const PARAMS: u8 = 4;
const STDIN: u8 = 5;
const STDOUT: u8 = 6;
const STDERR: u8 = 7;
/// The content of a `BEGIN_REQUEST` record: the responder role, without keep-alive.
const RESPONDER: [u8; 8] = [0, 1, 0, 0, 0, 0, 0, 0];

/// Maximum size of a response's headers.
const HEAD_MAX: usize = 256 << 10;
/// Maximum number of records that wait for a slow client. The worker of a larger response waits too.
const BUFFERED_RECORDS_MAX: usize = 64;
/// Maximum time for which a client that reads nothing occupies a worker.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// A CGI variable.
pub(super) type Variable = (String, Vec<u8>);

/// Sends a request, and returns when the response's headers have arrived. `worker` is released when PHP has finished.
pub(super) async fn exchange(
    socket: UnixStream,
    variables: Vec<Variable>,
    body: impl AsyncRead + Send + Unpin + 'static,
    worker: OwnedSemaphorePermit,
) -> io::Result<Response> {
    let (sender, mut output) = mpsc::channel(BUFFERED_RECORDS_MAX);
    tokio::spawn(async move {
        let (reader, mut writer) = socket.into_split();
        // A script may answer before it has read the body, or without reading it.
        let sending = async {
            let _ = send(&mut writer, &variables, body).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = sending => {}
            _ = receive(BufReader::new(reader), &sender) => {}
        }
        drop(worker);
    });

    let mut received = BytesMut::new();
    let head = loop {
        if let Some(end) = received.windows(4).position(|window| window == b"\r\n\r\n") {
            break received.split_to(end + 4);
        }
        match output.recv().await {
            Some(Some(chunk)) if received.len() < HEAD_MAX => received.extend_from_slice(&chunk),
            _ => return Err(io::Error::other("the worker sent no complete headers")),
        }
    };
    let rest = stream::unfold(Some(output), |output| async move {
        let mut output = output?;
        match output.recv().await {
            Some(Some(chunk)) => Some((Ok(chunk), Some(output))),
            Some(None) => None,
            // The error aborts the response, so that the client cannot take it for complete.
            None => Some((Err(io::Error::from(io::ErrorKind::UnexpectedEof)), None)),
        }
    });
    let first = stream::iter([Ok(received.freeze())]);
    Ok(response(&head, Body::from_stream(first.chain(rest))))
}

async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    variables: &[Variable],
    mut body: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let mut start = record(BEGIN_REQUEST, &RESPONDER)?;
    // PHP cannot read a variable that spans two records.
    for (name, value) in variables {
        let mut pair = Vec::new();
        for length in [name.len(), value.len()] {
            pair.extend((length as u32 | 1 << 31).to_be_bytes());
        }
        pair.extend(name.bytes().chain(value.iter().copied()));
        start.extend(record(PARAMS, &pair)?);
    }
    start.extend(record(PARAMS, &[])?);
    writer.write_all(&start).await?;
    let mut buffer = vec![0; 32 << 10];
    loop {
        let count = body.read(&mut buffer).await?;
        writer.write_all(&record(STDIN, &buffer[..count])?).await?;
        if count == 0 {
            return Ok(());
        }
    }
}

/// Returns whether a variable fits into one record.
pub(super) fn fits((name, value): &Variable) -> bool {
    8 + name.len() + value.len() <= usize::from(u16::MAX)
}

fn record(kind: u8, content: &[u8]) -> io::Result<Vec<u8>> {
    let [high, low] = u16::try_from(content.len())
        .map_err(io::Error::other)?
        .to_be_bytes();
    Ok([&[1, kind, 0, 1, high, low, 0, 0][..], content].concat())
}

/// Forwards the script's output, followed by `None` if it is complete.
async fn receive(
    mut reader: impl AsyncRead + Unpin,
    output: &mpsc::Sender<Option<Bytes>>,
) -> io::Result<()> {
    loop {
        let mut header = [0; 8];
        reader.read_exact(&mut header).await?;
        let [_, kind, _, _, high, low, padding, _] = header;
        let length = usize::from(u16::from_be_bytes([high, low]));
        let mut content = vec![0; length + usize::from(padding)];
        reader.read_exact(&mut content).await?;
        content.truncate(length);
        let forward = |chunk| output.send_timeout(chunk, SEND_TIMEOUT);
        match kind {
            STDOUT if length > 0 => forward(Some(content.into()))
                .await
                .map_err(io::Error::other)?,
            STDERR if length > 0 => super::super::log(String::from_utf8_lossy(&content).trim_end()),
            END_REQUEST => return forward(None).await.map_err(io::Error::other),
            _ => {}
        }
    }
}

/// Converts the headers of a CGI response. Those that HTTP does not allow are dropped.
fn response(head: &[u8], body: Body) -> Response {
    let mut response = Response::new(body);
    for line in head.split(|byte| *byte == b'\n') {
        let mut parts = line.splitn(2, |byte| *byte == b':').map(<[u8]>::trim_ascii);
        let name = parts
            .next()
            .and_then(|name| HeaderName::from_bytes(name).ok());
        let value = parts
            .next()
            .and_then(|value| HeaderValue::from_bytes(value).ok());
        let (Some(name), Some(value)) = (name, value) else {
            continue;
        };
        if name == "status" {
            let code = value
                .as_bytes()
                .get(..3)
                .and_then(|code| StatusCode::from_bytes(code).ok());
            *response.status_mut() = code.unwrap_or(StatusCode::BAD_GATEWAY);
        } else if name != header::TRANSFER_ENCODING {
            response.headers_mut().append(name, value);
        }
    }
    response
}
