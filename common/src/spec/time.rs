//! Parses and formats all durations and points in time that users write or read.
//!
//! Both are stored as whole milliseconds. The calendar is that of `jiff::civil`, which reads no
//! clock and no time zone.

mod point;

pub use point::{Day, Direction, Time};

use super::json::Json;
use super::json_schema::{DECIMAL_PATTERN, Schema, case_insensitive_pattern};
use super::problem::Issue;
use super::scalar::{is_unlimited_keyword, with_decimal_point};
use super::typography::normalize_typography;
use super::walk::Scalar;
use crate::ErrorCode;
use crate::limits::DURATION_MS_MAX;
use jiff::SignedDuration;
use jiff::civil::{self, DateTime};
use std::fmt;

/// A duration in milliseconds, at most 400 days. Displays as `1d12h`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DurationMs(u64);

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The origin of all times. `jiff::Timestamp` is not used, as it omits the last day of 9999.
const UNIX_EPOCH: DateTime = civil::datetime(1970, 1, 1, 0, 0, 0, 0);

/// The units that are displayed, from largest to smallest, each with its length in milliseconds.
const UNITS: [(&str, u64); 5] =
    [("d", DAY_MS), ("h", HOUR_MS), ("m", MINUTE_MS), ("s", SECOND_MS), ("ms", 1)];

/// Further unit names that are accepted, without the plural `s`.
const UNIT_ALIASES: [(&str, u64); 12] = [
    ("w", 7 * DAY_MS),
    ("wk", 7 * DAY_MS),
    ("week", 7 * DAY_MS),
    ("day", DAY_MS),
    ("hr", HOUR_MS),
    ("hour", HOUR_MS),
    ("min", MINUTE_MS),
    ("minute", MINUTE_MS),
    ("sec", SECOND_MS),
    ("second", SECOND_MS),
    ("msec", 1),
    ("millisecond", 1),
];

/// The length of a unit in milliseconds. Case is ignored, except that `M` is rejected because it
/// could mean months.
fn unit_length_ms(unit: &str) -> Option<u64> {
    let lowercase_unit = unit.to_ascii_lowercase();
    let displayed_unit = UNITS.iter().find(|(name, _)| *name == lowercase_unit && unit != "M");
    let find_alias = || {
        let singular = lowercase_unit
            .strip_suffix('s')
            .filter(|rest| rest.len() > 1)
            .unwrap_or(&lowercase_unit);
        UNIT_ALIASES.iter().find(|(name, _)| *name == singular)
    };
    displayed_unit.or_else(find_alias).map(|(_, unit_ms)| *unit_ms)
}

impl DurationMs {
    /// Returns `None` if `ms` exceeds 400 days.
    #[must_use]
    pub const fn new(ms: u64) -> Option<DurationMs> {
        if ms <= DURATION_MS_MAX { Some(DurationMs(ms)) } else { None }
    }

    /// The duration in milliseconds.
    #[must_use]
    pub const fn ms(self) -> u64 {
        self.0
    }

    /// Parses the value of a command-line option. A bare number is interpreted in `unit`, such as
    /// `s`.
    ///
    /// # Errors
    /// Returns a message with the problem and its fix if `text` is not a valid duration.
    pub fn parse_with_default_unit(text: &str, unit: &str) -> Result<DurationMs, String> {
        match text.parse::<u64>() {
            Ok(count) => format!("{count}{unit}").parse(),
            Err(_) => text.parse(),
        }
    }

    pub(crate) const fn seconds(count: u64) -> DurationMs {
        DurationMs(count * SECOND_MS)
    }

    pub(crate) const fn minutes(count: u64) -> DurationMs {
        DurationMs(count * MINUTE_MS)
    }

    pub(crate) const fn days(count: u64) -> DurationMs {
        DurationMs(count * DAY_MS)
    }
}

