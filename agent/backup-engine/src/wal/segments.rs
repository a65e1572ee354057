//! Reads the archived segments of a replay without storing them.

use std::io::{self, Read};

use optimus_common::time::Timestamp;

use super::plan::{BaseBackup, ReplayPlan};
use super::records::{PAGE_SIZE, page_position};
use super::{ArchivedFile, WalArchive, WalKey};

pub(super) struct ArchivedSegment<'a> {
    pub name: &'a str,
    /// The time at which it was last archived.
    pub at: Timestamp,
    content: Content<'a>,
}

enum Content<'a> {
    Complete(&'a ArchivedFile),
    /// The captured parts of a segment that the server had not finished, oldest first, and the length of its valid part.
    Parts(&'a [&'a ArchivedFile], Option<u64>),
}

impl ReplayPlan<'_> {
    pub(super) fn segments(&self, base: BaseBackup) -> Vec<ArchivedSegment<'_>> {
        let complete = self.complete.iter().map(|file| ArchivedSegment {
            name: &file.name,
            at: file.at,
            content: Content::Complete(file),
        });
        let incomplete = self.incomplete.iter().map(|(name, parts)| ArchivedSegment {
            name,
            at: parts.last().map_or(base.at, |part| part.at),
            content: Content::Parts(parts, self.incomplete_length),
        });
        complete.chain(incomplete).collect()
    }
}

impl ArchivedSegment<'_> {
    pub fn open(&self, archive: &WalArchive, key: &WalKey) -> io::Result<Box<dyn Read>> {
        match self.content {
            Content::Complete(file) => Ok(Box::new(archive.open(key, file)?)),
            Content::Parts(parts, length) => {
                let mut content = join_parts(parts.iter().map(|part| archive.open(key, part)))?;
                let abandoned = length.and_then(|length| content.get_mut(length as usize..));
                abandoned.unwrap_or_default().fill(0);
                Ok(Box::new(io::Cursor::new(content)))
            }
        }
    }
}

/// Joins the parts of a segment. A page in a later part replaces the same page in an earlier one.
fn join_parts(parts: impl Iterator<Item = io::Result<impl Read>>) -> io::Result<Vec<u8>> {
    let mut segment = Vec::new();
    let mut segment_start = None;
    let mut page = [0; PAGE_SIZE];
    for part in parts {
        let mut part = part?;
        let mut previous = None;
        loop {
            match part.read_exact(&mut page) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                done => done?,
            }
            // Pages past the written ones are left over from a recycled segment, or are outdated copies of a page.
            let offset = page_position(&page)
                .and_then(|position| position.checked_sub(*segment_start.get_or_insert(position)));
            let Some(offset) =
                offset.filter(|offset| *offset <= segment.len() as u64 && Some(*offset) > previous)
            else {
                break;
            };
            previous = Some(offset);
            let start = offset as usize;
            let end = offset as usize + PAGE_SIZE;
            segment.resize(segment.len().max(end), 0);
            segment[start..end].copy_from_slice(&page);
        }
    }
    Ok(segment)
}
