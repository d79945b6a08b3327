//! Times as people write them, in their own time zone.

use jiff::civil::{Date, Time};
use jiff::{SignedDuration, Timestamp, ZonedDateTime};
use yard_common::spec::time::{DurationMs, read_rfc3339};

/// Parses `now`, `+2h`, RFC 3339, or an optional day and a time. Without a date, it is the next
/// such time.
pub(super) fn parse(text: &str, now: &ZonedDateTime) -> Option<ZonedDateTime> {
    if let Some(wall_ms) = read_rfc3339(text.trim()) {
        return Some(at(wall_ms)?.to_zoned_datetime(now.time_zone().clone()));
    }
    let text = text.trim().to_lowercase();
    if let Some(delay) = text.strip_prefix('+') {
        let delay_ms = i64::try_from(delay.parse::<DurationMs>().ok()?.ms()).ok()?;
        return now.checked_add(SignedDuration::from_millis(delay_ms)).ok();
    }
    if text == "now" {
        return Some(now.clone());
    }
    let (day, time) = text.rsplit_once([' ', 't']).unwrap_or(("", &text));
    let time = ["%H:%M", "%H:%M:%S"].iter().find_map(|form| Time::strptime(form, time).ok())?;
    let on = |date: Date| date.to_datetime(time).to_zoned_datetime(now.time_zone().clone()).ok();
    match day.trim() {
        "today" => on(now.date()),
        "tomorrow" => on(now.date().tomorrow().ok()?),
        day if day.contains('-') => on(day.parse().ok()?),
        day if (1..3).contains(&day.len()) => None,
        day => {
            let week = std::iter::successors(Some(now.date()), |date| date.tomorrow().ok()).take(8);
            let is_it =
                |date: &Date| date.strftime("%A").to_string().to_lowercase().starts_with(day);
            week.filter(is_it).filter_map(on).find(|start| start > now)
        }
    }
}

/// A time in the local time zone, such as `Mon 2027-01-04 09:00 CET`.
pub(super) fn format(wall_ms: u64) -> String {
    let local = at(wall_ms).unwrap_or_default().to_zoned_datetime(jiff::tz::TimeZone::system());
    local.strftime("%a %F %H:%M %Z").to_string()
}

fn at(wall_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(wall_ms.try_into().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_local_and_follow_daylight_saving() {
        // A Friday, two days before the clocks change.
        let zone = jiff::tz::TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2027-03-26T11:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(zone);
        for (text, utc) in [
            ("mon 09:00", "03-29 07:00"),
            ("Friday 9:00", "04-02 07:00"),
            ("fri 13:00", "03-26 12:00"),
            ("9:30", "03-27 08:30"),
            ("tomorrow 14:00", "03-27 13:00"),
            ("2027-06-01T09:00", "06-01 07:00"),
            ("2027-06-01T09:00Z", "06-01 09:00"),
            ("+2h", "03-26 13:00"),
        ] {
            let found = parse(text, &now).expect(text).timestamp();
            assert_eq!(found.strftime("%m-%d %H:%M").to_string(), utc, "{text}");
        }
        for text in ["mon", "s 09:00", "mon 25:00", "2027-02-30 09:00", "someday 09:00", ""] {
            assert_eq!(parse(text, &now), None, "{text}");
        }
    }
}
