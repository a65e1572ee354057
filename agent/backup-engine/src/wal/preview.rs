//! Predicts how far a PostgreSQL point-in-time recovery would get.

use std::io;

use optimus_common::backup::WalReplayEnd;

use super::plan::{BaseBackup, ReplayPlan};
use super::stop_point::{Scan, Target};
use super::{WalArchive, WalKey};

/// Number of segments archived before the target time with which a scan begins. A drop may have started in them.
const LOOKBACK: usize = 3;

/// Computes the result of a restore to `target` without running it. `last_segment` is the content of the backup's last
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
    target: Target,
) -> io::Result<WalReplayEnd> {
    let segments = plan.segments(base);
    // A segment archived before the target time holds nothing after it.
    let earlier = segments
        .iter()
        .take_while(|segment| segment.at < target.until)
        .count();
    let mut lookback = LOOKBACK;
    loop {
        let first = earlier.saturating_sub(lookback);
        let mut scan = Scan::new(base.at, target, plan.timeline_start);
        if first == 0 {
            scan.read_segment("", &mut last_segment()?.as_slice(), &mut io::sink())?;
        }
        scan.end_backup(base.segment_start());
        for segment in &segments[first..] {
            scan.read_segment(
                segment.name,
                &mut segment.open(archive, key)?,
                &mut io::sink(),
            )?;
            if scan.is_done() {
                break;
            }
        }
        scan.check_target()?;
        let reached = scan.finish(plan.missing.clone()).reached;
        if reached.last.is_some() || first == 0 {
            return Ok(reached);
        }
        lookback *= 4;
    }
}
