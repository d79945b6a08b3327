//! Planted violations about attempts: their numbers, exit causes, retries and overlaps. A planted
//! violation is a fabricated history that an invariant must detect. The *ground truth* is the
//! simulator's record of what really happened.

use super::*;
use yard_common::state::TaskState;
use yard_core::agent::{AssignmentId, ChainLink, Exit, ObservedExit, Report, ReportKind};
use yard_core::incidents::{Incident, IncidentKind};
use yard_core::watchdog::{Conclusion, Hang, WatchdogCommand};
use yard_sim::clock::US_PER_SECOND;
use yard_sim::ground_truth::Execution;

planted! {
    "capabilities_respected": detects_start_on_agent_without_the_capability,
    "attempt_numbers_increase": detects_repeated_attempt_number,
    "checkpoints_fenced": detects_checkpoint_of_replaced_attempt,
    "exit_status_accurate": detects_success_without_a_real_exit,
    "stopped_attempt_not_successful": detects_success_after_a_peer_was_stopped,
    "outputs_copied_before_success": detects_success_without_a_copy,
    "retries_within_budget": detects_retry_beyond_the_budget,
    "retries_within_budget": detects_final_failure_with_retries_remaining,
    "retries_within_budget": detects_free_retry_after_growth_when_an_old_node_fails_first,
    "watchdog_stops_justified": detects_restart_without_auto_resume,
    "watchdog_stops_justified": detects_restart_after_recovery,
    "incidents_justified": detects_incident_without_evidence,
    "losses_explained": detects_lost_attempt_without_a_fault,
    "losses_explained": detects_two_lost_attempts_for_one_fault,
    "gangs_repaired": detects_gang_blamed_for_a_lost_node,
    "start_once": detects_assignment_started_twice,
    "no_overlap_strict": detects_overlapping_attempts_of_a_strict_job,
    "one_writer": detects_old_writer_of_shared_storage,
    "fenced_overlap_bounded": detects_overlap_beyond_the_fence_time,
}

/// An execution of job 1's only task, which starts at time 0 and has not ended. An execution is the
/// run of one attempt's ranks on one machine.
pub(super) fn new_execution(machine_index: usize, allocation_id: u64, attempt: u32) -> Execution {
    Execution {
        job: JobId(1),
        task: 0,
        attempt: AttemptNumber(attempt),
        assignment: AssignmentId { allocation: AllocationId(allocation_id), group_index: 0 },
        machine_index,
        started_at_us: 0,
        ended_at_us: None,
        exit: None,
        was_frozen: false,
        is_suspended: false,
    }
}

/// The execution of the first attempt, on machine 0.
pub(super) fn first_execution() -> Execution {
    new_execution(/* machine_index */ 0, /* allocation_id */ 1, /* attempt */ 1)
}

/// The execution of the second attempt, on machine 1.
fn second_execution() -> Execution {
    new_execution(/* machine_index */ 1, /* allocation_id */ 2, /* attempt */ 2)
}

/// Records the start of an execution in the ground truth, and lets the checkers observe it.
pub(super) fn observe_start(checkers: &mut Checkers, execution: Execution) -> MaybeViolation {
    let execution_index = checkers.truth.record_start(execution);
    let violation = checkers.invariants.observe(
        &Observation::RanksStarted(&checkers.truth.executions[execution_index]),
        &checkers.truth,
    );
    violation.map(|(invariant, _)| invariant)
}

fn detects_repeated_attempt_number() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let events =
        vec![granted_event(1), attempt_ended_event(1, ExitCause::NodeLost), granted_event(1)];
    checkers.observe_events(events, &State::default())
}

#[test]
fn accepts_increasing_attempt_numbers() {
    let events =
        vec![granted_event(1), attempt_ended_event(1, ExitCause::Requeued), granted_event(2)];
    assert_eq!(Checkers::with_leader().observe_events(events, &State::default()), None);
}

