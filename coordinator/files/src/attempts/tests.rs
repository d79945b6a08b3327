//! Tests of the attempt history.

use super::*;
use yard_common::ExitCause;
use yard_common::gpu::GpuGrant;
use yard_common::id::{LeaderId, LogIndex, MemberId, Sequence, TaskRange};
use yard_core::agent::{AssignmentId, Chain, Exit, Report};
use yard_core::command::{Actor, Detail, Placement, Rejection};
use yard_core::event::AuditRecord;

pub(super) const JOB: JobId = JobId(3);
const NODE: NodeId = NodeId(7);
/// Matches any attempt in `find_attempt`.
const ANY_ATTEMPT: AttemptNumber = AttemptNumber(0);

/// Records an applied command with its reply and events. Tests that need only the events pass an
/// empty plan as the command.
fn apply(history: &AttemptHistory, command: Command, reply: Reply, events: Vec<Event>) {
    apply_at(history, Stamp { cluster_ms: 5, wall_ms: 6 }, command, reply, events);
}

pub(super) fn apply_at(
    history: &AttemptHistory,
    stamp: Stamp,
    command: Command,
    reply: Reply,
    events: Vec<Event>,
) {
    let leader = LeaderId { term: 1, member: MemberId(1) };
    let envelope = Envelope { actor: Actor::Leader, leader, stamp, request_id: None };
    let audit = AuditRecord {
        index: LogIndex(1),
        actor: Actor::Leader,
        request_id: None,
        wall_ms: 6,
        category: command.audit_category().into(),
        outcome: Ok(reply.clone()),
    };
    history.record_applied(&envelope, &command, &ApplyResult { reply: Ok(reply), events, audit });
}

/// Records a plan that grants the allocation `id` to tasks 0 to 3 of `JOB`. The plan also has a
/// placement of job 9, which is refused.
pub(super) fn allocate(history: &AttemptHistory, id: u64, attempt: u32) {
    let assignment = AssignmentChoice { node: NODE, group_index: 0, gpus: GpuGrant::NONE };
    let tasks = TaskRange { first: 0, len: 4 };
    let placement = Placement { job: JOB, tasks: vec![tasks], assignments: vec![assignment] };
    let refused_placement =
        Placement { job: JobId(9), tasks: vec![tasks], assignments: Vec::new() };
    let plan = Plan { placements: vec![refused_placement, placement], ..Plan::default() };
    let allocation = AllocationId(id);
    let attempt = AttemptNumber(attempt);
    let rejection = Err(Rejection::DoesNotFit(Detail::from_key("full")));
    let reply = Reply::PlanApplied { placements: vec![rejection, Ok(allocation)] };
    let granted_event = Event::AllocationGranted { allocation, job: JOB, tasks, attempt };
    apply(history, Command::Plan(plan), reply, vec![granted_event]);
}

