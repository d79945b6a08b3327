//! The Status card: the explanation that `yard why` prints, laid out by topic.

use super::prose::Prose;
use super::{failure, waiting};
use crate::app::AuthenticatedUser;
use crate::html;
use crate::pages::job_actions::JobAction;
use crate::pages::job_buttons::{Permissions, allowed_actions};
use crate::pages::job_frame::{JobFrame, job_url};
use crate::python::FunctionJob;
use crate::queries;
use maud::{Markup, html};
use yard_common::spec::JobSpec;
use yard_present::view::report::{Block, Section, Topic};
use yard_present::{text, view};
use yard_proto::v1::{self, TaskState, TrialState};

const CANCELLED_EXECUTOR_NOTE: &str = "An executor may cancel its job to release its workers, even \
    if all calls have succeeded. The results and the errors of the calls are in your program.";

#[derive(Default)]
pub(super) struct Status {
    /// Banners for the top of the page.
    pub(super) warnings: Markup,
    pub(super) body: Markup,
    /// The estimated time until a waiting task starts.
    pub(super) start_in_ms: Option<u64>,
    pub(super) explanation: v1::Explanation,
}

/// The explanation of one task, and its context.
pub(super) struct Explained<'a> {
    pub(super) frame: &'a JobFrame,
    pub(super) explanation: &'a v1::Explanation,
    pub(super) now: v1::Stamp,
    pub(super) prose: Prose,
    pub(super) permissions: Permissions,
}

impl Explained<'_> {
    /// The explained task, if the job is an array.
    pub(super) fn task(&self) -> Option<u32> {
        self.frame.job.is_array.then_some(self.explanation.task_index)
    }

    fn trial(&self) -> Option<&v1::Trial> {
        view::search::trial_of_task(&self.frame.details, self.explanation.task_index)
    }

    fn is_stopped_trial(&self) -> bool {
        self.trial().is_some_and(|trial| trial.state() == TrialState::Stopped)
    }

    /// The cause of a wait for VMs, the state of a trial that its search keeps from running, or
    /// else [`headline`].
    fn headline(&self) -> String {
        let pool_cause = self.frame.job.pool_wait.as_ref().and_then(view::pool_wait::short_cause);
        if let Some(cause) = pool_cause.filter(|_| self.explanation.state() == TaskState::Queued) {
            return format!("Queued: {cause}");
        }
        self.trial()
            .filter(|trial| matches!(trial.state(), TrialState::Paused | TrialState::Stopped))
            .map_or_else(|| headline(self.explanation), view::search::state_name)
    }
}

/// Renders the card's content, and the explanation's warnings.
pub(super) async fn render(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    spec: Option<&JobSpec>,
) -> Status {
    let job = &frame.job;
    let drain_and_notice_warnings = frame.details.leaving.clone();
    viewer.add_warnings(drain_and_notice_warnings);
    let without_explanation = |note: &str| {
        let body = html! { p.lead { (view::job::summary(job)) } p.muted { (note) } };
        Status { body, ..Status::default() }
    };
    if job.archived {
        return without_explanation("Its logs, outputs and code have expired.");
    }
    let (response, workspace) = tokio::join!(
        queries::explain(viewer, job.id, frame.task),
        waiting::load_workspace(viewer, job)
    );
    let response = match response {
        Ok(response) => response,
        Err(error) => return without_explanation(&error.message_with_fix()),
    };
    let sections = view::explain::sections(&response);
    let explanation = &response.explanation.unwrap_or_default();
    let permissions = Permissions::of(viewer, frame);
    let prose = prose_with_dialogs(job, explanation, &allowed_actions(viewer, frame));
    let now = response.now.unwrap_or_default();
    let explained = Explained { frame, explanation, now, prose, permissions };
    // Which version of its code a waiting job will run, or how to edit a running job's code.
    let code_note =
        spec.and_then(|spec| yard_sdk::hints::file_version_note(spec, explanation, job));
    let task_body = html! {
        @for section in &sections { (render_section(&explained, section, workspace.as_ref())) }
        @if let Some(note) = code_note { p.muted { (explained.prose.sentence(&note)) } }
        (other_failures(&explained))
    };
    let body = if frame.is_whole_array() {
        render_array(&explained, task_body)
    } else {
        html! { p.lead { (explained.headline()) } (task_body) }
    };
    let is_cancelled_executor =
        job.state() == v1::JobState::Cancelled && frame.function() == Some(FunctionJob::Executor);
    let body = html! { (body) @if is_cancelled_executor { p.muted { (CANCELLED_EXECUTOR_NOTE) } } };
    let start_in_ms = explanation.start.as_ref().and_then(|start| start.in_ms);
    let warnings = render_warnings(&explained.prose, &sections);
    let body = html! { div.explanation { (body) } };
    Status { warnings, body, start_in_ms, explanation: explanation.clone() }
}

fn render_warnings(prose: &Prose, sections: &[Section]) -> Markup {
    html! {
        @for block in sections.iter().flat_map(|section| &section.blocks) {
            @if let Block::Warning(text) = block {
                p.banner.warn.linked.verbatim { (prose.sentence(text)) }
            }
        }
    }
}

