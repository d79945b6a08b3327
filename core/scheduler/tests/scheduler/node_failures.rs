//! Nodes on which attempts fail: the next attempt runs elsewhere, and other jobs are not harmed.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::condition::ConditionKind;
use yard_common::id::*;
use yard_core::command::{Actor, Command, Condition, Grant, Inventory, NodeCommand, Role};
use yard_core::feature;
use yard_core::job::JobPlan;
use yard_core::limits::{CORDON_MS, FAILED_NODES_MAX, NODE_LOSSES_MAX};
use yard_scheduler::{Avoided, Budget, Cache, Constraint, Policy, explain, plan};

const FAILED: ExitCause = ExitCause::Exited(1);

/// Makes a job retry its tasks immediately.
fn with_retries(mut plan: JobPlan) -> JobPlan {
    (plan.retry.user, plan.retry.backoff_min_ms) = (100, 0);
    plan
}

/// Commits the next plan, and returns the new allocations with their first nodes.
fn schedule(lab: &mut Lab) -> Vec<(AllocationId, NodeId)> {
    let mut cache = Cache::default();
    let planned = plan(&mut cache, &lab.state, lab.now_ms, &Policy::default(), Budget::UNLIMITED);
    let before = lab.state.allocations.next_id();
    lab.ok(Actor::Leader, Command::Plan(planned.plan));
    let new = lab.state.allocations.iter().filter(|(id, _)| *id >= before);
    new.map(|(id, allocation)| (id, allocation.shares[0].node)).collect()
}

/// Starts exactly one attempt, fails it, and returns its node.
fn fail(lab: &mut Lab) -> NodeId {
    let started = schedule(lab);
    let [(allocation, node)] = started[..] else { panic!("not one start: {started:?}") };
    lab.run_to_end(node, allocation, FAILED);
    node
}

#[test]
fn a_failing_task_tries_every_node_before_reusing_one() {
    let mut lab = Lab::new();
    let mut nodes: Vec<_> = (0..4).map(|index| lab.join(&format!("n{index}"), 4, &[])).collect();
    lab.submit(with_retries(single()));
    let mut tried: Vec<_> = (0..4).map(|_| fail(&mut lab)).collect();
    tried.sort_unstable();
    nodes.sort_unstable();
    assert_eq!(tried, nodes);
    fail(&mut lab);
}

#[test]
fn an_avoided_node_is_used_if_no_other_is_free() {
    let mut lab = Lab::new();
    let bad = lab.join("bad", 1, &[]);
    let busy = lab.join("busy", 1, &[]);
    let job = lab.submit(with_retries(single()));
    let other = lab.submit(single());
    lab.place(other, TaskRange::one(0), &[busy]);
    assert_eq!((fail(&mut lab), fail(&mut lab)), (bad, bad));
    let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
    assert_eq!(explanation.reason(), None, "it starts immediately: {explanation:?}");
}

#[test]
fn a_gang_avoids_the_node_of_the_rank_that_failed_first() {
    let mut lab = Lab::new();
    let nodes: Vec<_> = (0..3).map(|index| lab.join(&format!("n{index}"), 4, &[])).collect();
    let job = lab.submit(with_retries(gang(2, 4)));
    let (allocation, _) = schedule(&mut lab)[0];
    for node in &nodes[..2] {
        lab.report(*node, allocation, yard_core::agent::ReportKind::Ready);
    }
    lab.start(nodes[0], allocation, 1);
    lab.start(nodes[1], allocation, 1);
    lab.exit(nodes[1], allocation, FAILED);
    lab.exit(nodes[0], allocation, ExitCause::Signaled(15));
    lab.reap(nodes[0], allocation);
    lab.reap(nodes[1], allocation);
    let (allocation, _) = schedule(&mut lab)[0];
    let shares = &lab.state.allocations[allocation].shares;
    let held: Vec<_> = shares.iter().map(|share| share.node).collect();
    assert_eq!(held, [nodes[0], nodes[2]], "{:?}", lab.state.jobs[job].failures);
}

#[test]
fn the_explanation_names_the_avoided_node() {
    let mut lab = Lab::new();
    let node = lab.join("n3", 1, &[]);
    let mut plan = with_retries(single());
    plan.retry.backoff_min_ms = 10_000;
    let job = lab.submit(plan);
    fail(&mut lab);
    let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
    let avoided = Avoided { node, attempt: Some(AttemptNumber(1)), is_bad: false };
    let avoids = Constraint::Avoids(vec![avoided]);
    assert_eq!(explanation.constraints.last(), Some(&avoids), "{explanation:?}");
}

