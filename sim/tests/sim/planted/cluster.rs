//! Planted violations about the cluster itself: leaders, nodes, time, fences and replicated state.

use super::attempts::{run, start};
use super::*;
use yard_core::agent::{Ending, Fence};
use yard_sim::ground_truth::Run;

planted! {
    "cordons_explained": a_node_that_is_cordoned_for_nothing,
    "leader_fenced": a_leader_of_the_past_that_is_heard,
    "leave_is_no_silence": a_node_that_is_given_up_as_it_comes_back,
    "notice_empties_node": a_job_that_stays_on_a_machine_that_goes,
    "time_never_falls": time_that_runs_ahead,
    "time_never_falls": time_that_falls,
    "time_not_lost": a_quiet_time_that_is_forgotten,
    "dates_kept": a_job_that_starts_before_its_date,
    "dates_kept": a_job_that_waits_for_a_date_that_has_passed,
    "time_limits_kept": a_task_that_outlives_its_limit,
    "fences_rise": a_fence_that_falls,
    "boots_rise": a_node_that_returns_to_an_earlier_boot,
    "replicas_agree": replicas_that_differ,
    "state_check": a_count_that_no_record_bears_out,
}

fn a_leader_of_the_past_that_is_heard() -> Found {
    let mut checkers = Shown::begun();
    let state = State::default();
    let new_leader = LeaderId { term: 1, member: MemberId(2) };
    let leader_started = (new_leader, Command::Cluster(Cluster::LeaderStarted));
    assert_eq!(checkers.command(leader_started, Ok(Reply::Done), vec![], &state), None);
    checkers.facts(vec![], &state)
}

#[test]
fn a_leader_of_the_past_that_is_refused() {
    let mut checkers = Shown::begun();
    let state = State::default();
    let new_leader = LeaderId { term: 1, member: MemberId(2) };
    let leader_started = (new_leader, Command::Cluster(Cluster::LeaderStarted));
    assert_eq!(checkers.command(leader_started, Ok(Reply::Done), vec![], &state), None);
    assert_eq!(checkers.command(tick(), Err(Rejection::StaleLeader), vec![], &state), None);
}

/// Node 1 is cordoned. Before that, its machine may have had a fault, and `failed_job_count` jobs
/// failed there and then succeeded on node 0.
fn cordoned(had_fault: bool, failed_job_count: u64) -> Found {
    let mut cluster = Lab::new();
    let mut checkers = Shown::begun();
    if had_fault {
        checkers.truth.broke_alone(1, LATE_US);
    }
    for job in 2..2 + failed_job_count {
        for (machine_index, attempt, exit_code) in [(1, 1, 7), (0, 2, 0)] {
            let allocation_id = 2 * job + u64::from(attempt);
            let execution = Run { job: JobId(job), ..run(machine_index, allocation_id, attempt) };
            let assignment_id = execution.assignment;
            assert_eq!(start(&mut checkers, execution), None);
            let exit = Ending { status: ExitCause::Exited(exit_code), stopped: false, rank: None };
            let execution_index = checkers.truth.end(machine_index, assignment_id, Some(exit));
            let observation = Seen::Ended(&checkers.truth.runs[execution_index]);
            assert_eq!(checkers.checks.see(&observation, &checkers.truth), None);
        }
    }
    cluster.state.nodes.get_mut(NodeId(1)).expect("it has joined").cordoned = true;
    checkers.facts(vec![], &cluster.state)
}

fn a_node_that_is_cordoned_for_nothing() -> Found {
    let had_fault = false;
    cordoned(had_fault, 1)
}

#[test]
fn a_node_that_is_cordoned_for_a_reason() {
    for (had_fault, failed_job_count) in [(true, 0), (false, 2)] {
        assert_eq!(cordoned(had_fault, failed_job_count), None);
    }
}

