//! Durations and points in time.

use super::number;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan, ZonedDateTime};

pub(crate) const MINUTE_MS: u64 = 60_000;
const DAY_S: u64 = 86_400;

/// The value of `--time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeLimit {
    Unlimited,
    Minutes(u64),
}

impl TimeLimit {
    /// Parses `M`, `M:S`, `H:M:S`, `D-H`, `D-H:M` or `D-H:M:S`. The total is rounded up to whole
    /// minutes, and 0 means unlimited.
    pub(crate) fn parse(text: &str) -> Option<TimeLimit> {
        if ["-1", "UNLIMITED", "INFINITE"].contains(&text.to_ascii_uppercase().as_str()) {
            return Some(TimeLimit::Unlimited);
        }
        let field = |text| number::<u32>(text).map(u64::from);
        let (days, clock) = match text.split_once('-') {
            Some((days, clock)) => (Some(field(days)?), clock),
            None => (None, text),
        };
        let fields = clock.split(':').map(field).collect::<Option<Vec<u64>>>()?;
        let clock_s = match (days, fields.as_slice()) {
            (None, [minutes]) => minutes * 60,
            (None, [minutes, seconds]) => minutes * 60 + seconds,
            (Some(_), [hours]) => hours * 3_600,
            (Some(_), [hours, minutes]) => hours * 3_600 + minutes * 60,
            (_, [hours, minutes, seconds]) => hours * 3_600 + minutes * 60 + seconds,
            _ => return None,
        };
        Some(match (days.unwrap_or(0) * DAY_S + clock_s).div_ceil(60) {
            0 => TimeLimit::Unlimited,
            minutes => TimeLimit::Minutes(minutes),
        })
    }

    pub(crate) fn to_ms(self) -> Option<u64> {
        match self {
            TimeLimit::Unlimited => None,
            TimeLimit::Minutes(minutes) => Some(minutes * MINUTE_MS),
        }
    }
}

/// Formats a duration as `squeue` does: `M:SS`, `H:MM:SS` or `D-HH:MM:SS`.
pub(crate) fn format_short(duration_ms: u64) -> String {
    let seconds = duration_ms / 1_000;
    match seconds {
        ..3_600 => format!("{}:{:02}", seconds / 60, seconds % 60),
        3_600..DAY_S => format!("{}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60),
        _ => format_long(duration_ms),
    }
}

/// Formats a duration as `sacct` does: `[D-]HH:MM:SS`.
pub(crate) fn format_long(duration_ms: u64) -> String {
    let seconds = duration_ms / 1_000;
    let clock = format!("{:02}:{:02}:{:02}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60);
    if seconds < DAY_S { clock } else { format!("{}-{clock}", seconds / DAY_S) }
}

/// Formats a point in time in this machine's time zone.
pub(crate) fn format_local(wall_ms: u64) -> String {
    let timestamp = Timestamp::from_millisecond(wall_ms as i64).unwrap_or_default();
    TimeZone::system().to_datetime(timestamp).strftime("%Y-%m-%dT%H:%M:%S").to_string()
}

/// Which day a time without a date belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// The time's most recent occurrence, as in `sacct`.
    Past,
    /// The time's next occurrence, as in `--begin`.
    Future,
}

/// Parses `now[±N[UNIT]]`, a date, a time of day, or both. Returns Unix milliseconds.
pub(crate) fn parse_point(text: &str, now: &ZonedDateTime, direction: Direction) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let point = match text.strip_prefix("now") {
        Some(offset) => now.checked_add(parse_offset(offset)?).ok()?,
        None => parse_civil(&text, now, direction)?,
    };
    Some(point.timestamp().as_millisecond().max(0) as u64)
}

/// Parses the text after `now`, such as `+2hours`. An empty text is an offset of 0.
fn parse_offset(text: &str) -> Option<jiff::SignedDuration> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let count: i64 = if text.is_empty() { 0 } else { digits.trim().parse::<i32>().ok()?.into() };
    let unit_s = match text[digits.len()..].trim_end_matches('s') {
        "" | "second" => 1,
        "minute" => 60,
        "hour" => 3_600,
        "day" => 86_400,
        "week" => 7 * 86_400,
        _ => return None,
    };
    Some(jiff::SignedDuration::from_secs(count * unit_s))
}

