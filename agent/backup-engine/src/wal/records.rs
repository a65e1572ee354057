//! Extracts transaction end times from PostgreSQL's WAL. Does no I/O.
//!
//! Only the start of each record is parsed: its length, its resource manager and, if it ends a transaction, the time.
//! The WAL consists of pages with their own headers, and a record may span any number of pages and continue in the next
//! segment. This is the format of PostgreSQL 9.5 and later (`access/xlogrecord.h`, `xlog_internal.h`).

use optimus_common::time::Timestamp;

/// PostgreSQL's default WAL page size.
pub const PAGE_SIZE: usize = 8192;
const PAGE_HEADER_LEN: usize = 24;
/// Header length of a segment's first page.
pub const SEGMENT_HEADER_LEN: usize = 40;
const RECORD_HEADER_LEN: usize = 24;
/// Bytes parsed at the start of each record.
const RECORD_PREFIX_LEN: usize = 64;
/// Page flags: the page continues a record, or is the first of its segment.
const FLAG_CONTINUATION: u16 = 1;
const FLAG_LONG_HEADER: u16 = 2;
/// ID of the transaction resource manager. `XACT_END_TYPES` lists its commit and abort records, plain and prepared.
const RM_XACT: u8 = 1;
const XACT_END_TYPES: [u8; 4] = [0x00, 0x20, 0x30, 0x40];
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

fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset.checked_add(N)?)?.try_into().ok()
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

/// Parses consecutive WAL pages.
#[derive(Debug, Default)]
pub struct RecordReader {
    /// Bytes of the current record that are still to come.
    remaining: usize,
    /// Start of the current record. `None` if it began on a page that was not read.
    prefix: Option<Vec<u8>>,
}

impl RecordReader {
    /// Parses one page and calls `on_transaction_end` for each transaction end completed in it. Returns false if the
    /// segment has no more records.
    pub fn parse_page(&mut self, page: &[u8], on_transaction_end: &mut dyn FnMut(WalTime)) -> bool {
        let Some((flags, rest)) = bytes_at(page, 2)
            .map(u16::from_le_bytes)
            .zip(bytes_at(page, 16).map(u32::from_le_bytes))
        else {
            return false;
        };
        if page[..2] == [0, 0] {
            return false; // never written
        }
        if flags & FLAG_CONTINUATION == 0 {
            self.remaining = 0; // the record was cut off by a crash
        } else if self.remaining != rest as usize {
            self.remaining = rest as usize;
            self.prefix = None;
        }
        let mut offset = if flags & FLAG_LONG_HEADER == 0 {
            PAGE_HEADER_LEN
        } else {
            SEGMENT_HEADER_LEN
        };
        loop {
            if self.remaining > 0 {
                let available = self.remaining.min(page.len().saturating_sub(offset));
                if let Some(head) = &mut self.prefix {
                    let prefix_len = RECORD_PREFIX_LEN.saturating_sub(head.len()).min(available);
                    head.extend_from_slice(&page[offset..offset + prefix_len]);
                }
                offset += available;
                self.remaining -= available;
                if self.remaining > 0 {
                    return true;
                }
                if let Some(time) = self.prefix.take().as_deref().and_then(end_of_transaction) {
                    on_transaction_end(time);
                }
                offset = offset.next_multiple_of(8);
            }
            let Some(length) = bytes_at(page, offset).map(u32::from_le_bytes) else {
                return true;
            };
            if (length as usize) < RECORD_HEADER_LEN {
                return false; // zeros: the segment was switched early
            }
            self.remaining = length as usize;
            self.prefix = Some(Vec::with_capacity(RECORD_PREFIX_LEN));
        }
    }
}

/// Returns the record's time if it ends a transaction.
fn end_of_transaction(record: &[u8]) -> Option<WalTime> {
    if *record.get(17)? != RM_XACT || !XACT_END_TYPES.contains(&(record[16] & 0x70)) {
        return None;
    }
    let mut offset = RECORD_HEADER_LEN;
    // Block headers precede the data. The last one is the main data header, short or long.
    loop {
        offset += match *record.get(offset)? {
            255 => break offset += 2,
            254 => break offset += 5,
            253 => 3, // replication origin
            252 => 5, // top-level transaction ID
            _ => return None,
        };
    }
    let since = i64::from_le_bytes(bytes_at(record, offset)?);
    since.checked_add(EPOCH_US).map(WalTime)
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
        let new = |first: bool, rest: usize| {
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
            page[16..20].copy_from_slice(&(rest as u32).to_le_bytes());
            page
        };
        let mut pages = vec![new(true, 0)];
        for record in records {
            let mut rest = record.as_slice();
            while !rest.is_empty() {
                let page = pages.last_mut().unwrap();
                let count = rest.len().min(PAGE_SIZE - page.len());
                page.extend(&rest[..count]);
                rest = &rest[count..];
                if page.len() == PAGE_SIZE {
                    pages.push(new(false, rest.len()));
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
            if !reader.parse_page(page, &mut |time| found.push(time.0 - EPOCH_US)) {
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
