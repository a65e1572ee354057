//! Parser for SQLite's WAL (`NAME-wal`) and its shared WAL index (`NAME-shm`).
//!
//! A WAL is a header followed by frames, each holding one database page. The last frame of a transaction records the
//! database's size after it. A valid frame has the WAL's salts and the correct cumulative checksum. Once the WAL is
//! fully checkpointed, it restarts with new salts and overwrites the old frames, so a frame is either current or left
//! over. This is the format of SQLite 3.7 and later (`wal.c`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use serde::{Deserialize, Serialize};

const WAL_HEADER_LEN: usize = 32;
const FRAME_HEADER_LEN: usize = 24;
const MAGIC: u32 = 0x377f_0682;
const VERSION: u32 = 3_007_000;
/// Bytes read at a time.
const READ_SIZE: usize = 1 << 20;
/// Once this many bytes of pages are buffered, they are archived before more are read.
const FLUSH_BYTES: usize = 16 << 20;
/// Size of the largest transaction that is buffered in memory.
const TRANSACTION_MAX: usize = 64 << 20;
/// Maximum number of WAL restarts between two polls.
const RESTARTS_MAX: u32 = 1000;

pub type Salts = [u8; 8];

/// Positional reads from a file or an in-memory copy of one.
pub trait ReadAt {
    fn read_at(&self, into: &mut [u8], at: u64) -> io::Result<usize>;
}

impl ReadAt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        std::os::unix::fs::FileExt::read_at(self, buffer, offset)
    }
}

impl ReadAt for Vec<u8> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let rest = usize::try_from(offset)
            .ok()
            .and_then(|offset| self.get(offset..))
            .unwrap_or_default();
        let length = rest.len().min(buffer.len());
        buffer[..length].copy_from_slice(&rest[..length]);
        Ok(length)
    }
}

/// Reads until `buffer` is full or the input ends.
fn fill(from: &dyn ReadAt, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match from.read_at(&mut buffer[length..], offset + length as u64) {
            Ok(0) => break,
            Ok(read) => length += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}

fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_be_bytes([
        bytes[offset],
        bytes[offset + 1],
        bytes[offset + 2],
        bytes[offset + 3],
    ])
}

/// The cumulative checksum of a WAL.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct WalChecksum(u32, u32);

impl WalChecksum {
    fn read(bytes: &[u8], offset: usize) -> WalChecksum {
        WalChecksum(read_u32(bytes, offset), read_u32(bytes, offset + 4))
    }

    /// Extends the checksum over `bytes`, whose length must be a multiple of 8.
    fn update(self, bytes: &[u8], big_endian: bool) -> WalChecksum {
        let word = |bytes: &[u8]| {
            let word = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
            if big_endian { word.swap_bytes() } else { word }
        };
        bytes
            .as_chunks::<8>()
            .0
            .iter()
            .fold(self, |WalChecksum(one, two), pair| {
                let one = one.wrapping_add(word(&pair[..4])).wrapping_add(two);
                WalChecksum(one, two.wrapping_add(word(&pair[4..])).wrapping_add(one))
            })
    }

    fn bytes(self) -> [u8; 8] {
        (u64::from(self.0) << 32 | u64::from(self.1)).to_be_bytes()
    }
}

struct WalHeader {
    salts: Salts,
    page_size: u32,
    big_endian: bool,
    sum: WalChecksum,
}

impl WalHeader {
    /// Returns `None` if the header is missing, incomplete or invalid.
    fn read(wal: &dyn ReadAt) -> io::Result<Option<WalHeader>> {
        let mut head = [0; WAL_HEADER_LEN];
        if fill(wal, &mut head, 0)? < WAL_HEADER_LEN {
            return Ok(None);
        }
        let magic = read_u32(&head, 0);
        let page = read_u32(&head, 8);
        let big_endian = magic & 1 == 1;
        let sum = WalChecksum::default().update(&head[..24], big_endian);
        let is_valid = magic & !1 == MAGIC
            && read_u32(&head, 4) == VERSION
            && page.is_power_of_two()
            && (512..=65536).contains(&page);
        let salts = salts(&head, 16);
        Ok(
            (is_valid && sum == WalChecksum::read(&head, 24)).then_some(WalHeader {
                salts,
                page_size: page,
                big_endian,
                sum,
            }),
        )
    }
}

