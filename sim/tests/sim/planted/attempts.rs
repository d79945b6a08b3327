//! Attempts: their numbers, their ends, and what runs beside what.

use super::*;
use yard_common::state::TaskState;
use yard_core::agent::{AssignmentId, ChainLink, Ending, Exit, Report, ReportKind};
use yard_sim::clock::SECOND;
use yard_sim::ground_truth::Run;

planted! {
    "capable_only": a_start_where_the_agent_cannot,
    "attempts_rise": an_attempt_number_that_comes_twice,
    "checkpoints_fenced": a_checkpoint_of_an_attempt_that_was_replaced,
    "exit_status_true": a_success_that_nobody_saw,
    "stopped_is_no_success": a_success_of_ranks_that_followed_a_stopped_peer,
    "retries_within_budget": a_retry_beyond_the_budget,
    "retries_within_budget": a_failure_within_the_budget,
    "retries_within_budget": a_free_retry_after_growth_for_the_fault_of_an_old_node,
    "losses_explained": a_loss_that_no_fault_explains,
    "losses_explained": a_fault_that_costs_too_much,
    "gangs_repaired": a_gang_that_is_blamed_for_a_lost_machine,
    "start_once": a_start_that_comes_twice,
    "no_overlap_strict": two_attempts_of_a_strict_job,
    "fenced_overlap_bounded": an_attempt_that_outlives_its_deadline,
}

pub(super) fn run(machine: usize, allocation: u64, attempt: u32) -> Run {
    Run {
        job: JobId(1),
        task: 0,
        attempt: AttemptNumber(attempt),
        assignment: AssignmentId { allocation: AllocationId(allocation), group: 0 },
        machine,
        from_us: 0,
        until_us: None,
        ending: None,
        was_frozen: false,
    }
}

/// Shows checkers that a run has begun.
pub(super) fn start(shown: &mut Shown, run: Run) -> Found {
    let at = shown.truth.start(run);
    let found = shown.checks.see(&Seen::Started(&shown.truth.runs[at]), &shown.truth);
    found.map(|(rule, _)| rule)
}

fn an_attempt_number_that_comes_twice() -> Found {
    let mut shown = Shown::begun();
    let events = vec![granted(1), ended(1, ExitCause::NodeLost), granted(1)];
    shown.facts(events, &State::default())
}

#[test]
fn attempt_numbers_that_rise() {
    let events = vec![granted(1), ended(1, ExitCause::Requeued), granted(2)];
    assert_eq!(Shown::begun().facts(events, &State::default()), None);
}

fn a_checkpoint_of_an_attempt_that_was_replaced() -> Found {
    let late = Event::Checkpoint { job: JobId(1), task: 0, attempt: AttemptNumber(1), step: 9 };
    let events = vec![granted(1), ended(1, ExitCause::Requeued), granted(2), late];
    Shown::begun().facts(events, &State::default())
}

fn a_success_that_nobody_saw() -> Found {
    let events = vec![granted(1), ended(1, ExitCause::Exited(0))];
    Shown::begun().facts(events, &State::default())
}

fn a_success_of_ranks_that_followed_a_stopped_peer() -> Found {
    let mut shown = Shown::begun();
    shown.truth.cut_short.insert(AllocationId(1));
    exit_with_0(shown)
}

#[test]
fn a_success_that_was_seen_is_one() {
    assert_eq!(exit_with_0(Shown::begun()), None);
}

/// The deciding rank exits with 0, and the attempt succeeds.
fn exit_with_0(mut shown: Shown) -> Found {
    if let Some(known) = shown.truth.jobs.get_mut(&JobId(1)) {
        known.plan.decides = yard_core::job::Decides::FirstRank;
    }
    assert_eq!(start(&mut shown, run(0, 1, 1)), None);
    let ending = Ending { status: ExitCause::Exited(0), stopped: false, rank: None };
    shown.truth.end(0, run(0, 1, 1).assignment, Some(ending));
    let events = vec![granted(1), ended(1, ExitCause::Exited(0))];
    shown.facts(events, &State::default())
}

