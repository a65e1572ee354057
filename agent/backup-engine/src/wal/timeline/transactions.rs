//! Adds up the changes of each transaction, and lists them when it commits.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use optimus_common::backup::{
    TABLES_LISTED_MAX, TRANSACTIONS_MAX, TableChange, Timeline, TimelineQuery, Transaction,
    TransactionId, WalReplayEnd,
};
use optimus_common::time::Timestamp;

use super::catalog::{Catalog, Effect, ObjectId, TableName};
use super::rows::{DELETE, HOT_UPDATE, OPERATION, RM_HEAP2, UPDATE};
use crate::wal::payload::{Cursor, MAGIC_18, RM_HEAP, RM_XACT, RM_XLOG, RawRecord, RelationFile};
use crate::wal::records::WalTime;

/// Maximum number of unfinished transactions and savepoints that have changed something.
const OPEN_MAX: usize = 1_000_000;
/// The resource manager that creates and shortens files (`catalog/storage_xlog.h`).
const RM_STORAGE: u8 = 2;

/// The changes of a transaction, or of one of its savepoints.
#[derive(Default)]
struct Open {
    counts: Vec<RowCounts>,
    /// Each with its WAL position.
    effects: Vec<(u64, Effect)>,
    created_files: Vec<RelationFile>,
}

struct RowCounts {
    table: ObjectId,
    deleted: u64,
    updated: u64,
}

/// A commit or an abort (`access/xact.h`).
struct End {
    time: WalTime,
    is_commit: bool,
    /// The transaction, and those of its savepoints that were not rolled back.
    xids: Vec<u32>,
    deleted_files: Vec<RelationFile>,
}

impl End {
    fn read(record: RawRecord<'_>) -> Option<End> {
        const HAS_FLAGS: u8 = 0x80;
        const DATABASE: u32 = 1;
        const SAVEPOINTS: u32 = 1 << 1;
        const FILES: u32 = 1 << 2;
        const INVALIDATIONS: u32 = 1 << 3;
        const PREPARED: u32 = 1 << 4;
        const STATISTICS: u32 = 1 << 8;
        let is_commit = match record.info & OPERATION {
            0x00 | 0x30 => true,
            0x20 | 0x40 => false,
            _ => return None,
        };
        let mut data = Cursor(record.payload()?.data);
        let time = WalTime::read(data.take(8)?, 0)?;
        let flags = if record.info & HAS_FLAGS == 0 {
            0
        } else {
            data.u32()?
        };
        data.take(if flags & DATABASE == 0 { 0 } else { 8 })?;
        let mut list = |flag: u32, size: usize| {
            let count = if flags & flag == 0 { 0 } else { data.u32()? };
            Some(
                data.take((count as usize).checked_mul(size)?)?
                    .chunks_exact(size),
            )
        };
        let mut xids: Vec<u32> = list(SAVEPOINTS, 4)?
            .filter_map(|xid| Cursor(xid).u32())
            .collect();
        let files = list(FILES, 12)?.filter_map(|file| {
            let mut file = Cursor(&file[4..]);
            Some(RelationFile {
                database: file.u32()?,
                number: file.u32()?,
            })
        });
        let deleted_files = files.collect();
        _ = list(STATISTICS, if record.magic >= MAGIC_18 { 16 } else { 12 })?;
        _ = list(INVALIDATIONS, 16)?;
        xids.push(if flags & PREPARED == 0 {
            record.xid
        } else {
            data.u32()?
        });
        Some(End {
            time,
            is_commit,
            xids,
            deleted_files,
        })
    }
}

pub(super) struct Transactions<'a> {
    catalog: Catalog,
    query: &'a TimelineQuery,
    until: Timestamp,
    open: BTreeMap<u32, Open>,
    timeline: Timeline,
    /// A transaction with fewer rows would not be listed.
    rows_needed: u64,
    reached: WalReplayEnd,
}

impl<'a> Transactions<'a> {
    pub fn new(catalog: Catalog, query: &'a TimelineQuery, until: Timestamp) -> Self {
        Transactions {
            catalog,
            query,
            until,
            open: BTreeMap::new(),
            timeline: Timeline::default(),
            rows_needed: 1,
            reached: WalReplayEnd::default(),
        }
    }

    pub fn is_done(&self) -> bool {
        self.reached.next.is_some()
    }

    pub fn finish(mut self) -> (WalReplayEnd, Timeline) {
        self.timeline.trim(self.query.limit);
        (self.reached, self.timeline)
    }

    pub fn add(&mut self, record: RawRecord<'_>) {
        match record.manager {
            _ if self.is_done() => {}
            RM_XACT => {
                if let Some(end) = End::read(record) {
                    self.end(record.start, end);
                }
            }
            RM_STORAGE => _ = self.change_file(record),
            RM_HEAP | RM_HEAP2 | RM_XLOG => _ = self.change(record),
            _ => {}
        }
    }

    fn open(&mut self, xid: u32) -> Option<&mut Open> {
        if self.open.len() >= OPEN_MAX {
            self.timeline.is_incomplete = true;
            return self.open.get_mut(&xid);
        }
        Some(self.open.entry(xid).or_default())
    }