fn salts(bytes: &[u8], offset: usize) -> Salts {
    let mut salts = Salts::default();
    salts.copy_from_slice(&bytes[offset..offset + 8]);
    salts
}

/// Header of the WAL index, which records how many frames are committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalIndex {
    /// Transactions since the index was created, including those before WAL restarts.
    pub transactions: u32,
    pub frames: u32,
    pub salts: Salts,
    sum: WalChecksum,
}

impl WalIndex {
    /// Returns `None` if the index is being written.
    pub fn read(shared: &dyn ReadAt) -> io::Result<Option<WalIndex>> {
        let mut both_headers = [0; 96];
        if fill(shared, &mut both_headers, 0)? < both_headers.len() {
            return Ok(None);
        }
        let (index, second_copy) = both_headers.split_at(48);
        // The index uses native byte order.
        let word = |offset: usize| {
            u32::from_ne_bytes([
                index[offset],
                index[offset + 1],
                index[offset + 2],
                index[offset + 3],
            ])
        };
        let is_valid = index == second_copy && word(0) == VERSION && index[12] == 1;
        let transactions = word(8);
        let frames = word(16);
        let sum = WalChecksum(word(24), word(28));
        let salts = salts(index, 32);
        Ok(is_valid.then_some(WalIndex {
            transactions,
            frames,
            salts,
            sum,
        }))
    }
}

/// A read position in a WAL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalPosition {
    pub salts: Salts,
    pub frames: u32,
    #[serde(rename = "sum")]
    checksum: WalChecksum,
    page: u32,
    big_endian: bool,
}

impl WalPosition {
    pub fn beginning(salts: Salts) -> Self {
        WalPosition {
            salts,
            frames: 0,
            checksum: WalChecksum::default(),
            page: 0,
            big_endian: false,
        }
    }

    /// Returns the end of the WAL according to its index, or `None` if the two are currently inconsistent.
    pub fn end(wal: &dyn ReadAt, index: &WalIndex) -> io::Result<Option<Self>> {
        let WalIndex {
            frames, salts, sum, ..
        } = *index;
        if frames == 0 {
            return Ok(Some(WalPosition::beginning(salts)));
        }
        let head = WalHeader::read(wal)?.filter(|head| head.salts == salts);
        Ok(head.map(
            |WalHeader {
                 page_size: page,
                 big_endian,
                 ..
             }| WalPosition {
                salts,
                frames,
                checksum: sum,
                page,
                big_endian,
            },
        ))
    }

    /// Whether a WAL with `salts` can be a successor of this one. The very first WAL's salts are arbitrary.
    pub fn is_before(&self, salts: &Salts) -> bool {
        self.salts == Salts::default()
            || (1..=RESTARTS_MAX)
                .contains(&read_u32(salts, 0).wrapping_sub(read_u32(&self.salts, 0)))
    }

    /// Reads complete transactions up to frame `until` and returns their number. Stops early once `pages` is full.
    ///
    /// # Errors
    /// Fails if the WAL cannot be read or a transaction exceeds the memory limit.
    pub fn read_transactions(
        &mut self,
        wal: &dyn ReadAt,
        until: u32,
        pages: &mut ChangedPages,
    ) -> io::Result<u32> {
        if until <= self.frames {
            return Ok(0);
        }
        if self.frames == 0 {
            let Some(head) = WalHeader::read(wal)?.filter(|head| head.salts == self.salts) else {
                return Ok(0);
            };
            self.page = head.page_size;
            self.big_endian = head.big_endian;
            self.checksum = head.sum;
        }
        let size = FRAME_HEADER_LEN + self.page as usize;
        let mut block = vec![0; size * (READ_SIZE / size).max(1)];
        let mut frames = self.frames;
        let mut sum = self.checksum;
        let mut transaction = BTreeMap::new();
        let mut count = 0;
        while frames < until && !pages.is_full() {
            let wanted = size
                .saturating_mul((until - frames) as usize)
                .min(block.len());
            let read = fill(
                wal,
                &mut block[..wanted],
                WAL_HEADER_LEN as u64 + u64::from(frames) * size as u64,
            )?;
            if read < size {
                break;
            }
            for frame in block[..read].chunks_exact(size) {
                let (head, content) = frame.split_at(FRAME_HEADER_LEN);
                let page = read_u32(head, 0);
                let database = read_u32(head, 4);
                sum = sum
                    .update(&head[..8], self.big_endian)
                    .update(content, self.big_endian);
                if page == 0 || salts(head, 8) != self.salts || sum != WalChecksum::read(head, 16) {
                    return Ok(count);
                }
                frames += 1;
                transaction.insert(page, content.to_vec());
                if transaction.len() * content.len() > TRANSACTION_MAX {
                    return Err(io::Error::other(format!(
                        "a transaction is larger than {} MiB",
                        TRANSACTION_MAX >> 20
                    )));
                }
                if database > 0 {
                    pages.add(self.page, database, std::mem::take(&mut transaction));
                    self.frames = frames;
                    self.checksum = sum;
                    count += 1;
                    if pages.is_full() {
                        return Ok(count);
                    }
                }
            }
        }
        Ok(count)
    }
}

