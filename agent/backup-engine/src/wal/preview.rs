//! Predicts how far a PostgreSQL point-in-time recovery would get.

use std::io::{self, Read};

use optimus_common::backup::WalReplayEnd;
use optimus_common::time::Timestamp;

use super::plan::ReplayPlan;
use super::records::{PAGE_SIZE, RecordReader, WalTime, page_position};
use super::recovery::scan_segment;
use super::{ArchivedFile, WalArchive, WalKey};

/// The archived form of one WAL segment.
enum ArchivedSegment<'a> {
    Complete(&'a ArchivedFile),
    /// The captured parts of a segment that the server had not finished, oldest first.
    Parts(Vec<&'a ArchivedFile>),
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

/// Computes the result of a restore to `until` without running it. `from` is the time of the backup.
///
/// # Errors
/// Fails if the archive cannot be read.
pub(crate) fn preview(
    archive: &WalArchive,
    key: &WalKey,
    plan: ReplayPlan<'_>,
    from: Timestamp,
    until: Timestamp,
) -> io::Result<WalReplayEnd> {
    // Each segment has the time at which it was last archived.
    let mut segments: Vec<_> = plan
        .complete
        .into_iter()
        .map(|file| (file.at, ArchivedSegment::Complete(file)))
        .collect();
    if let Some((_, parts)) = plan.incomplete {
        let at = parts.last().map_or(from, |part| part.at);
        segments.push((at, ArchivedSegment::Parts(parts)));
    }
    let target = WalTime::from_timestamp(until);
    let scan = |segment: &ArchivedSegment<'_>,
                reader: &mut RecordReader,
                reached: &mut WalReplayEnd| match segment {
        ArchivedSegment::Complete(file) => scan_segment(
            &mut archive.open(key, file)?,
            reader,
            target,
            reached,
            &mut io::sink(),
        ),
        ArchivedSegment::Parts(parts) => {
            let mut content = join_parts(parts.iter().map(|part| archive.open(key, part)))?;
            let abandoned = plan
                .incomplete_length
                .and_then(|length| content.get_mut(length as usize..));
            abandoned.unwrap_or_default().fill(0);
            scan_segment(
                &mut content.as_slice(),
                reader,
                target,
                reached,
                &mut io::sink(),
            )
        }
    };
    // A segment archived before the target time holds nothing after it.
    let (before, after) = segments.split_at(
        segments
            .iter()
            .take_while(|(at, _)| *at < until)
            .count()
            .saturating_sub(1),
    );
    let mut reached = WalReplayEnd::default();
    let mut reader = RecordReader::default();
    for (_, segment) in after {
        scan(segment, &mut reader, &mut reached)?;
        if reached.next.is_some() {
            break;
        }
    }
    for (_, segment) in before.iter().rev() {
        if reached.last.is_some() {
            break;
        }
        let mut segment_end = WalReplayEnd::default();
        scan(segment, &mut RecordReader::default(), &mut segment_end)?;
        reached.last = segment_end.last;
    }
    reached.last = reached.last.filter(|last| *last >= from);
    reached.missing = plan.missing.filter(|_| reached.next.is_none());
    Ok(reached)
}
