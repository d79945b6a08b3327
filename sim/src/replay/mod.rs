//! Replays a job trace on a managed pool, through the real state machine, scheduler and autoscaler.
//!
//! Nothing fails here: the provider has unlimited capacity, and every machine takes the same time
//! to boot. `docs/benchmarks/autoscaling.md` has the results.
//!
//! - `trace`: reads the trace
//! - `cluster`: the cluster, with its simulated provider and agents
//! - `timing`: the time of one decision on large states

mod cluster;
mod timing;
mod trace;

pub use timing::time_decisions;
pub use trace::{TraceJob, read_trace};

use cluster::Cluster;
use yard_core::limits::MACHINES_MAX;

/// The pool that a trace is replayed on.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// From the order of a machine until it accepts jobs, in milliseconds.
    pub boot_ms: u64,
    /// The pool's idle time, in milliseconds.
    pub idle_ms: u64,
    /// The size of a fixed pool, which is ready before the trace begins; none: it autoscales from
    /// zero without a limit.
    pub fixed: Option<u32>,
}

/// The result of one replay. Times are in milliseconds from the start of the trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Machine time until the last job has finished and the pool has shrunk to its minimum.
    pub machine_ms: u64,
    /// The part of it before the last submission.
    pub machine_ms_while_submitting: u64,
    /// The most machines at a time.
    pub peak: u32,
    /// The machines that were ordered.
    pub ordered: u64,
    /// Those of them that never ran a job.
    pub unused: u64,
    /// Each job's time from its submission to its start, sorted.
    pub waits_ms: Vec<u64>,
}

impl Outcome {
    /// The mean waiting time, in milliseconds.
    #[must_use]
    pub fn mean_wait_ms(&self) -> u64 {
        self.waits_ms.iter().sum::<u64>() / self.waits_ms.len().max(1) as u64
    }

    /// A percentile of the waiting times, in milliseconds.
    #[must_use]
    pub fn wait_ms(&self, percent: usize) -> u64 {
        let at = (self.waits_ms.len() * percent / 100).min(self.waits_ms.len().saturating_sub(1));
        self.waits_ms.get(at).copied().unwrap_or(0)
    }
}

/// Replays jobs, which are sorted by their submission.
///
/// # Panics
/// If the state refuses a command, or a job never starts.
#[must_use]
pub fn replay(jobs: &[TraceJob], settings: Settings) -> Outcome {
    let (min, max) = settings.fixed.map_or((0, MACHINES_MAX as u32), |size| (size, size));
    let mut cluster = Cluster::new(settings.boot_ms, settings.idle_ms, min, max);
    cluster.run_until(u64::MAX);
    let start_ms = cluster.core.now_ms;
    let before_ms = cluster.machine_ms();
    for job in jobs {
        cluster.run_until(start_ms + job.submit_ms);
        cluster.core.now_ms = start_ms + job.submit_ms;
        cluster.submit(job, 1, None);
    }
    let machine_ms_while_submitting = cluster.machine_ms() - before_ms;
    cluster.run_until(u64::MAX);
    assert_eq!(cluster.waits_ms.len(), jobs.len(), "every job of a trace starts");
    cluster.waits_ms.sort_unstable();
    Outcome {
        machine_ms: cluster.machine_ms() - before_ms,
        machine_ms_while_submitting,
        peak: cluster.peak,
        ordered: cluster.core.state.machine_last,
        unused: cluster.unused,
        waits_ms: cluster.waits_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    #[test]
    fn autoscaling_trades_a_boot_for_machine_time() {
        // Two jobs share one machine. Hours later, a gang needs two.
        let csv = "job_id,submit_s,duration_s,nodes_or_tasks,gpus_total\n\
                   0,0,3600,1,4\n1,600,600,1,4\n2,36000,3600,2,16\n";
        let jobs = read_trace(csv).unwrap();
        let settings = Settings { boot_ms: 3 * MINUTE, idle_ms: 10 * MINUTE, fixed: None };
        let scaled = replay(&jobs, settings);
        assert_eq!(scaled.waits_ms, [0, 3 * MINUTE, 3 * MINUTE]);
        assert_eq!((scaled.peak, scaled.ordered, scaled.unused), (2, 3, 0));
        assert_eq!(scaled.machine_ms, 3 * (3 + 60 + 10) * MINUTE);
        let fixed = replay(&jobs, Settings { fixed: Some(scaled.peak), ..settings });
        assert_eq!((fixed.wait_ms(100), fixed.machine_ms), (0, 2 * 660 * MINUTE));
    }

    #[test]
    fn a_bad_row_is_named() {
        let csv = "submit_s,duration_s,nodes_or_tasks,gpus_total\n0,1,1,1\n0,x,1,1\n";
        assert_eq!(read_trace(csv).unwrap_err(), "line 3: duration_s is \"x\", not a whole number");
    }
}
