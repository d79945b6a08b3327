//! Chooses the task, the attempt and the rank that a job's tabs open by default.

use super::job_frame::JobFrame;
use crate::app::AuthenticatedUser;
use yard_present::{text, view};
use yard_proto::v1;

/// The part of a job that matters most.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Focus {
    /// `None` unless the job is an array.
    pub(super) task: Option<u32>,
    /// 0 means the latest attempt.
    pub(super) attempt: u32,
    /// `None` if no rank stands out.
    pub(super) rank: Option<u32>,
    /// A sentence that says why this part was chosen, such as "Task 4 failed: Exited(1)."; `None`
    /// if nothing stands out.
    pub(super) reason: Option<String>,
}

impl JobFrame {
    /// Chooses the first of these that exists:
    ///
    /// 1. A failed or hung task, with its attempt and rank.
    /// 2. The best trial of a search, or the task that has the merged results of batch scoring.
    /// 3. The first task.
    ///
    /// If the frame has a task, the focus stays within that task. A task that runs again after a
    /// failure opens on its latest attempt.
    pub(super) async fn focus(&self, viewer: &AuthenticatedUser) -> Focus {
        match self.problem_focus(viewer).await {
            Some(focus) => focus,
            None => self.focus_without_problem(viewer).await,
        }
    }

    /// Like [`Self::focus`], but the best trial or the merged results of a batch scoring job come
    /// before a failed task. This suits pages that show outputs.
    pub(super) async fn outputs_focus(&self, viewer: &AuthenticatedUser) -> Focus {
        match result_focus(&self.details).filter(|_| self.task.is_none()) {
            Some(focus) => focus,
            None => self.focus(viewer).await,
        }
    }

    async fn problem_focus(&self, viewer: &AuthenticatedUser) -> Option<Focus> {
        if !may_have_problem(&self.job) {
            return None;
        }
        let job_id = self.job.id;
        let request = v1::ExplainRequest { job_id, task_index: self.task };
        let explanation = viewer.client.explain(request).await.ok()?.explanation?;
        let task = self.job.is_array.then_some(explanation.task_index);
        let Some(hang) = explanation.progress.as_ref().and_then(|status| status.hang.as_ref())
        else {
            return failure_focus(task, &explanation);
        };
        let request = v1::AttemptsRequest {
            job_id,
            tasks: task.map(|first| v1::TaskRange { first, len: 1 }),
            page: Some(v1::Page { size: 1, ..Default::default() }),
        };
        let attempts = viewer.client.attempts(request).await.unwrap_or_default().attempts;
        let culprit_and_attempt = hang.culprit.as_ref().zip(attempts.first());
        let rank = culprit_and_attempt.and_then(|(culprit, attempt)| log_rank(culprit, attempt));
        let reason = Some(format!("{} hangs.", subject(task, rank)));
        Some(Focus { task, attempt: 0, rank, reason })
    }

    async fn focus_without_problem(&self, viewer: &AuthenticatedUser) -> Focus {
        if !self.job.is_array || self.task.is_some() {
            return Focus { task: self.task, ..Focus::default() };
        }
        if let Some(focus) = result_focus(&self.details) {
            return focus;
        }
        Focus { task: first_task(viewer, self.job.id).await, ..Focus::default() }
    }
}

/// The lowest index of an array's tasks.
pub(super) async fn first_task(viewer: &AuthenticatedUser, job_id: u64) -> Option<u32> {
    let page = Some(v1::Page { size: 1, ..Default::default() });
    let request = v1::ListTasksRequest { job_id, page, ..Default::default() };
    // Ignore any error here, since the page's own request reports a job that cannot be read.
    let ranges = viewer.client.tasks(request).await.unwrap_or_default().runs;
    ranges.first().and_then(|range| range.tasks).map(|tasks| tasks.first)
}

/// The rank whose log has the output of `culprit`. That is not always `culprit.rank`, which is the
/// program's own number for the process: Trainyard counts a launcher such as `torchrun`, with all
/// of its processes on a node, as one rank.
pub(super) fn log_rank(culprit: &v1::Culprit, attempt: &v1::Attempt) -> Option<u32> {
    let on_node = || attempt.shares.iter().filter(|assignment| assignment.node == culprit.node);
    let has_rank = |assignment: &v1::AttemptShare| {
        let offset = culprit.rank.checked_sub(assignment.first_rank);
        offset.is_some_and(|offset| offset < assignment.ranks)
    };
    if on_node().any(has_rank) {
        return Some(culprit.rank);
    }
    on_node().next().map(|assignment| assignment.first_rank)
}

