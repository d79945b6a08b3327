//! The interface between the history service and the coordinator that runs it.

use super::History;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use yard_common::id::{JobId, LogIndex, MemberId};
use yard_coordinator_files::attempts::AttemptHistory;
use yard_core::state::State;
use yard_proto::internal::{FetchHistoryRequest, HistoryCursor, HistoryPage, HistoryRecord};

/// The response of another coordinator. It is `Ok(None)` if that coordinator has left the cluster.
pub type PeerResponse<'a, T> = BoxFuture<'a, Result<Option<T>, String>>;

/// The parts of a coordinator that the history service uses.
pub trait HostCoordinator: Send + Sync {
    /// This coordinator's id.
    fn id(&self) -> MemberId;

    /// This coordinator's history service, which owns its history database.
    fn history(&self) -> &History;

    /// This coordinator's attempt history.
    fn attempts(&self) -> &AttemptHistory;

    /// Watches a flag that becomes true once the coordinator has caught up with the cluster after
    /// its start.
    fn watch_caught_up(&self) -> watch::Receiver<bool>;

    /// Watches the log index up to which the attempt journal is written.
    fn watch_journal_index(&self) -> watch::Receiver<LogIndex>;

    /// The history record of a finished job, or `None` if the job is not in the state or has not
    /// finished.
    fn job_record(&self, state: &State, id: JobId) -> Option<HistoryRecord>;

    /// Reads the page of another coordinator's changes that follows `cursor`.
    fn fetch_peer_changes(
        &self,
        peer: MemberId,
        cursor: HistoryCursor,
    ) -> PeerResponse<'_, HistoryPage>;

    /// Reads another coordinator's copies of the records that `request` names.
    fn fetch_peer_records(
        &self,
        peer: MemberId,
        request: FetchHistoryRequest,
    ) -> PeerResponse<'_, Vec<HistoryRecord>>;
}
