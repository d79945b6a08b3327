//! Times that users type, such as `9am`, `mon 09:00`, `2027-01-31 09:00 CET` and `+2h`.
//!
//! [`Time`] defines the syntax. This module adds a trailing time zone abbreviation, and resolves a
//! time in the user's time zone. It never guesses: a time that daylight saving skips or repeats is
//! an error, and so is an unknown `TZ`.

use jiff::civil::{Date, DateTime};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use yard_common::spec::time::{Day, Direction, NotBefore, Time};

const OUT_OF_RANGE: &str = "the time is out of range; write a time from 1970 to 9998";

/// A time that is well-formed, but may still depend on the clock and the time zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenTime {
    time: Time,
    direction: Direction,
    /// The time zone abbreviation that follows the time, in upper case.
    abbreviation: Option<String>,
}

impl WrittenTime {
    /// Parses a time, ignoring case. `direction` decides whether `2h` is an age or a delay, and
    /// whether `mon 09:00` is the last Monday or the next.
    ///
    /// # Errors
    /// Returns a message with the problem and its fix, or one that lists the accepted forms.
    pub fn parse(text: &str, direction: Direction) -> Result<WrittenTime, String> {
        let with_abbreviation = || {
            let (time_text, abbreviation) = text.trim().rsplit_once(' ')?;
            let time = parse_wall_clock_time(time_text.trim_end())?;
            let is_abbreviation = abbreviation.starts_with(['+', '-'])
                || abbreviation.bytes().all(|byte| byte.is_ascii_alphabetic());
            let abbreviation = Some(abbreviation.to_uppercase());
            is_abbreviation.then_some(WrittenTime { time, direction, abbreviation })
        };
        let result = parse_wall_clock_time(text)
            .map_or_else(|| Time::parse(text, direction), Ok)
            .or_else(|_| Time::parse(&text.to_lowercase(), direction));
        match result {
            Ok(time) => Ok(WrittenTime { time, direction, abbreviation: None }),
            Err(message) => with_abbreviation().ok_or(message),
        }
    }

    /// Resolves the time with this machine's clock and time zone. A delay stays a delay, so that
    /// the cluster can count it from its own clock. Any other time, past or future, becomes an
    /// instant, which is returned as [`NotBefore::At`].
    ///
    /// # Errors
    /// Returns a message with the problem and its fix if the time is not exactly one instant.
    pub fn resolve(&self) -> Result<NotBefore, String> {
        self.resolve_at(Timestamp::now(), system_zone)
    }

    fn resolve_at(
        &self,
        now: Timestamp,
        local_zone: impl FnOnce() -> Result<TimeZone, String>,
    ) -> Result<NotBefore, String> {
        let abbreviation = self.abbreviation.as_deref();
        let is_utc = matches!(abbreviation, Some("UTC" | "GMT" | "Z"));
        let zone = || if is_utc { Ok(TimeZone::UTC) } else { local_zone() };
        let abbreviation = abbreviation.filter(|_| !is_utc);
        let instant = match self.time {
            Time::At(wall_ms) => return Ok(NotBefore::At(wall_ms)),
            Time::After(delay) => return Ok(NotBefore::After(delay)),
            Time::Ago(age_ms) => return Ok(NotBefore::At(to_wall_ms(now).saturating_sub(age_ms))),
            Time::Civil(civil_ms) => {
                let datetime = civil_datetime(civil_ms);
                unique_instant(datetime.ok_or(OUT_OF_RANGE)?, &zone()?, abbreviation)?
            }
            Time::OfDay { day, clock_ms } => {
                let zone = zone()?;
                let datetime = find_day(day, clock_ms, self.direction, now, &zone);
                unique_instant(datetime.ok_or(OUT_OF_RANGE)?, &zone, abbreviation)?
            }
        };
        Ok(NotBefore::At(to_wall_ms(instant)))
    }
}

