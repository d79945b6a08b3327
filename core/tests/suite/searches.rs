//! Hyperparameter searches that rank trials by their best value, or that retry the failed trials of
//! an earlier search.

use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::agent::{Progress, ReportKind};
use yard_core::command::*;
use yard_core::job::CompiledJob;
use yard_core::search::{
    MetricObservation, Objective, SampledParameters, Score, SearchPolicy, TrialReport, TrialStatus,
};

const TRIAL_COUNT: usize = 4;

fn objective() -> Objective {
    Objective { metric: "loss".into(), maximizes: false, halving: None, ranks_by_best: Some(true) }
}

/// Submits a search with `trial_count` trials, and sets their only parameter. A new trial gets its
/// index as the value, and a retry gets the value of the original trial. For a search that retries
/// failed trials, `base_search` and `retried_trials` name the earlier search and those trials.
fn start_search(
    cluster: &mut TestCluster,
    trial_count: usize,
    base_search: Option<JobId>,
    retried_trials: Option<Vec<TaskIndex>>,
) -> JobId {
    let policy = SearchPolicy {
        parameter_names: vec!["x".into()],
        objective: objective(),
        gpu_time_max: None,
        base_search,
        trial_state_bytes: 1_000,
        retried_trials,
    };
    let search = Some(Box::new(policy));
    let id = cluster.submit(CompiledJob { search, ..array_of(trial_count as u32) });
    let job = &cluster.state.jobs[id];
    let sample = |task: TaskIndex| {
        let parameter_values = match job.retried_trial(task) {
            Some(retried_task) => job.trial(retried_task).unwrap().parameter_values.clone(),
            None => vec![task.to_string().into()],
        };
        SampledParameters { task, parameter_values }
    };
    let trial_parameters = job.trials_to_sample().into_iter().map(sample).collect();
    let advance = JobCommand::AdvanceSearch { job: id, revision: job.revision, trial_parameters };
    cluster.apply_ok(Actor::Leader, Command::Job(advance));
    id
}

/// Runs a trial that reports `values` from step 1 on, and then exits with `cause`.
fn run_trial(
    cluster: &mut TestCluster,
    node: NodeId,
    task: TaskId,
    values: &[u8],
    cause: ExitCause,
) {
    let allocation = cluster.place(task.job, TaskRange::one(task.index), &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    let mut report = TrialReport::default();
    let resume_step = 0;
    for (step, &value) in (1..).zip(values) {
        let observation = MetricObservation { step, score: Score::new(f64::from(value)) };
        report.observe(&objective(), observation);
        report.best_values.get_or_insert_default().observe(&objective(), observation, resume_step);
        cluster.report(node, allocation, ReportKind::Progress(Progress::Trial(report.clone())));
    }
    cluster.report_exited(node, allocation, cause);
    cluster.report_reaped(node, allocation);
}

/// Adds two searches to the sample state of `schema.rs`. The trials of the first have best values,
/// and the second retries the failed trial of the first.
pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let node = cluster.join_node("trials", NODE_CPU_COUNT, NO_GPUS);
    let holds = cluster.state.scheduler_holds.iter().map(|(_, hold)| hold.clone()).collect();
    let job = start_search(cluster, /* trial_count */ 2, None, None);
    run_trial(cluster, node, TaskId { job, index: 0 }, &[3, 1, 2], ExitCause::Exited(0));
    run_trial(cluster, node, TaskId { job, index: 1 }, &[4], ExitCause::Exited(1));
    let failed_trials = vec![1];
    start_search(cluster, failed_trials.len(), Some(job), Some(failed_trials));
    // Placing the trials has committed plans, which replaced the scheduler's holds. Restore those.
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each round is one search, which retries the failed trials of the previous round. For each
    /// parameter value, a round gives the metric values of its trial, and whether that trial
    /// succeeds.
    #[test]
    fn retries_keep_each_parameter_once_and_the_best_value_wins(
        rounds in vec(vec((vec(any::<u8>(), 1..4), any::<bool>()), TRIAL_COUNT), 1..4),
    ) {
        let mut cluster = TestCluster::new();
        let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
        let mut job = start_search(&mut cluster, TRIAL_COUNT, None, None);
        let mut successful_values: Vec<u8> = Vec::new();
        for runs in rounds {
            let range = cluster.state.jobs[job].tasks.range();
            for index in range.indices() {
                let trial = cluster.state.jobs[job].trial(index).unwrap();
                let (values, succeeds) = &runs[trial.parameter_values[0].parse::<usize>().unwrap()];
                let cause = ExitCause::Exited(if *succeeds { 0 } else { 1 });
                run_trial(&mut cluster, node, TaskId { job, index }, values, cause);
                if *succeeds {
                    successful_values.extend(values);
                }
            }
            let finished_job = &cluster.state.jobs[job];
            let best_result = finished_job.best_trial().and_then(|(_, trial)| trial.result());
            let expected_value = successful_values.iter().copied().min().map(f64::from);
            prop_assert_eq!(best_result.map(|result| result.score.to_f64()), expected_value);
            let trials = &finished_job.search.as_ref().unwrap().trials;
            let mut parameters: Vec<&str> =
                trials.iter().map(|(_, trial)| &*trial.parameter_values[0]).collect();
            parameters.sort_unstable();
            prop_assert_eq!(parameters, ["0", "1", "2", "3"]);
            let failures = trials.iter().filter(|(_, trial)| trial.status == TrialStatus::Failed);
            let failed_tasks: Vec<TaskIndex> = failures.map(|(task, _)| *task).collect();
            if failed_tasks.is_empty() {
                break;
            }
            job = start_search(&mut cluster, failed_tasks.len(), Some(job), Some(failed_tasks));
        }
    }
}
