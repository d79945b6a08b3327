//! The attempt history: where attempts ran, and how they finished.
//!
//! The state drops an attempt when its resources are freed, but users ask for its logs and its
//! failure afterwards. The history is derived from the applied commands, kept in memory, persisted
//! in the attempt [`journal`], and replicated between coordinators. When it exceeds its limit, old
//! records are evicted.
//!
//! There is one *record* per allocation. An *entry* is a record together with its allocation id. A
//! *link* is a range of an allocation's tasks that have the same attempt number.

mod activity;
mod finding;
pub mod journal;
mod record;
mod uncopied;

pub use self::activity::{AttemptActivity, HangPeriod, ReportedCheckpoint};
pub use self::finding::WatchdogFinding;
pub use self::record::{
    AllocationEntry, AllocationRecord, AssignmentFailure, AttemptEnd, AttemptStart, NodeNames,
};
pub use self::uncopied::{CopyInventory, UncopiedData, UncopiedScope};

use crate::limits::{
    ATTEMPT_EVIDENCE_BYTES_MAX, ATTEMPT_RECORDS_MAX, ATTEMPTS_PAGE_BYTES, CHAIN_TASKS_MAX,
    PAYLOAD_BYTES_MAX,
};
use minicbor::{Decode, Encode};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::watch;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex, TaskRange};
use yard_convert::wire::Payload;
use yard_core::agent::{ChainLink, ReportKind};
use yard_core::command::{
    AssignmentChoice, Command, Envelope, NodeReportBatch, Plan, Reply, Stamp,
};
use yard_core::event::{ApplyResult, Event};
use yard_core::state::{Allocation, State};
use yard_core::watchdog::{Conclusion, WatchdogCommand};

/// The attempt history of all jobs. A few Tokio tasks write it, and API calls read it.
#[derive(Default)]
pub struct AttemptHistory {
    tables: Mutex<HistoryTables>,
    /// Signals that this coordinator may have missed data that other coordinators have recorded.
    /// The value counts the signals since the coordinator started.
    missed_data_signal_tx: watch::Sender<u64>,
}

/// The records, and the indexes over them.
#[derive(Default)]
struct HistoryTables {
    records: BTreeMap<AllocationId, AllocationRecord>,
    /// Each job's allocations, in ascending order.
    allocations_by_job: BTreeMap<JobId, Vec<AllocationId>>,
    /// Allocations of jobs that save no files. While there are more than `ATTEMPT_RECORDS_MAX / 2`
    /// of them, their records are evicted before all others.
    expendable_ids: BTreeSet<AllocationId>,
    /// Allocations whose records have changed since they were last taken for the journal.
    changed_ids: BTreeSet<AllocationId>,
    /// The size of the watchdog's evidence in each record that has any.
    evidence_bytes_by_id: BTreeMap<AllocationId, usize>,
    /// Node names from the journal, for allocations that the log replay has not reached yet. They
    /// are saved because the nodes may have left the state by then.
    names_awaiting_replay: BTreeMap<AllocationId, NodeNames>,
    /// The latest allocation with a node that left the state before its name was recorded.
    latest_allocation_missing_names: Option<AllocationId>,
}

/// One page of a coordinator's attempt history.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub struct AttemptPage {
    /// The records, ordered by allocation id.
    #[n(0)]
    pub entries: Vec<AllocationEntry>,
    /// Whether another page follows.
    #[n(1)]
    pub has_more: bool,
}

impl Payload for AttemptPage {
    const NAME: &'static str = "attempt history";
    const BYTES_MAX: usize = PAYLOAD_BYTES_MAX;
}

