//! Points in time as people write them. The caller supplies the clock and the time zone.

use super::{DurationMs, HOUR_MS, MINUTE_MS, SECOND_MS};
use super::{parse_rfc3339, parse_units, read_rfc3339, too_long};
use crate::ErrorCode;
use crate::spec::problem::Issue;
use crate::spec::typography::normalize_typography;
use crate::spec::walk::Scalar;

const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// A point in time, as it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Time {
    /// `2027-01-31T08:00Z`, in milliseconds since 1970.
    At(u64),
    /// `2027-01-31 08:00`, `2027-01-31` or `2027-01`, in milliseconds since 1970 as if in UTC.
    Civil(u64),
    /// `mon 09:00`, `tomorrow 14:30` or `9:30`.
    OfDay {
        /// The day.
        day: Day,
        /// What the clock shows, in milliseconds after 00:00.
        clock_ms: u64,
    },
    /// `+2h`, `in 2 hours` or `now`.
    After(DurationMs),
    /// `7d ago`, in milliseconds before now.
    Ago(u64),
}

/// The day of a time that has no date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Day {
    /// Today, or tomorrow if the time has passed.
    Next,
    /// Today.
    Today,
    /// Tomorrow.
    Tomorrow,
    /// The next such day of the week; Monday is 0.
    Weekday(usize),
}

/// Where the values of an option usually are. This decides what `2h` and `12:00:00` mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Both are durations before now.
    Past,
    /// `2h` is a delay, and `12:00:00` is a time of day.
    Future,
}

impl Direction {
    /// The advice that lists the accepted forms.
    #[must_use]
    pub const fn accepted_forms(self) -> &'static str {
        match self {
            Direction::Past => {
                "write a valid date such as 2027-01-31, a time such as 2027-01-31T08:00Z, or a \
                 duration such as 10m or 7d"
            }
            Direction::Future => {
                "write a time such as 2027-01-31T08:00Z, \"2027-01-31 09:00\", \"mon 09:00\", \
                 \"tomorrow 14:30\", +2h or now"
            }
        }
    }
}

impl Time {
    /// Parses the value of an option.
    ///
    /// # Errors
    /// What is wrong and the fix, or the accepted forms.
    pub fn parse(text: &str, direction: Direction) -> Result<Time, String> {
        Time::read(&normalize_typography(text), direction).map_err(|issue| {
            if issue.code == ErrorCode::WrongType {
                direction.accepted_forms().into()
            } else {
                format!("{}; {}", issue.message, issue.fix)
            }
        })
    }

    pub(super) fn read(text: &str, direction: Direction) -> Result<Time, Issue> {
        if text == "now" {
            return Ok(Time::After(DurationMs(0)));
        }
        let rest = text.strip_prefix("now").map_or(text, str::trim_start);
        if let Some(delay) = rest.strip_prefix('+').or_else(|| rest.strip_prefix("in ")) {
            return DurationMs::parse(delay.trim_start()).map(Time::After);
        }
        if let Some(time) = read_rfc3339(text).map(Time::At).or_else(|| read_civil(text)) {
            return Ok(time);
        }
        match direction {
            Direction::Past => read_age_ms(text).map(Time::Ago),
            Direction::Future => read_future(text),
        }
    }
}

/// Reads a timestamp without an offset, a date, or a month.
fn read_civil(text: &str) -> Option<Time> {
    let endings = ["Z", "T00:00:00Z", "-01T00:00:00Z"];
    endings.iter().find_map(|ending| read_rfc3339(&format!("{text}{ending}"))).map(Time::Civil)
}

/// Reads a duration before now. One number with a unit may exceed the usual 400 days.
fn read_age_ms(text: &str) -> Result<u64, Issue> {
    let text = text.strip_suffix(" ago").unwrap_or(text).trim_end();
    let unit = text.trim_start_matches(|digit: char| digit.is_ascii_digit());
    if unit.trim_start().chars().all(|letter| letter.is_ascii_alphabetic())
        && let Ok(count) = text[..text.len() - unit.len()].parse::<u64>()
        && let Ok(size) = DurationMs::parse(&format!("1{unit}"))
    {
        return Ok(count.saturating_mul(size.ms()));
    }
    DurationMs::parse(text).map(DurationMs::ms).map_err(|issue| {
        let is_duration = text.starts_with(char::is_numeric) && !text.contains('-');
        if is_duration {
            return issue;
        }
        Issue::new(ErrorCode::WrongType, "this is not a time", Direction::Past.accepted_forms())
    })
}

/// Reads a delay without a sign, or a time of day.
fn read_future(text: &str) -> Result<Time, Issue> {
    if let Ok(delay_ms) = parse_units(text)
        && text != "0"
    {
        return DurationMs::new(delay_ms).map(Time::After).ok_or_else(too_long);
    }
    match read_day_and_clock(&text.to_lowercase()) {
        Some(time) => Ok(time),
        None => parse_rfc3339(text).map(Time::At),
    }
}

fn read_day_and_clock(text: &str) -> Option<Time> {
    let (day, clock) = text.rsplit_once([' ', 't']).unwrap_or(("", text));
    let clock_ms = read_clock_ms(clock)?;
    let day = match day.trim() {
        "" => Day::Next,
        "today" => Day::Today,
        "tomorrow" => Day::Tomorrow,
        date if date.contains('-') => {
            return Some(Time::Civil(read_rfc3339(&format!("{date}T00:00Z"))? + clock_ms));
        }
        name if name.len() >= 3 => {
            Day::Weekday(WEEKDAYS.iter().position(|weekday| weekday.starts_with(name))?)
        }
        _ => return None,
    };
    Some(Time::OfDay { day, clock_ms })
}

/// Reads `9:30` or `09:30:15`.
fn read_clock_ms(text: &str) -> Option<u64> {
    let number = |digits: &str| {
        let is_valid = digits.len() <= 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<u64>().ok().filter(|_| is_valid)
    };
    let numbers: Vec<u64> = text.split(':').map(number).collect::<Option<_>>()?;
    match numbers[..] {
        [hour @ 0..24, minute @ 0..60] => Some(hour * HOUR_MS + minute * MINUTE_MS),
        [hour @ 0..24, minute @ 0..60, second @ 0..60] => {
            Some(hour * HOUR_MS + minute * MINUTE_MS + second * SECOND_MS)
        }
        _ => None,
    }
}
