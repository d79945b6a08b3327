//! Reservations move to idle nodes rather than stop a job. They also begin on time, and can repeat.

use super::*;
use yard_core::limits::{
    DURATION_MS_MAX, RESERVATION_OCCURRENCES_MAX, RESERVATION_REPLACEMENT_SETTLE_MS,
    RESERVATION_STOP_MARGIN_MS,
};

/// The `weekly_repeat_count` of a reservation that has a single occurrence.
const NO_REPEATS: u64 = 0;

/// Creates a workspace, and reserves nodes for it. The reservation lasts for an hour.
fn reserve(cluster: &mut TestCluster, node_count: u32, starts_in_ms: u64) {
    let course = add_workspace(cluster, "course");
    let request = NewReservation {
        node_count,
        ..reservation_request(cluster, course, starts_in_ms, NO_REPEATS)
    };
    apply_sharing_command(cluster, SharingCommand::Reserve(request.into()));
}

fn only_reservation(cluster: &TestCluster) -> &Reservation {
    cluster.state.sharing.reservations.iter().map(|(_, reservation)| reservation).next().unwrap()
}

fn start_new_job(cluster: &mut TestCluster, compiled: CompiledJob, node: NodeId) -> AllocationId {
    let job = cluster.submit(compiled);
    start(cluster, job, node)
}

/// Asserts that an attempt is preempted exactly when `delay_ms` has passed.
#[track_caller]
fn assert_preempted_after(cluster: &mut TestCluster, allocation: AllocationId, delay_ms: u64) {
    cluster.advance_time(delay_ms - 1);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, None);
    cluster.advance_time(1);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, Some(ExitCause::Preempted));
}

#[test]
fn a_reservation_exchanges_a_busy_node_for_one_that_has_become_idle() {
    let mut cluster = TestCluster::new();
    let nodes = ["a", "b"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let [kept, cancelled] = nodes.map(|node| start_new_job(&mut cluster, single_task_job(), node));
    reserve(&mut cluster, 1, 12_000);
    assert_eq!(only_reservation(&cluster).nodes, [nodes[0]]);
    cluster.advance_time(3_000);
    cluster.cancel(cluster.state.allocations[cancelled].job, None);
    finish(&mut cluster, cancelled, ExitCause::Cancelled);
    for _ in 0..10 {
        cluster.advance_time(1_000);
    }
    assert_eq!(only_reservation(&cluster).nodes, [nodes[1]]);
    assert_eq!(cluster.state.allocations[kept].stop_cause, None);
}

#[test]
fn a_reservation_prefers_idle_nodes_when_several_nodes_return_together() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let nodes = ["a", "b", "c"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let allocation = start_new_job(&mut cluster, single_task_job(), nodes[1]);
    reserve(&mut cluster, 2, 0);
    for node in [nodes[1], nodes[0], nodes[2]] {
        let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
        cluster.apply_ok(admin, Command::Node(NodeCommand::Drain { node, schedule }));
    }
    cluster.advance_time(MINUTE_MS);
    assert!(only_reservation(&cluster).nodes.is_empty());
    for node in nodes {
        cluster.apply_ok(admin, Command::Node(NodeCommand::Undrain(node)));
        cluster.advance_time(100);
    }
    cluster.advance_time(RESERVATION_REPLACEMENT_SETTLE_MS);
    assert_eq!(only_reservation(&cluster).nodes, [nodes[0], nodes[2]]);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, None);
}

#[test]
fn a_reservation_that_moves_to_a_busy_node_stops_the_job_only_once_the_choice_has_settled() {
    let mut cluster = TestCluster::new();
    let [idle, busy] = ["a", "b"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let allocation = start_new_job(&mut cluster, single_task_job(), busy);
    reserve(&mut cluster, 1, 2_000);
    assert_eq!(only_reservation(&cluster).nodes, [idle]);
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
    let drain = Command::Node(NodeCommand::Drain { node: idle, schedule });
    cluster.apply_ok(cluster.admin_actor(), drain);
    assert_eq!(only_reservation(&cluster).nodes, [busy]);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, None);
    assert_preempted_after(&mut cluster, allocation, RESERVATION_REPLACEMENT_SETTLE_MS);
}

#[test]
fn a_job_is_stopped_early_enough_for_its_checkpoint_and_its_grace_period() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    cluster.set_only_capability(node, capability::CHECKPOINT);
    let total_wait_ms_max = MINUTE_MS;
    let grace_ms = 30_000;
    let checkpoint = Some(CheckpointPolicy { wait_ms: 15_000, total_wait_ms_max });
    let compiled = CompiledJob { checkpoint, grace_ms, ..single_task_job() };
    let allocation = start_new_job(&mut cluster, compiled, node);
    reserve(&mut cluster, 1, HOUR_MS);
    let lead_ms = total_wait_ms_max + grace_ms + RESERVATION_STOP_MARGIN_MS;
    assert_preempted_after(&mut cluster, allocation, HOUR_MS - lead_ms);
    let kill_deadline_at_ms = cluster.state.allocations[allocation].kill_deadline_at_ms.unwrap();
    assert!(kill_deadline_at_ms <= only_reservation(&cluster).window.starts_at_ms);
}

