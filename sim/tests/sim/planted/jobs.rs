//! Planted violations about jobs: lost or duplicated jobs, wrong pending reasons, and grants that
//! ignore a cancellation, a held job or a drain. A planted violation is a fabricated history that
//! an invariant must detect. A *grant* gives a task its allocation.

use super::*;
use yard_common::state::{JobState, TaskState};
use yard_sim::world::World;

// Generates one test per line, which asserts that the function violates the named invariant.
planted! {
    "acked_submissions_survive": detects_lost_acknowledged_job,
    "acked_submissions_survive": detects_job_without_a_request,
    "one_terminal_state": detects_job_leaving_a_terminal_state,
    "one_terminal_state": detects_task_leaving_a_terminal_state,
    "requests_idempotent": detects_different_replies_to_one_request,
    "cancel_is_final": detects_grant_to_a_cancelled_task,
    "cancel_is_final": detects_cancelled_task_that_never_finishes,
    "waits_respected": detects_grant_to_a_held_job,
    "waits_respected": detects_grant_on_a_draining_node,
    "pending_reason_matches": detects_pending_reason_that_wrongly_claims_full_nodes,
    "pending_reason_matches": detects_pending_reason_that_contradicts_the_plan,
    "all_jobs_finish": detects_job_that_never_finishes,
    "trial_decisions_final": detects_trial_started_without_parameters,
}

fn detects_lost_acknowledged_job() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let state = State::default();
    let actor = Actor::User(PrincipalId(1));
    let request = RequestId::from_u128(1);
    let result = Ok(Reply::Job(JobId(5)));
    let (_, command) = tick_command();
    let observation = Observation::ClientAnswered {
        actor,
        request,
        command: &command,
        result: &result,
        first_result: None,
    };
    assert_eq!(checkers.observe(&observation), None);
    checkers.observe_end_of_run(&state)
}

fn detects_job_without_a_request() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    // `observe_end_of_run` supplies a request for each job, so it detects nothing.
    assert_eq!(Checkers::with_leader().observe_end_of_run(&cluster.state), None);
    let no_requests = BTreeMap::new();
    Checkers::with_leader().observe(&Observation::RunFinished {
        state: &cluster.state,
        requests: &no_requests,
        members: &[],
    })
}

fn detects_job_leaving_a_terminal_state() -> MaybeViolation {
    let job_event = |state| Event::JobStateChanged { job: JobId(1), state };
    let events = vec![job_event(JobState::Failed), job_event(JobState::Running)];
    Checkers::with_leader().observe_events(events, &State::default())
}

fn detects_task_leaving_a_terminal_state() -> MaybeViolation {
    let task_event = |state| Event::TaskStateChanged {
        job: JobId(1),
        tasks: TaskRange::one(0),
        state,
        cause: None,
    };
    let events = vec![task_event(TaskState::Cancelled), task_event(TaskState::Queued)];
    Checkers::with_leader().observe_events(events, &State::default())
}

fn detects_different_replies_to_one_request() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let state = State::default();
    assert_eq!(checkers.observe_command(tick_command(), Ok(Reply::Done), vec![], &state), None);
    // Reuses the previous request id.
    checkers.request_count -= 1;
    checkers.observe_command(tick_command(), Ok(Reply::Job(JobId(1))), vec![], &state)
}

/// Submits a job, and lets the checkers observe its cancellation, which the state has not applied.
fn observe_unapplied_cancel() -> (Checkers, TestCluster, JobId) {
    let mut checkers = Checkers::with_leader();
    let mut cluster = TestCluster::new();
    let job = cluster.submit(ONE_NODE, |_| ());
    let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
    let cancel = (LEADER, Command::Job(cancel));
    assert_eq!(checkers.observe_command(cancel, Ok(Reply::Done), vec![], &cluster.state), None);
    (checkers, cluster, job)
}

fn detects_grant_to_a_cancelled_task() -> MaybeViolation {
    let (mut checkers, cluster, job) = observe_unapplied_cancel();
    checkers.observe_events(vec![granted_event_for_job(job, /* attempt */ 1)], &cluster.state)
}

fn detects_cancelled_task_that_never_finishes() -> MaybeViolation {
    let (mut checkers, cluster, _) = observe_unapplied_cancel();
    checkers.observe_end_of_run(&cluster.state)
}

#[test]
fn accepts_cancelled_task_that_finishes() {
    let (mut checkers, mut cluster, job) = observe_unapplied_cancel();
    let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
    cluster.apply(ADMIN, Command::Job(cancel));
    assert_eq!(checkers.observe_end_of_run(&cluster.state), None);
}

