//! The values of `--since` and `--until`.

use std::fmt;
use std::str::FromStr;

use jiff::ZonedDateTime;
use jiff::civil::{DateTime, Time};
use jiff::tz::{Offset, TimeZone};
use optimus_common::{Span, Timestamp};

use super::Query;
use crate::ui::error::Failure;
use crate::ui::format::local_time;
use crate::ui::output::{Terminal, now};

/// A point in time. It is displayed in the form that the API accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeArg {
    /// A duration before now. It is sent as such, so that the server's clock applies.
    Ago(Span),
    At(Timestamp),
}

impl TimeArg {
    pub fn resolve(self, now: Timestamp) -> Timestamp {
        match self {
            TimeArg::Ago(span) => now - span,
            TimeArg::At(at) => at,
        }
    }

    /// Parses a duration, an RFC 3339 time, a time as PostgreSQL logs it, or a date or time of day in the time zone of
    /// `now`.
    fn parse(text: &str, now: &ZonedDateTime) -> Option<TimeArg> {
        let text = text.trim();
        let duration = text.strip_suffix(" ago").unwrap_or(text);
        if let Some(span) = duration.parse().ok().or_else(|| parse_words(duration)) {
            return Some(TimeArg::Ago(span));
        }
        let exact = text.parse::<jiff::Timestamp>().ok();
        let at = exact.or_else(|| parse_with_zone(text, now)).or_else(|| {
            let local = parse_local(text, now)?.to_zoned_datetime(now.time_zone().clone());
            Some(local.ok()?.timestamp())
        })?;
        let millis = u64::try_from(at.as_millisecond()).unwrap_or(0);
        Some(TimeArg::At(Timestamp(millis)))
    }
}

/// Parses a duration such as `10 minutes`.
fn parse_words(text: &str) -> Option<Span> {
    let (count, unit) = text.split_once(' ')?;
    let seconds = match unit.strip_suffix('s').unwrap_or(unit) {
        "second" | "sec" => 1,
        "minute" | "min" => 60,
        "hour" => 3600,
        "day" => 86_400,
        "week" => 7 * 86_400,
        _ => return None,
    };
    Some(Span::secs(u64::from(count.parse::<u32>().ok()?) * seconds))
}

/// Parses a time that ends in `UTC`, an offset such as `+01`, or an abbreviation of the local time zone. Those of other
/// zones are ambiguous.
fn parse_with_zone(text: &str, now: &ZonedDateTime) -> Option<jiff::Timestamp> {
    let (time, zone) = text.rsplit_once(' ')?;
    let in_zone = |zone: TimeZone| parse_local(time, &now.with_time_zone(zone));
    let offset = match zone {
        "UTC" | "GMT" => Offset::UTC,
        _ if zone.starts_with(['+', '-']) => {
            let midnight: jiff::Timestamp = format!("1970-01-01T00:00{zone}").parse().ok()?;
            Offset::from_seconds(i32::try_from(-midnight.as_second()).ok()?).ok()?
        }
        _ => {
            let local = now.time_zone();
            let candidates = local.to_ambiguous_timestamp(in_zone(local.clone())?);
            let mut both = [candidates.earlier(), candidates.later()]
                .into_iter()
                .flatten();
            return both.find(|at| local.to_offset_info(*at).abbreviation() == zone);
        }
    };
    offset.to_timestamp(in_zone(TimeZone::fixed(offset))?).ok()
}

fn parse_local(text: &str, now: &ZonedDateTime) -> Option<DateTime> {
    // Without the colon, a duration that lacks its unit, such as `10`, would be an hour of the day.
    let time_of_day = |text: &str| {
        ["%H:%M", "%H:%M:%S%.f"]
            .into_iter()
            .find_map(|format| Time::strptime(format, text).ok())
    };
    if let Some(time) = time_of_day(text) {
        return Some(now.date().to_datetime(time));
    }
    let (day, time) = text.split_once(' ').unwrap_or((text, "00:00"));
    let date = match day.to_ascii_lowercase().as_str() {
        "today" => now.date(),
        "yesterday" => now.date().yesterday().ok()?,
        _ => match day.parse::<DateTime>().ok()? {
            whole if day == text => return Some(whole),
            start => start.date(),
        },
    };
    Some(date.to_datetime(time_of_day(time.trim())?))
}

impl FromStr for TimeArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        TimeArg::parse(text, &ZonedDateTime::now()).ok_or(
            "expected a duration such as 5m or 2h, or a time such as 14:00, 'yesterday 14:00', '2026-01-31 14:00' or 2026-01-31T12:00:00Z",
        )
    }
}

impl fmt::Display for TimeArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TimeArg::Ago(span) => span.fmt(f),
            TimeArg::At(at) => at.fmt(f),
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct TimeRange {
    pub since: Option<TimeArg>,
    pub until: Option<TimeArg>,
}

