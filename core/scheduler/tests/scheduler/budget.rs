//! Rounds that run out of budget.

use crate::scenario::Script;
use yard_common::id::JobId;
use yard_scheduler::Budget;

#[test]
fn the_next_round_continues_where_the_budget_ran_out() {
    let mut script = Script::new();
    script.run("join a cpus=8");
    for cpus in 10..60 {
        script.run(&format!("submit huge cpus={cpus}"));
    }
    script.run("submit small");
    let mut rounds = (0..20).map(|_| {
        let planned = script.plan_within(Budget(5));
        script.policy.cursor = planned.cursor;
        planned.plan.placements.first().map(|placement| placement.job)
    });
    assert_eq!(rounds.next(), Some(None));
    assert_eq!(rounds.flatten().next(), Some(JobId(50)));
}
