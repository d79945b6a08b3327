//! Tests the parsing and formatting of durations and timestamps.

use super::*;
use proptest::prelude::*;

#[test]
fn durations_are_parsed_in_every_form() {
    for (text, expected_ms, expected_display) in [
        ("10s", 10_000, "10s"),
        ("90m", 5_400_000, "1h30m"),
        ("1h30m", 5_400_000, "1h30m"),
        ("1.5h", 5_400_000, "1h30m"),
        (".5h", 1_800_000, "30m"),
        ("2d", 172_800_000, "2d"),
        ("2 days", 172_800_000, "2d"),
        ("500ms", 500, "500ms"),
        ("1-12:00:00", 129_600_000, "1d12h"),
        ("0-00:30", 1_800_000, "30m"),
        ("12:00:00", 43_200_000, "12h"),
        ("P7D", 604_800_000, "7d"),
        ("P1W", 604_800_000, "7d"),
        ("PT1H30M", 5_400_000, "1h30m"),
        ("P1DT0.5S", 86_400_500, "1d500ms"),
        ("0s", 0, "0s"),
        ("400d", DURATION_MS_MAX, "400d"),
    ] {
        let duration = DurationMs::parse(text).unwrap_or_else(|issue| panic!("{text}: {issue:?}"));
        assert_eq!(
            (duration.ms(), duration.to_string().as_str()),
            (expected_ms, expected_display),
            "{text}"
        );
    }
}

#[test]
fn invalid_durations_get_a_specific_error_code() {
    for (text, code) in [
        ("90", ErrorCode::BadUnit),
        ("1h30", ErrorCode::BadUnit),
        ("90 fortnights", ErrorCode::BadUnit),
        ("12:00", ErrorCode::BadUnit),
        ("P1Y", ErrorCode::BadUnit),
        ("P1M", ErrorCode::BadUnit),
        ("401d", ErrorCode::OutOfRange),
        ("99999999999999999999d", ErrorCode::OutOfRange),
        ("1-25:00:00", ErrorCode::OutOfRange),
        ("0:61:00", ErrorCode::OutOfRange),
        ("0.1ms", ErrorCode::OutOfRange),
        ("", ErrorCode::WrongType),
        ("-5m", ErrorCode::WrongType),
        ("soon", ErrorCode::WrongType),
        ("P", ErrorCode::WrongType),
        ("PT", ErrorCode::WrongType),
        ("30m1h", ErrorCode::WrongType),
        ("1m1m", ErrorCode::WrongType),
        ("1.h", ErrorCode::WrongType),
        ("1h.", ErrorCode::WrongType),
        ("1:2:3:4", ErrorCode::WrongType),
        ("Pé", ErrorCode::WrongType),
    ] {
        assert_eq!(DurationMs::parse(text).map_err(|issue| issue.code), Err(code), "{text}");
    }
}

#[test]
fn timestamps_are_parsed_or_rejected_with_a_specific_error_code() {
    for (text, wall_ms) in [
        ("1970-01-01T00:00:00Z", 0),
        ("2000-02-29T12:00:00Z", 951_825_600_000),
        ("2027-01-31T08:00:00Z", 1_801_382_400_000),
        ("2027-01-31T09:00:00+01:00", 1_801_382_400_000),
        ("2027-01-31 08:00:00.250z", 1_801_382_400_250),
        // A fraction of a millisecond is rounded up.
        ("2027-01-31T08:00:00.0001Z", 1_801_382_400_001),
        ("9999-12-31T23:59:59Z", 253_402_300_799_000),
    ] {
        assert_eq!(parse_rfc3339(text), Ok(wall_ms), "{text}");
    }
    for (text, code) in [
        ("2027-01-31T08:00:00", ErrorCode::BadUnit),
        ("2027-01-31T08:00:00+25:00", ErrorCode::BadUnit),
        ("2027-02-29T08:00:00Z", ErrorCode::OutOfRange),
        ("2100-02-29T08:00:00Z", ErrorCode::OutOfRange),
        ("2027-13-01T08:00:00Z", ErrorCode::OutOfRange),
        ("2027-01-31T24:00:00Z", ErrorCode::OutOfRange),
        ("1969-12-31T23:59:59Z", ErrorCode::OutOfRange),
        ("2027-01-31", ErrorCode::WrongType),
        ("tomorrow", ErrorCode::WrongType),
        ("2027-01-31T08:00:0é", ErrorCode::WrongType),
    ] {
        assert_eq!(parse_rfc3339(text).map_err(|issue| issue.code), Err(code), "{text}");
    }
    let two_hours = DurationMs::new(2 * HOUR_MS).unwrap();
    assert_eq!(NotBefore::parse("+2h"), Ok(NotBefore::After(two_hours)));
}