/// Formats a duration in milliseconds without rounding: `2d`, `1h30m`, `1s500ms`.
#[must_use]
pub fn format_duration(ms: impl Into<u128>) -> String {
    let mut remaining_ms = ms.into();
    if remaining_ms == 0 {
        return "0s".into();
    }
    let mut text = String::new();
    for (unit, unit_ms) in UNITS {
        let count = remaining_ms / u128::from(unit_ms);
        if count > 0 {
            text.push_str(&format!("{count}{unit}"));
        }
        remaining_ms %= u128::from(unit_ms);
    }
    text
}

/// Formats a measured duration, such as `3d4h`. Rounds down to whole hours if it is at least a day,
/// to whole minutes if it is at least an hour, and otherwise to whole seconds.
#[must_use]
pub fn format_rounded_duration(ms: u64) -> String {
    let precision_ms = match ms {
        DAY_MS.. => HOUR_MS,
        HOUR_MS.. => MINUTE_MS,
        _ => SECOND_MS,
    };
    format_duration(ms - ms % precision_ms)
}

impl fmt::Display for DurationMs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_duration(self.0))
    }
}

impl std::str::FromStr for DurationMs {
    /// The error message and the fix.
    type Err = String;

    /// Parses any form that a job file accepts: `90m`, `1h30m`, `1-12:00:00`, `P7D`.
    fn from_str(text: &str) -> Result<DurationMs, String> {
        Scalar::parse(&normalize_typography(text))
            .map_err(|issue: Issue| format!("{}; {}", issue.message, issue.fix))
    }
}

impl Scalar for DurationMs {
    const EXPECTED: &'static str = "a duration such as 90m";

    /// Parses one of three forms:
    ///
    /// - With units: `90m`, `1h30m`, `1.5h`, `2 days`, `500ms`.
    /// - Slurm's: `12:00:00`, or for one day and 12 hours, `1-12:00:00` or `1-12`.
    /// - ISO 8601 without years and months: `P7D`, `PT1H30M`.
    fn parse(text: &str) -> Result<DurationMs, Issue> {
        let is_days_and_hours = |(days, hours): (&str, &str)| {
            [days, hours]
                .iter()
                .all(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()))
        };
        let ms = if text.starts_with(['P', 'p']) {
            parse_iso_duration(text)
        } else if text.contains(':') {
            parse_clock_duration(text)
        } else if text.split_once('-').is_some_and(is_days_and_hours) {
            parse_clock_duration(&format!("{text}:00"))
        } else {
            parse_duration_with_units(text)
        }?;
        DurationMs::new(ms).ok_or_else(too_long_issue)
    }

    fn to_json(&self) -> Json {
        Json::Text(self.to_string())
    }

    fn scalar_schema() -> Schema {
        Schema::quantity(duration_pattern())
    }

    fn is_unlimited(text: &str) -> bool {
        is_unlimited_keyword(text)
    }
}

/// A regular expression that matches every valid duration. It does not check the range, or the
/// order of the units.
pub(super) fn duration_pattern() -> String {
    let aliases = UNIT_ALIASES.map(|(name, _)| case_insensitive_pattern(name)).join("|");
    let unit = format!("[dDhHmsS]|[mM][sS]|({aliases})[sS]?");
    let with_units = format!("({DECIMAL_PATTERN} *({unit})[ ,]*(and +)?)+");
    let clock = "[0-9]+(-| days?, )[0-9]+(:[0-9]+){0,2}|[0-9]+:[0-9]+:[0-9]+";
    let iso_8601 = "[pP]([0-9.]+[wWdD])*([tT]([0-9.]+[hHmMsS])+)?";
    format!("0|{with_units}|{clock}|{iso_8601}")
}

fn not_a_duration_issue() -> Issue {
    let fix = "write for example 90m, 2d, 1h30m, 1-12:00:00 or P7D";
    Issue::new(ErrorCode::WrongType, "this is not a duration", fix)
}

fn too_long_issue() -> Issue {
    Issue::new(ErrorCode::OutOfRange, "longer than 400 days", "write 400d")
        .with_suggestion(Some("400d".into()))
}

