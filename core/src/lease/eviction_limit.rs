//! The eviction limit. When many nodes become unreachable together, a network failure is likelier
//! than that many crashes. `fenced` jobs are then rescheduled slowly, so that most of them are
//! still running when the network recovers. `strict` jobs are rescheduled when their lease expires.

/// The settings of the eviction limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionLimitRule {
    /// Nodes that became unreachable within this many milliseconds count as one failure.
    pub window_ms: u64,
    /// The limit applies only if more than this percentage of all nodes failed together.
    pub share_percent: u64,
    /// The limit applies only if at least this many nodes failed together.
    pub nodes_min: u64,
    /// While the limit applies, one node is marked `Lost` per this many milliseconds.
    pub every_ms: u64,
}

impl Default for EvictionLimitRule {
    fn default() -> Self {
        EvictionLimitRule { window_ms: 60_000, share_percent: 20, nodes_min: 3, every_ms: 10_000 }
    }
}

/// Whether the limit delays marking an unreachable node with `fenced` jobs `Lost`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionLimit {
    /// The node is not part of a mass failure.
    Off,
    /// The node is part of a mass failure, whose nodes are evicted one at a time.
    On {
        /// The earliest time of the next eviction, by the caller's clock.
        next_ms: u64,
    },
}

impl EvictionLimitRule {
    /// Decides whether the limit applies to one unreachable node. All times are from one clock.
    ///
    /// `since_ms` is when the node became unreachable. `all_since_ms` has that time for every node
    /// that is unreachable now, in ascending order. It includes nodes that are marked `Lost`;
    /// otherwise the first evictions would lift the limit for the rest. It also includes times
    /// older than the window; otherwise the limit would end after one window. `nodes` is the size
    /// of the cluster. `last_eviction_ms` is when the limit last allowed an eviction.
    #[must_use]
    pub fn judge(
        &self,
        since_ms: u64,
        all_since_ms: &[u64],
        nodes: u64,
        last_eviction_ms: Option<u64>,
    ) -> EvictionLimit {
        if !self.is_mass_failure(since_ms, all_since_ms, nodes) {
            return EvictionLimit::Off;
        }
        EvictionLimit::On {
            next_ms: last_eviction_ms
                .map_or(0, |last_eviction_ms| last_eviction_ms.saturating_add(self.every_ms)),
        }
    }

    /// Whether `together` simultaneous failures among `nodes` nodes are a mass failure.
    #[must_use]
    pub fn is_many(&self, together: u64, nodes: u64) -> bool {
        together >= self.nodes_min
            && together.saturating_mul(100) > nodes.saturating_mul(self.share_percent)
    }

    /// Whether enough nodes became unreachable in some window that contains `since_ms`.
    fn is_mass_failure(&self, since_ms: u64, all_since_ms: &[u64], nodes: u64) -> bool {
        let first = all_since_ms.partition_point(|ms| ms.saturating_add(self.window_ms) < since_ms);
        let mut end = first;
        all_since_ms[first..].iter().take_while(|&&ms| ms <= since_ms).enumerate().any(
            |(offset, &from_ms)| {
                let to_ms = from_ms.saturating_add(self.window_ms);
                end += all_since_ms[end..].partition_point(|&ms| ms <= to_ms);
                self.is_many((end - (first + offset)) as u64, nodes)
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: EvictionLimitRule =
        EvictionLimitRule { window_ms: 60_000, share_percent: 20, nodes_min: 3, every_ms: 10_000 };

    fn is_limited(since_ms: u64, all_since_ms: &[u64], nodes: u64) -> bool {
        RULE.judge(since_ms, all_since_ms, nodes, None) != EvictionLimit::Off
    }

    #[test]
    fn the_default_is_the_documented_rule() {
        assert_eq!(EvictionLimitRule::default(), RULE);
    }

    #[test]
    fn both_the_share_and_the_number_are_needed() {
        assert!(!is_limited(0, &[0, 0], 2), "two nodes are too few, even in a cluster of two");
        assert!(is_limited(0, &[0, 0, 0], 14));
        assert!(!is_limited(0, &[0, 0, 0], 15), "20 % is not more than 20 %");
    }

    #[test]
    fn failures_far_apart_do_not_add_up() {
        assert!(is_limited(60_000, &[0, 30_000, 60_000], 10));
        assert!(!is_limited(60_001, &[0, 30_000, 60_001], 10));
        assert!(!is_limited(500_000, &[0, 0, 0, 0, 0, 500_000], 10), "a later single failure");
        assert!(is_limited(0, &[0, 0, 0, 0, 0, 500_000], 10), "the limit still applies");
    }

    #[test]
    fn one_node_per_period_is_evicted() {
        assert_eq!(RULE.judge(5, &[5, 5, 5], 3, None), EvictionLimit::On { next_ms: 0 });
        assert_eq!(
            RULE.judge(5, &[5, 5, 5], 3, Some(7_000)),
            EvictionLimit::On { next_ms: 17_000 }
        );
    }

    #[test]
    fn every_window_is_tried() {
        // Compares with the obvious algorithm, over all multisets of a few times.
        let times = [0u64, 30_000, 60_000, 60_001, 90_000, 120_000];
        for combination in 0..729u32 {
            let counts = (0..6).map(|offset| combination / 3u32.pow(offset) % 3);
            let all_since_ms: Vec<u64> =
                times.iter().zip(counts).flat_map(|(&ms, n)| vec![ms; n as usize]).collect();
            for &since in &all_since_ms {
                let expected = all_since_ms.iter().any(|&from| {
                    let window = from..=from + 60_000;
                    let together = all_since_ms.iter().filter(|ms| window.contains(ms)).count();
                    window.contains(&since) && together >= 3 && together * 100 > 20 * 16
                });
                assert_eq!(
                    is_limited(since, &all_since_ms, 16),
                    expected,
                    "{since} in {all_since_ms:?}"
                );
            }
        }
    }
}