impl TimeRange {
    /// Refuses a range that ends before it starts. Warns of one that starts in the future, because `14:00` means today.
    pub fn check(self, terminal: Terminal) -> Result<Self, Failure> {
        let now = now();
        let Some(since) = self.since.map(|since| since.resolve(now)) else {
            return Ok(self);
        };
        let until = self.until.map(|until| until.resolve(now));
        if let Some(until) = until.filter(|until| *until < since) {
            return Err(Failure::usage("the time range ends before it starts")
                .because(format!(
                    "it is from {} to {}",
                    local_time(since),
                    local_time(until)
                ))
                .hint("pass a --since that is earlier than --until"));
        }
        if since > now {
            terminal.note(&format!(
                "{} --since is in the future: {}",
                terminal.stderr_paint().busy("warning:"),
                local_time(since)
            ));
        }
        Ok(self)
    }

    /// Without `--since`, makes the range start `length` before its end.
    #[must_use]
    pub fn or_length(self, length: Span) -> Self {
        let start = match self.until {
            None => TimeArg::Ago(length),
            Some(TimeArg::Ago(end)) => TimeArg::Ago(Span(end.0 + length.0)),
            Some(TimeArg::At(end)) => TimeArg::At(end - length),
        };
        TimeRange {
            since: self.since.or(Some(start)),
            ..self
        }
    }

    pub fn query(self) -> Query {
        let since = self.since.map(|since| ("since", since.to_string()));
        let until = self.until.map(|until| ("until", until.to_string()));
        since.into_iter().chain(until).collect()
    }

    /// Describes the range, as in `in the last 1h`.
    pub fn describe(self) -> String {
        let local = |time: TimeArg| local_time(time.resolve(now()));
        match (self.since, self.until) {
            (Some(TimeArg::Ago(span)), None) => format!("in the last {span}"),
            (Some(since), None) => format!("since {}", local(since)),
            (Some(since), Some(until)) => format!("from {} to {}", local(since), local(until)),
            (None, Some(until)) => format!("before {}", local(until)),
            (None, None) => "in the history".to_owned(),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use jiff::tz::offset;

    use super::*;

    fn at(text: &str) -> TimeArg {
        TimeArg::At(Timestamp(
            text.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64,
        ))
    }

    #[test]
    fn words_and_the_log_format_of_postgresql_are_read() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now: jiff::Timestamp = "2027-01-04T23:30:00Z".parse().unwrap();
        let now = now.to_zoned_datetime(berlin);
        for (text, expected) in [
            ("10 minutes ago", Some(TimeArg::Ago(Span::secs(600)))),
            ("1 day ago", Some(TimeArg::Ago(Span::secs(86_400)))),
            (
                "2027-01-04 21:19:05.123 UTC",
                Some(at("2027-01-04T21:19:05.123Z")),
            ),
            (
                "2027-01-04 21:19:05 +0530",
                Some(at("2027-01-04T15:49:05Z")),
            ),
            ("2027-01-04 21:19:05 -03", Some(at("2027-01-05T00:19:05Z"))),
            ("14:02 UTC", Some(at("2027-01-04T14:02:00Z"))),
            ("2026-10-25 02:30:00 CEST", Some(at("2026-10-25T00:30:00Z"))),
            ("2026-10-25 02:30:00 CET", Some(at("2026-10-25T01:30:00Z"))),
            ("2027-01-04 21:19:05 IST", None),
            ("10 months ago", None),
        ] {
            assert_eq!(TimeArg::parse(text, &now), expected, "{text}");
        }
    }

    #[test]
    fn times_are_read_in_the_local_zone() {
        let now: jiff::Timestamp = "2026-12-30T23:30:00Z".parse().unwrap();
        let now = now.to_zoned_datetime(TimeZone::fixed(offset(2)));
        for (text, expected) in [
            ("5m", TimeArg::Ago(Span::secs(300))),
            ("2h ago", TimeArg::Ago(Span::secs(7200))),
            ("2026-01-31T12:00:00Z", at("2026-01-31T12:00:00Z")),
            ("2026-12-30 14:00", at("2026-12-30T12:00:00Z")),
            ("2026-12-30T14:00:05", at("2026-12-30T12:00:05Z")),
            ("2026-12-30", at("2026-12-29T22:00:00Z")),
            ("1:15", at("2026-12-30T23:15:00Z")),
            ("01:15:30", at("2026-12-30T23:15:30Z")),
            ("today", at("2026-12-30T22:00:00Z")),
            ("Yesterday 14:00", at("2026-12-30T12:00:00Z")),
            ("1960-01-01T00:00:00Z", TimeArg::At(Timestamp(0))),
        ] {
            assert_eq!(TimeArg::parse(text, &now), Some(expected), "{text}");
        }
        for text in [
            "",
            "10",
            "1400",
            "-5m",
            "25:00",
            "yesterday noon",
            "2026-13-01",
        ] {
            assert_eq!(TimeArg::parse(text, &now), None, "{text}");
        }
    }

    #[test]
    fn default_range_ends_at_until() {
        let range = TimeRange {
            since: None,
            until: Some(at("2026-12-30T12:00:00Z")),
        };
        assert_eq!(
            range.or_length(Span::secs(3600)).since,
            Some(at("2026-12-30T11:00:00Z"))
        );
    }
}
