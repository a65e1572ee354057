//! Finds the records in PostgreSQL's WAL that decide where a recovery stops. Does no I/O.
//!
//! Records are validated as the server validates them, so that both find the same end of the WAL.
//! The WAL consists of pages with their own headers, and a record may span any number of pages and continue in the next
//! segment. This is the format of PostgreSQL 9.5 and later (`access/xlogrecord.h`, `xlog_internal.h`).

use optimus_common::time::Timestamp;

use super::payload::{
    GLOBAL_TABLESPACE, MAGIC_15, RECORD_HEADER_LEN, RM_HEAP, RM_XACT, RM_XLOG, RawRecord, bytes_at,
};

/// PostgreSQL's default WAL page size.
pub const PAGE_SIZE: usize = 8192;
const PAGE_HEADER_LEN: usize = 24;
/// Header length of a segment's first page.
pub const SEGMENT_HEADER_LEN: usize = 40;
/// Offset of the checksum in a record's header.
const CHECKSUM_OFFSET: usize = 20;
/// Bytes kept of each record. That is enough for a commit with a million savepoints.
const RECORD_PREFIX_LEN: usize = 16 << 20;
/// Page flags: the page continues a record, or is the first of its segment.
const FLAG_CONTINUATION: u16 = 1;
const FLAG_LONG_HEADER: u16 = 2;
/// IDs of resource managers (`access/rmgrlist.h`).
const RM_DATABASE: u8 = 4;
const RM_TABLESPACE: u8 = 5;
/// PostgreSQL's epoch, 2000-01-01, in Unix microseconds.
const EPOCH_US: i64 = 946_684_800_000_000;

/// A time at the WAL's precision, in microseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WalTime(pub i64);

impl WalTime {
    pub fn from_timestamp(time: Timestamp) -> Self {
        WalTime(
            i64::try_from(time.0)
                .unwrap_or(i64::MAX)
                .saturating_mul(1000),
        )
    }
    /// Converts a time as PostgreSQL stores it.
    pub(super) fn read(bytes: &[u8], offset: usize) -> Option<Self> {
        let since = i64::from_le_bytes(bytes_at(bytes, offset)?);
        since.checked_add(EPOCH_US).map(WalTime)
    }
    pub fn timestamp(self) -> Timestamp {
        Timestamp(u64::try_from(self.0 / 1000).unwrap_or(0))
    }
}

/// The header on a segment's first page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    pub timeline: u32,
    /// The database's system identifier.
    pub system: u64,
    /// WAL position (LSN) at which the segment starts.
    pub position: u64,
    /// Segment size in bytes.
    pub size: u32,
    pub page_size: u32,
}

impl SegmentHeader {
    /// Returns `None` if `page` is not the start of a segment.
    pub fn read(page: &[u8]) -> Option<Self> {
        if u16::from_le_bytes(bytes_at(page, 2)?) & FLAG_LONG_HEADER == 0 {
            return None;
        }
        let timeline = u32::from_le_bytes(bytes_at(page, 4)?);
        let position = u64::from_le_bytes(bytes_at(page, 8)?);
        let system = u64::from_le_bytes(bytes_at(page, 24)?);
        let size = u32::from_le_bytes(bytes_at(page, 32)?);
        let page = u32::from_le_bytes(bytes_at(page, 36)?);
        (size.is_power_of_two() && size >= 1 << 20).then_some(SegmentHeader {
            timeline,
            system,
            position,
            size,
            page_size: page,
        })
    }
}

/// Returns a page's WAL position, or `None` if the page was never written.
pub fn page_position(page: &[u8]) -> Option<u64> {
    let is_written = bytes_at::<2>(page, 0)? != [0, 0];
    bytes_at(page, 8)
        .filter(|_| is_written)
        .map(u64::from_le_bytes)
}

