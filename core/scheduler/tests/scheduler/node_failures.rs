//! Nodes on which attempts fail: the next attempt runs elsewhere, and other jobs are not harmed.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::condition::ConditionKind;
use yard_common::id::*;
use yard_core::command::{Actor, Command, Condition, Inventory, NodeCommand, Role, RoleGrant};
use yard_core::feature;
use yard_core::job::CompiledJob;
use yard_core::limits::{AVOIDED_NODES_MAX, CORDON_DURATION_MS, NODE_LOSSES_MAX};
use yard_scheduler::{AvoidedNode, Cache, Constraint, SchedulerInputs, WorkBudget, explain, plan};

const EXIT_FAILURE: ExitCause = ExitCause::Exited(1);
const FIRST_TASK_INDEX: TaskIndex = 0;
const ONE_CPU: u64 = 1;
const FOUR_CPUS: u64 = 4;
const EIGHT_CPUS: u64 = 8;
const NO_GPUS: &[&str] = &[];
const ONE_TASK: u32 = 1;

/// Gives a job 100 retries, without backoff.
fn with_retries(mut compiled: CompiledJob) -> CompiledJob {
    compiled.retry.user = 100;
    compiled.retry.backoff_min_ms = 0;
    compiled
}

/// Commits the next plan, and returns the new allocations with their first nodes.
pub(crate) fn schedule(cluster: &mut TestCluster) -> Vec<(AllocationId, NodeId)> {
    let mut cache = Cache::default();
    let result = plan(
        &mut cache,
        &cluster.state,
        cluster.now_ms,
        &SchedulerInputs::default(),
        WorkBudget::UNLIMITED,
    );
    let first_new_id = cluster.state.allocations.next_id();
    cluster.apply_ok(Actor::Leader, Command::Plan(result.plan));
    let new_allocations = cluster.state.allocations.iter().filter(|(id, _)| *id >= first_new_id);
    new_allocations.map(|(id, allocation)| (id, allocation.assignments[0].node)).collect()
}

/// Starts exactly one attempt, fails it, and returns its node.
fn start_and_fail_attempt(cluster: &mut TestCluster) -> NodeId {
    let new_allocations = schedule(cluster);
    let [(allocation, node)] = new_allocations[..] else {
        panic!("expected one attempt: {new_allocations:?}")
    };
    cluster.run_to_end(node, allocation, EXIT_FAILURE);
    node
}

#[test]
fn a_failing_task_tries_every_node_before_reusing_one() {
    let mut cluster = TestCluster::new();
    let mut nodes: Vec<_> =
        (0..4).map(|index| cluster.join_node(&format!("n{index}"), FOUR_CPUS, NO_GPUS)).collect();
    cluster.submit(with_retries(single_task_job()));
    let mut tried_nodes: Vec<_> = (0..4).map(|_| start_and_fail_attempt(&mut cluster)).collect();
    tried_nodes.sort_unstable();
    nodes.sort_unstable();
    assert_eq!(tried_nodes, nodes);
    // Once all nodes are tried, the task still starts.
    start_and_fail_attempt(&mut cluster);
}

#[test]
fn an_avoided_node_is_used_if_no_other_is_free() {
    let mut cluster = TestCluster::new();
    let bad_node = cluster.join_node("bad", ONE_CPU, NO_GPUS);
    let busy_node = cluster.join_node("busy", ONE_CPU, NO_GPUS);
    let job = cluster.submit(with_retries(single_task_job()));
    let other_job = cluster.submit(single_task_job());
    cluster.place(other_job, TaskRange::one(0), &[busy_node]);
    assert_eq!(
        (start_and_fail_attempt(&mut cluster), start_and_fail_attempt(&mut cluster)),
        (bad_node, bad_node)
    );
    let explanation =
        explain(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), job, FIRST_TASK_INDEX)
            .unwrap();
    assert_eq!(explanation.reason(), None, "it starts immediately: {explanation:?}");
}

