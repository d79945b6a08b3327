//! Parses points in time as users write them. A result may be relative, or lack a time zone; the
//! caller resolves it with its own clock and time zone.

use super::{DurationMs, HOUR_MS, MINUTE_MS, SECOND_MS, to_datetime};
use super::{parse_duration_with_units, parse_rfc3339, rfc3339_to_wall_ms, too_long_issue};
use crate::ErrorCode;
use crate::spec::problem::Issue;
use crate::spec::typography::normalize_typography;
use crate::spec::walk::Scalar;

const WEEKDAYS: [&str; 7] =
    ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

/// A point in time, as it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Time {
    /// An absolute time: a timestamp with a UTC offset, such as `2027-01-31T08:00Z`, in
    /// milliseconds since 1970.
    At(u64),
    /// A date and time without a time zone: `2027-01-31 08:00`, `2027-01-31` or `2027-01`. The
    /// value is in milliseconds since 1970, as if the text were in UTC.
    Civil(u64),
    /// A time of day without a date: `mon 09:00`, `tomorrow 14:30`, `9:30` or `9am`.
    OfDay {
        /// The day that the text names, such as `mon` or `tomorrow`; [`Day::Next`] if it has none.
        day: Day,
        /// The time of day, in milliseconds after 00:00.
        clock_ms: u64,
    },
    /// A delay from now: `+2h`, `in 2 hours` or `now`.
    After(DurationMs),
    /// An age such as `7d ago`, in milliseconds before now.
    Ago(u64),
}

/// The day of a time that has no date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Day {
    /// The next occurrence of the time of day: today, or tomorrow if that time has passed.
    Next,
    /// Today.
    Today,
    /// Tomorrow.
    Tomorrow,
    /// The next occurrence of this day of the week; Monday is 0.
    Weekday(usize),
}

/// Whether a command-line option usually refers to the past or to the future. This decides the
/// meaning of ambiguous values such as `2h` and `12:00:00`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// `2h` and `12:00:00` are durations before now.
    Past,
    /// `2h` is a delay, and `12:00:00` is a time of day.
    Future,
}

impl Direction {
    /// A hint for error messages that lists the accepted forms of a time.
    #[must_use]
    pub const fn accepted_forms(self) -> &'static str {
        match self {
            Direction::Past => {
                "write a valid date such as 2027-01-31, a time such as 2027-01-31T08:00Z, or a \
                 duration such as 10m or 7d"
            }
            Direction::Future => {
                "write a time such as 2027-01-31T08:00Z, \"2027-01-31 09:00\", \"mon 09:00\", \
                 \"tomorrow 14:30\", 9am, +2h or now"
            }
        }
    }
}

impl Time {
    /// Parses the value of a command-line option.
    ///
    /// # Errors
    /// Returns a message with the problem and its fix, or one that lists the accepted forms.
    pub fn parse(text: &str, direction: Direction) -> Result<Time, String> {
        Time::parse_normalized(&normalize_typography(text), direction).map_err(|issue| {
            if issue.code == ErrorCode::WrongType {
                direction.accepted_forms().into()
            } else {
                format!("{}; {}", issue.message, issue.fix)
            }
        })
    }

    /// Like [`Time::parse`], for text whose typographic characters are already converted to ASCII.
    pub(super) fn parse_normalized(text: &str, direction: Direction) -> Result<Time, Issue> {
        if text == "now" {
            return Ok(Time::After(DurationMs(0)));
        }
        let text = strip_weekday_of_date(text)?;
        let rest = text.strip_prefix("now").map_or(text, str::trim_start);
        if let Some(delay) = rest.strip_prefix('+').or_else(|| rest.strip_prefix("in ")) {
            return DurationMs::parse(delay.trim_start()).map(Time::After);
        }
        if let Some(time) = rfc3339_to_wall_ms(text).map(Time::At).or_else(|| parse_civil(text)) {
            return Ok(time);
        }
        match direction {
            Direction::Past => parse_age_ms(text).map(Time::Ago),
            Direction::Future => parse_delay_or_time_of_day(text),
        }
    }
}

/// Removes the weekday from a text such as `Mon 2027-01-04 09:00`. Fails if the date is on another
/// day of the week.
fn strip_weekday_of_date(text: &str) -> Result<&str, Issue> {
    let Some((name, rest)) = text.split_once(' ') else { return Ok(text) };
    let date = rest.get(.."YYYY-MM-DD".len()).unwrap_or_default();
    let Some(weekday) = parse_weekday(name) else { return Ok(text) };
    let Some(midnight_ms) = rfc3339_to_wall_ms(&format!("{date}T00:00Z")) else { return Ok(text) };
    let actual_weekday = to_datetime(midnight_ms).weekday().to_monday_zero_offset() as usize;
    if weekday != actual_weekday {
        let message = format!("{date} is a {}", WEEKDAYS[actual_weekday]);
        return Err(Issue::new(ErrorCode::OutOfRange, message, "correct the weekday or the date"));
    }
    Ok(rest)
}

