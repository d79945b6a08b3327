//! References to jobs, array tasks and steps: `7`, `7_3`, `7_[4-9]` and `7.0`.
//!
//! In Slurm, each task of an array also has a numeric id of its own, the *raw id*. The raw id of
//! the last task is the array's job id. Trainyard has no such ids, so the raw ids of the other
//! tasks are computed. They must fit in 32 bits and differ in their last digits, because scripts
//! use them as seeds and derive ports from them.

use super::{indices, number};

/// Computed raw ids are at least this number, and below twice this number.
const RAW_ID_MIN: u64 = 1_000_000_000;
/// The distance between the raw ids of task 0 in two consecutive jobs, modulo [`RAW_ID_MIN`]. The
/// ratio of this stride to [`RAW_ID_MIN`] has a continued fraction with small terms, which spreads
/// the ids evenly: two arrays of N tasks share a raw id only if their job ids differ by more than
/// 200,000,000 / N.
const RAW_ID_STRIDE: u64 = 617_902_731;

/// A job, or a part of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JobRef {
    /// The job's id. Before [`JobRef::resolve_in`], this may be the raw id of a task instead.
    pub(crate) job: u64,
    /// The indices of array tasks, ascending; `None` for the whole job.
    pub(crate) tasks: Option<Vec<u32>>,
    /// A step's number, or `batch`.
    pub(crate) step: Option<String>,
}

impl JobRef {
    pub(crate) fn parse(text: &str) -> Option<JobRef> {
        let (id, step) = match text.split_once('.') {
            Some((id, step)) => (id, Some(step.to_string())),
            None => (text, None),
        };
        let Some((job, tasks)) = id.split_once('_') else {
            return Some(JobRef { job: number(id)?, tasks: None, step });
        };
        // `squeue` prints the limit on running tasks inside the brackets.
        let tasks = match tasks.split('%').next()? {
            "*" => None,
            tasks => Some(indices::parse(tasks)?),
        };
        Some(JobRef { job: number(job)?, tasks, step })
    }

    /// Whether `job` is a computed raw id, rather than the id of a job.
    pub(crate) fn is_raw_task_id(&self) -> bool {
        (RAW_ID_MIN..2 * RAW_ID_MIN).contains(&self.job) && self.tasks.is_none()
    }

    /// If `self.job` is the raw id of a task of the job `array`, changes this reference to name
    /// that job and task. `last_index` is the array's highest index.
    pub(crate) fn resolve_in(&mut self, array: u64, last_index: u32) {
        let index = (self.job % RAW_ID_MIN + RAW_ID_MIN - raw_id_offset(array)) % RAW_ID_MIN;
        if self.is_raw_task_id() && index < u64::from(last_index) {
            self.job = array;
            self.tasks = Some(vec![index as u32]);
        }
    }

    pub(crate) fn includes_task(&self, index: u32) -> bool {
        self.tasks.as_ref().is_none_or(|tasks| tasks.binary_search(&index).is_ok())
    }

    /// The first of the selected tasks.
    pub(crate) fn first_task(&self) -> Option<u32> {
        self.tasks.as_ref().map(|tasks| tasks[0])
    }
}

/// The raw id of a task in an array whose highest index is `last_index`.
pub(crate) fn raw_id(job: u64, index: u32, last_index: u32) -> u64 {
    if index == last_index {
        job
    } else {
        RAW_ID_MIN + (raw_id_offset(job) + u64::from(index)) % RAW_ID_MIN
    }
}

/// How far the computed raw id of a job's task 0 is above [`RAW_ID_MIN`].
fn raw_id_offset(job: u64) -> u64 {
    job % RAW_ID_MIN * RAW_ID_STRIDE % RAW_ID_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raw_id_selects_its_task_among_many_arrays() {
        for (job, index) in [(0, 0), (0, 3), (7, 998), (99_999, 500)] {
            let mut reference = JobRef::parse(&raw_id(job, index, 999).to_string()).unwrap();
            assert!(i32::try_from(reference.job).is_ok());
            (0..100_000).rev().for_each(|array| reference.resolve_in(array, 999));
            assert_eq!(Some(reference), JobRef::parse(&format!("{job}_{index}")));
        }
        assert_eq!(raw_id(7, 9, 9), 7);
    }

    #[test]
    fn the_ids_that_squeue_prints_are_accepted() {
        let expected = JobRef { job: 7, tasks: Some(vec![4, 5]), step: None };
        assert_eq!(JobRef::parse("7_[4-5%2]"), Some(expected));
        assert_eq!(JobRef::parse("7.batch").unwrap().step.unwrap(), "batch");
        assert_eq!(JobRef::parse("7_"), None);
        assert_eq!(JobRef::parse("-7"), None);
    }
}