#[test]
fn finished_attempt_records_its_first_failure() {
    let history = AttemptHistory::default();
    allocate(&history, 1, 1);
    let link = |task| ChainLink { tasks: TaskRange::one(task), attempt: AttemptNumber(1) };
    let exit = |task, code, rank| Exit {
        link: link(task),
        cause: ExitCause::Exited(code),
        actual_status: None,
        rank,
    };
    let successful_exit = exit(/* task */ 0, /* code */ 0, /* rank */ None);
    let first_failed_exit = exit(/* task */ 1, /* code */ 3, /* rank */ Some(2));
    let later_failed_exit = exit(/* task */ 1, /* code */ 4, /* rank */ None);
    let report = Report {
        sequence: Sequence(1),
        assignment: AssignmentId { allocation: AllocationId(1), group_index: 0 },
        kind: ReportKind::Exited(vec![successful_exit, first_failed_exit, later_failed_exit]),
    };
    let ended_event = Event::AttemptEnded {
        job: JOB,
        tasks: TaskRange::one(1),
        attempt: AttemptNumber(1),
        cause: ExitCause::Exited(3),
        allocation: AllocationId(1),
    };
    let node_report = NodeReportBatch { node: NODE, reports: vec![report] };
    apply(
        &history,
        Command::Report(node_report),
        Reply::ReportsApplied(Sequence(1)),
        vec![ended_event],
    );
    let (id, record) = history.find_attempt(JOB, 1, AttemptNumber(1)).unwrap();
    // A record identifies an assignment by the pair `(node, group index)`.
    assert_eq!((id, record.assignments.as_slice()), (AllocationId(1), &[(NODE, 0)][..]));
    assert_eq!(record.root_failure_of(1).unwrap().local_rank, Some(2));
    assert_eq!(record.end_of(1).unwrap().cause, ExitCause::Exited(3));
    assert!(record.root_failure_of(0).is_none() && record.end_of(0).is_none());
    let end = record.end_of(1).unwrap();
    assert_eq!(record.exit_cause_of((NODE, 0), end), Some(ExitCause::Exited(3)));
    assert_eq!(record.exit_cause_of((NODE, 1), end), None, "that assignment reported no exit");
    let mut with_stopped_group = record.clone();
    with_stopped_group.failures.push(AssignmentFailure { group_index: 1, ..record.failures[0] });
    assert_eq!(with_stopped_group.exit_cause_of((NODE, 0), end), Some(ExitCause::Exited(3)));
    assert_eq!(with_stopped_group.exit_cause_of((NODE, 1), end), Some(ExitCause::StoppedWithGang));
    let success = AttemptEnd { cause: ExitCause::Exited(0), ..*end };
    assert_eq!(record.exit_cause_of((NODE, 1), &success), Some(ExitCause::Exited(0)));
    assert_eq!(history.find_attempt(JOB, 1, AttemptNumber(2)), None);
    assert_eq!(history.find_attempt(JobId(9), 1, ANY_ATTEMPT), None, "the placement was refused");
}

#[test]
fn lost_node_is_the_root_failure_and_not_the_ranks_stopped_after_it() {
    let history = AttemptHistory::default();
    let tasks = TaskRange { first: 0, len: 4 };
    allocate(&history, 1, 1);
    history
        .tables
        .lock()
        .records
        .get_mut(&AllocationId(1))
        .unwrap()
        .assignments
        .push((NodeId(8), 0));
    let allocation = AllocationId(1);
    let lost_event = Event::AssignmentsLost { allocation, node: NodeId(8) };
    apply(&history, Command::Plan(Plan::default()), Reply::Done, vec![lost_event]);
    let exit = Exit {
        link: ChainLink { tasks, attempt: AttemptNumber(1) },
        cause: ExitCause::Signaled(15),
        actual_status: None,
        rank: Some(1),
    };
    let report = Report {
        sequence: Sequence(1),
        assignment: AssignmentId { allocation, group_index: 0 },
        kind: ReportKind::Exited(vec![exit]),
    };
    let attempt = AttemptNumber(1);
    let cause = ExitCause::NodeLost;
    let ended_event = Event::AttemptEnded { job: JOB, tasks, attempt, cause, allocation };
    let node_report = NodeReportBatch { node: NODE, reports: vec![report] };
    apply(
        &history,
        Command::Report(node_report),
        Reply::ReportsApplied(Sequence(1)),
        vec![ended_event],
    );
    let (_, record) = history.find_attempt(JOB, 1, attempt).unwrap();
    let failure = record.root_failure_of(1).unwrap();
    assert_eq!((failure.node, failure.local_rank), (NodeId(8), None));
    let end = record.end_of(1).unwrap();
    assert_eq!(record.exit_cause_of((NodeId(8), 0), end), None, "a lost node reports no exit");
    assert_eq!(record.exit_cause_of((NODE, 0), end), Some(ExitCause::Signaled(15)));
}