impl AttemptHistory {
    /// Aligns the history with `state` after a start or after missed log entries. Drops the records
    /// of jobs that are not in the state, adds records for its current allocations, and signals
    /// that data may have been missed.
    pub fn resync_with_state(&self, state: &State) {
        let mut tables = self.tables.lock();
        let is_absent = |job: &&JobId| state.jobs.get(**job).is_none();
        let absent_jobs: Vec<JobId> =
            tables.allocations_by_job.keys().filter(is_absent).copied().collect();
        // The journal can be ahead of the state, with jobs that the log has yet to replay. Their
        // records are dropped below, so keep their node names for the replay.
        let awaits_replay = |record: &AllocationRecord| {
            record.job >= state.jobs.next_id() && !record.node_names.is_empty()
        };
        let records_ahead = tables.records.iter().filter(|(_, record)| awaits_replay(record));
        let names: Vec<_> =
            records_ahead.map(|(id, record)| (*id, record.node_names.clone())).collect();
        tables.names_awaiting_replay.extend(names);
        absent_jobs.into_iter().for_each(|job| tables.remove_job(job));
        for (id, allocation) in state.allocations.iter() {
            if !tables.records.contains_key(&id) {
                tables.insert(id, record_from_state(state, allocation));
            }
        }
        drop(tables);
        self.missed_data_signal_tx.send_modify(|count| *count += 1);
    }

    /// Watches how often this coordinator may have missed data. After each increase, the missing
    /// records should be fetched from the other coordinators.
    pub fn watch_missed_data(&self) -> watch::Receiver<u64> {
        self.missed_data_signal_tx.subscribe()
    }

    /// Merges records from another coordinator or a backup. Events that only the local record has
    /// are assumed to be later than those of the other record.
    pub fn merge_entries(&self, entries: Vec<AllocationEntry>) {
        let mut tables = self.tables.lock();
        for (id, their_record) in entries {
            let our_record = tables.records.get(&id).cloned();
            match our_record {
                Some(our_record) if our_record.job != their_record.job => {}
                Some(our_record) => {
                    let merged = our_record.clone().merge_into(their_record);
                    if merged != our_record {
                        tables.insert(id, merged);
                    }
                }
                None => tables.insert(id, their_record),
            }
        }
    }

    /// A page of the records, starting at allocation `from`.
    pub fn page_from(&self, from: AllocationId) -> AttemptPage {
        let tables = self.tables.lock();
        let mut entries = Vec::new();
        let mut page_bytes = 0;
        for (id, record) in tables.records.range(from..) {
            if page_bytes >= ATTEMPTS_PAGE_BYTES {
                return AttemptPage { entries, has_more: true };
            }
            let entry = (*id, record.clone());
            page_bytes += minicbor::to_vec(&entry).map_or(0, |bytes| bytes.len());
            entries.push(entry);
        }
        AttemptPage { entries, has_more: false }
    }

    /// Updates the history from a command that was just applied.
    pub fn record_applied(&self, envelope: &Envelope, command: &Command, applied: &ApplyResult) {
        let mut tables = self.tables.lock();
        if let (Command::Plan(plan), Ok(Reply::PlanApplied { placements })) =
            (command, &applied.reply)
        {
            tables.record_new_allocations(plan, placements, envelope.stamp);
        }
        if let (Command::Report(report_batch), Ok(_)) = (command, &applied.reply) {
            tables.record_reports(report_batch, envelope.stamp);
        }
        // A conclusion about a hang is recorded only if it produced an event: apply emits none when
        // it ignores the conclusion, for example because the attempt has finished.
        if let (Command::Watchdog(command), Ok(_)) = (command, &applied.reply)
            && (matches!(command.conclusion, Conclusion::Diagnosed(_))
                || !applied.events.is_empty())
        {
            tables.record_conclusion(command, envelope.stamp);
        }
        for event in &applied.events {
            tables.record_activity_event(event, envelope.stamp);
            tables.record_event(event, envelope.stamp);
        }
    }

    /// Marks an allocation whose job saves result files (outputs, or writes to remote volumes), so
    /// that its record is retained longer.
    pub fn mark_as_saving_files(&self, id: AllocationId) {
        let mut tables = self.tables.lock();
        if let Some(record) = tables.records.get(&id).filter(|record| !record.saves_files).cloned()
        {
            tables.insert(id, AllocationRecord { saves_files: true, ..record });
        }
    }

    /// Records the names of an allocation's nodes. Signals missed data if a name is missing because
    /// its node has already left the state.
    pub fn record_node_names(&self, id: AllocationId, state: &State) {
        let mut tables = self.tables.lock();
        let Some(record) = tables.records.get_mut(&id) else { return };
        record.node_names.record_from_state(state, &record.assignments);
        if !record.assignments.iter().all(|(node, _)| record.node_names.contains(*node)) {
            tables.latest_allocation_missing_names = Some(id);
            self.missed_data_signal_tx.send_modify(|count| *count += 1);
        }
    }