/// Parses the name of a weekday, or at least its first three letters. Monday is 0.
fn parse_weekday(name: &str) -> Option<usize> {
    let has_prefix = |weekday: &&str| {
        weekday.get(..name.len()).is_some_and(|prefix| prefix.eq_ignore_ascii_case(name))
    };
    WEEKDAYS.iter().position(has_prefix).filter(|_| name.len() >= 3)
}

/// Parses a timestamp without an offset, a date, or a month, by completing it to RFC 3339.
fn parse_civil(text: &str) -> Option<Time> {
    let suffixes = ["Z", "T00:00:00Z", "-01T00:00:00Z"];
    suffixes
        .iter()
        .find_map(|suffix| rfc3339_to_wall_ms(&format!("{text}{suffix}")))
        .map(Time::Civil)
}

/// Parses a duration before now. A single number with a unit may exceed the 400-day limit of
/// [`DurationMs`].
fn parse_age_ms(text: &str) -> Result<u64, Issue> {
    let text = text.strip_suffix(" ago").unwrap_or(text).trim_end();
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    if unit.trim_start().chars().all(|c| c.is_ascii_alphabetic())
        && let Ok(count) = text[..text.len() - unit.len()].parse::<u64>()
        && let Ok(unit_duration) = DurationMs::parse(&format!("1{unit}"))
    {
        return Ok(count.saturating_mul(unit_duration.ms()));
    }
    DurationMs::parse(text).map(DurationMs::ms).map_err(|issue| {
        let looks_like_duration = text.starts_with(char::is_numeric) && !text.contains('-');
        if looks_like_duration {
            return issue;
        }
        Issue::new(ErrorCode::WrongType, "this is not a time", Direction::Past.accepted_forms())
    })
}

/// Parses a delay without a sign, or a time of day.
fn parse_delay_or_time_of_day(text: &str) -> Result<Time, Issue> {
    if let Ok(delay_ms) = parse_duration_with_units(text)
        && text != "0"
    {
        return DurationMs::new(delay_ms).map(Time::After).ok_or_else(too_long_issue);
    }
    match parse_day_and_time(&text.to_lowercase()) {
        Some(time) => Ok(time),
        None => parse_rfc3339(text).map(Time::At),
    }
}

/// Parses a time of day that may be preceded by a day: `mon 9:30`, `tomorrow 9am` or
/// `2027-01-31t9:30`. `text` must be in lower case.
fn parse_day_and_time(text: &str) -> Option<Time> {
    let twelve_hour_text = text.strip_suffix("am").or_else(|| text.strip_suffix("pm"));
    let day_and_time = twelve_hour_text.map_or(text, str::trim_end);
    let (day, time_text) = day_and_time.rsplit_once([' ', 't']).unwrap_or(("", day_and_time));
    let time_of_day_ms = match twelve_hour_text {
        None => parse_time_of_day_ms(time_text)?,
        Some(_) if text.ends_with("am") => parse_twelve_hour_time_ms(time_text)?,
        Some(_) => parse_twelve_hour_time_ms(time_text)? + 12 * HOUR_MS,
    };
    let day = match day.trim() {
        "" => Day::Next,
        "today" => Day::Today,
        "tomorrow" => Day::Tomorrow,
        date if date.contains('-') => {
            let midnight_ms = rfc3339_to_wall_ms(&format!("{date}T00:00Z"))?;
            return Some(Time::Civil(midnight_ms + time_of_day_ms));
        }
        name => Day::Weekday(parse_weekday(name)?),
    };
    Some(Time::OfDay { day, clock_ms: time_of_day_ms })
}

/// Parses `9` or `12:30` on a 12-hour clock into milliseconds after midnight or noon.
fn parse_twelve_hour_time_ms(text: &str) -> Option<u64> {
    let clock_ms =
        parse_time_of_day_ms(text).or_else(|| parse_time_of_day_ms(&format!("{text}:00")))?;
    (HOUR_MS..13 * HOUR_MS).contains(&clock_ms).then_some(clock_ms % (12 * HOUR_MS))
}

/// Parses `9:30` or `09:30:15` into milliseconds after 00:00.
fn parse_time_of_day_ms(text: &str) -> Option<u64> {
    let parse_component = |digits: &str| {
        let is_valid = digits.len() <= 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<u64>().ok().filter(|_| is_valid)
    };
    let numbers: Vec<u64> = text.split(':').map(parse_component).collect::<Option<_>>()?;
    match numbers[..] {
        [hour @ 0..24, minute @ 0..60] => Some(hour * HOUR_MS + minute * MINUTE_MS),
        [hour @ 0..24, minute @ 0..60, second @ 0..60] => {
            Some(hour * HOUR_MS + minute * MINUTE_MS + second * SECOND_MS)
        }
        _ => None,
    }
}