/// Multiplies `number`, which may have up to nine decimal places, by `unit_ms`. Fails unless the
/// product is a whole number of milliseconds.
fn number_to_ms(number: &str, unit_ms: u64) -> Result<u64, Issue> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if number.is_empty() || !is_digits(whole) || !is_digits(fraction) || number.ends_with('.') {
        return Err(not_a_duration_issue());
    }
    let sub_millisecond_issue =
        || Issue::new(ErrorCode::OutOfRange, "finer than a millisecond", "use a smaller unit");
    if fraction.len() > 9 {
        return Err(sub_millisecond_issue());
    }
    let whole = if whole.is_empty() { "0" } else { whole };
    let whole: u64 = whole.parse().map_err(|_| too_long_issue())?;
    let scale = 10u64.pow(fraction.len() as u32);
    // The product cannot overflow: a nine-digit number times a week in milliseconds is below 2^60.
    let scaled_fraction_ms = fraction.parse::<u64>().unwrap_or(0) * unit_ms;
    if !scaled_fraction_ms.is_multiple_of(scale) {
        return Err(sub_millisecond_issue());
    }
    whole
        .checked_mul(unit_ms)
        .and_then(|ms| ms.checked_add(scaled_fraction_ms / scale))
        .filter(|ms| *ms <= DURATION_MS_MAX)
        .ok_or_else(too_long_issue)
}

/// The issue for a trailing `number` without a unit. The unit is not guessed, because a wrong guess
/// could kill a job after two minutes instead of two hours.
fn missing_unit_issue(text: &str, number: &str, previous_unit_ms: u64) -> Issue {
    let prefix = text.strip_suffix(number).unwrap_or_default();
    // Suggest the next smaller unit: `2h30` probably means `2h30m`.
    let next_smaller_unit = UNITS.iter().find(|(_, unit_ms)| *unit_ms < previous_unit_ms);
    let fix = match next_smaller_unit {
        Some((unit, _)) if !prefix.is_empty() => format!("write {prefix}{number}{unit}"),
        _ => format!("write {number}s or {number}m"),
    };
    Issue::new(ErrorCode::BadUnit, "the unit is missing", fix)
}

fn unknown_unit_issue(number: &str, unit: &str) -> Issue {
    let lowercase_unit = unit.to_ascii_lowercase();
    let (message, fix) = match lowercase_unit.strip_suffix('s').unwrap_or(&lowercase_unit) {
        "m" => (
            "M is ambiguous: it may mean months or minutes",
            format!("write {number}m for minutes"),
        ),
        "mo" | "mon" | "month" => ("months differ in length", "write days: 30d".into()),
        "y" | "yr" | "year" => ("years differ in length", "write days: 365d".into()),
        _ => ("unknown unit", "use ms, s, m (minutes), h, d or w".into()),
    };
    Issue::new(ErrorCode::BadUnit, message, fix)
}

/// Parses numbers with units, such as `1h30m`, into milliseconds. The units must decrease.
fn parse_duration_with_units(text: &str) -> Result<u64, Issue> {
    if text == "0" {
        return Ok(0);
    }
    if !text.strip_prefix('.').unwrap_or(text).starts_with(|c: char| c.is_ascii_digit()) {
        return Err(not_a_duration_issue());
    }
    let mut rest = text;
    let mut total_ms = 0u64;
    let mut previous_unit_ms = u64::MAX;
    while !rest.is_empty() {
        let number_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.');
        let Some(number_end) = number_end else {
            let is_number = rest.starts_with(|c: char| c.is_ascii_digit());
            return Err(if is_number {
                missing_unit_issue(text, rest, previous_unit_ms)
            } else {
                not_a_duration_issue()
            });
        };
        let (number, tail) = rest.split_at(number_end);
        let tail = tail.trim_start_matches(' ');
        let unit_end = tail.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        if unit.is_empty() {
            let issue = not_a_duration_issue();
            return Err(match with_decimal_point(text) {
                Some(text) => Issue { fix: format!("write {text}"), ..issue },
                None => issue,
            });
        }
        let unit_ms = unit_length_ms(unit).ok_or_else(|| unknown_unit_issue(number, unit))?;
        if unit_ms >= previous_unit_ms {
            return Err(not_a_duration_issue());
        }
        previous_unit_ms = unit_ms;
        total_ms =
            total_ms.checked_add(number_to_ms(number, unit_ms)?).ok_or_else(too_long_issue)?;
        // Skip the separators in `1 day, 2 hours and 3 minutes`.
        rest = tail.trim_start_matches([' ', ',']);
        rest = rest.strip_prefix("and ").unwrap_or(rest).trim_start_matches(' ');
    }
    Ok(total_ms)
}

