//! A *history* is the record of the clients' calls and their replies. The histories of a correct
//! cluster must pass both checkers: the replay of the Raft log (`replay`), and the linearizability
//! check of each job and GPU (`objects`).

use super::reference::generate_trace;
use std::prelude::v1::test;
use yard_integration::linearizability::SearchLimits;
use yard_integration::replay::{self, HistoryRequirements};
use yard_integration::{history::History, objects};

const REQUIREMENTS: HistoryRequirements =
    HistoryRequirements { answered_calls_min: 60, unknown_calls_max: 30 };

#[test]
fn valid_histories_pass_both_checkers() {
    let mut job_count = 0;
    let mut gpu_count = 0;
    let mut unknown_outcome_count = 0;
    let mut retry_count = 0;
    for seed in 0..300 {
        let are_jobs_schedulable = seed % 2 == 0;
        let step_count = 400;
        let trace = generate_trace(seed, step_count, are_jobs_schedulable);
        replay::check(&trace.history, &trace.log, REQUIREMENTS)
            .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let counts = objects::check_linearizability(
            &trace.history,
            &trace.gpu_observations,
            |_| are_jobs_schedulable,
            SearchLimits::default(),
        );
        let counts = counts.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        job_count += counts.job_count;
        gpu_count += counts.gpu_count;
        unknown_outcome_count += trace.history.unknown_outcome_count();
        retry_count += count_retries(&trace.history);
    }
    // The test would prove nothing if the generator avoided the hard cases.
    assert!(job_count > 3_000 && gpu_count > 200, "{job_count} jobs, {gpu_count} GPUs");
    assert!(
        unknown_outcome_count > 500 && retry_count > 1_000,
        "{unknown_outcome_count} unknown, {retry_count} repeated"
    );
}

/// How many calls retry an earlier request.
fn count_retries(history: &History) -> usize {
    let requests: Vec<_> =
        history.operations.iter().filter_map(|operation| operation.request_id).collect();
    let distinct_requests: std::collections::BTreeSet<_> = requests.iter().collect();
    requests.len() - distinct_requests.len()
}
