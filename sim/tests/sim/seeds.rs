//! A seed gives the same run every time, and violates no invariant. `scripts/test` runs many more
//! seeds, in an optimized build.

use yard_sim::runner::run_seed;

const WITH_TRACE: bool = true;
const WITHOUT_TRACE: bool = false;

#[test]
fn same_seed_gives_identical_runs() {
    let first_run = run_seed(11, WITH_TRACE);
    let second_run = run_seed(11, WITH_TRACE);
    assert!(first_run.trace.as_ref().is_some_and(|trace| trace.lines().count() > 1_000));
    assert_eq!(
        (first_run.virtual_duration_us, first_run.stats.events_handled),
        (second_run.virtual_duration_us, second_run.stats.events_handled)
    );
    assert_eq!(first_run.trace, second_run.trace);
}

#[test]
fn fixed_seed_violates_no_invariant() {
    let violation = run_seed(1, WITHOUT_TRACE).violation;
    let violation =
        violation.map(|violation| format!("{}: {}", violation.rule, violation.description));
    assert_eq!(violation, None, "replay with `yard-sim run --seed 1 --trace`");
}

#[test]
fn pool_simulation_is_deterministic_and_violates_no_invariant() {
    let first_run = yard_sim::pools::run_seed(1, WITH_TRACE);
    let second_run = yard_sim::pools::run_seed(1, WITH_TRACE);
    assert!(first_run.violations.is_empty(), "{:?}", first_run.violations);
    assert!(first_run.counts["vms"] > 0);
    assert_eq!(first_run.trace, second_run.trace);
}

/// In this seed, a job that always fails is replaced by one with checkpoints and `auto_resume`.
#[test]
fn replacement_of_a_failing_job_is_not_resumed_forever() {
    let violation = run_seed(116_028_603_664_594, WITHOUT_TRACE).violation;
    assert_eq!(violation.map(|violation| violation.description), None);
}