fn detects_checkpoint_of_replaced_attempt() -> MaybeViolation {
    let stale_checkpoint =
        Event::CheckpointRecorded { job: JobId(1), task: 0, attempt: AttemptNumber(1), step: 9 };
    let events = vec![
        granted_event(1),
        attempt_ended_event(1, ExitCause::Requeued),
        granted_event(2),
        stale_checkpoint,
    ];
    Checkers::with_leader().observe_events(events, &State::default())
}

fn detects_success_without_a_real_exit() -> MaybeViolation {
    let events = vec![granted_event(1), attempt_ended_event(1, ExitCause::Exited(0))];
    Checkers::with_leader().observe_events(events, &State::default())
}

fn detects_success_after_a_peer_was_stopped() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    checkers.truth.exited_after_peer_stopped.insert(AllocationId(1));
    observe_successful_exit(checkers)
}

fn detects_success_without_a_copy() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    if let Some(job_truth) = checkers.truth.jobs.get_mut(&JobId(1)) {
        job_truth.compiled.require_capability(capability::SAVE);
    }
    observe_successful_exit(checkers)
}

#[test]
fn accepts_success_after_a_real_exit() {
    assert_eq!(observe_successful_exit(Checkers::with_leader()), None);
}

/// The first rank, which decides the job's result, exits with 0, and the attempt succeeds.
fn observe_successful_exit(mut checkers: Checkers) -> MaybeViolation {
    if let Some(job_truth) = checkers.truth.jobs.get_mut(&JobId(1)) {
        job_truth.compiled.success_rule = yard_core::job::SuccessRule::FirstRank;
    }
    assert_eq!(observe_start(&mut checkers, first_execution()), None);
    let exit = ObservedExit { cause: ExitCause::Exited(0), was_stopped: false, rank: None };
    let Execution { machine_index, assignment, .. } = first_execution();
    checkers.truth.record_end(machine_index, assignment, Some(exit));
    let events = vec![granted_event(1), attempt_ended_event(1, ExitCause::Exited(0))];
    checkers.observe_events(events, &State { feature_level: FEATURE_LEVEL_MAX, ..State::default() })
}

fn detects_gang_blamed_for_a_lost_node() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(TWO_NODES, |_| {});
    let mut events = cluster.commit_plan();
    let allocation = cluster.first_allocation();
    let tasks = TaskRange::one(0);
    let attempt = AttemptNumber(1);
    let node = cluster.state.allocations[allocation].assignments[0].node;
    events.push(Event::AssignmentsLost { allocation, node });
    let cause = ExitCause::Exited(1);
    events.push(Event::AttemptEnded { job, tasks, attempt, cause, allocation });
    Checkers::with_leader().observe_events(events, &cluster.state)
}

/// A task exits with 1 while its job allows `retry_limit_in_apply` user retries. The checkers then
/// observe a state in which the job allows `retry_limit_for_checkers`.
fn observe_failure_with_retry_limits(
    retry_limit_in_apply: u16,
    retry_limit_for_checkers: u16,
) -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(ONE_NODE, |compiled| compiled.retry.user = retry_limit_in_apply);
    let mut events = cluster.commit_plan();
    let allocation_id = cluster.first_allocation();
    let node = cluster.state.allocations[cluster.first_allocation()].assignments[0].node;
    let link = ChainLink { tasks: TaskRange::one(0), attempt: AttemptNumber(1) };
    let exit = Exit { link, cause: ExitCause::Exited(1), actual_status: None, rank: None };
    let kind = ReportKind::Exited(vec![exit]);
    let assignment = AssignmentId { allocation: allocation_id, group_index: 0 };
    let reports = vec![Report { sequence: Sequence(1), assignment, kind }];
    let report = Command::Report(NodeReportBatch { node, reports });
    let (_, exit_events) = cluster.apply(Actor::Node(node), report);
    events.extend(exit_events);
    let job_record = cluster.state.jobs.get_mut(job).expect("the job was submitted");
    job_record.compiled.make_mut().retry.user = retry_limit_for_checkers;
    Checkers::with_leader().observe_events(events, &cluster.state)
}

