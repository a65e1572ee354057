//! Lets end-to-end tests shorten the intervals of periodic work.
//!
//! With `OPTIMUS_TEST_SPEEDUP=5`, every interval that is passed to [`shorten`] lasts a fifth of its time. Timeouts,
//! leases and the durations that users configure do not change. Like failpoints, this exists only in builds with debug
//! assertions. A release build does not read the variable.

use std::sync::LazyLock;
use std::time::Duration;

/// The environment variable that holds the factor.
pub const SPEEDUP_ENV: &str = "OPTIMUS_TEST_SPEEDUP";
/// The environment variable that holds the factor for the startup check, which would add seconds to each deploy of a test.
pub const STARTUP_CHECK_SPEEDUP_ENV: &str = "OPTIMUS_TEST_STARTUP_CHECK_SPEEDUP";
/// The environment variable that holds the seconds between two checks of an image's tag.
pub const IMAGE_CHECK_SECONDS_ENV: &str = "OPTIMUS_TEST_IMAGE_CHECK_SECONDS";
/// The environment variable that holds the seconds between two inspections of each host. 0 switches them off.
pub const HOST_CHECK_SECONDS_ENV: &str = "OPTIMUS_TEST_HOST_CHECK_SECONDS";
/// A higher factor would repeat work more often than agents take samples.
const FACTOR_MAX: u32 = 10;

/// Divides an interval by the test's factor, if there is one. An invalid factor exits the process.
pub fn shorten(interval: Duration) -> Duration {
    static FACTOR: LazyLock<u32> = LazyLock::new(|| read_factor(SPEEDUP_ENV));
    interval / *FACTOR
}

/// Returns the factor by which a test shortens the startup check, or 1.
pub fn startup_check_factor() -> u32 {
    static FACTOR: LazyLock<u32> = LazyLock::new(|| read_factor(STARTUP_CHECK_SPEEDUP_ENV));
    *FACTOR
}

/// Returns the interval that a test has chosen for the daily check of images, which no factor would shorten enough.
pub fn image_check_interval() -> Option<Duration> {
    read_seconds(IMAGE_CHECK_SECONDS_ENV)
}

/// Returns the interval that a test has chosen for the inspection of hosts.
pub fn host_check_interval() -> Option<Duration> {
    read_seconds(HOST_CHECK_SECONDS_ENV)
}

fn read_seconds(variable: &str) -> Option<Duration> {
    let text = std::env::var(variable)
        .ok()
        .filter(|_| cfg!(debug_assertions))?;
    Some(Duration::from_secs(text.parse().ok()?))
}

fn read_factor(variable: &str) -> u32 {
    if !cfg!(debug_assertions) {
        return 1;
    }
    let Some(text) = std::env::var_os(variable) else {
        return 1;
    };
    parse_factor(&text.to_string_lossy()).unwrap_or_else(|| {
        eprintln!("{variable}: {text:?} is not a whole number from 1 to {FACTOR_MAX}");
        std::process::exit(2)
    })
}

fn parse_factor(text: &str) -> Option<u32> {
    text.parse()
        .ok()
        .filter(|factor| (1..=FACTOR_MAX).contains(factor))
}

#[cfg(test)]
mod tests {
    use super::parse_factor;

    #[test]
    fn factor_is_a_whole_number_from_one_to_ten() {
        assert_eq!(parse_factor("1"), Some(1));
        assert_eq!(parse_factor("10"), Some(10));
        for invalid in ["", "0", "11", "-1", "2.5", "fast"] {
            assert_eq!(parse_factor(invalid), None, "{invalid}");
        }
    }
}
