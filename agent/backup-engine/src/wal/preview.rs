//! Predicts how far a PostgreSQL point-in-time recovery would get.

use std::io::{self, Read};

use optimus_common::backup::WalReplayEnd;
use optimus_common::time::Timestamp;

use super::plan::{BaseBackup, ReplayPlan};
use super::records::{PAGE_SIZE, page_position};
use super::stop_point::Scan;
use super::{ArchivedFile, WalArchive, WalKey};

/// Number of segments archived before the target time with which a scan begins. A drop may have started in them.
const LOOKBACK: usize = 3;

/// The archived form of one WAL segment.
enum ArchivedSegment<'a> {
    Complete(&'a ArchivedFile),
    /// The name and the captured parts of a segment that the server had not finished, oldest first.
    Parts(String, Vec<&'a ArchivedFile>),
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

/// Computes the result of a restore to `until` without running it. `last_segment` is the content of the backup's last
/// segment.
///
/// # Errors
/// Fails if the archive cannot be read.
pub(crate) fn preview(
    archive: &WalArchive,
    key: &WalKey,
    plan: ReplayPlan<'_>,
    base: BaseBackup,
    last_segment: impl Fn() -> io::Result<Vec<u8>>,
    until: Timestamp,
) -> io::Result<WalReplayEnd> {
    // Each segment has the time at which it was last archived.
    let mut segments: Vec<_> = plan
        .complete
        .into_iter()
        .map(|file| (file.at, ArchivedSegment::Complete(file)))
        .collect();
    if let Some((name, parts)) = plan.incomplete {
        let at = parts.last().map_or(base.at, |part| part.at);
        segments.push((at, ArchivedSegment::Parts(name, parts)));
    }
    let read = |scan: &mut Scan, segment: &ArchivedSegment<'_>| match segment {
        ArchivedSegment::Complete(file) => {
            scan.read_segment(&file.name, &mut archive.open(key, file)?, &mut io::sink())
        }
        ArchivedSegment::Parts(name, parts) => {
            let mut content = join_parts(parts.iter().map(|part| archive.open(key, part)))?;
            let abandoned = plan
                .incomplete_length
                .and_then(|length| content.get_mut(length as usize..));
            abandoned.unwrap_or_default().fill(0);
            scan.read_segment(name, &mut content.as_slice(), &mut io::sink())
        }
    };
    // A segment archived before the target time holds nothing after it.
    let earlier = segments.iter().take_while(|(at, _)| *at < until).count();
    let mut lookback = LOOKBACK;
    loop {
        let first = earlier.saturating_sub(lookback);
        let mut scan = Scan::new(base.at, until, plan.timeline_start);
        if first == 0 {
            scan.read_segment("", &mut last_segment()?.as_slice(), &mut io::sink())?;
        }
        scan.end_backup(base.segment_start());
        for (_, segment) in &segments[first..] {
            read(&mut scan, segment)?;
            if scan.is_done() {
                break;
            }
        }
        let reached = scan.finish(plan.missing.clone()).reached;
        if reached.last.is_some() || first == 0 {
            return Ok(reached);
        }
        lookback *= 4;
    }
}
