//! Resumes a followed log stream on any server, without losing or repeating lines.
//!
//! The replicas' lines are only roughly in order, because nodes differ in latency and clock. A resumed stream therefore
//! starts somewhat before the newest line, and the lines already seen are skipped for each replica.

use std::collections::BTreeMap;

use optimus_api_types::v1::LogRecord;
use optimus_common::log_cursor::LogCursor;
use optimus_common::{AllocId, Span, Timestamp};

/// Stream name of notices from the server, such as why a replica's logs are missing.
pub const NOTICE_STREAM: &str = "optimus";
/// Time before the newest line at which a resumed stream starts.
const OVERLAP: Span = Span::secs(120);
/// Maximum number of replicas tracked. At the limit, the one that has been silent longest is dropped.
const REPLICAS_MAX: usize = 4096;

#[derive(Default)]
struct ReplicaPosition {
    cursor: LogCursor,
    /// Time from which lines may be missing, while the server cannot read the replica's log.
    missing_since: Option<Timestamp>,
}

/// The position in the merged logs of one workload.
pub struct LogResume {
    began: Timestamp,
    /// Lines before this time were not requested.
    floor: Timestamp,
    newest: Option<Timestamp>,
    /// Positions by replica name and id.
    replicas: BTreeMap<(String, Option<AllocId>), ReplicaPosition>,
}

impl LogResume {
    /// `since` and `tail` are those of the first request, which is sent at `now`.
    pub fn new(now: Timestamp, since: Option<&str>, tail: Option<u32>) -> Self {
        let since = since.and_then(|text| match text.parse::<Span>() {
            Ok(span) => Some(now - span),
            Err(_) => u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond())
                .ok()
                .map(Timestamp),
        });
        let floor = since
            .max((tail == Some(0)).then_some(now))
            .unwrap_or(Timestamp(0));
        // Without a tail, all lines from the floor on are still to come.
        let began = if tail.is_some() { now } else { floor };
        LogResume {
            began,
            floor,
            newest: None,
            replicas: BTreeMap::new(),
        }
    }

    /// Prepares for a new stream and returns the time at which it must start.
    pub fn resume(&mut self) -> Timestamp {
        self.replicas
            .values_mut()
            .for_each(|replica| replica.cursor.resume());
        let missing = self
            .replicas
            .values()
            .filter_map(|replica| replica.missing_since);
        (missing.fold(self.newest.unwrap_or(self.began), Timestamp::min) - OVERLAP).max(self.floor)
    }

    /// Advances past a record. Returns `false` if an earlier stream has returned it.
    pub fn is_new(&mut self, record: &LogRecord) -> bool {
        let key = (record.replica.clone(), record.allocation);
        if self.replicas.len() >= REPLICAS_MAX
            && !self.replicas.contains_key(&key)
            && let Some(oldest) = self
                .replicas
                .iter()
                .min_by_key(|(_, replica)| replica.cursor.at())
                .map(|(key, _)| key.clone())
        {
            self.replicas.remove(&oldest);
        }
        let replica = self.replicas.entry(key).or_default();
        if record.stream == NOTICE_STREAM {
            replica
                .missing_since
                .get_or_insert(self.newest.unwrap_or(self.began));
            return true;
        }
        let is_new = replica.cursor.advance(record.at, &record.text);
        if is_new {
            self.newest = self.newest.max(Some(record.at));
            // The replica is catching up until it reaches the others.
            replica.missing_since = replica
                .missing_since
                .and(Some(record.at))
                .filter(|at| Some(*at + OVERLAP) < self.newest);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn line(replica: u128, at: u64, text: &str) -> LogRecord {
        let allocation = Some(AllocId(uuid::Uuid::from_u128(replica)));
        LogRecord {
            at: Timestamp(at),
            replica: "web-0".into(),
            stream: "stdout".into(),
            text: text.into(),
            allocation,
            ..LogRecord::default()
        }
    }

    #[test]
    fn lines_of_a_slower_replica_are_neither_lost_nor_repeated() {
        let mut resume = LogResume::new(Timestamp(HOUR), None, Some(100));
        let log = [
            line(1, HOUR, "a"),
            line(2, HOUR + 9, "a"),
            line(1, HOUR + 1, "b"),
            line(2, HOUR + 10, "b"),
        ];
        assert!(log[..2].iter().all(|record| resume.is_new(record)));
        assert!(resume.resume() <= Timestamp(HOUR));
        assert_eq!(
            log.each_ref().map(|record| resume.is_new(record)),
            [false, false, true, true]
        );
    }

    #[test]
    fn stream_resumes_where_an_unreachable_replica_stopped() {
        let mut resume = LogResume::new(Timestamp(HOUR), None, Some(100));
        resume.is_new(&LogRecord {
            stream: NOTICE_STREAM.into(),
            ..line(1, HOUR, "logs not available")
        });
        resume.is_new(&line(2, 2 * HOUR, "a"));
        assert_eq!(resume.resume(), Timestamp(HOUR) - OVERLAP);
        resume.is_new(&line(1, 2 * HOUR, "back"));
        assert_eq!(resume.resume(), Timestamp(2 * HOUR) - OVERLAP);
    }

    #[test]
    fn stream_never_resumes_before_the_requested_lines() {
        assert_eq!(
            LogResume::new(Timestamp(HOUR), None, Some(0)).resume(),
            Timestamp(HOUR)
        );
        assert_eq!(
            LogResume::new(Timestamp(2 * HOUR), Some("1h"), None).resume(),
            Timestamp(HOUR)
        );
    }
}
