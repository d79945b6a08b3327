//! Describes missing records and other problems of the history database, for query results and for
//! `yard cluster status`.

use crate::DAY_MS;
use crate::eviction::{EvictionCounts, EvictionTotals};
use crate::progress::Gap;
use std::collections::BTreeMap;
use yard_present::text::{self, count};

/// How long after an eviction `yard cluster status` still reports it. Raising the size limit ends
/// the report earlier.
const EVICTION_REPORT_DURATION_MS: u64 = 7 * DAY_MS;

/// A condition that may make every query result incomplete while it lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Concern {
    Corruption,
    WriteFailure,
    RecorderFailure,
    /// The database is still copying many records from another coordinator.
    CopyInProgress,
}

/// The health of the database.
#[derive(Clone, Debug, Default)]
pub struct Health {
    concerns: BTreeMap<Concern, String>,
    pub(super) damaged_record_count: usize,
    pub(super) gaps: Vec<Gap>,
    pub(super) evictions: EvictionTotals,
    /// The evictions that have not been logged as warnings yet, by job owner.
    pub(super) unlogged_evictions: BTreeMap<String, EvictionCounts>,
    pub(super) used_bytes: u64,
    /// Whether the database exceeds its size limit, and has no more records that it may evict.
    pub(super) is_oversized: bool,
    /// The configured size limit.
    configured_bytes_max: u64,
    /// A second size limit, which applies only while the disk is nearly full.
    pub(super) low_disk_bytes_max: Option<u64>,
}

impl Health {
    pub(super) fn new(bytes_max: u64) -> Health {
        Health { configured_bytes_max: bytes_max, ..Health::default() }
    }

    /// The effective size limit in bytes: the lower of the configured limit and the low-disk limit.
    pub(super) fn size_limit(&self) -> u64 {
        self.configured_bytes_max.min(self.low_disk_bytes_max.unwrap_or(u64::MAX))
    }

    /// Sets the description of a concern, or clears the concern if `description` is `None`.
    pub(super) fn set_concern(&mut self, concern: Concern, description: Option<String>) {
        let Some(description) = description else {
            self.concerns.remove(&concern);
            return;
        };
        if self.concerns.insert(concern, description.clone()).is_none() {
            tracing::warn!(problem = description, "the job history is incomplete");
        }
    }

    pub(super) fn record_evictions(
        &mut self,
        totals: EvictionTotals,
        new_evictions: BTreeMap<String, EvictionCounts>,
    ) {
        self.evictions = totals;
        for (owner, evicted) in new_evictions {
            let sum = self.unlogged_evictions.entry(owner).or_default();
            sum.job_record_count += evicted.job_record_count;
            sum.job_metrics_count += evicted.job_metrics_count;
        }
    }

    /// Whether to run an empty transaction, to test if writes work again. False on a nearly full
    /// disk, where that transaction would succeed although real writes fail.
    pub(super) fn needs_write_probe(&self) -> bool {
        self.concerns.contains_key(&Concern::WriteFailure) && self.low_disk_bytes_max.is_none()
    }

    /// The descriptions of the current concerns. While there are any, recent records may be
    /// missing.
    pub fn concern_descriptions(&self) -> impl Iterator<Item = String> {
        let mut descriptions: Vec<String> = self.concerns.values().cloned().collect();
        // The recorder usually fails because a write failed. Both concerns then have the same
        // description.
        descriptions.dedup();
        descriptions.into_iter()
    }

    /// Whether records are missing because they are still being copied from another coordinator.
    pub fn is_copy_in_progress(&self) -> bool {
        self.concerns.contains_key(&Concern::CopyInProgress)
    }

    /// A warning about the damaged records, if there are any.
    pub fn damage_warning(&self) -> Option<String> {
        (self.damaged_record_count > 0).then(|| {
            format!(
                "the job history skips {}, until another coordinator supplies an intact copy; \
                 check the disk",
                count(self.damaged_record_count as u64, "damaged record")
            )
        })
    }

