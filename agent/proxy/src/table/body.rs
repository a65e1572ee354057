//! The body of a request on its way to a replica.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body, Frame, Incoming, SizeHint};

/// The progress of a request body, for the task that waits for the response.
#[derive(Debug, Default)]
pub struct Upload {
    /// Set whenever data arrives. The waiting task clears it.
    pub advanced: AtomicBool,
    /// Whether the replica is ready for more data than the client has sent.
    pub awaits_client: AtomicBool,
    /// The status to respond with if the client broke off the body or exceeded the limit.
    pub failure: OnceLock<StatusCode>,
}

/// A streamed request body with a size limit. The default is empty.
#[derive(Default)]
pub struct RequestBody(Option<Streaming>);

struct Streaming {
    body: Incoming,
    remaining: u64,
    upload: Arc<Upload>,
}

impl RequestBody {
    pub fn new(body: Incoming, limit: Option<u64>) -> Self {
        RequestBody((!body.is_end_stream()).then(|| Streaming {
            body,
            remaining: limit.unwrap_or(u64::MAX),
            upload: Arc::default(),
        }))
    }

    /// Returns `None` if the body is empty.
    pub fn upload(&self) -> Option<Arc<Upload>> {
        self.0
            .as_ref()
            .map(|streaming| Arc::clone(&streaming.upload))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(Streaming {
            body,
            remaining,
            upload,
        }) = &mut self.0
        else {
            return Poll::Ready(None);
        };
        let polled = Pin::new(body).poll_frame(cx);
        upload
            .awaits_client
            .store(polled.is_pending(), Ordering::Relaxed);
        let fail = |status: StatusCode| {
            upload.failure.get_or_init(|| status);
            Poll::Ready(Some(Err(io::Error::other(
                "the request body was not received in full",
            ))))
        };
        let frame = match ready!(polled) {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => return fail(StatusCode::BAD_REQUEST),
            None => return Poll::Ready(None),
        };
        upload.advanced.store(true, Ordering::Relaxed);
        match remaining.checked_sub(frame.data_ref().map_or(0, |data| data.len() as u64)) {
            Some(left) => *remaining = left,
            None => return fail(StatusCode::PAYLOAD_TOO_LARGE),
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|streaming| streaming.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0
            .as_ref()
            .map_or(SizeHint::with_exact(0), |streaming| {
                streaming.body.size_hint()
            })
    }
}
