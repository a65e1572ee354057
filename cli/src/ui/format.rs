//! Formats times and ids for display. `--json` output keeps the full values.

use std::fmt::Display;

use optimus_common::time::{Span, Timestamp};

use super::output::format_age;

/// Number of hex digits in a short id.
const SHORT_ID_DIGITS: usize = 8;

/// Formats `then` relative to `now`: `3m ago`, or `in 2h` if it is in the future.
pub fn ago(then: Timestamp, now: Timestamp) -> String {
    let distance = format_age(Span(then.0.abs_diff(now.0)));
    if then.0 > now.0 {
        format!("in {distance}")
    } else {
        format!("{distance} ago")
    }
}

/// Formats a date and time in the local time zone, such as `2026-12-26 06:33:10`.
pub fn local_time(at: Timestamp) -> String {
    i64::try_from(at.0)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok())
        .map_or_else(
            || at.to_string(),
            |at| {
                at.to_zoned_datetime(jiff::tz::TimeZone::system())
                    .strftime("%Y-%m-%d %H:%M:%S")
                    .to_string()
            },
        )
}

/// Like [`local_time`], but exact and with the name of the zone, such as `2026-12-26 06:33:10.25 CET`. `--at` accepts it.
pub fn zoned_time(at: Timestamp) -> String {
    let exact = i64::try_from(at.0).ok();
    match exact.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok()) {
        Some(exact) => exact
            .to_zoned_datetime(jiff::tz::TimeZone::system())
            .strftime("%Y-%m-%d %H:%M:%S%.f %Z")
            .to_string(),
        None => at.to_string(),
    }
}

/// Replaces the UTC timestamps in a message from the server with local times.
pub fn with_local_times(message: &str) -> String {
    replace_times(message, local_time)
}

/// Like [`with_local_times`], in the form of [`zoned_time`].
pub fn with_zoned_times(message: &str) -> String {
    replace_times(message, zoned_time)
}

/// The value of `--at` stays as it is, so that a suggested command can be pasted.
fn replace_times(message: &str, format: fn(Timestamp) -> String) -> String {
    let words: Vec<&str> = message.split(' ').collect();
    let replace = |(index, word): (usize, &&str)| {
        let stamp = word.trim_end_matches([',', ';', ':', '.', ')']);
        let millis = stamp
            .parse::<jiff::Timestamp>()
            .ok()
            .filter(|_| index == 0 || !words[index - 1].ends_with("--at"))
            .and_then(|at| u64::try_from(at.as_millisecond()).ok());
        millis.map_or_else(
            || (*word).to_owned(),
            |millis| word.replace(stamp, &format(Timestamp(millis))),
        )
    };
    Vec::from_iter(words.iter().enumerate().map(replace)).join(" ")
}

/// Returns the last 8 hex digits of an id. The first digits are a timestamp, so ids created together share them.
pub fn short_id(id: impl Display) -> String {
    let id = id.to_string();
    id.chars()
        .skip(id.chars().count().saturating_sub(SHORT_ID_DIGITS))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_times_point_both_ways() {
        assert_eq!(ago(Timestamp(0), Timestamp(200_000)), "3m ago");
        assert_eq!(ago(Timestamp(7_200_000), Timestamp(0)), "in 2h");
    }

    #[test]
    fn timestamps_in_messages_become_local() {
        let at = Timestamp(1_700_000_000_123);
        assert_eq!(
            with_local_times(&format!("started at {at}, 9s ago")),
            format!("started at {}, 9s ago", local_time(at))
        );
    }

    #[test]
    fn short_ids_are_the_last_digits() {
        assert_eq!(short_id("0193f7a2-5c1e-7b3a-9d44-2f6e8a1b9c07"), "8a1b9c07");
        assert_eq!(short_id("abc"), "abc");
    }
}
