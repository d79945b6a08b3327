//! The work queue of a batch scoring job (docs/adr/0074). It holds numbers only: items and results
//! are in the job's output directory.
//!
//! **Invariant:** every unfinished unit of work is either waiting or held by exactly one worker.

use crate::mutant;
use crate::table::Ordered;
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, TaskIndex};

/// The rate is measured over one to two such periods.
const RATE_PERIOD_MS: u64 = 30_000;

/// A unit of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Unit {
    /// List the items.
    #[n(0)]
    List,
    /// Score the batch with this number.
    #[n(1)]
    Score(#[n(0)] u32),
    /// Merge the results of all batches.
    #[n(2)]
    Merge,
}

/// The work that one attempt has completed. It works in the order of its grants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct WorkReport {
    /// The number of units.
    #[n(0)]
    pub completed: u32,
    /// The number of items that it has listed.
    #[n(1)]
    pub listed: u32,
    /// The number of failed items in its batches; after a merge, in all batches.
    #[n(2)]
    pub failed: u32,
}

/// The work of one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WorkGrant {
    /// The number of units that it is known to have completed.
    #[n(0)]
    pub completed: u32,
    /// Its next units.
    #[n(1)]
    pub units: Vec<Unit>,
    /// Identifies the item list by the allocation that wrote it, so that a replaced attempt cannot
    /// overwrite it.
    #[n(2)]
    pub list: AllocationId,
    /// Whether it exits after these units.
    #[n(3)]
    pub is_last: bool,
}

/// The state of a batch scoring job.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct WorkQueue {
    #[n(0)]
    batch_size: u32,
    /// The number of items; 0 until they are listed.
    #[n(1)]
    pub items: u32,
    /// The items that have a result or have failed.
    #[n(2)]
    pub done: u32,
    /// The items that have failed.
    #[n(3)]
    pub failed: u32,
    /// Whether the results are merged and saved.
    #[n(4)]
    pub is_merged: bool,
    #[n(5)]
    list: Option<AllocationId>,
    /// The first batch that was never granted.
    #[n(6)]
    next_batch: u32,
    /// Units that are granted before that batch.
    #[n(7)]
    waiting: Vec<Unit>,
    #[n(8)]
    workers: Ordered<TaskIndex, Worker>,
    /// Two earlier samples of `(time_ms, done)`, the older one first.
    #[n(9)]
    rate_samples: [(u64, u32); 2],
}

/// An attempt that has requested work.
#[derive(Clone, Debug, Encode, Decode)]
struct Worker {
    #[n(0)]
    allocation: AllocationId,
    #[n(1)]
    report: WorkReport,
    #[n(2)]
    units: Vec<Unit>,
    #[n(3)]
    has_merged: bool,
}

impl WorkQueue {
    /// The queue of a new job, with this many items per batch.
    #[must_use]
    pub fn new(batch_size: u32) -> WorkQueue {
        WorkQueue {
            batch_size: batch_size.max(1),
            waiting: vec![Unit::List],
            ..WorkQueue::default()
        }
    }

    /// The recent rate: a number of items, and the milliseconds that they took.
    #[must_use]
    pub fn rate(&self, now_ms: u64) -> (u32, u64) {
        let (since_ms, before) = self.rate_samples[0];
        (self.done - before, now_ms.saturating_sub(since_ms))
    }

    /// The work of a task; none until it has requested some.
    #[must_use]
    pub fn grant(&self, task: TaskIndex) -> Option<WorkGrant> {
        self.workers.get(&task).map(|worker| WorkGrant {
            completed: worker.report.completed,
            units: worker.units.clone(),
            list: self.list.unwrap_or(worker.allocation),
            is_last: self.is_scored(),
        })
    }

