//! A moving average of the duration of an array's tasks, which determines the length of chains.

use crate::limits::{CHAIN_DURATION_MS, CHAIN_TASKS_MAX};
use minicbor::{Decode, Encode};

/// Whenever the average would cover more than this many tasks, the weight of the earlier ones is
/// halved, because an array's tasks may become faster or slower.
const WINDOW_TASK_COUNT: u32 = 64;

/// The average duration of an array's recently finished tasks, as a count and a sum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct AverageTaskDuration {
    /// The number of tasks.
    #[n(0)]
    task_count: u32,
    /// The sum of their durations.
    #[n(1)]
    total_duration_ms: u64,
}

impl AverageTaskDuration {
    /// Records that `task_count` tasks ran one after another, and took `duration_ms` in total.
    pub(crate) fn record(&mut self, task_count: u32, duration_ms: u64) {
        if self.task_count.saturating_add(task_count) > WINDOW_TASK_COUNT {
            self.task_count /= 2;
            self.total_duration_ms /= 2;
        }
        self.task_count = self.task_count.saturating_add(task_count);
        self.total_duration_ms = self.total_duration_ms.saturating_add(duration_ms);
    }

    /// The maximum length of a chain: the number of tasks that run within `CHAIN_DURATION_MS`, from
    /// 1 to `CHAIN_TASKS_MAX`.
    #[must_use]
    pub fn chain_len_max(&self) -> u32 {
        let chain_len = u64::from(self.task_count).saturating_mul(CHAIN_DURATION_MS)
            / self.total_duration_ms.max(1);
        u32::try_from(chain_len).unwrap_or(u32::MAX).clamp(1, CHAIN_TASKS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The maximum chain length after these samples, each a task count and a total duration in
    /// milliseconds.
    fn chain_len_max_after(samples: &[(u32, u64)]) -> u32 {
        let mut task_duration = AverageTaskDuration::default();
        for (task_count, duration_ms) in samples {
            task_duration.record(*task_count, *duration_ms);
        }
        task_duration.chain_len_max()
    }

    #[test]
    fn a_chain_holds_one_second_of_work() {
        assert_eq!(chain_len_max_after(&[]), 1, "no task has finished yet");
        assert_eq!(chain_len_max_after(&[(1, 0)]), CHAIN_TASKS_MAX);
        assert_eq!(chain_len_max_after(&[(10, 500)]), 20);
        assert_eq!(chain_len_max_after(&[(1, 600)]), 1);
        assert_eq!(chain_len_max_after(&[(1, u64::MAX), (1, u64::MAX)]), 1);
    }

    #[test]
    fn chains_shorten_after_a_few_slow_tasks() {
        let fast_samples = [(256, 500); 40];
        assert_eq!(chain_len_max_after(&fast_samples), CHAIN_TASKS_MAX);
        let mut samples = fast_samples.to_vec();
        samples.extend([(1, 10_000); 4]);
        assert!(chain_len_max_after(&samples) < 10, "{}", chain_len_max_after(&samples));
        samples.extend([(1, 10_000); 100]);
        assert_eq!(chain_len_max_after(&samples), 1);
    }
}
