//! The failure reports that a portal's notifications include. A report reads logs from nodes, so it
//! is prepared in the background, while the portal's session keeps answering heartbeats.

use crate::api::Api;
use crate::api::jobs::explain::TaskFailure;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use std::collections::BTreeMap;
use std::task::Poll;
use std::time::Duration;
use tokio::time::timeout;
use yard_core::portal::{NotificationId, NotificationTrigger};
use yard_core::state::State;

/// How long the preparation of a report may take. After that, the notification is sent without a
/// report, and the portal's message says so.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The reports of one portal session. A notification has at most one, which is prepared once.
#[derive(Default)]
pub(super) struct FailureReports {
    reports: BTreeMap<NotificationId, Poll<Option<TaskFailure>>>,
    preparations: FuturesUnordered<BoxFuture<'static, (NotificationId, Option<TaskFailure>)>>,
}

impl FailureReports {
    /// The report for a notification. The first call starts its preparation. The result is
    /// `Pending` until that has finished, and `Ready(None)` if it produced no report.
    pub(super) fn get(
        &mut self,
        api: &Api,
        id: NotificationId,
        trigger: NotificationTrigger,
    ) -> Poll<Option<TaskFailure>> {
        let report = self.reports.entry(id).or_insert_with(|| {
            let api = api.clone();
            let preparation = async move {
                let result =
                    timeout(PREPARATION_TIMEOUT, api.explain_job_failure(id.job, trigger)).await;
                (id, result.ok().flatten())
            };
            self.preparations.push(preparation.boxed());
            Poll::Pending
        });
        report.clone()
    }

    /// Advances the preparations until one has finished. Returns `None` immediately if none is in
    /// progress. Cancelling the call loses nothing.
    pub(super) async fn finish_next(&mut self) -> Option<()> {
        let (id, failure) = self.preparations.next().await?;
        self.reports.insert(id, Poll::Ready(failure));
        Some(())
    }

    /// Forgets the reports of notifications that have left the outbox.
    pub(super) fn retain_in_outbox(&mut self, state: &State) {
        self.reports.retain(|id, _| state.outbox.pending.contains(id));
    }
}
