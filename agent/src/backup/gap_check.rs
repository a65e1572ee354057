//! Decides whether a destination's WAL has a gap, from repeated reads of it. A missing segment may be on its way, and a
//! file that arrives meanwhile can change the name by which a gap is reported.

use std::time::Duration;

use optimus_common::Name;
use optimus_common::backup::{
    BackupEvent, BackupFailure, BackupRequest, FailureKind, Finding, RestoreSummary, WAL_GAP,
};

use super::Backups;

/// Time that a missing WAL segment gets to arrive.
pub(super) const SHIPPING_DELAY: Duration = Duration::from_secs(10);
const READS_MAX: usize = 3;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum WalRead {
    Complete,
    /// The WAL must be read again.
    Undecided,
}

/// The segments that the reads so far have found missing.
#[derive(Debug, Default)]
pub(super) struct GapCheck(Vec<String>);

impl GapCheck {
    /// Judges the next read. `awaits_archiving` is set if the database still has the `missing` segment.
    fn judge(
        &mut self,
        missing: Option<&str>,
        awaits_archiving: bool,
    ) -> Result<WalRead, BackupFailure> {
        let Some(segment) = missing else {
            return Ok(WalRead::Complete);
        };
        let failure = |message| BackupFailure::new(FailureKind::Incomplete, message);
        if self.0.last().is_some_and(|previous| previous == segment) {
            let message = format!(
                "{WAL_GAP} {segment} on cannot be restored, because it is missing; take a new backup"
            );
            return Err(failure(message).with(Finding::WalGap));
        }
        if awaits_archiving {
            return Ok(WalRead::Complete);
        }
        self.0.push(segment.to_owned());
        if self.0.len() < READS_MAX {
            return Ok(WalRead::Undecided);
        }
        let message = format!(
            "whether the WAL can be restored is unknown: each of {READS_MAX} reads found another segment missing, last {segment}; run it again"
        );
        Err(failure(message).with(Finding::Unknown))
    }
}

impl Backups {
    /// Judges a read of the WAL. If another one is needed, gives the missing segment time to arrive first.
    #[expect(clippy::result_large_err, reason = "it runs once for each restore")]
    pub(super) async fn judge_wal(
        &self,
        check: &mut GapCheck,
        request: &BackupRequest,
        volumes: &[Name],
        read: &RestoreSummary,
    ) -> Result<WalRead, BackupEvent> {
        let missing = (read.replay_end.as_ref()).and_then(|end| end.missing.as_deref());
        let awaits_archiving = match missing {
            Some(segment) => self.awaits_archiving(request, volumes, segment).await,
            None => false,
        };
        let verdict = check.judge(missing, awaits_archiving);
        if verdict == Ok(WalRead::Undecided) {
            tokio::time::sleep(SHIPPING_DELAY).await;
        }
        verdict.map_err(BackupEvent::Failed)
    }
}

#[cfg(test)]
mod tests {
    use optimus_common::backup::Findings;

    use super::*;

    fn judge_all(reads: &[Option<&str>]) -> Result<WalRead, Findings> {
        let mut check = GapCheck::default();
        let mut verdict = Ok(WalRead::Undecided);
        for missing in reads {
            assert_eq!(verdict, Ok(WalRead::Undecided));
            verdict = (check.judge(*missing, false)).map_err(|failure| failure.findings);
        }
        verdict
    }

    #[test]
    fn gap_that_changes_its_name_at_every_read_gives_an_unknown_result() {
        let verdict = judge_all(&[Some("1"), Some("2"), Some("3")]);
        assert_eq!(verdict, Err([Finding::Unknown].into()));
    }

    #[test]
    fn segment_is_lost_if_two_reads_in_a_row_miss_it() {
        let verdict = judge_all(&[Some("1"), Some("2"), Some("2")]);
        assert_eq!(verdict, Err([Finding::WalGap].into()));
    }

    #[test]
    fn segment_that_arrives_or_awaits_archiving_is_no_gap() {
        let verdict = judge_all(&[Some("1"), Some("2"), None]);
        assert_eq!(verdict, Ok(WalRead::Complete));
        let verdict = GapCheck::default().judge(Some("1"), true);
        assert_eq!(verdict, Ok(WalRead::Complete));
    }
}
