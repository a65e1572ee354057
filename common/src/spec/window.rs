//! A daily time window. Work that falls due outside it waits until it opens. This module reads no clock.

use std::fmt;
use std::str::FromStr;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Timestamp as Instant, ZonedDateTime};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::time::Timestamp;

const MINUTES_PER_DAY: u16 = 24 * 60;

/// A daily time window, which may span midnight, such as `22:00-06:00`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, utoipa::ToSchema)]
#[schema(value_type = String, example = "22:00-06:00")]
#[schema(as = Window)]
pub struct DailyWindow(MinuteRange);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MinuteRange {
    /// Minutes since midnight.
    from: u16,
    /// The exclusive end, in minutes since midnight.
    until: u16,
}

/// An error from parsing a [`DailyWindow`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid time window; use a range such as `22:00-06:00`")]
pub struct WindowError(String);

fn local(at: Timestamp, zone: &TimeZone) -> Option<ZonedDateTime> {
    let at = Instant::from_millisecond(i64::try_from(at.0).ok()?).ok()?;
    Some(at.to_zoned_datetime(zone.clone()))
}

/// Returns the first instant after `at` at which the local time is `minute` minutes past midnight.
fn next(minute: u16, zone: &TimeZone, at: Timestamp) -> Option<Timestamp> {
    let days =
        std::iter::successors(Some(local(at, zone)?.date()), |date| date.tomorrow().ok()).take(3);
    let timestamp_on = |date: Date| {
        let zoned = date
            .at((minute / 60) as i8, (minute % 60) as i8, 0, 0)
            .to_zoned_datetime(zone.clone())
            .ok()?;
        u64::try_from(zoned.timestamp().as_millisecond())
            .ok()
            .map(Timestamp)
    };
    days.filter_map(timestamp_on).find(|next| *next > at)
}

impl DailyWindow {
    /// Returns the hour and minute at which the window opens.
    pub(super) fn start(self) -> (u16, u16) {
        (self.0.from / 60, self.0.from % 60)
    }

    /// Returns when the window next opens, or `None` if it is open at `at`.
    pub(super) fn opens(self, zone: &TimeZone, at: Timestamp) -> Option<Timestamp> {
        let time = local(at, zone)?.time();
        let minute = time.hour() as u16 * 60 + time.minute() as u16; // both are small and not negative
        let DailyWindow(MinuteRange { from, until }) = self;
        let is_open = if from < until {
            (from..until).contains(&minute)
        } else {
            minute >= from || minute < until
        };
        if is_open { None } else { next(from, zone, at) }
    }

    /// Returns when the window that is open at `at` closes.
    pub(super) fn closes(self, zone: &TimeZone, at: Timestamp) -> Timestamp {
        next(self.0.until, zone, at).unwrap_or(at)
    }
}

impl FromStr for DailyWindow {
    type Err = WindowError;
    fn from_str(text: &str) -> Result<Self, WindowError> {
        let minute = |part: &str| {
            let (hour, minute) = part.trim().split_once(':')?;
            let number = |digits: &str| {
                digits
                    .bytes()
                    .all(|b| b.is_ascii_digit())
                    .then(|| digits.parse::<u16>().ok())?
            };
            let hour = number(hour)?;
            let minute = number(minute).filter(|minute| *minute < 60)?;
            (hour < 24 || (hour, minute) == (24, 0)).then(|| hour * 60 + minute)
        };
        let read = || {
            let (from, until) = text.split_once('-')?;
            let from = minute(from)? % MINUTES_PER_DAY;
            let until = minute(until)? % MINUTES_PER_DAY;
            (from != until).then_some(DailyWindow(MinuteRange { from, until }))
        };
        read().ok_or_else(|| WindowError(text.to_owned()))
    }
}

impl fmt::Display for DailyWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DailyWindow(MinuteRange { from, until }) = self;
        write!(
            f,
            "{:02}:{:02}-{:02}:{:02}",
            from / 60,
            from % 60,
            until / 60,
            until % 60
        )
    }
}

impl Serialize for DailyWindow {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for DailyWindow {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        String::deserialize(d)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use jiff::tz::TimeZoneDatabase;

    use super::*;

    fn at(text: &str) -> Timestamp {
        Timestamp(text.parse::<Instant>().unwrap().as_millisecond() as u64)
    }

    #[test]
    fn window_round_trips_and_rejects_invalid_text() {
        for text in ["22:00-06:00", "00:00-05:30"] {
            assert_eq!(text.parse::<DailyWindow>().unwrap().to_string(), text);
        }
        assert_eq!(
            "9:05 - 24:00".parse::<DailyWindow>().unwrap().to_string(),
            "09:05-00:00"
        );
        for bad in [
            "",
            "22-6",
            "22:00",
            "22:00-22:00",
            "24:00-00:00",
            "25:00-06:00",
            "24:01-06:00",
            "1:60-2:00",
            "+1:00-2:00",
            "a:b-c:d",
        ] {
            assert!(bad.parse::<DailyWindow>().is_err(), "{bad}");
        }
    }

    #[test]
    fn window_opens_and_closes_in_local_time() {
        let berlin = TimeZoneDatabase::bundled().get("Europe/Berlin").unwrap();
        let night: DailyWindow = "22:00-06:00".parse().unwrap();
        let opens = |time| night.opens(&berlin, at(time));
        assert_eq!(
            opens("2026-07-01T12:00:00Z"),
            Some(at("2026-07-01T20:00:00Z"))
        );
        assert_eq!(
            opens("2026-07-01T19:59:59.999Z"),
            Some(at("2026-07-01T20:00:00Z"))
        );
        for open in [
            "2026-07-01T20:00:00Z",
            "2026-07-01T23:00:00Z",
            "2026-07-02T03:59:59.999Z",
        ] {
            assert_eq!(opens(open), None, "{open}");
            assert_eq!(night.closes(&berlin, at(open)), at("2026-07-02T04:00:00Z"));
        }
        assert_eq!(
            opens("2026-07-02T04:00:00Z"),
            Some(at("2026-07-02T20:00:00Z"))
        );
        // In winter it opens an hour later in UTC, including on the day of the clock change.
        assert_eq!(
            opens("2026-10-25T12:00:00Z"),
            Some(at("2026-10-25T21:00:00Z"))
        );
    }

    #[test]
    fn a_window_that_a_clock_change_skips_opens_on_the_next_day() {
        let berlin = TimeZoneDatabase::bundled().get("Europe/Berlin").unwrap();
        let short: DailyWindow = "02:15-02:45".parse().unwrap();
        let mut now = at("2026-03-29T00:00:00Z");
        while let Some(next) = short.opens(&berlin, now) {
            assert!(next > now);
            now = next;
        }
        assert_eq!(now, at("2026-03-30T00:15:00Z"));
    }
}
