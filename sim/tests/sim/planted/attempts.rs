//! Planted violations about attempts: their numbers, exit causes, retries and overlaps.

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

/// An execution of job 1's only task, which starts at time 0 and has not ended.
pub(super) fn run(machine_index: usize, allocation_id: u64, attempt: u32) -> Run {
    Run {
        job: JobId(1),
        task: 0,
        attempt: AttemptNumber(attempt),
        assignment: AssignmentId { allocation: AllocationId(allocation_id), group: 0 },
        machine: machine_index,
        from_us: 0,
        until_us: None,
        ending: None,
        was_frozen: false,
    }
}

/// Records the start of an execution in the ground truth, and lets the checkers observe it.
pub(super) fn start(checkers: &mut Shown, execution: Run) -> Found {
    let execution_index = checkers.truth.start(execution);
    let violation =
        checkers.checks.see(&Seen::Started(&checkers.truth.runs[execution_index]), &checkers.truth);
    violation.map(|(rule, _)| rule)
}

fn an_attempt_number_that_comes_twice() -> Found {
    let mut checkers = Shown::begun();
    let events = vec![granted(1), ended(1, ExitCause::NodeLost), granted(1)];
    checkers.facts(events, &State::default())
}

#[test]
fn attempt_numbers_that_rise() {
    let events = vec![granted(1), ended(1, ExitCause::Requeued), granted(2)];
    assert_eq!(Shown::begun().facts(events, &State::default()), None);
}

fn a_checkpoint_of_an_attempt_that_was_replaced() -> Found {
    let stale_checkpoint =
        Event::Checkpoint { job: JobId(1), task: 0, attempt: AttemptNumber(1), step: 9 };
    let events = vec![granted(1), ended(1, ExitCause::Requeued), granted(2), stale_checkpoint];
    Shown::begun().facts(events, &State::default())
}

fn a_success_that_nobody_saw() -> Found {
    let events = vec![granted(1), ended(1, ExitCause::Exited(0))];
    Shown::begun().facts(events, &State::default())
}

fn a_success_of_ranks_that_followed_a_stopped_peer() -> Found {
    let mut checkers = Shown::begun();
    checkers.truth.cut_short.insert(AllocationId(1));
    exit_with_0(checkers)
}

#[test]
fn a_success_that_was_seen_is_one() {
    assert_eq!(exit_with_0(Shown::begun()), None);
}

/// The first rank, which decides the job's result, exits with 0, and the attempt succeeds.
fn exit_with_0(mut checkers: Shown) -> Found {
    if let Some(job_truth) = checkers.truth.jobs.get_mut(&JobId(1)) {
        job_truth.plan.decides = yard_core::job::Decides::FirstRank;
    }
    assert_eq!(start(&mut checkers, run(0, 1, 1)), None);
    let exit = Ending { status: ExitCause::Exited(0), stopped: false, rank: None };
    checkers.truth.end(0, run(0, 1, 1).assignment, Some(exit));
    let events = vec![granted(1), ended(1, ExitCause::Exited(0))];
    checkers.facts(events, &State::default())
}

fn a_gang_that_is_blamed_for_a_lost_machine() -> Found {
    let mut cluster = Lab::new();
    let job = cluster.submit(2, |_| {});
    let mut events = cluster.start();
    let allocation = cluster.allocation();
    let tasks = TaskRange::one(0);
    let attempt = AttemptNumber(1);
    let node = cluster.state.allocations[allocation].shares[0].node;
    events.push(Event::ShareLost { allocation, node });
    let cause = ExitCause::Exited(1);
    events.push(Event::AttemptEnded { job, tasks, attempt, cause, allocation });
    Shown::begun().facts(events, &cluster.state)
}