    /// The latest allocation for which node names must be fetched from other coordinators. Names
    /// are missing if this coordinator saw the allocation only after its nodes were removed.
    pub fn latest_with_missing_names(&self) -> Option<AllocationId> {
        self.tables.lock().latest_allocation_missing_names
    }

    /// Notes that the missing node names up to allocation `id` were fetched. Has no effect if a
    /// later allocation now lacks names.
    pub fn mark_names_fetched(&self, id: AllocationId) {
        self.tables.lock().latest_allocation_missing_names.take_if(|latest| *latest == id);
    }

    /// Records the network of a multi-node allocation, since its nodes may later change or leave.
    pub fn record_network(&self, id: AllocationId, state: &State) {
        let lacks_network =
            |record: &&AllocationRecord| record.assignments.len() > 1 && record.network.is_none();
        let Some(record) = self.tables.lock().records.get(&id).filter(lacks_network).cloned()
        else {
            return;
        };
        // `network_of` parses the job's spec, which is slow, so call it without the lock.
        let network = network_of(state, record.job, &record.assignments);
        let mut tables = self.tables.lock();
        if let Some(record) = tables.records.get(&id).cloned() {
            tables.insert(id, AllocationRecord { network, ..record });
        }
    }

    /// Loads the journal's records at startup, without marking them as changed.
    pub fn load_entries(&self, entries: Vec<AllocationEntry>) {
        let mut tables = self.tables.lock();
        entries.into_iter().for_each(|(id, record)| tables.insert(id, record));
        tables.changed_ids.clear();
    }

    /// Takes the records that have changed since the previous call, to be written to the journal.
    pub fn take_changed(&self) -> Vec<AllocationEntry> {
        let mut tables = self.tables.lock();
        let ids = std::mem::take(&mut tables.changed_ids);
        // Records that were dropped in the meantime are skipped.
        ids.into_iter().filter_map(|id| Some((id, tables.records.get(&id)?.clone()))).collect()
    }

    /// All records, ordered by allocation id.
    pub fn all_entries(&self) -> Vec<AllocationEntry> {
        self.tables.lock().records.iter().map(|(id, record)| (*id, record.clone())).collect()
    }

    /// Maps all records, in order, without cloning them.
    pub fn map_records<T>(
        &self,
        transform: impl Fn(AllocationId, &AllocationRecord) -> T,
    ) -> Vec<T> {
        self.tables.lock().records.iter().map(|(id, record)| transform(*id, record)).collect()
    }

    /// The record of an allocation.
    pub fn get_record(&self, id: AllocationId) -> Option<AllocationRecord> {
        self.tables.lock().records.get(&id).cloned()
    }

    /// The names of an allocation's nodes, in rank order.
    pub fn node_names(&self, id: AllocationId, state: &State) -> Vec<String> {
        let tables = self.tables.lock();
        let Some(record) = tables.records.get(&id) else { return Vec::new() };
        record.assignments.iter().map(|(node, _)| record.node_names.name_of(state, *node)).collect()
    }

    /// The job of an allocation.
    pub fn job_of(&self, id: AllocationId) -> Option<JobId> {
        self.tables.lock().records.get(&id).map(|record| record.job)
    }

    /// The records of a job's allocations, the latest first.
    pub fn entries_of_job(&self, job: JobId) -> Vec<AllocationEntry> {
        let tables = self.tables.lock();
        let ids = tables.allocations_by_job.get(&job).into_iter().flatten().rev();
        ids.filter_map(|id| Some((*id, tables.records.get(id)?.clone()))).collect()
    }

    /// The allocations on which an attempt of any of `tasks` has finished, in ascending order.
    pub fn allocations_with_ended_tasks(&self, job: JobId, tasks: TaskRange) -> Vec<AllocationId> {
        let tables = self.tables.lock();
        let overlaps =
            |end: &AttemptEnd| end.tasks.first < tasks.end() && tasks.first < end.tasks.end();
        let has_ended_task = |id: &AllocationId| {
            tables.records.get(id).is_some_and(|record| record.attempt_ends.iter().any(overlaps))
        };
        let ids = tables.allocations_by_job.get(&job).into_iter().flatten();
        ids.copied().filter(has_ended_task).collect()
    }

