//! The table of jobs.

use super::{job_link, selected, size_text};
use crate::app::AuthenticatedUser;
use crate::html::sorting::{Column, Order, Sorting};
use crate::html::{self, badge, selection};
use crate::input::encode_segment;
use crate::outcomes::Outcomes;
use crate::quotas;
use crate::row_details::{self, jobs::JobSummary};
use crate::wait_reasons::{WaitReason, reason_label};
use maud::{Markup, html};
use yard_present::{text, view};
use yard_proto::v1::{self, JobState, PendingReason};

const METRICS_SHOWN_MAX: usize = 2;
/// The order of the states in a table that is sorted by state.
const STATE_ORDER: [JobState; 7] = [
    JobState::Failed,
    JobState::Running,
    JobState::Preparing,
    JobState::Stopping,
    JobState::Queued,
    JobState::Succeeded,
    JobState::Cancelled,
];

/// A title that starts with `>` is right-aligned.
pub(super) const COLUMNS: [Column<JobRow>; 7] = [
    Column { title: "Job", order: Order::Text(|row| &row.job.name) },
    Column { title: "State", order: Order::SmallestFirst(JobRow::state_position) },
    Column { title: "Status", order: Order::Unsortable },
    Column { title: "Owner", order: Order::Text(|row| &row.job.owner) },
    Column { title: "Size", order: Order::LargestFirst(JobRow::gpus_then_nodes) },
    Column { title: ">Duration", order: Order::LargestFirst(|row| row.duration_ms.unwrap_or(0)) },
    Column { title: ">Age", order: Order::SmallestFirst(|row| row.age_ms) },
];

#[derive(Clone)]
pub(super) struct JobRow {
    job: v1::Job,
    /// The time from the submission until the job finished, or until now. It includes the
    /// time in the queue, because a list of jobs lacks their start times. `None` for a job that has
    /// never run.
    duration_ms: Option<u64>,
    /// The time since the job finished or, if it is unfinished, since its submission.
    age_ms: u64,
}

/// What the status of a job shows in addition to the job's own fields.
#[derive(Default)]
struct StatusDetails<'a> {
    wait_reason: Option<&'a WaitReason>,
    metrics: Option<&'a v1::TaskMetrics>,
    training: Option<&'a v1::TrainingStatus>,
    array_summary: Option<&'a JobSummary>,
}

impl JobRow {
    pub(super) fn new(job: v1::Job, now: &v1::Stamp) -> JobRow {
        let submitted = job.submitted.unwrap_or(*now);
        let duration_ms = job.ended.unwrap_or(*now).wall_ms.saturating_sub(submitted.wall_ms);
        JobRow {
            duration_ms: (job.attempt > 0).then_some(duration_ms),
            age_ms: now.wall_ms.saturating_sub(job.ended.unwrap_or(submitted).wall_ms),
            job,
        }
    }

    fn state_position(&self) -> u64 {
        STATE_ORDER.iter().take_while(|state| **state != self.job.state()).count() as u64
    }

    /// A sort key that orders jobs by their GPUs, and then by their number of nodes.
    fn gpus_then_nodes(&self) -> u64 {
        self.job.gpu_parts.saturating_mul(1 << 20).saturating_add(self.job.nodes.into())
    }
}

/// A table without sorting and selection, for the pages of other objects.
pub(in crate::pages) async fn job_table(
    viewer: &AuthenticatedUser,
    jobs: &[v1::Job],
    now: &v1::Stamp,
) -> Markup {
    let rows: Vec<_> = jobs.iter().map(|job| JobRow::new(job.clone(), now)).collect();
    let header = html::header_cells(&COLUMNS.map(|column| column.title));
    render(viewer, &rows, now, header, |_| Markup::default()).await
}

pub(super) async fn selectable_table(
    viewer: &AuthenticatedUser,
    rows: &[JobRow],
    now: &v1::Stamp,
    sorting: &Sorting,
) -> Markup {
    let header = html! {
        (selection::header_cell())
        (sorting.header_cells(&COLUMNS, &viewer.relative_url))
    };
    render(viewer, rows, now, header, |job| selected::checkbox_cell(viewer, job)).await
}

