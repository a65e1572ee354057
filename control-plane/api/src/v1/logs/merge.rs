//! Merges several time-ordered log streams into one.
//!
//! The order is exact while every stream either has a buffered line or has ended. A stream that falls silent delays the
//! others once, for at most [`LogMerger::max_delay`]. Its late lines then arrive out of order.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use optimus_common::log_cursor::LogCursor;
use optimus_common::protocol::{LogChunk, LogLine};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum time that a silent stream delays the other streams' lines to keep them in order.
const MERGE_DELAY: Duration = Duration::from_secs(5);
const MERGE_DELAY_FOLLOWING: Duration = Duration::from_millis(200);
/// Maximum time that a followed line waits for streams that keep sending older lines, as when node clocks differ.
const HOLD_MAX_FOLLOWING: Duration = Duration::from_secs(1);

/// One input stream.
pub(crate) struct Source<K> {
    pub key: K,
    receiver: Option<mpsc::Receiver<LogChunk>>,
    buffered: VecDeque<LogLine>,
    /// The position after the last line received. A broken stream resumes from here.
    pub cursor: LogCursor,
    /// Whether the stream has returned a line that no earlier stream had.
    pub has_new_lines: bool,
    /// Time of the last chunk.
    received_at: Instant,
    /// Time since which the stream has had lines waiting without a break.
    waiting_since: Option<Instant>,
}

/// The result of [`LogMerger::next`].
pub(crate) enum MergeEvent<K> {
    Lines(Vec<(K, LogLine)>),
    /// A stream has ended and was removed from the merge.
    Ended(Source<K>),
    /// No stream is left.
    Empty,
}

/// Maximum number of lines emitted at once.
const BATCH_SIZE: usize = 256;

pub(crate) struct LogMerger<K> {
    sources: Vec<Source<K>>,
    /// Maximum time that a silent stream may delay the others.
    max_delay: Duration,
    /// Maximum time that a line may wait for streams that are not silent.
    max_hold: Option<Duration>,
}

