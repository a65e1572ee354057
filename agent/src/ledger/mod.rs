//! The ledger: the node's durable record of its desired set and the progress of each allocation.
//!
//! It lets an agent resume without any server. The ledger is one redb file in the data directory. Every value is
//! encrypted ([`seal`]) with a key stored beside it, so a copy of the file alone reveals nothing. One thread writes and
//! batches changes into commits ([`writer`]). A damaged file is moved aside with an error log, and running allocations
//! are then recovered from their run directories.
//!
//! Tables: `desired` and `record`, keyed by allocation id, and `meta` with the generation and the epoch. The epoch
//! increases at each agent start and is the high part of status sequence numbers.

pub mod seal;
mod writer;

use std::any::Any;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use optimus_common::AllocId;
use optimus_common::env::Env;
use optimus_common::protocol::{AllocStatus, DesiredAlloc, Phase};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use seal::{SealError, Sealer};
pub use writer::LedgerWriter;

const DESIRED: TableDefinition<'static, [u8; 16], &'static [u8]> = TableDefinition::new("desired");
const RECORD: TableDefinition<'static, [u8; 16], &'static [u8]> = TableDefinition::new("record");
const META: TableDefinition<'static, &'static str, u64> = TableDefinition::new("meta");

const GENERATION: &str = "generation";
const EPOCH: &str = "epoch";

/// Kinds of sealed values. Numbers are never reused.
pub(crate) const KIND_DESIRED: u16 = 0x0101;
pub(crate) const KIND_RECORD: u16 = 0x0102;
pub(crate) const KIND_SERVICES: u16 = 0x0103;
pub(crate) const KIND_ROUTING: u16 = 0x0104;
pub(crate) const KIND_ADDRESSES: u16 = 0x0105;
pub(crate) const KIND_OTLP: u16 = 0x0106;
pub(crate) const KIND_MASKS: u16 = 0x0107;

/// Number of damaged files kept for inspection. The oldest are deleted first.
const DAMAGED_KEPT_MAX: usize = 3;

/// Last recorded progress of an allocation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AllocRecord {
    /// The current or most recent attempt.
    pub attempt: u32,
    /// Number of consecutive restarts.
    #[serde(rename = "row")]
    pub consecutive_restarts: u32,
    /// Attempts that were interrupted by an agent crash before anything ran. They do not count as restarts.
    #[serde(default)]
    pub skipped: u32,
    /// Final phase of the allocation (stopped or failed), if `attempt` is its `after_stop` hook.
    #[serde(rename = "over", default)]
    pub final_phase: Option<Phase>,
    pub status: AllocStatus,
}

/// The complete contents of a ledger.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LedgerContents {
    pub generation: u64,
    /// Higher than at any previous agent start.
    pub epoch: u64,
    pub desired: BTreeMap<AllocId, DesiredAlloc>,
    pub records: BTreeMap<AllocId, AllocRecord>,
    /// The ledger was missing or damaged and has been recreated, so running allocations must be found by other means.
    pub rebuilt: bool,
}

