//! Sends a snapshot file in rate-limited chunks, one at a time.
//!
//! ```text
//! file header (offset 0) --> the receiver returns the next offset --> 1 MiB chunks --> ... --> done
//! ```
//! The receiver's responses drive the transfer: after an interruption it asks for a later offset, and after a restart
//! for 0. A lost, duplicated or late chunk therefore costs only that chunk, and the sender keeps no state between
//! transfers.

use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::storage::Snapshot;
use parking_lot::Mutex;

use super::client::{PeerClient, RETRY_DELAY};
use super::wire::{Reply, Request, SnapshotChunk, SnapshotKey};
use super::{PeerError, PeerRpc};
use crate::error::{StoreError, chain};
use crate::runtime::Runtime;
use crate::type_config::Types;
use crate::types::Vote;

/// Maximum number of snapshot bytes in one request.
pub(crate) const CHUNK_SIZE: usize = 1 << 20;
/// Timeout for any chunk but the last.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Consecutive failures before the error is returned to openraft, which restarts with its newest snapshot.
const MAX_ATTEMPTS: usize = 5;

type Moment = <Runtime as AsyncRuntime>::Instant;

/// Rate limiter that keeps snapshots from saturating the disk and the network.
#[derive(Debug)]
pub(crate) struct SnapshotThrottle {
    bytes_per_second: u64,
    /// The time at which all bytes admitted so far will have been sent.
    next_send_at: Mutex<Option<Moment>>,
}

impl SnapshotThrottle {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: bytes_per_second.max(1),
            next_send_at: Mutex::new(None),
        }
    }

    /// Waits until `bytes` more may be sent.
    pub(crate) async fn acquire(&self, bytes: usize) {
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let send_at = {
            let mut free = self.next_send_at.lock();
            let send_at = free.map_or_else(Moment::now, |f| f.max(Moment::now()));
            *free = Some(send_at + cost);
            send_at
        };
        Runtime::sleep_until(send_at).await;
    }
}

impl PeerClient {
    /// Sends a snapshot until the peer has installed it, and returns the peer's vote. A vote above `vote` means that
    /// this server has been deposed.
    pub(super) async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot<Types>,
    ) -> Result<Vote, PeerError> {
        let Some(open_snapshot) = snapshot.snapshot.0 else {
            return Err(PeerError::Refused(
                "the snapshot to send has no file".to_owned(),
            ));
        };
        // Verify first, so that local corruption is not blamed on the peer, which would refuse the file forever.
        let file = open_snapshot.clone();
        self.io
            .run(move || file.verify())
            .await
            .map_err(|e| self.on_store_error(&e))?;
        let head = open_snapshot.head();
        let key = SnapshotKey {
            id: head.id.clone(),
            last: head.last.map(Into::into),
            hash: head.hash,
            total: open_snapshot.file_len(),
        };

        let mut at = 0;
        let mut failures = 0;
        let mut last_progress = Moment::now();
        loop {
            // Send only the header first, because the peer may already have most of the file.
            let limit = if at == 0 {
                open_snapshot.header_len().min(CHUNK_SIZE as u64) as usize
            } else {
                CHUNK_SIZE
            };
            let file = open_snapshot.clone();
            let bytes = self
                .io
                .run(move || file.read(at, limit))
                .await
                .map_err(|e| self.on_store_error(&e))?;
            self.throttle.acquire(bytes.len()).await;
            let is_last = at + bytes.len() as u64 == key.total;
            let ttl = if is_last {
                self.snapshot_ttl
            } else {
                self.snapshot_ttl.min(CHUNK_TIMEOUT)
            };
            let body = Request::encode_snapshot(
                self.peer.id,
                vote,
                &SnapshotChunk {
                    key: key.clone(),
                    offset: at,
                    bytes,
                },
            );
            let response = self
                .call(PeerRpc::Snapshot, body, ttl)
                .await
                .and_then(|b| Reply::decode_snapshot(&b));
            match response {
                Ok(progress) if progress.done || progress.vote > vote => return Ok(progress.vote),
                Ok(progress) if progress.next_offset > key.total => {
                    return Err(PeerError::Refused(format!(
                        "peer requested offset {} of a snapshot of {} bytes",
                        progress.next_offset, key.total
                    )));
                }
                Ok(progress) => {
                    failures = 0;
                    if progress.next_offset > at {
                        last_progress = Moment::now();
                    } else {
                        // The peer has restarted the transfer, or has everything and is installing it.
                        Runtime::sleep(RETRY_DELAY).await;
                    }
                    at = progress.next_offset;
                }
                Err(e) => {
                    failures += 1;
                    if failures == MAX_ATTEMPTS {
                        return Err(e);
                    }
                    Runtime::sleep(RETRY_DELAY).await;
                }
            }
            if Moment::now() - last_progress > self.snapshot_ttl {
                return Err(PeerError::Timeout);
            }
        }
    }

    fn on_store_error(&self, e: &StoreError) -> PeerError {
        let reason = chain(e);
        if !matches!(e, StoreError::Stopped(_)) {
            self.fatal.raise(reason.clone());
        }
        PeerError::Stopped(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn throttle_keeps_the_rate_and_does_not_accumulate_idle_time() {
        let throttle = SnapshotThrottle::new(1000);
        let started = Moment::now();
        for _ in 0..11 {
            throttle.acquire(100).await;
        }
        assert_eq!(
            (Moment::now() - started).as_millis(),
            1000,
            "the first chunk must be sent without delay"
        );
        Runtime::sleep(Duration::from_secs(60)).await;
        let started = Moment::now();
        for _ in 0..11 {
            throttle.acquire(100).await;
        }
        assert_eq!((Moment::now() - started).as_millis(), 1000);
    }
}
