//! The live leaderboard of a search, and the progress line of a batch scoring job.

use super::printer::LogPrinter;
use crate::session::Session;
use std::time::Duration;
use tokio::time::Instant;
use yard_present::{text, view};
use yard_proto::v1;

/// The time between two requests for the job's metrics.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The status display that `yard run` shows for a search or a batch scoring job.
#[derive(Default)]
pub(super) struct LiveProgress {
    /// When to fetch the metrics again. `None` for other kinds of jobs, and once the job has
    /// finished.
    pub(super) refresh_at: Option<Instant>,
    /// A line with the job's state and the counts of its trials or items.
    pub(super) summary: Option<String>,
    /// A line that names the best trial of a search, or the results of a batch scoring job.
    pub(super) result_line: Option<String>,
    latest_metrics: Vec<v1::TaskMetrics>,
}

impl LiveProgress {
    /// Updates the progress from `details`, and prints it unless the job has finished. Before
    /// printing, it updates the running trials in `details` with their latest metrics. Does nothing
    /// unless the job is a search or a batch scoring job.
    pub(super) async fn update_and_show(
        &mut self,
        session: &Session,
        printer: &mut LogPrinter,
        details: &mut v1::GetJobResponse,
    ) {
        let (Some(counts_text), Some(job)) = (view::progress::summary(details), &details.job)
        else {
            return;
        };
        // Show any started, unfinished job as "Running", without an exit cause. The cause would be
        // that of a single trial, and trials stop routinely. A job that is queued only because of
        // its limit on concurrent tasks counts as started.
        let state = match job.state() {
            v1::JobState::Queued if job.reason() != v1::PendingReason::ArrayThrottle => {
                view::job::state_with_reason(job, None)
            }
            _ if job.ended.is_none() => "Running".into(),
            _ => text::job_state(job.state),
        };
        self.result_line = view::progress::result_line(details);
        let summary = self.summary.insert(format!("{state}: {counts_text}"));
        let mut progress_text = format!("job {} is {summary}", job.id);
        if job.ended.is_some() {
            self.refresh_at = None;
            return;
        }
        if self.refresh_at.is_none_or(|refresh_at| refresh_at <= Instant::now()) {
            self.latest_metrics =
                yard_sdk::metrics::latest_values_or_warn(session, &[job.id]).await;
            self.refresh_at = Some(Instant::now() + REFRESH_INTERVAL);
            if details.batch.is_some() {
                for warning in view::metrics::warnings(&self.latest_metrics) {
                    printer.print_message_once(&format!("warning: {warning}"));
                }
            }
        }
        // Without a terminal, the text is printed whenever this key changes: at the job's start,
        // after each tenth of the items, and for each new best trial.
        let tenths_done =
            details.batch.map(|batch| u64::from(batch.done) * 10 / u64::from(batch.items.max(1)));
        let reprint_key = format!("{:?}", (tenths_done, &self.result_line, job.attempt > 0));
        if let Some(search) = details.search.as_mut().filter(|search| !search.trials.is_empty()) {
            view::search::update_running_trials(search, &self.latest_metrics);
            progress_text =
                format!("{progress_text}\n{}", view::search::leaderboard(search).trim_end());
        }
        printer.show_progress(&progress_text, &reprint_key);
    }
}