/// Failure to open, read or write the ledger.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    #[error("failed to {step} {}", path.display())]
    File {
        step: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to {step} the ledger")]
    Store {
        step: &'static str,
        #[source]
        source: Box<redb::Error>,
    },
    #[error("ledger row is corrupt")]
    Row(#[source] SealError),
    #[error("the ledger's storage panicked: {0}")]
    Panicked(String),
}

pub(crate) fn store_error(step: &'static str) -> impl Fn(redb::Error) -> LedgerError {
    move |source| LedgerError::Store {
        step,
        source: Box::new(source),
    }
}

/// Opens or creates the ledger of a data directory and starts its writer.
///
/// A damaged ledger is moved aside. Fails only if the disk is unusable.
pub fn open(
    data_dir: &Path,
    sealer: &Sealer,
    env: &Env,
) -> Result<(LedgerWriter, LedgerContents), LedgerError> {
    let path = data_dir.join("ledger.redb");
    let existed = fs::metadata(&path).is_ok_and(|m| m.len() > 0);
    let (database, mut contents) = match load_catching_panics(&path, sealer) {
        // Every valid ledger has an epoch, but redb treats a file with a blank header as new. A missing file looks like
        // a new agent with nothing running.
        Ok((database, contents)) if contents.epoch == 0 => {
            if existed {
                tracing::error!(path = %path.display(), "the ledger was empty; recovering running replicas from their run directories");
            }
            (
                database,
                LedgerContents {
                    rebuilt: true,
                    ..LedgerContents::default()
                },
            )
        }
        Ok(opened) => opened,
        Err(error) if path.exists() && !matches!(error, LedgerError::File { .. }) => {
            let aside = data_dir.join(format!("ledger.redb.damaged-{}", env.clock.now().0));
            tracing::error!(error = %error_chain(&error), moved_to = %aside.display(), "the ledger is corrupt; creating a new one and recovering running replicas from their run directories");
            fs::rename(&path, &aside).map_err(|source| LedgerError::File {
                step: "move aside",
                path: path.clone(),
                source,
            })?;
            drop_old_damaged(data_dir);
            let (database, contents) = load_catching_panics(&path, sealer)?;
            (
                database,
                LedgerContents {
                    rebuilt: true,
                    ..contents
                },
            )
        }
        Err(error) => return Err(error),
    };
    // Status sequence numbers must not go backwards after a lost ledger, and the wall clock is the best available
    // bound.
    contents.epoch = (contents.epoch + 1).max(env.clock.now().0);
    set_epoch(&database, contents.epoch)?;
    Ok((
        LedgerWriter::start(database, path, sealer.clone()),
        contents,
    ))
}

/// Loads the ledger and converts panics to errors. redb can panic on unexpected damage, which must not crash the agent.
fn load_catching_panics(
    path: &Path,
    sealer: &Sealer,
) -> Result<(Database, LedgerContents), LedgerError> {
    catch_unwind(AssertUnwindSafe(|| load(path, sealer)))
        .unwrap_or_else(|panic| Err(panic_error(&*panic)))
}

fn panic_error(panic: &(dyn Any + Send)) -> LedgerError {
    let text = panic
        .downcast_ref::<&str>()
        .map(|s| (*s).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned());
    LedgerError::Panicked(text.unwrap_or_default())
}

fn load(path: &Path, sealer: &Sealer) -> Result<(Database, LedgerContents), LedgerError> {
    let opening = store_error("open");
    let database = Database::create(path).map_err(|e| match e {
        redb::DatabaseError::Storage(redb::StorageError::Io(source)) if is_disk_error(&source) => {
            LedgerError::File {
                step: "open",
                path: path.to_owned(),
                source,
            }
        }
        redb::DatabaseError::DatabaseAlreadyOpen => LedgerError::File {
            step: "open",
            path: path.to_owned(),
            source: io::ErrorKind::ResourceBusy.into(),
        },
        other => opening(other.into()),
    })?;
    let write = database.begin_write().map_err(|e| opening(e.into()))?;
    for table in [DESIRED, RECORD] {
        write.open_table(table).map_err(|e| opening(e.into()))?;
    }
    write.open_table(META).map_err(|e| opening(e.into()))?;
    write.commit().map_err(|e| opening(e.into()))?;

    let reading = store_error("read");
    let read = database.begin_read().map_err(|e| reading(e.into()))?;
    let meta = read.open_table(META).map_err(|e| reading(e.into()))?;
    let number = |key| {
        Ok::<u64, LedgerError>(
            meta.get(key)
                .map_err(|e| reading(e.into()))?
                .map_or(0, |v| v.value()),
        )
    };
    let contents = LedgerContents {
        generation: number(GENERATION)?,
        epoch: number(EPOCH)?,
        desired: read_rows(&read, DESIRED, KIND_DESIRED, sealer)?,
        records: read_rows(&read, RECORD, KIND_RECORD, sealer)?,
        rebuilt: false,
    };
    Ok((database, contents))
}

/// Whether an error concerns the disk rather than the file's contents. Moving the file aside would then lose it
/// needlessly.
fn is_disk_error(error: &io::Error) -> bool {
    use io::ErrorKind::{
        NotFound, PermissionDenied, ReadOnlyFilesystem, ResourceBusy, StorageFull,
    };
    matches!(
        error.kind(),
        NotFound | PermissionDenied | ReadOnlyFilesystem | ResourceBusy | StorageFull
    )
}

fn read_rows<T: DeserializeOwned>(
    read: &redb::ReadTransaction,
    table: TableDefinition<'static, [u8; 16], &'static [u8]>,
    kind: u16,
    sealer: &Sealer,
) -> Result<BTreeMap<AllocId, T>, LedgerError> {
    let reading = store_error("read");
    let table = read.open_table(table).map_err(|e| reading(e.into()))?;
    let mut found = BTreeMap::new();
    for row in table.iter().map_err(|e| reading(e.into()))? {
        let (key, value) = row.map_err(|e| reading(e.into()))?;
        let id = AllocId(uuid::Uuid::from_bytes(key.value()));
        found.insert(
            id,
            sealer
                .open(kind, id, value.value())
                .map_err(LedgerError::Row)?,
        );
    }
    Ok(found)
}

fn set_epoch(database: &Database, epoch: u64) -> Result<(), LedgerError> {
    let writing = store_error("write");
    let write = database.begin_write().map_err(|e| writing(e.into()))?;
    write
        .open_table(META)
        .map_err(|e| writing(e.into()))?
        .insert(EPOCH, epoch)
        .map_err(|e| writing(e.into()))?;
    write.commit().map_err(|e| writing(e.into()))
}

fn drop_old_damaged(data_dir: &Path) {
    let Ok(entries) = fs::read_dir(data_dir) else {
        return;
    };
    let names = entries.filter_map(Result::ok).map(|e| e.path());
    let damaged = |p: &PathBuf| {
        p.file_name()
            .and_then(|n| n.to_str())
            .is_some_and(|n| n.starts_with("ledger.redb.damaged-"))
    };
    let mut damaged: Vec<PathBuf> = names.filter(damaged).collect();
    damaged.sort_unstable();
    for path in damaged.iter().rev().skip(DAMAGED_KEPT_MAX) {
        if let Err(error) = fs::remove_file(path) {
            tracing::warn!(path = %path.display(), %error, "failed to delete an old corrupt ledger");
        }
    }
}

/// Formats an error and its causes on one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text.push_str(": ");
        text.push_str(&inner.to_string());
        cause = inner.source();
    }
    text
}

#[cfg(test)]
mod tests;