/// The latest version of each page changed by a series of transactions.
#[derive(Debug, Default)]
pub struct ChangedPages {
    /// Page size in bytes.
    page_size: u32,
    /// Database size in pages.
    database_pages: u32,
    content: BTreeMap<u32, Vec<u8>>,
    /// Whether pages were added since they were last archived.
    pub is_dirty: bool,
}

impl ChangedPages {
    fn add(&mut self, new_page_size: u32, page_count: u32, mut changed: BTreeMap<u32, Vec<u8>>) {
        self.page_size = new_page_size;
        self.database_pages = page_count;
        self.is_dirty = true;
        self.content.append(&mut changed);
        drop(self.content.split_off(&page_count.saturating_add(1)));
    }

    pub fn bytes(&self) -> usize {
        self.content.len() * self.page_size as usize
    }

    pub fn is_full(&self) -> bool {
        self.bytes() >= FLUSH_BYTES
    }

    /// Encodes the pages as a valid SQLite WAL with one transaction.
    pub fn to_wal(&self) -> Vec<u8> {
        let salts = Salts::default();
        let mut wal = Vec::with_capacity(
            WAL_HEADER_LEN + self.content.len() * (FRAME_HEADER_LEN + self.page_size as usize),
        );
        for number in [MAGIC, VERSION, self.page_size, 0] {
            wal.extend(number.to_be_bytes());
        }
        wal.extend(salts);
        let mut sum = WalChecksum::default().update(&wal, false);
        wal.extend(sum.bytes());
        let last = self.content.keys().next_back();
        for (number, content) in &self.content {
            let database = if Some(number) == last {
                self.database_pages
            } else {
                0
            };
            let head = [number.to_be_bytes(), database.to_be_bytes()].concat();
            sum = sum.update(&head, false).update(content, false);
            for part in [&head[..], &salts, &sum.bytes(), content] {
                wal.extend(part);
            }
        }
        wal
    }
}