    /// The record of the latest allocation on which an attempt of a task has finished.
    pub fn latest_ended_record(&self, job: JobId, task: TaskIndex) -> Option<AllocationRecord> {
        let tables = self.tables.lock();
        let ids = tables.allocations_by_job.get(&job)?.iter().rev();
        let mut records = ids.filter_map(|id| tables.records.get(id));
        records.find(|record| record.end_of(task).is_some()).cloned()
    }

    /// When the task's previous attempt finished: its latest attempt on an allocation before `id`.
    /// Only the records that the history still has are considered.
    pub fn previous_end(&self, job: JobId, task: TaskIndex, id: AllocationId) -> Option<Stamp> {
        let tables = self.tables.lock();
        let ids = tables.allocations_by_job.get(&job)?;
        let earlier_ids = &ids[..ids.partition_point(|other_id| *other_id < id)];
        let end = earlier_ids.iter().rev().find_map(|id| tables.records.get(id)?.end_of(task));
        end.map(|end| end.ended_at)
    }

    /// Whether any record of a job remains.
    pub fn has_entries_of_job(&self, job: JobId) -> bool {
        self.tables.lock().allocations_by_job.contains_key(&job)
    }

    /// The records of some tasks of a job, oldest first for each task. Beyond `entries_max` in
    /// total, the oldest are omitted.
    pub fn entries_of_tasks(
        &self,
        job: JobId,
        tasks: &BTreeSet<TaskIndex>,
        entries_max: usize,
    ) -> BTreeMap<TaskIndex, Vec<AllocationEntry>> {
        let mut entries_by_task: BTreeMap<TaskIndex, Vec<AllocationEntry>> = BTreeMap::new();
        let tables = self.tables.lock();
        let ids = tables.allocations_by_job.get(&job).filter(|_| !tasks.is_empty());
        let records =
            ids.into_iter().flatten().rev().filter_map(|id| tables.records.get_key_value(id));
        let entries = records.flat_map(|(id, record)| {
            let granted_tasks = record
                .links
                .iter()
                .flat_map(|link| tasks.range(link.tasks.first..link.tasks.end()));
            // A task of a chain may have been recalled (returned to the queue) before it started.
            // Such a task has not run on that allocation.
            let has_run = move |task: &&TaskIndex| {
                record.has_one_task()
                    || record.start_of(**task).is_some()
                    || record.end_of(**task).is_some()
            };
            granted_tasks.filter(has_run).map(move |task| (*task, (*id, record.clone())))
        });
        for (task, entry) in entries.take(entries_max) {
            entries_by_task.entry(task).or_default().push(entry);
        }
        entries_by_task.values_mut().for_each(|entries| entries.reverse());
        entries_by_task
    }

    /// The latest allocation on which this attempt of a task was granted. Attempt 0 matches any
    /// attempt.
    pub fn find_attempt(
        &self,
        job: JobId,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Option<AllocationEntry> {
        let tables = self.tables.lock();
        let mut ids = tables.allocations_by_job.get(&job)?.iter().rev();
        ids.find_map(|id| {
            let record =
                tables.records.get(id).filter(|record| record.has_attempt(task, attempt))?;
            Some((*id, record.clone()))
        })
    }
}

impl HistoryTables {
    fn record_new_allocations<E>(
        &mut self,
        plan: &Plan,
        placements: &[Result<AllocationId, E>],
        granted_at: Stamp,
    ) {
        for (placement, outcome) in plan.placements.iter().zip(placements) {
            let Ok(id) = outcome else { continue };
            let node_and_group = |choice: &AssignmentChoice| (choice.node, choice.group_index);
            // A record may exist already, from the journal or from another coordinator. Keep its
            // node names and network, since the nodes may have left the state.
            let existing_names = self.records.get(id).map(|existing| existing.node_names.clone());
            let record = AllocationRecord {
                job: placement.job,
                links: Vec::new(),
                assignments: placement.assignments.iter().map(node_and_group).collect(),
                granted_at,
                attempt_starts: Vec::new(),
                attempt_ends: Vec::new(),
                failures: Vec::new(),
                activity: None,
                saves_files: false,
                node_names: self
                    .names_awaiting_replay
                    .remove(id)
                    .or(existing_names)
                    .unwrap_or_default(),
                network: self.records.get(id).and_then(|existing| existing.network.clone()),
                findings: BTreeMap::new(),
            };
            self.insert(*id, record);
        }
    }