/// The times 1 to `week_count` weeks after `first_wall_ms`, in Unix milliseconds. Each has the same
/// weekday and time of day as `first_wall_ms` in the user's time zone.
///
/// # Errors
/// Returns a message with the problem and its fix if one of them is not exactly one instant.
pub fn weekly_repeats(first_wall_ms: u64, week_count: u32) -> Result<Vec<u64>, String> {
    weekly_repeats_in(&system_zone()?, first_wall_ms, week_count)
}

fn weekly_repeats_in(
    zone: &TimeZone,
    first_wall_ms: u64,
    week_count: u32,
) -> Result<Vec<u64>, String> {
    const WEEK_MS: u64 = 7 * 24 * 3_600_000;
    let first_ms = i64::try_from(first_wall_ms).map_err(|_| OUT_OF_RANGE)?;
    let first = zone.to_datetime(Timestamp::from_millisecond(first_ms).map_err(|_| OUT_OF_RANGE)?);
    let wall_ms_after_weeks = |weeks: u32| -> Result<u64, String> {
        let datetime = add_ms(first, u64::from(weeks) * WEEK_MS).ok_or(OUT_OF_RANGE)?;
        let instant = unique_instant(datetime, zone, None).map_err(|_| {
            format!(
                "the clocks of your time zone skip or repeat {}; choose another time of day",
                datetime.strftime("%F %H:%M")
            )
        })?;
        Ok(to_wall_ms(instant))
    };
    (1..=week_count).map(wall_ms_after_weeks).collect()
}

/// Parses a date or a time of day that has no UTC offset. [`WrittenTime::parse`] tries this first
/// for both past and future times, so `12:00:00` is never read as a duration.
fn parse_wall_clock_time(text: &str) -> Option<Time> {
    let time = Time::parse(text, Direction::Future).ok()?;
    matches!(time, Time::Civil(_) | Time::OfDay { .. }).then_some(time)
}

/// The user's time zone. A machine that configures none uses UTC.
pub(crate) fn system_zone() -> Result<TimeZone, String> {
    TimeZone::try_system().or_else(|_| match std::env::var_os("TZ") {
        Some(name) => Err(format!(
            "TZ={} is not a known time zone; set it to a name such as Europe/Berlin, or write \
             the time with its offset, such as 2027-01-31T09:00+01:00",
            name.to_string_lossy()
        )),
        None => Ok(TimeZone::UTC),
    })
}

/// Completes a time of day with a date. `Today` and `Tomorrow` ignore `direction`. Otherwise the
/// date is that of the nearest matching day in `direction`.
fn find_day(
    day: Day,
    clock_ms: u64,
    direction: Direction,
    now: Timestamp,
    zone: &TimeZone,
) -> Option<DateTime> {
    let today = zone.to_datetime(now).date();
    let at_clock_time = |date: Date| add_ms(date.at(0, 0, 0, 0), clock_ms);
    let next_date = |date: &Date| match direction {
        Direction::Future => date.tomorrow().ok(),
        Direction::Past => date.yesterday().ok(),
    };
    // A time that occurs twice matches if either of its instants does. `unique_instant` then
    // reports it as ambiguous, instead of this search moving on to another day.
    let is_in_direction = |datetime: &DateTime| {
        let instants = zone.to_ambiguous_timestamp(*datetime);
        match direction {
            Direction::Future => instants.later().is_ok_and(|instant| instant > now),
            Direction::Past => instants.earlier().is_ok_and(|instant| instant <= now),
        }
    };
    // Try eight days: today's weekday may match only a week from now.
    let dates = std::iter::successors(Some(today), next_date).take(8);
    let mut candidates = dates.filter_map(at_clock_time).filter(is_in_direction);
    match day {
        Day::Today => at_clock_time(today),
        Day::Tomorrow => at_clock_time(today.tomorrow().ok()?),
        Day::Next => candidates.next(),
        Day::Weekday(weekday) => candidates.find(|datetime| {
            usize::try_from(datetime.weekday().to_monday_zero_offset()) == Ok(weekday)
        }),
    }
}

