//! Times in the user's time zone.

use crate::failure::Failure;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use std::time::Duration;
use yard_common::spec::time::NotBefore;

/// Resolves the value of `flag` to an instant, in the time zone of `now`. The flag takes an
/// absolute or relative time with the same syntax as a job's earliest start, so it is parsed as a
/// [`NotBefore`].
pub(super) fn resolve(
    flag: &str,
    time: NotBefore,
    now: &ZonedDateTime,
) -> Result<ZonedDateTime, Failure> {
    let instant = match time {
        NotBefore::At(wall_ms) => timestamp_from_ms(wall_ms)
            .map(|timestamp| timestamp.to_zoned_datetime(now.time_zone().clone())),
        NotBefore::After(delay) => now.checked_add(Duration::from_millis(delay.ms())).ok(),
    };
    instant.ok_or_else(|| {
        Failure::usage(format!("{flag} is too far in the future"), "write an earlier time")
    })
}

/// Converts an instant to milliseconds since the Unix epoch. Never returns 0, which means "now" in
/// requests.
pub(super) fn to_wall_ms(instant: &ZonedDateTime) -> u64 {
    instant.timestamp().as_millisecond().max(1).unsigned_abs()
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
