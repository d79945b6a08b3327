//! Planted violations about the cluster itself: leaders, nodes, time, fences and replicated state.
//! A planted violation is a fabricated history that an invariant must detect.

use super::attempts::{first_execution, new_execution, observe_start};
use super::*;
use yard_core::agent::{Fence, ObservedExit};
use yard_sim::ground_truth::Execution;

planted! {
    "cordons_explained": detects_cordon_after_only_one_failed_job,
    "leader_fenced": detects_accepted_command_of_a_stale_leader,
    "maintenance_not_penalized": detects_node_marked_lost_within_a_lease_after_maintenance,
    "cloud_notice_drains_node": detects_job_still_on_a_node_whose_notice_is_due,
    "cluster_time_monotonic": detects_cluster_time_ahead_of_true_time,
    "cluster_time_monotonic": detects_decreasing_cluster_time,
    "cluster_time_advances": detects_cluster_time_lost_while_a_majority_ran,
    "start_dates_respected": detects_start_before_the_not_before_time,
    "start_dates_respected": detects_job_still_deferred_after_its_not_before_time,
    "time_limits_enforced": detects_task_running_far_beyond_its_time_limit,
    "fences_increase": detects_decreasing_fence_on_one_machine,
    "boots_in_order": detects_return_to_an_earlier_boot,
    "replicas_agree": detects_diverging_replicas,
    "state_check": detects_wrong_allocation_count,
}

fn detects_accepted_command_of_a_stale_leader() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let state = State::default();
    let new_leader = LeaderId { term: 1, member: MemberId(2) };
    let leader_started = (new_leader, Command::Cluster(ClusterCommand::LeaderStarted));
    assert_eq!(checkers.observe_command(leader_started, Ok(Reply::Done), vec![], &state), None);
    // The cluster still accepts a tick from the previous leader, `LEADER`.
    checkers.observe_command(tick_command(), Ok(Reply::Done), vec![], &state)
}

#[test]
fn accepts_rejected_command_of_a_stale_leader() {
    let mut checkers = Checkers::with_leader();
    let state = State::default();
    let new_leader = LeaderId { term: 1, member: MemberId(2) };
    let leader_started = (new_leader, Command::Cluster(ClusterCommand::LeaderStarted));
    assert_eq!(checkers.observe_command(leader_started, Ok(Reply::Done), vec![], &state), None);
    assert_eq!(
        checkers.observe_command(tick_command(), Err(Rejection::StaleLeader), vec![], &state),
        None
    );
}

/// Node 1 is cordoned after `failed_job_count` jobs have failed there and then succeeded on node 0.
/// With `had_fault`, its machine also has a fault on record.
fn observe_cordon(had_fault: bool, failed_job_count: u64) -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let mut checkers = Checkers::with_leader();
    if had_fault {
        // Only a recent fault justifies a cordon, so record it at the checkers' current time.
        checkers.truth.record_local_fault(/* machine_index */ 1, FAR_FUTURE_US);
    }
    for job in 2..2 + failed_job_count {
        for (machine_index, attempt, exit_code) in [(1, 1, 7), (0, 2, 0)] {
            let allocation_id = 2 * job + u64::from(attempt);
            let execution = Execution {
                job: JobId(job),
                ..new_execution(machine_index, allocation_id, attempt)
            };
            let assignment_id = execution.assignment;
            assert_eq!(observe_start(&mut checkers, execution), None);
            let exit = ObservedExit {
                cause: ExitCause::Exited(exit_code),
                was_stopped: false,
                rank: None,
            };
            let execution_index =
                checkers.truth.record_end(machine_index, assignment_id, Some(exit));
            let observation = Observation::RanksEnded(&checkers.truth.executions[execution_index]);
            assert_eq!(checkers.invariants.observe(&observation, &checkers.truth), None);
        }
    }
    cluster.state.nodes.get_mut(NodeId(1)).expect("the node has joined").is_cordoned = true;
    checkers.observe_events(vec![], &cluster.state)
}

fn detects_cordon_after_only_one_failed_job() -> MaybeViolation {
    let had_fault = false;
    let failed_job_count = 1;
    observe_cordon(had_fault, failed_job_count)
}

#[test]
fn accepts_cordon_after_a_fault_or_two_failed_jobs() {
    for (had_fault, failed_job_count) in [(true, 0), (false, 2)] {
        assert_eq!(observe_cordon(had_fault, failed_job_count), None);
    }
}

