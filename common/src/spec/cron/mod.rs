//! Evaluates cron schedules. This module reads no clock, and uses the time zone data of this build instead of the
//! host's.
//!
//! A fixed time that a daylight saving change skips runs at the first instant after the gap. A fixed time that is
//! repeated runs only the first time. Expressions with `*` or `/` in the minute or hour follow the clock: they skip the
//! gap and continue through the repeated hour.

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp as Instant, ZonedDateTime};

use super::job::Schedule;
use super::window::DailyWindow;
use crate::time::Timestamp;

/// Maximum length of a cron expression.
const LINE_MAX: usize = 256;
/// The initial look-back of a search, in milliseconds. An every-minute schedule has a few thousand occurrences in it.
const INITIAL_LOOKBACK_MS: u64 = 2 * 24 * 3_600_000;

/// A parsed cron expression with its time zone.
#[derive(Debug, Clone)]
pub struct CronSchedule {
    cron: Cron,
    zone: TimeZone,
}

/// One occurrence of a schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CronOccurrence {
    pub at: Timestamp,
    /// The local time with its zone, for display: `2026-10-25T02:30:00+01:00[Europe/Berlin]`.
    pub local: String,
}

/// An invalid cron expression or time zone.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CronError {
    #[error("{0}")]
    Line(String),
    #[error("{0}")]
    Zone(String),
}

/// Rewrites the loose forms that release 0.4.0 accepted and the parser rejects, so that stored schedules keep running: an empty
/// list entry, a bare `L` among the weekdays, and a name in another field than its own.
fn as_released(line: &str) -> String {
    let weekdays = "SUN MON TUE WED THU FRI SAT".split(' ').zip(0..);
    let months = "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC".split(' ');
    let line = (weekdays.chain(months.zip(1..))).fold(
        line.to_uppercase().replace("-SUN", "-7"),
        |line, (name, number): (&str, u8)| line.replace(name, &number.to_string()),
    );
    let fields = line.split_whitespace().enumerate().map(|(index, field)| {
        let is_kept = |entry: &&str| !entry.is_empty() && (index, *entry) != (4, "L");
        field
            .split(',')
            .filter(is_kept)
            .collect::<Vec<_>>()
            .join(",")
    });
    fields.collect::<Vec<_>>().join(" ")
}

impl CronSchedule {
    pub fn parse(schedule: &Schedule) -> Result<Self, CronError> {
        let line = schedule.cron.trim();
        if line.len() > LINE_MAX {
            return Err(CronError::Line(format!(
                "a cron expression must be at most {LINE_MAX} bytes"
            )));
        }
        if !line.starts_with('@') && line.split_whitespace().count() != 5 {
            return Err(CronError::Line("a cron expression must have five fields: minute, hour, day of month, month, day of week".into()));
        }
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .build();
        let cron = parser
            .parse(line)
            .or_else(|error| parser.parse(&as_released(line)).map_err(|_| error))
            .map_err(|error| CronError::Line(error.to_string().to_lowercase()))?;
        let zone = zone(&schedule.timezone)?;
        let parsed = CronSchedule { cron, zone };
        // An expression such as `0 0 30 2 *` is well formed but never matches.
        if parsed.after(Timestamp(0)).is_none() {
            return Err(CronError::Line(format!("`{line}` never matches any date")));
        }
        Ok(parsed)
    }

    /// Returns the first occurrence after `at`, if there is one.
    pub fn after(&self, at: Timestamp) -> Option<CronOccurrence> {
        let from = Instant::from_millisecond(i64::try_from(at.0).ok()?).ok()?;
        let mut from = from.to_zoned_datetime(self.zone.clone());
        // The search uses local time, which is ambiguous in a repeated hour. Skip results that are not later than `at`.
        for _ in 0..8 {
            let next: ZonedDateTime = self.cron.find_next_occurrence(&from, false).ok()?;
            let millis = u64::try_from(next.timestamp().as_millisecond()).ok()?;
            if millis > at.0 {
                return Some(CronOccurrence {
                    at: Timestamp(millis),
                    local: next.to_string(),
                });
            }
            from = next;
        }
        None
    }

    /// Returns the newest `keep` occurrences after `after` and up to `until` inclusive, in order, and whether there
    /// were more.
    pub fn between(
        &self,
        after: Timestamp,
        until: Timestamp,
        keep: usize,
    ) -> (Vec<CronOccurrence>, bool) {
        // Search backwards from the end, widening only while there are too few results, because one of the clocks may
        // have been wrong by years.
        let mut lookback = INITIAL_LOOKBACK_MS;
        let found = loop {
            let from = Timestamp(until.0.saturating_sub(lookback)).max(after);
            let found = self.occurrences(from, until);
            if found.len() > keep || from == after {
                break found;
            }
            lookback = lookback.saturating_mul(8);
        };
        let truncated = found.len() > keep;
        let surplus = found.len().saturating_sub(keep);
        (found.into_iter().skip(surplus).collect(), truncated)
    }

    /// Returns when `window` next opens in the schedule's time zone, or `None` if it is open at `at`.
    pub fn opens(&self, window: DailyWindow, at: Timestamp) -> Option<Timestamp> {
        window.opens(&self.zone, at)
    }

    /// Returns when the `window` that contains `at` closes.
    pub fn closes(&self, window: DailyWindow, at: Timestamp) -> Timestamp {
        window.closes(&self.zone, at)
    }

    fn occurrences(&self, after: Timestamp, until: Timestamp) -> Vec<CronOccurrence> {
        let first = self.after(after);
        std::iter::successors(first, |last| self.after(last.at))
            .take_while(|next| next.at <= until)
            .collect()
    }
}

fn zone(name: &str) -> Result<TimeZone, CronError> {
    if name == "UTC" {
        return Ok(TimeZone::UTC);
    }
    // Use the bundled data, so that all servers agree regardless of what their hosts have installed.
    TimeZoneDatabase::bundled().get(name).map_err(|_| {
        CronError::Zone(format!(
            "unknown time zone `{}`; use an IANA name such as Europe/Berlin",
            super::error::printable(name)
        ))
    })
}

#[cfg(test)]
mod tests;
