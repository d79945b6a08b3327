//! The names of scheduled backups, and the rules that thin them with age.
//!
//! The rules count the periods that have a backup, as `restic forget` does. So a cluster that was
//! down for a month does not delete all of its backups when it starts.

use crate::limits::{
    BACKUPS_KEPT_DAYS_MAX, BACKUPS_KEPT_NEWEST_MAX, BACKUPS_KEPT_WEEKS_MAX, BUCKET_RESTORE_GRACE_MS,
};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use yard_common::id::Incarnation;

pub(crate) const DAY_MS: u64 = 24 * 3_600 * 1_000;
/// The end of a scheduled backup's file name.
pub(crate) const FILE_SUFFIX: &str = ".backup.age";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// This many of the newest backups are kept even if they exceed the size limit.
const KEPT_REGARDLESS_OF_SIZE: usize = 2;

/// A scheduled backup in the bucket or on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredBackup {
    /// The time in its name, which has whole seconds.
    pub made_wall_ms: u64,
    /// The size of the file.
    pub size_bytes: u64,
    /// The incarnation that made it. Only the bucket records this.
    pub incarnation: Option<Incarnation>,
}

impl StoredBackup {
    /// Compares the incarnation that made this backup with `own`.
    #[must_use]
    pub fn compare_incarnation(&self, own: Incarnation) -> Ordering {
        match self.incarnation {
            Some(incarnation) => incarnation.cmp(&own),
            None if self.made_wall_ms <= restore_wall_ms(own) => Ordering::Less,
            None => Ordering::Equal,
        }
    }
}

/// The name of a scheduled backup: `CLUSTER-YYYYMMDDTHHMMSSZ.backup.age`.
#[must_use]
pub fn scheduled_file_name(cluster: &str, made_wall_ms: u64) -> String {
    let time = Timestamp::from_millisecond(made_wall_ms.cast_signed()).unwrap_or(Timestamp::MAX);
    format!("{cluster}-{}{FILE_SUFFIX}", time.strftime(TIME_FORMAT))
}

/// The time in a file name; `None` unless [`scheduled_file_name`] returns exactly that name.
#[must_use]
pub fn scheduled_file_time(cluster: &str, name: &str) -> Option<u64> {
    let text = name.strip_prefix(cluster)?.strip_prefix('-')?.strip_suffix(FILE_SUFFIX)?;
    let time = Offset::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, text).ok()?).ok()?;
    let made_wall_ms = u64::try_from(time.as_millisecond()).ok()?;
    (scheduled_file_name(cluster, made_wall_ms) == name).then_some(made_wall_ms)
}

/// The backups that a cluster of this `incarnation` deletes. It keeps the newest ones, and the last
/// of each day and of each week, as far as they fit in `bytes_max`.
///
/// Some backups are neither deleted nor counted: those of a later incarnation, those from before a
/// recent restore, and those with a time in the future, which would displace all new ones.
#[must_use]
pub fn obsolete_backups(
    backups: &[StoredBackup],
    incarnation: Incarnation,
    bytes_max: u64,
    now_wall_ms: u64,
) -> Vec<StoredBackup> {
    let is_restore_recent = now_wall_ms < restore_wall_ms(incarnation) + BUCKET_RESTORE_GRACE_MS;
    let mut candidates = backups.to_vec();
    candidates.retain(|backup| match backup.compare_incarnation(incarnation) {
        Ordering::Less => !is_restore_recent,
        Ordering::Equal => backup.made_wall_ms <= now_wall_ms,
        Ordering::Greater => false,
    });
    candidates.sort_by_key(|backup| std::cmp::Reverse(backup.made_wall_ms));
    let times = candidates.iter().map(|backup| backup.made_wall_ms).collect();
    let mut kept_times = last_of_periods(&times, /* period_ms */ 1, BACKUPS_KEPT_NEWEST_MAX);
    kept_times.extend(last_of_periods(&times, DAY_MS, BACKUPS_KEPT_DAYS_MAX));
    kept_times.extend(last_of_periods(&times, 7 * DAY_MS, BACKUPS_KEPT_WEEKS_MAX));
    let mut kept_bytes = 0u64;
    let mut obsolete = Vec::new();
    for (position, backup) in candidates.into_iter().enumerate() {
        let total_bytes = kept_bytes.saturating_add(backup.size_bytes);
        let fits = position < KEPT_REGARDLESS_OF_SIZE || total_bytes <= bytes_max;
        if fits && kept_times.contains(&backup.made_wall_ms) {
            kept_bytes = total_bytes;
        } else {
            obsolete.push(backup);
        }
    }
    obsolete
}