fn detects_retry_beyond_the_budget() -> MaybeViolation {
    let retry_limit_in_apply = 1;
    let retry_limit_for_checkers = 0;
    observe_failure_with_retry_limits(retry_limit_in_apply, retry_limit_for_checkers)
}

fn detects_final_failure_with_retries_remaining() -> MaybeViolation {
    let retry_limit_in_apply = 0;
    let retry_limit_for_checkers = 1;
    observe_failure_with_retry_limits(retry_limit_in_apply, retry_limit_for_checkers)
}

#[test]
fn accepts_outcomes_that_match_the_retry_budget() {
    assert_eq!(
        (observe_failure_with_retry_limits(1, 1), observe_failure_with_retry_limits(0, 0)),
        (None, None)
    );
}

/// An elastic gang without retries grows from node 0 onto node 1. It then fails on `failing_nodes`
/// in that order, and is queued again. That is a *free* retry: one that uses up no retry budget.
fn observe_retry_after_growth(failing_nodes: [u32; 2]) -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(ONE_NODE, |compiled| compiled.retry.user = 0);
    let mut checkers = Checkers::with_leader();
    let tasks = TaskRange::one(0);
    let attempt_events = |number: u32, cause| {
        let allocation = AllocationId(number.into());
        let attempt = AttemptNumber(number);
        vec![
            Event::AllocationGranted { allocation, job, tasks, attempt },
            Event::AttemptEnded { job, tasks, attempt, cause, allocation },
            Event::TaskStateChanged { job, tasks, state: TaskState::Queued, cause: Some(cause) },
        ]
    };
    // The ground truth records each assignment as a GPU grant, here an empty one.
    let group_index = 0;
    for (allocation, machine_index) in [(1, 0), (2, 0), (2, 1)] {
        checkers
            .truth
            .gpu_grants
            .insert((AllocationId(allocation), group_index, machine_index), Default::default());
    }
    assert_eq!(
        checkers.observe_events(attempt_events(1, ExitCause::Resized), &cluster.state),
        None
    );
    let cause = ExitCause::Exited(1);
    for node in failing_nodes {
        let link = ChainLink { tasks, attempt: AttemptNumber(2) };
        let kind = ReportKind::Exited(vec![Exit { link, cause, actual_status: None, rank: None }]);
        let assignment = AssignmentId { allocation: AllocationId(2), group_index: 0 };
        let reports = vec![Report { sequence: Sequence(1), assignment, kind }];
        let report = Command::Report(NodeReportBatch { node: NodeId(node), reports });
        assert_eq!(
            checkers.observe_command((LEADER, report), Ok(Reply::Done), vec![], &cluster.state),
            None
        );
    }
    checkers.observe_events(attempt_events(2, cause), &cluster.state)
}

fn detects_free_retry_after_growth_when_an_old_node_fails_first() -> MaybeViolation {
    observe_retry_after_growth([0, 1])
}

#[test]
fn accepts_free_retry_after_growth_when_the_new_node_fails_first() {
    assert_eq!(observe_retry_after_growth([1, 0]), None);
}

/// The watchdog reports that an attempt hangs. If `has_recovered` is set, it next reports that the
/// attempt has recovered. Finally it requests a restart, which stops the attempt.
fn observe_watchdog_stop(auto_resumes: bool, has_recovered: bool) -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(ONE_NODE, |compiled| compiled.stall_timeout_ms = Some(60_000));
    cluster.commit_plan();
    let allocation = cluster.first_allocation();
    cluster.state.allocations[allocation].stop_cause = Some(ExitCause::Stalled);
    let job_record = cluster.state.jobs.get_mut(job).expect("the job was submitted");
    job_record.compiled.make_mut().auto_resume_marker = auto_resumes.then_some(true);
    let mut checkers = Checkers::with_leader();
    let mut observe = |conclusion, events| {
        let attempt = AttemptNumber(1);
        let command =
            WatchdogCommand { job, task: 0, attempt, allocation, conclusion, evidence: None };
        let command = Command::Watchdog(Box::new(command));
        checkers.observe_command((LEADER, command), Ok(Reply::Done), events, &cluster.state)
    };
    let hang = Hang {
        since_ms: 0,
        step: None,
        culprit: None,
        restart_at_ms: None,
        uncertain_marker: None,
    };
    assert_eq!(observe(Conclusion::Hung(hang), vec![]), None);
    if has_recovered {
        assert_eq!(observe(Conclusion::Recovered, vec![]), None);
    }
    let tasks = TaskRange::one(0);
    let stop = Event::TaskStateChanged { job, tasks, state: TaskState::Stopping, cause: None };
    observe(Conclusion::Restart, vec![stop])
}

