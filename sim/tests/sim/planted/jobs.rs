//! Planted violations about jobs: lost or duplicated jobs, ignored cancellations, holds and drains,
//! and wrong pending reasons.

use super::*;
use yard_common::state::{JobState, TaskState};
use yard_sim::world::World;

planted! {
    "acked_submissions_survive": a_job_that_is_lost,
    "acked_submissions_survive": a_job_that_nobody_asked_for,
    "one_terminal_state": a_terminal_state_that_is_left,
    "one_terminal_state": a_task_that_ends_twice,
    "requests_idempotent": a_request_with_two_answers,
    "cancel_sticks": a_cancelled_task_that_runs_again,
    "cancel_sticks": a_cancelled_task_that_never_ends,
    "waits_respected": a_held_job_that_starts,
    "waits_respected": a_grant_on_a_drained_node,
    "pending_reason_matches": an_explanation_by_which_machines_are_full,
    "pending_reason_matches": an_explanation_that_forgets_a_plan,
    "every_job_ends": a_job_that_is_left_behind,
    "trials_once": a_trial_that_starts_without_parameters,
}

fn a_job_that_is_lost() -> Found {
    let mut checkers = Shown::begun();
    let state = State::default();
    let actor = Actor::User(PrincipalId(1));
    let request = RequestId::from_u128(1);
    let answer = Ok(Reply::Job(JobId(5)));
    let (_, command) = tick();
    let observation =
        Seen::Answered { actor, request, command: &command, answer: &answer, again: None };
    assert_eq!(checkers.see(&observation), None);
    checkers.over(&state)
}

fn a_job_that_nobody_asked_for() -> Found {
    let mut cluster = Lab::new();
    cluster.submit(1, |_| ());
    assert_eq!(Shown::begun().over(&cluster.state), None);
    let requests = BTreeMap::new();
    Shown::begun().see(&Seen::Over { state: &cluster.state, requests: &requests, members: &[] })
}

fn a_terminal_state_that_is_left() -> Found {
    let job_event = |state| Event::Job { job: JobId(1), state };
    let events = vec![job_event(JobState::Failed), job_event(JobState::Running)];
    Shown::begun().facts(events, &State::default())
}

fn a_task_that_ends_twice() -> Found {
    let task_event =
        |state| Event::Tasks { job: JobId(1), tasks: TaskRange::one(0), state, cause: None };
    let events = vec![task_event(TaskState::Cancelled), task_event(TaskState::Queued)];
    Shown::begun().facts(events, &State::default())
}

fn a_request_with_two_answers() -> Found {
    let mut checkers = Shown::begun();
    let state = State::default();
    assert_eq!(checkers.command(tick(), Ok(Reply::Done), vec![], &state), None);
    // Reuses the previous request id.
    checkers.requests -= 1;
    checkers.command(tick(), Ok(Reply::Job(JobId(1))), vec![], &state)
}

/// Submits a job, and lets the checkers observe its cancellation, which the state has not applied.
fn cancelled() -> (Shown, Lab, JobId) {
    let mut checkers = Shown::begun();
    let mut cluster = Lab::new();
    let job = cluster.submit(1, |_| ());
    let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
    let cancel = (LEADER, Command::Job(cancel));
    assert_eq!(checkers.command(cancel, Ok(Reply::Done), vec![], &cluster.state), None);
    (checkers, cluster, job)
}

fn a_cancelled_task_that_runs_again() -> Found {
    let (mut checkers, cluster, job) = cancelled();
    checkers.facts(vec![granted_to(job, 1)], &cluster.state)
}

fn a_cancelled_task_that_never_ends() -> Found {
    let (mut checkers, cluster, _) = cancelled();
    checkers.over(&cluster.state)
}

#[test]
fn a_cancelled_task_that_ends() {
    let (mut checkers, mut cluster, job) = cancelled();
    let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
    cluster.apply(ADMIN, Command::Job(cancel));
    assert_eq!(checkers.over(&cluster.state), None);
}