#[test]
fn a_gang_avoids_the_node_of_the_rank_that_failed_first() {
    let mut cluster = TestCluster::new();
    let nodes: Vec<_> =
        (0..3).map(|index| cluster.join_node(&format!("n{index}"), FOUR_CPUS, NO_GPUS)).collect();
    let gang_size = 2;
    let job = cluster.submit(with_retries(gang_of(gang_size, FOUR_CPUS)));
    let (allocation, _) = schedule(&mut cluster)[0];
    for node in &nodes[..2] {
        cluster.report(*node, allocation, yard_core::agent::ReportKind::Ready);
    }
    cluster.report_started(nodes[0], allocation, ONE_TASK);
    cluster.report_started(nodes[1], allocation, ONE_TASK);
    cluster.report_exited(nodes[1], allocation, EXIT_FAILURE);
    cluster.report_exited(nodes[0], allocation, ExitCause::Signaled(15));
    cluster.report_reaped(nodes[0], allocation);
    cluster.report_reaped(nodes[1], allocation);
    let (allocation, _) = schedule(&mut cluster)[0];
    let assignments = &cluster.state.allocations[allocation].assignments;
    let used_nodes: Vec<_> = assignments.iter().map(|assignment| assignment.node).collect();
    assert_eq!(used_nodes, [nodes[0], nodes[2]], "{:?}", cluster.state.jobs[job].failures_by_node);
}

#[test]
fn the_explanation_names_the_avoided_node() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("n3", ONE_CPU, NO_GPUS);
    let mut compiled = with_retries(single_task_job());
    compiled.retry.backoff_min_ms = 10_000;
    let job = cluster.submit(compiled);
    start_and_fail_attempt(&mut cluster);
    let explanation =
        explain(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), job, FIRST_TASK_INDEX)
            .unwrap();
    let avoided = AvoidedNode { node, attempt: Some(AttemptNumber(1)), is_excluded: false };
    let constraint = Constraint::AvoidedNodes(vec![avoided]);
    assert_eq!(explanation.constraints.last(), Some(&constraint), "{explanation:?}");
}

#[test]
fn the_failure_record_of_a_job_is_limited_to_a_few_nodes() {
    let mut cluster = TestCluster::new();
    let nodes: Vec<_> =
        (0..12).map(|index| cluster.join_node(&format!("n{index}"), FOUR_CPUS, NO_GPUS)).collect();
    let job = cluster.submit(array_of(1_000_000));
    for index in 0..100 {
        let node = nodes[index as usize % nodes.len()];
        let allocation = cluster.place(job, TaskRange::one(index), &[node]);
        cluster.run_to_end(node, allocation, EXIT_FAILURE);
    }
    let recorded_nodes = |cluster: &TestCluster| {
        let failures = cluster.state.jobs[job].failures_by_node.clone().unwrap_or_default();
        failures.records().iter().map(|failure| failure.node).collect::<Vec<_>>()
    };
    assert_eq!(recorded_nodes(&cluster).len(), AVOIDED_NODES_MAX);
    // Succeeding on a node clears its failure record.
    let node = nodes[3];
    assert!(recorded_nodes(&cluster).contains(&node));
    let allocation = cluster.place(job, TaskRange::one(100), &[node]);
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    assert!(!recorded_nodes(&cluster).contains(&node));
}

#[test]
fn a_requeue_or_an_expired_lease_blames_no_node() {
    for cause in [ExitCause::Requeued, ExitCause::Lost(LostReason::LeaseExpired)] {
        let mut cluster = TestCluster::new();
        let node = cluster.join_node("n0", ONE_CPU, NO_GPUS);
        let job = cluster.submit(single_task_job());
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        cluster.run_to_end(node, allocation, cause);
        assert_eq!(cluster.state.jobs[job].failures_by_node, None, "{cause}");
    }
}

