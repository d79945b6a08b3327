//! Tests that the plan linter detects a violation of each rule.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::command::{Command, Holder, HolderLimit, LimitScope, Placement, Plan, ShareChoice};
use yard_core::fit::Unfit;
use yard_core::job::{Array, JobPlan};
use yard_core::locality::{Kept, LocalityKey, LocalityKeys};
use yard_scheduler::{Budget, Cache, HeldShare, Hold, HoldKind, Planned, Policy, Rule, lint, plan};

/// Three nodes with room for all four jobs: two gangs, a job with GPUs, and a small job last.
fn lab() -> Lab {
    let mut lab = Lab::new();
    for name in ["a", "b", "c"] {
        lab.join(name, 8, &["h100", "h100"]);
    }
    lab.submit(gang(2, 6));
    lab.submit(with_gpus(2));
    lab.submit(gang(3, 1));
    lab.submit(single());
    lab
}

fn planned(lab: &Lab) -> Planned {
    let mut cache = Cache::default();
    plan(&mut cache, &lab.state, lab.now_ms, &Policy::default(), Budget::UNLIMITED)
}

/// The rules that the next plan breaks after `change` is applied to it.
fn broken_rules(lab: &Lab, change: impl FnOnce(&mut Plan)) -> Vec<Rule> {
    let mut planned = planned(lab);
    change(&mut planned.plan);
    let violations = lint(&lab.state, lab.now_ms, &Policy::default(), &planned);
    violations.into_iter().map(|violation| violation.rule).collect()
}

#[test]
fn a_sound_plan_breaks_no_rule() {
    let lab = lab();
    assert_eq!(planned(&lab).plan.placements.len(), 4);
    assert_eq!(broken_rules(&lab, |_| {}), []);
}

#[test]
fn half_a_gang_is_noticed() {
    let half = |plan: &mut Plan| plan.placements[0].shares.truncate(1);
    assert!(broken_rules(&lab(), half).contains(&Rule::Group(0)));
    let twice = |plan: &mut Plan| plan.placements[0].shares[1] = plan.placements[0].shares[0];
    assert!(broken_rules(&lab(), twice).contains(&Rule::Group(0)));
}

#[test]
fn a_share_that_does_not_fit_is_noticed() {
    let taken = |plan: &mut Plan| plan.placements[1].shares[0].gpus = devices([0]);
    let unfit = |rule: &Rule| matches!(rule, Rule::Unfit(_, Unfit::Gpus));
    assert!(broken_rules(&lab(), taken).iter().any(unfit));
}

#[test]
fn a_task_that_is_placed_twice_is_noticed() {
    let twice = |plan: &mut Plan| plan.placements.push(plan.placements[3].clone());
    assert!(broken_rules(&lab(), twice).contains(&Rule::Task(0)));
}

#[test]
fn a_wrong_order_is_noticed() {
    assert!(broken_rules(&lab(), |plan| plan.placements.swap(0, 3)).contains(&Rule::OutOfOrder));
}

#[test]
fn a_job_that_is_left_out_is_noticed() {
    let rules = broken_rules(&lab(), |plan| drop(plan.placements.remove(2)));
    assert!(rules.contains(&Rule::PassedOver), "it would have fitted");
    assert!(rules.contains(&Rule::Keeps(0)), "and it holds no nodes");
}

#[test]
fn overtaking_a_hold_is_noticed() {
    let lab = lab();
    let mut planned = planned(&lab);
    let ShareChoice { node, group, gpus } = planned.plan.placements[3].shares[0];
    let violations = |planned: &Planned| lint(&lab.state, lab.now_ms, &Policy::default(), planned);
    let shares =
        vec![HeldShare { node, group, amounts: lab.state.nodes[node].facts.amounts, gpus }];
    planned.claims.holds = vec![Hold {
        job: JobId(2),
        kind: HoldKind::Waiting,
        shares,
        start_ms: None,
        until_ms: u64::MAX,
        placements_before: 3,
    }];
    let overtakes = Rule::Overtakes(node, JobId(2));
    assert!(violations(&planned).iter().any(|violation| violation.rule == overtakes));
    // The last job's hold constrains no placement.
    planned.claims.holds[0].job = JobId(3);
    assert!(violations(&planned).is_empty());
}

#[test]
fn a_job_that_is_not_pending_is_noticed() {
    let unknown = |plan: &mut Plan| plan.placements[3].job = JobId(99);
    assert!(broken_rules(&lab(), unknown).contains(&Rule::NotPending));
}

