//! The cost of machines by day, pool and workspace (docs/adr/0082).
//!
//! **Invariant:** the rows add up to exactly the time and cost of all machines.

use super::MachineTime;
use crate::limits::{COST_DAYS_MAX, COST_ROWS_MAX};
use crate::table::Ordered;
use minicbor::{Decode, Encode};
use yard_common::id::WorkspaceId;

/// Milliseconds in a day.
pub const DAY_MS: u64 = 24 * HOUR_MS;
const HOUR_MS: u64 = 3_600_000;
/// The day of the rows whose dates are not known any more.
pub const UNDATED: u32 = 0;

/// The running total of one machine's time and cost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Meter {
    /// The time up to which the machine is accounted for in [`Costs`], in `cluster_ms`.
    #[n(0)]
    pub read_ms: u64,
    /// Its time and cost until then.
    #[n(1)]
    pub time: MachineTime,
    /// Its activity since then.
    #[n(2)]
    pub activity: Activity,
    /// The workspaces that pay for that activity; empty: only the pool does.
    #[n(3)]
    pub payers: Vec<Payer>,
    /// Whether it has passed its probation, by doing work or by serving the pool's minimum.
    #[n(4)]
    pub has_worked: bool,
    /// When it was ordered, in milliseconds since 1970.
    #[n(5)]
    pub ordered_wall_ms: u64,
    /// When it was first known to exist.
    #[n(6)]
    pub created_wall_ms: Option<u64>,
    /// When its node first accepted jobs.
    #[n(7)]
    pub ready_wall_ms: Option<u64>,
    /// When its deletion was confirmed.
    #[n(8)]
    pub deleted_wall_ms: Option<u64>,
}

/// What a machine's time is spent on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Activity {
    /// The VM does not exist, and costs nothing.
    #[default]
    #[n(0)]
    Absent,
    /// It has never been ready.
    #[n(1)]
    Booting,
    /// It holds jobs.
    #[n(2)]
    Busy,
    /// It has been ready, and holds no job.
    #[n(3)]
    Idle,
}

/// A workspace that pays for part of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Payer {
    /// The workspace.
    #[n(0)]
    pub workspace: WorkspaceId,
    /// Its part, relative to those of the other payers; at least 1.
    #[n(1)]
    pub weight: u64,
}

/// Identifies a row of [`Costs`]. It uses names instead of ids, so that the row outlives its pool
/// and its workspace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct CostKey {
    /// Days since 1970 in UTC, or [`UNDATED`].
    #[n(0)]
    pub day: u32,
    /// The pool.
    #[n(1)]
    pub pool: Box<str>,
    /// The workspace; empty: no job caused this time.
    #[n(2)]
    pub workspace: Box<str>,
}

/// The cost of one workspace in one pool on one day: a row of [`Costs`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Cost {
    /// Time and cost.
    #[n(0)]
    pub time: MachineTime,
    /// The machine-milliseconds in which no coordinator ran. The VMs may have stopped earlier.
    #[n(1)]
    pub outage_ms: u64,
}

/// The cost table, with a row per day, pool and workspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Costs {
    #[n(0)]
    rows: Ordered<CostKey, Cost>,
}

impl Meter {
    /// Adds time of the current activity at an hourly price, and returns the increase.
    pub(crate) fn advance(&mut self, price_micros: Option<u64>, for_ms: u64) -> MachineTime {
        if self.activity == Activity::Absent {
            return MachineTime::default();
        }
        // The cost is computed from the total time, so that rounding errors do not accumulate.
        let cost_micros = cost_of(price_micros, self.time.total_ms.saturating_add(for_ms));
        let increase = MachineTime {
            total_ms: for_ms,
            busy_ms: if self.activity == Activity::Busy { for_ms } else { 0 },
            boot_ms: if self.activity == Activity::Booting { for_ms } else { 0 },
            unpriced_ms: if price_micros.is_none() { for_ms } else { 0 },
            cost_micros: cost_micros.saturating_sub(self.time.cost_micros),
        };
        self.time = self.time.plus(increase);
        increase
    }

