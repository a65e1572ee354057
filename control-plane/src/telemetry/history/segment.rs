//! An immutable file with the rows of every subject for one window of time.
//!
//! ```text
//! records   for each subject: its rows, CRC-32
//! index     for each subject, by ascending ID: ID (u64), end of its record (u32)
//! footer    sequence number (u64), number of subjects (u32), CRC-32 of the index and these two
//! ```
//! The index stays in memory, so one read returns all of a subject's rows.

use std::io;

use optimus_common::disk::{Disk, DiskFile};

/// The name under which a segment is written.
pub(super) const TEMPORARY_FILE: &str = "segment.tmp";
const CHECKSUM_LEN: usize = 4;
const ENTRY_LEN: usize = 12;
const FOOTER_LEN: usize = 16;
const WRITE_BUFFER: usize = 256 << 10;

pub(super) struct Segment {
    file: Box<dyn DiskFile>,
    ids: Vec<u64>,
    ends: Vec<u32>,
    /// The sequence number of the newest minute that this segment includes. Unlike the clock, it never goes back.
    pub sequence: u64,
    /// The size of the file in bytes.
    pub size: u64,
}

impl Segment {
    /// Creates or atomically replaces the file `name`. `ids` must be ascending, and `rows` appends a subject's rows.
    pub fn write(
        disk: &dyn Disk,
        name: &str,
        sequence: u64,
        ids: Vec<u64>,
        durable: bool,
        mut rows: impl FnMut(u64, &mut Vec<u8>),
    ) -> io::Result<Segment> {
        let file = disk.open(TEMPORARY_FILE)?;
        file.set_len(0)?;
        let mut buffer = Vec::new();
        let mut written = 0;
        let mut ends = Vec::with_capacity(ids.len());
        for id in &ids {
            let start = buffer.len();
            rows(*id, &mut buffer);
            append_checksum(&mut buffer, start);
            ends.push(u32::try_from(written + buffer.len() as u64).map_err(io::Error::other)?);
            if buffer.len() >= WRITE_BUFFER {
                file.write_at(written, &buffer)?;
                written += buffer.len() as u64;
                buffer.clear();
            }
        }
        let start = buffer.len();
        for (id, end) in ids.iter().zip(&ends) {
            buffer.extend(id.to_le_bytes());
            buffer.extend(end.to_le_bytes());
        }
        buffer.extend(sequence.to_le_bytes());
        buffer.extend((ids.len() as u32).to_le_bytes());
        append_checksum(&mut buffer, start);
        file.write_at(written, &buffer)?;
        if durable {
            file.sync_data()?;
        }
        disk.rename(TEMPORARY_FILE, name)?;
        if durable {
            disk.sync_dir()?;
        }
        Ok(Segment {
            file,
            ids,
            ends,
            sequence,
            size: written + buffer.len() as u64,
        })
    }

    /// Reads a segment's index. Fails with `InvalidData` if it is damaged.
    pub fn open(disk: &dyn Disk, name: &str) -> io::Result<Segment> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the index is damaged");
        let file = disk.open(name)?;
        let size = file.len()?;
        let mut footer = [0; FOOTER_LEN];
        file.read_at(
            size.checked_sub(FOOTER_LEN as u64).ok_or_else(damaged)?,
            &mut footer,
        )?;
        let (sequence, count) = decode_pair(&footer).ok_or_else(damaged)?;
        let index_len = count as usize * ENTRY_LEN;
        let start = size
            .checked_sub((index_len + FOOTER_LEN) as u64)
            .ok_or_else(damaged)?;
        let mut tail = vec![0; index_len + FOOTER_LEN];
        file.read_at(start, &mut tail)?;
        let index = &verified(&tail).ok_or_else(damaged)?[..index_len];
        let (ids, ends) = index.chunks(ENTRY_LEN).filter_map(decode_pair).unzip();
        Ok(Segment {
            file,
            ids,
            ends,
            sequence,
            size,
        })
    }

    pub fn ids(&self) -> &[u64] {
        &self.ids
    }

    /// Returns a subject's encoded rows. A record that is damaged or unreadable counts as empty.
    pub fn read<'b>(&self, id: u64, buffer: &'b mut Vec<u8>) -> &'b [u8] {
        let Ok(position) = self.ids.binary_search(&id) else {
            return &[];
        };
        let start = position
            .checked_sub(1)
            .map_or(0, |before| self.ends[before]);
        buffer.resize(self.ends[position].saturating_sub(start) as usize, 0);
        if self.file.read_at(start.into(), buffer).is_err() {
            return &[];
        }
        verified(buffer).unwrap_or_default()
    }
}

fn decode_pair(bytes: &[u8]) -> Option<(u64, u32)> {
    let (first, rest) = bytes.split_first_chunk()?;
    Some((
        u64::from_le_bytes(*first),
        u32::from_le_bytes(*rest.first_chunk()?),
    ))
}

fn append_checksum(buffer: &mut Vec<u8>, start: usize) {
    let checksum = crc32fast::hash(&buffer[start..]);
    buffer.extend(checksum.to_le_bytes());
}

/// Returns `bytes` without the checksum at their end, if it matches.
fn verified(bytes: &[u8]) -> Option<&[u8]> {
    let (content, checksum) = bytes.split_last_chunk::<CHECKSUM_LEN>()?;
    (crc32fast::hash(content) == u32::from_le_bytes(*checksum)).then_some(content)
}
