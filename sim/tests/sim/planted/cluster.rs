//! The cluster itself: leaders, time, fences, replicas, the books.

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
    let mut shown = Shown::begun();
    let state = State::default();
    let rival = LeaderId { term: 1, member: MemberId(2) };
    let start = (rival, Command::Cluster(Cluster::LeaderStarted));
    assert_eq!(shown.command(start, Ok(Reply::Done), vec![], &state), None);
    shown.facts(vec![], &state)
}

#[test]
fn a_leader_of_the_past_that_is_refused() {
    let mut shown = Shown::begun();
    let state = State::default();
    let rival = LeaderId { term: 1, member: MemberId(2) };
    let start = (rival, Command::Cluster(Cluster::LeaderStarted));
    assert_eq!(shown.command(start, Ok(Reply::Done), vec![], &state), None);
    assert_eq!(shown.command(tick(), Err(Rejection::StaleLeader), vec![], &state), None);
}

/// A node is cordoned; or its machine broke before; or programs of so many jobs failed there and
/// did well on another one.
fn cordoned(broke: bool, unlucky: u64) -> Found {
    let mut lab = Lab::new();
    let mut shown = Shown::begun();
    if broke {
        shown.truth.broke_alone(1, LATE_US);
    }
    for job in 2..2 + unlucky {
        for (machine, attempt, code) in [(1, 1, 7), (0, 2, 0)] {
            let run =
                Run { job: JobId(job), ..run(machine, 2 * job + u64::from(attempt), attempt) };
            let id = run.assignment;
            assert_eq!(start(&mut shown, run), None);
            let status = ExitCause::Exited(code);
            let at =
                shown.truth.end(machine, id, Some(Ending { status, stopped: false, rank: None }));
            let seen = Seen::Ended(&shown.truth.runs[at]);
            assert_eq!(shown.checks.see(&seen, &shown.truth), None);
        }
    }
    lab.state.nodes.get_mut(NodeId(1)).expect("it has joined").cordoned = true;
    shown.facts(vec![], &lab.state)
}

fn a_node_that_is_cordoned_for_nothing() -> Found {
    cordoned(false, 1)
}

#[test]
fn a_node_that_is_cordoned_for_a_reason() {
    assert_eq!(cordoned(true, 0), None);
    assert_eq!(cordoned(false, 2), None);
}

fn a_job_that_stays_on_a_machine_that_goes() -> Found {
    let mut shown = Shown::begun();
    let mut lab = Lab::new();
    lab.submit(1, |_| {});
    lab.start();
    let id = lab.state.allocations[lab.allocation()].shares[0].node;
    let kind = yard_core::notice::NoticeKind::Down;
    let name = "Reboot".into();
    let notice = yard_core::state::Notice { kind, name, at_ms: 0, drain_ms: Some(0), kept_ms: 0 };
    lab.state.nodes.get_mut(id).expect("it has joined").notice = Some(Box::new(notice));
    shown.facts(vec![Event::Changed(Object::Node(id))], &lab.state)
}

/// An agent leaves, comes back, and its node is given up so much later; `again`: its request to
/// leave was answered long before.
fn given_up_after(back_ms: u64, again: bool) -> Found {
    let mut shown = Shown::begun();
    let state = State::default();
    let node = NodeId(1);
    let membership = state.membership.id;
    let lost = yard_core::lease::Lost { node, lease: LeaseId(1), membership };
    let mut see = |command, wait_ms: u64, again: bool| {
        shown.truth.now_us += wait_ms * yard_sim::clock::MS;
        let events = if again { vec![] } else { vec![Event::Changed(Object::Node(node))] };
        shown.command((LEADER, Command::Node(command)), Ok(Reply::Done), events, &state)
    };
    assert_eq!(see(NodeCommand::Maintenance { node, for_ms: 60_000 }, 0, again), None);
    assert_eq!(see(NodeCommand::Back(node), 15_000, false), None);
    see(NodeCommand::Lost(lost), back_ms, false)
}

fn a_node_that_is_given_up_as_it_comes_back() -> Found {
    given_up_after(700, false)
}

#[test]
fn a_node_that_is_silent_after_its_leave() {
    assert_eq!(given_up_after(3_100, false), None);
}

#[test]
fn a_leave_that_was_only_answered_again() {
    assert_eq!(given_up_after(700, true), None);
}