fn a_gang_that_is_blamed_for_a_lost_machine() -> Found {
    let mut lab = Lab::new();
    let job = lab.submit(2, |_| {});
    let mut events = lab.start();
    let allocation = lab.allocation();
    let tasks = TaskRange::one(0);
    let attempt = AttemptNumber(1);
    let node = lab.state.allocations[allocation].shares[0].node;
    events.push(Event::ShareLost { allocation, node });
    let cause = ExitCause::Exited(1);
    events.push(Event::AttemptEnded { job, tasks, attempt, cause, allocation });
    Shown::begun().facts(events, &lab.state)
}

/// A task of a job that had so many retries exits with 1. Then its record says that it has others.
fn after_a_failure(had: u16, has: u16) -> Found {
    let mut lab = Lab::new();
    let job = lab.submit(1, |plan| plan.retry.user = had);
    let mut events = lab.start();
    let id = lab.allocation();
    let node = lab.state.allocations[lab.allocation()].shares[0].node;
    let link = ChainLink { tasks: TaskRange::one(0), attempt: AttemptNumber(1) };
    let exit = Exit { link, cause: ExitCause::Exited(1), status: None, rank: None };
    let what = ReportKind::Exited(vec![exit]);
    let assignment = AssignmentId { allocation: id, group: 0 };
    let reports = vec![Report { sequence: Sequence(1), assignment, what }];
    let report = Command::Report(NodeReport { node, reports });
    events.extend(lab.apply(Actor::Node(node), report).1);
    let record = lab.state.jobs.get_mut(job).expect("it was submitted");
    record.plan.make_mut().retry.user = has;
    Shown::begun().facts(events, &lab.state)
}

fn a_retry_beyond_the_budget() -> Found {
    after_a_failure(1, 0)
}

fn a_failure_within_the_budget() -> Found {
    after_a_failure(0, 1)
}

#[test]
fn a_retry_within_the_budget() {
    assert_eq!((after_a_failure(1, 1), after_a_failure(0, 0)), (None, None));
}

/// A task without retries grows from node 0 onto node 1, fails on these nodes in order, and is
/// queued again.
fn retried_after_growth(failing_nodes: [u32; 2]) -> Found {
    let mut lab = Lab::new();
    let job = lab.submit(1, |plan| plan.retry.user = 0);
    let mut shown = Shown::begun();
    let tasks = TaskRange::one(0);
    let run_attempt = |number: u32, cause| {
        let allocation = AllocationId(number.into());
        let attempt = AttemptNumber(number);
        vec![
            Event::Granted { allocation, job, tasks, attempt },
            Event::AttemptEnded { job, tasks, attempt, cause, allocation },
            Event::Tasks { job, tasks, state: TaskState::Queued, cause: Some(cause) },
        ]
    };
    for (allocation, machine) in [(1, 0), (2, 0), (2, 1)] {
        shown.truth.grants.insert((AllocationId(allocation), 0, machine), Default::default());
    }
    assert_eq!(shown.facts(run_attempt(1, ExitCause::Resized), &lab.state), None);
    let cause = ExitCause::Exited(1);
    for node in failing_nodes {
        let link = ChainLink { tasks, attempt: AttemptNumber(2) };
        let what = ReportKind::Exited(vec![Exit { link, cause, status: None, rank: None }]);
        let assignment = AssignmentId { allocation: AllocationId(2), group: 0 };
        let reports = vec![Report { sequence: Sequence(1), assignment, what }];
        let report = Command::Report(NodeReport { node: NodeId(node), reports });
        assert_eq!(shown.command((LEADER, report), Ok(Reply::Done), vec![], &lab.state), None);
    }
    shown.facts(run_attempt(2, cause), &lab.state)
}