fn a_job_that_stays_on_a_machine_that_goes() -> Found {
    let mut checkers = Shown::begun();
    let mut cluster = Lab::new();
    cluster.submit(1, |_| {});
    cluster.start();
    let node_id = cluster.state.allocations[cluster.allocation()].shares[0].node;
    let kind = yard_core::notice::NoticeKind::Down;
    let name = "Reboot".into();
    let notice = yard_core::state::Notice { kind, name, at_ms: 0, drain_ms: Some(0), kept_ms: 0 };
    cluster.state.nodes.get_mut(node_id).expect("it has joined").notice = Some(Box::new(notice));
    checkers.facts(vec![Event::Changed(Object::Node(node_id))], &cluster.state)
}

/// An agent leaves for maintenance and returns, and `lost_after_ms` later its node is marked
/// `Lost`. With `is_repeated_request`, the maintenance request repeats an old one and has no
/// effect.
fn given_up_after(lost_after_ms: u64, is_repeated_request: bool) -> Found {
    let mut checkers = Shown::begun();
    let state = State::default();
    let node = NodeId(1);
    let membership = state.membership.id;
    let lost = yard_core::lease::Lost { node, lease: LeaseId(1), membership };
    let mut observe_after = |wait_ms: u64, command, events| {
        checkers.truth.now_us += wait_ms * yard_sim::clock::MS;
        checkers.command((LEADER, Command::Node(command)), Ok(Reply::Done), events, &state)
    };
    let node_changed = || vec![Event::Changed(Object::Node(node))];
    let maintenance = NodeCommand::Maintenance { node, for_ms: 60_000 };
    let maintenance_events = if is_repeated_request { vec![] } else { node_changed() };
    assert_eq!(observe_after(0, maintenance, maintenance_events), None);
    assert_eq!(observe_after(15_000, NodeCommand::Back(node), node_changed()), None);
    observe_after(lost_after_ms, NodeCommand::Lost(lost), node_changed())
}

fn a_node_that_is_given_up_as_it_comes_back() -> Found {
    let is_repeated_request = false;
    given_up_after(700, is_repeated_request)
}

#[test]
fn a_node_that_is_silent_after_its_leave() {
    let is_repeated_request = false;
    assert_eq!(given_up_after(3_100, is_repeated_request), None);
}

#[test]
fn a_leave_that_was_only_answered_again() {
    let is_repeated_request = true;
    assert_eq!(given_up_after(700, is_repeated_request), None);
}

/// Observes two successive cluster times, both at the true time `true_time_s`.
fn times(true_time_s: u64, cluster_times_s: [u64; 2]) -> Found {
    let mut checkers = Shown::begun();
    let mut state = State::default();
    checkers.truth.now_us = true_time_s * 1_000_000;
    let mut violation = None;
    for cluster_time_s in cluster_times_s {
        assert_eq!(violation, None);
        state.clock.cluster_ms = cluster_time_s * 1_000;
        violation = checkers.facts(vec![], &state);
    }
    violation
}

fn time_that_runs_ahead() -> Found {
    times(10, [9, 12])
}

fn time_that_falls() -> Found {
    times(10, [9, 8])
}

#[test]
fn time_that_stands_still() {
    assert_eq!(times(10, [9, 9]), None);
}

/// The cluster's time advances by only 1 s between two log entries that are 10 s apart.
/// `had_running_majority`: a majority of the coordinators ran throughout, and so knew the time.
fn quiet_time_is_forgotten(had_running_majority: bool) -> Found {
    let mut checkers = Shown::begun();
    let mut observe_stamp = |true_time_ms: u64, cluster_ms, had_running_majority| {
        checkers.truth.now_us = true_time_ms * 1_000;
        checkers.see(&Seen::Stamped { cluster_ms, carried: had_running_majority })
    };
    assert_eq!(observe_stamp(10_000, 9_000, false), None);
    observe_stamp(20_000, 10_000, had_running_majority)
}

fn a_quiet_time_that_is_forgotten() -> Found {
    let had_running_majority = true;
    quiet_time_is_forgotten(had_running_majority)
}