impl<K: Copy + PartialEq> LogMerger<K> {
    pub fn new(follow: bool) -> Self {
        let max_delay = if follow {
            MERGE_DELAY_FOLLOWING
        } else {
            MERGE_DELAY
        };
        LogMerger {
            sources: Vec::new(),
            max_delay,
            max_hold: follow.then_some(HOLD_MAX_FOLLOWING),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }

    pub fn len(&self) -> usize {
        self.sources.len()
    }

    /// Adds a stream. Pass the `cursor` of an earlier stream from the same source to skip the lines already emitted.
    pub fn add(&mut self, key: K, receiver: mpsc::Receiver<LogChunk>, mut cursor: LogCursor) {
        cursor.resume();
        let receiver = Some(receiver);
        let received_at = Instant::now();
        self.sources.push(Source {
            key,
            receiver,
            buffered: VecDeque::new(),
            cursor,
            has_new_lines: false,
            received_at,
            waiting_since: None,
        });
    }

    /// Stops reading a stream. It ends once its buffered lines are emitted.
    pub fn close(&mut self, key: K) {
        self.sources
            .iter_mut()
            .filter(|source| source.key == key)
            .for_each(|source| source.receiver = None);
    }

    /// Returns the next lines in order. Cancel-safe: lines stay buffered until they are returned.
    pub async fn next(&mut self) -> MergeEvent<K> {
        loop {
            self.fill_ready();
            if let Some(ended) = self
                .sources
                .iter()
                .position(|source| source.receiver.is_none() && source.buffered.is_empty())
            {
                return MergeEvent::Ended(self.sources.swap_remove(ended));
            }
            if self.sources.is_empty() {
                return MergeEvent::Empty;
            }
            if self.sources.iter().all(|source| source.buffered.is_empty()) {
                self.receive().await;
                continue;
            }
            let now = Instant::now();
            let empty = self
                .sources
                .iter()
                .filter(|source| source.buffered.is_empty());
            let Some(silent_at) = empty
                .map(|source| source.received_at + self.max_delay)
                .max()
                .filter(|at| *at > now)
            else {
                return MergeEvent::Lines(self.take(false));
            };
            let waiting_since = self
                .sources
                .iter()
                .filter_map(|source| source.waiting_since)
                .min();
            let until = waiting_since
                .zip(self.max_hold)
                .map_or(silent_at, |(since, hold)| silent_at.min(since + hold));
            if until <= now {
                return MergeEvent::Lines(self.take(true));
            }
            // The next iteration handles both outcomes.
            let _ = tokio::time::timeout_at(until, self.receive()).await;
        }
    }

    /// Takes lines for as long as their order is certain. With `late`, does not stop at a stream that has run empty.
    fn take(&mut self, late: bool) -> Vec<(K, LogLine)> {
        let mut lines = Vec::new();
        while lines.len() < BATCH_SIZE {
            let heads = self
                .sources
                .iter_mut()
                .filter(|source| !source.buffered.is_empty());
            // Ties go to the first stream, which keeps the order stable within one timestamp.
            let Some(source) =
                heads.min_by_key(|source| source.buffered.front().map(|line| line.at))
            else {
                break;
            };
            let Some(line) = source.buffered.pop_front() else {
                break;
            };
            lines.push((source.key, line));
            if source.buffered.is_empty() && !late && source.receiver.is_some() {
                break; // this stream's next line may precede those of the others
            }
        }
        lines
    }

    fn fill_ready(&mut self) {
        for source in &mut self.sources {
            while source.buffered.is_empty() {
                let Some(receiver) = &mut source.receiver else {
                    break;
                };
                match receiver.try_recv() {
                    Ok(chunk) => source.push_chunk(chunk),
                    Err(mpsc::error::TryRecvError::Empty) => {
                        source.waiting_since = None;
                        break;
                    }
                    Err(mpsc::error::TryRecvError::Disconnected) => source.receiver = None,
                }
            }
        }
    }

    /// Waits until a silent stream yields lines or ends.
    async fn receive(&mut self) {
        poll_fn(|cx| {
            let mut progress = false;
            for source in self
                .sources
                .iter_mut()
                .filter(|source| source.buffered.is_empty())
            {
                let Some(receiver) = &mut source.receiver else {
                    continue;
                };
                match receiver.poll_recv(cx) {
                    Poll::Ready(Some(chunk)) => source.push_chunk(chunk),
                    Poll::Ready(None) => source.receiver = None,
                    Poll::Pending => continue,
                }
                progress = true;
            }
            if progress {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}

impl<K> Source<K> {
    fn push_chunk(&mut self, chunk: LogChunk) {
        self.received_at = Instant::now();
        self.buffered.extend(
            chunk
                .lines
                .into_iter()
                .filter(|line| self.cursor.advance(line.at, &line.text)),
        );
        if !self.buffered.is_empty() {
            self.has_new_lines = true;
            self.waiting_since.get_or_insert(self.received_at);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::Timestamp;

    use super::*;

    fn line(at: u64, text: &str) -> LogLine {
        LogLine {
            at: Timestamp(at),
            stderr: false,
            text: text.into(),
        }
    }

    async fn send(to: &mpsc::Sender<LogChunk>, times: &[u64]) {
        to.send(LogChunk {
            lines: times.iter().map(|at| line(*at, &at.to_string())).collect(),
        })
        .await
        .unwrap();
    }

    async fn all(merge: &mut LogMerger<u8>) -> Vec<(u8, u64)> {
        let mut merged = Vec::new();
        loop {
            match merge.next().await {
                MergeEvent::Lines(lines) => {
                    merged.extend(lines.iter().map(|(key, line)| (*key, line.at.0)))
                }
                MergeEvent::Ended(_) => {}
                MergeEvent::Empty => return merged,
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ended_streams_merge_in_exact_order() {
        let mut merge = LogMerger::new(false);
        let (a, ra) = mpsc::channel(8);
        let (b, rb) = mpsc::channel(8);
        merge.add(0, ra, LogCursor::default());
        merge.add(1, rb, LogCursor::default());
        send(&a, &[1, 4]).await;
        send(&a, &[9]).await;
        send(&b, &[2, 3, 5, 10]).await;
        drop((a, b));
        assert_eq!(
            all(&mut merge).await,
            [(0, 1), (1, 2), (1, 3), (0, 4), (1, 5), (0, 9), (1, 10)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn silent_stream_delays_others_for_a_limited_time() {
        let mut merge = LogMerger::new(true);
        let (a, ra) = mpsc::channel(8);
        let (_silent, rb) = mpsc::channel(8);
        merge.add(0, ra, LogCursor::default());
        merge.add(1, rb, LogCursor::default());
        send(&a, &[1, 2]).await;
        let began = Instant::now();
        assert!(matches!(merge.next().await, MergeEvent::Lines(lines) if lines.len() == 2));
        assert!(
            began.elapsed() >= MERGE_DELAY_FOLLOWING && began.elapsed() < Duration::from_secs(1)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn broken_stream_resumes_without_gaps_or_duplicates() {
        let mut merge = LogMerger::new(true);
        let (a, ra) = mpsc::channel(8);
        merge.add(0, ra, LogCursor::default());
        send(&a, &[1, 5, 5]).await;
        drop(a);
        let mut line_count = 0;
        let cursor = loop {
            match merge.next().await {
                MergeEvent::Lines(lines) => line_count += lines.len(),
                MergeEvent::Ended(source) => break source.cursor,
                MergeEvent::Empty => unreachable!(),
            }
        };
        assert_eq!((line_count, cursor.at()), (3, Some(Timestamp(5))));
        let (a, ra) = mpsc::channel(8);
        merge.add(0, ra, cursor);
        send(&a, &[5, 5, 5, 6]).await;
        drop(a);
        assert_eq!(all(&mut merge).await, [(0, 5), (0, 6)]);
    }

    /// Follows streams that each send a line every 100 ms with the given clock offset, or nothing for `None`. Returns
    /// the longest time that a line was delayed, on the paused clock.
    async fn longest_delay(offsets: &[Option<u64>]) -> Duration {
        let mut merge = LogMerger::new(true);
        let began = Instant::now();
        for (key, &offset) in offsets.iter().enumerate() {
            let (sender, receiver) = mpsc::channel(1000);
            merge.add(key, receiver, LogCursor::default());
            tokio::spawn(async move {
                let Some(offset) = offset else {
                    return sender.closed().await;
                };
                for tick in 0..200 {
                    tokio::time::sleep_until(began + Duration::from_millis(tick * 100)).await;
                    send(&sender, &[offset + tick * 100]).await;
                }
                sender.closed().await;
            });
        }
        let mut left = 200 * offsets.iter().flatten().count();
        let mut longest = Duration::ZERO;
        while left > 0 {
            let MergeEvent::Lines(lines) = merge.next().await else {
                panic!("a stream ended")
            };
            left -= lines.len();
            for (key, line) in lines {
                longest = longest.max(
                    began.elapsed() - Duration::from_millis(line.at.0 - offsets[key].unwrap()),
                );
            }
        }
        longest
    }

    #[tokio::test(start_paused = true)]
    async fn follow_stays_current_beside_a_silent_stream() {
        assert!(longest_delay(&[None, Some(0), Some(0)]).await < 2 * MERGE_DELAY_FOLLOWING);
    }

    #[tokio::test(start_paused = true)]
    async fn follow_stays_current_if_node_clocks_differ() {
        assert!(longest_delay(&[Some(0), Some(3_600_000)]).await < 2 * HOLD_MAX_FOLLOWING);
    }
}
