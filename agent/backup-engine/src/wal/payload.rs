//! Splits a record of PostgreSQL's WAL into the pages that it changes and its main data (`access/xlogrecord.h`).

pub(super) const RECORD_HEADER_LEN: usize = 24;
/// The page magic of PostgreSQL 15, which renumbered some flags. Each release has a higher one.
pub(super) const MAGIC_15: u16 = 0xD110;
/// That of PostgreSQL 18, which added a column to `pg_class` and widened the IDs of statistics.
pub(super) const MAGIC_18: u16 = 0xD118;
/// IDs of resource managers (`access/rmgrlist.h`).
pub(super) const RM_XLOG: u8 = 0;
pub(super) const RM_XACT: u8 = 1;
pub(super) const RM_HEAP: u8 = 10;
/// The tablespace of the catalogs that all databases share.
pub(super) const GLOBAL_TABLESPACE: u32 = 1664;

pub(super) fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset.checked_add(N)?)?.try_into().ok()
}

/// Reads numbers and slices from the front of some bytes.
pub(super) struct Cursor<'a>(pub &'a [u8]);

impl<'a> Cursor<'a> {
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }
    pub fn u8(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }
    pub fn u16(&mut self) -> Option<u16> {
        bytes_at(self.take(2)?, 0).map(u16::from_le_bytes)
    }
    pub fn u32(&mut self) -> Option<u32> {
        bytes_at(self.take(4)?, 0).map(u32::from_le_bytes)
    }
}

/// The file of a table. It gets another number when the table is truncated or rewritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RelationFile {
    /// Zero for a shared catalog.
    pub database: u32,
    pub number: u32,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PageId {
    pub tablespace: u32,
    pub file: RelationFile,
    pub block: u32,
    /// False for a table's free space map or visibility map.
    pub is_main_fork: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    None,
    Pglz,
    Lz4,
    Zstd,
}

/// A whole page after the record's change, without the unused bytes in its middle.
#[derive(Debug, Clone, Copy)]
pub(super) struct Image<'a> {
    pub bytes: &'a [u8],
    pub hole_offset: usize,
    pub compression: Compression,
}

pub(super) struct Block<'a> {
    pub id: u8,
    pub page: PageId,
    pub image: Option<Image<'a>>,
    pub data: &'a [u8],
}

pub(super) struct Payload<'a> {
    pub blocks: Vec<Block<'a>>,
    /// The record's main data.
    pub data: &'a [u8],
}

/// A record with a valid checksum.
#[derive(Clone, Copy)]
pub(super) struct RawRecord<'a> {
    /// The WAL position at which it starts.
    pub start: u64,
    pub magic: u16,
    /// The ID of its transaction or subtransaction, or 0.
    pub xid: u32,
    pub manager: u8,
    /// The bits of `xl_info` that the resource manager defines.
    pub info: u8,
    body: &'a [u8],
}

/// A block whose image and data have yet to be read, with their lengths.
struct BlockHeader<'a> {
    block: Block<'a>,
    image_length: usize,
    data_length: usize,
}

impl<'a> RawRecord<'a> {
    pub fn new(start: u64, magic: u16, record: &'a [u8]) -> Option<Self> {
        let (header, body) = record.split_at_checked(RECORD_HEADER_LEN)?;
        let xid = u32::from_le_bytes(bytes_at(header, 4)?);
        Some(RawRecord {
            start,
            magic,
            xid,
            manager: header[17],
            info: header[16] & 0xF0,
            body,
        })
    }

    /// Returns the page of block 0. That is much cheaper than [`Self::payload`].
    pub fn first_page(&self) -> Option<PageId> {
        let mut cursor = Cursor(self.body.strip_prefix(&[0])?);
        Some(self.block_header(&mut cursor, 0, None)?.block.page)
    }

    pub fn payload(&self) -> Option<Payload<'a>> {
        let mut cursor = Cursor(self.body);
        let mut headers: Vec<BlockHeader<'a>> = vec![];
        let mut block_bytes = 0;
        // Each header starts with its ID. That of the main data is the last, and is left out if there is none.
        while cursor.0.len() > block_bytes {
            match cursor.u8()? {
                id @ 254.. => {
                    cursor.take(if id == 255 { 1 } else { 4 })?;
                    break;
                }
                253 => _ = cursor.take(2)?, // replication origin
                252 => _ = cursor.take(4)?, // top-level transaction ID
                id @ ..=32 => {
                    let previous = headers.last().map(|header| header.block.page);
                    let header = self.block_header(&mut cursor, id, previous)?;
                    block_bytes += header.image_length + header.data_length;
                    headers.push(header);
                }
                _ => return None,
            }
        }
        let mut blocks = Vec::with_capacity(headers.len());
        for BlockHeader {
            mut block,
            image_length,
            data_length,
        } in headers
        {
            if let Some(image) = &mut block.image {
                image.bytes = cursor.take(image_length)?;
            }
            block.data = cursor.take(data_length)?;
            blocks.push(block);
        }
        Some(Payload {
            blocks,
            data: cursor.0,
        })
    }

    fn block_header(
        &self,
        cursor: &mut Cursor<'a>,
        id: u8,
        previous: Option<PageId>,
    ) -> Option<BlockHeader<'a>> {
        const FORK: u8 = 0x0F;
        const HAS_IMAGE: u8 = 0x10;
        const SAME_FILE: u8 = 0x80;
        const HAS_HOLE: u8 = 0x01;
        let flags = cursor.u8()?;
        let data_length = cursor.u16()?.into();
        let (mut image, mut image_length) = (None, 0);
        if flags & HAS_IMAGE != 0 {
            image_length = cursor.u16()?.into();
            let hole_offset = cursor.u16()?.into();
            let info = cursor.u8()?;
            let compression = match (self.magic >= MAGIC_15, info & 0x1C, info & 0x02) {
                (true, 0, _) | (false, _, 0) => Compression::None,
                (true, 0x08, _) => Compression::Lz4,
                (true, 0x10, _) => Compression::Zstd,
                _ => Compression::Pglz,
            };
            if info & HAS_HOLE != 0 && compression != Compression::None {
                cursor.u16()?; // the hole's length, which also follows from that of the content
            }
            image = Some(Image {
                bytes: &[],
                hole_offset,
                compression,
            });
        }
        let (tablespace, file) = match flags & SAME_FILE {
            0 => (
                cursor.u32()?,
                RelationFile {
                    database: cursor.u32()?,
                    number: cursor.u32()?,
                },
            ),
            _ => previous.map(|page| (page.tablespace, page.file))?,
        };
        let page = PageId {
            tablespace,
            file,
            block: cursor.u32()?,
            is_main_fork: flags & FORK == 0,
        };
        Some(BlockHeader {
            block: Block {
                id,
                page,
                image,
                data: &[],
            },
            image_length,
            data_length,
        })
    }
}
