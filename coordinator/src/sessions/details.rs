//! A cache of job texts as they were read, for the nodes of a gang and the tasks of an array: each
//! of them is told of its assignment on its own, and all need the same text.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use yard_common::id::JobId;
use yard_convert::detail::JobText;
use yard_core::state::Job;

/// Texts that are kept; the oldest are forgotten first.
const KEPT: usize = 64;

/// A text that one stream reads, and all others wait for.
type Reading = Arc<OnceLock<Arc<JobText>>>;

/// The latest that were read, with the job and its revision.
#[derive(Default)]
pub(super) struct JobTexts(Mutex<VecDeque<(JobId, u32, Reading)>>);

impl JobTexts {
    /// The text of a job. It is read once, however many nodes of its gang are told at a time, and
    /// without the lock: streams of other jobs do not wait for a long one.
    pub(super) fn of(&self, id: JobId, job: &Job) -> Arc<JobText> {
        let reading = self.reading(id, job.revision);
        Arc::clone(reading.get_or_init(|| Arc::new(JobText::read(job))))
    }

    fn reading(&self, id: JobId, revision: u32) -> Reading {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let found = kept.iter().find(|(job, at, _)| (*job, *at) == (id, revision));
        if let Some((.., reading)) = found {
            return Arc::clone(reading);
        }
        let reading = Reading::default();
        kept.truncate(KEPT - 1);
        kept.push_front((id, revision, Arc::clone(&reading)));
        reading
    }
}