/// Identifies a row of a shared catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TupleId {
    pub relation: u32,
    pub block: u32,
    pub offset: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordKind {
    /// A commit, an abort or `PREPARE TRANSACTION`.
    TransactionEnd {
        time: WalTime,
        is_commit: bool,
    },
    /// An in-place update of a shared catalog, which no abort undoes.
    SharedRowOverwrite(TupleId),
    SharedRowDelete(TupleId),
    /// Removes the files of a database or a tablespace.
    DirectoryRemoval,
    /// Creates a tablespace at this path, which ends with a zero byte.
    TablespaceCreation(Vec<u8>),
    /// A shutdown, or the end of a recovery.
    Restart,
    /// The server started with other limits, such as `max_connections`.
    LimitsChange,
    Other,
}

/// A complete and valid record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The WAL position at which it starts.
    pub start: u64,
    /// The ID of its transaction, or 0.
    pub xid: u32,
    pub kind: RecordKind,
}

/// Parses consecutive WAL pages.
#[derive(Debug, Default)]
pub struct RecordReader {
    /// The position of the previous page.
    page: Option<u64>,
    /// The position of the current record.
    start: u64,
    /// Bytes of the current record that are still to come.
    remaining: usize,
    /// The first bytes of the current record. Empty if it began on a page that was not read.
    prefix: Vec<u8>,
    /// The checksum of the current record's bytes after its header.
    checksum: u32,
    /// The position of the last valid record.
    previous: Option<u64>,
    is_broken: bool,
}

impl RecordReader {
    /// Returns the position of the last record that has begun, or 0.
    pub fn last_start(&self) -> u64 {
        self.start
    }

    /// Returns whether a record did not follow its predecessor. The server's recovery ends there.
    pub fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Parses one page and calls `on_record` for each record completed in it. Returns false if the segment has no more
    /// records.
    pub fn parse_page(&mut self, page: &[u8], on_record: &mut dyn FnMut(Record)) -> bool {
        self.parse_raw(page, &mut |record| {
            on_record(Record {
                start: record.start,
                xid: record.xid,
                kind: classify(record).unwrap_or(RecordKind::Other),
            });
        })
    }

    /// Like [`Self::parse_page`], but passes on the bytes of each record.
    pub(super) fn parse_raw(
        &mut self,
        page: &[u8],
        on_record: &mut dyn FnMut(RawRecord<'_>),
    ) -> bool {
        self.try_parse_page(page, on_record).is_some()
    }

    fn try_parse_page(
        &mut self,
        page: &[u8],
        on_record: &mut dyn FnMut(RawRecord<'_>),
    ) -> Option<()> {
        let magic = u16::from_le_bytes(bytes_at(page, 0)?);
        let flags = u16::from_le_bytes(bytes_at(page, 2)?);
        let rest = u32::from_le_bytes(bytes_at(page, 16)?) as usize;
        let position = page_position(page).filter(|position| *position < u64::MAX / 2)?;
        let is_first = flags & FLAG_LONG_HEADER != 0;
        // A recycled segment has old pages after the written ones.
        let is_outdated = self
            .page
            .is_some_and(|previous| !is_first && position != previous + PAGE_SIZE as u64);
        if is_outdated || self.is_broken {
            return None;
        }
        self.page = Some(position);
        if flags & FLAG_CONTINUATION == 0 {
            self.remaining = 0; // the record was cut off by a crash
        } else if self.remaining != rest {
            self.remaining = rest;
            self.prefix.clear();
        }
        let mut offset = if is_first {
            SEGMENT_HEADER_LEN
        } else {
            PAGE_HEADER_LEN
        };
        let mut is_known = !self.prefix.is_empty();
        loop {
            if self.remaining > 0 {
                let bytes = page.get(offset..)?;
                let bytes = &bytes[..bytes.len().min(self.remaining)];
                offset = (offset + bytes.len()).next_multiple_of(8);
                self.remaining -= bytes.len();
                if is_known {
                    self.append(bytes);
                }
                if self.remaining > 0 {
                    return Some(());
                }
                if is_known {
                    on_record(self.finish_record(magic)?);
                }
            }
            let Some(length) = bytes_at(page, offset).map(u32::from_le_bytes) else {
                return Some(());
            };
            if (length as usize) < RECORD_HEADER_LEN {
                return None; // zeros: the segment was switched early
            }
            self.start = position + offset as u64;
            self.remaining = length as usize;
            self.prefix.clear();
            self.checksum = 0;
            is_known = true;
        }
    }

    fn append(&mut self, bytes: &[u8]) {
        let header_len = RECORD_HEADER_LEN
            .saturating_sub(self.prefix.len())
            .min(bytes.len());
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes[header_len..]);
        let kept = (RECORD_PREFIX_LEN - self.prefix.len()).min(bytes.len());
        self.prefix.extend_from_slice(&bytes[..kept]);
    }

    /// Returns the current record, unless it is invalid.
    fn finish_record(&mut self, magic: u16) -> Option<RawRecord<'_>> {
        let record = self.prefix.as_slice();
        let checksum = crc32c::crc32c_append(self.checksum, record.get(..CHECKSUM_OFFSET)?);
        if checksum != u32::from_le_bytes(bytes_at(record, CHECKSUM_OFFSET)?) {
            return None;
        }
        let link = u64::from_le_bytes(bytes_at(record, 8)?);
        self.is_broken = self.previous.is_some_and(|previous| previous != link);
        if self.is_broken {
            return None;
        }
        self.previous = Some(self.start);
        RawRecord::new(self.start, magic, record)
    }
}