/// Whether the job's explanation could name a failure or a hang. If not, the expensive `Explain`
/// request is skipped.
fn may_have_problem(job: &v1::Job) -> bool {
    let counts = job.counts.unwrap_or_default();
    let has_failed_task = counts.failed > 0 || counts.backoff > 0;
    !job.archived && (has_failed_task || job.hang.is_some() || job.state() == v1::JobState::Failed)
}

fn failure_focus(task: Option<u32>, explanation: &v1::Explanation) -> Option<Focus> {
    let has_failed = matches!(explanation.state(), v1::TaskState::Failed | v1::TaskState::Backoff);
    let failure = explanation.failure.as_ref().filter(|_| has_failed)?;
    let cause = text::cause(&failure.cause.unwrap_or_default());
    let reason = Some(format!("{} failed: {cause}.", subject(task, failure.rank)));
    Some(Focus { task, attempt: failure.attempt, rank: failure.rank, reason })
}

/// The best trial of a search, or the task that has the merged results of a batch scoring job.
fn result_focus(details: &v1::GetJobResponse) -> Option<Focus> {
    let focus = |task: u32, role: &str| Focus {
        task: Some(task),
        reason: Some(format!("Task {task} {role}.")),
        ..Focus::default()
    };
    if let Some(task) = details.batch.and_then(|batch| batch.results_task) {
        return Some(focus(task, "has the merged results"));
    }
    let job_id = details.job.as_ref()?.id;
    // The best trial may belong to an earlier search that this one extends.
    let best = view::search::best_trial(details.search.as_ref()?)?;
    (best.job_id == job_id).then(|| focus(best.task, "is the best trial"))
}

/// The subject of the sentence in `Focus::reason`.
fn subject(task: Option<u32>, rank: Option<u32>) -> String {
    match (task, rank) {
        (Some(task), None | Some(0)) => format!("Task {task}"),
        (Some(task), Some(rank)) => format!("Rank {rank} of task {task}"),
        (None, Some(rank)) => format!("Rank {rank}"),
        (None, None) => "The job".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_the_focus_only_until_the_task_runs_again() {
        let cause =
            v1::ExitCause { kind: v1::ExitKind::Exited.into(), number: 3, ..Default::default() };
        let failure = v1::FailureReport {
            attempt: 2,
            rank: Some(1),
            cause: Some(cause),
            ..Default::default()
        };
        let focus_in = |state: v1::TaskState| {
            let failure = Some(failure.clone());
            let explanation =
                v1::Explanation { state: state.into(), failure, ..Default::default() };
            failure_focus(Some(4), &explanation)
        };
        let reason = Some("Rank 1 of task 4 failed: Exited(3).".into());
        let expected = Focus { task: Some(4), attempt: 2, rank: Some(1), reason };
        assert_eq!(focus_in(v1::TaskState::Failed), Some(expected));
        assert_eq!(focus_in(v1::TaskState::Running), None);
    }

    #[test]
    fn the_best_trial_of_another_job_is_not_the_focus() {
        let best_task_of = |job_id| {
            let trials = vec![v1::Trial { job_id, task: 2, ..Default::default() }];
            let details = v1::GetJobResponse {
                job: Some(v1::Job { id: 7, ..Default::default() }),
                search: Some(v1::SearchStatus { trials, has_best: true, ..Default::default() }),
                ..Default::default()
            };
            result_focus(&details)?.task
        };
        assert_eq!([best_task_of(7), best_task_of(6)], [Some(2), None]);
    }

    #[test]
    fn a_process_of_a_launcher_is_in_the_log_of_its_node() {
        let log_rank_with = |ranks| {
            let assignment = |node: &str, first_rank| v1::AttemptShare {
                node: node.into(),
                first_rank,
                ranks,
                ..Default::default()
            };
            let shares = vec![assignment("n1", 0), assignment("n2", ranks)];
            let culprit = v1::Culprit { rank: 11, node: "n2".into(), ..Default::default() };
            log_rank(&culprit, &v1::Attempt { shares, ..Default::default() })
        };
        assert_eq!([log_rank_with(8), log_rank_with(1)], [Some(11), Some(1)]);
    }
}
