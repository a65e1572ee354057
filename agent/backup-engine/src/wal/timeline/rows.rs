//! A copy of the rows of some catalogs, kept up to date from the WAL (`access/heapam_xlog.h`, `access/htup_details.h`).
//!
//! A deletion logs only the position of its row, and an update only the bytes that differ, so both need the old row.

use std::collections::BTreeMap;

use super::image::page_of;
use crate::wal::payload::{Block, Cursor, Payload, RM_HEAP, RawRecord, RelationFile, bytes_at};

/// The second resource manager of tables.
pub(super) const RM_HEAP2: u8 = 9;
/// The bits of a record's `info` that give its operation.
pub(super) const OPERATION: u8 = 0x70;
const INSERT: u8 = 0x00;
pub(super) const DELETE: u8 = 0x10;
pub(super) const UPDATE: u8 = 0x20;
pub(super) const HOT_UPDATE: u8 = 0x40;
const MULTI_INSERT: u8 = 0x50;
const INITIALIZES_PAGE: u8 = 0x80;
/// The length of the fixed part of a row's header, which the WAL leaves out.
const ROW_HEADER_LEN: usize = 23;
const PAGE_HEADER_LEN: usize = 24;
/// Maximum number of rows. The catalogs of 10,000 tables have about half as many.
const ROWS_MAX: usize = 500_000;

/// A row's file, block and item number.
type RowId = (RelationFile, u32, u16);

/// The columns of a row, and whether the flags in its header suggest that it is the current version.
pub(super) struct StoredRow<'a> {
    pub columns: &'a [u8],
    pub seems_live: bool,
}

/// The columns of a row before and after a record.
pub(super) struct RowChange {
    pub old: Option<Vec<u8>>,
    pub new: Option<Vec<u8>>,
}

#[derive(Default)]
pub(super) struct Rows(BTreeMap<RowId, Vec<u8>>);

/// Returns the rows of a page with their item numbers, including outdated versions.
pub(super) fn rows_of(page: &[u8]) -> impl Iterator<Item = (u16, StoredRow<'_>)> {
    const INSERTER: u16 = 0x0300;
    const INSERTER_ABORTED: u16 = 0x0200;
    const NOT_DELETED: u16 = 0x0880;
    let end = bytes_at(page, 12).map_or(0, u16::from_le_bytes);
    let items = page.get(PAGE_HEADER_LEN..end.into()).unwrap_or_default();
    (items.as_chunks::<4>().0.iter().zip(1..=u16::MAX)).filter_map(move |(item, number)| {
        // An item has 15 bits for its offset, 2 for its state and 15 for its length.
        let item = Cursor(item).u32().filter(|item| (item >> 15) & 3 == 1)? as usize;
        let row = page.get(item & 0x7FFF..)?.get(..item >> 17)?;
        let flags = u16::from_le_bytes(bytes_at(row, 20)?);
        let seems_live = flags & INSERTER != INSERTER_ABORTED && flags & NOT_DELETED != 0;
        let columns = row.get(usize::from(*row.get(22)?)..)?;
        Some((
            number,
            StoredRow {
                columns,
                seems_live,
            },
        ))
    })
}

/// Returns the columns of a logged row, which starts with five bytes of its header.
fn logged_columns(row: &[u8]) -> Option<&[u8]> {
    row.get(5 + usize::from(*row.get(4)?).checked_sub(ROW_HEADER_LEN)?..)
}

impl Rows {
    pub fn load_page(&mut self, file: RelationFile, block: u32, page: &[u8]) {
        for (item, row) in rows_of(page) {
            self.put((file, block, item), row.columns.to_vec());
        }
    }

    pub fn forget(&mut self, is_removed: impl Fn(RelationFile) -> bool) {
        self.0.retain(|(file, ..), _| !is_removed(*file));
    }

    fn put(&mut self, id: RowId, columns: Vec<u8>) {
        if self.0.len() < ROWS_MAX || self.0.contains_key(&id) {
            self.0.insert(id, columns);
        }
    }

