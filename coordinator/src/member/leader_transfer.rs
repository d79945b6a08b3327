//! Chooses the coordinator to which the leader transfers leadership.

use super::LocalCoordinator;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::MemberId;

/// How long a candidate may take to report its applied index. Writes continue during this wait.
const STATUS_TIMEOUT: Duration = Duration::from_millis(200);

impl LocalCoordinator {
    /// The other voter that is best suited to become the leader. Returns `None` if no other voter
    /// is responsive and has nearly all of the log, or if this coordinator is not the leader.
    ///
    /// A coordinator that has just started receives the whole log quickly, but needs a while to
    /// apply it, and cannot work as a leader until then. So the voter with the highest applied
    /// index is chosen.
    pub(crate) async fn choose_successor(&self) -> Option<MemberId> {
        // The candidates are sorted by the length of their logs, longest first.
        let candidates = self.raft.successor_candidates();
        if candidates.len() < 2 {
            return candidates.first().copied();
        }
        let status_calls =
            candidates.into_iter().enumerate().map(|(list_position, id)| async move {
                let address = self.address_of(id)?.address;
                let status_call = self.peers.fetch_status(id, &address);
                let status = timeout(STATUS_TIMEOUT, status_call).await.ok()?.ok()?;
                Some((status.applied_index, std::cmp::Reverse(list_position), id))
            });
        // The highest applied index wins. Among equal ones, the first candidate in the list wins.
        let best_candidate = join_all(status_calls).await.into_iter().flatten().max();
        // If no candidate responds, fall back to the one with the longest log.
        best_candidate
            .map(|(_, _, id)| id)
            .or_else(|| self.raft.successor_candidates().first().copied())
    }
}