#[test]
fn a_full_disk_does_not_cordon_a_node_that_still_has_time_to_report_disk_pressure() {
    // From feature level 2 on, a node gets time to report disk pressure, and all failures below
    // happen within that time. At level 1 it gets none, so repeated failures cordon it.
    for level in [1, 2] {
        let mut cluster = TestCluster::at_level(FeatureLevel(level));
        let node = cluster.join_node("n0", FOUR_CPUS, NO_GPUS);
        for _ in 0..4 {
            let job = cluster.submit(single_task_job());
            let allocation = cluster.place(job, TaskRange::one(0), &[node]);
            cluster.run_to_end(node, allocation, ExitCause::PrepareFailed(PrepareStep::Disk));
            let user_retries =
                cluster.state.jobs[job].tasks.get(0).map(|task| task.retry_counts.user);
            assert_eq!(user_retries, Some(0), "no user retry is spent");
            if cluster.state.nodes[node].is_cordoned {
                break;
            }
        }
        assert_eq!(cluster.state.nodes[node].is_cordoned, level == 1);
    }
}

/// With a disk quota or a separate job disk, a node reports no disk pressure although every job
/// fails there.
#[test]
fn an_unreported_full_disk_cordons_the_node() {
    for is_pressure_reported in [true, false] {
        let mut cluster = TestCluster::at_level(feature::replay::REQUIRED_PATHS);
        let node = cluster.join_node("n0", EIGHT_CPUS, NO_GPUS);
        let jobs: Vec<_> = (0..4).map(|_| cluster.submit(single_task_job())).collect();
        let place = |job: &JobId| cluster.place(*job, TaskRange::one(0), &[node]);
        let allocations: Vec<_> = jobs.iter().map(place).collect();
        if is_pressure_reported {
            let condition = Condition {
                kind: ConditionKind::DiskPressure,
                device_index: None,
                since_wall_ms: 1,
                reason: String::new(),
                persists_until_reboot: false,
            };
            let node = &mut cluster.state.nodes[node];
            let mut inventory = Inventory::clone(&node.inventory);
            inventory.conditions.push(condition);
            node.inventory = inventory.into();
            node.is_unhealthy = true;
        }
        for allocation in allocations {
            cluster.run_to_end(node, allocation, ExitCause::PrepareFailed(PrepareStep::Disk));
            cluster.now_ms += 60_000;
        }
        assert_eq!(cluster.state.nodes[node].is_cordoned, !is_pressure_reported);
    }
}

/// Runs an array to completion, one task per node at a time. Tasks on `bad_node` fail, and they
/// exit sooner than those on other nodes, so that node is always the first to be free. Returns the
/// number of failed tasks.
fn run_array_and_count_failures(cluster: &mut TestCluster, job: JobId, bad_node: NodeId) -> u32 {
    let mut running_attempts = Vec::new();
    while cluster.state.jobs[job].finished_at.is_none() {
        cluster.now_ms += 10;
        running_attempts.extend(schedule(cluster));
        let next_exit_index =
            running_attempts.iter().position(|(_, node)| *node == bad_node).unwrap_or(0);
        let (allocation, node) = running_attempts.remove(next_exit_index);
        let cause = if node == bad_node { EXIT_FAILURE } else { ExitCause::Exited(0) };
        let task_count = cluster.state.allocations[allocation].remaining_chain().len();
        (0..task_count).for_each(|_| {
            cluster.report_started(node, allocation, ONE_TASK);
            cluster.report_exited(node, allocation, cause);
        });
        cluster.report_reaped(node, allocation);
    }
    cluster.state.jobs[job].tasks.counts().in_state(yard_common::state::TaskState::Failed)
}

#[test]
fn an_array_loses_few_tasks_to_a_node_that_fails_them_all() {
    let mut cluster = TestCluster::new();
    let nodes: Vec<_> =
        (0..4).map(|index| cluster.join_node(&format!("n{index}"), ONE_CPU, NO_GPUS)).collect();
    let job = cluster.submit(array_of(100));
    assert!(run_array_and_count_failures(&mut cluster, job, nodes[2]) <= 4);
    assert!(!cluster.state.nodes[nodes[2]].is_cordoned, "failures of one job do not cordon a node");
}

