//! A rolling digest of the records.
//!
//! `State::history_hash`, which covers replies and events, detects when two coordinators decide
//! differently. It misses a record that was corrupted in memory and not read since. So each command
//! also hashes the next few records, cycling through the main tables. Coordinators that applied the
//! same commands have hashed the same records, and must have the same digest.

use super::State;
use crate::encoding::hash_on;
use crate::limits::DIGEST_RECORDS_PER_APPLY;
use crate::table::Table;
use minicbor::{Decode, Encode};
use yard_common::id::{Dense, TaskRange};

/// How many task ranges of one job are hashed per step. An array may have a million ranges.
const RUNS_PER_STEP: usize = 16;

/// The position of the scan, and the hash so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Digest {
    /// The hash of all records that were scanned so far, in order.
    #[n(0)]
    pub value: u64,
    /// The number of complete scans.
    #[n(1)]
    pub laps: u64,
    /// The index of the table that is being scanned; see `hash_next_records`.
    #[n(2)]
    table: u8,
    /// The index of the next record in that table.
    #[n(3)]
    record: u64,
    /// The next task to hash, if that record is a partly hashed job.
    #[n(4)]
    task: u32,
}

/// The number of tables that are scanned.
const TABLES: u8 = 6;

impl Digest {
    fn mix<T: Encode<()>>(&mut self, value: &T) {
        self.value = hash_on(self.value, value);
    }

    /// Hashes the next record of a table. Returns false at the end of the table.
    fn step<K: Dense, T: Clone + Encode<()>>(&mut self, table: &Table<K, T>) -> bool {
        let Some((id, record)) = table.iter_from(K::from_index(self.record as usize)).next() else {
            return false;
        };
        self.mix(&(id.index() as u64, record));
        self.record = id.index() as u64 + 1;
        true
    }

    /// Hashes a part of the next job. Returns false at the end of the table.
    fn step_job(&mut self, state: &State) -> bool {
        let first_id = Dense::from_index(self.record as usize);
        let Some((id, job)) = state.jobs.iter_from(first_id).next() else { return false };
        let all_tasks = job.tasks.range();
        // Start again at the first task if this is another job, or if the job was replaced by one
        // with fewer tasks, which is possible until it starts.
        if self.record != id.0 || self.task >= all_tasks.end() {
            self.record = id.0;
            self.task = 0;
        }
        if self.task <= all_tasks.first {
            self.mix(&(id, &job.plan, &*job.spec, job.owner, job.workspace));
            self.mix(&(job.queue, &job.waits, job.tasks.counts(), job.state, job.revision));
            self.task = all_tasks.first;
        }
        let unhashed_tasks = TaskRange::between(self.task, all_tasks.end());
        for (task_range, status) in job.tasks.within(unhashed_tasks).take(RUNS_PER_STEP) {
            self.mix(&(task_range, status));
            self.task = task_range.end();
        }
        if self.task >= all_tasks.end() {
            self.record = id.0 + 1;
            self.task = 0;
        }
        true
    }

    /// Returns a digest that skips the rest of the table that is being scanned.
    pub(crate) fn at_next_table(self) -> Digest {
        Digest { table: (self.table + 1) % TABLES, record: 0, task: 0, ..self }
    }

    /// Hashes the next few records, and returns the updated digest.
    #[must_use]
    pub(crate) fn advanced(mut self, state: &State) -> Digest {
        for _ in 0..DIGEST_RECORDS_PER_APPLY {
            let has_record = match self.table {
                0 => self.step_job(state),
                1 => self.step(state.nodes.records()),
                2 => self.step(&state.allocations),
                3 => self.step(state.queues.records()),
                4 => self.step(state.principals.records()),
                _ => self.step(state.pools.records()),
            };
            if !has_record {
                self.table = (self.table + 1) % TABLES;
                self.record = 0;
                self.task = 0;
                self.laps += u64::from(self.table == 0);
            }
        }
        self
    }
}
