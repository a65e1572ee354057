//! Tests of the snapshot receiver.

#![allow(clippy::unwrap_used)]

use optimus_test_support::disk::{Crash, MemDisk};

use super::*;
use crate::snapshots::{SnapshotStore, seal_head};
use crate::types::SnapshotMeta;

fn meta(index: u64) -> SnapshotMeta {
    let last = LogId::new(openraft::CommittedLeaderId::new(1, 1), index);
    SnapshotMeta {
        last_log_id: Some(last),
        last_membership: Default::default(),
        snapshot_id: format!("s{index}"),
    }
}

/// Builds a snapshot file with `length` bytes of content, and its key.
fn file(index: u64, length: usize) -> (SnapshotKey, Bytes) {
    let content: Vec<u8> = (0..length)
        .map(|n| (n as u64 * (index + 3) / 7) as u8)
        .collect();
    let mut bytes = seal_head(&meta(index), &content);
    bytes.extend_from_slice(&content);
    let key = SnapshotKey {
        id: meta(index).snapshot_id,
        last: meta(index).last_log_id,
        hash: *blake3::hash(&content).as_bytes(),
        total: bytes.len() as u64,
    };
    (key, bytes.into())
}

fn chunk_at(key: &SnapshotKey, bytes: &Bytes, offset: u64) -> SnapshotChunk {
    let end = (offset as usize + CHUNK_SIZE).min(bytes.len());
    SnapshotChunk {
        key: key.clone(),
        offset,
        bytes: bytes.slice(offset as usize..end),
    }
}

fn receiver(disk: &MemDisk) -> SnapshotReceiver {
    SnapshotReceiver::new(Arc::new(disk.clone()), FatalSignal::new(), IoMode::Inline)
}

const VOTE: Vote = Vote {
    leader_id: openraft::LeaderId {
        term: 3,
        node_id: 1,
    },
    committed: true,
};

fn accept_expecting_more(r: &SnapshotReceiver, chunk: &SnapshotChunk) -> u64 {
    match r.accept(VOTE, chunk).unwrap() {
        Outcome::NextOffset(at) => at,
        other => panic!("{other:?}"),
    }
}

#[test]
fn reordered_duplicated_and_missing_chunks_still_give_the_file() {
    let (key, bytes) = file(5, 5 * CHUNK_SIZE / 2);
    let mut random = 7u64;
    for _ in 0..50 {
        let disk = MemDisk::new();
        let r = receiver(&disk);
        let mut at = accept_expecting_more(&r, &chunk_at(&key, &bytes, 0));
        let snapshot = loop {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            // Send the requested offset, or a random one: a repeated chunk or a premature one.
            let offset = if random >> 63 == 0 {
                at
            } else {
                (random >> 33) % (key.total + 1)
            };
            match r.accept(VOTE, &chunk_at(&key, &bytes, offset)).unwrap() {
                Outcome::NextOffset(next) => {
                    assert!(
                        next == at
                            || (offset == at && next == (at + CHUNK_SIZE as u64).min(key.total)),
                        "{offset}: {at} to {next}"
                    );
                    at = next;
                }
                Outcome::Complete(snapshot) => break snapshot,
                Outcome::Done => panic!("the snapshot must not be done before it is installed"),
            }
        };
        assert_eq!(snapshot.meta(), meta(5));
        assert_eq!(
            snapshot.load().unwrap().content,
            bytes.slice(snapshot.header_len() as usize..)
        );
        assert_eq!(
            accept_expecting_more(&r, &chunk_at(&key, &bytes, 0)),
            key.total,
            "no more chunks must be requested during installation"
        );
        r.reset(State::Done(key.clone())).unwrap();
        assert!(
            matches!(
                r.accept(VOTE, &chunk_at(&key, &bytes, 0)),
                Ok(Outcome::Done)
            ),
            "a late chunk must be answered as done"
        );
        assert!(disk.list().unwrap().is_empty());
    }
}

#[test]
fn transfer_resumes_after_an_interruption_and_starts_over_after_a_restart() {
    let disk = MemDisk::new();
    let (key, bytes) = file(5, 3 * CHUNK_SIZE);
    let r = receiver(&disk);
    let at = accept_expecting_more(&r, &chunk_at(&key, &bytes, 0));
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&key, &bytes, at)),
        2 * CHUNK_SIZE as u64
    );
    // The sender starts over under a later vote.
    let head = SnapshotChunk {
        key: key.clone(),
        offset: 0,
        bytes: bytes.slice(..100),
    };
    let later = Vote::new_committed(4, 1);
    assert!(
        matches!(r.accept(later, &head), Ok(Outcome::NextOffset(at)) if at == 2 * CHUNK_SIZE as u64)
    );

    disk.crash(Crash::KeepAll);
    assert!(disk.exists(RECEIVING).unwrap());
    SnapshotStore::open(Arc::new(disk.clone())).unwrap();
    assert!(
        !disk.exists(RECEIVING).unwrap(),
        "the partial file must be removed at startup"
    );
    let r = receiver(&disk);
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&key, &bytes, 2 * CHUNK_SIZE as u64)),
        0,
        "the transfer must start over after a restart"
    );
}