    /// Inserts or replaces a record, and evicts old records if the history exceeds its limit.
    fn insert(&mut self, id: AllocationId, record: AllocationRecord) {
        let ids = self.allocations_by_job.entry(record.job).or_default();
        // Keep the list sorted and free of duplicates, even if the record exists already.
        if let Err(position) = ids.binary_search(&id) {
            ids.insert(position, id);
        }
        if record.saves_files {
            self.expendable_ids.remove(&id);
        } else {
            self.expendable_ids.insert(id);
        }
        self.records.insert(id, record);
        self.changed_ids.insert(id);
        self.limit_evidence(id);
        while self.records.len() > ATTEMPT_RECORDS_MAX {
            let should_evict_expendable = self.expendable_ids.len() > ATTEMPT_RECORDS_MAX / 2;
            let oldest_id = if should_evict_expendable {
                self.expendable_ids.first()
            } else {
                self.records.keys().next()
            };
            let Some((evicted_id, evicted)) =
                oldest_id.copied().and_then(|id| self.records.remove_entry(&id))
            else {
                return;
            };
            self.expendable_ids.remove(&evicted_id);
            self.changed_ids.remove(&evicted_id);
            self.evidence_bytes_by_id.remove(&evicted_id);
            if let Some(ids) = self.allocations_by_job.get_mut(&evicted.job) {
                ids.retain(|other_id| *other_id != evicted_id);
                if ids.is_empty() {
                    self.allocations_by_job.remove(&evicted.job);
                }
            }
        }
    }

    fn remove_job(&mut self, job: JobId) {
        for id in self.allocations_by_job.remove(&job).unwrap_or_default() {
            self.records.remove(&id);
            self.expendable_ids.remove(&id);
            self.changed_ids.remove(&id);
            self.evidence_bytes_by_id.remove(&id);
        }
    }

    fn record_conclusion(&mut self, command: &WatchdogCommand, applied_at: Stamp) {
        let Some(record) = self.records.get_mut(&command.allocation) else { return };
        record.record_conclusion(command, applied_at);
        self.changed_ids.insert(command.allocation);
        self.limit_evidence(command.allocation);
    }

    /// Accounts for the evidence of a changed record. While the history has too much evidence,
    /// drops the evidence of the oldest other record, and keeps that record's conclusions.
    fn limit_evidence(&mut self, changed_id: AllocationId) {
        self.evidence_bytes_by_id.remove(&changed_id);
        let own_bytes = self.records.get(&changed_id).map_or(0, AllocationRecord::evidence_bytes);
        if own_bytes == 0 {
            return;
        }
        let mut total_bytes = own_bytes + self.evidence_bytes_by_id.values().sum::<usize>();
        while total_bytes > ATTEMPT_EVIDENCE_BYTES_MAX {
            let Some((oldest_id, bytes)) = self.evidence_bytes_by_id.pop_first() else { break };
            total_bytes -= bytes;
            if let Some(record) = self.records.get_mut(&oldest_id) {
                record.findings.values_mut().for_each(|finding| finding.evidence = None);
                self.changed_ids.insert(oldest_id);
            }
        }
        self.evidence_bytes_by_id.insert(changed_id, own_bytes);
    }