#[test]
fn a_job_that_is_placed_or_extended_once_the_reservation_exists_is_stopped_early_too() {
    for is_extended in [false, true] {
        let mut cluster = TestCluster::new();
        let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
        reserve(&mut cluster, 1, HOUR_MS);
        let time_limit_ms = is_extended.then_some(MINUTE_MS);
        let job = cluster.submit(CompiledJob {
            time_limit_ms,
            preemptible: Some(true),
            ..single_task_job()
        });
        let allocation = start(&mut cluster, job, node);
        if is_extended {
            cluster.apply_ok(cluster.admin_actor(), adjust(job, time_limit(DAY_MS)));
        }
        let lead_ms = single_task_job().grace_ms + RESERVATION_STOP_MARGIN_MS;
        assert_preempted_after(&mut cluster, allocation, HOUR_MS - lead_ms);
    }
}

#[test]
fn a_job_that_ends_in_time_is_not_stopped() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let time_limit_ms = HOUR_MS - 30_000;
    let compiled = CompiledJob { time_limit_ms: Some(time_limit_ms), ..single_task_job() };
    let allocation = start_new_job(&mut cluster, compiled, node);
    reserve(&mut cluster, 1, HOUR_MS);
    cluster.advance_time(time_limit_ms - 1);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, None);
}

#[test]
fn below_the_guarantees_feature_level_a_job_is_stopped_only_when_the_reservation_starts() {
    let level_before_guarantees = feature::replay::AUTO_RESUME;
    let mut cluster = TestCluster::at_level(level_before_guarantees);
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let allocation = start_new_job(&mut cluster, single_task_job(), node);
    reserve(&mut cluster, 1, HOUR_MS);
    cluster.join_node("idle", NODE_CPU_COUNT, NO_GPUS);
    assert_preempted_after(&mut cluster, allocation, HOUR_MS);
}

#[test]
fn a_weekly_reservation_repeats_skips_missed_weeks_and_ends() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let course = add_workspace(&mut cluster, "course");
    let request = reservation_request(&cluster, course, HOUR_MS, 3);
    apply_sharing_command(&mut cluster, SharingCommand::Reserve(request.into()));
    let first_start_ms = cluster.now_ms + HOUR_MS;
    cluster.advance_time(2 * HOUR_MS);
    assert_eq!(only_reservation(&cluster).window.starts_at_ms, first_start_ms + WEEK_MS);
    assert_eq!(only_reservation(&cluster).nodes, [node]);
    let allocation = start_new_job(&mut cluster, single_task_job(), node);
    let lead_ms = single_task_job().grace_ms + RESERVATION_STOP_MARGIN_MS;
    assert_preempted_after(&mut cluster, allocation, WEEK_MS - HOUR_MS - lead_ms);
    finish(&mut cluster, allocation, ExitCause::Preempted);
    cluster.advance_time(WEEK_MS + DAY_MS);
    assert_eq!(only_reservation(&cluster).window.starts_at_ms, first_start_ms + 3 * WEEK_MS);
    cluster.advance_time(WEEK_MS);
    assert!(cluster.state.sharing.reservations.is_empty());
}

#[test]
fn occurrences_must_be_in_order_and_not_too_many() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let repeat_count_max = RESERVATION_OCCURRENCES_MAX as u64 - 1;
    let most_repeats = reservation_request(&cluster, cluster.workspace, HOUR_MS, repeat_count_max);
    let start_ms = most_repeats.start_wall_ms;
    let with_later_start =
        |at_ms| NewReservation { later_starts_wall_ms: Some(vec![at_ms]), ..most_repeats.clone() };
    let too_many_repeats =
        reservation_request(&cluster, cluster.workspace, HOUR_MS, repeat_count_max + 1);
    let initial_state = cluster.state.clone();
    for (request, is_valid) in [
        (most_repeats.clone(), true),
        (too_many_repeats, false),
        (with_later_start(start_ms + HOUR_MS), true),
        (with_later_start(start_ms + HOUR_MS - 1), false),
        (with_later_start(start_ms - WEEK_MS), false),
        (with_later_start(start_ms + DURATION_MS_MAX + 1), false),
        (with_later_start(u64::MAX), false),
    ] {
        cluster.state = initial_state.clone();
        let command = Command::Sharing(SharingCommand::Reserve(request.clone().into()));
        assert_eq!(cluster.apply(admin, None, command).reply.is_ok(), is_valid, "{request:?}");
    }
}

#[test]
fn a_later_occurrence_and_another_reservation_cannot_both_have_the_only_node() {
    for is_weekly_first in [true, false] {
        let mut cluster = TestCluster::new();
        let admin = cluster.admin_actor();
        cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
        let weekly = reservation_request(&cluster, cluster.workspace, HOUR_MS, 3);
        let exam = NewReservation {
            name: "exam".into(),
            ..reservation_request(&cluster, cluster.workspace, HOUR_MS + 2 * WEEK_MS, NO_REPEATS)
        };
        let [first, second] = if is_weekly_first { [weekly, exam] } else { [exam, weekly] };
        let expected_text = format!("overlaps reservation {}", first.name);
        apply_sharing_command(&mut cluster, SharingCommand::Reserve(first.into()));
        let command = Command::Sharing(SharingCommand::Reserve(second.into()));
        assert_refused(&mut cluster, admin, command.clone(), &expected_text);
        cluster.join_node("b", NODE_CPU_COUNT, NO_GPUS);
        cluster.apply_ok(admin, command);
    }
}