#[test]
fn the_failure_record_of_a_job_is_limited_to_a_few_nodes() {
    let mut lab = Lab::new();
    let nodes: Vec<_> = (0..12).map(|index| lab.join(&format!("n{index}"), 4, &[])).collect();
    let job = lab.submit(array(1_000_000));
    for index in 0..100 {
        let node = nodes[index as usize % nodes.len()];
        let allocation = lab.place(job, TaskRange::one(index), &[node]);
        lab.run_to_end(node, allocation, FAILED);
    }
    let known = |lab: &Lab| {
        let failures = lab.state.jobs[job].failures.clone().unwrap_or_default();
        failures.all().iter().map(|failure| failure.node).collect::<Vec<_>>()
    };
    assert_eq!(known(&lab).len(), FAILED_NODES_MAX);
    // Succeeding on a node clears its failure record.
    let node = nodes[3];
    assert!(known(&lab).contains(&node));
    let allocation = lab.place(job, TaskRange::one(100), &[node]);
    lab.run_to_end(node, allocation, ExitCause::Exited(0));
    assert!(!known(&lab).contains(&node));
}

#[test]
fn a_requeue_or_an_expired_lease_blames_no_node() {
    for cause in [ExitCause::Requeued, ExitCause::Lost(LostReason::LeaseExpired)] {
        let mut lab = Lab::new();
        let node = lab.join("n0", 1, &[]);
        let job = lab.submit(single());
        let allocation = lab.place(job, TaskRange::one(0), &[node]);
        lab.run_to_end(node, allocation, cause);
        assert_eq!(lab.state.jobs[job].failures, None, "{cause}");
    }
}

#[test]
fn a_full_disk_cordons_no_node_once_nodes_report_disk_pressure() {
    for level in [1, 2] {
        let mut lab = Lab::at_level(FeatureLevel(level));
        let node = lab.join("n0", 4, &[]);
        for _ in 0..4 {
            let job = lab.submit(single());
            let allocation = lab.place(job, TaskRange::one(0), &[node]);
            lab.run_to_end(node, allocation, ExitCause::PrepareFailed(PrepareStep::Disk));
            let tries = lab.state.jobs[job].tasks.get(0).map(|task| task.tries.user);
            assert_eq!(tries, Some(0), "its user pays nothing");
            if lab.state.nodes[node].cordoned {
                break;
            }
        }
        assert_eq!(lab.state.nodes[node].cordoned, level == 1);
    }
}

/// With a disk quota or a separate job disk, the node seems healthy while every job fails there.
#[test]
fn an_unreported_full_disk_cordons_the_node() {
    for is_seen in [true, false] {
        let mut lab = Lab::at_level(feature::REQUIRED_PATHS);
        let node = lab.join("n0", 8, &[]);
        let jobs: Vec<_> = (0..4).map(|_| lab.submit(single())).collect();
        let place = |job: &JobId| lab.place(*job, TaskRange::one(0), &[node]);
        let allocations: Vec<_> = jobs.iter().map(place).collect();
        if is_seen {
            let kind = ConditionKind::DiskPressure;
            let why = String::new();
            let until_boot = false;
            let condition = Condition { kind, device: None, since_wall_ms: 1, why, until_boot };
            let node = &mut lab.state.nodes[node];
            let mut facts = Inventory::clone(&node.facts);
            facts.conditions.push(condition);
            (node.facts, node.unwell) = (facts.into(), true);
        }
        for allocation in allocations {
            lab.run_to_end(node, allocation, ExitCause::PrepareFailed(PrepareStep::Disk));
            lab.now_ms += 60_000;
        }
        assert_eq!(lab.state.nodes[node].cordoned, !is_seen);
    }
}

/// Runs an array to completion, one task per node at a time. Tasks on `bad` fail, and exit before
/// all others. Returns the number of failed tasks.
fn run_array(lab: &mut Lab, job: JobId, bad: NodeId) -> u32 {
    let mut running = Vec::new();
    while lab.state.jobs[job].ended.is_none() {
        lab.now_ms += 10;
        running.extend(schedule(lab));
        let first = running.iter().position(|(_, node)| *node == bad).unwrap_or(0);
        let (allocation, node) = running.remove(first);
        let cause = if node == bad { FAILED } else { ExitCause::Exited(0) };
        let tasks = lab.state.allocations[allocation].left().len();
        (0..tasks).for_each(|_| {
            lab.start(node, allocation, 1);
            lab.exit(node, allocation, cause);
        });
        lab.reap(node, allocation);
    }
    lab.state.jobs[job].tasks.counts().of(yard_common::state::TaskState::Failed)
}

