//! Idle HTTP connections to one replica.

use std::time::{Duration, Instant};

use hyper::client::conn::{http1, http2};

use super::body::RequestBody;

/// Maximum number of idle HTTP/1.1 connections per replica. Others are closed.
const IDLE_MAX: usize = 512;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A request that cannot be repeated uses only a connection that was active this recently. An application may close an
/// older one just as the request is sent: gunicorn does so after 2 s, and Node.js after 5 s.
const RECENT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Pool {
    /// Oldest first.
    idle: Vec<(http1::SendRequest<RequestBody>, Instant)>,
    /// The connection that all gRPC calls share.
    pub http2: Option<http2::SendRequest<RequestBody>>,
    /// The replica has left the routing table, so connections are closed after use.
    is_retired: bool,
}

impl Pool {
    pub fn take(
        &mut self,
        is_repeatable: bool,
        now: Instant,
    ) -> Option<http1::SendRequest<RequestBody>> {
        let idle_max = if is_repeatable { IDLE_TIMEOUT } else { RECENT };
        let at = self.idle.iter().rposition(|(sender, since)| {
            sender.is_ready() && now.saturating_duration_since(*since) < idle_max
        })?;
        Some(self.idle.remove(at).0)
    }

    pub fn put(&mut self, sender: http1::SendRequest<RequestBody>, now: Instant) {
        if self.idle.len() >= IDLE_MAX {
            self.prune(now);
        }
        if !self.is_retired && !sender.is_closed() && self.idle.len() < IDLE_MAX {
            self.idle.push((sender, now));
        }
    }

    pub fn share(&mut self, sender: &http2::SendRequest<RequestBody>) {
        self.http2 = (!self.is_retired).then(|| sender.clone());
    }

    pub fn prune(&mut self, now: Instant) {
        self.idle.retain(|(sender, since)| {
            !sender.is_closed() && now.saturating_duration_since(*since) < IDLE_TIMEOUT
        });
    }

    /// Closes each connection as soon as it carries no request.
    pub fn clear(&mut self) {
        self.idle = vec![];
        self.http2 = None;
    }

    pub fn retire(&mut self) {
        self.is_retired = true;
        self.clear();
    }
}