    fn get(&self, block: &Block<'_>, item: u16) -> Option<Vec<u8>> {
        self.0
            .get(&(block.page.file, block.page.block, item))
            .cloned()
    }

    /// Applies a record about a catalog, and passes each of its page images to `on_page`. Returns `None` if it cannot be
    /// followed.
    pub fn apply(
        &mut self,
        record: RawRecord<'_>,
        on_page: &mut dyn FnMut(&[u8]),
    ) -> Option<Vec<RowChange>> {
        let payload = record.payload()?;
        for block in payload
            .blocks
            .iter()
            .filter(|block| block.page.is_main_fork)
        {
            if let Some(image) = block.image {
                let page = page_of(image)?;
                self.load_page(block.page.file, block.page.block, &page);
                on_page(&page);
            }
        }
        let block = payload.blocks.first()?;
        let item_at = |offset| bytes_at(payload.data, offset).map(u16::from_le_bytes);
        let change = match (record.manager, record.info & OPERATION) {
            (RM_HEAP, INSERT) => {
                let new = self.add(block, item_at(0)?, || {
                    Some(logged_columns(block.data)?.to_vec())
                })?;
                RowChange {
                    old: None,
                    new: Some(new),
                }
            }
            (RM_HEAP, DELETE) => RowChange {
                old: Some(self.get(block, item_at(4)?)?),
                new: None,
            },
            (RM_HEAP, UPDATE | HOT_UPDATE) => {
                // Block 1 has the old version, if that is on another page.
                let old_block = payload
                    .blocks
                    .iter()
                    .find(|block| block.id == 1)
                    .unwrap_or(block);
                let old = self.get(old_block, item_at(4)?)?;
                let flags = *payload.data.get(7)?;
                let new = self.add(block, item_at(12)?, || {
                    updated_columns(&old, flags, block.data)
                })?;
                RowChange {
                    old: Some(old),
                    new: Some(new),
                }
            }
            (RM_HEAP2, MULTI_INSERT) if block.image.is_none() => {
                return self.add_several(&payload, record.info & INITIALIZES_PAGE != 0);
            }
            _ => return Some(vec![]),
        };
        Some(vec![change])
    }

    /// Stores and returns a new row, which is either in the block's image or `logged`.
    fn add(
        &mut self,
        block: &Block<'_>,
        item: u16,
        logged: impl FnOnce() -> Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        if block.image.is_none() {
            self.put((block.page.file, block.page.block, item), logged()?);
        }
        self.get(block, item)
    }

    fn add_several(&mut self, payload: &Payload<'_>, is_new_page: bool) -> Option<Vec<RowChange>> {
        let block = payload.blocks.first()?;
        let mut items = Cursor(payload.data.get(2..)?);
        let mut rows = Cursor(block.data);
        let mut changes = vec![];
        for number in 1..=items.u16()? {
            let item = if is_new_page { number } else { items.u16()? };
            rows.take((block.data.len() - rows.0.len()) % 2)?; // each row starts at an even offset
            let length = usize::from(rows.u16()?);
            let columns = logged_columns(rows.take(5 + length)?)?;
            let new = self.add(block, item, || Some(columns.to_vec()))?;
            changes.push(RowChange {
                old: None,
                new: Some(new),
            });
        }
        Some(changes)
    }
}

/// Joins the logged part of an updated row with the start and the end that it shares with the `old` one.
fn updated_columns(old: &[u8], flags: u8, logged: &[u8]) -> Option<Vec<u8>> {
    const SHARES_START: u8 = 0x20;
    const SHARES_END: u8 = 0x40;
    let mut logged = Cursor(logged);
    let mut shared = |flag: u8| match flags & flag {
        0 => Some(0),
        _ => logged.u16().map(usize::from),
    };
    let start = old.get(..shared(SHARES_START)?)?;
    let end = old.get(old.len().checked_sub(shared(SHARES_END)?)?..)?;
    Some([start, logged_columns(logged.0)?, end].concat())
}
