//! Reads usage reports for periods and days in a time zone. Coordinators know no time zones: the
//! client sends the start of each day.

use crate::cluster::Cluster;
use crate::error::Error;
use crate::local_time::{civil_datetime, system_zone, to_wall_ms};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use std::str::FromStr;
use yard_common::spec::time::{Direction, Time};
use yard_present::view;
use yard_proto::v1::{self, UsageGroup};

/// The keys by which a report can be grouped. `user` is an alias of `owner`.
pub const KEYS: [&str; 7] = ["workspace", "owner", "user", "queue", "pool", "experiment", "day"];

/// A time zone, parsed from a name such as `Europe/Berlin`, or from `local`. The default is UTC.
#[derive(Clone, Debug)]
pub struct Zone(TimeZone);

/// Selects and groups usage.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// The keys by which the rows are grouped, from [`KEYS`].
    pub keys: Vec<String>,
    /// The start of the period.
    pub since_wall_ms: u64,
    /// The end of the period, which is not included; `None` means now.
    pub until_wall_ms: Option<u64>,
    /// The only workspace to count; empty for all that the user can see.
    pub workspace: String,
    /// The time zone of the key `day`.
    pub zone: Zone,
}

/// Reads a report. Reports of adjacent periods add up to that of the whole period.
///
/// # Errors
/// If a key is unknown or repeated, or the call fails.
pub async fn report(cluster: &Cluster, query: &Query) -> Result<v1::UsageReportResponse, Error> {
    let groups = parse_keys(&query.keys)?;
    let mut days = Vec::new();
    if groups.contains(&UsageGroup::Day) {
        let until_wall_ms = query.until_wall_ms.unwrap_or(u64::MAX).min(crate::now_wall_ms());
        days = query.zone.days(query.since_wall_ms, until_wall_ms);
    }
    let request = v1::UsageReportRequest {
        groups: groups.iter().map(|group| *group as i32).collect(),
        since_wall_ms: query.since_wall_ms,
        until_wall_ms: query.until_wall_ms,
        workspace: query.workspace.clone(),
        days,
        ..Default::default()
    };
    Ok(cluster.client.usage_report(request).await?)
}

/// The lines below a report: its period in the time zone, and a note on missing prices.
#[must_use]
pub fn notes(report: &v1::UsageReportResponse, zone: &Zone) -> Vec<String> {
    let since = zone.format(report.since_wall_ms);
    let until = zone.format(report.until_wall_ms);
    let period = format!("from {since} to {until} ({})", zone.name());
    std::iter::once(period).chain(view::history::price_note(report)).collect()
}

impl Default for Zone {
    fn default() -> Zone {
        Zone(TimeZone::UTC)
    }
}

impl FromStr for Zone {
    type Err = Error;

    fn from_str(name: &str) -> Result<Zone, Error> {
        let zone = match name {
            "UTC" => Some(TimeZone::UTC),
            "local" => system_zone().ok(),
            _ => TimeZone::get(name).ok(),
        };
        zone.map(Zone).ok_or_else(|| {
            let fix = "write a name such as Europe/Berlin; check TZ, and that tzdata is installed";
            Error::invalid(format!("cannot find the time zone {name:?}"), fix)
        })
    }
}

impl Zone {
    /// The zone's name, or `local` if the system's zone has none.
    #[must_use]
    pub fn name(&self) -> &str {
        self.0.iana_name().unwrap_or("local")
    }

    /// Converts a time to milliseconds since 1970. A time without an offset is in this zone.
    ///
    /// # Errors
    /// If the time is a delay, or a time of day without a date.
    pub fn resolve(&self, time: Time, now_wall_ms: u64) -> Result<u64, Error> {
        match time {
            Time::At(wall_ms) => Ok(wall_ms),
            Time::Civil(civil_ms) => {
                // A time that daylight saving skips is accepted here, although `local_time` rejects
                // it. A period often starts at midnight, and in some zones that is the skipped
                // time.
                let instant = civil_datetime(civil_ms)
                    .and_then(|datetime| self.0.to_timestamp(datetime).ok());
                Ok(to_wall_ms(instant.unwrap_or(Timestamp::MAX)))
            }
            Time::Ago(age_ms) => Ok(now_wall_ms.saturating_sub(age_ms)),
            Time::After(delay) if delay.ms() == 0 => Ok(now_wall_ms),
            Time::After(_) | Time::OfDay { .. } => Err(Error::invalid(
                "a period cannot start or end at a delay or a time of day",
                Direction::Past.accepted_forms(),
            )),
        }
    }

    /// The start of the day that is `day_count` days before the one that includes `wall_ms`.
    #[must_use]
    pub fn start_of_earlier_day(&self, wall_ms: u64, day_count: u16) -> u64 {
        let date =
            self.datetime_at(wall_ms).date().saturating_sub(jiff::Span::new().days(day_count));
        date.to_zoned_datetime(self.0.clone()).map_or(0, |start| to_wall_ms(start.timestamp()))
    }