/// The checkers observe a command with the given reply, and then the grant of a two-node job.
fn observe_grant_after(
    command: impl Fn(JobId) -> Command,
    reply: Result<Reply, Rejection>,
) -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let mut cluster = TestCluster::new();
    let job = cluster.submit(TWO_NODES, |_| ());
    let grants = cluster.commit_plan();
    assert_eq!(
        checkers.observe_command((LEADER, command(job)), reply, vec![], &cluster.state),
        None
    );
    checkers.observe_events(grants, &cluster.state)
}

fn hold_job_command(job: JobId) -> Command {
    Command::Job(JobCommand::Hold { job, reason: String::new() })
}

fn detects_grant_to_a_held_job() -> MaybeViolation {
    observe_grant_after(hold_job_command, Ok(Reply::Done))
}

#[test]
fn accepts_grant_after_a_rejected_hold() {
    let rejection = Err(Rejection::NotFound(Object::Job(JobId(9))));
    assert_eq!(observe_grant_after(hold_job_command, rejection), None);
}

fn drain_command(delay_ms: u64) -> impl Fn(JobId) -> Command {
    move |_| {
        let schedule = DrainSchedule { delay_ms, grace_ms: None, reason: String::new() };
        Command::Node(NodeCommand::Drain { node: NodeId(1), schedule })
    }
}

fn detects_grant_on_a_draining_node() -> MaybeViolation {
    observe_grant_after(drain_command(/* delay_ms */ 0), Ok(Reply::Done))
}

#[test]
fn accepts_grant_before_a_scheduled_drain() {
    assert_eq!(observe_grant_after(drain_command(/* delay_ms */ 10), Ok(Reply::Done)), None);
}

fn detects_pending_reason_that_wrongly_claims_full_nodes() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    assert_eq!(Checkers::with_leader().observe_periodic_check(&cluster.state), None);
    // The nodes' usage totals claim that they are full, although they have no allocations.
    for id in 0..2 {
        let node = cluster.state.nodes.get_mut(NodeId(id)).expect("the node has joined");
        node.used_amounts = node.inventory.amounts;
    }
    Checkers::with_leader().observe_periodic_check(&cluster.state)
}

fn detects_pending_reason_that_contradicts_the_plan() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    let scheduler_inputs = SchedulerInputs::default();
    let observe_plan = |plan: Plan| {
        let round_result =
            yard_scheduler::RoundResult { plan, is_complete: true, ..Default::default() };
        let state = &cluster.state;
        let now_ms = cluster.state.now_ms();
        Checkers::with_leader().observe(&Observation::Planned {
            state,
            round_result: &round_result,
            now_ms,
            scheduler_inputs: &scheduler_inputs,
        })
    };
    assert_eq!(observe_plan(cluster.plan()), None);
    // The explanation says that the job is about to start, but this plan does not place it.
    observe_plan(Plan::default())
}

#[test]
fn accepts_correct_pending_reasons() {
    let mut cluster = TestCluster::new();
    // Four gangs take all eight GPUs. Then come a one-node and a two-node job that must wait, a job
    // with more nodes than the cluster, and a held job.
    for node_count in [2, 2, 2, 2, 1, 2, 3] {
        cluster.submit(node_count, |_| ());
    }
    cluster.submit(ONE_NODE, |compiled| compiled.starts_held = true);
    cluster.commit_plan();
    let mut checkers = Checkers::with_leader();
    // The checker examines two tasks at every 40th periodic check, so this covers all of them.
    for _ in 0..800 {
        assert_eq!(checkers.observe_periodic_check(&cluster.state), None);
    }
}

/// Why a simulation could not end yet, if its only running coordinator had this state; `None` if it
/// could end.
fn describe_unsettled_state(state: &State) -> Option<String> {
    let should_trace = false;
    let mut world = World::new(SEED, should_trace);
    // Do not require a minimum number of commands before the run can end.
    world.scenario.commands_target = 0;
    world.members[0].is_up = true;
    world.members[0].state = state.clone();
    world.describe_unsettled_state()
}

fn detects_job_that_never_finishes() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    assert_eq!(describe_unsettled_state(&cluster.state), None);
    cluster.submit(ONE_NODE, |_| ());
    describe_unsettled_state(&cluster.state).map(|_| "all_jobs_finish")
}

fn detects_trial_started_without_parameters() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(ONE_NODE, |_| ());
    cluster.state.jobs[job].search = Some(Box::default());
    Checkers::with_leader()
        .observe_events(vec![granted_event_for_job(job, /* attempt */ 1)], &cluster.state)
}
