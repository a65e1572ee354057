//! Servers that stand in for replicas.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

pub type Body = BoxBody<Bytes, Infallible>;

pub fn full(text: impl Into<Bytes>) -> Body {
    Full::new(text.into()).boxed()
}

/// Returns a body that ends when the sender is dropped.
pub fn channel() -> (mpsc::Sender<Frame<Bytes>>, Body) {
    let (sender, receiver) = mpsc::channel(1);
    (sender, ChannelBody(receiver).boxed())
}

struct ChannelBody(mpsc::Receiver<Frame<Bytes>>);

impl hyper::body::Body for ChannelBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|frame| frame.map(Ok))
    }
}

/// Serves HTTP/1.1 and HTTP/2 on a free port, which it returns. An error closes the connection without a response.
async fn serve<F>(handler: impl Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static) -> u16
where
    F: Future<Output = io::Result<Response<Body>>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let connection = auto::Builder::new(TokioExecutor::new());
            tokio::spawn(
                connection
                    .serve_connection_with_upgrades(
                        TokioIo::new(stream),
                        service_fn(handler.clone()),
                    )
                    .into_owned(),
            );
        }
    });
    port
}

/// Starts a server that responds with `NAME TARGET`, and copies each request header to the response with the prefix
/// `seen-`. It accepts WebSocket upgrades, and then echoes all bytes.
pub async fn echo(name: &'static str) -> u16 {
    serve(move |request| respond(name, request)).await
}

async fn respond(name: &'static str, mut request: Request<Incoming>) -> io::Result<Response<Body>> {
    let mut response = Response::builder();
    for (header, value) in request.headers() {
        response = response.header(format!("seen-{header}"), value);
    }
    if request.headers().contains_key(header::UPGRADE) {
        tokio::spawn(async move {
            let (mut reader, mut writer) =
                tokio::io::split(TokioIo::new(hyper::upgrade::on(request).await.unwrap()));
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
        });
        let response = response
            .status(StatusCode::SWITCHING_PROTOCOLS)
            .header(header::CONNECTION, "upgrade");
        return Ok(response
            .header(header::UPGRADE, "websocket")
            .body(full(""))
            .unwrap());
    }
    request
        .body_mut()
        .collect()
        .await
        .map_err(io::Error::other)?;
    Ok(response
        .body(full(format!("{name} {}", request.uri())))
        .unwrap())
}

/// A request that the test answers. Dropping `respond` closes the connection instead.
pub struct Call {
    pub request: Request<Incoming>,
    pub respond: tokio::sync::oneshot::Sender<Response<Body>>,
}

/// Starts a server that passes each request to the test.
pub async fn scripted() -> (u16, mpsc::Receiver<Call>) {
    let (calls, receiver) = mpsc::channel(16);
    (
        serve(move |request| pass_to_test(calls.clone(), request)).await,
        receiver,
    )
}

async fn pass_to_test(
    calls: mpsc::Sender<Call>,
    request: Request<Incoming>,
) -> io::Result<Response<Body>> {
    let (respond, response) = tokio::sync::oneshot::channel();
    calls
        .send(Call { request, respond })
        .await
        .map_err(|_| io::Error::other("the test has ended"))?;
    response.await.map_err(io::Error::other)
}