fn a_free_retry_after_growth_for_the_fault_of_an_old_node() -> Found {
    retried_after_growth([0, 1])
}

#[test]
fn a_free_retry_after_growth_for_the_fault_of_a_new_node() {
    assert_eq!(retried_after_growth([1, 0]), None);
}

/// A machine is hit so often, and a task loses so many attempts there.
fn hits_and_losses(hits: u64, losses: u32) -> Found {
    let mut shown = Shown::begun();
    shown.truth.grants.insert((AllocationId(1), 0, 3), Default::default());
    for nth in 0..hits {
        shown.truth.now_us += nth * SECOND;
        shown.truth.hit(3, yard_sim::machine_faults::Kind::Boot);
    }
    let lost = |attempt| [granted(attempt), ended(attempt, ExitCause::NodeLost)];
    shown.facts((1..=losses).flat_map(lost).collect(), &State::default())
}

fn a_loss_that_no_fault_explains() -> Found {
    hits_and_losses(0, 1)
}

fn a_fault_that_costs_too_much() -> Found {
    hits_and_losses(1, 2)
}

#[test]
fn faults_that_cost_one_attempt_each() {
    assert_eq!(hits_and_losses(2, 2), None);
}

/// The job needs what the agents of some machines cannot do.
fn a_start_on(machine: usize) -> Found {
    let mut shown = Shown::of(truth(IsolationClass::Fenced));
    let job = shown.truth.jobs.get_mut(&JobId(1)).expect("the witness knows it");
    job.plan.shape.place.needs = Some(vec![capability::LAUNCH.into()]);
    shown.truth.older.insert(2);
    start(&mut shown, run(machine, 1, 1))
}

fn a_start_where_the_agent_cannot() -> Found {
    a_start_on(2)
}

#[test]
fn a_start_where_the_agent_can() {
    assert_eq!(a_start_on(1), None);
}

fn a_start_that_comes_twice() -> Found {
    let mut shown = Shown::begun();
    assert_eq!(start(&mut shown, run(0, 1, 1)), None);
    start(&mut shown, run(0, 1, 1))
}

fn two_attempts_of(class: IsolationClass) -> Found {
    let mut shown = Shown::of(truth(class));
    assert_eq!(start(&mut shown, run(0, 1, 1)), None);
    start(&mut shown, run(1, 2, 2))
}

fn two_attempts_of_a_strict_job() -> Found {
    two_attempts_of(IsolationClass::Strict)
}

#[test]
fn two_attempts_of_a_fenced_job() {
    assert_eq!(two_attempts_of(IsolationClass::Fenced), None);
}

/// The older of two attempts ends so long after the newer one began. Its machine first renewed
/// with several coordinators at `replicated_at` seconds.
fn an_overlap_of(seconds: u64, replicated_at: u64) -> Found {
    let mut shown = Shown::of(truth(IsolationClass::Fenced));
    shown.truth.replicated_since_us.insert(0, replicated_at * SECOND);
    shown.truth.start(run(0, 1, 1));
    shown.truth.start(run(1, 2, 2));
    shown.truth.now_us = seconds * SECOND;
    let old = shown.truth.end(0, run(0, 1, 1).assignment, None);
    let found = shown.checks.see(&Seen::Ended(&shown.truth.runs[old]), &shown.truth);
    found.map(|(rule, _)| rule)
}

fn an_attempt_that_outlives_its_deadline() -> Found {
    an_overlap_of(61, 0)
}

#[test]
fn an_attempt_that_ends_at_its_deadline() {
    assert_eq!(an_overlap_of(60, 0), None);
}

#[test]
fn a_node_cut_off_from_a_single_coordinator_has_an_hour_until_it_reconnects() {
    assert_eq!(an_overlap_of(72, 71), None);
    assert_eq!(an_overlap_of(132, 71), Some("fenced_overlap_bounded"));
    assert_eq!(an_overlap_of(3_700, 3_699), Some("fenced_overlap_bounded"));
}