/// Submits a job that fails on `bad_node`, and then succeeds on `good_node`.
fn fail_then_succeed_elsewhere(
    cluster: &mut TestCluster,
    actor: Actor,
    bad_node: NodeId,
    good_node: NodeId,
    cause: ExitCause,
) {
    let job = cluster.submit_as(actor, with_retries(single_task_job()));
    for (node, cause) in [(bad_node, cause), (good_node, ExitCause::Exited(0))] {
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        cluster.run_to_end(node, allocation, cause);
        cluster.advance_time(1_000);
    }
}

fn add_two_users(cluster: &mut TestCluster) -> [Actor; 2] {
    let grants = || vec![RoleGrant { workspace: None, role: Role::Admin }];
    [cluster.add_user("ann", grants()), cluster.add_user("bob", grants())]
}

#[test]
fn a_node_is_cordoned_if_jobs_of_two_users_fail_only_there() {
    for cause in
        [EXIT_FAILURE, ExitCause::Signaled(11), ExitCause::PrepareFailed(PrepareStep::Mount)]
    {
        let mut cluster = TestCluster::new();
        let [ann, bob] = add_two_users(&mut cluster);
        let bad_node = cluster.join_node("bad", FOUR_CPUS, NO_GPUS);
        let good_node = cluster.join_node("good", FOUR_CPUS, NO_GPUS);
        fail_then_succeed_elsewhere(&mut cluster, ann, bad_node, good_node, cause);
        fail_then_succeed_elsewhere(&mut cluster, ann, bad_node, good_node, cause);
        assert!(!cluster.state.nodes[bad_node].is_cordoned, "one user alone: {cause}");
        fail_then_succeed_elsewhere(&mut cluster, bob, bad_node, good_node, cause);
        let cordon = cluster.state.nodes[bad_node].cordon_details.clone().expect("it is cordoned");
        assert!(cordon.reason_key.contains("succeeded elsewhere"), "{}", cordon.reason_key);
        assert!(!cluster.state.nodes[good_node].is_cordoned);
    }
}

#[test]
fn two_jobs_of_the_only_user_suffice_to_cordon_a_node() {
    let mut cluster = TestCluster::new();
    let bad_node = cluster.join_node("bad", FOUR_CPUS, NO_GPUS);
    let good_node = cluster.join_node("good", FOUR_CPUS, NO_GPUS);
    let user = cluster.admin_actor();
    fail_then_succeed_elsewhere(&mut cluster, user, bad_node, good_node, EXIT_FAILURE);
    assert!(!cluster.state.nodes[bad_node].is_cordoned);
    fail_then_succeed_elsewhere(&mut cluster, user, bad_node, good_node, EXIT_FAILURE);
    assert!(cluster.state.nodes[bad_node].is_cordoned);
}

#[test]
fn jobs_that_fail_everywhere_blame_no_node() {
    let mut cluster = TestCluster::new();
    let actors = add_two_users(&mut cluster);
    let nodes: Vec<_> =
        (0..4).map(|index| cluster.join_node(&format!("n{index}"), FOUR_CPUS, NO_GPUS)).collect();
    for index in 0..20 {
        let mut compiled = with_retries(single_task_job());
        compiled.retry.user = 5;
        let job = cluster.submit_as(actors[index % 2], compiled);
        while cluster.state.jobs[job].finished_at.is_none() {
            start_and_fail_attempt(&mut cluster);
        }
    }
    assert!(nodes.iter().all(|node| !cluster.state.nodes[*node].is_cordoned));
}

