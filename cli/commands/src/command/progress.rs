//! The live leaderboard of a search, and the progress line of a batch scoring job.

use super::printer::Printer;
use crate::session::Session;
use std::time::Duration;
use tokio::time::Instant;
use yard_present::{text, view};
use yard_proto::v1;

const REFRESH: Duration = Duration::from_secs(1);

/// What `yard run` shows of such a job.
#[derive(Default)]
pub(super) struct LiveProgress {
    /// When to refresh it; none for other jobs.
    pub(super) due: Option<Instant>,
    /// The job's state with its trials or items.
    pub(super) summary: Option<String>,
    /// Names its best trial or its results.
    pub(super) result: Option<String>,
    latest: Vec<v1::TaskMetrics>,
}

impl LiveProgress {
    pub(super) async fn show(
        &mut self,
        session: &Session,
        printer: &mut Printer,
        details: &mut v1::GetJobResponse,
    ) {
        let (Some(progress), Some(job)) = (view::progress::summary(details), &details.job) else {
            return;
        };
        // The cause of a running job is that of some trial, and a stopping trial is routine.
        let state = match job.state() {
            v1::JobState::Queued if job.reason() != v1::PendingReason::ArrayThrottle => {
                view::job::explained(job, None)
            }
            _ if job.ended.is_none() => "Running".into(),
            _ => text::job_state(job.state),
        };
        self.result = view::progress::result(details);
        let mut text =
            format!("job {} is {}", job.id, self.summary.insert(format!("{state}: {progress}")));
        if job.ended.is_some() {
            self.due = None;
            return;
        }
        if self.due.is_none_or(|due| due <= Instant::now()) {
            self.latest = yard_sdk::metrics::latest_or_warn(session, &[job.id]).await;
            self.due = Some(Instant::now() + REFRESH);
            if details.batch.is_some() {
                yard_present::view::metrics::warnings(&self.latest)
                    .iter()
                    .for_each(|it| printer.say_once(&format!("warning: {it}")));
            }
        }
        // Without a terminal, each tenth of the items and each new best trial is printed once.
        let tenths = details.batch.map(|it| u64::from(it.done) * 10 / u64::from(it.items.max(1)));
        let phase = format!("{:?}", (tenths, &self.result, job.attempt > 0));
        if let Some(search) = details.search.as_mut().filter(|it| !it.trials.is_empty()) {
            view::search::update(search, &self.latest);
            text = format!("{text}\n{}", view::search::leaderboard(search).trim_end());
        }
        printer.show_progress(&text, &phase);
    }
}
