//! The attempt history: where attempts ran, and how they finished.
//!
//! The state drops an attempt when its resources are freed, but users ask for its logs and its
//! failure afterwards. The history is derived from the applied commands, stored in a [`journal`]
//! and replicated between coordinators. It has a limit: the oldest records are dropped first.

pub mod journal;
mod kept;
mod uncopied;

pub use self::kept::{End, Fault, Kept, NodeNames, Noted, Start};
pub use self::uncopied::{Copies, Search, Uncopied};

use crate::limits::{ATTEMPTS_KEPT_MAX, ATTEMPTS_PAGE_BYTES, CHAIN_TASKS_MAX, PAYLOAD_BYTES_MAX};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex};
use yard_convert::wire::Payload;
use yard_core::agent::{ChainLink, ReportKind};
use yard_core::command::{Command, Envelope, NodeReport, Plan, Reply, ShareChoice, Stamp};
use yard_core::event::{Applied, Event};
use yard_core::state::{Allocation, State};

/// The attempt history of all jobs. A few Tokio tasks write it, and API calls read it.
#[derive(Default)]
pub struct Attempts {
    books: Mutex<Books>,
    /// Counts the gaps: the times that this coordinator missed information that others may have.
    gaps: watch::Sender<u64>,
}

/// The records, and the indexes over them.
#[derive(Default)]
struct Books {
    kept: BTreeMap<AllocationId, Kept>,
    /// Each job's allocations, in ascending order.
    by_job: BTreeMap<JobId, Vec<AllocationId>>,
    /// Allocations whose jobs save no files. They are dropped first, down to half of the limit.
    expendable: BTreeSet<AllocationId>,
    /// Allocations whose records have changed since they were last taken for the journal.
    changed: BTreeSet<AllocationId>,
    /// Node names from the journal, for allocations that the log has yet to replay. The nodes may
    /// have left the state by then.
    replayed_names: BTreeMap<AllocationId, NodeNames>,
    /// The latest allocation with a node that had left the state before its name was recorded.
    unnamed: Option<AllocationId>,
}

/// One page of a coordinator's attempt history.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub struct Page {
    /// The records, ordered by allocation id.
    #[n(0)]
    pub noted: Vec<Noted>,
    /// Whether another page follows.
    #[n(1)]
    pub has_more: bool,
}

impl Payload for Page {
    const NAME: &'static str = "attempt history";
    const BYTES_MAX: usize = PAYLOAD_BYTES_MAX;
}