/// Parses `D-HH:MM:SS`, `D-HH:MM` or `HH:MM:SS` into milliseconds. Two numbers without days are
/// rejected, because they could be minutes and seconds, or hours and minutes.
fn parse_clock_duration(text: &str) -> Result<u64, Issue> {
    // Python prints a `timedelta` as `1 day, 2:00:00`.
    let python_form = text.split_once(", ").and_then(|(days, clock)| {
        Some((days.strip_suffix(" days").or_else(|| days.strip_suffix(" day"))?, clock))
    });
    let (days, clock) = match text.split_once('-').or(python_form) {
        Some((days, clock)) => (Some(days), clock),
        None => (None, text),
    };
    let parts: Vec<&str> = clock.split(':').collect();
    let is_valid_component = |component: &&str| {
        (1..=4).contains(&component.len()) && component.bytes().all(|byte| byte.is_ascii_digit())
    };
    if !days.iter().chain(&parts).all(is_valid_component) || parts.len() > 3 {
        return Err(not_a_duration_issue());
    }
    if days.is_none() && parts.len() == 2 {
        let message = "this may be minutes and seconds, or hours and minutes";
        let fix = format!("write {}h{}m or {}m{}s", parts[0], parts[1], parts[0], parts[1]);
        return Err(Issue::new(ErrorCode::BadUnit, message, fix));
    }
    // Each component has at most four digits, so the sum cannot overflow.
    let parse_or_zero =
        |text: Option<&&str>| text.and_then(|digits| digits.parse().ok()).unwrap_or(0u64);
    let hours = parse_or_zero(parts.first());
    let minutes = parse_or_zero(parts.get(1));
    let seconds = parse_or_zero(parts.get(2));
    if minutes > 59 || seconds > 59 || (days.is_some() && hours > 23) {
        let fix = "hours go up to 23 after days, minutes and seconds up to 59";
        return Err(Issue::new(
            ErrorCode::OutOfRange,
            "a component of the duration is too large",
            fix,
        ));
    }
    let days = parse_or_zero(days.as_ref());
    Ok(days * DAY_MS + hours * HOUR_MS + minutes * MINUTE_MS + seconds * SECOND_MS)
}

/// Parses an ISO 8601 duration into milliseconds. Years and months are rejected, because their
/// length varies.
fn parse_iso_duration(text: &str) -> Result<u64, Issue> {
    let body = &text[1..];
    let (date, time) = match body.split_once(['T', 't']) {
        Some((_, "")) => return Err(not_a_duration_issue()),
        Some((date, time)) => (date, time),
        None => (body, ""),
    };
    if body.is_empty() {
        return Err(not_a_duration_issue());
    }
    let mut total_ms = 0u64;
    for (part, allowed_units) in [(date, "WD"), (time, "HMS")] {
        let mut rest = part;
        let mut allowed_units = allowed_units;
        while !rest.is_empty() {
            let number_end =
                rest.find(|c: char| c.is_ascii_alphabetic()).ok_or_else(not_a_duration_issue)?;
            let unit = rest[number_end..].chars().next().map_or(' ', |c| c.to_ascii_uppercase());
            let Some(unit_index) = allowed_units.find(unit) else {
                let message = "only weeks, days, hours, minutes and seconds have a fixed length";
                let fix = "write for example P7D or PT90M";
                return Err(Issue::new(ErrorCode::BadUnit, message, fix));
            };
            let unit_ms = match unit {
                'W' => 7 * DAY_MS,
                'D' => DAY_MS,
                'H' => HOUR_MS,
                'M' => MINUTE_MS,
                _ => SECOND_MS,
            };
            total_ms = total_ms
                .checked_add(number_to_ms(&rest[..number_end], unit_ms)?)
                .ok_or_else(too_long_issue)?;
            allowed_units = &allowed_units[unit_index + 1..];
            rest = &rest[number_end + 1..];
        }
    }
    Ok(total_ms)
}