    /// A warning about the gaps that may affect audit and usage records since `since_wall_ms`.
    pub fn gap_warning(&self, since_wall_ms: u64) -> Option<String> {
        let gaps: Vec<&Gap> =
            self.gaps.iter().filter(|gap| gap.last_entry_at.wall_ms >= since_wall_ms).collect();
        let (first_gap, last_gap) = gaps.first().zip(gaps.last())?;
        // A gap covers the log indexes from `after + 1` to `through`.
        let entry_count: u64 =
            gaps.iter().map(|gap| gap.log_range.through - gap.log_range.after).sum();
        Some(format!(
            "the job history lacks the audit and usage records of {entry_count} log entries ({} to \
             {}, before {}), until another coordinator supplies them",
            first_gap.log_range.after + 1,
            last_gap.log_range.through,
            text::timestamp(last_gap.last_entry_at.wall_ms)
        ))
    }

    /// The name, help text and value of each Prometheus gauge.
    pub fn gauges(&self) -> [(&'static str, &'static str, u64); 5] {
        let damaged_count = self.damaged_record_count as u64;
        let is_incomplete = !self.concerns.is_empty() || damaged_count > 0 || !self.gaps.is_empty();
        let EvictionCounts { job_record_count: jobs, job_metrics_count: metrics } =
            self.evictions.counts;
        [
            (
                "history_incomplete",
                "Whether the history database lacks records",
                is_incomplete.into(),
            ),
            ("history_bytes", "Size of the data in the history database", self.used_bytes),
            ("history_damaged_records", "Damaged history records that await repair", damaged_count),
            ("history_evicted_jobs", "Job records that were evicted for space", jobs),
            ("history_evicted_metrics", "Jobs whose metrics were evicted for space", metrics),
        ]
    }

    /// All problems to show to an operator: concerns, damaged records, gaps and evictions. `now_ms`
    /// is the cluster time.
    pub fn problems(&self, now_ms: u64) -> Vec<String> {
        let mut problems: Vec<String> = self
            .concern_descriptions()
            .chain(self.damage_warning())
            .chain(self.gap_warning(/* since_wall_ms */ 0))
            .collect();
        let limit = text::bytes(self.size_limit());
        let fix = if self.size_limit() < self.configured_bytes_max {
            "its disk is nearly full, so free some space"
        } else {
            "raise history_mib, or lower history_days"
        };
        let EvictionTotals {
            counts: evicted_counts,
            last_eviction_at_ms,
            bytes_max: limit_at_eviction,
        } = self.evictions;
        if self.size_limit() <= limit_at_eviction
            && now_ms.saturating_sub(last_eviction_at_ms) < EVICTION_REPORT_DURATION_MS
        {
            problems.push(format!(
                "the job history has reached its limit of {limit}, and has evicted {} and the \
                 metrics of {}; {fix}",
                count(evicted_counts.job_record_count, "job record"),
                count(evicted_counts.job_metrics_count, "job")
            ));
        }
        if self.is_oversized {
            problems.push(format!(
                "the job history uses {}, more than its limit of {limit}, because audit and usage \
                 records are never evicted; {fix}",
                text::bytes(self.used_bytes)
            ));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_eviction_is_reported_for_a_week_or_until_the_limit_is_raised() {
        let evicted_counts = EvictionCounts { job_record_count: 2, job_metrics_count: 1 };
        let evictions = EvictionTotals {
            counts: evicted_counts,
            last_eviction_at_ms: DAY_MS,
            bytes_max: 1 << 20,
        };
        let problems_on_day = |bytes_max, day: u64| {
            Health { evictions, ..Health::new(bytes_max) }.problems(day * DAY_MS).concat()
        };
        assert!(problems_on_day(1 << 20, 7).contains("2 job records and the metrics of 1 job;"));
        assert_eq!(problems_on_day(1 << 20, 8), "");
        assert_eq!(problems_on_day(2 << 20, 1), "");
    }
}
