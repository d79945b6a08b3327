//! Linearizable reads on the leader. All waiting reads share one confirmation of its leadership.

use crate::raft::{Consensus, OperationError, SharedState};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use yard_common::id::{LogIndex, MemberId};

/// Why a read cannot be confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ReadError {
    /// This member is not the leader, or could not confirm that it is.
    #[error("this coordinator is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader_hint: Option<MemberId>,
    },
    /// Too many reads are waiting.
    #[error("too many pending reads; try again")]
    Overloaded,
    /// This member has stopped.
    #[error("this coordinator has stopped")]
    Stopped,
}

/// The result channel of a read that waits for confirmation.
pub(super) type ReadWaiter = oneshot::Sender<Result<LogIndex, ReadError>>;

/// Confirms reads until `stop` is cancelled.
pub(super) async fn run(
    consensus: Consensus,
    shared_state: SharedState,
    mut queue: mpsc::Receiver<ReadWaiter>,
    stop: CancellationToken,
) {
    loop {
        let first_waiter = tokio::select! {
            () = stop.cancelled() => return,
            waiter = queue.recv() => waiter,
        };
        let Some(first_waiter) = first_waiter else { return };
        let mut waiters = vec![first_waiter];
        while let Ok(waiter) = queue.try_recv() {
            waiters.push(waiter);
        }
        // Reads that arrive from now on wait for the next confirmation. A confirmation that started
        // before a read arrived could miss a write that the read must see.
        let confirmation = tokio::select! {
            () = stop.cancelled() => return,
            confirmation = consensus.ensure_linearizable() => confirmation,
        };
        let result = match confirmation {
            Ok(()) => Ok(*shared_state.watch_applied_index().borrow()),
            Err(OperationError::NotLeader(hint)) => Err(ReadError::NotLeader { leader_hint: hint }),
            Err(OperationError::OutcomeUnknown | OperationError::Stopped) => {
                Err(ReadError::Stopped)
            }
        };
        for waiter in waiters {
            // The caller may have stopped waiting.
            let _ = waiter.send(result);
        }
    }
}