fn classify(record: RawRecord<'_>) -> Option<RecordKind> {
    let database_drop = if record.magic >= MAGIC_15 { 0x20 } else { 0x10 };
    let transaction_end = |time_offset: usize, is_commit: bool| {
        let time = WalTime::read(record.payload()?.data, time_offset)?;
        Some(RecordKind::TransactionEnd { time, is_commit })
    };
    let shared_row = |item_offset: usize| {
        let page = record
            .first_page()
            .filter(|page| page.tablespace == GLOBAL_TABLESPACE)?;
        Some(TupleId {
            relation: page.file.number,
            block: page.block,
            offset: u16::from_le_bytes(bytes_at(record.payload()?.data, item_offset)?),
        })
    };
    match (record.manager, record.info) {
        // A shutdown checkpoint, and the end of a recovery.
        (RM_XLOG, 0x00 | 0x90) => Some(RecordKind::Restart),
        (RM_XLOG, 0x60) => Some(RecordKind::LimitsChange),
        (RM_XACT, kind) => match kind & 0x70 {
            // A commit or an abort, plain or prepared.
            0x00 | 0x30 => transaction_end(0, true),
            0x20 | 0x40 => transaction_end(0, false),
            // `PREPARE TRANSACTION`.
            0x10 => transaction_end(16, false),
            _ => None,
        },
        (RM_DATABASE, kind) if kind == database_drop => Some(RecordKind::DirectoryRemoval),
        (RM_TABLESPACE, 0x00) => {
            // The path follows the tablespace's ID.
            let path = record.payload()?.data.get(4..)?;
            Some(RecordKind::TablespaceCreation(path.to_vec()))
        }
        (RM_TABLESPACE, 0x10) => Some(RecordKind::DirectoryRemoval),
        (RM_HEAP, 0x70) => shared_row(0).map(RecordKind::SharedRowOverwrite),
        (RM_HEAP, 0x10) => shared_row(4).map(RecordKind::SharedRowDelete),
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn record(manager: u8, info: u8, time: i64, padding: usize) -> Vec<u8> {
        let mut record = vec![0; RECORD_HEADER_LEN];
        record[16] = info;
        record[17] = manager;
        record.extend([253, 0, 0, 254]);
        record.extend((8 + padding as u32).to_le_bytes());
        record.extend(time.to_le_bytes());
        record.resize(record.len() + padding, 7);
        let length = record.len() as u32;
        record[..4].copy_from_slice(&length.to_le_bytes());
        record
    }

    /// Lays out records on pages as PostgreSQL does.
    fn pages(records: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let new = |index: usize, rest: usize| {
            let first = index == 0;
            let mut page = vec![
                0;
                if first {
                    SEGMENT_HEADER_LEN
                } else {
                    PAGE_HEADER_LEN
                }
            ];
            page[..2].copy_from_slice(&0xd110u16.to_le_bytes());
            let flags = if first { FLAG_LONG_HEADER } else { 0 }
                | if rest > 0 { FLAG_CONTINUATION } else { 0 };
            page[2..4].copy_from_slice(&flags.to_le_bytes());
            page[8..16].copy_from_slice(&((index * PAGE_SIZE) as u64).to_le_bytes());
            page[16..20].copy_from_slice(&(rest as u32).to_le_bytes());
            page
        };
        let mut pages = vec![new(0, 0)];
        let mut previous = 0;
        for record in records {
            let mut record = record.clone();
            record[8..16].copy_from_slice(&(previous as u64).to_le_bytes());
            previous = (pages.len() - 1) * PAGE_SIZE + pages.last().unwrap().len();
            let checksum = crc32c::crc32c(&record[RECORD_HEADER_LEN..]);
            let checksum = crc32c::crc32c_append(checksum, &record[..CHECKSUM_OFFSET]);
            record[CHECKSUM_OFFSET..RECORD_HEADER_LEN].copy_from_slice(&checksum.to_le_bytes());
            let mut rest = record.as_slice();
            while !rest.is_empty() {
                let page = pages.last_mut().unwrap();
                let count = rest.len().min(PAGE_SIZE - page.len());
                page.extend(&rest[..count]);
                rest = &rest[count..];
                if page.len() == PAGE_SIZE {
                    pages.push(new(pages.len(), rest.len()));
                }
            }
            let page = pages.last_mut().unwrap();
            page.resize(page.len().next_multiple_of(8), 0);
        }
        pages.iter_mut().for_each(|page| page.resize(PAGE_SIZE, 0));
        pages
    }

    fn found(reader: &mut RecordReader, pages: &[Vec<u8>]) -> Vec<i64> {
        let mut found = Vec::new();
        for page in pages {
            let has_more = reader.parse_page(page, &mut |record| {
                if let RecordKind::TransactionEnd { time, .. } = record.kind {
                    found.push(time.0 - EPOCH_US);
                }
            });
            if !has_more {
                break;
            }
        }
        found
    }

    #[test]
    fn transaction_ends_are_found_across_page_boundaries() {
        let records = [
            record(RM_XACT, 0x00, 1, 0),
            record(10, 0x00, 99, 30_000), // another resource manager, spanning several pages
            record(RM_XACT, 0xA0, 2, 0),
            record(RM_XACT, 0x50, 98, 3), // subtransaction assignment
            record(RM_XACT, 0x30, 3, 20_001),
            record(RM_XACT, 0x00, 4, 0),
        ];
        let pages = pages(&records);
        assert!(pages.len() > 6);
        assert_eq!(found(&mut RecordReader::default(), &pages), [1, 2, 3, 4]);
        // Starting in the middle of a record still finds the later ones.
        assert_eq!(found(&mut RecordReader::default(), &pages[2..]), [2, 3, 4]);
    }

    #[test]
    fn torn_record_and_recycled_page_end_the_wal() {
        let pages = pages(&[record(RM_XACT, 0x00, 1, 0), record(RM_XACT, 0x00, 2, 9000)]);
        // The first byte belongs to the second record, and the other to the page's position.
        for byte in [100, 12] {
            let mut damaged = pages.clone();
            damaged[1][byte] ^= 1;
            assert_eq!(found(&mut RecordReader::default(), &damaged), [1]);
        }
    }

    #[test]
    fn corrupt_pages_do_not_panic() {
        let mut state = 1u64;
        let mut random = || {
            state = state
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            (state >> 56) as u8
        };
        let valid_pages = pages(&[record(RM_XACT, 0x00, 1, 9000)]);
        for round in 0..2000 {
            let mut page = valid_pages[round % valid_pages.len()].clone();
            page.truncate(if round % 7 == 0 {
                usize::from(random())
            } else {
                PAGE_SIZE
            });
            for _ in 0..8 {
                let offset =
                    (usize::from(random()) << 8 | usize::from(random())) % page.len().max(1);
                if let Some(byte) = page.get_mut(if round % 2 == 0 { offset % 64 } else { offset })
                {
                    *byte = random();
                }
            }
            let mut reader = RecordReader::default();
            reader.parse_page(&page, &mut |_| ());
            reader.parse_page(&page, &mut |_| ());
            let _ = SegmentHeader::read(&page);
        }
    }
}
