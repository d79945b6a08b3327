//! Compares the start times that `yard why` estimates at submission with the actual ones.

use super::Metric;
use super::run::percentile;
use std::collections::BTreeMap;
use yard_common::id::JobId;
use yard_core::state::State;
use yard_scheduler::{Commitment, EstimateBasis, SchedulerInputs, StartEstimate, explain};

/// An explanation takes as long as several rounds, so only one in this many jobs gets one.
const JOBS_PER_SAMPLE: u64 = 10;

#[derive(Default)]
pub(super) struct EstimateErrors {
    /// The estimates of the sampled jobs that still wait.
    pending: BTreeMap<JobId, StartEstimate>,
    /// The number of sampled jobs that had to wait.
    waiting_count: usize,
    /// For each sampled job, the actual start minus the estimate, in seconds. Excludes the jobs in
    /// `lower_bound_errors_s`.
    errors_s: Vec<f64>,
    /// The same difference for the jobs that had no hold yet (`NoHoldYet`). Their estimate is only
    /// the earliest possible start.
    lower_bound_errors_s: Vec<f64>,
    /// The number of started jobs whose estimate was *firm*: only an operator or a failure may
    /// delay such a job.
    firm_count: usize,
    /// The number of those jobs that started later than estimated.
    late_firm_count: usize,
}

impl EstimateErrors {
    /// Records the estimate of a job that has just been submitted, if it is sampled and waits.
    pub(super) fn record_estimate(&mut self, state: &State, now_ms: u64, job: JobId) {
        if !job.0.is_multiple_of(JOBS_PER_SAMPLE) || state.jobs[job].allocation_count > 0 {
            return;
        }
        self.waiting_count += 1;
        let task_index = 0;
        let explanation = explain(state, now_ms, &SchedulerInputs::default(), job, task_index);
        let estimate = explanation.and_then(|explanation| explanation.start_estimate);
        self.pending.extend(estimate.map(|estimate| (job, estimate)));
    }

    pub(super) fn record_start(&mut self, job: JobId, now_ms: u64) {
        let Some(estimate) = self.pending.remove(&job) else { return };
        let Some(estimated_at_ms) = estimate.at_ms else { return };
        let error_s = (now_ms as f64 - estimated_at_ms as f64) / 1e3;
        if estimate.basis == EstimateBasis::NoHoldYet {
            self.lower_bound_errors_s.push(error_s);
        } else {
            self.errors_s.push(error_s);
        }
        if estimate.commitment == Commitment::Firm {
            self.firm_count += 1;
            self.late_firm_count += usize::from(error_s > 0.0);
        }
    }

    pub(super) fn metrics(mut self) -> Vec<Metric> {
        // In the names of the metrics, `late` describes the job: it started later than estimated.
        let late_count = self.errors_s.iter().filter(|error_s| **error_s > 0.0).count();
        let mut absolute_errors_s: Vec<f64> =
            self.errors_s.iter().map(|error| error.abs()).collect();
        vec![
            ("sampled_waiting", self.waiting_count as f64, "jobs"),
            ("estimates", self.errors_s.len() as f64, "jobs"),
            ("estimates_late", late_count as f64, "jobs"),
            ("estimate_error_p50", percentile(&mut absolute_errors_s, 50), "s"),
            ("estimate_error_p90", percentile(&mut absolute_errors_s, 90), "s"),
            ("firm_estimates", self.firm_count as f64, "jobs"),
            ("firm_estimates_late", self.late_firm_count as f64, "jobs"),
            ("lower_bounds", self.lower_bound_errors_s.len() as f64, "jobs"),
            ("lower_bound_error_p50", percentile(&mut self.lower_bound_errors_s, 50), "s"),
            ("lower_bound_error_p90", percentile(&mut self.lower_bound_errors_s, 90), "s"),
        ]
    }
}