/// The earliest time at which a job may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NotBefore {
    /// At this point in time: milliseconds since 1970-01-01T00:00:00Z.
    At(u64),
    /// This long after submission.
    After(DurationMs),
}

impl Scalar for NotBefore {
    const EXPECTED: &'static str = "a time such as 2027-01-31T08:00:00Z or +2h";

    /// Parses a timestamp with its UTC offset, or a delay: `+2h`, `in 2 hours`, `now`.
    fn parse(text: &str) -> Result<NotBefore, Issue> {
        match Time::parse_normalized(text, Direction::Future)? {
            Time::At(wall_ms) => Ok(NotBefore::At(wall_ms)),
            Time::After(delay) => Ok(NotBefore::After(delay)),
            // A date without an offset (`Civil`) or a time of day needs a time zone, so the client
            // must have resolved it. A relative time in the past (`Ago`) is not accepted either.
            // Parsing the text as RFC 3339 yields the error, which names any missing part.
            Time::Civil(_) | Time::OfDay { .. } | Time::Ago(_) => {
                parse_rfc3339(text).map(NotBefore::At)
            }
        }
    }

    fn to_json(&self) -> Json {
        Json::Text(match self {
            NotBefore::At(wall_ms) => format_rfc3339(*wall_ms),
            NotBefore::After(delay) => format!("+{delay}"),
        })
    }
}

/// The date and time in UTC at `wall_ms` after 1970, or at most the end of the year 9999.
fn to_datetime(wall_ms: u64) -> DateTime {
    UNIX_EPOCH.saturating_add(std::time::Duration::from_millis(wall_ms))
}

/// The range of days of the calendar month that contains `day`. Days are counted from 1970-01-01.
#[must_use]
pub fn days_of_month_containing(day: u32) -> std::ops::Range<u32> {
    /// The calendar repeats after 400 years, so days after the year 9999 have a month too.
    const CYCLE_DAYS: u32 = 146_097;
    let date = to_datetime(u64::from(day % CYCLE_DAYS) * DAY_MS);
    let first_day = day - u32::from(date.day().unsigned_abs() - 1);
    first_day..first_day.saturating_add(date.days_in_month().unsigned_abs().into())
}

/// Parses an RFC 3339 timestamp into milliseconds since 1970. Returns `None` if it is invalid.
#[must_use]
pub fn rfc3339_to_wall_ms(text: &str) -> Option<u64> {
    parse_rfc3339(text).ok()
}