/// A task exits with 1 while its job allows `applied_retries` user retries. The checkers then
/// observe a state in which the job allows `observed_retries`.
fn after_a_failure(applied_retries: u16, observed_retries: u16) -> Found {
    let mut cluster = Lab::new();
    let job = cluster.submit(1, |compiled| compiled.retry.user = applied_retries);
    let mut events = cluster.start();
    let allocation_id = cluster.allocation();
    let node = cluster.state.allocations[cluster.allocation()].shares[0].node;
    let link = ChainLink { tasks: TaskRange::one(0), attempt: AttemptNumber(1) };
    let exit = Exit { link, cause: ExitCause::Exited(1), status: None, rank: None };
    let kind = ReportKind::Exited(vec![exit]);
    let assignment = AssignmentId { allocation: allocation_id, group: 0 };
    let reports = vec![Report { sequence: Sequence(1), assignment, what: kind }];
    let report = Command::Report(NodeReport { node, reports });
    let (_, exit_events) = cluster.apply(Actor::Node(node), report);
    events.extend(exit_events);
    let job_record = cluster.state.jobs.get_mut(job).expect("it was submitted");
    job_record.plan.make_mut().retry.user = observed_retries;
    Shown::begun().facts(events, &cluster.state)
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

/// A task without retries grows from node 0 onto node 1, fails on `failing_nodes` in that order,
/// and is queued again.
fn retried_after_growth(failing_nodes: [u32; 2]) -> Found {
    let mut cluster = Lab::new();
    let job = cluster.submit(1, |compiled| compiled.retry.user = 0);
    let mut checkers = Shown::begun();
    let tasks = TaskRange::one(0);
    let attempt_events = |number: u32, cause| {
        let allocation = AllocationId(number.into());
        let attempt = AttemptNumber(number);
        vec![
            Event::Granted { allocation, job, tasks, attempt },
            Event::AttemptEnded { job, tasks, attempt, cause, allocation },
            Event::Tasks { job, tasks, state: TaskState::Queued, cause: Some(cause) },
        ]
    };
    for (allocation, machine_index) in [(1, 0), (2, 0), (2, 1)] {
        checkers
            .truth
            .grants
            .insert((AllocationId(allocation), 0, machine_index), Default::default());
    }
    assert_eq!(checkers.facts(attempt_events(1, ExitCause::Resized), &cluster.state), None);
    let cause = ExitCause::Exited(1);
    for node in failing_nodes {
        let link = ChainLink { tasks, attempt: AttemptNumber(2) };
        let kind = ReportKind::Exited(vec![Exit { link, cause, status: None, rank: None }]);
        let assignment = AssignmentId { allocation: AllocationId(2), group: 0 };
        let reports = vec![Report { sequence: Sequence(1), assignment, what: kind }];
        let report = Command::Report(NodeReport { node: NodeId(node), reports });
        assert_eq!(
            checkers.command((LEADER, report), Ok(Reply::Done), vec![], &cluster.state),
            None
        );
    }
    checkers.facts(attempt_events(2, cause), &cluster.state)
}

fn a_free_retry_after_growth_for_the_fault_of_an_old_node() -> Found {
    retried_after_growth([0, 1])
}

#[test]
fn a_free_retry_after_growth_for_the_fault_of_a_new_node() {
    assert_eq!(retried_after_growth([1, 0]), None);
}

/// A machine reboots `reboot_count` times, and a task on it loses `loss_count` attempts.
fn hits_and_losses(reboot_count: u64, loss_count: u32) -> Found {
    let mut checkers = Shown::begun();
    let machine_index = 3;
    checkers.truth.grants.insert((AllocationId(1), 0, machine_index), Default::default());
    for reboot_index in 0..reboot_count {
        checkers.truth.now_us += reboot_index * SECOND;
        checkers.truth.hit(machine_index, yard_sim::machine_faults::Kind::Boot);
    }
    let lost_attempt_events = |attempt| [granted(attempt), ended(attempt, ExitCause::NodeLost)];
    checkers.facts((1..=loss_count).flat_map(lost_attempt_events).collect(), &State::default())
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

/// Starts a job that needs a capability, which the old agent of machine 2 lacks.
fn a_start_on(machine_index: usize) -> Found {
    let mut checkers = Shown::of(truth(IsolationClass::Fenced));
    let job = checkers.truth.jobs.get_mut(&JobId(1)).expect("the ground truth has job 1");
    job.plan.shape.place.needs = Some(vec![capability::LAUNCH.into()]);
    checkers.truth.older.insert(2);
    start(&mut checkers, run(machine_index, 1, 1))
}

fn a_start_where_the_agent_cannot() -> Found {
    a_start_on(2)
}

#[test]
fn a_start_where_the_agent_can() {
    assert_eq!(a_start_on(1), None);
}

fn a_start_that_comes_twice() -> Found {
    let mut checkers = Shown::begun();
    assert_eq!(start(&mut checkers, run(0, 1, 1)), None);
    start(&mut checkers, run(0, 1, 1))
}

fn two_attempts_of(class: IsolationClass) -> Found {
    let mut checkers = Shown::of(truth(class));
    assert_eq!(start(&mut checkers, run(0, 1, 1)), None);
    start(&mut checkers, run(1, 2, 2))
}

fn two_attempts_of_a_strict_job() -> Found {
    two_attempts_of(IsolationClass::Strict)
}

#[test]
fn two_attempts_of_a_fenced_job() {
    assert_eq!(two_attempts_of(IsolationClass::Fenced), None);
}

/// Two attempts of a `fenced` job start at time 0, and the older one ends after `overlap_s`. Its
/// machine first renews its lease with a majority of several coordinators at `replicated_at_s`.
/// Before that, its fence time is an hour; afterwards, it is 60 s.
fn an_overlap_of(overlap_s: u64, replicated_at_s: u64) -> Found {
    let mut checkers = Shown::of(truth(IsolationClass::Fenced));
    checkers.truth.replicated_since_us.insert(0, replicated_at_s * SECOND);
    checkers.truth.start(run(0, 1, 1));
    checkers.truth.start(run(1, 2, 2));
    checkers.truth.now_us = overlap_s * SECOND;
    let older_index = checkers.truth.end(0, run(0, 1, 1).assignment, None);
    let violation =
        checkers.checks.see(&Seen::Ended(&checkers.truth.runs[older_index]), &checkers.truth);
    violation.map(|(rule, _)| rule)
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