/// The checkers observe a command with the given reply, and then the grant of a two-node job.
fn starts_after(command: impl Fn(JobId) -> Command, reply: Result<Reply, Rejection>) -> Found {
    let mut checkers = Shown::begun();
    let mut cluster = Lab::new();
    let job = cluster.submit(2, |_| ());
    let grants = cluster.start();
    assert_eq!(checkers.command((LEADER, command(job)), reply, vec![], &cluster.state), None);
    checkers.facts(grants, &cluster.state)
}

fn hold(job: JobId) -> Command {
    Command::Job(JobCommand::Hold { job, reason: String::new() })
}

fn a_held_job_that_starts() -> Found {
    starts_after(hold, Ok(Reply::Done))
}

#[test]
fn a_job_that_starts_after_its_hold_was_refused() {
    let rejection = Err(Rejection::NotFound(Object::Job(JobId(9))));
    assert_eq!(starts_after(hold, rejection), None);
}

fn drain(in_ms: u64) -> impl Fn(JobId) -> Command {
    move |_| {
        let schedule = DrainPlan { in_ms, deadline_ms: None, reason: String::new() };
        Command::Node(NodeCommand::Drain { node: NodeId(1), plan: schedule })
    }
}

fn a_grant_on_a_drained_node() -> Found {
    starts_after(drain(0), Ok(Reply::Done))
}

#[test]
fn a_grant_on_a_node_that_will_be_drained() {
    assert_eq!(starts_after(drain(10), Ok(Reply::Done)), None);
}

fn an_explanation_by_which_machines_are_full() -> Found {
    let mut cluster = Lab::new();
    cluster.submit(1, |_| ());
    assert_eq!(Shown::begun().audit(&cluster.state), None);
    // The nodes' usage totals claim that they are full, although they have no allocations.
    for id in 0..2 {
        let node = cluster.state.nodes.get_mut(NodeId(id)).expect("it has joined");
        node.used = node.facts.amounts;
    }
    Shown::begun().audit(&cluster.state)
}

fn an_explanation_that_forgets_a_plan() -> Found {
    let mut cluster = Lab::new();
    cluster.submit(1, |_| ());
    let policy = Policy::default();
    let observe_plan = |plan: Plan| {
        let planned = yard_scheduler::Planned { plan, complete: true, ..Default::default() };
        let state = &cluster.state;
        let now_ms = cluster.state.now_ms();
        Shown::begun().see(&Seen::Planned { state, planned: &planned, now_ms, policy: &policy })
    };
    assert_eq!(observe_plan(cluster.plan()), None);
    // The explanation says that the job is about to start, but this plan does not place it.
    observe_plan(Plan::default())
}

#[test]
fn explanations_of_what_waits() {
    let mut cluster = Lab::new();
    // Four gangs take all eight GPUs. Then come a task and a gang that must wait, a job with more
    // nodes than the cluster, and a held job.
    for node_count in [2, 2, 2, 2, 1, 2, 3] {
        cluster.submit(node_count, |_| ());
    }
    cluster.submit(1, |compiled| compiled.hold = true);
    cluster.start();
    let mut checkers = Shown::begun();
    // The checker examines two tasks at every 40th audit, so this covers all of them.
    for _ in 0..800 {
        assert_eq!(checkers.audit(&cluster.state), None);
    }
}

/// The result of `World::unfinished` in a world whose only running coordinator has this state.
fn unfinished(state: &State) -> Option<String> {
    let should_trace = false;
    let mut world = World::new(1, should_trace);
    world.scenario.commands = 0;
    world.members[0].up = true;
    world.members[0].state = state.clone();
    world.unfinished()
}

fn a_job_that_is_left_behind() -> Found {
    let mut cluster = Lab::new();
    assert_eq!(unfinished(&cluster.state), None);
    cluster.submit(1, |_| ());
    unfinished(&cluster.state).map(|_| "every_job_ends")
}

fn a_trial_that_starts_without_parameters() -> Found {
    let mut cluster = Lab::new();
    let job = cluster.submit(1, |_| ());
    cluster.state.jobs[job].search = Some(Box::default());
    Shown::begun().facts(vec![granted_to(job, 1)], &cluster.state)
}
