//! Tests that the plan linter detects invalid plans.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::command::{Command, Holder, HolderLimit, LimitScope, Placement, Plan, ShareChoice};
use yard_core::fit::Unfit;
use yard_core::job::{Array, JobPlan};
use yard_core::locality::{Kept, LocalityKey, LocalityKeys};
use yard_scheduler::{Budget, Cache, HeldShare, Hold, HoldKind, Planned, Policy, Rule, lint, plan};

/// Three nodes on which all four pending jobs fit: a gang, a job with GPUs, another gang, and a
/// small job.
fn lab() -> Lab {
    let mut cluster = Lab::new();
    for name in ["a", "b", "c"] {
        cluster.join(name, 8, &["h100", "h100"]);
    }
    cluster.submit(gang(2, 6));
    cluster.submit(with_gpus(2));
    cluster.submit(gang(3, 1));
    cluster.submit(single());
    cluster
}

fn planned(cluster: &Lab) -> Planned {
    let mut cache = Cache::default();
    plan(&mut cache, &cluster.state, cluster.now_ms, &Policy::default(), Budget::UNLIMITED)
}

/// The violations of the next plan after `change` is applied to it.
fn broken_rules(cluster: &Lab, change: impl FnOnce(&mut Plan)) -> Vec<Rule> {
    let mut result = planned(cluster);
    change(&mut result.plan);
    let violations = lint(&cluster.state, cluster.now_ms, &Policy::default(), &result);
    violations.into_iter().map(|violation| violation.rule).collect()
}

#[test]
fn a_sound_plan_breaks_no_rule() {
    let cluster = lab();
    assert_eq!(planned(&cluster).plan.placements.len(), 4);
    assert_eq!(broken_rules(&cluster, |_| {}), []);
}

#[test]
fn half_a_gang_is_noticed() {
    let drop_node = |plan: &mut Plan| plan.placements[0].shares.truncate(1);
    assert!(broken_rules(&lab(), drop_node).contains(&Rule::Group(0)));
    let repeat_node = |plan: &mut Plan| plan.placements[0].shares[1] = plan.placements[0].shares[0];
    assert!(broken_rules(&lab(), repeat_node).contains(&Rule::Group(0)));
}

#[test]
fn a_share_that_does_not_fit_is_noticed() {
    let grant_one_gpu = |plan: &mut Plan| plan.placements[1].shares[0].gpus = devices([0]);
    let is_gpu_mismatch = |kind: &Rule| matches!(kind, Rule::Unfit(_, Unfit::Gpus));
    assert!(broken_rules(&lab(), grant_one_gpu).iter().any(is_gpu_mismatch));
}

#[test]
fn a_task_that_is_placed_twice_is_noticed() {
    let repeat_placement = |plan: &mut Plan| plan.placements.push(plan.placements[3].clone());
    assert!(broken_rules(&lab(), repeat_placement).contains(&Rule::Task(0)));
}

#[test]
fn a_wrong_order_is_noticed() {
    assert!(broken_rules(&lab(), |plan| plan.placements.swap(0, 3)).contains(&Rule::OutOfOrder));
}

#[test]
fn a_job_that_is_left_out_is_noticed() {
    let violation_kinds = broken_rules(&lab(), |plan| drop(plan.placements.remove(2)));
    assert!(violation_kinds.contains(&Rule::PassedOver), "the job would have fit");
    assert!(violation_kinds.contains(&Rule::Keeps(0)), "the job holds no nodes");
}

#[test]
fn overtaking_a_hold_is_noticed() {
    let cluster = lab();
    let mut result = planned(&cluster);
    let ShareChoice { node, group: group_index, gpus } = result.plan.placements[3].shares[0];
    let violations =
        |result: &Planned| lint(&cluster.state, cluster.now_ms, &Policy::default(), result);
    let assignments = vec![HeldShare {
        node,
        group: group_index,
        amounts: cluster.state.nodes[node].facts.amounts,
        gpus,
    }];
    result.claims.holds = vec![Hold {
        job: JobId(2),
        kind: HoldKind::Waiting,
        shares: assignments,
        start_ms: None,
        until_ms: u64::MAX,
        placements_before: 3,
    }];
    let overtakes = Rule::Overtakes(node, JobId(2));
    assert!(violations(&result).iter().any(|violation| violation.rule == overtakes));
    // The last job's hold constrains no placement.
    result.claims.holds[0].job = JobId(3);
    assert!(violations(&result).is_empty());
}

#[test]
fn a_job_that_is_not_pending_is_noticed() {
    let place_unknown_job = |plan: &mut Plan| plan.placements[3].job = JobId(99);
    assert!(broken_rules(&lab(), place_unknown_job).contains(&Rule::NotPending));
}