fn detects_job_still_on_a_node_whose_notice_is_due() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| {});
    cluster.commit_plan();
    let node_id = cluster.state.allocations[cluster.first_allocation()].assignments[0].node;
    let kind = yard_core::notice::NoticeKind::Down;
    let name = "Reboot".into();
    let notice = yard_core::state::Notice {
        kind,
        name,
        starts_at_ms: 0,
        drain_at_ms: Some(0),
        expires_at_ms: 0,
    };
    cluster.state.nodes.get_mut(node_id).expect("the node has joined").notice =
        Some(Box::new(notice));
    checkers.observe_events(vec![Event::ObjectChanged(Object::Node(node_id))], &cluster.state)
}

/// A delay that is shorter than the lease of 3 s that the checker assumes.
const WITHIN_LEASE_MS: u64 = 700;
/// A delay that is longer than that lease.
const AFTER_LEASE_MS: u64 = 3_100;

/// An agent stops for maintenance and returns, and `lost_after_ms` later its node is marked `Lost`.
/// With `is_repeated_request`, the maintenance request repeats an old one and has no effect.
fn observe_loss_after_maintenance(lost_after_ms: u64, is_repeated_request: bool) -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let state = State::default();
    let node = NodeId(1);
    let membership = state.membership.id;
    let mark_lost = yard_core::lease::MarkLost { node, lease: LeaseId(1), membership };
    let mut observe_after = |wait_ms: u64, command, events| {
        checkers.truth.now_us += wait_ms * yard_sim::clock::US_PER_MS;
        checkers.observe_command((LEADER, Command::Node(command)), Ok(Reply::Done), events, &state)
    };
    let node_changed = || vec![Event::ObjectChanged(Object::Node(node))];
    let maintenance = NodeCommand::SetMaintenance { node, duration_ms: 60_000 };
    let maintenance_events = if is_repeated_request { vec![] } else { node_changed() };
    assert_eq!(observe_after(0, maintenance, maintenance_events), None);
    assert_eq!(observe_after(15_000, NodeCommand::AgentReconnected(node), node_changed()), None);
    observe_after(lost_after_ms, NodeCommand::MarkLost(mark_lost), node_changed())
}

fn detects_node_marked_lost_within_a_lease_after_maintenance() -> MaybeViolation {
    let is_repeated_request = false;
    observe_loss_after_maintenance(WITHIN_LEASE_MS, is_repeated_request)
}

#[test]
fn accepts_node_marked_lost_a_full_lease_after_maintenance() {
    let is_repeated_request = false;
    assert_eq!(observe_loss_after_maintenance(AFTER_LEASE_MS, is_repeated_request), None);
}

#[test]
fn accepts_node_marked_lost_within_a_lease_after_a_repeated_request() {
    let is_repeated_request = true;
    assert_eq!(observe_loss_after_maintenance(WITHIN_LEASE_MS, is_repeated_request), None);
}

/// Observes two successive cluster times, both at the true time `true_time_s`.
fn observe_cluster_times(true_time_s: u64, cluster_times_s: [u64; 2]) -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let mut state = State::default();
    checkers.truth.now_us = true_time_s * 1_000_000;
    let mut violation = None;
    for cluster_time_s in cluster_times_s {
        assert_eq!(violation, None);
        state.clock.cluster_ms = cluster_time_s * 1_000;
        violation = checkers.observe_events(vec![], &state);
    }
    violation
}

fn detects_cluster_time_ahead_of_true_time() -> MaybeViolation {
    observe_cluster_times(10, [9, 12])
}

fn detects_decreasing_cluster_time() -> MaybeViolation {
    observe_cluster_times(10, [9, 8])
}

#[test]
fn accepts_unchanged_cluster_time() {
    assert_eq!(observe_cluster_times(10, [9, 9]), None);
}

/// The cluster's time advances by only 1 s between two log entries that are 10 s apart. With
/// `majority_stayed_up`, a majority of the coordinators ran throughout, and so knew the time.
fn observe_lost_cluster_time(majority_stayed_up: bool) -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let mut observe_stamp = |true_time_ms: u64, cluster_ms, majority_stayed_up| {
        checkers.truth.now_us = true_time_ms * 1_000;
        checkers.observe(&Observation::EntryStamped { cluster_ms, majority_stayed_up })
    };
    let majority_stayed_up_before = false;
    assert_eq!(observe_stamp(10_000, 9_000, majority_stayed_up_before), None);
    observe_stamp(20_000, 10_000, majority_stayed_up)
}

