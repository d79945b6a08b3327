//! A moving average of the duration of an array's tasks, which determines the length of chains.

use crate::limits::{CHAIN_DURATION_MS, CHAIN_TASKS_MAX};
use minicbor::{Decode, Encode};

/// Beyond this many tasks, the weight of earlier ones is halved, because an array's tasks may
/// become faster or slower.
const WINDOW: u32 = 64;

/// The duration of an array's recently finished tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TaskDuration {
    /// The number of tasks.
    #[n(0)]
    tasks: u32,
    /// The sum of their durations.
    #[n(1)]
    took_ms: u64,
}

impl TaskDuration {
    /// Records that `tasks` tasks ran in turn, and took `took_ms` in total.
    pub(crate) fn note(&mut self, tasks: u32, took_ms: u64) {
        if self.tasks.saturating_add(tasks) > WINDOW {
            self.tasks /= 2;
            self.took_ms /= 2;
        }
        self.tasks = self.tasks.saturating_add(tasks);
        self.took_ms = self.took_ms.saturating_add(took_ms);
    }

    /// The maximum length of a chain: the tasks that run within `CHAIN_DURATION_MS`, at least one.
    #[must_use]
    pub fn chain_max(&self) -> u32 {
        let tasks = u64::from(self.tasks).saturating_mul(CHAIN_DURATION_MS) / self.took_ms.max(1);
        u32::try_from(tasks).unwrap_or(u32::MAX).clamp(1, CHAIN_TASKS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain_max_after(samples: &[(u32, u64)]) -> u32 {
        let mut task_duration = TaskDuration::default();
        samples.iter().for_each(|(tasks, took_ms)| task_duration.note(*tasks, *took_ms));
        task_duration.chain_max()
    }

    #[test]
    fn a_chain_holds_one_second_of_work() {
        assert_eq!(chain_max_after(&[]), 1, "nothing is known yet");
        assert_eq!(chain_max_after(&[(1, 0)]), 256);
        assert_eq!(chain_max_after(&[(10, 500)]), 20);
        assert_eq!(chain_max_after(&[(1, 600)]), 1);
        assert_eq!(chain_max_after(&[(1, u64::MAX), (1, u64::MAX)]), 1);
    }

    #[test]
    fn an_array_that_gets_slow_is_noticed_soon() {
        let quick = [(256, 500); 40];
        assert_eq!(chain_max_after(&quick), 256);
        let mut samples = quick.to_vec();
        samples.extend([(1, 10_000); 4]);
        assert!(chain_max_after(&samples) < 10, "{}", chain_max_after(&samples));
        samples.extend([(1, 10_000); 100]);
        assert_eq!(chain_max_after(&samples), 1);
    }
}