    /// Records a report. Returns the allocations whose grants have changed.
    pub(crate) fn report(
        &mut self,
        task: TaskIndex,
        allocation: AllocationId,
        report: WorkReport,
        now_ms: u64,
    ) -> Vec<AllocationId> {
        let new_worker = Worker {
            allocation,
            report: WorkReport::default(),
            units: Vec::new(),
            has_merged: false,
        };
        let mut worker = self.workers.remove(&task).unwrap_or(new_worker);
        let count = report.completed.saturating_sub(worker.report.completed) as usize;
        let phase = (self.list, self.is_scored());
        if (1..=worker.units.len()).contains(&count) {
            let failed = report.failed.saturating_sub(worker.report.failed);
            self.failed = self.failed.saturating_add(failed);
            worker.report = report;
            for unit in worker.units.drain(..count) {
                match unit {
                    Unit::List => {
                        self.list = Some(allocation);
                        self.items = report.listed;
                        self.rate_samples = [(now_ms, 0); 2];
                    }
                    Unit::Score(batch) => self.done += self.batch_len(batch),
                    Unit::Merge => {
                        self.failed = report.failed;
                        worker.has_merged = true;
                    }
                }
            }
            if now_ms >= self.rate_samples[1].0.saturating_add(RATE_PERIOD_MS) {
                self.rate_samples = [self.rate_samples[1], (now_ms, self.done)];
            }
        }
        self.workers.insert(task, worker);
        if phase == (self.list, self.is_scored()) {
            return vec![allocation];
        }
        self.waiting.extend(self.is_scored().then_some(Unit::Merge));
        self.workers.iter().map(|(_, worker)| worker.allocation).collect()
    }

    /// Takes back the work of an attempt that has ended. A merge counts only if the attempt
    /// succeeded, since its node may still have had to upload the results.
    pub(crate) fn release(&mut self, task: TaskIndex, has_succeeded: bool) {
        let Some(worker) = self.workers.remove(&task) else { return };
        self.is_merged |= worker.has_merged && has_succeeded;
        self.waiting.extend((worker.has_merged && !has_succeeded).then_some(Unit::Merge));
        if !mutant!("batches_not_returned") {
            self.waiting.extend(worker.units);
        }
    }

    /// Grants waiting units to running workers. Returns the allocations that got any.
    pub(crate) fn dispatch(&mut self, is_running: impl Fn(TaskIndex) -> bool) -> Vec<AllocationId> {
        let mut granted = Vec::new();
        // A second batch hides the round trip. Near the end, it would leave other workers idle.
        for (held, reserved) in [(0, 0), (1, self.workers.len())] {
            let ready = self
                .workers
                .iter()
                .filter(|(task, worker)| worker.units.len() == held && is_running(**task));
            let remaining = self.waiting.len()
                + (self.items.div_ceil(self.batch_size) - self.next_batch) as usize;
            let tasks: Vec<_> =
                ready.map(|(task, _)| *task).take(remaining.saturating_sub(reserved)).collect();
            for task in tasks {
                let Some(worker) = self.workers.get_mut(&task) else { continue };
                worker.units.push(self.waiting.pop().unwrap_or_else(|| {
                    self.next_batch += 1;
                    Unit::Score(self.next_batch - 1)
                }));
                granted.push(worker.allocation);
            }
        }
        granted
    }

    /// Whether the module's invariant holds.
    pub(crate) fn adds_up(&self) -> bool {
        let mut unfinished = self.waiting.clone();
        for (_, worker) in self.workers.iter() {
            unfinished.extend(
                worker.units.iter().copied().chain(worker.has_merged.then_some(Unit::Merge)),
            );
        }
        unfinished.sort_unstable();
        let items = unfinished.iter().map(|unit| match unit {
            Unit::Score(batch) => self.batch_len(*batch),
            Unit::List | Unit::Merge => 0,
        });
        unfinished.is_sorted_by(|a, b| a < b)
            && unfinished.contains(&Unit::List) == self.list.is_none()
            && unfinished.contains(&Unit::Merge) == (self.is_scored() && !self.is_merged)
            && self.done + items.sum::<u32>()
                == self.next_batch.saturating_mul(self.batch_size).min(self.items)
    }

    fn is_scored(&self) -> bool {
        self.list.is_some() && self.done == self.items
    }

    fn batch_len(&self, batch: u32) -> u32 {
        self.batch_size.min(self.items - batch * self.batch_size)
    }
}