#[test]
fn throttles_limits_and_chains_are_noticed() {
    let mut lab = Lab::new();
    lab.join("a", 8, &[]);
    let mut plan = array(10);
    let tasks = TaskRange { first: 0, len: 10 };
    plan.array = Some(Array { tasks, running_max: Some(1), failures_max: None, shown: Vec::new() });
    lab.submit(plan);
    let again = |plan: &mut Plan| {
        let mut next = plan.placements[0].clone();
        next.tasks = vec![TaskRange::one(9)];
        plan.placements.push(next);
    };
    assert!(broken_rules(&lab, again).contains(&Rule::Throttle(0)));
    let empty = |plan: &mut Plan| plan.placements[0].tasks.clear();
    assert!(broken_rules(&lab, empty).contains(&Rule::Chain));
    let policy = Policy { chain_max: 1, ..Policy::default() };
    // One task has finished instantly, so the planner builds long chains.
    let first = lab.place(JobId(0), TaskRange::one(0), &[NodeId(0)]);
    lab.run_to_end(NodeId(0), first, ExitCause::Exited(0));
    let long = planned(&lab);
    let violations = lint(&lab.state, lab.now_ms, &policy, &long);
    assert_eq!(violations.first().map(|violation| &violation.rule), Some(&Rule::Chain));
}

#[test]
fn a_chain_of_long_tasks_is_noticed() {
    let mut lab = Lab::new();
    lab.join("a", 8, &[]);
    lab.submit(array(100));
    let two = |plan: &mut Plan| plan.placements[7].tasks = vec![TaskRange { first: 7, len: 2 }];
    assert!(broken_rules(&lab, two).contains(&Rule::Chain), "the task duration is not known yet");
    let first = lab.place(JobId(0), TaskRange::one(0), &[NodeId(0)]);
    lab.start(NodeId(0), first, 1);
    lab.wait(2_000);
    lab.exit(NodeId(0), first, ExitCause::Exited(0));
    let two = |plan: &mut Plan| plan.placements[6].tasks = vec![TaskRange { first: 7, len: 2 }];
    assert!(broken_rules(&lab, two).contains(&Rule::Chain));
}

#[test]
fn an_avoidable_copy_is_noticed() {
    let mut lab = Lab::new();
    for name in ["a", "b"] {
        let node = lab.join(name, 8, &[]);
        let busy = lab.submit(single());
        lab.place(busy, TaskRange::one(0), &[node]);
    }
    let key = LocalityKey(7);
    let bytes = 100 << 30;
    let keys = LocalityKeys { inputs: vec![key], packages: None, image: None };
    lab.submit(JobPlan { locality: Some(keys.into()), ..single() });
    let mut policy = Policy::default();
    policy.locality.tell(NodeId(1), vec![Kept { key, bytes }]);
    let violations = |planned: &Planned| lint(&lab.state, lab.now_ms, &policy, planned);
    let rules: Vec<Rule> =
        violations(&planned(&lab)).into_iter().map(|violation| violation.rule).collect();
    assert_eq!(rules, [Rule::Copies(NodeId(1))]);
    let budget = Budget::UNLIMITED;
    assert_eq!(
        violations(&plan(&mut Cache::default(), &lab.state, lab.now_ms, &policy, budget)),
        []
    );
}

#[test]
fn a_gang_with_two_gpu_models_is_noticed() {
    let mut lab = Lab::new();
    lab.join("a", 8, &["h100"]);
    lab.join("b", 8, &["a100"]);
    let mut plan = gang(1, 1);
    plan.shape.groups[0].nodes_max = 2;
    plan.shape.groups[0].gpus = with_gpus(1).shape.groups[0].gpus.clone();
    lab.submit(plan);
    let both = |plan: &mut Plan| {
        let Placement { shares, .. } = &mut plan.placements[0];
        let mut other = shares[0];
        other.node = NodeId(1 - other.node.0);
        shares.push(other);
    };
    assert!(broken_rules(&lab, both).contains(&Rule::Apart));
}

#[test]
fn taking_the_quota_of_a_waiting_job_is_noticed() {
    let mut lab = Lab::new();
    lab.join("a", 8, &["h100", "h100"]);
    lab.join("b", 8, &["h100"]);
    let busy = lab.submit(gang(1, 8));
    lab.place(busy, TaskRange::one(0), &[NodeId(0)]);
    let limit = HolderLimit { gpu_parts: Some(20_000), ..HolderLimit::default() };
    let set = Holder::SetLimit(LimitScope::Queue(lab.queue), Some(limit));
    lab.ok(lab.user(), Command::Holder(set));
    // This job needs the busy node, and the whole quota.
    lab.submit(with_gpus(2));
    let small = lab.submit(with_gpus(1));
    assert_eq!(broken_rules(&lab, |_| {}), []);
    let shares = vec![ShareChoice { node: NodeId(1), group: 0, gpus: devices([0]) }];
    let placement = Placement { job: small, tasks: vec![TaskRange::one(0)], shares };
    let lost = |rule: &Rule| matches!(rule, Rule::LosesLimit(_));
    assert!(broken_rules(&lab, |plan| plan.placements.push(placement)).iter().any(lost));
}
