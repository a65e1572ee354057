//! Idle HTTP connections to one replica.
//!
//! A connection carries one request at a time, also with HTTP/2. gRPC calls therefore share neither a server's stream limit
//! nor a flow-control window.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::{Duration, Instant};

use http::Version;
use hyper::client::conn::{http1, http2};

use optimus_common::Name;

use super::body::{RequestBody, Upload};

/// Maximum number of idle connections per replica. Others are closed.
const IDLE_MAX: usize = 512;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A request that cannot be repeated uses only a connection that was active this recently. An application may close an
/// older one just as the request is sent: gunicorn does so after 2 s, and Node.js after 5 s.
const RECENT: Duration = Duration::from_secs(1);

/// A connection to a replica.
pub enum Sender {
    Http1(http1::SendRequest<RequestBody>),
    /// Includes the upload of the last call, which can outlast its response.
    Http2(http2::SendRequest<RequestBody>, Weak<Upload>),
}

impl Sender {
    fn is_closed(&self) -> bool {
        match self {
            Sender::Http1(sender) => sender.is_closed(),
            Sender::Http2(sender, _) => sender.is_closed(),
        }
    }

    fn is_ready_for(&self, version: Version) -> bool {
        match self {
            Sender::Http1(sender) => version != Version::HTTP_2 && sender.is_ready(),
            Sender::Http2(sender, upload) => {
                version == Version::HTTP_2 && sender.is_ready() && upload.strong_count() == 0
            }
        }
    }
}

#[derive(Default)]
pub struct Pool {
    /// Oldest first.
    idle: Vec<(Sender, Instant)>,
    /// The replica has left the routing table, so connections are closed after use.
    is_retired: bool,
    /// The connections to the ports in `ingress.ports`, and to the volumes in `ingress.uploads`.
    other_ports: BTreeMap<Name, Pool>,
}

impl Pool {
    /// Returns the connections to a domain's own port or, for `None`, to the service's HTTP port.
    pub fn of_port(&mut self, port: Option<&Name>) -> &mut Pool {
        let Some(port) = port else { return self };
        let pool = self.other_ports.entry(port.clone()).or_default();
        pool.is_retired = self.is_retired;
        pool
    }

    pub fn take(&mut self, version: Version, is_repeatable: bool, now: Instant) -> Option<Sender> {
        // An HTTP/2 server announces that it will close a connection.
        let idle_max = if is_repeatable || version == Version::HTTP_2 {
            IDLE_TIMEOUT
        } else {
            RECENT
        };
        let at = self.idle.iter().rposition(|(sender, since)| {
            sender.is_ready_for(version) && now.saturating_duration_since(*since) < idle_max
        })?;
        Some(self.idle.remove(at).0)
    }

    pub fn put(&mut self, sender: Sender, now: Instant) {
        if self.idle.len() >= IDLE_MAX {
            self.prune(now);
        }
        if !self.is_retired && !sender.is_closed() && self.idle.len() < IDLE_MAX {
            self.idle.push((sender, now));
        }
    }

    pub fn prune(&mut self, now: Instant) {
        self.other_ports
            .values_mut()
            .for_each(|pool| pool.prune(now));
        self.idle.retain(|(sender, since)| {
            !sender.is_closed() && now.saturating_duration_since(*since) < IDLE_TIMEOUT
        });
    }

    /// Closes the idle connections.
    pub fn clear(&mut self) {
        self.idle = vec![];
        self.other_ports.clear();
    }

    pub fn retire(&mut self) {
        self.is_retired = true;
        self.clear();
    }
}