    fn change(&mut self, record: RawRecord<'_>) -> Option<()> {
        let table = self.catalog.table_of(record.first_page()?.file);
        if Catalog::follows(table) {
            let effects = self.catalog.apply(table, record);
            self.timeline.is_incomplete |= effects.is_none();
            for effect in effects? {
                self.open(record.xid)?.effects.push((record.start, effect));
            }
        } else if record.manager == RM_HEAP
            && [DELETE, UPDATE, HOT_UPDATE].contains(&(record.info & OPERATION))
        {
            let counts = &mut self.open(record.xid)?.counts;
            let index = counts
                .iter()
                .rposition(|counts| counts.table == table)
                .unwrap_or(counts.len());
            if index == counts.len() {
                counts.push(RowCounts {
                    table,
                    deleted: 0,
                    updated: 0,
                });
            }
            match record.info & OPERATION {
                DELETE => counts[index].deleted += 1,
                _ => counts[index].updated += 1,
            }
        }
        Some(())
    }

    /// A table that got its file in the same transaction is truncated in place. `VACUUM` shortens only older files.
    fn change_file(&mut self, record: RawRecord<'_>) -> Option<()> {
        const CREATE: u8 = 0x10;
        const SHORTEN: u8 = 0x20;
        let mut data = Cursor(record.payload()?.data);
        let is_emptied = record.info == SHORTEN && data.u32()? == 0;
        data.take(4)?; // tablespace
        let file = RelationFile {
            database: data.u32()?,
            number: data.u32()?,
        };
        let table = self.catalog.table_of(file);
        // The first file of a transaction can precede its ID.
        let open = self.open(Some(record.xid).filter(|xid| *xid != 0)?)?;
        if record.info == CREATE {
            open.created_files.push(file);
        } else if is_emptied && open.created_files.contains(&file) {
            open.effects.push((record.start, Effect::Truncated(table)));
        }
        Some(())
    }

    fn end(&mut self, position: u64, end: End) {
        let at = end.time.timestamp();
        if at > self.until {
            self.reached.next = Some(at);
            return;
        }
        self.reached.last = self.reached.last.max(Some(at));
        let mut changes = Open::default();
        for part in end.xids.iter().filter_map(|xid| self.open.remove(xid)) {
            changes.counts.extend(part.counts);
            changes.effects.extend(part.effects);
        }
        if end.is_commit {
            self.commit(TransactionId { at, position }, changes);
        }
        for file in end.deleted_files {
            self.catalog.forget_file(file);
        }
    }

    fn commit(&mut self, id: TransactionId, mut changes: Open) {
        let rows: u64 = changes
            .counts
            .iter()
            .map(|counts| counts.deleted + counts.updated)
            .sum();
        if rows < self.rows_needed && changes.effects.is_empty() {
            return;
        }
        let mut tables: BTreeMap<ObjectId, TableChange> = BTreeMap::new();
        for RowCounts {
            table,
            deleted,
            updated,
        } in changes.counts
        {
            let change = tables.entry(table).or_default();
            change.deleted += deleted;
            change.updated += updated;
        }
        changes.effects.sort_by_key(|(position, _)| *position);
        for (_, effect) in changes.effects {
            match effect {
                Effect::Renamed(object, label) => self.catalog.rename(object, label),
                Effect::Truncated(table) => tables.entry(table).or_default().truncated = true,
                Effect::Dropped(object) => tables.entry(object).or_default().dropped = true,
                Effect::DroppedColumn(table, name) => {
                    let columns = &mut tables.entry(table).or_default().dropped_columns;
                    columns.extend((columns.len() < TABLES_LISTED_MAX).then_some(name));
                }
            }
        }
        let dropped = tables.iter().filter(|(_, change)| change.dropped);
        let dropped = Vec::from_iter(dropped.map(|(object, _)| *object));
        if id.at >= self.query.since {
            self.list(id, tables);
        }
        for object in dropped {
            self.catalog.forget_object(object);
        }
    }

    fn list(&mut self, id: TransactionId, tables: BTreeMap<ObjectId, TableChange>) {
        let own = tables
            .into_iter()
            .filter(|(object, _)| self.catalog.has_user_rows(*object));
        let named = own.map(|(object, change)| {
            let TableName { database, table } = self.catalog.name(object);
            TableChange {
                database,
                table,
                ..change
            }
        });
        let is_wanted = |change: &TableChange| {
            self.query.table.as_deref().is_none_or(|wanted| {
                let (schema, name) = change
                    .table
                    .split_once('.')
                    .unwrap_or(("public", &change.table));
                wanted == name || wanted.split_once('.') == Some((schema, name))
            })
        };
        let mut tables: Vec<TableChange> = named.filter(is_wanted).collect();
        if tables.is_empty() {
            return;
        }
        let rows_of = |change: &TableChange| change.deleted + change.updated;
        tables.sort_by_key(|change| Reverse((change.is_removal(), rows_of(change))));
        let rows = tables.iter().map(rows_of).sum();
        let more_tables = tables.len().saturating_sub(TABLES_LISTED_MAX);
        tables.truncate(TABLES_LISTED_MAX);
        self.timeline.transactions.push(Transaction {
            id,
            rows,
            tables,
            more_tables,
        });
        if self.timeline.transactions.len() >= 4 * TRANSACTIONS_MAX {
            self.rows_needed = self.timeline.trim(self.query.limit);
        }
    }
}
