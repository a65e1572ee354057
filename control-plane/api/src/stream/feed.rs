//! One channel's recent frames, and the subscribers to wake when a new one arrives.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::ws::Utf8Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::channel::Channel;

/// Number of steps, and bytes, kept for subscribers that lag slightly. A subscriber that is further behind gets a
/// catch-up with each changed object once.
const STEPS_KEPT: usize = 64;
const BYTES_KEPT: usize = 1 << 20;

/// A channel's encoded frames for one state change, shared by all subscribers.
pub(crate) type Frames = Arc<[Utf8Bytes]>;

pub(crate) struct Feed {
    pub channel: Channel,
    /// Sequence number of the latest step that produced frames. Readable without the lock.
    newest: AtomicU64,
    inner: Mutex<Inner>,
}

struct Inner {
    steps: VecDeque<(u64, Frames)>,
    bytes: usize,
    /// Steps up to this sequence number have been dropped.
    base: u64,
    readers: BTreeMap<u64, Arc<Notify>>,
    /// The most recently rendered snapshot.
    snapshot: Option<(u64, Frames)>,
}

/// Error returned when the steps that a subscriber needs have been dropped.
pub(crate) struct Lagged;

impl Feed {
    pub fn new(channel: Channel, base: u64) -> Self {
        let inner = Inner {
            steps: VecDeque::new(),
            bytes: 0,
            base,
            readers: BTreeMap::new(),
            snapshot: None,
        };
        Feed {
            channel,
            newest: AtomicU64::new(base),
            inner: Mutex::new(inner),
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub fn add_reader(&self, reader: u64, wake: Arc<Notify>) {
        self.inner().readers.insert(reader, wake);
    }

    /// Removes a subscriber and returns whether none is left.
    pub fn remove_reader(&self, reader: u64) -> bool {
        let mut inner = self.inner();
        inner.readers.remove(&reader);
        inner.readers.is_empty()
    }

    /// Publishes the frames of one step and wakes all subscribers.
    pub fn publish(&self, seq: u64, frames: Frames) {
        let mut inner = self.inner();
        inner.bytes += frames.iter().map(|text| text.len()).sum::<usize>();
        inner.steps.push_back((seq, frames));
        // Metrics channels keep only the latest step.
        let max_steps = if self.channel.is_metrics() {
            1
        } else {
            STEPS_KEPT
        };
        while inner.steps.len() > max_steps || (inner.bytes > BYTES_KEPT && inner.steps.len() > 1) {
            let Some((seq, frames)) = inner.steps.pop_front() else {
                break;
            };
            inner.bytes -= frames.iter().map(|text| text.len()).sum::<usize>();
            inner.base = seq;
        }
        inner.snapshot = None;
        self.newest.store(seq, Ordering::Release);
        for wake in inner.readers.values() {
            wake.notify_one();
        }
    }

    /// Discards all steps, because some up to `seq` may not have been published. Subscribers before `seq` then count as
    /// lagged.
    pub fn invalidate(&self, seq: u64) {
        let mut inner = self.inner();
        inner.steps.clear();
        inner.bytes = 0;
        inner.base = seq;
        inner.snapshot = None;
        self.newest.store(seq, Ordering::Release);
        for wake in inner.readers.values() {
            wake.notify_one();
        }
    }

    /// Returns the frames published after `seq`, and the sequence number that they reach.
    pub fn frames_after(&self, seq: u64) -> Result<(Vec<Frames>, u64), Lagged> {
        let newest = self.newest.load(Ordering::Acquire);
        if newest <= seq {
            return Ok((vec![], seq));
        }
        let inner = self.inner();
        if inner.base > seq && !self.channel.is_metrics() {
            return Err(Lagged);
        }
        let first = inner.steps.partition_point(|(at, _)| *at <= seq);
        let frames = inner
            .steps
            .range(first..)
            .map(|(_, frames)| frames.clone())
            .collect();
        Ok((frames, inner.steps.back().map_or(newest, |(seq, _)| *seq)))
    }

    /// Returns a full snapshot, calling `render` if the cached one is outdated. With concurrent callers, the first
    /// renders and the others wait for its result.
    pub fn snapshot(&self, render: impl FnOnce() -> (u64, Frames)) -> (u64, Frames) {
        let mut inner = self.inner();
        let newest = self.newest.load(Ordering::Acquire);
        if let Some((seq, frames)) = inner.snapshot.as_ref().filter(|(seq, _)| *seq >= newest) {
            return (*seq, frames.clone());
        }
        let rendered = render();
        inner.snapshot = Some(rendered.clone());
        rendered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_frames(text: &str) -> Frames {
        Arc::new([Utf8Bytes::from(text)])
    }

    #[test]
    fn a_reader_gets_each_step_once() {
        let feed = Feed::new(Channel::Nodes, 10);
        feed.publish(12, make_frames("a"));
        feed.publish(15, make_frames("b"));
        let read = |seq| {
            feed.frames_after(seq).ok().map(|(frames, seq)| {
                (
                    frames.iter().map(|t| t[0].to_string()).collect::<String>(),
                    seq,
                )
            })
        };
        assert_eq!(read(10), Some(("ab".into(), 15)));
        assert_eq!(read(12), Some(("b".into(), 15)));
        assert_eq!(read(13), Some(("b".into(), 15)));
        assert_eq!(read(15), Some((String::new(), 15)));
        assert_eq!(read(9), None, "steps before the base are not retained");
    }

    #[test]
    fn retained_steps_are_bounded() {
        let feed = Feed::new(Channel::Nodes, 0);
        for seq in 1..=1000 {
            feed.publish(seq, make_frames(&"x".repeat(100_000)));
        }
        assert!(feed.inner().bytes <= BYTES_KEPT && feed.inner().steps.len() <= STEPS_KEPT);
        assert!(feed.frames_after(1).is_err());
        assert!(
            feed.frames_after(999)
                .is_ok_and(|(frames, seq)| frames.len() == 1 && seq == 1000)
        );
        let metrics_feed = Feed::new(Channel::NodeMetrics, 0);
        (1..=3).for_each(|seq| metrics_feed.publish(seq, make_frames("x")));
        assert!(
            metrics_feed
                .frames_after(0)
                .is_ok_and(|(frames, _)| frames.len() == 1),
            "a metrics feed keeps only the newest step"
        );
    }
}