#[test]
fn an_array_loses_few_tasks_to_a_node_that_fails_them_all() {
    let mut lab = Lab::new();
    let nodes: Vec<_> = (0..4).map(|index| lab.join(&format!("n{index}"), 1, &[])).collect();
    let job = lab.submit(array(100));
    assert!(run_array(&mut lab, job, nodes[2]) <= 4);
    assert!(!lab.state.nodes[nodes[2]].cordoned, "one job is no evidence");
}

/// A job fails on one node and then succeeds on another.
fn fails_on(lab: &mut Lab, actor: Actor, bad: NodeId, good: NodeId, cause: ExitCause) {
    let job = lab.submit_as(actor, with_retries(single()));
    for (node, cause) in [(bad, cause), (good, ExitCause::Exited(0))] {
        let allocation = lab.place(job, TaskRange::one(0), &[node]);
        lab.run_to_end(node, allocation, cause);
        lab.wait(1_000);
    }
}

fn users(lab: &mut Lab) -> [Actor; 2] {
    let grants = || vec![Grant { workspace: None, role: Role::Admin }];
    [lab.add_user("ann", grants()), lab.add_user("bob", grants())]
}

#[test]
fn a_node_is_cordoned_if_jobs_of_two_users_fail_only_there() {
    for cause in [FAILED, ExitCause::Signaled(11), ExitCause::PrepareFailed(PrepareStep::Mount)] {
        let mut lab = Lab::new();
        let [ann, bob] = users(&mut lab);
        let bad = lab.join("bad", 4, &[]);
        let good = lab.join("good", 4, &[]);
        fails_on(&mut lab, ann, bad, good, cause);
        fails_on(&mut lab, ann, bad, good, cause);
        assert!(!lab.state.nodes[bad].cordoned, "one user alone: {cause}");
        fails_on(&mut lab, bob, bad, good, cause);
        let cordon = lab.state.nodes[bad].cordon.clone().expect("it is cordoned");
        assert!(cordon.reason.contains("succeeded elsewhere"), "{}", cordon.reason);
        assert!(!lab.state.nodes[good].cordoned);
    }
}

#[test]
fn two_jobs_of_the_only_user_suffice_to_cordon_a_node() {
    let mut lab = Lab::new();
    let bad = lab.join("bad", 4, &[]);
    let good = lab.join("good", 4, &[]);
    let user = lab.user();
    fails_on(&mut lab, user, bad, good, FAILED);
    assert!(!lab.state.nodes[bad].cordoned);
    fails_on(&mut lab, user, bad, good, FAILED);
    assert!(lab.state.nodes[bad].cordoned);
}

#[test]
fn jobs_that_fail_everywhere_blame_no_node() {
    let mut lab = Lab::new();
    let actors = users(&mut lab);
    let nodes: Vec<_> = (0..4).map(|index| lab.join(&format!("n{index}"), 4, &[])).collect();
    for index in 0..20 {
        let mut plan = with_retries(single());
        plan.retry.user = 5;
        let job = lab.submit_as(actors[index % 2], plan);
        while lab.state.jobs[job].ended.is_none() {
            fail(&mut lab);
        }
    }
    assert!(nodes.iter().all(|node| !lab.state.nodes[*node].cordoned));
}

#[test]
fn a_brief_file_share_outage_cordons_no_node() {
    let mut lab = Lab::new();
    let actors = users(&mut lab);
    let nodes: Vec<_> = (0..4).map(|index| lab.join(&format!("n{index}"), 4, &[])).collect();
    let jobs = (0..8).map(|index| lab.submit_as(actors[index / 4], with_retries(single())));
    let jobs: Vec<_> = jobs.collect();
    let run = |lab: &mut Lab, index: usize, job: JobId, cause| {
        let node = nodes[index % 4];
        assert_eq!(lab.state.nodes[node].cordon, None);
        let allocation = lab.place(job, TaskRange::one(0), &[node]);
        lab.run_to_end(node, allocation, cause);
    };
    jobs.iter().enumerate().for_each(|(index, job)| run(&mut lab, index, *job, FAILED));
    // No job has succeeded on the last node yet when its jobs succeed elsewhere.
    for index in [3, 7, 0, 4, 1, 5, 2, 6] {
        run(&mut lab, index + 1, jobs[index], ExitCause::Exited(0));
    }
    assert!(nodes.iter().all(|node| !lab.state.nodes[*node].cordoned));
}

/// Loses a node while it runs a job, and brings it back.
fn lose_one(lab: &mut Lab, node: NodeId) {
    let job = lab.submit(single());
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.start(node, allocation, 1);
    lab.lose(node);
    lab.bring_back(node);
    lab.reap(node, allocation);
    lab.wait(10_000);
}

