//! Watches the bytes of HTTP/1 requests for two things that hyper tolerates: ambiguous framing and slow headers.
//!
//! hyper drops `Content-Length` from a request that also has `Transfer-Encoding`. A proxy in front of this one may have
//! read such a request differently, so it must be refused instead.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// Time in which a client must finish the request headers that it has begun.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of bytes kept of each header line. A `Content-Length` line that does not fit counts as ambiguous.
const LINE_MAX: usize = 48;

/// Flags shared by the guard and the request handler.
#[derive(Debug, Default)]
pub struct FramingFlags {
    /// A request with ambiguous framing has arrived.
    pub is_ambiguous: AtomicBool,
    /// The connection has switched to another protocol.
    pub is_upgraded: AtomicBool,
}

/// Follows request boundaries. Pure.
#[derive(Debug, Default)]
struct Scanner {
    line: Vec<u8>,
    /// Whether a request line has been read whose headers have not ended.
    in_head: bool,
    content_length: Option<u64>,
    has_transfer_encoding: bool,
    body_remaining: u64,
    /// Set for HTTP/2, and after a chunked request, which the handler makes the last of its connection.
    is_done: bool,
    is_ambiguous: bool,
}

impl Scanner {
    fn scan(&mut self, mut bytes: &[u8]) {
        while !self.is_done && !bytes.is_empty() {
            if self.body_remaining > 0 {
                let skipped = self.body_remaining.min(bytes.len() as u64);
                self.body_remaining -= skipped;
                bytes = &bytes[skipped as usize..];
                continue;
            }
            let end = bytes.iter().position(|byte| *byte == b'\n');
            let part = &bytes[..end.unwrap_or(bytes.len())];
            self.line
                .extend_from_slice(&part[..part.len().min(LINE_MAX - self.line.len())]);
            let Some(end) = end else { return };
            self.end_line();
            self.line.clear();
            bytes = &bytes[end + 1..];
        }
    }

    fn end_line(&mut self) {
        let line = self.line.strip_suffix(b"\r").unwrap_or(&self.line);
        let value_of = |name: &[u8]| {
            line.split_at_checked(name.len())
                .filter(|(start, _)| start.eq_ignore_ascii_case(name))
                .map(|(_, value)| value)
        };
        if !self.in_head {
            self.in_head = !line.is_empty();
            self.is_done = line == b"PRI * HTTP/2.0";
        } else if line.is_empty() {
            self.is_ambiguous |= self.has_transfer_encoding && self.content_length.is_some();
            self.is_done = self.has_transfer_encoding;
            self.in_head = false;
            self.body_remaining = self.content_length.take().unwrap_or(0);
        } else if let Some(value) = value_of(b"content-length:") {
            let length = str::from_utf8(value)
                .ok()
                .and_then(|value| value.trim().parse().ok())
                .filter(|_| self.line.len() < LINE_MAX);
            self.is_ambiguous |= length.is_none();
            self.content_length = length;
        } else if value_of(b"transfer-encoding:").is_some() {
            self.has_transfer_encoding = true;
        }
    }

    fn is_inside_head(&self) -> bool {
        !self.is_done && (self.in_head || !self.line.is_empty())
    }
}

/// A client connection whose requests are watched.
pub struct FramingGuard<T> {
    io: T,
    scanner: Scanner,
    flags: Arc<FramingFlags>,
    /// Set while request headers are incomplete.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<T> FramingGuard<T> {
    pub fn new(io: T, flags: Arc<FramingFlags>) -> Self {
        FramingGuard {
            io,
            scanner: Scanner::default(),
            flags,
            deadline: None,
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for FramingGuard<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let FramingGuard {
            io,
            scanner,
            flags,
            deadline,
        } = self.get_mut();
        let before = buffer.filled().len();
        let polled = Pin::new(io).poll_read(cx, buffer);
        scanner.is_done |= flags.is_upgraded.load(Ordering::Relaxed);
        scanner.scan(&buffer.filled()[before..]);
        flags
            .is_ambiguous
            .store(scanner.is_ambiguous, Ordering::Relaxed);
        if !scanner.is_inside_head() {
            *deadline = None;
        } else if polled.is_pending()
            && deadline
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(HEADER_TIMEOUT)))
                .as_mut()
                .poll(cx)
                .is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        polled
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for FramingGuard<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans `input` in pieces of every size, and checks that the result does not depend on them.
    fn is_ambiguous(input: &str) -> bool {
        let results = (1..=input.len()).map(|size| {
            let mut scanner = Scanner::default();
            input
                .as_bytes()
                .chunks(size)
                .for_each(|piece| scanner.scan(piece));
            scanner.is_ambiguous
        });
        let results: std::collections::BTreeSet<bool> = results.collect();
        assert_eq!(results.len(), 1, "{input}");
        results.contains(&true)
    }

    #[test]
    fn both_framing_headers_in_one_request_are_ambiguous() {
        assert!(is_ambiguous(
            "POST / HTTP/1.1\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n"
        ));
        assert!(is_ambiguous(
            "POST / HTTP/1.1\ntransfer-encoding: chunked\nCONTENT-LENGTH:4\n\n"
        ));
        let padded = format!(
            "POST / HTTP/1.1\r\nContent-Length: {}41\r\n\r\n",
            "0".repeat(LINE_MAX)
        );
        assert!(is_ambiguous(&padded));
        let second = "POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nab\r\nPOST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 0\r\n\r\n";
        assert!(is_ambiguous(second));
    }

    #[test]
    fn headers_of_separate_requests_and_text_in_bodies_are_not_ambiguous() {
        let body = "x\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n";
        let first = format!(
            "POST / HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        assert!(!is_ambiguous(&format!(
            "{first}POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{body}"
        )));
        assert!(!is_ambiguous(&format!(
            "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n{body}"
        )));
    }
}