fn detects_cluster_time_lost_while_a_majority_ran() -> MaybeViolation {
    let majority_stayed_up = true;
    observe_lost_cluster_time(majority_stayed_up)
}

#[test]
fn accepts_cluster_time_lost_while_no_majority_ran() {
    let majority_stayed_up = false;
    assert_eq!(observe_lost_cluster_time(majority_stayed_up), None);
}

/// Submits a job that must not start for an hour, and lets the checkers observe that.
fn submit_deferred_job() -> (TestCluster, JobId, Checkers) {
    let mut cluster = TestCluster::new();
    let not_before_wall_ms = cluster.state.clock.wall_ms + 3_600_000;
    let job =
        cluster.submit(ONE_NODE, |compiled| compiled.not_before_wall_ms = Some(not_before_wall_ms));
    let mut checkers = Checkers::with_leader();
    let submit_events = vec![Event::ObjectChanged(Object::Job(job))];
    assert_eq!(
        checkers.observe_command(
            tick_command(),
            Ok(Reply::Job(job)),
            submit_events,
            &cluster.state
        ),
        None
    );
    (cluster, job, checkers)
}

fn detects_start_before_the_not_before_time() -> MaybeViolation {
    let (cluster, job, mut checkers) = submit_deferred_job();
    checkers.observe_events(vec![granted_event_for_job(job, /* attempt */ 1)], &cluster.state)
}

fn detects_job_still_deferred_after_its_not_before_time() -> MaybeViolation {
    let (mut cluster, _, mut checkers) = submit_deferred_job();
    cluster.state.clock.wall_ms += 3_700_000;
    checkers.observe_events(vec![], &cluster.state)
}

fn detects_task_running_far_beyond_its_time_limit() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(ONE_NODE, |compiled| compiled.time_limit_ms = Some(60_000));
    let mut checkers = Checkers::with_leader();
    assert_eq!(
        checkers.observe_command(tick_command(), Ok(Reply::Job(job)), vec![], &cluster.state),
        None
    );
    let execution_lasting = |seconds: u64| Execution {
        job,
        ended_at_us: Some(seconds * 1_000_000),
        ..first_execution()
    };
    assert_eq!(checkers.observe(&Observation::RanksEnded(&execution_lasting(62))), None);
    checkers.observe(&Observation::RanksEnded(&execution_lasting(90)))
}

fn detects_decreasing_fence_on_one_machine() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let mut observe_fence = |machine_index, generation| {
        let fence = Fence { incarnation: Incarnation(1), generation: Generation(generation) };
        checkers.observe(&Observation::DesiredSetObeyed { machine_index, fence })
    };
    assert_eq!((observe_fence(3, 4), observe_fence(3, 7), observe_fence(2, 6)), (None, None, None));
    observe_fence(3, 6)
}

fn detects_return_to_an_earlier_boot() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let cpu_count = 8;
    let mut machine = Machine::new(1, exact_clock(), cpu_count, Vec::new());
    let mut commit_boot = |boot_count| {
        machine.boot_count = boot_count;
        let update =
            NodeCommand::UpdateInventory { node: NodeId(1), inventory: machine.inventory() };
        checkers.observe_command(
            (LEADER, Command::Node(update)),
            Ok(Reply::Done),
            vec![],
            &State::default(),
        )
    };
    assert_eq!([1, 2, 2].map(&mut commit_boot), [None; 3]);
    commit_boot(1)
}

fn detects_diverging_replicas() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let mut state = State::default();
    let mut observe_member_state = |member_index, state: &State| {
        checkers.observe(&Observation::ReplicaAdvanced { member_index, log_index: 9, state })
    };
    assert_eq!((observe_member_state(0, &state), observe_member_state(2, &state)), (None, None));
    state.history_hash = 77;
    observe_member_state(1, &state)
}

fn detects_wrong_allocation_count() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(ONE_NODE, |_| ());
    let mut checkers = Checkers::with_leader();
    assert_eq!(checkers.observe_periodic_check(&cluster.state), None);
    cluster.state.jobs.get_mut(job).expect("the job was submitted").allocation_count = 1;
    // The checker skips periodic checks that follow each other too closely.
    checkers.truth.now_us += 60 * yard_sim::clock::US_PER_SECOND;
    checkers.observe_periodic_check(&cluster.state)
}