async fn render(
    viewer: &AuthenticatedUser,
    rows: &[JobRow],
    now: &v1::Stamp,
    header: Markup,
    leading_cell: impl Fn(&v1::Job) -> Markup,
) -> Markup {
    let jobs: Vec<&v1::Job> = rows.iter().map(|row| &row.job).collect();
    let ids_where = |is_included: fn(&v1::Job) -> bool| -> Vec<u64> {
        jobs.iter().filter(|job| is_included(job)).map(|job| job.id).collect()
    };
    let ids_with_metrics = ids_where(|job| {
        !job.is_array && matches!(job.state(), JobState::Running | JobState::Succeeded)
    });
    let array_ids = ids_where(|job| job.is_array && job.state() != JobState::Queued);
    let reason_cache = &viewer.session.reason_cache;
    let (reasons, latest_metrics, trainings, array_summaries) = tokio::join!(
        reason_cache.get_and_refresh(&viewer.client, &viewer.app.explain_lock, &jobs),
        yard_sdk::metrics::latest_values_or_warn(viewer, &ids_with_metrics),
        yard_sdk::metrics::training_statuses(viewer, &jobs),
        row_details::jobs::summaries(&viewer.session.row_details, &viewer.client, &array_ids),
    );
    let details_of = |job_id: u64| StatusDetails {
        wait_reason: reasons.get(&job_id),
        metrics: latest_metrics
            .iter()
            .find(|metrics| metrics.job_id == job_id && !metrics.values.is_empty()),
        training: trainings.iter().find(|training| training.job_id == job_id),
        array_summary: array_summaries.get(&job_id),
    };
    let body = html! {
        @for JobRow { job, duration_ms, age_ms } in rows {
            tr id={ "job-" (job.id) } {
                (leading_cell(job))
                td.name { (job_link(job)) }
                td { (state_cell(job)) }
                td.status.wrap { (status_cell(job, &details_of(job.id), now)) }
                td.minor { (job.owner) span.muted { " / " (job.workspace) } }
                td.minor { (size_text(job)) }
                td.minor.num.absent[duration_ms.is_none()] data-title="Duration" {
                    (duration_ms.map_or(text::NONE.into(), text::duration))
                }
                td.minor.num data-title="Age" { (text::duration(*age_ms)) }
            }
        }
    };
    html! { div.job-table { (html::table_with_header("Jobs", header, body)) } }
}

fn state_cell(job: &v1::Job) -> Markup {
    // A job is *held* if a user or an operator has put it on hold. For a queued job, the Status
    // column already shows that.
    let needs_held_badge =
        job.held.is_some() && job.ended.is_none() && job.state() != JobState::Queued;
    html! {
        (badge(&text::job_state(job.state)))
        @if needs_held_badge { " " (badge("Held")) }
        @if job.hang.is_some() && job.state() == JobState::Running { " " (badge("Hung")) }
    }
}

fn status_cell(job: &v1::Job, details: &StatusDetails<'_>, now: &v1::Stamp) -> Markup {
    html! {
        @if job.state() == JobState::Queued { (wait_status(job, details.wait_reason)) }
        @else if view::job::is_stalled(job) { (view::job::reason_cell(job, Some(now))) }
        @else if job.is_array { (array_status(job, details.array_summary)) }
        @else if let Some(metrics) = details.metrics {
            (view::metrics::summarize_values(metrics, METRICS_SHOWN_MAX))
            @if let Some(training) = details.training {
                @let step = v1::TrainingStatus { loss: None, ..*training };
                p.muted { (view::training::describe(&step)) }
            }
        }
        @else if let Some(training) = details.training { (view::training::describe(training)) }
        @else if job.ended.is_some() { (job.cause.as_ref().map_or(text::NONE.into(), text::cause)) }
        @else { span.muted { "on " (view::job::nodes_cell(job)) } }
        (progress_meter(job, details).unwrap_or_default())
    }
}