fn detects_incident_without_evidence() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(ONE_NODE, |_| {});
    cluster.commit_plan();
    let allocation = cluster.first_allocation();
    let node = cluster.state.allocations[allocation].assignments[0].node;
    let incident = Incident { at_ms: cluster.state.now_ms(), kind: IncidentKind::Hang, job: None };
    cluster.state.nodes[node].incidents.get_or_insert_default().record(incident);
    let (attempt, conclusion) = (AttemptNumber(1), Conclusion::Restart);
    let command = WatchdogCommand { job, task: 0, attempt, allocation, conclusion, evidence: None };
    let command = (LEADER, Command::Watchdog(Box::new(command)));
    let events = vec![Event::ObjectChanged(Object::Node(node))];
    Checkers::with_leader().observe_command(command, Ok(Reply::Done), events, &cluster.state)
}

fn detects_restart_without_auto_resume() -> MaybeViolation {
    observe_watchdog_stop(/* auto_resumes */ false, /* has_recovered */ false)
}

fn detects_restart_after_recovery() -> MaybeViolation {
    observe_watchdog_stop(/* auto_resumes */ true, /* has_recovered */ true)
}

#[test]
fn accepts_restart_of_a_hung_attempt_with_auto_resume() {
    assert_eq!(observe_watchdog_stop(/* auto_resumes */ true, /* has_recovered */ false), None);
}

/// A machine reboots `reboot_count` times, and a task on it loses `loss_count` attempts.
fn observe_reboots_and_losses(reboot_count: u64, loss_count: u32) -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let machine_index = 3;
    // Record the task's assignment on that machine, as an empty GPU grant.
    let group_index = 0;
    checkers
        .truth
        .gpu_grants
        .insert((AllocationId(1), group_index, machine_index), Default::default());
    for reboot_index in 0..reboot_count {
        checkers.truth.now_us += reboot_index * US_PER_SECOND;
        checkers.truth.record_momentary_fault(
            machine_index,
            yard_sim::machine_faults::MachineFaultKind::Reboot,
        );
    }
    let lost_attempt_events =
        |attempt| [granted_event(attempt), attempt_ended_event(attempt, ExitCause::NodeLost)];
    checkers
        .observe_events((1..=loss_count).flat_map(lost_attempt_events).collect(), &State::default())
}

fn detects_lost_attempt_without_a_fault() -> MaybeViolation {
    observe_reboots_and_losses(/* reboot_count */ 0, /* loss_count */ 1)
}

fn detects_two_lost_attempts_for_one_fault() -> MaybeViolation {
    observe_reboots_and_losses(/* reboot_count */ 1, /* loss_count */ 2)
}

#[test]
fn accepts_one_lost_attempt_per_fault() {
    assert_eq!(observe_reboots_and_losses(/* reboot_count */ 2, /* loss_count */ 2), None);
}

/// On the given machine, starts a job that needs a capability. Only machine 2 has an old agent,
/// which lacks that capability.
fn observe_start_needing_capability(machine_index: usize) -> MaybeViolation {
    let mut checkers = Checkers::with_truth(ground_truth_with_job(IsolationClass::Fenced));
    let job = checkers.truth.jobs.get_mut(&JobId(1)).expect("the ground truth has job 1");
    job.compiled.shape.selector.required_capabilities = Some(vec![capability::SECRETS.into()]);
    checkers.truth.old_agent_machines.insert(2);
    observe_start(&mut checkers, Execution { machine_index, ..first_execution() })
}

