//! What follows from a failed delivery. Event webhooks and alert notifications share these rules.

use std::fmt;
use std::time::Duration;

use http::StatusCode;
use optimus_common::backoff::Backoff;

/// The longest `Retry-After` that is obeyed.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(15 * 60);
/// The pause after a first failure.
pub const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(BACKOFF_MIN, Duration::from_secs(30));
/// Pauses grow longer after a permanent failure. Providers restrict clients that keep calling a deleted webhook or
/// failing to log in.
const PERMANENT_BACKOFF: Backoff = Backoff::new(BACKOFF_MIN, Duration::from_secs(15 * 60));

/// Why a message was not delivered. The text contains neither the URL nor an HTTP response body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryError {
    /// The receiver is unavailable or misconfigured, so any other message would fail too. The message is sent again,
    /// but not before `retry_after`.
    Unavailable {
        reason: String,
        retry_after: Duration,
        /// Whether the URL or the credentials are wrong, which a retry is unlikely to change.
        is_permanent: bool,
    },
    /// The receiver refuses this message, so sending it again would block the later ones.
    Rejected(String),
    /// Some recipients refused the message. Sending it again would duplicate it for the others.
    Partial(String),
}

impl DeliveryError {
    /// Classifies an unsuccessful HTTP response, given its `Retry-After` header.
    pub fn from_response(status: StatusCode, retry_after: Option<&str>) -> Self {
        let reason = format!("the endpoint returned {status}");
        if matches!(
            status,
            StatusCode::BAD_REQUEST
                | StatusCode::PAYLOAD_TOO_LARGE
                | StatusCode::UNPROCESSABLE_ENTITY
        ) {
            return DeliveryError::Rejected(reason);
        }
        let retry_after = retry_after
            .and_then(|seconds| Duration::try_from_secs_f64(seconds.trim().parse().ok()?).ok());
        DeliveryError::Unavailable {
            reason,
            retry_after: retry_after.unwrap_or_default().min(RETRY_AFTER_MAX),
            is_permanent: matches!(status.as_u16(), 301 | 308 | 401..=405 | 410),
        }
    }

    /// Returns the pause before the next attempt. `previous` is the pause before this one, or zero after a success.
    pub fn backoff(&self, previous: Duration) -> Duration {
        let (retry_after, backoff) = match self {
            DeliveryError::Unavailable {
                retry_after,
                is_permanent: true,
                ..
            } => (*retry_after, PERMANENT_BACKOFF),
            DeliveryError::Unavailable { retry_after, .. } => (*retry_after, BACKOFF),
            DeliveryError::Rejected(_) | DeliveryError::Partial(_) => (Duration::ZERO, BACKOFF),
        };
        backoff.next_delay(previous).max(retry_after)
    }
}

impl From<String> for DeliveryError {
    fn from(reason: String) -> Self {
        DeliveryError::Unavailable {
            reason,
            retry_after: Duration::ZERO,
            is_permanent: false,
        }
    }
}

impl fmt::Display for DeliveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (DeliveryError::Unavailable { reason, .. }
        | DeliveryError::Rejected(reason)
        | DeliveryError::Partial(reason)) = self;
        f.write_str(reason)
    }
}

/// The number of items in the next message. A rejected message is split until it is accepted or has a single item, so
/// that only the items that the receiver cannot accept are dropped.
#[derive(Debug, Clone, Copy)]
pub struct BatchLimit {
    current: usize,
    max: usize,
}

impl BatchLimit {
    pub fn new(max: usize) -> Self {
        BatchLimit { current: max, max }
    }

    pub fn get(self) -> usize {
        self.current
    }

    /// Halves a rejected message of `items`. Returns `false` if it cannot be split.
    pub fn split(&mut self, items: usize) -> bool {
        self.current = (items / 2).max(1);
        items > 1
    }

    /// Call after a message was accepted.
    pub fn grow(&mut self) {
        self.current = (self.current * 2).min(self.max);
    }

    /// Call when the backlog is empty.
    pub fn reset(&mut self) {
        self.current = self.max;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn wrong_urls_and_credentials_back_off_further_than_outages() {
        let pause_after = |status: u16, failures: u32| {
            let error = DeliveryError::from_response(StatusCode::from_u16(status).unwrap(), None);
            (0..failures)
                .fold(Duration::ZERO, |pause, _| error.backoff(pause))
                .as_secs()
        };
        assert_eq!(
            [401, 403, 404, 410].map(|status| pause_after(status, 20)),
            [900; 4]
        );
        assert_eq!(
            [408, 429, 500, 503].map(|status| pause_after(status, 20)),
            [30; 4]
        );
        assert_eq!(
            [1, 2, 3].map(|failures| pause_after(404, failures)),
            [1, 2, 4]
        );
    }

    #[test]
    fn only_faults_of_the_message_reject_it() {
        let retry_after = |status: u16, header| match DeliveryError::from_response(
            StatusCode::from_u16(status).unwrap(),
            header,
        ) {
            DeliveryError::Unavailable { retry_after, .. } => Some(retry_after.as_millis()),
            DeliveryError::Rejected(_) | DeliveryError::Partial(_) => None,
        };
        assert_eq!(
            [400, 413, 422].map(|status| retry_after(status, None)),
            [None; 3]
        );
        assert_eq!(
            [301, 401, 403, 404, 410, 429, 500].map(|status| retry_after(status, None)),
            [Some(0); 7]
        );
        for (header, millis) in [
            ("7", 7000),
            ("0.5", 500),
            ("86400", 900_000),
            ("-1", 0),
            ("NaN", 0),
            ("soon", 0),
        ] {
            assert_eq!(retry_after(429, Some(header)), Some(millis), "{header}");
        }
    }
}