#[test]
fn only_the_first_start_report_of_a_task_is_recorded() {
    let history = AttemptHistory::default();
    allocate(&history, 1, 1);
    let report_start = |cluster_ms, tasks, attempt| {
        let link = ChainLink { tasks, attempt };
        let report = Report {
            sequence: Sequence(1),
            assignment: AssignmentId { allocation: AllocationId(1), group_index: 0 },
            kind: ReportKind::Started(Chain(vec![link])),
        };
        let command = Command::Report(NodeReportBatch { node: NODE, reports: vec![report] });
        let stamp = Stamp { cluster_ms, wall_ms: cluster_ms + 1 };
        apply_at(&history, stamp, command, Reply::ReportsApplied(Sequence(1)), Vec::new());
    };
    let start_ms = 7;
    let later_ms = 8;
    report_start(start_ms, TaskRange::one(0), AttemptNumber(1));
    report_start(start_ms, TaskRange::one(1), AttemptNumber(1));
    // A repeated report.
    report_start(later_ms, TaskRange { first: 0, len: 2 }, AttemptNumber(1));
    // A report for an attempt that was not granted.
    report_start(later_ms + 1, TaskRange::one(2), AttemptNumber(2));
    let (_, record) = history.find_attempt(JOB, 0, AttemptNumber(1)).unwrap();
    let first_stamp = Some(Stamp { cluster_ms: start_ms, wall_ms: start_ms + 1 });
    assert_eq!(
        [0, 1, 2, 3].map(|task| record.start_of(task)),
        [first_stamp, first_stamp, None, None]
    );
    assert_eq!(record.attempt_starts.len(), 1, "adjacent tasks with one start time are merged");
}

#[test]
fn replayed_event_does_not_change_a_loaded_record() {
    let history = AttemptHistory::default();
    allocate(&history, 1, 1);
    let ended_event = Event::AttemptEnded {
        job: JOB,
        tasks: TaskRange::one(1),
        attempt: AttemptNumber(1),
        cause: ExitCause::Exited(3),
        allocation: AllocationId(1),
    };
    apply(&history, Command::Plan(Plan::default()), Reply::Done, vec![ended_event.clone()]);
    let entries = history.take_changed();
    assert_eq!(entries, history.all_entries());
    assert_eq!(history.take_changed(), []);
    let restarted_history = AttemptHistory::default();
    restarted_history.load_entries(entries.clone());
    assert_eq!(restarted_history.take_changed(), []);
    apply(&restarted_history, Command::Plan(Plan::default()), Reply::Done, vec![ended_event]);
    assert_eq!(
        (restarted_history.all_entries(), restarted_history.take_changed()),
        (entries, Vec::new())
    );
    // Archiving the job removes both its loaded and its new records.
    allocate(&restarted_history, 2, 2);
    apply(
        &restarted_history,
        Command::Plan(Plan::default()),
        Reply::Done,
        vec![Event::JobArchived(JOB)],
    );
    assert_eq!(
        (restarted_history.all_entries(), restarted_history.take_changed()),
        (Vec::new(), Vec::new())
    );
}

#[test]
fn latest_allocation_of_an_attempt_is_found_until_the_job_is_archived() {
    let history = AttemptHistory::default();
    allocate(&history, 1, 1);
    allocate(&history, 2, 2);
    let allocation_of = |attempt| history.find_attempt(JOB, 0, attempt).map(|(id, _)| id);
    assert_eq!(allocation_of(ANY_ATTEMPT), Some(AllocationId(2)));
    assert_eq!(allocation_of(AttemptNumber(1)), Some(AllocationId(1)));
    assert_eq!(history.entries_of_job(JOB).len(), 2);
    apply(&history, Command::Plan(Plan::default()), Reply::Done, vec![Event::JobArchived(JOB)]);
    assert!(history.entries_of_job(JOB).is_empty());
}

fn record_with_nodes(node_count: u32) -> AllocationRecord {
    AllocationRecord {
        job: JOB,
        links: Vec::new(),
        assignments: (0..node_count).map(|node| (NodeId(node), 0)).collect(),
        granted_at: Stamp { cluster_ms: 5, wall_ms: 6 },
        attempt_starts: Vec::new(),
        attempt_ends: Vec::new(),
        failures: Vec::new(),
        activity: None,
        saves_files: false,
        node_names: NodeNames::default(),
        network: None,
        findings: BTreeMap::new(),
    }
}