#[test]
fn a_brief_file_share_outage_cordons_no_node() {
    let mut cluster = TestCluster::new();
    let actors = add_two_users(&mut cluster);
    let nodes: Vec<_> =
        (0..4).map(|index| cluster.join_node(&format!("n{index}"), FOUR_CPUS, NO_GPUS)).collect();
    let jobs =
        (0..8).map(|index| cluster.submit_as(actors[index / 4], with_retries(single_task_job())));
    let jobs: Vec<_> = jobs.collect();
    let run_on = |cluster: &mut TestCluster, node_index: usize, job: JobId, cause| {
        let node = nodes[node_index % 4];
        assert_eq!(cluster.state.nodes[node].cordon_details, None);
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        cluster.run_to_end(node, allocation, cause);
    };
    jobs.iter()
        .enumerate()
        .for_each(|(index, job)| run_on(&mut cluster, index, *job, EXIT_FAILURE));
    // Each job is retried on the next node. Jobs 3 and 7, which failed on the last node, are
    // retried first, so they succeed elsewhere before any job has succeeded on that node.
    for index in [3, 7, 0, 4, 1, 5, 2, 6] {
        run_on(&mut cluster, index + 1, jobs[index], ExitCause::Exited(0));
    }
    assert!(nodes.iter().all(|node| !cluster.state.nodes[*node].is_cordoned));
}

/// Marks a node `Lost` while it runs a job, and then lets it reconnect.
fn lose_and_recover_node(cluster: &mut TestCluster, node: NodeId) {
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.mark_lost(node);
    cluster.mark_reachable(node);
    cluster.report_reaped(node, allocation);
    cluster.advance_time(10_000);
}

#[test]
fn a_repeatedly_lost_node_is_cordoned() {
    let mut cluster = TestCluster::new();
    let nodes: Vec<_> =
        (0..4).map(|index| cluster.join_node(&format!("n{index}"), FOUR_CPUS, NO_GPUS)).collect();
    (0..NODE_LOSSES_MAX).for_each(|_| lose_and_recover_node(&mut cluster, nodes[0]));
    let cordon =
        cluster.state.nodes[nodes[0]].cordon_details.clone().expect("the node is cordoned");
    assert_eq!(&*cordon.reason_key, "lost 3 times within 10 minutes, with what ran here");
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Undrain(nodes[0])));
    lose_and_recover_node(&mut cluster, nodes[0]);
    assert!(!cluster.state.nodes[nodes[0]].is_cordoned, "the count starts again");
}

#[test]
fn a_busy_node_that_is_lost_together_with_idle_nodes_is_not_cordoned() {
    let mut cluster = TestCluster::new();
    let nodes: Vec<_> =
        (0..4).map(|index| cluster.join_node(&format!("n{index}"), FOUR_CPUS, NO_GPUS)).collect();
    let (busy_node, idle_nodes) = nodes.split_first().unwrap();
    for _ in 0..NODE_LOSSES_MAX {
        lose_and_recover_node(&mut cluster, *busy_node);
        for idle_node in idle_nodes {
            cluster.mark_lost(*idle_node);
            cluster.mark_reachable(*idle_node);
        }
    }
    assert!(!cluster.state.nodes[*busy_node].is_cordoned);
}

#[test]
fn a_network_failure_cordons_no_node() {
    let mut cluster = TestCluster::new();
    let nodes: Vec<_> =
        (0..4).map(|index| cluster.join_node(&format!("n{index}"), FOUR_CPUS, NO_GPUS)).collect();
    for _ in 0..2 * NODE_LOSSES_MAX {
        nodes.iter().for_each(|node| lose_and_recover_node(&mut cluster, *node));
    }
    assert!(nodes.iter().all(|node| !cluster.state.nodes[*node].is_cordoned));
    let mut cluster = TestCluster::new();
    let only_node = cluster.join_node("n0", FOUR_CPUS, NO_GPUS);
    (0..2 * NODE_LOSSES_MAX).for_each(|_| lose_and_recover_node(&mut cluster, only_node));
    assert!(!cluster.state.nodes[only_node].is_cordoned, "no job could run without the only node");
}

