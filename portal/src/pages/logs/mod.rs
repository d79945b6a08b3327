//! `/jobs/ID/logs`: the live end of a log, any earlier part, or a search of all logs of a job.
//!
//! - `query`: the parameters; `filters`: the form; `attempts`: a task's attempts and ranks
//! - `window`: a part of one log
//! - `search`: the matches; `log_list`: the order in which logs are searched

mod attempts;
mod filters;
mod log_list;
mod query;
mod search;
mod window;

use super::job_focus::Focus;
use super::job_frame::JobFrame;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html;
use crate::html::layout::RefreshInterval;
use crate::input::Query;
use attempts::AttemptSummary;
use axum::extract::Path;
use axum::response::Response;
use filters::{Filters, fetch_task_choices};
use maud::{Markup, html};
use query::{LogAddress, LogQuery, Ranks};
use yard_present::text;
use yard_proto::v1;

pub(super) async fn page(
    viewer: AuthenticatedUser,
    Path(job_id): Path<u64>,
    Query(query): Query<LogQuery>,
) -> Result<Response> {
    let query = query.normalize();
    let mut frame = JobFrame::load(&viewer, job_id, query.task).await?;
    let body = if frame.job.archived {
        html::empty_state("The logs of this job have expired.")
    } else if query.is_search() {
        render_search(&viewer, &frame.job, &query, &frame.focus(&viewer).await).await
    } else {
        let focus = frame.focus(&viewer).await;
        if frame.task.is_none() && focus.task.is_some() {
            frame = JobFrame::load(&viewer, job_id, focus.task).await?;
        }
        render_log(&viewer, &frame, &query, &focus).await?
    };
    let mut page = frame.wrap_in_page(&viewer, "/logs", body);
    if !query.is_live() {
        page.refresh_interval = RefreshInterval::Never;
    }
    Ok(page.respond(&viewer))
}

async fn render_search(
    viewer: &AuthenticatedUser,
    job: &v1::Job,
    query: &LogQuery,
    focus: &Focus,
) -> Markup {
    let attempts = async {
        if job.is_array && query.task.is_none() {
            return Vec::new();
        }
        attempts::fetch(viewer, job.id, query.task, focus).await.unwrap_or_default()
    };
    let (tasks, attempts, results) = tokio::join!(
        fetch_task_choices(viewer, job, query.task),
        attempts,
        search::render(viewer, job, query, focus)
    );
    html! {
        (Filters { job, query, tasks: &tasks, attempts: &attempts, shown_log: None }.render())
        (content_or_error(results))
    }
}

async fn render_log(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    query: &LogQuery,
    focus: &Focus,
) -> Result<Markup> {
    let JobFrame { job, task, .. } = frame;
    let (tasks, attempts) = tokio::join!(
        fetch_task_choices(viewer, job, *task),
        attempts::fetch(viewer, job.id, *task, focus)
    );
    // The log may be readable even if the list of attempts cannot be fetched. If the log is
    // unreadable too, the page shows the error from reading the log.
    let attempts = attempts.unwrap_or_default();
    let address_of = |number: u32| {
        let attempt = attempts.iter().find(|attempt| attempt.is_selected_by(number));
        let failed_rank = attempt.and_then(|attempt| attempt.failed_ranks.first().copied());
        LogAddress {
            job_id: job.id,
            task: *task,
            attempt: attempt.map_or(number, |attempt| attempt.number),
            ranks: Ranks::One(failed_rank.unwrap_or(0)),
            stream: "",
        }
    };
    let default_log = address_of(if query.attempt == 0 { focus.attempt } else { query.attempt });
    let ranks = query.ranks()?.unwrap_or(default_log.ranks);
    let log = LogAddress { ranks, stream: &query.stream, ..default_log };
    let attempt = attempts.iter().find(|attempt| attempt.number == log.attempt);
    let content = if frame.latest_attempt_number() == 0 {
        html::empty_state(if frame.has_finished() {
            "There is no log, because no attempt was started."
        } else {
            "No attempt has started yet. The log will appear here."
        })
    } else {
        let rank_count = attempt.map_or(1, |attempt| attempt.rank_count);
        content_or_error(window::render(viewer, query, log, rank_count).await)
    };
    Ok(html! {
        @if let Some(hint) = choose_hint(job, focus, &attempts) {
            (hint.render(address_of(hint.attempt), log))
        }
        (Filters { job, query, tasks: &tasks, attempts: &attempts, shown_log: Some(log) }.render())
        (content)
    })
}

fn content_or_error(content: Result<Markup>) -> Markup {
    content.unwrap_or_else(|error| html! { p.banner.bad { (error.message_with_fix()) } })
}

/// A banner that points the user to the most relevant log, such as that of a failed rank.
struct LogHint {
    text: String,
    /// The attempt that `text` is about; 0 means the latest.
    attempt: u32,
    /// The CSS class of the banner.
    tone: &'static str,
}

/// Chooses the banner. It explains `focus` (the task, attempt and rank that matter most) if that
/// has a reason, and otherwise reports the latest failure among `attempts`.
fn choose_hint(job: &v1::Job, focus: &Focus, attempts: &[AttemptSummary]) -> Option<LogHint> {
    if let Some(text) = focus.reason.clone() {
        // `focus.attempt` is nonzero only if the focus is on a failure.
        let is_problem = focus.attempt > 0 || job.hang.is_some();
        let tone = if is_problem { "bad" } else { "busy" };
        return Some(LogHint { text, attempt: focus.attempt, tone });
    }
    attempts.iter().find_map(|attempt| {
        let text =
            format!("Attempt {} failed: {}.", attempt.number, text::cause(&attempt.failure()?));
        Some(LogHint { text, attempt: attempt.number, tone: "warn" })
    })
}

impl LogHint {
    fn render(&self, hinted_log: LogAddress<'_>, shown_log: LogAddress<'_>) -> Markup {
        let is_shown =
            hinted_log.attempt == shown_log.attempt && hinted_log.ranks == shown_log.ranks;
        html! {
            p #log-notice .banner.(self.tone) {
                (self.text) " "
                @if is_shown { "This is its log." }
                @else { a href=(hinted_log.url(&[])) { "Open its log" } }
            }
        }
    }
}