/// The last time in each of the newest `count` periods that have one.
pub(crate) fn last_of_periods(
    times_ms: &BTreeSet<u64>,
    period_ms: u64,
    count: usize,
) -> BTreeSet<u64> {
    let mut newest_first: Vec<u64> = times_ms.iter().rev().copied().collect();
    newest_first.dedup_by_key(|time_ms| *time_ms / period_ms);
    newest_first.into_iter().take(count).collect()
}

/// The number of a restored incarnation is the Unix time of the restore.
fn restore_wall_ms(incarnation: Incarnation) -> u64 {
    u64::from(incarnation.0) * 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = DAY_MS / 24;
    const START_MS: u64 = 20_000 * DAY_MS;
    const FIRST: Incarnation = Incarnation(1);

    /// Makes a backup of one byte in each of `hours`, and thins after each.
    fn make_backups(
        backups: &mut Vec<StoredBackup>,
        hours: std::ops::Range<u64>,
        incarnation: Incarnation,
        bytes_max: u64,
    ) {
        for made_wall_ms in hours.map(|hour| START_MS + hour * HOUR_MS) {
            backups.push(StoredBackup { made_wall_ms, size_bytes: 1, incarnation: None });
            let obsolete = obsolete_backups(backups, incarnation, bytes_max, made_wall_ms);
            backups.retain(|backup| !obsolete.contains(backup));
        }
    }

    fn hours_of(backups: &[StoredBackup]) -> Vec<u64> {
        backups.iter().map(|backup| (backup.made_wall_ms - START_MS) / HOUR_MS).collect()
    }

    #[test]
    fn only_exact_names_of_this_cluster_have_a_time() {
        let name = "c1-20241004T000001Z.backup.age";
        assert_eq!(scheduled_file_name("c1", START_MS + 1_999), name);
        assert_eq!(scheduled_file_time("c1", name), Some(START_MS + 1_000));
        assert_eq!(scheduled_file_time("c2", name), None);
        for name in ["c1-keep.backup.age", "c1-20241004T000001Z.backup.age.copy", "c1-.backup.age"]
        {
            assert_eq!(scheduled_file_time("c1", name), None, "{name}");
        }
    }

    #[test]
    fn hourly_backups_are_thinned_to_days_and_weeks() {
        let mut backups = Vec::new();
        make_backups(&mut backups, 0..24 * 100 + 12, FIRST, u64::MAX);
        let days: Vec<u64> = hours_of(&backups).iter().map(|hour| hour / 24).collect();
        assert_eq!(days, [75, 82, 89, 93, 94, 95, 96, 97, 98, 99, 100, 100, 100, 100, 100, 100]);
    }

    #[test]
    fn the_size_limit_spares_the_two_newest() {
        let mut backups = Vec::new();
        make_backups(&mut backups, 0..10, FIRST, /* bytes_max */ 3);
        assert_eq!(hours_of(&backups), [7, 8, 9]);
        make_backups(&mut backups, 10..11, FIRST, /* bytes_max */ 0);
        assert_eq!(hours_of(&backups), [9, 10]);
    }

    #[test]
    fn backups_from_before_a_restore_stay_for_30_days() {
        let mut backups = Vec::new();
        make_backups(&mut backups, 0..4, FIRST, u64::MAX);
        let restored = Incarnation(((START_MS + 4 * HOUR_MS) / 1_000) as u32 - 1);
        make_backups(&mut backups, 4..24 * 30, restored, /* bytes_max */ 0);
        assert_eq!(hours_of(&backups), [0, 1, 2, 3, 718, 719]);
        make_backups(&mut backups, 725..726, restored, /* bytes_max */ 0);
        assert_eq!(hours_of(&backups), [719, 725]);
    }

    #[test]
    fn backups_from_the_future_displace_none() {
        let mut backups = Vec::new();
        make_backups(&mut backups, 1_000..1_002, FIRST, u64::MAX);
        make_backups(&mut backups, 0..3, FIRST, /* bytes_max */ 0);
        assert_eq!(hours_of(&backups), [1_000, 1_001, 1, 2]);
    }
}