    /// The day that includes `since_wall_ms`, and the later ones that start before `until_wall_ms`.
    fn days(&self, since_wall_ms: u64, until_wall_ms: u64) -> Vec<v1::UsageDay> {
        let first_date = self.datetime_at(since_wall_ms).date();
        let later_dates =
            std::iter::successors(first_date.tomorrow().ok(), |date| date.tomorrow().ok());
        let later_days = later_dates.map_while(|date| {
            let start_wall_ms =
                to_wall_ms(date.to_zoned_datetime(self.0.clone()).ok()?.timestamp());
            let day = v1::UsageDay { date: date.to_string(), since_wall_ms: start_wall_ms };
            (start_wall_ms < until_wall_ms).then_some(day)
        });
        // The coordinator clips the first day to the period.
        let first_day = v1::UsageDay { date: first_date.to_string(), since_wall_ms: 0 };
        std::iter::once(first_day).chain(later_days).collect()
    }

    /// Formats a time as in RFC 3339, truncated to the second.
    fn format(&self, wall_ms: u64) -> String {
        self.datetime_at(wall_ms).strftime("%FT%T%:z").to_string().replace("+00:00", "Z")
    }

    fn datetime_at(&self, wall_ms: u64) -> ZonedDateTime {
        let timestamp = Timestamp::from_millisecond(wall_ms.try_into().unwrap_or(i64::MAX));
        timestamp.unwrap_or(Timestamp::MAX).to_zoned_datetime(self.0.clone())
    }
}

fn parse_keys(keys: &[String]) -> Result<Vec<UsageGroup>, Error> {
    let mut groups = Vec::new();
    for key in keys {
        let name = if key.eq_ignore_ascii_case("user") { "owner" } else { key };
        let group = UsageGroup::from_str_name(&format!("USAGE_GROUP_{}", name.to_uppercase()))
            .ok_or_else(|| {
                let fix = format!("use one or more of: {}", KEYS.join(", "));
                Error::invalid(format!("cannot sum by {key:?}"), fix)
            })?;
        if groups.contains(&group) {
            return Err(Error::invalid(
                format!("cannot sum by {name} twice"),
                "list each key once",
            ));
        }
        groups.push(group);
    }
    Ok(groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    fn resolve(zone: &Zone, text: &str) -> u64 {
        zone.resolve(Time::parse(text, Direction::Past).unwrap(), 0).unwrap()
    }

    #[test]
    fn days_start_at_local_midnight_even_if_the_offset_changes() {
        // The rules of Kathmandu, Berlin, Lord Howe Island, and Havana, which skips a midnight.
        for (rule, date, start, minutes) in [
            ("<+0545>-5:45", "2027-03-28", "2027-03-28T00:00:00+05:45", 1_440),
            ("CET-1CEST,M3.5.0,M10.5.0/3", "2027-03-28", "2027-03-28T00:00:00+01:00", 1_380),
            (
                "<+1030>-10:30<+11>-11,M10.1.0,M4.1.0",
                "2027-04-04",
                "2027-04-04T00:00:00+11:00",
                1_470,
            ),
            ("CST5CDT,M3.2.0/0,M11.1.0/1", "2027-03-14", "2027-03-14T01:00:00-04:00", 1_380),
        ] {
            let zone = Zone(TimeZone::posix(rule).unwrap());
            let start_wall_ms = resolve(&zone, date);
            assert_eq!(start_wall_ms, resolve(&Zone::default(), start), "{rule}");
            assert_eq!(zone.format(start_wall_ms), start);
            let end_wall_ms = start_wall_ms + minutes * MINUTE_MS;
            let days = zone.days(start_wall_ms - 1, end_wall_ms + 1);
            let starts = Vec::from_iter(days.iter().map(|day| day.since_wall_ms));
            assert_eq!((&*days[1].date, starts), (date, vec![0, start_wall_ms, end_wall_ms]));
            assert_eq!(zone.start_of_earlier_day(end_wall_ms, 1), start_wall_ms);
        }
    }

    #[test]
    fn user_is_an_alias_of_owner_and_errors_name_the_bad_key_or_zone() {
        let parse = |text: &str| {
            parse_keys(&Vec::from_iter(text.split(',').map(String::from)))
                .map_err(|error| error.message)
        };
        assert_eq!(parse("day,user"), Ok(vec![UsageGroup::Day, UsageGroup::Owner]));
        assert_eq!(parse("owner,user"), Err("cannot sum by owner twice".into()));
        assert_eq!(parse("team"), Err("cannot sum by \"team\"".into()));
        assert!("Europe/Berln".parse::<Zone>().unwrap_err().message.contains("Berln"));
    }
}
