//! Runs one Raft node with a [`Ledger`] in a directory, so that crash tests can kill it.
//!
//! ```text
//! optimus-test-ledger write DIR SEED [SYNCS]   writes at full speed; prints each acknowledgement AFTER it arrives
//! optimus-test-ledger large DIR SEED           the same with large writes, so that the log file is compacted
//! optimus-test-ledger read DIR                 recovers the ledger, checks that it accepts writes, prints it as JSON
//! ```
//! With SYNCS, every sync after the first SYNCS reports success without syncing. This simulates a faulty disk.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use optimus_common::disk::{Disk, DiskFile};
use optimus_host::disk::HostDisk;
use optimus_raft::{NoPeers, RaftConfig, RaftNode, Tuning};
use optimus_tests::ledger::{AppliedWrite, LARGE_FROM, LedgerMachine, Write};
use tokio::task::JoinSet;

type Node = RaftNode<LedgerMachine>;

/// Number of concurrent writers: enough for log entries to batch several writes.
const CLIENTS: u64 = 8;
/// Timeout for becoming leader and for one write. It is generous because other programs may keep the disk busy for
/// seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    match args[..] {
        ["write", dir, seed] => runtime.block_on(write(dir, seed.parse()?, i64::MAX, 0)),
        ["write", dir, seed, syncs] => {
            runtime.block_on(write(dir, seed.parse()?, syncs.parse()?, 0))
        }
        ["large", dir, seed] => runtime.block_on(write(dir, seed.parse()?, i64::MAX, LARGE_FROM)),
        ["read", dir] => runtime.block_on(read(dir)),
        _ => bail!("usage: write DIR SEED [SYNCS] | large DIR SEED | read DIR"),
    }
}

/// Snapshots and purges every few dozen entries, so that crashes often interrupt them.
fn tuning() -> Tuning {
    Tuning {
        snapshot_every: 60,
        keep_logs: 10,
        request_timeout: TIMEOUT,
        ..Tuning::fast()
    }
}

async fn open(disk: impl Disk) -> anyhow::Result<(Node, LedgerMachine)> {
    let machine = LedgerMachine::default();
    let ledger_handle = machine.clone();
    let node = RaftNode::start(RaftConfig {
        node_id: 1,
        disk: Arc::new(disk),
        machine,
        tuning: tuning(),
        network: Arc::new(NoPeers),
    });
    let node = node.await.context("the store does not open")?;
    node.initialize_single("here:1").await?;
    let mut is_leading = node.is_leader();
    tokio::time::timeout(TIMEOUT, is_leading.wait_for(|is_leading| *is_leading))
        .await
        .context("never leads")??;
    node.linearizable().await?;
    Ok((node, ledger_handle))
}

/// Writes forever. The node is restarted periodically so that it also persists votes.
async fn write(dir: &str, seed: u64, syncs: i64, first: u64) -> anyhow::Result<()> {
    let syncs = Arc::new(AtomicI64::new(syncs));
    let mut rounds = seed;
    let mut disk = open_dir(dir).await?;
    loop {
        let (node, ledger_handle) = open(LyingDisk {
            inner: disk,
            syncs: syncs.clone(),
        })
        .await?;
        let last = ledger_handle.ledger().last;
        rounds = rounds
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let remaining = Arc::new(AtomicU64::new(200 + (rounds >> 33) % 1500));
        let mut clients = JoinSet::new();
        for client in first..first + CLIENTS {
            let node = node.clone();
            let remaining = remaining.clone();
            let mut sequence = last.get(&client).copied().unwrap_or(0);
            clients.spawn(async move {
                while remaining
                    .try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1))
                    .is_ok()
                {
                    sequence += 1;
                    let (index, ()) = node.propose(Write::new(client, sequence)).await?;
                    // A single write below PIPE_BUF is atomic, so the reader never sees a partial line.
                    let line = format!("{index} {client} {sequence}\n");
                    std::io::stdout().lock().write_all(line.as_bytes())?;
                }
                anyhow::Ok(())
            });
        }
        while let Some(ended) = clients.join_next().await {
            ended??;
        }
        // A snapshot or purge can fail after the last write, when no client is left to see it. Both have ended once
        // the directory's lock is free.
        let fatal = node.fatal();
        node.shutdown().await;
        drop(node);
        disk = open_dir(dir).await?;
        if let Ok(reason) = tokio::time::timeout(Duration::ZERO, fatal).await {
            bail!("the raft node failed: {reason}");
        }
    }
}