#[test]
fn a_repeatedly_lost_node_is_cordoned() {
    let mut lab = Lab::new();
    let nodes: Vec<_> = (0..4).map(|index| lab.join(&format!("n{index}"), 4, &[])).collect();
    (0..NODE_LOSSES_MAX).for_each(|_| lose_one(&mut lab, nodes[0]));
    let cordon = lab.state.nodes[nodes[0]].cordon.clone().expect("it is cordoned");
    assert_eq!(&*cordon.reason, "lost 3 times within 10 minutes, with what ran here");
    lab.ok(lab.user(), Command::Node(NodeCommand::Undrain(nodes[0])));
    lose_one(&mut lab, nodes[0]);
    assert!(!lab.state.nodes[nodes[0]].cordoned, "the count starts again");
}

#[test]
fn a_network_failure_cordons_no_node() {
    let mut lab = Lab::new();
    let nodes: Vec<_> = (0..4).map(|index| lab.join(&format!("n{index}"), 4, &[])).collect();
    for _ in 0..2 * NODE_LOSSES_MAX {
        nodes.iter().for_each(|node| lose_one(&mut lab, *node));
    }
    assert!(nodes.iter().all(|node| !lab.state.nodes[*node].cordoned));
    let mut lab = Lab::new();
    let only = lab.join("n0", 4, &[]);
    (0..2 * NODE_LOSSES_MAX).for_each(|_| lose_one(&mut lab, only));
    assert!(!lab.state.nodes[only].cordoned, "nothing would run at all");
}

#[test]
fn a_coordinator_outage_blames_no_node() {
    let mut lab = Lab::new();
    let actors = users(&mut lab);
    let nodes: Vec<_> = (0..4).map(|index| lab.join(&format!("n{index}"), 4, &[])).collect();
    for _ in 0..5 {
        let jobs = (0..8).map(|index| lab.submit_as(actors[index % 2], with_retries(single())));
        let jobs: Vec<_> = jobs.collect();
        let held: Vec<_> = { jobs.iter().enumerate() }
            .map(|(index, job)| {
                (nodes[index % 4], lab.place(*job, TaskRange::one(0), &[nodes[index % 4]]))
            })
            .collect();
        held.iter().for_each(|(node, allocation)| lab.start(*node, *allocation, 1));
        lab.wait(75_000);
        for (node, allocation) in held {
            lab.exit(node, allocation, ExitCause::Lost(LostReason::LeaseExpired));
            lab.reap(node, allocation);
        }
        lab.wait(300_000);
        for (allocation, node) in schedule(&mut lab) {
            lab.run_to_end(node, allocation, ExitCause::Exited(0));
        }
    }
    assert!(nodes.iter().all(|node| !lab.state.nodes[*node].cordoned));
}

/// Reports a boot id and an address for a node. The agents of a cloned machine and of its original
/// report as one node.
fn report_boot(lab: &mut Lab, node: NodeId, boot: BootId, address: &str) {
    let mut inventory = (*lab.state.nodes[node].facts).clone();
    (inventory.boot, inventory.address) = (boot, address.into());
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    lab.wait(5_000);
}

#[test]
fn alternating_boot_ids_reveal_a_cloned_machine() {
    let mut lab = Lab::new();
    let node = lab.join("n0", 4, &[]);
    let [one, two] = [1, 2].map(BootId::from_u128);
    report_boot(&mut lab, node, two, "copy");
    // An agent renames its boot if the cluster's record is ahead of its own.
    report_boot(&mut lab, node, two.renamed(7), "copy");
    assert!(!lab.state.nodes[node].cordoned, "so far it is one that booted");
    report_boot(&mut lab, node, one.renamed(8), "n0");
    let cordon = lab.state.nodes[node].cordon.clone().expect("it is cordoned");
    assert_eq!(cordon.machines, Some(["n0".into(), "copy".into()]), "{}", cordon.reason);
    // The node stays cordoned as long as the boots alternate.
    for turn in 0..200 {
        let (boot, address) = if turn % 2 == 0 { (two, "copy") } else { (one, "n0") };
        report_boot(&mut lab, node, boot.renamed(turn), address);
    }
    assert_eq!(lab.state.nodes[node].check, 0);
    lab.wait(CORDON_MS);
    assert_eq!(lab.state.nodes[node].check, 1, "then it comes back by a check, as any other");
}

#[test]
fn a_rebooting_node_is_not_mistaken_for_a_clone() {
    let mut lab = Lab::new();
    let node = lab.join("n0", 4, &[]);
    for boot in 2..20 {
        report_boot(&mut lab, node, BootId::from_u128(boot), "n0");
        report_boot(&mut lab, node, BootId::from_u128(boot).renamed(1), "n0");
        report_boot(&mut lab, node, BootId::from_u128(boot).renamed(2), "n0");
    }
    assert!(!lab.state.nodes[node].cordoned);
}