#[test]
fn ambiguous_times_are_read_as_past_or_future_as_requested() {
    let next_noon = Time::OfDay { day: Day::Next, clock_ms: 12 * HOUR_MS };
    for (text, expected_for_past, expected_for_future) in [
        ("2h", Time::Ago(2 * HOUR_MS), Time::After(DurationMs(2 * HOUR_MS))),
        ("12:00:00", Time::Ago(12 * HOUR_MS), next_noon),
        ("now", Time::After(DurationMs(0)), Time::After(DurationMs(0))),
        // A `Civil` time has no time zone.
        ("1970-01-02", Time::Civil(DAY_MS), Time::Civil(DAY_MS)),
        ("1970-01-02 01:00+01:00", Time::At(DAY_MS), Time::At(DAY_MS)),
    ] {
        assert_eq!(Time::parse(text, Direction::Past), Ok(expected_for_past), "{text}");
        assert_eq!(Time::parse(text, Direction::Future), Ok(expected_for_future), "{text}");
    }
    for direction in [Direction::Past, Direction::Future] {
        assert_eq!(Time::parse("soon", direction), Err(direction.accepted_forms().into()));
    }
}

#[test]
fn a_job_file_rejects_times_that_need_a_time_zone() {
    for text in ["2027-01-31 08:00", "2027-01-31", "2027-01", "mon 09:00", "08:30:00"] {
        assert!(Time::parse(text, Direction::Future).is_ok(), "{text}");
        assert!(NotBefore::parse(text).is_err(), "{text}");
    }
}

#[test]
fn only_a_bare_number_gets_the_default_unit() {
    for text in ["180", "3m"] {
        assert_eq!(DurationMs::parse_with_default_unit(text, "s"), Ok(DurationMs(180_000)));
    }
}

#[test]
fn durations_above_400_days_can_be_formatted() {
    assert_eq!(format_duration(500 * DAY_MS + 1), "500d1ms");
    assert_eq!(format_rounded_duration(500 * DAY_MS + 61 * MINUTE_MS), "500d1h");
}

#[test]
fn timestamps_have_no_or_three_fractional_digits() {
    for (wall_ms, expected) in [
        (0, "1970-01-01T00:00:00Z"),
        (1_801_382_400_250, "2027-01-31T08:00:00.250Z"),
        (YEAR_10000_WALL_MS - 1_000, "9999-12-31T23:59:59Z"),
        (u64::MAX, "9999-12-31T23:59:59.999Z"),
    ] {
        assert_eq!(format_rfc3339(wall_ms), expected);
    }
}

#[test]
fn every_day_belongs_to_a_month() {
    for (day, expected) in [
        (0, 0..31),
        // February 2000 and February 2100.
        (11_016, 10_988..11_017),
        (47_513, 47_513..47_541),
        // January 10000.
        (2_932_900, 2_932_897..2_932_928),
        (u32::MAX, u32::MAX - 19..u32::MAX),
    ] {
        assert_eq!(days_of_month_containing(day), expected, "{day}");
    }
}

/// 10000-01-01T00:00:00Z, the first time that RFC 3339 cannot express.
const YEAR_10000_WALL_MS: u64 = 253_402_300_800_000;

proptest! {
    #[test]
    fn durations_round_trip(ms in 0..=DURATION_MS_MAX) {
        let duration = DurationMs::new(ms).unwrap();
        prop_assert_eq!(DurationMs::parse(&duration.to_string()), Ok(duration));
    }

    #[test]
    fn timestamps_round_trip(wall_ms in 0..YEAR_10000_WALL_MS) {
        prop_assert_eq!(parse_rfc3339(&format_rfc3339(wall_ms)), Ok(wall_ms));
    }

    #[test]
    fn parsing_never_panics(
        time_like in "[-+:.0-9PTDHMSWdhmsZé ]{0,24}", arbitrary in "\\PC{0,30}",
    ) {
        for text in [time_like, arbitrary] {
            let _ = DurationMs::parse(&text);
            let _ = NotBefore::parse(&text);
            let _ = Time::parse(&text, Direction::Past);
        }
    }
}
