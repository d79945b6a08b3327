//! Daily usage totals: resources multiplied by the time for which they were held, in exact
//! integers.
//!
//! There is one row per day, owner, queue and GPU model. Durations are measured in cluster time, so
//! that a wrong wall clock cannot inflate them; the wall clock only determines the day.

use crate::limits::USAGE_ROWS_MAX;
use crate::table::OrderedMap;
use minicbor::{Decode, Encode};
use yard_common::Amounts;
use yard_common::id::{PrincipalId, QueueId};

/// Milliseconds per day.
const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// The key of a usage row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct UsageKey {
    /// Days since 1970, UTC.
    #[n(0)]
    pub day: u32,
    /// The owner of the jobs.
    #[n(1)]
    pub owner: PrincipalId,
    /// The queue of the jobs.
    #[n(2)]
    pub queue: QueueId,
    /// GPU model; empty without GPUs.
    #[n(3)]
    pub gpu_model: Box<str>,
}

/// An exact sum of amounts times milliseconds: a 128-bit integer, stored as its two halves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ResourceTime {
    #[n(0)]
    high: u64,
    #[n(1)]
    low: u64,
}

impl ResourceTime {
    /// The sum as one integer.
    #[must_use]
    pub fn to_u128(self) -> u128 {
        u128::from(self.high) << 64 | u128::from(self.low)
    }

    fn add(&mut self, amount: u64, duration_ms: u64) {
        let sum = self.to_u128().saturating_add(u128::from(amount) * u128::from(duration_ms));
        *self = ResourceTime { high: (sum >> 64) as u64, low: sum as u64 };
    }
}

/// The totals of one usage row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Usage {
    /// Thousandths of a CPU times milliseconds.
    #[n(0)]
    pub cpu_milli_ms: ResourceTime,
    /// Bytes of memory times milliseconds.
    #[n(1)]
    pub memory_byte_ms: ResourceTime,
    /// GPU parts (ten-thousandths of a GPU) times milliseconds.
    #[n(2)]
    pub gpu_part_ms: ResourceTime,
    /// How much of `gpu_part_ms` was lost: held by attempts that ended in an infrastructure fault.
    #[n(3)]
    pub lost_gpu_part_ms: ResourceTime,
}

/// The resources to charge for a period.
#[derive(Clone, Copy, Debug)]
pub struct BilledResources {
    /// CPU and memory.
    pub amounts: Amounts,
    /// GPUs in ten-thousandths.
    pub gpu_parts: u64,
    /// Whether the attempt ended in an infrastructure fault.
    pub is_infra_fault: bool,
}

/// The usage rows of all days that are retained.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct UsageTable {
    #[n(0)]
    rows: OrderedMap<UsageKey, Usage>,
}

impl UsageTable {
    /// The rows in order: oldest day first.
    pub fn iter(&self) -> impl Iterator<Item = (&UsageKey, &Usage)> {
        self.rows.iter()
    }

    /// Adds the use of `resources` for a period of `duration_ms` that ends at `end_wall_ms`. The
    /// period is split at each midnight (UTC), so `key.day` is ignored.
    pub(crate) fn add(
        &mut self,
        key: &UsageKey,
        resources: &BilledResources,
        duration_ms: u64,
        end_wall_ms: u64,
    ) {
        let mut remaining_ms = duration_ms;
        let mut segment_end_wall_ms = end_wall_ms;
        // If the duration reaches back before 1970 by the wall clock, the rest is charged to day 0.
        while remaining_ms > 0 {
            // A segment of the period that ends exactly at midnight belongs to the previous day.
            let last_instant_wall_ms = segment_end_wall_ms.saturating_sub(1);
            let since_midnight_ms = last_instant_wall_ms % DAY_MS + 1;
            let segment_ms = if segment_end_wall_ms == 0 {
                remaining_ms
            } else {
                remaining_ms.min(since_midnight_ms)
            };
            let day = u32::try_from(last_instant_wall_ms / DAY_MS).unwrap_or(u32::MAX);
            self.add_to_row(UsageKey { day, ..key.clone() }, resources, segment_ms);
            remaining_ms -= segment_ms;
            segment_end_wall_ms = segment_end_wall_ms.saturating_sub(segment_ms);
        }
        while self.rows.len() > USAGE_ROWS_MAX {
            let Some(oldest_key) = self.rows.first().map(|(key, _)| key.clone()) else { break };
            self.rows.remove(&oldest_key);
        }
    }

    fn add_to_row(&mut self, key: UsageKey, resources: &BilledResources, duration_ms: u64) {
        if self.rows.get(&key).is_none() {
            self.rows.insert(key.clone(), Usage::default());
        }
        let Some(row) = self.rows.get_mut(&key) else { return };
        row.cpu_milli_ms.add(resources.amounts.cpu_milli, duration_ms);
        row.memory_byte_ms.add(resources.amounts.memory_bytes, duration_ms);
        row.gpu_part_ms.add(resources.gpu_parts, duration_ms);
        if resources.is_infra_fault {
            row.lost_gpu_part_ms.add(resources.gpu_parts, duration_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_split_at_midnight() {
        let mut table = UsageTable::default();
        let key =
            UsageKey { day: 0, owner: PrincipalId(1), queue: QueueId(0), gpu_model: "h100".into() };
        let amounts = Amounts { cpu_milli: 500, memory_bytes: 7, disk_bytes: 0 };
        let resources = BilledResources { amounts, gpu_parts: 10_000, is_infra_fault: false };
        let duration_ms = DAY_MS + 300;
        let end_wall_ms = 10 * DAY_MS + 100;
        table.add(&key, &resources, duration_ms, end_wall_ms);
        let duration_by_day: Vec<_> =
            table.iter().map(|(key, row)| (key.day, row.cpu_milli_ms.to_u128() / 500)).collect();
        assert_eq!(duration_by_day, [(8, 200), (9, u128::from(DAY_MS)), (10, 100)]);
    }

    #[test]
    fn usage_that_reaches_back_before_1970_is_charged_in_full() {
        let mut table = UsageTable::default();
        let key =
            UsageKey { day: 0, owner: PrincipalId(1), queue: QueueId(0), gpu_model: "".into() };
        let amounts = Amounts { cpu_milli: 1, memory_bytes: 0, disk_bytes: 0 };
        let duration_ms = 5_000;
        let end_wall_ms = 20;
        table.add(
            &key,
            &BilledResources { amounts, gpu_parts: 0, is_infra_fault: false },
            duration_ms,
            end_wall_ms,
        );
        let sum: u128 = table.iter().map(|(_, row)| row.cpu_milli_ms.to_u128()).sum();
        assert_eq!(sum, u128::from(duration_ms));
    }
}