/// Applies a WAL's complete transactions, of any size, to a database. Returns their number.
///
/// # Errors
/// Fails if the WAL cannot be read or the database cannot be written.
pub fn apply_wal(database: &File, wal: &dyn ReadAt) -> io::Result<u32> {
    let Some(WalHeader {
        salts: header_salts,
        page_size: page,
        big_endian,
        mut sum,
    }) = WalHeader::read(wal)?
    else {
        return Ok(0);
    };
    let size = u64::from(page);
    let position =
        |frame: u32| WAL_HEADER_LEN as u64 + u64::from(frame) * (FRAME_HEADER_LEN as u64 + size);
    let mut frame = vec![0; FRAME_HEADER_LEN + page as usize];
    // First find the end of the last transaction. Later frames must not reach the database.
    let mut frames = 0;
    let mut end = 0;
    let mut pages = 0;
    let mut count = 0;
    while fill(wal, &mut frame, position(frames))? == frame.len() {
        let (head, content) = frame.split_at(FRAME_HEADER_LEN);
        sum = sum
            .update(&head[..8], big_endian)
            .update(content, big_endian);
        if read_u32(head, 0) == 0
            || salts(head, 8) != header_salts
            || sum != WalChecksum::read(head, 16)
        {
            break;
        }
        frames += 1;
        if read_u32(head, 4) > 0 {
            end = frames;
            pages = read_u32(head, 4);
            count += 1;
        }
    }
    for n in 0..end {
        fill(wal, &mut frame, position(n))?;
        let (head, content) = frame.split_at(FRAME_HEADER_LEN);
        database.write_all_at(content, u64::from(read_u32(head, 0) - 1) * size)?; // page numbers start at 1
    }
    if end > 0 {
        database.set_len(u64::from(pages) * size)?;
    }
    Ok(count)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn pages(numbers: &[u32], fill: u8) -> ChangedPages {
        let mut pages = ChangedPages::default();
        pages.add(
            512,
            9,
            numbers
                .iter()
                .map(|number| (*number, vec![fill; 512]))
                .collect(),
        );
        pages
    }

    #[test]
    fn wal_is_read_up_to_the_first_invalid_frame() {
        let written = pages(&[1, 3, 9], 7);
        let wal = written.to_wal();
        let read = |wal: &Vec<u8>| {
            let mut position = WalPosition::beginning(Salts::default());
            let mut pages = ChangedPages::default();
            let count = position
                .read_transactions(wal, u32::MAX, &mut pages)
                .unwrap();
            assert_eq!(
                position
                    .read_transactions(wal, u32::MAX, &mut pages)
                    .unwrap(),
                0
            );
            (count, position.frames, pages.content)
        };
        assert_eq!(read(&wal), (1, 3, written.content.clone()));
        // An incomplete or damaged transaction is ignored entirely.
        for wrong in [WAL_HEADER_LEN + 8, WAL_HEADER_LEN + 100, wal.len() - 1] {
            let mut damaged = wal.clone();
            damaged[wrong] ^= 1;
            assert_eq!(read(&damaged), (0, 0, BTreeMap::new()), "{wrong}");
            damaged.truncate(wrong);
            assert_eq!(read(&damaged).0, 0);
        }
        assert_eq!(read(&wal[..WAL_HEADER_LEN - 1].to_vec()).0, 0);
    }

    #[test]
    fn transaction_too_large_to_follow_is_still_applied() {
        let size = 1 << 16;
        let count = (TRANSACTION_MAX >> 16) as u32 + 1;
        let mut pages = ChangedPages::default();
        pages.add(
            size,
            count,
            (1..=count)
                .map(|number| (number, vec![7; size as usize]))
                .collect(),
        );
        let wal = pages.to_wal();
        let file = tempfile::tempfile().unwrap();
        assert!(
            WalPosition::beginning(Salts::default())
                .read_transactions(&wal, u32::MAX, &mut ChangedPages::default())
                .is_err()
        );
        assert_eq!(apply_wal(&file, &wal).unwrap(), 1);
        assert_eq!(
            file.metadata().unwrap().len(),
            u64::from(count) * u64::from(size)
        );
    }

    #[test]
    fn shrunken_database_is_truncated() {
        let file = tempfile::tempfile().unwrap();
        let mut changes = pages(&[2, 8], 1);
        apply_wal(&file, &changes.to_wal()).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 9 * 512);
        changes.add(512, 3, BTreeMap::from([(1, vec![2; 512])]));
        assert_eq!(changes.content.keys().copied().collect::<Vec<_>>(), [1, 2]);
        apply_wal(&file, &changes.to_wal()).unwrap();
        let mut content = vec![0; 4 * 512];
        assert_eq!(fill(&file, &mut content, 0).unwrap(), 3 * 512);
        assert_eq!((content[0], content[512], content[1024]), (2, 1, 0));
    }

    #[test]
    fn successor_wal_is_recognized_by_its_salts() {
        let salts = |generation: u32| -> Salts {
            [generation.to_be_bytes(), [1; 4]]
                .concat()
                .try_into()
                .unwrap()
        };
        let position = WalPosition::beginning(salts(u32::MAX));
        assert!(position.is_before(&salts(0)) && position.is_before(&salts(5)));
        assert!(
            !position.is_before(&salts(u32::MAX))
                && !position.is_before(&salts(77_777))
                && !position.is_before(&salts(u32::MAX - 1))
        );
    }
}