fn detects_start_on_agent_without_the_capability() -> MaybeViolation {
    observe_start_needing_capability(2)
}

#[test]
fn accepts_start_on_agent_with_the_capability() {
    assert_eq!(observe_start_needing_capability(1), None);
}

fn detects_assignment_started_twice() -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    assert_eq!(observe_start(&mut checkers, first_execution()), None);
    observe_start(&mut checkers, first_execution())
}

fn observe_overlapping_attempts(class: IsolationClass) -> MaybeViolation {
    let mut checkers = Checkers::with_truth(ground_truth_with_job(class));
    assert_eq!(observe_start(&mut checkers, first_execution()), None);
    observe_start(&mut checkers, second_execution())
}

fn detects_overlapping_attempts_of_a_strict_job() -> MaybeViolation {
    observe_overlapping_attempts(IsolationClass::Strict)
}

#[test]
fn accepts_overlapping_attempts_of_a_fenced_job() {
    assert_eq!(observe_overlapping_attempts(IsolationClass::Fenced), None);
}

fn observe_successor_of_writer(is_suspended: bool) -> MaybeViolation {
    let mut truth = ground_truth_with_job(IsolationClass::Fenced);
    truth.jobs.values_mut().for_each(|job| job.compiled.shared_storage_marker = Some(true));
    let mut checkers = Checkers::with_truth(truth);
    observe_start(&mut checkers, Execution { is_suspended, ..first_execution() });
    observe_start(&mut checkers, second_execution())
}

fn detects_old_writer_of_shared_storage() -> MaybeViolation {
    observe_successor_of_writer(/* is_suspended */ false)
}

#[test]
fn accepts_a_suspended_old_writer() {
    assert_eq!(observe_successor_of_writer(/* is_suspended */ true), None);
}

/// Two attempts of a `fenced` job start at time 0, and the older one ends after `overlap_s`. Its
/// machine's fence time is an hour at first, as with a single coordinator. It becomes 60 s at
/// `multi_voter_renewal_at_s`, when a cluster with several voters first renews the lease.
fn observe_fenced_overlap(overlap_s: u64, multi_voter_renewal_at_s: u64) -> MaybeViolation {
    let mut checkers = Checkers::with_truth(ground_truth_with_job(IsolationClass::Fenced));
    let Execution { machine_index, assignment, .. } = first_execution();
    checkers
        .truth
        .first_multi_voter_renewal_at_us
        .insert(machine_index, multi_voter_renewal_at_s * US_PER_SECOND);
    checkers.truth.record_start(first_execution());
    checkers.truth.record_start(second_execution());
    checkers.truth.now_us = overlap_s * US_PER_SECOND;
    let older_index = checkers.truth.record_end(machine_index, assignment, /* exit */ None);
    let violation = checkers.invariants.observe(
        &Observation::RanksEnded(&checkers.truth.executions[older_index]),
        &checkers.truth,
    );
    violation.map(|(invariant, _)| invariant)
}

fn detects_overlap_beyond_the_fence_time() -> MaybeViolation {
    observe_fenced_overlap(61, /* multi_voter_renewal_at_s */ 0)
}

#[test]
fn accepts_overlap_up_to_the_fence_time() {
    assert_eq!(observe_fenced_overlap(60, /* multi_voter_renewal_at_s */ 0), None);
}

#[test]
fn fence_time_is_an_hour_until_a_cluster_with_several_voters_renews_the_lease() {
    let violation = Some("fenced_overlap_bounded");
    assert_eq!(observe_fenced_overlap(72, /* multi_voter_renewal_at_s */ 71), None);
    assert_eq!(observe_fenced_overlap(132, /* multi_voter_renewal_at_s */ 71), violation);
    assert_eq!(observe_fenced_overlap(3_700, /* multi_voter_renewal_at_s */ 3_699), violation);
}
