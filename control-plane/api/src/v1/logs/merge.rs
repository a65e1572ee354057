//! Merges several time-ordered log streams into one.
//!
//! The order is exact while every stream either has a buffered line or has ended. A stream that is open but silent
//! delays the others for at most [`LogMerger::max_delay`]. Its late lines then arrive out of order.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use optimus_common::Timestamp;
use optimus_common::protocol::{LogChunk, LogLine};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// One input stream.
pub(crate) struct Source<K> {
    pub key: K,
    receiver: Option<mpsc::Receiver<LogChunk>>,
    buffered: VecDeque<LogLine>,
    /// Timestamp of the last emitted line, and the number of lines emitted with that timestamp. A broken stream resumes
    /// from here.
    pub position: Option<(Timestamp, u32)>,
    /// Lines to skip at the start, because they were emitted before the stream broke.
    skip: Option<(Timestamp, u32)>,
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
    /// Time at which buffered lines started waiting for a silent stream.
    held_since: Option<Instant>,
}

impl<K: Copy> LogMerger<K> {
    pub fn new(delay: Duration) -> Self {
        LogMerger { sources: Vec::new(), max_delay: delay, held_since: None }
    }

    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }

    pub fn len(&self) -> usize {
        self.sources.len()
    }

    /// Adds a stream. Pass the `position` of an earlier stream from the same source to skip the lines already emitted.
    pub fn add(&mut self, key: K, receiver: mpsc::Receiver<LogChunk>, position: Option<(Timestamp, u32)>) {
        self.sources.push(Source { key, receiver: Some(receiver), buffered: VecDeque::new(), position, skip: position });
    }

    /// Returns the next lines in order. Cancel-safe: lines stay buffered until they are returned.
    pub async fn next(&mut self) -> MergeEvent<K> {
        loop {
            self.fill_ready();
            if let Some(ended) = self.sources.iter().position(|source| source.receiver.is_none() && source.buffered.is_empty()) {
                return MergeEvent::Ended(self.sources.swap_remove(ended));
            }
            if self.sources.is_empty() {
                return MergeEvent::Empty;
            }
            let silent = self.sources.iter().any(|source| source.buffered.is_empty());
            let has_buffered = self.sources.iter().any(|source| !source.buffered.is_empty());
            if !silent {
                self.held_since = None;
                return MergeEvent::Lines(self.take(false));
            }
            if !has_buffered {
                self.held_since = None;
                self.receive().await;
                continue;
            }
            let until = *self.held_since.get_or_insert_with(Instant::now) + self.max_delay;
            if tokio::time::timeout_at(until, self.receive()).await.is_err() {
                self.held_since = None;
                return MergeEvent::Lines(self.take(true));
            }
        }
    }

    /// Takes lines for as long as their order is certain. With `late`, does not stop at a stream that has run empty.
    fn take(&mut self, late: bool) -> Vec<(K, LogLine)> {
        let mut lines = Vec::new();
        while lines.len() < BATCH_SIZE {
            let heads = self.sources.iter_mut().filter(|source| !source.buffered.is_empty());
            // Ties go to the first stream, which keeps the order stable within one timestamp.
            let Some(source) = heads.min_by_key(|source| source.buffered.front().map(|line| line.at)) else { break };
            let Some(line) = source.buffered.pop_front() else { break };
            source.position = Some(match source.position {
                Some((at, count)) if at == line.at => (at, count.saturating_add(1)),
                _ => (line.at, 1),
            });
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
                let Some(receiver) = &mut source.receiver else { break };
                match receiver.try_recv() {
                    Ok(chunk) => source.push_chunk(chunk),
                    Err(mpsc::error::TryRecvError::Empty) => break,
                    Err(mpsc::error::TryRecvError::Disconnected) => source.receiver = None,
                }
            }
        }
    }

    /// Waits until a silent stream yields lines or ends.
    async fn receive(&mut self) {
        poll_fn(|cx| {
            let mut progress = false;
            for source in self.sources.iter_mut().filter(|source| source.buffered.is_empty()) {
                let Some(receiver) = &mut source.receiver else { continue };
                match receiver.poll_recv(cx) {
                    Poll::Ready(Some(chunk)) => source.push_chunk(chunk),
                    Poll::Ready(None) => source.receiver = None,
                    Poll::Pending => continue,
                }
                progress = true;
            }
            if progress { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl<K> Source<K> {
    fn push_chunk(&mut self, chunk: LogChunk) {
        for line in chunk.lines {
            if let Some((at, count)) = &mut self.skip {
                if line.at < *at {
                    continue;
                }
                if line.at == *at && *count > 0 {
                    *count -= 1;
                    continue;
                }
                self.skip = None;
            }
            self.buffered.push_back(line);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn line(at: u64, text: &str) -> LogLine {
        LogLine { at: Timestamp(at), stderr: false, text: text.into() }
    }

    async fn send(to: &mpsc::Sender<LogChunk>, times: &[u64]) {
        to.send(LogChunk { lines: times.iter().map(|at| line(*at, &at.to_string())).collect() }).await.unwrap();
    }

    async fn all(merge: &mut LogMerger<u8>) -> Vec<(u8, u64)> {
        let mut merged = Vec::new();
        loop {
            match merge.next().await {
                MergeEvent::Lines(lines) => merged.extend(lines.iter().map(|(key, line)| (*key, line.at.0))),
                MergeEvent::Ended(_) => {}
                MergeEvent::Empty => return merged,
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ended_streams_merge_in_exact_order() {
        let mut merge = LogMerger::new(Duration::from_secs(5));
        let (a, ra) = mpsc::channel(8);
        let (b, rb) = mpsc::channel(8);
        merge.add(0, ra, None);
        merge.add(1, rb, None);
        send(&a, &[1, 4]).await;
        send(&a, &[9]).await;
        send(&b, &[2, 3, 5, 10]).await;
        drop((a, b));
        assert_eq!(all(&mut merge).await, [(0, 1), (1, 2), (1, 3), (0, 4), (1, 5), (0, 9), (1, 10)]);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_stream_delays_others_for_a_limited_time() {
        let mut merge = LogMerger::new(Duration::from_millis(250));
        let (a, ra) = mpsc::channel(8);
        let (_silent, rb) = mpsc::channel(8);
        merge.add(0, ra, None);
        merge.add(1, rb, None);
        send(&a, &[1, 2]).await;
        let began = Instant::now();
        assert!(matches!(merge.next().await, MergeEvent::Lines(lines) if lines.len() == 2));
        assert!(began.elapsed() >= Duration::from_millis(250) && began.elapsed() < Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn broken_stream_resumes_without_gaps_or_duplicates() {
        let mut merge = LogMerger::new(Duration::from_millis(250));
        let (a, ra) = mpsc::channel(8);
        merge.add(0, ra, None);
        send(&a, &[1, 5, 5]).await;
        drop(a);
        let mut line_count = 0;
        let position = loop {
            match merge.next().await {
                MergeEvent::Lines(lines) => line_count += lines.len(),
                MergeEvent::Ended(source) => break source.position,
                MergeEvent::Empty => unreachable!(),
            }
        };
        assert_eq!((line_count, position), (3, Some((Timestamp(5), 2))));
        let (a, ra) = mpsc::channel(8);
        merge.add(0, ra, position);
        send(&a, &[5, 5, 5, 6]).await;
        drop(a);
        assert_eq!(all(&mut merge).await, [(0, 5), (0, 6)]);
    }
}