/// The cluster shows times, in seconds, when so many have passed.
fn times(passed: u64, shows: [u64; 2]) -> Found {
    let mut shown = Shown::begun();
    let mut state = State::default();
    shown.truth.now_us = passed * 1_000_000;
    let mut found = None;
    for seconds in shows {
        assert_eq!(found, None);
        state.clock.cluster_ms = seconds * 1_000;
        found = shown.facts(vec![], &state);
    }
    found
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

/// A leader gives the time 10 s after the last one did, and 9 s of them are missing.
fn quiet_time_is_forgotten(carried: bool) -> Found {
    let mut shown = Shown::begun();
    let mut stamp = |passed_ms: u64, cluster_ms, carried| {
        shown.truth.now_us = passed_ms * 1_000;
        shown.see(&Seen::Stamped { cluster_ms, carried })
    };
    assert_eq!(stamp(10_000, 9_000, false), None);
    stamp(20_000, 10_000, carried)
}

fn a_quiet_time_that_is_forgotten() -> Found {
    quiet_time_is_forgotten(true)
}

#[test]
fn a_time_that_nobody_could_carry_on() {
    assert_eq!(quiet_time_is_forgotten(false), None);
}

/// A job that is due in an hour was submitted.
fn dated() -> (Lab, JobId, Shown) {
    let mut lab = Lab::new();
    let date_ms = lab.state.clock.wall_ms + 3_600_000;
    let job = lab.submit(1, |plan| plan.not_before_wall_ms = Some(date_ms));
    let mut shown = Shown::begun();
    let taken = vec![Event::Changed(Object::Job(job))];
    assert_eq!(shown.command(tick(), Ok(Reply::Job(job)), taken, &lab.state), None);
    (lab, job, shown)
}

fn a_job_that_starts_before_its_date() -> Found {
    let (lab, job, mut shown) = dated();
    shown.facts(vec![granted_to(job, 1)], &lab.state)
}

fn a_job_that_waits_for_a_date_that_has_passed() -> Found {
    let (mut lab, _, mut shown) = dated();
    lab.state.clock.wall_ms += 3_700_000;
    shown.facts(vec![], &lab.state)
}

fn a_task_that_outlives_its_limit() -> Found {
    let mut lab = Lab::new();
    let job = lab.submit(1, |plan| plan.time_limit_ms = Some(60_000));
    let mut shown = Shown::begun();
    assert_eq!(shown.command(tick(), Ok(Reply::Job(job)), vec![], &lab.state), None);
    let run = |seconds: u64| Run { job, until_us: Some(seconds * 1_000_000), ..run(0, 1, 1) };
    assert_eq!(shown.see(&Seen::Ended(&run(62))), None);
    shown.see(&Seen::Ended(&run(90)))
}

fn a_fence_that_falls() -> Found {
    let mut shown = Shown::begun();
    let mut see = |machine, generation| {
        let fence = Fence { incarnation: Incarnation(1), generation: Generation(generation) };
        shown.see(&Seen::Obeyed { machine, fence })
    };
    assert_eq!((see(3, 4), see(3, 7), see(2, 6)), (None, None, None));
    see(3, 6)
}

fn a_node_that_returns_to_an_earlier_boot() -> Found {
    let mut shown = Shown::begun();
    let mut machine = Machine::new(1, Clock::new(0, 0), 8, Vec::new());
    let mut commit_boot = |boot| {
        machine.boot = boot;
        let update = NodeCommand::Update { node: NodeId(1), inventory: machine.inventory() };
        shown.command((LEADER, Command::Node(update)), Ok(Reply::Done), vec![], &State::default())
    };
    assert_eq!([1, 2, 2].map(&mut commit_boot), [None; 3]);
    commit_boot(1)
}

fn replicas_that_differ() -> Found {
    let mut shown = Shown::begun();
    let mut state = State::default();
    let mut see = |member, state: &State| shown.see(&Seen::Replica { member, index: 9, state });
    assert_eq!((see(0, &state), see(2, &state)), (None, None));
    state.history_hash = 77;
    see(1, &state)
}

fn a_count_that_no_record_bears_out() -> Found {
    let mut lab = Lab::new();
    let job = lab.submit(1, |_| ());
    let mut shown = Shown::begun();
    assert_eq!(shown.audit(&lab.state), None);
    lab.state.jobs.get_mut(job).expect("it was submitted").allocations = 1;
    // The audit is not made at every occasion.
    shown.truth.now_us += 60 * yard_sim::clock::SECOND;
    shown.audit(&lab.state)
}