#[test]
fn a_coordinator_outage_blames_no_node() {
    let mut cluster = TestCluster::new();
    let actors = add_two_users(&mut cluster);
    let nodes: Vec<_> =
        (0..4).map(|index| cluster.join_node(&format!("n{index}"), FOUR_CPUS, NO_GPUS)).collect();
    for _ in 0..5 {
        let jobs = (0..8)
            .map(|index| cluster.submit_as(actors[index % 2], with_retries(single_task_job())));
        let jobs: Vec<_> = jobs.collect();
        let place = |(index, job): (usize, &JobId)| {
            let node = nodes[index % 4];
            (node, cluster.place(*job, TaskRange::one(0), &[node]))
        };
        let attempts: Vec<_> = jobs.iter().enumerate().map(place).collect();
        attempts
            .iter()
            .for_each(|(node, allocation)| cluster.report_started(*node, *allocation, ONE_TASK));
        cluster.advance_time(75_000);
        for (node, allocation) in attempts {
            cluster.report_exited(node, allocation, ExitCause::Lost(LostReason::LeaseExpired));
            cluster.report_reaped(node, allocation);
        }
        cluster.advance_time(300_000);
        for (allocation, node) in schedule(&mut cluster) {
            cluster.run_to_end(node, allocation, ExitCause::Exited(0));
        }
    }
    assert!(nodes.iter().all(|node| !cluster.state.nodes[*node].is_cordoned));
}

/// Makes a node report that it has this boot id and address. A cloned machine shares the node
/// identity of its original, so the two appear as one node whose reports alternate.
fn report_boot(cluster: &mut TestCluster, node: NodeId, boot: BootId, address: &str) {
    let mut inventory = (*cluster.state.nodes[node].inventory).clone();
    inventory.boot_id = boot;
    inventory.address = address.into();
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
    cluster.advance_time(5_000);
}

#[test]
fn alternating_boot_ids_reveal_a_cloned_machine() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("n0", FOUR_CPUS, NO_GPUS);
    let [original_boot, clone_boot] = [1, 2].map(BootId::from_u128);
    report_boot(&mut cluster, node, clone_boot, "copy");
    // An agent that resets its state without a reboot reports an alias of its boot id. The alias
    // still identifies the same boot.
    report_boot(&mut cluster, node, clone_boot.with_alias(7), "copy");
    assert!(!cluster.state.nodes[node].is_cordoned, "so far this could be a reboot");
    report_boot(&mut cluster, node, original_boot.with_alias(8), "n0");
    let cordon = cluster.state.nodes[node].cordon_details.clone().expect("it is cordoned");
    assert_eq!(
        cordon.duplicate_addresses,
        Some(["n0".into(), "copy".into()]),
        "{}",
        cordon.reason_key
    );
    // The node stays cordoned as long as the boots alternate, so no health check is requested.
    for index in 0..200 {
        let (boot, address) =
            if index % 2 == 0 { (clone_boot, "copy") } else { (original_boot, "n0") };
        report_boot(&mut cluster, node, boot.with_alias(index), address);
    }
    assert_eq!(cluster.state.nodes[node].requested_health_check_number, 0);
    cluster.advance_time(CORDON_DURATION_MS);
    assert_eq!(
        cluster.state.nodes[node].requested_health_check_number, 1,
        "the cordon ends with a health check, as usual"
    );
}

#[test]
fn a_rebooting_node_is_not_mistaken_for_a_clone() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("n0", FOUR_CPUS, NO_GPUS);
    for boot in 2..20 {
        report_boot(&mut cluster, node, BootId::from_u128(boot), "n0");
        report_boot(&mut cluster, node, BootId::from_u128(boot).with_alias(1), "n0");
        report_boot(&mut cluster, node, BootId::from_u128(boot).with_alias(2), "n0");
    }
    assert!(!cluster.state.nodes[node].is_cordoned);
}