#[test]
fn a_time_that_nobody_could_carry_on() {
    let had_running_majority = false;
    assert_eq!(quiet_time_is_forgotten(had_running_majority), None);
}

/// Submits a job that must not start for an hour, and lets the checkers observe that.
fn dated() -> (Lab, JobId, Shown) {
    let mut cluster = Lab::new();
    let not_before_wall_ms = cluster.state.clock.wall_ms + 3_600_000;
    let job = cluster.submit(1, |compiled| compiled.not_before_wall_ms = Some(not_before_wall_ms));
    let mut checkers = Shown::begun();
    let submit_events = vec![Event::Changed(Object::Job(job))];
    assert_eq!(checkers.command(tick(), Ok(Reply::Job(job)), submit_events, &cluster.state), None);
    (cluster, job, checkers)
}

fn a_job_that_starts_before_its_date() -> Found {
    let (cluster, job, mut checkers) = dated();
    checkers.facts(vec![granted_to(job, 1)], &cluster.state)
}

fn a_job_that_waits_for_a_date_that_has_passed() -> Found {
    let (mut cluster, _, mut checkers) = dated();
    cluster.state.clock.wall_ms += 3_700_000;
    checkers.facts(vec![], &cluster.state)
}

fn a_task_that_outlives_its_limit() -> Found {
    let mut cluster = Lab::new();
    let job = cluster.submit(1, |compiled| compiled.time_limit_ms = Some(60_000));
    let mut checkers = Shown::begun();
    assert_eq!(checkers.command(tick(), Ok(Reply::Job(job)), vec![], &cluster.state), None);
    let execution_lasting =
        |seconds: u64| Run { job, until_us: Some(seconds * 1_000_000), ..run(0, 1, 1) };
    assert_eq!(checkers.see(&Seen::Ended(&execution_lasting(62))), None);
    checkers.see(&Seen::Ended(&execution_lasting(90)))
}

fn a_fence_that_falls() -> Found {
    let mut checkers = Shown::begun();
    let mut accept_fence = |machine_index, generation| {
        let fence = Fence { incarnation: Incarnation(1), generation: Generation(generation) };
        checkers.see(&Seen::Obeyed { machine: machine_index, fence })
    };
    assert_eq!((accept_fence(3, 4), accept_fence(3, 7), accept_fence(2, 6)), (None, None, None));
    accept_fence(3, 6)
}

fn a_node_that_returns_to_an_earlier_boot() -> Found {
    let mut checkers = Shown::begun();
    let mut machine = Machine::new(1, Clock::new(0, 0), 8, Vec::new());
    let mut commit_boot = |boot| {
        machine.boot = boot;
        let update = NodeCommand::Update { node: NodeId(1), inventory: machine.inventory() };
        checkers.command(
            (LEADER, Command::Node(update)),
            Ok(Reply::Done),
            vec![],
            &State::default(),
        )
    };
    assert_eq!([1, 2, 2].map(&mut commit_boot), [None; 3]);
    commit_boot(1)
}

fn replicas_that_differ() -> Found {
    let mut checkers = Shown::begun();
    let mut state = State::default();
    let mut observe_replica = |member_index, state: &State| {
        checkers.see(&Seen::Replica { member: member_index, index: 9, state })
    };
    assert_eq!((observe_replica(0, &state), observe_replica(2, &state)), (None, None));
    state.history_hash = 77;
    observe_replica(1, &state)
}

fn a_count_that_no_record_bears_out() -> Found {
    let mut cluster = Lab::new();
    let job = cluster.submit(1, |_| ());
    let mut checkers = Shown::begun();
    assert_eq!(checkers.audit(&cluster.state), None);
    cluster.state.jobs.get_mut(job).expect("it was submitted").allocations = 1;
    // The checker skips audits that follow each other too closely.
    checkers.truth.now_us += 60 * yard_sim::clock::SECOND;
    checkers.audit(&cluster.state)
}
