//! Rounds that exhaust their work budget: the number of jobs and nodes that they may examine.

use crate::scenario::ScriptRunner;
use yard_common::id::JobId;
use yard_scheduler::WorkBudget;

#[test]
fn next_round_resumes_after_the_work_budget_is_exhausted() {
    let mut script = ScriptRunner::new();
    script.run("join a cpus=8");
    // Fifty job classes that can never fit precede the one job that does, `JobId(50)`.
    for cpus in 10..60 {
        script.run(&format!("submit huge cpus={cpus}"));
    }
    script.run("submit small");
    let mut first_placed_job_by_round = (0..20).map(|_| {
        let result = script.plan_within(WorkBudget(5));
        script.inputs.cursor = result.cursor;
        result.plan.placements.first().map(|placement| placement.job)
    });
    assert_eq!(first_placed_job_by_round.next(), Some(None));
    assert_eq!(first_placed_job_by_round.flatten().next(), Some(JobId(50)));
}