#[test]
fn records_with_saved_files_are_evicted_last() {
    let history = AttemptHistory::default();
    let entry =
        |id: u64| (AllocationId(id), AllocationRecord { job: JobId(id), ..record_with_nodes(1) });
    history.load_entries(vec![entry(1), entry(2)]);
    history.mark_as_saving_files(AllocationId(1));
    history.load_entries((3..=ATTEMPT_RECORDS_MAX as u64 + 1).map(entry).collect());
    let is_known = |id| history.job_of(AllocationId(id)).is_some();
    assert_eq!([1, 2, 3].map(is_known), [true, false, true]);
}

#[test]
fn pages_transfer_all_records_within_the_message_limit() {
    let history = AttemptHistory::default();
    history
        .load_entries((1..=500).map(|id| (AllocationId(id), record_with_nodes(2_000))).collect());
    let receiving_history = AttemptHistory::default();
    let mut page_start = AllocationId(0);
    let mut page_count = 0;
    loop {
        let bytes = history.page_from(page_start).to_payload().unwrap();
        assert!(bytes.len() < 2 * ATTEMPTS_PAGE_BYTES);
        let page = AttemptPage::from_payload(&bytes).unwrap();
        let (last_id, _) = page.entries.last().unwrap();
        page_start = AllocationId(last_id.0 + 1);
        page_count += 1;
        receiving_history.merge_entries(page.entries);
        if !page.has_more {
            break;
        }
    }
    assert!(page_count > 1);
    assert_eq!(
        (receiving_history.all_entries(), receiving_history.take_changed().len()),
        (history.all_entries(), 500)
    );
}

#[test]
fn merge_puts_remote_events_before_local_ones() {
    let link = |task| ChainLink { tasks: TaskRange::one(task), attempt: AttemptNumber(1) };
    let stamp = |cluster_ms| Stamp { cluster_ms, wall_ms: 0 };
    let start = |task, cluster_ms| AttemptStart { link: link(task), started_at: stamp(cluster_ms) };
    let end = |task, cluster_ms| AttemptEnd {
        tasks: TaskRange::one(task),
        attempt: AttemptNumber(1),
        cause: ExitCause::Exited(3),
        ended_at: stamp(cluster_ms),
    };
    let their_record = AllocationRecord {
        links: vec![link(0), link(1)],
        attempt_starts: vec![start(0, 10), start(1, 20)],
        attempt_ends: vec![end(0, 15)],
        ..record_with_nodes(1)
    };
    // This coordinator began from a snapshot that was taken while task 1 ran. So its record lacks
    // task 0 and the start of task 1, and its `granted_at` is too late.
    let our_record = AllocationRecord {
        links: vec![link(1), link(2)],
        attempt_starts: vec![start(2, 30)],
        attempt_ends: vec![end(1, 25)],
        granted_at: stamp(9),
        ..record_with_nodes(1)
    };
    let merged = AllocationRecord {
        links: vec![link(0), link(1), link(2)],
        attempt_starts: vec![start(0, 10), start(1, 20), start(2, 30)],
        attempt_ends: vec![end(0, 15), end(1, 25)],
        ..record_with_nodes(1)
    };
    let history = AttemptHistory::default();
    history.load_entries(vec![(AllocationId(1), our_record)]);
    history.merge_entries(vec![(AllocationId(1), their_record.clone())]);
    assert_eq!(history.take_changed(), [(AllocationId(1), merged.clone())]);
    history.merge_entries(vec![(AllocationId(1), their_record)]);
    assert_eq!(history.take_changed(), [], "a repeated merge changes nothing");
    let other_jobs_record = AllocationRecord { job: JobId(9), ..record_with_nodes(3) };
    history.merge_entries(vec![(AllocationId(1), other_jobs_record)]);
    assert_eq!(history.all_entries(), [(AllocationId(1), merged)], "an allocation has one job");
}