#[test]
fn only_a_newer_snapshot_replaces_a_transfer() {
    let disk = MemDisk::new();
    let r = receiver(&disk);
    let (old, old_bytes) = file(5, 2 * CHUNK_SIZE);
    let (new, new_bytes) = file(9, 3 * CHUNK_SIZE);
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&old, &old_bytes, 0)),
        CHUNK_SIZE as u64
    );
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&new, &new_bytes, CHUNK_SIZE as u64)),
        0,
        "a chunk from the middle must not start a transfer"
    );
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&new, &new_bytes, 0)),
        CHUNK_SIZE as u64
    );
    for offset in [0, CHUNK_SIZE as u64] {
        assert!(
            matches!(
                r.accept(VOTE, &chunk_at(&old, &old_bytes, offset)),
                Err(Failure::Refused(_))
            ),
            "a late chunk of the older snapshot must be rejected"
        );
    }
    // A newer leader's snapshot wins even if it has a lower index.
    assert!(
        matches!(r.accept(Vote::new_committed(4, 2), &chunk_at(&old, &old_bytes, 0)), Ok(Outcome::NextOffset(at)) if at == CHUNK_SIZE as u64)
    );
    assert!(matches!(
        r.accept(VOTE, &chunk_at(&new, &new_bytes, 0)),
        Err(Failure::Refused(_))
    ));
    assert_eq!(disk.list().unwrap(), [RECEIVING]);
}

#[test]
fn corrupt_oversized_or_mismatched_snapshot_is_refused_and_removed() {
    let disk = MemDisk::new();
    let r = receiver(&disk);
    let (key, bytes) = file(5, 1000);
    for at in [0, 20, 60, bytes.len() - 1] {
        let mut bad = bytes.to_vec();
        bad[at] ^= 1;
        let refused = r.accept(VOTE, &chunk_at(&key, &bad.into(), 0));
        assert!(
            matches!(&refused, Err(Failure::Refused(why)) if why.contains("received")),
            "{refused:?}"
        );
        assert!(disk.list().unwrap().is_empty());
    }
    let other = SnapshotKey {
        last: meta(6).last_log_id,
        ..key.clone()
    };
    assert!(
        matches!(r.accept(VOTE, &chunk_at(&other, &bytes, 0)), Err(Failure::Refused(why)) if why.contains("received s5"))
    );
    for total in [0, 16, MAX_TOTAL + 1, u64::MAX] {
        let key = SnapshotKey {
            total,
            ..key.clone()
        };
        assert!(
            matches!(
                r.accept(VOTE, &chunk_at(&key, &bytes, 0)),
                Err(Failure::Refused(_))
            ),
            "{total} bytes"
        );
    }
    let short = SnapshotKey {
        total: 500,
        ..key.clone()
    };
    assert!(
        matches!(
            r.accept(VOTE, &chunk_at(&short, &bytes, 0)),
            Err(Failure::Refused(_))
        ),
        "more bytes than announced"
    );
    let far = SnapshotChunk {
        key,
        offset: u64::MAX,
        bytes,
    };
    assert_eq!(accept_expecting_more(&r, &far), 0);
    assert!(disk.list().unwrap().is_empty());
}

#[test]
fn full_disk_rejects_the_snapshot_and_failed_flush_is_fatal() {
    let disk = MemDisk::new();
    let r = receiver(&disk);
    let (key, bytes) = file(5, 2 * CHUNK_SIZE);
    disk.set_capacity(Some(CHUNK_SIZE as u64 + 10));
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&key, &bytes, 0)),
        CHUNK_SIZE as u64
    );
    let refused = r.accept(VOTE, &chunk_at(&key, &bytes, CHUNK_SIZE as u64));
    assert!(
        matches!(&refused, Err(Failure::Refused(why)) if why.contains("no space left")),
        "{refused:?}"
    );
    assert!(disk.list().unwrap().is_empty());
    disk.set_capacity(None);
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&key, &bytes, 0)),
        CHUNK_SIZE as u64
    );
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&key, &bytes, CHUNK_SIZE as u64)),
        2 * CHUNK_SIZE as u64
    );
    disk.fail_sync(1);
    let failed = r.accept(VOTE, &chunk_at(&key, &bytes, 2 * CHUNK_SIZE as u64));
    assert!(
        matches!(&failed, Err(Failure::Disk(e)) if e.chain().contains("simulated sync failure")),
        "{failed:?}"
    );
}

#[tokio::test]
async fn idle_transfer_is_abandoned() {
    let disk = MemDisk::new();
    let r = Arc::new(receiver(&disk));
    let (key, bytes) = file(5, 2 * CHUNK_SIZE);
    accept_expecting_more(&r, &chunk_at(&key, &bytes, 0));
    for _ in 1..IDLE_TIMEOUT_SECS {
        r.tick().await;
    }
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&key, &bytes, 0)),
        CHUNK_SIZE as u64,
        "the transfer must survive until the idle timeout"
    );
    for _ in 1..IDLE_TIMEOUT_SECS {
        r.tick().await;
    }
    assert!(disk.exists(RECEIVING).unwrap());
    r.tick().await;
    assert!(disk.list().unwrap().is_empty());
    assert_eq!(
        accept_expecting_more(&r, &chunk_at(&key, &bytes, CHUNK_SIZE as u64)),
        0
    );
}
