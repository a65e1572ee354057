//! Receives routing tables for the node's proxy, and sends its reports.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use optimus_common::protocol::{Blob, Message, ProxyReportFrame, RoutingFrame};
use optimus_common::routing::TableUpdate;
use tokio::sync::mpsc;

use super::Link;
use super::session::SessionEnd;

/// Maximum encoded size of all parts of one update.
const UPDATE_BYTES_MAX: usize = 256 << 20;
/// Well below the time for which the proxy trusts a report of server contact.
const CONTACT_INTERVAL: Duration = Duration::from_secs(3);

/// The parts of a table update received so far.
#[derive(Default)]
pub(super) struct UpdateParts {
    merged: TableUpdate,
    bytes: usize,
}

impl UpdateParts {
    /// Adds a part, and returns the update once it is complete.
    pub(super) fn add(&mut self, frame: &RoutingFrame) -> Result<Option<TableUpdate>, String> {
        self.bytes += frame.update.0.len();
        if self.bytes > UPDATE_BYTES_MAX {
            return Err(format!(
                "the server sent a routing table of more than {UPDATE_BYTES_MAX} bytes"
            ));
        }
        let part: TableUpdate = frame
            .update
            .decode()
            .map_err(|error| format!("the server sent an invalid routing table: {error}"))?;
        self.merged.generation = part.generation;
        self.merged.replace |= part.replace;
        self.merged.put.extend(part.put);
        self.merged.remove.extend(part.remove);
        Ok((!frame.more).then(|| std::mem::take(self).merged))
    }
}

/// Sends the proxy's acknowledgements and request counts.
pub(super) async fn send_reports(link: &Link, out: &mpsc::Sender<Message>) -> SessionEnd {
    loop {
        let report = Blob::encode(&link.handlers.routing.next_proxy_report().await);
        if out.send(ProxyReportFrame { report }.into()).await.is_err() {
            return SessionEnd::lost("the session is ending");
        }
    }
}

/// Keeps the proxy's health path informed that a server is reachable, for as long as the session lasts.
pub(super) async fn report_server_contact(link: &Link, server: SocketAddr) -> SessionEnd {
    // Only the host's own addresses can be bound.
    let is_on_this_host = UdpSocket::bind((server.ip().to_canonical(), 0)).is_ok();
    loop {
        // One of several servers is no evidence if it runs on this host, because both are cut off together.
        let is_only_server = link.identity().learned.len() <= 1;
        let may_be_cut_off = is_on_this_host && !is_only_server;
        link.handlers
            .routing
            .on_server_contact(may_be_cut_off)
            .await;
        link.env.clock.sleep(CONTACT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use optimus_common::routing::EntryKey;

    use super::*;

    fn removal(replace: bool, names: &[&str]) -> TableUpdate {
        let remove = names
            .iter()
            .map(|name| EntryKey::Certificate((*name).to_owned()))
            .collect();
        TableUpdate {
            generation: 9,
            replace,
            put: vec![],
            remove,
        }
    }

    #[test]
    fn parts_are_applied_together_and_do_not_leak_into_the_next_update() {
        let mut parts = UpdateParts::default();
        let mut add = |update: TableUpdate, more| {
            parts.add(&RoutingFrame {
                update: Blob::encode(&update),
                more,
            })
        };
        assert_eq!(add(removal(true, &["a"]), true), Ok(None));
        assert_eq!(
            add(removal(false, &["b"]), false),
            Ok(Some(removal(true, &["a", "b"])))
        );
        assert_eq!(
            add(removal(false, &["c"]), false),
            Ok(Some(removal(false, &["c"])))
        );
        assert!(
            parts
                .add(&RoutingFrame {
                    update: Blob(vec![0xc1]),
                    more: false
                })
                .is_err()
        );
    }
}
