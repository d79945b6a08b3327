//! What the history database lacks, in words for readers and for `yard cluster status`.

use std::collections::BTreeMap;
use yard_coordinator_history::DAY_MS;
use yard_coordinator_history::eviction::{Evicted, EvictionTotals};
use yard_coordinator_history::progress::Gap;
use yard_present::text::{self, count};

/// How long the status reports an eviction, unless the limit is raised.
const EVICTION_REPORT_MS: u64 = 7 * DAY_MS;

/// A condition that makes any answer incomplete while it lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Concern {
    Corruption,
    Writing,
    Recording,
    Copying,
}

/// The condition of the database.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    concerns: BTreeMap<Concern, String>,
    pub(super) damaged_records: usize,
    pub(super) gaps: Vec<Gap>,
    pub(super) evictions: EvictionTotals,
    /// The evictions that the log has not reported yet, by owner.
    pub(super) unlogged: BTreeMap<String, Evicted>,
    pub(super) used_bytes: u64,
    /// Whether the database exceeds its limit, and may evict nothing more.
    pub(super) is_oversized: bool,
    /// The configured size limit.
    bytes_max: u64,
    /// The size limit that applies in addition while the disk is nearly full.
    pub(super) low_disk_bytes_max: Option<u64>,
}

impl Health {
    pub(super) fn new(bytes_max: u64) -> Health {
        Health { bytes_max, ..Health::default() }
    }

    pub(super) fn size_limit(&self) -> u64 {
        self.bytes_max.min(self.low_disk_bytes_max.unwrap_or(u64::MAX))
    }

    pub(super) fn set(&mut self, concern: Concern, problem: Option<String>) {
        let Some(problem) = problem else { return drop(self.concerns.remove(&concern)) };
        if self.concerns.insert(concern, problem.clone()).is_none() {
            tracing::warn!(problem, "the job history is incomplete");
        }
    }

    pub(super) fn note_evictions(
        &mut self,
        totals: EvictionTotals,
        new: BTreeMap<String, Evicted>,
    ) {
        self.evictions = totals;
        for (owner, evicted) in new {
            let sum = self.unlogged.entry(owner).or_default();
            sum.jobs += evicted.jobs;
            sum.metrics += evicted.metrics;
        }
    }

    /// Whether an empty transaction can show that a failure is over. On a full disk, it would
    /// succeed although the others fail.
    pub(super) fn needs_write_probe(&self) -> bool {
        self.concerns.contains_key(&Concern::Writing) && self.low_disk_bytes_max.is_none()
    }

    /// Why any recent record may be missing.
    pub(crate) fn failures(&self) -> impl Iterator<Item = String> {
        let mut failures: Vec<String> = self.concerns.values().cloned().collect();
        // The recorder usually fails because a write does.
        failures.dedup();
        failures.into_iter()
    }

    /// Reports the damaged records, if there are any.
    pub(crate) fn damage(&self) -> Option<String> {
        (self.damaged_records > 0).then(|| {
            format!(
                "the job history skips {}, until another coordinator supplies an intact copy; \
                 check the disk",
                count(self.damaged_records as u64, "damaged record")
            )
        })
    }

    /// Reports the gaps that may affect audit and usage records from this time on.
    pub(crate) fn gap(&self, since_wall_ms: u64) -> Option<String> {
        let gaps: Vec<&Gap> =
            self.gaps.iter().filter(|gap| gap.until.wall_ms >= since_wall_ms).collect();
        let (first, last) = gaps.first().zip(gaps.last())?;
        let entries: u64 = gaps.iter().map(|gap| gap.entries.through - gap.entries.after).sum();
        Some(format!(
            "the job history lacks the audit and usage records of {entries} log entries ({} to {}, \
             before {}), until another coordinator supplies them",
            first.entries.after + 1,
            last.entries.through,
            text::moment(last.until.wall_ms)
        ))
    }

    /// The name, help text and value of each Prometheus gauge.
    pub(crate) fn gauges(&self) -> [(&'static str, &'static str, u64); 5] {
        let damaged = self.damaged_records as u64;
        let is_incomplete = !self.concerns.is_empty() || damaged > 0 || !self.gaps.is_empty();
        let Evicted { jobs, metrics } = self.evictions.evicted;
        [
            (
                "history_incomplete",
                "Whether the history database lacks records",
                is_incomplete.into(),
            ),
            ("history_bytes", "Size of the data in the history database", self.used_bytes),
            ("history_damaged_records", "Damaged history records that await repair", damaged),
            ("history_evicted_jobs", "Job records that were evicted for space", jobs),
            ("history_evicted_metrics", "Jobs whose metrics were evicted for space", metrics),
        ]
    }

    /// All that an operator should know at this cluster time.
    pub(crate) fn problems(&self, now_ms: u64) -> Vec<String> {
        let mut problems: Vec<String> =
            self.failures().chain(self.damage()).chain(self.gap(0)).collect();
        let limit = text::bytes(self.size_limit());
        let fix = if self.size_limit() < self.bytes_max {
            "its disk is nearly full, so free some space"
        } else {
            "raise history_mib, or lower history_days"
        };
        let EvictionTotals { evicted, last_ms, bytes_max } = self.evictions;
        if self.size_limit() <= bytes_max && now_ms.saturating_sub(last_ms) < EVICTION_REPORT_MS {
            problems.push(format!(
                "the job history has reached its limit of {limit}, and has evicted {} and the \
                 metrics of {}; {fix}",
                count(evicted.jobs, "job record"),
                count(evicted.metrics, "job")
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
        let evicted = Evicted { jobs: 2, metrics: 1 };
        let evictions = EvictionTotals { evicted, last_ms: DAY_MS, bytes_max: 1 << 20 };
        let problems = |bytes_max, days: u64| {
            Health { evictions, ..Health::new(bytes_max) }.problems(days * DAY_MS).concat()
        };
        assert!(problems(1 << 20, 7).contains("2 job records and the metrics of 1 job;"));
        assert_eq!(problems(1 << 20, 8), "");
        assert_eq!(problems(2 << 20, 1), "");
    }
}