#[test]
fn throttles_limits_and_chains_are_noticed() {
    let mut cluster = Lab::new();
    cluster.join("a", 8, &[]);
    let mut compiled = array(10);
    let tasks = TaskRange { first: 0, len: 10 };
    compiled.array =
        Some(Array { tasks, running_max: Some(1), failures_max: None, shown: Vec::new() });
    cluster.submit(compiled);
    let add_second_task = |plan: &mut Plan| {
        let mut second_placement = plan.placements[0].clone();
        second_placement.tasks = vec![TaskRange::one(9)];
        plan.placements.push(second_placement);
    };
    assert!(broken_rules(&cluster, add_second_task).contains(&Rule::Throttle(0)));
    let clear_tasks = |plan: &mut Plan| plan.placements[0].tasks.clear();
    assert!(broken_rules(&cluster, clear_tasks).contains(&Rule::Chain));
    let inputs = Policy { chain_max: 1, ..Policy::default() };
    // One task has finished instantly, so the scheduler builds long chains.
    let first_allocation = cluster.place(JobId(0), TaskRange::one(0), &[NodeId(0)]);
    cluster.run_to_end(NodeId(0), first_allocation, ExitCause::Exited(0));
    let with_long_chains = planned(&cluster);
    let violations = lint(&cluster.state, cluster.now_ms, &inputs, &with_long_chains);
    assert_eq!(violations.first().map(|violation| &violation.rule), Some(&Rule::Chain));
}

#[test]
fn a_chain_of_long_tasks_is_noticed() {
    let mut cluster = Lab::new();
    cluster.join("a", 8, &[]);
    cluster.submit(array(100));
    let chain_two_tasks =
        |plan: &mut Plan| plan.placements[7].tasks = vec![TaskRange { first: 7, len: 2 }];
    assert!(
        broken_rules(&cluster, chain_two_tasks).contains(&Rule::Chain),
        "the task duration is not known yet"
    );
    let first_allocation = cluster.place(JobId(0), TaskRange::one(0), &[NodeId(0)]);
    cluster.start(NodeId(0), first_allocation, 1);
    cluster.wait(2_000);
    cluster.exit(NodeId(0), first_allocation, ExitCause::Exited(0));
    let chain_two_tasks =
        |plan: &mut Plan| plan.placements[6].tasks = vec![TaskRange { first: 7, len: 2 }];
    assert!(broken_rules(&cluster, chain_two_tasks).contains(&Rule::Chain));
}

#[test]
fn an_avoidable_copy_is_noticed() {
    let mut cluster = Lab::new();
    for name in ["a", "b"] {
        let node = cluster.join(name, 8, &[]);
        let running_job = cluster.submit(single());
        cluster.place(running_job, TaskRange::one(0), &[node]);
    }
    let key = LocalityKey(7);
    let bytes = 100 << 30;
    let keys = LocalityKeys { inputs: vec![key], packages: None, image: None };
    cluster.submit(JobPlan { locality: Some(keys.into()), ..single() });
    let mut inputs = Policy::default();
    inputs.locality.tell(NodeId(1), vec![Kept { key, bytes }]);
    let violations = |result: &Planned| lint(&cluster.state, cluster.now_ms, &inputs, result);
    let violation_kinds: Vec<Rule> =
        violations(&planned(&cluster)).into_iter().map(|violation| violation.rule).collect();
    assert_eq!(violation_kinds, [Rule::Copies(NodeId(1))]);
    let budget = Budget::UNLIMITED;
    assert_eq!(
        violations(&plan(&mut Cache::default(), &cluster.state, cluster.now_ms, &inputs, budget)),
        []
    );
}

#[test]
fn a_gang_with_two_gpu_models_is_noticed() {
    let mut cluster = Lab::new();
    cluster.join("a", 8, &["h100"]);
    cluster.join("b", 8, &["a100"]);
    let mut compiled = gang(1, 1);
    compiled.shape.groups[0].nodes_max = 2;
    compiled.shape.groups[0].gpus = with_gpus(1).shape.groups[0].gpus.clone();
    cluster.submit(compiled);
    let add_other_node = |plan: &mut Plan| {
        let Placement { shares: assignments, .. } = &mut plan.placements[0];
        let mut other_assignment = assignments[0];
        other_assignment.node = NodeId(1 - other_assignment.node.0);
        assignments.push(other_assignment);
    };
    assert!(broken_rules(&cluster, add_other_node).contains(&Rule::Apart));
}

#[test]
fn taking_the_quota_of_a_waiting_job_is_noticed() {
    let mut cluster = Lab::new();
    cluster.join("a", 8, &["h100", "h100"]);
    cluster.join("b", 8, &["h100"]);
    let running_job = cluster.submit(gang(1, 8));
    cluster.place(running_job, TaskRange::one(0), &[NodeId(0)]);
    let quota = HolderLimit { gpu_parts: Some(20_000), ..HolderLimit::default() };
    let set_quota = Holder::SetLimit(LimitScope::Queue(cluster.queue), Some(quota));
    cluster.ok(cluster.user(), Command::Holder(set_quota));
    // This job needs the busy node, and the whole quota.
    cluster.submit(with_gpus(2));
    let small_job = cluster.submit(with_gpus(1));
    assert_eq!(broken_rules(&cluster, |_| {}), []);
    let assignments = vec![ShareChoice { node: NodeId(1), group: 0, gpus: devices([0]) }];
    let placement =
        Placement { job: small_job, tasks: vec![TaskRange::one(0)], shares: assignments };
    let is_lost_quota = |kind: &Rule| matches!(kind, Rule::LosesLimit(_));
    assert!(
        broken_rules(&cluster, |plan| plan.placements.push(placement)).iter().any(is_lost_quota)
    );
}