    /// Divides time among the payers. Nothing is lost to rounding.
    pub(crate) fn divide(&self, time: MachineTime) -> Vec<(Option<WorkspaceId>, MachineTime)> {
        if self.payers.is_empty() {
            return vec![(None, time)];
        }
        let mut remaining = time;
        let mut remaining_weight: u64 = self.payers.iter().map(|payer| payer.weight).sum();
        let mut parts = Vec::new();
        for payer in &self.payers {
            let take = |amount: &mut u64| {
                let exact = u128::from(*amount) * u128::from(payer.weight);
                let part = u64::try_from(exact / u128::from(remaining_weight)).unwrap_or(*amount);
                *amount -= part;
                part
            };
            let part = MachineTime {
                total_ms: take(&mut remaining.total_ms),
                busy_ms: take(&mut remaining.busy_ms),
                boot_ms: take(&mut remaining.boot_ms),
                unpriced_ms: take(&mut remaining.unpriced_ms),
                cost_micros: take(&mut remaining.cost_micros),
            };
            parts.push((Some(payer.workspace), part));
            remaining_weight -= payer.weight;
        }
        parts
    }
}

impl Cost {
    /// The sum of both.
    #[must_use]
    pub fn plus(self, other: Cost) -> Cost {
        Cost {
            time: self.time.plus(other.time),
            outage_ms: self.outage_ms.saturating_add(other.outage_ms),
        }
    }
}

impl Costs {
    /// The rows from a day on, oldest first.
    pub fn since(&self, day: u32) -> impl Iterator<Item = (&CostKey, &Cost)> {
        self.rows.range(CostKey { day, pool: "".into(), workspace: "".into() }..)
    }

    pub(crate) fn add(&mut self, key: CostKey, cost: Cost) {
        match self.rows.get_mut(&key) {
            Some(row) => *row = row.plus(cost),
            None => _ = self.rows.insert(key, cost),
        }
    }

    /// Merges old rows into the undated ones. The current month stays, since budgets need it.
    pub(crate) fn compact(&mut self, today: u32) {
        loop {
            let Some((oldest, _)) = self.since(UNDATED + 1).next() else { return };
            let age_days = today.saturating_sub(oldest.day);
            if age_days <= COST_DAYS_MAX && (self.rows.len() <= COST_ROWS_MAX || age_days <= 31) {
                return;
            }
            let oldest = oldest.clone();
            let cost = self.rows.remove(&oldest).unwrap_or_default();
            self.add(CostKey { day: UNDATED, ..oldest }, cost);
        }
    }
}

/// The cost of a duration at an hourly price, in millionths of the operator's currency.
pub(crate) fn cost_of(price_micros: Option<u64>, for_ms: u64) -> u64 {
    let exact = u128::from(price_micros.unwrap_or(0)) * u128::from(for_ms);
    u64::try_from(exact / u128::from(HOUR_MS)).unwrap_or(u64::MAX)
}

/// Days since 1970 in UTC.
#[must_use]
pub fn day_of(wall_ms: u64) -> u32 {
    u32::try_from(wall_ms / DAY_MS).unwrap_or(u32::MAX)
}

/// Splits the `for_ms` milliseconds that end at `end_wall_ms` at midnight UTC, into days and
/// their milliseconds. Time before 1970 is undated.
pub(crate) fn split_by_day(for_ms: u64, end_wall_ms: u64) -> Vec<(u32, u64)> {
    let mut start_ms = end_wall_ms.saturating_sub(for_ms);
    let mut parts = Vec::new();
    if for_ms > end_wall_ms {
        parts.push((UNDATED, for_ms - end_wall_ms));
    }
    while start_ms < end_wall_ms {
        let part_ms = (DAY_MS - start_ms % DAY_MS).min(end_wall_ms - start_ms);
        parts.push((day_of(start_ms), part_ms));
        start_ms += part_ms;
    }
    parts
}
