//! Responses to clients: a replica's streamed body, or the proxy's own text.

use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Response, StatusCode};
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::compress::GzipBody;
use super::gate::Revocation;
use crate::table::backend::Lease;
use crate::table::body::Upload;
use crate::table::pool::Sender;

pub enum ResponseBody {
    Text(Option<Bytes>),
    Replica(ReplicaBody),
    Gzip(Box<GzipBody>),
}

/// A replica's response body. Its connection returns to the pool if the body was read to the end.
pub struct ReplicaBody {
    pub body: Incoming,
    pub lease: Lease,
    /// The port of the connection, unless it is the service's HTTP port.
    pub port: Option<optimus_common::Name>,
    pub connection: Option<Sender>,
    pub has_ended: bool,
    /// The response has been counted as a success, which a broken body revokes.
    pub is_success: bool,
    pub upload: Option<Arc<Upload>>,
    pub revocation: Revocation,
}

/// The reason why a response ends early.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    #[error(transparent)]
    Replica(#[from] hyper::Error),
    #[error("the visitor's access was revoked")]
    Revoked,
}

impl ReplicaBody {
    /// Reports that the body ended early. A client that breaks off its upload causes the same error.
    #[cold]
    fn report_broken(&mut self) {
        let was_success = take(&mut self.is_success);
        let upload_failure = self.upload.as_ref().and_then(|upload| upload.failure.get());
        if was_success && upload_failure.is_none() {
            self.lease.0.health.broken.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Creates a plain text response.
pub fn text(status: StatusCode, message: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Text(Some(message.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}

/// Creates the proxy's error response, such as `503 Service Unavailable: the service has no ready replica`.
pub fn error(status: StatusCode, reason: &str) -> Response<ResponseBody> {
    text(status, format!("{status}: {reason}\n"))
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            ResponseBody::Text(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            ResponseBody::Gzip(body) => Pin::new(&mut **body).poll_frame(cx),
            ResponseBody::Replica(replica) => {
                if Pin::new(&mut replica.revocation).poll(cx).is_ready() {
                    return Poll::Ready(Some(Err(BodyError::Revoked)));
                }
                let frame = ready!(Pin::new(&mut replica.body).poll_frame(cx));
                replica.has_ended = frame
                    .as_ref()
                    .is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers));
                if matches!(frame, Some(Err(_))) {
                    replica.report_broken();
                }
                Poll::Ready(frame.map(|frame| frame.map_err(BodyError::Replica)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Text(text) => text.is_none(),
            ResponseBody::Gzip(body) => body.is_end_stream(),
            ResponseBody::Replica(replica) => replica.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Text(text) => {
                SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64))
            }
            ResponseBody::Replica(replica) => replica.body.size_hint(),
            ResponseBody::Gzip(_) => SizeHint::default(),
        }
    }
}

impl Drop for ReplicaBody {
    fn drop(&mut self) {
        if let Some(connection) = self
            .connection
            .take()
            .filter(|_| self.has_ended || self.body.is_end_stream())
        {
            self.lease
                .0
                .health
                .pool
                .lock()
                .of_port(self.port.as_ref())
                .put(connection, Instant::now());
        }
    }
}
