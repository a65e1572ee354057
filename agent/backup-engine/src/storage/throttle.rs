//! Bandwidth limit for uploads over a shared network.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

/// Number of bytes sent at a time. The network is free for other traffic between chunks.
const CHUNK_SIZE: usize = 64 << 10;

/// A rate limiter shared by all uploads to one destination. Without a rate it never delays.
#[derive(Debug, Clone, Default)]
pub struct Throttle(Option<Arc<Rate>>);

#[derive(Debug)]
struct Rate {
    bytes_per_second: u64,
    /// Earliest time at which the next chunk may be sent.
    next_send: Mutex<Instant>,
}

impl Throttle {
    /// Creates a throttle with a `limit` in bytes per second. `None` is unlimited.
    pub fn new(limit: Option<u64>) -> Self {
        Throttle(limit.map(|rate| {
            Arc::new(Rate {
                bytes_per_second: rate.max(1),
                next_send: Mutex::new(Instant::now()),
            })
        }))
    }

    /// Reserves `bytes` and returns how long to wait before sending them.
    pub fn reserve(&self, bytes: usize) -> Duration {
        let Some(rate) = &self.0 else {
            return Duration::ZERO;
        };
        let mut next_send = rate.next_send.lock();
        let now = Instant::now();
        let send_at = (*next_send).max(now);
        *next_send = send_at + Duration::from_secs_f64(bytes as f64 / rate.bytes_per_second as f64);
        send_at - now
    }

    /// Returns the lowest rate in bytes per second to expect for one of several concurrent uploads: 1/16 of the limit,
    /// and at most `unthrottled_min`. Used to compute request timeouts.
    pub fn min_rate(&self, unthrottled_min: u64) -> u64 {
        self.0.as_ref().map_or(unthrottled_min, |rate| {
            (rate.bytes_per_second / 16).clamp(1, unthrottled_min)
        })
    }
}

/// Splits `content` into chunks of at most `CHUNK_SIZE` bytes, which are throttled one by one.
pub fn split_into_chunks(content: &[Bytes]) -> Vec<Bytes> {
    let split = |buffer: &Bytes| {
        let buffer = buffer.clone();
        (0..buffer.len())
            .step_by(CHUNK_SIZE)
            .map(move |offset| buffer.slice(offset..(offset + CHUNK_SIZE).min(buffer.len())))
    };
    content.iter().flat_map(split).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_send_waits_for_the_previous_ones() {
        let throttle = Throttle::new(Some(1_000_000));
        assert_eq!(throttle.reserve(500_000), Duration::ZERO);
        let second = throttle.reserve(500_000);
        let third = throttle.clone().reserve(1);
        assert!(
            second > Duration::from_millis(300) && second <= Duration::from_millis(500),
            "{second:?}"
        );
        assert!(third > second);
        assert_eq!(Throttle::default().reserve(usize::MAX), Duration::ZERO);
        let content = [
            Bytes::from(vec![1; CHUNK_SIZE + 1]),
            Bytes::new(),
            Bytes::from_static(b"x"),
        ];
        assert_eq!(split_into_chunks(&content).concat(), content.concat());
        assert_eq!(split_into_chunks(&content).len(), 3);
    }
}
