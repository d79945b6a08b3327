//! Pins, which keep the objects that a backup refers to. A pin lists their names.
//!
//! Each pin can keep other checkpoints, so pins are thinned: the newest few stay, and the last one
//! of each day. Scheduled and manual backups are thinned separately, so that the schedule does not
//! displace the pin of a backup from before an upgrade.
//!
//! Earlier versions treat every entry below `backups/` as a pin, so nothing else is stored there.

use super::garbage::is_lower_hex;
use super::{Bucket, BucketError};
use crate::backup::retention::{DAY_MS, last_of_periods};
use crate::limits::BUCKET_NEWEST_PINS_MAX;
use object_store::ObjectMeta;
use std::collections::BTreeSet;

const SCHEDULED_SUFFIX: &str = "scheduled";

/// The contents of a pin's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pin {
    pub(super) made_wall_ms: u64,
    pub(super) is_scheduled: bool,
}

impl Pin {
    /// Returns `None` for a name that [`Bucket::pin`] does not write.
    pub(super) fn parse(name: &str) -> Option<Pin> {
        let (time, suffix) = name.split_once('-')?;
        let is_scheduled = suffix == SCHEDULED_SUFFIX;
        let has_time = time.len() == 13 && time.bytes().all(|byte| byte.is_ascii_digit());
        let is_valid = has_time && (is_scheduled || is_lower_hex(suffix, 16));
        is_valid.then_some(Pin { made_wall_ms: time.parse().ok()?, is_scheduled })
    }
}

/// The pins to keep. `backup_times` has the times of the scheduled backups in the bucket. Pins that
/// were made at `expiry_wall_ms` or earlier have expired.
pub(super) fn kept_pins(
    pins: &[Pin],
    backup_times: &BTreeSet<u64>,
    expiry_wall_ms: u64,
) -> Vec<Pin> {
    let mut kept = Vec::new();
    for is_scheduled in [false, true] {
        let of_kind = pins.iter().filter(|pin| pin.is_scheduled == is_scheduled);
        let mut times: BTreeSet<u64> = of_kind.map(|pin| pin.made_wall_ms).collect();
        times.retain(|time| *time > expiry_wall_ms);
        // The newest backup may still be in progress.
        let mut kept_times: BTreeSet<u64> = times.last().copied().into_iter().collect();
        // The pins of failed backups must not displace that of the last good one.
        times.retain(|time| !is_scheduled || backup_times.contains(time));
        kept_times.extend(last_of_periods(&times, /* period_ms */ 1, BUCKET_NEWEST_PINS_MAX));
        kept_times.extend(last_of_periods(&times, DAY_MS, usize::MAX));
        kept.extend(kept_times.into_iter().map(|made_wall_ms| Pin { made_wall_ms, is_scheduled }));
    }
    kept
}

impl Bucket {
    /// Protects the objects with these names for up to `backup_days`. For a scheduled backup,
    /// `scheduled_wall_ms` is the time in its name.
    pub async fn pin(
        &self,
        names: &[&str],
        scheduled_wall_ms: Option<u64>,
    ) -> Result<(), BucketError> {
        let pin_name = match scheduled_wall_ms {
            Some(wall_ms) => format!("{wall_ms}-{SCHEDULED_SUFFIX}"),
            None => format!("{}-{:016x}", self.env.wall_ms(), self.env.random()),
        };
        self.put(&self.path(&format!("backups/{pin_name}")), names.join("\n").into_bytes()).await
    }

    /// Deletes the pins that are no longer kept, and returns the others.
    pub(super) async fn thin_pins(&self) -> Result<Vec<ObjectMeta>, BucketError> {
        let directory = self.path("backups");
        let pin_of = |entry: &ObjectMeta| {
            let name = entry.location.filename()?;
            Pin::parse(name).filter(|_| entry.location == self.path(&format!("backups/{name}")))
        };
        let mut entries = self.list(&directory).await?;
        entries.retain(|entry| pin_of(entry).is_some());
        // List the backups second: a backup is complete before the next one writes its pin.
        let backups = self.list_backups().await?;
        let kept = kept_pins(
            &entries.iter().filter_map(pin_of).collect::<Vec<Pin>>(),
            &backups.iter().map(|backup| backup.made_wall_ms).collect(),
            self.env.wall_ms().saturating_sub(self.settings.backup_days * DAY_MS),
        );
        let is_kept = |entry: &ObjectMeta| pin_of(entry).is_some_and(|pin| kept.contains(&pin));
        let (remaining, obsolete) = entries.into_iter().partition(is_kept);
        self.delete(obsolete).await?;
        Ok(remaining)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = DAY_MS / 24;

    fn hourly_pins(hours: std::ops::Range<u64>, is_scheduled: bool) -> Vec<Pin> {
        hours.map(|hour| Pin { made_wall_ms: hour * HOUR_MS, is_scheduled }).collect()
    }

    fn hours_of(pins: &[Pin]) -> Vec<u64> {
        pins.iter().map(|pin| pin.made_wall_ms / HOUR_MS).collect()
    }

    #[test]
    fn hourly_manual_backups_keep_one_pin_per_day() {
        let pins = hourly_pins(0..240, /* is_scheduled */ false);
        let kept = kept_pins(&pins, &BTreeSet::new(), /* expiry_wall_ms */ 72 * HOUR_MS);
        assert_eq!(hours_of(&kept), [95, 119, 143, 167, 191, 215, 238, 239]);
    }

    #[test]
    fn failed_scheduled_backups_displace_neither_a_good_nor_a_manual_one() {
        let pins = [hourly_pins(1..2, false), hourly_pins(2..20, true)].concat();
        let kept = kept_pins(&pins, &BTreeSet::from([3 * HOUR_MS]), /* expiry_wall_ms */ 0);
        assert_eq!(hours_of(&kept), [1, 3, 19]);
    }

    #[test]
    fn foreign_names_are_not_pins() {
        assert!(Pin::parse("1795000000000-00000000000000ff").is_some());
        assert!(Pin::parse("1795000000000-scheduled").is_some());
        for name in ["2026-11-26", "yard.backup", "1795000000000-db.tar", "1-00000000000000ff"] {
            assert_eq!(Pin::parse(name), None, "{name}");
        }
    }
}