    fn record_reports(&mut self, report_batch: &NodeReportBatch, reported_at: Stamp) {
        for report in &report_batch.reports {
            let Some(record) = self.records.get_mut(&report.assignment.allocation) else {
                continue;
            };
            self.changed_ids.insert(report.assignment.allocation);
            record.record_reported_activity(&report.kind, reported_at);
            let exits = match &report.kind {
                ReportKind::Started(chain) => {
                    chain.0.iter().for_each(|link| record.record_start(*link, reported_at));
                    continue;
                }
                ReportKind::Exited(exits) => exits,
                ReportKind::WritesLost => {
                    record.record_lost_writes(report_batch.node, report.assignment.group_index);
                    continue;
                }
                ReportKind::Ready
                | ReportKind::Recalled(_)
                | ReportKind::Reaped
                | ReportKind::Stalled { .. }
                | ReportKind::Checkpoint(_)
                | ReportKind::Progress(_)
                | ReportKind::CheckpointProgress
                | ReportKind::AwaitsCopy
                | ReportKind::TasksSaved(_)
                | ReportKind::Active => continue,
            };
            for exit in exits.iter().filter(|exit| !exit.cause.is_success()) {
                let failure = AssignmentFailure {
                    link: exit.link,
                    node: report_batch.node,
                    group_index: report.assignment.group_index,
                    local_rank: exit.rank,
                    cause: exit.cause,
                };
                // The maximum is one failure per assignment for a gang, and one per task for a
                // chain.
                let is_full =
                    record.failures.len() >= record.assignments.len().max(CHAIN_TASKS_MAX as usize);
                if !is_full
                    && !record
                        .failures
                        .iter()
                        .any(|existing| existing.is_same_assignment_and_attempt(&failure))
                {
                    record.failures.push(failure);
                }
            }
        }
    }

    fn record_event(&mut self, event: &Event, stamp: Stamp) {
        match event {
            Event::AllocationGranted { allocation, tasks, attempt, .. } => {
                if let Some(record) = self.records.get_mut(allocation) {
                    let link = ChainLink { tasks: *tasks, attempt: *attempt };
                    // After a restart, the log may replay an event that the journal already has.
                    if !record.links.contains(&link) {
                        record.links.push(link);
                        self.changed_ids.insert(*allocation);
                    }
                }
            }
            Event::AttemptEnded { tasks, attempt, cause, allocation, .. } => {
                if let Some(record) = self.records.get_mut(allocation) {
                    let end = AttemptEnd {
                        tasks: *tasks,
                        attempt: *attempt,
                        cause: *cause,
                        ended_at: stamp,
                    };
                    if !record.attempt_ends.iter().any(|existing| existing.is_same_attempt(&end)) {
                        record.attempt_ends.push(end);
                        self.changed_ids.insert(*allocation);
                    }
                }
            }
            Event::JobArchived(job) => self.remove_job(*job),
            Event::ObjectChanged(_)
            | Event::JobStateChanged { .. }
            | Event::TaskStateChanged { .. }
            | Event::AllocationReleased(_)
            | Event::NodeStateChanged { .. }
            | Event::DesiredSetChanged { .. }
            | Event::CheckpointRecorded { .. }
            | Event::StallChanged { .. }
            | Event::BudgetLevelChanged(_) => {}
            Event::AssignmentsLost { allocation, node } => {
                if let Some(record) = self.records.get_mut(allocation) {
                    record.record_node_loss(*node);
                    self.changed_ids.insert(*allocation);
                }
            }
            Event::SparesAllocated { allocation, group_index, nodes } => {
                // Spares run nothing, so they are not among the nodes on which the attempt ran.
                if let Some(record) = self.records.get_mut(allocation) {
                    record.assignments.retain(|(node, assignment_group)| {
                        assignment_group != group_index || !nodes.contains(node)
                    });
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
fn record_from_state(state: &State, allocation: &Allocation) -> AllocationRecord {
    let age_ms = state.clock.cluster_ms.saturating_sub(allocation.granted_at_ms);
    let granted_wall_ms = state.clock.wall_ms.saturating_sub(age_ms);
    let assignments: Vec<_> = allocation
        .assignments
        .iter()
        .map(|assignment| (assignment.node, assignment.group_index))
        .collect();
    let mut node_names = NodeNames::default();
    node_names.record_from_state(state, &assignments);
    AllocationRecord {
        job: allocation.job,
        links: allocation.chain.0.clone(),
        network: network_of(state, allocation.job, &assignments),
        assignments,
        node_names,
        granted_at: Stamp { cluster_ms: allocation.granted_at_ms, wall_ms: granted_wall_ms },
        attempt_starts: Vec::new(),
        attempt_ends: Vec::new(),
        failures: Vec::new(),
        activity: None,
        findings: BTreeMap::new(),
        saves_files: state.jobs.get(allocation.job).is_some_and(|job| job.compiled.saves_results()),
    }
}

#[cfg(test)]
mod tests;