/// A `Prose` that turns the commands `yard retry`, `yard release` and `yard resume` into buttons
/// that open a dialog. A command gets a button only if the viewer can use it on this job.
fn prose_with_dialogs(
    job: &v1::Job,
    explanation: &v1::Explanation,
    allowed_actions: &[JobAction],
) -> Prose {
    let mut prose = Prose::new(job, explanation);
    let dialogs = [
        ("retry", JobAction::Rerun),
        ("release", JobAction::Release),
        ("resume", JobAction::Resume),
    ];
    for (subcommand, action) in dialogs.iter().filter(|it| allowed_actions.contains(&it.1)) {
        prose.add_dialog(subcommand, action.wording().name);
    }
    prose
}

/// The summary of a whole array, followed by the explanation of its most relevant task. The
/// explanation is folded unless the array needs attention.
fn render_array(explained: &Explained<'_>, task_body: Markup) -> Markup {
    let Explained { frame, explanation, prose, .. } = explained;
    let JobFrame { job, details, .. } = frame;
    let summary =
        view::progress::summary(details).unwrap_or_else(|| view::job::describe_task_counts(job));
    let needs_attention = job.state() == v1::JobState::Queued
        || job.counts.is_some_and(|counts| counts.failed > 0)
        || view::job::is_stalled(job)
        || explanation.start.is_some();
    // The best trial of a search has its own card.
    let result_line = view::progress::result_line(details).filter(|_| details.search.is_none());
    let task_name = format!("Task {}", explanation.task_index);
    let task_link = html::link(&job_url(job.id, /* tab_suffix */ "", explained.task()), &task_name);
    html! {
        p.lead { (summary) }
        @if let Some(line) = result_line { p { (prose.sentence(&line)) } }
        @if needs_attention {
            h3 { (task_link) " · " (explained.headline()) }
            (task_body)
        } @else if !html::is_empty(&task_body) {
            details #explained-task {
                summary { (task_name) " · " (explained.headline()) }
                div.explanation { (task_body) }
            }
        }
    }
}

/// The task's state and its cause, in plain words.
fn headline(explanation: &v1::Explanation) -> String {
    let attempt_status = explanation.progress.clone().unwrap_or_default();
    let cause = explanation.failure.as_ref().and_then(|failure| failure.cause.as_ref());
    match (explanation.state(), cause.map(failure::describe_cause)) {
        _ if explanation.outlook() == v1::Outlook::Starts => "About to start".into(),
        _ if explanation.outlook() == v1::Outlook::Waits => {
            format!("Waiting {}", waiting::describe_reason(explanation.reason()))
        }
        (TaskState::Failed, Some(cause)) => format!("Failed: {cause}"),
        (TaskState::Running, _) if attempt_status.hang.is_some() => "Hung: no progress".into(),
        (TaskState::Running, _) if attempt_status.silent_ms.is_some() => {
            "Stalled: no activity".into()
        }
        (TaskState::Running, _) if attempt_status.unheard.is_some() => {
            "Running, but nodes are unreachable".into()
        }
        _ => text::task_state(explanation.state),
    }
}

fn render_section(
    explained: &Explained<'_>,
    Section { topic, blocks }: &Section,
    workspace: Option<&v1::Workspace>,
) -> Markup {
    let Explained { explanation, prose, .. } = explained;
    let is_problem = matches!(topic, Topic::Hang | Topic::Straggler);
    let content = match (topic, &explanation.failure) {
        // The cancellation with which a search stops a trial is no failure.
        (Topic::Failure, Some(_)) if explained.is_stopped_trial() => html! {},
        // In a map with several items per task, only the SDK saves checkpoints.
        (Topic::Checkpoints, _)
            if matches!(explained.frame.function(), Some(FunctionJob::Map { batch: 2.., .. })) =>
        {
            html! {}
        }
        (Topic::Failure, Some(report)) => return failure::render(explained, report),
        (Topic::PendingReason, _) if explanation.outlook() == v1::Outlook::Waits => {
            waiting::render(explained, workspace)
        }
        (Topic::Hang, _) => {
            // The URL needs no rank, because the Logs tab opens the culprit's log by default.
            let logs_url = job_url(explained.frame.job.id, "/logs", explained.task());
            html! { (prose.blocks(blocks)) div.row { a.button href=(logs_url) { "Open the log" } } }
        }
        _ => prose.blocks(blocks),
    };
    html! { @if !html::is_empty(&content) { div.topic.attention[is_problem] { (content) } } }
}

/// A link to the array's failed tasks, if any task other than the explained one has failed.
fn other_failures(explained: &Explained<'_>) -> Markup {
    let job = &explained.frame.job;
    let count = view::explain::other_failed_count(job, explained.explanation);
    let label = format!("{} failed", text::count(count.into(), "other task"));
    html! { @if count > 0 { p { (html::link(&format!("jobs/{}?state=Failed", job.id), label)) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_headline_names_the_failure_cause_of_a_failed_task_but_not_of_a_running_one() {
        let kind = v1::ExitKind::OutOfMemory.into();
        let cause = Some(v1::ExitCause { kind, ..Default::default() });
        let headline_in = |state: TaskState| {
            let failure = Some(v1::FailureReport { cause, ..Default::default() });
            headline(&v1::Explanation { state: state.into(), failure, ..Default::default() })
        };
        assert_eq!(headline_in(TaskState::Failed), "Failed: the job exceeded its memory limit");
        assert_eq!(headline_in(TaskState::Running), "Running");
    }
}