impl Attempts {
    fn lock(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Aligns the history with `state` after a start or after missed log entries. Drops the records
    /// of jobs that are not in the state, adds records for its current allocations, and signals a
    /// gap.
    pub fn start_anew(&self, state: &State) {
        let mut tables = self.lock();
        let is_absent = |job: &&JobId| state.jobs.get(**job).is_none();
        let absent_jobs: Vec<JobId> = tables.by_job.keys().filter(is_absent).copied().collect();
        // The journal can be ahead of the state, with jobs that the log has yet to replay.
        let awaits_replay =
            |record: &Kept| record.job >= state.jobs.next_id() && !record.names.is_empty();
        let records_ahead = tables.kept.iter().filter(|(_, record)| awaits_replay(record));
        let names: Vec<_> = records_ahead.map(|(id, record)| (*id, record.names.clone())).collect();
        tables.replayed_names.extend(names);
        absent_jobs.into_iter().for_each(|job| tables.forget(job));
        for (id, allocation) in state.allocations.iter() {
            if !tables.kept.contains_key(&id) {
                tables.keep(id, under_way(state, allocation));
            }
        }
        drop(tables);
        self.gaps.send_modify(|gap_count| *gap_count += 1);
    }

    /// Watches the number of gaps. After each one, the missing records should be fetched from the
    /// other coordinators.
    pub fn gaps(&self) -> watch::Receiver<u64> {
        self.gaps.subscribe()
    }

    /// Merges records from another coordinator or a backup. Events that only the local record has
    /// are taken to be the later ones.
    pub fn told(&self, entries: Vec<Noted>) {
        let mut tables = self.lock();
        for (id, theirs) in entries {
            let ours = tables.kept.get(&id).cloned();
            match ours {
                Some(ours) if ours.job != theirs.job => {}
                Some(ours) => {
                    let merged = ours.clone().merge(theirs);
                    if merged != ours {
                        tables.keep(id, merged);
                    }
                }
                None => tables.keep(id, theirs),
            }
        }
    }

    /// A page of the records, starting at allocation `from`.
    pub fn page(&self, from: AllocationId) -> Page {
        let tables = self.lock();
        let mut entries = Vec::new();
        let mut page_bytes = 0;
        for (id, record) in tables.kept.range(from..) {
            if page_bytes >= ATTEMPTS_PAGE_BYTES {
                return Page { noted: entries, has_more: true };
            }
            let entry = (*id, record.clone());
            page_bytes += minicbor::to_vec(&entry).map_or(0, |bytes| bytes.len());
            entries.push(entry);
        }
        Page { noted: entries, has_more: false }
    }

    /// Updates the history from a command that was just applied.
    pub fn learn(&self, envelope: &Envelope, command: &Command, applied: &Applied) {
        let mut tables = self.lock();
        if let (Command::Plan(plan), Ok(Reply::Planned { placements })) = (command, &applied.reply)
        {
            tables.granted(plan, placements, envelope.stamp);
        }
        if let (Command::Report(report), Ok(_)) = (command, &applied.reply) {
            tables.reported(report, envelope.stamp);
        }
        for event in &applied.events {
            tables.happened(event, envelope.stamp);
        }
    }

    /// Marks an allocation whose job saves files, so that its record is retained longer than
    /// others.
    pub fn mark_saving(&self, id: AllocationId) {
        let mut tables = self.lock();
        if let Some(record) = tables.kept.get(&id).filter(|record| !record.saves).cloned() {
            tables.keep(id, Kept { saves: true, ..record });
        }
    }

    /// Records the names of an allocation's nodes. Signals a gap if one has already left the state.
    pub fn name_nodes(&self, id: AllocationId, state: &State) {
        let mut tables = self.lock();
        let Some(record) = tables.kept.get_mut(&id) else { return };
        record.names.learn(state, &record.shares);
        if !record.shares.iter().all(|(node, _)| record.names.contains(*node)) {
            tables.unnamed = Some(id);
            self.gaps.send_modify(|gap_count| *gap_count += 1);
        }
    }

    /// The latest allocation whose node names only other coordinators can have. This happens when a
    /// coordinator catches up on a log in which the nodes were removed.
    pub fn unnamed(&self) -> Option<AllocationId> {
        self.lock().unnamed
    }

    /// Records that the other coordinators were queried after
    /// [`AttemptHistory::latest_missing_names`] returned `id`.
    pub fn names_were_fetched(&self, id: AllocationId) {
        self.lock().unnamed.take_if(|latest| *latest == id);
    }

    /// Records the network of a multi-node allocation. Its nodes may change or be removed later.
    pub fn record_network(&self, id: AllocationId, state: &State) {
        let lacks_network = |record: &&Kept| record.shares.len() > 1 && record.network.is_none();
        let Some(record) = self.lock().kept.get(&id).filter(lacks_network).cloned() else { return };
        // This parses the job, so it runs without the lock.
        let network = network_of(state, record.job, &record.shares);
        let mut tables = self.lock();
        if let Some(record) = tables.kept.get(&id).cloned() {
            tables.keep(id, Kept { network, ..record });
        }
    }

    /// Loads the journal's records at startup. They do not count as changed.
    pub fn remember(&self, entries: Vec<Noted>) {
        let mut tables = self.lock();
        entries.into_iter().for_each(|(id, record)| tables.keep(id, record));
        tables.changed.clear();
    }

    /// Takes the records that have changed since the previous call, to be written to the journal.
    pub fn changed(&self) -> Vec<Noted> {
        let mut tables = self.lock();
        let ids = std::mem::take(&mut tables.changed);
        // Records that were dropped in the meantime are skipped.
        ids.into_iter().filter_map(|id| Some((id, tables.kept.get(&id)?.clone()))).collect()
    }

    /// All records, ordered by allocation id.
    pub fn all(&self) -> Vec<Noted> {
        self.lock().kept.iter().map(|(id, record)| (*id, record.clone())).collect()
    }

    /// Maps all records, in order, without cloning them.
    pub fn map<T>(&self, transform: impl Fn(AllocationId, &Kept) -> T) -> Vec<T> {
        self.lock().kept.iter().map(|(id, record)| transform(*id, record)).collect()
    }

    /// The record of an allocation.
    pub fn record(&self, id: AllocationId) -> Option<Kept> {
        self.lock().kept.get(&id).cloned()
    }

    /// The names of an allocation's nodes, in the order of the gang.
    pub fn node_names(&self, id: AllocationId, state: &State) -> Vec<String> {
        let tables = self.lock();
        let Some(record) = tables.kept.get(&id) else { return Vec::new() };
        record.shares.iter().map(|(node, _)| record.names.of(state, *node)).collect()
    }

    /// The job of an allocation.
    pub fn job_of(&self, id: AllocationId) -> Option<JobId> {
        self.lock().kept.get(&id).map(|record| record.job)
    }

    /// The records of a job's allocations, the latest first.
    pub fn of(&self, job: JobId) -> Vec<Noted> {
        let tables = self.lock();
        let ids = tables.by_job.get(&job).into_iter().flatten().rev();
        ids.filter_map(|id| Some((*id, tables.kept.get(id)?.clone()))).collect()
    }

    /// The latest allocation on which this attempt of a task ran. Attempt number 0 matches any
    /// attempt.
    pub fn find(&self, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> Option<Noted> {
        let tables = self.lock();
        let mut ids = tables.by_job.get(&job)?.iter().rev();
        ids.find_map(|id| {
            let record = tables.kept.get(id).filter(|record| record.has(task, attempt))?;
            Some((*id, record.clone()))
        })
    }
}

impl Books {
    fn granted<E>(
        &mut self,
        plan: &Plan,
        placements: &[Result<AllocationId, E>],
        granted_at: Stamp,
    ) {
        for (placement, outcome) in plan.placements.iter().zip(placements) {
            let Ok(id) = outcome else { continue };
            let node_and_group = |choice: &ShareChoice| (choice.node, choice.group);
            let existing_names = self.kept.get(id).map(|existing| existing.names.clone());
            let record = Kept {
                job: placement.job,
                links: Vec::new(),
                shares: placement.shares.iter().map(node_and_group).collect(),
                granted: granted_at,
                starts: Vec::new(),
                ends: Vec::new(),
                faults: Vec::new(),
                saves: false,
                names: self.replayed_names.remove(id).or(existing_names).unwrap_or_default(),
                network: self.kept.get(id).and_then(|existing| existing.network.clone()),
            };
            self.keep(*id, record);
        }
    }

    /// Inserts or replaces a record, and evicts old records if the history exceeds its limit.
    fn keep(&mut self, id: AllocationId, record: Kept) {
        let ids = self.by_job.entry(record.job).or_default();
        // Keep the list sorted and free of duplicates, even if the record exists already.
        if let Err(position) = ids.binary_search(&id) {
            ids.insert(position, id);
        }
        if record.saves {
            self.expendable.remove(&id);
        } else {
            self.expendable.insert(id);
        }
        self.kept.insert(id, record);
        self.changed.insert(id);
        while self.kept.len() > ATTEMPTS_KEPT_MAX {
            let evicts_expendable = self.expendable.len() > ATTEMPTS_KEPT_MAX / 2;
            let oldest_id =
                if evicts_expendable { self.expendable.first() } else { self.kept.keys().next() };
            let Some((evicted_id, evicted)) =
                oldest_id.copied().and_then(|id| self.kept.remove_entry(&id))
            else {
                return;
            };
            self.expendable.remove(&evicted_id);
            self.changed.remove(&evicted_id);
            if let Some(ids) = self.by_job.get_mut(&evicted.job) {
                ids.retain(|other_id| *other_id != evicted_id);
                if ids.is_empty() {
                    self.by_job.remove(&evicted.job);
                }
            }
        }
    }

    fn forget(&mut self, job: JobId) {
        for id in self.by_job.remove(&job).unwrap_or_default() {
            self.kept.remove(&id);
            self.expendable.remove(&id);
            self.changed.remove(&id);
        }
    }

    fn reported(&mut self, node_report: &NodeReport, reported_at: Stamp) {
        for report in &node_report.reports {
            let Some(record) = self.kept.get_mut(&report.assignment.allocation) else { continue };
            self.changed.insert(report.assignment.allocation);
            let exits = match &report.what {
                ReportKind::Started(chain) => {
                    chain.0.iter().for_each(|link| record.started(*link, reported_at));
                    continue;
                }
                ReportKind::Exited(exits) => exits,
                ReportKind::Ready
                | ReportKind::Recalled(_)
                | ReportKind::Reaped
                | ReportKind::Silent { .. }
                | ReportKind::Checkpoint(_)
                | ReportKind::Progress(_)
                | ReportKind::CheckpointProgress
                | ReportKind::Active => continue,
            };
            for exit in exits.iter().filter(|exit| !exit.cause.is_success()) {
                let failure = Fault {
                    link: exit.link,
                    node: node_report.node,
                    group: report.assignment.group,
                    rank: exit.rank,
                    cause: exit.cause,
                };
                // The limit covers both cases: a chain has one assignment, and a gang has one
                // attempt.
                let is_full =
                    record.faults.len() >= record.shares.len().max(CHAIN_TASKS_MAX as usize);
                if !is_full && !record.faults.iter().any(|existing| existing.is_of(&failure)) {
                    record.faults.push(failure);
                }
            }
        }
    }

    fn happened(&mut self, event: &Event, stamp: Stamp) {
        match event {
            Event::Granted { allocation, tasks, attempt, .. } => {
                if let Some(record) = self.kept.get_mut(allocation) {
                    let link = ChainLink { tasks: *tasks, attempt: *attempt };
                    // After a restart, the log may replay an event that the journal already has.
                    if !record.links.contains(&link) {
                        record.links.push(link);
                        self.changed.insert(*allocation);
                    }
                }
            }
            Event::AttemptEnded { tasks, attempt, cause, allocation, .. } => {
                if let Some(record) = self.kept.get_mut(allocation) {
                    let end = End { tasks: *tasks, attempt: *attempt, cause: *cause, at: stamp };
                    if !record.ends.iter().any(|existing| existing.is_of(&end)) {
                        record.ends.push(end);
                        self.changed.insert(*allocation);
                    }
                }
            }
            Event::Forgotten(job) => self.forget(*job),
            Event::Changed(_)
            | Event::Job { .. }
            | Event::Tasks { .. }
            | Event::Freed(_)
            | Event::Node { .. }
            | Event::Desired { .. }
            | Event::Checkpoint { .. }
            | Event::Silence { .. }
            | Event::Budget(_) => {}
            Event::ShareLost { allocation, node } => {
                if let Some(record) = self.kept.get_mut(allocation) {
                    record.lost(*node);
                    self.changed.insert(*allocation);
                }
            }
            Event::Spares { allocation, group, nodes } => {
                if let Some(record) = self.kept.get_mut(allocation) {
                    record
                        .shares
                        .retain(|(node, node_group)| node_group != group || !nodes.contains(node));
                }
            }
        }
    }
}

fn network_of(state: &State, job: JobId, assignments: &[(NodeId, u8)]) -> Option<String> {
    let nodes: Vec<NodeId> = assignments.iter().map(|(node, _)| *node).collect();
    yard_convert::detail::describe_network(state, job, &nodes)
}

/// Builds the record of a current allocation from the state alone. The finished tasks of a chain
/// are missing, since the state no longer has them.
fn under_way(state: &State, allocation: &Allocation) -> Kept {
    let age_ms = state.clock.cluster_ms.saturating_sub(allocation.granted_ms);
    let granted_wall_ms = state.clock.wall_ms.saturating_sub(age_ms);
    let assignments: Vec<_> =
        allocation.shares.iter().map(|assignment| (assignment.node, assignment.group)).collect();
    let mut node_names = NodeNames::default();
    node_names.learn(state, &assignments);
    Kept {
        job: allocation.job,
        links: allocation.chain.0.clone(),
        network: network_of(state, allocation.job, &assignments),
        shares: assignments,
        names: node_names,
        granted: Stamp { cluster_ms: allocation.granted_ms, wall_ms: granted_wall_ms },
        starts: Vec::new(),
        ends: Vec::new(),
        faults: Vec::new(),
        saves: state.jobs.get(allocation.job).is_some_and(|job| job.plan.saves()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::ExitCause;
    use yard_common::gpu::GpuGrant;
    use yard_common::id::{LeaderId, LogIndex, MemberId, Sequence, TaskRange};
    use yard_core::agent::{AssignmentId, Chain, Exit, Report};
    use yard_core::command::{Actor, Detail, Placement, Rejection};
    use yard_core::event::Audit;

    const JOB: JobId = JobId(3);
    const NODE: NodeId = NodeId(7);

    fn learn(history: &Attempts, command: Command, reply: Reply, events: Vec<Event>) {
        learn_at(history, Stamp { cluster_ms: 5, wall_ms: 6 }, command, reply, events);
    }

    fn learn_at(
        history: &Attempts,
        stamp: Stamp,
        command: Command,
        reply: Reply,
        events: Vec<Event>,
    ) {
        let leader = LeaderId { term: 1, member: MemberId(1) };
        let envelope = Envelope { actor: Actor::Leader, leader, stamp, request: None };
        let audit = Audit {
            index: LogIndex(1),
            actor: Actor::Leader,
            request: None,
            wall_ms: 6,
            family: command.family().into(),
            outcome: Ok(reply.clone()),
        };
        history.learn(&envelope, &command, &Applied { reply: Ok(reply), events, audit });
    }

    /// Grants allocation `id` to tasks 0 to 3 of `JOB`, in a plan whose placement of job 9 is
    /// refused.
    fn grant(history: &Attempts, id: u64, attempt: u32) {
        let assignment = ShareChoice { node: NODE, group: 0, gpus: GpuGrant::NONE };
        let tasks = TaskRange { first: 0, len: 4 };
        let placement = Placement { job: JOB, tasks: vec![tasks], shares: vec![assignment] };
        let refused_placement = Placement { job: JobId(9), tasks: vec![tasks], shares: Vec::new() };
        let plan = Plan { placements: vec![refused_placement, placement], ..Plan::default() };
        let allocation = AllocationId(id);
        let attempt = AttemptNumber(attempt);
        let rejection = Err(Rejection::DoesNotFit(Detail::from_key("full")));
        let reply = Reply::Planned { placements: vec![rejection, Ok(allocation)] };
        let granted_event = Event::Granted { allocation, job: JOB, tasks, attempt };
        learn(history, Command::Plan(plan), reply, vec![granted_event]);
    }

    #[test]
    fn an_ended_attempt_is_found_with_who_failed_first() {
        let history = Attempts::default();
        grant(&history, 1, 1);
        let link = |task| ChainLink { tasks: TaskRange::one(task), attempt: AttemptNumber(1) };
        let exit = |task, code, rank| Exit {
            link: link(task),
            cause: ExitCause::Exited(code),
            status: None,
            rank,
        };
        let report = Report {
            sequence: Sequence(1),
            assignment: AssignmentId { allocation: AllocationId(1), group: 0 },
            what: ReportKind::Exited(vec![exit(0, 0, None), exit(1, 3, Some(2)), exit(1, 4, None)]),
        };
        let ended_event = Event::AttemptEnded {
            job: JOB,
            tasks: TaskRange::one(1),
            attempt: AttemptNumber(1),
            cause: ExitCause::Exited(3),
            allocation: AllocationId(1),
        };
        let node_report = NodeReport { node: NODE, reports: vec![report] };
        learn(
            &history,
            Command::Report(node_report),
            Reply::Reported(Sequence(1)),
            vec![ended_event],
        );
        let (id, record) = history.find(JOB, 1, AttemptNumber(1)).unwrap();
        assert_eq!((id, record.shares.as_slice()), (AllocationId(1), &[(NODE, 0)][..]));
        assert_eq!(record.fault_of(1).unwrap().rank, Some(2));
        assert_eq!(record.end_of(1).unwrap().cause, ExitCause::Exited(3));
        assert!(record.fault_of(0).is_none() && record.end_of(0).is_none());
        let end = record.end_of(1).unwrap();
        assert_eq!(record.exit_of((NODE, 0), end), Some(ExitCause::Exited(3)));
        assert_eq!(record.exit_of((NODE, 1), end), None, "that assignment reported no exit");
        let success = End { cause: ExitCause::Exited(0), ..*end };
        assert_eq!(record.exit_of((NODE, 1), &success), Some(ExitCause::Exited(0)));
        assert_eq!(history.find(JOB, 1, AttemptNumber(2)), None);
        assert_eq!(history.find(JobId(9), 1, AttemptNumber(0)), None, "the placement was refused");
    }

    #[test]
    fn a_lost_node_is_to_blame_and_not_whom_it_took_along() {
        let history = Attempts::default();
        let tasks = TaskRange { first: 0, len: 4 };
        grant(&history, 1, 1);
        history.lock().kept.get_mut(&AllocationId(1)).unwrap().shares.push((NodeId(8), 0));
        let allocation = AllocationId(1);
        let lost_event = Event::ShareLost { allocation, node: NodeId(8) };
        learn(&history, Command::Plan(Plan::default()), Reply::Done, vec![lost_event]);
        let exit = Exit {
            link: ChainLink { tasks, attempt: AttemptNumber(1) },
            cause: ExitCause::Signaled(15),
            status: None,
            rank: Some(1),
        };
        let report = Report {
            sequence: Sequence(1),
            assignment: AssignmentId { allocation, group: 0 },
            what: ReportKind::Exited(vec![exit]),
        };
        let attempt = AttemptNumber(1);
        let cause = ExitCause::NodeLost;
        let ended_event = Event::AttemptEnded { job: JOB, tasks, attempt, cause, allocation };
        let node_report = NodeReport { node: NODE, reports: vec![report] };
        learn(
            &history,
            Command::Report(node_report),
            Reply::Reported(Sequence(1)),
            vec![ended_event],
        );
        let (_, record) = history.find(JOB, 1, attempt).unwrap();
        let failure = record.fault_of(1).unwrap();
        assert_eq!((failure.node, failure.rank), (NodeId(8), None));
        let end = record.end_of(1).unwrap();
        assert_eq!(record.exit_of((NodeId(8), 0), end), None, "a lost node reports no exit");
        assert_eq!(record.exit_of((NODE, 0), end), Some(ExitCause::Signaled(15)));
    }

    #[test]
    fn the_first_word_on_a_start_counts() {
        let history = Attempts::default();
        grant(&history, 1, 1);
        let report_start = |cluster_ms, first_task, task_count, attempt| {
            let tasks = TaskRange { first: first_task, len: task_count };
            let link = ChainLink { tasks, attempt: AttemptNumber(attempt) };
            let report = Report {
                sequence: Sequence(1),
                assignment: AssignmentId { allocation: AllocationId(1), group: 0 },
                what: ReportKind::Started(Chain(vec![link])),
            };
            let command = Command::Report(NodeReport { node: NODE, reports: vec![report] });
            let stamp = Stamp { cluster_ms, wall_ms: cluster_ms + 1 };
            learn_at(&history, stamp, command, Reply::Reported(Sequence(1)), Vec::new());
        };
        report_start(7, 0, 1, 1);
        report_start(7, 1, 1, 1);
        // A repeated report.
        report_start(8, 0, 2, 1);
        // A report for an attempt that was not granted.
        report_start(9, 2, 1, 2);
        let (_, record) = history.find(JOB, 0, AttemptNumber(1)).unwrap();
        let first_stamp = Some(Stamp { cluster_ms: 7, wall_ms: 8 });
        assert_eq!(
            [0, 1, 2, 3].map(|task| record.start_of(task)),
            [first_stamp, first_stamp, None, None]
        );
        assert_eq!(record.starts.len(), 1, "adjacent tasks with one start time are merged");
    }

    #[test]
    fn what_was_written_down_is_known_and_heard_once() {
        let history = Attempts::default();
        grant(&history, 1, 1);
        let ended_event = Event::AttemptEnded {
            job: JOB,
            tasks: TaskRange::one(1),
            attempt: AttemptNumber(1),
            cause: ExitCause::Exited(3),
            allocation: AllocationId(1),
        };
        learn(&history, Command::Plan(Plan::default()), Reply::Done, vec![ended_event.clone()]);
        let entries = history.changed();
        assert_eq!(entries, history.all());
        assert_eq!(history.changed(), []);
        let restarted_history = Attempts::default();
        restarted_history.remember(entries.clone());
        assert_eq!(restarted_history.changed(), []);
        learn(&restarted_history, Command::Plan(Plan::default()), Reply::Done, vec![ended_event]);
        assert_eq!((restarted_history.all(), restarted_history.changed()), (entries, Vec::new()));
        grant(&restarted_history, 2, 2);
        learn(
            &restarted_history,
            Command::Plan(Plan::default()),
            Reply::Done,
            vec![Event::Forgotten(JOB)],
        );
        assert_eq!(
            (restarted_history.all(), restarted_history.changed()),
            (Vec::new(), Vec::new())
        );
    }

    #[test]
    fn the_latest_comes_first_and_a_forgotten_job_goes() {
        let history = Attempts::default();
        grant(&history, 1, 1);
        grant(&history, 2, 2);
        let allocation_of = |attempt| history.find(JOB, 0, attempt).map(|(id, _)| id);
        let any_attempt = AttemptNumber(0);
        assert_eq!(allocation_of(any_attempt), Some(AllocationId(2)));
        assert_eq!(allocation_of(AttemptNumber(1)), Some(AllocationId(1)));
        assert_eq!(history.of(JOB).len(), 2);
        learn(&history, Command::Plan(Plan::default()), Reply::Done, vec![Event::Forgotten(JOB)]);
        assert!(history.of(JOB).is_empty());
    }

    fn kept(node_count: u32) -> Kept {
        Kept {
            job: JOB,
            links: Vec::new(),
            shares: (0..node_count).map(|node| (NodeId(node), 0)).collect(),
            granted: Stamp { cluster_ms: 5, wall_ms: 6 },
            starts: Vec::new(),
            ends: Vec::new(),
            faults: Vec::new(),
            saves: false,
            names: NodeNames::default(),
            network: None,
        }
    }

    #[test]
    fn attempts_with_outputs_outlast_a_flood_of_others() {
        let history = Attempts::default();
        let entry = |id: u64| (AllocationId(id), Kept { job: JobId(id), ..kept(1) });
        history.remember(vec![entry(1), entry(2)]);
        history.mark_saving(AllocationId(1));
        history.remember((3..=ATTEMPTS_KEPT_MAX as u64 + 1).map(entry).collect());
        let is_known = |id| history.job_of(AllocationId(id)).is_some();
        assert_eq!([1, 2, 3].map(is_known), [true, false, true]);
    }

    #[test]
    fn what_is_told_in_pages_is_all_of_it_and_fits_a_message() {
        let history = Attempts::default();
        history.remember((1..=500).map(|id| (AllocationId(id), kept(2_000))).collect());
        let receiving_history = Attempts::default();
        let mut page_start = AllocationId(0);
        let mut page_count = 0;
        loop {
            let bytes = history.page(page_start).to_payload().unwrap();
            assert!(bytes.len() < 2 * ATTEMPTS_PAGE_BYTES);
            let page = Page::from_payload(&bytes).unwrap();
            let (last_id, _) = page.noted.last().unwrap();
            page_start = AllocationId(last_id.0 + 1);
            page_count += 1;
            receiving_history.told(page.noted);
            if !page.has_more {
                break;
            }
        }
        assert!(page_count > 1);
        assert_eq!(
            (receiving_history.all(), receiving_history.changed().len()),
            (history.all(), 500)
        );
    }

    #[test]
    fn what_others_tell_comes_before_what_was_heard_since() {
        let link = |task| ChainLink { tasks: TaskRange::one(task), attempt: AttemptNumber(1) };
        let stamp = |cluster_ms| Stamp { cluster_ms, wall_ms: 0 };
        let start = |task, cluster_ms| Start { link: link(task), at: stamp(cluster_ms) };
        let end = |task, cluster_ms| End {
            tasks: TaskRange::one(task),
            attempt: AttemptNumber(1),
            cause: ExitCause::Exited(3),
            at: stamp(cluster_ms),
        };
        let theirs = Kept {
            links: vec![link(0), link(1)],
            starts: vec![start(0, 10), start(1, 20)],
            ends: vec![end(0, 15)],
            ..kept(1)
        };
        // This coordinator began from a snapshot, which lacks the start of task 1.
        let ours = Kept {
            links: vec![link(1), link(2)],
            starts: vec![start(2, 30)],
            ends: vec![end(1, 25)],
            granted: stamp(9),
            ..kept(1)
        };
        let merged = Kept {
            links: vec![link(0), link(1), link(2)],
            starts: vec![start(0, 10), start(1, 20), start(2, 30)],
            ends: vec![end(0, 15), end(1, 25)],
            ..kept(1)
        };
        let history = Attempts::default();
        history.remember(vec![(AllocationId(1), ours)]);
        history.told(vec![(AllocationId(1), theirs.clone())]);
        assert_eq!(history.changed(), [(AllocationId(1), merged.clone())]);
        history.told(vec![(AllocationId(1), theirs)]);
        assert_eq!(history.changed(), [], "a repeated merge changes nothing");
        let other_jobs_record = Kept { job: JobId(9), ..kept(3) };
        history.told(vec![(AllocationId(1), other_jobs_record)]);
        assert_eq!(history.all(), [(AllocationId(1), merged)], "an allocation has one job");
    }
}
