//! Linearizable reads on any coordinator. One request to the leader serves all waiting reads.

use crate::env::Env;
use crate::limits::READS_WAITING_MAX;
use crate::peers::{LeaderReply, Peers};
use crate::proposer::{Leadership, RaftHandle, ReadError};
use crate::timeouts::Timeouts;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use yard_common::id::{LogIndex, MemberId};
use yard_runtime::backoff::Backoff;

/// Why no read index can be obtained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum ReadIndexError {
    /// There is no leader, or it is unreachable.
    #[error("no leader is reachable; try again")]
    NoLeader,
    /// Too many reads are waiting.
    #[error("too many pending reads; try again")]
    Overloaded,
    /// This coordinator is stopping.
    #[error("this coordinator is stopping; ask another one")]
    Stopped,
}

/// The channel on which one waiting read receives its read index.
type ReplySender = oneshot::Sender<Result<LogIndex, ReadIndexError>>;

/// The handle through which reads request a read index.
pub(crate) struct ReadIndexHandle(mpsc::Sender<ReplySender>);

/// Obtains one read index from the leader for each batch of waiting reads.
pub(crate) struct ReadIndexFetcher {
    queue: mpsc::Receiver<ReplySender>,
    raft: RaftHandle,
    peers: Arc<Peers>,
    env: Arc<dyn Env>,
    /// How long a read waits for a leader.
    leader_timeout: Duration,
}

impl ReadIndexHandle {
    pub(crate) fn new(
        raft: RaftHandle,
        peers: Arc<Peers>,
        env: Arc<dyn Env>,
        timeouts: Timeouts,
    ) -> (ReadIndexHandle, ReadIndexFetcher) {
        let (queue_tx, queue) = mpsc::channel(READS_WAITING_MAX);
        let leader_timeout = timeouts.leader_request();
        (ReadIndexHandle(queue_tx), ReadIndexFetcher { queue, raft, peers, env, leader_timeout })
    }

    /// Requests a read index. A state that has applied the log up to that index contains every
    /// write that was acknowledged before this call.
    pub(crate) async fn fetch(&self) -> Result<LogIndex, ReadIndexError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.0.try_send(reply_tx).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ReadIndexError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ReadIndexError::Stopped,
        })?;
        reply_rx.await.unwrap_or(Err(ReadIndexError::Stopped))
    }
}

impl ReadIndexFetcher {
    /// Serves waiting reads until `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        loop {
            let first_reply_tx = tokio::select! {
                () = stop.cancelled() => return,
                reply_tx = self.queue.recv() => reply_tx,
            };
            let Some(first_reply_tx) = first_reply_tx else { return };
            let mut batch = vec![first_reply_tx];
            while let Ok(reply_tx) = self.queue.try_recv() {
                batch.push(reply_tx);
            }
            // Reads that arrive from now on wait for the next batch, since the index that is
            // fetched below may be too old for them.
            let result = tokio::select! {
                () = stop.cancelled() => return,
                result = timeout(self.leader_timeout, self.fetch_with_retries()) => {
                    result.unwrap_or(Err(ReadIndexError::NoLeader))
                }
            };
            for reply_tx in batch {
                // The read may have been cancelled.
                let _ = reply_tx.send(result);
            }
        }
    }

    /// Obtains a read index from the leader. Retries until it succeeds, or until Raft has stopped.
    async fn fetch_with_retries(&self) -> Result<LogIndex, ReadIndexError> {
        let delay_ms_min = 20;
        let delay_ms_max = 500;
        let mut backoff = Backoff::new(delay_ms_min, delay_ms_max);
        let mut leadership_rx = self.raft.watch_leadership();
        loop {
            let leadership = *leadership_rx.borrow_and_update();
            let mut leader_change_rx = leadership_rx.clone();
            let read_index = match leadership {
                // The leader obtains the index itself.
                Leadership::Leader { .. } => match self.raft.read_barrier().await {
                    Ok(index) => Some(index),
                    Err(ReadError::NotLeader { .. } | ReadError::Overloaded) => None,
                    Err(ReadError::Stopped) => return Err(ReadIndexError::Stopped),
                },
                // Stop waiting for the old leader as soon as there is a new one.
                Leadership::Follower { leader: Some(leader) } => tokio::select! {
                    read_index = self.request_from_leader(leader) => read_index,
                    _ = leader_change_rx.wait_for(|latest| latest.shows_replacement_of(leader)) => {
                        None
                    }
                },
                Leadership::Follower { leader: None } => None,
            };
            if let Some(index) = read_index {
                return Ok(index);
            }
            // Retry after the delay, or as soon as the leadership changes.
            let delay = backoff.next_delay(self.env.random());
            let _ = timeout(delay, leadership_rx.changed()).await;
        }
    }

    async fn request_from_leader(&self, leader: MemberId) -> Option<LogIndex> {
        let raft_members = self.raft.peers();
        let address = &raft_members.get(&leader)?.address;
        match self.peers.fetch_read_index(leader, address).await {
            Ok(LeaderReply::Answer(index)) => Some(index),
            Ok(LeaderReply::NotLeader) => None,
            Err(error) => {
                tracing::debug!(%leader, %error, "the leader did not confirm a read");
                None
            }
        }
    }
}