/// Shows why a job is queued. `explained` is the reason from the job's explanation. Until that
/// arrives, the reason from the list of jobs is shown.
fn wait_status(job: &v1::Job, explained: Option<&WaitReason>) -> Markup {
    let reason = explained.and_then(|explained| explained.kind).unwrap_or(job.reason());
    let page_with_details = match reason {
        PendingReason::WorkspaceLimit | PendingReason::OwnerLimit => {
            Some(quotas::url(&job.workspace))
        }
        PendingReason::QueueLimit | PendingReason::QueueClosed => {
            Some(format!("queues/{}", encode_segment(&job.queue)))
        }
        _ => None,
    };
    let detail = match explained {
        Some(explained) => explained.detail.clone(),
        None => job.pool_wait.as_ref().and_then(view::pool_wait::short_cause).unwrap_or_default(),
    };
    html! {
        @if let Some(url) = page_with_details { (html::link(&url, reason_label(reason))) }
        @else { (reason_label(reason)) }
        @if !detail.is_empty() { p.muted { (html::with_inline_code(&detail)) } }
    }
}

fn array_status(job: &v1::Job, summary: Option<&JobSummary>) -> String {
    match summary {
        Some(JobSummary { progress: Some(progress), .. }) => progress.clone(),
        Some(_) => view::job::describe_task_counts(job),
        // Without a summary, the array may be a search or a batch scoring job, for which the counts
        // by state would be misleading. So show only the total.
        None => text::count(job.task_count.into(), "task"),
    }
}

/// The progress of a running job, or of a finished array that has incomplete work.
fn progress_meter(job: &v1::Job, details: &StatusDetails<'_>) -> Option<Markup> {
    let is_running = job.state() == JobState::Running;
    if !job.is_array {
        let task = details.metrics.filter(|_| is_running)?;
        return Some(html::meter(task.step as f64 / task.total_steps? as f64));
    }
    let outcomes = details.array_summary?.outcomes.unwrap_or_else(|| Outcomes::of_tasks(job));
    let is_incomplete = job.ended.is_some() && outcomes.complete() < outcomes.total;
    (is_running || is_incomplete).then(|| outcomes.meter())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_that_has_never_run_has_no_duration() {
        let stamp = |wall_ms| v1::Stamp { wall_ms, cluster_ms: 0 };
        let duration_and_age = |attempt, ended| {
            let job = v1::Job { attempt, submitted: Some(stamp(10)), ended, ..Default::default() };
            let row = JobRow::new(job, &stamp(100));
            (row.duration_ms, row.age_ms)
        };
        assert_eq!(duration_and_age(0, None), (None, 90));
        assert_eq!(duration_and_age(1, None), (Some(90), 90));
        assert_eq!(duration_and_age(1, Some(stamp(30))), (Some(20), 70));
    }

    #[test]
    fn a_running_job_that_is_held_has_a_badge() {
        let has_badge = |held, ended| {
            let job =
                v1::Job { state: JobState::Running.into(), held, ended, ..Default::default() };
            state_cell(&job).into_string().contains("Held")
        };
        assert!(has_badge(Some(String::new()), None));
        assert!(!has_badge(None, None));
        assert!(!has_badge(Some(String::new()), Some(v1::Stamp::default())));
    }

    #[test]
    fn an_exceeded_quota_is_named_in_words_and_links_to_the_quotas() {
        let reason = PendingReason::WorkspaceLimit.into();
        let job = v1::Job { reason, workspace: "vision".into(), ..Default::default() };
        let status = status_cell(
            &v1::Job { state: JobState::Queued.into(), ..job },
            &StatusDetails::default(),
            &v1::Stamp::default(),
        );
        let expected = "<a href=\"quotas?workspace=vision\">Over the workspace's quota</a>";
        assert_eq!(status.into_string(), expected);
    }
}
