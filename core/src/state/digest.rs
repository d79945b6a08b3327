//! A rolling digest of the state's records.
//!
//! `State::history_hash`, the running hash of all replies and events, detects when two coordinators
//! decide differently. It misses a record that was corrupted in memory and not read since. So each
//! command also hashes the next few records, cycling through the main tables. Coordinators that
//! applied the same commands have hashed the same records, and must have the same digest.

use super::State;
use crate::encoding::chained_hash;
use crate::limits::DIGEST_RECORDS_PER_APPLY;
use crate::table::Table;
use minicbor::{Decode, Encode};
use yard_common::id::{DenseId, TaskRange};

/// How many task ranges of one job are hashed at a time. An array may have a million ranges.
const TASK_RANGES_PER_STEP: usize = 16;

/// The position of the scan, and the hash so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RollingDigest {
    /// The hash of all records that were scanned so far, in order.
    #[n(0)]
    pub hash: u64,
    /// The number of complete scans.
    #[n(1)]
    pub completed_scan_count: u64,
    /// The index of the table that is being scanned; see `hash_next_records`.
    #[n(2)]
    table_index: u8,
    /// The id, as an index, at which the scan of that table continues.
    #[n(3)]
    record_index: u64,
    /// The next task to hash, if the record at `record_index` is a partly hashed job.
    #[n(4)]
    task_index: u32,
}

/// The number of tables that are scanned.
const TABLE_COUNT: u8 = 6;

impl RollingDigest {
    fn add_to_hash<T: Encode<()>>(&mut self, value: &T) {
        self.hash = chained_hash(self.hash, value);
    }

    /// Hashes the next record of a table. Returns false at the end of the table.
    fn hash_next_record<K: DenseId, T: Clone + Encode<()>>(&mut self, table: &Table<K, T>) -> bool {
        let Some((id, record)) = table.iter_from(K::from_index(self.record_index as usize)).next()
        else {
            return false;
        };
        self.add_to_hash(&(id.index() as u64, record));
        self.record_index = id.index() as u64 + 1;
        true
    }

    /// Hashes a part of the next job. Returns false at the end of the table.
    fn hash_next_job_part(&mut self, state: &State) -> bool {
        let next_id = DenseId::from_index(self.record_index as usize);
        let Some((id, job)) = state.jobs.iter_from(next_id).next() else { return false };
        let all_tasks = job.tasks.range();
        // Start at the first task in two cases: the job at `record_index` no longer exists, so `id`
        // is a later one; or the job was replaced by one with fewer tasks, which is possible until
        // it starts.
        if self.record_index != id.0 || self.task_index >= all_tasks.end() {
            self.record_index = id.0;
            self.task_index = 0;
        }
        if self.task_index <= all_tasks.first {
            self.add_to_hash(&(id, &job.compiled, &*job.spec, job.owner, job.workspace));
            self.add_to_hash(&(
                job.queue,
                &job.blockers,
                job.tasks.counts(),
                job.state,
                job.revision,
            ));
            self.task_index = all_tasks.first;
        }
        let unhashed_tasks = TaskRange::between(self.task_index, all_tasks.end());
        for (task_range, status) in job.tasks.within(unhashed_tasks).take(TASK_RANGES_PER_STEP) {
            self.add_to_hash(&(task_range, status));
            self.task_index = task_range.end();
        }
        if self.task_index >= all_tasks.end() {
            self.record_index = id.0 + 1;
            self.task_index = 0;
        }
        true
    }

    /// Returns a digest that skips the rest of the table that is being scanned.
    pub(crate) fn skip_to_next_table(self) -> RollingDigest {
        RollingDigest {
            table_index: (self.table_index + 1) % TABLE_COUNT,
            record_index: 0,
            task_index: 0,
            ..self
        }
    }

    /// Hashes the next few records, and returns the updated digest.
    #[must_use]
    pub(crate) fn hash_next_records(mut self, state: &State) -> RollingDigest {
        for _ in 0..DIGEST_RECORDS_PER_APPLY {
            let has_record = match self.table_index {
                0 => self.hash_next_job_part(state),
                1 => self.hash_next_record(state.nodes.records()),
                2 => self.hash_next_record(&state.allocations),
                3 => self.hash_next_record(state.queues.records()),
                4 => self.hash_next_record(state.principals.records()),
                _ => self.hash_next_record(state.pools.records()),
            };
            if !has_record {
                self.table_index = (self.table_index + 1) % TABLE_COUNT;
                self.record_index = 0;
                self.task_index = 0;
                self.completed_scan_count += u64::from(self.table_index == 0);
            }
        }
        self
    }
}
