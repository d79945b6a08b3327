//! The eviction limit. When many nodes become unreachable together, the likelier cause is a network
//! failure, not simultaneous crashes. The nodes are then *evicted*, that is, marked `Lost`, one at
//! a time, so that most of their `fenced` jobs are still running when the network recovers.
//! `strict` jobs are rescheduled as soon as their lease expires.

/// The settings of the eviction limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionLimitRule {
    /// Nodes count as having failed together if they became unreachable within this many
    /// milliseconds of each other.
    pub window_ms: u64,
    /// The limit applies only if more than this percentage of all nodes failed together.
    pub threshold_percent: u64,
    /// The limit applies only if at least this many nodes failed together.
    pub nodes_min: u64,
    /// The interval between two evictions while the limit applies.
    pub interval_ms: u64,
}

impl Default for EvictionLimitRule {
    fn default() -> Self {
        EvictionLimitRule {
            window_ms: 60_000,
            threshold_percent: 20,
            nodes_min: 3,
            interval_ms: 10_000,
        }
    }
}

/// Whether the limit delays the eviction of an unreachable node that has `fenced` jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionLimitStatus {
    /// The node is not part of a mass failure.
    Off,
    /// The node is part of a mass failure, whose nodes are evicted one at a time.
    On {
        /// The earliest time of the next eviction, by the caller's clock.
        next_eviction_at_ms: u64,
    },
}

impl EvictionLimitRule {
    /// Decides whether the limit applies to one unreachable node. All times are from one clock.
    ///
    /// `unreachable_since_ms` is when the node became unreachable. `failure_times_ms` has that time
    /// for every node that is unreachable now, in ascending order. The list must include nodes that
    /// are marked `Lost`; otherwise the first evictions would lift the limit for the rest. It must
    /// also include times older than the window; otherwise the limit would end after one window.
    /// `node_count` is the size of the cluster. `last_eviction_at_ms` is when the limit last
    /// allowed an eviction.
    #[must_use]
    pub fn evaluate(
        &self,
        unreachable_since_ms: u64,
        failure_times_ms: &[u64],
        node_count: u64,
        last_eviction_at_ms: Option<u64>,
    ) -> EvictionLimitStatus {
        if !self.is_mass_failure(unreachable_since_ms, failure_times_ms, node_count) {
            return EvictionLimitStatus::Off;
        }
        let next_eviction_at_ms =
            last_eviction_at_ms.map_or(0, |at_ms| at_ms.saturating_add(self.interval_ms));
        EvictionLimitStatus::On { next_eviction_at_ms }
    }

    /// Whether `failure_count` simultaneous failures among `node_count` nodes are a mass failure.
    #[must_use]
    pub fn exceeds_threshold(&self, failure_count: u64, node_count: u64) -> bool {
        failure_count >= self.nodes_min
            && failure_count.saturating_mul(100) > node_count.saturating_mul(self.threshold_percent)
    }

    /// Whether enough nodes became unreachable in some window that contains `unreachable_since_ms`.
    fn is_mass_failure(
        &self,
        unreachable_since_ms: u64,
        failure_times_ms: &[u64],
        node_count: u64,
    ) -> bool {
        // Try each window that starts at a failure time. Later windows also end later, so
        // `end_index`, the index of the first failure after the window, only moves forward.
        let first_index = failure_times_ms
            .partition_point(|at_ms| at_ms.saturating_add(self.window_ms) < unreachable_since_ms);
        let mut end_index = first_index;
        let window_starts = failure_times_ms[first_index..]
            .iter()
            .take_while(|&&at_ms| at_ms <= unreachable_since_ms);
        window_starts.enumerate().any(|(offset, &starts_at_ms)| {
            let ends_at_ms = starts_at_ms.saturating_add(self.window_ms);
            end_index +=
                failure_times_ms[end_index..].partition_point(|&at_ms| at_ms <= ends_at_ms);
            let failure_count = end_index - (first_index + offset);
            self.exceeds_threshold(failure_count as u64, node_count)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: EvictionLimitRule = EvictionLimitRule {
        window_ms: 60_000,
        threshold_percent: 20,
        nodes_min: 3,
        interval_ms: 10_000,
    };

    fn is_limited(unreachable_since_ms: u64, failure_times_ms: &[u64], node_count: u64) -> bool {
        RULE.evaluate(unreachable_since_ms, failure_times_ms, node_count, None)
            != EvictionLimitStatus::Off
    }

    #[test]
    fn the_default_is_the_documented_rule() {
        assert_eq!(EvictionLimitRule::default(), RULE);
    }

    #[test]
    fn the_limit_requires_both_the_percentage_and_the_node_count() {
        assert!(!is_limited(0, &[0, 0], 2), "two nodes are too few, even in a cluster of two");
        assert!(is_limited(0, &[0, 0, 0], 14));
        assert!(!is_limited(0, &[0, 0, 0], 15), "20 % is not more than 20 %");
    }

    #[test]
    fn failures_in_different_windows_are_counted_separately() {
        assert!(is_limited(60_000, &[0, 30_000, 60_000], 10));
        assert!(!is_limited(60_001, &[0, 30_000, 60_001], 10));
        assert!(!is_limited(500_000, &[0, 0, 0, 0, 0, 500_000], 10), "a later single failure");
        assert!(is_limited(0, &[0, 0, 0, 0, 0, 500_000], 10), "the limit still applies");
    }

    #[test]
    fn one_node_per_interval_is_evicted() {
        assert_eq!(
            RULE.evaluate(5, &[5, 5, 5], 3, None),
            EvictionLimitStatus::On { next_eviction_at_ms: 0 }
        );
        assert_eq!(
            RULE.evaluate(5, &[5, 5, 5], 3, Some(7_000)),
            EvictionLimitStatus::On { next_eviction_at_ms: 17_000 }
        );
    }

    #[test]
    fn the_window_search_matches_a_brute_force_search() {
        const NODE_COUNT: usize = 16;
        // Try all combinations of 0, 1 or 2 failures at each of these times.
        let times_ms = [0u64, 30_000, 60_000, 60_001, 90_000, 120_000];
        for combination in 0..3u32.pow(6) {
            let counts = (0..6).map(|digit| combination / 3u32.pow(digit) % 3);
            let failure_times_ms: Vec<u64> = times_ms
                .iter()
                .zip(counts)
                .flat_map(|(&at_ms, count)| vec![at_ms; count as usize])
                .collect();
            for &failed_at_ms in &failure_times_ms {
                let expected = failure_times_ms.iter().any(|&starts_at_ms| {
                    let window = starts_at_ms..=starts_at_ms + 60_000;
                    let failure_count =
                        failure_times_ms.iter().filter(|at_ms| window.contains(at_ms)).count();
                    window.contains(&failed_at_ms)
                        && failure_count >= 3
                        && failure_count * 100 > 20 * NODE_COUNT
                });
                assert_eq!(
                    is_limited(failed_at_ms, &failure_times_ms, NODE_COUNT as u64),
                    expected,
                    "{failed_at_ms} in {failure_times_ms:?}"
                );
            }
        }
    }
}
