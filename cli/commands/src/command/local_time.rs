//! Times in the user's time zone.

use crate::failure::Failure;
use jiff::civil::{Date, Time as ClockTime};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime};
use yard_common::spec::time::{Day, Time};

/// Resolves the value of `flag` to an instant, in the time zone of `now`.
pub(super) fn resolve(
    flag: &str,
    time: Time,
    now: &ZonedDateTime,
) -> Result<ZonedDateTime, Failure> {
    to_zoned(time, now).ok_or_else(|| {
        Failure::usage(format!("{flag} is too far in the future"), "write an earlier time")
    })
}

/// Like [`resolve`], but returns `None` if the result is out of range.
fn to_zoned(time: Time, now: &ZonedDateTime) -> Option<ZonedDateTime> {
    let zone = now.time_zone().clone();
    match time {
        Time::At(wall_ms) => Some(timestamp_from_ms(wall_ms)?.to_zoned_datetime(zone)),
        Time::Civil(civil_ms) => {
            // `civil_ms` encodes a date and time as if in UTC. Interpret them in the local zone.
            timestamp_from_ms(civil_ms)?
                .to_zoned_datetime(TimeZone::UTC)
                .datetime()
                .to_zoned_datetime(zone)
                .ok()
        }
        Time::After(delay) => now.checked_add(duration_from_ms(delay.ms())?).ok(),
        Time::Ago(age_ms) => now.checked_sub(duration_from_ms(age_ms)?).ok(),
        Time::OfDay { day, clock_ms } => resolve_time_of_day(
            day,
            ClockTime::midnight().checked_add(duration_from_ms(clock_ms)?).ok()?,
            now,
        ),
    }
}

/// Returns the instant at which the local clock shows `clock_time` on `day`.
fn resolve_time_of_day(
    day: Day,
    clock_time: ClockTime,
    now: &ZonedDateTime,
) -> Option<ZonedDateTime> {
    let at_clock_time =
        |date: Date| date.to_datetime(clock_time).to_zoned_datetime(now.time_zone().clone()).ok();
    // Try eight days: if the weekday is today's and its time has passed, the result is in a week.
    let candidate_dates =
        std::iter::successors(Some(now.date()), |date| date.tomorrow().ok()).take(8);
    let mut upcoming_instants =
        candidate_dates.filter_map(at_clock_time).filter(|instant| instant > now);
    match day {
        Day::Today => at_clock_time(now.date()),
        Day::Tomorrow => at_clock_time(now.date().tomorrow().ok()?),
        // No day was given: today, or tomorrow if the time has passed.
        Day::Next => upcoming_instants.next(),
        Day::Weekday(weekday) => upcoming_instants.find(|instant| {
            usize::try_from(instant.weekday().to_monday_zero_offset()) == Ok(weekday)
        }),
    }
}

/// Converts an instant to milliseconds since the Unix epoch. Never returns 0, which means "now" in
/// requests.
pub(super) fn to_wall_ms(instant: &ZonedDateTime) -> u64 {
    instant.timestamp().as_millisecond().max(1).unsigned_abs()
}

fn duration_from_ms(ms: u64) -> Option<SignedDuration> {
    Some(SignedDuration::from_millis(ms.try_into().ok()?))
}

/// Formats a time in the local time zone, such as `Mon 2027-01-04 09:00 CET`.
pub(super) fn format_wall_ms(wall_ms: u64) -> String {
    let local_time =
        timestamp_from_ms(wall_ms).unwrap_or_default().to_zoned_datetime(TimeZone::system());
    local_time.strftime("%a %F %H:%M %Z").to_string()
}

fn timestamp_from_ms(epoch_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(epoch_ms.try_into().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::parse_start_time;

    #[test]
    fn times_are_local_and_follow_daylight_saving() {
        // A Friday, two days before the clocks change.
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2027-03-26T11:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(zone);
        for (text, expected_utc) in [
            ("mon 09:00", "03-29 07:00"),
            ("Friday 9:00", "04-02 07:00"),
            ("fri 13:00", "03-26 12:00"),
            ("9:30", "03-27 08:30"),
            ("tomorrow 14:00", "03-27 13:00"),
            ("2027-06-01T09:00", "06-01 07:00"),
            ("2027-06-01T09:00Z", "06-01 09:00"),
            ("2027-06-01 9:00:30", "06-01 07:00"),
            ("today 8:00", "03-26 07:00"),
            ("+2h", "03-26 13:00"),
            ("+5M", "03-26 11:05"),
            ("Now", "03-26 11:00"),
        ] {
            let resolved =
                to_zoned(parse_start_time(text).expect(text), &now).expect(text).timestamp();
            assert_eq!(resolved.strftime("%m-%d %H:%M").to_string(), expected_utc, "{text}");
        }
        for text in ["mon", "s 09:00", "mon 25:00", "2027-02-30 09:00", "someday 09:00", ""] {
            assert!(parse_start_time(text).is_err(), "{text}");
        }
    }
}
