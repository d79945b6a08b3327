//! The tasks that a retry of an array does not repeat. They have their final status from the start,
//! and their outputs, logs and metrics are those of the job that ran them.

use super::{Job, TaskPhase, TaskStatus};
use crate::job::{CompiledJob, RetriedArray};
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, TaskIndex, TaskRange};

/// Consecutive tasks that one earlier job has run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct InheritedTasks {
    /// Their positions, which are the same in both jobs.
    #[n(0)]
    pub tasks: TaskRange,
    /// The job that ran them.
    #[n(1)]
    pub job: JobId,
}

impl Job {
    /// The earlier job that ran a task; `None` if the task is this job's own.
    #[must_use]
    pub fn source_of_task(&self, task: TaskIndex) -> Option<JobId> {
        self.inherited_from(task).filter(|next| next.tasks.contains(task)).map(|next| next.job)
    }

    /// Whether a new job may inherit tasks from this one.
    #[must_use]
    pub fn can_be_completed_by(&self, retry: &CompiledJob) -> bool {
        let is_plain_array = |job: &CompiledJob| job.search.is_none() && job.batch_size.is_none();
        let arrays = self.compiled.array.as_ref().zip(retry.array.as_ref());
        self.state.is_terminal()
            && is_plain_array(&self.compiled)
            && is_plain_array(retry)
            && arrays.is_some_and(|(old, new)| {
                old.tasks == new.tasks && old.user_indices == new.user_indices
            })
    }

    /// The tasks that a retry of this job inherits, with their status.
    pub(crate) fn tasks_to_inherit(
        &self,
        retry: &RetriedArray,
    ) -> Vec<(InheritedTasks, TaskStatus)> {
        let mut inherited = Vec::new();
        for (range, status) in self.tasks.iter() {
            let mut first = range.first;
            while first < range.end() {
                let selected = retry.tasks.partition_point(|tasks| tasks.end() <= first);
                let selected = retry.tasks.get(selected).copied();
                let source = self.inherited_from(first).map(|next| next.tasks);
                // The next position at which the selection or the source changes.
                let edge = |tasks: TaskRange| {
                    if tasks.contains(first) { tasks.end() } else { tasks.first }
                };
                let end = selected.into_iter().chain(source).map(edge).fold(range.end(), u32::min);
                let is_repeated = if retry.tasks.is_empty() {
                    status.phase != TaskPhase::Succeeded
                } else {
                    selected.is_some_and(|tasks| tasks.contains(first))
                };
                if !is_repeated {
                    let job = self.source_of_task(first).unwrap_or(retry.job);
                    let tasks = TaskRange { first, len: end - first };
                    inherited.push((InheritedTasks { tasks, job }, *status));
                }
                first = end;
            }
        }
        inherited
    }

    /// The first inherited tasks that do not end before `task`.
    fn inherited_from(&self, task: TaskIndex) -> Option<&InheritedTasks> {
        let all = self.inherited_tasks.as_deref()?;
        all.get(all.partition_point(|inherited| inherited.tasks.end() <= task))
    }
}
