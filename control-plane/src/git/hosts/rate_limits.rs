//! Holds requests back while a git host's rate limit is exceeded. GitHub may ban a client that keeps sending.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use http::HeaderMap;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

/// GitHub asks for at least a minute if a response names no time.
const WAIT_DEFAULT: Duration = Duration::from_secs(60);
/// GitHub's longest limits last an hour.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// Identifies a token on a host, which is what a limit applies to.
pub(super) type Quota = [u8; 32];

/// The end of each exceeded limit. Ended ones are dropped, so there is at most one for each connection.
#[derive(Debug, Default)]
pub(in crate::git) struct RateLimits(Mutex<BTreeMap<Quota, Instant>>);

pub(super) fn quota(origin: &str, token: Option<&str>) -> Quota {
    Sha256::digest(format!("{origin} {}", token.unwrap_or_default())).into()
}

impl RateLimits {
    pub(super) fn is_exceeded(&self, quota: &Quota) -> bool {
        self.0
            .lock()
            .get(quota)
            .is_some_and(|end| *end > Instant::now())
    }

    /// Records a response that reports an exceeded limit.
    pub(super) fn record(&self, quota: Quota, headers: &HeaderMap) {
        let now = Instant::now();
        let epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut limits = self.0.lock();
        limits.retain(|_, end| *end > now);
        limits.insert(quota, now + wait(headers, epoch));
    }
}

/// Returns the pause that a response asks for. `now` is the time since the Unix epoch.
fn wait(headers: &HeaderMap, now: Duration) -> Duration {
    let seconds = |name: &str| {
        Some(Duration::from_secs(
            headers.get(name)?.to_str().ok()?.parse().ok()?,
        ))
    };
    // The names are GitHub's, and then GitLab's.
    let reset = ["x-ratelimit", "ratelimit"].into_iter().find_map(|prefix| {
        let is_used_up = seconds(&format!("{prefix}-remaining"))?.is_zero();
        let end = seconds(&format!("{prefix}-reset")).filter(|_| is_used_up)?;
        Some(end.saturating_sub(now))
    });
    seconds("retry-after")
        .or(reset)
        .unwrap_or(WAIT_DEFAULT)
        .min(WAIT_MAX)
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn wait_follows_retry_after_and_then_the_reset_time() {
        let seconds = |headers: &[(&'static str, &'static str)]| {
            let pair = |&(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            };
            wait(
                &headers.iter().map(pair).collect(),
                Duration::from_secs(1000),
            )
            .as_secs()
        };
        let used_up = [
            ("x-ratelimit-remaining", "0"),
            ("x-ratelimit-reset", "1300"),
        ];
        assert_eq!(seconds(&used_up), 300);
        assert_eq!(seconds(&[used_up[0], used_up[1], ("retry-after", "7")]), 7);
        assert_eq!(seconds(&[("x-ratelimit-remaining", "9"), used_up[1]]), 60);
        assert_eq!(
            seconds(&[("ratelimit-remaining", "0"), ("ratelimit-reset", "1020")]),
            20
        );
        assert_eq!(seconds(&[("retry-after", "999999")]), 3600);
    }
}
