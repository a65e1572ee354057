//! Bandwidth limit for uploads over a shared network.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;

/// Bytes sent at a time. The network is free for other traffic between pieces.
const PIECE: usize = 64 << 10;

/// A rate limiter shared by all uploads to one destination. Without a rate it never delays.
#[derive(Debug, Clone, Default)]
pub struct Throttle(Option<Arc<Rate>>);

#[derive(Debug)]
struct Rate {
    bytes_a_second: u64,
    /// Earliest time at which the next piece may be sent.
    free_at: Mutex<Instant>,
}

impl Throttle {
    pub fn new(bytes_a_second: Option<u64>) -> Self {
        Throttle(bytes_a_second.map(|rate| Arc::new(Rate { bytes_a_second: rate.max(1), free_at: Mutex::new(Instant::now()) })))
    }

    /// Reserves `bytes` and returns how long to wait before sending them.
    pub fn reserve(&self, bytes: usize) -> Duration {
        let Some(rate) = &self.0 else { return Duration::ZERO };
        let (mut free_at, now) = (rate.free_at.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        let begin = (*free_at).max(now);
        *free_at = begin + Duration::from_secs_f64(bytes as f64 / rate.bytes_a_second as f64);
        begin - now
    }

    /// Returns the lowest rate to expect for one of several concurrent uploads, at most `usual`.
    pub fn min_rate(&self, usual: u64) -> u64 {
        self.0.as_ref().map_or(usual, |rate| (rate.bytes_a_second / 16).clamp(1, usual))
    }
}

/// Splits `content` into small pieces.
pub fn pieces(content: &[Bytes]) -> Vec<Bytes> {
    let cut = |part: &Bytes| {
        let part = part.clone();
        (0..part.len()).step_by(PIECE).map(move |at| part.slice(at..(at + PIECE).min(part.len())))
    };
    content.iter().flat_map(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_send_waits_for_the_previous_ones() {
        let throttle = Throttle::new(Some(1_000_000));
        assert_eq!(throttle.reserve(500_000), Duration::ZERO);
        let (second, third) = (throttle.reserve(500_000), throttle.clone().reserve(1));
        assert!(second > Duration::from_millis(300) && second <= Duration::from_millis(500), "{second:?}");
        assert!(third > second);
        assert_eq!(Throttle::default().reserve(usize::MAX), Duration::ZERO);
        let content = [Bytes::from(vec![1; PIECE + 1]), Bytes::new(), Bytes::from_static(b"x")];
        assert_eq!(pieces(&content).concat(), content.concat());
        assert_eq!(pieces(&content).len(), 3);
    }
}