/// Opens the directory, retrying while a snapshot that was in progress at shutdown still holds its lock.
async fn open_dir(dir: &str) -> anyhow::Result<HostDisk> {
    let end = tokio::time::Instant::now() + TIMEOUT;
    loop {
        match HostDisk::open(dir) {
            Err(e)
                if e.kind() == std::io::ErrorKind::WouldBlock
                    && tokio::time::Instant::now() < end =>
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            opened => return Ok(opened?),
        }
    }
}

async fn read(dir: &str) -> anyhow::Result<()> {
    let (node, ledger_handle) = open(open_dir(dir).await?).await?;
    let found = ledger_handle.ledger();
    let mut expected = found.clone();
    for sequence in 1..=20 {
        let client = 1_000_000;
        let sequence = found.last.get(&client).copied().unwrap_or(0) + sequence;
        let (index, ()) = node.propose(Write::new(client, sequence)).await?;
        expected.history.push(AppliedWrite {
            index,
            client,
            sequence,
        });
        expected.last.insert(client, sequence);
    }
    node.shutdown().await;
    drop(node);
    let (node, ledger_handle) = open(open_dir(dir).await?).await?;
    if ledger_handle.ledger() != expected {
        bail!("writes after the recovery did not survive a clean restart");
    }
    node.shutdown().await;
    println!("{}", serde_json::to_string(&found)?);
    Ok(())
}

/// A disk that silently stops syncing after a given number of syncs.
#[derive(Debug)]
struct LyingDisk {
    inner: HostDisk,
    syncs: Arc<AtomicI64>,
}

#[derive(Debug)]
struct LyingFile {
    inner: Box<dyn DiskFile>,
    syncs: Arc<AtomicI64>,
}

fn should_sync(syncs: &AtomicI64) -> bool {
    syncs.fetch_sub(1, Ordering::Relaxed) > 0
}

impl Disk for LyingDisk {
    fn open(&self, name: &str) -> std::io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(LyingFile {
            inner: self.inner.open(name)?,
            syncs: self.syncs.clone(),
        }))
    }
    fn exists(&self, name: &str) -> std::io::Result<bool> {
        self.inner.exists(name)
    }
    fn remove(&self, name: &str) -> std::io::Result<()> {
        self.inner.remove(name)
    }
    fn rename(&self, from: &str, to: &str) -> std::io::Result<()> {
        self.inner.rename(from, to)
    }
    fn list(&self) -> std::io::Result<Vec<String>> {
        self.inner.list()
    }
    fn sync_dir(&self) -> std::io::Result<()> {
        if should_sync(&self.syncs) {
            self.inner.sync_dir()
        } else {
            Ok(())
        }
    }
}

impl DiskFile for LyingFile {
    fn len(&self) -> std::io::Result<u64> {
        self.inner.len()
    }
    fn read_at(&self, offset: u64, into: &mut [u8]) -> std::io::Result<()> {
        self.inner.read_at(offset, into)
    }
    fn write_at(&self, offset: u64, data: &[u8]) -> std::io::Result<()> {
        self.inner.write_at(offset, data)
    }
    fn set_len(&self, len: u64) -> std::io::Result<()> {
        self.inner.set_len(len)
    }
    fn sync_data(&self) -> std::io::Result<()> {
        if should_sync(&self.syncs) {
            self.inner.sync_data()
        } else {
            Ok(())
        }
    }
}