/// The instant at which the clocks of `zone` show `datetime`. With `abbreviation`, the zone must
/// also use that abbreviation at that instant. Fails unless there is exactly one such instant.
fn unique_instant(
    datetime: DateTime,
    zone: &TimeZone,
    abbreviation: Option<&str>,
) -> Result<Timestamp, String> {
    let time_text = datetime.strftime("%F %H:%M").to_string();
    let offsets = match zone.to_ambiguous_timestamp(datetime).offset() {
        AmbiguousOffset::Unambiguous { offset } => vec![offset],
        AmbiguousOffset::Fold { before, after } => vec![before, after],
        AmbiguousOffset::Gap { .. } => {
            return Err(format!(
                "{time_text} does not exist in your time zone, because the clocks skip it; write \
                 an earlier or a later time"
            ));
        }
    };
    let instants: Result<Vec<Timestamp>, _> =
        offsets.iter().map(|offset| offset.to_timestamp(datetime)).collect();
    let instants = instants.map_err(|_| OUT_OF_RANGE)?;
    let has_abbreviation = |instant: &Timestamp| {
        let offset_info = zone.to_offset_info(*instant);
        abbreviation.is_none_or(|name| name.eq_ignore_ascii_case(offset_info.abbreviation()))
    };
    let matching_instants: Vec<Timestamp> =
        instants.iter().copied().filter(has_abbreviation).collect();
    let choices = |format: &str| {
        let format_instant = |instant: &Timestamp| {
            instant.to_zoned_datetime(zone.clone()).strftime(format).to_string()
        };
        instants.iter().map(format_instant).collect::<Vec<_>>().join(" or ")
    };
    match matching_instants[..] {
        [instant] => Ok(instant),
        [] => Err(format!(
            "your time zone uses {} at {time_text}, not {}; write that, or an offset as in {}",
            choices("%Z"),
            abbreviation.unwrap_or_default(),
            choices("%FT%H:%M%:z")
        )),
        _ => Err(format!(
            "{time_text} occurs twice in your time zone, because the clocks go back; write {}",
            choices("%FT%H:%M%:z")
        )),
    }
}

/// The date and time of a [`Time::Civil`]; `None` if it is out of range.
pub(crate) fn civil_datetime(civil_ms: u64) -> Option<DateTime> {
    add_ms(DateTime::constant(1970, 1, 1, 0, 0, 0, 0), civil_ms)
}

fn add_ms(datetime: DateTime, ms: u64) -> Option<DateTime> {
    datetime.checked_add(SignedDuration::from_millis(ms.try_into().ok()?)).ok()
}