/// Parses a date, a time of day, or both, in the time zone of `now`.
fn parse_civil(text: &str, now: &ZonedDateTime, direction: Direction) -> Option<ZonedDateTime> {
    let at =
        |date: Date, time: Time| now.time_zone().to_zoned_datetime(date.to_datetime(time)).ok();
    if let Some(date) = parse_date(text, now.date()) {
        return at(date, Time::midnight());
    }
    let Some(time) = parse_time_of_day(text) else {
        let (date, time) = text.rsplit_once(['t', '-', ' '])?;
        return at(parse_date(date, now.date())?, parse_time_of_day(time)?);
    };
    let day_offset = match direction {
        Direction::Past if time > now.time() => -1,
        Direction::Future if time < now.time() => 1,
        Direction::Past | Direction::Future => 0,
    };
    at(now.date().checked_add(day_offset.days()).ok()?, time)
}

/// Parses `today`, `tomorrow`, `YYYY-MM-DD`, `MM/DD[/YY]`, `MM.DD[.YY]` or `MMDD[YY]`.
fn parse_date(text: &str, today: Date) -> Option<Date> {
    let fields: Vec<&str> = match text {
        "today" => return Some(today),
        "tomorrow" => return today.tomorrow().ok(),
        _ if [4, 6].contains(&text.len()) && number::<u32>(text).is_some() => {
            (0..text.len()).step_by(2).map(|start| &text[start..start + 2]).collect()
        }
        _ => text.split(['-', '/', '.']).collect(),
    };
    let (year, month, day) = match fields[..] {
        [year, month, day] if year.len() == 4 => (number(year)?, month, day),
        [month, day, year] if year.len() == 2 => (2000 + number::<i16>(year)?, month, day),
        [month, day] => (today.year(), month, day),
        _ => return None,
    };
    Date::new(year, number(month)?, number(day)?).ok()
}

fn parse_time_of_day(text: &str) -> Option<Time> {
    let fields = match text {
        "midnight" => vec![0, 0],
        "noon" => vec![12, 0],
        _ => text.split(':').map(number).collect::<Option<_>>()?,
    };
    match fields[..] {
        [hour, minute] => Time::new(hour, minute, 0, 0).ok(),
        [hour, minute, second] => Time::new(hour, minute, second, 0).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_limits_are_rounded_up_to_minutes() {
        for (text, expected) in [
            ("90", "1:30:00"),
            ("2:30", "3:00"),
            ("01:02:03", "1:03:00"),
            ("1-2", "1-02:00:00"),
            ("1-2:30", "1-02:30:00"),
        ] {
            assert_eq!(format_short(TimeLimit::parse(text).unwrap().to_ms().unwrap()), expected);
        }
        assert_eq!(TimeLimit::parse("00:00"), Some(TimeLimit::Unlimited));
        assert_eq!(TimeLimit::parse("1h"), None);
    }

    #[test]
    fn points_in_time_are_local() {
        let now: ZonedDateTime = "2027-03-10T15:00+02:00[+02:00]".parse().unwrap();
        for (text, direction, expected) in [
            ("now", Direction::Past, "2027-03-10T13:00:00Z"),
            ("now+1hour", Direction::Future, "2027-03-10T14:00:00Z"),
            ("now-2days", Direction::Past, "2027-03-08T13:00:00Z"),
            ("09:00", Direction::Future, "2027-03-11T07:00:00Z"),
            ("16:00", Direction::Past, "2027-03-09T14:00:00Z"),
            ("2026-12-28T01:00", Direction::Past, "2026-12-27T23:00:00Z"),
            ("2026-12-28-02:00:01", Direction::Past, "2026-12-28T00:00:01Z"),
            ("0301", Direction::Past, "2027-02-28T22:00:00Z"),
        ] {
            let expected = expected.parse::<Timestamp>().unwrap().as_millisecond() as u64;
            assert_eq!(parse_point(text, &now, direction), Some(expected), "{text}");
        }
        assert_eq!(parse_point("soon", &now, Direction::Future), None);
    }
}