/// Parses an RFC 3339 timestamp into milliseconds since 1970. The seconds are optional, and so are
/// the colon and the minutes of the offset. Fractions of a millisecond are rounded up, so that no
/// job starts too early.
fn parse_rfc3339(text: &str) -> Result<u64, Issue> {
    let malformed_issue = |message: &str| {
        let fix = "write for example 2027-01-31T08:00:00Z, 2027-01-31T09:00:00+01:00 or +2h";
        Issue::new(ErrorCode::WrongType, message, fix)
    };
    let bytes = text.as_bytes();
    let number_at = |start: usize, len: usize| -> Option<i16> {
        let digits = text.get(start..start + len)?;
        digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok()).flatten()
    };
    let has_separator_at =
        |start: usize, allowed: &[u8]| bytes.get(start).is_some_and(|byte| allowed.contains(byte));
    // The numbers below are byte positions and lengths in `YYYY-MM-DDTHH:MM:SS`.
    let has_date_separators = has_separator_at(4, b"-") && has_separator_at(7, b"-");
    let date = [(0, 4), (5, 2), (8, 2)].map(|(start, len)| number_at(start, len));
    let ([Some(year), Some(month), Some(day)], true) = (date, has_date_separators) else {
        return Err(malformed_issue("this is not an RFC 3339 time"));
    };
    if text.len() == "YYYY-MM-DD".len() {
        let fix = format!("write {text}T08:00:00Z, or {text}T08:00:00+01:00 with your own offset");
        return Err(Issue::new(ErrorCode::WrongType, "the time of day is missing", fix));
    }
    let has_time_separators = has_separator_at(10, b"Tt ") && has_separator_at(13, b":");
    let (Some(hour), Some(minute), true) =
        (number_at(11, 2), number_at(14, 2), has_time_separators)
    else {
        return Err(malformed_issue("this is not an RFC 3339 time"));
    };
    let (second, time_end) =
        if has_separator_at(16, b":") { (number_at(17, 2), 19) } else { (Some(0), 16) };
    let second = second.ok_or_else(|| malformed_issue("this is not an RFC 3339 time"))?;
    let mut rest = &text[time_end..];
    let mut fraction_ms = 0;
    if let Some(fraction) = rest.strip_prefix('.') {
        let digits_end = fraction.find(|c: char| !c.is_ascii_digit()).unwrap_or(fraction.len());
        let digits = &fraction[..digits_end];
        if digits.is_empty() || digits.len() > 9 {
            return Err(malformed_issue("the fraction of a second is not valid"));
        }
        let nanos: i64 = format!("{digits:0<9}").parse().unwrap_or(0);
        fraction_ms = (nanos + 999_999) / 1_000_000;
        rest = &fraction[digits_end..];
    }
    let offset_minutes = parse_offset_minutes(rest.trim_start()).ok_or_else(|| {
        let message = "the offset from UTC is missing or not valid";
        let time = text[.."YYYY-MM-DDTHH:MM".len()].replace(' ', "T");
        let time = format!("{time}:{second:02}");
        let fix = format!("write {time}Z, or {time}+01:00 with your own offset from UTC");
        Issue::new(ErrorCode::BadUnit, message, fix)
    })?;
    // These fields have two digits.
    let [month, day, hour, minute, second] = [month, day, hour, minute, second].map(|n| n as i8);
    let datetime = DateTime::new(year, month, day, hour, minute, second, 0).map_err(|_| {
        let fix = "check month, day, hours, minutes and seconds";
        Issue::new(ErrorCode::OutOfRange, "there is no such date or time of day", fix)
    })?;
    let since_epoch =
        datetime.duration_since(UNIX_EPOCH) - SignedDuration::from_mins(offset_minutes);
    u64::try_from(since_epoch.as_millis() + i128::from(fraction_ms))
        .map_err(|_| Issue::new(ErrorCode::OutOfRange, "before 1970", "write a time in the future"))
}

/// Parses a UTC offset into minutes east of UTC: `Z`, `UTC`, `+01:00`, `+0100` or `+01`.
fn parse_offset_minutes(text: &str) -> Option<i64> {
    if ["Z", "UTC", "GMT"].iter().any(|utc| utc.eq_ignore_ascii_case(text)) {
        return Some(0);
    }
    let sign = match text.as_bytes().first()? {
        b'+' => 1,
        b'-' => -1,
        _ => return None,
    };
    let digits = &text[1..];
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) => parts,
        None if digits.is_ascii() && digits.len() == 4 => digits.split_at(2),
        None => (digits, "00"),
    };
    let is_two_digits =
        |part: &str| part.len() == 2 && part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_two_digits(hours) || !is_two_digits(minutes) {
        return None;
    }
    let hours: i64 = hours.parse().ok()?;
    let minutes: i64 = minutes.parse().ok()?;
    (hours <= 23 && minutes <= 59).then_some(sign * (hours * 60 + minutes))
}

/// Formats milliseconds since 1970 as an RFC 3339 timestamp in UTC. A zero fraction is omitted.
#[must_use]
pub fn format_rfc3339(wall_ms: u64) -> String {
    let fraction_digits = if wall_ms.is_multiple_of(SECOND_MS) { 0 } else { 3 };
    format!("{:.fraction_digits$}Z", to_datetime(wall_ms))
}

#[cfg(test)]
#[path = "time_tests.rs"]
mod tests;