/// Converts an instant to milliseconds since 1970; 0 if it is earlier.
pub(crate) fn to_wall_ms(instant: Timestamp) -> u64 {
    instant.as_millisecond().max(0).unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::spec::time::format_rfc3339;

    /// Resolves `text` in Berlin at noon on Friday 2027-03-26, two days before summer time begins.
    /// Returns an instant as `MM-DD HH:MM` in UTC, or a delay such as `+2h`.
    fn resolve(text: &str, direction: Direction) -> Result<String, String> {
        let zone = || Ok(TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap());
        let now = "2027-03-26T11:00Z".parse().unwrap();
        Ok(match WrittenTime::parse(text, direction)?.resolve_at(now, zone)? {
            NotBefore::At(wall_ms) => format_rfc3339(wall_ms)[5..16].replace('T', " "),
            NotBefore::After(delay) => format!("+{delay}"),
        })
    }

    #[test]
    fn weekly_repeats_keep_their_local_time_across_daylight_saving() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let repeats = |first: &str| weekly_repeats_in(&zone, to_wall_ms(first.parse().unwrap()), 2);
        let starts = repeats("2027-03-15T08:00Z").unwrap();
        let starts: Vec<String> = starts.into_iter().map(format_rfc3339).collect();
        assert_eq!(starts, ["2027-03-22T08:00:00Z", "2027-03-29T07:00:00Z"]);
        let error = repeats("2027-03-21T01:30Z").unwrap_err();
        assert!(error.contains("skip or repeat 2027-03-28 02:30"), "{error}");
    }

    #[test]
    fn future_times_are_local_and_follow_daylight_saving() {
        for (text, expected_utc) in [
            ("mon 09:00", "03-29 07:00"),
            ("Friday 9:00", "04-02 07:00"),
            ("fri 13:00", "03-26 12:00"),
            ("9:30", "03-27 08:30"),
            ("9am", "03-27 08:00"),
            ("12am", "03-26 23:00"),
            ("12:30 PM", "03-26 11:30"),
            ("sat 9pm", "03-27 20:00"),
            ("tomorrow 14:00", "03-27 13:00"),
            ("today 8:00", "03-26 07:00"),
            ("2027-06-01", "05-31 22:00"),
            ("2027-06-01 9am", "06-01 07:00"),
            ("2027-06-01T09:00", "06-01 07:00"),
            ("2027-06-01T09:00Z", "06-01 09:00"),
            ("2027-06-01 9:00:30", "06-01 07:00"),
            ("Tue 2027-06-01 09:00 CEST", "06-01 07:00"),
            ("Tue 2027-06-01 09:00 UTC", "06-01 09:00"),
            ("Tue 2027-06-01 09:00 +04", "06-01 05:00"),
            ("09:00 CET", "03-27 08:00"),
            ("9am utc", "03-27 09:00"),
            ("2027-10-31 02:30 CEST", "10-31 00:30"),
            ("2027-10-31 02:30 CET", "10-31 01:30"),
            ("+2h", "+2h"),
            ("2h", "+2h"),
            ("+PT2H", "+2h"),
            ("+5M", "+5m"),
            ("Now", "+0s"),
        ] {
            assert_eq!(resolve(text, Direction::Future), Ok(expected_utc.into()), "{text}");
        }
    }

    #[test]
    fn past_times_are_the_latest_occurrence() {
        for (text, expected_utc) in [
            ("9am", "03-26 08:00"),
            ("13:00:00", "03-25 12:00"),
            ("mon 09:00", "03-22 08:00"),
            ("fri 13:00", "03-19 12:00"),
            ("2027-03-01", "02-28 23:00"),
            ("2h", "03-26 09:00"),
            ("2 days ago", "03-24 11:00"),
        ] {
            assert_eq!(resolve(text, Direction::Past), Ok(expected_utc.into()), "{text}");
        }
    }

    #[test]
    fn a_time_that_is_not_exactly_one_instant_is_refused() {
        for (text, expected_message) in [
            ("sun 02:30", "2027-03-28 02:30 does not exist"),
            ("2027-10-31 02:30", "write 2027-10-31T02:30+02:00 or 2027-10-31T02:30+01:00"),
            ("mon 09:00 CET", "uses CEST at 2027-03-29 09:00, not CET"),
            ("9am PST", "not PST"),
            ("Mon 2027-06-01 09:00", "2027-06-01 is a Tuesday"),
            ("9999-12-31 23:59", "out of range"),
        ] {
            let message = resolve(text, Direction::Future).unwrap_err();
            assert!(message.contains(expected_message), "{text}: {message}");
        }
        let malformed_texts =
            ["mon", "s 09:00", "mon 25:00", "2027-02-30 09:00", "", "9", "0am", "13pm", "+2h CET"];
        for text in malformed_texts {
            assert!(WrittenTime::parse(text, Direction::Future).is_err(), "{text}");
        }
    }

    #[test]
    fn only_local_times_need_the_time_zone() {
        for (text, needs_zone) in [("9am", true), ("+2h", false), ("9am UTC", false)] {
            let time = WrittenTime::parse(text, Direction::Future).unwrap();
            let result = time.resolve_at(Timestamp::UNIX_EPOCH, || Err("unknown zone".into()));
            assert_eq!(result.is_err(), needs_zone, "{text}");
        }
    }
}
